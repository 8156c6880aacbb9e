//! Reads the RDB files of Redis 1 to 8 and of Valkey, one item at a time.
//!
//! # Contract
//! - Every value is decoded, so a file that has been read to its end is known to be sound.
//! - A large collection is decoded in chunks and [spooled](super::spool). Memory depends only on the largest string, and
//!   on the pending entries of a stream, whose owners RDB lists separately.
//! - A newer version is read as long as all its types are known. A checksum of zero means that there is none.
//! - Nothing after the checksum is read, so an append-only file can continue there.

use super::expiring_hash;
use super::file_writer::{END, SELECT};
use super::input::{Input, invalid};
use super::libraries::LIBRARY;
use super::module::{self, format::Problem};
use super::payload::{self, REDIS_VERSION_MAX, VALKEY_VERSION};
use super::reader::{Limits, open_string, take_bytes, take_length};
use super::record::{AUXILIARY, EXPIRY_MS, Older, Record, SIBLINGS, open_siblings};
use super::spool::{Collector, Spool};
use super::stream::Decoder;
use super::writer::put_length;
use crate::domain::allowance::{Account, Allowance, Claim, Refused};
use crate::domain::collection::{Held, Kind};
use bytes::Bytes;
use std::io::{self, BufRead, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// A value is not decoded beyond this size, which is more than the largest collection needs.
const DECODED_BYTES_MAX: u64 = 2 << 30;

/// A chunk of a collection ends at this size. It is small, because a compressed list can expand a thousandfold.
const CHUNK_BYTES: usize = 32 << 10;
/// A collection is not spooled beyond this size, which is more than any node stores.
const SPOOLED_BYTES_MAX: usize = 1 << 30;

/// A decoded value, its spooled members, and the part that Dynamis cannot store.
type Decoded = (Held, Spool, Option<Unsupported>);

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("at offset {offset}: {problem}")]
pub struct Unreadable {
    /// Where the item with the problem starts.
    pub offset: u64,
    /// What is wrong.
    pub problem: String,
}

/// Why Dynamis cannot store a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unsupported {
    /// The value belongs to a module, and its type or encoding is not built in.
    Module,
    /// The value is a JSON document in an unknown encoding.
    JsonEncoding,
    /// The value has the array type of Redis 8.8.
    Array,
    /// The value is too large to decode.
    Oversized,
}

/// One item of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    Key {
        /// The index of its database.
        database: u64,
        /// The contents that Dynamis can store. An empty collection becomes [`Held::Nothing`].
        record: Record,
        /// What is missing from the record.
        unsupported: Option<Unsupported>,
    },
    /// The source of a function library.
    Library(Bytes),
    /// Data of a module that belongs to no key.
    ModuleData,
}

pub struct FileReader<R> {
    input: Input<R>,
    version: u16,
    is_valkey: bool,
    redis_version: Option<u32>,
    database: u64,
    /// Where the latest item starts.
    start: u64,
    budget: Arc<Budget>,
    /// A collection that is larger than this is read in chunks.
    chunk_bytes: usize,
}

/// Counts the decoded bytes of one item.
#[derive(Default)]
struct Budget(AtomicU64);

impl Account for Budget {
    fn claim(&self, bytes: u64, _may_defer: bool) -> Result<Claim, Refused> {
        let total = self.0.fetch_add(bytes.min(DECODED_BYTES_MAX), Relaxed).saturating_add(bytes);
        if total <= DECODED_BYTES_MAX { Ok(Claim::default()) } else { Err(Refused::NoMemory) }
    }
}

/// Whether a file that starts with these bytes is an RDB file.
pub fn has_magic(start: &[u8]) -> bool {
    start.starts_with(b"REDIS") || start.starts_with(b"VALKEY")
}

fn unreadable(offset: u64, error: &io::Error) -> Unreadable {
    let is_cut = error.kind() == ErrorKind::UnexpectedEof;
    Unreadable {
        offset,
        problem: if is_cut { "the file is truncated, or a length is damaged".to_owned() } else { error.to_string() },
    }
}

/// Decodes one [`Record`]. Unless `spools` is set, all its members stay in memory.
pub fn read_record(source: impl BufRead, spools: bool) -> io::Result<(Record, Option<Unsupported>)> {
    let chunk_bytes = if spools { CHUNK_BYTES } else { usize::MAX };
    let mut reader = FileReader { chunk_bytes, ..FileReader::headless(Input::new(source), REDIS_VERSION_MAX, false) };
    match reader.read()? {
        Some(Item::Key { record, unsupported, .. }) => Ok((record, unsupported)),
        _ => Err(invalid("it is not a record")),
    }
}

/// Decodes a key's [`payload`]. Unlike `RESTORE`, it accepts and describes what Dynamis cannot store.
pub fn read_payload(key: Bytes, payload: &[u8], expiry: Option<u64>) -> io::Result<(Record, Option<Unsupported>)> {
    let Some(([number, value @ ..], [low, high, ..])) = payload.split_last_chunk::<{ payload::FOOTER_BYTES }>() else {
        return Err(invalid("the payload is too short"));
    };
    let version = u16::from_le_bytes([*low, *high]);
    let mut reader = FileReader::headless(Input::new(value), version, version >= VALKEY_VERSION);
    reader.value(key, *number, expiry, Some(Vec::new()))
}

impl<R: BufRead> FileReader<R> {
    fn headless(input: Input<R>, version: u16, is_valkey: bool) -> FileReader<R> {
        FileReader {
            input,
            version,
            is_valkey,
            redis_version: None,
            database: 0,
            start: 0,
            budget: Arc::default(),
            chunk_bytes: usize::MAX,
        }
    }

    /// Reads the header.
    pub fn open(source: R) -> Result<FileReader<R>, Unreadable> {
        let mut input = Input::new(source);
        let header: [u8; 9] = input.array().map_err(|error| unreadable(0, &error))?;
        let is_valkey = header.starts_with(b"VALKEY");
        let digits = std::str::from_utf8(&header[if is_valkey { 6 } else { 5 }..]).ok();
        match digits.and_then(|digits| digits.parse().ok()).filter(|_| has_magic(&header)) {
            Some(version @ 1..) => {
                Ok(FileReader { chunk_bytes: CHUNK_BYTES, ..FileReader::headless(input, version, is_valkey) })
            }
            _ => Err(Unreadable { offset: 0, problem: "it does not start like an RDB file".to_owned() }),
        }
    }

    /// The file's version, if it is newer than those that this release knows.
    pub fn unknown_version(&self) -> Option<u16> {
        Some(self.version).filter(|version| *version > if self.is_valkey { VALKEY_VERSION } else { REDIS_VERSION_MAX })
    }

    /// The major version of the Redis that saved the file, once the field that names it has been read.
    pub fn redis_version(&self) -> Option<u32> {
        self.redis_version
    }

    /// The number of bytes that have been read.
    pub fn offset(&self) -> u64 {
        self.input.offset
    }

    /// The next item. `None` means that the file has ended and its checksum is right; do not read further.
    pub fn next_item(&mut self) -> Result<Option<Item>, Unreadable> {
        self.read().map_err(|error| unreadable(self.start, &error))
    }

    fn read(&mut self) -> io::Result<Option<Item>> {
        let (mut expiry, mut older) = (None, Some(Vec::new()));
        loop {
            self.start = self.input.offset;
            self.budget.0.store(0, Relaxed);
            let [opcode] = self.input.array()?;
            self.input.discard();
            match opcode {
                END => return self.check_sum().map(|()| None),
                SELECT => self.database = self.input.length()?,
                253 => expiry = Some(u64::from(u32::from_le_bytes(self.input.array()?)) * 1000),
                EXPIRY_MS => expiry = Some(i64::from_le_bytes(self.input.array()?).max(0).cast_unsigned()),
                AUXILIARY => match (self.string()?, self.string()?) {
                    (Some(name), siblings) if name == SIBLINGS => {
                        let damaged =
                            || invalid("the siblings of a key are damaged, or were written by a later release");
                        older = siblings.map(|siblings| open_siblings(siblings).ok_or_else(damaged)).transpose()?;
                    }
                    (Some(name), Some(text)) if name == "redis-ver" => {
                        self.redis_version =
                            String::from_utf8_lossy(&text).split('.').next().and_then(|major| major.parse().ok());
                    }
                    // Valkey was forked from Redis 7.2.
                    (Some(name), _) if name == "valkey-ver" => self.redis_version = Some(7),
                    _ => {}
                },
                // These are size hints and access statistics.
                251 => self.input.parts("LL")?,
                249 => self.input.parts("1")?,
                248 => self.input.parts("L")?,
                244 => self.input.parts("LLL")?,
                247 => {
                    self.input.parts("LLL")?;
                    return self.input.module_items().map(|()| Some(Item::ModuleData));
                }
                LIBRARY | 246 => return self.library(opcode).map(|source| Some(Item::Library(source))),
                243 if self.is_valkey => {
                    return Err(invalid("the file was saved during a slot import; save it again afterwards"));
                }
                243 => return Err(invalid("a key has metadata of a module, which Dynamis can neither read nor skip")),
                number => {
                    let key = self.small_string()?;
                    let (record, unsupported) = self.value(key, number, expiry, older)?;
                    return Ok(Some(Item::Key { database: self.database, record, unsupported }));
                }
            }
        }
    }

    fn check_sum(&mut self) -> io::Result<()> {
        let computed = self.input.checksum();
        match if self.version < 5 { 0 } else { u64::from_le_bytes(self.input.array()?) } {
            stored if stored == 0 || stored == computed => Ok(()),
            _ => Err(invalid("the checksum does not match, so some byte before this offset is damaged")),
        }
    }

    /// Decodes the bytes that were just read. Returns `None` if they are too large.
    fn decode<T>(
        &mut self,
        what: impl FnOnce() -> String,
        open: impl FnOnce(&mut Bytes, &mut Limits<'_>) -> Option<T>,
    ) -> io::Result<Option<T>> {
        let Some(mut bytes) = self.input.take() else { return Ok(None) };
        let mut meter = Allowance::immediate(self.budget.clone()).meter();
        let opened = open(&mut bytes, &mut Limits { string_bytes: u64::MAX, meter: &mut meter });
        match meter.finish() {
            Ok(_) => opened.map(Some).ok_or_else(|| invalid(format!("{} is damaged", what()))),
            Err(_) => Ok(None),
        }
    }

    fn string(&mut self) -> io::Result<Option<Bytes>> {
        self.input.discard();
        self.input.parts("S")?;
        self.decode(|| "a compressed string".to_owned(), open_string)
    }

    fn small_string(&mut self) -> io::Result<Bytes> {
        self.string()?.ok_or_else(|| invalid("a name or a function library is too large"))
    }

    fn library(&mut self, opcode: u8) -> io::Result<Bytes> {
        if opcode == LIBRARY {
            return self.small_string();
        }
        // The release candidates of Redis 7.0 stored the name, the engine and a description beside the source.
        let (name, engine) = (self.small_string()?, self.small_string()?);
        if self.input.length()? != 0 {
            self.small_string()?;
        }
        let source = self.small_string()?;
        Ok([b"#!", &engine[..], b" name=", &name, b"\n", &source].concat().into())
    }

    /// Reads the value of a key. `older` is `None` if its siblings were too large.
    fn value(
        &mut self,
        key: Bytes,
        number: u8,
        expiry: Option<u64>,
        older: Option<Vec<Older>>,
    ) -> io::Result<(Record, Option<Unsupported>)> {
        let what = || format!("the value of the key \"{}\"", key[..key.len().min(200)].escape_ascii());
        let count = self.input.value_start(number, self.is_valkey)?.unwrap_or(0);
        let read = self.input.items(number, count, self.chunk_bytes)?;
        let is_chunked = read < count || (payload::holds_stream(&[number]) && self.chunk_bytes < usize::MAX);
        let decoded = if is_chunked { self.in_chunks(number, read, count, &what)? } else { self.whole(number, &what)? };
        let oversized = (Held::Nothing, Spool::default(), Some(Unsupported::Oversized));
        let (held, rest, unsupported) = decoded.filter(|_| older.is_some()).unwrap_or(oversized);
        Ok((Record { key, held, expiry, older: older.unwrap_or_default(), rest }, unsupported))
    }

    /// Decodes a value whose items have all been read. Returns `None` if it is too large.
    fn whole(&mut self, number: u8, what: &dyn Fn() -> String) -> io::Result<Option<Decoded>> {
        if payload::holds_stream(&[number]) {
            self.input.stream_end(number)?;
        }
        let open = |bytes: &mut Bytes, limits: &mut Limits<'_>| match (number, &bytes[..]) {
            // Redis skips the empty collections that some of its releases have saved.
            (1..=5 | 14 | 18, [0]) => Some(Held::Nothing),
            _ => payload::open_value(number, bytes, limits),
        };
        let (held, unsupported) = match number {
            module::TYPE => match self.decode(what, |bytes, limits| Some(module::open(bytes, limits)))? {
                Some(Ok(collection)) => (Held::Collection(collection), None),
                Some(Err(module::cbor::UNKNOWN_ENCODING)) => (Held::Nothing, Some(Unsupported::JsonEncoding)),
                Some(Err(Problem::Unsupported(_))) => (Held::Nothing, Some(Unsupported::Module)),
                Some(Err(Problem::Damaged)) => return Err(invalid(format!("{} is damaged", what()))),
                Some(Err(Problem::Oversized(_))) | None => return Ok(None),
            },
            28 => (Held::Nothing, Some(Unsupported::Array)),
            _ => match self.decode(what, open)? {
                Some(held) => (held, None),
                None => return Ok(None),
            },
        };
        Ok(Some((held, Spool::default(), unsupported)))
    }

    /// Decodes a collection of `count` items, of which the first `read` are buffered. Returns `None` if it is too large.
    fn in_chunks(
        &mut self,
        number: u8,
        mut read: u64,
        mut count: u64,
        what: &dyn Fn() -> String,
    ) -> io::Result<Option<Decoded>> {
        let (mut chunks, mut fits) = (Chunks::new(number), true);
        loop {
            self.budget.0.store(0, Relaxed);
            fits = fits
                && chunks.members.spooled_bytes() <= SPOOLED_BYTES_MAX
                && self.decode(what, |bytes, limits| chunks.add(read, bytes, limits))?.is_some();
            self.input.discard();
            count -= read;
            if count == 0 {
                break;
            }
            read = self.input.items(number, count, self.chunk_bytes)?;
        }
        if payload::holds_stream(&[number]) {
            self.input.stream_end(number)?;
            fits = fits && self.decode(what, |bytes, limits| chunks.end_stream(bytes, limits))?.is_some();
        }
        let (held, rest) = chunks.members.finish(chunks.kind);
        Ok(fits.then_some((held, rest, None)))
    }
}

/// Decodes a large collection a few items at a time. Each chunk is decoded as a value of its own. The methods return
/// `None` if the bytes are malformed.
struct Chunks {
    /// The RDB type.
    number: u8,
    /// The bytes before the number of items, once the first chunk has been read.
    start: Option<Bytes>,
    kind: Kind,
    stream: Decoder,
    members: Collector,
}

impl Chunks {
    fn new(number: u8) -> Chunks {
        let (stream, members) = Default::default();
        Chunks { number, start: None, kind: Kind::Stream, stream, members }
    }

    /// Decodes `count` items. The first chunk also contains the start of the value.
    fn add(&mut self, count: u64, bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<()> {
        if self.start.is_none() {
            self.start = take_bytes(bytes, if self.number == expiring_hash::TYPE { 8 } else { 0 });
            take_length(bytes)?;
        }
        let mut value = self.start.as_ref()?.to_vec();
        put_length(&mut value, count);
        value.extend_from_slice(bytes);
        let mut value = Bytes::from(value);
        if payload::holds_stream(&[self.number]) {
            return self.stream.nodes(&mut value, limits).map(|entries| self.members.extend(entries));
        }
        let Held::Collection(chunk) = payload::open_value(self.number, &mut value, limits)? else { return None };
        self.kind = chunk.kind;
        self.members.extend_with_deadlines(chunk.members, &chunk.deadlines);
        Some(())
    }

    /// Decodes the part of a stream that follows its nodes.
    fn end_stream(&mut self, bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<()> {
        std::mem::take(&mut self.stream).finish(self.number, bytes, limits, &mut |more| self.members.extend(more))
    }
}

#[cfg(test)]
mod tests;
