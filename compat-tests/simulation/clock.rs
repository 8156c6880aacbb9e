//! When simulated time begins, and how it advances.

use std::time::Duration;

/// The Unix time at which every simulation begins.
pub const EPOCH_S: u64 = 1_800_000_000;

/// Simulated time advances in steps of this length.
pub const TICK: Duration = Duration::from_millis(1);
