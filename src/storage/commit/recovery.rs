//! Recovery from disk errors while the node is running: reopens the engine and checks that it lost nothing.
//!
//! # Contract
//! - After the first failed commit or fsync, nothing more is written: edits are refused and reads continue. Once the
//!   disk has free space, the engine is reopened, with exponential backoff between attempts.
//! - The reopened engine is checked before it serves any read. Its commit number must be at least the last fsynced one,
//!   and it must contain the last acknowledged write. That is sufficient because an engine loses its newest writes
//!   first and leaves no gaps.
//! - The check should pass, because the engine [secures](Engine::secure) its contents before it closes. If it fails,
//!   data was lost. The loss is recorded on disk and reported to the listener ([`Reopened`]) before any read.
//! - The store accepts writes again after one successful fsync.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::domain::object::record::is_same;
use crate::runtime::env::Instant;

use super::shared::Shared;
use crate::storage::data_dir::commit_id::{COMMIT_ID_KEY, CommitId, is_truncated};
use crate::storage::engine::{Engine, Keyspace, Write};
use crate::storage::error::StorageError;
use crate::storage::reopen::count_hints;

/// Reopening requires this much free space, whatever the configured minimum, because replaying the log writes tables.
const FREE_BYTES_MIN: u64 = 8 << 20;

/// The initial and maximum delay between attempts to reopen the engine.
const PAUSES: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(10));

/// Reports that the engine was reopened after a disk error, before it serves any read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reopened {
    /// Whether acknowledged writes were lost.
    pub lost: bool,
}

/// A callback that runs on the commit thread when the engine is reopened. It must not call the store.
pub type OnReopened = Box<dyn Fn(Reopened) + Send + Sync>;

/// Tracks what the engine must contain after a reopen, and when to try the next one.
pub(super) struct Recovery {
    /// The last batch that was synced.
    synced: CommitId,
    /// The last write of the last group that was committed.
    last_write: Option<Write>,
    /// The writes of the failed group, which may have been stored anyway.
    failed: Vec<Write>,
    due: Option<Instant>,
    pause: Duration,
    on_reopened: Option<OnReopened>,
}

impl Recovery {
    /// `synced` is the engine's last fsynced batch.
    pub(super) fn new(synced: CommitId) -> Recovery {
        Recovery { synced, last_write: None, failed: Vec::new(), due: None, pause: PAUSES.0, on_reopened: None }
    }

    /// Sets the callback. Only the first call has an effect.
    pub(super) fn on_reopened(&mut self, callback: OnReopened) {
        self.on_reopened.get_or_insert(callback);
    }

    /// Records the last write of a committed group.
    pub(super) fn committed(&mut self, last_write: Option<&Write>) {
        self.last_write = last_write.cloned();
    }

    /// Records that all batches up to this one are fsynced.
    pub(super) fn synced(&mut self, commit_id: CommitId) {
        self.synced = commit_id;
    }

    /// Records a failed commit. Writes are refused until the engine is reopened.
    pub(super) fn broke(&mut self, shared: &Shared, writes: &[Write], error: &StorageError) {
        if !shared.engine.can_reopen() || shared.broken.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::error!(%error, "the storage engine failed; writes are refused until it is reopened, but reads \
            continue; check this node's disk");
        *shared.last_failure.lock() = Some(error.clone());
        self.failed = writes.to_vec();
        self.pause = PAUSES.0;
        self.due = Some(Instant::now() + self.pause);
    }

    /// Returns when the next attempt to reopen is due, or `None` if the engine has not failed.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Reopens the engine if a retry is due and the disk has space. Returns the batch to continue after.
    pub(super) fn try_again(&mut self, shared: &Shared, last: CommitId, now: Instant) -> Option<CommitId> {
        if self.due.is_none_or(|due| now < due) {
            return None;
        }
        shared.check_disk();
        if !shared.has_room(FREE_BYTES_MIN) {
            self.due = Some(now + PAUSES.0);
            return None;
        }
        let mut found = last;
        let reopened = shared.engine.reopen(&mut |engine| {
            let seen = self.check_reopened(shared, engine)?;
            found = if seen.number > last.number { seen } else { last };
            Ok(())
        });
        match reopened {
            Ok(()) => Some(found),
            Err(error) => {
                self.failed_again(&error);
                None
            }
        }
    }

    /// Schedules another attempt after the engine failed to reopen or to accept a write.
    pub(super) fn failed_again(&mut self, error: &StorageError) {
        self.pause = (self.pause * 2).min(PAUSES.1);
        self.due = Some(Instant::now() + self.pause);
        tracing::warn!(%error, pause_ms = self.pause.as_millis() as u64, "the storage engine is still failing; will \
            retry; check this node's disk");
    }

    /// Marks the engine as writable again.
    pub(super) fn ended(&mut self, shared: &Shared) {
        self.due = None;
        self.failed.clear();
        shared.broken.store(false, Ordering::Release);
        shared.counters.recoveries.fetch_add(1, Ordering::Relaxed);
        tracing::warn!("the storage engine was reopened and accepts writes again");
    }

    /// Checks the reopened engine for lost writes before it serves reads. Returns its last commit id.
    fn check_reopened(&self, shared: &Shared, engine: &dyn Engine) -> Result<CommitId, StorageError> {
        let commit_id = engine.get(Keyspace::Meta, &COMMIT_ID_KEY)?;
        let commit_id = commit_id.map_or(Some(CommitId::default()), |bytes| CommitId::decode(&bytes));
        let lost =
            is_truncated(commit_id, Some(self.synced)) || engine.lacks_commits() || !self.holds_last_write(engine)?;
        if lost {
            tracing::error!("the storage engine lost writes when it was reopened; check this disk");
            if let Some(data_dir) = &shared.data_dir {
                data_dir.note_loss().map_err(|error| StorageError::Reopen { why: error.to_string() })?;
            }
        }
        shared.counters.hints_are(count_hints(engine)?);
        if let Some(callback) = &self.on_reopened {
            callback(Reopened { lost });
        }
        Ok(commit_id.unwrap_or_default())
    }

    fn holds_last_write(&self, engine: &dyn Engine) -> Result<bool, StorageError> {
        let Some(last) = &self.last_write else { return Ok(true) };
        let found = engine.get(last.space, last.key())?;
        let failed = self.failed.iter().filter(|write| write.space == last.space && write.key() == last.key());
        let is_found = |write: &Write| match (write.keyed.shared_value(), &found) {
            (Some(written), Some(found)) => is_same(&written, found),
            (written, found) => written.is_none() && found.is_none(),
        };
        Ok(std::iter::once(last).chain(failed).any(is_found))
    }
}

#[cfg(test)]
mod tests;
