//! The runtime's threads: one serves clients and other nodes, and a standby worker takes over while it is blocked.
//!
//! # Contract
//! - With `io-threads` 1, one thread serves and a second stands by. When the first has spent [`HELD_UP`] on one thing
//!   (a stalled write, a read from a slow disk, a command with a hundred thousand keys), the second serves all other
//!   work, until the first has run normally for [`CALM`].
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

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle, Runtime, RuntimeMetrics, worker_index};

use crate::runtime::env::yield_to_ready;

/// Longer than anything that is served takes, but for what holds others up.
const HELD_UP: Duration = Duration::from_millis(10);

/// How often who stands by looks whether the other is held up.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The same while nobody comes to the counter.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(40);

/// How long nobody must have been held up before one rests again.
const CALM: Duration = Duration::from_millis(500);

/// After so long a rest is interrupted.
const REST_MAX: Duration = Duration::from_secs(1);

/// How often who may not rest yet tries again.
const PAUSE: Duration = Duration::from_millis(1);

/// After so many tasks a thread looks at its sockets, and does what it has put off.
const TASKS_PER_LOOK: u32 = 61;

/// Within so short a time after waking up a thread can have put nothing off.
const JUST_WOKEN: Duration = Duration::from_micros(20);

thread_local! {
    static WOKEN_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Where the system says what each of the two threads does, once it is known.
type Folders = Arc<[OnceLock<PathBuf>; 2]>;

/// The runtime that a node lives in.
pub struct Threads {
    /// Dropped before the runtime, which waits for who stands by; and he for this.
    _open: Option<Sender<Infallible>>,
    runtime: Runtime,
}

impl Threads {
    /// Starts them; `io_threads` is at least 1. `before_rest` is called by a thread that is about to stand by.
    pub fn start(io_threads: usize, before_rest: fn()) -> io::Result<Threads> {
        let mut builder = Builder::new_multi_thread();
        builder.enable_all();
        if io_threads > 1 {
            return Ok(Threads { _open: None, runtime: builder.worker_threads(io_threads).build()? });
        }
        let folders = Folders::default();
        let noted = folders.clone();
        let note = move || {
            if WOKEN_AT.replace(Some(Instant::now())).is_none()
                && let (Some(worker), Ok(own)) = (worker_index(), std::fs::read_link("/proc/thread-self"))
            {
                noted[worker].get_or_init(|| Path::new("/proc").join(own));
            }
        };
        let runtime = builder.worker_threads(2).event_interval(TASKS_PER_LOOK).on_thread_unpark(note).build()?;
        let (open, closed) = channel();
        runtime.spawn(run_standby(closed, folders, before_rest));
        Ok(Threads { _open: Some(open), runtime })
    }

    /// Runs a future to its end, on the caller's thread.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }
}

/// How a rest ended.
#[derive(Debug, PartialEq, Eq)]
enum Rested {
    /// The other is held up.
    Called,
    /// It was long enough.
    Enough,
    /// The runtime ends.
    Closed,
}

/// What shows from outside what a thread does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sample {
    /// How often it fell asleep and woke up.
    turns: u64,
    /// What it had worked when it last looked at its sockets.
    worked: Duration,
}

impl Sample {
    fn at(metrics: &RuntimeMetrics, worker: usize) -> Sample {
        Sample { turns: metrics.worker_park_unpark_count(worker), worked: metrics.worker_total_busy_duration(worker) }
    }

    fn is_asleep(self) -> bool {
        self.turns % 2 == 1
    }

    /// Awake, and at the same thing as before.
    fn is_stuck_since(self, before: Sample) -> bool {
        self == before && !self.is_asleep()
    }
}

/// What the system says a thread has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Work {
    /// It runs, or could if a core were free.
    is_ready: bool,
    /// How long it has run.
    ran: Duration,
}

impl Work {
    /// `None` if nobody knows.
    fn of(folder: Option<&PathBuf>) -> Option<Work> {
        let read = |name| std::fs::read_to_string(folder?.join(name)).ok();
        Work::from_texts(&read("stat")?, &read("schedstat")?)
    }

    fn from_texts(stat: &str, schedstat: &str) -> Option<Work> {
        // Behind the name, which may hold anything.
        let is_ready = stat.rsplit_once(") ")?.1.starts_with('R');
        let ran = schedstat.split(' ').next()?.parse().ok()?;
        Some(Work { is_ready, ran: Duration::from_nanos(ran) })
    }

    /// Whether it has done little else than wait for a core, since it was at `before` so long ago.
    fn waited_for_core(self, before: Work, elapsed: Duration) -> bool {
        self.is_ready && self.ran.saturating_sub(before.ran) < elapsed / 4
    }
}

/// The other one of two.
fn other_worker() -> usize {
    1 - worker_index().unwrap_or_default()
}

async fn run_standby(closed: Receiver<Infallible>, folders: Folders, before_rest: fn()) {
    let metrics = Handle::current().metrics();
    loop {
        while WOKEN_AT.get().is_none_or(|woken| woken.elapsed() > JUST_WOKEN) {
            tokio::time::sleep(PAUSE).await;
        }
        let mut rested = rest(&metrics, &closed, &folders, before_rest);
        while rested == Rested::Enough && catch_up().await {
            rested = rest(&metrics, &closed, &folders, before_rest);
        }
        match rested {
            Rested::Called => until_calm(&metrics, &folders).await,
            Rested::Enough => {}
            Rested::Closed => return,
        }
    }
}

/// Does what this thread has put off. Returns false if it is another that goes on with the caller: the one that rests should
/// remain the same, for a thread that begins to serve has to take over what the other allocated.
async fn catch_up() -> bool {
    let own = worker_index();
    for _ in 0..=TASKS_PER_LOOK {
        yield_to_ready().await;
        if worker_index() != own {
            return false;
        }
    }
    true
}

/// Blocks this thread until the other is held up.
fn rest(metrics: &RuntimeMetrics, closed: &Receiver<Infallible>, folders: &Folders, before_rest: fn()) -> Rested {
    before_rest();
    let begun = Instant::now();
    wake_other();
    let other_worker = other_worker();
    let work = || Work::of(folders[other_worker].get());
    let (mut seen, mut since, mut pause) = (Sample::at(metrics, other_worker), begun, POLL_INTERVAL);
    // When he was first seen to be at the same thing as before.
    let mut stuck = None;
    while begun.elapsed() < REST_MAX {
        if closed.recv_timeout(pause) == Err(RecvTimeoutError::Disconnected) {
            return Rested::Closed;
        }
        let now = Sample::at(metrics, other_worker);
        if now.is_stuck_since(seen) {
            let (at, before) = *stuck.get_or_insert_with(|| (Instant::now(), work()));
            if since.elapsed() >= HELD_UP && !waited_for_core(before, work(), at.elapsed()) {
                return Rested::Called;
            }
            continue;
        }
        pause = if now == seen { POLL_INTERVAL_MAX.min(pause * 2) } else { POLL_INTERVAL };
        (seen, since, stuck) = (now, Instant::now(), None);
    }
    Rested::Enough
}

fn waited_for_core(before: Option<Work>, now: Option<Work>, elapsed: Duration) -> bool {
    before.zip(now).is_some_and(|(before, now)| now.waited_for_core(before, elapsed))
}

/// Has the other look at the sockets, if he sleeps. Only who is outside the runtime wakes a thread for certain.
fn wake_other() {
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || drop(runtime.spawn(async {})));
}

/// Serves with the other until nobody has been held up for a while.
async fn until_calm(metrics: &RuntimeMetrics, folders: &Folders) {
    tracing::debug!("the serving thread is blocked; the standby thread is serving too");
    let look = || [0, 1].map(|worker| (Sample::at(metrics, worker), Work::of(folders[worker].get())));
    let (mut seen, mut calm_since) = (look(), Instant::now());
    while calm_since.elapsed() < CALM {
        tokio::time::sleep(HELD_UP).await;
        let (now, other_worker) = (look(), other_worker());
        let ((now_at, now_work), (seen_at, seen_work)) = (now[other_worker], seen[other_worker]);
        if now_at.is_stuck_since(seen_at) && !waited_for_core(seen_work, now_work, HELD_UP) {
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

    /// Which threads serve, seen from many short tasks that wait in between, as connections do.
    fn who_serves(threads: &Threads) -> BTreeSet<Option<usize>> {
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

    fn soon_one_serves(threads: &Threads) {
        let begun = Instant::now();
        while who_serves(threads).len() != 1 {
            assert!(begun.elapsed() < Duration::from_secs(20), "two threads go on serving");
        }
    }

    #[test]
    fn one_serves_and_when_it_is_held_up_the_other_does() {
        static RESTS: AtomicU32 = AtomicU32::new(0);
        let threads = Threads::start(1, || _ = RESTS.fetch_add(1, Ordering::Relaxed)).unwrap();
        soon_one_serves(&threads);
        assert!(RESTS.load(Ordering::Relaxed) > 0, "nobody was told that a thread rests");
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
                assert!(!held_up.is_finished(), "nobody served for {:?}", begun.elapsed());
                held_up.await.unwrap();
            });
            soon_one_serves(&threads);
        }
    }

    #[test]
    fn who_waits_for_a_core_is_told_from_who_blocks_or_works() {
        let ms = Duration::from_millis;
        let work = |state, ran_ms: u64| {
            Work::from_texts(&format!("7 (a) S b) {state} 1 2"), &format!("{} 55 3\n", ran_ms * 1_000_000)).unwrap()
        };
        let before = work('S', 100);
        assert_eq!(before, Work { is_ready: false, ran: ms(100) });
        assert!(work('R', 101).waited_for_core(before, ms(10)));
        assert!(!work('R', 106).waited_for_core(before, ms(10)), "it works");
        assert!(!work('D', 100).waited_for_core(before, ms(10)), "it waits for a disk");
        assert!(!waited_for_core(None, Some(before), ms(10)), "nobody knows");
        assert_eq!(Work::from_texts("", "1 2 3"), None);
    }

    #[test]
    fn more_threads_all_serve() {
        let threads = Threads::start(3, || {}).unwrap();
        threads.block_on(async {
            // Each waits for the other two: with fewer threads none would come back.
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
    fn who_stands_by_does_not_hold_up_the_end() {
        let threads = Threads::start(1, || {}).unwrap();
        soon_one_serves(&threads);
        let begun = Instant::now();
        drop(threads);
        assert!(begun.elapsed() < Duration::from_millis(500), "{:?}", begun.elapsed());
    }
}
