//! The clients of this node that are blocked on keys, in commands such as `BLPOP`.
//!
//! A blocked client holds no lock. It repeats its command whenever it is woken, so a spurious wake-up costs only time.
//!
//! # Contract
//! - A client joins its [lines] before its first attempt, and the front of each line is woken once this node's
//!   [interest](crate::coordinator::interest) in the key is registered. No change can fall between the two.
//! - A change wakes each line on its own node and on one other. That node passes the wake-up on unless a client uses it.
//! - Every [`SWEEP_INTERVAL`], all awaited keys are probed, and those that exist wake a client. This covers lost
//!   messages, and a client at the front that is paused or does not read its replies. A missing key wakes the
//!   consumers of a group, because no write announces that their stream has expired.

pub mod lines;

use super::client::{Client, Unblock, Unblockable};
use crate::coordinator::Coordinator;
use crate::coordinator::caller::CallerState;
use crate::coordinator::deliveries::Popped;
use crate::coordinator::interest::Interest;
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::{Operation, OperationKind, Outcome};
use crate::runtime::env::spawn;
use crate::runtime::ticks;
use bytes::Bytes;
use futures_util::future::{Either, select};
use lines::{Line, Lines};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

/// The most keys on which the clients of one node may be blocked.
pub const KEYS_MAX: usize = 100_000;

/// How often awaited keys are probed, and keys without clients are dropped.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The most keys that are probed in one batch.
const PROBES_MAX: usize = 1000;

/// The first pause between attempts while the keys are unavailable. It grows to [`SWEEP_INTERVAL`].
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long a failed attempt is repeated even after the command's timeout, because it has not seen that the keys are empty.
const RETRY_TIME_MIN: Duration = Duration::from_millis(500);

/// The shortest pause between the attempts of a client that waits for pending entries to become idle.
const CLAIM_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The blocked clients of a node.
#[derive(Default)]
pub struct Waiters {
    state: Mutex<State>,
    blocked: AtomicU64,
}

#[derive(Default)]
struct State {
    keys: BTreeMap<StorageKey, Awaited>,
    next_ticket: u64,
    is_sweeping: bool,
}

/// A key stays awaited until the next sweep, so a worker that blocks again does not register it again.
#[derive(Default)]
struct Awaited {
    lines: Lines<Arc<Signal>>,
    /// By [`Line::number`].
    listeners: BTreeMap<Option<u32>, Listener>,
}

/// This node's interest in a key, and the task that wakes its clients.
struct Listener {
    interest: Arc<Interest>,
    task: JoinHandle<()>,
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Default)]
struct Signal {
    /// The [`Line::number`] of its client.
    line: Option<u32>,
    is_set: AtomicBool,
    notify: Notify,
}

impl Signal {
    fn set(&self) {
        self.is_set.store(true, SeqCst);
        self.notify.notify_one();
    }
}

/// One blocking command, from before its first attempt to its reply.
pub struct Waiter {
    waiters: Arc<Waiters>,
    keys: Vec<StorageKey>,
    line: Line,
    ticket: u64,
    signal: Arc<Signal>,
    deadline: Option<Instant>,
    /// When the command's attempts began to fail, and when the next one is due.
    failing: Option<(Instant, Instant)>,
    /// Set from the first attempt that found nothing or failed.
    blocked: Option<Unblockable>,
    has_found_nothing: bool,
    /// The error of the latest attempt that has failed.
    pub last_error: Option<String>,
    /// Set when the command must reply without another attempt.
    pub ended: Option<Unblock>,
    /// The elements that the command's current attempt has removed.
    pub popped: Arc<Mutex<Option<Popped>>>,
    /// For `XREAD`, the last ID of each stream at the first attempt, which is what `$` keeps meaning.
    pub last_ids: Arc<OnceLock<Vec<Bytes>>>,
}

impl Waiters {
    /// The number of clients that have found nothing and are waiting.
    pub fn blocked(&self) -> u64 {
        self.blocked.load(Relaxed)
    }

    /// The number of keys on which clients are waiting.
    pub fn keys(&self) -> usize {
        self.state.lock().keys.values().filter(|awaited| !awaited.lines.is_empty()).count()
    }

    /// The number of keys whose deletion would unblock a client.
    pub fn keys_of_groups(&self) -> usize {
        self.state.lock().keys.values().filter(|awaited| awaited.lines.has_group()).count()
    }

    /// Puts a client in line. Returns `None` if that would exceed [`KEYS_MAX`].
    pub fn join(
        self: &Arc<Self>,
        coordinator: &Arc<Coordinator>,
        keys: Vec<StorageKey>,
        line: Line,
        timeout: Option<Duration>,
    ) -> Option<Waiter> {
        let mut waiter = Waiter {
            waiters: self.clone(),
            keys: Vec::new(),
            signal: Arc::new(Signal { line: line.number(), ..Signal::default() }),
            line,
            ticket: 0,
            deadline: timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
            failing: None,
            blocked: None,
            has_found_nothing: false,
            last_error: None,
            ended: None,
            popped: Arc::default(),
            last_ids: Arc::default(),
        };
        waiter.await_keys(coordinator, keys).then_some(waiter)
    }

    fn wake(&self, key: &StorageKey, is_eligible: impl Fn(&Arc<Signal>) -> bool + Copy) {
        if let Some(awaited) = self.state.lock().keys.get(key) {
            awaited.lines.due(is_eligible).for_each(|signal| signal.set());
        }
    }

    async fn listen(self: Arc<Self>, interest: Arc<Interest>, key: StorageKey, line: Option<u32>) {
        let wake = || match self.state.lock().keys.get(&key).filter(|awaited| awaited.lines.has(line)) {
            Some(awaited) => awaited.lines.due(|signal| signal.line == line).for_each(|signal| signal.set()),
            None => interest.end_wake_up(false),
        };
        // The reports of this region must not wait until the other regions have confirmed the registration.
        let mut registered = pin!(interest.registered());
        while let Either::Right(_) = select(&mut registered, pin!(interest.changed())).await {
            wake();
        }
        loop {
            wake();
            interest.changed().await;
        }
    }

    /// Runs until no key is awaited.
    async fn sweep(self: Arc<Self>, coordinator: Arc<Coordinator>) {
        loop {
            ticks::pause(SWEEP_INTERVAL).await;
            let keys: Vec<StorageKey> = {
                let mut state = self.state.lock();
                state.keys.retain(|_, Awaited { lines, listeners }| {
                    listeners.retain(|line, _| lines.has(*line));
                    !lines.is_empty()
                });
                state.is_sweeping = !state.keys.is_empty();
                state.keys.keys().cloned().collect()
            };
            if keys.is_empty() {
                return;
            }
            let probe = |key: &StorageKey| Operation::new(key.clone(), OperationKind::Probe);
            for keys in keys.chunks(PROBES_MAX) {
                let outcomes = coordinator.run(keys.iter().map(probe).collect(), &CallerState::default()).await;
                let now_ms = coordinator.now_ms();
                for (key, outcome) in keys.iter().zip(outcomes) {
                    let is_missing =
                        matches!(outcome, Outcome::GotMetadata(found) if found.live(now_ms).next().is_none());
                    if !is_missing || self.state.lock().keys.get(key).is_some_and(|awaited| awaited.lines.has_group()) {
                        self.wake(key, |signal| !signal.is_set.load(SeqCst));
                    }
                }
            }
        }
    }
}

impl Waiter {
    /// Waits on these keys from now on; they differ from the earlier ones after `SWAPDB`. Returns false if that would
    /// exceed [`KEYS_MAX`].
    pub fn await_keys(&mut self, coordinator: &Arc<Coordinator>, keys: Vec<StorageKey>) -> bool {
        if keys == self.keys {
            return true;
        }
        let waiters = self.waiters.clone();
        let state = &mut *waiters.state.lock();
        if self.keys.is_empty() {
            (self.ticket, state.next_ticket) = (state.next_ticket, state.next_ticket + 1);
        }
        self.leave(state, true);
        if state.keys.len() + keys.iter().filter(|key| !state.keys.contains_key(key)).count() > KEYS_MAX {
            return false;
        }
        for key in &keys {
            let (awaited, line) = (state.keys.entry(key.clone()).or_default(), self.signal.line);
            awaited.listeners.entry(line).or_insert_with(|| {
                let interest = Arc::new(coordinator.interests.register(key.clone(), line));
                Listener { task: spawn(waiters.clone().listen(interest.clone(), key.clone(), line)), interest }
            });
            awaited.lines.join(&self.line, self.ticket, self.signal.clone());
        }
        if !std::mem::replace(&mut state.is_sweeping, true) {
            spawn(waiters.clone().sweep(coordinator.clone()));
        }
        self.keys = keys;
        true
    }

    fn leave(&mut self, state: &mut State, wakes_next: bool) {
        for key in self.keys.drain(..) {
            let Some(Awaited { lines, listeners }) = state.keys.get_mut(&key) else { continue };
            match (lines.leave(&self.line, self.ticket), listeners.get(&self.signal.line)) {
                (Some(next), _) if wakes_next => next.set(),
                (None, Some(listener)) => listener.interest.end_wake_up(false),
                _ => {}
            }
        }
    }

    fn end_wake_ups(&self, is_used: bool) {
        let state = self.waiters.state.lock();
        // A wake-up that has arrived during the attempt needs another one.
        if !self.signal.is_set.load(SeqCst) {
            let listeners = self.keys.iter().filter_map(|key| state.keys.get(key)?.listeners.get(&self.signal.line));
            listeners.for_each(|listener| listener.interest.end_wake_up(is_used));
        }
    }

    /// Records an attempt that has taken elements. That change wakes the next node, but only for the key that had them.
    pub fn succeed(self) {
        if self.keys.len() == 1 && self.ended.is_none() {
            self.end_wake_ups(true);
        }
    }

    /// Whether an earlier attempt has found nothing.
    pub fn has_blocked(&self) -> bool {
        self.has_found_nothing
    }

    /// The error that takes the place of nil if the command has timed out, and all its attempts have failed. Nil would report
    /// keys as empty that no attempt has seen.
    pub fn timeout_error(&self) -> Option<&str> {
        self.last_error.as_deref().filter(|_| self.ended == Some(Unblock::TimedOut) && !self.has_found_nothing)
    }

    /// Starts an attempt, which sees every change that has woken the client so far.
    pub fn begin_attempt(&self) {
        self.signal.is_set.store(false, SeqCst);
    }

    /// Records an attempt that found nothing or, if `has_failed`, could not run.
    pub fn block(&mut self, client: Arc<Client>, has_failed: bool) {
        self.end_wake_ups(!has_failed);
        let now = Instant::now();
        let since = self.failing.map_or(now, |(since, _)| since);
        // The first failure is usually a refused draft, which succeeds at once with locks.
        let pause = self.failing.map_or(Duration::ZERO, |_| ((now - since) / 4).clamp(RETRY_INTERVAL, SWEEP_INTERVAL));
        self.failing = has_failed.then_some((since, now + pause));
        self.has_found_nothing |= !has_failed;
        if !self.has_found_nothing {
            // A failed attempt may have read stale copies.
            self.last_ids = Arc::default();
        }
        if self.blocked.is_none() {
            self.waiters.blocked.fetch_add(1, Relaxed);
            self.blocked = Some(client.unblockable());
        }
    }

    /// Waits until the command is to run again, either for another attempt or because it has [ended](Waiter::ended).
    pub async fn woken(&mut self) {
        let Some(blocked) = &self.blocked else { return };
        let signalled = async {
            while !self.signal.is_set.load(SeqCst) {
                self.signal.notify.notified().await;
            }
        };
        let deadline = self.deadline.map(|at| self.failing.map_or(at, |(since, _)| at.max(since + RETRY_TIME_MIN)));
        let alarm = self.failing.map(|(_, retry)| retry).into_iter().chain(deadline).min();
        self.ended = tokio::select! {
            biased;
            how = blocked.ended() => Some(how),
            // Check the timer before the signal, so that constant changes cannot postpone the timeout.
            () = sleep_until(alarm.unwrap_or_else(Instant::now)), if alarm.is_some() => {
                (alarm == deadline).then_some(Unblock::TimedOut)
            }
            () = signalled => None,
            () = self.claim_is_due() => None,
        };
    }

    /// No write announces that an entry has become idle, so the first client in the line polls. The interval is a tenth
    /// of its minimum idle time.
    async fn claim_is_due(&self) {
        let Line::Claimers(_, min_idle_ms) = self.line else { return std::future::pending().await };
        loop {
            sleep(Duration::from_millis(min_idle_ms / 10).max(CLAIM_INTERVAL_MIN)).await;
            if self.is_first() {
                return;
            }
        }
    }

    fn is_first(&self) -> bool {
        let state = self.waiters.state.lock();
        self.keys.iter().filter_map(|key| state.keys.get(key)).any(|key| key.lines.is_first(&self.line, self.ticket))
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.waiters.blocked.fetch_sub(u64::from(self.blocked.is_some()), Relaxed);
        let waiters = self.waiters.clone();
        let state = &mut *waiters.state.lock();
        // After a timeout, the next client would find nothing either, so it is woken only if a change has arrived
        // meanwhile or this client's attempts were failing.
        self.leave(state, self.ended.is_none() || self.failing.is_some() || self.signal.is_set.load(SeqCst));
    }
}
