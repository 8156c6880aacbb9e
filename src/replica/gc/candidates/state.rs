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

/// The candidates.
#[derive(Debug, Default)]
pub struct GcCandidates {
    databases: [OnceLock<Box<[AtomicU64]>>; DATABASES as usize],
    /// See [`GcCandidates::collectable_from`]. Zero after a start: nobody knows.
    pub(super) collectable_from: AtomicU64,
    tombstones: AtomicI64,
    resting: AtomicBool,
}

impl GcCandidates {
    /// An object that has a past was stored.
    pub(in crate::replica) fn note<V: Value>(&self, key: &StorageKey, object: &Object<V>, drift_ms_max: u64) {
        self.note_from(key, object.collectable_from(drift_ms_max));
    }

    /// Something of a key may be forgotten at this GC watermark.
    pub(in crate::replica) fn note_from(&self, key: &StorageKey, collectable_from: Hlc) {
        self.mark(key.database(), Run::leaf_of(key.token()));
        self.expect(collectable_from);
    }

    /// Something may be forgotten at this GC watermark.
    pub(super) fn expect(&self, collectable_from: Hlc) {
        if collectable_from.0 < self.collectable_from.load(Ordering::Relaxed) {
            self.collectable_from.fetch_min(collectable_from.0, Ordering::AcqRel);
        }
    }

    /// As [`GcCandidates::expect`], for an object of which what could be forgotten has been.
    pub(super) fn expect_after<V: Value>(&self, below: &GcBounds<'_>, object: &Object<V>) {
        object
            .collectable_after(below.gc_watermark, below.drift_ms_max)
            .into_iter()
            .for_each(|collectable_from| self.expect(collectable_from));
    }

    /// The lowest GC watermark at which the reaper may find something that it could not forget when it last passed.
    pub fn collectable_from(&self) -> Hlc {
        Hlc(self.collectable_from.load(Ordering::Acquire))
    }

    /// The reaper begins to look at all marked leaves: from now on only what it leaves, and what is stored, counts.
    pub fn begin_pass(&self) {
        self.collectable_from.store(u64::MAX, Ordering::Release);
    }

    /// A leaf may hold something to be forgotten.
    pub fn mark(&self, database: u8, leaf: u32) {
        let arguments =
            self.databases[usize::from(database)].get_or_init(|| (0..WORDS).map(|_| AtomicU64::new(0)).collect());
        let (word, bit) = (&arguments[leaf as usize / 64], 1 << (leaf % 64));
        // Nearly always it is marked already: do not take the line away from other cores.
        if word.load(Ordering::Relaxed) & bit == 0 {
            word.fetch_or(bit, Ordering::AcqRel);
        }
    }

    pub(super) fn unmark(&self, database: u8, leaf: u32) {
        if let Some(arguments) = self.databases[usize::from(database)].get() {
            arguments[leaf as usize / 64].fetch_and(!(1 << (leaf % 64)), Ordering::AcqRel);
        }
    }

    /// The marked leaves of a database, ascending.
    pub fn leaves(&self, database: u8) -> Vec<u32> {
        let arguments = self.databases.get(usize::from(database)).and_then(OnceLock::get);
        let bits = |(at, word): (usize, &AtomicU64)| {
            let bits = word.load(Ordering::Acquire);
            (0..64).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| (at * 64 + bit) as u32)
        };
        arguments.into_iter().flat_map(|arguments| arguments.iter().enumerate().flat_map(bits)).collect()
    }

    /// Whether any leaf is marked.
    pub fn is_any(&self) -> bool {
        let marked = |arguments: &[AtomicU64]| arguments.iter().any(|word| word.load(Ordering::Acquire) != 0);
        self.databases.iter().filter_map(OnceLock::get).any(|arguments| marked(arguments))
    }

    /// A record changes from one object to another.
    pub(in crate::replica) fn change<V: Value>(&self, before: &Object<V>, after: &Object<V>) {
        self.add_tombstones(i64::from(is_tombstone(after)) - i64::from(is_tombstone(before)));
    }

    /// Lets the reaper rest, or wakes it.
    pub fn set_resting(&self, resting: bool) {
        self.resting.store(resting, Ordering::Relaxed);
    }

    /// Whether the reaper is to rest.
    pub fn is_resting(&self) -> bool {
        self.resting.load(Ordering::Relaxed)
    }

    /// Keys that are deleted, and remembered as such.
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
