//! The fast path of an index: applies puts, pushes, removals and field deadlines in place, and combines all changes of
//! a batch into one delta.
//!
//! # Contract
//! - The resulting collection equals the one that [`Object::edit`] would produce. A sibling that is written and removed
//!   within one batch, such as the tombstone of every pop except the last, is neither stored nor sent, because the
//!   context covers it.
//! - A [planned](Indexed::plan) delta equals the one that an edit in place yields, and has the same effect.

use super::Indexed;
use super::entry::IndexEntry;
use crate::domain::causality::{Dot, Hlc, NodeTag};
use crate::domain::collection::{Change, Kind, Member, Write};
use crate::domain::object::delta::{Delta, Removed};
use crate::domain::object::edit::{Editor, MIDDLE, NotEdited, STEP_BYTES, step};
use crate::domain::object::field_expiry::FieldExpiry;
use crate::domain::object::value::Held;
use crate::domain::object::{Name, Object, Sibling};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// In-place changes that have not yet been turned into a delta.
#[derive(Debug, Default)]
pub struct Unlogged {
    /// The first timestamp of the batch. Every preexisting sibling is older.
    first: Option<Hlc>,
    /// The preexisting siblings that were removed.
    removed: Vec<Removed>,
    /// The members that were written, in dot order.
    written: Vec<Sibling<Held>>,
    /// The timestamps of members that were written and then removed in this batch.
    undone: Vec<Hlc>,
    /// The preexisting fields whose deadlines were changed.
    rescheduled: BTreeMap<Dot, Sibling<Held>>,
}

impl Unlogged {
    /// Reserves capacity for the given number of changes.
    pub fn with_capacity(changes: usize) -> Unlogged {
        Unlogged {
            removed: Vec::with_capacity(changes + 1),
            written: Vec::with_capacity(changes),
            ..Unlogged::default()
        }
    }

    /// The number of siblings that were written or removed.
    pub fn siblings(&self) -> usize {
        self.removed.len() + self.written.len() + self.rescheduled.len()
    }

    fn has_written(&self, dot: Dot) -> bool {
        self.first.is_some_and(|first| dot.hlc >= first)
    }

    fn note_rescheduled(&mut self, field: Sibling<Held>) {
        match self.written.binary_search_by_key(&field.dot, |sibling| sibling.dot) {
            Ok(at) => self.written[at] = field,
            Err(_) => drop(self.rescheduled.insert(field.dot, field)),
        }
    }

    fn note_gone(&mut self, kind: Kind, entry: IndexEntry) {
        if entry.field_expiry().is_set() {
            self.rescheduled.remove(&entry.dot);
        }
        let (dot, value) = (entry.dot, entry.patch_base(kind));
        if !self.has_written(dot) {
            return self.removed.push(Removed { dot, name: Some(entry.into_name()), value });
        }
        self.undone.push(dot.hlc);
        // A batch of edits must not keep every version of a large member in memory.
        if value.is_some()
            && let Ok(at) = self.written.binary_search_by_key(&dot, |sibling| sibling.dot)
        {
            (self.written[at].name, self.written[at].value) = (None, None);
        }
    }
}

/// Whether the changes start with a put, which makes a tombstone unnecessary, and have strictly ascending names.
fn is_ordered_mix(changes: &[Change]) -> bool {
    fn name(change: &Change) -> Option<&[u8]> {
        match change {
            Change::Put(Member { name, .. }) | Change::Remove(name) => Some(&name[..]),
            _ => None,
        }
    }
    matches!(changes.first(), Some(Change::Put(_))) && changes.is_sorted_by(|one, next| name(one) < name(next))
}

/// Whether changes are puts, pushes and removals, none of which depends on another.
fn are_independent(changes: &[Change]) -> bool {
    let mut names = SmallVec::<[&[u8]; 8]>::new();
    for change in changes {
        match change {
            Change::Put(Member { name, .. }) | Change::PutExpiring(Member { name, .. }, _) | Change::Remove(name) => {
                names.push(name);
            }
            Change::PushHead(_) | Change::PushTail(_) => {}
            _ => return false,
        }
    }
    names.sort_unstable();
    names.is_sorted_by(|one, next| one != next)
}

/// The name of the element that a push adds.
#[inline]
fn pushed_name(push: &Change, dot: Dot, writer: NodeTag) -> [u8; STEP_BYTES] {
    step(if matches!(push, Change::PushHead(_)) { MIDDLE - dot.hlc.0 } else { MIDDLE + dot.hlc.0 }, writer)
}

impl Indexed {
    /// Applies a simple write in place. It must consist of puts, pushes and deadlines, of removals, or of a stream's mix of both.
    /// It must name no member with rivals or tracked increments, and be a single put or leave at least one member untouched. For any other
    /// write, this returns `false` and changes nothing.
    /// After an error, discard the index if it has [changed](Indexed::changes).
    pub fn edit_in_place(
        &mut self,
        write: &Write,
        editor: &mut Editor<'_, Held>,
        unlogged: &mut Unlogged,
    ) -> Result<bool, NotEdited> {
        let Write::Change(kind, changes) = write else { return Ok(false) };
        let removes = write.frees_space();
        if *kind != self.kind || !self.are_simple(changes, removes, editor.now_ms) {
            return Ok(false);
        }
        let (length, now_ms, mut deadlines_set) = (self.len(), editor.now_ms, None);
        for change in changes {
            let gone = match change {
                Change::Remove(name) => self.remove_entry(name, |_| true),
                Change::Put(Member { name, value }) | Change::PutExpiring(Member { name, value }, _) => {
                    let dot = self.begin_write(editor, unlogged)?;
                    let entry = IndexEntry::new(dot, editor.writer, self.newest, name, value);
                    self.write_member(name, entry.expiring(FieldExpiry::initial(dot.hlc, change.deadline())), unlogged)
                }
                Change::Expire(name, deadline) => {
                    let field = self.entry(name).map(|entry| entry.sibling(self.kind));
                    let Some(mut field) = field.filter(|field| !field.field_expiry.has_passed(now_ms)) else {
                        continue;
                    };
                    let set = match deadlines_set {
                        Some(set) => set,
                        None => *deadlines_set.insert(self.begin_write(editor, unlogged)?.hlc),
                    };
                    field.field_expiry = FieldExpiry::new(set, *deadline);
                    self.replace_entry(name, IndexEntry::of(&field));
                    unlogged.note_rescheduled(field);
                    None
                }
                Change::PushHead(value) | Change::PushTail(value) => {
                    let dot = self.begin_write(editor, unlogged)?;
                    let name = pushed_name(change, dot, editor.writer);
                    self.write_member(&name, IndexEntry::new(dot, editor.writer, self.newest, &name, value), unlogged)
                }
                Change::Add(..)
                | Change::CountTo(_)
                | Change::Insert { .. }
                | Change::PutSibling(..)
                | Change::RemoveExpired(_) => None,
            };
            gone.into_iter().for_each(|entry| unlogged.note_gone(*kind, entry));
        }
        if removes && self.len() < length {
            self.changes += 1;
            let dot = self.begin_write(editor, unlogged)?;
            self.put_tombstone(Sibling::new(dot, editor.writer, None, None));
        }
        Ok(true)
    }

    /// Whether changes can be [applied in place](Indexed::edit_in_place). `removes` says that all are removals.
    #[inline]
    fn are_simple(&self, changes: &[Change], removes: bool, now_ms: u64) -> bool {
        let may_remove = removes || is_ordered_mix(changes);
        let is_single = |name: &[u8]| !self.has_rival(name) && !self.is_tracked(name);
        let is_simple = |change: &Change| match change {
            Change::Put(member) => is_single(&member.name),
            Change::PutExpiring(Member { name, .. }, _) | Change::Expire(name, _) => {
                self.kind == Kind::Hash && is_single(name)
            }
            Change::Remove(name) => may_remove && is_single(name),
            Change::PushHead(_) | Change::PushTail(_) => true,
            Change::Add(..)
            | Change::CountTo(_)
            | Change::Insert { .. }
            | Change::PutSibling(..)
            | Change::RemoveExpired(_) => false,
        };
        let available = if removes { self.live_len(now_ms) } else { self.len() };
        let keeps_key = changes.len() < available || matches!(changes, [Change::Put(_)]);
        keeps_key && changes.iter().all(is_simple)
    }

    /// Allocates a new dot and removes the tombstones, which it supersedes.
    fn begin_write(&mut self, editor: &mut Editor<'_, Held>, unlogged: &mut Unlogged) -> Result<Dot, NotEdited> {
        let dot = Dot { hlc: (editor.timestamp)(self.highest()).ok_or(NotEdited::ClockSpent)?, actor: editor.actor };
        unlogged.first.get_or_insert(dot.hlc);
        self.changes += 1;
        self.actor_epoch = Some(editor.actor.actor_epoch);
        self.context.add(dot);
        self.seen.add(dot);
        while let Some(tombstone) = self.tombstones.pop() {
            self.count_out(tombstone.digest(), tombstone.encoded_bytes());
            if !unlogged.has_written(tombstone.dot) {
                unlogged.removed.push(Removed::of(&tombstone));
            }
        }
        Ok(dot)
    }

    /// Writes a member and returns the entry that it replaced.
    fn write_member(&mut self, name: &[u8], entry: IndexEntry, unlogged: &mut Unlogged) -> Option<IndexEntry> {
        unlogged.written.push(entry.sibling(self.kind));
        self.replace_entry(name, entry)
    }

    /// Combines all in-place changes into one delta, or returns `None` if there were none. Call this before changing
    /// the index in any other way.
    pub fn delta_of(&self, unlogged: Unlogged) -> Option<Delta> {
        let Unlogged { first, mut removed, written: mut siblings, mut undone, rescheduled } = unlogged;
        first?;
        undone.sort_unstable();
        siblings.retain(|sibling| undone.binary_search(&sibling.dot.hlc).is_err());
        if !rescheduled.is_empty() {
            removed.extend(rescheduled.values().map(Removed::of));
            siblings.splice(0..0, rescheduled.into_values());
        }
        // A remaining tombstone is the latest write, so appending it preserves dot order.
        siblings.extend(self.tombstones.iter().cloned());
        Some(self.delta(removed, siblings))
    }

    /// The delta of a simple write that leaves at least two members untouched. Returns `None` for any other write, for one
    /// that changes nothing, and if the clock has no timestamp.
    ///
    /// This does not change the index. A draft's index shares its nodes with the stored one, so a change would first copy
    /// a leaf and all its ancestors. Most drafts run one command and are then needed only for their delta.
    pub fn plan(&self, write: &Write, editor: &mut Editor<'_, Held>) -> Option<Delta> {
        let (&Write::Change(kind, ref changes), removes) = (write, write.frees_space()) else { return None };
        let fits = kind == self.kind && changes.len() + 2 <= self.len();
        if !fits || !self.are_simple(changes, removes, editor.now_ms) || !are_independent(changes) {
            return None;
        }
        let (mut last, writer) = (Dot { hlc: self.highest(), actor: editor.actor }, editor.writer);
        let mut next_dot = || {
            last.hlc = (editor.timestamp)(last.hlc)?;
            Some(last)
        };
        let removal = |name: &Bytes| {
            self.entry(name).map(|old| Removed { dot: old.dot, name: Some(name.clone()), value: old.patch_base(kind) })
        };
        let puts = changes.iter().filter(|change| !matches!(change, Change::Remove(_))).count();
        let mut siblings = Vec::with_capacity(puts.max(1));
        let mut removed = Vec::with_capacity(changes.len() + self.tombstones.len());
        for change in changes {
            let (dot, name, value) = match change {
                Change::Remove(name) => {
                    removed.extend(removal(name));
                    continue;
                }
                Change::Put(Member { name, value }) | Change::PutExpiring(Member { name, value }, _) => {
                    (next_dot()?, name.clone(), value)
                }
                Change::PushHead(value) | Change::PushTail(value) => {
                    let dot = next_dot()?;
                    (dot, Bytes::copy_from_slice(&pushed_name(change, dot, writer)), value)
                }
                _ => return None,
            };
            removed.extend(removal(&name));
            siblings.push(Sibling {
                name: Some(Name { kind, name }),
                expiry: self.newest,
                field_expiry: FieldExpiry::initial(dot.hlc, change.deadline()),
                ..Sibling::new(dot, writer, Some(Held::Here(value.clone())), None)
            });
        }
        if removes && !removed.is_empty() {
            siblings.push(Sibling::new(next_dot()?, writer, None, None));
        }
        removed.extend(self.tombstones.iter().map(Removed::of));
        let mut context = self.context.clone();
        context.add(siblings.last()?.dot);
        let written = Object { context, siblings, lifetime: self.lifetime };
        Some(Delta { actor_epoch: editor.actor.actor_epoch, removed, written })
    }

    /// Applies a delta that was [planned](Indexed::plan) on the current state. It does not set the actor epoch. The index
    /// [has failed](Indexed::has_failed) afterwards if a page was missing.
    pub fn apply_planned(&mut self, Delta { removed, written, .. }: &Delta) {
        self.changes += 1;
        self.see(&written.context, &written.siblings);
        self.exchange(removed.clone(), &written.siblings);
    }
}
