//! The state of a node as an executor: its waiting transactions, its running groups, and each transaction's turn in its
//! group.

use super::group::{Committed, NotLocked, RunningGroup};
use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::GroupId;
use crate::dynamo::transaction::queue::Queue;
use crate::dynamo::transaction::receipt::ApplyLog;
use foldhash::HashSet;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// The groups that this node runs.
#[derive(Default)]
pub struct Executor {
    pub(super) queue: Mutex<Queue<Member>>,
    /// Whether a task is about to start the groups that are ready.
    pub(super) is_scheduled: AtomicBool,
    /// When the latest group started, and whether a task is waiting to start the next one.
    pub(super) last_start: Mutex<Option<(Instant, bool)>>,
    pub(super) running: Arc<Mutex<HashSet<GroupId>>>,
    pub(super) applies: Mutex<ApplyLog>,
    /// Notified when a group in `applies` ends.
    pub(super) applied: Notify,
}

impl Executor {
    pub(super) fn is_running(&self, id: GroupId) -> bool {
        self.running.lock().contains(&id)
    }
}

pub(super) struct Member {
    pub(super) keys: Vec<StorageKey>,
    /// The start of the transaction's first attempt, by which the queue is ordered.
    pub(super) arrived: Instant,
    pub(super) turn: oneshot::Sender<Result<GroupTurn, NotLocked>>,
}

/// A transaction's request to commit: the highest W of its writes, and the channel for the outcome.
pub(super) type Kept = (u8, oneshot::Sender<Committed>);

/// Returns the group to its task when a turn ends.
pub(super) type HandBack = oneshot::Sender<(Box<RunningGroup>, Option<Kept>)>;

/// The time during which one transaction has its group to itself. Dropping it undoes the transaction's writes.
pub struct GroupTurn(Option<(Box<RunningGroup>, HandBack)>);

impl GroupTurn {
    pub(super) fn new(group: Box<RunningGroup>, back: HandBack) -> GroupTurn {
        GroupTurn(Some((group, back)))
    }

    /// The group.
    pub fn group(&mut self) -> &mut RunningGroup {
        &mut self.0.as_mut().expect("a turn has its group until it ends").0
    }

    /// Ends the turn. The transaction commits with its group.
    pub fn keep(mut self, w: u8) -> oneshot::Receiver<Committed> {
        let (report, committed) = oneshot::channel();
        self.end(Some((w, report)));
        committed
    }

    fn end(&mut self, kept: Option<Kept>) {
        // If the group's task is gone, the group aborts.
        self.0.take().into_iter().zip([kept]).for_each(|((group, back), kept)| drop(back.send((group, kept))));
    }
}

impl Drop for GroupTurn {
    fn drop(&mut self) {
        self.end(None);
    }
}
