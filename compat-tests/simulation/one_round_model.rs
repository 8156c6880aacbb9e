//! An exhaustive model of a commit in one round, for one key on three home nodes.
//!
//! Node 0 runs a group that may extend the key's life. Node 1 runs a rival write, by any of the three routes. Any
//! message can be late or lost, node 0 can restart, and a recovery can reach any two nodes. The key can expire, and
//! repair and reads can run at any time.
//!
//! The server's own [voter](crate::model_node) grants the locks, casts the votes and restores them. Executors and plain
//! writes are abstract; `one_round_histories.rs` and the seeds run the server's code for those.

use crate::model_node::{Node, SharedNode, Writes, group, recover, with_mutation};
use dynamis::domain::fault_injection::Mutation;
use stateright::{Checker, HasDiscoveries, Model, Property};

const HOMES: [usize; 3] = [0, 1, 2];

const ONE_ORDER: &str = "of two committed writes, one has seen the other";
const FRESH_READS: &str = "every read after the reply sees the write";
const STAYS_EXPIRED: &str = "a key that was seen expired is not extended";
const ONE_OUTCOME: &str = "a group that a majority has accepted is not aborted";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Rival {
    OneRound,
    TwoRounds,
    PlainWrite,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    Server(Mutation),
    ExecutorVotesFirst,
    PeerIgnoresLock,
    PeerIgnoresDraft,
    PeerIgnoresExpiry,
    RepliesAfterOneVote,
}

/// Writer 0 is the group, and writer 1 is its rival.
#[derive(Clone, Debug, Default, PartialEq, Hash)]
struct State {
    nodes: [SharedNode; 3],
    copies: [Writes; 3],
    /// The copy from which each write was computed.
    bases: [Option<Writes>; 2],
    accepted: [[bool; 3]; 2],
    is_committed: [Option<bool>; 2],
    is_released: [[bool; 3]; 2],
    /// The nodes that a rival with two rounds has locked.
    granted: [bool; 3],
    /// Whether node 1 has an open draft.
    has_draft: bool,
    has_expired: bool,
    /// Whether the group has found the key live.
    extends: bool,
    /// Whether a read can have found the key expired after the group found it live.
    was_seen_expired: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    LockHere(usize),
    Accept(usize, usize),
    Commit(usize),
    /// Recovers a writer's group at all nodes but one.
    Recover(usize, usize),
    /// Applies or discards a decided write at a node, and unlocks it.
    End(usize, usize),
    Restart,
    /// A rival that takes two rounds locks a node, or computes its write.
    Lock(usize),
    Compute,
    Draft,
    AcceptDraft(usize),
    CloseDraft,
    Repair(usize, usize),
    Expire,
}

struct OneRound(Rival, Option<Bug>);

impl State {
    fn votes(&self, writer: usize) -> usize {
        self.accepted[writer].iter().filter(|has| **has).count()
    }

    fn store(&mut self, writer: usize, node: usize) {
        self.copies[node] |= self.bases[writer].unwrap() | 1 << writer;
    }

    /// Whether a read of some two nodes would miss the group's write now.
    fn can_miss_write(&self) -> bool {
        (0..3).filter(|at| self.copies[*at] & 1 == 0 && !self.nodes[*at].blocks_reads(self.has_expired)).count() >= 2
    }
}

impl OneRound {
    fn has(&self, bug: Bug) -> bool {
        self.1 == Some(bug)
    }

    fn accept(&self, state: &mut State, writer: usize, at: usize) -> Option<()> {
        let header = group(writer, HOMES);
        if at == writer {
            (state.votes(writer) > 0 || self.has(Bug::ExecutorVotesFirst)).then_some(())?;
            return state.nodes[at].try_change(|node| node.accept(&header, &[]));
        }
        if at == 1 && state.has_draft && !self.has(Bug::PeerIgnoresDraft) {
            return None;
        }
        let (base, own) = (state.bases[writer]?, state.copies[at]);
        let has_expired = writer == 0 && state.extends && state.has_expired && !self.has(Bug::PeerIgnoresExpiry);
        state.nodes[at].try_change(|node| {
            if self.has(Bug::PeerIgnoresLock) {
                node.locks.clear();
            }
            node.lock_and_accept(&header, base, own, has_expired)
        })
    }

    fn take(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        let granted = || (0..3).filter(|at| before.granted[*at]);
        match step {
            Step::LockHere(writer) => {
                state.nodes[writer].try_change(|node| node.lock(&group(writer, HOMES)))?;
                state.bases[writer] = Some(state.copies[writer]);
                state.extends |= writer == 0 && !state.has_expired;
            }
            Step::Accept(writer, at) => {
                self.accept(&mut state, writer, at)?;
                state.accepted[writer][at] = true;
            }
            Step::Commit(writer) if state.votes(writer) >= 2 => state.is_committed[writer] = Some(true),
            Step::Recover(writer, skipped) => {
                state.is_committed[writer] = Some(recover(&mut state.nodes, &group(writer, HOMES), skipped)?);
            }
            Step::End(writer, at) => {
                let is_committed = state.is_committed[writer]?;
                if is_committed {
                    state.store(writer, at);
                }
                state.nodes[at].try_change(|node| node.release(at, &group(writer, HOMES), is_committed))?;
                state.is_released[writer][at] = true;
            }
            Step::Restart => state.nodes[0].change(Node::restart),
            Step::Lock(at) if !state.granted[at] => {
                state.nodes[at].try_change(|node| node.lock(&group(1, HOMES)))?;
                state.granted[at] = true;
            }
            Step::Compute if granted().count() >= 2 => {
                state.bases[1] = granted().map(|at| before.copies[at]).reduce(|one, other| one | other);
                (state.is_committed[1], state.granted) = (Some(true), [false; 3]);
            }
            Step::Draft if !state.nodes[1].is_locked() => {
                (state.bases[1], state.has_draft) = (Some(state.copies[1]), true)
            }
            Step::AcceptDraft(at) if !state.nodes[at].is_locked() && state.bases[1] == Some(state.copies[at]) => {
                state.store(1, at);
                state.is_committed[1] = Some(true);
            }
            Step::CloseDraft => {
                state.has_draft = false;
                if state.is_committed[1] == Some(true) {
                    state.store(1, 1);
                }
            }
            Step::Repair(from, to) => state.copies[to] |= state.copies[from],
            Step::Expire => state.has_expired = true,
            _ => return None,
        }
        state.was_seen_expired |= state.extends && state.has_expired && state.can_miss_write();
        Some(state)
    }
}

impl Model for OneRound {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        // Two recoverable groups already have many states, so the other rivals cover the restarts.
        steps.extend((self.0 != Rival::OneRound && state.nodes[0].is_locked()).then_some(Step::Restart));
        steps.extend((!state.has_expired).then_some(Step::Expire));
        for writer in 0..1 + usize::from(self.0 == Rival::OneRound) {
            if state.bases[writer].is_none() {
                steps.push(Step::LockHere(writer));
                continue;
            }
            steps.extend((0..3).filter(|at| !state.accepted[writer][*at]).map(|at| Step::Accept(writer, at)));
            if state.is_committed[writer].is_none() {
                steps.push(Step::Commit(writer));
                steps.extend(HOMES.map(|skipped| Step::Recover(writer, skipped)));
            }
        }
        for writer in (0..1 + usize::from(self.0 != Rival::PlainWrite)).filter(|at| state.is_committed[*at].is_some()) {
            steps.extend((0..3).filter(|at| !state.is_released[writer][*at]).map(|at| Step::End(writer, at)));
        }
        for to in HOMES {
            let is_ahead = |from: &usize| state.copies[*from] & !state.copies[to] != 0;
            steps.extend((0..3).filter(is_ahead).map(|from| Step::Repair(from, to)));
        }
        match (self.0, state.bases[1]) {
            (Rival::TwoRounds, None) => steps.extend((0..3).map(Step::Lock).chain([Step::Compute])),
            (Rival::PlainWrite, None) => steps.push(Step::Draft),
            _ if state.has_draft => steps.extend([Step::AcceptDraft(0), Step::AcceptDraft(2), Step::CloseDraft]),
            _ => {}
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mutation = if let Some(Bug::Server(mutation)) = self.1 { Some(mutation) } else { None };
        with_mutation(mutation, || self.take(before, step))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_ORDER, |_, state: &State| {
                let has_seen = |writer: usize| state.bases[writer].is_some_and(|base| base & 1 << (1 - writer) != 0);
                state.is_committed != [Some(true); 2] || has_seen(0) || has_seen(1)
            }),
            Property::always(FRESH_READS, |model: &OneRound, state: &State| {
                let needed = if model.has(Bug::RepliesAfterOneVote) { 1 } else { 2 };
                state.votes(0) < needed || !state.can_miss_write()
            }),
            Property::always(STAYS_EXPIRED, |_, state: &State| {
                !state.was_seen_expired || state.is_committed[0] != Some(true)
            }),
            Property::always(ONE_OUTCOME, |_, state: &State| {
                (0..2).all(|writer| state.votes(writer) < 2 || state.is_committed[writer] != Some(false))
            }),
            Property::sometimes("both writes take effect", |_, state: &State| state.copies == [3; 3]),
            Property::sometimes("the key is extended", |_, state: &State| state.votes(0) >= 2 && state.extends),
        ]
    }
}

#[test]
fn writes_stay_in_one_order_and_reads_see_them() {
    for rival in [Rival::PlainWrite, Rival::TwoRounds, Rival::OneRound] {
        let checker = OneRound(rival, None).checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        println!("{rival:?}: {} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn each_broken_rule_has_a_counterexample() {
    for (rival, bug, property) in [
        (Rival::OneRound, Bug::Server(Mutation::ProposalBaseUnchecked), ONE_ORDER),
        (Rival::TwoRounds, Bug::Server(Mutation::LocksNotLogged), ONE_ORDER),
        (Rival::PlainWrite, Bug::Server(Mutation::VotesNotLogged), ONE_OUTCOME),
        (Rival::PlainWrite, Bug::Server(Mutation::OutcomeForgotten), ONE_OUTCOME),
        (Rival::PlainWrite, Bug::Server(Mutation::VoteWithoutFence), FRESH_READS),
        (Rival::TwoRounds, Bug::ExecutorVotesFirst, ONE_ORDER),
        (Rival::OneRound, Bug::PeerIgnoresLock, ONE_ORDER),
        (Rival::PlainWrite, Bug::PeerIgnoresDraft, ONE_ORDER),
        (Rival::PlainWrite, Bug::PeerIgnoresExpiry, STAYS_EXPIRED),
        (Rival::PlainWrite, Bug::RepliesAfterOneVote, FRESH_READS),
    ] {
        let checker = OneRound(rival, Some(bug)).checker().finish_when(HasDiscoveries::AnyOf([property].into()));
        let path = checker.spawn_bfs().join().discovery(property).unwrap_or_else(|| panic!("{bug:?} went unnoticed"));
        println!("{bug:?}: {:?}", path.into_actions());
    }
}
