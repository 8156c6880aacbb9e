//! Bounds on the expiry times of the members of a large collection, so that most operations need not visit every member.

use crate::domain::object::Register;

/// Lower and upper bounds on the deadlines in the members' own registers, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryBounds {
    pub(super) earliest: u64,
    pub(super) latest: u64,
}

impl ExpiryBounds {
    /// The bounds of an empty collection.
    pub(super) const NONE: ExpiryBounds = ExpiryBounds { earliest: u64::MAX, latest: 0 };

    /// Widens the bounds to include `register`.
    pub(super) fn with(self, register: Register) -> ExpiryBounds {
        ExpiryBounds { earliest: self.earliest.min(end(register)), latest: self.latest.max(end(register)) }
    }
}

/// When a register expires, in Unix milliseconds; `u64::MAX` if it never does.
pub(super) fn end((_, at): Register) -> u64 {
    at.unwrap_or(u64::MAX)
}
