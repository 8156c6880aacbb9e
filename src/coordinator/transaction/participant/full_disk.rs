//! Decides how a node takes part in groups while its disk is full or has failed.
//!
//! A node may unlock a key only when its copy has the group's write. If it joined groups whose writes it then refused,
//! their locks would pile up, and block reads, garbage collection and ring changes until it had space again.
//!
//! # Contract
//! - A full node joins a new group only if the other home nodes have no writable majority. Such a group can still read
//!   its keys and free space. A node whose disk has failed joins none.
//! - The keys that are locked here may use the disk's reserve, so that the groups that this node has joined can end.

use super::Participant;
use crate::coordinator::transaction::calls::homes_of;
use crate::domain::key::StorageKey;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::Request;
use crate::storage::commit::exemptions::Exemption;
use bytes::Bytes;
use std::collections::BTreeSet;

impl Participant {
    /// Whether a request would open a group that this node must not join. Recoveries are always served.
    pub(super) fn stays_out_of(&self, request: &Request) -> bool {
        if self.replica.is_writable() {
            return false;
        }
        let group = match request {
            Request::Lock(group, keys, _) | Request::LockAndFetch(group, keys, ..) if !self.has_to_lock(keys) => group,
            Request::Vote(group, ballot, _) if *ballot == Ballot::default() => group,
            Request::Propose(group, _) | Request::ProposeRecorded(group, ..) => group,
            _ => return false,
        };
        !self.state.lock().groups.contains_key(&group.id)
    }

    /// Whether this node can still log a lock, and one of the keys has no writable majority without it.
    fn has_to_lock(&self, keys: &[StorageKey]) -> bool {
        let view = self.peers.glance();
        let is_writable = |at: u16| {
            let node = &view.nodes[usize::from(at)];
            node.is_in_service() && self.peers.membership.has_sound_disk(node.id)
        };
        self.replica.store().takes_removals() && !keys.iter().all(|key| homes_of(&view, key).has_majority(is_writable))
    }

    /// Lets those of the keys that are locked use the reserve. Returns `None` if none needs it or may use it.
    pub(super) fn exempt_locked<'a>(&self, keys: impl Iterator<Item = &'a StorageKey>) -> Option<Exemption> {
        if self.replica.is_writable() || !self.replica.store().takes_removals() {
            return None;
        }
        let locked = keys.filter(|key| self.locks.is_locked(key.token()));
        let locked: BTreeSet<Bytes> = locked.map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
        (!locked.is_empty()).then(|| self.replica.store().exempt(locked))
    }
}
