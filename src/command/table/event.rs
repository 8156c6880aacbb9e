//! The keyspace events that a row declares for its command.

use bytes::Bytes;

/// The events that a command publishes in addition to `new`, `del`, `expire` and `persist`, which follow from what
/// happens to a key.
#[derive(Clone, Copy, Debug)]
pub enum Emits {
    /// No event of its own.
    Nothing,
    /// This event, for each key that it changes.
    Fixed(Event),
    /// An event that depends on the arguments, for each key that it changes.
    Chosen(fn(&[Bytes]) -> Option<Event>),
    /// The events of a command that changes the deadlines of hash fields. They depend on what it finds.
    FieldExpiry,
    /// The generic events of a command that copies a whole value to another key.
    Transfer {
        /// The event for the source, unless the source stays.
        from: Option<&'static str>,
        /// The event for the destination.
        to: &'static str,
    },
}

/// The event for one changed key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// The letter of its class in `notify-keyspace-events`.
    pub class: u8,
    pub name: &'static str,
    /// Whether it is published before `del` when the key becomes empty. Otherwise only `del` is published.
    pub is_removal: bool,
}

impl Event {
    /// The event of a command that adds or replaces something.
    pub const fn change(class: u8, name: &'static str) -> Event {
        Event { class, name, is_removal: false }
    }

    /// The event of a command that removes members.
    pub const fn removal(class: u8, name: &'static str) -> Event {
        Event { class, name, is_removal: true }
    }
}

impl Emits {
    /// The event for each key that a request with these arguments changes.
    pub fn event(self, arguments: &[Bytes]) -> Option<Event> {
        match self {
            Emits::Fixed(event) => Some(event),
            Emits::Chosen(choose) => choose(arguments),
            Emits::Nothing | Emits::FieldExpiry | Emits::Transfer { .. } => None,
        }
    }
}
