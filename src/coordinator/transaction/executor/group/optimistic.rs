//! Optimistic keys, which save a script one round trip for each key that it has not declared.
//!
//! A transaction may use this node's copy of a key without a lock. Before its turn ends, all such keys are locked in
//! batches. The transaction may commit only if none of those copies has changed or was out of date, which means that it
//! has read the same values as it would have with the locks. Where this node has no copy, the transaction may guess
//! that the key is absent.

use super::{QUEUED_MAX, RunningGroup, TIME_PER_KEY};
use crate::domain::key::StorageKey;
use crate::domain::object::summary::Summary;
use crate::dynamo::transaction::lock_round::{Locking, NotLocked};
use crate::dynamo::transaction::locked_key::share;
use bytes::Bytes;
use std::time::Duration;

/// The most optimistic keys that are locked in one round.
const VALIDATED_AT_ONCE: usize = 32_768;

/// No speculation begins from this position in the group on. Each one may use up a position, and the remaining
/// positions are reserved for transactions.
const POSITIONS_MAX: u16 = u16::MAX / 2;

impl RunningGroup {
    /// Makes the other hosts treat the next writes like those of a new transaction, so that they can be undone by
    /// themselves. Returns whether that is possible.
    pub fn begin_speculation(&mut self) -> bool {
        // The hosts can then no longer undo the transaction's earlier writes, so its failure must abort the whole
        // group.
        let splits = self.hosted_writer == Some(self.member);
        if (splits && self.has_kept_turn) || self.member >= POSITIONS_MAX || !self.full.is_empty() {
            return false;
        }
        self.is_closed |= splits;
        self.member += u16::from(splits);
        true
    }

    /// Undoes the writes at other hosts since the speculation began, and locks the keys that it has found. The caller
    /// has rolled back this node's workspace.
    pub async fn undo_speculation(&mut self, mut found: Vec<StorageKey>, patience: Duration) -> Result<(), NotLocked> {
        self.discarded.push(self.member);
        self.member += 1;
        self.optimistic.clear();
        found.iter().for_each(|key| self.workspace.return_borrowed(key));
        found.retain(|key| !self.keys.contains_key(key));
        found.sort_by_cached_key(StorageKey::token);
        for batch in found.chunks(VALIDATED_AT_ONCE) {
            self.lock(batch, Locking::Within(patience)).await?;
        }
        Ok(())
    }

    /// Lets the current transaction use keys without a lock, and returns those of which this node has no usable copy.
    /// With `may_guess`, the keys of other nodes count as absent. The second result is the earliest deadline after
    /// `after_ms` in this node's copies.
    pub async fn use_optimistically(
        &mut self,
        keys: Vec<StorageKey>,
        may_guess: bool,
        after_ms: u64,
    ) -> (Vec<StorageKey>, Option<u64>) {
        let is_local = |key: &StorageKey| self.homes(key).is_read(self.view.me as u16);
        let (local, mut others): (Vec<_>, Vec<_>) = keys.into_iter().partition(is_local);
        for key in others.extract_if(.., |_| may_guess) {
            // The group is closed because a wrong guess stays in the workspace, and no later transaction may see it.
            self.is_closed = true;
            self.workspace.borrow(key.clone(), Bytes::new());
            self.optimistic.insert(key, share(Summary::default(), None));
        }
        let (copies, deadline) = self.participant.inspect_with_deadline(&local, after_ms).await;
        for (key, summary) in local.into_iter().zip(copies.summaries) {
            match summary {
                Some(summary) => drop(self.optimistic.entry(key).or_insert(share(summary, None))),
                None => others.push(key),
            }
        }
        (others, deadline)
    }

    /// The earliest deadline after `after_ms` that the home nodes have reported for these locked keys.
    pub fn next_deadline(&self, keys: &[StorageKey], after_ms: u64) -> Option<u64> {
        let grants = keys.iter().filter_map(|key| self.keys.get(key)).flat_map(|locked| &locked.grants);
        grants.filter_map(|(_, copy)| copy.as_ref()?.newest.1).filter(|at_ms| *at_ms > after_ms).min()
    }

    /// Whether this node's clock has reached a deadline.
    pub fn has_passed(&self, at_ms: u64) -> bool {
        at_ms <= self.participant.replica.clock.now_ms()
    }

    /// Whether this node's time has proved wrong since it had this offset.
    pub fn is_time_corrected_since(&self, offset_ms: i64) -> bool {
        self.participant.replica.clock.time.is_corrected_since(offset_ms)
    }

    /// Locks the optimistic keys, and returns whether the transaction has read their current state.
    pub async fn validate(&mut self, patience: Duration) -> bool {
        let mut read: Vec<_> = std::mem::take(&mut self.optimistic).into_iter().collect();
        if read.len() > VALIDATED_AT_ONCE {
            // This lets the lock tables detect cheaply that the batches do not overlap.
            read.sort_by_cached_key(|(key, _)| key.token());
        }
        for batch in read.chunks(VALIDATED_AT_ONCE) {
            let keys: Vec<StorageKey> = batch.iter().map(|(key, _)| key.clone()).collect();
            let locking = Locking::Within(patience + (TIME_PER_KEY * keys.len() as u32).min(QUEUED_MAX));
            if self.lock(&keys, locking).await.is_err() || !batch.iter().all(|(key, read)| self.is_current(key, read)) {
                return false;
            }
        }
        true
    }

    pub(super) fn is_current(&self, key: &StorageKey, read: &Summary) -> bool {
        let locked = &self.keys[key];
        let is_unchanged = match self.workspace.is_borrowed(key) {
            true => locked.is_absent(),
            false => locked.copy_at(self.view.me as u16).is_some_and(|own| own.digest == read.digest),
        };
        is_unchanged
            && locked.grants.iter().flat_map(|(_, copy)| copy).all(|copy| read.includes(copy))
            && self.has_room(key)
    }
}
