//! The in-memory storage engine, for tests, simulation and nodes that are only a cache.
//!
//! # Contract
//! It follows the [`engine`](super::engine) contract, where "fsynced" means that the data survives
//! [`crash`](MemoryEngine::crash).
//! - A crash undoes whole commits, newest first, as a write-ahead log would. The caller chooses how many of the
//!   unsynced commits survive.
//! - As on a real disk, a failed sync drops the writes that it should have made durable. A later sync does not recover
//!   them; only [`secure`](Engine::secure) does.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::RwLock;

use super::derived::{MemoryDerived, is_journal};
use super::engine::{DerivedRequest, Engine, Keyspace, ObjectSnapshot, Visit, Write, check_key};
use super::error::StorageError;
use super::lsm::merge;

/// A storage engine that keeps its data in memory.
#[derive(Default)]
pub struct MemoryEngine {
    state: Arc<RwLock<State>>,
}

/// The values that keys had when a snapshot was taken, for the keys that have changed since.
type Originals = RwLock<BTreeMap<Bytes, Option<Bytes>>>;

struct MemorySnapshot {
    state: Arc<RwLock<State>>,
    originals: Arc<Originals>,
}

#[derive(Default)]
struct State {
    spaces: [BTreeMap<Bytes, Bytes>; 3],
    derived: MemoryDerived,
    bytes: u64,
    undo: Option<VecDeque<Vec<Write>>>,
    refusing: bool,
    /// Whether a sync failed. Later syncs then make no commit durable until `secure` is called.
    forgotten: bool,
    snapshots: Vec<Weak<Originals>>,
}

impl MemoryEngine {
    /// Creates an engine that does not track unsynced commits, and so cannot simulate a [`crash`](MemoryEngine::crash).
    pub fn new() -> MemoryEngine {
        MemoryEngine::default()
    }

    /// An engine that remembers which commits are not synced. Its memory use grows with every commit until the next
    /// sync.
    pub fn with_crashes() -> MemoryEngine {
        let state = State { undo: Some(VecDeque::new()), ..State::default() };
        MemoryEngine { state: Arc::new(RwLock::new(state)) }
    }

    /// Discards all but the first `kept` unsynced commits. Returns the number discarded.
    pub fn crash(&self, kept: usize) -> usize {
        let mut state = self.state.write();
        let mut lost = 0;
        while state.undo.as_ref().is_some_and(|undo| undo.len() > kept) {
            let commit = state.undo.as_mut().and_then(VecDeque::pop_back).unwrap_or_default();
            for old in commit.into_iter().rev() {
                state.apply(&old);
            }
            lost += 1;
        }
        state.settle();
        lost
    }

    /// Sets whether every write and sync fails, as on a broken disk.
    pub fn refuse_writes(&self, refusing: bool) {
        self.state.write().refusing = refusing;
    }
}

impl State {
    /// Applies a write and returns its inverse.
    fn apply(&mut self, write: &Write) -> Write {
        if is_journal(write) {
            return self.derived.apply(write);
        }
        let space = &mut self.spaces[write.space.index()];
        let old = match write.value() {
            // Copy the value, so that it does not keep a whole network buffer alive.
            Some(value) => {
                self.bytes += write.keyed.bytes() as u64;
                space.insert(Bytes::copy_from_slice(write.key()), Bytes::copy_from_slice(value))
            }
            None => space.remove(write.key()),
        };
        if let Some(old) = &old {
            self.bytes -= (write.key().len() + old.len()) as u64;
        }
        for originals in self.snapshots.iter().filter(|_| write.space == Keyspace::Objects).filter_map(Weak::upgrade) {
            originals.write().entry(Bytes::copy_from_slice(write.key())).or_insert_with(|| old.clone());
        }
        Write::new(write.space, write.key(), old)
    }

    fn check_disk(&self) -> Result<(), StorageError> {
        if self.refusing { Err(StorageError::Write { why: "injected failure".into() }) } else { Ok(()) }
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.forgotten |= self.refusing;
        self.check_disk()?;
        if !self.forgotten {
            self.settle();
        }
        Ok(())
    }

    /// Makes the current contents survive a crash.
    fn settle(&mut self) {
        self.forgotten = false;
        self.undo.iter_mut().for_each(VecDeque::clear);
    }
}

impl Engine for MemoryEngine {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(self.state.read().spaces[space.index()].get(key).cloned())
    }

    fn commit(&self, writes: &[Write], sync: bool) -> Result<(), StorageError> {
        writes.iter().try_for_each(|write| check_key(write.key()))?;
        let mut state = self.state.write();
        if sync && state.refusing {
            return state.sync();
        }
        state.check_disk()?;
        if state.undo.is_some() {
            let undo = writes.iter().map(|write| state.apply(write)).collect();
            state.undo.iter_mut().for_each(|log| log.push_back(Vec::clone(&undo)));
        } else {
            writes.iter().for_each(|write| drop(state.apply(write)));
        }
        if sync { state.sync() } else { Ok(()) }
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.state.write().sync()
    }

    fn derived(&self, request: DerivedRequest<'_, '_>) -> Result<(), StorageError> {
        self.state.write().derived.serve(request)
    }

    fn secure(&self) -> Result<(), StorageError> {
        let mut state = self.state.write();
        state.check_disk()?;
        state.settle();
        Ok(())
    }

    fn scan(&self, space: Keyspace, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        if to.is_some_and(|to| to <= from) {
            return Ok(());
        }
        let bounds = (Bound::Included(from), to.map_or(Bound::Unbounded, Bound::Excluded));
        let state = self.state.read();
        let _ = state.spaces[space.index()].range::<[u8], _>(bounds).try_for_each(|(key, value)| visit(key, value));
        Ok(())
    }

    fn snapshot(&self) -> Result<Box<dyn ObjectSnapshot>, StorageError> {
        let (originals, mut state) = (Arc::default(), self.state.write());
        state.snapshots.retain(|snapshot| snapshot.strong_count() > 0);
        state.snapshots.push(Arc::downgrade(&originals));
        Ok(Box::new(MemorySnapshot { state: self.state.clone(), originals }))
    }

    fn disk_bytes(&self) -> u64 {
        self.state.read().bytes
    }
}

impl ObjectSnapshot for MemorySnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let (state, originals) = (self.state.read(), self.originals.read());
        Ok(originals.get(key).cloned().unwrap_or_else(|| state.spaces[Keyspace::Objects.index()].get(key).cloned()))
    }

    fn scan(&self, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        let bounds = (Bound::Included(from), to.map_or(Bound::Unbounded, Bound::Excluded));
        let (state, originals) = (self.state.read(), self.originals.read());
        let changed = originals.range::<[u8], _>(bounds).map(|(key, value)| (&key[..], value.as_deref()));
        let current = state.spaces[Keyspace::Objects.index()].range::<[u8], _>(bounds).map(Ok);
        merge::visit(vec![merge::layer(changed)], current, visit).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::test_support::entries;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_crash_keeps_a_prefix_of_the_commits_including_all_synced_ones(
            commits in proptest::collection::vec(
                (proptest::collection::vec((0u8..6, proptest::option::of(0u8..9)), 1..4), any::<bool>()), 1..20),
            kept in 0usize..6,
        ) {
            let engine = MemoryEngine::with_crashes();
            let mut states = vec![entries(&engine, Keyspace::Objects)];
            let mut synced = 0;
            for (writes, sync) in &commits {
                let writes: Vec<Write> = writes
                    .iter()
                    .map(|(key, value)| {
                        Write::new(Keyspace::Objects, [*key], value.map(|value| vec![value; usize::from(value)]))
                    })
                    .collect();
                engine.commit(&writes, *sync).unwrap();
                states.push(entries(&engine, Keyspace::Objects));
                if *sync {
                    synced = states.len() - 1;
                }
            }
            let left = (synced + kept).min(commits.len());
            prop_assert_eq!(engine.crash(kept), commits.len() - left);
            prop_assert_eq!(&entries(&engine, Keyspace::Objects), &states[left]);
            let bytes: usize = states[left].iter().map(|(key, value)| key.len() + value.len()).sum();
            prop_assert_eq!(engine.disk_bytes(), bytes as u64);
            prop_assert_eq!(engine.crash(0), 0);
        }
    }
}
