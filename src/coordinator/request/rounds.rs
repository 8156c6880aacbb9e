//! Runs a batch on the replicas' stores, in rounds, until every operation has an outcome. Most batches need one round.

use super::dispatch::Routes;
use super::fast_path::{self, Written};
use super::in_flight_batch::{InFlightBatch, Started};
use super::large_write_limiter;
use super::op::{Ended, Need};
use super::ordered_write;
use super::placement::{Forwarding, policy, reaches};
use super::waits::Waits;
use crate::coordinator::first_homes::Assignment;
use crate::coordinator::peers::RETRY_PAUSE;
use crate::coordinator::{Caller, Coordinator};
use crate::domain::causality::NodeTag;
use crate::dynamo::first_home::TICK;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use foldhash::HashSet;
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How many times an operation is planned again because its coordinator was unreachable or had no clock lease.
const PLACINGS_MAX: usize = 4;

/// How long a forwarded write waits for memory at its first home.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(60);

/// The longest pause between two attempts of such a write.
const MEMORY_PAUSE_MAX: Duration = Duration::from_millis(500);

/// The state that the rounds of a batch share.
pub struct Rounds<'a> {
    coordinator: &'a Arc<Coordinator>,
    caller: Caller<'a>,
    /// Whether to try the [fast path](fast_path).
    is_local: bool,
    /// With `None`, everything runs here, even if another node is the first home.
    forwarding: Option<Forwarding>,
    deadline: Instant,
    /// The nodes that have refused an operation.
    avoid: SmallVec<[NodeTag; 4]>,
    /// The nodes that have refused a write. A node that has refused only a read is still the first home of its keys.
    not_writing: SmallVec<[NodeTag; 4]>,
    /// Whether the previous round has declined to run an operation on a draft.
    was_declined: bool,
    is_first: bool,
    /// What the operations of the previous round need, by their positions in that round's list of those not started.
    needs: Vec<(usize, Need)>,
    /// When this node asked for the claim that covers the next round.
    claimed: Option<Instant>,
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
        let (avoid, not_writing) = Default::default();
        Rounds {
            coordinator,
            caller,
            is_local,
            forwarding: Some(forwarding),
            deadline,
            avoid,
            not_writing,
            was_declined: false,
            is_first: true,
            needs: Vec::new(),
            claimed: None,
        }
    }

    /// Runs one round. Also returns the operations that have to be planned again, with their positions.
    pub async fn run_round(&mut self, mut operations: Vec<Operation>) -> Written {
        let Rounds { coordinator, caller, .. } = *self;
        let only_reads = operations.iter().all(|operation| operation.kind.is_read());
        if !only_reads {
            self.deadline += coordinator.replica.clock.leased().await;
        }
        if self.is_local {
            let written = match coordinator.admit(&operations, caller).await {
                Ok(_pass) if only_reads => fast_path::read(coordinator, &operations, caller)
                    .map(|outcomes| (outcomes, Vec::new(), Waits::default())),
                Ok(pass) => fast_path::write(coordinator, &operations, caller.acks(), pass).await,
                Err(failure) => Some(refused(&operations, failure)),
            };
            if let Some(written) = written {
                return written;
            }
        }
        if self.is_first
            && self.forwarding == Some(Forwarding::Once)
            && let Some(member) = coordinator.join_shared_batch(&mut operations, caller)
        {
            match member.ended(coordinator, caller).await {
                Ok((ended, waits)) => return self.collect([ended], waits),
                Err(operation) => operations.push(operation),
            }
            if only_reads {
                self.deadline = self.deadline.max(Instant::now() + coordinator.request_timeout());
            }
        }
        let (forwarding, mut first_homes) = match self.forwarding {
            Some(forwarding) => (
                forwarding,
                coordinator.first_homes.assign(&operations, &self.not_writing, caller.holds_locks, self.deadline).await,
            ),
            None => (Forwarding::Never, Assignment::default()),
        };
        // A forwarded operation waits at its first home.
        let pass = match coordinator.try_admit(first_homes.running_here(&operations), caller) {
            Some(pass) => pass,
            None => {
                let (since, generation) = (Instant::now(), first_homes.turn.take().map(|turn| turn.generation));
                let admitted =
                    Box::pin(coordinator.wait_for_admission(first_homes.running_here(&operations).collect())).await;
                self.deadline += since.elapsed();
                first_homes.turn = generation.and_then(|generation| coordinator.first_homes.resume(generation));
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
        let may_draft = !std::mem::take(&mut self.was_declined)
            && !caller.holds_locks
            && (first_homes.turn.is_some() || !coordinator.locks.drafts.is_empty())
            && coordinator.can_draft(&operations);
        // An old claim does not show that the origin is still waiting.
        let is_claimed = self.claimed.take().is_some_and(|asked| asked.elapsed() < coordinator.request_timeout());
        let routes = Routes {
            may_draft,
            may_lock: !caller.holds_locks,
            needs_records: caller.ticket.is_some() && !is_claimed,
            is_shared: false,
        };
        let started = InFlightBatch::start(
            coordinator,
            operations,
            &caller,
            forwarding,
            self.deadline,
            (first_homes, &self.avoid),
            routes,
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
        self.collect(all_ended, waits)
    }

    /// Separates the outcomes from the operations that have not started, and records why they have not.
    pub fn collect(&mut self, all_ended: impl IntoIterator<Item = Ended>, waits: Waits) -> Written {
        let all_ended = all_ended.into_iter();
        let mut outcomes = Vec::with_capacity(all_ended.size_hint().0);
        let mut not_started = Vec::new();
        for (at, ended) in all_ended.enumerate() {
            outcomes.push(match ended {
                Ended::Outcome(outcome) => outcome,
                Ended::NotStarted(operation, node) => {
                    if !self.avoid.contains(&node) {
                        self.avoid.push(node);
                    }
                    let is_refused_write = !operation.kind.is_read() && !self.not_writing.contains(&node);
                    self.not_writing.extend(is_refused_write.then_some(node));
                    // Finding out that a write has not run, or that a disk has stalled, may have used up the time.
                    let first_homes = &self.coordinator.first_homes;
                    // So may a read at a node that answers probes, but cannot reach the other replicas.
                    let others_suffice = || {
                        let view = self.coordinator.glance();
                        reaches(&view, &operation.key, policy(&view, &operation), &self.avoid)
                    };
                    if is_refused_write
                        || (operation.kind.is_read() && others_suffice())
                        || first_homes.is_replaceable(node, &first_homes.absent_for([&operation.key]))
                    {
                        self.deadline = self.deadline.max(Instant::now() + self.coordinator.request_timeout());
                    }
                    not_started.push((at, *operation));
                    Outcome::Failed(Failure::ForwardLost)
                }
                Ended::Postponed(operation, failure) => {
                    not_started.push((at, *operation));
                    Outcome::Failed(failure)
                }
                // The write gets one more chance of a draft. If the leases keep changing, a transaction needs none.
                Ended::Unassigned(operation) if self.is_first => {
                    not_started.push((at, *operation));
                    Outcome::Failed(Failure::Busy)
                }
                Ended::Declined(operation) | Ended::Unassigned(operation) => {
                    self.was_declined = true;
                    self.caller.read_budget.inspect(|read_budget| read_budget.claim_again());
                    not_started.push((at, *operation));
                    Outcome::Failed(Failure::Busy)
                }
                // The origin can try a node that is better connected.
                Ended::Needs(_, Need::Contact) if self.forwarding == Some(Forwarding::Never) => {
                    Outcome::Failed(Failure::NotHome)
                }
                Ended::Needs(operation, need) => {
                    self.needs.push((not_started.len(), need));
                    not_started.push((at, *operation));
                    Outcome::Failed(if need == Need::Contact { Failure::ValueUnknown } else { Failure::Busy })
                }
                Ended::Unleased(operation) => {
                    not_started.push((at, *operation));
                    Outcome::Failed(Failure::ClockSpent)
                }
            });
        }
        (outcomes, not_started, waits)
    }

    /// Provides what the previous round has asked for. Returns whether any operation is left for another round.
    async fn meet_needs(
        &mut self,
        not_started: &mut Vec<(usize, Operation)>,
        outcomes: &mut [Outcome],
        started: Instant,
    ) -> bool {
        let (coordinator, needs) = (self.coordinator, std::mem::take(&mut self.needs));
        if needs.is_empty() {
            return !not_started.is_empty();
        }
        let (since, mut isolated, mut waiting) = (Instant::now(), Vec::new(), HashSet::default());
        for (index, (at, operation)) in std::mem::take(not_started).into_iter().enumerate() {
            let need = needs.binary_search_by_key(&index, |entry| entry.0).map(|found| needs[found].1);
            // A transaction must not overtake an earlier operation on its key.
            if need == Ok(Need::Transaction) && !waiting.contains(&operation.key.token()) {
                isolated.push((at, operation));
            } else if need != Ok(Need::Contact) || started.elapsed() < coordinator.peers.partition_wait_max() {
                waiting.insert(operation.key.token());
                not_started.push((at, operation));
            }
        }
        not_started.extend(ordered_write::run(coordinator, isolated, self.caller, outcomes).await);
        not_started.sort_by_key(|(at, _)| *at);
        if needs.iter().any(|(_, need)| *need == Need::Contact) {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        if let Some(ticket) = self.caller.ticket.filter(|_| needs.iter().any(|(_, need)| *need == Need::Claim)) {
            self.claimed = Some(Instant::now());
            if !ticket.claim(&coordinator.peers).await {
                not_started.drain(..).for_each(|(at, _)| outcomes[at] = Outcome::Failed(Failure::NotHome));
            }
        }
        self.deadline += since.elapsed();
        // These operations have been found unfit for a draft, and another attempt would waste the claim.
        self.was_declined = true;
        !not_started.is_empty()
    }

    /// Runs further rounds for the operations that have not started. Each of them has a provisional outcome, which is
    /// returned if the operation never starts.
    pub async fn plan_again(&mut self, (mut outcomes, mut not_started, mut waits): Written) -> (Vec<Outcome>, Waits) {
        let (coordinator, started, mut placings) = (self.coordinator, Instant::now(), 0);
        self.is_first = false;
        while self.meet_needs(&mut not_started, &mut outcomes, started).await {
            let any_has = |cause: Failure| {
                not_started
                    .iter()
                    .any(|(at, _)| matches!(&outcomes[*at], Outcome::Failed(failure) if *failure == cause))
            };
            let (was_refused, lacks_memory) =
                (any_has(Failure::ForwardLost) || any_has(Failure::ClockSpent), any_has(Failure::NoMemory));
            let (places, operations): (Vec<usize>, Vec<Operation>) = not_started.into_iter().unzip();
            if was_refused {
                placings += 1;
                if placings > PLACINGS_MAX || Instant::now() >= self.deadline {
                    break;
                }
                self.forwarding = self.forwarding.filter(|_| placings < PLACINGS_MAX);
            } else if started.elapsed() >= if lacks_memory { MEMORY_WAIT_MAX } else { coordinator.lock_wait_max() } {
                break;
            } else {
                if lacks_memory {
                    tokio::time::sleep((started.elapsed() / 2).clamp(TICK, MEMORY_PAUSE_MAX)).await;
                }
                coordinator.wait_for_drafts(&operations).await;
                self.deadline =
                    Instant::now() + coordinator.peers.time_for(large_write_limiter::written_bytes(&operations));
            }
            let (more, still, waited) = self.run_round(operations).await;
            waits = waits.and(waited);
            for (place, outcome) in places.iter().zip(more) {
                outcomes[*place] = outcome;
            }
            not_started = still.into_iter().map(|(at, operation)| (places[at], operation)).collect();
        }
        (outcomes, waits)
    }
}

/// The result of a round in which no operation started.
fn refused(operations: &[Operation], failure: Failure) -> Written {
    (vec![Outcome::Failed(failure); operations.len()], Vec::new(), Waits::default())
}
