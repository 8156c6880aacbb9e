//! Reads a large collection through its [index](crate::domain::object::indexed), touching only the members that the
//! command needs.
//!
//! # Contract
//! - The result equals that of reading the whole collection. If anything has expired or was flushed, these functions
//!   return no result and the caller reads the whole collection instead.
//! - A quorum read does not require the R home nodes to send their copies. Each only reports whether it has seen more
//!   than the requester ([`Replica::compare`]).

mod heavy;

use super::Replica;
use crate::domain::collection::{AccessPattern, CONTESTED_NAMES_MAX, EncodedReply, Evaluator, Kind, Request};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::field_expiry::earlier;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::listing::Listing;
use crate::domain::object::indexed::pieces::whole_bytes_max;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::{Metadata, Value};
use crate::dynamo::draft::votes::may_accept;
use crate::dynamo::message::data::{Refusal, Response};
use std::collections::BTreeSet;

/// A copy that has not changed for this long is rarely stale, because replication takes a small fraction of this time.
const QUIET_MS: u64 = 100;

impl Replica {
    /// Whether a key holds a large collection that may have an index.
    pub fn has_index(&self, key: &StorageKey) -> bool {
        self.store.has_index(key.as_bytes())
    }

    /// Evaluates a read-only command on the local index. Returns `None` if it needs the whole collection or a listing.
    pub fn answer_indexed(&self, key: &StorageKey, request: &Request, now_ms: u64) -> Option<EncodedReply> {
        let evaluator = *self.evaluator.get()?;
        if matches!(request.needs, AccessPattern::All | AccessPattern::Each) {
            return None;
        }
        self.read_indexed(key, now_ms, |indexed| {
            (!indexed.is_listed(request)).then(|| answer(indexed, key, request, evaluator, now_ms))
        })??
    }

    /// Whether this node's copy of a large collection has not changed for [`QUIET_MS`], so that it is probably current.
    pub fn is_quiet(&self, key: &StorageKey, now_ms: u64) -> bool {
        self.read_indexed(key, now_ms, |indexed| indexed.highest().ms() + QUIET_MS <= now_ms) == Some(true)
    }

    /// The time at which a quorum read of a large hash checks for expiry. A field whose deadline has passed during the
    /// read still counts as live, because the other replicas may have renewed it after they responded.
    pub fn time_of_indexed_read(&self, key: &StorageKey, started_ms: u64) -> u64 {
        let now_ms = self.clock.now_ms();
        let before_deadline =
            |indexed: &Indexed| Some((indexed.nearest_deadlines(started_ms).next? - 1).max(indexed.highest().ms()));
        let at_ms = if started_ms < now_ms { self.read_indexed(key, now_ms, before_deadline).flatten() } else { None };
        at_ms.map_or(now_ms, |at_ms| at_ms.min(now_ms))
    }

    /// Returns a listing that streams the reply to a read-only command. Returns `None` if the reply is short, or if it
    /// needs the whole collection.
    pub fn list_indexed(&self, key: &StorageKey, request: &Request, now_ms: u64) -> Option<Listing> {
        self.read_indexed(key, now_ms, |indexed| indexed.listing(request, now_ms).filter(|_| !indexed.has_shrunk()))?
    }

    /// Whether [`Replica::list_indexed`] would return a listing.
    pub fn is_listed(&self, key: &StorageKey, request: &Request, now_ms: u64) -> bool {
        matches!(request.needs, AccessPattern::Ranks { .. } | AccessPattern::Span { .. })
            && self.read_indexed(key, now_ms, |indexed| indexed.is_listed(request)).unwrap_or_default()
    }

    /// Returns the summary of a large collection, or `None` if it has no index.
    pub fn summary_indexed(&self, key: &StorageKey, now_ms: u64) -> Option<Summary> {
        self.read_indexed(key, now_ms, |indexed| indexed.summary(key))
    }

    /// Returns metadata in which one member represents the whole of a large collection, or `None` if it has no index.
    pub fn probe_indexed(&self, key: &StorageKey) -> Option<Metadata> {
        self.read_indexed(key, self.clock.now_ms(), |indexed| indexed.part(&[]))?.map(Object::into_metadata)
    }

    /// Like [`Replica::probe_indexed`], but includes the member's value.
    pub fn sample_indexed(&self, key: &StorageKey) -> Option<Object> {
        self.read_indexed(key, self.clock.now_ms(), one_for_all)?
    }

    /// Returns a snapshot of a large collection that later writes do not affect, or `None` if it has no index.
    pub fn snapshot_indexed(&self, key: &StorageKey) -> Option<Indexed> {
        self.read_indexed(key, self.clock.now_ms(), Indexed::snapshot)
    }

    /// Checks whether the requester's copy, summarized by `known`, includes this node's copy. If it does not, the
    /// requester must also read this node's copy before it completes its read or write. If the check `is_mutual`, this
    /// node also has to have every write of the requester that it cannot have collected.
    pub fn compare(&self, key: &StorageKey, known: &Summary, is_mutual: bool) -> Response {
        let is_behind = |own: &Summary| !may_accept(known, own, self.collectable_up_to());
        match self.summary_as_home(key) {
            Ok(own) if !known.includes(&own) => Response::Refused(Refusal::Ahead),
            Ok(own) if is_mutual && is_behind(&own) => Response::Refused(Refusal::Lacks),
            Ok(_) => Response::Same,
            Err(refusal) => Response::Refused(refusal),
        }
    }

    /// The summary of any key, unless this node's copy is incomplete or damaged.
    pub fn summary_as_home(&self, key: &StorageKey) -> Result<Summary, Refusal> {
        // Unlike a read, this also uses the index of a collection that has expired.
        let by_index =
            || self.store.read_indexed(key.as_bytes(), |own| self.is_current(key, own, 0).then(|| own.summary(key)));
        match (!self.is_incomplete(key) && self.has_index(key)).then(|| by_index().ok()??).flatten() {
            Some(own) => Ok(own),
            None => self.peek_as_home(key).map(|copy| Summary::of(&copy.into_metadata(), key)),
        }
    }

    /// When a key or the first of its fields expires or has expired, in Unix milliseconds. Returns `None` if this node's copy
    /// is incomplete or damaged, or if all its members would have to be read.
    pub fn first_deadline(&self, key: &StorageKey) -> Option<Option<u64>> {
        if self.has_index(key) {
            return self.read_indexed(key, 0, |index| earlier(index.expiry(), index.first_field_deadline()));
        }
        self.read_packed(key, |_, held| held.first_deadline()).map(|(_, deadline)| deadline).or_else(|| {
            let copy = self.peek_as_home(key).ok()?.into_metadata();
            let (deadlines, values) =
                (copy.deadlines(), copy.siblings.iter().filter(|sibling| sibling.value.is_some()));
            Some(values.filter_map(|sibling| deadlines.of(sibling)).min())
        })
    }

    /// Reads the index of a large collection, unless it is incomplete, has expired or was flushed.
    pub fn read_indexed<T>(&self, key: &StorageKey, now_ms: u64, read: impl FnOnce(&Indexed) -> T) -> Option<T> {
        if self.is_incomplete(key) || !self.has_index(key) {
            return None;
        }
        let read = |indexed: &Indexed| self.is_current(key, indexed, now_ms).then(|| read(indexed));
        self.store.read_indexed(key.as_bytes(), read).ok().flatten().flatten()
    }

    /// Whether the collection holds nothing that has expired or was flushed.
    pub(super) fn is_current(&self, key: &StorageKey, indexed: &Indexed, now_ms: u64) -> bool {
        !indexed.is_over(now_ms) && self.flushes.spares(key.database(), indexed.lowest())
    }
}

/// Evaluates a read on an index. Returns `None` if the read needs the whole collection.
pub(super) fn answer(
    indexed: &Indexed,
    key: &StorageKey,
    request: &Request,
    evaluator: Evaluator,
    now_ms: u64,
) -> Option<EncodedReply> {
    match request.needs {
        AccessPattern::Version => Some(Ok(indexed.watch_version(key, now_ms).encoded())),
        AccessPattern::AllIfSmall => (indexed.bytes() > whole_bytes_max()).then(|| Ok(Default::default())),
        AccessPattern::Page { from: 0, .. } if indexed.has_shrunk() => None,
        AccessPattern::Siblings => {
            let mut reply = Vec::new();
            let names = match request.arguments.get(2) {
                Some(name) => BTreeSet::from([&name[..]]),
                None => indexed.contested_names().take(CONTESTED_NAMES_MAX).collect(),
            };
            indexed.part_with(names)?.encode(&mut reply);
            Some(Ok(reply.into()))
        }
        _ => {
            let reply = (indexed.kind() == Kind::List).then(|| (evaluator.reply_in_place)(request, indexed)).flatten();
            reply.map(Ok).or_else(|| Some(indexed.evaluate(request, evaluator, now_ms)?.reply))
        }
    }
}

fn one_for_all(indexed: &Indexed) -> Option<Object> {
    indexed.part(&[])?.with(|value| value.shared().ok_or(())).ok()
}
