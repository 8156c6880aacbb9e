//! Merges the pages of keys that several nodes returned for a scan.
//!
//! # Contract
//! - Only keys before the end of *every* page count.
//! - A key whose copies all agree does not have to be read: equal digests mean equal siblings, so merging them would
//!   change nothing. A node that does not list a key provides no information about it, because a missing copy never
//!   supersedes another.
//! - If all copies of a key are deleted or expired, so is their merge. In every other uncertain case the key must be
//!   read: when the copies differ, when a record is damaged, or when the only copies come from a fallback node or from
//!   a node with a different flush vector.

use super::Position;
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::dynamo::message::keys::{KeysPage, Listed, State};

/// One node's page of keys.
#[derive(Clone, Debug)]
pub struct NodePage {
    /// The page.
    pub page: KeysPage,
    /// Whether the page comes from a fallback node, whose copies may predate a garbage-collected delete.
    pub from_fallback: bool,
}

/// The status of a key after the pages are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// The key has a value, and all its copies have this digest.
    Live(Digest),
    /// The key must be read to find out whether it is live.
    Unsure,
}

/// The result of merging several pages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merged {
    /// Where the merged range ends, or `None` if it covers the whole requested range.
    pub until: Option<Position>,
    /// The keys that are or may be live, in order, each once.
    pub keys: Vec<(StorageKey, Found)>,
    /// The number of keys examined, including deleted and expired ones.
    pub looked: usize,
}

/// A copy of a key in one of the pages.
struct Copy {
    listed: Listed,
    /// Whether this copy can be trusted without confirmation from another node.
    is_trusted: bool,
}

/// Merges pages that cover the same ranges, each from R nodes. `flush_digest` is the digest of this node's flush
/// vector.
pub fn merge(pages: Vec<NodePage>, flush_digest: u64, now_ms: u64) -> Merged {
    let until = pages.iter().filter_map(|given| given.page.until.clone()).min();
    let mut copies = Vec::with_capacity(pages.iter().map(|given| given.page.keys.len()).sum());
    for NodePage { page, from_fallback } in pages {
        let is_trusted = !from_fallback && page.flush_digest == flush_digest;
        let ends_before = |listed: &Listed| until.as_ref().is_none_or(|until| listed.key.as_bytes() < &until[..]);
        copies.extend(page.keys.into_iter().take_while(ends_before).map(|listed| Copy { listed, is_trusted }));
    }
    // The stable sort detects the already sorted pages and merges them.
    copies.sort_by(|a, b| a.listed.key.cmp(&b.listed.key));
    let (mut keys, mut looked) = (Vec::with_capacity(copies.len()), 0);
    for copies in copies.chunk_by(|a, b| a.listed.key == b.listed.key) {
        looked += 1;
        keys.extend(evaluate(copies, now_ms).map(|found| (copies[0].listed.key.clone(), found)));
    }
    Merged { until: until.map(Position::before), keys, looked }
}

/// Determines a key's status from its copies. Returns `None` if it is deleted or expired.
fn evaluate(copies: &[Copy], now_ms: u64) -> Option<Found> {
    let Some(states) = copies.iter().map(|copy| copy.listed.state).collect::<Option<Vec<State>>>() else {
        return Some(Found::Unsure);
    };
    if states.iter().all(|state| !state.is_live(now_ms)) {
        return None;
    }
    let agree = states.iter().all(|state| state.digest == states[0].digest);
    let found =
        if agree && copies.iter().any(|copy| copy.is_trusted) { Found::Live(states[0].digest) } else { Found::Unsure };
    Some(found)
}
