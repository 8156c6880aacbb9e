//! Finds the [settled watermark](crate::domain::object::gc::GcBounds::settled), which follows the GC watermark one step
//! behind.

use crate::domain::causality::Hlc;

/// The settled watermark of one node. After a restart, it is zero until the GC watermark has risen again.
#[derive(Debug, Default)]
pub struct Settled {
    watermark: Hlc,
    /// The next value. Every home node had all writes up to it by the time `known_at`.
    next: Hlc,
    known_at: Hlc,
}

impl Settled {
    /// The current value.
    pub fn watermark(&self) -> Hlc {
        self.watermark
    }

    /// Takes a new GC watermark. `now` must be at least as high as every node's clock.
    pub fn observe(&mut self, gc_watermark: Hlc, now: Hlc) {
        if gc_watermark >= self.known_at {
            *self = Settled { watermark: self.next, next: gc_watermark.max(self.next), known_at: now };
        }
        // A clock that was wrong must not stop this for as long as it was ahead.
        self.known_at = self.known_at.min(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watermark_settles_once_the_time_of_its_adoption_is_stable() {
        let mut settled = Settled::default();
        let steps = [(10, 50), (49, 60), (50, 70), (69, 80), (75, 90)].map(|(gc_watermark, now)| {
            settled.observe(Hlc(gc_watermark), Hlc(now));
            settled.watermark().0
        });
        assert_eq!(steps, [0, 0, 10, 10, 50]);
    }
}
