//! Reads this node's copy of a key for a transfer, without assembling a large collection. Unlike the reads for clients,
//! these also work while the node rebuilds, and on a collection that has expired. All of them may block on the disk.

use super::{Refusal, Replica};
use crate::domain::key::StorageKey;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::pieces::whole_bytes_max;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Metadata;
use crate::storage::commit::paged::deltas::IndexState;

impl Replica {
    /// Whether a key holds a collection that is too large to be transferred whole.
    pub fn moves_in_pieces(&self, key: &StorageKey) -> bool {
        !matches!(self.index_state(key), IndexState::Warm(bytes) if bytes <= whole_bytes_max())
            && self.inspect_index(key, Indexed::bytes).is_some_and(|bytes| bytes > whole_bytes_max())
    }

    /// Takes a snapshot of a collection that [moves in pieces](Replica::moves_in_pieces).
    pub fn lend(&self, key: &StorageKey) -> Option<Indexed> {
        self.moves_in_pieces(key).then(|| self.store.snapshot_for_transfer(key.as_bytes()).ok()?)?
    }

    /// Returns the summary of any key, and its metadata without members.
    pub fn describe(&self, key: &StorageKey) -> Result<(Summary, Metadata), Refusal> {
        if let Some(head) = self.inspect_index(key, |indexed| indexed.head(key)) {
            return Ok((head.summary, head.past.into_metadata()));
        }
        let metadata = self.peek(key)?.into_metadata();
        Ok((Summary::of(&metadata, key), metadata.without_members()))
    }

    /// Loads and reads a key's index. Returns `None` if it has none, or may hold members that were flushed.
    pub(super) fn inspect_index<T>(&self, key: &StorageKey, read: impl FnOnce(&Indexed) -> T) -> Option<T> {
        if self.index_state(key) == IndexState::None {
            return None;
        }
        self.store.load_index(key.as_bytes()).ok()?;
        let read = |indexed: &Indexed| self.flushes.spares(key.database(), indexed.lowest()).then(|| read(indexed));
        self.store.read_indexed(key.as_bytes(), read).ok()??
    }
}
