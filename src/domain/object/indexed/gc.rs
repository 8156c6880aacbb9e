//! Garbage collection through the index: removes causally stable tombstones and expired hash fields without reading
//! any other member.
//!
//! # Contract
//! The result equals that of [`Object::collect_garbage`], except that a short context keeps the entries that no sibling
//! refers to.

use super::Indexed;
use crate::domain::causality::{Context, Dot, Hlc};
use crate::domain::object::delta::{Delta, Removed};
use crate::domain::object::gc::{GcBounds, gone};
use crate::domain::object::tracked::{increment_dots, tracked_dots};
use crate::domain::object::value::Held;
use crate::domain::object::{Object, Sibling};
use std::collections::BTreeSet;

/// A context with at most this many entries is not pruned, because pruning has to read every member.
const ENTRIES_KEPT: usize = 16;
/// The most expired fields that one call removes, because the caller holds the key's lock.
const FIELDS_AT_ONCE: usize = 512;

impl Indexed {
    /// A lower bound on the GC watermark at which anything can be removed. Returns `None` if the collection has neither
    /// a tombstone nor an expiry.
    pub fn collectable_from(&self) -> Option<Hlc> {
        let from = if self.tombstones.is_empty() { self.expiry().map(Hlc::from_ms) } else { Some(Hlc(0)) };
        let whole = from.map(|from| self.highest().max(from));
        whole.into_iter().chain(self.first_field_deadline().map(Hlc::from_ms)).chain(self.oldest_removal).min()
    }

    /// Whether [`Object::drop_stable`] would take out any sibling. Returns `None` if a page could not be read.
    pub fn has_stable(&self, gc_watermark: Hlc, may: impl Fn(&Dot) -> bool) -> Option<bool> {
        let is_dropped = |sibling: &Sibling<Held>| sibling.highest() <= gc_watermark && may(&sibling.dot);
        let mut is_any = self.rivals.iter().chain(self.all_tombstones()).any(is_dropped);
        if self.lowest <= gc_watermark {
            self.members.for_each(|entry| is_any = is_any || is_dropped(&entry.sibling(self.kind)))?;
        }
        Some(is_any)
    }

    /// What garbage collection leaves of a collection whose members have all expired. Returns `None` if they have not,
    /// or cannot be removed yet.
    pub fn remains(&self, below: &GcBounds<'_>) -> Option<Object<Held>> {
        (self.removable_from(below)? <= below.gc_watermark).then(|| {
            let mut remains = self.past();
            remains.collect_garbage(below);
            remains
        })
    }

    /// The lowest GC watermark at which the members can be removed, or `None` if they never expire.
    pub fn removable_from(&self, below: &GcBounds<'_>) -> Option<Hlc> {
        Some(self.highest().max(gone(self.end()?, below.drift_ms_max)))
    }

    /// Removes causally stable garbage and returns the deltas. Returns `None` and changes nothing if the whole object
    /// must be examined instead.
    pub fn collect_garbage(&mut self, below: &GcBounds<'_>) -> Option<Vec<Delta>> {
        if self.is_over(below.gc_watermark.ms()) {
            return None;
        }
        let mut garbage = self.settled_tombstones(below.settled);
        if !self.tombstones.is_empty() && self.highest() <= below.gc_watermark && self.oldest_removal.is_none() {
            if self.context.entries().len() > ENTRIES_KEPT {
                self.prune_actors(below)?;
            }
            garbage.extend(self.tombstones.iter().map(Removed::of));
        }
        Some(if garbage.is_empty() { Vec::new() } else { vec![self.discard(garbage)?] })
    }

    /// Removes some of the fields whose deadlines are causally stable. Returns `None` if there are none, or if the whole
    /// key has expired.
    pub fn collect_fields(&mut self, below: &GcBounds<'_>) -> Option<Delta> {
        let stable = self.expired_len(below.gc_watermark.ms().saturating_sub(below.drift_ms_max + 1));
        if stable == 0 || self.is_over(below.gc_watermark.ms()) {
            return None;
        }
        let mut removed = Vec::new();
        self.visit_earliest(stable.min(FIELDS_AT_ONCE), |field| {
            removed.extend(field.is_collectable_field(below).then(|| Removed::of(&field)))
        });
        if removed.is_empty() { None } else { self.discard(removed) }
    }

    /// Removes siblings without writing a new version.
    fn discard(&mut self, garbage: Vec<Removed>) -> Option<Delta> {
        self.changes += 1;
        let removed = self.exchange(garbage, &[])?;
        Some(self.delta(removed, Vec::new()))
    }

    fn prune_actors(&mut self, below: &GcBounds<'_>) -> Option<()> {
        let (mut named, mut seen) = (BTreeSet::new(), Context::new());
        let mut note = |dot: Dot, increments: &[_]| {
            named.insert(dot.actor);
            named.extend(tracked_dots(increments).map(|dot| dot.actor));
            increment_dots(increments).for_each(|dot| seen.add(dot));
        };
        self.rivals.iter().for_each(|rival| note(rival.dot, &rival.increments));
        self.members.for_each(|entry| note(entry.dot, entry.increments()))?;
        let entries = self.context.entries().iter().copied();
        self.context = entries.filter(|(actor, hlc)| named.contains(actor) || !below.forgets(actor, *hlc)).collect();
        seen.join(&self.context);
        self.seen = seen;
        Some(())
    }
}
