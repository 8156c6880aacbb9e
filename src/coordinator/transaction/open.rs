//! A transaction between locking its keys and releasing them, as the operations of its connection see it.
//!
//! # Contract
//! - A key that was not declared is locked when it is first used, or just before the commit if the work is optimistic.
//! - A transaction that has [failed](Open::failure) runs no more operations, and cannot commit.
//! - A full disk, a lost slot or an operation that does not fit into the workspace makes the transaction fail.
//! - After a [flush](super::flush_record) in the transaction, each key of that database is deleted when it is next used.

mod operations;
mod commit;

use super::executor::GroupTurn;
use super::executor::group::RunningGroup;
use super::footprint::{Footprint, LOCK_BYTES};
use super::locks::Lock;
use super::mode::TransactionKind;
use super::unlocked::Unlocked;
use crate::coordinator::barrier::Guard;
use crate::coordinator::holds::Hold;
use crate::coordinator::ledger::Ticket;
use crate::coordinator::pubsub::held::{Held, HeldMessage};
use crate::coordinator::pubsub::{PubSub, Received};
use crate::coordinator::request::waits::{WaitTally, Waits};
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::census::Census;
use crate::dynamo::interest::Changes;
use crate::dynamo::message::operation::{Failure, Operation};
use crate::dynamo::message::publish::Published;
use crate::dynamo::transaction::receipt::Written;
use crate::replica::Replica;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::workspace::{Size, Workspace};
use crate::runtime::offload;
use crate::storage::commit::unsynced::UnsyncedReads;
use foldhash::HashSet;
use indexmap::IndexSet;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, timeout};

/// The number of keys from which a script avoids a round trip for each: it borrows their copies, or guesses them.
pub const MANY_KEYS: usize = 32;

/// How often a script that waits for memory checks whether it has been stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The memory that a held message needs in addition to its channel and text.
const MESSAGE_BYTES: usize = 200;

/// A future that completes when a transaction may be acknowledged. If the transaction wrote anything, it yields the
/// lowest replica count among the writes, excluding the first replica.
pub type Commit = Pin<Box<dyn Future<Output = Result<Option<usize>, Failure>> + Send>>;

pub struct Open {
    /// The kind of commands that the transaction runs.
    pub kind: TransactionKind,
    /// The fixed time that the transaction uses for expiry checks, in Unix milliseconds.
    pub now_ms: u64,
    /// The offset of the cluster time at that moment, if the time was uncertain.
    uncertain_offset_ms: Option<i64>,
    /// The messages that the transaction publishes if it commits.
    pub(super) messages: parking_lot::Mutex<Vec<HeldMessage>>,
    /// The transaction's memory account.
    pub footprint: Footprint,
    /// The number of keys that the transaction declared.
    pub declared_count: usize,
    /// Identifies the request, if it was forwarded.
    pub(super) ticket: Option<Arc<Ticket>>,
    /// The changes to report when the transaction ends.
    pub(in crate::coordinator) changes: parking_lot::Mutex<Changes>,
    /// The waits of its operations. A script's thread has no access to the connection's own tally.
    pub(super) waits: WaitTally,
    pub(super) state: Mutex<State>,
    failure: OnceLock<Failure>,
    /// The hold of a transaction that may flush or swap databases.
    pub(in crate::coordinator) hold: OnceLock<Arc<Hold>>,
    /// The stored databases that it has flushed (bit 0 is database 0).
    flushed: AtomicU16,
    /// Their keys that it has deleted since.
    emptied: parking_lot::Mutex<IndexSet<StorageKey>>,
    /// Whether a script is waiting for other nodes to count their subscribers.
    is_counting: AtomicBool,
    /// Whether the script of an `EXEC` is using keys optimistically.
    is_speculating: AtomicBool,
    /// Whether a speculating script has read stale data, and has to be rolled back.
    has_stale_reads: AtomicBool,
    /// Whether it was aborted because it writes a stream, and its group lacks the first region's voters.
    has_found_stream: AtomicBool,
    /// The earliest deadline of an undeclared key after `now_ms`, or `u64::MAX`.
    undeclared_deadline_ms: AtomicU64,
    /// The undeclared keys that the transaction has asked for.
    discovered: parking_lot::Mutex<Vec<StorageKey>>,
}

pub(super) enum State {
    /// The transaction runs on a single node.
    Alone(Alone),
    /// The transaction runs in a cluster. This holds the home nodes and the W of the keys that it has written.
    Member(GroupTurn, Vec<Written>),
    /// The transaction runs in a cluster, and is abandoned unless all its commands finish at once and change nothing.
    Unlocked(Unlocked),
    Ended,
}

pub(super) struct Alone {
    pub(super) declared: Lock,
    /// The locks of undeclared keys, and those keys.
    pub(super) others: (Vec<Lock>, HashSet<Token>),
    /// The transaction's writes so far, for which ring changes and garbage collection wait. `None` once they are applied.
    pub(super) workspace: Option<(Workspace, EpochGuard)>,
    /// Makes `KEYS` and `DBSIZE` wait while the writes to several keys are committed.
    pub(super) barrier_guard: Option<Guard>,
    /// Whether the commit is fsynced, whatever its policy is.
    pub(super) needs_fsync: bool,
    /// The earlier writes that the transaction may have read before their fsync.
    pub(super) unsynced: UnsyncedReads,
}

impl Alone {
    fn note_reads(&mut self, replica: &Replica, operations: &[Operation]) {
        operations.iter().for_each(|operation| replica.store().note_read(&mut self.unsynced, operation.key.as_bytes()));
    }

    fn covers(&self, key: &StorageKey) -> bool {
        self.declared.covers(key.token()) || self.others.1.contains(&key.token())
    }
}

impl Open {
    pub(super) fn new(
        kind: TransactionKind,
        now_ms: u64,
        state: State,
        footprint: Footprint,
        declared_count: usize,
        ticket: Option<Arc<Ticket>>,
        replica: &Replica,
    ) -> Open {
        Open {
            kind,
            now_ms,
            uncertain_offset_ms: (!replica.clock.time.is_certain()).then(|| replica.clock.time.offset_ms()),
            footprint,
            declared_count,
            ticket,
            messages: Default::default(),
            changes: Default::default(),
            waits: WaitTally::default(),
            state: Mutex::new(state),
            failure: OnceLock::new(),
            hold: OnceLock::new(),
            flushed: AtomicU16::new(0),
            emptied: Default::default(),
            is_counting: AtomicBool::new(false),
            is_speculating: AtomicBool::new(false),
            has_stale_reads: AtomicBool::new(false),
            has_found_stream: AtomicBool::new(false),
            undeclared_deadline_ms: AtomicU64::new(u64::MAX),
            discovered: Default::default(),
        }
    }

    pub fn failure(&self) -> Option<&Failure> {
        self.failure.get()
    }

    /// The stored databases that the transaction has flushed (bit 0 is database 0).
    pub fn flushed(&self) -> u16 {
        self.flushed.load(Relaxed)
    }

    /// Makes the keys that these databases have now look absent to the rest of the transaction.
    pub(in crate::coordinator) fn note_flush(&self, databases: u16) {
        self.flushed.fetch_or(databases, Relaxed);
        self.emptied.lock().retain(|key| databases >> key.database() & 1 == 0);
    }

    /// Whether the next attempt has to [declare](super::TransactionOptions::writes_stream) a write to a stream.
    pub fn has_found_stream(&self) -> bool {
        self.has_found_stream.load(Relaxed)
    }

    /// Whether the running script has to stop, because it can no longer commit.
    pub fn must_stop(&self) -> bool {
        self.failure().is_some() || self.has_stale_reads.load(Relaxed)
    }

    /// Whether the transaction may use undeclared keys before it has locked them.
    pub fn is_optimistic(&self) -> bool {
        self.kind == TransactionKind::OptimisticScripts || self.is_speculating.load(Relaxed)
    }

    /// Notes the deadline of a key that a script has not declared. The key may expire before it is locked, and others
    /// may see that, so the script must then start again with a later clock. A speculating script is left alone: its
    /// `EXEC` would start again without the keys that it has found, and might never finish.
    fn note_deadline(&self, at_ms: Option<u64>) {
        if let Some(at_ms) = at_ms.filter(|_| self.kind.has_script() && !self.is_speculating()) {
            self.undeclared_deadline_ms.fetch_min(at_ms, Relaxed);
        }
    }

    /// Keeps a message until the commit.
    pub(in crate::coordinator) fn hold_back(&self, published: Published, report: oneshot::Sender<Received>) {
        let bytes = held_bytes(&published);
        self.messages.lock().push((published, report));
        let usage = self.footprint.update(|usage| usage.bookkeeping += bytes);
        // The commands of an `EXEC` are already bounded by `client-query-buffer-limit`.
        if !usage.fits(self.footprint.limit()) && self.kind.has_script() {
            self.fail(Failure::TransactionTooLarge);
        }
    }

    /// The keys that the transaction may have written.
    pub async fn written_keys(&self) -> Vec<StorageKey> {
        match &mut *self.state.lock().await {
            State::Alone(Alone { workspace: Some((workspace, _)), .. }) => workspace.keys().cloned().collect(),
            State::Member(turn, _) => turn.group().keys().cloned().collect(),
            _ => Vec::new(),
        }
    }

    /// The undeclared keys that the transaction has asked for.
    pub fn discovered(&self) -> Vec<StorageKey> {
        self.discovered.lock().clone()
    }

    /// The number of undeclared keys that the transaction has asked for.
    pub fn discovered_count(&self) -> usize {
        self.discovered.lock().len()
    }

    /// Charges the transaction's memory to the budget. A script waits until there is room, because it can grow without
    /// bound. Other transactions have already been admitted with their requests and reads.
    pub async fn charge_memory(&self) {
        if self.footprint.owed_bytes() == 0 {
            return;
        }
        let mut reserving = pin!(self.footprint.reserve());
        while self.kind.has_script() && self.failure().is_none() {
            match timeout(POLL_INTERVAL, &mut reserving).await {
                Ok(Ok(())) => break,
                Ok(Err(failure)) => self.fail(failure),
                Err(_) => {}
            }
        }
        if self.failure().is_none() {
            self.footprint.charge();
        }
    }

    pub fn fail(&self, failure: Failure) {
        self.fail_with(failure);
    }

    /// Marks the transaction as failed, and returns its first failure.
    fn fail_with(&self, failure: Failure) -> Failure {
        self.failure.get_or_init(|| failure).clone()
    }

    /// Whether the transaction runs on a single node.
    pub(super) fn is_alone(&self) -> bool {
        self.state.try_lock().is_ok_and(|state| matches!(*state, State::Alone(_)))
    }
}

impl State {
    /// The group in which the transaction has its turn.
    pub(super) fn group(&mut self) -> Option<&mut RunningGroup> {
        if let State::Member(turn, _) = self { Some(turn.group()) } else { None }
    }

    /// Describes a wait for more keys that has just ended. In a cluster, it consists of round trips.
    fn wait_for_keys(&mut self, since: Instant) -> Waits {
        match self.group() {
            Some(group) if !group.is_draft() => Waits::for_peers(since, *group.responder.lock()),
            _ => Waits::for_locks(since),
        }
    }

    /// This node's workspace, unless the transaction has ended.
    fn workspace(&mut self) -> Option<&mut Workspace> {
        match self {
            State::Alone(Alone { workspace, .. }) => workspace.as_mut().map(|(workspace, _)| workspace),
            State::Member(turn, _) => Some(turn.group().workspace()),
            State::Unlocked(unlocked) => Some(&mut unlocked.workspace),
            State::Ended => None,
        }
    }

    /// The size of the transaction's drafts at all nodes.
    fn size(&mut self) -> Size {
        match self {
            State::Member(turn, _) => turn.group().size(),
            _ => self.workspace().map_or_else(Size::default, |workspace| workspace.size()),
        }
    }

    /// Whether committing or freeing the transaction takes long enough to be [offloaded](offload).
    pub(super) fn is_large(&mut self) -> bool {
        match self {
            State::Alone(alone) => offload::is_large(alone.others.1.len(), self.size().encoded),
            State::Member(turn, _) => turn.group().is_large(),
            State::Unlocked(_) | State::Ended => false,
        }
    }

    fn census(&mut self) -> Option<Arc<parking_lot::Mutex<Census>>> {
        Some(self.group()?.census.get_or_insert_default().clone())
    }
}

fn held_bytes(published: &Published) -> usize {
    published.channel.len() + published.message.len() + MESSAGE_BYTES
}

/// The memory that the locks on some keys take.
pub(super) fn lock_bytes(keys: &[StorageKey]) -> usize {
    keys.iter().map(|key| LOCK_BYTES + key.as_bytes().len()).sum()
}

/// The pub/sub messages of an open transaction: counts their receivers, and hands them to its group.
impl Open {
    /// How many subscribers would receive a message, unless another node has to be asked first.
    pub fn known_receivers(&self, pubsub: &PubSub, published: &Published) -> Option<u64> {
        let census = self.state.try_lock().ok().and_then(|mut state| state.census());
        match census {
            Some(census) => pubsub.known_count(published, &census.lock()),
            None => pubsub.known_count(published, &Census::default()),
        }
    }

    /// How many subscribers would receive a message.
    pub async fn count_receivers(&self, pubsub: &PubSub, published: &Published) -> u64 {
        let census = self.state.lock().await.census().unwrap_or_default();
        self.is_counting.store(true, Relaxed);
        let count = pubsub.count(published, &census).await;
        self.is_counting.store(false, Relaxed);
        count
    }

    /// Whether the transaction is waiting for a number of subscribers, which its whole group can use.
    pub fn is_counting(&self) -> bool {
        self.is_counting.load(Relaxed)
    }

    /// Takes the messages just before the commit, and lets the transaction's group publish them. A forwarded transaction
    /// that only reads leaves them to its origin, which runs it again if the response is lost.
    pub(super) fn take_messages(
        &self,
        pubsub: &Arc<PubSub>,
        state: &mut State,
        is_forwarded: impl FnOnce() -> bool,
    ) -> Option<Arc<Held>> {
        let messages = std::mem::take(&mut *self.messages.lock());
        if messages.is_empty() {
            return None;
        }
        let is_forwarded = is_forwarded();
        let held = Arc::new(Held {
            pubsub: pubsub.clone(),
            messages: parking_lot::Mutex::new(messages),
            request: self.ticket.as_ref().map(|ticket| ticket.id),
            is_repeatable: is_forwarded,
        });
        if let State::Member(turn, written) = state
            && (!is_forwarded || !written.is_empty())
        {
            turn.group().messages.push(held.clone());
        }
        Some(held)
    }
}

/// A state to which a transaction can return. Only its latest savepoint is valid.
#[derive(Clone, Copy)]
pub struct Savepoint {
    messages: usize,
    discovered: usize,
    emptied: usize,
}

/// Savepoints, which let a script start again while its transaction keeps its locks and its earlier writes.
///
/// A script within an `EXEC` also uses one to *speculate*: it reads undeclared keys optimistically, and they are locked
/// in batches. If one of those reads was stale, the script is rolled back and runs again with the keys locked.
impl Open {
    /// Sets a savepoint for the writes to this node's workspace. Returns `None` if the transaction is busy or has ended.
    pub fn savepoint(&self) -> Option<Savepoint> {
        self.state.try_lock().ok()?.workspace()?.set_savepoint();
        let (messages, emptied) = (self.messages.lock().len(), self.emptied.lock().len());
        Some(Savepoint { messages, discovered: self.discovered_count(), emptied })
    }

    /// Undoes the messages and the writes to this node's workspace since a savepoint, which stays valid.
    pub async fn roll_back(&self, savepoint: Savepoint) {
        let state = &mut *self.state.lock().await;
        offload::begin_if(state.is_large()).await;
        if let Some(workspace) = state.workspace() {
            workspace.roll_back();
        }
        self.emptied.lock().truncate(savepoint.emptied);
        let freed: usize =
            self.messages.lock().drain(savepoint.messages..).map(|(message, _)| held_bytes(&message)).sum();
        let drafts = state.size();
        self.footprint
            .update(|usage| (usage.drafts, usage.bookkeeping) = (drafts, usage.bookkeeping.saturating_sub(freed)));
    }

    /// Starts to speculate. Returns `None` on a single node, and if the next writes could not be undone.
    pub async fn begin_speculation(&self) -> Option<Savepoint> {
        let is_possible = self.state.lock().await.group().is_some_and(RunningGroup::begin_speculation);
        is_possible.then(|| self.savepoint())?.inspect(|_| self.is_speculating.store(true, Relaxed))
    }

    /// Whether a stale read only stops the running script, instead of failing the transaction.
    pub fn is_speculating(&self) -> bool {
        self.is_speculating.load(Relaxed)
    }

    /// Stops speculating, once the script has ended and its reads were [checked](Open::confirm_reads). Returns whether
    /// it has to run again, in which case it has been rolled back and the keys that it found are locked.
    pub async fn end_speculation(&self, savepoint: Savepoint) -> bool {
        self.is_speculating.store(false, Relaxed);
        if self.failure().is_some() || !self.has_stale_reads.swap(false, Relaxed) {
            return false;
        }
        self.roll_back(savepoint).await;
        let State::Member(turn, _) = &mut *self.state.lock().await else { return false };
        let (group, found) = (turn.group(), self.discovered.lock()[savepoint.discovered..].to_vec());
        let borrows = found.len() > MANY_KEYS;
        if let Err(refusal) = Box::pin(group.undo_speculation(found, self.kind.patience())).await {
            self.fail(self.failure_to_lock(refusal));
            return false;
        }
        if borrows {
            Box::pin(group.borrow_copies(self.footprint.limit() / 8)).await;
        }
        true
    }
}
