//! Derives a command's keyspace events from its table row, its arguments, its reply and its [trace](super::trace).
//!
//! Contract: the events have the same names and order as in Redis 7.0. A command that failed, or may have failed,
//! publishes nothing.

use super::trace::{Trace, Traced, Written};
use crate::command::arguments::{Lifetime, has_option, is};
use crate::command::table::event::{self, Emits};
use crate::command::table::execution::MultiKey;
use crate::command::table::{Command, Entry};
use crate::command::types::string::increx;
use crate::command::types::string::updates::SetOptions;
use crate::domain::collection::Kind;
use crate::domain::key::StorageKey;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// Something that happened to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The letter of its class, as in `notify-keyspace-events`.
    pub class: u8,
    pub name: &'static str,
    pub key: StorageKey,
}

impl Event {
    pub fn expired(key: &StorageKey) -> Event {
        Event { class: b'x', name: "expired", key: key.clone() }
    }
}

/// Collects events in order.
#[derive(Default)]
struct Events(Vec<Event>);

impl Events {
    fn add(&mut self, class: u8, name: &'static str, key: &StorageKey) {
        self.0.push(Event { class, name, key: key.clone() });
    }

    /// Adds the `new` event if the key did not exist before.
    fn add_new(&mut self, traced: &Traced) {
        if traced.members == Some(0) {
            self.add(b'n', "new", &traced.key);
        }
    }
}

/// The events of a command that has finished.
pub fn events(entry: &Entry, arguments: &[Bytes], reply: &Reply, trace: &Trace) -> Vec<Event> {
    let (command, mut events) = (entry.command, Events::default());
    let sets_bits = matches!(command.emits, Emits::Fixed(event::Event { name: "setbit", .. }));
    // A BITFIELD changes nothing if all its subcommands overflow.
    let is_refused = |reply: &Reply| matches!(reply, Reply::Encoded(parts) if !parts.contains(&b':'));
    if matches!(reply, Reply::Error(_)) || (sets_bits && is_refused(reply)) {
        return events.0;
    }
    misses(entry, arguments, trace, &mut events);
    for (key, reported) in &trace.reported {
        reported.iter().for_each(|(class, name)| events.add(*class, name, key));
    }
    match (command.emits, command.multi_key, &trace.keys[..]) {
        (Emits::Transfer { from: left, to: arrived }, _, [from, to]) if to.written.is_some() => {
            events.add(b'n', "new", &to.key);
            if let Some(left) = left {
                events.add(b'g', left, &from.key);
            }
            events.add(b'g', arrived, &to.key);
        }
        (_, MultiKey::MovesMember, [from, to]) if from.written.is_some() => {
            lost(from, (b's', "srem"), &mut events);
            if to.written.is_some() {
                events.add_new(to);
                events.add(b's', "sadd", &to.key);
            }
        }
        (_, MultiKey::MovesElement, keys) => moved(arguments, keys, &mut events),
        _ => {
            for traced in &trace.keys {
                if let Some(written) = traced.written {
                    one(command, arguments, traced, written, &mut events);
                }
            }
        }
    }
    events.0
}

/// Adds the events for a write that concerns only this key.
fn one(command: &Command, arguments: &[Bytes], traced: &Traced, written: Written, events: &mut Events) {
    let key = &traced.key;
    match written {
        Written::Expires => events.add(b'g', "expire", key),
        Written::Persists => events.add(b'g', "persist", key),
        Written::Holds { members, expires, is_changed } => {
            let has_any = members > 0 || traced.members.is_some_and(|members| members > 0);
            let is_told = is_changed || (command.emits_if_unchanged && has_any);
            let named = match traced.settled {
                Some(_) if command.name == "dyn.del" && traced.members == Some(0) => return,
                Some(kind) if command.name == "dyn.del" => {
                    let (class, name) = match kind {
                        Kind::Set => (b's', "srem"),
                        Kind::SortedSet => (b'z', "zrem"),
                        Kind::Json => (b'd', "json.del"),
                        _ => (b'h', "hdel"),
                    };
                    return events.add(class, name, key);
                }
                Some(Kind::Set) => Some(event::Event::change(b's', "sadd")),
                Some(Kind::SortedSet) => Some(event::Event::change(b'z', "zadd")),
                Some(Kind::Json) => Some(event::Event::change(b'd', "json.set")),
                Some(_) => Some(event::Event::change(b'h', "hset")),
                None => command.emits.event(arguments),
            };
            match named {
                _ if !is_told => {}
                Some(event) if event.is_removal => lost(traced, (event.class, event.name), events),
                Some(event) if members > 0 => {
                    if event.name == "restore" && has_option(arguments, 4, "REPLACE") {
                        events.add(b'n', "new", key);
                    } else {
                        events.add_new(traced);
                    }
                    let expiry = changes_expiry(command, arguments, traced)
                        .then_some((b'g', if expires { "expire" } else { "persist" }));
                    let own = Some((event.class, event.name));
                    let ordered = if command.name == "msetex" { [expiry, own] } else { [own, expiry] };
                    ordered.into_iter().flatten().for_each(|(class, name)| events.add(class, name, key));
                }
                // The key is now empty, and was not known to be empty before.
                _ if members == 0 && traced.members != Some(0) => events.add(b'g', "del", key),
                _ => {}
            }
        }
    }
}

/// Whether a command that has written a value also publishes `expire` or `persist`.
fn changes_expiry(command: &Command, arguments: &[Bytes], traced: &Traced) -> bool {
    let has_time = |options: SetOptions| matches!(options.lifetime, Lifetime::Until(..));
    match command.name {
        "set" => SetOptions::read(&arguments[3..]).is_ok_and(has_time),
        "msetex" => SetOptions::of_msetex(arguments).is_ok_and(|(_, options)| has_time(options)),
        "increx" => increx::changes_expiry(arguments, traced.had_expiry),
        _ => {
            command.emits.event(arguments).is_some_and(|event| event.name == "set")
                && matches!(traced.written, Some(Written::Holds { expires: true, .. }))
        }
    }
}

/// Adds the event for removed members, followed by `del` if none are left.
fn lost(traced: &Traced, (class, name): (u8, &'static str), events: &mut Events) {
    events.add(class, name, &traced.key);
    if matches!(traced.written, Some(Written::Holds { members: 0, .. })) {
        events.add(b'g', "del", &traced.key);
    }
}

/// Adds the events for an element that has moved between list ends.
fn moved(arguments: &[Bytes], keys: &[Traced], events: &mut Events) {
    let (Some(from), Some(to)) = (keys.first(), keys.last()) else { return };
    if from.written.is_none() || to.written.is_none() || from.members == Some(0) {
        return;
    }
    // RPOPLPUSH does not name the ends.
    let is_left = |at: usize, default| arguments.get(at).map_or(default, |end| is(end, "LEFT"));
    events.add_new(to);
    events.add(b'l', if is_left(4, true) { "lpush" } else { "rpush" }, &to.key);
    lost(from, (b'l', if is_left(3, false) { "lpop" } else { "rpop" }), events);
}

/// Adds `keymiss` for each missing key that the command has read for the client.
fn misses(entry: &Entry, arguments: &[Bytes], trace: &Trace, events: &mut Events) {
    // Subcommands such as OBJECT ENCODING only inspect a key.
    if entry.name.contains('|') {
        return;
    }
    let lookups = (entry.command.lookups)(arguments);
    // A command that was evaluated on a node that stores its key has no separate read.
    if let (true, [], [Traced { key, members: Some(0), .. }]) =
        (lookups.contains(&0), &trace.reads[..], &trace.keys[..])
    {
        events.add(b'm', "keymiss", key);
    }
    for (key, is_found) in trace.reads.iter().take(lookups.end).skip(lookups.start) {
        if !is_found {
            events.add(b'm', "keymiss", key);
        }
    }
}
