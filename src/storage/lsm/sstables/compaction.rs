//! The compaction thread: merges runs, one partition at a time, for as long as the tree is open.
//!
//! # Contract
//! - The thread exits only when the tree closes. A merge that fails (no disk space, no file descriptors, a damaged
//!   block or a panic) changes nothing: its output is deleted, and its partition is skipped for a while. A damaged
//!   table is [replaced](super::salvage) in the meantime, so the next attempt succeeds.
//! - If the disk has too little space for a merge's largest possible output, the partition is split until one part
//!   fits, so a nearly full disk slows compaction down. If a part cannot be split further, the thread merges as many of
//!   its newest runs as fit.
//! - Between two steps of a merge, the thread may run a much shorter [interim merge](policy::choose_interim), which can be
//!   suspended in the same way. No partition is split until all of them have ended.
//! - While paused by an operator, the thread merges only partitions with enough runs that writes would soon stall. The
//!   rate limit does not apply to those partitions either.
//! - A full compaction visits each partition once, even during a pause. If a partition's merge fails, it continues with
//!   the next partition. It is requested when much of the data is garbage, so it tries a merge even if the input would
//!   not fit on the disk, and splits the partition only if the output turns out too large.
//! - With nothing else to do, the thread [surveys](garbage) the changed partitions, and merges those with much garbage if
//!   the disk has plenty of room for the output.
//! - When the thread is stopped, a merge in progress is abandoned within one step.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::MutexGuard;

use super::garbage;
use super::merge::Merge;
use super::policy::{self, RunSize};
use super::table::{Entries, Tier};
use super::tree::{RunWriter, SsTables};
use super::version::{Partition, Run, Version};
use crate::runtime::env::OwnedThread;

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

/// A merge reads at most about this much in one step. It then reports its progress, and checks whether to continue.
const STEP_BYTES: u64 = 256 << 10;

/// An interim merge reads at most `1 / INTERIM_SHARE` of the suspended merge's input, so few are open at once.
const INTERIM_SHARE: u64 = 8;

/// The pause after a survey lasts this many times as long as the survey, and at least [`SURVEY_PAUSE_MIN`].
const SURVEY_PAUSE_FACTOR: u32 = 50;
const SURVEY_PAUSE_MIN: Duration = Duration::from_secs(1);

/// A partition is idle if it has not changed for this long.
const IDLE_AFTER: Duration = Duration::from_secs(60);

/// How often a throttled merge checks whether to continue or stop.
const NAP: Duration = Duration::from_millis(20);

/// Returns the free bytes on the tables' file system, or `None` if they are unknown.
type FreeBytes = Box<dyn Fn() -> Option<u64> + Send>;

impl SsTables {
    /// Starts the compaction thread.
    pub(in crate::storage) fn start_compactor(
        self: &Arc<Self>,
        free_bytes: impl Fn() -> Option<u64> + Send + 'static,
    ) -> std::io::Result<OwnedThread> {
        let (tree, stopped) = (self.clone(), self.clone());
        let free_bytes: FreeBytes = Box::new(free_bytes);
        let mut worker =
            Worker { tree, free_bytes, failed: HashMap::new(), open: Vec::new(), survey_at: Instant::now() };
        let stop = move || {
            stopped.closing.store(true, Ordering::Release);
            stopped.wake();
        };
        OwnedThread::spawn("compact", move || worker.run(), stop)
    }
}

/// A unit of compaction work.
enum Job {
    /// Merge the newest runs of a partition.
    Merge { partition: usize, runs: usize },
    /// Merge the newest runs of a partition while a longer merge is suspended. They are known to fit on the disk.
    Interim { partition: usize, runs: usize },
    /// Merge all runs of a partition, as part of a full compaction.
    Sweep { partition: usize },
    /// Estimate the garbage of a partition.
    Survey { partition: usize },
    /// Merge all runs of a partition, because much of it is garbage.
    Reclaim { partition: usize },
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

/// A merge that has started and not ended.
struct OpenMerge {
    partition: usize,
    /// The number of runs that the partition had at the start. An interim merge may take only newer ones.
    runs: usize,
    unread_bytes: u64,
}

struct Worker {
    tree: Arc<SsTables>,
    free_bytes: FreeBytes,
    /// The retry time and current backoff of each partition whose merge failed, by its first key.
    failed: HashMap<Bytes, (Instant, Duration)>,
    /// The suspended merges, followed by the running one.
    open: Vec<OpenMerge>,
    /// When the next survey may start.
    survey_at: Instant,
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
        let mut due: Vec<(usize, usize, usize)> = Vec::new();
        for (at, partition) in version.partitions.iter().enumerate() {
            let sizes: Vec<RunSize> = partition.runs.iter().map(|run| run.size).collect();
            due.extend(policy::choose(&partition.from, &sizes).map(|runs| (sizes.len(), at, runs)));
        }
        let able = due.iter().filter(|(_, at, _)| self.may_merge(&version.partitions[*at], now)).max();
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
        largest
            .map(|(partition, _)| Job::Split { partition })
            .or_else(sweep)
            .or_else(|| self.choose_for_garbage(version, now))
    }

    fn choose_for_garbage(&self, version: &Version, now: Instant) -> Option<Job> {
        let estimates = self.tree.garbage.lock();
        let wasteful = version.partitions.iter().enumerate().filter(|(_, partition)| {
            let is_idle = estimates.unchanged_for(partition) >= Some(IDLE_AFTER);
            policy::is_wasteful(estimates.bytes(partition), partition.bytes(), self.tree.settings.table_bytes, is_idle)
                && self.may_merge(partition, now)
        });
        let cheapest = wasteful.map(|(at, partition)| (partition.bytes() - estimates.bytes(partition), at)).min();
        let outdated = estimates.most_outdated(version).filter(|_| now >= self.survey_at);
        // INFO reads the estimates, and must not wait for the disk.
        drop(estimates);
        match cheapest.filter(|(live_bytes, _)| (self.free_bytes)().is_none_or(|free| *live_bytes <= free / 3)) {
            Some((_, partition)) => Some(Job::Reclaim { partition }),
            None => outdated.map(|partition| Job::Survey { partition }),
        }
    }

    /// A survey that fails finds no garbage. Reads and the scrub report a damaged table.
    fn survey(&mut self, version: &Version, at: usize) {
        let begun = Instant::now();
        let bytes = catch_unwind(AssertUnwindSafe(|| garbage::survey(version, at).unwrap_or(0))).unwrap_or(0);
        self.tree.garbage.lock().record(&version.partitions[at], bytes);
        self.survey_at = Instant::now() + SURVEY_PAUSE_MIN.max(SURVEY_PAUSE_FACTOR * begun.elapsed());
    }

    /// Chooses an interim merge of at most `bytes_max` bytes, preferring the partition with the most runs.
    fn choose_interim(&self, version: &Version, bytes_max: u64) -> Option<Job> {
        let now = Instant::now();
        let is_due = |partition: &Partition| partition.runs.len() > policy::RUNS_MAX && self.may_merge(partition, now);
        let due = version.partitions.iter().enumerate().filter(|(_, partition)| is_due(partition));
        let merges = due.filter_map(|(at, partition)| {
            let taken = self.open.iter().rfind(|merge| merge.partition == at).map_or(0, |merge| merge.runs);
            let idle: Vec<RunSize> =
                partition.runs[..partition.runs.len() - taken].iter().map(|run| run.size).collect();
            Some((partition.runs.len(), at, policy::choose_interim(&idle, bytes_max)?))
        });
        merges.max().map(|(_, partition, runs)| Job::Interim { partition, runs })
    }

    /// Suspends the running merge, which has read `read_bytes` of about `bytes`, for one interim merge if any is due.
    fn run_interim(&mut self, bytes: u64, read_bytes: u64) {
        self.open.last_mut().expect("a merge is running").unread_bytes = bytes.saturating_sub(read_bytes);
        let reserved = SPARE_BYTES + self.open.iter().map(|merge| merge.unread_bytes).sum::<u64>();
        let room = (self.free_bytes)().map_or(u64::MAX, |free| free.saturating_sub(reserved));
        let version = self.tree.current();
        if let Some(job) = self.choose_interim(&version, room.min(bytes / INTERIM_SHARE)) {
            self.work(&version, job);
            drop(version);
            self.tree.remove_obsolete();
        }
    }

    /// Whether neither an operator's pause nor a recent failure keeps the partition from being merged.
    fn may_merge(&self, partition: &Partition, now: Instant) -> bool {
        let is_paused = self.tree.is_paused.load(Ordering::Relaxed) && partition.runs.len() <= policy::RUNS_URGENT;
        !is_paused && !self.has_failed(partition, now)
    }

    /// Whether the partition is backing off after a failed merge or split.
    fn has_failed(&self, partition: &Partition, now: Instant) -> bool {
        self.failed.get(&partition.from).is_some_and(|(at, _)| *at > now)
    }

    fn work(&mut self, version: &Version, job: Job) {
        let (partition, done) = match job {
            Job::Survey { partition } => return self.survey(version, partition),
            Job::Reclaim { partition } => {
                (partition, self.rewrite(version, partition, version.partitions[partition].runs.len(), u64::MAX))
            }
            Job::Sweep { partition } => (partition, self.sweep(version, partition)),
            Job::Split { partition } => (partition, self.split(version, partition)),
            Job::Merge { partition, runs } => (partition, self.merge(version, partition, runs)),
            Job::Interim { partition, runs } => (partition, self.rewrite(version, partition, runs, u64::MAX)),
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
    fn sweep(&mut self, version: &Version, at: usize) -> Result<(), Failed> {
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

    fn merge(&mut self, version: &Version, at: usize, count: usize) -> Result<(), Failed> {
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
    fn rewrite(&mut self, version: &Version, at: usize, count: usize, bytes_max: u64) -> Result<(), Failed> {
        self.open.push(OpenMerge { partition: at, runs: version.partitions[at].runs.len(), unread_bytes: 0 });
        let written = catch_unwind(AssertUnwindSafe(|| self.write_run(version, at, count, bytes_max)));
        self.open.pop();
        written.unwrap_or(Err(Failed::Panicked))
    }

    /// Reads the part of a run that is in the partition `at`, and adds the size of each entry to `read_bytes`.
    fn read_run(&self, version: &Version, at: usize, run: &Run, read_bytes: Arc<AtomicU64>) -> Entries {
        let (from, to) = (version.partitions[at].from.clone(), version.end_of(at).map(Bytes::copy_from_slice));
        let (tree, tables) = (self.tree.clone(), run.between(&from, to.as_deref()).to_vec());
        // A run can have hundreds of tables, so each is opened only when the merge reaches it.
        let entries = tables.into_iter().flat_map(move |table| {
            let read = tree.folder.read_for_merge(&table, &from, to.as_deref());
            read.unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
        });
        Box::new(entries.inspect(move |entry| {
            if let Ok((key, value)) = entry {
                let bytes = key.len() + value.as_ref().map_or(0, |value| value.bytes().len());
                read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
            }
        }))
    }

    fn write_run(&mut self, version: &Version, at: usize, count: usize, bytes_max: u64) -> Result<(), Failed> {
        let (tree, partition) = (self.tree.clone(), &version.partitions[at]);
        let runs = &partition.runs[..count];
        let is_oldest = count == partition.runs.len();
        // Progress is measured by the input, because a merge of overwritten or deleted keys writes little.
        let read_in_step = Arc::new(AtomicU64::new(0));
        let merge = Merge::new(runs.iter().map(|run| self.read_run(version, at, run, read_in_step.clone())).collect());
        let bytes: u64 = runs.iter().map(|run| run.size.bytes).sum();
        let tier = if bytes < partition.bytes() / SMALL_SHARE { Tier::Small } else { Tier::Large };
        let table_bytes = (bytes.min(bytes_max) / RUN_TABLES).min(GROWN_TABLE_BYTES_MAX);
        let mut writer = RunWriter::new(&tree, table_bytes.max(tree.settings.table_bytes), tier);
        let mut size = RunSize::default();
        let (mut step_began, mut counted_bytes, mut read_bytes) = (Instant::now(), 0, 0);
        for entry in merge {
            let (key, value) = entry?;
            if read_in_step.load(Ordering::Relaxed) >= STEP_BYTES.min(tree.settings.table_bytes) {
                let read = read_in_step.swap(0, Ordering::Relaxed);
                let written = size.bytes - std::mem::replace(&mut counted_bytes, size.bytes);
                tree.counters.note_merged(read, written);
                self.throttle(step_began, written);
                if self.must_stop() {
                    return Err(Failed::Interrupted);
                }
                read_bytes += read;
                self.run_interim(bytes, read_bytes);
                step_began = Instant::now();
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
        let exchanged = tree.exchange(|now| now.with_merged(&partition.from, runs, merged));
        exchanged.inspect_err(|_| tree.doubt(tables))?;
        if is_oldest {
            tree.garbage.lock().record(partition, 0);
        }
        tree.counters.merges.fetch_add(1, Ordering::Relaxed);
        tree.counters.note_merged(read_in_step.load(Ordering::Relaxed), size.bytes - counted_bytes);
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
    use super::super::tests::TINY;
    use super::*;

    #[test]
    fn an_idle_thread_sleeps_after_the_retry_time_of_a_failed_merge_has_passed() {
        let folder = tempfile::tempdir().unwrap();
        let tree = Arc::new(SsTables::create(folder.path(), TINY, &[]).unwrap());
        let now = Instant::now();
        let failed = HashMap::from([(Bytes::new(), (now, PAUSES.0)), (Bytes::from("b"), (now + PAUSES.0, PAUSES.0))]);
        Worker { tree, free_bytes: Box::new(|| None), failed, open: Vec::new(), survey_at: now }.rest();
        assert!(now.elapsed() >= PAUSES.0);
    }
}
