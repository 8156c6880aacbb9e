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
    /// What others are told that this node has.
    pub own: Digest,
    /// This node's GC watermark before anyone was asked.
    pub gc_watermark: Hlc,
    /// What is to be done with what it gets.
    pub purpose: Purpose,
    /// This node's own copy is large, and there is no room for it.
    pub is_deferred: bool,
    /// What this node has of a long collection: others are only asked whether they know more. `None`: what they have is read.
    pub known: Option<Box<Summary>>,
    /// Where the read is forwarded if another home node knows more than that. Otherwise this node catches up.
    pub if_behind: Option<u16>,
    /// This node's own record, as long as all others have the same and it need not be decoded.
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

/// What a read wants of each copy: all of it, or its head.
pub trait ReadValue: Value + Sized {
    /// Whether [`ReadOp::known`] or [`ReadOp::record`] is enough for it.
    const MAY_COMPARE: bool;
    /// The digest to ask with, by what this node has.
    fn known(own: Digest) -> Digest;
    /// This node's own copy.
    fn read_here(replica: &Replica, key: &StorageKey) -> Result<Object<Self>, Refusal>;
    /// Keeps what was read here; `None` if there is no room for it.
    fn keep(ctx: &Ctx<'_>, object: Object<Self>) -> Option<Object<Self>>;
    /// What becomes of a read that has reached its quorum; `None` if it goes on otherwise.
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
                if matches!(operation.kind, OperationKind::Edit(_)) {
                    // It may find that there is nothing to change.
                    read_op.repair(key, ctx, outbound);
                }
                let object = read_op.machine.take_merged();
                let reading = Reading {
                    object,
                    record: read_op.record.take(),
                    gc_watermark: read_op.gc_watermark_of(),
                    of_home: read_op.machine.home_answered(),
                };
                // What it writes repairs whoever holds less.
                outbound.ready.push(Ready { at: UNPLACED, operation: *operation, reading: Some(reading) });
                None
            }
        }
    }
}

impl ReadValue for Length {
    // Heads are short, and not sent by who has the same.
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

    fn won(read_op: &mut ReadOp<Length>, _: &StorageKey, _: &Ctx<'_>, _: &mut Outbound) -> Option<Outcome> {
        Some(Outcome::GotMetadata(Box::new(read_op.machine.take_merged())))
    }
}

impl<V: ReadValue> ReadOp<V> {
    /// Asks one more home if there is one. Gives how many it asked.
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

    /// Adds questions to the frames; this node answers its own at once.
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

    /// Counts this node's own copy. Gives whom to ask instead if it has none to show.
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
                // What is no number is not kept anyway.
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

    /// How it ended, once the machine has a verdict; then homes that answered with less than all hold together are repaired.
    /// What is to be added to goes on instead. Call it until it has given an outcome, no longer.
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
    /// Another node has not the same as this one: what both hold is merged after all.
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
                outbound.ready.push(Ready { at: UNPLACED, operation: *operation, reading });
                return None;
            }
            Purpose::Read(kind) => kind,
        };
        let others = reading.map(|reading| reading.object);
        Some(ctx.read_local(key, &kind, others).unwrap_or(Outcome::Failed(Failure::Damaged)))
    }

    /// A home knew more than this node, which has caught up with it since, or tried.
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
            // What this node holds now has no index: what the other one holds is read.
            (_, None) => outbound.read_whole(node, key, at),
        }
    }

    /// Sends what all hold together to homes that answered with less (§5).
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

    /// What its result bears. Homes were asked after the GC watermark was known, so what they said is as good as read at it; a fallback copy
    /// is not.
    fn gc_watermark_of(&self) -> Hlc {
        if self.machine.has_fallback_copies() { Hlc(0) } else { self.gc_watermark.max(Hlc(1)) }
    }
}
