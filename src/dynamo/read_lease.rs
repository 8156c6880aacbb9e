//! Read leases, with which a home node answers a consistent read by itself.
//!
//! A [holder] *trusts* a leaf of its Merkle tree once a [comparison] has found the same sum at all the leaf's home nodes.
//! It reads a key alone while it has a lease from every other node, and the key's leaf still has the trusted sum. Any change
//! of its copies therefore ends that trust, whether it comes from a write, a repair or a hint.
//!
//! A lease is a promise of its [grantor]: until it ends, the grantor gives a client no result that the holder could
//! contradict. A grantor keeps that promise in one of two ways:
//!
//! - After a plain write or a quorum read, it compares the leaves with their holders before it replies. A holder with
//!   another sum stops trusting. The remaining ones have the result, if a read quorum has their sum. Otherwise the grantor
//!   *revokes* their trust in a second round.
//! - A transaction revokes the leaves of all its keys before any of its writes can be seen, so that no holder can show half
//!   of it. A leaf with a locked key differs from every sum, so nobody trusts it again before the transaction has ended.
//!
//! A grantor waits for a silent holder until the lease has ended, and does not renew it meanwhile. The next lease has a new
//! *term*, which makes the holder compare all its leaves again.
//!
//! # Assumptions
//! The rates of any two clocks differ by less than a tenth, and a machine that is suspended sees that on one of its clocks.
//!
//! # Invariants
//! - While a holder counts a lease as valid, so does its grantor.
//! - A node keeps nothing on disk. After a start, and for a node that it has just learned of, it assumes the longest lease.
//! - Leases are granted only between nodes that know the same nodes. A new node is known to the one that admitted it, so the
//!   leases of those who have not heard of it end within that longest lease.

pub mod grantor;
pub mod holder;
pub mod comparison;

use std::time::Duration;

/// The most nodes that use leases. Each renews its lease at every other, and any failure pauses all writes.
pub const NODES_MAX: usize = 9;

const DURATION_MIN: Duration = Duration::from_millis(100);
pub const DURATION_MAX: Duration = Duration::from_secs(1);

/// The duration of a lease. It counts from the request, and has to outlast the response to the next one.
pub fn duration(round_trip: Duration) -> Duration {
    (DURATION_MIN + 3 * round_trip).min(DURATION_MAX)
}

/// The time between two requests for a lease.
pub fn renewal_interval(duration: Duration) -> Duration {
    duration / 4
}
