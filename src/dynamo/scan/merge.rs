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

/// A page, and who gave it.
#[derive(Clone, Debug)]
pub struct NodePage {
    /// The page.
    pub page: KeysPage,
    /// Whether it comes from a fallback: its copies may be older than something all homes have forgotten.
    pub from_fallback: bool,
}

/// What a key turned out to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// It shows a value, and its copies have this digest.
    Live(Digest),
    /// That is to be found out by reading it.
    Unsure,
}

/// What several pages say together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merged {
    /// How far; `None`: to the end of what was asked.
    pub until: Option<Position>,
    /// The keys that are or may be live, in order, each once.
    pub keys: Vec<(StorageKey, Found)>,
    /// How many keys were looked at, dead ones included.
    pub looked: usize,
}

/// A copy of a key in one of the pages.
struct Copy {
    listed: Listed,
    /// Whether it counts by itself.
    sure: bool,
}

/// Merges pages that were asked for the same places, each place at R nodes. `flush_digest`: the digest of the line that holds
/// here.
pub fn merge(pages: Vec<NodePage>, flush_digest: u64, now_ms: u64) -> Merged {
    let until = pages.iter().filter_map(|given| given.page.until.clone()).min();
    let mut copies = Vec::with_capacity(pages.iter().map(|given| given.page.keys.len()).sum());
    for NodePage { page, from_fallback } in pages {
        let sure = !from_fallback && page.flush_digest == flush_digest;
        let ends_before = |listed: &Listed| until.as_ref().is_none_or(|until| listed.key.as_bytes() < &until[..]);
        copies.extend(page.keys.into_iter().take_while(ends_before).map(|listed| Copy { listed, sure }));
    }
    // Stable: it finds the pages, which are in order, and merges them.
    copies.sort_by(|a, b| a.listed.key.cmp(&b.listed.key));
    let (mut keys, mut looked) = (Vec::with_capacity(copies.len()), 0);
    for copies in copies.chunk_by(|a, b| a.listed.key == b.listed.key) {
        looked += 1;
        keys.extend(evaluate(copies, now_ms).map(|found| (copies[0].listed.key.clone(), found)));
    }
    Merged { until: until.map(Position::before), keys, looked }
}

/// What the copies of one key say; `None` if it is dead.
fn evaluate(copies: &[Copy], now_ms: u64) -> Option<Found> {
    let Some(states) = copies.iter().map(|copy| copy.listed.state).collect::<Option<Vec<State>>>() else {
        return Some(Found::Unsure);
    };
    if states.iter().all(|state| !state.is_live(now_ms)) {
        return None;
    }
    let agree = states.iter().all(|state| state.digest == states[0].digest);
    let found =
        if agree && copies.iter().any(|copy| copy.sure) { Found::Live(states[0].digest) } else { Found::Unsure };
    Some(found)
}
