//! The faults that can be injected into a node of a cluster, and how each one is healed.

use crate::harness::cluster::Cluster;
use crate::harness::random::Random;

/// A fault of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The node gets SIGKILL, and is restarted when the fault ends.
    Killed(usize),
    /// The node gets SIGSTOP, and SIGCONT when the fault ends.
    Frozen(usize),
    /// The node is cut off from all others, in both directions.
    Cut(usize),
    /// The node's outgoing traffic to other nodes is dropped, but it still receives theirs.
    Mute(usize),
    /// The node's incoming traffic from other nodes is dropped, but they still receive its own.
    Deaf(usize),
    /// The node's outgoing packets, including those to clients, are delayed and partly lost.
    Rough(usize),
}

/// All kinds.
const KINDS: [fn(usize) -> Fault; 6] =
    [Fault::Killed, Fault::Frozen, Fault::Cut, Fault::Mute, Fault::Deaf, Fault::Rough];

impl Fault {
    /// One fault of each kind, in random order and on random nodes.
    pub fn each(random: &mut Random, nodes: usize) -> Vec<Fault> {
        let mut left = KINDS.to_vec();
        let mut faults = Vec::new();
        while !left.is_empty() {
            let kind = left.swap_remove(random.below(left.len()));
            faults.push(kind(random.below(nodes)));
        }
        faults
    }

    /// Two simultaneous faults on different nodes.
    pub fn pair(random: &mut Random, nodes: usize) -> [Fault; 2] {
        let one = random.below(nodes);
        let other = (one + 1 + random.below(nodes - 1)) % nodes;
        [one, other].map(|node| random.pick(&KINDS)(node))
    }

    fn node(self) -> usize {
        match self {
            Fault::Killed(node) | Fault::Frozen(node) | Fault::Cut(node) => node,
            Fault::Mute(node) | Fault::Deaf(node) | Fault::Rough(node) => node,
        }
    }

    /// Injects the fault.
    pub fn begin(self, cluster: &mut Cluster) {
        let node = self.node();
        let others: Vec<usize> = (0..cluster.nodes.len()).filter(|other| *other != node).collect();
        let network = cluster.network.as_ref().expect("the nodes can be cut apart");
        match self {
            Fault::Killed(node) => cluster.nodes[node].kill9(),
            Fault::Frozen(node) => cluster.nodes[node].freeze(),
            Fault::Cut(node) => network.cut(&[node], &others),
            Fault::Mute(node) => others.iter().for_each(|other| network.cut_one_way(node, *other)),
            Fault::Deaf(node) => others.iter().for_each(|other| network.cut_one_way(*other, node)),
            Fault::Rough(node) => network.make_lossy(node),
        }
    }

    /// Heals the fault. This also reopens links that a concurrent fault has blocked.
    pub fn end(self, cluster: &mut Cluster) {
        let node = self.node();
        let others: Vec<usize> = (0..cluster.nodes.len()).filter(|other| *other != node).collect();
        match self {
            Fault::Killed(node) => cluster.nodes[node].restart(),
            Fault::Frozen(node) => cluster.nodes[node].thaw(),
            Fault::Cut(_) | Fault::Mute(_) | Fault::Deaf(_) => {
                cluster.network.as_ref().expect("the nodes can be cut apart").heal(&[node], &others);
            }
            Fault::Rough(node) => cluster.network.as_ref().expect("the nodes can be cut apart").smooth(node),
        }
    }
}
