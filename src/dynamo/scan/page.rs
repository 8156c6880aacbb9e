//! Builds a page of keys for a scan, and decides where it ends.
//!
//! A page ends at the next token boundary once it holds the requested number of keys or [`PAGE_BYTES`] of keys, or once
//! [`LOOKED_BYTES`] have been examined for it. It ends within a token only if that token's keys do not fit in one
//! frame. Every page returns or skips at least one key, so the scan always makes progress.

use super::Position;
use crate::domain::key::StorageKey;
use crate::dynamo::message::keys::Listed;
use bytes::Bytes;

/// The maximum number of keys that can be requested for a page.
pub const PAGE_KEYS: u32 = 4096;

/// A page ends at the next token boundary once its keys total this many bytes.
pub const PAGE_BYTES: usize = 512 << 10;

/// A page ends even within a token once its keys total this many bytes.
pub const TOKEN_BYTES: usize = 4 << 20;

/// A page ends after examining this many bytes, however few keys it has, because other databases' records are
/// interleaved with its keys.
pub const LOOKED_BYTES: usize = 16 << 20;

/// The fixed cost of examining a record, in bytes.
const RECORD_BYTES: usize = 256;

/// A page being filled, in the order of storage.
#[derive(Debug)]
pub struct PageBuilder {
    keys_max: usize,
    keys: Vec<Listed>,
    bytes: usize,
    looked: usize,
    last: Option<[u8; 8]>,
}

impl PageBuilder {
    pub fn new(keys_max: u32) -> PageBuilder {
        let keys_max = keys_max.clamp(1, PAGE_KEYS) as usize;
        PageBuilder { keys_max, keys: Vec::new(), bytes: 0, looked: 0, last: None }
    }

    /// Examines the next record, which may belong to any database and is `record` bytes long. Returns the end position
    /// if the page ends before that record.
    pub fn ends_before(&mut self, key: &[u8], record: usize) -> Option<Position> {
        let token: [u8; 8] = key.first_chunk().copied().unwrap_or_default();
        let same_token = self.last.is_none_or(|last| last == token);
        let full = self.keys.len() >= self.keys_max || self.bytes >= PAGE_BYTES || self.looked >= LOOKED_BYTES;
        if full && !same_token {
            return Some(Position::token(u64::from_be_bytes(token)));
        }
        if self.bytes >= TOKEN_BYTES {
            return Some(Position::before(Bytes::copy_from_slice(key)));
        }
        self.last = Some(token);
        self.looked += key.len() + record + RECORD_BYTES;
        None
    }

    /// Adds the record that was just examined.
    pub fn add(&mut self, listed: Listed) {
        self.bytes += listed.bytes();
        self.keys.push(listed);
    }

    pub fn into_keys(self) -> Vec<Listed> {
        self.keys
    }
}

/// Whether a record's key belongs to a database.
pub fn is_of(key: &[u8], database: u8) -> bool {
    key.get(8) == Some(&database)
}

/// A record's key.
pub fn key_of(key: &[u8]) -> Option<StorageKey> {
    StorageKey::from_bytes(Bytes::copy_from_slice(key))
}
