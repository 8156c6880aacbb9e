//! The object: the siblings and the causal context that a replica holds for one key (Dynamo paper §4.4).
//!
//! When two clients write a key concurrently, merging the replicas keeps both values as *siblings*, until a client that
//! has read both overwrites them. The object's *context* records every write that it has seen, including overwritten
//! ones, so an old copy can never bring an overwritten value back.
//!
//! # Contract
//! - [`merge`](Object::merge) is idempotent, commutative and associative. It drops a value only if a write that had
//!   seen that value overwrote it. Of a number, it keeps the [tracked] increments that the write had not seen.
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
pub mod changes;
pub mod counter;
pub mod delta;
pub mod digest;
pub mod disposal;
pub mod edit;
pub mod encode;
pub mod field_expiry;
pub mod flush;
pub mod indexed;
pub mod lifetime;
pub mod watch_version;
pub mod member_patch;
pub mod members;
mod merge;
mod put;
mod ranked;
mod restamp;
pub mod revision;
pub mod gc;
pub mod packed;
pub mod patch;
pub mod record;
pub mod request;
pub mod request_ids;
pub mod sibling_limits;
pub mod sum;
pub mod summary;
pub mod tracked;
mod union;
pub mod value;
pub mod value_patch;

#[cfg(test)]
pub(crate) mod model;
#[cfg(test)]
pub(crate) mod test_support;

use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::collection::Kind;
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use field_expiry::FieldExpiry;
use sum::Sum;

/// The record size from which a collection is stored in pages and changed by [deltas](delta). The simulation uses a small
/// value, so that a few members reach it.
#[inline]
pub fn paged_bytes_min() -> usize {
    if is_simulated() { 200 } else { 8 << 10 }
}

/// One replica of a key: its siblings and their causal context, which covers every sibling's dot. [`value`] describes
/// the representations that `V` can have.
#[derive(Clone, Debug, PartialEq)]
pub struct Object<V = Bytes> {
    /// Everything this replica has seen of the key.
    pub context: Context,
    /// The concurrent values, and the members of a collection, sorted by dot.
    pub siblings: Vec<Sibling<V>>,
    /// When the members of a collection expire; strings have registers of their own.
    pub lifetime: Register,
}

// Objects are moved often, and moving a larger type requires a call to `memcpy`.
const _: () = assert!(size_of::<Object>() <= 128);

impl<V> Default for Object<V> {
    fn default() -> Object<V> {
        Object { context: Context::default(), siblings: Vec::new(), lifetime: Register::default() }
    }
}

/// One value of a key, or the tombstone a delete left.
#[derive(Clone, Debug, PartialEq)]
pub struct Sibling<V = Bytes> {
    /// The write that made the sibling.
    pub dot: Dot,
    /// The node that created the dot. This is the actor's node, except for transactions, and for writes whose `ID` is
    /// [their actor](request_ids).
    pub writer: NodeTag,
    /// The written value, excluding later increments ([`counter`]), or `None` for a tombstone.
    pub value: Option<V>,
    /// The name of a collection member, or `None` for a string or a tombstone.
    pub name: Option<Name>,
    /// The expiry register. For a member, a newer register of the key may override it; see [`lifetime`].
    pub expiry: Register,
    /// A hash field's own expiry.
    pub field_expiry: FieldExpiry,
    /// For each actor, the time of its last increment and the sum of its increments. Sorted by actor. [`tracked`] adds
    /// entries of its own.
    pub increments: Vec<(Actor, Hlc, Sum)>,
    /// Whether this is a counter sibling. These start from 0, and readers see their sum.
    pub counter: bool,
}

/// An expiry register: when it was set (zero if never), and the deadline in Unix milliseconds, if any.
pub type Register = (Hlc, Option<u64>);

/// Identifies a member of a collection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Name {
    pub kind: Kind,
    /// Field, member or position.
    pub name: Bytes,
}
