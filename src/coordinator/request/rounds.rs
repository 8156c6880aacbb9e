//! Runs a batch on the replicas' stores, in rounds, until every operation has an outcome. Most batches need one round.
//! [`Attempts`] decides about the further ones.

use super::dispatch::Routes;
use super::in_flight_batch::{InFlightBatch, Started};
use super::large_write_limiter;
use super::locked::ordered_write;
use super::op::Ended;
use super::placement::{Forwarding, fastest_other_home, policy, reaches};
use super::waits::Waits;
use crate::coordinator::first_homes::Assignment;
use crate::coordinator::peers::RETRY_PAUSE;
use crate::coordinator::transaction::locks::Pass;
use crate::coordinator::{Caller, CallerState, Coordinator};
use crate::domain::causality::NodeTag;
use crate::domain::key::Token;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::dynamo::plain_write::attempts::{Access, Attempts, Delay, Event, NextRound, Stage};
use crate::membership::resets::ResetDigest;
use crate::storage::commit::unsynced::UnsyncedReads;
use foldhash::HashSet;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// The outcomes in order, the operations to try again with their positions and stages, and the time spent waiting.
pub type Written = (Vec<Outcome>, Vec<(usize, Operation, Stage)>, Waits);

/// The state that the rounds of a batch share.
pub struct Rounds<'a> {
    coordinator: &'a Arc<Coordinator>,
    caller: Caller<'a>,
    /// Whether this node may be able to decide the operations [alone](super::direct::local).
    is_local: bool,
    forwarding: Forwarding,
    attempts: Attempts<Instant>,
    /// The flushes and swaps that this node knew when the batch began.
    known_resets: ResetDigest,
    /// The keys of the writes that run again after [`Event::Unlogged`].
    unlogged: Vec<Token>,
}

impl<'a> Rounds<'a> {
    /// Prepares the first round.
    pub fn new(
        coordinator: &'a Arc<Coordinator>,
        caller: Caller<'a>,
        is_local: bool,
        forwarding: Forwarding,
        deadline: Instant,
    ) -> Rounds<'a> {
        let attempts = Attempts::new(deadline, forwarding == Forwarding::Never);
        let known_resets = coordinator.membership().resets.digest();
        Rounds { coordinator, caller, is_local, forwarding, attempts, known_resets, unlogged: Vec::new() }
    }

    /// Runs one round. Also returns the operations that have to be planned again, with their positions.
    pub async fn run_round(&mut self, mut operations: Vec<Operation>) -> Written {
        let Rounds { coordinator, caller, .. } = *self;
        let only_reads = operations.iter().all(|operation| operation.kind.is_read());
        if !only_reads {
            self.attempts.allow(Delay::Waited(coordinator.replica.clock.leased().await));
        }
        if self.is_local {
            let written = match coordinator.admit(&operations, caller).await {
                Ok(pass) => self.run_locally(&operations, pass).await,
                Err(failure) => Some(refused(&operations, failure)),
            };
            if let Some(written) = written {
                return written;
            }
        }
        if self.attempts.is_first_round()
            && self.forwarding == Forwarding::Once
            && let Some(member) = coordinator.join_shared_batch(&mut operations, caller)
        {
            match member.ended(caller).await {
                Ok((ended, waits)) => return self.collect([ended], waits),
                Err(operation) => operations.push(operation),
            }
            if only_reads {
                self.attempts.allow(Delay::Restarted(Instant::now(), coordinator.request_timeout()));
            }
        }
        let (not_writing, deadline) = (&self.attempts.not_writing, self.attempts.deadline());
        let (forwarding, mut first_homes) = match self.attempts.may_forward() {
            true => (
                self.forwarding,
                coordinator.first_homes.assign(&operations, not_writing, caller.holds_locks(), deadline).await,
            ),
            false => (Forwarding::Never, Assignment::default()),
        };
        let (may_leave, is_stalled) = (forwarding == Forwarding::Once, coordinator.replica.is_stalled());
        if may_leave && is_stalled {
            self.forward_locked_reads(&operations, &mut first_homes);
        }
        // A forwarded operation waits at its first home.
        let pass = match coordinator.try_admit(first_homes.running_here(&operations), caller) {
            Some(pass) => pass,
            None => {
                let (since, generation) = (Instant::now(), first_homes.turn.take().map(|turn| turn.generation));
                let admission = coordinator.wait_for_admission(first_homes.running_here(&operations).collect());
                let admitted = tokio::select! {
                    biased;
                    admitted = Box::pin(admission) => admitted.map(Some),
                    () = Box::pin(disk_stalls(coordinator)), if may_leave && !is_stalled => Ok(None),
                };
                self.attempts.allow(Delay::Waited(since.elapsed()));
                caller.note_waits(Waits::for_locks(since));
                first_homes.turn = generation.and_then(|generation| coordinator.first_homes.resume(generation));
                match admitted {
                    Ok(Some(pass)) if first_homes.turn.is_some() == generation.is_some() => pass,
                    Ok(_) => {
                        let postpone = |one| Ended::Again(Box::new(one), Event::Postponed(Failure::Busy));
                        return self.collect(operations.into_iter().map(postpone), Waits::default());
                    }
                    Err(failure) => return refused(&operations, failure),
                }
            }
        };
        // A batch without writes here needs drafts only to read a key that has an open one.
        let may_draft = self.attempts.may_draft()
            && !caller.holds_locks()
            && (first_homes.turn.is_some() || !coordinator.locks.drafts.is_empty())
            && coordinator.can_draft(&[]);
        let is_claimed =
            !self.attempts.is_first_round() && self.attempts.is_claimed(Instant::now(), coordinator.peers.limits());
        let routes = Routes {
            may_draft,
            may_lock: !caller.holds_locks(),
            keeps_expired: caller.holds_locks() || caller.state.is_some_and(CallerState::is_background),
            needs_records: caller.ticket.is_some() && !is_claimed,
            is_shared: false,
        };
        let mut unsynced = UnsyncedReads::default();
        let started = InFlightBatch::start(
            coordinator,
            operations,
            &caller,
            forwarding,
            self.attempts.deadline(),
            (first_homes, &self.attempts.avoid),
            (routes, &mut unsynced),
        );
        drop(pass);
        let (all_ended, waits) = match started {
            Started::Over(ended) => (ended, Waits::default()),
            Started::Going(in_flight) => {
                in_flight.ended().await;
                let ended = in_flight.take();
                caller.acks().filter(|_| !only_reads).inspect(|acks| acks.note(in_flight));
                ended
            }
        };
        let mut written = self.collect(all_ended, waits);
        if let Err(error) = unsynced.synced().await {
            fail_shown(&mut written.0, &error.into());
        }
        written
    }

    /// Runs a round without other nodes, up to the first operation that has to be repeated. Returns `None` if none has run.
    async fn run_locally(&self, operations: &[Operation], pass: Pass<'_>) -> Option<Written> {
        let mut outcomes = Vec::with_capacity(operations.len());
        let uncommitted = self.coordinator.run_locally(operations, self.caller, &mut |outcome| {
            let has_run = match outcome {
                Outcome::Raced => !operations[outcomes.len()].kind.is_read(),
                _ => !matches!(outcome, Outcome::Failed(Failure::ClockSpent)),
            };
            has_run.then(|| outcomes.push(outcome)).is_some()
        });
        drop(pass);
        let waits = uncommitted.filter(|_| !outcomes.is_empty())?.commit(self.coordinator, self.caller).await;
        if let Err(failure) = &waits {
            for (_, outcome) in operations.iter().zip(&mut outcomes).filter(|(one, _)| !one.kind.is_read()) {
                if matches!(outcome, Outcome::Written(_) | Outcome::Counted(_) | Outcome::Edited(_)) {
                    *outcome = Outcome::Failed(failure.clone());
                }
            }
            fail_shown(&mut outcomes, failure);
        }
        let left = (outcomes.len()..operations.len()).map(|at| (at, operations[at].clone(), Stage::Leasing)).collect();
        outcomes.resize(operations.len(), Outcome::Failed(Failure::ClockSpent));
        Some((outcomes, left, waits.unwrap_or_default()))
    }

    /// A stalled disk keeps this node from ending the transactions that it has voted on, so the other home nodes answer
    /// for their keys.
    fn forward_locked_reads(&self, operations: &[Operation], assignment: &mut Assignment) {
        let view = self.coordinator.glance();
        for read in operations.iter().filter(|one| one.kind.is_read()) {
            if self.coordinator.locks.is_locked(read.key.token())
                && let Some(node) = fastest_other_home(&view, &read.key, policy(&view, read).n, &self.attempts.avoid)
            {
                assignment.add(&read.key, view.node(node).tag);
            }
        }
    }

    /// Separates the outcomes from the operations that have not started. Each of those gets a provisional outcome, which
    /// is returned if it never starts.
    pub fn collect(&mut self, all_ended: impl IntoIterator<Item = Ended>, waits: Waits) -> Written {
        let all_ended = all_ended.into_iter();
        let (mut outcomes, mut not_started) = (Vec::with_capacity(all_ended.size_hint().0), Vec::new());
        for (at, ended) in all_ended.enumerate() {
            let (event, operation) = match ended {
                Ended::Outcome(outcome) => {
                    outcomes.push(outcome);
                    continue;
                }
                Ended::NotStarted(read, node) if read.kind.is_read() => {
                    (Event::ReadRefused(node, self.can_do_without(node, &read)), read)
                }
                Ended::NotStarted(write, node) => (Event::WriteRefused(node), write),
                Ended::Again(operation, event) => (event, operation),
            };
            if event == Event::Unlogged && !operation.kind.is_read() {
                self.unlogged.push(operation.key.token());
            }
            if matches!(event, Event::Declined | Event::Unassigned | Event::Unlogged) {
                self.caller.read_budget.inspect(|read_budget| read_budget.claim_again());
            }
            let stage = self.step(event);
            outcomes.push(Outcome::Failed(stage.failure()));
            if !matches!(stage, Stage::Done(_)) {
                not_started.push((at, *operation, stage));
            }
        }
        (outcomes, not_started, waits)
    }

    fn step(&mut self, event: Event) -> Stage {
        self.attempts.step(event, Instant::now(), self.coordinator.peers.limits())
    }

    /// Whether the other nodes can answer a read. A node may answer probes, but be unable to reach the other replicas.
    fn can_do_without(&self, node: NodeTag, read: &Operation) -> bool {
        let (view, first_homes) = (self.coordinator.glance(), &self.coordinator.first_homes);
        reaches(&view, &read.key, policy(&view, read), &[&self.attempts.avoid[..], &[node]].concat())
            || first_homes.is_replaceable(node, &first_homes.absent_for([&read.key]))
    }

    /// Does the work of each operation's stage, and removes the operations that this ends.
    async fn advance(&mut self, not_started: &mut Vec<(usize, Operation, Stage)>, outcomes: &mut [Outcome]) {
        let (coordinator, since, mut isolated, mut waiting) =
            (self.coordinator, Instant::now(), Vec::new(), HashSet::default());
        for (at, operation, stage) in std::mem::take(not_started) {
            // A transaction must not overtake an earlier operation on its key.
            if stage == Stage::Locking && !waiting.contains(&operation.key.token()) {
                isolated.push((at, operation));
            } else {
                waiting.insert(operation.key.token());
                not_started.push((at, operation, stage));
            }
        }
        for (at, operation) in ordered_write::run(coordinator, isolated, self.caller, outcomes).await {
            not_started.push((at, operation, self.step(Event::Partitioned)));
        }
        not_started.sort_by_key(|(at, ..)| *at);
        let keys_in =
            |stage: Stage| Vec::from_iter(not_started.iter().filter(|one| one.2 == stage).map(|one| one.1.key.clone()));
        let [connecting, comparing, claiming] = [Stage::Connecting, Stage::Comparing, Stage::Claiming].map(keys_in);
        if !connecting.is_empty() || (!comparing.is_empty() && !self.attempts.is_first_round()) {
            sleep(RETRY_PAUSE).await;
        }
        if !comparing.is_empty() {
            coordinator.participant.compare(&comparing).await;
        }
        if let Some(ticket) = self.caller.ticket.filter(|_| !claiming.is_empty()) {
            let asked = Instant::now();
            if ticket.claim(&coordinator.peers).await {
                self.attempts.claimed(asked);
            } else {
                let failure = self.step(Event::ClaimDenied).failure();
                not_started.drain(..).for_each(|(at, ..)| outcomes[at] = Outcome::Failed(failure.clone()));
            }
        }
        self.attempts.allow(Delay::Waited(since.elapsed()));
    }

    /// Removes the operations that could no longer run in their key's order.
    fn keep_order(&self, batch: &[Access], not_started: &mut Vec<(usize, Operation, Stage)>, outcomes: &mut [Outcome]) {
        if batch.len() > 1 && !not_started.is_empty() {
            let waiting = Vec::from_iter(not_started.iter().map(|(at, ..)| *at));
            let ended = self.attempts.out_of_order(batch, &waiting, outcomes);
            not_started.retain(|(at, ..)| ended.binary_search(at).is_err());
        }
    }

    fn has_missed_reset(&self) -> bool {
        self.forwarding == Forwarding::Once && self.coordinator.membership().resets.digest() != self.known_resets
    }

    /// Fails the operations if this node has learned of a flush or swap meanwhile. That may have been acknowledged before
    /// they began, and they may still have used the old data or the other database.
    #[inline]
    pub fn check_resets(&self, batch: &[Access], outcomes: &mut [Outcome]) {
        if self.has_missed_reset() {
            for ((_, writes), outcome) in batch.iter().zip(outcomes) {
                if outcome.may_show_state() || matches!(outcome, Outcome::Written(_) | Outcome::Counted(_)) {
                    *outcome = Outcome::Failed(Failure::MissedReset { has_run: *writes });
                }
            }
        }
    }

    /// Runs further rounds for the operations that have not started. A `batch` of one operation may be left empty.
    pub async fn plan_again(
        &mut self,
        batch: &[Access],
        (mut outcomes, mut not_started, mut waits): Written,
    ) -> (Vec<Outcome>, Waits) {
        let coordinator = self.coordinator;
        while !not_started.is_empty() {
            if self.has_missed_reset() {
                not_started
                    .iter()
                    .for_each(|(at, ..)| outcomes[*at] = Outcome::Failed(Failure::MissedReset { has_run: false }));
                break;
            }
            self.keep_order(batch, &mut not_started, &mut outcomes);
            self.advance(&mut not_started, &mut outcomes).await;
            self.keep_order(batch, &mut not_started, &mut outcomes);
            let (now, limits) = (Instant::now(), coordinator.peers.limits());
            let next = self.attempts.next_round(not_started.iter().map(|one| &one.2), now, limits);
            if not_started.is_empty() || next == NextRound::Never {
                break;
            }
            let (places, operations): (Vec<usize>, Vec<Operation>) =
                not_started.into_iter().map(|(at, operation, _)| (at, operation)).unzip();
            if let NextRound::After(pause) = next {
                if !pause.is_zero() {
                    sleep(pause).await;
                    waits = waits.and(Waits::for_peers(now, None));
                }
                let since = Instant::now();
                coordinator.wait_for_drafts(&operations).await;
                waits = waits.and(Waits::for_locks(since));
                let time = coordinator.peers.time_for(large_write_limiter::written_bytes(&operations));
                self.attempts.allow(Delay::Restarted(Instant::now(), time));
            }
            let (more, still, waited) = self.run_round(operations).await;
            waits = waits.and(waited);
            for (place, outcome) in places.iter().zip(more) {
                outcomes[*place] = outcome;
            }
            not_started = still.into_iter().map(|(at, operation, stage)| (places[at], operation, stage)).collect();
        }
        self.doubt_unlogged(batch, &mut outcomes);
        (outcomes, waits)
    }

    /// A write that has failed to supersede its own note may still take effect.
    fn doubt_unlogged(&self, batch: &[Access], outcomes: &mut [Outcome]) {
        for (at, outcome) in outcomes.iter_mut().enumerate().filter(|_| !self.unlogged.is_empty()) {
            let has_note = batch.get(at).is_none_or(|(token, writes)| *writes && self.unlogged.contains(token));
            if has_note && matches!(outcome, Outcome::Failed(_)) {
                *outcome = Outcome::Failed(Failure::WriteUnsure { acknowledged: 0, needed: 2 });
            }
        }
    }
}

/// Fails the outcomes that may show a write which has not reached the disk. An edit among them may have taken effect.
fn fail_shown(outcomes: &mut [Outcome], failure: &Failure) {
    for outcome in outcomes.iter_mut().filter(|outcome| outcome.may_show_state()) {
        *outcome = Outcome::Failed(match outcome {
            Outcome::Edited(_) | Outcome::Sequence(_) => Failure::WriteUnsure { acknowledged: 0, needed: 1 },
            _ => failure.clone(),
        });
    }
}

async fn disk_stalls(coordinator: &Coordinator) {
    while !coordinator.replica.is_stalled() {
        sleep(RETRY_PAUSE).await;
    }
}

/// The result of a round in which no operation started.
fn refused(operations: &[Operation], failure: Failure) -> Written {
    (vec![Outcome::Failed(failure); operations.len()], Vec::new(), Waits::default())
}
