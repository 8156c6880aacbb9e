//! The Dynamis-specific `INFO` section: membership, replication, repair, causal stability and the disk.

use super::metric::{counter, gauge};
use super::section::{line, section};
use crate::command::Server;
use crate::command::dynamis::backup::{backup_overdue_s, last_backup_age_s, origin};
use crate::command::dynamis::regions;
use crate::command::observe::{background, margins};
use crate::config::StorageEngine;
use crate::coordinator::read_leases;
use crate::domain::ring_config::Phase;
use crate::peer::handshake::PROTOCOL_LEVEL;
use crate::repair::stability;
use crate::storage::commit::store::Fsync;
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
        let sizes = server.sizes;
        let distant = regions::report(&server.coordinator).into_iter().filter(|region| region.is_distant);
        let regions_behind = distant.map(|region| region.behind).max().unwrap_or_default();
        let stable = server.coordinator.stability().status();
        let holder = view.index_of_tag(stable.holder).map(|at| view.nodes[at].id.to_string()).unwrap_or_default();
        let watermark_lag_ms =
            stability::lag_ms(stable.cluster_watermark, replica.clock.last()).map_or(-1, |lag| lag as i64);
    }
    "node_id": view.nodes[view.me].id,
    "cluster_name": view.cluster_name,
    "cluster_id": format!("{:016x}", view.cluster_id),
    "restored_from": origin(server),
    "upgrade_confirmed": u8::from(server.coordinator.membership().all_support(PROTOCOL_LEVEL))
        => gauge("dynamis_upgrade_confirmed", "1 once the upgrade to this release is confirmed."),
    "members": view.nodes.len()
        => gauge("dynamis_members", "Nodes in the cluster."),
    "members_up": members.members_up
        => gauge("dynamis_members_up", "Nodes that this node can reach, including itself."),
    "members_down": members.members_down
        => gauge("dynamis_members_down", "Nodes that this node cannot reach."),
    "members_missing": margins::members_missing(&view)
        => gauge("dynamis_members_missing", "Nodes that the ring lacks to keep N copies of database 0."),
    "members_forgotten_total": server.members_forgotten.load(Relaxed)
        => counter("dynamis_members_forgotten_total", "Times self-healing or CLUSTER FORGET removed nodes."),
    "regions_behind_ms_max": regions_behind.as_millis()
        => gauge("dynamis_regions_behind_max_seconds",
            "Age of this node's oldest write that a node of another region may lack.").per(1_000.0),
    "regions_broken_promises": margins::broken_promises(&view)
        => gauge("dynamis_regions_broken_promises",
            "Local quorums that the kinds of the databases promise, but their regions lack."),
    "regions_collisions_total": replica.stats.region_collisions.load(Relaxed)
        => counter("dynamis_regions_collisions_total",
            "Conditional writes, such as SET NX, that have met a concurrent write of another region."),
    "failure_detection_ms_max": members.failure_detection_max.as_millis()
        => gauge("dynamis_failure_detection_max_seconds",
            "Maximum time until an unresponsive node is marked as down.").per(1_000.0),
    "members_down_total": members.downs
        => counter("dynamis_members_down_total", "Times a node was marked as down."),
    "members_late_total": members.lates
        => counter("dynamis_members_late_total",
            "Times a node was marked as unreachable because it responded late."),
    "members_epoch": view.epoch
        => gauge("dynamis_members_epoch", "Version of the member list and the policies."),
    "ring_version": view.version
        => gauge("dynamis_ring_version",
            "Version of the ring; it is the same on all nodes except during a change."),
    "ring_phase": match view.phase {
        Phase::Stable => "stable",
        Phase::PreCopy | Phase::Transfer => "transfer",
        Phase::Switched => "switched",
    },
    "ring_change_blocked": u8::from(margins::is_change_blocked(&view, &server.coordinator.membership().change()))
        => gauge("dynamis_ring_change_blocked", "1 while a ring change waits for a faulty node or for an operator."),
    "partitions": view.ring.partitions().count()
        => gauge("dynamis_partitions", "Number of partitions into which the keys are divided."),
    "coordinated_gets": stats.gets.sum()
        => counter("dynamis_coordinated_gets_total", "Single-key reads coordinated by this node."),
    "coordinated_puts": stats.puts.sum()
        => counter("dynamis_coordinated_puts_total", "Single-key writes coordinated by this node."),
    "forwarded": stats.forwarded.load(Relaxed)
        => counter("dynamis_forwarded_total", "Operations forwarded to another coordinator."),
    "forwarded_in": stats.forwarded_in.load(Relaxed)
        => counter("dynamis_forwarded_in_total", "Operations received from another coordinator."),
    "transactions": stats.transactions.sum()
        => counter("dynamis_transactions_total", "Transactions that committed."),
    "transactions_spread": stats.transactions_spread.load(Relaxed)
        => counter("dynamis_transactions_spread_total", "Transactions that wrote keys with different home nodes."),
    "route_unlocked_batches": stats.unlocked_batches.sum()
        => counter("dynamis_unlocked_batches_total", "Batches that read several keys or ran transactions without locks."),
    "transactions_aborted": stats.transactions_aborted.load(Relaxed)
        => counter("dynamis_transactions_aborted_total", "Transactions that ran but did not commit."),
    "transactions_unisolated": stats.transactions_unisolated.load(Relaxed)
        => counter("dynamis_transactions_unisolated_total", "Transactions that ran as plain commands for lack of a majority."),
    "locks_overtaken": stats.locks_overtaken.load(Relaxed)
        => counter("dynamis_locks_overtaken_total", "Plain batches that went ahead of a transaction that no majority could decide."),
    "leased_reads": server.coordinator.participant.read_leases.reads.sum()
        => counter("dynamis_leased_reads_total", "Keys that this node has read alone, under a lease."),
    "leased_read_misses": server.coordinator.participant.read_leases.misses.sum()
        => counter("dynamis_leased_read_misses_total", "Keys of databases with READS leased that needed a quorum."),
    "lease_wait_us": server.coordinator.participant.read_leases.waited_us.sum()
        => counter("dynamis_lease_wait_seconds_total", "Time that writes have waited for the holders of read leases.").per(1_000_000.0),
    "lease_held": u8::from(server.coordinator.participant.read_leases.is_holder())
        => gauge("dynamis_lease_held", "1 while this node has a read lease from every other node."),
    "leases_impossible": u8::from(view.leased_databases != 0 && read_leases::obstacle(&view).is_some())
        => gauge("dynamis_leases_impossible", "1 while READS leased has no effect, because of regions or over nine nodes."),
    "first_home_takeovers": server.coordinator.first_homes.takeovers.load(Relaxed)
        => counter("dynamis_first_home_takeovers_total", "Times this node took over the writes of an unreachable or silent node."),
    "first_home_stepped_back": u8::from(server.coordinator.first_homes.has_stepped_back())
        => gauge("dynamis_first_home_stepped_back", "1 while this node leaves its keys' writes to faster nodes."),
    "pops_put_back": server.coordinator.deliveries.put_back.load(Relaxed)
        => counter("dynamis_pops_put_back_total", "Blocking pops that were undone because their reply may not have been sent."),
    "unsure": u8::from(server.coordinator.participant.is_unsure())
        => gauge("dynamis_unsure", "1 from a power failure until all nodes have compared their data."),
    "unsure_drafts": server.coordinator.locks.drafts.lost_votes()
        => gauge("dynamis_unsure_drafts", "Keys with an interrupted write of this node that only another node may have."),
    "unsure_waits": server.coordinator.participant.unsure_waits.load(Relaxed)
        => counter("dynamis_unsure_waits_total", "Times a copy did not count, because an absent node may have a newer one."),
    "replies_before_fsync": u8::from(server.config.load().storage_engine != StorageEngine::Memory && replica.store().fsync() != Fsync::Always)
        => gauge("dynamis_replies_before_fsync", "1 if this node has a disk, but its appendfsync is not always."),
    "transaction_groups": server.coordinator.executor.committed.load(Relaxed)
        => counter("dynamis_transaction_groups_total", "Groups of transactions that this node committed."),
    "transactions_recovered": server.coordinator.participant.recovered.load(Relaxed)
        => counter("dynamis_transactions_recovered_total", "Groups whose outcome this node decided by a recovery."),
    "transaction_groups_open": server.coordinator.participant.open_groups()
        => gauge("dynamis_transaction_groups_open", "Groups that hold locks or votes at this node."),
    "transactions_abstaining": u8::from(server.coordinator.participant.is_abstaining())
        => gauge("dynamis_transactions_abstaining", "1 while this node has lost data and grants no locks or votes."),
    "snapshots_open": server.coordinator.snapshots.count()
        => gauge("dynamis_snapshots_open", "Snapshots that this node holds for backups and exports."),
    "snapshot_pause_max_ms": server.coordinator.write_gate.longest_pause().as_millis() as u64
        => gauge("dynamis_snapshot_pause_max_seconds", "Longest pause of writes for a snapshot.").per(1_000.0),
    "lock_waits": server.coordinator.locks.waits.load(Relaxed)
        => counter("dynamis_lock_waits_total", "Times a request waited for a transaction."),
    "lock_timeouts": server.coordinator.locks.timeouts.load(Relaxed)
        => counter("dynamis_lock_timeouts_total", "Times such a wait timed out."),
    "shared_operations": stats.shared.sum()
        => counter("dynamis_shared_operations_total", "Operations that shared a batch with other connections."),
    "drafted_operations": stats.drafted.sum()
        => counter("dynamis_drafted_operations_total", "Operations that this first home ran in one round trip."),
    "drafts_refused": server.coordinator.participant.drafts_refused.load(Relaxed)
        => counter("dynamis_drafts_refused_total", "One-round writes that a replica refused because its copy differed or was locked."),
    "route_transaction_writes": stats.transaction_writes.sum()
        => counter("dynamis_route_transaction_writes_total", "Plain writes that got no draft and were run as transactions."),
    "route_direct_writes": stats.direct_writes.sum()
        => counter("dynamis_route_direct_writes_total", "Writes that read a quorum and then stored their result without a vote."),
    "route_heavy_batches": stats.heavy_batches.sum()
        => counter("dynamis_route_heavy_batches_total", "Batches that were moved to a transaction on another thread."),
    "route_chunked_batches": stats.chunked_batches.sum()
        => counter("dynamis_route_chunked_batches_total", "Batches that stored a very large collection in chunks."),
    "route_sliced_batches": stats.sliced_batches.sum()
        => counter("dynamis_route_sliced_batches_total", "Batches whose many reads ran one slice at a time."),
    "route_validated_batches": stats.validated_batches.sum()
        => counter("dynamis_route_validated_batches_total", "Batches that read several keys atomically."),
    "route_backup_batches": stats.backup_batches.sum()
        => counter("dynamis_route_backup_batches_total", "Batches that read from a snapshot."),
    "hedged_reads": stats.hedged_reads.load(Relaxed)
        => counter("dynamis_hedged_reads_total", "Reads sent to an additional home node because another was slow."),
    "read_repairs": stats.read_repairs.load(Relaxed)
        => counter("dynamis_read_repairs_total", "Stale copies updated by read repair."),
    "reads_with_siblings": stats.reads_with_siblings.load(Relaxed)
        => counter("dynamis_reads_with_siblings_total", "Reads that found more than one live value."),
    "quorums_missed": stats.quorums_missed.load(Relaxed)
        => counter("dynamis_quorums_missed_total", "Reads and writes that did not reach their quorum."),
    "writes_stamped_anew": stats.restamped_copy.load(Relaxed)
        => counter("dynamis_writes_stamped_anew_total", "Writes that were given a later timestamp."),
    "hints_placed": stats.hints_placed.load(Relaxed)
        => counter("dynamis_hints_placed_total", "Copies sent to a fallback node."),
    "hints_taken": replica.stats.hints_taken.load(Relaxed)
        => counter("dynamis_hints_taken_total", "Copies accepted on behalf of another home node."),
    "hints_pending": store.hints.map_or(-1, |hints| hints as i64)
        => gauge("dynamis_hints_pending", "Hints currently stored."),
    "hints_bytes": replica.hints_bytes()
        => gauge("dynamis_hints_bytes", "Size of the copies that the stored hints refer to."),
    "hints_dropped": replica.stats.hints_dropped.load(Relaxed)
        => counter("dynamis_hints_dropped_total", "Hints dropped because they were too old or too many."),
    "hints_homes_marked": replica.homes_with_orphans().len()
        => gauge("dynamis_hints_homes_marked", "Home nodes whose unhinted copies this node will search for."),
    "hints_delivered": replica.stats.hints_delivered.load(Relaxed)
        => counter("dynamis_hints_delivered_total", "Hints whose copy was acknowledged by its home node."),
    "handoff_bytes": replica.stats.handoff_bytes.load(Relaxed)
        => counter("dynamis_handoff_bytes_total", "Bytes sent by hinted handoff."),
    "copies_given_back": replica.stats.copies_given_back.load(Relaxed)
        => counter("dynamis_copies_given_back_total", "Copies deleted locally because their home nodes have them."),
    "exchange_interval_ms": server.config.load().get("exchange-interval-ms").unwrap_or_default(),
    "exchanges": replica.stats.exchanges.load(Relaxed)
        => counter("dynamis_exchanges_total", "Anti-entropy exchanges completed."),
    "keys_repaired": replica.stats.keys_repaired.load(Relaxed)
        => counter("dynamis_keys_repaired_total", "Keys repaired by anti-entropy exchanges."),
    "exchange_bytes": replica.stats.exchange_bytes.load(Relaxed)
        => counter("dynamis_exchange_bytes_total", "Bytes transferred by anti-entropy exchanges."),
    "last_backup_age_s": last_backup_age_s(server).map_or(-1, u64::cast_signed)
        => gauge("dynamis_last_backup_age_seconds", "Time since the last complete backup began; -1 if there is none.").signed(),
    "backup_overdue_s": backup_overdue_s(server)
        => gauge("dynamis_backup_overdue_seconds", "How long ago a continuous backup should have reported its next increment."),
    "background_budget": throttle.bytes_per_s
        => gauge("dynamis_background_budget_bytes_per_second",
            "Current rate limit shared by handoff, anti-entropy, rebuilding and garbage collection."),
    "background_waiting": throttle.waiting
        => gauge("dynamis_background_waiting", "Background tasks waiting for their share of the rate limit."),
    "background_bytes": throttle.bytes
        => counter("dynamis_background_bytes_total", "Bytes processed by background tasks."),
    "background_paused": background::paused(replica),
    "foreground_p99_us": throttle.p99_us
        => gauge("dynamis_foreground_p99_seconds",
            "99th percentile of request latency over the last few seconds.").per(1_000_000.0),
    "siblings_max": replica.most_siblings()
        => gauge("dynamis_siblings_max", "The most live siblings that a string has now."),
    "tombstones": if replica.is_backfilling() { -1 } else { replica.gc_candidates.tombstones() }
        => gauge("dynamis_tombstones", "Tombstones currently stored."),
    "tombstones_held_percent": if stable.is_stalled { margins::tombstones_percent(server, store.disk_bytes) } else { 0 }
        => gauge("dynamis_tombstones_held_ratio",
            "Share of the disk, or of a cache's maxdisk, taken by tombstones that cannot be collected.").per(100.0),
    "tombstones_reaped": replica.stats.tombstones_reaped.load(Relaxed)
        => counter("dynamis_tombstones_reaped_total", "Records removed by garbage collection."),
    "resurrections_refused": replica.stats.resurrections_refused.load(Relaxed)
        => counter("dynamis_resurrections_refused_total", "Stale copies refused because they would undo a delete."),
    "cluster_watermark_lag_ms": watermark_lag_ms
        => gauge("dynamis_cluster_watermark_lag_seconds",
            "Age of the cluster's watermark, up to which every home node has every write on disk.").per(1_000.0),
    "cluster_watermark_held_by": holder,
    "stability_round": u8::from(stable.in_round)
        => gauge("dynamis_stability_round", "1 during a round in which every pair of home nodes runs one exchange."),
    "clocks_wrong": replica.clock.time.wrong_clocks().len()
        => gauge("dynamis_clocks_wrong", "Nodes whose clock offset currently exceeds the allowed limit."),
    "clocks_disputed": u8::from(replica.clock.time.dispute().is_some())
        => gauge("dynamis_clocks_disputed", "1 while clocks disagree and no majority settles the time."),
    "clock_drift_ms_max": replica.clock.drift_ms_seen()
        => gauge("dynamis_clock_drift_max_seconds", "Largest clock offset observed for any node.").per(1_000.0),
    "clock_correction_ms": replica.clock.time.correction_ms()
        => gauge("dynamis_clock_correction_seconds",
            "Correction that this node applies to its system clock.").per(1_000.0).signed(),
    "rebuilding": u8::from(replica.is_rebuilding())
        => gauge("dynamis_rebuilding", "1 while this node is rebuilding lost copies from other nodes."),
    "lost_slots": replica.lost_slot_count()
        => gauge("dynamis_lost_slots", "Slots that lost data and are refused until DYN.ACCEPTLOSS is run."),
    "backfill_running": u8::from(replica.is_backfilling())
        => gauge("dynamis_backfill_running", "1 while keys are being counted after an unclean shutdown."),
    "backfill_percent": backfilled.0
        => gauge("dynamis_backfill_ratio", "Progress of recounting the keys, from 0 to 1.").per(100.0),
    "backfill_keys": backfilled.1
        => gauge("dynamis_backfill_keys", "Keys counted so far after an unclean shutdown."),
    "records_damaged": replica.stats.damaged.load(Relaxed) + damage_log::found()
        => counter("dynamis_records_damaged_total", "Records and files that failed a checksum."),
    "scrubs_completed": replica.stats.scrubs.load(Relaxed)
        => counter("dynamis_scrubs_completed_total", "Completed scrub passes over all data."),
    "memory_limit_bytes": sizes.allowed_bytes
        => gauge("dynamis_memory_limit_bytes", "Memory that the process may use."),
    "memory_bound_bytes": sizes.bound_bytes()
        => gauge("dynamis_memory_bound_bytes", "Maximum memory that the current settings require."),
    "request_bytes_max": sizes.request_bytes()
        => gauge("dynamis_request_max_bytes", "Maximum memory that one request may use."),
    "cache_bytes": sizes.cache_bytes
        => gauge("dynamis_cache_max_bytes", "Maximum size of the read caches."),
    "records_bytes": store.background.record_bytes
        => gauge("dynamis_memory_records_bytes", "Memory used by recently read or written records."),
    "filters_bytes": store.background.filter_bytes
        => gauge("dynamis_memory_filters_bytes", "Memory used by the Bloom filters of the tables on disk."),
    "indexes_bytes_max": sizes.index_bytes
        => gauge("dynamis_indexes_max_bytes", "Maximum memory for the B+ trees of large collections."),
    "indexes_bytes": store.index_bytes
        => gauge("dynamis_memory_indexes_bytes", "Memory used by the B+ trees of large collections."),
    "indexes_evicted": store.indexes_evicted
        => counter("dynamis_indexes_evicted_total", "B+ trees of large collections evicted to free memory."),
    "pages_read": store.pages_read
        => counter("dynamis_pages_read_total", "Pages of large collections read."),
    "pages_written": store.pages_written
        => counter("dynamis_pages_written_total", "Pages of large collections written."),
    "pushed_bytes": server.clients.all().iter().map(|client| client.push_queue.load().1).sum::<usize>()
        => gauge("dynamis_memory_pushed_bytes", "Memory used by pushed messages that clients have not read yet."),
    "links_bytes": view.nodes.iter().filter_map(|node| Some(node.link.as_ref()?.queued_bytes())).sum::<usize>()
        => gauge("dynamis_memory_links_bytes", "Memory used by messages queued for other nodes."),
    "large_values_bytes_max": large.limit_bytes
        => gauge("dynamis_large_values_max_bytes", "Memory budget for large values in transit."),
    "large_values_bytes": large.used_bytes
        => gauge("dynamis_large_values_bytes", "Memory used by large values in transit."),
    "large_values_waiting": large.waiting
        => gauge("dynamis_large_values_waiting", "Requests currently waiting for memory for large values."),
    "large_values_waited": large.waits
        => counter("dynamis_large_values_waited_total", "Requests that had to wait for memory for large values."),
    "large_values_refused": large.refusals
        => counter("dynamis_large_values_refused_total", "Requests refused after waiting for memory for large values."),
    "disk_writable": u8::from(replica.is_writable())
        => gauge("dynamis_disk_writable", "Whether this node accepts writes."),
    "disk_free_bytes": store.free_bytes
        => gauge("dynamis_disk_free_bytes", "Free space in the file system of dir."),
    "disk_full_percent": margins::disk_full_percent(server, store.disk_bytes, store.free_bytes)
        => gauge("dynamis_disk_full_ratio",
            "Share of the available space taken by the store and its reserve; writes are refused at 1.").per(100.0),
    "disk_recoveries": store.recoveries
        => counter("dynamis_disk_recoveries_total", "Times the store was reopened after a disk error."),
    "disk_losses": replica.losses_found()
        => counter("dynamis_disk_losses_total", "Times lost copies were detected and rebuilt from other nodes."),
    "write_stalls": store.stalls
        => counter("dynamis_write_stalls_total", "Writes that waited because the disk could not keep up."),
    "write_stalled_ms": store.stalled_us / 1000
        => counter("dynamis_write_stalled_seconds_total", "Total time that writes were stalled.").per(1_000.0),
    "compactions": store.background.compactions
        => counter("dynamis_compactions_total", "Compactions completed."),
    "compactions_failed": store.background.compaction_failures
        => counter("dynamis_compactions_failed_total", "Compactions that failed and will be retried."),
    "compaction_bytes": store.background.compaction_bytes
        => counter("dynamis_compaction_bytes_total", "Bytes written by compactions."),
    "reclaimable_bytes": store.background.reclaimable_bytes
        => gauge("dynamis_reclaimable_bytes", "Estimated size of the overwritten and deleted values in sorted tables."),
    "flushed_bytes": store.background.flushed_bytes
        => counter("dynamis_flushed_bytes_total", "Bytes flushed from memtables to sorted tables."),
    "compaction_backlog_bytes": store.background.compaction_backlog_bytes
        => gauge("dynamis_compaction_backlog_bytes", "Size of the sorted tables that are due for compaction."),
    "sorted_runs_max": store.background.runs_most
        => gauge("dynamis_sorted_runs_max",
            "Maximum number of tables that one read may have to search; it grows when compaction falls behind."),
    "commits": store.commits
        => counter("dynamis_commits_total", "Groups of writes appended to the log."),
    "commits_failed": replica.stats.commits_failed.load(Relaxed)
        => counter("dynamis_commits_failed_total", "Groups of writes that could not be appended to the log."),
    "commit_keys_most": store.commit_keys_most
        => gauge("dynamis_commit_keys_max", "Largest number of keys in one group of writes."),
    "fsyncs": store.syncs
        => counter("dynamis_fsyncs_total", "Fsyncs of the log."),
    "fsync_last_us": store.sync_last_us
        => gauge("dynamis_fsync_last_seconds", "Duration of the last fsync of the log.").per(1_000_000.0),
    "batches_delayed": server.concurrency_limit.delayed()
        => counter("dynamis_batches_delayed_total",
            "Client batches that waited because too many others were running."),
    "command_races": server.stats.races.sum()
        => counter("dynamis_command_races_total",
            "Commands retried because of a concurrent write."),
    "clients_not_reading": server.stats.unread()
        => gauge("dynamis_clients_not_reading",
            "Clients that have not read any of their pending replies for at least five seconds."),
    "tls_certificate_left_s": server.tls.left_s(server.coordinator.now_ms()).map_or(-1, |left_s| left_s.max(0))
        => gauge("dynamis_tls_certificate_left_seconds", "Time until a certificate in this node's chain expires."),
    "tls_files_unusable": u64::from(server.tls.has_unusable_files())
        => gauge("dynamis_tls_files_unusable",
            "1 if the TLS files cannot be loaded, or other nodes would reject their certificate."),
}

/// One line for each node whose clock is too far off.
pub(super) fn wrong_clocks(server: &Server, out: &mut String) {
    let replica = server.coordinator.replica();
    for (at, wrong) in replica.clock.time.wrong_clocks().into_iter().enumerate() {
        line(out, format_args!("clock_drift_node{at}:id={},ahead_ms={}", wrong.member, wrong.ahead_ms));
    }
}
