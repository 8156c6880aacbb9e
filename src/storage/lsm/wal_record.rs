//! Encodes and decodes a record of the write-ahead log, which holds one commit. This module does no I/O.
//!
//! # On disk
//! Integers are big-endian. A record is:
//!
//! ```text
//! bytes  field
//! 4      length of the writes, in bytes
//! 4      CRC32 of everything after this field
//! 8      sequence number: one more than the previous record's, across segments
//! …      the writes of one commit
//! ```
//!
//! Each write is:
//!
//! ```text
//! bytes  field
//! 1      the keyspace's index, plus 128 if the value is in a value file, or 64 if it is a diff (since format 3)
//! 2      length of the key
//! 4      length of the value; 2³² − 1 means that the key is removed
//! …      the key
//! …      the value; or the number of its value file (8 bytes) and the value's CRC32
//! ```
//!
//! A diff consists of the new value's xxh3_64, followed by a [`diff`] from the key's previous value. That value is
//! always in an earlier record of the same segment, so a replay does not depend on what has been flushed.
//!
//! # Contract
//! A record is invalid if its lengths or checksum do not match, or if it refers to a missing [value
//! file](super::value_files).

use bytes::{BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use super::value_files::ValueRef;
use crate::storage::engine::{Keyspace, Write};
use crate::storage::key_value::KeyValue;
use crate::util::codec::diff;

/// The size of a record's header.
pub(super) const RECORD_HEAD_BYTES: usize = 16;
const WRITE_HEAD_BYTES: usize = 7;
const NO_VALUE: u32 = u32::MAX;
const ELSEWHERE: u8 = 0x80;
const DIFF: u8 = 0x40;
const VALUE_REF_BYTES: usize = 12;

/// A value of at least this size is written directly instead of being copied into the record buffer.
pub(super) const BLOB_REF_BYTES: usize = 64 << 10;

/// The offset at which the checksummed bytes start.
const CRC_FROM: usize = 8;

/// Returns the previous value of a write's key, if the write may be logged as a diff against it.
pub(super) type DiffBase<'a> = &'a dyn Fn(&Write) -> Option<Bytes>;

/// Turns a key and its logged diff into a value. `None` removes the key.
pub(super) type Expand<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Option<Vec<u8>>;

/// Encodes writes into the empty buffer `record`, leaving out large values. Those that have no value file are returned
/// with their offsets, for the caller to write. The limit on a group's size keeps a record below 4 GiB.
pub(super) fn encode<'a>(
    sequence: u64,
    writes: &'a [Write],
    record: &mut Vec<u8>,
    elsewhere: &mut dyn FnMut(&Write) -> Option<ValueRef>,
    base: DiffBase<'_>,
) -> Vec<(usize, &'a [u8])> {
    let value = |write: &'a Write| write.value().unwrap_or_default();
    let is_blob = |value: &[u8]| value.len() >= BLOB_REF_BYTES;
    let short = |write: &'a Write| if is_blob(value(write)) { VALUE_REF_BYTES } else { value(write).len() };
    let bytes: usize = writes.iter().map(|write| WRITE_HEAD_BYTES + write.key().len() + short(write)).sum();
    record.reserve(RECORD_HEAD_BYTES + bytes);
    record.put_u32(0);
    record.put_u32(0);
    record.put_u64(sequence);
    let (mut apart, mut blob_bytes) = (Vec::new(), 0);
    for write in writes {
        let value = value(write);
        let value_ref = if is_blob(value) { elsewhere(write) } else { None };
        let head_at = record.len();
        record.put_u8(write.space.index() as u8 | value_ref.map_or(0, |_| ELSEWHERE));
        record.put_u16(write.key().len() as u16);
        record.put_u32(write.value().map_or(NO_VALUE, |value| value.len() as u32));
        record.put_slice(write.key());
        if let Some(ValueRef { number, crc }) = value_ref {
            record.put_u64(number);
            record.put_u32(crc);
        } else if is_blob(value) {
            apart.push((record.len(), value));
            blob_bytes += value.len();
        } else if let Some(bytes) = base(write).and_then(|old| put_diff(&old, &write.keyed, record)) {
            record[head_at] |= DIFF;
            record[head_at + 3..head_at + WRITE_HEAD_BYTES].copy_from_slice(&bytes.to_be_bytes());
        } else {
            record.put_slice(value);
        }
    }
    let bytes = record.len() - RECORD_HEAD_BYTES + blob_bytes;
    record[..4].copy_from_slice(&(bytes as u32).to_be_bytes());
    let (mut crc, mut from) = (crc32fast::Hasher::new(), CRC_FROM);
    for (place, value) in &apart {
        crc.update(&record[from..*place]);
        crc.update(value);
        from = *place;
    }
    crc.update(&record[from..]);
    record[4..CRC_FROM].copy_from_slice(&crc.finalize().to_be_bytes());
    apart
}

/// Appends a diff and returns its length, unless it would save little.
fn put_diff(old: &[u8], keyed: &KeyValue, record: &mut Vec<u8>) -> Option<u32> {
    let (start, new) = (record.len(), keyed.value()?);
    record.put_u64(keyed.splice.as_ref().map_or_else(|| xxh3_64(new), |splice| splice.hash));
    // The splice keeps its base alive, so the same address means the same bytes.
    if let Some(splice) = keyed.splice.as_deref().filter(|splice| std::ptr::eq(&splice.base[..], old)) {
        splice.copies.encode(old, new, record);
        debug_assert_eq!(apply_diff(old, &record[start..]).as_deref(), Some(new), "a splice reproduces its record");
    } else if !diff::encode(old, new, record) {
        record.truncate(start);
        return None;
    }
    Some((record.len() - start) as u32)
}

/// Applies a logged diff. Returns `None` if it was computed from a value other than `old`.
pub(super) fn apply_diff(old: &[u8], logged: &[u8]) -> Option<Vec<u8>> {
    let (hash, steps) = logged.split_first_chunk()?;
    let mut new = Vec::with_capacity(old.len() + steps.len());
    diff::apply(old, steps, BLOB_REF_BYTES, &mut new)?;
    (xxh3_64(&new) == u64::from_be_bytes(*hash)).then_some(new)
}

/// Decodes a record into its writes and the numbers of its value files. Returns `None` if it is malformed or a value is
/// missing. `elsewhere` reads a value file of the given length.
pub(super) fn writes(
    record: &[u8],
    elsewhere: &mut dyn FnMut(ValueRef, usize) -> Option<Bytes>,
    expand: Expand<'_>,
) -> Option<(Vec<Write>, Vec<u64>)> {
    let (mut writes, mut numbers) = (Vec::new(), Vec::new());
    let mut at = RECORD_HEAD_BYTES;
    while at < record.len() {
        let head = record.get(at..at + WRITE_HEAD_BYTES)?;
        let space = *Keyspace::ALL.get(usize::from(head[0] & !(ELSEWHERE | DIFF)))?;
        let key_bytes = usize::from(u16::from_be_bytes([head[1], head[2]]));
        let value_bytes = u32::from_be_bytes([head[3], head[4], head[5], head[6]]);
        let key_at = at + WRITE_HEAD_BYTES;
        let value_at = key_at + key_bytes;
        if head[0] & ELSEWHERE != 0 {
            at = value_at + VALUE_REF_BYTES;
            let (number, crc) = record.get(value_at..at)?.split_first_chunk()?;
            let value_ref =
                ValueRef { number: u64::from_be_bytes(*number), crc: u32::from_be_bytes(crc.try_into().ok()?) };
            let value = elsewhere(value_ref, value_bytes as usize)?;
            writes.push(Write::put(space, &record[key_at..value_at], value));
            numbers.push(value_ref.number);
            continue;
        }
        at = if value_bytes == NO_VALUE { value_at } else { value_at + value_bytes as usize };
        if at > record.len() {
            return None;
        }
        let value = (value_bytes != NO_VALUE).then_some(&record[value_at..at]);
        let key = &record[key_at..value_at];
        writes.push(match head[0] & DIFF {
            0 => Write::new(space, key, value),
            _ => Write::new(space, key, expand(key, value?)),
        });
    }
    Some((writes, numbers))
}

/// Reads a record's length from its header. Returns `None` if the header is incomplete.
pub(super) fn bytes(head: &[u8]) -> Option<usize> {
    let (head, _) = head.split_first_chunk::<RECORD_HEAD_BYTES>()?;
    Some(RECORD_HEAD_BYTES + u32::from_be_bytes([head[0], head[1], head[2], head[3]]) as usize)
}

/// Returns the first record in `rest`, if it is intact and has this sequence number.
pub(super) fn first(rest: &[u8], sequence: u64) -> Option<&[u8]> {
    let record = rest.get(..bytes(rest)?)?;
    let crc = u32::from_be_bytes([record[4], record[5], record[6], record[7]]);
    let sound = record[8..RECORD_HEAD_BYTES] == sequence.to_be_bytes() && crc32fast::hash(&record[CRC_FROM..]) == crc;
    sound.then_some(record)
}

/// The sequence number of a record, if the record is intact.
pub(super) fn sequence(record: &[u8]) -> Option<u64> {
    let sequence = u64::from_be_bytes(*record.get(CRC_FROM..)?.first_chunk()?);
    first(record, sequence).map(|_| sequence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_with_inline_and_external_values() {
        let large = |byte: u8| Write::put(Keyspace::Hints, "large", vec![byte; BLOB_REF_BYTES]);
        let written =
            [Write::put(Keyspace::Objects, "key", "value"), large(1), Write::remove(Keyspace::Meta, "gone"), large(2)];
        let value_ref = ValueRef { number: 5, crc: 7 };
        let mut record = Vec::new();
        let mut elsewhere = |write: &Write| (*write == large(1)).then_some(value_ref);
        let apart = encode(7, &written, &mut record, &mut elsewhere, &|_| None);
        let [(place, value)] = apart[..] else { panic!("expected one large value for the caller to write") };
        let record = [&record[..place], value, &record[place..]].concat();
        let mut found = |wanted: ValueRef, bytes| (wanted == value_ref).then(|| Bytes::from(vec![1; bytes]));
        assert_eq!((bytes(&record), first(&record, 7)), (Some(record.len()), Some(&record[..])));
        assert_eq!(first(&record, 8), None);
        assert_eq!(writes(&record, &mut found, &mut |_, _| None), Some((written.to_vec(), vec![5])));
        assert_eq!(writes(&record, &mut |_, _| None, &mut |_, _| None), None);
    }
}
