//! The compaction thread: merges runs, one partition at a time, for as long as the tree is open.
//!
//! # Contract
//! - The thread exits only when the tree closes. A merge that fails (no disk space, no file descriptors, a damaged
//!   block or a panic) changes nothing: its output is deleted, and its partition is skipped for a while. A damaged
//!   table is [replaced](super::salvage) in the meantime, so the next attempt succeeds.
//! - If the disk has too little space for a merge's largest possible output, the partition is split until one part
//!   fits, so a nearly full disk slows compaction down. If a part cannot be split further, the thread merges as many of
//!   its newest runs as fit.
//! - While paused by an operator, the thread merges only partitions with enough runs that writes would soon stall. The
//!   rate limit does not apply to those partitions either.
//! - A full compaction visits each partition once, even during a pause. If a partition's merge fails, it continues with
//!   the next partition. It is requested when much of the data is garbage, so it tries a merge even if the input would
//!   not fit on the disk, and splits the partition only if the output turns out too large.
//! - When the [`Compactor`] is dropped, a merge in progress is abandoned within a thousand entries.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::MutexGuard;

use super::merge::Merge;
use super::policy::{self, RunSize};
use super::table::{Entries, Tier};
use super::tree::{RUNS_PAUSED_MAX, RunWriter, SsTables};
use super::version::{Partition, Run, Version};

/// The initial and maximum delay before a failed merge is retried.
const PAUSES: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));

/// How often to retry deleting obsolete files that are still being read.
const ROUND: Duration = Duration::from_millis(200);

/// How often an idle thread checks for work.
const IDLE: Duration = Duration::from_secs(10);

/// The disk space that a merge leaves free. A full compaction may use half of it, because nothing else could free space.
const SPARE_BYTES: u64 = 32 << 20;

/// A run is small if it has less than `1 / SMALL_SHARE` of its partition's bytes.
const SMALL_SHARE: u64 = 16;

/// A run that would need more tables than this gets larger ones, because every flush rewrites the list of all tables.
const RUN_TABLES: u64 = 16;

/// Tables grow only to this size, because a nearly full disk must still have room to rewrite one.
const GROWN_TABLE_BYTES_MAX: u64 = 64 << 20;

/// The number of entries between checks for whether a merge must stop.
const ENTRIES_PER_CHECK: u64 = 1000;

/// How often a throttled merge checks whether to continue or stop.
const NAP: Duration = Duration::from_millis(20);

/// Returns the free bytes on the tables' file system, or `None` if they are unknown.
pub(in crate::storage) type FreeBytes = Box<dyn Fn() -> Option<u64> + Send>;

/// Owns the compaction thread, and stops it when dropped.
pub(in crate::storage) struct Compactor {
    tree: Arc<SsTables>,
    thread: Option<JoinHandle<()>>,
}

impl Compactor {
    pub(in crate::storage) fn start(tree: Arc<SsTables>, free_bytes: FreeBytes) -> std::io::Result<Compactor> {
        let mut worker = Worker { tree: tree.clone(), free_bytes, failed: HashMap::new() };
        let thread = std::thread::Builder::new().name("compact".into()).spawn(move || worker.run())?;
        Ok(Compactor { tree, thread: Some(thread) })
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.tree.closing.store(true, Ordering::Release);
        self.tree.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A unit of compaction work.
enum Job {
    /// Merge the newest runs of a partition.
    Merge { partition: usize, runs: usize },
    /// Merge all runs of a partition, as part of a full compaction.
    Sweep { partition: usize },
    /// Cut a partition in two.
    Split { partition: usize },
}

/// The reason why a merge did not finish.
#[derive(Debug, thiserror::Error)]
enum Failed {
    #[error("{0}")]
    Table(#[from] lsm_tree::Error),
    #[error("{0}")]
    Exchange(#[from] crate::storage::error::StorageError),
    #[error("the disk does not have enough space for its output")]
    NoSpace,
    #[error("it panicked")]
    Panicked,
    #[error("the tree is closing, or a repair is waiting")]
    Interrupted,
}

struct Worker {
    tree: Arc<SsTables>,
    free_bytes: FreeBytes,
    /// The retry time and current backoff of each partition whose merge failed, by its first key.
    failed: HashMap<Bytes, (Instant, Duration)>,
}

impl Worker {
    fn run(&mut self) {
        let tree = self.tree.clone();
        while !self.tree.closing.load(Ordering::Acquire) {
            let merging = tree.merging.lock();
            let version = self.tree.current();
            match self.choose(&version) {
                Some(job) => {
                    self.work(&version, job);
                    MutexGuard::unlock_fair(merging);
                    drop(version);
                    self.tree.remove_obsolete();
                }
                None => {
                    drop((version, merging));
                    self.rest();
                }
            }
        }
    }

    /// Sleeps until the tree changes, a failed merge can be retried, or it is time to poll again.
    fn rest(&self) {
        let pause = if self.tree.remove_obsolete() > 0 { ROUND } else { IDLE };
        // A retry time stays in the past if its partition no longer needs a merge.
        let again = self.failed.values().filter_map(|(at, _)| at.checked_duration_since(Instant::now())).min();
        let mut waiting = self.tree.waiting.lock();
        let is_due = || {
            let version = self.tree.current();
            self.choose(&version).is_some()
        };
        if !self.tree.closing.load(Ordering::Acquire) && !is_due() {
            self.tree.changed.wait_for(&mut waiting, again.map_or(pause, |again| pause.min(again)));
        }
    }

    /// Chooses the most urgent job, preferring the partition with the most runs.
    fn choose(&self, version: &Version) -> Option<Job> {
        let now = Instant::now();
        let is_paused = self.tree.is_paused.load(Ordering::Relaxed);
        let rests = |partition: &Partition| {
            (is_paused && partition.runs.len() <= RUNS_PAUSED_MAX) || self.has_failed(partition, now)
        };
        let mut due: Vec<(usize, usize, usize)> = Vec::new();
        for (at, partition) in version.partitions.iter().enumerate() {
            let sizes: Vec<RunSize> = partition.runs.iter().map(|run| run.size).collect();
            due.extend(policy::choose(&partition.from, &sizes).map(|runs| (sizes.len(), at, runs)));
        }
        let able = due.iter().filter(|(_, at, _)| !rests(&version.partitions[*at])).max();
        if let Some(&(_, partition, runs)) = able {
            return Some(Job::Merge { partition, runs });
        }
        let is_due = |partition: &Partition| {
            partition.bytes() > self.tree.settings.partition_bytes && !self.has_failed(partition, now)
        };
        let may_split = !is_paused && version.partitions.len() < self.tree.settings.partitions_max;
        let largest = version.partitions.iter().enumerate().filter(|(_, partition)| may_split && is_due(partition));
        let splits = largest.filter(|(at, partition)| partition.split(version.end_of(*at)).is_some());
        let largest = splits.max_by_key(|(_, partition)| partition.bytes());
        let sweep = || self.tree.sweep.lock().as_ref().map(|from| Job::Sweep { partition: version.partition_of(from) });
        largest.map(|(partition, _)| Job::Split { partition }).or_else(sweep)
    }

    /// Whether the partition is backing off after a failed merge or split.
    fn has_failed(&self, partition: &Partition, now: Instant) -> bool {
        self.failed.get(&partition.from).is_some_and(|(at, _)| *at > now)
    }

    fn work(&mut self, version: &Version, job: Job) {
        let (partition, done) = match job {
            Job::Sweep { partition } => (partition, self.sweep(version, partition)),
            Job::Split { partition } => (partition, self.split(version, partition)),
            Job::Merge { partition, runs } => (partition, self.merge(version, partition, runs)),
        };
        let from = &version.partitions[partition].from;
        match done {
            Ok(()) => {
                self.failed.remove(from);
                self.tree.stuck.lock().remove(from);
            }
            Err(Failed::Interrupted) => {}
            Err(error) => {
                let pause = self.failed.get(from).map_or(PAUSES.0, |(_, pause)| (*pause * 2).min(PAUSES.1));
                self.failed.insert(from.clone(), (Instant::now() + pause, pause));
                self.tree.stuck.lock().insert(from.clone());
                self.tree.counters.failures.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(%error, pause_ms = pause.as_millis() as u64, "a compaction failed; will retry; reads \
                    and writes continue; check this node's disk if it keeps failing");
            }
        }
    }

    fn split(&self, version: &Version, partition: usize) -> Result<(), Failed> {
        let from = &version.partitions[partition].from;
        Ok(self.tree.exchange(|now| {
            let at = now.partition_of(from);
            match now.partitions[at].split(now.end_of(at)) {
                Some(parts) => now.with_partitions(at, parts),
                None => now.clone(),
            }
        })?)
    }

    /// Merges all runs of a partition and moves the full compaction on, or splits the partition for another attempt.
    fn sweep(&self, version: &Version, at: usize) -> Result<(), Failed> {
        let (partition, to) = (&version.partitions[at], version.end_of(at));
        let (count, can_split) = (partition.runs.len(), partition.split(to).is_some());
        // A large output would push the free space below the minimum, and writes would be refused meanwhile.
        let room = |free: u64| if can_split { free / 3 } else { free - SPARE_BYTES.min(free / 2) };
        let bytes_max = (self.free_bytes)().map_or(u64::MAX, room);
        let done = match if count < 2 { Ok(()) } else { self.rewrite(version, at, count, bytes_max) } {
            Err(Failed::NoSpace) if can_split => match self.split(version, at) {
                Ok(()) => return Ok(()),
                failed => failed,
            },
            Err(Failed::NoSpace) => self.merge(version, at, count),
            done => done,
        };
        *self.tree.sweep.lock() = to.map(Bytes::copy_from_slice);
        done
    }

    fn merge(&self, version: &Version, at: usize, count: usize) -> Result<(), Failed> {
        let (partition, to) = (&version.partitions[at], version.end_of(at));
        let free = (self.free_bytes)().map(|free| free.saturating_sub(SPARE_BYTES));
        let bytes = |count: usize| partition.runs[..count].iter().map(|run| run.size.bytes).sum::<u64>();
        let fits = |count: &usize| free.is_none_or(|free| free >= bytes(*count));
        if !fits(&count) && partition.split(to).is_some() {
            return self.split(version, at);
        }
        let count = (count.min(2)..=count).rev().find(fits).ok_or(Failed::NoSpace)?;
        self.rewrite(version, at, count, u64::MAX)
    }

    /// Replaces the newest `count` runs of a partition with one run of at most `bytes_max` bytes.
    fn rewrite(&self, version: &Version, at: usize, count: usize, bytes_max: u64) -> Result<(), Failed> {
        let write = || self.write_run(version, at, count, bytes_max);
        catch_unwind(AssertUnwindSafe(write)).unwrap_or(Err(Failed::Panicked))
    }

    fn write_run(&self, version: &Version, at: usize, count: usize, bytes_max: u64) -> Result<(), Failed> {
        let (partition, to) = (&version.partitions[at], version.end_of(at));
        let runs = &partition.runs[..count];
        let is_oldest = count == partition.runs.len();
        // A run can have hundreds of tables, so each is opened only when the merge reaches it.
        let entries = |run: &Run| -> Entries {
            let tables = run.between(&partition.from, to).to_vec();
            let (tree, from, to) = (self.tree.clone(), partition.from.clone(), to.map(Bytes::copy_from_slice));
            Box::new(tables.into_iter().flat_map(move |table| {
                let read = tree.folder.read_for_merge(&table, &from, to.as_deref());
                read.unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
            }))
        };
        let merge = Merge::new(runs.iter().map(entries).collect());
        let bytes: u64 = runs.iter().map(|run| run.size.bytes).sum();
        let tier = if bytes < partition.bytes() / SMALL_SHARE { Tier::Small } else { Tier::Large };
        let table_bytes = (bytes.min(bytes_max) / RUN_TABLES).min(GROWN_TABLE_BYTES_MAX);
        let mut writer = RunWriter::new(&self.tree, table_bytes.max(self.tree.settings.table_bytes), tier);
        let mut size = RunSize::default();
        let (mut looked, mut counted_bytes) = (Instant::now(), 0);
        for entry in merge {
            let (key, value) = entry?;
            if size.entries.is_multiple_of(ENTRIES_PER_CHECK) && size.bytes > counted_bytes {
                let written = size.bytes - std::mem::replace(&mut counted_bytes, size.bytes);
                self.tree.counters.written_bytes.fetch_add(written, Ordering::Relaxed);
                self.throttle(looked, written);
                looked = Instant::now();
            }
            if size.entries.is_multiple_of(ENTRIES_PER_CHECK) && self.must_stop() {
                return Err(Failed::Interrupted);
            }
            if value.is_none() && is_oldest {
                continue;
            }
            let is_removed = value.is_none();
            size.add(writer.add(key, value)?, is_removed);
            if size.bytes > bytes_max {
                return Err(Failed::NoSpace);
            }
        }
        let tables = writer.finish()?;
        let merged = (!tables.is_empty()).then(|| Run { tables: tables.clone().into(), size });
        let exchanged = self.tree.exchange(|now| now.with_merged(&partition.from, runs, merged));
        exchanged.inspect_err(|_| self.tree.doubt(tables))?;
        self.tree.counters.merges.fetch_add(1, Ordering::Relaxed);
        self.tree.counters.written_bytes.fetch_add(size.bytes - counted_bytes, Ordering::Relaxed);
        Ok(())
    }

    fn must_stop(&self) -> bool {
        self.tree.closing.load(Ordering::Relaxed) || self.tree.is_repair_waiting.load(Ordering::Relaxed)
    }

    /// Sleeps until writing `bytes` since `since` is within the operator's rate limit, if there is one.
    fn throttle(&self, since: Instant, bytes: u64) {
        while !self.must_stop() && !self.tree.is_urgent() {
            let most = self.tree.bytes_per_s_max.load(Ordering::Relaxed);
            let left_s = bytes as f64 / most as f64 - since.elapsed().as_secs_f64();
            if most == 0 || left_s <= 0.0 {
                return;
            }
            std::thread::sleep(NAP.min(Duration::from_secs_f64(left_s)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Settings;
    use super::*;

    #[test]
    fn an_idle_thread_sleeps_after_the_retry_time_of_a_failed_merge_has_passed() {
        let folder = tempfile::tempdir().unwrap();
        let settings =
            Settings { cache_bytes: 1, open_files: 10, table_bytes: 100, partition_bytes: 100, partitions_max: 1 };
        let tree = Arc::new(SsTables::create(folder.path(), settings, &[]).unwrap());
        let now = Instant::now();
        let failed = HashMap::from([(Bytes::new(), (now, PAUSES.0)), (Bytes::from("b"), (now + PAUSES.0, PAUSES.0))]);
        Worker { tree, free_bytes: Box::new(|| None), failed }.rest();
        assert!(now.elapsed() >= PAUSES.0);
    }
}
