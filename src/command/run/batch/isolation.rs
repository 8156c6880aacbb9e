//! Runs parts of a batch as [transactions](crate::coordinator::transaction): an `EXEC` with its children, or a command
//! that [is a transaction](crate::command::table::Command::is_transaction) by itself. In a cluster, consecutive commands
//! of that kind share one transaction, so that a pipeline of them does not pay the rounds for each.
//!
//! # Contract
//! - A transaction starts after all earlier commands have their replies, and is visible before any later one starts.
//! - Its keys, including the watched ones, are locked before `EXEC` checks them. `WATCH` is therefore exact.
//! - No reply of the batch is sent before [`Isolation::settle`] has waited for the commits. None is sent while locks
//!   are held either, so a client that does not read cannot block others.

use super::pending_reply::PendingReply;
use crate::command::arguments::database;
use crate::command::failure;
use crate::command::table::{self, Entry, Found};
use crate::coordinator::Coordinator;
use crate::coordinator::transaction::open::{Commit, Work};
use crate::coordinator::transaction::{Plan, Transaction};
use crate::domain::key::StorageKey;
use crate::dynamo::transaction::queue::Sharing;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::Session;
use std::ops::Range;
use std::sync::Arc;

/// The most commands of a pipeline that share a transaction.
pub const SHARED_MAX: usize = 256;

/// The transactions of one batch.
#[derive(Default)]
pub struct Isolation {
    /// The open transaction, and the positions of its replies.
    open: Option<(Range<usize>, Transaction)>,
    /// The first subcommand after the latest transaction.
    pub end: usize,
    /// The mutex only makes the batch `Sync`.
    commits: Vec<(Range<usize>, parking_lot::Mutex<Commit>)>,
}

/// Whether a request would run as a transaction if it started now.
#[inline]
pub fn is_wanted(coordinator: &Coordinator, session: &Session, entry: &Entry, request: &Request) -> bool {
    let is_transaction = match &session.transaction {
        Some(queue) => entry.command.runs_queue() && !queue.is_corrupted(),
        // On a single node, the lock of the store already makes a write to one key atomic.
        None => {
            entry.command.is_transaction()
                || (entry.command.needs_lock_in_cluster(&request.arguments) && !coordinator.is_single_node())
        }
    };
    is_transaction && entry.command.takes(request.arguments.len()) && session.is_logged_in() && !session.is_script
}

/// What some commands need of their transaction; `None` if they need none.
fn plan(coordinator: &Coordinator, session: &Session, requests: &[Request], mut keys: Vec<StorageKey>) -> Option<Plan> {
    let (databases, mut index) = (coordinator.databases(), session.database);
    let (mut has_script, mut needs_majority, mut reads_store, mut writes_store) = (false, false, false, false);
    for Request { arguments } in requests {
        let Found::Command(Entry { command, .. }) = table::find(arguments) else { continue };
        if command.name == "select" {
            index = arguments.get(1).and_then(|argument| database(argument).ok()).unwrap_or(index);
        }
        let named = command.key_places(arguments).filter_map(|place| arguments.get(place));
        keys.extend(named.map(|key| StorageKey::any(databases.stored(index), key)));
        has_script |= command.runs_script();
        needs_majority |= command.needs_majority();
        reads_store |= command.reads_store();
        writes_store |= command.writes_store();
    }
    let (work, sharing) = match (has_script, writes_store) {
        // Each script then runs as a transaction of its own.
        (true, true) => return None,
        (true, false) => (Work::CommandsWithScript, Sharing::SameKeys),
        _ if keys.is_empty() => return None,
        (false, false) if needs_majority && !coordinator.is_single_node() => (Work::StrictCommands, Sharing::Freely),
        _ if reads_store || writes_store => (Work::CommandsInPlace, Sharing::Freely),
        _ => (Work::Commands, Sharing::Freely),
    };
    Some(Plan { keys, work, quorums: (session.r, session.w), sharing })
}

impl Isolation {
    /// Whether a transaction holds its locks.
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Starts the transaction of the requests at some positions. An error refuses them.
    pub async fn begin(
        &mut self,
        coordinator: &Arc<Coordinator>,
        session: &Session,
        (positions, requests): (Range<usize>, &[Request]),
    ) -> Result<(), Reply> {
        let plan = match &session.transaction {
            Some(queue) => plan(coordinator, session, queue.requests(), session.watches.keys()),
            None => plan(coordinator, session, &requests[positions.clone()], Vec::new()),
        };
        if let Some(plan) = plan {
            let transaction = coordinator.begin(&session.acks, plan).await.map_err(failure::reply)?;
            self.open = transaction.map(|transaction| (positions, transaction));
        }
        Ok(())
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
                let ran = pending[positions].iter_mut().filter(|pending_reply| !pending_reply.rejected);
                ran.for_each(|pending_reply| pending_reply.reply = Some(failure::reply(failed.clone())));
            }
        }
    }
}
