//! Replay of the write-ahead log after a start: its commits in order, up to the first that is damaged or missing.
//!
//! # Contract
//! - [`replay`] gives records without a gap: it ends at the first that is damaged or missing, unless what follows goes on
//!   with the very next number (a torn end that a later life has continued). What comes after a gap is deleted, so that no
//!   later life takes it for its own.
//! - An I/O error is neither damage nor a gap: [`replay`] fails, and deletes nothing because of it.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::value_files::{self, ValueRef};
use super::wal::{FORMAT, HEADER_BYTES, MAGIC, Unsynced, path, reopened};
use super::wal_record::{self, RECORD_HEAD_BYTES};
use crate::storage::data_dir::checksummed_file::{At, FileError};
use crate::storage::engine::Write;

/// So much of a segment is read back at once.
const PIECE_BYTES: usize = 1 << 20;

/// What is read back, in order.
pub(super) enum Found {
    /// The writes of a record; those of records up to the wanted one are left out.
    Commit(Vec<Write>),
    /// The end of the segment that those were in.
    Segment(Segment),
}

/// A segment that was read back.
pub(super) struct Segment {
    /// Its number.
    pub number: u64,
    /// How long its sound part is, with the values that lie elsewhere.
    pub bytes: u64,
    /// The numbers of the values that those speak of.
    pub values: Vec<u64>,
    /// To be synced: who has written it may not have come to that.
    pub reopened: Unsynced,
}

/// What is found of a log.
pub(super) struct Replayed {
    /// The number of the next record.
    pub next_sequence: u64,
    /// A number for the next segment.
    pub next_number: u64,
}

/// Reads the log of which everything up to record `flushed` is kept elsewhere, oldest first. It ends before a record with a write that is
/// not `whole`: what that speaks of is not there. See the module for what it deletes.
pub(super) fn replay(
    folder: &Path,
    flushed: u64,
    whole: &dyn Fn(&Write) -> Result<bool, FileError>,
    take: &mut dyn FnMut(Found) -> Result<(), FileError>,
) -> Result<Replayed, FileError> {
    let numbers = numbers(folder).at(folder)?;
    let remove = |number: u64| std::fs::remove_file(path(folder, number)).at(&path(folder, number));
    let mut found = Replayed { next_sequence: flushed + 1, next_number: numbers.last().map_or(1, |number| number + 1) };
    let mut numbers = numbers.into_iter();
    for number in numbers.by_ref() {
        let mut records = Records::open(&path(folder, number))?;
        let Some(first) = records.first_sequence()? else {
            // Made ahead and never used, or its first page was lost; then the next segment does not go on with the next number.
            remove(number)?;
            continue;
        };
        if first > found.next_sequence {
            tracing::error!(
                segment = number,
                first,
                wanted = found.next_sequence,
                "the log has a gap; what follows it is dropped here, and taken from other homes; check this disk"
            );
            remove(number)?;
            break;
        }
        let mut bytes_elsewhere = 0;
        let mut elsewhere = |value_ref: ValueRef, bytes: usize| {
            bytes_elsewhere += bytes as u64;
            value_files::read(folder, value_ref, bytes)
        };
        let (bytes, values) = read(&mut records, first, &mut found.next_sequence, whole, &mut elsewhere, take)?;
        let bytes = bytes + bytes_elsewhere;
        let reopened = reopened(folder, number).at(&records.path)?;
        take(Found::Segment(Segment { number, bytes, values, reopened }))?;
    }
    for number in numbers {
        remove(number)?;
    }
    Ok(found)
}

/// The numbers of the segments in a folder, rising.
pub(super) fn numbers(folder: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let name = entry?.file_name();
        let digits = name.to_str().and_then(|name| name.strip_suffix(".log"));
        numbers.extend(digits.and_then(|digits| digits.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// The format and the first sequence number of a segment whose header is sound.
fn header(segment: &[u8]) -> Option<(u8, u64)> {
    let (header, _) = segment.split_first_chunk::<HEADER_BYTES>()?;
    let crc = u32::from_be_bytes([header[16], header[17], header[18], header[19]]);
    let sound = header[..7] == MAGIC && crc == crc32fast::hash(&header[..16]);
    sound.then(|| (header[7], u64::from_be_bytes(header[8..16].try_into().unwrap_or_default())))
}

/// Reads records until one is damaged, or not the one that must follow; moves `next_sequence` on. Gives how long the sound
/// part is, and the numbers of the values that the records speak of that were wanted.
fn read(
    records: &mut Records,
    first: u64,
    next_sequence: &mut u64,
    whole: &dyn Fn(&Write) -> Result<bool, FileError>,
    elsewhere: &mut dyn FnMut(ValueRef, usize) -> Result<Option<Bytes>, FileError>,
    take: &mut dyn FnMut(Found) -> Result<(), FileError>,
) -> Result<(u64, Vec<u64>), FileError> {
    let (mut at, mut sequence, mut values) = (HEADER_BYTES as u64, first, Vec::new());
    while let Some(record) = records.next(sequence)? {
        at += record.len() as u64;
        // Of others the values may be gone already.
        if sequence == *next_sequence {
            let Some((writes, numbers)) = complete_writes(record, whole, elsewhere)? else {
                at -= record.len() as u64;
                break;
            };
            values.extend(numbers);
            *next_sequence += 1;
            take(Found::Commit(writes))?;
        }
        sequence += 1;
    }
    Ok((at, values))
}

/// The writes of a record and the numbers of its value files; `None` if one of its values is missing or damaged.
fn complete_writes(
    record: &[u8],
    whole: &dyn Fn(&Write) -> Result<bool, FileError>,
    elsewhere: &mut dyn FnMut(ValueRef, usize) -> Result<Option<Bytes>, FileError>,
) -> Result<Option<Writes>, FileError> {
    let mut failure = None;
    let mut read = |value_ref, bytes| {
        elsewhere(value_ref, bytes).unwrap_or_else(|error| {
            failure = Some(error);
            None
        })
    };
    let Some((writes, numbers)) = wal_record::writes(record, &mut read) else { return failure.map_or(Ok(None), Err) };
    for write in &writes {
        if !whole(write)? {
            return Ok(None);
        }
    }
    Ok(Some((writes, numbers)))
}

/// The writes of a record, and the numbers of the value files that they refer to.
type Writes = (Vec<Write>, Vec<u64>);

/// A segment that is read a piece at a time. As a whole it would need as much memory that was never touched before, which takes
/// longer than reading it.
struct Records {
    path: PathBuf,
    file: File,
    /// Bytes of the file that are not read yet.
    left: u64,
    /// What is read, and where in it the next record begins.
    piece: Vec<u8>,
    next: usize,
}

impl Records {
    fn open(path: &Path) -> Result<Records, FileError> {
        let file = File::open(path).at(path)?;
        Ok(Records { path: path.into(), left: file.metadata().at(path)?.len(), file, piece: Vec::new(), next: 0 })
    }

    /// What comes next: at least so many bytes, if there are.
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

    /// From the segment's header; `None` if it has none that is sound.
    fn first_sequence(&mut self) -> Result<Option<u64>, FileError> {
        let header = header(self.ahead(HEADER_BYTES)?);
        self.next = HEADER_BYTES.min(self.piece.len());
        match header {
            Some((format, _)) if format > FORMAT => {
                Err(FileError::Newer { path: self.path.clone(), found: format.into() })
            }
            header => Ok(header.map(|(_, first)| first)),
        }
    }

    /// The next record, if it is sound and has this number.
    fn next(&mut self, sequence: u64) -> Result<Option<&[u8]>, FileError> {
        let Some(bytes) = wal_record::bytes(self.ahead(RECORD_HEAD_BYTES)?) else { return Ok(None) };
        // Of a damaged one the length may be anything.
        if bytes as u64 > (self.piece.len() - self.next) as u64 + self.left {
            return Ok(None);
        }
        self.ahead(bytes)?;
        let from = self.next;
        let record = wal_record::first(&self.piece[from..], sequence);
        self.next += record.map_or(0, <[u8]>::len);
        Ok(record)
    }
}
