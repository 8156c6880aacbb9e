//! Starts quorum reads, for clients and for the writes that depend on them. [`validated`] reads several keys atomically.

pub mod validated;

use super::dispatch::Dispatch;
use super::op::{Op, OpState};
use super::outbound::{Next, Ready};
use super::placement::{candidates, is_home, read_quorum, readable, typical_us};
use super::plan::Readers;
use super::read_op::{Purpose, ReadOp, ReadValue};
use crate::domain::causality::Hlc;
use crate::domain::collection::AccessPattern;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Length;
use crate::domain::policy::Policy;
use crate::dynamo::message::data::ONE_OF_SEVERAL;
use crate::dynamo::message::operation::{LocalOptions, Operation, OperationKind, Outcome};
use crate::dynamo::quorum::get;
use bytes::Bytes;
use std::time::Duration;

/// How long a read waits before it is hedged, until response times have been measured.
const HEDGE_DELAY_UNMEASURED: Duration = Duration::from_millis(20);

/// The shortest hedge delay. Timers are too coarse for less.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(1);

impl Dispatch<'_> {
    pub(super) fn begin_read(
        &mut self,
        at: u32,
        key: StorageKey,
        kind: OperationKind,
        policy: Policy,
        mut readers: Readers,
    ) -> Op {
        let (is_probe, purpose) = (matches!(kind, OperationKind::Probe), Purpose::Read(kind));
        let is_metadata = matches!(purpose, Purpose::Read(OperationKind::GetMetadata));
        let compares = is_probe && self.known(&key, &purpose, policy.n).is_some();
        // Metadata is small, so a replica returns it directly instead of asking for the read to be forwarded.
        readers.may_forward &= !is_metadata && !compares;
        match is_metadata || (is_probe && !compares) {
            true => self.begin_get::<Length>(at, key, purpose, policy, readers),
            false => self.begin_get::<Bytes>(at, key, purpose, policy, readers),
        }
    }

    /// Whether this node is a home node of a paged collection, and the operation needs only some of its members.
    pub(super) fn uses_index(&self, operation: &Operation, n: u8) -> bool {
        let replica = &self.ctx.coordinator.replica;
        if !replica.has_index(&operation.key) {
            return false;
        }
        let is_indexed = match &operation.kind {
            OperationKind::Edit(edit) => edit.uses_index(),
            OperationKind::Put(_) => operation.kind.needs_first_home(),
            OperationKind::GetString | OperationKind::Probe | OperationKind::Increment(_) => true,
            // A streamed reply is produced on the client's node.
            OperationKind::Query(request) => {
                !matches!(request.needs, AccessPattern::All | AccessPattern::Each)
                    && !replica.is_listed(&operation.key, request, self.now_ms)
            }
            _ => false,
        };
        is_indexed && is_home(self.ctx.view, &operation.key, n)
    }

    pub(super) fn read_again(
        &mut self,
        at: u32,
        key: StorageKey,
        purpose: Purpose,
        policy: Policy,
        LocalOptions { allows_fallbacks, deletes_expired, .. }: LocalOptions,
    ) -> Op {
        let candidates = candidates(self.ctx.view, &key, policy, &[]);
        let readers = Readers { candidates, allows_fallbacks, deletes_expired, ..Readers::default() };
        self.begin_get::<Bytes>(at, key, purpose, policy, readers)
    }

    /// Runs a forwarded read here because its coordinator is slow. Returns `None` if that would not help.
    pub fn take_over(&mut self, at: u32, op: &Op) -> Option<Op> {
        let (operation, slow) = op.forwarded_read()?;
        if matches!(operation.kind, OperationKind::Query(_) | OperationKind::Probe)
            || self.ctx.coordinator.replica.has_index(&operation.key)
        {
            // The whole collection would have to be sent here.
            return None;
        }
        let policy = self.ctx.coordinator.policy_for(self.ctx.view, operation);
        if self.ctx.coordinator.needs_comparison(self.ctx.view, &operation.key, policy, false) {
            return None;
        }
        let candidates = candidates(self.ctx.view, &operation.key, policy, &[]);
        let LocalOptions { allows_fallbacks, deletes_expired, .. } = operation.local;
        let readers = Readers { candidates, allows_fallbacks, deletes_expired, slow: Some(slow), ..Readers::default() };
        let op = self.begin_read(at, operation.key.clone(), operation.kind.clone(), policy, readers);
        Some(op).filter(|op| !op.is_decided())
    }

    pub(super) fn begin_get<V: ReadValue>(
        &mut self,
        at: u32,
        key: StorageKey,
        purpose: Purpose,
        policy: Policy,
        readers: Readers,
    ) -> Op
    where
        OpState: From<Box<ReadOp<V>>>,
    {
        let Readers {
            candidates,
            allows_fallbacks,
            deletes_expired,
            takes_packed,
            may_forward,
            if_behind,
            reads_whole,
            slow,
        } = readers;
        self.ctx.coordinator.stats.gets.add(1);
        let mut candidates = readable(self.ctx.view, candidates);
        let me = self.ctx.view.me as u16;
        let is_unread = match purpose {
            Purpose::Write(ref operation) if operation.kind.overwrites() => is_broken(Mutation::OverwritesUnread),
            Purpose::Write(_) => is_broken(Mutation::RemovesUnread),
            Purpose::Confirm(_) => false,
            Purpose::Read(_) => if_behind.is_some() && is_broken(Mutation::QuietCopyUnconfirmed),
        };

        let wanted = get::Wanted {
            n: policy.n,
            r: if is_unread { 1 } else { read_quorum(self.ctx.view, &candidates, policy) },
            sloppy: policy.sloppy,
            conflict: policy.conflict,
            gc_watermark: if is_broken(Mutation::OldCopiesTaken) { Hlc(0) } else { self.gc_watermark },
        };
        let slowness = |node| if slow == Some(node) { u32::MAX } else { typical_us(self.ctx.view, node) };
        // If quorums do not overlap, a client is most likely to see its own writes at the first home node.
        let written_to = |node| policy.quorums_overlap() && self.is_written_to(node);
        get::quickest_first(&mut candidates, me, slowness, written_to);

        let ((machine, mut asks), purpose) = match (get::Get::start(me, candidates, wanted), purpose) {
            (Ok(started), purpose) => (started, purpose),
            (Err(_), Purpose::Write(operation)) if self.ctx.may_overwrite_unread(&operation, policy) => {
                let next = Next::Write { reading: None, agreed: None };
                return self.resume(Ready { at, operation: *operation, next }, false);
            }
            (Err(few), _) => return self.refused(key, few),
        };
        let known = if V::MAY_COMPARE && !reads_whole { self.known(&key, &purpose, policy.n) } else { None };
        let own = match &known {
            Some(known) => known.digest,
            // With R = 1, the value has to be transferred to this node anyway.
            None if may_forward && !(policy.r == 1 && purpose.returns_values()) => ONE_OF_SEVERAL,
            None => Digest::default(),
        };
        let mut read_op = Box::new(ReadOp::<V> {
            machine,
            own,
            gc_watermark: self.gc_watermark,
            started_ms: self.now_ms,
            purpose,
            policy,
            allows_fallbacks,
            deletes_expired,
            takes_packed,
            is_deferred: false,
            known,
            if_behind,
            record: None,
            unsynced: None,
        });
        if asks.first() == Some(&me) {
            asks.remove(0);
            asks.extend(read_op.look_here(&key, &self.ctx));
            if read_op.is_deferred {
                return Op::over(key, Outcome::Deferred);
            }
            read_op.own = read_op.machine.digest_of(me).unwrap_or(own);
            read_op.await_own_fsync(&key, at, &self.ctx, &mut self.outbound);
        }
        if read_op.machine.can_hedge() {
            let mut delay = self.hedge_delay(read_op.machine.reachable_homes());
            if read_op.machine.has_only_distant_spares() {
                delay = delay.map(|delay| delay.max(self.ctx.coordinator.peers.round_trip()));
            }
            self.hedge_after = self.hedge_after.max(delay);
        }
        read_op.ask(&key, asks, at, &self.ctx, &mut self.outbound);
        match read_op.conclude(&key, &self.ctx, &mut self.outbound) {
            Some(outcome) => Op::over(key, outcome),
            None => Op::new(key, read_op.into()),
        }
    }

    /// The summary of this node's copy of a paged collection, if the read only has to check that no replica is ahead of
    /// it.
    fn known(&self, key: &StorageKey, purpose: &Purpose, n: u8) -> Option<Box<Summary>> {
        let is_indexed = match purpose {
            Purpose::Write(operation) => self.uses_index(operation, n),
            Purpose::Read(_) | Purpose::Confirm(_) => self.ctx.coordinator.replica.has_index(key),
        };
        let reads_here = is_indexed && is_home(self.ctx.view, key, n);
        reads_here.then(|| self.ctx.coordinator.replica.summary_indexed(key, self.now_ms))?.map(Box::new)
    }

    /// Whether a frame is about to be sent to this node anyway.
    fn is_written_to(&self, node: u16) -> bool {
        let link = &self.ctx.view.node(node).link;
        self.outbound.has_frame(node) || link.as_ref().is_some_and(|link| link.is_gathering())
    }

    /// How long a read waits before it is hedged: the lowest tail latency among its home nodes.
    pub(super) fn hedge_delay(&self, homes: impl Iterator<Item = u16>) -> Option<Duration> {
        if self.ctx.coordinator.hedge_percentile() == 0 {
            return None;
        }
        let tail = |home: u16| self.ctx.view.node(home).health.tail();
        let least = homes.filter_map(tail).min();
        Some(least.map_or(HEDGE_DELAY_UNMEASURED, |least| least.max(HEDGE_DELAY_MIN)))
    }
}
