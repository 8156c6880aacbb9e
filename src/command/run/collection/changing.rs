//! Orders the writes of a multi-key command: first the keys that gain members, then the keys that only lose members.

use crate::command::arguments::target::Target;
use crate::command::failure;
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::command::types::Effect;
use crate::domain::collection::Write;
use crate::dynamo::message::operation::{Edit, OperationKind, Outcome, Work};
use crate::resp::reply::Reply;

/// The maximum number of retries for a write that races with other changes to its key.
const ATTEMPTS_MAX: u8 = 16;

/// A key and the writes to apply to it.
type Change = (Target, Vec<Write>);

/// Groups the writes by key. Returns the keys that gain members, and then those that only lose members.
fn sorted(targets: &[Target], writes: Vec<(usize, Write)>) -> (Vec<Change>, Vec<Change>) {
    let mut changes: Vec<Change> = Vec::new();
    for (place, write) in writes {
        let Some(target) = targets.get(place) else { continue };
        match changes.iter_mut().find(|(other, _)| other.key() == target.key()) {
            Some((_, writes)) => writes.push(write),
            None => changes.push((target.clone(), vec![write])),
        }
    }
    changes.into_iter().partition(|(_, writes)| !writes.iter().all(Write::frees_space))
}

/// A command that has begun to change its keys.
pub(super) struct Changing {
    /// The changes to make after the current ones.
    waiting: Vec<Change>,
    reply: Reply,
    changed: i64,
    attempts: u8,
    /// Whether a modified key is named twice, as when a destination is also a source.
    names_a_key_twice: bool,
}

impl Changing {
    /// Starts applying the writes of an evaluated command.
    pub(super) fn begin(targets: &[Target], effect: Effect) -> Step {
        let (gaining, losing) = sorted(targets, effect.writes);
        let is_named_twice = |(own, _): &Change| targets.iter().filter(|other| other.key() == own.key()).count() > 1;
        let names_a_key_twice = gaining.iter().any(is_named_twice);
        Changing { waiting: losing, reply: effect.reply, changed: 0, attempts: 0, names_a_key_twice }.write(gaining)
    }

    fn write(mut self, changes: Vec<Change>) -> Step {
        let changes = if changes.is_empty() { std::mem::take(&mut self.waiting) } else { changes };
        if changes.is_empty() {
            return Step::Reply(self.reply);
        }
        let operation = |(target, writes): &Change| {
            let work = Work::Write { writes: writes.clone(), expiry: None, if_absent: false };
            let edit = Edit { work, seen: None, is_atomic: self.names_a_key_twice };
            target.clone().operation(OperationKind::Edit(Box::new(edit)))
        };
        let operations: Operations = changes.iter().map(operation).collect();
        Step::Ask(operations, Then::Committed(Box::new(move |outcomes, _| self.written(changes, outcomes))))
    }

    fn written(mut self, changes: Vec<Change>, outcomes: Outcomes) -> Step {
        let (mut again, mut failed) = (Vec::new(), None);
        for (change, outcome) in changes.into_iter().zip(outcomes) {
            match outcome {
                Outcome::Edited(_) => self.changed += 1,
                Outcome::Raced if self.attempts < ATTEMPTS_MAX => again.push(change),
                Outcome::Failed(failure) => failed = Some(failure::reply(failure)),
                _ => failed = Some(failure::out_of_step()),
            }
        }
        match failed {
            Some(Reply::Error(line)) if self.changed > 0 => Step::Reply(failure::of_another_key(self.changed, &line)),
            Some(reply) => Step::Reply(reply),
            None => {
                self.attempts += u8::from(!again.is_empty());
                self.write(again)
            }
        }
    }
}
