//! Converts the file in which release 0.8 has logged its votes for open drafts into the notes of those drafts. The file
//! lacks their writes, so the node settles them by merging the other copies.
//!
//! # Layout
//! Each page of the file may start with a record: the CRC32 of the rest, the format 1, a `u16` length, and that many bytes of
//! votes. Numbers are little-endian.
//! ```text
//! 16 bytes  the digest of the base
//! u64       the timestamp
//! u8        1 if reads wait too
//! u8, u64…  the number of voters, and their tags
//! u16, …    the length of the storage key, and that key
//! ```

use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::dynamo::message::transaction::{self, DRAFT_NOTES_PREFIX, GroupId, LoggedDraft, NewState, encode};
use crate::storage::data_dir::checksummed_file::{At, FileError, if_present};
use crate::storage::engine::{Engine, Keyspace, Write};
use crate::storage::error::StorageError;
use bytes::{Buf, Bytes};
use std::path::Path;

const FILE: &str = "drafts";
const PAGE_BYTES: usize = 4096;

/// Reads the drafts of the node `me`.
pub(in crate::storage) fn read(dir: &Path, me: NodeTag) -> Result<Vec<LoggedDraft>, FileError> {
    let (path, mut drafts) = (dir.join(FILE), Vec::new());
    let bytes = if_present(std::fs::read(&path)).at(&path)?.unwrap_or_default();
    for mut votes in bytes.chunks(PAGE_BYTES).filter_map(votes_in) {
        drafts.extend(std::iter::from_fn(|| take_vote(&mut votes, me)));
    }
    Ok(drafts)
}

/// Logs the drafts as one note.
pub(in crate::storage) fn convert(engine: &dyn Engine, drafts: &[LoggedDraft]) -> Result<(), StorageError> {
    if drafts.is_empty() {
        return Ok(());
    }
    let note = Vec::from_iter(drafts.iter().flat_map(encode));
    engine.commit(&[Write::put(Keyspace::Meta, [DRAFT_NOTES_PREFIX, FILE.as_bytes()].concat(), &note)], true)
}

/// Deletes the file once its drafts are converted.
pub(in crate::storage) fn remove(dir: &Path) -> Result<(), FileError> {
    let path = dir.join(FILE);
    if_present(std::fs::remove_file(&path)).at(&path).map(drop)
}

fn votes_in(page: &[u8]) -> Option<Bytes> {
    let (checksum, rest @ [1, low, high, ..]) = page.split_first_chunk()? else { return None };
    let record = rest.get(..3 + usize::from(u16::from_le_bytes([*low, *high])))?;
    (crc32fast::hash(record) == u32::from_le_bytes(*checksum)).then(|| Bytes::copy_from_slice(&record[3..]))
}

fn take_vote(bytes: &mut Bytes, me: NodeTag) -> Option<LoggedDraft> {
    let (base, timestamp) = (Digest(bytes.try_get_u128_le().ok()?), Hlc(bytes.try_get_u64_le().ok()?));
    let (_holds_reads, voters) = (bytes.try_get_u8().ok()?, bytes.try_get_u8().ok()?);
    (0..voters).try_for_each(|_| bytes.try_get_u64_le().ok().map(drop))?;
    let length = bytes.try_get_u16_le().ok().map(usize::from).filter(|length| *length <= bytes.len())?;
    let key = StorageKey::from_bytes(bytes.split_to(length))?;
    Some(LoggedDraft {
        id: GroupId { timestamp, executor: me },
        last: timestamp,
        bases: vec![(key.clone(), base)],
        cutoff_ms: u64::MAX,
        writes: [transaction::Write { key, state: NewState::unlogged(), gc_watermark: Hlc(0) }].into(),
        records: Default::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_votes_of_intact_pages_become_drafts() {
        let (dir, key) = (tempfile::tempdir().unwrap(), StorageKey::any(3, b"key"));
        let length = (key.as_bytes().len() as u16).to_le_bytes();
        let vote = [&7u128.to_le_bytes()[..], &20u64.to_le_bytes(), &[0, 1], &[5; 8], &length, key.as_bytes()].concat();
        let record = [&[1][..], &(2 * vote.len() as u16).to_le_bytes(), &vote, &vote].concat();
        let page = [&crc32fast::hash(&record).to_le_bytes()[..], &record].concat();
        let mut erased = [&[0; 7], &page[7..]].concat();
        erased.resize(PAGE_BYTES, 0);
        std::fs::write(dir.path().join(FILE), [erased, page].concat()).unwrap();
        let drafts = read(dir.path(), NodeTag(1)).unwrap();
        assert_eq!(Vec::from_iter(drafts.iter().map(|draft| draft.last)), [Hlc(20); 2]);
        assert_eq!(drafts[1].bases, [(key, Digest(7))]);
    }
}
