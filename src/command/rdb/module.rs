//! The values of the types that Redis implements in modules.
//!
//! ```text
//! length   the type's name (nine characters of 6 bits each), then its encoding (10 bits)
//! items    each starts with a length: 2 an unsigned integer as a length, 4 an f64 (little-endian), 5 a string
//! 0        the end
//! ```
//! A type provides a [`Format`], and lists it in [`FORMATS`].

pub mod bloom;
pub mod cbor;
pub mod format;
pub mod json;

use super::reader::{Limits, take_length};
use super::writer::put_length;
use crate::command::types::bloom::filter::Filter;
use crate::domain::collection::{Collection, Held, Kind};
use bytes::Bytes;
use format::{END, Format, Items, Problem};

/// The RDB type of all these values.
pub const TYPE: u8 = 7;

const FORMATS: &[Format] = &[bloom::FORMAT, json::FORMAT];

const ENCODING_BITS: u32 = 10;
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// The format of a type, unless RDB has a type number for it.
pub fn format_of(kind: Kind) -> Option<&'static Format> {
    FORMATS.iter().find(|format| format.kind == kind)
}

/// The size of a value in RDB if its type can be much larger there than in storage, and otherwise 0.
pub fn expanded_bytes(held: &Held) -> usize {
    let Held::Collection(Collection { kind: Kind::Bloom, members, .. }) = held else { return 0 };
    Filter::open(&members.as_slice()).bytes()
}

fn name_bits(kind: Kind) -> u64 {
    let digit = |letter: u8| ALPHABET.iter().position(|own| *own == letter).unwrap_or(0) as u64;
    kind.name().bytes().fold(0, |bits, letter| bits << 6 | digit(letter))
}

/// Reads a value without its type number.
pub(super) fn open(bytes: &mut Bytes, limits: &mut Limits<'_>) -> Result<Collection, Problem> {
    let id = take_length(bytes).ok_or(Problem::Damaged)?;
    let format = FORMATS.iter().find(|format| name_bits(format.kind) == id >> ENCODING_BITS);
    let format = format.ok_or(Problem::Unsupported("module's value"))?;
    let members = (format.read)(id % (1 << ENCODING_BITS), &mut Items::new(bytes, limits))?;
    take_length(bytes).filter(|end| *end == u64::from(END)).ok_or(Problem::Damaged)?;
    Ok(Collection::new(format.kind, members))
}

/// Appends the name and encoding that precede a value's items.
pub(super) fn put_id(out: &mut Vec<u8>, format: &Format) {
    put_length(out, name_bits(format.kind) << ENCODING_BITS | format.encoding);
}

/// Appends a value without its type number.
pub(super) fn put(out: &mut Vec<u8>, format: &Format, collection: &Collection) {
    put_id(out, format);
    (format.write)(out, &collection.members);
    out.push(END);
}
