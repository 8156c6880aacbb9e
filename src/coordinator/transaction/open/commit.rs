//! Validates and commits an open transaction.

use super::{Alone, Commit, Open, State};
use crate::coordinator::Coordinator;
use crate::coordinator::request::op::lone_failure;
use crate::coordinator::transaction::executor::group::{Replication, RunningGroup};
use crate::coordinator::transaction::mode::TransactionKind;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::Record;
use crate::dynamo::transaction::homes::are_spread;
use crate::dynamo::transaction::receipt::{Receipt, Written};
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::workspace::{Size, Workspace};
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Committed;
use crate::storage::commit::unsynced::UnsyncedReads;
use crate::storage::error::StorageError;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::oneshot;

impl Open {
    /// Locks the keys that the transaction has used optimistically. Returns whether it has read their current state. If
    /// not, a speculative run is marked as stale, and any other transaction is aborted.
    pub async fn confirm_reads(&self) -> bool {
        let State::Member(turn, _) = &mut *self.state.lock().await else { return true };
        offload::begin_if(turn.group().is_large()).await;
        // Only its commit can confirm what a draft has read, and only a speculation continues until then.
        let is_valid = (!turn.group().is_draft() || self.is_speculating.load(Relaxed))
            && Box::pin(turn.group().validate(self.kind.patience())).await;
        if !is_valid && self.is_speculating.load(Relaxed) {
            self.has_stale_reads.store(true, Relaxed);
        } else if !is_valid {
            self.fail(Failure::Aborted);
        }
        is_valid
    }

    /// Makes a draft abort, so that it runs again with locks. A slow one may be looping on a stale copy, and any write
    /// through another node would void its work.
    pub async fn abort_if_draft(&self) {
        if let State::Member(turn, _) = &mut *self.state.lock().await
            && turn.group().is_draft()
        {
            self.fail(Failure::Aborted);
        }
    }

    /// Makes the transaction fail unless it was isolated: its optimistic keys must be unchanged, and it must have kept
    /// its locks while it wrote in place. If it writes, none of its undeclared keys may have expired without a lock. Its
    /// time must not have proved wrong, because it may have found live keys expired.
    pub(in crate::coordinator::transaction) async fn validate(&self, state: &mut State) {
        let (State::Member(turn, written), None) = (state, self.failure()) else { return };
        let group = turn.group();
        let is_valid = match group.has_outcome() {
            true => Box::pin(group.has_kept_locks()).await,
            false => {
                Box::pin(group.validate(self.kind.patience())).await
                    && !self.uncertain_offset_ms.is_some_and(|offset_ms| group.is_time_corrected_since(offset_ms))
            }
        };
        let deadline_ms = self.undeclared_deadline_ms.load(Relaxed);
        if !is_valid || (deadline_ms < u64::MAX && !written.is_empty() && group.has_passed(deadline_ms)) {
            self.fail(Failure::Aborted);
        }
    }

    /// Adds the records of a forwarded transaction to its group. One that has written nothing can simply be repeated.
    pub(in crate::coordinator::transaction) async fn add_records(
        &self,
        coordinator: &Coordinator,
        state: &mut State,
        mut records: Vec<Record>,
    ) {
        let (Some(ticket), State::Member(turn, written), None) = (&self.ticket, state, self.failure()) else { return };
        if written.is_empty() || turn.group().has_outcome() {
            return;
        }
        if !turn.group().can_record(ticket) {
            // A refusal makes the transaction fail.
            return drop(Box::pin(self.claim(coordinator)).await);
        }
        if records.is_empty() {
            records.push(Record { id: ticket.id, reply: None });
        }
        turn.group().records.extend(records);
    }

    /// Gets the permission that a forwarded transaction needs in order to write without a record.
    async fn claim(&self, coordinator: &Coordinator) -> Result<(), Failure> {
        let Some(ticket) = &self.ticket else { return Ok(()) };
        if ticket.claim(&coordinator.peers).await {
            return Ok(());
        }
        ticket.is_declined.store(true, Relaxed);
        Err(self.fail_with(Failure::Aborted))
    }

    /// Commits the writes so far, and keeps the locks. Returns the result of that [`Commit`].
    pub(in crate::coordinator::transaction) async fn continue_in_place(
        &self,
        coordinator: &Arc<Coordinator>,
        state: &mut State,
    ) -> Result<Option<usize>, Failure> {
        self.failure.get().cloned().map_or(Ok(()), Err)?;
        if self.is_in_place.load(Relaxed) {
            return Ok(None);
        }
        self.claim(coordinator).await?;
        coordinator.stats.transactions_in_place.fetch_add((self.kind != TransactionKind::PlainWrites).into(), Relaxed);
        if let State::Alone(alone) = state {
            alone.commit_guard = Some(coordinator.write_gate.commit().await);
        }
        let result = match state {
            State::Member(turn, written) => {
                let group = turn.group();
                let w = prepare_commit(coordinator, group, written);
                group.end_turn(Some(w));
                match Box::pin(group.commit()).await {
                    Ok(_) if !group.holds_locks => Err(Failure::InDoubt),
                    committed => committed.map(|_| None),
                }
            }
            _ => state.commit(coordinator, drop).await,
        };
        self.footprint.update(|usage| usage.drafts = Size::default());
        self.is_in_place.store(!matches!(result, Err(Failure::Aborted | Failure::Storage(_))), Relaxed);
        result.map_err(|failure| self.fail_with(failure))
    }
}

impl State {
    /// Commits the writes so far. A single node makes them visible before this returns, and keeps its locks.
    /// A group that is acknowledged before it is applied gives a receipt instead of a number of replicas.
    pub(in crate::coordinator::transaction) fn commit(
        &mut self,
        coordinator: &Arc<Coordinator>,
        note: impl FnOnce(Receipt) + Send + 'static,
    ) -> Commit {
        if let State::Alone(Alone { workspace, unsynced, .. }) = self {
            let unsynced = std::mem::take(unsynced);
            return match workspace.take().filter(|(workspace, _)| !workspace.is_empty()) {
                Some((workspace, epoch)) => apply(coordinator, workspace, epoch, unsynced),
                None => Box::pin(async move { Ok(unsynced.synced().await.map(|()| None)?) }),
            };
        }
        let State::Member(mut turn, written) = std::mem::replace(self, State::Ended) else {
            return Box::pin(async { Ok(None) });
        };
        let w = prepare_commit(coordinator, turn.group(), &written);
        let committed = turn.keep(w);
        Box::pin(async move {
            let missed = match committed.await.unwrap_or(Err(Failure::InDoubt))? {
                Replication::Applied(missed) => missed,
                Replication::Logged(id) => {
                    if let Some(receipt) = Receipt::new(id, &written) {
                        note(receipt);
                    }
                    return Ok(None);
                }
            };
            let mut fewest = None::<usize>;
            for Written { homes, w: needed, .. } in written {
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

/// Makes a group fsync if a transaction's writes have different home nodes, and returns their highest W.
fn prepare_commit(coordinator: &Coordinator, group: &mut RunningGroup, written: &[Written]) -> u8 {
    if are_spread(written.iter().map(|keys| &keys.homes[..keys.voters.into()])) {
        group.require_fsync();
        coordinator.stats.transactions_spread.fetch_add(1, Relaxed);
    }
    written.iter().map(|keys| keys.w).max().unwrap_or(0)
}

/// Applies the workspace of a single node in one atomic batch.
fn apply(coordinator: &Arc<Coordinator>, workspace: Workspace, epoch: EpochGuard, unsynced: UnsyncedReads) -> Commit {
    let (mut batch, sync) = (Batch::new(), workspace.needs_fsync());
    let applied = workspace.apply(&coordinator.replica, &mut batch, coordinator.now_ms());
    let (own, (report, stored)) = (coordinator.clone(), oneshot::channel());
    let done = move |result: Result<Committed, StorageError>| {
        if result.is_err() {
            // As for any write: a node that joins now may have copied what this node has just lost.
            own.view().nodes.iter().for_each(|node| own.replica.in_flight.miss(node.tag));
        }
        drop(epoch);
        // The connection may have closed, but what it wrote remains in effect.
        let _ = report.send(applied.and(result.map(drop).map_err(|error| lone_failure(&error))));
    };
    coordinator.replica.submit(batch, sync, done);
    Box::pin(async move {
        stored.await.unwrap_or(Err(Failure::InDoubt))?;
        unsynced.synced().await.map_err(|_| Failure::InDoubt)?;
        Ok(Some(0))
    })
}
