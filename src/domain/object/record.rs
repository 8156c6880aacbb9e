//! A key's record on this node: the object, and the epoch of the actor under which this node writes the key.
//!
//! The epoch is stored in the record so that losing the record also loses the actor. A node that has lost its writes
//! must not continue under the old actor, because its next write would silently supersede the lost ones.
//!
//! ```text
//! 0     format version: 1; 2 if a value is stored in a blob file; 5 if the sum follows the object
//! 1..9  the epoch of this node's actor for the key, u64; 0: it has none
//! 9..   the object
//!       (version 5) the sum of the siblings' digests, u128, so that an edit need not hash the members that it keeps
//! end   CRC32 of all preceding bytes (`codec::seal`)
//! ```
//! The storage layer may move a record's large values to blob files ([`separate`]). The rest of the record, its
//! *metadata*, stays in one piece and holds their locations, so a reader loads the values only if it needs them.

use super::encode::{VERSION, VERSION_OF_MEMBERS, has_members};
use super::packed::Packed;
use super::value::{BlobRef, Held, Value};
use super::{Object, paged_bytes_min};
use crate::domain::causality::Hlc;
use crate::util::codec::small_bytes::build;
use crate::util::codec::{self, Damaged, Reader, put_u8, put_u64};
use crate::util::simulated::is_simulated;
use bytes::Bytes;

const WHOLE: u8 = 1;
const HEAD: u8 = 2;
/// Only a small collection has this version.
const SUMMED: u8 = 5;
/// The first byte of a [root record](super::indexed::root).
pub(super) const ROOT: u8 = 4;
const ROOT_BYTES_MIN: usize = 128;
/// The offset of the object.
pub const HEADER_BYTES: usize = 9;
const SEAL_BYTES: usize = 4;

/// A key's record on this node.
#[derive(Clone, Debug, PartialEq)]
pub struct Record<V = Held> {
    /// The epoch of this node's actor for the key, or `None` if the node has not written the key since this record was
    /// created.
    pub actor_epoch: Option<Hlc>,
    /// This node's replica of the key.
    pub object: Object<V>,
}

impl<V> Default for Record<V> {
    fn default() -> Record<V> {
        Record { actor_epoch: None, object: Object::default() }
    }
}

impl<V: Value> Record<V> {
    fn read(mut reader: Reader<'_>) -> Result<Record<V>, Damaged> {
        if !matches!(reader.u8()?, WHOLE | HEAD | SUMMED) {
            return Err(Damaged::Malformed("version of a record"));
        }
        let actor_epoch = Hlc(reader.u64()?);
        let object = Object::read_last(reader)?;
        Ok(Record { actor_epoch: (actor_epoch != Hlc::default()).then_some(actor_epoch), object })
    }
}

impl Record {
    /// Decodes a record. A damaged record is an error, and is never treated as absent.
    pub fn decode(bytes: &Bytes) -> Result<Record, Damaged> {
        Record::read(Reader::within(split_sum(codec::unseal(bytes)?).0, bytes))
    }

    /// Decodes a record that this process has just encoded, without verifying its checksum.
    pub fn decode_unchecked(bytes: &Bytes) -> Result<Record, Damaged> {
        Record::read(Reader::within(split_sum(unsealed(bytes)).0, bytes))
    }

    /// The object of a record that is [whole](is_whole).
    pub fn decode_whole(bytes: &Bytes) -> Result<Object, Damaged> {
        let record = Record::<Bytes>::read(Reader::within(split_sum(codec::unseal(bytes)?).0, bytes))?;
        Ok(record.object)
    }

    /// The total size of the values that are stored in blob files.
    pub fn blob_bytes(&self) -> usize {
        self.object.blob_values().map(|value| value.bytes as usize).sum()
    }

    /// Encodes the record with its checksum. If all values are inline, [`object_bytes`] can extract the encoded object.
    pub fn encode(&self) -> Bytes {
        self.encode_behind(&[])
    }

    /// Returns `head` followed by the encoded record. The checksum does not cover `head`.
    pub fn encode_behind(&self, head: &[u8]) -> Bytes {
        let version = if self.object.apart().next().is_some() { HEAD } else { WHOLE };
        assemble(head, (version, self.actor_epoch), self.object.encoded_bytes(), |out| self.object.encode(out))
    }
}

/// Like [`Record::encode_behind`], but the `object` callback appends the encoded object, whose values must all be
/// inline. `bytes` is an estimate of its size.
pub fn whole_behind(head: &[u8], actor_epoch: Option<Hlc>, bytes: usize, object: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    assemble(head, (WHOLE, actor_epoch), bytes, object)
}

/// Like [`whole_behind`], but also stores the sum of a collection's digests if that is worth its space.
pub fn summed_behind(
    head: &[u8],
    (actor_epoch, sum): (Option<Hlc>, Option<u128>),
    bytes: usize,
    object: impl FnOnce(&mut Vec<u8>),
) -> Bytes {
    whole_behind(head, actor_epoch, bytes + size_of::<u128>(), |out| {
        object(out);
        let bytes = out.len() - head.len() + size_of::<u128>() + SEAL_BYTES;
        if let Some(sum) = sum.filter(|_| (paged_bytes_min() / 16..paged_bytes_min()).contains(&bytes)) {
            out[head.len()] = SUMMED;
            out.extend_from_slice(&sum.to_le_bytes());
        }
    })
}

/// A record without its checksum, which is not verified.
#[inline]
fn unsealed(record: &[u8]) -> &[u8] {
    &record[..record.len().saturating_sub(SEAL_BYTES)]
}

/// Splits an unsealed record into the part that ends with its object, and the sum of digests if it has one.
#[inline]
fn split_sum(body: &[u8]) -> (&[u8], Option<u128>) {
    match body.split_last_chunk() {
        Some((rest @ [SUMMED, ..], sum)) => (rest, Some(u128::from_le_bytes(*sum))),
        _ => (body, None),
    }
}

fn assemble(
    head: &[u8],
    (version, actor_epoch): (u8, Option<Hlc>),
    bytes: usize,
    object: impl FnOnce(&mut Vec<u8>),
) -> Bytes {
    build(head.len() + HEADER_BYTES + bytes + SEAL_BYTES, |out| {
        out.extend_from_slice(head);
        put_u8(out, version);
        put_u64(out, actor_epoch.unwrap_or_default().0);
        object(out);
        codec::seal_behind(out, head.len());
    })
}

/// Returns a record's actor epoch and [`Packed`] object. Returns `None` if the record is damaged, is not packed, or may
/// be followed by deltas.
#[inline]
pub fn packed(record: &[u8]) -> Option<(Option<Hlc>, Packed<&[u8]>)> {
    let ([WHOLE | SUMMED, actor_epoch @ ..], _) = record.split_first_chunk::<HEADER_BYTES>()? else { return None };
    if is_large_collection(record) {
        return None;
    }
    codec::unseal(record).ok()?;
    Some((
        Some(Hlc(u64::from_le_bytes(*actor_epoch))).filter(|actor_epoch| *actor_epoch != Hlc::default()),
        packed_unchecked(record)?,
    ))
}

/// Returns the packed object of a record whose checksum the caller has already verified.
#[inline]
pub fn packed_unchecked(record: &[u8]) -> Option<Packed<&[u8]>> {
    let (body, sum) = split_sum(unsealed(record));
    Packed::with_sum(body.get(HEADER_BYTES..)?, sum)
}

/// The size of the largest collection that is processed inline. Visiting every member of a larger one takes more than a
/// few milliseconds, so a blocking thread does that, without holding the key's lock.
#[inline]
pub fn inline_collection_bytes_max() -> usize {
    if is_simulated() { 2 * paged_bytes_min() } else { 256 << 10 }
}

/// Whether `object` encodes a collection that is larger than [`inline_collection_bytes_max`].
pub fn is_slow_collection(object: &[u8]) -> bool {
    object.len() > inline_collection_bytes_max() && object[0] == VERSION_OF_MEMBERS
}

/// Whether this is a large collection's record, which either contains all members or is the root of their pages.
pub fn is_large_collection(record: &[u8]) -> bool {
    is_root(record)
        || (record.len() >= paged_bytes_min() && record[0] == WHOLE && record[HEADER_BYTES] == VERSION_OF_MEMBERS)
}

/// Whether this is a [root record](super::indexed::root). Only the store sees these; they do not decode as a
/// [`Record`].
pub fn is_root(record: &[u8]) -> bool {
    record.len() >= ROOT_BYTES_MIN && record[0] == ROOT
}

/// Whether all of a record's values are inline.
pub fn is_whole(record: &[u8]) -> bool {
    record.first() != Some(&HEAD)
}

/// Whether a record has only inline strings or tombstones.
pub fn is_string(record: &[u8]) -> bool {
    record.first() == Some(&WHOLE) && record.get(HEADER_BYTES) == Some(&VERSION)
}

/// The encoded object within a valid record that is [whole](is_whole).
pub fn object_bytes(record: &Bytes) -> Bytes {
    record.slice(HEADER_BYTES..split_sum(unsealed(record)).0.len())
}

/// The size of a record, including its values in blob files.
pub fn whole_bytes(record: &Bytes) -> usize {
    let apart = if is_whole(record) { None } else { Record::decode(record).ok() };
    record.len() + apart.map_or(0, |record| record.blob_bytes())
}

/// Whether two valid records of one key are equivalent, regardless of where their values are stored.
pub fn is_same(a: &Bytes, b: &Bytes) -> bool {
    let head =
        |record: &Bytes| Record::decode(record).map(|record| (record.actor_epoch, record.object.into_metadata()));
    a == b || (is_whole(a) != is_whole(b) && matches!((head(a), head(b)), (Ok(a), Ok(b)) if a == b))
}

/// Passes each value of at least `bytes_min` bytes to `write`, which stores it in a blob file and returns its location.
/// Returns `head` followed by the remaining record, or `None` if there is no such value or the record is malformed. The
/// checksum is not verified, because the caller has just encoded the record.
pub fn separate<E>(
    record: &Bytes,
    head: &[u8],
    bytes_min: usize,
    write: &mut dyn FnMut(&Bytes) -> Result<BlobRef, E>,
) -> Result<Option<Bytes>, E> {
    let body = record.len().checked_sub(SEAL_BYTES).filter(|bytes| *bytes >= bytes_min.max(HEADER_BYTES));
    // Members stay inline, because commands read all of them. Decoding a million here would also delay every commit.
    let body = body.filter(|body| has_members(Reader::within(&record[HEADER_BYTES..*body], record)) != Ok(true));
    let Some(Ok(read)) = body.map(|body| Record::<Held>::read(Reader::within(&record[..body], record))) else {
        return Ok(None);
    };
    let mut is_any = false;
    let object = read.object.with(|value| match value {
        Held::Here(value) if value.len() >= bytes_min => {
            is_any = true;
            write(&value).map(|apart| Held::BlobRef(Box::new(apart.into())))
        }
        value => Ok(value),
    })?;
    Ok(is_any.then(|| Record { actor_epoch: read.actor_epoch, object }.encode_behind(head)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::NodeTag;
    use crate::domain::object::Sibling;
    use crate::domain::object::test_support::{concurrent, dot};
    use std::convert::Infallible;

    fn record(lengths: &[usize]) -> Record {
        let sibling = |(number, length): (u64, &usize)| {
            let value = Held::Here(Bytes::from(vec![number as u8; *length]));
            Sibling::new(dot(number, number), NodeTag(number), Some(value), Some(number))
        };
        Record { actor_epoch: Some(Hlc(7)), object: concurrent((1..).zip(lengths).map(sibling)) }
    }

    #[test]
    fn only_large_values_move_to_blob_files() {
        let whole = record(&[5, 300, 100, 99]);
        let encoded = whole.encode();
        let mut written = Vec::new();
        let mut write = |value: &Bytes| {
            written.push(value.clone());
            Ok::<_, Infallible>(BlobRef { file: 3, offset: written.len() as u64, bytes: value.len() as u32, crc: 0 })
        };
        let Ok(left) = separate(&encoded, b"key", 100, &mut write);
        let left = left.unwrap();
        assert_eq!(written, [vec![2; 300], vec![3; 100]]);
        assert!(left.starts_with(b"key") && left.len() < 400);
        let head = left.slice(3..);
        assert!(is_whole(&encoded) && !is_whole(&head) && is_same(&encoded, &head));
        let read = Record::decode(&head).unwrap();
        assert_eq!(read.object.apart().map(|apart| apart.offset).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(read.object.value_bytes(), whole.object.value_bytes());
        assert!(Record::decode_whole(&head).is_err(), "the large values are not inline");
        let Ok(back) = read.object.with(|value| match value {
            Held::BlobRef(apart) => Ok::<_, Infallible>(Held::Here(written[apart.base.offset as usize - 1].clone())),
            here => Ok(here),
        });
        assert_eq!(Record { actor_epoch: read.actor_epoch, object: back }.encode(), encoded);
        assert!(!is_same(&encoded, &record(&[5, 300, 100, 98]).encode()));
    }

    #[test]
    fn small_or_malformed_record_is_not_separated() {
        let mut never = |_: &Bytes| -> Result<BlobRef, Infallible> { panic!("there is nothing to write") };
        for record in [record(&[99, 50]).encode(), Bytes::from(vec![1; 500]), Bytes::from(vec![7; 500]), Bytes::new()] {
            let Ok(left) = separate(&record, &[], 100, &mut never);
            assert_eq!(left, None);
        }
    }
}
