//! The entry points for batches. Each batch is [split](Split) if necessary, reserves what it needs, loads
//! its keys, and runs.

use super::locked::chunked_write::needs_chunks;
use super::locked::{chunked_write, heavy};
use super::placement::{Forwarding, policy};
use super::plan::{locked_for_size, reads_locally};
use super::read::validated;
use super::read_budget::{COLLECTION_READ_WEIGHT, READS_AT_ONCE, ReadBudget, set_allowances};
use super::reservation::{Reservation, reserved_bytes};
use super::rounds::Rounds;
use super::waits::{Times, Waits};
use super::{combine, large_write_limiter, leased, oversized, uncertain_time};
use crate::coordinator::caller::CallerState;
use crate::coordinator::interest::writes::BatchWrites;
use crate::coordinator::read_leases::ReadLeases;
use crate::coordinator::{Caller, Coordinator};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::runtime::memory_budget::policy::Lane;
use crate::storage::commit::paged::deltas::IndexState;
use futures_util::future::BoxFuture;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// What this node knows about a batch and its caller.
#[derive(Clone, Copy, Debug, Default)]
struct Facts {
    /// Whether the batch has backup reads, and the caller has a snapshot for them.
    pub reads_snapshot: bool,
    /// Whether the caller's reads count against a memory budget.
    pub has_budget: bool,
    pub in_transaction: bool,
    pub is_single_node: bool,
}

/// How a batch whose reads cannot share one round is split into simpler ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Split {
    /// Its backup reads go to the caller's snapshot.
    Backup,
    /// It reads several keys [atomically](super::read::validated), in a cluster and outside a transaction.
    Validated,
    /// It has more reads than a client may have in flight, and runs one [slice](first_slice) at a time.
    Sliced,
}

/// The first split that applies.
#[inline]
fn split(operations: &[Operation], facts: Facts) -> Option<Split> {
    if facts.reads_snapshot {
        return Some(Split::Backup);
    }
    if !facts.in_transaction && operations.iter().any(|operation| operation.local.joint.is_some()) {
        // A single node runs a joint batch in one step, and checks the read budget before each read.
        return (!facts.is_single_node).then_some(Split::Validated);
    }
    let may_be_long = facts.has_budget && operations.len() * COLLECTION_READ_WEIGHT > READS_AT_ONCE;
    (may_be_long && first_slice(operations) < operations.len()).then_some(Split::Sliced)
}

/// How many of the operations may be in flight together.
fn first_slice(operations: &[Operation]) -> usize {
    let mut reads = 0;
    let is_beyond = |operation: &Operation| {
        reads += match operation.kind {
            OperationKind::Get | OperationKind::Query(_) => COLLECTION_READ_WEIGHT,
            _ => usize::from(operation.kind.is_read()),
        };
        reads > READS_AT_ONCE
    };
    operations.iter().position(is_beyond).unwrap_or(operations.len())
}

impl Coordinator {
    /// Runs a batch for a caller without a read budget.
    pub async fn run(self: &Arc<Self>, operations: Vec<Operation>, state: &CallerState) -> Vec<Outcome> {
        self.run_batch(operations, Caller { state: Some(state), ..Caller::default() }, Instant::now()).await.0
    }

    /// Like [`Coordinator::run`], but also returns the batch's times. Reads that exceed the read budget are
    /// [deferred](Outcome::Deferred).
    pub async fn run_timed(
        self: &Arc<Self>,
        mut operations: Vec<Operation>,
        state: &CallerState,
        read_budget: &Arc<ReadBudget>,
    ) -> (Vec<Outcome>, Times) {
        let caller = Caller { state: Some(state), read_budget: Some(read_budget), ..Caller::default() };
        let mut _round = None;
        if operations.len() == 1
            && state.writer() == 0
            && caller.transaction().is_none()
            // A write that waited for a group would skip the check of the time that it has used.
            && self.replica.clock.time.is_certain()
            && let Some(operation) = operations.pop_if(|operation| combine::is_combinable(self, operation))
        {
            match self.busy_keys.join(self, operation) {
                Ok(member) => return member.ran(state).await,
                Err((operation, round)) => {
                    operations.push(operation);
                    _round = Some(round);
                }
            }
        }
        self.run_batch(operations, caller, Instant::now()).await
    }

    /// Answers the backup reads from the caller's snapshot, and runs the other operations as usual.
    async fn run_with_backup_reads(
        self: &Arc<Self>,
        operations: Vec<Operation>,
        caller: Caller<'_>,
    ) -> (Vec<Outcome>, Times) {
        let (snapshot, read_budget) = caller.snapshot().zip(caller.read_budget).expect("the split requires both");
        let (positions, reads, others) =
            separate(operations.iter().map(Operation::is_backup_read).collect(), operations);
        let (others, times) = self.run_part(others, caller).await;
        let reads = Answered(positions.into_iter().zip(snapshot.read(reads, read_budget).await).collect());
        (reads.insert_into(others), Times { ended: Instant::now(), ..times })
    }

    /// Writes the very large collections, and then runs the operations on other keys.
    async fn run_with_chunks(
        self: &Arc<Self>,
        operations: Vec<Operation>,
        caller: Caller<'_>,
    ) -> (Vec<Outcome>, Times) {
        let are_locked = locked_for_size(&operations, needs_chunks);
        if caller.transaction().is_some() || are_locked.iter().all(|is_locked| *is_locked == are_locked[0]) {
            return chunked_write::run(self, operations, caller).await;
        }
        let (positions, locked, others) = separate(are_locked, operations);
        let (written, times) = chunked_write::run(self, locked, caller).await;
        let (others, more) = self.run_part(others, caller).await;
        (Answered(positions.into_iter().zip(written).collect()).insert_into(others), times.and(more))
    }

    /// Takes the operations on keys with a heavy one out of a batch, unless they cannot run as a transaction.
    async fn run_heavy(self: &Arc<Self>, operations: &mut Vec<Operation>, caller: Caller<'_>) -> (Answered, Waits) {
        let are_locked = locked_for_size(operations, |one| self.replica.is_heavy(&one.key, &one.kind));
        let (positions, locked, others) = separate(are_locked, std::mem::take(operations));
        let is_sequence = |one: &Operation| matches!(one.kind, OperationKind::Sequence(_));
        // A transaction cannot run sequences, so their steps have to be sent again separately.
        let (raced, sequences, locked) = separate(locked.iter().map(is_sequence).collect(), locked);
        self.stats.heavy_batches.add((!locked.is_empty()).into());
        match if locked.is_empty() { Ok(Default::default()) } else { heavy::run(self, locked, caller).await } {
            Ok((outcomes, waits)) => {
                *operations = others;
                let outcomes = merge(raced.into_iter().map(|at| (at, Outcome::Raced)), outcomes);
                (Answered(positions.into_iter().zip(outcomes).collect()), waits)
            }
            Err(locked) => {
                *operations = merge(positions.into_iter().zip(merge(raced.into_iter().zip(sequences), locked)), others);
                Default::default()
            }
        }
    }

    /// Refuses the operations that depend on the time, and runs the others as usual.
    async fn run_at_uncertain_time(
        self: &Arc<Self>,
        mut operations: Vec<Operation>,
        caller: Caller<'_>,
    ) -> (Vec<Outcome>, Times) {
        operations.iter_mut().for_each(|operation| operation.local.is_time_checked = true);
        let mut refusals = uncertain_time::refusals(self, &operations, caller).await.into_iter();
        let refused = Answered::take(&mut operations, |_| refusals.next().flatten());
        let (outcomes, times) = self.run_part(operations, caller).await;
        (refused.insert_into(outcomes), times)
    }

    /// Runs one slice at a time, in order. Replicas respond to every read that they receive, so the read budget can
    /// stop a batch only between two slices.
    async fn run_in_slices(self: &Arc<Self>, operations: Vec<Operation>, caller: Caller<'_>) -> (Vec<Outcome>, Times) {
        let mut times = Times::at(Instant::now());
        let mut outcomes = Vec::with_capacity(operations.len());
        let mut rest = operations.into_iter();
        while !rest.as_slice().is_empty() {
            let count = first_slice(rest.as_slice());
            let (more, slice) = self.run_part(rest.by_ref().take(count).collect(), caller).await;
            let begun = if outcomes.is_empty() { slice.begun } else { times.begun };
            times = Times { begun, ended: slice.ended, waits: times.waits.and(slice.waits) };
            outcomes.extend(more);
        }
        (outcomes, times)
    }

    /// Runs reads for a command that the scheduler cannot restart: waits for memory itself, and repeats those that were
    /// deferred.
    pub async fn read_within(
        self: &Arc<Self>,
        reads: Vec<Operation>,
        state: &CallerState,
        read_budget: &Arc<ReadBudget>,
    ) -> Vec<Outcome> {
        let mut outcomes = vec![Outcome::Failed(Failure::NoMemory); reads.len()];
        let (mut left, mut made_progress): (Vec<usize>, bool) = ((0..reads.len()).collect(), true);
        while !left.is_empty() && (!read_budget.is_over() || read_budget.widen(made_progress).await) {
            let asked = std::mem::take(&mut left);
            let operations = asked.iter().map(|place| reads[*place].clone()).collect();
            for (place, outcome) in asked.iter().zip(self.run_timed(operations, state, read_budget).await.0) {
                match outcome {
                    Outcome::Deferred => left.push(*place),
                    outcome => outcomes[*place] = outcome,
                }
            }
            made_progress = left.len() < asked.len();
        }
        outcomes
    }

    /// Runs a batch by itself, for a caller that has just read the clock.
    pub async fn run_batch(
        self: &Arc<Self>,
        mut operations: Vec<Operation>,
        caller: Caller<'_>,
        now: Instant,
    ) -> (Vec<Outcome>, Times) {
        if !self.replica.clock.time.is_certain() && operations.iter().any(|one| !one.local.is_time_checked) {
            return Box::pin(self.run_at_uncertain_time(operations, caller)).await;
        }
        let oversized = match operations.iter().any(oversized::may_be_oversized) {
            true => Answered::take(&mut operations, |operation| oversized::outcome(&self.glance(), operation)),
            false => Answered::default(),
        };
        let (outcomes, times) = match self.split(&operations, caller) {
            Some(Split::Backup) => {
                self.stats.backup_batches.add(1);
                Box::pin(self.run_with_backup_reads(operations, caller)).await
            }
            Some(Split::Validated) => {
                self.stats.validated_batches.add(1);
                Box::pin(validated::run(self, operations, caller)).await
            }
            Some(Split::Sliced) => {
                self.stats.sliced_batches.add(1);
                Box::pin(self.run_in_slices(operations, caller)).await
            }
            None if operations.iter().any(needs_chunks) => {
                self.stats.chunked_batches.add(1);
                Box::pin(self.run_with_chunks(operations, caller)).await
            }
            None => self.run_whole(operations, caller, now).await,
        };
        (oversized.insert_into(outcomes), times)
    }

    /// Runs a batch that was formed from another one. The future is boxed because it is recursive.
    pub(in crate::coordinator) fn run_part<'a>(
        self: &'a Arc<Self>,
        operations: Vec<Operation>,
        caller: Caller<'a>,
    ) -> BoxFuture<'a, (Vec<Outcome>, Times)> {
        Box::pin(self.run_batch(operations, caller, Instant::now()))
    }

    #[inline]
    fn split(&self, operations: &[Operation], caller: Caller<'_>) -> Option<Split> {
        let (in_transaction, has_budget) = (caller.transaction().is_some(), caller.read_budget.is_some());
        let reads_snapshot =
            has_budget && operations.iter().any(Operation::is_backup_read) && caller.snapshot().is_some();
        split(operations, Facts { reads_snapshot, has_budget, in_transaction, is_single_node: self.is_single_node() })
    }

    pub(super) fn is_heavy(&self, operations: &[Operation]) -> bool {
        operations.iter().any(|operation| self.replica.is_heavy(&operation.key, &operation.kind))
    }

    /// Locks the keys of a batch in the caller's transaction, if there is one.
    pub(super) async fn lock_keys(
        self: &Arc<Self>,
        operations: &[Operation],
        caller: Caller<'_>,
    ) -> Result<(), Failure> {
        match caller.transaction() {
            Some(open) => open.prepare(self, operations).await,
            None => Ok(()),
        }
    }

    /// Runs a client's batch that needs no splitting.
    async fn run_whole(
        self: &Arc<Self>,
        operations: Vec<Operation>,
        caller: Caller<'_>,
        now: Instant,
    ) -> (Vec<Outcome>, Times) {
        let transaction = caller.transaction();
        if transaction.is_some()
            && let Err(failure) = Box::pin(self.lock_keys(&operations, caller)).await
        {
            return (vec![Outcome::Failed(failure); operations.len()], Times::at(now));
        }
        let reserved = match Reservation::reserve(self, &operations, caller, transaction.is_some()).await {
            Ok(reserved) => reserved,
            Err(failure) => {
                let ended = Instant::now();
                let waits = Waits { turn_us: (ended - now).as_micros() as u64, ..Waits::default() };
                return (vec![Outcome::Failed(failure); operations.len()], Times { begun: now, ended, waits });
            }
        };
        let begun = if reserved.has_waited { Instant::now() } else { now };
        let writes = BatchWrites::of(&self.interests, &operations, caller.state, transaction.as_deref());
        let (outcomes, waits) = self.execute(operations, caller, (Forwarding::Once, begun + reserved.allowed)).await;
        if let Some(writes) = writes {
            writes.end(&outcomes);
        }
        let ended = Instant::now();
        let took = ended - begun;
        reserved.release(took);
        if caller.state.is_some_and(|state| !state.is_background()) {
            self.replica.throttle.observe(took);
        }
        let turn_us = if begun > now { (begun - now).as_micros() as u64 } else { 0 };
        (outcomes, Times { begun, ended, waits: Waits { turn_us, ..waits } })
    }

    /// Fills in what forwarded operations do not carry, and counts them.
    pub(in crate::coordinator) fn receive(&self, operations: &mut [Operation]) {
        (0..).zip(&mut *operations).for_each(|(at, operation)| operation.local.position = at);
        let requests =
            operations.iter_mut().flat_map(Operation::steps_mut).flat_map(|operation| operation.kind.requests());
        requests.for_each(|request| self.replica.find_access_pattern(request));
        self.stats.forwarded_in.fetch_add(operations.len() as u64, Ordering::Relaxed);
    }

    /// Runs operations that this node has [received](Coordinator::receive).
    pub(in crate::coordinator) async fn run_here(
        self: &Arc<Self>,
        operations: Vec<Operation>,
        caller: Caller<'_>,
    ) -> Vec<Outcome> {
        let holder = self.memory.holder(Lane::Forwarded);
        let written = reserved_bytes(self, &operations);
        // Waiting here could deadlock with other forwarded batches, so the sender waits instead.
        if large_write_limiter::is_large(written) && !holder.try_reserve_with_overdraft(written as u64) {
            return vec![Outcome::Failed(Failure::Deferred); operations.len()];
        }
        let is_read: SmallVec<[bool; 16]> = operations.iter().map(|operation| operation.kind.is_read()).collect();
        let read_budget = ReadBudget::new(holder);
        let caller = Caller { read_budget: Some(&read_budget), ..caller };
        let deadline = Instant::now() + self.peers.time_for(written);
        let (mut outcomes, _) = self.execute(operations, caller, (Forwarding::Never, deadline)).await;
        read_budget.holder.give_back();
        // Any node can repeat a deferred read, but a deferred write has to be sent to this node again.
        for (outcome, is_read) in outcomes.iter_mut().zip(is_read) {
            if matches!(outcome, Outcome::Deferred) && !is_read {
                *outcome = Outcome::Failed(Failure::Deferred);
            }
        }
        outcomes
    }

    /// Loads the keys of a batch, and runs it.
    async fn execute(
        self: &Arc<Self>,
        mut operations: Vec<Operation>,
        caller: Caller<'_>,
        (forwarding, mut deadline): (Forwarding, Instant),
    ) -> (Vec<Outcome>, Waits) {
        caller.read_budget.inspect(|read_budget| set_allowances(&mut operations, read_budget));
        if let Some(reading) = self.replica.fetch_ahead(operations.iter().map(|operation| &operation.key)) {
            let _ = reading.await;
        }
        if operations.iter().any(|operation| self.needs_loading(operation)) {
            // Another home node may take as long to load its own indexes.
            deadline += 2 * Box::pin(self.load_indexes(&operations)).await;
        }
        let (mut heavy, mut waited) = (Answered::default(), Waits::default());
        if let Some(open) = caller.transaction() {
            return (Box::pin(open.run(self, &operations, caller.read_budget)).await, Waits::default());
        }
        // Only a loaded index shows how many members an operation touches.
        if !caller.holds_locks() && self.is_heavy(&operations) {
            let begun = Instant::now();
            (heavy, waited) = Box::pin(self.run_heavy(&mut operations, caller)).await;
            deadline += begun.elapsed();
        }
        let (leases, is_final) =
            (&self.participant.read_leases, forwarding == Forwarding::Once || caller.is_leased_read);
        let (databases, mut alone, mut unconfirmed) = (leases.databases(&self.glance()), Answered::default(), None);
        if databases != 0 && is_final {
            let mut outcomes = leased::read_here(self, &operations, caller);
            if outcomes.iter().all(Option::is_some) {
                return (heavy.insert_into(outcomes.into_iter().flatten().collect()), waited);
            }
            if forwarding == Forwarding::Once && operations.iter().any(|operation| operation.kind.is_read()) {
                let begun = Instant::now();
                Box::pin(leased::ask_homes(self, &operations, &mut outcomes, caller)).await;
                waited = waited.and(Waits::for_peers(begun, None));
                deadline += begun.elapsed();
            }
            let mut outcomes = outcomes.into_iter();
            alone = Answered::take(&mut operations, |_| outcomes.next().flatten());
            leased::count_misses(self, &operations);
            let keys =
                operations.iter().filter(|operation| !operation.is_backup_read()).map(|operation| &operation.key);
            let writes = operations.iter().any(|operation| !operation.kind.is_read());
            unconfirmed = Some((ReadLeases::leaves(databases, keys), writes)).filter(|(leaves, _)| !leaves.is_empty());
        }
        let Some(first) = operations.first() else { return (heavy.insert_into(alone.insert_into(Vec::new())), waited) };
        let is_local = {
            let view = self.glance();
            policy(&view, first).n == 1 || reads_locally(first, &view)
        };
        let batch = SmallVec::<[_; 4]>::from_iter(operations.iter().map(|one| (one.key.token(), !one.kind.is_read())));
        let mut rounds = Rounds::new(self, caller, is_local, forwarding, deadline);
        let (mut outcomes, waits) = match rounds.run_round(operations).await {
            (outcomes, not_started, waits) if not_started.is_empty() => (outcomes, waits),
            first => Box::pin(rounds.plan_again(&batch, first)).await,
        };
        rounds.check_resets(&batch, &mut outcomes);
        if let Some((leaves, writes)) = unconfirmed {
            let begun = Instant::now();
            Box::pin(leases.confirm(leaves, writes)).await;
            waited = waited.and(Waits::for_peers(begun, None));
        }
        if leases.granted() & !databases != 0 && is_final {
            // A database has got its first lease while the batch ran.
            Box::pin(leases.revoke(None)).await;
        }
        (heavy.insert_into(alone.insert_into(outcomes)), waits.and(waited))
    }

    pub(in crate::coordinator) fn needs_loading(&self, operation: &Operation) -> bool {
        let has_index = || self.replica.has_index(&operation.key);
        // In a cluster or on a slow disk, it is worth checking whether the record is a paged collection, except for
        // commands that nearly always find a string. Each load would otherwise take its own thread.
        let may_be_long = || has_index() || !self.is_single_node() || self.replica.store().has_slow_reads();
        let uses_index = match &operation.kind {
            kind if kind.overwrites() => has_index() && !self.is_single_node(),
            kind if kind.updates().is_some_and(|requests| requests.iter().any(|request| request.needs_value)) => {
                has_index()
            }
            OperationKind::Edit(edit) => edit.uses_index() && may_be_long(),
            OperationKind::Sequence(_) | OperationKind::Query(_) | OperationKind::Probe => may_be_long(),
            OperationKind::GetString | OperationKind::Increment(_) => has_index(),
            _ => false,
        };
        uses_index && self.replica.index_state(&operation.key) == IndexState::Cold
    }

    /// Loads the indexes of paged collections, and returns how long that took.
    pub(in crate::coordinator) async fn load_indexes(&self, operations: &[Operation]) -> Duration {
        let begun = Instant::now();
        for operation in operations {
            if self.needs_loading(operation) {
                self.replica.load_index(&operation.key).await;
            }
        }
        begun.elapsed()
    }
}

/// The outcomes of operations that were taken out of a batch, with their positions.
#[derive(Default)]
struct Answered(Vec<(usize, Outcome)>);

impl Answered {
    /// Removes the operations for which `answer` has an outcome.
    fn take(operations: &mut Vec<Operation>, mut answer: impl FnMut(&Operation) -> Option<Outcome>) -> Answered {
        let (mut answered, mut positions) = (Vec::new(), 0..);
        operations
            .retain(|operation| positions.next().zip(answer(operation)).map(|known| answered.push(known)).is_none());
        Answered(answered)
    }

    /// Merges these outcomes with those of the remaining operations.
    #[inline]
    fn insert_into(self, others: Vec<Outcome>) -> Vec<Outcome> {
        if self.0.is_empty() { others } else { merge(self.0, others) }
    }
}

/// Splits a batch into the chosen operations, after their positions, and the others.
fn separate(are_chosen: Vec<bool>, operations: Vec<Operation>) -> (Vec<usize>, Vec<Operation>, Vec<Operation>) {
    let mut flags = are_chosen.iter();
    let (chosen, others) = operations.into_iter().partition(|_| flags.next() == Some(&true));
    ((0..are_chosen.len()).filter(|at| are_chosen[*at]).collect(), chosen, others)
}

/// Inserts items at their positions, which are in ascending order.
fn merge<T>(placed: impl IntoIterator<Item = (usize, T)>, others: Vec<T>) -> Vec<T> {
    let (mut all, mut others) = (Vec::new(), others.into_iter());
    for (at, item) in placed {
        all.extend(others.by_ref().take(at - all.len()).chain([item]));
    }
    all.extend(others);
    all
}

#[cfg(test)]
mod tests {
    use super::Split::*;
    use super::*;
    use crate::domain::key::StorageKey;
    use std::num::NonZeroU32;

    #[test]
    fn a_batch_takes_the_first_split_that_applies() {
        let gets = vec![Operation::new(StorageKey::any(0, b"k"), OperationKind::GetString); READS_AT_ONCE + 1];
        let (mut mget, client) = (gets.clone(), Facts { has_budget: true, ..Facts::default() });
        mget.iter_mut().for_each(|get| get.local.joint = Some(NonZeroU32::MIN));
        let rows = [
            (&gets[1..], client, [None; 2]),
            (&gets, client, [Some(Sliced); 2]),
            (&gets, Facts::default(), [None; 2]),
            (&mget, client, [Some(Validated), None]),
            (&mget, Facts { in_transaction: true, ..client }, [Some(Sliced); 2]),
            (&mget, Facts { reads_snapshot: true, ..client }, [Some(Backup); 2]),
        ];
        for (row, (operations, facts, expected)) in rows.into_iter().enumerate() {
            let splits = [false, true].map(|is_single_node| split(operations, Facts { is_single_node, ..facts }));
            assert_eq!(splits, expected, "row {row}");
        }
    }
}
