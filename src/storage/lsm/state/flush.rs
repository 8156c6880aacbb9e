//! Flushes full memtables to SSTables, one at a time, on a dedicated thread. A large one is split among several.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{EngineState, LoggedTable};
use crate::runtime::env::OwnedThread;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use crate::storage::lsm::wal;

/// The initial and maximum delay before a failed flush is retried.
const RETRY_PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// How often a newly opened engine checks whether the checkpoint callback has been set.
const CHECKPOINT_PAUSE: Duration = Duration::from_millis(10);

/// How often to check whether compaction has caught up.
const RUNS_PAUSE: Duration = Duration::from_millis(20);

/// A flush gets a thread for each this many bytes, up to [`THREADS_MAX`] and half of the cores.
const BYTES_PER_THREAD: u64 = 8 << 20;
const THREADS_MAX: usize = 4;

fn threads_for(bytes: u64) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).min((bytes / BYTES_PER_THREAD) as usize).clamp(1, THREADS_MAX)
}

fn run(state: &EngineState) {
    loop {
        let deferred_closes = std::mem::take(&mut *state.deferred_closes.lock());
        drop(deferred_closes);
        state.preallocated.fill();
        let Some(full) = state.next_full() else { return };
        let written = catch_unwind(AssertUnwindSafe(|| state.flush_memtable(&full)));
        if let Err(why) = written.unwrap_or_else(|_| Err("the flush panicked".to_owned())) {
            tracing::error!(why, "could not flush a memtable; its contents remain in the log; check this node's disk");
            state.fail(&why);
            return;
        }
        state.write_delay.lock().flush_finished(state.opened.elapsed());
    }
}

impl EngineState {
    /// Starts the flush thread. When it is stopped, it finishes the flush in progress. The other memtables remain in
    /// the log.
    pub(in crate::storage::lsm) fn start_flusher(self: &Arc<Self>) -> std::io::Result<OwnedThread> {
        let (state, stopped) = (self.clone(), self.clone());
        let stop = move || {
            stopped.closing.store(true, Ordering::Release);
            stopped.wake();
        };
        OwnedThread::spawn("flush", move || run(&state), stop)
    }

    /// Waits for the oldest full memtable. Returns `None` when the engine closes.
    fn next_full(&self) -> Option<Arc<LoggedTable>> {
        let mut waiting = self.waiting.lock();
        loop {
            if self.closing.load(Ordering::Acquire) {
                return None;
            }
            let deferred = self.tables.objects.is_behind();
            let oldest = self.memory.read().full.front().cloned();
            if oldest.is_some() {
                // Waiting for compaction counts towards the duration of the flush.
                self.write_delay.lock().begin(self.opened.elapsed());
            }
            match (oldest, deferred) {
                (Some(full), false) => return Some(full),
                (Some(_), true) => drop(self.changed.wait_for(&mut waiting, RUNS_PAUSE)),
                (None, _) => self.changed.wait(&mut waiting),
            }
        }
    }

    /// Saves the checkpoint for a memtable, waiting until the callback is set. Returns false if the engine is closing.
    fn save_checkpoint(&self, full: &LoggedTable) -> bool {
        let Some(checkpoint) = &self.checkpoint else { return true };
        let mut pause = RETRY_PAUSES.0;
        loop {
            let goes_on = match checkpoint.save(full.last) {
                Some(Ok(())) => return true,
                Some(Err(error)) => {
                    tracing::warn!(%error, "could not save a checkpoint; will retry, and memtables are not flushed \
                        until it succeeds; check this node's disk");
                    self.rest(&mut pause)
                }
                None => {
                    let mut short = CHECKPOINT_PAUSE;
                    self.rest(&mut short)
                }
            };
            if !goes_on {
                return false;
            }
        }
    }

    /// Waits before a retry, and doubles `pause`. Returns false if the engine is closing.
    fn rest(&self, pause: &mut Duration) -> bool {
        let mut waiting = self.waiting.lock();
        if !self.closing.load(Ordering::Acquire) {
            self.changed.wait_for(&mut waiting, *pause);
        }
        *pause = (*pause * 2).min(RETRY_PAUSES.1);
        !self.closing.load(Ordering::Acquire)
    }

    /// Runs a step of a flush. A failed attempt (no space, no file descriptors) adds nothing and is retried,
    /// since the data is still in memory and in the log. Returns false if the engine is closing.
    fn keep_trying(&self, step: impl Fn() -> Result<(), StorageError>) -> bool {
        let mut pause = RETRY_PAUSES.0;
        loop {
            let Err(error) = step() else {
                return true;
            };
            tracing::warn!(%error, pause_ms = pause.as_millis() as u64, "could not flush a memtable; will retry, and \
                writes will wait once memory is full; check this node's disk");
            if !self.rest(&mut pause) {
                return false;
            }
        }
    }

    /// Flushes a memtable, then drops it and deletes its log segments.
    fn flush_memtable(&self, full: &LoggedTable) -> Result<(), String> {
        // Blobs must be durable before an SSTable refers to them.
        self.doubt.confirm(self.blobs.sync()).map_err(|error| error.to_string())?;
        // Neither a record nor its note may survive a power failure without the other.
        let notes = self.derived.unspilled();
        if !notes.is_empty() {
            self.sync_log_after(None).map_err(|error| error.to_string())?;
        }
        let write_objects = || {
            let parts =
                self.memtable.of_table(full.number, threads_for(self.memtable.bytes().min(self.memtable_bytes)));
            // Compression takes two thirds of a flush, so one that has fallen behind leaves it to compaction.
            let compresses = self.memory.read().full.len() == 1;
            self.tables.objects.ingest_in_parallel(parts, |entry| (entry.key(), entry.value()), compresses)
        };
        if !self.save_checkpoint(full)
            || !self.keep_trying(|| self.derived.spill(&notes))
            || !self.keep_trying(write_objects)
        {
            return Ok(());
        }
        let failed = |error: StorageError| error.to_string();
        // Overwritten records were not flushed, and their replacements may exist only in later log segments.
        self.sync_log_after(full.segments.last()).map_err(|error| error.to_string())?;
        for space in [Keyspace::Hints, Keyspace::Meta] {
            let all = full.table.part(space, &[], None);
            self.tables.ingest(space, all.entries(), |entry| *entry).map_err(failed)?;
        }
        let forgotten = self.memory.write().full.pop_front();
        drop(forgotten);
        self.memtable.lend(self.tables.objects.borrowed_bytes());
        self.memtable.mark_flushed(full.number);
        self.wake();
        wal::delete(&self.log_folder, &full.segments).map_err(|error| error.to_string())?;
        self.values.delete(&full.segments).map_err(|error| error.to_string())?;
        self.count_log_bytes();
        Ok(())
    }

    /// Fsyncs the log segments that follow `last`, or all of them.
    fn sync_log_after(&self, last: Option<&u64>) -> std::io::Result<()> {
        let after = |number: &u64| last.is_none_or(|last| number > last);
        let numbers: Vec<u64> = {
            let memory = self.memory.read();
            let segments = memory.full.iter().flat_map(|full| &full.segments).chain(&memory.segments);
            segments.copied().filter(after).collect()
        };
        self.syncing.store(true, Ordering::Relaxed);
        let values = self.blobs.sync().and_then(|()| self.values.reopened(&numbers));
        let synced = values.and_then(|values| values.iter().try_for_each(|value| value.sync_data()));
        let sync = |number: &u64| wal::sync(&[wal::reopened(&self.log_folder, *number)?]);
        let synced = synced.and_then(|()| numbers.iter().try_for_each(sync));
        self.syncing.store(false, Ordering::Relaxed);
        self.doubt.confirm(synced)
    }
}
