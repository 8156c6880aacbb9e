//! A round of causal stability that survives restarts, for a cluster in which some node is always down.
//!
//! An ordinary round starts again whenever a node does. Here each node fixes a *cutoff*, and then works through
//! [`STAGES`]. A stage has one task for each other node, and begins once all nodes have finished the previous one. The
//! nodes gossip their progress, so only two of them have to be up at a time.
//!
//! # Contract
//! - When all nodes have finished, every write up to the lowest cutoff is on the disks of all its home nodes, and no
//!   running request or pending hint is older than that fact.
//! - A node that may have lost data must forget its progress. It then joins with a new nonce, and the first node that sees
//!   both nonces starts the next round. Whatever relies on the old work travels with the old nonce.
//! - A round belongs to one ring.

#[cfg(test)]
mod model;

use crate::domain::causality::{Hlc, NodeTag};
use crate::dynamo::message::stability::{Participation, RoundProgress};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What a node does for another. It begins after the requests that were running at the start of the stage have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Makes sure that the other node has received, or never will receive, all that any incarnation has sent to it.
    Flush,
    /// Waits for a moment without a hint for the other node, and then fsyncs.
    HandOff,
    /// Compares all common partitions, unless the other node [begins](super::begins) that.
    Compare,
}

/// The first two stages bring every write to some home node, and the third to all. The last two wait for older copies.
pub const STAGES: [Task; 5] = [Task::Flush, Task::HandOff, Task::Compare, Task::Flush, Task::HandOff];

/// Identifies one node's stage in one round, so that the result of an earlier task is ignored.
pub type StageId = (u64, u8);

/// One node's state, which the driver saves. An outdated copy only repeats some work.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ResumableRound {
    me: NodeTag,
    others: BTreeSet<NodeTag>,
    progress: RoundProgress,
    /// The nodes whose tasks of the current stage are done.
    done: BTreeSet<NodeTag>,
}

impl ResumableRound {
    /// The state of a node that knows of no round in the ring with this fingerprint.
    pub fn new(ring: u64, me: NodeTag, others: BTreeSet<NodeTag>) -> ResumableRound {
        ResumableRound {
            me,
            others,
            progress: RoundProgress { ring, ..RoundProgress::default() },
            done: BTreeSet::new(),
        }
    }

    /// What to tell other nodes.
    pub fn progress(&self) -> &RoundProgress {
        &self.progress
    }

    /// The watermark that the round can reach at best. It is zero if no node has joined.
    pub fn cutoff(&self) -> Hlc {
        self.progress.nodes.values().map(|node| node.cutoff).min().unwrap_or_default()
    }

    pub fn start_next(&mut self) {
        self.enter(self.progress.number + 1);
    }

    fn enter(&mut self, number: u64) {
        self.progress.number = number;
        self.progress.nodes.clear();
        self.done.clear();
    }

    /// Joins the round, unless this node has already. All its later timestamps must be above the cutoff.
    pub fn join(&mut self, cutoff_and_nonce: impl FnOnce() -> (Hlc, u64)) {
        self.progress.nodes.entry(self.me).or_insert_with(|| {
            let (cutoff, nonce) = cutoff_and_nonce();
            Participation { cutoff, nonce, finished: 0 }
        });
    }

    /// Merges what another node knows.
    pub fn heard(&mut self, theirs: &RoundProgress) {
        if theirs.ring != self.progress.ring || theirs.number < self.progress.number {
            return;
        }
        if theirs.number > self.progress.number {
            self.enter(theirs.number);
        }
        let known = &self.progress.nodes;
        if theirs.nodes.iter().any(|(tag, node)| known.get(tag).map_or(*tag == self.me, |own| own.nonce != node.nonce))
        {
            return self.start_next();
        }
        for (tag, node) in &theirs.nodes {
            let known = self.progress.nodes.entry(*tag).or_insert(*node);
            if *tag == self.me && node.finished > known.finished {
                self.done.clear();
            }
            known.finished = known.finished.max(node.finished);
        }
    }

    /// How many stages all nodes have finished.
    pub fn finished_by_all(&self) -> usize {
        let finished = |tag| self.progress.nodes.get(tag).map_or(0, |node| node.finished);
        self.others.iter().map(finished).fold(finished(&self.me), u8::min).into()
    }

    /// The stage that this node can work on, its task, and the nodes for which that is still to do.
    pub fn wanted(&self) -> Option<(StageId, Task, BTreeSet<NodeTag>)> {
        let own =
            self.progress.nodes.get(&self.me).filter(|own| usize::from(own.finished) == self.finished_by_all())?;
        Some(((own.nonce, own.finished), *STAGES.get(usize::from(own.finished))?, &self.others - &self.done))
    }

    /// Records that a task is done.
    pub fn completed(&mut self, stage: StageId, node: NodeTag) {
        let Some(own) = self.progress.nodes.get_mut(&self.me).filter(|own| (own.nonce, own.finished) == stage) else {
            return;
        };
        self.done.insert(node);
        if self.done.is_superset(&self.others) {
            own.finished += 1;
            self.done.clear();
        }
    }

    /// The cluster watermark, once all nodes have finished.
    pub fn watermark(&self) -> Option<Hlc> {
        (self.finished_by_all() == STAGES.len()).then(|| self.cutoff())
    }
}
