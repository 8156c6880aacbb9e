//! Derives a command's keyspace events from its arguments, its reply and its [trace](super::trace).
//!
//! Contract: the events have the same names and order as in Redis 7.0. A command that failed, or may have failed,
//! publishes nothing.

use super::trace::{Trace, Traced, Written};
use crate::command::arguments::is;
use crate::command::table::sort;
use crate::command::table::{Entry, flag};
use crate::domain::collection::Kind;
use crate::domain::key::StorageKey;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// Something that happened to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The letter of its class, as in `notify-keyspace-events`.
    pub class: u8,
    /// Its name.
    pub name: &'static str,
    /// The key.
    pub key: StorageKey,
}

impl Event {
    /// A key has expired.
    pub fn expired(key: &StorageKey) -> Event {
        Event { class: b'x', name: "expired", key: key.clone() }
    }
}

/// Events as they come up.
#[derive(Default)]
struct Events(Vec<Event>);

impl Events {
    fn add(&mut self, class: u8, name: &'static str, key: &StorageKey) {
        self.0.push(Event { class, name, key: key.clone() });
    }

    /// A key holds something where there was nothing.
    fn add_new(&mut self, traced: &Traced) {
        if traced.members == Some(0) {
            self.add(b'n', "new", &traced.key);
        }
    }
}

/// What a command is called whose changes of one key are published, and the class. Those that put something in a key's place whatever it
/// held, and find that this is nothing, merely delete it.
fn named(name: &str, arguments: &[Bytes]) -> Option<(u8, &'static str)> {
    let places = |at: usize| {
        arguments.get(1).and_then(|count| std::str::from_utf8(count).ok()?.parse::<usize>().ok()).map(|keys| keys + at)
    };
    let end = || places(2).and_then(|place| arguments.get(place));
    Some(match name {
        "set" | "setnx" | "getset" | "setex" | "psetex" | "mset" | "msetnx" | "bitop" | "dyn.set" => (b'$', "set"),
        "append" => (b'$', "append"),
        "setrange" => (b'$', "setrange"),
        "incr" | "decr" | "incrby" | "decrby" => (b'$', "incrby"),
        "incrbyfloat" => (b'$', "incrbyfloat"),
        "setbit" | "bitfield" => (b'$', "setbit"),
        "pfadd" | "pfmerge" => (b'$', "pfadd"),
        "restore" => (b'g', "restore"),
        "hset" | "hmset" | "hsetnx" => (b'h', "hset"),
        "hincrby" => (b'h', "hincrby"),
        "hincrbyfloat" => (b'h', "hincrbyfloat"),
        "hdel" => (b'h', "hdel"),
        "sadd" => (b's', "sadd"),
        "srem" => (b's', "srem"),
        "spop" => (b's', "spop"),
        "sinterstore" => (b's', "sinterstore"),
        "sunionstore" => (b's', "sunionstore"),
        "sdiffstore" => (b's', "sdiffstore"),
        "zadd" if arguments.iter().skip(2).any(|argument| is(argument, "INCR")) => (b'z', "zincr"),
        "zadd" | "geoadd" => (b'z', "zadd"),
        "zincrby" => (b'z', "zincr"),
        "zrem" => (b'z', "zrem"),
        "zremrangebyrank" => (b'z', "zremrangebyrank"),
        "zremrangebyscore" => (b'z', "zremrangebyscore"),
        "zremrangebylex" => (b'z', "zremrangebylex"),
        "zpopmin" => (b'z', "zpopmin"),
        "zpopmax" => (b'z', "zpopmax"),
        "zmpop" if is(end()?, "MAX") => (b'z', "zpopmax"),
        "zmpop" => (b'z', "zpopmin"),
        "zunionstore" => (b'z', "zunionstore"),
        "zinterstore" => (b'z', "zinterstore"),
        "zdiffstore" => (b'z', "zdiffstore"),
        "zrangestore" => (b'z', "zrangestore"),
        "georadius" | "georadiusbymember" => (b'z', "georadiusstore"),
        "geosearchstore" => (b'z', "geosearchstore"),
        "lpush" | "lpushx" => (b'l', "lpush"),
        "rpush" | "rpushx" => (b'l', "rpush"),
        "lpop" => (b'l', "lpop"),
        "rpop" => (b'l', "rpop"),
        "lmpop" if is(end()?, "RIGHT") => (b'l', "rpop"),
        "lmpop" => (b'l', "lpop"),
        "lset" => (b'l', "lset"),
        "linsert" => (b'l', "linsert"),
        "ltrim" => (b'l', "ltrim"),
        "lrem" => (b'l', "lrem"),
        "sort" if sort::arguments_of("STORE", arguments).next().is_some() => (b'l', "sortstore"),
        _ => return None,
    })
}

/// Whether a command takes members away: it is told of also where none is left.
fn takes_away(name: &str) -> bool {
    matches!(
        name,
        "hdel"
            | "srem"
            | "spop"
            | "zrem"
            | "zpopmin"
            | "zpopmax"
            | "zmpop"
            | "lpop"
            | "rpop"
            | "lmpop"
            | "ltrim"
            | "lrem"
    ) || name.starts_with("zremrange")
}

/// Whether a command is told of also where it has changed nothing.
fn is_always_told(name: &str) -> bool {
    matches!(name, "hset" | "hmset" | "hincrby" | "hincrbyfloat" | "lset" | "ltrim")
}

/// The events of a command that was answered.
pub fn events(entry: &Entry, arguments: &[Bytes], reply: &Reply, trace: &Trace) -> Vec<Event> {
    let mut events = Events::default();
    // A BITFIELD of which every part overflowed has written nothing new.
    let is_refused =
        |reply: &Reply| matches!(reply, Reply::Array(parts) if parts.iter().all(|part| *part == Reply::Null));
    if matches!(reply, Reply::Error(_)) || (entry.command.name == "bitfield" && is_refused(reply)) {
        return events.0;
    }
    misses(entry, arguments, trace, &mut events);
    let name = entry.command.name;
    match (name, &trace.keys[..]) {
        ("rename" | "renamenx" | "copy" | "move", [from, to]) if to.written.is_some() => {
            events.add(b'n', "new", &to.key);
            match name {
                "copy" => events.add(b'g', "copy_to", &to.key),
                "move" => {
                    events.add(b'g', "move_from", &from.key);
                    events.add(b'g', "move_to", &to.key);
                }
                _ => {
                    events.add(b'g', "rename_from", &from.key);
                    events.add(b'g', "rename_to", &to.key);
                }
            }
        }
        ("smove", [from, to]) if from.written.is_some() => {
            lost(from, (b's', "srem"), &mut events);
            if to.written.is_some() {
                events.add_new(to);
                events.add(b's', "sadd", &to.key);
            }
        }
        ("lmove" | "rpoplpush", keys) => moved(name, arguments, keys, &mut events),
        _ => {
            for traced in &trace.keys {
                if let Some(written) = traced.written {
                    one(name, arguments, traced, written, &mut events);
                }
            }
        }
    }
    events.0
}

/// A key was written by itself.
fn one(name: &str, arguments: &[Bytes], traced: &Traced, written: Written, events: &mut Events) {
    let key = &traced.key;
    match written {
        Written::Expires => events.add(b'g', "expire", key),
        Written::Persists => events.add(b'g', "persist", key),
        Written::Holds { members, expires, is_changed } => {
            let has_any = members > 0 || traced.members.is_some_and(|members| members > 0);
            let is_told = is_changed || (is_always_told(name) && has_any);
            let named = match traced.settled {
                Some(Kind::Set) => Some((b's', "sadd")),
                Some(Kind::SortedSet) => Some((b'z', "zadd")),
                Some(Kind::Hash | Kind::List) => Some((b'h', "hset")),
                None => named(name, arguments),
            };
            match named {
                _ if !is_told => {}
                Some(event) if takes_away(name) => lost(traced, event, events),
                Some((class, event)) if members > 0 => {
                    let replaces =
                        name == "restore" && arguments.iter().skip(4).any(|argument| is(argument, "REPLACE"));
                    if replaces {
                        events.add(b'n', "new", key);
                    } else {
                        events.add_new(traced);
                    }
                    events.add(class, event, key);
                    let keeps = arguments.iter().skip(3).any(|argument| is(argument, "KEEPTTL"));
                    if event == "set" && expires && !keeps {
                        events.add(b'g', "expire", key);
                    }
                }
                // It holds nothing any more, if it held anything.
                _ if members == 0 && traced.members != Some(0) => events.add(b'g', "del", key),
                _ => {}
            }
        }
    }
}

/// Members were taken away; the last ones, perhaps.
fn lost(traced: &Traced, (class, name): (u8, &'static str), events: &mut Events) {
    events.add(class, name, &traced.key);
    if matches!(traced.written, Some(Written::Holds { members: 0, .. })) {
        events.add(b'g', "del", &traced.key);
    }
}

/// An element went from one end to another.
fn moved(name: &str, arguments: &[Bytes], keys: &[Traced], events: &mut Events) {
    let (Some(from), Some(to)) = (keys.first(), keys.last()) else { return };
    if from.written.is_none() || to.written.is_none() || from.members == Some(0) {
        return;
    }
    let is_left = |at: usize| name == "lmove" && arguments.get(at).is_some_and(|argument| is(argument, "LEFT"));
    events.add_new(to);
    events.add(b'l', if name == "rpoplpush" || is_left(4) { "lpush" } else { "rpush" }, &to.key);
    lost(from, (b'l', if is_left(3) { "lpop" } else { "rpop" }), events);
}

/// Keys that were read for their own sake and hold nothing.
fn misses(entry: &Entry, arguments: &[Bytes], trace: &Trace, events: &mut Events) {
    let names = |name: &str, from: usize| arguments.iter().skip(from).any(|argument| is(argument, name));
    let name = entry.command.name;
    let (skipped, most) = match name {
        // MEMORY USAGE, OBJECT ENCODING and their like only look at what is there.
        _ if entry.name.contains('|') => return,
        _ if entry.command.is(flag::READONLY) => (0, usize::MAX),
        "getset" | "getdel" | "getex" | "copy" => (0, 1),
        "set" if names("GET", 3) => (0, 1),
        "sort" | "georadius" | "georadiusbymember" => (0, 1),
        "bitfield" if !names("SET", 2) && !names("INCRBY", 2) => (0, 1),
        "bitop" | "sinterstore" | "sunionstore" | "sdiffstore" | "zunionstore" | "zinterstore" | "zdiffstore"
        | "zrangestore" | "geosearchstore" => (1, usize::MAX),
        "pfmerge" => (0, usize::MAX),
        _ => return,
    };
    // Judged where its key lies.
    if let ("georadius" | "georadiusbymember", [], [Traced { key, members: Some(0), .. }]) =
        (name, &trace.reads[..], &trace.keys[..])
    {
        events.add(b'm', "keymiss", key);
    }
    for (key, is_found) in trace.reads.iter().skip(skipped).take(most) {
        if !is_found {
            events.add(b'm', "keymiss", key);
        }
    }
}
