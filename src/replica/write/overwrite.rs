//! Overwrites a large collection through its [index](crate::domain::object::indexed), without reading the members that
//! are removed. This serves `DEL`, `SET`, commands that store their result in the key, and the deletion of a copy that
//! this node no longer needs.
//!
//! # Contract
//! Records, outcomes, Merkle trees and key counters are the same as on the general path; the tests run both. This
//! module changes nothing and falls back to the general path if the collection has neither a loaded index nor pages, or
//! if anything was flushed or may be garbage-collected. It also does so if the collection has expired, unless a delete
//! covers all of it, or if its members may have [tracked increments](crate::domain::object::tracked).

use super::edit::Size;
use super::{NotStored, Stored, keyed, stored};
use crate::domain::causality::{Actor, Context, Dot, Hlc};
use crate::domain::key::StorageKey;
use crate::domain::object::edit::Editor;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::Record;
use crate::domain::object::value::Held;
use crate::domain::object::watch_version::WatchVersion;
use crate::domain::object::{Object, Sibling};
use crate::domain::policy::Conflict;
use crate::dynamo::message::operation::{Basis, Edit, EditResult, Edited, Failure, Put, Work};
use crate::replica::Replica;
use crate::replica::summary::share::Share;
use crate::storage::commit::batch::Batch;
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use crate::util::simulated::is_simulated;

impl Replica {
    /// Applies a put to a paged collection on a home node.
    #[cold]
    pub(super) fn put_indexed(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        put: &Put,
        conflict: Conflict,
        now_ms: u64,
    ) -> Option<Result<Stored, NotStored>> {
        let given = match (&put.basis, &put.id) {
            (Basis::Local, None) => None,
            (Basis::Given(context), None) if !self.clock.is_from_future(context.highest(), now_ms) => Some(&**context),
            _ => return None,
        };
        self.overwrite(batch, key, (now_ms, given.filter(|_| put.value.is_none())), |indexed| {
            let seen = given.unwrap_or(indexed.context());
            let mut object = indexed.unseen_by(seen)?;
            let dot = self.dot_above(indexed, seen, now_ms)?;
            let sibling = Sibling::new(dot, self.tag, put.value.clone().map(Held::Here), put.expiry);
            let minted = is_simulated().then(|| sibling.clone());
            object.put(seen, sibling, conflict);
            object.limit_siblings(self.sibling_limits(), now_ms).ok()?;
            self.check_context(indexed.context(), &object.context).ok()?;
            if let Some(minted) = minted {
                crate::replica::inspection::note_minted(key, &minted, &indexed.record()?.object, given, None);
            }
            Some(Record { actor_epoch: Some(dot.actor.actor_epoch), object })
        })
        .map_err(|error| Failure::Storage(error.to_string()).into())
        .transpose()
    }

    /// The part of [`Replica::edit_indexed`] that deletes the key.
    pub(super) fn delete_indexed(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        watched: Option<&WatchVersion>,
        now_ms: u64,
    ) -> Option<Result<Stored, NotStored>> {
        let mut first = Hlc(0);
        let deleted = self.overwrite(batch, key, (now_ms, None), |indexed| {
            if watched.is_some_and(|watched| watched.is_touched_by(&indexed.watch_version(key, now_ms))) {
                return None;
            }
            let dot = self.dot_above(indexed, indexed.context(), now_ms)?;
            first = dot.hlc;
            let object = indexed.past().overwritten(Sibling::new(dot, self.tag, None, None));
            Some(Record { actor_epoch: Some(dot.actor.actor_epoch), object })
        });
        edited(deleted, first)
    }

    /// The part of [`Replica::edit_indexed`] that replaces the key's value.
    pub(super) fn replace_indexed(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        edit: &Edit,
        now_ms: u64,
    ) -> Option<Result<Stored, NotStored>> {
        let Work::Write { writes, expiry, .. } = &edit.work else { return None };
        let mut first = None;
        let replaced = self.overwrite(batch, key, (now_ms, None), |indexed| {
            let is_touched =
                edit.seen.as_ref().is_some_and(|seen| seen.is_touched_by(&indexed.watch_version(key, now_ms)));
            // The new value must supersede every expiry register whose time has passed, including those of the members
            // that are not loaded here.
            if is_touched || indexed.may_have_passed_register(now_ms) {
                return None;
            }
            let (mut object, highest) = (indexed.part(&[])?, indexed.highest());
            let actor = self.actor(indexed.actor_epoch(), now_ms, highest).ok()?;
            let mut timestamp = |above: Hlc| {
                let timestamp = self.timestamp(now_ms, above.max(highest)).ok()?;
                first.get_or_insert(timestamp);
                Some(timestamp)
            };
            let mut editor = Editor { tracks: false, ..self.editor(key.database(), actor, now_ms, &mut timestamp) };
            object.edit(writes.first()?, *expiry, &mut editor).ok()?;
            let before = Size { bytes: indexed.bytes(), members: indexed.len() };
            let has_room = !object.has_members() || !Size::of(&object).outgrows(before);
            has_room.then_some(Record { actor_epoch: Some(actor.actor_epoch), object })
        });
        edited(replaced, first.unwrap_or_default())
    }

    /// Like [`Replica::merge`] on a home node, for a copy whose siblings are all new. Returns whether it has merged the
    /// copy.
    #[cold]
    pub(super) fn merge_over_index(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        copy: &Object<Held>,
        conflict: Conflict,
    ) -> bool {
        let Some(oldest) = copy.siblings.first().map(|sibling| sibling.dot) else { return false };
        let is_fresh = oldest.hlc > self.collectable_up_to().max(self.gc_watermark())
            && self.flushes.spares(key.database(), oldest.hlc);
        if !is_fresh {
            return false;
        }
        let now_ms = self.clock.now_ms();
        let deleted = (!copy.has_value()).then_some(&copy.context);
        let merged = self.overwrite(batch, key, (now_ms, deleted), |indexed| {
            // A member that both copies contain would not be loaded here, and would look removed.
            if copy.siblings.iter().any(|sibling| indexed.context().covers(&sibling.dot)) {
                return None;
            }
            let own = indexed.unseen_by(&copy.context)?;
            // Merge here only if the resulting expiry does not depend on the members that are not loaded.
            let has_own_expiry = own.lifetime == indexed.summary(key).newest;
            let is_decided = match own.has_members() {
                true => has_own_expiry && copy.lifetime <= own.lifetime,
                false => has_own_expiry || !copy.has_members(),
            };
            let mut object = is_decided.then(|| own.merged(copy.clone(), conflict))?;
            if object.has_members() {
                object.end_expired(now_ms);
            }
            Some(Record { actor_epoch: indexed.actor_epoch(), object })
        });
        // The general path will hit the same error and report it.
        matches!(merged, Ok(Some(_)))
    }

    /// Removes a large collection that this node no longer needs, if `is_meant` accepts it. Returns whether it was
    /// removed.
    pub(in crate::replica) fn remove_indexed(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        is_meant: impl FnOnce(&Indexed) -> bool,
    ) -> Result<bool, StorageError> {
        let now_ms = self.clock.now_ms();
        let removed = self.store.replace_indexed(batch, key.as_bytes(), |indexed| {
            let before = indexed.part(&[]).filter(|_| self.is_current(key, indexed, now_ms) && is_meant(indexed))?;
            self.note_change_from(key, (&before, Share::of_index(key, indexed)), (&Object::default(), None));
            Some(((), KeyValue::removed(key.as_bytes())))
        });
        Ok(removed?.is_some())
    }

    /// Replaces a large collection that has expired or was flushed with the object that `remains` computes, and returns
    /// that object.
    pub(in crate::replica) fn clear_indexed(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        remains: impl FnOnce(&Indexed) -> Option<Object<Held>>,
    ) -> Result<Option<Object<Held>>, StorageError> {
        self.store.replace_indexed(batch, key.as_bytes(), |indexed| {
            let new = Record { actor_epoch: indexed.actor_epoch(), object: remains(indexed)? };
            self.note_change_from(key, (&indexed.part(&[])?, Share::of_index(key, indexed)), (&new.object, None));
            let write = if new.object.is_empty() { KeyValue::removed(key.as_bytes()) } else { keyed(key, &new) };
            Some((new.object, write))
        })
    }

    /// Returns a new dot, above every timestamp in the collection and in the writer's context `seen`.
    fn dot_above(&self, indexed: &Indexed, seen: &Context, now_ms: u64) -> Option<Dot> {
        let (hlc, actor_epoch) =
            self.name(indexed.actor_epoch(), now_ms, indexed.highest().max(seen.highest())).ok()?;
        Some(Dot { hlc, actor: Actor { node: self.tag, actor_epoch } })
    }

    /// Replaces a large collection with the record that `replace` returns. Returns `None` if there is no such record.
    /// `deleted` is the context of a write that only deletes.
    fn overwrite(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (now_ms, deleted): (u64, Option<&Context>),
        replace: impl FnOnce(&Indexed) -> Option<Record>,
    ) -> Result<Option<Stored>, StorageError> {
        let flushed = self.flushes.version();
        let replaced = self.store.replace_indexed(batch, key.as_bytes(), |indexed| {
            // If no member remains, it does not matter whether they have expired.
            let removes_all = deleted.is_some_and(|deleted| deleted.descends(indexed.context()));
            let is_current = self.is_current(key, indexed, if removes_all { 0 } else { now_ms });
            let before =
                indexed.part(&[]).filter(|_| !self.is_incomplete(key) && is_current && !indexed.has_tracked())?;
            let new = replace(indexed)?;
            self.gc_candidates.note_freed(indexed.bytes());
            self.note_change_from(key, (&before, Share::of_index(key, indexed)), (&new.object, None));
            let keyed = keyed(key, &new);
            Some((stored(&keyed.shared_value().unwrap_or_default(), new), keyed))
        });
        self.drop_flushed_since(flushed, batch, key);
        replaced
    }
}

/// The result of an edit that has overwritten a collection, using timestamps from `first` on.
fn edited(overwritten: Result<Option<Stored>, StorageError>, first: Hlc) -> Option<Result<Stored, NotStored>> {
    let edited = |stored: Stored| {
        let edited = Edited { result: EditResult::Changed, context: stored.context.clone(), entry: None };
        Stored { edited: Some(Box::new(edited)), first, ..stored }
    };
    overwritten.map(|stored| stored.map(edited)).map_err(|error| Failure::Storage(error.to_string()).into()).transpose()
}

#[cfg(test)]
pub(super) mod tests;
