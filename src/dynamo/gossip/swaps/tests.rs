//! Tests merging and compacting the log of database swaps.

use super::*;
use crate::domain::causality::lattice;
use proptest::prelude::*;
use std::collections::BTreeSet;

/// The maximum number of nodes in a history.
const NODES_MAX: usize = 5;

/// The reference model: every swap that was ever made, without compaction.
type Log = BTreeMap<Timestamp, (u8, u8)>;

#[derive(Clone, Debug)]
struct Node {
    swaps: Swaps,
    members: BTreeSet<NodeTag>,
    /// The swaps that this node has received.
    heard: BTreeSet<Timestamp>,
}

impl Node {
    fn compact(&mut self, me: usize, promise_every: usize) {
        self.swaps.compact(tag(me), self.members.iter().copied(), promise_every);
    }
}

#[derive(Clone, Debug)]
enum Step {
    Swap { at: usize, pair: (u8, u8), now_ms: u64 },
    Gossip { from: usize, to: usize },
    Admit { by: usize },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let node = || 0..NODES_MAX;
    let swap = (node(), (0u8..4, 0u8..4), 0u64..4);
    let step = prop_oneof![
        4 => swap.prop_map(|(at, pair, now_ms)| Step::Swap { at, pair, now_ms }),
        6 => (node(), node()).prop_map(|(from, to)| Step::Gossip { from, to }),
        1 => node().prop_map(|by| Step::Admit { by }),
    ];
    proptest::collection::vec(step, 0..60)
}

fn tag(node: usize) -> NodeTag {
    NodeTag(node as u64)
}

fn in_order(log: &Log, heard: &BTreeSet<Timestamp>) -> Places {
    let mut places = Places::default();
    heard.iter().for_each(|timestamp| places.swap(log[timestamp]));
    places
}

fn gossip(nodes: &mut [Node], from: usize, to: usize, promise_every: usize) {
    let sender = nodes[from].clone();
    let Node { swaps, members, heard } = &mut nodes[to];
    swaps.join(&sender.swaps);
    members.extend(sender.members);
    heard.extend(sender.heard);
    nodes[to].compact(to, promise_every);
}

/// Runs a history with arbitrary clocks and delayed or lost gossip. After each step, checks that the node has applied
/// exactly the swaps that it received, in order.
fn run(steps: &[Step], promise_every: usize) -> (Vec<Node>, Log) {
    let members = BTreeSet::from([tag(0), tag(1)]);
    let mut nodes = vec![Node { swaps: Swaps::default(), members, heard: BTreeSet::new() }; 2];
    let mut log = Log::new();
    for step in steps {
        let changed = match *step {
            Step::Swap { at, pair, now_ms } => {
                let at = at % nodes.len();
                let node = &mut nodes[at];
                let before = node.swaps.clone();
                node.swaps.swap(pair, now_ms, tag(at), node.members.iter().copied()).unwrap();
                let new = node.swaps.since.keys().find(|timestamp| !before.since.contains_key(*timestamp)).copied();
                assert_eq!(new.is_some(), pair.0 != pair.1);
                if let Some(timestamp) = new {
                    assert!(node.heard.iter().all(|heard| heard.0 < timestamp.0), "above every swap it has seen");
                    assert!(log.insert(timestamp, pair).is_none(), "timestamps are unique");
                    node.heard.insert(timestamp);
                }
                node.compact(at, promise_every);
                at
            }
            Step::Gossip { from, to } => {
                let (from, to) = (from % nodes.len(), to % nodes.len());
                gossip(&mut nodes, from, to, promise_every);
                to
            }
            Step::Admit { by } if nodes.len() < NODES_MAX => {
                let (by, new) = (by % nodes.len(), nodes.len());
                nodes[by].members.insert(tag(new));
                nodes[by].compact(by, promise_every);
                let mut joined = nodes[by].clone();
                joined.compact(new, promise_every);
                nodes.push(joined);
                new
            }
            Step::Admit { .. } => continue,
        };
        let node = &nodes[changed];
        assert_eq!(node.swaps.places(), in_order(&log, &node.heard), "node {changed} after {step:?}");
        assert_eq!(node.swaps.check(), Ok(()));
    }
    (nodes, log)
}

pub(crate) fn any_swaps() -> impl Strategy<Value = Swaps> {
    let since = proptest::collection::btree_map((1u64..6, 0u64..3), (0u8..3, 3u8..6), 0..5);
    let promises = proptest::collection::btree_map(0u64..3, 1u64..6, 0..3);
    let base = (0u64..4, proptest::collection::vec((0u8..3, 3u8..6), 0..3));
    (since, promises, base).prop_map(|(since, promises, (folded, pairs))| {
        let mut swaps = Swaps { folded: Hlc(folded), ..Swaps::default() };
        pairs.into_iter().for_each(|pair| swaps.base.swap(pair));
        let stamped = since.into_iter().map(|((hlc, by), pair)| ((Hlc(hlc), NodeTag(by)), pair));
        swaps.since = stamped.filter(|((hlc, _), _)| *hlc > swaps.folded).collect();
        swaps.promises = promises.into_iter().map(|(node, promise)| (NodeTag(node), Hlc(promise))).collect();
        swaps
    })
}

proptest! {
    #[test]
    fn joining_is_a_semilattice(a in any_swaps(), b in any_swaps(), c in any_swaps()) {
        prop_assert_eq!(lattice::check(&a, &b, &c, Swaps::join).check(), Ok(()));
    }

    /// Whenever compaction runs, no swap is lost or applied twice, and all nodes converge.
    #[test]
    fn every_swap_takes_effect_once_in_one_order(steps in steps(), promise_every in 1usize..4) {
        let (mut nodes, log) = run(&steps, promise_every);
        for _ in 0..3 {
            for (from, to) in (0..nodes.len()).flat_map(|from| (0..nodes.len()).map(move |to| (from, to))).collect::<Vec<_>>() {
                gossip(&mut nodes, from, to, promise_every);
            }
        }
        let all = in_order(&log, &log.keys().copied().collect());
        for node in &nodes {
            prop_assert_eq!(node.swaps.places(), all);
            prop_assert_eq!(&node.swaps, &nodes[0].swaps);
            prop_assert!(node.swaps.since.len() < promise_every, "the rest is folded: {:?}", node.swaps);
        }
    }
}

#[test]
fn concurrent_swaps_both_take_effect() {
    let members = || [tag(0), tag(1)].into_iter();
    let (mut here, mut there) = (Swaps::default(), Swaps::default());
    here.swap((0, 1), 10, tag(0), members()).unwrap();
    there.swap((1, 2), 20, tag(1), members()).unwrap();
    let both = lattice::join(&here, &there, Swaps::join).places();
    assert_eq!([0, 1, 2].map(|index| both.of(index).stored), [1, 2, 0]);
    assert_eq!([0, 1, 2, 3].map(|index| both.of(index).named), [1, 2, 1, 0]);
    let mut back = lattice::join(&here, &there, Swaps::join);
    back.swap((1, 1), 30, tag(0), members()).unwrap();
    assert_eq!(back, lattice::join(&here, &there, Swaps::join), "swapping an index with itself does nothing");
}

#[test]
fn single_node_compacts_every_swap_immediately() {
    let mut swaps = Swaps::default();
    for turn in 0u8..=255 {
        swaps.swap((0, 1), 10, tag(0), [tag(0)].into_iter()).unwrap();
        swaps.compact(tag(0), [tag(0)].into_iter(), PROMISE_EVERY);
        assert_eq!((swaps.since.len(), swaps.places().of(0).stored), (0, 1 - turn % 2));
    }
}

#[test]
fn full_log_refuses_swaps_and_names_the_silent_node() {
    let members = || (0..3).map(tag);
    let (mut here, mut there) = (Swaps::default(), Swaps::default());
    for turn in 0..SWAPS_MAX {
        here.swap((0, 1), turn as u64, tag(0), members()).unwrap();
        here.compact(tag(0), members(), PROMISE_EVERY);
        there.join(&here);
        there.compact(tag(1), members(), PROMISE_EVERY);
        here.join(&there);
    }
    let before = here.clone();
    assert_eq!(here.swap((0, 1), 5000, tag(0), members()), Err(Full { behind: vec![tag(2)] }));
    assert_eq!(here, before);
    let mut silent = Swaps::default();
    silent.join(&here);
    silent.compact(tag(2), members(), PROMISE_EVERY);
    here.join(&silent);
    here.compact(tag(0), members(), PROMISE_EVERY);
    assert!(here.swap((0, 1), 5000, tag(0), members()).is_ok());
    assert!(here.since.len() < PROMISE_EVERY + 1 && here.places().of(0).stored == 1);
}

#[test]
fn check_rejects_invalid_swaps() {
    let with = |timestamp: u64, pair| Swaps { since: [((Hlc(timestamp), tag(0)), pair)].into(), ..Swaps::default() };
    assert_eq!(with(1, (0, 1)).check(), Ok(()));
    assert!(with(1, (0, 16)).check().is_err());
    assert!(with(1, (3, 3)).check().is_err());
    assert!(with(0, (0, 1)).check().is_err(), "not above the base");
    assert!(with(u64::MAX, (0, 1)).check().is_err(), "no later timestamp would be possible");
}
