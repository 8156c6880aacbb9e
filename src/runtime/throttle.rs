//! The repair throttle: admission control for hinted handoff, anti-entropy and garbage collection, driven by the
//! latency of requests (§6.5 of the Dynamo paper).
//!
//! # Contract
//! - [`RepairThrottle::take`] returns once the caller may transfer its bytes. Callers are served in arrival order.
//!   Dropping the future consumes nothing.
//! - A task queues only once it has used a quantum of bytes. Otherwise each small page of a rebuild would wait for a
//!   whole step of anti-entropy, which takes up to two seconds at the lowest rate.
//! - Handoff, anti-entropy, rebuilding and garbage collection share one [`RepairThrottle`] per node. Client requests
//!   never wait for it.
//! - Work is charged for its bytes or its time. While this node is busy with its own clients or those of other nodes,
//!   time is limited to a quarter of a core.
//! - An operator can also pause or rate-limit each [`Task`]; see [`steering`].
//! - [`RepairThrottle::observe`] costs one addition. [`RepairThrottle::run`] adjusts the rate once a second; if it is
//!   not running, the maximum rate applies.

pub mod aimd;
pub mod steering;
pub mod task;

use crate::runtime::background::{self, Priority};
use crate::runtime::throttle::aimd::{BUCKETS, Latencies, RateLimit, Settings};
use crate::util::striped::Striped;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use steering::{Steering, TaskStats};
use task::Task;
use tokio::task::JoinError;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

/// The longest time that [`RepairThrottle::take_time`] charges for.
const TIME_MAX: Duration = Duration::from_millis(60);

/// The share of a core that background work gets on a busy node is one divided by this number.
const BUSY_CORE_PART: u64 = 4;

/// The longest that [`RepairThrottle::work`] waits for the budget, because another node may be waiting for its result.
const WORK_WAIT_MAX: Duration = Duration::from_secs(1);

/// The quantum is one second of the maximum rate divided by this number.
const QUANTA_PER_S: u64 = 256;

/// The settings that apply until [`RepairThrottle::set`] is called.
const SETTINGS: Settings = Settings { target_us: 50_000, bytes_per_s_max: 64 << 20 };

/// One node's budget for background work.
pub struct RepairThrottle {
    began: Instant,
    limit: Mutex<RateLimit>,
    /// The histogram of request latencies in the current second.
    latencies: Striped<[AtomicU32; BUCKETS]>,
    /// The requests that other nodes have sent for their clients in the current second.
    peer_requests: Striped<AtomicU64>,
    /// Callers hold this lock while they wait, so they are served in arrival order.
    turn: tokio::sync::Mutex<()>,
    waiting: AtomicU64,
    bytes: AtomicU64,
    /// The controls of each task, in the order of [`Task::ALL`].
    tasks: [Steering; Task::ALL.len()],
    /// The bytes that each task has used since it last queued.
    unpaid: [AtomicU64; Task::ALL.len()],
}

/// The throttle's statistics for `INFO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThrottleStats {
    /// The current rate limit for background work.
    pub bytes_per_s: u64,
    /// Tasks that wait for their bytes.
    pub waiting: u64,
    /// Bytes taken so far.
    pub bytes: u64,
    /// The 99th percentile of recent request latencies, in microseconds.
    pub p99_us: u64,
}

impl Default for RepairThrottle {
    fn default() -> RepairThrottle {
        RepairThrottle {
            began: Instant::now(),
            limit: Mutex::new(RateLimit::new(SETTINGS, 0)),
            latencies: Striped::of(|| [const { AtomicU32::new(0) }; BUCKETS]),
            peer_requests: Striped::default(),
            turn: tokio::sync::Mutex::new(()),
            waiting: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            tasks: Default::default(),
            unpaid: Default::default(),
        }
    }
}

impl RepairThrottle {
    /// Applies `background-latency-target-ms` and `background-bytes-per-s-max`.
    pub fn set(&self, target_ms: u64, bytes_per_s_max: u64) {
        let settings = Settings { target_us: target_ms.saturating_mul(1000), bytes_per_s_max };
        self.limit.lock().set(settings, self.now_ms());
    }

    /// Records the latency of a batch of client requests.
    pub fn observe(&self, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.latencies.local()[Latencies::bucket(us)].fetch_add(1, Ordering::Relaxed);
    }

    /// Records a request that another node has sent for its clients.
    pub fn observe_peer(&self) {
        self.peer_requests.local().fetch_add(1, Ordering::Relaxed);
    }

    fn of(&self, task: Task) -> &Steering {
        &self.tasks[task as usize]
    }

    /// Waits while a task is paused. Call it before starting work, and without holding anything that others need.
    pub async fn allowed(&self, task: Task) {
        self.of(task).allowed().await;
    }

    pub fn is_paused(&self, task: Task) -> bool {
        self.of(task).is_paused()
    }

    /// Pauses a task for the given time. `None` resumes it.
    pub fn pause(&self, task: Task, pause: Option<Duration>) {
        self.of(task).pause(pause);
    }

    /// Sets a task's own rate limit. With zero, only the shared budget applies.
    pub fn limit(&self, task: Task, bytes_per_s: u64) {
        self.of(task).set_limit(bytes_per_s);
    }

    /// Returns a task's progress, rate limit and pause.
    pub fn task(&self, task: Task) -> TaskStats {
        self.of(task).stats()
    }

    /// Waits until a task may transfer `bytes`.
    pub async fn take(&self, task: Task, bytes: u64) {
        self.charge(task, bytes, bytes).await;
    }

    /// Charges `moved` to the task's own limit and `bytes` to the shared budget, and waits for both.
    async fn charge(&self, task: Task, moved: u64, bytes: u64) {
        self.of(task).take(moved, || self.now_ms()).await;
        let (unpaid, quantum) = (&self.unpaid[task as usize], self.limit.lock().bytes_per_s_max() / QUANTA_PER_S);
        if unpaid.fetch_add(bytes, Ordering::Relaxed) + bytes >= quantum {
            self.pay(unpaid.swap(0, Ordering::Relaxed)).await;
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Waits in line until the shared budget grants `bytes`.
    async fn pay(&self, bytes: u64) {
        let _waiting = Waiting::new(&self.waiting);
        let _turn = self.turn.lock().await;
        loop {
            let wait_ms = self.limit.lock().take(bytes, self.now_ms());
            if wait_ms == 0 {
                break;
            }
            sleep(Duration::from_millis(wait_ms)).await;
        }
    }

    /// Charges a finished step for its bytes, or for its duration at the maximum rate if that costs more. A task that
    /// calls this after each step works at most half of the time, and less as the rate falls.
    pub async fn take_time(&self, task: Task, bytes: u64, took: Duration) {
        let per_second = {
            let limit = self.limit.lock();
            limit.bytes_per_s_max().max(if limit.is_busy() { BUSY_CORE_PART * limit.bytes_per_s() } else { 0 })
        };
        let worth = u128::from(per_second) * took.min(TIME_MAX).as_micros() / 1_000_000;
        self.charge(task, bytes, bytes.max(u64::try_from(worth).unwrap_or(u64::MAX))).await;
    }

    /// Runs a step on another thread, and [charges](RepairThrottle::take_cpu_time) it.
    pub async fn work<T: Send + 'static>(
        &self,
        task: Task,
        step: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        self.work_at(Priority::Normal, task, step).await
    }

    /// Like [`RepairThrottle::work`], for a step that may not need the live store's locks.
    pub async fn work_at<T: Send + 'static>(
        &self,
        priority: Priority,
        task: Task,
        step: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let (result, cpu_time) = background::run(priority, step).await?;
        self.take_cpu_time(task, cpu_time).await;
        Ok(result)
    }

    /// On a busy node, waits for as long as this CPU time costs.
    pub async fn take_cpu_time(&self, task: Task, cpu_time: Duration) {
        if self.limit.lock().is_busy() {
            let _ = timeout(WORK_WAIT_MAX, self.take_time(task, 0, cpu_time)).await;
        }
    }

    /// Adjusts the rate once a second. It never returns.
    pub async fn run(&self) {
        let mut seconds = interval(Duration::from_secs(1));
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            seconds.tick().await;
            let mut latencies = Latencies::default();
            for (bucket, count) in self.latencies.iter().flat_map(|counts| counts.iter().enumerate()) {
                latencies.add(bucket, count.swap(0, Ordering::Relaxed));
            }
            let mut limit = self.limit.lock();
            limit.second(latencies, self.now_ms());
            limit.add_peer_requests(self.peer_requests.iter().map(|count| count.swap(0, Ordering::Relaxed)).sum());
        }
    }

    /// Returns the statistics for `INFO`.
    pub fn stats(&self) -> ThrottleStats {
        let limit = self.limit.lock();
        ThrottleStats {
            bytes_per_s: limit.bytes_per_s(),
            waiting: self.waiting.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
            p99_us: limit.p99_us(),
        }
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }
}

/// Counts a waiting caller until its wait ends or is cancelled.
struct Waiting<'a>(&'a AtomicU64);

impl Waiting<'_> {
    fn new(waiting: &AtomicU64) -> Waiting<'_> {
        waiting.fetch_add(1, Ordering::Relaxed);
        Waiting(waiting)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn throttle() -> RepairThrottle {
        let throttle = RepairThrottle::default();
        throttle.set(50, 32_000);
        throttle
    }

    #[tokio::test]
    async fn callers_get_their_bytes_in_arrival_order() {
        let throttle = throttle();
        let begun = Instant::now();
        let order = Mutex::new(Vec::new());
        let taker = async |name: u32, bytes: u64| {
            throttle.take(Task::Handoff, bytes).await;
            order.lock().push((name, begun.elapsed()));
        };
        tokio::join!(taker(1, 16_000), taker(2, 1_600), taker(3, 200), async {
            tokio::task::yield_now().await;
            assert_eq!(throttle.stats().waiting, 2);
        });
        let order = order.into_inner();
        assert_eq!(order.iter().map(|(name, _)| *name).collect::<Vec<_>>(), [1, 2, 3]);
        assert!(order[1].1 >= Duration::from_millis(499) && order[2].1 >= Duration::from_millis(549), "{order:?}");
        assert_eq!((throttle.stats().waiting, throttle.stats().bytes), (0, 17_800));
    }

    #[tokio::test]
    async fn take_time_limits_work_to_half_of_the_time() {
        let throttle = throttle();
        let begun = Instant::now();
        for _ in 0..5 {
            throttle.take_time(Task::Exchange, 1, Duration::from_millis(40)).await;
        }
        let rested = begun.elapsed();
        assert!(rested >= Duration::from_millis(155), "{rested:?} for the first four of 40 ms");
    }

    #[tokio::test]
    async fn time_costs_four_times_as_much_on_a_busy_node() {
        let throttle = throttle();
        (0..1000).for_each(|_| throttle.observe(Duration::from_millis(1)));
        let _ = timeout(Duration::from_millis(10), throttle.run()).await;
        throttle.take_time(Task::Exchange, 0, Duration::from_millis(10)).await;
        assert_eq!(throttle.stats().bytes, 4 * 320);
    }

    #[tokio::test]
    async fn slow_requests_lower_the_rate() {
        let throttle = throttle();
        throttle.observe(Duration::from_millis(80));
        let seconds = tokio::time::timeout(Duration::from_millis(100), throttle.run()).await;
        assert!(seconds.is_err(), "it never finishes");
        let stats = throttle.stats();
        assert_eq!((stats.bytes_per_s, stats.p99_us / 20_000), (16_000, 4));
    }

    #[tokio::test]
    async fn small_steps_do_not_wait_for_the_debt_of_another_task() {
        let throttle = throttle();
        throttle.take(Task::Exchange, 32_000).await;
        let mut granted = 0;
        while granted < 100 && tokio::time::timeout(Duration::ZERO, throttle.take(Task::Rebuild, 10)).await.is_ok() {
            granted += 1;
        }
        assert_eq!(granted, 12, "the quantum is 125 bytes");
    }

    #[tokio::test]
    async fn cancelled_wait_consumes_no_budget() {
        let throttle = throttle();
        throttle.take(Task::Handoff, 1_600).await;
        assert!(
            tokio::time::timeout(Duration::from_millis(1), throttle.take(Task::Handoff, 32_000_000)).await.is_err()
        );
        throttle.take(Task::Handoff, 1).await;
        assert_eq!((throttle.stats().waiting, throttle.stats().bytes), (0, 1_601));
    }
}
