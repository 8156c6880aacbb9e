//! The errors from using a store and from opening one.

use std::path::{Path, PathBuf};

use super::data_dir::checksummed_file::{CHECK_THE_DISK, FileError};

/// A failed read or write. Each message says what happened to the data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// Reading failed; nothing was changed.
    #[error("reading from the storage engine failed: {why}; nothing was changed")]
    Read {
        /// The engine's error message.
        why: String,
    },
    /// The disk returned bytes that are not the ones that were written; nothing was changed.
    #[error("reading from the storage engine failed: a file is corrupted ({why}); nothing was changed")]
    Corrupt {
        /// The check that failed.
        why: String,
    },
    /// A group of writes failed. The writes may or may not be present after a restart.
    #[error("writing to the storage engine failed: {why}; the write may still appear after a restart")]
    Write {
        /// The engine's error message.
        why: String,
    },
    /// The engine refuses writes until it is reopened.
    #[error(
        "the storage engine refuses writes after a disk error; nothing was changed, and reads continue; check the \
         disk and its free space: the engine reopens once the disk responds and has space"
    )]
    Poisoned,
    /// The engine is being opened again after a disk error.
    #[error("the storage engine is being reopened after a disk error; nothing was changed")]
    Closed,
    /// The engine could not be opened again after a disk error.
    #[error("the storage engine could not be reopened after a disk error: {why}; nothing was changed")]
    Reopen {
        /// The engine's error message.
        why: String,
    },
    /// A group failed while this batch was being built, so the batch may depend on data that was rolled back.
    #[error(
        "an earlier write to the storage engine failed while this one was being prepared; this write may or may \
        not be stored"
    )]
    Overtaken,
    /// The free disk space is below the configured minimum.
    #[error("the disk is full: less than {free_bytes_min} bytes are free; nothing was changed; free some space")]
    DiskFull { free_bytes_min: u64 },
    /// Commits have waited too long for memtables to be flushed.
    #[error(
        "the disk cannot keep up: writes have waited for {waited_ms} ms; nothing was changed; retry later, or reduce \
         the write rate"
    )]
    Stalled { waited_ms: u64 },
    /// The disk has [stalled](crate::dynamo::disk_watch).
    #[error("the disk does not respond; nothing was changed; check this node's disk")]
    Unresponsive,
    /// The key is empty or exceeds the engine's maximum key length.
    #[error("a storage key must have between 1 and 65535 bytes, not {bytes}; nothing was changed")]
    KeyLength { bytes: usize },
    /// The store was stopped.
    #[error("the store has been stopped; nothing was written")]
    Stopped,
}

impl StorageError {
    pub(super) fn read(why: impl ToString) -> StorageError {
        StorageError::Read { why: why.to_string() }
    }

    pub(super) fn write(why: impl ToString) -> StorageError {
        StorageError::Write { why: why.to_string() }
    }

    /// Whether the failed write may have been stored anyway.
    pub fn is_in_doubt(&self) -> bool {
        matches!(self, StorageError::Write { .. } | StorageError::Overtaken)
    }
}

/// A data directory that cannot be used as it is. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another node, in this process or another, is using the directory.
    #[error("{} is in use by another running node; stop that one, or give this one a directory of its own", dir.display())]
    Locked { dir: PathBuf },
    /// The directory belongs to a node of another cluster.
    #[error(
        "{} belongs to a node of cluster {found:?}, not {wanted:?}; correct the setting `cluster-name` or `dir`, or set \
         `copied-from` if this is a copy that should form a separate cluster",
        dir.display()
    )]
    OtherCluster {
        dir: PathBuf,
        /// The cluster name stored in the directory.
        found: String,
        /// The configured cluster name.
        wanted: String,
    },
    /// A file was written by a later version of this program.
    #[error("{} has format {found}, which is newer than this release supports; start the release that wrote it, or a \
        later one", path.display())]
    NewerFormat {
        path: PathBuf,
        /// The format version in the file's header.
        found: u16,
    },
    /// The operating system refused an operation. This says nothing about the state of the data.
    #[error("{} cannot be used: {why}; no data was discarded; {remedy}, then start the node again", path.display())]
    Io {
        /// The file, or its directory if the storage engine does not say which file.
        path: PathBuf,
        /// The operating system's error.
        why: String,
        /// What an operator can do about it.
        remedy: &'static str,
    },
    /// A file that the node needs in order to keep its identity is missing or damaged.
    #[error(
        "{} cannot be used: {why}; no data was discarded; keep this directory, and see \"When a node does not start\" in docs/recovery.md",
        path.display()
    )]
    Unreadable { path: PathBuf, why: String },
    /// A file of the engine is provably not what was written: a checksum fails, the file is cut short, or it is missing
    /// although another file refers to it. Only this error justifies setting the engine's directory aside.
    #[error(
        "{} is corrupted: {why}; keep this directory, and see \"When a node does not start\" in docs/recovery.md",
        path.display()
    )]
    Corrupt {
        /// The file, or its directory if the storage engine does not say which file.
        path: PathBuf,
        /// The check that failed.
        why: String,
    },
    /// The engine failed for a reason that is neither an I/O error nor proof of corruption, such as a panic.
    #[error(
        "the storage engine cannot open {}: {why}; no data was discarded; keep this directory, and see \"When a node does not start\" in docs/recovery.md",
        path.display()
    )]
    Engine {
        /// The engine's directory.
        path: PathBuf,
        why: String,
    },
}

impl OpenError {
    /// Proven corruption of `path`.
    pub(super) fn corrupt(path: &Path, why: impl ToString) -> OpenError {
        OpenError::Corrupt { path: path.into(), why: why.to_string() }
    }

    /// Classifies a failed read or write of the engine in `folder` during a start.
    pub fn of_engine(folder: &Path, error: StorageError) -> OpenError {
        let why = match error {
            StorageError::Corrupt { why } => return OpenError::corrupt(folder, why),
            StorageError::Read { why } | StorageError::Write { why } | StorageError::Reopen { why } => why,
            other => other.to_string(),
        };
        OpenError::Io { path: folder.into(), why, remedy: CHECK_THE_DISK }
    }
}

impl From<FileError> for OpenError {
    fn from(error: FileError) -> OpenError {
        match error {
            FileError::Newer { path, found } => OpenError::NewerFormat { path, found },
            FileError::Damaged { path } => {
                OpenError::Unreadable { path, why: "it is damaged: its checksum or layout is wrong".into() }
            }
            FileError::Failed { path, why, remedy } => OpenError::Io { path, why, remedy },
            FileError::Name { name } => {
                OpenError::Unreadable { path: name.into(), why: "it is not a valid name for a checksummed file".into() }
            }
        }
    }
}
