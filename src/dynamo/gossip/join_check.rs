//! Admission control: checks a node's request to join or rejoin the cluster against the member list (Dynamo paper
//! §4.8.1).
//!
//! # Contract
//! [`ClusterState::admit`] either records the requesting node as a current member, with the details that it reports, or
//! returns a [`Refusal`] and changes nothing. Requests are idempotent.
//!
//! # Reasons for a refusal
//! - The cluster name or id differs.
//! - The first 64 bits of the node's id equal those of another node. These bits identify the node in every version of
//!   an object.
//! - An unknown node uses the address of a current member.
//! - The cluster holds data, and the new node does not request a ring position.
//! - The node was removed from the cluster.
//! - The node's data directory is older than an incarnation that the cluster has already seen.
//! - The cluster has regions, and the new node's zone is in none of them.
//! - A value is out of range.
//!
//! An existing member may report any address, even one that is recorded for another member. Two restarted nodes may
//! have swapped addresses, and each would otherwise wait for the other.

use crate::domain::causality::NodeId;
use crate::domain::ring_config::desired_state::{RequestedChange, RequestedPosition};
use crate::dynamo::gossip::state::{ClusterState, IDS_MAX, MEMBERS_MAX, Member};
use crate::dynamo::message::control::{JoinRequest, PlaceRequest, Refusal};

/// A request that was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admitted {
    /// The node became a member.
    New,
    /// The node was already a member, and its entry was updated.
    Updated,
    /// The node was already a member, and its entry was up to date.
    Unchanged,
}

impl ClusterState {
    /// Whether the requesting node is not yet a member. If so, the caller must find out whether the cluster holds data.
    pub fn is_stranger(&self, request: &JoinRequest) -> bool {
        !self.members.contains_key(&request.id)
    }

    /// Admits a new node, or records that a member has returned. `holds_data` is true if any member holds data.
    pub fn admit(&mut self, request: &JoinRequest, holds_data: bool) -> Result<Admitted, Refusal> {
        // Once votes assign ring positions, a node cannot get one just by joining.
        self.enter(request, holds_data || self.configuration.is_some())
    }

    fn enter(&mut self, request: &JoinRequest, rejects_new_nodes: bool) -> Result<Admitted, Refusal> {
        if request.cluster_name != self.cluster_name {
            let (ours, theirs) = (self.cluster_name.clone(), request.cluster_name.clone());
            return Err(Refusal::OtherName { ours, theirs });
        }
        if let Some(theirs) = request.cluster_id.filter(|theirs| *theirs != self.cluster_id) {
            return Err(Refusal::OtherCluster { ours: self.cluster_id, theirs });
        }
        self.check_unique(request)?;
        let entry = self.entry(request);
        entry.check().map_err(|what| Refusal::Malformed(what.to_owned()))?;
        let admitted = match self.members.get(&request.id) {
            None if self.pruned.contains_key(&request.id) => return Err(Refusal::WasToldToLeave(request.id)),
            None if rejects_new_nodes => return Err(Refusal::HoldsData),
            None if self.members.len() >= MEMBERS_MAX => {
                return Err(Refusal::Malformed(format!("a cluster can have at most {MEMBERS_MAX} nodes")));
            }
            None if self.ids().count() >= IDS_MAX => {
                return Err(Refusal::Malformed(format!("at most {IDS_MAX} nodes can ever join a cluster")));
            }
            None => {
                self.desired_state.regions.wanted.check_zone(&request.zone).map_err(Refusal::Impossible)?;
                Admitted::New
            }
            Some(known) if !self.is_present(known) => return Err(Refusal::WasToldToLeave(known.id)),
            Some(known) if known.start_number > request.start_number => {
                return Err(Refusal::OlderIncarnation { asked: request.start_number, known: known.start_number });
            }
            Some(known) if Member { generation: known.generation, ..entry.clone() } == *known => {
                return Ok(Admitted::Unchanged);
            }
            Some(_) => Admitted::Updated,
        };
        self.members.insert(entry.id, entry);
        self.place_latecomers();
        Ok(admitted)
    }

    /// Admits a node to a cluster that may hold data. It gets its ring position by a vote, and copies its data first.
    pub fn admit_for_place(&mut self, request: &PlaceRequest) -> Result<Admitted, Refusal> {
        let JoinRequest { id, zone, weight, .. } = &request.joiner;
        if let Some(dead) = request.instead_of {
            self.check_replaceable(*id, dead)?;
        }
        let mut state = self.clone();
        state.fix_configuration();
        if let Some(dead) = request.instead_of {
            state.desired_state.place(*id, RequestedPosition::InsteadOf { dead, zone: zone.clone(), weight: *weight });
        }
        let admitted = state.enter(&request.joiner, false)?;
        *self = state;
        Ok(admitted)
    }

    /// Whether a node can take the place of a dead one.
    pub fn check_replaceable(&self, id: NodeId, dead: NodeId) -> Result<(), Refusal> {
        let impossible = |why: String| Err(Refusal::Impossible(why));
        let taken_by = |(other, requested_change): (&NodeId, &RequestedChange<RequestedPosition>)| {
            let takes = matches!(&requested_change.wanted, RequestedPosition::InsteadOf { dead: wanted, .. } if *wanted == dead);
            (takes && *other != id).then_some(*other)
        };
        match self.ids().find(|known| **known == dead) {
            None => impossible(format!("node {dead} cannot be replaced because it is not a member of this cluster")),
            Some(_) if self.configuration().ring.position_of(&id).is_some() => impossible(format!(
                "node {id} already has a position in the ring; only a new node can replace a dead one"
            )),
            Some(_) => match self.desired_state.members.iter().find_map(taken_by) {
                Some(other) => impossible(format!("node {other} is already replacing {dead}")),
                None => Ok(()),
            },
        }
    }

    fn check_unique(&self, request: &JoinRequest) -> Result<(), Refusal> {
        if let Some(other) = self.ids().find(|other| **other != request.id && other.tag() == request.id.tag()) {
            return Err(Refusal::TagTaken(*other));
        }
        if self.ids().any(|id| *id == request.id) { Ok(()) } else { self.check_address(request) }
    }

    /// Refuses an address that another current member uses.
    pub fn check_address(&self, request: &JoinRequest) -> Result<(), Refusal> {
        let is_there = |other: &&Member| {
            let same_place = other.host == request.host && other.cluster_port == request.cluster_port;
            other.id != request.id && same_place && self.is_present(other) && !self.desired_state.is_dead(&other.id)
        };
        match self.members.values().find(is_there) {
            Some(other) => Err(Refusal::AddressTaken { address: other.address(), member: other.id }),
            None => Ok(()),
        }
    }

    /// The member entry that the requesting node would get.
    fn entry(&self, request: &JoinRequest) -> Member {
        let Some(known) = self.members.get(&request.id) else { return Member::new(request, self.next_place()) };
        let renewed = Member::new(request, known.joined);
        Member { generation: known.generation + 1, zone: known.zone.clone(), weight: known.weight, ..renewed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dynamo::gossip::state::MemberState;
    use crate::dynamo::gossip::state::tests::state_of;
    use crate::dynamo::message::control::Announced;

    fn request(n: u8) -> JoinRequest {
        JoinRequest::of_node(n)
    }

    fn refused(request: &JoinRequest, holds_data: bool) -> Refusal {
        let mut state = state_of(&[1, 2]);
        let refusal = state.admit(request, holds_data).unwrap_err();
        assert_eq!(state, state_of(&[1, 2]), "a refusal changes nothing");
        refusal
    }

    #[test]
    fn join_takes_the_next_sequence_number_and_is_idempotent() {
        let mut state = state_of(&[1, 2]);
        assert_eq!(state.admit(&request(3), false), Ok(Admitted::New));
        assert_eq!(state.members[&NodeId([3; 20])].joined, 3);
        let before = state.clone();
        assert_eq!(state.admit(&request(3), true), Ok(Admitted::Unchanged));
        assert_eq!(state, before);
    }

    #[test]
    fn returning_member_is_updated_even_if_the_cluster_holds_data() {
        let mut state = state_of(&[1, 2]);
        let announced = Announced { port: 8000, hostname: "two.example".into() };
        let restarted = JoinRequest { start_number: 2, cluster_id: Some(77), ..request(2) };
        let moved = JoinRequest { host: "elsewhere".into(), weight: 9, announced: announced.clone(), ..restarted };
        let epoch = state.epoch();
        assert_eq!(state.admit(&moved, true), Ok(Admitted::Updated));
        let entry = &state.members[&NodeId([2; 20])];
        assert_eq!((entry.host.as_str(), entry.start_number, entry.generation, entry.joined), ("elsewhere", 2, 2, 2));
        assert_eq!(entry.announced, announced);
        assert_eq!(entry.weight, 1, "the ring stays as it is");
        assert_eq!(state.epoch(), epoch + 1);
    }

    #[test]
    fn new_nodes_are_refused_once_the_cluster_holds_data() {
        assert_eq!(refused(&request(3), true), Refusal::HoldsData);
    }

    #[test]
    fn departed_nodes_do_not_count_toward_the_limit_and_cannot_return() {
        let numbered = |n: usize| {
            let mut joiner = request(3);
            joiner.id.0[..2].copy_from_slice(&(n as u16 + 0x1000).to_be_bytes());
            PlaceRequest { joiner, instead_of: None }
        };
        let mut state = state_of(&[1, 2]);
        for n in 0..=MEMBERS_MAX {
            assert_eq!(state.admit_for_place(&numbered(n)), Ok(Admitted::New));
            state.configuration.as_mut().unwrap().removed.insert(numbered(n).joiner.id);
            if n % 100 == 0 {
                state.prune();
            }
        }
        assert_eq!(ClusterState::decode(&state.encode()).unwrap().members.len(), 2);
        let (first, mut twin) = (numbered(0), numbered(0));
        assert_eq!(state.admit_for_place(&first), Err(Refusal::WasToldToLeave(first.joiner.id)));
        twin.joiner.id.0[19] = 9;
        assert_eq!(state.admit_for_place(&twin), Err(Refusal::TagTaken(first.joiner.id)));
        assert_eq!(state.check_replaceable(NodeId([9; 20]), first.joiner.id), Ok(()));
    }

    #[test]
    fn other_clusters_are_refused() {
        let other = JoinRequest { cluster_name: "city".into(), ..request(3) };
        assert!(matches!(refused(&other, false), Refusal::OtherName { .. }));
        let other = JoinRequest { cluster_id: Some(78), ..request(2) };
        assert_eq!(refused(&other, false), Refusal::OtherCluster { ours: 77, theirs: 78 });
    }

    #[test]
    fn duplicate_tags_and_addresses_are_refused() {
        let mut twin = request(3);
        twin.id.0[..8].copy_from_slice(&[1; 8]);
        assert_eq!(refused(&twin, false), Refusal::TagTaken(NodeId([1; 20])));
        let squatter = JoinRequest { host: "node-1".into(), ..request(3) };
        assert!(matches!(refused(&squatter, false), Refusal::AddressTaken { .. }));
        let mut state = state_of(&[1, 2]);
        let entry = state.members.get_mut(&NodeId([1; 20])).unwrap();
        (entry.state, entry.left) = (MemberState::Left, Some(3));
        assert_eq!(state.admit(&request(1), false), Err(Refusal::WasToldToLeave(NodeId([1; 20]))));
        assert_eq!(state.admit(&squatter, false), Ok(Admitted::New), "a former member's address can be reused");
    }

    /// This can happen when all machines restart and are assigned addresses in a different order.
    #[test]
    fn restarted_members_may_swap_addresses() {
        let mut state = state_of(&[1, 2]);
        let back = |n: u8, host: &str| JoinRequest { host: host.into(), start_number: 2, ..request(n) };
        assert_eq!(state.admit(&back(1, "node-2"), true), Ok(Admitted::Updated));
        assert_eq!(state.admit(&back(2, "node-1"), true), Ok(Admitted::Updated));
        let hosts: Vec<&str> = state.members.values().map(|member| member.host.as_str()).collect();
        assert_eq!(hosts, ["node-2", "node-1"]);
    }

    #[test]
    fn stale_incarnations_and_malformed_requests_are_refused() {
        let old = JoinRequest { start_number: 0, ..request(2) };
        assert_eq!(refused(&old, false), Refusal::OlderIncarnation { asked: 0, known: 1 });
        assert!(matches!(refused(&JoinRequest { weight: 0, ..request(3) }, false), Refusal::Malformed(_)));
        assert!(matches!(refused(&JoinRequest { host: String::new(), ..request(3) }, false), Refusal::Malformed(_)));
    }
}
