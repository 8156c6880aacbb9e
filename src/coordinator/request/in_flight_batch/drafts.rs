//! Connects batches with [drafts](crate::coordinator::request::drafting): takes their outcomes, and completes their
//! replication.

use super::{InFlightBatch, MEMBERS_COST, State};
use crate::coordinator::Coordinator;
use crate::coordinator::request::ctx::Ctx;
use crate::coordinator::request::dispatch::{Dispatch, Unreplicated};
use crate::coordinator::request::waits::Cause;
use crate::domain::causality::Hlc;
use crate::dynamo::first_home::Generation;
use crate::dynamo::message::operation::{Operation, Outcome};
use crate::membership::view::View;
use crate::replica::gc::in_flight::EpochGuard;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

impl InFlightBatch {
    /// The generation of the leases under which this node is the first home of some of its keys.
    pub fn generation(&self) -> Option<Generation> {
        self.generation
    }

    /// Takes the outcomes of operations that were queued for a draft. An `Err` holds an operation that was declined.
    pub(in crate::coordinator::request) fn drafted(
        &self,
        results: impl Iterator<Item = (u32, Result<Outcome, Operation>)>,
        causes: &[Cause],
    ) {
        let mut state = self.state.lock();
        for (at, result) in results {
            // The watchdog may have abandoned the operation.
            if !state.ops[at as usize].is_decided() {
                state.ops[at as usize].drafted(result, &self.ctx());
                state.undecided -= 1;
            }
        }
        causes.iter().for_each(|cause| state.waited.ended_by(*cause));
        if let Some(waiter) = state.settle() {
            drop(state);
            let _ = waiter.send(());
        }
    }

    /// Starts a batch that replicates stored drafts. The epoch and the watermark date from before they were evaluated.
    pub(in crate::coordinator::request) fn replicate(
        coordinator: &Arc<Coordinator>,
        view: &Arc<View>,
        (epoch, gc_watermark): (EpochGuard, Hlc),
        writes: Vec<Unreplicated>,
    ) -> Arc<InFlightBatch> {
        let epoch = Arc::new(epoch);
        let longest = writes.iter().map(|write| coordinator.replica.paged_bytes(&write.key)).max().unwrap_or(0);
        let mut dispatch = Dispatch::new(Ctx { coordinator, view, read_budget: None, takes_packed: false });
        let ops = (0..).zip(writes).map(|(at, write)| dispatch.replicate(at, write, gc_watermark)).collect();
        let batch = Arc::new(InFlightBatch {
            coordinator: coordinator.clone(),
            view: view.clone(),
            deadline: Mutex::new(Instant::now() + coordinator.peers.time_for(MEMBERS_COST as usize * longest)),
            unanswered: Default::default(),
            generation: None,
            may_leave: false,
            holds_locks: false,
            ticket: None,
            only_reads: false,
            reads_long: false,
            read_budget: None,
            epoch: Arc::downgrade(&epoch),
            sent: Default::default(),
            state: Mutex::new(State::new(ops)),
        });
        batch.send(dispatch.outbound);
        batch
    }
}
