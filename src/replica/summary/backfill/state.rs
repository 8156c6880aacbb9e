//! The progress of the backfill.

use crate::domain::key::{SLOTS, StorageKey, Token};
use crate::replica::summary::frontier::{Frontier, Read};
use crate::replica::summary::share::Share;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use tokio::sync::watch;

pub(in crate::replica) struct Backfill {
    pub(super) frontier: Mutex<Frontier<Share>>,
    /// The width of the token range to try for the next page. The lock is held while a page is read.
    pub(in crate::replica::summary) reading: Mutex<u64>,
    /// Whether the summaries of an earlier pass still have to be cleared.
    pub(in crate::replica::summary) stale: AtomicBool,
    /// Slots below this number are counted. At [`SLOTS`] the backfill is complete, and writers skip the frontier.
    pub(super) counted: AtomicU32,
    pub(super) keys: AtomicU64,
    /// Pages read in this incarnation.
    pub(in crate::replica::summary) pages: AtomicU64,
    pub(super) running: watch::Sender<bool>,
    /// The number of callers that are waiting for the backfill to finish.
    pub(super) hurried: watch::Sender<usize>,
}

impl Default for Backfill {
    fn default() -> Backfill {
        Backfill {
            frontier: Mutex::default(),
            reading: Mutex::new(u64::MAX),
            stale: AtomicBool::new(false),
            counted: AtomicU32::new(SLOTS.into()),
            keys: AtomicU64::new(0),
            pages: AtomicU64::new(0),
            running: watch::Sender::new(false),
            hurried: watch::Sender::new(0),
        }
    }
}

impl Backfill {
    /// Returns whether a change to a record should be applied to the summaries now. `after` computes the record's new
    /// contribution. Call it under the key's lock.
    pub fn counts_share(&self, key: &StorageKey, after: impl FnOnce() -> Share) -> bool {
        !self.is_running() || self.frontier.lock().changes(key.as_bytes(), after)
    }

    /// A number that changes whenever a backfill begins.
    pub fn pass(&self) -> u64 {
        self.frontier.lock().pass()
    }

    /// Whether some slots are not counted yet.
    pub fn is_running(&self) -> bool {
        self.slots() < SLOTS
    }

    /// The number of slots counted so far, starting from slot 0.
    pub fn slots(&self) -> u16 {
        self.counted.load(Ordering::Acquire) as u16
    }

    /// Publishes the progress after a page has been added to the summaries.
    pub(super) fn publish(&self, read: &Read<Share>) {
        let slots = read.next.as_deref().map_or(SLOTS, |next| token_of(next).slot());
        let frontier = self.frontier.lock();
        if frontier.pass() == read.pass {
            self.counted.store(slots.into(), Ordering::Release);
            self.running.send_if_modified(|running| std::mem::replace(running, slots < SLOTS) != (slots < SLOTS));
        }
    }
}

/// Returns the token at the start of a key. A key that is too short is padded with zeros.
pub(super) fn token_of(key: &[u8]) -> Token {
    let mut head = [0; 8];
    let bytes = key.len().min(head.len());
    head[..bytes].copy_from_slice(&key[..bytes]);
    Token(u64::from_be_bytes(head))
}
