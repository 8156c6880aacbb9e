//! The command table: one [row](Command) per command, with its name, arguments, keys and keyspace events. The row of a
//! collection command also names its evaluator and access pattern. Other handlers use the server and therefore this
//! table, so [`super::handlers`] binds them instead.
//!
//! # Contract
//! - Names are lowercase. [`find`] is case-insensitive and does not allocate.
//! - As in Redis, the arity counts all arguments, including the command and subcommand names. A negative arity is a
//!   minimum.
//! - For a container command such as `CLIENT`, the second argument selects the subcommand.

pub mod argument;
pub mod build;
pub mod event;
pub mod execution;
pub mod flag;
pub mod group;
pub mod lookups;
pub mod place;
pub mod row;
pub mod sort;

mod acl;
mod bitmap;
mod blocking;
mod bloom;
mod cluster;
mod collection;
mod connection;
mod cost;
mod dynamis;
mod field_expiry;
mod geo;
mod hash;
mod hyperloglog;
mod json;
mod keys;
mod list;
mod pubsub;
mod scripting;
mod server;
mod set;
mod sorted_set;
mod stream;
mod strings;
mod transactions;
mod monitoring;
mod maintenance;

use bytes::Bytes;
pub use group::Group;
pub use place::Keys;
pub use row::Command;
use std::sync::LazyLock;

/// A name in lower case, padded with zeros, with its length in the last byte. The fixed size makes it cheap to compare.
type Key = [u8; 32];

/// A command with its place in the table.
#[derive(Debug)]
pub struct Entry {
    pub command: &'static Command,
    /// Its index in [`Table::entries`], which the statistics use.
    pub number: u16,
    /// Its full name: `get`, `client|id`.
    pub name: String,
    /// The name in the form in which it is looked up.
    key: Key,
}

/// All commands, with an index by name.
pub struct Table {
    /// Every command and subcommand; a container is followed by its subcommands.
    pub entries: Vec<Entry>,
    /// An open-addressing hash table of the names. A slot holds an entry's number plus 1, or 0 if it is free.
    places: Vec<u16>,
}

/// The result of looking up a request's command.
#[derive(Debug)]
pub enum Found {
    /// A command that can be run, or a container named alone.
    Command(&'static Entry),
    /// A container, followed by an unknown subcommand.
    NoSubcommand(&'static Entry),
    /// An unknown command.
    Unknown,
}

const GROUPS: &[&[Command]] = &[
    strings::COMMANDS,
    bitmap::COMMANDS,
    keys::COMMANDS,
    connection::COMMANDS,
    pubsub::COMMANDS,
    server::COMMANDS,
    acl::COMMANDS,
    monitoring::COMMANDS,
    maintenance::COMMANDS,
    cluster::COMMANDS,
    transactions::COMMANDS,
    scripting::COMMANDS,
    dynamis::COMMANDS,
    hash::COMMANDS,
    field_expiry::COMMANDS,
    set::COMMANDS,
    sorted_set::COMMANDS,
    list::COMMANDS,
    blocking::COMMANDS,
    stream::COMMANDS,
    sort::COMMANDS,
    geo::COMMANDS,
    hyperloglog::COMMANDS,
    bloom::COMMANDS,
    json::COMMANDS,
];

static TABLE: LazyLock<Table> = LazyLock::new(Table::build);

pub fn table() -> &'static Table {
    &TABLE
}

/// Looks up the command that a request names.
pub fn find(arguments: &[Bytes]) -> Found {
    let Some(entry) = arguments.first().and_then(|name| TABLE.named(name)) else { return Found::Unknown };
    match arguments.get(1) {
        Some(second) if entry.has_subcommands() => match TABLE.subcommand(entry, second) {
            Some(subcommand) => Found::Command(subcommand),
            None => Found::NoSubcommand(entry),
        },
        _ => Found::Command(entry),
    }
}

impl Found {
    /// The command, unless it is unknown.
    pub fn entry(self) -> Option<&'static Entry> {
        if let Found::Command(entry) = self { Some(entry) } else { None }
    }
}

impl Entry {
    /// Whether it reports or resets the statistics on commands and their latency.
    pub fn reads_command_statistics(&self) -> bool {
        matches!(&self.name[..], "info" | "config|resetstat" | "dyn.slowlog")
            || self.name.starts_with("slowlog|")
            || self.name.starts_with("latency|")
    }

    pub fn has_subcommands(&self) -> bool {
        !self.command.subcommands.is_empty()
    }
}

impl Table {
    fn build() -> Table {
        let mut entries = Vec::new();
        let mut containers = Vec::new();
        for command in GROUPS.iter().flat_map(|group| group.iter()) {
            let at = entries.len() as u16;
            let key = key(command.name.as_bytes()).expect("the name is short");
            entries.push(Entry { command, number: at, name: command.name.to_string(), key });
            containers.push(at);
            for (number, subcommand) in (at + 1..).zip(command.subcommands) {
                let name = format!("{}|{}", command.name, subcommand.name);
                entries.push(Entry { command: subcommand, number, name, key: Key::default() });
            }
        }
        let mut places = vec![0; (containers.len() * 4).next_power_of_two()];
        for number in containers {
            let mut place = hash(&entries[usize::from(number)].key) & (places.len() - 1);
            while places[place] != 0 {
                place = (place + 1) & (places.len() - 1);
            }
            places[place] = number + 1;
        }
        Table { entries, places }
    }

    /// The command of that name.
    pub fn named(&'static self, name: &[u8]) -> Option<&'static Entry> {
        let key = key(name)?;
        let mut place = hash(&key) & (self.places.len() - 1);
        while self.places[place] != 0 {
            let entry = &self.entries[usize::from(self.places[place] - 1)];
            if entry.key == key {
                return Some(entry);
            }
            place = (place + 1) & (self.places.len() - 1);
        }
        None
    }

    pub fn subcommand(&'static self, container: &Entry, name: &[u8]) -> Option<&'static Entry> {
        self.subcommands(container).iter().find(|entry| entry.command.name.as_bytes().eq_ignore_ascii_case(name))
    }

    pub fn subcommands(&'static self, container: &Entry) -> &'static [Entry] {
        &self.entries[usize::from(container.number) + 1..][..container.command.subcommands.len()]
    }

    /// The command or subcommand with this full name: `get`, `client|id`.
    pub fn whole_name(&'static self, name: &[u8]) -> Option<&'static Entry> {
        match name.iter().position(|byte| *byte == b'|') {
            None => self.named(name),
            Some(bar) => self.subcommand(self.named(&name[..bar])?, &name[bar + 1..]),
        }
    }

    /// The commands, without subcommands.
    pub fn commands(&'static self) -> impl Iterator<Item = &'static Entry> {
        self.entries.iter().filter(|entry| !entry.name.contains('|'))
    }
}

#[inline]
fn key(name: &[u8]) -> Option<Key> {
    let mut key = Key::default();
    let (length, padded) = key.split_last_mut()?;
    padded.get_mut(..name.len())?.copy_from_slice(name);
    *length = name.len() as u8;
    Some(key.map(|byte| byte.to_ascii_lowercase()))
}

fn hash(key: &Key) -> usize {
    let words = key.as_chunks::<8>().0.iter().fold(0, |sum: u64, word| sum.rotate_left(5) ^ u64::from_le_bytes(*word));
    (words.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as usize
}

#[cfg(test)]
mod tests;
