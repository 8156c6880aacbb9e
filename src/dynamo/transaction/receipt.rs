//! Lets `WAIT` count the replicas of transactions that were acknowledged before they were applied.
//!
//! A connection keeps one [`Receipt`] for each executor, and each executor keeps an [`ApplyLog`]. Both have a bounded
//! size, so the count is a lower bound after a node has missed writes.

use crate::domain::causality::{Hlc, NodeTag};
use crate::dynamo::message::transaction::GroupId;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The number of missed groups that an executor remembers for each node.
const MISSES_MAX: usize = 1024;

/// Describes one connection's transactions at one executor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The node that ran them.
    pub executor: NodeTag,
    /// The timestamp of the first group.
    pub first: Hlc,
    /// The timestamp of the last group.
    pub last: Hlc,
    /// The home nodes of all written keys.
    pub homes: Vec<NodeTag>,
    /// The lowest numbers among those keys.
    copies: Copies,
}

/// How many home nodes a key has, and how many of them vote. Without learners, only the first number is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u16", into = "u16")]
struct Copies {
    all: u8,
    voters: u8,
}

impl From<u16> for Copies {
    fn from(encoded: u16) -> Copies {
        let [all, learners] = encoded.to_le_bytes();
        Copies { all, voters: all.saturating_sub(learners) }
    }
}

impl From<Copies> for u16 {
    fn from(Copies { all, voters }: Copies) -> u16 {
        u16::from_le_bytes([all, all - voters])
    }
}

impl Copies {
    fn lowest(self, other: Copies) -> Copies {
        Copies { all: self.all.min(other.all), voters: self.voters.min(other.voters) }
    }
}

/// Where a transaction has written some keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// Their home nodes, starting with the voters.
    pub homes: SmallVec<[NodeTag; 3]>,
    /// The number of voters.
    pub voters: u8,
    /// The number of home nodes that have to acknowledge the writes.
    pub w: u8,
}

impl Receipt {
    /// The receipt for one transaction of a group. Returns `None` if it has no writes.
    pub fn new(id: GroupId, written: &[Written]) -> Option<Receipt> {
        let copies = written.iter().map(|keys| Copies { all: keys.homes.len() as u8, voters: keys.voters });
        let copies = copies.reduce(Copies::lowest)?;
        let mut homes: Vec<NodeTag> = written.iter().flat_map(|keys| &keys.homes).copied().collect();
        homes.sort_unstable();
        homes.dedup();
        Some(Receipt { executor: id.executor, first: id.timestamp, last: id.timestamp, homes, copies })
    }

    /// Adds another receipt of the same executor.
    pub fn merge(&mut self, other: &Receipt) {
        (self.first, self.last) = (self.first.min(other.first), self.last.max(other.last));
        self.copies = self.copies.lowest(other.copies);
        for home in &other.homes {
            if !self.homes.contains(home) {
                self.homes.push(*home);
            }
        }
    }

    /// The number of replicas besides the first that had logged each write before the reply. With the first replica,
    /// they form a majority of the voters.
    pub fn replicas_at_reply(&self) -> usize {
        usize::from(self.copies.voters / 2)
    }

    /// The number of replicas besides the first that have each write, if only these nodes have missed any.
    pub fn replicas_without(&self, missed: &[NodeTag]) -> usize {
        let missing = missed.iter().filter(|node| self.homes.contains(node)).count();
        usize::from(self.copies.all).saturating_sub(missing + 1).max(self.replicas_at_reply())
    }
}

/// An executor's record of the groups that it has acknowledged before they were applied, by timestamp.
#[derive(Debug, Default)]
pub struct ApplyLog {
    /// The first group that was acknowledged early since the node started.
    first: Option<Hlc>,
    applying: BTreeSet<Hlc>,
    misses: BTreeMap<NodeTag, Misses>,
}

#[derive(Debug, Default)]
struct Misses {
    recent: BTreeSet<Hlc>,
    /// The node may have missed any group up to this one.
    forgotten: Option<Hlc>,
}

impl ApplyLog {
    /// Records that a group is about to be acknowledged.
    pub fn begin(&mut self, group: Hlc) {
        self.first = Some(self.first.map_or(group, |first| first.min(group)));
        self.applying.insert(group);
    }

    /// Records that all home nodes except `missed` have applied a group.
    pub fn end(&mut self, group: Hlc, missed: &[NodeTag]) {
        self.applying.remove(&group);
        for node in missed {
            let misses = self.misses.entry(*node).or_default();
            misses.recent.insert(group);
            if misses.recent.len() > MISSES_MAX {
                misses.forgotten = misses.forgotten.max(misses.recent.pop_first());
            }
        }
    }

    /// The number of groups that are being applied.
    pub fn backlog(&self) -> usize {
        self.applying.len()
    }

    /// Whether one of these groups is being applied.
    pub fn is_applying(&self, groups: &RangeInclusive<Hlc>) -> bool {
        overlaps(&self.applying, groups)
    }

    /// The nodes that may have missed one of these groups. Returns `None` if some ran before this node restarted.
    pub fn missed(&self, groups: &RangeInclusive<Hlc>) -> Option<Vec<NodeTag>> {
        let has_missed =
            |misses: &Misses| misses.forgotten >= Some(*groups.start()) || overlaps(&misses.recent, groups);
        let nodes = self.misses.iter().filter(|(_, misses)| has_missed(misses)).map(|(node, _)| *node);
        (self.first? <= *groups.start()).then(|| nodes.collect())
    }
}

fn overlaps(set: &BTreeSet<Hlc>, range: &RangeInclusive<Hlc>) -> bool {
    set.range(*range.start()..).next().is_some_and(|next| next <= range.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_miss_is_still_reported_after_its_group_is_forgotten() {
        let (mut log, last) = (ApplyLog::default(), 3 * MISSES_MAX as u64);
        for group in (2..=last).step_by(2).map(Hlc) {
            log.begin(group);
            log.end(group, &[NodeTag(7)]);
        }
        let missed = |group| log.missed(&(Hlc(group)..=Hlc(group))).map(|nodes| nodes.len());
        assert_eq!([1, 2, last - 1, last].map(missed), [None, Some(1), Some(0), Some(1)]);
    }
}
