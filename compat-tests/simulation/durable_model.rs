//! An exhaustive model of drafts whose offers overlap their fsyncs, for two keys on three home nodes.
//!
//! Node 0 drafts a transaction that reads both keys, and writes the first or both. A rival writes the second key, either as
//! a draft of node 1 or under locks at any two nodes. Any message can be late or lost, any wait can time out, and any node
//! can lose the end of its log in a power failure. One that takes no further step is dead.
//!
//! The drafter, the holders, the votes on second offers and the recovery are the server's own code. `one_round_model.rs` has
//! expiry, garbage collection and lost disks, and `takeover_model.rs` has the fences.

use crate::model_node::{Writes, summary, with_mutation};
use dynamis::domain::causality::{Hlc, NodeTag};
use dynamis::domain::fault_injection::{Mutation, is_broken};
use dynamis::domain::key::StorageKey;
use dynamis::domain::object::summary::Summary;
use dynamis::dynamo::draft::holder::{self, Holder};
use dynamis::dynamo::draft::proposer::{Draft, Event, Outcome, Poll};
use dynamis::dynamo::draft::recovery::{Attempt, LostVote, Recovery, recovery};
use dynamis::dynamo::draft::votes::{Effect, Vote, Votes};
use dynamis::dynamo::draft::voting::{SecondOffer, Verdict, check_all};
use dynamis::dynamo::plain_write::attempts::Limits;
use stateright::{Checker, HasDiscoveries, Model, Property};
use std::ops::Range;
use std::time::Duration;

const ONE_ORDER: &str = "the draft and its rival take effect in one order";
const FRESH_READS: &str = "once a node has stored a draft, every read sees all of it";
const RETRIED_ONCE: &str = "a void draft is stored nowhere";
const NEVER_BLOCKED: &str = "any two nodes can settle all drafts";

/// The mutations that this model detects.
pub const MUTATIONS: [(Mutation, Scenario, &str); 7] = [
    (Mutation::OneVoteChooses, Scenario::Alone, FRESH_READS),
    (Mutation::VoterStoresAlone, Scenario::Alone, FRESH_READS),
    (Mutation::ReoffersBeforeVote, Scenario::Alone, FRESH_READS),
    (Mutation::ReadsIgnoreVotersNote, Scenario::Alone, FRESH_READS),
    (Mutation::VoterTakesVoteBack, Scenario::Alone, FRESH_READS),
    (Mutation::CheckedDraftIgnoresTransactions, Scenario::RivalTransaction, ONE_ORDER),
    (Mutation::ForgottenDraftsStayTrusted, Scenario::RivalDraft, ONE_ORDER),
];

/// The bit of the transaction with locks. Bits 0 and 1 are the drafts of those nodes.
const LOCKED: Writes = 4;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Scenario {
    /// There is no rival, but repair copies single keys.
    Alone,
    /// A `DYN.SET` has reached the second key of node 2 only. It has the bit of the rival draft.
    Sibling,
    RivalTransaction,
    RivalDraft,
}

/// A node's copies of both keys.
type Copies = [Writes; 2];

/// What a power failure keeps or takes together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
struct Log {
    copies: Copies,
    /// The draft whose note the log has.
    note: Option<usize>,
}

/// What a node does with the draft in its note.
#[derive(Clone, Debug, PartialEq, Hash)]
enum Role {
    Drafter(Draft),
    Holder(Holder),
    Lost,
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
struct Node {
    memory: Log,
    disk: Log,
    role: Option<Role>,
    is_fenced: bool,
    is_unsure: bool,
    /// Whether it distrusts each drafter.
    distrusts: [bool; 2],
    /// Whether it has promised to refuse each draft.
    refuses: [bool; 2],
    /// The copies with which it has granted the lock, which it still holds.
    grant: Option<Copies>,
}

/// The messages between a drafter and one voter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
struct Link {
    has_offer: bool,
    is_awaited: bool,
    vote: Option<Vote>,
    has_second_vote: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
struct State {
    nodes: [Node; 3],
    links: [[Link; 3]; 2],
    /// The number of keys that draft 0 writes.
    written: usize,
    /// The copies from which each draft and the transaction were computed.
    bases: [Option<Copies>; 3],
    /// The writes that some node has stored, and the drafts that are void.
    stored: Writes,
    void: Writes,
    power_failures: u8,
    has_reoffered: bool,
    /// Whether a read could miss draft 0 after its rival had taken effect.
    is_rival_first: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Draft(usize),
    /// Delivers a draft's offer to a node, that node's vote, or the drafter's notice of a second vote.
    Offer(usize, usize),
    Count(usize, usize),
    Second(usize, usize),
    Fsync(usize),
    /// A node learns that its note is fsynced.
    Vote(usize),
    /// Node 0 offers its open draft again to a node whose first vote is overdue.
    Reoffer(usize),
    /// A node stops waiting for votes, or is killed.
    GiveUp(usize),
    CutPower(usize),
    /// A node offers its lost draft, and the nodes in a bit mask respond.
    Recover(usize, u8),
    /// Likewise, but both other nodes defer, because their disks have stalled.
    RecoverAtStalledNodes(usize),
    Lock(usize),
    Commit,
    Apply(usize),
    /// Copies a key from one node to another.
    Repair(usize, usize, usize),
}

fn others(node: usize) -> impl Iterator<Item = usize> + Clone {
    (0..3).filter(move |other| *other != node)
}

impl State {
    fn read_keys(draft: usize) -> Range<usize> {
        draft..2
    }

    fn written_keys(&self, draft: usize) -> Range<usize> {
        if draft == 0 { 0..self.written } else { 1..2 }
    }

    fn base(&self, write: usize) -> Copies {
        self.bases[write].expect("the write has been computed")
    }

    fn fsync(&mut self, at: usize) {
        self.nodes[at].disk = self.nodes[at].memory;
    }

    fn store(&mut self, at: usize, draft: usize) {
        for key in self.written_keys(draft) {
            self.nodes[at].memory.copies[key] |= self.base(draft)[key] | 1 << draft;
        }
        self.stored |= 1 << draft;
    }

    /// Removes a node's note, and releases its keys.
    fn release(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        (node.memory.note, node.role, node.is_fenced) = (None, None, false);
    }

    fn lose(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        (node.role, node.is_fenced) = (node.memory.note.map(|_| Role::Lost), node.memory.note.is_some());
        self.stop_waiting(at);
    }

    fn stop_waiting(&mut self, drafter: usize) {
        self.links.get_mut(drafter).into_iter().flatten().for_each(|link| (link.is_awaited, link.vote) = (false, None));
    }

    fn second(&mut self, drafter: usize) {
        others(drafter).for_each(|voter| self.links[drafter][voter].has_second_vote = true);
    }

    fn drive_drafter(&mut self, at: usize, event: Event<'_>) -> Option<Vec<u16>> {
        let Some(Role::Drafter(draft)) = &mut self.nodes[at].role else { return None };
        let (mut effects, has_voted) = (draft.step(event), draft.has_voted());
        if effects.voids {
            effects = draft.step(Event::Voided(true));
        }
        match effects.outcome {
            Some(Outcome::Committed) => {
                if !has_voted {
                    self.second(at);
                }
                self.store(at, at);
                self.release(at);
            }
            Some(Outcome::Void) => {
                self.void |= 1 << at;
                self.release(at);
                self.fsync(at);
            }
            Some(Outcome::Unknown) => self.lose(at),
            None => return Some(effects.reoffers.to_vec()),
        }
        self.stop_waiting(at);
        Some(Vec::new())
    }

    fn drive_holder(&mut self, at: usize, event: holder::Event) -> Option<()> {
        let node = &mut self.nodes[at];
        let (Some(Role::Holder(holder)), Some(draft)) = (&mut node.role, node.memory.note) else { return None };
        let effects = holder.step(event);
        node.is_fenced |= effects.fences;
        if effects.stores.is_some() {
            self.store(at, draft);
            self.release(at);
        } else if effects.loses_vote {
            self.lose(at);
        }
        Some(())
    }

    fn respond(&mut self, draft: usize, voter: usize, vote: Vote) {
        let link = &mut self.links[draft][voter];
        link.vote = link.is_awaited.then_some(vote);
    }

    fn take_offer(&mut self, draft: usize, at: usize) {
        self.links[draft][at].has_offer = false;
        let (base, node) = (self.base(draft), &mut self.nodes[at]);
        if node.is_unsure {
            self.respond(draft, at, Vote::Refused);
        } else if node.role.is_some()
            || node.grant.is_some()
            || node.refuses[draft]
            || node.memory.copies[draft..] != base[draft..]
        {
            self.respond(draft, at, Vote::Deferred);
        } else {
            (node.memory.note, node.role) = (Some(draft), Some(Role::Holder(Holder::default())));
        }
    }

    /// The vote of the node `at` on a second offer from another node.
    fn vote_again(&mut self, draft: usize, from: usize, at: usize) -> Vote {
        let (node, sent, base) = (self.nodes[at].clone(), self.nodes[from].memory.copies, self.base(draft));
        let is_waiting = match &node.role {
            Some(Role::Holder(holder)) => holder.stage() == holder::Stage::Syncing || node.memory.note != Some(draft),
            role => matches!(role, Some(Role::Drafter(_))),
        };
        let is_held = !is_waiting && node.memory.note == Some(draft);
        let has_mark = |key: usize| node.memory.copies[key] & 1 << draft != 0;
        let is_checked = from != draft && !node.distrusts[draft];
        let own = node.memory.copies.map(summary);
        let bases = [0, 1].map(|key| match self.written_keys(draft).contains(&key) {
            _ if sent[key] == base[key] => summary(base[key]),
            true if from != draft => summary(base[key] | 1 << draft),
            _ => Summary { digest: summary(base[key]).digest, ..Summary::default() },
        });
        let verdict = check_all(State::read_keys(draft).map(|key| SecondOffer {
            base: &bases[key],
            ordered: &own[key],
            deciding: &own[key],
            is_written: self.written_keys(draft).contains(&key),
            is_traceable: sent[key] == base[key],
            has_mark: has_mark(key),
            is_checked,
            collected: Hlc(0),
        }));
        match verdict {
            _ if is_held || self.written_keys(draft).all(has_mark) => {}
            _ if is_waiting || node.grant.is_some() => return Vote::Deferred,
            Verdict::Reject(vote) => return vote,
            Verdict::Accept if !is_checked && node.role.is_some() => return Vote::Deferred,
            Verdict::Accept if !is_checked && node.refuses[draft] => return Vote::Refused,
            Verdict::Accept if !is_checked && node.is_unsure && !is_broken(Mutation::ForgottenDraftsStayTrusted) => {
                [from, at].into_iter().filter(|_| at < 2).for_each(|node| self.nodes[node].distrusts[at] = true);
                if sent[draft..] != base[draft..] {
                    return if from == draft { Vote::Refused } else { Vote::Deferred };
                }
            }
            Verdict::Accept | Verdict::Complete => {}
        }
        self.store(at, draft);
        if is_held {
            self.release(at);
        }
        self.fsync(at);
        Vote::Accepted
    }

    fn recover(&mut self, at: usize, responding: &[usize], are_stalled: bool) -> Option<()> {
        let draft = self.nodes[at].memory.note?;
        let (keys, base) = (self.written_keys(draft), self.base(draft));
        self.fsync(at);
        let next = if keys.clone().any(|key| self.nodes[at].memory.copies[key] & 1 << draft != 0) {
            Recovery::Store
        } else {
            let vote = |other: &usize| if are_stalled { Vote::Deferred } else { self.vote_again(draft, at, *other) };
            let votes = Vec::from_iter(responding.iter().map(vote));
            recovery(&votes, Attempt { voters: 2, is_checked: at != draft, ..Attempt::default() })
        };
        match next {
            Recovery::Store => self.store(at, draft),
            Recovery::Discard => self.void |= 1 << draft,
            Recovery::Withdraw | Recovery::WithdrawIfChanged => {
                for (other, key) in responding.iter().flat_map(|other| keys.clone().map(move |key| (*other, key))) {
                    self.nodes[at].memory.copies[key] |= self.nodes[other].memory.copies[key];
                }
                let own = self.nodes[at].memory.copies;
                let holds = |other: &usize| {
                    let node = &self.nodes[*other];
                    node.memory.note == Some(draft) && !matches!(node.role, Some(Role::Drafter(_)))
                };
                if (next == Recovery::WithdrawIfChanged && own[keys.clone()] == base[keys.clone()])
                    || responding.iter().any(holds)
                {
                    return Some(());
                }
                responding.iter().for_each(|other| self.nodes[*other].refuses[draft] = true);
                let absent = Vec::from_iter(
                    others(at).filter(|other| !responding.contains(other)).map(|other| NodeTag(other as u64)),
                );
                let is_settled = |key: usize| {
                    let vote = LostVote {
                        key: StorageKey::any(0, b"key"),
                        base: summary(base[key]).digest,
                        timestamp: Hlc(1),
                        drafter: NodeTag(draft as u64),
                        holds_reads: true,
                        is_stuck: false,
                        voters: others(at).map(|other| NodeTag(other as u64)).collect(),
                    };
                    vote.is_settled(&summary(own[key]), (responding.len(), &absent), Hlc(0))
                };
                if !keys.clone().all(is_settled) {
                    return Some(());
                }
            }
            _ => return Some(()),
        }
        self.release(at);
        self.fsync(at);
        Some(())
    }

    /// Whether a read of some two nodes would miss a write of a draft now.
    fn can_miss(&self, draft: usize) -> bool {
        self.written_keys(draft).any(|key| {
            let waits = |node: &Node| {
                node.is_fenced && node.memory.note.is_some_and(|held| self.written_keys(held).contains(&key))
            };
            self.nodes.iter().filter(|node| node.memory.copies[key] & 1 << draft == 0 && !waits(node)).count() >= 2
        })
    }

    /// Whether the other two nodes end up with no note after this one has died.
    fn survives_without(&self, dead: usize) -> bool {
        let mut state = self.clone();
        others(dead).for_each(|at| state.lose(at));
        for at in others(dead).chain(others(dead)) {
            state.recover(at, &[3 - dead - at], false);
        }
        others(dead).all(|at| state.nodes[at].role.is_none())
    }

    fn take(&mut self, step: Step) -> Option<()> {
        match step {
            Step::Draft(at) => {
                let node = &mut self.nodes[at];
                (node.role.is_none() && node.grant.is_none() && !node.is_unsure).then_some(())?;
                let mut draft = Draft::new(Effect::Computes, Votes::new(others(at).map(|voter| voter as u16)));
                draft.step(Event::Logged { has_voted: false });
                (node.memory.note, node.role, self.bases[at]) =
                    (Some(at), Some(Role::Drafter(draft)), Some(node.memory.copies));
                others(at).for_each(|voter| {
                    self.links[at][voter] = Link { has_offer: true, is_awaited: true, ..Link::default() }
                });
            }
            Step::Offer(draft, at) => self.take_offer(draft, at),
            Step::Count(draft, voter) => {
                let link = &mut self.links[draft][voter];
                let vote = link.vote.take()?;
                link.is_awaited = false;
                self.drive_drafter(draft, Event::Voted(voter as u16, vote))?;
            }
            Step::Second(draft, at) => {
                self.nodes[at].memory.note.filter(|held| *held == draft)?;
                self.links[draft][at].has_second_vote = false;
                self.drive_holder(at, holder::Event::Seconded)?;
            }
            Step::Fsync(at) => self.fsync(at),
            Step::Vote(at) => match &self.nodes[at].role {
                Some(Role::Drafter(draft)) if !draft.has_voted() => {
                    self.nodes[at].is_fenced = true;
                    self.second(at);
                    self.drive_drafter(at, Event::Synced(true))?;
                }
                Some(Role::Holder(holder)) if holder.stage() == holder::Stage::Syncing => {
                    self.respond(self.nodes[at].memory.note?, at, Vote::Accepted);
                    self.drive_holder(at, holder::Event::Synced(true))?;
                }
                _ => return None,
            },
            Step::Reoffer(voter) => {
                (self.links[0][voter].is_awaited, self.links[0][voter].vote, self.has_reoffered) = (false, None, true);
                self.drive_drafter(0, Event::Voted(voter as u16, Vote::Unknown))?;
                let later = Duration::from_secs(1);
                let poll = Poll {
                    elapsed: Duration::ZERO,
                    limits: Limits { round: later, lock_wait: later, partition_wait: later },
                    responds: &|node| usize::from(node) == voter,
                    may_go_unchecked: false,
                    cannot_call: false,
                    other_homes: 2,
                };
                self.drive_drafter(0, Event::Polled(poll))?.first()?;
                self.links[0][voter].is_awaited = true;
                let vote = self.vote_again(0, 0, voter);
                self.respond(0, voter, vote);
            }
            Step::GiveUp(at) => self.lose(at),
            Step::CutPower(at) => {
                let node = &mut self.nodes[at];
                (node.memory, node.is_unsure, node.refuses) = (node.disk, true, [false; 2]);
                self.power_failures += 1;
                self.links.iter_mut().for_each(|links| links[at].has_offer = false);
                self.lose(at);
            }
            Step::Recover(at, mask) => {
                self.recover(at, &Vec::from_iter(others(at).filter(|other| mask >> other & 1 == 1)), false)?
            }
            Step::RecoverAtStalledNodes(at) => self.recover(at, &Vec::from_iter(others(at)), true)?,
            Step::Lock(at) => {
                self.fsync(at);
                self.nodes[at].grant = Some(self.nodes[at].memory.copies);
            }
            Step::Commit => {
                let grants = Vec::from_iter(self.nodes.iter().filter_map(|node| node.grant));
                (grants.len() >= 2).then_some(())?;
                self.bases[2] = grants.into_iter().reduce(|one, other| [one[0] | other[0], one[1] | other[1]]);
                self.stored |= LOCKED;
            }
            Step::Apply(at) => {
                self.nodes[at].memory.copies[1] |= self.base(2)[1] | LOCKED;
                self.nodes[at].grant = None;
                self.fsync(at);
            }
            Step::Repair(key, from, to) => self.nodes[to].memory.copies[key] |= self.nodes[from].memory.copies[key],
        }
        self.is_rival_first |= self.stored > 1 && self.can_miss(0);
        Some(())
    }
}

struct Durable(Scenario, Option<Mutation>);

impl Model for Durable {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        if self.0 == Scenario::Sibling {
            state.nodes[2].memory.copies[1] = 2;
            state.fsync(2);
        }
        vec![State { written: 1, ..state.clone() }, State { written: 2, ..state }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let (drafters, power_failures_max) = if self.0 == Scenario::RivalDraft { (2, 1) } else { (1, 2) };
        for draft in 0..drafters {
            steps.extend(state.bases[draft].is_none().then_some(Step::Draft(draft)));
            for (at, link) in state.links[draft].iter().enumerate() {
                steps.extend(link.has_offer.then_some(Step::Offer(draft, at)));
                steps.extend(link.vote.map(|_| Step::Count(draft, at)));
                steps.extend(link.has_second_vote.then_some(Step::Second(draft, at)));
                steps.extend((drafters == 1 && link.is_awaited && !state.has_reoffered).then_some(Step::Reoffer(at)));
            }
        }
        for (at, node) in state.nodes.iter().enumerate() {
            steps.push(if node.disk == node.memory { Step::Vote(at) } else { Step::Fsync(at) });
            steps.extend(
                (state.power_failures < power_failures_max && state.bases[0].is_some()).then_some(Step::CutPower(at)),
            );
            match node.role {
                Some(Role::Lost) => {
                    steps.extend(others(at).map(|other| 1 << other).chain([7]).map(|mask| Step::Recover(at, mask)));
                    steps.extend((self.0 == Scenario::Alone && at != 0).then_some(Step::RecoverAtStalledNodes(at)));
                }
                Some(_) => steps.push(Step::GiveUp(at)),
                None => {}
            }
            match (self.0, state.bases[2]) {
                (Scenario::RivalTransaction, None) if node.role.is_none() && node.grant.is_none() => {
                    steps.push(Step::Lock(at))
                }
                (Scenario::RivalTransaction, Some(_)) if node.memory.copies[1] & LOCKED == 0 => {
                    steps.push(Step::Apply(at))
                }
                (Scenario::Alone, _) => {
                    let is_ahead = |(key, from): &(usize, usize)| {
                        state.nodes[*from].memory.copies[*key] & !node.memory.copies[*key] != 0
                    };
                    let sources = (0..2).flat_map(|key| others(at).map(move |from| (key, from)));
                    steps.extend(sources.filter(is_ahead).map(|(key, from)| Step::Repair(key, from, at)));
                }
                _ => {}
            }
        }
        steps.extend((self.0 == Scenario::RivalTransaction && state.bases[2].is_none()).then_some(Step::Commit));
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        with_mutation(self.1, || state.take(step)).map(|()| state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_ORDER, |_, state: &State| {
                let Some(rival) = (1..3).find(|rival| state.stored & 1 << rival != 0).filter(|_| state.stored & 1 != 0)
                else {
                    return true;
                };
                // A draft of node 1 depends only on the second key, and the transaction on both.
                let was_seen =
                    state.written_keys(0).all(|key| state.base(rival)[key] & 1 != 0 || (rival, key) == (1, 0));
                state.base(0)[1] & 1 << rival != 0 || (was_seen && !state.is_rival_first)
            }),
            Property::always(FRESH_READS, |_, state: &State| {
                (0..2).all(|draft| state.stored & 1 << draft == 0 || !state.can_miss(draft))
            }),
            Property::always(RETRIED_ONCE, |_, state: &State| state.stored & state.void == 0),
            Property::always(NEVER_BLOCKED, |model: &Durable, state: &State| {
                model.0 != Scenario::Alone || model.1.is_some() || (0..3).all(|dead| state.survives_without(dead))
            }),
            Property::sometimes("the draft takes effect after a power failure", |_, state: &State| {
                state.nodes[0].is_unsure && state.nodes[0].disk.note.is_none() && state.nodes[1].memory.copies[0] != 0
            }),
        ]
    }
}

#[test]
fn power_failures_lose_no_chosen_draft_and_reorder_none() {
    for scenario in [Scenario::Alone, Scenario::Sibling, Scenario::RivalTransaction, Scenario::RivalDraft] {
        let checker = Durable(scenario, None).checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        println!("{scenario:?}: {} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn each_broken_rule_has_a_counterexample() {
    for (mutation, scenario, property) in MUTATIONS {
        let checker = Durable(scenario, Some(mutation)).checker().finish_when(HasDiscoveries::AnyOf([property].into()));
        let path =
            checker.spawn_bfs().join().discovery(property).unwrap_or_else(|| panic!("{mutation:?} went unnoticed"));
        println!("{mutation:?}: {:?}", path.into_actions());
    }
}
