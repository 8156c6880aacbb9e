//! Transactions: `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! # Contract
//! - Replies match Redis 7, as do the rules for which rejected commands abort a transaction. Queued commands run in
//!   order and back to back on their connection, in as few rounds as the same commands in a pipeline. Their replies
//!   form one array.
//! - `WATCH` reads its keys with quorum R and records a [`WatchVersion`] of each. `EXEC` reads them again with quorum
//!   R. It returns nil if a key has expired or was modified by any connection, including this one
//!   ([`WatchVersion::is_touched`]). It also returns nil if the key's database was swapped, unless the key exists
//!   neither before nor after the swap. As in Redis, the commands on a stream's consumer groups do not modify it.
//! - Nothing takes effect before `EXEC`. If `WATCH` or `EXEC` cannot read a key, `EXEC` returns `EXECABORT` and runs
//!   nothing.
//! - As in Redis, a command that fails inside `EXEC` has an error at its position in the array, and the other commands
//!   still run.
//! - `EXEC` is refused if it has a `DYN.*` write, or combines a write with `SWAPDB` or a change to the function libraries.
//! - If its commit fails, the connection returns to the database that it had selected before. Administrative commands
//!   such as `CONFIG SET` are no part of the commit, so the error says that they have run.
//! - `EXEC` never blocks: a `WAIT` inside it returns the current count.
//!
//! # Limitations
//! In a best-effort database, an `EXEC` that cannot be [isolated](crate::coordinator::transaction) runs as plain commands.
//! `WATCH` then detects only the writes that were acknowledged before `EXEC` began.
//!
//! `CLIENT REPLY` inside an `EXEC` differs from Redis: it takes effect after the `EXEC`. Redis omits replies from an
//! array whose length it has already sent, which no client can parse.

use crate::command::arguments::target::got;
use crate::command::cluster::redirect;
use crate::command::run::collection::excerpt;
use crate::command::step::Step;
use crate::command::table::{self, Entry, Group, flag};
use crate::command::{CommandContext, done, failure};
use crate::coordinator::caller::CallerState;
use crate::coordinator::{Coordinator, previous_release};
use crate::domain::causality::Hlc;
use crate::domain::collection::AccessPattern;
use crate::domain::key::StorageKey;
use crate::domain::object::watch_version::WatchVersion;
use crate::dynamo::gossip::swaps::{Place, Places};
use crate::dynamo::message::operation::{Operation, OperationKind, Outcome};
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::transaction::{WatchList, Watched};
use crate::session::{PortKind, Session};
use bytes::Bytes;
use std::sync::Arc;

/// The reply with which [`exec`] tells the runner to run the queue. The client receives the queue's replies instead.
pub const GO: Reply = Reply::Ok;

/// The reply to a command that was queued.
pub const QUEUED: Reply = Reply::Simple("QUEUED");

/// `MULTI`
pub fn multi(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    if context.session.transaction.is_some() {
        return done(Reply::error("ERR MULTI calls can not be nested"));
    }
    context.session.begin_transaction();
    done(Reply::Ok)
}

/// `DISCARD`
pub fn discard(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    if context.session.end_transaction().is_none() {
        return done(Reply::error("ERR DISCARD without MULTI"));
    }
    context.session.watches.take();
    done(Reply::Ok)
}

/// `UNWATCH`
pub fn unwatch(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    context.session.watches.take();
    done(Reply::Ok)
}

/// `WATCH key [key …]`
pub fn watch(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    if context.session.transaction.is_some() {
        return Err(Reply::error("ERR WATCH inside MULTI is not allowed"));
    }
    let limit = context.server.config.load().client_query_buffer_limit;
    if context.session.watches.bytes() as u64 > limit {
        return Err(Reply::error("ERR too many watched keys (client-query-buffer-limit); no keys were added"));
    }
    let look = WatchedState::of(context);
    let looks: Result<Vec<Operation>, Reply> = arguments[1..]
        .iter()
        .map(|key| context.operation(key, OperationKind::Get).map(|get| look.by_version(get)))
        .collect();
    let (looks, index) = (looks.inspect_err(|_| context.session.watches.fail())?, context.session.scope.database);
    Ok(Step::try_wait(look.remember(looks, index)))
}

/// `EXEC`: returns [`GO`], or a reply that explains why the queued commands do not run.
pub fn exec(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let is_cluster_view = context.session.port_kind == PortKind::ClusterView;
    let refuse = |queue: &[Request]| {
        is_cluster_view
            .then(|| redirect::refusal_of_all(&context.server.cluster_map(), context.session.cluster_session, queue))
            .flatten()
    };
    match to_compare(context.session, refuse) {
        Err(refusal) => done(refusal),
        Ok(watched) if watched.is_empty() => done(GO),
        Ok(watched) => {
            let look = WatchedState::of(context);
            Step::Wait(Box::pin(async move { look.compare(watched).await }))
        }
    }
}

/// Unwatches all keys, and returns them so that they can be checked before the queue runs. Outside a transaction, it
/// fails and the keys stay watched. `refuse` returns an error if the queue may not run on this node.
fn to_compare(session: &Session, refuse: impl Fn(&[Request]) -> Option<Reply>) -> Result<Vec<Watched>, Reply> {
    let Some(transaction) = &session.transaction else { return Err(Reply::error("ERR EXEC without MULTI")) };
    let unsure = session.watches.has_failed();
    let watched = session.watches.take();
    if transaction.is_aborted() {
        return Err(Reply::error("EXECABORT Transaction discarded because of previous errors."));
    }
    if let Some(refusal) = refuse(transaction.requests()) {
        return Err(refusal);
    }
    if let Some(reason) = obstacle_to_atomicity(transaction.requests()) {
        return Err(Reply::error(format!(
            "EXECABORT Transaction discarded because {reason}; nothing was changed; send it outside MULTI"
        )));
    }
    if unsure {
        return Err(Reply::error(
            "EXECABORT Transaction discarded because a WATCH before it failed; nothing was changed; watch again",
        ));
    }
    Ok(watched)
}

/// Why the commands could not take effect together, if they could not.
fn obstacle_to_atomicity(queue: &[Request]) -> Option<&'static str> {
    let (mut swaps, mut changes_functions, mut writes) = (false, false, false);
    for Entry { command, .. } in queue.iter().filter_map(|request| table::find(&request.arguments).entry()) {
        if command.group == Group::Dynamis && command.is(flag::WRITE) {
            return Some("a DYN.* write takes no locks, and cannot be part of a transaction");
        }
        if command.swaps_databases() {
            swaps = true;
        } else if command.changes_functions() {
            changes_functions = true;
        } else {
            writes |= command.is(flag::WRITE) || (command.runs_script() && !command.is(flag::READONLY));
        }
    }
    if swaps && (writes || changes_functions) {
        return Some("SWAPDB cannot be undone, and cannot share a transaction with a write");
    }
    (changes_functions && writes)
        .then_some("a change to the function libraries cannot be undone, and cannot share a transaction with a write")
}

/// Reads watched keys without borrowing the session. No other command of the connection runs meanwhile.
struct WatchedState {
    coordinator: Arc<Coordinator>,
    caller: Arc<CallerState>,
    watches: Arc<WatchList>,
    /// The mapping from indexes to stored databases.
    places: Places,
}

impl WatchedState {
    /// Also updates the session's databases, so that EXEC runs its commands on the databases that it has checked.
    fn of(context: &mut CommandContext) -> WatchedState {
        let places = context.server.coordinator.view().places;
        context.session.scope.databases = places.databases();
        WatchedState {
            places,
            coordinator: context.server.coordinator.clone(),
            caller: context.session.caller.clone(),
            watches: context.session.watches.clone(),
        }
    }

    /// Makes a read return only the version of a large collection, instead of its members.
    fn by_version(&self, get: Operation) -> Operation {
        if !self.coordinator.asks(&get.key) {
            return get;
        }
        Operation { kind: excerpt::ask(AccessPattern::Version, []), ..get }
    }

    /// Reads the keys and records their versions.
    async fn remember(self, looks: Vec<Operation>, index: u8) -> Result<Reply, Reply> {
        let outcomes = self.coordinator.run(looks.clone(), &self.caller).await;
        // Use an upper bound on the GC watermarks. The home node that was just read may have garbage-collected beyond
        // this node's watermark, and the home node that `EXEC` reads may have collected less.
        let gc_watermark = self.coordinator.replica().gc_watermark_max();
        let now_ms = self.coordinator.now_ms();
        let watched = marks(looks, outcomes, (index, self.places.of(index)), now_ms, gc_watermark);
        let watched = watched.inspect_err(|_| self.watches.fail())?;
        let version = |version| previous_release::watched_version(self.coordinator.membership(), version);
        self.watches.add(watched.into_iter().map(|one| Watched { version: version(one.version), ..one }));
        Ok(Reply::Ok)
    }

    /// Returns [`GO`] if none of the keys has changed.
    async fn compare(self, watched: Vec<Watched>) -> Reply {
        let Some(watched) = Watched::follow(watched, &self.places) else { return Reply::NullArray };
        let get =
            |watched: &Watched| Operation { r: watched.r, ..Operation::new(watched.key.clone(), OperationKind::Get) };
        let outcomes = self
            .coordinator
            .run(watched.iter().map(|watched| self.by_version(get(watched))).collect(), &self.caller)
            .await;
        verdict(watched, outcomes, self.coordinator.now_ms_for(&self.caller))
    }
}

/// The versions of the keys that were read from the database at `index` and `place`, or the first failure.
fn marks(
    looks: Vec<Operation>,
    outcomes: Vec<Outcome>,
    (index, place): (u8, Place),
    now_ms: u64,
    gc_watermark: Hlc,
) -> Result<Vec<Watched>, Reply> {
    let watched = |(Operation { key, r, .. }, outcome)| {
        let version = read(&key, outcome, now_ms)?;
        Ok(Watched { version: version.settled(gc_watermark), key, index, place, r })
    };
    looks.into_iter().zip(outcomes).map(watched).collect()
}

fn read(key: &StorageKey, outcome: Outcome, now_ms: u64) -> Result<WatchVersion, Reply> {
    let Outcome::Edited(edited) = outcome else {
        return got(outcome).map(|object| WatchVersion::of(key, &object, now_ms, Hlc(0)));
    };
    let version = edited.result.replies().first().and_then(|encoded| WatchVersion::decode(encoded.as_ref().ok()?));
    version.ok_or_else(failure::out_of_step)
}

/// The reply of EXEC after its watched keys were read again at `now_ms`.
fn verdict(watched: Vec<Watched>, outcomes: Vec<Outcome>, now_ms: u64) -> Reply {
    let mut verdict = GO;
    for (Watched { key, version, .. }, outcome) in watched.into_iter().zip(outcomes) {
        match read(&key, outcome, now_ms) {
            Ok(now) if version.is_touched_by(&now) => verdict = Reply::NullArray,
            Ok(_) => {}
            // A single changed key is enough to abort the transaction.
            Err(_) if verdict == Reply::NullArray => {}
            Err(Reply::Error(line)) => {
                verdict = Reply::error(format!(
                    "EXECABORT Transaction discarded because a watched key could not be read: {line}"
                ));
            }
            Err(reply) => verdict = reply,
        }
    }
    verdict
}

#[cfg(test)]
mod tests;
