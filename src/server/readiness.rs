//! Decides the response to `/readyz`.
//!
//! # Contract
//! - While all nodes are ready, any one of them may stop. A node is therefore ready only if it serves clients and counts
//!   in every kind of quorum: for reads, for writes and for votes, in each ring that is in use.
//! - A node reports only its own shortfall. If it also reported those of its peers, one fault would take the whole
//!   cluster out of its load balancer.

use super::http;
use crate::command::Server;
use crate::config::Config;
use crate::coordinator::Coordinator;
use crate::domain::key::Partition;
use crate::domain::ring_config::Phase;
use crate::membership::view::View;

/// The reason why the node is not ready. `config/haproxy.cfg` looks for "still serves", "lost data" and "maxclients".
pub(super) fn unready(server: &Server, config: &Config) -> Option<String> {
    let (coordinator, view) = (&server.coordinator, server.coordinator.view());
    let is_crowded = server.clients.count() + server.sentinel_clients.count() >= config.maxclients as usize;
    let refusal = http::not_serving(server)
        .or(view.is_cut_off().then_some("the node cannot reach a quorum"))
        .or(coordinator.replica().is_stalled().then_some("the disk has stalled"))
        .or(is_crowded.then_some("the number of clients has reached maxclients"));
    // No other node depends on a single one.
    if refusal.is_some() || coordinator.is_single_node() {
        return refusal.map(str::to_owned);
    }
    let shortfall =
        misses_reads(coordinator, &view).or(misses_writes(coordinator, &view)).or(misses_votes(coordinator));
    shortfall.map(|why| format!("{why}; it still serves clients, but do not stop another node"))
}

fn misses_reads(coordinator: &Coordinator, view: &View) -> Option<&'static str> {
    let replica = coordinator.replica();
    match () {
        () if replica.is_rebuilding() && replica.lost_slot_count() > 0 => {
            Some("the node has lost data, and the cluster is waiting for DYN.ACCEPTLOSS")
        }
        () if replica.is_rebuilding() => Some("the node is rebuilding lost data"),
        () if !established(view).contains(&(view.me as u16)) => Some("the node is joining or leaving the ring"),
        () => None,
    }
}

/// Disks tend to fill together. Once half of a node's peers refuse writes too, the cluster has few write quorums left to
/// protect, and its clients need all nodes to read and to delete.
fn misses_writes(coordinator: &Coordinator, view: &View) -> Option<&'static str> {
    let nodes = established(view);
    let is_writable = |at: &&u16| coordinator.membership().has_sound_disk(view.nodes[usize::from(**at)].id);
    (!coordinator.replica().is_writable() && 2 * nodes.iter().filter(is_writable).count() >= nodes.len())
        .then_some("the node's disk is full or has failed")
}

fn misses_votes(coordinator: &Coordinator) -> Option<&'static str> {
    if coordinator.participant.depends_on_peers() {
        return Some("the node is comparing its copies after a power failure");
    }
    let is_abstaining = coordinator.participant.is_abstaining();
    is_abstaining.then_some("the node has rebuilt lost data, and is waiting for earlier transactions to end")
}

/// The nodes of the oldest ring in use. Until a ring change ends, a new node is of no help to that ring's quorums.
fn established(view: &View) -> &[u16] {
    let ring = view.other.as_ref().filter(|_| view.phase == Phase::Switched).map_or(&view.ring, |older| &older.ring);
    ring.preference(Partition(0))
}
