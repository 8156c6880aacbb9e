//! The commit id: the number and running checksum of the last commit, used to detect that the engine has lost data.

use crate::storage::engine::{Keyspace, Write};
use bytes::Bytes;

/// The checksum covers this many bytes at the end of a value.
const END_BYTES: usize = 64;

/// The key in [`Keyspace::Meta`] under which every fsynced commit stores its number and checksum.
pub const COMMIT_ID_KEY: Bytes = Bytes::from_static(b"batch");

/// Whether the engine lacks a batch that `commit_id` says was fsynced. Also true if either id is unknown.
pub(in crate::storage) fn is_truncated(engine: Option<CommitId>, commit_id: Option<CommitId>) -> bool {
    match (engine, commit_id) {
        (Some(engine), Some(commit_id)) => {
            engine.number < commit_id.number || (engine.number == commit_id.number && engine != commit_id)
        }
        _ => true,
    }
}

/// The last batch of an engine: its number, and a checksum that depends on it and all batches before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommitId {
    /// The batch's number, starting at 1.
    pub number: u64,
    /// A running CRC32 of each batch's number and last write.
    pub checksum: u32,
}

impl CommitId {
    /// Returns the id of the next batch. The end of its last write is enough to distinguish histories, because a record
    /// identifies the write that created it and ends in a checksum.
    pub fn next(&self, writes: &[Write]) -> CommitId {
        let number = self.number + 1;
        let mut hasher = crc32fast::Hasher::new_with_initial(self.checksum);
        hasher.update(&number.to_be_bytes());
        hasher.update(&(writes.len() as u64).to_be_bytes());
        if let Some(last) = writes.last() {
            let value = last.value().unwrap_or_default();
            hasher.update(last.key());
            hasher.update(&value[value.len().saturating_sub(END_BYTES)..]);
        }
        CommitId { number, checksum: hasher.finalize() }
    }

    /// Returns the write that stores this id in the engine.
    pub fn write(&self) -> Write {
        Write::put(Keyspace::Meta, COMMIT_ID_KEY, self.encode())
    }

    /// Number (big-endian u64), then checksum (big-endian u32).
    pub fn encode(&self) -> [u8; 12] {
        let mut bytes = [0; 12];
        bytes[..8].copy_from_slice(&self.number.to_be_bytes());
        bytes[8..].copy_from_slice(&self.checksum.to_be_bytes());
        bytes
    }

    /// Decodes an id. Returns `None` if the length is wrong.
    pub fn decode(bytes: &[u8]) -> Option<CommitId> {
        let (number, checksum) = bytes.split_first_chunk::<8>()?;
        Some(CommitId { number: u64::from_be_bytes(*number), checksum: u32::from_be_bytes(checksum.try_into().ok()?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_id_depends_on_all_earlier_batches() {
        let write = |value: &str| Write::put(Keyspace::Objects, "k", value);
        let (one, other) = (CommitId::default().next(&[write("a")]), CommitId::default().next(&[write("b")]));
        assert_eq!((one.number, other.number), (1, 1));
        assert_ne!(one.checksum, other.checksum);
        assert_ne!(one.next(&[write("c")]).checksum, other.next(&[write("c")]).checksum);
        assert_eq!(CommitId::decode(&one.encode()), Some(one));
        assert_eq!(CommitId::decode(&one.encode()[1..]), None);
    }
}
