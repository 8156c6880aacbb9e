//! Deletes the summaries that releases up to 0.6 saved at a clean shutdown. The node computes them again.

use crate::storage::data_dir::checksummed_file::{self, At, FileError};
use std::path::Path;

pub(in crate::storage) fn remove(dir: &Path) -> Result<(), FileError> {
    for name in ["trees", "counts"] {
        if dir.join(name).try_exists().at(dir)? {
            checksummed_file::remove(dir, name)?;
        }
    }
    Ok(())
}
