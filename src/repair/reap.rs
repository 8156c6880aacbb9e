//! The reaper: garbage-collects tombstones, expired values and old context entries below the watermark, in the
//! background ([`crate::dynamo::stability`]).
//!
//! # Contract
//! - It collects only at or below this node's GC watermark, and only keys of which this node is a complete home node.
//!   It skips hinted copies, because such a copy may still need what would be collected.
//! - It pauses during a ring change, because a new home node may still hold values whose tombstones would be collected
//!   ([`crate::repair::transfer`]).
//! - It pauses while the due index is being rebuilt
//!   ([`crate::replica::summary::backfill`]).
//! - Each pass reads only the keys that are [due](crate::replica::summary::due_index), so its cost follows the
//!   garbage and not the number of keys. It uses the background budget, and sleeps for as long as it has worked.
//! - It also runs on a full disk.
//! - It keeps the metric for the most siblings up to date.

use super::on_disk;
use crate::domain::causality::{Actor, Hlc};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::request::TRANSACTIONS;
use crate::domain::object::request_ids::ID_MEMORY_MS;
use crate::domain::ring_config::Phase;
use crate::membership::Membership;
use crate::membership::view::View;
use crate::replica::Replica;
use crate::replica::gc::candidates::{Reaped, collectable_before};
use crate::replica::summary::due_index::Consumer;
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

/// Runs the reaper. Never returns.
pub async fn run(membership: Arc<Membership>, replica: Arc<Replica>) {
    loop {
        ticks::pause(PAUSE).await;
        if replica.most_siblings() > 0 {
            let replica = replica.clone();
            // A failure only leaves the metric too high until the next attempt.
            let _ = spawn_blocking(move || replica.recount_siblings()).await;
        }
        if is_broken(Mutation::ReapsByTimer) {
            replica.raise_gc_watermark(Hlc::from_ms(crate::runtime::env::wall_ms().saturating_sub(500)));
        }
        let is_stable = membership.view().phase == Phase::Stable;
        let knows_all = is_stable && !replica.is_rebuilding() && !replica.is_backfilling();
        if replica.gc_candidates.is_resting() || !knows_all {
            continue;
        }
        if let Err(error) = pass(&membership, &replica, replica.gc_watermark()).await {
            tracing::warn!(%error, "could not remove deleted keys from the disk; will retry in a minute; check this node's disk");
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Visits every due key once.
async fn pass(membership: &Membership, replica: &Arc<Replica>, gc_watermark: Hlc) -> Result<(), StorageError> {
    let before = collectable_before(gc_watermark, replica.clock.expiry_margin_ms(gc_watermark));
    let mut has_more = replica.is_due(Consumer::Reaper, before);
    while has_more {
        replica.throttle.allowed(Task::Reap).await;
        replica.writable().await;
        let begun = Instant::now();
        let view = membership.view();
        let reaped = on_disk(replica, move |replica| reap(replica, &view, gc_watermark)).await?;
        replica.throttle.take(Task::Reap, reaped.bytes).await;
        sleep(begun.elapsed()).await;
        has_more = reaped.has_more;
    }
    Ok(())
}

fn reap(replica: &Arc<Replica>, view: &View, gc_watermark: Hlc) -> Result<Reaped, StorageError> {
    let may = |key: &StorageKey| {
        view.read_homes(key).contains(&(view.me as u16))
            && (!replica.keeps_copies() || matches!(replica.is_hinted(key, |_| true), Ok(Some(false))))
    };
    let is_member = |actor: &Actor| actor.node == TRANSACTIONS || view.index_of_tag(actor.node).is_some();
    let below = GcBounds {
        gc_watermark,
        drift_ms_max: replica.clock.expiry_margin_ms(gc_watermark),
        is_member: &is_member,
        ids_from: Hlc::from_ms(gc_watermark.ms().saturating_sub(ID_MEMORY_MS)),
        settled: replica.settled_watermark(),
    };
    let (batch, reaped) = replica.reap(&below, &may)?;
    replica.submit(batch, false, drop);
    Ok(reaped)
}
