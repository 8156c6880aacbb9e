//! Turns a record into the requests that write it, and says what their replies mean. It does no I/O.
//!
//! Most keys take one request. A large collection is written in pieces, so that no request needs much memory. Siblings
//! are written oldest first, so that readers see the same value as before.

use crate::cli::cluster::is_transient;
use crate::cli::connection::encode;
use crate::cli::side::runs;
use crate::command::failure::is_in_doubt;
use crate::command::rdb::expiring_hash::drop_expired;
use crate::command::rdb::module;
use crate::command::rdb::payload::pack_collection;
use crate::command::rdb::record::{Older, Record};
use crate::domain::collection::{Collection, FieldDeadlines, Held, Kind, Member, score};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::borrow::Cow;
use std::collections::HashMap;

/// The maximum number of members in one piece, and the size at which a piece ends.
const PIECE_MEMBERS_MAX: usize = 8192;
const PIECE_BYTES_MAX: usize = 1 << 20;
/// Later pieces have fewer members, because the node may have to load a page for each of them.
const ADDED_MEMBERS_MAX: usize = 2048;

/// The result of one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Written,
    /// The key exists, and was kept.
    Exists,
    /// Nothing was changed, and a retry may succeed.
    Unchanged(String),
    /// The write may have taken effect, or may still do so.
    InDoubt,
    /// The cluster rejects this key.
    Refused(String),
    /// The cluster rejects all keys.
    Fatal(String),
}

impl Outcome {
    pub fn of(reply: Reply) -> Outcome {
        let Reply::Error(line) = reply else {
            return if reply == Reply::Null { Outcome::Exists } else { Outcome::Written };
        };
        match line.split(' ').next() {
            Some("BUSYKEY") => Outcome::Exists,
            Some("ERR" | "WRONGTYPE") => Outcome::Refused(line),
            _ if is_in_doubt(&line) => Outcome::InDoubt,
            _ if is_transient(&line) => Outcome::Unchanged(line),
            _ => Outcome::Fatal(line),
        }
    }
}

/// Removes a record's expired siblings and hash fields. Returns `None` if nothing is left.
pub fn unexpired(mut record: Record, now_ms: u64) -> Option<Record> {
    let is_live = |expiry: Option<u64>| expiry.is_none_or(|at| at > now_ms);
    record.older.retain(|older| is_live(older.expiry));
    // The node drops the expired fields of a hash that is spooled or has siblings.
    if record.older.is_empty() && record.rest.members == 0 && record.field_deadlines() > 0 {
        drop_expired(&mut record.held, now_ms);
        if record.held == Held::Nothing {
            return None;
        }
    }
    match &record.held {
        _ if is_live(record.expiry) => Some(record),
        Held::String(_) => {
            record.older.pop().map(|older| Record { held: Held::String(older.value), expiry: older.expiry, ..record })
        }
        _ => None,
    }
}

fn member_bytes(member: &Member) -> usize {
    member.name.len() + member.value.len()
}

/// The size of a record's key and values.
pub fn bytes(record: &Record) -> usize {
    let value = match &record.held {
        Held::Nothing => 0,
        Held::String(value) => value.len(),
        Held::Collection(collection) => collection.members.iter().map(member_bytes).sum(),
    };
    let value = module::expanded_bytes(&record.held).max(value);
    record.key.len() + value + record.rest.bytes + record.older.iter().map(|older| older.value.len()).sum::<usize>()
}

/// The number of members in the next piece.
fn piece_length(members: &[Member]) -> usize {
    let mut bytes = 0;
    members
        .iter()
        .take(PIECE_MEMBERS_MAX)
        .take_while(|member| (bytes < PIECE_BYTES_MAX, bytes += member_bytes(member)).0)
        .count()
}

/// Whether a record can be written with one request.
pub fn is_atomic(record: &Record) -> bool {
    record.older.is_empty()
        && record.rest.members == 0
        && !matches!(&record.held, Held::Collection(all) if piece_length(&all.members) < all.members.len())
        && module::expanded_bytes(&record.held) <= PIECE_BYTES_MAX
}

/// Passes each request to `send` until it returns false. Unless `replaces` is set, the first request fails if the key
/// exists. An error means that the record's spool could not be read.
pub fn requests(record: &Record, replaces: bool, send: &mut dyn FnMut(&[&[u8]]) -> bool) -> Result<(), String> {
    match &record.held {
        Held::Nothing => _ = send(&[b"DEL", &record.key]),
        Held::String(value) => _ = string_requests(record, value, replaces, send),
        Held::Collection(collection) => collection_requests(record, collection, replaces, send)?,
    }
    Ok(())
}

/// Appends the one request of an [atomic](is_atomic) record.
pub fn encode_atomic(out: &mut Vec<u8>, record: &Record, replaces: bool) {
    requests(record, replaces, &mut |request| (encode(out, request), true).1).expect("an atomic record has no spool");
}

/// `RESTORE` cannot carry the largest string, because its payload is longer than the value.
fn string_requests(record: &Record, value: &Bytes, replaces: bool, send: &mut dyn FnMut(&[&[u8]]) -> bool) -> bool {
    let siblings = record.older.iter().map(|older| (&older.value, older.expiry)).chain([(value, record.expiry)]);
    siblings.enumerate().all(|(number, (value, expiry))| {
        let mut digits = itoa::Buffer::new();
        let mut request: Vec<&[u8]> = vec![if number == 0 { b"SET" } else { b"DYN.SET" }, &record.key, value];
        if let Some(at) = expiry {
            request.extend([b"PXAT", digits.format(at).as_bytes()]);
        }
        request.extend((number == 0 && !replaces).then_some(&b"NX"[..]));
        send(&request)
    })
}

fn value_text(kind: Kind, value: &Bytes) -> Bytes {
    if kind == Kind::SortedSet { score(value).unwrap_or_default().to_string().into() } else { value.clone() }
}

fn collection_requests(
    record: &Record,
    collection: &Collection,
    replaces: bool,
    send: &mut dyn FnMut(&[&[u8]]) -> bool,
) -> Result<(), String> {
    let (key, kind, expiry) = (&record.key[..], collection.kind, record.expiry.unwrap_or(0).to_string());
    if kind == Kind::Bloom && !is_atomic(record) {
        // The first request must fail in the usual way if the key exists.
        let _ = (replaces || send(&[b"SET", key, b"", b"NX"]))
            && send(&[b"DEL", key])
            && module::bloom::rebuild(key, &collection.members, send)
            && record.expiry.is_some()
            && send(&[b"PEXPIREAT", key, expiry.as_bytes()]);
        return Ok(());
    }
    let mut restore = |collection: &Collection| {
        let payload = pack_collection(collection);
        send(
            &[
                &[&b"RESTORE"[..], key, expiry.as_bytes(), &payload, b"ABSTTL"][..],
                if replaces { &[b"REPLACE"] } else { &[] },
            ]
            .concat(),
        )
    };
    if is_atomic(record) {
        restore(collection);
        return Ok(());
    }
    let mut older = HashMap::<&Bytes, Vec<(&Bytes, Option<u64>)>>::new();
    record.older.iter().for_each(|Older { name, value, expiry }| older.entry(name).or_default().push((value, *expiry)));
    let oldest = |members: &[Member], deadlines: &FieldDeadlines| {
        let members = members.iter().map(|Member { name, value }| {
            let (value, deadline) =
                older.get(name).map_or_else(|| (value, deadlines.get(name)), |siblings| siblings[0]);
            (Member { name: name.clone(), value: value.clone() }, deadline)
        });
        piece_of(kind, members)
    };
    // A part of a stream is not a valid stream, so a stream starts empty.
    let (first, rest) =
        collection.members.split_at(if kind == Kind::Stream { 0 } else { piece_length(&collection.members) });
    if !restore(&oldest(first, &collection.deadlines)) {
        return Ok(());
    }
    let with_older = |members: &[Member], deadlines: &FieldDeadlines| {
        let found = members.iter().filter(|member| older.contains_key(&member.name));
        found.map(|member| (member.clone(), deadlines.get(&member.name))).collect::<Vec<_>>()
    };
    let mut newest = with_older(first, &collection.deadlines);
    let spooled =
        record.rest.pieces().map(|piece| piece.map(|(members, deadlines)| (Cow::from(members), Cow::Owned(deadlines))));
    for piece in [Ok((Cow::from(rest), Cow::Borrowed(&collection.deadlines)))].into_iter().chain(spooled) {
        let (members, deadlines) = piece?;
        newest.extend(with_older(&members, &deadlines));
        let cost = |member: &Member| member_bytes(member) + PIECE_BYTES_MAX / ADDED_MEMBERS_MAX;
        if !runs(&members, PIECE_BYTES_MAX, cost).all(|piece| send_piece(key, oldest(piece, &deadlines), send)) {
            return Ok(());
        }
    }
    let send_later = |(member, deadline): &(Member, Option<u64>)| {
        let siblings = [&older[&member.name][..], &[(&member.value, *deadline)]].concat();
        // `DYN.SET` would give each sibling the deadline of the previous one, and has limits that older backups may exceed.
        siblings[1..].iter().all(|&(value, deadline)| match kind == Kind::Hash {
            true => send(&[
                b"DYN.RESTORE",
                key,
                b"SIBLING",
                &member.name,
                value,
                deadline.unwrap_or(0).to_string().as_bytes(),
            ]),
            false => send(&[b"DYN.SET", key, b"FIELD", &member.name, &value_text(kind, value)]),
        })
    };
    if newest.iter().all(send_later) && record.expiry.is_some() {
        // If the key has expired meanwhile, the later requests have created it again.
        send(&[b"PEXPIREAT", key, expiry.as_bytes()]);
    }
    Ok(())
}

/// Calls `send` with the requests that change and remove members of a hash, set or sorted set, and set its expiry time.
pub fn edit(
    record: &Record,
    wanted: &Collection,
    changed: &[Member],
    removed: &[Bytes],
    send: &mut dyn FnMut(&[&[u8]]) -> bool,
) {
    let remove: &[u8] = match wanted.kind {
        Kind::Hash => b"HDEL",
        Kind::SortedSet => b"ZREM",
        _ => b"SREM",
    };
    let with_deadline = |member: &Member| (member.clone(), wanted.deadlines.get(&member.name));
    let cost = |bytes: usize| bytes + PIECE_BYTES_MAX / PIECE_MEMBERS_MAX;
    let _ = runs(changed, PIECE_BYTES_MAX, |member| cost(member_bytes(member)))
        .all(|piece| send_piece(&record.key, piece_of(wanted.kind, piece.iter().map(with_deadline)), send))
        && runs(removed, PIECE_BYTES_MAX, |name| cost(name.len())).all(|names| {
            send(&[remove, &record.key].into_iter().chain(names.iter().map(|name| &name[..])).collect::<Vec<_>>())
        })
        && match record.expiry {
            Some(at) => send(&[b"PEXPIREAT", &record.key, at.to_string().as_bytes()]),
            None => send(&[b"PERSIST", &record.key]),
        };
}

/// Collects some members together with their deadlines.
fn piece_of(kind: Kind, members: impl Iterator<Item = (Member, Option<u64>)>) -> Collection {
    let (members, deadlines): (Vec<Member>, Vec<Option<u64>>) = members.unzip();
    let deadlines =
        members.iter().zip(deadlines).filter_map(|(member, at)| at.map(|at| (member.name.clone(), at))).collect();
    Collection { kind, members, deadlines }
}

/// Adds members to a hash, a set, a sorted set, a stream or the tail of a list.
fn send_piece(key: &[u8], piece: Collection, send: &mut dyn FnMut(&[&[u8]]) -> bool) -> bool {
    if !piece.deadlines.is_empty() {
        return send(&[b"DYN.RESTORE", key, b"FIELDS", &pack_collection(&piece)]);
    }
    let (kind, mut items) = (piece.kind, Vec::new());
    for Member { name, value } in piece.members {
        match kind {
            Kind::SortedSet => items.extend([value_text(kind, &value), name]),
            Kind::Set => items.push(name),
            Kind::List => items.push(value),
            _ => items.extend([name, value]),
        }
    }
    let command: &[u8] = match kind {
        Kind::Hash => b"HSET",
        Kind::SortedSet => b"ZADD",
        Kind::Set => b"SADD",
        Kind::List => b"RPUSH",
        _ => b"DYN.RESTORE",
    };
    send(&[command, key].into_iter().chain(items.iter().map(|item| &item[..])).collect::<Vec<_>>())
}
