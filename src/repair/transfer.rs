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
//!   four pages of 1 MiB are in memory.
//! - If this node's disk refuses writes, or too few old home nodes respond, the transfer reports the reason, waits, and
//!   resumes automatically.
//! - The handover starts when all nodes know that there is a single ring again, because until then this node still
//!   receives writes. This node compares with each home node, and sends only what that node lacks.
//! - A copy is deleted only when *every* home node has it on disk, and more than half of the voters confirm that this
//!   node's ring is the latest. Otherwise a home node might have been replaced without this node's knowledge, and the
//!   last copies would be deleted.
//! - Copies held for other nodes have hints, and are delivered by [`handoff`](crate::repair::handoff) instead.

use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::slot_set::databases_in;
use crate::domain::key::{DATABASES, Partition, StorageKey};
use crate::domain::ring_config::Phase;
use crate::dynamo::merkle::tree::Run;
use crate::dynamo::message::change::Progress;
use crate::dynamo::transfer::{Effect, Placement, Settings, Share, Transfer, shares};
use crate::membership::Membership;
use crate::membership::view::View;
use crate::peer::link::Link;
use crate::repair::exchange::compare::{compare_partitions, counts, give_one};
use crate::repair::exchange::peer::{Direction, Urgency};
use crate::repair::homes::homes_of;
use crate::repair::partition::{Cursor, Failed, Job, Purpose, commit, copy, drop_collected};
use crate::repair::stability::StabilityDriver;
use crate::replica::Replica;
use crate::runtime::env::{boxed, random_u64, spawn_blocking};
use crate::runtime::throttle::task::Task;
use crate::storage::commit::batch::Batch;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// How often the task checks whether the requests of earlier versions have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The pause before a blocked step is retried.
const AGAIN: Duration = Duration::from_millis(200);

/// The concurrency limit and retry pause for copying.
const SETTINGS: Settings = Settings { streams_max: 4, pause_ms: 250 };

/// A pre-copy waits this long for an unreachable node, because starting without it costs a second pass.
const ABSENCE_MAX: Duration = Duration::from_secs(3);

/// How often progress is reported to the other nodes.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// The minimum interval between log messages about blocked copying.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// The reason reported while an operator has paused the transfer.
const PAUSED: &str = "paused on this node; run DYN.BACKGROUND RESUME transfer to continue";

/// The reason reported while the handover cannot tell its strays from the copies that this node holds for others.
const HAS_ORPHANS: &str = "waiting for the search for copies whose hints were dropped";

/// The longest pause between two tries of the handover.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The context that the steps of one ring change share.
#[derive(Clone)]
struct Ctx {
    membership: Arc<Membership>,
    stability: Arc<StabilityDriver>,
    replica: Arc<Replica>,
    /// The version of the ring configuration that this change belongs to.
    version: u64,
    /// Whether this node has finished copying for any version in this incarnation.
    was_complete: Arc<AtomicBool>,
    /// The last pass that this node has completed, until the next one starts.
    copied: Arc<Mutex<Option<Pass>>>,
}

/// The shares that a node has copied under one version.
struct Pass {
    version: u64,
    shares: Arc<[Share]>,
}

impl Ctx {
    fn view(&self) -> Arc<View> {
        self.membership.view()
    }

    /// Returns once every member knows this version.
    async fn all_know(&self) {
        if is_broken(Mutation::CopyBeforeAllKnow) {
            return;
        }
        self.membership.until_change(|change| change.version == self.version && change.all_know).await;
    }
}

/// Takes this node through each ring change. Never returns.
pub async fn run(membership: Arc<Membership>, stability: Arc<StabilityDriver>, replica: Arc<Replica>) {
    let (was_complete, copied) = (Arc::default(), Arc::default());
    let mut ctx = Ctx { membership, stability, replica, version: 0, was_complete, copied };
    loop {
        ctx.version = ctx.view().version;
        tokio::select! {
            biased;
            () = ctx.membership.until_view(|view| view.version != ctx.version) => {}
            () = more_lost(&ctx.replica) => {}
            () = take_part(ctx.clone()) => {}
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
        Phase::PreCopy | Phase::Transfer => copy_gained(&ctx, &view, progress).await,
        Phase::Switched => ctx.membership.report(Progress { complete: true, ..progress }),
        Phase::Stable => hand_over_lost(&ctx, Progress { complete: true, ..progress }).await,
    }
    pending().await
}

/// The result of a stream or a comparison.
enum Ended {
    Streamed(usize),
    BrokeOff(usize, Option<StorageKey>, String),
    Compared(Vec<usize>),
    NotCompared(String),
}

/// Copies the partitions that this node gains, and returns once it has reported them as complete.
async fn copy_gained(ctx: &Ctx, view: &View, mut progress: Progress) {
    let mut planned = planned(view);
    if is_broken(Mutation::CompleteForEver) && ctx.was_complete.load(Ordering::Relaxed) {
        planned.clear();
    }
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
        let reachable = |node: NodeTag| view.node_of_tag(node).is_some_and(|node| node.is_reachable());
        let is_near = |node: NodeTag| view.node_of_tag(node).is_some_and(|node| !node.is_distant);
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
            Some(Err(_)) => return Box::pin(copy_gained(ctx, &view, Progress { complete: false, ..progress })).await,
            None => sleep(Duration::from_millis(20)).await,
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
        return Box::pin(copy_gained(ctx, view, progress)).await;
    }
    loop {
        let why = match is_durable(ctx).await {
            true if has_adopted(ctx) => break,
            true => "waiting for the GC watermarks of the other nodes; check that all of them are up".to_owned(),
            false => Failed::NoSpace.to_string(),
        };
        report_blocked(&mut progress, why, &mut warned);
        ctx.membership.report(progress.clone());
        sleep(AGAIN).await;
    }
    *ctx.copied.lock() = Some(Pass { version: ctx.version, shares: transfer.shares().clone() });
    ctx.was_complete.store(true, Ordering::Relaxed);
    (progress.complete, progress.trouble) = (true, String::new());
    let (version, bytes, seconds) = (ctx.version, progress.bytes_done, begun.elapsed().as_secs_f32());
    tracing::info!(version, bytes, seconds, "finished copying partitions to this node");
    ctx.membership.report(progress);
}

/// Waits until all nodes know the version, and this one has their highest GC watermark, which decides what is stale.
async fn all_ready(ctx: &Ctx) {
    ctx.all_know().await;
    while !has_adopted(ctx) {
        sleep(AGAIN).await;
    }
}

/// Returns once a node has been unreachable for [`ABSENCE_MAX`].
async fn some_node_down(ctx: &Ctx) {
    let mut all_up_at = Instant::now();
    while all_up_at.elapsed() < ABSENCE_MAX {
        sleep(AGAIN).await;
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
    let living = |node: u16| Some(view.node(node)).filter(|node| !node.is_dead).map(|node| node.tag);
    let mut planned = shares(view.me as u16, old, next, living);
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
    is_broken(Mutation::CopyBeforeAllKnow) || ctx.stability.has_adopted()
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
                for database in databases_in(share.databases) {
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
                compare_partitions(&ctx.membership, &ctx.replica, &view, (peer, Urgency::Wanted), Direction::Take, &of)
                    .await;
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
    let node = view.node_of_tag(source).ok_or("a node has left the cluster")?;
    let job = Job {
        replica: ctx.replica.clone(),
        view: view.clone(),
        partition: share.partition,
        is_wanted: Arc::new(move |key: &StorageKey| databases >> key.database() & 1 == 1),
        purpose: Purpose::Transfer,
    };
    if cursor.after.is_none() {
        if !is_broken(Mutation::StaleCopiesStay) {
            let sources = Vec::from_iter(share.sources.iter().filter_map(|tag| view.node_of_tag(*tag)));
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
    let (mine, theirs) = counts(link, &ctx.replica, share.databases, run).await.map_err(|error| error.to_string())?;
    Ok(mine < theirs / 2 || (mine == 0 && theirs > 0))
}

/// For each database, the partitions that this node holds without being their home node, in ascending order.
type Strays = BTreeMap<u8, Vec<u32>>;

/// Hands over all stray copies, and then keeps reporting whether this node holds copies for other nodes.
async fn hand_over_lost(ctx: &Ctx, mut progress: Progress) {
    ctx.membership.report(progress.clone());
    if ctx.version > 0 {
        ctx.all_know().await;
    }
    let mut pause = AGAIN;
    while let Err(why) = hand_over(ctx, &mut progress).await {
        tracing::debug!(reason = why, "still handing over");
        progress.trouble = why;
        ctx.membership.report(progress.clone());
        // Add jitter, because all nodes start at the same moment.
        sleep(pause * (512 + (random_u64() % 512) as u32) / 1024).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
    ctx.replica.strays_gone(ctx.version);
    (progress.to_hand_over, progress.trouble) = (0, String::new());
    loop {
        progress.empty = is_empty(ctx);
        ctx.membership.report(progress.clone());
        while progress.empty == is_empty(ctx) {
            sleep(AGAIN).await;
        }
    }
}

/// Whether removing this node would lose no data. A node outside the ring must also have stopped serving clients,
/// because it stores the writes that they send through it.
fn is_empty(ctx: &Ctx) -> bool {
    let view = ctx.view();
    let serves = ctx.membership.is_formed() && !ctx.replica.is_retired();
    !ctx.replica.keeps_copies() && (view.is_in_ring(view.me) || !serves)
}

/// Makes one attempt at the handover. An error says what blocks it; the progress made until then is kept.
async fn hand_over(ctx: &Ctx, progress: &mut Progress) -> Result<(), String> {
    if ctx.version == 0 {
        return Ok(());
    }
    if ctx.replica.is_backfilling() || ctx.replica.is_rebuilding() {
        return Err("waiting for this node to finish recounting or rebuilding its copies".to_owned());
    }
    if !ctx.replica.homes_with_orphans().is_empty() {
        return Err(HAS_ORPHANS.to_owned());
    }
    let view = ctx.view();
    let strays = strays(ctx, &view);
    let partitions: BTreeSet<u32> = strays.values().flatten().copied().collect();
    if partitions.is_empty() {
        return Ok(());
    }
    if progress.to_hand_over == 0 {
        tracing::info!(
            partitions = partitions.len(),
            "handing over partitions of which this node is no longer a home node"
        );
    }
    progress.to_hand_over = partitions.len() as u32;
    ctx.membership.report(progress.clone());
    for peer in (0..view.nodes.len()).filter(|peer| *peer != view.me) {
        if ctx.replica.throttle.is_paused(Task::Transfer) {
            return Err(PAUSED.to_owned());
        }
        give(ctx, &view, &strays, peer).await?;
    }
    let is_latest = is_broken(Mutation::DeletesUnasked) || ctx.membership.is_latest(ctx.version).await;

    if !is_latest {
        return Err("too few nodes have confirmed that this is the latest ring".to_owned());
    }
    let mut keys = 0;
    for (database, partitions) in strays {
        for partition in partitions {
            keys += delete(ctx, &view, database, Partition(partition as u16)).await?;
        }
    }
    ctx.replica.gc_candidates.note_handover();
    tracing::info!(keys, partitions = partitions.len(), "deleted the copies that were handed over to their home nodes");
    Ok(())
}

/// Deletes a database's strays in one partition, within the budget for background work. Returns their number.
async fn delete(ctx: &Ctx, view: &View, database: u8, partition: Partition) -> Result<u64, String> {
    let (from, to) = view.ring.partitions().range(partition);
    let (mut next, mut keys) = (Some(Bytes::copy_from_slice(&from)), 0);
    while let Some(from) = next {
        let replica = ctx.replica.clone();
        let step = move || replica.delete_strays(database, &from, to.as_ref().map(|to| to.as_slice()));
        let page = ctx.replica.throttle.work(Task::Transfer, step).await.map_err(|error| error.to_string())?;
        let (deleted, rest) = page.map_err(|error| error.to_string())?.ok_or(HAS_ORPHANS)?;
        (next, keys) = (rest, keys + deleted);
    }
    Ok(keys)
}

/// Sends one home node the data that it lacks in its partitions, and waits until all of it is on that node's disk.
async fn give(ctx: &Ctx, view: &View, strays: &Strays, peer: usize) -> Result<(), String> {
    let is_home = |database: u8, partition: u32| homes_of(view, Partition(partition as u16), database).contains(&peer);
    let shared = |database: u8| -> Vec<u32> {
        let of = strays.get(&database).into_iter().flatten();
        of.copied().filter(|partition| is_home(database, *partition)).collect()
    };
    if (0..DATABASES).all(|database| shared(database).is_empty()) {
        return Ok(());
    }
    if is_broken(Mutation::HandsOverToOne) {
        let first = strays.iter().find_map(|(database, partitions)| {
            homes_of(view, Partition(*partitions.first()? as u16), *database).first().copied()
        });
        if first != Some(peer) {
            return Ok(());
        }
    }
    let node = &view.nodes[peer];
    let with_address = |why: &dyn std::fmt::Display| format!("{}: {why}", node.address());
    let given =
        compare_partitions(&ctx.membership, &ctx.replica, view, (peer, Urgency::Wanted), Direction::Give, &shared);
    given.await.map_err(|error| with_address(&error))?;
    let link = node.link.as_ref().ok_or("there is no link to the other node")?;
    let Some(key) = some_key(ctx, view, &shared).await? else { return Ok(()) };
    let conflict = view.policy_of(&key).conflict;
    give_one(link, &ctx.replica, key, conflict).await.map_err(|error| with_address(&error))
}

/// Returns any local key in the given partitions.
async fn some_key(
    ctx: &Ctx,
    view: &View,
    shared: &(dyn Fn(u8) -> Vec<u32> + Send + Sync),
) -> Result<Option<StorageKey>, String> {
    let partitions = view.ring.partitions();
    let of = |database: u8| shared(database).into_iter().map(move |partition| (database, partition));
    for (database, partition) in (0..DATABASES).flat_map(of).collect::<Vec<_>>() {
        let (replica, (from, to)) = (ctx.replica.clone(), partitions.range(Partition(partition as u16)));
        let reading = spawn_blocking(move || replica.first_key(database, &from, to.as_ref().map(|to| to.as_slice())));
        let key = reading.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        if key.is_some() {
            return Ok(key);
        }
    }
    Ok(None)
}

/// Finds the partitions in which this node holds keys although it is not their home node.
fn strays(ctx: &Ctx, view: &View) -> Strays {
    let (trees, partitions) = (&ctx.replica.trees, view.ring.partitions().count());
    let bits = partitions.trailing_zeros() as u8;
    let runs: Vec<Run> = (0..partitions).filter_map(|partition| Run::new(bits, partition)).collect();
    let mut strays = Strays::new();
    for database in (0..DATABASES).filter(|database| trees.held() >> database & 1 == 1) {
        for (partition, sum) in (0..partitions).zip(trees.sums(database, &runs)) {
            if sum.count > 0 && !homes_of(view, Partition(partition as u16), database).contains(&view.me) {
                strays.entry(database).or_default().push(partition);
            }
        }
    }
    strays
}
