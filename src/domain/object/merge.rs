//! Merges two replicas of one key.

use super::sum::merge_increments;
use super::tracked::has_tracked;
use super::value::Value;
use super::{Object, Sibling};
use crate::domain::causality::{Context, Dot, Hlc};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::policy::Conflict;
use std::cmp::Ordering;

impl<V: Value> Object<V> {
    /// Merges two replicas. A sibling survives if both have it, or if the replica that lacks it has never seen it. If
    /// both have it, its expiry and increments are merged. [`Conflict::Newest`] keeps only the sibling with the
    /// greatest dot, even if that is a tombstone, because the total order keeps the merge associative. Siblings with
    /// [tracked](super::tracked) increments are reduced instead of dropped.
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
        let sketch_expiry = self.sketch_expiry().max(other.sketch_expiry());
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
                Ordering::Less => ours.next().and_then(|our| match other.context.covers(&our.dot) {
                    false => Some(of_ours(our)),
                    true => our.is_tracked().then(|| of_ours(our).outlive(&other.context)),
                }),
                Ordering::Greater => theirs.next().and_then(|their| match self.context.covers(&their.dot) {
                    false => Some(of_theirs(their)),
                    true => their.is_tracked().then(|| of_theirs(their).outlive(&self.context)),
                }),
                Ordering::Equal => ours
                    .next()
                    .zip(theirs.next())
                    .map(|(our, their)| of_ours(our).merge_copies(of_theirs(their), [&self.context, &other.context])),
            };
            siblings.extend(kept);
        }
        let mut context = other.context;
        context.join(&self.context);
        let lifetime = self.lifetime.max(other.lifetime);
        let mut merged = Object { context, siblings, lifetime };
        merged.drop_replaced();
        merged.apply_conflict_rule(conflict);
        if has_tracked(&merged.context) {
            merged.drop_superseded();
            merged.align_remainders();
        }
        if let Some(register) = sketch_expiry {
            merged.expire_sketches(register);
        }
        merged
    }

    /// Drops the siblings that the conflict rule does not keep. Members are always kept: different names do not
    /// conflict, and a concurrent removal may have seen only one of two siblings with the same name.
    pub(super) fn apply_conflict_rule(&mut self, conflict: Conflict) {
        if conflict == Conflict::Newest && self.siblings.len() > 1 {
            let is_string = |sibling: &Sibling<V>| sibling.name.is_none() && sibling.removed_at().is_none();
            let newest = self.siblings.iter().rfind(|sibling| is_string(sibling)).map(|sibling| sibling.dot);
            self.siblings.retain_mut(|sibling| match newest {
                Some(newest) if is_string(sibling) && sibling.dot != newest => {
                    sibling.is_tracked().then(|| sibling.discard(newest.hlc, |_| false)).is_some()
                }
                _ => true,
            });
            if is_broken(Mutation::NewestMemberAlone) {
                let all = self.siblings.clone();
                self.siblings.retain(|own| !all.iter().any(|other| other.name == own.name && other.dot > own.dot));
            }
        }
    }
}

impl<V: Value> Sibling<V> {
    /// Like [`Sibling::merge`], but either copy may have been [removed](super::tracked) by a replica with these contexts.
    #[inline]
    fn merge_copies(self, other: Sibling<V>, [own_seen, other_seen]: [&Context; 2]) -> Sibling<V> {
        if self.removed_at().is_none() && other.removed_at().is_none() {
            return self.merge(other);
        }
        let discarded: Vec<Dot> =
            self.discarded_by(&other, other_seen).chain(other.discarded_by(&self, own_seen)).collect();
        let name = self.name.clone().or_else(|| other.name.clone());
        let mut merged = Sibling { name, ..self.merge(other) };
        merged.discard(Hlc(0), |dot| discarded.contains(dot));
        merged
    }

    /// Merges two copies of one sibling. The newest expiry registers win, as does each actor's newest increment entry.
    pub(super) fn merge(mut self, other: Sibling<V>) -> Sibling<V> {
        self.expiry = self.expiry.max(other.expiry);
        self.field_expiry = self.field_expiry.max(other.field_expiry);
        self.counter |= other.counter;
        self.increments = merge_increments(self.increments, other.increments);
        self
    }
}
