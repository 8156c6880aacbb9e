//! Stubs for the entries of a collection that are very large, such as the page of a document. The whole entry moves to a
//! [blob file](super::blobs), because a scan or a compaction holds one entry of every run in memory.
//!
//! A stub is a record with a reserved actor epoch and two values: the first bytes of the entry, and the blob. Recovery and
//! garbage collection therefore treat it like the record of a large string.
//!
//! # Contract
//! The engine's callers never see a stub. If the blob is damaged, they get only the entry's first bytes. Those still
//! identify a delta block as part of its chain, and fail its checksum.

use std::ops::ControlFlow;

use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;

use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
use crate::domain::object::indexed::root::has_large_members;
use crate::domain::object::record::{Record, is_whole};
use crate::domain::object::value::{BlobRef, Held};
use crate::domain::object::{Object, Sibling};
use crate::storage::engine::Visit;
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;

/// The minimum size of an entry that gets a stub.
const ENTRY_BYTES_MIN: usize = 1 << 20;

/// How much of the entry its stub keeps.
const PREFIX_BYTES: usize = 16;

/// This is far beyond any clock, and below the epochs of transactions.
const EPOCH: Hlc = Hlc(u64::MAX >> 1);

/// Whether an entry should be replaced by a stub.
pub(super) fn needs_stub(entry: &Bytes) -> bool {
    entry.len() >= ENTRY_BYTES_MIN && has_large_members(entry)
}

/// The stub of an entry that was written to `blob`.
pub(super) fn stub(key: &[u8], entry: &Bytes, blob: BlobRef) -> KeyValue {
    let (mut object, actor) = (Object::default(), Actor { node: NodeTag(0), actor_epoch: EPOCH });
    for (hlc, value) in (1..).zip([Held::Here(entry.slice(..PREFIX_BYTES)), Held::BlobRef(Box::new(blob.into()))]) {
        let dot = Dot { hlc: Hlc(hlc), actor };
        object.context.add(dot);
        object.siblings.push(Sibling::new(dot, actor.node, Some(value), None));
    }
    KeyValue::new(Record { actor_epoch: Some(EPOCH), object }.encode_behind(key), key.len())
}

#[inline]
pub(super) fn is_stub(entry: &[u8]) -> bool {
    !is_whole(entry) && entry[1..].starts_with(&EPOCH.0.to_le_bytes())
}

/// Returns the first bytes of a stub's entry, and its blob.
pub(super) fn open(stub: &Bytes) -> Option<(Bytes, BlobRef)> {
    let mut values = Record::decode(stub).ok()?.object.siblings.into_iter().filter_map(|sibling| sibling.value);
    match (values.next()?, values.next()?) {
        (Held::Here(prefix), Held::BlobRef(value)) => Some((prefix, value.base)),
        _ => None,
    }
}

/// Runs a scan, and shows `visit` the result of `get` in place of each stub.
pub(super) fn scan_entries(
    scan: impl FnOnce(&mut Visit<'_>) -> Result<(), StorageError>,
    get: impl Fn(&[u8]) -> Result<Option<Bytes>, StorageError>,
    visit: &mut Visit<'_>,
) -> Result<(), StorageError> {
    let mut result = Ok(());
    scan(&mut |key, entry| match is_stub(entry).then(|| get(key)) {
        None => visit(key, entry),
        Some(Ok(found)) => found.map_or(ControlFlow::Continue(()), |entry| visit(key, &entry)),
        Some(Err(error)) => {
            result = Err(error);
            ControlFlow::Break(())
        }
    })?;
    result
}

/// The current stubs, by key. Pages and blocks are removed without being read, so nothing else would notice that their
/// blobs have become garbage. The table takes a few hundred bytes for each megabyte of such entries.
#[derive(Default)]
pub(super) struct LiveStubs(Mutex<HashMap<Bytes, Bytes>>);

impl LiveStubs {
    /// Notes writes that the memtable already has, and passes each one that replaces a stub to `replaced`.
    pub(super) fn apply<'a>(
        &self,
        writes: impl Iterator<Item = &'a KeyValue>,
        replaced: &mut dyn FnMut(&'a KeyValue, &Bytes),
    ) {
        let mut stubs = self.0.lock();
        for write in writes {
            if !stubs.is_empty()
                && let Some(old) = stubs.remove(write.key())
            {
                replaced(write, &old);
            }
            if write.value().is_some_and(is_stub) {
                stubs.insert(write.shared_key(), write.shared_value().unwrap_or_default());
            }
        }
    }

    /// Notes a stub from an earlier incarnation. `read` runs under the lock, so that a replaced stub is never left behind.
    pub(super) fn found(&self, key: &[u8], read: impl FnOnce() -> Option<Bytes>) {
        let mut stubs = self.0.lock();
        if let Some(stub) = read().filter(|entry| is_stub(entry)) {
            stubs.entry(Bytes::copy_from_slice(key)).or_insert_with(|| Bytes::copy_from_slice(&stub));
        }
    }
}
