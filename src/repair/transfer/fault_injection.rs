//! Faults that a simulation injects into a ring change. Not part of a server.

use crate::domain::fault_injection::{Mutation, is_broken};

/// Whether copying begins before all know that there are new homes.
pub(super) fn copies_early() -> bool {
    is_broken(Mutation::CopyBeforeAllKnow)
}

/// Whether a version is said to be known while requests of earlier ones run.
pub(super) fn knows_at_once() -> bool {
    is_broken(Mutation::KnowsTooEarly)
}
