//! Merges the writes of a committed group into a home node's copies.
//!
//! # Contract
//! - Small commits are one record of the log, which survives a power failure completely or not at all.
//! - Large ones are stored in slices, so neither a key's mutex nor the log is held for long. The group's locks hide the
//!   intermediate states, and a recovery repeats the writes after a crash.
//! - Large merges run under the limits of [`crate::runtime::blocking`]. A write that a catch-up has already brought costs
//!   only a look at the collection's summary.
//! - If a large request is repeated while the original is still running, the repeat waits for the original's result.

use super::{Participant, WAITING_BYTES_MAX};
use crate::coordinator::transaction::scope::{Scope, homes_of};
use crate::domain::key::StorageKey;
use crate::domain::object::changes::{encode_changes, split_changes};
use crate::domain::object::record::inline_collection_bytes_max;
use crate::domain::policy::Conflict;
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::transaction::{NewState, Response, Write, size_of_writes};
use crate::membership::view::View;
use crate::replica::Replica;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use bytes::Bytes;
use std::sync::Arc;

/// The approximate size of a slice.
const SLICE_BYTES: usize = 128 << 10;

/// What a waiting commit holds apart from its writes: its task, and the channel of its calls.
const WAITER_BYTES: usize = 16 << 10;

/// One of the replica's ways to merge a write.
type Merge = fn(&Replica, &mut Batch, &Write, Conflict) -> Result<(), Refusal>;

/// The kind of batch in which writes are logged.
#[derive(Clone, Copy)]
enum Logging {
    Ordinary { sync: bool },
    Background,
}

impl Participant {
    /// Responds [`Response::Done`] once all these writes are logged here. A copy that is behind catches up with the
    /// voters of `scope`.
    pub async fn merge_writes(self: &Arc<Self>, scope: Scope, writes: Vec<Write>, sync: bool) -> Response {
        let bytes = size_of_writes(&writes);
        if !offload::is_large(0, bytes) {
            return self.merge_all(scope, &writes, usize::MAX, Logging::Ordinary { sync }).await;
        }
        offload::begin_if(true).await;
        let commit = self.applying.join(writes);
        let merge = || async {
            let _memory = self.memory.holder(Lane::Replica).take(bytes as u64);
            Box::pin(self.merge_all(scope, &commit.writes, SLICE_BYTES, Logging::Ordinary { sync: false })).await
        };
        match commit.response.get_or_init(merge).await {
            Response::Done => self.commit(Batch::new(), sync).await,
            _ => Response::Refused,
        }
    }

    /// Like [`Participant::merge_writes`], for the few writes of a group whose votes are durable. Readers need not wait for
    /// their fsync, and neither does the response.
    pub(super) async fn merge_voted_writes(self: &Arc<Self>, scope: Scope, writes: &[Write]) -> Response {
        self.merge_all(scope, writes, usize::MAX, Logging::Background).await
    }

    async fn merge_all(
        self: &Arc<Self>,
        scope: Scope,
        writes: &[Write],
        bytes_max: usize,
        logging: Logging,
    ) -> Response {
        let (_epoch, view) = (self.replica.in_flight.enter(), self.peers.view());
        let mut expanded = None;
        if writes.iter().any(Write::is_patch) {
            let Some(whole) = Box::pin(self.expand_committed(&view, scope, writes)).await else {
                return Response::Refused;
            };
            expanded = Some(whole);
        }
        let writes = expanded.as_deref().unwrap_or(writes);
        let exemption = self.exempt_locked(writes.iter().map(|write| &write.key));
        let (batch, sync) = match logging {
            Logging::Ordinary { sync } => (Batch::new(), sync),
            Logging::Background => (Batch::background(), false),
        };
        let mut slices = Slices { participant: self, view: &view, batch, bytes: 0, bytes_max, has_failed: false };
        let mut refused = slices.merge_each(writes).await;
        if !refused.is_empty() {
            // The batch is stored first, because other writes of these keys would wait for it during the catch-up.
            if !slices.store(false).await || !(self.replica.is_writable() || exemption.is_some()) {
                return Response::Refused;
            }
            let bytes = (size_of_writes(writes) + WAITER_BYTES).min(WAITING_BYTES_MAX / 8);
            let Ok(_room) = self.waiting_room.try_acquire_many(bytes as u32) else { return Response::Refused };
            let keys: Vec<StorageKey> = refused.iter().map(|write| write.key.clone()).collect();
            let is_complete =
                |key| homes_of(&view, key).read.contains(&(view.me as u16)) && !self.replica.is_incomplete(key);
            if self.catch_up_with_majority(&view, scope, &keys).await || keys.iter().all(is_complete) {
                for write in slices.merge_each(&std::mem::take(&mut refused)).await {
                    if !slices.force(&write).await {
                        refused.push(write);
                    }
                }
            }
        }
        if slices.store(sync).await && refused.is_empty() { Response::Done } else { Response::Refused }
    }
}

/// Merges writes into a batch, and stores the batch whenever it has the size of a slice.
struct Slices<'a> {
    participant: &'a Participant,
    view: &'a View,
    batch: Batch,
    bytes: usize,
    bytes_max: usize,
    /// Whether a slice could not be stored. Later ones may build on it, so they are refused.
    has_failed: bool,
}

impl Slices<'_> {
    /// Returns the writes that were refused.
    async fn merge_each(&mut self, writes: &[Write]) -> Vec<Write> {
        let mut refused = Vec::new();
        for write in writes {
            let is_merged = match &write.state {
                NewState::Changes(changes) if changes.len() > SLICE_BYTES => {
                    Box::pin(self.merge_changes(write, changes)).await.is_some()
                }
                state => self.merge(write, Replica::merge_committed, matches!(state, NewState::Object(_))).await,
            };
            refused.extend((!is_merged).then(|| write.clone()));
        }
        refused
    }

    /// Merges many changes to one collection. Each slice builds on the copy that the previous one has left.
    async fn merge_changes(&mut self, write: &Write, changes: &Bytes) -> Option<()> {
        let (mut before, slices) = split_changes(changes, SLICE_BYTES).ok()?;
        for (deltas, context) in slices {
            let state = NewState::Changes([encode_changes(&before, &[]), deltas].concat().into());
            self.merge(&Write { state, ..write.clone() }, Replica::merge_committed, false).await.then_some(())?;
            // The digest of an intermediate state is unknown, so only the context can show that a copy has that state.
            before.seen.join(&context);
            before.digest = Default::default();
        }
        Some(())
    }

    /// Merges a write that was refused even after a catch-up. That catch-up has usually brought the write itself.
    async fn force(&mut self, write: &Write) -> bool {
        let replica = &self.participant.replica;
        match offload::run_if(offload::is_large(0, write.bytes()), || replica.has_committed(&mut self.batch, write)) {
            Some(is_stored) => is_stored,
            None => self.merge(write, Replica::force_committed, true).await,
        }
    }

    /// Returns whether the write was merged. `reads_whole` says that the merge may visit every member of the stored
    /// copy.
    async fn merge(&mut self, write: &Write, merge: Merge, reads_whole: bool) -> bool {
        if self.has_failed || (self.bytes >= self.bytes_max && !self.store(false).await) {
            return false;
        }
        let (replica, mut bytes) = (&self.participant.replica, write.bytes());
        let conflict = self.view.policy_of(&write.key).conflict;
        self.bytes += bytes;
        match reads_whole {
            true => bytes += replica.paged_bytes(&write.key),
            false => replica.load_index(&write.key).await,
        }
        if bytes <= inline_collection_bytes_max() {
            return merge(replica, &mut self.batch, write, conflict).is_ok();
        }
        let whole_bytes = if reads_whole { replica.decoded_bytes(&write.key) } else { 0 };
        let (merger, write, mut batch) = (replica.clone(), write.clone(), std::mem::take(&mut self.batch));
        let merging = move || (merge(&merger, &mut batch, &write, conflict).is_ok(), batch);
        let merged = replica.large_work.run(whole_bytes, merging).await;
        self.has_failed = merged.is_err();
        let (is_merged, batch) = merged.unwrap_or_default();
        self.batch = batch;
        is_merged
    }

    /// Returns whether all slices so far are in the log.
    async fn store(&mut self, sync: bool) -> bool {
        self.bytes = 0;
        self.has_failed |= self.participant.commit(std::mem::take(&mut self.batch), sync).await != Response::Done;
        !self.has_failed
    }
}
