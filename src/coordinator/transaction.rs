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
//! - If the executor is the first home node of all the keys, it skips those rounds, and offers the writes as one draft.
//! - A transaction that changes nothing first tries to run `unlocked`.
//!
//! # Contract
//! - No other command changes a locked key, or reads part of a commit. Scans, flushes and background work take no
//!   locks, but `KEYS`, `DBSIZE` and flushes [hold](super::holds) transactions back.
//! - A transaction's messages are [published](crate::dynamo::message_order) before its locks are released.
//! - A transaction that is dropped discards its workspace.
//! - A transaction commits whole or not at all. It is isolated or refused, apart from the cases that [`mode`](mod@mode) lists.

pub mod mode;
pub(super) mod scope;
pub mod locks;
pub mod footprint;
pub mod flush_record;
pub mod participant;
pub(super) mod calls;
mod voting;
mod distribution;
mod recovery;
pub(super) mod executor;
pub mod routing;
pub(super) mod admission;
mod drafts;
mod unlocked;
pub mod open;

use super::barrier::Guard;
use super::caller::CallerState;
use super::deliveries::Popped;
use super::interest::writes::TransactionWrites;
use super::ledger::{Ticket, record};
use super::peers::RETRY_PAUSE;
use super::pubsub::held::Held;
use super::request::placement::{hears_a_peer, voter_count};
use super::request::waits::{Times, Waits};
use super::{Caller, Coordinator};
use crate::coordinator::previous_release;
use crate::coordinator::transaction::scope::has_regional_voters;
use crate::domain::key::{StorageKey, Token};
use crate::domain::policy::Policy;
use crate::dynamo::ledger::REPLY_BYTES_MAX;
use crate::dynamo::message::failover::RecordedReplies;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::dynamo::message::transaction::{GroupHeader, Record, encode};
use crate::dynamo::transaction::homes::majority;
use crate::dynamo::transaction::lock_round::{NotLocked, too_few};
use crate::dynamo::transaction::queue::Sharing;
use crate::membership::resets::ResetDigest;
use crate::membership::view::{Node, View};
use crate::replica::write::workspace::Workspace;
use crate::runtime::memory_budget::Holder;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload;
use bytes::Bytes;
use executor::GroupTurn;
use footprint::Footprint;
use indexmap::IndexSet;
use mode::{Facts, Mode, TransactionKind, mode};
use open::{Alone, Commit, MANY_KEYS, Open, State, lock_bytes};
use scope::{Scope, has_local_database};
use smallvec::SmallVec;
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::{Instant, sleep};
use unlocked::Unlocked;

pub use mode::TransactionOptions;

/// A transaction borrows the copies of its keys from other nodes if its commands repeat keys at least this many times
/// in total.
const MANY_REPEATS: usize = 1024;

/// The open transaction of a connection. It covers every operation that is run with the connection's [`CallerState`].
pub struct Transaction {
    coordinator: Arc<Coordinator>,
    caller: Arc<CallerState>,
    open: Arc<Open>,
    /// The forwarded requests that take effect if the transaction commits.
    records: Vec<Record>,
    /// Whether [`Transaction::commit`] has released the locks and the memory.
    is_released: bool,
    /// Makes a flush or swap wait for the transaction.
    guard: Option<Guard>,
    /// The flushes and swaps that this node knew when the transaction was requested.
    known_resets: ResetDigest,
}

impl Transaction {
    /// Makes `open` the caller's transaction, until the result is dropped.
    fn new(coordinator: &Arc<Coordinator>, caller: &Arc<CallerState>, open: Open) -> Transaction {
        let (coordinator, caller, open) = (coordinator.clone(), caller.clone(), Arc::new(open));
        caller.set_transaction(Some(open.clone()));
        let known_resets = coordinator.membership().resets.digest();
        Transaction { coordinator, caller, open, records: Vec::new(), is_released: false, guard: None, known_resets }
    }

    /// Whether the transaction is in a group, in which case its writes are not visible before its [`Commit`] is done.
    pub fn is_in_group(&self) -> bool {
        !self.open.is_alone()
    }

    fn has_missed_reset(&self) -> bool {
        self.coordinator.membership().resets.digest() != self.known_resets
    }

    /// Whether other transactions of its group are waiting for it.
    pub async fn shares_group(&self) -> bool {
        self.open.state.lock().await.group().is_some_and(|group| group.is_shared)
    }

    /// Whether only a commit would show that the transaction has read the committed state of its keys.
    pub async fn has_unconfirmed_reads(&self) -> bool {
        self.open.state.lock().await.group().is_some_and(|group| group.is_shared || group.is_draft())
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

    /// Ends an [unlocked](Coordinator::begin_unlocked) transaction, and returns whether its replies are valid.
    pub async fn confirm(self) -> bool {
        let State::Unlocked(unlocked) = std::mem::replace(&mut *self.open.state.lock().await, State::Ended) else {
            unreachable!("a transaction with locks is committed")
        };
        let since = Instant::now();
        let is_valid = !self.open.must_stop()
            && unlocked.confirm(&self.coordinator.participant, self.open.now_ms).await
            && !self.has_missed_reset();
        self.open.waits.add(Waits::for_peers(since, None));
        self.coordinator.stats.unlocked_batches.add(is_valid.into());
        is_valid
    }

    /// Whether another node has forwarded the transaction, and may ask for its replies.
    pub fn is_forwarded(&self) -> bool {
        self.open.ticket.is_some()
    }

    /// Sets the encoded replies that the origin of a forwarded transaction finds with its writes, and the keyspace hits
    /// and misses.
    pub fn record_replies(
        &mut self,
        replies: impl Iterator<Item = Bytes>,
        popped: Option<&Popped>,
        lookups: (u64, u64),
    ) {
        let Some(ticket) = &self.open.ticket else { return };
        let messages = self.open.messages.lock().iter().map(|(published, _)| published.clone()).collect();
        let popped = popped.map(|popped| encode(popped).into());
        let reply = RecordedReplies { messages, replies: replies.collect(), popped };
        let reply = Some(encode(&(reply, lookups))).filter(|reply| reply.len() <= REPLY_BYTES_MAX).map(Bytes::from);
        self.records = vec![Record { id: ticket.id, reply }];
    }

    /// Commits the transaction unless it has failed, and releases its locks.
    pub async fn commit(mut self) -> Commit {
        let (records, is_counted) = (std::mem::take(&mut self.records), self.open.kind != TransactionKind::PlainWrites);
        let (coordinator, caller, mut state) =
            (self.coordinator.clone(), self.caller.clone(), self.open.state.lock().await);
        offload::begin_if(state.is_large()).await;
        self.open.validate(&mut state).await;
        if self.open.hold.get().is_none() && self.has_missed_reset() {
            // The origin of a forwarded transaction runs it again.
            self.open.fail(if self.is_forwarded() {
                Failure::Aborted
            } else {
                Failure::MissedReset { has_run: false }
            });
        }
        self.open.secure(&coordinator, &mut state).await;
        self.open.footprint.update(|usage| usage.is_committing = true);
        self.open.charge_memory().await;
        let memory = self.open.footprint.close();
        if let State::Member(turn, _) = &mut *state {
            // A later member could wait for this memory, which is held until the whole group has committed.
            turn.group().is_closed |= memory.is_some();
        }
        self.open.add_records(&coordinator, &mut state, records).await;
        let mut held = None;
        let commit = match self.open.failure().cloned() {
            Some(failure) => Box::pin(async { Err(failure) }),
            None => {
                held = self.open.take_messages(&coordinator.pubsub, &mut state, || caller.acks.is_relaying());
                state.commit(&coordinator, caller.clone())
            }
        };
        let is_visible = matches!(*state, State::Alone(_));
        if is_visible {
            publish_remaining(held.take(), &caller);
        }
        *state = State::Ended;
        self.open.messages.lock().clear();
        let mut writes = TransactionWrites::take(&coordinator.interests, &self.open, &caller).filter(|_| !is_visible);
        self.is_released = true;
        let commit = match self.open.hold.get() {
            Some(hold) => coordinator.end_reset_after(commit, hold.clone(), self.open.flushed()),
            None => commit,
        };
        // A single node has nothing left to do that a flush would have to wait for.
        let (ticket, guard) = (self.open.ticket.clone(), self.guard.take().filter(|_| !is_visible));
        let commit: Commit = Box::pin(async move {
            let _guard = guard;
            let replicas = commit.await.inspect_err(|failure| {
                ticket.filter(|_| *failure == Failure::InDoubt).inspect(|ticket| ticket.set_in_doubt());
                coordinator.stats.transactions_aborted.fetch_add(is_counted.into(), Relaxed);
                writes.iter_mut().for_each(TransactionWrites::unsettle);
            })?;
            drop(writes);
            caller.needs_locks.store(false, Relaxed);
            coordinator.stats.transactions.add(is_counted.into());
            publish_remaining(held, &caller);
            Ok(replicas.inspect(|count| caller.acks.note_ended(*count)))
        });
        // The connection's next transaction must not start before this one has released its memory.
        if memory.is_some() { Box::pin(std::future::ready(commit.await)) } else { commit }
    }
}

/// Publishes the messages of a committed transaction that no group has published, or passes them to its client's node.
fn publish_remaining(held: Option<Arc<Held>>, caller: &CallerState) {
    let Some(held) = held else { return };
    let mut messages = std::mem::take(&mut *held.messages.lock());
    caller.acks.relay(&mut messages);
    messages.into_iter().for_each(|(published, report)| drop(report.send(caller.publish(&held.pubsub, &published))));
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.caller.set_transaction(None);
        self.caller.waits.add(self.open.waits.take());
        if self.open.kind == TransactionKind::CommandsWithScript && self.open.has_found_stream() {
            self.caller.has_found_stream.store(true, Relaxed);
        }
        if self.is_released {
            return;
        }
        self.open.hold.get().inspect(|hold| hold.release());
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
        caller: &Arc<CallerState>,
        options: TransactionOptions,
    ) -> Result<Option<Transaction>, Failure> {
        let (hold, guard) = match options.resets {
            0 => (None, Some(self.participant.barriers.commands.guard().await)),
            databases => (Some(Box::pin(self.hold_for_reset(databases)).await?), None),
        };
        let Some(mut transaction) = self.begin_admitted(caller, options).await? else { return Ok(None) };
        transaction.guard = guard;
        hold.into_iter().for_each(|hold| _ = transaction.open.hold.set(hold));
        Ok(Some(transaction))
    }

    /// Like [`Coordinator::begin`], for a caller that has passed the barrier for commands.
    async fn begin_admitted(
        self: &Arc<Self>,
        caller: &Arc<CallerState>,
        mut options: TransactionOptions,
    ) -> Result<Option<Transaction>, Failure> {
        let known_resets = self.membership().resets.digest();
        let kind = options.kind;
        options.writes_stream |=
            kind == TransactionKind::CommandsWithScript && caller.has_found_stream.swap(false, Relaxed);
        if caller.needs_locks.swap(false, Relaxed) {
            (options.may_repeat, options.sharing) = (false, options.sharing.min(Sharing::SameKeys));
        }
        options.keys.retain(StorageKey::is_storable);
        let named = options.keys.len();
        if named > MANY_KEYS {
            offload::begin_if(offload::is_large(named, 0)).await;
            let distinct: IndexSet<_, foldhash::fast::RandomState> = options.keys.into_iter().collect();
            options.keys = distinct.into_iter().collect();
        }
        let footprint = Footprint::new(options.holder.clone());
        let usage = footprint.update(|usage| usage.bookkeeping = lock_bytes(&options.keys));
        if kind.has_memory_limit() && !usage.fits(footprint.limit()) {
            return Err(Failure::TransactionTooLarge);
        }
        let borrows = (kind.has_script() && named > MANY_KEYS) || named - options.keys.len() >= MANY_REPEATS;
        let (ticket, since) = (caller.ticket(), Instant::now());
        let mut locked = match self.lock_alone(&options).await {
            Ok(None) => Box::pin(join_group(self, options, ticket.as_deref())).await,
            alone => alone.map(|alone| alone.map(State::Alone)),
        };
        caller.waits.add(wait_to_begin(since, &mut locked));
        let Some(mut state) = locked? else { return Ok(None) };
        if let State::Member(turn, _) = &mut state {
            caller.needs_locks.store(turn.group().is_confined, Relaxed);
            if borrows {
                // Most of the memory is left for the drafts.
                Box::pin(turn.group().borrow_copies(footprint.limit() / 8)).await;
            }
        }
        let open = Open::new(kind, self.now_ms(), state, footprint, named, ticket, &self.replica);
        let mut transaction = Transaction::new(self, caller, open);
        transaction.known_resets = known_resets;
        Ok(Some(transaction))
    }

    /// Starts a transaction in a cluster that is expected to change nothing. It supports only [`Open::try_run`].
    pub fn begin_unlocked(self: &Arc<Self>, caller: &Arc<CallerState>, holder: Arc<Holder>) -> Option<Transaction> {
        let guard = self.participant.barriers.commands.try_guard()?;
        let unlocked = Unlocked::new(&self.participant).filter(|_| !self.executor.always_locks_first.load(Relaxed))?;
        let (kind, state) = (TransactionKind::StrictCommands, State::Unlocked(unlocked));
        let open = Open::new(kind, self.now_ms(), state, Footprint::new(holder), 0, None, &self.replica);
        let mut transaction = Transaction::new(self, caller, open);
        transaction.guard = Some(guard);
        Some(transaction)
    }

    /// The clock reading that a connection's expiry checks use. As in Redis, it is frozen during a transaction.
    #[inline]
    pub fn now_ms_for(&self, caller: &CallerState) -> u64 {
        caller.transaction().map_or_else(|| self.now_ms(), |open| open.now_ms)
    }

    /// The group to which a connection's open transaction belongs.
    pub async fn group_of(&self, caller: &CallerState) -> Option<GroupHeader> {
        let open = caller.transaction()?;
        let State::Member(turn, _) = &mut *open.state.lock().await else { return None };
        Some(turn.group().header().clone())
    }

    /// The policy of a stored database's transactions under a connection's R and W. Its N is the number of voters.
    pub fn session_policy(&self, database: u8, (r, w): (Option<u8>, Option<u8>)) -> Policy {
        let view = self.glance();
        let policy = Policy { n: voter_count(&view, database), ..view.policy(database) };
        Policy { r: r.unwrap_or(policy.r).min(policy.n), w: w.unwrap_or(policy.w).min(policy.n), ..policy }
    }

    /// Whether plain writes to these keys can run as a transaction without losing the availability of their quorums.
    pub fn can_lock_plain_writes(&self, database: u8, policy: Policy, mut keys: impl Iterator<Item = Token>) -> bool {
        let view = self.glance();
        view.nodes.len() == 1
            || self.is_strict(&view, database, policy)
            || ((policy.n == 1 || policy.uses_majorities())
                && !keys.any(|key| self.locks.is_locked(key) && self.participant.is_stuck(&view, key)))
    }

    /// Whether this node is the whole cluster.
    pub fn is_single_node(&self) -> bool {
        self.peers.membership.is_alone()
    }

    /// Locks the keys on a single node. Returns `None` in a cluster.
    async fn lock_alone(&self, options: &TransactionOptions) -> Result<Option<Alone>, Failure> {
        if !self.is_single_node() {
            return Ok(None);
        }
        let tokens = options.keys.iter().map(StorageKey::token).collect();
        let declared = self.locks.acquire(tokens, self.peers.queue_wait_max()).await?;
        // The order matters: a ring change waits only for the epochs that were entered before it.
        let epoch = self.replica.in_flight.enter();
        let workspace = Some((Workspace::new(&self.replica), epoch));
        let (others, unsynced) = Default::default();
        Ok(self.is_single_node().then(|| Alone {
            declared,
            others,
            workspace,
            barrier_guard: None,
            needs_fsync: false,
            unsynced,
        }))
    }

    /// Runs one batch as a transaction. Returns the operations if they have to run as plain ones.
    pub(super) async fn run_isolated(
        self: &Arc<Self>,
        operations: Vec<Operation>,
        caller: Caller<'_>,
    ) -> Result<(Vec<Outcome>, Times), Vec<Operation>> {
        let mut operations = Cow::Owned(operations);
        let _guard = self.participant.barriers.commands.guard().await;
        let ran = self.attempt_isolated((TransactionKind::MultiKey, Sharing::SameKeys), &mut operations, caller).await;
        ran.ok_or_else(|| operations.into_owned())
    }

    /// Like [`Coordinator::run_isolated`], for operations that are small enough to be kept and tried again after an abort.
    pub(super) async fn run_isolated_as(
        self: &Arc<Self>,
        kind: (TransactionKind, Sharing),
        operations: &[Operation],
        caller: Caller<'_>,
    ) -> Option<(Vec<Outcome>, Times)> {
        let deadline = Instant::now() + self.lock_wait_max();
        loop {
            let ran = self.attempt_isolated(kind, &mut Cow::Borrowed(operations), caller).await?;
            // The origin of a forwarded batch tries another node instead.
            let may_retry = caller.ticket.is_none() && Instant::now() < deadline;
            if !may_retry || !matches!(ran.0[..], [Outcome::Failed(Failure::Aborted), ..]) {
                return Some(ran);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns `None`, and leaves the operations in place, if they have to run as plain ones.
    async fn attempt_isolated(
        self: &Arc<Self>,
        (kind, sharing): (TransactionKind, Sharing),
        operations: &mut Cow<'_, [Operation]>,
        caller: Caller<'_>,
    ) -> Option<(Vec<Outcome>, Times)> {
        let is_plain = kind == TransactionKind::PlainWrites;
        let options = TransactionOptions {
            keys: operations.iter().map(|operation| operation.key.clone()).collect(),
            kind,
            quorums: operations.first().map_or((None, None), |first| (first.r, first.w)),
            writes: operations.iter().any(|operation| !operation.kind.is_read()),
            writes_stream: operations.iter().any(|operation| operation.kind.writes_stream()),
            may_repeat: false,
            resets: 0,
            sharing,
            first_attempt: None,
            holder: caller.read_budget.map_or_else(|| self.memory.holder(Lane::Client), |budget| budget.holder.clone()),
        };
        let (state, count) = (Arc::new(CallerState::default()), operations.len());
        state.set_writer(caller.writer());
        state.set_ticket(caller.ticket.cloned());
        let failed = |failure| Some((vec![Outcome::Failed(failure); count], Times::at(Instant::now())));
        let mut transaction = match self.begin_admitted(&state, options).await {
            Ok(transaction) => transaction?,
            Err(failure) => {
                caller.note_waits(state.waits.take());
                return failed(failure);
            }
        };
        let ids: Vec<_> =
            caller.ticket.iter().flat_map(|ticket| operations.iter().map(|one| ticket.id_of(one))).collect();
        let inner = Caller { state: Some(&state), ticket: None, ..caller };
        let ran = self.run_part(std::mem::take(operations).into_owned(), inner).await;
        transaction.records =
            ids.into_iter().zip(&ran.0).filter_map(|(id, outcome)| Some(record(id?, outcome))).collect();
        if is_plain {
            // The client's batch reports these changes itself.
            *transaction.open.changes.lock() = Default::default();
        }
        let committed = transaction.commit().await.await;
        caller.acks().inspect(|own| own.include(&state.acks));
        caller.note_waits(state.waits.take());
        committed.map_or_else(failed, |_| Some(ran))
    }
}

/// Divides the time that a transaction took to begin into the round trip for its locks, and the wait for their holders.
fn wait_to_begin(since: Instant, locked: &mut Result<Option<State>, Failure>) -> Waits {
    let waited = Waits::for_locks(since);
    match locked {
        Ok(Some(State::Member(turn, _))) => {
            let group = turn.group();
            let peers_us = waited.lock_us.min(group.lock_round.as_micros() as u64);
            Waits { lock_us: waited.lock_us - peers_us, peers_us, slowest: *group.responder.lock(), ..waited }
        }
        Ok(Some(_)) | Err(Failure::Busy) => waited,
        Ok(None) | Err(_) => Waits::for_peers(since, None),
    }
}

/// Starts a transaction in a cluster: chooses its [`Mode`], and waits for its turn in a group that has locked its keys.
/// Returns `None` if the commands have to run as plain ones.
async fn join_group(
    coordinator: &Coordinator,
    options: TransactionOptions,
    ticket: Option<&Ticket>,
) -> Result<Option<State>, Failure> {
    let decline = |failure| {
        ticket.inspect(|ticket| ticket.is_declined.store(true, Relaxed));
        Err(failure)
    };
    if ticket.is_some_and(|ticket| coordinator.participant.ledger.lock().is_fenced(ticket.id)) {
        return decline(Failure::Aborted);
    }
    let mut deadline = None;
    let chosen = loop {
        match try_join(coordinator, &options).await {
            (_, Some(turn)) => return Ok(Some(State::Member(turn, Vec::new()))),
            (Mode::Waiting(failure) | Mode::Refused(failure @ Failure::Aborted), _) => {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + coordinator.peers.partition_wait_max());
                // The origin of a forwarded request may be better connected.
                if ticket.is_some() || !hears_a_peer(&coordinator.glance()) || Instant::now() >= deadline {
                    return decline(failure);
                }
                sleep(RETRY_PAUSE).await;
            }
            // A node that cannot call others has waited for its own stuck groups, which do not block the origin.
            (Mode::Refused(Failure::Busy), _) if !coordinator.first_homes.cannot_call() => return Err(Failure::Busy),
            (Mode::Refused(failure), _) => return decline(failure),
            (chosen, None) => break chosen,
        }
    };
    // Plain writes make their own claim just before they are stored.
    if let Some(ticket) = ticket.filter(|_| options.kind != TransactionKind::PlainWrites)
        && !ticket.claim(&coordinator.peers).await
    {
        return decline(Failure::Aborted);
    }
    if chosen == Mode::Downgraded
        && coordinator.stats.transactions_unisolated.fetch_add(1, Relaxed).is_multiple_of(10_000)
    {
        tracing::warn!(
            "most home nodes of a key are unavailable, and a transaction is running without isolation because its \
             database is best-effort; DYN.MEMBERS shows the nodes, and INFO counts these as transactions_unisolated"
        );
    }
    Ok(None)
}

/// Chooses the mode, and takes a turn if that mode needs locks.
async fn try_join(coordinator: &Coordinator, options: &TransactionOptions) -> (Mode, Option<GroupTurn>) {
    let TransactionOptions { ref keys, kind, quorums, writes, mut sharing, .. } = *options;
    if offload::is_large(keys.len(), 0) {
        sharing = Sharing::Never;
    }
    let view = coordinator.view();
    let is_within_region = kind == TransactionKind::PlainWrites
        && keys.iter().any(|key| has_regional_voters(&view, key.database()))
        && previous_release::is_confirmed(coordinator.membership());
    let scope = Scope::new(&view, options.writes_stream, is_within_region);
    if scope.includes_first_region || is_within_region {
        sharing = sharing.min(Sharing::SameKeys);
    }
    let policy = |database: u8| coordinator.session_policy(database, quorums);
    let is_lost = |node: u16| view.node(node).standing().is_lost();
    let is_reachable = |node: u16| view.node(node).is_reachable();
    let is_available = |database: u8| {
        coordinator.is_best_effort(&view, database, policy(database)) && needs_no_majority(&view, policy(database))
    };
    let (mut no_majority, mut databases) = (None, SmallVec::<[u8; 2]>::new());
    let (mut common_homes, mut common_first) = (None, None);
    for key in keys {
        let homes = scope.homes(&view, key);
        // Tags are random, so their sum identifies a set of nodes.
        let sum = homes.read.iter().fold(0, |sum: u64, node| sum.wrapping_add(view.node(*node).tag.0));
        common_homes.get_or_insert(Some(sum)).take_if(|common| *common != sum);
        let order = homes.read.iter().fold(0, |order: u64, node| order << 16 | u64::from(*node));
        common_first
            .get_or_insert((homes.read.first() == Some(&(view.me as u16))).then_some(order))
            .take_if(|common| *common != order);
        let needed = majority(homes.read.len()).max(if writes { policy(key.database()).w.into() } else { 0 });
        // A write that can use fallback nodes does not wait for silent nodes to be marked as unreachable.
        let skips_lost = kind == TransactionKind::PlainWrites && is_available(key.database());
        let is_up = |node: u16| is_reachable(node) && !(skips_lost && is_lost(node));
        if !homes.has_majority(is_up) || homes.count(is_up) < needed {
            no_majority = Some(too_few(homes.count(is_up), needed));
        }
        if kind == TransactionKind::CommandsWithScript && !homes.is_read(view.me as u16) {
            // After a write at another host, a script can speculate only if no other transaction has run in its group.
            sharing = Sharing::Never;
        }
        let is_distant = has_local_database(&view) && homes.all().any(|node| view.is_distant(node));
        sharing = sharing.min(match (homes.count(is_lost) > 0, is_distant) {
            (true, true) => Sharing::SameKeys,
            (false, true) => Sharing::Distant,
            (true, false) => Sharing::Degraded,
            (false, false) => Sharing::Freely,
        });
        if !databases.contains(&key.database()) {
            databases.push(key.database());
        }
    }
    let lacks_only_w =
        no_majority.is_some() && keys.iter().all(|key| scope.homes(&view, key).has_majority(is_reachable));
    let choose = |no_majority: Option<Failure>, has_lost_data: bool| {
        let policies = || databases.iter().map(|database| policy(*database));
        let facts = Facts {
            quorums_overlap: policies().all(|policy| policy.quorums_overlap()),
            is_regional: !databases.is_empty() && policies().all(|policy| view.is_regional(policy)),
            is_best_effort: no_majority.is_some() && databases.iter().all(|database| is_available(*database)),
            may_be_cut_off: no_majority.is_some()
                && !has_lost_data
                && policies().any(|policy| policy.uses_majorities() || view.is_regional(policy))
                && !lacks_only_w
                && keys.iter().all(|key| scope.homes(&view, key).has_majority(|node| !is_lost(node))),
            no_majority,
        };
        match mode(kind, facts) {
            Mode::Refused(failure) if has_unconnected_newcomer(&view) => Mode::Waiting(failure),
            chosen => chosen,
        }
    };
    let chosen = choose(no_majority, false);
    if chosen != Mode::Isolated {
        return (chosen, None);
    }
    // Transactions that can be drafted together stay among themselves.
    let homes = common_first.flatten().filter(|_| options.may_repeat).or(common_homes.flatten());
    match coordinator.executor.take_turn(options, (sharing, homes, is_within_region)).await {
        Ok(turn) => (chosen, Some(turn)),
        Err(NotLocked::TooFew(failure @ Failure::NoReplicas { .. }, has_lost_data)) => {
            (choose(Some(failure), has_lost_data), None)
        }
        Err(refusal) => (Mode::Refused(refusal.failure()), None),
    }
}

/// Whether this node has yet to connect to a joining node. Two that join together can be a majority in the next ring.
fn has_unconnected_newcomer(view: &View) -> bool {
    let is_joining = |node: &&Node| node.link.is_some() && view.configuration.ring.position_of(&node.id).is_none();
    view.other.is_some() && view.nodes.iter().filter(is_joining).any(|node| node.health.link_since_ms() == 0)
}

/// Whether plain commands may succeed under this policy while most home nodes of their key are unreachable.
fn needs_no_majority(view: &View, policy: Policy) -> bool {
    let n = usize::from(policy.n);
    (policy.sloppy && view.nodes.len() > n) || usize::from(policy.r.min(policy.w)) < majority(n)
}
