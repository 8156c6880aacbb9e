//! The classes of keyspace events that are enabled. Every command checks them, so they are kept in one atomic integer.

use crate::command::table::{Entry, flag};
use crate::config::KeyspaceEvents;
use std::sync::atomic::{AtomicU32, Ordering};

/// Which events are published now.
#[derive(Debug, Default)]
pub struct Switch(AtomicU32);

impl Switch {
    /// Publishes these from now on.
    pub fn set(&self, events: KeyspaceEvents) {
        self.0.store(events.into(), Ordering::Relaxed);
    }

    /// Those that are published.
    pub fn get(&self) -> KeyspaceEvents {
        self.0.load(Ordering::Relaxed).into()
    }

    /// Whether there may be something to publish of a command.
    pub fn concerns(&self, entry: &Entry) -> bool {
        let events = self.get();
        events.is_on() && (events.has(b'm') || !entry.command.is(flag::READONLY))
    }
}
