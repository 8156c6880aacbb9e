//! Gives all partitions with the same three home nodes the same order of them, for the databases that ask for it.
//!
//! The order depends only on the preference lists. Renumbering the nodes or splitting the partitions does not change it,
//! so nodes with the same member list agree on it.

use super::Ring;
use crate::domain::key::Partition;
use indexmap::IndexMap;

const PERMUTATIONS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

impl Ring {
    /// A partition's three home nodes, in the order that all partitions with these nodes have in a database. Each
    /// database rotates the order by its number. The ring must have at least three nodes.
    pub fn shared_homes(&self, partition: Partition, database: u8) -> &[u16] {
        let orders = self.shared_orders.0.get_or_init(|| self.choose_orders());
        &orders[usize::from(partition.0)][usize::from(database % 3)..][..3]
    }

    /// Orders the sets with the most partitions first, and gives each place to a node that has had it least, relative to
    /// its share. All three places are balanced, because each comes first in some database.
    fn choose_orders(&self) -> Vec<[u16; 5]> {
        let lists = || self.lists.chunks(self.width).map(|list| [list[0], list[1], list[2]]);
        let set_of = |mut homes: [u16; 3]| {
            homes.sort_unstable();
            homes
        };
        let (mut sets, mut shares) = (IndexMap::<_, (u64, [u16; 3])>::new(), vec![0; self.members.len()]);
        for homes in lists() {
            sets.entry(set_of(homes)).or_insert((0, homes)).0 += 1;
            homes.iter().for_each(|node| shares[usize::from(*node)] += 1);
        }
        sets.sort_by(|_, (one, _), _, (other, _)| other.cmp(one));
        let mut loads = vec![[0; 3]; shares.len()];
        for (count, homes) in sets.values_mut() {
            let cost = |(place, node): (usize, u16)| {
                ((2 * loads[usize::from(node)][place] + *count) << 20) / shares[usize::from(node)]
            };
            let orders = PERMUTATIONS.map(|places| places.map(|at| homes[at])).into_iter();
            *homes = orders.min_by_key(|order| (0..).zip(*order).map(cost).sum::<u64>()).unwrap_or(*homes);
            (0..).zip(*homes).for_each(|(place, node): (usize, u16)| loads[usize::from(node)][place] += *count);
        }
        lists().map(|homes| sets[&set_of(homes)].1).map(|[a, b, c]| [a, b, c, a, b]).collect()
    }
}
