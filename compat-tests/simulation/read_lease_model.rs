//! An exhaustive model of read leases, for two keys in different leaves.
//!
//! Node 0 writes the first key, or both as the draft of a transaction, while the holders renew their leases, compare their
//! leaves and read. Any message can be late or lost, and repair copies single keys. Node 0 can restart, its clock is 5% faster
//! than the others', and a holder's boot clock can stop.
//!
//! The holders, the grantors and the comparisons are the server's own code. `read_lease_histories.rs` and the swarm run
//! their driver.

use crate::model_node::with_mutation;
use dynamis::domain::causality::NodeTag;
use dynamis::domain::fault_injection::Mutation;
use dynamis::dynamo::message::read_lease::{Answer, Claim, Leaf};
use dynamis::dynamo::read_lease::comparison::Comparison;
use dynamis::dynamo::read_lease::grantor::Grantor;
use dynamis::dynamo::read_lease::holder::{Holder, Moment, Renewal};
use stateright::{Checker, HasDiscoveries, Model, Property};
use std::time::Duration;

const FRESH: &str = "a holder reads every write that a client may have seen";
const MONOTONIC: &str = "no later read can miss what a holder reads";

/// The mutations that this model detects.
pub const MUTATIONS: [(Mutation, Scenario, &str); 11] = [
    (Mutation::LeaseWithoutMargin, Scenario::LateHolder, FRESH),
    (Mutation::LateHolderRenewed, Scenario::LateHolder, FRESH),
    (Mutation::TermIgnored, Scenario::LateHolder, FRESH),
    (Mutation::OneLeaseSuffices, Scenario::LateHolder, FRESH),
    (Mutation::SuspensionKeepsLease, Scenario::Suspension, FRESH),
    (Mutation::RestartForgetsLeases, Scenario::Restart, FRESH),
    (Mutation::ChangedLeafTrusted, Scenario::Comparisons, MONOTONIC),
    (Mutation::ClaimRevokesNothing, Scenario::Comparisons, FRESH),
    (Mutation::OldComparisonTrusted, Scenario::Comparisons, FRESH),
    (Mutation::MajorityIsTrusted, Scenario::Transaction, FRESH),
    (Mutation::UnconfirmedSumKept, Scenario::FiveCopies, FRESH),
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Scenario {
    /// Time passes, and node 1 renews its lease.
    LateHolder,
    /// Like `LateHolder`, but node 1's boot clock stands still.
    Suspension,
    /// Like `LateHolder`, but node 0 restarts before it writes.
    Restart,
    /// Node 1 compares the written leaf twice.
    Comparisons,
    /// Node 0 drafts a write of both keys, and node 1 compares each of them.
    Transaction,
    /// Node 0 is a holder too, and a majority can have the write while both holders lack it.
    FiveCopies,
}

const LEASE: Duration = Duration::from_millis(100);

/// The times on node 0's clock, in milliseconds. The first lease begins at 2,000, and the second may begin 50 ms later.
/// Each has an instant at which it has ended there but not on a slower clock, and one at which its margin has ended too.
const TIMES_MS: [u64; 6] = [2000, 2050, 2103, 2115, 2165, 3200];

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Message {
    Lease { to: usize, renewal: Renewal },
    Grant { from: usize, renewal: Renewal, term: Option<u64> },
    Claim { to: usize, comparison: usize },
    Answers { from: usize, comparison: usize, answers: Vec<Answer> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Idle,
    /// Node 0 waits for the holders in its latest comparison.
    Waiting,
    /// The draft has been offered.
    Offered,
    Replied,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// The version of each key at each node, which is also its leaf's sum.
    copies: Vec<[u64; 2]>,
    /// Nodes 0 and 1.
    holders: [Holder; 2],
    grantors: Vec<Grantor>,
    /// Each with the node that has begun it. Those of node 0 revoke.
    comparisons: Vec<(usize, Comparison)>,
    messages: Vec<Message>,
    time: usize,
    renewals: u8,
    has_restarted: bool,
    is_locked: bool,
    stage: Stage,
    /// Whether node 0 waits for node 1, and the end of that node's lease once it is late.
    awaited: Option<Option<Duration>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Tick,
    Renew,
    Compare(usize),
    Deliver(usize),
    /// A node stores the plain write, or both writes of the draft.
    Store(usize),
    Repair {
        to: usize,
        key: usize,
    },
    Restart,
    /// Node 0 has a result of the plain write from a majority, or has locked the keys of its draft.
    Begin,
    GiveUp,
    Conclude,
}

fn tag(node: usize) -> NodeTag {
    NodeTag(node as u64)
}

fn leaf(key: usize) -> Leaf {
    Leaf { database: 0, index: key as u32 }
}

struct Leases(Scenario, Option<Mutation>);

impl Leases {
    fn nodes(&self) -> usize {
        if self.0 == Scenario::FiveCopies { 5 } else { 3 }
    }

    fn keys(&self) -> std::ops::Range<usize> {
        0..if self.0 == Scenario::Transaction { 2 } else { 1 }
    }

    fn others(&self, node: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.nodes()).filter(move |other| *other != node)
    }

    fn clock(&self, state: &State, node: usize) -> Moment {
        let at = |time: usize| Duration::from_millis(TIMES_MS[time]) * if node == 0 { 100 } else { 95 } / 100;
        Moment {
            boot: at(if node == 1 && self.0 == Scenario::Suspension { 0 } else { state.time }),
            wall: at(state.time),
        }
    }

    fn sum(state: &State, node: usize, key: usize) -> Option<u64> {
        (node != 0 || !state.is_locked).then_some(state.copies[node][key])
    }

    fn has_majority(&self, state: &State, key: usize) -> bool {
        2 * state.copies.iter().filter(|copy| copy[key] == 1).count() > self.nodes()
    }

    /// What the holders can read alone, as keys and versions.
    fn reads(&self, state: &State) -> Vec<(usize, u64)> {
        let all = (0..2).flat_map(|node| self.keys().map(move |key| (node, key)));
        let may_read = |(node, key): &(usize, usize)| {
            let holder = &state.holders[*node];
            holder.leased(self.clock(state, *node)) == 1 && holder.trusts(leaf(*key), state.copies[*node][*key])
        };
        with_mutation(self.1, || all.filter(may_read).map(|(node, key)| (key, state.copies[node][key])).collect())
    }

    fn compare(&self, state: &mut State, node: usize, keys: &[usize], is_revocation: bool) {
        let mut comparison = Comparison::new(&mut state.holders[node]);
        for key in keys {
            let sums = Self::sum(state, node, *key).filter(|_| !is_revocation).map(|sum| [sum]);
            let quorums = (self.nodes() as u8, self.nodes() as u8 / 2 + 1);
            comparison.add(&mut state.holders[node], (leaf(*key), false), sums.as_ref().map(|sums| &sums[..]), quorums);
        }
        // Only holders get a revocation. With five copies, one node that has the write stands for the others.
        let is_asked = |to: &usize| node == 1 || *to == 1 || (*to == 2 && !is_revocation && !state.is_locked);
        let asked = Vec::from_iter(self.others(node).filter(is_asked));
        state.messages.extend(asked.into_iter().map(|to| Message::Claim { to, comparison: state.comparisons.len() }));
        state.comparisons.push((node, comparison));
    }

    fn await_holders(&self, state: &mut State, keys: &[usize], is_revocation: bool) {
        self.compare(state, 0, keys, is_revocation);
        let is_holder = state.grantors[0].holders(1, self.clock(state, 0).boot).any(|(node, _)| node == tag(1));
        (state.stage, state.awaited) = (Stage::Waiting, is_holder.then_some(None));
    }

    fn deliver(&self, state: &mut State, message: Message) {
        match message {
            Message::Lease { to, renewal } => {
                let now = self.clock(state, to).boot;
                let term = state.grantors[to].grant(tag(1), (0, renewal.databases), LEASE, now);
                state.messages.push(Message::Grant { from: to, renewal, term });
            }
            Message::Grant { from, renewal, term } => state.holders[1].renewed(tag(from), renewal, term),
            Message::Claim { to, comparison } => {
                let (sender, claims) = (state.comparisons[comparison].0, state.comparisons[comparison].1.claims());
                let answer = |claim: &Claim| {
                    let own = Self::sum(state, to, claim.leaf.index as usize);
                    state.holders.get_mut(to).unwrap_or(&mut Holder::default()).answer(claim, own, sender == 0)
                };
                let answers = claims.iter().map(answer).collect();
                state.messages.push(Message::Answers { from: to, comparison, answers });
            }
            Message::Answers { from, comparison, answers } => {
                let latest = state.comparisons.iter().rposition(|(node, _)| *node == 0);
                state.awaited.take_if(|_| from == 1 && latest == Some(comparison));
                let (node, comparison) = &mut state.comparisons[comparison];
                comparison.answered(&mut state.holders[*node], &answers);
            }
        }
    }

    fn take(&self, state: &mut State, step: Step) {
        let keys = Vec::from_iter(self.keys());
        match step {
            Step::Tick => state.time += 1,
            Step::Renew => {
                let now = self.clock(state, 1);
                let renewal = state.holders[1].renew(1, LEASE, now);
                state.renewals += 1;
                state.messages.push(Message::Lease { to: 0, renewal });
                // The other lease matters only if it is valid, so it is granted at once.
                self.deliver(state, Message::Lease { to: 2, renewal });
                let grant = state.messages.pop().expect("node 2 has responded");
                self.deliver(state, grant);
            }
            Step::Compare(key) => self.compare(state, 1, &[key], false),
            Step::Deliver(at) => {
                let message = state.messages.remove(at);
                self.deliver(state, message);
            }
            Step::Store(node) => {
                keys.iter().for_each(|key| state.copies[node][*key] = 1);
                state.is_locked &= node != 0;
            }
            Step::Repair { to, key } => state.copies[to][key] = 1,
            Step::Restart => {
                (state.grantors[0], state.has_restarted) = (Grantor::new(100), true);
                let now = self.clock(state, 0).boot;
                state.grantors[0].meet(&[tag(1)], now);
            }
            Step::Begin => {
                state.is_locked = self.0 == Scenario::Transaction;
                self.await_holders(state, &keys, false);
            }
            Step::GiveUp => {
                let now = self.clock(state, 0).boot;
                state.awaited = Some(Some(state.grantors[0].stop_renewing(tag(1), now)));
            }
            Step::Conclude => {
                let (_, latest) = state.comparisons.iter().rfind(|(node, _)| *node == 0).expect("it has begun one");
                match latest.conclude(&mut state.holders[0]).is_empty() {
                    true => state.stage = if state.is_locked { Stage::Offered } else { Stage::Replied },
                    false => self.await_holders(state, &keys, true),
                }
            }
        }
        state.messages.sort_by_cached_key(|message| format!("{message:?}"));
    }
}

impl Model for Leases {
    type State = State;
    type Action = Step;

    /// The holders have fresh leases, and trust the old versions.
    fn init_states(&self) -> Vec<State> {
        let mut state = State {
            copies: vec![[0; 2]; self.nodes()],
            holders: Default::default(),
            grantors: vec![Grantor::new(0); self.nodes()],
            comparisons: Vec::new(),
            messages: Vec::new(),
            time: 0,
            renewals: 0,
            has_restarted: false,
            is_locked: false,
            stage: Stage::Idle,
            awaited: None,
        };
        with_mutation(self.1, || {
            for node in if self.0 == Scenario::FiveCopies { 0..2 } else { 1..2 } {
                let (others, now) = (Vec::from_iter(self.others(node).map(tag)), self.clock(&state, node));
                state.holders[node].restart(&others);
                let renewal = state.holders[node].renew(1, LEASE, now);
                for other in self.others(node) {
                    let now = self.clock(&state, other).boot;
                    state.grantors[other].meet(&[tag(0), tag(1)], Duration::ZERO);
                    let term = state.grantors[other].grant(tag(node), (0, 1), LEASE, now);
                    state.holders[node].renewed(tag(other), renewal, term);
                }
                let round = state.holders[node].next_round();
                for key in self.keys() {
                    state.holders[node].claim(round, leaf(key), 0);
                    state.holders[node].trust(round, &Claim { leaf: leaf(key), is_slot: false, sum: Some(0) });
                }
            }
        });
        vec![state]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        use Scenario::*;
        steps.extend((0..state.messages.len()).map(Step::Deliver));
        if matches!(self.0, LateHolder | Suspension | Restart) {
            steps.extend((state.time + 1 < TIMES_MS.len()).then_some(Step::Tick));
            steps.extend((state.renewals == 0).then_some(Step::Renew));
            steps.extend((state.awaited == Some(None)).then_some(Step::GiveUp));
        }
        steps
            .extend((self.0 == Restart && !state.has_restarted && state.stage == Stage::Idle).then_some(Step::Restart));
        let compared = state.comparisons.iter().filter(|(node, _)| *node == 1).count();
        match self.0 {
            Comparisons if compared < 2 => steps.push(Step::Compare(0)),
            Transaction if compared < 2 => steps.push(Step::Compare(compared)),
            _ => {}
        }
        let lacking = (0..self.nodes()).filter(|node| state.copies[*node][0] == 0);
        let is_accepted = state.copies.contains(&[1, 1]);
        match (self.0, state.stage) {
            (Transaction, Stage::Idle) => steps.push(Step::Begin),
            (Transaction, Stage::Offered) => {
                let storing = (usize::from(!is_accepted)..3).filter(|node| state.copies[*node] != [1, 1]);
                steps.extend(storing.map(Step::Store));
                let copies = (1..3).flat_map(|to| [(to, 0), (to, 1)]);
                let stale = copies.filter(|(to, key)| is_accepted && state.copies[*to][*key] == 0);
                steps.extend(stale.map(|(to, key)| Step::Repair { to, key }));
            }
            (Transaction, _) => {}
            (_, stage) => {
                steps.extend(lacking.map(Step::Store));
                steps.extend((stage == Stage::Idle && self.has_majority(state, 0)).then_some(Step::Begin));
            }
        }
        let is_over = |end: Option<Duration>| end.is_some_and(|end| end <= self.clock(state, 0).boot);
        steps.extend((state.stage == Stage::Waiting && state.awaited.is_none_or(is_over)).then_some(Step::Conclude));
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        with_mutation(self.1, || self.take(&mut state, step));
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            // A voter replies to its own client as soon as it has accepted a draft.
            Property::always(FRESH, |model: &Leases, state: &State| {
                let is_seen = state.stage == Stage::Replied || state.copies.contains(&[1, 1]);
                !is_seen || model.reads(state).iter().all(|(_, version)| *version == 1)
            }),
            Property::always(MONOTONIC, |model: &Leases, state: &State| {
                let reads = model.reads(state);
                let is_kept =
                    |(key, _): &(usize, u64)| model.has_majority(state, *key) && reads.iter().all(|read| read.1 == 1);
                reads.iter().filter(|(_, version)| *version == 1).all(is_kept)
            }),
            Property::sometimes("a holder reads alone", |model: &Leases, state: &State| {
                let needed = matches!(model.0, Scenario::Comparisons | Scenario::Transaction);
                model.reads(state).iter().any(|(_, version)| *version == u64::from(needed))
            }),
            Property::sometimes("the write succeeds without node 1", |_, state: &State| {
                state.copies[1][0] == 0 && (state.stage == Stage::Replied || state.copies[0] == [1, 1])
            }),
        ]
    }
}

#[test]
fn a_holder_never_reads_an_old_version() {
    use Scenario::*;
    for scenario in [FiveCopies, LateHolder, Suspension, Restart, Comparisons, Transaction] {
        let checker = Leases(scenario, None).checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        println!("{scenario:?}: {} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn each_broken_rule_has_a_counterexample() {
    for (mutation, scenario, property) in MUTATIONS {
        let checker = Leases(scenario, Some(mutation)).checker().finish_when(HasDiscoveries::AnyOf([property].into()));
        let path =
            checker.spawn_bfs().join().discovery(property).unwrap_or_else(|| panic!("{mutation:?} went unnoticed"));
        println!("{mutation:?}: {:?}", path.into_actions());
    }
}
