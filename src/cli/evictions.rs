//! Counts the keys that a cluster evicts while a subcommand writes to it, because they may be among the written ones.

use super::cluster::{Cluster, RetryBudget};
use crate::resp::reply::Reply;
use std::collections::BTreeMap;

/// What an operator can do about evictions.
pub const REMEDY: &str = "raise maxdisk on every node, or set maxmemory-policy to noeviction";

#[derive(Default)]
pub struct Evictions {
    /// The number of keys that have been evicted so far.
    pub total: u64,
    /// Each node's counter at the latest check, by ID. It stays empty for as long as the cluster is no cache.
    counters: BTreeMap<String, u64>,
}

impl Evictions {
    /// Starts to count from `total`. It does not wait for a node that is down, so all evictions of that node will count
    /// as new.
    pub fn watch(cluster: &mut Cluster, total: u64) -> Result<Evictions, String> {
        let mut evictions = Evictions::default();
        evictions.poll(cluster)?;
        Ok(Evictions { total, ..evictions })
    }

    /// Adds the new evictions of the nodes that respond. Returns whether all of them did.
    pub fn poll(&mut self, cluster: &mut Cluster) -> Result<bool, String> {
        let nodes = self.nodes(cluster)?;
        let counters: Vec<(String, u64)> = nodes.iter().filter_map(counter).collect();
        let is_complete = counters.len() == nodes.len();
        for (id, now) in counters {
            let before = self.counters.insert(id, now).unwrap_or(0);
            // A counter that has fallen was reset.
            self.total += now.checked_sub(before).unwrap_or(now);
        }
        Ok(is_complete)
    }

    /// Polls until all nodes have responded.
    pub fn poll_all(&mut self, cluster: &mut Cluster) -> Result<(), String> {
        let mut patience = RetryBudget::new(cluster.timeout);
        while !self.poll(cluster)? {
            patience.wait("a node does not say whether it has evicted keys; DYN.STATUS shows which")?;
        }
        Ok(())
    }

    /// The rows of `DYN.STATUS`. Only a cache is asked, so that other clusters need not grant that command.
    fn nodes(&self, cluster: &mut Cluster) -> Result<Vec<Reply>, String> {
        let policy = cluster.call(0, &["INFO", "memory"])?.info_fields().remove("maxmemory_policy");
        if self.counters.is_empty() && policy.as_deref() == Some("noeviction") {
            return Ok(Vec::new());
        }
        Ok(cluster.call(0, &["DYN.STATUS"])?.items().to_vec())
    }
}

/// A node's ID and its number of evicted keys; `None` if it has not responded.
fn counter(node: &Reply) -> Option<(String, u64)> {
    let status = Some(node.field("status")).filter(|status| !status.items().is_empty())?;
    Some((node.field("id").to_text(), status.field("evicted-keys").integer().unsigned_abs()))
}
