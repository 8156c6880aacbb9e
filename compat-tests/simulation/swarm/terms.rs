//! What the manual excuses, given the faults so far.
//!
//! Errors need a fault of the client's own node, or a second fault before the cluster has recovered from the first. In a
//! regional database, any fault may cause them. The history of a pair is checked to its end, unless one of these happens to it:
//!
//! | Exception | Page of the manual |
//! |---|---|
//! | With fallback nodes, or in a local or regional database, it is written while two nodes are faulty | consistency.md |
//! | A command on several keys runs unisolated while its node may lack a majority | transactions.md |
//! | Without DW, it was used in the second before all machines lost power | durability.md |
//! | With DW 2 or `appendfsync always`, a power cut leaves a write to it in doubt | durability.md |
//! | A blocking pop is interrupted during two faults, or its node crashes just after it | queues.md |
//! | Another node crashes during a blocking pop, and the client's node is forgotten later | queues.md |
//! | A write in doubt races with its deadline | consistency.md |
//! | An action that [needs its reply](Action::needs_reply) gets none | queues.md, transactions.md |

use super::scenario::{Crash, Trouble};
use crate::linearizable::history::{Action, Excuse, Operation};
use crate::linearizable::workload::Sequence;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// How long the nodes may take to notice that a fault has ended.
const DETECTION: Duration = Duration::from_secs(3);

/// The age of the oldest write that `everysec` may not have fsynced.
const UNSYNCED_MAX: Duration = Duration::from_millis(1_200);

/// A blocking pop that fails keeps trying for at least this long.
const RETRIED_POP_MIN: Duration = Duration::from_millis(500);

/// How long a reply takes to reach its client, or its node to log that it was sent.
const IN_PROGRESS: Duration = Duration::from_millis(20);

#[derive(Default)]
pub struct Terms {
    /// Whether a key accepts writes without a majority of its home nodes.
    pub is_sloppy: bool,
    /// Whether one failed node can cause `NOQUORUM` for a key that a transaction has just written.
    pub is_regional: bool,
    /// Whether a rebooted node serves without waiting for absent ones, because W nodes fsync every write.
    pub trusts_reboots: bool,
    /// When the latest fault began.
    last_fault: Duration,
    last_power_cut: Duration,
    /// Each node that crashed, and the period for which it may have forgotten the replies that it sent.
    crashes: Vec<(usize, Range<Duration>)>,
    /// Whether the ring may be changing, which needs more nodes than a stable ring does.
    pub is_moving: bool,
    /// The faults since the cluster was last healthy, each with its end if it has ended.
    faults: Vec<(Trouble, Option<Duration>)>,
    /// When all machines lost the writes that they had not fsynced.
    blackouts: Vec<Duration>,
    /// When each wiped node last lacked some of its data.
    rebuilds: BTreeMap<usize, Duration>,
    /// When each forgotten node was last in the ring.
    removals: BTreeMap<usize, Duration>,
}

impl Terms {
    pub fn begin(&mut self, trouble: &Trouble, now: Duration) {
        self.last_fault = now;
        if let Trouble::Down(node, crash) = trouble {
            let forgotten = if matches!(crash, Crash::Stop | Crash::Kill) { IN_PROGRESS } else { UNSYNCED_MAX };
            self.crashes.push((*node, now.saturating_sub(forgotten)..now + IN_PROGRESS));
        }
        if matches!(trouble, Trouble::Down(_, Crash::PowerCut | Crash::Blackout)) {
            self.last_power_cut = now;
        }
        self.faults.push((trouble.clone(), None));
    }

    pub fn end(&mut self, trouble: &Trouble, now: Duration) {
        self.faults
            .iter_mut()
            .filter(|(other, end)| other == trouble && end.is_none())
            .for_each(|(_, end)| *end = Some(now));
    }

    pub fn note_blackout(&mut self, now: Duration) {
        self.blackouts.push(now);
    }

    pub fn note_rebuild(&mut self, node: usize, now: Duration) {
        if self.faults.iter().any(|(trouble, _)| *trouble == Trouble::Down(node, Crash::Wipe)) {
            self.rebuilds.insert(node, now);
        }
    }

    pub fn note_removal(&mut self, node: usize, now: Duration) {
        self.removals.insert(node, now);
    }

    pub fn note_recovery(&mut self) {
        self.faults.clear();
        self.is_moving = false;
    }

    pub fn active(&self) -> impl Iterator<Item = &Trouble> {
        self.faults.iter().filter(|(_, end)| end.is_none()).map(|(trouble, _)| trouble)
    }

    fn faulty_since(&self, since: Duration) -> BTreeSet<usize> {
        let recent = self.faults.iter().filter(|(_, end)| end.is_none_or(|end| since < end + DETECTION));
        recent.flat_map(|(trouble, _)| trouble.nodes()).copied().collect()
    }

    /// Why any request to this node may fail now.
    pub fn excuse_of(&self, node: usize) -> Option<Excuse> {
        let count: usize = self.faults.iter().map(|(trouble, _)| trouble.nodes().len()).sum();
        match self.faulty_since(Duration::ZERO).contains(&node) {
            true => Some(Excuse::FaultyNode),
            false => {
                (count + usize::from(self.is_moving) + usize::from(self.is_regional) > 1).then_some(Excuse::TwoFaults)
            }
        }
    }

    /// Why a sequence that has just ended may have failed.
    pub fn excuses(&self, node: usize, sequence: &Sequence) -> Vec<Excuse> {
        let is_in_place = !self.faults.is_empty() && sequence.actions.iter().any(Action::writes_in_place);
        let refuses_writes = self.excuse_of(node).is_some()
            && self.faults.iter().any(|(trouble, _)| matches!(trouble, Trouble::FullDisk(_) | Trouble::WrongClock(..)));
        let excuses = [
            self.excuse_of(node),
            is_in_place.then_some(Excuse::InPlace),
            refuses_writes.then_some(Excuse::DiskOrClock),
        ];
        excuses.into_iter().flatten().collect()
    }

    /// Whether fallback nodes may have stood in for a majority since this time.
    pub fn may_be_split(&self, since: Duration) -> bool {
        self.is_sloppy && self.missing_since(since) > 1
    }

    /// A wiped node counts toward no quorum before it has its data back, which another fault can delay.
    fn missing_since(&self, since: Duration) -> usize {
        let mut missing = self.faulty_since(since);
        missing.extend(self.rebuilds.iter().filter(|(_, at)| since <= **at).map(|(node, _)| node));
        missing.len()
    }

    /// Whether some running node may have missed a majority since this time.
    pub fn may_lack_majority(&self, since: Duration) -> bool {
        let mut recent = self.faults.iter().filter(|(_, end)| end.is_none_or(|end| since < end + DETECTION));
        self.missing_since(since) > 1
            || recent.any(|(trouble, _)| matches!(trouble, Trouble::Network(_) | Trouble::Pause(_)))
    }

    /// Whether a write that was sent at this time, and is now in doubt, may return as a sibling.
    pub fn may_surface(&self, sent: Duration) -> bool {
        self.trusts_reboots && self.last_power_cut >= sent
    }

    /// Whether a node may have lost track of an attempt of a blocking pop in this period.
    pub fn may_interrupt_pop(&self, node: usize, from: Duration, to: Duration) -> bool {
        self.excuse_of(node).is_some() && (self.last_fault >= from || to - from >= RETRIED_POP_MIN)
    }

    /// Whether the element of a pop may be put back, because no node can confirm that it was delivered.
    pub fn may_repeat_pop(&self, &Operation { node, sent, returned, .. }: &Operation) -> bool {
        let is_forgotten = self.removals.get(&node).is_some_and(|at| returned < *at);
        self.crashes.iter().any(|(crashed, period)| match *crashed == node {
            true => period.contains(&returned),
            false => is_forgotten && sent < period.end && period.start <= returned,
        })
    }

    /// Whether every disk may have dropped a write of this period.
    pub fn may_be_dropped(&self, from: Duration, to: Duration) -> bool {
        self.blackouts.iter().any(|at| from <= *at && *at <= to + UNSYNCED_MAX)
    }
}
