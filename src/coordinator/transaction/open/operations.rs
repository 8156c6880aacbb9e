//! Runs the operations of an open transaction: locks their undeclared keys, and checks that they fit into its workspace.
//! [`Open::try_run`] does the same for those that need not wait.

use super::{Alone, MANY_KEYS, Open, State, lock_bytes};
use crate::coordinator::Coordinator;
use crate::coordinator::interest::writes::BatchWrites;
use crate::coordinator::request::large_write_limiter::{is_large, written_bytes};
use crate::coordinator::request::placement::{global_policy, homes};
use crate::coordinator::request::read_budget::{ReadBudget, set_allowances};
use crate::coordinator::request::waits::Waits;
use crate::coordinator::transaction::executor::group::RunningGroup;
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::operation::{Edit, Failure, Operation, Outcome, Work};
use crate::dynamo::transaction::homes::Nodes;
use crate::dynamo::transaction::lock_round::{Locking, NotLocked};
use crate::dynamo::transaction::receipt::Written;
use crate::runtime::env::poll_once;
use crate::storage::commit::paged::deltas::IndexState;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

/// The most operations that run in one step.
const OPERATIONS_MAX: usize = 64;

impl Open {
    /// Locks the keys of some operations, and checks that they may run.
    pub(in crate::coordinator) async fn prepare(
        &self,
        coordinator: &Arc<Coordinator>,
        operations: &[Operation],
    ) -> Result<(), Failure> {
        let state = &mut *self.state.lock().await;
        self.failure.get().cloned().map_or(Ok(()), Err)?;
        if self.must_stop() {
            return Err(Failure::Aborted);
        }
        let since = Instant::now();
        let locked = self.lock_undeclared(coordinator, state, operations).await;
        self.waits.add(state.wait_for_keys(since));
        locked.map_err(|failure| self.fail_with(failure))?;
        self.check_room(coordinator, state, operations).map_err(|failure| self.fail_with(failure))
    }

    async fn lock_undeclared(
        &self,
        coordinator: &Arc<Coordinator>,
        state: &mut State,
        operations: &[Operation],
    ) -> Result<(), Failure> {
        let is_missing = |state: &mut State, key: &StorageKey| match state {
            State::Alone(alone) => !alone.covers(key),
            State::Member(turn, _) => !turn.group().covers(key),
            State::Unlocked(_) | State::Ended => false,
        };
        let mut missing: Vec<StorageKey> =
            operations.iter().map(|operation| &operation.key).filter(|key| is_missing(state, key)).cloned().collect();
        if missing.is_empty() {
            return Ok(());
        }
        self.footprint.update(|usage| usage.bookkeeping += lock_bytes(&missing));
        if self.kind.has_script() {
            self.discovered.lock().extend_from_slice(&missing);
        }
        match state {
            State::Alone(Alone { others, .. }) => {
                let tokens: Vec<Token> = missing.iter().map(StorageKey::token).collect();
                let lock = coordinator.locks.acquire(tokens.clone(), self.kind.patience()).await?;
                others.0.push(lock);
                others.1.extend(tokens);
            }
            State::Member(turn, _) => {
                let group = turn.group();
                if self.is_optimistic() {
                    let may_guess = self.discovered_count() > MANY_KEYS;
                    let (others, deadline) = group.use_optimistically(missing, may_guess, self.now_ms).await;
                    self.note_deadline(deadline);
                    missing = others;
                }
                if !missing.is_empty() {
                    let (asked, patience) = (Instant::now(), self.kind.patience());
                    group.lock(&missing, Locking::Within(patience)).await.map_err(|refusal| match refusal {
                        // No holder was too slow, but a first home was missing. Another attempt will wait for it.
                        NotLocked::Contended if asked.elapsed() < patience => Failure::Aborted,
                        refusal => self.failure_to_lock(refusal),
                    })?;
                    self.note_deadline(
                        group.next_deadline(&missing, self.now_ms).filter(|at_ms| group.has_passed(*at_ms)),
                    );
                }
            }
            State::Unlocked(_) | State::Ended => {}
        }
        Ok(())
    }

    /// The failure of a transaction that could not lock an undeclared key.
    pub(super) fn failure_to_lock(&self, refusal: NotLocked) -> Failure {
        match refusal {
            // The origin of a forwarded transaction may be better connected, and runs it again.
            NotLocked::TooFew(..) if self.ticket.is_some() => Failure::Aborted,
            refusal => refusal.failure(),
        }
    }

    /// Checks that the home nodes can take some operations.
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
                    }
                    if !replica.takes(kind) {
                        return Err(Failure::Storage("its disk is full or has failed".to_owned()));
                    }
                }
            }
            State::Member(turn, _) => {
                let group = turn.group();
                if !operations.iter().all(|operation| group.orders(operation)) {
                    self.has_found_stream.store(true, Relaxed);
                    return Err(Failure::Aborted);
                }
                let mut growing = operations.iter().filter(|one| !one.kind.is_read() && !one.kind.frees_space());
                growing
                    .try_for_each(|operation| group.check_room(&operation.key))
                    .map_err(|failure| self.fail_with(failure))?;
            }
            _ => return Ok(()),
        }
        let lost = operations.iter().find_map(|operation| replica.lost_slots(&operation.key));
        lost.map_or(Ok(()), |slots| Err(Failure::DataLost { slots }))
    }

    /// Runs operations that have been [prepared](Open::prepare).
    pub(in crate::coordinator) async fn run(
        &self,
        coordinator: &Arc<Coordinator>,
        operations: &[Operation],
        read_budget: Option<&Arc<ReadBudget>>,
    ) -> Vec<Outcome> {
        if self.flushed() != 0 {
            let is_old = |key: &&StorageKey| {
                self.flushed() >> key.database() & 1 == 1 && self.emptied.lock().insert((*key).clone())
            };
            let old = operations.iter().map(|operation| &operation.key).filter(is_old);
            let deletions = Vec::from_iter(old.map(|key| Operation::new(key.clone(), Edit::kind(Work::deletion()))));
            for outcome in self.run_on_workspace(coordinator, &deletions, None).await {
                if let Outcome::Failed(failure) = outcome {
                    self.fail(failure);
                }
            }
        }
        self.run_on_workspace(coordinator, operations, read_budget).await
    }

    async fn run_on_workspace(
        &self,
        coordinator: &Arc<Coordinator>,
        operations: &[Operation],
        read_budget: Option<&Arc<ReadBudget>>,
    ) -> Vec<Outcome> {
        let aborted = || vec![Outcome::Failed(Failure::Aborted); operations.len()];
        let (outcomes, drafts) = match &mut *self.state.lock().await {
            State::Alone(alone) => {
                let Some((workspace, _)) = alone.workspace.as_mut() else { return aborted() };
                let ran = (
                    coordinator.run_on_drafts(workspace, operations, read_budget, self.now_ms).await,
                    workspace.size(),
                );
                alone.note_reads(&coordinator.replica, operations);
                ran
            }
            // The validation of optimistic keys may have failed since the operations were prepared.
            State::Member(..) if self.must_stop() => return aborted(),
            State::Member(turn, written) => {
                let group = turn.group();
                note_writes(group, operations, written);
                let since = operations.iter().any(|operation| !group.is_hosted_here(&operation.key)).then(Instant::now);
                let outcomes = group.run(coordinator, operations, read_budget, self.now_ms).await;
                since.inspect(|since| self.waits.add(Waits::for_peers(*since, None)));
                // Unlike a type error, these failures must prevent the rest of the transaction from committing.
                let failure = outcomes.iter().find_map(|outcome| match outcome {
                    Outcome::Failed(failure @ (Failure::Aborted | Failure::ClockSpent | Failure::Storage(_))) => {
                        Some(failure)
                    }
                    _ => None,
                });
                failure.into_iter().for_each(|failure| self.fail(failure.clone()));
                (outcomes, group.size())
            }
            State::Unlocked(_) | State::Ended => return aborted(),
        };
        let fits = self.footprint.update(|usage| usage.drafts = drafts).fits(self.footprint.limit());
        let was_refused =
            outcomes.iter().any(|outcome| matches!(outcome, Outcome::Failed(Failure::TransactionTooLarge)));
        if was_refused || (!fits && self.kind.has_memory_limit()) {
            self.fail(Failure::TransactionTooLarge);
        }
        self.charge_memory().await;
        outcomes
    }
}

/// Adds the home nodes and the W of each write to `written`.
fn note_writes(group: &RunningGroup, operations: &[Operation], written: &mut Vec<Written>) {
    let view = &*group.view;
    for operation in operations.iter().filter(|operation| !operation.kind.is_read()) {
        let (mut nodes, policy) = (group.homes(&operation.key).read, global_policy(view, operation));
        let voters = nodes.len();
        if voters < policy.n.into() {
            let others: Nodes = homes(view, &operation.key, policy.n).filter(|node| !nodes.contains(node)).collect();
            nodes.extend(others);
        }
        let homes = nodes.into_iter().map(|at| view.node(at).tag).collect();
        let needs = Written { homes, voters: voters as u8, w: policy.w };
        if !written.contains(&needs) {
            written.push(needs);
        }
    }
}

/// Runs a script's operations on this node's workspace without waiting, so that the script needs no thread of its own.
impl Open {
    /// Runs operations, unless they need the network, the disk, a held lock or memory, or could make the transaction
    /// fail. If it returns `None`, a single operation has had no effect, but some of several may have run.
    pub fn try_run(
        &self,
        coordinator: &Arc<Coordinator>,
        operations: &mut [Operation],
        read_budget: &Arc<ReadBudget>,
    ) -> Option<Vec<Outcome>> {
        let state = &mut *self.state.try_lock().ok()?;
        if self.must_stop()
            || self.flushed() != 0
            || (operations.len() > OPERATIONS_MAX && !matches!(state, State::Unlocked(_)))
            || is_large(written_bytes(operations))
        {
            return None;
        }
        if !coordinator.replica.clock.time.is_certain() {
            // Only the general path checks whether an operation depends on the time.
            return None;
        }
        for operation in &*operations {
            self.try_cover(coordinator, state, operation)?;
        }
        self.check_room(coordinator, state, operations).ok()?;
        if let State::Member(turn, written) = state {
            note_writes(turn.group(), operations, written);
        }
        let workspace = state.workspace()?;
        let needs_disk = |operation: &Operation| {
            !workspace.has_draft(&operation.key)
                && (coordinator.replica.fetch_ahead([&operation.key].into_iter()).is_some()
                    || (coordinator.replica.has_index(&operation.key) && coordinator.needs_loading(operation)))
        };
        if operations.iter().any(needs_disk) {
            return None;
        }
        set_allowances(operations, read_budget);
        let outcomes = poll_once(coordinator.run_on_drafts(workspace, operations, Some(read_budget), self.now_ms))?;
        if let State::Alone(alone) = state {
            alone.note_reads(&coordinator.replica, operations);
        }
        if outcomes.iter().any(needs_general_path) {
            return None;
        }
        if let State::Unlocked(unlocked) = state {
            return (unlocked.workspace.size().encoded == 0).then_some(outcomes);
        }
        if let Some(writes) = BatchWrites::of(&coordinator.interests, operations, None, Some(self)) {
            writes.end(&outcomes);
            let drafts = state.size();
            if !self.footprint.update(|usage| usage.drafts = drafts).fits(self.footprint.limit()) {
                self.fail(Failure::TransactionTooLarge);
            }
        }
        Some(outcomes)
    }

    /// Lets the transaction use a key in this node's workspace, if that takes no waiting.
    fn try_cover(&self, coordinator: &Coordinator, state: &mut State, operation: &Operation) -> Option<()> {
        let key = &operation.key;
        match state {
            _ if !key.is_storable() => return None,
            State::Alone(alone) if alone.covers(key) => return Some(()),
            State::Alone(Alone { others, .. }) => {
                let lock = coordinator.locks.request(Owner::Transaction, vec![key.token()]);
                poll_once(lock.granted())?;
                others.0.push(lock);
                others.1.insert(key.token());
            }
            State::Member(turn, _) => {
                let group = turn.group();
                if group.covers(key) {
                    return group.is_hosted_here(key).then_some(());
                }
                let replica = &coordinator.replica;
                if !self.is_optimistic() || (replica.has_index(key) && replica.index_state(key) == IndexState::Cold) {
                    return None;
                }
                let used = poll_once(group.use_optimistically(vec![key.clone()], false, self.now_ms));
                self.note_deadline(used.filter(|(others, _)| others.is_empty())?.1);
            }
            State::Unlocked(unlocked) => return unlocked.add(&coordinator.participant, operation, self.now_ms),
            State::Ended => return None,
        }
        let usage = self.footprint.update(|usage| usage.bookkeeping += lock_bytes(std::slice::from_ref(key)));
        self.discovered.lock().push(key.clone());
        usage.fits(self.footprint.limit()).then_some(())
    }
}

/// Whether an operation has changed nothing, and has to be retried or to fail its transaction.
fn needs_general_path(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Failed(failure) => *failure != Failure::WrongType,
        outcome => matches!(outcome, Outcome::Deferred | Outcome::Raced),
    }
}
