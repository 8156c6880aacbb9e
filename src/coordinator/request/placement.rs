//! Finds the home nodes of a key and the other nodes that may take part in a request, in a given view.
//!
//! During a ring change, a read uses one ring and a write uses both: see [`crate::dynamo::quorum`]. Only a home node in
//! the ring that serves reads coordinates writes, because it holds the values that they overwrite. A node that is in
//! neither ring coordinates no writes and takes part in none.
//!
//! A node that was declared dead keeps its place until the change ends. Meanwhile, the next ring's home nodes still act
//! as its fallback nodes if it had any, and R and W are capped at the nodes that remain.
//!
//! In a regional or local database, each region runs the ordinary protocol among its *voters*: the R + W − 1 nearest home nodes.
//! With two copies per region, these are both local nodes and one distant node, which is needed only if a local one
//! fails. The other home nodes are *learners*. An operation's [`policy`] has the number of voters as its N, and the
//! functions that take such an `n` count only the voters as home nodes.
//!
//! Home nodes are listed in the order in which they act as the first home. That is the order of the preference list,
//! unless the database [shares its first homes](shares_first_homes).

use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{Partition, StorageKey, Token};
use crate::domain::policy::Policy;
use crate::domain::ring::Ring;
use crate::domain::ring_config::MemberList;
use crate::dynamo::ledger::Absent;
use crate::dynamo::message::operation::{MAJORITY_OF_HOMES, Operation};
use crate::dynamo::quorum::latency::rank;
use crate::dynamo::quorum::{Candidate, Candidates, put};
use crate::dynamo::standing::Standing;
use crate::dynamo::transaction::homes::{Nodes, majority, voters};
use crate::membership::view::{Node, View};
use smallvec::SmallVec;

/// The maximum number of fallback nodes for one request. More would be needed only if all of these failed during it.
const FALLBACKS_MAX: usize = 8;

/// The number of voters of each region in a local database.
pub const VOTERS: u8 = 3;

/// Whether an operation may be forwarded to another coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// It may be forwarded once, for example if this node is not a home node of the key.
    Once,
    /// The operation may go only to the first home, because it was already forwarded or no other node was reachable.
    Never,
}

/// The policy an operation runs under: its database's, with the R and W it asks for.
pub fn policy(view: &View, operation: &Operation) -> Policy {
    among_voters(view, global_policy(view, operation))
}

/// Like [`policy`], but its N includes the learners.
#[inline]
pub fn global_policy(view: &View, operation: &Operation) -> Policy {
    let capped = view.policy_of(&operation.key);
    let w = operation.w.unwrap_or(capped.w).min(capped.n);
    Policy { w, dw: capped.dw.min(w), ..with_r(capped, operation.r) }
}

/// Reduces the N of a regional policy to the number of voters.
#[inline]
pub fn among_voters(view: &View, policy: Policy) -> Policy {
    policy.within_region().filter(|_| view.has_regions()).unwrap_or(policy)
}

/// Whether some home nodes of a key are only learners under a policy that has come from [`policy`].
pub fn has_learners(view: &View, key: &StorageKey, policy: Policy) -> bool {
    policy.n < view.policy_of(key).n
}

/// Whether each region runs its own transactions on a database, in the ring that serves reads.
#[inline]
pub fn is_local(view: &View, database: u8) -> bool {
    is_local_in(&view.configuration.ring, &view.policies, database)
}

/// Like [`is_local`], for the ring with this list and these policies.
#[inline]
pub fn is_local_in(list: &MemberList, policies: &[Policy], database: u8) -> bool {
    let database = usize::from(database);
    list.quorums[database].is_local() && policies[database].within_region().is_some()
}

/// The number of home nodes that vote on a key's transactions, in the ring that serves reads.
#[inline]
pub fn voter_count(view: &View, database: u8) -> u8 {
    if is_local(view, database) { VOTERS } else { view.policy(database).n }
}

/// The `count` voters of this node's region among some home nodes.
fn own_voters(view: &View, homes: &[u16], count: u8) -> Nodes {
    voters(homes, count, Some(view.me as u16), |node| &view.node(node).region)
}

/// A policy with the R that a read asks for.
pub fn with_r(policy: Policy, r: Option<u8>) -> Policy {
    match r {
        Some(MAJORITY_OF_HOMES) => Policy { r: policy.n / 2 + 1, sloppy: false, ..policy },
        r => Policy { r: r.unwrap_or(policy.r).min(policy.n), ..policy },
    }
}

/// The thresholds of a write in the ring that serves reads, and in the other ring during a change. `policy` comes from
/// [`policy`], and is sloppy only if fallback nodes count toward a majority.
pub fn wanted(view: &View, key: &StorageKey, policy: Policy, w: Option<u8>) -> put::Wanted {
    let needs = |policy: Policy| put::Thresholds { n: policy.n, w: policy.w };
    let (sync, sloppy, counts_fallbacks) = (policy.dw > 0, view.policy_of(key).sloppy, policy.sloppy);
    let fallbacks_max = if counts_fallbacks { u8::MAX } else { policy.w.saturating_sub(policy.n / 2 + 1) };
    let wanted = put::Wanted { needs: needs(policy), other: None, sync, sloppy, fallbacks_max, has_dead_home: false };
    let Some(other) = view.other.as_ref().filter(|_| !is_broken(Mutation::WriteToOneRing)) else { return wanted };
    let (partition, mut has_dead_home) = (view.partition_of(key), false);
    let mut needs_in = |ring: &Ring, policy: Policy| {
        let remaining = remaining(view, ring, ring.homes(partition, policy.n.into()).iter().copied(), counts_fallbacks);
        has_dead_home |= remaining.is_some() && counts_fallbacks;
        let w = policy.w.min(policy.n).min(remaining.unwrap_or(u8::MAX));
        needs(Policy { w, ..policy })
    };
    let capped = other.policies[usize::from(key.database())];
    let other = Some(needs_in(&other.ring, Policy { w: w.unwrap_or(capped.w), ..capped }));
    let n = view.policy_of(key).n;
    let needs = needs_in(&view.ring, Policy { n, ..policy });
    put::Wanted { needs, other, has_dead_home: has_dead_home && may_stand_in(view, n.into()), ..wanted }
}

/// Whether the other ring's home nodes may count in place of a dead one. A ring of only `n` nodes has strict quorums,
/// and keeps them while a new node is copying.
fn may_stand_in(view: &View, n: usize) -> bool {
    (view.ring.width() > n || !view.phase.is_copying()) && !is_broken(Mutation::DeadHaveNoFallbacks)
}

/// The number of responses that a read needs from these candidates.
pub fn read_quorum(view: &View, candidates: &Candidates, policy: Policy) -> u8 {
    let homes = candidates.iter().filter(|candidate| candidate.home).map(|candidate| candidate.node);
    let remaining = view.other.as_ref().and_then(|_| remaining(view, &view.ring, homes, policy.sloppy));
    remaining.map_or(policy.r, |remaining| policy.r.min(remaining))
}

/// If some of `homes` are dead, the number of nodes that can still count toward a quorum. It is at least 1, so that a
/// request fails if none is left.
fn remaining(view: &View, ring: &Ring, homes: impl Iterator<Item = u16> + Clone, sloppy: bool) -> Option<u8> {
    let is_living = |node: &u16| !view.node(*node).is_dead;
    if homes.clone().all(|home| is_living(&home)) || is_broken(Mutation::QuorumsCountDead) {
        return None;
    }
    let count = match sloppy {
        true => ring.preference(Partition(0)).iter().copied().filter(is_living).count(),
        false => homes.filter(is_living).count(),
    };
    Some(u8::try_from(count.max(1)).unwrap_or(u8::MAX))
}

/// Whether this node is the key's only home node, in every ring that takes writes.
pub fn is_alone(view: &View, key: &StorageKey, n: u8) -> bool {
    let (me, partition) = ([view.me as u16], view.partition_of(key));
    homes(view, key, n).eq(me) && other_homes(view, partition, key.database()).is_none_or(|homes| homes == me)
}

/// Whether no ring change is giving the key other home nodes, another order of them, or another policy.
pub fn keeps_its_homes(view: &View, key: &StorageKey) -> bool {
    view.other.as_ref().is_none_or(|other| {
        let (partition, database) = (view.partition_of(key), key.database());
        other.policies[usize::from(database)] == view.policy(database)
            && is_shared_in(&other.ring, other_list(view), &other.policies, database)
                == shares_first_homes(view, database)
            && other_homes(view, partition, database) == Some(ordered_homes(view, partition, database))
    })
}

/// Whether the nodes may disagree about which home nodes or policy serve the key's reads. A majority of one ring then
/// decides nothing.
pub fn is_switching(view: &View, key: &StorageKey) -> bool {
    view.phase.is_near_switch() && !keeps_its_homes(view, key)
}

/// During a ring change, the partition's home nodes in the ring that takes only writes.
pub fn other_homes(view: &View, partition: Partition, database: u8) -> Option<&[u16]> {
    let other = view.other.as_ref()?;
    Some(homes_in(&other.ring, other_list(view), &other.policies, (partition, database)))
}

fn other_list(view: &View) -> &MemberList {
    view.configuration.other.as_ref().unwrap_or(&view.configuration.ring)
}

/// All home nodes of a partition in the ring that serves reads, including the learners.
#[inline]
pub fn ordered_homes(view: &View, partition: Partition, database: u8) -> &[u16] {
    homes_in(&view.ring, &view.configuration.ring, &view.policies, (partition, database))
}

#[inline]
fn homes_in<'a>(
    ring: &'a Ring,
    list: &MemberList,
    policies: &[Policy],
    (partition, database): (Partition, u8),
) -> &'a [u16] {
    match is_shared_in(ring, list, policies, database) && !is_broken(Mutation::FirstHomesStaySpread) {
        true => ring.shared_homes(partition, database),
        false => ring.homes(partition, policies[usize::from(database)].n.into()),
    }
}

/// Whether the keys of a database that have the same home nodes have them in the same order, in the ring that serves
/// reads. The option takes effect only with three copies and without regions.
#[inline]
pub fn shares_first_homes(view: &View, database: u8) -> bool {
    is_shared_in(&view.ring, &view.configuration.ring, &view.policies, database)
}

#[inline]
fn is_shared_in(ring: &Ring, list: &MemberList, policies: &[Policy], database: u8) -> bool {
    let database = usize::from(database);
    list.quorums[database].first_homes.are_shared_among(ring.width())
        && policies[database].n == 3
        && list.regions.is_empty()
}

/// The key's `n` home nodes in the ring that serves reads.
#[inline]
pub fn homes(view: &View, key: &StorageKey, n: u8) -> impl Iterator<Item = u16> {
    homes_at(view, (key.token(), key.database()), n)
}

/// Whether this node is one of the key's `n` [`homes`].
#[inline]
pub fn is_home(view: &View, key: &StorageKey, n: u8) -> bool {
    homes(view, key, n).any(|home| usize::from(home) == view.me)
}

/// Like [`homes`], for a key's token and database.
#[inline]
pub fn homes_at(view: &View, (token, database): (Token, u8), n: u8) -> impl Iterator<Item = u16> {
    let (partition, copies) = (view.ring.partitions().of(token), view.policy(database).n);
    let all = ordered_homes(view, partition, database);
    let voters = (n < copies).then(|| own_voters(view, all, n));
    (0..all.len().min(n.into())).map(move |at| voters.as_deref().unwrap_or(all)[at])
}

/// Whether this node reaches no majority of the key's home nodes, but no peer confirms that they are down or cut off. The
/// fault is then probably this node's own and brief, as when it has just started.
pub fn may_regain_majority(view: &View, key: &StorageKey, n: u8) -> bool {
    let has_majority =
        |test: fn(&Node) -> bool| homes(view, key, n).filter(|at| test(view.node(*at))).count() >= majority(n.into());
    !has_majority(Node::is_reachable) && has_majority(|node| !node.standing().is_lost()) && hears_a_peer(view)
}

/// Whether any other node responds to heartbeats.
pub fn hears_a_peer(view: &View) -> bool {
    view.nodes.iter().any(|node| node.link.is_some() && node.standing().is_heard())
}

/// The nodes that this one cannot hear, and that vote on none of these keys (each a token and a database). If only this
/// region votes, all distant nodes count, because a cut may have begun that this node has not noticed yet.
pub fn unrelated_outages(view: &View, keys: impl IntoIterator<Item = (Token, u8)>) -> Absent {
    let unheard = view.nodes.iter().filter(|node| !node.is_dead && !node.standing().is_heard());
    let (mut absent, mut keys) = (Absent::from_iter(unheard.map(|node| node.tag)), keys.into_iter().peekable());
    let mut stays_local = view.has_regions() && view.other.is_none() && keys.peek().is_some();
    while (stays_local || !absent.is_empty())
        && let Some((token, database)) = keys.next()
    {
        let partition = view.ring.partitions().of(token);
        let voters = homes_at(view, (token, database), voter_count(view, database));
        for home in voters.chain(other_homes(view, partition, database).unwrap_or_default().iter().copied()) {
            absent.retain(|tag| *tag != view.node(home).tag);
            stays_local &= is_local(view, database) && !view.is_distant(home);
        }
    }
    for node in view.nodes.iter().take_while(|_| stays_local) {
        if node.is_distant && !node.is_dead && !absent.contains(&node.tag) {
            absent.push(node.tag);
        }
    }
    absent
}

/// Whether R of the key's home nodes are reachable. `avoid`: as in [`candidates`].
pub fn reaches(view: &View, key: &StorageKey, policy: Policy, avoid: &[NodeTag]) -> bool {
    homes(view, key, policy.n).filter(|node| is_reachable(view, *node, avoid)).count() >= usize::from(policy.r)
}

/// The first home node that is reachable and not about to stop. Without a lease, this is a good guess at the first
/// home, which is enough for reads. `avoid`: as in [`candidates`].
pub fn first_reachable_home(view: &View, key: &StorageKey, n: u8, avoid: &[NodeTag]) -> Option<u16> {
    let serves = |node: u16| is_reachable(view, node, avoid) && !view.node(node).is_leaving();
    homes(view, key, n).find(|node| usize::from(*node) == view.me || serves(*node))
}

/// The [`first_reachable_home`], unless that node is slow and another one is not.
pub fn first_responsive_home(view: &View, key: &StorageKey, n: u8, avoid: &[NodeTag]) -> Option<u16> {
    let slow = homes(view, key, n).map(|at| view.node(at)).filter(|node| node.standing() != Standing::Serving);
    let avoided: SmallVec<[NodeTag; 8]> = slow.map(|node| node.tag).chain(avoid.iter().copied()).collect();
    first_reachable_home(view, key, n, &avoided).or_else(|| first_reachable_home(view, key, n, avoid))
}

/// A node's usual response time in microseconds. A slow node ranks last, even if only some of its responses are slow.
pub fn typical_us(view: &View, node: u16) -> u32 {
    let node = view.node(node);
    if node.standing() == Standing::Serving { node.health.typical_us() } else { u32::MAX }
}

/// The fastest of the key's other reachable home nodes. A node that is about to stop comes last, because it may exit
/// before it responds. `avoid`: as in [`candidates`].
pub fn fastest_other_home(view: &View, key: &StorageKey, n: u8, avoid: &[NodeTag]) -> Option<u16> {
    let serves = |node: &u16| usize::from(*node) != view.me && is_reachable(view, *node, avoid);
    let others = || homes(view, key, n).filter(serves);
    let quickest_us = others().map(|node| typical_us(view, node)).min()?;
    let is_leaving = |node: u16| view.node(node).is_leaving();
    others().min_by_key(|&node| (is_leaving(node), view.is_distant(node), rank(typical_us(view, node), quickest_us)))
}

fn is_reachable(view: &View, node: u16, avoid: &[NodeTag]) -> bool {
    let node = view.node(node);
    !avoid.contains(&node.tag) && node.is_reachable()
}

/// The nodes that may take part in a request for a key, in preference order. This node is among
/// them, unless it is in no ring. `avoid` lists the nodes that have just refused the request.
pub fn candidates(view: &View, key: &StorageKey, policy: Policy, avoid: &[NodeTag]) -> Candidates {
    candidates_in(view, (view.partition_of(key), key.database()), policy, avoid)
}

/// The [`candidates`] for all keys of a database in one partition.
pub fn candidates_in(
    view: &View,
    (partition, database): (Partition, u8),
    policy: Policy,
    avoid: &[NodeTag],
) -> Candidates {
    let (me, homes) = (view.me as u16, usize::from(view.policy(database).n));
    let reachable = |node: u16| node == me || is_reachable(view, node, avoid);
    let listed = view.ring.preference(partition).iter().take(homes + FALLBACKS_MAX).copied().enumerate();
    let fallback = |node| Candidate { node, reachable: reachable(node), ..Candidate::default() };
    let mut candidates: Candidates =
        listed.map(|(at, node)| Candidate { home: at < homes, ..fallback(node) }).collect();
    let takes_part = view.is_in_ring(view.me) || is_broken(Mutation::UnplacedServes);
    if takes_part && !candidates.iter().any(|candidate| candidate.node == me) {
        candidates.push(fallback(me));
    }
    for node in other_homes(view, partition, database).unwrap_or_default().iter().copied() {
        match candidates.iter_mut().find(|candidate| candidate.node == node) {
            Some(candidate) => candidate.other_home = true,
            None => candidates.push(Candidate { other_home: true, ..fallback(node) }),
        }
    }
    if view.has_regions() {
        localize(view, (partition, database), policy, &mut candidates);
    }
    candidates
}

/// Marks the distant candidates and the learners, and puts the local nodes of each role first.
fn localize(
    view: &View,
    (partition, database): (Partition, u8),
    Policy { n, sloppy, .. }: Policy,
    candidates: &mut Candidates,
) {
    let voters_in = |ring: &Ring, policy: Policy, count: u8| {
        let homes = ring.homes(partition, policy.n.into());
        let voters = own_voters(view, homes, count);
        let left = voters.iter().filter(|node| !view.node(**node).standing().is_lost()).count();
        // As in a partition, other nodes then stand in. Learners have the data, which fallback nodes lack.
        if sloppy && left < usize::from(policy.r.max(policy.w)) { Nodes::from_slice(homes) } else { voters }
    };
    let read = voters_in(&view.ring, view.policy(database), n);
    let other = view.other.as_ref().map_or_else(Nodes::new, |other| {
        let policy = other.policies[usize::from(database)];
        // A connection's own W may need more voters than the database's.
        voters_in(&other.ring, policy, among_voters(view, policy).n.max(n))
    });
    for candidate in candidates.iter_mut() {
        let (home, other_home) = (read.contains(&candidate.node), other.contains(&candidate.node));
        let learner = candidate.is_home() && !home && !other_home;
        *candidate = Candidate { home, other_home, learner, distant: view.is_distant(candidate.node), ..*candidate };
    }
    candidates.sort_by_key(|candidate| (!candidate.home, candidate.distant));
}

/// Whether a node is distant or does not keep up, and its link has so much unacknowledged data that it should get no
/// more than necessary.
pub fn has_full_link(view: &View, node: u16) -> bool {
    let node = view.node(node);
    (node.is_distant || !node.standing().keeps_up()) && node.link.as_ref().is_some_and(|link| link.is_full())
}

/// Removes the nodes that must not be read: learners, and the home nodes of the next ring while they are still copying.
/// The latter stay if they [may stand in](may_stand_in) for a dead home node.
pub fn readable(view: &View, mut candidates: Candidates) -> Candidates {
    if view.has_regions() {
        candidates.retain(|candidate| !candidate.learner);
    }
    if is_broken(Mutation::ReadWhileCopying) {
        return candidates;
    }
    let homes = || candidates.iter().filter(|candidate| candidate.home);
    let is_dead = |candidate: &Candidate| view.node(candidate.node).is_dead;
    if view.phase.is_copying() && !(homes().any(is_dead) && may_stand_in(view, homes().count())) {
        candidates.retain(|candidate| candidate.home || !candidate.other_home);
    }
    candidates
}

/// Whether this node is a home node of the key in the write-only ring, but not in the ring that serves reads. This is
/// false if a home node there is dead, because this node then still serves reads as its fallback node.
pub fn is_other_home(view: &View, key: &StorageKey) -> bool {
    let (me, partition) = (view.me as u16, view.partition_of(key));
    let is_other = other_homes(view, partition, key.database()).is_some_and(|homes| homes.contains(&me));
    let is_me_or_dead = |home: u16| home == me || view.node(home).is_dead;
    is_other && !homes(view, key, view.policy_of(key).n).any(is_me_or_dead)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::NodeId;
    use crate::domain::ring::{Ring, RingMember};
    use crate::domain::ring_config::Phase;
    use crate::membership::view::Placement;
    use std::sync::Arc;

    #[test]
    fn forwarding_avoids_a_stopping_home_node_if_there_is_another() {
        let view = View::five();
        let mut forwarded = 0;
        for at in 0..50u8 {
            let key = StorageKey::new(0, &[at]).unwrap();
            let homes: Vec<u16> = homes(&view, &key, 3).collect();
            if homes.contains(&(view.me as u16)) {
                continue;
            }
            forwarded += 1;
            let view = View::five();
            let placed = || fastest_other_home(&view, &key, 3, &[]);
            let leave = |home: u16| view.nodes[usize::from(home)].health.leaves(1);
            assert_eq!(placed(), Some(homes[0]));
            leave(homes[0]);
            assert_eq!(placed(), Some(homes[1]));
            leave(homes[2]);
            assert_eq!(placed(), Some(homes[1]));
            leave(homes[1]);
            assert_eq!(placed(), Some(homes[0]), "a stopping node is the last resort");
        }
        assert!(forwarded > 5);
    }

    /// The view of the first of five nodes, during a change to a ring of `members`.
    fn changing(phase: Phase, members: &[u8]) -> View {
        let view = View::five();
        let ids: Vec<NodeId> = view.nodes.iter().map(|node| node.id).collect();
        let member =
            |n: &u8| RingMember { id: ids[usize::from(*n)], zone: String::new(), weight: 1, joined: 1, left: None };
        let ring = Ring::new(&members.iter().map(member).collect::<Vec<_>>(), view.ring.partitions());
        let ring = ring.indexed(&ids, |id| usize::from(id.0[0]) - 1);
        let other = Placement { ring: Arc::new(ring), policies: view.policies };
        View { phase, other: Some(other), ..view }
    }

    fn keys() -> impl Iterator<Item = StorageKey> {
        (0..50u8).map(|at| StorageKey::new(0, &[at]).unwrap())
    }

    #[test]
    fn shared_first_homes_reorder_the_home_nodes_of_one_database() {
        let mut list = View::five().configuration.ring.clone();
        list.quorums[0].first_homes = crate::domain::ring_config::FirstHomes::Shared;
        let shared = View::five().with_list(list.clone());
        let changing = View::five().changing_to(&shared, Phase::Transfer);
        let mut orders = std::collections::BTreeMap::new();
        for key in keys() {
            let (order, partition) =
                (Vec::from_iter(homes(&shared, &key, 3)), shared.ring.partitions().of(key.token()));
            let set = std::collections::BTreeSet::from_iter(shared.ring.homes(partition, 3));
            assert_eq!(*orders.entry(set).or_insert(order.clone()), order);
            assert_eq!(ordered_homes(&shared, partition, 1), shared.ring.homes(partition, 3));
            assert_eq!(other_homes(&changing, partition, 0), Some(&order[..]));
            assert!(is_switching(&changing, &key) && !is_switching(&changing, &StorageKey::new(1, b"k").unwrap()));
        }
        list.quorums[0].n = 2;
        assert!(!shares_first_homes(&View::five().with_list(list), 0));
    }

    #[test]
    fn rules_4_and_5_writes_use_both_rings_and_reads_use_one() {
        for phase in [Phase::Transfer, Phase::Switched] {
            let view = changing(phase, &[1, 2, 3]);
            for key in keys() {
                let candidates = candidates(&view, &key, view.policy_of(&key), &[]);
                let of = |is: &dyn Fn(&Candidate) -> bool| -> Vec<u16> {
                    let mut nodes: Vec<u16> = candidates.iter().filter(|of| is(of)).map(|of| of.node).collect();
                    nodes.sort_unstable();
                    nodes
                };
                let mut read: Vec<u16> = homes(&view, &key, 3).collect();
                read.sort_unstable();
                assert_eq!((of(&|of| of.home), of(&|of| of.other_home)), (read.clone(), vec![1, 2, 3]));
                let asked = readable(&view, candidates.clone());
                let copies = asked.iter().any(|of| of.other_home && !of.home);
                assert_eq!(copies, phase == Phase::Switched && read != [1, 2, 3], "a node that is copying is not read");
                let wanted = wanted(&view, &key, Policy { w: 3, ..view.policies[0] }, Some(3));
                assert_eq!((wanted.needs.w, wanted.other.map(|needs| needs.w)), (3, Some(3)));
            }
        }
    }

    #[test]
    fn a_copying_node_stands_in_for_a_dead_one_only_in_a_ring_with_fallback_nodes() {
        for (old, has_fallbacks) in [(&[1, 2, 3][..], false), (&[0, 1, 2, 3], true)] {
            let ring = changing(Phase::Stable, old).other.unwrap().ring;
            let mut view = View { ring, ..changing(Phase::PreCopy, &[0, 1, 2]) };
            view.nodes[3].is_dead = true;
            let key = keys().find(|key| homes(&view, key, 3).all(|home| home != 0)).unwrap();
            let mut candidates = candidates(&view, &key, view.policy_of(&key), &[]);
            candidates.iter_mut().for_each(|of| of.reachable = of.node < 2);
            let is_read = readable(&view, candidates.clone()).iter().any(|of| of.node == 0);
            let write = put::Put::start(1, candidates, wanted(&view, &key, view.policies[0], None));
            assert_eq!((is_read, write.is_ok()), (has_fallbacks, has_fallbacks));
        }
    }

    #[test]
    fn rule_17_a_node_outside_both_rings_takes_part_in_no_write() {
        let view = changing(Phase::Switched, &[1, 2, 3]);
        assert!(view.is_in_ring(0));
        let other = view.other.unwrap();
        let view = View { ring: other.ring, other: None, phase: Phase::Stable, ..View::five() };
        assert!(!view.is_in_ring(0) && view.is_in_ring(1));
        for key in keys() {
            assert!(candidates(&view, &key, view.policy_of(&key), &[]).iter().all(|candidate| candidate.node != 0));
        }
    }
}
