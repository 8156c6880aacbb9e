//! A link: one outgoing connection to one peer, which carries many concurrent requests and reconnects automatically.
//!
//! ```text
//!            dial fails: pause, doubling             connection drops: pending calls fail
//!           +----------------------+                +-----------------------------+
//!           v                      |                v                             |
//!       [ down ] -- dial ------> [ ? ] -- ok --> [ up ] -- call, tell, answer -> [ up ]
//! ```
//!
//! # Contract
//! - [`Link::call`] and [`Link::tell`] never block and never wait. A call's `done` runs exactly once: on the caller's
//!   thread if nothing was sent, and otherwise on the link's task. It must not block there, because other responses
//!   wait behind it.
//! - When the connection breaks, `on_change(peer, false)` runs first, and then every pending call fails.
//! - `on_change` runs only on the link's task, so up and down events alternate.
//!
//! # Out of scope
//! A link never sends a call twice, and is not a failure detector: *up* means only that the TCP connection appears to
//! be open.

use super::frame::{HEAD_BYTES, Kind, PROGRESS_INTERVAL};
use super::handshake::{Hello, Level};
use super::inbound_connections::InboundStats;
use super::outbox::{NotQueued, Outbox, OutgoingFrame, Size};
use super::settings::{PeerSettings, PeerStats};
use crate::domain::causality::NodeId;
use crate::runtime::env::spawn;
use crate::util::codec::body::Body;
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use parking_lot::Mutex;
use round_trip::RoundTrip;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep};

mod connection;
mod fault_injection;
mod round_trip;

/// The upper limit on a call's timeout.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// How often the sweep wakes by itself. A call with a much longer timeout, such as a heartbeat, need not wake it.
const IDLE_SWEEP: Duration = Duration::from_secs(1);

/// A bulk connection is closed once a whole period of this length has passed without a call.
const BULK_IDLE_PERIOD: Duration = Duration::from_secs(5);

/// The throughput that even a slow network and disk achieve (16 MB/s).
const BYTES_PER_MS_MIN: u64 = 16 << 10;

/// A link with fewer unanswered bytes is not congested, however late its responses are.
const CONGESTED_BYTES_MIN: usize = 256 << 10;

/// The additional time that a request gets for reading or writing this many bytes.
pub fn time_to_move(bytes: u64) -> Duration {
    Duration::from_millis(bytes / BYTES_PER_MS_MIN)
}

/// Receives the outcome of one call.
pub type Done = Box<dyn FnOnce(Result<Bytes, CallError>) + Send>;

/// Called when a peer's link comes up (true) and goes down (false).
pub type OnChange = Arc<dyn Fn(NodeId, bool) + Send + Sync>;

/// Why a call has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The link is down, its queue is full, or the body is over the frame limit. Nothing left this node.
    #[error("the call was not sent: the link is down or full; the peer did nothing")]
    NotSent,
    /// The link broke after the call may have been sent.
    #[error("the link broke before the response arrived; the peer may have acted on the call")]
    Lost,
    /// The response did not arrive in time. It is ignored if it arrives later.
    #[error("no response in time; the peer may have acted on the call, or still may")]
    Late,
}

/// Completes a call. A panic in its callback affects neither the link nor other calls.
fn end(done: Done, outcome: Result<Bytes, CallError>) {
    if catch_unwind(AssertUnwindSafe(|| done(outcome))).is_err() {
        tracing::error!("the completion callback of a call panicked; this is a bug, please report it");
    }
}

struct Pending {
    deadline: Instant,
    /// How far each report of progress moves the deadline ahead.
    timeout: Duration,
    /// The outbox batch that contains the call's frame.
    batch: u64,
    bytes: usize,
    done: Done,
}

#[derive(Default)]
struct State {
    /// Present while the link is up.
    outbox: Option<Arc<Outbox>>,
    hello: Option<Hello>,
    /// Ordered, so that a broken link fails its calls in the order they were made.
    pending: BTreeMap<u64, Pending>,
    /// The sum of the sizes of the pending calls.
    pending_bytes: usize,
    sent_bytes: u64,
    /// The sweep is running and need not be woken.
    sweeping: bool,
    /// When the first call was sent since any data last arrived from the peer.
    unheard_since: Option<Instant>,
    /// Whether the first attempt to connect has succeeded or failed.
    has_dialed: bool,
    level: Option<Level>,
    round_trip: RoundTrip,
    stopped: bool,
    bulk: Weak<BulkLink>,
}

impl State {
    fn end_call(&mut self, id: u64) -> Option<Done> {
        let call = self.pending.remove(&id)?;
        self.pending_bytes -= call.bytes;
        Some(call.done)
    }
}

/// A link's second connection, which carries the pages of backups and transfers. It stays open until this is dropped.
///
/// No frame can overtake the bytes in a socket's buffers, so on a shared connection each page would delay the responses
/// to clients' requests. The second connection is opened on demand, and closed when it is idle or the first one breaks.
struct BulkLink(Arc<Link>);

impl Drop for BulkLink {
    fn drop(&mut self) {
        self.0.stop();
    }
}

async fn keep_while_used(bulk: Arc<BulkLink>) {
    loop {
        let sent_bytes = bulk.0.sent_bytes();
        sleep(BULK_IDLE_PERIOD).await;
        if bulk.0.sent_bytes() == sent_bytes {
            return;
        }
    }
}

/// One outgoing connection to one peer. See the module for its contract.
pub struct Link {
    settings: Arc<PeerSettings>,
    address: String,
    peer: NodeId,
    on_change: OnChange,
    /// Whether this is the [second connection](BulkLink) of another link.
    is_bulk: bool,
    runtime: Handle,
    state: Mutex<State>,
    next_id: AtomicU64,
    had_contact: Arc<AtomicBool>,
    dialed: Notify,
    retry: Notify,
    sweep: Notify,
    stop: watch::Sender<bool>,
}

impl Link {
    /// Starts a link to `peer` at `address` (host and port, resolved again for each attempt). It runs on the current
    /// runtime until [`Link::stop`]; dropping the handle does not end it.
    pub fn start(settings: Arc<PeerSettings>, address: String, peer: NodeId, on_change: OnChange) -> Arc<Link> {
        Link::open(settings, address, peer, on_change, false)
    }

    fn open(
        settings: Arc<PeerSettings>,
        address: String,
        peer: NodeId,
        on_change: OnChange,
        is_bulk: bool,
    ) -> Arc<Link> {
        let link = Arc::new(Link {
            had_contact: settings.inbound.contact_flag(peer),
            settings,
            address,
            peer,
            on_change,
            is_bulk,
            runtime: Handle::current(),
            state: Mutex::default(),
            next_id: AtomicU64::new(1),
            dialed: Notify::new(),
            retry: Notify::new(),
            sweep: Notify::new(),
            stop: watch::Sender::new(false),
        });
        spawn(link.clone().run());
        link
    }

    /// Ends the link: pending calls fail, later ones are not sent, and nothing is dialed any more.
    pub fn stop(&self) {
        self.state.lock().stopped = true;
        self.stop.send_replace(true);
        for (done, error) in self.close() {
            end(done, Err(error));
        }
    }

    /// Asks the peer. Never blocks; `done` runs exactly once (see [`Done`] and the module).
    pub fn call(&self, body: impl Into<Body>, timeout: Duration, done: Done) {
        self.call_from(Instant::now(), body, timeout, done);
    }

    /// Like [`Link::call`], for a caller that has just read the clock.
    pub fn call_from(&self, now: Instant, body: impl Into<Body>, timeout: Duration, done: Done) {
        if let Err(done) = self.try_call(now, body.into(), timeout, done) {
            done(Err(CallError::NotSent));
        }
    }

    fn try_call(&self, now: Instant, body: Body, timeout: Duration, done: Done) -> Result<(), Done> {
        let timeout = timeout.min(TIMEOUT_MAX);
        let (id, bytes) = (self.next_id.fetch_add(1, Ordering::Relaxed), body.len());
        let frame = OutgoingFrame::new(Kind::Call, id, body).counted(&self.settings.memory);
        // The lock is held during the push, so that the response cannot arrive before its call is registered.
        let mut state = self.state.lock();
        if is_simulated() {
            fault_injection::send_again(state.outbox.clone(), &frame.body);
        }
        let Some(batch) = self.push(&state, frame) else { return Err(done) };
        state.pending.insert(id, Pending { deadline: now + timeout, timeout, batch, bytes, done });
        state.pending_bytes += bytes;
        state.sent_bytes += bytes as u64;
        if state.unheard_since.is_none() {
            state.unheard_since = Some(now);
        }
        if timeout < 2 * IDLE_SWEEP && !std::mem::replace(&mut state.sweeping, true) {
            self.sweep.notify_one();
        }
        Ok(())
    }

    /// Sends a message without a response or confirmation. It is dropped if the link is down or its queue is full.
    pub fn tell(&self, body: impl Into<Body>) {
        let frame = OutgoingFrame::new(Kind::Tell, 0, body.into());
        self.push(&self.state.lock(), frame);
    }

    fn push(&self, state: &State, frame: OutgoingFrame) -> Option<u64> {
        let outbox = state.outbox.as_ref()?;
        let fits = frame.body.len() < self.settings.limits.frame_bytes_max - HEAD_BYTES;
        let pushed = if fits { outbox.push(frame) } else { Err(NotQueued::Full) };
        if pushed == Err(NotQueued::Full) {
            PeerStats::add(&self.settings.stats.sends_refused, 1);
        }
        pushed.ok()
    }

    /// The async form of [`Link::call`].
    pub async fn ask(&self, body: impl Into<Body>, timeout: Duration) -> Result<Bytes, CallError> {
        let (sender, receiver) = oneshot::channel();
        // The caller may have stopped waiting.
        self.call(body, timeout, Box::new(move |outcome| drop(sender.send(outcome))));
        receiver.await.unwrap_or(Err(CallError::Lost))
    }

    /// Like [`Link::ask`], for a request with a large response. The request must store nothing, because it is not
    /// ordered with the link's other calls. It uses the first connection if no second one can be opened.
    pub async fn ask_bulk(&self, body: impl Into<Body>, timeout: Duration) -> Result<Bytes, CallError> {
        if let Some(bulk) = self.bulk() {
            bulk.0.dialed().await;
            if bulk.0.is_up() {
                return bulk.0.ask(body, timeout).await;
            }
        }
        self.ask(body, timeout).await
    }

    fn bulk(&self) -> Option<Arc<BulkLink>> {
        let mut state = self.state.lock();
        state.outbox.as_ref()?;
        if let Some(bulk) = state.bulk.upgrade() {
            return Some(bulk);
        }
        // The caller may be on a background thread, whose runtime serves no sockets.
        let _runtime = self.runtime.enter();
        let link = Link::open(self.settings.clone(), self.address.clone(), self.peer, Arc::new(|_, _| {}), true);
        let bulk = Arc::new(BulkLink(link));
        state.bulk = Arc::downgrade(&bulk);
        spawn(keep_while_used(bulk.clone()));
        Some(bulk)
    }

    /// When the first call was sent since any data last arrived from the peer.
    pub fn unheard_since(&self) -> Option<Instant> {
        self.state.lock().unheard_since
    }

    /// Whether the connection appears to be open.
    pub fn is_up(&self) -> bool {
        self.state.lock().outbox.is_some()
    }

    /// Whether data may have passed between the two nodes since the last call, on any connection. A silent peer may still
    /// be receiving, so a link counts for as long as it is up.
    pub fn take_contact(&self) -> bool {
        let state = self.state.lock();
        self.had_contact.swap(false, Ordering::Relaxed) || state.outbox.is_some()
    }

    /// Waits until the first attempt to connect has ended. Until then, the link is down even if the peer is running.
    pub async fn dialed(&self) {
        let dialed = self.dialed.notified();
        if !self.state.lock().has_dialed {
            dialed.await;
        }
    }

    pub fn peer(&self) -> NodeId {
        self.peer
    }

    /// The address it dials.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The peer's hello, while the link is up.
    pub fn hello(&self) -> Option<Hello> {
        self.state.lock().hello.clone()
    }

    /// The peer's protocol level when the link was last up; `None` if it has never been up.
    pub fn level(&self) -> Option<Level> {
        self.state.lock().level
    }

    /// Whether the peer is known to understand the messages of a protocol level.
    pub fn supports(&self, level: Level) -> bool {
        self.level() >= Some(level)
    }

    /// The network's round-trip time to the peer.
    pub fn round_trip(&self) -> Duration {
        self.state.lock().round_trip.estimate()
    }

    /// The shortest round trip ever measured. Unlike [`Link::round_trip`], it does not grow under lasting load.
    pub fn least_round_trip(&self) -> Option<Duration> {
        self.state.lock().round_trip.least
    }

    /// Whether the network's own delay to the peer is below a millisecond.
    pub fn is_local(&self) -> bool {
        self.state.lock().round_trip.is_local()
    }

    /// Records the duration of a call that the peer answers without doing any work. A backlog is not distance, and must
    /// not stretch the timers of requests to other nodes.
    pub fn record_round_trip(&self, sample: Duration) {
        if !self.is_congested() {
            self.state.lock().round_trip.record(sample);
        }
    }

    /// Bytes not yet given to the kernel.
    pub fn queued_bytes(&self) -> usize {
        self.state.lock().outbox.as_ref().map_or(0, |outbox| outbox.load())
    }

    /// The total size of the calls so far.
    pub fn sent_bytes(&self) -> u64 {
        self.state.lock().sent_bytes
    }

    /// Whether more than `Limits::queue_bytes` are unanswered or unsent.
    pub fn is_full(&self) -> bool {
        let pending_bytes = self.state.lock().pending_bytes;
        pending_bytes.max(self.queued_bytes()) > self.settings.limits.queue_bytes
    }

    /// Whether the link has a backlog that drains more slowly than [`time_to_move`] assumes.
    pub fn is_congested(&self) -> bool {
        let state = self.state.lock();
        let queued_bytes = state.outbox.as_ref().map_or(0, |outbox| outbox.load());
        let bytes = state.pending_bytes.max(queued_bytes);
        if bytes < CONGESTED_BYTES_MIN {
            return false;
        }
        let allowed = 2 * (PROGRESS_INTERVAL + state.round_trip.estimate()) + time_to_move(bytes as u64);
        let now = Instant::now();
        // Bytes that belong to no pending call are those of calls that have timed out before they were even sent.
        queued_bytes > state.pending_bytes + CONGESTED_BYTES_MIN
            || state.pending.values().any(|call| call.deadline + allowed < now + call.timeout)
    }

    /// Whether [`Link::writable`] would not wait.
    pub fn is_writable(&self, what: Size) -> bool {
        self.state.lock().outbox.as_ref().is_none_or(|outbox| outbox.has_room(what))
    }

    /// Whether something is about to be written to the peer anyway ([`Outbox::is_gathering`]).
    pub fn is_gathering(&self) -> bool {
        self.state.lock().outbox.as_ref().is_some_and(|outbox| outbox.is_gathering())
    }

    /// The connection that the peer has to this node, if it has one.
    pub fn incoming(&self) -> Option<InboundStats> {
        self.settings.inbound.latest(self.peer)
    }

    /// Back-pressure: waits while more than `Limits::queue_bytes` are unsent. Returns at once when the link is down.
    pub async fn writable(&self, what: Size) {
        let outbox = self.state.lock().outbox.clone();
        if let Some(outbox) = outbox {
            outbox.room(what).await;
        }
    }

    /// Skips the rest of the backoff. Call this when the peer has just connected to this node.
    pub fn retry_now(&self) {
        if !self.is_up() {
            self.retry.notify_one();
        }
    }

    /// Closes the connection to new calls, and returns each pending call with its error.
    fn close(&self) -> Vec<(Done, CallError)> {
        let mut state = self.state.lock();
        (state.hello, state.pending_bytes) = (None, 0);
        self.had_contact.fetch_or(state.outbox.is_some(), Ordering::Relaxed);
        let unsent = state.outbox.take().map(|outbox| outbox.close());
        let known =
            |batch| if unsent.is_some_and(|unsent| batch >= unsent) { CallError::NotSent } else { CallError::Lost };
        let (pending, bulk) = (std::mem::take(&mut state.pending), std::mem::take(&mut state.bulk));
        drop(state);
        if let Some(bulk) = bulk.upgrade() {
            bulk.0.stop();
        }
        pending.into_values().map(|call| (call.done, known(call.batch))).collect()
    }
}
