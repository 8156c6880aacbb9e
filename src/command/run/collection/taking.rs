//! Multi-key commands that pop members, so that each member goes to only one client: `LMOVE`, `RPOPLPUSH`, `LMPOP` and
//! `ZMPOP`.
//!
//! # Contract
//! - The command first reads all its keys, or excerpts of large collections. The members are then removed on a node
//!   that stores the key. If another client took them first, the command retries.
//! - A moved element is added to the destination before it is removed from the source. If another client has taken it
//!   by then, the addition is undone. The element may briefly be in both lists, but is never in neither.

use super::many::{Many, answer};
use crate::command::arguments::target::{Target, or_reply};
use crate::command::collection::{Effect, needs};
use crate::command::failure;
use crate::command::run::scheduler::RACED_OUT;
use crate::command::step::{Outcomes, Step, Then};
use crate::domain::collection::{Change, Request, Write};
use crate::dynamo::message::operation::{Edit, EditResult, Failure, Outcome, Work};
use crate::resp::reply::Reply;
use crate::resp::scalar::Scalar;
use bytes::Bytes;
use smallvec::smallvec;

/// How often one command begins: each time another one has got something.
const ATTEMPTS_MAX: u16 = 1024;

/// A command that takes something.
pub(super) struct Taking {
    many: Many,
    attempts: u16,
}

/// An element that was added to its new list.
struct Added {
    /// What is taken from the old one.
    taken: Write,
    /// Takes it out of the new one again.
    withdrawal: Request,
    reply: Reply,
    /// Nobody knows whether it was taken from the old one before: its first home has died under that.
    is_unsure: bool,
}

impl Taking {
    pub(super) fn begin(many: Many) -> Step {
        Taking { many, attempts: 0 }.read()
    }

    fn read(mut self) -> Step {
        self.attempts += 1;
        if self.attempts > ATTEMPTS_MAX {
            return Step::Reply(Reply::error(RACED_OUT));
        }
        let reads = self.many.reads();
        let then = move |outcomes: Outcomes, now_ms| {
            let effect = self.many.evaluate(outcomes, now_ms);
            or_reply(effect.map(|effect| self.take(effect)))
        };
        Step::Ask(reads, Then::With(Box::new(then)))
    }

    fn take(self, effect: Effect) -> Step {
        let Effect { reply, mut writes } = effect;
        match (writes.pop(), writes.pop()) {
            (None, _) => Step::Reply(reply),
            (Some((place, _)), None) => self.pop(place),
            (Some((_, taken)), Some((_, added))) => match self.withdrawal(&added) {
                Some(withdrawal) => self.add(added, Added { taken, withdrawal, reply, is_unsure: false }),
                None => Step::Reply(failure::out_of_step()),
            },
        }
    }

    /// LMPOP and ZMPOP: pops from the key that was found, as if no other had been named.
    fn pop(self, place: usize) -> Step {
        let arguments = &self.many.request.arguments;
        let rest = arguments.iter().skip(2 + self.many.targets.len());
        let alone = [arguments[0].clone(), Bytes::from_static(b"1"), arguments[2 + place].clone()];
        let arguments: Vec<Bytes> = alone.into_iter().chain(rest.cloned()).collect();
        let request = Request { needs: (self.many.command.needs)(&arguments), arguments, ..self.many.request.clone() };
        let operation = self.many.targets[place].clone().operation(Edit::kind(Work::Run(vec![request])));
        let then = move |outcomes: Outcomes, now_ms| match &outcomes[..] {
            [Outcome::Edited(edited)] if matches!(edited.result.replies(), [Ok(reply)] if Scalar::decode(reply) == Some(Scalar::Null)) => {
                self.read()
            }
            [Outcome::Raced] => self.read(),
            _ => Step::Reply(answer(outcomes, now_ms)),
        };
        Step::Ask(smallvec![operation], Then::Committed(Box::new(then)))
    }

    /// How what is pushed to the second key is taken out again. Equal elements are one as good as the other.
    fn withdrawal(&self, added: &Write) -> Option<Request> {
        let Write::Change(_, changes) = added else { return None };
        let (count, value) = match &changes[..] {
            [Change::PushHead(value)] => ("1", value),
            [Change::PushTail(value)] => ("-1", value),
            _ => return None,
        };
        let key = self.many.request.arguments[2].clone();
        let arguments = vec![Bytes::from_static(b"lrem"), key, Bytes::from_static(count.as_bytes()), value.clone()];
        Some(Request { needs: needs::equal(&arguments), arguments, frees_space: true, ..self.many.request.clone() })
    }

    fn add(self, write: Write, added: Added) -> Step {
        let operation = self.target(1).operation(Edit::kind(writing(write)));
        let then = move |outcomes: Outcomes, _| match outcome(outcomes) {
            Ok(Some(_)) => self.take_added(added),
            Ok(None) => self.read(),
            Err(reply) => Step::Reply(reply),
        };
        Step::Ask(smallvec![operation], Then::Committed(Box::new(then)))
    }

    fn take_added(mut self, mut added: Added) -> Step {
        let operation = self.target(0).operation(Edit::kind(writing(added.taken.clone())));
        let then = move |outcomes: Outcomes, _| {
            if let [Outcome::Failed(Failure::ForwardLost | Failure::WriteUnsure { .. })] = &outcomes[..]
                && !added.is_unsure
            {
                added.is_unsure = true;
                return self.take_added(added);
            }
            match outcome(outcomes) {
                // Taken before, or by somebody else: it is handed out at least once.
                Ok(Some(is_changed)) if is_changed || added.is_unsure => Step::Reply(added.reply),
                Ok(None) if self.attempts < ATTEMPTS_MAX => {
                    self.attempts += 1;
                    self.take_added(added)
                }
                Ok(_) => self.withdraw(added.withdrawal),
                Err(Reply::Error(line)) => Step::Reply(failure::of_another_key(1, &line)),
                Err(reply) => Step::Reply(reply),
            }
        };
        Step::Ask(smallvec![operation], Then::Committed(Box::new(then)))
    }

    fn withdraw(mut self, withdrawal: Request) -> Step {
        self.attempts += 1;
        // Of several that withdraw equal elements, each has to take another one.
        let operation = self.target(1).operation(Edit::kind(Work::Run(vec![withdrawal.clone()])));
        let then = move |outcomes: Outcomes, _| match outcome(outcomes) {
            Ok(Some(_)) => self.read(),
            Ok(None) if self.attempts < ATTEMPTS_MAX => self.withdraw(withdrawal),
            Ok(None) => Step::Reply(failure::of_another_key(1, RACED_OUT)),
            Err(Reply::Error(line)) => Step::Reply(failure::of_another_key(1, &line)),
            Err(reply) => Step::Reply(reply),
        };
        Step::Ask(smallvec![operation], Then::Committed(Box::new(then)))
    }

    fn target(&self, place: usize) -> Target {
        self.many.targets[place].clone()
    }
}

fn writing(write: Write) -> Work {
    Work::Write { writes: vec![write], expiry: None, if_absent: false }
}

/// Whether the only write of a step changed something; `None`: it is to be tried again.
fn outcome(mut outcomes: Outcomes) -> Result<Option<bool>, Reply> {
    match outcomes.pop() {
        Some(Outcome::Edited(edited)) => Ok(Some(edited.result == EditResult::Changed)),
        Some(Outcome::Raced) => Ok(None),
        Some(Outcome::Failed(failure)) => Err(failure::reply(failure)),
        _ => Err(failure::out_of_step()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::trial::{arguments, asks, asks_many, replies, target_named};
    use crate::command::table::{Found, find};
    use crate::domain::causality::Context;
    use crate::domain::collection::{AccessPattern, Kind};
    use crate::dynamo::message::operation::{Edited, OperationKind};

    fn taking(line: &str, keys: &[&str]) -> Taking {
        let arguments = arguments(line);
        let Found::Command(entry) = find(&arguments) else { panic!("{line}") };
        let evaluate = entry.command.evaluate.unwrap();
        let request = Request::new(arguments, AccessPattern::All);
        Taking {
            many: Many {
                command: entry.command,
                request,
                evaluate,
                targets: keys.iter().map(|key| target_named(key)).collect(),
            },
            attempts: 1,
        }
    }

    fn edited(result: EditResult) -> Outcomes {
        smallvec![Outcome::Edited(Box::new(Edited { result, context: Context::new(), entry: None }))]
    }

    fn replied(reply: &'static str) -> Outcomes {
        edited(EditResult::Replies(vec![Ok(reply.into())]))
    }

    /// What a step writes to which key, and how it goes on.
    fn writes(step: Step) -> (String, String, Then) {
        let (operation, then) = asks(step);
        let OperationKind::Edit(edit) = operation.kind else { panic!("{operation:?}") };
        let what = match edit.work {
            Work::Write { writes, .. } => format!("{writes:?}"),
            Work::Run(requests) => format!("{:?}", requests[0].arguments),
            work => panic!("{work:?}"),
        };
        (String::from_utf8_lossy(operation.key.user_key()).into_owned(), what, then)
    }

    #[test]
    fn an_element_that_somebody_else_has_taken_is_withdrawn_and_another_one_sought() {
        let change = |change| Write::Change(Kind::List, vec![change]);
        let effect = || Effect {
            reply: Reply::Bulk(Bytes::from_static(b"v")),
            writes: vec![
                (1, change(Change::PushHead(Bytes::from_static(b"v")))),
                (0, change(Change::Remove(Bytes::from_static(b"place")))),
            ],
        };
        for (is_late, is_unsure) in [(false, false), (true, false), (true, true)] {
            let (key, added, then) = writes(taking("RPOPLPUSH from to", &["from", "to"]).take(effect()));
            assert!(key == "to" && added.contains("PushHead"), "{key}: {added}");
            let (key, taken, mut then) = writes(then.run(edited(EditResult::Changed), 0));
            assert!(key == "from" && taken.contains("Remove"), "{key}: {taken}");
            if is_unsure {
                (_, _, then) = writes(then.run(smallvec![Outcome::Failed(Failure::ForwardLost)], 0));
            }
            let step = then.run(edited(if is_late { EditResult::Unchanged } else { EditResult::Changed }), 0);
            if !is_late || is_unsure {
                assert_eq!(replies(step), Reply::Bulk(Bytes::from_static(b"v")));
                continue;
            }
            let (key, withdrawn, then) = writes(step);
            assert_eq!((key.as_str(), withdrawn.as_str()), ("to", r#"[b"lrem", b"to", b"1", b"v"]"#));
            let (reads, _) = asks_many(then.run(replied(":1\r\n"), 0));
            assert!(reads.len() == 2 && reads.iter().all(|read| read.kind.is_read()));
        }
    }

    #[test]
    fn a_pop_of_several_keys_is_one_of_the_key_that_was_found() {
        let effect = Effect { reply: Reply::Null, writes: vec![(1, Write::Change(Kind::List, Vec::new()))] };
        let (key, popped, then) = writes(taking("LMPOP 2 a b LEFT COUNT 3", &["a", "b"]).take(effect));
        assert_eq!((key.as_str(), popped.as_str()), ("b", r#"[b"LMPOP", b"1", b"b", b"LEFT", b"COUNT", b"3"]"#));
        let (reads, _) = asks_many(then.run(replied("*-1\r\n"), 0));
        assert_eq!(reads.len(), 2, "somebody else has emptied it");
    }
}
