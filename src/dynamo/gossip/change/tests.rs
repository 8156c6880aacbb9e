//! Tests each ring-change rule with a history that would break a guarantee without it, and compares whole histories
//! with a naive model. The rules are numbered as in the header of the parent module.

use super::*;
use crate::domain::key::Partitions;
use crate::domain::ring_config::Quorums;
use crate::dynamo::gossip::state::tests::{id, state_of};
use crate::dynamo::message::change::Progress;
use proptest::prelude::*;

fn first(nodes: &[u8]) -> Configuration {
    state_of(nodes).configuration()
}

fn ring_of(configuration: &Configuration) -> Ring {
    configuration.ring.ring(Partitions::new(16).unwrap(), &Vec::from_iter(configuration.ring.nodes()))
}

fn own(weight: u32) -> RequestedPosition {
    RequestedPosition::Own { zone: String::new(), weight }
}

/// The state from which one node computes the next configuration.
#[derive(Clone)]
struct Table {
    configuration: Configuration,
    desired_state: DesiredState,
    members: BTreeSet<NodeId>,
    reports: BTreeMap<NodeId, ChangeReport>,
    forced: BTreeSet<NodeId>,
}

impl Table {
    fn new(nodes: &[u8]) -> Table {
        let members = nodes.iter().map(|n| id(*n)).collect();
        let (desired_state, reports, forced) = Default::default();
        let mut table = Table { configuration: first(nodes), desired_state, members, reports, forced };
        table.all_say(true, false);
        table
    }

    /// A cluster with one letter for each node's zone. The nodes are numbered from 1.
    fn in_zones(zones: &str) -> Table {
        let mut table = Table::new(&Vec::from_iter(1..=zones.len() as u8));
        for (position, zone) in table.configuration.ring.positions.iter_mut().zip(zones.chars()) {
            position.zone = zone.to_string();
        }
        table.all_say(true, false);
        table
    }

    fn next(&self) -> Result<Configuration, Waiting> {
        let Table { configuration, desired_state, members, reports, forced } = self;
        next(Facts { configuration, desired_state, members, reports, ring: &ring_of(configuration), forced })
    }

    fn says(&mut self, n: u8, knows: bool, complete: bool, empty: bool) {
        let progress = Progress { version: self.configuration.version, knows, complete, empty, ..Progress::default() };
        self.reports.insert(id(n), ChangeReport { digest: self.configuration.digest(), progress });
    }

    fn all_say(&mut self, knows: bool, complete: bool) {
        for member in self.members.clone() {
            self.says(member.0[0], knows, complete, false);
        }
    }

    /// Advances to the next configuration.
    fn advance(&mut self) -> Phase {
        self.configuration = self.next().unwrap();
        self.members.retain(|id| !self.configuration.removed.contains(id));
        self.configuration.phase
    }

    fn finish_pre_copy(&mut self) {
        self.all_say(true, true);
        assert_eq!(self.advance(), Phase::Transfer);
    }

    fn join(&mut self, n: u8) {
        self.members.insert(id(n));
        self.desired_state.place(id(n), own(1));
        self.says(n, true, false, true);
    }
}

#[test]
fn reads_switch_only_after_a_transfer_has_followed_the_pre_copy() {
    let mut table = Table::new(&[1, 2, 3]);
    for newcomer in [4, 5] {
        table.join(newcomer);
        for phase in [Phase::PreCopy, Phase::Transfer] {
            assert_eq!(table.advance(), phase);
            assert!(matches!(table.next(), Err(Waiting::ToKnow(_))));
            table.all_say(true, false);
            assert!(matches!(table.next(), Err(Waiting::ToCopy(_))));
            table.all_say(true, true);
        }
    }
    assert_eq!(table.advance(), Phase::Switched);
}

#[test]
fn a_join_takes_four_steps_and_each_waits_for_its_precondition() {
    let mut table = Table::new(&[1, 2, 3]);
    assert_eq!(table.next(), Err(Waiting::Nothing));
    table.join(4);
    assert_eq!(table.advance(), Phase::PreCopy);
    table.finish_pre_copy();
    assert_eq!(table.configuration.ring, first(&[1, 2, 3]).ring, "reads still use the old ring");
    // Rule 8: reports about the previous version do not count.
    assert_eq!(table.next(), Err(Waiting::ToKnow((1..=4).map(id).collect())));
    table.all_say(true, false);
    table.says(3, false, true, false);
    assert_eq!(table.next(), Err(Waiting::ToKnow([id(3)].into())));
    table.all_say(true, true);
    table.says(4, true, false, false);
    assert_eq!(table.next(), Err(Waiting::ToCopy([id(4)].into())));
    table.says(4, true, true, false);
    assert_eq!(table.advance(), Phase::Switched);
    assert!(table.configuration.ring.position_of(&id(4)).is_some());
    // Rule 14: a node that still reads from the old ring would miss writes that go only to the new one.
    table.all_say(true, false);
    table.says(2, false, false, false);
    assert_eq!(table.next(), Err(Waiting::ToKnow([id(2)].into())));
    table.says(2, true, false, false);
    assert_eq!(table.advance(), Phase::Stable);
    assert_eq!((table.configuration.version, table.next()), (4, Err(Waiting::Nothing)));
}

/// Rule 2: requests merge into one change, even while it is in progress. After the switch they wait for the next
/// change.
#[test]
fn requested_changes_are_merged_until_the_switch() {
    let mut table = Table::new(&[1, 2, 3]);
    table.join(4);
    table.advance();
    let target = table.configuration.other.clone().unwrap();
    table.join(5);
    assert_eq!(table.advance(), Phase::PreCopy);
    let wider = table.configuration.other.clone().unwrap();
    assert_eq!(wider.positions[..4], target.positions[..], "positions already planned are unchanged");
    assert_eq!(wider.nodes().len(), 5);
    table.finish_pre_copy();
    table.all_say(true, true);
    assert_eq!(table.advance(), Phase::Switched);
    table.join(6);
    table.all_say(true, false);
    assert_eq!(table.advance(), Phase::Stable);
    assert!(table.configuration.ring.position_of(&id(6)).is_none());
    table.all_say(true, false);
    assert_eq!(table.advance(), Phase::PreCopy);
    assert!(table.configuration.target().position_of(&id(6)).is_some());
}

/// Rule 3: a change can be cancelled only in the transfer phase.
#[test]
fn a_change_is_cancelled_before_the_switch_and_not_after() {
    let mut table = Table::new(&[1, 2, 3]);
    table.join(4);
    table.desired_state.place(id(1), RequestedPosition::None);
    table.advance();
    table.finish_pre_copy();
    let mut cancelled = table.clone();
    cancelled.desired_state.cancel(&table.configuration);
    assert_eq!(cancelled.advance(), Phase::Stable);
    assert_eq!(cancelled.configuration.ring, first(&[1, 2, 3]).ring);
    // The joining node may already hold data, so it is removed only once it is empty.
    cancelled.says(4, true, false, false);
    assert_eq!(cancelled.next(), Err(Waiting::ToHandOver([id(4)].into())));
    cancelled.says(4, true, false, true);
    assert_eq!(cancelled.advance(), Phase::Stable);
    assert!(cancelled.configuration.removed.contains(&id(4)));
    table.all_say(true, true);
    table.advance();
    table.desired_state.cancel(&table.configuration.clone());
    table.all_say(true, false);
    table.advance();
    assert!(table.configuration.ring.position_of(&id(4)).is_some(), "the change went through");
}

/// Rule 17: a leaving node that was empty before it learned that it has no position may have accepted another write.
#[test]
fn leaving_node_is_removed_once_it_reports_empty_after_losing_its_position() {
    let mut table = Table::new(&[1, 2, 3, 4]);
    table.desired_state.place(id(4), RequestedPosition::None);
    table.advance();
    table.finish_pre_copy();
    table.all_say(true, true);
    table.advance();
    table.all_say(true, false);
    table.says(4, true, false, true);
    table.advance();
    assert_eq!(table.next(), Err(Waiting::ToHandOver([id(4)].into())));
    table.says(4, false, false, true);
    assert_eq!(table.next(), Err(Waiting::ToHandOver([id(4)].into())));
    table.says(4, true, false, true);
    table.advance();
    assert_eq!(table.configuration.removed, [id(4)].into());
    assert_eq!(table.next(), Err(Waiting::Nothing));
}

/// Rules 18 and 19: nodes can be declared dead in any phase, but only if enough home nodes remain.
#[test]
fn nodes_are_declared_dead_only_if_enough_home_nodes_remain() {
    let mut table = Table::new(&[1, 2, 3, 4, 5]);
    table.join(6);
    table.advance();
    table.finish_pre_copy();
    table.all_say(true, true);
    table.advance();
    table.desired_state.place(id(2), RequestedPosition::Dead);
    assert_eq!(table.advance(), Phase::Switched, "the change continues without the dead node");
    assert!(table.configuration.removed.contains(&id(2)) && !table.configuration.voters().contains(&id(2)));
    table.desired_state.place(id(3), RequestedPosition::Dead);
    table.all_say(true, false);
    table.reports.remove(&id(3));
    assert!(matches!(table.next(), Err(Waiting::TooFewHomes(..))), "nodes 2 and 3 share some partitions");
    let mut forced = table.clone();
    forced.forced.insert(id(3));
    assert!(forced.next().unwrap().removed.contains(&id(3)), "a forced removal accepts data loss");
    // The first dead node's replicas must be restored before another node is declared dead.
    table.says(3, true, false, false);
    for phase in [Phase::Stable, Phase::PreCopy, Phase::Transfer, Phase::Switched] {
        assert_eq!(table.advance(), phase);
        assert!(!table.configuration.removed.contains(&id(3)));
        table.all_say(true, true);
    }
    assert_eq!(table.advance(), Phase::Switched);
    assert!(table.configuration.removed.contains(&id(3)));
}

#[test]
fn a_dead_zone_is_removed_in_one_vote_or_node_by_node_without_waiting_for_it() {
    for step in [3, 1] {
        let mut table = Table::in_zones("aaabbbccc");
        for dead in [1, 2, 3].chunks(step) {
            dead.iter().for_each(|n| table.desired_state.place(id(*n), RequestedPosition::Dead));
            assert_eq!(table.advance(), Phase::PreCopy);
        }
        assert_eq!(table.configuration.removed, [1, 2, 3].map(id).into());
        assert_eq!((table.configuration.version, table.configuration.target().nodes().len()), (3 / step as u64, 6));
    }
}

#[test]
fn the_predicted_loss_matches_a_search_for_write_quorums_without_a_survivor() {
    let configuration = Table::in_zones("aabbcc").configuration;
    let ring = ring_of(&configuration);
    for set in 0..64u8 {
        let is_dead = |node: &u16| set >> node & 1 == 1;
        let dead = (0..6).filter(is_dead).map(|node| ring.members()[usize::from(node)]).collect();
        let homes = || (0..16).map(|number| ring.homes(crate::domain::key::Partition(number), 3));
        let has_dead_pair = |homes: &&[u16]| (0..3).any(|at| is_dead(&homes[at]) && is_dead(&homes[(at + 1) % 3]));
        let (affected, lost) =
            (homes().filter(has_dead_pair).count(), homes().filter(|of| of.iter().all(is_dead)).count());
        let loss = Loss { partitions: 16, lost: lost as u32, at_risk: (affected - lost) as u32 };
        assert_eq!(Loss::of(&configuration, &ring, &dead), (affected > 0).then_some(loss), "{set:b}");
    }
}

#[test]
fn a_ring_is_evened_out_only_by_a_change_that_moves_data() {
    let is_even_after = |request: &dyn Fn(&mut Table)| {
        let mut table = Table::in_zones("aaabbcc");
        assert_eq!(table.next(), Err(Waiting::Nothing));
        request(&mut table);
        assert_eq!(table.advance(), Phase::PreCopy);
        assert!(matches!(table.next(), Err(Waiting::ToKnow(_))), "the transfer is not restarted");
        assert!(!table.configuration.ring.is_even);
        table.configuration.target().is_even
    };
    assert!(is_even_after(&|table| table.join(8)));
    assert!(is_even_after(&|table| table.desired_state.quorums(0, Quorums::new(5, 3, 3))));
    assert!(!is_even_after(&|table| table.desired_state.splits(1)));
    assert!(!is_even_after(&|table| {
        table.join(8);
        table.desired_state.place(id(8), RequestedPosition::InsteadOf { dead: id(1), zone: String::new(), weight: 1 });
    }));
}

#[test]
fn invalid_configuration_is_never_proposed() {
    let mut table = Table::new(&[1, 2, 3]);
    table.desired_state.splits(15);
    assert_eq!(table.next(), Err(Waiting::Nothing));
    table.desired_state.splits(14);
    assert_eq!(table.advance(), Phase::PreCopy);
    assert_eq!(table.configuration.check(), Ok(()));
}

#[test]
fn replacement_takes_the_dead_nodes_position() {
    let mut table = Table::new(&[1, 2, 3, 4]);
    table.members.insert(id(9));
    table.says(9, true, false, true);
    table.desired_state.place(id(9), RequestedPosition::InsteadOf { dead: id(2), zone: String::new(), weight: 5 });
    table.advance();
    assert!(table.configuration.removed.contains(&id(2)));
    let target = table.configuration.target();
    let moved = target.positions.iter().zip(&table.configuration.ring.positions).filter(|(new, old)| new != old);
    let positions: Vec<_> = moved.map(|(new, old)| (new.id, new.weight, new.node, old.node)).collect();
    assert_eq!(positions, [(id(2), 1, id(9), id(2))]);
}

/// The initial member list counts as agreed only when all nodes report the same one.
#[test]
fn the_first_vote_waits_until_all_know_the_same_members() {
    let mut table = Table::new(&[1, 2, 3]);
    table.join(4);
    table.reports.remove(&id(3));
    assert_eq!(table.next(), Err(Waiting::ToKnow([id(3)].into())));
    table.reports.insert(id(3), ChangeReport { digest: 7, progress: Progress::default() });
    assert_eq!(table.next(), Err(Waiting::ToKnow([id(3)].into())));
    // A node that is being declared dead does not have to confirm it.
    table.desired_state.place(id(3), RequestedPosition::Dead);
    assert_eq!(table.advance(), Phase::PreCopy);
}

/// A node of the model. `acts_by` is its current version, and `runs` is the oldest version that a running request uses.
#[derive(Clone, Debug, Default)]
struct Actor {
    acts_by: usize,
    runs: usize,
    desired_state: DesiredState,
    heard: BTreeMap<NodeId, ChangeReport>,
    /// The version whose copies are complete.
    complete: Option<usize>,
}

/// Nodes 0 to 7, of which the first four start with a position. Votes are atomic.
struct Model {
    decided: Vec<Configuration>,
    actors: Vec<Actor>,
    asked: BTreeSet<NodeId>,
}

impl Model {
    fn new() -> Model {
        let asked = (0..4).map(id).collect();
        Model { decided: vec![first(&[0, 1, 2, 3])], actors: vec![Actor::default(); 8], asked }
    }

    fn living(&self) -> Vec<usize> {
        let removed = &self.decided.last().unwrap().removed;
        (0..8).filter(|n| self.asked.contains(&id(*n as u8)) && !removed.contains(&id(*n as u8))).collect()
    }

    fn report(&self, of: usize) -> ChangeReport {
        let actor = &self.actors[of];
        let configuration = &self.decided[actor.acts_by];
        let (knows, complete) = (actor.runs == actor.acts_by, actor.complete == Some(actor.acts_by));
        let empty = !configuration.in_ring().contains(&id(of as u8));
        let progress = Progress { version: configuration.version, knows, complete, empty, ..Progress::default() };
        ChangeReport { digest: configuration.digest(), progress }
    }

    /// The ring that reads use in a version.
    fn reads(&self, version: usize) -> &MemberList {
        &self.decided[version].ring
    }

    fn writes(&self, version: usize) -> [Option<&MemberList>; 2] {
        let configuration = &self.decided[version];
        [Some(&configuration.ring), configuration.other.as_ref()]
    }

    /// A node proposes the next configuration, if there is one. It is decided if a majority of the voters know its
    /// predecessor.
    fn propose(&mut self, by: usize) {
        let actor = &self.actors[by];
        let configuration = &self.decided[actor.acts_by];
        let voters = configuration.voters();
        let is_latest = actor.acts_by + 1 == self.decided.len();
        let agree = voters.iter().filter(|voter| self.actors[usize::from(voter.0[0])].acts_by == actor.acts_by);
        if !is_latest || !voters.contains(&id(by as u8)) || 2 * agree.count() <= voters.len() {
            return;
        }
        let mut reports = actor.heard.clone();
        reports.insert(id(by as u8), self.report(by));
        let members: BTreeSet<NodeId> =
            self.asked.iter().filter(|id| !configuration.removed.contains(id)).copied().collect();
        // Computing a ring is slow, and only a death needs it.
        let has_deaths = !actor.desired_state.deaths(configuration).is_empty();
        let ring = &if has_deaths { ring_of(configuration) } else { Ring::new(&[], Partitions::new(1).unwrap()) };
        let (desired_state, forced) = (&actor.desired_state, &BTreeSet::new());
        let facts = Facts { configuration, desired_state, members: &members, reports: &reports, ring, forced };
        if let Ok(following) = next(facts) {
            assert_eq!((following.version, following.before), (configuration.version + 1, configuration.digest()));
            assert_eq!(following.check(), Ok(()));
            self.decided.push(following);
            self.learn(by);
        }
    }

    fn learn(&mut self, node: usize) {
        self.actors[node].acts_by = self.decided.len() - 1;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// Every node writes to each ring that any node still reads from. By the time reads switch, every node has been
    /// writing to the new ring since before copying began. Dead nodes are exempt, because the others ignore them.
    #[test]
    fn every_node_writes_to_each_ring_that_is_still_read(
        steps in proptest::collection::vec((0u8..14, 0usize..8, 0usize..8), 0..600)
    ) {
        let mut model = Model::new();
        for (step, node, other) in steps {
            let living = model.living();
            let (node, other) = (living[node % living.len()], living[other % living.len()]);
            match step {
                0 => {
                    // A new node asks to join.
                    let new = (0..8).find(|n| !model.asked.contains(&id(*n)));
                    if let Some(new) = new {
                        model.asked.insert(id(new));
                        model.actors[node].desired_state.place(id(new), own(1));
                        model.learn(usize::from(new));
                        model.actors[usize::from(new)].runs = model.decided.len() - 1;
                    }
                }
                1 if living.len() > 4 => model.actors[node].desired_state.place(id(other as u8), RequestedPosition::None),
                2 if living.len() > 4 => model.actors[node].desired_state.place(id(other as u8), RequestedPosition::Dead),
                3 => {
                    let configuration = model.decided[model.actors[node].acts_by].clone();
                    if configuration.phase != Phase::Switched {
                        model.actors[node].desired_state.cancel(&configuration);
                    }
                }
                4 => model.actors[node].desired_state.place(id(other as u8), own(1 + node as u32 % 2)),
                5 | 6 => model.propose(node),
                7 => model.learn(node),
                8 | 9 => model.actors[node].runs = model.actors[node].acts_by,
                10 => {
                    // The node copies once it knows that all nodes write to it.
                    let digest = model.decided[model.actors[node].acts_by].digest();
                    let own = &model.actors[node];
                    let knows = |of: &usize| {
                        *of == node && own.runs == own.acts_by || model.actors[node].heard.get(&id(*of as u8)).is_some_and(|report| report.digest == digest && report.progress.knows)
                    };
                    if living.iter().all(knows) {
                        let acts_by = model.actors[node].acts_by;
                        // A copy that was completed for an older version does not count.
                        let is_latest = acts_by + 1 == model.decided.len();
                        for other in living.iter().filter(|_| is_latest) {
                            let target = model.decided[acts_by].target();
                            prop_assert!(model.writes(model.actors[*other].runs).contains(&Some(target)));
                        }
                        model.actors[node].complete = Some(acts_by);
                    }
                }
                _ => {
                    let (report, desired_state) = (model.report(other), model.actors[other].desired_state.clone());
                    model.actors[node].heard.insert(id(other as u8), report);
                    model.actors[node].desired_state.join(&desired_state);
                }
            }
            let living = model.living();
            for reader in &living {
                // A node without a position runs no requests.
                let version = model.actors[*reader].runs;
                if !model.decided[version].in_ring().contains(&id(*reader as u8)) {
                    continue;
                }
                for writer in &living {
                    let written = model.writes(model.actors[*writer].runs);
                    prop_assert!(
                        written.contains(&Some(model.reads(version))),
                        "{} reads from a ring that {} does not write to", reader, writer
                    );
                }
            }
        }
    }
}
