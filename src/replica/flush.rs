//! Applies `FLUSHDB` and `FLUSHALL` to this node's copies. Flushed siblings are not read, merged or counted, and are
//! eventually deleted. [`crate::domain::object::flush`] defines which siblings a flush covers.
//!
//! # Contract
//! - [`Replica::apply_flush`] installs new flush vectors. From then on, no read, put or merge on this node returns or
//!   accepts a flushed sibling, and [`Replica::count`](super::Replica::count) does not count one.
//! - Older records may hold flushed siblings until the purge ([`Replica::purge_page`]) reaches them, and the key
//!   counters and Merkle trees describe what the *records* hold. While a purge is pending, counting therefore examines
//!   every key, and this node does not compare its copies of that database with other home nodes.
//! - The purge skips the leaves of the Merkle trees in which the flushed databases hold nothing.
//! - If nothing was ever flushed, a command costs two extra atomic reads. After a flush it costs one comparison for
//!   each sibling; only siblings below the highest flush timestamp are looked up in the vector.
//!
//! # Why no flushed sibling survives the purge
//! A writer that has not seen the new vectors may still be running when they are installed. It reads their version
//! before and after it changes the record. If the version has increased, the writer removes the flushed siblings
//! itself. Otherwise its change was visible before the vectors were, and the purge, which starts later, finds it among
//! the uncommitted records or in the store.

pub(super) mod state;
mod highest_seen;

use super::Replica;
use super::write::keyed;
use crate::domain::key::{DATABASES, SLOTS, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::flush::{FlushVector, FlushVectors};
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::root::writes_in;
use crate::domain::object::record::Record;
use crate::dynamo::merkle::tree::Run;
use crate::dynamo::message::control::Reached;
use crate::runtime::env::spawn_blocking;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use crate::util::codec::{Damaged, Reader, put_u8, put_u64};
use bytes::Bytes;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The maximum number of records in one page of a purge.
const PAGE_KEYS: usize = 1024;

/// A page of a purge ends after this many bytes of records.
const PAGE_BYTES: usize = 1 << 20;

/// A page also ends after this many records of other databases in a row, if the purge can skip the ones that follow.
const SKIP_AFTER_KEYS: usize = 32;

const VERSION: u8 = 1;

/// The state of a running purge.
#[derive(Debug)]
pub struct Purge {
    version: u64,
    databases: u16,
    uncommitted: Vec<Bytes>,
    from: Option<Bytes>,
    /// The next leaf in which each database was found to hold something, or `None` if no such leaf is left.
    next_leaves: [Option<u32>; DATABASES as usize],
}

impl Replica {
    /// Installs the cluster's flush vectors, which never decrease. They must already have been saved.
    pub fn apply_flush(&self, lines: &FlushVectors) {
        if **self.flushes.lines.load() == *lines {
            return;
        }
        let own = lines.values().map(|line| line.of(self.tag)).max().unwrap_or_default();
        self.flushes.own.store(own.0, Ordering::Relaxed);
        self.flushes.draw(lines);
    }

    /// Whether this very result of [`Replica::flush_vectors`] is still in force.
    #[inline]
    pub fn applies_flushes(&self, vectors: &Arc<FlushVectors>) -> bool {
        Arc::ptr_eq(&self.flushes.lines.load(), vectors)
    }

    pub fn flush_vectors(&self) -> Arc<FlushVectors> {
        self.flushes.lines.load_full()
    }

    /// Returns a function that encodes the highest timestamp seen from each node, as a
    /// [checkpoint](crate::storage::checkpoint) that covers the log up to a given record.
    pub fn seen_saver(&self) -> impl Fn(u64) -> Vec<u8> + Send + Sync + use<> {
        let seen = self.flushes.seen.clone();
        move |upto| seen.saved(upto)
    }

    /// Recovers the highest timestamp seen from each node after an unclean shutdown. If the checkpoint covers the log
    /// up to record `flushed`, only the rest of the log is scanned. Otherwise all records are. Reads the disk.
    pub fn find_seen(&self, saved: Option<&[u8]>, flushed: u64) -> Result<(), StorageError> {
        let covered = flushed == 0 || saved.is_some_and(|saved| self.flushes.seen.restore(saved, flushed).is_ok());
        let see = &mut |key: &[u8], value: &[u8]| {
            let Some(key) = StorageKey::from_bytes(Bytes::copy_from_slice(key)) else {
                return ControlFlow::Continue(());
            };
            let value = Bytes::copy_from_slice(value);
            match Record::decode(&value) {
                Ok(record) => self.flushes.seen.note(key.database(), &record.object, self.tag),
                Err(_) => {
                    let others = writes_in(&value).into_iter().filter(|(writer, _)| *writer != self.tag);
                    others.for_each(|(writer, hlc)| self.flushes.seen.raise(key.database(), writer, hlc));
                }
            }
            ControlFlow::Continue(())
        };
        if covered {
            return self.store.scan_logged(see);
        }
        tracing::warn!(
            "the latest write timestamps of other nodes are unknown; scanning all records once before serving clients"
        );
        self.store.scan(Keyspace::Objects, &[], None, see)
    }

    /// Returns the latest write timestamp that this node has seen from each node, in the given databases (bit 0 is
    /// database 0).
    pub fn reached(&self, databases: u16) -> Reached {
        Reached { own: self.clock.last(), seen: self.flushes.seen.list(databases) }
    }

    /// Removes the flushed siblings from an object that came from elsewhere.
    pub fn drop_flushed_siblings<V>(&self, database: u8, object: &mut Object<V>) {
        self.flushes.drop_flushed(database, object);
    }

    /// Returns the digest of the flush vector that this node applies to a database.
    pub fn flush_digest(&self, database: u8) -> u64 {
        self.flushes.lines.load().get(&database).map_or(0, FlushVector::digest)
    }

    /// Whether local records may still hold flushed siblings.
    pub fn is_purging(&self) -> bool {
        *self.flushes.pending.borrow() != 0
    }

    /// Like [`Replica::is_purging`], for one database.
    pub fn is_purging_in(&self, database: u8) -> bool {
        database < DATABASES && self.flushes.is_pending(database)
    }

    /// The number of slots that the purge has yet to scan.
    pub fn slots_to_purge(&self) -> u16 {
        if self.is_purging() { SLOTS - self.flushes.slots_scanned.load(Ordering::Relaxed) } else { 0 }
    }

    /// Waits until the given databases are purged of everything that was flushed before this call.
    pub async fn purged(&self, databases: u16) {
        // The sender lives in `self`, so waiting cannot fail.
        let mut pending = self.flushes.pending.subscribe();
        drop(pending.wait_for(|pending| pending & databases == 0).await);
    }

    /// Waits until the disk space of purged and replaced data is reclaimed. If that fails, the space is reclaimed in
    /// the background when the disk allows it.
    pub async fn reclaim(&self) {
        let store = self.store.clone();
        let given_back = spawn_blocking(move || store.give_back()).await;
        if let Ok(Err(error)) = given_back {
            tracing::warn!(%error, "could not reclaim the space of deleted keys; will retry; check this node's disk");
        }
    }

    /// Flushes the memtables and compacts the whole store, so that deleted values leave the disk.
    pub async fn compact(&self) {
        self.reclaim().await;
        self.store.compact_all();
        while self.store.stats().background.is_compacting_all {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    }

    /// Waits until a purge is needed.
    pub async fn to_purge(&self) {
        let mut pending = self.flushes.pending.subscribe();
        drop(pending.wait_for(|pending| *pending != 0).await);
    }

    /// Begins a purge of everything that was flushed until now.
    pub fn begin_purge(&self) -> Purge {
        let (version, databases) = (self.flushes.version(), *self.flushes.pending.borrow());
        self.flushes.slots_scanned.store(0, Ordering::Relaxed);
        let next_leaves = std::array::from_fn(|database| (databases >> database & 1 == 1).then_some(0));
        Purge { version, databases, next_leaves, uncommitted: self.store.uncommitted_keys(), from: Some(Bytes::new()) }
    }

    /// Removes the flushed siblings from the next page of records. The changes go into `batch`, which the caller
    /// submits. Returns the number of bytes scanned, or `None` if no records are left. Reads the disk.
    pub fn purge_page(&self, purge: &mut Purge, batch: &mut Batch) -> Result<Option<usize>, StorageError> {
        let uncommitted = std::mem::take(&mut purge.uncommitted);
        uncommitted
            .into_iter()
            .filter_map(StorageKey::from_bytes)
            .try_for_each(|key| self.drop_flushed_in(batch, &key))?;
        let Some(from) = purge.from.clone() else { return Ok(None) };
        let (mut found, mut last, mut looked, mut bytes) = (Vec::new(), None, 0, 0);
        let mut others = 0;
        self.store.scan_objects(&from, None, Skip::Indexed, &mut |key, value| {
            if looked >= PAGE_KEYS || bytes >= PAGE_BYTES {
                return ControlFlow::Break(());
            }
            (looked, bytes) =
                (looked + 1, bytes + key.len() + value.map_or_else(|| self.store.paged_bytes(key), <[u8]>::len));
            // Appending a zero byte gives the smallest key after this one.
            last = Some(Bytes::from([key, &[0]].concat()));
            let key = StorageKey::from_bytes(Bytes::copy_from_slice(key));
            let leaf = key.as_ref().map(|key| Run::leaf_of(key.token()));
            let key = key.filter(|key| purge.databases >> key.database() & 1 == 1);
            others = if key.is_some() { 0 } else { others + 1 };
            if others == SKIP_AFTER_KEYS
                && let Some(leaf) = leaf
            {
                others = 0;
                let next = self.next_leaf_to_purge(&mut purge.next_leaves, leaf);
                if next != Some(leaf) {
                    last = next.map(|next| Bytes::copy_from_slice(&Run::range_of_leaves(next, 1).0));
                    return ControlFlow::Break(());
                }
            }
            // A large collection is checked through its index afterwards.
            let has_flushed = |key: &StorageKey| {
                value.is_none_or(|value| {
                    Record::decode(&Bytes::copy_from_slice(value))
                        .is_ok_and(|mut record| self.flushes.drop_flushed(key.database(), &mut record.object))
                })
            };
            found.extend(key.filter(has_flushed));
            ControlFlow::Continue(())
        })?;
        found.iter().try_for_each(|key| self.drop_flushed_in(batch, key))?;
        purge.from = last;
        // A key begins with its slot.
        let head = purge.from.as_ref().and_then(|from| from.first_chunk());
        self.flushes.slots_scanned.store(head.map_or(SLOTS, |head| u16::from_be_bytes(*head) >> 2), Ordering::Relaxed);
        Ok(purge.from.is_some().then_some(bytes))
    }

    /// The first leaf at or after `from` that may hold flushed siblings. A leaf that was empty after the flush gets none.
    fn next_leaf_to_purge(&self, known: &mut [Option<u32>; DATABASES as usize], from: u32) -> Option<u32> {
        let was_backfilling = self.is_backfilling();
        for (database, next) in (0..DATABASES).zip(known.iter_mut()) {
            if next.is_some_and(|next| next < from) {
                let held = if was_backfilling { Some(from) } else { self.trees.next_held(database, from) };
                // A backfill starts by emptying the trees.
                *next = if self.is_backfilling() { Some(from) } else { held };
            }
        }
        known.iter().flatten().copied().min()
    }

    /// Ends a purge whose pages are all committed. If another flush has arrived since the purge began, a purge remains
    /// pending.
    pub fn end_purge(&self, purge: &Purge) {
        let mut purged = self.flushes.purged.lock();
        if self.flushes.version() != purge.version {
            return;
        }
        for (database, line) in self.flushes.lines.load().iter() {
            purged[usize::from(*database)] = line.digest();
        }
        self.flushes.pending.send_modify(|pending| *pending &= !purge.databases);
    }

    /// Removes the flushed siblings from a record that was just written, if new flush vectors were installed during the
    /// write. `version` is the version of the vectors when the write began. This is needed because the writer may have
    /// used the old vectors, and the purge may have missed the new record. On failure, schedules another purge.
    pub(super) fn drop_flushed_since(&self, version: u64, batch: &mut Batch, key: &StorageKey) {
        if self.flushes.version() != version && self.drop_flushed_in(batch, key).is_err() {
            self.flushes.purge_again(1 << key.database());
        }
    }

    /// Removes the flushed siblings from one record.
    fn drop_flushed_in(&self, batch: &mut Batch, key: &StorageKey) -> Result<(), StorageError> {
        // The flush may not affect this key, for example if it was for another database. The index shows that without
        // reading the whole collection.
        let is_spared = |indexed: &Indexed| self.flushes.spares(key.database(), indexed.lowest());
        if self.has_index(key) && self.store.read_indexed(key.as_bytes(), is_spared)? == Some(true) {
            return Ok(());
        }
        if self.has_index(key) && self.drop_flushed_indexed(batch, key)? {
            return Ok(());
        }
        self.store.update(batch, key.as_bytes(), |old| {
            let Some(Ok(record)) = old.as_ref().map(Record::decode) else { return ((), None) };
            let mut object = record.object.clone();
            if !self.flushes.drop_flushed(key.database(), &mut object) {
                return ((), None);
            }
            self.note_change(key, &record.object, &object);
            ((), Some(keyed(key, &Record { actor_epoch: record.actor_epoch, object })))
        })
    }

    /// Purges a large collection without assembling it. Returns false if only some of its members were flushed.
    fn drop_flushed_indexed(&self, batch: &mut Batch, key: &StorageKey) -> Result<bool, StorageError> {
        let snapshot = self.store.read_indexed(key.as_bytes(), Indexed::snapshot)?;
        // If a writer's newest member was flushed, so were all of that writer's older members.
        let sampled = snapshot.and_then(|snapshot| Some((snapshot.sample()?, snapshot.summary(key).digest)));
        let Some((sample, digest)) = sampled else { return Ok(false) };
        let remains = |indexed: &Indexed| {
            let mut object = Object { siblings: sample.siblings, ..indexed.past() };
            self.flushes.drop_flushed(key.database(), &mut object);
            (indexed.summary(key).digest == digest && !object.has_members()).then_some(object)
        };
        Ok(self.clear_indexed(batch, key, remains)?.is_some())
    }

    /// Encodes which flush vectors have been purged: a version byte, then each database's vector digest (u64). Blocks
    /// until those purges are on disk, so that the result stays true after a crash.
    pub fn purged_saved(&self) -> Result<Vec<u8>, StorageError> {
        let purged = *self.flushes.purged.lock();
        self.store.sync()?;
        let mut out = vec![VERSION];
        purged.iter().for_each(|digest| put_u64(&mut out, *digest));
        Ok(out)
    }

    /// Restores the output of [`Replica::purged_saved`]. Call it before the first flush vectors are applied, and only
    /// if the store has lost nothing since.
    pub fn purged_restored(&self, saved: &[u8]) -> Result<(), Damaged> {
        let mut reader = Reader::new(saved);
        if reader.u8()? != VERSION {
            return Err(Damaged::Malformed("version of the purged flush vectors"));
        }
        let mut purged = [0; DATABASES as usize];
        for digest in &mut purged {
            *digest = reader.u64()?;
        }
        reader.finish()?;
        *self.flushes.purged.lock() = purged;
        Ok(())
    }

    /// Encodes the flush state for a clean shutdown: a version byte, the incarnation (u64), the digest of each
    /// database's purged vector (u64), and a list of database (u8), writer (u64) and highest timestamp seen (u64).
    pub fn flushes_saved(&self, incarnation: u64) -> Vec<u8> {
        let mut out = Vec::new();
        put_u8(&mut out, VERSION);
        put_u64(&mut out, incarnation);
        let purged = self.flushes.purged.lock();
        for (database, digest) in purged.iter().enumerate() {
            put_u64(&mut out, if self.flushes.is_pending(database as u8) { 0 } else { *digest });
        }
        self.flushes.seen.encode(&mut out);
        out
    }

    /// Restores the state that `incarnation` saved at its clean shutdown. Call it before the first flush vectors are
    /// applied. On error nothing is restored, and the caller must recount and purge.
    pub fn flushes_restored(&self, saved: &[u8], incarnation: u64) -> Result<(), Damaged> {
        let mut reader = Reader::new(saved);
        if reader.u8()? != VERSION || reader.u64()? != incarnation {
            return Err(Damaged::Malformed("version or incarnation of the saved flush vectors"));
        }
        let mut purged = [0; DATABASES as usize];
        for digest in &mut purged {
            *digest = reader.u64()?;
        }
        self.flushes.seen.restore_entries(reader)?;
        *self.flushes.purged.lock() = purged;
        Ok(())
    }
}
