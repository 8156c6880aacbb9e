//! Epoch-based tracking of requests in flight. It detects when no running request can still deliver an earlier
//! timestamp or an older copy to any replica.
//!
//! Each request holds a guard for the epoch in which it started. To wait for all requests that started before some
//! moment, a task advances the epoch and waits until the last guard of the earlier epochs is dropped.
//!
//! # Contract
//! - A task that coordinates a request, or transfers copies between nodes, holds an [`EpochGuard`]. It takes the guard
//!   before it takes a timestamp or reads, and keeps the guard until no more responses to its requests can arrive.
//! - [`InFlightEpochs::advance`] returns [`EarlierEpochs`], which reports whether all previously issued guards have
//!   been dropped. Later advances of the epoch, by any task, do not affect it.
//! - Every wait under a guard has a deadline, except that a lost draft keeps its guard until its outcome is known.
//! - Nodes that missed a write are recorded before that write's guard is dropped ([`InFlightEpochs::miss`]).

use crate::domain::causality::NodeTag;
use crate::util::striped::Striped;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// A guard that a request holds while it is in flight. It is cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct EpochGuard {
    _epoch: Arc<Epoch>,
}

/// Aligned to a cache line, so that the reference counts of different epochs do not share one.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Epoch;

/// The epochs of the requests in flight. The module documentation gives the contract.
#[derive(Debug, Default)]
pub struct InFlightEpochs {
    /// The current epoch of each stripe of threads.
    epochs: Striped<ArcSwap<Epoch>>,
    /// Earlier epochs in which something may be in flight.
    earlier: Mutex<Vec<Weak<Epoch>>>,
    missed: Mutex<BTreeMap<NodeTag, u64>>,
    history: Mutex<History>,
}

#[derive(Debug)]
struct History {
    /// Any earlier write may have been missed.
    complete_since: Instant,
    /// When each node has last missed a write.
    latest: BTreeMap<NodeTag, Instant>,
}

impl Default for History {
    fn default() -> History {
        History { complete_since: Instant::now(), latest: BTreeMap::new() }
    }
}

/// The nodes that have missed writes which this node has coordinated.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct Misses {
    /// How far back the list is complete.
    pub complete_for: Duration,
    /// How long ago each node has last missed one.
    pub latest: Vec<(NodeTag, Duration)>,
}

/// The requests that were in flight when the epoch was advanced.
#[derive(Clone, Debug, Default)]
pub struct EarlierEpochs(Vec<Weak<Epoch>>);

impl EarlierEpochs {
    /// Whether all of those requests have ended.
    pub fn has_ended(&self) -> bool {
        self.0.iter().all(|epoch| epoch.strong_count() == 0)
    }
}

impl InFlightEpochs {
    pub fn enter(&self) -> EpochGuard {
        EpochGuard { _epoch: self.epochs.local().load_full() }
    }

    /// Starts a new epoch and returns the requests now in flight. Read the clock first, so that every request in the
    /// new epoch gets a later timestamp.
    pub fn advance(&self) -> EarlierEpochs {
        let mut earlier = self.earlier.lock();
        earlier.extend(self.epochs.iter().map(|epoch| Arc::downgrade(&epoch.swap(Arc::default()))));
        earlier.retain(|epoch| epoch.strong_count() > 0);
        EarlierEpochs(earlier.clone())
    }

    /// Records that a node missed a write that this node coordinated.
    pub fn miss(&self, node: NodeTag) {
        *self.missed.lock().entry(node).or_default() += 1;
        self.history.lock().latest.insert(node, Instant::now());
    }

    /// Records that this node will not learn who misses a write, because it has passed that write on.
    pub fn lose_track(&self) {
        *self.history.lock() = History::default();
    }

    /// The latest miss of each node.
    pub fn misses(&self) -> Misses {
        let History { complete_since, latest } = &*self.history.lock();
        Misses {
            complete_for: complete_since.elapsed(),
            latest: latest.iter().map(|(node, at)| (*node, at.elapsed())).collect(),
        }
    }

    /// Returns how many writes each node has missed since the last call.
    pub fn take_missed(&self) -> BTreeMap<NodeTag, u64> {
        std::mem::take(&mut *self.missed.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_epochs_end_with_their_last_guard_regardless_of_later_ones() {
        let in_flight = InFlightEpochs::default();
        assert!(in_flight.advance().has_ended());
        let first = in_flight.enter();
        let before_second = in_flight.advance();
        let second = in_flight.enter();
        let copy = first.clone();
        drop(first);
        let before_third = in_flight.advance();
        assert!(!before_second.has_ended());
        drop(copy);
        assert!(before_second.has_ended(), "later advances do not matter");
        assert!(!before_third.has_ended());
        drop(second);
        let _third = in_flight.enter();
        assert!(before_third.has_ended());
    }

    #[test]
    fn a_node_that_missed_writes_is_returned_once() {
        let in_flight = InFlightEpochs::default();
        in_flight.miss(NodeTag(3));
        in_flight.miss(NodeTag(3));
        assert_eq!(in_flight.take_missed(), [(NodeTag(3), 2)].into());
        assert!(in_flight.take_missed().is_empty());
    }
}
