//! Garbage collection through the index: removes a causally stable tombstone without reading any member.
//!
//! # Contract
//! The result equals that of [`Object::collect_garbage`], except that a short context keeps the entries that no sibling
//! refers to.

use super::Indexed;
use crate::domain::causality::{Context, Dot, Hlc};
use crate::domain::object::delta::{Delta, Removed};
use crate::domain::object::gc::{GcBounds, gone};
use crate::domain::object::value::Held;
use crate::domain::object::{Object, Sibling};
use std::collections::BTreeSet;

/// A context with at most this many entries is not pruned, because pruning has to read every member.
const ENTRIES_KEPT: usize = 16;

impl Indexed {
    /// A lower bound on the GC watermark at which anything can be removed. Returns `None` if the collection has neither
    /// a tombstone nor an expiry.
    pub fn collectable_from(&self) -> Option<Hlc> {
        let from = if self.tombstones.is_empty() { Hlc::from_ms(self.expiry()?) } else { Hlc(0) };
        Some(self.highest().max(from))
    }

    /// Whether [`Object::drop_stable`] would take out any sibling. Returns `None` if a page could not be read.
    pub fn has_stable(&self, gc_watermark: Hlc, may: impl Fn(&Dot) -> bool) -> Option<bool> {
        let is_dropped = |sibling: &Sibling<Held>| sibling.highest() <= gc_watermark && may(&sibling.dot);
        let mut is_any = self.rivals.iter().chain(&self.tombstones).any(is_dropped);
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
        Some(self.highest().max(gone(self.expiry()?, below.drift_ms_max)))
    }

    /// Removes causally stable garbage and returns the deltas. Returns `None` and changes nothing if the whole object
    /// must be examined instead.
    pub fn collect_garbage(&mut self, below: &GcBounds<'_>) -> Option<Vec<Delta>> {
        if self.is_over(below.gc_watermark.ms()) {
            return None;
        }
        if self.tombstones.is_empty() || self.highest() > below.gc_watermark {
            return Some(Vec::new());
        }
        if self.context.entries().len() > ENTRIES_KEPT {
            self.prune_actors(below)?;
        }
        self.changes += 1;
        let removed = self.exchange(self.tombstones.iter().map(Removed::of).collect(), &[])?;
        let written = Object { context: self.context.clone(), siblings: Vec::new(), lifetime: self.lifetime };
        Some(vec![Delta { actor_epoch: self.actor_epoch.unwrap_or_default(), removed, written }])
    }

    fn prune_actors(&mut self, below: &GcBounds<'_>) -> Option<()> {
        let (mut named, mut seen) = (BTreeSet::new(), Context::new());
        let mut note = |dot: Dot, increments: &[_]| {
            named.insert(dot.actor);
            increments.iter().for_each(|(actor, hlc, _)| seen.add(Dot { hlc: *hlc, actor: *actor }));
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
