//! The driver of the executor's [queue](crate::dynamo::transaction::queue): starts a task for each group, which locks
//! the keys, gives each transaction its [`GroupTurn`], and commits.
//!
//! A group whose keys cannot be locked has not run anything yet. Its transactions return to the queue and form
//! smaller groups, so one busy or unavailable key does not fail the others.

pub mod group;

use super::mode::TransactionOptions;
use super::participant::Participant;
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::message::operation::Failure;
use crate::dynamo::transaction::lock_round::{Locking, NotLocked};
use crate::dynamo::transaction::queue::{MEMBERS_MAX, Queue, Sharing, Waiting};
use crate::runtime::env::{catch_panic, spawn, yield_to_ready};
use crate::runtime::offload;
use foldhash::HashSet;
use group::{Committed, QUEUED_MAX, RunningGroup, TIME_PER_KEY};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// A group gives no further turns once it has written this many bytes.
const GROUP_BYTES_MAX: usize = 1 << 20;

/// A group takes no further transactions once it has this many keys.
const GROUP_KEYS_MAX: usize = 10_000;

/// A group on a busy key waits for more transactions to join. The wait is the round-trip time divided by this number.
const LINGER_DIVISOR: u32 = 4;

/// The resolution of timers. A group does not wait for more transactions if the wait would be shorter than this.
const LINGER_MIN: Duration = Duration::from_millis(1);

/// On a local network, new transactions wait for the latest groups until those have run for this long.
const BATCHING_MAX: Duration = Duration::from_millis(3);

type Members = VecDeque<Waiting<Member>>;

/// When a group started, the keys that it has taken from the queue, and its transactions that have not had their turn.
type Started = (Instant, Vec<Token>, Members);

/// The groups that have started last.
struct Latest {
    started: Instant,
    running: usize,
    /// Whether a task is waiting to start the next groups.
    has_timer: bool,
}

/// The groups that this node runs.
pub struct Executor {
    participant: Arc<Participant>,
    queue: Mutex<Queue<Member>>,
    /// Whether a task is about to start the groups that are ready.
    is_scheduled: AtomicBool,
    latest: Mutex<Option<Latest>>,
    /// Makes every group lock its keys in a round of its own. Tests use this to reach that round.
    pub(super) always_locks_first: AtomicBool,
    /// The number of groups that this node has committed.
    pub committed: AtomicU64,
}

struct Member {
    keys: Vec<StorageKey>,
    writes: bool,
    writes_stream: bool,
    is_within_region: bool,
    may_repeat: bool,
    /// The start of the transaction's first attempt, by which the queue is ordered.
    arrived: Instant,
    turn: oneshot::Sender<Result<GroupTurn, NotLocked>>,
}

impl Executor {
    pub fn new(participant: Arc<Participant>) -> Arc<Executor> {
        let (queue, is_scheduled, latest, always_locks_first, committed) = Default::default();
        Arc::new(Executor { participant, queue, is_scheduled, latest, always_locks_first, committed })
    }

    /// Whether a group is running.
    pub(super) fn is_busy(&self) -> bool {
        !self.queue.lock().is_idle()
    }

    /// Waits until a group has locked these keys and it is the caller's turn.
    pub(super) async fn take_turn(
        self: &Arc<Self>,
        options: &TransactionOptions,
        (sharing, homes, is_within_region): (Sharing, Option<u64>, bool),
    ) -> Result<GroupTurn, NotLocked> {
        let TransactionOptions { writes, writes_stream, quorums: (_, w), first_attempt, .. } = *options;
        // A draft is acknowledged as soon as two nodes have it.
        let may_repeat = options.may_repeat && w.is_none_or(|w| w <= 2);
        let keys = options.keys.clone();
        let (turn, mut taken) = oneshot::channel();
        let wait = self.participant.peers.queue_wait_max() + 3 * TIME_PER_KEY * keys.len() as u32;
        let tokens = keys.iter().map(StorageKey::token).collect();
        let arrived = first_attempt.unwrap_or_else(Instant::now);
        let member = Member { keys, writes, writes_stream, is_within_region, may_repeat, arrived, turn };
        self.queue.lock().waiting.push_back(Waiting { keys: tokens, sharing, homes, member });
        if !self.is_scheduled.swap(true, SeqCst) {
            let executor = self.clone();
            spawn(async move {
                // The connections that are ready now join the same groups.
                yield_to_ready().await;
                executor.is_scheduled.store(false, SeqCst);
                executor.start_groups_when_due();
            });
        }
        let silences = || self.participant.first_homes.silences.load(Relaxed);
        let (silences_before, mut result) = (silences(), timeout(wait, &mut taken).await);
        if result.is_err() && silences() != silences_before {
            // The queue has stood still while the locks of a silent node were recovered.
            result = timeout(wait, taken).await;
        }
        match result {
            Ok(turn) => turn.unwrap_or(Err(NotLocked::TooFew(Failure::Aborted, false))),
            Err(_) => {
                self.participant.locks.timeouts.fetch_add(1, Relaxed);
                Err(NotLocked::Contended)
            }
        }
    }

    /// Starts the next groups, now or after a short wait. On a local network, a group's rounds cost more CPU than time.
    /// Waiting for a running group makes the next one larger, and lets the two share their frames and log writes.
    /// Older groups are not waited for, because they are slow or stuck.
    fn start_groups_when_due(self: &Arc<Self>) {
        let is_local = self.participant.peers.membership.is_network_local();
        let started = match &mut *self.latest.lock() {
            Some(Latest { started, running: 1.., has_timer }) if is_local && started.elapsed() < BATCHING_MAX => {
                if std::mem::replace(has_timer, true) {
                    return;
                }
                Some(*started)
            }
            _ => None,
        };
        let Some(started) = started else { return self.start_groups() };
        let executor = self.clone();
        spawn(async move {
            sleep_until(started + BATCHING_MAX).await;
            if executor.latest.lock().as_ref().is_some_and(|latest| latest.started == started) {
                executor.start_groups();
            }
        });
    }

    fn start_groups(self: &Arc<Self>) {
        let now = Instant::now();
        let groups = {
            let mut queue = self.queue.lock();
            queue.waiting.retain(|waiting| !waiting.member.turn.is_closed());
            queue.waiting.make_contiguous().sort_by_key(|waiting| waiting.member.arrived);
            let groups = queue.start();
            if !groups.is_empty() {
                *self.latest.lock() = Some(Latest { started: now, running: groups.len(), has_timer: false });
            }
            groups
        };
        for members in groups {
            let executor = self.clone();
            spawn(async move {
                let keys: Vec<Token> = members.iter().flat_map(|waiting| &waiting.keys).copied().collect();
                let mut started = Some((now, keys, VecDeque::from(members)));
                let _ = catch_panic(offload::scope(pin!(executor.execute_group(&mut started)))).await;
                executor.free_queue_keys(started);
            });
        }
    }

    /// Lets the next groups have a group's keys, and returns its remaining transactions to the queue.
    fn free_queue_keys(self: &Arc<Self>, started: Option<Started>) {
        if let Some((started, keys, unfinished)) = started {
            self.queue.lock().finish(&keys, unfinished.into());
            if let Some(latest) = self.latest.lock().as_mut().filter(|latest| latest.started == started) {
                latest.running = latest.running.saturating_sub(1);
            }
            self.start_groups_when_due();
        }
    }

    /// Runs a group to its end. If the next groups may start earlier, it frees the group's keys and sets `started` to
    /// `None`.
    async fn execute_group(self: &Arc<Self>, started: &mut Option<Started>) {
        let Some((_, _, members)) = started.as_mut() else { return };
        let Some((group, count)) = self.lock_and_fill(members).await else { return };
        let Some((mut group, kept)) = give_turns(group, members, count).await else { return };
        if kept.is_empty() {
            return group.abort();
        }
        let report = |committed: Committed| {
            self.committed.fetch_add(u64::from(committed.is_ok()), Relaxed);
            kept.into_iter().for_each(|(_, report)| drop(report.send(committed.clone())));
            self.free_queue_keys(started.take());
        };
        group.finish(report).await;
    }

    /// Locks the keys of the first members, and adds the transactions that have arrived for those keys meanwhile.
    /// Returns the group and the number of members that it covers.
    async fn lock_and_fill(&self, members: &mut Members) -> Option<(Box<RunningGroup>, usize)> {
        let (mut keys, mut count) = (Vec::new(), 0);
        while count < members.len() && keys.len() < GROUP_KEYS_MAX {
            keys.extend_from_slice(&members[count].member.keys);
            count += 1;
        }
        offload::begin_if(offload::is_large(keys.len(), 0)).await;
        let asked_at = Instant::now();
        let mut group = match self.lock_group(&keys, &members.make_contiguous()[..count]).await {
            Ok(group) => group,
            Err(refusal @ NotLocked::TooFew(..)) if count == 1 => {
                drop(members.pop_front()?.member.turn.send(Err(refusal)));
                return None;
            }
            Err(refusal) => {
                let sharing = if refusal == NotLocked::Contended { Sharing::SameKeys } else { Sharing::Never };
                members.iter_mut().for_each(|waiting| waiting.sharing = waiting.sharing.min(sharing));
                return None;
            }
        };
        if count == members.len() && members[0].sharing > Sharing::Never && !group.is_draft() {
            let fill = |members: &mut Members| {
                let is_locked = |Member { keys, writes_stream, is_within_region, .. }: &Member| {
                    (*is_within_region || !group.header().is_within_region)
                        && keys.iter().all(|key| group.covers(key) && (!*writes_stream || group.orders_stream(key)))
                };
                members.extend(self.queue.lock().fill(MEMBERS_MAX.saturating_sub(members.len()), is_locked));
            };
            fill(members);
            // The next transactions from clients of other nodes arrive one round trip after the replies were sent, just
            // as the locks are granted. Without a short wait, they would miss every other group.
            let linger = asked_at.elapsed().min(self.participant.peers.round_trip()) / LINGER_DIVISOR;
            if linger >= LINGER_MIN && members.len() < MEMBERS_MAX && has_busy_key(members) {
                sleep(linger).await;
                fill(members);
            }
            count = members.len();
        }
        group.is_shared = members.len() > 1;
        let (first, ours) = (members[0].keys.first(), || members.iter().take(count));
        group.is_confined = group.is_draft()
            || (ours().all(|waiting| waiting.member.may_repeat && waiting.homes.is_some())
                && ours().any(|waiting| waiting.keys.first() != first));
        Some((group, count))
    }

    async fn lock_group(
        &self,
        keys: &[StorageKey],
        members: &[Waiting<Member>],
    ) -> Result<Box<RunningGroup>, NotLocked> {
        // Asking all nodes at once is futile if this node already has a queue, and too costly to repeat for many keys.
        let must_wait = offload::is_large(keys.len(), 0) || self.participant.would_queue(keys);
        let in_order = Locking::InOrder(QUEUED_MAX + 30 * self.participant.peers.round_trip());
        let writes_stream = members.iter().any(|waiting| waiting.member.writes_stream);
        let is_within_region = members.iter().all(|waiting| waiting.member.is_within_region);
        for locking in [Locking::Try, in_order].into_iter().skip(usize::from(must_wait)) {
            let mut group = RunningGroup::start(&self.participant, writes_stream, is_within_region)
                .await
                .map_err(|failure| NotLocked::TooFew(failure, false))?;
            for Waiting { member, .. } in members.iter().filter(|waiting| waiting.member.writes) {
                group.expect_writes(&member.keys);
            }
            if locking == Locking::Try
                && members.iter().all(|waiting| waiting.member.may_repeat)
                && !self.always_locks_first.load(Relaxed)
                && group.lock_for_draft(keys).await
            {
                return Ok(group);
            }
            let asked_at = Instant::now();
            let locked = group.lock(keys, locking).await.inspect_err(|_| group.abort());
            if locking == Locking::Try {
                group.lock_round = asked_at.elapsed();
            }
            match locked {
                Err(NotLocked::Contended) => {}
                locked => return locked.map(|()| group),
            }
        }
        Err(NotLocked::Contended)
    }
}

/// Whether two of the transactions start with the same key.
fn has_busy_key(members: &Members) -> bool {
    let mut seen = HashSet::default();
    members.iter().filter_map(|waiting| waiting.keys.first()).any(|key| !seen.insert(*key))
}

/// Gives up to `count` transactions their turns. Returns the group and the requests to commit, unless a turn was lost.
async fn give_turns(
    mut group: Box<RunningGroup>,
    members: &mut Members,
    count: usize,
) -> Option<(Box<RunningGroup>, Vec<Kept>)> {
    let mut all_kept: Vec<Kept> = Vec::with_capacity(count);
    for _ in 0..count {
        if group.is_broken || group.is_closed || group.size().encoded >= GROUP_BYTES_MAX {
            break;
        }
        let Some(waiting) = members.pop_front() else { break };
        let (back, returned) = oneshot::channel();
        // A transaction that has given up drops its turn.
        drop(waiting.member.turn.send(Ok(GroupTurn(Some((group, back))))));
        let (returned, kept) = returned.await.ok()?;
        group = returned;
        offload::begin_if(group.is_large()).await;
        group.end_turn(kept.as_ref().map(|(w, _)| *w));
        all_kept.extend(kept);
    }
    Some((group, all_kept))
}

/// A transaction's request to commit: the highest W of its writes, and the channel for the outcome.
type Kept = (u8, oneshot::Sender<Committed>);

/// Returns the group to its task when a turn ends.
type HandBack = oneshot::Sender<(Box<RunningGroup>, Option<Kept>)>;

/// The time during which one transaction has its group to itself. Dropping it undoes the transaction's writes.
pub struct GroupTurn(Option<(Box<RunningGroup>, HandBack)>);

impl GroupTurn {
    pub fn group(&mut self) -> &mut RunningGroup {
        &mut self.0.as_mut().expect("a turn has its group until it ends").0
    }

    /// Ends the turn. The transaction commits with its group.
    pub fn keep(mut self, w: u8) -> oneshot::Receiver<Committed> {
        let (report, committed) = oneshot::channel();
        self.end(Some((w, report)));
        committed
    }

    fn end(&mut self, kept: Option<Kept>) {
        // If the group's task is gone, the group aborts.
        self.0.take().into_iter().zip([kept]).for_each(|((group, back), kept)| drop(back.send((group, kept))));
    }
}

impl Drop for GroupTurn {
    fn drop(&mut self) {
        self.end(None);
    }
}
