//! Test helpers: common values, and a home node of one key that can read other replicas and write members.

use super::edit::{Edited, Editor, NotEdited};
use super::gc::GcBounds;
use super::value::Value;
use super::{Object, Sibling};
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::collection::{Change, Held, Kind, Member, Write};
use crate::domain::key::StorageKey;
use crate::domain::policy::Conflict;
use bytes::Bytes;

pub(crate) fn key() -> StorageKey {
    StorageKey::new(0, b"key").unwrap()
}

pub(crate) fn actor(node: u64) -> Actor {
    Actor { node: NodeTag(node), actor_epoch: Hlc(1) }
}

pub(crate) fn dot(node: u64, hlc: u64) -> Dot {
    Dot { hlc: Hlc(hlc), actor: actor(node) }
}

/// A string, or a tombstone if `value` is `None`.
pub(crate) fn sibling(node: u64, hlc: u64, value: Option<&'static str>, expiry: Option<u64>) -> Sibling {
    Sibling::new(dot(node, hlc), NodeTag(node), value.map(Bytes::from), expiry)
}

/// A string whose bytes do not matter.
pub(crate) fn value(node: u64, hlc: u64) -> Sibling {
    sibling(node, hlc, Some("v"), None)
}

/// An object whose siblings were written without seeing each other. They must be in the order of their timestamps.
pub(crate) fn concurrent<V: Value>(siblings: impl IntoIterator<Item = Sibling<V>>) -> Object<V> {
    let mut object = Object::default();
    siblings.into_iter().for_each(|sibling| object.put(&Context::new(), sibling, Conflict::Siblings));
    object
}

/// The bounds of a cluster without clock skew, in which every actor is a node.
pub(crate) fn bounds(gc_watermark: Hlc) -> GcBounds<'static> {
    GcBounds { gc_watermark, drift_ms_max: 0, is_member: &|_| true, ids_from: Hlc(0), settled: Hlc(0) }
}

/// The editor of an actor's own node, which doubts no sibling and tracks no increment.
pub(crate) fn editor_of<V: 'static>(
    actor: Actor,
    now_ms: u64,
    timestamp: &mut dyn FnMut(Hlc) -> Option<Hlc>,
) -> Editor<'_, V> {
    Editor { actor, writer: actor.node, now_ms, timestamp, doubtful: &|_| false, tracks: false, revises: false }
}

/// A simulated home node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Home {
    pub(crate) object: Object,
    node: u64,
    actor_epoch: Hlc,
    /// The latest timestamp that it issued or observed.
    pub(crate) last: Hlc,
}

/// HSET of one field.
pub(crate) fn put(name: &str, value: &str) -> Write {
    let [name, value] = [name, value].map(|text| Bytes::copy_from_slice(text.as_bytes()));
    Write::Change(Kind::Hash, vec![Change::Put(Member { name, value })])
}

/// HDEL of one field.
pub(crate) fn remove(name: &str) -> Write {
    Write::Change(Kind::Hash, vec![Change::Remove(Bytes::copy_from_slice(name.as_bytes()))])
}

impl Home {
    pub(crate) fn new(node: u64) -> Home {
        Home { object: Object::default(), node, actor_epoch: Hlc(node), last: Hlc(0) }
    }

    /// A node that writes under the actor of cluster transactions.
    pub(crate) fn executor(node: u64) -> Home {
        Home { actor_epoch: Hlc(u64::MAX), ..Home::new(node) }
    }

    /// Switches to a new actor, because a restart may have lost earlier writes.
    pub(crate) fn restart(&mut self, last: Hlc) {
        self.last = Hlc(last.0 + 1);
        self.actor_epoch = self.last;
    }

    pub(crate) fn edit(&mut self, read: &[&Object], write: &Write, now_ms: u64) -> Edited {
        self.try_edit(read, write, None, now_ms).unwrap()
    }

    pub(crate) fn try_edit(
        &mut self,
        read: &[&Object],
        write: &Write,
        expiry: Option<u64>,
        now_ms: u64,
    ) -> Result<Edited, NotEdited> {
        let mut object =
            read.iter().fold(self.object.clone(), |whole, read| whole.merge((*read).clone(), Conflict::Siblings));
        let last = &mut self.last;
        let mut timestamp = |above: Hlc| {
            *last = Hlc(above.max(*last).0 + 1).max(Hlc::from_ms(now_ms));
            Some(*last)
        };
        let writer = NodeTag(self.node);
        let actor = super::request::actor_of(writer, self.actor_epoch);
        let editor = &mut Editor {
            actor,
            writer,
            now_ms,
            timestamp: &mut timestamp,
            doubtful: &|_| false,
            tracks: false,
            revises: false,
        };
        let edited = object.edit(write, expiry, editor)?;
        self.object = object;
        Ok(edited)
    }

    /// EXPIRE, or PERSIST.
    pub(crate) fn expire(&mut self, at: Option<u64>, now_ms: u64) {
        self.last = Hlc(self.object.highest().max(self.last).0 + 1).max(Hlc::from_ms(now_ms));
        self.object.expire(now_ms, self.last, at);
    }

    /// Merges a copy from another replica.
    pub(crate) fn take(&mut self, copy: &Object, now_ms: u64) {
        self.object = self.object.clone().merge(copy.clone(), Conflict::Siblings);
        self.object.end_expired(now_ms);
    }

    /// The fields that a reader sees.
    pub(crate) fn fields(&self, now_ms: u64) -> Vec<String> {
        match self.object.held(now_ms) {
            Held::Collection(collection) => {
                let text = |member: Member| String::from_utf8(member.name.to_vec()).unwrap();
                collection.members.into_iter().map(text).collect()
            }
            Held::Nothing => Vec::new(),
            held => panic!("{held:?}"),
        }
    }
}
