//! Tracks the keys that have an open [draft](crate::dynamo::draft) at this node, be it its own or one that it votes on.
//!
//! Other nodes may store a draft before this one does. While the draft is open, a transaction on this node would miss
//! its writes, and another write under this node's actor would supersede its dots without having seen them.
//!
//! # Contract
//! - A key has one open draft or any number of direct writers, never both. A vote on another node's draft
//!   excludes both.
//! - A draft usually closes within a round trip and an fsync. One that is in doubt may take as long as a wait for a lock.
//! - A key is *fenced* while another node may acknowledge its draft: reads wait until it closes.
//! - A key with a [lost vote](crate::dynamo::draft::recovery) gets no other draft.

use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::{StorageKey, Token};
use crate::domain::object::digest::Digest;
use crate::dynamo::draft::recovery::LostVote;
use crate::dynamo::message::transaction::Withdrawal;
use foldhash::{HashMap, HashSet};
use futures_util::future::{FutureExt, join_all};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a key gets no draft after a refusal, in addition to a few round trips. A replica that has missed one draft
/// refuses all later ones, so drafting has to pause until that replica has caught up.
const SUSPENSION: Duration = Duration::from_millis(100);

/// The maximum number of suspended keys. Forgetting one costs at most a refused draft.
const SUSPENDED_MAX: usize = 4096;

/// The maximum number of keys whose withdrawn drafts are remembered. The oldest are forgotten first.
const WITHDRAWN_MAX: usize = 65_536;

/// The open drafts of one node.
#[derive(Default)]
pub struct DraftGate {
    state: Mutex<State>,
    /// The length of [`State::lost`], for checks without the lock.
    lost_keys: AtomicUsize,
    /// The length of [`State::fenced`].
    fenced_keys: AtomicUsize,
}

#[derive(Default)]
struct State {
    /// Each open key, with a notifier if a task waits for it.
    open: HashMap<Token, (Keeper, Option<Arc<Notify>>)>,
    /// The open keys for which reads wait.
    fenced: HashSet<Token>,
    /// The number of threads that are writing each key to the store.
    writing: HashMap<Token, usize>,
    lost: BTreeMap<Token, Vec<LostVote>>,
    /// The drafts of other nodes that must be refused. A restart may forget them, because it also drops their offers.
    withdrawn: HashMap<Token, Vec<Withdrawal>>,
    /// The keys that get no draft before the given time.
    suspended: HashMap<Token, Instant>,
    /// The keys that are suspended if a replica differs again before the given time.
    differing: HashMap<Token, Instant>,
    is_shut: bool,
}

/// The kind of draft that keeps a key open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keeper {
    /// This node's draft of plain writes, behind which further ones queue.
    Plain,
    /// This node's draft of transactions.
    Transaction,
    /// The draft of this other node.
    Peer(NodeTag),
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

impl State {
    fn is_busy(&self, key: Token) -> bool {
        self.open.contains_key(&key) || self.writing.contains_key(&key) || self.lost.contains_key(&key)
    }
}

impl DraftGate {
    /// Opens a draft. The caller must hold a pass for the key, so that a later transaction finds the draft.
    pub fn open(self: &Arc<Self>, key: Token, keeper: Keeper, now: Instant) -> Result<OpenKey, NotOpened> {
        let mut state = self.state.lock();
        if matches!(state.open.get(&key), Some((Keeper::Plain, _))) {
            return Err(NotOpened::Occupied);
        }
        if state.is_shut || state.is_busy(key) || state.suspended.get(&key).is_some_and(|until| now < *until) {
            return Err(NotOpened::Suspended);
        }
        state.open.insert(key, (keeper, None));
        Ok(OpenKey(self.clone(), key))
    }

    /// Opens another node's draft, unless the key is in use or that node has withdrawn a draft on this base. The caller
    /// must hold a pass for the key.
    pub fn try_hold(self: &Arc<Self>, key: Token, drafter: NodeTag, base: Digest) -> Option<OpenKey> {
        let mut state = self.state.lock();
        let is_withdrawn = state.withdrawn.get(&key).is_some_and(|all| all.iter().any(|one| one.base == base));
        (!state.is_busy(key) && !is_withdrawn).then(|| {
            state.open.insert(key, (Keeper::Peer(drafter), None));
            OpenKey(self.clone(), key)
        })
    }

    /// Admits a write to the store, unless the key has an open draft.
    pub fn try_write(&self, key: Token) -> Option<DirectWrite<'_>> {
        let mut state = self.state.lock();
        (!state.open.contains_key(&key)).then(|| {
            *state.writing.entry(key).or_default() += 1;
            DirectWrite(self, key)
        })
    }

    /// Admits a vote on a second offer, unless that would compete with an open draft or a write. Also returns whether one
    /// of the key's withdrawals names that draft.
    pub fn try_vote(&self, key: Token, is_named: impl Fn(&Withdrawal) -> bool) -> Option<(DirectWrite<'_>, bool)> {
        let mut state = self.state.lock();
        let is_busy = state.open.contains_key(&key) || state.writing.contains_key(&key);
        (!is_busy).then(|| {
            state.writing.insert(key, 1);
            (DirectWrite(self, key), state.withdrawn.get(&key).is_some_and(|all| all.iter().any(is_named)))
        })
    }

    /// Refuses some drafts from now on. Returns false if this node has voted for one, and may still store it.
    pub fn withdraw(&self, withdrawals: Vec<Withdrawal>) -> bool {
        let State { withdrawn, writing, open, lost, .. } = &mut *self.state.lock();
        if withdrawn.len() >= WITHDRAWN_MAX {
            let mut timestamps: Vec<Hlc> = withdrawn.values().flatten().map(|one| one.timestamp).collect();
            let median = *timestamps.select_nth_unstable(WITHDRAWN_MAX / 2).1;
            withdrawn.retain(|_, all| all.iter().any(|one| one.timestamp > median));
        }
        for withdrawal in &withdrawals {
            let all = withdrawn.entry(withdrawal.key).or_default();
            all.extend((!all.contains(withdrawal)).then_some(withdrawal));
        }
        let may_hold = |Withdrawal { key, drafter, timestamp, .. }: &Withdrawal| {
            writing.contains_key(key)
                || open.get(key).is_some_and(|(keeper, _)| *keeper == Keeper::Peer(*drafter))
                || lost.get(key).is_some_and(|votes| {
                    votes.iter().any(|vote| (vote.drafter, vote.timestamp) == (*drafter, *timestamp))
                })
        };
        !withdrawals.iter().any(may_hold)
    }

    /// Records that another node may have stored a draft that this node lacks. It replaces an earlier vote for that draft.
    pub fn lose(&self, vote: LostVote) {
        let lost = &mut self.state.lock().lost;
        let votes = lost.entry(vote.key.token()).or_default();
        votes.retain(|other| !other.has_same_draft(&vote));
        votes.push(vote);
        self.lost_keys.store(lost.len(), SeqCst);
    }

    /// Forgets a lost vote that is settled.
    pub fn settle(&self, vote: &LostVote) {
        let lost = &mut self.state.lock().lost;
        let mut others = lost.remove(&vote.key.token()).unwrap_or_default();
        others.retain(|other| !other.has_same_draft(vote));
        lost.extend((!others.is_empty()).then_some((vote.key.token(), others)));
        self.lost_keys.store(lost.len(), SeqCst);
    }

    /// Changes a lost vote, unless it is settled.
    pub fn update(&self, vote: &LostVote, change: impl FnOnce(&mut LostVote)) {
        let lost = &mut self.state.lock().lost;
        let mut votes = lost.get_mut(&vote.key.token()).into_iter().flatten();
        votes.find(|other| other.has_same_draft(vote)).map(change);
    }

    /// Forgets the withdrawn drafts about which all home nodes agree.
    pub fn collect_garbage(&self, gc_watermark: Hlc) {
        self.state.lock().withdrawn.retain(|_, all| all.iter().any(|one| one.timestamp > gc_watermark));
    }

    /// The number of keys with a lost vote.
    #[inline]
    pub fn lost_votes(&self) -> usize {
        self.lost_keys.load(SeqCst)
    }

    pub fn lost_votes_on(&self, key: &StorageKey) -> Vec<LostVote> {
        let state = self.state.lock();
        let votes = state.lost.get(&key.token()).into_iter().flatten();
        votes.filter(|vote| vote.key == *key).cloned().collect()
    }

    pub fn is_open(&self, key: Token) -> bool {
        self.state.lock().open.contains_key(&key)
    }

    /// Whether this node is the drafter of the key's open draft.
    pub fn is_drafting(&self, key: Token) -> bool {
        matches!(self.state.lock().open.get(&key), Some((Keeper::Plain | Keeper::Transaction, _)))
    }

    /// Whether some key has such a draft.
    pub fn has(&self, keeper: Keeper) -> bool {
        self.state.lock().open.values().any(|(other, _)| *other == keeper)
    }

    /// Whether no key has an open draft.
    pub fn is_empty(&self) -> bool {
        self.state.lock().open.is_empty()
    }

    /// Waits for the draft that is open now, if there is one.
    pub async fn closed(&self, key: Token) {
        let closed = self
            .state
            .lock()
            .open
            .get_mut(&key)
            .map(|(_, notify)| notify.get_or_insert_default().clone().notified_owned());
        if let Some(closed) = closed {
            closed.await;
        }
    }

    #[inline]
    pub fn has_fences(&self) -> bool {
        self.fenced_keys.load(SeqCst) > 0
    }

    /// Appends the keys for which reads have to wait.
    pub fn add_fenced(&self, keys: &mut Vec<Token>) {
        if self.has_fences() {
            keys.extend(&self.state.lock().fenced);
        }
    }

    /// Whether a read of one of these keys has to wait.
    #[inline]
    pub fn fences(&self, keys: impl IntoIterator<Item = Token>) -> bool {
        let mut keys = keys.into_iter().peekable();
        self.has_fences() && keys.peek().is_some() && {
            let state = self.state.lock();
            keys.any(|key| state.fenced.contains(&key))
        }
    }

    /// Waits for the drafts that fence some of these keys now. Later ones are concurrent with the caller.
    pub fn unfenced(&self, keys: Vec<Token>) -> impl Future<Output = ()> + use<> {
        let State { open, fenced, .. } = &mut *self.state.lock();
        let closed = |key| Some(open.get_mut(&key)?.1.get_or_insert_default().clone().notified_owned());
        join_all(keys.into_iter().filter(|key| fenced.contains(key)).filter_map(closed)).map(drop)
    }

    /// Like [`DraftGate::unfenced`], for all keys.
    pub fn all_unfenced(&self) -> impl Future<Output = ()> + use<> {
        let keys = Vec::from_iter(self.state.lock().fenced.iter().copied());
        self.unfenced(keys)
    }

    /// Waits for the drafts that are open now.
    pub async fn all_closed(&self) {
        let closed =
            |(_, notify): &mut (_, Option<Arc<Notify>>)| notify.get_or_insert_default().clone().notified_owned();
        let all = Vec::from_iter(self.state.lock().open.values_mut().map(closed));
        join_all(all).await;
    }

    /// Whether the writes of a key have to lock it first.
    pub fn is_suspended(&self, key: Token, now: Instant) -> bool {
        let state = self.state.lock();
        state.lost.contains_key(&key) || state.suspended.get(&key).is_some_and(|until| now < *until)
    }

    /// Refuses new drafts of a key for a while.
    pub fn suspend(&self, key: Token, round_trip: Duration) {
        let (until, mut state) = (Instant::now() + SUSPENSION + 4 * round_trip, self.state.lock());
        if state.suspended.len() >= SUSPENDED_MAX {
            state.suspended.clear();
        }
        state.suspended.insert(key, until);
    }

    /// Records that a replica's copy was not a draft's base, and returns whether that has just happened before. The
    /// replica gets the draft as an ordinary write, which is enough unless the next draft overtakes it.
    pub fn differs_again(&self, key: Token, now: Instant, round_trip: Duration) -> bool {
        let differing = &mut self.state.lock().differing;
        if differing.len() >= SUSPENDED_MAX {
            differing.clear();
        }
        differing.insert(key, now + SUSPENSION + 4 * round_trip).is_some_and(|until| now < until)
    }

    /// Refuses all new drafts, because the node is stopping.
    pub fn shut(&self) {
        self.state.lock().is_shut = true;
    }
}

impl OpenKey {
    /// Makes reads of the key wait until the draft closes.
    pub fn fence(&self) {
        let fenced = &mut self.0.state.lock().fenced;
        fenced.insert(self.1);
        self.0.fenced_keys.store(fenced.len(), SeqCst);
    }
}

impl Drop for OpenKey {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        let waiters = state.open.remove(&self.1);
        if !state.fenced.is_empty() && state.fenced.remove(&self.1) {
            self.0.fenced_keys.store(state.fenced.len(), SeqCst);
        }
        drop(state);
        if let Some((_, Some(waiters))) = waiters {
            waiters.notify_waiters();
        }
    }
}

impl Drop for DirectWrite<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        if let Some(count @ 2..) = state.writing.remove(&self.1) {
            state.writing.insert(self.1, count - 1);
        }
    }
}
