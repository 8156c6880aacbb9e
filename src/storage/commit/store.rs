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
//! - Readers may see uncommitted changes, just as they may see a write on another replica that missed its quorum.
//! - Submitters must await [`wait_for_capacity`](Store::wait_for_capacity) regularly, because that is what bounds the
//!   queue.
//! - While free disk space is below the minimum, edits are refused. Reads, commits and the edits of batches that free
//!   space continue. See [`recovery`](super::recovery) for what happens after a failed commit.

use crate::util::simulated::is_simulated;
use std::future::Future;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::thread::{JoinHandle, ThreadId};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::domain::object::record;
use crate::domain::object::value::BlobRef;

use super::batch::{Batch, Edit};
use super::committer::Committer;
use super::hint_count::HintCount;
use super::io_worker::THREADS;
use super::paged::catalog;
use super::paged::delta_chain;
use super::paged::indexes::Skip;
use super::parts::Parts;
use super::recovery::OnReopened;
pub use super::settings::{Committed, Done, Fsync, StoreSettings};
use super::shared::Shared;
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::commit_id::CommitId;
use crate::storage::engine::{Engine, Keyspace, Pending, Visit, Write, check_key};
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use crate::storage::reopen::count_hints;
use crate::storage::stats::StoreStats;

/// The threads of a store: all end with the first.
struct Threads {
    commit: JoinHandle<()>,
    ids: Vec<ThreadId>,
}

/// The store. See the module.
pub struct Store {
    pub(super) shared: Arc<Shared>,
    pub(super) committer: Arc<Committer>,
    threads: Mutex<Option<Threads>>,
    hint_count: Mutex<Option<HintCount>>,
}

impl Store {
    /// A store on an engine that ended with batch `last`. With a home it keeps the commit id there. Counts the hints, in
    /// the background where there are many. Fails when a thread cannot be started.
    pub fn new(
        engine: Arc<dyn Engine>,
        settings: StoreSettings,
        data_dir: Option<Arc<DataDir>>,
        last: CommitId,
    ) -> std::io::Result<Store> {
        let inline = settings.inline;
        // What was read back from a disk may never have come there.
        let dirty = engine.can_reopen();
        let shared = Arc::new(Shared::new(engine, settings, data_dir, last.number, dirty));
        catalog::read(&*shared.engine, &shared.indexes);
        let hint_count = match inline || is_simulated() {
            true => {
                shared.counters.hints_are(count_hints(&*shared.engine).map_err(std::io::Error::other)?);
                None
            }
            false => Some(HintCount::start(shared.clone())?),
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

    /// As [`Store::get`], but of a long collection not what lies behind its record.
    pub fn get_without_deltas(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.shared.newest(key)
    }

    /// A value that lies apart from the record that [`Store::get`] gave. `None` if it is gone, since that record was replaced, or damaged.
    pub fn value(&self, apart: &BlobRef) -> Result<Option<Bytes>, StorageError> {
        self.shared.engine.value(apart)
    }

    /// Blocks until nothing is left on disk of the large values that were replaced or removed before.
    pub fn give_back(&self) -> Result<(), StorageError> {
        self.commit_barrier()?;
        self.shared.engine.give_back()
    }

    /// Some keys are about to be read or changed, one by one: that takes less time once what is given has ended. `None`: there is nothing to
    /// wait for.
    pub fn fetch_ahead(&self, keys: &[&[u8]]) -> Option<Pending> {
        self.shared.engine.fetch_ahead(keys)
    }

    /// What is committed under a key of another space.
    pub fn get_other(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.shared.engine.get(space, key)
    }

    /// Changes a record: `change` gets the newest one and returns an answer for the caller and the new record; none
    /// leaves it as it is. As [`Store::edit`], for those who never remove.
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

    /// Changes a record, atomically among all who change that key. The new record is visible at once and goes to disk
    /// with the batch. On an error nothing was changed.
    pub fn edit<T>(
        &self,
        batch: &mut Batch,
        key: &[u8],
        change: impl FnOnce(Option<Bytes>) -> (T, Edit),
    ) -> Result<T, StorageError> {
        let shared = &*self.shared;
        check_key(key)?;
        self.begin_edit(batch)?;
        let changing = shared.pending_writes.lock(key);
        let (old, uncommitted) = match changing.look(key) {
            Some((old, entry_id)) => (old, Some(entry_id)),
            None => (shared.committed(key)?, None),
        };
        let long = old.as_ref().filter(|old| record::is_large_collection(old));
        let stored = long.map(|record| shared.stored(key, record)).transpose()?;
        let (old, gone) = match &stored {
            Some(stored) => {
                (Some(shared.whole(key, stored.as_ref(), None)?), shared.keys_behind(key, stored.as_ref())?)
            }
            None => (old, Vec::new()),
        };
        let stored = stored.flatten();
        // Only of large ones: they are few, and small.
        let head = old.as_ref().filter(|old| !record::is_whole(old)).cloned();
        let (answer, edit) = change(old);
        let keyed = match edit {
            Edit::Keep => {
                uncommitted.into_iter().for_each(|entry_id| batch.parts.touch(entry_id, key.len()));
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
        let bytes = keyed.bytes();
        shared.indexes.changed(key, keyed.value().filter(|value| record::is_large_collection(value)).map(<[u8]>::len));
        batch.parts.touch(changing.put_with(keyed, gone), bytes);
        Ok(answer)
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

    /// How many pages of large collections have been read.
    pub fn pages_read(&self) -> u64 {
        self.shared.pages.read.load(Ordering::Relaxed)
    }

    /// A batch is about to change something.
    pub(super) fn begin_edit(&self, batch: &mut Batch) -> Result<(), StorageError> {
        let shared = &*self.shared;
        shared.check_open(batch.parts.frees_space)?;
        batch.committer.get_or_insert_with(|| self.committer.clone());
        batch.parts.failures_seen.get_or_insert_with(|| shared.counters.failures.load(Ordering::Acquire));
        Ok(())
    }

    /// The life of the inline committer, who commits on the caller's runtime what takes no time; see `inline_committer`. It ends when it is
    /// dropped, and another may follow. One at a time.
    pub fn run_inline(&self) -> impl Future<Output = ()> + Send + use<> {
        self.committer.clone().run_inline()
    }

    /// How many groups could not be committed in this incarnation, plus how often damaged blocks were dropped. Whoever reads a record that such a group would have changed
    /// finds the group counted here afterwards, though its writers may not have been told yet.
    pub fn losses(&self) -> u64 {
        self.shared.counters.losses.load(Ordering::Acquire)
    }

    /// Like [`Store::losses`], but a commit is counted only after its writes can no longer be read.
    pub fn failures(&self) -> u64 {
        self.shared.counters.failures.load(Ordering::Acquire)
    }

    /// Adds a change in another space than [`Keyspace::Objects`]; visible once committed. Within one key, batches apply in
    /// the order of submission. A key no engine holds makes the whole batch fail when it is submitted.
    pub fn put_meta(&self, batch: &mut Batch, space: Keyspace, key: Bytes, value: Option<Bytes>) {
        debug_assert_ne!(space, Keyspace::Objects, "objects are changed by edit, under their key's lock");
        batch.committer.get_or_insert_with(|| self.committer.clone());
        let writes = value.is_some();
        if batch.parts.put_meta(Write::new(space, &key, value)) {
            self.shared.meta.begin(space, key, writes);
        }
    }

    /// Whether another space than [`Keyspace::Objects`] holds something under a key, or will when all batches are committed;
    /// `None` if it does until one is. Only a caller who keeps others from adding to their batches meanwhile may build on it.
    pub fn has_meta(&self, space: Keyspace, key: &Bytes) -> Result<Option<bool>, StorageError> {
        // In this order: what is under way now may be committed a moment later.
        match self.shared.meta.writes(space, key) {
            Some(writes) => Ok(writes.then_some(true)),
            None => Ok(Some(self.shared.engine.get(space, key)?.is_some())),
        }
    }

    /// Hands a batch in; `done` is told when it is committed. With `sync` its group is fsynced before that, whatever
    /// [`Fsync`] says.
    pub fn submit(&self, mut batch: Batch, sync: bool, done: Done) {
        self.committer.submit(std::mem::take(&mut batch.parts), sync, done);
    }

    /// Back-pressure: waits while more bytes are on their way than [`StoreSettings::queued_bytes_max`]. Not where nothing is
    /// written any more: there one is refused at once.
    pub fn wait_for_capacity(&self) -> impl Future<Output = ()> + Send + '_ {
        let shared = &*self.shared;
        wait_until(&shared.room, move || {
            shared.counters.queued_bytes.load(Ordering::Acquire) <= shared.settings.queued_bytes_max
                || shared.broken.load(Ordering::Acquire)
        })
    }

    /// Waits until engine batch `number` is fsynced; for ever, if [`Fsync::No`] and nobody asks for a sync.
    pub fn durable(&self, number: u64) -> impl Future<Output = ()> + Send + '_ {
        let shared = &*self.shared;
        wait_until(&shared.synced, move || shared.counters.durable_number.load(Ordering::Acquire) >= number)
    }

    /// Shows what is *committed*, in key order (hints and notes from one moment, objects as [`Engine::scan`] says); call [`Store::commit_barrier`] before to see everything
    /// submitted. Of a long collection it shows the newest. The visitor must not call the store. Reads the disk.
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

    /// As [`Engine::scan_logged`]. The pages and blocks of a long collection are [shown](crate::domain::object::indexed::root::writes_in) one by one, under its key.
    pub fn scan_logged(&self, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        self.shared.engine.scan_logged(&mut |key, value| visit(delta_chain::record_of(key).unwrap_or(key), value))
    }

    /// The keys of all records that are changed and not committed, submitted or not. What is changed before this call is
    /// either among them or shown by a later [`Store::scan`].
    pub fn uncommitted_keys(&self) -> Vec<Bytes> {
        delta_chain::records_of(self.shared.pending_writes.keys())
    }

    /// The keys from `from` (included) to `to` (excluded; `None`: to the end) that are changed and not committed. Waits for changes that
    /// have begun: whatever an [`Store::edit`] was given before this call is among them, or shown by a later [`Store::scan`].
    pub fn changed_keys(&self, from: &[u8], to: Option<&[u8]>) -> Vec<Bytes> {
        delta_chain::records_of(self.shared.pending_writes.keys_between(from, to))
    }

    /// Blocks until everything submitted so far is committed. Never call it in a `done`.
    pub fn commit_barrier(&self) -> Result<(), StorageError> {
        self.wait(false)
    }

    /// Blocks until everything submitted so far is fsynced. Never call it in a `done`.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.wait(true)
    }

    fn wait(&self, sync: bool) -> Result<(), StorageError> {
        let (told, hear) = mpsc::sync_channel(1);
        let done = move |result: Result<Committed, StorageError>| drop(told.send(result.map(drop)));
        self.committer.submit(Parts::default(), sync, Box::new(done));
        if is_simulated() {
            self.committer.commit_waiting();
        }
        hear.recv().unwrap_or(Err(StorageError::Stopped))
    }

    /// Changes when commits are fsynced, from the next group on.
    pub fn set_fsync(&self, fsync: Fsync) {
        self.shared.set_fsync(fsync);
        self.committer.queue.wake();
    }

    /// Sets [`StoreSettings::free_bytes_min`]. A store without a thread goes by it from the next look on.
    pub fn set_free_bytes_min(&self, bytes: u64) {
        self.shared.set_free_bytes_min(bytes);
        self.committer.queue.wake();
    }

    /// Sets [`StoreSettings::stall_max`].
    pub fn set_stall_max(&self, limit: Duration) {
        self.shared.stall.set_limit(limit);
    }

    /// Whether edits are taken: there is room, and the engine has not failed. Cheap.
    pub fn is_writable(&self) -> bool {
        !self.shared.broken.load(Ordering::Relaxed) && !self.shared.disk_full.load(Ordering::Relaxed)
    }

    /// Whether edits of a batch that only [removes](Batch::removing) are taken. Cheap.
    pub fn takes_removals(&self) -> bool {
        !self.shared.broken.load(Ordering::Relaxed)
    }

    /// Who is told when the engine was opened again after a disk error. Only the first call counts.
    pub fn on_reopened(&self, told: OnReopened) {
        self.committer.group_commit.lock().on_reopened(told);
    }

    /// How long the longest fsync took since this was last asked, in microseconds.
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

    /// The size of the store's files.
    pub fn disk_bytes(&self) -> u64 {
        self.shared.engine.disk_bytes()
    }

    /// Whether the disk has so little room left that whatever makes some must go on.
    pub fn is_short_of_room(&self) -> bool {
        self.shared.is_short_of_room()
    }

    /// What the store has done and is doing.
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

    /// Commits what was submitted, syncs, notes in the home that this was a clean stop (unless a write failed in this
    /// life), and ends the thread. Later submissions are refused. Blocks; never call it in a `done`.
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
            // The last owner may be a `done` on one of them; they end by themselves then.
            Some(threads) if threads.ids.contains(&std::thread::current().id()) => (),
            Some(threads) => drop(threads.commit.join()),
            None => self.committer.finish(),
        }
    }
}

impl Drop for Store {
    /// Commits what was submitted, but neither syncs it nor calls it a clean stop: to the next incarnation it is a crash.
    fn drop(&mut self) {
        self.end();
    }
}

/// Starts the commit thread, and those of the background I/O worker, which end with it.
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

/// Waits until `ready`, which is looked at again after every notification.
async fn wait_until(notify: &Notify, ready: impl Fn() -> bool + Send) {
    while !ready() {
        let notified = notify.notified();
        // It may have become so just before.
        if !ready() {
            notified.await;
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
