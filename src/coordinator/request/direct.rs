//! The direct commit: a write is stored here first, and then sent to the other replicas.
//!
//! [`local`] serves the keys that no other node stores. For any other key, `Dispatch::begin_put` stores the write and starts
//! its quorum machine.
//!
//! # Contract
//! - The write is evaluated under its key's lock, and never while the key has an open draft.
//! - It is visible at once, and may take effect even if it misses its quorum. Redis writes with majority quorums therefore
//!   take this route only in a best-effort database, once their key has lost its majority.

pub mod local;

use super::ctx::Ctx;
use super::dispatch::Dispatch;
use super::op::{Ended, Op, OpState};
use super::outbound::Behind;
use super::placement::{candidates, has_full_link, homes, wanted};
use super::plan::Readers;
use super::read_op::Purpose;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::record::inline_collection_bytes_max;
use crate::domain::object::value::Length;
use crate::domain::policy::Policy;
use crate::dynamo::draft::votes::{Vote, Votes};
use crate::dynamo::handoff::ALL_HOMES;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::dynamo::plain_write::attempts::Event;
use crate::dynamo::quorum::{Candidates, put};
use crate::replica::write::apply::OtherCopies;
use crate::replica::write::offer::Offered;
use crate::replica::write::{NotStored, Stored};
use bytes::Bytes;

/// A larger collection goes to a fallback node only if a write needs that node for its quorum. A fallback node receives
/// and returns the whole collection, whereas a returning home node needs only what it has missed.
fn hinted_bytes_max() -> usize {
    16 * inline_collection_bytes_max()
}

/// A draft that this node has stored, but some other home node has not.
pub struct Unreplicated {
    pub key: StorageKey,
    pub state: Offered,
    /// The record that the draft has replaced, if the other nodes probably have it and can take a patch.
    pub base: Option<Bytes>,
    /// The quorums of the write.
    pub policy: Policy,
    /// What the other home nodes have done with the draft.
    pub votes: Votes,
    /// Whether the draft is a `SET` whose base no other home node has confirmed.
    pub is_unchecked: bool,
}

impl Dispatch<'_> {
    /// Starts the quorum read on which a write depends.
    pub(super) fn read_first(&mut self, at: u32, operation: Operation, policy: Policy, readers: Readers) -> Op {
        self.ctx.coordinator.stats.direct_writes.add(1);
        let kind = &operation.kind;
        let compares_metadata = kind.overwrites() || kind.updates().is_some();
        let needs_values = !compares_metadata || readers.reads_whole || self.uses_index(&operation, policy.n);
        let (key, purpose) = (operation.key.clone(), Purpose::Write(Box::new(operation)));

        let op = match needs_values {
            true => self.begin_get::<Bytes>(at, key, purpose, policy, readers),
            false => self.begin_get::<Length>(at, key, purpose, policy, readers),
        };
        self.resume_if_ready(at, op)
    }

    /// Like [`Dispatch::read_first`], but reads all values, even those of a paged collection.
    pub(super) fn read_whole_first(&mut self, at: u32, operation: Operation, policy: Policy) -> Op {
        let candidates = candidates(self.ctx.view, &operation.key, policy, &[]);
        self.read_first(at, operation, policy, Readers { candidates, reads_whole: true, ..Readers::default() })
    }

    /// Stores a write and sends it. With `may_leave`, another coordinator gets it if this node cannot store it.
    pub(super) fn begin_put(
        &mut self,
        at: u32,
        operation: Operation,
        others: OtherCopies,
        policy: Policy,
        mut candidates: Candidates,
        may_leave: bool,
    ) -> Op {
        assert!(!operation.kind.is_read(), "only writes are stored");
        let (coordinator, token) = (self.ctx.coordinator, operation.key.token());
        let writing = coordinator.locks.drafts.try_write(token);
        if (writing.is_none() || self.order.blocked.contains(&token)) && !is_broken(Mutation::WriteIgnoresDraft) {
            return self.block(Op::postponed(operation));
        }
        self.ctx.coordinator.stats.puts.add(operation.kind.counts_as_write().into());
        let wanted = wanted(self.ctx.view, &operation.key, policy, operation.w);
        wanted.avoid_full_links(&mut candidates, |node| has_full_link(self.ctx.view, node));
        let me = self.ctx.view.me as u16;
        let key = operation.key.clone();
        let is_home = candidates.iter().any(|candidate| candidate.node == me && candidate.home);
        if !candidates.iter().any(|candidate| candidate.node == me) {
            // This node is in no ring, so a write stored here would be lost when the node leaves. The sender tries
            // another node.
            return Op::over(key, Outcome::Failed(Failure::NotHome));
        }
        let among_homes = (is_home && self.spares_fallbacks(&key, &operation.kind))
            .then(|| put::Put::start(me, candidates.clone(), put::Wanted { sloppy: false, ..wanted }).ok());
        let (machine, mut sends) =
            match among_homes.flatten().map_or_else(|| put::Put::start(me, candidates, wanted), Ok) {
                Ok(started) => started,
                Err(few) => return self.refused(key, few),
            };
        let own = sends.iter().position(|send| send.to == me).map(|place| sends.remove(place));
        let home = self.kept_for(own, is_home, policy);
        let may_read = matches!(others, OtherCopies::Unread);
        let (replica, now_ms) = (&self.ctx.coordinator.replica, self.ctx.frozen_ms.unwrap_or(self.now_ms));
        let stored = replica.apply(&mut self.stored.batch, &operation, others, (policy.conflict, home), now_ms);
        let stored = match stored {
            Ok(stored) => stored,
            // Only other home nodes have the values that this write builds on, so they are read first.
            Err(NotStored::Lacks) if may_read => return self.read_whole_first(at, operation, policy),
            Err(NotStored::Failed(Failure::ClockSpent)) => {
                self.order.unleased = true;
                return Op::again(operation, Event::Unleased);
            }
            // This node's disk has just failed, or its copy is damaged. Another home node can take the write.
            Err(NotStored::Failed(Failure::Storage(_) | Failure::Damaged)) if may_leave => {
                return Op::ended(key, Ended::NotStarted(Box::new(operation), self.ctx.tag(me)));
            }
            // An update has found that a large value is missing here. A read of the values repairs that.
            Err(NotStored::Failed(Failure::Damaged)) if may_read && operation.kind.updates().is_some() => {
                return self.read_whole_first(at, operation, policy);
            }
            Err(reason) => return Op::over(key, reason.into()),
        };
        let run = self.stored_here((at, &key), own, machine, stored, is_home);
        let mut op = Op::new(key, run);
        if operation.local.is_unchecked && !is_broken(Mutation::LateHomeUnchecked) {
            op.check_homes(&sends, at, &self.ctx, &mut self.outbound);
        }
        op.send(&sends, at, &self.ctx, &mut self.outbound);
        op
    }

    /// Continues a stored draft as an ordinary write. The nodes that accepted the draft count as having acknowledged
    /// the write.
    pub fn replicate(&mut self, at: u32, write: Unreplicated, gc_watermark: Hlc) -> Op {
        let (Unreplicated { key, state, base, policy, votes, is_unchecked }, Ctx { coordinator, view, .. }) =
            (write, self.ctx);
        let (me, acknowledged) = (view.me as u16, 1 + votes.count(Vote::Accepted));
        let spares_fallbacks = acknowledged >= policy.w && coordinator.replica.paged_bytes(&key) > hinted_bytes_max();
        // The node that has refused may hold a version that hides this one, so no fallback node may count in its place.
        let is_contested = is_unchecked && votes.count(Vote::Refused) > 0;
        let policy = coordinator.membership().for_redis(view, key.database(), policy);
        let mut wanted = wanted(view, &key, policy, None);
        wanted.sloppy &= !spares_fallbacks && !is_contested;
        let mut candidates = candidates(view, &key, policy, &[]);
        wanted.avoid_full_links(&mut candidates, |node| has_full_link(view, node));
        let Ok((mut machine, mut sends)) = put::Put::start(me, candidates, wanted) else {
            let homes = homes(view, &key, view.policy_of(&key).n);
            homes.for_each(|node| coordinator.replica.note_missed(self.ctx.tag(node), &key));
            return Op::over(key, Outcome::Failed(Failure::WriteUnsure { acknowledged, needed: policy.w }));
        };
        machine.homes_left_out().for_each(|node| coordinator.replica.note_missed(self.ctx.tag(node), &key));
        machine.applied(me, policy.dw > 0);
        for node in votes.nodes().filter(|node| votes.of(*node) == Vote::Accepted) {
            machine.applied(node, policy.dw > 0);
        }
        sends.retain(|send| send.to != me && votes.of(send.to) == Vote::Refused);
        let stored = match state {
            Offered::Metadata(head) => Stored { head: Some(head), gc_watermark, ..Stored::default() },
            Offered::Object(object) => Stored { object: Some(object), base, gc_watermark, ..Stored::default() },
            Offered::Changes(changes) => Stored { changes: Some(changes), gc_watermark, ..Stored::default() },
        };
        // Later drafts may build on this one, so it keeps its timestamps.
        let mut op = Op::restamped_copy(key, OpState::Put { machine, stored: Some(stored), own_error: None }, 0);
        if is_unchecked {
            op.check_homes(&sends, at, &self.ctx, &mut self.outbound);
        }
        op.send(&sends, at, &self.ctx, &mut self.outbound);
        for node in votes.nodes().filter(|node| votes.of(*node) == Vote::Unknown) {
            op.failed(node, true, at, &self.ctx, &mut self.outbound);
        }
        op.decide(&self.ctx, &mut self.outbound);
        op
    }

    /// Whether a write changes some members of a collection that is [too long for a hint](hinted_bytes_max).
    fn spares_fallbacks(&self, key: &StorageKey, kind: &OperationKind) -> bool {
        let OperationKind::Edit(edit) = kind else { return false };
        self.ctx.coordinator.replica.paged_bytes(key) > hinted_bytes_max()
            && !edit.work.deletes()
            && !edit.work.replaces()
    }

    /// Retries a write with a new timestamp, after a replica has refused it as older than its GC watermark.
    pub fn timestamp_again(&mut self, Behind { at, key, machine, written, timestamps_left }: Behind) -> Op {
        let me = self.ctx.view.me as u16;
        let policy = self.ctx.view.policy_of(&key);
        let is_home = machine.is_read(me);
        let (acknowledged, needed) = (machine.acknowledged(), machine.needed());
        // The first attempt may have reached some replicas, and stays there.
        let unsure = |key| Op::over(key, Outcome::Failed(Failure::WriteUnsure { acknowledged, needed }));
        let coordinator = self.ctx.coordinator;
        let Some(_writing) = coordinator.locks.drafts.try_write(key.token()) else { return unsure(key) };
        let Ok((machine, mut sends)) = machine.again(me) else { return unsure(key) };
        let own = sends.iter().position(|send| send.to == me).map(|place| sends.remove(place));
        let home = self.kept_for(own, is_home, policy);
        let replica = &self.ctx.coordinator.replica;
        let Ok(stored) = replica.restamp(&mut self.stored.batch, &key, written, home, self.now_ms) else {
            return unsure(key);
        };
        let run = self.stored_here((at, &key), own, machine, stored, is_home);
        let op = Op::restamped_copy(key, run, timestamps_left);
        op.send(&sends, at, &self.ctx, &mut self.outbound);
        op
    }

    /// The home node for which this node keeps its copy as a hint; `None` if it is a home node itself. A coordinator
    /// that is not a home node keeps the copy until all home nodes have it, because its watermark must not pass the
    /// write before then.
    fn kept_for(&self, own: Option<put::Send>, is_home: bool, policy: Policy) -> Option<NodeTag> {
        let only_home = own.and_then(|own| own.home).filter(|_| policy.n == 1).map(|home| self.ctx.tag(home));
        (!is_home).then(|| only_home.unwrap_or(ALL_HOMES))
    }

    /// The state of a write that is in this node's store and is about to be sent.
    fn stored_here(
        &mut self,
        (at, key): (u32, &StorageKey),
        own: Option<put::Send>,
        machine: put::Put,
        stored: Stored,
        is_home: bool,
    ) -> OpState {
        let gc_watermark = if is_home { self.gc_watermark_sent } else { Hlc(0) };
        let stored = Stored { gc_watermark, object: stored.object.map(|object| self.ctx.sent(object)), ..stored };
        let missing = machine.homes_left_out();
        missing.for_each(|node| self.ctx.coordinator.replica.note_missed(self.ctx.tag(node), key));
        self.stored.positions.push(at);
        self.stored.bytes_max = self.stored.bytes_max.max(stored.bytes);
        self.stored.sync |= own.is_some_and(|own| own.sync);
        OpState::Put { machine, stored: Some(stored), own_error: None }
    }
}
