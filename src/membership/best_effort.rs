//! The `best-effort` setting of a database, which lets Redis commands run without a majority of their keys' home nodes.
//!
//! Nodes need not agree on it at every moment, so it is kept in the shared registers rather than in the cluster state.

use super::Membership;
use super::view::View;
use crate::config::BestEffort;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{DATABASES, Partition};
use crate::domain::policy::Policy;
use crate::dynamo::gossip::registers::Registers;
use crate::dynamo::transaction::homes::voters;
use std::sync::atomic::Ordering::Relaxed;

/// The name of the register that holds the setting of a stored database.
pub fn register_name(database: u8) -> String {
    format!("best-effort/{database}")
}

impl Membership {
    /// Takes the settings from the registers. Every request needs them, so they are kept as bits.
    pub fn follow_best_effort(&self, registers: &Registers) {
        for (databases, word) in self.best_effort.iter().zip(["yes", "no"]) {
            let chosen = (0..DATABASES).filter(|database| registers.get(&register_name(*database)) == Some(word));
            databases.store(chosen.map(|database| 1 << database).sum(), Relaxed);
        }
    }

    /// The setting of a stored database.
    #[inline]
    pub fn best_effort(&self, database: u8) -> BestEffort {
        match self.best_effort.each_ref().map(|databases| databases.load(Relaxed) >> database & 1 == 1) {
            [true, _] => BestEffort::Yes,
            [_, true] => BestEffort::No,
            _ => BestEffort::Auto,
        }
    }

    /// Whether a Redis command with these quorums continues without a majority.
    #[inline]
    pub fn is_best_effort(&self, view: &View, database: u8, policy: Policy) -> bool {
        match self.best_effort(database) {
            _ if is_broken(Mutation::RunsWithoutMajority) => true,
            BestEffort::Auto => policy.r.min(policy.w) <= policy.n / 2 && !view.has_regions(),
            setting => setting == BestEffort::Yes,
        }
    }

    /// The number of a stored database's partitions that lack a read or a write quorum for this node's Redis commands.
    pub fn unserved_partitions(&self, view: &View, database: u8) -> usize {
        if view.nodes.iter().all(|node| node.is_dead || node.is_reachable()) {
            return 0;
        }
        let policy = self.for_redis(view, database, view.policy(database));
        let count = policy.within_region().filter(|_| view.has_regions()).unwrap_or(policy).n;
        let is_unserved = |partition: &Partition| {
            let all_homes = view.read_homes_in(*partition, database);
            let homes = voters(all_homes, count, Some(view.me as u16), |node| &view.node(node).region);
            let replicas = if policy.sloppy { view.ring.preference(*partition) } else { &homes };
            let reachable = replicas.iter().filter(|node| view.node(**node).is_reachable()).count();
            reachable < usize::from(policy.r.max(policy.w)).min(homes.len())
        };
        (0..view.ring.partitions().count()).map(|number| Partition(number as u16)).filter(is_unserved).count()
    }

    /// A policy as it applies to Redis commands. Fallback nodes count toward their quorums only in a best-effort database.
    #[inline]
    pub fn for_redis(&self, view: &View, database: u8, policy: Policy) -> Policy {
        Policy { sloppy: policy.sloppy && self.is_best_effort(view, database, policy), ..policy }
    }
}
