//! Lets tests turn all fast paths off, to compare them with the general path.

/// Whether fast paths may be taken.
#[cfg(not(test))]
pub const fn is_open() -> bool {
    true
}

/// Records that a fast path was taken.
#[cfg(not(test))]
pub const fn note_taken() {}

#[cfg(test)]
pub use test_support::*;

/// The switch that test builds use.
#[cfg(test)]
mod test_support {
    use std::cell::Cell;

    thread_local! {
        static IS_CLOSED: Cell<bool> = const { Cell::new(false) };
        static TAKEN: Cell<usize> = const { Cell::new(0) };
    }

    /// Enables or disables all fast paths on this thread.
    pub fn set_open(is_open: bool) {
        IS_CLOSED.set(!is_open);
    }

    /// Whether fast paths may be taken.
    pub fn is_open() -> bool {
        !IS_CLOSED.get()
    }

    /// Records that a fast path was taken.
    pub fn note_taken() {
        TAKEN.set(TAKEN.get() + 1);
    }

    /// How often a fast path was taken on this thread.
    pub fn taken() -> usize {
        TAKEN.get()
    }
}
