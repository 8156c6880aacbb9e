//! Creates and applies [patches](crate::domain::object::patch), using this node's records as their bases.

use super::Replica;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::changes::{encode_changes, encode_patched_changes};
use crate::domain::object::delta::Delta;
use crate::domain::object::patch::{self, is_worth_patching, patched_bytes_min};
use crate::domain::object::record::{self, Record, is_whole};
use crate::domain::object::summary::Summary;
use bytes::Bytes;

/// Encodes deltas for replicas that can catch up with this node if they lack the base of a patch.
pub(super) fn encode_for_replicas(before: &Summary, deltas: &[Delta]) -> Bytes {
    let may_patch = deltas.iter().any(Delta::may_have_patches);
    if may_patch { encode_patched_changes(before, deltas) } else { encode_changes(before, deltas) }
}

impl Replica {
    /// The patch that turns the object in `base_record` into the encoded `object`, or `None` if that should be sent
    /// whole.
    pub fn patch(&self, key: &StorageKey, base_record: &Bytes, object: &Bytes) -> Option<Bytes> {
        if object.len() < patched_bytes_min() || self.damaged_values.has(key) {
            return None;
        }
        patch::between(&self.patch_base(base_record)?, object)
    }

    /// Turns a patch into the sender's encoded object. Returns `None` if this node's copy is not the patch's base.
    pub fn expand(&self, key: &StorageKey, patch: &[u8]) -> Option<Bytes> {
        // If the record is unreadable, the merge of the whole object reports that.
        let record = self.store.get_without_deltas(key.as_bytes()).ok()??;
        self.store.expect_edit(key.as_bytes());
        patch::apply(&self.patch_base(&record)?, patch)
    }

    /// Returns this node's current copy if it is a later version of the encoded `object`. A replica that has refused a
    /// patch needs the current copy. Without it, that replica would refuse every further patch while the key keeps
    /// changing.
    pub fn successor_of(&self, key: &StorageKey, object: &Bytes) -> Option<Bytes> {
        if self.has_index(key) {
            return None;
        }
        let summary = |object: &Bytes| Object::<Bytes>::decode(object).ok().map(|object| Summary::of(&object, key));
        let newest = self.object_now(key)?;
        (newest != *object && summary(&newest)?.includes(&summary(object)?)).then_some(newest)
    }

    /// The encoded object of a record, with all its values.
    fn patch_base(&self, record: &Bytes) -> Option<Bytes> {
        if !is_worth_patching(record) {
            return None;
        }
        if is_whole(record) {
            return Some(record::object_bytes(record));
        }
        Some(self.read_blob(Record::decode(record).ok()?.object).ok()??.to_bytes())
    }
}
