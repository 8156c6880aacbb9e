//! Limits how many nodes run at once, regardless of the number of test threads. On a busy machine, a node that is
//! waiting for a CPU looks dead to its peers. A test that measures time runs exclusively ([`alone`]), so that it
//! measures Dynamis and not the other tests.
//!
//! Waiting tests are served in arrival order, so tests that need few permits cannot starve a test that needs many. A
//! test that already holds permits bypasses the queue when it needs more, because the first test in the queue may be
//! waiting for the permits that it holds.

use std::cell::Cell;
use std::sync::{Condvar, Mutex, PoisonError};

static QUEUE: Mutex<()> = Mutex::new(());
static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

thread_local! {
    /// The number of permits that this thread's test holds.
    static OWN: Cell<usize> = const { Cell::new(0) };
}

/// The maximum number of nodes that may run at once.
fn nodes_max() -> usize {
    std::thread::available_parallelism().map_or(2, usize::from).clamp(2, 8) * 4
}

/// Permission to run a number of nodes. Dropping it releases the permits.
#[derive(Debug)]
pub struct Permit(usize);

impl Permit {
    /// Waits until `nodes` more nodes may run. A request above the maximum takes all permits.
    pub fn take(nodes: usize) -> Permit {
        let own = OWN.get();
        let _queue = (own == 0).then(|| QUEUE.lock().unwrap_or_else(PoisonError::into_inner));
        // A test that already holds all permits needs no more.
        let nodes = nodes.min(if own == nodes_max() { 0 } else { nodes_max() });
        let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
        while *running + nodes > nodes_max() {
            running = ENDED.wait(running).unwrap_or_else(PoisonError::into_inner);
        }
        *running += nodes;
        OWN.set(own + nodes);
        Permit(nodes)
    }
}

/// Waits until no other test runs a node, and blocks other tests until the permit is dropped. Call this before starting
/// any nodes.
pub fn alone() -> Permit {
    Permit::take(nodes_max())
}

impl Drop for Permit {
    fn drop(&mut self) {
        OWN.set(OWN.get().saturating_sub(self.0));
        *RUNNING.lock().unwrap_or_else(PoisonError::into_inner) -= self.0;
        ENDED.notify_all();
    }
}
