//! A cluster whose nodes are divided into regions, with unequal delays between them.

use super::cluster::{CHANGE_SECONDS, Cluster};
use super::wait;

/// The names of the regions, in order.
pub const NAMES: [&str; 3] = ["eu", "us", "asia"];

/// A cluster with regions.
pub struct World {
    /// The nodes, numbered region by region.
    pub cluster: Cluster,
    /// The nodes of each region.
    pub regions: Vec<Vec<usize>>,
}

impl World {
    /// Starts regions of these sizes, without any delay. `prepare` can change the nodes before they start.
    pub fn start(sizes: &[usize], prepare: impl FnOnce(&mut Cluster)) -> World {
        let (mut cluster, mut numbers) = (Cluster::prepared_linked(sizes.iter().sum(), &[]), 0..);
        let regions: Vec<Vec<usize>> = sizes.iter().map(|size| numbers.by_ref().take(*size).collect()).collect();
        for (name, nodes) in NAMES.iter().zip(&regions) {
            nodes.iter().for_each(|node| cluster.nodes[*node].set("zone", &format!("{name}-{node}")));
        }
        prepare(&mut cluster);
        cluster.start_and_settle();
        let world = World { cluster, regions };
        world.name_regions(&NAMES[..sizes.len()]);
        world
    }

    /// Names the regions, and waits until every node uses them.
    pub fn name_regions(&self, names: &[&str]) {
        let command = ["DYN.REGIONS"].iter().chain(names).collect::<Vec<_>>();
        wait::until("the regions are in effect", 3 * CHANGE_SECONDS, || {
            self.cluster.connect(0).try_ask(&command).is_ok_and(|reply| !reply.is_error())
        });
        self.cluster.wait_until_stable(&self.nodes());
    }

    /// All nodes.
    pub fn nodes(&self) -> Vec<usize> {
        self.regions.concat()
    }

    /// Sets the round trip between the first two regions. The third is a tenth further from both.
    pub fn set_round_trip(&self, ms: u64) {
        for (at, nodes) in self.regions.iter().enumerate().skip(1) {
            self.cluster.links().set_round_trip(nodes, &self.regions[..at].concat(), ms + ms * (at as u64 - 1) / 10);
        }
    }

    /// Cuts a region off from the others, or heals that cut.
    pub fn set_cut(&self, region: usize, is_cut: bool) {
        let (links, inside) = (self.cluster.links(), &self.regions[region]);
        let outside: Vec<usize> = self.nodes().into_iter().filter(|node| !inside.contains(node)).collect();
        if is_cut { links.cut(inside, &outside) } else { links.heal(inside, &outside) }
    }

    /// Cuts the link between two regions, and waits until every node has noticed.
    pub fn cut_and_wait(&self) {
        self.set_cut(1, true);
        for region in &self.regions {
            region.iter().for_each(|node| self.cluster.wait_until_reachable(*node, region));
        }
    }

    /// Waits until every home node has every write.
    pub fn converge(&self) {
        wait::until("the replicas converge", 2 * CHANGE_SECONDS, || {
            !self.cluster.connect(self.nodes()[0]).run("DYN.STABLE 10000").is_error()
        });
    }
}
