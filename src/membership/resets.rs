//! Tracks which peers know all the *resets* of this node, which are its flushes and swaps.
//!
//! A reset is acknowledged once enough nodes have saved it that every quorum includes one of them. Those nodes serve no
//! command of a peer that may still be unaware of it, so a node that was paused or out of reach cannot use the old state.
//!
//! # Contract
//! - After each reset, and after a restart, all peers count as unaware until they have shown that they know the same resets.
//! - The driver compares its state with those peers ten times a second, which also informs them.

use crate::domain::causality::NodeTag;
use crate::dynamo::gossip::state::ClusterState;
use crate::dynamo::message::transaction::encode;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use xxhash_rust::xxh3::xxh3_64;

/// A digest of a node's resets. It is zero if there has been none.
pub type ResetDigest = u64;

pub(super) fn digest_of(state: &ClusterState) -> ResetDigest {
    if state.flushes.is_empty() && state.swaps.is_empty() {
        0
    } else {
        xxh3_64(&encode(&(&state.flushes, state.swaps.places())))
    }
}

/// This node's resets, and the peers that may be unaware of them.
#[derive(Default)]
pub struct Resets {
    /// It changes only while `unaware` is locked.
    digest: AtomicU64,
    unaware: Mutex<BTreeSet<NodeTag>>,
    /// Lets requests avoid locking `unaware`.
    has_unaware: AtomicBool,
}

impl Resets {
    /// Changes whenever this node learns of a reset.
    #[inline]
    pub fn digest(&self) -> ResetDigest {
        self.digest.load(SeqCst)
    }

    #[inline]
    pub fn is_unaware(&self, peer: NodeTag) -> bool {
        self.has_unaware.load(SeqCst) && self.unaware.lock().contains(&peer)
    }

    /// Takes the resets that this node has just applied, and its current peers.
    pub(super) fn follow(&self, digest: ResetDigest, peers: impl Iterator<Item = NodeTag>) {
        let mut unaware = self.unaware.lock();
        let is_new = self.digest.swap(digest, SeqCst) != digest;
        *unaware = peers.filter(|peer| is_new || unaware.contains(peer)).collect();
        self.has_unaware.store(!unaware.is_empty(), SeqCst);
    }

    /// Records that some peers know the resets with this digest.
    pub fn note_aware(&self, digest: ResetDigest, peers: &[NodeTag]) {
        let mut unaware = self.unaware.lock();
        if digest == self.digest() {
            unaware.retain(|peer| !peers.contains(peer));
            self.has_unaware.store(!unaware.is_empty(), SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_unaware_until_it_has_shown_the_latest_resets() {
        let (resets, peers) = (Resets::default(), [NodeTag(1), NodeTag(2)]);
        let unaware = || peers.map(|peer| resets.is_unaware(peer));
        resets.follow(0, peers.into_iter());
        assert_eq!(unaware(), [false, false]);
        resets.follow(7, peers.into_iter());
        resets.note_aware(7, &peers[..1]);
        resets.follow(7, peers.into_iter());
        assert_eq!(unaware(), [false, true]);
        resets.follow(8, peers.into_iter());
        resets.note_aware(7, &peers);
        assert_eq!(unaware(), [true, true]);
    }
}
