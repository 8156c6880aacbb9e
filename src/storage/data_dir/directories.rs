//! Lists directories and makes them durable. A new directory survives a power failure only after its parent has been
//! fsynced.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::checksummed_file::{At, FileError, sync_dir};

/// Creates `dir` inside a durable parent. The parent is fsynced even if `dir` exists, because an earlier start may have
/// failed between the two steps.
pub(in crate::storage) fn create(dir: &Path) -> Result<(), FileError> {
    fs::create_dir_all(dir).at(dir)?;
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    sync_dir(parent).at(parent)
}

/// Lists the numbers of the files in `dir` that are named with a number and `suffix`, in ascending order.
pub(in crate::storage) fn numbered_files(dir: &Path, suffix: &str) -> std::io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.strip_suffix(suffix)?.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// The disk space that the readable files below `dir` take.
pub(super) fn used_bytes(dir: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| {
        entry
            .metadata()
            .map_or(0, |facts| if facts.is_dir() { used_bytes(&entry.path()) } else { facts.blocks() * 512 })
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

/// Fsyncs every directory above `dir` on its file system, since this process or an operator may have just created any
/// of them.
pub(super) fn sync_ancestors(dir: &Path) -> Result<(), FileError> {
    let dir = fs::canonicalize(dir).at(dir)?;
    let device = fs::metadata(&dir).at(&dir)?.dev();
    for ancestor in dir.ancestors().skip(1) {
        if fs::metadata(ancestor).at(ancestor)?.dev() != device {
            break;
        }
        match sync_dir(ancestor) {
            // A directory that may be entered but not listed cannot be opened for an fsync.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return sync_file_system(&dir).at(&dir),
            synced => synced.at(ancestor)?,
        }
    }
    Ok(())
}

fn sync_file_system(dir: &Path) -> std::io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(dir)?)?)
}
