//! The regions of a scenario, and what each kind of database promises in them.
//!
//! In an exact database, clients of all regions use each pair of keys. In the other kinds, a pair has the clients of one
//! region until the cluster has converged, and [`super::shared_keys`] has the keys that all regions write.

use crate::cluster::linearizable::clients::{ALL_NODES, Promise};
use crate::cluster::linearizable::commands::Kind;

use crate::cluster::linearizable::workload::Mix;
use crate::harness::cluster::{CHANGE_SECONDS, Cluster};
use crate::harness::node::Node;
use crate::harness::random::Random;
use crate::harness::regions::{NAMES, World};
use crate::harness::resp::Connection;
use crate::harness::wait;
use std::net::SocketAddr;
use std::ops::Range;
use std::thread;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum DatabaseKind {
    Local,
    Regional,
    Exact,
}

impl DatabaseKind {
    pub const ALL: [DatabaseKind; 3] = [DatabaseKind::Local, DatabaseKind::Regional, DatabaseKind::Exact];

    pub fn name(self) -> &'static str {
        match self {
            DatabaseKind::Local => "local",
            DatabaseKind::Regional => "regional",
            DatabaseKind::Exact => "exact",
        }
    }

    /// Gives this kind to both databases that the clients use, and waits until it is in effect.
    pub fn apply(self, node: SocketAddr) {
        let change = |database: &str| {
            wait::until(&format!("database {database} is {}", self.name()), 2 * CHANGE_SECONDS, || {
                let command = ["DYN.DATABASE", database, "KIND", self.name()];
                let Ok(reply) = Connection::open(node).and_then(|mut open| open.try_ask(&command)) else {
                    return false;
                };
                assert!(!reply.is_error() || reply.error().starts_with("NOQUORUM "), "{command:?}: {reply}");
                !reply.is_error()
            });
        };
        // Requests that arrive together can share one ring change.
        thread::scope(|scope| {
            scope.spawn(|| change("1"));
            change("0");
        });
    }
}

/// The nodes are numbered region by region, and a node that joins belongs to the last region.
#[derive(Debug)]
pub struct Regions {
    /// The largest region comes first.
    pub sizes: &'static [usize],
    pub round_trip_ms: u64,
    /// The kind with which the databases start.
    pub kind: DatabaseKind,
}

impl Regions {
    pub fn draw(kinds: &[DatabaseKind], random: &mut Random) -> Regions {
        const LAYOUTS: [&[usize]; 3] = [&[3, 3], &[3, 2], &[2, 2, 2]];
        let sizes = LAYOUTS[random.below(LAYOUTS.len())];
        Regions { sizes, round_trip_ms: *random.pick(&[30, 70, 70, 120]), kind: *random.pick(kinds) }
    }

    pub fn nodes(&self, region: usize) -> Range<usize> {
        let start = self.sizes[..region].iter().sum();
        start..if region + 1 == self.sizes.len() { ALL_NODES.end } else { start + self.sizes[region] }
    }

    pub fn of(&self, node: usize) -> usize {
        (0..self.sizes.len()).find(|region| self.nodes(*region).contains(&node)).expect("every node has a region")
    }

    /// Prepares the node with this number for its first start.
    pub fn configure(&self, number: usize, node: &mut Node) {
        node.set("zone", &format!("{}-{number}", NAMES[self.of(number)]));
        // With the default, a ring change over a long link would outlast its step's fault by a minute.
        node.set("partitions", "64");
    }

    /// Names the regions of a running cluster, and chooses the first kind.
    pub fn establish(&self, cluster: Cluster) -> Cluster {
        let regions = (0..self.sizes.len()).map(|region| self.divide(region, cluster.nodes.len()).0).collect();
        let world = World { cluster, regions };
        world.name_regions(&NAMES[..self.sizes.len()]);
        self.kind.apply(world.cluster.nodes[0].address);
        world.cluster.wait_until_stable(&world.nodes());
        world.cluster
    }

    /// Delays the links between regions, including those of a node that joins later.
    pub fn delay_links(&self, cluster: &Cluster) {
        for region in 1..self.sizes.len() {
            let (inside, outside) = self.divide(region, cluster.nodes.len() + 1);
            cluster.links().set_round_trip(&inside, &outside, self.round_trip_ms + 7 * (region as u64 - 1));
        }
    }

    /// Cuts a node's region off from the others, or heals that cut.
    pub fn set_cut(&self, cluster: &Cluster, node: usize, is_cut: bool) {
        let (inside, outside) = self.divide(self.of(node), cluster.nodes.len());
        if is_cut { cluster.links().cut(&inside, &outside) } else { cluster.links().heal(&inside, &outside) }
    }

    /// Two of the first `count` nodes, from a region that keeps its majorities without one of them.
    pub fn draw_neighbours(&self, count: usize, random: &mut Random) -> [usize; 2] {
        let regions = (0..self.sizes.len()).filter(|region| self.sizes[*region] >= 3);
        let large = Vec::from_iter(regions.map(|region| self.divide(region, count).0).filter(|nodes| nodes.len() >= 3));
        let nodes = random.pick(&large).clone();
        random.subset(nodes, 2).try_into().expect("the region has two nodes")
    }

    /// Divides the first `count` nodes into those inside a region and those outside.
    fn divide(&self, region: usize, count: usize) -> (Vec<usize>, Vec<usize>) {
        (0..count).partition(|node| self.of(*node) == region)
    }
}

/// What the clients can expect during one step. A change of kind keeps the promises that both kinds make.
#[derive(Clone, Copy)]
pub struct Terms<'a> {
    pub regions: &'a Regions,
    /// The kind before and after the step.
    pub kinds: [DatabaseKind; 2],
    pub is_cut: bool,
    pub has_fault: bool,
}

impl Terms<'_> {
    pub fn has(&self, kind: DatabaseKind) -> bool {
        self.kinds.contains(&kind)
    }

    pub fn is_exact(&self) -> bool {
        self.kinds == [DatabaseKind::Exact; 2]
    }

    pub fn promise(&self) -> Promise {
        let may_fail = |kind: &DatabaseKind| match kind {
            DatabaseKind::Local => false,
            // One failed node can cause NOQUORUM for a key that a transaction has just written.
            DatabaseKind::Regional => self.is_cut || self.has_fault,
            DatabaseKind::Exact => self.is_cut,
        };
        if self.kinds.iter().any(may_fail) { Promise::Order } else { Promise::Availability }
    }

    /// Leaves out what one of the kinds does not run atomically.
    pub fn restrict(&self, mix: &mut Mix) {
        if self.has(DatabaseKind::Regional) {
            mix.restrict_to_regional();
        }
    }

    /// The nodes whose clients use a new pair. Most pairs are used in the victim's region.
    pub fn draw_nodes(&self, kind: &Kind, victim: usize, random: &mut Random) -> Range<usize> {
        if self.is_exact() {
            ALL_NODES
        } else if self.has(DatabaseKind::Local) && kind.fill.contains("XADD") {
            // The first region runs all stream writes, so only it orders them with commands such as DEL.
            self.regions.nodes(0)
        } else if random.one_in(2) {
            self.regions.nodes(self.regions.of(victim))
        } else {
            self.regions.nodes(random.below(self.regions.sizes.len()))
        }
    }
}
