//! Runs a script's operations on this node's workspace without waiting, so that the script needs no thread of its own.

use super::operations::note_writes;
use super::{Alone, Open, State, lock_bytes};
use crate::coordinator::Coordinator;
use crate::coordinator::interest::writes::BatchWrites;
use crate::coordinator::request::large_write_limiter::{is_large, written_bytes};
use crate::coordinator::request::read_budget::{ReadBudget, set_allowances};
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::runtime::env::poll_once;
use crate::storage::commit::paged::deltas::IndexState;
use std::sync::Arc;

/// The most operations that run in one step.
const OPERATIONS_MAX: usize = 64;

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
