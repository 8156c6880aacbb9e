//! Flush vectors: a version vector, with one timestamp for each node, that describes everything that `FLUSHDB` or
//! `FLUSHALL` has deleted (docs/design.md, "Flushing").
//!
//! # Contract
//! - A sibling is flushed if the vector has an entry for the node that created its dot, with an HLC at least as high as
//!   the dot's.
//! - Flush vectors only increase and are merged by maximum, so they can arrive in any order and any number of times.
//! - [`Object::flush`] keeps the context, so values that a flushed sibling had overwritten stay overwritten. Flush an
//!   incoming object *before* merging it: under a policy that keeps only the newest value, a flushed value must not
//!   displace a live one.

use super::Register;
use super::{Object, Sibling};
use crate::domain::causality::{Hlc, NodeTag};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One database's flush vector: for each node, the HLC up to which its writes have been flushed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlushVector(BTreeMap<NodeTag, Hlc>);

/// The flush vector of each database that has one.
pub type FlushVectors = BTreeMap<u8, FlushVector>;

impl FlushVector {
    /// Marks the writes of `writer` up to `up_to` as flushed. Returns whether the vector changed.
    pub fn raise(&mut self, writer: NodeTag, up_to: Hlc) -> bool {
        let changed = up_to > self.of(writer);
        if changed {
            self.0.insert(writer, up_to);
        }
        changed
    }

    /// Merges `other` into this vector, and returns whether it changed.
    pub fn join(&mut self, other: &FlushVector) -> bool {
        other.0.iter().fold(false, |changed, (writer, up_to)| self.raise(*writer, *up_to) || changed)
    }

    /// The HLC up to which a node's writes are flushed, or zero if none are.
    pub fn of(&self, writer: NodeTag) -> Hlc {
        self.0.get(&writer).copied().unwrap_or_default()
    }

    /// The highest HLC in the vector. No later write is flushed.
    pub fn highest(&self) -> Hlc {
        self.0.values().copied().max().unwrap_or_default()
    }

    /// The number of nodes that have an entry.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the vector flushes this sibling.
    pub fn kills<V>(&self, sibling: &Sibling<V>) -> bool {
        self.0.get(&sibling.writer).is_some_and(|up_to| sibling.dot.hlc <= *up_to)
    }

    /// A hash of the vector. Vectors with equal digests flush the same writes.
    pub fn digest(&self) -> u64 {
        let mut hash = xxhash_rust::xxh3::Xxh3::new();
        for (writer, up_to) in &self.0 {
            hash.update(&writer.0.to_be_bytes());
            hash.update(&up_to.0.to_be_bytes());
        }
        hash.digest()
    }
}

impl FromIterator<(NodeTag, Hlc)> for FlushVector {
    fn from_iter<I: IntoIterator<Item = (NodeTag, Hlc)>>(entries: I) -> FlushVector {
        let mut vector = FlushVector::default();
        for (writer, up_to) in entries {
            vector.raise(writer, up_to);
        }
        vector
    }
}

impl<V> Object<V> {
    /// Removes the flushed siblings but keeps the context. Returns whether any were removed.
    pub fn flush(&mut self, vector: &FlushVector) -> bool {
        let before = self.siblings.len();
        self.siblings.retain(|sibling| !vector.kills(sibling));
        // Future members must not inherit the expiry of a flushed collection.
        if self.lifetime.0 <= vector.highest() && !self.has_members() {
            self.lifetime = Register::default();
        }
        self.siblings.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::lattice;
    use crate::domain::object::model::{run, steps};
    use crate::domain::policy::Conflict;
    use proptest::prelude::*;

    fn vectors() -> impl Strategy<Value = FlushVector> {
        proptest::collection::vec((0u64..4, 0u64..300), 0..5).prop_map(vector)
    }

    fn vector(entries: Vec<(u64, u64)>) -> FlushVector {
        entries.into_iter().map(|(writer, up_to)| (NodeTag(writer), Hlc(up_to))).collect()
    }

    fn flushed(object: &Object, vector: &FlushVector) -> Object {
        let mut object = object.clone();
        object.flush(vector);
        object
    }

    proptest! {
        #[test]
        fn flush_vectors_are_joined_by_maximum(a in vectors(), b in vectors(), c in vectors()) {
            let ab = lattice::check(&a, &b, &c, FlushVector::join);
            prop_assert!(ab.highest() == a.highest().max(b.highest()));
            prop_assert_eq!(a.digest() == b.digest(), a == b);
        }

        /// The model keeps each flush separately, and removes a value if any of them covers it.
        #[test]
        fn value_is_removed_if_any_flush_covers_it(
            steps in steps(),
            flushes in proptest::collection::vec(proptest::collection::vec((0u64..3, 0u64..300), 0..4), 0..4),
        ) {
            let all = flushes.iter().fold(FlushVector::default(), |all, entries| {
                lattice::join(&all, &vector(entries.clone()), FlushVector::join)
            });
            for state in run(&steps, Conflict::Siblings).into_iter().flatten() {
                let is_flushed = |sibling: &Sibling| {
                    flushes.iter().flatten().any(|(writer, up_to)| {
                        sibling.writer == NodeTag(*writer) && sibling.dot.hlc.0 <= *up_to && *up_to > 0
                    })
                };
                let living: Vec<Sibling> =
                    state.object.siblings.iter().filter(|sibling| !is_flushed(sibling)).cloned().collect();
                let mut object = state.object.clone();
                prop_assert_eq!(object.flush(&all), living.len() < state.object.siblings.len());
                prop_assert_eq!(&object.siblings, &living);
                prop_assert_eq!(&object.context, &state.object.context);
                let highest_kept = object.siblings.iter().all(|sibling| !all.kills(sibling));
                prop_assert!(highest_kept && !object.flush(&all));
            }
        }

        /// It does not matter which of the replicas learns of a flush first.
        #[test]
        fn flush_commutes_with_merge(steps in steps(), vector in vectors()) {
            let states = run(&steps, Conflict::Siblings);
            let last: Vec<&Object> = states.iter().filter_map(|states| states.last()).map(|state| &state.object).collect();
            for (a, b) in last.iter().zip(last.iter().rev()) {
                let merge = |a: Object, b: Object| a.merge(b, Conflict::Siblings);
                let both = merge(flushed(a, &vector), flushed(b, &vector));
                prop_assert_eq!(&flushed(&merge((*a).clone(), (*b).clone()), &vector), &both);
                prop_assert_eq!(&flushed(&merge(flushed(a, &vector), (*b).clone()), &vector), &both);
            }
        }
    }
}
