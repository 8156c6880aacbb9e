//! Shared support for handling damaged files: loss reports and whole-file checks.

use std::io;
use std::path::Path;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

use super::error::StorageError;
use super::uncached_file::UncachedFile;
use crate::domain::key::{Slots, Token};

/// The step of a repair that permanently drops the damaged data.
pub type Discard<'a> = dyn FnMut() -> Result<(), StorageError> + 'a;

/// Durably records that this node's copies of some slots are incomplete, and only then runs the step that drops them.
pub type ReportLoss<'a> = dyn FnMut(&[Slots], &mut Discard<'_>) -> Result<(), StorageError> + 'a;

/// The damage that an engine found in its log when it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogDamage {
    /// The slots that damaged records had changed. The caller must record their loss before the engine flushes.
    pub lost: Vec<Slots>,
    /// The keys of records that refer to a damaged blob. A later record may have replaced them.
    pub suspects: Vec<Bytes>,
}

/// The slot of a storage key, or of a bound between storage keys.
pub(super) fn slot_of(key: &[u8]) -> u16 {
    let mut token = [0; 8];
    let length = key.len().min(token.len());
    token[..length].copy_from_slice(&key[..length]);
    Token(u64::from_be_bytes(token)).slot()
}

/// The metadata key that records that hints were lost. It stays until the replica has scheduled a search for the copies
/// that those hints referred to.
pub const HINTS_LOST_KEY: Bytes = Bytes::from_static(b"hints-lost");

/// Compares a table file with the checksum of its whole content, one chunk at a time.
pub struct TableCheck {
    file: UncachedFile,
    offset: u64,
    hasher: Box<Xxh3Default>,
    expected: u128,
}

/// The result of one step of a [`TableCheck`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checked {
    /// The step read this many bytes, and the file may have more.
    Bytes(u64),
    /// The file matches its checksum.
    Intact,
    /// The file does not match its checksum.
    Damaged,
}

impl TableCheck {
    pub(super) fn open(path: &Path, expected: u128) -> io::Result<TableCheck> {
        Ok(TableCheck { file: UncachedFile::open(path)?, offset: 0, hasher: Box::default(), expected })
    }

    /// Reads the next chunk.
    pub fn step(&mut self) -> io::Result<Checked> {
        let chunk = self.file.read_at(self.offset, u64::MAX)?;
        if chunk.is_empty() {
            return Ok(if self.hasher.digest128() == self.expected { Checked::Intact } else { Checked::Damaged });
        }
        self.hasher.update(chunk);
        self.offset += chunk.len() as u64;
        Ok(Checked::Bytes(chunk.len() as u64))
    }

    /// Reads the rest of the file and returns whether it matches its checksum.
    pub(super) fn verify(mut self) -> io::Result<bool> {
        loop {
            match self.step()? {
                Checked::Bytes(_) => {}
                verdict => return Ok(verdict == Checked::Intact),
            }
        }
    }
}
