//! The node's environment: the clock, randomness, blocking threads, sockets and the limit on open files. Simulation
//! tests replace them with deterministic versions.
//!
//! # Contract
//! - All node and client sockets, wall-clock time, elapsed time, randomness and blocking work come from this module.
//!   The exception is tokio's timers, which follow the runtime that they are used on.
//! - Unless the process [is simulated](is_simulated), every name here is the real implementation.
//! - In a simulation, a whole node runs on one thread inside turmoil, and the same seed always produces the same
//!   history. See the `simulation` submodule.
//!
//! This module makes no decisions and keeps no state.

pub mod boot;
pub mod lockstep;
pub mod net;
pub mod open_files;
pub mod simulation;

use crate::util::simulated::is_simulated;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::LazyLock;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::task::JoinHandle;

#[cfg(not(feature = "simulation"))]
pub use std::time::Instant;
// Outside a simulation, Tokio reads the same clock as the standard library.
#[cfg(feature = "simulation")]
pub use tokio::time::Instant;

/// The environment variable that sets the wall clock back by some milliseconds. Only a node that replays a log has it.
pub const CLOCK_BEHIND_VARIABLE: &str = "DYNAMIS_REPLAY_CLOCK_BEHIND_MS";

/// Runs blocking work on another thread. The work is boxed for the same reason as a [task](boxed).
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    if is_simulated() {
        let delay = simulation::some_time(simulation::BLOCKED_MS_MAX);
        return spawn(async move {
            tokio::time::sleep(delay).await;
            work()
        });
    }
    tokio::task::spawn_blocking(|| {
        let result = work();
        crate::runtime::heap::end_job();
        result
    })
}

/// Waits for a thread, if there is one, when it is dropped. Its owner first tells the thread to stop.
pub struct Joined<T = ()>(pub Option<std::thread::JoinHandle<T>>);

impl<T> Drop for Joined<T> {
    fn drop(&mut self) {
        let _ = self.0.take().map(std::thread::JoinHandle::join);
    }
}

/// A background thread. Dropping this tells the thread to stop, and waits for it.
pub struct OwnedThread {
    stop: Box<dyn Fn() + Send + Sync>,
    _thread: Joined,
}

impl OwnedThread {
    /// Starts a thread that runs `work`. `stop` has to make `work` return.
    pub fn spawn(
        name: &str,
        work: impl FnOnce() + Send + 'static,
        stop: impl Fn() + Send + Sync + 'static,
    ) -> std::io::Result<OwnedThread> {
        let thread = std::thread::Builder::new().name(name.into()).spawn(work)?;
        Ok(OwnedThread { stop: Box::new(stop), _thread: Joined(Some(thread)) })
    }
}

impl Drop for OwnedThread {
    fn drop(&mut self) {
        (self.stop)();
    }
}

/// The wall clock, in Unix milliseconds.
pub fn wall_ms() -> u64 {
    static BEHIND_MS: LazyLock<u64> =
        LazyLock::new(|| std::env::var(CLOCK_BEHIND_VARIABLE).ok().and_then(|ms| ms.parse().ok()).unwrap_or(0));
    if is_simulated() {
        return simulation::wall_ms();
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX).saturating_sub(*BEHIND_MS)
}

pub fn random_bytes<const COUNT: usize>() -> [u8; COUNT] {
    if is_simulated() { simulation::random_bytes() } else { rand::random() }
}

/// Erases the type of a task before it is spawned. Tokio compiles its task machinery again for each type, which would
/// be a tenth of all the code in this crate.
pub fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(task)
}

/// Spawns a [`boxed`] task.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(task))
}

/// Lets all ready tasks run first. Unlike with `yield_now`, any thread may then resume the caller.
pub async fn yield_to_ready() {
    let mut yielded = false;
    poll_fn(|context| match std::mem::replace(&mut yielded, true) {
        true => Poll::Ready(()),
        false => {
            context.waker().wake_by_ref();
            Poll::Pending
        }
    })
    .await;
}

/// Returns the result of a future if that takes no waiting, and cancels it otherwise.
#[inline]
pub fn poll_once<T>(work: impl Future<Output = T>) -> Option<T> {
    match pin!(work).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// A future that runs in its caller's task, and moves to a task of its own if it is dropped after it has started.
pub struct Uncancellable<T: Send + 'static> {
    work: Option<Pin<Box<dyn Future<Output = T> + Send>>>,
    has_started: bool,
}

impl<T: Send + 'static> Uncancellable<T> {
    pub fn new(work: impl Future<Output = T> + Send + 'static) -> Self {
        Uncancellable { work: Some(Box::pin(work)), has_started: false }
    }
}

impl<T: Send + 'static> Future for Uncancellable<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        // A future that panics is not put back.
        let mut work = self.work.take().expect("a future is not polled after it has ended");
        let polled = work.as_mut().poll(context);
        self.has_started = true;
        self.work = polled.is_pending().then_some(work);
        polled
    }
}

impl<T: Send + 'static> Drop for Uncancellable<T> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take()
            && self.has_started
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(work);
        }
    }
}

/// The number of tasks after which a worker polls its sockets and runs its deferred tasks. This is Tokio's default.
pub const TASKS_PER_POLL: u32 = 61;

/// Yields until the worker has polled its sockets, so that the requests that have arrived meanwhile run too.
pub async fn yield_to_io() {
    for _ in 0..TASKS_PER_POLL {
        yield_to_ready().await;
    }
}

/// A future panicked. The panic has been logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Panicked;

/// Runs a future to completion, and converts a panic into an error.
pub async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T, Panicked> {
    let mut work = pin!(work);
    poll_fn(|context| match catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context))) {
        Ok(Poll::Pending) => Poll::Pending,
        Ok(Poll::Ready(done)) => Poll::Ready(Ok(done)),
        Err(_) => Poll::Ready(Err(Panicked)),
    })
    .await
}

/// The delay before a task that panicked is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Runs a long-lived task that others depend on, and restarts it whenever it panics.
pub async fn restart_on_panic<F: Future<Output = ()>>(what: &str, work: impl Fn() -> F) {
    while catch_panic(work()).await.is_err() {
        tracing::error!("{what}: this task panicked and will be restarted; please report this bug");
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

/// Returns an unpredictable random number.
pub fn random_u64() -> u64 {
    u64::from_le_bytes(random_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn task_is_restarted_after_a_panic_but_not_after_completion() {
        let begun = AtomicUsize::new(0);
        let work = || async {
            yield_to_ready().await;
            assert!(begun.fetch_add(1, Ordering::Relaxed) > 0, "the first time it fails");
        };
        restart_on_panic("a test", work).await;
        assert_eq!(begun.into_inner(), 2);
        assert_eq!(catch_panic(async { 7 }).await, Ok(7));
    }
}
