//! Runs parts of a batch as [transactions](crate::coordinator::transaction): an `EXEC` with its children, or one
//! command that [is a transaction](crate::command::table::Command::is_transaction) by itself.
//!
//! # Contract
//! - A transaction starts after all earlier commands have their replies, and is committed before any later one starts.
//! - Its keys, including the watched ones, are locked before `EXEC` checks them. `WATCH` is therefore exact.
//! - No reply of the batch is sent before [`Isolation::settle`] has waited for the commits. None is sent while locks
//!   are held either, so a client that does not read cannot block others.

use super::pending_reply::PendingReply;
use crate::command::failure;
use crate::command::table::{self, Entry, Found, Group};
use crate::coordinator::Coordinator;
use crate::coordinator::transaction::Transaction;
use crate::coordinator::transaction::open::Commit;
use crate::domain::key::Token;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::Session;
use std::sync::Arc;

/// The transactions of one batch.
#[derive(Default)]
pub struct Isolation {
    /// The open transaction, and the position of its reply.
    open: Option<(usize, Transaction)>,
    /// The first subcommand after the latest transaction.
    pub end: usize,
    commits: Vec<(usize, Commit)>,
}

/// Whether a request would run as a transaction if it started now.
#[inline]
pub fn is_wanted(session: &Session, entry: &Entry, request: &Request) -> bool {
    let is_transaction = match &session.transaction {
        Some(queue) => entry.command.runs_queue() && !queue.is_corrupted(),
        None => entry.command.is_transaction(),
    };
    is_transaction && entry.command.takes(request.arguments.len()) && session.is_logged_in()
}

impl Isolation {
    /// Whether a transaction holds its locks.
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Starts the transaction of a request whose reply has the position `reply`. An error refuses the request.
    pub async fn begin(
        &mut self,
        coordinator: &Arc<Coordinator>,
        session: &Session,
        (reply, request): (usize, &Request),
    ) -> Result<(), Reply> {
        let (requests, mut keys) = match &session.transaction {
            Some(queue) => (queue.requests(), session.watches.tokens()),
            None => (std::slice::from_ref(request), Vec::new()),
        };
        let mut in_place = false;
        for Request { arguments } in requests {
            let Found::Command(Entry { command, .. }) = table::find(arguments) else { continue };
            keys.extend(
                command.key_places(arguments).filter_map(|place| arguments.get(place)).map(|key| Token::of(key)),
            );
            // These commands use the store directly, and would not see a workspace.
            in_place |= command.looks_around() || command.group == Group::Dynamis;
        }
        if !keys.is_empty() {
            let transaction = coordinator.begin(&session.acks, keys, in_place).await.map_err(failure::reply)?;
            self.open = transaction.map(|transaction| (reply, transaction));
        }
        Ok(())
    }

    /// Commits the open transaction, if there is one.
    pub fn commit(&mut self) {
        if let Some((reply, transaction)) = self.open.take() {
            self.commits.extend(transaction.commit().map(|commit| (reply, commit)));
        }
    }

    /// Whether there is a commit to wait for.
    pub fn has_commits(&self) -> bool {
        !self.commits.is_empty()
    }

    /// Waits for the commits, and replaces the reply of each transaction whose commit has failed.
    pub async fn settle(&mut self, pending: &mut [PendingReply]) {
        for (reply, commit) in std::mem::take(&mut self.commits) {
            if let Err(failed) = commit.done().await {
                pending[reply].reply = Some(failure::reply(failed));
            }
        }
    }
}
