//! The record of an executed command that `MONITOR` and the slow log receive.

use crate::command::table::Entry;
use crate::coordinator::request::waits::Waits;
use bytes::Bytes;

/// The commands whose time is what their client asked for.
const PATIENT: [&str; 2] = ["wait", "waitaof"];

/// A command that ran.
#[derive(Clone, Copy, Debug)]
pub struct Executed<'a> {
    /// Its row in the table.
    pub entry: &'static Entry,
    /// Its words.
    pub arguments: &'a [Bytes],
    /// The database the connection was in afterwards, as Redis tells it.
    pub database: u8,
    /// How long it took, see [`crate::command::run::timings`].
    pub took_us: u64,
    /// What it waited for meanwhile.
    pub waits: Waits,
}

impl Executed<'_> {
    /// How long it took by itself: waiting that its client asked for does not count.
    pub(super) fn slow_us(&self) -> u64 {
        if PATIENT.contains(&&*self.entry.name) { 0 } else { self.took_us }
    }
}
