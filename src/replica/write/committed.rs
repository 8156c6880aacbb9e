//! Merges the writes of a committed cluster transaction into this node's copies, and converts them to and from
//! [patches](ValuePatch).
//!
//! Keys stay locked until a majority has their writes. A node must therefore accept a committed write even when it
//! would refuse an ordinary copy; see [`Replica::force_committed`].

use crate::domain::causality::{Dot, Hlc};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::changes::read_changes;
use crate::domain::object::delta::Delta;
use crate::domain::object::record::Record;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::{Held, Value};
use crate::domain::object::value_patch::{ValuePatch, value_bytes_min};
use crate::domain::policy::{Conflict, Policy};
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::transaction::{NewState, Write};
use crate::replica::Replica;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use bytes::Bytes;

/// A write is compared with the key's value only if their sizes differ by less than this factor. That bounds the memory
/// for reading the value by the memory that the write has reserved.
const SIZE_RATIO_MAX: usize = 4;

impl Replica {
    /// A write as a patch against this node's copy, if that is much smaller.
    pub fn patch_write(&self, write: &Write) -> Option<Write> {
        let (NewState::Object(state) | NewState::Changes(state)) = &write.state;
        let patch = ValuePatch::between(&self.base_of(write)?, state, write.start_of_changes().is_some())?;
        Some(Write { state: NewState::Object(patch), ..write.clone() })
    }

    /// The write that a patch stands for. Returns `None` if this node's copy is not its base.
    pub fn expand_write(&self, write: &Write) -> Option<Write> {
        let patch = write.patch()?;
        let state = patch.apply(&self.base_of(write)?)?;
        let state = if patch.is_changes { NewState::Changes(state) } else { NewState::Object(state) };
        Some(Write { state, ..write.clone() })
    }

    /// The newest value of a string, or the only member of a collection such as a document, if the write may be an edit
    /// of it.
    fn base_of(&self, write: &Write) -> Option<Bytes> {
        let (key, bytes) = (&write.key, write.bytes());
        let sizes = value_bytes_min().max(bytes / SIZE_RATIO_MAX)..bytes * SIZE_RATIO_MAX;
        let record = match self.has_index(key) {
            true => {
                self.snapshot_indexed(key).filter(|own| own.len() == 1 && sizes.contains(&own.bytes()))?.record()?
            }
            false => Record::decode(&self.store.get_without_deltas(key.as_bytes()).ok()??).ok()?,
        };
        let newest = record.object.siblings.into_iter().rev().find_map(|sibling| sibling.value);
        match newest.filter(|value| sizes.contains(&value.bytes()))? {
            Held::Here(value) => Some(value),
            Held::BlobRef(blob) => self.store.value(&blob).ok()?,
        }
    }

    /// Merges a committed write in the same way as an ordinary write from another coordinator.
    pub fn merge_committed(&self, batch: &mut Batch, write: &Write, conflict: Conflict) -> Result<(), Refusal> {
        let Write { key, state, gc_watermark } = write;
        let merged = match state {
            NewState::Object(object) if self.merge_packed(batch, key, (object, *gc_watermark), self.clock.now_ms()) => {
                Ok(())
            }
            NewState::Object(object) => self.merge_encoded(batch, key, object, (*gc_watermark, true), conflict, None),
            NewState::Changes(changes) => self.merge_changes(batch, key, changes, *gc_watermark, None),
        };
        // The watermark moves past a write only after all home nodes have that write, so a write that is refused as
        // `Behind` is a duplicate.
        merged.or_else(|refusal| if refusal == Refusal::Behind { Ok(()) } else { Err(refusal) })
    }

    /// Whether merging a write would read so much of a collection that it needs a thread of its own.
    pub fn replaces_large_collection(&self, write: &Write) -> bool {
        matches!(write.state, NewState::Object(_)) && offload::is_large(0, self.paged_bytes(&write.key))
    }

    /// Merges the writes of a chosen draft into one record of the log. Returns false if one of them is refused.
    pub fn merge_draft(&self, batch: &mut Batch, writes: &[Write], policies: &[Policy]) -> bool {
        let conflict = |write: &Write| policies[usize::from(write.key.database())].conflict;
        let merge =
            |batch: &mut Batch| writes.iter().all(|write| self.merge_committed(batch, write, conflict(write)).is_ok());
        if writes.len() == 1 { merge(batch) } else { self.store.atomically(batch, merge) }
    }

    /// Decides from the index alone what [`Replica::force_committed`] would do with the changes to a large collection.
    /// Returns whether this node already has them, or `None` if they have to be forced.
    pub fn has_committed(&self, batch: &mut Batch, write: &Write) -> Option<bool> {
        let NewState::Changes(changes) = &write.state else { return None };
        let (before, deltas) = read_changes(changes).ok()?;
        let own = self.read_indexed(&write.key, 0, |index| index.summary(&write.key))?;
        if !self.has_base(&write.key, &own, (&before, &deltas)) {
            return Some(false);
        }
        deltas.iter().all(|delta| own.includes(&Summary::of(&delta.written, &write.key))).then_some(())?;
        // The batch that has brought them may not be in the log yet, and an empty edit makes this one wait for it.
        self.store.edit_indexed(batch, write.key.as_bytes(), |_| Some((true, Vec::new()))).ok()?
    }

    /// Whether a copy has seen the state that committed deltas were made from. An increment leaves the summary when its
    /// number is overwritten, so a copy that is ahead may not include that state. One of the deltas then proves it.
    fn has_base(&self, key: &StorageKey, own: &Summary, (before, deltas): (&Summary, &[Delta])) -> bool {
        let is_seen = |delta: &Delta| {
            let seen = Summary::of(&delta.written, key).seen;
            let mut dots = seen.entries().iter().map(|&(actor, hlc)| Dot { actor, hlc });
            dots.any(|dot| !before.seen.covers(&dot) && own.seen.covers(&dot))
        };
        own.includes_above(before, self.collectable_up_to()) || deltas.iter().any(is_seen)
    }

    /// Merges a write that an ordinary merge has refused, in time proportional to the key's size. The local copy must
    /// have every causally stable write. Fails with [`Refusal::Lacks`] if that copy lacks the base state of the deltas.
    pub fn force_committed(&self, batch: &mut Batch, write: &Write, conflict: Conflict) -> Result<(), Refusal> {
        let (key, gc_watermark) = (&write.key, self.gc_watermark());
        let own = self.read(key)?;
        let mut copy = match &write.state {
            NewState::Object(object) => Object::decode(object).map_err(|_| Refusal::Malformed)?,
            NewState::Changes(changes) => {
                let (before, deltas) = read_changes(changes).map_err(|_| Refusal::Malformed)?;
                if !self.has_base(key, &Summary::of(&own, key), (&before, &deltas)) {
                    return Err(Refusal::Lacks);
                }
                own.clone().into_held().changed_by(deltas).with(|value| value.shared().ok_or(Refusal::Malformed))?
            }
        };
        copy.drop_forgotten(gc_watermark, &own);
        self.merge(batch, key, copy, gc_watermark.max(Hlc(1)), conflict, None)
    }
}
