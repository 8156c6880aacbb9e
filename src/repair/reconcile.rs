//! Reconciles a large collection between two home nodes by sending only the
//! [difference](crate::domain::object::indexed::difference).
//!
//! # Contract
//! - When [`pull`] succeeds, this node has committed everything that the other node held when it started. [`push`]
//!   gives the same guarantee in the other direction.
//! - If a difference cannot be used (there is no index, the key has expired, or no home node is complete), the caller
//!   is notified and transfers the whole collection.
//! - Work that visits every member of the collection runs on a thread that serves no clients.

use crate::domain::causality::{Actor, Hlc, NodeId};
use crate::domain::key::StorageKey;
use crate::dynamo::message::reconcile::{ReconcileRequest, TAKEN, difference_body, read_difference, request_body};
use crate::membership::view::View;
use crate::peer::link::{CallError, Link};
use crate::replica::Replica;
use crate::runtime::env::spawn_blocking;
use crate::storage::commit::batch::Batch;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// The response timeout. The other node may have to read the collection from its disk first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a pull.
#[derive(Clone, Copy, Debug)]
pub struct Pulled {
    /// Whether the local copy changed.
    pub is_changed: bool,
    /// Whether the local copy now equals the other node's.
    pub is_same: bool,
    /// Whether the other node had seen all causally stable writes of the local copy. If so, it holds every stable
    /// member that remains here.
    pub knows_settled: bool,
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
        let (theirs, seen, mut batch) = (difference.summary.digest, difference.part.context.clone(), Batch::new());
        let merged = replica.merge_difference(&mut batch, key, (&outline, difference), gc_watermark, None);
        replica.submit(batch, false, move |result| drop(sender.send(result)));
        let own = merged?;
        let is_seen = |(actor, hlc): &(Actor, Hlc)| seen.get(actor).is_some_and(|at| at >= gc_watermark.min(*hlc));
        let knows_settled = own.seen.entries().iter().all(is_seen);
        Some(Pulled { is_changed: own.digest != outline.summary.digest, is_same: own.digest == theirs, knows_settled })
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
    let n = usize::from(view.policies[usize::from(key.database())].n);
    if !view.ring.homes(view.ring.partitions().of(key.token()), n).contains(&(view.me as u16)) {
        return None;
    }
    let Some(outline) = outline else {
        let link = view.nodes[view.index_of(&from)?].link.as_ref()?;
        return pull(replica, link, &key).await.ok()?.map(|_| TAKEN.to_vec());
    };
    replica.load_index(&key).await;
    run_blocking(replica, &key, move |replica, key| {
        Some(difference_body(&replica.snapshot_indexed(key)?.difference(key, &outline)?))
    })
    .await
}

async fn run_blocking<T: Send + 'static>(
    replica: &Arc<Replica>,
    key: &StorageKey,
    work: impl FnOnce(&Arc<Replica>, &StorageKey) -> Option<T> + Send + 'static,
) -> Option<T> {
    let (replica, key) = (replica.clone(), key.clone());
    spawn_blocking(move || work(&replica, &key)).await.ok()?
}
