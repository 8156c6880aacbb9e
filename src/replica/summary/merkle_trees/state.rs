//! The in-memory Merkle tree of each database, and the leaves that must be recomputed.

use crate::domain::key::slot_set::databases_in;
use crate::domain::key::{DATABASES, StorageKey};
use crate::dynamo::merkle::sum::Sum;
use crate::dynamo::merkle::tree::{Run, SLOT_LEAVES, Tree};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The maximum number of dirty leaves that are tracked individually. Beyond that, all leaves are recomputed.
const DIRTY_MAX: usize = 4096;

/// One tree for each database that has held anything.
#[derive(Default)]
pub struct Trees {
    pub(super) databases: [OnceLock<Tree>; DATABASES as usize],
    dirty: Mutex<BTreeSet<(u8, u32)>>,
    all_dirty: AtomicBool,
}

/// A leaf that must be recomputed. `changes` is the change counter of the leaf's group at the time when
/// [`Trees::take_dirty`] returned the leaf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirtyLeaf {
    pub(super) database: u8,
    pub(super) leaf: u32,
    pub(super) changes: u32,
}

impl Trees {
    /// Prefetches the leaf of a key that is about to change.
    pub(in crate::replica) fn prefetch(&self, key: &StorageKey) {
        if let Some(tree) = self.databases[usize::from(key.database())].get() {
            tree.prefetch(key.token());
        }
    }

    /// Marks a leaf whose sum may be wrong.
    pub fn mark_dirty(&self, database: u8, leaf: u32) {
        let mut dirty = self.dirty.lock();
        if dirty.len() < DIRTY_MAX {
            dirty.insert((database, leaf));
        } else {
            self.mark_all_dirty();
        }
    }

    /// Marks all leaves as possibly wrong.
    pub fn mark_all_dirty(&self) {
        self.all_dirty.store(true, Ordering::Release);
    }

    /// Returns the dirty leaves and clears their marks. Wait for writes in flight, and then pass the leaves to
    /// [`Replica::recount`].
    pub fn take_dirty(&self) -> Vec<DirtyLeaf> {
        let mut dirty = std::mem::take(&mut *self.dirty.lock());
        if self.all_dirty.swap(false, Ordering::AcqRel) {
            for database in databases_in(self.held()) {
                dirty.extend(self.tree(database).leaves_held().into_iter().map(|leaf| (database, leaf)));
            }
        }
        let leaf = |(database, leaf)| DirtyLeaf { database, leaf, changes: self.tree(database).changes(leaf) };
        dirty.into_iter().map(leaf).collect()
    }

    /// Returns the sum of each run, in the given order.
    pub fn sums(&self, database: u8, runs: &[Run]) -> Vec<Sum> {
        let tree = self.databases.get(usize::from(database)).and_then(OnceLock::get);
        runs.iter().map(|run| tree.map_or(Sum::default(), |tree| tree.sum(*run))).collect()
    }

    /// See [`Tree::leaf_hash`].
    #[inline]
    pub fn leaf_hash(&self, database: u8, leaf: u32) -> u64 {
        self.databases[usize::from(database)].get().map_or(0, |tree| tree.leaf_hash(leaf))
    }

    /// See [`Tree::slot_hashes`].
    pub fn slot_hashes(&self, database: u8, leaf: u32) -> [u64; SLOT_LEAVES] {
        self.databases[usize::from(database)].get().map_or_else(Default::default, |tree| tree.slot_hashes(leaf))
    }

    /// The databases that have held anything: bit 0 is database 0.
    pub fn held(&self) -> u16 {
        let held = self.databases.iter().enumerate().filter(|(_, tree)| tree.get().is_some());
        held.fold(0, |held, (database, _)| held | 1 << database)
    }

    /// The first leaf at or after `from` in which a database holds something.
    pub(in crate::replica) fn next_held(&self, database: u8, from: u32) -> Option<u32> {
        self.databases[usize::from(database)].get()?.next_held(from)
    }

    pub(in crate::replica::summary) fn clear(&self) {
        self.databases.iter().filter_map(OnceLock::get).for_each(Tree::clear);
    }

    pub(in crate::replica::summary) fn tree(&self, database: u8) -> &Tree {
        self.databases[usize::from(database)].get_or_init(Tree::default)
    }
}
