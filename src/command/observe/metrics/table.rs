//! The figures of INFO that are metrics, too: under which name, and in which unit.

use std::fmt::{Display, Formatter};

/// What a metric does over time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It only rises, but for a restart or `CONFIG RESETSTAT`.
    Counter,
    /// It rises and falls.
    Gauge,
    /// It counts by size.
    Histogram,
}

impl Display for Kind {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        })
    }
}

/// One figure.
#[derive(Debug)]
pub struct Metric {
    /// Its name in INFO.
    pub field: &'static str,
    /// Its name for Prometheus.
    pub name: &'static str,
    /// What it does over time.
    pub kind: Kind,
    /// How many of INFO's units make one of Prometheus's.
    pub divisor: f64,
    /// Whether it may be negative; otherwise that means that it is not known.
    pub is_signed: bool,
    /// What it is.
    pub help: &'static str,
}

const fn counter(field: &'static str, name: &'static str, help: &'static str) -> Metric {
    Metric { field, name, kind: Kind::Counter, divisor: 1.0, is_signed: false, help }
}

const fn gauge(field: &'static str, name: &'static str, help: &'static str) -> Metric {
    Metric { kind: Kind::Gauge, ..counter(field, name, help) }
}

impl Metric {
    /// In INFO it is in a unit of which so many make one.
    const fn per(self, divisor: f64) -> Metric {
        Metric { divisor, ..self }
    }

    const fn signed(self) -> Metric {
        Metric { is_signed: true, ..self }
    }
}

/// Every one, by subject.
pub const METRICS: &[Metric] = &[
    // The process and its clients.
    gauge("uptime_in_seconds", "dynamis_uptime_seconds", "Since the process started."),
    counter("used_cpu_user", "dynamis_cpu_user_seconds_total", "Processor time in the program itself."),
    counter("used_cpu_sys", "dynamis_cpu_system_seconds_total", "Processor time in the system on its behalf."),
    gauge("loading", "dynamis_loading", "1 while the node looks for its cluster."),
    gauge("connected_clients", "dynamis_connected_clients", "Clients connected."),
    gauge(
        "clients_not_reading",
        "dynamis_clients_not_reading",
        "Clients that have taken nothing of their answers for five seconds or more.",
    ),
    gauge("maxclients", "dynamis_maxclients", "How many clients may be connected."),
    gauge("blocked_clients", "dynamis_blocked_clients", "Clients that wait in a command."),
    counter("total_connections_received", "dynamis_connections_received_total", "Connections let in."),
    counter(
        "rejected_connections",
        "dynamis_rejected_connections_total",
        "Connections refused: too many, or by protected mode.",
    ),
    counter(
        "client_output_buffer_limit_disconnections",
        "dynamis_slow_clients_disconnected_total",
        "Clients cut because they did not read what others sent them.",
    ),
    counter("total_net_input_bytes", "dynamis_net_input_bytes_total", "Read from clients."),
    counter("total_net_output_bytes", "dynamis_net_output_bytes_total", "Written to clients."),
    counter("total_commands_processed", "dynamis_commands_processed_total", "Commands run."),
    counter("total_error_replies", "dynamis_error_replies_total", "Errors answered."),
    counter("keyspace_hits", "dynamis_keyspace_hits_total", "Reads that found a value."),
    counter("keyspace_misses", "dynamis_keyspace_misses_total", "Reads that found none."),
    counter("expired_keys", "dynamis_expired_keys_total", "Keys that expired."),
    gauge("pubsub_channels", "dynamis_pubsub_channels", "Channels with subscribers."),
    gauge("pubsub_patterns", "dynamis_pubsub_patterns", "Patterns with subscribers."),
    gauge("pubsubshard_channels", "dynamis_pubsubshard_channels", "Shard channels with subscribers."),
    // Memory.
    gauge("used_memory_rss", "dynamis_memory_resident_bytes", "Memory of the process."),
    gauge("used_memory_peak", "dynamis_memory_resident_peak_bytes", "The most it ever had."),
    gauge("total_system_memory", "dynamis_memory_machine_bytes", "Memory of the machine."),
    gauge("mem_clients_normal", "dynamis_memory_clients_bytes", "What clients' requests and answers take."),
    gauge("aof_buffer_length", "dynamis_memory_write_queue_bytes", "Writes that wait for the log."),
    gauge("memory_limit_bytes", "dynamis_memory_limit_bytes", "Memory that the process may use."),
    gauge("memory_bound_bytes", "dynamis_memory_bound_bytes", "The most memory that its settings need."),
    gauge("request_bytes_max", "dynamis_request_max_bytes", "The most memory that one request may hold."),
    gauge("cache_bytes", "dynamis_cache_max_bytes", "Memory for reading."),
    gauge("records_bytes", "dynamis_memory_records_bytes", "Records read or written lately."),
    gauge("filters_bytes", "dynamis_memory_filters_bytes", "Bloom filters of the tables on disk."),
    gauge("indexes_bytes_max", "dynamis_indexes_max_bytes", "Memory for the indexes of long collections."),
    gauge("indexes_bytes", "dynamis_memory_indexes_bytes", "Indexes of long collections."),
    counter("indexes_evicted", "dynamis_indexes_evicted_total", "Indexes that had to go for want of memory."),
    counter("pages_read", "dynamis_pages_read_total", "Pages of long collections that were read."),
    counter("pages_written", "dynamis_pages_written_total", "Pages of long collections that were written."),
    gauge("pushed_bytes", "dynamis_memory_pushed_bytes", "What others sent to clients that have not read it yet."),
    gauge("links_bytes", "dynamis_memory_links_bytes", "What is on its way to other nodes."),
    gauge("large_values_bytes_max", "dynamis_large_values_max_bytes", "Memory for large values on their way."),
    gauge("large_values_bytes", "dynamis_large_values_bytes", "What is in use of it."),
    gauge("large_values_waiting", "dynamis_large_values_waiting", "Requests that wait for it."),
    counter("large_values_waited", "dynamis_large_values_waited_total", "Requests that ever had to."),
    counter("large_values_refused", "dynamis_large_values_refused_total", "Requests that waited in vain."),
    // Members and the links to them.
    gauge("members", "dynamis_members", "Members of the cluster."),
    gauge("members_up", "dynamis_members_up", "Those that can be reached from here, this node included."),
    gauge("members_down", "dynamis_members_down", "The others."),
    gauge("cluster_connections", "dynamis_cluster_connections", "Members that this node keeps a link to."),
    counter("members_down_total", "dynamis_members_down_total", "Times a member was held to be away."),
    counter(
        "members_late_total",
        "dynamis_members_late_total",
        "Times a member was held to be unreachable because it answered late.",
    ),
    gauge(
        "failure_detection_ms_max",
        "dynamis_failure_detection_max_seconds",
        "The longest until a silent member is held to be away.",
    )
    .per(1_000.0),
    gauge("members_epoch", "dynamis_members_epoch", "Version of the member list and the policies."),
    gauge(
        "ring_version",
        "dynamis_ring_version",
        "Version of the ring; all members have the same one but while it changes.",
    ),
    gauge("partitions", "dynamis_partitions", "Into how many parts the keys are cut."),
    // Requests.
    counter("coordinated_gets", "dynamis_coordinated_gets_total", "Reads of single keys that this node saw to."),
    counter("coordinated_puts", "dynamis_coordinated_puts_total", "Writes of single keys that this node saw to."),
    counter("forwarded", "dynamis_forwarded_total", "Operations handed to another coordinator."),
    counter("forwarded_in", "dynamis_forwarded_in_total", "Operations taken from another one."),
    counter("hedged_reads", "dynamis_hedged_reads_total", "Reads that asked one more home because another was slow."),
    counter("read_repairs", "dynamis_read_repairs_total", "Stale copies that a read made good."),
    counter("reads_with_siblings", "dynamis_reads_with_siblings_total", "Reads that found more than one live value."),
    gauge("siblings_max", "dynamis_siblings_max", "The most siblings ever stored in one key."),
    counter("quorums_missed", "dynamis_quorums_missed_total", "Reads and writes that did not reach their quorum."),
    counter("writes_stamped_anew", "dynamis_writes_stamped_anew_total", "Writes that got a later stamp."),
    counter(
        "command_races",
        "dynamis_command_races_total",
        "Commands that started again because another write came in between.",
    ),
    gauge(
        "foreground_p99_us",
        "dynamis_foreground_p99_seconds",
        "What 99 of 100 requests of the last seconds stayed below.",
    )
    .per(1_000_000.0),
    // Hints.
    counter("hints_placed", "dynamis_hints_placed_total", "Copies given to a stand-in."),
    counter("hints_taken", "dynamis_hints_taken_total", "Copies taken in for another home."),
    gauge("hints_pending", "dynamis_hints_pending", "Hints held now."),
    gauge("hints_bytes", "dynamis_hints_bytes", "The copies they stand for."),
    counter("hints_dropped", "dynamis_hints_dropped_total", "Hints that went because they were too old or too many."),
    gauge(
        "hints_homes_marked",
        "dynamis_hints_homes_marked",
        "Homes for which copies without a hint will be looked for.",
    ),
    counter("hints_delivered", "dynamis_hints_delivered_total", "Hints whose home has acknowledged the copy."),
    counter("handoff_bytes", "dynamis_handoff_bytes_total", "Sent for them."),
    counter(
        "copies_given_back",
        "dynamis_copies_given_back_total",
        "Copies deleted here because their homes have them.",
    ),
    // Comparing copies, work in the background, forgetting.
    counter("exchanges", "dynamis_exchanges_total", "Comparisons with another home that came to their end."),
    counter("exchange_bytes", "dynamis_exchange_bytes_total", "What they moved."),
    counter("keys_repaired", "dynamis_keys_repaired_total", "Keys that a comparison made equal."),
    gauge(
        "background_budget",
        "dynamis_background_budget_bytes_per_second",
        "What handoff, comparing, rebuilding and reaping may move now.",
    ),
    gauge("background_waiting", "dynamis_background_waiting", "Tasks that wait for their share of it."),
    counter("background_bytes", "dynamis_background_bytes_total", "What they have moved."),
    gauge("rebuilding", "dynamis_rebuilding", "1 while this node takes lost copies from the others."),
    gauge("lost_slots", "dynamis_lost_slots", "Slots that lost data and are refused until DYN.ACCEPTLOSS is run."),
    gauge("backfill_running", "dynamis_backfill_running", "1 while keys are counted after an unclean stop."),
    gauge("backfill_percent", "dynamis_backfill_ratio", "How far that is, from 0 to 1.").per(100.0),
    gauge("backfill_keys", "dynamis_backfill_keys", "Keys counted."),
    gauge("tombstones", "dynamis_tombstones", "Deleted keys that are still remembered."),
    counter("tombstones_reaped", "dynamis_tombstones_reaped_total", "Records that were forgotten for good."),
    counter("resurrections_refused", "dynamis_resurrections_refused_total", "Old copies that were not taken in."),
    gauge(
        "cluster_watermark_lag_ms",
        "dynamis_cluster_watermark_lag_seconds",
        "How far back lies what every home has on disk.",
    )
    .per(1_000.0),
    gauge("stability_round", "dynamis_stability_round", "1 while every two homes compare once."),
    // Clocks.
    gauge("clocks_wrong", "dynamis_clocks_wrong", "Members whose clocks are further off than allowed now."),
    gauge("clock_drift_ms_max", "dynamis_clock_drift_max_seconds", "The furthest that any member's clock was off.")
        .per(1_000.0),
    gauge(
        "clock_correction_ms",
        "dynamis_clock_correction_seconds",
        "By how much this node's time differs from its own clock.",
    )
    .per(1_000.0)
    .signed(),
    // The disk.
    gauge(
        "tls_certificate_left_s",
        "dynamis_tls_certificate_left_seconds",
        "Time until this node's certificate expires.",
    ),
    gauge("disk_writable", "dynamis_disk_writable", "Whether this node takes writes."),
    gauge("disk_free_bytes", "dynamis_disk_free_bytes", "Free space in the file system of dir."),
    gauge("aof_current_size", "dynamis_disk_used_bytes", "What the store takes of it."),
    counter("disk_recoveries", "dynamis_disk_recoveries_total", "Times the store was opened again after a disk error."),
    counter(
        "disk_losses",
        "dynamis_disk_losses_total",
        "Times copies were found lost, and were taken from other nodes.",
    ),
    counter("records_damaged", "dynamis_records_damaged_total", "Records and files that failed a checksum."),
    counter("scrubs_completed", "dynamis_scrubs_completed_total", "Passes in which the scrub has read all data."),
    counter("write_stalls", "dynamis_write_stalls_total", "Writes that waited because the disk could not keep up."),
    counter("write_stalled_ms", "dynamis_write_stalled_seconds_total", "How long they waited together.").per(1_000.0),
    counter("compactions", "dynamis_compactions_total", "Merges of sorted tables that ended well."),
    counter("compactions_failed", "dynamis_compactions_failed_total", "Merges that failed and are tried again."),
    counter("compaction_bytes", "dynamis_compaction_bytes_total", "What merges wrote."),
    counter("flushed_bytes", "dynamis_flushed_bytes_total", "Written out of memory into sorted tables."),
    gauge("compaction_backlog_bytes", "dynamis_compaction_backlog_bytes", "Sorted tables that are due to be merged."),
    gauge(
        "sorted_runs_max",
        "dynamis_sorted_runs_max",
        "The most tables that one read may have to look through: what merges are behind with.",
    ),
    counter("commits", "dynamis_commits_total", "Groups of writes appended to the log."),
    counter("commits_failed", "dynamis_commits_failed_total", "Groups that could not be written."),
    gauge("commit_keys_most", "dynamis_commit_keys_max", "The most keys in one."),
    counter("fsyncs", "dynamis_fsyncs_total", "Times the log was forced to disk."),
    gauge("fsync_last_us", "dynamis_fsync_last_seconds", "How long the last one took.").per(1_000_000.0),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_say_what_prometheus_wants() {
        for (at, metric) in METRICS.iter().enumerate() {
            let Metric { name, field, kind, .. } = metric;
            assert!(METRICS[..at].iter().all(|other| other.name != *name && other.field != *field), "{name} twice");
            assert_eq!(name.ends_with("_total"), *kind == Kind::Counter, "{name}");
            assert!(!["_ms", "_us", "_percent", "_count", "_sum"].iter().any(|end| name.ends_with(end)), "{name}");
            assert!(metric.help.ends_with('.') && !metric.help.contains(['\\', '\n']), "{name}");
        }
    }
}
