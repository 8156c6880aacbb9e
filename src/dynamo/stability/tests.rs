//! Compares watermarks with a naive model that records exactly which node has fsynced which write.

mod large_cluster;

use super::*;
use proptest::prelude::*;

/// These tags make A start the comparison with B.
const A: NodeTag = NodeTag(1);
const B: NodeTag = NodeTag(3);

fn inputs(tag: u64, others: &[NodeTag]) -> Inputs {
    Inputs { tag, others: only(others), closed: true, drained: true, due: true, ..Inputs::default() }
}

fn report(tag: u64, stage: Stage, watermark: u64) -> Report {
    Report { tag, stage, watermark: Hlc(watermark), gc_watermark: Hlc(0) }
}

fn only(nodes: &[NodeTag]) -> BTreeSet<NodeTag> {
    nodes.iter().copied().collect()
}

/// Returns A's tracker after its first round with B, with a watermark of 10.
fn settled_tracker() -> StabilityTracker {
    let mut a = StabilityTracker::new(A);
    a.step(inputs(7, &[B]));
    assert_eq!(a.wanted(), Action::ReadClock);
    a.clock_read(Hlc(10));
    a.step(inputs(7, &[B]));
    assert_eq!(a.report(Hlc(0)).stage, Stage::Closed);
    a.heard(B, report(7, Stage::Closed, 0));
    a.step(inputs(7, &[B]));
    let Action::Compare(generation, nodes) = a.wanted() else { panic!("{:?}", a.wanted()) };
    assert_eq!(nodes, only(&[B]));
    a.compared(generation, B);
    a.step(inputs(7, &[B]));
    let Action::Sync(generation, nodes) = a.wanted() else { panic!("{:?}", a.wanted()) };
    assert_eq!(nodes, only(&[A, B]));
    a.synced(generation, A);
    a.step(inputs(7, &[B]));
    assert_eq!(a.report(Hlc(0)).stage, Stage::Closed, "B has not fsynced");
    a.synced(generation, B);
    a.step(inputs(7, &[B]));
    assert_eq!((a.report(Hlc(0)).stage, a.report(Hlc(0)).watermark), (Stage::Compared, Hlc(0)), "B has not compared");
    a.heard(B, report(7, Stage::Compared, 0));
    a.step(inputs(7, &[B]));
    assert_eq!(a.report(Hlc(0)).watermark, Hlc(10));
    a
}

fn finish_cycle(a: &mut StabilityTracker, inputs: &Inputs) {
    for _ in 0..8 {
        match a.wanted() {
            Action::Compare(generation, nodes) => nodes.into_iter().for_each(|node| a.compared(generation, node)),
            Action::Sync(generation, nodes) => nodes.into_iter().for_each(|node| a.synced(generation, node)),
            Action::ReadClock | Action::Nothing => {}
        }
        a.step(Inputs { due: false, ..inputs.clone() });
    }
}

#[test]
fn node_without_garbage_advances_only_to_the_highest_peer_watermark() {
    let mut a = settled_tracker();
    a.heard(B, report(7, Stage::Compared, 40));
    assert_eq!((a.clock_goal(true), a.clock_goal(false)), (ClockGoal::Present, ClockGoal::Watermark(Hlc(40))));
    a.step(inputs(8, &[B]));
    assert_eq!(a.clock_goal(true), ClockGoal::Watermark(Hlc(40)), "a round does not advance to the present");
}

#[test]
fn exactly_one_node_of_each_pair_starts_the_comparison() {
    for (a, b) in (1..40).flat_map(|a| (1..40).map(move |b| (a * 7919, b * 7919))).filter(|(a, b)| a != b) {
        assert_ne!(begins(NodeTag(a), NodeTag(b)), begins(NodeTag(b), NodeTag(a)));
    }
}

#[test]
fn cluster_watermark_is_the_minimum_over_all_nodes() {
    let mut a = settled_tracker();
    assert_eq!((a.cluster_watermark(), a.awaited(std::iter::empty())), (Hlc(0), B));
    a.heard(B, report(7, Stage::Compared, 4));
    assert_eq!((a.cluster_watermark(), a.awaited(std::iter::empty())), (Hlc(4), B));
    a.heard(B, report(7, Stage::Compared, 20));
    assert_eq!((a.cluster_watermark(), a.awaited(std::iter::empty())), (Hlc(10), A));
    a.heard(B, report(7, Stage::Compared, 3));
    assert_eq!((a.cluster_watermark(), a.awaited(std::iter::empty())), (Hlc(10), A), "a watermark never decreases");
}

#[test]
fn the_awaited_node_is_one_that_is_unable_or_behind_in_the_round_whatever_its_watermark() {
    let mut a = settled_tracker();
    a.heard(B, report(7, Stage::Compared, 20));
    assert_eq!(a.awaited([NodeTag(99), B].into_iter()), B, "the first one is no member");
    a.step(inputs(8, &[B]));
    assert_eq!(a.awaited(std::iter::empty()), B, "B has not begun the round");
    a.heard(B, report(8, Stage::Closed, 20));
    assert_eq!(a.awaited(std::iter::empty()), A);
}

#[test]
fn peer_gc_watermark_raises_the_cluster_watermark() {
    let mut a = settled_tracker();
    a.heard(B, Report { gc_watermark: Hlc(6), ..report(7, Stage::Compared, 4) });
    assert_eq!((a.cluster_watermark(), a.awaited(std::iter::empty())), (Hlc(6), B));
}

#[test]
fn cycle_waits_for_running_requests_hinted_copies_and_missed_writes() {
    let mut a = settled_tracker();
    let all = inputs(7, &[B]);
    a.step(all.clone());
    assert_eq!(a.wanted(), Action::ReadClock);
    a.clock_read(Hlc(30));
    a.step(Inputs { drained: false, missed: only(&[B]), ..all.clone() });
    assert_eq!(a.wanted(), Action::Nothing, "a request is under way");
    a.step(Inputs { keeps_copies: true, ..all.clone() });
    assert_eq!(a.wanted(), Action::Nothing, "a hinted copy is still pending");
    a.step(all.clone());
    assert!(matches!(a.wanted(), Action::Compare(_, nodes) if nodes == only(&[B])), "B missed a write");
    finish_cycle(&mut a, &all);
    assert_eq!(a.report(Hlc(0)).watermark, Hlc(30));
    a.step(all.clone());
    a.clock_read(Hlc(40));
    a.step(all.clone());
    a.step(all);
    assert!(matches!(a.wanted(), Action::Sync(..)), "no node missed a write, so no comparison is needed");
}

#[test]
fn write_missed_after_draining_is_handled_in_the_next_cycle() {
    let mut a = settled_tracker();
    let all = inputs(7, &[B]);
    a.step(all.clone());
    a.clock_read(Hlc(30));
    a.step(all.clone());
    a.step(Inputs { missed: only(&[B]), due: false, ..all.clone() });
    finish_cycle(&mut a, &all);
    assert_eq!(a.report(Hlc(0)).watermark, Hlc(30));
    a.step(all.clone());
    a.clock_read(Hlc(50));
    a.step(all);
    assert!(matches!(a.wanted(), Action::Compare(_, nodes) if nodes == only(&[B])));
}

#[test]
fn restart_freezes_watermarks_until_a_round_and_discards_stale_results() {
    let mut a = settled_tracker();
    let all = inputs(7, &[B]);
    a.step(all.clone());
    a.clock_read(Hlc(30));
    a.step(all.clone());
    a.step(all);
    let Action::Sync(old, _) = a.wanted() else { panic!() };
    let again = inputs(8, &[B]);
    a.step(Inputs { closed: false, ..again.clone() });
    assert!(a.in_round());
    assert_eq!((a.report(Hlc(0)).stage, a.wanted()), (Stage::Draining, Action::Nothing), "an old connection is open");
    a.step(again.clone());
    a.clock_read(Hlc(60));
    a.step(again.clone());
    a.heard(B, report(7, Stage::Compared, 0));
    a.step(again.clone());
    assert_eq!(a.wanted(), Action::Nothing, "the peer's report has the old tag");
    a.heard(B, report(8, Stage::Closed, 0));
    a.step(again.clone());
    a.synced(old, B);
    assert!(matches!(a.wanted(), Action::Compare(_, nodes) if nodes == only(&[B])));
    finish_cycle(&mut a, &again);
    assert_eq!(a.report(Hlc(0)).watermark, Hlc(10), "the last watermark stands until all have compared");
    a.heard(B, report(8, Stage::Compared, 0));
    a.step(again);
    assert_eq!(a.report(Hlc(0)).watermark, Hlc(60));
}

#[test]
fn single_node_advances_its_watermark_alone() {
    let mut a = StabilityTracker::new(A);
    let alone = inputs(3, &[]);
    a.step(alone.clone());
    a.clock_read(Hlc(5));
    for _ in 0..6 {
        a.step(Inputs { due: false, ..alone.clone() });
        finish_cycle(&mut a, &alone);
    }
    assert_eq!((a.cluster_watermark(), a.awaited(std::iter::empty())), (Hlc(5), A));
    assert_eq!(a.gc_watermark_of_all(), Some(Hlc(0)));
}

#[test]
fn new_node_learns_the_gc_watermark_once_all_peers_know_it() {
    let mut a = StabilityTracker::new(A);
    a.heard(B, Report { gc_watermark: Hlc(9), ..report(6, Stage::Compared, 12) });
    a.step(inputs(7, &[B]));
    assert_eq!(a.gc_watermark_of_all(), None, "the peer does not know this node yet");
    a.heard(B, Report { gc_watermark: Hlc(9), ..report(7, Stage::Draining, 12) });
    assert_eq!(a.gc_watermark_of_all(), Some(Hlc(9)));
}

/// An event among three nodes. Reports can be lost, repeated and reordered, and a replica can miss a write. After every
/// event, each write that the cluster watermark covers must be fsynced on every home node.
#[derive(Clone, Debug)]
enum Event {
    Write { by: usize, misses: Option<usize> },
    Step(usize),
    Gossip { from: usize, to: usize, old: bool },
    Compare(usize),
    Sync(usize),
    Crash(usize),
}

fn events() -> impl Strategy<Value = Event> {
    let node = 0usize..3;
    prop_oneof![
        3 => (node.clone(), proptest::option::of(node.clone())).prop_map(|(by, misses)| Event::Write { by, misses }),
        6 => node.clone().prop_map(Event::Step),
        4 => (node.clone(), node.clone(), any::<bool>()).prop_map(|(from, to, old)| Event::Gossip { from, to, old }),
        4 => node.clone().prop_map(Event::Compare),
        4 => node.clone().prop_map(Event::Sync),
        1 => node.prop_map(Event::Crash),
    ]
}

#[derive(Default)]
struct Cluster {
    machines: Vec<StabilityTracker>,
    incarnations: [u64; 3],
    clocks: [u64; 3],
    /// The writes that each node has received. `fsynced` is the durable subset.
    has: [BTreeSet<u64>; 3],
    fsynced: [BTreeSet<u64>; 3],
    missed: [BTreeSet<NodeTag>; 3],
    sent: Vec<(usize, Report)>,
    written: BTreeSet<u64>,
}

const TAGS: [NodeTag; 3] = [NodeTag(1), NodeTag(2), NodeTag(3)];

impl Cluster {
    fn new() -> Cluster {
        Cluster { machines: TAGS.map(StabilityTracker::new).into(), incarnations: [1; 3], ..Cluster::default() }
    }

    fn tag(&self) -> u64 {
        self.incarnations[0] * 10_000 + self.incarnations[1] * 100 + self.incarnations[2]
    }

    fn step(&mut self, at: usize) {
        let others = TAGS.iter().copied().filter(|tag| *tag != TAGS[at]).collect();
        let missed = std::mem::take(&mut self.missed[at]);
        let tag = self.tag();
        self.machines[at].step(Inputs { others, missed, ..inputs(tag, &[]) });
        if self.machines[at].wanted() == Action::ReadClock {
            self.clocks[at] += 10;
            let reading = Hlc(self.clocks[at]);
            self.machines[at].clock_read(reading);
        }
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Write { by, misses } => {
                // The last digit identifies the node, so timestamps never collide.
                self.clocks[by] += 10;
                let timestamp = self.clocks[by] + by as u64;
                self.written.insert(timestamp);
                for home in (0..3).filter(|home| Some(*home) != misses.filter(|missing| *missing != by)) {
                    self.has[home].insert(timestamp);
                }
                self.missed[by].extend(misses.filter(|missing| *missing != by).map(|missing| TAGS[missing]));
            }
            Event::Step(at) => self.step(at),
            Event::Gossip { from, to, old } if from != to => {
                let report = self.machines[from].report(Hlc(0));
                self.sent.push((from, report));
                let again = self.sent.len() / 2;
                let (from, report) = if old { self.sent[again] } else { (from, report) };
                if from != to {
                    self.machines[to].heard(TAGS[from], report);
                }
            }
            Event::Compare(at) => {
                if let Action::Compare(generation, nodes) = self.machines[at].wanted() {
                    for node in nodes {
                        let other = TAGS.iter().position(|tag| *tag == node).unwrap();
                        let both: BTreeSet<u64> = self.has[at].union(&self.has[other]).copied().collect();
                        (self.has[at], self.has[other]) = (both.clone(), both);
                        self.machines[at].compared(generation, node);
                    }
                }
            }
            Event::Sync(at) => {
                if let Action::Sync(generation, nodes) = self.machines[at].wanted() {
                    for node in nodes {
                        let other = TAGS.iter().position(|tag| *tag == node).unwrap();
                        self.fsynced[other] = self.has[other].clone();
                        self.machines[at].synced(generation, node);
                    }
                }
            }
            Event::Crash(at) => {
                // An unsynced write that no other node has is lost, so the cluster watermark must not have covered it.
                self.has[at] = self.fsynced[at].clone();
                self.incarnations[at] += 1;
                self.clocks[at] += 1000;
                self.machines[at] = StabilityTracker::new(TAGS[at]);
                self.missed[at].clear();
            }
            Event::Gossip { .. } => {}
        }
    }

    fn check(&self) {
        for (at, machine) in self.machines.iter().enumerate() {
            let cluster_watermark = machine.cluster_watermark();
            for other in (0..3).filter(|other| self.incarnations[*other] == 1) {
                assert!(
                    cluster_watermark <= self.machines[other].cluster_watermark_max(),
                    "the cluster watermark of {at} exceeds the upper bound of {other}"
                );
            }
            for timestamp in self.written.iter().filter(|timestamp| Hlc(**timestamp / 10 * 10) <= cluster_watermark) {
                // A write is exempt if every copy was lost before it was fsynced.
                let somewhere = self.has.iter().any(|has| has.contains(timestamp));
                for home in 0..3 {
                    assert!(
                        !somewhere || self.fsynced[home].contains(timestamp),
                        "machine {at} has cluster watermark {cluster_watermark:?}, but home {home} has not fsynced {timestamp}"
                    );
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn writes_below_the_cluster_watermark_are_fsynced_on_every_home_node(
        history in proptest::collection::vec(events(), 1..160)
    ) {
        let mut cluster = Cluster::new();
        for event in history {
            cluster.apply(event);
            cluster.check();
        }
    }

    #[test]
    fn watermarks_advance_once_all_reports_arrive(history in proptest::collection::vec(events(), 0..60)) {
        let mut cluster = Cluster::new();
        for event in history {
            cluster.apply(event);
        }
        let before = cluster.clocks.iter().copied().min().unwrap();
        for _ in 0..16 {
            for at in 0..3 {
                cluster.step(at);
                cluster.apply(Event::Compare(at));
                cluster.apply(Event::Sync(at));
                for to in 0..3 {
                    cluster.apply(Event::Gossip { from: at, to, old: false });
                    cluster.check();
                }
            }
        }
        for machine in &cluster.machines {
            prop_assert!(machine.cluster_watermark() > Hlc(before));
        }
    }
}
