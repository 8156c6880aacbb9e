//! The alert rules. A test checks that their names, severities and conditions are those of `config/alerts.yml`.

/// A comparison of one metric with a threshold.
#[derive(Clone, Copy, Debug)]
pub enum Condition {
    /// The gauge is greater than this.
    Above(&'static str, f64),
    /// The gauge is less than this.
    Below(&'static str, f64),
    /// The gauge is zero.
    Zero(&'static str),
    /// The counter's average growth per second over a recent window exceeds a threshold.
    Rate {
        /// The counter.
        metric: &'static str,
        /// The length of the window.
        minutes: u64,
        /// The threshold.
        above: f64,
    },
}

const fn grew(metric: &'static str, minutes: u64) -> Condition {
    Condition::Rate { metric, minutes, above: 0.0 }
}

/// One alert.
#[derive(Debug)]
pub struct Rule {
    /// Its name in `config/alerts.yml`.
    pub name: &'static str,
    /// `warning` or `critical`.
    pub severity: &'static str,
    /// The alert fires if any of these conditions holds.
    pub conditions: &'static [Condition],
    /// What is wrong. `{node}` stands for the reporting node, and `{culprit}` for each node that it blames.
    pub problem: &'static str,
    /// The recommended action for the operator.
    pub remedy: &'static str,
}

/// The alert about nodes that are down.
pub const MEMBER_DOWN: &str = "DynamisMemberDown";
/// The alert about garbage collection that a node holds back.
pub const NOTHING_FORGOTTEN: &str = "DynamisNothingForgotten";
/// The alert about the space that tombstones take meanwhile.
pub const TOMBSTONES_PILE_UP: &str = "DynamisTombstonesPileUp";
/// The alert about clocks that are wrong.
pub const CLOCK_WRONG: &str = "DynamisClockWrong";

/// All rules, ordered so that causes come before their likely effects.
pub const RULES: &[Rule] = &[
    Rule {
        name: "DynamisDataLost",
        severity: "critical",
        conditions: &[Condition::Above("dynamis_lost_slots", 0.0)],
        problem: "{node} refuses slots whose data no replica can restore.",
        remedy: "Put the data back if you have it, then run DYN.ACCEPTLOSS on any node.",
    },
    Rule {
        name: "DynamisWritesAtRisk",
        severity: "warning",
        conditions: &[Condition::Above("dynamis_replies_before_fsync", 0.0)],
        problem: "{node} replies before its writes are on disk, so a power failure can lose acknowledged writes.",
        remedy: "Run CONFIG SET appendfsync always there, and remove appendfsync from its configuration.",
    },
    Rule {
        name: "DynamisKeysAwaitNode",
        severity: "warning",
        conditions: &[grew("dynamis_unsure_waits_total", 2)],
        problem: "{node} refuses keys whose latest writes only a missing node may have.",
        remedy: "Start the missing node, or run CLUSTER FORGET if it is gone for good.",
    },
    Rule {
        name: "DynamisDiskNotWritable",
        severity: "critical",
        conditions: &[Condition::Zero("dynamis_disk_writable")],
        problem: "{node} is refusing writes.",
        remedy: "Check its free disk space and its log.",
    },
    Rule {
        name: MEMBER_DOWN,
        severity: "warning",
        conditions: &[Condition::Above("dynamis_members_down", 0.0)],
        problem: "{culprit} is unreachable.",
        remedy: "Start it, or check the network to its cluster-port.",
    },
    Rule {
        name: "DynamisRegionBehind",
        severity: "warning",
        conditions: &[Condition::Above("dynamis_regions_behind_max_seconds", 60.0)],
        problem: "Another region may lack writes that {node} acknowledged more than a minute ago.",
        remedy: "Run DYN.REGIONS there, and check that region's nodes and the link to it.",
    },
    Rule {
        name: "DynamisRegionWithoutQuorum",
        severity: "warning",
        conditions: &[Condition::Above("dynamis_regions_broken_promises", 0.0)],
        problem: "A region has too few nodes or copies for a database's kind, so it depends on another region.",
        remedy: "Add a node where DYN.REGIONS shows only one, or choose the KIND again with DYN.DATABASE.",
    },
    Rule {
        name: "DynamisDiskSlow",
        severity: "warning",
        conditions: &[Condition::Above("dynamis_fsync_last_seconds", 1.0)],
        problem: "An fsync on {node} takes more than a second, which delays writes.",
        remedy: "Check what else uses its disk.",
    },
    Rule {
        name: "DynamisWritesStall",
        severity: "warning",
        conditions: &[Condition::Rate { metric: "dynamis_write_stalled_seconds_total", minutes: 5, above: 0.05 }],
        problem: "The disk of {node} cannot keep up with writes.",
        remedy: "Use a faster disk, add nodes or write less.",
    },
    Rule {
        name: "DynamisQuorumsMissed",
        severity: "critical",
        conditions: &[grew("dynamis_quorums_missed_total", 5)],
        problem: "In the last 5 minutes, requests at {node} failed because too few replicas responded.",
        remedy: "If this continues, check for nodes that are down and for slow disks.",
    },
    Rule {
        name: "DynamisTransactionsUnisolated",
        severity: "warning",
        conditions: &[grew("dynamis_transactions_unisolated_total", 5)],
        problem: "In the last 5 minutes, transactions at {node} ran without isolation because most home nodes of their \
                  keys were unreachable.",
        remedy: "Check for nodes that are down.",
    },
    Rule {
        name: "DynamisDiskLosses",
        severity: "warning",
        conditions: &[grew("dynamis_disk_losses_total", 60), grew("dynamis_records_damaged_total", 60)],
        problem: "In the last hour, the disk of {node} lost or corrupted data.",
        remedy: "The other nodes restore it. Replace the disk if this happens again.",
    },
    Rule {
        name: "DynamisMemberForgotten",
        severity: "warning",
        conditions: &[grew("dynamis_members_forgotten_total", 60)],
        problem: "In the last hour, self-healing or CLUSTER FORGET removed a node.",
        remedy: "Find out why it failed, and replace it.",
    },
    Rule {
        name: "DynamisTooFewMembers",
        severity: "warning",
        conditions: &[Condition::Above("dynamis_members_missing", 0.0)],
        problem: "The cluster has too few nodes to keep N copies.",
        remedy: "Add a node, or lower N with DYN.DATABASE.",
    },
    Rule {
        name: "DynamisRingChangeBlocked",
        severity: "warning",
        conditions: &[Condition::Above("dynamis_ring_change_blocked", 0.0)],
        problem: "A ring change cannot finish.",
        remedy: "Run DYN.RING CHANGE to see what it is waiting for.",
    },
    Rule {
        name: TOMBSTONES_PILE_UP,
        severity: "warning",
        conditions: &[Condition::Above("dynamis_tombstones_held_ratio", 0.1)],
        problem: "{culprit} holds back tombstones that take more than a tenth of the space of {node}.",
        remedy: "Bring it back, free its disk, or remove it with CLUSTER FORGET.",
    },
    Rule {
        name: "DynamisKeysEvicted",
        severity: "warning",
        conditions: &[grew("dynamis_evicted_keys_total", 15)],
        problem: "In the last 15 minutes, {node} deleted keys to stay within maxdisk.",
        remedy: "Unless the cluster is a cache, run CONFIG SET maxmemory-policy noeviction, and remove the policy from \
                 the configuration.",
    },
    Rule {
        name: "DynamisDiskFilling",
        severity: "warning",
        conditions: &[Condition::Above("dynamis_disk_full_ratio", 0.8)],
        problem: "{node} has used more than 80% of its disk space.",
        remedy: "Grow the disk, add nodes or delete data.",
    },
    Rule {
        name: NOTHING_FORGOTTEN,
        severity: "warning",
        conditions: &[Condition::Above("dynamis_cluster_watermark_lag_seconds", 6.0 * 3600.0)],
        problem: "{culprit} has held back the garbage collection of tombstones for more than 6 hours.",
        remedy: "Bring it back, free its disk, or remove it with CLUSTER FORGET.",
    },
    Rule {
        name: CLOCK_WRONG,
        severity: "warning",
        conditions: &[Condition::Above("dynamis_clocks_wrong", 0.0)],
        problem: "The clock of {culprit} is wrong.",
        remedy: "Synchronize it with NTP.",
    },
    Rule {
        name: "DynamisClientsNotReading",
        severity: "warning",
        conditions: &[
            Condition::Above("dynamis_clients_not_reading", 0.0),
            grew("dynamis_slow_clients_disconnected_total", 5),
        ],
        problem: "Clients of {node} are not reading their replies.",
        remedy: "Fix those clients; the node's log names them.",
    },
    Rule {
        name: "DynamisLargeValuesRefused",
        severity: "warning",
        conditions: &[grew("dynamis_large_values_refused_total", 15)],
        problem: "In the last 15 minutes, {node} ran out of memory for large values.",
        remedy: "Raise cache-bytes, or request less data at a time.",
    },
    Rule {
        name: "DynamisCertificateExpires",
        severity: "warning",
        conditions: &[Condition::Below("dynamis_tls_certificate_left_seconds", 14.0 * 86_400.0)],
        problem: "The certificate of {node}, or one of its issuers, has expired or expires within 14 days.",
        remedy: "Renew it in tls-cert-file, tls-client-cert-file or tls-ca-cert-file. No restart is needed.",
    },
    Rule {
        name: "DynamisCertificateUnusable",
        severity: "warning",
        conditions: &[Condition::Above("dynamis_tls_files_unusable", 0.0)],
        problem: "The certificate files of {node} are unusable.",
        remedy: "Correct them as its log says, before the node restarts and loses its previous certificate.",
    },
    Rule {
        name: "DynamisBackupOld",
        severity: "warning",
        conditions: &[Condition::Above("dynamis_last_backup_age_seconds", 26.0 * 3600.0)],
        problem: "The last complete backup is more than 26 hours old.",
        remedy: "Check the log of the backup job, and run dynamis-server backup create.",
    },
    Rule {
        name: "DynamisBackupBehind",
        severity: "warning",
        conditions: &[Condition::Above("dynamis_backup_overdue_seconds", 300.0)],
        problem: "The continuous backup is more than 5 minutes behind.",
        remedy: "Check the log of backup create --follow. If you have stopped it for good, run DYN.BACKEDUP STOP.",
    },
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// The ways in which a rule file may write a condition.
    fn spellings(condition: Condition) -> Vec<String> {
        let numbers = |number: f64| {
            [format!("{number}"), format!("{} * 3600", number / 3600.0), format!("{} * 86400", number / 86_400.0)]
        };
        match condition {
            Condition::Above(metric, limit) => numbers(limit).map(|limit| format!("{metric} > {limit}")).into(),
            Condition::Below(metric, limit) => numbers(limit).map(|limit| format!("{metric} < {limit}")).into(),
            Condition::Zero(metric) => vec![format!("{metric} == 0")],
            Condition::Rate { metric, minutes, above } => {
                let window = if minutes == 60 { "1h".to_owned() } else { format!("{minutes}m") };
                let increase = above * minutes as f64 * 60.0;
                vec![
                    format!("rate({metric}[{window}]) > {above}"),
                    format!("increase({metric}[{window}]) > {increase}"),
                ]
            }
        }
    }

    #[test]
    fn rules_match_the_prometheus_file() {
        let mut names = BTreeSet::new();
        for text in include_str!("../../../../config/alerts.yml").split("- alert: ").skip(1) {
            let name = text.lines().next().unwrap();
            // No node can report that all nodes are down, and none knows whether its data needs backups.
            if ["DynamisAllNodesDown", "DynamisBackupMissing"].contains(&name) {
                continue;
            }
            let rule = RULES.iter().find(|rule| rule.name == name).unwrap_or_else(|| panic!("RULES lacks {name}"));
            assert!(text.contains(&format!("severity: {}", rule.severity)), "{name}");
            let expression = text.lines().find_map(|line| line.trim().strip_prefix("expr: ")).unwrap();
            // The rest makes up for what Prometheus misses before its first scrape. A node sees its counters from zero.
            let expression = expression.split(" or (").next().unwrap();
            assert_eq!(expression.split(" or ").count(), rule.conditions.len(), "{name}");
            for (written, condition) in expression.split(" or ").zip(rule.conditions) {
                assert!(spellings(*condition).contains(&written.to_owned()), "{written} is not {condition:?}");
            }
            names.insert(name);
        }
        assert_eq!(names, RULES.iter().map(|rule| rule.name).collect());
    }
}
