//! The reaper: garbage-collects tombstones, expired values and old context entries below the watermark, in the
//! background ([`crate::dynamo::stability`]).
//!
//! # Contract
//! - It collects only at or below this node's GC watermark, and only keys of which this node is a complete home node.
//!   It does not run while this node holds hinted copies, because such a copy may still need what would be collected.
//! - It pauses during a ring change, because a new home node may still hold values whose tombstones would be collected
//!   ([`crate::repair::transfer`]).
//! - It pauses while the candidates are being recomputed after an unclean shutdown
//!   ([`crate::replica::summary::backfill`]).
//! - Each pass reads only the leaves that are [due](crate::replica::gc::candidates::state), so its cost follows the
//!   garbage and not the number of keys. It uses the background budget, and sleeps for as long as it has worked.
//! - It also runs on a full disk.

use crate::domain::causality::{Actor, Hlc};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{DATABASES, StorageKey};
use crate::domain::object::gc::GcBounds;
use crate::domain::object::request::TRANSACTIONS;
use crate::domain::ring_config::Phase;
use crate::membership::Membership;
use crate::membership::view::View;
use crate::replica::Replica;
use crate::replica::gc::candidates::Reaped;
use crate::runtime::env::spawn_blocking;
use crate::runtime::throttle::task::Task;
use crate::runtime::ticks;
use crate::storage::error::StorageError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The shortest pause between two passes.
const PAUSE: Duration = Duration::from_secs(1);
/// The pause after a pass has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// The number of leaves processed in one step.
const LEAVES: usize = 256;
/// How long a request id is kept after its write is causally stable, so that a late retry does not write twice.
pub const ID_MEMORY_MS: u64 = 60 * 60 * 1000;

/// Runs the reaper. Never returns.
pub async fn run(membership: Arc<Membership>, replica: Arc<Replica>) {
    loop {
        ticks::pause(PAUSE).await;
        if is_broken(Mutation::ReapsByTimer) {
            replica.raise_gc_watermark(Hlc::from_ms(crate::runtime::env::wall_ms().saturating_sub(500)));
        }
        let is_stable = membership.view().phase == Phase::Stable;
        let knows_all = is_stable && !replica.is_rebuilding() && !replica.is_backfilling();
        if replica.gc_candidates.is_resting() || !knows_all || replica.keeps_copies() {
            continue;
        }
        if let Err(error) = pass(&membership, &replica, replica.gc_watermark()).await {
            tracing::warn!(%error, "could not remove deleted keys from the disk; will retry in a minute; check this node's disk");
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Visits every due leaf once.
async fn pass(membership: &Membership, replica: &Arc<Replica>, gc_watermark: Hlc) -> Result<(), StorageError> {
    for database in 0..DATABASES {
        for leaves in replica.gc_candidates.collectable_leaves(database, gc_watermark).chunks(LEAVES) {
            replica.throttle.allowed(Task::Reap).await;
            replica.writable().await;
            let begun = Instant::now();
            let (view, reaper, leaves) = (membership.view(), replica.clone(), leaves.to_vec());
            let reaping = spawn_blocking(move || reap(&reaper, &view, database, &leaves, gc_watermark));
            let reaped = reaping.await.map_err(|_| StorageError::Stopped)??;
            replica.throttle.take(Task::Reap, reaped.bytes).await;
            sleep(begun.elapsed()).await;
        }
    }
    Ok(())
}

fn reap(
    replica: &Arc<Replica>,
    view: &View,
    database: u8,
    leaves: &[u32],
    gc_watermark: Hlc,
) -> Result<Reaped, StorageError> {
    let n = usize::from(view.policies[usize::from(database)].n);
    let may = |key: &StorageKey| {
        let homes = view.ring.homes(view.ring.partitions().of(key.token()), n);
        homes.iter().any(|home| usize::from(*home) == view.me)
    };
    let is_member = |actor: &Actor| actor.node == TRANSACTIONS || view.index_of_tag(actor.node).is_some();
    let below = GcBounds {
        gc_watermark,
        drift_ms_max: replica.clock.drift_ms_max(),
        is_member: &is_member,
        ids_from: Hlc::from_ms(gc_watermark.ms().saturating_sub(ID_MEMORY_MS)),
    };
    let (batch, reaped) = replica.reap(database, leaves, &below, &may)?;
    replica.submit(batch, false, drop);
    Ok(reaped)
}
