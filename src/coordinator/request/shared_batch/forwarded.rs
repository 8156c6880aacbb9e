//! Runs the writes of several connections that another node has forwarded in one frame.
//!
//! They usually finish together. Otherwise this node sends the outcomes that it has in a one-way message. The response
//! repeats them, so the loss of that message costs only time.

use crate::coordinator::ledger::Ticket;
use crate::coordinator::request::large_write_limiter::is_large;
use crate::coordinator::request::op::Ended;
use crate::coordinator::request::placement::Forwarding;
use crate::coordinator::request::read_budget::{ReadBudget, set_allowances};
use crate::coordinator::request::reservation::reserved_bytes;
use crate::coordinator::request::rounds::Rounds;
use crate::coordinator::request::waits::Waits;
use crate::coordinator::{Caller, Coordinator};
use crate::dynamo::ledger::REPLY_BYTES_MAX;
use crate::dynamo::message::forward::EarlyOutcomes;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::runtime::env::poll_once;
use crate::runtime::memory_budget::policy::Lane;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use smallvec::SmallVec;
use std::sync::Arc;
use tokio::time::Instant;

/// A write that has left its batch. It returns its position and its outcome.
type Alone<'a> = BoxFuture<'a, (usize, Option<Outcome>)>;

/// The outcomes of a forward so far.
struct Outcomes {
    all: Vec<Outcome>,
    /// The positions of those that the origin does not have yet.
    unreported: SmallVec<[usize; 16]>,
    missing: usize,
}

impl Outcomes {
    fn set(&mut self, (at, outcome): (usize, Option<Outcome>)) {
        self.all[at] = match outcome {
            // The origin has to send the write to this node again.
            Some(Outcome::Deferred) => Outcome::Failed(Failure::Deferred),
            outcome => outcome.unwrap_or(Outcome::Failed(Failure::ForwardLost)),
        };
        self.unreported.push(at);
        self.missing -= 1;
    }

    fn report(&mut self, coordinator: &Coordinator, ticket: &Ticket) {
        let mut early = EarlyOutcomes { id: ticket.id, positions: Vec::new(), outcomes: Vec::new() };
        for at in self.unreported.drain(..) {
            // The other nodes may know more about a failure that is in doubt.
            let is_final = !matches!(self.all[at], Outcome::Failed(_)) || !ticket.is_in_doubt();
            if is_final && self.all[at].bytes() <= REPLY_BYTES_MAX as u64 {
                early.positions.push(at as u32);
                early.outcomes.push(self.all[at].clone());
            }
        }
        let view = coordinator.glance();
        if !early.positions.is_empty()
            && let Some(link) = view.node_of_tag(ticket.origin).and_then(|node| node.link.as_ref())
        {
            link.tell(early.body());
        }
    }
}

impl Coordinator {
    /// Runs forwarded writes that do not depend on each other.
    pub(in crate::coordinator) async fn run_shared_here(
        self: &Arc<Self>,
        mut operations: Vec<Operation>,
        ticket: &Arc<Ticket>,
    ) -> Vec<Outcome> {
        self.receive(&mut operations);
        let (count, budget) = (operations.len(), ReadBudget::new(self.memory.holder(Lane::Forwarded)));
        let caller = Caller { read_budget: Some(&budget), ticket: Some(ticket), ..Caller::default() };
        set_allowances(&mut operations, &budget);
        if let Some(reading) = self.replica.fetch_ahead(operations.iter().map(|operation| &operation.key)) {
            let _ = reading.await;
        }
        self.replica.clock.leased().await;
        let is_slow = is_large(reserved_bytes(self, &operations))
            || self.is_heavy(&operations)
            || operations.iter().any(|operation| self.needs_loading(operation));
        let deadline = Instant::now() + self.request_timeout();
        let started =
            if is_slow { Err(operations) } else { self.start_shared(operations, caller, Forwarding::Never, deadline) };
        let mut alone = FuturesUnordered::<Alone<'_>>::new();
        let mut batch = match started {
            Ok(batch) => Some(batch),
            Err(operations) => {
                let caller = Caller { ticket: Some(ticket), ..Caller::default() };
                for (at, operation) in operations.into_iter().enumerate() {
                    alone.push(Box::pin(async move { (at, self.run_here(vec![operation], caller).await.pop()) }));
                }
                None
            }
        };
        let mut outcomes = Outcomes { all: vec![Outcome::Raced; count], unreported: SmallVec::new(), missing: count };
        while outcomes.missing > 0 {
            if !outcomes.unreported.is_empty() {
                outcomes.report(self, ticket);
            }
            match &batch {
                Some(batch) => tokio::select! {
                    biased;
                    () = batch.ended() => {}
                    Some(ended) = alone.next(), if !alone.is_empty() => outcomes.set(ended),
                },
                None => outcomes.set(alone.next().await.expect("every missing outcome has a future")),
            }
            batch.take_if(|batch| {
                !batch.take_finished(|at, finished| match finished.ended {
                    Ended::Outcome(outcome) => outcomes.set((at, Some(outcome))),
                    ended => alone.push(self.continue_alone(at, ended, caller, deadline)),
                })
            });
            while !alone.is_empty()
                && let Some(Some(ended)) = poll_once(alone.next())
            {
                outcomes.set(ended);
            }
        }
        budget.holder.give_back();
        outcomes.all
    }

    fn continue_alone<'a>(
        self: &'a Arc<Self>,
        at: usize,
        ended: Ended,
        caller: Caller<'a>,
        deadline: Instant,
    ) -> Alone<'a> {
        Box::pin(async move {
            let mut rounds = Rounds::new(self, caller, false, Forwarding::Never, deadline);
            let first = rounds.collect([ended], Waits::default());
            (at, rounds.plan_again(&[], first).await.0.pop())
        })
    }
}
