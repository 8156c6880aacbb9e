//! Decides whether a process that presents a node's id is the current one, or runs on a copy of its directory.
//!
//! Every start begins an [`Incarnation`]. A directory keeps its [`Lineage`]: its latest incarnations, each with the last
//! commit that it left on disk. A running node reports its [`Position`] to all others, and each of them is a
//! [`Witness`] that checks the lineage in every handshake.
//!
//! # Rules
//! 1. A node reports only commits that are fsynced. No crash or power failure can therefore put a directory behind a
//!    reported position, and no clock is involved.
//! 2. A directory whose lineage lacks a reported position is *outdated*. Its node is refused until it has restarted to
//!    rebuild. *Without this rule,* it revives keys whose tombstones were collected, and counts in quorums for writes
//!    that it no longer has.
//! 3. A node that rebuilds everything starts a new lineage, and positions from before a lineage are not checked.
//! 4. A new incarnation at another place waits while the previous one is connected. It is a *duplicate* if that one
//!    keeps reporting, and takes over if that one falls silent. This rule precedes rule 2, because a clone is usually
//!    outdated too, and must not rebuild in place of its original.
//! 5. A witness saves the positions before it collects garbage, so that rule 2 holds after it has restarted.

use crate::domain::causality::NodeId;
use crate::dynamo::gossip::state::IDS_MAX;
use crate::dynamo::message::control::{Incarnation, Position};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How many incarnations a lineage keeps. They have to fit into a handshake.
const LINEAGE_MAX: usize = 64;

/// How long a connected incarnation may be silent before another one can take over.
pub const SILENCE_MAX: Duration = Duration::from_secs(4);

/// For this long after a rival has appeared, a report may still be the last one of a process that has ended.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(1);

/// Why a node must stop serving. If several reasons apply, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dismissal {
    /// It is a [cluster of its own](super::lone_node), but a seed belongs to another one.
    Lone,
    /// Its directory is outdated. The cluster has seen the start with this number.
    Outdated(u64),
    /// Another process runs under its id.
    Duplicate,
    /// It was declared dead, and may return as a new node.
    Forgotten,
    /// It was removed and stays out, because it was asked to leave or forgotten with `FORCE`, or because its whole
    /// region may have been given up.
    Removed,
}

/// The latest incarnations of a directory, oldest first, each at its last commit. The current one has no last commit
/// yet, and counts as infinitely far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage(Vec<Position>);

impl Lineage {
    /// Begins an incarnation, which has found the store at `commit`.
    pub fn begin(&mut self, incarnation: Incarnation, commit: u64) {
        if let Some(previous) = self.0.last_mut() {
            previous.commit = commit;
        }
        self.0.push(Position { incarnation, commit: u64::MAX });
        self.0.drain(..self.0.len().saturating_sub(LINEAGE_MAX));
    }

    /// The running incarnation. An old saved entry has an empty lineage.
    pub fn current(&self) -> Option<Incarnation> {
        self.0.last().map(|last| last.incarnation)
    }

    fn lacks(&self, seen: Position) -> bool {
        self.0.first().is_some_and(|first| first.incarnation.start_number <= seen.incarnation.start_number)
            && !self.0.iter().any(|own| own.incarnation == seen.incarnation && own.commit >= seen.commit)
    }
}

/// Why a witness refuses a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Objection {
    /// Rule 2, with the latest start number that the witness has seen.
    #[error("the refused node runs on an old copy of its data directory, and has to rebuild first")]
    Outdated(u64),
    /// Rule 4, while it is undecided.
    #[error("another process with the refused node's id is still connected; this ends within seconds if it has died")]
    Contested,
    /// Rule 4.
    #[error("the refused node is a copy of a node that is still running")]
    Duplicate,
}

impl Objection {
    /// What follows for the refused node, unless it only has to retry.
    pub fn dismissal(self) -> Option<Dismissal> {
        match self {
            Objection::Outdated(start_number) => Some(Dismissal::Outdated(start_number)),
            Objection::Contested => None,
            Objection::Duplicate => Some(Dismissal::Duplicate),
        }
    }
}

/// The incarnation of a node that was admitted last.
#[derive(Debug)]
struct Incumbent {
    incarnation: Incarnation,
    place: String,
    heard_at: Duration,
    /// Another incarnation that is waiting, and when it appeared.
    rival: Option<(Incarnation, Duration)>,
}

/// The latest known position of each node.
pub type Positions = BTreeMap<NodeId, Position>;

/// What one node has seen of the others. Times come from any monotonic clock.
#[derive(Debug, Default)]
pub struct Witness {
    positions: Positions,
    incumbents: BTreeMap<NodeId, Incumbent>,
}

impl Witness {
    /// Continues with the positions that an earlier incarnation saved.
    pub fn new(positions: Positions) -> Witness {
        Witness { positions, incumbents: BTreeMap::new() }
    }

    pub fn positions(&self) -> &Positions {
        &self.positions
    }

    /// Records a node's report. Reports may arrive in any order.
    pub fn heard(&mut self, node: NodeId, position: Position, now: Duration) {
        let known = self.positions.entry(node).or_insert(position);
        *known = position.max(*known);
        if let Some(incumbent) = self.incumbents.get_mut(&node).filter(|own| own.incarnation == position.incarnation) {
            incumbent.heard_at = now;
        }
    }

    /// Applies rule 2.
    pub fn check(&self, node: NodeId, lineage: &Lineage) -> Result<(), Objection> {
        match self.positions.get(&node) {
            Some(seen) if lineage.lacks(*seen) => Err(Objection::Outdated(seen.incarnation.start_number)),
            _ => Ok(()),
        }
    }

    /// Applies rules 4 and 2 to a node that connects from `place`, which no two running processes share.
    /// `is_connected` says whether a connection from that node is open already.
    pub fn admit(
        &mut self,
        node: NodeId,
        lineage: &Lineage,
        place: String,
        is_connected: bool,
        now: Duration,
    ) -> Result<(), Objection> {
        let Some(incarnation) = lineage.current() else { return Ok(()) };
        if let Some(incumbent) = self.incumbents.get_mut(&node)
            && (incumbent.incarnation != incarnation && incumbent.place != place)
            && (is_connected && now < incumbent.heard_at + SILENCE_MAX)
        {
            let since = incumbent.rival.filter(|(rival, _)| *rival == incarnation).map_or(now, |(_, since)| since);
            incumbent.rival = Some((incarnation, since));
            let is_alive = incumbent.heard_at > since + REPORT_DELAY_MAX;
            return Err(if is_alive { Objection::Duplicate } else { Objection::Contested });
        }
        self.check(node, lineage)?;
        if self.incumbents.len() >= IDS_MAX {
            // Nodes that connected but never joined are not removed otherwise.
            self.incumbents.retain(|node, _| self.positions.contains_key(node));
        }
        self.incumbents.insert(node, Incumbent { incarnation, place, heard_at: now, rival: None });
        Ok(())
    }

    /// Drops the nodes that were removed from the cluster.
    pub fn forget(&mut self, removed: &BTreeSet<NodeId>) {
        self.positions.retain(|node, _| !removed.contains(node));
        self.incumbents.retain(|node, _| !removed.contains(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId([1; 20]);

    fn started(directory: &Lineage, start_number: u64, nonce: u64, commit: u64) -> Lineage {
        let mut lineage = directory.clone();
        lineage.begin(Incarnation { start_number, nonce }, commit);
        lineage
    }

    fn report(witness: &mut Witness, lineage: &Lineage, commit: u64, second: u64) {
        witness.heard(NODE, Position { incarnation: lineage.current().unwrap(), commit }, Duration::from_secs(second));
    }

    #[test]
    fn a_directory_is_outdated_until_it_rebuilds_however_far_it_runs_alone() {
        let (mut witness, first) = (Witness::default(), started(&Lineage::default(), 1, 7, 0));
        report(&mut witness, &first, 100, 0);
        report(&mut witness, &first, 90, 0);
        let (restarted, restored) = (started(&first, 2, 8, 100), started(&first, 2, 9, 99));
        assert_eq!((witness.check(NODE, &first), witness.check(NODE, &restarted)), (Ok(()), Ok(())));
        assert_eq!(witness.check(NODE, &restored), Err(Objection::Outdated(1)));
        assert_eq!(witness.check(NODE, &started(&restored, 3, 1, 5000)), Err(Objection::Outdated(1)));
        report(&mut witness, &restarted, 0, 0);
        assert_eq!(witness.check(NODE, &started(&first, 2, 9, 100)), Err(Objection::Outdated(2)));
        assert_eq!(witness.check(NODE, &started(&Lineage::default(), 3, 1, 0)), Ok(()));
        assert_eq!(witness.check(NODE, &Lineage::default()), Ok(()));
    }

    #[test]
    fn a_node_may_restart_any_number_of_times_unseen() {
        let (mut witness, mut lineage) = (Witness::default(), started(&Lineage::default(), 1, 7, 0));
        report(&mut witness, &lineage, 100, 0);
        for start_number in 2..200 {
            lineage = started(&lineage, start_number, u64::MAX, u64::MAX - 1);
            assert_eq!(witness.check(NODE, &lineage), Ok(()));
        }
        assert!(postcard::to_allocvec(&lineage).unwrap().len() < 2048);
    }

    #[test]
    fn a_rival_is_a_duplicate_only_if_the_original_keeps_reporting() {
        let original = started(&Lineage::default(), 1, 7, 0);
        let rival = started(&original, 2, 8, 0);
        let outcome = |last_report, place: &str, is_connected, second| {
            let mut witness = Witness::default();
            witness.admit(NODE, &original, "here".into(), false, Duration::ZERO).unwrap();
            let first = witness.admit(NODE, &rival, "there".into(), true, Duration::from_secs(1));
            assert_eq!(first, Err(Objection::Contested));
            report(&mut witness, &original, 0, last_report);
            witness.admit(NODE, &rival, place.into(), is_connected, Duration::from_secs(second))
        };
        assert_eq!(outcome(3, "there", true, 3), Err(Objection::Duplicate));
        assert_eq!(outcome(1, "there", true, 3), Err(Objection::Contested));
        assert_eq!(outcome(1, "there", true, 5), Ok(()));
        assert_eq!(outcome(3, "there", false, 3), Ok(()));
        assert_eq!(outcome(3, "here", true, 3), Ok(()));
    }
}
