//! Chooses the executor of a transaction. Locks make any choice safe, so it needs the statuses of nodes but no lease.

use super::{Choice, Home, LeaseState, Leases};
use std::time::Duration;

impl Leases {
    /// The first available node among the candidates.
    pub fn executor(&mut self, mut candidates: impl Iterator<Item = Home>, now: Duration) -> Choice {
        let choice = candidates.find_map(|home| match self.lease_state(&home, now) {
            LeaseState::Known { is_available: true, .. } => Some(Choice::At(home.tag)),
            LeaseState::Unknown | LeaseState::Overdue => Some(Choice::Wait),
            _ => None,
        });
        choice.unwrap_or(Choice::Anywhere)
    }
}
