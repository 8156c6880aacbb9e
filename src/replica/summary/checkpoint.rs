//! Saves the summaries in the [derived tables](crate::storage::derived), and restores them at a start.
//!
//! # Contract
//! - A checkpoint has exactly the changes up to one note, and is written only once those are durable. Clients keep
//!   writing meanwhile.
//! - It has only the slots and index entries that have changed, and is due when the notes are twice as large as the
//!   slots of the last one. Its cost and that of a start therefore follow the writes.
//! - Every incarnation stamps the tables before it writes. A gap shows that another release has run.
//!
//! # Layout
//! | Key | Value |
//! |---|---|
//! | 1 | the layout's number (u8) and the incarnation (u64) |
//! | 2 | the [`Header`] |
//! | 3, database, slot | the numbers of keys and of expiring keys (u32 each), and the slot's Merkle leaves |
//! | 16 to 20, time, storage key | nothing; see the [due index](super::due_index) |
//! | 21, time, deadline, expiry | nothing; see [`expired`](super::expired) |

use super::due_index::Mark;
use super::share::Change;
use super::tally::{Cut, Header, SlotBits};
use crate::domain::key::{DATABASES, SLOTS};
use crate::replica::Replica;
use crate::storage::derived::notes_in;
use crate::storage::engine::DerivedRequest;
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use crate::util::codec::{Damaged, Reader, put_u32};
use crate::util::simulated::is_simulated;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

const LAYOUT: u8 = 1;

pub(super) const STAMP: u8 = 1;
const HEADER: u8 = 2;
pub(super) const SLOT: u8 = 3;

/// A checkpoint is due when the changes of the index take this much memory.
pub const INDEX_BYTES_DUE: usize = 8 << 20;

/// Fewer notes are not worth a checkpoint.
fn note_bytes_min() -> usize {
    if is_simulated() { 4 << 10 } else { 256 << 10 }
}

fn stamp(incarnation: u64) -> KeyValue {
    KeyValue::copied([STAMP], [&[LAYOUT], &incarnation.to_le_bytes()[..]].concat())
}

impl Replica {
    /// Sends a request to the derived tables, and starts to rebuild them if they are damaged.
    pub(super) fn derived(&self, request: DerivedRequest<'_, '_>) -> Result<(), StorageError> {
        self.store.engine().derived(request).inspect_err(|error| {
            if matches!(error, StorageError::Corrupt { .. }) {
                tracing::error!(
                    %error,
                    "the checkpoint of the key counts is damaged; no data is lost, and the records are being \
                     recounted; check this node's disk"
                );
                self.begin_backfill();
            }
        })
    }

    /// The size of the notes and of the index's changes since the last checkpoint began.
    pub fn unsaved_bytes(&self) -> (usize, usize) {
        let tally = self.summaries.tally.lock();
        (tally.note_bytes, tally.due.bytes)
    }

    /// Whether to call [`Replica::checkpoint`]. An idle node does so earlier, which frees the journal's space.
    pub fn is_checkpoint_due(&self, is_idle: bool) -> bool {
        let tally = self.summaries.tally.lock();
        let worthwhile = if is_idle { 0 } else { (4 * note_bytes_min()).max(2 * tally.saved_bytes.unwrap_or(0)) };
        tally.cut.is_some()
            || !tally.due.is_stored
            || self.backfill.stale.load(Ordering::Acquire)
            || (tally.saved_bytes.is_none() && !self.is_backfilling())
            || tally.note_bytes >= worthwhile.max(note_bytes_min())
            || tally.due.bytes >= INDEX_BYTES_DUE
    }

    /// Writes a checkpoint. If that fails, or a change is not submitted yet, the next call continues it. Blocks.
    pub fn checkpoint(&self, incarnation: u64) -> Result<(), StorageError> {
        let _only = self.summaries.checkpointing.lock();
        self.reset_if_stale(&self.backfill.reading.lock());
        let Some((header, is_complete)) = self.cut()? else { return Ok(()) };
        while self.copy_slot() {}
        if is_complete && header.last_note > 0 && !self.store.sync_notes(header.last_note)? {
            return Ok(());
        }
        self.recount_after_failure();

        let writing = self.summaries.layers.read();
        let tally = self.summaries.tally.lock();
        let Some(cut) = tally.cut.as_ref().filter(|_| !self.backfill.stale.load(Ordering::Acquire)) else {
            return Ok(());
        };
        let (mut entries, frozen) = (cut.slots.clone(), tally.due.frozen.clone());
        drop(tally);
        if is_complete {
            let header = postcard::to_allocvec(&header).expect("numbers can be encoded");
            entries.extend([stamp(incarnation), KeyValue::copied([HEADER], header)]);
        }
        entries.sort_unstable_by(|one, other| one.key().cmp(other.key()));
        let bytes = entries.iter().map(KeyValue::bytes).sum();
        let index = frozen.iter().map(|(entry, mark)| match mark {
            Mark::Removed => KeyValue::removed(entry.encode()),
            Mark::Added | Mark::Restored => KeyValue::copied(entry.encode(), []),
        });
        self.derived(DerivedRequest::Write(&mut entries.into_iter().chain(index), header.last_note))?;
        drop(writing);

        let _moving = self.summaries.layers.write();
        let mut tally = self.summaries.tally.lock();
        let written = tally.cut.take();
        if written.is_some() {
            tally.due.release_frozen();
            tally.saved_bytes = is_complete.then_some(bytes);
        }
        // Freeing the copies takes a while.
        drop(tally);
        Ok(())
    }

    /// Begins a checkpoint unless one is open. Returns its header and whether it is complete, or `None` if the summaries
    /// were reset meanwhile.
    fn cut(&self) -> Result<Option<(Header, bool)>, StorageError> {
        let are_tables_foreign = || {
            let tally = self.summaries.tally.lock();
            tally.cut.is_none() && !tally.due.is_stored
        };
        let is_cleared = are_tables_foreign();
        if is_cleared {
            self.derived(DerivedRequest::Clear)?;
        }
        let _moving = self.summaries.layers.write();
        if !is_cleared && are_tables_foreign() {
            return Ok(None);
        }
        let tally = &mut *self.summaries.tally.lock();
        let cut = tally.cut.get_or_insert_with(|| {
            let header = Header {
                last_note: tally.last_note,
                tombstones: self.gc_candidates.tombstones(),
                omits_damaged: self.counts.omits_damaged.load(Ordering::Relaxed),
                ends: tally.due.ends,
            };
            let is_complete = !self.is_backfilling();
            let uncopied = if is_complete { std::mem::take(&mut tally.dirty) } else { SlotBits::default() };
            tally.due.freeze();
            tally.note_bytes = 0;
            Cut { header, is_complete, uncopied, slots: Vec::new() }
        });
        Ok(Some((cut.header.clone(), cut.is_complete)))
    }

    /// Copies one slot into the open checkpoint. Returns false if none is left.
    fn copy_slot(&self) -> bool {
        let Some(cut) = &mut self.summaries.tally.lock().cut else { return false };
        cut.uncopied.pop().inspect(|(database, slot)| cut.slots.push(self.saved_slot(*database, *slot))).is_some()
    }

    pub(super) fn saved_slot(&self, database: u8, slot: u16) -> KeyValue {
        let ([high, low], counter, mut value) =
            (slot.to_be_bytes(), self.counts.made(database, slot), Vec::with_capacity(400));
        put_u32(&mut value, counter.keys() as u32);
        put_u32(&mut value, counter.expires() as u32);
        self.trees.tree(database).encode_slot(slot, &mut value);
        let key = [SLOT, database, high, low];
        if value.iter().all(|byte| *byte == 0) { KeyValue::removed(key) } else { KeyValue::copied(key, value) }
    }

    fn restore_slot(&self, database: u8, slot: u16, value: &[u8]) -> Result<(), Damaged> {
        if database >= DATABASES || slot >= SLOTS {
            return Err(Damaged::Malformed("slot"));
        }
        let mut reader = Reader::new(value);
        self.counts.made(database, slot).add(reader.u32()? as i32, reader.u32()? as i32, 0);
        self.trees.tree(database).add_slot(slot, &mut reader)?;
        reader.finish()
    }

    /// Restores the summaries of the previous incarnation, or else starts a backfill. Call it before the first write.
    pub fn restore_summaries(&self, incarnation: u64) {
        let mut journal = Vec::new();
        let is_read = self.derived(DerivedRequest::Journal(&mut journal)).is_ok();
        let notes = || journal.iter().flat_map(|piece| notes_in(piece));
        self.summaries.tally.lock().last_note = notes().map(|(number, _)| number).max().unwrap_or(0);
        let is_trusted = is_read && !self.is_backfilling() && !self.is_rebuilding();
        if !is_trusted || self.load_checkpoint(incarnation).and_then(|header| self.replay(header, notes())).is_none() {
            return self.begin_backfill();
        }
        if self.derived(DerivedRequest::Write(&mut std::iter::once(stamp(incarnation)), 0)).is_err() {
            // The next checkpoint has the stamp too, and reports the error.
            self.summaries.tally.lock().saved_bytes = None;
        }
    }

    fn load_checkpoint(&self, incarnation: u64) -> Option<Header> {
        let (mut header, mut is_valid) = (None, false);
        let mut visit = |key: &[u8], value: &[u8]| {
            match *key {
                [STAMP] => is_valid = stamp(incarnation - 1).value() == Some(value),
                [HEADER] => header = postcard::from_bytes(value).ok(),
                [SLOT, database, high, low] => {
                    is_valid &= self.restore_slot(database, u16::from_be_bytes([high, low]), value).is_ok()
                }
                _ => is_valid = false,
            }
            if is_valid { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        self.derived(DerivedRequest::Scan(&[STAMP], &[SLOT + 1], &mut visit)).ok()?;
        header.filter(|_| is_valid)
    }

    fn replay<'a>(&self, header: Header, notes: impl Iterator<Item = (u64, &'a [u8])>) -> Option<()> {
        let mut notes = Vec::from_iter(notes.filter(|(number, _)| *number > header.last_note));
        notes.sort_unstable();
        notes.dedup();
        // The log may continue a later checkpoint, as in a directory whose parts were copied at different times.
        if notes.first().is_some_and(|(number, _)| *number > header.last_note + 1) {
            return None;
        }
        let mut tally = self.summaries.tally.lock();
        (tally.last_note, tally.saved_bytes) = (tally.last_note.max(header.last_note), Some(0));
        tally.due.restore(header.ends);
        self.gc_candidates.set_tombstones(header.tombstones);
        self.counts.omits_damaged.store(header.omits_damaged, Ordering::Relaxed);
        for (_, note) in notes {
            self.apply_change(&mut tally, &Change::decode(note).ok()?);
            tally.note_bytes += note.len();
        }
        Some(())
    }
}
