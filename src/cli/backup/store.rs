//! The storage of a repository: named files that are written and read whole.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;

/// The metadata of a stored file.
#[derive(Clone, Copy, Debug)]
pub struct Stored {
    pub bytes: u64,
    /// The modification time, in Unix milliseconds.
    pub modified_ms: u64,
}

/// A directory or a bucket. Names are relative paths.
///
/// The kind of an error is `NotFound` for a missing file, `InvalidData` for a damaged one, and `StorageFull` if a disk
/// or a quota is exhausted.
pub trait Store: Send + Sync {
    /// Locks the repository until the returned file is closed. Returns `None` if the storage has no file locks.
    ///
    /// It fails with `WouldBlock` if another run holds the lock. A `StorageFull` error implies that no other run holds
    /// it.
    fn lock(&self) -> io::Result<Option<File>> {
        Ok(None)
    }

    /// The free space, if the storage reports it. A quota may allow less.
    fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// The unit in which files take space.
    fn block_bytes(&self) -> u64 {
        1
    }

    /// Reads a file. If it exceeds `bytes_max`, the result may be truncated just past that limit.
    fn get(&self, name: &str, bytes_max: u64) -> io::Result<Bytes>;

    /// Stores a file atomically and durably.
    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()>;

    /// The files in a folder, which need not exist, and in its backups' subfolders.
    fn list(&self, folder: &str) -> io::Result<BTreeMap<String, Stored>>;

    /// Deletes a file, which need not exist.
    fn delete(&self, name: &str) -> io::Result<()>;
}
