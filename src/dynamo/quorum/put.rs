//! The write quorum (Dynamo paper §4.5). A write is sent to all N replicas and succeeds when W have acknowledged it.
//! During a ring change it is sent to the home nodes of both rings and must meet these thresholds in
//! each ring. A node that is a home node in both rings counts in both.

use super::{Candidate, Candidates, Ring, TooFew, Verdict, countable};
use smallvec::SmallVec;

/// The thresholds of a write in one ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    pub n: u8,
    pub w: u8,
}

/// The parameters of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The thresholds in the ring that serves reads.
    pub needs: Thresholds,
    /// The thresholds in the other ring, during a ring change.
    pub other: Option<Thresholds>,
    /// Whether a replica must fsync the write before it counts, whatever its `appendfsync` is.
    pub sync: bool,
    /// Whether fallback nodes get the copies of the home nodes that fail.
    pub sloppy: bool,
    /// How many fallback nodes count toward W in each ring.
    pub fallbacks_max: u8,
    /// Whether a home node was declared dead. Its fallback node has usually become a home node of the next ring. So that
    /// the write can succeed whenever it could before, any node then counts in place of a ring's failed home nodes.
    pub has_dead_home: bool,
}

/// A copy to be sent to a node (perhaps the coordinator's own store).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Send {
    pub to: u16,
    /// If `to` is a fallback node, the home node for which it keeps this copy.
    pub home: Option<u16>,
    /// Whether it must be fsynced before it is acknowledged.
    pub sync: bool,
}

/// Copies to be sent.
pub type Sends = SmallVec<[Send; 4]>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The write has not been sent to this node.
    Idle,
    /// Sent but not acknowledged yet.
    Sent,
    /// Acknowledged.
    Applied,
    /// Refused, unreachable, or too late to wait for.
    Failed,
}

/// The quorum machine of one write. A home node's copy goes to a second fallback node only after the first has failed.
/// Otherwise both would hand it to that home node and delete it, leaving one copy for two acknowledgements.
#[derive(Clone, Debug)]
pub struct Put {
    candidates: Candidates,
    states: SmallVec<[State; 4]>,
    /// For each fallback node, the home node for which it keeps its copy.
    meant: SmallVec<[Option<u16>; 4]>,
    wanted: Wanted,
    /// Whether a replica may have applied the write without acknowledging it.
    unsure: bool,
}

impl Put {
    /// Starts a write coordinated by `me`, which must be a candidate. Returns the first sends, where the one to `me`
    /// stands for the local store. `me` takes part even if it is a fallback node: it replaces the first unreachable
    /// home node, or keeps an extra copy if all are reachable.
    pub fn start(me: u16, candidates: Candidates, wanted: Wanted) -> Result<(Put, Sends), TooFew> {
        for (ring, needs) in wanted.rings() {
            let may = |node: &Candidate| {
                node.is_home_in(ring) || (wanted.sloppy && !node.is_home()) || wanted.shares_fallbacks()
            };
            let homes = countable(&candidates, needs.n, |node| node.is_home_in(ring));
            let reachable = countable(&candidates, needs.n, may).min(homes.saturating_add(wanted.fallbacks_max));
            if reachable < needs.w {
                return Err(TooFew { reachable, needed: needs.w });
            }
        }
        let states = candidates.iter().map(|_| State::Idle).collect();
        let meant = candidates.iter().map(|_| None).collect();
        let mut put = Put { candidates, states, meant, wanted, unsure: false };
        let mut sends = Sends::new();
        let mine = put.position(me);
        let own_home = mine.and_then(|at| if put.candidates[at].is_home() { None } else { put.first_orphan() });
        mine.iter().for_each(|at| put.send(*at, own_home, &mut sends));
        for at in 0..put.candidates.len() {
            let candidate = put.candidates[at];
            if candidate.is_home() && candidate.node != me {
                if candidate.reachable {
                    put.send(at, None, &mut sends);
                } else {
                    put.states[at] = State::Failed;
                }
            }
        }
        if wanted.sloppy {
            put.place_orphans(&mut sends);
        }
        Ok((put, sends))
    }

    /// Restarts the write, ignoring everything that was sent before.
    pub fn again(self, me: u16) -> Result<(Put, Sends), TooFew> {
        Put::start(me, self.candidates, self.wanted)
    }

    /// A replica has applied the write. Returns the sends to a fallback node, if it should have fsynced it but has not.
    pub fn applied(&mut self, node: u16, durable: bool) -> Sends {
        if self.wanted.sync && !durable {
            return self.failed(node, true);
        }
        if let Some(at) = self.position(node) {
            self.states[at] = State::Applied;
        }
        Sends::new()
    }

    /// Handles a refusal, a broken link or a timeout. `sent` means that the replica may have applied the write anyway.
    pub fn failed(&mut self, node: u16, sent: bool) -> Sends {
        let Some(at) = self.position(node) else { return Sends::new() };
        if self.states[at] != State::Applied {
            self.states[at] = State::Failed;
        }
        self.unsure |= sent;
        let mut sends = Sends::new();
        if self.wanted.sloppy {
            self.place_orphans(&mut sends);
        }
        sends
    }

    /// Sends the write to the home nodes that have become reachable since it began. This is for a write that would
    /// otherwise fail.
    pub fn reach_again(&mut self, is_reachable: impl Fn(u16) -> bool) -> Sends {
        let mut sends = Sends::new();
        for home in self.orphans() {
            let Some(at) = self.position(home) else { continue };
            if !self.candidates[at].reachable && is_reachable(home) {
                self.candidates[at].reachable = true;
                self.send(at, None, &mut sends);
            }
        }
        sends
    }

    /// The send to repeat for a node that could not apply what it received.
    pub fn send_again(&self, node: u16) -> Option<Send> {
        let at = self.position(node)?;
        (self.states[at] == State::Sent).then(|| Send { to: node, home: self.meant[at], sync: self.wanted.sync })
    }

    /// The status of the write.
    pub fn verdict(&self) -> Verdict {
        let verdict = self.verdict_in(Ring::Read, self.wanted.needs);
        match self.wanted.other.map(|needs| self.verdict_in(Ring::Other, needs)) {
            None => verdict,
            Some(other) if verdict == other => verdict,
            Some(other) if verdict == Verdict::Lost || other == Verdict::Lost => Verdict::Lost,
            Some(_) => Verdict::Pending,
        }
    }

    fn verdict_in(&self, ring: Ring, needs: Thresholds) -> Verdict {
        let applied = self.count(ring, is_applied);
        if applied >= needs.w {
            return Verdict::Won;
        }
        let open = self.count(ring, |state| *state == State::Sent);
        if applied.saturating_add(open) < needs.w { Verdict::Lost } else { Verdict::Pending }
    }

    /// The number of acknowledgements that count. During a ring change, it refers to the ring that is furthest from its
    /// quorum.
    pub fn acknowledged(&self) -> u8 {
        self.weakest().0
    }

    /// The number of replicas that have the write, including learners while there is only one ring. A number above that
    /// of the local home nodes proves a copy in another region, so local fallback nodes never raise it that far.
    pub fn copies(&self) -> u8 {
        if !self.candidates.iter().any(|node| node.distant || node.learner) {
            return self.acknowledged();
        }
        let holders = || self.candidates.iter().zip(&self.states).filter(|(_, state)| is_applied(state));
        let learners = holders().filter(|(node, _)| node.learner && self.wanted.other.is_none()).count() as u8;
        let local_homes = self.candidates.iter().filter(|node| (node.home || node.learner) && !node.distant);
        let limit = if holders().any(|(node, _)| node.distant) { u8::MAX } else { local_homes.count() as u8 };
        (self.acknowledged() + learners).min(limit)
    }

    /// The received and required acknowledgements in the ring that is furthest from its quorum.
    fn weakest(&self) -> (u8, u8) {
        let standing = |ring, needs: Thresholds| (self.count(ring, is_applied), needs.w);
        let read = standing(Ring::Read, self.wanted.needs);
        let Some(needs) = self.wanted.other else { return read };
        let lacks = |(applied, w): (u8, u8)| i16::from(w) - i16::from(applied);
        let other = standing(Ring::Other, needs);
        if lacks(other) > lacks(read) { other } else { read }
    }

    /// Whether a replica other than the acknowledging ones may have applied the write.
    pub fn unsure(&self) -> bool {
        let is_open = |ring| self.count(ring, |state| *state == State::Sent) > 0;
        self.unsure || self.wanted.rings().any(|(ring, _)| is_open(ring))
    }

    /// Whether every copy sent has been answered, or given up.
    pub fn all_answered(&self) -> bool {
        !self.states.contains(&State::Sent)
    }

    /// W in the ring that [`Put::acknowledged`] refers to.
    pub fn needed(&self) -> u8 {
        self.weakest().1
    }

    /// Whether a node is a home node of the key, in any ring.
    pub fn is_home(&self, node: u16) -> bool {
        self.position(node).is_some_and(|at| self.candidates[at].is_home())
    }

    /// Whether a node is a home node of the key in the ring that serves reads.
    pub fn is_read(&self, node: u16) -> bool {
        self.position(node).is_some_and(|at| self.candidates[at].home)
    }

    /// The home nodes to which the write was not sent, or at which it has failed.
    pub fn homes_left_out(&self) -> impl Iterator<Item = u16> {
        let left_out = |(candidate, state): (&Candidate, &State)| {
            (candidate.is_home() && matches!(state, State::Failed | State::Idle)).then_some(candidate.node)
        };
        self.candidates.iter().zip(&self.states).filter_map(left_out)
    }

    /// Whether another node could still be asked in the place of one that is late.
    pub fn has_spare(&self) -> bool {
        self.wanted.sloppy && self.wanted.fallbacks_max > 0 && self.unused_fallback().is_some()
    }

    /// The position of the first reachable fallback node that has not been sent the write.
    fn unused_fallback(&self) -> Option<usize> {
        let mut nodes = self.candidates.iter().zip(&self.states);
        nodes.position(|(node, state)| !node.is_home() && node.reachable && *state == State::Idle)
    }

    /// Counts nodes that may count towards the quorum of a ring.
    fn count(&self, ring: Ring, of: impl Fn(&State) -> bool) -> u8 {
        let nodes = self.states.iter().enumerate().filter(|(at, state)| of(state) && self.counts(*at, ring));
        let homes = nodes.clone().filter(|(at, _)| self.candidates[*at].is_home_in(ring)).count();
        let mut count = nodes.count().min(homes + usize::from(self.wanted.fallbacks_max));
        if self.wanted.shares_fallbacks() {
            let homes = self.candidates.iter().zip(&self.states).filter(|(node, _)| node.is_home_in(ring));
            count = count.min(homes.filter(|(_, state)| of(state) || **state == State::Failed).count());
        }
        u8::try_from(count).unwrap_or(u8::MAX)
    }

    /// Whether a node counts in a ring, because it is a home node there or the fallback node for one.
    fn counts(&self, at: usize, ring: Ring) -> bool {
        let candidate = &self.candidates[at];
        if candidate.is_home_in(ring) || self.wanted.shares_fallbacks() {
            return true;
        }
        let is_fallback = self.wanted.sloppy && !candidate.is_home();
        let meant = self.meant[at].filter(|_| self.wanted.other.is_some());
        let stands_in = |home| self.position(home).is_some_and(|home| self.candidates[home].is_home_in(ring));
        is_fallback && meant.is_none_or(stands_in)
    }

    fn position(&self, node: u16) -> Option<usize> {
        self.candidates.iter().position(|candidate| candidate.node == node)
    }

    fn send(&mut self, at: usize, home: Option<u16>, sends: &mut Sends) {
        self.states[at] = State::Sent;
        self.meant[at] = home;
        sends.push(Send { to: self.candidates[at].node, home, sync: self.wanted.sync });
    }

    /// The first unreachable home node that needs a fallback node.
    fn first_orphan(&self) -> Option<u16> {
        self.candidates.iter().find(|c| !c.reachable && self.needs_fallback(c)).map(|candidate| candidate.node)
    }

    /// Whether a fallback node replaces this node if it fails.
    fn needs_fallback(&self, candidate: &Candidate) -> bool {
        let has_local_quorum = |(ring, needs): (Ring, Thresholds)| {
            let local = self.candidates.iter().zip(&self.states).filter(|(node, state)| {
                node.is_home_in(ring) && !node.distant && node.reachable && **state != State::Failed
            });
            local.count() >= usize::from(needs.w)
        };
        candidate.is_home() && !candidate.learner && !(candidate.distant && self.wanted.rings().all(has_local_quorum))
    }

    /// The failed home nodes that have no fallback node. A coordinator that keeps an extra copy acts as the fallback
    /// node for the first of them.
    fn orphans(&self) -> SmallVec<[u16; 4]> {
        let standing = |meant: &dyn Fn(Option<u16>) -> bool| {
            let stands = |at: &usize| {
                !self.candidates[*at].is_home()
                    && !matches!(self.states[*at], State::Idle | State::Failed)
                    && meant(self.meant[*at])
            };
            (0..self.candidates.len()).filter(stands).count()
        };
        (0..self.candidates.len())
            .filter(|at| self.states[*at] == State::Failed && self.needs_fallback(&self.candidates[*at]))
            .map(|at| self.candidates[at].node)
            .filter(|home| standing(&|meant| meant == Some(*home)) == 0)
            .skip(standing(&|meant| meant.is_none()))
            .collect()
    }

    /// Sends the copy of each failed home node to the next unused, reachable fallback node.
    fn place_orphans(&mut self, sends: &mut Sends) {
        for home in self.orphans() {
            let Some(at) = self.unused_fallback() else { return };
            self.send(at, Some(home), sends);
        }
    }
}

impl Wanted {
    /// The thresholds that the write must reach in each ring.
    fn rings(&self) -> impl Iterator<Item = (Ring, Thresholds)> + use<> {
        std::iter::once((Ring::Read, self.needs)).chain(self.other.map(|needs| (Ring::Other, needs)))
    }

    /// Marks the nodes whose link `is_full` as unreachable, if the other home nodes are enough for this write.
    pub fn avoid_full_links(&self, candidates: &mut Candidates, is_full: impl Fn(u16) -> bool) {
        let full = candidates.iter().filter(|candidate| candidate.reachable && is_full(candidate.node));
        let full: SmallVec<[u16; 4]> = full.map(|candidate| candidate.node).collect();
        let has_quorum = |(ring, needs): (Ring, Thresholds)| {
            countable(candidates, needs.n, |one| one.is_home_in(ring) && !full.contains(&one.node)) >= needs.w
        };
        if !full.is_empty() && self.rings().all(has_quorum) {
            candidates.iter_mut().for_each(|candidate| candidate.reachable &= !full.contains(&candidate.node));
        }
    }

    /// Whether a node may count in a ring although it is a home node or fallback node for the other.
    fn shares_fallbacks(&self) -> bool {
        self.sloppy && self.has_dead_home
    }
}

fn is_applied(state: &State) -> bool {
    *state == State::Applied
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dynamo::quorum::candidates;
    use proptest::prelude::*;

    fn wanted(w: u8, sloppy: bool) -> Wanted {
        Wanted {
            needs: Thresholds { n: 3, w },
            other: None,
            sync: false,
            sloppy,
            fallbacks_max: u8::MAX,
            has_dead_home: false,
        }
    }

    /// As [`wanted`] in both rings.
    fn wanted_in_both(w: u8, sloppy: bool) -> Wanted {
        Wanted { other: Some(Thresholds { n: 3, w }), ..wanted(w, sloppy) }
    }

    #[test]
    fn a_home_node_of_the_next_ring_counts_once_for_a_dead_one() {
        let wanted = |sloppy| Wanted { has_dead_home: true, ..wanted_in_both(2, sloppy) };
        assert!(Put::start(0, candidates("BhhOO"), wanted_in_both(2, true)).is_err());
        assert!(Put::start(0, candidates("BhhOO"), wanted(false)).is_err());
        let (mut put, _) = Put::start(0, candidates("BhhOO"), wanted(true)).unwrap();
        put.applied(0, false);
        put.applied(3, false);
        assert_eq!(put.verdict(), Verdict::Won);
        let (mut put, _) = Put::start(0, candidates("BHhOO"), wanted(true)).unwrap();
        put.applied(3, false);
        put.applied(4, false);
        assert_eq!(put.verdict(), Verdict::Pending, "only one home node of the old ring is missing");
    }

    #[test]
    fn a_learner_gets_the_write_but_counts_only_for_wait() {
        let (mut put, sends) = Put::start(0, candidates("HHDL"), wanted(2, true)).unwrap();
        put.applied(0, false);
        put.applied(3, false);
        assert_eq!((sends.len(), put.verdict(), put.copies()), (4, Verdict::Pending, 2));
        put.applied(2, false);
        assert_eq!(put.verdict(), Verdict::Won);
    }

    #[test]
    fn local_fallback_nodes_do_not_pass_for_a_distant_copy() {
        let (mut put, _) = Put::start(0, candidates("HhdLFF"), wanted(2, true)).unwrap();
        for node in [0, 4, 5] {
            put.applied(node, false);
        }
        assert_eq!((put.acknowledged(), put.copies()), (3, 2));
        put.applied(3, false);
        assert_eq!(put.copies(), 4);
    }

    #[test]
    fn another_region_gets_no_hint_while_the_local_home_nodes_are_enough() {
        let (mut put, sends) = Put::start(0, candidates("HHdlFFF"), wanted(2, true)).unwrap();
        assert_eq!((sends.len(), Vec::from_iter(put.homes_left_out())), (2, vec![2, 3]));
        assert_eq!(put.failed(1, true)[..], [send(4, Some(1), false), send(5, Some(2), false)]);
    }

    #[test]
    fn a_full_link_is_used_only_if_the_quorum_needs_it() {
        for (before, after) in [("HHDL", "HHdl"), ("HhDL", "HhDL")] {
            let mut nodes = candidates(before);
            wanted(2, true).avoid_full_links(&mut nodes, |node| node >= 2);
            assert_eq!(nodes, candidates(after));
        }
    }

    fn send(to: u16, home: Option<u16>, sync: bool) -> Send {
        Send { to, home, sync }
    }

    #[test]
    fn a_write_goes_to_all_home_nodes_and_succeeds_at_w_acknowledgements() {
        let (mut put, sends) = Put::start(1, candidates("HHHF"), wanted(2, true)).unwrap();
        assert_eq!(sends.as_slice(), [send(1, None, false), send(0, None, false), send(2, None, false)]);
        assert_eq!(put.verdict(), Verdict::Pending);
        put.applied(1, false);
        put.applied(1, false);
        assert_eq!(put.verdict(), Verdict::Pending, "one node's answer counts once");
        put.applied(2, false);
        assert_eq!(put.verdict(), Verdict::Won);
        assert!(!put.all_answered());
        put.applied(0, false);
        assert!(put.all_answered());
    }

    #[test]
    fn only_a_sloppy_quorum_replaces_an_unreachable_home_node() {
        let (_, sends) = Put::start(0, candidates("HhHFF"), wanted(2, true)).unwrap();
        assert_eq!(sends.as_slice(), [send(0, None, false), send(2, None, false), send(3, Some(1), false)]);
        let (put, sends) = Put::start(0, candidates("HhHFF"), wanted(2, false)).unwrap();
        assert_eq!(sends.as_slice(), [send(0, None, false), send(2, None, false)]);
        assert_eq!(put.verdict(), Verdict::Pending);
        let few = Put::start(0, candidates("HhhFF"), wanted(2, false)).err();
        assert_eq!(few, Some(TooFew { reachable: 1, needed: 2 }));
    }

    #[test]
    fn a_fallback_node_replaces_a_home_node_that_fails_during_the_write() {
        let (mut put, _) = Put::start(0, candidates("HHHFF"), wanted(3, true)).unwrap();
        put.applied(0, false);
        assert_eq!(put.failed(1, true).as_slice(), [send(3, Some(1), false)]);
        assert_eq!(put.failed(1, true).as_slice(), [], "once");
        assert_eq!(put.failed(3, false).as_slice(), [send(4, Some(1), false)]);
        put.applied(2, false);
        assert_eq!(put.verdict(), Verdict::Pending);
        put.applied(4, false);
        assert_eq!(put.verdict(), Verdict::Won);
    }

    #[test]
    fn a_returning_home_node_rescues_a_write_after_another_has_failed() {
        let (mut put, _) = Put::start(0, candidates("HhH"), wanted(2, true)).unwrap();
        put.applied(0, false);
        assert_eq!(put.failed(2, true).as_slice(), []);
        assert_eq!(put.verdict(), Verdict::Lost);
        assert_eq!(put.reach_again(|_| false).as_slice(), []);
        let sends = put.reach_again(|_| true);
        assert_eq!(sends.as_slice(), [send(1, None, false)], "node 2 may already have received the write");
        assert_eq!(put.verdict(), Verdict::Pending);
        put.failed(1, false);
        assert_eq!(put.reach_again(|_| true).as_slice(), [], "once");
        let (mut put, _) = Put::start(0, candidates("HhHF"), wanted(3, true)).unwrap();
        put.failed(2, false);
        assert_eq!(put.reach_again(|_| true).as_slice(), [], "a fallback node already counts for that home node");
    }

    #[test]
    fn two_fallback_nodes_never_count_for_the_same_home_node() {
        let (mut put, sends) = Put::start(1, candidates("HHhFF"), wanted(3, true)).unwrap();
        assert_eq!(sends.as_slice(), [send(1, None, false), send(0, None, false), send(3, Some(2), false)]);
        assert_eq!(put.failed(0, true).as_slice(), [send(4, Some(0), false)], "node 4 replaces home node 0");
        let (mut put, sends) = Put::start(0, candidates("HhhFFF"), wanted(3, true)).unwrap();
        assert_eq!(sends[1..], [send(3, Some(1), false), send(4, Some(2), false)]);
        assert_eq!(put.failed(3, true).as_slice(), [send(5, Some(1), false)], "node 5 replaces fallback node 3");
    }

    #[test]
    fn a_coordinating_fallback_node_replaces_a_home_node_that_is_down() {
        let (_, sends) = Put::start(3, candidates("hhhF"), wanted(1, true)).unwrap();
        assert_eq!(sends.as_slice(), [send(3, Some(0), false)]);
    }

    #[test]
    fn a_write_fails_as_soon_as_its_quorum_is_out_of_reach() {
        let (mut put, _) = Put::start(0, candidates("HHH"), wanted(2, true)).unwrap();
        put.applied(0, false);
        put.failed(1, false);
        assert_eq!(put.verdict(), Verdict::Pending);
        put.failed(2, true);
        assert_eq!(put.verdict(), Verdict::Lost);
        assert!(put.unsure());
        assert_eq!(put.acknowledged(), 1);
    }

    #[test]
    fn a_durable_write_counts_only_the_replicas_that_have_fsynced_it() {
        let (mut put, sends) = Put::start(0, candidates("HHHF"), Wanted { sync: true, ..wanted(2, true) }).unwrap();
        assert_eq!(sends.as_slice(), [send(0, None, true), send(1, None, true), send(2, None, true)]);
        assert!(put.applied(0, true).is_empty());
        assert_eq!(put.applied(1, false).as_slice(), [send(3, Some(1), true)]);
        assert_eq!(put.verdict(), Verdict::Pending, "two replicas have the write, but only one has fsynced it");
        put.applied(2, true);
        assert_eq!(put.verdict(), Verdict::Won);
    }

    /// The verdict after the candidates at these positions in `spec` have acknowledged.
    fn stands(spec: &str, w: u8, acknowledged: &[u16]) -> Verdict {
        let (mut put, sends) = Put::start(0, candidates(spec), wanted_in_both(w, false)).unwrap();
        let homes = spec.chars().filter(|letter| *letter != 'F').count();
        assert_eq!(sends.len(), homes, "each home node of either ring gets the write once");
        acknowledged.iter().for_each(|node| drop(put.applied(*node, false)));
        put.verdict()
    }

    /// The old home nodes are a, b and c, and the new ones a, x and y, with R = W = 2. With a quorum in only one ring,
    /// a read of a and x, or of b and c, could miss the write.
    #[test]
    fn rule_4_while_the_ring_changes_a_write_needs_w_in_both_rings() {
        assert_eq!(stands("BHHOO", 2, &[3, 4]), Verdict::Pending, "a read of b and c would miss the write");
        assert_eq!(stands("BHHOO", 2, &[1, 2]), Verdict::Pending, "a read of a and x would miss the write");
        assert_eq!(stands("BHHOO", 2, &[1, 2, 3]), Verdict::Pending);
        assert_eq!(stands("BHHOO", 2, &[1, 2, 3, 4]), Verdict::Won);
        assert_eq!(stands("BHHOO", 2, &[0, 1, 3]), Verdict::Won, "a node in both rings counts in both");
        assert_eq!(stands("BBHO", 2, &[2, 3]), Verdict::Pending);
        assert_eq!(stands("BBHO", 2, &[0, 1]), Verdict::Won);
    }

    #[test]
    fn each_ring_has_its_own_thresholds() {
        let wanted = Wanted { other: Some(Thresholds { n: 2, w: 2 }), ..wanted(2, false) };
        // The home nodes change from a, b and c to a and x.
        let (mut put, _) = Put::start(1, candidates("BHHO"), wanted).unwrap();
        put.applied(1, true);
        put.applied(2, true);
        assert_eq!((put.verdict(), put.acknowledged(), put.needed()), (Verdict::Pending, 0, 2));
        put.applied(0, false);
        assert_eq!(put.verdict(), Verdict::Pending);
        put.applied(3, false);
        assert_eq!(put.verdict(), Verdict::Won);
        let few = Put::start(1, candidates("BHHo"), wanted).err();
        assert_eq!(few, Some(TooFew { reachable: 1, needed: 2 }), "the other ring cannot have enough");
    }

    #[test]
    fn a_fallback_node_counts_in_the_ring_of_the_node_that_it_replaces() {
        // The home nodes change from a, b and c to a, b and x. x is down, and f is its fallback node.
        let (mut put, sends) = Put::start(0, candidates("BBHoF"), wanted_in_both(2, true)).unwrap();
        assert_eq!(sends.last(), Some(&send(4, Some(3), false)));
        put.applied(0, false);
        put.applied(4, false);
        assert_eq!(put.verdict(), Verdict::Pending, "the old ring still needs an acknowledgement from b or c");
        put.applied(2, false);
        assert_eq!(put.verdict(), Verdict::Won);
    }

    /// Naive model of the verdict: sets of nodes.
    fn naive(candidates: &Candidates, wanted: Wanted, open: &[u16], applied: &[u16]) -> Verdict {
        let of = |home: &dyn Fn(&Candidate) -> bool, w: u8| {
            let able = |node: &&u16| {
                let candidate = candidates.iter().find(|candidate| candidate.node == **node).unwrap();
                home(candidate) || wanted.sloppy && !candidate.is_home()
            };
            let (open, applied) = (open.iter().filter(able).count(), applied.iter().filter(able).count());
            match () {
                () if applied >= w.into() => Verdict::Won,
                () if applied + open < w.into() => Verdict::Lost,
                () => Verdict::Pending,
            }
        };
        let read = of(&|candidate| candidate.home, wanted.needs.w);
        match wanted.other.map(|needs| of(&|candidate| candidate.other_home, needs.w)) {
            None => read,
            Some(other) if [read, other].contains(&Verdict::Lost) => Verdict::Lost,
            Some(other) if [read, other].contains(&Verdict::Pending) => Verdict::Pending,
            Some(_) => Verdict::Won,
        }
    }

    proptest! {
        #[test]
        fn the_verdict_matches_a_naive_model(
            letters in proptest::collection::vec(prop_oneof![Just('f'), Just('F')], 0..3),
            homes in proptest::collection::vec(any::<bool>(), 3),
            w in 1u8..=3,
            sloppy in any::<bool>(),
            events in proptest::collection::vec((0u16..6, any::<bool>()), 0..12),
        ) {
            let spec: String =
                homes.iter().map(|up| if *up { 'H' } else { 'h' }).chain(letters).collect::<String>().replacen('h', "H", 1);
            let all = candidates(&spec);
            let me = all.iter().find(|candidate| candidate.reachable).unwrap().node;
            let wanted = wanted(w, sloppy);
            let Ok((mut put, sends)) = Put::start(me, all.clone(), wanted) else {
                let able = all.iter().filter(|c| c.reachable && (sloppy || c.home)).count();
                prop_assert!(able < usize::from(w));
                return Ok(());
            };
            let mut open: Vec<u16> = sends.iter().map(|send| send.to).collect();
            let mut applied = Vec::new();
            let mut homes_meant: Vec<u16> = sends.iter().filter_map(|send| send.home).collect();
            for (node, ok) in events {
                if !open.contains(&node) {
                    continue;
                }
                open.retain(|other| *other != node);
                let more = if ok {
                    applied.push(node);
                    put.applied(node, false)
                } else {
                    put.failed(node, true)
                };
                for send in more {
                    prop_assert!(sloppy && !open.contains(&send.to) && !applied.contains(&send.to));
                    homes_meant.extend(send.home);
                    open.push(send.to);
                }
                prop_assert_eq!(put.verdict(), naive(&all, wanted, &open, &applied));
                prop_assert_eq!(put.all_answered(), open.is_empty());
            }
            prop_assert!(sloppy || homes_meant.is_empty(), "a strict quorum sends no hints");
        }

        #[test]
        fn the_verdict_in_two_rings_matches_a_naive_model(
            spec in "B[BHO]{1,5}",
            w in 1u8..=3,
            other_w in 1u8..=3,
            events in proptest::collection::vec((0u16..6, any::<bool>()), 0..12),
        ) {
            let all = candidates(&spec);
            let needs = |w| Thresholds { n: 6, w };
            let (other, fallbacks_max) = (Some(needs(other_w)), u8::MAX);
            let wanted = Wanted { needs: needs(w), other, sync: false, sloppy: false, fallbacks_max, has_dead_home: false };
            let Ok((mut put, sends)) = Put::start(0, all.clone(), wanted) else { return Ok(()) };
            let (mut open, mut applied): (Vec<u16>, Vec<u16>) = (sends.iter().map(|send| send.to).collect(), vec![]);
            for (node, ok) in events {
                if !open.contains(&node) {
                    continue;
                }
                open.retain(|other| *other != node);
                let more = if ok { put.applied(node, false) } else { put.failed(node, false) };
                prop_assert!(more.is_empty());
                applied.extend(ok.then_some(node));
                prop_assert_eq!(put.verdict(), naive(&all, wanted, &open, &applied));
            }
        }
    }
}
