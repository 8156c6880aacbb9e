//! Threads with a low priority, so that the kernel lets clients go first when the cores are busy.
//!
//! # Contract
//! - The threads belong to a runtime of their own, because a thread passes its priority on to those that it starts.
//! - Work that takes the locks of the live store must keep the normal [`Priority`]. The kernel could otherwise suspend it
//!   for a long time while a serving thread waits for one of them.
//! - The threads still get about a tenth of a contested core, so their work always finishes.
//! - Only Linux has priorities for threads. A simulation runs all this work like any other.

use crate::runtime::env::{spawn_blocking, yield_to_ready};
use crate::runtime::{heap, offload};
use crate::util::simulated::is_simulated;
use rustix::time::{ClockId, clock_gettime};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::sync::LazyLock;
use std::task::Poll;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{JoinError, JoinSet};

/// The number of threads for [moved](move_task) tasks. A backup uses four connections.
const WORKERS: usize = 4;

/// `None` if its threads could not be started.
static RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(WORKERS).thread_name("background").enable_all();
    builder.on_thread_start(lower_priority);
    builder.build().ok()
});

thread_local! {
    static HAS_LOW_PRIORITY: Cell<bool> = const { Cell::new(false) };
    /// Whether the [`movable`] task that this thread is polling has asked to be moved; `None` outside such a task.
    static WANTS_TO_MOVE: Cell<Option<bool>> = const { Cell::new(None) };
    /// The CPU time of the moved task that this thread is polling, since its last call of [`take_cpu_time`].
    static CPU_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The runtime from which the moved task that this thread is polling has come.
    static ORIGIN: RefCell<Option<Handle>> = const { RefCell::new(None) };
}

/// The priority of the thread that runs some blocking work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// For work on data that clients use too.
    Normal,
    /// For work on immutable data.
    Low,
}

/// Lowers the priority of the calling thread for good.
pub fn lower_priority() {
    HAS_LOW_PRIORITY.set(true);
    // If this fails, the thread merely competes with the clients.
    let _ = rustix::process::nice(10);
}

/// Whether the calling thread has [lowered its priority](lower_priority).
#[inline]
pub fn has_low_priority() -> bool {
    HAS_LOW_PRIORITY.get()
}

fn runtime() -> Option<&'static Runtime> {
    if is_simulated() { None } else { RUNTIME.as_ref() }
}

fn measure<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let (before, result) = (cpu_time(), work());
    (result, if is_simulated() { Duration::ZERO } else { cpu_time().saturating_sub(before) })
}

/// Runs blocking work, and also returns the CPU time that it has used.
pub async fn run<T: Send + 'static>(
    priority: Priority,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<(T, Duration), JoinError> {
    let Some(runtime) = (priority == Priority::Low).then(runtime).flatten() else {
        let job = async { spawn_blocking(|| measure(work)).await };
        // A thread that a moved task starts would inherit its priority.
        return match ORIGIN.with_borrow(Clone::clone) {
            Some(origin) => origin.spawn(job).await?,
            None => job.await,
        };
    };
    let job = move || {
        let measured = measure(work);
        heap::end_job();
        measured
    };
    runtime.spawn_blocking(job).await
}

/// Returns the CPU time that the current task has used on these threads since the last call, up to its last wait.
pub fn take_cpu_time() -> Duration {
    CPU_TIME.take()
}

/// Runs a task that may call [`move_task`]. Dropping the returned future cancels the task wherever it runs.
pub async fn movable(task: impl Future<Output = ()> + Send + 'static) {
    let mut task = Box::pin(task);
    let moves = poll_fn(|context| {
        WANTS_TO_MOVE.set(Some(false));
        let polled = task.as_mut().poll(context);
        match WANTS_TO_MOVE.take() {
            Some(true) if polled.is_pending() => Poll::Ready(true),
            _ => polled.map(|()| false),
        }
    });
    if moves.await
        && let Some(runtime) = runtime()
    {
        let (mut moved, mut cpu_time, mut origin) = (JoinSet::new(), Duration::ZERO, Some(Handle::current()));
        let measured = poll_fn(move |context| {
            CPU_TIME.set(cpu_time);
            ORIGIN.set(origin.take());
            let (polled, used) = measure(|| task.as_mut().poll(context));
            origin = ORIGIN.take();
            cpu_time = CPU_TIME.take() + used;
            polled
        });
        moved.spawn_on(measured, runtime.handle());
        moved.join_next().await;
    }
}

/// Moves the current task to these threads for good. A task that cannot move is [offloaded](offload) instead.
pub async fn move_task() {
    match runtime() {
        Some(_) if WANTS_TO_MOVE.get().is_some() => {
            WANTS_TO_MOVE.set(Some(true));
            yield_to_ready().await;
        }
        Some(_) if has_low_priority() => {}
        _ => offload::begin_if(true).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses at least 20 ms of CPU time.
    fn spin() {
        let until = clock_gettime(ClockId::ThreadCPUTime).tv_nsec / 10_000_000 + 3;
        while clock_gettime(ClockId::ThreadCPUTime).tv_nsec / 10_000_000 != until % 100 {}
    }

    #[tokio::test]
    async fn work_is_charged_for_its_cpu_time_but_not_for_waiting() {
        for priority in [Priority::Normal, Priority::Low] {
            assert!(run(priority, spin).await.unwrap().1 >= Duration::from_millis(20));
            let wait = || std::thread::sleep(Duration::from_millis(100));
            assert!(run(priority, wait).await.unwrap().1 < Duration::from_millis(20));
        }
    }

    #[tokio::test]
    async fn moved_task_is_charged_once_for_its_cpu_time() {
        let (report, reported) = tokio::sync::oneshot::channel();
        let task = async move {
            move_task().await;
            spin();
            tokio::task::yield_now().await;
            report.send([take_cpu_time(), take_cpu_time()]).unwrap();
        };
        movable(task).await;
        let [first, second] = reported.await.unwrap();
        assert!(first >= Duration::from_millis(20) && second.is_zero());
    }

    #[tokio::test]
    async fn moved_task_still_runs_work_at_the_normal_priority() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let (report, reported) = tokio::sync::oneshot::channel();
        let task = async move {
            move_task().await;
            report.send(run(Priority::Normal, niceness).await.unwrap().0).unwrap();
        };
        movable(task).await;
        assert_eq!(reported.await.unwrap(), niceness());
    }

    #[tokio::test]
    async fn moved_task_continues_with_a_lower_priority() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let (before, (report, reported)) = (niceness(), tokio::sync::oneshot::channel());
        let task = async move {
            let at_first = niceness();
            move_task().await;
            move_task().await;
            report.send((at_first, niceness())).unwrap();
        };
        movable(task).await;
        assert_eq!((reported.await.unwrap(), niceness()), ((before, (before + 10).min(19)), before));
    }
}
