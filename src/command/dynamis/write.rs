//! The steps of `DYN.SET` and `DYN.DEL`, which are the same for strings, members and documents.
//!
//! 1. The command reads the key's metadata, unless it is a string's write that needs none.
//! 2. A command with an `ID` may move earlier IDs to their [archive](request_ids).
//! 3. It writes. If the read has found the ID, it only waits until W replicas have the first attempt.
//!
//! # Contract
//! - The returned context covers what the given one covered, and this write.
//! - A delete without a context removes whatever a Redis command would find, so it needs the same majority.
//! - Any other read that fails ends the command only if it needs the key's type or expiry, or is a delete with an `ID`. A
//!   string stays writeable, because a retry that misses its first attempt can only add a sibling.

use super::options::WriteOptions;
use super::{document, field};
use crate::command::arguments::Lifetime;
use crate::command::arguments::target::{Target, looked, or_reply, written_one};
use crate::command::failure;
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::domain::causality::context::is_request;
use crate::domain::causality::token::Token;
use crate::domain::causality::{Actor, Context, Dot};
use crate::domain::collection::{Kind, Member};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::Sibling;
use crate::domain::object::edit::{Effect, Settlement};
use crate::domain::object::request_ids::{self, Archiving, ID_MEMORY_MS, SOLE_WRITE, archive_key, request_actor};
use crate::domain::object::value::{Length, Metadata};
use crate::dynamo::message::operation::{Basis, Edit, Operation, OperationKind, Outcome, Put, Work};
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;

/// What a command writes. A value of `None` deletes.
pub(super) enum Change {
    /// A string with its expiry, or the whole key.
    Key(Option<Bytes>, Option<u64>),
    /// A member with its name.
    Member(Bytes, Option<Bytes>),
    /// A JSON document.
    Document(Bytes),
}

/// A `DYN.SET` or `DYN.DEL` whose arguments are valid.
pub(super) struct Write {
    pub(super) target: Target,
    pub(super) change: Change,
    pub(super) options: WriteOptions,
    /// Another reading of the arguments, which applies unless the key has members.
    pub(super) instead: Option<Box<Write>>,
}

impl Write {
    pub(super) fn start(mut self) -> Step {
        if let Some(token) = &mut self.options.context {
            token.written = token.written.filter(|written| !token.seen.covers(written));
        }
        let deletes_all =
            self.options.context.is_none() && matches!(self.change, Change::Key(None, _) | Change::Member(_, None));
        self.target.allows_fallbacks &= !deletes_all;
        let needs_read = deletes_all
            || !matches!(self.change, Change::Key(..))
            || self.options.lifetime == Lifetime::Keep
            || (self.options.id.is_some() && matches!(self.change, Change::Key(None, _)));
        let gains_from_read =
            self.options.id.is_some() || self.options.context.as_ref().is_some_and(|token| token.written.is_some());
        if !needs_read && !gains_from_read {
            return or_reply(self.kind(None, &Context::new(), 0).map(|kind| self.send(kind, None)));
        }
        let mut reads: Operations = smallvec![self.on(self.target.key().clone(), OperationKind::Probe)];
        let request = self.request().or_else(|| self.instead.as_ref()?.request());
        reads.extend(request.map(|request| self.on(archive_key(self.target.key(), request), OperationKind::Probe)));
        let then = move |outcomes: Outcomes, now_ms| {
            let mut outcomes = outcomes.into_iter().map(looked);
            match (outcomes.next(), outcomes.next().transpose()) {
                (Some(Ok(found)), Ok(archive)) => self.after_read(found, archive, now_ms),
                (Some(Ok(found)), Err(_)) if !needs_read => self.after_read(found, None, now_ms),
                _ if !needs_read => self.kind(None, &Context::new(), now_ms).map(|kind| self.send(kind, None)),
                (Some(Err(reply)), _) | (_, Err(reply)) => Err(reply),
                (None, _) => Err(failure::out_of_step()),
            }
        };
        Step::Ask(reads, Then::try_with(then))
    }

    fn request(&self) -> Option<Actor> {
        self.options.id.as_ref().map(|id| request_actor(self.target.key(), id))
    }

    /// An operation with the command's quorums.
    fn on(&self, key: StorageKey, kind: OperationKind) -> Operation {
        Operation { key, w: self.options.w.or(self.target.w), ..self.target.clone().operation(kind) }
    }

    fn after_read(mut self, found: Metadata, archive: Option<Metadata>, now_ms: u64) -> Result<Step, Reply> {
        if let (Some(instead), Change::Member(name, _)) = (self.instead.take(), &self.change)
            && !matches!(field::kind(&found, name, now_ms), Ok(Some(_)))
        {
            self = *instead;
        }
        self.options.context.iter_mut().for_each(|token| absorb_last_write(token, &found));
        let mut archiving = Archiving::default();
        if let Some(request) = self.request() {
            let entry = request_ids::find(&found.context, request);
            if entry.is_some() || archive.is_some_and(|archive| request_ids::find(&archive.context, request).is_some())
            {
                return self.repeat(&found, entry, now_ms);
            }
            archiving = Archiving::due(self.target.key(), &found.context, request);
        }
        let Archiving { records, cutoffs } = archiving;
        if records.is_empty() {
            return self.kind(Some(&found), &cutoffs, now_ms).map(|kind| self.send(kind, None));
        }
        let add = |(key, entries): (StorageKey, Context)| {
            let put = Put { value: None, expiry: Some(now_ms + ID_MEMORY_MS), basis: Basis::given(entries), id: None };
            self.on(key, OperationKind::Put(put))
        };
        let writes = records.into_iter().map(add).collect();
        let then = move |outcomes: Outcomes, now_ms| {
            // After a failure, the IDs stay in the key for a later write to move.
            let is_archived = outcomes.iter().all(|outcome| matches!(outcome, Outcome::Written(_)));
            let cutoffs = if is_archived { cutoffs } else { Context::new() };
            self.kind(Some(&found), &cutoffs, now_ms).map(|kind| self.send(kind, None))
        };
        Ok(Step::Ask(writes, Then::try_with(then)))
    }

    /// Handles a retry. `entry` records its first attempt, unless that has been archived.
    fn repeat(self, found: &Metadata, entry: Option<Dot>, now_ms: u64) -> Result<Step, Reply> {
        let written = entry.and_then(|entry| request_ids::write_of(&found.context, entry));
        if is_broken(Mutation::RetrySkipsQuorum) {
            return Ok(Step::Reply(self.reply(&found.context, written)));
        }
        let work = Work::Resolve {
            kind: found.shown(now_ms).and_then(Sibling::kind).unwrap_or(Kind::Hash),
            member: Member { name: Bytes::new(), value: Bytes::new() },
            seen: entry.iter().map(|entry| (entry.actor, entry.hlc)).collect(),
            settlement: Box::new(Settlement { effect: Effect::Replicate, ..Settlement::default() }),
        };
        Ok(self.send(Edit::kind(work), Some(written)))
    }

    /// The write itself. `found` is the result of the read, if there was one.
    fn kind(&self, found: Option<&Metadata>, cutoffs: &Context, now_ms: u64) -> Result<OperationKind, Reply> {
        let has_context = self.options.context.is_some();
        let Token { mut seen, written } = self.options.context.clone().unwrap_or_default();
        seen.join(cutoffs);
        let shown = found.and_then(|found| found.shown(now_ms));
        let (kind, name, value) = match &self.change {
            Change::Key(value, expiry) => {
                let kept = found.filter(|_| self.options.lifetime == Lifetime::Keep);
                let expiry = kept.map_or(*expiry, |found| {
                    latest_deadline(found, |dot| seen.covers(dot) || written == Some(*dot), now_ms)
                });
                let basis = match (found, written) {
                    (Some(found), _) if value.is_none() && !has_context => {
                        seen.join(&found.context.filtered(|actor, _| !is_request(actor)));
                        Basis::given(seen)
                    }
                    (_, Some(written)) => Basis::GivenAnd(Box::new((seen, written))),
                    _ if seen.is_empty() => Basis::Nothing,
                    _ => Basis::given(seen),
                };
                let id = self.options.id.clone().map(Box::new);
                return Ok(OperationKind::Put(Put { value: value.clone(), expiry, basis, id }));
            }
            Change::Member(name, value) => {
                let kind = found.map_or(Ok(None), |found| field::kind(found, name, now_ms))?.unwrap_or(Kind::Hash);
                (kind, name.clone(), value.as_ref().map(|value| field::stored_value(kind, value)).transpose()?)
            }
            Change::Document(_) if shown.is_some_and(|shown| shown.kind() != Some(Kind::Json)) => {
                return Err(Reply::error(failure::WRONG_TYPE));
            }
            Change::Document(text) => (Kind::Json, Bytes::new(), Some(text.clone())),
        };
        let effect = match value {
            Some(_) => Effect::Write,
            None if has_context => Effect::Remove,
            None => Effect::RemoveAll,
        };
        let settlement = Box::new(Settlement { effect, written, request: self.request() });
        Ok(Edit::kind(Work::Resolve {
            kind,
            member: Member { name, value: value.unwrap_or_default() },
            seen,
            settlement,
        }))
    }

    /// The last step. A retry passes the dot of its first attempt, as far as that is known.
    fn send(self, kind: OperationKind, first_attempt: Option<Option<Dot>>) -> Step {
        let operation = self.on(self.target.key().clone(), kind);
        let answer = move |outcomes: Outcomes, _| {
            let context = written_one(outcomes)?;
            let written = first_attempt.unwrap_or_else(|| match self.request() {
                // The coordinator may have found the ID too, and then the last write is another client's.
                Some(request) => request_ids::write_of(&context, request_ids::find(&context, request)?),
                None => request_ids::last_write(&context),
            });
            Ok(self.reply(&context, written))
        };
        Step::Ask(smallvec![operation], Then::try_answer(answer))
    }

    /// The token for the next write. `whole` is the object's context.
    fn reply(self, whole: &Context, written: Option<Dot>) -> Reply {
        let mut token = match is_broken(Mutation::WriteReturnsWholeContext) {
            false => Token { written, ..self.options.context.unwrap_or_default() },
            true => Token { seen: whole.filtered(|actor, _| !is_request(actor)), written: None },
        };
        if let Some(written) = written.filter(|written| whole.get(&SOLE_WRITE) == Some(written.hlc)) {
            token.seen.add(written);
        }
        match self.change {
            Change::Document(_) => document::prefixed(&token.encode()),
            _ => Reply::text(token.encode()),
        }
    }
}

/// The latest deadline among the values that a write replaces. One that never expires counts as the latest.
fn latest_deadline(found: &Metadata, is_replaced: impl Fn(&Dot) -> bool, now_ms: u64) -> Option<u64> {
    let deadlines = found.deadlines();
    let replaced = found.live(now_ms).filter(|sibling| is_replaced(&sibling.dot));
    replaced.map(|sibling| deadlines.register(sibling).1).max_by_key(|at_ms| at_ms.unwrap_or(u64::MAX))?
}

/// Turns the client's last write into an entry of its context, if that covers no other value. A coordinator that has not
/// received the write yet then needs no extra entry to remove it. The read of a large collection does not return all members, so
/// their writes stay as they are.
fn absorb_last_write(token: &mut Token, found: &Metadata) {
    let Some(written) = token.written else { return };
    let is_unseen = |Sibling { dot, value, .. }: &Sibling<Length>| {
        value.is_some() && dot.actor == written.actor && *dot < written && !token.seen.covers(dot)
    };
    if found.context.covers(&written) && !found.has_members() && !found.siblings.iter().any(is_unseen) {
        token.seen.add(written);
        token.written = None;
    }
}
