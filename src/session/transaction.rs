//! Transactions: the commands queued between `MULTI` and `EXEC`, and the watched keys.
//!
//! # Contract
//! - A [`Transaction`] lasts from `MULTI` until `EXEC`, `DISCARD`, `RESET` or the end of the connection. Queued
//!   commands have no effect before `EXEC`.
//! - If a command is rejected while queueing, the transaction is aborted: no more commands are queued, and `EXEC`
//!   fails.
//! - The caller limits the size of the queue, using [`Transaction::bytes`].
//!
//! This module does not run commands. [`crate::domain::object::watch_version`] decides whether a watched key has
//! changed.

use crate::domain::key::StorageKey;
use crate::domain::object::watch_version::WatchVersion;
use crate::dynamo::gossip::swaps::{Place, Places};
use crate::resp::request::Request;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

/// A request of this many bytes already has its own allocation ([`crate::resp::request::KEPT_ROOM`]).
const OWN_MEMORY_BYTES: usize = crate::resp::request::KEPT_ROOM;

/// The memory that EXEC takes for each command in addition to its arguments: the scheduler's state, an operation and a
/// small reply.
const COMMAND_BYTES: usize = 512;

/// The commands between MULTI and EXEC.
#[derive(Debug, Default)]
pub struct Transaction {
    queue: Vec<Request>,
    bytes: usize,
    /// The number of queued requests that no longer share the read buffer.
    copied: usize,
    corrupted: bool,
}

impl Transaction {
    /// Queues a request, whose arguments may still be slices of a read buffer ([`Transaction::keep`]). As in Redis, an
    /// aborted transaction drops it.
    pub fn push(&mut self, request: Request) {
        if !self.corrupted {
            self.bytes += request.arguments.iter().map(|word| word.len() + size_of::<Bytes>()).sum::<usize>();
            self.queue.push(request);
        }
    }

    /// Aborts the transaction because a command was refused. The queue is dropped, and EXEC will fail.
    pub fn mark_aborted(&mut self) {
        *self = Transaction { corrupted: true, ..Transaction::default() };
    }

    /// Whether a command was refused.
    pub fn is_aborted(&self) -> bool {
        self.corrupted
    }

    /// How many requests are queued.
    pub fn len(&self) -> usize {
        self.queue.len()
    }

    /// Whether nothing is queued.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// About how much memory the queue takes, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// About how much memory EXEC takes to run the queue, excluding large values and replies.
    pub fn running_bytes(&self) -> usize {
        self.bytes + self.queue.len() * COMMAND_BYTES
    }

    /// The queued requests, in order.
    pub fn requests(&self) -> &[Request] {
        &self.queue
    }

    /// Takes the queue.
    pub fn into_requests(self) -> Vec<Request> {
        self.queue
    }

    /// Copies the arguments out of the read buffer. The queue outlives the batch, and a few queued bytes must not keep
    /// a large buffer alive.
    pub fn keep(&mut self) {
        for request in &mut self.queue[self.copied..] {
            let bytes = request.arguments.iter().map(|word| word.len()).sum();
            if bytes < OWN_MEMORY_BYTES {
                let mut own = BytesMut::with_capacity(bytes);
                request.arguments.iter().for_each(|word| own.extend_from_slice(word));
                let mut own = own.freeze();
                request.arguments.iter_mut().for_each(|word| *word = own.split_to(word.len()));
            }
        }
        self.copied = self.queue.len();
    }
}

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Watched {
    /// The key, with the database that it was in.
    pub key: StorageKey,
    /// The index under which the key was watched.
    pub index: u8,
    /// The stored database that the index referred to.
    pub place: Place,
    /// The read quorum for checking the key again (`DYN.QUORUM`); `None` selects the database's.
    pub r: Option<u8>,
    /// The key's version when it was first watched.
    pub version: WatchVersion,
}

impl Watched {
    /// The keys to check before EXEC, given the current database mapping. Returns `None` if a swap alone counts as a
    /// change.
    ///
    /// If a key's database was swapped, the key is unchanged only if it had no value and has none in either database.
    /// After several swaps, even if they restore the mapping, the client may have read from yet another database.
    pub fn follow(mut watched: Vec<Watched>, places: &Places) -> Option<Vec<Watched>> {
        let mut more = Vec::new();
        for Watched { key, index, place, r, .. } in &watched {
            let now = places.of(*index);
            if now == *place {
                continue;
            }
            if now.stored == place.stored || now.named.wrapping_sub(place.named) > 1 {
                return None;
            }
            let there = key.in_database(now.stored);
            for key in [key.clone(), there] {
                more.push(Watched { version: WatchVersion::of_nothing(&key), key, index: *index, place: now, r: *r });
            }
        }
        watched.extend(more);
        Some(watched)
    }

    /// Whether both have the same name and database index.
    fn is_same(&self, other: &Watched) -> bool {
        self.index == other.index && self.key.user_key() == other.key.user_key()
    }
}

/// The keys that a connection watches. The list is shared with WATCH and EXEC, which read them without borrowing the
/// session.
#[derive(Debug, Default)]
pub struct WatchList(Mutex<Watches>);

#[derive(Debug, Default)]
struct Watches {
    keys: Vec<Watched>,
    failed: bool,
}

impl WatchList {
    /// Watches keys. A key that is already watched keeps its first version.
    pub fn add(&self, watched: impl IntoIterator<Item = Watched>) {
        let mut watches = self.0.lock();
        for new in watched {
            if !watches.keys.iter().any(|old| old.is_same(&new)) {
                watches.keys.push(new);
            }
        }
    }

    /// Records a failed WATCH. The next transaction must not run, even if the client has ignored the error.
    pub fn fail(&self) {
        self.0.lock().failed = true;
    }

    pub fn has_failed(&self) -> bool {
        self.0.lock().failed
    }

    /// How many keys are watched.
    pub fn len(&self) -> usize {
        self.0.lock().keys.len()
    }

    pub fn keys(&self) -> Vec<StorageKey> {
        self.0.lock().keys.iter().map(|watched| watched.key.clone()).collect()
    }

    /// Whether no key is watched.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// About how much memory the watched keys take, in bytes.
    pub fn bytes(&self) -> usize {
        self.0.lock().keys.iter().map(|watched| watched.version.bytes() + watched.key.as_bytes().len()).sum()
    }

    /// A copy of the watched keys and their versions.
    pub fn to_vec(&self) -> Vec<Watched> {
        self.0.lock().keys.clone()
    }

    /// Watches exactly these keys.
    pub fn replace(&self, keys: Vec<Watched>) {
        *self.0.lock() = Watches { keys, failed: false };
    }

    /// Stops watching all keys, and returns them.
    pub fn take(&self) -> Vec<Watched> {
        std::mem::take(&mut *self.0.lock()).keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Hlc, NodeTag};
    use crate::domain::object::Object;
    use crate::dynamo::gossip::swaps::Swaps;

    fn request(arguments: &[&str]) -> Request {
        Request { arguments: arguments.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect() }
    }

    #[test]
    fn kept_requests_release_the_read_buffer() {
        let buffer = Bytes::from("SETkv".to_owned() + &"x".repeat(1000));
        let mut transaction = Transaction::default();
        transaction
            .push(Request { arguments: [0..3, 3..4, 4..5].map(|range| buffer.slice(range)).into_iter().collect() });
        transaction.keep();
        transaction.keep();
        assert!(buffer.is_unique(), "the queue still holds the buffer");
        assert_eq!(transaction.into_requests(), [request(&["SET", "k", "v"])]);
    }

    #[test]
    fn an_aborted_transaction_queues_nothing() {
        let mut transaction = Transaction::default();
        transaction.push(request(&["SET", "k", "v"]));
        assert!(transaction.bytes() >= 5);
        transaction.mark_aborted();
        transaction.push(request(&["SET", "k", "v"]));
        assert_eq!((transaction.len(), transaction.bytes(), transaction.is_aborted()), (0, 0, true));
    }

    #[test]
    fn after_a_swap_a_watched_key_must_be_absent_from_both_databases() {
        let mut swaps = Swaps::default();
        let before = swaps.places();
        let key = StorageKey::new(2, b"k").unwrap();
        let version = WatchVersion::of(&key, &Object::default(), 1, Hlc(0));
        let watched =
            || vec![Watched { key: key.clone(), index: 2, place: before.of(2), r: Some(1), version: version.clone() }];
        let mut followed = |pair| {
            swaps.swap(pair, 1, NodeTag(1), [].into_iter()).unwrap();
            let keys = Watched::follow(watched(), &swaps.places())?;
            Some(
                keys.into_iter()
                    .map(|watched| (watched.key.database(), watched.version == version))
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(followed((0, 1)), Some(vec![(2, true)]), "only other databases were swapped");
        assert_eq!(followed((5, 2)), Some(vec![(2, true), (2, false), (5, false)]));
        assert_eq!(followed((5, 6)), Some(vec![(2, true), (2, false), (5, false)]));
        assert_eq!(followed((2, 7)), None, "swapped twice");
        let mut back = Swaps::default();
        (0..2).for_each(|_| back.swap((2, 3), 1, NodeTag(1), [].into_iter()).unwrap());
        assert!(Watched::follow(watched(), &back.places()).is_none(), "swapped and swapped back");
    }

    #[test]
    fn watching_a_key_again_keeps_its_first_version() {
        let key = StorageKey::new(0, b"k").unwrap();
        let elsewhere = StorageKey::new(3, b"k").unwrap();
        let watched = |index, key: &StorageKey, gc_watermark| Watched {
            key: key.clone(),
            index,
            place: Place::default(),
            r: None,
            version: WatchVersion::of(key, &Object::default(), 1, Hlc(gc_watermark)),
        };
        let list = WatchList::default();
        list.add([watched(0, &key, 1), watched(0, &key, 2)]);
        list.add([watched(0, &elsewhere, 3), watched(1, &key, 4)]);
        let marks = list.take().into_iter().map(|watched| (watched.index, watched.version)).collect::<Vec<_>>();
        let first = watched(0, &key, 1).version;
        assert_eq!(marks, [(0, first), (1, watched(1, &key, 4).version)], "also when the databases were swapped");
        assert!(list.is_empty());
        list.fail();
        assert!(list.has_failed());
        list.take();
        assert!(!list.has_failed());
    }
}
