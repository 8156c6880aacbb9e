//! Reproducible random numbers. Every failure prints its seed.

/// A xorshift generator.
pub struct Random(u64);

impl Random {
    /// Creates a generator. The same seed always produces the same numbers.
    pub fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// The next number.
    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    /// A number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }

    /// Returns true once in this many calls, on average.
    pub fn one_in(&mut self, calls: usize) -> bool {
        self.below(calls) == 0
    }

    /// A duration within a range of milliseconds.
    pub fn milliseconds(&mut self, range: std::ops::Range<usize>) -> std::time::Duration {
        std::time::Duration::from_millis((range.start + self.below(range.len())) as u64)
    }

    /// Returns up to `count` of the items, in random order.
    pub fn subset<T>(&mut self, mut items: Vec<T>, count: usize) -> Vec<T> {
        items.sort_by_cached_key(|_| self.next());
        items.truncate(count);
        items
    }

    /// Picks a random element.
    pub fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        &choices[self.below(choices.len())]
    }
}
