//! A transaction between locking its keys and releasing them, as the operations of its connection see it.
//!
//! # Contract
//! - A key that was not declared is locked when it is first used, or just before the commit if the work is optimistic.
//! - A transaction that has [failed](Open::failure) runs no more operations, and cannot commit.
//! - If an operation does not fit into the workspace, a script or stream write fails. Any other transaction commits what it has and
//!   continues *in place*: with its locks on a single node, and as plain commands in a cluster.

use super::calls::homes_of;
use super::executor::Turn;
use super::group::{Locking, NotLocked};
use super::locks::Lock;
use crate::coordinator::Coordinator;
use crate::coordinator::request::chunked_write::needs_chunks;
use crate::coordinator::request::large_write_limiter::written_bytes;
use crate::coordinator::request::op::lone_failure;
use crate::coordinator::request::read_budget::ReadBudget;
use crate::coordinator::request::route::policy;
use crate::domain::causality::NodeTag;
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::interest::Changes;
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::dynamo::message::publish::Published;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::workspace::Workspace;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Committed;
use crate::storage::error::StorageError;
use foldhash::HashSet;
use smallvec::SmallVec;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, oneshot};

/// The most bytes that a workspace takes from commands and from the store.
pub const WORKSPACE_BYTES_MAX: usize = 64 << 20;

/// The most keys that a workspace holds.
pub const WORKSPACE_KEYS_MAX: usize = 100_000;

/// The memory that a held message needs in addition to its channel and text.
const MESSAGE_BYTES: usize = 200;

/// The kind of commands that a transaction runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Commands that release 36286b7 ran without locks. They are never refused for lack of isolation.
    Commands,
    /// Commands of which one uses the store directly and would not see a workspace.
    CommandsInPlace,
    /// Commands of which one must not run without isolation in a cluster: a stream write or a blocking pop.
    StrictCommands,
    /// An `EXEC` that contains a script.
    CommandsWithScript,
    /// One script, which can start again with more keys.
    Script,
    /// The first attempt of one or more scripts. In a cluster, it may read a state that never existed, and then fails.
    OptimisticScripts,
}

impl Work {
    /// Whether it must run in a workspace or not at all.
    pub fn needs_workspace(self) -> bool {
        matches!(self, Work::StrictCommands | Work::CommandsWithScript | Work::Script | Work::OptimisticScripts)
    }

    /// How long it waits for an undeclared key. It holds other keys meanwhile, so the wait may be a deadlock.
    fn patience(self) -> Duration {
        Duration::from_millis(match self {
            Work::Script | Work::OptimisticScripts => 20,
            Work::Commands | Work::CommandsInPlace | Work::StrictCommands => 250,
            Work::CommandsWithScript => 2000,
        })
    }
}

/// The wait until a transaction may be acknowledged. If it has written, the result is the fewest replicas beside the
/// first that have a write.
pub type Commit = Pin<Box<dyn Future<Output = Result<Option<usize>, Failure>> + Send>>;

/// The number of subscribers that have received a message.
pub type Received = Pin<Box<dyn Future<Output = u64> + Send>>;

/// An open transaction.
pub struct Open {
    /// The kind of commands that it runs.
    pub work: Work,
    /// The time by which its keys expire, in Unix milliseconds.
    pub now_ms: u64,
    /// Whether it is in a group or has a script, and so may abort after it has run commands.
    pub may_abort: bool,
    /// The messages that it publishes if it commits, and their total size.
    pub(super) messages: parking_lot::Mutex<(Vec<HeldMessage>, usize)>,
    /// The changes to report when it ends.
    pub(in crate::coordinator) changes: parking_lot::Mutex<Changes>,
    pub(super) state: Mutex<State>,
    failure: OnceLock<Failure>,
    /// The undeclared keys that it has asked for.
    discovered: parking_lot::Mutex<Vec<StorageKey>>,
}

/// A message, and the channel for the number of its receivers.
type HeldMessage = (Published, oneshot::Sender<Received>);

#[expect(clippy::large_enum_variant, reason = "a box would cost every transaction of a single node an allocation")]
pub(super) enum State {
    /// On a single node.
    Alone(Alone),
    /// In a cluster, with the home nodes and the W of the keys that it has written.
    Member(Turn, Vec<(SmallVec<[NodeTag; 3]>, u8)>),
    /// In a cluster, after it has left its group.
    Unlocked,
    Ended,
}

pub(super) struct Alone {
    pub(super) declared: Lock,
    /// The locks of undeclared keys, and those keys.
    pub(super) others: (Vec<Lock>, HashSet<Token>),
    /// Its writes so far, for which ring changes and garbage collection wait. `None` if they go directly to the store.
    pub(super) workspace: Option<(Workspace, EpochGuard)>,
}

impl Open {
    pub(super) fn new(work: Work, now_ms: u64, state: State) -> Open {
        let may_abort = work.needs_workspace() || matches!(state, State::Member(..));
        Open {
            work,
            now_ms,
            may_abort,
            messages: Default::default(),
            changes: Default::default(),
            state: Mutex::new(state),
            failure: OnceLock::new(),
            discovered: Default::default(),
        }
    }

    /// Why it has failed, if it has.
    pub fn failure(&self) -> Option<&Failure> {
        self.failure.get()
    }

    /// Keeps a message until the commit.
    pub(in crate::coordinator) fn hold_back(&self, published: Published, report: oneshot::Sender<Received>) {
        let (messages, bytes) = &mut *self.messages.lock();
        *bytes += published.channel.len() + published.message.len() + MESSAGE_BYTES;
        messages.push((published, report));
        // The commands of an `EXEC` are already bounded by `client-query-buffer-limit`.
        if *bytes > WORKSPACE_BYTES_MAX && self.work.needs_workspace() {
            self.fail(Failure::TransactionTooLarge);
        }
    }

    /// The keys that it may have written.
    pub async fn written_keys(&self) -> Vec<StorageKey> {
        match &mut *self.state.lock().await {
            State::Alone(Alone { workspace: Some((workspace, _)), .. }) => workspace.keys().cloned().collect(),
            State::Member(turn, _) => turn.group().keys().cloned().collect(),
            _ => Vec::new(),
        }
    }

    /// The undeclared keys that it has asked for.
    pub fn discovered(&self) -> Vec<StorageKey> {
        self.discovered.lock().clone()
    }

    /// Makes it fail.
    pub fn fail(&self, failure: Failure) {
        self.failure.get_or_init(|| failure);
    }

    /// Locks the keys of some operations, and leaves the workspace unless they fit into it. In that case it commits
    /// early, and returns the result of that [`Commit`].
    pub(in crate::coordinator) async fn prepare(
        &self,
        coordinator: &Arc<Coordinator>,
        operations: &[Operation],
    ) -> Result<Option<usize>, Failure> {
        let state = &mut *self.state.lock().await;
        self.failure.get().cloned().map_or(Ok(()), Err)?;
        let Err(mut failure) = self.make_room(coordinator, state, operations).await else { return Ok(None) };
        if !self.work.needs_workspace() {
            coordinator.stats.transactions_in_place.fetch_add(1, Relaxed);
            match state.commit(coordinator).await {
                Ok(replicas) => return Ok(replicas),
                Err(failed) => failure = failed,
            }
        }
        Err(self.failure.get_or_init(|| failure).clone())
    }

    async fn make_room(
        &self,
        coordinator: &Coordinator,
        state: &mut State,
        operations: &[Operation],
    ) -> Result<(), Failure> {
        let replica = &coordinator.replica;
        let is_missing = |state: &mut State, key: &StorageKey| match state {
            State::Alone(Alone { declared, others, workspace: Some(_) }) => {
                !declared.covers(key.token()) && !others.1.contains(&key.token())
            }
            State::Member(turn, _) => !turn.group().covers(key),
            _ => false,
        };
        let mut missing: Vec<StorageKey> =
            operations.iter().map(|operation| &operation.key).filter(|key| is_missing(state, key)).cloned().collect();
        self.discovered.lock().extend_from_slice(&missing);
        let (keys, bytes) = match state {
            State::Alone(Alone { others, workspace: Some((workspace, _)), .. }) => {
                if !missing.is_empty() {
                    let tokens: Vec<Token> = missing.iter().map(StorageKey::token).collect();
                    others.0.push(
                        coordinator.locks.acquire(Owner::Transaction, tokens.clone(), self.work.patience()).await?,
                    );
                    others.1.extend(tokens);
                }
                for Operation { key, kind, .. } in operations {
                    if replica.is_incomplete(key) {
                        return Err(Failure::Damaged);
                    } else if !replica.takes(kind) {
                        return Err(Failure::Storage("its disk is full or has failed".to_owned()));
                    }
                }
                let writes = operations.iter().filter(|operation| !operation.kind.is_read()).count();
                (others.1.len().max(workspace.len() + writes), workspace.bytes())
            }
            State::Member(turn, _) => {
                let group = turn.group();
                if !missing.is_empty() && self.work == Work::OptimisticScripts {
                    missing = group.use_optimistically(missing).await;
                }
                if !missing.is_empty() {
                    group.lock(&missing, Locking::Within(self.work.patience())).await.map_err(NotLocked::failure)?;
                }
                let has_room = |Operation { key, kind, .. }: &Operation| {
                    kind.is_read() || kind.frees_space() || group.has_room(key)
                };
                if !operations.iter().all(has_room) {
                    return Err(Failure::Storage("the disks of most home nodes are full".to_owned()));
                }
                group.size()
            }
            _ => return Ok(()),
        };
        if let Some(slots) = operations.iter().find_map(|operation| replica.fenced(&operation.key)) {
            return Err(Failure::DataLost { slots });
        }
        let fits = keys <= WORKSPACE_KEYS_MAX && bytes + written_bytes(operations) <= WORKSPACE_BYTES_MAX;
        if fits && !operations.iter().any(needs_chunks) { Ok(()) } else { Err(Failure::TransactionTooLarge) }
    }

    /// Runs operations that have been [prepared](Open::prepare). Returns `None` if they have to run in place.
    pub(in crate::coordinator) async fn run(
        &self,
        coordinator: &Arc<Coordinator>,
        operations: &[Operation],
        read_budget: Option<&Arc<ReadBudget>>,
    ) -> Option<Vec<Outcome>> {
        match &mut *self.state.lock().await {
            State::Alone(Alone { workspace, .. }) => {
                let (workspace, _) = workspace.as_mut()?;
                Some(coordinator.run_on_drafts(workspace, operations, read_budget, self.now_ms).await)
            }
            State::Member(turn, written) => {
                let group = turn.group();
                for operation in operations.iter().filter(|operation| !operation.kind.is_read()) {
                    let tags = homes_of(&group.view, &operation.key)
                        .read
                        .into_iter()
                        .map(|at| group.view.nodes[usize::from(at)].tag);
                    let needs = (tags.collect(), policy(&group.view, operation).w);
                    if !written.contains(&needs) {
                        written.push(needs);
                    }
                }
                let outcomes = group.run(operations, read_budget, self.now_ms).await;
                // Unlike a wrong type, these failures must not leave the rest of the transaction to commit.
                let failure = outcomes.iter().find_map(|outcome| match outcome {
                    Outcome::Failed(failure @ (Failure::Aborted | Failure::ClockSpent | Failure::Storage(_))) => {
                        Some(failure)
                    }
                    _ => None,
                });
                failure.into_iter().for_each(|failure| self.fail(failure.clone()));
                Some(outcomes)
            }
            State::Unlocked => None,
            State::Ended => Some(vec![Outcome::Failed(Failure::Aborted); operations.len()]),
        }
    }

    /// Aborts it if it has used a key without a lock, and that key has changed or cannot be locked.
    pub(super) async fn validate(&self, state: &mut State) {
        if let (State::Member(turn, _), None) = (state, self.failure())
            && !Box::pin(turn.group().validate(self.work.patience())).await
        {
            self.fail(Failure::Aborted);
        }
    }

    /// Whether it holds locks that its own operations must not wait for.
    pub(super) fn runs_in_place(&self) -> bool {
        self.state.try_lock().is_ok_and(|state| matches!(*state, State::Alone(_)))
    }
}

impl State {
    /// Commits the writes so far. A single node makes them visible before this returns, and keeps its locks.
    pub(super) fn commit(&mut self, coordinator: &Arc<Coordinator>) -> Commit {
        if let State::Alone(Alone { workspace, .. }) = self {
            return match workspace.take().filter(|(workspace, _)| !workspace.is_empty()) {
                Some((workspace, epoch)) => apply(coordinator, workspace, epoch),
                None => Box::pin(async { Ok(None) }),
            };
        }
        let State::Member(turn, written) = std::mem::replace(self, State::Unlocked) else {
            return Box::pin(async { Ok(None) });
        };
        let committed = turn.keep(written.iter().map(|(_, w)| *w).max().unwrap_or(0));
        Box::pin(async move {
            let (missed, mut fewest) = (committed.await.unwrap_or(Err(Failure::InDoubt))?, None::<usize>);
            for (homes, needed) in written {
                let acknowledged = homes.iter().filter(|home| !missed.contains(home)).count() as u8;
                if acknowledged < needed {
                    return Err(Failure::WriteUnsure { acknowledged, needed });
                }
                fewest = fewest.into_iter().chain([usize::from(acknowledged) - 1]).min();
            }
            Ok(fewest)
        })
    }
}

/// Applies the workspace of a single node in one atomic batch.
fn apply(coordinator: &Arc<Coordinator>, workspace: Workspace, epoch: EpochGuard) -> Commit {
    let (mut batch, sync) = (Batch::new(), workspace.needs_fsync());
    let applied = workspace.apply(&coordinator.replica, &mut batch, coordinator.now_ms());
    let (own, (report, stored)) = (coordinator.clone(), oneshot::channel());
    let done = move |result: Result<Committed, StorageError>| {
        if result.is_err() {
            // As for any write: a node that joins now may have copied what this node has just lost.
            own.view().nodes.iter().for_each(|node| own.replica.in_flight.miss(node.tag));
        }
        drop(epoch);
        // The connection may have closed; its writes stand.
        let _ = report.send(applied.and(result.map(drop).map_err(|error| lone_failure(&error))));
    };
    coordinator.replica.submit(batch, sync, done);
    Box::pin(async { stored.await.unwrap_or(Err(Failure::InDoubt)).map(|()| Some(0)) })
}
