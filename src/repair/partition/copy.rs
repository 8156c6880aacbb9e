//! Copies a partition from another home node, one page at a time.
//!
//! # Contract
//! - A source that has lost data itself may hold values whose tombstones have been garbage-collected. A rebuild takes
//!   from it only what this node can check, unless no complete home node is left.
//! - The copies are in the log, but not yet fsynced, when [`copy`] returns.

use super::job::{Failed, Job, Purpose};
use crate::domain::causality::Hlc;
use crate::domain::key::{Partition, StorageKey};
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::rebuild::{Page, RebuildRequest};
use crate::membership::view::Node;
use crate::peer::link::Link;
use crate::repair::pieces::borrow::Failed as NotFetched;
use crate::repair::pieces::fetch::{Fetch, Trust};
use crate::repair::{ASKED_MAX, COPIES_TIMEOUT};
use crate::replica::Replica;
use crate::replica::write::piecewise::NotMerged;
use crate::storage::commit::batch::Batch;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::oneshot;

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
        let conflict = job.view.policies[usize::from(key.database())].conflict;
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
