//! The key that a command operates on, with helpers for the usual read and write steps.
//!
//! # Contract
//! - A failed read is reported with [`failure::reply_to_read`], and a failed write with [`failure::reply`]. A command
//!   never continues after a failure.
//! - The runner supplies one outcome for each operation and handles [`Outcome::Raced`] itself. If it violates either
//!   rule, nothing panics: the client receives an error that makes no claim about the state of the key.

use crate::command::step::{Outcomes, Step, Then};
use crate::command::{CommandContext, failure};
use crate::domain::allowance::Allowance;
use crate::domain::causality::Context;
use crate::domain::collection::{Held, Write};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::value::Metadata;
use crate::dynamo::message::operation::LocalOptions;
use crate::dynamo::message::operation::{Basis, Edit, MAJORITY_OF_HOMES, Operation, OperationKind, Outcome, Put, Work};
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;

/// A key in its database, with the quorums its connection asks for.
#[derive(Clone, Debug)]
pub struct Target {
    key: StorageKey,
    /// The read quorum; `None` uses the database's R.
    pub r: Option<u8>,
    /// The write quorum; `None` uses the database's W.
    pub w: Option<u8>,
    /// The memory allowance for the steps that follow a read of the key.
    pub allowance: Allowance,
    /// Whether fallback nodes alone may answer the reads of this command.
    pub allows_fallbacks: bool,
}

impl Target {
    /// The target for a key argument. A key that is too long to store reads as missing, and writing it fails.
    pub fn named(context: &mut CommandContext, key: &Bytes) -> Result<Target, Reply> {
        let Operation { key, r, w, .. } = context.operation(key, OperationKind::Get)?;
        Ok(Target {
            key,
            r,
            w,
            allowance: Allowance::deferring(context.session.read_budget.clone()),
            allows_fallbacks: false,
        })
    }

    /// The target for a key argument in `database` instead of the session's database.
    pub fn in_database(context: &mut CommandContext, database: u8, key: &Bytes) -> Result<Target, Reply> {
        let here = std::mem::replace(&mut context.session.scope.database, database);
        let target = Target::named(context, key);
        context.session.scope.database = here;
        target
    }

    /// The target of a [backup read](Operation::is_backup_read).
    pub fn for_backup(context: &mut CommandContext, key: &Bytes) -> Result<Target, Reply> {
        let (target, session) = (Target::named(context, key)?, &context.session);
        let key = target.key.in_database(session.backup_databases().stored(session.scope.database));
        Ok(Target { key, r: Some(MAJORITY_OF_HOMES), ..target })
    }

    /// The key, with its database.
    pub fn key(&self) -> &StorageKey {
        &self.key
    }

    /// Builds an operation on this key.
    pub fn operation(self, kind: OperationKind) -> Operation {
        Operation {
            key: self.key,
            kind,
            r: self.r,
            w: self.w,
            local: LocalOptions { allows_fallbacks: self.allows_fallbacks, ..LocalOptions::default() },
        }
    }

    /// Reads the key from R replicas, and calls `then` with the object and the coordinator's time in Unix milliseconds.
    pub fn get(self, then: impl FnOnce(Object, u64) -> Result<Step, Reply> + Send + 'static) -> Step {
        self.read(OperationKind::Get, then)
    }

    /// Like [`Target::get`], but reads only one member of a large collection.
    pub fn get_string(self, then: impl FnOnce(Object, u64) -> Result<Step, Reply> + Send + 'static) -> Step {
        self.read(OperationKind::GetString, then)
    }

    /// Reads the key's [`string`] in the command's last step, and builds the reply from it.
    pub fn reply_from_string(self, reply: impl FnOnce(Option<Bytes>) -> Result<Reply, Reply> + Send + 'static) -> Step {
        self.get_string(move |object, now_ms| reply(string(&object, now_ms)?).map(Step::Reply)).into_last()
    }

    fn read(self, kind: OperationKind, then: impl FnOnce(Object, u64) -> Result<Step, Reply> + Send + 'static) -> Step {
        let then =
            move |outcomes: Outcomes, now_ms| or_reply(got_one(outcomes).and_then(|object| then(object, now_ms)));
        Step::Ask(smallvec![self.operation(kind)], Then::With(Box::new(then)))
    }

    /// Like [`Target::get`], but without values. One member may stand for a whole collection.
    pub fn probe(self, then: impl FnOnce(Metadata, u64) -> Result<Step, Reply> + Send + 'static) -> Step {
        let then = move |outcomes: Outcomes, now_ms| {
            or_reply(looked_one(outcomes).and_then(|metadata| then(metadata, now_ms)))
        };
        Step::Ask(smallvec![self.operation(OperationKind::Probe)], Then::With(Box::new(then)))
    }

    /// Writes the key, and returns `reply` on success.
    pub fn change(self, kind: OperationKind, reply: Reply) -> Step {
        let then = move |outcomes: Outcomes, _| reply_or_error(written_one(outcomes).map(|_| reply));
        Step::Ask(smallvec![self.operation(kind)], Then::Answer(Box::new(then)))
    }
}

/// A write without an `ID`.
pub fn put(value: Option<Bytes>, expiry: Option<u64>, basis: Basis) -> OperationKind {
    OperationKind::Put(Put { value, expiry, basis, id: None })
}

/// A write that replaces the key's contents with `held`. With `if_absent`, it applies only to a missing key. `expiry`
/// is in Unix milliseconds.
pub fn put_held(held: Held, expiry: Option<u64>, if_absent: bool) -> OperationKind {
    Edit::kind(Work::Write { writes: vec![Write::Replace(held)], expiry, if_absent })
}

/// A step, or the error that ends the command.
pub fn or_reply(step: Result<Step, Reply>) -> Step {
    step.unwrap_or_else(Step::Reply)
}

/// Returns the reply in either the `Ok` or the `Err` variant.
pub fn reply_or_error(reply: Result<Reply, Reply>) -> Reply {
    reply.unwrap_or_else(|error| error)
}

/// Extracts the metadata from the outcome of a metadata read.
pub fn looked(outcome: Outcome) -> Result<Metadata, Reply> {
    match outcome {
        Outcome::GotMetadata(metadata) => Ok(*metadata),
        Outcome::Failed(failure) => Err(failure::reply_to_read(failure)),
        _ => Err(failure::out_of_step()),
    }
}

/// Extracts the metadata from a step that performed a single metadata read.
pub fn looked_one(mut outcomes: Outcomes) -> Result<Metadata, Reply> {
    outcomes.pop().map_or_else(|| Err(failure::out_of_step()), looked)
}

/// Returns the key's string value, `None` if the key is missing, or an error if it has another type.
pub fn string(object: &Object, now_ms: u64) -> Result<Option<Bytes>, Reply> {
    match object.shown_value(now_ms) {
        None if object.shown(now_ms).is_some() => Err(Reply::error(failure::WRONG_TYPE)),
        value => Ok(value),
    }
}

/// Extracts the object from the outcome of a read.
pub fn got(outcome: Outcome) -> Result<Object, Reply> {
    match outcome {
        Outcome::Got(object) => Ok(object),
        Outcome::Failed(failure) => Err(failure::reply_to_read(failure)),
        _ => Err(failure::out_of_step()),
    }
}

/// Extracts the object from a step that performed a single read.
pub fn got_one(mut outcomes: Outcomes) -> Result<Object, Reply> {
    outcomes.pop().map_or_else(|| Err(failure::out_of_step()), got)
}

/// Extracts the resulting causal context from the outcome of a write.
pub fn written(outcome: Outcome) -> Result<Context, Reply> {
    match outcome {
        Outcome::Written(context) => Ok(context),
        Outcome::Edited(edited) => Ok(edited.context),
        Outcome::Failed(failure) => Err(failure::reply(failure)),
        _ => Err(failure::out_of_step()),
    }
}

/// Extracts the resulting causal context from a step that performed a single write.
pub fn written_one(mut outcomes: Outcomes) -> Result<Context, Reply> {
    outcomes.pop().map_or_else(|| Err(failure::out_of_step()), written)
}

/// Returns the number of keys written if all writes succeeded, and otherwise an error that says how many did.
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

/// Test helpers that supply outcomes to a command and check its next step.
#[cfg(test)]
pub mod test_support {
    use super::{
        Bytes, Object, Operation, OperationKind, Outcome, Outcomes, Put, Reply, Step, StorageKey, Target, Then,
        smallvec,
    };
    use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
    use crate::domain::object::Sibling;
    use crate::session::Session;
    use crate::session::clients::Clients;

    /// The current time in every test.
    pub const NOW_MS: u64 = 1_800_000_000_000;

    /// The default key for tests.
    pub fn target() -> Target {
        target_named("k")
    }

    /// A key of database 0.
    pub fn target_named(key: &str) -> Target {
        Target {
            allows_fallbacks: false,
            key: StorageKey::new(0, key.as_bytes()).unwrap(),
            r: None,
            w: None,
            allowance: super::Allowance::default(),
        }
    }

    /// Splits a request into arguments at spaces.
    pub fn arguments(text: &str) -> Vec<Bytes> {
        text.split(' ').map(|argument| Bytes::copy_from_slice(argument.as_bytes())).collect()
    }

    /// The session of a new client.
    pub fn session(authenticated: bool) -> Session {
        Session::new(Clients::new().enter(1, "a:1".into(), "b:2".into(), 3).unwrap(), authenticated)
    }

    /// Expects an error, and returns its text.
    pub fn error_line(reply: Reply) -> String {
        let Reply::Error(line) = reply else { panic!("{reply:?}") };
        line
    }

    /// A dot from the node with the given tag.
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
                field_expiry: Default::default(),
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

    /// Expects a step that requests exactly one operation.
    pub fn asks(step: Step) -> (Operation, Then) {
        let (mut operations, then) = asks_many(step);
        assert_eq!(operations.len(), 1, "{operations:?}");
        (operations.remove(0), then)
    }

    /// Expects a step that requests operations.
    pub fn asks_many(step: Step) -> (Vec<Operation>, Then) {
        match step {
            Step::Ask(operations, then) => (operations.into_vec(), then),
            Step::Reply(reply) => panic!("unexpected reply: {reply:?}"),
            Step::Wait(_) | Step::Start(_) => panic!("unexpected asynchronous step"),
        }
    }

    /// The outcome of a value or metadata read that finds `object`.
    pub fn shown(operation: &Operation, object: Object) -> Outcome {
        match operation.kind {
            OperationKind::Get | OperationKind::GetString => Outcome::Got(object),
            OperationKind::GetMetadata | OperationKind::Probe => Outcome::GotMetadata(Box::new(object.into_metadata())),
            _ => panic!("{operation:?}"),
        }
    }

    /// Expects a read, and completes it with `object`.
    pub fn after_get(step: Step, object: Object) -> Step {
        let (operation, then) = asks(step);
        then.run(smallvec![shown(&operation, object)], NOW_MS)
    }

    /// Expects a write and acknowledges it. Returns the write and the resulting reply.
    pub fn writes(step: Step) -> (Put, Reply) {
        let (operation, then) = asks(step);
        match operation.kind {
            OperationKind::Put(put) => (put, replies(then.run(smallvec![Outcome::Written(Context::new())], NOW_MS))),
            kind => panic!("{kind:?}"),
        }
    }

    /// Expects an edit and acknowledges it. Returns its work and the resulting reply.
    pub fn edits(step: Step) -> (super::Work, Reply) {
        let (operation, then) = asks(step);
        let OperationKind::Edit(edit) = operation.kind else { panic!("{operation:?}") };
        (edit.work, replies(then.run(smallvec![Outcome::from_replies(Vec::new())], NOW_MS)))
    }

    /// Expects a step that replies.
    pub fn replies(step: Step) -> Reply {
        match step {
            Step::Reply(reply) => reply,
            Step::Ask(operations, _) => panic!("unexpected operations: {operations:?}"),
            Step::Wait(_) | Step::Start(_) => panic!("unexpected asynchronous step"),
        }
    }

    /// Expects a step that requests operations, and completes them with `outcomes`.
    pub fn feed(step: Step, outcomes: impl IntoIterator<Item = Outcome>) -> Step {
        let (_, then) = asks_many(step);
        then.run(outcomes.into_iter().collect::<Outcomes>(), NOW_MS)
    }
}
