//! Keeps long computations from delaying other tasks.
//!
//! The thread that does such work first hands its other tasks to a new thread. Unlike with
//! [`spawn_blocking`](super::env::spawn_blocking), the work may borrow its data. The handover takes tens of
//! microseconds, so it is only for work that [is large](is_large).
//!
//! # Waits
//! Each such computation takes a thread and its memory, so it waits for its [turn](Turns).

use crate::runtime::env::yield_to_ready;
use crate::runtime::heap;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::{Rc, Weak};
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

/// The number of threads that may do one kind of offloaded work.
const TURNS_MAX: usize = 32;

/// After this wait, work starts without a turn. The disk may hang, and the thread's other tasks must still run.
const TURN_WAIT_MAX: Duration = Duration::from_millis(50);

/// The offloaded computations in progress in this process.
static COMPUTING: Turns = Turns::new();

/// Limits one kind of offloaded work to [`TURNS_MAX`] threads. A thread waits before it hands over its other tasks,
/// which keeps those from starting more.
pub struct Turns {
    taken: Mutex<usize>,
    ended: Condvar,
}

/// Counts one thread until it is dropped.
pub struct Turn<'a>(&'a Turns);

impl Turns {
    #[expect(clippy::new_without_default, reason = "only statics use it")]
    pub const fn new() -> Turns {
        Turns { taken: Mutex::new(0), ended: Condvar::new() }
    }

    /// Blocks for at most [`TURN_WAIT_MAX`].
    pub fn take(&self) -> Turn<'_> {
        let mut taken = self.taken.lock();
        self.ended.wait_while_for(&mut taken, |taken| *taken >= TURNS_MAX, TURN_WAIT_MAX);
        *taken += 1;
        Turn(self)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        *self.0.taken.lock() -= 1;
        self.0.ended.notify_one();
    }
}

thread_local! {
    /// The turn of the outermost computation on this thread.
    static TURN: RefCell<Weak<Turn<'static>>> = const { RefCell::new(Weak::new()) };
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
    let turn = (is_large && can_offload()).then(take_turn);
    wait_if(turn.is_some(), || {
        let result = work();
        if turn.is_some() {
            heap::end_job();
        }
        result
    })
}

fn take_turn() -> Rc<Turn<'static>> {
    TURN.with_borrow_mut(|own| {
        let turn = own.upgrade().unwrap_or_else(|| Rc::new(COMPUTING.take()));
        *own = Rc::downgrade(&turn);
        turn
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
    use std::time::Instant;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn many_computations_share_a_limited_number_of_threads() {
        let (running, deadline) = (std::sync::Arc::new(Mutex::new((0, 0))), Instant::now() + TURN_WAIT_MAX * 4);
        let compute = |_| {
            let running = running.clone();
            let count = move || {
                let mut counts = running.lock();
                *counts = (counts.0 + 1, counts.1.max(counts.0 + 1));
                MutexGuard::unlocked(&mut counts, || {
                    std::thread::sleep(deadline.saturating_duration_since(Instant::now()))
                });
                counts.0 -= 1;
            };
            tokio::spawn(async move { run_if(true, || run_if(true, count)) })
        };
        for task in Vec::from_iter((0..10 * TURNS_MAX).map(compute)) {
            task.await.unwrap();
        }
        let most = running.lock().1;
        assert!(most < 2 * TURNS_MAX, "{most} computations ran at once");
    }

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
