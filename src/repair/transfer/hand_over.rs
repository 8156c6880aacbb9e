//! Hands over the partitions of which this node is no longer a home node, and then deletes its copies.
//!
//! # Contract
//! - A copy is deleted only when *every* home node has it on disk, and more than half of the voters confirm that this
//!   node's ring is the latest. Otherwise a home node might have been replaced without this node's knowledge, and the
//!   last copies would be deleted.
//! - The handover starts when all nodes know that there is a single ring again, because until then this node still
//!   receives writes.
//! - This node compares with each home node, and sends only what that node lacks.
//! - Copies held for other nodes have hints, and are delivered by [`handoff`](crate::repair::handoff) instead.

use super::copy::PAUSED;
use super::ctx::{AGAIN, Ctx};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{DATABASES, Partition, StorageKey};
use crate::dynamo::merkle::tree::Run;
use crate::dynamo::message::change::Progress;
use crate::membership::view::View;
use crate::repair::exchange::compare;
use crate::repair::exchange::peer::Direction;
use crate::repair::homes::homes_of;
use crate::runtime::env::{random_u64, spawn_blocking};
use crate::runtime::throttle::task::Task;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The longest pause between two tries.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// For each database, the partitions that this node holds without being their home node, in ascending order.
type Strays = BTreeMap<u8, Vec<u32>>;

/// Hands over all stray copies, and then keeps reporting whether this node holds copies for other nodes.
pub(super) async fn run(ctx: &Ctx, mut progress: Progress) {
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
        tokio::time::sleep(pause * (512 + (random_u64() % 512) as u32) / 1024).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
    ctx.replica.strays_gone(ctx.version);
    (progress.to_hand_over, progress.trouble) = (0, String::new());
    loop {
        progress.empty = is_empty(ctx);
        ctx.membership.report(progress.clone());
        while progress.empty == is_empty(ctx) {
            tokio::time::sleep(AGAIN).await;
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
        return Err("waiting for the search for copies whose hints were dropped".to_owned());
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
        let (deleted, rest) = page.map_err(|error| error.to_string())?;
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
    let given = compare::compare_partitions(&ctx.membership, &ctx.replica, view, peer, Direction::Give, &shared);
    given.await.map_err(|error| with_address(&error))?;
    let link = node.link.as_ref().ok_or("there is no link to the other node")?;
    let Some(key) = some_key(ctx, view, &shared).await? else { return Ok(()) };
    let conflict = view.policies[usize::from(key.database())].conflict;
    compare::give_one(link, &ctx.replica, key, conflict).await.map_err(|error| with_address(&error))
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
