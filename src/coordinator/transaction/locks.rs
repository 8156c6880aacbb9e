//! The driver of the [lock table](crate::dynamo::lock_table): transactions wait here for their keys, and plain commands
//! wait for transactions.
//!
//! # Contract
//! - A plain batch holds a [`Pass`] while it reads and changes this node's copies, and drops it before it waits for
//!   anything. It is therefore entirely before or entirely after each transaction that shares a key with it.
//! - While there is no transaction, a pass costs the same however many keys the batch has.
//! - An [exclusive](Locks::try_exclusive) pass keeps all other batches out, whatever their keys.

use crate::coordinator::draft::gate::DraftGate;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::Token;
use crate::dynamo::lock_table::{Keys, LockTable, Owner, Request, Ticket};
use crate::dynamo::message::operation::Failure;
use crate::runtime::env::yield_to_ready;
use crate::util::grace_period::{Section, Sections};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// A plain batch usually needs its pass for microseconds, so a transaction yields this many times before it sleeps.
const YIELDS_MAX: usize = 64;

/// The locks of one node.
#[derive(Default)]
pub struct Locks {
    /// The transactions that hold locks or wait for them.
    transactions: AtomicUsize,
    /// The plain batches that found their keys unlocked, and are running.
    passed: Sections,
    /// Whether a batch holds the exclusive pass or is trying to take it.
    is_exclusive: AtomicBool,
    /// The requests in the table, including those of plain batches.
    requests: AtomicUsize,
    state: Mutex<State>,
    /// The drafts of plain writes, which transactions wait for.
    pub drafts: Arc<DraftGate>,
    /// Requests that had to wait.
    pub waits: AtomicU64,
    /// Requests that have given up waiting.
    pub timeouts: AtomicU64,
}

#[derive(Default)]
struct State {
    table: LockTable,
    /// The requests that are not granted yet.
    waiters: HashMap<Ticket, Arc<Notify>>,
}

/// Holds keys, or a place in their queues, until it is dropped.
pub struct Lock {
    locks: Arc<Locks>,
    /// Taken only when the lock is dropped.
    request: Option<Request>,
    /// Present if the request had to wait.
    woken: Option<Arc<Notify>>,
}

/// Lets a plain batch use its keys.
#[derive(Default)]
pub struct Pass<'a> {
    _section: Option<Section<'a>>,
    _lock: Option<Box<Lock>>,
    exclusive: Option<&'a AtomicBool>,
}

impl From<Lock> for Pass<'_> {
    fn from(lock: Lock) -> Self {
        Pass { _section: None, _lock: Some(Box::new(lock)), exclusive: None }
    }
}

impl Drop for Pass<'_> {
    #[inline]
    fn drop(&mut self) {
        if let Some(is_exclusive) = self.exclusive {
            is_exclusive.store(false, SeqCst);
        }
    }
}

impl Locks {
    /// Whether any transaction holds a lock or waits for one.
    #[inline]
    pub fn are_in_use(&self) -> bool {
        self.transactions.load(SeqCst) > 0
    }

    /// Returns a pass, unless one of the keys is locked.
    #[inline]
    pub fn try_pass(&self, mut keys: impl Iterator<Item = Token>) -> Option<Pass<'_>> {
        // The order matters: a transaction that this check misses waits for the section.
        let section = self.passed.enter();
        let is_locked = self.are_in_use() && {
            let state = self.state.lock();
            keys.any(|key| state.table.is_locked(key))
        };
        let is_free = !is_locked && !self.is_exclusive.load(SeqCst);
        is_free.then(|| Pass { _section: Some(section), _lock: None, exclusive: None })
    }

    /// Returns a pass for all keys if no key is in use, which is nearly always the case with one serving thread. The
    /// pass makes a command on several keys atomic at no cost per key.
    pub fn try_exclusive(&self) -> Option<Pass<'_>> {
        let is_first = !self.is_exclusive.swap(true, SeqCst);
        let pass = is_first.then(|| Pass { _section: None, _lock: None, exclusive: Some(&self.is_exclusive) })?;
        // The order matters: a batch or request that this check misses sees the flag.
        (self.requests.load(SeqCst) == 0 && self.passed.grace_period().is_over()).then_some(pass)
    }

    /// Waits until the caller is the only user of all these keys.
    pub async fn acquire(self: &Arc<Self>, keys: Vec<Token>, wait: Duration) -> Result<Lock, Failure> {
        let lock = self.request(Owner::Transaction, keys);
        if (lock.woken.is_none() && !self.is_exclusive.load(SeqCst) && self.passed.grace_period().is_over())
            || timeout(wait, lock.granted()).await.is_ok()
        {
            return Ok(lock);
        }
        self.timeouts.fetch_add(1, Relaxed);
        Err(Failure::Busy)
    }

    /// Joins the queues of these keys.
    pub fn request(self: &Arc<Self>, owner: Owner, keys: impl Into<Keys>) -> Lock {
        let keys = keys.into();
        self.add(owner, |table| table.request(owner, keys))
    }

    /// Queues a read behind the current fences of its keys.
    pub fn request_read(self: &Arc<Self>, keys: &[Token], now_ms: u64) -> Lock {
        self.add(Owner::Plain, |table| table.request_read(keys, now_ms))
    }

    /// Whether a read of these keys has to wait.
    pub fn is_fenced(&self, mut keys: impl Iterator<Item = Token>, now_ms: u64) -> bool {
        let state = self.state.lock();
        keys.any(|key| state.table.fences(key, now_ms).next().is_some())
    }

    /// Whether a transaction that holds this key may have changed it.
    pub fn is_changing(&self, key: Token) -> bool {
        self.are_in_use() && self.is_fenced(std::iter::once(key), u64::MAX)
    }

    fn add(self: &Arc<Self>, owner: Owner, request: impl FnOnce(&mut LockTable) -> Request) -> Lock {
        self.requests.fetch_add(1, SeqCst);
        self.transactions.fetch_add(usize::from(owner == Owner::Transaction), SeqCst);
        let mut state = self.state.lock();
        let request = request(&mut state.table);
        let woken = (!state.table.is_granted(&request)).then(Arc::<Notify>::default);
        if let Some(woken) = &woken {
            self.waits.fetch_add(1, Relaxed);
            state.waiters.insert(request.ticket, woken.clone());
        }
        Lock { locks: self.clone(), request: Some(request), woken }
    }

    /// The keys that are locked or have a logged draft, or `None` if more than `count_max` are locked.
    pub fn keys_in_use(&self, count_max: usize) -> Option<Vec<Token>> {
        let mut keys = if self.are_in_use() { self.state.lock().table.keys(count_max)? } else { Vec::new() };
        self.drafts.add_fenced(&mut keys);
        Some(keys)
    }

    /// Whether a transaction holds the key or waits for it.
    pub fn is_locked(&self, key: Token) -> bool {
        self.state.lock().table.is_locked(key)
    }
}

impl Lock {
    /// Whether the lock includes this key.
    pub fn covers(&self, key: Token) -> bool {
        self.request.as_ref().is_some_and(|request| request.keys.contains(&key))
    }

    /// Makes reads of the lock's keys wait from the given Unix time on.
    pub fn fence(&self, from_ms: u64) {
        if let Some(request) = &self.request {
            self.locks.state.lock().table.fence(request, from_ms);
        }
    }

    /// Whether other requests come first.
    pub fn is_queued(&self) -> bool {
        self.woken.is_some() && self.request.as_ref().is_some_and(|own| !self.locks.state.lock().table.is_granted(own))
    }

    /// Waits until the keys may be used. The caller has to bound this wait.
    pub async fn granted(&self) {
        if let Some(woken) = self.woken.as_ref().map(|woken| woken.notified())
            && self.is_queued()
        {
            woken.await;
        }
        let earlier_passes = self.locks.passed.grace_period();
        for attempt in (0..).take_while(|_| !earlier_passes.is_over() || self.locks.is_exclusive.load(SeqCst)) {
            if attempt < YIELDS_MAX { yield_to_ready().await } else { sleep(Duration::from_millis(1)).await }
        }
        if let Some(Request { owner: Owner::Transaction, keys, .. }) = &self.request
            && !self.locks.drafts.is_empty()
            && !is_broken(Mutation::LockIgnoresDraft)
        {
            for key in keys.iter() {
                self.locks.drafts.closed(*key).await;
            }
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let Some(request) = self.request.take() else { return };
        let is_transaction = request.owner == Owner::Transaction;
        let mut state = self.locks.state.lock();
        state.waiters.remove(&request.ticket);
        for ticket in state.table.release(request) {
            state.waiters.remove(&ticket).inspect(|woken| woken.notify_waiters());
        }

        self.locks.requests.fetch_sub(1, SeqCst);
        self.locks.transactions.fetch_sub(usize::from(is_transaction), SeqCst);
    }
}

/// The locks that one group has requested.
#[derive(Default)]
pub struct LockSet {
    /// The first lock, which is usually the only one, and the locks with too many keys to index.
    unindexed: Vec<(Keys, Arc<Lock>)>,
    /// The other locks. A script can request thousands, one key at a time.
    by_key: HashMap<Token, Arc<Lock>>,
    is_fenced: bool,
}

impl LockSet {
    /// The lock that covers a key.
    pub fn get(&self, key: Token) -> Option<&Arc<Lock>> {
        self.by_key
            .get(&key)
            .or_else(|| self.unindexed.iter().find(|(keys, _)| keys.contains(&key)).map(|(_, lock)| lock))
    }

    /// Requests the keys that the set does not cover yet. Returns the locks of all the keys.
    pub fn request(&mut self, locks: &Arc<Locks>, keys: &Keys) -> Vec<Arc<Lock>> {
        if self.unindexed.is_empty() {
            return vec![self.add(locks, keys.clone())];
        }
        let held: Vec<_> = self.unindexed.iter().filter(|(own, _)| own.overlaps(keys)).collect();
        let (mut all, mut new): (Vec<_>, _) = (held.iter().map(|(_, lock)| lock.clone()).collect(), Vec::new());
        for key in keys.iter().filter(|key| !held.iter().any(|(own, _)| own.contains(key))) {
            match self.by_key.get(key) {
                Some(lock) => all.push(lock.clone()),
                None => new.push(*key),
            }
        }
        all.dedup_by(|one, other| Arc::ptr_eq(one, other));
        if !new.is_empty() {
            all.push(self.add(locks, new.into()));
        }
        all
    }

    fn add(&mut self, locks: &Arc<Locks>, keys: Keys) -> Arc<Lock> {
        let lock = Arc::new(match self.unindexed.first().and_then(|(_, first)| first.request.as_ref()) {
            Some(first) => locks.add(Owner::Transaction, |table| table.extend(first, keys.clone())),
            None => locks.request(Owner::Transaction, keys.clone()),
        });
        if self.is_fenced {
            lock.fence(0);
        }
        match keys.is_wide() || self.unindexed.is_empty() {
            true => self.unindexed.push((keys, lock.clone())),
            false => self.by_key.extend(keys.iter().map(|key| (*key, lock.clone()))),
        }
        lock
    }

    /// Makes reads wait for all locks in the set, including those that are requested later.
    pub fn fence(&mut self) {
        if !std::mem::replace(&mut self.is_fenced, true) {
            self.unindexed.iter().map(|(_, lock)| lock).chain(self.by_key.values()).for_each(|lock| lock.fence(0));
        }
    }

    /// Whether the group has requested one of these keys.
    pub fn overlaps(&self, keys: &Keys) -> bool {
        self.unindexed.iter().any(|(own, _)| own.overlaps(keys))
            || (!self.by_key.is_empty() && keys.iter().any(|key| self.by_key.contains_key(key)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exclusive_pass_is_refused_while_any_key_is_in_use() {
        let locks = Arc::new(Locks::default());
        let pass = locks.try_pass([Token(1)].into_iter()).unwrap();
        assert!(locks.try_exclusive().is_none());
        drop(pass);
        for owner in [Owner::Plain, Owner::Transaction] {
            let _lock = locks.request(owner, vec![Token(1)]);
            assert!(locks.try_exclusive().is_none());
        }
        assert!(locks.try_exclusive().is_some());
    }

    #[tokio::test]
    async fn an_exclusive_pass_keeps_others_out_until_it_is_dropped() {
        let locks = Arc::new(Locks::default());
        let acquire = || locks.acquire(vec![Token(1)], Duration::from_millis(5));
        let pass = locks.try_exclusive().unwrap();
        assert!(locks.try_exclusive().is_none());
        assert!(locks.try_pass([Token(1)].into_iter()).is_none());
        assert_eq!(acquire().await.err(), Some(Failure::Busy));
        drop(pass);
        assert!(locks.try_pass([Token(1)].into_iter()).is_some());
        assert!(acquire().await.is_ok());
    }
}
