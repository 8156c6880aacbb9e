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

#[cfg(test)]
mod tests;

use crate::domain::causality::{Hlc, NodeTag};
use crate::dynamo::message::stability::{Report, Stage};
use std::collections::{BTreeMap, BTreeSet};

/// What the driver sees when it lets the machine take a step.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    /// Names who is a member, in which incarnations, and how many copies each database keeps.
    pub tag: u64,
    /// The other members.
    pub others: BTreeSet<NodeTag>,
    /// No connection with an older incarnation of any member is left.
    pub closed: bool,
    /// Everything has ended that was under way at the last [`StabilityTracker::clock_read`]. Look at this before gathering `missed`.
    pub drained: bool,
    /// The members that missed a write coordinated here, noted since the last step.
    pub missed: BTreeSet<NodeTag>,
    /// Copies are kept here for others.
    pub keeps_copies: bool,
    /// The time has come for another cycle.
    pub due: bool,
}

/// What the state machine waits for; ask after each step. Doing it twice is harmless.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time, or others.
    Nothing,
    /// Read the clock, so that every later stamp is above, *then* begin to watch what is under way: [`StabilityTracker::clock_read`].
    ReadClock,
    /// Compare with these from beginning to end, beginning from now on: [`StabilityTracker::compared`].
    Compare(u64, BTreeSet<NodeTag>),
    /// Have these (this node itself among them) fsync all they have taken in by now: [`StabilityTracker::synced`].
    Sync(u64, BTreeSet<NodeTag>),
}

/// How far a clock goes on before it is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockGoal {
    /// To the present.
    Present,
    /// As far as another member's watermark.
    Watermark(Hlc),
}

/// Which of two members begins: so that each of many begins with about half of the others.
pub fn begins(own: NodeTag, other: NodeTag) -> bool {
    (own < other) == ((own.0 ^ other.0) & 1 == 0)
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    /// Waits for its turn, or, in a round, for connections to be closed.
    Resting,
    /// The clock is to be read.
    ReadingClock,
    /// Requests with stamps up to the reading are under way.
    Draining,
    /// Round only: waits until all are.
    Closed,
    /// Homes are being compared with.
    Comparing(BTreeSet<NodeTag>),
    /// Members are fsyncing.
    Syncing(BTreeSet<NodeTag>),
    /// Round only: waits until all have.
    Compared,
}

/// The machine. See the module.
#[derive(Clone, Debug)]
pub struct StabilityTracker {
    me: NodeTag,
    tag: u64,
    others: BTreeSet<NodeTag>,
    /// Whether this is a round, not a cycle.
    round: bool,
    state: State,
    /// Counts clock readings and what is wanted for them.
    generation: u64,
    upto: Hlc,
    missed: BTreeSet<NodeTag>,
    watermark: Hlc,
    reports: BTreeMap<NodeTag, Report>,
}

impl StabilityTracker {
    /// A member that has said nothing in this incarnation yet.
    pub fn new(me: NodeTag) -> StabilityTracker {
        StabilityTracker {
            me,
            tag: 0,
            others: BTreeSet::new(),
            round: true,
            state: State::Resting,
            generation: 0,
            upto: Hlc(0),
            missed: BTreeSet::new(),
            watermark: Hlc(0),
            reports: BTreeMap::new(),
        }
    }

    /// Another member has reported. Its watermark is remembered for ever, its stage until the next report.
    pub fn heard(&mut self, from: NodeTag, report: Report) {
        let watermark = self.reports.get(&from).map_or(Hlc(0), |known| known.watermark);
        let gc_watermark = self.reports.get(&from).map_or(Hlc(0), |known| known.gc_watermark);
        self.reports.insert(
            from,
            Report {
                watermark: watermark.max(report.watermark),
                gc_watermark: gc_watermark.max(report.gc_watermark),
                ..report
            },
        );
    }

    /// Takes a step, as far as the facts allow. Call it again after anything has happened, and now and then.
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
            // Everything that has ended by now lies with some home, and in a round every two homes compare.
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

    /// What is to be done now.
    pub fn wanted(&self) -> Action {
        match &self.state {
            State::ReadingClock => Action::ReadClock,
            State::Comparing(left) if !left.is_empty() => Action::Compare(self.generation, left.clone()),
            State::Syncing(left) if !left.is_empty() => Action::Sync(self.generation, left.clone()),
            _ => Action::Nothing,
        }
    }

    /// How far the clock is to go on before it is read. `waits`: something is here that can be forgotten once time has passed.
    pub fn clock_goal(&self, waits: bool) -> ClockGoal {
        if waits && !self.round {
            return ClockGoal::Present;
        }
        ClockGoal::Watermark(self.watermarks().max().unwrap_or_default())
    }

    /// The clock has been read: every later stamp of this node is above `upto`.
    pub fn clock_read(&mut self, upto: Hlc) {
        if self.state == State::ReadingClock {
            (self.upto, self.state) = (upto, State::Draining);
        }
    }

    /// A comparison that was wanted under this generation, and began afterwards, has come to its end.
    pub fn compared(&mut self, generation: u64, node: NodeTag) {
        if let State::Comparing(left) = &mut self.state
            && generation == self.generation
        {
            left.remove(&node);
        }
    }

    /// A member has fsynced everything it had taken in when it was asked under this generation, and no request of then runs there.
    pub fn synced(&mut self, generation: u64, node: NodeTag) {
        if let State::Syncing(left) = &mut self.state
            && generation == self.generation
        {
            left.remove(&node);
        }
    }

    /// What to tell the others; `gc_watermark` is this node's.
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

    /// Whether a round is under way: watermarks stand still.
    pub fn in_round(&self) -> bool {
        self.round
    }

    /// The greatest GC watermark of the other members, once all of them count this node in (they have reported under its tag).
    pub fn gc_watermark_of_all(&self) -> Option<Hlc> {
        let counted = self.tag != 0 && self.all_at_least(Stage::Draining);
        counted.then(|| self.gc_watermarks().max().unwrap_or_default())
    }

    /// Above what a newcomer stamps, once all of the other members count it in: what they have settled, and what any of them is
    /// about to settle by what was said before it came.
    pub fn stable_of_all(&self) -> Option<Hlc> {
        self.gc_watermark_of_all().map(|gc_watermark| self.watermarks().fold(gc_watermark, Hlc::max))
    }

    fn watermarks(&self) -> impl Iterator<Item = Hlc> {
        self.others.iter().filter_map(|node| self.reports.get(node)).map(|report| report.watermark)
    }

    fn gc_watermarks(&self) -> impl Iterator<Item = Hlc> {
        self.others.iter().filter_map(|node| self.reports.get(node)).map(|report| report.gc_watermark)
    }

    /// No member has computed a higher cluster watermark, heard of or not: this one's own watermark holds all of them down. Only after a
    /// restart one may have, for as long as watermarks of the incarnation before are under way.
    pub fn cluster_watermark_max(&self) -> Hlc {
        self.watermark.max(self.cluster_watermark().0)
    }

    /// The cluster watermark, no lower than what others have computed; and whose watermark is the least.
    pub fn cluster_watermark(&self) -> (Hlc, NodeTag) {
        let watermarks = self.others.iter().chain([&self.me]).map(|node| (self.watermark_of(*node), *node));
        let (least, holder) = watermarks.min().unwrap_or((self.watermark, self.me));
        (self.gc_watermarks().fold(least, Hlc::max), holder)
    }
}
