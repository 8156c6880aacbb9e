//! The draft of a paged collection: a copy-on-write snapshot of its index, and the deltas that were applied to it.

use super::size::Size;
use crate::domain::key::StorageKey;
use crate::domain::object::delta::Delta;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::paged_bytes_min;
use crate::domain::object::record::{Record, inline_collection_bytes_max};
use crate::domain::object::summary::Summary;
use crate::dynamo::message::operation::{Basis, Edited, Failure, OperationKind, Outcome, Put, Work};
use crate::replica::Replica;
use crate::replica::write::NotStored;
use crate::replica::write::indexed::{IndexChanges, Stop};
use crate::storage::commit::batch::Batch;
use crate::util::shared_log::SharedLog;

#[derive(Clone)]
pub(super) struct Paged {
    pub indexed: Indexed,
    /// The stored state, and the deltas since then. `None` if the whole collection is to be stored.
    pub edits: Option<(Summary, SharedLog<Delta>)>,
    pub deltas_size: Size,
    /// The store's count of page reads when the snapshot was taken.
    pub pages_read: u64,
}

impl Paged {
    /// Runs an edit through the index. Returns `None` if it needs the whole collection.
    pub(super) fn edit(&mut self, replica: &Replica, work: &Work, now_ms: u64) -> Option<Result<Outcome, NotStored>> {
        // An edit that stops halfway leaves its index inconsistent.
        let mut indexed = Some(&self.indexed).filter(|indexed| !indexed.is_over(now_ms))?.clone();
        let IndexChanges { replies, mut deltas, entry, .. } = match replica.edit_index(&mut indexed, work, now_ms) {
            Ok(changes) if !indexed.has_failed() => changes,
            Err(Stop::ClockSpent) => return Some(Err(Failure::ClockSpent.into())),
            Err(Stop::Raced) => return Some(Err(NotStored::Raced)),
            Ok(_) | Err(Stop::NeedsAll | Stop::Full) => return None,
        };
        let result = work.result(replies, !deltas.is_empty());
        let edited = Box::new(Edited { result, context: indexed.context().clone(), entry });
        if deltas.is_empty() {
            return Some(Err(NotStored::Unchanged(edited)));
        }
        if matches!(work, Work::Expire(_)) {
            // As on any replica, applying the last delta produces the others.
            deltas.drain(..deltas.len() - 1);
        }
        self.indexed = indexed;
        let bytes = self.indexed.bytes();
        let is_document = self.indexed.len() == 1 && bytes >= paged_bytes_min();
        if let Some((_, earlier)) = &mut self.edits {
            if is_document {
                // Every edit adds a whole version to the deltas, but only the last one is needed.
                deltas = std::mem::take(earlier).into_vec().into_iter().chain(deltas).collect();
                deltas.dedup_by(|next, previous| previous.absorb(next));
                self.deltas_size = Size::default();
            }
            self.deltas_size = deltas.iter().map(Size::of_delta).fold(self.deltas_size, Size::plus);
            earlier.extend(deltas);
        }
        // Versions remain if a change of the expiry separates them.
        if is_document && self.deltas_size.encoded > bytes + inline_collection_bytes_max() / 2 {
            self.edits = None;
        }
        Some(Ok(Outcome::Edited(edited)))
    }

    /// Returns the part of the collection that a write needs. An overwrite needs at most one member.
    pub(super) fn part_for(&self, kind: &OperationKind, now_ms: u64) -> Result<Record, Failure> {
        let indexed = &self.indexed;
        let object = match kind {
            _ if indexed.is_over(now_ms) => None,
            OperationKind::Increment(_) => return Err(Failure::WrongType),
            OperationKind::Put(Put { basis, id: None, .. }) => match basis {
                Basis::Given(context) => indexed.unseen_by(context),
                Basis::Nothing => None,
                Basis::Local | Basis::Covering(_) => Some(indexed.past()),
            },
            OperationKind::Edit(edit) if edit.work.deletes() => indexed.part(&[]),
            OperationKind::Edit(edit) if edit.work.replaces() && !indexed.may_have_passed_register(now_ms) => {
                indexed.part(&[])
            }
            _ => None,
        };
        let part = object.map(|object| Record { actor_epoch: indexed.actor_epoch(), object });
        part.or_else(|| indexed.record()).ok_or(Failure::Damaged)
    }

    /// Applies the deltas to the store's index. Returns false if the whole collection has to be merged instead.
    pub(super) fn apply_edits(
        &mut self,
        replica: &Replica,
        batch: &mut Batch,
        key: &StorageKey,
        now_ms: u64,
    ) -> Result<bool, Failure> {
        let Some((before, deltas)) = self.edits.take() else { return Ok(false) };
        let (deltas, flushed) = (deltas.into_vec(), replica.flushes.version());
        let has_read_pages = replica.store.pages_read() != self.pages_read;
        let applied = replica.store.edit_indexed(batch, key.as_bytes(), |stored| {
            if has_read_pages {
                // The snapshot has loaded pages into nodes that it shares with this index.
                stored.recount_memory();
            }
            if !replica.is_current(key, stored, now_ms) {
                return None;
            }
            replica.expired.note_index(key, stored, now_ms);
            let (own, mut applied) = (stored.summary(key), Vec::new());
            if !deltas.is_empty() {
                stored.set_actor_epoch(self.indexed.actor_epoch());
                applied = stored.apply(key, &before, deltas)?;
            }
            replica.note_changes(key, (&own, stored), &applied)?;
            Some(((), applied))
        });
        replica.drop_flushed_since(flushed, batch, key);
        Ok(applied.map_err(|error| Failure::Storage(error.to_string()))?.is_some())
    }
}
