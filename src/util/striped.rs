//! Striped counters: a value for each group of threads, each in a cache line of its own, to avoid contention and false
//! sharing.
//!
//! # Contract
//! - [`Striped::local`] is this thread's stripe. More threads than [`STRIPES`] share them; that is slower, not wrong.
//! - No two stripes share a cache line: for one number that is a fifth of what a single GET costs.
//! - [`StripedCounter::sum`] is no moment's number while others add, but never misses what was added before it began.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// How many stripes there are.
pub const STRIPES: usize = 4;

/// The number of the next thread that asks.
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

    /// All stripes.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|stripe| &stripe.0)
    }
}

/// A number that all threads add to.
#[derive(Debug, Default)]
pub struct StripedCounter(Striped<AtomicU64>);

impl StripedCounter {
    /// Adds.
    pub fn add(&self, amount: u64) {
        self.0.local().fetch_add(amount, Ordering::Relaxed);
    }

    /// What was added since the start, or the last [`StripedCounter::clear`].
    pub fn sum(&self) -> u64 {
        self.0.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// Begins anew.
    pub fn clear(&self) {
        self.0.iter().for_each(|count| count.store(0, Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_any_thread_adds_counts_once() {
        let count = StripedCounter::default();
        std::thread::scope(|scope| {
            (1..=2 * STRIPES as u64).for_each(|amount| {
                drop(scope.spawn({
                    let count = &count;
                    move || count.add(amount)
                }))
            });
        });
        assert_eq!(count.sum(), (1..=2 * STRIPES as u64).sum::<u64>());
        count.clear();
        assert_eq!(count.sum(), 0);
    }
}
