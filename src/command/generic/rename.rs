//! `RENAME`, `RENAMENX`, `COPY` and `MOVE`: write one key's value to another key.
//!
//! # Contract
//! - They run as [transactions](crate::coordinator::transaction).
//! - The first step reads both keys. The new key is then written, and the old key is deleted after that.
//! - **All live siblings are copied**, ordered by dot and each with its expiry. Counters are copied as their current
//!   value. No unmerged write is lost, and `GET` returns the same value for the new key as it did for the old one. The
//!   copies are new writes, so a context read from the old key does not cover them.
//! - The previous value of the new key is replaced as by `SET`, except where Redis would reject the command.
//! - A collection is copied whole, with every live sibling of each member and the deadlines of hash fields. This takes
//!   one write unless it is very large.
//! - Where a command cannot be isolated, other clients may briefly see both keys, but never neither. If the old key
//!   changes meanwhile it is kept, and the error says how far the command got.

use crate::command::arguments::target::{Target, acknowledged, got, or_reply, put, put_held};
use crate::command::arguments::{database, is, syntax_error};
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::command::{CommandContext, failure};
use crate::domain::collection::{Change, Collection, FieldDeadlines, Held, Kind, Write};
use crate::domain::object::Object;
use crate::domain::object::watch_version::WatchVersion;
use crate::dynamo::message::operation::{Basis, Edit, Operation, OperationKind, Outcome, Work};
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;
use std::collections::BTreeSet;

/// `RENAME key newkey`
pub fn rename(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    within(context, arguments, true, Reply::Ok)
}

/// `RENAMENX key newkey`: 1, or 0 when the new key has a value.
pub fn renamenx(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    within(context, arguments, false, Reply::Integer(1))
}

/// `COPY source destination [DB index] [REPLACE]`: 1, or 0 if the source is missing, or if the destination exists and
/// `REPLACE` is not given.
pub fn copy(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let options = CopyOptions::read(&arguments[3..], context.session.scope.database)?;
    let transfer =
        Transfer { moves: false, replaces: options.replaces, missing: Reply::Integer(0), done: Reply::Integer(1) };
    transfer.across(context, &arguments[1], &arguments[2], options.database)
}

/// `MOVE key index`: 1, or 0 if the source is missing or the destination exists.
pub fn move_to(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let transfer = Transfer { moves: true, replaces: false, missing: Reply::Integer(0), done: Reply::Integer(1) };
    transfer.across(context, &arguments[1], &arguments[1], database(&arguments[2])?)
}

/// RENAME and RENAMENX. Renaming a key to itself only checks that it exists.
fn within(context: &mut CommandContext, arguments: &[Bytes], replaces: bool, done: Reply) -> Result<Step, Reply> {
    let transfer = Transfer { moves: true, replaces, missing: Reply::error("ERR no such key"), done };
    let from = Target::named(context, &arguments[1])?;
    let to = Target::named(context, &arguments[2])?;
    Ok(if from.key() == to.key() { transfer.onto_itself(from) } else { transfer.begin(from, to) })
}

struct CopyOptions {
    database: u8,
    replaces: bool,
}

impl CopyOptions {
    fn read(arguments: &[Bytes], here: u8) -> Result<CopyOptions, Reply> {
        let (mut options, mut at) = (CopyOptions { database: here, replaces: false }, 0);
        while let Some(argument) = arguments.get(at) {
            match arguments.get(at + 1) {
                _ if is(argument, "REPLACE") => options.replaces = true,
                Some(index) if is(argument, "DB") => {
                    options.database = database(index)?;
                    at += 1;
                }
                _ => return Err(syntax_error()),
            }
            at += 1;
        }
        Ok(options)
    }
}

/// The behaviour of one of these commands.
#[derive(Clone, Debug)]
struct Transfer {
    /// Whether the old key is deleted.
    moves: bool,
    /// Whether an existing destination is overwritten. If it is not, the command returns 0.
    replaces: bool,
    /// The reply if the source is missing.
    missing: Reply,
    /// The reply on success.
    done: Reply,
}

impl Transfer {
    /// Transfers a key from the session's database to `database`.
    fn across(self, context: &mut CommandContext, from: &Bytes, to: &Bytes, database: u8) -> Result<Step, Reply> {
        let (from, to) = (Target::named(context, from)?, Target::in_database(context, database, to)?);
        if from.key() == to.key() {
            return Err(Reply::error("ERR source and destination objects are the same"));
        }
        Ok(self.begin(from, to))
    }

    fn onto_itself(self, key: Target) -> Step {
        key.get_string(move |object, now_ms| {
            Ok(Step::Reply(match object.shown(now_ms) {
                None => self.missing,
                Some(_) if self.replaces => self.done,
                Some(_) => Reply::Integer(0),
            }))
        })
    }

    /// Reads both keys, and decides whether the transfer can proceed.
    fn begin(self, from: Target, to: Target) -> Step {
        let reads =
            smallvec![from.clone().operation(OperationKind::Get), to.clone().operation(OperationKind::GetString)];
        let then = move |outcomes: Outcomes, now_ms| {
            let objects: Result<Vec<Object>, Reply> = outcomes.into_iter().map(got).collect();
            or_reply(objects.and_then(|mut objects| {
                let (Some(new), Some(old)) = (objects.pop(), objects.pop()) else { return Err(failure::out_of_step()) };
                let Some((first, others)) = writes_of_copy(&old, &to, !self.replaces, now_ms) else {
                    return Err(self.missing);
                };
                if !self.replaces && new.shown(now_ms).is_some() {
                    return Err(Reply::Integer(0));
                }
                let removal = self.moves.then(|| removal_if_unchanged(from, &old, now_ms));
                Ok(Ending { removal, done: self.done }.after_writes(first, others))
            }))
        };
        Step::Ask(reads, Then::With(Box::new(then)))
    }
}

/// The writes that copy a key's live value, if it has one. The first replaces the new key's values with the oldest string
/// or the collection. The others add the later strings as siblings, or restore [field deadlines](hash_deadlines).
fn writes_of_copy(old: &Object, to: &Target, if_absent: bool, now_ms: u64) -> Option<(Operation, Operations)> {
    let write = |kind| to.clone().operation(kind);
    let Some(kind) = old.shown(now_ms)?.kind() else {
        let mut values = old.shown_siblings(now_ms).map(|(sibling, value)| (value, sibling.expiry.1));
        let (oldest, expiry) = values.next()?;
        let others = values.map(|(value, expiry)| write(put(Some(value), expiry, Basis::Nothing))).collect();
        return Some((write(put(Some(oldest), expiry, Basis::Local)), others));
    };
    let (deadlines, changes) = if kind == Kind::Hash { hash_deadlines(old, now_ms) } else { Default::default() };
    let collection = Collection { kind, members: old.all_members(kind, now_ms), deadlines };
    let mut others = Operations::new();
    if !changes.is_empty() {
        let writes = vec![Write::Change(Kind::Hash, changes)];
        others.push(write(Edit::kind(Work::Write { writes, expiry: None, if_absent: false })));
    }
    Some((write(put_held(Held::Collection(collection), old.expiry(now_ms), if_absent)), others))
}

/// Splits a hash's field deadlines into two groups, because a [`Collection`] holds only one deadline per field. Returns
/// the deadlines of the fields whose siblings all agree, and changes that rewrite the remaining fields with a separate
/// deadline for each sibling.
fn hash_deadlines(object: &Object, now_ms: u64) -> (FieldDeadlines, Vec<Change>) {
    if object.first_field_deadline().is_none() {
        return Default::default();
    }
    let shown = object.field_deadlines(now_ms);
    let differing = object.all_fields(now_ms).filter(|(field, deadline)| shown.get(&field.name) != *deadline);
    let names: BTreeSet<Bytes> = differing.map(|(field, _)| field.name).collect();
    if names.is_empty() {
        return (shown, Vec::new());
    }
    let mut changes: Vec<Change> = names.iter().cloned().map(Change::Remove).collect();
    let siblings = object.all_fields(now_ms).filter(|(field, _)| names.contains(&field.name));
    changes.extend(siblings.map(|(field, deadline)| Change::PutSibling(field, deadline)));
    let agreed = shown.iter().filter(|(name, _)| !names.contains(*name)).map(|(name, at)| (name.clone(), at)).collect();
    (agreed, changes)
}

/// The operation that deletes the old key unless it has changed since the read.
fn removal_if_unchanged(from: Target, old: &Object, now_ms: u64) -> Operation {
    let seen = Some(WatchVersion::of_live(from.key(), old, now_ms));
    from.operation(OperationKind::Edit(Box::new(Edit { work: Work::deletion(), seen, is_atomic: false })))
}

/// What a transfer does once the new key is written.
struct Ending {
    /// The deletion of the old key; `None` if the key is only copied.
    removal: Option<Operation>,
    done: Reply,
}

impl Ending {
    /// Runs the [writes of a copy](writes_of_copy) in order, and then ends the transfer.
    fn after_writes(self, first: Operation, others: Operations) -> Step {
        let then = move |mut outcomes: Outcomes, _| match outcomes.pop() {
            Some(Outcome::Written(_) | Outcome::Edited(_)) if others.is_empty() => self.clear(),
            Some(Outcome::Written(_) | Outcome::Edited(_)) => self.after_other_writes(others),
            Some(Outcome::Failed(failure)) => Step::Reply(failed_write_reply(failure::reply(failure))),
            _ => Step::Reply(failure::out_of_step()),
        };
        Step::Ask(smallvec![first], Then::With(Box::new(then)))
    }

    fn after_other_writes(self, others: Operations) -> Step {
        let then = move |outcomes: Outcomes, _| match acknowledged(outcomes) {
            Ok(_) => self.clear(),
            Err(reply) => Step::Reply(half_done(
                "the new key received only some of the values, and the old key is unchanged",
                reply,
            )),
        };
        Step::Ask(others, Then::With(Box::new(then)))
    }

    /// Deletes the old key, unless it has changed since the read.
    fn clear(self) -> Step {
        let Ending { removal, done } = self;
        let Some(delete) = removal else { return Step::Reply(done) };
        let then = move |mut outcomes: Outcomes, _| match outcomes.pop() {
            Some(Outcome::Edited(_)) => Step::Reply(done),
            Some(Outcome::Raced) => {
                let changed = Reply::error("it changed while this command ran without isolation");
                Step::Reply(half_done("the new key was written, but the old key still exists", changed))
            }
            Some(Outcome::Failed(failure)) => Step::Reply(half_done(
                "the new key was written, but the old key may still exist",
                failure::reply(failure),
            )),
            _ => Step::Reply(failure::out_of_step()),
        };
        Step::Ask(smallvec![delete], Then::Committed(Box::new(then)))
    }
}

/// The reply if the first write to the new key has failed.
fn failed_write_reply(reply: Reply) -> Reply {
    match &reply {
        Reply::Error(line) if failure::is_in_doubt(line) => {
            half_done("the new key may have been written, and the old key is unchanged", reply)
        }
        _ => reply,
    }
}

fn half_done(known: &str, reply: Reply) -> Reply {
    match reply {
        Reply::Error(line) => failure::of_half_done(known, &line),
        other => other,
    }
}

#[cfg(test)]
mod tests;
