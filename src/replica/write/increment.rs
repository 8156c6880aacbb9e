//! Increments: adds to a counter under the key's lock, based on this node's copy merged with the result of the quorum
//! read.
//!
//! # Contract
//! - Where one majority orders the writes, the result is a [revision](crate::domain::object::revision).
//! - Elsewhere, like every write, the sum is recorded under the actor in this node's record (see [`crate::replica`]). If this node
//!   may have lost its counter entry, it starts a new entry under a new actor rather than continue the old one. The
//!   amounts that other replicas hold for the old entry therefore still count.
//! - An increment never adds to a sibling that another node may have garbage-collected, because it would be
//!   acknowledged and then dropped with that sibling. A complete home node holds only live siblings. Any other node
//!   adds to a sibling at or below the GC watermark only if a home node has just returned that sibling.

use super::{NotStored, WriteTerms};
use crate::domain::causality::{Dot, Hlc};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::counter::{Entry, Increment, NotAdded, Numbers};
use crate::domain::object::record::Record;
use crate::domain::object::request::actor_of;
use crate::domain::object::value::Held;
use crate::domain::object::{Object, Sibling};
use crate::dynamo::message::operation::Failure;
use crate::replica::Replica;
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use smallvec::SmallVec;

/// The result of a quorum read.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// The merge of the replicas' copies.
    pub object: Object,
    /// This node's verified record. An edit uses it instead of `object` if all replicas have the same copy.
    pub record: Option<Bytes>,
    /// This node's GC watermark from before the read; zero if the result includes a fallback node's copy.
    pub gc_watermark: Hlc,
    /// Whether a home node has responded.
    pub of_home: bool,
}

impl Reading {
    /// The read result for a home node that needs no other replica's copy.
    pub fn own(gc_watermark: Hlc) -> Reading {
        Reading { gc_watermark: gc_watermark.max(Hlc(1)), of_home: true, ..Reading::default() }
    }

    /// Whether the read has found nothing but this record.
    pub(super) fn is_only(&self, record: Option<&Bytes>) -> bool {
        let is_same = |read: &Bytes| record.is_some_and(|own| std::ptr::eq(&read[..], &own[..]) || read == own);
        self.object.is_empty() && self.record.as_ref().is_none_or(is_same)
    }
}

impl Replica {
    /// Merges the result of the quorum read, and then adds the amounts, in order, to the number that GET would return.
    pub(super) fn add(
        &self,
        (key, record): (&StorageKey, &Record),
        amounts: &[i64],
        mut reading: Reading,
        terms @ WriteTerms { conflict, now_ms, .. }: WriteTerms,
    ) -> Result<(Record, (Numbers, Entry)), NotStored> {
        let doubts = self.check_reading(key, &mut reading, &record.object, terms)?;
        let doubtful = |sibling: &Sibling<Held>| doubts.as_ref().is_some_and(|doubts| doubts.has(sibling));
        let mut object = record.object.clone().merge(reading.object.into_held(), conflict);
        let (timestamp, actor_epoch) = self.name(record.actor_epoch, now_ms, object.highest())?;
        let actor_epoch = record.actor_epoch.filter(|_| is_broken(Mutation::CountsUnderOldName)).unwrap_or(actor_epoch);
        let named = |actor_epoch| Increment {
            amounts,
            actor: actor_of(self.tag, actor_epoch),
            writer: self.tag,
            timestamp,
            now_ms,
            tracks: self.tracks_increments(key.database()),
        };
        let (actor_epoch, added) = match object.increment(&named(actor_epoch), conflict, doubtful) {
            Err(NotAdded::ActorFull) => (timestamp, object.increment(&named(timestamp), conflict, doubtful)),
            added => (actor_epoch, added),
        };
        let (numbers, mut entry) = added.map_err(|why| match why {
            NotAdded::Collection => Failure::WrongType,
            NotAdded::NotInteger => Failure::NotInteger,
            NotAdded::Overflow | NotAdded::ActorFull => Failure::Overflow,
        })?;
        if self.is_ordered(key.database()) {
            let found = is_simulated().then(|| object.clone());
            entry = object.revise_counter(entry, self.tag, now_ms);
            if let Some((mut found, minted)) = found.zip(object.siblings.last()) {
                found.siblings.retain(|old| object.siblings.iter().all(|kept| kept.dot != old.dot));
                crate::replica::inspection::note_minted(key, minted, &found, None, None);
            }
        }
        Ok((Record { actor_epoch: Some(actor_epoch), object }, (numbers, entry)))
    }

    /// Prepares a read result for merging with `held`. A home node fails if the result is too old: see
    /// [`Replica::merge`]. Returns the siblings that must not be incremented, or `None` on a complete home node, which
    /// has no such siblings.
    pub(super) fn check_reading(
        &self,
        key: &StorageKey,
        reading: &mut Reading,
        held: &Object<Held>,
        WriteTerms { at_home, is_draft, now_ms, .. }: WriteTerms,
    ) -> Result<Option<Doubts>, NotStored> {
        if at_home {
            reading.object.drop_forgotten_past(self.gc_watermark(), held, now_ms);
            let gc_watermark = self.gc_watermark();
            if !self.can_evaluate(reading.gc_watermark)
                || (reading.gc_watermark < gc_watermark && reading.object.has_forgotten(gc_watermark, held))
            {
                return Err(NotStored::Raced);
            }
            if is_draft || !self.is_incomplete(key) {
                return Ok(None);
            }
        }
        let gc_watermark = if self.knows_gc_watermark() { self.gc_watermark() } else { Hlc(u64::MAX) };
        let is_sure = reading.of_home && self.can_evaluate(reading.gc_watermark);
        let shown = reading.object.siblings.iter().map(|sibling| sibling.dot);
        Ok(Some(Doubts { gc_watermark, shown: shown.filter(|_| is_sure).collect() }))
    }
}

/// Identifies the siblings at or below the GC watermark that no home node has just returned.
pub(super) struct Doubts {
    gc_watermark: Hlc,
    shown: SmallVec<[Dot; 2]>,
}

impl Doubts {
    pub(super) fn has(&self, sibling: &Sibling<Held>) -> bool {
        sibling.dot.hlc <= self.gc_watermark && !self.shown.contains(&sibling.dot)
    }
}
