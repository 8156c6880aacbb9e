//! The session: the state of one client connection.
//!
//! # Contract
//! - A [`Session`] belongs to one connection task. No other task accesses it, so it needs no locks.
//! - Other connections inspect or signal the client through [`client::Client`].
//! - [`Scope`] is the part of the session that an ordinary command needs to build its operations. It is copied when the
//!   command starts, so a command that is restarted later uses the same database and quorums, even if databases were
//!   swapped in the meantime.
//!
//! This module knows no commands and does no I/O.

pub mod user;
pub mod push_queue;
pub mod subscriptions;
pub mod client;
pub mod clients;
pub mod dump;
pub mod pause;
pub mod tracking;
pub mod transaction;
pub mod waiters;

use crate::coordinator::caller::CallerState;
use crate::coordinator::interest::feed::Feed;
use crate::coordinator::request::read_budget::ReadBudget;
use crate::domain::key::StorageKey;
use crate::domain::key::databases::Databases;
use crate::dynamo::scan::slot_ranges::SlotRanges;
use crate::resp::encode::Protocol;
use client::NO_TRANSACTION;
use clients::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use subscriptions::Counts;
use tracking::Tracking;
use transaction::{Transaction, WatchList};
use user::User;
use waiters::Waiter;

/// The session state that determines a command's operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    /// The mapping from database indexes to stored databases. It is captured when a command starts, or when `EXEC`
    /// checks the watched keys.
    pub databases: Databases,
    /// The `SELECT` index, below [`crate::domain::key::DATABASES`]. [`Session::stored`] maps it to the stored database.
    pub database: u8,
    /// The read quorum that `DYN.QUORUM` set for plain commands. `None` uses the database's.
    pub r: Option<u8>,
    /// The write quorum that `DYN.QUORUM` set for plain commands. `None` uses the database's.
    pub w: Option<u8>,
    /// Whether the connection has used `DYN.GET`, `DYN.SET` or `DYN.DEL`, which work without a majority.
    pub uses_dynamo: bool,
}

/// Which replies the client wants to see (`CLIENT REPLY`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replies {
    /// Every reply is sent.
    #[default]
    On,
    /// No reply is sent until `CLIENT REPLY ON`.
    Off,
    SkipNext,
}

/// The port on which a client connected, which determines how the node behaves towards it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PortKind {
    /// On `port`, any node accepts any command for the whole cluster.
    #[default]
    Plain,
    /// On `cluster-view-port`, the node behaves like a Redis Cluster node.
    ClusterView,
}

/// The routing state of a connection to the cluster view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterSession {
    /// The sequence number of this node's latest slot return when the client connected. A node returns slots when
    /// their usual master comes back.
    pub since: u32,
    /// Whether the client has sent `READONLY`, so that any owner of a key may serve its reads.
    pub reads_anywhere: bool,
    /// Whether the client uses TLS, and must therefore be given TLS ports.
    pub is_tls: bool,
}

/// A client's options for an RDB export.
#[derive(Debug, Default)]
pub struct Export {
    /// Whether the client accepts a file that ends with a mark instead of starting with its size.
    pub accepts_eof_marker: bool,
    /// Whether the client wants only the file, and not the later changes.
    pub is_rdb_only: bool,
    /// Whether the client wants only the function libraries.
    pub omits_keys: bool,
    /// The slots to export, once the client has sent `SYNC`.
    pub slots: Option<SlotRanges>,
}

/// One connection's state.
pub struct Session {
    /// The port on which the client connected.
    pub port_kind: PortKind,
    /// The routing state, which only the cluster view uses.
    pub cluster_session: ClusterSession,
    /// The state shared with other connections. Dropping the session removes it from the client table.
    pub client: Entry,
    /// The selected database and the quorums.
    pub scope: Scope,
    /// RESP2 until HELLO says otherwise.
    pub protocol: Protocol,
    /// The user that the client is logged in as, or the default user before it logs in.
    pub user: Arc<User>,
    /// Whether the client has logged in, or needed no password when it connected.
    pub authenticated: bool,
    /// Which replies are sent.
    pub replies: Replies,
    /// Suppresses the current command's reply. `CLIENT REPLY OFF` and `SKIP` set this for themselves.
    pub muted: bool,
    /// Sends the current command's reply although replies were off when it started (`CLIENT REPLY ON`).
    pub answered_anyway: bool,
    /// Stops reading and running commands. The connection closes once its pending replies are written.
    pub closing: bool,
    /// How many subscriptions of each kind the client has.
    pub subscriptions: Counts,
    /// Whether the client is in `MONITOR` mode.
    pub is_monitor: bool,
    /// The position of the push queue when the current command changed the subscriptions, protocol or `MONITOR` mode,
    /// or 0 if it changed none. Earlier messages are written before the command's reply, and later ones after it.
    pub after: u64,
    /// What the coordinator keeps about this connection between its batches.
    pub caller: Arc<CallerState>,
    /// Limits the memory that the client's requests may use for large values. It is unlimited by default.
    pub read_budget: Arc<ReadBudget>,
    /// The commands queued since `MULTI`, or `None` outside a transaction.
    pub transaction: Option<Transaction>,
    /// The collection that the current `EXEC` changed most recently.
    pub changed: Option<StorageKey>,
    /// The watched keys. `EXEC` fails if any of them has changed.
    pub watches: Arc<WatchList>,
    /// The blocking command that the client is running.
    pub waiter: Option<Waiter>,
    /// Whether the session runs the commands of a script.
    pub is_script: bool,
    /// The state of `CLIENT TRACKING`; `None` while that is off.
    pub tracking: Option<Box<Tracking>>,
    /// The state of `REPLCONF` and `SYNC`.
    pub export: Export,
    /// The record that the client is reading with `DYN.DUMP … CURSOR`.
    pub dump: Option<dump::Dump>,
    /// The changes that `DYN.CHANGES` has yet to return.
    pub feed: Option<Arc<Feed>>,
}

impl Session {
    /// Creates a session on the plain port with all permissions. Pass `authenticated` if no password is required.
    pub fn new(client: Entry, authenticated: bool) -> Session {
        Session::with(client, (User::anybody(authenticated), authenticated), Arc::default(), ReadBudget::unlimited())
    }

    /// A session for a script of this connection, with the same user, database and quorums.
    pub fn for_script(&self) -> Session {
        let mut session = Session::with(
            self.client.alias(),
            (self.user.clone(), true),
            self.caller.clone(),
            self.read_budget.clone(),
        );
        (session.scope, session.protocol, session.is_script) = (self.scope, self.protocol, true);
        session.tracking = self.tracking.as_ref().map(|tracking| Box::new(tracking.for_script()));
        session
    }

    fn with(
        client: Entry,
        (user, authenticated): (Arc<User>, bool),
        caller: Arc<CallerState>,
        read_budget: Arc<ReadBudget>,
    ) -> Session {
        Session {
            port_kind: PortKind::Plain,
            cluster_session: ClusterSession::default(),
            client,
            scope: Scope::default(),
            protocol: Protocol::Resp2,
            user,
            authenticated,
            replies: Replies::On,
            muted: false,
            answered_anyway: false,
            closing: false,
            subscriptions: Counts::default(),
            is_monitor: false,
            after: 0,
            caller,
            read_budget,
            transaction: None,
            changed: None,
            watches: Arc::default(),
            waiter: None,
            is_script: false,
            tracking: None,
            export: Export::default(),
            dump: None,
            feed: None,
        }
    }

    /// The stored database behind the index of SELECT.
    pub fn stored(&self) -> u8 {
        self.scope.databases.stored(self.scope.database)
    }

    /// The database mapping for backup reads, which is that of the connection's snapshot if it has one.
    pub fn backup_databases(&self) -> Databases {
        self.caller.snapshot().map_or(self.scope.databases, |snapshot| snapshot.layout.databases)
    }

    /// Switches to `user`. `authenticated` is true if the client has logged in or needs no password.
    pub fn become_user(&mut self, user: Arc<User>, authenticated: bool) {
        self.client.user.store(user.clone());
        (self.user, self.authenticated) = (user, authenticated);
    }

    /// Whether the client may run commands, because it has logged in or no password is currently required.
    pub fn is_logged_in(&self) -> bool {
        self.authenticated || self.user.rules().needs_no_password()
    }

    /// Restores the state of a new connection, for `RESET`. The id, library name and record of earlier writes are kept.
    pub fn reset(&mut self, default: Arc<User>) {
        self.scope = Scope::default();
        self.unlisten();
        self.switch_protocol(Protocol::Resp2);
        let is_open = default.rules().needs_no_password();
        self.become_user(default, is_open);
        self.replies = Replies::On;
        (self.muted, self.answered_anyway) = (false, true);
        self.cluster_session.reads_anywhere = false;
        self.end_transaction();
        self.watches.take();
        self.stop_tracking();
        self.feed = None;
        self.caller.set_snapshot(None);
        self.client.reset();
    }

    /// Turns `CLIENT TRACKING` off.
    pub fn stop_tracking(&mut self) {
        self.tracking = None;
        self.caller.set_writer(0);
    }

    /// Switches the protocol of all later replies and pushed messages.
    pub fn switch_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
        let number = if protocol == Protocol::Resp3 { 3 } else { 2 };
        if self.is_subscribed() {
            // The subscription lock keeps publishers from queueing a message during the switch.
            self.after = self.client.resubscribe(|_, client| client.protocol.store(number, Relaxed)).2;
        } else {
            self.client.protocol.store(number, Relaxed);
        }
    }

    /// Whether the client has a subscription of any kind.
    pub fn is_subscribed(&self) -> bool {
        self.subscriptions != Counts::default()
    }

    /// Whether the client can receive pub/sub or `MONITOR` messages.
    pub fn is_listening(&self) -> bool {
        self.is_monitor || self.is_subscribed()
    }

    /// Ends all of the client's subscriptions, and leaves `MONITOR` mode.
    fn unlisten(&mut self) {
        if self.is_subscribed() {
            let (_, counts, pushed) = self.client.resubscribe(|register, client| register.leave(client.id));
            (self.subscriptions, self.after) = (counts, pushed);
        }
        if std::mem::take(&mut self.is_monitor) {
            self.after = self.client.unwatch();
        }
    }

    pub fn begin_transaction(&mut self) {
        self.transaction = Some(Transaction::default());
        self.client.queued.store(0, Relaxed);
    }

    /// Ends the open transaction, if any, and returns it. Watched keys stay watched.
    pub fn end_transaction(&mut self) -> Option<Transaction> {
        self.client.queued.store(NO_TRANSACTION, Relaxed);
        self.client.queued_bytes.store(0, Relaxed);
        self.transaction.take()
    }

    /// Resets the reply state for a new command, and returns whether `CLIENT REPLY` allows its reply.
    pub fn take_reply(&mut self) -> bool {
        (self.muted, self.answered_anyway, self.after) = (false, false, 0);
        match self.replies {
            Replies::On => true,
            Replies::Off => false,
            Replies::SkipNext => {
                self.replies = Replies::On;
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::clients::Clients;
    use super::*;

    fn session() -> Session {
        Session::new(Clients::new().enter(1, "127.0.0.1:5".into(), "127.0.0.1:6379".into(), 7).unwrap(), true)
    }

    #[test]
    fn reply_skip_suppresses_one_reply_and_reply_off_suppresses_all() {
        let mut session = session();
        assert!(session.take_reply());
        session.replies = Replies::SkipNext;
        assert!(!session.take_reply());
        assert!(session.take_reply());
        session.replies = Replies::Off;
        assert!(!session.take_reply());
        assert!(!session.take_reply());
    }

    #[test]
    fn reset_clears_client_options_but_keeps_the_id() {
        let mut session = session();
        let id = session.client.id;
        session.scope.database = 3;
        session.scope.w = Some(1);
        session.cluster_session = ClusterSession { since: 7, reads_anywhere: true, is_tls: true };
        session.protocol = Protocol::Resp3;
        session.client.facts.lock().name = "x".into();
        session.begin_transaction();
        session.watches.fail();
        session.reset(User::anybody(false));
        assert!(session.transaction.is_none() && !session.watches.has_failed());
        assert_eq!(session.scope, Scope::default());
        assert_eq!(session.cluster_session, ClusterSession { since: 7, reads_anywhere: false, is_tls: true });
        assert_eq!(session.protocol, Protocol::Resp2);
        assert!(!session.authenticated && !session.is_logged_in());
        assert_eq!((session.client.id, session.client.facts.lock().name.len()), (id, 0));
    }
}
