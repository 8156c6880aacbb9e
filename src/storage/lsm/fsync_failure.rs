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
//! When several threads fsync the log at once, the kernel may report an error to only one of them. The others learn of
//! it from [`FsyncFailure::force`] and [`FsyncFailure::heard`].

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::storage::data_dir::checksummed_file::{self, FileError};

const NAME: &str = "doubt";

/// See the module.
pub(super) struct FsyncFailure {
    folder: PathBuf,
    /// Held while the log is forced to disk.
    forcing: Mutex<()>,
    raised: AtomicBool,
    /// The last record that was committed.
    committed: AtomicU64,
}

impl FsyncFailure {
    /// None yet.
    pub(super) fn new(folder: PathBuf) -> FsyncFailure {
        FsyncFailure { folder, forcing: Mutex::new(()), raised: AtomicBool::new(false), committed: AtomicU64::new(0) }
    }

    /// Records up to this one are committed.
    pub(super) fn committed(&self, last: u64) {
        self.committed.store(last, Ordering::Relaxed);
    }

    /// Whether the log is in doubt.
    pub(super) fn is_raised(&self) -> bool {
        self.raised.load(Ordering::Acquire)
    }

    /// Forces files of the log to disk, one caller at a time; fails when that has failed for anybody before.
    pub(super) fn force(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _alone = self.forcing.lock();
        self.check()?;
        sync().inspect_err(|_| self.raise())
    }

    /// Files of the log were forced to disk beside [`FsyncFailure::force`]: whether that can be believed.
    pub(super) fn heard(&self, synced: io::Result<()>) -> io::Result<()> {
        // Who is at it now may be told of an error in our place.
        let _alone = self.forcing.lock();
        synced.inspect_err(|_| self.raise())?;
        self.check()
    }

    fn check(&self) -> io::Result<()> {
        if self.is_raised() { Err(io::Error::other("an earlier fsync of the log failed")) } else { Ok(()) }
    }

    /// The log is in doubt from now on.
    pub(super) fn raise(&self) {
        if self.raised.swap(true, Ordering::AcqRel) {
            return;
        }
        let last = self.committed.load(Ordering::Relaxed);
        if let Err(error) = checksummed_file::jot(&self.folder, NAME, &last.to_be_bytes()) {
            tracing::warn!(%error, "could not record a failed fsync; if this process is killed before the disk \
                recovers, the next start will not know of the failure; check this node's disk");
        }
    }

    /// The log was read back up to record `last`. Whether some are missing that a life which left it in doubt had committed.
    pub(super) fn found(&self, last: u64) -> Result<bool, FileError> {
        self.committed(last);
        let committed = match checksummed_file::read(&self.folder, NAME) {
            Ok(None) => return Ok(false),
            Ok(Some(body)) => body.try_into().ok().map(u64::from_be_bytes),
            // A damaged note does not say how far the log should go.
            Err(FileError::Damaged { .. }) => None,
            Err(error) => return Err(error),
        };
        self.raised.store(true, Ordering::Release);
        Ok(committed.is_none_or(|committed| committed > last))
    }

    /// All that the log is needed for has been written anew.
    pub(super) fn settle(&self) -> Result<(), FileError> {
        checksummed_file::remove(&self.folder, NAME)?;
        self.raised.store(false, Ordering::Release);
        Ok(())
    }
}
