//! Small checksummed files, which are replaced atomically and never trusted when damaged.
//!
//! # Layout
//! ```text
//! 0..8    "dynfile\n"
//! 8..10   format, big-endian u16: 1, or from 7 to 9 in the file `identity`
//! 10..14  length of the body, big-endian u32
//! 14..    body
//! then    CRC32 of the file's name and all preceding bytes, big-endian u32
//! ```
//! A file below 4 MiB holds these bytes twice, one copy after the other, because no other node can supply a node's
//! identity, its vote or the list of its tables. [`read`] repairs a damaged copy from the intact one. A file with a
//! single copy is valid too.
//!
//! # Contract
//! [`write`](fn@write) writes a temporary file, fsyncs it, renames it and fsyncs the directory, so a crash leaves
//! either the old or the new contents. The caller must ensure that each file has only one writer at a time.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use crate::storage::damage_log;
use crate::storage::uncached_file::evict_from_page_cache;

const MAGIC: &[u8; 8] = b"dynfile\n";
/// The format that every release reads.
const FORMAT: u16 = 1;
/// The format of the file `identity` until the upgrade is confirmed. The previous release is the oldest that opens it.
pub(super) const PREVIOUS_FORMAT: u16 = 8;
/// This release's format version. The layout is the same, but earlier releases refuse the file.
pub(super) const RAISED_FORMAT: u16 = 9;
/// The formats with the same layout.
const RAISED_FORMATS: RangeInclusive<u16> = 7..=RAISED_FORMAT;
const HEADER_BYTES: usize = 14;

/// The maximum size of a body in bytes. The limit exists because the whole file is read into memory.
pub const BODY_BYTES_MAX: usize = 64 << 20;

/// A file that could not be read or written. After a failed write, the file still has its old content, unless only the
/// final fsync of the directory failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// An I/O operation failed.
    #[error("{}: {why}; {remedy}", path.display())]
    Failed {
        path: PathBuf,
        /// The operating system's error message.
        why: String,
        /// What an operator can do about it.
        remedy: &'static str,
    },
    /// The checksum or the layout is wrong.
    #[error("{} is damaged: its checksum or layout is wrong", path.display())]
    Damaged { path: PathBuf },
    /// A later version of this program wrote it.
    #[error("{} has format {found}, which is newer than this release supports", path.display())]
    Newer {
        path: PathBuf,
        /// The format version in the file's header.
        found: u16,
    },
    /// The name is invalid. It must be 1 to 40 characters from `a-z`, `0-9` and `-`, and not reserved by the data
    /// directory.
    #[error("{name:?} is not a valid name for a checksummed file")]
    Name { name: String },
}

impl FileError {
    pub(in crate::storage) fn failed(path: &Path, error: io::Error) -> FileError {
        let remedy = match Errno::from_io_error(&error) {
            Some(Errno::NOSPC | Errno::DQUOT) => "free some space on its file system",
            Some(Errno::ACCESS | Errno::PERM) => {
                "give the user that runs this node read and write access to the data directory and everything in it"
            }
            Some(Errno::ROFS) => "mount its file system read-write",
            Some(Errno::MFILE | Errno::NFILE) => "raise the limit on open files (ulimit -n)",
            Some(Errno::NOMEM | Errno::AGAIN) => "raise this process's limits on memory and threads",
            Some(Errno::NOTDIR | Errno::ISDIR | Errno::EXIST | Errno::LOOP) => "check the setting `dir` and this path",
            _ => CHECK_THE_DISK,
        };
        FileError::Failed { path: path.to_path_buf(), why: error.to_string(), remedy }
    }
}

/// The remedy for an I/O error that has no more specific one.
pub(in crate::storage) const CHECK_THE_DISK: &str = "check the disk, its free space and the kernel log";

/// Adds a path to an I/O error.
pub(crate) trait At<T> {
    /// Names the file or directory that the operation was applied to.
    fn at(self, path: &Path) -> Result<T, FileError>;
}

impl<T> At<T> for io::Result<T> {
    fn at(self, path: &Path) -> Result<T, FileError> {
        self.map_err(|error| FileError::failed(path, error))
    }
}

/// Turns the error for a missing file or directory into `None`.
pub(in crate::storage) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Treats a damaged file as absent, for files whose content can be computed again. An I/O error stays an error.
pub fn absent_if_damaged(read: Result<Option<Vec<u8>>, FileError>) -> Result<Option<Vec<u8>>, FileError> {
    match read {
        Err(FileError::Damaged { .. } | FileError::Newer { .. }) => Ok(None),
        read => read,
    }
}

/// Reads the checksummed file `name` in `dir`. Returns `None` if there is no such file.
pub fn read(dir: &Path, name: &str) -> Result<Option<Vec<u8>>, FileError> {
    Ok(read_with_format(dir, name)?.map(|(_, body)| body))
}

/// Like [`read`], but also returns the file's format.
pub(super) fn read_with_format(dir: &Path, name: &str) -> Result<Option<(u16, Vec<u8>)>, FileError> {
    let path = dir.join(name);
    let Some(file) = if_present(File::open(&path)).at(&path)? else { return Ok(None) };
    let mut bytes = Vec::new();
    let most = 2 * (HEADER_BYTES + BODY_BYTES_MAX + 4) as u64;
    (&file).take(most + 1).read_to_end(&mut bytes).at(&path)?;
    let (first, second) = bytes.split_at(bytes.len() / 2);
    for (copy, other, other_at) in [(first, second, first.len()), (second, first, 0)] {
        let Ok(unsealed) = unseal(&path, name, copy.to_vec()) else { continue };
        if copy != other {
            damage_log::record(&path, "repairing it from its second copy");
            if let Err(error) = overwrite(&path, &file, copy, other_at as u64) {
                tracing::warn!(%error, path = %path.display(), "could not repair the file; the next read will try again");
            }
        }
        return Ok(Some(unsealed));
    }
    unseal(&path, name, bytes).map(Some)
}

/// Overwrites part of the open file `read`, unless a writer has replaced the file at `path` since it was opened.
fn overwrite(path: &Path, read: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    if file.metadata()?.ino() != read.metadata()?.ino() {
        return Ok(());
    }
    file.write_all_at(bytes, offset)?;
    file.sync_data()
}

/// Reads every checksummed file in `dir` from the disk. A damaged file is repaired if it has an intact copy, and is
/// otherwise only counted and logged.
pub fn check_all(dir: &Path) -> Result<(), FileError> {
    for name in names_uncached(dir)? {
        match read(dir, &name) {
            Err(FileError::Damaged { path }) => damage_log::record(&path, "it has no intact copy"),
            read => drop(read?),
        }
    }
    Ok(())
}

/// Lists the checksummed files in `dir`, and evicts them from the page cache.
pub(super) fn names_uncached(dir: &Path) -> Result<Vec<String>, FileError> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).at(dir)? {
        let (path, mut start) = (entry.at(dir)?.path(), [0; MAGIC.len()]);
        let Some(name) = path.file_name().and_then(|name| name.to_str()).filter(|name| !name.contains('.')) else {
            continue;
        };
        // The directory may also hold files of the operator, and a file may be removed at any time.
        let Some(file) = path.is_file().then(|| File::open(&path).ok()).flatten() else { continue };
        evict_from_page_cache(&file);
        let middle = file.metadata().at(&path)?.len() / 2;
        if [0, middle].into_iter().any(|at| file.read_exact_at(&mut start, at).is_ok() && start == *MAGIC) {
            names.push(name.to_owned());
        }
    }
    Ok(names)
}

/// Encodes a file. Only data that can be recomputed reaches 4 MiB, so such files are not worth a second copy.
fn content(name: &str, format: u16, body: &[u8]) -> Vec<u8> {
    seal(name, format, body).repeat(if body.len() < 4 << 20 { 2 } else { 1 })
}

/// Writes the checksummed file `name` in `dir`, replacing what was there.
pub fn write(dir: &Path, name: &str, body: &[u8]) -> Result<(), FileError> {
    write_with_format(dir, name, FORMAT, body)
}

/// Like [`write`](fn@write), with this format in the file's header.
pub(super) fn write_with_format(dir: &Path, name: &str, format: u16, body: &[u8]) -> Result<(), FileError> {
    let path = dir.join(name);
    if body.len() > BODY_BYTES_MAX {
        return Err(FileError::failed(&path, io::Error::other(format!("a body of {} bytes is too long", body.len()))));
    }
    replace(dir, name, &content(name, format, body)).at(&path)
}

/// Like [`write`](fn@write), but without an fsync. The file survives a process crash but not a power failure.
pub(in crate::storage) fn write_unsynced(dir: &Path, name: &str, body: &[u8]) -> Result<(), FileError> {
    let (path, temporary) = (dir.join(name), temporary(dir, name));
    fs::write(&temporary, content(name, FORMAT, body)).and_then(|()| fs::rename(&temporary, &path)).at(&path)
}

/// Durably removes the file `name`. A missing file is not an error.
pub fn remove(dir: &Path, name: &str) -> Result<(), FileError> {
    let path = dir.join(name);
    if_present(fs::remove_file(&path)).at(&path)?.map_or(Ok(()), |()| sync_dir(dir).at(&path))
}

/// Replaces the contents of the file `name`, atomically and durably.
pub(super) fn replace(dir: &Path, name: &str, bytes: &[u8]) -> std::io::Result<()> {
    let temporary = temporary(dir, name);
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(name))?;
    sync_dir(dir)
}

/// Returns the temporary path to which the file `name` is written first.
fn temporary(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!(".{name}.tmp"))
}

/// Makes new entries, renames and removals in a directory durable.
pub(in crate::storage) fn sync_dir(dir: &Path) -> std::io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Returns a function that reports the free bytes on the file system of `path`, or `None` if they are unknown.
pub(in crate::storage) fn free_bytes_of(path: &Path) -> impl Fn() -> Option<u64> + Send + use<> {
    let path = path.to_path_buf();
    move || {
        let status = rustix::fs::statvfs(&path).ok()?;
        Some(status.f_bavail.saturating_mul(status.f_frsize))
    }
}

/// The CRC32 of a file's name and of `bytes`.
pub(super) fn checksum(name: &str, bytes: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(name.as_bytes());
    hasher.update(bytes);
    hasher.finalize().to_be_bytes()
}

fn seal(name: &str, format: u16, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len() + 4);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&format.to_be_bytes());
    bytes.extend_from_slice(&(body.len() as u32).to_be_bytes());
    bytes.extend_from_slice(body);
    let seal = checksum(name, &bytes);
    bytes.extend_from_slice(&seal);
    bytes
}

fn unseal(path: &Path, name: &str, mut bytes: Vec<u8>) -> Result<(u16, Vec<u8>), FileError> {
    let damaged = || FileError::Damaged { path: path.to_path_buf() };
    if bytes.len() < HEADER_BYTES + 4 || !bytes.starts_with(MAGIC) {
        return Err(damaged());
    }
    // Check the format first, because a later format may store the checksum elsewhere.
    let found = u16::from_be_bytes([bytes[8], bytes[9]]);
    if found > FORMAT && !RAISED_FORMATS.contains(&found) {
        return Err(FileError::Newer { path: path.to_path_buf(), found });
    }
    let length = u32::from_be_bytes([bytes[10], bytes[11], bytes[12], bytes[13]]) as usize;
    let end = bytes.len() - 4;
    if end != HEADER_BYTES + length || bytes[end..] != checksum(name, &bytes[..end]) {
        return Err(damaged());
    }
    bytes.truncate(end);
    bytes.drain(..HEADER_BYTES);
    Ok((found, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn files_round_trip_and_a_missing_file_reads_as_none() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path(), "a").unwrap(), None);
        write(dir.path(), "a", b"one").unwrap();
        write(dir.path(), "a", b"two").unwrap();
        assert_eq!(read(dir.path(), "a").unwrap(), Some(b"two".to_vec()));
        fs::rename(dir.path().join("a"), dir.path().join("b")).unwrap();
        assert_eq!(read(dir.path(), "b"), Err(FileError::Damaged { path: dir.path().join("b") }));
    }

    #[test]
    fn any_flipped_byte_is_repaired_and_a_single_copy_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        write(dir.path(), "a", b"body").unwrap();
        let intact = fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 0xff;
            fs::write(&path, damaged).unwrap();
            check_all(dir.path()).unwrap();
            assert_eq!(fs::read(&path).unwrap(), intact, "byte {at}");
        }
        fs::write(&path, seal("a", FORMAT, b"older")).unwrap();
        assert_eq!(read(dir.path(), "a").unwrap(), Some(b"older".to_vec()));
    }

    #[test]
    fn a_newer_format_is_not_reported_as_damage() {
        let mut bytes = seal("a", FORMAT, b"body");
        bytes[9] = 2;
        assert_eq!(unseal(Path::new("a"), "a", bytes), Err(FileError::Newer { path: "a".into(), found: 2 }));
    }

    proptest! {
        #[test]
        fn every_bit_flip_and_truncation_is_detected(body in proptest::collection::vec(any::<u8>(), 0..60), at in any::<prop::sample::Index>(), bit in 0u8..8) {
            let sealed = seal("name", FORMAT, &body);
            prop_assert_eq!(unseal(Path::new("name"), "name", sealed.clone()), Ok((FORMAT, body)));
            let mut flipped = sealed.clone();
            flipped[at.index(sealed.len())] ^= 1 << bit;
            prop_assert!(unseal(Path::new("name"), "name", flipped).is_err());
            prop_assert!(unseal(Path::new("name"), "name", sealed[..at.index(sealed.len())].to_vec()).is_err());
        }
    }
}
