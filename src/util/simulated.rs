//! Says whether this process runs the deterministic simulation.
//!
//! The `simulation` feature only makes the simulation possible. The choice is made at run time, so that the black box
//! tests and the simulation share one build of the library. Without the feature, [`is_simulated`] is the constant
//! `false`, and the compiler removes the code that depends on it.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_SIMULATED: AtomicBool = AtomicBool::new(false);

thread_local! {
/// Whether this thread's simulation sends small values in one frame, as a server does. By default it splits them into
/// chunks, whose flow control adds round trips.
pub static HAS_REAL_FRAMES: Cell<bool> = const { Cell::new(false) };
}

/// Makes every node of this process a simulated one. Call it before the first node starts.
pub fn simulate() {
    IS_SIMULATED.store(true, Ordering::Relaxed);
}

/// Whether nodes use simulated sockets, clocks and threads, and size thresholds that a few keys can reach.
#[inline]
pub fn is_simulated() -> bool {
    cfg!(feature = "simulation") && IS_SIMULATED.load(Ordering::Relaxed)
}
