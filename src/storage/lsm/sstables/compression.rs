//! Adaptive compression: tables are written uncompressed if their values do not shrink (random, encrypted or already
//! compressed data).
//!
//! Keys are ordered by their hashes, so all tables have a similar mix of values, and the result of compressing one
//! table predicts the result for the next few.

use std::sync::atomic::{AtomicU32, Ordering};

use lsm_tree::CompressionType;

/// After a table that did not shrink, so many are written as they are.
const PLAIN_TABLES: u32 = 15;

/// See the module.
#[derive(Default)]
pub(super) struct AdaptiveCompression {
    plain_left: AtomicU32,
}

impl AdaptiveCompression {
    /// How the next table is written.
    pub(super) fn next(&self) -> CompressionType {
        let left = self.plain_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        if left.is_ok() { CompressionType::None } else { CompressionType::Lz4 }
    }

    /// A table of so many bytes of keys and values was compressed to a file of so many.
    pub(super) fn compressed(&self, bytes: u64, file_bytes: u64) {
        let is_worth_it = file_bytes < bytes - bytes / 16;
        self.plain_left.store(if is_worth_it { 0 } else { PLAIN_TABLES }, Ordering::Relaxed);
    }
}
