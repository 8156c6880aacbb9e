//! The `notify-keyspace-events` setting. It is cluster-wide, so that a subscriber on one node receives the events of
//! all nodes.
//!
//! # Contract
//! - `CONFIG SET` changes it on every node, and the change survives restarts.
//! - A node that starts with its own value, from its configuration file or a flag, sets that value for all nodes.

use crate::command::Server;
use crate::config::KeyspaceEvents;
use crate::dynamo::gossip::registers::Registers;
use crate::membership::NotDone;
use std::sync::Arc;

/// The shared register that holds the letters.
const REGISTER: &str = "notify-keyspace-events";

/// Tells all members which events are to be published.
pub async fn spread(server: &Server, events: KeyspaceEvents) -> Result<(), NotDone> {
    let coordinator = &server.coordinator;
    let (me, now_ms, letters) = (coordinator.view().own().tag, coordinator.now_ms(), events.letters());
    let change = |registers: &mut Registers| {
        if registers.get(REGISTER).unwrap_or_default() != letters {
            registers.set(REGISTER, Some(letters), now_ms, me);
        }
    };
    coordinator.registers.change(change).await
}

/// Goes by what all members know.
pub fn follow(server: &Server, registers: &Registers) {
    let Some(events) = registers.get(REGISTER).and_then(KeyspaceEvents::of) else { return };
    if server.config.load().notify_keyspace_events != events {
        server.config.rcu(|config| {
            let mut config = config.as_ref().clone();
            config.notify_keyspace_events = events;
            Arc::new(config)
        });
    }
    take(server, events);
}

/// Publishes these events from now on.
pub fn take(server: &Server, events: KeyspaceEvents) {
    server.keyspace_events.set(events);
    server.coordinator.set_publishes_expiry(events.is_on() && events.has(b'x'));
}

/// What a node was started with holds for all, unless that is nothing.
pub async fn found(server: &Server, given: KeyspaceEvents) {
    if given == KeyspaceEvents::default() {
        return;
    }
    match spread(server, given).await {
        Ok(()) => {}
        Err(NotDone::NothingChanged(why)) => tracing::error!("could not apply notify-keyspace-events: {why}"),
        Err(NotDone::NotEverywhere(why)) => {
            tracing::info!("notify-keyspace-events has not reached every node yet: {why}")
        }
    }
}
