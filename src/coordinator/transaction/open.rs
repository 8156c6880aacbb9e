//! A transaction between locking its keys and releasing them, as the operations of its connection see it.
//!
//! # Contract
//! - A key that was not declared is locked when it is first used, or just before the commit if the work is optimistic.
//! - A transaction that has [failed](Open::failure) runs no more operations, and cannot commit.
//! - If an operation does not fit into the workspace, a script or stream write fails. Any other transaction commits what it
//!   has and continues *in place*: it keeps its locks, and writes directly to the replicas. It stays isolated, but a crash
//!   can leave it incomplete.

use super::calls::homes_of;
use super::executor::GroupTurn;
use super::footprint::{Footprint, LOCK_BYTES, Usage};
use super::group::{Locking, NotLocked};
use super::locks::Lock;
use super::mode::TransactionKind;
use crate::coordinator::Coordinator;
use crate::coordinator::request::chunked_write::needs_chunks;
use crate::coordinator::request::large_write_limiter::written_bytes;
use crate::coordinator::request::op::lone_failure;
use crate::coordinator::request::read_budget::ReadBudget;
use crate::coordinator::request::route::policy;
use crate::coordinator::write_gate::CommitGuard;
use crate::domain::causality::NodeTag;
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::interest::Changes;
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::dynamo::message::publish::Published;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::workspace::{Size, Workspace};
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Committed;
use crate::storage::error::StorageError;
use foldhash::HashSet;
use smallvec::SmallVec;
use std::pin::Pin;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, oneshot};
use tokio::time::timeout;

/// The number of keys from which a script avoids a round trip for each: it borrows their copies, or guesses them.
pub const MANY_KEYS: usize = 32;

/// How often a script that waits for memory checks whether it has been stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The memory that a held message needs in addition to its channel and text.
const MESSAGE_BYTES: usize = 200;

/// The wait until a transaction may be acknowledged. If it has written, the result is the fewest replicas beside the
/// first that have a write.
pub type Commit = Pin<Box<dyn Future<Output = Result<Option<usize>, Failure>> + Send>>;

/// The number of subscribers that have received a message.
pub type Received = Pin<Box<dyn Future<Output = u64> + Send>>;

/// An open transaction.
pub struct Open {
    /// The kind of commands that it runs.
    pub kind: TransactionKind,
    /// The time by which its keys expire, in Unix milliseconds.
    pub now_ms: u64,
    /// Whether it is in a group or has a script, and so may abort after it has run commands.
    pub may_abort: bool,
    /// The messages that it publishes if it commits.
    pub(super) messages: parking_lot::Mutex<Vec<HeldMessage>>,
    /// Its memory.
    pub footprint: Footprint,
    /// The number of its declared keys.
    pub declared_count: usize,
    /// The changes to report when it ends.
    pub(in crate::coordinator) changes: parking_lot::Mutex<Changes>,
    pub(super) state: Mutex<State>,
    failure: OnceLock<Failure>,
    /// Whether it has left its workspace, so that a failure no longer undoes it.
    is_in_place: AtomicBool,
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
    Member(GroupTurn, Vec<(SmallVec<[NodeTag; 3]>, u8)>),
    Ended,
}

pub(super) struct Alone {
    pub(super) declared: Lock,
    /// The locks of undeclared keys, and those keys.
    pub(super) others: (Vec<Lock>, HashSet<Token>),
    /// Its writes so far, for which ring changes and garbage collection wait. `None` if they go directly to the store.
    pub(super) workspace: Option<(Workspace, EpochGuard)>,
    /// Prevents snapshots while it writes in place.
    pub(super) commit_guard: Option<CommitGuard>,
}

impl Open {
    pub(super) fn new(
        kind: TransactionKind,
        now_ms: u64,
        state: State,
        footprint: Footprint,
        declared_count: usize,
    ) -> Open {
        let may_abort = kind.needs_workspace() || matches!(state, State::Member(..));
        Open {
            kind,
            now_ms,
            may_abort,
            footprint,
            declared_count,
            messages: Default::default(),
            changes: Default::default(),
            state: Mutex::new(state),
            failure: OnceLock::new(),
            is_in_place: AtomicBool::new(false),
            discovered: Default::default(),
        }
    }

    /// Why it has failed, if it has.
    pub fn failure(&self) -> Option<&Failure> {
        self.failure.get()
    }

    /// Keeps a message until the commit.
    pub(in crate::coordinator) fn hold_back(&self, published: Published, report: oneshot::Sender<Received>) {
        let bytes = published.channel.len() + published.message.len() + MESSAGE_BYTES;
        self.messages.lock().push((published, report));
        let usage = self.footprint.update(|usage| usage.bookkeeping += bytes);
        // The commands of an `EXEC` are already bounded by `client-query-buffer-limit`.
        if !usage.fits(self.footprint.limit()) && self.kind.needs_workspace() {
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

    /// The number of undeclared keys that it has asked for.
    pub fn discovered_count(&self) -> usize {
        self.discovered.lock().len()
    }

    /// Charges its memory to the budget. A script waits until there is room, because it can grow without bound. Other
    /// transactions have already been admitted with their requests and reads.
    pub async fn charge_memory(&self) {
        if self.footprint.owed_bytes() == 0 {
            return;
        }
        let mut reserving = pin!(self.footprint.reserve());
        while self.kind.has_script() && self.failure().is_none() {
            match timeout(POLL_INTERVAL, &mut reserving).await {
                Ok(Ok(())) => break,
                Ok(Err(failure)) => self.fail(failure),
                Err(_) => {}
            }
        }
        if self.failure().is_none() {
            self.footprint.charge();
        }
    }

    /// Locks the keys that it has used optimistically. Returns whether it has read their current state, and fails if not.
    pub async fn confirm_reads(&self) -> bool {
        let State::Member(turn, _) = &mut *self.state.lock().await else { return true };
        offload::begin_if(turn.group().is_large()).await;
        let is_valid = Box::pin(turn.group().validate(self.kind.patience())).await;
        if !is_valid {
            self.fail(Failure::Aborted);
        }
        is_valid
    }

    /// Makes it fail.
    pub fn fail(&self, failure: Failure) {
        self.fail_with(failure);
    }

    /// Makes it fail, and returns its first failure.
    fn fail_with(&self, failure: Failure) -> Failure {
        let failure = if self.is_in_place.load(Relaxed) { Failure::Interrupted(Box::new(failure)) } else { failure };
        self.failure.get_or_init(|| failure).clone()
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
        self.lock_undeclared(coordinator, state, operations).await.map_err(|failure| self.fail_with(failure))?;
        match self.check_room(coordinator, state, operations) {
            Ok(()) => Ok(None),
            Err(failure) if self.kind.needs_workspace() => Err(self.fail_with(failure)),
            Err(_) => self.continue_in_place(coordinator, state).await,
        }
    }

    /// Commits the writes so far, and keeps the locks. Returns the result of that [`Commit`].
    pub(super) async fn continue_in_place(
        &self,
        coordinator: &Arc<Coordinator>,
        state: &mut State,
    ) -> Result<Option<usize>, Failure> {
        self.failure.get().cloned().map_or(Ok(()), Err)?;
        if self.is_in_place.load(Relaxed) {
            return Ok(None);
        }
        coordinator.stats.transactions_in_place.fetch_add(1, Relaxed);
        if let State::Alone(alone) = state {
            alone.commit_guard = Some(coordinator.write_gate.commit().await);
        }
        let result = match state {
            State::Member(turn, written) => {
                let group = turn.group();
                group.end_turn(Some(highest_w(written)));
                match Box::pin(group.commit()).await {
                    Ok(_) if !group.holds_locks() => Err(Failure::InDoubt),
                    committed => committed.map(|_| None),
                }
            }
            _ => state.commit(coordinator).await,
        };
        self.footprint.update(|usage| usage.drafts = Size::default());
        self.is_in_place.store(!matches!(result, Err(Failure::Aborted | Failure::Storage(_))), Relaxed);
        result.map_err(|failure| self.fail_with(failure))
    }

    async fn lock_undeclared(
        &self,
        coordinator: &Coordinator,
        state: &mut State,
        operations: &[Operation],
    ) -> Result<(), Failure> {
        let is_missing = |state: &mut State, key: &StorageKey| match state {
            State::Alone(Alone { declared, others, .. }) => {
                !declared.covers(key.token()) && !others.1.contains(&key.token())
            }
            State::Member(turn, _) => !turn.group().covers(key),
            State::Ended => false,
        };
        let mut missing: Vec<StorageKey> =
            operations.iter().map(|operation| &operation.key).filter(|key| is_missing(state, key)).cloned().collect();
        if missing.is_empty() {
            return Ok(());
        }
        self.footprint.update(|usage| usage.bookkeeping += lock_bytes(&missing));
        if self.kind.needs_workspace() {
            self.discovered.lock().extend_from_slice(&missing);
        }
        match state {
            State::Alone(Alone { others, .. }) => {
                let tokens: Vec<Token> = missing.iter().map(StorageKey::token).collect();
                others
                    .0
                    .push(coordinator.locks.acquire(Owner::Transaction, tokens.clone(), self.kind.patience()).await?);
                others.1.extend(tokens);
            }
            State::Member(turn, _) => {
                let group = turn.group();
                if self.kind == TransactionKind::OptimisticScripts {
                    missing = group.use_optimistically(missing, self.discovered_count() > MANY_KEYS).await;
                }
                if !missing.is_empty() {
                    group.lock(&missing, Locking::Within(self.kind.patience())).await.map_err(NotLocked::failure)?;
                }
            }
            State::Ended => {}
        }
        Ok(())
    }

    /// Checks that the workspace can take some operations, if there still is one.
    fn check_room(
        &self,
        coordinator: &Coordinator,
        state: &mut State,
        operations: &[Operation],
    ) -> Result<(), Failure> {
        let replica = &coordinator.replica;
        match state {
            State::Alone(Alone { workspace: Some(_), .. }) => {
                for Operation { key, kind, .. } in operations {
                    if replica.is_incomplete(key) {
                        return Err(Failure::Damaged);
                    } else if !replica.takes(kind) {
                        return Err(Failure::Storage("its disk is full or has failed".to_owned()));
                    }
                }
            }
            State::Member(turn, _) => {
                let group = turn.group();
                if group.has_outcome() {
                    return Ok(());
                }
                let has_room = |Operation { key, kind, .. }: &Operation| {
                    kind.is_read() || kind.frees_space() || group.has_room(key)
                };
                if !operations.iter().all(has_room) {
                    return Err(Failure::Storage("the disks of most home nodes are full".to_owned()));
                }
            }
            _ => return Ok(()),
        }
        if let Some(slots) = operations.iter().find_map(|operation| replica.fenced(&operation.key)) {
            return Err(Failure::DataLost { slots });
        }
        // A transaction that cannot continue in place is measured after its operations, which may only replace drafts.
        let fits = self.kind.needs_workspace() || {
            let usage = self.footprint.update(|_| {});
            let drafts = usage.drafts.plus(Size::flat(written_bytes(operations)));
            Usage { drafts, ..usage }.fits(self.footprint.limit()) && !operations.iter().any(needs_chunks)
        };
        if fits { Ok(()) } else { Err(Failure::TransactionTooLarge) }
    }

    /// Runs operations that have been [prepared](Open::prepare). Returns `None` if they have to run in place.
    pub(in crate::coordinator) async fn run(
        &self,
        coordinator: &Arc<Coordinator>,
        operations: &[Operation],
        read_budget: Option<&Arc<ReadBudget>>,
    ) -> Option<Vec<Outcome>> {
        let (outcomes, drafts) = match &mut *self.state.lock().await {
            State::Alone(Alone { workspace, .. }) => {
                let (workspace, _) = workspace.as_mut()?;
                (coordinator.run_on_drafts(workspace, operations, read_budget, self.now_ms).await, workspace.size())
            }
            // The validation of optimistic keys may have failed since the operations were prepared.
            State::Member(..) if self.failure().is_some() => {
                return Some(vec![Outcome::Failed(Failure::Aborted); operations.len()]);
            }
            State::Member(turn, written) => {
                let group = Some(turn.group()).filter(|group| !group.has_outcome())?;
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
                (outcomes, group.size())
            }
            State::Ended => return Some(vec![Outcome::Failed(Failure::Aborted); operations.len()]),
        };
        let fits = self.footprint.update(|usage| usage.drafts = drafts).fits(self.footprint.limit());
        let was_refused =
            outcomes.iter().any(|outcome| matches!(outcome, Outcome::Failed(Failure::TransactionTooLarge)));
        if was_refused || (!fits && self.kind.needs_workspace()) {
            self.fail(Failure::TransactionTooLarge);
        }
        self.charge_memory().await;
        Some(outcomes)
    }

    /// Makes it fail unless it was isolated: its optimistic keys must be unchanged, and it must have kept its locks
    /// while it wrote in place.
    pub(super) async fn validate(&self, state: &mut State) {
        let (State::Member(turn, _), None) = (state, self.failure()) else { return };
        let group = turn.group();
        let is_valid = match group.has_outcome() {
            true => Box::pin(group.has_kept_locks()).await,
            false => Box::pin(group.validate(self.kind.patience())).await,
        };
        if !is_valid {
            self.fail(Failure::Aborted);
        }
    }

    /// Whether it runs on a single node.
    pub(super) fn is_alone(&self) -> bool {
        self.state.try_lock().is_ok_and(|state| matches!(*state, State::Alone(_)))
    }
}

impl State {
    /// Whether committing or freeing it takes long enough to be [offloaded](offload).
    pub(super) fn is_large(&mut self) -> bool {
        match self {
            State::Alone(Alone { others, workspace, .. }) => offload::is_large(
                others.1.len(),
                workspace.as_ref().map_or(0, |(workspace, _)| workspace.size().encoded),
            ),
            State::Member(turn, _) => turn.group().is_large(),
            State::Ended => false,
        }
    }

    /// Commits the writes so far. A single node makes them visible before this returns, and keeps its locks.
    pub(super) fn commit(&mut self, coordinator: &Arc<Coordinator>) -> Commit {
        if let State::Alone(Alone { workspace, .. }) = self {
            return match workspace.take().filter(|(workspace, _)| !workspace.is_empty()) {
                Some((workspace, epoch)) => apply(coordinator, workspace, epoch),
                None => Box::pin(async { Ok(None) }),
            };
        }
        let State::Member(turn, written) = std::mem::replace(self, State::Ended) else {
            return Box::pin(async { Ok(None) });
        };
        let committed = turn.keep(highest_w(&written));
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

/// The memory that the locks on some keys take.
pub(super) fn lock_bytes(keys: &[StorageKey]) -> usize {
    keys.iter().map(|key| LOCK_BYTES + key.as_bytes().len()).sum()
}

fn highest_w<T>(written: &[(T, u8)]) -> u8 {
    written.iter().map(|(_, w)| *w).max().unwrap_or(0)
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
