//! Replays the write-ahead log at startup: yields its commits in order, up to the first one that is damaged or missing.
//!
//! # Contract
//! - [`replay`] yields records without gaps. It stops at the first damaged or missing record, unless the log continues
//!   with the very next sequence number (a torn tail that a later incarnation appended to). Everything after a gap is
//!   deleted, so that a later incarnation cannot mistake it for its own records.
//! - A damaged record that was fsynced does not end the log if its keys can be [recovered](Salvager::salvage). Neither
//!   does a damaged segment header, or a damaged blob that an fsynced record refers to.
//! - An I/O error is neither damage nor a gap: [`replay`] fails, and deletes nothing because of it.

use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::value_files::{self, ValueRef};
use super::wal::{FORMAT, HEADER_BYTES, MAGIC, Unsynced, path, reopened};
use super::wal_record::{self, RECORD_HEAD_BYTES};
use crate::domain::key::{Slots, StorageKey, Token};
use crate::storage::damage::{HINTS_LOST_KEY, LogDamage, slot_of};
use crate::storage::damage_log;
use crate::storage::data_dir::checksummed_file::{At, FileError};
use crate::storage::data_dir::commit_id::{COMMIT_ID_KEY, CommitId};
use crate::storage::data_dir::directories::numbered_files;
use crate::storage::engine::{Keyspace, Write};
use crate::storage::uncached_file::evict_from_page_cache;

/// The number of bytes read from a segment at a time.
const PIECE_BYTES: usize = 1 << 20;

/// An event of the replay.
pub(super) enum Found {
    /// The writes of a record. Records that are already flushed are skipped.
    Commit(Vec<Write>),
    /// The end of the segment that contained the preceding commits.
    Segment(Segment),
}

pub(super) struct Segment {
    pub number: u64,
    /// The size of its intact part, including value files.
    pub bytes: u64,
    /// The numbers of the value files that its records refer to.
    pub values: Vec<u64>,
    /// A handle for an fsync, because the process that wrote the segment may have crashed before it fsynced it.
    pub reopened: Unsynced,
}

/// The position at which the log continues after a replay.
pub(super) struct Replayed {
    /// The number of the next record.
    pub next_sequence: u64,
    pub next_number: u64,
}

/// Replays the records after `flushed`, oldest first. `whole` checks that a write's blobs are intact, and `base`
/// returns a key's last replayed value. The module documentation says where the replay stops and what it deletes.
pub(super) fn replay(
    folder: &Path,
    flushed: u64,
    whole: &dyn Fn(&Write) -> Result<bool, FileError>,
    base: &dyn Fn(&[u8]) -> Option<Bytes>,
    salvager: &mut Salvager,
    take: &mut dyn FnMut(Found) -> Result<(), FileError>,
) -> Result<Replayed, FileError> {
    let numbers = numbers(folder).at(folder)?;
    let remove = |number: u64| std::fs::remove_file(path(folder, number)).at(&path(folder, number));
    let mut found = Replayed { next_sequence: flushed + 1, next_number: numbers.last().map_or(1, |number| number + 1) };
    let mut numbers = numbers.into_iter();
    while let Some(number) = numbers.next() {
        let mut records = Records::open(&path(folder, number))?;
        let Some(first) = records.first_sequence()? else {
            // The segment was preallocated but never used, or its first page was lost. If the page was lost, the next
            // segment reveals the gap.
            remove(number)?;
            continue;
        };
        if first > found.next_sequence {
            tracing::error!(
                segment = number,
                first,
                wanted = found.next_sequence,
                "the log has a gap; this node drops the records after it and restores the data from other replicas; \
                 check this disk"
            );
            remove(number)?;
            break;
        }
        if records.has_damaged_header {
            damage_log::record(&records.path, "its header is unreadable, but its records are intact");
            salvager.has_found_damage = true;
        }
        let mut checks = Checks { folder, later: numbers.as_slice(), whole, base, salvager, value_bytes: 0 };
        let (bytes, values) = read(&mut records, first, &mut found.next_sequence, &mut checks, take)?;
        let bytes = bytes + checks.value_bytes;
        let reopened = reopened(folder, number).at(&records.path)?;
        take(Found::Segment(Segment { number, bytes, values, reopened }))?;
    }
    for number in numbers {
        remove(number)?;
    }
    Ok(found)
}

/// The sequence number at which the log in `folder` begins; `None` if it has no usable segment.
pub(super) fn oldest_sequence(folder: &Path) -> Result<Option<u64>, FileError> {
    first_sequence_of(folder, &numbers(folder).at(folder)?)
}

/// The sequence number at which the first usable one of these segments begins.
fn first_sequence_of(folder: &Path, segments: &[u64]) -> Result<Option<u64>, FileError> {
    let mut firsts = segments.iter().map(|number| Records::open(&path(folder, *number))?.first_sequence());
    firsts.find_map(Result::transpose).transpose()
}

/// Whether the disk has all `wanted` records intact. Changes nothing, and adds the bytes that it reads to `bytes`.
pub(super) fn is_intact(folder: &Path, wanted: Range<u64>, bytes: &mut u64) -> Result<bool, FileError> {
    let mut next = wanted.start;
    for number in numbers(folder).at(folder)? {
        let mut records = Records::open(&path(folder, number))?;
        evict_from_page_cache(&records.file);
        let Some(mut sequence) = records.first_sequence()? else { continue };
        if sequence > next || records.has_damaged_header {
            break;
        }
        while let Some(record) = records.next(sequence)? {
            *bytes += record.len() as u64;
            sequence += 1;
        }
        next = next.max(sequence);
    }
    Ok(next >= wanted.end)
}

/// Lists the segment numbers in a directory, in ascending order.
pub(super) fn numbers(folder: &Path) -> io::Result<Vec<u64>> {
    numbered_files(folder, ".log")
}

/// The format and the first sequence number of a segment whose header is intact.
fn header(segment: &[u8]) -> Option<(u8, u64)> {
    let (header, _) = segment.split_first_chunk::<HEADER_BYTES>()?;
    let crc = u32::from_be_bytes([header[16], header[17], header[18], header[19]]);
    let sound = header[..7] == MAGIC && crc == crc32fast::hash(&header[..16]);
    sound.then(|| (header[7], u64::from_be_bytes(header[8..16].try_into().unwrap_or_default())))
}

/// The checks that decide whether a record is replayed.
struct Checks<'a> {
    folder: &'a Path,
    /// The segments after the one that is being read.
    later: &'a [u64],
    whole: &'a dyn Fn(&Write) -> Result<bool, FileError>,
    base: &'a dyn Fn(&[u8]) -> Option<Bytes>,
    salvager: &'a mut Salvager,
    /// The size of the value files that the segment's records have referred to.
    value_bytes: u64,
}

impl Checks<'_> {
    /// Whether the record with this number was fsynced in this segment. If a later segment has that number, an earlier
    /// start found this record torn and continued without it.
    fn was_synced(&self, sequence: u64) -> Result<bool, FileError> {
        let is_synced = self.salvager.replayed < self.salvager.synced.number;
        Ok(is_synced && first_sequence_of(self.folder, self.later)?.is_none_or(|first| first > sequence))
    }
}

/// Replays a segment until a record is damaged or out of sequence, advancing `next_sequence`. Returns the length of the
/// intact part and the numbers of the replayed value files.
fn read(
    records: &mut Records,
    first: u64,
    next_sequence: &mut u64,
    checks: &mut Checks<'_>,
    take: &mut dyn FnMut(Found) -> Result<(), FileError>,
) -> Result<(u64, Vec<u64>), FileError> {
    let (mut at, mut sequence, mut values) = (HEADER_BYTES as u64, first, Vec::new());
    while !records.is_at_end() {
        let (bytes, writes) = match records.next(sequence)? {
            // Do not decode a flushed record, because its values may have been deleted.
            Some(record) if sequence != *next_sequence => (record.len(), None),
            Some(record) => {
                let bytes = record.len();
                let Some((writes, numbers)) = writes_of(record, checks)? else { break };
                if !has_blobs(&writes, sequence, &records.path, checks)? {
                    break;
                }
                values.extend(numbers);
                (bytes, Some(writes))
            }
            None => {
                if sequence != *next_sequence || !checks.was_synced(sequence)? || records.is_blank()? {
                    break;
                }
                let record = records.skip_damaged(sequence)?;
                let salvaged = record.and_then(|record| Some((record.len(), checks.salvager.salvage(&record)?)));
                let Some((bytes, writes)) = salvaged else {
                    damage_log::record(&records.path, "the log ends at a record whose keys are unreadable");
                    checks.salvager.has_cut_log = true;
                    break;
                };
                damage_log::record(&records.path, "dropping the keys of one log record");
                checks.salvager.has_found_damage = true;
                (bytes, Some(writes))
            }
        };
        at += bytes as u64;
        if let Some(writes) = writes {
            *next_sequence += 1;
            checks.salvager.replayed(&writes);
            take(Found::Commit(writes))?;
        }
        sequence += 1;
    }
    Ok((at, values))
}

/// The writes of a record and the numbers of its value files; `None` if one of those files is missing or damaged.
fn writes_of(record: &[u8], checks: &mut Checks<'_>) -> Result<Option<Writes>, FileError> {
    let mut failure = None;
    let mut read = |value_ref: ValueRef, bytes: usize| {
        checks.value_bytes += bytes as u64;
        value_files::read(checks.folder, value_ref, bytes).unwrap_or_else(|error| {
            failure = Some(error);
            None
        })
    };
    let mut expand = |key: &[u8], diff: &[u8]| {
        let value = (checks.base)(key).and_then(|old| wal_record::apply_diff(&old, diff));
        if value.is_none() {
            checks.salvager.lose(key);
        }
        value
    };
    let writes = wal_record::writes(record, &mut read, &mut expand);
    failure.map_or(Ok(writes), Err)
}

/// Whether the blobs of a record reached the disk. The blobs of an fsynced record always did, so a missing or corrupted
/// one counts as damage to that key and does not end the replay.
fn has_blobs(writes: &[Write], sequence: u64, segment: &Path, checks: &mut Checks<'_>) -> Result<bool, FileError> {
    for write in writes {
        if !(checks.whole)(write)? {
            if !checks.was_synced(sequence)? {
                return Ok(false);
            }
            damage_log::record(segment, "a blob that it refers to failed its checksum, so that key is checked");
            checks.salvager.damage.suspects.push(Bytes::copy_from_slice(write.key()));
        }
    }
    Ok(true)
}

/// The writes of a record, and the numbers of the value files that they refer to.
type Writes = (Vec<Write>, Vec<u64>);

/// Reads a segment in chunks. Faulting in fresh memory for the whole file would take longer than reading it.
struct Records {
    path: PathBuf,
    file: File,
    /// Bytes of the file that are not read yet.
    left: u64,
    /// The buffered bytes. `next` is the offset of the next record in them.
    piece: Vec<u8>,
    next: usize,
    has_damaged_header: bool,
}

impl Records {
    fn open(path: &Path) -> Result<Records, FileError> {
        let file = File::open(path).at(path)?;
        let left = file.metadata().at(path)?.len();
        Ok(Records { path: path.into(), left, file, piece: Vec::new(), next: 0, has_damaged_header: false })
    }

    /// Returns the unread buffer after filling it to at least `bytes`, or to the end of the file.
    fn ahead(&mut self, bytes: usize) -> Result<&[u8], FileError> {
        let held = self.piece.len() - self.next;
        if held < bytes && self.left > 0 {
            self.piece.drain(..self.next);
            self.next = 0;
            let more = self.left.min(PIECE_BYTES.max(bytes - held) as u64);
            self.piece.resize(held + more as usize, 0);
            self.file.read_exact(&mut self.piece[held..]).at(&self.path)?;
            self.left -= more;
        }
        Ok(&self.piece[self.next..])
    }

    /// Reads the first sequence number from the header, or else from the first record. Returns `None` if both are
    /// damaged.
    fn first_sequence(&mut self) -> Result<Option<u64>, FileError> {
        let header = header(self.ahead(HEADER_BYTES)?);
        self.next = HEADER_BYTES.min(self.piece.len());
        match header {
            Some((format, _)) if format > FORMAT => {
                Err(FileError::Newer { path: self.path.clone(), found: format.into() })
            }
            Some((_, first)) => Ok(Some(first)),
            None => {
                let Some(first) = self.peek()?.and_then(wal_record::sequence) else { return Ok(None) };
                self.has_damaged_header = true;
                Ok(Some(first))
            }
        }
    }

    fn is_at_end(&self) -> bool {
        self.left == 0 && self.next == self.piece.len()
    }

    /// Whether only zeros are left, as after the last record of a segment that was filled in advance.
    fn is_blank(&mut self) -> Result<bool, FileError> {
        let rest = self.ahead(PIECE_BYTES)?;
        Ok(rest.iter().all(|byte| *byte == 0) && self.left == 0)
    }

    /// Returns the next record without verifying it. Returns `None` if the file is shorter than the record's header
    /// claims.
    fn peek(&mut self) -> Result<Option<&[u8]>, FileError> {
        let Some(bytes) = wal_record::bytes(self.ahead(RECORD_HEAD_BYTES)?) else { return Ok(None) };
        // A damaged record can claim any length.
        if bytes as u64 > (self.piece.len() - self.next) as u64 + self.left {
            return Ok(None);
        }
        Ok(Some(&self.ahead(bytes)?[..bytes]))
    }

    /// Skips the next record, which is damaged, and returns its bytes if its length field can be trusted. The length is
    /// trusted if the segment ends after the record, or continues with the following sequence number.
    fn skip_damaged(&mut self, sequence: u64) -> Result<Option<Vec<u8>>, FileError> {
        let Some(record) = self.peek()?.map(<[u8]>::to_vec) else { return Ok(None) };
        self.next += record.len();
        let continues = self.peek()?.and_then(wal_record::sequence) == Some(sequence + 1);
        Ok((continues || self.is_blank()?).then_some(record))
    }

    /// The next record, if it is intact and has this sequence number.
    fn next(&mut self, sequence: u64) -> Result<Option<&[u8]>, FileError> {
        if self.peek()?.is_none() {
            return Ok(None);
        }
        let from = self.next;
        let record = wal_record::first(&self.piece[from..], sequence);
        self.next += record.map_or(0, <[u8]>::len);
        Ok(record)
    }
}

/// Distinguishes damage from a torn write during a replay, and collects the damage. A record that was fsynced cannot be
/// torn.
#[derive(Debug, Default)]
pub(super) struct Salvager {
    /// The last commit that is known to be fsynced.
    synced: CommitId,
    /// The number of the last commit whose id has been replayed.
    replayed: u64,
    pub damage: LogDamage,
    /// Whether a segment is damaged, in which case the memtables should be flushed soon.
    pub has_found_damage: bool,
    /// Whether the replay ended at an fsynced record, so that later commits are missing.
    pub has_cut_log: bool,
}

impl Salvager {
    /// `flushed` is the commit id in the tables.
    pub(super) fn new(synced: Option<CommitId>, flushed: Option<CommitId>) -> Salvager {
        let replayed = flushed.unwrap_or_default().number;
        Salvager { synced: synced.unwrap_or_default(), replayed, ..Salvager::default() }
    }

    /// Notes the writes of a record that is being replayed.
    fn replayed(&mut self, writes: &[Write]) {
        let id = writes.iter().rev().find(|write| write.space == Keyspace::Meta && write.key() == COMMIT_ID_KEY);
        if let Some(id) = id.and_then(Write::value).and_then(CommitId::decode) {
            self.replayed = id.number;
        }
    }

    /// Notes that a key is lost, because its diff builds on a value in a damaged record.
    fn lose(&mut self, key: &[u8]) {
        let slots = Slots { first: slot_of(key), last: slot_of(key) };
        if !self.damage.lost.contains(&slots) {
            self.damage.lost.push(slots);
        }
    }

    /// Finds out which keys a damaged record changed, so that the replay loses only their slots instead of the rest of
    /// the log. The record's checksum has failed, so no value in it is trusted. Its keys can be checked on their own,
    /// because a storage key starts with the hash of the user's key.
    ///
    /// Returns the writes to replay instead: removals of the record's objects, so that their older versions stay hidden.
    /// Returns `None` if the damage has hit the record's structure, so that its keys are unknown.
    fn salvage(&mut self, record: &[u8]) -> Option<Vec<Write>> {
        let (found, _) =
            wal_record::writes(record, &mut |_, _| None, &mut |_, _| None).filter(|(found, _)| !found.is_empty())?;
        let (mut writes, mut lost) = (vec![Write::put(Keyspace::Meta, HINTS_LOST_KEY, [])], Vec::new());
        let mut damaged_keys = 0;
        for write in found {
            let key = StorageKey::from_bytes(Bytes::copy_from_slice(write.key()));
            let tokens = key.map(|key| (key.token(), Token::of(key.user_key())));
            match (write.space, tokens) {
                // A key whose token matches its hash belongs to an object, regardless of the keyspace byte.
                (_, Some((stored, computed))) if stored == computed => {
                    writes.push(Write::remove(Keyspace::Objects, write.key()));
                    lost.push(only(stored));
                }
                // Either the stored token or the user's key is damaged. Unless both are, one of the two tokens gives the
                // right slot.
                (Keyspace::Objects, Some((stored, computed))) if damaged_keys == 0 => {
                    damaged_keys += 1;
                    lost.extend([only(stored), only(computed)]);
                }
                (Keyspace::Objects, _) => return None,
                (Keyspace::Meta, _) if write == self.synced.write() => writes.push(write),
                (Keyspace::Meta | Keyspace::Hints, _) => {}
            }
        }
        self.damage.lost.extend(lost);
        Some(writes)
    }
}

fn only(token: Token) -> Slots {
    Slots { first: token.slot(), last: token.slot() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn salvage_after_a_bit_flip_reports_every_slot_and_keeps_no_value() {
        let keys = ["first", "second"].map(|key| StorageKey::any(0, key.as_bytes()));
        let writes = keys.each_ref().map(|key| Write::put(Keyspace::Objects, key.as_bytes(), [7; 100]));
        let mut record = Vec::new();
        wal_record::encode(1, &writes, &mut record, &mut |_| None, &|_| None);
        let mut salvaged = 0;
        for bit in 0..record.len() * 8 {
            let mut damaged = record.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let mut salvager = Salvager::default();
            let Some(writes) = salvager.salvage(&damaged) else { continue };
            assert!(keys.iter().all(|key| salvager.damage.lost.contains(&only(key.token()))), "bit {bit}");
            assert!(writes.iter().all(|write| write.space != Keyspace::Objects || write.value().is_none()));
            salvaged += 1;
        }
        assert!(salvaged > record.len() * 7, "too few damaged records were salvaged: {salvaged}");
    }
}
