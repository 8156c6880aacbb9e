//! Decides whether the other home nodes of a partition can restore what this node has lost.
//!
//! A write that W nodes acknowledged is on at least W−1 other home nodes, so any N−W+1 complete home nodes together
//! hold all such writes. If fewer are complete, the rebuild waits for every home node that is down. Once the state of
//! every home node is known, one complete replica is enough. That replica can lack only recent writes that were stored
//! solely on the nodes that lost data, and waiting cannot bring those back. Only when no replica is complete does an
//! operator have to decide.

use crate::domain::policy::Policy;

/// What another home node can contribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The node holds everything that it ever acknowledged.
    Complete,
    /// The node has lost data too, or it has been declared dead.
    Incomplete,
    /// The node did not answer.
    Down,
}

/// Whether one database of a partition can be rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The complete home nodes hold every acknowledged write that still exists.
    Restorable,
    /// The verdict depends on a node that is down.
    Undecided,
    /// Every home node is accounted for, and none is complete.
    Unrecoverable,
}

/// The verdict for a database with this policy, whose other home nodes are `others`.
pub fn verdict(policy: Policy, others: &[Source]) -> Verdict {
    let needed = (usize::from(policy.n - policy.w) + 1).min(others.len()).max(1);
    let complete = others.iter().filter(|source| **source == Source::Complete).count();
    if complete >= needed {
        Verdict::Restorable
    } else if others.contains(&Source::Down) {
        // Even if that node cannot complete the quorum, it may hold data that no other node has.
        Verdict::Undecided
    } else if complete > 0 {
        Verdict::Restorable
    } else {
        Verdict::Unrecoverable
    }
}

#[cfg(test)]
mod tests {
    use super::Source::{Complete, Down, Incomplete};
    use super::Verdict::{Restorable, Undecided, Unrecoverable};
    use super::*;

    #[test]
    fn one_complete_node_restores_a_loss_unless_a_down_node_may_hold_more_writes() {
        let cases: [(u8, &[Source], Verdict); 11] = [
            (2, &[Complete, Complete], Restorable),
            (2, &[Complete, Down], Undecided),
            (2, &[Incomplete, Down], Undecided),
            (2, &[Complete, Incomplete], Restorable),
            (2, &[Incomplete, Incomplete], Unrecoverable),
            (3, &[Complete, Incomplete], Restorable),
            (3, &[Complete, Down], Restorable),
            (1, &[Complete, Complete], Restorable),
            (1, &[Complete, Incomplete], Restorable),
            (1, &[], Unrecoverable),
            (3, &[Complete, Incomplete, Complete, Complete], Restorable),
        ];
        for (w, others, expected) in cases {
            let policy = Policy { n: others.len() as u8 + 1, w, ..Policy::default() };
            assert_eq!(verdict(policy, others), expected, "W = {w}, {others:?}");
        }
    }
}
