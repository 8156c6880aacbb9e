//! Writes the parts of an RDB file that surround its [records](super::record).

use super::libraries::LIBRARY;
use super::payload::CRC;
use super::writer::{put_length, put_raw_string};
use crc::{Digest, Table};

pub(super) const SELECT: u8 = 254;
pub(super) const END: u8 = 255;

/// RDB version 9, the latest that Redis 6.2 accepts. Later servers also accept their newer types in such a file.
/// An export sends its header before it knows which types it contains.
const HEADER: &[u8] = b"REDIS0009";

/// Whether a [`FileWriter`] wrote the file that starts with these bytes. Redis puts auxiliary fields after this header.
pub fn has_written(start: &[u8]) -> bool {
    matches!(start.strip_prefix(HEADER), Some([SELECT | LIBRARY | END, ..]))
}

/// An RDB file that is being written in pieces.
pub struct FileWriter {
    /// The bytes that have not been taken yet. The caller appends records to them.
    pub out: Vec<u8>,
    checksum: Digest<'static, u64, Table<16>>,
}

impl Default for FileWriter {
    fn default() -> FileWriter {
        FileWriter { out: HEADER.to_vec(), checksum: CRC.digest() }
    }
}

impl FileWriter {
    /// Selects the database for the following records.
    pub fn select(&mut self, database: u8) {
        self.out.push(SELECT);
        put_length(&mut self.out, database.into());
    }

    pub fn add_library(&mut self, source: &[u8]) {
        self.out.push(LIBRARY);
        put_raw_string(&mut self.out, source);
    }

    /// A copy of the writer with only the first `length` bytes of `out`.
    pub fn truncated(&self, length: usize) -> FileWriter {
        FileWriter { out: self.out[..length].to_vec(), checksum: self.checksum.clone() }
    }

    /// Takes the next piece of the file.
    pub fn take(&mut self) -> Vec<u8> {
        self.checksum.update(&self.out);
        std::mem::take(&mut self.out)
    }

    /// Returns the last piece.
    pub fn finish(mut self) -> Vec<u8> {
        self.out.push(END);
        let mut rest = self.take();
        rest.extend_from_slice(&self.checksum.finalize().to_le_bytes());
        rest
    }
}
