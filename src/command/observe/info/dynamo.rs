//! INFO's section of what only Dynamis has: members, copies, repair, causal stability, the disk.

use super::lines::{facts, line};
use crate::command::Server;
use crate::command::observe::background;
use crate::domain::ring_config::Phase;
use crate::repair::stability;
use crate::runtime::memory_budget::sizes::Sizes;
use crate::storage::damage_log;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

pub(super) fn dynamo(server: &Arc<Server>, out: &mut String) {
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
    facts!(out,
        "node_id": view.nodes[view.me].id,
        "members": view.nodes.len(),
        "members_up": members.members_up,
        "members_down": members.members_down,
        "failure_detection_ms_max": members.failure_detection_max.as_millis(),
        "members_down_total": members.downs,
        "members_late_total": members.lates,
        "members_epoch": view.epoch,
        "ring_version": view.version,
        "ring_phase": match view.phase {
            Phase::Stable => "stable",
            Phase::Transfer => "transfer",
            Phase::Switched => "switched",
        },
        "partitions": view.ring.partitions().count(),
        "coordinated_gets": stats.gets.sum(),
        "coordinated_puts": stats.puts.sum(),
        "forwarded": stats.forwarded.load(Relaxed),
        "forwarded_in": stats.forwarded_in.load(Relaxed),
        "hedged_reads": stats.hedged_reads.load(Relaxed),
        "read_repairs": stats.read_repairs.load(Relaxed),
        "reads_with_siblings": stats.reads_with_siblings.load(Relaxed),
        "quorums_missed": stats.quorums_missed.load(Relaxed),
        "writes_stamped_anew": stats.restamped_copy.load(Relaxed),
        "hints_placed": stats.hints_placed.load(Relaxed),
        "hints_taken": replica.stats.hints_taken.load(Relaxed),
        "hints_pending": store.hints.map_or(-1, |hints| hints as i64),
        "hints_bytes": replica.hints_bytes(),
        "hints_dropped": replica.stats.hints_dropped.load(Relaxed),
        "hints_homes_marked": replica.homes_with_orphans().len(),
        "hints_delivered": replica.stats.hints_delivered.load(Relaxed),
        "handoff_bytes": replica.stats.handoff_bytes.load(Relaxed),
        "copies_given_back": replica.stats.copies_given_back.load(Relaxed),
        "exchange_interval_ms": server.config.load().get("exchange-interval-ms").unwrap_or_default(),
        "exchanges": replica.stats.exchanges.load(Relaxed),
        "keys_repaired": replica.stats.keys_repaired.load(Relaxed),
        "exchange_bytes": replica.stats.exchange_bytes.load(Relaxed),
        "background_budget": throttle.bytes_per_s,
        "background_waiting": throttle.waiting,
        "background_bytes": throttle.bytes,
        "background_paused": background::paused(replica),
        "foreground_p99_us": throttle.p99_us,
        "siblings_max": replica.stats.siblings_max.load(Relaxed),
        "tombstones": if replica.is_backfilling() { -1 } else { replica.gc_candidates.tombstones() },
        "tombstones_reaped": replica.stats.tombstones_reaped.load(Relaxed),
        "resurrections_refused": replica.stats.resurrections_refused.load(Relaxed),
        "cluster_watermark_lag_ms": watermark_lag_ms,
        "cluster_watermark_held_by": holder,
        "mark_lag_ms": watermark_lag_ms,
        "mark_held_by": holder,
        "stability_round": u8::from(stable.in_round),
        "settling_round": u8::from(stable.in_round),
        "clocks_wrong": replica.clock.time.wrong_clocks().len(),
        "clock_drift_ms_max": replica.clock.drift_ms_seen(),
        "clock_correction_ms": replica.clock.time.correction_ms(),
        "rebuilding": u8::from(replica.is_rebuilding()),
        "filling": u8::from(replica.is_rebuilding()),
        "lost_slots": replica.fenced_slots(),
        "backfill_running": u8::from(replica.is_backfilling()),
        "backfill_percent": backfilled.0,
        "backfill_keys": backfilled.1,
        "records_damaged": replica.stats.damaged.load(Relaxed) + damage_log::found(),
        "scrubs_completed": replica.stats.scrubs.load(Relaxed),
        "memory_limit_bytes": sizes.allowed_bytes,
        "memory_bound_bytes": sizes.bound_bytes(),
        "request_bytes_max": sizes.request_bytes(),
        "cache_bytes": sizes.cache_bytes,
        "records_bytes": store.background.record_bytes,
        "filters_bytes": store.background.filter_bytes,
        "indexes_bytes_max": sizes.index_bytes,
        "indexes_bytes": store.index_bytes,
        "indexes_evicted": store.indexes_evicted,
        "pages_read": store.pages_read,
        "pages_written": store.pages_written,
        "pushed_bytes": server.clients.all().iter().map(|client| client.push_queue.load().1).sum::<usize>(),
        "links_bytes": view.nodes.iter().filter_map(|node| Some(node.link.as_ref()?.queued_bytes())).sum::<usize>(),
        "large_values_bytes_max": large.limit_bytes,
        "large_values_bytes": large.used_bytes,
        "large_values_waiting": large.waiting,
        "large_values_waited": large.waits,
        "large_values_refused": large.refusals,
        "disk_writable": u8::from(replica.is_writable()),
        "disk_free_bytes": store.free_bytes,
        "disk_recoveries": store.recoveries,
        "disk_losses": replica.losses_found(),
        "write_stalls": store.stalls,
        "write_stalled_ms": store.stalled_us / 1000,
        "compactions": store.background.compactions,
        "compactions_failed": store.background.compaction_failures,
        "compaction_bytes": store.background.compaction_bytes,
        "flushed_bytes": store.background.flushed_bytes,
        "compaction_backlog_bytes": store.background.compaction_backlog_bytes,
        "sorted_runs_max": store.background.runs_most,
        "commits": store.commits,
        "commits_failed": replica.stats.commits_failed.load(Relaxed),
        "commit_keys_most": store.commit_keys_most,
        "fsyncs": store.syncs,
        "fsync_last_us": store.sync_last_us,
        "command_races": server.stats.races.sum(),
        "clients_not_reading": server.stats.unread(),
        "tls_certificate_left_s": server.tls.left_s(server.coordinator.now_ms()).map_or(-1, |left_s| left_s.max(0)),
    );
    for (at, wrong) in replica.clock.time.wrong_clocks().into_iter().enumerate() {
        line(out, format_args!("clock_drift_node{at}:id={},ahead_ms={}", wrong.member, wrong.ahead_ms));
    }
}
