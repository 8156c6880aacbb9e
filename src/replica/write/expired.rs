//! Makes a client's deletion remove an expired value that is still stored.
//!
//! The client gets the reply for a missing key. Another region, the other side of a network partition, or a node with a
//! slower clock may have extended the value, however, and only a tombstone outweighs that. A single node writes none,
//! so that, as in Redis, the command does not abort a `WATCH`.

use crate::domain::collection::{Change, Kind, Request, Write};
use crate::domain::object::indexed::Indexed;
use crate::domain::object::value::Held;
use crate::domain::object::{Name, Object};
use crate::dynamo::message::operation::Work;
use crate::replica::Replica;
use std::collections::BTreeSet;

impl Replica {
    /// Sets the function that says whether the cluster has other nodes. A second call changes nothing.
    pub fn set_has_peers(&self, has_peers: Box<dyn Fn() -> bool + Send + Sync>) {
        let _ = self.has_peers.set(has_peers);
    }

    fn has_peers(&self) -> bool {
        self.has_peers.get().is_some_and(|has_peers| has_peers())
    }

    /// Whether a key has expired here, but another node could still bring it back.
    pub(super) fn may_be_revived(&self, object: &Object<Held>, now_ms: u64) -> bool {
        self.has_peers() && object.has_value() && object.shown(now_ms).is_none()
    }

    /// The writes that remove the expired members that a request deletes. An expired key is removed as a whole.
    #[inline]
    pub(super) fn expired_removals(&self, object: &Object<Held>, request: &Request, now_ms: u64) -> Vec<Write> {
        if request.is_deletion() && self.has_peers() { removals(object, request, now_ms) } else { Vec::new() }
    }

    /// Like [`Replica::expired_removals`], for a paged collection that has live members.
    #[inline]
    pub(super) fn expired_removals_indexed(&self, indexed: &Indexed, request: &Request, now_ms: u64) -> Vec<Write> {
        if !request.is_deletion() || indexed.first_field_deadline().is_none_or(|at_ms| at_ms > now_ms) {
            return Vec::new();
        }
        let part = names(request).and_then(|names| indexed.part_with(names));
        part.map_or_else(Vec::new, |part| self.expired_removals(&part, request, now_ms))
    }
}

fn names(request: &Request) -> Option<BTreeSet<&[u8]>> {
    Some(request.names()?.map(|name| &name[..]).collect())
}

fn removals(object: &Object<Held>, request: &Request, now_ms: u64) -> Vec<Write> {
    let deadlines = object.deadlines();
    let expired = object.siblings.iter().filter(|sibling| !deadlines.is_live(sibling, now_ms));
    let mut expired: Vec<&Name> = expired.filter_map(|sibling| sibling.name.as_ref()).collect();
    if !expired.is_empty()
        && let Some(names) = names(request)
    {
        expired.retain(|member| names.contains(&member.name[..]));
    }
    if expired.is_empty() {
        return Vec::new();
    }
    match object.shown(now_ms) {
        None => Work::tombstone(),
        Some(shown) if shown.kind() == Some(Kind::Hash) => {
            let changes = expired.into_iter().map(|field| Change::RemoveExpired(field.name.clone()));
            vec![Write::Change(Kind::Hash, changes.collect())]
        }
        Some(_) => Vec::new(),
    }
}
