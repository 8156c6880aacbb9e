//! Reads the data blocks of a damaged table one by one, and continues after those that fail their checksum. Also
//! finds the block at an offset, for sampling.
//!
//! The iterators of lsm-tree stop at the first error and need the table's footer. Here the index locates the blocks if
//! it is readable. Otherwise each block's header locates the next one, because data blocks come first in the file and
//! are contiguous.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use lsm_tree::coding::Decode;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, BlockHandle, BlockOffset, DataBlock, IndexBlock, Table};
use lsm_tree::{CompressionType, Error, UserKey, UserValue, ValueType};

use super::compression::Stored;
use crate::storage::lsm::table_errors::is_corruption;

/// A key and its value. A value of `None` is a tombstone.
pub(super) type Entry = (UserKey, Option<Stored>);

/// The entries of one block, in key order.
type BlockEntries = Vec<Entry>;

/// Converts an entry's type and bytes to its stored value, or to `None` for a tombstone.
pub(super) fn stored(kind: ValueType, value: UserValue) -> Option<Stored> {
    match kind {
        ValueType::Value => Some(Stored::Plain(value)),
        ValueType::Indirection => Some(Stored::Compressed(value)),
        ValueType::Tombstone | ValueType::WeakTombstone => None,
    }
}

/// An iterator over a table's data blocks. It yields `Ok(None)` for a stretch of the file that is damaged.
pub(super) struct Blocks {
    file: File,
    next: Next,
}

enum Next {
    Indexed(std::vec::IntoIter<BlockHandle>),
    At(u64),
    End,
}

impl Blocks {
    /// Opens the file at `path`. `table` is the same file, if its footer could be read.
    pub(super) fn open(path: &Path, table: Option<&Table>) -> Result<Blocks, Error> {
        let file = File::open(path)?;
        let handles = table.map(|table| unless_damaged(indexed(&file, table))).transpose()?.flatten();
        Ok(Blocks { file, next: handles.map_or(Next::At(0), |handles| Next::Indexed(handles.into_iter())) })
    }

    fn next_handle(&mut self) -> Option<Result<BlockHandle, Error>> {
        let offset = match &mut self.next {
            Next::Indexed(handles) => return handles.next().map(Ok),
            Next::At(offset) => *offset,
            Next::End => return None,
        };
        self.next = Next::End;
        let header = match header_at(&self.file, offset) {
            Ok(header) if header.block_type == BlockType::Data => header,
            Ok(_) => return None,
            Err(error) => return Some(Err(error)),
        };
        let bytes = Header::serialized_len() as u32 + header.data_length;
        self.next = Next::At(offset + u64::from(bytes));
        Some(Ok(BlockHandle::new(BlockOffset(offset), bytes)))
    }
}

impl Iterator for Blocks {
    type Item = Result<Option<BlockEntries>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let handle = self.next_handle()?;
        Some(unless_damaged(handle.and_then(|handle| entries(&self.file, handle))))
    }
}

fn unless_damaged<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(error) if is_corruption(&error) => Ok(None),
        read => read.map(Some),
    }
}

fn header_at(file: &File, offset: u64) -> Result<Header, Error> {
    let mut header = [0; Header::serialized_len()];
    file.read_exact_at(&mut header, offset)?;
    Header::decode_from(&mut io::Cursor::new(header))
}

/// Lists the data blocks from the table's index, which has one or two levels.
fn indexed(file: &File, table: &Table) -> Result<Vec<BlockHandle>, Error> {
    let children = |handle| children(file, table, handle);
    let top = children(table.regions.tli)?;
    if table.regions.index.is_none() {
        return Ok(top);
    }
    Ok(top.into_iter().map(children).collect::<Result<Vec<_>, _>>()?.concat())
}

fn children(file: &File, table: &Table, handle: BlockHandle) -> Result<Vec<BlockHandle>, Error> {
    let block = IndexBlock::new(Block::from_file(file, handle, table.metadata.index_block_compression)?);
    Ok(block.iter().map(|item| BlockHandle::new(item.offset, item.size)).collect())
}

/// Reads the entry at about this offset of a table's file.
pub(super) fn entry_at(file: &File, table: &Table, offset: u64) -> Result<Option<Entry>, Error> {
    let starts_before = |handle: &BlockHandle| handle.offset().0 <= offset;
    let mut handles = children(file, table, table.regions.tli)?;
    if table.regions.index.is_some() {
        let is_before =
            |part: &BlockHandle| children(file, table, *part).is_ok_and(|all| all.first().is_some_and(starts_before));
        let Some(part) = handles[..handles.partition_point(is_before)].last() else { return Ok(None) };
        handles = children(file, table, *part)?;
    }
    let Some(block) = handles.into_iter().rfind(starts_before) else { return Ok(None) };
    let (entries, mut end) = (entries(file, block)?, 0);
    let size = |(key, value): &Entry| (key.len() + value.as_ref().map_or(0, |value| value.bytes().len())) as u64;
    let wanted = entries.iter().map(size).sum::<u64>() * (offset - block.offset().0) / u64::from(block.size());
    Ok(entries.into_iter().find(|entry| {
        end += size(entry);
        end > wanted
    }))
}

fn entries(file: &File, handle: BlockHandle) -> Result<BlockEntries, Error> {
    // Only the footer names the compression. An uncompressed block is never valid LZ4: it starts with a value type
    // below 16, which LZ4 reads as a reference to earlier output.
    let block = match Block::from_file(file, handle, CompressionType::Lz4) {
        Err(Error::Decompress(_)) => Block::from_file(file, handle, CompressionType::None)?,
        block => block?,
    };
    let block = DataBlock::new(block);
    let bytes = block.as_slice();
    let entries = block.iter().map(|item| {
        let prefix = item.prefix.as_ref().map_or(&[][..], |prefix| &bytes[prefix.0..prefix.1]);
        let key = UserKey::from([prefix, &bytes[item.key.0..item.key.1]].concat());
        let value =
            item.value.as_ref().map_or_else(UserValue::empty, |value| UserValue::from(&bytes[value.0..value.1]));
        (key, stored(item.value_type, value))
    });
    Ok(entries.collect())
}
