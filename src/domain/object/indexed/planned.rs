//! Computes the delta of a write without changing the index.
//!
//! A draft's index shares its nodes with the stored one, so a change would first copy a leaf and all its ancestors. Most
//! drafts run one command and are then needed only for their delta.
//!
//! # Contract
//! A planned delta equals the one that an [edit in place](super::in_place) yields, and has the same effect.

use super::Indexed;
use super::in_place::pushed_name;
use crate::domain::causality::Dot;
use crate::domain::collection::{Change, Member, Write};
use crate::domain::object::delta::{Delta, Removed};
use crate::domain::object::edit::Editor;
use crate::domain::object::field_expiry::FieldExpiry;
use crate::domain::object::value::Held;
use crate::domain::object::{Name, Object, Sibling};
use bytes::Bytes;
use smallvec::SmallVec;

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

impl Indexed {
    /// The delta of a simple write that leaves at least two members untouched. Returns `None` for any other write, for one
    /// that changes nothing, and if the clock has no timestamp.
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
