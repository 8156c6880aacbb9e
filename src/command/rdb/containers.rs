//! Decodes the compact encodings that Redis uses for small hashes, sets, sorted sets and lists in a `DUMP` payload.
//!
//! ```text
//! type        11 set: intset · 10 list, 12 sorted set, 13 hash: ziplist · 16 hash, 17 sorted set, 20 set: listpack
//!             9 hash: zipmap
//!             14 list: a count, then that many ziplists
//!             18 list: a count, then that many nodes, each preceded by a length (1: a plain string, 2: a listpack)
//!
//! intset      u32 integer width (2, 4, 8), u32 count, the integers
//! zipmap      u8 count, pairs, 0xff
//!   pair      length, name, length, u8 unused bytes, value, those bytes. A length is a u8, or 0xfe and u32
//! ziplist     u32 size in bytes, u32 offset of the last entry, u16 count, entries, 0xff
//!   entry     length of the previous entry (u8, or 0xfe and u32), then one of
//!             string:  00LLLLLL · 01LLLLLL u8 · 0x80 u32 big-endian
//!             integer: 0xc0 i16 · 0xd0 i32 · 0xe0 i64 · 0xf0 i24 · 0xfe i8 · 0xf1 to 0xfd (the low four bits minus 1)
//! listpack    u32 size in bytes, u16 count, entries, 0xff
//!   entry     string:  10LLLLLL · 1110LLLL u8 · 0xf0 u32
//!             integer: 0NNNNNNN · 110NNNNN u8 (13 bits) · 0xf1 i16 · 0xf2 i24 · 0xf3 i32 · 0xf4 i64
//!             followed by the entry's length, at 7 bits per byte
//! ```
//! Integers are little-endian unless stated otherwise. Each container is stored in one string of the payload. A
//! malformed container decodes to `None`.

use super::reader::{Limits, digits, open_string, take, take_bytes, take_length};
use crate::domain::collection::{Collection, Kind, Member, score_bytes};
use bytes::{Buf, Bytes};
use foldhash::{HashSet, HashSetExt};

const END: u8 = 0xff;

/// Decodes a value of RDB type `number` into its collection type and a flat list of strings.
pub fn open(number: u8, bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<(Kind, Vec<Bytes>)> {
    let kind = match number {
        10 | 14 | 18 => Kind::List,
        11 | 20 => Kind::Set,
        12 | 17 => Kind::SortedSet,
        9 | 13 | 16 => Kind::Hash,
        _ => return None,
    };
    let items = match number {
        9 => zipmap(open_string(bytes, limits)?, limits)?,
        11 => intset(open_string(bytes, limits)?, limits)?,
        10 | 12 | 13 => ziplist(open_string(bytes, limits)?, limits)?,
        14 | 18 => {
            let mut items = Vec::new();
            for _ in 0..take_length(bytes)? {
                let form = if number == 14 { 0 } else { take_length(bytes)? };
                let node = open_string(bytes, limits)?;
                match form {
                    0 => items.extend(ziplist(node, limits)?),
                    1 => items.push(node),
                    2 => items.extend(listpack(node, limits)?),
                    _ => return None,
                }
            }
            items
        }
        _ => listpack(open_string(bytes, limits)?, limits)?,
    };
    Some((kind, items))
}

/// Builds a collection from a flat list of strings, in which fields alternate with values and sorted set members with
/// textual scores. Returns `None` if the list is empty, a name is duplicated, or a score is invalid.
pub fn collected(kind: Kind, items: Vec<Bytes>) -> Option<Collection> {
    let members: Option<Vec<Member>> = match kind {
        Kind::List => Some(items.into_iter().map(|value| Member { name: Bytes::new(), value }).collect()),
        Kind::Set => Some(items.into_iter().map(|name| Member { name, value: Bytes::new() }).collect()),
        Kind::Hash => paired(items),
        Kind::SortedSet => {
            let scored = |member: Member| {
                let score: f64 = std::str::from_utf8(&member.value).ok()?.parse().ok()?;
                Some(Member { value: score_bytes(score), ..member }).filter(|_| !score.is_nan())
            };
            paired(items)?.into_iter().map(scored).collect()
        }
        _ => None,
    };
    checked(kind, members?)
}

/// Builds a sorted set from alternating members and binary-encoded scores.
pub fn scored(items: Vec<Bytes>) -> Option<Collection> {
    checked(Kind::SortedSet, paired(items)?)
}

fn paired(items: Vec<Bytes>) -> Option<Vec<Member>> {
    let pairs = items.chunks(2).map(|pair| match pair {
        [name, value] => Some(Member { name: name.clone(), value: value.clone() }),
        _ => None,
    });
    pairs.collect()
}

fn checked(kind: Kind, members: Vec<Member>) -> Option<Collection> {
    let mut names = HashSet::with_capacity(members.len());
    let is_valid =
        !members.is_empty() && (kind == Kind::List || members.iter().all(|member| names.insert(&member.name)));
    drop(names);
    is_valid.then_some(Collection::new(kind, members))
}

/// Reads a little-endian integer of `width` bytes, and returns it as decimal text.
fn number(bytes: &mut Bytes, width: usize) -> Option<Bytes> {
    (bytes.len() >= width).then(|| digits(bytes.get_int_le(width)))
}

fn intset(mut bytes: Bytes, limits: &mut Limits<'_>) -> Option<Vec<Bytes>> {
    let width = u32::from_le_bytes(take(&mut bytes)?) as usize;
    let count = u32::from_le_bytes(take(&mut bytes)?) as usize;
    let is_valid = matches!(width, 2 | 4 | 8) && count.checked_mul(width) == Some(bytes.len());
    is_valid.then(|| limits.count_items(count))??;
    Some((0..count).map(|_| digits(bytes.get_int_le(width))).collect())
}

fn zipmap(mut bytes: Bytes, limits: &mut Limits<'_>) -> Option<Vec<Bytes>> {
    take::<1>(&mut bytes)?;
    let mut items = Vec::new();
    loop {
        let length = match take::<1>(&mut bytes)? {
            [END] => return bytes.is_empty().then_some(items),
            [0xfe] => u32::from_le_bytes(take(&mut bytes)?),
            [length] => length.into(),
        };
        let [unused] = if items.len() % 2 == 1 { take(&mut bytes)? } else { [0] };
        limits.count_items(1)?;
        items.push(take_bytes(&mut bytes, length.into())?);
        take_bytes(&mut bytes, unused.into())?;
    }
}

fn ziplist(mut bytes: Bytes, limits: &mut Limits<'_>) -> Option<Vec<Bytes>> {
    take::<10>(&mut bytes)?;
    let mut items = Vec::new();
    loop {
        match take::<1>(&mut bytes)? {
            [END] => return bytes.is_empty().then_some(items),
            [0xfe] => drop(take::<4>(&mut bytes)?),
            _ => {}
        }
        let [head] = take(&mut bytes)?;
        limits.count_items(1)?;
        items.push(match head {
            0..=0x3f => take_bytes(&mut bytes, head.into())?,
            0x40..=0x7f => {
                let [low] = take(&mut bytes)?;
                take_bytes(&mut bytes, u64::from(head & 0x3f) << 8 | u64::from(low))?
            }
            0x80 => {
                let length = u32::from_be_bytes(take(&mut bytes)?);
                take_bytes(&mut bytes, length.into())?
            }
            0xc0 => number(&mut bytes, 2)?,
            0xd0 => number(&mut bytes, 4)?,
            0xe0 => number(&mut bytes, 8)?,
            0xf0 => number(&mut bytes, 3)?,
            0xfe => number(&mut bytes, 1)?,
            0xf1..=0xfd => digits(i64::from(head & 0x0f) - 1),
            _ => return None,
        });
    }
}

pub fn listpack(mut bytes: Bytes, limits: &mut Limits<'_>) -> Option<Vec<Bytes>> {
    take::<6>(&mut bytes)?;
    let mut items = Vec::new();
    loop {
        let before = bytes.len();
        let [head] = take(&mut bytes)?;
        limits.count_items(1)?;
        items.push(match head {
            END => return bytes.is_empty().then_some(items),
            0..=0x7f => digits(head),
            0x80..=0xbf => take_bytes(&mut bytes, (head & 0x3f).into())?,
            0xc0..=0xdf => {
                let [low] = take(&mut bytes)?;
                let number = i64::from(head & 0x1f) << 8 | i64::from(low);
                digits(if number >= 1 << 12 { number - (1 << 13) } else { number })
            }
            0xe0..=0xef => {
                let [low] = take(&mut bytes)?;
                take_bytes(&mut bytes, u64::from(head & 0x0f) << 8 | u64::from(low))?
            }
            0xf0 => {
                let length = u32::from_le_bytes(take(&mut bytes)?);
                take_bytes(&mut bytes, length.into())?
            }
            0xf1 => number(&mut bytes, 2)?,
            0xf2 => number(&mut bytes, 3)?,
            0xf3 => number(&mut bytes, 4)?,
            0xf4 => number(&mut bytes, 8)?,
            _ => return None,
        });
        let length = before - bytes.len();
        let back = [0x7f, 0x3fff, 0x1f_ffff, 0xfff_ffff].iter().filter(|most| length > **most).count() + 1;
        // For the largest length that fits in two, three or four bytes, Redis 7 writes an extra leading zero byte.
        // Later releases and Valkey do not.
        let is_padded = matches!(length, 0x3fff | 0x1f_ffff | 0xfff_ffff) && bytes.first() == Some(&0);
        take_bytes(&mut bytes, back as u64 + u64::from(is_padded))?;
    }
}

#[cfg(test)]
mod tests;
