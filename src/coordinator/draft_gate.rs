//! Tracks the keys that have an open [draft](super::request::drafting) at this node.
//!
//! Other nodes may store a draft before this one does. While the draft is open, a transaction on this node would miss
//! its writes, and another write under this node's actor would supersede its dots without having seen them.
//!
//! # Contract
//! - A key has one open draft or any number of direct writers, never both. A vote on another node's draft
//!   excludes both.
//! - A draft usually closes within a round trip. One that is in doubt may take as long as a wait for a lock.

use crate::domain::causality::Hlc;
use crate::domain::key::Token;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a key gets no draft after a refusal, in addition to a few round trips. A replica that has missed one draft
/// refuses all later ones, so drafting has to pause until that replica has caught up.
const SUSPENSION: Duration = Duration::from_millis(100);

/// The maximum number of suspended keys. Forgetting one costs at most a refused draft.
const SUSPENDED_MAX: usize = 4096;

/// The maximum number of abandoned drafts that are remembered. The oldest are forgotten first.
const ABANDONED_MAX: usize = 65_536;

/// The open drafts of one node.
#[derive(Default)]
pub struct DraftGate(Mutex<State>);

#[derive(Default)]
struct State {
    /// Each open key, with a notifier if a task waits for it.
    open: HashMap<Token, Option<Arc<Notify>>>,
    /// The number of threads that are writing each key to the store.
    writing: HashMap<Token, usize>,
    /// The keys with an abandoned draft, and a timestamp above that draft's.
    abandoned: HashMap<Token, Hlc>,
    /// The keys that get no draft before the given time.
    suspended: HashMap<Token, Instant>,
    /// The keys that are suspended if a replica differs again before the given time.
    differing: HashMap<Token, Instant>,
    is_shut: bool,
}

/// Why a draft cannot be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotOpened {
    /// The key's previous draft is still open.
    Occupied,
    /// The key's writes have to take another route.
    Suspended,
}

/// Keeps a key's draft open until it is dropped.
pub struct OpenKey(Arc<DraftGate>, Token);

/// Prevents drafts of a key until it is dropped.
pub struct DirectWrite<'a>(&'a DraftGate, Token);

impl DraftGate {
    /// Opens a draft. The caller must hold a pass for the key, so that a later transaction finds the draft.
    pub fn open(self: &Arc<Self>, key: Token, now: Instant) -> Result<OpenKey, NotOpened> {
        let mut state = self.0.lock();
        if state.open.contains_key(&key) {
            return Err(NotOpened::Occupied);
        }
        if state.is_shut
            || state.writing.contains_key(&key)
            || state.suspended.get(&key).is_some_and(|until| now < *until)
        {
            return Err(NotOpened::Suspended);
        }
        state.open.insert(key, None);
        Ok(OpenKey(self.clone(), key))
    }

    /// Admits a write to the store, unless the key has an open draft.
    pub fn try_write(&self, key: Token) -> Option<DirectWrite<'_>> {
        let mut state = self.0.lock();
        (!state.open.contains_key(&key)).then(|| {
            *state.writing.entry(key).or_default() += 1;
            DirectWrite(self, key)
        })
    }

    /// Admits a vote on another node's draft, unless that would compete with a draft or write of this node.
    pub fn try_vote(&self, key: Token, gc_watermark: Hlc) -> Option<DirectWrite<'_>> {
        let mut state = self.0.lock();
        let is_busy = state.open.contains_key(&key)
            || state.writing.contains_key(&key)
            || state.abandoned.get(&key).is_some_and(|timestamp| *timestamp > gc_watermark);
        (!is_busy).then(|| {
            state.writing.insert(key, 1);
            DirectWrite(self, key)
        })
    }

    /// Records that another node may hold a draft that this node has discarded. That draft would hide any write with a
    /// lower timestamp, so this node does not vote for one.
    pub fn abandon(&self, key: Token, timestamp: Hlc) {
        let abandoned = &mut self.0.lock().abandoned;
        if abandoned.len() >= ABANDONED_MAX {
            let mut timestamps: Vec<Hlc> = abandoned.values().copied().collect();
            let median = *timestamps.select_nth_unstable(ABANDONED_MAX / 2).1;
            abandoned.retain(|_, timestamp| *timestamp > median);
        }
        abandoned.insert(key, timestamp);
    }

    /// Whether an abandoned draft of one of these keys would hide a write with this timestamp.
    pub fn would_hide(&self, mut keys: impl Iterator<Item = Token>, timestamp: Hlc) -> bool {
        let abandoned = &self.0.lock().abandoned;
        !abandoned.is_empty() && keys.any(|key| abandoned.get(&key).is_some_and(|draft| *draft >= timestamp))
    }

    /// Whether the key has an open draft.
    pub fn is_open(&self, key: Token) -> bool {
        self.0.lock().open.contains_key(&key)
    }

    /// Whether no key has an open draft.
    pub fn is_empty(&self) -> bool {
        self.0.lock().open.is_empty()
    }

    /// Waits for the draft that is open now, if there is one.
    pub async fn closed(&self, key: Token) {
        let closed =
            self.0.lock().open.get_mut(&key).map(|notify| notify.get_or_insert_default().clone().notified_owned());
        if let Some(closed) = closed {
            closed.await;
        }
    }

    /// Whether the writes of a key have to lock it first.
    pub fn is_suspended(&self, key: Token, now: Instant) -> bool {
        self.0.lock().suspended.get(&key).is_some_and(|until| now < *until)
    }

    /// Refuses new drafts of a key for a while.
    pub fn suspend(&self, key: Token, round_trip: Duration) {
        let (until, mut state) = (Instant::now() + SUSPENSION + 4 * round_trip, self.0.lock());
        if state.suspended.len() >= SUSPENDED_MAX {
            state.suspended.clear();
        }
        state.suspended.insert(key, until);
    }

    /// Records that a replica's copy was not a draft's base, and returns whether that has just happened before. The
    /// replica gets the draft as an ordinary write, which is enough unless the next draft overtakes it.
    pub fn differs_again(&self, key: Token, now: Instant, round_trip: Duration) -> bool {
        let differing = &mut self.0.lock().differing;
        if differing.len() >= SUSPENDED_MAX {
            differing.clear();
        }
        differing.insert(key, now + SUSPENSION + 4 * round_trip).is_some_and(|until| now < until)
    }

    /// Refuses all new drafts, because the node is stopping.
    pub fn shut(&self) {
        self.0.lock().is_shut = true;
    }
}

impl Drop for OpenKey {
    fn drop(&mut self) {
        let waiters = self.0.0.lock().open.remove(&self.1);
        if let Some(Some(waiters)) = waiters {
            waiters.notify_waiters();
        }
    }
}

impl Drop for DirectWrite<'_> {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        if let Some(count @ 2..) = state.writing.remove(&self.1) {
            state.writing.insert(self.1, count - 1);
        }
    }
}
