//! The write-ahead log: every commit is appended here, in order, before it is applied.
//!
//! # On disk
//! The segments are named `<number, 20 digits>.log`, with increasing numbers, in one directory. Integers are
//! big-endian. A segment starts with this header, followed by records:
//!
//! ```text
//! bytes  field
//! 8      "DYNLOG", a zero byte and the format, 4
//! 8      the sequence number of the segment's first record
//! 4      CRC32 of the preceding 16 bytes
//! ```
//!
//! Each record is one commit; see [`wal_record`]. Zeros may follow the last one: while fsyncs are small, the segment is
//! filled in advance, so that an fsync need not also save the file's size and its new blocks.
//!
//! The checksummed file `outdated` holds the sequence number of the last record that was superseded by a
//! [rewrite](super::wal_rewrite). Records up to that number are ignored, even if no SSTable contains them.
//!
//! # Contract
//! When [`Wal::append`] returns, the record has been handed to the kernel. After a [`sync`] of the segments that are
//! [`Wal::unsynced`] at that point, the record and all earlier ones are durable. Other threads may keep appending
//! during the fsync.
//!
//! [`wal_replay`](super::wal_replay) reads the log back.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::settings::FULL_TABLES_MAX;
use super::value_files::ValueFiles;
use super::wal_record::{self, DiffBase};
use crate::storage::data_dir::checksummed_file::{self, FileError};
use crate::storage::engine::{FSYNCS_MAX, Write};

const OUTDATED: &str = "outdated";

pub(super) const MAGIC: [u8; 7] = *b"DYNLOG\0";
/// Format 4 has the layout of format 3. It keeps older releases from mistaking member patches and stubs for damage.
pub(super) const FORMAT: u8 = 4;
pub(super) const HEADER_BYTES: usize = 20;

/// The zeros with which a segment is extended. One fsync has to write them, so more would delay it.
static ZEROS: [u8; 256 << 10] = [0; 256 << 10];

/// A segment is filled only while an fsync covers fewer bytes than this, because filling writes each block twice.
const SMALL_FSYNC_BYTES: u64 = 32 << 10;

/// The part of the newest segment that is in use.
#[derive(Default)]
struct Extent {
    /// The end of the last record.
    written: u64,
    /// The end of the zeros, if it is beyond that.
    filled: u64,
    /// The value of `written` when the last fsync began.
    synced: u64,
    /// The number of consecutive small fsyncs.
    small_fsyncs: u32,
}

/// After this many consecutive small fsyncs, more are likely to follow.
const SMALL_FSYNCS_MIN: u32 = 16;

/// The writer of the log.
pub(super) struct Wal {
    number: u64,
    file: Arc<File>,
    extent: Extent,
    /// Further handles of `file`, one for each [concurrent](super::fsync_failure) fsync.
    handles: Vec<Arc<File>>,
    /// The number of bytes that a replay of the newest segment processes.
    bytes: u64,
    /// Older segments whose tails may not be durable yet.
    unsynced: Vec<Unsynced>,
    /// Value files that recent records refer to and that may not be durable yet.
    unsynced_values: Vec<Unsynced>,
    folder: Arc<File>,
    next_sequence: u64,
    /// A reusable buffer for encoding records.
    record: Vec<u8>,
}

/// The record buffer is freed if a commit grows it beyond this size. The group commits of a busy node are smaller, so
/// they reuse the buffer.
const KEPT_RECORD_BYTES: usize = 2 << 20;

/// A segment or value file that needs an fsync, with its segment number.
pub(super) type Unsynced = (u64, Arc<File>);

/// An empty segment whose directory entry is already durable.
pub(super) struct PreallocatedSegment {
    pub(super) number: u64,
    path: PathBuf,
    file: File,
}

impl PreallocatedSegment {
    /// Creates a segment with the first unused number starting at `number`.
    fn make_one(folder: &Path, number: u64) -> io::Result<PreallocatedSegment> {
        Ok(PreallocatedSegment::make(folder, number, 1)?.remove(0))
    }

    /// Creates `count` segments with ascending numbers, using one fsync.
    fn make(folder: &Path, mut number: u64, count: usize) -> io::Result<Vec<PreallocatedSegment>> {
        let mut made = Vec::new();
        while made.len() < count {
            match File::options().create_new(true).write(true).open(path(folder, number)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                file => made.push(PreallocatedSegment { number, path: path(folder, number), file: file? }),
            }
            number += 1;
        }
        if count > 0 {
            checksummed_file::sync_dir(folder)?;
        }
        Ok(made)
    }
}

/// The number of spare segments. No more memtables than this can fill up during one flush.
const AHEAD: usize = FULL_TABLES_MAX;

/// Segments that are created in advance, so that rotating the log needs no fsync. Their numbers increase in the order
/// in which they are taken, whichever thread created them.
pub(super) struct PreallocatedSegments {
    folder: PathBuf,
    ready: Mutex<VecDeque<PreallocatedSegment>>,
    /// The highest segment number. Locked while segments are created.
    newest: Mutex<u64>,
}

impl PreallocatedSegments {
    pub(super) fn new(folder: PathBuf) -> PreallocatedSegments {
        PreallocatedSegments { folder, ready: Mutex::default(), newest: Mutex::new(0) }
    }

    /// Sets the number of the newest existing segment. Call it before any segment is created.
    pub(super) fn continue_after(&self, newest: u64) {
        *self.newest.lock() = newest;
    }

    /// Creates segments until [`AHEAD`] are ready.
    pub(super) fn fill(&self) {
        let mut newest = self.newest.lock();
        let missing = AHEAD.saturating_sub(self.ready.lock().len());
        // An error can be ignored, because `take` then creates a segment itself and reports any failure.
        if let Ok(made) = PreallocatedSegment::make(&self.folder, *newest + 1, missing) {
            *newest = made.last().map_or(*newest, |spare| spare.number);
            self.ready.lock().extend(made);
        }
    }

    /// Waits for the disk only if more than [`AHEAD`] segments have been taken since [`Self::fill`] last finished.
    pub(super) fn take(&self) -> io::Result<PreallocatedSegment> {
        if let Some(spare) = self.ready.lock().pop_front() {
            return Ok(spare);
        }
        let mut newest = self.newest.lock();
        // Another thread may have created segments while this one waited for the lock.
        if let Some(spare) = self.ready.lock().pop_front() {
            return Ok(spare);
        }
        let spare = PreallocatedSegment::make_one(&self.folder, *newest + 1)?;
        *newest = spare.number;
        Ok(spare)
    }
}

impl Wal {
    /// Continues the replayed log in a new segment.
    pub(super) fn open(folder: &Path, number: u64, next_sequence: u64, unsynced: Vec<Unsynced>) -> io::Result<Wal> {
        let PreallocatedSegment { number, path, file } = PreallocatedSegment::make_one(folder, number)?;
        Ok(Wal {
            number,
            handles: open_handles(&path),
            file: begun(file, next_sequence)?,
            extent: Extent { written: HEADER_BYTES as u64, ..Extent::default() },
            bytes: HEADER_BYTES as u64,
            unsynced,
            unsynced_values: Vec::new(),
            folder: Arc::new(File::open(folder)?),
            next_sequence,
            record: Vec::new(),
        })
    }

    /// Makes the log discard all further writes and fail every fsync.
    #[cfg(test)]
    pub(super) fn forget(&mut self) {
        self.file = Arc::new(File::options().write(true).open("/dev/null").expect("it is there"));
        self.handles.clear();
    }

    /// The number of the newest segment.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// The size of the newest segment, including its blobs and the values of its diffs.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Counts blobs towards this segment's size, because a replay reads them too.
    pub(super) fn count_blobs(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    /// The number the next record gets.
    pub(super) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// Skips and returns a sequence number, because a record whose write failed may be on disk anyway.
    pub(super) fn skip(&mut self) -> u64 {
        self.next_sequence += 1;
        self.next_sequence - 1
    }

    /// Appends the writes as one record. Returns its size, including any value files.
    pub(super) fn append(&mut self, writes: &[Write], values: &ValueFiles, base: DiffBase<'_>) -> io::Result<u64> {
        self.record.clear();
        let (mut files, mut bytes_elsewhere) = (Vec::new(), 0);
        let mut elsewhere = |write: &Write| {
            let (value_ref, file) = values.claim(write, self.number)?;
            files.push((self.number, file));
            bytes_elsewhere += write.keyed.bytes();
            Some(value_ref)
        };
        let apart = wal_record::encode(self.next_sequence, writes, &mut self.record, &mut elsewhere, base);
        self.unsynced_values.append(&mut files);
        let (mut file, mut from) = (&*self.file, 0);
        for (place, value) in &apart {
            file.write_all(&self.record[from..*place])?;
            file.write_all(value)?;
            from = *place;
        }
        file.write_all(&self.record[from..])?;
        let written = self.record.len() + apart.iter().map(|(_, value)| value.len()).sum::<usize>();
        self.extend(written as u64);
        let bytes = written + bytes_elsewhere;
        // A replay rebuilds the whole value from each diff, so its time depends on that size.
        self.bytes += bytes.max(writes.iter().map(|write| write.keyed.bytes()).sum()) as u64;
        self.next_sequence += 1;
        if self.record.capacity() > KEPT_RECORD_BYTES {
            self.record = Vec::new();
        }
        Ok(bytes as u64)
    }

    /// Records that a record was appended, and adds zeros after it if the last ones are used up.
    fn extend(&mut self, bytes: u64) {
        let extent = &mut self.extent;
        extent.written += bytes;
        let is_worthwhile =
            extent.small_fsyncs >= SMALL_FSYNCS_MIN && extent.written - extent.synced < SMALL_FSYNC_BYTES;
        if extent.written >= extent.filled && is_worthwhile {
            // The zeros only save time. If the disk has no room for them, it may still have room for records.
            let _ = self.file.write_all_at(&ZEROS, extent.written);
            extent.filled = extent.written + ZEROS.len() as u64;
        }
    }

    /// Records that an fsync of everything that is written is about to start.
    pub(super) fn begin_fsync(&mut self) {
        let extent = &mut self.extent;
        let is_small = extent.written - extent.synced < SMALL_FSYNC_BYTES;
        extent.small_fsyncs = if is_small { extent.small_fsyncs.saturating_add(1) } else { 0 };
        extent.synced = extent.written;
    }

    /// A handle of the newest segment that no other fsync is using. Returns `None` if other files need an fsync too.
    pub(super) fn own_handle(&self) -> Option<Arc<File>> {
        let is_enough = self.unsynced.is_empty() && self.unsynced_values.is_empty();
        self.handles.iter().find(|handle| is_enough && Arc::strong_count(handle) == 1).cloned()
    }

    /// Returns the files that need an fsync: the value files first, then the segments from oldest to newest.
    pub(super) fn unsynced(&self) -> Vec<Unsynced> {
        let numbered = |file: &Arc<File>| (self.number, file.clone());
        // The directory entries of the value files need an fsync too.
        let folder = Some(&self.folder).filter(|_| !self.unsynced_values.is_empty()).map(numbered);
        let before = self.unsynced_values.iter().cloned().chain(folder).chain(self.unsynced.iter().cloned());
        before.chain([numbered(&self.file)]).collect()
    }

    /// Records that the files from an earlier call of [`Wal::unsynced`] have been fsynced.
    pub(super) fn synced(&mut self, segments: &[Unsynced]) {
        // The newest of these segments may have grown since then, but older ones never change.
        let newest = segments.last().map_or(0, |(number, _)| *number);
        self.unsynced.retain(|(number, _)| *number >= newest);
        let is_synced = |value: &Arc<File>| segments.iter().any(|(_, file)| Arc::ptr_eq(file, value));
        self.unsynced_values.retain(|(_, value)| !is_synced(value));
    }

    /// Records that the whole log is durable. Returns the files that can now be closed.
    pub(super) fn all_synced(&mut self) -> Vec<Unsynced> {
        self.unsynced.drain(..).chain(self.unsynced_values.drain(..)).collect()
    }

    /// Starts a new segment. Returns the files before `needed_from`, which no longer need an fsync. The caller closes
    /// them, because closing the last handle of a deleted file blocks on the disk.
    pub(super) fn rotate(&mut self, spare: PreallocatedSegment, needed_from: u64) -> io::Result<Vec<Unsynced>> {
        let PreallocatedSegment { number, path, file } = spare;
        let handles = open_handles(&path);
        let file = begun(file, self.next_sequence)?;
        let is_needless = |(number, _): &mut Unsynced| *number < needed_from;
        let values = self.unsynced_values.extract_if(.., is_needless);
        let dropped = self.unsynced.extract_if(.., is_needless).chain(values).collect();
        self.unsynced.push((self.number, std::mem::replace(&mut self.file, file)));
        (self.number, self.bytes, self.handles) = (number, HEADER_BYTES as u64, handles);
        self.extent = Extent { written: HEADER_BYTES as u64, ..Extent::default() };
        Ok(dropped)
    }
}

/// Fsyncs segments from oldest to newest, so that a crash leaves no gap.
pub(super) fn sync(segments: &[Unsynced]) -> io::Result<()> {
    segments.iter().try_for_each(|(_, file)| file.sync_data())
}

/// Marks all records up to `last` as superseded.
pub(super) fn outdate(folder: &Path, last: u64) -> io::Result<()> {
    checksummed_file::write(folder, OUTDATED, &last.to_be_bytes()).map_err(io::Error::other)
}

/// Returns the sequence number of the last superseded record.
pub(super) fn outdated(folder: &Path) -> Result<u64, FileError> {
    match checksummed_file::read(folder, OUTDATED) {
        Ok(body) => Ok(body.and_then(|body| body.try_into().ok()).map_or(0, u64::from_be_bytes)),
        // If the number still matters, the log will have a gap, which the check of the commit id detects.
        Err(error @ FileError::Damaged { .. }) => {
            tracing::error!(%error, "the file that records which part of the log was rewritten is damaged; this node \
                may lose writes, but their replicas on other nodes are not affected; check this disk");
            Ok(0)
        }
        Err(error) => Err(error),
    }
}

/// Opens the handles for concurrent fsyncs. If the process is short of descriptors, fewer fsyncs overlap.
fn open_handles(path: &Path) -> Vec<Arc<File>> {
    (0..FSYNCS_MAX).filter_map(|_| File::options().write(true).open(path).ok()).map(Arc::new).collect()
}

/// Writes a segment's header.
fn begun(mut file: File, first_sequence: u64) -> io::Result<Arc<File>> {
    let mut header = [0; HEADER_BYTES];
    header[..7].copy_from_slice(&MAGIC);
    header[7] = FORMAT;
    header[8..16].copy_from_slice(&first_sequence.to_be_bytes());
    let crc = crc32fast::hash(&header[..16]);
    header[16..].copy_from_slice(&crc.to_be_bytes());
    file.write_all(&header)?;
    Ok(Arc::new(file))
}

pub(super) fn path(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("{number:020}.log"))
}

/// Deletes segments that are no longer needed, oldest first.
pub(super) fn delete(folder: &Path, numbers: &[u64]) -> io::Result<()> {
    numbers.iter().try_for_each(|number| std::fs::remove_file(path(folder, *number)))
}

/// Opens an existing segment for an fsync.
pub(super) fn reopened(folder: &Path, number: u64) -> io::Result<Unsynced> {
    let file = File::options().write(true).open(path(folder, number))?;
    Ok((number, Arc::new(file)))
}

#[cfg(test)]
mod tests {
    use super::super::wal_record::BLOB_REF_BYTES;
    use super::super::wal_replay::{self, Found, Replayed, Segment, numbers};
    use super::*;
    use crate::storage::engine::Keyspace;
    use bytes::Bytes;

    fn write(number: u64) -> Write {
        let value = number.is_multiple_of(3).then(|| Bytes::from(vec![number as u8; 40]));
        Write::new(Keyspace::Objects, format!("key {number}"), value)
    }

    fn append(log: &mut Wal) {
        let sequence = log.next_sequence();
        log.append(&[write(sequence), write(sequence + 1000)], &ValueFiles::new(PathBuf::new()), &|_| None).unwrap();
    }

    fn encode(sequence: u64, writes: &[Write]) -> Bytes {
        let mut bytes = Vec::new();
        let apart = wal_record::encode(sequence, writes, &mut bytes, &mut |_| None, &|_| None);
        assert!(apart.is_empty());
        bytes.into()
    }

    struct All {
        /// The replayed segments, each with the writes of its records.
        segments: Vec<(Segment, Vec<Vec<Write>>)>,
        next_sequence: u64,
        next_number: u64,
    }

    fn replay(folder: &Path, flushed: u64) -> Result<All, FileError> {
        let (mut segments, mut commits) = (Vec::new(), Vec::new());
        let Replayed { next_sequence, next_number } =
            wal_replay::replay(folder, flushed, &|_| Ok(true), &|_| None, &mut Default::default(), &mut |found| {
                match found {
                    Found::Commit(writes) => commits.push(writes),
                    Found::Segment(segment) => segments.push((segment, std::mem::take(&mut commits))),
                }
                Ok(())
            })?;
        Ok(All { segments, next_sequence, next_number })
    }

    fn rotate(folder: &Path, log: &mut Wal, needed_from: u64) {
        log.rotate(PreallocatedSegment::make_one(folder, log.number + 1).unwrap(), needed_from).unwrap();
    }

    /// Writes a log with the given number of records in each segment.
    fn logged(folder: &Path, records: &[usize]) -> Wal {
        let found = replay(folder, 0).unwrap();
        let mut log = Wal::open(folder, found.next_number, found.next_sequence, Vec::new()).unwrap();
        for (at, records) in records.iter().enumerate() {
            if at > 0 {
                rotate(folder, &mut log, 0);
            }
            (0..*records).for_each(|_| append(&mut log));
        }
        sync(&log.unsynced()).unwrap();
        log.all_synced();
        log
    }

    /// Checks the contents of the replayed records, and returns their sequence numbers.
    fn sequences(found: &All, flushed: u64) -> Vec<u64> {
        let commits: Vec<_> = found.segments.iter().flat_map(|(_, commits)| commits).collect();
        let sequences: Vec<u64> = (flushed + 1..).take(commits.len()).collect();
        for (commit, sequence) in commits.iter().zip(&sequences) {
            assert_eq!(**commit, [write(*sequence), write(sequence + 1000)]);
        }
        assert_eq!(found.next_sequence, flushed + 1 + sequences.len() as u64);
        sequences
    }

    #[test]
    fn replay_returns_only_unflushed_records() {
        let folder = tempfile::tempdir().unwrap();
        drop(logged(folder.path(), &[3, 0, 4]));
        let found = replay(folder.path(), 0).unwrap();
        assert_eq!((sequences(&found, 0).len(), found.next_number), (7, 4));
        let found = replay(folder.path(), 5).unwrap();
        assert_eq!(sequences(&found, 5), [6, 7]);
        delete(folder.path(), &[1, 2]).unwrap();
        assert_eq!(sequences(&replay(folder.path(), 3).unwrap(), 3), [4, 5, 6, 7]);
    }

    #[test]
    fn a_record_with_large_and_small_values_is_replayed_intact() {
        let folder = tempfile::tempdir().unwrap();
        let mut log = logged(folder.path(), &[0]);
        let large = |byte: u8, bytes: usize| Write::put(Keyspace::Objects, "large", vec![byte; bytes]);
        let writes = [
            write(3),
            large(1, BLOB_REF_BYTES),
            large(2, BLOB_REF_BYTES - 1),
            large(3, 3 * BLOB_REF_BYTES),
            write(6),
            large(4, BLOB_REF_BYTES),
        ];
        let bytes = log.append(&writes, &ValueFiles::new(PathBuf::new()), &|_| None).unwrap();
        assert_eq!(log.bytes(), HEADER_BYTES as u64 + bytes);
        assert_eq!(std::fs::metadata(path(folder.path(), log.number())).unwrap().len(), log.bytes());
        assert_eq!(replay(folder.path(), 0).unwrap().segments[0].1, [writes]);
    }

    #[test]
    fn segments_stay_unsynced_until_they_are_synced_or_not_needed() {
        let folder = tempfile::tempdir().unwrap();
        let numbers = |log: &Wal| log.unsynced().iter().map(|(number, _)| *number).collect::<Vec<_>>();
        let mut log = logged(folder.path(), &[1]);
        assert_eq!(numbers(&log), [1]);
        rotate(folder.path(), &mut log, 0);
        let taken = log.unsynced();
        append(&mut log);
        rotate(folder.path(), &mut log, 0);
        log.synced(&taken);
        assert_eq!(numbers(&log), [2, 3], "segment 2 grew after it was listed for the fsync");
        rotate(folder.path(), &mut log, 3);
        assert_eq!(numbers(&log), [3, 4]);
        log.all_synced();
        assert_eq!(numbers(&log), [4]);
    }

    #[test]
    fn the_log_continues_after_a_torn_tail() {
        let folder = tempfile::tempdir().unwrap();
        let log = logged(folder.path(), &[3]);
        log.file.set_len(log.bytes() - 5).unwrap();
        drop(log);
        let mut log = logged(folder.path(), &[2]);
        assert_eq!((log.number(), log.next_sequence()), (2, 5));
        append(&mut log);
        assert_eq!(sequences(&replay(folder.path(), 0).unwrap(), 0), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn small_fsyncs_write_into_zeros_and_a_hole_in_the_tail_ends_the_log() {
        let folder = tempfile::tempdir().unwrap();
        let mut log = logged(folder.path(), &[0]);
        let length = || std::fs::metadata(path(folder.path(), 1)).unwrap().len();
        let append_and_sync = |log: &mut Wal| {
            append(log);
            log.begin_fsync();
        };
        (0..=SMALL_FSYNCS_MIN).for_each(|_| append_and_sync(&mut log));
        let filled = length();
        append_and_sync(&mut log);
        assert!(length() == filled && filled > log.bytes(), "the record did not extend the file");
        let (intact, hole) = (log.next_sequence() - 1, log.bytes());
        (0..3).for_each(|_| append(&mut log));
        assert_eq!(sequences(&replay(folder.path(), 0).unwrap(), 0).len() as u64, intact + 3);

        log.file.write_all_at(&[0; 30], hole).unwrap();
        drop(logged(folder.path(), &[1]));
        assert_eq!(sequences(&replay(folder.path(), 0).unwrap(), 0).len() as u64, intact + 1);
    }

    #[test]
    fn concurrent_fsyncs_never_share_a_handle() {
        let folder = tempfile::tempdir().unwrap();
        let mut log = logged(folder.path(), &[1]);
        let taken: Vec<_> = std::iter::from_fn(|| log.own_handle()).take(FSYNCS_MAX + 1).collect();
        assert_eq!(taken.len(), FSYNCS_MAX);
        rotate(folder.path(), &mut log, 0);
        assert!(log.own_handle().is_none(), "the previous segment needs an fsync too");
    }

    #[test]
    fn records_after_a_gap_are_discarded_and_the_log_resumes_there() {
        let folder = tempfile::tempdir().unwrap();
        let log = logged(folder.path(), &[4, 4, 4]);
        drop(log);
        let second = File::options().write(true).open(path(folder.path(), 2)).unwrap();
        second.write_all_at(&[0; 10], 20 + 150).unwrap();
        let found = replay(folder.path(), 0).unwrap();
        let kept = sequences(&found, 0);
        assert!((4..8).contains(&kept.len()), "{kept:?}");
        assert_eq!(found.next_number, 4);
        let log = logged(folder.path(), &[3]);
        assert_eq!(log.next_sequence(), kept.len() as u64 + 4);
        assert_eq!(sequences(&replay(folder.path(), 0).unwrap(), 0).len(), kept.len() + 3);

        let folder = tempfile::tempdir().unwrap();
        drop(logged(folder.path(), &[4, 4]));
        let first = File::options().write(true).open(path(folder.path(), 1)).unwrap();
        first.write_all_at(&[0; 40], 0).unwrap();
        assert!(sequences(&replay(folder.path(), 0).unwrap(), 0).is_empty());
        assert!(numbers(folder.path()).unwrap().is_empty());
    }

    #[test]
    fn replay_stops_at_the_record_with_a_flipped_bit() {
        let folder = tempfile::tempdir().unwrap();
        let log = logged(folder.path(), &[3]);
        let record = encode(1, &[write(1), write(1001)]).len();
        let sound = std::fs::read(path(folder.path(), 1)).unwrap();
        for at in HEADER_BYTES + record..log.bytes() as usize {
            let mut damaged = sound.clone();
            damaged[at] ^= 0x10;
            std::fs::write(path(folder.path(), 1), damaged).unwrap();
            let second = at < HEADER_BYTES + record + encode(2, &[write(2), write(1002)]).len();
            let wanted = if second { &[1][..] } else { &[1, 2] };
            assert_eq!(sequences(&replay(folder.path(), 0).unwrap(), 0), wanted, "byte {at}");
        }
    }

    #[test]
    fn a_segment_of_a_later_release_is_refused_and_kept() {
        let folder = tempfile::tempdir().unwrap();
        drop(logged(folder.path(), &[3]));
        let mut segment = std::fs::read(path(folder.path(), 1)).unwrap();
        segment[7] = FORMAT + 1;
        let crc = crc32fast::hash(&segment[..16]);
        segment[16..HEADER_BYTES].copy_from_slice(&crc.to_be_bytes());
        std::fs::write(path(folder.path(), 1), segment).unwrap();
        assert!(matches!(replay(folder.path(), 0), Err(FileError::Newer { .. })));
        assert_eq!(numbers(folder.path()).unwrap(), [1]);
    }

    #[test]
    fn rotation_never_reuses_a_segment_number() {
        let folder = tempfile::tempdir().unwrap();
        let mut log = logged(folder.path(), &[1]);
        log.rotate(PreallocatedSegment::make_one(folder.path(), 2).unwrap(), 0).unwrap();
        append(&mut log);
        log.rotate(PreallocatedSegment::make_one(folder.path(), 2).unwrap(), 0).unwrap();
        assert_eq!(log.number(), 3, "segment 2 already exists");
        append(&mut log);
        let found = replay(folder.path(), 0).unwrap();
        assert_eq!((sequences(&found, 0).len(), found.next_number), (3, 4));
    }

    #[test]
    fn segment_numbers_increase_with_or_without_preallocation() {
        let folder = tempfile::tempdir().unwrap();
        let preallocated = PreallocatedSegments::new(folder.path().to_owned());
        preallocated.continue_after(7);
        let take = |count: usize| (0..count).map(|_| preallocated.take().unwrap().number).collect::<Vec<_>>();
        assert_eq!(take(2), [8, 9]);
        preallocated.fill();
        preallocated.fill();
        assert_eq!(take(AHEAD + 1), (10..).take(AHEAD + 1).collect::<Vec<_>>());
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), AHEAD + 3);
        std::fs::remove_dir_all(folder.path()).unwrap();
        assert!(preallocated.take().is_err());
    }
}
