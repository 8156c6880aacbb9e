//! A write batch: the changes that one caller submits together.
//!
//! # Contract
//! - [`Store::edit`](super::store::Store::edit) and related methods add changes to a batch, and
//!   [`Store::submit`](super::store::Store::submit) queues it. A changed object is visible as soon as it is edited.
//! - A batch is committed atomically, with one exception: if another batch touches one of its keys before it is
//!   submitted, that key's newest value may be committed earlier, with the other batch.
//!   [`Store::atomically`](super::store::Store::atomically) rules that out.
//! - A dropped batch is still committed, because other callers may have read its values. Its outcome is not reported.

use std::sync::Arc;

use super::committer::Committer;
use super::queue::Parts;
use super::unsynced::UnsyncedReads;
use crate::storage::key_value::KeyValue;

/// What an edit does to a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Leaves the record unchanged. The batch still waits until the value that it read is committed.
    Keep,
    /// Replaces the record.
    Put(KeyValue),
    Remove,
}

/// Changes that are submitted and committed together.
#[derive(Default)]
pub struct Batch {
    pub(super) committer: Option<Arc<Committer>>,
    pub(super) parts: Parts,
}

impl Batch {
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Creates an empty batch for removals. They free space, so they are allowed below the minimum free space.
    pub fn freeing_space() -> Batch {
        let mut batch = Batch::default();
        batch.parts.frees_space = true;
        batch
    }

    /// Creates an empty batch for which no client is waiting. If it needs an fsync, it waits briefly for a chance to
    /// share one, because an urgent batch that just misses the start of an fsync has to wait for two. Even on a fast
    /// disk, it waits for `least_ms`.
    pub fn unhurried(least_ms: u8) -> Batch {
        let mut batch = Batch::default();
        batch.parts.fsync_delay_ms = Some(least_ms);
        batch
    }

    /// Creates an empty batch that ends when the earlier ones are as durable as `appendfsync` makes a write. The inline
    /// committer may take it, so no thread may block on it.
    pub fn barrier() -> Batch {
        let mut batch = Batch::default();
        batch.parts.is_barrier = true;
        batch
    }

    /// Creates an empty batch whose changes no client can observe. It neither causes an fsync nor waits for one.
    pub fn background() -> Batch {
        Batch::default().in_background()
    }

    /// Makes an empty batch a [background](Batch::background) batch.
    #[must_use]
    pub fn in_background(mut self) -> Batch {
        self.parts.is_background = true;
        self
    }

    /// Removes this batch's own writes from `reads`, because its outcome waits for them anyway.
    pub fn exclude_from(&self, reads: &mut UnsyncedReads) {
        self.parts.marks.iter().for_each(|marks| reads.remove(marks));
    }

    /// Sets whether the following edits only remove data, which exempts them from the minimum free space.
    pub fn removing(&mut self, only_removes: bool) {
        self.parts.frees_space = only_removes;
    }

    /// Whether submitting the batch would write nothing and wait for nothing.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        if let Some(committer) = self.committer.take().filter(|_| !self.parts.is_empty()) {
            committer.submit(std::mem::take(&mut self.parts), false, Box::new(|_| ()));
        }
    }
}
