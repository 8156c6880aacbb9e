//! An exhaustive model of two writes to a key that moves from the nodes 0, 1 and 2 to the nodes 1, 2 and 3.
//!
//! The [takeover model](crate::takeover_model) shows that a draft or a transaction excludes its rivals at the nodes that
//! choose it. This model checks that those sets of nodes overlap throughout a ring change. There are no leases, a write
//! may use any version that some node still has, and it reaches no node outside its quorum, as if the others were down.

use dynamis::domain::ring_config::Phase;
use dynamis::dynamo::transaction::homes::Homes;
use stateright::{Checker, Model, Property};

/// The phase of each version.
const PHASES: [Phase; 5] = [Phase::Stable, Phase::PreCopy, Phase::Transfer, Phase::Switched, Phase::Stable];
const OLD: &[u16] = &[0, 1, 2];
const NEW: &[u16] = &[1, 2, 3];
const NEWCOMER: usize = 3;

const ONE_ORDER: &str = "the second write has seen the first";
const VISIBLE: &str = "every read finds the acknowledged writes";

/// A bit for each node, or for each write.
type Set = u8;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    DraftsIn(Phase),
    TrustsPreCopy,
    KnowsDespiteOpenWrite,
}

#[derive(Clone, Debug, PartialEq, Hash)]
struct Write {
    version: usize,
    /// The write itself, and those that it has seen.
    value: Set,
    /// The nodes that have chosen it, but have not stored it yet.
    open_at: Set,
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
struct State {
    /// The version that all nodes know.
    known: usize,
    latest: usize,
    copies: [Set; 4],
    writes: Vec<Write>,
    /// The old home nodes with which the new one has compared its copy.
    compared: Set,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Choose { version: usize, quorum: Set },
    Store { write: usize, node: usize },
    Compare(usize),
    AllKnow,
    Vote,
}

struct RingChange(Option<Bug>);

fn contains(set: Set, member: impl Into<usize>) -> bool {
    set >> member.into() & 1 == 1
}

/// The ring that serves reads in a version, and the other one.
fn rings(version: usize) -> (&'static [u16], &'static [u16]) {
    if PHASES[..=version].contains(&Phase::Switched) { (NEW, OLD) } else { (OLD, NEW) }
}

fn quorums(version: usize, needs_both_rings: bool) -> impl Iterator<Item = Set> {
    let (read, other) = rings(version);
    let homes = Homes::new(read.into(), if needs_both_rings { other.into() } else { Default::default() });
    (0..16).filter(move |set| homes.has_majority(|node| contains(*set, node)))
}

impl State {
    fn read(&self, version: usize, quorum: Set) -> Set {
        let nodes = rings(version).0.iter().filter(|node| contains(quorum, **node));
        nodes.fold(0, |seen, node| seen | self.copies[usize::from(*node)])
    }
}

impl Model for RingChange {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        for version in [state.known, state.latest].into_iter().filter(|_| state.writes.len() < 2) {
            let is_transaction = PHASES[version].is_near_switch() && self.0 != Some(Bug::DraftsIn(PHASES[version]));
            let is_free = |quorum: &Set| state.writes.iter().all(|write| write.open_at & quorum == 0);
            steps.extend(
                quorums(version, is_transaction).filter(is_free).map(|quorum| Step::Choose { version, quorum }),
            );
        }
        for (write, Write { open_at, .. }) in state.writes.iter().enumerate() {
            steps.extend((0..4).filter(|node| contains(*open_at, *node)).map(|node| Step::Store { write, node }));
        }
        if state.known < state.latest {
            let have_ended = state.writes.iter().all(|write| write.version == state.latest || write.open_at == 0);
            steps.extend((have_ended || self.0 == Some(Bug::KnowsDespiteOpenWrite)).then_some(Step::AllKnow));
        } else if PHASES[state.latest].is_copying() && state.compared.count_ones() < 2 {
            steps.extend((0..NEWCOMER).map(Step::Compare));
        } else if state.latest + 1 < PHASES.len() {
            steps.push(Step::Vote);
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Choose { version, quorum } => {
                let value = state.read(version, quorum) | 1 << state.writes.len();
                state.writes.push(Write { version, value, open_at: quorum });
            }
            Step::Store { write, node } => {
                state.copies[node] |= state.writes[write].value;
                state.writes[write].open_at &= !(1 << node);
            }
            Step::Compare(node) => {
                state.copies[NEWCOMER] |= state.copies[node];
                state.compared |= 1 << node;
            }
            Step::AllKnow => state.known = state.latest,
            Step::Vote if self.0 == Some(Bug::TrustsPreCopy) => state.latest += 1,
            Step::Vote => (state.latest, state.compared) = (state.latest + 1, 0),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_ORDER, |_, state: &State| state.writes.get(1).is_none_or(|last| last.value == 0b11)),
            Property::always(VISIBLE, |_, state: &State| {
                state.writes.iter().filter(|write| write.open_at == 0).all(|write| {
                    let finds =
                        |version| quorums(version, false).all(|nodes| write.value & !state.read(version, nodes) == 0);
                    finds(state.known) && finds(state.latest)
                })
            }),
            Property::sometimes("one write runs in the pre-copy, and one after the change", |_, state: &State| {
                state.writes.iter().map(|write| write.version).eq([1, 4])
            }),
        ]
    }
}

#[test]
fn writes_stay_in_one_order_while_their_key_moves() {
    let checker = RingChange(None).checker().spawn_bfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn each_broken_rule_has_a_counterexample() {
    for bug in
        [Bug::DraftsIn(Phase::Transfer), Bug::DraftsIn(Phase::Switched), Bug::TrustsPreCopy, Bug::KnowsDespiteOpenWrite]
    {
        let checker = RingChange(Some(bug)).checker().spawn_bfs().join();
        for property in [ONE_ORDER, VISIBLE] {
            assert!(checker.discovery(property).is_some(), "despite {bug:?}, {property}");
        }
    }
}
