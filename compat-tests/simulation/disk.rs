//! A simulated disk. A crash may lose data that was not fsynced, and sometimes fsynced data as well.

use bytes::Bytes;
use dynamis::storage::derived::{MemoryDerived, is_journal};
use dynamis::storage::engine::{DerivedRequest, Engine, Keyspace, Visit, Write};
use dynamis::storage::error::StorageError;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, ControlFlow};
use std::sync::Mutex;

/// The length to which the undo log is trimmed. Unsynced commits are always kept.
const LOG_COMMITS: usize = 400;

/// The key in the derived tables without which a checkpoint is incomplete.
const CHECKPOINT_HEADER: u8 = 2;

/// A storage engine that outlives its node. A crash undoes a suffix of its commits.
#[derive(Default)]
pub struct Disk(Mutex<State>);

#[derive(Clone, Default)]
struct State {
    spaces: [BTreeMap<Bytes, Bytes>; 3],
    /// The undo writes of each recent commit, and whether it has been synced.
    log: VecDeque<(Vec<Write>, bool)>,
    derived: MemoryDerived,
    commits: u64,
    is_failing: bool,
}

impl State {
    /// Applies a write and returns the write that undoes it.
    fn apply(&mut self, write: &Write) -> Write {
        if is_journal(write) {
            return self.derived.apply(write);
        }
        let space = &mut self.spaces[write.space.index()];
        let old = match write.value() {
            Some(value) => space.insert(Bytes::copy_from_slice(write.key()), Bytes::copy_from_slice(value)),
            None => space.remove(write.key()),
        };
        Write::new(write.space, write.key(), old)
    }

    fn undo_last_commit(&mut self) {
        let (undo, _) = self.log.pop_back().unwrap_or_default();
        undo.iter().rev().for_each(|write| drop(self.apply(write)));
    }

    fn sync(&mut self) {
        self.log.iter_mut().for_each(|(_, synced)| *synced = true);
    }
}

impl Disk {
    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.0.lock().expect("no engine call panics")
    }

    /// How many commits the disk has received.
    pub fn commits(&self) -> u64 {
        self.state().commits
    }

    /// Makes all commits fail, or succeed again.
    pub fn set_failing(&self, is_failing: bool) {
        self.state().is_failing = is_failing;
    }

    /// How many commits are not synced.
    pub fn unsynced(&self) -> usize {
        self.state().log.iter().filter(|(_, synced)| !synced).count()
    }

    /// Discards the last `commits` unsynced commits.
    pub fn lose_unsynced(&self, commits: usize) {
        let mut state = self.state();
        for _ in 0..commits {
            if state.log.back().is_none_or(|(_, synced)| *synced) {
                break;
            }
            state.undo_last_commit();
        }
        // The commits that survive a crash are durable.
        state.sync();
    }

    /// Silently loses the last commits, even if they were synced.
    pub fn truncate(&self, commits: usize) {
        let mut state = self.state();
        for _ in 0..commits.min(state.log.len()) {
            state.undo_last_commit();
        }
        state.sync();
    }

    /// Silently loses one page of a large collection. Returns whether there was one.
    pub fn lose_page(&self) -> bool {
        /// The first byte of a page of members.
        const MEMBERS: u8 = 5;
        let objects = &mut self.state().spaces[Keyspace::Objects.index()];
        let page = objects.iter().find(|(_, value)| value.first() == Some(&MEMBERS)).map(|(key, _)| key.clone());
        page.is_some_and(|page| objects.remove(&page).is_some())
    }

    /// Replaces the contents with those of another disk.
    pub fn copy_from(&self, other: &Disk) {
        *self.state() = other.state().clone();
    }

    /// Loses everything.
    pub fn wipe(&self) {
        *self.state() = State::default();
    }
}

impl Engine for Disk {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(self.state().spaces[space.index()].get(key).cloned())
    }

    fn commit(&self, writes: &[Write], sync: bool) -> Result<(), StorageError> {
        let mut state = self.state();
        if state.is_failing {
            return Err(StorageError::Write { why: "the simulated disk has failed".to_owned() });
        }
        let undo = writes.iter().map(|write| state.apply(write)).collect();
        state.commits += 1;
        state.log.push_back((undo, false));
        if sync {
            state.sync();
        }
        while state.log.len() > LOG_COMMITS && state.log.front().is_some_and(|(_, synced)| *synced) {
            state.log.pop_front();
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.state().sync();
        Ok(())
    }

    fn derived(&self, request: DerivedRequest<'_, '_>) -> Result<(), StorageError> {
        let (mut state, mut journal) = (self.state(), Vec::new());
        let (is_write, mut has_header) = (matches!(request, DerivedRequest::Write(..)), false);
        state.derived.serve(request)?;
        // During a recount, the tables have no header, and a start ignores them.
        let mut note_header = |_: &[u8], _: &[u8]| {
            has_header = true;
            ControlFlow::Break(())
        };
        state.derived.serve(DerivedRequest::Scan(&[CHECKPOINT_HEADER], &[CHECKPOINT_HEADER + 1], &mut note_header))?;
        if is_write && has_header {
            state.derived.serve(DerivedRequest::Journal(&mut journal))?;
            let unsynced = state.log.iter().filter(|(undo, synced)| !synced && undo.iter().any(is_journal)).count();
            drop(state);
            assert!(journal.len() >= unsynced, "a checkpoint includes commits that a power cut could lose");
        }
        Ok(())
    }

    fn scan(&self, space: Keyspace, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        if to.is_some_and(|to| to <= from) {
            return Ok(());
        }
        let bounds = (Bound::Included(from), to.map_or(Bound::Unbounded, Bound::Excluded));
        for (key, value) in self.state().spaces[space.index()].range::<[u8], _>(bounds) {
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}
