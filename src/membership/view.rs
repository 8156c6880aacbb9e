//! The view: an immutable snapshot of the cluster as this node sees it.
//!
//! # Invariants
//! - [`View::nodes`] is sorted by id and includes `me`, and the rings' indexes refer to it. Not every node has a place
//!   in a ring: a joining node waits for one, and a leaving node may still be handing over its data.
//! - A node's index is valid only in the view that it came from, because a join or a removal shifts the others. Anything
//!   that does not keep that view must name the node by its [`NodeTag`].
//! - A view never changes, except for the [`Health`] of its nodes.

use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::key::{DATABASES, Partition, Partitions, StorageKey};
use crate::domain::policy::Policy;
use crate::domain::ring::Ring;
use crate::domain::ring_config::regions::DatabaseKind;
use crate::domain::ring_config::{Configuration, MemberList, Phase};
use crate::dynamo::gossip::state::{ClusterState, Member, address};
use crate::dynamo::gossip::swaps::Places;
use crate::dynamo::message::control::{Announced, JoinRequest};
use crate::dynamo::snapshot::Coverage;
use crate::dynamo::standing::Standing;
use crate::membership::health::Health;
use crate::peer::link::Link;
use std::sync::Arc;

/// One policy for each database.
pub type Policies = [Policy; DATABASES as usize];

/// The cluster as one node sees it.
pub struct View {
    /// The index of this node in `nodes`.
    pub me: usize,
    /// The members, sorted by id.
    pub nodes: Vec<Node>,
    /// The ring that serves reads. Not all of `nodes` have a place in it.
    pub ring: Arc<Ring>,
    /// The other ring during a ring change. Writes go to the home nodes of both.
    pub other: Option<Placement>,
    /// The phase of the ring change.
    pub phase: Phase,
    /// The version of the ring configuration. It is 0 until the first membership change in a cluster with data.
    pub version: u64,
    /// The configuration from which the rings are computed.
    pub configuration: Arc<Configuration>,
    /// How many partitions the cluster was founded with.
    pub founded: Partitions,
    /// Rises with every change of the members; 0 while the node is in no cluster.
    pub epoch: u64,
    /// Identifies the membership that watermarks refer to ([`crate::dynamo::stability`]); 0 while the node is in no
    /// cluster.
    pub membership_fingerprint: u64,
    /// The same without the incarnations.
    pub ring_fingerprint: u64,
    /// The mapping from database indexes to stored databases.
    pub places: Places,
    /// The effective policy of each stored database in `ring`, capped by the number of nodes in that ring.
    pub policies: Policies,
    /// The policies as configured, without that cap.
    pub configured: Policies,
    /// The stored databases that have `READS leased` in either ring: bit 0 is database 0.
    pub leased_databases: u16,
    pub cluster_name: String,
    /// The cluster's id; 0 while the node is in none.
    pub cluster_id: u64,
}

/// A ring and the policies that go with it.
#[derive(Clone)]
pub struct Placement {
    /// The ring, with as many partitions as the ring that serves reads.
    pub ring: Arc<Ring>,
    /// The policies in force, capped by the number of members that have a place in it.
    pub policies: Policies,
}

/// One member.
pub struct Node {
    pub id: NodeId,
    /// The node's incarnation, which increases with each start.
    pub incarnation: u64,
    /// The first 64 bits of the node's id.
    pub tag: NodeTag,
    /// The host name or address under which others reach the node.
    pub host: String,
    pub port: u16,
    pub cluster_port: u16,
    /// The address that is announced to cluster clients.
    pub announced: Announced,
    /// The node's zone, or empty if it has none.
    pub zone: String,
    /// The node's region, or empty if it has none.
    pub region: String,
    /// Whether the node is in another region than the local node.
    pub is_distant: bool,
    /// The node's share of the partitions, relative to the others'.
    pub weight: u32,
    /// Whether the node was declared dead, and only its place in the ring is left. It counts as unreachable, even if a
    /// process responds at its address.
    pub is_dead: bool,
    /// The link to the node, or `None` for the local node.
    pub link: Option<Arc<Link>>,
    /// Whether the node can be reached.
    pub health: Arc<Health>,
}

impl Node {
    /// The node's health. The local node is always serving, and one that was declared dead is lost.
    #[inline]
    pub fn standing(&self) -> Standing {
        match self.link {
            _ if self.is_dead => Standing::Lost,
            Some(_) => self.health.standing(),
            None => Standing::Serving,
        }
    }

    /// Whether requests can be sent to this node. It is a cheaper test for a standing below [`Standing::Unreachable`].
    pub fn is_reachable(&self) -> bool {
        self.link.is_none() || self.health.is_reachable()
    }

    /// Whether the node responds to [heartbeats](super::contact), or is the local node.
    pub fn responds(&self) -> bool {
        self.link.is_none() || self.health.responds()
    }

    /// Whether the node has said that it is about to stop.
    pub fn is_leaving(&self) -> bool {
        self.health.has_left(self.incarnation)
    }

    /// Whether the node keeps up, and neither gossip nor the node itself says that this is about to change.
    pub fn is_in_service(&self) -> bool {
        self.standing().keeps_up() && !self.health.is_suspected() && !self.is_leaving()
    }

    /// The port where cluster clients find the node.
    pub fn announced_port(&self) -> u16 {
        if self.announced.port == 0 { self.port } else { self.announced.port }
    }

    /// The node's bus address, as `host:cluster_port`.
    pub fn address(&self) -> String {
        address(&self.host, self.cluster_port)
    }

    /// The address at which clients reach the node.
    pub fn client_address(&self) -> String {
        address(&self.host, self.port)
    }
}

impl View {
    /// The view of a node that has not joined a cluster yet, and so contains only that node.
    pub fn alone(me: &JoinRequest, partitions: Partitions, policies: &Policies) -> View {
        let mut state = ClusterState::found(&me.cluster_name, 0, partitions, policies, me.id.tag());
        state.members.insert(me.id, Member::new(me, 1));
        let view = Rings::of(&state, None).and_then(|rings| View::of(&state, me.id, &rings, |_| None));
        View { epoch: 0, membership_fingerprint: 0, ring_fingerprint: 0, ..view.expect("the node is a member") }
    }

    /// Builds the view of node `me` from `state` and its `rings`. Returns `None` if `me` is not a member. `way` returns
    /// the link and health of each other node.
    pub(super) fn of(
        state: &ClusterState,
        me: NodeId,
        rings: &Rings,
        way: impl Fn(&NodeId) -> Option<(Arc<Link>, Arc<Health>)>,
    ) -> Option<View> {
        let members = rings.nodes.iter().filter_map(|id| state.members.get(id));
        let mut nodes: Vec<Node> =
            members.map(|member| node(member, !state.is_present(member), way(&member.id))).collect();
        for node in &mut nodes {
            // For a node in the ring, the zone and weight of its position override those that it was started with.
            let target = rings.configuration.target().position_of(&node.id);
            if let Some(position) = target.or_else(|| rings.configuration.position_of(&node.id)) {
                (node.zone, node.weight) = (position.zone.clone(), position.weight);
            }
            let mut lists = [&rings.configuration.ring].into_iter().chain(&rings.configuration.other);
            node.region = lists.find_map(|list| list.regions.of(&node.zone)).unwrap_or_default().to_owned();
        }
        let me = nodes.iter().position(|node| node.id == me && !node.is_dead)?;
        let own_region = nodes[me].region.clone();
        nodes.iter_mut().for_each(|node| node.is_distant = node.region != own_region);
        let configured: Policies = std::array::from_fn(|index| state.policy(index as u8));
        let policies = |list: &MemberList, ring: &Ring| -> Policies {
            std::array::from_fn(|index| list.quorums[index].put_into(configured[index]).capped(ring.width()))
        };
        let configuration = &rings.configuration;
        let other = configuration.other.as_ref().zip(rings.other.as_ref());
        let quorums =
            [&configuration.ring].into_iter().chain(&configuration.other).flat_map(|list| (0..).zip(list.quorums));
        Some(View {
            leased_databases: quorums.fold(0, |mask, (index, own)| mask | u16::from(own.leases_reads) << index),
            me,
            ring: rings.read.clone(),
            other: other.map(|(list, ring)| Placement { ring: ring.clone(), policies: policies(list, ring) }),
            phase: configuration.phase,
            version: configuration.version,
            configuration: configuration.clone(),
            founded: rings.founded,
            epoch: state.epoch(),
            membership_fingerprint: state.membership_fingerprint(),
            ring_fingerprint: state.ring_fingerprint(),
            places: state.swaps.places(),
            policies: policies(&configuration.ring, &rings.read),
            configured,
            cluster_name: state.cluster_name.clone(),
            cluster_id: state.cluster_id,
            nodes,
        })
    }

    /// Whether a node has a place in either ring. A node without one runs no requests and accepts no copies.
    pub fn is_in_ring(&self, node: usize) -> bool {
        let rings = [Some(&self.ring), self.other.as_ref().map(|other| &other.ring)];
        rings.into_iter().flatten().any(|ring| is_in(ring, node))
    }

    /// Whether reads may go to a member.
    pub(super) fn is_read_from(&self, node: usize) -> bool {
        is_in(&self.ring, node)
    }

    /// Whether the operator has named regions.
    pub fn has_regions(&self) -> bool {
        !self.configuration.ring.regions.is_empty()
    }

    /// The effective policy of a stored database in the ring that serves reads.
    #[inline]
    pub fn policy(&self, database: u8) -> Policy {
        self.policies[usize::from(database)]
    }

    #[inline]
    pub fn policy_of(&self, key: &StorageKey) -> Policy {
        self.policy(key.database())
    }

    #[inline]
    pub fn partition_of(&self, key: &StorageKey) -> Partition {
        self.ring.partitions().of(key.token())
    }

    /// A key's home nodes in the ring that serves reads, in the order of its preference list.
    pub fn read_homes(&self, key: &StorageKey) -> &[u16] {
        self.read_homes_in(self.partition_of(key), key.database())
    }

    /// The home nodes of a partition's keys in one database, in the ring that serves reads.
    pub fn read_homes_in(&self, partition: Partition, database: u8) -> &[u16] {
        self.ring.homes(partition, self.policy(database).n.into())
    }

    /// The kind of a stored database in the ring that serves reads.
    pub fn kind(&self, database: u8) -> Option<DatabaseKind> {
        let at = usize::from(database);
        DatabaseKind::of(self.configuration.ring.quorums[at], self.configured[at]).filter(|_| self.has_regions())
    }

    /// Whether each region has its own quorums under this policy.
    #[inline]
    pub fn is_regional(&self, policy: Policy) -> bool {
        policy.within_region().is_some() && self.has_regions()
    }

    /// Whether a node is in another region than this one.
    pub fn is_distant(&self, node: u16) -> bool {
        self.node(node).is_distant
    }

    /// Whether the nodes that `has_copy` accepts are enough for the keys of a database in one partition.
    pub fn covers(
        &self,
        coverage: Coverage,
        (database, partition): (u8, Partition),
        has_copy: impl Fn(u16) -> bool,
    ) -> bool {
        let (policy, quorums) = (self.policy(database), self.configuration.ring.quorums[usize::from(database)]);
        let voters = policy.within_region().filter(|_| quorums.is_local()).map(|within| usize::from(within.n));
        let region = |node: u16| self.node(node).region.as_str();
        coverage.is_met(self.read_homes_in(partition, database), voters, region, has_copy)
    }

    /// Whether `nodes` are enough for every key.
    pub fn covers_all_keys(&self, coverage: Coverage, nodes: &[u16]) -> bool {
        let mut databases = Vec::from_iter(0..DATABASES);
        databases.dedup_by_key(|database| self.configuration.ring.quorums[usize::from(*database)]);
        (0..self.ring.partitions().count()).map(|number| Partition(number as u16)).all(|partition| {
            databases.iter().all(|database| self.covers(coverage, (*database, partition), |node| nodes.contains(&node)))
        })
    }

    pub fn own(&self) -> &Node {
        &self.nodes[self.me]
    }

    #[inline]
    pub fn node(&self, index: u16) -> &Node {
        &self.nodes[usize::from(index)]
    }

    pub fn node_of(&self, id: &NodeId) -> Option<&Node> {
        self.index_of(id).map(|at| &self.nodes[at])
    }

    pub fn node_of_tag(&self, tag: NodeTag) -> Option<&Node> {
        self.index_of_tag(tag).map(|at| &self.nodes[at])
    }

    pub fn index_of(&self, id: &NodeId) -> Option<usize> {
        self.nodes.binary_search_by(|node| node.id.cmp(id)).ok()
    }

    pub fn index_of_tag(&self, tag: NodeTag) -> Option<usize> {
        self.nodes.binary_search_by(|node| node.tag.cmp(&tag)).ok()
    }
}

/// Whether a node is in a ring. Checking one preference list is enough, because each contains all of the ring's nodes.
fn is_in(ring: &Ring, node: usize) -> bool {
    ring.preference(Partition(0)).iter().any(|member| usize::from(*member) == node)
}

/// The rings of a configuration, computed once.
pub(super) struct Rings {
    configuration: Arc<Configuration>,
    founded: Partitions,
    /// All members, and the dead nodes that still have a place, sorted by id.
    nodes: Vec<NodeId>,
    /// The ring that serves reads.
    pub(super) read: Arc<Ring>,
    other: Option<Arc<Ring>>,
}

impl Rings {
    /// Computes the rings of a cluster state. That is slow with hundreds of nodes, so the rings in `known` are reused
    /// if their inputs are unchanged. Returns `None` if the state's number of partitions is invalid.
    pub(super) fn of(state: &ClusterState, known: Option<Rings>) -> Option<Rings> {
        let configuration = state.configuration();
        let mut nodes = configuration.in_ring();
        nodes.extend(state.present().map(|member| member.id));
        let nodes: Vec<NodeId> = nodes.into_iter().collect();
        let founded = state.founded()?;
        let lists = || [Some(&configuration.ring), configuration.other.as_ref()].into_iter().flatten();
        let finest = lists().map(|list| list.partitions(founded)).max_by_key(|partitions| partitions.count())?;
        let known = known.filter(|known| (&known.nodes, known.founded) == (&nodes, founded));
        let ring = |list: &MemberList| {
            let kept = known.as_ref().and_then(|known| known.ring_of(list)).filter(|ring| ring.partitions() == finest);
            kept.cloned().unwrap_or_else(|| Arc::new(list.ring(founded, &nodes).refined(finest)))
        };
        let (read, other) = (ring(&configuration.ring), configuration.other.as_ref().map(ring));
        Some(Rings { configuration: Arc::new(configuration), founded, nodes, read, other })
    }

    /// The ring that has already been computed for a list's positions, if any.
    fn ring_of(&self, list: &MemberList) -> Option<&Arc<Ring>> {
        let other = self.configuration.other.as_ref().zip(self.other.as_ref());
        let mut rings = [(&self.configuration.ring, &self.read)].into_iter().chain(other);
        let is_same = |known: &MemberList| {
            (&known.positions, &known.splits, known.is_even) == (&list.positions, &list.splits, list.is_even)
                && known.regions == list.regions
        };
        rings.find(|(known, _)| is_same(known)).map(|(_, ring)| ring)
    }

    /// The rings as they would be after the vote to switch, for [`Mutation::ReadOnceCopied`](crate::domain::fault_injection::Mutation).
    pub(super) fn switched(&self) -> Option<Rings> {
        let mut configuration = Configuration::clone(&self.configuration);
        std::mem::swap(&mut configuration.ring, configuration.other.as_mut()?);
        configuration.phase = Phase::Switched;
        let (founded, nodes) = (self.founded, self.nodes.clone());
        let (read, other) = (self.other.clone()?, Some(self.read.clone()));
        Some(Rings { configuration: Arc::new(configuration), founded, nodes, read, other })
    }
}

fn node(member: &Member, is_dead: bool, way: Option<(Arc<Link>, Arc<Health>)>) -> Node {
    let (link, health) = way.map_or_else(|| (None, Arc::default()), |(link, health)| (Some(link), health));
    Node {
        id: member.id,
        incarnation: member.start_number,
        tag: member.id.tag(),
        host: member.host.clone(),
        port: member.port,
        cluster_port: member.cluster_port,
        announced: member.announced.clone(),
        zone: member.zone.clone(),
        weight: member.weight,
        region: String::new(),
        is_distant: false,
        is_dead,
        link,
        health,
    }
}

#[cfg(test)]
impl View {
    /// The first node's view of five nodes with N=3. It has no links, so all nodes count as reachable.
    pub(crate) fn five() -> View {
        let alone = |n: u8| {
            let (cluster_name, host) = (String::new(), String::new());
            let me = JoinRequest { cluster_name, host, port: 0, cluster_port: 0, ..JoinRequest::of_node(n) };
            View::alone(&me, Partitions::new(16).unwrap(), &[Policy::default(); 16])
        };
        let mut list = alone(1).configuration.ring.clone();
        list.positions = (1..=5).flat_map(|n| alone(n).configuration.ring.positions.clone()).collect();
        let nodes = (1..=5).flat_map(|n| alone(n).nodes).collect();
        View { nodes, epoch: 1, membership_fingerprint: 1, ring_fingerprint: 1, cluster_id: 1, ..alone(1) }
            .with_list(list)
    }

    /// This view with the ring and the quorums of another list.
    pub(crate) fn with_list(self, list: MemberList) -> View {
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let (ring, policies) =
            (list.ring(self.founded, &ids), list.quorums.map(|sizes| sizes.put_into(Policy::default())));
        View {
            ring: Arc::new(ring),
            policies,
            configured: policies,
            configuration: Arc::new(Configuration::first(list)),
            ..self
        }
    }

    /// The view of node `me` with N=5, if nodes 0 to 2 are in the region `a`, and nodes 3 and 4 in `b`.
    pub(crate) fn two_regions(kind: DatabaseKind, me: usize) -> View {
        use crate::domain::ring_config::Quorums;
        let (mut view, regions) = (View { me, ..View::five() }, ["a", "a", "a", "b", "b"]);
        let (mut list, quorum) = (view.configuration.ring.clone(), if kind == DatabaseKind::Exact { 3 } else { 2 });
        list.regions.0 = vec!["a".to_owned(), "b".to_owned()];
        list.quorums.fill(Quorums { kind: Some(kind), ..Quorums::new(5, quorum, quorum) });
        for ((node, position), region) in view.nodes.iter_mut().zip(&mut list.positions).zip(regions) {
            (position.zone, node.zone, node.region) = (region.to_owned(), region.to_owned(), region.to_owned());
            node.is_distant = region != regions[me];
        }
        view.with_list(list)
    }

    /// This view during a ring change in which writes also go to the ring of `other`.
    pub(crate) fn changing_to(mut self, other: &View, phase: Phase) -> View {
        let configuration = Arc::make_mut(&mut self.configuration);
        (configuration.other, configuration.phase) = (Some(other.configuration.ring.clone()), phase);
        View { phase, other: Some(Placement { ring: other.ring.clone(), policies: other.policies }), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::ring_config::desired_state::RequestedPosition;
    use crate::dynamo::gossip::state::tests::state_of;
    use std::collections::BTreeSet;

    #[test]
    fn a_ring_change_computes_only_one_new_ring() {
        let mut state = state_of(&[1, 2, 3, 4]);
        state.fix_configuration();
        let rings = Rings::of(&state, None).unwrap();
        let before = rings.read.clone();
        state.desired_state.place(NodeId([1; 20]), RequestedPosition::Own { zone: String::new(), weight: 3 });
        let mut known = state.configuration();
        known.other = Some(known.ring.with(&state.desired_state, &BTreeSet::new(), None));
        known.phase = Phase::Transfer;
        state.configuration = Some(known.clone());
        let rings = Rings::of(&state, Some(rings)).unwrap();
        let after = rings.other.clone().unwrap();
        assert!(Arc::ptr_eq(&rings.read, &before) && *after != *before);
        std::mem::swap(&mut known.ring, known.other.as_mut().unwrap());
        known.phase = Phase::Switched;
        state.configuration = Some(known.clone());
        let rings = Rings::of(&state, Some(rings)).unwrap();
        assert!(Arc::ptr_eq(&rings.read, &after) && Arc::ptr_eq(rings.other.as_ref().unwrap(), &before));
        (known.phase, known.other) = (Phase::Stable, None);
        state.configuration = Some(known);
        let rings = Rings::of(&state, Some(rings)).unwrap();
        assert!(Arc::ptr_eq(&rings.read, &after) && rings.other.is_none());
    }
}
