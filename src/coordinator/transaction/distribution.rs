//! Tells the home nodes to apply the writes of a committed group, and counts their acknowledgements. [`Learners`] serves
//! those that [do not vote](super::scope), which are in other regions.
//!
//! # Contract
//! - A learner takes no lock, and merges the writes like concurrent ones. Repair delivers those that it misses.
//! - The voters keep the group open until they know which learners have missed it, so their watermarks do not pass its
//!   writes. They have usually unlocked its keys by then.

use super::calls::Calls;
use super::participant::Participant;
use super::scope::has_local_database;
use super::voting::{Proposal, Reply, time_to_process};
use crate::coordinator::request::placement::has_full_link;
use crate::domain::causality::NodeTag;
use crate::dynamo::message::transaction::{GroupHeader, Request, Response, Write, size_of_writes};
use crate::dynamo::transaction::homes::Nodes;
use crate::membership::view::View;
use crate::peer::frame::PROGRESS_MAX;
use std::sync::Arc;

/// The round that applies one group's writes.
pub(super) struct Distribution<'a> {
    participant: &'a Participant,
    view: &'a View,
    group: &'a GroupHeader,
    proposal: &'a Proposal,
    calls: Calls<'a>,
    /// The home nodes that have not acknowledged their writes.
    missing: Nodes,
    /// The nodes that had not accepted the writes, and had to be sent them.
    pub without_vote: Nodes,
}

impl<'a> Distribution<'a> {
    pub fn new(
        participant: &'a Arc<Participant>,
        view: &'a View,
        group: &'a GroupHeader,
        proposal: &'a Proposal,
    ) -> Distribution<'a> {
        let calls = Calls::new(participant, view, participant.peers.time_for(size_of_writes(&proposal.writes)))
            .extended(PROGRESS_MAX);
        let homes = proposal.placement.shares.iter().filter(|(_, share)| !share.is_empty());
        let missing = homes.map(|(node, _)| *node).collect();
        Distribution { participant, view, group, proposal, calls, missing, without_vote: Nodes::new() }
    }

    /// Sends every home node its writes.
    pub fn send_writes(&mut self) {
        let proposal = self.proposal;
        let has_all = |node: &u16| proposal.placement.share(*node).len() == proposal.writes.len();
        let (complete, partial): (Nodes, Nodes) = self.missing.iter().copied().partition(has_all);
        self.calls.send_to_all(&complete, &self.request(proposal.writes.to_vec()));
        partial.into_iter().for_each(|node| self.send_writes_to(node));
    }

    /// Sends the writes of a draft to the nodes that lack them. A majority has them already, so none waits for long.
    pub fn send_to_stragglers(&mut self, has_them: impl Fn(u16) -> bool) {
        self.missing.retain(|node| !has_them(*node));
        self.send_writes();
        self.calls.wait_only_for_stragglers(time_to_process(size_of_writes(&self.proposal.writes)));
    }

    /// A recovering node may have the header from before the executor found that the group needs fsyncs.
    fn needs_fsync(&self) -> bool {
        self.group.needs_fsync || (self.proposal.reply == Reply::Never && self.proposal.writes.len() > 1)
    }

    fn request(&self, writes: Vec<Write>) -> Request {
        match has_local_database(self.view) || self.group.is_within_region {
            true => Request::ApplyFor(self.group.clone(), writes, self.needs_fsync()),
            false => Request::Apply(writes, self.needs_fsync()),
        }
    }

    fn send_writes_to(&mut self, node: u16) {
        self.calls.send(node, self.request(self.proposal.writes_of(node)));
    }

    /// Tells the nodes to apply the writes that they have accepted from the executor, and optionally to unlock the
    /// keys.
    pub fn refer_to_votes(&mut self, unlocks: bool) {
        let (view, proposal) = (self.view, self.proposal);
        for (at, node) in (0..).zip(&view.nodes) {
            let (share, is_acceptor) = (proposal.placement.share(at), self.group.acceptors.contains(&node.tag));
            if share.is_empty() && !(unlocks && is_acceptor && !proposal.spares.contains(&at)) {
                continue;
            }
            // A witness has voted only on its own writes.
            let positions = if is_acceptor { share.to_vec() } else { (0..share.len() as u32).collect() };
            self.calls.send(at, Request::ApplyVote { id: self.group.id, positions, unlocks });
        }
    }

    /// Waits for a majority and at least `w` of each key's home nodes, and then briefly for the others. Returns the
    /// nodes that have missed their writes, and whether every write is on enough nodes to end the group.
    pub async fn finish(&mut self, w: u8) -> (Vec<NodeTag>, bool) {
        let processing_time = time_to_process(size_of_writes(&self.proposal.writes));
        while let Some((from, response)) = self.calls.next().await {
            match response {
                Response::Done => self.missing.retain(|node| *node != from),
                Response::NoVote => {
                    self.without_vote.push(from);
                    self.send_writes_to(from);
                }
                _ => {}
            }
            if self.has_quorums(w) {
                // A node that misses the writes has to catch up, which takes longer than applying them.
                self.calls.wait_only_for_stragglers(processing_time);
            }
        }
        let missed: Vec<NodeTag> = self.missing.iter().map(|node| self.view.node(*node).tag).collect();
        missed.iter().for_each(|node| self.participant.replica.in_flight.miss(*node));
        let (has_applied, is_dead) =
            (|node: u16| !self.missing.contains(&node), |node: u16| self.view.node(node).is_dead);
        (missed, self.proposal.placement.homes.iter().all(|homes| homes.can_end_group(has_applied, is_dead)))
    }

    fn has_quorums(&self, w: u8) -> bool {
        self.proposal.placement.has_quorums(w, |node| !self.missing.contains(&node))
    }
}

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
        let missed: Vec<NodeTag> = self.missing.iter().map(|node| self.view.node(*node).tag).collect();
        missed.iter().for_each(|node| self.participant.replica.in_flight.miss(*node));
        missed
    }
}
