//! Encodes replies in RESP2 or RESP3.
//!
//! # Contract
//! - Each call appends one complete reply to the buffer, which the `redis-protocol` crate can decode. Large values are
//!   shared with the buffer instead of being copied ([`Body`]).
//! - Errors and simple strings never contain a line ending, so a client cannot forge a reply through the contents of a
//!   key.
//! - Maps keep their order.
//!
//! Every reply type is encoded directly instead of through the frames of `redis-protocol`. On the hot path this is
//! measurably faster (`benches/micro/parser.rs`). For the other types, that crate would lose the order of maps, which
//! it stores in a hash map, and would format doubles differently from Redis.

use crate::domain::collection::{Member, score};
use crate::resp::listed::{Listed, Shape};
use crate::resp::reply::Reply;
use crate::util::codec::body::{Body, blob_bytes_min};
use bytes::Bytes;

/// The number of members that are read from a collection at a time.
const READ_AT_ONCE: usize = 256;

/// Enough bytes for the header and line ending of a bulk string, or for any integer.
const FRAMING_BYTES: usize = 32;

/// The protocol a connection speaks. Every connection starts with RESP2; HELLO changes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// The default, and the only protocol before Redis 6.
    #[default]
    Resp2,
    /// The protocol of `HELLO 3`.
    Resp3,
}

impl Reply {
    /// Encodes the reply into one contiguous buffer.
    pub fn encoded(&self, protocol: Protocol) -> Bytes {
        let bytes = match self {
            Reply::Integer(0) => return Bytes::from_static(b":0\r\n"),
            Reply::Integer(1) => return Bytes::from_static(b":1\r\n"),
            Reply::Bulk(value) if value.len() < blob_bytes_min() => value.len(),
            // This is a guess, which spares most small replies from growing several times.
            Reply::Array(items) | Reply::Set(items) => items.len().min(READ_AT_ONCE) * FRAMING_BYTES,
            _ => 0,
        };
        let mut out = Body::from(Vec::with_capacity(bytes + FRAMING_BYTES));
        self.encode(protocol, &mut out);
        out.into_bytes()
    }

    /// Writes the reply to the end of `out`.
    pub fn encode(&self, protocol: Protocol, out: &mut Body) {
        let resp3 = protocol == Protocol::Resp3;
        match self {
            Reply::Ok => out.end().extend_from_slice(b"+OK\r\n"),
            Reply::Bulk(bytes) => put_value(bytes, out),
            Reply::Integer(number) => put_header(b':', *number, out),
            Reply::Null | Reply::NullArray if resp3 => out.end().extend_from_slice(b"_\r\n"),
            Reply::Null => out.end().extend_from_slice(b"$-1\r\n"),
            Reply::NullArray => out.end().extend_from_slice(b"*-1\r\n"),
            Reply::Simple(text) => put_line(b'+', text, out),
            Reply::Status(text) => put_line(b'+', text, out),
            Reply::Error(text) => put_line(b'-', text, out),
            Reply::Array(items) => put_items(b'*', items, protocol, out),
            Reply::Set(items) => put_items(if resp3 { b'~' } else { b'*' }, items, protocol, out),
            Reply::Push(items) => put_items(if resp3 { b'>' } else { b'*' }, items, protocol, out),
            Reply::Several(replies) => replies.iter().for_each(|reply| reply.encode(protocol, out)),
            Reply::Map(pairs) => {
                put_map_length(pairs.len(), protocol, out);
                put_each(pairs, protocol, out);
            }
            Reply::Boolean(truth) if resp3 => put_line(b'#', if *truth { "t" } else { "f" }, out),
            Reply::Boolean(truth) => put_header(b':', i64::from(*truth), out),
            Reply::BigNumber(digits) if resp3 => put_line(b'(', digits, out),
            Reply::BigNumber(digits) => put_bulk(digits.as_bytes(), out),
            Reply::Attributed(attributes, reply) => {
                if resp3 {
                    put_length(b'|', attributes.len(), out);
                    put_each(attributes, protocol, out);
                }
                reply.encode(protocol, out);
            }
            Reply::Double(number) if resp3 => put_line(b',', &double(*number), out),
            Reply::Double(number) => put_bulk(double(*number).as_bytes(), out),
            Reply::Verbatim(text) if resp3 => {
                put_length(b'=', text.len() + 4, out);
                let out = out.end();
                out.extend_from_slice(b"txt:");
                out.extend_from_slice(text.as_bytes());
                out.extend_from_slice(b"\r\n");
            }
            Reply::Verbatim(text) => put_bulk(text.as_bytes(), out),
            Reply::Encoded(bytes) => out.put(bytes),
            Reply::Listed(listed) => {
                listed.encode_head(protocol, out);
                let _ = listed.encode_from(0, usize::MAX, protocol, out);
            }
        }
    }

    /// Encodes the reply from position `place`, which starts at 0, until `out` holds `bytes_max` bytes. Returns the
    /// position to continue from, or `None` if the reply is complete.
    pub fn encode_from(&self, place: usize, bytes_max: usize, protocol: Protocol, out: &mut Body) -> Option<usize> {
        // Position 0 is the header, so the items start at 1.
        let (is_first, from) = (place == 0, place.saturating_sub(1));
        let next = match self {
            Reply::Array(items) | Reply::Set(items) => {
                if is_first {
                    let is_set = matches!(self, Reply::Set(_)) && protocol == Protocol::Resp3;
                    put_length(if is_set { b'~' } else { b'*' }, items.len(), out);
                }
                put_some(items, (from, bytes_max), out, |item, out| item.encode(protocol, out))
            }
            Reply::Map(pairs) => {
                if is_first {
                    put_map_length(pairs.len(), protocol, out);
                }
                put_some(pairs, (from, bytes_max), out, |pair, out| put_each(std::slice::from_ref(pair), protocol, out))
            }
            Reply::Listed(listed) => {
                if is_first {
                    listed.encode_head(protocol, out);
                }
                listed.encode_from(from, bytes_max, protocol, out)
            }
            whole => {
                whole.encode(protocol, out);
                None
            }
        };
        next.map(|from| from + 1)
    }
}

impl Listed {
    /// Encodes the header that precedes the members.
    fn encode_head(&self, protocol: Protocol, out: &mut Body) {
        let length = self.listing.len();
        match (self.shape, protocol) {
            (Shape::Map, Protocol::Resp3) => put_length(b'%', length, out),
            (Shape::Set, Protocol::Resp3) => put_length(b'~', length, out),
            (Shape::Map | Shape::Scores, Protocol::Resp2) => put_length(b'*', 2 * length, out),
            _ => put_length(b'*', length, out),
        }
    }

    /// Encodes members from index `from` until `out` holds `bytes_max` bytes. Returns the next index, if any remain.
    fn encode_from(&self, mut from: usize, bytes_max: usize, protocol: Protocol, out: &mut Body) -> Option<usize> {
        while from < self.listing.len() {
            if out.len() >= bytes_max {
                return Some(from);
            }
            let Some(members) = self.listing.members(from, READ_AT_ONCE) else {
                out.break_off();
                break;
            };
            members.into_iter().for_each(|member| self.encode_member(member, protocol, out));
            from += READ_AT_ONCE;
        }
        None
    }

    fn encode_member(&self, Member { name, value }: Member, protocol: Protocol, out: &mut Body) {
        match self.shape {
            Shape::Names | Shape::Set => Reply::Bulk(name).encode(protocol, out),
            Shape::Values => Reply::Bulk(value).encode(protocol, out),
            Shape::Map => {
                Reply::Bulk(name).encode(protocol, out);
                Reply::Bulk(value).encode(protocol, out);
            }
            Shape::Scores => {
                if protocol == Protocol::Resp3 {
                    put_length(b'*', 2, out);
                }
                Reply::Bulk(name).encode(protocol, out);
                Reply::Double(score(&value).unwrap_or_default()).encode(protocol, out);
            }
        }
    }
}

/// An array of these bulk strings, which is the same in both protocols.
pub fn array_of_bulks(items: &[&[u8]]) -> Bytes {
    bulks((b'*', items.len()), items)
}

/// Encodes a map from alternating names and values.
pub fn map_of_bulks(items: &[impl AsRef<[u8]>], protocol: Protocol) -> Bytes {
    match protocol {
        Protocol::Resp2 => bulks((b'*', items.len()), items),
        Protocol::Resp3 => bulks((b'%', items.len() / 2), items),
    }
}

fn bulks((kind, length): (u8, usize), items: &[impl AsRef<[u8]>]) -> Bytes {
    let bytes: usize = items.iter().map(|item| item.as_ref().len() + FRAMING_BYTES / 2).sum();
    let mut out = Body::from(Vec::with_capacity(bytes + 2 * FRAMING_BYTES));
    put_length(kind, length, &mut out);
    items.iter().for_each(|item| put_bulk(item.as_ref(), &mut out));
    out.into_bytes()
}

/// Encodes items from index `from` until `out` holds `bytes_max` bytes. Returns the next index, if any remain.
fn put_some<T>(
    items: &[T],
    (from, bytes_max): (usize, usize),
    out: &mut Body,
    put: impl Fn(&T, &mut Body),
) -> Option<usize> {
    for (at, item) in items.iter().enumerate().skip(from) {
        if out.len() >= bytes_max {
            return Some(at);
        }
        put(item, out);
    }
    None
}

fn put_items(kind: u8, items: &[Reply], protocol: Protocol, out: &mut Body) {
    put_length(kind, items.len(), out);
    for item in items {
        item.encode(protocol, out);
    }
}

fn put_map_length(pairs: usize, protocol: Protocol, out: &mut Body) {
    match protocol {
        Protocol::Resp2 => put_length(b'*', pairs * 2, out),
        Protocol::Resp3 => put_length(b'%', pairs, out),
    }
}

fn put_each(pairs: &[(Reply, Reply)], protocol: Protocol, out: &mut Body) {
    for (key, value) in pairs {
        key.encode(protocol, out);
        value.encode(protocol, out);
    }
}

fn put_value(value: &Bytes, out: &mut Body) {
    if value.len() < blob_bytes_min() {
        return put_bulk(value, out);
    }
    put_length(b'$', value.len(), out);
    out.put(value);
    out.end().extend_from_slice(b"\r\n");
}

fn put_bulk(bytes: &[u8], out: &mut Body) {
    // Reserve once for the header, the content and the line ending.
    out.end().reserve(bytes.len() + FRAMING_BYTES);
    put_length(b'$', bytes.len(), out);
    let out = out.end();
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

fn put_length(kind: u8, length: usize, out: &mut Body) {
    let digit = |unit: usize| b'0' + (length / unit % 10) as u8;
    // Most lengths have few digits, and the compiler inlines a copy of a fixed size.
    match length {
        0..10 => out.end().extend_from_slice(&[kind, digit(1), b'\r', b'\n']),
        10..100 => out.end().extend_from_slice(&[kind, digit(10), digit(1), b'\r', b'\n']),
        100..1000 => out.end().extend_from_slice(&[kind, digit(100), digit(10), digit(1), b'\r', b'\n']),
        _ => put_digits(kind, itoa::Buffer::new().format(length), out),
    }
}

fn put_header(kind: u8, number: i64, out: &mut Body) {
    put_digits(kind, itoa::Buffer::new().format(number), out);
}

fn put_digits(kind: u8, digits: &str, out: &mut Body) {
    let mut line = [0; 24];
    let end = digits.len() + 1;
    line[0] = kind;
    line[1..end].copy_from_slice(digits.as_bytes());
    line[end..end + 2].copy_from_slice(b"\r\n");
    out.end().extend_from_slice(&line[..end + 2]);
}

/// Encodes one line. Line endings in the text become spaces, because a client could otherwise forge replies.
fn put_line(kind: u8, text: &str, out: &mut Body) {
    let out = out.end();
    out.reserve(text.len() + 3);
    out.extend_from_slice(&[kind]);
    let start = out.len();
    out.extend_from_slice(text.as_bytes());
    for byte in &mut out[start..] {
        if matches!(byte, b'\r' | b'\n') {
            *byte = b' ';
        }
    }
    out.extend_from_slice(b"\r\n");
}

/// The largest magnitude that Redis prints as an integer, which is half of `i64::MAX`.
const INTEGER_LIMIT: f64 = 4_611_686_018_427_387_904.0;

/// Formats a double as Redis 7.2 does: with the fewest digits that round-trip, no decimal point for an integer, and an
/// exponent if the plain form would be too long.
pub fn double(number: f64) -> String {
    if number.is_nan() {
        return "nan".to_owned();
    }
    if number.is_infinite() {
        return if number > 0.0 { "inf" } else { "-inf" }.to_owned();
    }
    if number == 0.0 {
        return if number.is_sign_negative() { "-0" } else { "0" }.to_owned();
    }
    if number.fract() == 0.0 && number.abs() <= INTEGER_LIMIT {
        return itoa::Buffer::new().format(number as i64).to_owned();
    }
    let scientific = format!("{number:e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    // The number equals its digits, read as one integer, times ten to this power.
    let scale = exponent - (digits - 1);
    let plain_integer = scale >= 0 && exponent < digits + 7;
    let plain_decimal = scale < 0 && (scale > -7 || exponent.abs() < 4);
    if plain_integer || plain_decimal {
        return number.to_string();
    }
    format!("{mantissa}e{exponent:+}")
}

#[cfg(test)]
mod tests;
