//! Tracks the keys that have an open [draft](super) at this node, and logs this node's votes for those drafts.
//!
//! Other nodes may store a draft before this one does. While the draft is open, a transaction on this node would miss
//! its writes, and another write under this node's actor would supersede its dots without having seen them.
//!
//! # Contract
//! - A key has one open draft or any number of direct writers, never both. A vote on another node's draft
//!   excludes both.
//! - A draft usually closes within a round trip. One that is in doubt may take as long as a wait for a lock.
//! - The key of a [logged draft](crate::coordinator::transaction::participant::logged_drafts) is *fenced*: reads wait
//!   until it closes.
//! - A key with a [lost vote](crate::dynamo::plain_write::lost_vote) gets neither a draft nor a vote. Each lost vote
//!   keeps its place in the log, which limits their number.

use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::message::transaction::Withdrawal;
use crate::dynamo::plain_write::lost_vote::LostVote;
use crate::runtime::env::spawn_blocking;
use crate::runtime::ticks;
use crate::storage::data_dir::checksummed_file::FileError;
use crate::storage::slot_file::{BODY_BYTES_MAX, Slot, SlotFile};
use foldhash::{HashMap, HashSet};
use futures_util::future::{FutureExt, join_all, select};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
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

const LOG_FILE: &str = "drafts";

/// A restart also finds the votes that were released this recently. Each costs one needless comparison.
const ERASE_INTERVAL: Duration = Duration::from_secs(1);

/// The open drafts of one node.
#[derive(Default)]
pub struct DraftGate {
    state: Mutex<State>,
    /// The length of [`State::lost`], for checks without the lock.
    lost_keys: AtomicUsize,
    /// The length of [`State::fenced`].
    fenced_keys: AtomicUsize,
    /// Wakes the task that settles the lost votes.
    pub has_lost: Notify,
    /// The votes for the drafts that are open or lost.
    pub log: DraftLog,
}

#[derive(Default)]
struct State {
    /// Each open key, with a notifier if a task waits for it.
    open: HashMap<Token, Option<Arc<Notify>>>,
    /// The open keys for which reads wait.
    fenced: HashSet<Token>,
    /// The number of threads that are writing each key to the store.
    writing: HashMap<Token, usize>,
    lost: BTreeMap<Token, Vec<(LostVote, Logged)>>,
    /// The drafts of other nodes that must be refused. A restart may forget them, because it also drops their offers.
    withdrawn: HashMap<Token, Vec<Withdrawal>>,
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
        let mut state = self.state.lock();
        if state.open.contains_key(&key) {
            return Err(NotOpened::Occupied);
        }
        if state.is_shut
            || state.lost.contains_key(&key)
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
        let mut state = self.state.lock();
        (!state.open.contains_key(&key)).then(|| {
            *state.writing.entry(key).or_default() += 1;
            DirectWrite(self, key)
        })
    }

    /// Admits a vote on another node's draft, unless that would compete with a draft or write of this node. Also returns
    /// whether one of the key's withdrawals names that draft.
    pub fn try_vote(&self, key: Token, is_named: impl Fn(&Withdrawal) -> bool) -> Option<(DirectWrite<'_>, bool)> {
        let mut state = self.state.lock();
        let is_busy =
            state.open.contains_key(&key) || state.writing.contains_key(&key) || state.lost.contains_key(&key);
        (!is_busy).then(|| {
            state.writing.insert(key, 1);
            (DirectWrite(self, key), state.withdrawn.get(&key).is_some_and(|all| all.iter().any(is_named)))
        })
    }

    /// Refuses some drafts from now on. Returns false if a vote that was admitted earlier may still store one.
    pub fn withdraw(&self, withdrawals: Vec<Withdrawal>) -> bool {
        let State { withdrawn, writing, .. } = &mut *self.state.lock();
        if withdrawn.len() >= WITHDRAWN_MAX {
            let mut timestamps: Vec<Hlc> = withdrawn.values().flatten().map(|one| one.timestamp).collect();
            let median = *timestamps.select_nth_unstable(WITHDRAWN_MAX / 2).1;
            withdrawn.retain(|_, all| all.iter().any(|one| one.timestamp > median));
        }
        for withdrawal in &withdrawals {
            let all = withdrawn.entry(withdrawal.key).or_default();
            all.extend((!all.contains(withdrawal)).then_some(withdrawal));
        }
        !withdrawals.iter().any(|withdrawal| writing.contains_key(&withdrawal.key))
    }

    /// Opens the log, and restores the votes for the drafts that were open before a restart. Call it before peers are
    /// served.
    pub fn restore(&self, dir: &Path, gc_watermark: Hlc) -> Result<(), FileError> {
        self.log.open(dir, |vote, logged| self.lose(vote, logged))?;
        self.collect_garbage(gc_watermark);
        Ok(())
    }

    /// Records that another node may hold a draft that this node lacks.
    pub fn lose(&self, vote: LostVote, logged: Logged) {
        let lost = &mut self.state.lock().lost;
        lost.entry(vote.key.token()).or_default().push((vote, logged));
        self.has_lost.notify_one();
        self.log.needs_fsync.store(true, SeqCst);
        self.log.has_lost.notify_one();
        self.lost_keys.store(lost.len(), SeqCst);
    }

    /// Forgets a lost vote that is [settled](LostVote::is_settled).
    pub fn settle(&self, vote: &LostVote) {
        let lost = &mut self.state.lock().lost;
        let mut others = lost.remove(&vote.key.token()).unwrap_or_default();
        others.retain(|(other, _)| !other.has_same_draft(vote));
        lost.extend((!others.is_empty()).then_some((vote.key.token(), others)));
        self.lost_keys.store(lost.len(), SeqCst);
    }

    /// Records that the voters of a lost draft have promised to refuse it, and that their copies are merged, except for
    /// the `absent` ones.
    pub fn narrow(&self, vote: &LostVote, absent: &[NodeTag]) {
        let lost = &mut self.state.lock().lost;
        for (other, _) in
            lost.get_mut(&vote.key.token()).into_iter().flatten().filter(|(other, _)| other.has_same_draft(vote))
        {
            other.voters.retain(|voter| absent.contains(voter));
        }
    }

    /// Forgets the drafts about which all home nodes agree, and returns the votes that are still lost.
    pub fn collect_garbage(&self, gc_watermark: Hlc) -> Vec<LostVote> {
        let State { lost, withdrawn, .. } = &mut *self.state.lock();
        withdrawn.retain(|_, all| all.iter().any(|one| one.timestamp > gc_watermark));
        lost.values_mut().for_each(|votes| votes.retain(|(vote, _)| vote.timestamp > gc_watermark));
        lost.retain(|_, votes| !votes.is_empty());
        self.lost_keys.store(lost.len(), SeqCst);
        lost.values().flatten().map(|(vote, _)| vote.clone()).collect()
    }

    /// The number of keys with a lost vote.
    #[inline]
    pub fn lost_votes(&self) -> usize {
        self.lost_keys.load(SeqCst)
    }

    pub fn lost_votes_on(&self, key: &StorageKey) -> Vec<LostVote> {
        let state = self.state.lock();
        let votes = state.lost.get(&key.token()).into_iter().flatten();
        votes.filter(|(vote, _)| vote.key == *key).map(|(vote, _)| vote.clone()).collect()
    }

    pub fn is_open(&self, key: Token) -> bool {
        self.state.lock().open.contains_key(&key)
    }

    /// Whether no key has an open draft.
    pub fn is_empty(&self) -> bool {
        self.state.lock().open.is_empty()
    }

    /// Waits for the draft that is open now, if there is one.
    pub async fn closed(&self, key: Token) {
        let closed =
            self.state.lock().open.get_mut(&key).map(|notify| notify.get_or_insert_default().clone().notified_owned());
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
        let closed = |key| Some(open.get_mut(&key)?.get_or_insert_default().clone().notified_owned());
        join_all(keys.into_iter().filter(|key| fenced.contains(key)).filter_map(closed)).map(drop)
    }

    /// Like [`DraftGate::unfenced`], for all keys.
    pub fn all_unfenced(&self) -> impl Future<Output = ()> + use<> {
        let keys = Vec::from_iter(self.state.lock().fenced.iter().copied());
        self.unfenced(keys)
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
    pub fn fenced(self) -> OpenKey {
        if !is_broken(Mutation::ReadsIgnoreLoggedDraft) {
            let fenced = &mut self.0.state.lock().fenced;
            fenced.insert(self.1);
            self.0.fenced_keys.store(fenced.len(), SeqCst);
        }
        self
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
        if let Some(Some(waiters)) = waiters {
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

/// Keeps some votes in the log until its last clone is dropped.
pub type Logged = SmallVec<[Arc<Slot>; 1]>;

/// Logs this node's [votes](crate::dynamo::plain_write::lost_vote) for its own drafts, and reads them after a restart.
/// Until it is opened, it accepts no votes.
///
/// They have a file of their own, so that a draft waits neither for this node's commits nor for its fsyncs.
#[derive(Default)]
pub struct DraftLog {
    file: OnceLock<Arc<SlotFile>>,
    /// Whether a vote has been lost since the last fsync.
    needs_fsync: AtomicBool,
    /// Wakes the task that [maintains](DraftLog::maintain) the file.
    has_lost: Notify,
}

/// Encoded votes, divided into records.
#[derive(Default)]
pub struct Records(SmallVec<[Vec<u8>; 1]>);

impl Records {
    pub fn add(&mut self, vote: &LostVote) {
        let mut last = self.0.pop().unwrap_or_else(|| Vec::with_capacity(512));
        let start = last.len();
        vote.encode(&mut last);
        let overflow = (last.len() > BODY_BYTES_MAX).then(|| last.split_off(start));
        self.0.push(last);
        if let Some(overflow) = overflow {
            self.0.push(overflow);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl DraftLog {
    /// Opens the log in a data directory, and passes the votes of earlier incarnations to `found`.
    pub fn open(&self, dir: &Path, mut found: impl FnMut(LostVote, Logged)) -> Result<(), FileError> {
        let file = SlotFile::open(dir.join(LOG_FILE), |slot, mut body| {
            let logged = Logged::from([Arc::new(slot)]);
            while let Some(vote) = LostVote::read(&mut body).filter(|_| !is_broken(Mutation::DraftsNotLogged)) {
                found(vote, logged.clone());
            }
        })?;
        self.file.get_or_init(|| file);
        Ok(())
    }

    /// Logs votes. This blocks if the disk hangs.
    pub fn write(&self, records: &Records) -> io::Result<Logged> {
        let (file, mut logged) = (self.file.get().ok_or(io::ErrorKind::NotFound)?, Logged::new());
        for record in &records.0 {
            logged.push(Arc::new(file.write(record)?));
        }
        Ok(logged)
    }

    /// Makes the remaining votes durable, because a node that has stopped cleanly trusts its disk after a reboot.
    pub fn sync(&self) -> io::Result<()> {
        self.file.get().map_or(Ok(()), |file| file.sync())
    }

    /// Erases the released votes and fsyncs the lost ones, forever. A lost vote can block its key for as long as a node is
    /// down, so a later power failure must not take it.
    pub async fn maintain(&self) {
        loop {
            select(pin!(self.has_lost.notified()), pin!(ticks::pause(ERASE_INTERVAL))).await;
            let Some(file) = self.file.get().cloned() else { continue };
            if self.needs_fsync.swap(false, SeqCst) && !is_broken(Mutation::LostVotesNotSynced) {
                if let Ok(Err(error)) = spawn_blocking(move || file.sync()).await {
                    tracing::warn!(%error, "could not fsync the record of interrupted writes; will retry; check this node's disk");
                    self.needs_fsync.store(true, SeqCst);
                }
            } else if file.has_released() {
                // A vote that remains is harmless.
                let _ = spawn_blocking(move || file.erase_released()).await;
            }
        }
    }
}
