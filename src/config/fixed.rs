//! Redis settings that have one fixed value here, and that clients read with `CONFIG GET`.
//!
//! They describe every node and cannot be changed: there is always a log, and there is no snapshot
//! file. Tools read them to learn what kind of server they are talking to (redis-benchmark reads `save` and
//! `appendonly`). Setting one to its current value is allowed. Any other value would promise behaviour that the node
//! does not have, so `CONFIG SET` and a TOML file reject it with the reason. A `redis.conf` or a flag may give one
//! ([`super::directives`]). Settings that merely tune Redis are in [`super::inert`].

/// A Redis setting with a fixed value.
#[derive(Clone, Copy, Debug)]
pub struct Fact {
    /// The name in redis.conf.
    pub name: &'static str,
    pub value: &'static str,
    /// Why the value is fixed.
    pub why: &'static str,
}

pub fn facts() -> impl Iterator<Item = Fact> {
    let of = |&(why, facts): &Reason| facts.iter().map(move |&(name, value)| Fact { name, value, why });
    BY_REASON.iter().flat_map(of)
}

/// Finds a fixed setting by name, ignoring case.
pub fn find(name: &str) -> Option<Fact> {
    facts().find(|fact| fact.name.eq_ignore_ascii_case(name))
}

/// A reason, with the names and values of the settings that are fixed for that reason.
type Reason = (&'static str, &'static [(&'static str, &'static str)]);

const BY_REASON: &[Reason] = &[
    ("each key stores its database index in one byte, and each database has its own policy", &[("databases", "16")]),
    ("there are no periodic snapshots; the log holds everything", &[("save", "")]),
    (
        "every write is logged before it is acknowledged; appendfsync controls when the log is fsynced",
        &[("appendonly", "yes")],
    ),
    ("there is no snapshot file", &[("dbfilename", "")]),
    ("a single node is a cluster of one", &[("cluster-enabled", "yes")]),
    ("there are no snapshot files", &[("rdbchecksum", "no")]),
    ("writes are refused when the disk cannot store them", &[("stop-writes-on-bgsave-error", "yes")]),
    ("there is no append only file; the store is in dir", &[("appendfilename", ""), ("appenddirname", "")]),
    ("memory is limited per client, by client-query-buffer-limit", &[("maxmemory-clients", "0")]),
    ("there is no fragmentation for active defragmentation to repair", &[("activedefrag", "no")]),
    (
        "every node is a master; no node follows another node's replication stream",
        &[("replicaof", ""), ("slaveof", ""), ("masterauth", ""), ("masteruser", "")],
    ),
    (
        "W and DW set how many replicas must acknowledge a write; see DYN.DATABASE",
        &[("min-replicas-to-write", "0"), ("min-slaves-to-write", "0")],
    ),
    ("a replica that cannot store a write does not count towards it", &[("replica-ignore-disk-write-errors", "no")]),
    ("nothing is replicated as commands", &[("propagation-error-behavior", "ignore")]),
    (
        "a node serves every request that it can",
        &[
            ("cluster-require-full-coverage", "no"),
            ("cluster-allow-reads-when-down", "yes"),
            ("cluster-allow-pubsubshard-when-down", "yes"),
        ],
    ),
    (
        "there are no Redis replicas that could fail over or migrate",
        &[
            ("cluster-replica-no-failover", "yes"),
            ("cluster-slave-no-failover", "yes"),
            ("cluster-allow-replica-migration", "no"),
        ],
    ),
    ("the member list is stored in dir", &[("cluster-config-file", "")]),
    ("tls-cluster controls whether nodes use TLS with each other", &[("tls-replication", "no")]),
    (
        "the process runs in the foreground and leaves this to its service manager",
        &[
            ("daemonize", "no"),
            ("supervised", "no"),
            ("pidfile", ""),
            ("bind-source-addr", ""),
            ("oom-score-adj", "no"),
            ("socket-mark-id", "0"),
        ],
    ),
    (
        "the log goes to standard error",
        &[
            ("logfile", ""),
            ("syslog-enabled", "no"),
            ("always-show-logo", "no"),
            ("crash-log-enabled", "no"),
            ("crash-memcheck-enabled", "no"),
            ("ignore-warnings", ""),
        ],
    ),
    ("the process keeps the name it was started under", &[("set-proc-title", "no"), ("proc-title-template", "")]),
    (
        "the node does not change operating system or allocator settings",
        &[("disable-thp", "no"), ("jemalloc-bg-thread", "no")],
    ),
    (
        "a shutdown does not wait for replicas, and always saves everything",
        &[("shutdown-timeout", "0"), ("shutdown-on-sigint", "default"), ("shutdown-on-sigterm", "default")],
    ),
    ("RESTORE always validates its payload", &[("sanitize-dump-payload", "yes")]),
    ("there are no modules", &[("enable-module-command", "no")]),
    ("settings that are read at startup can never be changed at run time", &[("enable-protected-configs", "no")]),
];
