//! Takes this node through a ring change (Dynamo paper §4.9): reports its progress, copies the partitions that it
//! gains, and hands over those that it loses. [`crate::dynamo::transfer`] decides what to copy from which node.
//!
//! # Contract
//! - Each version of the ring configuration starts afresh: progress and reports from another version do not count. Data
//!   that was already copied stays, and partitions that are equal are not sent again, so copying effectively resumes
//!   where it stopped.
//! - A version is *known* on this node once every request that started under an earlier version has ended.
//! - Copying starts when all nodes know the version, because until then a coordinator may write without the new home
//!   nodes. A share is complete when it has been compared leaf by leaf with enough old home nodes, and all of it is
//!   fsynced.
//! - All transferred data is charged to the background budget ([`crate::runtime::throttle`]) on both nodes. At most
//!   [`STREAMS`](self) pages of 1 MiB are in memory.
//! - If this node's disk refuses writes, or too few old home nodes respond, the transfer reports the reason, waits, and
//!   resumes automatically.

mod ctx;

mod copy;
mod hand_over;

use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::ring_config::Phase;
use crate::dynamo::message::change::Progress;
use crate::membership::Membership;
use crate::repair::stability::StabilityDriver;
use crate::replica::Replica;
use ctx::{AGAIN, Ctx};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How often the task checks whether the requests of earlier versions have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Takes this node through each ring change. Never returns.
pub async fn run(membership: Arc<Membership>, stability: Arc<StabilityDriver>, replica: Arc<Replica>) {
    let mut versions = membership.versions();
    let (was_complete, copied) = (Arc::default(), Arc::default());
    loop {
        versions.borrow_and_update();
        let version = membership.view().version;
        let ctx = Ctx {
            membership: membership.clone(),
            stability: stability.clone(),
            replica: replica.clone(),
            version,
            was_complete: Arc::clone(&was_complete),
            copied: Arc::clone(&copied),
        };
        tokio::select! {
            biased;
            // The sender lives as long as this task holds the membership.
            _ = versions.changed() => {}
            () = more_lost(&replica) => {}
            () = take_part(ctx) => {}
        }
    }
}

/// Waits until this node loses more copies, which invalidates the progress that it has reported.
async fn more_lost(replica: &Replica) {
    let losses = replica.losses_found();
    while replica.losses_found() == losses {
        sleep(AGAIN).await;
    }
}

async fn take_part(ctx: Ctx) {
    let view = ctx.view();
    if view.version != ctx.version {
        return;
    }
    let mut progress = Progress { version: ctx.version, ..Progress::default() };
    // Replace the report for the earlier version, which no longer counts.
    ctx.membership.report(progress.clone());
    // The view is already published, so every request that enters an epoch from now on uses it.
    let earlier = ctx.replica.in_flight.advance();
    while !earlier.has_ended() && !is_broken(Mutation::KnowsTooEarly) {
        sleep(POLL_INTERVAL).await;
    }
    progress.knows = true;
    // The node cannot report its data as complete until the rebuild has finished.
    while ctx.replica.is_rebuilding() {
        ctx.membership.report(progress.clone());
        sleep(AGAIN).await;
    }
    match view.phase {
        Phase::PreCopy | Phase::Transfer => copy::run(&ctx, &view, progress).await,
        Phase::Switched => ctx.membership.report(Progress { complete: true, ..progress }),
        Phase::Stable => hand_over::run(&ctx, Progress { complete: true, ..progress }).await,
    }
    pending().await
}
