//! `LMPOP` and `ZMPOP`, which pop from the first of several keys that is not empty.
//!
//! The command reads excerpts of all its keys, and then pops on a node that stores the chosen one. Each member therefore
//! goes to only one client. If another client has emptied that key in the meantime, the command starts again.

use super::many::{Many, answer};
use crate::command::arguments::target::or_reply;
use crate::command::run::scheduler::{ATTEMPTS_MAX, RACED_OUT};
use crate::command::step::{Outcomes, Step, Then};
use crate::domain::collection::Request;
use crate::dynamo::message::operation::{Edit, Outcome, Work};
use crate::resp::decode::is_null;
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;

/// Starts the command for the `attempt`th time.
pub(super) fn begin(many: Many, attempt: u16) -> Step {
    if attempt > ATTEMPTS_MAX {
        return Step::Reply(Reply::error(RACED_OUT));
    }
    let reads = many.reads();
    let then = move |outcomes: Outcomes, now_ms| {
        or_reply(many.evaluate(outcomes, now_ms).map(|effect| match effect.writes.last() {
            Some((place, _)) => pop(many, *place, attempt),
            None => Step::Reply(effect.reply),
        }))
    };
    Step::Ask(reads, Then::With(Box::new(then)))
}

/// Pops from the key that was found, as if no other had been named.
fn pop(many: Many, place: usize, attempt: u16) -> Step {
    let arguments = &many.request.arguments;
    let rest = arguments.iter().skip(2 + many.targets.len());
    let alone = [arguments[0].clone(), Bytes::from_static(b"1"), arguments[2 + place].clone()];
    let arguments: Vec<Bytes> = alone.into_iter().chain(rest.cloned()).collect();
    let request = Request { needs: (many.command.needs)(&arguments), arguments, ..many.request.clone() };
    let operation = many.targets[place].clone().operation(Edit::kind(Work::Run(vec![request])));
    let then = move |outcomes: Outcomes, now_ms| match &outcomes[..] {
        [Outcome::Edited(edited)] if matches!(edited.result.replies(), [Ok(reply)] if is_null(reply)) => {
            begin(many, attempt + 1)
        }
        [Outcome::Raced] => begin(many, attempt + 1),
        _ => Step::Reply(answer(outcomes, now_ms)),
    };
    Step::Ask(smallvec![operation], Then::Committed(Box::new(then)))
}
