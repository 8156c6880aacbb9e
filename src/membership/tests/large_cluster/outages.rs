//! Runs the membership state machines of 300 nodes, of which 1% are always down, and counts their messages.
//!
//! Time passes in seconds, and messages between running nodes arrive at once. The nodes use the real cluster state,
//! votes, ring-change rules and reminders, on the driver's schedule. Copying takes no time. The failure detector and
//! the heartbeats are left out: they are assumed to be right, and contact a fixed number of nodes per second.

use super::{MEMBERS, member};
use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::key::Partitions;
use crate::domain::policy::Policy;
use crate::domain::ring::Ring;
use crate::domain::ring_config::Phase;
use crate::domain::ring_config::desired_state::RequestedPosition;
use crate::dynamo::gossip::change::{Facts, Waiting, next};
use crate::dynamo::gossip::reminders::Reminders;
use crate::dynamo::gossip::state::{ClusterState, Member};
use crate::dynamo::gossip::vote::{Acceptor, Counted, Proposer};
use crate::dynamo::message::change::{Ballot, ChangeReport, Progress, Proposal};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// How long each outage lasts, in seconds.
const OUTAGE: u64 = 10;

/// A cluster state with its digests. Nodes that have the same state share it, which keeps the test fast.
struct Known {
    state: ClusterState,
    digest: u64,
    configuration_digest: u64,
}

fn known(state: ClusterState) -> Rc<Known> {
    Rc::new(Known { digest: state.digest(), configuration_digest: state.configuration().digest(), state })
}

struct Node {
    known: Rc<Known>,
    acceptor: Acceptor,
    reports: BTreeMap<NodeId, ChangeReport>,
    reminders: Reminders,
}

struct World {
    nodes: BTreeMap<NodeId, Node>,
    /// The nodes that are down, and the second at which each returns.
    down: BTreeMap<NodeId, u64>,
    /// The initial ring, which is the one that serves reads when nodes are declared dead.
    ring: Ring,
    /// The result of merging two states, by their digests.
    merges: BTreeMap<(u64, u64), Rc<Known>>,
    is_at_rest: bool,
    second: u64,
    messages: u64,
    random: StdRng,
}

impl World {
    fn new() -> World {
        let (mut random, partitions) = (StdRng::seed_from_u64(3), Partitions::new(256).unwrap());
        let mut state = ClusterState::found("town", 77, partitions, &[Policy::default(); 16], NodeTag(1));
        for place in 1..=MEMBERS as u64 {
            let id = NodeId(random.random());
            state.members.insert(id, Member { id, joined: place, zone: format!("z{}", place % 3), ..member(1) });
        }
        state.fix_configuration();
        let ids: Vec<NodeId> = state.members.keys().copied().collect();
        let (ring, known) = (state.configuration().ring.ring(partitions, &ids), known(state));
        let node = |id: NodeId| {
            let (acceptor, reports, reminders) = Default::default();
            (id, Node { known: known.clone(), acceptor, reports, reminders })
        };
        let (nodes, (down, merges)) = (ids.into_iter().map(node).collect(), Default::default());
        World { nodes, down, ring, merges, is_at_rest: true, second: 0, messages: 0, random }
    }

    fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    fn up(&self) -> Vec<NodeId> {
        self.nodes.keys().filter(|id| !self.down.contains_key(id)).copied().collect()
    }

    /// Sends a state to a node, which merges it and responds.
    fn push(&mut self, theirs: &Known, to: NodeId) {
        self.messages += 2;
        let node = self.nodes.get_mut(&to).unwrap();
        let merge = || {
            let mut state = node.known.state.clone();
            state.merge(&theirs.state).expect("the cluster never splits");
            known(state)
        };
        node.known = self.merges.entry((node.known.digest, theirs.digest)).or_insert_with(merge).clone();
    }

    /// Changes a node's state, and pushes it to all running nodes.
    fn change(&mut self, at: NodeId, change: impl FnOnce(&mut ClusterState)) {
        let mut state = self.nodes[&at].known.state.clone();
        change(&mut state);
        let changed = known(state);
        self.up().into_iter().for_each(|to| self.push(&changed, to));
    }

    /// Restarts the nodes whose outage has ended, and stops others in their place.
    fn rotate_outages(&mut self) {
        let second = self.second;
        let returning: Vec<NodeId> = self.down.iter().filter(|(_, end)| **end <= second).map(|(id, _)| *id).collect();
        for id in returning {
            self.down.remove(&id);
            self.node(id).reports.clear();
            for other in self.up() {
                self.node(other).reminders.connected(id);
                self.node(id).reminders.connected(other);
                self.compare(id, other);
                self.compare(other, id);
            }
        }
        while self.down.len() < MEMBERS / 100 {
            let id = self.up().into_iter().choose(&mut self.random).unwrap();
            self.down.insert(id, second + OUTAGE);
        }
    }

    /// Compares two nodes' digests and clocks, and exchanges their states if the digests differ.
    fn compare(&mut self, one: NodeId, other: NodeId) {
        self.messages += 4;
        let (ours, theirs) = (self.nodes[&one].known.clone(), self.nodes[&other].known.clone());
        if ours.digest != theirs.digest {
            self.push(&theirs, one);
            self.push(&ours, other);
        }
    }

    fn report(&mut self, from: NodeId, all: &[NodeId]) {
        let is_at_rest = self.is_at_rest;
        let node = self.node(from);
        let version = node.known.state.configuration.as_ref().unwrap().version;
        let progress = Progress { version, knows: true, complete: true, ..Progress::default() };
        let report = ChangeReport { digest: node.known.configuration_digest, progress };
        let is_repeated = node.reports.insert(from, report.clone()).is_some_and(|last| last == report);
        let recipients =
            if is_repeated && is_at_rest { Vec::from_iter(node.reminders.recipients(all)) } else { all.to_vec() };
        for to in recipients {
            if let Some(node) = self.nodes.get_mut(&to).filter(|_| to != from && !self.down.contains_key(&to)) {
                node.reports.insert(from, report.clone());
                self.messages += 1;
            }
        }
    }

    /// Runs the vote on the next configuration, if one is due.
    fn propose(&mut self, by: NodeId) {
        let Node { known, reports, acceptor, .. } = &self.nodes[&by];
        let (configuration, desired_state) = (&known.state.configuration(), &known.state.desired_state);
        let (members, forced) = (&known.state.present().map(|member| member.id).collect(), &BTreeSet::new());
        let due = next(Facts { configuration, desired_state, members, reports, ring: &self.ring, forced });
        self.is_at_rest = due == Err(Waiting::Nothing);
        let Ok(following) = due else { return };
        let proposal = Proposal { configuration: following, desired_state: desired_state.clone() };
        let ballot = acceptor.next_ballot(configuration, Ballot::default(), by.tag());
        let (mut proposer, request) = Proposer::start(configuration.voters(), configuration, ballot, proposal);
        let mut counted = Counted::Ask(request);
        while let Counted::Ask(request) = counted {
            counted = Counted::Pending;
            for voter in self.up() {
                self.messages += 2;
                if counted == Counted::Pending {
                    let Node { known, acceptor, .. } = self.node(voter);
                    let answer = acceptor.answer(&request, known.state.configuration.as_ref().unwrap());
                    counted = proposer.answered(voter, answer);
                }
            }
        }
        let Counted::Decided(proposal) = counted else { panic!("the vote ended as {counted:?}") };
        self.nodes.retain(|id, _| !proposal.configuration.removed.contains(id));
        self.down.retain(|id, _| !proposal.configuration.removed.contains(id));
        self.change(by, |state| {
            state.configuration = Some(proposal.configuration);
            state.prune();
        });
    }

    fn pass_second(&mut self) {
        self.second += 1;
        self.rotate_outages();
        let (up, all) = (self.up(), Vec::from_iter(self.nodes.keys().copied()));
        for &one in &up {
            for _ in 0..3 {
                let other = up[self.random.random_range(0..up.len())];
                self.compare(one, other);
            }
            self.report(one, &all);
        }
        self.propose(up[0]);
    }

    /// Runs until `is_done`, and returns the seconds and the messages per node and second.
    fn measure(&mut self, what: &str, is_done: impl Fn(&World) -> bool) -> (u64, u64) {
        let (began, messages) = (self.second, self.messages);
        while self.second == began || !is_done(self) {
            assert!(self.second < began + 10 * OUTAGE, "{what} does not end");
            self.pass_second();
        }
        let seconds = self.second - began;
        let rate = (self.messages - messages) / seconds / MEMBERS as u64;
        println!("{what}: {seconds} s, {rate} messages per node and second");
        (seconds, rate)
    }

    /// The state that all running nodes have.
    fn agreed(&self) -> &ClusterState {
        let up = self.up();
        assert!(up.iter().all(|id| self.nodes[id].known.digest == self.nodes[&up[0]].known.digest));
        &self.nodes[&up[0]].known.state
    }
}

#[test]
fn ring_changes_finish_and_idle_traffic_stays_low_while_three_of_300_nodes_are_down() {
    let mut world = World::new();
    let zone = world.agreed().members.values().filter(|member| member.zone == "z0");
    let dead: Vec<NodeId> = zone.take(MEMBERS / 100).map(|member| member.id).collect();
    world.down = dead.iter().map(|id| (*id, u64::MAX)).collect();
    world.pass_second();
    let operator = world.up()[7];
    world.change(operator, |state| dead.iter().for_each(|id| state.desired_state.place(*id, RequestedPosition::Dead)));
    world.measure("forgetting three nodes", |world| world.is_at_rest);
    let state = world.agreed();
    assert_eq!((state.configuration().version, state.members.len(), state.pruned.len()), (4, MEMBERS - 3, 3));

    let (heavier, position) = (world.up()[9], RequestedPosition::Own { zone: "z1".to_owned(), weight: 2 });
    world.change(heavier, |state| state.desired_state.place(heavier, position));
    let (seconds, _) = world.measure("changing a weight", |world| world.is_at_rest);
    assert!(seconds <= 4 * (OUTAGE + 1), "each step waits for one outage at most");
    let configuration = world.agreed().configuration();
    assert_eq!((configuration.phase, configuration.ring.position_of(&heavier).unwrap().weight), (Phase::Stable, 2));

    let end = world.second + 2 * OUTAGE;
    let (_, rate) = world.measure("at rest", |world| world.second == end);
    assert!(rate < 40, "{rate}");
    let up = world.up();
    assert!(up.iter().all(|id| up.iter().all(|other| world.nodes[id].reports.contains_key(other))));
}
