//! Counts and logs the damaged files that this process finds.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// The counter belongs to the process, because damage is also found before an engine is open and while it is reopened.
static FOUND: AtomicU64 = AtomicU64::new(0);

/// Counts and logs a file that failed a checksum. `outcome` says what the node does about it.
pub fn record(path: &Path, outcome: &str) {
    FOUND.fetch_add(1, Ordering::Relaxed);
    tracing::error!(path = %path.display(), "found a damaged file; {outcome}; check this node's disk");
}

/// The number of damaged files that this process has found.
pub fn found() -> u64 {
    FOUND.load(Ordering::Relaxed)
}
