//! Striped counters: one value per group of threads, each in its own cache line, to avoid contention and false sharing.
//!
//! # Contract
//! - [`Striped::local`] returns the calling thread's stripe. With more than [`STRIPES`] threads, some share a stripe,
//!   which is slower but still correct.
//! - No two stripes share a cache line. Sharing one for a single counter would cost a fifth as much as a whole `GET`.
//! - [`StripedCounter::sum`] is not an atomic snapshot while other threads are adding, but it includes everything added
//!   before the call.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

pub const STRIPES: usize = 4;

/// Numbers the threads in the order in which they first use a stripe.
static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % STRIPES;
}

/// One value for each stripe.
#[derive(Debug, Default)]
pub struct Striped<T>([Stripe<T>; STRIPES]);

#[derive(Debug, Default)]
#[repr(align(64))]
struct Stripe<T>(T);

impl<T> Striped<T> {
    /// Makes a value for each stripe.
    pub fn of(make: impl Fn() -> T) -> Striped<T> {
        Striped(std::array::from_fn(|_| Stripe(make())))
    }

    /// Returns this thread's stripe.
    pub fn local(&self) -> &T {
        &self.0[STRIPE.with(|stripe| *stripe)].0
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|stripe| &stripe.0)
    }
}

/// A number that all threads add to.
#[derive(Debug, Default)]
pub struct StripedCounter(Striped<AtomicU64>);

impl StripedCounter {
    pub fn add(&self, amount: u64) {
        self.0.local().fetch_add(amount, Ordering::Relaxed);
    }

    /// Returns the total added since creation or the last [`StripedCounter::clear`].
    pub fn sum(&self) -> u64 {
        self.0.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    pub fn clear(&self) {
        self.0.iter().for_each(|count| count.store(0, Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sum_includes_every_thread() {
        let count = &StripedCounter::default();
        std::thread::scope(|scope| {
            for amount in 1..=2 * STRIPES as u64 {
                scope.spawn(move || count.add(amount));
            }
        });
        assert_eq!(count.sum(), (1..=2 * STRIPES as u64).sum::<u64>());
        count.clear();
        assert_eq!(count.sum(), 0);
    }
}
