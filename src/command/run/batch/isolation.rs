//! Runs parts of a batch as [transactions](crate::coordinator::transaction): an `EXEC` with its children, or a command
//! that [is a transaction](crate::command::table::Command::transaction_kind) by itself. In a cluster, consecutive commands
//! of that kind share one transaction, so that a pipeline of them does not pay the rounds for each.
//!
//! # Contract
//! - A transaction starts after all earlier commands have their replies, and is visible before any later one starts.
//! - Its keys, including the watched ones, are locked before `EXEC` checks them. `WATCH` is therefore exact.
//! - No reply of the batch is sent before [`Isolation::settle`] has waited for the commits. None is sent while locks
//!   are held either, so a client that does not read cannot block others.

use super::pending_reply::{PendingReply, reply_order};
use crate::command::arguments::database;
use crate::command::failure;
use crate::command::recording::may_be_recorded;
use crate::command::table::{self, Command, Entry, Found, flag};
use crate::coordinator::Coordinator;
use crate::coordinator::transaction::mode::TransactionKind;
use crate::coordinator::transaction::open::Commit;
use crate::coordinator::transaction::{Transaction, TransactionOptions, flush_record};
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::transaction::queue::Sharing;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::runtime::offload;
use crate::session::{PortKind, Scope, Session};
use std::ops::Range;
use std::sync::Arc;

/// The most commands of a pipeline that share a transaction.
pub const SHARED_MAX: usize = 256;

/// The most scripts of a pipeline that share a transaction.
pub const SHARED_SCRIPTS_MAX: usize = 64;

/// The limit for commands that only read. It is lower, because their replies can be large and are all kept until the commit.
pub const SHARED_READS_MAX: usize = 8;

/// The transactions of one batch.
#[derive(Default)]
pub struct Isolation {
    /// The open transaction, and the positions of its replies.
    open: Option<(Range<usize>, Transaction)>,
    /// The first subcommand after the latest transaction.
    pub end: usize,
    /// Why the latest failed commit has failed.
    pub failure: Option<Failure>,
    /// The mutex only makes the batch `Sync`.
    commits: Vec<(Range<usize>, parking_lot::Mutex<Commit>)>,
}

/// Whether a request would run as a transaction if it started now.
#[inline]
pub fn is_wanted(coordinator: &Coordinator, session: &Session, entry: &Entry, request: &Request) -> bool {
    let is_transaction = match &session.transaction {
        Some(queue) => entry.command.runs_queue() && !queue.is_aborted(),
        None => {
            entry.command.transaction_kind(&request.arguments, || coordinator.is_single_node()).is_some()
                && !is_joint_read(coordinator, session, entry, request)
        }
    };
    is_transaction && entry.command.takes(request.arguments.len()) && session.is_logged_in() && !session.is_script
}

/// Whether the Redis commands of a connection are [ordered](super::pipeline) across their keys.
#[inline]
pub(super) fn is_ordered(coordinator: &Coordinator, port_kind: PortKind, scope: Scope) -> bool {
    coordinator.is_single_node()
        || (port_kind == PortKind::Plain
            && coordinator.orders_all_keys(scope.databases.stored(scope.database), (scope.r, scope.w)))
}

/// Whether a single node can read all the collections of a request in one step, which needs no locks.
fn is_joint_read(coordinator: &Coordinator, session: &Session, entry: &Entry, Request { arguments }: &Request) -> bool {
    entry.command.combines_collections() && coordinator.is_single_node() && {
        let database = coordinator.databases().stored(session.scope.database);
        !entry.command.keys_in(arguments).any(|key| coordinator.replica().has_index(&StorageKey::any(database, key)))
    }
}

/// Whether a queued command has to run on the client's node, but leaves no trace if its `EXEC` aborts. A `PUBLISH` on
/// another node could overtake the connection's earlier messages.
pub(super) fn is_pinned(command: &Command) -> bool {
    command.publishes() || matches!(command.name, "dbsize" | "echo" | "info" | "keys" | "randomkey" | "scan" | "time")
}

/// The transaction for some commands; `None` if they need none. The `kind` of an `EXEC` follows from its commands.
pub fn options(
    coordinator: &Coordinator,
    session: &Session,
    requests: &[Request],
    kind: Option<TransactionKind>,
    may_repeat: bool,
) -> Option<TransactionOptions> {
    let (databases, mut index) = (coordinator.databases(), session.scope.database);
    let mut keys = if kind.is_none() { session.watches.keys() } else { Vec::new() };
    let is_lone_command = requests.len() == 1 && keys.is_empty();
    let (mut has_script, mut needs_majority, mut writes, mut merges) = (false, false, false, keys.is_empty());
    let (mut writes_stream, mut has_pinned, mut flushed, mut swapped) = (false, false, 0, 0);
    for Request { arguments } in requests {
        let Found::Command(Entry { command, .. }) = table::find(arguments) else { continue };
        if command.name == "select" {
            index = arguments.get(1).and_then(|argument| database(argument).ok()).unwrap_or(index);
        }
        keys.extend(command.keys_in(arguments).map(|key| StorageKey::any(databases.stored(index), key)));
        if command.flushes() {
            flushed |= if command.name == "flushall" && session.port_kind == PortKind::Plain {
                u16::MAX
            } else {
                1 << databases.stored(index)
            };
        } else if command.swaps_databases() {
            arguments[1..]
                .iter()
                .filter_map(|argument| database(argument).ok())
                .for_each(|index| swapped |= 1 << databases.stored(index));
        }
        has_script |= command.runs_script();
        needs_majority |= command.needs_majority();
        writes_stream |= command.writes_stream();
        has_pinned |= is_pinned(command);
        writes |= command.is(flag::WRITE);
        merges &= !command.is(flag::WRITE | flag::READONLY) || command.merges(arguments);
    }
    keys.extend(flush_record::keys(flushed));
    let resets: u16 = flushed | swapped;
    let kind = match kind {
        // The script opens its own transaction, which can start again and so locks undeclared keys in batches.
        None if has_script && is_lone_command => return None,
        _ if has_script => TransactionKind::CommandsWithScript,
        _ if keys.is_empty() => return None,
        Some(kind) => kind,
        None if needs_majority && !coordinator.is_single_node() => TransactionKind::StrictCommands,
        None if merges => TransactionKind::MergingCommands,
        None => TransactionKind::Commands,
    };
    // A command that copies or deletes a large collection would run as a draft only to find that it does not fit.
    let is_large = |key: &StorageKey| offload::is_large(0, coordinator.replica().paged_bytes(key));
    let may_repeat = may_repeat && !(kind == TransactionKind::MultiKey && writes && keys.iter().any(is_large));
    let sharing = match (resets, has_script) {
        (0, false) => Sharing::Freely,
        (0, true) => Sharing::SameKeys,
        _ => Sharing::Never,
    };
    Some(TransactionOptions {
        keys,
        kind,
        quorums: (session.scope.r, session.scope.w),
        writes: writes || has_script,
        writes_stream,
        // A script in an `EXEC` waits long for its undeclared keys, and a scan or flush needs the locks from the start.
        may_repeat: may_repeat && !has_script && !has_pinned && resets == 0,
        resets,
        sharing,
        first_attempt: None,
        holder: session.read_budget.holder.clone(),
    })
}

/// The reply of the request at a position, whose commit has failed.
fn failed_reply(pending: &[PendingReply], at: usize, failed: &Failure) -> Reply {
    let (first, count) = pending[at].children.unwrap_or_default();
    let succeeded =
        pending[first..first + count].iter().filter(|child| !matches!(child.reply, None | Some(Reply::Error(_))));
    match succeeded.filter_map(|child| child.found).find(|entry| entry.command.bypasses_commit()) {
        Some(entry) => failure::reply_after(failed, &entry.name),
        None => failure::reply(failed.clone()),
    }
}

impl Isolation {
    /// Whether a transaction holds its locks.
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// The positions of the open transaction's requests.
    pub fn positions(&self) -> Option<Range<usize>> {
        self.open.as_ref().map(|(positions, _)| positions.clone())
    }

    /// Starts the transaction of the requests at some positions. An error refuses them.
    pub async fn begin(
        &mut self,
        coordinator: &Arc<Coordinator>,
        session: &Session,
        kind: Option<TransactionKind>,
        (positions, requests): (Range<usize>, &[Request]),
        may_repeat: bool,
    ) -> Result<(), Reply> {
        offload::begin_if(session.transaction.as_ref().is_some_and(|queue| offload::is_large(queue.len(), 0))).await;
        coordinator.await_resets().await;
        let options = match &session.transaction {
            Some(queue) => options(coordinator, session, queue.requests(), None, may_repeat),
            None => options(coordinator, session, &requests[positions.clone()], kind, may_repeat),
        };
        self.begin_with(coordinator, session, positions, options).await
    }

    /// Starts a transaction with the given [`options`], if there are any.
    pub async fn begin_with(
        &mut self,
        coordinator: &Arc<Coordinator>,
        session: &Session,
        positions: Range<usize>,
        options: Option<TransactionOptions>,
    ) -> Result<(), Reply> {
        if let Some(options) = options {
            let is_read = options.kind == TransactionKind::MultiKey && !options.writes;
            let refusal = if is_read { failure::reply_to_read } else { failure::reply };
            let transaction = coordinator.begin(&session.caller, options).await.map_err(refusal)?;
            self.open = transaction.map(|transaction| (positions, transaction));
        }
        Ok(())
    }

    /// Records the replies of a forwarded segment that is about to commit, unless they are large.
    pub fn record_replies(&mut self, session: &Session, pending: &[PendingReply], lookups: (u64, u64)) {
        if let Some((positions, transaction)) = self.open.as_mut() {
            let reply = |position: Option<usize>| position.map_or(Some(&Reply::Ok), |at| pending[at].reply.as_ref());
            let replies = reply_order(pending, positions.end).into_iter().filter_map(reply);
            if !may_be_recorded(replies.clone()) {
                return;
            }
            let popped = session.waiter.as_ref().and_then(|waiter| waiter.popped.lock().clone());
            transaction.record_replies(replies.map(|reply| reply.encoded(session.protocol)), popped.as_ref(), lookups);
        }
    }

    /// Commits the open transaction, if there is one, and waits until its writes are visible.
    pub async fn commit(&mut self, pending: &mut [PendingReply]) {
        if let Some((positions, transaction)) = self.open.take() {
            let is_in_group = transaction.is_in_group();
            self.commits.push((positions, transaction.commit().await.into()));
            if is_in_group {
                self.settle(pending).await;
            }
        }
    }

    /// See [`Transaction::has_unconfirmed_reads`].
    pub async fn has_unconfirmed_reads(&mut self) -> bool {
        match &self.open {
            Some((_, transaction)) => transaction.has_unconfirmed_reads().await,
            None => false,
        }
    }

    /// Discards the open transaction, if there is one.
    pub fn abort(&mut self) {
        self.open = None;
    }

    /// Whether there is a commit to wait for.
    pub fn has_commits(&self) -> bool {
        !self.commits.is_empty()
    }

    /// Waits for the commits, and replaces the replies of each transaction whose commit has failed.
    pub async fn settle(&mut self, pending: &mut [PendingReply]) {
        for (positions, commit) in std::mem::take(&mut self.commits) {
            if let Err(failed) = commit.into_inner().await {
                for at in positions {
                    if !pending[at].rejected {
                        pending[at].reply = Some(failed_reply(pending, at, &failed));
                    }
                }
                self.failure = Some(failed);
            }
        }
    }
}
