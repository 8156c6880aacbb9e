//! An injected fault: reads switch to the next ring before the nodes have voted for it.

use crate::domain::causality::NodeId;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::ring_config::Phase;
use crate::membership::Membership;
use crate::membership::change_state::ChangeStatus;
use crate::membership::driver::Driver;
use crate::membership::view::{Rings, View};
use std::sync::Arc;

/// Has reads go by the next ring as soon as its homes are said to be complete, whatever others do.
pub(in crate::membership) fn switch_early(driver: &Driver, membership: &Membership, status: &ChangeStatus) {
    let is_copied = status.all_know && status.progress.values().all(|progress| progress.complete);
    if !is_broken(Mutation::ReadOnceCopied) || !is_copied || membership.view().phase != Phase::Transfer {
        return;
    }
    let way = |id: &NodeId| driver.peers.way(id).map(|peer| (peer.link.clone(), peer.health.clone()));
    let rings = driver.rings.as_ref().and_then(Rings::switched);
    let view = driver.state.as_ref().zip(rings).and_then(|(state, rings)| View::of(state, driver.me.id, &rings, way));
    view.into_iter().for_each(|view| membership.view.store(Arc::new(view)));
}
