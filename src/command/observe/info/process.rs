//! INFO's sections about this process: server, clients, memory, persistence, replication, cpu, keyspace.

use super::metric::{counter, gauge};
use super::section::{Seconds, line, section};
use crate::command::observe::memory::Memory;
use crate::command::observe::process;
use crate::command::{DYNAMIS_VERSION, REDIS_VERSION, Server};
use crate::domain::key::DATABASES;
use crate::session::PortKind;
use crate::session::client::Client;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

section! {
    fn server(server: &Server, port_kind: PortKind) -> SERVER {
        let config = server.config.load();
        let uptime_s = server.started.elapsed().as_secs();
        let executable = std::env::current_exe().map(|path| path.display().to_string()).unwrap_or_default();
        let now_ms = server.coordinator.now_ms();
    }
    "redis_version": REDIS_VERSION,
    "redis_git_sha1": "00000000",
    "redis_git_dirty": 0,
    "redis_build_id": format_args!("dynamis-{DYNAMIS_VERSION}"),
    "dynamis_version": DYNAMIS_VERSION,
    "redis_mode": if port_kind == PortKind::ClusterView { "cluster" } else { "standalone" },
    "os": process::system(),
    "arch_bits": usize::BITS,
    "monotonic_clock": "POSIX clock_gettime",
    "multiplexing_api": "tokio",
    "atomicvar_api": "rust",
    "gcc_version": "0.0.0",
    "process_id": std::process::id(),
    "process_supervised": "no",
    "run_id": server.run_id,
    // Report the port of the client's view, as if it were a separate Redis server.
    "tcp_port": if port_kind == PortKind::ClusterView { config.view_port().unwrap_or(config.port) } else { config.port },
    "cluster_port": config.cluster_port(),
    "server_time_usec": now_ms * 1000,
    "uptime_in_seconds": uptime_s
        => gauge("dynamis_uptime_seconds", "Time since the process started."),
    "uptime_in_days": uptime_s / 86_400,
    "hz": 10,
    "configured_hz": 10,
    "lru_clock": (now_ms / 1000) & 0xff_ffff,
    "executable": executable,
    "config_file": server.config_file.as_deref().unwrap_or(Path::new("")).display(),
    "io_threads_active": u8::from(config.io_threads > 1),
}

/// The end of the server section: a line for each kind of socket, with the number that Redis gives it.
pub(super) fn listeners(server: &Server, out: &mut String) {
    let config = server.config.load();
    let bound: String = config.bind.iter().map(|host| format!(",bind={host}")).collect();
    if config.has_plain_port() {
        line(out, format_args!("listener0:name=tcp{bound},port={}", config.port));
    }
    if !config.unixsocket.is_empty() {
        line(out, format_args!("listener1:name=unix,bind={}", config.unixsocket));
    }
    if config.tls_port != 0 {
        line(out, format_args!("listener2:name=tls{bound},port={}", config.tls_port));
    }
}

section! {
    fn clients(server: &Server) -> CLIENTS {
        let all = server.clients.all();
        let largest = |bytes: fn(&Client) -> usize| all.iter().map(|client| bytes(client)).max().unwrap_or(0);
    }
    "connected_clients": all.len()
        => gauge("dynamis_connected_clients", "Clients connected."),
    "cluster_connections": server.coordinator.view().nodes.iter().filter(|node| node.link.is_some()).count()
        => gauge("dynamis_cluster_connections", "Nodes to which this node has a link."),
    "maxclients": server.config.load().maxclients
        => gauge("dynamis_maxclients", "Maximum number of connected clients."),
    "client_recent_max_input_buffer":
        largest(|client| client.unread_bytes.load(Relaxed) + client.unread_room_bytes.load(Relaxed)),
    "client_recent_max_output_buffer": largest(|client| client.reply_room_bytes.load(Relaxed)),
    "blocked_clients": server.stats.waiting() + server.waiters.blocked()
        => gauge("dynamis_blocked_clients", "Clients blocked in a command."),
    "tracking_clients": server.tracker.counts().clients,
    "total_blocking_keys": server.waiters.keys(),
    "total_blocking_keys_on_nokey": server.waiters.keys_of_groups(),
    "clients_in_timeout_table": 0,
}

// These figures come from the operating system. The allocator has no separate accounting, so its fields repeat them.
section! {
    fn memory(server: &Server) -> MEMORY {
        let (memory, functions) = (Memory::of(server), server.functions());
        let (used, peak) = (memory.used, memory.peak);
    }
    "used_memory": used,
    "used_memory_human": human(used),
    "used_memory_rss": used
        => gauge("dynamis_memory_resident_bytes", "Resident memory of the process."),
    "used_memory_rss_human": human(used),
    "used_memory_peak": peak
        => gauge("dynamis_memory_resident_peak_bytes", "Peak resident memory of the process."),
    "used_memory_peak_human": human(peak),
    "used_memory_peak_perc": format_args!("{:.2}%", memory.peak_percent()),
    "used_memory_overhead": memory.overhead(),
    "used_memory_startup": memory.startup,
    "used_memory_dataset": memory.dataset(),
    "used_memory_dataset_perc": format_args!("{:.2}%", memory.dataset_percent()),
    "allocator_allocated": used,
    "allocator_active": used,
    "allocator_resident": used,
    "total_system_memory": memory.machine
        => gauge("dynamis_memory_machine_bytes", "Total memory of the machine."),
    "total_system_memory_human": human(memory.machine),
    "used_memory_lua": 0,
    "used_memory_vm_eval": 0,
    "used_memory_lua_human": "0B",
    "used_memory_scripts_eval": server.scripts.cache.weight(),
    "number_of_cached_scripts": server.scripts.cache.len(),
    "number_of_functions": functions.function_count(),
    "number_of_libraries": functions.libraries.len(),
    "used_memory_vm_functions": 0,
    "used_memory_vm_total": 0,
    "used_memory_vm_total_human": "0B",
    "used_memory_functions": functions.source_bytes(),
    "used_memory_scripts": server.scripts.cache.weight(),
    "used_memory_scripts_human": human(server.scripts.cache.weight()),
    "maxmemory": server.config.load().maxmemory,
    "maxmemory_human": human(server.config.load().maxmemory),
    "maxmemory_policy": server.config.load().maxmemory_policy.word(),
    "allocator_frag_ratio": "1.00",
    "allocator_frag_bytes": 0,
    "allocator_rss_ratio": "1.00",
    "allocator_rss_bytes": 0,
    "rss_overhead_ratio": "1.00",
    "rss_overhead_bytes": 0,
    "mem_fragmentation_ratio": "1.00",
    "mem_fragmentation_bytes": 0,
    "mem_not_counted_for_evict": 0,
    "mem_replication_backlog": 0,
    "mem_total_replication_buffers": 0,
    "mem_clients_slaves": 0,
    "mem_clients_normal": memory.clients
        => gauge("dynamis_memory_clients_bytes", "Memory used by client requests and replies."),
    "mem_cluster_links": 0,
    "mem_aof_buffer": server.coordinator.replica().store().stats().queued_bytes,
    "mem_allocator": if cfg!(feature = "mimalloc") { "mimalloc" } else { "libc" },
    "active_defrag_running": 0,
    "lazyfree_pending_objects": 0,
    "lazyfreed_objects": 0,
}

/// Formats a byte count in Redis's human-readable form.
fn human(bytes: u64) -> String {
    let (mut amount, mut unit) = (bytes as f64, "B");
    for next in ["K", "M", "G", "T"] {
        if amount < 1024.0 {
            break;
        }
        (amount, unit) = (amount / 1024.0, next);
    }
    if unit == "B" { format!("{bytes}B") } else { format!("{amount:.2}{unit}") }
}

// There are no snapshots and no rewrites; a "save" is an fsync of everything, and the "append only file" is the store.
section! {
    fn persistence(server: &Server) -> PERSISTENCE {
        let config = server.config.load();
        let (saves, store) = (&server.saves, server.coordinator.replica().store().stats());
        let puts = server.coordinator.stats.puts.sum();
    }
    "loading": u8::from(server.is_loading())
        => gauge("dynamis_loading", "1 while the node is looking for its cluster."),
    "async_loading": 0,
    "current_cow_peak": 0,
    "current_cow_size": 0,
    "current_cow_size_age": 0,
    "current_fork_perc": "0.00",
    "current_save_keys_processed": 0,
    "current_save_keys_total": 0,
    "rdb_changes_since_last_save": puts.saturating_sub(saves.puts.load(Relaxed)),
    "rdb_bgsave_in_progress": u8::from(saves.running.load(Relaxed)),
    "bgsave_in_progress": u8::from(saves.running.load(Relaxed)),
    "rdb_last_save_time": saves.last_s.load(Relaxed),
    "rdb_last_bgsave_status": if saves.failed.load(Relaxed) { "err" } else { "ok" },
    "rdb_last_bgsave_time_sec": saves.took_s.load(Relaxed),
    "rdb_current_bgsave_time_sec": -1,
    "rdb_saves": saves.count.load(Relaxed),
    "rdb_last_cow_size": 0,
    "rdb_last_load_keys_expired": 0,
    "rdb_last_load_keys_loaded": 0,
    "aof_enabled": 1,
    "aof_rewrite_in_progress": 0,
    "aof_rewrite_scheduled": 0,
    "aof_last_rewrite_time_sec": -1,
    "aof_current_rewrite_time_sec": -1,
    "aof_last_bgrewrite_status": "ok",
    "aof_rewrites": 0,
    "aof_rewrites_consecutive_failures": 0,
    "aof_last_write_status": if server.coordinator.replica().is_writable() { "ok" } else { "err" },
    "aof_last_cow_size": 0,
    "module_fork_in_progress": 0,
    "module_fork_last_cow_size": 0,
    "aof_current_size": store.disk_bytes
        => gauge("dynamis_disk_used_bytes", "Disk space used by the store."),
    "aof_base_size": 0,
    "aof_pending_rewrite": 0,
    "aof_buffer_length": store.queued_bytes
        => gauge("dynamis_memory_write_queue_bytes", "Memory used by writes that are waiting for the log."),
    "aof_pending_bio_fsync": u8::from(store.number > store.durable_number),
    "aof_delayed_fsync": 0,
    "storage_engine": config.get("storage-engine").unwrap_or_default(),
    "appendfsync": config.get("appendfsync").unwrap_or_default(),
}

section! {
    fn replication(server: &Server) -> REPLICATION {
    }
    "role": "master",
    "connected_slaves": 0,
    "master_failover_state": "no-failover",
    "master_replid": server.run_id,
    "master_replid2": "0000000000000000000000000000000000000000",
    "master_repl_offset": 0,
    "second_repl_offset": -1,
    "repl_backlog_active": 0,
    "repl_backlog_size": 0,
    "repl_backlog_first_byte_offset": 0,
    "repl_backlog_histlen": 0,
}

section! {
    fn cpu() -> CPU {
        let [own, children, main] = process::cpu();
    }
    "used_cpu_sys": Seconds(own.system)
        => counter("dynamis_cpu_system_seconds_total", "System CPU time of the process."),
    "used_cpu_user": Seconds(own.user)
        => counter("dynamis_cpu_user_seconds_total", "User CPU time of the process."),
    "used_cpu_sys_children": Seconds(children.system),
    "used_cpu_user_children": Seconds(children.user),
    "used_cpu_sys_main_thread": Seconds(main.system),
    "used_cpu_user_main_thread": Seconds(main.user),
}

/// Counts only this node's copies, as in Redis Cluster. In contrast, `DBSIZE` counts the whole cluster.
pub(super) fn keyspace(server: &Arc<Server>, out: &mut String) {
    let mapping = server.coordinator.databases();
    for database in 0..DATABASES {
        let stored = mapping.stored(database);
        let (keys, expires) = server.coordinator.replica().keyspace(stored);
        if keys > 0 {
            let ttl_ms = if expires > 0 { server.coordinator.replica().mean_ttl_ms(stored) } else { 0 };
            line(out, format_args!("db{database}:keys={keys},expires={expires},avg_ttl={ttl_ms}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::human;

    #[test]
    fn byte_counts_are_formatted_with_units() {
        assert_eq!(human(100), "100B");
        assert_eq!(human(1536), "1.50K");
        assert_eq!(human(5 << 30), "5.00G");
    }
}
