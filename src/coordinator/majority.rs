//! Decides which operations need a majority of their key's home nodes.
//!
//! # Contract
//! - Fallback nodes count toward the quorums of `DYN.*` commands, and of a [best-effort](crate::membership::best_effort)
//!   database. Any other write only leaves hints with them.
//! - A database is *strict* if its R and W are majorities and it is not best-effort. Its Redis writes commit by a vote or with
//!   locks. In a local or regional database, the majority is that of a region's voters.

use super::Coordinator;
use super::request::placement::policy;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::policy::Policy;
use crate::dynamo::message::operation::Operation;
use crate::membership::view::View;

impl Coordinator {
    /// Whether a Redis command with these quorums continues without a majority.
    #[inline]
    pub(super) fn is_best_effort(&self, view: &View, database: u8, policy: Policy) -> bool {
        self.peers.membership.is_best_effort(view, database, policy)
    }

    /// Whether a Redis command with these quorums is refused without a majority.
    #[inline]
    pub(super) fn is_strict(&self, view: &View, database: u8, policy: Policy) -> bool {
        policy.uses_majorities() && !self.is_best_effort(view, database, policy)
    }

    /// Whether one order holds for all Redis commands on a stored database that use these quorums.
    #[inline]
    pub fn orders_all_keys(&self, database: u8, quorums: (Option<u8>, Option<u8>)) -> bool {
        self.is_strict(&self.glance(), database, self.session_policy(database, quorums))
    }

    /// Whether an operation is refused without a majority.
    #[inline]
    pub(super) fn needs_majority(&self, view: &View, operation: &Operation, policy: Policy) -> bool {
        !operation.is_dynamo() && self.is_strict(view, operation.key.database(), policy)
    }

    /// An operation's [`policy`], which is sloppy only if fallback nodes count toward its quorums.
    #[inline]
    pub(super) fn policy_for(&self, view: &View, operation: &Operation) -> Policy {
        let policy = policy(view, operation);
        match operation.is_dynamo() || is_broken(Mutation::FallbacksReportAbsent) {
            true => policy,
            false => self.peers.membership.for_redis(view, operation.key.database(), policy),
        }
    }

    /// Whether an operation goes ahead of a transaction that no majority can decide. That transaction may still commit,
    /// so only an operation that does without a majority anyway may.
    #[inline]
    pub(super) fn may_overtake(&self, view: &View, operation: &Operation) -> bool {
        let policy = self.policy_for(view, operation);
        policy.sloppy || !policy.uses_majorities() || is_broken(Mutation::StrictCommandOvertakes)
    }

    /// Whether a command has to delete an expired value before it may treat the value as absent. Where no single
    /// majority orders all writes, the deletion could end a session that another region keeps extending. A single
    /// node has no other clock to disagree with.
    #[inline]
    pub(super) fn deletes_expired(&self, view: &View, database: u8) -> bool {
        view.nodes.len() > 1
            && self.is_strict(view, database, view.policy(database))
            && self.replica.clock.time.is_certain()
            && !is_broken(Mutation::ExpiryIsNoWrite)
    }

    /// Whether this node's copy, which may have lost writes or votes, has to be compared before a quorum read uses it.
    #[inline]
    pub(super) fn needs_comparison(&self, view: &View, key: &StorageKey, policy: Policy, writes: bool) -> bool {
        self.participant.has_doubts()
            && self.is_strict(view, key.database(), policy)
            && self.participant.doubts(view, key, writes)
    }
}
