//! Detects whether a source server still has its data after a restart or failover. It does no I/O.
//!
//! A promoted replica, and a server that has restarted from its snapshot, still know an earlier replication ID.

use std::collections::{BTreeMap, HashSet};

/// The identities of the servers that have been the source.
#[derive(Default)]
pub struct History {
    /// Run IDs and replication IDs.
    ids: HashSet<String>,
    addresses: HashSet<String>,
}

impl History {
    /// Whether a primary with these `INFO` fields may be read. If so, it becomes part of the history.
    pub fn admit(&mut self, address: &str, info: &BTreeMap<String, String>) -> bool {
        let ids = ["run_id", "master_replid", "master_replid2"].iter().filter_map(|name| info.get(*name));
        let ids: Vec<&String> = ids.filter(|id| id.bytes().any(|digit| digit != b'0')).collect();
        let is_new_shard =
            info.get("cluster_enabled").is_some_and(|flag| flag == "1") && !self.addresses.contains(address);
        let is_admitted = self.ids.is_empty() || is_new_shard || ids.iter().any(|id| self.ids.contains(*id));
        if is_admitted {
            self.ids.extend(ids.into_iter().cloned());
            self.addresses.insert(address.to_owned());
        }
        is_admitted
    }

    /// Notes a replication ID that an admitted server has announced.
    pub fn note(&mut self, id: &str) {
        self.ids.insert(id.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(run: &str, id: &str, earlier: &str, cluster: &str) -> BTreeMap<String, String> {
        let fields =
            [("run_id", run), ("master_replid", id), ("master_replid2", earlier), ("cluster_enabled", cluster)];
        fields.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    #[test]
    fn a_promoted_replica_is_admitted_and_an_empty_restart_is_not() {
        let mut history = History::default();
        assert!(history.admit("a:1", &info("run1", "id1", "000", "0")));
        assert!(history.admit("a:1", &info("run1", "id2", "000", "0")));
        assert!(history.admit("b:1", &info("run2", "id3", "id2", "0")));
        assert!(!history.admit("a:1", &info("run3", "id4", "000", "0")));
        assert!(!history.admit("c:1", &info("run4", "id5", "000", "0")));
    }

    #[test]
    fn a_cluster_may_gain_a_shard_but_not_lose_the_data_of_one() {
        let mut history = History::default();
        assert!(history.admit("a:1", &info("run1", "id1", "000", "1")));
        assert!(history.admit("b:1", &info("run2", "id2", "000", "1")));
        assert!(!history.admit("b:1", &info("run3", "id3", "000", "1")));
    }
}
