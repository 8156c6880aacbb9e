//! The keys that a continuous backup has yet to save.
//!
//! # Contract
//! Unless there is a gap, every key that differs between the last saved moment and a new snapshot is here once
//! [`ChangedKeys::catch_up`] has succeeded after that snapshot. A snapshot waits for the writes in flight, and each write is
//! reported when it ends.

use super::index::Key;
use crate::cli::cluster::Cluster;
use crate::cli::feed::{CALM, Status};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// Beyond this size, the keys are dropped in favor of a comparison. Each counts with [`KEY_BYTES`] of overhead.
const BYTES_MAX: usize = 256 << 20;
const KEY_BYTES: usize = 96;

/// How often the node is asked between two increments, so that its own list does not overflow.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The longest wait for the reports of missed changes to stop.
const CALM_WAIT_MAX: Duration = Duration::from_secs(10);

pub struct ChangedKeys {
    /// This client stays with its node, because each new connection has missed changes.
    feed: Cluster,
    pub keys: BTreeMap<u8, BTreeSet<Key>>,
    bytes: usize,
    /// The keys that were reported after the latest snapshot. Their writes may be later than it.
    late: Vec<(u8, Bytes)>,
    /// When changes were last missed. Only a comparison of all keys closes that gap.
    missed_at: Option<Instant>,
}

impl ChangedKeys {
    pub fn new(feed: Cluster) -> ChangedKeys {
        ChangedKeys { feed, keys: BTreeMap::new(), bytes: 0, late: Vec::new(), missed_at: Some(Instant::now()) }
    }

    pub fn has_gap(&self) -> bool {
        self.missed_at.is_some()
    }

    /// Asks for a comparison of all keys.
    pub fn note_gap(&mut self) {
        (self.keys, self.bytes, self.missed_at) = (BTreeMap::new(), 0, Some(Instant::now()));
    }

    fn add(&mut self, listed: &[(u8, Bytes)]) {
        for (database, name) in listed {
            let is_new = self.keys.entry(*database).or_default().insert(Key::new(name.clone()));
            self.bytes += if is_new { name.len() + KEY_BYTES } else { 0 };
        }
        if self.bytes > BYTES_MAX {
            self.note_gap();
        }
    }

    fn poll(&mut self, catches_up: bool) -> Result<(Status, Vec<(u8, Bytes)>), String> {
        let (status, listed) = self.feed.changes(catches_up).inspect_err(|_| self.note_gap())?;
        self.add(&listed);
        if status == Status::Missed {
            self.note_gap();
        }
        Ok((status, listed))
    }

    /// Collects changes until a time, and at least once.
    pub fn collect_until(&mut self, until: Instant) -> Result<(), String> {
        loop {
            std::thread::sleep(until.saturating_duration_since(Instant::now()).min(POLL_INTERVAL));
            self.poll(false)?;
            if Instant::now() >= until {
                return Ok(());
            }
        }
    }

    /// Call this after a snapshot. Returns whether the keys include all that have changed before it.
    pub fn catch_up(&mut self) -> Result<bool, String> {
        let (status, listed) = self.poll(true)?;
        self.late = listed;
        Ok(matches!(status, Status::Complete | Status::Isolated) && !self.has_gap())
    }

    /// Forgets the keys whose changes were all in the snapshot that has just been saved.
    pub fn note_saved(&mut self) {
        (self.keys, self.bytes) = (BTreeMap::new(), 0);
        let late = std::mem::take(&mut self.late);
        self.add(&late);
    }

    /// Runs a comparison of all keys, which closes the gap unless changes are missed again meanwhile.
    pub fn close_gap<T>(&mut self, compare: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        self.wait_for_calm()?;
        (self.keys, self.bytes, self.missed_at) = (BTreeMap::new(), 0, None);
        let (running, ended) = channel::<()>();
        let compared = std::thread::scope(|scope| {
            let collector = &mut *self;
            scope.spawn(move || {
                // An error opens a new gap.
                while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout)
                    && collector.poll(false).is_ok()
                {}
            });
            let compared = compare();
            drop(running);
            compared
        });
        compared.inspect_err(|_| self.note_gap())
    }

    fn wait_for_calm(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + CALM_WAIT_MAX;
        self.poll(false)?;
        while self.missed_at.is_some_and(|at| at.elapsed() < CALM) {
            if Instant::now() >= deadline {
                // One broken link keeps a node from hearing of all changes, but another node may not depend on it.
                self.feed.fail_over(&"it keeps missing changes");
                return self.poll(false).map(drop);
            }
            self.collect_until(Instant::now() + POLL_INTERVAL)?;
        }
        Ok(())
    }
}
