//! Tracks a failed fsync of the write-ahead log, whose files cannot be trusted until they have been rewritten.
//!
//! After a failed fsync, Linux marks the pages as clean. They stay readable, perhaps for weeks, and the next fsync
//! succeeds without writing them, but a power failure loses them. From the first failure, the log's files are therefore
//! *in doubt* until all the data still needed from them has been written to new files
//! ([`wal_rewrite`](super::wal_rewrite)).
//!
//! # On disk
//! While the log is in doubt, a checksummed file named `doubt`, next to the log segments, holds the sequence number of
//! the last committed record. It is not fsynced, because it is only needed by a process that restarts without a reboot.
//! After a power failure, the log files themselves show what they contain.
//!
//! # Contract
//! The kernel reports an error once to each handle that was open at the time. Fsyncs may therefore
//! [overlap](FsyncFailure::force_concurrently) only if each has such a handle to itself. Any other fsync may leave its
//! error to another thread, and learns of it from [`FsyncFailure::force`] or [`FsyncFailure::confirm`].

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::storage::data_dir::checksummed_file::{self, FileError};

const NAME: &str = "doubt";

/// Tracks whether the log is in doubt.
pub(super) struct FsyncFailure {
    folder: PathBuf,
    /// Held during an fsync of the log.
    forcing: RwLock<()>,
    raised: AtomicBool,
    /// The last record that was committed.
    committed: AtomicU64,
}

impl FsyncFailure {
    pub(super) fn new(folder: PathBuf) -> FsyncFailure {
        FsyncFailure { folder, forcing: RwLock::new(()), raised: AtomicBool::new(false), committed: AtomicU64::new(0) }
    }

    /// Records the sequence number of the last committed record.
    pub(super) fn committed(&self, last: u64) {
        self.committed.store(last, Ordering::Relaxed);
    }

    /// Whether the log is in doubt.
    pub(super) fn is_raised(&self) -> bool {
        self.raised.load(Ordering::Acquire)
    }

    /// Runs an fsync of the log, one caller at a time. Fails if any earlier fsync has failed.
    pub(super) fn force(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _alone = self.forcing.write();
        self.check()?;
        sync().inspect_err(|_| self.raise())
    }

    /// Like [`FsyncFailure::force`], for an fsync through a handle that no other thread uses.
    pub(super) fn force_concurrently(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _shared = self.forcing.read();
        self.check()?;
        sync().inspect_err(|_| self.raise())?;
        self.check()
    }

    /// Checks that the result of an fsync made outside [`FsyncFailure::force`] can be trusted.
    pub(super) fn confirm(&self, synced: io::Result<()>) -> io::Result<()> {
        // Wait for any concurrent fsync, because the kernel may have reported this fsync's error to that thread
        // instead.
        let _alone = self.forcing.write();
        synced.inspect_err(|_| self.raise())?;
        self.check()
    }

    fn check(&self) -> io::Result<()> {
        if self.is_raised() { Err(io::Error::other("an earlier fsync of the log failed")) } else { Ok(()) }
    }

    /// Marks the log as in doubt.
    pub(super) fn raise(&self) {
        if self.raised.swap(true, Ordering::AcqRel) {
            return;
        }
        let last = self.committed.load(Ordering::Relaxed);
        if let Err(error) = checksummed_file::write_unsynced(&self.folder, NAME, &last.to_be_bytes()) {
            tracing::warn!(%error, "could not record a failed fsync; if this process is killed before the disk \
                recovers, the next start will not know of the failure; check this node's disk");
        }
    }

    /// Checks for a failure left by an earlier incarnation, after replaying up to `last`. Returns whether commits are
    /// missing.
    pub(super) fn found(&self, last: u64) -> Result<bool, FileError> {
        self.committed(last);
        let committed = match checksummed_file::read(&self.folder, NAME) {
            Ok(None) => return Ok(false),
            Ok(Some(body)) => body.try_into().ok().map(u64::from_be_bytes),
            // If the file is damaged, the last committed record is unknown, so assume that commits are missing.
            Err(FileError::Damaged { .. }) => None,
            Err(error) => return Err(error),
        };
        self.raised.store(true, Ordering::Release);
        Ok(committed.is_none_or(|committed| committed > last))
    }

    /// Clears the failure after the log has been rewritten.
    pub(super) fn settle(&self) -> Result<(), FileError> {
        checksummed_file::remove(&self.folder, NAME)?;
        self.raised.store(false, Ordering::Release);
        Ok(())
    }
}
