//! Causal stability: finds the timestamp up to which every home node has every write, so that older tombstones can be
//! garbage-collected (Dynamo paper §4.4, §4.6).
//!
//! Each node has a *watermark*. The lowest watermark of all nodes is the *cluster watermark*. The last cluster
//! watermark that a node has saved is its *GC watermark* (`gc_watermark`), which garbage collection uses.
//!
//! A tombstone cannot be dropped because of its age alone, since a delayed write could then resurrect the deleted
//! value. Instead, each node announces how far *its own* writes are durable on all their home nodes, and only data
//! below the lowest announcement is collected. After a failure that may have lost writes, no node advances until every
//! pair of home nodes has run anti-entropy.
//!
//! # Contract
//! - A node's watermark is an HLC. Every write that the node coordinated up to that time has been fsynced by every home
//!   node, and every timestamp that it will ever issue is higher. For a node that is down, its last watermark applies.
//! - In each pair of home nodes, only one starts the comparison ([`begins`]), so no pair compares twice in a round.
//! - A node advances its watermark for the mere passage of time only if
//!   [something is waiting](StabilityTracker::clock_goal) for that time. All other nodes then advance as far as the
//!   furthest such node, because the lowest watermark would otherwise hold it back.
//! - In normal operation a watermark advances in a *cycle*. The node reads the clock, waits for every request that may
//!   carry an earlier timestamp, and compares with each home node that missed one of its writes. It then asks every
//!   node to fsync what it has received and to finish the requests that it ran in the meantime, because those may have
//!   read older data.
//! - After any change to the set of nodes, their incarnations or the replication factors (summarized by the *tag*),
//!   watermarks stop until a *round* completes. First, every node closes the connections of older incarnations and
//!   finishes all requests read from them. Second, every pair of home nodes compares and fsyncs. Third, no node holds
//!   copies for another node any longer.
//! - If that takes too long, a [`resumable`] round raises the watermarks without ending the ordinary one.
//! - A watermark never decreases, regardless of the content and order of the reports.
//!
//! # Invariants
//! - A comparison or fsync from before the current clock reading does not count towards that reading. Actions carry a
//!   *generation* to enforce this.
//! - A node's watermark does not advance while it holds copies for other nodes, because such a copy may be arbitrarily
//!   old.
//!
//! # Non-goals
//! This module does not send, fsync or delete anything. It keeps one watermark for the whole node rather than one per
//! partition: a node that is down would block all of them anyway, and copies only have to carry a single number.

pub mod lag;
pub mod resumable;
#[cfg(test)]
mod tests;

use crate::domain::causality::{Hlc, NodeTag};
use crate::dynamo::message::stability::{Report, Stage};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The driver's observations for one step.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    /// A fingerprint of the members, their incarnations and the replication factors.
    pub tag: u64,
    /// The other members.
    pub others: BTreeSet<NodeTag>,
    /// Whether all connections to older incarnations of members are closed.
    pub closed: bool,
    /// Whether all requests that were running at the last [`StabilityTracker::clock_read`] have finished. Check this
    /// before collecting `missed`.
    pub drained: bool,
    /// The nodes that have missed a write from this coordinator since the last step.
    pub missed: BTreeSet<NodeTag>,
    /// Whether this node holds copies for other nodes.
    pub keeps_copies: bool,
    /// Whether it is time for another cycle.
    pub due: bool,
}

/// The action that the state machine is waiting for. The driver checks it after each step, and may safely repeat it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// The machine is waiting for time to pass or for other nodes.
    Nothing,
    /// Read the clock so that all later timestamps are higher, and only *then* start tracking the running requests.
    /// Report with [`StabilityTracker::clock_read`].
    ReadClock,
    /// Start a new, full comparison with each of these nodes. Report with [`StabilityTracker::compared`].
    Compare(u64, BTreeSet<NodeTag>),
    /// Ask these nodes, including this one, to fsync everything that they have received. Report with
    /// [`StabilityTracker::synced`].
    Sync(u64, BTreeSet<NodeTag>),
}

/// How far to advance the clock before reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockGoal {
    /// To the present.
    Present,
    /// As far as another member's watermark.
    Watermark(Hlc),
}

/// How often a node raises its watermark and repeats its report. A cycle costs messages to every node, so it grows with
/// the cluster, which keeps each node's messages per second constant. By default, it takes a second for up to 100 nodes.
pub fn cycle(nodes: usize, probe_period: Duration) -> Duration {
    const REPORTS_PER_PROBE: u32 = 40;
    (probe_period * nodes as u32 / REPORTS_PER_PROBE).max(Duration::from_secs(1))
}

/// Whether `own` starts the comparison with `other`. Each node starts about half of its comparisons.
pub fn begins(own: NodeTag, other: NodeTag) -> bool {
    (own < other) == ((own.0 ^ other.0) & 1 == 0)
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum State {
    /// Waiting for the next cycle or, in a round, for old connections to close.
    #[default]
    Resting,
    /// Waiting for the driver to read the clock.
    ReadingClock,
    /// Waiting for the requests with timestamps up to the clock reading to finish.
    Draining,
    /// In a round, waiting for all nodes to close their old connections and drain.
    Closed,
    /// Comparing with these nodes.
    Comparing(BTreeSet<NodeTag>),
    /// Waiting for these nodes to fsync.
    Syncing(BTreeSet<NodeTag>),
    /// In a round, waiting for all nodes to finish comparing.
    Compared,
}

/// The state machine that computes one node's watermark and the cluster watermark.
#[derive(Clone, Debug, Default)]
pub struct StabilityTracker {
    me: NodeTag,
    tag: u64,
    others: BTreeSet<NodeTag>,
    /// Whether this is a round, not a cycle.
    round: bool,
    state: State,
    /// Increases with each clock reading and action, so that stale results are ignored.
    generation: u64,
    upto: Hlc,
    missed: BTreeSet<NodeTag>,
    watermark: Hlc,
    /// The highest result of a resumable round.
    settled: Hlc,
    reports: BTreeMap<NodeTag, Report>,
}

impl StabilityTracker {
    /// Creates the tracker for a new incarnation, with a watermark of zero.
    pub fn new(me: NodeTag) -> StabilityTracker {
        StabilityTracker { me, round: true, ..StabilityTracker::default() }
    }

    /// Records another node's report. Its watermarks never decrease, while its stage is replaced by each report.
    pub fn heard(&mut self, from: NodeTag, report: Report) {
        let known = self.reports.entry(from).or_insert(report);
        let watermark = known.watermark.max(report.watermark);
        *known = Report { watermark, gc_watermark: known.gc_watermark.max(report.gc_watermark), ..report };
    }

    /// Advances the machine if the inputs allow it. Call this after every event, and periodically.
    pub fn step(&mut self, inputs: Inputs) {
        if inputs.tag != self.tag || inputs.others != self.others {
            (self.tag, self.others) = (inputs.tag, inputs.others);
            (self.round, self.state) = (true, State::Resting);
        }
        self.missed.extend(inputs.missed.iter().filter(|node| self.others.contains(node)));
        match &self.state {
            State::Resting if self.round && inputs.closed => self.read_clock(),
            State::Resting if !self.round && inputs.due => self.read_clock(),
            State::Draining if !inputs.drained => {}
            State::Draining if self.round => self.state = State::Closed,
            State::Draining if !inputs.keeps_copies => {
                let missed = std::mem::take(&mut self.missed);
                self.compare(missed);
            }
            State::Closed if self.all_at_least(Stage::Closed) && !inputs.keeps_copies => {
                let mine = self.others.iter().copied().filter(|other| begins(self.me, *other)).collect();
                self.compare(mine);
            }
            State::Comparing(left) if left.is_empty() => self.sync(),
            State::Syncing(left) if left.is_empty() && self.round => {
                self.state = State::Compared;
                self.step_compared();
            }
            State::Syncing(left) if left.is_empty() => self.raise_watermark(),
            State::Compared => self.step_compared(),
            _ => {}
        }
    }

    /// Takes the result of a resumable round, unless the tag has changed. A new member may have relied on a report since.
    pub fn settle(&mut self, tag: u64, cluster_watermark: Hlc) {
        if tag == self.tag {
            self.settled = self.settled.max(cluster_watermark);
            self.watermark = self.watermark.max(cluster_watermark);
        }
    }

    fn step_compared(&mut self) {
        if self.all_at_least(Stage::Compared) {
            self.round = false;
            self.raise_watermark();
        }
    }

    fn read_clock(&mut self) {
        self.generation += 1;
        self.state = State::ReadingClock;
        if self.round {
            // Every finished write is on some home node, and a round compares every pair of home nodes anyway.
            self.missed.clear();
        }
    }

    fn compare(&mut self, left: BTreeSet<NodeTag>) {
        self.generation += 1;
        self.state = State::Comparing(left);
    }

    fn sync(&mut self) {
        self.generation += 1;
        let mut left = self.others.clone();
        left.insert(self.me);
        self.state = State::Syncing(left);
    }

    fn raise_watermark(&mut self) {
        self.watermark = self.watermark.max(self.upto);
        self.state = State::Resting;
    }

    /// The action that the driver should perform now.
    pub fn wanted(&self) -> Action {
        match &self.state {
            State::ReadingClock => Action::ReadClock,
            State::Comparing(left) if !left.is_empty() => Action::Compare(self.generation, left.clone()),
            State::Syncing(left) if !left.is_empty() => Action::Sync(self.generation, left.clone()),
            _ => Action::Nothing,
        }
    }

    /// How far to advance the clock before reading it. `waits` is true if this node has garbage that can be collected
    /// once enough time has passed.
    pub fn clock_goal(&self, waits: bool) -> ClockGoal {
        if waits && !self.round {
            return ClockGoal::Present;
        }
        ClockGoal::Watermark(self.watermarks().max().unwrap_or_default())
    }

    /// Records the clock reading. All later timestamps of this node must be above `upto`.
    pub fn clock_read(&mut self, upto: Hlc) {
        if self.state == State::ReadingClock {
            (self.upto, self.state) = (upto, State::Draining);
        }
    }

    /// Records a completed comparison, which must have started after it was requested with this generation.
    pub fn compared(&mut self, generation: u64, node: NodeTag) {
        if let State::Comparing(left) = &mut self.state
            && generation == self.generation
        {
            left.remove(&node);
        }
    }

    /// Records that a node has fsynced all data and finished all requests that it had when it was asked with this
    /// generation.
    pub fn synced(&mut self, generation: u64, node: NodeTag) {
        if let State::Syncing(left) = &mut self.state
            && generation == self.generation
        {
            left.remove(&node);
        }
    }

    /// The report to send to other nodes, given this node's GC watermark.
    pub fn report(&self, gc_watermark: Hlc) -> Report {
        Report { tag: self.tag, stage: self.stage(), watermark: self.watermark, gc_watermark }
    }

    fn stage(&self) -> Stage {
        if !self.round {
            return Stage::Compared;
        }
        match self.state {
            State::Resting | State::ReadingClock | State::Draining => Stage::Draining,
            State::Compared => Stage::Compared,
            _ => Stage::Closed,
        }
    }

    fn all_at_least(&self, stage: Stage) -> bool {
        self.others.iter().all(|node| self.reports.get(node).is_some_and(|r| r.tag == self.tag && r.stage >= stage))
    }

    /// The watermark of a node, as far as it is known here.
    pub fn watermark_of(&self, node: NodeTag) -> Hlc {
        if node == self.me { self.watermark } else { self.reports.get(&node).map_or(Hlc(0), |report| report.watermark) }
    }

    /// Whether a round is in progress, during which watermarks do not advance.
    pub fn in_round(&self) -> bool {
        self.round
    }

    /// The highest GC watermark of the other nodes, or `None` until all of them have reported with this node's current
    /// tag.
    pub fn gc_watermark_of_all(&self) -> Option<Hlc> {
        let counted = self.tag != 0 && self.all_at_least(Stage::Draining);
        counted.then(|| self.gc_watermarks().max().unwrap_or_default())
    }

    /// The timestamp that a new node's writes must exceed, or `None` until all other nodes know of the new node. It
    /// covers what those nodes consider stable, and what they may yet consider stable based on reports from before the
    /// join.
    pub fn stable_of_all(&self) -> Option<Hlc> {
        self.gc_watermark_of_all().map(|gc_watermark| self.watermarks().fold(gc_watermark, Hlc::max))
    }

    fn watermarks(&self) -> impl Iterator<Item = Hlc> {
        self.others.iter().filter_map(|node| self.reports.get(node)).map(|report| report.watermark)
    }

    fn gc_watermarks(&self) -> impl Iterator<Item = Hlc> {
        self.others.iter().filter_map(|node| self.reports.get(node)).map(|report| report.gc_watermark)
    }

    /// An upper bound on the cluster watermark that any node has computed, because this node's watermark limits them
    /// all. The bound can be too low after a restart, while the previous incarnation's watermarks are still in flight.
    pub fn cluster_watermark_max(&self) -> Hlc {
        self.watermark.max(self.cluster_watermark())
    }

    /// Returns the cluster watermark, raised to the highest reported GC watermark.
    pub fn cluster_watermark(&self) -> Hlc {
        let least = self.others.iter().map(|node| self.watermark_of(*node)).fold(self.watermark, Hlc::min);
        self.gc_watermarks().fold(least.max(self.settled), Hlc::max)
    }

    /// The node that the cluster watermark waits for. A node that is down or cannot store copies stops the watermarks of
    /// all others, so the first member among `unable` is named if there is one. Otherwise it is the node that is furthest
    /// behind in the round, or has the lowest watermark.
    pub fn awaited(&self, mut unable: impl Iterator<Item = NodeTag>) -> NodeTag {
        let progress = |node: &NodeTag| {
            let reported = || self.reports.get(node).filter(|report| report.tag == self.tag).map(|report| report.stage);
            (if *node == self.me { Some(self.stage()) } else { reported() }, self.watermark_of(*node))
        };
        let furthest_behind = || self.others.iter().copied().chain([self.me]).min_by_key(progress);
        unable.find(|node| *node == self.me || self.others.contains(node)).or_else(furthest_behind).unwrap_or(self.me)
    }
}
