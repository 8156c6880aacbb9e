//! Converts Redis 8.8's binary JSON to text.
//!
//! The encoding is CBOR (RFC 8949) with definite lengths. An array of numbers may be one of the little-endian typed
//! arrays of RFC 8746. The text is written while the input is read, because a tree would be many times as large.

use super::format::Problem;
use crate::command::types::json::limits::{DEPTH_MAX, DOCUMENT_BYTES_MAX};
use bytes::BufMut;
use ciborium_ll::{Decoder, Header, simple};
use half::{bf16, f16};
use serde::Serialize;

/// The problem of a document that Dynamis cannot store.
pub const OVERSIZED: Problem = Problem::Oversized("JSON document beyond the limits on size and depth");

/// The problem of a document that an unknown release of RedisJSON has saved.
pub const UNKNOWN_ENCODING: Problem = Problem::Unsupported("JSON document in an unknown encoding");

/// RFC 8746 has no tag for bfloat16, so RedisJSON uses this one.
const BFLOAT16_TAG: u64 = 0x1_0000;

/// No byte becomes more text than this. The extreme case is a bfloat16 with 17 digits, a sign and an exponent.
const EXPANSION_MAX: usize = 13;

/// The most text that [`to_text`] returns for this input.
pub fn text_bytes_max(cbor: &[u8]) -> usize {
    cbor.len().saturating_mul(EXPANSION_MAX).min(DOCUMENT_BYTES_MAX)
}

/// Returns the JSON text of a document. Floats keep their exact values, because by default RedisJSON packs an array
/// only if that loses nothing.
pub fn to_text(cbor: &[u8]) -> Result<Vec<u8>, Problem> {
    let mut converter = Converter { rest: cbor, text: Vec::new() };
    converter.value(0)?;
    if converter.rest.is_empty() { Ok(converter.text) } else { Err(Problem::Damaged) }
}

struct Converter<'a> {
    rest: &'a [u8],
    text: Vec<u8>,
}

impl<'a> Converter<'a> {
    fn header(&mut self) -> Result<Header, Problem> {
        Decoder::from(&mut self.rest).pull().map_err(|_| Problem::Damaged)
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Problem> {
        self.rest.split_off(..length).ok_or(Problem::Damaged)
    }

    /// Converts a value that is inside `depth` arrays and objects.
    fn value(&mut self, depth: usize) -> Result<(), Problem> {
        match self.header()? {
            Header::Positive(number) => self.scalar(number),
            Header::Negative(inverted) => self.scalar(!i64::try_from(inverted).map_err(|_| Problem::Damaged)?),
            Header::Float(number) => self.scalar(number),
            Header::Simple(simple::FALSE) => self.scalar(false),
            Header::Simple(simple::TRUE) => self.scalar(true),
            Header::Simple(simple::NULL) => self.scalar(()),
            Header::Text(Some(length)) => self.string(length),
            Header::Array(_) | Header::Map(_) | Header::Tag(_) if depth == DEPTH_MAX => Err(OVERSIZED),
            Header::Array(Some(count)) => self.sequence(*b"[]", count, |this, _| this.value(depth + 1)),
            Header::Map(Some(count)) => self.sequence(*b"{}", count, |this, _| this.member(depth + 1)),
            Header::Tag(tag) => self.typed_array(tag),
            Header::Text(None) | Header::Array(None) | Header::Map(None) => Err(UNKNOWN_ENCODING),
            Header::Simple(_) | Header::Bytes(_) | Header::Break => Err(Problem::Damaged),
        }
    }

    fn member(&mut self, depth: usize) -> Result<(), Problem> {
        let Header::Text(Some(length)) = self.header()? else { return Err(Problem::Damaged) };
        self.string(length)?;
        self.text.push(b':');
        self.value(depth)
    }

    fn string(&mut self, length: usize) -> Result<(), Problem> {
        let string = str::from_utf8(self.take(length)?).map_err(|_| Problem::Damaged)?;
        self.scalar(string)
    }

    fn scalar(&mut self, value: impl Serialize) -> Result<(), Problem> {
        let room = DOCUMENT_BYTES_MAX.saturating_sub(self.text.len());
        serde_json::to_writer((&mut self.text).limit(room).writer(), &value).map_err(|_| OVERSIZED)
    }

    fn sequence(
        &mut self,
        [opening, closing]: [u8; 2],
        count: usize,
        mut entry: impl FnMut(&mut Self, usize) -> Result<(), Problem>,
    ) -> Result<(), Problem> {
        self.text.push(opening);
        for index in 0..count {
            self.text.extend((index > 0).then_some(b','));
            entry(self, index)?;
        }
        self.text.push(closing);
        if self.text.len() <= DOCUMENT_BYTES_MAX { Ok(()) } else { Err(OVERSIZED) }
    }

    fn typed_array(&mut self, tag: u64) -> Result<(), Problem> {
        match tag {
            64 => self.numbers(u8::from_le_bytes),
            69 => self.numbers(u16::from_le_bytes),
            70 => self.numbers(u32::from_le_bytes),
            71 => self.numbers(u64::from_le_bytes),
            72 => self.numbers(i8::from_le_bytes),
            77 => self.numbers(i16::from_le_bytes),
            78 => self.numbers(i32::from_le_bytes),
            79 => self.numbers(i64::from_le_bytes),
            84 => self.numbers(|bytes| f64::from(f16::from_le_bytes(bytes))),
            85 => self.numbers(|bytes| f64::from(f32::from_le_bytes(bytes))),
            86 => self.numbers(f64::from_le_bytes),
            BFLOAT16_TAG => self.numbers(|bytes| f64::from(bf16::from_le_bytes(bytes))),
            _ => Err(UNKNOWN_ENCODING),
        }
    }

    fn numbers<const WIDTH: usize, T: Serialize>(&mut self, decode: fn([u8; WIDTH]) -> T) -> Result<(), Problem> {
        let Header::Bytes(Some(length)) = self.header()? else { return Err(Problem::Damaged) };
        let (numbers, []) = self.take(length)?.as_chunks::<WIDTH>() else { return Err(Problem::Damaged) };
        self.sequence(*b"[]", numbers.len(), |this, index| this.scalar(decode(numbers[index])))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::rdb::payload::tests::from_hex;

    fn converted(hex: &str) -> Result<String, Problem> {
        to_text(&from_hex(&hex.replace(' ', ""))).map(|text| String::from_utf8(text).unwrap())
    }

    #[test]
    fn every_type_is_converted() {
        for (cbor, text) in [
            ("a2 617a 83f4f5f6 6122 82a080", r#"{"z":[false,true,null],"\"":[{},[]]}"#),
            ("82 1bffffffffffffffff 3b7fffffffffffffff", "[18446744073709551615,-9223372036854775808]"),
            ("83 f93c00 f94248 fb3fb999999999999a", "[1.0,3.140625,0.1]"),
            ("83 d840 4201ff d848 4201ff d840 40", "[[1,255],[1,-1],[]]"),
            ("82 d845 42feff d84d 42feff", "[[65534],[-2]]"),
            ("82 d846 44feffffff d84e 44feffffff", "[[4294967294],[-2]]"),
            ("82 d847 48feffffffffffffff d84f 48feffffffffffffff", "[[18446744073709551614],[-2]]"),
            ("d854 4c b15c cf5f 48c2 ff7b 0000 007c", "[300.25,499.75,-3.140625,65504.0,0.0,null]"),
            (
                "83 da00010000 42cd3d d855 44cdcccc3d d856 489a9999999999b93f",
                "[[0.10009765625],[0.10000000149011612],[0.1]]",
            ),
        ] {
            assert_eq!(converted(cbor).as_deref(), Ok(text));
        }
    }

    #[test]
    fn malformed_input_is_refused() {
        for cbor in ["", "0000", "9bffffffffffffffff00", "7bffffffffffffffff", "61ff", "a10000", "d845 4100", "d84000"]
        {
            assert_eq!(converted(cbor), Err(Problem::Damaged), "{cbor}");
        }
        assert_eq!(converted("d841 420001"), Err(UNKNOWN_ENCODING));
    }

    #[test]
    fn size_and_depth_are_limited() {
        assert!(converted(&("81".repeat(DEPTH_MAX) + "00")).is_ok());
        for innermost in ["80", "a0", "d84040"] {
            assert_eq!(converted(&("81".repeat(DEPTH_MAX) + innermost)), Err(OVERSIZED));
        }
        // The text is too long only because of its quotes.
        let length = DOCUMENT_BYTES_MAX - 1;
        let string = [&[0x7a][..], &(length as u32).to_be_bytes(), &vec![b'a'; length]].concat();
        assert_eq!(to_text(&string).err(), Some(OVERSIZED));
    }
}
