//! The read quorum (Dynamo paper §4.5). It reads the coordinator's own copy and the R−1 best peers, and contacts the
//! next candidate when a peer is slow or fails.

use super::latency::rank;
use super::repair::Repair;
use super::{Candidate, Candidates, TooFew, Verdict, countable};
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::value::Value;
use crate::domain::policy::Conflict;
use bytes::Bytes;
use smallvec::SmallVec;

/// The parameters of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wanted {
    pub n: u8,
    pub r: u8,
    /// Whether fallbacks count.
    pub sloppy: bool,
    /// How replicas' answers are merged.
    pub conflict: Conflict,
    /// Every write up to this timestamp is on the disks of all home nodes ([`crate::dynamo::stability`]).
    pub gc_watermark: Hlc,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Idle,
    Asked,
    /// Answered with an object of this digest.
    Answered(Digest),
    Failed,
    /// Cannot read its record of the key.
    Damaged,
}

/// Whether the coordinator's own response counts toward the quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnCopy {
    Counts,
    /// It counts once it is fsynced. A power failure could otherwise leave the result on too few disks.
    Syncing,
    /// Its fsync has failed.
    Volatile,
}

/// Nodes to ask.
pub type Asks = SmallVec<[u16; 4]>;

/// The maximum number of hedges for one read.
pub const HEDGES_MAX: u32 = 2;

/// Sorts the home nodes by their typical response time, but those of other regions last, because load distorts that time.
/// Among similarly fast ones, those that are being `written_to` anyway come first, and then preference order applies.
/// Fallback nodes stay last and in order, because only the first healthy ones count.
pub fn quickest_first(
    candidates: &mut Candidates,
    me: u16,
    typical_us: impl Fn(u16) -> u32,
    written_to: impl Fn(u16) -> bool,
) {
    let homes = candidates.iter().take_while(|candidate| candidate.home).count();
    let homes = &mut candidates[..homes];
    let others = homes.iter().filter(|home| home.node != me && home.reachable);
    let quickest_us = others.map(|home| typical_us(home.node)).min().unwrap_or_default();
    let mut ranked = SmallVec::<[_; 4]>::new();
    for home in &*homes {
        ranked.push(((home.distant, rank(typical_us(home.node), quickest_us), !written_to(home.node)), *home));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    homes.iter_mut().zip(&ranked).for_each(|(home, (_, next))| *home = *next);
}

/// Whether the copy of `me` is enough for a read, so that no quorum machine is needed.
pub fn needs_only(me: u16, mut homes: impl Iterator<Item = u16>, r: u8) -> bool {
    r <= 1 && homes.any(|home| home == me)
}

/// The quorum machine of one read, of whole objects or of metadata.
#[derive(Clone, Debug)]
pub struct Get<V = Bytes> {
    candidates: Candidates,
    states: SmallVec<[State; 4]>,
    wanted: Wanted,
    merged: Object<V>,
    /// The copies of fallback nodes, kept until a home node responds.
    fallback_copies: Vec<(u16, Object<V>)>,
    used_fallbacks: bool,
    needs_home: bool,
    me: u16,
    own: OwnCopy,
}

impl<V: Value> Get<V> {
    /// Starts a read that `me` coordinates, and returns the nodes to ask. If `me` is among them, it comes first, so
    /// that the digest of the local copy can be sent to the others.
    pub fn start(me: u16, candidates: Candidates, wanted: Wanted) -> Result<(Get<V>, Asks), TooFew> {
        let reachable = countable(&candidates, wanted.n, |candidate| wanted.sloppy || candidate.home);
        if reachable < wanted.r {
            return Err(TooFew { reachable, needed: wanted.r });
        }
        let states = SmallVec::from_elem(State::Idle, candidates.len());
        let mut get = Get {
            candidates,
            states,
            wanted,
            merged: Object::default(),
            fallback_copies: Vec::new(),
            used_fallbacks: false,
            needs_home: false,
            me,
            own: OwnCopy::Counts,
        };
        let mut asks = Asks::new();
        let mine = get.candidates.iter().position(|candidate| candidate.node == me && get.may_ask(candidate));
        if let Some(at) = mine.filter(|at| get.candidates[*at].home || get.stands_in(*at)) {
            get.states[at] = State::Asked;
            asks.push(me);
        }
        asks.extend(get.ask_more());
        Ok((get, asks))
    }

    /// Handles a replica's response. `None` means that it has the same copy as the coordinator.
    pub fn answered(&mut self, key: &StorageKey, node: u16, own: Digest, object: Option<Object<V>>) {
        let Some(at) = self.position(node) else { return };
        // Digests only serve to compare responses, so a single response needs none.
        let digest = match &object {
            Some(object) if self.wanted.r > 1 => object.digest(key),
            Some(_) => Digest::default(),
            None => own,
        };
        let first_home = self.candidates[at].home && !self.home_answered();
        self.states[at] = State::Answered(digest);
        if first_home {
            self.begin_with(object);
        } else if self.candidates[at].home {
            self.take(object);
        } else if let Some(object) = object.filter(|object| !object.is_empty()) {
            self.used_fallbacks = true;
            if self.home_answered() {
                self.take_fallback_copy(object);
            } else {
                // Until a home node responds, the fallback copies are the result.
                self.fallback_copies.push((node, object.clone()));
                self.take(Some(object));
            }
        }
    }

    /// Records whether the coordinator's copy, which it has read, is on disk. Returns the nodes to ask instead.
    pub fn set_own_copy(&mut self, own: OwnCopy) -> Asks {
        assert!(self.digest_of(self.me).is_some(), "the coordinator has read its copy");
        self.own = own;
        if own == OwnCopy::Volatile { self.ask_more() } else { Asks::new() }
    }

    /// Counts a response whose content, such as a list of keys or a number, is not merged here.
    pub fn counted(&mut self, node: u16) {
        if let Some(at) = self.position(node) {
            self.states[at] = State::Answered(Digest::default());
        }
    }

    /// Whether a node is a home node, rather than a fallback node.
    pub fn is_home(&self, node: u16) -> bool {
        self.position(node).is_some_and(|at| self.candidates[at].home)
    }

    /// Handles the first response from a home node, and checks the fallback copies against it. `object` is `None` if
    /// the home node's copy equals this node's fallback copy.
    fn begin_with(&mut self, object: Option<Object<V>>) {
        let fallback_copies = std::mem::take(&mut self.fallback_copies);
        let own = || fallback_copies.iter().find(|(node, _)| *node == self.me).map(|(_, own)| own.clone());
        let object = object.or_else(own);
        self.merged = object.filter(|object| !object.is_empty()).unwrap_or_default();
        fallback_copies.into_iter().for_each(|(_, copy)| self.take_fallback_copy(copy));
    }

    fn take(&mut self, object: Option<Object<V>>) {
        if let Some(object) = object {
            let merged = std::mem::take(&mut self.merged);
            self.merged = merged.merge(object, self.wanted.conflict);
        }
    }

    /// Merges a fallback node's copy, which may predate garbage collection. A causally stable sibling that the home
    /// nodes lack has been removed, so it is dropped.
    fn take_fallback_copy(&mut self, mut copy: Object<V>) {
        copy.drop_forgotten(self.wanted.gc_watermark, &self.merged);
        self.take(Some(copy));
    }

    /// Whether any home node has responded.
    pub fn home_answered(&self) -> bool {
        self.home_answers() > 0
    }

    /// How many home nodes have responded.
    pub fn home_answers(&self) -> usize {
        let answered =
            |(candidate, state): &(&Candidate, &State)| candidate.home && matches!(state, State::Answered(_));
        self.candidates.iter().zip(&self.states).filter(answered).count()
    }

    /// Whether the result includes a fallback node's copy.
    pub fn has_fallback_copies(&self) -> bool {
        self.used_fallbacks
    }

    /// Makes the read succeed only if at least one home node responds.
    pub fn require_home(&mut self) {
        self.needs_home = true;
    }

    /// Whether the read needs a response from a home node, usually because another one is [unreadable](Get::unreadable).
    pub fn needs_home(&self) -> bool {
        self.needs_home
    }

    /// Records that a replica is up but cannot return its copy. If it is a home node, the read now needs a response
    /// from a home node: writes went to that replica instead of a fallback node, so fallback nodes alone would report
    /// the key as absent. Call [`Get::failed`] next.
    pub fn unreadable(&mut self, node: u16) {
        self.needs_home |= self.is_home(node);
    }

    /// Handles a refusal, a broken link or a timeout. Returns the nodes to ask instead.
    pub fn failed(&mut self, node: u16) -> Asks {
        if let Some(at) = self.position(node).filter(|at| !matches!(self.states[*at], State::Answered(_))) {
            self.states[at] = State::Failed;
        }
        self.ask_more()
    }

    /// Handles a home node that is behind the coordinator's copy `own`, and could not catch up. It counts only as the last
    /// resort of a sloppy read. Returns the nodes to ask instead.
    pub fn stays_behind(&mut self, key: &StorageKey, node: u16, own: Digest) -> Asks {
        let may_answer = |(at, other): (usize, &Candidate)| {
            other.home && other.node != node && (self.is_spare(at) || self.states[at] == State::Asked)
        };
        let others = self.candidates.iter().enumerate().filter(|other| may_answer(*other)).count();
        if !self.wanted.sloppy || self.home_answers() + others >= usize::from(self.wanted.r) {
            return self.failed(node);
        }
        self.answered(key, node, own, None);
        Asks::new()
    }

    /// Handles a replica whose record is damaged, and marks it for read repair. Returns the nodes to ask instead.
    pub fn damaged(&mut self, node: u16) -> Asks {
        self.unreadable(node);
        if let Some(at) = self.position(node).filter(|at| self.states[*at] == State::Asked) {
            self.states[at] = State::Damaged;
        }
        self.ask_more()
    }

    /// Returns one more home node to ask because the others are slow, if there is one and the read is still pending.
    pub fn hedge(&mut self) -> Asks {
        let spare = (0..self.candidates.len()).find(|at| self.is_spare(*at) && self.candidates[*at].home);
        let Some(at) = spare.filter(|_| self.verdict() == Verdict::Pending) else { return Asks::new() };
        self.states[at] = State::Asked;
        Asks::from_slice(&[self.candidates[at].node])
    }

    /// The first node whose response is outstanding.
    pub fn awaited(&self) -> Option<u16> {
        self.states.iter().position(|state| *state == State::Asked).map(|at| self.candidates[at].node)
    }

    /// The reachable home nodes, whether or not they have been asked.
    pub fn reachable_homes(&self) -> impl Iterator<Item = u16> {
        self.candidates.iter().filter(|candidate| candidate.home && candidate.reachable).map(|candidate| candidate.node)
    }

    /// The home nodes that are never asked.
    pub fn unreachable_homes(&self) -> impl Iterator<Item = u16> {
        self.candidates.iter().filter(|one| one.home && !one.reachable).map(|one| one.node)
    }

    /// Whether [`Get::hedge`] would ask another node.
    pub fn can_hedge(&self) -> bool {
        let spare = |at: usize| self.is_spare(at) && self.candidates[at].home;
        self.verdict() == Verdict::Pending && (0..self.candidates.len()).any(spare)
    }

    /// Whether a hedge would go to another region. That pays only once the read has taken a round trip to it.
    pub fn has_only_distant_spares(&self) -> bool {
        self.candidates.iter().enumerate().all(|(at, node)| node.distant || !node.home || !self.is_spare(at))
    }

    /// The status of the read.
    pub fn verdict(&self) -> Verdict {
        let answered = self.durable_answers();
        if self.lacks_home() {
            let is_awaited = |(candidate, state): (&Candidate, &State)| candidate.home && *state == State::Asked;
            if !self.candidates.iter().zip(&self.states).any(is_awaited) {
                return Verdict::Lost;
            }
        }
        let asked = self.states.iter().filter(|state| **state == State::Asked).count();
        let open = asked + usize::from(self.own == OwnCopy::Syncing);
        match usize::from(self.wanted.r) {
            r if usize::from(answered) >= r && !self.lacks_home() => Verdict::Won,
            r if usize::from(answered) + open < r => Verdict::Lost,
            _ => Verdict::Pending,
        }
    }

    fn lacks_home(&self) -> bool {
        self.needs_home && !self.home_answered()
    }

    /// The number of responses that count towards the quorum. It is 0 while a required response from a home node is
    /// missing.
    pub fn valid_answers(&self) -> u8 {
        if self.lacks_home() { 0 } else { self.durable_answers() }
    }

    fn durable_answers(&self) -> u8 {
        self.answers() - u8::from(self.own != OwnCopy::Counts)
    }

    /// The digest of a node's response, if it has responded. With R = 1, this is the default digest.
    pub fn digest_of(&self, node: u16) -> Option<Digest> {
        match self.states[self.position(node)?] {
            State::Answered(digest) => Some(digest),
            _ => None,
        }
    }

    /// The number of replicas that have responded.
    pub fn answers(&self) -> u8 {
        let answered = self.states.iter().filter(|state| matches!(state, State::Answered(_))).count();
        u8::try_from(answered).unwrap_or(u8::MAX)
    }

    /// The merge of the responses so far.
    pub fn merged(&self) -> &Object<V> {
        &self.merged
    }

    /// Takes the result of [`Get::merged`]. Later responses are merged into an empty object.
    pub fn take_merged(&mut self) -> Object<V> {
        std::mem::take(&mut self.merged)
    }

    /// The home nodes that need read repair (§5), because they are behind [`Get::merged`] or their record is damaged.
    /// Fallback nodes are not repaired, since they only keep copies for home nodes. A damaged record may have been the
    /// newest, so only the merge of a majority replaces it.
    pub fn stale(&self, key: &StorageKey) -> SmallVec<[u16; 4]> {
        let answers = self.answers();
        let mends = answers > self.wanted.n / 2 && !self.merged.is_empty();
        let mut digests = self.states.iter().filter(|state| matches!(state, State::Answered(_)));
        let differ = digests.next().is_some_and(|first| digests.any(|other| other != first));
        let whole = differ.then(|| self.merged.digest(key));
        let stale = |state: &State| match state {
            State::Answered(digest) => whole.is_some_and(|whole| *digest != whole),
            State::Damaged => mends,
            _ => false,
        };
        let pairs = self.candidates.iter().zip(&self.states);
        pairs.filter(|(candidate, state)| candidate.home && stale(state)).map(|(candidate, _)| candidate.node).collect()
    }

    /// Starts the repair of the [stale](Get::stale) nodes. If the read `is_monotonic`, the repair continues until every
    /// majority of the home nodes includes one that has the result.
    pub fn repair(&self, stale: &[u16], is_monotonic: bool) -> Repair {
        let homes = || self.candidates.iter().zip(&self.states).filter(|(candidate, _)| candidate.home);
        let others = || homes().filter(|(home, _)| !stale.contains(&home.node));
        let is_durable = |home: &Candidate| home.node != self.me || self.own == OwnCopy::Counts;
        let holders = others().filter(|(home, state)| matches!(state, State::Answered(_)) && is_durable(home)).count();
        let spares = others().filter(|(home, state)| home.reachable && !matches!(state, State::Answered(_)));
        // This node's copy can still count once it is fsynced. That is tried last, because its disk may be the slow one.
        let syncing = others().filter(|(home, state)| {
            home.node == self.me && self.own == OwnCopy::Syncing && matches!(state, State::Answered(_))
        });
        Repair {
            missing: if is_monotonic { homes().count().div_ceil(2).saturating_sub(holders) } else { 0 },
            awaited: stale.len(),
            sloppy: self.wanted.sloppy,
            spares: spares.chain(syncing).rev().map(|(home, _)| home.node).collect(),
        }
    }

    /// The number of replicas required.
    pub fn needed(&self) -> u8 {
        self.wanted.r
    }

    /// Whether another node could still be asked in the place of one that is late.
    pub fn has_spare(&self) -> bool {
        (0..self.candidates.len()).any(|at| self.is_spare(at))
    }

    fn is_spare(&self, at: usize) -> bool {
        self.states[at] == State::Idle && self.may_ask(&self.candidates[at])
    }

    fn position(&self, node: u16) -> Option<usize> {
        self.candidates.iter().position(|candidate| candidate.node == node)
    }

    fn may_ask(&self, candidate: &Candidate) -> bool {
        candidate.reachable && (self.wanted.sloppy || candidate.home)
    }

    /// Whether a fallback node is needed, and is among the first N healthy nodes. Home nodes are preferred, because
    /// only they have the writes from before the failure.
    fn stands_in(&self, at: usize) -> bool {
        let reachable = || self.candidates[..at].iter().filter(|candidate| candidate.reachable);
        let homes = reachable().filter(|candidate| candidate.home).count();
        homes < usize::from(self.wanted.r) && reachable().count() < usize::from(self.wanted.n)
    }

    /// Asks candidates in order until R responses have arrived or are outstanding.
    fn ask_more(&mut self) -> Asks {
        let on_the_way = |state: &&State| matches!(state, State::Asked | State::Answered(_));
        let expected = self.states.iter().filter(on_the_way).count() - usize::from(self.own == OwnCopy::Volatile);
        let mut missing = usize::from(self.wanted.r).saturating_sub(expected);
        let mut asks = Asks::new();
        for at in 0..self.candidates.len() {
            if missing > 0 && self.is_spare(at) {
                self.states[at] = State::Asked;
                asks.push(self.candidates[at].node);
                missing -= 1;
            }
        }
        asks
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::object::test_support::{key, value};
    use crate::dynamo::quorum::candidates;
    use proptest::prelude::*;

    fn wanted(r: u8, sloppy: bool) -> Wanted {
        Wanted { n: 3, r, sloppy, conflict: Conflict::Siblings, gc_watermark: Hlc(0) }
    }

    fn object(node: u64, hlc: u64) -> Object {
        let mut object = Object::default();
        object.overwrite(value(node, hlc));
        object
    }

    #[test]
    fn the_local_copy_is_read_first_and_then_the_best_peers() {
        let (mut get, asks) = Get::<Bytes>::start(2, candidates("HHHF"), wanted(2, true)).unwrap();
        assert_eq!(asks.as_slice(), [2, 0]);
        let own = object(7, 5);
        get.answered(&key(), 2, Digest(0), Some(own.clone()));
        assert_eq!(get.verdict(), Verdict::Pending);
        get.answered(&key(), 0, own.digest(&key()), None);
        assert_eq!(get.verdict(), Verdict::Won);
        assert_eq!(get.merged(), &own);
        assert!(get.stale(&key()).is_empty());
    }

    #[test]
    fn the_local_read_shortcut_agrees_with_the_quorum_machine() {
        let homes =
            |spec| candidates(spec).into_iter().filter(|candidate| candidate.home).map(|candidate| candidate.node);
        for (me, spec, r) in [(0, "HHHF", 1), (2, "HhH", 1), (1, "HH", 2), (3, "HHHF", 1), (3, "hhhF", 1), (0, "H", 1)]
        {
            let (mut get, asks) = Get::<Bytes>::start(me, candidates(spec), wanted(r, true)).unwrap();
            let own = object(7, 5);
            if asks.first() == Some(&me) {
                get.answered(&key(), me, Digest(0), Some(own.clone()));
            }
            let alone = get.verdict() == Verdict::Won && get.home_answered();
            assert_eq!(needs_only(me, homes(spec), r), alone, "{me} of {spec}, R={r}");
            if alone {
                assert_eq!((asks.as_slice(), get.merged()), (&[me][..], &own));
                assert!(get.stale(&key()).is_empty() && !get.can_hedge());
            }
        }
    }

    #[test]
    fn a_stale_home_node_is_marked_for_repair_and_a_concurrent_value_is_kept() {
        let (mut get, _) = Get::<Bytes>::start(0, candidates("HHH"), wanted(3, true)).unwrap();
        let (a, b) = (object(7, 5), object(8, 6));
        get.answered(&key(), 0, Digest(0), Some(a.clone()));
        get.answered(&key(), 1, a.digest(&key()), Some(b));
        get.answered(&key(), 2, a.digest(&key()), Some(Object::default()));
        assert_eq!(get.merged().siblings.len(), 2);
        assert_eq!(get.stale(&key()).as_slice(), [0, 1, 2]);
    }

    #[test]
    fn a_repair_that_fails_goes_to_the_remaining_home_node() {
        let (mut get, _) = Get::<Bytes>::start(0, candidates("HHHF"), wanted(2, false)).unwrap();
        get.answered(&key(), 0, Digest(0), Some(object(7, 5)));
        get.answered(&key(), 1, Digest(0), Some(Object::default()));
        for (has_result, verdict) in [(true, Verdict::Won), (false, Verdict::Lost)] {
            let mut repair = get.repair(&get.stale(&key()), true);
            assert_eq!((repair.answered(false), repair.verdict()), (Some(2), Verdict::Pending));
            assert_eq!((repair.answered(has_result), repair.verdict()), (None, verdict));
        }
        let mut optional = get.repair(&[1], false);
        assert_eq!((optional.answered(false), optional.verdict()), (None, Verdict::Won));
    }

    #[test]
    fn a_repair_that_fails_waits_for_the_fsync_of_the_own_copy() {
        let (mut get, _) = Get::<Bytes>::start(0, candidates("HHH"), wanted(2, false)).unwrap();
        get.answered(&key(), 0, Digest(0), Some(object(7, 5)));
        get.set_own_copy(OwnCopy::Syncing);
        assert_eq!(get.hedge().as_slice(), [2]);
        get.answered(&key(), 1, Digest(0), Some(Object::default()));
        get.answered(&key(), 2, Digest(0), Some(object(7, 5)));
        let mut repair = get.repair(&get.stale(&key()), true);
        assert_eq!((repair.answered(false), repair.verdict()), (Some(0), Verdict::Pending));
        assert_eq!((repair.answered(true), repair.verdict()), (None, Verdict::Won));
    }

    #[test]
    fn a_failed_replica_is_replaced_until_no_candidate_is_left() {
        let (mut get, asks) = Get::<Bytes>::start(0, candidates("HHHF"), wanted(2, true)).unwrap();
        assert_eq!(asks.as_slice(), [0, 1]);
        assert_eq!(get.failed(1).as_slice(), [2]);
        assert_eq!(get.failed(2).as_slice(), [3]);
        assert_eq!(get.verdict(), Verdict::Pending);
        assert!(get.failed(3).is_empty());
        assert_eq!(get.verdict(), Verdict::Lost);
        let few = Get::<Bytes>::start(0, candidates("Hhh"), wanted(2, true)).err();
        assert_eq!(few, Some(TooFew { reachable: 1, needed: 2 }));
    }

    #[test]
    fn a_damaged_home_node_does_not_count_and_is_repaired_from_a_majority() {
        let (mut get, asks) = Get::<Bytes>::start(0, candidates("HHH"), wanted(2, true)).unwrap();
        assert_eq!(asks.as_slice(), [0, 1]);
        assert_eq!(get.damaged(0).as_slice(), [2]);
        get.answered(&key(), 1, Digest(0), Some(object(7, 5)));
        assert_eq!((get.verdict(), get.answers()), (Verdict::Pending, 1));
        get.answered(&key(), 2, Digest(0), Some(object(7, 5)));
        assert_eq!((get.verdict(), get.stale(&key()).as_slice()), (Verdict::Won, &[0][..]));
        // A single other copy may lack a write that the damaged replica had acknowledged.
        let (mut one, _) = Get::<Bytes>::start(0, candidates("HHH"), wanted(1, true)).unwrap();
        assert_eq!(one.damaged(0).as_slice(), [1]);
        one.answered(&key(), 1, Digest(0), Some(object(7, 5)));
        assert_eq!((one.verdict(), one.stale(&key()).len()), (Verdict::Won, 0));
    }

    #[test]
    fn a_strict_quorum_asks_only_home_nodes() {
        let (mut get, asks) = Get::<Bytes>::start(0, candidates("HhHF"), wanted(2, false)).unwrap();
        assert_eq!(asks.as_slice(), [0, 2]);
        assert!(get.failed(2).is_empty());
        assert_eq!(get.verdict(), Verdict::Lost);
    }

    #[test]
    fn a_coordinating_fallback_node_counts_only_if_too_few_home_nodes_are_up() {
        let (_, asks) = Get::<Bytes>::start(3, candidates("HHHF"), wanted(2, true)).unwrap();
        assert_eq!(asks.as_slice(), [0, 1]);
        let (_, asks) = Get::<Bytes>::start(3, candidates("hHHF"), wanted(2, true)).unwrap();
        assert_eq!(asks.as_slice(), [1, 2], "fallback nodes lack the writes from before the failure");
        let (_, asks) = Get::<Bytes>::start(3, candidates("hhHF"), wanted(2, true)).unwrap();
        assert_eq!(asks.as_slice(), [3, 2]);
    }

    #[test]
    fn the_fastest_home_nodes_come_first_and_fallback_nodes_stay_last() {
        let mut list = candidates("HHHFF");
        let nodes = |list: &Candidates| list.iter().map(|candidate| candidate.node).collect::<Vec<_>>();
        quickest_first(&mut list, 2, |node| [9000, 3000, 0, 0, 9][usize::from(node)], |_| false);
        assert_eq!(nodes(&list), [1, 2, 0, 3, 4]);
        let (_, asks) = Get::<Bytes>::start(2, list, wanted(2, true)).unwrap();
        assert_eq!(asks.as_slice(), [2, 1], "the local copy comes first");
        let mut equals = candidates("HHHFF");
        quickest_first(&mut equals, 4, |node| u32::from(node) * 100, |node| node > 1);
        assert_eq!(nodes(&equals), [2, 0, 1, 3, 4], "a node that gets a frame anyway is preferred");
    }

    #[test]
    fn a_read_is_hedged_to_a_home_node_and_the_slow_response_still_counts() {
        let (mut get, asks) = Get::<Bytes>::start(0, candidates("HHHF"), wanted(2, true)).unwrap();
        assert_eq!(asks.as_slice(), [0, 1]);
        get.answered(&key(), 0, Digest(0), None);
        assert!(get.can_hedge());
        assert_eq!(get.hedge().as_slice(), [2]);
        assert!(!get.can_hedge() && get.hedge().is_empty(), "fallback nodes lack the data of the home nodes");
        get.answered(&key(), 1, Digest(0), None);
        assert_eq!(get.verdict(), Verdict::Won);
        // The hedged request replaces a replica that fails later.
        let (mut get, _) = Get::<Bytes>::start(0, candidates("HHHF"), wanted(2, true)).unwrap();
        get.answered(&key(), 0, Digest(0), None);
        get.hedge();
        assert!(get.failed(1).is_empty());
        assert_eq!(get.verdict(), Verdict::Pending);
        get.answered(&key(), 2, Digest(0), None);
        assert_eq!((get.verdict(), get.can_hedge()), (Verdict::Won, false));
    }

    #[test]
    fn a_collected_sibling_from_a_fallback_node_is_dropped_once_a_home_node_responds() {
        let settled = Wanted { gc_watermark: Hlc(10), ..wanted(2, true) };
        let (old, new) = (object(7, 10), object(8, 11));
        // The fallback node responds first. Its copy is the result until a home node that has collected the sibling
        // responds.
        let (mut get, asks) = Get::<Bytes>::start(0, candidates("hHhF"), settled).unwrap();
        assert_eq!(asks.as_slice(), [1, 3]);
        get.answered(&key(), 3, Digest(0), Some(old.clone()));
        assert_eq!((get.merged(), get.has_fallback_copies()), (&old, true));
        get.answered(&key(), 1, Digest(0), Some(Object::default()));
        assert!(get.merged().siblings.is_empty());
        // The home node responds first. A sibling is kept if it is not causally stable, or if the home node has it too.
        for (copy, held, shown) in [(&old, &Object::default(), 0), (&new, &Object::default(), 1), (&old, &old, 1)] {
            let (mut get, _) = Get::<Bytes>::start(0, candidates("hHhF"), settled).unwrap();
            get.answered(&key(), 1, Digest(0), Some(held.clone()));
            get.answered(&key(), 3, Digest(0), Some(copy.clone()));
            assert_eq!(get.merged().siblings.len(), shown);
        }
    }

    proptest! {
        #[test]
        fn no_node_is_asked_twice_and_r_responses_reach_the_quorum(
            ups in proptest::collection::vec(any::<bool>(), 5),
            r in 1u8..=3,
            sloppy in any::<bool>(),
            oks in proptest::collection::vec(any::<bool>(), 10),
            hedges in proptest::collection::vec(any::<bool>(), 10),
            merged in any::<bool>(),
        ) {
            let spec: String =
                ups.iter().zip("hhhff".chars()).map(|(up, c)| if *up { c.to_ascii_uppercase() } else { c }).collect();
            let Ok((mut get, asks)) = Get::<Bytes>::start(0, candidates(&spec), wanted(r, sloppy)) else { return Ok(()) };
            let mut open: Vec<u16> = asks.to_vec();
            let mut ever = open.clone();
            let (mut answered, mut oks, mut hedges) = (0, oks.into_iter(), hedges.into_iter());
            while let Some(node) = open.pop() {
                prop_assert_eq!(get.verdict(), Verdict::Pending);
                if hedges.next().unwrap_or(false) {
                    for next in get.hedge() {
                        prop_assert!(!ever.contains(&next) && ups[usize::from(next)] && next < 3);
                        ever.push(next);
                        open.insert(0, next);
                    }
                }
                if oks.next().unwrap_or(true) {
                    answered += 1;
                    if merged { get.answered(&key(), node, Digest(0), None) } else { get.counted(node) }
                } else {
                    for next in get.failed(node) {
                        prop_assert!(!ever.contains(&next) && ups[usize::from(next)]);
                        prop_assert!(sloppy || next < 3);
                        ever.push(next);
                        open.push(next);
                    }
                }
                if get.verdict() != Verdict::Pending {
                    break;
                }
            }
            prop_assert_eq!(get.verdict(), if answered >= r { Verdict::Won } else { Verdict::Lost });
        }
    }
}
