//! Keeps long computations from delaying other tasks.
//!
//! The thread that does such work first hands its other tasks to a new thread. Unlike with
//! [`spawn_blocking`](super::env::spawn_blocking), the work may borrow its data. The handover takes tens of
//! microseconds, so it is only for work that [is large](is_large).

use crate::runtime::env::yield_to_ready;
use crate::runtime::heap;
use parking_lot::{Mutex, MutexGuard};
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;
use tokio::runtime::{Handle, RuntimeFlavor};

/// The number of keys, commands or members that takes some milliseconds to process.
const LARGE_ITEMS: usize = 4096;

/// The encoded size of data that takes about as long.
const LARGE_BYTES: usize = 512 << 10;

/// The size of a plain value that takes about as long to copy into fresh memory and to checksum.
pub const SLOW_COPY_BYTES: usize = 4 << 20;

/// A thread that has waited this long for a lock hands its other tasks to another thread.
pub const LOCK_PATIENCE: Duration = Duration::from_millis(2);

thread_local! {
    /// Whether the [`scope`] that this thread is polling is offloaded; `None` outside a scope.
    static IS_OFFLOADED: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Whether work on this many items and bytes would delay other clients noticeably.
pub fn is_large(items: usize, bytes: usize) -> bool {
    items >= LARGE_ITEMS || bytes >= LARGE_BYTES
}

/// Runs a function, and offloads it if it is large. A runtime with a single thread cannot offload.
#[inline]
pub fn run_if<T>(is_large: bool, work: impl FnOnce() -> T) -> T {
    wait_if(is_large, || {
        let result = work();
        if is_large && can_offload() {
            heap::end_job();
        }
        result
    })
}

/// Like [`run_if`], for a function that may block but allocates little.
#[inline]
pub fn wait_if<T>(may_block: bool, work: impl FnOnce() -> T) -> T {
    if !may_block {
        return work();
    }
    let (mut work, mut result) = (Some(work), None);
    run(&mut || result = work.take().map(|work| work()));
    result.expect("the work has run once")
}

fn run(work: &mut dyn FnMut()) {
    if can_offload() { tokio::task::block_in_place(work) } else { work() }
}

fn can_offload() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Locks a mutex whose holder may be reading the disk.
#[inline]
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.try_lock_for(LOCK_PATIENCE).unwrap_or_else(|| wait_if(true, || mutex.lock()))
}

/// Runs a future that may turn out to be large, in which case it calls [`begin_if`].
pub fn scope<F: Future>(mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
    let mut is_offloaded = false;
    poll_fn(move |context| {
        let outer = IS_OFFLOADED.replace(Some(is_offloaded));
        let polled = run_if(is_offloaded, || work.as_mut().poll(context));
        is_offloaded = IS_OFFLOADED.replace(outer) == Some(true);
        polled
    })
}

/// Offloads the rest of the innermost [`scope`] if its work is large.
pub async fn begin_if(is_large: bool) {
    if is_large && IS_OFFLOADED.get() == Some(false) {
        IS_OFFLOADED.set(Some(true));
        yield_to_ready().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_an_offloaded_scope_blocks_the_only_worker() {
        let work = async {
            begin_if(true).await;
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(30))
        };
        assert_eq!(tokio::spawn(async { scope(std::pin::pin!(work)).await }).await.unwrap(), Ok(()));
    }
}
