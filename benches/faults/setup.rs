//! The cluster size, the failing node and the time limit that the measurements share.

pub const NODES: usize = 3;
/// The node that fails.
pub const VICTIM: usize = 2;
/// The longest wait for a node to be repaired.
pub const WHOLE_SECONDS_MAX: u64 = 300;
