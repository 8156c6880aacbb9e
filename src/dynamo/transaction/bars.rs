//! The executors whose earlier groups get no lock at this node, because a neighbor has lost locks that they may rely on.

use crate::domain::causality::{Hlc, NodeTag};
use crate::dynamo::message::transaction::GroupId;
use std::collections::BTreeMap;

/// The executors that are barred at this node.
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
