//! The table of inbound connections from other nodes, by node and incarnation.
//!
//! # Contract
//! A connection is registered before its first message is delivered, and stays registered until its last one has been.

use super::outbox::Outbox;
use crate::domain::causality::NodeId;
use crate::dynamo::message::control::Incarnation;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// A younger connection may still turn out to be one for bulk reads.
const BULK_MARK_MS: u64 = 2000;

struct Inbound {
    incarnation: Option<Incarnation>,
    since_ms: u64,
    outbox: Arc<Outbox>,
    is_bulk: bool,
}

/// Statistics of a connection from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboundStats {
    /// When the handshake finished, in Unix milliseconds.
    pub since_ms: u64,
    /// The bytes of responses that are queued or being written.
    pub unsent_bytes: usize,
}

#[derive(Default)]
pub struct InboundConnections {
    /// Keyed by node, start number and connection number.
    open: Mutex<BTreeMap<(NodeId, u64, u64), Inbound>>,
    accepted: AtomicU64,
    contact_flags: Mutex<BTreeMap<NodeId, Arc<AtomicBool>>>,
    on_last_closed: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

/// The keys of a node's connections, over all its incarnations.
fn all_of(node: NodeId) -> RangeInclusive<(NodeId, u64, u64)> {
    (node, 0, 0)..=(node, u64::MAX, u64::MAX)
}

impl InboundConnections {
    /// The flag through which a node's connections report [contact](super::link::Link::take_contact) to its link.
    pub(super) fn contact_flag(&self, node: NodeId) -> Arc<AtomicBool> {
        let mut flags = self.contact_flags.lock();
        flags.retain(|_, flag| Arc::strong_count(flag) > 1);
        flags.entry(node).or_insert_with(|| Arc::new(true.into())).clone()
    }

    /// The number for a new connection. All listeners share the sequence, because a node may connect to any of them.
    pub(super) fn next_number(&self) -> u64 {
        self.accepted.fetch_add(1, Ordering::Relaxed)
    }

    /// Registers a connection with the outbox for its responses, and closes those of the node's other incarnations.
    pub(super) fn add(
        &self,
        node: NodeId,
        start_number: u64,
        incarnation: Option<Incarnation>,
        number: u64,
        outbox: Arc<Outbox>,
        since_ms: u64,
    ) {
        let mut open = self.open.lock();
        for ((_, other_start_number, _), other) in open.range(all_of(node)) {
            if (*other_start_number, other.incarnation) != (start_number, incarnation) {
                other.outbox.close();
            }
        }
        open.insert((node, start_number, number), Inbound { incarnation, since_ms, outbox, is_bulk: false });
    }

    /// Records that the connection with this outbox carries only bulk reads.
    pub(super) fn mark_as_bulk(&self, outbox: &Arc<Outbox>) {
        self.open.lock().values_mut().for_each(|inbound| inbound.is_bulk |= Arc::ptr_eq(&inbound.outbox, outbox));
    }

    /// Unregisters a connection and closes its outbox.
    pub(super) fn remove(&self, node: NodeId, start_number: u64, number: u64) {
        let mut open = self.open.lock();
        if let Some(removed) = open.remove(&(node, start_number, number)) {
            removed.outbox.close();
        }
        let is_last = open.values().all(|inbound| inbound.is_bulk);
        drop(open);
        if is_last && let Some(callback) = self.on_last_closed.get() {
            callback();
        }
    }

    /// Sets what to call when only connections for bulk reads remain. Only the first call has an effect.
    pub fn on_last_closed(&self, callback: Box<dyn Fn() + Send + Sync>) {
        let _ = self.on_last_closed.set(callback);
    }

    /// Whether the node still has a connection from an incarnation before `start_number`.
    pub fn has_older(&self, node: NodeId, start_number: u64) -> bool {
        self.open.lock().range((node, 0, 0)..(node, start_number, 0)).next().is_some()
    }

    /// How many connections of a node can deliver writes, over all its incarnations.
    pub fn count(&self, node: NodeId) -> usize {
        self.open.lock().range(all_of(node)).filter(|(_, inbound)| !inbound.is_bulk).count()
    }

    /// Closes the connections that a node has replaced. If their end was lost, only TCP keepalive would notice that.
    pub fn close_replaced(&self, node: NodeId, now_ms: u64) {
        let inbound = self.open.lock();
        let mut links = inbound.range(all_of(node)).filter(|(_, inbound)| !inbound.is_bulk);
        if links.next_back().is_some_and(|(_, latest)| now_ms.abs_diff(latest.since_ms) >= BULK_MARK_MS) {
            for (_, replaced) in links {
                replaced.outbox.close();
            }
        }
    }

    pub(super) fn close(&self, node: NodeId) {
        let inbound = self.open.lock();
        for (_, connection) in inbound.range(all_of(node)) {
            connection.outbox.close();
        }
    }

    /// The latest connection of a node's latest incarnation, apart from those for bulk reads.
    pub(super) fn latest(&self, node: NodeId) -> Option<InboundStats> {
        let inbound = self.open.lock();
        let (_, latest) = inbound.range(all_of(node)).rfind(|(_, inbound)| !inbound.is_bulk)?;
        Some(InboundStats { since_ms: latest.since_ms, unsent_bytes: latest.outbox.unsent_bytes() })
    }
}

#[cfg(test)]
mod tests {
    use super::super::frame::{HEAD_BYTES, Kind};
    use super::super::outbox::OutgoingFrame;
    use super::*;

    #[test]
    fn older_incarnation_is_listed_until_its_last_connection_closes() {
        let (inbound, a, b) = (InboundConnections::default(), NodeId([1; 20]), NodeId([2; 20]));
        let take = |node, start_number, number| {
            let outbox = Arc::new(Outbox::new(100, 100));
            inbound.add(node, start_number, None, number, outbox.clone(), number * 10);
            outbox
        };
        let outboxes = [take(a, 3, 1), take(a, 3, 2), take(a, 4, 3), take(b, 1, 4)];
        let is_open = |outbox: Arc<Outbox>| outbox.push(OutgoingFrame::new(Kind::Answer, 1, vec![0u8].into())).is_ok();
        assert_eq!(outboxes.map(is_open), [false, false, true, true], "a new incarnation closes the old connections");
        assert!(inbound.has_older(a, 4) && !inbound.has_older(a, 3) && !inbound.has_older(b, 1));
        assert_eq!((inbound.count(a), inbound.count(b)), (3, 1));
        inbound.remove(a, 3, 1);
        assert!(inbound.has_older(a, 4));
        inbound.remove(a, 3, 2);
        assert!(!inbound.has_older(a, 4));
        assert_eq!(inbound.count(a), 1);
    }

    #[test]
    fn latest_connection_reports_its_unsent_bytes() {
        let (inbound, node, outbox) = (InboundConnections::default(), NodeId([1; 20]), Arc::new(Outbox::new(100, 100)));
        assert_eq!(inbound.latest(node), None);
        inbound.add(node, 6, None, 3, Arc::new(Outbox::new(100, 100)), 30);
        inbound.add(node, 7, None, 2, outbox.clone(), 20);
        assert_eq!(inbound.latest(node), Some(InboundStats { since_ms: 20, unsent_bytes: 0 }));
        outbox.push(OutgoingFrame::new(Kind::Answer, 1, b"four".to_vec().into())).unwrap();
        assert_eq!(inbound.latest(node), Some(InboundStats { since_ms: 20, unsent_bytes: HEAD_BYTES + 4 }));
        inbound.remove(node, 7, 2);
        assert_eq!(inbound.latest(node), Some(InboundStats { since_ms: 30, unsent_bytes: 0 }));
    }
}
