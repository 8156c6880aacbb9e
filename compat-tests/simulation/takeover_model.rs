//! An exhaustive model of a takeover, for one key on three home nodes.
//!
//! Node 0 runs a forwarded request. Node 1 may draft a rival write, a transaction may lock any two nodes, and the
//! request's origin may fence it and run it again. There are no leases and no timers: any message can be late or lost,
//! any call can time out, a node can restart, and one that takes no further step is paused or dead. Repair can run at
//! any time.
//!
//! The [voter](crate::model_node), the count of a draft's votes, the ledger, the test of a second offer and the origin's
//! conclusion are the server's own code.
//!
//! # Messages that need no step
//! - An early outcome of a shared batch is a copy of one final outcome in the response. The origin uses whichever comes
//!   first: that copy, the response or its conclusion. [`TRUE_CONCLUSION`] and [`RETRIED_ONCE`] hold in every state, so
//!   the three cannot disagree about whether the write has run.
//! - `Request::Reserve` only delays other writers. The executor discards its responses, and then locks the keys as usual.
//!
//! # Assumption
//! A draft is not logged, so a node that restarts or abandons an open draft loses its own vote. The model keeps that node
//! cut off until the other two agree on the draft, and have ended the writes that they began without it. The server relies
//! on timing for this, and [`Bug::RejoinsBeforeOthersAgree`] shows what happens otherwise.

use crate::model_node::{Node, SharedNode, Writes, group, recover, summary, with_mutation};
use dynamis::domain::causality::Hlc;
use dynamis::domain::fault_injection::Mutation;
use dynamis::dynamo::ledger::{Ledger, conclude};
use dynamis::dynamo::message::failover::Fate;
use dynamis::dynamo::message::transaction::{GroupHeader, Record, RequestId};
use dynamis::dynamo::quorum::draft::{Decision, Effect, Vote, Votes, is_superseded, may_accept};
use stateright::{Checker, HasDiscoveries, Model, Property};

const ID: RequestId = RequestId { stream: 1, number: 1, floor: 1 };

/// The key's home nodes. Node 3 is down, except in [`Scenario::SharedGroup`].
const HOMES: [usize; 3] = [0, 1, 2];

const ONE_ORDER: &str = "of two stored writes, one has seen the other";
const TRUE_CONCLUSION: &str = "the origin's conclusion is true, and stays true";
const RETRIED_ONCE: &str = "a draft that is retried is stored nowhere";
const STAYS_EXPIRED: &str = "a key that was seen expired is not renewed";

/// The bit of the transaction. Bits 0 and 1 are the drafts of those nodes.
const LOCKED_WRITE: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Scenario {
    RivalDraft,
    RivalTransaction,
    /// The origin fences the request, and may repeat it once it has concluded that it has not run.
    FencedDraft,
    /// Node 0 proposes the request to acceptors instead of drafting it.
    FencedProposal,
    /// The proposal belongs to a group whose first key has other home nodes, so node 3 is one of its acceptors.
    SharedGroup,
    /// The draft extends the key's life, and the deadline may pass at any time.
    Renewal,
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
    Server(Mutation),
    RestartLosesFence,
    TrustsRestartedNode,
    RejoinsBeforeOthersAgree,
    FencesOnlyHomes,
    FirstOfferIgnoresExpiry,
    SecondOfferIgnoresExpiry,
    ReadIgnoresOpenDraft,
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
    nodes: [SharedNode; 4],
    copies: [Writes; 3],
    /// The copy from which each write was computed.
    bases: [Option<Writes>; 3],
    open: [Option<Votes>; 3],
    has_reoffered: [bool; 2],
    is_retried: [bool; 2],
    offers: Vec<Offer>,
    responses: [[Option<Vote>; 3]; 2],
    /// The copy with which each node has granted the lock.
    grants: [Option<Writes>; 3],
    is_applied: [bool; 3],
    /// The node that has lost its records in a restart.
    restarted: Option<usize>,
    reports: [Option<Fate>; 4],
    conclusion: Option<Fate>,
    is_proposed: bool,
    /// The nodes that have accepted the proposal from its executor.
    accepted: [bool; 4],
    is_committed: Option<bool>,
    is_released: [bool; 4],
    has_expired: bool,
    was_seen_expired: bool,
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
    Decide,
    /// Recovers the proposal at all acceptors but this one.
    Recover(usize),
    Release(usize),
    Restart(usize),
    /// Node 0 gives up its draft, and reports an unknown outcome.
    Abandon,
    Rejoin(usize),
    Expire,
}

struct Takeover(Scenario, Option<Bug>);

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

    /// Whether a node takes part in plain reads and writes.
    fn is_free(&self, at: usize) -> bool {
        !self.nodes[at].is_locked() && !self.nodes[at].condition.is_cut_off
    }

    fn stop_waiting(&mut self, node: usize, voter: usize) {
        self.responses[node][voter] = None;
        let offers = self.offers.iter_mut().filter(|offer| (offer.from, offer.to) == (node, voter));
        offers.for_each(|offer| offer.is_awaited = false);
    }

    /// Drops a node's open draft without a decision.
    fn lose_draft(&mut self, at: usize) {
        if self.open.get_mut(at).and_then(Option::take).is_some() {
            (0..3).for_each(|voter| self.stop_waiting(at, voter));
            self.nodes[at].change(|node| node.condition.is_cut_off = true);
        }
    }

    /// Whether both other nodes have a draft and no open lock or draft on an older copy, or neither will ever have it.
    fn is_settled(&self, draft: usize) -> bool {
        let in_use = |at: usize| if self.open[at].is_some() { self.bases[at] } else { self.grants[at] };
        (0..3).all(|at| at == draft || in_use(at).unwrap_or(self.copies[at]) & 1 << draft != 0)
            || (!self.is_stored(draft) && self.offers.iter().all(|offer| offer.from != draft))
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
        matches!(self.0, Scenario::FencedDraft | Scenario::FencedProposal | Scenario::SharedGroup)
    }

    fn acceptors(&self) -> [usize; 3] {
        if self.0 == Scenario::SharedGroup { [0, 1, 3] } else { HOMES }
    }

    fn proposal(&self) -> GroupHeader {
        group(0, self.acceptors())
    }

    /// The nodes that the origin fences, starting with the target.
    fn fenced_nodes(&self) -> [usize; 3] {
        if self.has(Bug::FencesOnlyHomes) { HOMES } else { self.acceptors() }
    }

    fn admit_draft(&self, state: &mut State, at: usize) -> bool {
        !self.fences() || state.nodes[at].try_change(|node| node.ledger.admit(&self.records(), None).ok()).is_some()
    }

    fn end_draft(&self, state: &mut State, at: usize, has_run: Option<bool>) {
        if self.fences() {
            state.nodes[at].change(|node| node.ledger.end_draft(&self.records(), has_run));
        }
    }

    fn records(&self) -> Vec<Record> {
        Vec::from_iter(self.fences().then(|| Record { id: ID, reply: Some("reply".into()) }))
    }

    fn vote(&self, state: &mut State, Offer { from, to, is_second, .. }: Offer) -> Vote {
        let (own, base) = (state.copies[to], state.bases[from].unwrap());
        let is_busy = !state.is_free(to) || (state.open[to].is_some() && !self.has(Bug::VotesDespiteOwnDraft));
        if is_busy || (!is_second && own != base) {
            return Vote::Deferred;
        }
        if own & 1 << from == 0 {
            if is_superseded(&summary(own), &summary(base), Hlc(0)) {
                return Vote::Superseded;
            }
            let is_ahead = !may_accept(&summary(own), &summary(base), Hlc(0)) && !self.has(Bug::AcceptsAnySecondOffer);
            let ignores_expiry =
                self.has(if is_second { Bug::SecondOfferIgnoresExpiry } else { Bug::FirstOfferIgnoresExpiry });
            if is_ahead || (state.has_expired && !ignores_expiry) || !self.admit_draft(state, to) {
                return Vote::Refused;
            }
            state.store(to, from);
            self.end_draft(state, to, Some(true));
        }
        Vote::Accepted
    }

    fn count(&self, state: &mut State, (node, voter): (usize, usize), vote: Vote) -> Option<()> {
        let votes = state.open[node].as_mut().filter(|votes| votes.of(voter as u16) == Vote::Pending)?;
        votes.record(voter as u16, vote);
        let decision = votes.decision(Effect::Computes);
        let is_closed = decision.is_some() || (self.has(Bug::DiscardsDraftInDoubt) && votes.count(Vote::Pending) == 0);
        for other in (0..3).filter(|other| is_closed || *other == voter) {
            state.stop_waiting(node, other);
        }
        if is_closed {
            (state.open[node], state.is_retried[node]) = (None, decision != Some(Decision::Commit));
            self.end_draft(state, node, Some(decision == Some(Decision::Commit)));
        }
        if decision == Some(Decision::Commit) {
            state.store(node, node);
        }
        Some(())
    }

    fn take(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        let offer = |from, to: u16, is_second| Offer { from, to: to.into(), is_second, is_awaited: true };
        let accepted = || before.accepted.iter().filter(|has| **has).count();
        match step {
            Step::Draft(at) if state.is_free(at) && !state.has_expired => {
                self.admit_draft(&mut state, at).then_some(())?;
                state.bases[at] = Some(state.copies[at]);
                let votes = state.open[at].insert(Votes::new((0..3).filter(|other| usize::from(*other) != at)));
                state.offers.extend(votes.nodes().map(|to| offer(at, to, false)));
            }
            Step::Deliver(offer) => {
                state.offers.retain(|other| *other != offer);
                let vote = self.vote(&mut state, offer);
                if offer.is_awaited {
                    state.responses[offer.from][offer.to] = Some(vote);
                }
            }
            Step::Respond(at, voter) => self.count(&mut state, (at, voter), before.responses[at][voter]?)?,
            Step::TimeOut(at, voter) => self.count(&mut state, (at, voter), Vote::Unknown)?,
            Step::Reoffer(at) if !state.has_reoffered[at] => {
                let nodes = state.open[at].as_mut()?.reoffer(|_| true);
                state.has_reoffered[at] = !nodes.is_empty();
                state.offers.extend(nodes.into_iter().map(|to| offer(at, to, true)));
            }
            Step::Repair(from, to) => state.copies[to] |= state.copies[from],
            Step::Lock(at) if state.open[at].is_none() || self.has(Bug::LocksDespiteDraft) => {
                state.nodes[at].try_change(|node| node.lock(&group(LOCKED_WRITE, HOMES)))?;
                state.grants[at] = Some(state.copies[at]);
            }
            Step::Commit if state.grants.iter().flatten().count() >= 2 => {
                let grants = std::mem::take(&mut state.grants);
                state.bases[LOCKED_WRITE] = grants.into_iter().flatten().reduce(|one, other| one | other);
            }
            Step::Apply(at) => {
                state.store(at, LOCKED_WRITE);
                state.nodes[at].try_change(|node| node.release(at, &group(LOCKED_WRITE, HOMES), true))?;
                state.is_applied[at] = true;
            }
            Step::Fence(at) => {
                if !self.has(Bug::ForgetsFence) && !state.nodes[at].ledger.is_fenced(ID) {
                    state.nodes[at].change(|node| node.ledger.fence(ID.stream, ID.number));
                }
                let fate = state.nodes[at].ledger.fates(ID).pop().map_or(Fate::NotRun, |(_, fate)| fate);
                state.reports[at] = (state.restarted != Some(at) || self.has(Bug::TrustsRestartedNode)).then_some(fate);
            }
            Step::Conclude => {
                let [target, others @ ..] = self.fenced_nodes().map(|at| before.reports[at].as_ref());
                let fate = conclude(target, &others[usize::from(self.has(Bug::TrustsOneReport))..]);
                state.conclusion = Some(matches!(fate, Fate::NotRun | Fate::Ran(_)).then_some(fate)?);
                state.reports = Default::default();
            }
            Step::Propose => {
                state.nodes[0].try_change(|node| node.ledger.admit(&self.records(), Some(self.proposal().id)).ok())?;
                state.is_proposed = true;
            }
            Step::Accept(at) if at != 0 || accepted() > 0 || self.has(Bug::ExecutorVotesFirst) => {
                // The executor's ledger already has the records.
                let records = if at == 0 { Vec::new() } else { self.records() };
                state.nodes[at].try_change(|node| node.accept(&self.proposal(), &records))?;
                state.accepted[at] = true;
            }
            Step::Decide if accepted() >= 2 => state.is_committed = Some(true),
            Step::Recover(skipped) => state.is_committed = Some(recover(&mut state.nodes, &self.proposal(), skipped)?),
            Step::Release(at) => {
                state.nodes[at].try_change(|node| node.release(at, &self.proposal(), before.is_committed?))?;
                state.is_released[at] = true;
            }
            Step::Restart(at) => {
                state.nodes[at].change(Node::restart);
                if self.has(Bug::RestartLosesFence) {
                    state.nodes[at].change(|node| node.ledger = Ledger::default());
                }
                state.lose_draft(at);
                state.restarted = self.fences().then_some(at);
            }
            Step::Abandon => {
                state.lose_draft(0);
                self.end_draft(&mut state, 0, None);
            }
            Step::Rejoin(at) if state.is_settled(at) || self.has(Bug::RejoinsBeforeOthersAgree) => {
                state.nodes[at].change(|node| node.condition.is_cut_off = false);
            }
            Step::Expire => state.has_expired = true,
            _ => return None,
        }
        let reports_expiry = |at: &usize| {
            let waits = state.open[*at].is_some() && !self.has(Bug::ReadIgnoresOpenDraft);
            state.copies[*at] & 1 == 0 && state.is_free(*at) && !waits
        };
        state.was_seen_expired |= state.has_expired && (0..3).filter(reports_expiry).count() >= 2;
        state.offers.sort_unstable();
        Some(state)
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
            Scenario::FencedProposal | Scenario::SharedGroup => 0,
            _ => 1,
        };
        steps.extend(state.offers.iter().copied().map(Step::Deliver));
        for at in 0..drafters {
            steps.extend(state.bases[at].is_none().then_some(Step::Draft(at)));
            steps.extend(state.nodes[at].condition.is_cut_off.then_some(Step::Rejoin(at)));
            let Some(votes) = &state.open[at] else { continue };
            let pending = votes.nodes().filter(|voter| votes.of(*voter) == Vote::Pending).map(usize::from);
            steps.extend(pending.flat_map(|voter| [Step::Respond(at, voter), Step::TimeOut(at, voter)]));
            steps.push(Step::Reoffer(at));
            // Without records, abandoning a draft has the same effect as a restart.
            steps.extend(self.fences().then_some(Step::Abandon));
        }
        for to in HOMES {
            let is_ahead = |from: &usize| state.copies[*from] & !state.copies[to] != 0;
            steps.extend((0..3).filter(is_ahead).map(|from| Step::Repair(from, to)));
        }
        if state.bases[LOCKED_WRITE].is_some() {
            steps.extend((0..3).filter(|at| !state.is_applied[*at]).map(Step::Apply));
        } else if self.0 == Scenario::RivalTransaction {
            steps.extend((0..3).filter(|at| state.grants[*at].is_none()).map(Step::Lock).chain([Step::Commit]));
        }
        if self.fences() && state.conclusion.is_none() {
            steps.extend(self.fenced_nodes().map(Step::Fence).into_iter().chain([Step::Conclude]));
        }
        for at in self.acceptors() {
            // Two drafters are symmetric, so only one of them restarts.
            let has_state = self.fences() || state.nodes[at].is_locked() || (at == 0 && state.open[0].is_some());
            steps.extend((has_state && state.restarted.is_none()).then_some(Step::Restart(at)));
            if state.is_proposed {
                steps.extend((!state.accepted[at]).then_some(Step::Accept(at)));
                match state.is_committed {
                    None => steps.extend([Step::Decide, Step::Recover(at)]),
                    Some(_) => steps.extend((!state.is_released[at]).then_some(Step::Release(at))),
                }
            }
        }
        steps.extend((drafters == 0 && !state.is_proposed).then_some(Step::Propose));
        steps.extend((self.0 == Scenario::Renewal).then_some(Step::Expire));
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mutation = if let Some(Bug::Server(mutation)) = self.1 { Some(mutation) } else { None };
        with_mutation(mutation, || self.take(before, step))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_ORDER, |_, state: &State| {
                [(0, 1), (0, LOCKED_WRITE)].into_iter().all(|(one, other)| {
                    !state.is_stored(one)
                        || !state.is_stored(other)
                        || state.has_seen(one, other)
                        || state.has_seen(other, one)
                })
            }),
            Property::always(TRUE_CONCLUSION, |_, state: &State| {
                state.conclusion.as_ref().is_none_or(|fate| (*fate != Fate::NotRun) == state.has_run_at_target())
            }),
            Property::always(RETRIED_ONCE, |_, state: &State| {
                (0..2).all(|node| !state.is_retried[node] || !state.is_stored(node))
            }),
            Property::always(STAYS_EXPIRED, |_, state: &State| !state.was_seen_expired || !state.is_stored(0)),
            Property::sometimes("the request takes effect", |_, state: &State| state.has_run_at_target()),
            Property::sometimes("another node takes over, or the key expires", |_, state: &State| {
                state.is_stored(1)
                    || state.is_stored(LOCKED_WRITE)
                    || state.conclusion == Some(Fate::NotRun)
                    || state.was_seen_expired
            }),
        ]
    }
}

#[test]
fn writes_stay_in_one_order_and_a_forwarded_request_runs_once() {
    use Scenario::*;
    for scenario in [Renewal, RivalTransaction, FencedProposal, SharedGroup, FencedDraft, RivalDraft] {
        let checker = Takeover(scenario, None).checker().spawn_bfs().join();
        println!("{scenario:?}: {} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn each_broken_rule_has_a_counterexample() {
    for (scenario, bug, property) in [
        (Scenario::RivalDraft, Bug::VotesDespiteOwnDraft, ONE_ORDER),
        (Scenario::RivalTransaction, Bug::LocksDespiteDraft, ONE_ORDER),
        (Scenario::RivalTransaction, Bug::DiscardsDraftInDoubt, RETRIED_ONCE),
        (Scenario::RivalDraft, Bug::AcceptsAnySecondOffer, ONE_ORDER),
        (Scenario::FencedDraft, Bug::ForgetsFence, TRUE_CONCLUSION),
        (Scenario::FencedDraft, Bug::TrustsOneReport, TRUE_CONCLUSION),
        (Scenario::FencedProposal, Bug::ExecutorVotesFirst, TRUE_CONCLUSION),
        (Scenario::RivalTransaction, Bug::Server(Mutation::LocksNotLogged), ONE_ORDER),
        (Scenario::FencedDraft, Bug::RestartLosesFence, TRUE_CONCLUSION),
        (Scenario::FencedDraft, Bug::TrustsRestartedNode, TRUE_CONCLUSION),
        (Scenario::RivalTransaction, Bug::RejoinsBeforeOthersAgree, ONE_ORDER),
        (Scenario::SharedGroup, Bug::FencesOnlyHomes, TRUE_CONCLUSION),
        (Scenario::Renewal, Bug::FirstOfferIgnoresExpiry, STAYS_EXPIRED),
        (Scenario::Renewal, Bug::SecondOfferIgnoresExpiry, STAYS_EXPIRED),
        (Scenario::Renewal, Bug::ReadIgnoresOpenDraft, STAYS_EXPIRED),
    ] {
        let checker = Takeover(scenario, Some(bug)).checker().finish_when(HasDiscoveries::AnyOf([property].into()));
        let path = checker.spawn_bfs().join().discovery(property).unwrap_or_else(|| panic!("{bug:?} went unnoticed"));
        println!("{bug:?}: {:?}", path.into_actions());
    }
}
