//! Backpressure for writes: a write waits while this node's store has a backlog, or a link that the write would use.
//!
//! It never waits for a link to another region, or for a peer that does not keep up while the other nodes are a quorum.
//! The node behind such a link misses the write once the link is full, and anti-entropy delivers the write later.

use super::Coordinator;
use super::request::placement::other_homes;
use crate::domain::key::StorageKey;
use crate::membership::view::{Node, View};
use crate::peer::outbox::Size;
use std::time::Duration;
use tokio::time::timeout;

/// How often a client that waits for a peer's link checks whether that peer is still reachable.
const HANGING_CHECK: Duration = Duration::from_millis(20);

/// Whether a write of a key is sent to a node, because that is a home node in either ring or stands in for one.
pub fn is_written_to(view: &View, key: &StorageKey, node: u16) -> bool {
    let (partition, n) = (view.partition_of(key), view.policy_of(key).n);
    let reachable = view.ring.preference(partition).iter().filter(|at| view.node(**at).is_reachable());
    reachable.take(usize::from(n)).any(|at| *at == node)
        || other_homes(view, partition, key.database()).is_some_and(|homes| homes.contains(&node))
}

impl Coordinator {
    /// Waits while this node's store has a backlog, or the link to a reachable node that the caller `uses`. That function
    /// is called only while a link has a backlog.
    pub async fn writable(&self, what: Size, uses: impl Fn(&View, u16) -> bool) {
        self.replica.writable().await;
        if self.are_links_writable(what) {
            return;
        }
        let view = self.view();
        let has_quorum = || {
            let nodes = (0..).zip(&view.nodes).filter(|(at, node)| node.standing().keeps_up() && uses(&view, *at));
            nodes.count() >= usize::from(view.main_policy().w)
        };
        let is_awaited = |node: &Node| node.is_reachable() && (node.standing().keeps_up() || !has_quorum());
        for (at, node) in view.nodes.iter().enumerate() {
            let Some(link) = &node.link else { continue };
            if !node.is_distant && !link.is_writable(what) && uses(&view, at as u16) {
                while is_awaited(node) && timeout(HANGING_CHECK, link.writable(what)).await.is_err() {}
            }
        }
    }

    /// Whether [`Coordinator::writable`] may have to wait.
    #[inline]
    pub fn has_backlog(&self, what: Size) -> bool {
        !self.replica.store().has_capacity() || !self.are_links_writable(what)
    }

    fn are_links_writable(&self, what: Size) -> bool {
        self.is_single_node()
            || self.glance().nodes.iter().flat_map(|node| &node.link).all(|link| link.is_writable(what))
    }
}
