//! The catalog of paged collections. It lets a node know, from startup, which keys it should not read in full.
//!
//! The catalog is only an optimization. A missing entry costs one full read of the collection, and a stale entry costs
//! one extra lookup.

use super::indexes::{Indexes, QUICK_BYTES_MAX};
use crate::domain::object::indexed::root::Layout;
use crate::storage::engine::{Engine, Keyspace};
use bytes::Bytes;
use std::ops::ControlFlow;

/// The prefix of catalog keys in [`Keyspace::Meta`]. The record's key follows it.
const PREFIX: &[u8] = b"paged:";

fn is_listed(layout: &Layout) -> bool {
    layout.next_page > 0 && layout.bytes > QUICK_BYTES_MAX
}

/// Returns the catalog entry to write or remove when a record's layout changes from `before` to `after`.
pub(in crate::storage::commit) fn change(
    key: &[u8],
    before: Option<&Layout>,
    after: Option<&Layout>,
) -> Option<(Bytes, Option<Bytes>)> {
    let will_be_listed = after.is_some_and(is_listed);
    (before.is_some_and(is_listed) != will_be_listed)
        .then(|| ([PREFIX, key].concat().into(), will_be_listed.then(Bytes::new)))
}

/// Loads the catalog's keys into the index cache, as far as its budget allows.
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
