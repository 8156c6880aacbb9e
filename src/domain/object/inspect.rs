//! Basic queries on an object and its siblings: which siblings are live, which one a reader sees, and the highest
//! timestamp.

use super::disposal::DisposalBounds;
use super::field_expiry::{FieldExpiry, NearestDeadlines};
use super::request::is_creating;
use super::tracked::{TRACKED, increment_dots};
use super::value::Value;
use super::{Object, Sibling};
use crate::domain::causality::context::is_request;
use crate::domain::causality::{Dot, Hlc, NodeTag};
use bytes::Bytes;

impl<V: Value> Sibling<V> {
    /// Creates a sibling without increments, whose expiry register has the timestamp of its dot.
    pub fn new(dot: Dot, writer: NodeTag, value: Option<V>, expiry: Option<u64>) -> Sibling<V> {
        Sibling {
            dot,
            writer,
            value,
            name: None,
            expiry: (dot.hlc, expiry),
            field_expiry: FieldExpiry::default(),
            increments: Vec::new(),
            counter: false,
        }
    }

    pub(super) fn highest(&self) -> Hlc {
        let counted = self.increments.iter().map(|(_, hlc, _)| *hlc).max().unwrap_or_default();
        self.dot.hlc.max(self.expiry.0).max(self.field_expiry.set).max(counted)
    }
}

impl<V: Value> Object<V> {
    /// Whether the object has neither siblings nor context entries.
    pub fn is_empty(&self) -> bool {
        self.siblings.is_empty() && self.context.is_empty()
    }

    pub fn sibling(&self, dot: &Dot) -> Option<&Sibling<V>> {
        self.siblings.binary_search_by_key(dot, |sibling| sibling.dot).ok().map(|at| &self.siblings[at])
    }

    /// The siblings a reader at `now_ms` sees, sorted by dot.
    pub fn live(&self, now_ms: u64) -> impl Iterator<Item = &Sibling<V>> + Clone {
        let deadlines = self.deadlines();
        self.siblings.iter().filter(move |sibling| deadlines.is_live(sibling, now_ms))
    }

    /// The live sibling with the greatest (HLC, actor), which is the same on every node. It determines the key's type
    /// and, for a string, the value that `GET` returns.
    pub fn shown(&self, now_ms: u64) -> Option<&Sibling<V>> {
        let deadlines = self.deadlines();
        self.siblings.iter().rfind(|sibling| deadlines.is_live(sibling, now_ms))
    }

    /// The highest HLC in the object. A new timestamp must be above it.
    pub fn highest(&self) -> Hlc {
        self.siblings.iter().map(Sibling::highest).fold(self.context.highest().max(self.lifetime.0), Hlc::max)
    }

    /// The node that issued the object's highest timestamp, as far as the object records it.
    pub fn latest_writer(&self) -> Option<NodeTag> {
        let seen = self
            .context
            .entries()
            .iter()
            .filter(|(actor, _)| !is_request(actor))
            .map(|(actor, hlc)| (*hlc, actor.node));
        let written = self.siblings.iter().map(|sibling| (sibling.dot.hlc.max(sibling.expiry.0), sibling.writer));
        let counted = self.siblings.iter().flat_map(|sibling| increment_dots(&sibling.increments));
        let counted = counted.map(|dot| (dot.hlc, dot.actor.node));
        // Each dot is also in the context, but possibly under a request id. Siblings come last so that they win ties.
        seen.chain(counted)
            .chain(written)
            .filter(|(_, node)| *node != TRACKED)
            .max_by_key(|(hlc, _)| *hlc)
            .map(|(_, writer)| writer)
    }

    /// Whether any sibling has a value. `DBSIZE` counts such keys unless they have expired.
    pub fn has_value(&self) -> bool {
        self.siblings.iter().any(|sibling| sibling.value.is_some())
    }

    /// Whether a string that was created only because the key was absent has met a concurrent write since `before`.
    ///
    /// A tombstone up to `collected` does not count, because the creator may have seen and then garbage-collected it.
    pub fn has_new_collision(&self, before: &Object<V>, now_ms: u64, collected: Hlc) -> bool {
        let is_write = |sibling: &&Sibling<V>| {
            (sibling.value.is_some() || sibling.dot.hlc > collected)
                && sibling.name.is_none()
                && sibling.removed_at().is_none()
                && sibling.expiry.1.is_none_or(|at| at > now_ms)
        };
        let writes = || self.siblings.iter().filter(is_write);
        writes().nth(1).is_some()
            && writes().any(|sibling| is_creating(sibling.dot.actor) && sibling.value.is_some())
            && writes().any(|sibling| before.sibling(&sibling.dot).is_none())
    }

    /// Whether the object's last write removed something, or set an expiry.
    pub fn has_just_freed_space(&self) -> bool {
        let removing = self.siblings.iter().filter_map(|sibling| match sibling.expiry {
            _ if sibling.value.is_none() => Some(sibling.dot.hlc),
            (set, _) if sibling.field_expiry.set > set.max(sibling.dot.hlc) => Some(sibling.field_expiry.set),
            (set, at) => (at.is_some() && set > sibling.dot.hlc).then_some(set),
        });
        removing.max().is_some_and(|timestamp| timestamp == self.newest())
    }

    /// The earliest deadline of any hash field, whether or not it has passed.
    pub fn first_field_deadline(&self) -> Option<u64> {
        self.siblings.iter().filter_map(|sibling| sibling.field_expiry.deadline()).min()
    }

    /// The field deadlines on either side of `now_ms`.
    pub fn nearest_deadlines(&self, now_ms: u64) -> NearestDeadlines {
        let mut nearest = NearestDeadlines::default();
        for sibling in &self.siblings {
            sibling.name.iter().for_each(|name| nearest.add(&name.name, sibling.field_expiry, now_ms));
        }
        nearest
    }

    /// The names of up to `count` fields that have a disposable sibling.
    pub fn expired_names(&self, bounds: DisposalBounds, count: usize) -> Vec<Bytes> {
        let expired = self.siblings.iter().filter(|sibling| bounds.cover_field(sibling));
        expired.filter_map(|field| Some(Bytes::copy_from_slice(&field.name.as_ref()?.name))).take(count).collect()
    }

    /// Whether the key's expiry applies to any value. The deadlines of hash fields do not count.
    pub fn has_expiry(&self) -> bool {
        let deadlines = self.deadlines();
        self.siblings.iter().any(|sibling| sibling.value.is_some() && deadlines.register(sibling).1.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::key::StorageKey;
    use crate::domain::object::request::{actor_of, transaction_epoch};
    use crate::domain::object::test_support::{concurrent, sibling};

    #[test]
    fn a_tombstone_that_the_creator_may_have_collected_is_no_collision() {
        let epoch = transaction_epoch(&StorageKey::any(0, b"lock"), Some("eu"));
        let dot = Dot { hlc: Hlc(20), actor: actor_of(NodeTag(2), epoch) };
        let (tombstone, created) = (sibling(1, 10, None, None), Sibling { dot, ..sibling(2, 20, Some("v"), None) });
        let (before, after) = (concurrent([tombstone.clone()]), concurrent([tombstone, created]));
        assert_eq!([9, 10].map(|collected| after.has_new_collision(&before, 0, Hlc(collected))), [true, false]);
    }
}
