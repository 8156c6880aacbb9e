//! One key in an RDB file.
//!
//! ```text
//! optional   250, the string `dynamis-siblings`, and a string with the older siblings
//! optional   252, and the expiry time in Unix milliseconds (u64, little-endian)
//!            the type, the key as a string, and the value that readers see (see `payload`)
//!
//! siblings   the format number 1, then for each sibling, oldest first:
//!            a string with the member's name, a string with the value, and the expiry time as a length (0: none)
//! ```
//! The siblings are an auxiliary field, which Redis ignores.

use super::expiring_hash::drop_expired;
use super::payload::{put_collection, put_string, type_of};
use super::reader::{Limits, open_string, take, take_length};
use super::spool::{Collector, Spool};
use super::writer::{put_length, put_raw_string};
use crate::domain::allowance::Allowance;
use crate::domain::collection::{Held, Kind};
use crate::domain::kind::Siblings;
use crate::domain::object::Object;
use bytes::Bytes;
use foldhash::HashMap;

pub(super) const AUXILIARY: u8 = 250;
pub(super) const EXPIRY_MS: u8 = 252;
pub(super) const SIBLINGS: &[u8] = b"dynamis-siblings";
const SIBLINGS_FORMAT: u8 = 1;

/// A sibling that is older than the one that readers see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Older {
    /// The hash field or sorted set member; empty for a string.
    pub name: Bytes,
    /// The string, the field's value, or the encoded score.
    pub value: Bytes,
    /// When a string or a hash field expires, in Unix milliseconds.
    pub expiry: Option<u64>,
}

/// The live contents of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub key: Bytes,
    /// The value that readers see.
    pub held: Held,
    /// When the value expires, in Unix milliseconds.
    pub expiry: Option<u64>,
    /// The other siblings, oldest first.
    pub older: Vec<Older>,
    /// The members that follow those in `held`, if a large collection was read from a file.
    pub rest: Spool,
}

impl Record {
    /// The record of an object; `None` if it has no live value.
    pub fn of(key: Bytes, object: &Object, now_ms: u64) -> Option<Record> {
        let (held, mut expiry, mut older) = (object.held(now_ms), object.expiry(now_ms), Vec::new());
        match &held {
            Held::Nothing => return None,
            _ if object.siblings.len() == 1 => {}
            Held::String(_) => {
                let siblings = object.shown_siblings(now_ms);
                older.extend(siblings.map(|(sibling, value)| Older {
                    name: Bytes::new(),
                    value,
                    expiry: sibling.expiry.1,
                }));
                expiry = older.pop()?.expiry;
            }
            Held::Collection(shown)
                if matches!(shown.kind.siblings(), Siblings::Conflict)
                    && object.siblings.len() > shown.members.len() =>
            {
                let newest: HashMap<&Bytes, &Bytes> =
                    shown.members.iter().map(|member| (&member.name, &member.value)).collect();
                // The siblings of a counter all show the same sum, and must not be stored as conflicts.
                let all: Vec<_> = match shown.kind {
                    Kind::Hash => object.all_fields(now_ms).collect(),
                    kind => object.all_members(kind, now_ms).into_iter().map(|member| (member, None)).collect(),
                };
                let others = all.into_iter().filter(|(member, deadline)| {
                    newest.get(&member.name).is_some_and(|value| **value != member.value)
                        || shown.deadlines.get(&member.name) != *deadline
                });
                older.extend(others.map(|(member, expiry)| Older { name: member.name, value: member.value, expiry }));
            }
            Held::Collection(_) => {}
        }
        Some(Record { key, held, expiry, older, rest: Spool::default() })
    }

    /// The type of the value, if it is a collection.
    pub fn kind(&self) -> Option<Kind> {
        if let Held::Collection(collection) = &self.held { Some(collection.kind) } else { None }
    }

    /// The number of hash fields and older siblings of them that have a deadline.
    pub fn field_deadlines(&self) -> usize {
        let Held::Collection(hash) = &self.held else { return 0 };
        hash.deadlines.iter().len()
            + self.rest.deadlines
            + self.older.iter().filter(|older| older.expiry.is_some()).count()
    }

    /// Drops the hash fields that have expired, and makes the others permanent. It fails if the spool cannot be read.
    pub fn drop_field_deadlines(&mut self, now_ms: u64) -> Result<(), String> {
        self.older.retain_mut(|older| older.expiry.take().is_none_or(|at| at > now_ms));
        if let (Held::Collection(hash), 1..) = (&mut self.held, self.rest.members) {
            let (first, mut live) =
                ((std::mem::take(&mut hash.members), std::mem::take(&mut hash.deadlines)), Collector::default());
            for piece in [Ok(first)].into_iter().chain(self.rest.pieces()) {
                let (mut members, deadlines) = piece?;
                members.retain(|member| deadlines.get(&member.name).is_none_or(|at| at > now_ms));
                live.extend(members);
            }
            (self.held, self.rest) = live.finish(hash.kind);
            return Ok(());
        }
        drop_expired(&mut self.held, now_ms);
        if let Held::Collection(hash) = &mut self.held {
            hash.deadlines = Default::default();
        }
        Ok(())
    }

    /// Appends the encoded record to `out`, without its [`rest`](Record::rest).
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_start(out, type_of(&self.held));
        match &self.held {
            Held::Nothing => put_string(out, &[]),
            Held::String(value) => put_string(out, value),
            Held::Collection(collection) => put_collection(out, collection),
        }
    }

    /// Appends everything that precedes a value of the RDB type `number`.
    pub(super) fn encode_start(&self, out: &mut Vec<u8>, number: u8) {
        if !self.older.is_empty() {
            let mut siblings = vec![SIBLINGS_FORMAT];
            for Older { name, value, expiry } in &self.older {
                put_raw_string(&mut siblings, name);
                put_raw_string(&mut siblings, value);
                put_length(&mut siblings, expiry.unwrap_or(0));
            }
            out.push(AUXILIARY);
            put_raw_string(out, SIBLINGS);
            put_raw_string(out, &siblings);
        }
        if let Some(expiry) = self.expiry {
            out.push(EXPIRY_MS);
            out.extend_from_slice(&expiry.to_le_bytes());
        }
        out.push(number);
        put_raw_string(out, &self.key);
    }
}

/// Reads the value of the auxiliary field with the siblings.
pub(super) fn open_siblings(mut bytes: Bytes) -> Option<Vec<Older>> {
    take(&mut bytes).filter(|format| *format == [SIBLINGS_FORMAT])?;
    let mut limits = Limits { string_bytes: bytes.len() as u64, meter: &mut Allowance::default().meter() };
    let mut older = Vec::new();
    while !bytes.is_empty() {
        let (name, value) = (open_string(&mut bytes, &mut limits)?, open_string(&mut bytes, &mut limits)?);
        older.push(Older { name, value, expiry: Some(take_length(&mut bytes)?).filter(|at| *at > 0) });
    }
    Some(older)
}
