//! An exhaustive model of a takeover, for one key on three home nodes.
//!
//! Node 0 runs a forwarded request. Node 1 may draft a rival write, a transaction may lock any two nodes, and the
//! request's origin may fence it and run it again. There are no leases and no timers: any message can be late or lost,
//! any call can time out, and a node that takes no further step is paused or dead. Repair can run at any time.
//!
//! The votes, the ledger, the test of a second offer and the origin's conclusion are the server's own code. Transactions
//! are abstract, and nodes neither restart nor abandon drafts; the seeded simulation covers those.

use dynamis::domain::causality::{Actor, Hlc, NodeTag};
use dynamis::domain::object::digest::Digest;
use dynamis::domain::object::request::TRANSACTIONS;
use dynamis::domain::object::summary::Summary;
use dynamis::dynamo::ledger::{Ledger, conclude};
use dynamis::dynamo::message::failover::Fate;
use dynamis::dynamo::message::transaction::{GroupId, Record, RequestId};
use dynamis::dynamo::quorum::draft::{Decision, Effect, Vote, Votes, is_superseded, may_accept};
use stateright::{Checker, Model, Property};

const ID: RequestId = RequestId { stream: 1, number: 1, floor: 1 };
const GROUP: GroupId = GroupId { timestamp: Hlc(1), executor: NodeTag(1) };

/// A set of writes. Bits 0 and 1 are the drafts of those nodes.
type Writes = u8;

/// The bit of the transaction.
const LOCKED_WRITE: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Scenario {
    RivalDraft,
    RivalTransaction,
    /// The transaction repeats the request, once the origin has concluded that it has not run.
    FencedDraft,
    /// Node 0 proposes the request to acceptors instead of drafting it.
    FencedProposal,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    VotesDespiteOwnDraft,
    LocksDespiteDraft,
    DiscardsDraftInDoubt,
    AcceptsAnySecondOffer,
    ForgetsFence,
    TrustsOneReport,
    ExecutorVotesFirst,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Offer {
    from: usize,
    to: usize,
    is_second: bool,
    /// Whether the sender still waits for the response.
    is_awaited: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
struct State {
    copies: [Writes; 3],
    /// The copy from which each write was computed.
    bases: [Option<Writes>; 3],
    open: [Option<Votes>; 3],
    has_reoffered: [bool; 2],
    is_retried: [bool; 2],
    offers: Vec<Offer>,
    responses: [[Option<Vote>; 3]; 2],
    /// The copy with which each node has granted the lock.
    locks: [Option<Writes>; 3],
    ledgers: [Ledger; 3],
    reports: [Option<Fate>; 3],
    conclusion: Option<Fate>,
    is_proposed: bool,
    /// The acceptors of the proposal. A recovery may commit what any one of them has accepted.
    accepted: [bool; 3],
    is_committed: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Draft(usize),
    Deliver(Offer),
    Respond(usize, usize),
    TimeOut(usize, usize),
    Reoffer(usize),
    Repair(usize, usize),
    Lock(usize),
    Commit,
    Apply(usize),
    Fence(usize),
    Conclude,
    Propose,
    Accept(usize),
    Decide(bool),
    Release(usize),
}

struct Takeover(Scenario, Option<Bug>);

fn summary(writes: Writes) -> Summary {
    let dot = |bit: usize| (Actor { node: [NodeTag(1), NodeTag(2), TRANSACTIONS][bit], actor_epoch: Hlc(1) }, Hlc(1));
    let seen = (0..3).filter(|bit| writes & 1 << bit != 0).map(dot).collect();
    Summary { digest: Digest(writes.into()), seen, newest: Default::default() }
}

impl State {
    fn is_stored(&self, write: usize) -> bool {
        self.copies.iter().any(|copy| copy & 1 << write != 0)
    }

    fn store(&mut self, node: usize, write: usize) {
        self.copies[node] |= self.bases[write].unwrap() | 1 << write;
    }

    fn has_seen(&self, write: usize, other: usize) -> bool {
        self.bases[write].is_some_and(|base| base & 1 << other != 0)
    }

    fn has_run_at_target(&self) -> bool {
        self.is_stored(0) || self.is_committed == Some(true)
    }
}

impl Takeover {
    fn has(&self, bug: Bug) -> bool {
        self.1 == Some(bug)
    }

    fn fences(&self) -> bool {
        matches!(self.0, Scenario::FencedDraft | Scenario::FencedProposal)
    }

    fn records(&self) -> Vec<Record> {
        Vec::from_iter(self.fences().then(|| Record { id: ID, reply: Some("reply".into()) }))
    }

    fn vote(&self, state: &mut State, Offer { from, to, is_second, .. }: Offer) -> Vote {
        let (own, base) = (state.copies[to], state.bases[from].unwrap());
        let is_busy = state.locks[to].is_some() || (state.open[to].is_some() && !self.has(Bug::VotesDespiteOwnDraft));
        if is_busy || (!is_second && own != base) {
            return Vote::Deferred;
        }
        if own & 1 << from == 0 {
            if is_superseded(&summary(own), &summary(base), Hlc(0)) {
                return Vote::Superseded;
            }
            let is_ahead = !may_accept(&summary(own), &summary(base), Hlc(0)) && !self.has(Bug::AcceptsAnySecondOffer);
            if is_ahead || state.ledgers[to].admit(&self.records(), None).is_err() {
                return Vote::Refused;
            }
            state.store(to, from);
            state.ledgers[to].end_draft(&self.records(), Some(true));
        }
        Vote::Accepted
    }

    fn count(&self, state: &mut State, (node, voter): (usize, usize), vote: Vote) -> Option<()> {
        let votes = state.open[node].as_mut().filter(|votes| votes.of(voter as u16) == Vote::Pending)?;
        votes.record(voter as u16, vote);
        let decision = votes.decision(Effect::Computes);
        let is_closed = decision.is_some() || (self.has(Bug::DiscardsDraftInDoubt) && votes.count(Vote::Pending) == 0);
        for other in (0..3).filter(|other| is_closed || *other == voter) {
            state.responses[node][other] = None;
            let offers = state.offers.iter_mut().filter(|offer| (offer.from, offer.to) == (node, other));
            offers.for_each(|offer| offer.is_awaited = false);
        }
        if is_closed {
            (state.open[node], state.is_retried[node]) = (None, decision != Some(Decision::Commit));
            state.ledgers[node].end_draft(&self.records(), Some(decision == Some(Decision::Commit)));
        }
        if decision == Some(Decision::Commit) {
            state.store(node, node);
        }
        Some(())
    }
}

impl Model for Takeover {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let drafters = match self.0 {
            Scenario::RivalDraft => 2,
            Scenario::FencedProposal => 0,
            _ => 1,
        };
        steps.extend(state.offers.iter().copied().map(Step::Deliver));
        steps.extend((0..drafters).flat_map(|node| [Step::Draft(node), Step::Reoffer(node)]));
        for node in 0..3 {
            steps.extend((0..drafters).flat_map(|from| [Step::Respond(from, node), Step::TimeOut(from, node)]));
            steps.extend(
                (0..3)
                    .filter(|from| state.copies[*from] & !state.copies[node] != 0)
                    .map(|from| Step::Repair(from, node)),
            );
            if self.0 == Scenario::RivalTransaction || state.conclusion == Some(Fate::NotRun) {
                steps.extend([Step::Lock(node), Step::Apply(node), Step::Commit]);
            }
            if self.fences() && state.conclusion.is_none() {
                steps.extend([Step::Fence(node), Step::Conclude]);
            }
            if state.is_proposed {
                steps.extend([Step::Accept(node), Step::Release(node), Step::Decide(true), Step::Decide(false)]);
            }
        }
        steps.extend((drafters == 0 && !state.is_proposed).then_some(Step::Propose));
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        let offer = |from, to: u16, is_second| Offer { from, to: to.into(), is_second, is_awaited: true };
        let (is_locking, accepted) =
            (state.bases[LOCKED_WRITE].is_none(), state.accepted.iter().filter(|has| **has).count());
        match step {
            Step::Draft(node) if state.bases[node].is_none() && state.locks[node].is_none() => {
                state.ledgers[node].admit(&self.records(), None).ok()?;
                state.bases[node] = Some(state.copies[node]);
                let votes = state.open[node].insert(Votes::new((0..3).filter(|other| usize::from(*other) != node)));
                state.offers.extend(votes.nodes().map(|to| offer(node, to, false)));
            }
            Step::Deliver(offer) => {
                state.offers.retain(|other| *other != offer);
                let vote = self.vote(&mut state, offer);
                if offer.is_awaited {
                    state.responses[offer.from][offer.to] = Some(vote);
                }
            }
            Step::Respond(node, voter) => self.count(&mut state, (node, voter), before.responses[node][voter]?)?,
            Step::TimeOut(node, voter) => self.count(&mut state, (node, voter), Vote::Unknown)?,
            Step::Reoffer(node) if !state.has_reoffered[node] => {
                let nodes = state.open[node].as_mut()?.reoffer(|_| true);
                state.has_reoffered[node] = !nodes.is_empty();
                state.offers.extend(nodes.into_iter().map(|to| offer(node, to, true)));
            }
            Step::Repair(from, to) => state.copies[to] |= state.copies[from],
            Step::Lock(node) if is_locking && (state.open[node].is_none() || self.has(Bug::LocksDespiteDraft)) => {
                state.locks[node].get_or_insert(state.copies[node]);
            }
            Step::Commit if is_locking && state.locks.iter().flatten().count() >= 2 => {
                state.bases[LOCKED_WRITE] = state.locks.into_iter().flatten().reduce(|one, other| one | other);
            }
            Step::Apply(node) if !is_locking => {
                state.store(node, LOCKED_WRITE);
                state.locks[node] = None;
            }
            Step::Fence(node) => {
                if !self.has(Bug::ForgetsFence) {
                    state.ledgers[node].fence(ID.stream, ID.number);
                }
                state.reports[node] = Some(state.ledgers[node].fates(ID).pop().map_or(Fate::NotRun, |(_, fate)| fate));
            }
            Step::Conclude => {
                let [target, others @ ..] = before.reports.each_ref().map(Option::as_ref);
                let fate = conclude(target, &others[usize::from(self.has(Bug::TrustsOneReport))..]);
                state.conclusion = Some(matches!(fate, Fate::NotRun | Fate::Ran(_)).then_some(fate)?);
                state.reports = Default::default();
            }
            Step::Propose => state.is_proposed = state.ledgers[0].admit(&self.records(), Some(GROUP)).is_ok(),
            Step::Accept(0) => state.accepted[0] = accepted > 0 || self.has(Bug::ExecutorVotesFirst),
            Step::Accept(node) => {
                state.accepted[node] |= state.ledgers[node].admit(&self.records(), Some(GROUP)).is_ok()
            }
            Step::Decide(commits) if (commits && accepted > 0) || (!commits && accepted < 2) => {
                state.is_committed.get_or_insert(commits);
            }
            Step::Release(node) => state.ledgers[node].end_group(GROUP, state.is_committed?),
            _ => return None,
        }
        state.offers.sort_unstable();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("of two stored writes, one has seen the other", |_, state: &State| {
                [(0, 1), (0, LOCKED_WRITE)].into_iter().all(|(one, other)| {
                    !state.is_stored(one)
                        || !state.is_stored(other)
                        || state.has_seen(one, other)
                        || state.has_seen(other, one)
                })
            }),
            Property::always("the origin's conclusion is true, and stays true", |_, state: &State| {
                state.conclusion.as_ref().is_none_or(|fate| (*fate != Fate::NotRun) == state.has_run_at_target())
            }),
            Property::always("a draft that is retried is stored nowhere", |_, state: &State| {
                (0..2).all(|node| !state.is_retried[node] || !state.is_stored(node))
            }),
            Property::sometimes("the request takes effect", |_, state: &State| state.has_run_at_target()),
            Property::sometimes("another node takes over", |_, state: &State| {
                state.is_stored(1) || state.is_stored(LOCKED_WRITE)
            }),
        ]
    }
}

#[test]
fn writes_stay_in_one_order_and_a_forwarded_request_runs_once() {
    for scenario in [Scenario::RivalTransaction, Scenario::FencedDraft, Scenario::FencedProposal, Scenario::RivalDraft]
    {
        let checker = Takeover(scenario, None).checker().spawn_dfs().join();
        println!("{scenario:?}: {} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn each_broken_rule_has_a_counterexample() {
    for (scenario, bug) in [
        (Scenario::RivalDraft, Bug::VotesDespiteOwnDraft),
        (Scenario::RivalTransaction, Bug::LocksDespiteDraft),
        (Scenario::RivalTransaction, Bug::DiscardsDraftInDoubt),
        (Scenario::RivalDraft, Bug::AcceptsAnySecondOffer),
        (Scenario::FencedDraft, Bug::ForgetsFence),
        (Scenario::FencedDraft, Bug::TrustsOneReport),
        (Scenario::FencedProposal, Bug::ExecutorVotesFirst),
    ] {
        let checker = Takeover(scenario, Some(bug)).checker().finish_when(stateright::HasDiscoveries::AnyFailures);
        let checker = checker.spawn_bfs().join();
        let invariants = &checker.model().properties()[..3];
        assert!(
            invariants.iter().any(|invariant| checker.discovery(invariant.name).is_some()),
            "{bug:?} went unnoticed"
        );
    }
}
