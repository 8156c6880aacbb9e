//! A member as an index keeps it, and the order in which members lie there.

use crate::causality::{Actor, Dot, Hlc, NodeTag};
use crate::codec::small_bytes::build;
use crate::collection::{Kind, Member};
use crate::object::Sibling;
use crate::object::digest::of_sibling;
use crate::object::encode::member_bytes;
use crate::object::lifetime::Register;
use crate::object::members::Name;
use crate::object::value::{Held, Value};
use crate::ranked_map::{Key, Named};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

/// Hashes of names are the cursors of HSCAN and its kin, and a client that keeps those in a double has so many bits.
pub(super) const HASH_BITS: u32 = f64::MANTISSA_DIGITS;

/// Where a name stands, the same on every node: in a list by itself, for it is a position; elsewhere by its hash.
pub(super) fn key(kind: Kind, name: &[u8]) -> Key<'_> {
    let number = match kind {
        Kind::List => u64::from_be_bytes(std::array::from_fn(|at| name.get(at).copied().unwrap_or_default())),
        Kind::Hash | Kind::Set | Kind::SortedSet => xxh3_64(name) >> (u64::BITS - HASH_BITS),
    };
    (number, name)
}

/// A sibling that has a name, with little room for what few have.
#[derive(Clone, Debug)]
pub(super) struct IndexEntry {
    pub(super) dot: Dot,
    writer: NodeTag,
    pub(super) expiry: Register,
    /// Name, then value. A copy: a slice would keep all of the request, frame or block in memory that it came in.
    bytes: Bytes,
    name_bytes: usize,
    added: Option<Box<Added>>,
}

#[derive(Clone, Debug)]
struct Added {
    increments: Vec<(Actor, Hlc, i64)>,
    counter: bool,
}

impl Named for IndexEntry {
    fn name(&self) -> &[u8] {
        &self.bytes[..self.name_bytes]
    }
}

impl IndexEntry {
    /// A member that was just written.
    pub(super) fn new(dot: Dot, writer: NodeTag, expiry: Register, name: &[u8], value: &[u8]) -> IndexEntry {
        let bytes = build(name.len() + value.len(), |out| {
            out.extend_from_slice(name);
            out.extend_from_slice(value);
        });
        IndexEntry { dot, writer, expiry, bytes, name_bytes: name.len(), added: None }
    }

    pub(super) fn of(sibling: &Sibling<Held>) -> IndexEntry {
        let Sibling { dot, writer, value, name, expiry, increments, counter } = sibling;
        let name = name.as_ref().map_or(&[][..], |name| &name.name);
        let value = value.as_ref().and_then(Held::at_hand).unwrap_or_default();
        let added = || Box::new(Added { increments: increments.clone(), counter: *counter });
        IndexEntry {
            added: (*counter || !increments.is_empty()).then(added),
            ..IndexEntry::new(*dot, *writer, *expiry, name, value)
        }
    }

    pub(super) fn sibling(&self, kind: Kind) -> Sibling<Held> {
        let Member { name, value } = self.member();
        Sibling {
            dot: self.dot,
            writer: self.writer,
            value: Some(Held::Here(value)),
            name: Some(Name { kind, name }),
            expiry: self.expiry,
            increments: self.increments().to_vec(),
            counter: self.added.as_ref().is_some_and(|added| added.counter),
        }
    }

    /// Its name, and its value without what was added to that.
    pub(super) fn member(&self) -> Member {
        Member { name: self.bytes.slice(..self.name_bytes), value: self.bytes.slice(self.name_bytes..) }
    }

    /// Its value without what was added to that.
    pub(super) fn value(&self) -> &[u8] {
        &self.bytes[self.name_bytes..]
    }

    pub(super) fn into_name(mut self) -> Bytes {
        self.bytes.truncate(self.name_bytes);
        self.bytes
    }

    /// Whether nothing was added to it.
    pub(super) fn is_plain(&self) -> bool {
        self.added.is_none()
    }

    fn increments(&self) -> &[(Actor, Hlc, i64)] {
        self.added.as_ref().map_or(&[], |added| &added.increments)
    }

    /// That of its sibling.
    pub(super) fn digest(&self) -> u128 {
        of_sibling(self.dot, self.expiry, self.increments())
    }

    /// Those of its sibling.
    pub(super) fn encoded_bytes(&self) -> usize {
        member_bytes(self.bytes.len(), self.increments().len())
    }
}
