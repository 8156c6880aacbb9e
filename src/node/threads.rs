//! The runtime's threads: one serves clients and other nodes, and a standby worker takes over while it is blocked.
//!
//! # Contract
//! - With `io-threads` 1, one thread serves and a second stands by. When the first has spent [`BLOCKED_AFTER`] on one
//!   thing (a stalled write, a read from a slow disk, a command with a hundred thousand keys), the second serves all
//!   other work, until the first has run normally for [`CALM`]. On an almost idle node, the second may start
//!   [`POLL_INTERVAL_MAX`] later.
//! - A thread that is waiting for a CPU core does not count as blocked, because a second thread would have to wait too.
//! - With a higher `io-threads`, that many threads serve and none stands by.
//!
//! Two threads that both serve all the time keep waking each other, which accounts for up to a quarter of the cost of a
//! single SET.
//!
//! # Assumptions about tokio
//! The standby blocks one of the runtime's threads inside a task. The runtime (tokio 1.54) continues without that
//! thread, with two exceptions:
//! - Tasks that a thread has deferred until it next polls its sockets (`yield_now`, or a task that used up its budget)
//!   wait for that thread alone. The standby therefore starts to block only immediately after waking up, when nothing
//!   can have been deferred, and pauses periodically to run any tasks that were deferred anyway. For the same reason,
//!   code uses [`yield_to_ready`] instead of `yield_now`.
//! - The thread that woke up last may have been the one that polled the sockets, so the other thread is woken to take
//!   that over.

use parking_lot::Mutex;
use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle, Runtime, RuntimeMetrics, worker_index};

use crate::runtime::env::{TASKS_PER_POLL, yield_to_ready};

/// A thread that makes no progress for this long counts as blocked. Ordinary requests take less time.
const BLOCKED_AFTER: Duration = Duration::from_millis(10);

/// How often the standby thread checks whether the serving thread is blocked.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The interval to which those checks back off while the node is idle.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(40);

/// A node counts as idle until it has worked this long in one period of standby. Heartbeats and timers take less.
const IDLE_WORK_MAX: Duration = Duration::from_millis(15);

/// How long neither thread may be blocked before one returns to standby.
const CALM: Duration = Duration::from_millis(500);

/// How long the standby thread sleeps before it runs its deferred tasks.
const STANDBY_MAX: Duration = Duration::from_secs(1);

/// The delay between attempts to enter standby.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// A worker that woke up this recently cannot have deferred any task.
const JUST_WOKEN: Duration = Duration::from_micros(20);

/// How long a thread without work lives. One that has [handed over](crate::runtime::offload) its tasks still owns the
/// memory of all that it has cached, and others can reuse that only once it has exited.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_millis(100);

thread_local! {
    static WOKEN_AT: Cell<Option<Instant>> = const { Cell::new(None) };
    static PROC_DIR: Option<Arc<PathBuf>> =
        std::fs::read_link("/proc/thread-self").ok().map(|own| Arc::new(Path::new("/proc").join(own)));
}

/// The `/proc` directory of each worker thread, once it is known. [Offloading](crate::runtime::offload) replaces threads.
type ProcDirs = Arc<[Mutex<Option<Arc<PathBuf>>>; 2]>;

/// The runtime on which a node runs.
pub struct Threads {
    /// Dropping this ends the standby. It must be dropped before the runtime, which waits for the standby thread.
    _open: Option<Sender<Infallible>>,
    runtime: Runtime,
}

impl Threads {
    /// Starts the runtime. `io_threads` must be at least 1. A thread calls `before_standby` whenever it enters standby.
    pub fn start(io_threads: usize, before_standby: fn()) -> io::Result<Threads> {
        let mut builder = Builder::new_multi_thread();
        builder.enable_all().thread_keep_alive(IDLE_THREAD_LIFETIME).on_thread_start(crate::runtime::heap::prepare);
        if io_threads > 1 {
            return Ok(Threads { _open: None, runtime: builder.worker_threads(io_threads).build()? });
        }
        let folders = ProcDirs::default();
        let noted = folders.clone();
        let note = move || {
            WOKEN_AT.set(Some(Instant::now()));
            if let Some(worker) = worker_index() {
                *noted[worker].lock() = PROC_DIR.with(Clone::clone);
            }
        };
        let runtime = builder.worker_threads(2).event_interval(TASKS_PER_POLL).on_thread_unpark(note).build()?;
        let (open, closed) = channel();
        runtime.spawn(run_standby(closed, folders, before_standby));
        Ok(Threads { _open: Some(open), runtime })
    }

    /// Runs a future to its end, on the caller's thread.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }
}

/// Why a period of standby ended.
#[derive(Debug, PartialEq, Eq)]
enum StandbyEnd {
    /// The serving thread is blocked.
    OtherBlocked,
    /// [`STANDBY_MAX`] has elapsed.
    TimedOut,
    /// The runtime is shutting down.
    Closed,
}

/// A sample of Tokio's metrics for one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sample {
    /// The number of times that the worker has parked or unparked.
    transitions: u64,
    /// The worker's total busy time, as of its last poll of the sockets.
    worked: Duration,
}

impl Sample {
    fn at(metrics: &RuntimeMetrics, worker: usize) -> Sample {
        Sample {
            transitions: metrics.worker_park_unpark_count(worker),
            worked: metrics.worker_total_busy_duration(worker),
        }
    }

    fn is_asleep(self) -> bool {
        self.transitions % 2 == 1
    }

    /// Whether the worker is awake but has made no progress since `before`.
    fn is_stuck_since(self, before: Sample) -> bool {
        self == before && !self.is_asleep()
    }
}

/// The kernel's scheduling statistics for a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SchedStats {
    /// Whether the thread is running or runnable.
    is_ready: bool,
    /// The thread's total CPU time.
    ran: Duration,
}

impl SchedStats {
    /// Reads a thread's statistics from `/proc`. Returns `None` if they are unavailable.
    fn of(folder: &Mutex<Option<Arc<PathBuf>>>) -> Option<SchedStats> {
        let folder = folder.lock().clone()?;
        let read = |name| std::fs::read_to_string(folder.join(name)).ok();
        SchedStats::from_texts(&read("stat")?, &read("schedstat")?)
    }

    fn from_texts(stat: &str, schedstat: &str) -> Option<SchedStats> {
        // The state follows the thread's name, which may contain any character.
        let is_ready = stat.rsplit_once(") ")?.1.starts_with('R');
        let ran = schedstat.split(' ').next()?.parse().ok()?;
        Some(SchedStats { is_ready, ran: Duration::from_nanos(ran) })
    }

    /// Whether the thread has mostly waited for a CPU core during the `elapsed` time since `before`.
    fn waited_for_core(self, before: SchedStats, elapsed: Duration) -> bool {
        self.is_ready && self.ran.saturating_sub(before.ran) < elapsed / 4
    }
}

/// The index of the worker that is not running the caller.
fn other_worker() -> usize {
    1 - worker_index().unwrap_or_default()
}

async fn run_standby(closed: Receiver<Infallible>, folders: ProcDirs, before_standby: fn()) {
    let metrics = Handle::current().metrics();
    loop {
        while WOKEN_AT.get().is_none_or(|woken| woken.elapsed() > JUST_WOKEN) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let mut end = stand_by(&metrics, &closed, &folders, before_standby);
        while end == StandbyEnd::TimedOut && catch_up().await {
            end = stand_by(&metrics, &closed, &folders, before_standby);
        }
        match end {
            StandbyEnd::OtherBlocked => until_calm(&metrics, &folders).await,
            StandbyEnd::TimedOut => {}
            StandbyEnd::Closed => return,
        }
    }
}

/// Runs this thread's deferred tasks. Returns false if the caller has moved to the other thread. The same thread should
/// stay on standby, because a thread that starts serving has to take over the other's allocations.
async fn catch_up() -> bool {
    let own = worker_index();
    for _ in 0..=TASKS_PER_POLL {
        yield_to_ready().await;
        if worker_index() != own {
            return false;
        }
    }
    true
}

/// Blocks this thread until the serving thread is blocked, [`STANDBY_MAX`] elapses or the runtime shuts down.
fn stand_by(
    metrics: &RuntimeMetrics,
    closed: &Receiver<Infallible>,
    folders: &ProcDirs,
    before_standby: fn(),
) -> StandbyEnd {
    before_standby();
    let begun = Instant::now();
    wake_other();
    let other_worker = other_worker();
    let work = || SchedStats::of(&folders[other_worker]);
    let (mut seen, mut since, mut pause) = (Sample::at(metrics, other_worker), begun, POLL_INTERVAL);
    // The time and statistics from when the serving thread was first seen to make no progress.
    let mut stuck = None;
    let idle_until = seen.worked + IDLE_WORK_MAX;
    while begun.elapsed() < STANDBY_MAX {
        if closed.recv_timeout(pause) == Err(RecvTimeoutError::Disconnected) {
            return StandbyEnd::Closed;
        }
        let now = Sample::at(metrics, other_worker);
        if now.is_stuck_since(seen) {
            let (at, before) = *stuck.get_or_insert_with(|| (Instant::now(), work()));
            if since.elapsed() >= BLOCKED_AFTER && !waited_for_core(before, work(), at.elapsed()) {
                return StandbyEnd::OtherBlocked;
            }
            continue;
        }
        let is_idle = now == seen || (now.is_asleep() && now.worked < idle_until);
        pause = if is_idle { POLL_INTERVAL_MAX.min(pause * 2) } else { POLL_INTERVAL };
        (seen, since, stuck) = (now, Instant::now(), None);
    }
    StandbyEnd::TimedOut
}

fn waited_for_core(before: Option<SchedStats>, now: Option<SchedStats>, elapsed: Duration) -> bool {
    before.zip(now).is_some_and(|(before, now)| now.waited_for_core(before, elapsed))
}

/// Wakes the other worker so that it polls the sockets. Only a spawn from outside the workers reliably wakes one.
fn wake_other() {
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || drop(runtime.spawn(async {})));
}

/// Lets both threads serve until neither has been blocked for [`CALM`].
async fn until_calm(metrics: &RuntimeMetrics, folders: &ProcDirs) {
    tracing::debug!("the serving thread is blocked; the standby thread is serving too");
    let sample = || [0, 1].map(|worker| (Sample::at(metrics, worker), SchedStats::of(&folders[worker])));
    let (mut seen, mut calm_since) = (sample(), Instant::now());
    while calm_since.elapsed() < CALM {
        tokio::time::sleep(BLOCKED_AFTER).await;
        let (now, other_worker) = (sample(), other_worker());
        let ((now_at, now_work), (seen_at, seen_work)) = (now[other_worker], seen[other_worker]);
        if now_at.is_stuck_since(seen_at) && !waited_for_core(seen_work, now_work, BLOCKED_AFTER) {
            calm_since = Instant::now();
        }
        seen = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::sync::atomic::{AtomicU32, Ordering};

    /// Returns the workers that run a set of short tasks, which sleep between steps as connections do.
    fn serving_workers(threads: &Threads) -> BTreeSet<Option<usize>> {
        let visit = || async {
            let mut seen = BTreeSet::new();
            for _ in 0..20 {
                tokio::time::sleep(Duration::from_millis(1)).await;
                seen.insert(worker_index());
            }
            seen
        };
        threads.block_on(async {
            let mut all = BTreeSet::new();
            for visit in (0..20).map(|_| tokio::spawn(visit())).collect::<Vec<_>>() {
                all.extend(visit.await.unwrap());
            }
            all
        })
    }

    fn wait_until_one_serves(threads: &Threads) {
        let begun = Instant::now();
        while serving_workers(threads).len() != 1 {
            assert!(begun.elapsed() < Duration::from_secs(20), "two threads are still serving");
        }
    }

    #[test]
    fn standby_takes_over_while_the_serving_thread_is_blocked() {
        static STANDBYS: AtomicU32 = AtomicU32::new(0);
        let threads = Threads::start(1, || _ = STANDBYS.fetch_add(1, Ordering::Relaxed)).unwrap();
        // On a busy machine, one thread may also serve alone because the other is still waiting for a core.
        let begun = Instant::now();
        while STANDBYS.load(Ordering::Relaxed) == 0 {
            assert!(begun.elapsed() < Duration::from_secs(20), "the standby callback was not called");
            serving_workers(&threads);
        }
        wait_until_one_serves(&threads);
        for works in [false, true, false] {
            let (begun, blocked) = (Instant::now(), Duration::from_secs(2));
            threads.block_on(async {
                let held_up = tokio::spawn(async move {
                    let begun = Instant::now();
                    while works && begun.elapsed() < blocked {}
                    std::thread::sleep(blocked.saturating_sub(begun.elapsed()));
                });
                for _ in 0..20 {
                    tokio::spawn(tokio::time::sleep(Duration::from_millis(5))).await.unwrap();
                }
                assert!(!held_up.is_finished(), "no task ran for {:?}", begun.elapsed());
                held_up.await.unwrap();
            });
            wait_until_one_serves(&threads);
        }
    }

    #[test]
    fn waiting_for_a_core_is_distinguished_from_blocking_and_running() {
        let ms = Duration::from_millis;
        let work = |state, ran_ms: u64| {
            SchedStats::from_texts(&format!("7 (a) S b) {state} 1 2"), &format!("{} 55 3\n", ran_ms * 1_000_000))
                .unwrap()
        };
        let before = work('S', 100);
        assert_eq!(before, SchedStats { is_ready: false, ran: ms(100) });
        assert!(work('R', 101).waited_for_core(before, ms(10)));
        assert!(!work('R', 106).waited_for_core(before, ms(10)), "it is running");
        assert!(!work('D', 100).waited_for_core(before, ms(10)), "it waits for a disk");
        assert!(!waited_for_core(None, Some(before), ms(10)), "the statistics are unavailable");
        assert_eq!(SchedStats::from_texts("", "1 2 3"), None);
    }

    #[test]
    fn all_threads_serve_with_several_io_threads() {
        let threads = Threads::start(3, || {}).unwrap();
        threads.block_on(async {
            // Each task waits for the other two, so fewer than three threads would deadlock.
            let meeting = std::sync::Arc::new(std::sync::Barrier::new(3));
            let coming =
                (0..3).map(|_| meeting.clone()).map(|meeting| tokio::spawn(async move { meeting.wait().is_leader() }));
            let mut leaders = 0;
            for comes in coming.collect::<Vec<_>>() {
                leaders += usize::from(comes.await.unwrap());
            }
            assert_eq!(leaders, 1);
        });
    }

    #[test]
    fn standby_does_not_delay_shutdown() {
        let threads = Threads::start(1, || {}).unwrap();
        wait_until_one_serves(&threads);
        let begun = Instant::now();
        drop(threads);
        assert!(begun.elapsed() < Duration::from_millis(500), "{:?}", begun.elapsed());
    }
}
