//! Transactions, by two-phase locking with a private workspace.
//!
//! A transaction locks its keys before it starts. Its operations then arrive like any others, and are answered from a
//! [`Workspace`] (see [`open`]).
//!
//! - A single node takes its own [locks], and applies the workspace in one atomic batch. It releases the locks as soon
//!   as the batch is submitted, so transactions on one key share commits. The store keeps their order.
//! - A cluster follows the protocol in [`crate::dynamo::transaction`]. The node that [routing] chooses runs the
//!   transaction in its `executor`, and each home node keeps its locks and votes in its [participant]. If the executor
//!   fails, a participant starts a `recovery`. Both commit through the rounds in `voting` and `distribution`.
//!
//! # Contract
//! - No other command changes a locked key, or reads part of a commit. Scans, flushes and background work take no
//!   locks.
//! - A transaction that is dropped discards its workspace.
//! - A transaction is isolated or refused, apart from the downgrades that [`mode`](mod@mode) lists. Each of those is
//!   counted.

pub mod mode;
pub mod locks;
pub mod footprint;
mod own_groups;
pub mod participant;
pub(super) mod calls;
mod voting;
mod distribution;
mod recovery;
pub(super) mod executor;
pub mod routing;
mod admission;
mod drafts;
pub mod open;

use super::interest::writes::TransactionWrites;
use super::request::acks::AckLog;
use super::request::waits::Times;
use super::{Caller, Coordinator};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::policy::Policy;
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::dynamo::transaction::homes::majority;
use crate::dynamo::transaction::lock_round::{NotLocked, too_few};
use crate::dynamo::transaction::queue::Sharing;
use crate::membership::view::View;
use crate::replica::write::workspace::Workspace;
use crate::runtime::memory_budget::Holder;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload;
use calls::homes_of;
use footprint::Footprint;
use indexmap::IndexSet;
use mode::{Facts, Mode, TransactionKind, mode};
use open::{Alone, Commit, MANY_KEYS, Open, State, lock_bytes};
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

/// A transaction borrows the copies of its keys from other nodes if its commands repeat keys at least this many times
/// in total.
const MANY_REPEATS: usize = 1024;

/// The keys and options with which a transaction begins.
pub struct TransactionOptions {
    /// The keys that the commands declare.
    pub keys: Vec<StorageKey>,
    /// The kind of commands that the transaction runs.
    pub kind: TransactionKind,
    /// The connection's R and W. With `None`, the database's value applies.
    pub quorums: (Option<u8>, Option<u8>),
    /// Whether the transaction may write, and so needs W home nodes if that is more than a majority.
    pub writes: bool,
    /// Which other transactions may join the same group.
    pub sharing: Sharing,
    /// When the first attempt started. In a cluster, this lets a restarted transaction keep its place in the queue.
    pub first_attempt: Option<Instant>,
    /// The client's memory account.
    pub holder: Arc<Holder>,
}

/// The open transaction of a connection. It covers every operation that is run with the connection's [`AckLog`].
pub struct Transaction {
    coordinator: Arc<Coordinator>,
    acks: Arc<AckLog>,
    open: Arc<Open>,
}

impl Transaction {
    /// Whether the transaction is in a group, in which case its writes are not visible before its [`Commit`] is done.
    pub fn is_in_group(&self) -> bool {
        !self.open.is_alone()
    }

    /// Whether other transactions of its group are waiting for it.
    pub async fn shares_group(&self) -> bool {
        match &mut *self.open.state.lock().await {
            State::Member(turn, _) => turn.group().is_shared,
            _ => false,
        }
    }

    /// Ends the transaction's group after this turn. The members that have not run return to the queue.
    pub async fn close_group(&self) {
        if let State::Member(turn, _) = &mut *self.open.state.lock().await {
            turn.group().is_closed = true;
        }
    }

    /// Discards the transaction once its running operations have ended, so that its locks do not block another attempt.
    pub async fn discard(self) {
        drop(self.open.state.lock().await);
    }

    /// Commits the writes so far and continues in place, for a command that uses the store directly.
    pub async fn continue_in_place(&self) -> Result<(), Failure> {
        let replicas = self.open.continue_in_place(&self.coordinator, &mut *self.open.state.lock().await).await?;
        replicas.into_iter().for_each(|count| self.acks.note_ended(count));
        Ok(())
    }

    /// Commits the transaction unless it has failed, and releases its locks.
    pub async fn commit(self) -> Commit {
        let (coordinator, acks, mut state) =
            (self.coordinator.clone(), self.acks.clone(), self.open.state.lock().await);
        offload::begin_if(state.is_large()).await;
        self.open.validate(&mut state).await;
        self.open.footprint.update(|usage| usage.is_committing = true);
        self.open.charge_memory().await;
        let memory = self.open.footprint.close();
        if let State::Member(turn, _) = &mut *state {
            // A later member could wait for this memory, which is held until the whole group has committed.
            turn.group().is_closed |= memory.is_some();
        }
        let commit = match self.open.failure().cloned() {
            Some(failure) => Box::pin(async { Err(failure) }),
            None => {
                let acks = acks.clone();
                state.commit(&coordinator, move |receipt| acks.note_receipt(receipt))
            }
        };
        let is_visible = matches!(std::mem::replace(&mut *state, State::Ended), State::Alone(_));
        let mut messages = std::mem::take(&mut *self.open.messages.lock());
        let mut publish = move |coordinator: &Coordinator, acks: &AckLog| {
            if !messages.is_empty() {
                acks.relay(&mut messages);
            }
            messages
                .drain(..)
                .for_each(|(published, report)| drop(report.send(coordinator.pubsub.publish(&published))));
        };
        if is_visible && self.open.failure().is_none() {
            publish(&coordinator, &acks);
        }
        let mut writes = TransactionWrites::take(&coordinator.interests, &self.open, &acks).filter(|_| !is_visible);
        let commit: Commit = Box::pin(async move {
            let replicas = commit.await.inspect_err(|_| {
                coordinator.stats.transactions_aborted.fetch_add(1, Relaxed);
                writes.iter_mut().for_each(TransactionWrites::unsettle);
            })?;
            drop(writes);
            coordinator.stats.transactions.add(1);
            publish(&coordinator, &acks);
            Ok(replicas.inspect(|count| acks.note_ended(*count)))
        });
        // The connection's next transaction must not start before this one has released its memory.
        if memory.is_some() { Box::pin(std::future::ready(commit.await)) } else { commit }
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.acks.set_transaction(None);
        // The transaction may have written in place.
        drop(TransactionWrites::take(&self.coordinator.interests, &self.open, &self.acks));
        // A script's thread may outlive the transaction, and must not keep its locks.
        self.open.fail(Failure::Aborted);
        match self.open.state.try_lock() {
            Ok(mut state) => offload::run_if(state.is_large(), || *state = State::Ended),
            Err(_) => {
                let open = self.open.clone();
                crate::runtime::env::spawn(async move { *open.state.lock().await = State::Ended });
            }
        }
        drop(self.open.footprint.close());
    }
}

impl Coordinator {
    /// Locks the keys and starts a transaction. Returns `None` if its commands have to run as plain ones.
    pub async fn begin(
        self: &Arc<Self>,
        acks: &Arc<AckLog>,
        mut options: TransactionOptions,
    ) -> Result<Option<Transaction>, Failure> {
        let kind = options.kind;
        options.keys.retain(StorageKey::is_storable);
        let named = options.keys.len();
        if named > MANY_KEYS {
            offload::begin_if(offload::is_large(named, 0)).await;
            let distinct: IndexSet<_, foldhash::fast::RandomState> = options.keys.into_iter().collect();
            options.keys = distinct.into_iter().collect();
        }
        let footprint = Footprint::new(options.holder.clone());
        let usage = footprint.update(|usage| usage.bookkeeping = lock_bytes(&options.keys));
        if kind.needs_workspace() && !usage.fits(footprint.limit()) {
            return Err(Failure::TransactionTooLarge);
        }
        let borrows = (kind.has_script() && named > MANY_KEYS) || named - options.keys.len() >= MANY_REPEATS;
        let state = match self.lock_alone(&options).await? {
            Some(alone) => Some((State::Alone(alone), Mode::Isolated)),
            None => Box::pin(self.join_cluster_group(options)).await?,
        };
        let Some((mut state, mode)) = state else { return Ok(None) };
        if borrows && let State::Member(turn, _) = &mut state {
            // Most of the memory is left for the drafts.
            Box::pin(turn.group().borrow_copies(footprint.limit() / 8)).await;
        }
        let open = Arc::new(Open::new(kind, self.now_ms(), state, footprint, named));
        acks.set_transaction(Some(open.clone()));
        let transaction = Transaction { coordinator: self.clone(), acks: acks.clone(), open };
        if mode == Mode::InPlace {
            Box::pin(transaction.continue_in_place()).await?;
        }
        Ok(Some(transaction))
    }

    /// The clock reading that a connection's expiry checks use. As in Redis, it is frozen during a transaction.
    #[inline]
    pub fn now_ms_for(&self, acks: &AckLog) -> u64 {
        acks.transaction().map_or_else(|| self.now_ms(), |open| open.now_ms)
    }

    /// The policy of a stored database under a connection's R and W.
    pub fn session_policy(&self, database: u8, (r, w): (Option<u8>, Option<u8>)) -> Policy {
        let policy = self.glance().policies[usize::from(database)];
        Policy { r: r.unwrap_or(policy.r).min(policy.n), w: w.unwrap_or(policy.w).min(policy.n), ..policy }
    }

    /// Whether this node is the whole cluster.
    pub fn is_single_node(&self) -> bool {
        self.glance().nodes.len() == 1
    }

    /// Locks the keys on a single node. Returns `None` in a cluster.
    async fn lock_alone(&self, options: &TransactionOptions) -> Result<Option<Alone>, Failure> {
        if !self.is_single_node() {
            return Ok(None);
        }
        let declared = self
            .locks
            .acquire(
                Owner::Transaction,
                options.keys.iter().map(StorageKey::token).collect(),
                self.peers.queue_wait_max(),
            )
            .await?;
        // The order matters: a ring change waits only for the epochs that were entered before it.
        let epoch = self.replica.in_flight.enter();
        let workspace = Some((Workspace::new(&self.replica), epoch));
        Ok(self.is_single_node().then(|| Alone { declared, others: Default::default(), workspace, commit_guard: None }))
    }

    async fn join_cluster_group(
        self: &Arc<Self>,
        TransactionOptions { keys, kind, quorums, writes, mut sharing, first_attempt, .. }: TransactionOptions,
    ) -> Result<Option<(State, Mode)>, Failure> {
        if offload::is_large(keys.len(), 0) {
            sharing = Sharing::Never;
        }
        let view = self.view();
        let policy = |database: u8| self.session_policy(database, quorums);
        let (mut no_majority, mut databases) = (None, SmallVec::<[u8; 2]>::new());
        let mut can_lock = true;
        for key in &keys {
            let homes = homes_of(&view, key);
            let is_reachable = |node: u16| view.nodes[usize::from(node)].is_reachable();
            let needed = majority(homes.read.len()).max(if writes { policy(key.database()).w.into() } else { 0 });
            if !homes.has_majority(is_reachable) || homes.count(is_reachable) < needed {
                can_lock &= homes.has_majority(is_reachable);
                no_majority = Some(too_few(homes.count(is_reachable), needed));
            }
            if !homes.read.contains(&(view.me as u16)) {
                // This node has no copy of the key, so each step of the transaction takes a round trip, for which the
                // rest of its group would wait. A script can speculate after such a step only if no other transaction
                // has run in its group.
                let has_script = kind == TransactionKind::CommandsWithScript;
                sharing = sharing.min(if has_script { Sharing::Never } else { Sharing::SameKeys });
            }
            if !databases.contains(&key.database()) {
                databases.push(key.database());
            }
        }
        let choose = |no_majority: Option<Failure>, can_lock: bool, has_lost_data: bool| {
            let mut policies = databases.iter().map(|database| policy(*database));
            let facts = Facts {
                quorums_overlap: policies.clone().all(|policy| policy.quorums_overlap()),
                has_plain_quorums: policies
                    .all(|policy| needs_no_majority(&view, policy) || (has_lost_data && policy.sloppy)),
                is_best_effort: no_majority.is_some()
                    && (is_broken(Mutation::RunsWithoutMajority)
                        || databases.iter().all(|database| self.is_best_effort(*database, policy(*database)))),
                no_majority,
                can_lock,
            };
            mode(kind, facts)
        };
        let chosen = match choose(no_majority, can_lock, false) {
            chosen @ (Mode::Isolated | Mode::InPlace) => {
                match self.executor.take_turn(keys, writes, sharing, first_attempt).await {
                    Ok(turn) => return Ok(Some((State::Member(turn, Vec::new()), chosen))),
                    Err(NotLocked::TooFew(failure @ Failure::NoReplicas { .. }, has_lost_data)) => {
                        choose(Some(failure), false, has_lost_data)
                    }
                    Err(refusal) => Mode::Refused(refusal.failure()),
                }
            }
            chosen => chosen,
        };
        if let Mode::Downgraded(reason) = chosen
            && self.stats.transactions_unisolated.fetch_add(1, Relaxed).is_multiple_of(10_000)
        {
            tracing::warn!(
                "most home nodes of a key are unavailable, and a transaction is running without isolation because \
                 {reason}; DYN.MEMBERS shows the nodes, and INFO counts these as transactions_unisolated"
            );
        }
        if let Mode::Refused(failure) = chosen { Err(failure) } else { Ok(None) }
    }

    /// Runs one batch as a transaction. Returns the operations if they have to run as plain ones.
    pub(super) async fn run_isolated(
        self: &Arc<Self>,
        operations: Vec<Operation>,
        caller: Caller<'_>,
    ) -> Result<(Vec<Outcome>, Times), Vec<Operation>> {
        let options = TransactionOptions {
            keys: operations.iter().map(|operation| operation.key.clone()).collect(),
            kind: TransactionKind::MultiKey,
            quorums: operations.first().map_or((None, None), |first| (first.r, first.w)),
            writes: operations.iter().any(|operation| !operation.kind.is_read()),
            sharing: Sharing::SameKeys,
            first_attempt: None,
            holder: caller.read_budget.map_or_else(|| self.memory.holder(Lane::Client), |budget| budget.holder.clone()),
        };
        let (acks, count) = (Arc::new(AckLog::default()), operations.len());
        acks.set_writer(caller.acks.map_or(0, AckLog::writer));
        let failed = |failure| Ok((vec![Outcome::Failed(failure); count], Times::at(Instant::now())));
        let transaction = match self.begin(&acks, options).await {
            Ok(Some(transaction)) => transaction,
            Ok(None) => return Err(operations),
            Err(failure) => return failed(failure),
        };
        let ran = self.run_part(operations, Caller { acks: Some(&acks), ..caller }).await;
        let committed = transaction.commit().await.await;
        caller.acks.inspect(|own| own.include(&acks));
        committed.map_or_else(failed, |_| Ok(ran))
    }

    /// The connection's open transaction.
    #[inline]
    pub(super) fn open_transaction(&self, acks: Option<&AckLog>) -> Option<Arc<Open>> {
        acks?.transaction()
    }
}

/// Whether plain commands may succeed under this policy while most home nodes of their key are unreachable.
fn needs_no_majority(view: &View, policy: Policy) -> bool {
    let n = usize::from(policy.n);
    (policy.sloppy && view.nodes.len() > n) || usize::from(policy.r.min(policy.w)) < majority(n)
}
