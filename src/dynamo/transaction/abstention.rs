//! The groups that a node stays out of after it has lost data, and with it perhaps locks and votes, and those that
//! its neighbors bar for that reason.
//!
//! An executor's *horizon* is a timestamp that it has issued after the loss. It is compared only with the timestamps of
//! the same executor, so no clocks have to agree.

use crate::domain::causality::{Hlc, NodeTag};
use crate::dynamo::message::transaction::GroupId;
use std::collections::{BTreeMap, BTreeSet};

/// The groups from which a node abstains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum Abstention {
    /// The node has lost nothing, or a round of causal stability has completed since.
    #[default]
    None,
    /// A group from before the loss may still be open.
    FromAll,
    /// The groups up to these horizons have ended, but their messages may be in transit. All groups of an executor
    /// without a horizon count as earlier.
    FromEarlier(BTreeMap<NodeTag, Hlc>),
}

impl Abstention {
    /// Whether the node abstains from any group.
    pub fn is_active(&self) -> bool {
        *self != Abstention::None
    }

    /// Whether the node abstains from every group.
    pub fn is_total(&self, is_rebuilding: bool) -> bool {
        *self == Abstention::FromAll || (is_rebuilding && self.is_active())
    }

    /// Whether the node abstains from one group.
    pub fn covers(&self, id: GroupId, is_rebuilding: bool) -> bool {
        match self {
            Abstention::None => false,
            Abstention::FromAll => true,
            Abstention::FromEarlier(horizons) => is_rebuilding || !id.is_after(horizons),
        }
    }

    /// Records that the groups up to these horizons have ended.
    pub fn narrow(&mut self, horizons: &BTreeMap<NodeTag, Hlc>) {
        if self.is_active() {
            *self = Abstention::FromEarlier(horizons.clone());
        }
    }
}

/// What an abstaining node has learned from the other nodes.
#[derive(Default)]
pub struct Findings {
    /// The horizons of the executors that have responded.
    pub horizons: BTreeMap<NodeTag, Hlc>,
    /// The neighbors that have barred an executor, each with that executor.
    pub bars: BTreeSet<(NodeTag, NodeTag)>,
    /// The groups that were open at a neighbor when it barred their executor.
    pub barred_groups: BTreeSet<GroupId>,
}

impl Findings {
    /// Whether an open group may rely on a lock or vote that this node has lost.
    pub fn is_earlier(&self, id: &GroupId) -> bool {
        match self.horizons.get(&id.executor) {
            Some(horizon) => id.timestamp <= *horizon,
            None => self.barred_groups.contains(id) || !self.bars.iter().any(|(_, barred)| *barred == id.executor),
        }
    }
}

/// The executors whose earlier groups get no lock at this node, because a neighbor has lost locks that they may rely on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Bars {
    /// For each executor, a timestamp that it has issued after it was barred, once one is known.
    pub horizons: BTreeMap<NodeTag, Option<Hlc>>,
    /// Increases with each bar. A response counts only if its request was sent after the latest one.
    pub serial: u64,
}

impl Bars {
    /// Bars all groups of an executor.
    pub fn add(&mut self, executor: NodeTag) {
        self.horizons.insert(executor, None);
        self.serial += 1;
    }

    pub fn contains(&self, id: GroupId) -> bool {
        self.horizons.get(&id.executor).is_some_and(|horizon| horizon.is_none_or(|horizon| id.timestamp <= horizon))
    }

    /// Takes an executor's list of groups, which was requested at `serial`. Returns whether that has lifted its bar.
    pub fn listed(&mut self, executor: NodeTag, serial: u64, now: Hlc, groups: &[GroupId]) -> bool {
        let Some(horizon) = self.horizons.get_mut(&executor).filter(|_| serial == self.serial) else { return false };
        let horizon = *horizon.get_or_insert(now);
        let has_earlier = groups.iter().any(|id| id.executor == executor && id.timestamp <= horizon);
        !has_earlier && self.horizons.remove(&executor).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups() -> [GroupId; 4] {
        [(1, 10), (1, 11), (2, 10), (2, 11)].map(|(node, at)| GroupId { timestamp: Hlc(at), executor: NodeTag(node) })
    }

    #[test]
    fn only_groups_after_a_known_horizon_are_joined_and_only_after_the_rebuild() {
        let mut abstention = Abstention::FromAll;
        abstention.narrow(&[(NodeTag(1), Hlc(10))].into());
        assert_eq!(groups().map(|id| abstention.covers(id, true)), [true; 4]);
        assert_eq!(groups().map(|id| abstention.covers(id, false)), [true, false, true, true]);
        assert_eq!([true, false].map(|is_rebuilding| abstention.is_total(is_rebuilding)), [true, false]);
    }

    #[test]
    fn a_late_survey_does_not_restart_an_abstention() {
        let mut abstention = Abstention::None;
        abstention.narrow(&BTreeMap::new());
        assert!(!abstention.is_active());
    }

    #[test]
    fn a_silent_executor_counts_only_with_the_groups_that_were_open_when_it_was_barred() {
        let mut findings = Findings { horizons: [(NodeTag(1), Hlc(10))].into(), ..Findings::default() };
        assert_eq!(groups().map(|id| findings.is_earlier(&id)), [true, false, true, true]);
        findings.bars.insert((NodeTag(1), NodeTag(2)));
        findings.barred_groups.insert(groups()[2]);
        assert_eq!(groups().map(|id| findings.is_earlier(&id)), [true, false, true, false]);
    }

    #[test]
    fn a_bar_narrows_to_the_earlier_groups_and_ends_with_them() {
        let (mut bars, executor) = (Bars::default(), NodeTag(1));
        let group = |timestamp| GroupId { timestamp: Hlc(timestamp), executor };
        let barred = |bars: &Bars| [5, 15].map(|timestamp| bars.contains(group(timestamp)));
        let outdated = bars.serial;
        bars.add(executor);
        assert!(!bars.listed(executor, outdated, Hlc(1), &[]));
        assert_eq!(barred(&bars), [true, true]);
        assert!(!bars.listed(executor, bars.serial, Hlc(10), &[group(5)]));
        assert_eq!(barred(&bars), [true, false]);
        assert!(bars.listed(executor, bars.serial, Hlc(20), &[group(15)]));
        assert_eq!(barred(&bars), [false, false]);
    }
}
