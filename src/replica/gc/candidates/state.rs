//! A bitmap of the Merkle tree leaves that may hold garbage, and the count of tombstones.

use crate::domain::causality::Hlc;
use crate::domain::key::{DATABASES, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::value::Value;
use crate::dynamo::merkle::tree::{LEAF_BITS, Run};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

const WORDS: usize = (1 << LEAF_BITS) / 64;

/// Tracks which Merkle leaves may hold garbage, and when it can be collected.
#[derive(Debug, Default)]
pub struct GcCandidates {
    databases: [OnceLock<Box<[AtomicU64]>>; DATABASES as usize],
    /// See [`GcCandidates::collectable_from`]. It is zero at startup, when the value is unknown.
    pub(super) collectable_from: AtomicU64,
    tombstones: AtomicI64,
    resting: AtomicBool,
}

impl GcCandidates {
    /// Records that an object that may hold garbage was stored.
    pub(in crate::replica) fn note<V: Value>(&self, key: &StorageKey, object: &Object<V>, drift_ms_max: u64) {
        self.note_from(key, object.collectable_from(drift_ms_max));
    }

    /// Records that a key may have collectable garbage once the GC watermark reaches `collectable_from`.
    pub(in crate::replica) fn note_from(&self, key: &StorageKey, collectable_from: Hlc) {
        self.mark(key.database(), Run::leaf_of(key.token()));
        self.expect(collectable_from);
    }

    /// Records that some garbage may be collectable once the GC watermark reaches `collectable_from`.
    pub(super) fn expect(&self, collectable_from: Hlc) {
        if collectable_from.0 < self.collectable_from.load(Ordering::Relaxed) {
            self.collectable_from.fetch_min(collectable_from.0, Ordering::AcqRel);
        }
    }

    /// Like [`GcCandidates::expect`], for the garbage that remains in an object after a collection.
    pub(super) fn expect_after<V: Value>(&self, below: &GcBounds<'_>, object: &Object<V>) {
        object
            .collectable_after(below.gc_watermark, below.drift_ms_max)
            .into_iter()
            .for_each(|collectable_from| self.expect(collectable_from));
    }

    /// The lowest GC watermark at which the reaper may find garbage that its last pass could not collect.
    pub fn collectable_from(&self) -> Hlc {
        Hlc(self.collectable_from.load(Ordering::Acquire))
    }

    /// Starts a pass over all marked leaves. From now on, `collectable_from` reflects only new writes and the garbage
    /// that the pass leaves behind.
    pub fn begin_pass(&self) {
        self.collectable_from.store(u64::MAX, Ordering::Release);
    }

    /// Marks a leaf that may hold garbage.
    pub fn mark(&self, database: u8, leaf: u32) {
        let words =
            self.databases[usize::from(database)].get_or_init(|| (0..WORDS).map(|_| AtomicU64::new(0)).collect());
        let (word, bit) = (&words[leaf as usize / 64], 1 << (leaf % 64));
        // The leaf is almost always marked already. Reading first avoids invalidating the cache line on other cores.
        if word.load(Ordering::Relaxed) & bit == 0 {
            word.fetch_or(bit, Ordering::AcqRel);
        }
    }

    pub(super) fn unmark(&self, database: u8, leaf: u32) {
        if let Some(words) = self.databases[usize::from(database)].get() {
            words[leaf as usize / 64].fetch_and(!(1 << (leaf % 64)), Ordering::AcqRel);
        }
    }

    /// The marked leaves of a database, ascending.
    pub fn leaves(&self, database: u8) -> Vec<u32> {
        let words = self.databases.get(usize::from(database)).and_then(OnceLock::get);
        let bits = |(at, word): (usize, &AtomicU64)| {
            let bits = word.load(Ordering::Acquire);
            (0..64).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| (at * 64 + bit) as u32)
        };
        words.into_iter().flat_map(|words| words.iter().enumerate().flat_map(bits)).collect()
    }

    /// Whether any leaf is marked.
    pub fn is_any(&self) -> bool {
        let marked = |words: &[AtomicU64]| words.iter().any(|word| word.load(Ordering::Acquire) != 0);
        self.databases.iter().filter_map(OnceLock::get).any(|words| marked(words))
    }

    /// Updates the tombstone count when a record changes.
    pub(in crate::replica) fn change<V: Value>(&self, before: &Object<V>, after: &Object<V>) {
        self.add_tombstones(i64::from(is_tombstone(after)) - i64::from(is_tombstone(before)));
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

    pub(in crate::replica) fn add_tombstones(&self, tombstones: i64) {
        if tombstones != 0 {
            self.tombstones.fetch_add(tombstones, Ordering::Relaxed);
        }
    }

    pub(in crate::replica) fn set_tombstones(&self, tombstones: i64) {
        self.tombstones.store(tombstones, Ordering::Relaxed);
    }
}

pub(in crate::replica) fn is_tombstone<V: Value>(object: &Object<V>) -> bool {
    !object.siblings.is_empty() && !object.has_value()
}
