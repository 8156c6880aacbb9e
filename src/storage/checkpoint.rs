//! Checkpoints: state that a caller derives from records, saved before the log that it came from is deleted.
//!
//! After a crash, the caller loads the checkpoint and scans only the records that exist solely in the log
//! ([`Engine::scan_logged`]), instead of all the data.
//!
//! # Contract
//! - The callback given to [`Checkpoint::begin`] runs before each memtable flush, with the sequence number of the last
//!   log record in that memtable. No memtable is flushed until a callback is set, so call `begin` early.
//! - If the callback fails, the flush fails.
//!
//! [`Engine::scan_logged`]: super::engine::Engine::scan_logged

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use super::data_dir::checksummed_file::FileError;

/// Saves the derived state, covering at least the log records up to the given sequence number.
pub type Save = Box<dyn Fn(u64) -> Result<(), FileError> + Send + Sync>;

/// A hook that saves derived state before each memtable flush. Clones share the same hook.
#[derive(Clone, Default)]
pub struct Checkpoint(Arc<Inner>);

#[derive(Default)]
struct Inner {
    flushed: AtomicU64,
    save: OnceLock<Save>,
}

impl Checkpoint {
    /// Returns the last log record that the SSTables covered when the engine was opened.
    pub fn flushed(&self) -> u64 {
        self.0.flushed.load(Ordering::Acquire)
    }

    pub(super) fn found(&self, flushed: u64) {
        self.0.flushed.store(flushed, Ordering::Release);
    }

    /// Sets the callback. Only the first call has an effect.
    pub fn begin(&self, save: Save) {
        // This fails only if a callback is already set.
        let _ = self.0.save.set(save);
    }

    /// Runs the callback. Returns `None` if none is set yet.
    pub(super) fn save(&self, upto: u64) -> Option<Result<(), FileError>> {
        self.0.save.get().map(|save| save(upto))
    }
}

impl fmt::Debug for Checkpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Checkpoint({})", self.flushed())
    }
}
