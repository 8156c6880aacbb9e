//! Blob files (key-value separation): each large value is written once, and records in the log, memtables and SSTables
//! refer to it.
//!
//! # On disk
//! The files are named `<number, 20 digits>.blob`, with increasing numbers, in one directory. Integers are big-endian.
//! A file starts with `DYNBLOB` and the format number 1, followed by a sequence of blobs:
//!
//! ```text
//! bytes  field
//! 4      CRC32 of the rest of the blob's header (everything up to the value)
//! 2      length of the storage key
//! 4      length of the value
//! …      the storage key
//! …      the value
//! ```
//!
//! The value's CRC32 is stored in the record that refers to it ([`BlobRef`]). The value of a deleted blob may be a hole
//! in the file. A [prepared](Blobs::prepare) record gets its own file; the other records of one log segment share a
//! file.
//!
//! # Contract
//! - A value is written before any record refers to it, and it is durable before that record is: [`Blobs::sync`] runs
//!   before the log's fsync.
//! - [`blob_gc`](super::blob_gc) decides when a blob is deleted. A reader detects that a blob has just been deleted,
//!   and looks the key up again.
//! - A file that could not be read to its end is never deleted as a whole.

use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write as _};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::blob_gc::{Blob, BlobGc, Gone, Named};
use crate::domain::object::record::{self, Record};
use crate::domain::object::value::{BlobRef, Held};
use crate::runtime::env::Instant;
use crate::storage::damage_log;
use crate::storage::data_dir::checksummed_file::{At, FileError};
use crate::storage::data_dir::directories;
use crate::storage::engine::{Keyspace, Write};
use crate::storage::key_value::KeyValue;
use crate::storage::uncached_file::UncachedFile;

/// A value of at least so many bytes lies apart from its record. Smaller ones are read sooner with it than a file is opened.
pub(super) const BLOB_BYTES_MIN: usize = 64 << 10;

const MAGIC: [u8; 8] = *b"DYNBLOB\x01";
const HEAD_BYTES: usize = 10;

/// So much of a value is still near when it has been summed up, and is written.
const CHUNK_BYTES: usize = 128 << 10;

/// As many of the values that nobody names go at a time.
const GONE_PER_ROUND: usize = 64;

/// As many blobs of earlier lives are looked at in one go.
const FOUND_PER_ROUND: usize = 1024;

/// A file to which blobs are added.
struct ActiveFile {
    number: u64,
    file: File,
    end: u64,
}

/// A record whose values were written before its commit.
struct Ready {
    record: KeyValue,
    head: KeyValue,
    file: u64,
}

/// A file of an earlier life that is being looked through.
struct Found {
    number: u64,
    file: File,
    bytes: u64,
    at: u64,
}

#[derive(Clone)]
struct Weight;

impl Weighter<BlobRef, Bytes> for Weight {
    fn weight(&self, _blob: &BlobRef, value: &Bytes) -> u64 {
        value.len() as u64
    }
}

/// The files. See the module.
pub(super) struct Blobs {
    folder: PathBuf,
    next: AtomicU64,
    active: Mutex<Option<ActiveFile>>,
    ready: Mutex<Vec<Ready>>,
    /// Files that may have something, or a name, that is not on disk. They are opened anew for that: there may be many.
    unsynced: Mutex<BTreeSet<u64>>,
    /// Held while they are synced: who finds none must not go on before.
    syncing: Mutex<()>,
    blob_gc: Mutex<BlobGc>,
    /// Since when something waits for a table to be written out.
    waits_since: Mutex<Option<Instant>>,
    /// Of earlier lives, not looked through yet.
    found: Mutex<Vec<u64>>,
    looking: Mutex<Option<Found>>,
    /// Values written or read lately.
    near: Cache<BlobRef, Bytes, Weight>,
    bytes: AtomicU64,
    /// When `bytes` is next counted afresh.
    recount_at: Mutex<Instant>,
}

impl Blobs {
    /// Opens or creates the files in `folder`. `near_bytes`: memory for values written or read lately.
    pub(super) fn open(folder: PathBuf, near_bytes: u64) -> Result<Blobs, FileError> {
        directories::create(&folder)?;
        let (mut found, mut bytes) = (Vec::new(), 0);
        for entry in std::fs::read_dir(&folder).at(&folder)? {
            let entry = entry.at(&folder)?;
            let name = entry.file_name();
            let digits = name.to_str().and_then(|name| name.strip_suffix(".blob"));
            let Some(number) = digits.and_then(|digits| digits.parse::<u64>().ok()) else { continue };
            found.push(number);
            bytes += allocated(&entry.metadata().at(&entry.path())?);
        }
        // The oldest last: they are taken from the end.
        found.sort_unstable_by(|a, b| b.cmp(a));
        Ok(Blobs {
            next: AtomicU64::new(found.first().map_or(1, |newest| newest + 1)),
            folder,
            active: Mutex::default(),
            ready: Mutex::default(),
            unsynced: Mutex::default(),
            syncing: Mutex::default(),
            blob_gc: Mutex::default(),
            waits_since: Mutex::default(),
            found: Mutex::new(found),
            looking: Mutex::default(),
            near: Cache::with_weighter(32, near_bytes, Weight),
            bytes: AtomicU64::new(bytes),
            recount_at: Mutex::new(Instant::now()),
        })
    }

    /// The directory of the files.
    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// What all take up on disk.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Writes the large values of a record that is about to be committed; with `sync`, forces them to disk. Whether it has any.
    pub(super) fn prepare(&self, record: &KeyValue, sync: bool) -> io::Result<bool> {
        self.forget_unwanted();
        let mut own = None;
        let written = self.separate(record, &mut own, false);
        let Some(ActiveFile { number, file, .. }) = own else { return written.map(|_| false) };
        let synced = if sync { file.sync_data() } else { Ok(()) };
        match (written, synced) {
            (Ok(Some(head)), Ok(())) => self.ready.lock().push(Ready { record: record.clone(), head, file: number }),
            (written, synced) => {
                self.abandon(number);
                return written.and(synced.map(|()| None::<KeyValue>)).map(|_| true);
            }
        }
        Ok(true)
    }

    /// Files of which the record was replaced before it was committed.
    fn forget_unwanted(&self) {
        let unwanted: Vec<Ready> = self.ready.lock().extract_if(.., |ready| ready.record.is_unshared()).collect();
        unwanted.iter().for_each(|ready| self.abandon(ready.file));
    }

    /// Deletes a file that no record has named. What cannot be deleted now is by the next life.
    fn abandon(&self, file: u64) {
        self.blob_gc.lock().abandoned(file);
        self.go(Gone::File(file));
    }

    /// The same writes, with heads in the place of records that have large values; those are in files now. Gives how many bytes they
    /// have. `None` if there are none. One caller at a time.
    pub(super) fn put_blob(&self, writes: &[Write]) -> io::Result<Option<(Vec<Write>, u64)>> {
        let is_large = |write: &Write| write.space == Keyspace::Objects && write.keyed.bytes() >= BLOB_BYTES_MIN;
        if !writes.iter().any(is_large) {
            return Ok(None);
        }
        let (mut all, mut bytes) = (Vec::with_capacity(writes.len()), 0);
        for write in writes {
            let head = if is_large(write) { self.metadata_of(&write.keyed)? } else { None };
            bytes += head.as_ref().map_or(0, |head| write.keyed.bytes().saturating_sub(head.bytes()) as u64);
            all.push(head.map_or_else(|| write.clone(), |keyed| Write { space: write.space, keyed }));
        }
        Ok(Some((all, bytes)))
    }

    fn metadata_of(&self, keyed: &KeyValue) -> io::Result<Option<KeyValue>> {
        let ready = {
            let mut ready = self.ready.lock();
            let at = ready.iter().position(|ready| ready.record.is_same_piece(keyed));
            at.map(|at| ready.swap_remove(at))
        };
        let Some(Ready { record, head, file }) = ready else {
            return self.separate(keyed, &mut self.active.lock(), true);
        };
        self.keep_near(&record, &head);
        // Nothing is added to it; a blob is left, so it stays.
        let _stays = self.blob_gc.lock().closed(file);
        Ok(Some(head))
    }

    /// Keeps the values of a record that has just been committed.
    fn keep_near(&self, record: &KeyValue, head: &KeyValue) {
        let read = |keyed: &KeyValue| keyed.shared_value().and_then(|record| Record::decode(&record).ok());
        let (Some(whole), Some(head)) = (read(record), read(head)) else { return };
        for (here, apart) in whole.object.siblings.into_iter().zip(head.object.siblings) {
            if let (Some(Held::Here(value)), Some(Held::BlobRef(apart))) = (here.value, apart.value) {
                self.near.insert(*apart, value);
            }
        }
    }

    /// The key with the head of its record, the large values written to the file that is being filled; `None` if it has no such.
    fn separate(&self, keyed: &KeyValue, active: &mut Option<ActiveFile>, keep: bool) -> io::Result<Option<KeyValue>> {
        let (Some(value), key) = (keyed.shared_value(), keyed.key()) else { return Ok(None) };
        let head = record::separate(&value, key, BLOB_BYTES_MIN, &mut |value| {
            let apart = self.write(active, key, value)?;
            if keep {
                self.near.insert(apart, value.clone());
            }
            Ok::<_, io::Error>(apart)
        })?;
        Ok(head.map(|head| KeyValue::new(head, key.len())))
    }

    fn write(&self, active: &mut Option<ActiveFile>, key: &[u8], value: &Bytes) -> io::Result<BlobRef> {
        let active = match active {
            Some(active) => active,
            None => active.insert(self.create()?),
        };
        let mut head = vec![0; 4];
        head.extend((key.len() as u16).to_be_bytes());
        head.extend((value.len() as u32).to_be_bytes());
        head.extend(key);
        let crc = crc32fast::hash(&head[4..]);
        head[..4].copy_from_slice(&crc.to_be_bytes());
        let (mut file, mut crc) = (&active.file, crc32fast::Hasher::new());
        file.write_all(&head)?;
        for chunk in value.chunks(CHUNK_BYTES) {
            crc.update(chunk);
            file.write_all(chunk)?;
        }
        let offset = active.end + head.len() as u64;
        active.end = offset + value.len() as u64;
        self.bytes.fetch_add(value.len() as u64, Ordering::Relaxed);
        self.blob_gc.lock().added(active.number);
        self.unsynced.lock().insert(active.number);
        Ok(BlobRef { file: active.number, offset, bytes: value.len() as u32, crc: crc.finalize() })
    }

    fn create(&self) -> io::Result<ActiveFile> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let mut file = File::options().create_new(true).write(true).open(path(&self.folder, number))?;
        file.write_all(&MAGIC)?;
        Ok(ActiveFile { number, file, end: MAGIC.len() as u64 })
    }

    /// From now on values go to another file: the log has begun another segment.
    pub(super) fn begin_file(&self) {
        let filled = self.active.lock().take();
        let gone = filled.and_then(|filled| self.blob_gc.lock().closed(filled.number));
        gone.into_iter().for_each(|gone| self.go(gone));
    }

    /// What was written until now may never come to disk, whatever a sync says: all that is needed of it is to be [written
    /// anew](Blobs::write_again).
    pub(super) fn restart(&self) {
        self.begin_file();
        self.unsynced.lock().clear();
    }

    /// The same record, its large values written once more, to another file.
    pub(super) fn write_again(&self, keyed: KeyValue) -> io::Result<KeyValue> {
        let record = keyed.shared_value().filter(|record| !record::is_whole(record));
        let Some(Ok(Record { actor_epoch, object })) = record.map(|record| Record::decode(&record)) else {
            return Ok(keyed);
        };
        let object = object.with(|value| match value {
            Held::BlobRef(apart) => match self.read(&apart)? {
                Some(value) => Ok(Held::Here(value)),
                None => Err(io::Error::other("a large value that must be rewritten is missing")),
            },
            here => Ok(here),
        })?;
        let key = keyed.key();
        let whole = KeyValue::new(Record { actor_epoch, object }.encode_behind(key), key.len());
        Ok(self.separate(&whole, &mut self.active.lock(), false)?.unwrap_or(whole))
    }

    /// Forces all that was written until now to disk.
    pub(super) fn sync(&self) -> io::Result<()> {
        let _alone = self.syncing.lock();
        let files = std::mem::take(&mut *self.unsynced.lock());
        if files.is_empty() {
            return Ok(());
        }
        let sync = |number: &u64| match File::options().write(true).open(path(&self.folder, *number)) {
            // It had nothing any more that somebody needs.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            file => file?.sync_data(),
        };
        let synced = files.iter().try_for_each(sync);
        // Their names, too.
        let synced = synced.and_then(|()| File::open(&self.folder)?.sync_all());
        synced.inspect_err(|_| self.unsynced.lock().extend(files))
    }

    /// Whether all values that a record names are there, as far as it is a head. What names them in the log is to be synced with
    /// them: who has written both may not have come to that. `sound`: those that were found whole before.
    pub(super) fn has_all_of(&self, write: &Write, sound: &mut HashSet<BlobRef>) -> Result<bool, FileError> {
        let record =
            write.keyed.shared_value().filter(|record| write.space == Keyspace::Objects && !record::is_whole(record));
        let Some(Ok(record)) = record.map(|record| Record::decode(&record)) else { return Ok(true) };
        for blob in record.object.apart() {
            self.unsynced.lock().insert(blob.file);
            if sound.contains(blob) {
                continue;
            }
            let path = path(&self.folder, blob.file);
            let crc = match File::open(&path).and_then(|file| sum(&file, blob)) {
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) => None,
                // Any other error says nothing about the value, and must not end the log here.
                crc => Some(crc.at(&path)?),
            };
            if crc != Some(blob.crc) {
                return Ok(false);
            }
            sound.insert(*blob);
        }
        Ok(true)
    }

    /// Whether a value is on the disk as it was written. Reads it in chunks, past the caches.
    pub(super) fn is_intact(&self, blob: &BlobRef) -> io::Result<bool> {
        let mut file = match UncachedFile::open(&path(&self.folder, blob.file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            file => file?,
        };
        let (mut crc, mut at, end) = (crc32fast::Hasher::new(), blob.offset, blob.offset + u64::from(blob.bytes));
        while at < end {
            let chunk = file.read_at(at, end - at)?;
            if chunk.is_empty() {
                return Ok(false);
            }
            crc.update(chunk);
            at += chunk.len() as u64;
        }
        Ok(crc.finalize() == blob.crc)
    }

    /// Reads a value. `None` if it is gone, or not what was written.
    pub(super) fn read(&self, blob: &BlobRef) -> io::Result<Option<Bytes>> {
        if let Some(value) = self.near.get(blob) {
            return Ok(Some(value));
        }
        let mut file = match File::open(path(&self.folder, blob.file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        file.seek(SeekFrom::Start(blob.offset))?;
        let mut value = Vec::with_capacity(blob.bytes as usize);
        file.take(blob.bytes.into()).read_to_end(&mut value)?;
        if value.len() != blob.bytes as usize || crc32fast::hash(&value) != blob.crc {
            return Ok(None);
        }
        let value = Bytes::from(value);
        self.near.insert(*blob, value.clone());
        Ok(Some(value))
    }

    /// A record of a key was replaced by another, or will be; `None`: by nothing. `segment`: the newest of the log.
    pub(super) fn replaced(&self, key: &[u8], old: &Bytes, new: Option<&Bytes>, segment: u64) {
        if record::is_whole(old) {
            return;
        }
        let read = |record: &Bytes| Record::decode(record).ok();
        let (Some(old), new) = (read(old), new.filter(|new| !record::is_whole(new)).and_then(read)) else { return };
        let is_kept = |blob: &BlobRef| new.as_ref().is_some_and(|new| new.object.apart().any(|other| other == blob));
        for blob in old.object.apart().filter(|blob| !is_kept(blob)) {
            self.near.remove(blob);
            self.blob_gc.lock().add_candidate(Bytes::copy_from_slice(key), blob.into(), segment);
            self.waits_since.lock().get_or_insert_with(Instant::now);
        }
    }

    /// Since when something waits for a table to be written out, so that it can go.
    pub(super) fn waits_since(&self) -> Option<Instant> {
        *self.waits_since.lock()
    }

    /// Lets go of what nobody names any more, and looks through files of earlier lives; a little each time. Gives whether there is more
    /// to do now. `needed_from`: the oldest segment of the log that is needed, `newest` the newest.
    pub(super) fn tidy(
        &self,
        (needed_from, newest): (u64, u64),
        named: &dyn Fn(&[u8], &Blob) -> Named,
    ) -> io::Result<bool> {
        self.forget_unwanted();
        // Before nothing goes: what a file has must be counted first.
        if self.look_through(newest, named)? {
            return Ok(true);
        }
        let collectable = self.blob_gc.lock().collectable(needed_from, GONE_PER_ROUND);
        for (key, blob) in &collectable {
            let named = named(key, blob);
            let gone = self.blob_gc.lock().settle(needed_from, *blob, named);
            gone.into_iter().for_each(|gone| self.go(gone));
        }
        if !collectable.is_empty() {
            let has_doubts = self.blob_gc.lock().has_doubts();
            *self.waits_since.lock() = has_doubts.then(Instant::now);
            self.recount();
        }
        Ok(collectable.len() == GONE_PER_ROUND)
    }

    /// Corrects `bytes`, using at most a hundredth of the time. It drifts, because a file's size on disk is inexact during writeback.
    fn recount(&self) {
        let (mut due, started) = (self.recount_at.lock(), Instant::now());
        if started >= *due
            && let Ok(files) = std::fs::read_dir(&self.folder)
        {
            let sizes = files.flatten().filter_map(|file| file.metadata().ok()).map(|metadata| allocated(&metadata));
            self.bytes.store(sizes.sum(), Ordering::Relaxed);
            *due = started + started.elapsed() * 100;
        }
    }

    /// Looks at some blobs of earlier lives. Whether there are more.
    fn look_through(&self, newest: u64, named: &dyn Fn(&[u8], &Blob) -> Named) -> io::Result<bool> {
        let mut looking = self.looking.lock();
        for _ in 0..FOUND_PER_ROUND {
            let found = match &mut *looking {
                Some(found) => found,
                None => {
                    let Some(number) = self.found.lock().pop() else { return Ok(false) };
                    looking.insert(Found::open(&self.folder, number)?)
                }
            };
            let next = match found.next() {
                Ok(next) => next,
                Err(error) => {
                    // It is tried again by the next life.
                    *looking = None;
                    return Err(error);
                }
            };
            match next {
                Next::Blob(key, blob) => {
                    self.blob_gc.lock().added(blob.file);
                    if named(&key, &blob) != Named::ByNewest {
                        self.blob_gc.lock().add_candidate(key, blob, newest);
                        self.waits_since.lock().get_or_insert_with(Instant::now);
                    }
                }
                Next::End => {
                    let gone = self.blob_gc.lock().closed(found.number);
                    gone.into_iter().for_each(|gone| self.go(gone));
                    *looking = None;
                }
                Next::Damage => {
                    // Records locate their values without these headers, and each value has a checksum of its own.
                    let outcome = "a blob header is unreadable, so the space of this file is not fully reclaimed";
                    damage_log::record(&path(&self.folder, found.number), outcome);
                    *looking = None;
                }
            }
        }
        Ok(true)
    }

    /// Gives back the room of what is gone. What cannot be now is by the next life.
    fn go(&self, gone: Gone) {
        let freed = match gone {
            Gone::File(number) => {
                let path = path(&self.folder, number);
                let bytes = std::fs::metadata(&path).map_or(0, |metadata| allocated(&metadata));
                std::fs::remove_file(&path).map(|()| bytes)
            }
            Gone::Blob(blob) => punch(&path(&self.folder, blob.file), &blob),
        };
        match freed {
            Ok(bytes) => {
                let less = |all: u64| Some(all.saturating_sub(bytes));
                let _ = self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
            }
            Err(error) => tracing::debug!(%error, ?gone, "could not reclaim the space of a value yet"),
        }
    }
}

/// What comes next in a file.
enum Next {
    /// A blob, and the storage key whose record named it.
    Blob(Bytes, Blob),
    /// Nothing, or what a killed process had begun to write.
    End,
    /// Something that is none.
    Damage,
}

impl Found {
    fn open(folder: &Path, number: u64) -> io::Result<Found> {
        let file = File::open(path(folder, number))?;
        Ok(Found { number, bytes: file.metadata()?.len(), file, at: 0 })
    }

    fn next(&mut self) -> io::Result<Next> {
        if self.at == 0 {
            let mut magic = [0; MAGIC.len()];
            if self.bytes < magic.len() as u64 {
                return Ok(Next::End);
            }
            self.file.read_exact_at(&mut magic, 0)?;
            if magic != MAGIC {
                return Ok(Next::Damage);
            }
            self.at = magic.len() as u64;
        }
        let mut head = [0; HEAD_BYTES];
        if self.at + HEAD_BYTES as u64 > self.bytes {
            return Ok(Next::End);
        }
        self.file.read_exact_at(&mut head, self.at)?;
        let key_bytes = u16::from_be_bytes([head[4], head[5]]);
        let value_bytes = u32::from_be_bytes([head[6], head[7], head[8], head[9]]);
        let offset = self.at + (HEAD_BYTES as u64) + u64::from(key_bytes);
        if offset > self.bytes {
            return Ok(Next::End);
        }
        let mut key = vec![0; usize::from(key_bytes)];
        self.file.read_exact_at(&mut key, self.at + HEAD_BYTES as u64)?;
        let mut crc = crc32fast::Hasher::new();
        crc.update(&head[4..]);
        crc.update(&key);
        if crc.finalize().to_be_bytes() != head[..4] {
            return Ok(Next::Damage);
        }
        let end = offset + u64::from(value_bytes);
        if end > self.bytes {
            return Ok(Next::End);
        }
        self.at = end;
        Ok(Next::Blob(key.into(), Blob { file: self.number, offset, bytes: value_bytes }))
    }
}

/// The CRC32 of what lies in a value's place.
fn sum(file: &File, blob: &BlobRef) -> io::Result<u32> {
    let (mut crc, mut chunk) = (crc32fast::Hasher::new(), vec![0; CHUNK_BYTES]);
    let (mut at, end) = (blob.offset, blob.offset + u64::from(blob.bytes));
    while at < end {
        let bytes = (end - at).min(CHUNK_BYTES as u64) as usize;
        file.read_exact_at(&mut chunk[..bytes], at)?;
        crc.update(&chunk[..bytes]);
        at += bytes as u64;
    }
    Ok(crc.finalize())
}

fn path(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("{number:020}.blob"))
}

/// What a file takes up; less than its length where it has holes.
fn allocated(metadata: &std::fs::Metadata) -> u64 {
    use std::os::unix::fs::MetadataExt;
    metadata.blocks() * 512
}

/// Makes a hole in a blob's place. Gives how much room that has freed.
#[cfg(target_os = "linux")]
fn punch(path: &Path, blob: &Blob) -> io::Result<u64> {
    use rustix::fs::{FallocateFlags, fallocate};
    let file = File::options().write(true).open(path)?;
    let before = allocated(&file.metadata()?);
    fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, blob.offset, blob.bytes.into())?;
    Ok(before.saturating_sub(allocated(&file.metadata()?)))
}

/// Elsewhere the room comes back with the whole file.
#[cfg(not(target_os = "linux"))]
fn punch(_path: &Path, _blob: &Blob) -> io::Result<u64> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests;
