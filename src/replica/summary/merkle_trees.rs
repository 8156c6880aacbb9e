//! The Merkle trees of this node's copies, with which two home nodes find their differences without exchanging all keys
//! (Dynamo paper §4.7).
//!
//! There is one tree for each database that has ever held data on this node. It changes atomically with the record,
//! under the key's lock. Damaged records count as absent, so anti-entropy finds them missing and replaces them with a
//! peer's copy.
//!
//! A leaf can still become wrong if a record that was intact when it was added is later found to be damaged
//! ([`Trees::mark_dirty`]). Such a leaf is recomputed when no write to it is in progress. A failed commit starts a
//! [backfill](super::backfill) instead, because it makes the key counts wrong too.
//!
//! [`Trees::mark_dirty`]: state::Trees::mark_dirty

pub mod state;

use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::Record;
use crate::dynamo::merkle::exchange::{Entry, LISTED_KEYS_MAX, Listing};
use crate::dynamo::merkle::sum::Sum;
use crate::dynamo::merkle::tree::{Run, SLOT_LEAVES};
use crate::replica::Replica;
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::error::StorageError;
use bytes::Bytes;
use state::DirtyLeaf;
use std::ops::ControlFlow;

/// A listing ends after this many bytes of keys.
const LISTING_BYTES: usize = 256 << 10;

impl Replica {
    /// Whether it is certain that no record of a database is stored here, not even a tombstone.
    pub fn has_never_held(&self, database: u8) -> bool {
        match self.snapshot_databases {
            Some(may_hold) => !may_hold[usize::from(database)],
            None => !self.is_backfilling() && self.trees.databases[usize::from(database)].get().is_none(),
        }
    }

    /// Recomputes dirty leaves and corrects the trees. A leaf stays dirty if it was written after `take_dirty` returned
    /// it, and an error marks all leaves dirty. Reads the disk.
    pub fn recount(&self, leaves: Vec<DirtyLeaf>) -> Result<(), StorageError> {
        let recounted =
            self.store.commit_barrier().and_then(|()| leaves.into_iter().try_for_each(|leaf| self.count_leaf(leaf)));
        if recounted.is_err() {
            self.trees.mark_all_dirty();
        }
        recounted
    }

    fn count_leaf(&self, leaf: DirtyLeaf) -> Result<(), StorageError> {
        let mut sum = Sum::default();
        self.visit(leaf.database, &[leaf.leaf], None, &mut |_, digest, _| {
            sum.add(Sum::of(digest));
            ControlFlow::Continue(())
        })?;
        let mut tally = self.summaries.tally.lock();
        self.touch_slot(&mut tally, leaf.database, (leaf.leaf as usize / SLOT_LEAVES) as u16);
        if !self.trees.tree(leaf.database).correct(leaf.leaf, leaf.changes, sum) {
            self.trees.mark_dirty(leaf.database, leaf.leaf);
        }
        Ok(())
    }

    /// Lists the intact keys after `after` in the given ascending leaves, until the listing is full. Reads the disk.
    pub fn list(&self, database: u8, leaves: &[u32], after: Option<&StorageKey>) -> Result<Listing, StorageError> {
        self.store.commit_barrier()?;
        let (mut listing, mut bytes) = (Listing::default(), 0);
        let fewer = is_broken(Mutation::ExchangeSkipsLeaves)
            .then(|| leaves.iter().copied().filter(|leaf| leaf % 3 != 0).collect::<Vec<_>>());
        let leaves = fewer.as_deref().unwrap_or(leaves);
        self.visit(database, leaves, after, &mut |key, digest, length| {
            if listing.entries.len() >= LISTED_KEYS_MAX || bytes >= LISTING_BYTES {
                listing.more = true;
                return ControlFlow::Break(());
            }
            bytes += key.as_bytes().len();
            listing.entries.push(Entry { key, digest, bytes: u32::try_from(length).unwrap_or(u32::MAX) });
            ControlFlow::Continue(())
        })?;
        Ok(listing)
    }

    /// Returns the digest and size of a record, or `None` if it is damaged or gone. Without `value`, uses the index of
    /// the large collection.
    fn digest_of(&self, key: &StorageKey, value: Option<&[u8]>) -> Option<(Digest, usize)> {
        let indexed = |indexed: &Indexed| (indexed.summary(key).digest, indexed.bytes());
        let bytes = match value {
            Some(value) => Bytes::copy_from_slice(value),
            None => match self.store.read_indexed(key.as_bytes(), indexed).ok()? {
                Some(found) => return Some(found),
                None => self.store.get(key.as_bytes()).ok()??,
            },
        };
        let record = Record::decode(&bytes).ok()?;
        Some((record.object.digest(key), bytes.len() + record.blob_bytes()))
    }

    /// Calls `see` with the key, digest and size of each committed, intact record in the given ascending leaves.
    fn visit(
        &self,
        database: u8,
        leaves: &[u32],
        after: Option<&StorageKey>,
        see: &mut dyn FnMut(StorageKey, Digest, usize) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        for neighbours in leaves.chunk_by(|a, b| *b == a + 1) {
            let (from, to) = Run::range_of_leaves(neighbours[0], neighbours.len() as u32);
            // Appending a zero byte gives the smallest key after this one.
            let next = after.map(|key| [key.as_bytes(), &[0]].concat());
            let from = next.filter(|next| next[..] > from[..]).map_or(Bytes::copy_from_slice(&from), Bytes::from);
            if to.is_some_and(|to| from >= to[..]) {
                continue;
            }
            let mut broken_off = false;
            self.store.scan_objects(&from, to.as_ref().map(|to| to.as_slice()), Skip::Indexed, &mut |key, value| {
                let key = StorageKey::from_bytes(Bytes::copy_from_slice(key));
                let Some(key) = key.filter(|key| key.database() == database) else { return ControlFlow::Continue(()) };
                match self.digest_of(&key, value).filter(|_| !self.damaged_values.has(&key)) {
                    None | Some((Digest(0), _)) => ControlFlow::Continue(()),
                    Some((digest, bytes)) => {
                        let flow = see(key, digest, bytes);
                        broken_off = flow.is_break();
                        flow
                    }
                }
            })?;
            if broken_off {
                break;
            }
        }
        Ok(())
    }
}
