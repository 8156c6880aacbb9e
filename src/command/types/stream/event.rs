//! The keyspace events of a stream command.
//!
//! They depend on what the command finds, so the node that evaluates it reports them. A request asks for that report
//! with an empty argument before the command's name. Its reply is then preceded by an integer with one bit per event.

use crate::util::codec::integer::parse_integer;
use bytes::Bytes;

/// A stream event. The order of the variants defines both the publication order and the bits that nodes exchange.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// The key was created.
    New,
    /// An entry was appended.
    Add,
    /// The oldest entries were removed.
    Trim,
    /// Entries were deleted by ID.
    Delete,
    /// The last ID was set.
    SetId,
    CreateGroup,
    /// A group's last delivered ID was set.
    SetGroupId,
    /// A group was removed.
    DestroyGroup,
    CreateConsumer,
    /// A consumer was removed.
    DeleteConsumer,
}

/// The class and name of each [`Event`].
const NAMES: [(u8, &str); 10] = [
    (b'n', "new"),
    (b't', "xadd"),
    (b't', "xtrim"),
    (b't', "xdel"),
    (b't', "xsetid"),
    (b't', "xgroup-create"),
    (b't', "xgroup-setid"),
    (b't', "xgroup-destroy"),
    (b't', "xgroup-createconsumer"),
    (b't', "xgroup-delconsumer"),
];

/// A set of events.
#[derive(Clone, Copy, Debug, Default)]
pub struct Events(pub i64);

impl Events {
    pub fn add(&mut self, event: Event) {
        self.0 |= 1 << event as u8;
    }

    /// The class and name of each event.
    pub fn names(self) -> impl Iterator<Item = (u8, &'static str)> {
        NAMES.into_iter().enumerate().filter(move |(bit, _)| self.0 & (1 << bit) != 0).map(|(_, name)| name)
    }

    /// Makes a request ask for its events.
    pub fn ask_for(arguments: &mut Vec<Bytes>) {
        arguments.insert(0, Bytes::new());
    }

    /// The command of a request that asks for its events; `None` for any other request.
    pub fn command_of(arguments: &[Bytes]) -> Option<&[Bytes]> {
        arguments.split_first().filter(|(first, _)| first.is_empty()).map(|(_, command)| command)
    }

    /// Removes the report from the front of an encoded reply.
    pub fn take(reply: &mut Bytes) -> Option<Events> {
        let end = reply.iter().position(|byte| *byte == b'\n')?;
        parse_integer(reply.split_to(end + 1).strip_prefix(b":")?.strip_suffix(b"\r\n")?).map(Events)
    }
}
