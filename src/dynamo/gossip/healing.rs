//! Self-healing: decides when the cluster may forget a dead node without an operator.
//!
//! # Contract
//! [`check`] allows it only if all of this holds:
//! - Every other node reports that exactly the same one or two nodes are missing. A node that some peer still reaches
//!   therefore never qualifies.
//! - A majority of the voters has missed each of them for the configured time.
//! - Two nodes could not [form a sloppy quorum](pairs_need_homes) when they were last seen, and cannot now. Every
//!   write from the time when they still could has reached all its home nodes.
//! - No acknowledged write is lost, N nodes remain, and the node is not the last of its zone. With
//!   `auto-forget-below-n`, a zone may disappear, and N − 1 nodes are enough if that lowers neither R, W nor the
//!   majority of any database. That setting does not apply to a cluster with regions.
//! - The remaining home nodes of each of its partitions [hold every write](crate::dynamo::completeness), not counting
//!   those that are rebuilding or may have lost writes in a power failure.
//! - No database whose N follows its kind loses a copy.
//! - Every node has room for the partitions that it gains.
//!
//! The removal itself is an ordinary [ring change](super::change), which is refused if it breaks a kind's promise.
//! It is proposed at once and never saved as a request, because these conditions may no longer hold later.

use super::loss::Loss;
use crate::domain::causality::{Hlc, NodeId};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{Partition, Partitions};
use crate::domain::policy::Policy;
use crate::domain::ring::Ring;
use crate::domain::ring_config::desired_state::DesiredState;
use crate::domain::ring_config::plan::Plan;
use crate::domain::ring_config::{Configuration, Quorums};
use crate::dynamo::completeness::{Source, Verdict, verdict};
use crate::dynamo::message::change::OutageReport;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A node needs this many times the estimated size of its new partitions, which leaves room for compaction.
const SPACE_FACTOR: u64 = 2;

/// Whether two nodes can acknowledge a write by themselves only if they are its home nodes.
pub fn pairs_need_homes(policies: &[Policy]) -> bool {
    policies.iter().all(|policy| !policy.sloppy || policy.w > 2)
}

/// Measures how long each node has been down in outages that could be healed. After a larger one, the last node to return
/// thus gets the whole configured time.
#[derive(Debug, Default)]
pub struct Outages {
    lasted: BTreeMap<NodeId, Duration>,
    /// When each node was first seen up since [`pairs_need_homes`] became true. The others may still use sloppy quorums.
    strict_since: BTreeMap<NodeId, Hlc>,
    /// Every write up to this timestamp has reached all its home nodes.
    watermark: Hlc,
}

impl Outages {
    /// Records which nodes are up, and whether [`pairs_need_homes`], at the time `now`. Also takes the cluster watermark.
    pub fn observe_quorums(
        &mut self,
        up: impl Iterator<Item = NodeId>,
        pairs_need_homes: bool,
        now: Hlc,
        watermark: Hlc,
    ) {
        up.for_each(|node| _ = self.strict_since.entry(node).or_insert(now));
        self.strict_since.retain(|_, _| pairs_need_homes);
        self.watermark = watermark;
    }

    /// Whether the watermark has to rise before two dead nodes can be forgotten. It stands still in an idle cluster.
    pub fn awaits_watermark(&self) -> bool {
        self.strict_since.values().any(|since| *since > self.watermark)
    }

    /// Records which nodes have been down for the last `elapsed`. If they could be healed, returns their shortest total.
    pub fn observe(&mut self, down: &[NodeId], elapsed: Duration) -> Option<Duration> {
        self.lasted.retain(|node, _| down.contains(node));
        let is_strict = |node: &NodeId| self.strict_since.get(node).is_some_and(|since| *since <= self.watermark);
        if down.len() > 2 || (down.len() == 2 && !down.iter().all(is_strict)) {
            return None;
        }
        down.iter().for_each(|node| *self.lasted.entry(*node).or_default() += elapsed);
        self.lasted.values().copied().min()
    }
}

/// Why a node is not forgotten.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// This node has not responded, reaches a missing one, or misses others.
    #[error("node {0} does not confirm that it is the only node that is down")]
    Unconfirmed(NodeId),
    /// The outage is not one that [`Outages`] measures.
    #[error(
        "{0} nodes are down; at most two are forgotten, and two only if no database has had sloppy quorums with W below 3 \
         since all nodes were last up; start them, or run CLUSTER FORGET"
    )]
    TooMany(usize),
    /// Too few voters consider the node overdue.
    #[error("auto-forget-after-ms is not set, or has not passed, on more than half of the nodes")]
    NoMajority,
    /// Another dead node is still being removed.
    #[error("the copies of another dead node have not been restored yet")]
    StillHealing,
    /// Acknowledged writes may be lost.
    #[error("{0}")]
    Loss(Loss),
    /// This node may have lost writes that only the missing one still has.
    #[error("it may have the only copy of writes that node {0} has lost; start it, or accept that with CLUSTER FORGET")]
    Incomplete(NodeId),
    /// Fewer than N nodes would remain.
    #[error("fewer than N = {0} nodes would remain")]
    TooFewNodes(usize),
    /// A region would keep fewer copies.
    #[error("its region has no other node that could take over its copies")]
    FewerCopies,
    /// A zone would disappear.
    #[error("it is the last node of zone {0:?}")]
    LastOfZone(String),
    /// This node has too little disk space.
    #[error("node {0} has too little disk space for its share of the data")]
    NoSpace(NodeId),
}

/// Checks whether `dead` may be forgotten. `ring` is the configuration's ring that serves reads, and indexes into all
/// members. `reports` has the responses that agree on any second dead node, and `incomplete` names those that
/// may have lost writes.
pub fn check(
    dead: &BTreeSet<NodeId>,
    configuration: &Configuration,
    (ring, founded): (&Ring, Partitions),
    (reports, incomplete): (&BTreeMap<NodeId, OutageReport>, &BTreeSet<NodeId>),
    below_n: bool,
) -> Result<(), Obstacle> {
    if !configuration.removed.is_disjoint(&configuration.in_ring()) {
        return Err(Obstacle::StillHealing);
    }
    let confirms = |id: &NodeId| {
        dead.contains(id) || reports.get(id).is_some_and(|report| report.missing.as_ref() == dead.first())
    };
    if let Some(id) = ring.members().iter().find(|id| !confirms(id)) {
        return Err(Obstacle::Unconfirmed(*id));
    }
    let voters = configuration.voters();
    let agrees = |id: &&NodeId| reports.get(id).is_some_and(|report| report.is_overdue);
    if 2 * voters.iter().filter(agrees).count() <= voters.len() {
        return Err(Obstacle::NoMajority);
    }
    if let Some(loss) = Loss::of(configuration, ring, dead) {
        return Err(Obstacle::Loss(loss));
    }
    if !is_broken(Mutation::HealingIgnoresLostWrites) {
        check_copies(dead, configuration, ring, incomplete)?;
    }
    let after = configuration.target().with(&DesiredState::default(), dead, None);
    if after.quorums != configuration.target().quorums {
        return Err(Obstacle::FewerCopies);
    }
    let n = after.quorums.iter().map(|quorums| usize::from(quorums.n)).max().unwrap_or_default();
    let (left, below_n) = (after.taken().count(), below_n && after.regions.0.len() < 2);
    let keeps = |of: &Quorums| left >= usize::from(of.r.max(of.w)) && left / 2 >= usize::from(of.n) / 2;
    if left < n && !(below_n && after.quorums.iter().all(keeps)) {
        return Err(Obstacle::TooFewNodes(n));
    }
    let mut zones = dead.iter().filter_map(|id| configuration.position_of(id)).map(|position| &position.zone);
    if !below_n
        && let Some(zone) = zones.find(|zone| !zone.is_empty() && after.taken().all(|position| position.zone != **zone))
    {
        return Err(Obstacle::LastOfZone(zone.clone()));
    }
    let plan = Plan::between((ring, n), (&after.ring(founded, ring.members()).refined(ring.partitions()), n));
    for (at, id) in (0u16..).zip(ring.members()) {
        let Some(report) = reports.get(id) else { continue };
        let gained: usize = plan.moves.iter().filter(|((_, to), _)| *to == at).map(|(_, moved)| moved.len()).sum();
        let partition_bytes = report.used_bytes.checked_div(plan.homes[usize::from(at)].0.into()).unwrap_or_default();
        if partition_bytes.saturating_mul(SPACE_FACTOR * gained as u64) > report.spare_bytes {
            return Err(Obstacle::NoSpace(*id));
        }
    }
    Ok(())
}

/// Checks that no incomplete home node is waiting for the copies of `dead`.
fn check_copies(
    dead: &BTreeSet<NodeId>,
    configuration: &Configuration,
    ring: &Ring,
    incomplete: &BTreeSet<NodeId>,
) -> Result<(), Obstacle> {
    let quorums: BTreeSet<(u8, u8)> = configuration.ring.quorums.iter().map(|of| (of.n, of.w)).collect();
    let source = |id: NodeId| match incomplete.contains(&id) {
        _ if dead.contains(&id) => Source::Down,
        true => Source::Incomplete,
        false => Source::Complete,
    };
    for partition in (0..ring.partitions().count()).map(|number| Partition(number as u16)) {
        for &(n, w) in &quorums {
            let homes = ring.homes(partition, n.into());
            let ids = homes.iter().map(|home| ring.members()[usize::from(*home)]);
            let Some(waiting) = ids.clone().find(|id| incomplete.contains(id)) else { continue };
            let others: Vec<Source> = ids.filter(|id| *id != waiting).map(source).collect();
            let n = homes.len() as u8;
            if verdict(Policy { n, w: w.min(n), ..Policy::default() }, &others) == Verdict::Undecided {
                return Err(Obstacle::Incomplete(waiting));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::ring_config::regions::{DatabaseKind, Regions};
    use crate::dynamo::gossip::state::tests::{id, state_of};

    type Reports = BTreeMap<NodeId, OutageReport>;

    /// Marks a second dead node.
    const DEAD: OutageReport = OutageReport { missing: None, is_overdue: false, used_bytes: 0, spare_bytes: 0 };

    /// Checks node 1 in a cluster with one letter for each node's zone, after `change` has altered the facts.
    fn checked(zones: &str, change: impl FnOnce(&mut Configuration, &mut Reports)) -> Result<(), Obstacle> {
        checked_with((false, &[]), zones, change)
    }

    fn checked_with(
        (below_n, incomplete): (bool, &[u8]),
        zones: &str,
        change: impl FnOnce(&mut Configuration, &mut Reports),
    ) -> Result<(), Obstacle> {
        let mut state = state_of(&Vec::from_iter(1..=zones.len() as u8));
        for (member, zone) in state.members.values_mut().zip(zones.chars()) {
            member.zone = zone.to_string().replace('-', "");
        }
        let (ids, founded) = (Vec::from_iter(state.members.keys().copied()), state.founded().unwrap());
        let report = OutageReport { missing: Some(id(1)), is_overdue: true, used_bytes: 1 << 30, spare_bytes: 3 << 30 };
        let (mut configuration, mut reports) =
            (state.configuration(), ids[1..].iter().map(|id| (*id, report)).collect());
        change(&mut configuration, &mut reports);
        let incomplete = incomplete.iter().copied().map(id).collect();
        let is_dead = |node: &NodeId| *node == id(1) || reports.get(node) == Some(&DEAD);
        let dead = ids.iter().copied().filter(is_dead).collect();
        let ring = configuration.ring.ring(founded, &ids);
        check(&dead, &configuration, (&ring, founded), (&reports, &incomplete), below_n)
    }

    fn with_report(zones: &str, of: &[u8], change: impl Fn(&mut OutageReport)) -> Result<(), Obstacle> {
        checked(zones, |_, reports| of.iter().for_each(|n| change(reports.get_mut(&id(*n)).unwrap())))
    }

    #[test]
    fn all_nodes_must_confirm_the_outage_and_a_majority_its_duration() {
        assert_eq!(with_report("-----", &[2], |report| report.is_overdue = false), Ok(()));
        assert_eq!(with_report("-----", &[2, 3], |report| report.is_overdue = false), Err(Obstacle::NoMajority));
        assert_eq!(with_report("-----", &[4], |report| report.missing = None), Err(Obstacle::Unconfirmed(id(4))));
        let silent = checked("-----", |_, reports| reports.retain(|of, _| *of != id(5)));
        assert_eq!(silent, Err(Obstacle::Unconfirmed(id(5))));
        assert_eq!(checked("-----", |known, _| known.removed.extend([id(5)])), Err(Obstacle::StillHealing));
    }

    #[test]
    fn enough_copies_nodes_zones_and_space_must_remain() {
        let weak = checked("----", |known, _| known.ring.quorums[7] = Quorums::new(3, 1, 1));
        assert!(matches!(weak, Err(Obstacle::Loss(_))), "{weak:?}");
        assert_eq!(checked("---", |_, _| ()), Err(Obstacle::TooFewNodes(3)));
        assert_eq!(checked("abbcc", |_, _| ()), Err(Obstacle::LastOfZone("a".to_owned())));
        // Only the other node of the zone gains partitions, and its data doubles.
        assert_eq!(with_report("aabbcc", &[3, 4, 5, 6], |report| report.spare_bytes = 0), Ok(()));
        assert_eq!(with_report("aabbcc", &[2], |report| report.spare_bytes = 1 << 30), Err(Obstacle::NoSpace(id(2))));
    }

    #[test]
    fn enough_complete_copies_must_remain() {
        let with = |zones: &str, incomplete: &[u8], w: u8| {
            checked_with((true, incomplete), zones, |known, _| known.ring.quorums.iter_mut().for_each(|of| of.w = w))
        };
        assert_eq!(with("---", &[2], 2), Err(Obstacle::Incomplete(id(2))));
        assert_eq!(with("aabbcc", &[3], 2), Err(Obstacle::Incomplete(id(3))));
        assert_eq!(with("aabbcc", &[2], 2), Ok(()), "the nodes of one zone share no partition");
        assert_eq!(with("----", &[2], 3), Ok(()), "the third home node has every write");
        assert!(matches!(with("----", &[2, 3, 4], 3), Err(Obstacle::Incomplete(_))));
    }

    #[test]
    fn two_nodes_are_forgotten_only_if_they_share_no_write_quorum() {
        assert_eq!(with_report("aaaabbbccc", &[2], |report| *report = DEAD), Ok(()));
        assert!(matches!(with_report("aaaabbbccc", &[5], |report| *report = DEAD), Err(Obstacle::Loss(_))));
        assert_eq!(with_report("aabbbccc", &[2], |report| *report = DEAD), Err(Obstacle::LastOfZone("a".to_owned())));

        let (mut outages, second) = (Outages::default(), Duration::from_secs(1));
        outages.observe_quorums([1, 2].map(id).into_iter(), true, Hlc(10), Hlc(9));
        assert_eq!(outages.observe(&[id(1), id(2)], second), None, "they may have the only copies of a sloppy write");
        outages.observe_quorums([1, 2].map(id).into_iter(), true, Hlc(20), Hlc(10));
        assert_eq!(outages.observe(&[id(1)], 9 * second), Some(9 * second));
        assert_eq!(outages.observe(&[id(1), id(2)], second), Some(second), "each node is timed separately");
        assert_eq!(outages.observe(&[id(1), id(3)], second), None, "node 3 may not know of the strict quorums");
        outages.observe_quorums(std::iter::empty(), pairs_need_homes(&[Policy::default()]), Hlc(30), Hlc(30));
        assert_eq!(outages.observe(&[id(1), id(2)], second), None);
    }

    #[test]
    fn the_watermark_is_awaited_once_after_the_quorums_have_become_strict() {
        let mut outages = Outages::default();
        let mut awaits = |is_strict, now, watermark| {
            outages.observe_quorums([id(1)].into_iter(), is_strict, Hlc(now), Hlc(watermark));
            outages.awaits_watermark()
        };
        assert_eq!([awaits(false, 5, 1), awaits(true, 6, 5), awaits(true, 9, 6)], [false, true, false]);
    }

    #[test]
    fn a_region_keeps_its_copies() {
        let local = |known: &mut Configuration, _: &mut Reports| {
            known.ring.regions = Regions(vec!["a".to_owned(), "b".to_owned()]);
            known.ring.quorums[7] = DatabaseKind::Local.quorums(&known.ring);
        };
        assert_eq!(checked("aaaabbb", local), Ok(()));
        assert_eq!(checked("aaabbbb", local), Err(Obstacle::FewerCopies));
    }

    #[test]
    fn fewer_than_n_nodes_may_remain_only_if_no_quorum_shrinks() {
        let with =
            |zones, n, r, w| checked_with((true, &[]), zones, |known, _| known.ring.quorums[7] = Quorums::new(n, r, w));
        assert_eq!(with("abc", 3, 2, 2), Ok(()));
        assert_eq!(with("-----", 5, 3, 3), Ok(()));
        assert_eq!(with("---", 3, 1, 3), Err(Obstacle::TooFewNodes(3)));
        assert_eq!(with("----", 4, 3, 3), Err(Obstacle::TooFewNodes(4)));
        assert_eq!(with("----", 5, 3, 3), Err(Obstacle::TooFewNodes(5)));
    }

    #[test]
    fn time_counts_only_while_no_other_node_is_down_and_restarts_after_a_return() {
        let (mut outages, second) = (Outages::default(), Duration::from_secs(1));
        assert_eq!(outages.observe(&[id(1)], second), Some(second));
        assert_eq!(outages.observe(&[id(1), id(2)], 100 * second), None);
        assert_eq!(outages.observe(&[id(1)], second), Some(2 * second));
        assert_eq!(outages.observe(&[], second), None);
        assert_eq!(outages.observe(&[id(1)], second), Some(second));
    }
}
