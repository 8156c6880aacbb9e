//! Routes a plain write until it takes effect, usually as a [draft](super::draft) at its first home node.
//!
//! | Role | Part | Stages |
//! |---|---|---|
//! | Any node that coordinates the write | [`attempts`] | placing, drafting, comparing, claiming, locking, direct, done |
//! | The origin, while another node has the write | [`outstanding`] | forwarded, claimed, fencing |
//!
//! # Invariants
//! - A write runs again only if no node has stored it, and none ever will.
//! - A batch's operations on one key take effect in order, however many rounds and nodes they need.

pub mod attempts;
pub mod outstanding;

use std::ops::{Add, Sub};
use std::time::Duration;

/// A reading of a monotonic clock, which the parts take with their events. Tests and models use a [`Duration`].
pub trait Time: Copy + Ord + Add<Duration, Output = Self> + Sub<Self, Output = Duration> {}

impl<T: Copy + Ord + Add<Duration, Output = T> + Sub<T, Output = Duration>> Time for T {}
