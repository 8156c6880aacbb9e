//! Derived data: what a caller computes from the records, and wants back after a restart without reading them all.
//!
//! The caller [annotates](super::commit::store::Store::annotate) each change with a numbered *note*, which is committed
//! together with the record. The notes form the *journal*. From time to time, the caller writes its state to the
//! *derived tables*, and names the last note that this state includes. The tables and the later notes then describe
//! exactly the records that survive a crash.
//!
//! # Layout
//! A commit carries its notes as the value of [`JOURNAL_KEY`]. A note is its
//! number (u64), the length of its body (u16) and the body. An empty body stands for notes that a failed commit has lost.

use super::engine::{DerivedRequest, Keyspace, Write};
use super::error::StorageError;
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The metadata key whose values are appended to the journal instead of being stored.
pub const JOURNAL_KEY: &[u8] = b"journal";

/// Encoded notes. A typical one needs no allocation.
pub(super) type Notes = SmallVec<[u8; 32]>;

/// Encodes a note whose body has less than 64 KiB.
#[inline]
pub(super) fn note(number: u64, body: &[u8]) -> Notes {
    let (mut short, length) = ([0; 32], u16::try_from(body.len()).expect("a note is short"));
    short[..8].copy_from_slice(&number.to_le_bytes());
    short[8..10].copy_from_slice(&length.to_le_bytes());
    let Some(rest) = short.get_mut(10..10 + body.len()) else { return [&short[..10], body].concat().into() };
    rest.copy_from_slice(body);
    Notes::from_buf_and_len(short, 10 + body.len())
}

/// The number and body of each note.
pub fn notes_in(mut bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    std::iter::from_fn(move || {
        let (number, rest) = bytes.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (body, rest) = rest.split_at_checked(u16::from_le_bytes(*length).into())?;
        bytes = rest;
        Some((u64::from_le_bytes(*number), body))
    })
}

/// The highest number of some notes.
pub(super) fn last_number(notes: &[u8]) -> u64 {
    notes_in(notes).map(|(number, _)| number).max().unwrap_or(0)
}

/// Whether a write belongs to the journal.
#[inline]
pub fn is_journal(write: &Write) -> bool {
    write.space == Keyspace::Meta && write.key() == JOURNAL_KEY
}

/// The derived data of an engine that has no files.
#[derive(Clone, Default)]
pub struct MemoryDerived {
    tables: BTreeMap<Bytes, Bytes>,
    journal: Vec<Bytes>,
}

impl MemoryDerived {
    /// Applies a write of the journal, and returns the write that undoes it.
    pub fn apply(&mut self, write: &Write) -> Write {
        match write.keyed.shared_value() {
            Some(notes) => self.journal.push(notes),
            None => drop(self.journal.pop()),
        }
        Write::remove(Keyspace::Meta, JOURNAL_KEY)
    }

    pub fn serve(&mut self, request: DerivedRequest<'_, '_>) -> Result<(), StorageError> {
        match request {
            DerivedRequest::Scan(from, to, visit) => {
                let range = Bytes::copy_from_slice(from)..Bytes::copy_from_slice(to);
                let _ = self.tables.range(range).try_for_each(|(key, value)| visit(key, value));
            }
            DerivedRequest::Write(entries, released) => {
                for entry in entries {
                    self.tables.remove(entry.key());
                    self.tables.extend(entry.shared_value().map(|value| (entry.shared_key(), value)));
                }
                let count = self.journal.iter().take_while(|notes| last_number(notes) <= released).count();
                self.journal.drain(..count);
            }
            DerivedRequest::Journal(pieces) => pieces.clone_from(&self.journal),
            DerivedRequest::Clear => self.tables.clear(),
        }
        Ok(())
    }
}
