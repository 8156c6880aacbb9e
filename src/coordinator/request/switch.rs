//! Lets tests make every command wait for the scheduler and a quorum machine, which must not change its result.

/// Whether commands may run to completion.
#[cfg(not(test))]
pub const fn is_open() -> bool {
    true
}

/// Records that commands have run to completion.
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

    /// Opens or closes the switch of this thread.
    pub fn set_open(is_open: bool) {
        IS_CLOSED.set(!is_open);
    }

    /// Whether commands may run to completion.
    pub fn is_open() -> bool {
        !IS_CLOSED.get()
    }

    /// Records that commands have run to completion.
    pub fn note_taken() {
        TAKEN.set(TAKEN.get() + 1);
    }

    /// How often commands have run to completion on this thread.
    pub fn taken() -> usize {
        TAKEN.get()
    }
}
