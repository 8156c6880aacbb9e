//! The index of a segment: its keys in storage order.
//!
//! ```text
//! entry   u16 length of the key (little-endian), the key, then 0 if it was deleted, or 1 and its digest of 16 bytes
//! ```

use crate::domain::key::Token;
use bytes::Bytes;
use std::io::{self, BufRead, ErrorKind};

/// A key's digest, as `DYN.SCAN` and `DYN.DUMP` return it.
pub type Digest = [u8; 16];

/// A key, which sorts in storage order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The key's place in the ring.
    pub token: u64,
    pub name: Bytes,
}

impl Key {
    pub fn new(name: Bytes) -> Key {
        Key { token: Token::of(&name).0, name }
    }
}

/// Appends an entry. A key without a digest was deleted.
pub fn encode(out: &mut Vec<u8>, key: &Key, digest: Option<&Digest>) {
    out.extend_from_slice(&(key.name.len() as u16).to_le_bytes());
    out.extend_from_slice(&key.name);
    out.push(digest.is_some().into());
    out.extend(digest.into_iter().flatten());
}

/// Reads an entry; `None` at the end.
pub fn read(input: &mut dyn BufRead) -> io::Result<Option<(Key, Option<Digest>)>> {
    if input.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let (mut length, mut digest) = ([0; 2], Digest::default());
    input.read_exact(&mut length)?;
    let mut name = vec![0; usize::from(u16::from_le_bytes(length)) + 1];
    input.read_exact(&mut name)?;
    let digest = match name.pop() {
        Some(0) => None,
        Some(1) => input.read_exact(&mut digest).map(|()| Some(digest))?,
        _ => return Err(ErrorKind::InvalidData.into()),
    };
    Ok(Some((Key::new(name.into()), digest)))
}
