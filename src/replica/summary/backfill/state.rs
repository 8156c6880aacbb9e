//! The progress of the backfill, and the contribution of one record to the key counts and Merkle trees.

use crate::domain::key::{SLOTS, StorageKey, Token};
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::value::Value;
use crate::replica::gc::candidates::state::is_tombstone;
use crate::replica::summary::frontier::{Frontier, Read};
use crate::replica::summary::slot_counter::KeyState;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use tokio::sync::watch;

/// What one record adds to the sums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::replica) struct Share {
    pub(super) weight: KeyState,
    pub(super) digest: Digest,
    pub(super) is_tombstone: bool,
}

impl Share {
    pub fn of<V: Value>(key: &StorageKey, object: &Object<V>) -> Share {
        Share::with(object, object.digest(key))
    }

    /// That of a long collection with this expiry and digest.
    pub fn living(until_ms: Option<u64>, digest: Digest) -> Share {
        Share { weight: KeyState::until(until_ms), digest, is_tombstone: false }
    }

    /// That of an object with this digest of which `part` is enough to tell whether it lives, and for how long.
    pub fn with<V: Value>(part: &Object<V>, digest: Digest) -> Share {
        Share { weight: KeyState::of(part), digest, is_tombstone: is_tombstone(part) }
    }
}

/// How far the backfill has come.
pub(in crate::replica) struct Backfill {
    pub(super) frontier: Mutex<Frontier<Share>>,
    /// Held by who reads a page: so many tokens are tried next.
    pub(super) reading: Mutex<u64>,
    /// The sums of an older pass are still there.
    pub(super) stale: AtomicBool,
    /// Slots below this are counted; [`SLOTS`]: all are, and nobody asks the frontier.
    pub(super) counted: AtomicU32,
    pub(super) keys: AtomicU64,
    /// Pages read in this incarnation.
    pub(super) pages: AtomicU64,
    pub(super) running: watch::Sender<bool>,
    /// Who waits for the end.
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
    /// A key's record changes, under its lock; `after` gives what the record then adds to the sums. Returns whether the difference is to be added to the
    /// sums now.
    pub fn counts_share(&self, key: &StorageKey, after: impl FnOnce() -> Share) -> bool {
        !self.is_running() || self.frontier.lock().changes(key.as_bytes(), after)
    }

    /// Whether not everything is counted.
    pub fn is_running(&self) -> bool {
        self.slots() < SLOTS
    }

    /// Slots below this are counted.
    pub fn slots(&self) -> u16 {
        self.counted.load(Ordering::Acquire) as u16
    }

    /// The sums of a page have been added.
    pub(super) fn publish(&self, read: &Read<Share>) {
        let slots = read.next.as_deref().map_or(SLOTS, |next| token_of(next).slot());
        let frontier = self.frontier.lock();
        if frontier.pass() == read.pass {
            self.counted.store(slots.into(), Ordering::Release);
            self.running.send_if_modified(|running| std::mem::replace(running, slots < SLOTS) != (slots < SLOTS));
        }
    }
}

/// The token that a key begins with; of a shorter one, the least.
pub(super) fn token_of(key: &[u8]) -> Token {
    let mut head = [0; 8];
    let bytes = key.len().min(head.len());
    head[..bytes].copy_from_slice(&key[..bytes]);
    Token(u64::from_be_bytes(head))
}
