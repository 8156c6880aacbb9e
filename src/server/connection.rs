//! The loop of one client connection: read, run all complete requests as one batch, and write the replies together.
//!
//! # Contract
//! - Replies are sent in request order. Nothing is read while a batch is running or replies are unwritten.
//! - A batch waits for a [permit](crate::command::run::concurrency_limit), and returns it before its replies are written
//!   or its client blocks.
//! - While a client is blocked on keys, a limited amount is read ahead, so that its disconnection is noticed at once.
//! - A malformed request gets an error after the replies to the requests before it, and closes the connection. A web
//!   browser's request (`POST`, `Host:`) closes it without a reply.
//! - A client that disconnects while a command is waiting is detected within seconds.
//! - While a large request is arriving, the connection waits for [memory](crate::runtime::memory_budget) before it
//!   reads more. If the wait times out, the request is discarded and gets an error once it has fully arrived.

use super::backlog;
use super::batch_limit::{BATCH_BYTES_MAX, BatchLimit};
use super::dismissal::Dismissal;
use super::ended::Ended;
use super::export;
use super::progress::Progress;
use super::reply_writer::ReplyWriter;
use crate::command::observe::phases::Phase;
use crate::command::run::batch::{self, ClientReply, Presence};
use crate::command::table::{self, Entry, Found};
use crate::command::{Server, failure};
use crate::config::Config;
use crate::coordinator::deliveries::Delivery;
use crate::dynamo::message::operation::Failure;
use crate::resp::reply::Reply;
use crate::resp::request::{Limits, Request, RequestParser};
use crate::runtime::background;
use crate::runtime::env::net::{self, TcpStream, is_gone};
use crate::runtime::env::{Instant, yield_to_io};
use crate::runtime::memory_budget::{BUDGETED_BYTES_MIN, Holder, NoSpace, Share};
use crate::runtime::tls::stream::Stream;
use crate::session::Session;
use crate::session::client::Client;
use crate::session::transaction::Transaction;
use bytes::{BufMut, BytesMut};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::{Mutex, watch};

/// How often a connection checks for a disconnect while its command is waiting.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A connection whose command is waiting is closed if, for this many consecutive checks, it holds memory that other
/// clients are waiting for.
const BLOCKING_CHECKS_MAX: u32 = 5;

/// The memory overhead of each argument. The same amount is reserved again for the operation and reply that it may
/// cause.
const ARGUMENT_BYTES: usize = 128;

/// The number of arguments in a request for which no overhead is charged.
const UNCOUNTED_ARGUMENTS: usize = 4096;

/// A large request is read in steps of this size, between which other clients are served.
const READ_BYTES_MAX: usize = 1 << 20;

/// How long a waiting command may continue once the node is stopping.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// The event that woke a connection.
enum Event {
    /// Requests were read.
    Requests,
    /// A message was pushed to the client.
    Pushed,
}

/// Registers a new client as the default user. Returns `None` if `maxclients` are connected.
pub fn admit(server: &Server, stream: &TcpStream, from: String, local: String) -> Option<Session> {
    let limit = (server.config.load().maxclients as usize).saturating_sub(server.sentinel_clients.count());
    let Some(client) = server.clients.enter(limit, from, local, net::descriptor(stream)) else {
        server.stats.connections_refused.add(1);
        return None;
    };
    server.stats.connections.add(1);
    let (mut session, default) = (Session::new(client, true), server.users.default());
    let is_open = default.rules().needs_no_password();
    session.become_user(default, is_open);
    session.read_budget = server.coordinator.read_budget();
    Some(session)
}

/// Serves a client until it leaves or is disconnected.
pub async fn serve(stream: Stream, session: Session, server: Arc<Server>, stop: watch::Receiver<bool>) {
    background::movable(serve_until_closed(stream, session, server, stop)).await;
}

async fn serve_until_closed(stream: Stream, session: Session, server: Arc<Server>, stop: watch::Receiver<bool>) {
    let (id, address) = (session.client.id, session.client.address.clone());
    let mut connection = Connection {
        writer: ReplyWriter::new(stream, session.client.share(), server.clone()),
        session,
        parser: RequestParser::new(limits(&server.config.load())),
        input: BytesMut::new(),
        requests: Vec::new(),
        request_bytes: 0,
        has_skipped_request: false,
        has_read_ahead: false,
        awaits_since: None,
        incoming: None,
        progress: Progress::new(server.coordinator.memory.clone()),
        batch_limit: BatchLimit::default(),
        dismissal: Dismissal::new(&server),
        server,
        stop,
    };
    let Err(ended) = connection.run().await;
    match ended {
        Ended::Browser | Ended::Overdue | Ended::InTheWay | Ended::Unreadable => {
            tracing::warn!("connection {id} from {address} closed: {ended}")
        }
        _ => tracing::debug!("connection {id} from {address} closed: {ended}"),
    }
    let Connection { session, mut writer, .. } = connection;
    // Remove the client from the client table before it sees the connection close.
    drop(session);
    if writer.stream.is_tls() {
        writer.close().await;
    }
}

fn limits(config: &Config) -> Limits {
    let bytes = |setting: u64| usize::try_from(setting).unwrap_or(usize::MAX);
    Limits {
        bulk_bytes: bytes(config.proto_max_bulk_len),
        request_bytes: bytes(config.client_query_buffer_limit),
        ..Limits::default()
    }
}

/// Whether a request works on keys or channels, unlike `PING`, `INFO` and the commands of operators.
fn uses_peers(request: &Request) -> bool {
    let Found::Command(Entry { command, .. }) = table::find(&request.arguments) else { return false };
    command.uses_data() || command.publishes()
}

/// Fails if the client was killed, or the node is closing its connections.
fn check_open(client: &Client) -> Result<(), Ended> {
    if client.is_killed() {
        return Err(Ended::Asked);
    }
    if client.is_draining() { Err(Ended::Stopping) } else { Ok(()) }
}

struct Connection {
    /// Dropped before the stream, so that the client has left the client table by the time its socket closes.
    session: Session,
    writer: ReplyWriter,
    parser: RequestParser,
    input: BytesMut,
    requests: Vec<Request>,
    /// The number of input bytes that `requests` were parsed from.
    request_bytes: usize,
    /// Whether the request after `requests` was skipped for lack of memory.
    has_skipped_request: bool,
    /// Whether the input has grown since requests were last gathered.
    has_read_ahead: bool,
    /// When the connection began to wait for the rest of an incomplete request.
    awaits_since: Option<Instant>,
    /// The share of the memory budget for large requests. It is held from before they arrive until they finish.
    incoming: Option<Share>,
    /// Tracks how fast the client sends large requests.
    progress: Progress,
    batch_limit: BatchLimit,
    dismissal: Dismissal,
    server: Arc<Server>,
    stop: watch::Receiver<bool>,
}

impl Connection {
    async fn run(&mut self) -> Result<std::convert::Infallible, Ended> {
        // A shutdown that begins after this check is signalled through `Client::drain`.
        if *self.stop.borrow() {
            return Err(Ended::Stopping);
        }
        loop {
            match self.read().await? {
                Event::Requests => while self.step().await? {},
                Event::Pushed => self.writer.hand_over_all().await?,
            }
        }
    }

    /// Runs one batch from the input buffer. Returns false if more input is needed.
    async fn step(&mut self) -> Result<bool, Ended> {
        let unparsed = self.input.len();
        let gathered = self.gather();
        self.request_bytes = unparsed - self.input.len();
        let more = matches!(gathered, Ok(true));
        if !self.requests.is_empty() {
            self.run_batch().await?;
        }
        if std::mem::take(&mut self.has_skipped_request) {
            self.refuse().await?;
        }
        if self.session.closing {
            if let Some(slots) = self.session.export.slots.take() {
                Box::pin(export::run(&self.server, &self.session, &mut self.writer, slots)).await;
            }
            return Err(Ended::Asked);
        }
        if let Err(ended) = gathered {
            if let Ended::Broken(fault) = &ended {
                let reply = Reply::error(format!("ERR {fault}"));
                self.server.stats.error("ERR");
                let answer = ClientReply { reply, protocol: self.session.protocol, after: 0 };
                self.writer.write(vec![answer], true).await?;
            }
            return Err(ended);
        }
        if self.session.client.is_draining() {
            return Err(Ended::Stopping);
        }
        Ok(std::mem::take(&mut self.has_read_ahead) || more)
    }

    /// Parses up to one batch of complete requests. Returns true if the input may hold more.
    fn gather(&mut self) -> Result<bool, Ended> {
        self.requests.clear();
        let is_logged_in = self.session.is_logged_in();
        self.parser.set_authenticated(is_logged_in);
        // Before login, parse one request at a time, because an `AUTH` changes the limits for the next one.
        let most = if is_logged_in { self.batch_limit.requests() } else { 1 };
        let mut bytes = 0;
        while self.requests.len() < most && bytes < BATCH_BYTES_MAX {
            if self.input.is_empty() && !self.requests.is_empty() {
                return Ok(false);
            }
            let Some(request) = self.parser.next(&mut self.input).map_err(Ended::Broken)? else { return Ok(false) };
            let Some(name) = request.arguments.first() else {
                self.has_skipped_request = true;
                return Ok(true);
            };
            if name.eq_ignore_ascii_case(b"POST") || name.eq_ignore_ascii_case(b"Host:") {
                return Err(Ended::Browser);
            }
            bytes += request.arguments.iter().map(|word| word.len()).sum::<usize>();
            self.requests.push(request);
        }
        Ok(true)
    }

    async fn run_batch(&mut self) -> Result<(), Ended> {
        self.session.client.unread_bytes.store(self.request_bytes + self.input.len(), Relaxed);
        self.session.client.unread_room_bytes.store(self.input.capacity() - self.input.len(), Relaxed);
        if let Some(since) = self.awaits_since.take()
            && self.server.config.load().latency_tracking
        {
            self.server.stats.phases.add(Phase::Receive, since.elapsed().as_micros() as u64);
        }
        if self.dismissal.refuses(&self.session, &self.requests) {
            return Err(Ended::CutOff);
        }
        if backlog::exists(&self.server) {
            tokio::select! {
                biased;
                () = backlog::cleared(&self.server, &self.session, &self.requests) => {}
                () = self.dismissal.quorum_lost(self.session.scope) => return Err(Ended::CutOff),
            }
        }
        let eviction = &self.server.coordinator.eviction;
        if eviction.is_behind() && self.requests.iter().any(|request| batch::may_write(&self.session, request)) {
            let bytes = self
                .requests
                .iter()
                .flat_map(|request| &request.arguments)
                .map(|argument| argument.len() + ARGUMENT_BYTES / 4);
            Box::pin(eviction.delay(bytes.sum())).await;
        }
        let (mut was_blocked, is_pipeline) = (false, self.requests.len() > 1);
        loop {
            // A backup's batches are long and throttled, and use no serving thread. Clients must not queue behind them.
            let is_limited = !background::has_low_priority();
            let mut permit =
                if is_limited { self.server.concurrency_limit.try_admit(self.requests.len()) } else { None };
            // A single node has no peers to starve, and no calls that could time out.
            if permit.is_none()
                && is_limited
                && !self.server.coordinator.is_single_node()
                && self.requests.iter().any(uses_peers)
            {
                tokio::select! {
                    biased;
                    () = self.session.client.killed() => return Err(Ended::Asked),
                    admitted = self.server.concurrency_limit.admit(self.requests.len()) => permit = Some(admitted),
                    () = self.dismissal.quorum_lost(self.session.scope) => return Err(Ended::CutOff),
                }
            }
            let holder = self.session.read_budget.holder.clone();
            let presence = Watched::new(&mut self.writer, &self.stop, Some(holder));
            let (count, scope) = (self.requests.len(), self.session.scope);
            let mut has_waited = false;
            let ran = {
                let mut running = pin!(batch::run(&self.server, &mut self.session, &mut self.requests, &presence));
                // A batch cannot be cancelled, so it runs to its end after the client has been disconnected.
                let mut dismissing = pin!(async {
                    has_waited = true;
                    self.dismissal.quorum_lost(scope).await;
                    presence.hang_up().await;
                    std::future::pending().await
                });
                poll_fn(|context| match running.as_mut().poll(context) {
                    Poll::Pending => dismissing.as_mut().poll(context),
                    ran => ran,
                })
                .await
            };
            drop(permit);
            if let Some(ended) = presence.ended() {
                return Err(ended);
            }
            if let Some(failed) = self.dismissal.first_failure(&ran.answers)
                && Box::pin(self.dismissal.confirm(self.session.scope)).await
            {
                self.writer.part(&ran.answers[..failed]).await;
                return Err(Ended::CutOff);
            }
            if !ran.is_here {
                self.writer.part(&ran.answers).await;
                return Err(Ended::Closed);
            }
            // The client may have disconnected while its blocking command ran. If so, the popped elements are put back.
            if was_blocked && ran.delivery.is_some() {
                tokio::select! {
                    biased;
                    pushed = self.read_ahead() => pushed?,
                    () = std::future::ready(()) => {}
                }
            }
            self.writer.is_in_step = has_waited;
            let bytes = self.writer.write(ran.answers, self.session.closing).await?;
            ran.delivery.into_iter().for_each(Delivery::settle);
            drop(ran.claim);
            self.batch_limit.replied(count - self.requests.len(), bytes);
            self.release_memory();
            if self.dismissal.is_wait_futile(&self.session) {
                return Err(Ended::CutOff);
            }
            was_blocked = ran.is_blocked;
            if ran.is_blocked {
                self.wait_for_keys(is_pipeline).await?;
                continue;
            }
            // Requests remain only if they were delayed by a pause or by large values earlier in the batch.
            let Some(held) = self.requests.first() else { return Ok(()) };
            // The operator requested the pause, so the client is not disconnected for holding memory while it waits.
            let presence = Watched::new(&mut self.writer, &self.stop, None);
            if !batch::released(&self.server, &self.session, held, &presence).await {
                return Err(Ended::Closed);
            }
        }
    }

    /// Waits until the client's blocking command should run again.
    async fn wait_for_keys(&mut self, is_pipeline: bool) -> Result<(), Ended> {
        let Some(mut waiter) = self.session.waiter.take() else { return Ok(()) };
        loop {
            tokio::select! {
                biased;
                pushed = self.read_ahead() => pushed?,
                () = waiter.woken() => break,
            }
            self.writer.hand_over_all().await?;
        }
        // Workers exit on errors, but reconnect if their connection closes. A pipeline gets the error, because a library
        // would repeat all of it on its new connection.
        if waiter.timeout_error().is_some() && !is_pipeline && self.input.is_empty() {
            return Err(Ended::CutOff);
        }
        self.session.waiter = Some(waiter);
        Ok(())
    }

    /// Reads ahead until a message is pushed to the client or the connection has to end. Cancelling it loses nothing.
    async fn read_ahead(&mut self) -> Result<(), Ended> {
        let client = &self.session.client;
        loop {
            let is_full = self.input.len() >= BATCH_BYTES_MAX;
            tokio::select! {
                biased;
                read = self.writer.stream.read_buf(&mut self.input), if !is_full => match read? {
                    0 => return Err(Ended::Closed),
                    read => {
                        self.has_read_ahead = true;
                        self.server.stats.bytes_in.add(read as u64);
                    }
                },
                () = client.called() => return check_open(client),
                () = self.progress.stalled(), if self.incoming.is_some() => return Err(Ended::InTheWay),
                () = self.dismissal.quorum_lost(self.session.scope) => return Err(Ended::CutOff),
                () = tokio::time::sleep(POLL_INTERVAL), if is_full => {
                    if is_gone(self.writer.stream.tcp()).await {
                        return Err(Ended::Closed);
                    }
                }
            }
        }
    }

    /// Releases the memory of the requests whose replies have been written.
    fn release_memory(&mut self) {
        if self.requests.is_empty() && self.session.transaction.is_none() {
            self.incoming = None;
        }
        // Dropping the read budget would not release its reservation, because writes recorded for `WAIT` keep it alive.
        self.session.read_budget.renew();
        if self.incoming.is_none() && self.session.read_budget.holder.is_used() {
            // Data that is still being sent to other nodes stays charged to the old budget.
            self.session.read_budget = self.server.coordinator.read_budget();
        }
    }

    /// Reserves memory for a large request that is arriving. If the wait times out, the request is skipped.
    async fn reserve_memory(&mut self) -> Result<(), Ended> {
        let arguments = self.parser.complete_words();
        let overhead = arguments.saturating_sub(UNCOUNTED_ARGUMENTS) * ARGUMENT_BYTES;
        // The total is doubled below, but queued commands are already in memory and should count only once.
        let queued = self.session.transaction.as_ref().map_or(0, Transaction::bytes) / 2;
        let queued = if queued >= BATCH_BYTES_MAX { queued } else { 0 };
        let coming = (self.input.len() + self.parser.wanted() + overhead + queued) as u64;
        let has = self.incoming.as_ref().map_or(0, Share::bytes);
        if (self.parser.wanted() > 0 || arguments > 0) && coming >= BUDGETED_BYTES_MIN as u64 && coming > has {
            let holder = self.session.read_budget.holder.clone();
            let reserved = tokio::select! {
                biased;
                () = std::future::ready(()), if 2 * coming > holder.request_bytes_max() => Err(NoSpace),
                // Reserve for both the request and the data that is built from it.
                reserved = holder.reserve(2 * (coming - has)) => reserved,
                () = self.session.client.killed() => return Err(Ended::Asked),
            };
            match (reserved, &mut self.incoming) {
                (Err(NoSpace), _) => self.parser.skip_unfinished(),
                (Ok(()), Some(share)) => share.join(holder.take(coming - has)),
                (Ok(()), none) => {
                    *none = Some(holder.take(coming));
                    self.progress.begin();
                }
            }
        }
        Ok(())
    }

    /// Replies with an `OOM` error to a request that was skipped.
    async fn refuse(&mut self) -> Result<(), Ended> {
        self.release_memory();
        self.session.transaction.iter_mut().for_each(Transaction::mark_aborted);
        if !self.session.take_reply() {
            return Ok(());
        }
        self.server.stats.error("OOM");
        let reply = failure::reply(Failure::NoMemory);
        let answer = ClientReply { reply, protocol: self.session.protocol, after: 0 };
        self.writer.write(vec![answer], false).await.map(drop)
    }

    /// Waits until it has read more input or a message has been pushed to the client.
    async fn read(&mut self) -> Result<Event, Ended> {
        let timeout_s = {
            let config = self.server.config.load();
            self.parser.set_limits(limits(&config));
            config.timeout
        };
        if !self.input.is_empty() {
            self.awaits_since.get_or_insert_with(Instant::now);
            self.reserve_memory().await?;
        }
        self.parser.make_room(&mut self.input);
        // Subscribers and monitors are exempt from the idle timeout.
        let may_time_out = timeout_s > 0 && !self.session.is_listening();
        let client = &self.session.client;
        check_open(client)?;
        let mut input = (&mut self.input).limit(READ_BYTES_MAX);
        let (is_large, scope) = (self.incoming.is_some(), self.session.scope);
        let mut limits = (is_large || may_time_out || self.dismissal.is_watching()).then(|| {
            Box::pin(async {
                let idle = async { tokio::time::sleep(Duration::from_secs(timeout_s)).await };
                tokio::select! {
                    biased;
                    () = self.progress.stalled(), if is_large => Ended::InTheWay,
                    () = self.dismissal.quorum_lost(scope) => Ended::CutOff,
                    () = idle, if may_time_out => Ended::Idle,
                }
            })
        });
        // Reads take priority, so that a flood of pushed messages cannot keep a client from leaving. Those messages are
        // also written after each batch.
        let read = poll_fn(|context| match pin!(self.writer.stream.read_buf(&mut input)).poll(context) {
            Poll::Ready(read) => Poll::Ready(read.map(Some).map_err(Ended::from)),
            Poll::Pending if pin!(client.called()).poll(context).is_ready() => Poll::Ready(Ok(None)),
            Poll::Pending => limits.as_mut().map_or(Poll::Pending, |limits| limits.as_mut().poll(context).map(Err)),
        });
        let Some(read) = read.await? else { return check_open(client).map(|()| Event::Pushed) };
        if read == 0 {
            return Err(Ended::Closed);
        }
        if read == READ_BYTES_MAX {
            yield_to_io().await;
        }
        // Do not run requests that were sent after the client was killed.
        if self.session.client.is_killed() {
            return Err(Ended::Asked);
        }
        if self.incoming.is_some() {
            self.progress.moved(read);
        }
        self.server.stats.reads.add(1);
        self.server.stats.bytes_in.add(read as u64);
        Ok(Event::Requests)
    }
}

/// Serves a running batch: it detects a disconnect (without reading) or a shutdown, and writes early replies.
struct Watched<'a> {
    /// The write half, and the reason for closing the connection, if any.
    writer: Mutex<(&'a mut ReplyWriter, Option<Ended>)>,
    /// Cloned only when a command waits, because all connections contend for the channel's receiver count.
    stop: &'a watch::Receiver<bool>,
    /// The memory that the batch holds. A command such as WAIT may never end, and must not keep other clients waiting
    /// for that memory.
    holder: Option<Arc<Holder>>,
}

impl<'a> Watched<'a> {
    fn new(writer: &'a mut ReplyWriter, stop: &'a watch::Receiver<bool>, holder: Option<Arc<Holder>>) -> Watched<'a> {
        Watched { writer: Mutex::new((writer, None)), stop, holder }
    }

    /// Closes the connection while its batch is still running.
    async fn hang_up(&self) {
        let (writer, ended) = &mut *self.writer.lock().await;
        *ended = Some(Ended::CutOff);
        writer.close().await;
    }

    /// The reason to close the connection, if there is one.
    fn ended(self) -> Option<Ended> {
        self.writer.into_inner().1
    }
}

impl Presence for Watched<'_> {
    async fn gone(&self) {
        let (mut stop, mut blocking_checks) = (self.stop.clone(), 0);
        loop {
            let stops = tokio::select! {
                biased;
                () = tokio::time::sleep(POLL_INTERVAL) => false,
                _ = stop.wait_for(|stopping| *stopping) => true,
            };
            if stops {
                tokio::time::sleep(SHUTDOWN_GRACE).await;
                return;
            }
            let (writer, ended) = &mut *self.writer.lock().await;
            if ended.is_some() || is_gone(writer.stream.tcp()).await {
                return;
            }
            let is_blocking = self.holder.as_deref().is_some_and(Holder::blocks_others);
            blocking_checks = if is_blocking { blocking_checks + 1 } else { 0 };
            if blocking_checks == BLOCKING_CHECKS_MAX {
                *ended = Some(Ended::InTheWay);
                return;
            }
        }
    }

    async fn hand_over(&self, answers: Vec<ClientReply>) -> bool {
        let (writer, ended) = &mut *self.writer.lock().await;
        if ended.is_none() {
            *ended = writer.write(answers, true).await.err();
        }
        ended.is_none()
    }
}
