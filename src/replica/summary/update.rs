//! Applies the change of one record to all summaries.

use super::share::{Change, Share};
use super::tally::Tally;
use crate::domain::key::StorageKey;
use crate::replica::Replica;
use bytes::Bytes;

/// An audit is abandoned once the original shares of the changed keys take this much memory.
const WATCHED_BYTES_MAX: usize = 8 << 20;

impl Replica {
    /// Call this once for each change, from the closure of the store's edit that makes it.
    pub(in crate::replica) fn update_summaries(&self, key: &StorageKey, before: &Share, after: &Share) {
        let (change, mut note) = (Change::new(key, before, after), Vec::new());
        change.encode(&mut note);
        let mut tally = self.summaries.tally.lock();
        if self.backfill.counts_share(key, || *after) {
            self.apply_change(&mut tally, &change);
        }
        if let Some(watch) = &mut tally.watch
            && (watch.slots.first..=watch.slots.last).contains(&change.slot())
            && !watch.originals.contains_key(key.as_bytes())
        {
            watch.originals.insert(Bytes::copy_from_slice(key.as_bytes()), *before);
            watch.bytes += key.as_bytes().len() + 2 * size_of::<Share>();
            tally.watch.take_if(|watch| watch.bytes > WATCHED_BYTES_MAX);
        }
        tally.note_bytes += note.len();
        tally.last_note += 1;
        let number = tally.last_note;
        drop(tally);
        self.store.annotate(key.as_bytes(), number, &note);
    }

    #[inline]
    pub(super) fn apply_change(&self, tally: &mut Tally, change: &Change<'_>) {
        let Change { database, before, after, .. } = change;
        self.touch_slot(tally, *database, change.slot());
        self.trees.tree(*database).add(change.leaf, change.sum);
        let expired = if change.key.is_empty() { 0 } else { tally.due.change(change) };
        let gain = |before: bool, after: bool| i32::from(after) - i32::from(before);
        self.counts.made(*database, change.slot()).add(
            gain(before.is_key, after.is_key),
            gain(before.expires, after.expires),
            expired,
        );
        self.gc_candidates.add_tombstones(gain(before.is_tombstone, after.is_tombstone).into());
    }

    /// Call this before a slot's counts or leaves change.
    #[inline]
    pub(super) fn touch_slot(&self, tally: &mut Tally, database: u8, slot: u16) {
        if let Some(cut) = &mut tally.cut
            && cut.uncopied.remove(database, slot)
        {
            cut.slots.push(self.saved_slot(database, slot));
        }
        tally.dirty.insert(database, slot);
    }
}
