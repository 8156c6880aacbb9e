//! Applies the [`Coverage`] of a snapshot to the ring and the databases of a view.

use super::view::View;
use crate::domain::key::{DATABASES, Partition};
use crate::dynamo::snapshot::Coverage;

impl View {
    /// Whether the nodes that `has_copy` accepts are enough for the keys of a database in one partition.
    pub fn covers(
        &self,
        coverage: Coverage,
        (database, partition): (u8, Partition),
        has_copy: impl Fn(u16) -> bool,
    ) -> bool {
        let (policy, quorums) =
            (self.policies[usize::from(database)], self.configuration.ring.quorums[usize::from(database)]);
        let voters = policy.within_region().filter(|_| quorums.is_local()).map(|within| usize::from(within.n));
        let region = |node: u16| self.nodes[usize::from(node)].region.as_str();
        coverage.is_met(self.ring.homes(partition, policy.n.into()), voters, region, has_copy)
    }

    /// Whether `nodes` are enough for every key.
    pub fn covers_all_keys(&self, coverage: Coverage, nodes: &[u16]) -> bool {
        let mut databases = Vec::from_iter(0..DATABASES);
        databases.dedup_by_key(|database| self.configuration.ring.quorums[usize::from(*database)]);
        (0..self.ring.partitions().count()).map(|number| Partition(number as u16)).all(|partition| {
            databases.iter().all(|database| self.covers(coverage, (*database, partition), |node| nodes.contains(&node)))
        })
    }
}
