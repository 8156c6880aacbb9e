//! Keeps the roster of the Sentinel port up to date. It has only the nodes of this node's region.
//!
//! A node that is being cut off loses its peers one after another, and must not redirect their clients to itself
//! meanwhile. It therefore confirms its own quorum before it reports another node as down.

use crate::command::Server;
use crate::command::cluster::cluster_map::endpoint;
use crate::command::sentinel::ports::{self, Ports};
use crate::command::sentinel::roster::{Probation, Roster, Sentinel};
use crate::membership::view::Node;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// How often the roster is compared with the membership. This adds to a client's pause after its node has died.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// How often a node checks that its ports are published. It loses its registers when it moves to another cluster.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes this node's ports whenever it serves clients and the registers lack them. It never returns.
pub(super) async fn keep_ports_published(server: &Server) {
    loop {
        if !server.is_loading()
            && let Err(why) = ports::publish(&server.coordinator, &server.config.load_full()).await
        {
            tracing::info!("not all nodes know this node's Sentinel port yet: {why}");
        }
        sleep(PUBLISH_INTERVAL).await;
    }
}

/// Publishes each change of the roster, which is empty while this node is loading or cut off. It never returns.
pub(super) async fn follow_nodes(server: &Server, published: &watch::Sender<Arc<Roster>>) {
    let (membership, origin, mut probation) = (server.coordinator.membership(), Instant::now(), Probation::default());
    loop {
        let (before, roster) = (published.borrow().clone(), observe(server, &mut probation, origin.elapsed()));
        let drops_node = !roster.0.is_empty() && before.serving().any(|node| !roster.serves(node.id));
        if roster != *before && (!drops_node || membership.confirm_quorum(&[membership.view().main_policy()]).await) {
            published.send_replace(Arc::new(roster));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn observe(server: &Server, probation: &mut Probation, now: Duration) -> Roster {
    let (view, registers) = (server.coordinator.view(), server.coordinator.registers.get());
    if server.is_loading() || view.is_cut_off() {
        probation.forget_others(view.own().id);
        probation.observe(view.own().id, false, now);
        return Roster::default();
    }
    let endpoints = server.config.load().cluster_preferred_endpoint_type;
    let sentinel = |(at, node): (usize, &Node)| {
        let ports = Ports::of(&registers, &node.id)?;
        let is_stopping = if at == view.me { server.is_stopping() } else { node.is_leaving() };
        let is_stalled =
            if at == view.me { server.coordinator.replica().is_stalled() } else { node.health.is_stalled() };
        // After a partition, gossip briefly reports healthy nodes as suspected, so only a lasting suspicion moves
        // clients.
        let is_healthy = node.responds() && !node.health.stays_suspected() && !is_stalled;
        let serves = is_healthy && !is_stopping && ports.incarnation == node.incarnation && view.is_in_ring(at);
        let host = endpoint(endpoints, node, &node.host).unwrap_or(&node.host).to_owned();
        Some(Sentinel {
            id: node.id,
            host,
            weight: node.weight,
            ports,
            status: probation.observe(node.id, serves, now),
        })
    };
    Roster(view.nodes.iter().enumerate().filter(|(_, node)| !node.is_distant).filter_map(sentinel).collect())
}
