//! A causal context: a version vector of what a reader has seen.

use super::{Actor, Dot, Hlc, NodeTag};
use serde::{Deserialize, Serialize};

/// The node of a request entry, without the lower half, which identifies its writer.
pub const REQUESTS: NodeTag = NodeTag(0xffff_fffe << 32);

/// Whether an entry records a [request ID](crate::domain::object::request_ids) instead of the writes of an actor.
#[inline]
pub fn is_request(actor: &Actor) -> bool {
    actor.node.0 >> 32 == REQUESTS.0 >> 32
}

/// The request entry that says up to which timestamp the IDs of a writer have left the context.
pub fn cutoff_of(writer: NodeTag) -> Actor {
    Actor { node: writer, actor_epoch: Hlc(0) }
}

/// The highest HLC seen from each actor. Entries are sorted by actor, without duplicates.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Vec<(Actor, Hlc)>", from = "Vec<(Actor, Hlc)>")]
pub struct Context {
    // The first home node and the transactions are the usual writers. A third entry would make an outcome too large to
    // move without calling `memcpy`.
    entries: smallvec::SmallVec<[(Actor, Hlc); 2]>,
}

impl Clone for Context {
    // A derived `Clone` would copy the entries one at a time.
    fn clone(&self) -> Context {
        Context { entries: smallvec::SmallVec::from_slice(&self.entries) }
    }
}

impl Context {
    pub fn new() -> Context {
        Context::default()
    }

    /// Whether nothing was seen.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The entries, sorted by actor.
    pub fn entries(&self) -> &[(Actor, Hlc)] {
        &self.entries
    }

    /// The highest HLC seen from an actor.
    pub fn get(&self, actor: &Actor) -> Option<Hlc> {
        self.position(actor).map(|at| self.entries[at].1)
    }

    /// The index of an actor's entry.
    #[inline]
    pub fn position(&self, actor: &Actor) -> Option<usize> {
        match self.entries.spilled() {
            true => self.entries.binary_search_by_key(actor, |entry| entry.0).ok(),
            false => self.entries.iter().position(|entry| entry.0 == *actor),
        }
    }

    /// Whether the dot's write was seen.
    pub fn covers(&self, dot: &Dot) -> bool {
        self.get(&dot.actor).is_some_and(|seen| seen >= dot.hlc)
    }

    /// Whether this context covers everything that `other` covers.
    pub fn descends(&self, other: &Context) -> bool {
        let has = |actor: &Actor, hlc: Hlc| self.get(actor).is_some_and(|seen| seen >= hlc);
        other
            .entries
            .iter()
            .all(|(actor, hlc)| has(actor, *hlc) || (is_request(actor) && has(&cutoff_of(actor.node), *hlc)))
    }

    /// Records a write as seen.
    pub fn add(&mut self, dot: Dot) {
        match self.position(&dot.actor) {
            Some(at) => self.entries[at].1 = self.entries[at].1.max(dot.hlc),
            None => {
                let at = self.entries.partition_point(|entry| entry.0 < dot.actor);
                self.entries.insert(at, (dot.actor, dot.hlc));
            }
        }
    }

    /// Merges `other` into this context by taking the maximum for each actor. Request IDs that are not above their
    /// writer's [cutoff](cutoff_of) are dropped.
    pub fn join(&mut self, other: &Context) {
        let mut has_requests = false;
        for (actor, hlc) in &other.entries {
            self.add(Dot { hlc: *hlc, actor: *actor });
            has_requests |= is_request(actor);
        }
        if has_requests {
            self.drop_cut_off();
        }
    }

    #[cold]
    fn drop_cut_off(&mut self) {
        // A cutoff sorts before the other entries of its writer.
        let mut cutoff = None;
        self.entries.retain(|(actor, hlc)| {
            if is_request(actor) && *actor == cutoff_of(actor.node) {
                cutoff = Some((actor.node, *hlc));
                return true;
            }
            cutoff.is_none_or(|(writer, up_to)| writer != actor.node || *hlc > up_to)
        });
    }

    /// A copy that has only the entries of some actors.
    pub fn filtered(&self, keeps: impl Fn(&Actor, Hlc) -> bool) -> Context {
        Context { entries: self.entries.iter().filter(|(actor, hlc)| keeps(actor, *hlc)).copied().collect() }
    }

    /// The highest HLC of all entries.
    pub fn highest(&self) -> Hlc {
        self.entries.iter().map(|entry| entry.1).max().unwrap_or_default()
    }
}

impl From<Context> for Vec<(Actor, Hlc)> {
    fn from(context: Context) -> Vec<(Actor, Hlc)> {
        context.entries.into_vec()
    }
}

impl From<Vec<(Actor, Hlc)>> for Context {
    fn from(entries: Vec<(Actor, Hlc)>) -> Context {
        entries.into_iter().collect()
    }
}

impl FromIterator<(Actor, Hlc)> for Context {
    fn from_iter<I: IntoIterator<Item = (Actor, Hlc)>>(entries: I) -> Context {
        let mut context = Context::new();
        for (actor, hlc) in entries {
            match context.entries.last() {
                Some((last, _)) if *last >= actor => context.add(Dot { hlc, actor }),
                _ => context.entries.push((actor, hlc)),
            }
        }
        context
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn contexts() -> impl Strategy<Value = Context> {
        proptest::collection::vec((0u64..4, 0u64..3, 0u64..20), 0..8).prop_map(|entries| {
            entries.into_iter().map(|(n, b, h)| (Actor { node: NodeTag(n), actor_epoch: Hlc(b) }, Hlc(h))).collect()
        })
    }

    proptest! {
        #[test]
        fn join_is_the_maximum_for_each_actor(a in contexts(), b in contexts()) {
            let mut naive: BTreeMap<Actor, Hlc> = a.entries().iter().copied().collect();
            for (actor, hlc) in b.entries() {
                let entry = naive.entry(*actor).or_default();
                *entry = (*entry).max(*hlc);
            }
            let mut joined = a.clone();
            joined.join(&b);
            prop_assert_eq!(joined.entries().to_vec(), naive.into_iter().collect::<Vec<_>>());
            prop_assert!(joined.descends(&a) && joined.descends(&b));
            prop_assert_eq!(a.descends(&b), joined == a);
        }
    }
}
