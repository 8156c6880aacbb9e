//! The threads that [read ahead](super::read_ahead). Another one starts whenever all of them are busy.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread::{Builder, JoinHandle, Scope};

use super::read_ahead::{KEYS_PER_TURN, READERS};
use super::state::EngineState;

/// Owns the read-ahead threads, and stops them when dropped.
pub(super) struct Readers {
    state: Arc<EngineState>,
    /// The first thread, which joins the others.
    thread: Option<JoinHandle<()>>,
}

impl Readers {
    pub(super) fn start(state: Arc<EngineState>) -> std::io::Result<Readers> {
        let pool = Pool { state: state.clone(), threads: AtomicUsize::new(1), busy: AtomicUsize::new(0) };
        let thread = Builder::new().name("read".into()).spawn(move || std::thread::scope(|scope| pool.run(scope)))?;
        Ok(Readers { state, thread: Some(thread) })
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.state.read_ahead.close();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Pool {
    state: Arc<EngineState>,
    threads: AtomicUsize,
    busy: AtomicUsize,
}

impl Pool {
    fn run<'a>(&'a self, scope: &'a Scope<'a, '_>) {
        while let Some((batch, from)) = self.state.read_ahead.next() {
            let busy = self.busy.fetch_add(1, Relaxed) + 1;
            if busy < READERS
                && self.threads.compare_exchange(busy, busy + 1, Relaxed, Relaxed).is_ok()
                && Builder::new().name("read".into()).spawn_scoped(scope, move || self.run(scope)).is_err()
            {
                self.threads.fetch_sub(1, Relaxed);
            }
            for key in batch.keys[from..].iter().take(KEYS_PER_TURN) {
                // An error is reported when the command reads the key itself.
                let _ = catch_unwind(AssertUnwindSafe(|| drop(self.state.get_object(key, true))));
            }
            self.busy.fetch_sub(1, Relaxed);
        }
    }
}
