//! Removes expired values that are still stored, on behalf of the commands that find them. Every command does so where one
//! majority orders the writes, and a deletion does so everywhere.
//!
//! The client gets the reply for a missing key. Another region, the other side of a network partition, or a node with a
//! slower clock may have extended the value, however, and only a tombstone outweighs that. A single node writes none,
//! so that, as in Redis, the command does not abort a `WATCH`.

use crate::domain::causality::Hlc;
use crate::domain::collection::{Change, Kind, Request, Write};
use crate::domain::key::StorageKey;
use crate::domain::object::disposal::DisposalBounds;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::{Record, is_whole, packed_unchecked};
use crate::domain::object::value::{Held, Value};
use crate::domain::object::{Name, Object};
use crate::dynamo::message::operation::Work;
use crate::replica::Replica;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The most expired fields of a large hash that one command removes.
const REMOVED_FIELDS_MAX: usize = 4096;

impl Replica {
    /// The write that removes what has expired in this node's copy of a key, if anything has.
    pub fn removal_of_expired(&self, key: &StorageKey, now_ms: u64) -> Option<Work> {
        self.first_deadline(key)?.filter(|at_ms| *at_ms <= now_ms)?;
        match self.has_index(key) {
            true => self.read_indexed(key, 0, |indexed| removal_from_index(indexed, now_ms))?,
            false => removal_from(&self.peek_as_home(key).ok()?.into_metadata(), now_ms),
        }
    }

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

pub(super) fn removal_from<V: Value>(object: &Object<V>, now_ms: u64) -> Option<Work> {
    if !object.has_expired_value(now_ms) {
        return None;
    }
    if object.shown(now_ms).is_none() {
        return Some(Work::deletion());
    }
    let expired = object.siblings.iter().filter(|field| field.field_expiry.has_passed(now_ms));
    removal_of_fields(expired.filter_map(|field| Some(field.name.as_ref()?.name.clone())).collect())
}

pub(super) fn removal_from_record(record: &Bytes, now_ms: u64) -> Option<Work> {
    let packed = is_whole(record).then(|| packed_unchecked(record)).flatten();
    if packed.is_some_and(|packed| packed.first_deadline().is_none_or(|at_ms| at_ms > now_ms)) {
        return None;
    }
    removal_from(&Record::decode(record).ok()?.object, now_ms)
}

pub(super) fn removal_from_index(indexed: &Indexed, now_ms: u64) -> Option<Work> {
    if indexed.is_over(now_ms) {
        return Some(Work::deletion());
    }
    indexed.first_field_deadline().filter(|at_ms| *at_ms <= now_ms)?;
    removal_of_fields(
        indexed.expired_names(DisposalBounds { until_ms: now_ms, last_contact: Hlc(0) }, REMOVED_FIELDS_MAX),
    )
}

fn removal_of_fields(names: Vec<Bytes>) -> Option<Work> {
    (!names.is_empty()).then(|| {
        let writes = vec![Write::Change(Kind::Hash, names.into_iter().map(Change::RemoveExpired).collect())];
        Work::Write { writes, expiry: None, if_absent: false }
    })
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
