//! Makes this node a home node of a partition, for a [ring change](super::transfer) or a [rebuild](super::rebuild).
//! [`stale`] drops the old values that the node should no longer have, and [`copy`] fetches the current ones.
//!
//! Both work in steps of a bounded size, so their memory does not depend on the size of the partition.

pub(super) mod job;

pub(super) mod copy;
pub(super) mod stale;
