//! Key tracking for client-side caches: remembers which clients have read which keys, and sends them invalidation
//! messages. It learns of changes through [`crate::coordinator::interest`].
//!
//! A `BCAST` client learns only the names that its user's key patterns match. Any other client has named its keys itself.
//!
//! # Why no cache stays stale
//! - A key enters the table, and is registered at all nodes, before it is read. A write that ends later is reported.
//! - A read does not wait for a node that keeps responding late. Its key is then invalidated at the end of the batch.
//! - A key that is invalidated while the batch that reads it is running stays in the table, and is invalidated again at
//!   the end of that batch. The first message may have overtaken the reply.
//! - In a cluster, a transaction reads the copies that it found when it took its locks. Its keys are registered before
//!   that, and a read is invalidated if its key's bucket has changed since the batch began.

pub mod table;

use super::client::Client;
use super::clients::Clients;
use super::user::KeyAccess;
use crate::config::{Config, OutputLimit};
use crate::coordinator::Coordinator;
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::message::interest::Topic;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::util::codec::body::Body;
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use table::{Counts, Effects, Table};

/// The options of `CLIENT TRACKING ON`.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The client that receives the messages; 0 for the tracking client itself.
    pub redirect: u64,
    /// The prefixes of `BCAST`. There are none in the other modes, and at least one in that mode.
    pub prefixes: Vec<Bytes>,
    /// `OPTIN`: reads are tracked only after `CLIENT CACHING YES`.
    pub is_opt_in: bool,
    /// `OPTOUT`: reads are tracked except after `CLIENT CACHING NO`.
    pub is_opt_out: bool,
    /// `NOLOOP`: the client's own writes are not reported to it.
    pub is_no_loop: bool,
}

impl Options {
    /// Whether the mode is `BCAST`.
    pub fn is_broadcast(&self) -> bool {
        !self.prefixes.is_empty()
    }

    fn topics(&self) -> impl Iterator<Item = Topic> {
        [Topic::Expiry].into_iter().chain(self.prefixes.iter().map(|prefix| Topic::prefix(prefix)))
    }
}

/// The tracking clients of this node.
pub struct Tracker {
    coordinator: Arc<Coordinator>,
    state: Mutex<(Table, Messenger)>,
}

impl Tracker {
    /// Creates the tracker and registers it as the coordinator's change listener.
    pub fn new(coordinator: Arc<Coordinator>, connected: Arc<Clients>, config: &Config) -> Arc<Tracker> {
        let messenger = Messenger { connected, clients: HashMap::default(), limit: config.output_limits.pubsub };
        let state = Mutex::new((Table::default(), messenger));
        let tracker = Arc::new(Tracker { coordinator, state });
        tracker.configure(config);
        let weak = Arc::downgrade(&tracker);
        tracker.coordinator.interests.set_listener(Box::new(move |keys, writer| {
            weak.upgrade().inspect(|tracker| tracker.invalidate(keys, writer));
        }));
        tracker
    }

    /// Applies the settings, and evicts the keys that exceed `tracking-table-max-keys`.
    pub fn configure(&self, config: &Config) {
        self.state.lock().1.limit = config.output_limits.pubsub;
        self.change(|table, effects| table.set_keys_max(config.tracking_table_max_keys as usize, effects));
    }

    /// The figures for INFO.
    pub fn counts(&self) -> Counts {
        self.state.lock().0.counts()
    }

    fn invalidate(&self, keys: Option<&[StorageKey]>, writer: u64) {
        self.change(|table, effects| match keys {
            Some(keys) => table.invalidate(keys, writer, effects),
            None => table.invalidate_all(effects),
        });
    }

    /// Changes the table and performs the effects under one lock. Returns the version of the topics that were added.
    fn change(&self, change: impl FnOnce(&mut Table, &mut Effects)) -> u64 {
        let ((table, messenger), mut effects) = (&mut *self.state.lock(), Effects::default());
        change(table, &mut effects);
        effects.messages.into_iter().for_each(|(id, keys)| messenger.send(id, keys));
        let version = if effects.held.is_empty() { 0 } else { self.coordinator.interests.hold_topics(effects.held) };
        if !effects.released.is_empty() {
            self.coordinator.interests.release_topics(effects.released);
        }
        version
    }
}

/// The tracking state of one connection. Dropping it turns tracking off.
pub struct Tracking {
    tracker: Arc<Tracker>,
    /// `None` in the copy for a script, which leaves tracking on when it is dropped.
    client: Option<Arc<Client>>,
    /// Identifies this state in the table. Unlike the client's id, it changes when tracking is turned off and on.
    id: u64,
    options: Options,
    /// Whether `CLIENT CACHING` applies to the current command.
    pub is_excepted: bool,
    was_client_command: bool,
    /// The version of the topics that must be registered before the next read.
    unregistered: u64,
    /// The keys that have been tracked since the last wait for their registration.
    unconfirmed: Vec<Bytes>,
    /// Whether the batch has left out a slow node. A transaction may have taken its copies at that time.
    has_skipped_node: bool,
}

impl Tracking {
    /// Turns tracking on. It has no effect before [`Tracking::set_options`].
    pub fn new(tracker: Arc<Tracker>, client: Arc<Client>) -> Tracking {
        let (id, options) = (tracker.state.lock().0.add_reader(), Options::default());
        tracker.coordinator.interests.hold_topics(options.topics());
        let client = Some(client);
        Tracking {
            tracker,
            client,
            id,
            options,
            is_excepted: false,
            was_client_command: true,
            unregistered: 0,
            unconfirmed: Vec::new(),
            has_skipped_node: false,
        }
    }

    /// A copy for a script or a shared transaction of this connection.
    pub fn for_script(&self) -> Tracking {
        Tracking {
            tracker: self.tracker.clone(),
            client: None,
            options: self.options.clone(),
            unconfirmed: Vec::new(),
            ..*self
        }
    }

    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Replaces the tracking options. Returns the [writer](crate::coordinator::caller::CallerState::writer) for its
    /// connection.
    pub fn set_options(&mut self, options: Options) -> u64 {
        let (Some(client), coordinator) = (&self.client, &self.tracker.coordinator) else { return 0 };
        client.redirect.store(options.redirect as i64, Relaxed);
        client.is_redirect_broken.store(false, Relaxed);
        client.is_broadcast.store(options.is_broadcast(), Relaxed);
        {
            let (table, messenger) = &mut *self.tracker.state.lock();
            table.add_prefixes(self.id, &options.prefixes);
            messenger.clients.insert(self.id, client.clone());
        }
        self.unregistered = self.unregistered.max(coordinator.interests.hold_topics(options.topics()));
        coordinator.interests.release_topics(self.options.topics());
        self.options = options;
        if self.options.is_no_loop { self.id } else { 0 }
    }

    /// Starts a batch, and registers the keys that it may read, all in one round trip.
    pub fn begin_batch<'a>(&mut self, keys: impl Iterator<Item = &'a Bytes>) {
        let coordinator = &self.tracker.coordinator;
        self.tracker.state.lock().0.begin_batch(self.id);
        self.unconfirmed.clear();
        self.has_skipped_node = false;
        if !self.options.is_broadcast() && !coordinator.is_single_node() {
            let topics: Vec<Topic> = keys.map(|key| Topic::of(Token::of(key))).collect();
            self.unregistered = self.unregistered.max(coordinator.interests.hold_topics(topics.iter().copied()));
            // Released topics stay registered for a few seconds.
            coordinator.interests.release_topics(topics);
        }
    }

    /// Starts a command. As in Redis, `CLIENT CACHING` applies to the next one other than `CLIENT`, or to a whole
    /// `MULTI`.
    pub fn begin_command(&mut self, is_client_command: bool, is_queueing: bool) {
        self.is_excepted &= self.was_client_command || is_queueing;
        self.was_client_command = is_client_command;
    }

    /// Whether no read is tracked before the next `CLIENT` command.
    pub fn ignores_reads(&self) -> bool {
        self.options.is_broadcast() || (self.options.is_opt_in && !self.is_excepted)
    }

    /// Tracks the keys of a read. The caller must wait for [`Tracking::registered`] before it runs the read.
    pub fn track<'a>(&mut self, keys: impl Iterator<Item = &'a Bytes>, is_in_transaction: bool) {
        if self.options.is_broadcast() || self.is_excepted != self.options.is_opt_in {
            return;
        }
        let may_be_old = is_in_transaction && !self.tracker.coordinator.is_single_node();
        let keys = keys.inspect(|key| self.unconfirmed.push((*key).clone()));
        let version = self.tracker.change(|table, effects| {
            keys.for_each(|key| table.track(self.id, key, may_be_old, effects));
        });
        self.unregistered = self.unregistered.max(version);
    }

    /// Waits until all keys tracked so far are registered, or will be invalidated at the end of the batch.
    pub async fn registered(&mut self) {
        let interests = &self.tracker.coordinator.interests;
        if self.options.is_broadcast() {
            return interests.topics_registered(self.unregistered).await;
        }
        self.has_skipped_node |= !interests.topics_registered_promptly(self.unregistered).await;
        let keys = self.unconfirmed.drain(..);
        if self.has_skipped_node {
            self.tracker.state.lock().0.invalidate_later(self.id, keys);
        }
    }

    /// Ends a batch, before its replies are written.
    pub fn end_batch(&self) {
        self.tracker.change(|table, effects| table.end_batch(self.id, effects));
    }
}

impl Drop for Tracking {
    fn drop(&mut self) {
        let Some(client) = &self.client else { return };
        self.tracker.change(|table, effects| table.remove_reader(self.id, effects));
        self.tracker.state.lock().1.clients.remove(&self.id);
        self.tracker.coordinator.interests.release_topics(self.options.topics());
        client.redirect.store(-1, Relaxed);
        client.is_redirect_broken.store(false, Relaxed);
        client.is_broadcast.store(false, Relaxed);
    }
}

/// The channel on which RESP2 clients receive the messages.
const CHANNEL: &str = "__redis__:invalidate";

/// Encodes invalidation messages, and queues them for the tracking client or for the one to which it redirects.
struct Messenger {
    connected: Arc<Clients>,
    /// The tracking clients, by their ids in the table.
    clients: HashMap<u64, Arc<Client>>,
    /// A client that leaves more than this unread is disconnected.
    limit: OutputLimit,
}

impl Messenger {
    /// Invalidates some keys at a tracking client; `None` stands for all keys.
    fn send(&self, id: u64, mut keys: Option<Vec<Bytes>>) {
        let Some(client) = self.clients.get(&id) else { return };
        if let Some(keys) = keys.as_mut().filter(|_| client.is_broadcast.load(Relaxed)) {
            // Any access counts, because a user who may only write a key can still cache its length or its existence.
            let rules = client.user.load().rules();
            keys.retain(|key| rules.selectors.iter().any(|selector| selector.allows_key(key, KeyAccess::default())));
            if keys.is_empty() {
                return;
            }
        }
        let redirect = client.redirect.load(Relaxed);
        let receiver = if redirect > 0 { self.connected.get(redirect as u64) } else { Some(client.clone()) };
        let Some(receiver) = receiver.filter(|receiver| !receiver.has_quit.load(Relaxed)) else {
            client.is_redirect_broken.store(true, Relaxed);
            if client.protocol() == Protocol::Resp3 {
                self.push(client, vec![Reply::text("tracking-redir-broken"), Reply::Integer(redirect)]);
            }
            return;
        };
        let keys = keys.map_or(Reply::Null, |keys| Reply::Array(keys.into_iter().map(Reply::Bulk).collect()));
        if receiver.protocol() == Protocol::Resp3 {
            self.push(&receiver, vec![Reply::text("invalidate"), keys]);
        } else if redirect > 0 && receiver.is_subscribed() {
            self.push(&receiver, vec![Reply::text("message"), Reply::text(CHANNEL), keys]);
        }
    }

    fn push(&self, client: &Client, items: Vec<Reply>) {
        let mut out = Body::default();
        Reply::Push(items).encode(client.protocol(), &mut out);
        if !client.send(out.into_bytes(), &self.limit) {
            tracing::warn!(
                id = client.id,
                address = client.address,
                "disconnected a client that did not read its invalidation messages fast enough"
            );
        }
    }
}
