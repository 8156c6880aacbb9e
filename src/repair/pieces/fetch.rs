//! Merges another node's copy of a key into the local one in the cheapest way: as a difference, whole, or in pieces.
//!
//! # Contract
//! When a fetch succeeds, this node has committed everything that the other node held when the fetch started.

use super::borrow::{Failed, Loan, open_at};
use crate::domain::causality::{Context, Hlc, NodeTag};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::indexed::pieces::Head;
use crate::domain::object::summary::Summary;
use crate::domain::policy::Conflict;
use crate::dynamo::message::data::{Refusal, Requests, Response, read_responses};
use crate::dynamo::message::pieces::Lent;
use crate::membership::view::View;
use crate::peer::link::Link;
use crate::repair::homes::is_home;
use crate::repair::reconcile::{self, Pulled};
use crate::repair::{ASKED_MAX, COPIES_TIMEOUT};
use crate::replica::Replica;
use crate::replica::write::piecewise::{Arrival, NotMerged, PiecewiseMerge};
use crate::runtime::env::spawn_blocking;
use crate::runtime::heap;
use crate::runtime::throttle::task::Task;
use crate::storage::commit::batch::Batch;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::oneshot;

/// How to treat incoming siblings that are causally stable but unknown to this node. They may have been deleted, and
/// this node may already have garbage-collected the tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Accept such siblings if the source is a complete home node.
    Home,
    /// Accept such siblings even from an incomplete node, because no complete node is left.
    LastCopy,
    /// Refuse the copy.
    Unchecked,
    /// Ignore such siblings, because no home node has them.
    Stale,
}

#[derive(Clone, Copy)]
pub struct Fetch<'a> {
    /// This node's copies.
    pub replica: &'a Arc<Replica>,
    pub link: &'a Link,
    pub key: &'a StorageKey,
    /// The conflict rule of the key's database.
    pub conflict: Conflict,
    /// How far the source is trusted.
    pub trust: Trust,
    /// The home node for which this node keeps the copy as a fallback node.
    pub home: Option<NodeTag>,
    /// Whether the local copy may have missed removals that the source has garbage-collected. If so, the copies are
    /// merged even when the local summary is ahead of the source's.
    pub doubts_own: bool,
    /// The background task whose budget is charged for the pieces, if no client is waiting for them.
    pub task: Option<Task>,
    /// A counter for the bytes of the pieces.
    pub moved: Option<&'a AtomicU64>,
}

impl<'a> Fetch<'a> {
    /// An unthrottled fetch from one complete home node to another.
    pub fn new(replica: &'a Arc<Replica>, link: &'a Link, key: &'a StorageKey, conflict: Conflict) -> Fetch<'a> {
        Fetch {
            replica,
            link,
            key,
            conflict,
            trust: Trust::Home,
            home: None,
            doubts_own: false,
            task: None,
            moved: None,
        }
    }

    /// Fetches a key of any size from a complete home node.
    pub async fn any(self) -> Result<(), Failed> {
        let _epoch = self.replica.in_flight.enter();
        if self.difference().await?.is_some() {
            return Ok(());
        }
        match self.whole_or_in_pieces().await {
            // The GC watermark has risen while the copy was in transit.
            Err(failed) if failed.is_old() => self.whole_or_in_pieces().await,
            ended => ended,
        }
    }

    async fn whole_or_in_pieces(self) -> Result<(), Failed> {
        let (arrival, mut requests) = (self.arrival(), Requests::default());
        requests.read_small(self.key, Digest::default());
        let body = self.link.ask(requests.into_body(), COPIES_TIMEOUT).await?;
        match spawn_blocking(move || read_responses(&body, 1)).await??.pop() {
            Some(Response::Same) => Ok(()),
            Some(Response::Object(object)) => self.merge_whole(object, arrival).await.map(drop),
            Some(Response::Refused(Refusal::Large)) => self.in_pieces().await.map(drop),
            _ => Err(Failed::Remote),
        }
    }

    /// Fetches a key that the source has reported as a large collection.
    pub async fn large(self) -> Result<Pulled, Failed> {
        match self.difference().await? {
            Some(pulled) => Ok(pulled),
            None => self.in_pieces().await,
        }
    }

    /// Like [`Fetch::large`], for a caller that has already tried a difference.
    pub async fn in_pieces(self) -> Result<Pulled, Failed> {
        let (_turn, has_waited) = self.replica.loans.turn_to_borrow(self.key, self.link.round_trip()).await;
        if has_waited && let Some(pulled) = self.unless_preempted(self.difference()).await? {
            return Ok(pulled);
        }
        let (_epoch, before) = (self.replica.in_flight.enter(), self.own_digest().await?);
        let (mut attempts, mut is_whole) = (0, false);
        let (theirs, context) = loop {
            attempts += 1;
            match self.attempt(is_whole, attempts).await {
                Err(Failed::Local(NotMerged::NeedsWhole)) if !is_whole => is_whole = true,
                Err(Failed::Local(NotMerged::Raced)) if attempts < ASKED_MAX => {}
                // Clients keep writing the local copy, and deltas cannot be applied to a small collection. Fetch the
                // source's copy whole, so that it is merged under the key's lock.
                Err(Failed::Local(NotMerged::Raced)) if !is_whole && !self.replica.has_index(self.key) => {
                    is_whole = true
                }
                Err(failed) if failed.is_old() && self.trust != Trust::Unchecked && attempts < ASKED_MAX => {}
                ended => break ended?,
            }
        };
        let after = self.own_digest().await?;
        Ok(Pulled { is_changed: after != before, is_same: after == Some(theirs), context })
    }

    /// Waits for the source, but gives up the key's turn if a much nearer node has that key too. A client may be waiting
    /// for that transfer, and must not depend on the link to another region.
    async fn unless_preempted<T>(self, call: impl Future<Output = Result<T, Failed>>) -> Result<T, Failed> {
        tokio::select! {
            biased;
            () = self.replica.loans.wanted_from_nearer(self.key, self.link.round_trip()) => Err(Failed::Remote),
            result = Box::pin(call) => result,
        }
    }

    async fn difference(self) -> Result<Option<Pulled>, Failed> {
        if self.trust != Trust::Home || self.home.is_some() {
            return Ok(None);
        }
        Ok(reconcile::pull(self.replica, self.link, self.key).await?)
    }

    async fn own_digest(self) -> Result<Option<Digest>, Failed> {
        let (replica, key) = (self.replica.clone(), self.key.clone());
        Ok(spawn_blocking(move || replica.describe(&key).ok().map(|(summary, _)| summary.digest)).await?)
    }

    /// Returns the parameters for merging the incoming copy, including the current GC watermark. Call this before the
    /// source reads its copy, so that the copy is at least as recent as that watermark.
    fn arrival(self) -> Arrival {
        let gc_watermark =
            if self.trust == Trust::Unchecked { Hlc(0) } else { self.replica.gc_watermark().max(Hlc(1)) };
        Arrival { gc_watermark, drops_forgotten: self.trust == Trust::Stale, conflict: self.conflict, home: self.home }
    }

    /// Makes one attempt to fetch and merge the source's copy. Returns that copy's digest and context.
    async fn attempt(self, is_whole: bool, attempts: usize) -> Result<(Digest, Context), Failed> {
        let arrival = self.arrival();
        match self.unless_preempted(open_at(self.link, self.key, is_whole)).await? {
            (_, false) if self.trust == Trust::Home => Err(Failed::Remote),
            (Lent::Whole(object), _) => self.merge_whole(object, arrival).await,
            (Lent::InPieces(head, loan), _) => {
                let version = (head.summary.digest, head.past.context.clone());
                if !self.is_included(head.summary.clone()).await? {
                    self.merge_pieces(*head, loan, arrival, attempts).await?;
                }
                Ok(version)
            }
        }
    }

    async fn merge_whole(self, object: Object, arrival: Arrival) -> Result<(Digest, Context), Failed> {
        self.commit(false, move |replica, batch, key| {
            let version = (object.digest(key), object.context.clone());
            replica.merge_arrival(batch, key, object, arrival).map(|()| version).map_err(NotMerged::Refused)
        })
        .await
    }

    /// Whether the local copy is the same as the other one, or strictly ahead of it.
    async fn is_included(self, theirs: Summary) -> Result<bool, Failed> {
        let Fetch { home, doubts_own, .. } = self;
        let includes_it = move |own: &Summary| {
            own.digest == theirs.digest || (!doubts_own && own.includes(&theirs) && !theirs.includes(own))
        };
        self.commit(false, move |replica, batch, key| Ok(replica.merge_included(batch, key, home, includes_it)?)).await
    }

    async fn merge_pieces(self, head: Head, loan: Loan<'_>, arrival: Arrival, attempts: usize) -> Result<(), Failed> {
        let (replica, key) = (self.replica.clone(), self.key.clone());
        let mut merge =
            spawn_blocking(move || PiecewiseMerge::begin(&replica, &key, head, arrival).map(Box::new)).await??;
        if attempts == ASKED_MAX {
            // This is the last attempt. Lift the size limit on deltas, so that constant writes to the local copy cannot
            // keep the source's writes from being merged.
            merge.changes_bytes_max = usize::MAX;
        }
        let mut next = Some(0);
        while let Some(offset) = next {
            let (piece, bytes) = self.unless_preempted(loan.read(&Bytes::new(), offset, self.task.is_some())).await?;
            if let Some(moved) = self.moved {
                moved.fetch_add(bytes, Ordering::Relaxed);
            }
            if let Some(task) = self.task {
                self.replica.throttle.take(task, bytes).await;
            }
            self.replica.writable().await;
            let feeding = spawn_blocking(move || {
                let next = merge.feed(piece);
                // Any thread of the pool may get the next piece, and each would keep several times a piece's size.
                heap::release();
                next.map(|next| (next, merge))
            });
            (next, merge) = feeding.await??;
        }
        drop(loan);
        self.commit(false, move |_, batch, _| merge.finish(batch)).await
    }

    /// Waits until everything that has been fetched is on disk.
    pub async fn sync(self) -> Result<(), Failed> {
        self.commit(true, |_, _, _| Ok(())).await
    }

    /// Runs `edit` on a thread that may block, and commits its batch.
    async fn commit<T: Send + 'static>(
        self,
        sync: bool,
        edit: impl FnOnce(&Replica, &mut Batch, &StorageKey) -> Result<T, NotMerged> + Send + 'static,
    ) -> Result<T, Failed> {
        let (replica, key, (sender, receiver)) = (self.replica.clone(), self.key.clone(), oneshot::channel());
        let editing = spawn_blocking(move || {
            let mut batch = Batch::new();
            let result = edit(&replica, &mut batch, &key);
            replica.submit(batch, sync, move |committed| drop(sender.send(committed)));
            result
        });
        let result = editing.await??;
        match receiver.await {
            Ok(Ok(committed)) if committed.durable || !sync => Ok(result),
            _ => Err(Refusal::Storage.into()),
        }
    }
}

/// Merges the copies of all other home nodes of a key. Afterwards, a causally stable sibling that this node has never
/// seen is known to be stale.
pub async fn from_all_homes(replica: &Arc<Replica>, view: &View, key: &StorageKey) -> Result<(), Failed> {
    if !is_home(view, key) {
        return Err(Refusal::Old.into());
    }
    let policy = view.policy_of(key);
    for home in view.read_homes(key) {
        let node = view.node(*home);
        match &node.link {
            Some(link) if node.is_reachable() => Fetch::new(replica, link, key, policy.conflict).any().await?,
            Some(_) => return Err(Failed::Remote),
            None => {}
        }
    }
    Ok(())
}
