//! Classifies errors from the `lsm-tree` crate, which reads all tables, as either corruption or I/O errors.

use std::io::ErrorKind;
use std::path::Path;

use crate::storage::data_dir::checksummed_file::FileError;
use crate::storage::error::{OpenError, StorageError};

/// Whether an error from reading a table or a list of tables proves that the file is not what was written.
pub(super) fn is_corruption(error: &lsm_tree::Error) -> bool {
    use lsm_tree::Error::*;
    match error {
        // The file is missing, is cut short, or holds an offset that points before the start of the file (lseek returns
        // EINVAL).
        Io(error) => matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidData | ErrorKind::InvalidInput
        ),
        Decompress(_) | InvalidVersion(_) | Unrecoverable | ChecksumMismatch { .. } => true,
        InvalidTag(_) | InvalidTrailer | InvalidHeader(_) | Utf8(_) => true,
        _ => false,
    }
}

pub(super) fn open_error(path: &Path, error: lsm_tree::Error) -> OpenError {
    match error {
        error if is_corruption(&error) => OpenError::corrupt(path, error),
        lsm_tree::Error::Io(error) => FileError::failed(path, error).into(),
        other => OpenError::Engine { path: path.into(), why: other.to_string() },
    }
}

/// Classifies an error from reading an open table.
pub(super) fn read_error(error: lsm_tree::Error) -> StorageError {
    match error {
        error if is_corruption(&error) => StorageError::Corrupt { why: error.to_string() },
        lsm_tree::Error::Io(error) => StorageError::read(error),
        other => StorageError::read(other),
    }
}
