//! The settings that apply to the whole cluster, and are kept in the shared registers under their own names.
//!
//! A subscriber on one node should receive the keyspace events of all nodes, and an eviction deletes a key on all of
//! them. A new stream or Bloom filter should get the same limits whichever node creates it, and an audit should
//! cover the clients of every node.
//!
//! # Contract
//! - `CONFIG SET` changes such a setting on every node, and the change survives restarts.
//! - A node that starts with its own value, from its configuration file or a flag, sets that value for all nodes.
//! - A node that starts after its value was removed restores the default for all nodes. It records which settings it
//!   was given, because a node that never had one must not undo a `CONFIG SET`.

use crate::command::Server;
use crate::config::Config;
use crate::dynamo::eviction::accesses::{Measure, SAMPLE_TABLE_BYTES};
use crate::dynamo::gossip::registers::Registers;
use crate::membership::NotDone;
use crate::runtime::env::spawn_blocking;
use crate::runtime::memory_budget::sizes::Sizes;
use crate::storage::data_dir::checksummed_file;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

/// The names of the cluster-wide settings.
pub const NAMES: [&str; 8] = [
    "audit-commands",
    "notify-keyspace-events",
    "maxmemory-policy",
    "stream-idmp-duration",
    "stream-idmp-maxsize",
    "bf-error-rate",
    "bf-initial-size",
    "bf-expansion-factor",
];

/// The file in the data directory that lists the settings of [`NAMES`] that this node was last given, one on each line.
const LAST_GIVEN_FILE: &str = "settings-read";

/// Gives a setting the value that it has in `config`, on all nodes.
pub async fn spread(server: &Server, config: &Config, name: &str) -> Result<(), NotDone> {
    let coordinator = &server.coordinator;
    let (me, now_ms, value) = (coordinator.view().own().tag, coordinator.now_ms(), config.get(name));
    let change = |registers: &mut Registers| {
        if registers.get(name).map(str::to_owned).or_else(|| Config::default().get(name)) != value {
            registers.set(name, value, now_ms, me);
        }
    };
    coordinator.registers.change(change).await
}

/// Adopts the values in the registers.
pub fn follow(server: &Server, registers: &Registers) {
    for (name, value) in NAMES.into_iter().filter_map(|name| Some((name, registers.get(name)?))) {
        if server.config.load().get(name).as_deref() != Some(value) {
            server.config.rcu(|config| {
                let mut config = Config::clone(config);
                // Ignore a value that only a later release understands.
                let _ = config.set(name, value);
                Arc::new(config)
            });
        }
    }
    take(server, &server.config.load());
}

/// Puts the values of `config` into effect on this node.
pub fn take(server: &Server, config: &Config) {
    let events = config.notify_keyspace_events;
    server.keyspace_events.set(events);
    server.audit.configure(&config.audit_commands);
    // An expiring hash field publishes `hexpired`. If it was the last field, it also publishes `del`.
    let wants = |class: u8| events.is_on() && events.has(class);
    server.coordinator.interests.set_publishes_expiry(wants(b'x'), wants(b'h') || wants(b'g'));
    let measure = Measure::of(config.maxmemory_policy);
    let table_bytes = measure.map_or(SAMPLE_TABLE_BYTES, |_| Sizes::access_table_bytes(config));
    server.coordinator.eviction.accesses.configure(measure, table_bytes);
}

/// Publishes the values with which this node was started, and the defaults of the settings that were removed since its
/// last start. `given` names the settings that were set explicitly.
pub async fn found(server: &Server, config: &Config, given: &BTreeSet<String>) {
    crate::command::dynamis::policy::initialize_best_effort(&server.coordinator, config).await;
    // Stock configuration files have an empty event list, which must not disable events for the whole cluster.
    let has_value = |name: &&str| given.contains(*name) && config.get(name).is_some_and(|value| !value.is_empty());
    let before = last_given(&config.dir);
    let mut now: BTreeSet<&str> = NAMES.into_iter().filter(has_value).collect();
    let both = &before | &now;
    // A value that took effect without its record could never be removed.
    if both != before {
        record(config, both.clone()).await;
    }
    for &name in &both {
        if !now.contains(name) {
            tracing::info!("{name} was removed from the configuration; restoring its default on all nodes");
        }
        match spread(server, config, name).await {
            Ok(()) => {}
            Err(NotDone::NothingChanged(why)) => {
                tracing::error!("could not apply {name}: {why}");
                // The next start tries again.
                now.insert(name);
            }
            Err(NotDone::NotEverywhere(why)) => tracing::info!("{name} has not reached every node yet: {why}"),
        }
    }
    if now != both {
        record(config, now).await;
    }
}

async fn record(config: &Config, names: BTreeSet<&'static str>) {
    let dir = config.dir.clone();
    // This fails only if the node is stopping.
    let _ = spawn_blocking(move || record_given(&dir, &names)).await;
}

/// Records the settings that `CONFIG REWRITE` has added to the file, so that removing one of them takes effect too. This
/// function blocks.
pub fn record_rewritten(config: &Config) {
    let defaults = Config::default();
    let mut names = last_given(&config.dir);
    names.extend(NAMES.into_iter().filter(|name| config.get(name) != defaults.get(name)));
    if !names.is_empty() {
        record_given(&config.dir, &names);
    }
}

fn last_given(dir: &Path) -> BTreeSet<&'static str> {
    let saved = checksummed_file::read(dir, LAST_GIVEN_FILE).unwrap_or_else(|error| {
        tracing::warn!(%error, "could not read which settings this node last had; apply any removals with CONFIG SET");
        None
    });
    let saved = String::from_utf8(saved.unwrap_or_default()).unwrap_or_default();
    NAMES.into_iter().filter(|name| saved.lines().any(|line| line == *name)).collect()
}

fn record_given(dir: &Path, names: &BTreeSet<&str>) {
    let lines: Vec<&str> = names.iter().copied().collect();
    if let Err(error) = checksummed_file::write(dir, LAST_GIVEN_FILE, lines.join("\n").as_bytes()) {
        tracing::warn!(%error, "could not record this node's settings, so its next start may miss a removal; check its disk");
    }
}
