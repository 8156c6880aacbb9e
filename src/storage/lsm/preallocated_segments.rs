//! Write-ahead log segments that are created in advance, so that rotating the log needs no fsync.
//!
//! # Contract
//! - Segment numbers increase in the order in which the segments are taken, whichever thread created them.
//! - [`PreallocatedSegments::take`] waits for the disk only if more than [`AHEAD`] segments have been taken since
//!   [`PreallocatedSegments::fill`] last finished.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;

use super::settings::FULL_TABLES_MAX;
use super::wal::PreallocatedSegment;

/// The number of spare segments. No more memtables than this can fill up during one flush.
const AHEAD: usize = FULL_TABLES_MAX;

/// The segments that are ready.
pub(super) struct PreallocatedSegments {
    folder: PathBuf,
    ready: Mutex<VecDeque<PreallocatedSegment>>,
    /// The highest segment number. Locked while segments are created.
    newest: Mutex<u64>,
}

impl PreallocatedSegments {
    pub(super) fn new(folder: PathBuf) -> PreallocatedSegments {
        PreallocatedSegments { folder, ready: Mutex::default(), newest: Mutex::new(0) }
    }

    /// Sets the number of the newest existing segment. Call it before any segment is created.
    pub(super) fn continue_after(&self, newest: u64) {
        *self.newest.lock() = newest;
    }

    /// Creates segments until [`AHEAD`] are ready.
    pub(super) fn fill(&self) {
        let mut newest = self.newest.lock();
        let missing = AHEAD.saturating_sub(self.ready.lock().len());
        // An error can be ignored, because `take` then creates a segment itself and reports any failure.
        if let Ok(made) = PreallocatedSegment::make(&self.folder, *newest + 1, missing) {
            *newest = made.last().map_or(*newest, PreallocatedSegment::number);
            self.ready.lock().extend(made);
        }
    }

    pub(super) fn take(&self) -> io::Result<PreallocatedSegment> {
        if let Some(spare) = self.ready.lock().pop_front() {
            return Ok(spare);
        }
        let mut newest = self.newest.lock();
        // Another thread may have created segments while this one waited for the lock.
        if let Some(spare) = self.ready.lock().pop_front() {
            return Ok(spare);
        }
        let spare = PreallocatedSegment::make_one(&self.folder, *newest + 1)?;
        *newest = spare.number();
        Ok(spare)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_numbers_increase_with_or_without_preallocation() {
        let folder = tempfile::tempdir().unwrap();
        let preallocated = PreallocatedSegments::new(folder.path().to_owned());
        preallocated.continue_after(7);
        let take = |count: usize| (0..count).map(|_| preallocated.take().unwrap().number()).collect::<Vec<_>>();
        assert_eq!(take(2), [8, 9]);
        preallocated.fill();
        preallocated.fill();
        assert_eq!(take(AHEAD + 1), (10..).take(AHEAD + 1).collect::<Vec<_>>());
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), AHEAD + 3);
        std::fs::remove_dir_all(folder.path()).unwrap();
        assert!(preallocated.take().is_err());
    }
}
