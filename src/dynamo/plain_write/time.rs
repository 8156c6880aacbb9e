//! The time that the parts of the machine take with their events.

use std::ops::{Add, Sub};
use std::time::Duration;

/// A reading of a monotonic clock. Tests and models use a [`Duration`].
pub trait Time: Copy + Ord + Add<Duration, Output = Self> + Sub<Self, Output = Duration> {}

impl<T: Copy + Ord + Add<Duration, Output = T> + Sub<T, Output = Duration>> Time for T {}
