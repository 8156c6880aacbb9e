//! The driver of the [lock table](crate::dynamo::lock_table): transactions wait here for their keys, and plain commands
//! wait for transactions.
//!
//! # Contract
//! - A plain batch holds a [`Pass`] while it reads and changes this node's copies, and drops it before it waits for
//!   anything. It is therefore entirely before or entirely after each transaction that shares a key with it.
//! - While there is no transaction, a pass costs the same however many keys the batch has.
//! - No wait lasts longer than [`WAIT_MAX`].

use crate::domain::key::Token;
use crate::dynamo::lock_table::{LockTable, Owner, Request, Ticket};
use crate::dynamo::message::operation::Failure;
use crate::runtime::env::yield_to_ready;
use crate::util::grace_period::{Section, Sections};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// The longest wait for a lock.
pub const WAIT_MAX: Duration = Duration::from_secs(5);

/// A plain batch usually needs its pass for microseconds, so a transaction yields this often before it sleeps.
const YIELDS_MAX: usize = 64;

/// The locks of one node.
#[derive(Default)]
pub struct Locks {
    /// The transactions that hold locks or wait for them.
    transactions: AtomicUsize,
    /// The plain batches that found their keys unlocked, and are running.
    passed: Sections,
    state: Mutex<State>,
    /// Requests that had to wait.
    pub waits: AtomicU64,
    /// Requests that failed after [`WAIT_MAX`].
    pub timeouts: AtomicU64,
}

#[derive(Default)]
struct State {
    table: LockTable,
    waiters: HashMap<Ticket, oneshot::Sender<()>>,
}

/// Holds keys, or a place in their queues, until it is dropped.
pub struct Lock {
    locks: Arc<Locks>,
    /// Taken only when the lock is dropped.
    request: Option<Request>,
}

/// Lets a plain batch use its keys.
#[derive(Default)]
pub struct Pass<'a> {
    _section: Option<Section<'a>>,
    _lock: Option<Box<Lock>>,
}

impl Locks {
    /// Whether any transaction holds a lock or waits for one.
    #[inline]
    pub fn are_in_use(&self) -> bool {
        self.transactions.load(SeqCst) > 0
    }

    /// A pass, unless one of the keys is locked.
    #[inline]
    pub fn try_pass(&self, mut keys: impl Iterator<Item = Token>) -> Option<Pass<'_>> {
        // In this order: a transaction that this check misses waits for the section.
        let section = self.passed.enter();
        let is_locked = self.are_in_use() && {
            let state = self.state.lock();
            keys.any(|key| state.table.is_locked(key))
        };
        (!is_locked).then_some(Pass { _section: Some(section), _lock: None })
    }

    /// Waits for a pass.
    pub async fn pass(self: &Arc<Self>, keys: Vec<Token>) -> Result<Pass<'static>, Failure> {
        Ok(Pass { _section: None, _lock: Some(Box::new(self.acquire(Owner::Plain, keys).await?)) })
    }

    /// Waits until the caller is the only user of all these keys.
    pub async fn acquire(self: &Arc<Self>, owner: Owner, keys: Vec<Token>) -> Result<Lock, Failure> {
        self.transactions.fetch_add(usize::from(owner == Owner::Transaction), SeqCst);
        let (lock, granted) = {
            let mut state = self.state.lock();
            let request = state.table.request(owner, keys);
            let granted = (!state.table.is_granted(&request)).then(|| {
                let (waiter, granted) = oneshot::channel();
                state.waiters.insert(request.ticket, waiter);
                granted
            });
            (Lock { locks: self.clone(), request: Some(request) }, granted)
        };
        let earlier_passes = self.passed.grace_period();
        if granted.is_none() && earlier_passes.is_over() {
            return Ok(lock);
        }
        self.waits.fetch_add(u64::from(granted.is_some()), Relaxed);
        let waiting = async {
            if let Some(granted) = granted {
                // The sender stays in the state until the request is granted.
                let _ = granted.await;
            }
            for attempt in (0..).take_while(|_| !earlier_passes.is_over()) {
                if attempt < YIELDS_MAX { yield_to_ready().await } else { sleep(Duration::from_millis(1)).await }
            }
        };
        if timeout(WAIT_MAX, waiting).await.is_err() {
            self.timeouts.fetch_add(1, Relaxed);
            return Err(Failure::Busy);
        }
        Ok(lock)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let Some(request) = self.request.take() else { return };
        let is_transaction = request.owner == Owner::Transaction;
        let mut state = self.locks.state.lock();
        state.waiters.remove(&request.ticket);
        for ticket in state.table.release(request) {
            // A waiter that has just given up releases its request itself.
            let _ = state.waiters.remove(&ticket).map(|waiter| waiter.send(()));
        }
        self.locks.transactions.fetch_sub(usize::from(is_transaction), SeqCst);
    }
}
