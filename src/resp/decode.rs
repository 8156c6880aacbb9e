//! Decodes RESP2 and RESP3 replies, from memory or from a stream.
//!
//! The `redis-protocol` crate does not fit here. It loses the order of maps and sets, does not limit nesting, and
//! parses an incomplete reply from the start each time that more of it arrives.

use super::reply::Reply;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use std::io::{self, BufRead, ErrorKind, Read};

/// The longest line that a stream may contain.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// The deepest nesting that a stream may contain.
const DEPTH_MAX: usize = 16;

/// Decodes a reply that a node has encoded, such as a [`Reply::Encoded`]. Bulk strings share the memory of `encoded`.
pub fn decode(encoded: &Bytes) -> Option<Reply> {
    reply(&mut Buffer { whole: encoded, rest: encoded }, usize::MAX).ok()
}

/// Whether an encoded reply is a null string or a null array. The cost does not depend on the size of the reply.
pub fn is_null(encoded: &Bytes) -> bool {
    encoded.len() <= b"$-1\r\n".len() && decode(encoded) == Some(Reply::Null)
}

/// Reads one reply from an untrusted stream, using `line` as scratch space. Memory grows with the bytes that arrive,
/// not with the lengths that they declare.
///
/// A truncated reply fails with `UnexpectedEof`, and a malformed one with `InvalidData`.
pub fn read_reply(input: &mut dyn BufRead, line: &mut Vec<u8>) -> io::Result<Reply> {
    reply(&mut Stream { input, line }, DEPTH_MAX)
}

trait Source {
    /// Consumes a line, including its line feed.
    fn line(&mut self) -> io::Result<&[u8]>;
    /// Consumes `length` bytes and the CRLF after them.
    fn bulk(&mut self, length: usize) -> io::Result<Bytes>;
}

struct Buffer<'a> {
    whole: &'a Bytes,
    rest: &'a [u8],
}

impl Source for Buffer<'_> {
    fn line(&mut self) -> io::Result<&[u8]> {
        let end = memchr::memchr(b'\n', self.rest).ok_or(ErrorKind::UnexpectedEof)?;
        let (line, rest) = self.rest.split_at(end + 1);
        self.rest = rest;
        Ok(line)
    }

    fn bulk(&mut self, length: usize) -> io::Result<Bytes> {
        let (bytes, rest) = self.rest.split_at_checked(length).ok_or(ErrorKind::UnexpectedEof)?;
        self.rest = rest.strip_prefix(b"\r\n").ok_or_else(malformed)?;
        Ok(self.whole.slice_ref(bytes))
    }
}

struct Stream<'a> {
    input: &'a mut dyn BufRead,
    line: &'a mut Vec<u8>,
}

impl Source for Stream<'_> {
    fn line(&mut self) -> io::Result<&[u8]> {
        self.line.clear();
        let length = self.input.take(LINE_BYTES_MAX).read_until(b'\n', self.line)?;
        match self.line.last() {
            Some(b'\n') => Ok(self.line),
            _ if length as u64 == LINE_BYTES_MAX => Err(malformed()),
            _ => Err(ErrorKind::UnexpectedEof.into()),
        }
    }

    fn bulk(&mut self, length: usize) -> io::Result<Bytes> {
        let mut bytes = Vec::with_capacity(length.min(1 << 20));
        self.input.take(length as u64).read_to_end(&mut bytes)?;
        let mut end = [0; 2];
        self.input.read_exact(&mut end)?;
        if end == *b"\r\n" { Ok(bytes.into()) } else { Err(malformed()) }
    }
}

/// Decodes a reply that has at most `depth` levels of nesting.
fn reply(source: &mut impl Source, depth: usize) -> io::Result<Reply> {
    let &[kind, ref line @ .., b'\r', b'\n'] = source.line()? else { return Err(malformed()) };
    let number = parse_integer(line);
    Ok(match (kind, number.and_then(|number| usize::try_from(number).ok())) {
        (b'+', _) if line == b"OK" => Reply::Ok,
        (b'+', _) => Reply::Status(text(line)),
        (b'-', _) => Reply::Error(text(line)),
        (b':', _) => Reply::Integer(number.ok_or_else(malformed)?),
        (b',', _) => Reply::Double(String::from_utf8_lossy(line).parse().map_err(|_| malformed())?),
        (b'(', _) => Reply::BigNumber(text(line)),
        (b'#', _) if matches!(line, b"t" | b"f") => Reply::Boolean(line == b"t"),
        (b'_', _) if line.is_empty() => Reply::Null,
        (b'$' | b'*', _) if number == Some(-1) => Reply::Null,
        (b'$', Some(length)) => Reply::Bulk(source.bulk(length)?),
        // The text follows its format, such as `txt:`.
        (b'=', Some(length @ 4..)) => Reply::Verbatim(text(&source.bulk(length)?[4..])),
        _ if depth == 0 => return Err(malformed()),
        (b'*', Some(count)) => Reply::Array(items(source, count, depth - 1)?),
        (b'>', Some(count)) => Reply::Push(items(source, count, depth - 1)?),
        (b'~', Some(count)) => Reply::Set(items(source, count, depth - 1)?),
        (b'%', Some(count)) => Reply::Map(pairs(source, count, depth - 1)?),
        (b'|', Some(count)) => Reply::Attributed(pairs(source, count, depth - 1)?, Box::new(reply(source, depth - 1)?)),
        _ => return Err(malformed()),
    })
}

fn items(source: &mut impl Source, count: usize, depth: usize) -> io::Result<Vec<Reply>> {
    (0..count).map(|_| reply(source, depth)).collect()
}

fn pairs(source: &mut impl Source, count: usize, depth: usize) -> io::Result<Vec<(Reply, Reply)>> {
    (0..count).map(|_| Ok((reply(source, depth)?, reply(source, depth)?))).collect()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn malformed() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "the reply is not in the Redis protocol; check the port, and whether it needs rediss://",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(encoded: &str) -> Result<Reply, ErrorKind> {
        read_reply(&mut encoded.as_bytes(), &mut Vec::new()).map_err(|error| error.kind())
    }

    #[test]
    fn every_type_decodes_once_it_is_complete() {
        let pair = |number| (Reply::Integer(number), Reply::Null);
        for (encoded, expected) in [
            ("+OK\r\n", Reply::Ok),
            ("+PONG\r\n", Reply::Status("PONG".into())),
            ("-ERR no\r\n", Reply::error("ERR no")),
            (":-9223372036854775808\r\n", Reply::Integer(i64::MIN)),
            (",-inf\r\n", Reply::Double(f64::NEG_INFINITY)),
            ("(12\r\n", Reply::BigNumber("12".into())),
            ("_\r\n", Reply::Null),
            ("$-1\r\n", Reply::Null),
            ("*-1\r\n", Reply::Null),
            ("=6\r\ntxt:hi\r\n", Reply::Verbatim("hi".into())),
            ("*2\r\n$0\r\n\r\n$2\r\n\r\n\r\n", Reply::Array(vec![Reply::text(""), Reply::text("\r\n")])),
            (">0\r\n", Reply::Push(vec![])),
            ("~2\r\n#t\r\n#f\r\n", Reply::Set(vec![Reply::Boolean(true), Reply::Boolean(false)])),
            ("%2\r\n:2\r\n_\r\n:1\r\n_\r\n", Reply::Map(vec![pair(2), pair(1)])),
            ("|1\r\n:1\r\n_\r\n+OK\r\n", Reply::Attributed(vec![pair(1)], Box::new(Reply::Ok))),
        ] {
            assert_eq!(is_null(&encoded.into()), expected == Reply::Null, "{encoded:?}");
            assert_eq!((decode(&encoded.into()), read(encoded)), (Some(expected.clone()), Ok(expected)));
            for part in (0..encoded.len()).map(|end| &encoded[..end]) {
                assert_eq!((decode(&part.into()), read(part)), (None, Err(ErrorKind::UnexpectedEof)), "{part:?}");
            }
        }
    }

    #[test]
    fn malformed_replies_are_rejected() {
        for encoded in ["HTTP/1.1 400\r\n", "+OK\n", ":x\r\n", "$-2\r\n", "$1\r\nabc", "=1\r\na\r\n", "#x\r\n"] {
            assert_eq!((decode(&encoded.into()), read(encoded)), (None, Err(ErrorKind::InvalidData)), "{encoded:?}");
        }
    }

    #[test]
    fn a_stream_cannot_exhaust_the_stack_or_memory() {
        for repeated in ["*1\r\n", "|0\r\n", "+"] {
            assert_eq!(read(&repeated.repeat(100_000)), Err(ErrorKind::InvalidData));
        }
        for kind in ['$', '*', '%'] {
            assert_eq!(read(&format!("{kind}{}\r\n", i64::MAX)), Err(ErrorKind::UnexpectedEof));
        }
    }
}
