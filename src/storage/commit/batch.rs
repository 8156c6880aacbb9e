//! A write batch: the changes that one caller submits together.
//!
//! # Contract
//! - [`Store::edit`](super::store::Store::edit) and its like add to a batch; [`Store::submit`](super::store::Store::submit)
//!   hands it in. Changed objects are visible from the edit on.
//! - A batch is committed in one piece, with one exception: when another batch touches one of its keys before it is
//!   submitted, that key's newest value may be committed with the other batch already.
//! - A batch that is dropped is committed all the same, since others may have read its values; nobody is told.

use std::sync::Arc;

use super::committer::Committer;
use super::parts::Parts;
use crate::storage::key_value::KeyValue;

/// What an edit does to a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Leaves it as it is. The batch still completes only after the value that was seen is committed.
    Keep,
    /// Replaces it: its key, and the new one.
    Put(KeyValue),
    /// Removes it.
    Remove,
}

/// Changes that belong together. See the module.
#[derive(Default)]
pub struct Batch {
    pub(super) committer: Option<Arc<Committer>>,
    pub(super) parts: Parts,
}

impl Batch {
    /// An empty one.
    pub fn new() -> Batch {
        Batch::default()
    }

    /// An empty one for removals, which go on below the floor of free space: they are what makes room.
    pub fn freeing_space() -> Batch {
        let mut batch = Batch::default();
        batch.parts.frees_space = true;
        batch
    }

    /// Whether the edits that follow only remove: the floor of free space does not hold for them either.
    pub fn removing(&mut self, only_removes: bool) {
        self.parts.frees_space = only_removes;
    }

    /// Whether submitting it would write nothing and wait for nothing.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        let parts = std::mem::take(&mut self.parts);
        if let Some(committer) = self.committer.take().filter(|_| !parts.is_empty()) {
            committer.submit(parts, false, Box::new(|_| ()));
        }
    }
}
