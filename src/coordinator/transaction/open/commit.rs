//! Validates and commits an open transaction.

use super::{Alone, Commit, Open, State};
use crate::coordinator::Coordinator;
use crate::coordinator::barrier::Guard;
use crate::coordinator::caller::CallerState;
use crate::coordinator::request::op::lone_failure;
use crate::coordinator::request::waits::Waits;
use crate::coordinator::transaction::executor::group::{Replication, RunningGroup};
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::Record;
use crate::dynamo::transaction::homes::are_spread;
use crate::dynamo::transaction::receipt::{Receipt, Written};
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::workspace::Workspace;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Committed;
use crate::storage::commit::unsynced::UnsyncedReads;
use crate::storage::error::StorageError;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::oneshot;
use tokio::time::Instant;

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

    /// Makes the transaction fail unless it was isolated: its optimistic keys must be unchanged.
    /// If it writes, none of its undeclared keys may have expired without a lock. Its
    /// time must not have proved wrong, because it may have found live keys expired.
    pub(in crate::coordinator::transaction) async fn validate(&self, state: &mut State) {
        let (State::Member(turn, written), None) = (&mut *state, self.failure()) else { return };
        let (group, since) = (turn.group(), Instant::now());
        let is_valid = Box::pin(group.validate(self.kind.patience())).await
            && !self.uncertain_offset_ms.is_some_and(|offset_ms| group.is_time_corrected_since(offset_ms));
        let deadline_ms = self.undeclared_deadline_ms.load(Relaxed);
        if !is_valid || (deadline_ms < u64::MAX && !written.is_empty() && group.has_passed(deadline_ms)) {
            self.fail(Failure::Aborted);
        }
        self.waits.add(state.wait_for_keys(since));
    }

    /// Adds the records of a forwarded transaction to its group. One that has written nothing can simply be repeated.
    pub(in crate::coordinator::transaction) async fn add_records(
        &self,
        coordinator: &Coordinator,
        state: &mut State,
        mut records: Vec<Record>,
    ) {
        let (Some(ticket), State::Member(turn, written), None) = (&self.ticket, state, self.failure()) else { return };
        if written.is_empty() {
            return;
        }
        if !turn.group().can_record(ticket) {
            // Without a record, the transaction may write only with its origin's permission.
            if !Box::pin(ticket.claim(&coordinator.peers)).await {
                ticket.is_declined.store(true, Relaxed);
                self.fail(Failure::Aborted);
            }
            return;
        }
        if records.is_empty() {
            records.push(Record { id: ticket.id, reply: None });
        }
        turn.group().records.extend(records);
    }

    /// Takes the last steps before a commit: waits for a scan that must not see half of it, and has it fsynced if it
    /// flushes. The flush itself is always fsynced, and must not survive a power failure alone.
    pub(in crate::coordinator::transaction) async fn secure(&self, coordinator: &Coordinator, state: &mut State) {
        if let Some(hold) = self.hold.get()
            && !Box::pin(hold.is_intact()).await
        {
            self.fail(Failure::Aborted);
        }
        match state {
            State::Alone(alone) => {
                alone.needs_fsync = self.flushed() != 0;
                if alone.workspace.as_ref().is_some_and(|(workspace, _)| workspace.keys().nth(1).is_some()) {
                    alone.barrier_guard = Some(coordinator.participant.barriers.commits.guard().await);
                }
            }
            State::Member(turn, _) if self.flushed() != 0 => turn.group().require_fsync(),
            _ => {}
        }
    }
}

impl State {
    /// Commits the writes. A single node makes them visible before this returns.
    /// A group that is acknowledged before it is applied gives a receipt instead of a number of replicas.
    pub(in crate::coordinator::transaction) fn commit(
        &mut self,
        coordinator: &Arc<Coordinator>,
        caller: Arc<CallerState>,
    ) -> Commit {
        if let State::Alone(Alone { workspace, unsynced, barrier_guard, needs_fsync, .. }) = self {
            let unsynced = std::mem::take(unsynced);
            return match workspace.take().filter(|(workspace, _)| !workspace.is_empty()) {
                Some((workspace, epoch)) => {
                    apply(coordinator, (workspace, *needs_fsync), (epoch, barrier_guard.take()), unsynced, caller)
                }
                None => Box::pin(async move {
                    let since = (!unsynced.is_empty()).then(Instant::now);
                    unsynced.synced().await?;
                    caller.waits.add(since.map(Waits::for_fsync).unwrap_or_default());
                    Ok(None)
                }),
            };
        }
        let State::Member(mut turn, written) = std::mem::replace(self, State::Ended) else {
            return Box::pin(async { Ok(None) });
        };
        let w = prepare_commit(coordinator, turn.group(), &written);
        let (responder, since) = (turn.group().responder.clone(), Instant::now());
        let committed = turn.keep(w);
        Box::pin(async move {
            let committed = committed.await;
            caller.waits.add(Waits::for_peers(since, *responder.lock()));
            let missed = match committed.unwrap_or(Err(Failure::InDoubt))? {
                Replication::Applied(missed) => missed,
                Replication::Logged(id) => {
                    if let Some(receipt) = Receipt::new(id, &written) {
                        caller.acks.note_receipt(receipt);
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
fn apply(
    coordinator: &Arc<Coordinator>,
    (workspace, needs_fsync): (Workspace, bool),
    guards: (EpochGuard, Option<Guard>),
    unsynced: UnsyncedReads,
    caller: Arc<CallerState>,
) -> Commit {
    let (mut batch, sync) = (Batch::new(), needs_fsync || workspace.needs_fsync());
    let applied = workspace.apply(&coordinator.replica, &mut batch, coordinator.now_ms());
    let (own, (report, stored)) = (coordinator.clone(), oneshot::channel());
    let done = move |result: Result<Committed, StorageError>| {
        if result.is_err() {
            // As for any write: a node that joins now may have copied what this node has just lost.
            own.view().nodes.iter().for_each(|node| own.replica.in_flight.miss(node.tag));
        }
        drop(guards);
        caller.waits.add(Waits { fsync_us: result.as_ref().map_or(0, |done| done.fsync_us), ..Waits::default() });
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
