//! Drives the [disk watch](crate::dynamo::disk_watch), and passes its decisions to the parts of the node.

use crate::dynamo::disk_watch::{DiskWatch, TICK, Unfinished};
use crate::dynamo::message::control::DiskState;
use crate::membership::Membership;
use crate::peer::settings::PeerSettings;
use crate::replica::Replica;
use crate::runtime::ticks;
use crate::storage::data_dir::DataDir;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Watches this node's disk. It never returns.
pub(super) async fn run(
    replica: Arc<Replica>,
    membership: Arc<Membership>,
    peers: Arc<PeerSettings>,
    data_dir: Arc<DataDir>,
) {
    let (mut watch, mut ticks) = (DiskWatch::default(), ticks::interval(TICK));
    loop {
        ticks.tick().await;
        let unfinished = Unfinished { lease: data_dir.unfinished_lease(), log: replica.store().unfinished_io() };
        let is_unwritable = !replica.is_writable() && !replica.is_stalled();
        // This comes before the comparison, or nodes that fill up together would all leave transactions to each other.
        is_unwritable.then(|| membership.set_disk(DiskState::Unwritable));
        let is_replaceable = (watch.observe(unfinished) || is_unwritable) && membership.compare_disks().await;
        let decided = watch.decide(is_replaceable);
        let state = if decided == DiskState::Responsive && is_unwritable { DiskState::Unwritable } else { decided };
        membership.set_disk(state);
        let is_stalled = state == DiskState::Stalled;
        if is_stalled == replica.is_stalled() {
            continue;
        }
        replica.set_stalled(is_stalled);
        peers.withholds_progress.store(is_stalled, Relaxed);
        membership.compare_disks().await;
        if is_stalled {
            tracing::error!(
                "the disk has stalled; this node stores no writes until it responds; check this node's disk"
            );
        } else {
            tracing::info!("the disk responds again, and this node stores writes");
        }
    }
}
