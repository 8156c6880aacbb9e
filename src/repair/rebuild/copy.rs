//! Copies the incomplete slots of one partition from another home node.
//!
//! # Contract
//! - Pages are bounded, and requested one at a time.
//! - If a local sibling is at or below the highest GC watermark of the complete home nodes and none of them has it,
//!   they have garbage-collected it, and this node has lost the write that superseded it. The sibling is dropped
//!   ([`Replica::forget_stable`]) once all home nodes have responded. Until then, it can be neither trusted nor
//!   dropped, and the partition stays incomplete.
//! - Finding the *key* on the other nodes is not enough to keep a sibling. Once its context has been pruned, a value no
//!   longer records which siblings it overwrote.
//! - If no home node is complete, nothing proves that a value was deleted, so everything that any of them holds is
//!   kept.

use crate::domain::causality::{Context, Dot, Hlc};
use crate::domain::key::slot_set::{DatabaseMask, SlotSet};
use crate::domain::key::{DATABASES, Partition, StorageKey, Token};
use crate::domain::object::encode::for_each_dot;
use crate::dynamo::completeness::Source;
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::rebuild::{Page, RebuildRequest};
use crate::membership::view::View;
use crate::peer::link::Link;
use crate::repair::COPIES_TIMEOUT;
use crate::repair::pieces::borrow::Failed as NotFetched;
use crate::repair::pieces::fetch::{Fetch, Trust};
use crate::replica::Replica;
use crate::replica::write::piecewise::NotMerged;
use crate::runtime::env::spawn_blocking;
use crate::runtime::throttle::task::Task;
use crate::storage::commit::batch::Batch;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tokio::sync::oneshot;
use xxhash_rust::xxh3::Xxh3;

/// Why the copies of a partition are not complete yet.
#[derive(Debug, thiserror::Error)]
pub enum Failed {
    /// A node that is down may still hold these keys.
    #[error("{0} keys are stored here but on no other home node that answered, and one home node is down")]
    Unconfirmed(usize),
    /// This node's store failed.
    #[error("storing the copies failed: {0}")]
    Storage(String),
}

/// What to copy.
#[derive(Clone)]
pub struct Wanted {
    /// The ring that numbers the partition.
    pub view: Arc<View>,
    /// The partition to copy.
    pub partition: Partition,
    /// Keys outside of these slots are left alone.
    pub slots: Arc<SlotSet>,
    /// Databases without a complete home node, whose loss has been accepted.
    pub orphaned: DatabaseMask,
}

/// A summary of the data that the complete home nodes hold.
#[derive(Default)]
pub struct Given {
    /// The indexes of the complete home nodes.
    by: Vec<u16>,
    /// Hashes of the siblings, each with its key.
    siblings: HashSet<u128>,
    /// The joined contexts of each large collection. If a context covers a sibling that the home nodes no longer hold,
    /// the merge has already removed that sibling.
    contexts: HashMap<StorageKey, Context>,
    /// The keys of damaged records, whose siblings are unknown.
    damaged: HashSet<StorageKey>,
    /// The highest GC watermark of this node and the nodes that it asked, each taken before that node read its copies.
    gc_watermark: Hlc,
}

impl Given {
    /// Starts with this node's own GC watermark.
    pub fn new(gc_watermark: Hlc) -> Given {
        Given { gc_watermark, ..Given::default() }
    }
}

fn hash(key: &StorageKey, dot: &Dot) -> u128 {
    let mut hash = Xxh3::new();
    hash.update(key.as_bytes());
    [dot.hlc.0, dot.actor.node.0, dot.actor.actor_epoch.0].iter().for_each(|word| hash.update(&word.to_le_bytes()));
    hash.digest128()
}

async fn request_page(link: &Link, partition: Partition, after: Option<StorageKey>) -> Option<(Page, usize)> {
    let answer =
        link.ask_bulk(RebuildRequest { partition: partition.0, after }.into_body(), COPIES_TIMEOUT).await.ok()?;
    Some((Page::read(&answer).ok()?, answer.len()))
}

/// Finds out whether a node's copy of a partition is complete, by requesting the empty page after the partition's last
/// token.
pub async fn probe(link: &Link, view: &View, partition: Partition) -> Source {
    let last_token = Token::first_of(view.ring.partitions().run(partition).last).0 | ((1 << Token::SLOT_SHIFT) - 1);
    let last_key = StorageKey::from_bytes([&last_token.to_be_bytes()[..], &[DATABASES - 1, 0, 0]].concat().into());
    match request_page(link, partition, last_key).await {
        Some((page, _)) if page.rebuilding => Source::Incomplete,
        Some(_) => Source::Complete,
        None => Source::Down,
    }
}

/// Copies all that one home node holds of the wanted slots. Returns [`Source::Down`] if the copy was interrupted.
pub async fn copy(
    link: &Link,
    home: u16,
    replica: &Arc<Replica>,
    wanted: &Wanted,
    given: &mut Given,
) -> Result<Source, Failed> {
    let (mut after, mut source) = (None, Source::Complete);
    loop {
        let _epoch = replica.in_flight.enter();
        // This node's GC watermark does not advance during a rebuild, so nothing that it still needs is collected.
        let gc_watermark = replica.gc_watermark().max(Hlc(1));
        let Some((mut page, bytes)) = request_page(link, wanted.partition, after.clone()).await else {
            return Ok(Source::Down);
        };
        replica.throttle.take(Task::Rebuild, bytes as u64).await;
        if page.rebuilding {
            source = Source::Incomplete;
        } else if after.is_none() {
            given.gc_watermark = given.gc_watermark.max(page.gc_watermark);
        }
        let next = page.objects.last().filter(|_| page.more).map(|(key, _)| key.clone());
        for key in page.take_large().into_iter().filter(|key| wanted.slots.contains(key)) {
            let trust = match page.rebuilding {
                false => Trust::Home,
                true if wanted.orphaned & (1 << key.database()) != 0 => Trust::LastCopy,
                true => Trust::Unchecked,
            };
            let fetch = Fetch::new(replica, link, &key, wanted.view.policies[usize::from(key.database())].conflict);
            match (Fetch { trust, doubts_own: true, task: Some(Task::Rebuild), ..fetch }).large().await {
                Ok(pulled) if trust == Trust::Home => given.contexts.entry(key).or_default().join(&pulled.context),
                Ok(_) => {}
                Err(NotFetched::Local(NotMerged::Refused(Refusal::Old | Refusal::Rebuilding)))
                    if trust == Trust::Unchecked => {}
                Err(NotFetched::Link(_) | NotFetched::Remote) => return Ok(Source::Down),
                Err(error) => return Err(Failed::Storage(error.to_string())),
            }
        }
        let (merger, wanted, mut noted) = (replica.clone(), wanted.clone(), std::mem::take(given));
        // Merge on a blocking thread, because one copy may have a million members.
        let merging = spawn_blocking(move || (merge(&merger, &wanted, page, gc_watermark, &mut noted), noted));
        let (batch, noted) = merging.await.map_err(|error| Failed::Storage(error.to_string()))?;
        *given = noted;
        commit(replica, batch?).await?;
        if replica.gc_watermark() > gc_watermark {
            // The GC watermark rises once during a rebuild, when this node adopts the cluster's watermark. Copies may
            // have been refused as too old because of that, so repeat the page.
            continue;
        }
        if next.is_none() {
            given.by.extend((source == Source::Complete).then_some(home));
            return Ok(source);
        }
        after = next;
    }
}

/// Merges the wanted copies of a page, and notes what a complete home node holds.
fn merge(
    replica: &Replica,
    wanted: &Wanted,
    page: Page,
    gc_watermark: Hlc,
    given: &mut Given,
) -> Result<Batch, Failed> {
    let mut batch = Batch::new();
    for (key, object) in page.objects.into_iter().filter(|(key, _)| wanted.slots.contains(key)) {
        if !page.rebuilding && for_each_dot(&object, |dot| _ = given.siblings.insert(hash(&key, dot))).is_err() {
            given.damaged.insert(key);
            continue;
        }
        let is_trusted = !page.rebuilding || wanted.orphaned & (1 << key.database()) != 0;
        let conflict = wanted.view.policies[usize::from(key.database())].conflict;
        let gc_watermark = if is_trusted { gc_watermark } else { Hlc(0) };
        match replica.merge_encoded(&mut batch, &key, &object, (gc_watermark, false), conflict, None) {
            // A refused copy stays on the incomplete node that sent it. The complete nodes are authoritative.
            Ok(()) | Err(Refusal::Old | Refusal::Rebuilding | Refusal::Malformed) => {}
            Err(refusal) => return Err(Failed::Storage(format!("{refusal:?}"))),
        }
    }
    Ok(batch)
}

async fn commit(replica: &Arc<Replica>, batch: Batch) -> Result<(), Failed> {
    let (sender, receiver) = oneshot::channel();
    // Fsync, because the record of the loss is deleted once the last partition is rebuilt.
    replica.submit(batch, true, move |result| drop(sender.send(result)));
    match receiver.await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(Failed::Storage(error.to_string())),
        Err(_) => Err(Failed::Storage("the store has been stopped".to_owned())),
    }
}

/// Drops the local siblings that the complete home nodes have garbage-collected, in the given databases.
pub async fn drop_forgotten(
    replica: &Arc<Replica>,
    wanted: Wanted,
    databases: DatabaseMask,
    given: Given,
    all_answered: bool,
) -> Result<(), Failed> {
    if given.by.is_empty() {
        return Ok(());
    }
    let replica = replica.clone();
    let evaluated = spawn_blocking(move || {
        let Wanted { view, partition, slots, .. } = wanted;
        let (from, to) = view.ring.partitions().range(partition);
        let is_rebuilt = |key: &StorageKey| slots.contains(key) && databases & (1 << key.database()) != 0;
        // A sibling's absence proves something only on a complete home node of that key. Check this per key, because
        // some databases have a smaller N.
        let is_shared = |key: &StorageKey| {
            let homes = view.ring.homes(partition, usize::from(view.policies[usize::from(key.database())].n));
            homes.iter().any(|home| usize::from(*home) == view.me) && homes.iter().any(|home| given.by.contains(home))
        };
        let is_known = |key: &StorageKey, dot: &Dot| {
            given.siblings.contains(&hash(key, dot))
                || given.damaged.contains(key)
                || given.contexts.get(key).is_some_and(|seen| seen.covers(dot))
        };
        let may = |key: &StorageKey, dot: &Dot| is_rebuilt(key) && is_shared(key) && !is_known(key, dot);
        let keys = replica.settled(&from, to.as_ref().map(|to| to.as_slice()), given.gc_watermark, &may);
        let keys = keys.map_err(|error| Failed::Storage(error.to_string()))?;
        if !all_answered && !keys.is_empty() {
            return Err(Failed::Unconfirmed(keys.len()));
        }
        replica.forget_stable(keys, given.gc_watermark, &may).map_err(|error| Failed::Storage(error.to_string()))
    });
    let forgotten = evaluated.await.map_err(|error| Failed::Storage(error.to_string()))??;
    if forgotten > 0 {
        tracing::warn!(
            values = forgotten,
            "dropped old values that all other home nodes had deleted or overwritten, and garbage-collected"
        );
    }
    Ok(())
}
