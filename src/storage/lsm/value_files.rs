//! Value files: each holds one large value, written before the write-ahead log refers to it. They are written for a
//! large record that has no value to move to a [blob file](super::blobs).
//!
//! # On disk
//! The files are named `<number, 20 digits>.value`, are stored next to the log segments, and contain only the value.
//! The log record holds the file's number and the value's length and CRC32.
//!
//! # Contract
//! - [`ValueFiles::write`] blocks on the disk, but commits continue in the meantime.
//! - A file belongs to the segment whose record refers to it ([`ValueFiles::claim`]). It is fsynced before that segment
//!   and deleted after it.
//! - A file that no record will ever refer to is deleted at the next start. If its own value is no longer held in
//!   memory, it is deleted earlier, when the next value file is written.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::storage::data_dir::checksummed_file::{At, FileError, if_present};
use crate::storage::data_dir::directories::numbered_files;
use crate::storage::engine::Write;
use crate::storage::key_value::KeyValue;

/// Values are checksummed and written in chunks that fit into the CPU cache.
const CHUNK_BYTES: usize = 128 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ValueRef {
    pub(super) number: u64,
    /// The value's CRC32.
    pub(super) crc: u32,
}

/// A file that no log record refers to yet.
struct Ready {
    record: KeyValue,
    value_ref: ValueRef,
    file: Arc<File>,
}

pub(super) struct ValueFiles {
    folder: PathBuf,
    next: AtomicU64,
    ready: Mutex<Vec<Ready>>,
    /// The file numbers that each segment refers to.
    claimed: Mutex<BTreeMap<u64, Vec<u64>>>,
}

impl ValueFiles {
    pub(super) fn new(folder: PathBuf) -> ValueFiles {
        ValueFiles { folder, next: AtomicU64::new(1), ready: Mutex::default(), claimed: Mutex::default() }
    }

    /// Registers the files that a replayed segment refers to.
    pub(super) fn found(&self, segment: u64, numbers: Vec<u64>) {
        let next = numbers.iter().max().map_or(0, |number| number + 1);
        self.next.fetch_max(next, Ordering::Relaxed);
        self.claimed.lock().insert(segment, numbers);
    }

    /// Deletes files from earlier incarnations that no segment refers to.
    pub(super) fn tidy(&self) -> io::Result<()> {
        let claimed = self.claimed.lock();
        for number in numbered_files(&self.folder, ".value")? {
            if !claimed.values().flatten().any(|claimed| *claimed == number) {
                std::fs::remove_file(path(&self.folder, number))?;
            }
        }
        Ok(())
    }

    /// Writes a record's value ahead of its commit, and fsyncs it if `sync` is set.
    pub(super) fn write(&self, record: &KeyValue, sync: bool) -> io::Result<()> {
        self.forget_unwanted();
        let Some(value) = record.value() else { return Ok(()) };
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let path = path(&self.folder, number);
        let write = || -> io::Result<(File, u32)> {
            let mut file = File::options().create_new(true).write(true).open(&path)?;
            let mut crc = crc32fast::Hasher::new();
            for chunk in value.chunks(CHUNK_BYTES) {
                crc.update(chunk);
                file.write_all(chunk)?;
            }
            if sync {
                file.sync_data()?;
            }
            Ok((file, crc.finalize()))
        };
        let (file, crc) = write().inspect_err(|_| drop(std::fs::remove_file(&path)))?;
        let (value_ref, file) = (ValueRef { number, crc }, Arc::new(file));
        self.ready.lock().push(Ready { record: record.clone(), value_ref, file });
        Ok(())
    }

    /// Deletes the files of records that were replaced before their commit.
    fn forget_unwanted(&self) {
        let unwanted: Vec<Ready> = self.ready.lock().extract_if(.., |ready| ready.record.is_unshared()).collect();
        // If this fails, the next start deletes the file.
        unwanted.iter().for_each(|ready| drop(std::fs::remove_file(path(&self.folder, ready.value_ref.number))));
    }

    /// Assigns a write's prepared file, if it has one, to the segment that will log the write.
    pub(super) fn claim(&self, write: &Write, segment: u64) -> Option<(ValueRef, Arc<File>)> {
        let mut ready = self.ready.lock();
        let at = ready.iter().position(|ready| ready.record.is_same_piece(&write.keyed))?;
        let Ready { value_ref, file, .. } = ready.swap_remove(at);
        self.claimed.lock().entry(segment).or_default().push(value_ref.number);
        Some((value_ref, file))
    }

    /// Opens the value files of `segments`, followed by their directory, for an fsync. Returns an empty list if the
    /// segments have no value files.
    pub(super) fn reopened(&self, segments: &[u64]) -> io::Result<Vec<Arc<File>>> {
        let open = |number: &u64| File::options().write(true).open(path(&self.folder, *number)).map(Arc::new);
        let claimed = self.claimed.lock();
        let numbers = segments.iter().filter_map(|segment| claimed.get(segment)).flatten();
        let mut files: Vec<Arc<File>> = numbers.map(open).collect::<io::Result<_>>()?;
        if !files.is_empty() {
            files.push(Arc::new(File::open(&self.folder)?));
        }
        Ok(files)
    }

    /// Deletes the value files that belong to these deleted segments.
    pub(super) fn delete(&self, segments: &[u64]) -> io::Result<()> {
        let numbers: Vec<u64> = {
            let mut claimed = self.claimed.lock();
            segments.iter().filter_map(|segment| claimed.remove(segment)).flatten().collect()
        };
        numbers.iter().try_for_each(|number| std::fs::remove_file(path(&self.folder, *number)))
    }
}

/// Reads a value. Returns `None` if it is missing or corrupted.
pub(super) fn read(folder: &Path, value_ref: ValueRef, bytes: usize) -> Result<Option<Bytes>, FileError> {
    let path = path(folder, value_ref.number);
    let Some(value) = if_present(std::fs::read(&path)).at(&path)? else { return Ok(None) };
    Ok((value.len() == bytes && crc32fast::hash(&value) == value_ref.crc).then(|| value.into()))
}

fn path(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("{number:020}.value"))
}
