//! Waits for transactions that were acknowledged before they were applied, on behalf of commands that take no locks:
//! scans, key counts, flushes and `WAIT`.

use super::calls::Calls;
use crate::coordinator::Coordinator;
use crate::coordinator::request::acks::AckLog;
use crate::domain::causality::Hlc;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::transaction::{GroupId, Request, Response};
use crate::dynamo::snapshot::covers_all_keys;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// How often a waiting command checks whether the proposals can still be decided.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Coordinator {
    /// Waits until this node has applied or discarded the proposals that are open now. Like a plain command, it does
    /// not wait for one that no majority is left to decide. Returns false if it has timed out.
    pub(in crate::coordinator) async fn await_proposals(&self) -> bool {
        let (mut awaited, deadline) = (self.open_proposals(), Instant::now() + self.lock_wait_max());
        loop {
            let (settled, open) = (self.participant.settled.notified(), self.open_proposals());
            awaited.retain(|id| open.binary_search(id).is_ok() && !is_broken(Mutation::ScansIgnoreVotes));
            if awaited.is_empty() || Instant::now() >= deadline {
                return awaited.is_empty();
            }
            let _ = timeout(POLL_INTERVAL, settled).await;
        }
    }

    /// The groups with proposals that are worth waiting for, in ascending order.
    fn open_proposals(&self) -> Vec<GroupId> {
        let (view, state) = (self.view(), self.participant.state.lock());
        let open = state.groups.values().filter(|entry| entry.has_open_proposal && !entry.is_stuck(&view));
        open.map(|entry| entry.group.id).collect()
    }

    /// Waits for the open proposals at a majority of every key's home nodes, or else at all nodes that respond. A flush
    /// would otherwise miss the last writes of an executor that has just failed. Returns false if a proposal is still
    /// open.
    pub(in crate::coordinator) async fn await_proposals_in_cluster(self: &Arc<Self>) -> bool {
        if self.is_single_node() || is_broken(Mutation::FlushIgnoresVotes) {
            return true;
        }
        let (view, mut settled, mut is_open) = (self.view(), Vec::new(), false);
        let mut calls = Calls::new(self, &view, self.request_timeout()).extended(self.lock_wait_max());
        (0..view.nodes.len() as u16).for_each(|node| calls.send(node, Request::AwaitProposals));
        while let Some((from, response)) = calls.next().await {
            is_open |= response == Response::Queued;
            settled.extend((response == Response::Done).then_some(from));
            if covers_all_keys(&view.ring, &view.policies[..], &settled) {
                return true;
            }
        }
        !is_open
    }

    /// Asks the executors of a connection's transactions how many replicas have applied them. An executor is not asked
    /// if `wanted` replicas besides the first have already confirmed its transactions. Returns the remaining time.
    pub async fn confirm_receipts(
        self: &Arc<Self>,
        acks: &AckLog,
        wanted: usize,
        limit: Option<Duration>,
    ) -> Option<Duration> {
        let (view, started) = (self.view(), Instant::now());
        let confirm = async {
            for receipt in acks.receipts() {
                if receipt.replicas_at_reply() >= wanted {
                    continue;
                }
                let request = Request::ListMissed(receipt.first, receipt.last);
                let response = match view.index_of_tag(receipt.executor) {
                    Some(node) => self.call(&view, node as u16, request, 2 * self.request_timeout()).await,
                    None => Response::Refused,
                };
                let missed = if let Response::Missed(missed) = &response { missed } else { &receipt.homes };
                acks.settle_receipt(&receipt, receipt.replicas_without(missed));
            }
        };
        match limit {
            Some(limit) => _ = timeout(limit, confirm).await,
            None => confirm.await,
        }
        limit.map(|limit| limit.saturating_sub(started.elapsed()))
    }

    /// Waits until some of this node's groups have been applied, and responds with the nodes that have missed them.
    pub(super) async fn list_missed(&self, groups: RangeInclusive<Hlc>) -> Response {
        let deadline = Instant::now() + 2 * self.request_timeout();
        loop {
            let applied = self.executor.applied.notified();
            if !self.executor.applies.lock().is_applying(&groups) {
                return self.executor.applies.lock().missed(&groups).map_or(Response::Refused, Response::Missed);
            }
            if timeout_at(deadline, applied).await.is_err() {
                return Response::Refused;
            }
        }
    }
}
