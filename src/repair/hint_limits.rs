//! Keeps hints within their limits, by driving [`crate::dynamo::handoff::hint_limits`] (Dynamo paper §4.6). A copy
//! whose hint was dropped is an *orphan*, and is found again by a search.
//!
//! # Contract
//! - The current ring determines which copies are orphans: every copy of a key of which this node is not a home node.
//!   If the membership changes during a search, the search is abandoned and restarted later. The orphan marker stays
//!   until a search has finished.
//! - A search is limited both by the background budget and by the rate at which the home node accepts the copies found.

use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::dynamo::handoff::ALL_HOMES;
use crate::dynamo::handoff::hint_limits::{HintLimits, HintScheduler, HintTask, HomeHints};
use crate::membership::Membership;
use crate::membership::view::View;
use crate::repair::homes::{homes, is_home, is_reachable};
use crate::replica::Replica;
use crate::replica::hints::rescan::HintFor;
use crate::runtime::env::{spawn_blocking, wall_ms};
use crate::runtime::throttle::task::Task;
use crate::runtime::ticks;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often the hints are checked against their limits.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often a search checks whether the home node has accepted the copies found so far.
const ROOM_PAUSE: Duration = Duration::from_millis(100);

/// Keeps hints within their limits, and never returns. The hints and orphan markers of earlier incarnations must have
/// been loaded first.
pub async fn run(membership: Arc<Membership>, replica: Arc<Replica>) {
    let begun = Instant::now();
    let mut machine = HintScheduler::default();
    let mut polls = ticks::interval(POLL_INTERVAL);
    loop {
        polls.tick().await;
        let view = membership.view();
        // The limits apply even while handoff is paused. Only the search for orphans stops.
        let is_paused = replica.throttle.is_paused(Task::Handoff);
        let all_hints: Vec<HomeHints> = replica.home_hints(|home| !is_paused && is_reachable(&view, home));
        let now_ms = begun.elapsed().as_millis() as u64;
        let ended = match machine.next(now_ms, replica.hint_limits(), &all_hints) {
            None => continue,
            Some(HintTask::Trim(home)) => trim(&replica, home).await,
            Some(HintTask::Rescan(home)) => rescan(&membership, &replica, view, home).await,
        };
        if let Err(error) = ended {
            tracing::error!(%error, "could not drop old hints; nothing was lost; will retry; check this node's disk");
        }
        machine.ended();
    }
}

async fn trim(replica: &Arc<Replica>, home: NodeTag) -> Result<(), StorageError> {
    let replica = replica.clone();
    let trimmed = spawn_blocking(move || replica.trim(home, wall_ms())).await;
    trimmed.unwrap_or(Err(StorageError::Stopped)).map(drop)
}

/// Scans all local copies and creates hints for those that `home` needs, so that handoff delivers them.
async fn rescan(
    membership: &Arc<Membership>,
    replica: &Arc<Replica>,
    view: Arc<View>,
    home: NodeTag,
) -> Result<(), StorageError> {
    let opener = replica.clone();
    spawn_blocking(move || opener.accept_hints(home)).await.unwrap_or(Err(StorageError::Stopped))?;
    let mut after: Option<Bytes> = None;
    loop {
        if replica.throttle.is_paused(Task::Handoff) {
            return Ok(());
        }
        while !has_room(replica.hint_limits(), replica, home) {
            if !is_reachable(&membership.view(), home) {
                return Ok(());
            }
            sleep(ROOM_PAUSE).await;
        }
        let (seeker, members) = (replica.clone(), view.clone());
        let page = spawn_blocking(move || seeker.rescan(after.as_ref(), wall_ms(), |key| wanted(&members, key, home)));
        let page = page.await.unwrap_or(Err(StorageError::Stopped))?;
        replica.throttle.take(Task::Handoff, page.bytes).await;
        if membership.view().epoch != view.epoch {
            return Ok(());
        }
        match page.last {
            Some(last) => after = Some(last),
            None => break,
        }
    }
    let replica = replica.clone();
    spawn_blocking(move || replica.clear_orphans(home)).await.unwrap_or(Err(StorageError::Stopped))?;
    tracing::info!(home = format!("{:016x}", home.0), "restored the hints of all copies held for this home node");
    Ok(())
}

fn has_room(bounds: HintLimits, replica: &Replica, home: NodeTag) -> bool {
    bounds.has_room(replica.hinted_bytes(home))
}

/// Decides which hint a copy gets during a search for the orphans of `home`. If `home` is unknown or no longer a home
/// node of the key, the copy goes to all of the key's home nodes.
fn wanted(view: &View, key: &StorageKey, home: NodeTag) -> HintFor {
    if is_home(view, key) {
        return HintFor::No;
    }
    match view.index_of_tag(home) {
        Some(index) if homes(view, key).contains(&index) => HintFor::By(home),
        Some(_) => HintFor::Unhinted(ALL_HOMES),
        None => HintFor::By(ALL_HOMES),
    }
}

/// Whether a node with an orphan marker may still need a copy of this key.
pub(super) fn may_want(view: &View, key: &StorageKey, marked: NodeTag) -> bool {
    view.index_of_tag(marked).is_none_or(|index| homes(view, key).contains(&index))
}
