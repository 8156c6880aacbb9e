//! Transactions that change nothing. They lock and log nothing, and take one round trip at any home node of their keys.
//!
//! The commands run on this node's copies. Another home node then confirms that it has the same copies, and no lock on
//! them. Finally, this node checks that its own are still the same. A majority therefore held exactly these copies at one
//! instant, and every transaction that was acknowledged by then would have shown as a lock or as a different copy.
//!
//! With a [read lease](crate::coordinator::read_leases), this node confirms the copies by itself.
//!
//! # Contract
//! - The commands may have read a state that never existed, so no reply is valid without the confirmation.
//! - Nothing here waits for a lock or repairs a copy. If the confirmation fails, the caller takes the usual route.

use super::calls::Calls;
use super::participant::Participant;
use super::scope::homes_of;
use crate::coordinator::read_leases::ReadLeases;
use crate::coordinator::request::placement::{policy, typical_us};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::ring_config::Phase;
use crate::dynamo::message::operation::Operation;
use crate::dynamo::message::transaction::{Request, Response};
use crate::dynamo::transaction::homes::Nodes;
use crate::membership::view::View;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::workspace::Workspace;
use crate::storage::commit::paged::deltas::IndexState;
use indexmap::IndexMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// With more keys, one of them is likely to change meanwhile, and checking them would delay other clients.
const KEYS_MAX: usize = 1024;

/// The third home node is asked too after this long, plus two round trips.
const HEDGE_DELAY: Duration = Duration::from_millis(3);

/// The copies that a transaction has used.
pub(super) struct Unlocked {
    view: Arc<View>,
    /// Ring changes and garbage collection wait for it.
    _epoch: EpochGuard,
    /// The digest of each key from before its first use.
    digests: IndexMap<StorageKey, Digest, foldhash::fast::RandomState>,
    /// The other nodes that are home nodes of all those keys.
    peers: Nodes,
    /// Shows whether a conditional write would change anything. It is never applied.
    pub workspace: Workspace,
}

impl Unlocked {
    /// Returns `None` unless two of a key's three home nodes are certain to meet every write.
    pub fn new(Participant { peers, replica, .. }: &Participant) -> Option<Unlocked> {
        let (_epoch, view) = (replica.in_flight.enter(), peers.view());
        let is_possible = view.phase == Phase::Stable && view.other.is_none() && !view.has_regions();
        is_possible.then(|| Unlocked {
            view,
            _epoch,
            digests: IndexMap::default(),
            peers: Nodes::new(),
            workspace: Workspace::new(replica),
        })
    }

    /// Notes the key of an operation that is about to run. Returns `None` if no peer could confirm its outcome.
    pub fn add(&mut self, participant: &Participant, operation: &Operation, now_ms: u64) -> Option<()> {
        let (key, replica, me) = (&operation.key, &participant.replica, self.view.me as u16);
        let (policy, homes) = (policy(&self.view, operation), homes_of(&self.view, key).read);
        if self.digests.is_empty() {
            self.peers = homes.clone();
        }
        self.peers.retain(|node| *node != me && homes.contains(node));
        let qualifies = (homes.len(), policy.r) == (3, 2)
            && policy.quorums_overlap()
            && homes.contains(&me)
            && !self.peers.is_empty()
            && self.digests.len() < KEYS_MAX
            && key.is_storable()
            && replica.lost_slots(key).is_none()
            && !(replica.has_index(key) && replica.index_state(key) == IndexState::Cold);
        let digest = qualifies.then(|| participant.unlocked_digest(key, now_ms))??;
        self.digests.entry(key.clone()).or_insert(digest);
        // A conditional write usually creates an absent key, so it is not worth trying here.
        (operation.kind.is_read() || digest != Digest::default()).then_some(())
    }

    /// Whether the copies were current at one instant, and nothing in them had expired between `read_ms` and then.
    pub async fn confirm(mut self, participant: &Arc<Participant>, read_ms: u64) -> bool {
        let (view, copies) = (&*self.view, Vec::from_iter(self.digests));
        if copies.is_empty() || participant.read_leases.prove(&copies) {
            return true;
        }
        self.peers.retain(|node| view.node(*node).standing().keeps_up());
        self.peers.sort_by_key(|node| typical_us(view, *node));
        let mut patience = HEDGE_DELAY + 2 * participant.peers.round_trip();
        let mut calls = Calls::new(participant, view, participant.peers.request_timeout());
        let request = Request::Confirm(copies.clone(), read_ms);
        for node in self.peers {
            calls.send_to_all(&[node], &request);
            match calls.next_before(Instant::now() + patience).await {
                Some((_, Response::Done)) if participant.has_unlocked(&copies, read_ms).await => {
                    let leases = &participant.read_leases;
                    let leaves = ReadLeases::leaves(leases.databases(view), copies.iter().map(|(key, _)| key));
                    if !leaves.is_empty() {
                        Box::pin(leases.confirm(leaves, false)).await;
                    }
                    return true;
                }
                Some((_, Response::Done | Response::Declined)) => return false,
                _ => patience = participant.peers.straggler_wait(),
            }
        }
        false
    }
}
