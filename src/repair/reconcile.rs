//! Reconciles a large collection between two home nodes by sending only the
//! [difference](crate::domain::object::indexed::difference).
//!
//! # Contract
//! - When [`pull`] succeeds, this node has committed everything that the other node held when it started. [`push`]
//!   gives the same guarantee in the other direction.
//! - If a difference cannot be used (there is no index, the key has expired, the copies differ too much, or no home
//!   node is complete), the caller is notified and [transfers](super::pieces) all members.
//! - Work that visits every member of the collection runs on a thread that serves no clients.

use crate::domain::causality::{Context, Hlc, NodeId};
use crate::domain::key::StorageKey;
use crate::domain::object::indexed::difference::{Difference, Outline};
use crate::domain::object::indexed::pieces::whole_bytes_max;
use crate::domain::object::paged_bytes_min;
use crate::domain::policy::Conflict;
use crate::dynamo::message::reconcile::{ReconcileRequest, TAKEN, difference_body, read_difference, request_body};
use crate::membership::view::View;
use crate::peer::link::{CallError, Link};
use crate::replica::Replica;
use crate::replica::write::difference::is_large_share;
use crate::replica::write::piecewise::{Arrival, PiecewiseMerge};
use crate::storage::commit::batch::Batch;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// The response timeout. The other node may have to read the collection from its disk first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The memory limit for a difference. A larger one is not sent if the requester can fetch the collection in pieces
/// instead.
fn difference_bytes_max() -> usize {
    16 * whole_bytes_max()
}

/// Whether applying a difference in place would take too much memory. Each changed member may be in another page.
fn is_wide(asked: &Outline, Difference { differs, part, .. }: &Difference, own_bytes: usize) -> bool {
    let buckets = differs.iter().filter(|differs| **differs).count();
    let scattered = part.siblings.iter().filter(|one| one.kind().is_some_and(|kind| !kind.is_ordered()));
    let pages = buckets + scattered.filter(|one| !asked.context.covers(&one.dot)).count();
    let bytes = part.encoded_bytes().max(own_bytes / differs.len().max(1) * buckets);
    own_bytes + bytes > whole_bytes_max()
        && (pages * paged_bytes_min() > difference_bytes_max() || is_large_share(bytes, own_bytes))
}

#[derive(Clone, Debug)]
pub struct Pulled {
    /// Whether the local copy changed.
    pub is_changed: bool,
    /// Whether the local copy now equals the other node's.
    pub is_same: bool,
    /// The context of the other node's copy. If this context covers a sibling that remains in the local copy, the other
    /// node held that sibling too.
    pub context: Context,
}

/// Merges another home node's copy into the local one. Returns `None` if the collection must be sent in full.
pub async fn pull(replica: &Arc<Replica>, link: &Link, key: &StorageKey) -> Result<Option<Pulled>, CallError> {
    let _epoch = replica.in_flight.enter();
    // Read the watermark before sending the request, so that the response is at least that recent.
    let gc_watermark = replica.gc_watermark().max(Hlc(1));
    replica.load_index(key).await;
    let outline = run_blocking(replica, key, |replica, key| replica.outline(key)).await;
    let Some(outline) = outline else { return Ok(None) };
    let request = request_body(key, Some(&outline));
    let asked_bytes = request.len();
    let answer = link.ask(request, RESPONSE_TIMEOUT).await?;
    replica.stats.exchange_bytes.fetch_add((asked_bytes + answer.len()) as u64, Ordering::Relaxed);
    replica.writable().await;
    let (sender, receiver) = oneshot::channel();
    let pulled = run_blocking(replica, key, move |replica, key| {
        let difference = read_difference(&answer).ok()?;
        let (theirs, context, mut batch) = (difference.summary.digest, difference.part.context.clone(), Batch::new());
        let merged = if is_wide(&outline, &difference, replica.paged_bytes(key)) {
            // The conflict rule does not apply to members.
            let arrival = Arrival { gc_watermark, drops_forgotten: false, conflict: Conflict::Siblings, home: None };
            let merged = PiecewiseMerge::merge_difference(replica, &mut batch, key, (&outline, difference), arrival);
            merged.ok().and_then(|()| Some(replica.describe(key).ok()?.0))
        } else {
            replica.merge_difference(&mut batch, key, (&outline, difference), gc_watermark, None)
        };
        replica.submit(batch, false, move |result| drop(sender.send(result)));
        let own = merged?.digest;
        Some(Pulled { is_changed: own != outline.summary.digest, is_same: own == theirs, context })
    });
    let pulled = pulled.await;
    let is_committed = matches!(receiver.await, Ok(Ok(_)));
    Ok(pulled.filter(|_| is_committed))
}

/// Asks another home node to pull this node's copy. Returns false if the collection must be sent in full.
pub async fn push(link: &Link, key: &StorageKey) -> Result<bool, CallError> {
    Ok(link.ask(request_body(key, None), 2 * RESPONSE_TIMEOUT).await? == TAKEN)
}

/// Returns the response to another home node's request, or `None` if the collection must be sent in full.
pub async fn serve(replica: &Arc<Replica>, view: &View, from: NodeId, request: ReconcileRequest) -> Option<Vec<u8>> {
    let ReconcileRequest { key, outline } = request;
    if !view.read_homes(&key).contains(&(view.me as u16)) {
        return None;
    }
    let link = view.node_of(&from)?.link.as_ref()?;
    let Some(outline) = outline else {
        return pull(replica, link, &key).await.ok()?.map(|_| TAKEN.to_vec());
    };
    let bytes_max = difference_bytes_max();
    replica.load_index(&key).await;
    run_blocking(replica, &key, move |replica, key| {
        Some(difference_body(&replica.snapshot_indexed(key)?.difference_within(key, &outline, bytes_max)?))
    })
    .await
}

async fn run_blocking<T: Send + 'static>(
    replica: &Arc<Replica>,
    key: &StorageKey,
    work: impl FnOnce(&Arc<Replica>, &StorageKey) -> Option<T> + Send + 'static,
) -> Option<T> {
    let (worker, key) = (replica.clone(), key.clone());
    replica.large_work.run(0, move || work(&worker, &key)).await.ok()?
}
