//! The keys whose writes other home nodes have missed. Repair sends them first, because finding one through the Merkle
//! trees means reading its whole leaf. The trees still find what does not fit here, or is forgotten in a restart.

use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::runtime::env::Instant;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::Notify;

/// The memory for all nodes together.
const BYTES_MAX: usize = 16 << 20;

/// The memory of an entry in addition to its key.
const ENTRY_BYTES: usize = 32;

/// A node's comparisons are deferred at most once in this time, so that they run even if it keeps missing writes.
const DEFERRAL_INTERVAL: Duration = Duration::from_secs(10);

/// The missed keys of each node.
#[derive(Default)]
pub struct MissedKeys {
    state: Mutex<State>,
    /// Notified when a node is waiting for its keys.
    pub wanted: Notify,
}

#[derive(Default)]
struct State {
    nodes: BTreeMap<NodeTag, Missed>,
    bytes: usize,
}

#[derive(Default)]
struct Missed {
    keys: BTreeSet<Box<[u8]>>,
    deferred_at: Option<Instant>,
}

impl MissedKeys {
    /// Records a key, if there is room.
    pub fn add(&self, node: NodeTag, key: &StorageKey) {
        let (bytes, mut state) = (ENTRY_BYTES + key.as_bytes().len(), self.state.lock());
        if state.bytes + bytes <= BYTES_MAX && state.nodes.entry(node).or_default().keys.insert(key.as_bytes().into()) {
            state.bytes += bytes;
        }
    }

    /// Takes one of a node's keys.
    pub fn pop(&self, node: NodeTag) -> Option<StorageKey> {
        let mut state = self.state.lock();
        let key = state.nodes.get_mut(&node)?.keys.pop_first()?;
        state.bytes -= ENTRY_BYTES + key.len();
        StorageKey::from_bytes(Bytes::from(key))
    }

    /// The nodes that have missed keys, and how many.
    pub fn counts(&self) -> Vec<(NodeTag, usize)> {
        let state = self.state.lock();
        state.nodes.iter().map(|(node, missed)| (*node, missed.keys.len())).filter(|(_, count)| *count > 0).collect()
    }

    /// Whether a node that wants to compare its trees should get its keys first.
    pub fn defers(&self, node: NodeTag, now: Instant) -> bool {
        let mut state = self.state.lock();
        let Some(missed) = state.nodes.get_mut(&node).filter(|missed| !missed.keys.is_empty()) else { return false };
        self.wanted.notify_one();
        let defers = missed.deferred_at.is_none_or(|at| now.duration_since(at) >= DEFERRAL_INTERVAL);
        if defers {
            missed.deferred_at = Some(now);
        }
        defers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_is_bounded_and_defers_a_comparison_only_once() {
        let (missed, node, now) = (MissedKeys::default(), NodeTag(1), Instant::now());
        let key = |number: usize| StorageKey::new(0, format!("{number:16341}").as_bytes()).unwrap();
        assert!(!missed.defers(node, now));
        (0..4000).for_each(|number| missed.add(node, &key(number / 2)));
        assert_eq!(missed.counts(), [(node, 1024)]);
        assert_eq!([now, now, now + DEFERRAL_INTERVAL].map(|at| missed.defers(node, at)), [true, false, true]);
        missed.pop(node).unwrap();
        missed.add(NodeTag(2), &key(0));
        assert_eq!(missed.counts(), [(node, 1023), (NodeTag(2), 1)]);
    }
}
