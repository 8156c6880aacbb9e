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

/// One database's flush vector: for each node, up to which HLC everything it minted there is dead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlushVector(BTreeMap<NodeTag, Hlc>);

/// The flush vector of each database that has one.
pub type FlushVectors = BTreeMap<u8, FlushVector>;

impl FlushVector {
    /// Everything `writer` minted up to `up_to` is dead. Whether that is news.
    pub fn raise(&mut self, writer: NodeTag, up_to: Hlc) -> bool {
        let news = up_to > self.of(writer);
        if news {
            self.0.insert(writer, up_to);
        }
        news
    }

    /// Takes over whatever the other line strikes out beyond this one. Whether that is anything.
    pub fn join(&mut self, other: &FlushVector) -> bool {
        other.0.iter().fold(false, |news, (writer, up_to)| self.raise(*writer, *up_to) || news)
    }

    /// Up to where a node's dots are dead; zero: none is.
    pub fn of(&self, writer: NodeTag) -> Hlc {
        self.0.get(&writer).copied().unwrap_or_default()
    }

    /// The highest HLC of all: nothing above it is dead.
    pub fn highest(&self) -> Hlc {
        self.0.values().copied().max().unwrap_or_default()
    }

    /// How many nodes it names.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether it strikes out nothing.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it strikes out this sibling.
    pub fn kills<V>(&self, sibling: &Sibling<V>) -> bool {
        self.0.get(&sibling.writer).is_some_and(|up_to| sibling.dot.hlc <= *up_to)
    }

    /// A short name for it: two lines with one name strike out the same.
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
        let mut line = FlushVector::default();
        for (writer, up_to) in entries {
            line.raise(writer, up_to);
        }
        line
    }
}

impl<V> Object<V> {
    /// Drops the dead siblings; the context stays. Whether there were any.
    pub fn flush(&mut self, line: &FlushVector) -> bool {
        let before = self.siblings.len();
        self.siblings.retain(|sibling| !line.kills(sibling));
        // An expiry of members that were all struck out is not one for those to come.
        if self.lifetime.0 <= line.highest() && !self.has_members() {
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

    fn lines() -> impl Strategy<Value = FlushVector> {
        proptest::collection::vec((0u64..4, 0u64..300), 0..5).prop_map(line)
    }

    fn line(entries: Vec<(u64, u64)>) -> FlushVector {
        entries.into_iter().map(|(writer, up_to)| (NodeTag(writer), Hlc(up_to))).collect()
    }

    fn flushed(object: &Object, line: &FlushVector) -> Object {
        let mut object = object.clone();
        object.flush(line);
        object
    }

    proptest! {
        #[test]
        fn lines_are_joined_by_maximum(a in lines(), b in lines(), c in lines()) {
            let ab = lattice::check(&a, &b, &c, FlushVector::join);
            prop_assert!(ab.highest() == a.highest().max(b.highest()));
            prop_assert_eq!(a.digest() == b.digest(), a == b);
        }

        /// The model remembers every flush by itself: a value is dead if any one of them strikes it out.
        #[test]
        fn a_value_is_dead_once_any_flush_has_struck_it_out(
            steps in steps(),
            flushes in proptest::collection::vec(proptest::collection::vec((0u64..3, 0u64..300), 0..4), 0..4),
        ) {
            let all = flushes.iter().fold(FlushVector::default(), |all, entries| lattice::join(&all, &line(entries.clone()), FlushVector::join));
            for state in run(&steps, Conflict::Siblings).into_iter().flatten() {
                let struck_out = |sibling: &Sibling| {
                    flushes.iter().flatten().any(|(writer, up_to)| {
                        sibling.writer == NodeTag(*writer) && sibling.dot.hlc.0 <= *up_to && *up_to > 0
                    })
                };
                let living: Vec<Sibling> =
                    state.object.siblings.iter().filter(|sibling| !struck_out(sibling)).cloned().collect();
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
        fn flushing_before_a_merge_or_after_it_ends_the_same(steps in steps(), line in lines()) {
            let states = run(&steps, Conflict::Siblings);
            let last: Vec<&Object> = states.iter().filter_map(|states| states.last()).map(|state| &state.object).collect();
            for (a, b) in last.iter().zip(last.iter().rev()) {
                let merge = |a: Object, b: Object| a.merge(b, Conflict::Siblings);
                let both = merge(flushed(a, &line), flushed(b, &line));
                prop_assert_eq!(&flushed(&merge((*a).clone(), (*b).clone()), &line), &both);
                prop_assert_eq!(&flushed(&merge(flushed(a, &line), (*b).clone()), &line), &both);
            }
        }
    }
}
