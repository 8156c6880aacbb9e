//! The storage of a repository: named files that are written and read whole.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::io;

/// The facts about a stored file.
#[derive(Clone, Copy, Debug)]
pub struct Stored {
    pub bytes: u64,
    /// In Unix milliseconds.
    pub modified_ms: u64,
}

/// A directory or a bucket. Names are relative paths.
pub trait Store: Sync {
    /// Reads a file. One that is longer than `bytes_max` may be cut just beyond that.
    fn get(&self, name: &str, bytes_max: u64) -> io::Result<Bytes>;

    /// Stores a file durably, and completely or not at all.
    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()>;

    /// The files at any depth below a folder, which need not exist.
    fn list(&self, folder: &str) -> io::Result<BTreeMap<String, Stored>>;

    /// Deletes a file, which need not exist.
    fn delete(&self, name: &str) -> io::Result<()>;
}
