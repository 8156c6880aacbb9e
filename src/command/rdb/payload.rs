//! The payload format of `DUMP` and `RESTORE`: a single value in Redis's RDB format, version 10.
//!
//! ```text
//! u8 type                   0 string · 1 list · 2 set · 4 hash · 5 sorted set (compact encodings: see `containers`)
//!                           19, 26, 27 stream (see `stream`) · 7 JSON document or Bloom filter (see `module`)
//! value
//!   string                  one string
//!   list, set               a length, then that many strings
//!   hash                    a length, then that many pairs of strings
//!   sorted set              a length, then that many strings, each with its score (f64, little-endian)
//! u16 little-endian         RDB version
//! u64 little-endian         CRC-64/REDIS (Jones) of all preceding bytes
//!
//! A length is one of
//!   00LLLLLL                           6 bits
//!   01LLLLLL u8                        14 bits, high bits first
//!   0x80 u32 big-endian
//!   0x81 u64 big-endian
//! A string is one of
//!   length bytes                       the bytes as they are
//!   0xc0 i8 · 0xc1 i16 · 0xc2 i32      a little-endian integer that stands for its decimal digits
//!   0xc3 length length bytes           LZF: compressed length, uncompressed length, compressed bytes
//! ```
//! A hash whose fields have deadlines has [a type of its own](super::expiring_hash), and version 12. The stream types
//! 26 and 27 have the versions 13 and 14.
//!
//! As in Redis, extra bytes between the value and the version are ignored. The string encoding is the same in every RDB
//! version; later versions only add other types and per-key module metadata.

use super::module::{self, format::Problem};
use super::reader::{INT8, INT16, INT32, Limits, open_string, take, take_bytes, take_length};
use super::writer::{put_length, put_raw_string};
use super::{containers, expiring_hash, stream};
use crate::command::arguments::parse_integer;
use crate::domain::allowance::{Allowance, Meter};
use crate::domain::collection::{self, Collection, Held, Kind, Member};
use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc, Table};

/// The RDB version that Dynamis writes. Redis 7.0 and all later releases accept it.
const RDB_VERSION: u16 = 10;

/// The highest Redis RDB version accepted, which is that of the latest Redis 8. Redis 7.2 writes version 11, and 7.4
/// and 8.0 write version 12.
pub(super) const REDIS_VERSION_MAX: u16 = 15;

/// The RDB version of Valkey 9. Earlier Valkey releases use the same version as Redis 7.2.
pub(super) const VALKEY_VERSION: u16 = 80;

const TYPE_STRING: u8 = 0;
const TYPE_LIST: u8 = 1;
const TYPE_SET: u8 = 2;
const TYPE_HASH: u8 = 4;
const TYPE_SORTED_SET: u8 = 5;
const TYPE_SORTED_SET_OF_TEXT: u8 = 3;

/// The size of the trailing version and checksum.
pub const FOOTER_BYTES: usize = 10;

/// A string longer than this is never encoded as an integer.
const NUMBER_BYTES_MAX: usize = 11;

pub(super) static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// Why a payload cannot be decoded. Each message starts with Redis's error text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unopened {
    /// The payload is too short, or its checksum is wrong.
    #[error("DUMP payload version or checksum are wrong")]
    Footer,
    /// The checksum is valid, but the RDB version is unknown.
    #[error(
        "DUMP payload version or checksum are wrong: its RDB version is {0}, but only versions up to \
         {REDIS_VERSION_MAX} (Redis 8) and version {VALKEY_VERSION} (Valkey 9) are supported"
    )]
    Version(u16),
    /// The checksum is valid, but Dynamis does not support the value's type.
    #[error("Bad data format: the payload holds a {0}, which Dynamis does not support")]
    Type(&'static str),
    /// The checksum is valid, but the value is malformed or too large.
    #[error("Bad data format")]
    Content,
}

/// Encodes a string without compression. Integers use Redis's integer encodings.
pub fn pack(value: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(value.len() + 1 + 9 + FOOTER_BYTES);
    out.push(TYPE_STRING);
    put_string(&mut out, value);
    sealed(out)
}

/// Encodes a collection in the oldest plain encoding that can hold it.
pub fn pack_collection(collection: &Collection) -> Vec<u8> {
    let bytes: usize = collection.members.iter().map(|member| member.name.len() + member.value.len() + 18).sum();
    let mut out = Vec::with_capacity(bytes + 1 + 9 + FOOTER_BYTES);
    out.push(type_of_collection(collection));
    put_collection(&mut out, collection);
    let version = match out[0] {
        expiring_hash::TYPE => expiring_hash::VERSION,
        stream::TYPE_WITH_PRODUCERS => 13,
        stream::TYPE_WITH_RELEASED => 14,
        _ => RDB_VERSION,
    };
    sealed_as(out, version)
}

/// The RDB type number for a value.
pub(super) fn type_of(held: &Held) -> u8 {
    if let Held::Collection(collection) = held { type_of_collection(collection) } else { TYPE_STRING }
}

fn type_of_collection(collection: &Collection) -> u8 {
    match collection.kind {
        Kind::List => TYPE_LIST,
        Kind::Set => TYPE_SET,
        Kind::Hash if collection.deadlines.is_empty() => TYPE_HASH,
        Kind::Hash => expiring_hash::TYPE,
        Kind::SortedSet => TYPE_SORTED_SET,
        Kind::Stream => stream::type_of(&collection.members),
        _ => module::TYPE,
    }
}

/// Appends a collection without its type.
pub(super) fn put_collection(out: &mut Vec<u8>, collection: &Collection) {
    if let Some(format) = module::format_of(collection.kind) {
        return module::put(out, format, collection);
    }
    if collection.kind == Kind::Stream {
        return stream::pack(out, &collection.members);
    }
    if let Some(earliest) = expiring_hash::earliest(&collection.deadlines) {
        expiring_hash::put_start(out, earliest, collection.members.len());
        return expiring_hash::put_fields(out, earliest, &collection.members, &collection.deadlines);
    }
    put_length(out, collection.members.len() as u64);
    put_members(out, collection.kind, &collection.members);
}

/// Appends members of a list, a set, a sorted set or a hash.
pub(super) fn put_members(out: &mut Vec<u8>, kind: Kind, members: &[Member]) {
    for Member { name, value } in members {
        match kind {
            Kind::List => put_string(out, value),
            Kind::Set => put_string(out, name),
            Kind::SortedSet => {
                put_string(out, name);
                out.extend_from_slice(&collection::score(value).unwrap_or_default().to_le_bytes());
            }
            _ => {
                put_string(out, name);
                put_string(out, value);
            }
        }
    }
}

/// Adds version and checksum.
pub(super) fn sealed(out: Vec<u8>) -> Vec<u8> {
    sealed_as(out, RDB_VERSION)
}

fn sealed_as(mut out: Vec<u8>, version: u16) -> Vec<u8> {
    out.extend_from_slice(&version.to_le_bytes());
    let checksum = CRC.checksum(&out);
    out.extend_from_slice(&checksum.to_le_bytes());
    out
}

pub(super) fn put_string(out: &mut Vec<u8>, value: &[u8]) {
    let number = Some(value).filter(|value| value.len() <= NUMBER_BYTES_MAX).and_then(parse_integer);
    match number.and_then(|number| i32::try_from(number).ok()) {
        Some(number) => put_number(out, number),
        None => put_raw_string(out, value),
    }
}

/// Checks the version and the checksum. Returns the bytes before them, and the version.
pub(super) fn unsealed(payload: &Bytes) -> Result<(Bytes, u16), Unopened> {
    let body = payload.len().checked_sub(FOOTER_BYTES).ok_or(Unopened::Footer)?;
    let version = u16::from_le_bytes([payload[body], payload[body + 1]]);
    let (signed, checksum) = payload.split_at(body + 2);
    if CRC.checksum(signed).to_le_bytes() != checksum {
        return Err(Unopened::Footer);
    }
    if version > REDIS_VERSION_MAX && version != VALKEY_VERSION {
        return Err(Unopened::Version(version));
    }
    Ok((payload.slice(..body), version))
}

/// Decodes a payload. `limit` is the maximum length of a string, in bytes.
pub fn open(payload: &Bytes, limit: u64) -> Result<Held, Unopened> {
    open_metered(payload, limit, &mut Allowance::default().meter())
}

/// Like [`open`], but charges the memory to `meter`, and fails as soon as the meter refuses.
pub fn open_metered(payload: &Bytes, limit: u64, meter: &mut Meter) -> Result<Held, Unopened> {
    let (body, version) = unsealed(payload)?;
    let (mut bytes, mut limits) = (body, Limits { string_bytes: limit, meter });
    let [number] = take(&mut bytes).ok_or(Unopened::Content)?;
    if number == module::TYPE {
        return module::open(&mut bytes, &mut limits).map(Held::Collection).map_err(|problem| match problem {
            Problem::Damaged => Unopened::Content,
            Problem::Oversized(what) | Problem::Unsupported(what) => Unopened::Type(what),
        });
    }
    let fields_may_expire = match version {
        VALKEY_VERSION => number == expiring_hash::TYPE_VALKEY,
        _ => matches!(number, expiring_hash::TYPE | expiring_hash::TYPE_LISTPACK),
    };
    if let Some(name) = unsupported_type(number).filter(|_| !fields_may_expire) {
        return Err(Unopened::Type(name));
    }
    open_value(number, &mut bytes, &mut limits).ok_or(Unopened::Content)
}

/// The name of an unsupported RDB type, or `None` if the type is supported or unknown.
fn unsupported_type(number: u8) -> Option<&'static str> {
    Some(match number {
        22..=25 => "hash from a release candidate of Redis 7.4",
        6 => "module's value",
        28 => "Redis array",
        243 => "key with module metadata",
        _ => return None,
    })
}

fn put_number(out: &mut Vec<u8>, number: i32) {
    if let Ok(number) = i8::try_from(number) {
        out.push(INT8);
        out.extend_from_slice(&number.to_le_bytes());
    } else if let Ok(number) = i16::try_from(number) {
        out.push(INT16);
        out.extend_from_slice(&number.to_le_bytes());
    } else {
        out.push(INT32);
        out.extend_from_slice(&number.to_le_bytes());
    }
}

/// Whether a payload, or the type number at its start, stands for a stream.
pub fn holds_stream(payload: &[u8]) -> bool {
    matches!(
        payload,
        [
            stream::TYPE_FIRST
                | stream::TYPE_WITH_COUNTERS
                | stream::TYPE_WITH_ACTIVE_TIME
                | stream::TYPE_WITH_PRODUCERS
                | stream::TYPE_WITH_RELEASED,
            ..
        ]
    )
}

/// Reads the value at the start of `bytes`, whose type has this number.
pub(super) fn open_value(number: u8, bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<Held> {
    let (kind, items) = match number {
        TYPE_STRING => return open_string(bytes, limits).map(Held::String),
        TYPE_LIST => (Kind::List, open_strings(bytes, 1, limits)?),
        TYPE_SET => (Kind::Set, open_strings(bytes, 1, limits)?),
        TYPE_HASH => (Kind::Hash, open_strings(bytes, 2, limits)?),
        TYPE_SORTED_SET | TYPE_SORTED_SET_OF_TEXT => return open_scores(bytes, number, limits),
        expiring_hash::TYPE | expiring_hash::TYPE_LISTPACK | expiring_hash::TYPE_VALKEY => {
            return expiring_hash::open(number, bytes, limits).map(Held::Collection);
        }
        _ if holds_stream(&[number]) => return stream::open(number, bytes, limits).map(Held::Collection),
        number => containers::open(number, bytes, limits)?,
    };
    containers::collected(kind, items).map(Held::Collection)
}

/// Reads a count, followed by that many groups of `each` strings.
fn open_strings(bytes: &mut Bytes, each: u64, limits: &mut Limits<'_>) -> Option<Vec<Bytes>> {
    let count = take_length(bytes)?.checked_mul(each).filter(|count| *count <= bytes.len() as u64)?;
    (0..count).map(|_| open_string(bytes, limits)).collect()
}

/// Reads a sorted set in which each member is followed by its score.
fn open_scores(bytes: &mut Bytes, number: u8, limits: &mut Limits<'_>) -> Option<Held> {
    let count = take_length(bytes)?.checked_mul(2).filter(|count| *count <= bytes.len() as u64)? / 2;
    let mut items = Vec::new();
    for _ in 0..count {
        items.push(open_string(bytes, limits)?);
        let score = if number == TYPE_SORTED_SET { f64::from_le_bytes(take(bytes)?) } else { take_text_score(bytes)? };
        items.push(Some(collection::score_bytes(score)).filter(|_| !score.is_nan())?);
    }
    containers::scored(items).map(Held::Collection)
}

/// Reads a textual score. Redis wrote this form before version 4, and still accepts it.
fn take_text_score(bytes: &mut Bytes) -> Option<f64> {
    match take::<1>(bytes)? {
        [253] => None,
        [254] => Some(f64::INFINITY),
        [255] => Some(f64::NEG_INFINITY),
        [length] => std::str::from_utf8(&take_bytes(bytes, length.into())?).ok()?.trim().parse().ok(),
    }
}

#[cfg(test)]
pub(super) mod tests;
