//! Copies partitions to this node, by driving [`crate::dynamo::transfer::Transfer`].

use super::ctx::{AGAIN, Ctx, Pass};
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::ring_config::Phase;
use crate::dynamo::merkle::tree::Run;
use crate::dynamo::message::change::Progress;
use crate::dynamo::transfer::{Effect, Placement, Settings, Share, Transfer, shares};
use crate::membership::view::View;
use crate::peer::link::Link;
use crate::repair::exchange::compare;
use crate::repair::exchange::peer::Direction;
use crate::repair::partition::copy::{Cursor, commit, copy};
use crate::repair::partition::job::{Failed, Job, Purpose};
use crate::repair::partition::stale::drop_collected;
use crate::runtime::env::boxed;
use crate::runtime::throttle::task::Task;
use crate::storage::commit::batch::Batch;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// The concurrency limit and retry pause for copying.
const SETTINGS: Settings = Settings { streams_max: 4, pause_ms: 250 };

/// A pre-copy waits this long for an unreachable node, because starting without it costs a second pass.
const ABSENCE_MAX: Duration = Duration::from_secs(3);

/// How often progress is reported to the other nodes.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// The minimum interval between log messages about blocked copying.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// The reason reported while an operator has paused the transfer.
pub(super) const PAUSED: &str = "paused on this node; run DYN.BACKGROUND RESUME transfer to continue";

/// The result of a stream or a comparison.
enum Ended {
    Streamed(usize),
    BrokeOff(usize, Option<StorageKey>, String),
    Compared(Vec<usize>),
    NotCompared(String),
}

/// Copies the partitions that this node gains, and returns once it has reported them as complete.
pub(super) async fn run(ctx: &Ctx, view: &View, mut progress: Progress) {
    let planned = planned(view);
    let planned = if is_broken(Mutation::CompleteForEver) && ctx.was_complete.load(Ordering::Relaxed) {
        Vec::new()
    } else {
        planned
    };
    let mut transfer = Transfer::new(SETTINGS, planned.into());
    let previous = ctx.copied.lock().take();
    if previous.is_some_and(|pass| pass.version + 1 == ctx.version && pass.shares == *transfer.shares()) {
        // The stale copies are gone, and looking for them again would ask the old home nodes about every key.
        transfer.skip_streams();
    }
    progress.partitions = partitions(transfer.shares());
    progress.complete = transfer.is_complete();
    ctx.membership.report(progress.clone());
    if progress.complete {
        return;
    }
    let is_early = tokio::select! {
        biased;
        () = all_ready(ctx) => false,
        () = some_node_down(ctx), if view.phase == Phase::PreCopy => true,
    };
    tracing::info!(version = ctx.version, partitions = progress.partitions, "copying partitions to this node");
    let (begun, bytes) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let (mut work, mut warned) = (JoinSet::new(), None);
    while !transfer.is_complete() {
        let (now_ms, view) = (begun.elapsed().as_millis() as u64, ctx.view());
        let reachable = |node: NodeTag| view.index_of_tag(node).is_some_and(|at| view.nodes[at].is_reachable());
        let is_near = |node: NodeTag| view.index_of_tag(node).is_some_and(|at| !view.nodes[at].is_distant);
        for effect in transfer.next(now_ms, reachable, is_near) {
            work.spawn(boxed(carry_out(ctx.clone(), effect, transfer.shares().clone(), bytes.clone())));
        }
        let ended = timeout(REPORT_EVERY, work.join_next()).await.ok().flatten();
        let now_ms = begun.elapsed().as_millis() as u64;
        match ended {
            Some(Ok(Ended::Streamed(share))) => {
                transfer.streamed(share);
                progress.trouble.clear();
            }
            Some(Ok(Ended::BrokeOff(share, after, why))) => {
                transfer.broke_off(share, after, now_ms);
                report_blocked(&mut progress, why, &mut warned);
            }
            Some(Ok(Ended::Compared(shares))) => {
                transfer.compared(&shares);
                progress.trouble.clear();
            }
            Some(Ok(Ended::NotCompared(why))) => {
                transfer.not_compared(now_ms);
                report_blocked(&mut progress, why, &mut warned);
            }
            // A task panicked. It is not known which one, so restart the whole transfer.
            Some(Err(_)) => return Box::pin(run(ctx, &view, Progress { complete: false, ..progress })).await,
            None => tokio::time::sleep(Duration::from_millis(20)).await,
        }
        match ctx.replica.throttle.is_paused(Task::Transfer) {
            true => progress.trouble = PAUSED.to_owned(),
            false if progress.trouble == PAUSED => progress.trouble.clear(),
            false => {}
        }
        estimate(&mut progress, &transfer, bytes.load(Ordering::Relaxed), begun.elapsed());
        ctx.membership.report(progress.clone());
    }
    if is_early {
        // The copies exist again, but those that were collected meanwhile have yet to be dropped (rule 13).
        all_ready(ctx).await;
        return Box::pin(run(ctx, view, progress)).await;
    }
    while !(is_durable(ctx).await && has_adopted(ctx)) {
        report_blocked(&mut progress, Failed::NoSpace.to_string(), &mut warned);
        ctx.membership.report(progress.clone());
        tokio::time::sleep(AGAIN).await;
    }
    *ctx.copied.lock() = Some(Pass { version: ctx.version, shares: transfer.shares().clone() });
    ctx.was_complete.store(true, Ordering::Relaxed);
    (progress.complete, progress.trouble) = (true, String::new());
    let seconds = begun.elapsed().as_secs_f32();
    tracing::info!(
        version = ctx.version,
        bytes = progress.bytes_done,
        seconds,
        "finished copying partitions to this node"
    );
    ctx.membership.report(progress);
}

/// Waits until all nodes know the version, and this one has their highest GC watermark, which decides what is stale.
async fn all_ready(ctx: &Ctx) {
    ctx.all_know().await;
    while !has_adopted(ctx) {
        tokio::time::sleep(AGAIN).await;
    }
}

/// Returns once a node has been unreachable for [`ABSENCE_MAX`].
async fn some_node_down(ctx: &Ctx) {
    let mut all_up_at = Instant::now();
    while all_up_at.elapsed() < ABSENCE_MAX {
        tokio::time::sleep(AGAIN).await;
        if ctx.view().nodes.iter().all(|node| node.is_dead || node.is_reachable()) {
            all_up_at = Instant::now();
        }
    }
}

/// Records in the progress report why copying is blocked, and logs the reason at a limited rate.
fn report_blocked(progress: &mut Progress, why: String, warned: &mut Option<Instant>) {
    if warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
        tracing::warn!(version = progress.version, reason = why, "copying partitions to this node is blocked");
        *warned = Some(Instant::now());
    }
    progress.trouble = why;
}

/// Returns the shares that this node has to copy under this view.
fn planned(view: &View) -> Vec<Share> {
    let Some(next) = &view.other else { return Vec::new() };
    let old = Placement { ring: &view.ring, policies: &view.policies };
    let next = Placement { ring: &next.ring, policies: &next.policies };
    let living = |node: u16| Some(&view.nodes[usize::from(node)]).filter(|node| !node.is_dead).map(|node| node.tag);
    let planned = shares(view.me as u16, old, next, living);
    let mut planned = planned;
    if is_broken(Mutation::CopyFromOne) {
        planned.iter_mut().for_each(|share| share.needed = 1);
    }
    if is_broken(Mutation::StaysWithoutComparing) {
        planned.retain(|share| share.is_new);
    }
    planned
}

/// Counts the distinct partitions in `shares`, which must be sorted by partition.
fn partitions(shares: &[Share]) -> u32 {
    shares.chunk_by(|one, next| one.partition == next.partition).count() as u32
}

fn estimate(progress: &mut Progress, transfer: &Transfer, bytes: u64, took: Duration) {
    let (streamed, all) = (transfer.streams_done() as u64, transfer.shares().len() as u64);
    // The last partition counts as done only when all of them have been compared.
    let copied = (u64::from(progress.partitions) * streamed / all.max(1)) as u32;
    progress.partitions_done = copied.min(progress.partitions.saturating_sub(u32::from(!transfer.is_complete())));
    progress.bytes_done = bytes;
    progress.bytes = (bytes * all).checked_div(streamed).unwrap_or_default();
    progress.bytes_per_s = (u128::from(bytes) * 1000 / took.as_millis().max(1)) as u64;
}

/// Whether this node's GC watermark is at least as high as every other node's. This is false until all nodes have
/// learned of this version.
fn has_adopted(ctx: &Ctx) -> bool {
    if is_broken(Mutation::CopyBeforeAllKnow) {
        return true;
    }
    ctx.stability.has_adopted()
}

/// Fsyncs everything received so far, and returns whether that succeeded.
async fn is_durable(ctx: &Ctx) -> bool {
    is_broken(Mutation::CompleteBeforeSync) || commit(&ctx.replica, Batch::new(), true).await.is_ok()
}

async fn carry_out(ctx: Ctx, effect: Effect, all: Arc<[Share]>, bytes: Arc<AtomicU64>) -> Ended {
    match effect {
        Effect::Stream { share, source, after } => {
            let mut cursor = Cursor { after, ..Cursor::default() };
            match stream(&ctx, &all[share], source, &mut cursor, &bytes).await {
                Ok(()) => Ended::Streamed(share),
                Err(why) => Ended::BrokeOff(share, cursor.after, why),
            }
        }
        Effect::Compare { shares, source } => {
            let mut partitions: BTreeMap<u8, Vec<u32>> = BTreeMap::new();
            for share in shares.iter().map(|at| &all[*at]) {
                for database in (0..16u8).filter(|database| share.databases >> database & 1 == 1) {
                    partitions.entry(database).or_default().push(u32::from(share.partition.0));
                }
            }
            ctx.replica.throttle.allowed(Task::Transfer).await;
            let view = ctx.view();
            let Some(peer) = view.index_of_tag(source) else {
                return Ended::NotCompared("a node has left the cluster".into());
            };
            let of = |database: u8| partitions.get(&database).cloned().unwrap_or_default();
            let compared =
                compare::compare_partitions(&ctx.membership, &ctx.replica, &view, peer, Direction::Take, &of).await;
            match compared {
                Ok(_) => Ended::Compared(shares),
                Err(error) => Ended::NotCompared(format!("{}: {error}", view.nodes[peer].address())),
            }
        }
    }
}

/// Copies a share from `source`, from the cursor on.
async fn stream(
    ctx: &Ctx,
    share: &Share,
    source: NodeTag,
    cursor: &mut Cursor,
    bytes: &AtomicU64,
) -> Result<(), String> {
    let (view, databases) = (ctx.view(), share.databases);
    let node_of = |tag: &NodeTag| view.index_of_tag(*tag).map(|at| &view.nodes[at]);
    let node = node_of(&source).ok_or("a node has left the cluster")?;
    let job = Job {
        replica: ctx.replica.clone(),
        view: view.clone(),
        partition: share.partition,
        is_wanted: Arc::new(move |key: &StorageKey| databases >> key.database() & 1 == 1),
        purpose: Purpose::Transfer,
    };
    if cursor.after.is_none() {
        if !is_broken(Mutation::StaleCopiesStay) {
            let sources = Vec::from_iter(share.sources.iter().filter_map(node_of));
            let checked = drop_collected(&job, &sources, ctx.replica.gc_watermark(), &|| true).await;
            if let values @ 1.. = checked.map_err(|error| error.to_string())?.dropped {
                tracing::info!(values, "dropped old copies that their home nodes had deleted or overwritten long ago");
            }
        }
        let link = node.link.as_ref().ok_or("there is no link to the other node")?;
        if !is_mostly_missing(ctx, &view, share, link).await? {
            return Ok(());
        }
    }
    copy(&job, node, cursor, bytes).await.map_err(|error| error.to_string())
}

/// Whether most of a share is missing locally. Smaller differences are left to the comparison.
async fn is_mostly_missing(ctx: &Ctx, view: &View, share: &Share, link: &Link) -> Result<bool, String> {
    let bits = view.ring.partitions().count().trailing_zeros() as u8;
    let Some(run) = Run::new(bits, u32::from(share.partition.0)) else { return Ok(true) };
    let counts = compare::counts(link, &ctx.replica, share.databases, run).await;
    let (mine, theirs) = counts.map_err(|error| error.to_string())?;
    Ok(mine < theirs / 2 || (mine == 0 && theirs > 0))
}
