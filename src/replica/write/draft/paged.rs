//! The draft of a paged collection: a copy-on-write snapshot of its index, and the deltas that were applied to it.
//!
//! In a cluster, a command usually only [plans](Indexed::plan) its delta, and the snapshot [catches up](Paged::catch_up)
//! if another command follows. A single node applies each delta at once. It has no other copy, so it must find a damaged
//! page before it commits any part of a transaction.

use super::size::Size;
use crate::domain::key::StorageKey;
use crate::domain::object::delta::Delta;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::paged_bytes_min;
use crate::domain::object::record::{Record, inline_collection_bytes_max};
use crate::domain::object::summary::Summary;
use crate::dynamo::message::operation::{Basis, Edited, Failure, OperationKind, Outcome, Put, Work};
use crate::replica::Replica;
use crate::replica::summary::share::Share;
use crate::replica::write::NotStored;
use crate::replica::write::indexed::{IndexChanges, Stop};
use crate::storage::commit::batch::Batch;
use crate::util::shared_log::SharedLog;
use std::borrow::Cow;

#[derive(Clone)]
pub(super) struct Paged {
    pub indexed: Indexed,
    /// The stored state, and the deltas since then. `None` if the whole collection is to be stored.
    pub edits: Option<(Summary, SharedLog<Delta>)>,
    pub may_plan: bool,
    /// The last delta, if neither `indexed` nor `edits` has it yet. `deltas_size` includes it.
    pub planned: Option<Delta>,
    pub deltas_size: Size,
    /// The store's count of page reads when the snapshot was taken.
    pub pages_read: u64,
}

impl Paged {
    /// A draft whose whole collection is to be stored.
    pub(super) fn whole(indexed: Indexed) -> Paged {
        Paged { indexed, edits: None, may_plan: false, planned: None, deltas_size: Size::default(), pages_read: 0 }
    }

    /// Applies the planned delta. This must precede every use of the index's members.
    pub(super) fn catch_up(&mut self) {
        if let (Some(delta), Some((_, earlier))) = (self.planned.take(), &mut self.edits) {
            self.indexed.apply_planned(&delta);
            earlier.extend(vec![delta]);
        }
    }

    /// The stored state and all deltas since then, unless the whole collection is to be stored.
    pub(super) fn changes(&self) -> Option<(&Summary, Cow<'_, [Delta]>)> {
        let (before, earlier) = self.edits.as_ref()?;
        if earlier.is_empty() {
            return Some((before, Cow::Borrowed(self.planned.as_slice())));
        }
        let mut deltas = earlier.clone().into_vec();
        deltas.extend(self.planned.clone());
        Some((before, Cow::Owned(deltas)))
    }

    /// Like [`Paged::changes`], but moves them out. The index may lack the last one.
    pub(super) fn take_changes(&mut self) -> Option<(Summary, Vec<Delta>)> {
        let (before, earlier) = self.edits.take()?;
        let mut deltas = earlier.into_vec();
        deltas.extend(self.planned.take());
        Some((before, deltas))
    }

    /// Runs an edit through the index. Returns `None` if it needs the whole collection.
    pub(super) fn edit(
        &mut self,
        replica: &Replica,
        key: &StorageKey,
        work: &Work,
        now_ms: u64,
    ) -> Option<Result<Outcome, NotStored>> {
        // An edit that stops halfway leaves its index inconsistent.
        let mut indexed = Some(&self.indexed).filter(|indexed| !indexed.is_over(now_ms))?.clone();
        let changes = replica.edit_index((key, &mut indexed), work, self.may_plan && self.edits.is_some(), now_ms);
        let IndexChanges { replies, mut deltas, planned, entry, .. } = match changes {
            Ok(changes) if !indexed.has_failed() => changes,
            Err(Stop::ClockSpent) => return Some(Err(Failure::ClockSpent.into())),
            Err(Stop::Raced) => return Some(Err(NotStored::Raced)),
            Ok(_) | Err(Stop::NeedsAll | Stop::Full) => return None,
        };
        let is_changed = !deltas.is_empty() || planned.is_some();
        let context = planned.as_ref().map_or(indexed.context(), |delta| &delta.written.context).clone();
        let edited = Box::new(Edited { result: work.result(replies, is_changed), context, entry });
        if !is_changed {
            return Some(Err(NotStored::Unchanged(edited)));
        }
        if matches!(work, Work::Expire(_)) {
            // As on any replica, applying the last delta produces the others.
            deltas.drain(..deltas.len() - 1);
        }
        (self.indexed, self.planned) = (indexed, planned);
        let bytes = self.indexed.bytes();
        let is_document = self.indexed.len() == 1 && bytes >= paged_bytes_min();
        if let Some((_, earlier)) = &mut self.edits {
            if is_document {
                // Every edit adds a whole version to the deltas, but only the last one is needed.
                deltas = std::mem::take(earlier).into_vec().into_iter().chain(deltas).collect();
                deltas.dedup_by(|next, previous| previous.absorb(next));
                self.deltas_size = Size::default();
            }
            self.deltas_size =
                deltas.iter().chain(&self.planned).map(Size::of_delta).fold(self.deltas_size, Size::plus);
            earlier.extend(deltas);
        }
        // Versions remain if a change of the expiry separates them.
        if is_document && self.deltas_size.encoded > bytes + inline_collection_bytes_max() / 2 {
            self.edits = None;
        }
        Some(Ok(Outcome::Edited(edited)))
    }

    /// Returns the part of the collection that a write needs. An overwrite needs at most one member, unless
    /// increments are tracked.
    pub(super) fn part_for(&self, kind: &OperationKind, now_ms: u64) -> Result<Record, Failure> {
        let indexed = &self.indexed;
        let object = match kind {
            _ if indexed.is_over(now_ms) => None,
            OperationKind::Increment(_) => return Err(Failure::WrongType),
            _ if indexed.has_tracked() => None,
            OperationKind::Put(Put { basis, id: None, .. }) => match basis {
                Basis::Given(context) => indexed.unseen_by(context),
                Basis::GivenAnd(_) | Basis::Nothing => None,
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

    /// Applies the deltas to the store's index. Returns the draft if the whole collection has to be merged instead.
    pub(super) fn apply_edits(
        self: Box<Self>,
        replica: &Replica,
        batch: &mut Batch,
        key: &StorageKey,
        now_ms: u64,
    ) -> Result<Option<Box<Paged>>, Failure> {
        if self.edits.is_none() {
            return Ok(Some(self));
        }
        let (flushed, actor_epoch) = (replica.flushes.version(), self.indexed.actor_epoch());
        let has_read_pages = replica.store.pages_read() != self.pages_read;
        let mut kept = Some(self);
        let applied = replica.store.edit_indexed(batch, key.as_bytes(), |stored| {
            if has_read_pages {
                // The snapshot has loaded pages into nodes that it shares with this index.
                stored.recount_memory();
            }
            if !replica.is_current(key, stored, now_ms) {
                return None;
            }
            replica.queue_expired_fields(key, stored, now_ms);
            let share = Share::of_index(key, stored);
            let (own, mut applied, draft) = (stored.summary(key), Vec::new(), kept.as_mut()?);
            let (before, deltas) = if draft.is_only_planned_on(&own) {
                // Only a lost page can make this delta fail. Without the snapshot, the index need not copy its nodes.
                kept.take()?.take_changes()?
            } else {
                draft.catch_up();
                draft.take_changes()?
            };
            if !deltas.is_empty() {
                stored.set_actor_epoch(actor_epoch);
                applied = stored.apply(key, &before, deltas)?;
            }
            replica.note_changes(key, (&share, stored), &applied)?;
            Some(((), applied))
        });
        replica.drop_flushed_since(flushed, batch, key);
        match applied.map_err(|error| Failure::Storage(error.to_string()))? {
            Some(()) => Ok(None),
            None => kept.map(Some).ok_or(Failure::Damaged),
        }
    }

    /// Whether the draft consists of one planned delta on exactly this state.
    fn is_only_planned_on(&self, state: &Summary) -> bool {
        self.planned.is_some()
            && self.edits.as_ref().is_some_and(|(before, earlier)| earlier.is_empty() && before == state)
    }
}
