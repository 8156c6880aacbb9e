//! The record of an executed command that `MONITOR` and the slow log receive.

use crate::command::table::Entry;
use crate::coordinator::request::waits::Waits;
use bytes::Bytes;

/// The commands that wait at the client's request, and therefore never count as slow.
const WAITING_COMMANDS: [&str; 2] = ["wait", "waitaof"];

/// A command that ran.
#[derive(Clone, Copy, Debug)]
pub struct Executed<'a> {
    /// The command's row in the command table.
    pub entry: &'static Entry,
    /// The command name and its arguments.
    pub arguments: &'a [Bytes],
    /// The connection's database after the command, which is what Redis reports.
    pub database: u8,
    /// The command's duration; see [`crate::command::run::timings`].
    pub took_us: u64,
    /// The time that it spent waiting, by cause.
    pub waits: Waits,
}

impl Executed<'_> {
    /// The duration to compare with slowness thresholds. It is 0 for a command that waits at the client's request.
    pub(super) fn slow_us(&self) -> u64 {
        if WAITING_COMMANDS.contains(&&*self.entry.name) { 0 } else { self.took_us }
    }
}

#[cfg(test)]
impl Executed<'static> {
    /// A command without arguments that has run in database 0.
    pub(super) fn named(name: &str, took_us: u64) -> Executed<'static> {
        let entry = crate::command::table::table().whole_name(name.as_bytes()).unwrap();
        Executed { entry, arguments: &[], database: 0, took_us, waits: Waits::default() }
    }
}
