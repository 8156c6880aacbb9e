//! An exhaustive model of a commit in one round, for one key on three home nodes.
//!
//! Node 0 runs a group that may extend the key's life. Node 1 runs a rival write, by any of the three routes. Any
//! message can be late or lost, and a recovery may commit what one node has accepted, or abort what no majority has. The
//! key can expire, and repair and reads can run at any time. The model is abstract; `one_round_histories.rs` and the
//! seeds run the server's own code.

use stateright::{Checker, HasDiscoveries, Model, Property};

/// A set of writes. Bits 0 and 1 are those of the group and of its rival.
type Writes = u8;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Rival {
    OneRound,
    TwoRounds,
    PlainWrite,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    ExecutorVotesFirst,
    ExecutorForgetsLock,
    PeerIgnoresLock,
    PeerIgnoresDigest,
    PeerIgnoresDraft,
    PeerIgnoresExpiry,
    RepliesAfterOneVote,
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
struct State {
    copies: [Writes; 3],
    /// The writer that holds each node's lock.
    locks: [Option<usize>; 3],
    /// The copy from which each write was computed.
    bases: [Option<Writes>; 2],
    accepted: [[bool; 3]; 2],
    is_committed: [Option<bool>; 2],
    /// Whether node 1 has an open draft.
    has_draft: bool,
    has_replied: bool,
    has_expired: bool,
    /// Whether the group has found the key live.
    extends: bool,
    was_seen_expired: bool,
    was_read_stale: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    LockHere(usize),
    Accept(usize, usize),
    Decide(usize, bool),
    /// Applies or discards a decided write at a node, and unlocks it.
    End(usize, usize),
    Reply,
    Restart,
    /// A rival that takes two rounds locks a node, or computes its write.
    Lock(usize),
    Compute,
    Draft,
    AcceptDraft(usize),
    CloseDraft,
    Repair(usize, usize),
    Expire,
    /// Reads all nodes but this one.
    Read(usize),
}

struct OneRound(Rival, Option<Bug>);

impl State {
    fn votes(&self, writer: usize) -> usize {
        self.accepted[writer].iter().filter(|has| **has).count()
    }

    fn store(&mut self, writer: usize, node: usize) {
        self.copies[node] |= self.bases[writer].unwrap() | 1 << writer;
    }

    /// A lock makes reads wait once its node has voted, or the key's deadline has come.
    fn is_fenced(&self, node: usize) -> bool {
        self.locks[node].is_some_and(|writer| self.accepted[writer][node] || self.has_expired)
    }
}

impl OneRound {
    fn has(&self, bug: Bug) -> bool {
        self.1 == Some(bug)
    }

    fn accepts(&self, state: &State, writer: usize, node: usize) -> bool {
        if node == writer {
            return state.votes(writer) > 0 || self.has(Bug::ExecutorVotesFirst);
        }
        (state.locks[node].is_none() || self.has(Bug::PeerIgnoresLock))
            && (node != 1 || !state.has_draft || self.has(Bug::PeerIgnoresDraft))
            && (state.bases[writer] == Some(state.copies[node]) || self.has(Bug::PeerIgnoresDigest))
            && (writer == 1 || !state.extends || !state.has_expired || self.has(Bug::PeerIgnoresExpiry))
    }
}

impl Model for OneRound {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, steps: &mut Vec<Step>) {
        steps.extend([Step::Reply, Step::Restart, Step::Expire]);
        for writer in 0..1 + usize::from(self.0 == Rival::OneRound) {
            steps.extend([Step::LockHere(writer), Step::Decide(writer, true), Step::Decide(writer, false)]);
            steps.extend((0..3).map(|node| Step::Accept(writer, node)));
        }
        for node in 0..3 {
            steps.extend([Step::End(0, node), Step::End(1, node), Step::Read(node)]);
            steps.extend((0..3).map(|from| Step::Repair(from, node)));
            match self.0 {
                Rival::OneRound => {}
                Rival::TwoRounds => steps.extend([Step::Lock(node), Step::Compute]),
                Rival::PlainWrite => steps.extend([Step::Draft, Step::AcceptDraft(node), Step::CloseDraft]),
            }
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        let is_open = |writer: usize| before.bases[writer].is_some() && before.is_committed[writer] != Some(false);
        let locked_by_rival = || (0..3).filter(|node| before.locks[*node] == Some(1));
        match step {
            Step::LockHere(writer) if state.bases[writer].is_none() && state.locks[writer].is_none() => {
                (state.locks[writer], state.bases[writer]) = (Some(writer), Some(state.copies[writer]));
                state.extends |= writer == 0 && !state.has_expired;
            }
            Step::Accept(writer, node) if is_open(writer) && self.accepts(before, writer, node) => {
                state.accepted[writer][node] = true;
                state.locks[node].get_or_insert(writer);
            }
            Step::Decide(writer, commits) if is_open(writer) && state.is_committed[writer].is_none() => {
                let (votes, is_chosen) = (state.votes(writer), state.votes(writer) >= 2);
                state.is_committed[writer] = Some((if commits { votes > 0 } else { !is_chosen }).then_some(commits)?);
            }
            Step::End(writer, node) => {
                if state.is_committed[writer]? {
                    state.store(writer, node);
                }
                state.locks[node].take_if(|holder| *holder == writer);
            }
            Step::Reply if is_open(0) => {
                state.has_replied |= state.votes(0) >= if self.has(Bug::RepliesAfterOneVote) { 1 } else { 2 };
            }
            Step::Restart if self.has(Bug::ExecutorForgetsLock) => state.locks[0] = None,
            Step::Lock(node) if state.bases[1].is_none() => _ = state.locks[node].get_or_insert(1),
            Step::Compute if state.bases[1].is_none() && locked_by_rival().count() >= 2 => {
                state.bases[1] = locked_by_rival().map(|node| before.copies[node]).reduce(|one, other| one | other);
                state.is_committed[1] = Some(true);
            }
            Step::Draft if state.bases[1].is_none() && state.locks[1].is_none() => {
                (state.bases[1], state.has_draft) = (Some(state.copies[1]), true);
            }
            Step::AcceptDraft(node @ (0 | 2))
                if state.has_draft && state.locks[node].is_none() && state.bases[1] == Some(state.copies[node]) =>
            {
                state.store(1, node);
                state.is_committed[1] = Some(true);
            }
            Step::CloseDraft if state.has_draft => {
                state.has_draft = false;
                if state.is_committed[1] == Some(true) {
                    state.store(1, 1);
                }
            }
            Step::Repair(from, to) => state.copies[to] |= state.copies[from],
            Step::Expire => state.has_expired = true,
            Step::Read(skipped) if (0..3).all(|node| node == skipped || !state.is_fenced(node)) => {
                let lacks_write = (0..3).all(|node| node == skipped || before.copies[node] & 1 == 0);
                state.was_read_stale |= lacks_write && state.has_replied;
                state.was_seen_expired |= lacks_write && state.has_expired;
            }
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("of two committed writes, one has seen the other", |_, state: &State| {
                let has_seen = |writer: usize| state.bases[writer].is_some_and(|base| base & 1 << (1 - writer) != 0);
                state.is_committed != [Some(true); 2] || has_seen(0) || has_seen(1)
            }),
            Property::always("every read after the reply sees the write", |_, state: &State| !state.was_read_stale),
            Property::always("a key that was seen expired is not extended", |_, state: &State| {
                !(state.was_seen_expired && state.extends && state.is_committed[0] == Some(true))
            }),
            Property::sometimes("both writes take effect", |_, state: &State| state.copies == [3; 3]),
            Property::sometimes("the key is extended", |_, state: &State| state.has_replied && state.extends),
        ]
    }
}

#[test]
fn writes_stay_in_one_order_and_reads_see_them() {
    for rival in [Rival::OneRound, Rival::TwoRounds, Rival::PlainWrite] {
        let checker = OneRound(rival, None).checker().spawn_dfs().join();
        println!("{rival:?}: {} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn each_broken_rule_has_a_counterexample() {
    for (rival, bug) in [
        (Rival::TwoRounds, Bug::ExecutorVotesFirst),
        (Rival::TwoRounds, Bug::ExecutorForgetsLock),
        (Rival::OneRound, Bug::PeerIgnoresLock),
        (Rival::OneRound, Bug::PeerIgnoresDigest),
        (Rival::PlainWrite, Bug::PeerIgnoresDraft),
        (Rival::OneRound, Bug::PeerIgnoresExpiry),
        (Rival::OneRound, Bug::RepliesAfterOneVote),
    ] {
        let checker = OneRound(rival, Some(bug)).checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        let invariants = &checker.model().properties()[..3];
        assert!(
            invariants.iter().any(|invariant| checker.discovery(invariant.name).is_some()),
            "{bug:?} went unnoticed"
        );
    }
}
