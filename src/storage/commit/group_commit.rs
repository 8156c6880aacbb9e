//! Group commit: writes several submitted batches to the engine as one batch, and schedules the fsyncs.
//!
//! # Contract
//! - For each touched key, the *newest* pending value is written, whichever batch touched the key. Changes to one key
//!   are therefore committed in edit order, however batches interleave. A batch that only read an uncommitted value
//!   completes after that value is in the engine, even if the batch that wrote it has not been submitted yet.
//! - If a group fails, its entries are removed from the pending writes. Every batch started before the failure fails
//!   too, because it may depend on a value that is now gone.
//! - An fsync covers the groups that were written before it started. Later groups are written meanwhile, and only the
//!   batches that need an fsync [wait](FsyncWaiters) for one. With [`Fsync::Always`], all but background batches do.
//! - Up to [`FSYNCS_MAX`] fsyncs run at once, so a batch that just misses one need not wait for it to end. They complete
//!   in order, and all that were running beside a failed one count as failed.
//! - Data committed by an earlier incarnation counts as durable only once this incarnation has fsynced it. Being
//!   readable does not prove that it is on disk.
//! - Every fsynced commit also writes its number and a running checksum to
//!   [`COMMIT_ID_KEY`](crate::storage::data_dir::commit_id::COMMIT_ID_KEY). After the fsync, the same commit id is
//!   written to a file outside the engine, so that data lost by the engine can be detected.

use foldhash::HashMap;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use crate::runtime::env::Instant;

use super::io_worker::{self, FsyncTask, IoWorker, Starter};
use super::pending_writes::{EntryId, Place, Version};
use super::queue::{Completion, Parts, Submission};
use super::recovery::Recovery;
use super::settings::{Committed, Fsync};
use super::shared::Shared;
use super::unsynced::{Marks, NotSynced};
use crate::storage::data_dir::commit_id::CommitId;
use crate::storage::derived::{JOURNAL_KEY, last_number, note};
use crate::storage::engine::{FSYNCS_MAX, Keyspace, Write};
use crate::storage::error::StorageError;

const SECOND: Duration = Duration::from_secs(1);

/// All commits wait for an fsync that takes longer than this. As in Redis, this bounds the data at risk.
const SYNC_PATIENCE: Duration = Duration::from_secs(2);

/// An fsync that takes this long causes a warning about a slow disk.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// An [unhurried](super::batch::Batch::unhurried) batch delays its fsync by half the duration of the last one, but at
/// most by this.
const SYNC_DELAY_MAX: Duration = Duration::from_millis(200);

/// A shorter pause between the starts of two fsyncs is not worth waking the commit thread.
const SPACING_MIN: Duration = Duration::from_millis(1);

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
    /// How long the latest fsync has taken.
    sync_time: Duration,
    /// Whether the last group has written its commit id, which the next fsync then need not do.
    has_logged_id: bool,
    waiters: FsyncWaiters,
    /// Makes the waiting batches wait longer, which is how a simulated fsync takes time.
    pub(super) defers_fsyncs: bool,
    /// The marks of the batches that are in the log but not durable, each with the number of its engine batch.
    marks: VecDeque<(u64, Marks)>,
    /// The fsyncs that the I/O worker is running, oldest first.
    running: VecDeque<FsyncTask>,
    /// How many of the oldest ones were running when an earlier one failed. Their results are ignored.
    doomed: usize,
    /// When the I/O worker's periodic work is next due.
    upkeep_at: Instant,
    writes: Vec<Write>,
    versions: Vec<Version>,
    /// The notes for the next commit.
    notes: Vec<u8>,
    places: HashMap<(Keyspace, Bytes), usize>,
    pub recovery: Recovery,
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
            sync_time: Duration::ZERO,
            has_logged_id: false,
            defers_fsyncs: false,
            waiters: FsyncWaiters::default(),
            marks: VecDeque::new(),
            running: VecDeque::new(),
            doomed: 0,
            upkeep_at: now,
            writes: Vec::new(),
            versions: Vec::new(),
            notes: Vec::new(),
            places: HashMap::default(),
            recovery: Recovery::new(last),
            io_worker,
        }
    }

    /// Commits `group` as one engine batch, empties it, and queues the outcomes that need not wait for an fsync. The
    /// caller must then call [`Outcomes::deliver`](super::queue::Outcomes::deliver).
    pub(super) fn commit(&mut self, shared: &Shared, group: &mut Vec<Submission>, starter: Starter) {
        self.gather(shared, group);
        if shared.fsync() == Fsync::Always {
            for submission in group.iter_mut().filter(|submission| !submission.parts.is_background) {
                (submission.sync, submission.parts.fsync_delay_ms) = (true, None);
            }
        }
        let sync = group.iter().any(|submission| submission.sync);
        let failures = shared.counters.failures.load(Ordering::Acquire);
        let result = self.write(shared, sync);
        self.end(shared, group, failures, &result);
        if sync && starter == Starter::CommitThread {
            // The inline committer's thread may be blocked on one of these batches, and could not complete it.
            self.io_worker.wake_commit_thread_for_fsyncs();
            self.end_fsyncs(shared);
        }
        if sync {
            self.serve_waiters(shared, starter);
        }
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
        if !self.notes.is_empty() {
            self.notes = note(last_number(&self.notes), &[]).into_vec();
        }
        let fsync_us = std::mem::take(&mut self.waited).as_micros() as u64;
        let committed = Committed { durable: !self.dirty, number: self.last.number, fsync_us };
        // The marks of a failed group are dropped with it, because its changes are no longer visible.
        for marks in group.iter_mut().filter(|_| result.is_ok()).filter_map(|one| one.parts.marks.take()) {
            match committed.durable {
                true => marks.end(Ok(())),
                false => self.marks.push_back((committed.number, marks)),
            }
        }
        shared.counters.submissions.fetch_add(group.len() as u64, Ordering::Relaxed);
        let is_overtaken = |parts: &Parts| parts.failures_seen.is_some_and(|seen| seen != failures);
        let waits = |Submission { sync, parts, .. }: &mut Submission| {
            *sync && !committed.durable && result.is_ok() && parts.refused.is_none() && !is_overtaken(parts)
        };
        let mut now = None;
        for Submission { parts, done, .. } in group.extract_if(.., waits) {
            shared.meta.end(&parts.meta);
            let since = *now.get_or_insert_with(Instant::now);
            let least_ms = parts.fsync_delay_ms.filter(|_| self.io_worker.has_threads);
            let due = least_ms.map_or(since, |ms| {
                since + (self.sync_time / 2).min(SYNC_DELAY_MAX).max(Duration::from_millis(ms.into()))
            });
            self.waiters.0.push_back(Waiter { number: committed.number, bytes: parts.bytes, since, due, done });
        }
        shared.dequeued(group.iter().map(|submission| submission.parts.bytes).sum());
        shared.outcomes.add(group.drain(..).map(|submission| {
            let parts = submission.parts;
            shared.meta.end(&parts.meta);
            let overtaken = is_overtaken(&parts);
            let verdict = match (result, parts.refused.map(|error| *error)) {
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
            if let Some((version, notes)) = shared.pending_writes.take_obsolete(&key) {
                self.versions.push(version);
                self.notes.extend_from_slice(&notes);
            }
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
        self.notes.extend_from_slice(&taken.notes);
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

    /// Appends the gathered writes to the log, first waiting for any write stall to end. `sync` says that an fsync
    /// will follow.
    fn write(&mut self, shared: &Shared, sync: bool) -> Result<(), StorageError> {
        if self.writes.is_empty() {
            return Ok(());
        }
        if shared.broken.load(Ordering::Relaxed) {
            return Err(StorageError::Poisoned);
        }
        let (next, keys) = (self.last.next(&self.writes), self.writes.len() as u64);
        let (added, removed) = self.hints_changed(shared);
        if !self.notes.is_empty() {
            // Recovery reads the last write back, which is impossible for the journal.
            self.writes.insert(self.writes.len() - 1, Write::put(Keyspace::Meta, JOURNAL_KEY, &self.notes));
        }
        // The commit id file only refers to fsynced batches, so other batches need not store their id.
        if sync {
            self.writes.push(next.write());
        }
        shared.stall.wait(&*shared.engine)?;
        shared.commit(&self.writes, false).inspect_err(|error| self.recovery.broke(shared, &self.writes, error))?;
        self.notes.clear();
        shared.counters.hints_changed(added, removed);
        self.recovery.committed(self.writes.last());
        (self.last, self.dirty, self.has_logged_id) = (next, true, sync);
        shared.counters.committed(next.number, keys);
        Ok(())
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

    /// When an fsync has to start for the batches that no running one covers. `None` if there are none, or if the next
    /// fsync has to wait for a running one.
    fn waiters_due(&self) -> Option<Instant> {
        let may_start = self.running.len() < FSYNCS_MAX && self.doomed == 0;
        let due = self.waiters.due(self.running.back().map(|task| task.commit_id.number)).filter(|_| may_start)?;
        // If a burst took all threads at once, the batches just after it would wait for two whole fsyncs.
        let spacing = (self.sync_time / FSYNCS_MAX as u32).min(SYNC_DELAY_MAX);
        let latest = self.running.get(FSYNCS_MAX - 2).filter(|_| spacing >= SPACING_MIN);
        Some(latest.map_or(due, |latest| due.max(latest.begun + spacing)))
    }

    /// Starts an fsync if a waiting batch is due.
    pub(super) fn serve_waiters(&mut self, shared: &Shared, starter: Starter) {
        let is_due = |due: Instant| match shared.broken.load(Ordering::Relaxed) {
            // No fsync can start, so all batches fail. Those of the running ones may still succeed.
            true => self.running.is_empty(),
            false => due <= Instant::now(),
        };
        if self.waiters_due().is_some_and(is_due) && !self.defers_fsyncs {
            self.start_fsync(shared, starter);
        }
    }

    /// Starts an fsync of all commits. Its failure is reported to the waiting batches.
    fn start_fsync(&mut self, shared: &Shared, starter: Starter) {
        if !self.io_worker.has_threads {
            let _ = self.fsync_here(shared, starter);
        } else if let Ok(task) = self.prepare_fsync(shared, starter) {
            self.running.push_back(task);
            self.io_worker.start_fsync(task, &shared.fsyncs);
        }
    }

    fn fsync_here(&mut self, shared: &Shared, starter: Starter) -> Result<(), StorageError> {
        let task = self.prepare_fsync(shared, starter)?;
        let result = shared.fsyncs.during(|| task.run(shared));
        self.fsync_ended(shared, task, &result);
        result
    }

    /// Makes sure that the log ends with the last commit id.
    fn prepare_fsync(&mut self, shared: &Shared, starter: Starter) -> Result<FsyncTask, StorageError> {
        if shared.broken.load(Ordering::Relaxed) {
            self.fail_waiters(shared, &StorageError::Poisoned);
            return Err(StorageError::Poisoned);
        }
        // Record the time even if the attempt fails, so that it is retried only once a second.
        self.synced_at = Instant::now();
        if !std::mem::take(&mut self.has_logged_id) {
            shared.commit(&[self.last.write()], false).inspect_err(|error| self.sync_failed(shared, error))?;
        }
        Ok(FsyncTask { commit_id: self.last, begun: self.synced_at, starter })
    }

    /// Handles the result of the oldest running fsync, and returns whether it had one. With `waits`, it blocks until then.
    fn end_fsync(&mut self, shared: &Shared, waits: bool) -> bool {
        let Some(&task) = self.running.front() else { return false };
        let Some(result) = self.io_worker.fsync_result(waits) else { return false };
        self.running.pop_front();
        match self.doomed {
            0 => self.fsync_ended(shared, task, &result),
            _ => self.doomed -= 1,
        }
        true
    }

    /// Handles the results of the fsyncs that have finished, and returns whether there were any.
    pub(super) fn end_fsyncs(&mut self, shared: &Shared) -> bool {
        let running = self.running.len();
        while self.end_fsync(shared, false) {}
        self.running.len() < running
    }

    /// Blocks until no fsync is running and no batch is waiting for one.
    pub(super) fn drain(&mut self, shared: &Shared) {
        while self.end_fsync(shared, true) {}
        if self.waiters_due().is_some() {
            // The waiting batches receive any error.
            let _ = self.fsync_here(shared, Starter::CommitThread);
        }
    }

    fn fsync_ended(&mut self, shared: &Shared, task: FsyncTask, result: &Result<(), StorageError>) {
        match result {
            Ok(()) => self.synced(shared, task.commit_id, task.begun),
            Err(error) => self.sync_failed(shared, error),
        }
        if task.starter == Starter::Timer {
            // The commit id file follows at once.
            self.upkeep_at = task.begun;
        }
    }

    /// Records that all commits up to `commit_id` are fsynced, and queues the outcomes that have waited for that.
    fn synced(&mut self, shared: &Shared, commit_id: CommitId, begun: Instant) {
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
        self.sync_time = took;
        let durable = self.marks.partition_point(|(number, _)| *number <= commit_id.number);
        self.marks.drain(..durable).for_each(|(_, marks)| marks.end(Ok(())));
        self.waiters.complete(shared, commit_id.number);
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

    /// Does the timed work: the fsyncs that are due, reopening the engine and checking the disk. Cheap if none is due.
    pub(super) fn upkeep(&mut self, shared: &Shared) {
        let now = Instant::now();
        self.end_fsyncs(shared);
        if let Some(&FsyncTask { begun, .. }) = self.running.front() {
            self.warn_if_slow(now - begun);
            if now - begun >= SYNC_PATIENCE {
                self.end_fsync(shared, true);
                self.waited += now.elapsed();
            }
        }
        // This comes before a reopen, which may lose the batches that a failed engine has left waiting.
        self.serve_waiters(shared, Starter::CommitThread);
        if self.running.is_empty() {
            self.recover(shared, now);
            if self.sync_due_at(shared).is_some_and(|due| due <= now) {
                self.start_fsync(shared, Starter::Timer);
            }
        }
        if self.upkeep_due_at().is_some_and(|due| due <= now) {
            self.upkeep_at = now + SECOND;
            self.io_worker.start_upkeep(shared);
        }
    }

    fn sync_failed(&mut self, shared: &Shared, error: &StorageError) {
        self.recovery.broke(shared, &[self.last.write()], error);
        self.fail_waiters(shared, error);
        self.doomed = self.running.len();
        shared.counters.sync_failures.fetch_add(1, Ordering::Relaxed);
        if !std::mem::replace(&mut self.sync_failed, true) {
            tracing::error!(%error, "could not fsync the log; will retry every second; check this node's disk");
        }
    }

    /// Fails the batches that wait for an fsync, and their readers.
    fn fail_waiters(&mut self, shared: &Shared, error: &StorageError) {
        self.marks.iter().for_each(|(_, marks)| marks.end(Err(NotSynced)));
        self.waiters.fail(shared, error);
    }

    /// Reopens a failed engine when a retry is due, and confirms with an fsync that it accepts writes.
    fn recover(&mut self, shared: &Shared, now: Instant) {
        let Some(found) = self.recovery.try_again(shared, self.last, now) else { return };
        (self.last, self.has_logged_id) = (found, false);
        match shared.commit(&[found.write()], true) {
            Ok(()) => {
                io_worker::save_commit_id(shared, found);
                self.synced(shared, found, now);
                self.recovery.ended(shared);
            }
            Err(error) => self.recovery.failed_again(&error),
        }
    }

    /// Runs the final fsync and saves the commit id. With `clean`, it also records a clean stop.
    pub(super) fn finish(&mut self, shared: &Shared, clean: bool) {
        if self.dirty
            && let Err(error) = self.fsync_here(shared, Starter::CommitThread)
        {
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
        let synced = data_dir.sync_commit_id();
        // If this incarnation lost writes, the next start must retire its actors, as it would after a crash. A start
        // retires actors only after an unclean stop, so do not record a clean one.
        let clean = clean && shared.counters.losses.load(Ordering::Acquire) == 0;
        let noted = if clean { synced.and_then(|()| data_dir.write_clean(self.last.number)) } else { synced };
        if let Err(error) = noted {
            tracing::warn!(%error, "could not record the clean stop; the next start will treat it as a crash; check \
                this node's disk");
        }
    }

    /// When the commits for which no batch is waiting have to be fsynced.
    fn sync_due_at(&self, shared: &Shared) -> Option<Instant> {
        match shared.fsync() {
            _ if !self.dirty || shared.broken.load(Ordering::Relaxed) => None,
            // A reader may wait for a batch whose submitter does not, because it has failed or the mode has changed.
            _ if !self.marks.is_empty() && !self.sync_failed => Some(self.synced_at),
            Fsync::Always | Fsync::EverySec => Some(self.synced_at + SECOND),
            Fsync::No => None,
        }
    }

    /// When the I/O worker's periodic work is due, unless it is going to follow the running fsync.
    fn upkeep_due_at(&self) -> Option<Instant> {
        self.running.iter().all(|task| task.starter != Starter::Timer).then_some(self.upkeep_at)
    }

    /// Whether a failure has left work that no fsync is going to wake the commit thread for.
    pub(super) fn needs_commit_thread(&self, shared: &Shared) -> bool {
        self.running.is_empty() && (!self.marks.is_empty() || shared.broken.load(Ordering::Relaxed))
    }

    /// Drops the batches that wait for an fsync without notifying them, as the end of a simulated process does.
    pub(super) fn forget_waiters(&mut self) {
        self.waiters.0.drain(..).for_each(|waiter| waiter.done.forget());
    }

    pub(super) fn has_running_fsync(&self) -> bool {
        !self.running.is_empty()
    }

    /// Returns when [`GroupCommit::upkeep`] is next due, or `None` if it can wait for a commit or the end of the
    /// running fsync.
    pub(super) fn wake_at(&self, shared: &Shared) -> Option<Instant> {
        let upkeep = self.upkeep_due_at().filter(|_| shared.data_dir.is_some());
        if self.has_running_fsync() {
            let waiters = self.waiters_due().filter(|_| !shared.broken.load(Ordering::Relaxed));
            return waiters.into_iter().chain(upkeep).min();
        }
        [self.waiters_due(), self.sync_due_at(shared), upkeep, self.recovery.due()].into_iter().flatten().min()
    }
}

/// A batch that waits for an fsync.
struct Waiter {
    /// The engine batch that has to be durable.
    number: u64,
    bytes: u64,
    since: Instant,
    /// When an fsync has to start for this batch.
    due: Instant,
    done: Completion,
}

/// The batches that are in the log, but whose outcomes wait for an fsync, in the order of the log. Their bytes still
/// count as queued, which bounds their number.
#[derive(Default)]
struct FsyncWaiters(VecDeque<Waiter>);

impl FsyncWaiters {
    /// When an fsync has to start for the batches after engine batch `covered`, or `None` if none is waiting.
    fn due(&self, covered: Option<u64>) -> Option<Instant> {
        let uncovered = self.0.iter().rev().take_while(|waiter| Some(waiter.number) > covered);
        uncovered.map(|waiter| waiter.due).min()
    }

    /// Queues the outcomes of the batches up to engine batch `number`, which is now durable.
    fn complete(&mut self, shared: &Shared, number: u64) {
        let (count, now) = (self.0.partition_point(|waiter| waiter.number <= number), Instant::now());
        self.release(shared, count, |waiter| {
            Ok(Committed { durable: true, number: waiter.number, fsync_us: (now - waiter.since).as_micros() as u64 })
        });
    }

    /// Fails all batches. That includes those written during a failed fsync, because the log may have a gap before them.
    fn fail(&mut self, shared: &Shared, error: &StorageError) {
        if self.0.iter().any(|waiter| waiter.bytes > 0) {
            shared.counters.losses.fetch_add(1, Ordering::Release);
            shared.counters.failures.fetch_add(1, Ordering::Release);
        }
        // The writes are readable, so the error must not claim that nothing has changed.
        self.release(shared, self.0.len(), |waiter| match error.is_in_doubt() || waiter.bytes == 0 {
            true => Err(error.clone()),
            false => Err(StorageError::Write { why: "the log could not be fsynced".to_owned() }),
        });
    }

    fn release(&mut self, shared: &Shared, count: usize, outcome: impl Fn(&Waiter) -> Result<Committed, StorageError>) {
        shared.dequeued(self.0.range(..count).map(|waiter| waiter.bytes).sum());
        shared.outcomes.add(self.0.drain(..count).map(|waiter| {
            let outcome = outcome(&waiter);
            (waiter.done, outcome)
        }));
    }
}
