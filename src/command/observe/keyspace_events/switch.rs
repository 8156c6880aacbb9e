//! The classes of keyspace events that are enabled. Every command checks them, so they are kept in one atomic integer.

use crate::command::table::{Entry, flag};
use crate::config::KeyspaceEvents;
use std::sync::atomic::{AtomicU32, Ordering};

/// Which events are published now.
#[derive(Debug, Default)]
pub struct Switch(AtomicU32);

impl Switch {
    /// Sets the enabled classes.
    pub fn set(&self, events: KeyspaceEvents) {
        self.0.store(events.into(), Ordering::Relaxed);
    }

    /// The enabled classes.
    pub fn get(&self) -> KeyspaceEvents {
        self.0.load(Ordering::Relaxed).into()
    }

    /// Whether a command may publish an event.
    pub fn concerns(&self, entry: &Entry) -> bool {
        let events = self.get();
        events.is_on() && (events.has(b'm') || !entry.command.is(flag::READONLY))
    }
}
