//! Converts the undelivered pops that releases up to 0.6 have logged into pops of this node's own clients, whose
//! elements it puts back.

use crate::domain::causality::NodeTag;
use crate::dynamo::message::pops::{OWN_POPS_PREFIX, Pop, PopId};
use crate::dynamo::message::transaction::encode;
use crate::storage::engine::{Engine, Keyspace, Write};
use crate::storage::error::StorageError;
use std::ops::ControlFlow;
use xxhash_rust::xxh3::xxh3_64;

/// The bounds of the old names in [`Keyspace::Meta`]. The current ones lie between them too.
const NAMES: (&[u8], &[u8]) = (b"delivery/", b"delivery0");

/// Renames the records in one commit. Their values, the elements, stay as they are.
pub(in crate::storage) fn convert(engine: &dyn Engine, me: NodeTag) -> Result<(), StorageError> {
    let mut writes = Vec::new();
    engine.scan(Keyspace::Meta, NAMES.0, Some(NAMES.1), &mut |name, elements| {
        if !name.starts_with(OWN_POPS_PREFIX) {
            let pop = Pop { id: PopId { origin: me, process: xxh3_64(name), number: 0 }, group: None };
            writes.push(Write::put(Keyspace::Meta, [OWN_POPS_PREFIX, &encode(&pop)].concat(), elements));
            writes.push(Write::remove(Keyspace::Meta, name));
        }
        ControlFlow::Continue(())
    })?;
    if writes.is_empty() { Ok(()) } else { engine.commit(&writes, true) }
}
