//! The catalog of paged collections. It lets a node know, from startup, which keys it should not read in full.
//!
//! The catalog is only an optimization. A missing entry costs one full read of the collection, and a stale entry costs
//! one extra lookup.

use super::indexes::{Indexes, QUICK_BYTES_MAX};
use crate::domain::object::indexed::root::Layout;
use crate::storage::engine::{Engine, Keyspace};
use bytes::Bytes;
use std::ops::ControlFlow;

/// In [`Keyspace::Meta`], before the keys of the records.
const PREFIX: &[u8] = b"paged:";

fn is_listed(layout: &Layout) -> bool {
    layout.next_page > 0 && layout.bytes > QUICK_BYTES_MAX
}

/// What is to be written, or removed, when a record with one layout gives way to one with another, or to something else.
pub(in crate::storage::commit) fn change(
    key: &[u8],
    before: Option<&Layout>,
    after: Option<&Layout>,
) -> Option<(Bytes, Option<Bytes>)> {
    let is_to_be = after.is_some_and(is_listed);
    (before.is_some_and(is_listed) != is_to_be).then(|| ([PREFIX, key].concat().into(), is_to_be.then(Bytes::new)))
}

/// Has its keys remembered, as far as there is room.
pub(in crate::storage::commit) fn read(engine: &dyn Engine, indexes: &Indexes) {
    let mut note = |name: &[u8], _: &[u8]| match name.strip_prefix(PREFIX) {
        Some(key) if indexes.note_large(key) => ControlFlow::Continue(()),
        _ => ControlFlow::Break(()),
    };
    if let Err(error) = engine.scan(Keyspace::Meta, PREFIX, None, &mut note) {
        tracing::warn!(%error, "could not read the catalog of large collections; the first command on each will be \
            slow; check this node's disk");
    }
}
