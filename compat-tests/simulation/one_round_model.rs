//! An exhaustive model of a transaction's draft, for two keys on three home nodes.
//!
//! Node 0 drafts a transaction that node 1 has forwarded, and node 1 acknowledges it as soon as it accepts it. A rival
//! writes the second key, either under locks at any two nodes or as a draft of node 1. Any message can be late or lost,
//! node 0 can restart or give up, and node 1 can lose its data. Repair copies single keys, a key can expire, and each node
//! collects garbage in its own time.
//!
//! The draft, the votes, the lost votes and the recovery are the server's own code. `one_round_histories.rs` and the
//! seeds run their drivers.

use crate::model_node::{Writes, summary, with_mutation};
use dynamis::domain::causality::{Hlc, NodeTag};
use dynamis::domain::fault_injection::Mutation;
use dynamis::domain::key::StorageKey;
use dynamis::dynamo::draft::proposer::{Draft, Event, Outcome, Poll};
use dynamis::dynamo::draft::recovery::{Attempt, LostVote, Recovery, recovery};
use dynamis::dynamo::draft::votes::{Effect, Vote, Votes};
use dynamis::dynamo::draft::voting::{Obstacles, SecondOffer, Verdict, check_all};
use dynamis::dynamo::plain_write::attempts::Limits;
use stateright::{Checker, HasDiscoveries, Model, Property};
use std::time::Duration;

const ONE_ORDER: &str = "of two writes that depend on each other, one has seen the other";
const FRESH_READS: &str = "once a node has one write of the draft, every read sees all of them";
const STAYS_EXPIRED: &str = "a key that was seen expired is not extended";
const RETRIED_ONCE: &str = "a draft that is retried is stored nowhere";

/// The bits of a copy: the draft, the two kinds of rivals, and a tombstone that only changes the digest.
const DRAFT: Writes = 1;
const PLAIN: Writes = 2;
const LOCKED: Writes = 4;
const GARBAGE: Writes = 8;

/// The mutations that this model detects.
pub const MUTATIONS: [(Mutation, Scenario, &str); 5] = [
    (Mutation::ReadKeysUnchecked, Scenario::RivalTransaction, ONE_ORDER),
    (Mutation::ReadKeyProvesLoss, Scenario::RivalTransaction, RETRIED_ONCE),
    (Mutation::DraftStaysPartial, Scenario::LostOrigin, FRESH_READS),
    (Mutation::NeverInsists, Scenario::LostOrigin, FRESH_READS),
    (Mutation::WithdrawsUnchanged, Scenario::LostOrigin, FRESH_READS),
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Scenario {
    RivalTransaction,
    RivalDraft,
    /// Node 0 has missed a sibling of the second key, and all copies start with garbage.
    Siblings,
    /// The draft extends a key's life, and the deadline may pass at any time.
    Renewal,
    /// Node 1 loses its data after it has acknowledged the draft, and a rival transaction may have run before that.
    LostOrigin,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    Server(Mutation),
    ComparesOnlyWrittenKeys,
    VoterIgnoresLock,
    VoterIgnoresOwnDraft,
    VoterIgnoresExpiry,
    StoresOneKey,
    ReadIgnoresOpenDraft,
    ReadIgnoresLostDraft,
    LostDraftFreesReadKey,
    AcceptsWithdrawnOffer,
}

/// A node's copies of both keys.
type Copies = [Writes; 2];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Offer {
    to: usize,
    is_second: bool,
    /// Whether node 0 still waits for the response.
    is_awaited: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
struct State {
    /// The number of keys that the draft writes. It reads both.
    written: usize,
    copies: [Copies; 3],
    base: Option<Copies>,
    open: Option<Draft>,
    has_reoffered: bool,
    is_lost: bool,
    is_withdrawn: [bool; 3],
    is_retried: bool,
    offers: Vec<Offer>,
    responses: [Option<Vote>; 3],
    /// The copies from which the rival was computed.
    rival_base: Option<Copies>,
    /// The copies with which each node has granted the rival's lock, which it still holds.
    grants: [Option<Copies>; 3],
    is_applied: [bool; 3],
    has_rival_draft: bool,
    /// Whether the rival was chosen before any node had the draft.
    rival_is_first: bool,
    was_stored: bool,
    is_wiped: bool,
    has_expired: bool,
    was_seen_expired: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Draft,
    Deliver(Offer),
    Respond(usize),
    TimeOut(usize),
    Reoffer,
    /// Node 0 restarts, or gives up.
    Lose,
    /// Node 0 offers its lost draft again, and these nodes respond.
    Recover(&'static [usize]),
    /// Likewise, but only node 2 responds, and refuses because its disk has stalled.
    RecoverAtStalledVoter,
    Lock(usize),
    Commit,
    Apply(usize),
    DraftRival,
    AcceptRival(usize),
    CloseRival,
    /// Copies a key from one node to another.
    Repair(usize, usize, usize),
    Collect(usize),
    Wipe,
    Expire,
}

struct OneRound(Scenario, Option<Bug>);

impl State {
    fn has_data(&self, at: usize) -> bool {
        at != 1 || !self.is_wiped
    }

    fn is_stored(&self, write: Writes) -> bool {
        self.copies.as_flattened().iter().any(|copy| copy & write != 0)
    }

    /// Whether a node keeps both keys for the draft.
    fn is_held(&self, at: usize) -> bool {
        at == 0 && (self.open.is_some() || self.is_lost)
    }

    /// A key that the draft has only read gets its base.
    fn store(&mut self, at: usize, keys: usize) {
        for (key, base) in self.base.unwrap().into_iter().enumerate().take(keys) {
            self.copies[at][key] |= base & !GARBAGE | if key < self.written { DRAFT } else { 0 };
        }
        self.was_stored = true;
    }

    /// Merges a voter's copies of the written keys into those of node 0.
    fn merge_written(&mut self, voter: usize) {
        (0..self.written).for_each(|key| self.copies[0][key] |= self.copies[voter][key] & !GARBAGE);
    }

    fn stop_waiting(&mut self, voter: usize) {
        self.responses[voter] = None;
        self.offers.iter_mut().filter(|offer| offer.to == voter).for_each(|offer| offer.is_awaited = false);
    }
}

impl OneRound {
    fn has(&self, bug: Bug) -> bool {
        self.1 == Some(bug)
    }

    /// Whether a read of some two nodes would miss a write of the draft now.
    fn can_miss_write(&self, state: &State) -> bool {
        let waits = |at: usize| {
            let is_ignored =
                self.has(if state.is_lost { Bug::ReadIgnoresLostDraft } else { Bug::ReadIgnoresOpenDraft });
            !state.has_data(at) || (state.is_held(at) && !is_ignored)
        };
        (0..state.written)
            .any(|key| (0..3).filter(|at| state.copies[*at][key] & DRAFT == 0 && !waits(*at)).count() >= 2)
    }

    /// Votes on an offer that names the first `keys` keys.
    fn vote(&self, state: &mut State, at: usize, is_second: bool, keys: usize) -> Vote {
        let (own, base) = (state.copies[at], state.base.unwrap());
        if state.grants[at].is_some() && !self.has(Bug::VoterIgnoresLock) {
            return Vote::Deferred;
        }
        if is_second {
            let (copies, bases) = (own.map(summary), base.map(summary));
            match check_all((0..keys).map(|key| SecondOffer {
                base: &bases[key],
                ordered: &copies[key],
                deciding: &copies[key],
                is_written: key < state.written,
                is_traceable: true,
                has_mark: own[key] & DRAFT != 0,
                is_checked: false,
                collected: Hlc(0),
            })) {
                Verdict::Reject(vote) => return vote,
                Verdict::Complete => {
                    state.store(at, state.written);
                    return Vote::Accepted;
                }
                Verdict::Accept => {}
            }
        } else {
            let compared = if self.has(Bug::ComparesOnlyWrittenKeys) { state.written } else { keys };
            if !(0..compared).all(|key| own[key] == base[key] || own[key] & !GARBAGE == base[key]) {
                return Vote::Deferred;
            }
        }
        let obstacles = Obstacles {
            is_late: state.has_expired && !self.has(Bug::VoterIgnoresExpiry),
            is_taken: at == 1 && state.has_rival_draft && !self.has(Bug::VoterIgnoresOwnDraft),
            is_unsure: false,
            is_withdrawn: state.is_withdrawn[at] && !self.has(Bug::AcceptsWithdrawnOffer),
        };
        if let Some(vote) = obstacles.objection(is_second) {
            return vote;
        }
        state.store(at, if self.has(Bug::StoresOneKey) { 1 } else { keys });
        Vote::Accepted
    }

    /// Passes an event to the open draft, and performs the effects.
    fn drive(&self, state: &mut State, event: Event<'_>) -> Option<()> {
        let effects = state.open.as_mut()?.step(event);
        state.has_reoffered |= !effects.reoffers.is_empty();
        let again = |to: u16| Offer { to: to.into(), is_second: true, is_awaited: true };
        state.offers.extend(effects.reoffers.into_iter().map(again));
        if let Event::Voted(voter, _) = event {
            state.stop_waiting(voter.into());
        }
        if effects.voids {
            return self.drive(state, Event::Voided(true));
        }
        if let Some(outcome) = effects.outcome {
            (1..3).for_each(|voter| state.stop_waiting(voter));
            (state.open, state.has_reoffered) = (None, false);
            (state.is_lost, state.is_retried) = (effects.loses_vote, outcome == Outcome::Void);
            if outcome == Outcome::Committed {
                state.store(0, state.written);
            }
        }
        Some(())
    }

    fn recover(&self, state: &mut State, responding: &[usize], is_stalled: bool) {
        let written = state.written;
        let mut decide = |keys: usize, has_insisted: bool| {
            if state.copies[0].iter().any(|copy| copy & DRAFT != 0) {
                return Recovery::Store;
            }
            let votes = Vec::from_iter(
                responding.iter().map(|at| if is_stalled { Vote::Refused } else { self.vote(state, *at, true, keys) }),
            );
            recovery(
                &votes,
                Attempt { voters: 2, without_data: state.is_wiped.into(), is_checked: false, has_insisted },
            )
        };
        let next = match decide(2, false) {
            Recovery::Insist => decide(written, true),
            next => next,
        };
        if next == Recovery::WithdrawIfChanged {
            responding.iter().for_each(|at| state.merge_written(*at));
            if state.copies[0][..written] == state.base.unwrap()[..written] {
                return;
            }
        }
        match next {
            Recovery::Store => state.store(0, state.written),
            Recovery::Discard => state.is_retried = true,
            Recovery::Withdraw | Recovery::WithdrawIfChanged if self.withdraw(state, responding) => {}
            _ => return,
        }
        state.is_lost = false;
    }

    /// Withdraws the lost draft, merges the voters' copies, and returns whether that has settled its votes.
    fn withdraw(&self, state: &mut State, responding: &[usize]) -> bool {
        for &at in responding {
            state.is_withdrawn[at] = true;
            state.merge_written(at);
        }
        let absent = (1..3).filter(|at| state.has_data(*at) && !responding.contains(at));
        let absent = Vec::from_iter(absent.map(|at| NodeTag(at as u64)));
        (0..state.written).all(|key| {
            let vote = LostVote {
                key: StorageKey::any(0, b"key"),
                base: summary(state.base.unwrap()[key]).digest,
                timestamp: Hlc(1),
                holds_reads: true,
                drafter: NodeTag(0),
                is_stuck: false,
                voters: [NodeTag(1), NodeTag(2)].into(),
            };
            vote.is_settled(&summary(state.copies[0][key]), (2 - absent.len(), &absent), Hlc(0))
        })
    }

    fn take(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        let frees_read_key = state.is_lost && state.written == 1 && self.has(Bug::LostDraftFreesReadKey);
        match step {
            Step::Draft if state.grants[0].is_none() && !state.has_expired => {
                state.base = Some(state.copies[0]);
                state.offers.extend([1, 2].map(|to| Offer { to, is_second: false, is_awaited: true }));
                state.open = Some(Draft::new(Effect::Computes, Votes::new(1..3)));
                self.drive(&mut state, Event::Logged { has_voted: true })?;
            }
            Step::Deliver(offer) => {
                state.offers.retain(|other| *other != offer);
                let vote = state.has_data(offer.to).then(|| self.vote(&mut state, offer.to, offer.is_second, 2));
                if offer.is_awaited {
                    state.responses[offer.to] = Some(vote.unwrap_or(Vote::Refused));
                }
            }
            Step::Respond(voter) => self.drive(&mut state, Event::Voted(voter as u16, before.responses[voter]?))?,
            Step::TimeOut(voter) => self.drive(&mut state, Event::Voted(voter as u16, Vote::Unknown))?,
            Step::Reoffer if !state.has_reoffered => {
                let later = Duration::from_secs(1);
                let poll = Poll {
                    elapsed: Duration::ZERO,
                    limits: Limits { round: later, lock_wait: later, partition_wait: later },
                    responds: &|_| true,
                    may_go_unchecked: false,
                    cannot_call: false,
                    other_homes: 2,
                };
                self.drive(&mut state, Event::Polled(poll))?;
            }
            Step::Lose => self.drive(&mut state, Event::Interrupted)?,
            Step::Recover(responding) if responding.iter().all(|at| state.has_data(*at)) => {
                self.recover(&mut state, responding, false)
            }
            Step::RecoverAtStalledVoter if !state.is_wiped => self.recover(&mut state, &[2], true),
            Step::Lock(at) if !state.is_held(at) && state.has_data(at) => state.grants[at] = Some(state.copies[at]),
            Step::Commit if state.grants.iter().flatten().count() >= 2 => {
                let grants = state.grants.into_iter().flatten();
                state.rival_base = grants.reduce(|one, other| [one[0] | other[0], one[1] | other[1]]);
                state.rival_is_first = !state.was_stored;
            }
            Step::Apply(at) if state.has_data(at) => {
                state.copies[at][1] |= state.rival_base?[1] | LOCKED;
                (state.grants[at], state.is_applied[at]) = (None, true);
            }
            Step::DraftRival => (state.rival_base, state.has_rival_draft) = (Some(state.copies[1]), true),
            Step::AcceptRival(at)
                if (!state.is_held(at) || frees_read_key) && state.copies[at][1] == state.rival_base?[1] =>
            {
                state.rival_is_first |= !state.was_stored;
                state.copies[at][1] |= PLAIN;
            }
            Step::CloseRival => {
                state.has_rival_draft = false;
                state.copies[1][1] |= if state.is_stored(PLAIN) { PLAIN } else { 0 };
            }
            Step::Repair(key, from, to) if state.has_data(to) => {
                state.copies[to][key] |= state.copies[from][key] & !GARBAGE
            }
            Step::Collect(at) => state.copies[at][0] &= !GARBAGE,
            Step::Wipe => (state.copies[1], state.grants[1], state.is_wiped) = ([0; 2], None, true),
            Step::Expire => state.has_expired = true,
            _ => return None,
        }
        state.was_seen_expired |= state.has_expired && self.can_miss_write(&state);
        state.offers.sort_unstable();
        Some(state)
    }
}

impl Model for OneRound {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        if self.0 == Scenario::Siblings {
            state.copies = [[GARBAGE, 0], [GARBAGE, PLAIN], [GARBAGE, PLAIN]];
            (state.rival_base, state.rival_is_first) = (Some([0; 2]), true);
        }
        vec![State { written: 1, ..state.clone() }, State { written: 2, ..state }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        steps.extend(state.base.is_none().then_some(Step::Draft));
        steps.extend(state.offers.iter().copied().map(Step::Deliver));
        if let Some(votes) = state.open.as_ref().map(Draft::votes) {
            let pending = (1..3).filter(|voter| votes.of(*voter) == Vote::Pending).map(usize::from);
            steps.extend(pending.flat_map(|voter| [Step::Respond(voter), Step::TimeOut(voter)]));
            steps.extend([Step::Reoffer, Step::Lose]);
        }
        if state.is_lost {
            steps.extend([&[1][..], &[2], &[1, 2]].map(Step::Recover));
            steps.extend((self.0 == Scenario::LostOrigin).then_some(Step::RecoverAtStalledVoter));
        }
        for (key, to) in (0..2).flat_map(|key| (0..3).map(move |to| (key, to))) {
            let is_ahead = |from: &usize| state.copies[*from][key] & !state.copies[to][key] & !GARBAGE != 0;
            steps.extend((0..3).filter(is_ahead).map(|from| Step::Repair(key, from, to)));
        }
        steps.extend((0..3).filter(|at| state.copies[*at][0] & GARBAGE != 0).map(Step::Collect));
        match (self.0, state.rival_base) {
            (Scenario::RivalTransaction | Scenario::LostOrigin, None) => {
                steps.extend((0..3).filter(|at| state.grants[*at].is_none()).map(Step::Lock).chain([Step::Commit]))
            }
            (Scenario::RivalTransaction | Scenario::LostOrigin, _) => {
                steps.extend((0..3).filter(|at| !state.is_applied[*at]).map(Step::Apply))
            }
            (Scenario::RivalDraft, None) => steps.push(Step::DraftRival),
            (Scenario::Renewal, _) => steps.push(Step::Expire),
            _ if state.has_rival_draft => steps.extend([Step::AcceptRival(0), Step::AcceptRival(2), Step::CloseRival]),
            _ => {}
        }
        if self.0 == Scenario::LostOrigin && state.copies[1][0] & DRAFT != 0 && state.grants[1].is_none() {
            steps.push(Step::Wipe);
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mutation = if let Some(Bug::Server(mutation)) = self.1 { Some(mutation) } else { None };
        with_mutation(mutation, || self.take(before, step))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_ORDER, |_, state: &State| {
                let (Some(base), Some(rival_base)) = (state.base, state.rival_base) else { return true };
                // A plain write depends only on its own key, and a transaction on both.
                let was_seen = match state.is_stored(LOCKED) {
                    true => rival_base.iter().take(state.written).all(|copy| copy & DRAFT != 0),
                    false => !state.is_stored(PLAIN) || state.written == 1 || rival_base[1] & DRAFT != 0,
                };
                !state.was_stored || base[1] & (PLAIN | LOCKED) != 0 || (was_seen && !state.rival_is_first)
            }),
            Property::always(FRESH_READS, |model: &OneRound, state: &State| {
                !state.was_stored || !model.can_miss_write(state)
            }),
            Property::always(STAYS_EXPIRED, |_, state: &State| !state.was_seen_expired || !state.was_stored),
            Property::always(RETRIED_ONCE, |_, state: &State| !state.is_retried || !state.was_stored),
            Property::sometimes("the draft takes effect", |_, state: &State| state.copies[0][0] & DRAFT != 0),
            Property::sometimes("the draft is dropped", |_, state: &State| {
                state.base.is_some() && !state.is_held(0) && !state.was_stored
            }),
        ]
    }
}

#[test]
fn writes_stay_in_one_order_and_reads_see_them() {
    use Scenario::*;
    for scenario in [Renewal, Siblings, RivalDraft, RivalTransaction, LostOrigin] {
        let checker = OneRound(scenario, None).checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        println!("{scenario:?}: {} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn each_broken_rule_has_a_counterexample() {
    let in_server = MUTATIONS.map(|(mutation, scenario, property)| (Bug::Server(mutation), scenario, property));
    for (bug, scenario, property) in in_server.into_iter().chain([
        (Bug::ComparesOnlyWrittenKeys, Scenario::Siblings, ONE_ORDER),
        (Bug::VoterIgnoresLock, Scenario::RivalTransaction, ONE_ORDER),
        (Bug::VoterIgnoresOwnDraft, Scenario::RivalDraft, ONE_ORDER),
        (Bug::VoterIgnoresExpiry, Scenario::Renewal, STAYS_EXPIRED),
        (Bug::StoresOneKey, Scenario::Renewal, FRESH_READS),
        (Bug::ReadIgnoresOpenDraft, Scenario::RivalDraft, FRESH_READS),
        (Bug::ReadIgnoresLostDraft, Scenario::RivalDraft, FRESH_READS),
        (Bug::LostDraftFreesReadKey, Scenario::RivalDraft, ONE_ORDER),
        (Bug::AcceptsWithdrawnOffer, Scenario::RivalTransaction, FRESH_READS),
    ]) {
        let checker = OneRound(scenario, Some(bug)).checker().finish_when(HasDiscoveries::AnyOf([property].into()));
        let path = checker.spawn_bfs().join().discovery(property).unwrap_or_else(|| panic!("{bug:?} went unnoticed"));
        println!("{bug:?}: {:?}", path.into_actions());
    }
}
