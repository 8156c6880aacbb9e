//! Reads the strings and lengths of a payload ([`payload`](super::payload)).

use super::lzf;
use crate::domain::allowance::Meter;
use bytes::Bytes;

pub(super) const INT8: u8 = 0xc0;
pub(super) const INT16: u8 = 0xc1;
pub(super) const INT32: u8 = 0xc2;
pub(super) const LZF: u8 = 0xc3;

/// The memory overhead of each decoded string: in the list of strings, as a member, and in the check for duplicates.
const ITEM_BYTES: usize = 192;

/// Limits on the decoded size of a payload, in which a few bytes can expand to millions of members.
pub(super) struct Limits<'a> {
    /// The maximum length of a string.
    pub(super) string_bytes: u64,
    /// Accounts for the memory of all decoded data.
    pub(super) meter: &'a mut Meter,
}

impl Limits<'_> {
    /// Counts `count` more strings; `None` if there is no memory for them.
    pub(super) fn count_items(&mut self, count: usize) -> Option<()> {
        self.meter.add(count.saturating_mul(ITEM_BYTES)).ok()
    }
}

/// Reads the string at the start of `bytes`. An uncompressed string is returned without copying.
pub(super) fn open_string(bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<Bytes> {
    let limit = limits.string_bytes;
    limits.count_items(1)?;
    let value = match *bytes.first()? {
        INT8 => digits(take::<2>(bytes)?[1] as i8),
        INT16 => {
            let [_, low, high] = take(bytes)?;
            digits(i16::from_le_bytes([low, high]))
        }
        INT32 => {
            let [_, a, b, c, d] = take(bytes)?;
            digits(i32::from_le_bytes([a, b, c, d]))
        }
        LZF => {
            take::<1>(bytes)?;
            let (packed, length) = (take_length(bytes)?, take_length(bytes)?);
            let length = usize::try_from(length).ok().filter(|length| *length as u64 <= limit)?;
            let packed = take_bytes(bytes, packed)?;
            limits.meter.add(length.min(packed.len().saturating_mul(lzf::EXPANSION_MAX))).ok()?;
            lzf::unpack(&packed, length)?.into()
        }
        _ => {
            let length = take_length(bytes)?;
            take_bytes(bytes, length)?
        }
    };
    (value.len() as u64 <= limit).then_some(value)
}

pub(super) fn digits(number: impl Into<i64>) -> Bytes {
    Bytes::copy_from_slice(itoa::Buffer::new().format(number.into()).as_bytes())
}

/// Consumes `N` bytes.
pub(super) fn take<const N: usize>(bytes: &mut Bytes) -> Option<[u8; N]> {
    let taken = *bytes.first_chunk::<N>()?;
    *bytes = bytes.slice(N..);
    Some(taken)
}

/// Consumes `count` bytes without copying them.
pub(super) fn take_bytes(bytes: &mut Bytes, count: u64) -> Option<Bytes> {
    let count = usize::try_from(count).ok().filter(|count| *count <= bytes.len())?;
    Some(bytes.split_to(count))
}

/// Consumes an RDB length.
pub(super) fn take_length(bytes: &mut Bytes) -> Option<u64> {
    let [first] = take(bytes)?;
    match first {
        0..=0x3f => Some(first.into()),
        0x40..=0x7f => {
            let [low] = take(bytes)?;
            Some(u64::from(first & 0x3f) << 8 | u64::from(low))
        }
        0x80 => Some(u32::from_be_bytes(take(bytes)?).into()),
        0x81 => Some(u64::from_be_bytes(take(bytes)?)),
        _ => None,
    }
}
