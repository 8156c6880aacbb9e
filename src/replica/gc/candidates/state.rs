//! Tracks when each Merkle tree leaf is due for garbage collection, and counts tombstones.
//!
//! # Contract
//! - A leaf has two due times: the GC watermark at which it may have collectable garbage, and the time at which one of
//!   its keys or hash fields may expire. Both are lower bounds. A write can only lower them, and a scan of the leaf sets them again.
//! - Finding the due leaves takes time in proportion to their number, and not to the number of keys.
//! - The times take up to 4 MiB for each database that has expiries or tombstones.

use crate::domain::causality::Hlc;
use crate::domain::key::{DATABASES, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::field_expiry::earlier;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::value::Value;
use crate::dynamo::merkle::tree::{LEAF_BITS, Run};
use crate::dynamo::message::keys::State;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

/// About how much disk space a tombstone with a short key takes.
const TOMBSTONE_BYTES: u64 = 100;

/// How long garbage waits that is kept for a reason other than the watermark, such as a request id.
const REVISIT_MS: u64 = 60_000;

const BLOCK_LEAVES: usize = 512;
const BLOCKS: usize = (1 << LEAF_BITS) / BLOCK_LEAVES;

/// The positions of the GC watermark and of the expiry time, in Unix milliseconds, within [`Times`].
const COLLECTABLE: usize = 0;
const EXPIRES: usize = 1;

type Times = [u64; 2];

const NEVER: Times = [u64::MAX; 2];

/// The due times of adjacent leaves.
#[derive(Debug)]
struct Block {
    /// Lower bounds on the times of the leaves.
    earliest: Times,
    /// It stays empty until a leaf is marked.
    leaves: Vec<Times>,
}

/// Tracks which Merkle leaves may hold garbage, and when it can be collected.
#[derive(Debug, Default)]
pub struct GcCandidates {
    databases: [OnceLock<Box<[Mutex<Block>]>>; DATABASES as usize],
    tombstones: AtomicI64,
    freed_bytes: AtomicU64,
    resting: AtomicBool,
}

impl GcCandidates {
    /// Records that an object that may hold garbage was stored.
    pub(in crate::replica) fn note<V: Value>(&self, key: &StorageKey, object: &Object<V>, drift_ms_max: u64) {
        self.note_from(key, object.collectable_from(drift_ms_max), first_expiry_of(object));
    }

    /// Records that a key may have collectable garbage once the GC watermark reaches `collectable_from`, and that it
    /// expires no earlier than `expires_ms`.
    pub(in crate::replica) fn note_from(&self, key: &StorageKey, collectable_from: Hlc, expires_ms: Option<u64>) {
        self.lower(key.database(), Run::leaf_of(key.token()), [collectable_from.0, expires_ms.unwrap_or(u64::MAX)]);
    }

    /// Makes a key's leaf due for the search for expired values at `at_ms`.
    pub fn note_expiry(&self, key: &StorageKey, at_ms: u64) {
        self.note_from(key, Hlc(u64::MAX), Some(at_ms));
    }

    /// Records the garbage that remains in an object after a collection.
    pub(super) fn note_after<V: Value>(&self, key: &StorageKey, below: &GcBounds<'_>, object: &Object<V>) {
        if object.collectable_from(below.drift_ms_max) <= below.gc_watermark {
            self.revisit(key, below);
        }
        let next = object.collectable_after(below.gc_watermark, below.drift_ms_max);
        self.note_from(key, next.unwrap_or(Hlc(u64::MAX)), first_expiry_of(object));
    }

    /// Records garbage that is old enough to be collected, but has to stay for now.
    pub(super) fn revisit(&self, key: &StorageKey, below: &GcBounds<'_>) {
        self.note_from(key, Hlc::from_ms(below.gc_watermark.ms().saturating_add(REVISIT_MS)), None);
    }

    /// Makes a leaf due at once, because its contents are unknown.
    pub(in crate::replica) fn mark(&self, database: u8, leaf: u32) {
        self.lower(database, leaf, [0; 2]);
    }

    /// Clears the due times of a leaf that is about to be scanned for garbage.
    pub(super) fn unmark(&self, database: u8, leaf: u32) {
        self.change_leaf(database, leaf, |times| *times = NEVER);
    }

    /// Clears the expiry time of a leaf that is about to be scanned for expired values.
    pub(in crate::replica) fn unmark_expiry(&self, database: u8, leaf: u32) {
        self.change_leaf(database, leaf, |times| times[EXPIRES] = u64::MAX);
    }

    fn lower(&self, database: u8, leaf: u32, to: Times) {
        self.change_leaf(database, leaf, |times| *times = earliest(*times, to));
    }

    fn change_leaf(&self, database: u8, leaf: u32, change: impl FnOnce(&mut Times)) {
        let empty = |_| Mutex::new(Block { earliest: NEVER, leaves: Vec::new() });
        let blocks = self.databases[usize::from(database)].get_or_init(|| (0..BLOCKS).map(empty).collect());
        let block = &mut *blocks[leaf as usize / BLOCK_LEAVES].lock();
        if block.leaves.is_empty() {
            block.leaves = vec![NEVER; BLOCK_LEAVES];
        }
        let times = &mut block.leaves[leaf as usize % BLOCK_LEAVES];
        change(times);
        block.earliest = earliest(block.earliest, *times);
    }

    /// The leaves of a database that may have collectable garbage at this GC watermark, in ascending order.
    pub fn collectable_leaves(&self, database: u8, gc_watermark: Hlc) -> Vec<u32> {
        self.due(database, COLLECTABLE, gc_watermark.0)
    }

    /// The leaves of a database in which a key may have expired by `at_ms`, in ascending order.
    pub fn expired_leaves(&self, database: u8, at_ms: u64) -> Vec<u32> {
        self.due(database, EXPIRES, at_ms)
    }

    /// Also tightens the bounds of the blocks that it reads.
    fn due(&self, database: u8, which: usize, time: u64) -> Vec<u32> {
        let (time, mut due) = (time.min(u64::MAX - 1), Vec::new());
        let blocks = self.databases[usize::from(database)].get().into_iter().flatten();
        for (first, block) in (0u32..).step_by(BLOCK_LEAVES).zip(blocks) {
            let block = &mut *block.lock();
            if block.earliest[which] > time {
                continue;
            }
            block.earliest[which] = u64::MAX;
            for (leaf, times) in (first..).zip(&block.leaves) {
                if times[which] <= time {
                    due.push(leaf);
                }
                if times[which] < block.earliest[which] {
                    block.earliest[which] = times[which];
                }
            }
        }
        due
    }

    fn bounds(&self) -> impl Iterator<Item = Hlc> {
        self.databases.iter().filter_map(OnceLock::get).flatten().map(|block| Hlc(block.lock().earliest[COLLECTABLE]))
    }

    /// The lowest GC watermark at which any leaf is due.
    #[cfg(test)]
    pub fn collectable_from(&self) -> Option<Hlc> {
        self.bounds().min()
    }

    /// Whether any garbage may be waiting for the watermark.
    pub fn is_any(&self) -> bool {
        self.bounds().any(|from| from < Hlc(u64::MAX))
    }

    /// Updates the counts when a record changes.
    pub(in crate::replica) fn change<V: Value>(&self, before: &Object<V>, after: &Object<V>) {
        self.add_tombstones(i64::from(is_tombstone(after)) - i64::from(is_tombstone(before)));
        if !after.has_value() {
            // Values in blob files are left out, because they need no compaction.
            let values = before.siblings.iter().filter_map(|sibling| sibling.value.as_ref()?.at_hand());
            self.note_freed(values.map(<[u8]>::len).sum());
        }
    }

    /// Records that values of this size were deleted.
    pub(in crate::replica) fn note_freed(&self, bytes: usize) {
        self.freed_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// The size of the values that were deleted since the last call. They stay on disk until a compaction.
    pub fn take_freed_bytes(&self) -> u64 {
        self.freed_bytes.swap(0, Ordering::Relaxed)
    }

    /// Pauses or resumes the reaper.
    pub fn set_resting(&self, resting: bool) {
        self.resting.store(resting, Ordering::Relaxed);
    }

    /// Whether the reaper is paused.
    pub fn is_resting(&self) -> bool {
        self.resting.load(Ordering::Relaxed)
    }

    /// The number of deleted keys that still have a tombstone.
    pub fn tombstones(&self) -> i64 {
        self.tombstones.load(Ordering::Relaxed)
    }

    /// About how much disk space the tombstones take.
    pub fn tombstone_bytes(&self) -> u64 {
        self.tombstones().max(0).unsigned_abs() * TOMBSTONE_BYTES
    }

    pub(in crate::replica) fn add_tombstones(&self, tombstones: i64) {
        if tombstones != 0 {
            self.tombstones.fetch_add(tombstones, Ordering::Relaxed);
        }
    }

    pub(in crate::replica) fn set_tombstones(&self, tombstones: i64) {
        self.tombstones.store(tombstones, Ordering::Relaxed);
    }
}

fn earliest(one: Times, other: Times) -> Times {
    [one[COLLECTABLE].min(other[COLLECTABLE]), one[EXPIRES].min(other[EXPIRES])]
}

/// When the last of an object's values expires. Returns `None` if it has no value, or one that never expires.
pub(in crate::replica) fn end_of<V>(object: &Object<V>) -> Option<u64> {
    Some(State::until_ms_of(object)).filter(|until_ms| (1..u64::MAX).contains(until_ms))
}

fn first_expiry_of<V: Value>(object: &Object<V>) -> Option<u64> {
    earlier(end_of(object), object.first_field_deadline())
}

pub(in crate::replica) fn is_tombstone<V: Value>(object: &Object<V>) -> bool {
    !object.siblings.is_empty() && !object.has_value()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn due_leaves_match_a_plain_map(
            steps in proptest::collection::vec((0..4u8, 0..12u32, 0..50u64, 0..50u64), 1..60)
        ) {
            let (candidates, mut model) = (GcCandidates::default(), BTreeMap::new());
            for (action, leaf, one, other) in steps {
                // Some leaves share a block, and one is the last of the tree.
                let leaf = (1 << LEAF_BITS) - 1 - leaf * 200;
                let times = model.entry(leaf).or_insert(NEVER);
                match action {
                    0 => {
                        candidates.unmark(3, leaf);
                        *times = NEVER;
                    }
                    1 => {
                        candidates.unmark_expiry(3, leaf);
                        times[EXPIRES] = u64::MAX;
                    }
                    _ => {
                        candidates.lower(3, leaf, [one, other]);
                        *times = [times[0].min(one), times[1].min(other)];
                    }
                }
                let due = |which: usize, time| -> Vec<u32> {
                    model.iter().filter(|(_, times)| times[which] <= time).map(|(leaf, _)| *leaf).collect()
                };
                prop_assert_eq!(candidates.collectable_leaves(3, Hlc(other)), due(COLLECTABLE, other));
                prop_assert_eq!(candidates.expired_leaves(3, one), due(EXPIRES, one));
                prop_assert!(candidates.is_any() || due(COLLECTABLE, 50).is_empty());
            }
        }
    }
}
