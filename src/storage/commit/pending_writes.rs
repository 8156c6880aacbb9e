//! Uncommitted writes: the newest version of each object, which is visible to readers before it is committed, and the
//! [keys of hints and metadata](PendingMeta) that are about to change.
//!
//! # Contract
//! - A writer holds the key's [`lock`](PendingWrites::lock) from its read until its [`put`](KeyLock::put_with). Locks
//!   are striped, so two keys may share one. Readers and the committer never take them.
//! - An entry is removed once the committer has written exactly that version. A newer version stays pending.
//! - Keys that an entry makes obsolete ([`KeyLock::put_with`]) are removed in the commit that writes the entry, and
//!   pending writes to those keys are dropped.
//!
//! # Invariant
//! An object has no entry only if the engine holds its newest value, or if its commit failed and that was counted.

use bytes::Bytes;
use foldhash::HashMap;
use hashbrown::HashTable;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::runtime::offload;
use crate::storage::derived::{Notes, notes_in};
use crate::storage::engine::{Keyspace, Write};
use crate::storage::key_value::KeyValue;

/// Enough stripes that a few threads rarely contend, but few enough to stay in the CPU cache.
const STRIPES: usize = 64;

/// The number of key locks per stripe. There are several because one may be held during a disk read.
const KEY_LOCKS: usize = 8;

/// The uncommitted writes of objects, by key.
pub(super) struct PendingWrites {
    stripes: Box<[Stripe]>,
}

#[derive(Default)]
#[repr(align(128))]
struct Stripe {
    changing: [KeyMutex; KEY_LOCKS],
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    entries: HashTable<Entry>,
    last_version: u64,
    /// The notes of the edits in progress, each with the hash of its key.
    annotations: Vec<(u64, Notes)>,
}

struct Entry {
    hash: u64,
    keyed: KeyValue,
    /// The entry's first version, which its [`EntryId`] refers to.
    first: u64,
    version: u64,
    taken: Place,
    /// Obsolete keys to remove in the same commit. Usually empty.
    gone: Vec<Bytes>,
    /// The notes that no group has taken yet, oldest first.
    notes: Notes,
}

/// Identifies an entry while it is pending. A later entry for the same key has a different id.
#[derive(Clone, Copy)]
pub(super) struct EntryId {
    hash: u64,
    first: u64,
}

/// An entry's position in a commit group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Place {
    /// The group's number, or zero if no group has taken the entry.
    pub group: u64,
    /// The index in the group's writes.
    pub index: usize,
}

/// An entry as the committer takes it.
pub(super) struct Taken {
    /// The index in the group's writes. It is the index offered to [`PendingWrites::take`], unless the group already
    /// contains the key.
    pub index: usize,
    /// The version to pass to [`PendingWrites::remove`] after the commit.
    pub version: Version,
    pub keyed: KeyValue,
    /// Obsolete keys to remove in the same commit.
    pub gone: Vec<Bytes>,
    /// The notes of the changes since the entry was last taken.
    pub notes: Notes,
}

/// Identifies one version of an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Version {
    hash: u64,
    version: u64,
}

/// A guard that grants exclusive write access to a key.
pub(super) struct KeyLock<'a> {
    stripe: &'a Stripe,
    hash: u64,
    guard: KeyGuard<'a>,
}

impl KeyLock<'_> {
    /// Unlocks the other keys of the stripe.
    pub(super) fn narrow(&mut self) {
        self.guard.narrow();
    }

    /// Like [`PendingWrites::look`], but also returns the entry's id.
    pub(super) fn look(&self, key: &[u8]) -> Option<(Option<Bytes>, EntryId)> {
        let entries = self.stripe.entries.lock();
        let entry = entries.find(self.hash, key)?;
        Some((entry.keyed.shared_value(), EntryId { hash: self.hash, first: entry.first }))
    }

    /// Stores a pending value and returns its entry's id. The `gone` keys are removed in the same commit.
    pub(super) fn put_with(&self, keyed: KeyValue, gone: Vec<Bytes>) -> EntryId {
        let mut entries = self.stripe.entries.lock();
        let notes = entries.take_annotations(self.hash);
        entries.put(self.hash, keyed, gone, notes)
    }
}

impl Entries {
    fn take_annotations(&mut self, hash: u64) -> Notes {
        let at = self.annotations.iter().position(|(of, _)| *of == hash);
        at.map(|at| self.annotations.swap_remove(at).1).unwrap_or_default()
    }

    fn put(&mut self, hash: u64, keyed: KeyValue, gone: Vec<Bytes>, notes: Notes) -> EntryId {
        self.last_version += 1;
        let version = self.last_version;
        if let Some(entry) = self.entries.find_mut(hash, |entry| entry.keyed.key() == keyed.key()) {
            entry.keyed = keyed;
            entry.version = version;
            entry.gone.extend(gone);
            entry.notes.extend_from_slice(&notes);
            return EntryId { hash, first: entry.first };
        }
        let entry = Entry { hash, keyed, first: version, version, taken: Place::default(), gone, notes };
        self.entries.insert_unique(hash, entry, |entry| entry.hash);
        EntryId { hash, first: version }
    }

    fn keys(&self) -> Vec<Bytes> {
        self.entries.iter().map(|entry| entry.keyed.shared_key()).collect()
    }

    fn find(&self, hash: u64, key: &[u8]) -> Option<&Entry> {
        self.entries.find(hash, |entry| entry.keyed.key() == key)
    }
}

fn hash(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}

impl PendingWrites {
    pub(super) fn new() -> PendingWrites {
        PendingWrites { stripes: (0..STRIPES).map(|_| Stripe::default()).collect() }
    }

    /// Uses the middle bits of the hash, because the stripe's hash table uses the lowest and the highest.
    fn stripe(&self, hash: u64) -> &Stripe {
        &self.stripes[(hash >> 32) as usize % STRIPES]
    }

    pub(super) fn lock(&self, key: &[u8]) -> KeyLock<'_> {
        let hash = hash(key);
        let stripe = self.stripe(hash);
        KeyLock { stripe, hash, guard: stripe.changing[hash as usize % KEY_LOCKS].lock(hash) }
    }

    /// Whether a writer may hold a key's lock.
    #[inline]
    pub(super) fn may_be_locked(&self, key: &[u8]) -> bool {
        let hash = hash(key);
        self.stripe(hash).changing[hash as usize % KEY_LOCKS].may_be_locked(hash)
    }

    /// Locks a key for work that may take long, without blocking the other keys of its stripe.
    pub(super) fn lock_narrowly(&self, key: &[u8]) -> KeyLock<'_> {
        let mut lock = self.lock(key);
        lock.narrow();
        lock
    }

    /// The newest uncommitted value, or `Some(None)` for an uncommitted removal; `None` if there is no entry.
    pub(super) fn look(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let hash = hash(key);
        self.stripe(hash).entries.lock().find(hash, key).map(|entry| entry.keyed.shared_value())
    }

    /// Stores a pending block or page. The caller must hold the lock of its record's key.
    pub(super) fn put_behind(&self, keyed: KeyValue) -> EntryId {
        let hash = hash(keyed.key());
        self.stripe(hash).entries.lock().put(hash, keyed, Vec::new(), Notes::new())
    }

    /// Stores the block that holds the changes of a locked record, together with their note.
    pub(super) fn put_block(&self, record: &KeyLock<'_>, block: KeyValue) -> EntryId {
        let (hash, notes) = (hash(block.key()), record.stripe.entries.lock().take_annotations(record.hash));
        self.stripe(hash).entries.lock().put(hash, block, Vec::new(), notes)
    }

    /// Keeps a note for the record or block that the holder of the key's lock is about to store.
    pub(super) fn annotate(&self, key: &[u8], note: Notes) {
        let hash = hash(key);
        let annotations = &mut self.stripe(hash).entries.lock().annotations;
        debug_assert!(annotations.iter().all(|(of, _)| *of != hash), "an annotated change is stored");
        annotations.push((hash, note));
    }

    pub(super) fn wait_for_edits(&self) {
        self.stripes.iter().flat_map(|stripe| &stripe.changing).for_each(KeyMutex::wait_for_all);
    }

    /// Whether some note up to this number is in no group yet.
    pub(super) fn has_notes_up_to(&self, last: u64) -> bool {
        let is_early = |entry: &Entry| notes_in(&entry.notes).next().is_some_and(|(number, _)| number <= last);
        self.stripes.iter().any(|stripe| stripe.entries.lock().entries.iter().any(is_early))
    }

    /// Returns the id and size of a key's entry, or `None` if the key has no pending write.
    pub(super) fn entry_of(&self, key: &[u8]) -> Option<(EntryId, usize)> {
        let hash = hash(key);
        let entries = self.stripe(hash).entries.lock();
        entries.find(hash, key).map(|entry| (EntryId { hash, first: entry.first }, entry.keyed.bytes()))
    }

    /// Takes the notes of an obsolete key's entry, and returns them with its version.
    pub(super) fn take_obsolete(&self, key: &[u8]) -> Option<(Version, Notes)> {
        let hash = hash(key);
        let mut entries = self.stripe(hash).entries.lock();
        let entry = entries.entries.find_mut(hash, |entry| entry.keyed.key() == key)?;
        Some((Version { hash, version: entry.version }, std::mem::take(&mut entry.notes)))
    }

    /// Returns an entry's current value, or `None` if it has been written.
    pub(super) fn peek(&self, entry_id: EntryId) -> Option<KeyValue> {
        let entries = self.stripe(entry_id.hash).entries.lock();
        entries.entries.find(entry_id.hash, |entry| entry.first == entry_id.first).map(|entry| entry.keyed.clone())
    }

    /// Assigns an entry to a group at `offered`, unless the group already contains it. The entry stays pending. Returns
    /// `None` if it has been written.
    pub(super) fn take(&self, entry_id: EntryId, offered: Place) -> Option<Taken> {
        let mut entries = self.stripe(entry_id.hash).entries.lock();
        let entry = entries.entries.find_mut(entry_id.hash, |entry| entry.first == entry_id.first)?;
        if entry.taken.group != offered.group {
            entry.taken = offered;
        }
        let version = Version { hash: entry_id.hash, version: entry.version };
        let gone = entry.gone.clone();
        Some(Taken {
            index: entry.taken.index,
            version,
            keyed: entry.keyed.clone(),
            gone,
            notes: std::mem::take(&mut entry.notes),
        })
    }

    /// The last group that took an entry, or zero if none has. `None` if the entry has been written.
    pub(super) fn group_of(&self, entry_id: EntryId) -> Option<u64> {
        let entries = self.stripe(entry_id.hash).entries.lock();
        entries.entries.find(entry_id.hash, |entry| entry.first == entry_id.first).map(|entry| entry.taken.group)
    }

    /// Removes an entry unless it has a newer version. Versions are unique within a stripe.
    pub(super) fn remove(&self, version: Version) {
        let mut entries = self.stripe(version.hash).entries.lock();
        let found = entries.entries.find_entry(version.hash, |entry| entry.version == version.version);
        let removed = found.ok().map(|entry| entry.remove().0);
        // Free the entry outside the lock.
        drop(entries);
        drop(removed);
    }

    /// Returns the keys of all entries. Locks each stripe in turn, so it misses only later changes.
    pub(super) fn keys(&self) -> Vec<Bytes> {
        self.stripes.iter().flat_map(|stripe| stripe.entries.lock().keys()).collect()
    }

    /// Returns the pending keys in `from..to` (unbounded if `to` is `None`). Waits for edits in progress, so it misses
    /// only edits that start later.
    pub(super) fn keys_between(&self, from: &[u8], to: Option<&[u8]>) -> Vec<Bytes> {
        let is_inside = |key: &[u8]| key >= from && to.is_none_or(|to| key < to);
        let of_stripe = |stripe: &Stripe| {
            stripe.changing.iter().for_each(KeyMutex::wait_for_all);
            let entries = stripe.entries.lock();
            let inside = entries.entries.iter().filter(|entry| is_inside(entry.keyed.key()));
            inside.map(|entry| entry.keyed.shared_key()).collect::<Vec<_>>()
        };
        self.stripes.iter().flat_map(of_stripe).collect()
    }

    /// Returns the number of entries. Locks each stripe in turn.
    pub(super) fn len(&self) -> usize {
        self.stripes.iter().map(|stripe| stripe.entries.lock().entries.len()).sum()
    }
}

/// A mutex that several keys share, and that a slow writer can narrow to its own key.
#[derive(Default)]
struct KeyMutex {
    /// The hashes of the keys whose guards have been narrowed.
    held: Mutex<Vec<u64>>,
    released: Condvar,
}

struct KeyGuard<'a> {
    mutex: &'a KeyMutex,
    hash: u64,
    /// The guard of the shared mutex, or `None` once the lock has been narrowed to one key.
    shared: Option<MutexGuard<'a, Vec<u64>>>,
}

impl KeyMutex {
    #[inline]
    fn lock(&self, hash: u64) -> KeyGuard<'_> {
        let mut held = offload::lock(&self.held);
        if !held.is_empty() {
            self.wait_for(hash, &mut held);
        }
        KeyGuard { mutex: self, hash, shared: Some(held) }
    }

    /// Whether a key may be locked.
    #[inline]
    fn may_be_locked(&self, hash: u64) -> bool {
        self.held.try_lock().is_none_or(|held| held.contains(&hash))
    }

    /// Waits until all guards that exist now have been dropped.
    fn wait_for_all(&self) {
        let mut held = self.held.lock();
        for hash in held.clone() {
            self.wait_for(hash, &mut held);
        }
    }

    #[cold]
    fn wait_for(&self, hash: u64, held: &mut MutexGuard<'_, Vec<u64>>) {
        if self.released.wait_while_for(held, |held| held.contains(&hash), offload::LOCK_PATIENCE).timed_out() {
            offload::wait_if(true, || self.released.wait_while(held, |held| held.contains(&hash)));
        }
    }
}

impl KeyGuard<'_> {
    /// Releases the shared mutex, and keeps only this guard's key locked.
    fn narrow(&mut self) {
        if let Some(mut held) = self.shared.take() {
            held.push(self.hash);
        }
    }
}

impl Drop for KeyGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.shared.is_none() {
            let mut held = self.mutex.held.lock();
            held.retain(|hash| *hash != self.hash);
            // Unlock fairly, so that a writer that immediately locks again cannot starve the waiters.
            self.mutex.released.notify_all();
            MutexGuard::unlock_fair(held);
        }
    }
}

/// The keys of hints and metadata with pending writes, for readers that must not miss them. A key is pending from
/// [`Store::put_meta`](super::store::Store::put_meta) until its batch is committed or fails. As with the commit queue,
/// the submitters keep this bounded.
#[derive(Default)]
pub(super) struct PendingMeta(Mutex<HashMap<(Keyspace, Bytes), Pending>>);

/// The pending changes to one key.
#[derive(Default)]
struct Pending {
    batches: u32,
    /// Whether the latest change is a write rather than a removal.
    writes: bool,
}

impl PendingMeta {
    /// Records that a batch writes or removes a key.
    pub(super) fn begin(&self, space: Keyspace, key: Bytes, writes: bool) {
        let mut keys = self.0.lock();
        let under_way = keys.entry((space, key)).or_default();
        under_way.batches += 1;
        under_way.writes = writes;
    }

    /// Records that a batch was committed or has failed.
    pub(super) fn end(&self, writes: &[Write]) {
        if writes.is_empty() {
            return;
        }
        let mut keys = self.0.lock();
        for write in writes {
            let name = (write.space, write.keyed.shared_key());
            if let Some(under_way) = keys.get_mut(&name) {
                under_way.batches -= 1;
                if under_way.batches == 0 {
                    keys.remove(&name);
                }
            }
        }
    }

    /// Whether the key's latest pending change is a write. Returns `None` if no change is pending.
    pub(super) fn writes(&self, space: Keyspace, key: &Bytes) -> Option<bool> {
        self.0.lock().get(&(space, key.clone())).map(|under_way| under_way.writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    #[test]
    fn a_newer_version_outlives_the_commit_of_an_older_one() {
        let pending_writes = PendingWrites::new();
        let keyed = |text: &str| KeyValue::copied("k", text);
        let put = |text| pending_writes.lock(b"k").put_with(keyed(text), Vec::new());
        let entry_id = put("old");
        let taken = pending_writes.take(entry_id, Place { group: 1, index: 3 }).unwrap();
        assert_eq!((taken.index, taken.keyed), (3, keyed("old")));
        put("new");
        pending_writes.remove(taken.version);
        assert_eq!(pending_writes.look(b"k"), Some(Some("new".into())));

        let again = pending_writes.take(entry_id, Place { group: 1, index: 9 }).unwrap();
        assert_eq!((again.index, again.keyed), (3, keyed("new")));
        let next_group = pending_writes.take(entry_id, Place { group: 2, index: 0 }).unwrap();
        assert_eq!(next_group.index, 0);
        assert_eq!(pending_writes.keys(), ["k"]);
        pending_writes.remove(again.version);
        assert_eq!((pending_writes.look(b"k"), pending_writes.len()), (None, 0));
        put("later");
        assert!(
            pending_writes.take(entry_id, Place { group: 3, index: 0 }).is_none(),
            "the entry with that id has been written"
        );
    }

    #[test]
    fn a_narrowed_guard_excludes_only_its_own_key() {
        let (mutex, count) = (KeyMutex::default(), AtomicU64::new(0));
        let mut other = mutex.lock(1);
        other.narrow();
        let increment = || {
            let mut guard = mutex.lock(2);
            guard.narrow();
            let before = count.load(Relaxed);
            std::thread::yield_now();
            count.store(before + 1, Relaxed);
        };
        std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(|| (0..50).for_each(|_| increment())))));
        assert_eq!(count.into_inner(), 200);
    }

    #[test]
    fn a_key_is_pending_until_its_last_batch_completes() {
        let others = PendingMeta::default();
        let key = Bytes::from_static(b"k");
        let write = Write::remove(Keyspace::Hints, &key);
        others.begin(Keyspace::Hints, key.clone(), true);
        assert_eq!(others.writes(Keyspace::Hints, &key), Some(true));
        others.begin(Keyspace::Hints, key.clone(), false);
        assert_eq!((others.writes(Keyspace::Hints, &key), others.writes(Keyspace::Meta, &key)), (Some(false), None));
        others.end(std::slice::from_ref(&write));
        assert_eq!(others.writes(Keyspace::Hints, &key), Some(false));
        others.end(&[write]);
        assert_eq!(others.writes(Keyspace::Hints, &key), None);
    }
}
