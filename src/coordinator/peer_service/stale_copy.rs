//! The resurrection check. An incoming copy may be older than something that this node has garbage-collected. The check
//! decides whether the copy is stale, or whether this home node has lost it.
//!
//! # Contract
//! - The copies of the other home nodes are merged first. They are requested after this node's GC watermark has been
//!   read, so they are no older than it.
//! - A sibling is ignored only if *every* other home node has responded and none has it. If one cannot be asked, the
//!   whole copy is refused ([`Refusal::Old`]) and nothing of it is stored; the sender keeps it and retries.
//! - A copy from hinted handoff or anti-entropy is acknowledged even if part of it was ignored, because it has nothing
//!   more to contribute. A put is not, because it would count towards W without having been stored.
//! - The sender waits for at most the request timeout, so the check of a frame has the same limit.

use crate::coordinator::Coordinator;
use crate::coordinator::request::catch_up::copy_at;
use crate::coordinator::request::route;
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::dynamo::message::data::{Refusal, Response};
use crate::membership::view::View;
use crate::replica::serve::OldCopy;
use crate::storage::commit::batch::Batch;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Checks the old copies of one frame in order, and stores each result in `answers`. Copies that are not checked by the
/// deadline stay refused.
pub async fn check_stale_copies(coordinator: Arc<Coordinator>, answers: &mut [Response], copies: Vec<OldCopy>) {
    let deadline = Instant::now() + coordinator.request_timeout();
    for copy in copies {
        let at = copy.at;
        let Ok(evaluated) = timeout_at(deadline, coordinator.check_stale_copy(copy)).await else { return };
        answers[at] = match evaluated {
            Ok(durable) => Response::Applied { durable },
            Err(refusal) => Response::Refused(refusal),
        };
    }
}

impl Coordinator {
    async fn check_stale_copy(&self, copy: OldCopy) -> Result<bool, Refusal> {
        let OldCopy { key, mut object, sync, is_put, .. } = copy;
        let view = self.view();
        let conflict = view.policies[usize::from(key.database())].conflict;
        let gc_watermark = self.replica.gc_watermark().max(Hlc(1));
        let mut batch = Batch::new();
        for theirs in self.ask_other_homes(&view, &key).await? {
            self.replica.merge(&mut batch, &key, theirs, gc_watermark, conflict, None)?;
        }
        let held = self.replica.read(&key)?;
        let written = object.newest();
        let forgotten = object.drop_forgotten(self.replica.gc_watermark(), &held);
        if is_put && object.newest() < written {
            return Err(Refusal::Old);
        }
        self.replica.stats.resurrections_refused.fetch_add(forgotten as u64, Ordering::Relaxed);
        self.replica.merge(&mut batch, &key, object, self.replica.gc_watermark().max(Hlc(1)), conflict, None)?;
        let (told, hear) = oneshot::channel();
        self.replica.submit(batch, sync, move |result| drop(told.send(result)));
        match hear.await {
            Ok(Ok(committed)) => Ok(committed.durable),
            _ => Err(Refusal::Storage),
        }
    }

    /// Reads the key's copies from all other home nodes.
    async fn ask_other_homes(&self, view: &View, key: &StorageKey) -> Result<Vec<Object>, Refusal> {
        let n = usize::from(view.policies[usize::from(key.database())].n);
        let homes = view.ring.homes(view.ring.partitions().of(key.token()), n);
        let is_home = homes.iter().any(|home| usize::from(*home) == view.me);
        if !is_home && !route::is_other_home(view, key) {
            return Err(Refusal::Old);
        }
        let mut held = Vec::new();
        for home in homes.iter().map(|home| &view.nodes[usize::from(*home)]).filter(|home| home.link.is_some()) {
            if !home.is_reachable() {
                return Err(Refusal::Old);
            }
            let copy = copy_at(home, key, self.request_timeout()).await.map_err(|_| Refusal::Old)?;
            held.extend((copy != Object::default()).then_some(copy));
        }
        Ok(held)
    }
}
