//! Loans: snapshots of large collections that other nodes read in pieces. This module also limits how many collections
//! this node borrows at a time.

use crate::domain::key::StorageKey;
use crate::domain::object::indexed::Indexed;
use crate::runtime::env::random_u64;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

/// The maximum number of loans. At the limit, a new loan ends the one that has been idle longest.
const LOANS_MAX: usize = 64;
/// A loan ends when it has not been read for this long. A throttled borrower may wait a minute between two pieces.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// The number of collections that this node receives at a time.
const BORROWED_MAX: usize = 4;
/// The number of collections that this node reads for backups and exports at a time.
const DUMPS_MAX: usize = 8;
const LANES: usize = 32;

/// A source is much nearer than another if twice its round trip, plus this margin, is still shorter.
const NEARER_BY: Duration = Duration::from_millis(20);

/// The loans of one node.
pub struct Loans {
    /// Each snapshot, and when it was last read.
    lent: Mutex<BTreeMap<u64, (Arc<Indexed>, Instant)>>,
    /// Striped locks that prevent two concurrent transfers of the same key to this node.
    lanes: [tokio::sync::Mutex<()>; LANES],
    borrowed: Semaphore,
    /// The keys that wait for their turn, each with the round trip to its source.
    waiting: watch::Sender<Vec<(StorageKey, Duration)>>,
    /// The keys that have their turn.
    receiving: watch::Sender<Vec<StorageKey>>,
    /// Each collection that a backup or an export reads holds one permit.
    pub dumps: Semaphore,
}

impl Default for Loans {
    fn default() -> Loans {
        Loans {
            lent: Mutex::default(),
            lanes: Default::default(),
            borrowed: Semaphore::new(BORROWED_MAX),
            waiting: Default::default(),
            receiving: Default::default(),
            dumps: Semaphore::new(DUMPS_MAX),
        }
    }
}

impl Loans {
    /// Starts a loan. The loan ID is random, so that an ID from before a restart does not match a new loan.
    pub fn begin(&self, snapshot: Arc<Indexed>) -> u64 {
        let (id, mut lent) = (random_u64(), self.lent.lock());
        if lent.len() >= LOANS_MAX
            && let Some((&idlest, _)) = lent.iter().min_by_key(|(_, (_, used))| *used)
        {
            lent.remove(&idlest);
        }
        lent.insert(id, (snapshot, Instant::now()));
        id
    }

    /// Renews a loan, and returns its snapshot.
    pub fn get(&self, id: u64) -> Option<Arc<Indexed>> {
        let mut lent = self.lent.lock();
        let (snapshot, used) = lent.get_mut(&id)?;
        *used = Instant::now();
        Some(snapshot.clone())
    }

    pub fn end(&self, id: u64) {
        self.lent.lock().remove(&id);
    }

    /// Ends the loans whose borrowers have gone silent.
    pub fn end_idle(&self) {
        self.lent.lock().retain(|_, (_, used)| used.elapsed() < IDLE_MAX);
    }

    /// Waits until this node may receive a key. Returns a guard, and whether the key may have been received meanwhile.
    pub async fn turn_to_borrow(&self, key: &StorageKey, round_trip: Duration) -> (impl Send + '_, bool) {
        let lane = &self.lanes[key.token().0 as usize % LANES];
        let was_busy = lane.try_lock().is_err();
        let waiter = Waiter { loans: self, entry: (key.clone(), round_trip) };
        self.waiting.send_modify(|waiting| waiting.push(waiter.entry.clone()));
        let turn = (lane.lock().await, self.borrowed.acquire().await);
        self.receiving.send_modify(|receiving| receiving.push(key.clone()));
        ((Receiver { loans: self, key: key.clone() }, turn), was_busy)
    }

    /// Returns once this node is receiving none of these keys.
    pub async fn received(&self, keys: &[StorageKey]) {
        let _ = self.receiving.subscribe().wait_for(|receiving| !receiving.iter().any(|key| keys.contains(key))).await;
    }

    /// Returns once a transfer of this key from a much nearer source is waiting for its turn.
    pub async fn wanted_from_nearer(&self, key: &StorageKey, round_trip: Duration) {
        let is_nearer = |(other, theirs): &(StorageKey, Duration)| other == key && 2 * *theirs + NEARER_BY < round_trip;
        // The sender lives in `self`, so waiting cannot fail.
        let _ = self.waiting.subscribe().wait_for(|waiting| waiting.iter().any(is_nearer)).await;
    }
}

/// Removes a key from the received ones when it is dropped.
struct Receiver<'a> {
    loans: &'a Loans,
    key: StorageKey,
}

impl Drop for Receiver<'_> {
    fn drop(&mut self) {
        self.loans.receiving.send_modify(|receiving| receiving.retain(|key| *key != self.key));
    }
}

/// Removes an entry from the waiting keys when it is dropped.
struct Waiter<'a> {
    loans: &'a Loans,
    entry: (StorageKey, Duration),
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.loans.waiting.send_modify(|waiting| {
            if let Some(at) = waiting.iter().position(|entry| *entry == self.entry) {
                waiting.swap_remove(at);
            }
        });
    }
}
