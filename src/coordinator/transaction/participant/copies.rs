//! Summarizes and lends a home node's copies for transactions, and brings them up to date with other nodes.

use super::Participant;
use crate::coordinator::request::catch_up::{CaughtUp, Lagging, RETRY_DELAYS, Waiting};
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::scope::{Scope, homes_of};
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::object::field_expiry::earlier;
use crate::domain::object::record::{Record, is_large_collection, is_whole};
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Value;
use crate::domain::object::{Object, paged_bytes_min};
use crate::dynamo::message::transaction::{Copies, Request, Response, Source};
use crate::dynamo::transaction::homes::{Nodes, enough_to_end};
use crate::dynamo::transaction::placement::Placement;
use crate::membership::view::View;
use crate::peer::frame::PROGRESS_MAX;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::unsynced::UnsyncedReads;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::timeout;

/// How many times a catch-up waits for changes in transit or for the transfers of others.
const WAITS_MAX: u8 = 8;

/// A lock response takes no further copies once they have this many bytes.
const FETCHED_BYTES_MAX: usize = 256 << 10;

/// The summary of a copy, and the next deadline of its hash fields.
type Inspected = (Summary, Option<u64>);

fn inspected<V: Value>(object: &Object<V>, key: &StorageKey, after_ms: u64) -> Inspected {
    (Summary::with_string_expiry(object, key), object.nearest_deadlines(after_ms).next)
}

impl Participant {
    /// Summarizes this node's copies.
    pub async fn inspect(&self, keys: &[StorageKey]) -> Copies {
        self.inspect_with_deadline(keys, 0).await.0
    }

    /// Like [`Participant::inspect`], but also returns the earliest deadline of a key or hash field after `after_ms`.
    pub async fn inspect_with_deadline(&self, keys: &[StorageKey], after_ms: u64) -> (Copies, Option<u64>) {
        offload::begin_if(offload::is_large(keys.len(), 0)).await;
        if let Some(reading) = self.replica.fetch_ahead(keys.iter()) {
            let _ = reading.await;
        }
        let (mut summaries, mut deadline) = (Vec::with_capacity(keys.len()), None);
        for key in keys {
            let found = match self.summarize_small(key, after_ms) {
                None => {
                    self.replica.load_index(key).await;
                    self.summarize(key, after_ms)
                }
                found => found,
            };
            if let Some((summary, of_field)) = &found {
                let of_key = summary.newest.1.filter(|at_ms| *at_ms > after_ms);
                deadline = earlier(deadline, earlier(of_key, *of_field));
            }
            summaries.push(found.map(|(summary, _)| summary));
        }
        (Copies { summaries, is_writable: self.replica.is_writable() }, deadline)
    }

    /// The digest of a key, unless this node knows that a transaction or a lost write may have changed it elsewhere.
    pub fn unlocked_digest(&self, key: &StorageKey, now_ms: u64) -> Option<Digest> {
        // The order matters: a transaction applies its write before it unlocks the key.
        let is_locked =
            (self.locks.are_in_use() && self.locks.is_locked(key.token())) || self.locks.drafts.fences([key.token()]);
        if self.has_doubts() || (is_locked && !is_broken(Mutation::ConfirmsLockedCopy)) {
            return None;
        }
        self.replica.digest_as_home(key, now_ms).ok()
    }

    /// Whether this node has all these copies at one instant, without a lock, and nothing in them has expired since
    /// `read_ms`. Other threads may write meanwhile, so it compares them twice. It waits briefly for their fsync.
    pub async fn has_unlocked(&self, copies: &[(StorageKey, Digest)], read_ms: u64) -> bool {
        let keys = Vec::from_iter(copies.iter().map(|(key, _)| key.clone()));
        let (own, deadline_ms) = self.inspect_with_deadline(&keys, read_ms).await;
        let is_same = |((key, digest), own): (&(StorageKey, Digest), Option<Summary>)| {
            [own.map(|own| own.digest), self.unlocked_digest(key, read_ms)] == [Some(*digest); 2]
                || is_broken(Mutation::ConfirmsOtherCopy)
        };
        let has_copies = copies.iter().zip(own.summaries).all(is_same)
            && deadline_ms.is_none_or(|at_ms| at_ms > self.replica.clock.now_ms());
        let mut unsynced = UnsyncedReads::default();
        keys.iter().for_each(|key| self.replica.store().note_read(&mut unsynced, key.as_bytes()));
        has_copies
            && (unsynced.is_empty() || timeout(self.peers.straggler_wait(), unsynced.synced()).await == Ok(Ok(())))
    }

    /// Returns `None` if this node's copy is incomplete or damaged.
    fn summarize(&self, key: &StorageKey, after_ms: u64) -> Option<Inspected> {
        let whole = || Some(inspected(&self.replica.peek_as_home(key).ok()?.into_metadata(), key, after_ms));
        // A summary does not depend on the time. At the present time, a copy that has missed a renewal would be read whole.
        self.replica
            .read_indexed(key, 0, |index| (index.summary(key), index.nearest_deadlines(after_ms).next))
            .or_else(whole)
    }

    /// Summarizes a copy with a single lookup. Returns `None` if it has pages or blobs, or cannot be used.
    fn summarize_small(&self, key: &StorageKey, after_ms: u64) -> Option<Inspected> {
        if self.replica.has_index(key) || self.replica.is_incomplete(key) {
            return None;
        }
        let Some(stored) = self.replica.store().get_without_deltas(key.as_bytes()).ok()? else {
            return Some(Inspected::default());
        };
        if is_large_collection(&stored) || !is_whole(&stored) {
            return None;
        }
        if let Some(summary) = self.replica.summarize_packed(key, &stored) {
            return Some((summary, None));
        }
        let mut object = Record::decode_whole(&stored).ok()?;
        self.replica.drop_flushed_siblings(key.database(), &mut object);
        Some(inspected(&object, key, after_ms))
    }

    /// Responds with this node's copies of the keys that are small.
    pub(super) async fn lend(&self, keys: &[StorageKey]) -> Response {
        if let Some(reading) = self.replica.fetch_ahead(keys.iter()) {
            let _ = reading.await;
        }
        Response::Objects(keys.iter().map(|key| self.small_copy(key)).collect())
    }

    /// The response to a lock request that also asks for the small copies at some positions. The copy of an absent key
    /// is empty.
    pub(super) fn with_small_copies(&self, copies: Copies, keys: &[StorageKey], positions: &[u32]) -> Response {
        if positions.is_empty() {
            return Response::Copies(copies);
        }
        let mut bytes = 0;
        let fetch = |at: &u32| match copies.summaries.get(*at as usize)?.as_ref()? {
            summary if *summary == Summary::default() => Some(Bytes::new()),
            _ if bytes >= FETCHED_BYTES_MAX => None,
            _ => self.small_copy(&keys[*at as usize]).inspect(|copy| bytes += copy.len()),
        };
        let objects = positions.iter().map(fetch).collect();
        Response::CopiesAndObjects(copies, objects)
    }

    fn small_copy(&self, key: &StorageKey) -> Option<Bytes> {
        let stored = self.replica.store().get_without_deltas(key.as_bytes()).ok()??;
        if self.replica.is_incomplete(key) || stored.len() >= paged_bytes_min() || is_large_collection(&stored) {
            return None;
        }
        let record: Record = Record::decode(&stored).ok()?;
        Some(record.object.with(|value| value.shared().ok_or(())).ok()?.to_bytes())
    }

    /// Catches up with these copies, and responds with [`Response::Done`] once this node has logged everything that
    /// they contain.
    pub async fn catch_up_with(&self, sources: Vec<Source>) -> Response {
        offload::begin_if(offload::is_large(sources.len(), 0)).await;
        let (_epoch, view) = (self.replica.in_flight.enter(), self.peers.view());
        let _exemption = self.exempt_locked(sources.iter().map(|source| &source.key));
        for source in &sources {
            if !self.catch_up_with_one(&view, source).await {
                return Response::Refused;
            }
        }
        self.commit(Batch::new(), false).await
    }

    async fn catch_up_with_one(&self, view: &View, Source { key, node, summary }: &Source) -> bool {
        // A copy has seen its own past, even if its summary no longer shows the increments of an overwritten counter.
        if *node == view.own().tag && !is_broken(Mutation::CatchesUpWithItself) {
            return true;
        }
        // Fetching a small copy is faster than waiting for a timer.
        let first = if self.replica.has_index(key) { 0 } else { RETRY_DELAYS.len() as u8 };
        for waited in first..WAITS_MAX {
            if self.summarize(key, 0).is_some_and(|(own, _)| own.includes(summary)) {
                return true;
            }
            let Some(node) = view.index_of_tag(*node) else { return false };
            let waiting = Waiting { at: 0, node: node as u16, key: key.clone(), lagging: Lagging::Own, waited };
            match self.catch_ups.run(&self.replica, self.peers.request_timeout(), view, &waiting).await {
                CaughtUp::Perhaps => {}
                caught_up => return caught_up == CaughtUp::Fully,
            }
        }
        false
    }

    /// Catches up with a majority of the voters of each key, or with all that were not declared dead. Returns
    /// whether that has succeeded.
    pub async fn catch_up_with_majority(self: &Arc<Self>, view: &View, scope: Scope, keys: &[StorageKey]) -> bool {
        offload::begin_if(offload::is_large(keys.len(), 0)).await;
        let mut asked: BTreeMap<u16, Vec<usize>> = BTreeMap::new();
        let mut missing = Vec::with_capacity(keys.len());
        let is_dead = |node: u16| view.node(node).is_dead;
        for (at, key) in keys.iter().enumerate() {
            let homes = scope.homes(view, key);
            let is_home = homes.all().chain(homes.learners.iter().copied()).any(|home| usize::from(home) == view.me);
            missing.push(if is_home { enough_to_end(&homes.read, is_dead) } else { 0 });
            homes.read.iter().filter(|_| is_home).for_each(|home| asked.entry(*home).or_default().push(at));
        }
        let (mut calls, mut sources) =
            (Calls::new(self, view, self.peers.request_timeout()).extended(PROGRESS_MAX), Vec::new());
        for (node, places) in &asked {
            calls.send(*node, Request::Inspect(places.iter().map(|at| keys[*at].clone()).collect()));
        }
        while missing.iter().any(|count| *count > 0) {
            let Some((node, response)) = calls.next().await else { return false };
            let Response::Copies(Copies { summaries, .. }) = response else { continue };
            for (at, summary) in asked[&node].iter().zip(summaries) {
                let Some(summary) = summary else { continue };
                missing[*at] = missing[*at].saturating_sub(1);
                if usize::from(node) != view.me {
                    sources.push(Source { key: keys[*at].clone(), node: view.node(node).tag, summary });
                }
            }
        }
        let nodes = Vec::from_iter(sources.iter().map(|source| source.node).collect::<BTreeSet<_>>());
        let absent = self.first_homes.absent_for(sources.iter().map(|source| &source.key));
        self.first_homes.unless_replaced(&nodes, absent, self.catch_up_with(sources)).await == Some(Response::Done)
    }

    /// Responds [`Response::Done`] once the batch is logged.
    pub(in crate::coordinator::transaction) async fn commit(&self, batch: Batch, sync: bool) -> Response {
        if self.replica.commit(batch, sync).await.is_ok() { Response::Done } else { Response::Refused }
    }

    /// Completes the replication of writes whose coordinator has failed after another node had stored them.
    ///
    /// Makes the keys' home nodes catch up with those among the `holders`. Returns whether a majority and at least `w`
    /// of them have done so, and have fsynced their copies if `sync` is set.
    pub(in crate::coordinator) async fn spread(
        self: &Arc<Self>,
        view: &View,
        keys: &[StorageKey],
        holders: &[NodeTag],
        (w, sync): (u8, bool),
    ) -> bool {
        let mut placement = Placement::default();
        for (at, key) in keys.iter().enumerate() {
            placement.add(at, homes_of(view, key));
        }
        let (tag, time) = (|node: u16| view.node(node).tag, self.peers.request_timeout());
        let (mut calls, mut sources) = (Calls::new(self, view, time), vec![Vec::new(); keys.len()]);
        for (node, share) in placement.shares.iter().filter(|(node, _)| holders.contains(&tag(**node))) {
            calls.send(*node, Request::Inspect(share.iter().map(|at| keys[*at as usize].clone()).collect()));
        }
        while !calls.pending.is_empty() {
            let Some((node, Response::Copies(copies))) = calls.next().await else { return false };
            for (at, summary) in placement.share(node).iter().zip(copies.summaries) {
                let Some(summary) = summary else { return false };
                sources[*at as usize].push(Source { key: keys[*at as usize].clone(), node: tag(node), summary });
            }
        }
        let (mut calls, mut syncing, mut done) = (Calls::new(self, view, 2 * time), Nodes::new(), Nodes::new());
        for (node, share) in &placement.shares {
            calls.send(*node, Request::CatchUp(share.iter().flat_map(|at| sources[*at as usize].clone()).collect()));
        }
        while !placement.has_quorums(w, |node| done.contains(&node)) {
            match calls.next().await {
                Some((node, Response::Done)) if sync && !syncing.contains(&node) => {
                    syncing.push(node);
                    calls.send(node, Request::Apply(Vec::new(), true));
                }
                Some((node, Response::Done)) => done.push(node),
                Some(_) => {}
                None => return false,
            }
        }
        true
    }
}
