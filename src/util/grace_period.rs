//! Grace periods, as in read-copy-update: a writer publishes a change, and then waits until every reader that may have
//! missed it has left its critical section. Readers never wait, and touch only a counter of their own thread.

use crate::util::striped::Striped;
use smallvec::SmallVec;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

/// The lower half of a counter is the number of open sections. The upper half counts how often that has reached zero.
const EMPTIED: u64 = 1 << 32;

/// The critical sections of all threads.
#[derive(Debug, Default)]
pub struct Sections(Striped<AtomicU64>);

/// A critical section, which ends when this is dropped.
#[derive(Debug)]
pub struct Section<'a>(&'a AtomicU64);

/// The sections that were open at one moment.
#[derive(Debug)]
pub struct GracePeriod<'a>(SmallVec<[(&'a AtomicU64, u64); 2]>);

impl Sections {
    /// Starts a critical section.
    #[inline]
    pub fn enter(&self) -> Section<'_> {
        let counter = self.0.local();
        counter.fetch_add(1, SeqCst);
        Section(counter)
    }

    pub fn grace_period(&self) -> GracePeriod<'_> {
        let counters = self.0.iter().map(|counter| (counter, counter.load(SeqCst)));
        GracePeriod(counters.filter(|(_, value)| !value.is_multiple_of(EMPTIED)).collect())
    }
}

impl Drop for Section<'_> {
    #[inline]
    fn drop(&mut self) {
        let left = |value: u64| (value - 1).wrapping_add(if value % EMPTIED == 1 { EMPTIED } else { 0 });
        let _ = self.0.fetch_update(SeqCst, SeqCst, |value| Some(left(value)));
    }
}

impl GracePeriod<'_> {
    /// Whether all its sections have ended.
    pub fn is_over(&self) -> bool {
        self.0.iter().all(|(counter, then)| counter.load(SeqCst) / EMPTIED != then / EMPTIED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grace_period_waits_only_for_earlier_sections() {
        let sections = Sections::default();
        assert!(sections.grace_period().is_over());
        let earlier = sections.enter();
        let period = sections.grace_period();
        drop(sections.enter());
        assert!(!period.is_over());
        drop(earlier);
        let _later = sections.enter();
        assert!(period.is_over());
    }
}
