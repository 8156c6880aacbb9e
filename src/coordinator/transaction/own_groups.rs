//! The progress of the groups that this node executes. Its executor records it, and its participant reports it to others.

use crate::domain::causality::{Hlc, NodeTag};
use crate::dynamo::message::transaction::{GroupId, Response};
use crate::dynamo::transaction::receipt::ApplyLog;
use foldhash::HashSet;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// The number of aborted groups that are remembered.
const ABORTED_MAX: usize = 4096;

#[derive(Default)]
pub struct OwnGroups {
    pub running: Mutex<HashSet<GroupId>>,
    /// The groups that were acknowledged before they were applied.
    pub applies: Mutex<ApplyLog>,
    applied: Notify,
    /// The latest groups that a recovery has aborted.
    aborted: Mutex<VecDeque<GroupId>>,
}

impl OwnGroups {
    pub fn is_running(&self, id: GroupId) -> bool {
        self.running.lock().contains(&id)
    }

    pub fn note_aborted(&self, id: GroupId) {
        let mut aborted = self.aborted.lock();
        aborted.truncate(ABORTED_MAX - 1);
        aborted.push_front(id);
    }

    /// Whether a recovery has recently aborted a group. This is meaningful only for a group that its executor has left in
    /// doubt, because a late recovery also aborts a committed group that the acceptors have forgotten.
    pub fn is_aborted(&self, id: GroupId) -> bool {
        self.aborted.lock().contains(&id)
    }

    /// Ends a group in `applies`.
    pub fn note_applied(&self, id: GroupId, missed: &[NodeTag]) {
        self.applies.lock().end(id.timestamp, missed);
        self.applied.notify_waiters();
    }

    /// Waits until some of this node's groups have been applied, and responds with the nodes that have missed them.
    pub async fn list_missed(&self, groups: RangeInclusive<Hlc>, limit: Duration) -> Response {
        let deadline = Instant::now() + limit;
        loop {
            let applied = self.applied.notified();
            if !self.applies.lock().is_applying(&groups) {
                return self.applies.lock().missed(&groups).map_or(Response::Refused, Response::Missed);
            }
            if timeout_at(deadline, applied).await.is_err() {
                return Response::Refused;
            }
        }
    }
}
