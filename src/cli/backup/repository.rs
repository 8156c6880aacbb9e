//! A repository: finds manifests, and reads files only if they match their hashes. Every error names its file.

use super::directory::Directory;
use super::lease::Lease;
use super::manifest::{Manifest, Needed, hash, is_plain};
use super::names::{BACKUPS, COPIES, DATA, UNFINISHED, is_id, manifest_name};
use super::store::{Store, Stored};
use crate::cli::arguments::text;
use crate::cli::progress::notice;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::ArgMatches;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// The largest manifest, which is enough for tens of terabytes.
const MANIFEST_BYTES_MAX: u64 = 1 << 30;

/// Why a file could not be read.
pub enum ReadError {
    /// The file is missing, or its contents are wrong.
    Damaged(String),
    /// The storage has failed or refused the request, and the file may be intact.
    Unavailable(String),
}

impl From<ReadError> for String {
    fn from((ReadError::Damaged(error) | ReadError::Unavailable(error)): ReadError) -> String {
        error
    }
}

impl From<String> for ReadError {
    fn from(error: String) -> ReadError {
        ReadError::Unavailable(error)
    }
}

pub struct Repository {
    place: String,
    store: Arc<dyn Store>,
    /// A locked repository has either a locked file or a lease.
    locked_file: Option<File>,
    lease: Option<Lease>,
    is_full: AtomicBool,
    has_failed: AtomicBool,
}

impl Repository {
    /// Opens the repository that the command line names.
    pub fn open(options: &ArgMatches) -> Result<Repository, String> {
        let place = text(options, "repository").unwrap_or_default();
        let store: Arc<dyn Store> = match place.split_once("://") {
            #[cfg(feature = "s3")]
            Some(("s3", bucket)) => {
                Arc::new(super::s3::S3::open(bucket).map_err(|error| format!("cannot use {place}: {error}"))?)
            }
            #[cfg(not(feature = "s3"))]
            Some(("s3", _)) => {
                return Err("this program was built without the feature s3".to_owned());
            }
            None if !place.is_empty() => Arc::new(Directory(place.into())),
            _ => return Err("a repository must be a directory or s3://bucket/prefix".to_owned()),
        };
        Ok(Repository::new(place.trim_end_matches('/'), store))
    }

    fn new(place: &str, store: Arc<dyn Store>) -> Repository {
        let (is_full, has_failed) = Default::default();
        Repository { place: place.to_owned(), store, locked_file: None, lease: None, is_full, has_failed }
    }

    /// A view of the repository that lists the files written to it, but does not store them.
    pub fn dry_run(&self) -> Repository {
        Repository::new(&self.place, Arc::new(DryRun { store: self.store.clone(), written: Mutex::default() }))
    }

    /// See [`Store::free_bytes`].
    pub fn free_bytes(&self) -> Option<u64> {
        self.store.free_bytes()
    }

    /// The space that these files take.
    pub fn space_of(&self, files: &[(String, Stored)]) -> u64 {
        files.iter().map(|(_, stored)| stored.bytes.next_multiple_of(self.store.block_bytes())).sum()
    }

    /// Keeps other runs from changing the repository until it is dropped.
    pub fn lock(&mut self) -> Result<(), String> {
        *self.is_full.get_mut() = false;
        if self.locked_file.is_some() || self.lease.is_some() {
            return Ok(());
        }
        let locked = self.store.lock().and_then(|file| match file {
            Some(file) => Ok((Some(file), None)),
            None => Ok((None, Some(Lease::acquire(&self.store)?))),
        });
        (self.locked_file, self.lease) = self.note_if_full(locked).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => format!(
                "another `backup create` or `backup prune` is using {}\nNothing was changed. Try again when it has ended.",
                self.place
            ),
            _ => format!("cannot lock {}: {error}", self.place),
        })?;
        Ok(())
    }

    /// Whether the storage has run out of space since the last call of [`Repository::lock`].
    pub fn is_full(&self) -> bool {
        self.is_full.load(Relaxed)
    }

    /// Whether a file could not be written or deleted.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Relaxed)
    }

    fn note_if_full<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|error| _ = self.is_full.fetch_or(error.kind() == ErrorKind::StorageFull, Relaxed))
    }

    /// Changes a file, unless this run has lost its lease.
    fn change(&self, action: &str, name: &str, change: impl FnOnce() -> io::Result<()>) -> Result<(), String> {
        let changed = self.lease.iter().try_for_each(Lease::check).and_then(|()| change());
        self.has_failed.fetch_or(changed.is_err(), Relaxed);
        self.note_if_full(changed).map_err(|error| self.failed(action, name, &error))
    }

    /// An error about a file.
    pub fn failed(&self, action: &str, name: &str, error: &dyn Display) -> String {
        format!("cannot {action} {}/{name}: {error}", self.place)
    }

    pub fn list(&self, folder: &str) -> Result<BTreeMap<String, Stored>, String> {
        self.store.list(folder).map_err(|error| self.failed("list", folder, &error))
    }

    pub fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), String> {
        self.change("write", name, || self.store.put(name, bytes.into()))
    }

    pub fn delete(&self, name: &str) -> Result<(), String> {
        self.change("delete", name, || self.store.delete(name))
    }

    fn read(&self, name: &str, bytes_max: u64) -> Result<Bytes, ReadError> {
        self.store.get(name, bytes_max).map_err(|error| match error.kind() {
            ErrorKind::NotFound => ReadError::Damaged(self.failed("read", name, &"it is missing")),
            ErrorKind::InvalidData => ReadError::Damaged(self.failed("read", name, &error)),
            _ => ReadError::Unavailable(self.failed("read", name, &error)),
        })
    }

    /// Reads a file, and checks its size and its hash.
    pub fn get(&self, Needed { name, hash: expected, bytes: size, embedded }: &Needed<'_>) -> Result<Bytes, ReadError> {
        let bytes = match embedded {
            Some(text) => STANDARD.decode(text).unwrap_or_default().into(),
            None => self.read(name, *size)?,
        };
        let problem = match bytes.len() as u64 {
            length if length != *size => format!("it should end at offset {size}, but does not"),
            _ if hash(&bytes) != *expected => format!("it is damaged somewhere between the offsets 0 and {size}"),
            _ => return Ok(bytes),
        };
        Err(ReadError::Damaged(self.failed("read", name, &problem)))
    }

    /// Checks that `data` lists every file of the manifest with the expected size.
    fn check_files(&self, manifest: &Manifest, data: &BTreeMap<String, Stored>) -> Result<(), String> {
        manifest.files().try_for_each(|Needed { name, bytes, .. }| match data.get(&name) {
            Some(stored) if stored.bytes == bytes => Ok(()),
            Some(stored) => {
                Err(self.failed("use", &name, &format!("it ends at offset {} instead of {bytes}", stored.bytes)))
            }
            None => Err(self.failed("use", &name, &"it is missing")),
        })
    }

    /// The files in a folder that could be manifests, by their names without the extension.
    pub fn manifests(&self, folder: &str) -> Result<BTreeMap<String, Stored>, String> {
        let stem = |name: &str| Some(name.get(folder.len() + 1..)?.strip_suffix(".toml")?.to_owned());
        let files = self.list(folder)?.into_iter().filter_map(|(name, stored)| Some((stem(&name)?, stored)));
        Ok(files.filter(|(stem, _)| is_plain(stem)).collect())
    }

    /// The IDs of the manifests in a folder, oldest first.
    pub fn ids(&self, folder: &str) -> Result<Vec<String>, String> {
        Ok(self.manifests(folder)?.into_keys().filter(|id| is_id(id)).collect())
    }

    /// Fails if the newest backup has lost its manifest, so that an older one does not silently take its place.
    fn check_newest_manifest(&self) -> Result<(), String> {
        let Some(id) = self.ids(COPIES)?.pop() else { return Ok(()) };
        // List the unfinished backups first, so that a backup that finishes meanwhile appears in one of the listings.
        if self.ids(UNFINISHED)?.contains(&id) || self.ids(BACKUPS)?.last() >= Some(&id) {
            return Ok(());
        }
        let copy = manifest_name(COPIES, &id);
        let problem = format!("it is missing; copy {copy} there, or delete that file too to give the backup up");
        Err(self.failed("read", &manifest_name(BACKUPS, &id), &problem))
    }

    /// The IDs of the complete backups, or only the one that is asked for. There is at least one.
    pub fn chosen(&self, id: Option<&str>) -> Result<Vec<String>, String> {
        if id.is_none() {
            self.check_newest_manifest()?;
        }
        let mut ids: Vec<String> = self.manifests(BACKUPS)?.into_keys().collect();
        ids.retain(|other| id.map_or(is_id(other), |id| id == other));
        match id {
            _ if !ids.is_empty() => Ok(ids),
            Some(id) => Err(format!("{} has no backup {id}; `backup list` shows the IDs", self.place)),
            None => Err(format!("{} has no complete backup", self.place)),
        }
    }

    pub fn manifest(&self, folder: &str, id: &str) -> Result<Manifest, ReadError> {
        self.decode(&manifest_name(folder, id), Manifest::decode)
    }

    /// Reads a [sealed](super::manifest::seal) file.
    pub fn decode<T>(&self, name: &str, decode: fn(&[u8]) -> Result<T, String>) -> Result<T, ReadError> {
        let bytes = self.read(name, MANIFEST_BYTES_MAX)?;
        decode(&bytes).map_err(|problem| ReadError::Damaged(self.failed("read", name, &problem)))
    }

    /// The manifest of a complete backup, or its copy if it is damaged.
    pub fn backup(&self, id: &str) -> Result<Manifest, ReadError> {
        match self.manifest(BACKUPS, id) {
            Err(ReadError::Damaged(error)) => match self.manifest(COPIES, id) {
                Err(ReadError::Damaged(_)) => Err(ReadError::Damaged(error)),
                copy => copy.inspect(|_| notice(&format!("{error}; using its copy"))),
            },
            read => read,
        }
    }

    pub fn save(&self, folder: &str, manifest: &Manifest) -> Result<(), String> {
        self.put(&manifest_name(folder, &manifest.id), manifest.encode()?)
    }

    /// Makes a backup complete. Its progress file must exist, or a crash could leave a copy that looks like a loss.
    pub fn publish(&self, manifest: &Manifest) -> Result<(), String> {
        self.save(COPIES, manifest)?;
        self.check_files(manifest, &self.list(DATA)?)?;
        self.save(BACKUPS, manifest)
    }

    pub fn delete_progress_files(&self) -> Result<(), String> {
        self.ids(UNFINISHED)?.iter().try_for_each(|id| self.delete(&manifest_name(UNFINISHED, id)))
    }
}

/// A store that only pretends to write, so that a backup can be measured on a full disk. It reads from another store,
/// and keeps only the names and sizes of the files that are written.
struct DryRun {
    store: Arc<dyn Store>,
    written: Mutex<BTreeMap<String, Stored>>,
}

impl Store for DryRun {
    fn get(&self, name: &str, bytes_max: u64) -> io::Result<Bytes> {
        self.store.get(name, bytes_max)
    }

    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        self.written.lock().insert(name.to_owned(), Stored { bytes: bytes.len() as u64, modified_ms: 0 });
        Ok(())
    }

    fn list(&self, folder: &str) -> io::Result<BTreeMap<String, Stored>> {
        let mut files = self.store.list(folder)?;
        files.extend(self.written.lock().clone().into_iter().filter(|(name, _)| name.starts_with(folder)));
        Ok(files)
    }

    fn delete(&self, _name: &str) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }
}
