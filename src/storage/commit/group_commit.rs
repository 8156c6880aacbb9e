//! Group commit: writes several submitted batches to the engine as one batch, and fsyncs it.
//!
//! # Contract
//! - For each touched key, the *newest* pending value is written, whichever batch touched the key. Changes to one key
//!   are therefore committed in edit order, however batches interleave. A batch that only read an uncommitted value
//!   completes after that value is in the engine, even if the batch that wrote it has not been submitted yet.
//! - If a group fails, its entries are removed from the pending writes. Every batch started before the failure fails
//!   too, because it may depend on a value that is now gone.
//! - Data committed by an earlier incarnation counts as durable only once this incarnation has fsynced it. Being
//!   readable does not prove that it is on disk.
//! - Every fsynced commit also writes its number and a running checksum to
//!   [`COMMIT_ID_KEY`](crate::storage::data_dir::commit_id::COMMIT_ID_KEY). After the fsync, the same commit id is
//!   written to a file outside the engine, so that data lost by the engine can be detected.

use foldhash::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use crate::runtime::env::Instant;

use super::io_worker::{IoDone, IoTask, IoWorker};
use super::pending_writes::{EntryId, Place, Version};
use super::queue::Submission;
use super::recovery::{OnReopened, Recovery};
use super::settings::{Committed, Fsync};
use super::shared::Shared;
use crate::storage::data_dir::commit_id::CommitId;
use crate::storage::engine::{Keyspace, Write};
use crate::storage::error::StorageError;

const SECOND: Duration = Duration::from_secs(1);

/// With `everysec`, commits wait for an fsync that takes longer than this. As in Redis, this bounds the data at risk.
const SYNC_PATIENCE: Duration = Duration::from_secs(2);

/// An fsync that takes this long causes a warning about a slow disk.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// A group that has been written and is waiting for its fsync.
struct Held {
    group: Vec<Submission>,
    next: CommitId,
    failures: u64,
    io_task: IoTask,
}

/// The state of group commit.
pub(super) struct GroupCommit {
    last: CommitId,
    group: u64,
    dirty: bool,
    synced_at: Instant,
    sync_failed: bool,
    /// How long the current group has waited for an fsync.
    waited: Duration,
    /// Whether the warning about a slow disk has been logged.
    is_slow: bool,
    /// The id of an fsynced commit that is not yet in the commit id file.
    unsaved: Option<CommitId>,
    held: Option<Held>,
    /// The running I/O task. `io_task_at` is the start time of the latest one.
    io_task: Option<IoTask>,
    io_task_at: Option<Instant>,
    writes: Vec<Write>,
    versions: Vec<Version>,
    places: HashMap<(Keyspace, Bytes), usize>,
    recovery: Recovery,
    io_worker: Arc<IoWorker>,
}

impl GroupCommit {
    /// Continues after batch `last`. `dirty` means that this batch may not be fsynced.
    pub(super) fn new(last: CommitId, dirty: bool, io_worker: Arc<IoWorker>) -> GroupCommit {
        let now = Instant::now();
        GroupCommit {
            last,
            group: 0,
            dirty,
            synced_at: now,
            sync_failed: false,
            waited: Duration::ZERO,
            is_slow: false,
            unsaved: None,
            held: None,
            io_task: None,
            io_task_at: None,
            writes: Vec::new(),
            versions: Vec::new(),
            places: HashMap::default(),
            recovery: Recovery::new(last),
            io_worker,
        }
    }

    /// Commits `group` as one engine batch, empties it and queues its outcomes. The caller must then call
    /// [`Outcomes::deliver`](super::outcomes::Outcomes::deliver).
    pub(super) fn commit(&mut self, shared: &Shared, group: &mut Vec<Submission>) {
        self.end_held(shared);
        self.gather(shared, group);
        let sync = shared.fsync() == Fsync::Always || group.iter().any(|submission| submission.sync);
        let failures = shared.counters.failures.load(Ordering::Acquire);
        let result = self.write(shared, sync);
        self.end(shared, group, failures, &result);
    }

    /// Writes a group of light submissions and hands its fsync to the I/O worker. Until [`GroupCommit::end_held`] is
    /// called, no outcome is reported and no other group may start.
    pub(super) fn begin(&mut self, shared: &Shared, group: &mut Vec<Submission>) {
        self.gather(shared, group);
        let failures = shared.counters.failures.load(Ordering::Acquire);
        let next = self.last.next(&self.writes);
        let begun = Instant::now();
        self.writes.push(next.write());
        if let Err(error) = self.enter(shared, false) {
            return self.end(shared, group, failures, &Err(error));
        }
        let io_task = IoTask { sync: Some(next), begun, awaited: true };
        self.held = Some(Held { group: std::mem::take(group), next, failures, io_task });
        self.io_worker.submit(shared, io_task);
    }

    /// Sets the callback that runs when the engine is reopened. Only the first call has an effect.
    pub(super) fn on_reopened(&mut self, callback: OnReopened) {
        self.recovery.on_reopened(callback);
    }

    /// Whether a group is waiting for its fsync.
    pub(super) fn holds_group(&self) -> bool {
        self.held.is_some()
    }

    /// Waits for the fsync of the held group, if there is one, and completes that group.
    pub(super) fn end_held(&mut self, shared: &Shared) {
        let Some(Held { mut group, next, failures, io_task }) = self.held.take() else { return };
        let result = self.io_worker.wait().synced;
        match &result {
            Ok(()) => self.entered(shared, next, io_task.begun, true),
            Err(error) => self.recovery.broke(shared, &self.writes, error),
        }
        self.end(shared, &mut group, failures, &result);
    }

    /// Completes a successful or failed group: removes its pending writes and queues its outcomes.
    fn end(&mut self, shared: &Shared, group: &mut Vec<Submission>, failures: u64, result: &Result<(), StorageError>) {
        if result.is_err() && !self.writes.is_empty() {
            // Count the loss before removing the entries, so that a reader that misses an entry sees the new count.
            shared.counters.losses.fetch_add(1, Ordering::Release);
        }
        self.versions.drain(..).for_each(|version| shared.pending_writes.remove(version));
        // Count the failure after removing the entries. Only a batch that started before this point can have seen them.
        if let Err(error) = result
            && !self.writes.is_empty()
            && shared.counters.failures.fetch_add(1, Ordering::Release) == 0
        {
            tracing::error!(%error, "a commit failed for the first time since this node started; its writes returned \
                an error, as will those of any later failed commit; check this node's disk");
        }
        if result.is_err() && self.writes.iter().any(|write| write.space == Keyspace::Objects) {
            shared.counters.object_failures.fetch_add(1, Ordering::Release);
        }
        self.writes.clear();
        let fsync_us = std::mem::take(&mut self.waited).as_micros() as u64;
        let committed = Committed { durable: !self.dirty, number: self.last.number, fsync_us };
        shared.counters.submissions.fetch_add(group.len() as u64, Ordering::Relaxed);
        let bytes = group.iter().map(|submission| submission.parts.bytes).sum();
        shared.counters.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
        shared.room.notify_waiters();
        shared.outcomes.add(group.drain(..).map(|submission| {
            let parts = submission.parts;
            shared.meta.end(&parts.meta);
            let overtaken = parts.failures_seen.is_some_and(|seen| seen != failures);
            let verdict = match (result, parts.refused) {
                (_, Some(refused)) => Err(refused),
                (Err(error), None) => Err(error.clone()),
                (Ok(()), None) if overtaken => Err(StorageError::Overtaken),
                (Ok(()), None) => Ok(committed),
            };
            (submission.done, verdict)
        }));
    }

    /// Collects the group's writes, one per key: first the objects, whose versions go into `versions`, then the hints
    /// and metadata.
    fn gather(&mut self, shared: &Shared, group: &[Submission]) {
        self.group += 1;
        let mut gone = Vec::new();
        let mut atomic_batches = shared.atomic_batches.lock();
        let touched = group.iter().flat_map(|submission| &submission.parts.touched);
        shared.reservations.wait(&mut atomic_batches, &shared.pending_writes, touched.clone());
        // The objects of a refused batch are pending writes too, and must be removed like any others.
        for entry_id in touched {
            self.take(shared, *entry_id, &mut gone);
        }
        // A group that includes part of an atomic batch must take all of it, which may pull in another atomic batch.
        let mut left = usize::MAX;
        while atomic_batches.len() < std::mem::replace(&mut left, atomic_batches.len()) {
            atomic_batches.retain(|entries| {
                let groups = || entries.iter().filter_map(|entry_id| shared.pending_writes.group_of(*entry_id));
                let overlaps = groups().any(|group| group == self.group);
                if overlaps {
                    entries.iter().for_each(|entry_id| self.take(shared, *entry_id, &mut gone));
                }
                !overlaps && groups().next().is_some()
            });
        }
        drop(atomic_batches);
        // Obsolete keys go last, so that their removal overrides any write to them. The record that made them obsolete
        // already contains that data.
        for key in gone {
            self.versions.extend(shared.pending_writes.version_of(&key));
            self.writes.push(Write::remove(Keyspace::Objects, &key));
        }
        let sound = group.iter().map(|submission| &submission.parts).filter(|parts| parts.refused.is_none());
        for other in sound.flat_map(|parts| &parts.meta) {
            let place = *self.places.entry((other.space, other.keyed.shared_key())).or_insert(self.writes.len());
            if place == self.writes.len() {
                self.writes.push(other.clone());
            } else {
                self.writes[place].clone_from(other);
            }
        }
        self.places.clear();
    }

    /// Adds the newest value of an entry to the group, and the keys that it makes obsolete to `gone`.
    fn take(&mut self, shared: &Shared, entry_id: EntryId, gone: &mut Vec<Bytes>) {
        let offered = Place { group: self.group, index: self.writes.len() };
        let Some(taken) = shared.pending_writes.take(entry_id, offered) else { return };
        if taken.index == self.writes.len() {
            self.writes.push(Write { space: Keyspace::Objects, keyed: taken.keyed });
            self.versions.push(taken.version);
        } else if self.versions[taken.index] == taken.version {
            return;
        } else {
            self.writes[taken.index].keyed = taken.keyed;
            self.versions[taken.index] = taken.version;
        }
        gone.extend(taken.gone);
    }

    fn write(&mut self, shared: &Shared, sync: bool) -> Result<(), StorageError> {
        if self.writes.is_empty() {
            return if sync { self.sync(shared) } else { Ok(()) };
        }
        let next = self.last.next(&self.writes);
        let (added, removed) = self.hints_changed(shared);
        let begun = Instant::now();
        // The commit id file only refers to fsynced batches, so other batches need not store their id.
        if sync {
            self.writes.push(next.write());
        }
        self.enter(shared, sync)?;
        shared.counters.hints_changed(added, removed);
        self.entered(shared, next, begun, sync);
        Ok(())
    }

    /// Commits the gathered writes to the engine, first waiting for any write stall to end.
    fn enter(&mut self, shared: &Shared, sync: bool) -> Result<(), StorageError> {
        if shared.broken.load(Ordering::Relaxed) {
            return Err(StorageError::Poisoned);
        }
        shared.stall.wait(&*shared.engine)?;
        shared.commit(&self.writes, sync).inspect_err(|error| self.recovery.broke(shared, &self.writes, error))
    }

    /// Records that the writes were committed as batch `next`. With `sync`, they include its commit id and are fsynced.
    fn entered(&mut self, shared: &Shared, next: CommitId, begun: Instant, sync: bool) {
        self.recovery.committed(self.writes.last());
        self.last = next;
        self.dirty = true;
        shared.counters.committed(next.number, (self.writes.len() - usize::from(sync)) as u64);
        if sync {
            let took = self.synced(shared, next, begun);
            self.waited += took;
            self.unsaved = Some(next);
        }
    }

    /// How many hints these writes add and remove. A hint that cannot be looked up counts as unchanged.
    fn hints_changed(&self, shared: &Shared) -> (u64, u64) {
        let hints = self.writes.iter().filter(|write| write.space == Keyspace::Hints);
        hints.fold((0, 0), |(added, removed), write| {
            let here = shared.engine.get(Keyspace::Hints, write.key()).map(|value| value.is_some());
            match (here, write.value().is_some()) {
                (Ok(false), true) => (added + 1, removed),
                (Ok(true), false) => (added, removed + 1),
                _ => (added, removed),
            }
        })
    }

    /// Makes all commits durable, unless they already are.
    pub(super) fn sync(&mut self, shared: &Shared) -> Result<(), StorageError> {
        if !self.dirty {
            return Ok(());
        }
        if shared.broken.load(Ordering::Relaxed) {
            return Err(StorageError::Poisoned);
        }
        let begun = Instant::now();
        // Record the time even if the attempt fails, so that it is retried only once a second.
        self.synced_at = begun;
        self.sync_failed = true;
        let commit_id = [self.last.write()];
        shared.commit(&commit_id, true).inspect_err(|error| self.recovery.broke(shared, &commit_id, error))?;
        let took = self.synced(shared, self.last, begun);
        self.waited += took;
        self.unsaved = Some(self.last);
        Ok(())
    }

    /// Records that all commits up to `commit_id` are fsynced. Returns the duration of the fsync.
    fn synced(&mut self, shared: &Shared, commit_id: CommitId, begun: Instant) -> Duration {
        if commit_id == self.last {
            self.dirty = false;
        }
        self.sync_failed = false;
        self.synced_at = begun;
        self.recovery.synced(commit_id);
        let took = begun.elapsed();
        if took < SLOW_SYNC && std::mem::take(&mut self.is_slow) {
            tracing::info!("the disk is no longer slow");
        }
        self.warn_if_slow(took);
        shared.counters.synced(commit_id.number, took);
        shared.synced.notify_waiters();
        took
    }

    /// Logs a warning for the first of a series of slow fsyncs.
    fn warn_if_slow(&mut self, took: Duration) {
        if took >= SLOW_SYNC && !std::mem::replace(&mut self.is_slow, true) {
            tracing::warn!(
                took_ms = took.as_millis() as u64,
                "the disk is slow: an fsync of the log takes more than a second, which delays writes; check what \
                 else uses this disk"
            );
        }
    }

    /// Does the periodic work: the `everysec` fsync, saving the commit id and checking the disk. Cheap if none is due.
    pub(super) fn upkeep(&mut self, shared: &Shared) {
        let now = Instant::now();
        self.take_io_done(shared);
        if let Some(IoTask { sync: Some(_), begun, .. }) = self.io_task {
            self.warn_if_slow(now - begun);
        }
        if self.io_task.is_some_and(|io_task| io_task.sync.is_some() && now - io_task.begun >= SYNC_PATIENCE) {
            self.end_io_task(shared);
            self.waited += now.elapsed();
        }
        if self.io_task.is_some() {
            return;
        }
        self.recover(shared, now);
        self.write_commit_id(shared);
        let sync =
            !shared.broken.load(Ordering::Relaxed) && self.sync_due_at(shared.fsync()).is_some_and(|due| due <= now);
        if sync || self.io_task_at.is_none_or(|begun| now - begun >= SECOND) {
            self.begin_io_task(shared, sync, now);
            self.take_io_done(shared);
        }
    }

    fn begin_io_task(&mut self, shared: &Shared, sync: bool, now: Instant) {
        self.io_task_at = Some(now);
        let mut io_task = IoTask { sync: None, begun: now, awaited: false };
        if sync {
            self.synced_at = now;
            match shared.commit(&[self.last.write()], false) {
                Ok(()) => io_task.sync = Some(self.last),
                Err(error) => self.sync_failed(shared, &error),
            }
        }
        self.io_task = Some(io_task);
        self.io_worker.submit(shared, io_task);
    }

    /// Handles the result of the I/O task, if it has finished.
    fn take_io_done(&mut self, shared: &Shared) {
        if let Some(done) = self.io_worker.done() {
            self.io_task_ended(shared, done);
        }
    }

    /// Waits for the running I/O task, if there is one, and handles its result.
    pub(super) fn end_io_task(&mut self, shared: &Shared) {
        if self.io_task.is_some() {
            self.io_task_ended(shared, self.io_worker.wait());
        }
    }

    fn io_task_ended(&mut self, shared: &Shared, IoDone { io_task, synced }: IoDone) {
        self.io_task = None;
        match (io_task.sync, synced) {
            (Some(commit_id), Ok(())) => drop(self.synced(shared, commit_id, io_task.begun)),
            (Some(_), Err(error)) => self.sync_failed(shared, &error),
            (None, _) => {}
        }
    }

    fn sync_failed(&mut self, shared: &Shared, error: &StorageError) {
        self.recovery.broke(shared, &[self.last.write()], error);
        shared.counters.sync_failures.fetch_add(1, Ordering::Relaxed);
        if !std::mem::replace(&mut self.sync_failed, true) {
            tracing::error!(%error, "could not fsync the log; will retry every second; check this node's disk");
        }
    }

    /// Reopens a failed engine when a retry is due, and confirms with an fsync that it accepts writes.
    fn recover(&mut self, shared: &Shared, now: Instant) {
        let Some(found) = self.recovery.try_again(shared, self.last, now) else { return };
        self.last = found;
        match shared.commit(&[found.write()], true) {
            Ok(()) => {
                self.synced(shared, found, now);
                self.unsaved = Some(found);
                self.recovery.ended(shared);
            }
            Err(error) => self.recovery.failed_again(&error),
        }
    }

    /// Runs the final fsync and saves the commit id. With `clean`, it also records a clean stop.
    pub(super) fn finish(&mut self, shared: &Shared, clean: bool) {
        if let Err(error) = self.sync(shared) {
            tracing::error!(%error, "the final fsync failed, so this does not count as a clean stop; check this \
                node's disk");
            // This is the last chance to save data that exists only in memory.
            if let Err(error) = shared.engine.secure() {
                tracing::error!(%error, "writes committed before the disk failed may be missing from it; only their \
                    replicas on other nodes are safe; check this node's disk");
            }
            return;
        }
        let Some(data_dir) = &shared.data_dir else { return };
        // Save only an id that this incarnation fsynced. If the commit id file was ahead of the engine at startup, it
        // must stay ahead, so that the next start also detects the missing data.
        let marked = self.unsaved.take().map_or(Ok(()), |commit_id| data_dir.write_commit_id(commit_id));
        let synced = marked.and_then(|()| data_dir.sync_commit_id());
        // If this incarnation lost writes, the next start must retire its actors, as it would after a crash. A start
        // retires actors only after an unclean stop, so do not record a clean one.
        let clean = clean && shared.counters.losses.load(Ordering::Acquire) == 0;
        let noted = if clean { synced.and_then(|()| data_dir.write_clean(self.last.number)) } else { synced };
        if let Err(error) = noted {
            tracing::warn!(%error, "could not record the clean stop; the next start will treat it as a crash; check \
                this node's disk");
        }
    }

    /// Writes the commit id file right after an fsync. An I/O task fsyncs the file later, which is safe because the
    /// file may lag behind the engine.
    pub(super) fn write_commit_id(&mut self, shared: &Shared) {
        let Some(data_dir) = &shared.data_dir else { return };
        if let Some(commit_id) = self.unsaved.take()
            && let Err(error) = data_dir.write_commit_id(commit_id)
        {
            tracing::warn!(%error, "could not write the commit id; will retry at the next fsync; check this node's \
                disk");
        }
    }

    fn sync_due_at(&self, fsync: Fsync) -> Option<Instant> {
        match fsync {
            _ if !self.dirty => None,
            Fsync::Always if !self.sync_failed => Some(self.synced_at),
            Fsync::Always | Fsync::EverySec => Some(self.synced_at + SECOND),
            Fsync::No => None,
        }
    }

    /// Whether no background fsync is running that could block a commit.
    pub(super) fn is_undisturbed(&self) -> bool {
        self.io_task.is_none_or(|io_task| io_task.sync.is_none())
    }

    /// Whether an I/O thread is available to fsync a group.
    pub(super) fn can_begin(&self) -> bool {
        self.io_task.is_none() && self.io_worker.has_threads()
    }

    /// Returns when [`GroupCommit::upkeep`] is next due, or `None` if it can wait for a commit or the end of the I/O
    /// task.
    pub(super) fn wake_at(&self, shared: &Shared) -> Option<Instant> {
        if self.io_task.is_some() {
            return None;
        }
        let look = shared.data_dir.as_ref().map(|_| self.io_task_at.map_or_else(Instant::now, |begun| begun + SECOND));
        let sync = self.sync_due_at(shared.fsync()).filter(|_| !shared.broken.load(Ordering::Relaxed));
        [sync, look, self.recovery.due()].into_iter().flatten().min()
    }
}
