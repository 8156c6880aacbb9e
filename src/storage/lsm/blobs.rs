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
//! - A power failure can leave zeros in place of blobs that were not fsynced. They are not damage, and the scan after the
//!   next start truncates them. If the disk has zeroed a value that is in use, that value's checksum reveals it.
//! - A file that could not be read to its end is never deleted as a whole.
//! - While a snapshot [pins](Blobs::pin) a file, nothing in that file is deleted.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write as _};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::blob_gc::{Blob, BlobGc, Gone, Named};
use super::blob_stubs::{self, is_stub, needs_stub};
use super::parallel_fsync;
use super::slow_reads::SlowReads;
use crate::domain::object::record::{self, Record};
use crate::domain::object::value::{BlobRef, BlobValue, Held};
use crate::runtime::env::Instant;
use crate::storage::damage_log;
use crate::storage::data_dir::checksummed_file::{At, FileError, if_present, sync_dir};
use crate::storage::data_dir::directories;
use crate::storage::engine::{Keyspace, Write};
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use crate::storage::uncached_file::UncachedFile;
use crate::util::codec::diff;

/// The minimum size of a value in a blob file. Reading a smaller one with its record is faster than opening a file.
pub(super) const BLOB_BYTES_MIN: usize = 64 << 10;

const MAGIC: [u8; 8] = *b"DYNBLOB\x01";
const HEAD_BYTES: usize = 10;

/// The smallest unit that a disk writes or loses.
const SECTOR_BYTES: u64 = 512;

/// Values are checksummed and written in chunks that fit into the CPU cache.
const CHUNK_BYTES: usize = 128 << 10;

/// The maximum number of candidates checked in one round of garbage collection.
const GONE_PER_ROUND: usize = 64;

/// The maximum number of blobs from earlier incarnations scanned in one round.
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

/// The scan of a file from an earlier incarnation.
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

/// A guard that prevents deletions in the blob files that existed when the guard was created.
pub(super) struct BlobPin {
    files_below: u64,
}

/// The deletions that are waiting for a pin.
#[derive(Default)]
struct Postponed {
    deletions: Vec<Gone>,
    /// The space that they will free in each file.
    bytes: HashMap<u64, u64>,
}

/// The blob files of an engine.
pub(super) struct Blobs {
    pub(super) folder: PathBuf,
    next: AtomicU64,
    slow_reads: SlowReads,
    active: Mutex<Option<ActiveFile>>,
    ready: Mutex<Vec<Ready>>,
    /// Files whose contents or names may not be durable. There can be many, so they are reopened for the fsync.
    unsynced: Mutex<BTreeSet<u64>>,
    /// Held during an fsync, so that a second caller that finds `unsynced` empty still waits for it.
    syncing: Mutex<()>,
    blob_gc: Mutex<BlobGc>,
    /// When garbage collection started waiting for a flush.
    waits_since: Mutex<Option<Instant>>,
    /// Files from earlier incarnations that have not been scanned yet.
    found: Mutex<Vec<u64>>,
    scanning: Mutex<Option<Found>>,
    /// Recently written or read values. The cache entry of a diff's blob holds the whole value after that diff is
    /// applied.
    cache: Cache<BlobRef, Bytes, Weight>,
    bytes: AtomicU64,
    /// When `bytes` is next recomputed.
    recount_at: Mutex<Instant>,
    /// Each pin, with the deletions that are waiting for it.
    pins: Mutex<Vec<(Weak<BlobPin>, Postponed)>>,
}

impl Blobs {
    /// Opens or creates the files in `folder`. `cache_bytes` is the size of the value cache.
    pub(super) fn open(folder: PathBuf, cache_bytes: u64) -> Result<Blobs, FileError> {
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
        // Put the oldest file last, because files are popped from the end.
        found.sort_unstable_by(|a, b| b.cmp(a));
        Ok(Blobs {
            next: AtomicU64::new(found.first().map_or(1, |newest| newest + 1)),
            folder,
            slow_reads: SlowReads::default(),
            active: Mutex::default(),
            ready: Mutex::default(),
            unsynced: Mutex::default(),
            syncing: Mutex::default(),
            blob_gc: Mutex::default(),
            waits_since: Mutex::default(),
            found: Mutex::new(found),
            scanning: Mutex::default(),
            cache: Cache::with_weighter(32, cache_bytes, Weight),
            bytes: AtomicU64::new(bytes),
            recount_at: Mutex::new(Instant::now()),
            pins: Mutex::default(),
        })
    }

    /// Postpones the deletion of all existing blobs until the result is dropped.
    pub(super) fn pin(&self) -> Arc<BlobPin> {
        let pin = Arc::new(BlobPin { files_below: self.next.load(Ordering::Relaxed) });
        self.pins.lock().push((Arc::downgrade(&pin), Postponed::default()));
        pin
    }

    /// Returns the disk space that the files use.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the disk space that only pins keep in use.
    pub(super) fn postponed_bytes(&self) -> u64 {
        self.pins.lock().iter().flat_map(|(_, postponed)| postponed.bytes.values()).sum()
    }

    /// Writes a record's large values ahead of its commit, and fsyncs them if `sync` is set. Returns whether it has
    /// any.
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

    /// Deletes the files of prepared records that were replaced before their commit.
    fn forget_unwanted(&self) {
        let unwanted: Vec<Ready> = self.ready.lock().extract_if(.., |ready| ready.record.is_unshared()).collect();
        unwanted.iter().for_each(|ready| self.abandon(ready.file));
    }

    /// Deletes a file that no record has referred to. If that fails, the next incarnation deletes it.
    fn abandon(&self, file: u64) {
        self.blob_gc.lock().abandoned(file);
        self.reclaim(Gone::File(file));
    }

    /// Moves large values to blob files. Returns the writes with references in their place, and the bytes moved, or
    /// `None` if no write is large. Must not be called concurrently.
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
        if !head.value().is_some_and(is_stub) {
            self.cache_values(&record, &head);
        }
        // The file still holds a blob, so closing it deletes nothing.
        let _stays = self.blob_gc.lock().closed(file);
        Ok(Some(head))
    }

    /// Caches the values of a record that has just been committed.
    fn cache_values(&self, record: &KeyValue, head: &KeyValue) {
        // The record was created in memory, and verifying its checksum here would delay all other commits.
        let read = |keyed: &KeyValue| keyed.shared_value().and_then(|record| Record::decode_unchecked(&record).ok());
        let (Some(whole), Some(head)) = (read(record), read(head)) else { return };
        for (here, apart) in whole.object.siblings.into_iter().zip(head.object.siblings) {
            if let (Some(Held::Here(value)), Some(Held::BlobRef(apart))) = (here.value, apart.value) {
                self.cache.insert(apart.base, value);
            }
        }
    }

    /// Writes a record's large values to `active`. Returns the record with references to them, or `None` if it has
    /// none.
    fn separate(&self, keyed: &KeyValue, active: &mut Option<ActiveFile>, keep: bool) -> io::Result<Option<KeyValue>> {
        let (Some(value), key) = (keyed.shared_value(), keyed.key()) else { return Ok(None) };
        if needs_stub(&value) {
            return Ok(Some(blob_stubs::stub(key, &value, self.write(active, key, &value)?)));
        }
        let head = record::separate(&value, key, BLOB_BYTES_MIN, &mut |value| {
            let apart = self.write(active, key, value)?;
            if keep {
                self.cache.insert(apart, value.clone());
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

    /// Closes the active file. Called when the log starts a new segment.
    pub(super) fn begin_file(&self) {
        let filled = self.active.lock().take();
        let gone = filled.and_then(|filled| self.blob_gc.lock().closed(filled.number));
        gone.into_iter().for_each(|gone| self.reclaim(gone));
    }

    /// Stops trusting the existing files after a failed fsync. The values still needed must be
    /// [rewritten](Blobs::write_again).
    pub(super) fn restart(&self) {
        self.begin_file();
        self.unsynced.lock().clear();
    }

    /// Copies a record's blobs to a new file, and returns the updated record.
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

    /// Fsyncs all blobs written so far.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.sync_with(|| Ok(()))
    }

    /// Whether [`Blobs::sync`] has nothing to do, and no other thread is running it.
    pub(super) fn are_synced(&self) -> bool {
        self.syncing.try_lock().is_some_and(|_alone| self.unsynced.lock().is_empty())
    }

    /// Like [`Blobs::sync`], and fsyncs the log at the same time. Their order does not matter: the kernel may write the
    /// log first in any case, so a replay [checks](Blobs::has_all_of) the blobs of each record.
    pub(super) fn sync_with(&self, sync_log: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        const THREADS: usize = 4;
        let alone = self.syncing.lock();
        let files = Vec::from_iter(std::mem::take(&mut *self.unsynced.lock()));
        if files.is_empty() {
            drop(alone);
            return sync_log();
        }
        // A file that is missing has been garbage-collected.
        let open = |number: &u64| if_present(File::options().write(true).open(path(&self.folder, *number)));
        let sync = |number: &u64| open(number)?.map_or(Ok(()), |file| file.sync_data());
        // Make the directory entries durable too.
        let sync_folder = || sync_dir(&self.folder);
        let sync_files = || parallel_fsync::each(&files, THREADS, &sync);
        let synced = parallel_fsync::both(sync_files, || parallel_fsync::both(sync_folder, sync_log));
        synced.inspect_err(|_| self.unsynced.lock().extend(files))
    }

    /// Whether all blobs of a replayed record are intact. Also marks their files for the next fsync, because the
    /// process that wrote them may have crashed before it fsynced them. `sound` holds the blobs that are already
    /// verified.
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
                // Any other error does not prove that the value is damaged, so the replay must fail instead of
                // truncating the log here.
                crc => Some(crc.at(&path)?),
            };
            if crc != Some(blob.crc) || self.is_in_tail(write.key(), blob).at(&path)? {
                return Ok(false);
            }
            sound.insert(*blob);
        }
        Ok(true)
    }

    /// Whether the scan will truncate a blob. A value that consists of zeros has a valid checksum even there.
    fn is_in_tail(&self, key: &[u8], blob: &BlobRef) -> io::Result<bool> {
        let at = blob.offset.saturating_sub((HEAD_BYTES + key.len()) as u64);
        Ok(matches!(Found { at, ..Found::open(&self.folder, blob.file)? }.next()?, Next::Tail))
    }

    /// Whether a value is on the disk as it was written. Reads it in chunks, bypassing the caches.
    pub(super) fn is_intact(&self, blob: &BlobRef) -> io::Result<bool> {
        let Some(mut file) = if_present(UncachedFile::open(&path(&self.folder, blob.file)))? else { return Ok(false) };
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

    /// Reads a value. Returns `None` if it is deleted or corrupted.
    pub(super) fn read(&self, value: &BlobValue) -> io::Result<Option<Bytes>> {
        Ok(self.read_blobs(value)?.and_then(|stored| with_inline_diff(stored, value)))
    }

    /// Returns the entry that `get` finds, with a [stub](blob_stubs) replaced by its blob. The blob is not cached, because
    /// the collection's index keeps its members.
    #[inline]
    pub(super) fn get_entry(
        &self,
        get: impl Fn() -> Result<Option<Bytes>, StorageError>,
    ) -> Result<Option<Bytes>, StorageError> {
        let mut found = get()?;
        while let Some((prefix, blob)) = found.as_ref().filter(|entry| is_stub(entry)).and_then(blob_stubs::open) {
            if let Some(entry) = self.read_blob(&blob, 0).map_err(StorageError::read)? {
                return Ok(Some(entry.into()));
            }
            // The blob is damaged, unless the entry has just been replaced.
            if std::mem::replace(&mut found, get()?) == found {
                return Ok(Some(prefix));
            }
        }
        Ok(found)
    }

    /// Like [`Blobs::read`], but does not apply the diff that is stored in the record.
    pub(super) fn read_blobs(&self, value: &BlobValue) -> io::Result<Option<Bytes>> {
        if let Some(cached) = self.cache.get(&value.last_blob()) {
            return Ok(Some(cached));
        }
        let Some(mut bytes) = self.read_blob(&value.base, value.bytes)? else { return Ok(None) };
        for blob in &value.diffs {
            if self.read_blob(blob, 0)?.and_then(|one| diff::apply_in_place(&mut bytes, &one)).is_none() {
                return Ok(None);
            }
        }
        let bytes = Bytes::from(bytes);
        self.cache.insert(value.last_blob(), bytes.clone());
        Ok(Some(bytes))
    }

    /// Moves a value's inline diff to a blob.
    pub(super) fn spill(&self, key: &[u8], value: &mut BlobValue) -> io::Result<()> {
        let blob = self.write(&mut self.active.lock(), key, &value.inline)?;
        if let Some(new) = self.cache.remove(&value.last_blob()).and_then(|(_, old)| with_inline_diff(old, value)) {
            self.cache.insert(blob, new);
        }
        value.diffs.push(blob);
        value.inline = Bytes::new();
        Ok(())
    }

    /// Empties the cache after a blob was found damaged, so that no edit builds on a value that exists only in memory.
    pub(super) fn forget_cached(&self) {
        self.cache.clear();
    }

    /// Reads one blob into a buffer of at least `capacity` bytes.
    fn read_blob(&self, blob: &BlobRef, capacity: u32) -> io::Result<Option<Vec<u8>>> {
        self.slow_reads.run(|| self.read_file(blob, capacity))
    }

    fn read_file(&self, blob: &BlobRef, capacity: u32) -> io::Result<Option<Vec<u8>>> {
        let Some(mut file) = if_present(File::open(path(&self.folder, blob.file)))? else { return Ok(None) };
        file.seek(SeekFrom::Start(blob.offset))?;
        let mut value = Vec::with_capacity(blob.bytes.max(capacity) as usize);
        file.take(blob.bytes.into()).read_to_end(&mut value)?;
        if value.len() != blob.bytes as usize || crc32fast::hash(&value) != blob.crc {
            return Ok(None);
        }
        Ok(Some(value))
    }

    /// Makes the blobs of `old` that `new` does not refer to candidates for deletion. `segment` is the newest log
    /// segment.
    pub(super) fn replaced(&self, key: &[u8], old: &Bytes, new: Option<&Bytes>, segment: u64) {
        if record::is_whole(old) {
            return;
        }
        let read = |record: &Bytes| Record::decode(record).ok();
        let (Some(old), new) = (read(old), new.filter(|new| !record::is_whole(new)).and_then(read)) else { return };
        let is_kept = |blob: &BlobRef| new.as_ref().is_some_and(|new| new.object.apart().any(|other| other == blob));
        for blob in old.object.apart().filter(|blob| !is_kept(blob)) {
            self.cache.remove(blob);
            self.blob_gc.lock().add_candidate(Bytes::copy_from_slice(key), blob.into(), segment);
            self.waits_since.lock().get_or_insert_with(Instant::now);
        }
    }

    /// Returns when garbage collection started waiting for a flush.
    pub(super) fn waits_since(&self) -> Option<Instant> {
        *self.waits_since.lock()
    }

    /// Runs one round of scanning old files and deleting unreferenced blobs. Returns whether more work is ready.
    /// `needed_from` and `newest` are the oldest needed and the newest log segment.
    pub(super) fn tidy(
        &self,
        (needed_from, newest): (u64, u64),
        named: &dyn Fn(&[u8], &Blob) -> Named,
    ) -> io::Result<bool> {
        self.forget_unwanted();
        let unpinned: Vec<_> = self.pins.lock().extract_if(.., |(pin, _)| pin.strong_count() == 0).collect();
        unpinned.into_iter().flat_map(|(_, postponed)| postponed.deletions).for_each(|gone| self.reclaim(gone));
        // The blobs of every file must be counted before any is deleted.
        if self.scan_old_files(newest, named)? {
            return Ok(true);
        }
        let collectable = self.blob_gc.lock().collectable(needed_from, GONE_PER_ROUND);
        for (key, blob) in &collectable {
            let named = named(key, blob);
            let gone = self.blob_gc.lock().settle(needed_from, *blob, named);
            gone.into_iter().for_each(|gone| self.reclaim(gone));
        }
        if !collectable.is_empty() {
            let has_candidates = self.blob_gc.lock().has_candidates();
            *self.waits_since.lock() = has_candidates.then(Instant::now);
            self.recount();
        }
        Ok(collectable.len() == GONE_PER_ROUND)
    }

    /// Recomputes `bytes` from the files, spending at most 1% of the elapsed time on it. The counter drifts because a
    /// file's size on disk is inexact during the kernel's writeback.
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

    /// Scans some blobs from earlier incarnations. Returns whether more remain.
    fn scan_old_files(&self, newest: u64, named: &dyn Fn(&[u8], &Blob) -> Named) -> io::Result<bool> {
        let mut scanning = self.scanning.lock();
        for _ in 0..FOUND_PER_ROUND {
            let found = match &mut *scanning {
                Some(found) => found,
                None => {
                    let Some(number) = self.found.lock().pop() else { return Ok(false) };
                    scanning.insert(Found::open(&self.folder, number)?)
                }
            };
            let next = match found.next() {
                Ok(next) => next,
                Err(error) => {
                    // The next incarnation retries this file.
                    *scanning = None;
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
                // The blobs behind the gap have not been counted, so the file has to stay.
                Next::Gap => *scanning = None,
                Next::End | Next::Tail => {
                    if matches!(next, Next::Tail)
                        && let Err(error) = found.truncate(&self.folder)
                    {
                        tracing::debug!(%error, "could not reclaim the unwritten end of a blob file yet");
                    }
                    let gone = self.blob_gc.lock().closed(found.number);
                    gone.into_iter().for_each(|gone| self.reclaim(gone));
                    *scanning = None;
                }
                Next::Damage => {
                    // Records locate their values without these headers, and each value has a checksum of its own.
                    let outcome = "a blob header is unreadable, so the space of this file is not fully reclaimed";
                    damage_log::record(&path(&self.folder, found.number), outcome);
                    *scanning = None;
                }
            }
        }
        Ok(true)
    }

    /// Reclaims the space of a blob or file. If that fails, the next incarnation reclaims it.
    fn reclaim(&self, gone: Gone) {
        let (Gone::File(file) | Gone::Blob(Blob { file, .. })) = gone;
        let path = path(&self.folder, file);
        let file_bytes = || std::fs::metadata(&path).map_or(0, |metadata| allocated(&metadata));
        for (pin, postponed) in self.pins.lock().iter_mut() {
            if pin.upgrade().is_some_and(|pin| file < pin.files_below) {
                let bytes = postponed.bytes.entry(file).or_default();
                *bytes = if let Gone::Blob(blob) = gone { *bytes + u64::from(blob.bytes) } else { file_bytes() };
                return postponed.deletions.push(gone);
            }
        }
        let freed = match gone {
            Gone::File(_) => {
                let bytes = file_bytes();
                std::fs::remove_file(&path).map(|()| bytes)
            }
            Gone::Blob(blob) => punch(&path, &blob),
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

/// The next item that the scan of a blob file finds.
enum Next {
    /// A blob and the storage key of its record.
    Blob(Bytes, Blob),
    /// The end of the file, or a partial write by a killed process.
    End,
    /// A header that never reached the disk, followed only by zeros.
    Tail,
    /// A header that never reached the disk in full, although other data did.
    Gap,
    /// A corrupted header.
    Damage,
}

impl Found {
    fn open(folder: &Path, number: u64) -> io::Result<Found> {
        let file = File::open(path(folder, number))?;
        Ok(Found { number, bytes: file.metadata()?.len(), file, at: 0 })
    }

    fn truncate(&self, folder: &Path) -> io::Result<()> {
        File::options().write(true).open(path(folder, self.number))?.set_len(self.at)
    }

    /// Explains an invalid header that ends at `end`. It was never written if all of it is zero, or one of its sectors.
    fn unreadable(&self, end: u64) -> io::Result<Next> {
        let sectors = (self.at.next_multiple_of(SECTOR_BYTES)..end).step_by(SECTOR_BYTES as usize);
        let first = (self.at, (self.at + HEAD_BYTES as u64).next_multiple_of(SECTOR_BYTES));
        for (from, to) in [first].into_iter().chain(sectors.map(|from| (from, from + SECTOR_BYTES))) {
            if self.is_zero(from, to.min(self.bytes))? {
                return Ok(if self.is_zero(self.at, self.bytes)? { Next::Tail } else { Next::Gap });
            }
        }
        Ok(Next::Damage)
    }

    fn is_zero(&self, from: u64, to: u64) -> io::Result<bool> {
        for at in (from..to).step_by(CHUNK_BYTES) {
            let mut chunk = vec![0; CHUNK_BYTES.min((to - at) as usize)];
            self.file.read_exact_at(&mut chunk, at)?;
            if chunk.iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn next(&mut self) -> io::Result<Next> {
        if self.at == 0 {
            let mut magic = [0; MAGIC.len()];
            if self.bytes < magic.len() as u64 {
                return Ok(Next::End);
            }
            self.file.read_exact_at(&mut magic, 0)?;
            if magic != MAGIC {
                return self.unreadable(MAGIC.len() as u64);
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
            return self.unreadable(offset);
        }
        let end = offset + u64::from(value_bytes);
        if end > self.bytes {
            return Ok(Next::End);
        }
        self.at = end;
        Ok(Next::Blob(key.into(), Blob { file: self.number, offset, bytes: value_bytes }))
    }
}

/// Applies a value's inline diff to the bytes that its blobs yield.
fn with_inline_diff(stored: Bytes, value: &BlobValue) -> Option<Bytes> {
    if value.inline.is_empty() {
        return Some(stored);
    }
    let mut bytes = Vec::<u8>::new();
    if stored.is_unique() {
        bytes = stored.into();
        bytes.reserve_exact((value.bytes as usize).saturating_sub(bytes.len()));
        diff::apply_in_place(&mut bytes, &value.inline)?;
    } else {
        bytes.reserve_exact(value.bytes as usize);
        diff::apply(&stored, &value.inline, value.bytes as usize, &mut bytes)?;
    }
    Some(bytes.into())
}

/// Computes the CRC32 of the bytes at a blob's location.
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

/// Returns the disk space that a file uses, excluding holes.
fn allocated(metadata: &std::fs::Metadata) -> u64 {
    use std::os::unix::fs::MetadataExt;
    metadata.blocks() * 512
}

/// Punches a hole at a blob's location. Returns the bytes freed.
fn punch(path: &Path, blob: &Blob) -> io::Result<u64> {
    use rustix::fs::{FallocateFlags, fallocate};
    let file = File::options().write(true).open(path)?;
    let before = allocated(&file.metadata()?);
    fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, blob.offset, blob.bytes.into())?;
    Ok(before.saturating_sub(allocated(&file.metadata()?)))
}

#[cfg(test)]
mod tests;
