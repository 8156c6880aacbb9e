//! Stores a small change to a large string as a diff against the blobs that the key already has ([`BlobValue`]).
//!
//! Changes first accumulate in one diff inside the record. When that diff grows too large, it moves to a blob of its
//! own. When there are too many such blobs, the whole value is written again.
//!
//! # Contract
//! A new record refers only to new blobs and to those of the committed record that it replaces, so garbage collection
//! cannot have deleted any of them.

use std::io;

use bytes::Bytes;
use parking_lot::Mutex;

use super::blobs::BLOB_BYTES_MIN;
use super::state::EngineState;
use crate::domain::object::record::{self, Record};
use crate::domain::object::value::{BlobValue, Held, Value};
use crate::storage::engine::{Keyspace, Write};
use crate::storage::key_value::KeyValue;
use crate::util::codec::diff;

/// The maximum number of diffs in blobs. A read that misses the cache needs one disk access for each.
const DIFFS_MAX: usize = 64;

/// The lower and upper bounds of the size limit for a record's inline diff. Within them, the limit grows with the
/// value. The record has to stay small enough for the log to store only its changes.
const INLINE_BYTES: (usize, usize) = (2 << 10, 48 << 10);

/// A record whose only string has been compared with the stored blobs.
struct Compared {
    record: Record,
    /// The blobs, and the diff from them to the new value.
    value: BlobValue,
}

/// Turns the writes of edited strings into diffs.
#[derive(Default)]
pub(super) struct BlobEdits {
    /// The writes that were compared ahead of their commits.
    prepared: Mutex<Vec<(KeyValue, Compared)>>,
}

impl BlobEdits {
    /// Compares a write ahead of its commit. Returns whether it can be stored as a diff.
    pub(super) fn prepare(&self, state: &EngineState, keyed: &KeyValue) -> bool {
        self.forget_unwanted();
        let Some(compared) = stored_value(state, keyed).and_then(|old| compare(state, keyed, old)) else {
            return false;
        };
        self.prepared.lock().push((keyed.clone(), compared));
        true
    }

    /// Drops the prepared writes that were replaced before their commits.
    pub(super) fn forget_unwanted(&self) {
        self.prepared.lock().retain(|(keyed, _)| !keyed.is_unshared());
    }

    /// Returns the writes with diffs in place of edited strings, and the size of the blobs that they add to a replay.
    /// Returns `None` if there is no such string. The caller holds the log's lock.
    pub(super) fn shrink(&self, state: &EngineState, writes: &[Write]) -> io::Result<Option<(Vec<Write>, u64)>> {
        let mut shrunk = None;
        for (at, Write { keyed, .. }) in writes.iter().enumerate().filter(|(_, one)| one.space == Keyspace::Objects) {
            let Some(old) = stored_value(state, keyed) else { continue };
            let prepared = self.prepared.lock().extract_if(.., |(own, _)| own.is_same_piece(keyed)).next();
            let prepared = prepared.map(|(_, compared)| compared).filter(|own| own.value.blobs().eq(old.blobs()));
            let Some(Compared { mut record, mut value }) = prepared.or_else(|| compare(state, keyed, old)) else {
                continue;
            };
            let (key, (shrunk, replayed_bytes)) = (keyed.key(), shrunk.get_or_insert_with(|| (writes.to_vec(), 0)));
            if state.memtable.logged(key).is_none() {
                *replayed_bytes += u64::from(value.bytes);
            }
            if is_inline_full(&value) {
                *replayed_bytes += value.inline.len() as u64;
                state.blobs.spill(key, &mut value)?;
            }
            record.object.siblings[0].value = Some(Held::BlobRef(Box::new(value)));
            shrunk[at].keyed = KeyValue::new(record.encode_behind(key), key.len());
        }
        Ok(shrunk)
    }
}

/// Whether a new record may be stored as a diff, and keep the blobs of its predecessor.
pub(super) fn is_edit(state: &EngineState, key: &[u8], new: &[u8]) -> bool {
    new.len() >= BLOB_BYTES_MIN && record::is_string(new) && state.edited.contains(key)
}

/// The committed value that a write edits, if it is in blob files.
fn stored_value(state: &EngineState, keyed: &KeyValue) -> Option<BlobValue> {
    if !is_edit(state, keyed.key(), keyed.value()?) {
        return None;
    }
    let old = state.get(Keyspace::Objects, keyed.key()).ok()?.filter(|old| !record::is_whole(old))?;
    match Record::decode(&old).ok()?.object.siblings.pop()?.value? {
        Held::BlobRef(value) => Some(*value),
        Held::Here(_) => None,
    }
}

/// Computes the diff from the stored blobs to the new value. Returns `None` if the new value should be written whole.
fn compare(state: &EngineState, keyed: &KeyValue, old: BlobValue) -> Option<Compared> {
    let mut record = Record::decode_unchecked(&keyed.shared_value()?).ok()?;
    let [sibling] = &mut record.object.siblings[..] else { return None };
    let (new, mut inline) = (sibling.value.take()?.shared()?, Vec::new());
    if !diff::encode_in_place(&state.blobs.read_blobs(&old).ok()??, &new, &mut inline) {
        state.edited.remove(keyed.key());
        return None;
    }
    let value = BlobValue { inline: Bytes::from(inline), bytes: new.len() as u32, ..old };
    let stored_bytes = value.blobs().map(|blob| blob.bytes as usize).sum::<usize>() + value.inline.len();
    let is_wasteful = stored_bytes > 2 * new.len() || (value.diffs.len() >= DIFFS_MAX && is_inline_full(&value));
    (!is_wasteful).then_some(Compared { record, value })
}

fn is_inline_full(value: &BlobValue) -> bool {
    value.inline.len() > (value.bytes as usize / DIFFS_MAX).clamp(INLINE_BYTES.0, INLINE_BYTES.1)
}
