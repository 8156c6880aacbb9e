//! Opens fjall's database, and diagnoses the cause if that fails.
//!
//! fjall's errors name no file, and it panics on some damage, so this module examines fjall's files itself. It relies
//! on their layout, which is one reason why Cargo.toml pins fjall:
//!
//! | file | content |
//! |---|---|
//! | `lock`, `0.jnl`, `version` | created in this order, before anything inside `keyspaces/` |
//! | `keyspaces/N/current` | little-endian: the number M of the current list of tables (u64), and its XXH3 checksum (u128) |
//! | `keyspaces/N/vM` | that list; fjall does not verify the checksum |

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, accessat};

use super::table_errors;
use crate::storage::data_dir::checksummed_file::{At, CHECK_THE_DISK, FileError, if_present, sync_dir};
use crate::storage::error::OpenError;

const LOCK: &str = "lock";
const FIRST_JOURNAL: &str = "0.jnl";
const VERSION: &str = "version";
const KEYSPACES: &str = "keyspaces";
const CURRENT: &str = "current";

/// Runs `open`, which opens or creates the database in `folder` and its keyspaces, and makes their directories durable.
pub(super) fn open<T>(folder: &Path, open: impl FnOnce() -> Result<T, ::fjall::Error>) -> Result<T, OpenError> {
    prepare(folder)?;
    // fjall would accept some damage in these lists, and then show old values.
    verify_table_lists(folder)?;
    match catch_unwind(AssertUnwindSafe(open)) {
        Ok(Ok(opened)) => {
            let keyspaces = folder.join(KEYSPACES);
            sync_dir(&keyspaces).at(&keyspaces)?;
            Ok(opened)
        }
        Ok(Err(error)) => Err(open_error(folder, error)),
        Err(_) => Err(OpenError::Engine { path: folder.into(), why: "fjall panicked".into() }),
    }
}

/// Removes the database from `folder`, and leaves the engine's other files.
pub(super) fn remove(folder: &Path) -> Result<(), FileError> {
    let keyspaces = folder.join(KEYSPACES);
    if_present(fs::remove_dir_all(&keyspaces)).at(&keyspaces)?;
    for path in entries(folder)? {
        if path.ends_with(VERSION) || path.extension().is_some_and(|extension| extension == "jnl") {
            fs::remove_file(&path).at(&path)?;
        }
    }
    sync_dir(folder).at(folder)
}

/// Classifies an error of the database in `folder` during a start.
pub(in crate::storage) fn open_error(folder: &Path, error: ::fjall::Error) -> OpenError {
    use ::fjall::Error::*;
    match error {
        Locked => OpenError::Locked { dir: folder.into() },
        Storage(error) if table_errors::is_corruption(&error) => OpenError::corrupt(&folder.join(KEYSPACES), error),
        Io(error) | Storage(lsm_tree::Error::Io(error)) => {
            let denied = if error.kind() == ErrorKind::PermissionDenied { find_inaccessible(folder) } else { None };
            FileError::failed(denied.as_deref().unwrap_or(folder), error).into()
        }
        Poisoned => {
            OpenError::Io { path: folder.into(), why: "fjall could not write to it".into(), remedy: CHECK_THE_DISK }
        }
        InvalidVersion(_) => OpenError::corrupt(&folder.join(VERSION), "it does not name the format that was written"),
        JournalRecovery(_) | Decompress(_) | InvalidTrailer | InvalidTag(_) => OpenError::corrupt(folder, error),
        other => OpenError::Engine { path: folder.into(), why: other.to_string() },
    }
}

/// Fixes two conditions that affect no data but would make every open fail: a partly created database and a missing
/// lock file.
fn prepare(folder: &Path) -> Result<(), OpenError> {
    let (keyspaces, version) = (folder.join(KEYSPACES), folder.join(VERSION));
    if entries(&keyspaces)?.is_empty() {
        // An earlier start failed while fjall created the database.
        for path in [version, folder.join(FIRST_JOURNAL)] {
            if_present(fs::remove_file(&path)).at(&path)?;
        }
    } else if !version.try_exists().at(&version)? {
        return Err(OpenError::corrupt(&version, "it is missing"));
    }
    // An operator or a backup tool may have removed the lock file.
    let lock = folder.join(LOCK);
    File::options().create(true).truncate(false).write(true).open(&lock).at(&lock)?;
    Ok(())
}

/// Fails if the list of tables of some keyspace does not match its checksum.
fn verify_table_lists(folder: &Path) -> Result<(), OpenError> {
    for keyspace in entries(&folder.join(KEYSPACES))?.iter().filter(|path| path.is_dir()) {
        let path = keyspace.join(CURRENT);
        let Some(current) = if_present(fs::read(&path)).at(&path)? else { continue };
        let parts =
            current.split_first_chunk::<8>().and_then(|(number, rest)| Some((number, rest.first_chunk::<16>()?)));
        let Some((number, checksum)) = parts else { return Err(OpenError::corrupt(&path, "it is truncated")) };
        let list = keyspace.join(format!("v{}", u64::from_le_bytes(*number)));
        let found = if_present(fs::read(&list)).at(&list)?.map(|bytes| xxhash_rust::xxh3::xxh3_128(&bytes));
        if found != Some(u128::from_le_bytes(*checksum)) {
            return Err(OpenError::corrupt(
                &list,
                format!("it is missing or does not match the checksum in `{CURRENT}`"),
            ));
        }
    }
    Ok(())
}

/// The first file or directory at or below `path` that this process may not read and write.
fn find_inaccessible(path: &Path) -> Option<PathBuf> {
    if accessat(CWD, path, Access::READ_OK | Access::WRITE_OK, AtFlags::EACCESS).is_err() {
        return Some(path.into());
    }
    fs::read_dir(path).ok()?.flatten().find_map(|entry| find_inaccessible(&entry.path()))
}

/// The entries of a directory; none if it does not exist.
fn entries(dir: &Path) -> Result<Vec<PathBuf>, FileError> {
    let entries = if_present(fs::read_dir(dir)).at(dir)?.into_iter().flatten();
    entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<_>>().at(dir)
}
