//! Decides which groups are fsynced, so that a power failure cannot leave half of a transaction.
//!
//! A node loses only the end of its log. If a transaction's keys have the same home nodes, each of them applies it in
//! one record, after the writes that it builds on, and no fsync is needed. Three kinds of commits lack that protection:
//!
//! - A transaction is *spread* if its keys have different home nodes, whose logs can end at different times.
//! - A large commit is applied in several records.
//! - A vote for several writes can survive at a node that has not
//!   [staged](crate::coordinator::transaction::participant::staging) the patch among them.
//!
//! Their locks are fsynced, which saves the state that they build on. So are the acceptors' votes, from which a recovery
//! completes them, and their writes, before the votes are forgotten. Two of these fsyncs are usually saved:
//!
//! - No recovery reads a witness's vote, and a restored lock fences its keys as that vote did. A witness therefore skips
//!   the fsync of a vote that allows an early reply, unless a written database has a DW.
//! - Once the clients have their replies, the writes wait briefly for the fsync of a later group.

use super::RunningGroup;
use crate::coordinator::transaction::calls::Calls;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::{Request, Response, Write, size_of_writes};
use crate::dynamo::transaction::homes::{Nodes, are_spread};
use crate::dynamo::transaction::locked_key::LockedKey;
use crate::peer::frame::PROGRESS_MAX;
use crate::runtime::offload;
use crate::storage::commit::store::Fsync;

impl RunningGroup {
    /// Announces a transaction that may write, before its declared keys are locked.
    pub fn expect_writes(&mut self, keys: &[StorageKey]) {
        self.may_write = true;
        if keys.len() > 1 && are_spread(keys.iter().map(|key| self.homes(key).read)) {
            self.require_fsync();
        }
    }

    /// Makes the home nodes fsync the group's further steps, unless the operator has turned fsyncs off.
    pub fn require_fsync(&mut self) {
        self.header.needs_fsync |=
            self.participant.replica.store().fsync() != Fsync::No && !is_broken(Mutation::SpreadCommitNotSynced);
    }

    /// Fsyncs the locks that were granted before the need for it was known. Returns whether the writes may be proposed.
    pub(super) async fn secure_locks(&mut self, writes: &[Write]) -> bool {
        let is_one_record = matches!(writes, [write] if write.start_of_changes().is_none());
        let could_lose_patch = writes.len() > 1 && writes.iter().any(Write::is_patch);
        if could_lose_patch || (!is_one_record && offload::is_large(0, size_of_writes(writes))) {
            self.require_fsync();
        }
        writes.is_empty() || !self.has_unsynced_witnesses || self.fsync_homes().await
    }

    /// Makes the nodes that have granted the locks fsync their logs, if the group needs fsyncs. Returns false if a key
    /// is left without a majority.
    pub async fn fsync_homes(&self) -> bool {
        if !self.header.needs_fsync {
            return true;
        }
        let (time, mut synced) = (self.participant.peers.request_timeout(), Nodes::new());
        let mut calls = Calls::new(&self.participant, &self.view, time).extended(PROGRESS_MAX);
        self.asked.iter().for_each(|node| calls.send(*node, Request::Apply(Vec::new(), true)));
        while let Some((from, response)) = calls.next().await {
            synced.extend((response == Response::Done).then_some(from));
            let is_durable = |LockedKey { homes, grants, .. }: &LockedKey| {
                homes.has_majority(|node| synced.contains(&node) && grants.iter().any(|grant| grant.0 == node))
            };
            if self.keys.values().all(is_durable) {
                return true;
            }
        }
        false
    }
}
