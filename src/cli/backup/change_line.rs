//! Writes the state of one key as a line of JSON. `docs/backup.md` describes the fields.
//!
//! The members of a hash, a set, a sorted set or a list are written piece by piece, so they need not fit into memory.

use crate::command::rdb::payload::pack_collection;
use crate::command::rdb::record::{Older, Record};
use crate::domain::collection::{Collection, FieldDeadlines, Held, Kind, Member, score};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};
use std::io::{self, Write};

/// UTF-8 becomes a string, and anything else an object, so that a consumer cannot confuse the two.
pub fn json_bytes(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).map_or_else(|_| json!({"base64": STANDARD.encode(bytes)}), Value::from)
}

/// Writes the fields of `head`, followed by those of the record. A key without a record was deleted.
pub fn write(out: &mut impl Write, head: &Value, record: Option<&Record>) -> io::Result<()> {
    let head = head.to_string();
    out.write_all(head.strip_suffix('}').expect("it is an object").as_bytes())?;
    let Some(record) = record.filter(|record| record.held != Held::Nothing) else {
        return writeln!(out, r#","deleted":true}}"#);
    };
    write!(
        out,
        r#","type":{},"expires_at_ms":{}"#,
        json!(record.kind().map_or("string", Kind::name)),
        json!(record.expiry)
    )?;
    if !record.older.is_empty() {
        write!(
            out,
            r#","siblings":{}"#,
            Value::from_iter(record.older.iter().map(|older| sibling(record.kind(), older)))
        )?;
    }
    write!(out, r#","value":"#)?;
    match &record.held {
        Held::Nothing => {}
        Held::String(value) => write!(out, "{}", json_bytes(value))?,
        Held::Collection(collection) => write_collection(out, collection, record)?,
    }
    writeln!(out, "}}")
}

/// A score is a string as in Redis, because JSON has no number for infinity.
fn value(kind: Option<Kind>, bytes: &Bytes) -> Value {
    if kind == Some(Kind::SortedSet) { score(bytes).unwrap_or_default().to_string().into() } else { json_bytes(bytes) }
}

fn sibling(kind: Option<Kind>, Older { name, value: bytes, expiry }: &Older) -> Value {
    json!({"name": kind.map(|_| json_bytes(name)), "value": value(kind, bytes), "expires_at_ms": expiry})
}

fn member(kind: Kind, Member { name, value: bytes }: &Member, deadlines: &FieldDeadlines) -> Value {
    match (kind, deadlines.get(name)) {
        (Kind::List, _) => json_bytes(bytes),
        (Kind::Set, _) => json_bytes(name),
        (_, None) => json!([json_bytes(name), value(Some(kind), bytes)]),
        (_, Some(deadline)) => json!([json_bytes(name), json_bytes(bytes), deadline]),
    }
}

fn write_collection(out: &mut impl Write, first: &Collection, record: &Record) -> io::Result<()> {
    let rest = record.rest.pieces().map(|piece| piece.map_err(io::Error::other));
    match first.kind {
        Kind::Json => out.write_all(first.members.first().map_or(b"null", |document| &document.value[..])),
        Kind::Stream | Kind::Bloom => {
            let mut whole = first.clone();
            for piece in rest {
                whole.members.extend(piece?.0);
            }
            write!(out, "{}", json!({"dump": STANDARD.encode(pack_collection(&whole))}))
        }
        kind => {
            let mut separator = "";
            write!(out, "[")?;
            for piece in [Ok((first.members.clone(), first.deadlines.clone()))].into_iter().chain(rest) {
                let (members, deadlines) = piece?;
                for one in &members {
                    write!(out, "{}{}", std::mem::replace(&mut separator, ","), member(kind, one, &deadlines))?;
                }
            }
            write!(out, "]")
        }
    }
}
