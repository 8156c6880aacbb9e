//! The key that a command operates on, with helpers for the usual read and write steps.
//!
//! # Contract
//! - A failed read is reported with [`failure::reply_to_read`], and a failed write with [`failure::reply`]. A command
//!   never continues after a failure.
//! - The runner supplies one outcome for each operation and handles [`Outcome::Raced`] itself. If it violates either
//!   rule, nothing panics: the client receives an error that makes no claim about the state of the key.

use crate::command::CommandContext;
use crate::command::failure;
use crate::command::step::{Outcomes, Step, Then};
use crate::domain::allowance::Allowance;
use crate::domain::causality::Context;
use crate::domain::collection::{Held, Write};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::value::Metadata;
use crate::dynamo::message::operation::{Basis, Edit, EditResult, Operation, OperationKind, Outcome, Put, Work};
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;

/// A key in its database, with the quorums its connection asks for.
#[derive(Clone, Debug)]
pub struct Target {
    key: StorageKey,
    /// R for the reads of this command; `None`: the database's.
    pub r: Option<u8>,
    /// W for the writes of this command; `None`: the database's.
    pub w: Option<u8>,
    /// Where a step that follows a read of the key claims memory.
    pub allowance: Allowance,
    /// Whether the command has lost a race for the key. It should then use an [`Edit`], which costs another read but cannot race.
    pub is_contended: bool,
}

impl Target {
    /// The target of an operation.
    pub fn of(operation: Operation) -> Target {
        Target {
            key: operation.key,
            r: operation.r,
            w: operation.w,
            allowance: Allowance::default(),
            is_contended: false,
        }
    }

    /// The key a client named. One that is too long to be stored can be read, and holds nothing; writing it fails.
    pub fn named(context: &mut CommandContext, key: &Bytes) -> Result<Target, Reply> {
        let Operation { key, r, w, .. } = context.operation(key, OperationKind::Get)?;
        Ok(Target {
            key,
            r,
            w,
            allowance: Allowance::deferring(context.session.read_budget.clone()),
            is_contended: context.is_retry,
        })
    }

    /// The key a client named, in another database than its own.
    pub fn in_database(context: &mut CommandContext, database: u8, key: &Bytes) -> Result<Target, Reply> {
        let here = std::mem::replace(&mut context.session.database, database);
        let target = Target::named(context, key);
        context.session.database = here;
        target
    }

    /// The key, with its database.
    pub fn key(&self) -> &StorageKey {
        &self.key
    }

    /// The operation that does this to the key.
    pub fn operation(self, kind: OperationKind) -> Operation {
        Operation { key: self.key, kind, r: self.r, w: self.w, is_for_write: false }
    }

    /// Reads the key, then goes on with what R replicas hold, at the coordinator's wall clock in Unix milliseconds.
    pub fn get(self, then: impl FnOnce(Object, u64) -> Result<Step, Reply> + Send + 'static) -> Step {
        self.read(OperationKind::Get, then)
    }

    /// The same by an [`OperationKind::GetString`]. Who overwrites what may be a collection does so on [`Basis::seen_string`].
    pub fn get_string(self, then: impl FnOnce(Object, u64) -> Result<Step, Reply> + Send + 'static) -> Step {
        self.read(OperationKind::GetString, then)
    }

    fn read(self, kind: OperationKind, then: impl FnOnce(Object, u64) -> Result<Step, Reply> + Send + 'static) -> Step {
        let then =
            move |outcomes: Outcomes, now_ms| or_reply(got_one(outcomes).and_then(|object| then(object, now_ms)));
        Step::Ask(smallvec![self.operation(kind)], Then::With(Box::new(then)))
    }

    /// As [`Target::get`], without the values: those are not read anywhere.
    pub fn look(self, then: impl FnOnce(Metadata, u64) -> Result<Step, Reply> + Send + 'static) -> Step {
        self.read_head(OperationKind::GetMetadata, then)
    }

    /// The same by an [`OperationKind::Probe`]: what that shows of a collection [may be a part](Object::may_stand_for_more), which is no basis for a write.
    pub fn probe(self, then: impl FnOnce(Metadata, u64) -> Result<Step, Reply> + Send + 'static) -> Step {
        self.read_head(OperationKind::Probe, then)
    }

    fn read_head(
        self,
        kind: OperationKind,
        then: impl FnOnce(Metadata, u64) -> Result<Step, Reply> + Send + 'static,
    ) -> Step {
        let then = move |mut outcomes: Outcomes, now_ms| {
            let head = outcomes.pop().map_or_else(|| Err(failure::out_of_step()), looked);
            or_reply(head.and_then(|head| then(head, now_ms)))
        };
        Step::Ask(smallvec![self.operation(kind)], Then::With(Box::new(then)))
    }

    /// Changes the key, then answers `reply`.
    pub fn change(self, kind: OperationKind, reply: Reply) -> Step {
        let then = move |outcomes: Outcomes, _| told(written_one(outcomes).map(|_| reply));
        Step::Ask(smallvec![self.operation(kind)], Then::Answer(Box::new(then)))
    }
}

/// A write without an `ID`.
pub fn put(value: Option<Bytes>, expiry: Option<u64>, basis: Basis) -> OperationKind {
    OperationKind::Put(Put { value, expiry, basis, id: None })
}

/// A write that puts this in a key's place, whatever it holds, or only where it holds nothing; with this expiry, in absolute Unix
/// milliseconds.
pub fn put_held(held: Held, expiry: Option<u64>, if_absent: bool) -> OperationKind {
    Edit::kind(Work::Write { writes: vec![Write::Replace(held)], expiry, if_absent })
}

/// The basis of a write of one key among several. Were one of them to race, the whole command would start again and find
/// what it has itself done already (a DEL would no longer count it, an MSETNX take it for someone else's); so the key is
/// changed as it was read, and a value written meanwhile stays beside it: GET shows whichever is later.
pub fn as_read<V>(object: Object<V>) -> Basis {
    Basis::given(object.context)
}

/// A step, or the error that ends the command.
pub fn or_reply(step: Result<Step, Reply>) -> Step {
    step.unwrap_or_else(Step::Reply)
}

/// A reply, or the error that stands in its place.
pub fn told(reply: Result<Reply, Reply>) -> Reply {
    reply.unwrap_or_else(|error| error)
}

/// What a look at a key showed.
pub fn looked(outcome: Outcome) -> Result<Metadata, Reply> {
    match outcome {
        Outcome::GotMetadata(head) => Ok(*head),
        Outcome::Failed(failure) => Err(failure::reply_to_read(failure)),
        _ => Err(failure::out_of_step()),
    }
}

/// The string that a key holds, if it holds anything; an error where that is of another type.
pub fn string(object: &Object, now_ms: u64) -> Result<Option<Bytes>, Reply> {
    match object.shown_value(now_ms) {
        None if object.shown(now_ms).is_some() => Err(Reply::error(failure::WRONG_TYPE)),
        value => Ok(value),
    }
}

/// What a read got.
pub fn got(outcome: Outcome) -> Result<Object, Reply> {
    match outcome {
        Outcome::Got(object) => Ok(object),
        Outcome::Failed(failure) => Err(failure::reply_to_read(failure)),
        _ => Err(failure::out_of_step()),
    }
}

/// What the only read of a step got.
pub fn got_one(mut outcomes: Outcomes) -> Result<Object, Reply> {
    outcomes.pop().map_or_else(|| Err(failure::out_of_step()), got)
}

/// What a write had seen once it was done.
pub fn written(outcome: Outcome) -> Result<Context, Reply> {
    match outcome {
        Outcome::Written(context) => Ok(context),
        Outcome::Edited(edited) => Ok(edited.context),
        Outcome::Failed(failure) => Err(failure::reply(failure)),
        _ => Err(failure::out_of_step()),
    }
}

/// What the only write of a step had seen once it was done.
pub fn written_one(mut outcomes: Outcomes) -> Result<Context, Reply> {
    outcomes.pop().map_or_else(|| Err(failure::out_of_step()), written)
}

/// 1 if the only edit of a step changed anything, else 0: where the key lies it may have been gone.
pub fn count_changed(outcomes: Outcomes, _now_ms: u64) -> Reply {
    let is_changed = matches!(&outcomes[..], [Outcome::Edited(edited)] if edited.result == EditResult::Changed);
    told(written_one(outcomes).map(|_| Reply::Integer(is_changed.into())))
}

/// How many keys a command of many wrote, when it wrote all; otherwise the error that says how many.
pub fn acknowledged(outcomes: Outcomes) -> Result<usize, Reply> {
    let (keys, mut written, mut failures) = (outcomes.len(), 0, Vec::new());
    for outcome in outcomes {
        match outcome {
            Outcome::Written(_) | Outcome::Edited(_) => written += 1,
            Outcome::Failed(failure) => failures.push(failure),
            _ => return Err(failure::out_of_step()),
        }
    }
    failure::reply_to_many(&failures, written, keys).map_or(Ok(written), Err)
}

/// Tools for the tests of commands: feed outcomes, expect next steps.
#[cfg(test)]
pub mod trial {
    use super::{
        Bytes, Object, Operation, OperationKind, Outcome, Outcomes, Put, Reply, Step, StorageKey, Target, Then,
        smallvec,
    };
    use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
    use crate::domain::object::Sibling;

    /// The clock of every test.
    pub const NOW_MS: u64 = 1_800_000_000_000;

    /// The key every test aims at unless it names its own.
    pub fn target() -> Target {
        target_named("k")
    }

    /// A key of database 0.
    pub fn target_named(key: &str) -> Target {
        Target {
            is_contended: false,
            key: StorageKey::new(0, key.as_bytes()).unwrap(),
            r: None,
            w: None,
            allowance: super::Allowance::default(),
        }
    }

    /// A request's words.
    pub fn arguments(text: &str) -> Vec<Bytes> {
        text.split(' ').map(|argument| Bytes::copy_from_slice(argument.as_bytes())).collect()
    }

    /// A dot of a node of that number.
    pub fn dot(node: u64, hlc: u64) -> Dot {
        Dot { hlc: Hlc(hlc), actor: Actor { node: NodeTag(node), actor_epoch: Hlc(1) } }
    }

    /// An object of siblings (node, value, expiry), the n-th written at HLC n.
    pub fn object(siblings: &[(u64, Option<&str>, Option<u64>)]) -> Object {
        let mut object = Object::default();
        for (n, (node, value, expiry)) in siblings.iter().enumerate() {
            let dot = dot(*node, n as u64 + 1);
            object.context.add(dot);
            object.siblings.push(Sibling {
                dot,
                writer: dot.actor.node,
                value: value.map(|value| Bytes::copy_from_slice(value.as_bytes())),
                expiry: (dot.hlc, *expiry),
                name: None,
                increments: Vec::new(),
                counter: false,
            });
        }
        object
    }

    /// One live value that does not expire.
    pub fn one(value: &str) -> Object {
        object(&[(1, Some(value), None)])
    }

    /// Expects a question with one operation.
    pub fn asks(step: Step) -> (Operation, Then) {
        let (mut operations, then) = asks_many(step);
        assert_eq!(operations.len(), 1, "{operations:?}");
        (operations.remove(0), then)
    }

    /// Expects a question.
    pub fn asks_many(step: Step) -> (Vec<Operation>, Then) {
        match step {
            Step::Ask(operations, then) => (operations.into_vec(), then),
            Step::Reply(reply) => panic!("answered {reply:?}"),
            Step::Wait(_) | Step::Start(_) => panic!("waits"),
        }
    }

    /// What a read, with values or without, comes to.
    pub fn shown(operation: &Operation, object: Object) -> Outcome {
        match operation.kind {
            OperationKind::Get | OperationKind::GetString => Outcome::Got(object),
            OperationKind::GetMetadata | OperationKind::Probe => Outcome::GotMetadata(Box::new(object.into_metadata())),
            _ => panic!("{operation:?}"),
        }
    }

    /// Expects a read, and goes on with this object.
    pub fn after_get(step: Step, object: Object) -> Step {
        let (operation, then) = asks(step);
        then.run(smallvec![shown(&operation, object)], NOW_MS)
    }

    /// Expects a write; the reply is what its acknowledgement brings.
    pub fn writes(step: Step) -> (Put, Reply) {
        let (operation, then) = asks(step);
        match operation.kind {
            OperationKind::Put(put) => (put, replies(then.run(smallvec![Outcome::Written(Context::new())], NOW_MS))),
            kind => panic!("{kind:?}"),
        }
    }

    /// Expects an answer.
    pub fn replies(step: Step) -> Reply {
        match step {
            Step::Reply(reply) => reply,
            Step::Ask(operations, _) => panic!("asks {operations:?}"),
            Step::Wait(_) | Step::Start(_) => panic!("waits"),
        }
    }

    /// Expects a question, and answers it with these outcomes.
    pub fn feed(step: Step, outcomes: impl IntoIterator<Item = Outcome>) -> Step {
        let (_, then) = asks_many(step);
        then.run(outcomes.into_iter().collect::<Outcomes>(), NOW_MS)
    }
}
