//! Finds the home nodes that vote on a transaction.
//!
//! Usually all N of them do. In a database of the kind `local`, only the three *voters* of the executor's region do,
//! which also order that region's plain writes. So do the voters of a `regional` database, for a group of plain writes.
//! The other home nodes are [learners](super::distribution::Learners).
//!
//! # Contract
//! - All nodes find the same voters for a group, because they depend only on its header and on the rings.
//! - Each ring has its own kind. While the kind changes, a group therefore needs both a local and a global majority.
//! - The third voter of a region with two home nodes is distant. This *spare* is asked only after a local voter has failed,
//!   because it is slow. It keeps those [locks](lock_token) apart, so they never delay its own region.
//! - The first region's voters decide a group that writes a stream, so they can end it during a cut. The group also locks
//!   and reads the voters of its executor's region, which keeps it isolated there.

use crate::coordinator::request::placement::{VOTERS, homes, is_local, is_local_in, other_homes};
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::domain::policy::Policy;
use crate::domain::ring_config::MemberList;
use crate::dynamo::message::transaction::GroupHeader;
use crate::dynamo::transaction::homes::{Homes, Nodes, majority, voters};
use crate::membership::view::{Node, View};

/// The facts about a group that determine its voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scope {
    executor: NodeTag,
    /// Whether the first region votes too, although the executor is in another.
    pub includes_first_region: bool,
    /// Whether the group has only plain writes, which a regional database orders within each region.
    pub is_within_region: bool,
    /// Whether spare voters are asked. Otherwise they count as learners.
    pub asks_spares: bool,
}

/// The home nodes of a key, as a transaction on this node finds them.
pub fn homes_of(view: &View, key: &StorageKey) -> Homes {
    Scope::at(view.own().tag).homes(view, key)
}

/// Whether a database is local in either ring.
pub fn has_local_database(view: &View) -> bool {
    lists(view).any(|list| !list.regions.is_empty() && list.quorums.iter().any(|quorums| quorums.is_local()))
}

/// Whether a database is regional, with as many voters in each region as a local one.
pub fn has_regional_voters(view: &View, database: u8) -> bool {
    view.has_regions() && has_three_voters(view.policy(database)) && !is_local(view, database)
}

fn has_three_voters(policy: Policy) -> bool {
    policy.within_region().is_some_and(|within| within.n == VOTERS)
}

/// Whether a spare has to vote in a node's place. The suspicions of others do not count, because after a cut, each region
/// reports the nodes of the other as down.
pub fn needs_spare(node: &Node) -> bool {
    !node.standing().keeps_up() || node.is_leaving()
}

/// The token under which this node locks a key for the requests of the node `from`. The regions of a local database do not
/// exclude each other, so a spare has a second token for those that it votes for.
#[inline]
pub fn lock_token(view: &View, from: NodeTag, key: &StorageKey) -> Token {
    let is_spare = is_local(view, key.database())
        && view.node_of_tag(from).is_some_and(|node| node.is_distant)
        && Scope::at(from).writing_region(view, key) != Some(&view.own().region);
    if is_spare { spare_token(key) } else { key.token() }
}

/// The token that a key has while this node is a spare for its lock.
pub fn spare_token(key: &StorageKey) -> Token {
    if is_broken(Mutation::SparesShareLocks) { key.token() } else { Token(!key.token().0) }
}

fn lists(view: &View) -> impl Iterator<Item = &MemberList> {
    [&view.configuration.ring].into_iter().chain(&view.configuration.other)
}

/// The list of the ring that serves reads and that of the other ring, where a database is local in them.
#[inline]
fn local_lists(view: &View, database: u8) -> [Option<&MemberList>; 2] {
    let other = view.configuration.other.as_ref().zip(view.other.as_ref());
    [
        is_local(view, database).then_some(&view.configuration.ring),
        other.filter(|(list, other)| is_local_in(list, &other.policies, database)).map(|(list, _)| list),
    ]
}

/// A node's region in one ring. A ring change can move it to another.
fn region_in<'a>(view: &'a View, list: &'a MemberList, node: u16) -> &'a str {
    let node = view.node(node);
    if view.other.is_none() {
        return &node.region;
    }
    list.regions.of(list.position_of(&node.id).map_or(&node.zone, |position| &position.zone)).unwrap_or_default()
}

/// All home nodes of a key.
fn all_homes(view: &View, key: &StorageKey) -> Homes {
    let other = other_homes(view, view.partition_of(key), key.database());
    let n = view.policy_of(key).n;
    Homes::new(homes(view, key, n).collect(), other.unwrap_or_default().into())
}

impl Scope {
    /// The scope of a node's transactions that write no streams.
    pub fn at(executor: NodeTag) -> Scope {
        Scope { executor, includes_first_region: false, is_within_region: false, asks_spares: true }
    }

    /// The scope of a node's group that may have only plain writes.
    pub fn of_node(executor: NodeTag, is_within_region: bool) -> Scope {
        Scope { is_within_region, ..Scope::at(executor) }
    }

    /// The scope in which any node recovers a group.
    pub fn of(group: &GroupHeader) -> Scope {
        Scope {
            includes_first_region: group.includes_first_region,
            ..Scope::of_node(group.id.executor, group.is_within_region)
        }
    }

    /// The scope of a group that this node starts now.
    pub fn new(view: &View, writes_stream: bool, is_within_region: bool) -> Scope {
        let own = Scope::of_node(view.own().tag, is_within_region);
        if !has_local_database(view) && !is_within_region {
            return own;
        }
        let is_in_first = |list: &MemberList| {
            list.region_sizes().first().is_none_or(|(first, _)| *first == region_in(view, list, view.me as u16))
        };
        Scope {
            includes_first_region: writes_stream
                && !lists(view).all(is_in_first)
                && !is_broken(Mutation::StreamsStayLocal),
            asks_spares: view.nodes.iter().any(|node| !node.is_distant && needs_spare(node)),
            ..own
        }
    }

    /// Like [`local_lists`], for the rings in which one region orders this group's writes to a database.
    #[inline]
    fn regional_lists(self, view: &View, database: u8) -> [Option<&MemberList>; 2] {
        if !self.is_within_region {
            return local_lists(view, database);
        }
        let is_regional = |list: &MemberList, policies: &[Policy]| {
            !list.regions.is_empty() && has_three_voters(policies[usize::from(database)])
        };
        let (ring, other) = (&view.configuration.ring, view.configuration.other.as_ref().zip(view.other.as_ref()));
        [
            is_regional(ring, &view.policies).then_some(ring),
            other.filter(|(list, other)| is_regional(list, &other.policies)).map(|(list, _)| list),
        ]
    }

    #[inline]
    pub fn homes(self, view: &View, key: &StorageKey) -> Homes {
        match self.regional_lists(view, key.database()) {
            [None, None] if view.has_regions() => self.global_homes(view, key),
            [None, None] => all_homes(view, key),
            lists => self.local_homes(view, &all_homes(view, key), lists),
        }
    }

    /// In a regional database with many copies, a majority of them can miss a plain write of the executor's region.
    fn global_homes(self, view: &View, key: &StorageKey) -> Homes {
        let (mut homes, policy) = (all_homes(view, key), view.policy_of(key));
        if view.is_regional(policy) && policy.n > VOTERS + 1 {
            let near = view.index_of_tag(self.executor).map(|at| at as u16);
            let own = voters(&homes.read, VOTERS, near, |node| &view.node(node).region);
            homes.own_region = Some(Box::new(Homes::new(own, Nodes::new())));
        }
        homes
    }

    fn local_homes(self, view: &View, all: &Homes, [read, other]: [Option<&MemberList>; 2]) -> Homes {
        let mut asked = Nodes::new();
        let mut voters_of = |ring: &Nodes, list: Option<&MemberList>, near: Option<u16>| {
            let Some(list) = list else {
                asked.extend_from_slice(ring);
                return ring.clone();
            };
            let region = |node: u16| region_in(view, list, node);
            let voters = voters(ring, VOTERS, near, region);
            let local = voters.iter().filter(|node| region(**node) == region(voters[0])).count();
            let needs_all = self.asks_spares || local < majority(voters.len());
            asked.extend_from_slice(if needs_all { &voters } else { &voters[..local] });
            voters
        };
        let mut region_of = |near| Homes::new(voters_of(&all.read, read, near), voters_of(&all.other, other, near));
        let mut homes = region_of(view.index_of_tag(self.executor).map(|at| at as u16));
        if self.includes_first_region {
            homes = Homes { own_region: Some(Box::new(homes)), ..region_of(None) };
        }
        Homes { learners: all.all().filter(|node| !asked.contains(node)).collect(), ..homes }
    }

    /// The tokens that this node locks for a group's keys. It locks both if it may be among the voters of two regions, or
    /// if its role may be changing.
    pub fn lock_tokens<'a>(self, view: &View, keys: impl Iterator<Item = &'a StorageKey>) -> Vec<Token> {
        if !has_local_database(view) {
            return keys.map(StorageKey::token).collect();
        }
        let mut tokens = Vec::new();
        for key in keys {
            let needs_both = self.includes_first_region || view.other.is_some();
            match needs_both && local_lists(view, key.database()).iter().any(Option::is_some) {
                true => tokens.extend([key.token(), spare_token(key)]),
                false => tokens.push(lock_token(view, self.executor, key)),
            }
        }
        tokens
    }

    /// Whether a group of this node has the voters that order the writes to a stream under this key.
    pub fn orders_stream(self, view: &View, key: &StorageKey) -> bool {
        self.includes_first_region
            || local_lists(view, key.database()).iter().all(Option::is_none)
            || !Scope::new(view, true, false).includes_first_region
    }

    /// The region under whose actor a key is written, if its database is local in either ring. A draft's host may know a
    /// later ring than its executor, and the shared actor is safe only if that executor has read a global majority.
    #[inline]
    pub fn writing_region<'a>(self, view: &'a View, key: &StorageKey) -> Option<&'a str> {
        let [read, other] = self.regional_lists(view, key.database());
        let list = read.or(other).filter(|_| !is_broken(Mutation::RegionsShareActor))?;
        let homes = Scope::of_node(self.executor, self.is_within_region).homes(view, key);
        Some(region_in(view, list, *if read.is_some() { &homes.read } else { &homes.other }.first()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::ring_config::Phase;
    use crate::domain::ring_config::regions::DatabaseKind::{Exact, Local, Regional};

    fn key() -> StorageKey {
        StorageKey::new(0, b"key").unwrap()
    }

    /// The region of each node, as one letter.
    fn regions(view: &View, nodes: impl IntoIterator<Item = u16>) -> String {
        nodes.into_iter().map(|node| view.nodes[usize::from(node)].region.as_str()).collect()
    }

    #[test]
    fn all_home_nodes_vote_unless_the_database_is_local() {
        for (kind, own_region) in [(Exact, None), (Regional, Some("bba"))] {
            let view = View::two_regions(kind, 4);
            let scope = Scope::new(&view, true, false);
            let homes = scope.homes(&view, &key());
            assert_eq!((homes.read.len(), homes.learners.len()), (5, 0));
            assert_eq!(homes.own_region.map(|own| regions(&view, own.read)).as_deref(), own_region);
            assert!(scope.orders_stream(&view, &key()) && scope.writing_region(&view, &key()).is_none());
        }
    }

    #[test]
    fn every_node_finds_the_voters_of_the_executors_region() {
        for (executor, voters) in [(0, "aaa"), (4, "bba")] {
            let expected = homes_of(&View::two_regions(Local, executor), &key());
            for view in (0..5).map(|me| View::two_regions(Local, me)) {
                let scope = Scope::at(view.nodes[executor].tag);
                assert_eq!(scope.homes(&view, &key()), expected);
                assert_eq!(regions(&view, expected.all()), voters);
                assert_eq!(scope.writing_region(&view, &key()), Some(&voters[..1]));
            }
        }
    }

    #[test]
    fn the_spare_is_asked_only_after_a_node_of_the_own_region_has_failed() {
        let mut view = View::two_regions(Local, 4);
        for (failed, asked) in [(0, "bb"), (3, "bba")] {
            view.nodes[failed].is_dead = true;
            assert_eq!(regions(&view, Scope::new(&view, false, false).homes(&view, &key()).all()), asked);
        }
    }

    #[test]
    fn a_spare_keeps_the_locks_of_another_region_apart() {
        let (view, own, spare) = (View::two_regions(Local, 0), key().token(), spare_token(&key()));
        let tokens = |view: &View, executor: usize, includes_first_region| {
            Scope { includes_first_region, ..Scope::at(view.nodes[executor].tag) }.lock_tokens(view, [key()].iter())
        };
        assert_eq!([tokens(&view, 1, false), tokens(&view, 4, false)], [[own], [spare]]);
        assert_eq!(tokens(&view, 4, true), [own, spare]);
        let exact = View::two_regions(Exact, 0);
        assert_eq!(tokens(&exact, 4, false), [own]);
        assert_eq!(tokens(&view.changing_to(&exact, Phase::Transfer), 4, false), [own, spare]);
    }

    #[test]
    fn the_first_region_decides_the_stream_writes_of_all_regions() {
        for (me, asked) in [(0, "aaa"), (4, "aaabb")] {
            let view = View::two_regions(Local, me);
            let homes = Scope::new(&view, true, false).homes(&view, &key());
            assert_eq!(regions(&view, homes.all()), asked);
            assert_eq!(regions(&view, homes.read), "aaa");
            assert_eq!(Scope::new(&view, false, false).orders_stream(&view, &key()), me == 0);
        }
    }

    #[test]
    fn a_change_of_kind_needs_a_local_and_a_global_majority() {
        let view = View::two_regions(Local, 4).changing_to(&View::two_regions(Exact, 4), Phase::Transfer);
        let homes = Scope::new(&view, false, false).homes(&view, &key());
        assert!(!homes.has_majority(|node| node >= 3) && !homes.has_majority(|node| node < 3));
        assert!(homes.has_majority(|node| node >= 2) && homes.learners.is_empty());
    }
}
