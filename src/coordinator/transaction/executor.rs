//! The driver of the executor's [queue](crate::dynamo::transaction::queue): starts a task for each group, which locks the
//! keys, gives each transaction its [`GroupTurn`], and commits.
//!
//! A group whose keys cannot be locked has not run anything yet. Its transactions return to the queue with fewer
//! companions, so one busy or unavailable key does not fail the others.

use super::group::Committed;
use super::group::TIME_PER_KEY;
use super::group::{Locking, NotLocked, RunningGroup};
use crate::runtime::offload;
use std::pin::pin;

use crate::coordinator::Coordinator;
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::GroupId;
use crate::dynamo::transaction::queue::{Queue, Sharing, Waiting};
use crate::runtime::env::{catch_panic, spawn, yield_to_ready};
use foldhash::HashSet;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// A group gives no further turns once it has written this many bytes.
const GROUP_BYTES_MAX: usize = 1 << 20;

/// A group takes no further transactions once it has this many keys.
const GROUP_KEYS_MAX: usize = 10_000;

/// The groups that this node runs.
#[derive(Default)]
pub struct Executor {
    queue: Mutex<Queue<Member>>,
    /// Whether a task is about to start the groups that can.
    is_scheduled: AtomicBool,
    pub(super) running: Mutex<HashSet<GroupId>>,
}

impl Executor {
    pub(super) fn is_running(&self, id: GroupId) -> bool {
        self.running.lock().contains(&id)
    }
}

struct Member {
    keys: Vec<StorageKey>,
    turn: oneshot::Sender<Result<GroupTurn, NotLocked>>,
}

/// A transaction's request to commit: the highest W of its writes, and the channel for the outcome.
type Kept = (u8, oneshot::Sender<Committed>);

/// Returns the group to its task when a turn ends.
type HandBack = oneshot::Sender<(Box<RunningGroup>, Option<Kept>)>;

/// The time during which one transaction has its group to itself. Dropping it undoes the transaction's writes.
pub struct GroupTurn(Option<(Box<RunningGroup>, HandBack)>);

impl GroupTurn {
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

impl Coordinator {
    /// Waits until a group has locked these keys and it is the caller's turn.
    pub(super) async fn take_turn(
        self: &Arc<Self>,
        keys: Vec<StorageKey>,
        sharing: Sharing,
    ) -> Result<GroupTurn, NotLocked> {
        let (turn, taken) = oneshot::channel();
        let wait = self.lock_wait_max() + 3 * TIME_PER_KEY * keys.len() as u32;
        let tokens = keys.iter().map(StorageKey::token).collect();
        self.executor.queue.lock().waiting.push_back(Waiting { keys: tokens, sharing, member: Member { keys, turn } });
        if !self.executor.is_scheduled.swap(true, SeqCst) {
            let coordinator = self.clone();
            spawn(async move {
                // The connections that are ready now join the same groups.
                yield_to_ready().await;
                coordinator.executor.is_scheduled.store(false, SeqCst);
                coordinator.start_groups();
            });
        }
        match timeout(wait, taken).await {
            Ok(turn) => turn.unwrap_or(Err(NotLocked::TooFew(Failure::Aborted, false))),
            Err(_) => {
                self.locks.timeouts.fetch_add(1, Relaxed);
                Err(NotLocked::Contended)
            }
        }
    }

    fn start_groups(self: &Arc<Self>) {
        let groups = {
            let mut queue = self.executor.queue.lock();
            queue.waiting.retain(|waiting| !waiting.member.turn.is_closed());
            queue.start()
        };
        for members in groups {
            let coordinator = self.clone();
            spawn(async move {
                let keys: Vec<Token> = members.iter().flat_map(|waiting| &waiting.keys).copied().collect();
                let unfinished =
                    catch_panic(offload::scope(pin!(coordinator.give_turns(members.into())))).await.unwrap_or_default();
                coordinator.executor.queue.lock().finish(&keys, unfinished.into());
                coordinator.start_groups();
            });
        }
    }

    /// Returns the transactions that have not had their turn.
    async fn give_turns(self: &Arc<Self>, mut members: VecDeque<Waiting<Member>>) -> VecDeque<Waiting<Member>> {
        let (mut keys, mut count) = (Vec::new(), 0);
        while count < members.len() && keys.len() < GROUP_KEYS_MAX {
            keys.extend_from_slice(&members[count].member.keys);
            count += 1;
        }
        offload::begin_if(offload::is_large(keys.len(), 0)).await;
        let mut group = match self.lock_group(&keys).await {
            Ok(group) => group,
            Err(refusal @ NotLocked::TooFew(..)) if count == 1 => {
                members
                    .pop_front()
                    .into_iter()
                    .for_each(|waiting| drop(waiting.member.turn.send(Err(refusal.clone()))));
                return members;
            }
            Err(refusal) => {
                let sharing = if refusal == NotLocked::Contended { Sharing::SameKeys } else { Sharing::Never };
                members.iter_mut().for_each(|waiting| waiting.sharing = waiting.sharing.min(sharing));
                return members;
            }
        };
        group.is_shared = members.len() > 1;
        let mut all_kept: Vec<Kept> = Vec::with_capacity(count);
        for _ in 0..count {
            if group.is_broken || group.is_closed || group.has_outcome() || group.size().encoded >= GROUP_BYTES_MAX {
                break;
            }
            let Some(waiting) = members.pop_front() else { break };
            let (back, returned) = oneshot::channel();
            // A transaction that has given up drops its turn.
            drop(waiting.member.turn.send(Ok(GroupTurn(Some((group, back))))));
            let Ok((returned, kept)) = returned.await else { return members };
            group = returned;
            offload::begin_if(group.is_large()).await;
            group.end_turn(kept.as_ref().map(|(w, _)| *w));
            all_kept.extend(kept);
        }
        if group.has_outcome() || !all_kept.is_empty() {
            let committed = group.commit().await;
            group.release();
            self.stats.transaction_groups.fetch_add(u64::from(committed.is_ok()), Relaxed);
            all_kept.into_iter().for_each(|(_, report)| drop(report.send(committed.clone())));
        } else {
            group.abort();
        }
        members
    }

    async fn lock_group(self: &Arc<Self>, keys: &[StorageKey]) -> Result<Box<RunningGroup>, NotLocked> {
        // Asking all nodes at once is futile if this node already has a queue, and too costly to repeat for many keys.
        let must_wait = offload::is_large(keys.len(), 0)
            || (self.locks.are_in_use() && keys.iter().any(|key| self.locks.is_locked(key.token())));
        for locking in [Locking::Try, Locking::InOrder].into_iter().skip(usize::from(must_wait)) {
            let mut group = RunningGroup::start(self).await.map_err(|failure| NotLocked::TooFew(failure, false))?;
            match group.lock(keys, locking).await.inspect_err(|_| group.abort()) {
                Err(NotLocked::Contended) => {}
                locked => return locked.map(|()| group),
            }
        }
        Err(NotLocked::Contended)
    }
}
