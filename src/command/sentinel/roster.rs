//! The roster: the nodes that are Sentinels, and the rule that assigns one of them to each client.
//!
//! # Contract
//! - Sentinels that see the same nodes in service give a client the same answer. This matters because some libraries
//!   move only when a Sentinel announces a switch, and a surviving Sentinel announces one only if it had also assigned
//!   the client to the node that failed.
//! - The assignment uses weighted rendezvous hashing, so a node that fails or returns moves only its own clients.
//! - A node that returns is assigned clients after [`PROBATION`], or at once if no other node is available.

use super::ports::Ports;
use crate::domain::causality::NodeId;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// How long a returning node must be in service before clients are assigned to it, so that a flapping node does not
/// pull clients back and forth.
const PROBATION: Duration = Duration::from_secs(2);

/// Whether clients may be sent to a node. The later variants are preferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    /// The node is unreachable, loading, stopping or cut off.
    Down,
    /// The node has been in service for less than [`PROBATION`].
    Returning,
    /// The node is in service.
    Up,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sentinel {
    pub id: NodeId,
    /// Its announced address or host name.
    pub host: String,
    /// Its share of the clients, relative to the others'.
    pub weight: u32,
    pub ports: Ports,
    /// Its status, as this node sees it.
    pub status: Status,
}

/// All Sentinels, including this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster(pub Vec<Sentinel>);

impl Roster {
    pub fn serving(&self) -> impl Iterator<Item = &Sentinel> {
        self.0.iter().filter(|node| node.status != Status::Down)
    }

    pub fn serves(&self, id: NodeId) -> bool {
        self.serving().any(|node| node.id == id)
    }

    /// The node for a client at this address. All clients without an address get the same node.
    pub fn master(&self, client: Option<IpAddr>, is_tls: bool, prefers_closest: bool) -> Option<&Sentinel> {
        let seed = client.map_or(0, |ip| xxh3_64(ip.to_canonical().to_string().as_bytes()));
        let candidates = self.serving().filter(|node| node.ports.data(is_tls) != 0);
        let score = |node: &Sentinel| {
            (xxh3_64_with_seed(&node.id.0, seed) as f64 / u64::MAX as f64).ln() / f64::from(node.weight)
        };
        let shared_bits =
            |node: &Sentinel| match (client.filter(|_| prefers_closest)?.to_canonical(), node.host.parse().ok()?) {
                (IpAddr::V4(one), IpAddr::V4(other)) => Some((one.to_bits() ^ other.to_bits()).leading_zeros()),
                (IpAddr::V6(one), IpAddr::V6(other)) => Some((one.to_bits() ^ other.to_bits()).leading_zeros()),
                _ => None,
            };
        let rank = |node: &Sentinel| (node.status, shared_bits(node));
        candidates.max_by(|one, other| rank(one).cmp(&rank(other)).then(score(one).total_cmp(&score(other))))
    }
}

/// Remembers when nodes were last out of service. Times are measured from an arbitrary origin.
#[derive(Default)]
pub struct Probation(BTreeMap<NodeId, Duration>);

impl Probation {
    /// Forgets all other nodes, because a node that is out of service itself cannot tell whether they serve.
    pub fn forget_others(&mut self, me: NodeId) {
        self.0.retain(|id, _| *id == me);
    }

    /// Records whether a node is in service now, and returns its status.
    pub fn observe(&mut self, id: NodeId, is_in_service: bool, now: Duration) -> Status {
        self.0.retain(|_, down_at| now < *down_at + PROBATION);
        if !is_in_service {
            self.0.insert(id, now);
            return Status::Down;
        }
        if self.0.contains_key(&id) { Status::Returning } else { Status::Up }
    }
}

#[cfg(test)]
mod tests {
    use super::Status::{Down, Returning, Up};
    use super::*;

    /// A node that is up and has no TLS port.
    fn node(id: u8) -> Sentinel {
        let ports = Ports { incarnation: 1, sentinel: 1, plain: 1, tls: 0 };
        Sentinel { id: NodeId([id; 20]), host: String::new(), weight: 1, ports, status: Up }
    }

    /// The node of each of 250 clients. Only node 0 has a TLS port.
    fn assigned(statuses: [Status; 3], is_tls: bool) -> Vec<Option<u8>> {
        let mut roster = Roster((0..).zip(statuses).map(|(at, status)| Sentinel { status, ..node(at) }).collect());
        roster.0[0].ports.tls = 1;
        (0..250).map(|at| Some(roster.master(Some([10, 0, 0, at].into()), is_tls, false)?.id.0[0])).collect()
    }

    #[test]
    fn clients_can_stay_in_their_subnet_while_its_node_is_up() {
        let mut roster = Roster((0..3).map(|at| Sentinel { host: format!("10.0.{at}.5"), ..node(at) }).collect());
        let at_node_1 = |roster: &Roster, prefers| {
            (0..250)
                .filter(|at| roster.master(Some([10, 0, 1, *at].into()), false, prefers).unwrap().id.0[0] == 1)
                .count()
        };
        assert!(at_node_1(&roster, true) == 250 && at_node_1(&roster, false) < 125);
        roster.0[1].status = Returning;
        assert_eq!(at_node_1(&roster, true), 0);
    }

    #[test]
    fn clients_are_spread_and_only_those_of_a_failed_node_move() {
        let (before, after) = (assigned([Up; 3], false), assigned([Up, Down, Up], false));
        assert!((0..3).all(|node| before.iter().filter(|at| **at == Some(node)).count() > 60));
        assert!(before.iter().zip(&after).all(|(before, after)| (before == after) == (*before != Some(1))));
        assert_eq!(assigned([Up, Returning, Up], false), after);
        assert_eq!(assigned([Down, Returning, Down], false), [Some(1); 250]);
        assert_eq!(assigned([Up; 3], true), [Some(0); 250]);
        assert_eq!(assigned([Down, Up, Up], true), [None; 250]);
    }

    #[test]
    fn clients_are_spread_by_weight() {
        let roster = Roster(vec![node(1), Sentinel { weight: 3, ..node(3) }]);
        let is_light =
            |client: &u32| roster.master(Some(client.to_be_bytes().into()), false, false).unwrap().weight == 1;
        assert!((900..1100).contains(&(0..4000).filter(is_light).count()));
    }

    #[test]
    fn each_failure_restarts_the_probation() {
        let mut probation = Probation::default();
        let statuses = [(0, true), (1, false), (2, true), (3, false), (4, true), (5, true)]
            .map(|(now, serves)| probation.observe(NodeId([1; 20]), serves, Duration::from_secs(now)));
        assert_eq!(statuses, [Up, Down, Returning, Down, Returning, Up]);
    }
}
