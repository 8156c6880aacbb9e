//! What transactions do to the copies at a home node: summarize them, catch up with other copies, and merge committed writes.

use super::calls::{Calls, homes_of};
use crate::coordinator::Coordinator;
use crate::coordinator::request::catch_up::{CaughtUp, Lagging, RETRY_DELAYS, Waiting};
use crate::domain::key::StorageKey;
use crate::domain::object::record::inline_collection_bytes_max;
use crate::domain::policy::Conflict;
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::transaction::{Copies, NewState, Request, Response, Source, Write};
use crate::dynamo::transaction::homes::majority;
use crate::membership::view::View;
use crate::replica::Replica;
use crate::runtime::env::spawn_blocking;
use crate::storage::commit::batch::Batch;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;

/// How often a catch-up waits for changes in transit or for the transfers of others.
const WAITS_MAX: u8 = 8;

/// One of the replica's ways to merge a write.
type Merge = fn(&Replica, &mut Batch, &Write, Conflict) -> Result<(), Refusal>;

/// The size of a write.
pub fn bytes_of(write: &Write) -> usize {
    let (NewState::Object(bytes) | NewState::Changes(bytes)) = &write.state;
    bytes.len()
}

impl Coordinator {
    /// Summarizes this node's copies.
    pub(super) async fn inspect(&self, keys: &[StorageKey]) -> Copies {
        if let Some(reading) = self.replica.fetch_ahead(keys.iter()) {
            let _ = reading.await;
        }
        let mut summaries = Vec::with_capacity(keys.len());
        for key in keys {
            self.replica.load_index(key).await;
            summaries.push(self.replica.summary_as_home(key).ok());
        }
        Copies { summaries, is_writable: self.replica.is_writable() }
    }

    /// Responds [`Response::Done`] once this node has logged all that these copies had.
    pub(super) async fn catch_up_with(&self, sources: Vec<Source>) -> Response {
        let (_epoch, view) = (self.replica.in_flight.enter(), self.view());
        for source in &sources {
            if !self.catch_up_with_one(&view, source).await {
                return Response::Refused;
            }
        }
        self.commit(Batch::new(), false).await
    }

    async fn catch_up_with_one(&self, view: &View, Source { key, node, summary }: &Source) -> bool {
        // A short copy is fetched sooner than a timer fires.
        let first = if self.replica.has_index(key) { 0 } else { RETRY_DELAYS.len() as u8 };
        for waited in first..WAITS_MAX {
            if self.replica.summary_as_home(key).is_ok_and(|own| own.includes(summary)) {
                return true;
            }
            let Some(node) = view.index_of_tag(*node) else { return false };
            let waiting = Waiting { at: 0, node: node as u16, key: key.clone(), lagging: Lagging::Own, waited };
            match self.catch_up(view, &waiting).await {
                CaughtUp::Perhaps => {}
                caught_up => return caught_up == CaughtUp::Fully,
            }
        }
        false
    }

    /// Catches up with a majority of the home nodes of each key. Returns whether that has succeeded.
    pub(super) async fn catch_up_with_majority(self: &Arc<Self>, view: &View, keys: &[StorageKey]) -> bool {
        let mut asked: BTreeMap<u16, Vec<usize>> = BTreeMap::new();
        let mut missing = Vec::with_capacity(keys.len());
        for (at, key) in keys.iter().enumerate() {
            let homes = homes_of(view, key);
            let is_home = homes.all().any(|home| usize::from(home) == view.me);
            missing.push(if is_home { majority(homes.read.len()) } else { 0 });
            homes.read.iter().filter(|_| is_home).for_each(|home| asked.entry(*home).or_default().push(at));
        }
        let (mut calls, mut sources) = (Calls::new(self, view, self.request_timeout()), Vec::new());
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
                    sources.push(Source { key: keys[*at].clone(), node: view.nodes[usize::from(node)].tag, summary });
                }
            }
        }
        self.catch_up_with(sources).await == Response::Done
    }

    /// Responds [`Response::Done`] once all these writes are logged here.
    pub(super) async fn merge_writes(self: &Arc<Self>, writes: Vec<Write>, sync: bool) -> Response {
        let (_epoch, view) = (self.replica.in_flight.enter(), self.view());
        let mut batch = Batch::new();
        let mut refused = self.merge_each(&mut batch, &view, writes, Replica::merge_committed).await;
        if !refused.is_empty() {
            // Other writes of these keys would wait for the batch meanwhile.
            if self.commit(std::mem::take(&mut batch), false).await != Response::Done || !self.replica.is_writable() {
                return Response::Refused;
            }
            let keys: Vec<StorageKey> = refused.iter().map(|write| write.key.clone()).collect();
            let is_complete =
                |key| homes_of(&view, key).read.contains(&(view.me as u16)) && !self.replica.is_incomplete(key);
            if self.catch_up_with_majority(&view, &keys).await || keys.iter().all(is_complete) {
                refused = self.merge_each(&mut batch, &view, refused, Replica::merge_committed).await;
                refused = self.merge_each(&mut batch, &view, refused, Replica::force_committed).await;
            }
        }
        let response = self.commit(batch, sync).await;
        if refused.is_empty() { response } else { Response::Refused }
    }

    /// Returns the writes that were refused.
    async fn merge_each(&self, batch: &mut Batch, view: &View, writes: Vec<Write>, merge: Merge) -> Vec<Write> {
        let mut refused = Vec::new();
        for write in writes {
            let conflict = view.policies[usize::from(write.key.database())].conflict;
            let mut bytes = bytes_of(&write);
            match write.state {
                NewState::Changes(_) => self.replica.load_index(&write.key).await,
                NewState::Object(_) => bytes += self.replica.paged_bytes(&write.key),
            }
            let is_merged = if bytes <= inline_collection_bytes_max() {
                merge(&self.replica, batch, &write, conflict).is_ok()
            } else {
                let (replica, write, mut moved) = (self.replica.clone(), write.clone(), std::mem::take(batch));
                let merged =
                    spawn_blocking(move || (merge(&replica, &mut moved, &write, conflict).is_ok(), moved)).await;
                merged.map(|(is_merged, moved)| (is_merged, *batch = moved).0).unwrap_or(false)
            };
            refused.extend((!is_merged).then_some(write));
        }
        refused
    }

    async fn commit(&self, batch: Batch, sync: bool) -> Response {
        let (report, logged) = oneshot::channel();
        self.replica.submit(batch, sync, move |result| drop(report.send(result)));
        if matches!(logged.await, Ok(Ok(_))) { Response::Done } else { Response::Refused }
    }
}
