//! The settings that apply to the whole cluster, and are kept in the shared registers under their own names.
//!
//! A subscriber on one node should receive the keyspace events of all nodes, and an eviction deletes a key on all of
//! them. A new stream or Bloom filter should get the same limits whichever node creates it.
//!
//! # Contract
//! - `CONFIG SET` changes such a setting on every node, and the change survives restarts.
//! - A node that starts with its own value, from its configuration file or a flag, sets that value for all nodes.

use crate::command::Server;
use crate::config::Config;
use crate::dynamo::eviction::accesses::Measure;
use crate::dynamo::gossip::registers::Registers;
use crate::membership::NotDone;
use crate::runtime::memory_budget::sizes::Sizes;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The names of the cluster-wide settings.
pub const NAMES: [&str; 7] = [
    "notify-keyspace-events",
    "maxmemory-policy",
    "stream-idmp-duration",
    "stream-idmp-maxsize",
    "bf-error-rate",
    "bf-initial-size",
    "bf-expansion-factor",
];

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
    // An expiring hash field publishes `hexpired`. If it was the last field, it also publishes `del`.
    let wants = |class: u8| events.is_on() && events.has(class);
    server.coordinator.interests.set_publishes_expiry(wants(b'x'), wants(b'h') || wants(b'g'));
    let measure = Measure::of(config.maxmemory_policy);
    server.coordinator.eviction.accesses.configure(measure, measure.map_or(0, |_| Sizes::access_table_bytes(config)));
}

/// Publishes the values with which this node was started. `given` names the settings that were set explicitly.
pub async fn found(server: &Server, config: &Config, given: &BTreeSet<String>) {
    crate::command::dynamis::policy::initialize_best_effort(&server.coordinator, config).await;
    // Stock configuration files have an empty event list, which must not disable events for the whole cluster.
    for name in NAMES
        .into_iter()
        .filter(|name| given.contains(*name) && config.get(name).is_some_and(|value| !value.is_empty()))
    {
        match spread(server, config, name).await {
            Ok(()) => {}
            Err(NotDone::NothingChanged(why)) => tracing::error!("could not apply {name}: {why}"),
            Err(NotDone::NotEverywhere(why)) => tracing::info!("{name} has not reached every node yet: {why}"),
        }
    }
}
