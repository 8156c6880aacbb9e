//! Epoch-based tracking of requests in flight. It detects when every request has finished that could still deliver an
//! earlier timestamp, or an older copy, to any replica.
//!
//! Each request holds a guard for the epoch in which it started. To wait for all requests that started before some
//! moment, a task advances the epoch and waits until the last guard of the earlier epochs is dropped.
//!
//! # Contract
//! - A task that coordinates a request, or transfers copies between nodes, holds an [`EpochGuard`] from before it takes
//!   a timestamp or reads until nothing that it sent can receive a response any more.
//! - [`InFlightEpochs::advance`] returns [`EarlierEpochs`], which reports whether all previously issued guards have
//!   been dropped. Later advances of the epoch, by any task, do not affect it.
//! - Every guard is eventually dropped, because every wait under a guard has a deadline.
//! - Nodes that missed a write are recorded before that write's guard is dropped ([`InFlightEpochs::miss`]).

use crate::domain::causality::NodeTag;
use crate::util::striped::Striped;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

/// Held while something is under way; cheap to copy.
#[derive(Clone, Debug, Default)]
pub struct EpochGuard {
    _epoch: Arc<Epoch>,
}

/// Counted by whoever holds it, so each lies apart.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Epoch;

/// The epochs. See the module.
#[derive(Debug, Default)]
pub struct InFlightEpochs {
    /// One for each stripe of threads.
    epochs: Striped<ArcSwap<Epoch>>,
    /// Earlier epochs in which something may be in flight.
    earlier: Mutex<Vec<Weak<Epoch>>>,
    missed: Mutex<BTreeSet<NodeTag>>,
}

/// What was under way at one moment.
#[derive(Clone, Debug, Default)]
pub struct EarlierEpochs(Vec<Weak<Epoch>>);

impl EarlierEpochs {
    /// Whether all of it has ended.
    pub fn has_ended(&self) -> bool {
        self.0.iter().all(|epoch| epoch.strong_count() == 0)
    }
}

impl InFlightEpochs {
    /// Enters the present epoch.
    pub fn enter(&self) -> EpochGuard {
        EpochGuard { _epoch: self.epochs.local().load_full() }
    }

    /// Begins the next epoch; returns what is in flight now. Read the clock before: whoever stamps after this
    /// belongs to the new epoch.
    pub fn advance(&self) -> EarlierEpochs {
        let mut earlier = self.earlier.lock();
        earlier.extend(self.epochs.iter().map(|epoch| Arc::downgrade(&epoch.swap(Arc::default()))));
        earlier.retain(|epoch| epoch.strong_count() > 0);
        EarlierEpochs(earlier.clone())
    }

    /// A member missed a write coordinated here.
    pub fn miss(&self, node: NodeTag) {
        self.missed.lock().insert(node);
    }

    /// Who missed any since the last call.
    pub fn take_missed(&self) -> BTreeSet<NodeTag> {
        std::mem::take(&mut *self.missed.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_under_way_has_ended_when_every_earlier_ticket_is_back_whatever_came_later() {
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
        assert!(before_second.has_ended(), "whoever else has changed the colour meanwhile");
        assert!(!before_third.has_ended());
        drop(second);
        let _third = in_flight.enter();
        assert!(before_third.has_ended());
    }

    #[test]
    fn who_missed_something_is_told_once() {
        let in_flight = InFlightEpochs::default();
        in_flight.miss(NodeTag(3));
        in_flight.miss(NodeTag(3));
        assert_eq!(in_flight.take_missed(), [NodeTag(3)].into());
        assert!(in_flight.take_missed().is_empty());
    }
}
