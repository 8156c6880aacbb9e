//! An exhaustive model of a takeover, for one key on three home nodes.
//!
//! Node 0 runs a forwarded request. Node 1 may draft a rival write, a transaction may lock any two nodes, and the
//! request's origin may fence it and run it again. There are no leases and no timers: any message can be late or lost,
//! any call can time out, a node can restart, and one that takes no further step is paused or dead. Repair can run at
//! any time.
//!
//! The [voter](crate::model_node), the ledger, and the parts of a [plain write](dynamis::dynamo::plain_write) at its
//! origin, its drafter and its voters are the server's own code.
//!
//! # Messages that need no step
//! - An early outcome of a shared batch is a copy of one final outcome in the response. The origin uses whichever comes
//!   first: that copy, the response or its conclusion. [`TRUE_CONCLUSION`] and [`RETRIED_ONCE`] hold in every state, so
//!   the three cannot disagree about whether the write has run.
//! - `Request::Reserve` only delays other writers. The executor discards its responses, and then locks the keys as usual.

use crate::model_node::{Node, SharedNode, Writes, group, recover, summary, with_mutation};
use dynamis::domain::causality::{Hlc, NodeTag};
use dynamis::domain::fault_injection::Mutation;
use dynamis::domain::key::StorageKey;
use dynamis::dynamo::draft::proposer::{Draft, Event, Outcome, Poll};
use dynamis::dynamo::draft::recovery::LostVote;
use dynamis::dynamo::draft::votes::{Effect, Vote, Votes};
use dynamis::dynamo::draft::voting::{Obstacles, SecondOffer, Verdict, check_all, vote_of};
use dynamis::dynamo::ledger::Ledger;
use dynamis::dynamo::message::data::{Refusal, Response};
use dynamis::dynamo::message::data_plane::RequestKind;
use dynamis::dynamo::message::failover::{Fate, Report};
use dynamis::dynamo::message::transaction::{GroupHeader, Record, RequestId};
use dynamis::dynamo::plain_write::attempts::Limits;
use dynamis::dynamo::plain_write::outstanding::{Effects, Forwarded, Outstanding};
use stateright::{Checker, HasDiscoveries, Model, Property};
use std::time::Duration;

const ID: RequestId = RequestId { stream: 1, number: 0, floor: 0 };

/// Time stands still, and separate steps stand for the timeouts.
const NOW: Duration = Duration::ZERO;
const LATER: Duration = Duration::from_secs(1);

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
    ForgetsOwnVote,
    ComparesWithOneVoter,
    AcceptsWithdrawnOffer,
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
    open: [Option<Draft>; 3],
    /// While node 0 has a lost vote, the nodes that may have its draft.
    lost: Option<[bool; 3]>,
    /// The nodes at which it has withdrawn that draft, and whose copies it has merged.
    compared: [bool; 3],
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
    /// Node 0 withdraws its lost draft at this node.
    Compare(usize),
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
        !self.nodes[at].is_locked() && !self.has_lost_vote(at)
    }

    fn has_lost_vote(&self, at: usize) -> bool {
        at == 0 && self.lost.is_some()
    }

    fn stop_waiting(&mut self, node: usize, voter: usize) {
        self.responses[node][voter] = None;
        let offers = self.offers.iter_mut().filter(|offer| (offer.from, offer.to) == (node, voter));
        offers.for_each(|offer| offer.is_awaited = false);
    }

    fn is_settled(&self, holders: [bool; 3]) -> bool {
        let tags = |is_wanted: [bool; 3]| (1..3).filter(move |at| is_wanted[*at]).map(|at| NodeTag(at as u64));
        let (key, base) = (StorageKey::any(0, b"key"), summary(self.bases[0].unwrap()).digest);
        let vote = LostVote {
            key,
            base,
            timestamp: Hlc(1),
            holds_reads: true,
            drafter: NodeTag(0),
            is_stuck: false,
            voters: tags(holders).collect(),
        };
        let absent = Vec::from_iter(tags(self.compared.map(|has| !has)));
        vote.is_settled(&summary(self.copies[0]), (2 - absent.len(), &absent), Hlc(0))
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
        let obstacles = Obstacles {
            is_late: state.has_expired
                && !self.has(if is_second { Bug::SecondOfferIgnoresExpiry } else { Bug::FirstOfferIgnoresExpiry }),
            is_taken: !state.is_free(to) || (state.open[to].is_some() && !self.has(Bug::VotesDespiteOwnDraft)),
            is_unsure: false,
            is_withdrawn: from == 0 && state.compared[to] && !self.has(Bug::AcceptsWithdrawnOffer),
        };
        if is_second && !obstacles.is_taken {
            let (ordered, base) = (&summary(own), &summary(base));
            let (has_mark, collected) = (own & 1 << from != 0, Hlc(0));
            let key = SecondOffer {
                base,
                ordered,
                deciding: ordered,
                is_written: true,
                is_traceable: true,
                has_mark,
                is_checked: false,
                collected,
            };
            match check_all([key].into_iter()) {
                Verdict::Complete => return Vote::Accepted,
                Verdict::Reject(vote) if !self.has(Bug::AcceptsAnySecondOffer) => return vote,
                _ => {}
            }
        }
        if let Some(refusal) = obstacles.check().err().or((!is_second && own != base).then_some(Refusal::Ahead)) {
            return vote_of(&Response::Refused(refusal));
        }
        if !self.admit_draft(state, to) {
            return Vote::Refused;
        }
        state.store(to, from);
        self.end_draft(state, to, Some(true));
        Vote::Accepted
    }

    /// Passes an event to a node's draft, and performs the effects.
    fn drive(&self, state: &mut State, node: usize, event: Event<'_>) -> Option<()> {
        let draft = state.open[node].as_mut()?;
        let mut effects = draft.step(event);
        if effects.voids {
            effects = draft.step(Event::Voided(true));
        }
        let discards = self.has(Bug::DiscardsDraftInDoubt) && draft.votes().count(Vote::Pending) == 0;
        if effects.loses_vote && !self.has(Bug::ForgetsOwnVote) {
            state.lost = Some(HOMES.map(|at| draft.holders().any(|holder| usize::from(holder) == at)));
        }
        state.has_reoffered[node] |= !effects.reoffers.is_empty();
        let again = |to: u16| Offer { from: node, to: to.into(), is_second: true, is_awaited: true };
        state.offers.extend(effects.reoffers.into_iter().map(again));
        if let Event::Voted(voter, _) = event {
            state.stop_waiting(node, voter.into());
        }
        if let Some(outcome) = effects.outcome.or(discards.then_some(Outcome::Void)) {
            (0..3).for_each(|voter| state.stop_waiting(node, voter));
            (state.open[node], state.is_retried[node], state.has_reoffered[node]) =
                (None, outcome == Outcome::Void, false);
            self.end_draft(state, node, (outcome != Outcome::Unknown).then_some(outcome == Outcome::Committed));
            if outcome == Outcome::Committed {
                state.store(node, node);
            }
        }
        Some(())
    }

    /// The fate with which the origin would end the forward, given the reports so far.
    fn conclude(&self, state: &State) -> Option<Fate> {
        let (mut origin, absent) = (Outstanding::new(ID.stream), self.has(Bug::TrustsOneReport).then_some(NodeTag(1)));
        origin.send((1, Effects::Recorded(RequestKind::TaggedForward)), Vec::from_iter(absent), (), NOW);
        let (fence, _) = origin.choose_fence(|_| true)?;
        let report = |fate| (NOW, Report { complete_for: NOW, fates: vec![(ID.number, fate)] });
        let reports =
            self.fenced_nodes().map(|at| (NodeTag(at as u64), state.reports[at].clone().map(report))).to_vec();
        let ((), Forwarded::Lost(mut fates, _)) = origin.resolve((NodeTag(0), fence), &reports, (NOW, LATER)).pop()?
        else {
            return None;
        };
        fates.pop()
    }

    fn take(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        let accepted = || before.accepted.iter().filter(|has| **has).count();
        match step {
            Step::Draft(at) if state.is_free(at) && !state.has_expired => {
                self.admit_draft(&mut state, at).then_some(())?;
                state.bases[at] = Some(state.copies[at]);
                let votes = Votes::new((0..3).filter(|other| usize::from(*other) != at));
                state.offers.extend(votes.nodes().map(|to| Offer {
                    from: at,
                    to: to.into(),
                    is_second: false,
                    is_awaited: true,
                }));
                state.open[at] = Some(Draft::new(Effect::Computes, votes));
                self.drive(&mut state, at, Event::Logged { has_voted: true })?;
            }
            Step::Deliver(offer) => {
                state.offers.retain(|other| *other != offer);
                let vote = self.vote(&mut state, offer);
                if offer.is_awaited {
                    state.responses[offer.from][offer.to] = Some(vote);
                }
            }
            Step::Respond(at, voter) => {
                self.drive(&mut state, at, Event::Voted(voter as u16, before.responses[at][voter]?))?
            }
            Step::TimeOut(at, voter) => self.drive(&mut state, at, Event::Voted(voter as u16, Vote::Unknown))?,
            Step::Reoffer(at) if !state.has_reoffered[at] => {
                let limits = Limits { round: LATER, lock_wait: LATER, partition_wait: LATER };
                let poll = Poll {
                    elapsed: NOW,
                    limits,
                    responds: &|_| true,
                    may_go_unchecked: false,
                    cannot_call: false,
                    other_homes: 2,
                };
                self.drive(&mut state, at, Event::Polled(poll))?;
            }
            Step::Repair(from, to) => state.copies[to] |= state.copies[from],
            Step::Lock(at)
                if !state.has_lost_vote(at) && (state.open[at].is_none() || self.has(Bug::LocksDespiteDraft)) =>
            {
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
                state.conclusion = Some(self.conclude(before)?);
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
                if at == 0 {
                    self.drive(&mut state, 0, Event::Interrupted);
                    // The log names all voters, including those that have refused since.
                    state.lost = state.lost.map(|_| [false, true, true]);
                }
                state.restarted = self.fences().then_some(at);
            }
            Step::Abandon => self.drive(&mut state, 0, Event::Interrupted)?,
            Step::Compare(at) => {
                (state.copies[0], state.compared[at]) = (state.copies[0] | state.copies[at], true);
                if state.is_settled(before.lost?) || self.has(Bug::ComparesWithOneVoter) {
                    state.lost = None;
                }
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
            steps.extend((1..3).filter(|_| state.has_lost_vote(at)).map(Step::Compare));
            let Some(votes) = state.open[at].as_ref().map(Draft::votes) else { continue };
            let pending = votes.nodes().filter(|voter| votes.of(*voter) == Vote::Pending).map(usize::from);
            steps.extend(pending.flat_map(|voter| [Step::Respond(at, voter), Step::TimeOut(at, voter)]));
            steps.push(Step::Reoffer(at));
            steps.extend((at == 0).then_some(Step::Abandon));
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
        (Scenario::RivalTransaction, Bug::ForgetsOwnVote, ONE_ORDER),
        (Scenario::RivalTransaction, Bug::ComparesWithOneVoter, ONE_ORDER),
        (Scenario::RivalTransaction, Bug::AcceptsWithdrawnOffer, ONE_ORDER),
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
