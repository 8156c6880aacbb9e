//! A read operation: its quorum machine, the handling of its responses, and read repair.
//!
//! A metadata read repairs no replica, because its responses contain no values. Anti-entropy and full reads repair them
//! instead.

use super::catch_up::CaughtUp;
use super::ctx::Ctx;
use super::outbound::{Outbound, Ready, UNPLACED};
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::record::Record;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::{Length, Metadata, Value};
use crate::dynamo::message::data::{Refusal, looking};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::dynamo::quorum::{Verdict, get};
use crate::replica::Replica;
use crate::replica::separated_values::Copied;
use crate::replica::write::increment::Reading;
use bytes::Bytes;
use std::sync::atomic::Ordering;

/// A read coordinated here.
pub struct ReadOp<V = Bytes> {
    /// Its quorum.
    pub machine: get::Get<V>,
    /// The digest of this node's copy, which is sent with the requests.
    pub own: Digest,
    /// This node's GC watermark from before the requests were sent.
    pub gc_watermark: Hlc,
    /// What the result is used for.
    pub purpose: Purpose,
    /// Whether this node's copy is too large for the read budget.
    pub is_deferred: bool,
    /// The summary of this node's copy of a paged collection. If it is present, the replicas only report whether they
    /// are ahead.
    pub known: Option<Box<Summary>>,
    /// Where the read is forwarded if another home node knows more than that. Otherwise this node catches up.
    pub if_behind: Option<u16>,
    /// This node's undecoded record. It is decoded only if a replica's copy differs.
    pub record: Option<Bytes>,
}

/// What a read is for.
#[derive(Debug)]
pub enum Purpose {
    /// To answer this read.
    Read(OperationKind),
    /// To base this write on.
    Write(Box<Operation>),
}

impl Purpose {
    /// Whether the read is not part of a write, so that it can be deferred and repeated.
    pub fn only_reads(&self) -> bool {
        matches!(self, Purpose::Read(OperationKind::Get | OperationKind::GetString | OperationKind::Ask(_)))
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
    /// Whether [`ReadOp::known`] or [`ReadOp::record`] is enough for it.
    const MAY_COMPARE: bool;
    /// The digest to send, given that of this node's copy.
    fn known(own: Digest) -> Digest;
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
        match read_op.purpose.take() {
            Purpose::Read(OperationKind::Probe) => {
                Some(Outcome::GotMetadata(Box::new(read_op.machine.take_merged().into_metadata())))
            }
            Purpose::Read(_) => {
                if let Some(record) = read_op.record.take() {
                    return Some(Outcome::Packed(record));
                }
                read_op.repair(key, ctx, outbound);
                Some(Outcome::Got(ctx.shown(read_op.machine.take_merged())))
            }
            Purpose::Write(operation) => {
                if !matches!(operation.kind, OperationKind::Increment(_)) {
                    // An edit may change nothing, and a conditional write is checked against this node's copy.
                    read_op.repair(key, ctx, outbound);
                }
                let object = read_op.machine.take_merged();
                let reading = Reading {
                    object,
                    record: read_op.record.take(),
                    gc_watermark: read_op.gc_watermark_of(),
                    of_home: read_op.machine.home_answered(),
                };
                // The write repairs any replica that is behind.
                let (operation, reading) = (*operation, Some(reading));
                outbound.ready.push(Ready { at: UNPLACED, operation, reading, is_stale: false });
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

    fn read_here(replica: &Replica, key: &StorageKey) -> Result<Metadata, Refusal> {
        replica.peek_as_home(key).map(Copied::into_metadata)
    }

    fn keep(_: &Ctx<'_>, head: Metadata) -> Option<Metadata> {
        Some(head)
    }

    fn won(read_op: &mut ReadOp<Length>, key: &StorageKey, ctx: &Ctx<'_>, outbound: &mut Outbound) -> Option<Outcome> {
        let Purpose::Write(operation) = read_op.purpose.take() else {
            return Some(Outcome::GotMetadata(Box::new(read_op.machine.take_merged())));
        };
        let is_stale = read_op.machine.stale(key).contains(&(ctx.view.me as u16));
        outbound.ready.push(Ready { at: UNPLACED, operation: *operation, reading: None, is_stale });
        None
    }
}

impl<V: ReadValue> ReadOp<V> {
    /// Asks one more home node if there is one. Returns how many it asked.
    pub fn hedge(&mut self, key: &StorageKey, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) -> u64 {
        let asks = self.machine.hedge();
        let asked = asks.len() as u64;
        self.ask(key, asks, at, ctx, outbound);
        asked
    }

    /// Asks another replica in place of one that has not shown its copy. `refusal` is absent if it has not responded.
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
            Some(_) => self.machine.unreadable(node),
            None => {}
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
                continue;
            }
            let frame = outbound.frame(node);
            match &self.known {
                Some(known) => frame.requests.compare(key, known),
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
            Purpose::Write(operation) => matches!(operation.kind, OperationKind::Edit(_)),
            purpose => purpose.returns_values() && V::MAY_COMPARE && ctx.takes_packed,
        };
        if takes_packed
            && self.machine.answers() == 0
            && self.machine.is_home(me)
            && let Some((record, digest)) = ctx.coordinator.replica.read_packed(key, |held| held.digest(key))
        {
            self.record = record;
            self.machine.answered(key, me, digest, None);
            return get::Asks::new();
        }
        match V::read_here(&ctx.coordinator.replica, key) {
            Ok(object) => {
                // A read for a write is not charged, because it is not returned to the client.
                let kept = if matches!(self.purpose, Purpose::Write(_)) { Some(object) } else { V::keep(ctx, object) };
                self.is_deferred |= kept.is_none();
                kept.into_iter().for_each(|object| self.machine.answered(key, me, self.own, Some(object)));
                get::Asks::new()
            }
            Err(refusal) => self.replace(me, Some(refusal)),
        }
    }

    /// The failure of a read that cannot reach its quorum.
    pub fn failure(&self) -> Failure {
        Failure::ReadShort { answered: self.machine.valid_answers(), needed: self.machine.needed() }
    }

    /// Returns the outcome once the quorum machine has a verdict, and repairs stale replicas. A read for a write starts
    /// that write instead. Do not call this again after it has returned an outcome.
    pub fn conclude(&mut self, key: &StorageKey, ctx: &Ctx<'_>, outbound: &mut Outbound) -> Option<Outcome> {
        match self.machine.verdict() {
            _ if self.is_deferred => Some(Outcome::Deferred),
            Verdict::Pending => None,
            Verdict::Lost => {
                ctx.coordinator.stats.quorums_missed.fetch_add(1, Ordering::Relaxed);
                Some(Outcome::Failed(self.failure()))
            }
            Verdict::Won => V::won(self, key, ctx, outbound),
        }
    }
}

impl ReadOp {
    /// Decodes this node's record, because a replica's copy differs and has to be merged with it.
    pub fn decode_own(&mut self, key: &StorageKey, ctx: &Ctx<'_>) {
        if let Some(record) = self.record.take() {
            self.machine.answered(key, ctx.view.me as u16, self.own, Record::decode_whole(&record).ok());
        }
    }

    /// Continues a read of a large collection after R home nodes have compared their copies with this node's.
    fn compared(&mut self, key: &StorageKey, ctx: &Ctx<'_>, outbound: &mut Outbound) -> Option<Outcome> {
        let others = self.machine.take_merged();
        let reading = (!others.is_empty()).then(|| Reading {
            object: others,
            record: None,
            gc_watermark: self.gc_watermark_of(),
            of_home: self.machine.home_answered(),
        });
        let kind = match self.purpose.take() {
            Purpose::Write(operation) => {
                outbound.ready.push(Ready { at: UNPLACED, operation: *operation, reading, is_stale: false });
                return None;
            }
            Purpose::Read(kind) => kind,
        };
        let others = reading.map(|reading| reading.object);
        Some(ctx.read_local(key, &kind, others).unwrap_or(Outcome::Failed(Failure::Damaged)))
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
        let known = ctx.coordinator.replica.summary_indexed(key, ctx.coordinator.now_ms());
        match (caught_up, known) {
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
        let mut bytes = Vec::with_capacity(merged.encoded_bytes());
        merged.encode(&mut bytes);
        let bytes = Bytes::from(bytes);
        let gc_watermark = self.gc_watermark_of();
        for node in stale {
            if usize::from(node) == ctx.view.me {
                outbound.own_repairs.push((key.clone(), merged.clone(), gc_watermark));
            } else {
                outbound.repair(node, key, &bytes, gc_watermark);
            }
        }
    }

    /// The watermark of the result. Home nodes were asked after the watermark was taken, so their copies are no older
    /// than it. A fallback node's copy may be.
    fn gc_watermark_of(&self) -> Hlc {
        if self.machine.has_fallback_copies() { Hlc(0) } else { self.gc_watermark.max(Hlc(1)) }
    }
}
