//! Garbage collection within an object: removes tombstones, expired values and context entries below the GC watermark.
//! Every home node has every write below that watermark, so no older version can arrive from a home node any more.
//!
//! # Contract
//! - Nothing is removed unless the *whole* object (every dot, context entry, register and increment) is at or below the
//!   GC watermark. Removing a context entry too early would resurrect a sibling on another home node that the entry
//!   covered.
//! - Expired hash fields are the exception, because a busy hash is never stable as a whole. A field is removed once its
//!   deadline is below the watermark: every extension was written before that deadline, so it has arrived. The context
//!   still covers the field.
//! - So are [counter tombstones](super::tracked), which are removed once they are [settled](GcBounds::settled). Nothing
//!   else is removed while one is left.
//! - Two home nodes that collect garbage at different times hold the same values throughout.

use super::tracked::{TRACKED, tracked_dots};
use super::value::Value;
use super::{Object, Register, Sibling};
use crate::domain::causality::{Actor, Dot, Hlc};
use std::collections::BTreeSet;

/// The number of unreferenced context entries that an object may have before it needs garbage collection.
pub(super) const ENTRIES_SPARE: usize = 3;

/// The limits on what garbage collection may remove.
#[derive(Clone, Copy)]
pub struct GcBounds<'a> {
    /// Every write at or below this timestamp is causally stable.
    pub gc_watermark: Hlc,
    /// The maximum clock skew. An expired value is removed once the GC watermark is more than this past its expiry.
    pub drift_ms_max: u64,
    /// Whether an actor is a cluster node rather than a request id; see [`GcBounds::ids_from`].
    pub is_member: &'a dyn Fn(&Actor) -> bool,
    /// Context entries of request ids at or above this timestamp are kept, so that a late retry is still recognized.
    pub ids_from: Hlc,
    /// Every write that is concurrent with one at or below this timestamp is causally stable too.
    pub settled: Hlc,
}

impl GcBounds<'_> {
    pub(super) fn forgets(&self, actor: &Actor, hlc: Hlc) -> bool {
        hlc < self.ids_from || actor.node == TRACKED || (self.is_member)(actor)
    }
}

impl<V: Value> Object<V> {
    /// Whether the reaper should revisit this object once it is causally stable. A few unreferenced context entries do
    /// not justify rewriting the record.
    pub fn may_have_garbage(&self) -> bool {
        let spare = if self.siblings.is_empty() { 0 } else { ENTRIES_SPARE };
        self.siblings.iter().any(|sibling| sibling.value.is_none())
            || self.expiries().next().is_some()
            || self.has_spare_entries(spare)
    }

    /// Whether the context has more than `spare` entries beyond one for each sibling and each tracked actor.
    fn has_spare_entries(&self, spare: usize) -> bool {
        let excess = self.context.entries().len().saturating_sub(self.siblings.len() + spare);
        excess > 0 && excess > self.siblings.iter().map(|sibling| tracked_dots(&sibling.increments).count()).sum()
    }

    /// The expiry times of the siblings and of the key.
    fn expiries(&self) -> impl Iterator<Item = u64> {
        let deadlines = self.deadlines();
        self.siblings.iter().filter_map(move |sibling| deadlines.of(sibling)).chain(self.lifetime.1)
    }

    /// The lowest GC watermark at which something can be removed from an object that [may have
    /// garbage](Object::may_have_garbage). Entries of request ids may be kept for longer.
    pub fn collectable_from(&self, drift_ms_max: u64) -> Hlc {
        let is_tombstone = |sibling: &Sibling<V>| sibling.value.is_none() && !sibling.is_counter_tombstone();
        let spare = self.has_spare_entries(0) || (self.has_members() && self.siblings.iter().any(is_tombstone));
        let waits_for_expiry = !spare && self.siblings.iter().any(|sibling| sibling.value.is_some());
        let expiry = self.expiries().map(|at| gone(at, drift_ms_max)).min();
        let whole = self.highest().max(expiry.filter(|_| waits_for_expiry).unwrap_or_default());
        let field = self.first_field_deadline().map(|at| gone(at, drift_ms_max));
        field.into_iter().chain(self.oldest_removal()).fold(whole, Hlc::min)
    }

    /// The next GC watermark at which something can be removed, given that garbage was collected at `gc_watermark`.
    /// Returns `None` if the remaining garbage is kept for another reason.
    pub fn collectable_after(&self, gc_watermark: Hlc, drift_ms_max: u64) -> Option<Hlc> {
        let first = self.collectable_from(drift_ms_max);
        let later = self.expiries().map(|at| gone(at, drift_ms_max).max(first));
        let settling = self.oldest_removal().map(|hlc| hlc.max(Hlc(gc_watermark.0 + 1)));
        [first].into_iter().chain(later).chain(settling).filter(|collectable| *collectable > gc_watermark).min()
    }

    /// Whether the object contains only tombstones that [garbage collection](Object::collect_garbage) would remove.
    pub fn is_garbage(&self, gc_watermark: Hlc, drift_ms_max: u64) -> bool {
        !self.has_value()
            && (self.siblings.is_empty() || !self.holds_expiry(gc_watermark, drift_ms_max))
            && self.is_stable(gc_watermark)
            && self.oldest_removal().is_none()
    }

    /// Whether the key has been deleted, and only an expiry after `at_ms` keeps its tombstone from being collected.
    pub fn is_kept_by_expiry(&self, at_ms: u64) -> bool {
        !self.has_value() && self.lifetime.1.is_some_and(|at| at > at_ms) && self.oldest_removal().is_none()
    }

    /// Whether the key has an expiry that may not have passed on every node yet.
    fn holds_expiry(&self, gc_watermark: Hlc, drift_ms_max: u64) -> bool {
        self.lifetime.1.is_some() && !has_expired(self.lifetime.1, gc_watermark, drift_ms_max)
    }

    /// Whether every timestamp in the object is at or below the GC watermark.
    pub fn is_stable(&self, gc_watermark: Hlc) -> bool {
        // The first dot is enough to rule out most objects.
        self.siblings.first().is_none_or(|sibling| sibling.dot.hlc <= gc_watermark) && self.highest() <= gc_watermark
    }

    /// Removes garbage from a causally stable object: expired values, unreferenced context entries, and tombstones that
    /// are alone or accompany members. Returns whether anything was removed. An object that ends up empty can be
    /// deleted.
    ///
    /// The key's expiry and its tombstones are kept until that expiry has passed, even if no member remains. A home
    /// node that dropped them earlier would treat a recreated key as a continuation of the deleted one. A deleted key's
    /// expiry is therefore [cleared](Object::is_kept_by_expiry) by a write first.
    pub fn collect_garbage(&mut self, below: &GcBounds<'_>) -> bool {
        let before = (self.siblings.len(), self.context.entries().len(), self.lifetime);
        self.siblings
            .retain(|sibling| !sibling.is_collectable_field(below) && !sibling.is_settled_tombstone(below.settled));
        if !self.is_stable(below.gc_watermark) || self.oldest_removal().is_some() {
            return self.siblings.len() < before.0;
        }
        let deadlines = self.deadlines();
        self.siblings.retain(|sibling| {
            sibling.value.is_none() || !has_expired(deadlines.of(sibling), below.gc_watermark, below.drift_ms_max)
        });
        let holds_expiry = self.holds_expiry(below.gc_watermark, below.drift_ms_max);
        let has_value = self.has_value();
        if self.has_members() || (!has_value && !holds_expiry) {
            self.siblings.retain(|sibling| sibling.value.is_some());
        }
        if !self.has_members() && !holds_expiry {
            self.lifetime = Register::default();
        }
        let tracked = self.siblings.iter().flat_map(|sibling| tracked_dots(&sibling.increments));
        let tracked: BTreeSet<Actor> = tracked.map(|dot| dot.actor).collect();
        let named =
            |actor: &Actor| tracked.contains(actor) || self.siblings.iter().any(|sibling| sibling.dot.actor == *actor);
        let kept = |(actor, hlc): &&(Actor, Hlc)| named(actor) || !below.forgets(actor, *hlc);
        self.context = self.context.entries().iter().filter(kept).copied().collect();
        before != (self.siblings.len(), self.context.entries().len(), self.lifetime)
    }

    /// Removes the siblings at or below the GC watermark that `held` has not seen. They come from a stale copy, and may
    /// already have been garbage-collected here. Returns the number removed.
    pub fn drop_forgotten<W>(&mut self, gc_watermark: Hlc, held: &Object<W>) -> usize {
        let before = self.siblings.len();
        self.siblings.retain(|sibling| !is_forgotten(sibling, gc_watermark, held));
        if self.has_forgotten_lifetime(gc_watermark, held) {
            self.lifetime = Register::default();
        }
        before - self.siblings.len()
    }

    /// Whether this copy has a causally stable expiry that `held` no longer has. A register without a deadline is
    /// harmless, and is ignored.
    fn has_forgotten_lifetime<W>(&self, gc_watermark: Hlc, held: &Object<W>) -> bool {
        self.lifetime.1.is_some() && self.lifetime.0 <= gc_watermark && self.lifetime > held.lifetime
    }

    /// Like [`Object::drop_forgotten`], but removes only tombstones and expired siblings, and keeps their context
    /// entries. Reads return the same result whether or not a home node has collected them yet.
    pub fn drop_forgotten_past<W>(&mut self, gc_watermark: Hlc, held: &Object<W>, now_ms: u64) {
        let deadlines = self.deadlines();
        self.siblings
            .retain(|sibling| deadlines.is_live(sibling, now_ms) || !is_forgotten(sibling, gc_watermark, held));
        if !self.has_members() && self.has_forgotten_lifetime(gc_watermark, held) {
            self.lifetime = Register::default();
        }
    }

    /// If the object is causally stable, removes garbage that `held` lacks because this node's reaper has collected it
    /// or would do so: expired siblings, and tombstones that accompany members. Otherwise home nodes that reap at
    /// different times would send them back and forth forever. Their context entries are kept.
    pub fn drop_reaped<W: Value>(&mut self, gc_watermark: Hlc, drift_ms_max: u64, held: &Object<W>) {
        let (deadlines, has_members) = (self.deadlines(), self.has_members());
        let reaped = |sibling: &Sibling<V>| {
            let is_garbage = match sibling.value {
                Some(_) => has_expired(deadlines.of(sibling), gc_watermark, drift_ms_max),
                None => has_members && !sibling.is_counter_tombstone(),
            };
            is_garbage && held.sibling(&sibling.dot).is_none()
        };
        if self.siblings.iter().any(reaped) && self.is_stable(gc_watermark) {
            self.siblings.retain(|sibling| !reaped(sibling));
        }
    }

    /// Removes the causally stable siblings that `may` accepts, and returns their number. Use it when no other home
    /// node still holds a sibling, but this node has lost the write that replaced it. The context still covers the
    /// removed siblings.
    pub fn drop_stable(&mut self, gc_watermark: Hlc, may: impl Fn(&Dot) -> bool) -> usize {
        let before = self.siblings.len();
        self.siblings.retain(|sibling| sibling.highest() > gc_watermark || !may(&sibling.dot));
        before - self.siblings.len()
    }

    /// Whether [`Object::drop_forgotten`] would remove anything.
    pub fn has_forgotten<W>(&self, gc_watermark: Hlc, held: &Object<W>) -> bool {
        self.siblings.iter().any(|sibling| is_forgotten(sibling, gc_watermark, held))
            || (self.has_members() && self.has_forgotten_lifetime(gc_watermark, held))
    }
}

impl<V> Sibling<V> {
    /// Whether this is a hash field whose register and deadline are both causally stable.
    pub(super) fn is_collectable_field(&self, below: &GcBounds<'_>) -> bool {
        has_expired(self.field_expiry.deadline(), below.gc_watermark, below.drift_ms_max)
            && self.field_expiry.set <= below.gc_watermark
    }
}

fn has_expired(at: Option<u64>, gc_watermark: Hlc, drift_ms_max: u64) -> bool {
    at.is_some_and(|at| gc_watermark.ms() > at.saturating_add(drift_ms_max))
}

/// The lowest GC watermark at which a value with the expiry time `at` can be removed.
pub fn gone(at: u64, drift_ms_max: u64) -> Hlc {
    Hlc::from_ms(at.saturating_add(drift_ms_max).saturating_add(1))
}

fn is_forgotten<V: Value, W>(sibling: &Sibling<V>, gc_watermark: Hlc, held: &Object<W>) -> bool {
    // A covered sibling is harmless: either `held` has it, or the merge drops it.
    let is_unknown = |dot: Dot| dot.hlc <= gc_watermark && !held.context.covers(&dot);
    // A removed sibling has no value that could return, so its newer increments are worth having.
    (is_unknown(sibling.dot) || tracked_dots(&sibling.increments).any(is_unknown))
        && (sibling.removed_at().is_none() || sibling.highest() <= gc_watermark)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::object::test_support::{actor, bounds, concurrent, dot, sibling, value};

    fn below(gc_watermark: u64) -> GcBounds<'static> {
        GcBounds { drift_ms_max: 500, is_member: &|actor| actor.node.0 < 100, ..bounds(Hlc(gc_watermark)) }
    }

    fn timestamps(object: &Object) -> Vec<u64> {
        object.siblings.iter().map(|sibling| sibling.dot.hlc.0).collect()
    }

    fn overwritten(writes: &[(u64, u64, Option<&'static str>)]) -> Object {
        let mut object = Object::default();
        writes.iter().for_each(|(node, hlc, value)| object.overwrite(sibling(*node, *hlc, *value, None)));
        object
    }

    #[test]
    fn lone_tombstone_is_collected_only_when_the_whole_object_is_stable() {
        let mut object = overwritten(&[(1, 5, Some("x")), (2, 9, None)]);
        assert!(!object.collect_garbage(&below(8)));
        assert_eq!(object.context.entries().len(), 2, "the context must not shrink until the whole object is stable");
        assert!(object.collect_garbage(&below(9)));
        assert!(object.is_empty());
    }

    #[test]
    fn gc_keeps_only_the_context_entries_that_siblings_refer_to() {
        let mut object = overwritten(&[(1, 5, Some("x")), (2, 9, Some("y"))]);
        assert!(object.collect_garbage(&below(20)));
        assert_eq!(object.context.entries(), [(actor(2), Hlc(9))]);
        assert_eq!(object.siblings.len(), 1);
        assert!(!object.collect_garbage(&below(20)));
    }

    #[test]
    fn tombstone_concurrent_with_a_value_is_kept() {
        let mut object = concurrent([sibling(1, 5, None, None), value(2, 7)]);
        assert!(!object.collect_garbage(&below(20)));
        assert_eq!(object.siblings.len(), 2);
    }

    #[test]
    fn expired_value_is_collected_once_the_watermark_passes_expiry_plus_drift() {
        let mut object = concurrent([sibling(1, 5, Some("x"), Some(1000))]);
        assert!(!object.collect_garbage(&below(1500 << 16)));
        assert!(object.collect_garbage(&below(1501 << 16)));
        assert!(object.is_empty());
    }

    #[test]
    fn collectable_from_is_the_first_watermark_that_removes_something() {
        let expiring = |node, at| sibling(node, 5 + node, Some("x"), Some(at));
        let (once, twice) = (concurrent([expiring(1, 1000)]), concurrent([expiring(1, 3000), expiring(2, 2000)]));
        let mut late = once.clone();
        late.siblings[0].increments.push((actor(2), Hlc(1900 << 16), 1.into()));
        let tombstone = overwritten(&[(1, 5, None), (2, 9, None)]);
        let long = overwritten(&[1, 2, 3, 4, 5].map(|node| (node, node, Some("x"))));
        let mut long_and_expiring = long.clone();
        long_and_expiring.siblings[0].expiry = (Hlc(5), Some(1000));
        for (object, collectable_from) in [
            (once, 1501 << 16),
            (twice, 2501 << 16),
            (late, 1900 << 16),
            (tombstone, 9),
            (long, 5),
            (long_and_expiring, 5),
        ] {
            assert!(object.may_have_garbage());
            assert_eq!(object.collectable_from(500), Hlc(collectable_from), "{object:?}");
            assert!(!object.clone().collect_garbage(&below(collectable_from - 1)), "{object:?}");
            assert!(object.clone().collect_garbage(&below(collectable_from)), "{object:?}");
        }
    }

    #[test]
    fn retained_request_id_does_not_hide_a_later_expiry() {
        let mut object = overwritten(&[(777, 5, Some("x")), (2, 9, Some("y"))]);
        object.siblings[0].expiry.1 = Some(1000);
        assert_eq!((object.collectable_from(500), object.collectable_after(Hlc(8), 500)), (Hlc(9), Some(Hlc(9))));
        assert!(!object.clone().collect_garbage(&below(20)), "the first actor is a request id");
        assert_eq!(object.collectable_after(Hlc(20), 500), Some(Hlc(1501 << 16)));
        assert!(object.clone().collect_garbage(&below(1501 << 16)));
        assert_eq!(object.collectable_after(Hlc(1501 << 16), 500), None);
    }

    #[test]
    fn register_or_increment_above_the_watermark_prevents_gc() {
        let mut object = overwritten(&[(1, 5, None)]);
        object.siblings[0].expiry = (Hlc(30), None);
        assert!(!object.collect_garbage(&below(20)));
        let mut object = overwritten(&[(1, 5, None)]);
        object.siblings[0].increments.push((actor(2), Hlc(30), 1.into()));
        assert!(!object.collect_garbage(&below(20)));
    }

    #[test]
    fn request_id_is_kept_for_its_retention_period() {
        let mut object = overwritten(&[(777, 5, Some("x")), (2, 9, Some("y"))]);
        assert!(!object.collect_garbage(&GcBounds { ids_from: Hlc(3), ..below(20) }));
        assert!(object.collect_garbage(&GcBounds { ids_from: Hlc(6), ..below(20) }));
        assert_eq!(object.context.entries(), [(actor(2), Hlc(9))]);
    }

    #[test]
    fn stale_copy_contributes_only_new_or_known_siblings() {
        let (known, forgotten, new) = (value(1, 5), value(2, 8), value(3, 30));
        let (held, mut old) = (concurrent([known.clone()]), concurrent([known, forgotten, new]));
        assert!(old.has_forgotten(Hlc(10), &held) && !old.has_forgotten(Hlc(7), &held));
        assert_eq!(old.drop_forgotten(Hlc(10), &held), 1);
        assert_eq!(timestamps(&old), [5, 30]);
    }

    #[test]
    fn drop_stable_removes_only_selected_siblings_and_keeps_the_context() {
        let (forgotten_by_all_others, held, new) = (value(1, 5), value(2, 8), value(3, 30));
        let mut object = concurrent([forgotten_by_all_others, held, new]);
        let may = |dot: &Dot| dot.hlc != Hlc(8);
        assert_eq!(object.drop_stable(Hlc(4), may), 0);
        assert_eq!(object.drop_stable(Hlc(10), may), 1);
        assert_eq!(timestamps(&object), [8, 30]);
        assert!(object.context.covers(&dot(1, 5)));
    }

    #[test]
    fn drop_stable_keeps_a_sibling_with_a_recent_increment() {
        let mut object = overwritten(&[(1, 5, Some("1"))]);
        object.siblings[0].increments.push((actor(2), Hlc(30), 1.into()));
        assert_eq!(object.drop_stable(Hlc(10), |_| true), 0);
        assert_eq!(object.drop_stable(Hlc(30), |_| true), 1);
    }
}
