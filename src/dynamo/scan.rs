//! Cluster-wide key scans for `SCAN`, `KEYS`, `RANDOMKEY` and `DBSIZE` (Dynamo paper §4.5, §6.2).
//!
//! A scan walks the slots from 0 to 16383. For each range it fetches key lists from R replicas, as a read would, and
//! merges them. A key that one replica has lost still appears in another's list, and a key that only some replicas have
//! deleted is read to resolve the disagreement. The position reached is the only state, so any node can continue the
//! scan.
//!
//! # Contract
//! - Every node stores keys in token order. A scan's *cursor* is a token, and all keys before it have been returned.
//!   Clients receive it as a shorter number ([`cursor`]). It does not depend on the nodes, on the placement of
//!   partitions, or on concurrent writes.
//! - Keys with the same token are returned together, so a cursor never splits them. The cursor is never 0 in the middle
//!   of a scan.
//! - One node's page may end earlier than another's. Only the range that all queried nodes have covered counts
//!   ([`merge`]).
//! - A key is live if the merge of its R copies has a value. When the copies agree, the lists are enough to decide
//!   that. The other keys must be read individually with quorum R ([`merge::Found::Unsure`]).
//! - `SCAN` therefore returns every key that exists for the whole scan, with the same certainty as a read of that key.
//!
//! # Non-goals
//! This module sends no requests and has no access to nodes, disks or clocks. It keeps no snapshot or session between
//! calls.

pub mod slot_ranges;
pub mod cursor;
pub mod page;
pub mod merge;
pub mod range_quorum;
pub mod key_count;
#[cfg(test)]
mod tests;

use bytes::Bytes;

/// A position in storage key order. The scan has returned every key before it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(Bytes);

impl Position {
    /// The position before the first key of a token.
    pub fn token(token: u64) -> Position {
        Position(Bytes::copy_from_slice(&token.to_be_bytes()))
    }

    /// The position just before a storage key or key prefix.
    pub fn before(bytes: Bytes) -> Position {
        Position(bytes)
    }

    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// The token that starts at this position, or `None` if the position is between two keys of one token.
    pub fn as_token(&self) -> Option<u64> {
        self.0.as_ref().try_into().ok().map(u64::from_be_bytes)
    }

    pub fn slot(&self) -> u16 {
        let head = self.0.first_chunk().map_or(0, |head| u16::from_be_bytes(*head));
        head >> 2
    }
}
