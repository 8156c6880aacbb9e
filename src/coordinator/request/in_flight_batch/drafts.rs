//! Connects batches with [drafts](crate::coordinator::request::voted): takes their outcomes, and completes their
//! replication.

use super::{InFlightBatch, MEMBERS_COST, State};
use crate::coordinator::Coordinator;
use crate::coordinator::request::ctx::Ctx;
use crate::coordinator::request::direct::Unreplicated;
use crate::coordinator::request::dispatch::Dispatch;
use crate::coordinator::request::op::Ended;
use crate::coordinator::request::waits::Cause;
use crate::domain::causality::Hlc;
use crate::dynamo::first_home::Generation;
use crate::membership::view::View;
use crate::replica::gc::in_flight::EpochGuard;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

impl InFlightBatch {
    /// The generation of the leases under which this node is the first home of some of its keys.
    pub fn generation(&self) -> Option<Generation> {
        self.generation
    }

    /// Prepares for a draft of a large value, which takes longer and may repeat an earlier attempt's claims for memory.
    pub(in crate::coordinator::request) fn expect_large_draft(&self, bytes: usize) {
        self.extend_deadline(Instant::now(), bytes);
        self.read_budget.iter().for_each(|read_budget| read_budget.claim_again());
    }

    /// Charges a draft's object to the batch's client until every replica has it.
    pub(in crate::coordinator::request) fn charge(&self, object: Bytes) -> Bytes {
        self.ctx().sent(object)
    }

    /// Takes the outcomes of operations that were queued for a draft.
    pub(in crate::coordinator::request) fn drafted(
        &self,
        results: impl Iterator<Item = (u32, Ended)>,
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
        let bytes = MEMBERS_COST as usize * longest + writes.iter().map(|write| write.state.bytes()).sum::<usize>();
        let mut dispatch =
            Dispatch::new(Ctx { coordinator, view, read_budget: None, is_shared: false, frozen_ms: None });
        let ops = (0..).zip(writes).map(|(at, write)| dispatch.replicate(at, write, gc_watermark)).collect();
        let batch = Arc::new(InFlightBatch {
            coordinator: coordinator.clone(),
            view: view.clone(),
            deadline: Mutex::new(Instant::now() + coordinator.peers.time_for(bytes)),
            unanswered: Default::default(),
            generation: None,
            may_leave: false,
            holds_locks: false,
            frozen_ms: None,
            ticket: None,
            only_reads: false,
            is_shared: false,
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
