//! Starts a group at its executor.

use super::RunningGroup;
use crate::coordinator::Coordinator;
use crate::domain::causality::Hlc;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::{GroupHeader, GroupId};
use crate::replica::write::workspace::Workspace;
use indexmap::IndexMap;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl RunningGroup {
    /// Starts a group that has no keys yet. Fails if the clock lease cannot be renewed.
    pub async fn start(coordinator: &Arc<Coordinator>) -> Result<Box<RunningGroup>, Failure> {
        // The epoch must be entered before the view is loaded and the timestamp is taken.
        let (epoch, view, clock) =
            (coordinator.replica.in_flight.enter(), coordinator.view(), &coordinator.replica.clock);
        let mut timestamp = clock.timestamp(coordinator.now_ms(), Hlc(0));
        if timestamp.is_err() {
            clock.leased().await;
            timestamp = clock.timestamp(coordinator.now_ms(), Hlc(0));
        }
        let id = GroupId { timestamp: timestamp.map_err(|_| Failure::ClockSpent)?, executor: view.own().tag };
        coordinator.executor.running.lock().insert(id);
        Ok(Box::new(RunningGroup {
            running: coordinator.executor.running.clone(),
            view,
            _epoch: epoch,
            commit_guard: None,
            header: GroupHeader { id, acceptors: Arc::default(), needs_fsync: false },
            keys: IndexMap::default(),
            optimistic: IndexMap::default(),
            asked: BTreeSet::new(),
            full: BTreeSet::new(),
            workspace: Workspace::for_group(&coordinator.replica),
            hosts: BTreeMap::new(),
            hosted_bytes: 0,
            slow_lenders: BTreeMap::new(),
            member: 0,
            discarded: Vec::new(),
            hosted_writer: None,
            has_kept_turn: false,
            is_broken: false,
            is_closed: false,
            is_shared: false,
            w: 0,
            outcome: None,
            decision: None,
        }))
    }
}
