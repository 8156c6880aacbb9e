//! The threads that [read ahead](super::read_ahead).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;

use super::read_ahead::{KEYS_PER_TURN, READERS};
use super::state::EngineState;

/// Owns the read-ahead threads, and stops them when dropped.
pub(super) struct Readers {
    state: Arc<EngineState>,
    threads: Vec<JoinHandle<()>>,
}

impl Readers {
    pub(super) fn start(state: Arc<EngineState>) -> std::io::Result<Readers> {
        let mut readers = Readers { state, threads: Vec::new() };
        for _ in 0..READERS {
            let works_for = readers.state.clone();
            let thread = std::thread::Builder::new().name("read".into());
            readers.threads.push(thread.spawn(move || run(&works_for))?);
        }
        Ok(readers)
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.state.read_ahead.close();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn run(state: &EngineState) {
    while let Some((batch, from)) = state.read_ahead.next() {
        for key in batch.keys[from..].iter().take(KEYS_PER_TURN) {
            // An error is reported when the command reads the key itself.
            let _ = catch_unwind(AssertUnwindSafe(|| drop(state.get_object(key, true))));
        }
    }
}
