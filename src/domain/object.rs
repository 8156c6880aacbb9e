//! The object: the siblings and the causal context that a replica holds for one key (Dynamo paper §4.4).
//!
//! When two clients write a key concurrently, merging the replicas keeps both values as *siblings*, until a client that
//! has read both overwrites them. The object's *context* records every write that it has seen, including overwritten
//! ones, so an old copy can never bring an overwritten value back.
//!
//! # Contract
//! - [`merge`](Object::merge) is idempotent, commutative and associative. It drops a value only if a write that had
//!   seen that value overwrote it.
//! - [`put`](Object::put) is not a merge: it drops what the writer had seen and keeps everything else.
//! - Objects are sent and stored whole ([`encode`]), so replication is state-based. Large collections are the exception
//!   and use deltas.
//!
//! # Invariants
//! - The context covers every sibling's dot. Siblings are sorted by dot, and no dot appears twice.
//! - Every new timestamp in an object (of a dot, an expiry register or an increment) is above every HLC in the object
//!   that it was derived from.
//!
//! # Collections
//! The members of a collection are named siblings ([`members`]). [`lifetime`] defines how the key's expiry applies to
//! them, and [`edit`] how commands change them. A large collection is changed through an [index](indexed), and each
//! change is stored as a [`delta`].
//!
//! # Non-goals
//! An object has no clock and no node identity; the caller supplies the dots. It never drops data merely because time
//! passes: the reader decides what has expired.

mod inspect;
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
use crate::domain::collection::Kind;
use crate::util::simulated::is_simulated;
use bytes::Bytes;

/// The record size from which a collection is stored in pages and changed by [deltas](delta). The simulation uses a small
/// value, so that a few members reach it.
#[inline]
pub fn paged_bytes_min() -> usize {
    if is_simulated() { 200 } else { 8 << 10 }
}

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

/// When an expiry was set (zero: never), and the absolute Unix milliseconds, or none.
pub type Register = (Hlc, Option<u64>);

/// Which member a sibling is.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Name {
    /// What it belongs to.
    pub kind: Kind,
    /// Field, member or position.
    pub name: Bytes,
}
