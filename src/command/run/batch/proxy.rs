//! Runs a [segment](super::segment) as a batch of its own, in a session that stands in for the client's.
//!
//! The client's batch counts and logs the commands, so this batch does not. The commands that a script calls are
//! counted here.

use super::blocking::{self, Attempt};
use super::message::{self, Header, Ran, Shape, Verdict};
use super::pending_reply::reply_order;
use super::presence::Detached;
use super::{RequestBatch, isolation};
use crate::command::connection::transaction::GO;
use crate::command::run::scheduler;
use crate::command::run::timings::Timings;
use crate::command::table::{self, Found};
use crate::command::{Server, failure, script};
use crate::coordinator::transaction::TransactionOptions;
use crate::coordinator::transaction::mode::TransactionKind;
use crate::coordinator::transaction::routing::Execute;
use crate::dynamo::message::operation::Failure;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::runtime::env::spawn;
use crate::runtime::offload;
use crate::session::clients::Clients;
use crate::session::user::User;
use crate::session::waiters::Waiters;
use crate::session::{Scope, Session};
use bytes::Bytes;
use parking_lot::Mutex;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The most sessions that are kept for later segments.
const IDLE_SESSIONS_MAX: usize = 256;

/// The handler for the segments that other nodes forward.
pub fn handler(server: &Arc<Server>) -> Execute {
    let (server, idle) = (Arc::downgrade(server), Arc::new(Mutex::new(Vec::<Session>::new())));
    Box::new(move |body, ticket| {
        let (server, idle) = (server.upgrade(), idle.clone());
        spawn(async move {
            let Some(server) = server else { return Vec::new() };
            let reused = idle.lock().pop();
            let Some(mut session) = reused.or_else(|| new_session(&server)) else { return Vec::new() };
            session.caller.set_ticket(ticket.clone());
            let verdict = offload::scope(pin!(serve(&server, &mut session, body))).await;
            let is_declined = ticket.is_some_and(|ticket| ticket.is_declined.load(Relaxed));
            let verdict = verdict.filter(|_| !is_declined).unwrap_or(Verdict::Declined);
            let is_large = session.read_budget.holder.is_used();
            let response = offload::run_if(is_large, || message::encode_response(&verdict, session.protocol));
            session.read_budget.renew();
            let mut idle = idle.lock();
            if !is_large && matches!(verdict, Verdict::Ran(_)) && idle.len() < IDLE_SESSIONS_MAX {
                idle.push(session);
            }
            response
        })
    })
}

/// A session that is not in this node's table of clients.
fn new_session(server: &Server) -> Option<Session> {
    let mut session = Session::new(Clients::new().enter(1, "peer:0".to_owned(), String::new(), -1)?, true);
    session.read_budget = server.coordinator.read_budget();
    session.caller.acks.start_relaying();
    Some(session)
}

/// Runs another node's segment. Returns `None` to decline it.
async fn serve(server: &Arc<Server>, session: &mut Session, body: Bytes) -> Option<Verdict> {
    let (header, requests) = message::decode_request(&body)?;
    let Header { shape, keys, databases, database, quorums: (r, w), .. } = header;
    let (coordinator, user) = (&server.coordinator, header.user.and_then(|name| server.users.get(&name)));
    coordinator.await_resets().await;
    let stored = databases.stored(database);
    let policy = coordinator.session_policy(stored, (r, w));
    let agrees = databases == coordinator.databases()
        && header.fingerprint.is_none_or(|hash| hash == message::fingerprint(server, user.as_deref(), requests.iter()));
    if !agrees
        || server.is_stopping()
        || server.is_loading()
        || !coordinator.routing.can_execute(&keys, stored, policy.w)
    {
        return None;
    }
    coordinator.routing.detect_collisions(&keys, stored);
    session.scope = Scope { databases, database, r, w, uses_dynamo: false };
    session.user = user.unwrap_or_else(|| User::anybody(true));
    session.protocol = if header.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
    session.client.no_touch.store(header.no_touch, Relaxed);
    session.watches.replace(header.watched);
    let mut verdict = run(server, session, shape, requests).await;
    if let Verdict::Ran(ran) = &mut verdict {
        if server.is_stopping() && was_interrupted(shape, &ran.replies) {
            return None;
        }
        ran.relayed = session.caller.acks.take_relayed();
    }
    Some(verdict)
}

/// Whether a stopping node has interrupted a slow script, so that the segment has changed nothing.
fn was_interrupted(shape: Shape, replies: &[Reply]) -> bool {
    match (shape, replies) {
        (Shape::Scripts, [Reply::Error(line)]) | (Shape::Exec, [_, Reply::Error(line)]) => line == failure::STOPPING,
        (Shape::Exec, [reply]) => *reply == failure::reply(Failure::ScriptStopped),
        _ => false,
    }
}

/// Runs a segment on this node. The future is boxed because a batch may call this from one of its boundaries.
pub(super) fn run<'a>(
    server: &'a Arc<Server>,
    session: &'a mut Session,
    shape: Shape,
    requests: Vec<Request>,
) -> Pin<Box<dyn Future<Output = Verdict> + Send + 'a>> {
    Box::pin(async move {
        if shape == Shape::Scripts && requests.len() > 1 {
            let replies = Box::pin(script::run_together(server, session, &requests)).await;
            return if replies.is_empty() { Verdict::Split } else { Verdict::Ran(Ran { replies, ..Ran::default() }) };
        }
        if let (Shape::Scripts, [Request { arguments }]) = (shape, &requests[..])
            && let Found::Command(entry) = table::find(arguments)
            && entry.command.runs_script()
            && entry.command.takes(arguments.len())
            && !server.clients.is_watched()
        {
            // The client's node has admitted the script, so a batch would add nothing.
            let reply = script::run(server, session, session.port_kind, entry, arguments[..].into()).await;
            return Verdict::Ran(Ran { replies: vec![reply], ..Ran::default() });
        }
        let mut batch = RequestBatch::new(server, session, requests, &Detached, 0, Timings::start());
        (batch.proxied, batch.isolation.end) = (Some(shape), batch.asked);
        let options = batch.transaction_options(shape);
        let is_plain = options.as_ref().is_some_and(|options| options.kind == TransactionKind::PlainWrites);
        let begun = batch.isolation.begin_with(&server.coordinator, batch.session, 0..batch.asked, options).await;
        if let Err(Reply::Error(line)) = begun {
            return if shape == Shape::Mixed { Verdict::Split } else { Verdict::Refused(line) };
        }
        if is_plain && !batch.isolation.is_open() && batch.session.caller.acks.is_relaying() {
            // Without a transaction, the writes would leave no record for their origin.
            return Verdict::Declined;
        }
        if let Shape::Attempt { has_blocked } | Shape::Pop { has_blocked, .. } = shape {
            batch.begin_detached_attempt(has_blocked);
        }
        batch.now_ms = server.coordinator.now_ms_for(&batch.session.caller);
        scheduler::run(&mut batch).await;
        batch.settle().await;
        batch.session.waiter = None;
        batch.verdict(shape)
    })
}

impl RequestBatch<'_, Detached> {
    fn transaction_options(&self, shape: Shape) -> Option<TransactionOptions> {
        let options = |requests: &[Request], kind| {
            isolation::options(&self.server.coordinator, self.session, requests, kind, true)
        };
        match shape {
            // A script opens its own transaction.
            Shape::Scripts => None,
            Shape::Exec => options(self.requests.get(1..self.asked - 1)?, None),
            Shape::Commands | Shape::Attempt { .. } | Shape::Pop { .. } => {
                let kind = self.pending[0].found?.command.transaction_kind(&self.requests[0].arguments, || false);
                // Any other command is here for the order of its keyspace events.
                options(&self.requests[..], kind.or(Some(TransactionKind::PlainWrites)))
            }
            // These kinds are never downgraded, so a failure leaves no trace.
            Shape::Mixed => options(&self.requests[..], None).map(|options| match options.kind.has_script() {
                true => self.with_busy_keys(TransactionOptions { kind: TransactionKind::OptimisticScripts, ..options }),
                false => TransactionOptions { kind: TransactionKind::StrictCommands, ..options },
            }),
        }
    }

    fn with_busy_keys(&self, mut options: TransactionOptions) -> TransactionOptions {
        let busy = self.server.scripts.busy_keys.read();
        for (Request { arguments }, pending) in self.requests.iter().zip(&self.pending) {
            if pending.found.is_some_and(|entry| entry.command.runs_script()) {
                options.keys.extend(busy.predict(self.session.stored(), arguments));
            }
        }
        options
    }

    /// Starts an attempt without joining any wait queue, because the client waits on its own node.
    fn begin_detached_attempt(&mut self, has_blocked: bool) {
        let arguments = &self.requests[0].arguments;
        let block = self.pending[0].found.and_then(|entry| blocking::wanted_outside_multi(entry, arguments));
        let Some(block) = block else { return };
        self.attempt = Attempt::Running(0, block.line.clone());
        self.session.waiter = Arc::<Waiters>::default().join(&self.server.coordinator, Vec::new(), block.line, None);
        if has_blocked && let Some(waiter) = &mut self.session.waiter {
            waiter.block(self.session.client.share(), false);
        }
    }

    fn verdict(&mut self, shape: Shape) -> Verdict {
        let mut ran = Ran { lookups: (self.lookups.hits, self.lookups.misses), ..Ran::default() };
        let needs_locks = self.session.caller.needs_locks.load(Relaxed);
        if self.isolation.failure == Some(Failure::Aborted) && (shape != Shape::Mixed || needs_locks) {
            return Verdict::Declined;
        }
        match (self.isolation.failure.take().map(failure::reply), std::mem::take(&mut self.attempt)) {
            // The attempt has taken nothing, so the outcome of its commit does not matter.
            (Some(_), Attempt::Blocked(_)) => self.pending[0].reply = Some(failure::reply(Failure::Aborted)),
            (Some(Reply::Error(line)), _) if failure::is_in_doubt(&line) => return Verdict::InDoubt(line),
            (Some(_), _) if shape == Shape::Mixed => return Verdict::Split,
            (_, Attempt::Relayed(popped)) => ran.popped = popped.map(Box::new),
            _ => {}
        }
        for position in reply_order(&self.pending, self.asked) {
            let reply = position.map_or(Some(GO), |at| self.pending[at].reply.take());
            ran.replies.push(reply.unwrap_or_else(failure::out_of_step));
        }
        Verdict::Ran(ran)
    }
}
