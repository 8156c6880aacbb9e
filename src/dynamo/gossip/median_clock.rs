//! The median of the nodes' clocks, which the cluster uses as its time. Without it, one wrong clock could win every tie
//! and expire the data of all nodes.
//!
//! # Contract
//! Each clock is given as an *offset*: its reading minus the reading of this node's monotonic clock at the same moment.
//! [`Clocks::median`] returns the range between the two middle offsets, which is a single point if the number of
//! offsets is odd. More than half of the nodes' clocks must be known. The cluster must also have at least three nodes,
//! because when two clocks disagree there is no way to tell which one is wrong.
//!
//! # Invariants
//! If more than half of all nodes' clocks are within some bounds, then at least one end of the median is within them
//! too. With an odd number of known clocks, the whole median is. A minority of wrong clocks, however far off, therefore
//! cannot move any node outside those bounds.
//!
//! # Non-goals
//! This module never sets a clock. It keeps a node's last offset for as long as that node is a member, because the
//! monotonic clocks of two machines drift apart by only seconds in a month.

use crate::domain::causality::NodeId;
use std::collections::BTreeMap;

/// The minimum number of nodes for which a median is computed.
pub const MEMBERS_LEAST: usize = 3;

/// The other members' clocks.
#[derive(Debug, Default)]
pub struct Clocks {
    /// Each node's offset in milliseconds, or `None` if it is not known yet.
    others: BTreeMap<NodeId, Option<i64>>,
}

/// The range of offsets that contains the cluster's time, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MedianRange {
    /// The lower of the two medians.
    pub low: i64,
    /// The higher of the two medians.
    pub high: i64,
}

impl MedianRange {
    /// How far an offset is outside the range, in milliseconds. It is negative below the range and positive above.
    pub fn distance(&self, offset: i64) -> i64 {
        offset.saturating_sub(offset.clamp(self.low, self.high))
    }
}

impl Clocks {
    /// Replaces the set of other members, keeping the offsets of those that remain.
    pub fn follow(&mut self, others: impl IntoIterator<Item = NodeId>) {
        let mut old = std::mem::take(&mut self.others);
        self.others = others.into_iter().map(|member| (member, old.remove(&member).flatten())).collect();
    }

    /// Records a member's offset. Nodes that are not members are ignored.
    pub fn record_peer_clock(&mut self, member: NodeId, offset: i64) {
        if let Some(known) = self.others.get_mut(&member) {
            *known = Some(offset);
        }
    }

    /// The known offsets of the other nodes.
    pub fn known(&self) -> impl Iterator<Item = (NodeId, i64)> {
        self.others.iter().filter_map(|(member, offset)| offset.map(|offset| (*member, offset)))
    }

    /// The median of all offsets including this node's own, or `None` if too few are known.
    pub fn median(&self, own: i64) -> Option<MedianRange> {
        let members = self.others.len() + 1;
        let mut offsets: Vec<i64> = self.known().map(|(_, offset)| offset).chain([own]).collect();
        if members < MEMBERS_LEAST || offsets.len() * 2 <= members {
            return None;
        }
        offsets.sort_unstable();
        Some(MedianRange { low: offsets[(offsets.len() - 1) / 2], high: offsets[offsets.len() / 2] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HOUR: i64 = 3_600_000;

    fn clocks(others: &[Option<i64>]) -> Clocks {
        let mut clocks = Clocks::default();
        clocks.follow((0..others.len()).map(|at| NodeId([at as u8; 20])));
        for (at, offset) in others.iter().enumerate().filter_map(|(at, offset)| offset.map(|offset| (at, offset))) {
            clocks.record_peer_clock(NodeId([at as u8; 20]), offset);
        }
        clocks
    }

    #[test]
    fn median_ignores_one_wrong_clock_of_three() {
        let right = Some(MedianRange { low: 0, high: 0 });
        assert_eq!(clocks(&[Some(0), Some(0)]).median(HOUR), right);
        assert_eq!(clocks(&[Some(0), Some(HOUR)]).median(0), right);
        assert_eq!(clocks(&[Some(-HOUR), Some(HOUR)]).median(0), right);
        assert_eq!(clocks(&[Some(0), Some(HOUR)]).median(-HOUR), right);
    }

    #[test]
    fn two_disagreeing_clocks_are_inconclusive() {
        assert_eq!(clocks(&[Some(HOUR)]).median(0), None, "two members");
        assert_eq!(clocks(&[]).median(0), None, "a single node has no median");
        let half = clocks(&[Some(HOUR), None]).median(0).unwrap();
        assert_eq!(
            (half.distance(0), half.distance(HOUR)),
            (0, 0),
            "if only two of three clocks are known, either may be right"
        );
        assert_eq!(clocks(&[Some(HOUR), None, None]).median(0), None, "two of four are not a majority");
    }

    #[test]
    fn former_members_and_unknown_nodes_are_ignored() {
        let mut clocks = clocks(&[Some(0), Some(0), Some(HOUR), Some(HOUR)]);
        clocks.follow((0..2).map(|at| NodeId([at; 20])));
        clocks.record_peer_clock(NodeId([9; 20]), HOUR);
        assert_eq!(clocks.known().count(), 2);
        assert_eq!(clocks.median(HOUR), Some(MedianRange { low: 0, high: 0 }));
    }

    #[test]
    fn distance_is_negative_below_the_median_and_positive_above() {
        let median = MedianRange { low: 10, high: 20 };
        assert_eq!([5, 10, 15, 20, 27].map(|offset| median.distance(offset)), [-5, 0, 0, 0, 7]);
    }

    proptest! {
        #[test]
        fn minority_cannot_move_the_median_outside_the_majority_range(
            right in proptest::collection::vec(-200i64..200, 2..6),
            wrong in proptest::collection::vec(any::<i64>(), 0..5),
        ) {
            prop_assume!(right.len() > wrong.len() && right.len() + wrong.len() >= MEMBERS_LEAST);
            let all: Vec<i64> = right.iter().chain(&wrong).copied().collect();
            for own in 0..all.len() {
                let others: Vec<Option<i64>> =
                    all.iter().enumerate().filter(|(at, _)| *at != own).map(|(_, offset)| Some(*offset)).collect();
                let median = clocks(&others).median(all[own]).unwrap();
                let within = |offset: i64| (-200..200).contains(&offset);
                prop_assert!(within(median.low) || within(median.high));
                prop_assert!(all.len().is_multiple_of(2) || within(median.low) && within(median.high));
            }
        }
    }
}
