//! The `best-effort` policy of a database, which prefers a possibly wrong answer to an error while home nodes are down.
//!
//! Nodes need not agree on it at every moment, so it is kept in the shared registers rather than in the cluster state.

use super::Coordinator;
use crate::config::BestEffort;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::policy::Policy;
use crate::dynamo::message::operation::Operation;
use crate::dynamo::transaction::homes::majority;
use crate::membership::view::View;

/// The name of the register that holds the setting of a stored database.
pub fn register_name(database: u8) -> String {
    format!("best-effort/{database}")
}

impl Coordinator {
    /// The setting of a stored database.
    pub fn best_effort(&self, database: u8) -> BestEffort {
        match self.registers.get().get(&register_name(database)) {
            Some("yes") => BestEffort::Yes,
            Some("no") => BestEffort::No,
            _ => BestEffort::Auto,
        }
    }

    /// Whether a request with these quorums continues where it would otherwise be refused.
    pub(super) fn is_best_effort(&self, database: u8, policy: Policy) -> bool {
        match self.best_effort(database) {
            _ if is_broken(Mutation::RunsWithoutMajority) => true,
            BestEffort::Auto if self.glance().has_regions() => false,
            BestEffort::Auto => usize::from(policy.r.min(policy.w)) < majority(policy.n.into()),
            setting => setting == BestEffort::Yes,
        }
    }

    /// Whether this node's copy, which may have lost writes or votes, has to be compared before a quorum read uses it.
    #[inline]
    pub(super) fn needs_comparison(&self, view: &View, key: &StorageKey, policy: Policy, writes: bool) -> bool {
        self.participant.has_doubts()
            && policy.n > 1
            && policy.uses_majorities()
            && self.participant.doubts(view, key, writes)
            && !self.is_best_effort(key.database(), policy)
    }

    /// Whether a write is refused unless it reaches a majority of its home nodes.
    pub(super) fn needs_majority(&self, operation: &Operation, policy: Policy) -> bool {
        policy.uses_majorities()
            && operation.kind.needs_majority()
            && !self.is_best_effort(operation.key.database(), policy)
    }
}
