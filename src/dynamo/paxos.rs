//! Single-decree Paxos: a fixed set of acceptors agrees on one value.
//!
//! A proposer first asks the acceptors to reject older ballots and to report what they have already accepted. If one
//! has accepted a value, the proposer adopts it in place of its own, because that value may already have been decided
//! and only the node that counted those votes would know.
//!
//! Ring changes and transactions both use it. Each has its own messages, and counts its own quorums.

use crate::dynamo::message::change::Ballot;
use serde::{Deserialize, Serialize};

/// The durable state of an acceptor. After a change, it has to be logged before the response is sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Acceptor<V> {
    /// No lower ballot is accepted.
    pub promised: Ballot,
    /// The value that was accepted last. Its ballot is at most `promised`.
    pub accepted: Option<(Ballot, V)>,
}

impl<V> Default for Acceptor<V> {
    fn default() -> Acceptor<V> {
        Acceptor { promised: Ballot::default(), accepted: None }
    }
}

impl<V> Acceptor<V> {
    /// Promises a ballot, and accepts its value if it has one. An error names the higher ballot that was promised.
    pub fn vote(&mut self, ballot: Ballot, value: Option<V>) -> Result<(), Ballot> {
        if ballot < self.promised {
            return Err(self.promised);
        }
        self.promised = ballot;
        if let Some(value) = value {
            self.accepted = Some((ballot, value));
        }
        Ok(())
    }
}

/// The value that a proposer has to propose, given the promises so far.
#[derive(Clone, Debug)]
pub struct Choice<V> {
    /// The proposer's own value, or the one that was accepted under `highest`.
    pub value: V,
    highest: Option<Ballot>,
}

impl<V> Choice<V> {
    /// Starts with the proposer's own value.
    pub fn new(value: V) -> Choice<V> {
        Choice { value, highest: None }
    }

    /// Records the value that an acceptor has reported with its promise.
    pub fn promised(&mut self, accepted: Option<(Ballot, V)>) {
        if let Some((ballot, value)) = accepted.filter(|(ballot, _)| Some(*ballot) > self.highest) {
            (self.highest, self.value) = (Some(ballot), value);
        }
    }
}
