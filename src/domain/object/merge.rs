//! Merges two replicas of one key.

use super::sum::Sum;
use super::value::Value;
use super::{Object, Sibling};
use crate::domain::causality::{Actor, Hlc};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::policy::Conflict;
use std::cmp::Ordering;

impl<V: Value> Object<V> {
    /// Merges two replicas. A sibling survives if both have it, or if the replica that lacks it has never seen it. If
    /// both have it, its expiry and increments are merged. [`Conflict::Newest`] keeps only the sibling with the
    /// greatest dot, even if that is a tombstone, because the total order keeps the merge associative.
    pub fn merge(self, other: Object<V>, conflict: Conflict) -> Object<V> {
        if other.is_empty() || self == other { self } else { self.merged(other, conflict) }
    }

    /// Like [`Object::merge`], but borrows `self` and clones only the siblings that survive.
    pub fn merged(&self, other: Object<V>, conflict: Conflict) -> Object<V> {
        if other.is_empty() {
            return self.clone();
        }
        if self.is_empty() {
            return other;
        }
        let (own, its) = (self.deadlines(), other.deadlines());
        let of_ours = |sibling: &Sibling<V>| own.before_merge(sibling.clone(), &its);
        let of_theirs = |sibling: Sibling<V>| its.before_merge(sibling, &own);
        let mut siblings = Vec::with_capacity(self.siblings.len().max(other.siblings.len()));
        let mut ours = self.siblings.iter().peekable();
        let mut theirs = other.siblings.into_iter().peekable();
        loop {
            let order = match (ours.peek(), theirs.peek()) {
                (Some(our), Some(their)) => our.dot.cmp(&their.dot),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => break,
            };
            let kept = match order {
                Ordering::Less => ours.next().filter(|our| !other.context.covers(&our.dot)).map(of_ours),
                Ordering::Greater => theirs.next().filter(|their| !self.context.covers(&their.dot)).map(of_theirs),
                Ordering::Equal => {
                    ours.next().zip(theirs.next()).map(|(our, their)| of_ours(our).merge(of_theirs(their)))
                }
            };
            siblings.extend(kept);
        }
        let mut context = other.context;
        context.join(&self.context);
        let lifetime = self.lifetime.max(other.lifetime);
        let mut merged = Object { context, siblings, lifetime };
        merged.apply_conflict_rule(conflict);
        merged
    }

    /// Drops the siblings that the conflict rule does not keep. Members are always kept: different names do not
    /// conflict, and a concurrent removal may have seen only one of two siblings with the same name.
    pub(super) fn apply_conflict_rule(&mut self, conflict: Conflict) {
        if conflict == Conflict::Newest && self.siblings.len() > 1 {
            let newest = self.siblings.iter().rposition(|sibling| sibling.name.is_none());
            let mut at = 0..;
            self.siblings.retain(|sibling| at.next() == newest || sibling.name.is_some());
            if is_broken(Mutation::NewestMemberAlone) {
                let all = self.siblings.clone();
                self.siblings.retain(|own| !all.iter().any(|other| other.name == own.name && other.dot > own.dot));
            }
        }
    }
}

impl<V> Sibling<V> {
    /// Merges two copies of one sibling. The newest expiry registers win, as does each actor's newest increment entry.
    pub(super) fn merge(mut self, other: Sibling<V>) -> Sibling<V> {
        self.expiry = self.expiry.max(other.expiry);
        self.field_expiry = self.field_expiry.max(other.field_expiry);
        self.counter |= other.counter;
        self.increments = merge_increments(self.increments, other.increments);
        self
    }
}

fn merge_increments(ours: Vec<(Actor, Hlc, Sum)>, theirs: Vec<(Actor, Hlc, Sum)>) -> Vec<(Actor, Hlc, Sum)> {
    if theirs.is_empty() {
        return ours;
    }
    let mut all: Vec<_> = ours.into_iter().chain(theirs).collect();
    all.sort_unstable();
    // Entries are sorted by actor and then HLC, so each actor's last entry is its newest.
    all.dedup_by(|later, earlier| {
        let same = later.0 == earlier.0;
        if same {
            std::mem::swap(earlier, later);
        }
        same
    });
    all
}
