//! The table of the types that are stored as named members, which is every type except strings.
//!
//! Storage, replication and repair work on members, so a row of this table is all that they need to know about a type.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The type of a collection. The numbers are part of the storage format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum Kind {
    /// Fields with values.
    Hash = 1,
    /// Members without values.
    Set = 2,
    /// Members with scores.
    SortedSet = 3,
    /// Elements at positions.
    List = 4,
    /// Entries and consumer groups.
    Stream = 5,
    /// A JSON document, which is the value of the only member.
    Json = 6,
    /// The layers of a Bloom filter, and their blocks of bits.
    Bloom = 7,
}

/// How readers see the siblings of one member.
#[derive(Clone, Copy, Debug)]
pub enum Siblings {
    /// They see the newest. Backups leave the others out.
    Newest,
    /// They see the newest. Backups keep the others, so that a client can resolve the conflict.
    Conflict,
    /// They see a merge of all values. The function takes the member's name, an older value and a newer one.
    Merged(fn(&[u8], &Bytes, &Bytes) -> Bytes),
}

struct Row {
    kind: Kind,
    name: &'static str,
    is_ordered: bool,
    siblings: Siblings,
}

/// The rows are in the order of their numbers.
const TYPES: &[Row] = &[
    Row { kind: Kind::Hash, name: "hash", is_ordered: false, siblings: Siblings::Conflict },
    Row { kind: Kind::Set, name: "set", is_ordered: false, siblings: Siblings::Newest },
    Row { kind: Kind::SortedSet, name: "zset", is_ordered: false, siblings: Siblings::Conflict },
    Row { kind: Kind::List, name: "list", is_ordered: true, siblings: Siblings::Newest },
    Row { kind: Kind::Stream, name: "stream", is_ordered: true, siblings: Siblings::Newest },
    Row { kind: Kind::Json, name: "ReJSON-RL", is_ordered: false, siblings: Siblings::Conflict },
    Row { kind: Kind::Bloom, name: "MBbloom--", is_ordered: true, siblings: Siblings::Merged(merge_bloom) },
];

impl Kind {
    /// Returns the kind that has this number.
    #[inline]
    pub fn of(number: u8) -> Option<Kind> {
        TYPES.get(usize::from(number).wrapping_sub(1)).map(|row| row.kind)
    }

    pub fn all() -> impl Iterator<Item = Kind> {
        TYPES.iter().map(|row| row.kind)
    }

    #[inline]
    fn row(self) -> &'static Row {
        &TYPES[self as usize - 1]
    }

    /// The name that `TYPE` returns.
    pub fn name(self) -> &'static str {
        self.row().name
    }

    /// Whether the collection's members are ordered by name.
    #[inline]
    pub fn is_ordered(self) -> bool {
        self.row().is_ordered
    }

    /// How readers see concurrent writes to one member. Only an ordered kind may merge them.
    #[inline]
    pub fn siblings(self) -> Siblings {
        self.row().siblings
    }
}

/// Merges two blocks of a Bloom filter by OR. The names of the filter's other members start with a zero byte.
fn merge_bloom(name: &[u8], older: &Bytes, newer: &Bytes) -> Bytes {
    if name.starts_with(&[0]) {
        return newer.clone();
    }
    let byte = |block: &Bytes, at: usize| block.get(at).copied().unwrap_or(0);
    (0..older.len().max(newer.len())).map(|at| byte(older, at) | byte(newer, at)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_numbered_in_order_and_only_ordered_kinds_merge() {
        for kind in Kind::all() {
            assert_eq!(Kind::of(kind as u8), Some(kind));
            assert!(kind.is_ordered() || !matches!(kind.siblings(), Siblings::Merged(_)));
        }
        assert_eq!(Kind::of(0), None);
    }
}
