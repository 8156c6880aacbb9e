//! Tracked increments, which survive a removal of their number that has not seen them. Local databases use them, so that
//! one region can collect a counter while others keep counting.
//!
//! Removing a sibling with such increments does not drop it. Its value and name go, and it stays as a *counter tombstone*
//! with the sum that the removal has seen from each actor. If a merge then brings later increments, the sibling becomes a
//! *remainder*: a counter from 0 that shows only their excess over those sums.
//!
//! # Contract
//! - A number with tracked increments never disappears in a merge, except for a counter tombstone that is
//!   [superseded](Object::drop_superseded).
//! - A remainder is never incremented, so only a node that has not seen a removal can add to the removed sibling. A counter
//!   tombstone is therefore garbage once its removal is [settled](super::gc::GcBounds::settled).
//! - A remainder expires with the value that has replaced its number. Without one, it keeps that number's deadline.
//!
//! # Invariants
//! - The context covers every tracked increment. A copy that covers one without holding it has discarded it.
//! - Copies with the same context count alike, but their `DISCARDED` entries may differ until they merge: one may lack
//!   the sums of a superseded tombstone, or know only an upper bound for the time of a removal.
//! - All of this is stored among the [increments](Sibling::increments), under actors that belong to no node:
//!
//! | node | epoch | timestamp | sum |
//! |---|---|---|---|
//! | [`TRACKED`] | derived from the writer's actor | its last increment | its increments |
//! | `DISCARDED` | the same | the last one that was discarded | those that were discarded, negated |
//! | `DISCARDED` | 0 | the removal | the hash of the sibling's name |
//! | `DETACHED` | 0 | 0 | 0 |

use super::field_expiry::FieldExpiry;
use super::sum::{Sum, merge_increments, zero};
use super::value::Value;
use super::{Name, Object, Sibling};
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::collection::Kind;
use crate::domain::fault_injection::{Mutation, is_broken};
use std::collections::HashMap;
use xxhash_rust::xxh3::xxh3_64;

/// Stands for the node in the actor of tracked increments.
pub const TRACKED: NodeTag = NodeTag(u64::MAX - 2);
const DISCARDED: NodeTag = NodeTag(u64::MAX - 1);
const REMOVAL: Actor = Actor { node: DISCARDED, actor_epoch: Hlc(0) };
const DETACHED: Actor = Actor { node: NodeTag(u64::MAX - 3), actor_epoch: Hlc(0) };

/// The time of a removal whose write has no timestamp yet.
const UNDATED: Hlc = Hlc(0);

/// The bits of a tracked actor's epoch that come from its node's tag. The others are a hash of the whole actor.
const NODE_BITS: u64 = 0xffff << 48;

/// The actor of the tracked increments of a writer.
pub(super) fn tracking(actor: Actor) -> Actor {
    let hash = xxh3_64([actor.node.0, actor.actor_epoch.0].map(u64::to_le_bytes).as_flattened());
    Actor { node: TRACKED, actor_epoch: Hlc(actor.node.0 & NODE_BITS | hash & !NODE_BITS | 1) }
}

/// Whether an actor holds the tracked increments of a node.
pub(super) fn tracks_for(actor: Actor, node: NodeTag) -> bool {
    actor.node == TRACKED && (actor.actor_epoch.0 ^ node.0) & NODE_BITS == 0
}

/// Whether any tracked increment has been seen. If not, an object with this context needs none of these rules.
#[inline]
pub fn has_tracked(context: &Context) -> bool {
    let last = context.entries().iter().rev().find(|(actor, _)| actor.node <= TRACKED);
    last.is_some_and(|(actor, _)| actor.node == TRACKED)
}

/// Whether the entries of an actor describe their sibling instead of adding to it.
pub(super) fn is_descriptive(actor: Actor) -> bool {
    actor.node == DISCARDED || actor == DETACHED
}

/// The last increment of each actor.
pub(super) fn increment_dots(increments: &[(Actor, Hlc, Sum)]) -> impl Iterator<Item = Dot> {
    let counted = increments.iter().filter(|(actor, ..)| !is_descriptive(*actor));
    counted.map(|(actor, hlc, _)| Dot { hlc: *hlc, actor: *actor })
}

/// The last tracked increment of each actor that still counts, and the last that was discarded.
pub(super) fn tracked_dots(increments: &[(Actor, Hlc, Sum)]) -> impl Iterator<Item = Dot> {
    let tracked =
        increments.iter().filter(|(actor, ..)| [TRACKED, DISCARDED].contains(&actor.node) && *actor != REMOVAL);
    tracked.map(|(actor, hlc, _)| Dot { hlc: *hlc, actor: Actor { node: TRACKED, ..*actor } })
}

/// The hash by which a counter tombstone remembers its name.
pub(super) fn name_hash(name: &[u8]) -> u64 {
    xxh3_64(name)
}

impl<V> Sibling<V> {
    fn entry(&self, actor: Actor) -> Option<&(Actor, Hlc, Sum)> {
        self.increments.binary_search_by_key(&actor, |entry| entry.0).ok().map(|at| &self.increments[at])
    }

    /// Whether the sibling has or had tracked increments.
    #[inline]
    pub(super) fn is_tracked(&self) -> bool {
        tracked_dots(&self.increments).next().is_some()
    }

    /// The timestamp of the last removal, if this is a counter tombstone or a remainder.
    #[inline]
    pub(super) fn removed_at(&self) -> Option<Hlc> {
        self.entry(REMOVAL).map(|(_, hlc, _)| *hlc)
    }

    /// Whether only the record of a removal is left.
    #[inline]
    pub fn is_counter_tombstone(&self) -> bool {
        self.value.is_none() && !self.increments.is_empty()
    }

    /// Whether this is a counter tombstone that no increment can follow any more.
    pub fn is_settled_tombstone(&self, settled: Hlc) -> bool {
        self.value.is_none() && self.removed_at().is_some_and(|hlc| hlc <= settled)
    }

    /// Whether a client has written this value beside a counter on purpose, so that the two must not add up.
    pub(super) fn is_detached(&self) -> bool {
        self.entry(DETACHED).is_some()
    }

    /// The [hash](name_hash) of the name that the sibling has or had. A string has the empty name.
    pub(super) fn name_hash(&self) -> u64 {
        match self.entry(REMOVAL) {
            Some((_, _, Sum::Integer(hash))) => *hash as u64,
            _ => name_hash(self.name.as_ref().map_or(&[], |name| &name.name)),
        }
    }

    /// The sums that add up to the sibling's increments, and whether each is tracked.
    pub(super) fn summands(&self) -> impl Iterator<Item = (&Sum, bool)> {
        let counts = |actor: Actor| actor.node != DISCARDED || self.entry(Actor { node: TRACKED, ..actor }).is_some();
        let entries = self.increments.iter().filter(move |(actor, ..)| counts(*actor));
        entries.map(|(actor, _, sum)| (sum, [TRACKED, DISCARDED].contains(&actor.node)))
    }

    /// The tracked increments that `other`, a removed copy of this sibling, has discarded without a record.
    pub(super) fn discarded_by<'a>(&'a self, other: &'a Sibling<V>, seen: &'a Context) -> impl Iterator<Item = Dot> {
        let is_held = |dot: &Dot| other.entry(dot.actor).is_some_and(|(_, hlc, _)| *hlc >= dot.hlc);
        increment_dots(&self.increments)
            .filter(move |dot| other.removed_at().is_some() && seen.covers(dot) && !is_held(dot))
    }
}

impl<V: Value> Sibling<V> {
    /// Removes the value, the untracked increments, and the tracked ones that were seen.
    pub(super) fn discard(&mut self, removed_at: Hlc, is_seen: impl Fn(&Dot) -> bool) {
        let mut records = vec![(REMOVAL, removed_at, Sum::Integer(self.name_hash() as i64))];
        for (actor, hlc, sum) in self.increments.iter().filter(|(actor, ..)| actor.node == TRACKED) {
            if is_seen(&Dot { hlc: *hlc, actor: *actor }) || is_broken(Mutation::RemovalDiscardsUnseen) {
                records.push((Actor { node: DISCARDED, ..*actor }, *hlc, sum.negated()));
            }
        }
        let all = merge_increments(std::mem::take(&mut self.increments), records);
        let discarded_at =
            |actor: Actor| all.iter().find(|entry| entry.0 == Actor { node: DISCARDED, ..actor }).map(|entry| entry.1);
        let stays = |(actor, hlc, _): &&(Actor, Hlc, Sum)| {
            actor.node == DISCARDED || (actor.node == TRACKED && discarded_at(*actor) < Some(*hlc))
        };
        self.increments = all.iter().filter(stays).cloned().collect();
        self.counter = self.increments.iter().any(|(actor, ..)| actor.node == TRACKED);
        self.value = self.counter.then(|| V::from(zero(self.kind())));
        if !self.counter {
            (self.name, self.field_expiry) = (None, FieldExpiry::default());
        }
    }

    /// What is left of a tracked sibling after a merge with a copy that has `seen` it and no longer holds it.
    pub(super) fn outlive(mut self, seen: &Context) -> Sibling<V> {
        if self.removed_at().is_none() || increment_dots(&self.increments).any(|dot| seen.covers(&dot)) {
            self.discard(seen.highest(), |dot| seen.covers(dot));
        }
        self
    }
}

impl<V: Value> Object<V> {
    /// Removes siblings on behalf of a write, which has to [date](Object::date_removals) that afterwards.
    pub(super) fn remove(&mut self, is_removed: impl Fn(&Sibling<V>) -> bool) {
        self.siblings.retain_mut(|sibling| {
            if !is_removed(sibling) || sibling.is_counter_tombstone() {
                return true;
            }
            if !sibling.is_tracked() {
                return false;
            }
            sibling.increments.retain(|(actor, ..)| *actor != REMOVAL);
            sibling.discard(UNDATED, |_| true);
            true
        });
    }

    /// Gives the removals of a write its timestamp.
    #[inline]
    pub(super) fn date_removals(&mut self, timestamp: Hlc) {
        if has_tracked(&self.context) && self.redate_removals(|hlc| (hlc == UNDATED).then_some(timestamp)) {
            self.drop_superseded();
        }
    }

    /// Changes the timestamps of some removals, and returns whether there were any.
    pub(super) fn redate_removals(&mut self, new: impl Fn(Hlc) -> Option<Hlc>) -> bool {
        let mut is_any = false;
        for (actor, hlc, _) in self.siblings.iter_mut().flat_map(|sibling| &mut sibling.increments) {
            if let Some(new) = new(*hlc).filter(|_| *actor == REMOVAL) {
                (*hlc, is_any) = (new, true);
            }
        }
        is_any
    }

    /// Keeps the newest sibling apart from the counters that its write has deliberately left in place.
    pub(super) fn detach_newest(&mut self) {
        let Some((newest, older)) = self.siblings.split_last_mut() else { return };
        let is_counter = |other: &Sibling<V>| other.is_tracked() && other.value.is_some() && other.name == newest.name;
        if older.iter().any(is_counter) && newest.is_number() {
            newest.increments.push((DETACHED, Hlc(0), Sum::Integer(0)));
        }
    }

    /// Drops the counter tombstones whose actors have all moved on to a later number of that name. Otherwise, collecting a
    /// counter would add a tombstone each time for as long as a node is down.
    ///
    /// An actor could return to an older sibling only if it outlived the later one.
    pub(super) fn drop_superseded(&mut self) {
        let end = |sibling: &Sibling<V>| sibling.expiry.1.unwrap_or(u64::MAX);
        let mut latest = HashMap::<(u64, Actor), (Hlc, u64)>::new();
        for sibling in self.siblings.iter().filter(|sibling| sibling.removed_at().is_some()) {
            for dot in tracked_dots(&sibling.increments) {
                let known = latest.entry((sibling.name_hash(), dot.actor)).or_default();
                *known = (dot.hlc, end(sibling)).max(*known);
            }
        }
        self.siblings.retain(|sibling| {
            let is_superseded = |dot: Dot| {
                let (hlc, until_ms) = latest[&(sibling.name_hash(), dot.actor)];
                hlc > dot.hlc && until_ms >= end(sibling)
            };
            !sibling.is_counter_tombstone() || !tracked_dots(&sibling.increments).all(is_superseded)
        });
    }

    /// Gives each remainder the deadline of the value that has replaced its number, unless it had expired by then.
    pub(super) fn align_remainders(&mut self) {
        let is_remainder = |sibling: &Sibling<V>| sibling.value.is_some() && sibling.removed_at().is_some();
        let remainders = self.siblings.iter().filter(|sibling| is_remainder(sibling));
        let mut replacements: HashMap<Option<Name>, _> =
            remainders.map(|sibling| (sibling.name.clone(), None)).collect();
        if replacements.is_empty() {
            return;
        }
        for sibling in self.siblings.iter_mut().rev().filter(|sibling| sibling.value.is_some()) {
            match replacements.get_mut(&sibling.name) {
                Some(newest @ None) if !sibling.counter => {
                    *newest = Some((sibling.dot.hlc, sibling.expiry, sibling.field_expiry))
                }
                Some(Some((written, expiry, field))) if is_remainder(sibling) => match sibling.kind() {
                    None if sibling.expiry.1.is_none_or(|at| at > written.ms()) => {
                        sibling.expiry = sibling.expiry.max(*expiry)
                    }
                    Some(Kind::Hash) if !sibling.field_expiry.has_passed(written.ms()) => {
                        let cleared = sibling.field_expiry.deadline().map(|_| FieldExpiry::new(*written, None));
                        let new = if field.is_set() { Some(*field) } else { cleared };
                        sibling.field_expiry = sibling.field_expiry.max(new.unwrap_or_default());
                    }
                    _ => {}
                },
                _ => {}
            }
        }
    }

    /// The timestamp of the oldest counter tombstone's removal.
    pub(super) fn oldest_removal(&self) -> Option<Hlc> {
        self.siblings.iter().filter(|sibling| sibling.value.is_none()).filter_map(Sibling::removed_at).min()
    }
}

#[cfg(test)]
mod tests;
