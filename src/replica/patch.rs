//! Creates and applies [patches](crate::domain::object::patch), using this node's records as their bases.

use super::Replica;
use crate::domain::key::StorageKey;
use crate::domain::object::patch::{self, is_patch, patched_bytes_min};
use crate::domain::object::record::{self, Record, is_large_collection, is_whole};
use crate::dynamo::message::data::Refusal;
use bytes::Bytes;

impl Replica {
    /// The patch that turns the object in `base_record` into the encoded `object`, or `None` if that should be sent whole.
    pub fn patch(&self, key: &StorageKey, base_record: &Bytes, object: &Bytes) -> Option<Bytes> {
        if object.len() < patched_bytes_min() || self.damaged_values.has(key) {
            return None;
        }
        patch::between(&self.patch_base(base_record)?, object)
    }

    /// Turns a patch into the sender's encoded object, and returns a whole object as it is. Fails with
    /// [`Refusal::Lacks`] if this node's copy is not the patch's base.
    pub fn expand(&self, key: &StorageKey, object: &Bytes) -> Result<Bytes, Refusal> {
        if !is_patch(object) {
            return Ok(object.clone());
        }
        // If the record is unreadable, the merge of the whole object reports that.
        let record = self.store.get_without_deltas(key.as_bytes()).ok().flatten().ok_or(Refusal::Lacks)?;
        self.store.expect_edit(key.as_bytes());
        self.patch_base(&record).and_then(|base| patch::apply(&base, object)).ok_or(Refusal::Lacks)
    }

    /// The encoded object of a record, with all its values. A large collection has deltas instead of patches.
    fn patch_base(&self, record: &Bytes) -> Option<Bytes> {
        if record.len() < record::BYTES_MIN || is_large_collection(record) {
            return None;
        }
        if is_whole(record) {
            return Some(record::object_bytes(record));
        }
        let object = self.read_blob(Record::decode(record).ok()?.object).ok()??;
        let mut encoded = Vec::with_capacity(object.encoded_bytes());
        object.encode(&mut encoded);
        Some(encoded.into())
    }
}
