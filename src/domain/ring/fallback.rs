//! The order of fallback nodes: the rest of a preference list after the balanced ranks, by weighted rendezvous hashing.
//!
//! Each partition orders the remaining nodes pseudo-randomly, favouring nodes with a higher weight. The partitions of a
//! failed node therefore do not all move to the same neighbour, and a join or leave never reorders the other nodes.
//! Zones that are not yet in the list come first, so a database with more home nodes than balanced ranks is also spread
//! across zones.

use super::assignment::{Assignment, draw};

/// Calls `push` with each current node, in the preference order of partition `row`.
pub(super) fn complete(assignment: &Assignment, row: usize, push: &mut impl FnMut(u32)) {
    let assigned = assignment.row(row);
    assigned.iter().for_each(|&node| push(node));
    let absent = assignment.present.iter().filter(|node| !assigned.contains(node));
    let mut rest: Vec<(u64, u32)> = absent.map(|&node| (rendezvous_score(assignment, node, row), node)).collect();
    rest.sort_unstable();

    let mut seen: Vec<u32> = assigned.iter().map(|&node| assignment.zone(node)).collect();
    seen.sort_unstable();
    seen.dedup();
    if seen.len() < assignment.zone_count {
        rest.retain(|&(_, node)| match seen.binary_search(&assignment.zone(node)) {
            Ok(_) => true,
            Err(place) => {
                seen.insert(place, assignment.zone(node));
                push(node);
                false
            }
        });
    }
    rest.iter().for_each(|&(_, node)| push(node));
}

/// A node's score for a partition; the lowest comes first. The score is about -log2(uniform) / weight, so each node
/// comes first with a probability proportional to its weight. The logarithm is interpolated linearly between powers of
/// two in integer arithmetic, so that every machine gets the same result.
fn rendezvous_score(assignment: &Assignment, node: u32, row: usize) -> u64 {
    let uniform = draw(assignment.seed(node), row);
    let bits = uniform.leading_zeros().min(62);
    let fraction = (uniform << bits) << 1;
    (((u64::from(bits) + 1) << 57) - (fraction >> 7)) / assignment.weight(node)
}
