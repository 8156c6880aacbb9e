//! Decides what time it is in the cluster. Without this, one wrong clock could win every tie and expire the data of all
//! nodes.
//!
//! # Contract
//! Each clock is given as an *offset*: its reading minus the reading of this node's monotonic clock at the same moment.
//! A majority of all members *settles* the time if the latest moment that a majority has reached, and the earliest that
//! a majority has not passed, are within the drift limit. If all clocks are known, that is their median. Otherwise a
//! node takes the time from a peer for which it is settled. Failing that, the clocks that it knows either agree or
//! *dispute* the time.
//!
//! # Invariants
//! Every majority has a correct clock if only a minority is wrong. A settled time is then within the drift limit of a
//! correct clock, whichever nodes are down. A reading that was outvoted helps to settle no other time, because that
//! clock may have been corrected since. Only its next reading does.
//!
//! # Non-goals
//! This module never sets a clock. It keeps a node's last reading for as long as that node is a member, because the
//! monotonic clocks of two machines drift apart by only seconds in a month.

use crate::domain::causality::NodeId;
use crate::domain::fault_injection::{Mutation, is_broken};
use std::collections::BTreeMap;

/// The other members' clocks.
#[derive(Debug, Default)]
pub struct Clocks {
    /// Each node's last reading, or `None` if it has not responded yet.
    others: BTreeMap<NodeId, Option<Reading>>,
    /// The nodes whose last reading was wrong, each with the time that was settled then.
    outvoted: BTreeMap<NodeId, MedianRange>,
}

/// One response of another node. All values are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reading {
    /// The offset of its wall clock.
    pub offset: i64,
    /// The offset of the time that a majority has settled for it.
    pub settled: Option<i64>,
    /// The round trip, which limits the reading's precision.
    pub took_ms: i64,
}

/// What a node knows about the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agreement {
    /// The node is the only member.
    Single,
    /// No other member has responded yet.
    Unchecked,
    /// The clocks of a majority have settled the time.
    Settled(MedianRange),
    /// Too few clocks are known, but they agree, or a peer knows the settled time. A node does not pass this time on,
    /// because two nodes could then confirm it to each other forever.
    Undisputed(MedianRange),
    /// The time may be anywhere in a range that exceeds the drift limit.
    Disputed(MedianRange),
}

/// The range of offsets that contains the cluster's time, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MedianRange {
    /// The earliest offset.
    pub low: i64,
    /// The latest offset.
    pub high: i64,
}

impl MedianRange {
    /// The range that contains only this offset.
    pub fn at(offset: i64) -> MedianRange {
        MedianRange { low: offset, high: offset }
    }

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
        self.outvoted.retain(|member, _| self.others.contains_key(member));
    }

    /// Discards all readings, because the monotonic clock to which they refer may have stopped.
    pub fn forget(&mut self) {
        self.others.values_mut().for_each(|reading| *reading = None);
        self.outvoted.clear();
    }

    /// Records a member's reading. Nodes that are not members are ignored.
    pub fn record(&mut self, member: NodeId, reading: Reading) {
        if let Some(known) = self.others.get_mut(&member) {
            *known = Some(reading);
            self.outvoted.remove(&member);
        }
    }

    pub fn reading(&self, member: NodeId) -> Option<Reading> {
        *self.others.get(&member)?
    }

    /// The known offsets of the other nodes.
    pub fn known(&self) -> impl Iterator<Item = (NodeId, i64)> {
        self.others.iter().filter_map(|(member, reading)| reading.map(|reading| (*member, reading.offset)))
    }

    /// Like [`Clocks::agreement`], but also remembers which readings were outvoted.
    pub fn vote(&mut self, own: i64, drift_ms_max: i64) -> Agreement {
        let agreement = self.agreement(own, drift_ms_max);
        if let Agreement::Settled(time) = agreement {
            let wrong = self.known().filter(|(_, offset)| time.distance(*offset).saturating_abs() > drift_ms_max);
            self.outvoted.extend(Vec::from_iter(wrong.map(|(member, _)| (member, time))));
        }
        agreement
    }

    /// Compares all clocks, given this node's own offset.
    pub fn agreement(&self, own: i64, drift_ms_max: i64) -> Agreement {
        match self.agreement_among(own, drift_ms_max, &|_| true) {
            Agreement::Settled(time) if !self.outvoted.is_empty() => {
                let is_same = |then: &MedianRange| then.distance(time.low).saturating_abs() <= drift_ms_max;
                self.agreement_among(own, drift_ms_max, &|member| self.outvoted.get(member).is_none_or(is_same))
            }
            agreement => agreement,
        }
    }

    fn agreement_among(&self, own: i64, drift_ms_max: i64, counts: &dyn Fn(&NodeId) -> bool) -> Agreement {
        let readings = || self.others.values().flatten();
        let Some(error_ms) = readings().map(|reading| reading.took_ms).max() else {
            return if self.others.is_empty() { Agreement::Single } else { Agreement::Unchecked };
        };
        let is_narrow =
            |range: MedianRange| range.high.saturating_sub(range.low) <= drift_ms_max.saturating_add(error_ms);
        let counted = self.known().filter(|(member, _)| counts(member));
        let mut offsets: Vec<i64> = counted.map(|(_, offset)| offset).chain([own]).collect();
        offsets.sort_unstable();
        let members = self.others.len() + 1;
        let spare = offsets.len().checked_sub(members / 2 + 1);
        let outvoted = spare.unwrap_or(0);
        let seen = MedianRange { low: offsets[outvoted], high: offsets[offsets.len() - 1 - outvoted] };
        if spare.is_some() && is_narrow(seen) {
            return Agreement::Settled(seen);
        }
        if is_broken(Mutation::OwnClockTrusted) {
            return Agreement::Undisputed(seen);
        }
        let reported = || readings().filter_map(|reading| reading.settled);
        let range = reported().min().zip(reported().max()).map_or(seen, |(low, high)| MedianRange { low, high });
        if is_narrow(range) { Agreement::Undisputed(range) } else { Agreement::Disputed(range) }
    }
}

#[cfg(test)]
mod tests {
    use super::Agreement::{Disputed, Settled, Single, Unchecked, Undisputed};
    use super::*;
    use proptest::prelude::*;

    const HOUR: i64 = 3_600_000;

    fn reading(offset: i64) -> Reading {
        Reading { offset, settled: None, took_ms: 0 }
    }

    fn clocks(others: &[Option<i64>]) -> Clocks {
        let mut clocks = Clocks::default();
        clocks.follow((0..others.len()).map(|at| NodeId([at as u8; 20])));
        for (at, offset) in others.iter().enumerate().filter_map(|(at, offset)| offset.map(|offset| (at, offset))) {
            clocks.record(NodeId([at as u8; 20]), reading(offset));
        }
        clocks
    }

    #[test]
    fn only_a_majority_of_all_members_settles_a_difference() {
        let range = |low, high| MedianRange { low, high };
        let cases: [(i64, &[Option<i64>], Agreement); 12] = [
            (HOUR, &[], Single),
            (HOUR, &[None, None], Unchecked),
            (HOUR, &[Some(0), Some(0)], Settled(range(0, 0))),
            (-HOUR, &[Some(0), Some(HOUR)], Settled(range(0, 0))),
            (0, &[Some(400), None], Settled(range(0, 400))),
            (0, &[Some(HOUR), None], Disputed(range(0, HOUR))),
            (0, &[Some(-HOUR), None], Disputed(range(-HOUR, 0))),
            (0, &[Some(HOUR)], Disputed(range(0, HOUR))),
            (0, &[Some(0), Some(HOUR), Some(HOUR)], Disputed(range(0, HOUR))),
            (0, &[Some(HOUR), Some(HOUR), None, None], Disputed(range(0, HOUR))),
            (0, &[Some(0), Some(0), Some(HOUR), None], Settled(range(0, 0))),
            (0, &[Some(9), None, None, None], Undisputed(range(0, 9))),
        ];
        for (own, others, expected) in cases {
            assert_eq!(clocks(others).agreement(own, 500), expected, "{own} beside {others:?}");
        }
    }

    #[test]
    fn a_peer_that_knows_the_settled_time_ends_a_dispute() {
        let mut clocks = clocks(&[None, None]);
        clocks.record(NodeId([0; 20]), Reading { settled: Some(0), ..reading(0) });
        assert_eq!(clocks.agreement(HOUR, 500), Undisputed(MedianRange::at(0)));
    }

    #[test]
    fn an_outvoted_clock_joins_a_new_majority_only_with_its_next_reading() {
        for first in [HOUR, 5 * HOUR] {
            let mut clocks = clocks(&[Some(first), Some(0)]);
            assert_eq!(clocks.vote(0, 500), Settled(MedianRange::at(0)));
            clocks.record(NodeId([1; 20]), reading(HOUR));
            assert_eq!(clocks.vote(0, 500), Disputed(MedianRange { low: 0, high: HOUR }));
            clocks.record(NodeId([0; 20]), reading(first));
            assert_eq!(clocks.vote(0, 500), Settled(MedianRange::at(HOUR)));
        }
    }

    #[test]
    fn an_imprecise_reading_starts_no_dispute() {
        let mut clocks = clocks(&[None, None]);
        clocks.record(NodeId([0; 20]), Reading { took_ms: 200, ..reading(550) });
        assert!(matches!(clocks.agreement(0, 500), Settled(_)));
    }

    #[test]
    fn former_members_and_unknown_nodes_are_ignored() {
        let mut clocks = clocks(&[Some(0), Some(0), Some(HOUR), Some(HOUR)]);
        clocks.follow((0..2).map(|at| NodeId([at; 20])));
        clocks.record(NodeId([9; 20]), reading(HOUR));
        assert_eq!(clocks.known().count(), 2);
        assert_eq!(clocks.agreement(HOUR, 500), Settled(MedianRange::at(0)));
    }

    #[test]
    fn distance_is_negative_below_the_median_and_positive_above() {
        let median = MedianRange { low: 10, high: 20 };
        assert_eq!([5, 10, 15, 20, 27].map(|offset| median.distance(offset)), [-5, 0, 0, 0, 7]);
    }

    proptest! {
        #[test]
        fn a_minority_never_settles_a_wrong_time_whichever_nodes_are_down(
            right in proptest::collection::vec(-200i64..200, 2..6),
            wrong in proptest::collection::vec(prop_oneof![Just(HOUR), any::<i64>()], 0..5),
            down in prop_oneof![Just(0u16), any::<u16>()],
        ) {
            let all: Vec<i64> = right.iter().chain(wrong.iter().take(right.len() - 1)).copied().collect();
            for own in 0..all.len() {
                let others = (0..all.len()).filter(|at| *at != own);
                let others: Vec<Option<i64>> = others.map(|at| (down & (1 << at) == 0).then_some(all[at])).collect();
                match clocks(&others).agreement(all[own], 500) {
                    Settled(range) => prop_assert!(-700 <= range.low && range.high <= 700),
                    _ => prop_assert_ne!(down, 0),
                }
            }
        }
    }
}
