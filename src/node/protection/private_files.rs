//! Takes away the access of other users to a data directory. The program's umask covers only the files that it creates,
//! and not those of an earlier release, or those that an operator has copied.
//!
//! The directory may also hold files of the operator, such as Redis's dump or a Unix socket. Those keep their
//! permissions, and so does the directory that contains them.

use crate::storage::data_dir::{DataDir, checksummed_file};
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The permissions of the group and of all other users.
const OTHERS: u32 = 0o077;

/// The node's entries that are not checksummed files.
const OWN_NAMES: [&str; 4] = ["lock", "lease", "mark", "objects"];

/// The beginnings of the names of the directories that the node has set aside.
const OWN_PREFIXES: [&str; 2] = ["objects.corrupt-", "former-member-"];

/// Leaves the node's files to their owner. A file that belongs to another user cannot be changed, and is reported. This
/// function blocks.
pub fn tighten(data_dir: &DataDir) -> io::Result<()> {
    let mut has_foreign_entries = false;
    for entry in fs::read_dir(data_dir.dir())? {
        let path = entry?.path();
        if !is_own(data_dir, &path) {
            has_foreign_entries = true;
            continue;
        }
        // This follows a link, because the operator may have moved the store to another disk.
        if let Err(error) = fs::metadata(&path).and_then(|facts| tighten_tree(&path, &facts)) {
            tracing::warn!(?path, %error, "other users may be able to read this data; make the server's user its owner");
        }
    }
    if !has_foreign_entries {
        // A mounted volume often belongs to root. Its entries are private anyway.
        let _ = restrict(data_dir.dir(), &fs::metadata(data_dir.dir())?);
    }
    Ok(())
}

fn is_own(data_dir: &DataDir, path: &Path) -> bool {
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return false };
    let is_checksummed =
        || !name.contains('.') && path.is_file() && matches!(checksummed_file::read(data_dir.dir(), name), Ok(Some(_)));
    OWN_NAMES.contains(&name) || OWN_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) || is_checksummed()
}

fn tighten_tree(path: &Path, facts: &Metadata) -> io::Result<()> {
    restrict(path, facts)?;
    if !facts.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        match entry.metadata().and_then(|facts| tighten_tree(&entry.path(), &facts)) {
            // The store is open, and deletes files at any time.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            tightened => tightened?,
        }
    }
    Ok(())
}

fn restrict(path: &Path, facts: &Metadata) -> io::Result<()> {
    let mode = facts.permissions().mode();
    if facts.is_symlink() || mode & OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS))
}
