//! The resurrection check. An incoming copy may be older than something that this node has garbage-collected. The check
//! decides whether the copy is stale, or whether this home node has lost it.
//!
//! # Contract
//! - The copies of the other home nodes are merged first. They are requested after this node's GC watermark has been
//!   read, so they are no older than it.
//! - A sibling is ignored only if *every* other home node has responded and none has it. If one cannot be asked, the
//!   whole copy is refused ([`Refusal::Old`]) and nothing of it is stored; the sender keeps it and retries.
//! - A copy from hinted handoff or anti-entropy is acknowledged even if part of it was ignored, because it has nothing
//!   more to contribute. A put whose newest version was ignored is refused, because it would count towards W without
//!   having been stored.
//! - The sender waits for at most the request timeout, so the check of a frame has the same limit.

use crate::coordinator::peers::Peers;
use crate::domain::causality::Hlc;
use crate::dynamo::message::data::{Refusal, Response};
use crate::membership::view::View;
use crate::repair::pieces::fetch::from_all_homes;
use crate::replica::Replica;
use crate::replica::serve::OldCopy;
use crate::storage::commit::batch::Batch;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Checks the old copies of one frame in order, and stores each result in `answers`. Copies that are not checked by the
/// deadline stay refused.
pub async fn check_stale_copies(peers: &Peers, replica: &Arc<Replica>, answers: &mut [Response], copies: Vec<OldCopy>) {
    let deadline = Instant::now() + peers.request_timeout();
    for copy in copies {
        let (at, view) = (copy.at, peers.view());
        let Ok(evaluated) = timeout_at(deadline, check_stale_copy(replica, &view, copy)).await else { return };
        answers[at] = match evaluated {
            Ok(durable) => Response::Applied { durable },
            Err(refusal) => Response::Refused(refusal),
        };
    }
}

async fn check_stale_copy(replica: &Arc<Replica>, view: &View, copy: OldCopy) -> Result<bool, Refusal> {
    let OldCopy { key, mut object, sync, is_put, .. } = copy;
    let conflict = view.policies[usize::from(key.database())].conflict;
    from_all_homes(replica, view, &key).await.map_err(|_| Refusal::Old)?;
    let (mut batch, (_, held)) = (Batch::new(), replica.describe(&key)?);
    let written = object.newest();
    let forgotten = object.drop_forgotten(replica.gc_watermark(), &held);
    if is_put && object.newest() < written {
        return Err(Refusal::Old);
    }
    replica.stats.resurrections_refused.fetch_add(forgotten as u64, Ordering::Relaxed);
    replica.merge(&mut batch, &key, object, replica.gc_watermark().max(Hlc(1)), conflict, None)?;
    let (sender, hear) = oneshot::channel();
    replica.submit(batch, sync, move |result| drop(sender.send(result)));
    match hear.await {
        Ok(Ok(committed)) => Ok(committed.durable),
        _ => Err(Refusal::Storage),
    }
}
