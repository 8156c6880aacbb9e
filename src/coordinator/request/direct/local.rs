//! Runs operations that this node alone decides, one after another and without a quorum machine: reads that need only its
//! own copy, and writes to keys that no other node stores.
//!
//! # Contract
//! - Each operation has taken effect when its outcome is passed on, and the next one starts only after that.
//! - The writes share one commit. No outcome may reach a client before it has ended, and before the writes that were
//!   read are fsynced.
//! - Outcomes, counters and the acknowledgements for WAIT are the same as with an
//!   [`InFlightBatch`](crate::coordinator::request::in_flight_batch::InFlightBatch). `src/node/tests.rs` runs both.

use crate::coordinator::interest::writes::BatchWrites;
use crate::coordinator::request::combine::is_combinable;
use crate::coordinator::request::ctx::Ctx;
use crate::coordinator::request::large_write_limiter::is_large;
use crate::coordinator::request::locked::chunked_write::needs_chunks;
use crate::coordinator::request::op::lone_failure;
use crate::coordinator::request::oversized::may_be_oversized;
use crate::coordinator::request::placement::is_alone;
use crate::coordinator::request::plan::reads_locally;
use crate::coordinator::request::read_budget::set_allowances;
use crate::coordinator::request::reservation::reserved_bytes;
use crate::coordinator::request::switch::{is_open, note_taken};
use crate::coordinator::request::waits::Waits;
use crate::coordinator::{Caller, Coordinator};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::membership::view::View;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::apply::OtherCopies;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Committed;
use crate::storage::commit::unsynced::UnsyncedReads;
use crate::storage::error::StorageError;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The most atomic runs of writes between the reads of one batch. The store checks each against all earlier writes.
const ATOMIC_RUNS_MAX: usize = 8;

/// Receives each outcome in order, and returns whether the next operation may start. A read whose copy is damaged
/// ends as [`Outcome::Raced`], and a write without a clock lease as [`Failure::ClockSpent`]. Both have to be repeated.
pub type Receive<'a> = &'a mut dyn FnMut(Outcome) -> bool;

/// Writes that are visible, but not yet committed.
pub struct Uncommitted {
    batch: Batch,
    /// Ring changes and garbage collection wait for it.
    epoch: Option<EpochGuard>,
    writes: u64,
    /// The earlier writes that the outcomes may show.
    unsynced: UnsyncedReads,
}

impl Coordinator {
    /// Runs a client's operations on a single node, unless one of them would have to wait before it starts.
    /// Nothing has happened if it returns `None`. A failure applies to every operation that has run.
    pub async fn run_at_once(
        self: &Arc<Self>,
        operations: &mut [Operation],
        caller: Caller<'_>,
        mut receive: impl FnMut(Outcome) -> bool,
    ) -> Option<Result<Waits, Failure>> {
        let needs_more = |operation: &Operation| {
            may_be_oversized(operation) || needs_chunks(operation) || self.needs_loading(operation)
        };
        if offload::is_large(operations.len(), 0)
            || matches!(operations, [only] if is_combinable(self, only))
            || self.replica.fetch_ahead(operations.iter().map(|operation| &operation.key)).is_some()
            || operations.iter().any(needs_more)
            || self.is_heavy(operations)
        {
            return None;
        }
        let barriers = &self.participant.barriers;
        let _command = barriers.commands.try_enter()?;
        caller.read_budget.inspect(|read_budget| set_allowances(operations, read_budget));
        let Some(mut writes) = BatchWrites::of(&self.interests, operations, caller.state, None) else {
            let pass = self.try_admit(operations.iter(), caller)?;
            let reads = self.run_locally(operations, caller, &mut receive)?;
            drop(pass);
            return Some(match reads.unsynced.is_empty() {
                true => Ok(Waits::default()),
                false => Box::pin(reads.commit(self, caller)).await,
            });
        };
        if is_large(reserved_bytes(self, operations)) || self.replica.clock.awaits_lease() {
            return None;
        }
        let _admitted = match self.needs_exclusion(operations.iter()) {
            true => (None, Some((barriers.commits.try_enter()?, self.write_gate.try_commit()?))),
            false => (Some(self.write_gate.try_write()?), None),
        };
        let (pass, mut ran) = (self.try_admit(operations.iter(), caller), 0);
        let uncommitted = pass.and_then(|_pass| {
            self.run_locally(operations, caller, &mut |outcome| {
                writes.note(ran, &outcome);
                ran += 1;
                receive(outcome)
            })
        });
        writes.keep_first(ran);
        Some(uncommitted?.commit(self, caller).await.inspect_err(|_| writes.unsettle()))
    }

    /// Runs operations for a caller that holds their pass. Returns `None` unless this node alone decides them all.
    pub(in crate::coordinator::request) fn run_locally(
        self: &Arc<Self>,
        operations: &[Operation],
        Caller { read_budget, in_place, .. }: Caller<'_>,
        receive: Receive<'_>,
    ) -> Option<Uncommitted> {
        // The epoch must be entered before the view is read. A ring change waits only for earlier epochs.
        let epoch =
            operations.iter().any(|operation| !operation.kind.is_read()).then(|| self.replica.in_flight.enter());
        let (view, replica) = (self.glance(), &self.replica);
        let runs = || operations.chunk_by(|one, next| one.kind.is_read() == next.kind.is_read());
        let is_atomic = |run: &[Operation]| !run[0].kind.is_read() && run.iter().any(|one| one.local.joint.is_some());
        let stores_all = view.nodes.len() == 1 && view.other.is_none() && view.is_in_ring(view.me);
        let is_local = |operation: &Operation| match operation.kind.is_read() {
            true => stores_all || reads_locally(operation, &view),
            false => {
                is_plain(&view, operation)
                    && (stores_all || is_alone(&view, &operation.key, 1))
                    && replica.takes(&operation.kind)
            }
        };
        if !is_open()
            || !operations.iter().all(|operation| is_local(operation) && !replica.is_incomplete(&operation.key))
        {
            return None;
        }
        if operations.len() > ATOMIC_RUNS_MAX && runs().filter(|run| is_atomic(run)).count() > ATOMIC_RUNS_MAX {
            return None;
        }
        let mut uncommitted = Uncommitted { batch: Batch::new(), epoch, writes: 0, unsynced: UnsyncedReads::default() };
        note_taken();
        let frozen_ms = in_place.and_then(|transaction| transaction.began_ms);
        let (ctx, mut reads) = (Ctx { coordinator: self, view: &view, read_budget, is_shared: false, frozen_ms }, 0);
        let Uncommitted { batch, writes, unsynced, .. } = &mut uncommitted;
        let mut keys = operations.iter().map(|operation| operation.key.as_bytes());
        let receive: Receive<'_> = &mut |outcome| {
            let key = keys.next().expect("each operation has one outcome");
            if outcome.may_show_state() {
                replica.store().note_read(unsynced, key);
            }
            receive(outcome)
        };
        runs().all(|run| match run[0].kind.is_read() {
            true => {
                run.iter().all(|read| receive(ctx.read_local(read).inspect(|_| reads += 1).unwrap_or(Outcome::Raced)))
            }
            false if is_atomic(run) => {
                replica.store().atomically(batch, |batch| write(&ctx, run, (batch, writes), receive))
            }
            false => write(&ctx, run, (batch, writes), receive),
        });
        for (counter, count) in [(&self.stats.gets, reads), (&self.stats.puts, uncommitted.writes)] {
            if count > 0 {
                counter.add(count);
            }
        }
        Some(uncommitted)
    }
}

/// Whether this is a write to a key with one copy, which needs neither a quorum read nor an fsync.
fn is_plain(view: &View, operation: &Operation) -> bool {
    let policy = view.policy_of(&operation.key);
    let needs_no_read = match &operation.kind {
        OperationKind::Edit(edit) => edit.uses_index(),
        kind => !matches!(kind, OperationKind::Sequence(_)),
    };
    policy.n == 1 && policy.dw == 0 && needs_no_read
}

/// Stores consecutive writes, counts them, and returns whether `receive` has accepted all outcomes.
fn write(ctx: &Ctx<'_>, run: &[Operation], (batch, count): (&mut Batch, &mut u64), receive: Receive<'_>) -> bool {
    // The clock is read after the earlier reads, so that no write revives a key that they have found expired.
    let now_ms = ctx.now_ms();
    run.iter().all(|operation| {
        let conflict = ctx.view.policy_of(&operation.key).conflict;
        let outcome = match ctx.coordinator.replica.apply(batch, operation, OtherCopies::None, (conflict, None), now_ms)
        {
            Ok(ref mut stored) => stored.take_outcome(),
            Err(reason) => reason.into(),
        };
        *count += u64::from(!matches!(outcome, Outcome::Failed(Failure::ClockSpent)));
        receive(outcome)
    })
}

impl Uncommitted {
    pub async fn commit(self, coordinator: &Arc<Coordinator>, caller: Caller<'_>) -> Result<Waits, Failure> {
        let Uncommitted { batch, epoch, writes, mut unsynced } = self;
        batch.exclude_from(&mut unsynced);
        if batch.is_empty() {
            drop(epoch);
            let begun = (!unsynced.is_empty()).then(Instant::now);
            unsynced.synced().await?;
            return Ok(begun.map(Waits::for_fsync).unwrap_or_default());
        }
        assert!(epoch.is_some(), "a write enters its epoch before it is stored");
        let ((sender, committed), own) = (oneshot::channel(), coordinator.clone());
        coordinator.replica.submit(batch, false, move |result: Result<Committed, StorageError>| {
            if result.is_err() {
                // This node has to get these keys back from any replica. That is recorded before the epoch ends, even
                // if the client has gone.
                own.view().nodes.iter().for_each(|node| own.replica.in_flight.miss(node.tag));
            }
            drop(epoch);
            // The connection may have closed, but what it wrote remains in effect.
            let _ = sender.send(result);
        });
        let mut result = committed.await.unwrap_or(Err(StorageError::Stopped));
        if result.is_ok() && unsynced.synced().await.is_err() {
            result = Err(StorageError::Overtaken);
        }
        caller.acks().iter().for_each(|acks| acks.note_ended(0));
        result.map(|Committed { fsync_us, .. }| Waits { fsync_us, ..Waits::default() }).map_err(|error| {
            coordinator.stats.quorums_missed.fetch_add(writes, Relaxed);
            lone_failure(&error)
        })
    }
}
