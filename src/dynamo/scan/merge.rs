//! Merges the pages of keys that several nodes returned for a scan.
//!
//! # Contract
//! - Only keys before the end of *every* page count.
//! - A key whose copies all agree does not have to be read: equal digests mean equal siblings, so merging them would
//!   change nothing. A node that does not list a key provides no information about it, because a missing copy never
//!   supersedes another.
//! - A sparse page may have skipped a tombstone, so a live key that is missing from one must be read.
//! - If all copies of a key are deleted or expired, so is their merge. In every other uncertain case the key must be
//!   read: when the copies differ, when a record is damaged, or when the only copies come from a fallback node or from
//!   a node with a different flush vector.

use super::Position;
use crate::domain::key::{Slots, StorageKey};
use crate::domain::object::digest::Digest;
use crate::dynamo::message::keys::{KeysPage, Listed, State};

/// One node's page of keys.
#[derive(Clone, Debug)]
pub struct NodePage {
    pub page: KeysPage,
    /// Whether the page comes from a fallback node, whose copies may predate a garbage-collected delete.
    pub from_fallback: bool,
    /// The sorted slot ranges of a sparse request, in which the page may omit tombstones. It is empty otherwise.
    pub sparse: Vec<Slots>,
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
    /// Whether this copy comes from a sparse page.
    is_sparse: bool,
}

/// Merges pages that cover the same ranges, each from R nodes. `flush_digest` is the digest of this node's flush
/// vector.
pub fn merge(pages: Vec<NodePage>, flush_digest: u64, now_ms: u64) -> Merged {
    let until = pages.iter().filter_map(|given| given.page.until.clone()).min();
    let mut copies = Vec::with_capacity(pages.iter().map(|given| given.page.keys.len()).sum());
    let mut sparse_pages = Vec::new();
    for NodePage { page, from_fallback, sparse } in pages {
        let is_sparse = !sparse.is_empty();
        sparse_pages.push(sparse);
        let is_trusted = !from_fallback && page.flush_digest == flush_digest;
        let ends_before = |listed: &Listed| until.as_ref().is_none_or(|until| listed.key.as_bytes() < &until[..]);
        copies.extend(page.keys.into_iter().take_while(ends_before).map(|listed| Copy {
            listed,
            is_trusted,
            is_sparse,
        }));
    }
    // The stable sort detects the already sorted pages and merges them.
    copies.sort_by(|a, b| a.listed.key.cmp(&b.listed.key));
    let (mut keys, mut looked) = (Vec::with_capacity(copies.len()), 0);
    for copies in copies.chunk_by(|a, b| a.listed.key == b.listed.key) {
        looked += 1;
        let slot = copies[0].listed.key.token().slot();
        let asked = sparse_pages.iter().filter(|runs| contains(runs, slot)).count();
        let may_lack_tombstone = copies.iter().filter(|copy| copy.is_sparse).count() < asked;
        let found = evaluate(copies, now_ms).map(|found| if may_lack_tombstone { Found::Unsure } else { found });
        keys.extend(found.map(|found| (copies[0].listed.key.clone(), found)));
    }
    Merged { until: until.map(Position::before), keys, looked }
}

fn contains(runs: &[Slots], slot: u16) -> bool {
    runs.get(runs.partition_point(|run| run.last < slot)).is_some_and(|run| run.first <= slot)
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
