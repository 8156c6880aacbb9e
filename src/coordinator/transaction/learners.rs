//! Sends a committed group's writes to the home nodes that [do not vote](super::scope), which are in other regions.
//!
//! # Contract
//! - A learner takes no lock, and merges the writes like concurrent ones. Repair delivers those that it misses.
//! - The voters keep the group open until they know which learners have missed it, so their watermarks do not pass its
//!   writes. They have usually unlocked its keys by then.

use super::calls::Calls;
use super::participant::Participant;
use super::voting::{Proposal, time_to_process};
use crate::coordinator::request::placement::has_full_link;
use crate::domain::causality::NodeTag;
use crate::dynamo::message::transaction::{GroupHeader, Request, Response, size_of_writes};
use crate::dynamo::transaction::homes::Nodes;
use crate::membership::view::View;
use std::sync::Arc;

/// The round that brings one group's writes to its learners.
pub(super) struct Learners<'a> {
    participant: &'a Participant,
    view: &'a View,
    calls: Calls<'a>,
    missing: Nodes,
}

impl<'a> Learners<'a> {
    /// Sends the writes. Returns `None` if there are no learners.
    pub fn send(
        participant: &'a Arc<Participant>,
        view: &'a View,
        group: &GroupHeader,
        proposal: &Proposal,
    ) -> Option<Box<Learners<'a>>> {
        if proposal.learners.is_empty() {
            return None;
        }
        let bytes = size_of_writes(&proposal.writes);
        let mut calls = Calls::new(participant, view, participant.peers.time_for(bytes));
        for (node, share) in proposal.learners.iter().filter(|(node, _)| !has_full_link(view, **node)) {
            calls.send(*node, Request::ApplyFor(group.clone(), proposal.writes_at(share), false));
        }
        calls.wait_only_for_stragglers(time_to_process(bytes));
        Some(Box::new(Learners { participant, view, calls, missing: proposal.learners.keys().copied().collect() }))
    }

    /// Waits briefly for the learners, and returns those that have missed their writes.
    pub async fn finish(&mut self) -> Vec<NodeTag> {
        while let Some((from, response)) = self.calls.next().await {
            self.missing.retain(|node| *node != from || response != Response::Done);
        }
        let missed: Vec<NodeTag> = self.missing.iter().map(|node| self.view.nodes[usize::from(*node)].tag).collect();
        missed.iter().for_each(|node| self.participant.replica.in_flight.miss(*node));
        missed
    }
}
