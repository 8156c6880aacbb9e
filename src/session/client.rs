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

/// No command yet, as [`Client::last_command`] says it.
pub const NO_COMMAND: u16 = u16::MAX;

/// Bits of [`Client::called`]: somebody killed it.
const KILLED: u8 = 1;

/// Bits of [`Client::called`]: something was left for it.
const PUSHED: u8 = 2;

/// Bits of [`Client::called`]: the node stops.
const STOPPING: u8 = 4;

/// Bits of [`Client::called`]: it hears an answer before it is killed.
const SPARED: u8 = 8;

/// Bits of [`Client::called`]: somebody wanted to kill it.
const DOOMED: u8 = 16;

/// No transaction is open, as [`Client::queued`] says it.
pub const NO_TRANSACTION: i32 = -1;

/// How `CLIENT UNBLOCK` ends what a client waits in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unblock {
    /// As if its time were over.
    TimedOut,
    /// With an error.
    WithError,
}

/// Whether a client waits in a command, and what became of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Waiting {
    /// It does not wait, or nobody may end it.
    #[default]
    No,
    /// It waits.
    Yes,
    /// It was told to go on.
    Ended(Unblock),
}

/// What a client says of itself.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// `CLIENT SETNAME`; empty: none.
    pub name: Bytes,
    /// `CLIENT SETINFO LIB-NAME`.
    pub library_name: Bytes,
    /// `CLIENT SETINFO LIB-VER`.
    pub library_version: Bytes,
}

/// What other connections see of a connection.
#[derive(Debug)]
pub struct Client {
    /// Its number, from 1.
    pub id: u64,
    /// Its address, host:port.
    pub address: String,
    /// The address it came in at, host:port.
    pub local_address: String,
    /// Its file descriptor.
    pub descriptor: i32,
    /// When it came.
    pub since: Instant,
    /// Who it is logged in as, or would be if no password were asked for.
    pub user: ArcSwap<User>,
    /// What it says of itself.
    pub facts: Mutex<Facts>,
    /// Its database.
    pub database: AtomicU8,
    /// 2 or 3.
    pub protocol: AtomicU8,
    /// The number of its last command in the command table, or [`NO_COMMAND`].
    pub last_command: AtomicU16,
    /// Milliseconds after `since` at which it last sent something.
    pub last_heard_ms: AtomicU64,
    /// Bytes received and not yet answered.
    pub unread_bytes: AtomicUsize,
    /// Bytes its read buffer can still take.
    pub unread_room_bytes: AtomicUsize,
    /// Bytes its reply buffer holds memory for.
    pub reply_room_bytes: AtomicUsize,
    /// `CLIENT NO-EVICT on`.
    pub no_evict: AtomicBool,
    /// `CLIENT NO-TOUCH on`.
    pub no_touch: AtomicBool,
    /// What was pushed to it.
    pub push_queue: PushQueue,
    /// How many subscriptions of each kind it has.
    pub subscriptions: [AtomicU32; KINDS.len()],
    /// Whether it watches all commands (MONITOR).
    pub is_monitor: AtomicBool,
    /// The client that receives its invalidation messages: 0 for itself, and -1 while `CLIENT TRACKING` is off.
    pub redirect: AtomicI64,
    /// Whether a message was lost because that client had gone.
    pub is_redirect_broken: AtomicBool,
    /// Whether it tracks keys in `BCAST` mode.
    pub is_broadcast: AtomicBool,
    /// Whether it has sent `QUIT`, and so receives no more messages.
    pub has_quit: AtomicBool,
    called: AtomicU8,
    /// How many commands its transaction holds, or [`NO_TRANSACTION`].
    pub queued: AtomicI32,
    /// About how much memory they take, in bytes.
    pub queued_bytes: AtomicUsize,
    /// Whether a command of it waits for keys, for replicas or for the end of a pause.
    pub blocked: AtomicBool,
    waiting: Mutex<Waiting>,
    unblocked: Notify,
    wake: AtomicWaker,
}

/// See [`Client::spare`].
pub struct Spared(Arc<Client>);

impl Drop for Spared {
    fn drop(&mut self) {
        if self.0.called.fetch_and(!SPARED, Ordering::AcqRel) & DOOMED != 0 {
            self.0.kill();
        }
    }
}

impl Client {
    /// A client that has just come in.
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
            is_monitor: AtomicBool::new(false),
            redirect: AtomicI64::new(-1),
            is_redirect_broken: AtomicBool::new(false),
            is_broadcast: AtomicBool::new(false),
            has_quit: AtomicBool::new(false),
            called: AtomicU8::new(0),
            queued: AtomicI32::new(NO_TRANSACTION),
            queued_bytes: AtomicUsize::new(0),
            blocked: AtomicBool::new(false),
            waiting: Mutex::default(),
            unblocked: Notify::new(),
            wake: AtomicWaker::new(),
        }
    }

    /// Asks its task to close the connection.
    pub fn kill(&self) {
        if self.called.fetch_or(DOOMED, Ordering::AcqRel) & SPARED == 0 {
            self.called.fetch_or(KILLED, Ordering::Release);
            self.wake.wake();
        }
    }

    /// Whoever kills it from now on does so once the guard is gone: for what a client may do to itself, and is to hear of.
    pub fn spare(self: Arc<Client>) -> Spared {
        self.called.fetch_or(SPARED, Ordering::AcqRel);
        Spared(self)
    }

    /// Tells its task that the node stops: what is in hand is finished, nothing more is taken.
    pub fn drain(&self) {
        self.called.fetch_or(STOPPING, Ordering::Release);
        self.wake.wake();
    }

    /// Whether the node stops.
    pub fn is_draining(&self) -> bool {
        self.called.load(Ordering::Acquire) & STOPPING != 0
    }

    /// Ends when somebody killed it. Only the connection's task may wait here.
    pub async fn killed(&self) {
        self.until(KILLED).await;
    }

    /// Ends when somebody killed it or left something, or the node stops. Only the connection's task may wait here.
    pub async fn called(&self) {
        self.until(KILLED | PUSHED | STOPPING).await;
    }

    /// Ends when one of these bits is set. One task waits at a time, so that waiting takes no lock.
    async fn until(&self, bits: u8) {
        let is_set = || self.called.load(Ordering::Acquire) & bits != 0;
        poll_fn(|context| {
            if is_set() {
                return Poll::Ready(());
            }
            self.wake.register(context.waker());
            // It may have been set just before.
            if is_set() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Whether somebody killed it.
    pub fn is_killed(&self) -> bool {
        self.called.load(Ordering::Acquire) & KILLED != 0
    }

    /// Whether something was left for it since [`Client::looked`].
    pub fn has_pushed(&self) -> bool {
        self.called.load(Ordering::Acquire) & PUSHED != 0
    }

    /// The connection's task is about to take what was left.
    pub fn looked(&self) {
        self.called.fetch_and(!PUSHED, Ordering::AcqRel);
    }

    /// Leaves something for it. False: that was too much, and it is being disconnected now.
    pub fn send(&self, item: Bytes, limit: &OutputLimit) -> bool {
        let left = self.push_queue.push(item, limit);
        match left {
            Pushed::First | Pushed::Behind => {
                self.called.fetch_or(PUSHED, Ordering::Release);
                // Behind others it need not be woken: the task sleeps only when it has taken all.
                if left == Pushed::First {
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

    /// The protocol it speaks just now.
    pub fn protocol(&self) -> Protocol {
        if self.protocol.load(Ordering::Relaxed) == 3 { Protocol::Resp3 } else { Protocol::Resp2 }
    }

    /// Whether it has a subscription of any kind.
    pub fn is_subscribed(&self) -> bool {
        self.subscriptions.iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    /// Bytes its buffers hold memory for.
    pub fn buffer_bytes(&self) -> usize {
        let buffers = [&self.unread_bytes, &self.unread_room_bytes, &self.reply_room_bytes];
        buffers.into_iter().map(|bytes| bytes.load(Ordering::Relaxed)).sum()
    }

    /// Shows it as blocked until the guard is dropped.
    pub fn block(&self) -> Blocked<'_> {
        self.blocked.store(true, Ordering::Relaxed);
        Blocked(&self.blocked)
    }

    /// Shows it as blocked, and lets `CLIENT UNBLOCK` find it, until the guard is dropped.
    pub fn unblockable(self: Arc<Client>) -> Unblockable {
        *self.waiting.lock() = Waiting::Yes;
        self.blocked.store(true, Ordering::Relaxed);
        Unblockable(self)
    }

    /// Waits until `CLIENT UNBLOCK` is sent for it.
    pub async fn unblocked(self: &Arc<Client>) -> Unblock {
        self.clone().unblockable().ended().await
    }

    /// Ends what it waits in; false: it does not wait.
    pub fn unblock(&self, how: Unblock) -> bool {
        let mut waiting = self.waiting.lock();
        let waits = *waiting == Waiting::Yes;
        if waits {
            *waiting = Waiting::Ended(how);
            self.unblocked.notify_one();
        }
        waits
    }

    /// It sent something, which is looked at now.
    pub fn heard(&self, now: Instant) {
        self.last_heard_ms.store(now.duration_since(self.since).as_millis() as u64, Ordering::Relaxed);
    }

    /// Whole seconds since it came.
    pub fn age_s(&self) -> u64 {
        self.since.elapsed().as_secs()
    }

    /// Whole seconds since it last sent something.
    pub fn idle_s(&self) -> u64 {
        (self.since.elapsed().as_millis() as u64).saturating_sub(self.last_heard_ms.load(Ordering::Relaxed)) / 1000
    }

    /// `RESET`: forgets its name and flags.
    pub fn reset(&self) {
        self.facts.lock().name = Bytes::new();
        self.no_evict.store(false, Ordering::Relaxed);
        self.no_touch.store(false, Ordering::Relaxed);
    }
}

/// A client that is shown as blocked.
pub struct Blocked<'a>(&'a AtomicBool);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// A client that `CLIENT UNBLOCK` can release.
pub struct Unblockable(Arc<Client>);

impl Unblockable {
    /// Waits until it is released. Only the connection's task may wait here.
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
