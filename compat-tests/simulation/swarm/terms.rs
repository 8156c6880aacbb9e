//! What the manual excuses, given the faults so far.
//!
//! Errors need a fault of the client's own node, or a second fault before the cluster has recovered from the first. In a
//! regional database, any fault may cause them. The history of a pair is checked to its end, unless it meets an
//! [`Exception`]. Only the faults of a key's own home nodes count toward one.

use super::scenario::{Crash, Trouble};
use crate::faults::Fault;
use crate::linearizable::history::{Action, Excuse, Form, Operation};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// How long the nodes may take to notice that a fault has ended.
const DETECTION: Duration = Duration::from_secs(3);

/// The age of the oldest write that `everysec` may not have fsynced.
const UNSYNCED_MAX: Duration = Duration::from_millis(1_200);

/// How long a round of the clients usually takes at most, including a takeover or a race with a deadline.
const ROUND_TIME: Duration = Duration::from_millis(700);

/// A blocking pop that fails keeps trying for at least this long.
const RETRIED_POP_MIN: Duration = Duration::from_millis(500);

/// How long a reply takes to reach its client, or its node to log that it was sent.
const IN_PROGRESS: Duration = Duration::from_millis(20);

/// Why the manual promises nothing about the rest of a pair's history, until the cluster has recovered.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Exception {
    /// In a local or regional database, a key is written without a majority (consistency.md).
    LostMajority,
    /// Without DW, a key was written in the second before all machines lost power (durability.md).
    Blackout,

    /// An element is put back after two faults or a crash have interrupted a blocking pop (queues.md).
    InterruptedPop,
    /// In a local or regional database, a write in doubt races with a deadline (regions.md).
    DeadlineInDoubt,
    /// An action that [needs its reply](Action::needs_reply) gets none (queues.md, transactions.md).
    MissingReply,
}

impl Exception {
    /// The name under which a run counts the pairs that meet this exception.
    pub fn name(self) -> &'static str {
        match self {
            Exception::LostMajority => "unchecked pairs: a key was written without a majority",
            Exception::Blackout => "unchecked pairs: all machines lost power before an fsync",

            Exception::InterruptedPop => "unchecked pairs: a popped element was put back",
            Exception::DeadlineInDoubt => "unchecked pairs: a write in doubt raced with a deadline",
            Exception::MissingReply => "unchecked pairs: only a lost reply shows what changed",
        }
    }
}

/// The lists of nodes from which some keys need a majority. A key has two while the ring changes.
pub type Homes = BTreeSet<Vec<usize>>;

#[derive(Default)]
pub struct Terms {
    /// Whether each region orders its own writes.
    pub has_local_quorums: bool,
    /// Whether one failed node can cause `NOQUORUM` for a key that a transaction has just written.
    pub is_regional: bool,
    /// The faults that the scenario will begin, each with its approximate time.
    pub upcoming: Vec<(Duration, Trouble)>,
    /// Whether W nodes fsync every write. It then survives a blackout, and a rebooted node serves without waiting for
    /// absent ones.
    pub is_durable: bool,
    /// When a node last put the element of a blocking pop back.
    pub put_back_at: Option<Duration>,
    /// When all machines had last fsynced everything.
    pub synced_at: Duration,
    /// Each suspension of a machine. It fsyncs nothing meanwhile.
    suspensions: Vec<(usize, Range<Duration>)>,
    /// When the latest fault began.
    last_fault: Duration,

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
            let mut from = now.saturating_sub(forgotten);
            for (_, period) in self.suspensions.iter().rev().filter(|(suspended, _)| suspended == node) {
                if from <= period.end {
                    from = from.min(period.start.saturating_sub(forgotten));
                }
            }
            self.crashes.push((*node, from..now + IN_PROGRESS));
        }
        if let Trouble::Suspended(node, _) = trouble {
            self.suspensions.push((*node, now..Duration::MAX));
        }

        self.faults.push((trouble.clone(), None));
    }

    pub fn end(&mut self, trouble: &Trouble, now: Duration) {
        if let (Trouble::Suspended(..), Some((_, period))) = (trouble, self.suspensions.last_mut()) {
            period.end = now;
        }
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

    /// The faults that some node may have felt since this time.
    fn recent(&self, since: Duration) -> impl Iterator<Item = &Trouble> {
        let recent = self.faults.iter().filter(move |(_, end)| end.is_none_or(|end| since < end + DETECTION));
        recent.map(|(trouble, _)| trouble)
    }

    fn faulty_since(&self, since: Duration) -> BTreeSet<usize> {
        self.recent(since).flat_map(Trouble::nodes).copied().collect()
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
    pub fn excuses(&self, node: usize) -> Vec<Excuse> {
        let refuses_writes = self.excuse_of(node).is_some()
            && self.faults.iter().any(|(trouble, _)| matches!(trouble, Trouble::FullDisk(_) | Trouble::WrongClock(..)));
        let excuses = [self.excuse_of(node), refuses_writes.then_some(Excuse::DiskOrClock)];
        excuses.into_iter().flatten().collect()
    }

    /// Whether one of the `coordinators` may have missed a majority of its region's voters since this time.
    pub fn may_be_split(&self, homes: &Homes, coordinators: Range<usize>, since: Duration) -> bool {
        self.splits(&self.felt_since(since), homes, coordinators)
    }

    /// Whether the writes of a round that begins now may lack a majority, or be dropped in a blackout.
    pub fn endangers(&self, homes: &Homes, coordinators: Range<usize>, now: Duration) -> bool {
        let within = |time| self.upcoming.iter().filter(move |(at, _)| *at <= now + time).map(|(_, trouble)| trouble);
        let is_blackout = |trouble: &Trouble| matches!(trouble, Trouble::Down(_, Crash::Blackout));
        let faults = Vec::from_iter(self.felt_since(now).into_iter().chain(within(ROUND_TIME).cloned()));
        self.splits(&faults, homes, coordinators)
            || !self.is_durable && within(ROUND_TIME + UNSYNCED_MAX).any(is_blackout)
    }

    fn splits(&self, faults: &[Trouble], homes: &Homes, mut coordinators: Range<usize>) -> bool {
        let faulty = BTreeSet::from_iter(faults.iter().flat_map(Trouble::nodes));
        self.has_local_quorums && faulty.len() > 1 && coordinators.any(|node| misses_majority(faults, node, homes))
    }

    /// A wiped node counts toward no quorum before it has its data back, which another fault can delay.
    fn felt_since(&self, since: Duration) -> Vec<Trouble> {
        let rebuilding = self.rebuilds.iter().filter(|(_, at)| since <= **at);
        self.recent(since).cloned().chain(rebuilding.map(|(node, _)| Trouble::Down(*node, Crash::Wipe))).collect()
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
        to > self.synced_at && self.blackouts.iter().any(|at| from <= *at && *at <= to + UNSYNCED_MAX)
    }
}

/// A node that is cut off alone counts as missing itself, because it has no fallback nodes either.
fn misses_majority(faults: &[Trouble], observer: usize, homes: &Homes) -> bool {
    let hides = |trouble: &Trouble, home: usize| match trouble {
        Trouble::WrongClock(..) => false,
        Trouble::Network(Fault::Cut(a, b) | Fault::CutOneWay(a, b)) => [(*a, *b), (*b, *a)].contains(&(observer, home)),
        Trouble::Network(Fault::Split(side)) if side.len() > 1 => side.contains(&observer) != side.contains(&home),
        _ => trouble.nodes().contains(&home),
    };
    let is_missing = |home: &&usize| faults.iter().any(|trouble| hides(trouble, **home));
    homes.iter().any(|list| 2 * list.iter().filter(is_missing).count() >= list.len())
}

/// Whether an action is refused without a majority in every kind of database (transactions.md).
pub fn needs_majority(action: &Action) -> bool {
    let writes_stream = action.form == Form::Write && action.commands[0][0].starts_with(b"X");
    matches!(action.form, Form::Script { .. }) || writes_stream || action.blocks() && !action.is_read()
}
