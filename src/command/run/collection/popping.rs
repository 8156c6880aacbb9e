//! `LMPOP` and `ZMPOP`, which pop from the first of several keys that is not empty.
//!
//! The command runs in a transaction. It reads excerpts of all its keys, and then pops on a node that stores the chosen one.

use super::many::{Many, answer};
use crate::command::arguments::target::or_reply;
use crate::command::step::{Outcomes, Step, Then};
use crate::domain::collection::Request;
use crate::dynamo::message::operation::{Edit, Work};
use bytes::Bytes;
use smallvec::smallvec;

/// Starts the command.
pub(super) fn begin(many: Many) -> Step {
    let reads = many.reads();
    let then = move |outcomes: Outcomes, now_ms| {
        or_reply(many.evaluate(outcomes, now_ms).map(|effect| match effect.writes.last() {
            Some((place, _)) => pop(many, *place),
            None => Step::Reply(effect.reply),
        }))
    };
    Step::Ask(reads, Then::With(Box::new(then)))
}

/// Pops from the key that was found, as if no other had been named.
fn pop(many: Many, place: usize) -> Step {
    let arguments = &many.request.arguments;
    let rest = arguments.iter().skip(2 + many.targets.len());
    let alone = [arguments[0].clone(), Bytes::from_static(b"1"), arguments[2 + place].clone()];
    let arguments: Vec<Bytes> = alone.into_iter().chain(rest.cloned()).collect();
    let request = Request { needs: (many.command.needs)(&arguments), arguments, ..many.request.clone() };
    let operation = many.targets[place].clone().operation(Edit::kind(Work::Run(vec![request])));
    Step::Ask(smallvec![operation], Then::Plain(answer))
}
