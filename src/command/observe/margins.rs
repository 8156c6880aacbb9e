//! The figures that warn of trouble before requests fail: missing replicas, blocked ring changes and shrinking space.

use crate::command::Server;
use crate::config::value::EvictionPolicy;
use crate::domain::key::Partition;
use crate::dynamo::gossip::change::Waiting;
use crate::membership::change_state::ChangeStatus;
use crate::membership::view::View;
use std::sync::atomic::Ordering::Relaxed;

/// How many nodes the ring lacks for the N copies of database 0. A node that has always been alone lacks none.
pub fn members_missing(view: &View) -> usize {
    if view.nodes.len() == 1 && view.configuration.last_death == 0 {
        return 0;
    }
    let living = view.ring.preference(Partition(0)).iter().filter(|at| !view.nodes[usize::from(**at)].is_dead);
    usize::from(view.configured[usize::from(view.places.databases().stored(0))].n).saturating_sub(living.count())
}

/// How many local quorums the kinds of the databases promise, but the ring lacks.
pub fn broken_promises(view: &View) -> usize {
    view.configuration.ring.broken_promises(|database| view.configured[usize::from(database)]).len()
}

/// Whether a ring change needs more than time: a node is down or in trouble, or an operator must decide.
pub fn is_change_blocked(view: &View, change: &ChangeStatus) -> bool {
    change.progress.values().any(|progress| !progress.trouble.is_empty())
        || match change.waits_for {
            Some(Waiting::Nothing) => false,
            Some(Waiting::TooFewHomes(..)) => true,
            _ => view.nodes.iter().any(|node| !node.is_dead && !node.is_reachable()),
        }
}

/// The share of the space available to the store that its data and its reserve take. Writes are refused at 100.
pub fn disk_full_percent(server: &Server, used_bytes: u64, free_bytes: u64) -> u64 {
    percent(used_bytes.saturating_add(server.config.load().free_space_min_bytes), used_bytes.saturating_add(free_bytes))
}

/// The share of the store's capacity that tombstones take. A cache's capacity is at most `maxdisk`.
pub fn tombstones_percent(server: &Server, used_bytes: u64) -> u64 {
    let (config, replica) = (server.config.load(), server.coordinator.replica());
    let is_cache = config.maxmemory_policy != EvictionPolicy::NoEviction && config.maxdisk > 0;
    let limit = if is_cache { config.maxdisk } else { u64::MAX };
    percent(
        replica.gc_candidates.tombstone_bytes(),
        used_bytes.saturating_add(replica.store().headroom_bytes()).min(limit),
    )
}

fn percent(part: u64, whole: u64) -> u64 {
    (part / (whole / 100).max(1)).min(100)
}

/// Counts how often the cluster forgets nodes, for as long as this node runs.
pub async fn count_forgotten(server: &Server) {
    let membership = server.coordinator.membership();
    membership.formed().await;
    let mut counted = membership.view().configuration.last_death;
    loop {
        membership.until_change(|_| membership.view().configuration.last_death != counted).await;
        let last_death = membership.view().configuration.last_death;
        server.members_forgotten.fetch_add(u64::from(last_death > counted), Relaxed);
        counted = last_death;
    }
}
