//! The replicated cluster state, a state-based CRDT that holds the member list, the database policies, flushes and
//! swaps.
//!
//! # Contract
//! - [`ClusterState::merge`] is idempotent, commutative and associative for states of the same cluster. For member
//!   entries the higher generation wins, and for policies the higher (version, by). Flush vectors merge by maximum, and
//!   database swaps by union. If two nodes change an entry concurrently, both results can have the same number; the
//!   greater content then wins on every node.
//! - [`ClusterState::epoch`] never decreases, and [`ClusterState::digest`] differs whenever the states differ.
//! - The configuration keeps the id of every removed node, so that stale gossip cannot add it again.
//!   [`ClusterState::prune`] discards the rest of its entry.
//! - While the cluster is forming, every current member in the map has a ring position. From the first ring change of a
//!   cluster that holds data, positions come from the [`Configuration`] that the nodes voted for, and the map only says
//!   where to reach each node.

mod encoding;

pub use encoding::StateError;

use super::keep_greater;
use crate::domain::causality::{Hlc, NodeId, NodeTag};
use crate::domain::key::{DATABASES, Partitions};
use crate::domain::object::flush::FlushVectors;
use crate::domain::policy::{Conflict, Policy};
use crate::domain::ring_config::desired_state::{DesiredState, RequestedPosition};
use crate::domain::ring_config::{Configuration, FirstHomes, MemberList, Quorums, RingPosition};
use crate::dynamo::gossip::swaps::{Full, PROMISE_EVERY, Swaps};
use crate::dynamo::message::control::{Announced, JoinRequest, Refusal, Summary};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of entries in the member list. Every node stores the full list (Dynamo paper §6.6).
pub const MEMBERS_MAX: usize = 1000;

/// The maximum number of nodes that have ever joined. Their ids remain in the configuration and in flush vectors, and
/// the whole state has to fit into one message.
pub const IDS_MAX: usize = 10_000;

/// The longest host or zone name in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// The greatest weight of a member.
pub const WEIGHT_MAX: u32 = 1000;

/// Everything all members of a cluster agree on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    /// The `cluster-name`, fixed when the cluster is created.
    pub cluster_name: String,
    /// A random id that is chosen at creation. It distinguishes clusters with the same name.
    pub cluster_id: u64,
    /// The partition count Q at the cluster's creation.
    pub partitions: u32,
    /// The current members, and the former ones that have not been pruned, by id.
    pub members: BTreeMap<NodeId, Member>,
    /// The policy of each database that has one.
    pub policies: BTreeMap<u8, PolicyEntry>,
    /// The flush vector of each database. Encoded separately.
    #[serde(skip)]
    pub flushes: FlushVectors,
    /// The swaps that map indexes to stored databases. Encoded separately.
    #[serde(skip)]
    pub swaps: Swaps,
    /// The ring configuration that the nodes voted for, or `None` while it is derived from `members`. Encoded
    /// separately.
    #[serde(skip)]
    pub configuration: Option<Configuration>,
    /// The requested changes to the configuration, which are empty until one exists. Encoded separately.
    #[serde(skip)]
    pub desired_state: DesiredState,
    /// Whether the ring that is derived from `members` is [even](MemberList::is_even). False wins a merge.
    /// Encoded separately.
    #[serde(skip)]
    pub is_founded_even: bool,
    /// The first homes of each database in the ring that is derived from `members`. The founder chooses them. Encoded
    /// separately.
    #[serde(skip)]
    pub founding_first_homes: [FirstHomes; DATABASES as usize],
    /// The last generation of each pruned entry, which keeps the epoch from falling. Encoded separately.
    #[serde(skip)]
    pub pruned: BTreeMap<NodeId, u64>,
}

/// One entry of the member list. A merge keeps the greater entry, comparing field by field from the generation on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Member {
    /// Increases each time the entry is rewritten.
    pub generation: u64,
    /// Whether the node belongs to the cluster. `Left` wins if the generations are equal.
    pub state: MemberState,
    /// How many times the node had started when it wrote this entry.
    pub start_number: u64,
    pub id: NodeId,
    /// The host name or address under which the others reach it.
    pub host: String,
    pub port: u16,
    pub cluster_port: u16,
    /// The node's zone, or empty if it has none.
    pub zone: String,
    /// The node's share of the partitions, relative to the others'.
    pub weight: u32,
    /// The sequence number of its join among all joins and leaves, starting at 1.
    pub joined: u64,
    /// The sequence number of its leave.
    pub left: Option<u64>,
    /// The details that are announced to cluster clients. Encoded separately.
    #[serde(skip)]
    pub announced: Announced,
}

/// Whether a node belongs to the cluster. This is independent of whether it is reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MemberState {
    /// The node belongs to the cluster.
    Up,
    /// The node was told to leave.
    Left,
}

/// One database's policy and its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyEntry {
    pub policy: Policy,
    /// The HLC at which the policy was set. It is always higher than that of the previous policy.
    pub version: u64,
    /// The node that set it.
    pub by: NodeTag,
}

impl ClusterState {
    /// The state of a cluster that does not have members yet; `policies` go to the databases in order.
    pub fn found(name: &str, cluster_id: u64, partitions: Partitions, policies: &[Policy; 16], by: NodeTag) -> Self {
        let entry = |(index, policy): (usize, &Policy)| (index as u8, PolicyEntry { policy: *policy, version: 1, by });
        ClusterState {
            cluster_name: name.to_owned(),
            cluster_id,
            partitions: partitions.count(),
            members: BTreeMap::new(),
            policies: policies.iter().enumerate().map(entry).collect(),
            flushes: FlushVectors::new(),
            swaps: Swaps::default(),
            configuration: None,
            desired_state: DesiredState::default(),
            is_founded_even: false,
            founding_first_homes: Default::default(),
            pruned: BTreeMap::new(),
        }
    }

    /// Merges `other` into this state, and returns whether anything changed. It refuses the state of another cluster, or
    /// of a part of this one that has split off and voted for its own configuration.
    pub fn merge(&mut self, other: &ClusterState) -> Result<bool, Refusal> {
        if self.cluster_id != other.cluster_id {
            return Err(Refusal::OtherCluster { ours: self.cluster_id, theirs: other.cluster_id });
        }
        let mut changed = self.merge_configuration(other.configuration.as_ref())?;
        changed |= self.merge_members(other);
        changed |= !other.is_founded_even && std::mem::take(&mut self.is_founded_even);
        changed |= keep_greater(&mut self.policies, &other.policies, |new, old| new.order() > old.order());
        for (database, vector) in &other.flushes {
            changed |= self.flushes.entry(*database).or_default().join(vector);
        }
        changed |= self.swaps.join(&other.swaps);
        Ok(changed)
    }

    /// Merges the entries and the requested changes, and returns whether any changed.
    fn merge_members(&mut self, other: &ClusterState) -> bool {
        let before = (self.members.clone(), self.desired_state.clone(), self.pruned.clone());
        keep_greater(&mut self.members, &other.members, Member::gt);
        keep_greater(&mut self.pruned, &other.pruned, u64::gt);
        self.desired_state.join(&other.desired_state);
        self.discard_pruned();
        (&self.members, &self.desired_state, &self.pruned) != (&before.0, &before.1, &before.2)
    }

    /// Discards the entries of the removed nodes that are in neither ring.
    pub fn prune(&mut self) {
        for id in self.departed() {
            self.pruned.entry(id).or_default();
        }
        self.discard_pruned();
    }

    /// Discards the pruned entries that another node has sent again.
    fn discard_pruned(&mut self) {
        for id in self.departed() {
            let Some(generation) = self.pruned.get_mut(&id) else { continue };
            *generation = self.members.remove(&id).map_or(0, |member| member.generation).max(*generation);
            self.desired_state.members.remove(&id);
        }
    }

    /// The removed nodes that are in neither ring.
    fn departed(&self) -> BTreeSet<NodeId> {
        self.configuration.as_ref().map(|known| &known.removed - &known.in_ring()).unwrap_or_default()
    }

    /// The id of every node that has ever joined.
    pub fn ids(&self) -> impl Iterator<Item = &NodeId> {
        self.members.keys().chain(self.pruned.keys())
    }

    /// Adopts `other` if it is a later configuration, and returns whether it did.
    fn merge_configuration(&mut self, other: Option<&Configuration>) -> Result<bool, Refusal> {
        let Some(theirs) = other else { return Ok(false) };
        let order = |configuration: &Configuration| {
            // There can be several first configurations, if different nodes admitted members that not all nodes knew
            // yet.
            (configuration.version, configuration.ring.positions.len(), configuration.digest())
        };
        let is_later = match &self.configuration {
            None => true,
            Some(ours) if ours.version == theirs.version && ours.version > 0 && ours != theirs => {
                return Err(Refusal::Forked(ours.version));
            }
            Some(ours) => order(theirs) > order(ours),
        };
        if is_later {
            self.configuration = Some(theirs.clone());
        }
        Ok(is_later)
    }

    /// Requests a position for each node that joined while the cluster was forming but is missing from its first
    /// configuration.
    pub fn place_latecomers(&mut self) {
        let Some(configuration) = &self.configuration else { return };
        let in_ring = configuration.in_ring();
        let is_late = |member: &&Member| {
            let is_known =
                configuration.removed.contains(&member.id) || self.desired_state.members.contains_key(&member.id);
            member.is_up() && !in_ring.contains(&member.id) && !is_known
        };
        let late: Vec<Member> = self.members.values().filter(is_late).cloned().collect();
        for member in late {
            self.desired_state.place(member.id, RequestedPosition::Own { zone: member.zone, weight: member.weight });
        }
    }

    /// The members that have not left, in ascending order of id.
    pub fn present(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| self.is_present(member))
    }

    pub fn is_present(&self, member: &Member) -> bool {
        let is_removed = |configuration: &Configuration| configuration.removed.contains(&member.id);
        member.is_up() && !self.configuration.as_ref().is_some_and(is_removed)
    }

    /// The voted ring configuration, or the one derived from the member list while the cluster is forming.
    pub fn configuration(&self) -> Configuration {
        self.configuration.clone().unwrap_or_else(|| Configuration::first(self.founding_list()))
    }

    /// The member list once all requested changes have been made.
    pub fn requested_list(&self) -> MemberList {
        let configuration = self.configuration();
        configuration.ring.with(&self.desired_state, &configuration.removed, configuration.other.as_ref())
    }

    /// Freezes the initial configuration. From then on, only a vote can assign a ring position.
    pub fn fix_configuration(&mut self) {
        if self.configuration.is_none() {
            self.configuration = Some(self.configuration());
        }
    }

    fn founding_list(&self) -> MemberList {
        let position = |member: &Member| RingPosition {
            joined: member.joined,
            id: member.id,
            left: member.left,
            node: member.id,
            zone: member.zone.clone(),
            weight: member.weight,
        };
        let mut positions: Vec<RingPosition> = self.members.values().map(position).collect();
        positions.sort_unstable();
        let quorums = std::array::from_fn(|index| Quorums {
            first_homes: self.founding_first_homes[index],
            ..Quorums::of(&self.own_policy(index as u8))
        });
        MemberList {
            positions,
            splits: Vec::new(),
            quorums,
            is_even: self.is_founded_even,
            regions: Default::default(),
        }
    }

    /// How many partitions the cluster was founded with.
    pub fn founded(&self) -> Option<Partitions> {
        Partitions::new(self.partitions)
    }

    /// The sequence number for the next join or leave.
    pub fn next_place(&self) -> u64 {
        self.members.values().map(|m| m.joined.max(m.left.unwrap_or(0))).max().unwrap_or(0) + 1
    }

    /// Sets a database's policy, with a version above the previous one. Does nothing unless `index` is below 16 and the
    /// policy is valid, which the caller should have checked.
    pub fn set_policy(&mut self, index: u8, policy: Policy, now_ms: u64, by: NodeTag) {
        if index < DATABASES && policy.check().is_ok() {
            let above = self.policies.get(&index).map_or(0, |entry| entry.version.saturating_add(1));
            self.policies.insert(index, PolicyEntry { policy, version: above.max(now_ms << 16), by });
        }
    }

    /// A database's policy as set, not capped by the number of members.
    pub fn policy(&self, index: u8) -> Policy {
        let voted = self.configuration.as_ref().and_then(|known| known.ring.quorums.get(usize::from(index)));
        let own = self.own_policy(index);
        voted.map_or(own, |quorums| quorums.put_into(own))
    }

    /// The policy stored in the map. Its N, R and W apply only until a ring configuration exists.
    fn own_policy(&self, index: u8) -> Policy {
        self.policies.get(&index).map_or_else(Policy::default, |entry| entry.policy)
    }

    /// Raises the flush vectors by the given (database, writer, HLC) entries. Ignores unknown nodes and databases.
    pub fn flush(&mut self, entries: impl IntoIterator<Item = (u8, NodeTag, Hlc)>) {
        let known: BTreeSet<NodeTag> = self.ids().map(NodeId::tag).collect();
        for (database, writer, up_to) in entries {
            if database < DATABASES && known.contains(&writer) && up_to > Hlc(0) {
                self.flushes.entry(database).or_default().raise(writer, up_to);
            }
        }
    }

    /// Swaps the databases of two indexes below 16; see [`Swaps::swap`].
    pub fn swap(&mut self, pair: (u8, u8), now_ms: u64, by: NodeTag) -> Result<(), Full> {
        let present: Vec<NodeTag> = self.present().map(Member::tag).collect();
        self.swaps.swap(pair, now_ms, by, present.into_iter())
    }

    /// Compacts the swap log on behalf of `me`; see [`Swaps::compact`].
    pub fn compact_swaps(&mut self, me: NodeTag) {
        let present: Vec<NodeTag> = self.present().map(Member::tag).collect();
        self.swaps.compact(me, present.into_iter(), PROMISE_EVERY);
    }

    /// The sum of all generations and the configuration's version: rises with every change of a member or of the ring.
    pub fn epoch(&self) -> u64 {
        let version = self.configuration.as_ref().map_or(0, |configuration| configuration.version);
        self.members.values().map(|member| &member.generation).chain(self.pruned.values()).sum::<u64>() + version
    }

    /// Hash of the encoding.
    pub fn digest(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.encode())
    }

    /// The cluster id, epoch and digest.
    pub fn summary(&self) -> Summary {
        Summary { cluster_id: self.cluster_id, epoch: self.epoch(), digest: self.digest() }
    }
}

impl Member {
    /// The first entry of a node, whose join has the sequence number `joined`.
    pub fn new(request: &JoinRequest, joined: u64) -> Member {
        Member {
            generation: 1,
            state: MemberState::Up,
            start_number: request.start_number,
            id: request.id,
            host: request.host.clone(),
            port: request.port,
            cluster_port: request.cluster_port,
            zone: request.zone.clone(),
            weight: request.weight,
            joined,
            left: None,
            announced: request.announced.clone(),
        }
    }

    /// Checks that the values that a node reports about itself are in range.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.host.is_empty() || self.host.len() > NAME_BYTES_MAX || self.zone.len() > NAME_BYTES_MAX {
            return Err("a host or zone name is empty or too long");
        }
        if self.announced.hostname.len() > NAME_BYTES_MAX {
            return Err("an announced host name is too long");
        }
        if self.weight == 0 || self.weight > WEIGHT_MAX {
            return Err("a weight is not between 1 and 1000");
        }
        if self.cluster_port == 0 {
            return Err("a cluster-port is zero");
        }
        Ok(())
    }

    /// Whether the entry is `Up`. This ignores removals by vote, which the configuration records.
    fn is_up(&self) -> bool {
        self.state == MemberState::Up
    }

    /// The first 64 bits of its id.
    fn tag(&self) -> NodeTag {
        self.id.tag()
    }

    /// The node's `host:cluster_port` address.
    pub fn address(&self) -> String {
        address(&self.host, self.cluster_port)
    }
}

/// host:port, with brackets around an IPv6 address.
pub fn address(host: &str, port: u16) -> String {
    if host.contains(':') && !host.starts_with('[') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

impl PolicyEntry {
    fn order(&self) -> (u64, NodeTag, [u8; 6]) {
        let Policy { n, r, w, dw, sloppy, conflict } = self.policy;
        (self.version, self.by, [n, r, w, dw, u8::from(sloppy), u8::from(conflict == Conflict::Newest)])
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::encoding::*;
    use super::*;
    use crate::domain::causality::lattice;
    use crate::domain::object::flush::FlushVector;
    use crate::dynamo::gossip::swaps::tests::any_swaps;
    use proptest::prelude::*;

    pub(crate) fn id(n: u8) -> NodeId {
        NodeId([n; 20])
    }

    pub(crate) fn member(n: u8) -> Member {
        Member::new(&JoinRequest::of_node(n), n.into())
    }

    pub(crate) fn state_of(numbers: &[u8]) -> ClusterState {
        let q = Partitions::new(256).unwrap();
        let mut state = ClusterState::found("town", 77, q, &[Policy::default(); 16], NodeTag(1));
        state.members = numbers.iter().map(|n| (NodeId([*n; 20]), member(*n))).collect();
        state
    }

    fn any_state() -> impl Strategy<Value = ClusterState> {
        let members = proptest::collection::btree_map(0u8..4, (1u64..4, 0u8..3, any::<bool>(), 0u16..3), 0..4);
        let policies = proptest::collection::btree_map(0u8..3, (1u64..3, 0u64..2, 1u8..4), 0..3);
        let flushes = proptest::collection::vec((0u8..2, 0u64..3, 1u64..4), 0..4);
        let swaps = prop_oneof![Just(Swaps::default()), any_swaps()];
        (members, policies, flushes, swaps, any::<bool>()).prop_map(|(members, policies, flushes, swaps, is_even)| {
            let mut state = ClusterState { swaps, is_founded_even: is_even, ..state_of(&[]) };
            for (n, (generation, host, gone, port)) in members {
                let announced = Announced { port, hostname: if port == 2 { "h".into() } else { String::new() } };
                let mut member = Member { generation, host: format!("h{host}"), announced, ..member(n) };
                (member.state, member.left) = if gone { (MemberState::Left, Some(9)) } else { (MemberState::Up, None) };
                state.members.insert(member.id, member);
            }
            for (index, (version, by, n)) in policies {
                let policy = Policy { n, r: 1, w: 1, ..Policy::default() };
                state.policies.insert(index, PolicyEntry { policy, version, by: NodeTag(by) });
            }
            for (database, writer, up_to) in flushes {
                state.flushes.entry(database).or_default().raise(NodeTag(writer), Hlc(up_to));
            }
            state
        })
    }

    fn merge(a: &mut ClusterState, b: &ClusterState) -> bool {
        a.merge(b).unwrap()
    }

    proptest! {
        #[test]
        fn merging_is_a_semilattice(a in any_state(), b in any_state(), c in any_state()) {
            let ab = lattice::check(&a, &b, &c, merge);
            prop_assert!(ab.epoch() >= a.epoch().max(b.epoch()));
            prop_assert_eq!(a.digest() == b.digest(), a == b);
        }

        #[test]
        fn state_round_trips_and_truncation_is_detected(a in any_state(), cut in 0usize..200) {
            let bytes = a.encode();
            prop_assert_eq!(ClusterState::decode(&bytes), Ok(a));
            prop_assert!(cut >= bytes.len() || ClusterState::decode(&bytes[..cut]).is_err());
        }

        #[test]
        fn any_bytes_are_refused_without_a_panic(
            format in FORMAT..=EVEN_FORMAT,
            bytes in proptest::collection::vec(any::<u8>(), 0..60),
        ) {
            let mut framed = vec![format];
            framed.extend(bytes);
            if let Ok(state) = ClusterState::decode(&framed) {
                prop_assert!(state.check().is_ok());
            }
        }
    }

    #[test]
    fn a_pruned_entry_stays_pruned_and_its_writes_can_still_be_flushed() {
        let (mut stale, departed) = (state_of(&[1, 2]), member(3));
        stale.fix_configuration();
        stale.members.insert(departed.id, Member { generation: 5, ..departed.clone() });
        stale.desired_state.place(departed.id, RequestedPosition::None);
        let mut state = stale.clone();
        // The second node is dead, but still has its position.
        let removed = [member(2).id, departed.id].into();
        state.configuration = Some(Configuration { removed, ..stale.configuration().successor() });
        let unpruned = state.clone();
        state.prune();
        assert_eq!((state.members.len(), state.desired_state.members.len()), (2, 0));
        assert_eq!((state.epoch(), unpruned.encode()[0]), (unpruned.epoch(), CONFIGURED_FORMAT));
        assert_eq!(lattice::check(&stale, &state, &unpruned, merge), state);
        assert!(!merge(&mut state, &stale));
        state.flush([(0, departed.id.tag(), Hlc(9))]);
        assert_eq!(state.flushes[&0].of(departed.id.tag()), Hlc(9));
        assert_eq!(ClusterState::decode(&state.encode()), Ok(state));
    }

    #[test]
    fn two_clusters_do_not_merge() {
        let (mut ours, mut theirs) = (state_of(&[1]), state_of(&[2]));
        theirs.cluster_id = 78;
        assert_eq!(ours.merge(&theirs), Err(Refusal::OtherCluster { ours: 77, theirs: 78 }));
        assert_eq!(ours, state_of(&[1]));
    }

    #[test]
    fn a_policy_set_later_wins_even_when_the_clock_was_set_back() {
        let mut state = state_of(&[1]);
        let (old, new) = (Policy { n: 5, ..Policy::default() }, Policy { n: 7, ..Policy::default() });
        state.set_policy(2, old, 1000, NodeTag(1));
        let before = state.clone();
        state.set_policy(2, new, 10, NodeTag(1));
        assert_eq!(lattice::join(&before, &state, merge).policy(2), new);
        assert_eq!(lattice::join(&state, &before, merge).policy(2), new);
    }

    #[test]
    fn state_uses_the_oldest_format_until_the_first_flush() {
        let mut state = state_of(&[1, 2]);
        assert_eq!(state.encode()[0], FORMAT);
        let known = member(2).id.tag();
        state.flush([(3, NodeTag(77), Hlc(9)), (16, known, Hlc(9)), (3, known, Hlc(0))]);
        assert_eq!(state, state_of(&[1, 2]), "invalid flush entries are ignored");
        state.flush([(3, known, Hlc(9)), (3, known, Hlc(8))]);
        assert_eq!(state.flushes[&3].of(known), Hlc(9));
        assert_eq!(state.encode()[0], FLUSHED_FORMAT);
        assert_eq!(ClusterState::decode(&state.encode()), Ok(state));
    }

    #[test]
    fn announced_details_default_to_empty_and_round_trip() {
        let mut state = state_of(&[1, 2]);
        let old = ClusterState::decode(&state.encode()).unwrap();
        assert_eq!(old.members[&NodeId([1; 20])].announced, Announced::default());
        let announced = Announced { port: 8001, hostname: "one.example".to_owned() };
        state.members.get_mut(&NodeId([1; 20])).unwrap().announced = announced;
        let bytes = state.encode();
        assert_eq!((bytes[0], ClusterState::decode(&bytes)), (ANNOUNCED_FORMAT, Ok(state.clone())));
        let mut with_unknown_node = state_of(&[2]).encode();
        with_unknown_node[0] = ANNOUNCED_FORMAT;
        with_unknown_node.extend(postcard::to_allocvec(&FlushVectors::new()).unwrap());
        let announcements = BTreeMap::from([(NodeId([9; 20]), Announced { port: 1, hostname: String::new() })]);
        with_unknown_node.extend(postcard::to_allocvec(&announcements).unwrap());
        assert!(matches!(ClusterState::decode(&with_unknown_node), Err(StateError::Contradiction(_))));
    }

    #[test]
    fn only_an_effective_swap_raises_the_format_version() {
        let mut state = state_of(&[1, 2]);
        state.compact_swaps(NodeTag(1));
        state.swap((4, 4), 1, NodeTag(1)).unwrap();
        assert_eq!(state.encode()[0], FORMAT);
        state.swap((4, 5), 1, member(1).id.tag()).unwrap();
        let bytes = state.encode();
        assert_eq!((bytes[0], ClusterState::decode(&bytes)), (SWAPPED_FORMAT, Ok(state.clone())));
        assert_eq!(state.swaps.places().of(4).stored, 5);
        let mut with_trailing_byte = bytes.clone();
        with_trailing_byte.push(0);
        assert_eq!(ClusterState::decode(&with_trailing_byte), Err(StateError::Damaged));
    }

    #[test]
    fn states_that_violate_an_invariant_are_refused() {
        let mut state = state_of(&[1]);
        state.partitions = 100;
        assert!(matches!(ClusterState::decode(&state.encode()), Err(StateError::Contradiction(_))));
        let mut state = state_of(&[1]);
        state.members.insert(NodeId([9; 20]), member(2));
        assert!(matches!(ClusterState::decode(&state.encode()), Err(StateError::Contradiction(_))));
        let mut state = state_of(&[1]);
        state.flushes.insert(0, FlushVector::default());
        assert!(matches!(ClusterState::decode(&state.encode()), Err(StateError::Contradiction(_))));
        assert_eq!(ClusterState::decode(&[]), Err(StateError::Format(None)));
        assert_eq!(ClusterState::decode(&[9, 1]), Err(StateError::Format(Some(9))));
    }
}
