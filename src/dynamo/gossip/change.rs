//! Ring changes as a state machine: computes the configuration that follows the current one, once its preconditions
//! hold.
//!
//! ```text
//!          requested changes       all know it, new homes complete        all know it
//!   stable ---------> transfer --------------------------------> switched ------------> stable
//!                      |  ^ more requests, dead nodes             | ^ dead nodes         then a node with no position
//!                      |  |                                       | |                    and no data is removed
//!                      +--+---> stable, if all requests are withdrawn
//! ```
//!
//! A transfer runs twice, as in the live migration of a virtual machine. The *pre-copy* moves nearly all the data, while
//! [drafts](crate::dynamo::draft::votes) are decided by the old ring alone and reach the new one afterwards. Nothing
//! relies on that pass. It is followed by the phase `transfer`, to which the rules below apply in full, and which only
//! has to compare the data (rule 11). A new target leads back to the pre-copy. If a node is down, the pre-copy starts
//! without it, and is repeated once all nodes know the version.
//!
//! # Contract
//! [`next`] is a pure function, so all voters with the same facts compute the same result. That result is only a
//! proposal: nodes act on it after a vote ([`super::vote`]) has decided it. If the change cannot proceed yet,
//! [`Waiting`] gives the reason.
//!
//! # Rules
//! Tests and comments cite these rules by number. Only rules 8 and 14 wait for every node, and a node *knows* a version
//! in the sense of rule 6.
//!
//! ## Agreement
//! 1. Version v + 1 is decided by single-decree Paxos. The voters are the nodes that serve reads in v, except those
//!    declared dead. Only voters propose, and a decision needs more than half of them. A proposer that finds v + 1
//!    already decided adopts it and proposes v + 2. *Without this rule,* two nodes start different changes, and reads
//!    under one miss writes under the other.
//! 2. An operator's request is saved as desired state and spreads by gossip. A voter that sees requests missing from
//!    the configuration proposes one transfer for all of them. New requests replace the target during `transfer`, and
//!    wait for `stable` during `switched`. On the minority side of a network partition, they wait. *Without this rule,*
//!    each side of a network partition completes its own change.
//! 3. Cancelling is a vote that returns from `transfer` to `stable` with the old ring. After the switch, the operator
//!    must request the reverse change instead. *Without this rule,* nodes that already read from the new ring miss
//!    writes to the old one.
//!
//! ## Requests
//! 4. During `transfer` and `switched`, a write needs W acknowledgements from the old ring **and** W from the new one.
//!    A node that is in both rings counts for both. Each ring has its own N, R and W, capped by its number of nodes.
//!    *Without this rule,* a read quorum in one ring misses a write that only the other ring acknowledged.
//! 5. A read uses one ring: the old one until the switch, and the new one afterwards. No node switches on its own, even
//!    for a partition that is fully copied. *Without this rule,* a node switches early, the change is cancelled, and
//!    its reads miss later writes.
//! 6. A node reports that it knows version v only after all its requests from earlier versions have finished or been
//!    abandoned. *Without this rule,* an earlier write completes on the old ring after the new home node has copied.
//! 7. A home node whose copy of a partition is incomplete accepts writes for it, but serves no reads. *Without this
//!    rule,* a read counts a node that does not have the data yet.
//!
//! ## Copying
//! 8. New home nodes start to copy only when **all** nodes know the version. *Without this rule,* a node that has not
//!    heard of the change writes only to the old ring, after the copy was made.
//! 9. A new home node copies from N − W + 1 complete old home nodes, or from all that remain. Removed nodes do not
//!    count. It streams from one and compares Merkle trees with the others. *Without this rule,* the only source is the
//!    replica that missed a write.
//! 10. A node reports that it is complete only after it has fsynced the data. *Without this rule,* it reports
//!     completion, crashes and loses the data.
//! 11. Completeness applies to **one** version. A new home node that learns of a later version compares its data again.
//!     A node that already serves reads stays complete. *Without this rule,* a change is cancelled and requested again,
//!     and the node misses the writes in between.
//! 12. If the new R plus the old W is at most the old N, or if N − W falls, home nodes that stay also compare their
//!     data as in rule 9 before they report completion. *Without this rule,* a read after R is lowered, or a node that
//!     joins after the ring has shrunk, asks only a replica that missed a write.
//! 13. A new home node adopts the highest garbage-collection watermark that its sources had before they read their
//!     data. Once **all** complete old home nodes have responded, it drops any data that it held earlier, that is at or
//!     below this watermark, and that none of them has. *Without this rule,* an old hinted copy revives a value whose
//!     tombstone was collected.
//!
//! ## Leaving
//! 14. The cluster moves from `switched` to `stable` only when all nodes know the version. *Without this rule,* a node
//!     still reads from the old ring, which no longer receives writes.
//! 15. A former home node, including one left over from a cancelled change, compares its data with **every** home node
//!     of the ring that serves reads. It deletes its copies only when all of them have the data on disk. A fallback
//!     node does the same if its hint names a node that is no longer a home node. *Without this rule,* a write that
//!     exists only on former home nodes is lost, or is left with too few copies.
//! 16. Before a node deletes a copy that it has handed over (rule 15, or a delivered hint), it confirms with more than
//!     half of the voters that its version is the latest. One check covers a page of keys. *Without this rule,* it
//!     hands the copy to a node that was declared dead, and deletes its own.
//! 17. A node that is in no ring coordinates no requests and accepts no copies. It stays in the cluster until it
//!     reports that it is empty, for the version that removed its position. A final vote then removes it, and it stops.
//!     *Without this rule,* it accepts a write after reporting that it is empty, and leaves with that copy.
//! 18. An operator declares nodes dead by forgetting or replacing them, or [self-healing](super::healing) does, and one
//!     vote confirms all of them in any phase. The other nodes close their links, accept nothing from them and stop
//!     waiting for them. Their ids are never used again. *Without this rule,* a node survives behind a network
//!     partition and keeps using the old ring.
//! 19. Unless the operator forces it, nodes are declared dead only if every partition keeps at least N − W + 1 home
//!     nodes. Dead nodes could still form a sloppy quorum among themselves, so the operator vouches that they are off.
//!     *Without this rule,* the dead nodes have the only copies of acknowledged writes.
//!
//! ## Garbage collection during a change
//! 20. Each stability round belongs to one configuration version. Watermarks stop at the first version of a change.
//!     They rise again only after a round in `stable`, once no node holds copies for another one. *Without this rule,*
//!     removing a node lets the watermark pass a tombstone that one home node lacks, and the deleted value returns.
//! 21. A joining node coordinates requests only when all nodes know the version. Its timestamps are above the highest
//!     watermark and garbage-collection watermark that they report. *Without this rule,* its clock is behind, so its
//!     first write is acknowledged but ignored as an old copy.
//! 22. A node confirms durability to another node only after the requests that it was running when asked have finished.
//!     *Without this rule,* a slow read returns a value after its delete was acknowledged and garbage-collected.

use super::loss::Loss;
use crate::domain::causality::NodeId;
use crate::domain::ring::Ring;
use crate::domain::ring_config::desired_state::{DesiredState, RequestedPosition};
use crate::domain::ring_config::{Configuration, MemberList, Phase};
use crate::dynamo::message::change::ChangeReport;
use std::collections::{BTreeMap, BTreeSet};

#[cfg(test)]
mod tests;

/// The inputs from which a node decides whether to propose a configuration.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    pub configuration: &'a Configuration,
    /// What operators have asked for.
    pub desired_state: &'a DesiredState,
    /// The current members: every node that has a position, has requested one, or still holds data.
    pub members: &'a BTreeSet<NodeId>,
    /// The latest report from each member, including this node.
    pub reports: &'a BTreeMap<NodeId, ChangeReport>,
    /// The configuration's ring that serves reads.
    pub ring: &'a Ring,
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
    /// These nodes cannot be declared dead, because acknowledged writes may be lost.
    TooFewHomes(BTreeSet<NodeId>, Loss),
}

/// Returns the configuration to propose next, or the reason to wait.
pub fn next(facts: Facts) -> Result<Configuration, Waiting> {
    let present = facts.configuration;
    let (dead, refused) = facts.deaths();
    let mut following = present.successor();
    if !dead.is_empty() {
        following.removed.extend(&dead);
        following.last_death = following.version;
    }
    if present.phase != Phase::Switched {
        following.other = facts.target(&following.removed);
        let is_last_pass = present.phase == Phase::Transfer && following.other == present.other;
        following.phase = match following.other {
            None => Phase::Stable,
            Some(_) if is_last_pass => Phase::Transfer,
            Some(_) => Phase::PreCopy,
        };
    }
    let has_changed = (following.phase, &following.other) != (present.phase, &present.other);
    if !dead.is_empty() || has_changed {
        // The first configuration was derived from the member list without a vote, so all nodes must confirm it first.
        let gone = &following.removed | facts.forced;
        let unsure = if present.version == 0 { facts.unconfirmed(&gone, |_| true) } else { BTreeSet::new() };
        return if unsure.is_empty() { Ok(following) } else { Err(Waiting::ToKnow(unsure)) };
    }
    let stepped = match present.phase {
        Phase::Stable => facts.remove_drained_nodes(following),
        Phase::PreCopy => facts.all_have_copied().map(|()| Configuration { phase: Phase::Transfer, ..following }),
        Phase::Transfer => facts.switch(following),
        Phase::Switched => facts.finish(following),
    };
    // If a node cannot be declared dead yet, report that reason first, because it matters most to the operator.
    stepped.map_err(|waiting| refused.unwrap_or(waiting))
}

impl Facts<'_> {
    /// The members outside `gone` that have not sent a report for the current configuration that satisfies `predicate`.
    fn unconfirmed(&self, gone: &BTreeSet<NodeId>, predicate: impl Fn(&ChangeReport) -> bool) -> BTreeSet<NodeId> {
        let digest = self.configuration.digest();
        let has_said = |id: &&NodeId| {
            let report = self.reports.get(id).filter(|report| report.digest == digest);
            report.is_some_and(&predicate)
        };
        self.members.iter().filter(|id| !gone.contains(id) && !has_said(id)).copied().collect()
    }

    /// The nodes to declare dead now, and the reason why any others must wait.
    fn deaths(&self) -> (BTreeSet<NodeId>, Option<Waiting>) {
        let requested = self.desired_state.deaths(self.configuration);
        let unforced = &requested - self.forced;
        if !unforced.is_empty()
            && let Some(loss) = Loss::of(self.configuration, self.ring, &requested)
        {
            return (&requested & self.forced, Some(Waiting::TooFewHomes(unforced, loss)));
        }
        (requested, None)
    }

    /// The list that fulfils the requested changes, or `None` if the ring is to stay as it is.
    fn target(&self, removed: &BTreeSet<NodeId>) -> Option<MemberList> {
        let (ring, planned) = (&self.configuration.ring, self.configuration.other.as_ref());
        let mut target = ring.with(self.desired_state, removed, planned);
        // Never propose an invalid list. Requests from two sides of a network partition could together remove every
        // node, and no node could decode a list that exceeds the limits.
        if target == *ring || target.check().is_err() {
            return None;
        }
        // A transfer in progress is not restarted just to even out its ring.
        if planned.is_some_and(|planned| planned.is_even) || planned != Some(&target) {
            target.even_out(ring);
        }
        Some(target)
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
        self.all_have_copied()?;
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

    fn all_have_copied(&self) -> Result<(), Waiting> {
        self.all_know()?;
        let copying = self.unconfirmed(&self.configuration.removed, |report| report.progress.complete);
        if copying.is_empty() { Ok(()) } else { Err(Waiting::ToCopy(copying)) }
    }

    fn all_know(&self) -> Result<(), Waiting> {
        let unaware = self.unconfirmed(&self.configuration.removed, |report| report.progress.knows);
        if unaware.is_empty() { Ok(()) } else { Err(Waiting::ToKnow(unaware)) }
    }
}
