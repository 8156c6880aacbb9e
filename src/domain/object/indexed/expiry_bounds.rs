//! Bounds on the expiry times of the members of a large collection, so that most operations need not visit every member.

use crate::domain::object::Register;

/// No member's own register ends before the one or after the other, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryBounds {
    pub(super) earliest: u64,
    pub(super) latest: u64,
}

impl ExpiryBounds {
    /// Those of no member.
    pub(super) const NONE: ExpiryBounds = ExpiryBounds { earliest: u64::MAX, latest: 0 };

    /// With one more.
    pub(super) fn with(self, register: Register) -> ExpiryBounds {
        ExpiryBounds { earliest: self.earliest.min(end(register)), latest: self.latest.max(end(register)) }
    }
}

/// When a register expires, in Unix milliseconds; `u64::MAX` if it never does.
pub(super) fn end((_, at): Register) -> u64 {
    at.unwrap_or(u64::MAX)
}
