//! Transactions on a single node, by two-phase locking with a private workspace.
//!
//! A transaction [locks] all its keys before it starts. Its operations then arrive like any others, and are
//! answered from a [`Workspace`]. Committing applies the workspace to the store in one atomic batch.
//!
//! # Contract
//! - No other command reads or changes a locked key. Scans, flushes and background work take no locks.
//! - The locks are released as soon as the batch is submitted, so transactions on one key share commits. The store
//!   keeps their order.
//! - A transaction that is dropped discards its workspace.
//!
//! # Limits
//! - A transaction runs *in place* if it has no workspace, and gives up its workspace when an operation does not
//!   [fit](fits). It is then still isolated, but a crash can leave some of its writes.
//! - A node that has peers does not [isolate](Coordinator::isolates) transactions.

pub mod locks;
pub mod open;

use super::request::acks::AckLog;
use super::request::chunked_write::needs_chunks;
use super::request::ctx::Ctx;
use super::request::large_write_limiter::written_bytes;
use super::request::op::lone_failure;
use super::request::route::policy;
use super::{Asker, Coordinator};
use crate::domain::key::Token;
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::replica::Replica;
use crate::replica::write::workspace::Workspace;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Committed;
use crate::storage::error::StorageError;
use locks::Pass;
use open::{Commit, Open};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::oneshot;

/// The most bytes that a workspace takes from commands and from the store.
const WORKSPACE_BYTES_MAX: usize = 64 << 20;

/// The most keys that a workspace holds.
const WORKSPACE_KEYS_MAX: usize = 100_000;

/// How often the operations of one round wait for a new clock lease.
const LEASES_MAX: usize = 4;

/// The open transaction of a connection. It covers every operation that is run with the connection's [`AckLog`].
pub struct Transaction {
    coordinator: Arc<Coordinator>,
    acks: Arc<AckLog>,
}

impl Transaction {
    /// Makes the writes visible and releases the locks. Returns the commit that the reply has to wait for, if any.
    pub fn commit(self) -> Option<Commit> {
        let mut open = self.acks.transaction.lock().take()?;
        let stats = &self.coordinator.stats;
        stats.transactions.add(1);
        stats.transactions_in_place.fetch_add(u64::from(open.workspace.is_none()), Relaxed);
        self.coordinator.commit_workspace(&mut open, &self.acks).or(open.early_commit)
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.acks.transaction.lock().take();
    }
}

impl Coordinator {
    /// Whether [`Coordinator::begin`] is worth calling.
    pub fn isolates(&self) -> bool {
        self.glance().nodes.len() == 1
    }

    /// Locks the keys and starts a transaction. Returns `None` if another node has joined meanwhile.
    pub async fn begin(
        self: &Arc<Self>,
        acks: &Arc<AckLog>,
        keys: Vec<Token>,
        in_place: bool,
    ) -> Result<Option<Transaction>, Failure> {
        let lock = self.locks.acquire(Owner::Transaction, keys).await?;
        // In this order: a ring change waits only for the epochs that were entered before it.
        let epoch = self.replica.in_flight.enter();
        Ok(self.isolates().then(|| {
            let workspace = (!in_place).then(|| (Workspace::new(&self.replica), epoch));
            *acks.transaction.lock() = Some(Open { _lock: lock, workspace, early_commit: None });
            Transaction { coordinator: self.clone(), acks: acks.clone() }
        }))
    }

    /// Whether the connection has an open transaction.
    #[inline]
    pub(super) fn is_in_transaction(&self, acks: Option<&AckLog>) -> bool {
        self.locks.are_in_use() && acks.is_some_and(|acks| acks.transaction.lock().is_some())
    }

    /// Waits until no other connection's transaction holds a key of these operations. A transaction never waits here,
    /// not even for a key that it has not declared, because that could deadlock.
    #[inline]
    pub(super) async fn admit(&self, operations: &[Operation], acks: Option<&AckLog>) -> Result<Pass<'_>, Failure> {
        let keys = || operations.iter().map(|operation| operation.key.token());
        match self.locks.try_pass(keys()) {
            Some(pass) => Ok(pass),
            None if self.is_in_transaction(acks) => Ok(Pass::default()),
            None => Box::pin(self.locks.pass(keys().collect())).await,
        }
    }

    /// Commits the connection's workspace early if these operations do not [fit](fits) into it.
    pub(super) fn leave_workspace_unless_fit(self: &Arc<Self>, operations: &[Operation], acks: &AckLog) {
        if let Some(open) = acks.transaction.lock().as_mut()
            && open.workspace.as_ref().is_some_and(|(workspace, _)| !fits(&self.replica, workspace, operations))
        {
            open.early_commit = self.commit_workspace(open, acks).map(|commit| Commit { is_partial: true, ..commit });
        }
    }

    /// Runs operations in the connection's workspace. Returns `None` if it has none.
    pub(super) async fn run_in_workspace(
        self: &Arc<Self>,
        operations: &[Operation],
        asker: Asker<'_>,
    ) -> Option<Vec<Outcome>> {
        let mut outcomes = Vec::with_capacity(operations.len());
        for lease in 1..=LEASES_MAX {
            self.replica.clock.leased().await;
            let (view, now_ms) = (self.glance(), self.now_ms());
            let ctx = Ctx { coordinator: self, view: &view, read_budget: asker.read_budget, takes_packed: false };
            let mut transaction = asker.acks?.transaction.lock();
            let (workspace, _) = transaction.as_mut()?.workspace.as_mut()?;
            for operation in &operations[outcomes.len()..] {
                let outcome = if operation.kind.is_read() {
                    self.stats.gets.add(1);
                    read(&ctx, workspace, operation, now_ms)
                } else {
                    self.stats.puts.add(1);
                    workspace.write(&self.replica, operation, policy(&view, operation), now_ms)
                };
                if matches!(outcome, Outcome::Failed(Failure::ClockSpent)) && lease < LEASES_MAX {
                    break;
                }
                outcomes.push(outcome);
            }
            if outcomes.len() == operations.len() {
                break;
            }
        }
        Some(outcomes)
    }

    /// Applies the workspace, if there is one and it has been written to.
    fn commit_workspace(self: &Arc<Self>, open: &mut Open, acks: &AckLog) -> Option<Commit> {
        let (workspace, epoch) = open.workspace.take().filter(|(workspace, _)| !workspace.is_empty())?;
        let (mut batch, sync) = (Batch::new(), workspace.needs_fsync());
        let applied = workspace.apply(&self.replica, &mut batch, self.now_ms());
        let (coordinator, (report, stored)) = (self.clone(), oneshot::channel());
        let done = move |result: Result<Committed, StorageError>| {
            if result.is_err() {
                // As for any write: a node that joins now may have copied what this node has just lost.
                coordinator.view().nodes.iter().for_each(|node| coordinator.replica.in_flight.miss(node.tag));
            }
            drop(epoch);
            // The connection may have closed; its writes stand.
            let _ = report.send(applied.and(result.map(drop).map_err(|error| lone_failure(&error))));
        };
        self.replica.submit(batch, sync, done);
        acks.note_alone();
        Some(Commit { stored, is_partial: false })
    }
}

/// Whether a workspace can run the operations. Those that the store would refuse run in place, to get its errors.
fn fits(replica: &Replica, workspace: &Workspace, operations: &[Operation]) -> bool {
    let is_ordinary = |operation @ Operation { key, kind, .. }: &Operation| {
        !needs_chunks(operation) && replica.takes(kind) && !replica.is_incomplete(key) && replica.fenced(key).is_none()
    };
    let writes = operations.iter().filter(|operation| !operation.kind.is_read()).count();
    workspace.len() + writes <= WORKSPACE_KEYS_MAX
        && workspace.bytes() + written_bytes(operations) <= WORKSPACE_BYTES_MAX
        && operations.iter().all(is_ordinary)
}

/// Answers a read from the workspace if that has changed the key, and otherwise from the store.
fn read(ctx: &Ctx<'_>, workspace: &Workspace, Operation { key, kind, .. }: &Operation, now_ms: u64) -> Outcome {
    let replica = &ctx.coordinator.replica;
    if ctx.is_over() && !matches!(kind, OperationKind::GetMetadata | OperationKind::Probe) {
        return Outcome::Deferred;
    }
    let bytes_max = ctx.read_budget.map_or(u64::MAX, |read_budget| read_budget.holder.request_bytes_max());
    match workspace.read(replica, (key, kind), bytes_max, now_ms) {
        Some(Outcome::Got(object)) => ctx.keep(object).map_or(Outcome::Deferred, Outcome::Got),
        Some(Outcome::Edited(edited)) if ctx.is_over() && edited.result.replies().iter().any(Result::is_err) => {
            Outcome::Deferred
        }
        Some(outcome) => outcome,
        None => ctx.read_local(key, kind, None).unwrap_or_else(|| {
            // Unlike the first attempt, this one reports the damage.
            replica.read(key).map_or(Outcome::Failed(Failure::Damaged), |_| Outcome::Raced)
        }),
    }
}
