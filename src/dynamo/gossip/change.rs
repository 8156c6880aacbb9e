//! Ring changes as a state machine: computes the configuration that follows the current one, once its preconditions
//! hold.
//!
//! ```text
//!          requested changes       all know it, new homes complete        all know it
//!   stable ---------> transfer --------------------------------> switched ------------> stable
//!                      |  ^ more requests, a dead node            | ^ a dead node        then a node with no position
//!                      |  |                                       | |                    and no data is removed
//!                      +--+---> stable, if all requests are withdrawn
//! ```
//!
//! # Contract
//! [`next`] is a pure function, so all voters with the same facts compute the same result. That result is only a
//! proposal: nodes act on it after a vote ([`super::vote`]) has decided it. If the change cannot proceed yet,
//! [`Waiting`] gives the reason.
//!
//! # Rules, and what would fail without them
//! - *A requested change stays until it is fulfilled*, and all known requests go into one ring change. Otherwise the
//!   two sides of a network partition would each complete a change of their own.
//! - *A change can be cancelled only before the switch.* After it, readers that still use the new ring would miss
//!   writes to the old one.
//! - *Every node must acknowledge [`Phase::Transfer`] and [`Phase::Switched`].* A node that missed them would write
//!   without the new ring, or read without the old one.
//! - *Nodes are declared dead one at a time*, and the next only when all other nodes know of the previous one, because
//!   two "dead" nodes behind a network partition are a quorum of the old ring. At least N − W + 1 home nodes of each
//!   partition must remain.
//! - *A node without a ring position is removed once it holds no data.* It must report this for the configuration
//!   version that removed its position, because it may have accepted another write before it saw that version.

use crate::domain::causality::NodeId;
use crate::domain::key::{Partition, Partitions};
use crate::domain::ring_config::desired_state::{DesiredState, RequestedPosition};
use crate::domain::ring_config::{Configuration, MemberList, Phase};
use crate::dynamo::message::change::ChangeReport;
use std::collections::{BTreeMap, BTreeSet};

#[cfg(test)]
mod tests;

/// The inputs from which a node decides whether to propose a configuration.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    /// The latest configuration.
    pub configuration: &'a Configuration,
    /// What operators have asked for.
    pub desired_state: &'a DesiredState,
    /// The current members: every node that has a position, has requested one, or still holds data.
    pub members: &'a BTreeSet<NodeId>,
    /// The latest report from each member, including this node.
    pub reports: &'a BTreeMap<NodeId, ChangeReport>,
    /// How many partitions the cluster was founded with.
    pub founded: Partitions,
    /// Dead nodes whose removal an operator has forced, without waiting for other nodes and despite any data loss.
    pub forced: &'a BTreeSet<NodeId>,
}

/// Why nothing is proposed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Waiting {
    /// There is nothing to do.
    Nothing,
    /// These nodes have not yet acknowledged the current configuration.
    ToKnow(BTreeSet<NodeId>),
    /// These nodes have not finished copying their new partitions.
    ToCopy(BTreeSet<NodeId>),
    /// These nodes no longer have a position, but still hold data.
    ToHandOver(BTreeSet<NodeId>),
    /// A node cannot be declared dead until all others have learned of the previous death.
    ForTheLastDeath {
        /// The node to declare dead.
        dead: NodeId,
        /// The nodes that have not learned of the previous death.
        behind: BTreeSet<NodeId>,
    },
    /// A node cannot be declared dead, because some keys would have too few home nodes left.
    TooFewHomes {
        /// The node to declare dead.
        dead: NodeId,
    },
}

/// Returns the configuration to propose next, or the reason to wait.
pub fn next(facts: Facts) -> Result<Configuration, Waiting> {
    let present = facts.configuration;
    let (death, refused) = match facts.death() {
        Ok(death) => (death, None),
        Err(waiting) => (None, Some(waiting)),
    };
    let mut following = present.successor();
    if let Some(dead) = death {
        following.removed.insert(dead);
        following.last_death = following.version;
    }
    if present.phase != Phase::Switched {
        let planned = present.other.as_ref();
        let target = present.ring.with(facts.desired_state, &following.removed, planned);
        // Never propose an invalid list. Requests from two sides of a network partition could together remove every
        // node, and no node could decode a list that exceeds the limits.
        let is_change = target != present.ring && target.check().is_ok();
        (following.phase, following.other) =
            if is_change { (Phase::Transfer, Some(target)) } else { (Phase::Stable, None) };
    }
    let has_changed = (following.phase, &following.other) != (present.phase, &present.other);
    if death.is_some() || has_changed {
        // The first configuration was derived from the member list without a vote, so all nodes must confirm it first.
        let gone = &following.removed | facts.forced;
        let unsure = if present.version == 0 { facts.unconfirmed(&gone, |_| true) } else { BTreeSet::new() };
        return if unsure.is_empty() { Ok(following) } else { Err(Waiting::ToKnow(unsure)) };
    }
    let stepped = match present.phase {
        Phase::Stable => facts.remove_drained_nodes(following),
        Phase::Transfer => facts.switch(following),
        Phase::Switched => facts.finish(following),
    };
    // A blocked death declaration matters most to the operator, so report it first.
    stepped.map_err(|waiting| refused.unwrap_or(waiting))
}

impl Facts<'_> {
    /// The members outside `gone` that have not sent a report for the current configuration that satisfies `said`.
    fn unconfirmed(&self, gone: &BTreeSet<NodeId>, said: impl Fn(&ChangeReport) -> bool) -> BTreeSet<NodeId> {
        let digest = self.configuration.digest();
        let has_said = |id: &&NodeId| {
            let report = self.reports.get(id).filter(|report| report.digest == digest);
            report.is_some_and(&said)
        };
        self.members.iter().filter(|id| !gone.contains(id) && !has_said(id)).copied().collect()
    }

    /// The node to declare dead now, if any, or the reason why that must wait.
    fn death(&self) -> Result<Option<NodeId>, Waiting> {
        let configuration = self.configuration;
        let Some(dead) = self.desired_state.death(configuration) else { return Ok(None) };
        if self.forced.contains(&dead) {
            return Ok(Some(dead));
        }
        if configuration.last_death > 0 {
            let knows = |id: &&NodeId| {
                let version = self.reports.get(id).map(|report| report.progress.version);
                version.is_some_and(|version| version >= configuration.last_death)
            };
            let others = self.members.iter().filter(|id| **id != dead && !configuration.removed.contains(id));
            let behind: BTreeSet<NodeId> = others.filter(|id| !knows(id)).copied().collect();
            if !behind.is_empty() {
                return Err(Waiting::ForTheLastDeath { dead, behind });
            }
        }
        match leaves_enough(configuration, dead, self.founded) {
            true => Ok(Some(dead)),
            false => Err(Waiting::TooFewHomes { dead }),
        }
    }

    /// In the stable phase, removes the leaving nodes that have neither a position nor any data.
    fn remove_drained_nodes(&self, mut following: Configuration) -> Result<Configuration, Waiting> {
        let in_ring = following.ring.nodes();
        let wants_none = |id: &&NodeId| {
            let requested_change = self.desired_state.members.get(id).map(|requested_change| &requested_change.wanted);
            !in_ring.contains(id)
                && !following.removed.contains(id)
                && requested_change == Some(&RequestedPosition::None)
        };
        let going: BTreeSet<NodeId> = self.members.iter().filter(wants_none).copied().collect();
        let holding = self.unconfirmed(&BTreeSet::new(), |report| report.progress.knows && report.progress.empty);
        let empty: Vec<NodeId> = going.difference(&holding).copied().collect();
        if !empty.is_empty() {
            following.removed.extend(empty);
            return Ok(following);
        }
        Err(if going.is_empty() { Waiting::Nothing } else { Waiting::ToHandOver(going) })
    }

    /// Switches reads to the new ring, once all nodes have acknowledged the transfer phase and finished copying.
    fn switch(&self, mut following: Configuration) -> Result<Configuration, Waiting> {
        self.all_know()?;
        let copying = self.unconfirmed(&following.removed, |report| report.progress.complete);
        if !copying.is_empty() {
            return Err(Waiting::ToCopy(copying));
        }
        if let Some(other) = &mut following.other {
            std::mem::swap(&mut following.ring, other);
        }
        following.phase = Phase::Switched;
        Ok(following)
    }

    /// Stops writes to the old ring, once all nodes have acknowledged the switch.
    fn finish(&self, following: Configuration) -> Result<Configuration, Waiting> {
        self.all_know()?;
        Ok(Configuration { phase: Phase::Stable, other: None, ..following })
    }

    fn all_know(&self) -> Result<(), Waiting> {
        let unaware = self.unconfirmed(&self.configuration.removed, |report| report.progress.knows);
        if unaware.is_empty() { Ok(()) } else { Err(Waiting::ToKnow(unaware)) }
    }
}

/// Whether every partition of the read ring keeps at least N − W + 1 home nodes if `dead` is also removed.
fn leaves_enough(configuration: &Configuration, dead: NodeId, founded: Partitions) -> bool {
    let list: &MemberList = &configuration.ring;
    let nodes: Vec<NodeId> = list.nodes().into_iter().collect();
    if !nodes.contains(&dead) {
        return true;
    }
    let ring = list.ring(founded, &nodes);
    let is_left = |home: &&u16| {
        let node = nodes[usize::from(**home)];
        node != dead && !configuration.removed.contains(&node)
    };
    let mut quorums = list.quorums.to_vec();
    quorums.sort_unstable();
    quorums.dedup();
    quorums.iter().all(|quorums| {
        let (n, w) = (usize::from(quorums.n).min(nodes.len()), usize::from(quorums.w).min(nodes.len()));
        let partitions = (0..ring.partitions().count()).map(|number| Partition(number as u16));
        partitions.into_iter().all(|partition| ring.homes(partition, n).iter().filter(is_left).count() > n - w)
    })
}
