//! Writes and reads one segment. Each of its files is an LZ4 frame, and is held in memory in that form.

use super::index::{self, Digest, Key};
use super::manifest::{Chunk, Needed, Segment, hash};
use super::repository::Repository;
use crate::command::rdb::file_reader::{FileReader, Item};
use crate::command::rdb::file_writer::FileWriter;
use crate::command::rdb::record::Record;
use crate::command::rdb::spool::temporary_file;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use lz4_flex::frame::{BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use std::io::{self, BufRead, Cursor, Read, Seek, Write};

/// A segment ends at the next token once its records, or its index, have this size.
const DATA_BYTES_MAX: usize = 16 << 20;
const INDEX_BYTES_MAX: usize = 2 << 20;

/// A larger record waits in a temporary file while it is copied from one segment to another.
const ENCODED_BYTES_MAX: u64 = 1 << 20;

type Decoder = FrameDecoder<Cursor<Bytes>>;

fn compress(bytes: Vec<u8>) -> Result<Vec<u8>, String> {
    let mut encoder = FrameEncoder::with_frame_info(FrameInfo::new().block_size(BlockSize::Max64KB), Vec::new());
    encoder.write_all(&bytes).map_err(|error| error.to_string())?;
    encoder.finish().map_err(|error| error.to_string())
}

/// A segment that is being filled.
pub struct SegmentWriter {
    data: FileWriter,
    /// The parts of the RDB file that have already been stored.
    chunks: Vec<Chunk>,
    index: Vec<u8>,
    keys: u64,
    deleted: u64,
}

impl SegmentWriter {
    pub fn new(database: u8) -> SegmentWriter {
        let mut data = FileWriter::default();
        data.select(database);
        SegmentWriter { data, chunks: Vec::new(), index: Vec::new(), keys: 0, deleted: 0 }
    }

    /// Adds a key with its encoded record.
    pub fn add(&mut self, key: &Key, digest: &Digest, record: &[u8]) {
        index::encode(&mut self.index, key, Some(digest));
        // Also reserve space for the file's trailer, so that appending it does not copy a large record again.
        self.data.out.reserve(record.len() + 16);
        self.data.out.extend_from_slice(record);
        self.keys += 1;
    }

    /// Adds a key whose record may not fit into memory, and returns its size. The inner error comes from `record`, and
    /// leaves the segment as it was.
    pub fn add_large(
        &mut self,
        key: &Key,
        digest: &Digest,
        record: &mut dyn Read,
        repository: &Repository,
        backup: &str,
    ) -> Result<io::Result<u64>, String> {
        let (length, chunks, mut before, mut total) = (self.data.out.len(), self.chunks.len(), None, 0);
        loop {
            let space = DATA_BYTES_MAX.saturating_sub(self.data.out.len());
            match record.take(space as u64).read_to_end(&mut self.data.out) {
                Ok(read) if read < space => {
                    self.add(key, digest, &[]);
                    return Ok(Ok((total + read) as u64));
                }
                Ok(read) => total += read,
                Err(error) => {
                    before.into_iter().for_each(|data| self.data = data);
                    self.data.out.truncate(length);
                    self.chunks.truncate(chunks);
                    return Ok(Err(error));
                }
            }
            before.get_or_insert_with(|| self.data.truncated(length));
            let bytes = compress(self.data.take())?;
            let chunk = Chunk { hash: hash(&bytes), bytes: bytes.len() as u64 };
            repository.put(&chunk.file(backup).name, bytes)?;
            self.chunks.push(chunk);
        }
    }

    pub fn delete(&mut self, key: &Key) {
        index::encode(&mut self.index, key, None);
        self.deleted += 1;
    }

    pub fn is_full(&self) -> bool {
        !self.chunks.is_empty() || self.data.out.len() >= DATA_BYTES_MAX || self.index.len() >= INDEX_BYTES_MAX
    }

    /// Stores the segment, unless it is empty. Its files are embedded in the result if they have at most
    /// `embedded_bytes_max` together.
    pub fn store(
        self,
        repository: &Repository,
        backup: &str,
        embedded_bytes_max: usize,
    ) -> Result<Option<Segment>, String> {
        if self.index.is_empty() {
            return Ok(None);
        }
        let (data, index) = (compress(self.data.finish())?, compress(self.index)?);
        let is_embedded = data.len() + index.len() <= embedded_bytes_max;
        let segment = Segment {
            backup: backup.to_owned(),
            data_hash: hash(&data),
            data_bytes: data.len() as u64,
            index_hash: hash(&index),
            index_bytes: index.len() as u64,
            keys: self.keys,
            deleted: self.deleted,
            chunks: self.chunks,
            embedded_data: is_embedded.then(|| STANDARD.encode(&data)),
            embedded_index: is_embedded.then(|| STANDARD.encode(&index)),
        };
        if !is_embedded {
            repository.put(&segment.data().name, data)?;
            repository.put(&segment.index().name, index)?;
        }
        Ok(Some(segment))
    }
}

/// The RDB file of a segment. It holds one part at a time.
pub struct Data<'a> {
    repository: &'a Repository,
    current: Decoder,
    later: std::vec::IntoIter<Needed<'a>>,
}

fn decoder(repository: &Repository, file: &Needed<'_>) -> Result<Decoder, String> {
    Ok(FrameDecoder::new(Cursor::new(repository.get(file)?)))
}

impl<'a> Data<'a> {
    fn open(repository: &'a Repository, segment: &'a Segment) -> Result<Data<'a>, String> {
        let mut files: Vec<_> = segment.data_files().collect();
        Ok(Data { repository, current: decoder(repository, &files.remove(0))?, later: files.into_iter() })
    }

    /// Takes the next bytes.
    fn take_encoded(&mut self, length: u64) -> io::Result<Box<dyn Read>> {
        if length <= ENCODED_BYTES_MAX {
            let mut bytes = vec![0; length as usize];
            self.read_exact(&mut bytes)?;
            return Ok(Box::new(Cursor::new(bytes)));
        }
        let mut file = temporary_file()?;
        io::copy(&mut self.take(length), &mut file)?;
        file.rewind()?;
        Ok(Box::new(file))
    }
}

pub fn open_data<'a>(repository: &'a Repository, segment: &'a Segment) -> Result<FileReader<Data<'a>>, String> {
    let data = Data::open(repository, segment)?;
    FileReader::open(data).map_err(|error| repository.failed("read", &segment.data().name, &error))
}

impl BufRead for Data<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.current.fill_buf()?.is_empty()
            && let Some(file) = self.later.next()
        {
            self.current = decoder(self.repository, &file).map_err(io::Error::other)?;
        }
        self.current.fill_buf()
    }

    fn consume(&mut self, bytes: usize) {
        self.current.consume(bytes);
    }
}

impl Read for Data<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.current.read(buffer)
    }
}

/// One key of a segment.
pub struct Entry {
    pub key: Key,
    /// `None` if the key was deleted.
    pub digest: Option<Digest>,
    /// `None` if the key was deleted, and unless [`Contents::Records`] are read.
    pub record: Option<Box<Record>>,
    /// `None` if the key was deleted, and unless [`Contents::Encoded`] is read.
    pub encoded: Option<Box<dyn Read>>,
}

/// What the entries of a reader hold besides their keys and digests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Contents {
    Nothing,
    Records,
    /// The bytes of the records, which another segment can take as they are.
    Encoded,
}

/// A segment whose hashes have been checked.
pub struct SegmentReader<'a> {
    repository: &'a Repository,
    segment: &'a Segment,
    index: Decoder,
    data: Option<FileReader<Data<'a>>>,
    /// A second reader of the RDB file, and its offset. Only decoding a record shows where its bytes end.
    encoded: Option<(Data<'a>, u64)>,
    /// The numbers of live and deleted keys read so far.
    counts: (u64, u64),
}

impl<'a> SegmentReader<'a> {
    pub fn open(
        repository: &'a Repository,
        segment: &'a Segment,
        contents: Contents,
    ) -> Result<SegmentReader<'a>, String> {
        let encoded = || {
            let (mut data, start) = (Data::open(repository, segment)?, SegmentWriter::new(0).data.out.len() as u64);
            data.take_encoded(start).map_err(|error| repository.failed("read", &segment.data().name, &error))?;
            Ok::<_, String>((data, start))
        };
        Ok(SegmentReader {
            repository,
            segment,
            index: decoder(repository, &segment.index())?,
            data: (contents != Contents::Nothing).then(|| open_data(repository, segment)).transpose()?,
            encoded: (contents == Contents::Encoded).then(encoded).transpose()?,
            counts: (0, 0),
        })
    }

    /// The next entry. After the last one, it checks the counts.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, String> {
        let SegmentReader { repository, segment, counts, .. } = *self;
        let bad_index = |problem: &dyn std::fmt::Display| {
            repository.failed("read", &segment.index().name, &format!("at entry {}: {problem}", counts.0 + counts.1))
        };
        let Some((key, digest)) = index::read(&mut self.index).map_err(|error| bad_index(&error))? else {
            self.record(None)?;
            return if counts == (segment.keys, segment.deleted) {
                Ok(None)
            } else {
                Err(bad_index(&"its manifest has other counts"))
            };
        };
        *if digest.is_some() { &mut self.counts.0 } else { &mut self.counts.1 } += 1;
        let record = if digest.is_some() { self.record(Some(&key))? } else { None };
        let (Some((encoded, start)), Some(data), Some(_)) = (&mut self.encoded, &self.data, digest) else {
            return Ok(Some(Entry { key, digest, record: record.map(Box::new), encoded: None }));
        };
        let taken = encoded.take_encoded(data.offset() - std::mem::replace(start, data.offset()));
        let encoded = taken.map_err(|error| repository.failed("copy a record of", &segment.data().name, &error))?;
        Ok(Some(Entry { key, digest, record: None, encoded: Some(encoded) }))
    }

    /// Reads the record of a key, or the end of the file.
    fn record(&mut self, key: Option<&Key>) -> Result<Option<Record>, String> {
        let Some(data) = &mut self.data else { return Ok(None) };
        let (offset, failed) = (data.offset(), |problem: &dyn std::fmt::Display| {
            self.repository.failed("read", &self.segment.data().name, problem)
        });
        match (data.next_item().map_err(|error| failed(&error))?, key) {
            (Some(Item::Key { record, unsupported: None, .. }), Some(key)) if record.key == key.name => {
                Ok(Some(record))
            }
            (None, None) => Ok(None),
            _ => Err(failed(&format!("at offset {offset}: it does not match its index"))),
        }
    }
}
