//! A read operation: its quorum machine, the handling of its responses, and read repair.
//!
//! # Contract
//! - A reply is based only on a state that a quorum has, so no later read returns an older one. If the copies differ,
//!   the batch waits for the repair, like the write-back phase of the ABD register. If this node's copy has changed
//!   during the read, a second read [confirms](Purpose::Confirm) it. A probe does not transfer a large value for this
//!   purpose.
//! - If a stale replica cannot store the result, [another home node](crate::dynamo::quorum::repair) gets it. If none
//!   can, a strict read fails. A sloppy one still answers, and a later read may then return an older state.
//! - This node's copy counts only once it is fsynced, like any other. If that takes long, the hedge asks a third node.
//! - In a strict database, a Redis command never reports a value as expired while it is stored. The read runs again as a
//!   transaction, which [deletes the value](crate::replica::write::expired).

use super::catch_up::CaughtUp;
use super::ctx::Ctx;
use super::outbound::{Next, Outbound, ReadRepair, UNPLACED};
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::collection::Query;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::record::{Record, packed_unchecked};
use crate::domain::object::summary::Summary;
use crate::domain::object::value::{Length, Metadata, Value};
use crate::domain::policy::Policy;
use crate::dynamo::message::data::{Refusal, looking};
use crate::dynamo::message::operation::{Basis, Failure, LocalOptions, Operation, OperationKind, Outcome};
use crate::dynamo::quorum::get::OwnCopy;
use crate::dynamo::quorum::{Verdict, get};
use crate::replica::Replica;
use crate::replica::separated_values::Copied;
use crate::replica::write::increment::Reading;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::storage::commit::unsynced::UnsyncedReads;
use bytes::Bytes;
use std::sync::atomic::Ordering;

/// A read coordinated here.
pub struct ReadOp<V = Bytes> {
    pub machine: get::Get<V>,
    /// The digest of this node's copy, which is sent with the requests.
    pub own: Digest,
    /// This node's GC watermark from before the requests were sent.
    pub gc_watermark: Hlc,
    /// When the read started, in Unix milliseconds.
    pub started_ms: u64,
    /// What the result is used for.
    pub purpose: Purpose,
    /// The quorums of the operation.
    pub policy: Policy,
    /// See [`LocalOptions::allows_fallbacks`].
    pub allows_fallbacks: bool,
    /// See [`LocalOptions::deletes_expired`].
    pub deletes_expired: bool,
    /// See [`LocalOptions::takes_packed`].
    pub takes_packed: bool,
    /// Whether this node's copy is too large for the read budget.
    pub is_deferred: bool,
    /// The summary of this node's copy of a paged collection. If it is present, the replicas only report whether they
    /// are ahead or behind.
    pub known: Option<Box<Summary>>,
    /// Where the read is forwarded if another home node is ahead of that summary. Otherwise this node catches up.
    pub if_behind: Option<u16>,
    /// This node's undecoded record. It is decoded only if a replica's copy differs.
    pub record: Option<Bytes>,
    /// The fsync that this node's copy is waiting for.
    pub unsynced: Option<UnsyncedReads>,
}

#[derive(Debug)]
pub enum Purpose {
    /// The result answers this read.
    Read(OperationKind),
    /// The result is the basis for this write.
    Write(Box<Operation>),
    /// The read replicates this node's copy to a quorum, and then returns this outcome.
    Confirm(Box<Outcome>),
}

impl Purpose {
    /// Whether the read is not part of a write, so that it can be deferred and repeated.
    pub fn only_reads(&self) -> bool {
        matches!(self, Purpose::Read(OperationKind::Get | OperationKind::GetString | OperationKind::Query(_)))
    }

    /// Whether the read returns the values themselves.
    pub fn returns_values(&self) -> bool {
        matches!(self, Purpose::Read(OperationKind::Get | OperationKind::GetString | OperationKind::GetMetadata))
    }

    /// Takes the purpose out of a read that has ended.
    pub fn take(&mut self) -> Purpose {
        std::mem::replace(self, Purpose::Read(OperationKind::Get))
    }
}

/// What a read needs from each copy: the values, or only the metadata.
pub trait ReadValue: Value + Sized {
    /// Whether the read can use [`ReadOp::known`] or [`ReadOp::record`] instead of a decoded copy.
    const MAY_COMPARE: bool;
    /// The digest to send to the replicas, given the digest of this node's copy.
    fn known(own: Digest) -> Digest;

    /// The part of a copy that the read needs.
    fn part_of(object: Object) -> Object<Self>;
    /// This node's own copy.
    fn read_here(replica: &Replica, key: &StorageKey) -> Result<Object<Self>, Refusal>;
    /// Charges a local copy to the read budget. Returns `None` if it does not fit.
    fn keep(ctx: &Ctx<'_>, object: Object<Self>) -> Option<Object<Self>>;
    /// The outcome of a read that has reached its quorum; `None` if a write continues it.
    fn won(read_op: &mut ReadOp<Self>, key: &StorageKey, ctx: &Ctx<'_>, outbound: &mut Outbound) -> Option<Outcome>;
}

impl ReadValue for Bytes {
    const MAY_COMPARE: bool = true;

    fn known(own: Digest) -> Digest {
        own
    }

    fn part_of(object: Object) -> Object {
        object
    }

    fn read_here(replica: &Replica, key: &StorageKey) -> Result<Object, Refusal> {
        replica.read_as_home(key)
    }

    fn keep(ctx: &Ctx<'_>, object: Object) -> Option<Object> {
        ctx.keep(object)
    }

    fn won(read_op: &mut ReadOp, key: &StorageKey, ctx: &Ctx<'_>, outbound: &mut Outbound) -> Option<Outcome> {
        if read_op.known.is_some() {
            return read_op.compared(key, ctx, outbound);
        }
        // An increment repairs its replicas itself. Another edit may change nothing, or be checked against this node's copy.
        let is_increment =
            matches!(&read_op.purpose, Purpose::Write(write) if matches!(write.kind, OperationKind::Increment(_)));
        if read_op.record.is_none() && !is_increment {
            read_op.repair(key, ctx, outbound);
        }
        let has_expired = read_op.deletes_expired && {
            let now_ms = ctx.now_ms();
            let is_due = |record: &Bytes| {
                packed_unchecked(record).and_then(|held| held.first_deadline()).is_some_and(|at_ms| at_ms <= now_ms)
            };
            read_op.record.as_ref().is_some_and(is_due) || read_op.machine.merged().has_expired_value(now_ms)
        };
        match read_op.purpose.take() {
            Purpose::Confirm(outcome) => Some(*outcome),
            Purpose::Read(kind) if has_expired => {
                outbound.continue_with(read_op.again(key, kind), Next::DeleteExpired);
                None
            }
            Purpose::Read(OperationKind::Probe) => {
                Some(Outcome::GotMetadata(Box::new(read_op.machine.take_merged().into_metadata())))
            }
            Purpose::Read(kind) => {
                // A replica may accept a renewal after it has responded, so its copy must not be judged by a later time.
                let at_ms = ctx.frozen_ms.unwrap_or(read_op.started_ms);
                let answer = |record| ctx.read_packed(&kind, (record, &packed_unchecked(record)?), || at_ms);
                read_op.record.as_ref().and_then(answer).or_else(|| {
                    read_op.decode_own(key, ctx);
                    Some(Outcome::Got(ctx.shown(read_op.machine.take_merged())))
                })
            }
            Purpose::Write(operation) => {
                let agreed = read_op.machine.stale(key).is_empty().then_some(read_op.own);
                let object = read_op.machine.take_merged();
                let reading = Reading {
                    object,
                    record: read_op.record.take(),
                    gc_watermark: read_op.gc_watermark_of(),
                    of_home: read_op.machine.home_answered(),
                };
                // The write repairs any replica that is behind.
                outbound.continue_with(*operation, Next::Write { reading: Some(reading), agreed });
                None
            }
        }
    }
}

impl ReadValue for Length {
    // Metadata is short, and a replica with the same digest does not send it.
    const MAY_COMPARE: bool = false;

    fn known(own: Digest) -> Digest {
        looking(own)
    }

    fn part_of(object: Object) -> Metadata {
        object.into_metadata()
    }

    fn read_here(replica: &Replica, key: &StorageKey) -> Result<Metadata, Refusal> {
        replica.peek_as_home(key).map(Copied::into_metadata)
    }

    fn keep(_: &Ctx<'_>, head: Metadata) -> Option<Metadata> {
        Some(head)
    }

    fn won(read_op: &mut ReadOp<Length>, key: &StorageKey, ctx: &Ctx<'_>, outbound: &mut Outbound) -> Option<Outcome> {
        let (me, stale, merged) = (ctx.view.me as u16, read_op.machine.stale(key), read_op.machine.take_merged());
        match read_op.purpose.take() {
            Purpose::Write(mut operation) => {
                let is_behind = stale.contains(&me) || read_op.machine.digest_of(me).is_none();
                let next = match is_behind && !cover(&mut operation, &merged) {
                    true => Next::ReadWhole,
                    false => Next::Write { reading: None, agreed: stale.is_empty().then_some(read_op.own) },
                };
                outbound.continue_with(*operation, next);
            }
            Purpose::Read(kind) if read_op.deletes_expired && merged.has_expired_value(ctx.now_ms()) => {
                outbound.continue_with(read_op.again(key, kind), Next::DeleteExpired);
            }
            Purpose::Read(kind @ OperationKind::Probe)
                if !stale.is_empty() && merged.encoded_bytes() + merged.value_bytes() < BUDGETED_BYTES_MIN =>
            {
                outbound.continue_with(read_op.again(key, kind), Next::ReadWhole);
            }
            // A length has the same guarantee as a value, so differing copies are repaired whatever their size.
            Purpose::Read(kind @ OperationKind::GetString) if !stale.is_empty() || merged.has_counted_value() => {
                outbound.continue_with(read_op.again(key, kind), Next::ReadWhole);
            }
            _ => return Some(Outcome::GotMetadata(Box::new(merged))),
        }
        None
    }
}

/// Makes a plain `SET` replace the versions that other replicas hold. Returns false for any other operation.
fn cover<V>(operation: &mut Operation, others: &Object<V>) -> bool {
    let overwrites = operation.kind.overwrites();
    if overwrites && let OperationKind::Put(put) = &mut operation.kind {
        put.basis = Basis::Covering(Box::new(others.context.clone()));
    }
    overwrites
}

impl<V: ReadValue> ReadOp<V> {
    /// Decodes this node's record, because a replica's copy differs and has to be merged with it.
    pub fn decode_own(&mut self, key: &StorageKey, ctx: &Ctx<'_>) {
        if let Some(record) = self.record.take() {
            let copy = Record::decode_whole(&record).ok().map(V::part_of);
            self.machine.answered(key, ctx.view.me as u16, self.own, copy);
        }
    }

    /// The options that another read of the key needs.
    pub fn options(&self) -> LocalOptions {
        let ReadOp { allows_fallbacks, deletes_expired, .. } = *self;
        LocalOptions { allows_fallbacks, deletes_expired, ..LocalOptions::default() }
    }

    /// Another read of the key with the same quorums.
    fn again(&self, key: &StorageKey, kind: OperationKind) -> Operation {
        let local = self.options();
        Operation { key: key.clone(), kind, r: Some(self.policy.r), w: Some(self.policy.w), local }
    }

    /// Takes the operation in order to plan it again. Returns `None` if it has already run, or is about to continue.
    pub fn take_operation(&mut self, key: &StorageKey) -> Option<Box<Operation>> {
        if self.machine.verdict() != Verdict::Pending || matches!(self.purpose, Purpose::Confirm(_)) {
            return None;
        }
        match self.purpose.take() {
            Purpose::Read(kind) => Some(Box::new(self.again(key, kind))),
            Purpose::Write(operation) => Some(operation),
            Purpose::Confirm(_) => None,
        }
    }

    /// Like [`ReadOp::take_operation`], but leaves a write in place.
    pub fn take_read(&mut self, key: &StorageKey) -> Option<Box<Operation>> {
        if matches!(self.purpose, Purpose::Read(_)) { self.take_operation(key) } else { None }
    }

    /// The home nodes that are down, or have refused to coordinate this read.
    pub fn avoided(&self, ctx: &Ctx<'_>) -> Vec<NodeTag> {
        self.machine.unreachable_homes().map(|home| ctx.tag(home)).collect()
    }

    /// Whether the read gives a Redis command a result that no later read may miss.
    pub fn is_monotonic(&self, key: &StorageKey, ctx: &Ctx<'_>) -> bool {
        let is_redis_reply = !self.allows_fallbacks && !matches!(self.purpose, Purpose::Write(_));
        is_redis_reply
            && ctx.coordinator.is_strict(ctx.view, key.database(), self.policy)
            && !is_broken(Mutation::FailedRepairIgnored)
    }

    /// Asks one more home node if there is one. Returns how many it asked.
    pub fn hedge(&mut self, key: &StorageKey, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) -> u64 {
        let asks = self.machine.hedge();
        let asked = asks.len() as u64;
        self.ask(key, asks, at, ctx, outbound);
        asked
    }

    /// Asks another replica in place of `node`, which has not returned its copy. `refusal` is `None` if `node` has not
    /// responded.
    pub fn failed(
        &mut self,
        key: &StorageKey,
        (node, refusal): (u16, Option<Refusal>),
        at: u32,
        ctx: &Ctx<'_>,
        outbound: &mut Outbound,
    ) {
        let asks = self.replace(node, refusal);
        self.ask(key, asks, at, ctx, outbound);
    }

    fn replace(&mut self, node: u16, refusal: Option<Refusal>) -> get::Asks {
        match refusal {
            Some(Refusal::Damaged) => return self.machine.damaged(node),
            // The remaining home node may be the one that has missed the lost write, so it is not enough.
            None | Some(Refusal::Uncompared) => {}
            Some(_) => self.machine.unreadable(node),
        }
        self.machine.failed(node)
    }

    /// Adds requests to the frames. This node's own copy is read at once.
    pub fn ask(&mut self, key: &StorageKey, mut asks: get::Asks, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        let mut asked = 0;
        while let Some(node) = asks.get(asked).copied() {
            asked += 1;
            if usize::from(node) == ctx.view.me {
                asks.extend(self.look_here(key, ctx));
                self.await_own_fsync(key, at, ctx, outbound);
                continue;
            }
            let frame = outbound.frame(node);
            match &self.known {
                Some(known) => {
                    let is_mutual = self.machine.is_home(node) && self.is_monotonic(key, ctx);
                    frame.requests.compare(key, known, is_mutual)
                }
                None => frame.requests.read(key, V::known(self.own)),
            }
            frame.ops.push(at);
            frame.hurry |= self.machine.has_spare();
            frame.reads = true;
        }
    }

    /// Counts this node's copy. Returns the nodes to ask instead if it cannot be read.
    pub fn look_here(&mut self, key: &StorageKey, ctx: &Ctx<'_>) -> get::Asks {
        let me = ctx.view.me as u16;
        if self.known.is_some() {
            self.machine.answered(key, me, self.own, None);
            return get::Asks::new();
        }
        let takes_packed = match &self.purpose {
            Purpose::Write(operation) => {
                matches!(operation.kind, OperationKind::Edit(_)) || operation.kind.overwrites()
            }
            Purpose::Read(OperationKind::Query(request)) => request.query == Query::Command,
            _ => self.takes_packed && V::MAY_COMPARE,
        };
        if takes_packed
            && self.machine.answers() == 0
            && self.machine.is_home(me)
            && let Some((record, digest)) = ctx.coordinator.replica.read_packed(key, |_, held| held.digest(key))
        {
            self.record = record;
            self.machine.answered(key, me, digest, None);
            return get::Asks::new();
        }
        if ctx.is_shared && self.purpose.only_reads() {
            self.is_deferred = true;
            return get::Asks::new();
        }
        match V::read_here(&ctx.coordinator.replica, key) {
            Ok(object) => {
                // A read for a write is not charged, because it is not returned to the client.
                let kept = if matches!(self.purpose, Purpose::Read(_)) { V::keep(ctx, object) } else { Some(object) };
                self.is_deferred |= kept.is_none();
                kept.into_iter().for_each(|object| self.machine.answered(key, me, self.own, Some(object)));
                get::Asks::new()
            }
            Err(refusal) => self.replace(me, Some(refusal)),
        }
    }

    /// Keeps this node's copy from counting until it is fsynced. A write needs no such wait, because it has its own.
    pub fn await_own_fsync(&mut self, key: &StorageKey, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        if !matches!(self.purpose, Purpose::Write(_))
            && self.machine.digest_of(ctx.view.me as u16).is_some()
            && let Some(unsynced) = ctx.coordinator.replica.store().unsynced(key.as_bytes())
        {
            self.machine.set_own_copy(OwnCopy::Syncing);
            outbound.unsynced.push((at, unsynced.clone()));
            self.unsynced = Some(unsynced);
        }
    }

    /// Handles the end of the fsync that this node's copy was waiting for.
    pub fn own_fsync_ended(&mut self, key: &StorageKey, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        let Some(outcome) = self.unsynced.as_ref().and_then(UnsyncedReads::outcome) else { return };
        let asks = self.machine.set_own_copy(if outcome.is_ok() { OwnCopy::Counts } else { OwnCopy::Volatile });
        self.ask(key, asks, at, ctx, outbound);
    }

    /// The failure of a read that cannot reach its quorum.
    pub fn failure(&self) -> Failure {
        Failure::ReadShort { answered: self.machine.valid_answers(), needed: self.machine.needed() }
    }

    /// Returns the outcome once the quorum machine has a verdict, and repairs stale replicas. A read for a write starts
    /// that write instead. Do not call this again after it has returned an outcome.
    pub fn conclude(&mut self, key: &StorageKey, ctx: &Ctx<'_>, outbound: &mut Outbound) -> Option<Outcome> {
        if let Purpose::Write(operation) = &mut self.purpose
            && operation.kind.overwrites()
        {
            operation.local.is_unchecked = self.machine.home_answers() < usize::from(self.machine.needed());
        }
        match self.machine.verdict() {
            _ if self.is_deferred => Some(Outcome::Deferred),
            Verdict::Pending => None,
            Verdict::Lost if matches!(&self.purpose, Purpose::Write(write) if ctx.may_overwrite_unread(write, self.policy)) => {
                V::won(self, key, ctx, outbound)
            }
            Verdict::Lost => {
                ctx.coordinator.stats.quorums_missed.fetch_add(1, Ordering::Relaxed);
                Some(Outcome::Failed(self.failure()))
            }
            Verdict::Won => V::won(self, key, ctx, outbound),
        }
    }
}

impl ReadOp {
    /// Continues a read of a large collection after R home nodes have compared their copies with this node's.
    fn compared(&mut self, key: &StorageKey, ctx: &Ctx<'_>, outbound: &mut Outbound) -> Option<Outcome> {
        let others = self.machine.take_merged();
        let reading = (!others.is_empty()).then(|| Reading {
            object: others,
            record: None,
            gc_watermark: self.gc_watermark_of(),
            of_home: self.machine.home_answered(),
        });
        let agreed = self.known.as_ref().map(|known| known.digest);
        let kind = match self.purpose.take() {
            Purpose::Write(mut operation) => {
                let reading = reading.filter(|reading| !cover(&mut operation, &reading.object));
                outbound.continue_with(*operation, Next::Write { reading, agreed });
                return None;
            }
            // No repair is needed, because a replica that was behind has caught up before it counted.
            Purpose::Confirm(outcome) => return Some(*outcome),
            Purpose::Read(kind) => kind,
        };
        if self.deletes_expired && ctx.coordinator.replica.removal_of_expired(key, ctx.now_ms()).is_some() {
            outbound.continue_with(self.again(key, kind), Next::DeleteExpired);
            return None;
        }
        let others = reading.map(|reading| reading.object);
        // A large transaction that has begun during the read is applied in slices, so the copy may have half of its writes.
        if ctx.coordinator.locks.is_changing(key.token()) && ctx.needs_confirming(key, self.policy, agreed) {
            outbound.continue_with(self.again(key, kind), Next::Answer(others, self.started_ms));
            return None;
        }
        let outcome = ctx.read_compared(key, &kind, others, self.started_ms);
        if matches!(outcome, Outcome::Deferred | Outcome::Failed(_))
            || self.machine.needed() == 1
            || !ctx.needs_confirming(key, self.policy, agreed)
        {
            return Some(outcome);
        }
        outbound.continue_with(self.again(key, kind), Next::Confirm(outcome));
        None
    }

    /// Continues after a home node has failed to catch up with this node.
    pub fn stays_behind(&mut self, key: &StorageKey, node: u16, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        let asks = self.machine.stays_behind(key, node, self.own);
        self.ask(key, asks, at, ctx, outbound);
    }

    /// Continues after this node has tried to catch up with a home node that was ahead.
    pub fn caught_up(
        &mut self,
        key: &StorageKey,
        (node, caught_up): (u16, CaughtUp),
        at: u32,
        ctx: &Ctx<'_>,
        outbound: &mut Outbound,
    ) {
        let known = ctx.coordinator.replica.summary_indexed(key, ctx.now_ms());
        match (caught_up, known) {
            // The fault is this node's own. It can still merge the two copies in memory, but a later read could miss the result.
            (CaughtUp::Failed, _) if !ctx.coordinator.replica.is_writable() && !self.is_monotonic(key, ctx) => {
                outbound.read_whole(node, key, at)
            }
            (CaughtUp::Failed, _) => self.failed(key, (node, None), at, ctx, outbound),
            (CaughtUp::Fully, Some(_)) => self.machine.answered(key, node, self.own, None),
            (CaughtUp::Perhaps, Some(known)) => {
                self.known = Some(Box::new(known));
                self.ask(key, get::Asks::from_slice(&[node]), at, ctx, outbound);
            }
            // The collection is no longer paged, so the other node's whole copy is read.
            (_, None) => outbound.read_whole(node, key, at),
        }
    }

    /// Read repair (Dynamo paper §5): sends the merged object to the home nodes whose copies were stale.
    fn repair(&self, key: &StorageKey, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        let stale = self.machine.stale(key);
        if stale.is_empty() {
            return;
        }
        let merged = self.machine.merged();
        let is_monotonic = self.is_monotonic(key, ctx);
        outbound.repairs.push(ReadRepair {
            at: UNPLACED,
            key: key.clone(),
            object: merged.to_bytes(),
            digest: merged.digest(key),
            gc_watermark: self.gc_watermark_of(),
            machine: self.machine.repair(&stale, is_monotonic).into(),
            stale,
        });
    }

    /// The watermark of the result. Home nodes were asked after the watermark was taken, so their copies are no older
    /// than it. A fallback node's copy may be older.
    fn gc_watermark_of(&self) -> Hlc {
        if self.machine.has_fallback_copies() { Hlc(0) } else { self.gc_watermark.max(Hlc(1)) }
    }
}
