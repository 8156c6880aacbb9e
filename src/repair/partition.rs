//! Makes this node a home node of a partition, for a [ring change](super::transfer) or a [rebuild](super::rebuild).
//!
//! [`copy`] fetches the current values from another home node. [`drop_collected`] prevents resurrection: it drops the
//! old values that the other home nodes have [garbage-collected](crate::dynamo::collected). This node may have held a
//! hinted copy for a long time, or lost the write that superseded a value.
//!
//! # Contract
//! - Both work in steps of a bounded size, so their memory does not depend on the size of the partition.
//! - A source that has lost data itself may hold values whose tombstones have been garbage-collected. A rebuild takes
//!   from it only what this node can check, unless no complete home node is left.
//! - The copies are in the log, but not yet fsynced, when [`copy`] returns.
//! - Every source must respond to [`drop_collected`], because a value's absence on only one of them proves nothing.
//!   After a failure, the values that were not checked yet are kept.

use crate::domain::causality::{Dot, Hlc};
use crate::domain::key::slot_set::DatabaseMask;
use crate::domain::key::{Partition, StorageKey};
use crate::domain::object::digest::Digest;
use crate::dynamo::collected::Witnesses;
use crate::dynamo::message::data::{Refusal, Requests, Response, read_responses};
use crate::dynamo::message::rebuild::{Page, RebuildRequest};
use crate::membership::view::{Node, View};
use crate::peer::link::Link;
use crate::repair::pieces::borrow::Failed as NotFetched;
use crate::repair::pieces::fetch::{Fetch, Trust};
use crate::repair::{ASKED_MAX, COPIES_TIMEOUT};
use crate::replica::Replica;
use crate::replica::write::piecewise::NotMerged;
use crate::runtime::env::spawn_blocking;
use crate::runtime::throttle::task::Task;
use crate::storage::commit::batch::Batch;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::oneshot;

/// Selects keys, on any thread.
pub type KeyFilter = Arc<dyn Fn(&StorageKey) -> bool + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// This node gains the partition. Only complete home nodes are sources.
    Transfer,
    /// This node has lost data. The `orphaned` databases have no complete home node, and their loss has been accepted.
    Rebuild { orphaned: DatabaseMask },
}

/// What to fetch of a partition, and why.
#[derive(Clone)]
pub struct Job {
    pub replica: Arc<Replica>,
    /// The ring that numbers the partition.
    pub view: Arc<View>,
    pub partition: Partition,
    /// Other keys are left alone.
    pub is_wanted: KeyFilter,
    pub purpose: Purpose,
}

impl Job {
    /// The background task whose budget pays for the job.
    fn task(&self) -> Task {
        if self.purpose == Purpose::Transfer { Task::Transfer } else { Task::Rebuild }
    }

    /// A throttled fetch of a large collection.
    fn fetch<'a>(&'a self, link: &'a Link, key: &'a StorageKey) -> Fetch<'a> {
        let conflict = self.view.policy_of(key).conflict;
        Fetch { task: Some(self.task()), ..Fetch::new(&self.replica, link, key, conflict) }
    }
}

/// Why a step has failed. What was stored until then is kept.
#[derive(Debug, thiserror::Error)]
pub enum Failed {
    /// The text names the other node.
    #[error("{0}")]
    Source(String),
    #[error("this node's disk is full or failing; free some space, and copying will resume automatically")]
    NoSpace,
    #[error("storing copies failed on this node: {0}")]
    Storage(String),
}

impl Failed {
    fn storage(error: impl std::fmt::Display) -> Failed {
        Failed::Storage(error.to_string())
    }
}

/// The progress of a copy, from which a later call can resume.
#[derive(Default)]
pub struct Cursor {
    /// The last key that has been copied.
    pub after: Option<StorageKey>,
    /// Whether the source was incomplete when it read some page.
    pub was_incomplete: bool,
    /// The source's GC watermark before it read the first page.
    pub gc_watermark: Hlc,
}

/// Requests the page that follows a key, and also returns its size.
pub async fn request_page(link: &Link, partition: Partition, after: Option<StorageKey>) -> Result<(Page, u64), String> {
    let request = RebuildRequest { partition: partition.0, after };
    let body = link.ask_bulk(request.into_body(), COPIES_TIMEOUT).await.map_err(|error| error.to_string())?;
    Ok((Page::read(&body).map_err(|error| error.to_string())?, body.len() as u64))
}

/// Copies the wanted keys that `source` holds behind the cursor. `moved` counts the bytes.
pub async fn copy(job: &Job, source: &Node, cursor: &mut Cursor, moved: &AtomicU64) -> Result<(), Failed> {
    let replica = &job.replica;
    let failure = |why: String| Failed::Source(format!("{}: {why}", source.address()));
    let link = source.link.as_deref().ok_or_else(|| failure("there is no link to it".to_owned()))?;
    loop {
        replica.throttle.allowed(job.task()).await;
        if job.purpose == Purpose::Transfer && !replica.is_writable() {
            return Err(Failed::NoSpace);
        }
        let _epoch = replica.in_flight.enter();
        for _ in 0..ASKED_MAX {
            // Read the watermark before sending the request, so that the page is at least that recent.
            let gc_watermark = replica.gc_watermark().max(Hlc(1));
            let (mut page, bytes) = request_page(link, job.partition, cursor.after.clone()).await.map_err(failure)?;
            replica.throttle.take(job.task(), bytes).await;
            let is_incomplete = page.rebuilding;
            if is_incomplete && job.purpose == Purpose::Transfer {
                return Err(Failed::Source(format!("{} has lost copies itself and is rebuilding", source.address())));
            }
            cursor.was_incomplete |= is_incomplete;
            if cursor.after.is_none() {
                cursor.gc_watermark = page.gc_watermark;
            }
            let next = page.objects.last().filter(|_| page.more).map(|(key, _)| key.clone());
            page.objects.retain(|(key, _)| (job.is_wanted)(key));
            let large = page.take_large();
            if !store(job, page, gc_watermark).await? {
                continue;
            }
            moved.fetch_add(bytes, Ordering::Relaxed);
            for key in &large {
                let (trust, doubts_own) = (trust(job, is_incomplete, key), job.purpose != Purpose::Transfer);
                match (Fetch { trust, doubts_own, moved: Some(moved), ..job.fetch(link, key) }).large().await {
                    Ok(_) => {}
                    Err(NotFetched::Local(NotMerged::Refused(Refusal::Old | Refusal::Rebuilding)))
                        if trust == Trust::Unchecked => {}
                    Err(error @ (NotFetched::Link(_) | NotFetched::Remote)) => return Err(failure(error.to_string())),
                    Err(error) => return Err(Failed::storage(error)),
                }
            }
            if next.is_none() {
                return Ok(());
            }
            cursor.after = next;
            break;
        }
    }
}

fn trust(job: &Job, is_source_incomplete: bool, key: &StorageKey) -> Trust {
    match job.purpose {
        _ if !is_source_incomplete => Trust::Home,
        Purpose::Rebuild { orphaned } if orphaned & (1 << key.database()) != 0 => Trust::LastCopy,
        _ => Trust::Unchecked,
    }
}

/// Stores a page. Returns false if it must be requested again, because the GC watermark has risen and some copies may
/// be too old.
async fn store(job: &Job, page: Page, gc_watermark: Hlc) -> Result<bool, Failed> {
    job.replica.writable().await;
    let merger = job.clone();
    let merging = job.replica.throttle.work(job.task(), move || merge(&merger, page, gc_watermark));
    let Some(batch) = merging.await.map_err(Failed::storage)?? else { return Ok(false) };
    commit(&job.replica, batch, false).await.map(|()| true)
}

/// Returns `None` if the page must be requested again.
fn merge(job: &Job, page: Page, gc_watermark: Hlc) -> Result<Option<Batch>, Failed> {
    let mut batch = Batch::new();
    for (key, object) in page.objects {
        let is_trusted = trust(job, page.rebuilding, &key) != Trust::Unchecked;
        let gc_watermark = if is_trusted { gc_watermark } else { Hlc(0) };
        let conflict = job.view.policy_of(&key).conflict;
        match job.replica.merge_encoded(&mut batch, &key, &object, (gc_watermark, false), conflict, None) {
            // Another home node provides the record that is damaged on this one.
            Ok(()) | Err(Refusal::Malformed) => {}
            // The copy stays on the incomplete node that sent it. The complete nodes are authoritative.
            Err(Refusal::Old | Refusal::Rebuilding) if !is_trusted => {}
            Err(Refusal::Old) => return Ok(None),
            Err(Refusal::Storage | Refusal::Unwritable) => return Err(Failed::NoSpace),
            Err(refusal) => return Err(Failed::Storage(format!("a copy was refused: {refusal:?}"))),
        }
    }
    Ok(Some(batch))
}

/// Waits until a batch is in the log. With `sync`, it and everything before it are also on disk.
pub async fn commit(replica: &Arc<Replica>, batch: Batch, sync: bool) -> Result<(), Failed> {
    let (sender, receiver) = oneshot::channel();
    replica.submit(batch, sync, move |result| drop(sender.send(result)));
    match receiver.await {
        Ok(Ok(committed)) if committed.durable || !sync => Ok(()),
        Ok(Err(error)) if replica.is_writable() => Err(Failed::storage(error)),
        Ok(_) => Err(Failed::NoSpace),
        Err(_) => Err(Failed::storage("it is stopping")),
    }
}

/// The number of values that a check has dropped, and of keys that it would have changed if it had been allowed to.
#[derive(Default)]
pub struct Checked {
    pub dropped: u64,
    pub unconfirmed: usize,
}

/// Checks the wanted keys against complete home nodes, none of which has collected anything above `gc_watermark`.
/// `may_drop` is asked after they have responded about each batch of keys.
pub async fn drop_collected(
    job: &Job,
    sources: &[&Node],
    gc_watermark: Hlc,
    may_drop: &(dyn Fn() -> bool + Sync),
) -> Result<Checked, Failed> {
    let (first, to) = job.view.ring.partitions().range(job.partition);
    let (mut checked, mut next) = (Checked::default(), Some(Bytes::copy_from_slice(&first)));
    while let Some(from) = next {
        let (reader, begin) = (job.clone(), from.clone());
        let searching = spawn_blocking(move || {
            let Job { replica, is_wanted, .. } = &reader;
            let to = to.as_ref().map(|to| to.as_slice());
            let (keys, next) = replica.settled(&begin, to, gc_watermark, &|key, _| is_wanted(key))?;
            let digest = |key: &StorageKey| replica.describe(key).map_or(Digest(0), |(summary, _)| summary.digest);
            let digests = Vec::from_iter(keys.iter().map(digest));
            Ok::<_, crate::storage::error::StorageError>((keys, digests, next))
        });
        let (keys, digests, following) = searching.await.map_err(Failed::storage)?.map_err(Failed::storage)?;
        next = following;
        if keys.is_empty() {
            continue;
        }
        let mut witnesses = Witnesses::default();
        for source in sources {
            ask(job, source, keys.iter().zip(digests.iter().copied()).collect(), &mut witnesses).await?;
        }
        let (replica, may_drop) = (job.replica.clone(), may_drop());
        let end = next.clone().or_else(|| to.map(|to| Bytes::copy_from_slice(&to)));
        let dropping = spawn_blocking(move || {
            let is_collected = |key: &StorageKey, dot: &Dot| witnesses.is_collected(key, dot);
            match may_drop {
                true => replica.forget_stable(keys, gc_watermark, &is_collected).map(|dropped| (dropped, 0)),
                false => {
                    replica.settled(&from, end.as_deref(), gc_watermark, &is_collected).map(|left| (0, left.0.len()))
                }
            }
        });
        let (dropped, unconfirmed) = dropping.await.map_err(Failed::storage)?.map_err(Failed::storage)?;
        checked = Checked { dropped: checked.dropped + dropped, unconfirmed: checked.unconfirmed + unconfirmed };
    }
    Ok(checked)
}

/// Records what a source holds of these keys, each of which comes with the digest of the local copy.
async fn ask(
    job: &Job,
    source: &Node,
    mut keys: Vec<(&StorageKey, Digest)>,
    witnesses: &mut Witnesses,
) -> Result<(), Failed> {
    let failure = |why: &dyn std::fmt::Display| {
        Failed::Source(format!("could not ask {} which values it has garbage-collected: {why}", source.address()))
    };
    let link = source.link.as_deref().ok_or_else(|| failure(&"there is no link to it"))?;
    while !keys.is_empty() {
        let (mut requests, count) = (Requests::default(), keys.len());
        keys.iter().for_each(|(key, digest)| requests.read_small(key, *digest));
        let body = link.ask(requests.into_body(), COPIES_TIMEOUT).await.map_err(|error| failure(&error))?;
        job.replica.throttle.take(job.task(), body.len() as u64).await;
        let responses = spawn_blocking(move || read_responses(&body, count)).await.map_err(Failed::storage)?;
        let responses = responses.map_err(|error| failure(&error))?;
        for ((key, digest), response) in std::mem::take(&mut keys).into_iter().zip(responses) {
            match response {
                Response::Same | Response::Refused(Refusal::Damaged) => witnesses.keep_all(key),
                Response::Object(object) => witnesses.hold(key, object.siblings.iter().map(|sibling| sibling.dot)),
                Response::Refused(Refusal::Large) => {
                    let pulled = Fetch { doubts_own: true, ..job.fetch(link, key) }.large().await;
                    witnesses.have_merged(key, &pulled.map_err(|error| failure(&error))?.context);
                }
                // A response that is full refuses the remaining keys in the same way as an incomplete node.
                _ => keys.push((key, digest)),
            }
        }
        if keys.len() == count {
            return Err(failure(&"it is rebuilding its own copies"));
        }
    }
    Ok(())
}
