//! Waits for transactions that were acknowledged before they were applied, on behalf of commands that take no locks:
//! scans, key counts and flushes.

use super::Participant;
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::scope::homes_of;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::transaction::{GroupId, Request, Response};
use crate::dynamo::snapshot::Coverage;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// How often a waiting command checks whether the proposals can still be decided.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Participant {
    /// Waits until this node has applied or discarded the proposals that are open now. Like a plain command, it does
    /// not wait for one that no majority is left to decide. Returns false if it has timed out.
    pub async fn await_proposals(&self) -> bool {
        let (mut awaited, deadline) = (self.open_proposals(), Instant::now() + self.peers.lock_wait_max());
        if !is_broken(Mutation::ScansIgnoreVotes)
            && timeout_at(deadline, self.locks.drafts.all_unfenced()).await.is_err()
        {
            return false;
        }
        awaited.extend(self.open_proposals().into_iter().filter(|id| self.is_lost_draft(*id)));
        loop {
            let (settled, open) = (self.settled.notified(), self.open_proposals());
            awaited.retain(|id| open.binary_search(id).is_ok() && !is_broken(Mutation::ScansIgnoreVotes));
            if awaited.is_empty() || Instant::now() >= deadline {
                return awaited.is_empty();
            }
            let _ = timeout(POLL_INTERVAL, settled).await;
        }
    }

    /// The groups with proposals, and the lost drafts, that are worth waiting for, in ascending order.
    fn open_proposals(&self) -> Vec<GroupId> {
        let (view, state) = (self.peers.view(), self.state.lock());
        let open = state.groups.values().filter(|entry| entry.has_open_proposal() && !entry.held.is_stuck(&view));
        let mut open = Vec::from_iter(open.map(|entry| entry.header.id));
        let has_majority = |key| homes_of(&view, key).has_majority(|node| view.nodes[usize::from(node)].is_reachable());
        let lost = self.lost_drafts.lock();
        open.extend(lost.iter().filter(|lost| has_majority(&lost.0.bases[0].0)).map(|lost| lost.0.id));
        open.sort_unstable();
        open
    }

    /// Waits for the open proposals at a majority of every key's home nodes, or else at all nodes that respond. A flush
    /// would otherwise miss the last writes of an executor that has just failed. Returns false if a proposal is still
    /// open.
    pub async fn await_proposals_in_cluster(self: &Arc<Self>) -> bool {
        if self.peers.glance().nodes.len() == 1 || is_broken(Mutation::FlushIgnoresVotes) {
            return true;
        }
        let (view, mut settled, mut is_open) = (self.peers.view(), Vec::new(), false);
        let mut calls = Calls::new(self, &view, self.peers.request_timeout()).extended(self.peers.lock_wait_max());
        (0..view.nodes.len() as u16).for_each(|node| calls.send(node, Request::AwaitProposals));
        while let Some((from, response)) = calls.next().await {
            is_open |= response == Response::Queued;
            settled.extend((response == Response::Done).then_some(from));
            if view.covers_all_keys(Coverage::Full, &settled) {
                return true;
            }
        }
        !is_open
    }
}
