//! Rebuilds this node's copies from the other homes after a loss on disk.
//!
//! # Contract
//! - While a node rebuilds, its copies take in writes but answer no reads ([`Replica::is_rebuilding`]); coordinators turn to the
//!   other homes, and it coordinates only what no other home can.
//! - A write acknowledged W times lies on at least W−1 other homes, so N−W+1 others hold every one of them between them. A
//!   partition is rebuilt once that many have given all they hold; absence on any of them covers nothing. Homes that fill
//!   up themselves give what they have and count only when *all* other homes have answered: there is no more to be had.
//! - A sibling that lies here, is settled by the highest GC watermark of those homes, and is held by no complete one of them, was
//!   forgotten by them while what covered it here was lost: it goes ([`Replica::forget_stable`]), once all have answered.
//!   Until then it can be neither trusted nor dropped, and the partition is not rebuilt: it would be given to others as this
//!   node's own. That they hold the *key* says nothing: the value that overwrote it does not tell once its context has shrunk.
//! - A page is asked for by the number of its partition, which means the same only to nodes that go by the same ring: others are
//!   not asked, and do not answer. When partitions are split meanwhile, all begin anew.
//! - Pages are bounded, asked one at a time, and asked again when a home is away; a partition done stays done.

use super::COPIES_TIMEOUT;
use crate::causality::{Dot, Hlc, NodeId};
use crate::env::spawn_blocking;
use crate::key::{Partition, Partitions, StorageKey};
use crate::membership::Membership;
use crate::membership::view::{Policies, View};
use crate::message::data::Refusal;
use crate::message::rebuild::{Page, RebuildRequest};
use crate::object::Object;
use crate::peer::link::Link;
use crate::replica::Replica;
use crate::storage::batch::Batch;
use crate::throttle::task::Task;
use bytes::Bytes;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

/// How long to wait before homes that were away are asked again.
const PAUSE: Duration = Duration::from_millis(500);

/// How often the log says that it still waits for the same thing.
const TELL_EVERY: Duration = Duration::from_secs(60);

/// Why a partition is not rebuilt yet.
#[derive(Debug, thiserror::Error)]
enum NotRebuilt {
    #[error("{answered} of {needed} other homes have given their copies")]
    HomesAway { answered: usize, needed: usize },
    #[error("{keys} keys lie here that none of {answered} other homes has; another one is away that may know why")]
    Unjudged { keys: usize, answered: usize },
    #[error("storing the copies failed: {0}")]
    Storage(String),
    #[error("the number of partitions has changed")]
    Renumbered,
}

/// Fills this node up after its last loss, then lets it answer reads. Ends when done, or when more was lost meanwhile.
pub async fn run(membership: &Membership, replica: &Arc<Replica>) {
    let loss = replica.losses_found();
    let all = |partitions: Partitions| -> Vec<Partition> { (0..partitions.count() as u16).map(Partition).collect() };
    let mut partitions = membership.view().ring.partitions();
    let mut left = all(partitions);
    tracing::warn!("rebuilding from the other homes; reads are left to them until that is done");
    let mut told: Option<(String, Instant)> = None;
    loop {
        let mut still = Vec::new();
        let mut reason = None;
        for (at, partition) in left.iter().copied().enumerate() {
            replica.rebuild_left(left.len() - at + still.len());
            let view = membership.view();
            let rebuilt = match view.ring.partitions() == partitions {
                true => rebuild_partition(membership, view, replica, partition).await,
                false => Err(NotRebuilt::Renumbered),
            };
            if let Err(error) = rebuilt {
                reason = Some(error);
                still.push(partition);
            }
        }
        left = still;
        let present = membership.view().ring.partitions();
        if present != partitions {
            (partitions, left, reason) = (present, all(present), Some(NotRebuilt::Renumbered));
        }
        let Some(reason) = reason else { break };
        let why = reason.to_string();
        if told.as_ref().is_none_or(|(last, at)| *last != why || at.elapsed() >= TELL_EVERY) {
            tracing::warn!(partitions = left.len(), reason = why, "still rebuilding; see to the homes that are away");
            told = Some((why, Instant::now()));
        }
        tokio::time::sleep(PAUSE).await;
    }
    replica.rebuild_left(0);
    if !replica.rebuilt(loss) {
        return;
    }
    tracing::warn!("rebuilt: every partition has been taken from the other homes; reads are answered again");
}

async fn rebuild_partition(
    membership: &Membership,
    view: Arc<View>,
    replica: &Arc<Replica>,
    partition: Partition,
) -> Result<(), NotRebuilt> {
    let widest = view.policies.iter().map(|policy| usize::from(policy.n)).max().unwrap_or(1);
    let homes = view.ring.homes(partition, widest);
    if !homes.iter().any(|home| usize::from(*home) == view.me) {
        return Ok(());
    }
    let needed = view.policies.iter().map(|policy| usize::from(policy.n - policy.w) + 1).max().unwrap_or(1);
    let needed = needed.min(homes.len() - 1);
    let (mut answered, mut rebuilding) = (0, 0);
    let mut given = Given { gc_watermark: replica.gc_watermark(), ..Given::default() };
    for home in homes.iter().copied().filter(|home| usize::from(*home) != view.me) {
        let node = &view.nodes[usize::from(home)];
        let can_answer = node.is_reachable() && membership.is_in_step(&view, &node.id);
        let Some(link) = node.link.as_ref().filter(|_| can_answer) else { continue };
        match copy(link, replica, &view, partition, &mut given).await? {
            Copied::Whole => {
                answered += 1;
                given.by.push(home);
            }
            Copied::Rebuilding => rebuilding += 1,
            Copied::Broken => {}
        }
    }
    let all = answered + rebuilding == homes.len() - 1;
    if answered < needed && !all {
        return Err(NotRebuilt::HomesAway { answered, needed });
    }
    // Where every other home rebuilds, nobody has forgotten anything for certain.
    if answered > 0 {
        judge(replica, view.clone(), partition, given, all.then_some(answered).ok_or(answered)).await?;
    }
    Ok(())
}

/// What complete homes hold.
#[derive(Default)]
struct Given {
    /// Which homes those are.
    by: Vec<u16>,
    /// Hashes of the siblings, each with its key.
    siblings: HashSet<u128>,
    /// Keys of damaged records: nobody knows what they held.
    damaged: HashSet<StorageKey>,
    /// The highest GC watermark of all that were asked, and this node's, each from before that one looked.
    gc_watermark: Hlc,
}

fn hash(key: &StorageKey, dot: &Dot) -> u128 {
    let mut hash = Xxh3::new();
    hash.update(key.as_bytes());
    [dot.hlc.0, dot.actor.node.0, dot.actor.actor_epoch.0].iter().for_each(|word| hash.update(&word.to_le_bytes()));
    hash.digest128()
}

/// Forgets what is left here of a settled past that all other homes have forgotten: the loss took what covered it.
/// `answered`: how many other homes did; an error: not all.
async fn judge(
    replica: &Arc<Replica>,
    view: Arc<View>,
    partition: Partition,
    given: Given,
    answered: Result<usize, usize>,
) -> Result<(), NotRebuilt> {
    let forgetful = replica.clone();
    let judged = spawn_blocking(move || {
        let (from, to) = view.ring.partitions().range(partition);
        // Absence says something only at a complete home of the key itself; of some databases there are fewer homes.
        let is_shared = |key: &StorageKey| {
            let homes = view.ring.homes(partition, usize::from(view.policies[usize::from(key.database())].n));
            homes.iter().any(|home| usize::from(*home) == view.me) && homes.iter().any(|home| given.by.contains(home))
        };
        let is_known =
            |key: &StorageKey, dot: &Dot| given.siblings.contains(&hash(key, dot)) || given.damaged.contains(key);
        let may = |key: &StorageKey, dot: &Dot| is_shared(key) && !is_known(key, dot);
        let keys = forgetful.settled(&from, to.as_ref().map(|to| to.as_slice()), given.gc_watermark, &may);
        let keys = keys.map_err(|error| NotRebuilt::Storage(error.to_string()))?;
        match answered {
            Err(answered) if !keys.is_empty() => Err(NotRebuilt::Unjudged { keys: keys.len(), answered }),
            _ => {
                let forgotten = forgetful.forget_stable(keys, given.gc_watermark, &may);
                forgotten.map_err(|error| NotRebuilt::Storage(error.to_string()))
            }
        }
    });
    let forgotten = judged.await.map_err(|error| NotRebuilt::Storage(error.to_string()))??;
    if forgotten > 0 {
        tracing::warn!(
            values = forgotten,
            "found here, stable long ago, and forgotten by all other homes: deleted or overwritten there"
        );
    }
    Ok(())
}

/// What another home gave.
enum Copied {
    /// All it should hold.
    Whole,
    /// All it has; it lost copies itself.
    Rebuilding,
    /// Not all: it broke off.
    Broken,
}

/// Takes all that one home holds of a partition.
async fn copy(
    link: &Link,
    replica: &Arc<Replica>,
    view: &View,
    partition: Partition,
    given: &mut Given,
) -> Result<Copied, NotRebuilt> {
    let mut after = None;
    let mut copied = Copied::Whole;
    let mut first = true;
    loop {
        let body = RebuildRequest { partition: partition.0, after: after.take() }.into_body();
        let _epoch = replica.in_flight.enter();
        // Nothing can be forgotten that this node is still to be given: its GC watermark stands still.
        let gc_watermark = replica.gc_watermark().max(Hlc(1));
        let Ok(answer) = link.ask(body, COPIES_TIMEOUT).await else { return Ok(Copied::Broken) };
        let Ok(page) = Page::read(&answer) else { return Ok(Copied::Broken) };
        replica.throttle.take(Task::Rebuild, answer.len() as u64).await;
        after = page.objects.last().map(|(key, _)| key.clone());
        let more = page.more;
        if page.rebuilding {
            copied = Copied::Rebuilding;
        } else if std::mem::take(&mut first) {
            given.gc_watermark = given.gc_watermark.max(page.gc_watermark);
        }
        let (merger, policies, mut noted) = (replica.clone(), view.policies, std::mem::take(given));
        // One copy may have a million members.
        let merging = spawn_blocking(move || (merge(&merger, &policies, page, gc_watermark, &mut noted), noted));
        let (batch, noted) = merging.await.map_err(|error| NotRebuilt::Storage(error.to_string()))?;
        *given = noted;
        commit(replica, batch?).await?;
        if !more || after.is_none() {
            return Ok(copied);
        }
    }
}

/// Merges the copies of a page, and notes what a complete home holds.
fn merge(
    replica: &Replica,
    policies: &Policies,
    page: Page,
    gc_watermark: Hlc,
    given: &mut Given,
) -> Result<Batch, NotRebuilt> {
    let (mut batch, gc_watermark) = (Batch::new(), if page.rebuilding { Hlc(0) } else { gc_watermark });
    for (key, object) in page.objects {
        let Ok(object) = Object::decode(&object) else {
            given.damaged.extend((!page.rebuilding).then_some(key));
            continue;
        };
        if !page.rebuilding {
            given.siblings.extend(object.siblings.iter().map(|sibling| hash(&key, &sibling.dot)));
        }
        let conflict = policies[usize::from(key.database())].conflict;
        match replica.merge(&mut batch, &key, object, gc_watermark, conflict, None) {
            // It stays where it is, at a home that rebuilds itself: the complete ones decide.
            Ok(()) | Err(Refusal::Old | Refusal::Rebuilding) => {}
            Err(refusal) => return Err(NotRebuilt::Storage(format!("{refusal:?}"))),
        }
    }
    Ok(batch)
}

async fn commit(replica: &Arc<Replica>, batch: Batch) -> Result<(), NotRebuilt> {
    let (told, hear) = oneshot::channel();
    // Fsynced: once the last partition is rebuilt, the loss is forgotten.
    replica.submit(batch, true, move |result| drop(told.send(result)));
    match hear.await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(NotRebuilt::Storage(error.to_string())),
        Err(_) => Err(NotRebuilt::Storage("the store has been stopped".to_owned())),
    }
}

/// Serves a page of this node's copies; `None` if it cannot.
pub async fn serve(
    membership: &Membership,
    replica: Arc<Replica>,
    from: NodeId,
    request: RebuildRequest,
) -> Option<Vec<u8>> {
    let view = membership.view();
    let partitions = view.ring.partitions();
    if u32::from(request.partition) >= partitions.count() || !membership.is_in_step(&view, &from) {
        return None;
    }
    let (from, to) = partitions.range(Partition(request.partition));
    let from = match &request.after {
        // The first key after it: the same bytes and a zero.
        Some(key) => Bytes::from([key.as_bytes(), &[0]].concat()),
        None => Bytes::copy_from_slice(&from),
    };
    let rebuilding = replica.is_rebuilding();
    let reader = replica.clone();
    let page = spawn_blocking(move || reader.page(&from, to.as_ref().map(|to| to.as_slice()))).await;
    match page {
        Ok(Ok(page)) => {
            let body = Page { rebuilding, ..page }.into_body();
            // Here, too, clients are being served.
            replica.throttle.take(Task::Transfer, body.len() as u64).await;
            Some(body)
        }
        Ok(Err(error)) => {
            tracing::error!(%error, "copies for a home that lost its own could not be read; it asks again; see to this node's disk");
            None
        }
        Err(_) => None,
    }
}
