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

#[cfg(test)]
mod tests;

/// What a voter must not forget about the version after its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acceptor {
    /// The version that this is about.
    version: u64,
    /// Its votes on that version.
    votes: paxos::Acceptor<Proposal>,
}

impl Acceptor {
    /// Answers a question. `known`: the latest configuration that is decided as far as this node knows. Where the acceptor has
    /// changed it is to be saved before the answer leaves.
    pub fn answer(&mut self, request: &VoteRequest, known: &Configuration) -> VoteResponse {
        if request.version <= known.version {
            return VoteResponse::Decided;
        }
        if request.version > known.version + 1 || request.before != known.digest() {
            return VoteResponse::Behind;
        }
        self.turn_to(request.version);
        match self.votes.vote(request.ballot, request.proposal.clone()) {
            Err(promised) => VoteResponse::Outbid(promised),
            Ok(()) if request.proposal.is_some() => VoteResponse::Accepted,
            Ok(()) => VoteResponse::Promised(self.votes.accepted.clone().map(Box::new)),
        }
    }

    /// Whether something was accepted for the version after `known`: it may be decided.
    pub fn is_undecided(&self, known: &Configuration) -> bool {
        self.version == known.version + 1 && self.votes.accepted.is_some()
    }

    /// A number above all that were promised for the version after `known`.
    pub fn next_ballot(&self, known: &Configuration, outbid: Ballot, by: NodeTag) -> Ballot {
        let promised = if self.version == known.version + 1 { self.votes.promised } else { Ballot::default() };
        Ballot { round: promised.max(outbid).round + 1, by }
    }

    fn turn_to(&mut self, version: u64) {
        if self.version != version {
            *self = Acceptor { version, ..Acceptor::default() };
        }
    }
}

/// What has come of an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Counted {
    /// Others are needed.
    Pending,
    /// All voters are to be asked this now.
    Ask(VoteRequest),
    /// This follows; not always what was proposed here.
    Decided(Proposal),
    /// Nothing comes of it: another proposal has this number, or the version is decided.
    Outbid(Ballot),
}

/// One try to have something decided.
#[derive(Clone, Debug)]
pub struct Proposer {
    voters: BTreeSet<NodeId>,
    request: VoteRequest,
    choice: Choice<Proposal>,
    /// Who has answered the present question.
    agreed: BTreeSet<NodeId>,
}

impl Proposer {
    /// Begins; the question goes to all `voters`. `before`: the configuration that the proposal follows.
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

    /// A voter has answered.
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

    /// Counts a voter; whether that makes more than half.
    fn agrees(&mut self, from: NodeId) -> bool {
        self.voters.contains(&from) && self.agreed.insert(from) && 2 * self.agreed.len() > self.voters.len()
    }
}
