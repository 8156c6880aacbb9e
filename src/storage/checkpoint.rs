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

/// Saves what is derived from the records up to the one with this number, or more.
pub type Save = Box<dyn Fn(u64) -> Result<(), FileError> + Send + Sync>;

/// See the module. Clones are one.
#[derive(Clone, Default)]
pub struct Checkpoint(Arc<Inner>);

#[derive(Default)]
struct Inner {
    flushed: AtomicU64,
    save: OnceLock<Save>,
}

impl Checkpoint {
    /// Up to which record of the log the tables went when the engine was opened.
    pub fn flushed(&self) -> u64 {
        self.0.flushed.load(Ordering::Acquire)
    }

    pub(super) fn found(&self, flushed: u64) {
        self.0.flushed.store(flushed, Ordering::Release);
    }

    /// From now on `save` is called. Only the first call counts.
    pub fn begin(&self, save: Save) {
        // An error gives back what a second call brought.
        let _ = self.0.save.set(save);
    }

    /// Saves; `None` if nobody has begun to.
    pub(super) fn save(&self, upto: u64) -> Option<Result<(), FileError>> {
        self.0.save.get().map(|save| save(upto))
    }
}

impl fmt::Debug for Checkpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Checkpoint({})", self.flushed())
    }
}
