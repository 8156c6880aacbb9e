//! Finds the facts by which a node with a full or failed disk [admits](crate::dynamo::transaction::voter::admission)
//! groups. The keys that are locked here may use the disk's reserve, so that the groups that it has joined can end.

use super::Participant;
use crate::coordinator::transaction::scope::homes_of;
use crate::domain::key::StorageKey;
use crate::dynamo::transaction::voter::admission::Disk;
use crate::storage::commit::exemptions::Exemption;
use bytes::Bytes;
use std::collections::BTreeSet;

impl Participant {
    pub(super) fn disk(&self) -> Disk {
        if self.replica.is_writable() {
            Disk::Writable
        } else if self.replica.is_stalled() {
            Disk::Stalled
        } else if self.replica.store().takes_removals() {
            Disk::Full
        } else {
            Disk::Failed
        }
    }

    /// Whether one of the keys has no writable majority without this node.
    pub(super) fn is_needed_for(&self, keys: &[StorageKey]) -> bool {
        let view = self.peers.glance();
        let is_writable = |at: u16| {
            let node = &view.nodes[usize::from(at)];
            node.is_in_service() && self.peers.membership.has_sound_disk(node.id)
        };
        !keys.iter().all(|key| homes_of(&view, key).has_majority(is_writable))
    }

    /// Lets those of the keys that are locked use the reserve. Returns `None` if none needs it or may use it.
    pub(super) fn exempt_locked<'a>(&self, keys: impl Iterator<Item = &'a StorageKey>) -> Option<Exemption> {
        if self.replica.is_writable() || !self.replica.store().takes_removals() {
            return None;
        }
        let locked = keys.filter(|key| self.is_locked_in_any_region(key));
        let locked: BTreeSet<Bytes> = locked.map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
        (!locked.is_empty()).then(|| self.replica.store().exempt(locked))
    }
}
