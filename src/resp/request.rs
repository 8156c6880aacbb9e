//! Requests, and the incremental parser that removes them from the front of a read buffer.
//!
//! # Contract
//! - [`RequestParser::next`] yields the same requests however the byte stream was split.
//! - A request is an array of bulk strings or one inline line. Empty arrays and blank lines are skipped.
//! - Arguments are slices of the read buffer; only quoted inline arguments are copied.
//! - As in Redis, the two bytes after a length or a bulk string are assumed to be a line ending and are not checked.
//!
//! # Invariants
//! - Every count and length is validated as soon as it is parsed, before the parser waits for the data.
//! - Memory grows with the bytes received. A declared size reserves at most [`LARGEST_ROOM`], or [`ROOM_SHARE`] times
//!   the bytes received so far.
//! - After an error, every later call returns the same error, because the rest of the stream cannot be interpreted.
//!
//! # Large values
//! The buffer grows only in [`RequestParser::make_room`], and in large steps. The start of an incomplete request is
//! therefore moved only a few times, and a buffer that earlier requests still share is replaced once instead of at
//! every read. A request larger than [`KEPT_ROOM`] takes the allocation with it, so that an idle connection does not
//! keep a buffer as large as the largest value it ever sent.
//!
//! # Skipping a request
//! A caller that has no memory for a partly received request can discard it with [`RequestParser::skip_unfinished`].
//! The requests after it are parsed as if it had been empty.
//!
//! The parser does not read sockets, send replies or know any commands. The connection detects HTTP's `POST` and
//! `Host:`.

use crate::util::codec::integer::parse_integer;
use crate::util::inline;
use bytes::{Buf, Bytes, BytesMut};
use smallvec::SmallVec;

/// A command's name and arguments. Never empty when it comes out of the parser.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// The name, followed by the arguments. They are slices of the read buffer, so copy any that you keep.
    pub arguments: SmallVec<[Bytes; 4]>,
}

/// The bytes reserved for the next read when no large bulk string is expected.
pub const USUAL_ROOM: usize = 16 * 1024;

/// The bytes that a declared length can reserve before any of its data has arrived.
pub const LARGEST_ROOM: usize = 1024 * 1024;

/// A declared length can also reserve this multiple of the bytes received so far.
const ROOM_SHARE: usize = 16;

/// After a request of more than this many bytes, the connection gets a new read buffer.
pub const KEPT_ROOM: usize = 64 * 1024;

/// The longest inline line, and the longest line announcing a length, in bytes.
const LINE_LIMIT: usize = 64 * 1024;

/// The maximum number of arguments before the client has authenticated.
const UNAUTHENTICATED_ARGUMENTS_MAX: i64 = 10;

/// The longest bulk string before the client has authenticated, in bytes.
const UNAUTHENTICATED_BULK_MAX: i64 = 16 * 1024;

/// The number of argument positions that stay allocated between requests.
const KEPT_SPANS: usize = 1024;

/// The limits for an authenticated client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of arguments in one request.
    pub request_arguments: usize,
    /// The longest bulk string, in bytes: `proto-max-bulk-len`.
    pub bulk_bytes: usize,
    /// The longest request, with its headers, in bytes: `client-query-buffer-limit`.
    pub request_bytes: usize,
}

impl Default for Limits {
    /// Redis 7's defaults: 2,147,483,647 arguments, 512 MiB and 1 GiB.
    fn default() -> Limits {
        Limits {
            request_arguments: i32::MAX as usize,
            bulk_bytes: 512 * 1024 * 1024,
            request_bytes: 1024 * 1024 * 1024,
        }
    }
}

/// A client's violation of the protocol. The connection replies to the earlier requests, sends `ERR ` and this text,
/// and closes. The invalid request does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The count after `*` is not a number, or exceeds [`Limits::request_arguments`].
    #[error("Protocol error: invalid multibulk length")]
    InvalidMultibulkLength,
    /// The length after `$` is not a number, is negative, or exceeds [`Limits::bulk_bytes`].
    #[error("Protocol error: invalid bulk length")]
    InvalidBulkLength,
    /// An array element starts with this byte instead of `$`.
    #[error("Protocol error: expected '$', got '{}'", char::from(*.0))]
    ExpectedBulk(u8),
    /// 64 KiB after `*` without a line end.
    #[error("Protocol error: too big mbulk count string")]
    TooBigMultibulkCount,
    /// 64 KiB without a line ending where `$` and a length were expected.
    #[error("Protocol error: too big bulk count string")]
    TooBigBulkCount,
    /// 64 KiB of an inline request without a line end.
    #[error("Protocol error: too big inline request")]
    TooBigInline,
    /// An inline request's quotes do not match.
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// More than 10 arguments before authentication.
    #[error("Protocol error: unauthenticated multibulk length")]
    UnauthenticatedMultibulkLength,
    /// A bulk string of more than 16 KiB before authentication.
    #[error("Protocol error: unauthenticated bulk length")]
    UnauthenticatedBulkLength,
    /// The request is longer than [`Limits::request_bytes`]. Redis closes the connection without a reply here.
    #[error("Protocol error: request exceeds client-query-buffer-limit")]
    TooBigRequest,
}

/// The start and the exclusive end of an argument, as offsets into the buffer.
type Span = (usize, usize);

/// One connection's parser. It must always get the same buffer, and must be the only consumer of that buffer.
#[derive(Debug, Default)]
pub struct RequestParser {
    limits: Limits,
    authenticated: bool,
    /// The offset up to which the buffer has been parsed.
    cursor: usize,
    /// There is no line ending between `cursor` and this offset.
    searched: usize,
    /// The complete arguments of the unfinished request.
    spans: Vec<Span>,
    /// The number of arguments that are still missing; 0 between requests.
    arguments_left: usize,
    /// The declared length of the argument at `cursor`, once its header has been parsed.
    bulk: Option<usize>,
    /// The missing bytes of the current argument, including its line ending.
    wanted: usize,
    /// The number of bytes to discard next, or `None` if the request is not being skipped.
    skipping: Option<usize>,
    broken: Option<ProtocolError>,
}

impl RequestParser {
    /// A parser for a fresh connection, which has not authenticated.
    pub fn new(limits: Limits) -> RequestParser {
        RequestParser { limits, ..RequestParser::default() }
    }

    /// Changes the limits for every length announced from now on.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Sets whether the full limits apply, because the client has authenticated or needs no password. This affects only
    /// headers that are parsed later, so run an `AUTH` before parsing the next request.
    pub fn set_authenticated(&mut self, authenticated: bool) {
        self.authenticated = authenticated;
    }

    /// How many more bytes the unfinished bulk string needs, with its line end; 0 when none was announced.
    pub fn wanted(&self) -> usize {
        self.wanted
    }

    /// The number of complete arguments in the unfinished request.
    pub fn complete_words(&self) -> usize {
        self.spans.len()
    }

    /// Ensures that `buffer` has at least [`USUAL_ROOM`] / 4 free bytes for the next read.
    ///
    /// The buffer grows by [`RequestParser::wanted`], but by no more than [`LARGEST_ROOM`] or [`ROOM_SHARE`] times the
    /// bytes received, apart from a vector's doubling. If the last read filled it, more data is probably waiting, so it
    /// grows to [`KEPT_ROOM`]. Larger reads pay off because each read becomes a batch that waits for a commit and a
    /// quorum.
    pub fn make_room(&self, buffer: &mut BytesMut) {
        if !buffer.is_empty() && buffer.len() == buffer.capacity() && buffer.len() + self.wanted < KEPT_ROOM / 2 {
            buffer.reserve(KEPT_ROOM - buffer.len());
        }
        if buffer.capacity() - buffer.len() < USUAL_ROOM / 4 {
            buffer.reserve(self.wanted.clamp(USUAL_ROOM, LARGEST_ROOM.max(buffer.len() * ROOM_SHARE)));
        }
    }

    /// Discards the unfinished request, if there is one. Its bytes are dropped as they arrive, and
    /// [`RequestParser::next`] then returns a request without arguments.
    pub fn skip_unfinished(&mut self) {
        if self.arguments_left > 0 && self.skipping.is_none() {
            let argument = self.bulk.take().map(|length| length + 2);
            self.arguments_left -= usize::from(argument.is_some());
            self.skipping = Some(argument.unwrap_or(0));
            self.wanted = 0;
            self.spans.clear();
        }
    }

    /// Removes the next request from the front of `buffer`, or returns `None` if it is incomplete.
    #[inline]
    pub fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
        if let Some(error) = self.broken {
            return Err(error);
        }
        let mut request = Request::default();
        match self.take(buffer, &mut request) {
            Ok(true) => Ok(Some(request)),
            Ok(false) => Ok(None),
            Err(error) => {
                self.broken = Some(error);
                Err(error)
            }
        }
    }

    /// Fills `request` in place, because moving such a large value between functions costs more than parsing it.
    fn take(&mut self, buffer: &mut BytesMut, request: &mut Request) -> Result<bool, ProtocolError> {
        if let Some(bytes) = self.skipping {
            return self.discard(buffer, bytes);
        }
        while self.arguments_left == 0 {
            match buffer.first() {
                None => return Ok(false),
                Some(b'*') => match self.array_header(buffer)? {
                    None => return Ok(false),
                    Some(0) => self.skip(buffer),
                    Some(arguments) => self.arguments_left = arguments,
                },
                Some(_) => match self.inline(buffer)? {
                    None => return Ok(false),
                    Some(arguments) if arguments.is_empty() => {}
                    Some(arguments) => {
                        request.arguments = arguments;
                        return Ok(true);
                    }
                },
            }
        }
        let complete = self.arguments(buffer)?;
        if complete {
            self.cut(buffer, request);
        }
        Ok(complete)
    }

    /// Parses `*count`, and treats a negative count as 0.
    fn array_header(&mut self, buffer: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let (end, count) = match buffer[self.cursor..] {
            [_, ones @ b'0'..=b'9', b'\r', _, ..] => (self.cursor + 2, i64::from(ones - b'0')),
            _ => {
                let Some(end) = self.line_end(buffer, ProtocolError::TooBigMultibulkCount)? else { return Ok(None) };
                (end, parse_integer(&buffer[self.cursor + 1..end]).ok_or(ProtocolError::InvalidMultibulkLength)?)
            }
        };
        let arguments = usize::try_from(count).unwrap_or(0);
        if arguments > self.limits.request_arguments {
            return Err(ProtocolError::InvalidMultibulkLength);
        }
        if count > UNAUTHENTICATED_ARGUMENTS_MAX && !self.authenticated {
            return Err(ProtocolError::UnauthenticatedMultibulkLength);
        }
        self.advance_to(end + 2);
        Ok(Some(arguments))
    }

    /// Parses arguments until the request is complete (`true`) or the buffer ends.
    fn arguments(&mut self, buffer: &[u8]) -> Result<bool, ProtocolError> {
        while self.arguments_left > 0 {
            let length = match self.bulk {
                Some(length) => length,
                None => match self.bulk_header(buffer)? {
                    Some(length) => length,
                    None => return Ok(false),
                },
            };
            let end = self.cursor + length;
            if end + 2 > buffer.len() {
                self.bulk = Some(length);
                self.wanted = end + 2 - buffer.len();
                return Ok(false);
            }
            self.spans.push((self.cursor, end));
            self.bulk = None;
            self.wanted = 0;
            self.arguments_left -= 1;
            self.advance_to(end + 2);
        }
        Ok(true)
    }

    /// Discards `bytes` bytes and the remaining arguments, until the request (`true`) or the buffer ends.
    fn discard(&mut self, buffer: &mut BytesMut, mut bytes: usize) -> Result<bool, ProtocolError> {
        loop {
            // Discard the part that has already been parsed too.
            self.skip(buffer);
            let come = bytes.min(buffer.len());
            buffer.advance(come);
            bytes -= come;
            self.skipping = (bytes > 0 || self.arguments_left > 0).then_some(bytes);
            if self.skipping.is_none() {
                return Ok(true);
            }
            if bytes > 0 {
                return Ok(false);
            }
            let Some(length) = self.bulk_header(buffer)? else { return Ok(false) };
            self.arguments_left -= 1;
            bytes = length + 2;
        }
    }

    /// Reads `$length`.
    #[inline(always)]
    fn bulk_header(&mut self, buffer: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let digit = |byte: u8| i64::from(byte - b'0');
        // Nearly every argument is shorter than 1,000 bytes.
        let (end, announced) = match buffer[self.cursor..] {
            [b'$', ones @ b'0'..=b'9', b'\r', _, ..] => (self.cursor + 2, digit(ones)),
            [b'$', tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', _, ..] => {
                (self.cursor + 3, 10 * digit(tens) + digit(ones))
            }
            [b'$', hundreds @ b'1'..=b'9', tens @ b'0'..=b'9', ones @ b'0'..=b'9', b'\r', _, ..] => {
                (self.cursor + 4, 100 * digit(hundreds) + 10 * digit(tens) + digit(ones))
            }
            _ => match self.line_end(buffer, ProtocolError::TooBigBulkCount)? {
                None => return Ok(None),
                Some(_) if buffer[self.cursor] != b'$' => return Err(ProtocolError::ExpectedBulk(buffer[self.cursor])),
                Some(end) => {
                    (end, parse_integer(&buffer[self.cursor + 1..end]).ok_or(ProtocolError::InvalidBulkLength)?)
                }
            },
        };
        let length = usize::try_from(announced).map_err(|_| ProtocolError::InvalidBulkLength)?;
        if length > self.limits.bulk_bytes {
            return Err(ProtocolError::InvalidBulkLength);
        }
        if announced > UNAUTHENTICATED_BULK_MAX && !self.authenticated {
            return Err(ProtocolError::UnauthenticatedBulkLength);
        }
        if length.saturating_add(end + 4) > self.limits.request_bytes {
            return Err(ProtocolError::TooBigRequest);
        }
        self.advance_to(end + 2);
        Ok(Some(length))
    }

    /// Returns the offset of the carriage return that ends the current header, once the byte after it has arrived.
    fn line_end(&mut self, buffer: &[u8], too_big: ProtocolError) -> Result<Option<usize>, ProtocolError> {
        let last = buffer.len().min(self.cursor + LINE_LIMIT + 1);
        match buffer[self.searched..last].iter().position(|byte| *byte == b'\r') {
            Some(at) => {
                self.searched += at;
                Ok((self.searched + 2 <= buffer.len()).then_some(self.searched))
            }
            None if buffer.len() > self.cursor + LINE_LIMIT => Err(too_big),
            None => {
                self.searched = last;
                Ok(None)
            }
        }
    }

    /// Removes a complete inline request from the buffer, and splits it into arguments.
    fn inline(&mut self, buffer: &mut BytesMut) -> Result<Option<SmallVec<[Bytes; 4]>>, ProtocolError> {
        let last = buffer.len().min(LINE_LIMIT + 1);
        let Some(at) = memchr::memchr(b'\n', &buffer[self.searched..last]) else {
            self.searched = last;
            return if buffer.len() > LINE_LIMIT { Err(ProtocolError::TooBigInline) } else { Ok(None) };
        };
        let end = self.searched + at;
        let mut line = buffer.split_to(end + 1).freeze();
        self.searched = 0;
        line.truncate(if line[..end].ends_with(b"\r") { end - 1 } else { end });
        inline::split(&line).map(Some).ok_or(ProtocolError::UnbalancedQuotes)
    }

    fn advance_to(&mut self, position: usize) {
        self.cursor = position;
        self.searched = position;
    }

    /// Discards everything before the cursor.
    fn skip(&mut self, buffer: &mut BytesMut) {
        buffer.advance(self.cursor);
        self.advance_to(0);
    }

    /// Moves the complete request from the front of the buffer into `request`.
    fn cut(&mut self, buffer: &mut BytesMut, request: &mut Request) {
        let length = self.cursor;
        let mut rest = buffer.split_to(length).freeze();
        let (start, end) = self.spans.pop().expect("a request has an argument");
        request.arguments.reserve(self.spans.len() + 1);
        self.spans.iter().for_each(|(start, end)| request.arguments.push(rest.slice(start..end)));
        self.spans.clear();
        // The last argument takes over the reference, which saves two atomic operations.
        rest.truncate(end);
        rest.advance(start);
        request.arguments.push(rest);
        if self.spans.capacity() > KEPT_SPANS {
            self.spans = Vec::new();
        }
        self.advance_to(0);
        // Copying no more than was cut off keeps the work linear.
        if length > KEPT_ROOM && buffer.len() <= length {
            let rest = std::mem::replace(buffer, BytesMut::with_capacity(buffer.len() + USUAL_ROOM));
            buffer.extend_from_slice(&rest);
        }
    }
}

#[cfg(test)]
mod tests;
