//! The `INFO` sections with counters: stats, commandstats, errorstats and latencystats.

use super::metric::{counter, gauge};
use super::section::{line, section};
use crate::command::acl::log::Reason;
use crate::command::{Server, table};
use crate::session::subscriptions::KINDS;
use std::sync::atomic::Ordering::Relaxed;

section! {
    fn stats(server: &Server) -> STATS {
        let stats = &server.stats;
        let subscriptions = KINDS.map(|kind| server.clients.subscriptions.read().count(kind));
        let denials = |reason: Reason| stats.denials[reason as usize].sum();
        let [commands_per_s, bytes_in_per_s, bytes_out_per_s] = server.rates.per_second();
        let tracked = server.tracker.counts();
        let kilobytes = |bytes: f64| format!("{:.2}", bytes / 1024.0);
    }
    "total_connections_received": stats.connections.sum()
        => counter("dynamis_connections_received_total", "Connections accepted."),
    "total_commands_processed": stats.commands_run.sum()
        => counter("dynamis_commands_processed_total", "Commands run."),
    "instantaneous_ops_per_sec": commands_per_s.round(),
    "total_net_input_bytes": stats.bytes_in.sum()
        => counter("dynamis_net_input_bytes_total", "Bytes read from clients."),
    "total_net_output_bytes": stats.bytes_out.sum()
        => counter("dynamis_net_output_bytes_total", "Bytes written to clients."),
    "total_net_repl_input_bytes": 0,
    "total_net_repl_output_bytes": 0,
    "instantaneous_input_kbps": kilobytes(bytes_in_per_s),
    "instantaneous_output_kbps": kilobytes(bytes_out_per_s),
    "instantaneous_input_repl_kbps": "0.00",
    "instantaneous_output_repl_kbps": "0.00",
    "rejected_connections": stats.connections_refused.sum()
        => counter("dynamis_rejected_connections_total", "Connections rejected by maxclients or protected mode."),
    "sync_full": 0,
    "sync_partial_ok": 0,
    "sync_partial_err": 0,
    "expired_keys": server.coordinator.replica().stats.expired.load(Relaxed)
        => counter("dynamis_expired_keys_total", "Keys that expired."),
    "expired_stale_perc": "0.00",
    "expired_time_cap_reached_count": 0,
    "expire_cycle_cpu_milliseconds": 0,
    "evicted_keys": server.coordinator.eviction.evicted.load(std::sync::atomic::Ordering::Relaxed)
        => counter("dynamis_evicted_keys_total", "Keys that this node has evicted to stay within maxdisk."),
    "evicted_clients": 0,
    "total_eviction_exceeded_time": 0,
    "current_eviction_exceeded_time": 0,
    "keyspace_hits": stats.hits.sum()
        => counter("dynamis_keyspace_hits_total", "Reads that found a value."),
    "keyspace_misses": stats.misses.sum()
        => counter("dynamis_keyspace_misses_total", "Reads that found no value."),
    "pubsub_channels": subscriptions[0]
        => gauge("dynamis_pubsub_channels", "Channels with subscribers."),
    "pubsub_patterns": subscriptions[1]
        => gauge("dynamis_pubsub_patterns", "Patterns with subscribers."),
    "pubsubshard_channels": subscriptions[2]
        => gauge("dynamis_pubsubshard_channels", "Shard channels with subscribers."),
    "client_output_buffer_limit_disconnections": stats.slow_subscribers.sum()
        => counter("dynamis_slow_clients_disconnected_total",
            "Clients disconnected because they did not read the messages pushed to them."),
    "latest_fork_usec": 0,
    "total_forks": 0,
    "migrate_cached_sockets": 0,
    "slave_expires_tracked_keys": 0,
    "active_defrag_hits": 0,
    "active_defrag_misses": 0,
    "active_defrag_key_hits": 0,
    "active_defrag_key_misses": 0,
    "total_active_defrag_time": 0,
    "current_active_defrag_time": 0,
    "tracking_total_keys": tracked.keys,
    "tracking_total_items": tracked.items,
    "tracking_total_prefixes": tracked.prefixes,
    "unexpected_error_replies": 0,
    "total_error_replies": stats.errors.sum()
        => counter("dynamis_error_replies_total", "Error replies sent."),
    "dump_payload_sanitizations": 0,
    "total_reads_processed": stats.reads.sum(),
    "total_writes_processed": stats.writes.sum(),
    "io_threaded_reads_processed": 0,
    "io_threaded_writes_processed": 0,
    "reply_buffer_shrinks": 0,
    "reply_buffer_expands": 0,
    // There is no single event loop whose cycles could be counted.
    "eventloop_cycles": 0,
    "eventloop_duration_sum": 0,
    "eventloop_duration_cmd_sum": 0,
    "instantaneous_eventloop_cycles_per_sec": 0,
    "instantaneous_eventloop_duration_usec": 0,
    "acl_access_denied_auth": denials(Reason::Auth),
    "acl_access_denied_cmd": denials(Reason::Command),
    "acl_access_denied_key": denials(Reason::Key),
    "acl_access_denied_channel": denials(Reason::Channel),
}

pub(super) fn commands(server: &Server, out: &mut String) {
    for (entry, stats) in table::table().entries.iter().zip(&server.stats.commands) {
        let (calls, microseconds) = (stats.calls.sum(), stats.microseconds.sum());
        if calls + stats.rejected.sum() > 0 {
            let each = microseconds as f64 / calls.max(1) as f64;
            line(
                out,
                format_args!(
                    "cmdstat_{}:calls={calls},usec={microseconds},usec_per_call={each:.2},rejected_calls={},failed_calls={}",
                    entry.name,
                    stats.rejected.sum(),
                    stats.failed.sum(),
                ),
            );
        }
    }
}

pub(super) fn errors(server: &Server, out: &mut String) {
    for (prefix, count) in server.stats.error_prefixes() {
        line(out, format_args!("errorstat_{prefix}:count={count}"));
    }
}
