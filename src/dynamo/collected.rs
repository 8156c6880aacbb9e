//! Decides which of a node's causally stable siblings the other home nodes have garbage-collected.
//!
//! Every complete home node has seen a stable sibling. If none of them still holds it, it was superseded, and the record
//! of that may be gone. Finding the *key* on another node is not enough to keep the sibling, because a value whose context
//! has been pruned no longer records what it overwrote.
//!
//! An incoming copy follows the same rule: the node first merges the copies of all home nodes, and then
//! [ignores](crate::domain::object::Object::drop_forgotten) the stable siblings that it has still not seen.

use crate::domain::causality::{Context, Dot};
use crate::domain::key::StorageKey;
use std::collections::{BTreeMap, BTreeSet};

/// What the complete home nodes have said about a batch of keys.
#[derive(Default)]
pub struct Witnesses(BTreeMap<StorageKey, Evidence>);

#[derive(Default)]
struct Evidence {
    keeps_all: bool,
    held: BTreeSet<Dot>,
    merged: Context,
}

impl Witnesses {
    /// Records that a node has an identical copy, or a damaged one whose siblings are unknown.
    pub fn keep_all(&mut self, key: &StorageKey) {
        self.of(key).keeps_all = true;
    }

    /// Records the siblings of a node's copy.
    pub fn hold(&mut self, key: &StorageKey, siblings: impl Iterator<Item = Dot>) {
        self.of(key).held.extend(siblings);
    }

    /// Records the context of a copy that has been merged. That merge has removed every covered sibling that it lacks.
    pub fn have_merged(&mut self, key: &StorageKey, context: &Context) {
        self.of(key).merged.join(context);
    }

    fn of(&mut self, key: &StorageKey) -> &mut Evidence {
        self.0.entry(key.clone()).or_default()
    }

    /// Whether a stable sibling has been collected. Nothing is known about a key that no node has described.
    pub fn is_collected(&self, key: &StorageKey, dot: &Dot) -> bool {
        self.0.get(key).is_some_and(|known| !known.keeps_all && !known.held.contains(dot) && !known.merged.covers(dot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, Hlc, NodeTag};

    #[test]
    fn a_sibling_is_collected_only_if_every_witness_lacks_it() {
        let dot = |node: u64| Dot { hlc: Hlc(7), actor: Actor { node: NodeTag(node), actor_epoch: Hlc(1) } };
        let (key, mut witnesses) = (StorageKey::new(0, b"key").unwrap(), Witnesses::default());
        let collected = |witnesses: &Witnesses| [1, 2, 3].map(|node| witnesses.is_collected(&key, &dot(node)));
        assert_eq!(collected(&witnesses), [false; 3], "no node has been asked");
        witnesses.hold(&key, [dot(1)].into_iter());
        witnesses.hold(&key, std::iter::empty());
        assert_eq!(collected(&witnesses), [false, true, true]);
        witnesses.have_merged(&key, &[(dot(2).actor, Hlc(9))].into_iter().collect());
        assert_eq!(collected(&witnesses), [false, false, true]);
        witnesses.keep_all(&key);
        assert_eq!(collected(&witnesses), [false; 3]);
    }
}
