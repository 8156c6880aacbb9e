//! The object: the siblings and the causal context that a replica holds of one key (§4.4).
//!
//! Picture: two people write on the same page of two copies of a notebook. When the copies meet, nobody tears out a
//! line: both stand side by side, as *siblings*, until someone who has read both writes what shall hold. The notebook
//! also remembers what it has already seen and settled, in its *context*, so that an old copy can never bring a settled
//! line back.
//!
//! # Contract
//! - [`merge`](Object::merge) is idempotent, commutative and associative; it loses nothing that was not overwritten by a
//!   write that had seen it.
//! - [`put`](Object::put) is not a merge: it drops what the writer had seen and keeps everything else.
//! - Objects travel and lie whole ([`encode`]): replicate states, not deltas. Long collections are the exception.
//!
//! # Invariants
//! - The context covers every sibling's dot. Siblings are sorted by dot, no dot twice.
//! - Every stamp in an object (dots, expiry registers, increments) is above every HLC in the object it was made from.
//!
//! Members of collections are siblings with names ([`members`]); what the key's expiry means for them stands in [`lifetime`], and
//! how commands change them in [`edit`]; where they are many, by [index](indexed), and each change is written as a [`delta`].
//!
//! # What it refuses to do
//! No clock and no node of its own: dots come from outside. It never drops anything because of time; whoever reads
//! decides what has expired.

pub mod counter;
pub mod delta;
pub mod digest;
pub mod edit;
pub mod encode;
pub mod flush;
pub mod indexed;
pub mod lifetime;
pub mod watch_version;
pub mod members;
mod merge;
mod put;
mod restamp;
pub mod gc;
pub mod packed;
pub mod record;
pub mod request;
pub mod summary;
pub mod value;

#[cfg(test)]
pub(crate) mod model;
#[cfg(test)]
pub(crate) mod trial;

use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use bytes::Bytes;
use lifetime::Register;
use members::Name;
use value::Value;

/// A key's replica: its siblings and what they have seen. The context covers every sibling's dot. What stands for the values is
/// said in [`value`].
#[derive(Clone, Debug, PartialEq)]
pub struct Object<V = Bytes> {
    /// Everything this replica has seen of the key.
    pub context: Context,
    /// The values of which none has seen the others, and the members of a collection, sorted by dot.
    pub siblings: Vec<Sibling<V>>,
    /// When the members of a collection expire; strings have registers of their own.
    pub lifetime: Register,
}

// Anything longer is moved by a call to `memcpy`, and objects are moved often.
const _: () = assert!(size_of::<Object>() <= 128);

impl<V> Default for Object<V> {
    fn default() -> Object<V> {
        Object { context: Context::default(), siblings: Vec::new(), lifetime: Register::default() }
    }
}

/// One value of a key, or the tombstone a delete left.
#[derive(Clone, Debug, PartialEq)]
pub struct Sibling<V = Bytes> {
    /// The write that made it.
    pub dot: Dot,
    /// The node that minted the dot (the actor's node, but for writes with an `ID`).
    pub writer: NodeTag,
    /// The value as it was written, without what was added to it ([`counter`]); `None`: a tombstone.
    pub value: Option<V>,
    /// Which member of a collection it is; `None`: a string, or a tombstone.
    pub name: Option<Name>,
    /// The expiry register. For a member it is not all that counts: see [`lifetime`].
    pub expiry: Register,
    /// Increments: for each actor when it last counted, and its sum. Sorted by actor.
    pub increments: Vec<(Actor, Hlc, i64)>,
    /// Whether this is a counter sibling: base 0, and counter siblings of one object add up.
    pub counter: bool,
}

impl<V: Value> Sibling<V> {
    /// A sibling just written: its expiry register is set by its own dot, nothing was counted.
    pub fn new(dot: Dot, writer: NodeTag, value: Option<V>, expiry: Option<u64>) -> Sibling<V> {
        Sibling { dot, writer, value, name: None, expiry: (dot.hlc, expiry), increments: Vec::new(), counter: false }
    }

    /// The highest HLC in it.
    fn highest(&self) -> Hlc {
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
