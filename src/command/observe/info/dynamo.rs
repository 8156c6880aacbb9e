//! The Dynamis-specific `INFO` section: membership, replication, repair, causal stability and the disk.

use super::metric::{counter, gauge};
use super::section::{line, section};
use crate::command::Server;
use crate::command::observe::background;
use crate::domain::ring_config::Phase;
use crate::repair::stability;
use crate::runtime::memory_budget::sizes::Sizes;
use crate::storage::damage_log;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

section! {
    fn dynamo(server: &Arc<Server>) -> DYNAMO {
        let view = server.coordinator.view();
        let stats = &server.coordinator.stats;
        let members = server.coordinator.membership().stats();
        let replica = server.coordinator.replica();
        let store = replica.store().stats();
        let backfilled = replica.backfilled();
        let throttle = replica.throttle.stats();
        let large = server.coordinator.memory.stats();
        let sizes = Sizes::of(&server.config.load());
        let stable = server.coordinator.stability().status();
        let holder = view.index_of_tag(stable.holder).map(|at| view.nodes[at].id.to_string()).unwrap_or_default();
        let watermark_lag_ms =
            stability::lag_ms(stable.cluster_watermark, replica.clock.last()).map_or(-1, |lag| lag as i64);
    }
    "node_id": view.nodes[view.me].id,
    "members": view.nodes.len()
        => gauge("dynamis_members", "Members of the cluster."),
    "members_up": members.members_up
        => gauge("dynamis_members_up", "Those that can be reached from here, this node included."),
    "members_down": members.members_down
        => gauge("dynamis_members_down", "The others."),
    "failure_detection_ms_max": members.failure_detection_max.as_millis()
        => gauge("dynamis_failure_detection_max_seconds",
            "The longest until a silent member is held to be away.").per(1_000.0),
    "members_down_total": members.downs
        => counter("dynamis_members_down_total", "Times a member was held to be away."),
    "members_late_total": members.lates
        => counter("dynamis_members_late_total",
            "Times a member was held to be unreachable because it answered late."),
    "members_epoch": view.epoch
        => gauge("dynamis_members_epoch", "Version of the member list and the policies."),
    "ring_version": view.version
        => gauge("dynamis_ring_version",
            "Version of the ring; all members have the same one but while it changes."),
    "ring_phase": match view.phase {
        Phase::Stable => "stable",
        Phase::Transfer => "transfer",
        Phase::Switched => "switched",
    },
    "partitions": view.ring.partitions().count()
        => gauge("dynamis_partitions", "Into how many parts the keys are cut."),
    "coordinated_gets": stats.gets.sum()
        => counter("dynamis_coordinated_gets_total", "Reads of single keys that this node saw to."),
    "coordinated_puts": stats.puts.sum()
        => counter("dynamis_coordinated_puts_total", "Writes of single keys that this node saw to."),
    "forwarded": stats.forwarded.load(Relaxed)
        => counter("dynamis_forwarded_total", "Operations handed to another coordinator."),
    "forwarded_in": stats.forwarded_in.load(Relaxed)
        => counter("dynamis_forwarded_in_total", "Operations taken from another one."),
    "hedged_reads": stats.hedged_reads.load(Relaxed)
        => counter("dynamis_hedged_reads_total", "Reads that asked one more home because another was slow."),
    "read_repairs": stats.read_repairs.load(Relaxed)
        => counter("dynamis_read_repairs_total", "Stale copies that a read made good."),
    "reads_with_siblings": stats.reads_with_siblings.load(Relaxed)
        => counter("dynamis_reads_with_siblings_total", "Reads that found more than one live value."),
    "quorums_missed": stats.quorums_missed.load(Relaxed)
        => counter("dynamis_quorums_missed_total", "Reads and writes that did not reach their quorum."),
    "writes_stamped_anew": stats.restamped_copy.load(Relaxed)
        => counter("dynamis_writes_stamped_anew_total", "Writes that got a later stamp."),
    "hints_placed": stats.hints_placed.load(Relaxed)
        => counter("dynamis_hints_placed_total", "Copies given to a stand-in."),
    "hints_taken": replica.stats.hints_taken.load(Relaxed)
        => counter("dynamis_hints_taken_total", "Copies taken in for another home."),
    "hints_pending": store.hints.map_or(-1, |hints| hints as i64)
        => gauge("dynamis_hints_pending", "Hints held now."),
    "hints_bytes": replica.hints_bytes()
        => gauge("dynamis_hints_bytes", "The copies they stand for."),
    "hints_dropped": replica.stats.hints_dropped.load(Relaxed)
        => counter("dynamis_hints_dropped_total", "Hints that went because they were too old or too many."),
    "hints_homes_marked": replica.homes_with_orphans().len()
        => gauge("dynamis_hints_homes_marked", "Homes for which copies without a hint will be looked for."),
    "hints_delivered": replica.stats.hints_delivered.load(Relaxed)
        => counter("dynamis_hints_delivered_total", "Hints whose home has acknowledged the copy."),
    "handoff_bytes": replica.stats.handoff_bytes.load(Relaxed)
        => counter("dynamis_handoff_bytes_total", "Sent for them."),
    "copies_given_back": replica.stats.copies_given_back.load(Relaxed)
        => counter("dynamis_copies_given_back_total", "Copies deleted here because their homes have them."),
    "exchange_interval_ms": server.config.load().get("exchange-interval-ms").unwrap_or_default(),
    "exchanges": replica.stats.exchanges.load(Relaxed)
        => counter("dynamis_exchanges_total", "Comparisons with another home that came to their end."),
    "keys_repaired": replica.stats.keys_repaired.load(Relaxed)
        => counter("dynamis_keys_repaired_total", "Keys that a comparison made equal."),
    "exchange_bytes": replica.stats.exchange_bytes.load(Relaxed)
        => counter("dynamis_exchange_bytes_total", "What they moved."),
    "background_budget": throttle.bytes_per_s
        => gauge("dynamis_background_budget_bytes_per_second",
            "What handoff, comparing, rebuilding and reaping may move now."),
    "background_waiting": throttle.waiting
        => gauge("dynamis_background_waiting", "Tasks that wait for their share of it."),
    "background_bytes": throttle.bytes
        => counter("dynamis_background_bytes_total", "What they have moved."),
    "background_paused": background::paused(replica),
    "foreground_p99_us": throttle.p99_us
        => gauge("dynamis_foreground_p99_seconds",
            "What 99 of 100 requests of the last seconds stayed below.").per(1_000_000.0),
    "siblings_max": replica.stats.siblings_max.load(Relaxed)
        => gauge("dynamis_siblings_max", "The most siblings ever stored in one key."),
    "tombstones": if replica.is_backfilling() { -1 } else { replica.gc_candidates.tombstones() }
        => gauge("dynamis_tombstones", "Deleted keys that are still remembered."),
    "tombstones_reaped": replica.stats.tombstones_reaped.load(Relaxed)
        => counter("dynamis_tombstones_reaped_total", "Records that were forgotten for good."),
    "resurrections_refused": replica.stats.resurrections_refused.load(Relaxed)
        => counter("dynamis_resurrections_refused_total", "Old copies that were not taken in."),
    "cluster_watermark_lag_ms": watermark_lag_ms
        => gauge("dynamis_cluster_watermark_lag_seconds",
            "How far back lies what every home has on disk.").per(1_000.0),
    "cluster_watermark_held_by": holder,
    "mark_lag_ms": watermark_lag_ms,
    "mark_held_by": holder,
    "stability_round": u8::from(stable.in_round)
        => gauge("dynamis_stability_round", "1 while every two homes compare once."),
    "settling_round": u8::from(stable.in_round),
    "clocks_wrong": replica.clock.time.wrong_clocks().len()
        => gauge("dynamis_clocks_wrong", "Members whose clocks are further off than allowed now."),
    "clock_drift_ms_max": replica.clock.drift_ms_seen()
        => gauge("dynamis_clock_drift_max_seconds", "The furthest that any member's clock was off.").per(1_000.0),
    "clock_correction_ms": replica.clock.time.correction_ms()
        => gauge("dynamis_clock_correction_seconds",
            "By how much this node's time differs from its own clock.").per(1_000.0).signed(),
    "rebuilding": u8::from(replica.is_rebuilding())
        => gauge("dynamis_rebuilding", "1 while this node takes lost copies from the others."),
    "filling": u8::from(replica.is_rebuilding()),
    "lost_slots": replica.fenced_slots()
        => gauge("dynamis_lost_slots", "Slots that lost data and are refused until DYN.ACCEPTLOSS is run."),
    "backfill_running": u8::from(replica.is_backfilling())
        => gauge("dynamis_backfill_running", "1 while keys are counted after an unclean stop."),
    "backfill_percent": backfilled.0
        => gauge("dynamis_backfill_ratio", "How far that is, from 0 to 1.").per(100.0),
    "backfill_keys": backfilled.1
        => gauge("dynamis_backfill_keys", "Keys counted."),
    "records_damaged": replica.stats.damaged.load(Relaxed) + damage_log::found()
        => counter("dynamis_records_damaged_total", "Records and files that failed a checksum."),
    "scrubs_completed": replica.stats.scrubs.load(Relaxed)
        => counter("dynamis_scrubs_completed_total", "Passes in which the scrub has read all data."),
    "memory_limit_bytes": sizes.allowed_bytes
        => gauge("dynamis_memory_limit_bytes", "Memory that the process may use."),
    "memory_bound_bytes": sizes.bound_bytes()
        => gauge("dynamis_memory_bound_bytes", "The most memory that its settings need."),
    "request_bytes_max": sizes.request_bytes()
        => gauge("dynamis_request_max_bytes", "The most memory that one request may hold."),
    "cache_bytes": sizes.cache_bytes
        => gauge("dynamis_cache_max_bytes", "Memory for reading."),
    "records_bytes": store.background.record_bytes
        => gauge("dynamis_memory_records_bytes", "Records read or written lately."),
    "filters_bytes": store.background.filter_bytes
        => gauge("dynamis_memory_filters_bytes", "Bloom filters of the tables on disk."),
    "indexes_bytes_max": sizes.index_bytes
        => gauge("dynamis_indexes_max_bytes", "Memory for the indexes of long collections."),
    "indexes_bytes": store.index_bytes
        => gauge("dynamis_memory_indexes_bytes", "Indexes of long collections."),
    "indexes_evicted": store.indexes_evicted
        => counter("dynamis_indexes_evicted_total", "Indexes that had to go for want of memory."),
    "pages_read": store.pages_read
        => counter("dynamis_pages_read_total", "Pages of long collections that were read."),
    "pages_written": store.pages_written
        => counter("dynamis_pages_written_total", "Pages of long collections that were written."),
    "pushed_bytes": server.clients.all().iter().map(|client| client.push_queue.load().1).sum::<usize>()
        => gauge("dynamis_memory_pushed_bytes", "What others sent to clients that have not read it yet."),
    "links_bytes": view.nodes.iter().filter_map(|node| Some(node.link.as_ref()?.queued_bytes())).sum::<usize>()
        => gauge("dynamis_memory_links_bytes", "What is on its way to other nodes."),
    "large_values_bytes_max": large.limit_bytes
        => gauge("dynamis_large_values_max_bytes", "Memory for large values on their way."),
    "large_values_bytes": large.used_bytes
        => gauge("dynamis_large_values_bytes", "What is in use of it."),
    "large_values_waiting": large.waiting
        => gauge("dynamis_large_values_waiting", "Requests that wait for it."),
    "large_values_waited": large.waits
        => counter("dynamis_large_values_waited_total", "Requests that ever had to."),
    "large_values_refused": large.refusals
        => counter("dynamis_large_values_refused_total", "Requests that waited in vain."),
    "disk_writable": u8::from(replica.is_writable())
        => gauge("dynamis_disk_writable", "Whether this node takes writes."),
    "disk_free_bytes": store.free_bytes
        => gauge("dynamis_disk_free_bytes", "Free space in the file system of dir."),
    "disk_recoveries": store.recoveries
        => counter("dynamis_disk_recoveries_total", "Times the store was opened again after a disk error."),
    "disk_losses": replica.losses_found()
        => counter("dynamis_disk_losses_total", "Times copies were found lost, and were taken from other nodes."),
    "write_stalls": store.stalls
        => counter("dynamis_write_stalls_total", "Writes that waited because the disk could not keep up."),
    "write_stalled_ms": store.stalled_us / 1000
        => counter("dynamis_write_stalled_seconds_total", "How long they waited together.").per(1_000.0),
    "compactions": store.background.compactions
        => counter("dynamis_compactions_total", "Merges of sorted tables that ended well."),
    "compactions_failed": store.background.compaction_failures
        => counter("dynamis_compactions_failed_total", "Merges that failed and are tried again."),
    "compaction_bytes": store.background.compaction_bytes
        => counter("dynamis_compaction_bytes_total", "What merges wrote."),
    "flushed_bytes": store.background.flushed_bytes
        => counter("dynamis_flushed_bytes_total", "Written out of memory into sorted tables."),
    "compaction_backlog_bytes": store.background.compaction_backlog_bytes
        => gauge("dynamis_compaction_backlog_bytes", "Sorted tables that are due to be merged."),
    "sorted_runs_max": store.background.runs_most
        => gauge("dynamis_sorted_runs_max",
            "The most tables that one read may have to look through: what merges are behind with."),
    "commits": store.commits
        => counter("dynamis_commits_total", "Groups of writes appended to the log."),
    "commits_failed": replica.stats.commits_failed.load(Relaxed)
        => counter("dynamis_commits_failed_total", "Groups that could not be written."),
    "commit_keys_most": store.commit_keys_most
        => gauge("dynamis_commit_keys_max", "The most keys in one."),
    "fsyncs": store.syncs
        => counter("dynamis_fsyncs_total", "Times the log was forced to disk."),
    "fsync_last_us": store.sync_last_us
        => gauge("dynamis_fsync_last_seconds", "How long the last one took.").per(1_000_000.0),
    "command_races": server.stats.races.sum()
        => counter("dynamis_command_races_total",
            "Commands that started again because another write came in between."),
    "clients_not_reading": server.stats.unread()
        => gauge("dynamis_clients_not_reading",
            "Clients that have taken nothing of their answers for five seconds or more."),
    "tls_certificate_left_s": server.tls.left_s(server.coordinator.now_ms()).map_or(-1, |left_s| left_s.max(0))
        => gauge("dynamis_tls_certificate_left_seconds", "Time until this node's certificate expires."),
}

/// One line for each node whose clock is too far off.
pub(super) fn wrong_clocks(server: &Server, out: &mut String) {
    let replica = server.coordinator.replica();
    for (at, wrong) in replica.clock.time.wrong_clocks().into_iter().enumerate() {
        line(out, format_args!("clock_drift_node{at}:id={},ahead_ms={}", wrong.member, wrong.ahead_ms));
    }
}
