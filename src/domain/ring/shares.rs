//! The fair share of each node: weighted max-min fairness with zone constraints, computed by water-filling.
//!
//! All nodes' loads rise together, in proportion to their weights. When one reaches its cap, it stops and the others
//! keep rising. A node cannot hold a partition twice, so its cap is Q. While the home nodes must be in distinct zones,
//! each whole zone is also capped at Q. With more home nodes than zones, every zone already holds each partition once,
//! and its nodes receive more only after the other nodes have risen to their level.
//!
//! # Contract
//! [`shares`] uses exact integer arithmetic and rounds down to 1/[`UNIT`] of a partition, so every machine computes the
//! same result. Adding a node never increases the share of another.

use std::collections::BTreeMap;

/// One partition in the fixed-point unit of shares and loads.
pub(super) const UNIT: i64 = 1 << 32;

/// A level at which a node or zone starts to fill or reaches its cap. The level is Q / `divisor` per unit of weight.
struct Edge {
    divisor: u128,
    starts: bool,
    weight: u128,
}

/// The water level as a fraction of Q per unit of weight.
struct Level {
    numerator: u128,
    denominator: u128,
}

/// Finds the water level at which the total load is `total` × Q, where Q is the number of partitions. `full` is the
/// number of nodes or zones that start with a load of Q, and `weight` is the combined weight of those that start
/// filling.
fn fill_to(total: u128, mut full: u128, mut weight: u128, mut edges: Vec<Edge>) -> Level {
    edges.sort_unstable_by_key(|edge| (std::cmp::Reverse(edge.divisor), !edge.starts));
    for edge in edges {
        if weight >= (total - full) * edge.divisor {
            break;
        }
        if edge.starts {
            full -= 1;
            weight += edge.weight;
        } else {
            full += 1;
            weight -= edge.weight;
        }
    }
    Level { numerator: total - full, denominator: weight.max(1) }
}

/// The target load of each node in [`UNIT`]s, when each of `rows` partitions has `prefix` home nodes. Nodes are given
/// as (zone, weight), with weights of at least 1.
pub(super) fn shares(prefix: usize, rows: usize, nodes: &[(u32, u64)]) -> Vec<i64> {
    let whole = (rows as u128) << 32;
    if prefix >= nodes.len() {
        return vec![whole as i64; nodes.len()];
    }
    let mut zones: BTreeMap<u32, u128> = BTreeMap::new();
    for &(zone, weight) in nodes {
        *zones.entry(zone).or_default() += u128::from(weight);
    }
    let spread = prefix <= zones.len();
    let zone_edges = zones.values().map(|&weight| Edge { divisor: weight, starts: !spread, weight });
    let level = if spread {
        fill_to(prefix as u128, 0, zones.values().sum(), zone_edges.collect())
    } else {
        let node_edges = nodes.iter().map(|node| Edge { divisor: node.1.into(), starts: false, weight: node.1.into() });
        fill_to(prefix as u128, zones.len() as u128, 0, zone_edges.chain(node_edges).collect())
    };
    let share = |&(zone, weight): &(u32, u64)| {
        let (weight, zone_weight) = (u128::from(weight), zones[&zone]);
        let zone_is_full = level.numerator * zone_weight >= level.denominator;
        let share = match (spread, zone_is_full) {
            (true, true) | (false, false) => whole * weight / zone_weight,
            (false, true) if level.numerator * weight >= level.denominator => whole,
            _ => whole * level.numerator * weight / level.denominator,
        };
        share as i64
    };
    nodes.iter().map(share).collect()
}

#[cfg(test)]
mod tests {
    use super::{UNIT, shares};

    fn whole_shares(prefix: usize, rows: usize, nodes: &[(u32, u64)]) -> Vec<i64> {
        shares(prefix, rows, nodes).into_iter().map(|share| share / UNIT).collect()
    }

    #[test]
    fn share_is_proportional_to_weight_until_capped() {
        assert_eq!(whole_shares(1, 60, &[(0, 1), (1, 2), (2, 3)]), [10, 20, 30]);
        assert_eq!(whole_shares(2, 60, &[(0, 1), (1, 2), (2, 3)]), [20, 40, 60]);
        assert_eq!(whole_shares(2, 60, &[(0, 1), (1, 1), (2, 9)]), [30, 30, 60]);
        assert_eq!(whole_shares(5, 60, &[(0, 1), (1, 1), (2, 9)]), [60, 60, 60]);
    }

    #[test]
    fn zone_holds_each_partition_at_most_once_if_there_are_enough_zones() {
        // By weight, zone 0 would get 3/5 of each partition's two replicas, but it is capped at one.
        assert_eq!(whole_shares(2, 60, &[(0, 1), (0, 1), (0, 1), (1, 1), (2, 1)]), [20, 20, 20, 30, 30]);
        assert_eq!(whole_shares(3, 60, &[(0, 1), (0, 1), (0, 1), (1, 1), (2, 1)]), [20, 20, 20, 60, 60]);
    }

    #[test]
    fn replicas_beyond_the_zone_count_go_to_the_least_loaded_nodes() {
        assert_eq!(whole_shares(3, 60, &[(0, 1), (0, 1), (0, 1), (1, 1)]), [40, 40, 40, 60]);
        // With zones of two and four nodes, the third replica goes to the larger zone until every node has 30.
        assert_eq!(whole_shares(3, 60, &[(0, 1), (0, 1), (1, 1), (1, 1), (1, 1), (1, 1)]), [30; 6]);
        assert_eq!(whole_shares(3, 60, &[(0, 1), (0, 1), (1, 1), (1, 1), (1, 1)]), [36; 5]);
    }
}
