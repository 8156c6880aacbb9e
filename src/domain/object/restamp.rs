//! Gives a new write a later timestamp when its original one is below what another node already considers causally
//! stable.

use super::request_ids;
use super::tracked::{TRACKED, is_descriptive, tracks_for};
use super::value::Value;
use super::{Object, Sibling};
use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};

impl<V: Value> Object<V> {
    /// The highest timestamp in the siblings and the key's register. It belongs to the last write, unless that write
    /// has been replaced.
    pub fn newest(&self) -> Hlc {
        self.siblings.iter().map(Sibling::highest).fold(self.lifetime.0, Hlc::max)
    }

    pub fn would_change(&self, other: &Object<V>) -> bool {
        self.clone().merge(other.clone(), crate::domain::policy::Conflict::Siblings) != *self
    }

    /// Moves the write with timestamp `old` to `new`, which must be above [`Object::highest`]. `name` maps the old
    /// dot's actor to the new dot's. Returns the sibling's old and new dots, or `None` if no sibling has that timestamp
    /// any more.
    ///
    /// For an increment, only the increment's timestamp changes. The sibling keeps its dot, because other nodes may
    /// have incremented it too.
    pub fn restamp(&mut self, old: Hlc, new: Hlc, name: impl Fn(Actor) -> Actor) -> Option<(Dot, Dot)> {
        debug_assert!(new > self.highest());
        self.redate_removals(|hlc| (hlc == old).then_some(new));
        let at =
            self.siblings.iter().position(|sibling| sibling.highest() == old && !sibling.is_counter_tombstone())?;
        let mut sibling = self.siblings.remove(at);
        let before = sibling.dot;
        let added = sibling.increments.iter_mut().filter(|(_, hlc, _)| *hlc == old);
        let mut is_increment = false;
        for (actor, hlc, _) in added.filter(|(actor, ..)| !is_descriptive(*actor)) {
            (*hlc, is_increment) = (new, true);
            if actor.node == TRACKED {
                self.context.add(Dot { hlc: new, actor: *actor });
            }
        }
        if !is_increment {
            if before.hlc == old {
                sibling.dot = Dot { actor: name(before.actor), hlc: new };
                self.context.add(sibling.dot);
                request_ids::restamp(&mut self.context, (before, sibling.dot));
            }
            sibling.expiry.0 = new;
        }
        let after = sibling.dot;
        let place = self.siblings.partition_point(|other| other.dot < after);
        self.siblings.insert(place, sibling);
        Some((before, after))
    }

    /// Gives new timestamps to everything that `node` wrote in one edit, from `first` to `last`, preserving its order.
    /// `next` must return a timestamp above its argument. Returns whether any of those writes still exist. Returns
    /// `None` if the clock cannot advance, in which case the object must be discarded.
    pub fn restamp_all(
        &mut self,
        (first, last): (Hlc, Hlc),
        node: NodeTag,
        next: &mut dyn FnMut(Hlc) -> Option<Hlc>,
        name: impl Fn(Actor) -> Actor,
    ) -> Option<bool> {
        let is_written = |actor: Actor, hlc: Hlc| actor.node == node && (first..=last).contains(&hlc);
        let (mut above, mut is_any) = (self.highest(), false);
        let mut timestamp = || {
            above = next(above)?;
            is_any = true;
            Some(above)
        };
        let before = self.lifetime;
        let editor =
            self.context.entries().iter().filter(|(actor, _)| actor.node == node).max_by_key(|(_, hlc)| *hlc).copied();
        if before.1.is_some() && (first..=last).contains(&before.0) {
            self.lifetime.0 = timestamp()?;
        }
        for sibling in &mut self.siblings {
            if sibling.name.is_some() && sibling.expiry == before {
                sibling.expiry = self.lifetime;
            }
            if is_written(sibling.dot.actor, sibling.dot.hlc) && sibling.removed_at().is_none() {
                let is_own_register = sibling.expiry.0 == sibling.dot.hlc;
                sibling.dot = Dot { actor: name(sibling.dot.actor), hlc: timestamp()? };
                if is_own_register {
                    sibling.expiry.0 = sibling.dot.hlc;
                }
                self.context.add(sibling.dot);
            }
            if sibling.field_expiry.is_set()
                && let Some((actor, _)) = editor
                && is_written(actor, sibling.field_expiry.set)
            {
                sibling.field_expiry.set = timestamp()?;
                self.context.add(Dot { actor: name(actor), hlc: sibling.field_expiry.set });
            }
            for (actor, hlc, _) in &mut sibling.increments {
                if is_written(*actor, *hlc) {
                    *hlc = timestamp()?;
                } else if tracks_for(*actor, node) && (first..=last).contains(hlc) {
                    *hlc = timestamp()?;
                    self.context.add(Dot { hlc: *hlc, actor: *actor });
                }
            }
        }
        self.redate_removals(|hlc| (first..=last).contains(&hlc).then_some(above));
        self.siblings.sort_unstable_by_key(|sibling| sibling.dot);
        Some(is_any)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::object::test_support::{actor, concurrent, value};
    use crate::domain::policy::Conflict;

    #[test]
    fn restamped_value_replaces_only_its_original() {
        let mut object = concurrent([value(1, 5), value(2, 7)]);
        let before = object.clone();
        let dots = object.restamp(Hlc(5), Hlc(9), |actor| actor).unwrap();
        assert_eq!((dots.0.hlc, dots.1.hlc, object.newest()), (Hlc(5), Hlc(9), Hlc(9)));
        assert_eq!(object.siblings.iter().map(|sibling| sibling.dot.hlc.0).collect::<Vec<_>>(), [7, 9]);
        assert_eq!(object.siblings[1].expiry.0, Hlc(9));
        assert!(before.would_change(&object) && !object.would_change(&before));
        let merged = before.merge(object.clone(), Conflict::Siblings);
        assert_eq!(merged, object, "merging replaces the original with the restamped value");
        assert_eq!(object.restamp(Hlc(5), Hlc(10), |actor| actor), None, "overwritten meanwhile");
    }

    #[test]
    fn restamping_an_increment_preserves_concurrent_increments() {
        let mut counter = value(1, 5);
        counter.increments.push((actor(1), Hlc(5), 3.into()));
        let mut object = concurrent([counter]);
        let mut elsewhere = object.clone();
        elsewhere.siblings[0].increments.push((actor(2), Hlc(6), 4.into()));
        object.restamp(Hlc(5), Hlc(9), |actor| actor).unwrap();
        let merged = object.merge(elsewhere, Conflict::Siblings);
        assert_eq!(merged.siblings[0].increments, [(actor(1), Hlc(9), 3.into()), (actor(2), Hlc(6), 4.into())]);
    }
}
