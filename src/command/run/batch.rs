//! Runs a *batch*, the requests of one read buffer, and produces their replies.
//!
//! # Contract
//! - [`run`] starts each request as the command table specifies. Ordinary commands take a [single pass](single_pass), and
//!   any others the rounds that [`super::scheduler`] chooses. Unknown commands, wrong arity and missing authentication
//!   cause Redis's errors.
//! - It returns one [`ClientReply`] for each request that needs a reply, in request order, together with the protocol
//!   in which to encode it. Requests after `QUIT` are not started.
//! - While the node is looking for its cluster, it refuses the commands that Redis refuses while loading.
//!
//! # Transactions
//! Between `MULTI` and `EXEC`, requests are queued in the session. An `EXEC` that may proceed inserts them into the
//! batch directly after itself, as its *children*. They start like any other request, and share rounds with each other.
//! Their replies form the array that `EXEC` returns. They run in [isolation]. In a cluster, transactions are
//! [forwarded](forwarding) to their executors.
//!
//! `CLIENT PAUSE` blocks the requests of a batch but never a child, so an `EXEC` waits either as a whole or not at all.
//! All children use the database mapping that applied when `EXEC` checked its watched keys. A concurrent `SWAPDB` does
//! not affect them, but a `SWAPDB` among the children does.

mod accesses;
pub mod admit;
mod auditing;
mod blocking;
mod boundaries;
mod count;
mod forwarding;
mod script_call;
mod isolation;
mod message;
pub mod proxy;
mod segment;
mod single_pass;
mod pending_reply;
mod pipeline;
mod presence;
mod read_time;
mod reply_memory;
mod tracking;

use super::scheduler::{self, Begun, Ended, Host};
use super::timings::Timings;
use crate::command::cluster::redirect;
use crate::command::connection::transaction::{GO, QUEUED};
use crate::command::failure::{LOOKING, out_of_step};
use crate::command::observe::keyspace_events::Watching;
use crate::command::observe::{observers, phases};
use crate::command::script::cache::LongRun;
use crate::command::step::{Outcomes, Step, Waiting};
use crate::command::table::execution::MultiKey;
use crate::command::table::{self, Entry, Found, Group, flag};
use crate::command::{CommandContext, ScriptCommands, Server};
use crate::coordinator::deliveries::Delivery;
use crate::coordinator::request::waits::{Times, Waits};
use crate::domain::allowance::{Claim, Refused};
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::runtime::offload;
use crate::session::transaction::Transaction;
use crate::session::{PortKind, Session};
use admit::{admit, log_denial, upgrade_refusal};
use blocking::Attempt;
use bytes::Bytes;
use count::Lookups;
use isolation::Isolation;
use message::Shape;
pub use pending_reply::ClientReply;
use pending_reply::{PendingReply, answers};
pub use presence::Presence;
use reply_memory::{EarlyReplies, ReplyMemory};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

#[derive(Debug)]
pub struct Batched {
    /// The replies, in order.
    pub answers: Vec<ClientReply>,
    /// Whether the client is still connected. If not, the replies end before the command that was waiting.
    pub is_here: bool,
    /// The memory claim for the replies, which must be held until they are written.
    pub claim: Claim,
    /// Whether the first remaining request is a [blocking] command that waits for the session's waiter.
    pub is_blocked: bool,
    /// The elements popped for the last reply. The delivery must be settled once that reply is written.
    pub delivery: Option<Delivery>,
}

/// Runs the requests of one read buffer. If a pause, a flush or large replies delay a request, it stays in `requests`
/// together with all later ones, and [`released`] waits until it may run.
pub async fn run<P: Presence + Sync>(
    server: &Arc<Server>,
    session: &mut Session,
    requests: &mut Vec<Request>,
    presence: &P,
) -> Batched {
    let timings = Timings::start();
    session.client.heard(timings.started());
    let mut claim = Claim::default();
    let answers = single_pass::run(server, session, requests, timings.started(), &mut claim).await;
    if !answers.is_empty() {
        requests.drain(..answers.len());
        return Batched { answers, is_here: true, claim, is_blocked: false, delivery: None };
    }
    offload::scope(std::pin::pin!(run_in_rounds(server, session, requests, presence, timings))).await
}

/// Runs a batch that needs more than a [single pass](single_pass).
async fn run_in_rounds<P: Presence + Sync>(
    server: &Arc<Server>,
    session: &mut Session,
    requests: &mut Vec<Request>,
    presence: &P,
    timings: Timings,
) -> Batched {
    if session.tracking.is_some() {
        Box::pin(tracking::begin_batch(session, requests)).await;
    }
    let now_ms = server.coordinator.now_ms_for(&session.caller);
    let mut batch = RequestBatch::new(server, session, std::mem::take(requests), presence, now_ms, timings);
    batch.refuse_until_upgraded();
    batch.orders_events = batch.has_observed_writes();
    let ended = scheduler::run(&mut batch).await;
    batch.settle().await;
    tracking::end_batch(batch.session);
    batch.audit(true);
    batch.account();
    if let Some(watching) = &mut batch.watching {
        let rest = watching.rest();
        watching.publish(&server.coordinator, &batch.session.caller, &rest);
    }
    let RequestBatch { mut pending, requests: mut done, order, mut asked, attempt, .. } = batch;
    // A delayed request is never a child of an EXEC, so its slot equals its index among the requests.
    let held = match (&attempt, ended) {
        (Attempt::Blocked(position), _) => Some(*position),
        (_, Ended::Held(number)) => Some(order[number]),
        _ => None,
    };
    if let Some(held) = held {
        *requests = done.drain(held..asked).collect();
        pending.drain(held..asked);
        asked = held;
    }
    // The requests are slices of the read buffer, which cannot be reused until they are dropped.
    done.clear();
    if requests.is_empty() {
        *requests = done;
    }
    session.transaction.iter_mut().for_each(Transaction::keep);
    let mut claim = Claim::default();
    pending.iter_mut().for_each(|pending_reply| claim.join(std::mem::take(&mut pending_reply.claim)));
    let is_blocked = matches!(attempt, Attempt::Blocked(_));
    let delivery = if let Attempt::Answered(delivery) = attempt { delivery } else { None };
    Batched { answers: answers(pending, asked), is_here: ended != Ended::Gone, claim, is_blocked, delivery }
}

/// The functions with which scripts run commands.
pub const SCRIPT_COMMANDS: ScriptCommands = ScriptCommands { run: run_for_script, run_directly: script_call::run };

/// Runs one command of a script. Returns `None` if the client was killed meanwhile.
fn run_for_script<'a>(
    server: &'a Arc<Server>,
    session: &'a mut Session,
    request: Request,
) -> Pin<Box<dyn Future<Output = Option<Reply>> + Send + 'a>> {
    Box::pin(async move {
        run(server, session, &mut vec![request], &presence::Detached).await.answers.pop().map(|answer| answer.reply)
    })
}

/// Waits until a delayed request may run. Returns false if the client has disconnected.
pub async fn released<P: Presence>(server: &Arc<Server>, session: &Session, request: &Request, presence: &P) -> bool {
    server.coordinator.await_resets().await;
    let writes = may_write(session, request);
    if !server.pause.holds(writes) {
        return !session.client.is_killed();
    }
    let _waiting = session.waiter.is_none().then(|| server.stats.wait());
    let _blocked = session.client.block();
    tokio::select! {
        biased;
        () = server.pause.over(writes) => true,
        () = session.client.killed() => false,
        () = presence.gone() => false,
    }
}

/// Whether a request, or an EXEC with its whole transaction, may write or publish.
pub fn may_write(session: &Session, request: &Request) -> bool {
    let Found::Command(entry) = table::find(&request.arguments) else { return false };
    let changes = |entry: &Entry| entry.command.is(flag::WRITE) || entry.command.publishes();
    let writes = |arguments: &[Bytes]| matches!(table::find(arguments), Found::Command(entry) if changes(entry));
    let queued = session.transaction.iter().flat_map(|transaction| transaction.requests());
    changes(entry) || (entry.command.runs_queue() && queued.into_iter().any(|request| writes(&request.arguments)))
}

/// Whether a step may write. A read-only command counts as a write if it is evaluated together with an earlier one.
fn writes(step: &Step) -> bool {
    matches!(step, Step::Ask(operations, _) if operations.iter().any(|operation| !operation.kind.is_read()))
}

struct RequestBatch<'a, P> {
    server: &'a Arc<Server>,
    session: &'a mut Session,
    /// The requests, at the same positions as their pending replies.
    requests: Vec<Request>,
    presence: &'a P,
    /// The wall clock in Unix milliseconds, read at the start and after each wait.
    now_ms: u64,
    timings: Timings,
    pending: Vec<PendingReply>,
    /// The number of requests that the client has sent. The children of its `EXEC`s follow them.
    asked: usize,
    early_replies: EarlyReplies,
    reply_memory: ReplyMemory,
    /// Whether reads that lack memory may be retried after the writes of their round. This is allowed once per reply,
    /// so that the batch terminates.
    may_postpone: bool,
    /// The positions of the requests in the order in which they run, which has the children of an `EXEC` directly after it.
    order: Vec<usize>,
    isolation: Isolation,
    attempt: Attempt,
    /// The replies of the next commands, which have [already run](boundaries).
    ready_replies: VecDeque<Reply>,
    /// Keeps the scripts of the latest segment killable after their executor has failed.
    lost_run: Option<Arc<LongRun>>,
    /// The elements that the current attempt has popped at another node.
    delivery: Option<Delivery>,
    /// The shape of the segment, if this batch is the [proxy] of another.
    proxied: Option<Shape>,
    /// The open transaction, if it may run again after an abort.
    repeatable: Option<message::Repeatable>,
    /// The first position at which a mixed segment may start. It moves past a segment that had to be split.
    mixes_from: usize,
    /// The first position at which forwarded scripts may share a transaction.
    shares_scripts_from: usize,
    /// Whether the command that is being started has been started before.
    is_retry: bool,
    lookups: Lookups,
    /// The commands whose keyspace events have to be published.
    watching: Option<Watching>,
    /// Whether plain writes [run as transactions](boundaries).
    orders_events: bool,
    /// How long the batch had run when its commands were last counted, in microseconds.
    accounted_us: u64,
    /// When the batch began, in Unix milliseconds.
    began_ms: u64,
    /// Whether a command that has started needs an [audit line](auditing).
    has_audited: bool,
}

impl<'a, P> RequestBatch<'a, P> {
    fn new(
        server: &'a Arc<Server>,
        session: &'a mut Session,
        requests: Vec<Request>,
        presence: &'a P,
        now_ms: u64,
        timings: Timings,
    ) -> RequestBatch<'a, P> {
        let mut pending = Vec::with_capacity(requests.len());

        let cluster_map = (session.port_kind == PortKind::ClusterView).then(|| server.cluster_map());
        for request in &requests {
            let refuse = |entry: &'static Entry| {
                redirect::refusal(cluster_map.as_ref()?, session.cluster_session, entry.command, &request.arguments)
            };
            pending.push(PendingReply::of(request, session.protocol, refuse));
        }
        RequestBatch {
            server,
            session,
            requests,
            presence,
            now_ms,
            timings,
            asked: pending.len(),
            early_replies: EarlyReplies::default(),
            reply_memory: ReplyMemory::default(),
            may_postpone: true,
            order: (0..pending.len()).collect(),
            pending,
            isolation: Isolation::default(),
            attempt: Attempt::None,
            ready_replies: VecDeque::new(),
            lost_run: None,
            delivery: None,
            proxied: None,
            repeatable: None,
            mixes_from: 0,
            shares_scripts_from: 0,
            is_retry: false,

            lookups: Lookups::default(),
            watching: Watching::begin(&server.keyspace_events),
            orders_events: false,
            accounted_us: 0,
            began_ms: now_ms,
            has_audited: false,
        }
    }

    /// Applies the [upgrade gate](upgrade_refusal). Only the client's node does, before it queues or forwards a request.
    fn refuse_until_upgraded(&mut self) {
        for (pending, request) in self.pending.iter_mut().zip(&self.requests) {
            if let Some(entry) = pending.found
                && let Some(refusal) = upgrade_refusal(self.server, entry, &request.arguments)
            {
                pending.refusal = Some(Box::new(refusal));
            }
        }
    }

    /// Takes the waits of the connection so far. A batch that runs within another one leaves them to that.
    fn take_waits(&self) -> Waits {
        if self.session.is_script || self.proxied.is_some() {
            Waits::default()
        } else {
            self.session.caller.waits.take()
        }
    }

    /// Reads the clock, and returns the microseconds since the batch began.
    fn read_clock(&mut self) -> u64 {
        self.timings.read(self.take_waits())
    }

    /// Waits until the transactions so far may be acknowledged.
    async fn settle(&mut self) {
        if self.isolation.has_commits() {
            Box::pin(self.isolation.settle(&mut self.pending)).await;
        }
    }

    /// Reports the commands that have finished since the last call to the statistics, the slow log and `MONITOR`.
    fn account(&mut self) {
        // An error inside the reply to an `EXEC` is left alone, because other commands of that transaction may have run.
        for pending_reply in &mut self.pending[..self.asked] {
            if let Some(Reply::Error(line)) = &mut pending_reply.reply {
                pending_reply::finish_error(self.server, self.session, line);
            }
        }
        let took_us = self.read_clock();
        let server = self.server;
        let config = server.config.load();
        let since_us = took_us - self.accounted_us;
        count::count(&server.stats, config.latency_tracking, &self.pending, since_us, &self.timings);
        std::mem::take(&mut self.lookups).count(&server.stats);
        let executed =
            pending_reply::executed(&self.pending[..self.asked], &self.pending, &self.requests, &self.timings);
        observers::keep(server, &config, self.session, took_us, executed);
        self.accounted_us = took_us;
    }

    /// Calls [`RequestBatch::account`] in the middle of the batch, before a command that reads the statistics.
    fn account_early(&mut self) {
        if self.pending.iter().any(PendingReply::is_due) {
            self.account();
            self.pending.iter_mut().for_each(|pending_reply| pending_reply.counted |= pending_reply.is_due());
        }
    }

    /// Runs a command's handler, or queues or refuses it.
    fn dispatch(&mut self, number: usize) -> Step {
        let position = self.order[number];
        if !self.ready_replies.is_empty() && !self.is_postponed(position) {
            return Step::Reply(self.replay(position));
        }
        let arguments = &self.requests[position].arguments[..];
        let pending_reply = &mut self.pending[position];
        if pending_reply.queued {
            return Step::Reply(QUEUED);
        }
        let is_queueing = self.session.transaction.is_some() && !pending_reply.child;
        let admitted =
            admit(pending_reply.found, arguments, self.session, pending_reply.child, &mut pending_reply.permitted);
        if let Some(Err(denied)) = pending_reply.permitted {
            log_denial(self.server, self.session, pending_reply, arguments, denied);
        }
        let answerable = |handler| match self.server.is_loading() && !pending_reply.is(flag::LOADING) {
            true => Err(Reply::error(LOOKING)),
            false => Ok(handler),
        };
        let admitted = admitted.and_then(answerable);
        let handler =
            match admitted.and_then(|handler| pending_reply.refusal.take().map_or(Ok(handler), |why| Err(*why))) {
                Ok(handler) => handler,
                Err(refusal) => {
                    pending_reply.rejected = true;
                    let aborts = is_queueing || pending_reply.runs_queue();
                    return Step::Reply(if aborts { self.mark_aborted(position, refusal) } else { refusal });
                }
            };
        if is_queueing && !pending_reply.is(flag::AT_ONCE) {
            return Step::Reply(self.queue(position));
        }
        if self.session.port_kind == PortKind::ClusterView
            && let Some(refusal) = redirect::leaves_the_database(arguments)
        {
            return Step::Reply(refusal);
        }
        if pending_reply.child && pending_reply.found.is_some_and(|entry| self.reply_memory.refuses(entry)) {
            return Step::Reply(Refused::NoMemory.into());
        }
        if let Some(reply) = blocking::ending(self.session) {
            return Step::Reply(reply);
        }
        if !self.is_retry {
            tracking::track(self.session, pending_reply.found, arguments);
            if let Some(entry) = pending_reply.found {
                accesses::record(self.server, self.session, entry, [arguments]);
            }
        }
        let may_wait = !pending_reply.child && !self.session.is_script;
        let mut context = CommandContext { session: self.session, server: self.server, now_ms: self.now_ms, may_wait };
        let time = &self.server.coordinator.replica().clock.time;
        let longer = (!time.is_certain())
            .then(|| pending_reply.found?.command.with_longer_ttl(arguments, time.expiry_extension_ms()?));
        let mut step = handler(&mut context, longer.flatten().as_deref().unwrap_or(arguments));
        if let (Step::Wait(_) | Step::Start(_), Some(entry)) = (&step, pending_reply.found) {
            step = phases::count_wait(self.server.coordinator.is_single_node(), self.session, entry, step);
        }
        match (&mut self.watching, pending_reply.found) {
            (Some(watching), Some(entry)) => watching.listen((number, entry), arguments, self.session.stored(), step),
            _ => step,
        }
    }

    /// Whether a request among those of a [`pipeline`] that has run has yet to run itself.
    fn is_postponed(&self, position: usize) -> bool {
        self.pending[position].publishes() && !self.pending[position].child && self.session.transaction.is_none()
    }

    /// Returns the reply of a command that has already run, and repeats its effect on the session.
    fn replay(&mut self, position: usize) -> Reply {
        let pending_reply = &mut self.pending[position];
        if pending_reply.runs_queue() {
            self.session.watches.take();
        } else if let Some(transaction) = &mut self.session.transaction {
            pending_reply.queued = true;
            transaction.push(std::mem::take(&mut self.requests[position]));
            return QUEUED;
        } else if pending_reply.opens_queue() {
            self.session.begin_transaction();
            return Reply::Ok;
        }
        self.reply_memory.was_waited_for = true;
        self.ready_replies.pop_front().unwrap_or_else(out_of_step)
    }

    /// Queues a request after `MULTI`. A client whose queue exceeds `client-query-buffer-limit` is disconnected.
    fn queue(&mut self, pending_reply: usize) -> Reply {
        let limit = self.server.config.load().client_query_buffer_limit;
        self.pending[pending_reply].queued = true;
        let Some(transaction) = &mut self.session.transaction else { return QUEUED };
        transaction.push(std::mem::take(&mut self.requests[pending_reply]));
        let client = &self.session.client;
        client.queued.store(i32::try_from(transaction.len()).unwrap_or(i32::MAX), Relaxed);
        client.queued_bytes.store(transaction.bytes(), Relaxed);
        if transaction.bytes() as u64 <= limit {
            if transaction.running_bytes() as u64 > self.session.read_budget.holder.request_bytes_max() {
                transaction.mark_aborted();
                return Refused::NoMemory.into();
            }
            return QUEUED;
        }
        tracing::warn!(
            "closing connection {}: the commands that it queued after MULTI exceed client-query-buffer-limit",
            client.id
        );
        self.session.closing = true;
        Reply::error("ERR queued commands exceed client-query-buffer-limit")
    }

    /// Aborts the transaction because its `EXEC` or a queued request was refused, and returns the error.
    fn mark_aborted(&mut self, pending_reply: usize, refusal: Reply) -> Reply {
        if let (true, Reply::Error(why)) = (self.pending[pending_reply].runs_queue(), &refusal) {
            self.session.end_transaction();
            self.session.watches.take();
            let why = why.strip_prefix("ERR ").unwrap_or(why);
            return Reply::error(format!("EXECABORT Transaction discarded because of: {why}"));
        }
        self.session.transaction.iter_mut().for_each(Transaction::mark_aborted);
        refusal
    }

    /// Inserts the queued commands into the batch, directly after their `EXEC`.
    fn unfold(&mut self, number: usize) {
        let queue = self.session.end_transaction().map_or_else(Vec::new, Transaction::into_requests);
        self.session.changed = None;
        let first = self.pending.len();
        self.pending[self.order[number]].children = Some((first, queue.len()));
        let count = queue.len();
        self.pending.reserve(count);
        for request in &queue {
            // Its slot was checked when it was queued.
            let child = PendingReply { child: true, ..PendingReply::of(request, self.session.protocol, |_| None) };
            self.pending.push(child);
        }
        self.requests.extend(queue);
        self.isolation.end = self.isolation.end.max(number + 1) + count;
        self.order.splice(number + 1..number + 1, first..first + count);
    }

    /// Whether a pause can delay a command. An invalid one is refused at once, and a running transaction continues.
    fn can_be_held(&self, next: usize) -> bool {
        let pending_reply = self.order[next];
        let arguments = self.requests[pending_reply].arguments.len();
        let runs = self.pending[pending_reply].found.is_some_and(|entry| entry.command.takes(arguments));
        let is_inside = self.pending[pending_reply].child
            || self.session.is_script
            || self.proxied.is_some()
            || !self.ready_replies.is_empty()
            || (self.isolation.is_open() && next < self.isolation.end);
        !is_inside && runs && self.session.is_logged_in()
    }

    /// Updates the command and database that `CLIENT LIST` shows.
    fn show(&self, entry: Option<&'static Entry>) {
        let client = &self.session.client;
        if let Some(entry) = entry {
            client.last_command.store(entry.number, Relaxed);
        }
        client.database.store(self.session.scope.database, Relaxed);
    }
}

impl<P: Presence + Sync> Host for RequestBatch<'_, P> {
    fn is_boundary(&self, next: usize) -> bool {
        self.has_boundary_before(next)
    }

    async fn cross_boundary(&mut self, next: usize) {
        self.cross_boundary_before(next).await;
    }

    fn count(&self) -> usize {
        self.order.len()
    }

    fn begin(&mut self, number: usize, again: bool) -> Begun {
        let position = self.order[number];
        let reads_only = self.pending[position].is(flag::READONLY);
        self.is_retry = again;
        if again {
            self.server.stats.races.add(1);
            let now = std::mem::replace(&mut self.session.scope, self.pending[position].scope);
            // A later `MULTI` may already have started, and must not queue this command.
            let later_queue = self.session.transaction.take();
            let step = self.dispatch(number);
            self.session.transaction = later_queue;
            self.session.scope = now;
            return Begun { reads_only: reads_only && !writes(&step), step };
        }

        if self.reads_server_state(number) && self.pending[position].found.is_some_and(Entry::reads_command_statistics)
        {
            self.account_early();
        }
        let child = self.pending[position].child;
        if !child && self.proxied.is_none() {
            tracking::begin_command(self.session, self.pending[position].found);
            self.session.scope.databases = self.server.coordinator.databases();
        } else if !child && self.proxied == Some(Shape::Mixed) && (number > 0 || !self.pending[0].opens_queue()) {
            // A leading `MULTI` has already begun in the client's own session.
            tracking::begin_command(self.session, self.pending[position].found);
        }
        let wanted = child || self.session.take_reply();
        self.pending[position].scope = self.session.scope;
        self.pending[position].began = self.timings.now();
        self.pending[position].awaits_audit = self.pending[position].found.is_some_and(|entry| self.is_audited(entry));
        self.has_audited |= self.pending[position].awaits_audit;
        self.show(self.pending[position].found);
        let step = self.dispatch(number);
        let reads_only = reads_only && !(child && writes(&step));
        let pending_reply = &mut self.pending[position];
        pending_reply.silent = !child && ((!wanted && !self.session.answered_anyway) || self.session.muted);
        pending_reply.protocol = self.session.protocol;
        pending_reply.after = self.session.after;
        pending_reply.database = self.session.scope.database;
        Begun { step, reads_only }
    }

    /// An EXEC always runs to completion.
    fn is_closing(&self, next: usize) -> bool {
        self.session.closing && !self.pending[self.order[next]].child
    }

    fn is_held(&self, next: usize) -> bool {
        match self.attempt {
            Attempt::None => {}
            Attempt::Running(..) => return false,
            Attempt::Blocked(_) | Attempt::Answered(_) | Attempt::Relayed(_) => return true,
        }
        let pause = &self.server.pause;
        let writes = || may_write(self.session, &self.requests[self.order[next]]);
        let awaits_reset = self.server.coordinator.is_resetting()
            && self.pending[self.order[next]].found.is_some_and(|entry| entry.command.uses_data());
        let must_wait = awaits_reset || self.reply_memory.is_full();
        (must_wait || pause.is_on()) && self.can_be_held(next) && (must_wait || pause.holds(writes()))
    }

    fn reads_server_state(&self, next: usize) -> bool {
        let pending_reply = &self.pending[self.order[next]];
        let is_queueing = || self.session.transaction.is_some() && !pending_reply.child;
        pending_reply.found.is_some_and(|entry| entry.command.reads_server_state()) && !is_queueing()
    }

    /// Keyspace events, the messages of scripts and changes to the connection stay in order with a `PUBLISH`.
    fn may_overtake_start(&self, next: usize) -> bool {
        self.watching.is_none()
            && self.pending[self.order[next]].found.is_some_and(|Entry { command, .. }| {
                command.publishes() || (command.is(flag::WRITE | flag::READONLY) && !command.runs_script())
            })
    }

    fn keeps_order(&self, number: usize) -> bool {
        let PendingReply { found, scope, .. } = &self.pending[self.order[number]];
        !self.isolation.is_open()
            && found.is_some_and(|entry| entry.command.group != Group::Dynamis)
            && isolation::is_ordered(&self.server.coordinator, self.session.port_kind, *scope)
    }

    fn is_signal(&self, number: usize) -> bool {
        !self.isolation.is_open() && self.pending[self.order[number]].found.is_some_and(|entry| entry.command.is_signal)
    }

    fn can_join_round(&self) -> bool {
        self.server.coordinator.is_single_node()
    }

    fn can_sequence(&self, operations: &[Operation]) -> bool {
        let coordinator = &self.server.coordinator;
        !coordinator.is_single_node()
            && self.session.caller.transaction().is_none()
            && coordinator.can_draft(operations)
    }

    fn is_joint(&self, number: usize) -> bool {
        self.pending[self.order[number]]
            .found
            .is_some_and(|entry| entry.command.multi_key == MultiKey::OneRound || entry.command.combines_collections())
    }

    fn answer(&mut self, number: usize, mut reply: Reply) {
        self.early_replies.made_progress = true;
        self.may_postpone = true;
        let pending_reply = self.order[number];
        self.pending[pending_reply].answered = self.timings.now();
        if self.pending[pending_reply].runs_queue() && !self.pending[pending_reply].rejected {
            if reply == GO {
                return self.unfold(number);
            }
            self.session.end_transaction();
        }
        if self.pending[pending_reply].child
            && self.pending[pending_reply].found.is_some_and(|entry| entry.command.swaps_databases())
        {
            self.session.scope.databases = self.server.coordinator.databases();
        }
        if let Some(watching) = &mut self.watching {
            let (found, arguments) = (self.pending[pending_reply].found, &self.requests[pending_reply].arguments);
            let events = watching.answered(number, found, arguments, &reply);
            watching.publish(&self.server.coordinator, &self.session.caller, &events);
        }
        let pending_reply = &mut self.pending[pending_reply];
        if let Some(entry) = pending_reply.found {
            let claim = self.reply_memory.count(&self.session.read_budget, entry, pending_reply.child, &mut reply);
            pending_reply.claim.join(claim);
        }
        // A plain pipeline can send its replies in parts, so a segment is split if they do not fit into memory together.
        if self.proxied == Some(Shape::Mixed)
            && (self.reply_memory.is_full() || matches!(&reply, Reply::Error(line) if line.starts_with("OOM ")))
            && let Some(open) = self.session.caller.transaction()
        {
            open.fail(Failure::Aborted);
        }
        pending_reply.reply = Some(reply);
    }

    async fn run(&mut self, operations: Vec<Operation>) -> Vec<Outcome> {
        if let Some(tracking) = &mut self.session.tracking {
            Box::pin(tracking.registered()).await;
        }

        let has_room = !self.session.read_budget.is_over() || {
            let may_send = if self.isolation.is_open() || self.proxied.is_some() { 0 } else { self.asked };
            if may_send > 0 {
                self.settle().await;
            }
            self.early_replies.send(&mut self.pending[..may_send], self.session, self.presence).await
        };
        let Session { caller, read_budget, .. } = &*self.session;
        // Writes release their memory when they finish, so the deferred operations are retried after them.
        let is_postponed =
            !has_room && self.may_postpone && operations.iter().any(|operation| !operation.kind.is_read());
        if is_postponed {
            self.may_postpone = false;
            read_budget.close();
        }
        let earlier = self.take_waits();
        let (mut outcomes, Times { begun, ended, waits }) =
            self.server.coordinator.run_timed(operations, caller, read_budget).await;
        if self.early_replies.is_exhausted() && !is_postponed {
            scheduler::fail_deferred(&mut outcomes);
        }
        let waits = waits.and(self.take_waits());
        self.timings.note(begun, earlier);
        self.timings.note(ended, waits);
        if self.server.config.load().latency_tracking {
            self.server.stats.phases.round((ended - begun).as_micros() as u64 + waits.turn_us, waits);
        }
        outcomes
    }

    fn came(&mut self, number: usize, outcomes: &Outcomes, now_ms: u64) {
        let pending_reply = self.order[number];
        if let Some(entry) = self.pending[pending_reply].found {
            self.lookups.came(entry, &self.requests[pending_reply].arguments, outcomes, now_ms);
        }
    }

    async fn wait(&mut self, waiting: Waiting) -> Option<Reply> {
        if let Some(tracking) = &mut self.session.tracking {
            Box::pin(tracking.registered()).await;
        }
        // A scan sees only what the store has committed.
        self.settle().await;
        self.audit(false);
        self.read_clock();
        let reply = tokio::select! {
            biased;
            reply = waiting => Some(reply),
            () = self.session.client.killed() => None,
            () = self.presence.gone() => None,
        };
        self.read_clock();
        self.now_ms();
        self.reply_memory.was_waited_for = true;
        reply
    }

    fn time_of_reads(&mut self, outcomes: &[Outcome]) -> u64 {
        let (started_ms, ended_ms) = (self.now_ms, self.now_ms());
        if started_ms == ended_ms || self.server.coordinator.is_single_node() {
            return ended_ms;
        }
        read_time::of(outcomes, started_ms, ended_ms)
    }

    fn now_ms(&mut self) -> u64 {
        self.now_ms = self.server.coordinator.now_ms_for(&self.session.caller);
        self.now_ms
    }
}
