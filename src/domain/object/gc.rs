//! Garbage collection within an object: removes tombstones, expired values and context entries below the GC watermark.
//! Every home node has every write below that watermark, so no older version can arrive from a home node any more.
//!
//! # Contract
//! - Nothing is removed unless the *whole* object (every dot, context entry, register and increment) is at or below the
//!   GC watermark. Removing a context entry too early would resurrect a sibling on another home node that the entry
//!   covered.
//! - Two home nodes that collect garbage at different times hold the same values throughout.

use super::value::Value;
use super::{Object, Register, Sibling};
use crate::domain::causality::{Actor, Dot, Hlc};

/// So many context entries that name no sibling are left alone.
pub(super) const ENTRIES_SPARE: usize = 3;

/// What may be forgotten.
#[derive(Clone, Copy)]
pub struct GcBounds<'a> {
    /// Everything at or below is settled.
    pub gc_watermark: Hlc,
    /// Clocks may differ by so much: an expired value goes once the GC watermark is further than that beyond its expiry.
    pub drift_ms_max: u64,
    /// Whether an actor is a member. Request ids are not; see [`GcBounds::ids_from`].
    pub is_member: &'a dyn Fn(&Actor) -> bool,
    /// Context entries of request ids are kept from here on, so that a late retry is still recognised.
    pub ids_from: Hlc,
}

impl GcBounds<'_> {
    pub(super) fn forgets(&self, actor: &Actor, hlc: Hlc) -> bool {
        hlc < self.ids_from || (self.is_member)(actor)
    }
}

impl<V: Value> Object<V> {
    /// Whether a reaper should look at this object again once it is settled: something in it may then be forgotten. A few
    /// spare context entries are not worth writing the record anew.
    pub fn may_have_garbage(&self) -> bool {
        let spare = if self.siblings.is_empty() { 0 } else { ENTRIES_SPARE };
        self.siblings.iter().any(|sibling| sibling.value.is_none())
            || self.expiries().next().is_some()
            || self.context.entries().len() > self.siblings.len() + spare
    }

    /// When its siblings expire, and the key as a whole.
    fn expiries(&self) -> impl Iterator<Item = u64> {
        let deadlines = self.deadlines();
        self.siblings.iter().filter_map(move |sibling| deadlines.of(sibling)).chain(self.lifetime.1)
    }

    /// For one that [may have garbage](Object::may_have_garbage): the lowest GC watermark at which something in it may be forgotten. Entries of
    /// request ids may be kept for longer.
    pub fn collectable_from(&self, drift_ms_max: u64) -> Hlc {
        let spare = self.context.entries().len() > self.siblings.len();
        let waits_for_expiry = !spare && self.siblings.iter().any(|sibling| sibling.value.is_some());
        let expiry = self.expiries().map(|at| gone(at, drift_ms_max)).min();
        self.highest().max(expiry.filter(|_| waits_for_expiry).unwrap_or_default())
    }

    /// The same for one of which all was forgotten that could be at this GC watermark: the next GC watermark above it; `None` if what is kept is
    /// kept for another reason.
    pub fn collectable_after(&self, gc_watermark: Hlc, drift_ms_max: u64) -> Option<Hlc> {
        let first = self.collectable_from(drift_ms_max);
        let later = self.expiries().map(|at| gone(at, drift_ms_max).max(first));
        [first].into_iter().chain(later).filter(|collectable| *collectable > gc_watermark).min()
    }

    /// Whether there is nothing in it but a settled past: tombstones, all at or below the GC watermark.
    pub fn is_garbage(&self, gc_watermark: Hlc) -> bool {
        self.siblings.iter().all(|sibling| sibling.value.is_none()) && self.is_stable(gc_watermark)
    }

    /// Whether every stamp in it lies at or below the GC watermark.
    pub fn is_stable(&self, gc_watermark: Hlc) -> bool {
        // Most objects fall at the first dot.
        self.siblings.first().is_none_or(|sibling| sibling.dot.hlc <= gc_watermark) && self.highest() <= gc_watermark
    }

    /// Forgets what is settled: expired values, context entries that name no sibling, a lone tombstone, and one that stands beside
    /// members. Gives whether anything was; an object that is empty afterwards need not be kept at all.
    ///
    /// The expiry of a key stays until it has passed, also where no member is left, and with it what says that they are gone: homes
    /// that have forgotten it would take the key's next life for a part of this one.
    pub fn collect_garbage(&mut self, below: &GcBounds<'_>) -> bool {
        if !self.is_stable(below.gc_watermark) {
            return false;
        }
        let before = (self.siblings.len(), self.context.entries().len(), self.lifetime);
        let deadlines = self.deadlines();
        self.siblings.retain(|sibling| {
            sibling.value.is_none() || !has_expired(deadlines.of(sibling), below.gc_watermark, below.drift_ms_max)
        });
        let holds_expiry =
            self.lifetime.1.is_some() && !has_expired(self.lifetime.1, below.gc_watermark, below.drift_ms_max);
        let has_value = self.has_value();
        if self.has_members() || (!has_value && !holds_expiry) {
            self.siblings.retain(|sibling| sibling.value.is_some());
        }
        if !self.has_members() && !holds_expiry {
            self.lifetime = Register::default();
        }
        let named = |actor: &Actor| self.siblings.iter().any(|sibling| sibling.dot.actor == *actor);
        let kept = |(actor, hlc): &&(Actor, Hlc)| named(actor) || !below.forgets(actor, *hlc);
        self.context = self.context.entries().iter().filter(kept).copied().collect();
        before != (self.siblings.len(), self.context.entries().len(), self.lifetime)
    }

    /// Takes out the siblings at or below the GC watermark that `held` neither has nor has seen: what an old copy brings of a past
    /// that may have been forgotten. Gives how many those are.
    pub fn drop_forgotten<W>(&mut self, gc_watermark: Hlc, held: &Object<W>) -> usize {
        let before = self.siblings.len();
        self.siblings.retain(|sibling| !is_forgotten(sibling, gc_watermark, held));
        if self.has_forgotten_lifetime(gc_watermark, held) {
            self.lifetime = Register::default();
        }
        before - self.siblings.len()
    }

    /// Whether it brings an expiry that was settled, and is not held any more. One that says "never" does no harm.
    fn has_forgotten_lifetime<W>(&self, gc_watermark: Hlc, held: &Object<W>) -> bool {
        self.lifetime.1.is_some() && self.lifetime.0 <= gc_watermark && self.lifetime > held.lifetime
    }

    /// As [`Object::drop_forgotten`], for those alone that show a reader nothing: another home that has not forgotten them yet
    /// and this one, which has, read the same. Their context entries stay.
    pub fn drop_forgotten_past<W>(&mut self, gc_watermark: Hlc, held: &Object<W>, now_ms: u64) {
        let deadlines = self.deadlines();
        self.siblings
            .retain(|sibling| deadlines.is_live(sibling, now_ms) || !is_forgotten(sibling, gc_watermark, held));
        if !self.has_members() && self.has_forgotten_lifetime(gc_watermark, held) {
            self.lifetime = Register::default();
        }
    }

    /// Takes out the expired siblings that were not in `held`, if all is settled: the reaper of this home took them, or would; and so
    /// with tombstones beside members. Homes that reap by turns would otherwise hand them to each other for ever. Their context
    /// entries stay.
    pub fn drop_reaped<W: Value>(&mut self, gc_watermark: Hlc, drift_ms_max: u64, held: &Object<W>) {
        let (deadlines, has_members) = (self.deadlines(), self.has_members());
        let reaped = |sibling: &Sibling<V>| {
            let is_garbage = match sibling.value {
                Some(_) => has_expired(deadlines.of(sibling), gc_watermark, drift_ms_max),
                None => has_members,
            };
            is_garbage && held.sibling(&sibling.dot).is_none()
        };
        if self.siblings.iter().any(reaped) && self.is_stable(gc_watermark) {
            self.siblings.retain(|sibling| !reaped(sibling));
        }
    }

    /// Takes out the siblings that are wholly at or below the GC watermark and `may` go: no other home holds them any more, and what
    /// covered them here is lost. The context goes on covering them. Gives how many those are.
    pub fn drop_stable(&mut self, gc_watermark: Hlc, may: impl Fn(&Dot) -> bool) -> usize {
        let before = self.siblings.len();
        self.siblings.retain(|sibling| sibling.highest() > gc_watermark || !may(&sibling.dot));
        before - self.siblings.len()
    }

    /// Whether [`Object::drop_forgotten`] would take any out.
    pub fn has_forgotten<W>(&self, gc_watermark: Hlc, held: &Object<W>) -> bool {
        self.siblings.iter().any(|sibling| is_forgotten(sibling, gc_watermark, held))
            || (self.has_members() && self.has_forgotten_lifetime(gc_watermark, held))
    }
}

fn has_expired(at: Option<u64>, gc_watermark: Hlc, drift_ms_max: u64) -> bool {
    at.is_some_and(|at| gc_watermark.ms() > at.saturating_add(drift_ms_max))
}

/// The lowest GC watermark at which a value that expires then may be forgotten.
pub(super) fn gone(at: u64, drift_ms_max: u64) -> Hlc {
    Hlc::from_ms(at.saturating_add(drift_ms_max).saturating_add(1))
}

fn is_forgotten<V, W>(sibling: &Sibling<V>, gc_watermark: Hlc, held: &Object<W>) -> bool {
    // Covered ones are no danger: merging drops them. Those that are held are covered, too.
    sibling.dot.hlc <= gc_watermark && !held.context.covers(&sibling.dot)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::NodeTag;
    use crate::domain::policy::Conflict;
    use bytes::Bytes;

    fn actor(node: u64) -> Actor {
        Actor { node: NodeTag(node), actor_epoch: Hlc(1) }
    }

    fn sibling(node: u64, hlc: u64, value: Option<&'static str>) -> Sibling {
        let value = value.map(|value| Bytes::from_static(value.as_bytes()));
        Sibling::new(Dot { hlc: Hlc(hlc), actor: actor(node) }, NodeTag(node), value, None)
    }

    fn below(gc_watermark: u64) -> GcBounds<'static> {
        GcBounds {
            gc_watermark: Hlc(gc_watermark),
            drift_ms_max: 500,
            is_member: &|actor| actor.node.0 < 100,
            ids_from: Hlc(0),
        }
    }

    fn timestamps(object: &Object) -> Vec<u64> {
        object.siblings.iter().map(|sibling| sibling.dot.hlc.0).collect()
    }

    fn overwritten(writes: &[(u64, u64, Option<&'static str>)]) -> Object {
        let mut object = Object::default();
        writes.iter().for_each(|(node, hlc, value)| object.overwrite(sibling(*node, *hlc, *value)));
        object
    }

    #[test]
    fn a_lone_tombstone_goes_with_its_whole_past_and_not_before_all_of_it_is_settled() {
        let mut object = overwritten(&[(1, 5, Some("x")), (2, 9, None)]);
        assert!(!object.collect_garbage(&below(8)));
        assert_eq!(
            object.context.entries().len(),
            2,
            "facts: a whole object goes below the floor before its context shrinks"
        );
        assert!(object.collect_garbage(&below(9)));
        assert!(object.is_empty());
    }

    #[test]
    fn a_value_keeps_what_names_it_and_forgets_who_wrote_before() {
        let mut object = overwritten(&[(1, 5, Some("x")), (2, 9, Some("y"))]);
        assert!(object.collect_garbage(&below(20)));
        assert_eq!(object.context.entries(), [(actor(2), Hlc(9))]);
        assert_eq!(object.siblings.len(), 1);
        assert!(!object.collect_garbage(&below(20)));
    }

    #[test]
    fn a_tombstone_beside_a_value_stays_so_that_homes_do_not_differ_for_long() {
        let mut object = overwritten(&[(1, 5, None)]);
        object.put(&Default::default(), sibling(2, 7, Some("y")), Conflict::Siblings);
        assert!(!object.collect_garbage(&below(20)));
        assert_eq!(object.siblings.len(), 2);
    }

    #[test]
    fn an_expired_value_goes_when_the_floor_is_past_its_expiry_and_every_clocks_drift() {
        let mut object = Object::default();
        let mut value = sibling(1, 5, Some("x"));
        value.expiry = (Hlc(5), Some(1000));
        object.overwrite(value);
        assert!(!object.collect_garbage(&below(1500 << 16)));
        assert!(object.collect_garbage(&below(1501 << 16)));
        assert!(object.is_empty());
    }

    #[test]
    fn it_is_collectable_from_the_floor_on_at_which_something_goes() {
        let expiring = |node, at| {
            let mut value = sibling(node, 5 + node, Some("x"));
            value.expiry = (Hlc(5 + node), Some(at));
            value
        };
        let (mut once, mut twice, mut late) = (Object::default(), Object::default(), Object::default());
        once.overwrite(expiring(1, 1000));
        twice.put(&Default::default(), expiring(1, 3000), Conflict::Siblings);
        twice.put(&Default::default(), expiring(2, 2000), Conflict::Siblings);
        late.overwrite(expiring(1, 1000));
        late.siblings[0].increments.push((actor(2), Hlc(1900 << 16), 1));
        let tombstone = overwritten(&[(1, 5, None), (2, 9, None)]);
        let long = overwritten(&[
            (1, 1, Some("x")),
            (2, 2, Some("x")),
            (3, 3, Some("x")),
            (4, 4, Some("x")),
            (5, 5, Some("x")),
        ]);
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
    fn what_is_kept_for_another_reason_does_not_hide_what_is_collectable_later() {
        let mut object = overwritten(&[(777, 5, Some("x")), (2, 9, Some("y"))]);
        object.siblings[0].expiry.1 = Some(1000);
        assert_eq!((object.collectable_from(500), object.collectable_after(Hlc(8), 500)), (Hlc(9), Some(Hlc(9))));
        assert!(!object.clone().collect_garbage(&below(20)), "the one who wrote first is no member");
        assert_eq!(object.collectable_after(Hlc(20), 500), Some(Hlc(1501 << 16)));
        assert!(object.clone().collect_garbage(&below(1501 << 16)));
        assert_eq!(object.collectable_after(Hlc(1501 << 16), 500), None);
    }

    #[test]
    fn a_register_or_an_increment_above_the_floor_keeps_all() {
        let mut object = overwritten(&[(1, 5, None)]);
        object.siblings[0].expiry = (Hlc(30), None);
        assert!(!object.collect_garbage(&below(20)));
        let mut object = overwritten(&[(1, 5, None)]);
        object.siblings[0].increments.push((actor(2), Hlc(30), 1));
        assert!(!object.collect_garbage(&below(20)));
    }

    #[test]
    fn a_request_id_is_remembered_for_its_time() {
        let mut object = overwritten(&[(777, 5, Some("x")), (2, 9, Some("y"))]);
        assert!(!object.collect_garbage(&GcBounds { ids_from: Hlc(3), ..below(20) }));
        assert!(object.collect_garbage(&GcBounds { ids_from: Hlc(6), ..below(20) }));
        assert_eq!(object.context.entries(), [(actor(2), Hlc(9))]);
    }

    #[test]
    fn an_old_copy_brings_only_what_is_new_or_known() {
        let held = overwritten(&[(1, 5, Some("known"))]);
        let mut old = overwritten(&[(1, 5, Some("known"))]);
        old.put(&Default::default(), sibling(2, 8, Some("forgotten")), Conflict::Siblings);
        old.put(&Default::default(), sibling(3, 30, Some("new")), Conflict::Siblings);
        assert!(old.has_forgotten(Hlc(10), &held) && !old.has_forgotten(Hlc(7), &held));
        assert_eq!(old.drop_forgotten(Hlc(10), &held), 1);
        assert_eq!(timestamps(&old), [5, 30]);
    }

    #[test]
    fn what_is_settled_and_held_nowhere_else_goes_alone_and_stays_covered() {
        let mut object = overwritten(&[(1, 5, Some("forgotten by all others"))]);
        object.put(&Default::default(), sibling(2, 8, Some("held")), Conflict::Siblings);
        object.put(&Default::default(), sibling(3, 30, Some("new")), Conflict::Siblings);
        let may = |dot: &Dot| dot.hlc != Hlc(8);
        assert_eq!(object.drop_stable(Hlc(4), may), 0);
        assert_eq!(object.drop_stable(Hlc(10), may), 1);
        assert_eq!(timestamps(&object), [8, 30]);
        assert!(object.context.covers(&Dot { hlc: Hlc(5), actor: actor(1) }));
    }

    #[test]
    fn what_was_counted_since_keeps_a_sibling_that_nobody_else_holds() {
        let mut object = overwritten(&[(1, 5, Some("1"))]);
        object.siblings[0].increments.push((actor(2), Hlc(30), 1));
        assert_eq!(object.drop_stable(Hlc(10), |_| true), 0);
        assert_eq!(object.drop_stable(Hlc(30), |_| true), 1);
    }
}
