//! The shared part of a client's state, through which other connections inspect, wake, unblock, push to and kill it.
//!
//! The connection's task always notices [`Client::kill`] and [`Client::send`], even if they are called before it starts
//! waiting.

use super::push_queue::{PushQueue, Pushed};
use super::subscriptions::KINDS;
use super::user::User;
use crate::config::OutputLimit;
use crate::resp::encode::Protocol;
use arc_swap::ArcSwap;
use atomic_waker::AtomicWaker;
use bytes::Bytes;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{
    AtomicBool, AtomicI32, AtomicI64, AtomicU8, AtomicU16, AtomicU32, AtomicU64, AtomicUsize, Ordering,
};
use std::task::Poll;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The value of [`Client::last_command`] before the first command.
pub const NO_COMMAND: u16 = u16::MAX;

/// A signal bit: the client was killed.
const KILLED: u8 = 1;

/// A signal bit: a message was pushed to the client.
const PUSHED: u8 = 2;

/// A signal bit: the node is shutting down.
const STOPPING: u8 = 4;

/// A signal bit: a kill is deferred until the client has its reply.
const SPARED: u8 = 8;

/// A signal bit: a kill was requested, and may have been deferred.
const KILL_REQUESTED: u8 = 16;

/// The value of [`Client::queued`] outside a transaction.
pub const NO_TRANSACTION: i32 = -1;

/// How `CLIENT UNBLOCK` ends a blocking command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unblock {
    /// As if the command had timed out.
    TimedOut,
    /// With an error.
    WithError,
}

/// The state of a client with respect to `CLIENT UNBLOCK`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Waiting {
    /// The client is not blocked, or its wait cannot be interrupted.
    #[default]
    No,
    /// The client is blocked.
    Yes,
    /// The client was unblocked.
    Ended(Unblock),
}

/// The names that a client reports about itself.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The name from `CLIENT SETNAME`, or empty.
    pub name: Bytes,
    /// `CLIENT SETINFO LIB-NAME`.
    pub library_name: Bytes,
    /// `CLIENT SETINFO LIB-VER`.
    pub library_version: Bytes,
}

/// The state of a connection that other connections can access.
#[derive(Debug)]
pub struct Client {
    /// The client id. Ids start at 1.
    pub id: u64,
    /// The remote address, as `host:port`.
    pub address: String,
    /// The local address, as `host:port`.
    pub local_address: String,
    /// The connection's file descriptor.
    pub descriptor: i32,
    /// When the client connected.
    pub since: Instant,
    /// The user that the client is logged in as, or the default user before it logs in.
    pub user: ArcSwap<User>,
    /// The names that the client reports about itself.
    pub facts: Mutex<Facts>,
    pub database: AtomicU8,
    /// The RESP version, 2 or 3.
    pub protocol: AtomicU8,
    /// The number of the client's last command in the command table, or [`NO_COMMAND`].
    pub last_command: AtomicU16,
    /// Milliseconds after `since` at which the client last sent something.
    pub last_heard_ms: AtomicU64,
    /// Bytes received and not yet answered.
    pub unread_bytes: AtomicUsize,
    /// The free capacity of the client's read buffer.
    pub unread_room_bytes: AtomicUsize,
    /// The capacity of the client's reply buffer.
    pub reply_room_bytes: AtomicUsize,
    /// `CLIENT NO-EVICT on`.
    pub no_evict: AtomicBool,
    /// `CLIENT NO-TOUCH on`.
    pub no_touch: AtomicBool,
    /// The pushed messages that are waiting to be written.
    pub push_queue: PushQueue,
    /// How many subscriptions of each kind the client has.
    pub subscriptions: [AtomicU32; KINDS.len()],
    pub uses_cluster_view: AtomicBool,
    pub is_monitor: AtomicBool,
    /// The client that receives this client's invalidation messages: 0 for itself, and -1 while `CLIENT TRACKING` is
    /// off.
    pub redirect: AtomicI64,
    /// Whether a message was lost because the redirect target had disconnected.
    pub is_redirect_broken: AtomicBool,
    /// Whether the client tracks keys in `BCAST` mode.
    pub is_broadcast: AtomicBool,
    /// Whether the client has sent `QUIT`, and so receives no more messages.
    pub has_quit: AtomicBool,
    signals: AtomicU8,
    /// How many commands the client's transaction holds, or [`NO_TRANSACTION`].
    pub queued: AtomicI32,
    /// The approximate memory use of the queued commands.
    pub queued_bytes: AtomicUsize,
    /// Whether the client's current command is waiting for keys, for replicas or for the end of a pause.
    pub blocked: AtomicBool,
    waiting: Mutex<Waiting>,
    unblocked: Notify,
    wake: AtomicWaker,
}

/// See [`Client::spare`].
pub struct Spared(Arc<Client>);

impl Drop for Spared {
    fn drop(&mut self) {
        if self.0.signals.fetch_and(!SPARED, Ordering::AcqRel) & KILL_REQUESTED != 0 {
            self.0.kill();
        }
    }
}

impl Client {
    /// Creates the state of a new connection.
    pub(super) fn new(id: u64, address: String, local_address: String, descriptor: i32) -> Client {
        Client {
            id,
            address,
            local_address,
            descriptor,
            since: Instant::now(),
            user: ArcSwap::new(User::anybody(true)),
            facts: Mutex::new(Facts::default()),
            database: AtomicU8::new(0),
            protocol: AtomicU8::new(2),
            last_command: AtomicU16::new(NO_COMMAND),
            last_heard_ms: AtomicU64::new(0),
            unread_bytes: AtomicUsize::new(0),
            unread_room_bytes: AtomicUsize::new(0),
            reply_room_bytes: AtomicUsize::new(0),
            no_evict: AtomicBool::new(false),
            no_touch: AtomicBool::new(false),
            push_queue: PushQueue::default(),
            subscriptions: Default::default(),
            uses_cluster_view: AtomicBool::new(false),
            is_monitor: AtomicBool::new(false),
            redirect: AtomicI64::new(-1),
            is_redirect_broken: AtomicBool::new(false),
            is_broadcast: AtomicBool::new(false),
            has_quit: AtomicBool::new(false),
            signals: AtomicU8::new(0),
            queued: AtomicI32::new(NO_TRANSACTION),
            queued_bytes: AtomicUsize::new(0),
            blocked: AtomicBool::new(false),
            waiting: Mutex::default(),
            unblocked: Notify::new(),
            wake: AtomicWaker::new(),
        }
    }

    /// Asks the client's task to close the connection.
    pub fn kill(&self) {
        if self.signals.fetch_or(KILL_REQUESTED, Ordering::AcqRel) & SPARED == 0 {
            self.signals.fetch_or(KILLED, Ordering::Release);
            self.wake.wake();
        }
    }

    /// Defers any kill until the guard is dropped, so that a command that disconnects its own client can still reply.
    pub fn spare(self: Arc<Client>) -> Spared {
        self.signals.fetch_or(SPARED, Ordering::AcqRel);
        Spared(self)
    }

    /// Signals a shutdown. The connection's task finishes its current commands and accepts no more.
    pub fn drain(&self) {
        self.signals.fetch_or(STOPPING, Ordering::Release);
        self.wake.wake();
    }

    /// Whether the node is shutting down.
    pub fn is_draining(&self) -> bool {
        self.signals.load(Ordering::Acquire) & STOPPING != 0
    }

    /// Waits until the client is killed. Only the connection's task may call this.
    pub async fn killed(&self) {
        self.until(KILLED).await;
    }

    /// Waits for a kill, a pushed message or a shutdown. Only the connection's task may call this.
    pub async fn called(&self) {
        self.until(KILLED | PUSHED | STOPPING).await;
    }

    /// Waits until one of the signal `bits` is set. Only one task waits at a time, so no lock is needed.
    async fn until(&self, bits: u8) {
        let is_set = || self.signals.load(Ordering::Acquire) & bits != 0;
        poll_fn(|context| {
            if is_set() {
                return Poll::Ready(());
            }
            self.wake.register(context.waker());
            // A bit may have been set just before the waker was registered.
            if is_set() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    pub fn is_killed(&self) -> bool {
        self.signals.load(Ordering::Acquire) & KILLED != 0
    }

    /// Whether a message was pushed since the last call to [`Client::looked`].
    pub fn has_pushed(&self) -> bool {
        self.signals.load(Ordering::Acquire) & PUSHED != 0
    }

    /// Clears [`Client::has_pushed`]. The connection's task calls this before it drains the push queue.
    pub fn looked(&self) {
        self.signals.fetch_and(!PUSHED, Ordering::AcqRel);
    }

    /// Pushes a message to the client. Returns false if the message exceeded `limit`, which kills the client.
    pub fn send(&self, item: Bytes, limit: &OutputLimit) -> bool {
        let pushed = self.push_queue.push(item, limit);
        match pushed {
            Pushed::First | Pushed::Behind => {
                self.signals.fetch_or(PUSHED, Ordering::Release);
                // The task sleeps only when the queue is empty, so only the first item has to wake it.
                if pushed == Pushed::First {
                    self.wake.wake();
                }
            }
            Pushed::Closed => {}
            Pushed::TooMuch => {
                self.kill();
                return false;
            }
        }
        true
    }

    pub fn protocol(&self) -> Protocol {
        if self.protocol.load(Ordering::Relaxed) == 3 { Protocol::Resp3 } else { Protocol::Resp2 }
    }

    /// Whether the client has a subscription of any kind.
    pub fn is_subscribed(&self) -> bool {
        self.subscriptions.iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    /// The total capacity of the client's buffers.
    pub fn buffer_bytes(&self) -> usize {
        let buffers = [&self.unread_bytes, &self.unread_room_bytes, &self.reply_room_bytes];
        buffers.into_iter().map(|bytes| bytes.load(Ordering::Relaxed)).sum()
    }

    /// Marks the client as blocked until the guard is dropped.
    pub fn block(&self) -> Blocked<'_> {
        self.blocked.store(true, Ordering::Relaxed);
        Blocked(&self.blocked)
    }

    /// Marks the client as blocked, and lets `CLIENT UNBLOCK` release it, until the guard is dropped.
    pub fn unblockable(self: Arc<Client>) -> Unblockable {
        *self.waiting.lock() = Waiting::Yes;
        self.blocked.store(true, Ordering::Relaxed);
        Unblockable(self)
    }

    /// Waits until `CLIENT UNBLOCK` is sent for the client.
    pub async fn unblocked(self: &Arc<Client>) -> Unblock {
        self.clone().unblockable().ended().await
    }

    /// Ends the client's blocking command. Returns false if there is none.
    pub fn unblock(&self, how: Unblock) -> bool {
        let mut waiting = self.waiting.lock();
        let waits = *waiting == Waiting::Yes;
        if waits {
            *waiting = Waiting::Ended(how);
            self.unblocked.notify_one();
        }
        waits
    }

    /// Records activity from the client, which resets its idle time.
    pub fn heard(&self, now: Instant) {
        self.last_heard_ms.store(now.duration_since(self.since).as_millis() as u64, Ordering::Relaxed);
    }

    /// Whole seconds since the client connected.
    pub fn age_s(&self) -> u64 {
        self.since.elapsed().as_secs()
    }

    /// Whole seconds since the client last sent something.
    pub fn idle_s(&self) -> u64 {
        (self.since.elapsed().as_millis() as u64).saturating_sub(self.last_heard_ms.load(Ordering::Relaxed)) / 1000
    }

    /// Clears the client's name and flags, for `RESET`.
    pub fn reset(&self) {
        self.facts.lock().name = Bytes::new();
        self.no_evict.store(false, Ordering::Relaxed);
        self.no_touch.store(false, Ordering::Relaxed);
    }
}

/// A guard that marks a client as blocked.
pub struct Blocked<'a>(&'a AtomicBool);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// A client that `CLIENT UNBLOCK` can release.
pub struct Unblockable(Arc<Client>);

impl Unblockable {
    /// Waits until the client is released. Only the connection's task may wait here.
    pub async fn ended(&self) -> Unblock {
        loop {
            if let Waiting::Ended(how) = *self.0.waiting.lock() {
                return how;
            }
            self.0.unblocked.notified().await;
        }
    }
}

impl Drop for Unblockable {
    fn drop(&mut self) {
        *self.0.waiting.lock() = Waiting::No;
        self.0.blocked.store(false, Ordering::Relaxed);
    }
}
