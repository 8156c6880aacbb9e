//! A repository in a directory. Only its owner can read the files, because they hold all data and the password hashes.
//! Root therefore gives what it creates to that owner, whose next backup builds on it.

use super::names::is_id;
use super::store::{Store, Stored};
use crate::cli::progress::notice;
use crate::runtime::env::random_u64;
use bytes::Bytes;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown, lchown};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::UNIX_EPOCH;

/// The file that a run locks. It is empty and never deleted, so locking it needs no disk space.
const LOCK: &str = "dynamis.lock";

/// The block size of most file systems. Some report a much larger one than they use for small files.
const BLOCK_BYTES: u64 = 4096;

/// A repository at this path.
pub struct Directory(pub PathBuf);

/// Converts a `NotFound` error to `None`, because another process may delete a file at any time.
fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) })
}

/// Gives an error the kind that [`Store`] promises.
fn classified(error: io::Error) -> io::Error {
    match Errno::from_io_error(&error) {
        Some(Errno::DQUOT) => io::Error::new(ErrorKind::StorageFull, error),
        Some(Errno::IO | Errno::BADMSG) => io::Error::new(ErrorKind::InvalidData, error),
        _ => error,
    }
}

impl Directory {
    fn read(&self, name: &str, bytes_max: u64) -> io::Result<Bytes> {
        let file = File::open(self.0.join(name))?;
        let mut bytes = Vec::with_capacity(file.metadata()?.len().min(bytes_max) as usize + 1);
        file.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
        Ok(bytes.into())
    }

    /// Calls `chown` with the repository's user and group, if root is writing into the repository of another user.
    fn hand_over(&self, chown: impl FnOnce(Option<u32>, Option<u32>) -> io::Result<()>) {
        static WARNING: Once = Once::new();
        // The top directory may be a mount point that belongs to root.
        let mut folders = ["backups", "."].into_iter().filter_map(|name| fs::metadata(self.0.join(name)).ok());
        if rustix::process::geteuid().is_root()
            && let Some(owner) = folders.find(|folder| folder.uid() != 0)
            && let Err(error) = chown(Some(owner.uid()), Some(owner.gid()))
        {
            // Some network file systems allow no change of owner, and the backup itself is sound.
            WARNING.call_once(|| {
                notice(&format!(
                    "warning: could not give the new files to user {}, who owns the repository: {error}; that user's \
                     backups will fail unless it can read them",
                    owner.uid()
                ));
            });
        }
    }

    /// Creates a folder of the repository, and any that are missing above it.
    fn create_folder(&self, folder: &Path) -> io::Result<()> {
        if folder == self.0 || folder.is_dir() {
            return fs::create_dir_all(folder);
        }
        folder.parent().map_or(Ok(()), |parent| self.create_folder(parent))?;
        match fs::create_dir(folder) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            created => created.map(|()| self.hand_over(|user, group| lchown(folder, user, group))),
        }
    }

    fn write(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        let (path, temporary) = (self.0.join(name), self.0.join(format!("{name}.{:x}.new", random_u64())));
        let folders = || path.ancestors().skip(1).take(name.split('/').count());
        folders().take(1).try_for_each(|folder| self.create_folder(folder))?;
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
        self.hand_over(|user, group| fchown(&file, user, group));
        let written =
            file.write_all(&bytes).and_then(|()| file.sync_all()).and_then(|()| fs::rename(&temporary, &path));
        // The first error is the one to report.
        written.inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        folders().try_for_each(|folder| File::open(folder)?.sync_all())
    }

    fn open_lock(&self) -> io::Result<File> {
        fs::create_dir_all(&self.0)?;
        let path = self.0.join(LOCK);
        if let Ok(file) = File::create_new(&path) {
            self.hand_over(|user, group| fchown(&file, user, group));
            return Ok(file);
        }
        // Fall back to read-only access, so that a lock file created by root does not lock the repository's owner out.
        // Only NFS needs write access to lock a file.
        File::options().create(true).append(true).open(&path).or_else(|error| File::open(&path).map_err(|_| error))
    }
}

impl Store for Directory {
    fn lock(&self) -> io::Result<Option<File>> {
        let file = self.open_lock().map_err(classified)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::Error(error))
                if matches!(Errno::from_io_error(&error), Some(Errno::NOLCK | Errno::NOSYS | Errno::OPNOTSUPP)) =>
            {
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        rustix::fs::statvfs(&self.0).ok().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    fn block_bytes(&self) -> u64 {
        BLOCK_BYTES
    }

    fn get(&self, name: &str, bytes_max: u64) -> io::Result<Bytes> {
        self.read(name, bytes_max).map_err(classified)
    }

    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        self.write(name, bytes).map_err(classified)
    }

    fn list(&self, folder: &str) -> io::Result<BTreeMap<String, Stored>> {
        let mut files = BTreeMap::new();
        for entry in unless_missing(fs::read_dir(self.0.join(folder)))?.into_iter().flatten() {
            let entry = entry?;
            let name = format!("{folder}/{}", entry.file_name().to_string_lossy());
            match unless_missing(entry.metadata())? {
                // Another program's folder may be huge or unreadable.
                Some(facts) if facts.is_dir() && !is_id(&entry.file_name().to_string_lossy()) => {}
                Some(facts) if facts.is_dir() => files.append(&mut self.list(&name)?),
                Some(facts) => {
                    let modified_ms =
                        facts.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
                    files.insert(name, Stored { bytes: facts.len(), modified_ms });
                }
                None => {}
            }
        }
        Ok(files)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        let path = self.0.join(name);
        unless_missing(fs::remove_file(&path))?;
        let Some(folder) = path.parent() else { return Ok(()) };
        if name.starts_with("data/") {
            // This fails unless the file was the last one of its backup.
            let _ = fs::remove_dir(folder);
            return Ok(());
        }
        // Fsync the folder, so that a crash cannot bring back a deleted manifest after its data is gone.
        unless_missing(File::open(folder))?.map_or(Ok(()), |folder| folder.sync_all())
    }
}
