//! The vote on the next ring configuration: [single-decree Paxos](crate::dynamo::paxos), with one decree for each version.
//!
//! # Contract
//! - An [`Acceptor`] responds to requests, and its state must be on disk before the response is sent. A [`Proposer`]
//!   counts the responses, which may be lost, delayed, duplicated or reordered.
//! - At most one proposal is decided for each version ([`Counted::Decided`]), provided that all proposers use the same
//!   voters. The voters are those of the previous configuration, whose digest is part of every request.
//! - A proposal is decided once a proposer reaches a majority of the voters and no other proposer interferes.
//!
//! # Non-goals
//! This module does not choose or check proposals; see [`super::change`]. It has no timers: the driver gives up after a
//! timeout and retries with a higher ballot number.

use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::ring_config::Configuration;
use crate::dynamo::message::change::{Ballot, Proposal, VoteRequest, VoteResponse};
use crate::dynamo::paxos::{self, Choice};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

#[cfg(test)]
mod tests;

/// The number of saves in a row before a voter learns of a decision: a promise and an acceptance at the proposer and
/// then at the others, and the proposer's new configuration.
const SAVES_PER_VOTE: u32 = 5;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// A voter's durable state for the next configuration version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acceptor {
    /// The version that is being voted on.
    version: u64,
    /// Its votes on that version.
    votes: paxos::Acceptor<Proposal>,
}

impl Acceptor {
    /// Responds to a request. `known` is the latest decided configuration that this node knows. If the acceptor
    /// changes, it must be saved before the response is sent.
    pub fn answer(&mut self, request: &VoteRequest, known: &Configuration) -> VoteResponse {
        if request.version <= known.version {
            return VoteResponse::Decided;
        }
        if request.version > known.version + 1 || request.before != known.digest() {
            return VoteResponse::Behind;
        }
        if self.version != request.version {
            *self = Acceptor { version: request.version, ..Acceptor::default() };
        }
        match self.votes.vote(request.ballot, request.proposal.clone()) {
            Err(promised) => VoteResponse::Outbid(promised),
            Ok(()) if request.proposal.is_some() => VoteResponse::Accepted,
            Ok(()) => VoteResponse::Promised(self.votes.accepted.clone().map(Box::new)),
        }
    }

    /// Whether this voter has taken part in a vote on the version after `known`. Another one may have accepted a proposal.
    pub fn has_promised(&self, known: &Configuration) -> bool {
        self.version == known.version + 1
    }

    /// Whether this voter has accepted a proposal for the version after `known`. That proposal may already be decided.
    pub fn is_undecided(&self, known: &Configuration) -> bool {
        self.has_promised(known) && self.votes.accepted.is_some()
    }

    /// A ballot above `outbid` and above any that this voter has promised for the version after `known`.
    pub fn next_ballot(&self, known: &Configuration, outbid: Ballot, by: NodeTag) -> Ballot {
        let promised = if self.has_promised(known) { self.votes.promised } else { Ballot::default() };
        Ballot { round: promised.max(outbid).round + 1, by }
    }
}

/// The result of counting a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Counted {
    /// More responses are needed.
    Pending,
    /// Send this request to all voters.
    Ask(VoteRequest),
    /// This proposal was decided. It may differ from the one that this node proposed.
    Decided(Proposal),
    /// The attempt failed, because another proposal has this ballot or the version is already decided.
    Outbid(Ballot),
}

/// One attempt to get a proposal decided.
#[derive(Clone, Debug)]
pub struct Proposer {
    voters: BTreeSet<NodeId>,
    request: VoteRequest,
    choice: Choice<Proposal>,
    /// The voters that have agreed to the current request.
    agreed: BTreeSet<NodeId>,
}

impl Proposer {
    /// Starts an attempt, and returns the request to send to all `voters`. `before` is the configuration that the
    /// proposal follows.
    pub fn start(
        voters: BTreeSet<NodeId>,
        before: &Configuration,
        ballot: Ballot,
        proposal: Proposal,
    ) -> (Proposer, VoteRequest) {
        let request = VoteRequest { version: before.version + 1, before: before.digest(), ballot, proposal: None };
        let proposer =
            Proposer { voters, request: request.clone(), choice: Choice::new(proposal), agreed: BTreeSet::new() };
        (proposer, request)
    }

    pub fn answered(&mut self, from: NodeId, answer: VoteResponse) -> Counted {
        let is_accepting = self.request.proposal.is_some();
        match answer {
            VoteResponse::Promised(accepted) if !is_accepting => {
                self.choice.promised(accepted.map(|accepted| *accepted));
                if !self.agrees(from) {
                    return Counted::Pending;
                }
                self.agreed.clear();
                self.request.proposal = Some(self.choice.value.clone());
                Counted::Ask(self.request.clone())
            }
            VoteResponse::Accepted if is_accepting && self.agrees(from) => Counted::Decided(self.choice.value.clone()),
            VoteResponse::Outbid(ballot) => Counted::Outbid(ballot),
            VoteResponse::Decided => Counted::Outbid(self.request.ballot),
            _ => Counted::Pending,
        }
    }

    /// Counts a voter, and returns whether its vote makes a majority.
    fn agrees(&mut self, from: NodeId) -> bool {
        self.voters.contains(&from) && self.agreed.insert(from) && 2 * self.agreed.len() > self.voters.len()
    }
}

/// The contention that one voter has seen. Randomized exponential backoff keeps proposers from outbidding each other:
/// the duration of a vote depends on the disks, so no fixed delay between them is long enough.
#[derive(Debug, Default)]
pub struct Backoff {
    /// How long it took to save this node's latest vote.
    pub save_time: Duration,
    /// How often this node has been outbid since the last decision.
    defeats: u32,
}

impl Backoff {
    /// Records that another proposer had a higher ballot.
    pub fn outbid(&mut self) {
        self.defeats = self.defeats.saturating_add(1);
    }

    /// Records that a version has been decided.
    pub fn decided(&mut self) {
        self.defeats = 0;
    }

    /// The time that a whole vote spends on disks like this node's.
    pub fn vote_time(&self) -> Duration {
        PAUSE_MAX.min(SAVES_PER_VOTE * self.save_time)
    }

    /// How long this node leaves the vote to another proposer.
    pub fn pause(&self, random: u64) -> Duration {
        let pause = PAUSE_MAX.min((PAUSE_MIN + self.vote_time()) * 2u32.saturating_pow(self.defeats));
        pause + pause * (random % 100) as u32 / 100
    }
}
