//! Transactions, by two-phase locking with a private workspace.
//!
//! A transaction locks its keys before it starts. Its operations then arrive like any others, and are answered from a
//! [`Workspace`] (see [`open`]).
//!
//! - A single node takes its own [locks], and applies the workspace in one atomic batch. It releases the locks as soon
//!   as the batch is submitted, so transactions on one key share commits. The store keeps their order.
//! - A cluster follows the protocol in [`crate::dynamo::transaction`]. The [executor] and its `group` drive it for the
//!   client's node, and [participant], `copies`, `drafts` and `recovery` for the home nodes.
//!
//! # Contract
//! - No other command reads or changes a locked key. Scans, flushes and background work take no locks.
//! - A transaction that is dropped discards its workspace.
//! - Whatever release 36286b7 accepted is not refused for lack of a majority. Where its own quorums might still be met,
//!   it runs as plain commands instead.

pub mod locks;
pub(super) mod calls;
mod copies;
mod drafts;
pub mod participant;
mod recovery;
mod group;
pub mod executor;
pub mod open;

use super::Coordinator;
use super::interest::writes::TransactionWrites;
use super::request::acks::AckLog;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::policy::Policy;
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::operation::{Failure, Operation};
use crate::dynamo::transaction::homes::majority;
use crate::dynamo::transaction::queue::Sharing;
use crate::membership::view::View;
use crate::replica::write::workspace::Workspace;
use calls::homes_of;
use group::{NotLocked, too_few};
use locks::{Pass, WAIT_MAX};
use open::{Alone, Commit, Open, State, WORKSPACE_KEYS_MAX, Work};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The keys and options with which a transaction begins.
pub struct Plan {
    /// Its declared keys.
    pub keys: Vec<StorageKey>,
    /// The kind of commands that it runs.
    pub work: Work,
    /// The R and W of its connection; `None` stands for the database's.
    pub quorums: (Option<u8>, Option<u8>),
    /// With which others it may share a group.
    pub sharing: Sharing,
}

/// The open transaction of a connection. It covers every operation that is run with the connection's [`AckLog`].
pub struct Transaction {
    coordinator: Arc<Coordinator>,
    acks: Arc<AckLog>,
    open: Arc<Open>,
}

impl Transaction {
    /// Whether it is a member of a group, so that its writes are not visible before its [`Commit`] is done.
    pub fn is_in_group(&self) -> bool {
        !self.open.runs_in_place()
    }

    /// Commits it unless it has failed, and releases its locks.
    pub async fn commit(self) -> Commit {
        let (coordinator, acks, mut state) =
            (self.coordinator.clone(), self.acks.clone(), self.open.state.lock().await);
        self.open.validate(&mut state).await;
        let commit = match self.open.failure().cloned() {
            Some(failure) => Box::pin(async { Err(failure) }),
            None => state.commit(&coordinator),
        };
        let is_visible = matches!(std::mem::replace(&mut *state, State::Ended), State::Alone(_));
        let (mut messages, _) = std::mem::take(&mut *self.open.messages.lock());
        let mut publish = move |coordinator: &Coordinator| {
            messages.drain(..).for_each(|(published, report)| drop(report.send(coordinator.publish(&published))));
        };
        if is_visible && self.open.failure().is_none() {
            publish(&coordinator);
        }
        let mut writes = TransactionWrites::take(&coordinator, &self.open, &acks).filter(|_| !is_visible);
        Box::pin(async move {
            let replicas = commit.await.inspect_err(|_| {
                coordinator.stats.transactions_aborted.fetch_add(1, Relaxed);
                writes.iter_mut().for_each(TransactionWrites::unsettle);
            })?;
            drop(writes);
            coordinator.stats.transactions.add(1);
            publish(&coordinator);
            Ok(replicas.inspect(|count| acks.note_ended(*count)))
        })
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.acks.set_transaction(None);
        // It may have written in place.
        drop(TransactionWrites::take(&self.coordinator, &self.open, &self.acks));
        // A script's thread may outlive the transaction, and must not keep its locks.
        self.open.fail(Failure::Aborted);
        match self.open.state.try_lock() {
            Ok(mut state) => *state = State::Ended,
            Err(_) => {
                let open = self.open.clone();
                crate::runtime::env::spawn(async move { *open.state.lock().await = State::Ended });
            }
        }
    }
}

impl Coordinator {
    /// Locks the keys and starts a transaction. Returns `None` if its commands have to run as plain ones.
    pub async fn begin(self: &Arc<Self>, acks: &Arc<AckLog>, mut plan: Plan) -> Result<Option<Transaction>, Failure> {
        let work = plan.work;
        plan.keys.retain(StorageKey::is_storable);
        let state = match self.lock_alone(&plan).await? {
            Some(alone) => Some(State::Alone(alone)),
            None => Box::pin(self.join_cluster_group(plan)).await?,
        };
        let Some(state) = state else { return Ok(None) };
        let open = Arc::new(Open::new(work, self.now_ms(), state));
        acks.set_transaction(Some(open.clone()));
        Ok(Some(Transaction { coordinator: self.clone(), acks: acks.clone(), open }))
    }

    /// The time by which keys expire for a connection. As in Redis, it stands still during a transaction.
    #[inline]
    pub fn now_ms_for(&self, acks: &AckLog) -> u64 {
        acks.transaction().map_or_else(|| self.now_ms(), |open| open.now_ms)
    }

    /// Whether this node is the whole cluster.
    pub fn is_single_node(&self) -> bool {
        self.glance().nodes.len() == 1
    }

    /// The failure for features that release 36286b7 lacks, if a node still runs it.
    pub fn outdated_node(&self) -> Option<Failure> {
        outdated_node(&self.view())
    }

    /// Returns `None` in a cluster.
    async fn lock_alone(&self, plan: &Plan) -> Result<Option<Alone>, Failure> {
        if !self.is_single_node() {
            return Ok(None);
        }
        let declared =
            self.locks.acquire(Owner::Transaction, plan.keys.iter().map(StorageKey::token).collect(), WAIT_MAX).await?;
        // In this order: a ring change waits only for the epochs that were entered before it.
        let epoch = self.replica.in_flight.enter();
        let workspace = (plan.work != Work::CommandsInPlace).then(|| (Workspace::new(&self.replica), epoch));
        self.stats.transactions_in_place.fetch_add(u64::from(workspace.is_none()), Relaxed);
        Ok(self.is_single_node().then(|| Alone { declared, others: Default::default(), workspace }))
    }

    async fn join_cluster_group(
        self: &Arc<Self>,
        Plan { keys, work, quorums, mut sharing }: Plan,
    ) -> Result<Option<State>, Failure> {
        let view = self.view();
        let policy = |key: &StorageKey| with_quorums(view.policies[usize::from(key.database())], quorums);
        let too_large = (keys.len() > WORKSPACE_KEYS_MAX).then_some(Failure::TransactionTooLarge);
        let refusal = outdated_node(&view).or(too_large);
        if work.needs_workspace() {
            refusal.map_or(Ok(()), Err)?;
        } else if refusal.is_some()
            || work == Work::CommandsInPlace
            || !keys.iter().all(|key| policy(key).quorums_overlap())
        {
            return Ok(None);
        }
        let (mut unreachable, mut may_do_without) = (None, !work.needs_workspace());
        for key in &keys {
            let (homes, policy) = (homes_of(&view, key), policy(key));
            let is_reachable = |node: u16| view.nodes[usize::from(node)].is_reachable();
            let needed = majority(homes.read.len()).max(usize::from(policy.w));
            if !homes.has_majority(is_reachable) || homes.count(is_reachable) < needed {
                unreachable = Some(NotLocked::TooFew(too_few(homes.count(is_reachable), needed), false));
            }
            if !homes.read.contains(&(view.me as u16)) {
                // Each of its steps takes a round trip, for which the rest of its group would wait.
                sharing = sharing.min(Sharing::SameKeys);
            }
            may_do_without &= needs_no_majority(&view, policy);
        }
        let is_sloppy = !work.needs_workspace() && keys.iter().all(|key| policy(key).sloppy);
        let turn = match unreachable {
            Some(refusal) => Err(refusal),
            None => self.take_turn(keys, sharing).await,
        };
        match turn {
            Ok(turn) => Ok(Some(State::Member(turn, Vec::new()))),
            Err(NotLocked::TooFew(Failure::NoReplicas { .. }, has_lost_data))
                if may_do_without || (has_lost_data && is_sloppy) =>
            {
                if self.stats.transactions_unisolated.fetch_add(1, Relaxed).is_multiple_of(10_000) {
                    tracing::warn!(
                        "a transaction is running without isolation, because most home nodes of a key are unavailable; \
                         to refuse such transactions instead, set the database's policy to SLOPPY no"
                    );
                }
                Ok(None)
            }
            Err(refusal) => Err(refusal.failure()),
        }
    }

    /// The connection's open transaction.
    #[inline]
    pub(super) fn open_transaction(&self, acks: Option<&AckLog>) -> Option<Arc<Open>> {
        acks?.transaction()
    }

    /// Waits until no transaction holds a key of these operations. One that runs in place never waits here, not even
    /// for a key that it has not declared, because that could deadlock.
    #[inline]
    pub(super) async fn admit(&self, operations: &[Operation], acks: Option<&AckLog>) -> Result<Pass<'_>, Failure> {
        let waits = |operation: &&Operation| match operation.kind.is_read() {
            true => !is_broken(Mutation::PlainReadIgnoresLock),
            false => !is_broken(Mutation::PlainWriteIgnoresLock),
        };
        let keys = || operations.iter().filter(waits).map(|operation| operation.key.token());
        match self.locks.try_pass(keys()) {
            Some(pass) => Ok(pass),
            None if self.open_transaction(acks).is_some_and(|open| open.runs_in_place()) => Ok(Pass::default()),
            None if self.is_single_node() => Box::pin(self.locks.pass(keys().collect())).await,
            None => Ok(Box::pin(self.locks.pass_or_overtake(keys().collect())).await),
        }
    }
}

fn outdated_node(view: &View) -> Option<Failure> {
    let outdated = view.nodes.iter().find(|node| node.link.as_ref().is_some_and(|link| link.is_outdated()));
    outdated.map(|node| Failure::OutdatedNode(node.address()))
}

fn with_quorums(policy: Policy, (r, w): (Option<u8>, Option<u8>)) -> Policy {
    Policy { r: r.unwrap_or(policy.r).min(policy.n), w: w.unwrap_or(policy.w).min(policy.n), ..policy }
}

/// Whether plain commands may succeed under this policy while most home nodes of their key are unreachable.
fn needs_no_majority(view: &View, policy: Policy) -> bool {
    let n = usize::from(policy.n);
    (policy.sloppy && view.nodes.len() > n) || usize::from(policy.r.min(policy.w)) < majority(n)
}
