//! Makes plain commands wait for the transactions that hold their keys at this node.
//!
//! # Contract
//! - A plain command never overtakes a transaction that is running, or that a majority can still decide. It fails with
//!   `BUSY` after [`Coordinator::lock_wait_max`].
//! - If no majority is left to decide the transaction, only `DYN.*` commands and those of a best-effort database go ahead.
//! - In a cluster, a batch that only reads waits only for [fenced](crate::dynamo::transaction) locks.
//! - A read also waits for a logged draft of its key, which another node may have acknowledged already.
//! - On a single node, a batch with a command on several keys has those keys to itself.

use super::locks::Pass;
use super::scope::{Scope, homes_of, lock_token};
use crate::coordinator::request::waits::Waits;
use crate::coordinator::{Caller, Coordinator};
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::domain::ring_config::Phase;
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::operation::{Failure, Operation};
use futures_util::future::{FusedFuture, FutureExt};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How often a waiting command checks whether the transactions before it can still be decided.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Reads start to wait for a fence this long before it takes effect, because a read checks for expiry only when it
/// ends, and possibly on another node's clock.
const FENCE_MARGIN_MS: u64 = 1000;

/// What a batch or a frame does with its keys.
#[derive(Clone, Copy)]
pub(in crate::coordinator) struct Access {
    pub only_reads: bool,
    /// See [`Coordinator::may_overtake`].
    pub may_overtake: bool,
}

impl Coordinator {
    /// The longest wait for a lock.
    pub fn lock_wait_max(&self) -> Duration {
        self.peers.lock_wait_max()
    }

    /// Waits until a batch may use its keys.
    #[inline]
    pub(in crate::coordinator) async fn admit(
        &self,
        operations: &[Operation],
        caller: Caller<'_>,
    ) -> Result<Pass<'_>, Failure> {
        match self.try_admit(operations.iter(), caller) {
            Some(pass) => Ok(pass),
            None => {
                let since = Instant::now();
                let admitted = Box::pin(self.wait_for_admission(operations.iter().collect())).await;
                caller.note_waits(Waits::for_locks(since));
                admitted
            }
        }
    }

    /// Admits a batch if it need not wait.
    #[inline]
    pub(in crate::coordinator) fn try_admit<'a>(
        &self,
        operations: impl Iterator<Item = &'a Operation> + Clone,
        caller: Caller<'_>,
    ) -> Option<Pass<'_>> {
        if caller.holds_locks() {
            return Some(Pass::default());
        }
        if self.needs_exclusion(operations.clone()) {
            return self.locks.try_exclusive();
        }
        let waits = |operation: &&Operation| match operation.kind.is_read() {
            true => !is_broken(Mutation::PlainReadIgnoresLock),
            false => !is_broken(Mutation::PlainWriteIgnoresLock),
        };
        let reads = operations.clone().filter(|operation| operation.kind.is_read());
        if self.locks.drafts.has_fences() && self.locks.drafts.fences(reads.map(|read| read.key.token())) {
            return None;
        }
        let keys = operations.clone().filter(waits).map(|operation| operation.key.token());
        self.pass_locks(keys, || operations.clone().all(|operation| operation.kind.is_read()))
    }

    /// Admits the reads in a peer's frame, unless they have to wait for one of these keys.
    #[inline]
    pub(in crate::coordinator) fn try_pass(
        &self,
        keys: impl Iterator<Item = Token> + Clone,
        only_reads: impl FnOnce() -> bool,
    ) -> Option<Pass<'_>> {
        if self.locks.drafts.fences(keys.clone()) { None } else { self.pass_locks(keys, only_reads) }
    }

    #[inline]
    fn pass_locks(&self, keys: impl Iterator<Item = Token>, only_reads: impl FnOnce() -> bool) -> Option<Pass<'_>> {
        if self.locks.are_in_use() && self.reads_ignore_locks() && only_reads() {
            return (!self.locks.is_fenced(keys, self.now_ms() + FENCE_MARGIN_MS)).then(Pass::default);
        }
        self.locks.try_pass(keys)
    }

    /// The tokens that guard these keys against the requests of the node `from`.
    #[inline]
    pub(in crate::coordinator) fn tokens<'a>(
        &self,
        from: NodeTag,
        keys: impl Iterator<Item = &'a StorageKey> + Clone,
    ) -> impl Iterator<Item = Token> + Clone {
        keys.map(move |key| lock_token(&self.glance(), from, key))
    }

    /// Whether every transaction fences its keys before it changes them. A single node does not, and its
    /// transactions may last into its first ring change.
    fn reads_ignore_locks(&self) -> bool {
        let view = self.glance();
        view.nodes.len() > 1 && view.phase == Phase::Stable
    }

    /// Queues a batch that [`Coordinator::try_admit`] has not admitted.
    pub(in crate::coordinator) async fn wait_for_admission(
        &self,
        operations: Vec<&Operation>,
    ) -> Result<Pass<'static>, Failure> {
        if self.needs_exclusion(operations.iter().copied()) {
            let keys = operations.iter().map(|operation| operation.key.token()).collect();
            return self.locks.acquire(keys, self.lock_wait_max()).await.map(Pass::from);
        }
        let keys = operations.iter().map(|operation| operation.key.clone()).collect();
        let only_reads = operations.iter().all(|operation| operation.kind.is_read());
        let view = self.view();
        let may_overtake = operations.iter().all(|operation| self.may_overtake(&view, operation));
        let mut admitted = pin!(self.wait_for_pass(view.own().tag, keys, Access { only_reads, may_overtake }));
        let has_lost_majority = |Operation { key, .. }: &&Operation| {
            self.locks.is_locked(key.token())
                && !homes_of(&view, key).has_majority(|node| !view.node(node).standing().is_lost())
        };
        // A node that cannot call the others cannot recover its locks. The origin of a forwarded batch goes elsewhere.
        while !self.first_homes.cannot_call_homes(operations.iter().map(|operation| &operation.key)) {
            if let Ok(result) = timeout(POLL_INTERVAL, &mut admitted).await {
                return result;
            }
            if !may_overtake && operations.iter().any(has_lost_majority) {
                break;
            }
        }
        Err(Failure::NoReplicas { reachable: 1, needed: 2 })
    }

    pub(in crate::coordinator) fn needs_exclusion<'a>(
        &self,
        mut operations: impl Iterator<Item = &'a Operation>,
    ) -> bool {
        operations.any(|operation| operation.local.joint.is_some()) && self.is_single_node()
    }

    /// Waits for the transactions that have asked for these keys so far, on behalf of the node `from`. With `only_reads`,
    /// it waits only for those that may already have changed the keys, if every transaction fences its keys first.
    pub(in crate::coordinator) async fn wait_for_pass(
        &self,
        from: NodeTag,
        keys: Vec<StorageKey>,
        Access { only_reads, may_overtake }: Access,
    ) -> Result<Pass<'static>, Failure> {
        let tokens = || Vec::from_iter(self.tokens(from, keys.iter()));
        let lock = match only_reads && self.reads_ignore_locks() {
            true => self.locks.request_read(&tokens(), self.now_ms() + FENCE_MARGIN_MS),
            false => self.locks.request(Owner::Plain, tokens()),
        };
        let deadline = Instant::now() + self.lock_wait_max();
        let mut drafts = pin!(self.locks.drafts.unfenced(tokens()).fuse());
        while !(may_overtake && self.are_undecidable(from, &keys)) {
            let granted = async {
                if !drafts.is_terminated() {
                    drafts.as_mut().await;
                }
                lock.granted().await
            };
            if timeout(POLL_INTERVAL, granted).await.is_ok() {
                return Ok(lock.into());
            }
            if Instant::now() >= deadline {
                self.locks.timeouts.fetch_add(1, Relaxed);
                return Err(Failure::Busy);
            }
        }
        self.stats.locks_overtaken.fetch_add(1, Relaxed);
        Ok(Pass::default())
    }

    /// Whether at least one of the keys is locked, and every locked key is held by a transaction that cannot be decided
    /// for lack of a majority.
    fn are_undecidable(&self, from: NodeTag, keys: &[StorageKey]) -> bool {
        let view = self.view();
        let has_majority = |key| Scope::at(from).homes(&view, key).has_majority(|node| view.node(node).is_reachable());
        let tokens = keys.iter().map(|key| (key, lock_token(&view, from, key)));
        let mut locked = tokens.filter(|(_, token)| self.locks.is_locked(*token)).peekable();
        locked.peek().is_some()
            && locked.all(|(key, token)| !has_majority(key) || self.participant.is_stuck(&view, token))
    }
}
