//! Basic queries on an object and its siblings: which siblings are live, which one a reader sees, and the highest
//! timestamp.

use super::value::Value;
use super::{Object, Sibling};
use crate::domain::causality::{Dot, Hlc, NodeTag};

impl<V: Value> Sibling<V> {
    /// A sibling just written: its expiry register is set by its own dot, nothing was counted.
    pub fn new(dot: Dot, writer: NodeTag, value: Option<V>, expiry: Option<u64>) -> Sibling<V> {
        Sibling { dot, writer, value, name: None, expiry: (dot.hlc, expiry), increments: Vec::new(), counter: false }
    }

    /// The highest HLC in it.
    pub(super) fn highest(&self) -> Hlc {
        let counted = self.increments.iter().map(|(_, hlc, _)| *hlc).max().unwrap_or_default();
        self.dot.hlc.max(self.expiry.0).max(counted)
    }
}

impl<V: Value> Object<V> {
    /// Whether nothing was ever seen of the key.
    pub fn is_empty(&self) -> bool {
        self.siblings.is_empty() && self.context.is_empty()
    }

    /// The sibling with this dot.
    pub fn sibling(&self, dot: &Dot) -> Option<&Sibling<V>> {
        self.siblings.binary_search_by_key(dot, |sibling| sibling.dot).ok().map(|at| &self.siblings[at])
    }

    /// The siblings a reader at `now_ms` sees, sorted by dot.
    pub fn live(&self, now_ms: u64) -> impl Iterator<Item = &Sibling<V>> {
        let deadlines = self.deadlines();
        self.siblings.iter().filter(move |sibling| deadlines.is_live(sibling, now_ms))
    }

    /// The sibling that says what the key holds, for a string the one GET shows: the live one with the greatest (HLC, actor), the
    /// same on every node.
    pub fn shown(&self, now_ms: u64) -> Option<&Sibling<V>> {
        self.live(now_ms).last()
    }

    /// The highest HLC in the object: a new stamp must be above it.
    pub fn highest(&self) -> Hlc {
        self.siblings.iter().map(Sibling::highest).fold(self.context.highest().max(self.lifetime.0), Hlc::max)
    }

    /// The node that gave the highest stamp in the object, as far as the object names it.
    pub fn latest_writer(&self) -> Option<NodeTag> {
        let seen = self.context.entries().iter().map(|(actor, hlc)| (*hlc, actor.node));
        let written = self.siblings.iter().map(|sibling| (sibling.dot.hlc.max(sibling.expiry.0), sibling.writer));
        let counted = self.siblings.iter().flat_map(|sibling| &sibling.increments);
        let counted = counted.map(|(actor, hlc, _)| (*hlc, actor.node));
        // A dot is in the context, too, there perhaps under a request's name: the sibling's word counts.
        seen.chain(counted).chain(written).max_by_key(|(hlc, _)| *hlc).map(|(_, writer)| writer)
    }

    /// Whether any sibling has a value: what DBSIZE counts, expired ones apart.
    pub fn has_value(&self) -> bool {
        self.siblings.iter().any(|sibling| sibling.value.is_some())
    }

    /// Whether its last write removed something, or set an expiry.
    pub fn has_just_freed_space(&self) -> bool {
        let removing = self.siblings.iter().filter_map(|sibling| match sibling.expiry {
            _ if sibling.value.is_none() => Some(sibling.dot.hlc),
            (set, at) => (at.is_some() && set > sibling.dot.hlc).then_some(set),
        });
        removing.max().is_some_and(|timestamp| timestamp == self.newest())
    }

    /// Whether any value will expire.
    pub fn has_expiry(&self) -> bool {
        let deadlines = self.deadlines();
        self.siblings.iter().any(|sibling| sibling.value.is_some() && deadlines.of(sibling).is_some())
    }
}
