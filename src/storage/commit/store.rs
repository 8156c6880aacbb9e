//! The store: reads and changes records, and commits the changes on a thread or an optional task.
//!
//! See [`commit`](super) for an overview. A change runs on the caller's thread, under the key's lock, and is visible
//! immediately. The commit thread writes it together with other callers' changes and then reports the outcome. If the
//! commit would not block, a task on the caller's runtime does this instead ([`Store::run_inline`]). Callers wait for
//! the disk only when a read misses the cache.
//!
//! # Contract
//! - [`edit`](Store::edit) is atomic per key. Its closure runs under a lock, so it must not block or call the store.
//! - A `done` closure runs after its whole group is committed. These closures run one at a time, in submission order,
//!   on the committing thread, so they must be cheap and must not wait for the store. With [`StoreSettings::inline`],
//!   they run inside `submit`.
//! - The closure of a batch that needs an fsync runs after that fsync. Later batches that need none do not wait for it.
//! - Readers see changes before they are committed. Before it replies, a reader [notes](Store::note_read) its keys and
//!   waits for their fsync.
//! - Submitters must await [`wait_for_capacity`](Store::wait_for_capacity) regularly, because that is what bounds the
//!   queue.
//! - While free disk space is below the minimum, edits are refused. Reads, commits, the edits of batches that free
//!   space and those of [exempt](Store::exempt) keys continue. See [`recovery`](super::recovery) for what happens
//!   after a failed commit.

use crate::util::simulated::is_simulated;
use std::collections::BTreeSet;
use std::future::Future;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread::{JoinHandle, ThreadId};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::domain::object::record;
use crate::domain::object::value::BlobValue;

use super::batch::{Batch, Edit};
use super::committer::Committer;
use super::exemptions::Exemption;
use super::hint_count;
use super::io_worker::THREADS;
use super::paged::indexes::Skip;
use super::paged::{catalog, delta_chain};
use super::recovery::OnReopened;
pub use super::settings::{Committed, Done, Fsync, StoreSettings};
use super::shared::{ROOM_BYTES_MIN, Shared};
use super::unsynced::UnsyncedReads;
use crate::runtime::env::OwnedThread;
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::commit_id::CommitId;
use crate::storage::derived::note;
use crate::storage::engine::{Engine, Keyspace, Pending, Visit, Write, check_key};
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use crate::storage::reopen::count_hints;
use crate::storage::stats::StoreStats;

/// The store's threads. Joining the commit thread also joins the others.
struct Threads {
    commit: JoinHandle<()>,
    ids: Vec<ThreadId>,
}

/// A node's local records, with atomic edits per key and group commit.
pub struct Store {
    pub(super) shared: Arc<Shared>,
    pub(super) committer: Arc<Committer>,
    threads: Mutex<Option<Threads>>,
    hint_count: Mutex<Option<OwnedThread>>,
}

impl Store {
    /// Creates a store on an engine whose last batch is `last`. The commit id is saved in `data_dir`, if given. Counts
    /// the hints, in the background if there are many. Fails if a thread cannot be started.
    pub fn new(
        engine: Arc<dyn Engine>,
        settings: StoreSettings,
        data_dir: Option<Arc<DataDir>>,
        last: CommitId,
    ) -> std::io::Result<Store> {
        let inline = settings.inline;
        // Replayed data may have come from the page cache without ever reaching the disk. A simulated disk outlives
        // its process too.
        let dirty = engine.can_reopen() || is_simulated();
        let shared = Arc::new(Shared::new(engine, settings, data_dir, last.number, dirty));
        catalog::read(&*shared.engine, &shared.indexes);
        let hint_count = match inline || is_simulated() {
            true => {
                shared.counters.hints_are(count_hints(&*shared.engine).map_err(std::io::Error::other)?);
                None
            }
            false => Some(hint_count::start(shared.clone())?),
        };
        let has_threads = !inline && !is_simulated();
        let committer = Arc::new(Committer::new(shared.clone(), last, dirty, has_threads));
        let threads = if has_threads { Some(start_committing(&committer)?) } else { None };
        if !inline && is_simulated() {
            drop(crate::runtime::env::spawn(committer.clone().run_as_task()));
        }
        Ok(Store { shared, committer, threads: Mutex::new(threads), hint_count: Mutex::new(hint_count) })
    }

    /// The record of a key in [`Keyspace::Objects`]: the newest, committed or not. May read the disk.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match self.shared.newest(key)? {
            Some(record) if record::is_large_collection(&record) => self.shared.newest_whole(key),
            record => Ok(record),
        }
    }

    /// Like [`Store::get`], but does not read the pages and deltas of a large collection.
    pub fn get_without_deltas(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.shared.newest(key)
    }

    /// Adds a key's latest write to `reads` if replies have to wait for its fsync. Call it after reading the key.
    #[inline]
    pub fn note_read(&self, reads: &mut UnsyncedReads, key: &[u8]) {
        self.shared.unsynced.note_read(reads, key);
    }

    /// Like [`Store::note_read`], for a single key. Returns `None` if there is nothing to wait for.
    #[inline]
    pub fn unsynced(&self, key: &[u8]) -> Option<UnsyncedReads> {
        let mut reads = UnsyncedReads::default();
        self.note_read(&mut reads, key);
        (!reads.is_empty()).then_some(reads)
    }

    /// Like [`Store::note_read`], for a scan or a count, which may have seen any key.
    pub fn all_unsynced(&self) -> UnsyncedReads {
        self.shared.unsynced.all()
    }

    /// Whether another thread may be changing a record. The summaries show such a change before readers see it.
    #[inline]
    pub fn may_be_changing(&self, key: &[u8]) -> bool {
        self.shared.pending_writes.may_be_locked(key)
    }

    /// Reads a blob that a record refers to. Returns `None` if it is damaged, or deleted because the record was
    /// replaced.
    pub fn value(&self, apart: &BlobValue) -> Result<Option<Bytes>, StorageError> {
        self.shared.engine.value(apart)
    }

    /// See [`Engine::expect_edit`]. Unlike other methods, this may be called from the closure of an edit.
    pub fn expect_edit(&self, key: &[u8]) {
        self.shared.engine.expect_edit(key);
    }

    /// See [`Engine::expects_edit`].
    pub fn expects_edit(&self, key: &[u8]) -> bool {
        self.shared.engine.expects_edit(key)
    }

    /// Blocks until the disk space of all replaced or removed large values is reclaimed.
    pub fn give_back(&self) -> Result<(), StorageError> {
        self.commit_barrier()?;
        self.shared.engine.give_back()
    }

    /// Prefetches keys that are about to be used. Returns a future to await first, or `None` if there is no need to
    /// wait.
    pub fn fetch_ahead(&self, keys: &[&[u8]]) -> Option<Pending> {
        self.shared.engine.fetch_ahead(keys)
    }

    /// Whether many recent reads have waited for the disk.
    pub fn has_slow_reads(&self) -> bool {
        self.shared.engine.has_slow_reads()
    }

    /// Returns the committed value of a hint or metadata key.
    pub fn get_other(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.shared.engine.get(space, key)
    }

    /// Like [`Store::edit`], but cannot remove. `change` receives the newest record, and returns a result and the new
    /// record, or `None` to keep the old one.
    pub fn update<T>(
        &self,
        batch: &mut Batch,
        key: &[u8],
        change: impl FnOnce(Option<Bytes>) -> (T, Option<KeyValue>),
    ) -> Result<T, StorageError> {
        self.edit(batch, key, |old| {
            let (answer, new) = change(old);
            (answer, new.map_or(Edit::Keep, Edit::Put))
        })
    }

    /// Changes a record atomically. The new record is visible at once and is committed with the batch. After an error,
    /// nothing has changed.
    pub fn edit<T>(
        &self,
        batch: &mut Batch,
        key: &[u8],
        change: impl FnOnce(Option<Bytes>) -> (T, Edit),
    ) -> Result<T, StorageError> {
        let shared = &*self.shared;
        check_key(key)?;
        self.begin_edit(batch, key)?;
        let mut changing = shared.pending_writes.lock(key);
        let (old, uncommitted) = match changing.look(key) {
            Some((old, entry_id)) => (old, Some(entry_id)),
            None => (shared.committed(key)?, None),
        };
        let long = old.as_ref().filter(|old| record::is_large_collection(old));
        if long.is_some() {
            changing.narrow();
        }
        let stored = long.map(|record| shared.stored(key, record)).transpose()?;
        let (old, gone) = match &stored {
            Some(stored) => {
                (Some(shared.whole(key, stored.as_ref(), None)?), shared.keys_behind(key, stored.as_ref())?)
            }
            None => (old, Vec::new()),
        };
        let stored = stored.flatten();
        // Keep a copy of the old record only if it refers to blobs. Such records are rare and small.
        let head = old.as_ref().filter(|old| !record::is_whole(old)).cloned();
        let (answer, edit) = change(old);
        let keyed = match edit {
            Edit::Keep => {
                uncommitted.into_iter().for_each(|entry_id| batch.parts.touch(key.len(), entry_id));
                if let Some(stored) = &stored {
                    shared.wait_for(batch, stored.blocks(key));
                    shared.wait_for_pages(batch, key, &stored.chain.layout);
                }
                return Ok(answer);
            }
            Edit::Put(keyed) => {
                debug_assert_eq!(keyed.key(), key, "a record is put under its own key");
                keyed
            }
            Edit::Remove => KeyValue::removed(key),
        };
        if let Some(head) = head {
            shared.engine.replaced(key, &head, keyed.shared_value().as_ref());
        }
        if let Some(stored) = &stored {
            self.leave_layout(batch, key, (&stored.chain.layout, None), &gone);
        }
        shared.mark_unsynced(&mut batch.parts, key);
        batch.parts.unchanged_bytes += keyed.unchanged_bytes() as u64;
        shared.indexes.changed(key, keyed.value().filter(|value| record::is_large_collection(value)).map(<[u8]>::len));
        batch.parts.touch(keyed.bytes(), changing.put_with(keyed, gone));
        Ok(answer)
    }

    /// Adds a [note](crate::storage::derived) to the change that the closure of an edit is making. Call it at most once,
    /// from that closure.
    pub fn annotate(&self, key: &[u8], number: u64, body: &[u8]) {
        self.shared.pending_writes.annotate(key, note(number, body));
    }

    /// Waits until the edits in progress are visible.
    pub fn wait_for_edits(&self) {
        self.shared.pending_writes.wait_for_edits();
    }

    /// Makes the changes with notes up to this number durable, unless their commits have failed. Returns false if one of
    /// them has not been submitted yet.
    pub fn sync_notes(&self, last: u64) -> Result<bool, StorageError> {
        self.wait_for_edits();
        self.commit_barrier()?;
        if self.shared.pending_writes.has_notes_up_to(last) { Ok(false) } else { self.sync().map(|()| true) }
    }

    /// Makes edits that are committed together even if another batch touches some of their keys first. No group is
    /// gathered meanwhile, so `edit` must not submit a batch or wait for one.
    pub fn atomically<T>(&self, batch: &mut Batch, edit: impl FnOnce(&mut Batch) -> T) -> T {
        let mut atomic_batches = self.shared.atomic_batches.lock();
        let answer = edit(batch);
        if batch.parts.touched.len() > 1 {
            atomic_batches.push(batch.parts.touched.to_vec());
        }
        answer
    }

    /// Like [`Store::atomically`], for long edits that touch only `keys`. Other keys are committed meanwhile.
    pub fn atomically_on<T>(
        &self,
        batch: &mut Batch,
        keys: foldhash::HashSet<Bytes>,
        edit: impl FnOnce(&mut Batch) -> T,
    ) -> T {
        let _reserved = self.shared.reservations.reserve(&self.shared.atomic_batches, keys);
        let result = edit(batch);
        self.atomically(batch, |_| result)
    }

    /// How many pages of large collections have been read.
    pub fn pages_read(&self) -> u64 {
        self.shared.pages.read.load(Ordering::Relaxed)
    }

    /// Checks that a key may be edited, and attaches the batch to this store.
    pub(super) fn begin_edit(&self, batch: &mut Batch, key: &[u8]) -> Result<(), StorageError> {
        let shared = &*self.shared;
        shared.check_open(key, batch.parts.frees_space)?;
        batch.committer.get_or_insert_with(|| self.committer.clone());
        batch.parts.failures_seen.get_or_insert_with(|| shared.counters.failures.load(Ordering::Acquire));
        Ok(())
    }

    /// Runs the inline committer, which commits light batches on the caller's runtime, until the future is dropped.
    /// Only one may run at a time, but another can be started afterwards.
    pub fn run_inline(&self) -> impl Future<Output = ()> + Send + use<> {
        self.committer.clone().run_inline()
    }

    /// Returns the number of failed groups in this incarnation, plus the number of times that damaged blocks were
    /// dropped. A reader that sees a rolled-back record also sees the new count, even before the writers are notified.
    pub fn losses(&self) -> u64 {
        self.shared.counters.losses.load(Ordering::Acquire)
    }

    /// Returns the number of failed groups that changed objects. Unlike [`Store::losses`], this counts a group only
    /// after its writes can no longer be read.
    pub fn object_failures(&self) -> u64 {
        self.shared.counters.object_failures.load(Ordering::Acquire)
    }

    /// Adds a change to a hint or metadata key, which becomes visible when it is committed. Changes to one key apply in
    /// submission order. An invalid key makes the whole batch fail when it is submitted.
    pub fn put_meta(&self, batch: &mut Batch, space: Keyspace, key: Bytes, value: Option<Bytes>) {
        debug_assert_ne!(space, Keyspace::Objects, "objects are changed by edit, under their key's lock");
        batch.committer.get_or_insert_with(|| self.committer.clone());
        let writes = value.is_some();
        if batch.parts.put_meta(Write::new(space, &key, value)) {
            self.shared.meta.begin(space, key, writes);
        }
    }

    /// Like [`Store::put_meta`], for a protocol's note, which is cheap to commit together with objects.
    pub fn put_note(&self, batch: &mut Batch, key: Bytes, note: Option<Bytes>) {
        batch.parts.notes += 1;
        self.put_meta(batch, Keyspace::Meta, key, note);
    }

    /// Whether a hint or metadata key exists, counting pending writes. Returns `None` if its removal is pending. The
    /// result stays valid only while the caller prevents other changes to that key.
    pub fn has_meta(&self, space: Keyspace, key: &Bytes) -> Result<Option<bool>, StorageError> {
        // Check the pending writes first, because they may be committed at any moment.
        match self.shared.meta.writes(space, key) {
            Some(writes) => Ok(writes.then_some(true)),
            None => Ok(Some(self.shared.engine.get(space, key)?.is_some())),
        }
    }

    /// Submits a batch, and calls `done` with the outcome. With `sync`, its group is fsynced first, regardless of
    /// [`Fsync`].
    pub fn submit(&self, mut batch: Batch, sync: bool, done: Done) {
        self.committer.submit(std::mem::take(&mut batch.parts), sync, done);
    }

    /// Applies backpressure: waits while more than [`StoreSettings::queued_bytes_max`] bytes are queued. Returns at
    /// once if the engine has failed or the disk has stalled, because writes are then refused anyway.
    pub fn wait_for_capacity(&self) -> impl Future<Output = ()> + Send + '_ {
        wait_until(&self.shared.room, || self.has_capacity())
    }

    #[inline]
    pub fn has_capacity(&self) -> bool {
        let shared = &*self.shared;
        shared.counters.queued_bytes.load(Ordering::Acquire) <= shared.settings.queued_bytes_max
            || shared.broken.load(Ordering::Acquire)
            || shared.disk_stalled.load(Ordering::Acquire)
    }

    /// Waits until engine batch `number` is fsynced. With [`Fsync::No`], that happens only if a caller requests an
    /// fsync.
    pub fn durable(&self, number: u64) -> impl Future<Output = ()> + Send + '_ {
        let shared = &*self.shared;
        wait_until(&shared.synced, move || shared.counters.durable_number.load(Ordering::Acquire) >= number)
    }

    /// Visits *committed* entries in key order, with the guarantees of [`Engine::scan`]. Call [`Store::commit_barrier`]
    /// first to see all submitted changes. A large collection is visited in its newest state. The visitor must not call
    /// the store. Reads the disk.
    pub fn scan(
        &self,
        space: Keyspace,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        match space {
            Keyspace::Objects => self.scan_objects(from, to, Skip::Nothing, &mut |key, value| {
                value.map_or(ControlFlow::Continue(()), |value| visit(key, value))
            }),
            _ => self.shared.engine.scan(space, from, to, visit),
        }
    }

    /// [Scans](Store::scan) the metadata whose keys start with `prefix`.
    pub fn scan_meta(&self, prefix: &[u8], mut visit: impl FnMut(&[u8], &[u8])) -> Result<(), StorageError> {
        self.scan(Keyspace::Meta, prefix, None, &mut |key, value| {
            if !key.starts_with(prefix) {
                return ControlFlow::Break(());
            }
            visit(key, value);
            ControlFlow::Continue(())
        })
    }

    /// Like [`Engine::scan_logged`]. Each page and block of a large collection is
    /// [visited](crate::domain::object::indexed::root::writes_in) separately, under the collection's key.
    pub fn scan_logged(&self, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        self.shared.engine.scan_logged(&mut |key, value| visit(delta_chain::record_of(key).unwrap_or(key), value))
    }

    /// Returns the keys of all uncommitted records, submitted or not. Any earlier change is either included or visible
    /// to a later [`Store::scan`].
    pub fn uncommitted_keys(&self) -> Vec<Bytes> {
        delta_chain::records_of(self.shared.pending_writes.keys())
    }

    /// Returns the uncommitted keys in `from..to` (unbounded if `to` is `None`). Waits for edits in progress, so any
    /// [`Store::edit`] that started earlier is either included or visible to a later [`Store::scan`].
    pub fn changed_keys(&self, from: &[u8], to: Option<&[u8]>) -> Vec<Bytes> {
        delta_chain::records_of(self.shared.pending_writes.keys_between(from, to))
    }

    /// Blocks until everything submitted so far is committed. Never call it from a `done` callback.
    pub fn commit_barrier(&self) -> Result<(), StorageError> {
        self.wait(Batch::background(), false)
    }

    /// Like [`Store::commit_barrier`], for a reader. A failed commit leaves nothing to wait for, and reads continue.
    pub fn read_barrier(&self) {
        let _ = self.commit_barrier();
    }

    /// Blocks until everything submitted so far is fsynced. Never call it from a `done` callback.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.wait(Batch::new(), true)
    }

    /// Submits a batch, and blocks until it is committed.
    pub(super) fn wait(&self, batch: Batch, sync: bool) -> Result<(), StorageError> {
        self.wait_for_commit(|done| self.submit(batch, sync, done))
    }

    /// Blocks until the batch that `submit` submits with the given callback is committed.
    pub fn wait_for_commit(&self, submit: impl FnOnce(Done)) -> Result<(), StorageError> {
        let (sender, receiver) = mpsc::sync_channel(1);
        submit(Box::new(move |result| drop(sender.send(result.map(drop)))));
        if is_simulated() {
            self.committer.commit_waiting();
        }
        receiver.recv().unwrap_or(Err(StorageError::Stopped))
    }

    /// Returns when commits are fsynced.
    pub fn fsync(&self) -> Fsync {
        self.shared.fsync()
    }

    /// Changes when commits are fsynced, from the next group on.
    pub fn set_fsync(&self, fsync: Fsync) {
        self.shared.fsync.store(fsync as u8, Ordering::Relaxed);
        self.committer.queue.wake();
    }

    /// Sets [`StoreSettings::free_bytes_min`]. It takes effect at the next disk check.
    pub fn set_free_bytes_min(&self, bytes: u64) {
        self.shared.free_bytes_min.store(bytes, Ordering::Relaxed);
        self.committer.queue.wake();
    }

    pub fn set_stall_max(&self, limit: Duration) {
        self.shared.stall.set_limit(limit);
    }

    /// Whether edits are accepted: the disk responds and has space, and the engine has not failed. Cheap.
    pub fn is_writable(&self) -> bool {
        self.takes_removals() && !self.shared.disk_full.load(Ordering::Relaxed)
    }

    /// Whether a batch that only [removes](Batch::removing) data is accepted. Cheap.
    pub fn takes_removals(&self) -> bool {
        !self.shared.broken.load(Ordering::Relaxed) && !self.is_disk_stalled()
    }

    /// The numbers of the unfinished commit and the unfinished fsync, if any.
    pub fn unfinished_io(&self) -> [Option<u64>; 2] {
        [self.shared.commits.unfinished(), self.shared.fsyncs.unfinished()]
    }

    /// Whether edits are refused because the disk has [stalled](crate::dynamo::disk_watch). Cheap.
    pub fn is_disk_stalled(&self) -> bool {
        self.shared.disk_stalled.load(Ordering::Relaxed)
    }

    /// Sets [`Store::is_disk_stalled`]. The batches that were already submitted keep waiting for the disk.
    pub fn set_disk_stalled(&self, is_stalled: bool) {
        self.shared.disk_stalled.store(is_stalled, Ordering::Release);
        self.shared.room.notify_waiters();
    }

    /// Sets the callback that runs when the engine is reopened after a disk error. Only the first call has an effect.
    pub fn on_reopened(&self, callback: OnReopened) {
        self.committer.group_commit.lock().recovery.on_reopened(callback);
    }

    /// Returns the duration of the longest fsync since the last call, in microseconds.
    pub fn take_sync_most_us(&self) -> u64 {
        self.shared.counters.sync_most_us.swap(0, Ordering::Relaxed)
    }

    /// See [`Engine::steer_compaction`].
    pub fn steer_compaction(&self, is_paused: bool, bytes_per_s: u64) {
        self.shared.engine.steer_compaction(is_paused, bytes_per_s);
    }

    /// See [`Engine::compact_all`].
    pub fn compact_all(&self) {
        self.shared.engine.compact_all();
    }

    /// The size of the store's files, without the data that only snapshots keep. Eviction cannot free that data.
    pub fn disk_bytes(&self) -> u64 {
        let engine = &self.shared.engine;
        // Read the retained size twice. A file may become obsolete or be deleted between the readings, and it must not
        // count as live data in either case.
        let (retained_before, all) = (engine.retained_bytes(), engine.disk_bytes());
        all.saturating_sub(retained_before.max(engine.retained_bytes()))
    }

    /// Whether the disk is so full that work which frees space must keep running.
    pub fn is_low_on_space(&self) -> bool {
        let floor = self.shared.free_bytes_min.load(Ordering::Relaxed);
        self.shared.free_bytes.load(Ordering::Relaxed) < floor.saturating_mul(2).max(ROOM_BYTES_MIN)
    }

    /// How much the store can grow before it refuses writes.
    pub fn headroom_bytes(&self) -> u64 {
        let free = self.shared.free_bytes.load(Ordering::Relaxed);
        free.saturating_sub(self.shared.free_bytes_min.load(Ordering::Relaxed))
    }

    /// How far the free space is below its minimum. Returns `None` if the rest has to be kept for compaction, which
    /// gets half of the reserve, but at most 64 MiB.
    pub fn reserve_used_bytes(&self) -> Option<u64> {
        self.shared.reserve_used_bytes()
    }

    /// Lets edits of these keys use the part of the reserve that compaction does not need.
    pub fn exempt(&self, keys: BTreeSet<Bytes>) -> Exemption {
        self.shared.exemptions.add(keys)
    }

    /// Returns the engine's original failure if `error` is only a consequence of it. Otherwise returns `error`.
    pub fn cause_of(&self, error: StorageError) -> StorageError {
        match error {
            StorageError::Closed | StorageError::Poisoned => self.shared.last_failure.lock().clone().unwrap_or(error),
            error => error,
        }
    }

    pub fn stats(&self) -> StoreStats {
        let (index_bytes, indexes_evicted) = self.shared.indexes.stats();
        StoreStats {
            index_bytes,
            indexes_evicted,
            pages_read: self.pages_read(),
            pages_written: self.shared.pages.written.load(Ordering::Relaxed),
            uncommitted_keys: self.shared.pending_writes.len() as u64,
            disk_full: self.shared.disk_full.load(Ordering::Relaxed),
            broken: self.shared.broken.load(Ordering::Relaxed),
            free_bytes: self.shared.free_bytes.load(Ordering::Relaxed),
            stalls: self.shared.stall.stats().0,
            stalled_us: self.shared.stall.stats().1,
            background: self.shared.engine.background(),
            ..self.shared.counters.read()
        }
    }

    /// Returns [`StoreStats::hints`] without the cost of the other statistics.
    pub fn hint_count(&self) -> Option<u64> {
        self.shared.counters.read().hints
    }

    /// Commits and fsyncs all submissions, records a clean stop unless a write has failed since the start, and stops
    /// the threads. Later submissions are refused. Blocks, so never call it in a `done` callback.
    pub fn stop(&self) {
        self.shared.announce_stop();
        if is_simulated() {
            self.committer.commit_waiting();
        }
        self.end();
    }

    fn end(&self) {
        drop(self.hint_count.lock().take());
        self.committer.close();
        match self.threads.lock().take() {
            // A `done` callback on one of these threads may drop the store. They then exit without being joined.
            Some(threads) if threads.ids.contains(&std::thread::current().id()) => (),
            Some(threads) => drop(threads.commit.join()),
            None => self.committer.finish(),
        }
    }
}

impl Drop for Store {
    /// Commits all submissions without an fsync or a clean stop, so the next start treats this as a crash.
    fn drop(&mut self) {
        self.end();
    }
}

/// Starts the commit thread and the threads of the background I/O worker, which exit when the commit thread does.
fn start_committing(committer: &Arc<Committer>) -> std::io::Result<Threads> {
    let spawn_io = || {
        let committer = committer.clone();
        std::thread::Builder::new().name("io".into()).spawn(move || committer.run_io())
    };
    let start = || -> std::io::Result<Threads> {
        let io_threads = (0..THREADS).map(|_| spawn_io()).collect::<std::io::Result<Vec<_>>>()?;
        let mut ids: Vec<ThreadId> = io_threads.iter().map(|handle| handle.thread().id()).collect();
        let commits = committer.clone();
        let commit = std::thread::Builder::new().name("commit".into()).spawn(move || {
            commits.run();
            io_threads.into_iter().for_each(|handle| drop(handle.join()));
        })?;
        ids.push(commit.thread().id());
        Ok(Threads { commit, ids })
    };
    start().inspect_err(|_| committer.io_worker.close())
}

/// Waits until `ready` returns true, checking it after every notification.
async fn wait_until(notify: &Notify, ready: impl Fn() -> bool + Send) {
    while !ready() {
        let notified = notify.notified();
        // The condition may have become true just before `notified` was created.
        if !ready() {
            notified.await;
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
