//! Binary encoding: the primitives from which stored values and network frames are built.
//!
//! # Layout
//! - Integers are little-endian and of fixed width: `u8`, `u16`, `u32`, `u64`, `i64`.
//! - A *piece* is a `u32` length followed by that many bytes.
//! - A *list* is a `u32` count followed by that many items.
//! - A *sealed* body ends in the CRC32 (IEEE, `u32`) of all preceding bytes.
//!
//! # Contract
//! - A [`Reader`] never reads past the end and never panics; on invalid input it returns [`Damaged`]. A failed read
//!   consumes nothing. A length or count that exceeds the remaining input is rejected *before* any memory is allocated
//!   for it.
//! - A reader over [`Bytes`] returns slices of that buffer ([`Reader::shared`]), which costs a reference count instead
//!   of a copy.
//! - [`Reader::finish`] rejects trailing bytes, so that an encoding has only one interpretation.
//!
//! This module knows nothing about Dynamo's types, format versions, files or sockets. It does not compress data or
//! guess at invalid input.

pub mod body;
pub mod small_bytes;
pub mod integer;
pub mod patch;
pub mod varint;
pub mod diff;
pub mod bit_diff;

use bytes::Bytes;

/// An error from decoding corrupted bytes. Nothing was changed, and the bytes must not be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damaged {
    /// The bytes end before the layout does.
    #[error("the data is truncated: expected {wanted} more bytes but found {left}; it was not used")]
    Truncated {
        /// The bytes that the next item needs. For a list, this is a lower bound.
        wanted: usize,
        /// The bytes that remain.
        left: usize,
    },
    /// An item has an invalid value. The text names the item.
    #[error("the data is malformed ({0}); it was not used")]
    Malformed(&'static str),
    #[error("checksum mismatch: expected {sealed:08x} but found {found:08x}; the data is corrupted and was not used")]
    Checksum {
        /// The stored CRC32.
        sealed: u32,
        /// The computed CRC32.
        found: u32,
    },
}

/// A cursor over bytes that takes items from the front.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    /// The unread bytes. If there is an owner, they are a slice of it.
    rest: &'a [u8],
    /// The buffer that shared slices keep alive.
    owner: Option<&'a Bytes>,
}

/// One method for each fixed-width integer.
macro_rules! read_integers {
    ($($name:ident),*) => { $(
        #[doc = concat!("Takes a little-endian `", stringify!($name), "`.")]
        #[inline]
        pub fn $name(&mut self) -> Result<$name, Damaged> {
            Ok($name::from_le_bytes(self.array()?))
        }
    )* };
}

impl<'a> Reader<'a> {
    /// Reads a plain slice. [`Reader::shared`] then has to copy.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { rest: bytes, owner: None }
    }

    /// Reads a shared buffer. [`Reader::shared`] then copies nothing.
    #[inline]
    pub fn over(bytes: &'a Bytes) -> Reader<'a> {
        Reader { rest: bytes, owner: Some(bytes) }
    }

    /// Reads a slice of a shared buffer, such as the result of [`unseal`]. [`Reader::shared`] then copies nothing, but
    /// panics if `part` is not inside `owner`.
    #[inline]
    pub fn within(part: &'a [u8], owner: &'a Bytes) -> Reader<'a> {
        Reader { rest: part, owner: Some(owner) }
    }

    read_integers!(u8, u16, u32, u64, i64);

    /// Takes a byte that is 0 (no) or 1 (yes); any other is malformed.
    #[inline]
    pub fn flag(&mut self) -> Result<bool, Damaged> {
        match self.rest.first() {
            Some(byte) if *byte > 1 => Err(Damaged::Malformed("boolean")),
            _ => Ok(self.u8()? == 1),
        }
    }

    /// Takes a `u32` if it has this value, and returns whether it did.
    #[inline]
    pub fn take_marker(&mut self, marker: u32) -> bool {
        self.rest.strip_prefix(&marker.to_le_bytes()).map(|rest| self.rest = rest).is_some()
    }

    /// Takes `N` bytes by value, such as an ID or a digest.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Damaged> {
        let (head, tail) = self.rest.split_first_chunk().ok_or_else(|| self.too_short(N))?;
        self.rest = tail;
        Ok(*head)
    }

    #[inline]
    pub fn slice(&mut self, length: usize) -> Result<&'a [u8], Damaged> {
        let (head, tail) = self.rest.split_at_checked(length).ok_or_else(|| self.too_short(length))?;
        self.rest = tail;
        Ok(head)
    }

    /// Takes a piece: a `u32` length and that many bytes.
    #[inline]
    pub fn bytes(&mut self) -> Result<&'a [u8], Damaged> {
        let mut ahead = self.clone();
        let length = ahead.u32()? as usize;
        let piece = ahead.slice(length)?;
        *self = ahead;
        Ok(piece)
    }

    /// Takes a piece as [`Bytes`]: a view of the buffer given to [`Reader::over`], else a copy.
    #[inline]
    pub fn shared(&mut self) -> Result<Bytes, Damaged> {
        let piece = self.bytes()?;
        Ok(self.share(piece))
    }

    /// Takes the next `length` bytes as [`Bytes`], as [`Reader::shared`] does.
    #[inline]
    pub fn shared_slice(&mut self, length: usize) -> Result<Bytes, Damaged> {
        let part = self.slice(length)?;
        Ok(self.share(part))
    }

    /// Takes a list's `u32` count, given that each item needs at least `least` bytes (minimum 1). Rejects a count that
    /// the remaining input cannot hold, so it is safe to allocate for the result.
    #[inline]
    pub fn count(&mut self, least: usize) -> Result<usize, Damaged> {
        let mut ahead = self.clone();
        let count = ahead.u32()? as usize;
        let wanted = count.saturating_mul(least.max(1));
        if wanted > ahead.rest.len() {
            return Err(ahead.too_short(wanted));
        }
        *self = ahead;
        Ok(count)
    }

    /// How many bytes are unread.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Takes all that is left.
    #[inline]
    pub fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    /// Checks that all input has been read.
    #[inline]
    pub fn finish(self) -> Result<(), Damaged> {
        if self.rest.is_empty() { Ok(()) } else { Err(Damaged::Malformed("trailing bytes")) }
    }

    #[inline]
    fn share(&self, part: &[u8]) -> Bytes {
        match self.owner {
            Some(owner) => owner.slice_ref(part),
            None => Bytes::copy_from_slice(part),
        }
    }

    #[inline]
    fn too_short(&self, wanted: usize) -> Damaged {
        Damaged::Truncated { wanted, left: self.rest.len() }
    }
}

/// One function for each fixed-width integer.
macro_rules! write_integers {
    ($($name:ident: $kind:ident),*) => { $(
        #[doc = concat!("Appends a little-endian `", stringify!($kind), "`.")]
        #[inline]
        pub fn $name(out: &mut Vec<u8>, value: $kind) {
            out.extend_from_slice(&value.to_le_bytes());
        }
    )* };
}

write_integers!(put_u8: u8, put_u16: u16, put_u32: u32, put_u64: u64, put_i64: i64);

/// Appends a byte that is 0 (no) or 1 (yes).
#[inline]
pub fn put_flag(out: &mut Vec<u8>, value: bool) {
    out.push(u8::from(value));
}

/// Appends a piece: its `u32` length, then its bytes.
///
/// # Panics
/// If the piece has 4 GiB or more, which the size limits rule out.
#[inline]
pub fn put_bytes(out: &mut Vec<u8>, piece: &[u8]) {
    put_count(out, piece.len());
    out.extend_from_slice(piece);
}

/// Appends the `u32` count that opens a list.
///
/// # Panics
/// If the count is 2^32 or more, which the size limits rule out.
#[inline]
pub fn put_count(out: &mut Vec<u8>, count: usize) {
    put_u32(out, u32::try_from(count).expect("a length within the system's limits"));
}

/// Seals a body: appends the CRC32 of all its bytes.
#[inline]
pub fn seal(mut body: Vec<u8>) -> Vec<u8> {
    seal_behind(&mut body, 0);
    body
}

/// Appends the CRC32 of the bytes after the first `head_bytes`.
#[inline]
pub fn seal_behind(out: &mut Vec<u8>, head_bytes: usize) {
    let checksum = crc32fast::hash(&out[head_bytes..]);
    put_u32(out, checksum);
}

/// Verifies a sealed body and returns it without the checksum.
#[inline]
pub fn unseal(sealed: &[u8]) -> Result<&[u8], Damaged> {
    let Some((body, seal)) = sealed.split_last_chunk() else {
        return Err(Damaged::Truncated { wanted: 4, left: sealed.len() });
    };
    let (sealed, found) = (u32::from_le_bytes(*seal), crc32fast::hash(body));
    if sealed == found { Ok(body) } else { Err(Damaged::Checksum { sealed, found }) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::{any, proptest};

    fn parcel(small: (u8, u16, bool), large: (u32, u64, i64), piece: &[u8], list: &[u16]) -> Vec<u8> {
        let mut out = Vec::new();
        put_u8(&mut out, small.0);
        put_u16(&mut out, small.1);
        put_flag(&mut out, small.2);
        put_u32(&mut out, large.0);
        put_u64(&mut out, large.1);
        put_i64(&mut out, large.2);
        put_bytes(&mut out, piece);
        put_count(&mut out, list.len());
        list.iter().for_each(|item| put_u16(&mut out, *item));
        out
    }

    type Unpacked = ((u8, u16, bool), (u32, u64, i64), Bytes, Vec<u16>);

    fn unpack(mut reader: Reader<'_>) -> Result<Unpacked, Damaged> {
        let small = (reader.u8()?, reader.u16()?, reader.flag()?);
        let large = (reader.u32()?, reader.u64()?, reader.i64()?);
        let piece = reader.shared()?;
        let list = (0..reader.count(2)?).map(|_| reader.u16()).collect::<Result<_, _>>()?;
        reader.finish()?;
        Ok((small, large, piece, list))
    }

    proptest! {
        #[test]
        fn values_round_trip_and_truncated_or_trailing_bytes_are_rejected(
            small in any::<(u8, u16, bool)>(), large in any::<(u32, u64, i64)>(), piece: Vec<u8>, list: Vec<u16>,
        ) {
            let whole = parcel(small, large, &piece, &list);
            let expected = Ok((small, large, Bytes::from(piece), list));
            assert_eq!(unpack(Reader::new(&whole)), expected);
            assert_eq!(unpack(Reader::over(&Bytes::from(whole.clone()))), expected);
            for length in 0..whole.len() {
                assert!(matches!(unpack(Reader::new(&whole[..length])), Err(Damaged::Truncated { .. })));
            }
            let longer = [&whole[..], &[0]].concat();
            assert!(matches!(unpack(Reader::new(&longer)), Err(Damaged::Malformed(_))));
        }

        #[test]
        fn any_bytes_are_read_without_a_panic(bytes: Vec<u8>) {
            let _ = unpack(Reader::new(&bytes));
            let _ = unseal(&bytes);
        }

        #[test]
        fn one_changed_byte_fails_the_checksum(body: Vec<u8>, at: usize, change in 1u8..) {
            let mut sealed = seal(body.clone());
            assert_eq!(unseal(&sealed), Ok(&body[..]));
            let at = at % sealed.len();
            sealed[at] ^= change;
            let refused = matches!(unseal(&sealed), Err(Damaged::Checksum { .. }));
            assert!(refused);
        }
    }

    #[test]
    fn a_shared_piece_is_a_view_of_the_buffer() {
        let mut out = vec![];
        put_bytes(&mut out, b"abc");
        out.extend_from_slice(b"de");
        let buffer = Bytes::from(seal(out));
        let mut reader = Reader::within(unseal(&buffer).unwrap(), &buffer);
        let (piece, tail) = (reader.shared().unwrap(), reader.shared_slice(2).unwrap());
        assert_eq!((&piece[..], &tail[..]), (&b"abc"[..], &b"de"[..]));
        assert_eq!(piece.as_ptr(), buffer[4..].as_ptr());
        assert_eq!(tail.as_ptr(), buffer[7..].as_ptr());
    }

    #[test]
    fn a_failed_read_consumes_nothing() {
        let mut out = vec![];
        put_u32(&mut out, u32::MAX);
        put_u8(&mut out, 2);
        let mut reader = Reader::new(&out);
        assert!(reader.u64().is_err() && reader.bytes().is_err() && reader.count(1).is_err());
        assert_eq!(reader.count(0), Err(Damaged::Truncated { wanted: u32::MAX as usize, left: 1 }));
        assert_eq!(reader.u32(), Ok(u32::MAX));
        assert!(matches!(reader.flag(), Err(Damaged::Malformed(_))));
        assert_eq!((reader.remaining(), reader.rest(), reader.remaining()), (1, &[2u8][..], 0));
    }
}
