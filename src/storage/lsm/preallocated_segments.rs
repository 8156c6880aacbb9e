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

/// So many are made ahead: no more tables can be filled while one is written out.
const AHEAD: usize = FULL_TABLES_MAX;

/// The segments that are ready.
pub(super) struct PreallocatedSegments {
    folder: PathBuf,
    ready: Mutex<VecDeque<PreallocatedSegment>>,
    /// The highest number there is. Held while segments are made.
    newest: Mutex<u64>,
}

impl PreallocatedSegments {
    /// None are ready.
    pub(super) fn new(folder: PathBuf) -> PreallocatedSegments {
        PreallocatedSegments { folder, ready: Mutex::default(), newest: Mutex::new(0) }
    }

    /// The number of the newest segment, before any is made here.
    pub(super) fn go_on_after(&self, newest: u64) {
        *self.newest.lock() = newest;
    }

    /// Makes those that are missing.
    pub(super) fn fill(&self) {
        let mut newest = self.newest.lock();
        let missing = AHEAD.saturating_sub(self.ready.lock().len());
        // Who finds none makes its own, and tells why it cannot.
        if let Ok(made) = PreallocatedSegment::make(&self.folder, *newest + 1, missing) {
            *newest = made.last().map_or(*newest, PreallocatedSegment::number);
            self.ready.lock().extend(made);
        }
    }

    /// The next segment.
    pub(super) fn take(&self) -> io::Result<PreallocatedSegment> {
        if let Some(spare) = self.ready.lock().pop_front() {
            return Ok(spare);
        }
        let mut newest = self.newest.lock();
        // Somebody may just have made some.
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
    fn numbers_rise_whoever_makes_them() {
        let folder = tempfile::tempdir().unwrap();
        let preallocated = PreallocatedSegments::new(folder.path().to_owned());
        preallocated.go_on_after(7);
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
