//! Runs a batch: reserves memory and a concurrency slot if it is large, then runs rounds until every operation has an
//! outcome.

use super::acks::AckLog;
use super::chunked_write;
use super::fast_path::{self, Written};
use super::in_flight_batch::{InFlightBatch, Started};
use super::large_write_limiter;
use super::op::Ended;
use super::oversized;
use super::plan::reads_locally;
use super::read_budget::{COLLECTION_READ_WEIGHT, READS_AT_ONCE, ReadBudget, set_allowances};
use super::route::Forwarding;
use super::route::policy;
use super::waits::{Times, Waits};
use crate::coordinator::first_homes::Assignment;
use crate::coordinator::interest::writes::BatchWrites;
use crate::coordinator::{Caller, Coordinator};
use crate::domain::causality::NodeTag;
use crate::dynamo::first_home::TICK;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::peer::outbox::Size;
use crate::runtime::memory_budget::policy::Lane;
use crate::storage::commit::paged::deltas::IndexState;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How many times an operation is planned again because its coordinator was unreachable or had no clock lease.
const PLACINGS_MAX: usize = 4;

/// How long a forwarded write waits for memory at its first home.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(60);

/// The longest pause between two attempts of such a write.
const MEMORY_PAUSE_MAX: Duration = Duration::from_millis(500);

/// The state that the rounds of a batch share.
struct Rounds {
    /// With `None`, everything runs here, even if another node is the first home.
    forwarding: Option<Forwarding>,
    deadline: Instant,
    /// The nodes that have refused an operation.
    avoid: SmallVec<[NodeTag; 4]>,
    /// The nodes that have refused a write. A node that has refused only a read is still the first home of its keys.
    not_writing: SmallVec<[NodeTag; 4]>,
    /// Whether the previous round has declined to run an operation on a draft.
    was_declined: bool,
}

impl Coordinator {
    /// Runs a batch. `acks` records the acknowledgements of the connection's writes, for WAIT.
    pub async fn run(self: &Arc<Self>, operations: Vec<Operation>, acks: &AckLog) -> Vec<Outcome> {
        self.run_from(operations, Caller { acks: Some(acks), ..Caller::default() }, Instant::now()).await.0
    }

    /// Like [`Coordinator::run`], but also returns the batch's times. Reads that exceed the read budget are
    /// [deferred](Outcome::Deferred).
    pub async fn run_timed(
        self: &Arc<Self>,
        mut operations: Vec<Operation>,
        acks: &AckLog,
        read_budget: &Arc<ReadBudget>,
    ) -> (Vec<Outcome>, Times) {
        let caller = Caller { acks: Some(acks), read_budget: Some(read_budget), ..Caller::default() };
        if operations.iter().any(Operation::is_backup_read)
            && let Some(snapshot) = acks.snapshot()
        {
            return Box::pin(self.run_with_backup_reads(&snapshot, operations, caller, read_budget)).await;
        }
        let mut _round = None;
        if operations.len() == 1
            && acks.writer() == 0
            && self.open_transaction(Some(acks)).is_none()
            && let Some(operation) = operations.pop_if(|operation| self.is_combinable(operation))
        {
            match self.join_group(operation) {
                Ok(member) => return member.ran(acks).await,
                Err((operation, round)) => {
                    operations.push(operation);
                    _round = Some(round);
                }
            }
        }
        if operations.iter().any(|operation| operation.local.joint.is_some()) && acks.transaction().is_none() {
            // A single node runs the batch in one step, and checks the read budget before each read.
            if self.is_single_node() {
                return self.run_from(operations, caller, Instant::now()).await;
            }
            return Box::pin(self.run_with_snapshots(operations, caller)).await;
        }
        if operations.len() * COLLECTION_READ_WEIGHT > READS_AT_ONCE && first_slice(&operations) < operations.len() {
            return Box::pin(self.run_in_slices(operations, caller)).await;
        }
        self.run_from(operations, caller, Instant::now()).await
    }

    /// Runs at most [`READS_AT_ONCE`] reads at a time, in order. Replicas respond to every read that they receive, so
    /// the read budget can stop a batch only between two slices.
    pub(in crate::coordinator) async fn run_in_slices(
        self: &Arc<Self>,
        operations: Vec<Operation>,
        caller: Caller<'_>,
    ) -> (Vec<Outcome>, Times) {
        let mut times = Times::at(Instant::now());
        let mut outcomes = Vec::with_capacity(operations.len());
        let mut rest = operations.into_iter();
        while !rest.as_slice().is_empty() {
            let count = first_slice(rest.as_slice());
            let (more, slice) = self.run_from(rest.by_ref().take(count).collect(), caller, Instant::now()).await;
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
        acks: &AckLog,
        read_budget: &Arc<ReadBudget>,
    ) -> Vec<Outcome> {
        let mut outcomes = vec![Outcome::Failed(Failure::NoMemory); reads.len()];
        let (mut left, mut made_progress): (Vec<usize>, bool) = ((0..reads.len()).collect(), true);
        while !left.is_empty() && (!read_budget.is_over() || read_budget.widen(made_progress).await) {
            let asked = std::mem::take(&mut left);
            let operations = asked.iter().map(|place| reads[*place].clone()).collect();
            for (place, outcome) in asked.iter().zip(self.run_timed(operations, acks, read_budget).await.0) {
                match outcome {
                    Outcome::Deferred => left.push(*place),
                    outcome => outcomes[*place] = outcome,
                }
            }
            made_progress = left.len() < asked.len();
        }
        outcomes
    }

    /// Like [`Coordinator::run_timed`], for a caller that has just read the clock.
    pub async fn run_from(
        self: &Arc<Self>,
        mut operations: Vec<Operation>,
        caller: Caller<'_>,
        now: Instant,
    ) -> (Vec<Outcome>, Times) {
        if operations.iter().any(oversized::may_be_oversized) {
            match self.run_others(operations, caller, now).await {
                Ok(ran) => return ran,
                Err(all) => operations = all,
            }
        }
        let transaction = self.open_transaction(caller.acks);
        if let (Some(open), Some(acks)) = (&transaction, caller.acks) {
            match Box::pin(open.prepare(self, &operations)).await {
                Ok(replicas) => replicas.into_iter().for_each(|count| acks.note_ended(count)),
                Err(failure) => return (vec![Outcome::Failed(failure); operations.len()], Times::at(now)),
            }
        }
        let written = large_write_limiter::written_bytes(&operations);
        if large_write_limiter::is_large(written) && operations.iter().any(chunked_write::needs_chunks) {
            return self.run_in_chunks(operations, caller).await;
        }
        let holder = caller
            .read_budget
            .map(|read_budget| &read_budget.holder)
            .filter(|_| large_write_limiter::is_large(written));
        // Reserve memory first, so that a batch never waits for memory while it holds a large-write permit.
        if let Some(holder) = holder
            && (written as u64 > holder.request_bytes_max() || holder.ensure(written as u64).await.is_err())
        {
            let ended = Instant::now();
            let waits = Waits { turn_us: (ended - now).as_micros() as u64, ..Waits::default() };
            return (vec![Outcome::Failed(Failure::NoMemory); operations.len()], Times { begun: now, ended, waits });
        }
        // A transaction takes no permit, because the batches that hold the permits may be waiting for it.
        let turn = if transaction.is_some() { None } else { self.large_writes.take(written).await };
        let mut begun = now;
        if turn.is_some() {
            // The store or a link may have fallen behind while this batch waited.
            self.writable(Size::Long).await;
            begun = Instant::now();
        }
        // A transaction passes the write gate later, when it commits.
        let (mut _write, mut _commit) = (None, None);
        if transaction.is_none() && operations.iter().any(|operation| !operation.kind.is_read()) {
            if self.needs_exclusion(operations.iter()) {
                _commit = Some(self.write_gate.commit().await);
                begun = Instant::now();
            } else if let Some(write) = self.write_gate.try_write() {
                _write = Some(write);
            } else {
                _write = Some(self.write_gate.write().await);
                begun = Instant::now();
            }
        }
        let allowed = self.peers.time_for(written);
        let writes = BatchWrites::of(&self.interests, &operations, caller.acks, transaction.as_deref());
        let (outcomes, waits) = self.run_placed(operations, caller, Forwarding::Once, begun + allowed).await;
        if let Some(writes) = writes {
            writes.end(&outcomes);
        }
        holder.iter().for_each(|holder| holder.give_back());
        let ended = Instant::now();
        let took = ended - begun;
        if !caller.acks.is_some_and(AckLog::is_background) {
            self.replica.throttle.observe(took);
        }
        if let Some(turn) = turn {
            turn.ended(took, allowed);
        }
        let turn_us = if begun > now { (begun - now).as_micros() as u64 } else { 0 };
        (outcomes, Times { begun, ended, waits: Waits { turn_us, ..waits } })
    }

    /// Runs operations that another node forwarded.
    pub(in crate::coordinator) async fn run_here(
        self: &Arc<Self>,
        mut operations: Vec<Operation>,
        holds_locks: bool,
    ) -> Vec<Outcome> {
        let requests =
            operations.iter_mut().flat_map(Operation::steps_mut).flat_map(|operation| operation.kind.requests());
        requests.for_each(|request| self.replica.find_access_pattern(request));
        self.stats.forwarded_in.fetch_add(operations.len() as u64, Ordering::Relaxed);
        let holder = self.memory.holder(Lane::Forwarded);
        let written = large_write_limiter::written_bytes(&operations);
        // Waiting here could deadlock with other forwarded batches, so the sender waits instead.
        let memory = large_write_limiter::is_large(written).then(|| holder.try_overdraw(written as u64));
        if matches!(memory, Some(None)) {
            return vec![Outcome::Failed(Failure::Deferred); operations.len()];
        }
        let is_read: SmallVec<[bool; 16]> = operations.iter().map(|operation| operation.kind.is_read()).collect();
        let read_budget = ReadBudget::new(holder);
        let caller = Caller { read_budget: Some(&read_budget), holds_locks, ..Caller::default() };
        let (mut outcomes, _) =
            self.run_placed(operations, caller, Forwarding::Never, Instant::now() + self.peers.time_for(written)).await;
        // Any node can repeat a deferred read, but a deferred write has to be sent to this node again.
        for (outcome, is_read) in outcomes.iter_mut().zip(is_read) {
            if matches!(outcome, Outcome::Deferred) && !is_read {
                *outcome = Outcome::Failed(Failure::Deferred);
            }
        }
        outcomes
    }

    pub(in crate::coordinator) async fn run_placed(
        self: &Arc<Self>,
        mut operations: Vec<Operation>,
        mut caller: Caller<'_>,
        forwarding: Forwarding,
        mut deadline: Instant,
    ) -> (Vec<Outcome>, Waits) {
        caller.read_budget.inspect(|read_budget| set_allowances(&mut operations, read_budget));
        if let Some(reading) = self.replica.fetch_ahead(operations.iter().map(|operation| &operation.key)) {
            let _ = reading.await;
        }
        if operations.iter().any(|operation| self.needs_loading(operation)) {
            // Another home node may take as long to load its own indexes.
            deadline += 2 * Box::pin(self.load_indexes(&operations)).await;
        }
        if let Some(open) = self.open_transaction(caller.acks) {
            if let Some(outcomes) = Box::pin(open.run(self, &operations, caller.read_budget)).await {
                return (outcomes, Waits::default());
            }
            caller.holds_locks = true;
        }
        if self.is_heavy(&operations, caller) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.run_heavy(operations, caller, (forwarding, deadline)).await {
                Ok(ran) => return ran,
                Err(all) => (operations, deadline) = (all, Instant::now() + remaining),
            }
        }
        if operations.iter().all(|operation| operation.kind.is_read())
            && operations.first().is_none_or(|first| reads_locally(first, &self.glance()))
        {
            let outcomes = match self.admit(&operations, caller).await {
                Ok(_pass) => fast_path::read(self, &operations, caller),
                Err(failure) => Some(refused(&operations, failure).0),
            };
            if let Some(outcomes) = outcomes {
                return (outcomes, Waits::default());
            }
        }
        let mut rounds = Rounds {
            forwarding: Some(forwarding),
            deadline,
            avoid: SmallVec::new(),
            not_writing: SmallVec::new(),
            was_declined: false,
        };
        match self.in_flight(operations, caller, &mut rounds).await {
            (outcomes, unplaced, waits) if unplaced.is_empty() => (outcomes, waits),
            first => Box::pin(self.plan_again(first, caller, rounds)).await,
        }
    }

    /// Runs further rounds for the operations that have not started. Each of them has a provisional outcome, which is
    /// returned if the operation never starts.
    async fn plan_again(
        self: &Arc<Self>,
        (mut outcomes, mut unplaced, mut waits): Written,
        caller: Caller<'_>,
        mut rounds: Rounds,
    ) -> (Vec<Outcome>, Waits) {
        let (started, mut placings) = (Instant::now(), 0);
        while !unplaced.is_empty() {
            let any_has = |cause: Failure| {
                unplaced.iter().any(|(at, _)| matches!(&outcomes[*at], Outcome::Failed(failure) if *failure == cause))
            };
            let (was_refused, lacks_memory) =
                (any_has(Failure::ForwardLost) || any_has(Failure::ClockSpent), any_has(Failure::NoMemory));
            let (places, operations): (Vec<usize>, Vec<Operation>) = unplaced.into_iter().unzip();
            if was_refused {
                placings += 1;
                if placings > PLACINGS_MAX || Instant::now() >= rounds.deadline {
                    break;
                }
                rounds.forwarding = rounds.forwarding.filter(|_| placings < PLACINGS_MAX);
            } else if started.elapsed() >= if lacks_memory { MEMORY_WAIT_MAX } else { self.lock_wait_max() } {
                break;
            } else {
                if lacks_memory {
                    tokio::time::sleep((started.elapsed() / 2).clamp(TICK, MEMORY_PAUSE_MAX)).await;
                }
                self.wait_for_drafts(&operations).await;
                rounds.deadline = Instant::now() + self.peers.time_for(large_write_limiter::written_bytes(&operations));
            }
            let (more, still, waited) = self.in_flight(operations, caller, &mut rounds).await;
            waits = waits.and(waited);
            for (place, outcome) in places.iter().zip(more) {
                outcomes[*place] = outcome;
            }
            unplaced = still.into_iter().map(|(at, operation)| (places[at], operation)).collect();
        }
        (outcomes, waits)
    }

    pub(in crate::coordinator) fn needs_loading(&self, operation: &Operation) -> bool {
        let has_index = || self.replica.has_index(&operation.key);
        // In a cluster, it is worth checking whether the record is a paged collection, except for commands that nearly
        // always find a string.
        let may_be_long = || has_index() || self.glance().nodes.len() > 1;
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

    /// Runs one round. Also returns the operations that have to be planned again, with their positions.
    async fn in_flight(
        self: &Arc<Self>,
        operations: Vec<Operation>,
        caller: Caller<'_>,
        rounds: &mut Rounds,
    ) -> Written {
        self.replica.clock.leased().await;
        if operations.first().is_none_or(|first| policy(&self.glance(), first).n == 1) {
            let written = match self.admit(&operations, caller).await {
                Ok(pass) => fast_path::write(self, &operations, caller.acks, pass).await,
                Err(failure) => Some(refused(&operations, failure)),
            };
            if let Some(written) = written {
                return written;
            }
        }
        let (forwarding, mut first_homes) = match rounds.forwarding {
            Some(forwarding) => {
                (forwarding, self.first_homes.assign(&operations, &rounds.not_writing, rounds.deadline).await)
            }
            None => (Forwarding::Never, Assignment::default()),
        };
        // A forwarded operation waits at its first home.
        let pass = match self.try_admit(first_homes.running_here(&operations), caller) {
            Some(pass) => pass,
            None => {
                let (since, generation) = (Instant::now(), first_homes.turn.take().map(|turn| turn.generation));
                let admitted = Box::pin(self.wait_for_admission(first_homes.running_here(&operations).collect())).await;
                rounds.deadline += since.elapsed();
                first_homes.turn = generation.and_then(|generation| self.first_homes.resume(generation));
                match admitted {
                    Ok(pass) if first_homes.turn.is_some() == generation.is_some() => pass,
                    Ok(_) => {
                        return (
                            refused(&operations, Failure::Busy).0,
                            operations.into_iter().enumerate().collect(),
                            Waits::default(),
                        );
                    }
                    Err(failure) => return refused(&operations, failure),
                }
            }
        };
        // A batch without writes here needs drafts only to read a key that has an open one.
        let may_draft = !std::mem::take(&mut rounds.was_declined)
            && !caller.holds_locks
            && (first_homes.turn.is_some() || !self.locks.drafts.is_empty())
            && self.can_draft(&operations);
        let started = InFlightBatch::start(
            self,
            operations,
            &caller,
            forwarding,
            rounds.deadline,
            (first_homes, &rounds.avoid),
            may_draft,
        );
        drop(pass);
        let (all_ended, waits) = match started {
            Started::Over(ended) => (ended, Waits::default()),
            Started::Going(in_flight) => {
                in_flight.ended().await;
                let ended = in_flight.take();
                caller.acks.inspect(|acks| acks.note(in_flight));
                ended
            }
        };
        let mut outcomes = Vec::with_capacity(all_ended.len());
        let mut unplaced = Vec::new();
        for (at, ended) in all_ended.into_iter().enumerate() {
            outcomes.push(match ended {
                Ended::Outcome(outcome) => outcome,
                Ended::NotStarted(operation, node) => {
                    if !rounds.avoid.contains(&node) {
                        rounds.avoid.push(node);
                    }
                    if !operation.kind.is_read() && !rounds.not_writing.contains(&node) {
                        rounds.not_writing.push(node);
                    }
                    unplaced.push((at, *operation));
                    Outcome::Failed(Failure::ForwardLost)
                }
                Ended::Postponed(operation, failure) => {
                    unplaced.push((at, *operation));
                    Outcome::Failed(failure)
                }
                Ended::Declined(operation) => {
                    rounds.was_declined = true;
                    caller.read_budget.inspect(|read_budget| read_budget.claim_again());
                    unplaced.push((at, *operation));
                    Outcome::Failed(Failure::Busy)
                }
                Ended::Unleased(operation) => {
                    unplaced.push((at, *operation));
                    Outcome::Failed(Failure::ClockSpent)
                }
            });
        }
        (outcomes, unplaced, waits)
    }
}

/// The result of a round in which no operation started.
fn refused(operations: &[Operation], failure: Failure) -> Written {
    (vec![Outcome::Failed(failure); operations.len()], Vec::new(), Waits::default())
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
