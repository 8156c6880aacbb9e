//! Has a group's patches [staged](crate::coordinator::transaction::participant::staging) before they are proposed.

use super::RunningGroup;
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::participant::staging::Expansion;
use crate::coordinator::transaction::voting::{Proposal, Reply, VOTE_TIME_MAX, time_to_process};
use crate::dynamo::message::transaction::{Request, Response, Write, size_of_writes};
use crate::dynamo::transaction::homes::Nodes;
use std::sync::Arc;

impl RunningGroup {
    /// Returns the writes to propose. A patch that no majority can stage is replaced with its whole write.
    pub(super) async fn stage_patches(&self, writes: Arc<[Write]>) -> Option<Arc<[Write]>> {
        let staged = self.stage_at_homes(writes.iter().filter(|write| write.is_patch()).cloned().collect()).await;
        let mut writes = writes.to_vec();
        for write in &mut writes {
            if write.is_patch() && !self.keys.get(&write.key)?.homes.has_majority(|node| staged.contains(&node)) {
                let Expansion::Found(whole) = self.participant.expand(&self.view, self.scope, write).await else {
                    return None;
                };
                *write = whole;
            }
        }
        Some(writes.into())
    }

    /// Returns the nodes that have staged all the patches of their keys.
    async fn stage_at_homes(&self, patches: Arc<[Write]>) -> Nodes {
        let (bytes, patches) = (size_of_writes(&patches), Proposal::new(&self.view, self.scope, patches, Reply::Never));
        let (time, mut staged) = (self.participant.peers.time_for(bytes), Nodes::new());
        let mut calls =
            Calls::new(&self.participant, &self.view, time).extended(VOTE_TIME_MAX + time_to_process(bytes));
        for &node in patches.placement.shares.keys() {
            calls.send(node, Request::Stage(self.header.clone(), patches.writes_of(node)));
        }
        while !patches.placement.has_quorums(0, |node| staged.contains(&node))
            && let Some((from, response)) = calls.next().await
        {
            match response {
                Response::Done => staged.push(from),
                // Sending the whole value is quicker than waiting for a node that may be down.
                Response::Declined => calls.wait_only_for_stragglers(time_to_process(bytes)),
                _ => {}
            }
        }
        staged
    }
}
