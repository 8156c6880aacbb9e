//! PUBLISH and PUBSUB across all nodes. It drives [`crate::dynamo::audience`] and [`crate::dynamo::message_order`].
//!
//! # Contract
//! - When [`PubSub::publish`] returns, it has handed the message to the local subscribers and to the link of every
//!   reachable node that may have subscribers; only the number of receivers arrives later. The messages of one caller
//!   therefore reach each subscriber in the order of the calls.
//! - A subscription is in force on all nodes once it has been [announced](PubSub::announce). A node that does not confirm
//!   it within `request-timeout-ms` counts as unreachable, and may skip the subscriber until it responds again.
//! - Delivery is at most once, as in Redis. A node that is unreachable, or whose link is full, misses the message.
//!   It is [told](missed) so later. No message is stored, and none is delivered twice.
//! - After [`PubSub::delivered`], the messages of other nodes cannot overtake the caller's. That waits for at most half of
//!   `request-timeout-ms`. With [relays](PubSub::relay_for), the same [within a region](PubSub::within_region)
//!   needs no other region.
//! - The receivers on a node that does not respond within `request-timeout-ms` are not counted. Delivery of the message
//!   never waits for a response.

pub mod held;
mod missed;

use super::peers::Peers;
use super::transaction::scope::has_local_database;
use crate::domain::causality::NodeId;
use crate::domain::key::slot;
use crate::dynamo::audience::{Announcer, Audience, Contact};
use crate::dynamo::census::Census;
use crate::dynamo::message::audience::{Channels, Count, Counted, EVENTS, Miss, Request};
use crate::dynamo::message::data_plane::RequestKind;
use crate::dynamo::message::failover::put_trailer;
use crate::dynamo::message::publish::{MessageId, Published, Sender, Subscribed, Survey, read_surveyed};
use crate::dynamo::message::transaction::{decode, encode};
use crate::dynamo::message_order::{Delivered, Marks, Unconfirmed};
use crate::membership::view::{Node, View};
use crate::peer::link::{CallError, Link};
use crate::peer::listener::Responder;
use crate::replica::Replica;
use crate::util::codec::body::Body;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// How often failed announcements are repeated, and how often a subscriber checks which nodes are still connected.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The registry of this node's subscribers. Its methods are called on the links' tasks and must not block.
pub trait Subscribers: Send + Sync {
    /// Delivers a message to the local subscribers, and returns their number.
    fn publish(&self, published: &Published) -> u64;
    /// How many subscribers here would receive a message.
    fn count(&self, shard: bool, channel: &[u8]) -> u64;
    /// Serves another node's request for a count.
    fn serve_count(&self, request: &Count) -> Counted;
    /// Whether a subscriber here may receive keyspace events.
    fn wants_events(&self) -> bool;
    /// Lists the subscriptions of this node's clients.
    fn survey(&self, survey: &Survey) -> Subscribed;
    /// The channels that have subscribers here.
    fn channels(&self) -> Channels;

    /// Disconnects the subscribers that would have received these messages.
    fn disconnect(&self, miss: &Miss);
}

/// The number of subscribers that have received a message.
pub type Received = Pin<Box<dyn Future<Output = u64> + Send>>;

/// A message, and its identity if another node may publish it too.
type Outgoing<'a> = (&'a Published, Option<(MessageId, Sender)>);

/// Takes a node's response to a message, which is its number of receivers.
type Receivers = Box<dyn FnOnce(Result<Bytes, CallError>) + Send>;

/// The pending result of a survey: the number of subscribers for each name.
pub type Found = Pin<Box<dyn Future<Output = BTreeMap<Bytes, u64>> + Send>>;

/// Carries messages and surveys to the subscribers on all nodes.
pub struct PubSub {
    peers: Peers,
    subscribers: OnceLock<Box<dyn Subscribers>>,
    audience: Mutex<Audience>,
    announcer: Mutex<Announcer>,
    /// Notified when a subscription has to be announced.
    subscribed: Notify,
    /// Notified when a node has confirmed an announcement.
    confirmed: Notify,
    unconfirmed: Mutex<Unconfirmed<Instant>>,
    /// Notified when a message is no longer unconfirmed.
    responded: Notify,
    recorded: Mutex<Delivered>,
    missed: Arc<missed::Missed>,
}

impl PubSub {
    pub(super) fn new(peers: Peers, replica: Arc<Replica>) -> Arc<PubSub> {
        let (subscribers, audience, announcer, subscribed, confirmed) = Default::default();
        let (unconfirmed, responded, recorded) = Default::default();
        let missed = missed::Missed::open(peers.clone(), replica);
        Arc::new(PubSub {
            peers,
            subscribers,
            audience,
            announcer,
            subscribed,
            confirmed,
            unconfirmed,
            responded,
            recorded,
            missed,
        })
    }

    /// Tells other nodes which messages they have missed, forever.
    pub(super) async fn report_missed(&self) {
        self.missed.report(|node| self.unconfirmed.lock().is_behind(node, Instant::now())).await;
    }

    /// Connects the registry of this node's subscribers. Until then there are none. A second call changes nothing.
    pub fn set_subscribers(&self, subscribers: Box<dyn Subscribers>) {
        // This fails only on a second call.
        let _ = self.subscribers.set(subscribers);
    }

    /// Hands a message to the subscribers of this node, unless they already have another copy of it.
    pub(super) fn publish_here(&self, published: &Published, copy: Option<(MessageId, Sender)>) -> u64 {
        // The lock is kept, so that the sender of a refused copy cannot overtake the other copy with its next message.
        let mut recorded = copy.map(|copy| (self.recorded.lock(), copy));
        if recorded.as_mut().is_some_and(|(recorded, (id, sender))| !recorded.admit(*id, *sender)) {
            return 0;
        }
        self.subscribers.get().map_or(0, |subscribers| subscribers.publish(published))
    }

    pub(super) fn survey_here(&self, survey: &Survey) -> Subscribed {
        self.subscribers.get().map_or_else(Vec::new, |subscribers| subscribers.survey(survey))
    }

    /// Sends a message to the subscribers on all reachable nodes. The returned future yields the number of receivers
    /// in this region. `copy` identifies a message that another node may publish too.
    pub fn publish(
        self: &Arc<Self>,
        published: &Published,
        copy: Option<(MessageId, Sender)>,
        marks: &mut Marks,
    ) -> Received {
        let (here, view, slot) = (self.publish_here(published, copy), self.peers.glance(), slot(&published.channel));
        let mut counts = Vec::new();
        for node in &view.nodes {
            let Some(link) = &node.link else { continue };
            if !node.is_reachable() {
                if !node.is_dead {
                    self.missed.note(node.id, published, Instant::now());
                }
                continue;
            }
            if !self.audience.lock().may_want(node.id, contact(node), slot, &published.channel) {
                continue;
            }
            let ((sender, count), pubsub, id) = (oneshot::channel(), self.clone(), node.id);
            let (sent, header) = (Instant::now(), Published { message: Bytes::new(), ..published.clone() });
            let number = self.unconfirmed.lock().send(id, sent + self.patience());
            marks.insert(id, number);
            let done = move |response: Result<Bytes, CallError>| {
                // The miss is noted first, so that a caller that the confirmation releases waits for its fsync.
                if response.is_err() {
                    pubsub.missed.note(id, &header, sent);
                }
                pubsub.confirm(id, number);
                let count = response.ok().and_then(|count| count.as_ref().try_into().ok()).map(u64::from_le_bytes);
                if count == Some(0) {
                    pubsub.audience.lock().wasted(id);
                }
                // The caller may have stopped waiting.
                let _ = sender.send(count.unwrap_or(0));
            };
            match self.relay_for(&view, node) {
                Some(relay) => self.send_through(relay, id, (published, copy), Box::new(done)),
                None => self.send_on(link, (published, copy), Box::new(done)),
            }
            counts.extend((!node.is_distant).then_some(count));
            self.update_list(node, link);
        }
        let pubsub = self.clone();
        Box::pin(async move {
            let mut received = here;
            for count in counts {
                received += count.await.unwrap_or(0);
            }
            pubsub.missed.synced(pubsub.patience()).await;
            received
        })
    }

    fn send_to(&self, node: NodeId, message: Outgoing<'_>, done: Receivers) {
        match link_to(&self.peers.view(), &node) {
            Some(link) => self.send_on(link, message, done),
            None => done(Err(CallError::NotSent)),
        }
    }

    fn send_on(&self, link: &Link, (published, copy): Outgoing<'_>, done: Receivers) {
        let mut body = Body::from(published.body());
        if let Some(copy) = copy {
            put_trailer(&mut body, RequestKind::RecordedPublish, &copy);
        }
        link.call(body, self.peers.request_timeout(), done);
    }

    /// Records that a request is no longer worth waiting for.
    fn confirm(&self, node: NodeId, number: u64) {
        self.unconfirmed.lock().end(node, number);
        self.responded.notify_waiters();
    }

    /// Waits until the other nodes have queued some messages for their subscribers, or are recorded as being behind.
    pub async fn delivered(&self, marks: &Marks) {
        loop {
            let responded = self.responded.notified();
            let Some(deadline) = self.unconfirmed.lock().wait_until(marks, Instant::now()) else { break };
            let _ = timeout_at(deadline, responded).await;
        }
        for (node, number) in marks {
            if self.unconfirmed.lock().has_pending(*node, *number) {
                self.missed.note_overdue(*node);
            }
        }
        self.missed.synced(self.patience()).await;
    }

    /// How long a transaction keeps its locks for the sake of another node's subscribers.
    fn patience(&self) -> Duration {
        self.peers.request_timeout() / 2
    }

    /// Whether a subscriber on a reachable node may receive keyspace events.
    pub fn has_event_subscribers(self: &Arc<Self>) -> bool {
        if self.subscribers.get().is_some_and(|subscribers| subscribers.wants_events()) {
            return true;
        }
        let (view, mut is_found) = (self.peers.glance(), false);
        for node in view.nodes.iter().filter(|node| node.is_reachable()) {
            let Some(link) = &node.link else { continue };
            if self.audience.lock().may_want(node.id, contact(node), EVENTS, &[]) {
                // The subscriber may have left, and no message shows that if its own keys are not written.
                self.audience.lock().wasted(node.id);
                self.update_list(node, link);
                is_found = true;
            }
        }
        is_found
    }

    /// Whether a message on this channel would be sent to another node.
    pub fn may_send_to(&self, node: &Node, channel: &[u8]) -> bool {
        self.audience.lock().may_want(node.id, contact(node), slot(channel), channel)
    }

    /// Asks a node for the list of its channels, if that is due.
    fn update_list(self: &Arc<Self>, node: &Node, link: &Link) {
        let (id, contact) = (node.id, contact(node));
        if !self.audience.lock().requests_list(id, contact) {
            return;
        }
        let pubsub = self.clone();
        let done = move |response: Result<Bytes, CallError>| {
            let (list, view) = (response.ok().and_then(|body| decode(&body)), pubsub.peers.glance());
            let mut audience = pubsub.audience.lock();
            audience.listed(id, contact, list);
            audience.retain(|node| view.index_of(node).is_some());
        };
        link.call(Request::List.body(), self.peers.request_timeout(), Box::new(done));
    }

    /// Serves another node's request about channels.
    pub(super) fn serve(self: &Arc<Self>, from: NodeId, request: Request, answer: Responder) {
        let response = match request {
            Request::Relay(to, published, copy) => return self.serve_relay(to, (&published, copy), answer),
            Request::Barrier => Vec::new(),
            Request::Missed(misses) => {
                if let Some(subscribers) = self.subscribers.get() {
                    misses.iter().for_each(|miss| subscribers.disconnect(miss));
                }
                Vec::new()
            }
            // Announcements can reach only the nodes in the view, so any other node has to keep sending all messages.
            Request::List if self.peers.glance().index_of(&from).is_none() => Vec::new(),
            Request::List => {
                self.announcer.lock().lists_for(from);
                let channels =
                    self.subscribers.get().map_or_else(Channels::default, |subscribers| subscribers.channels());
                encode(&channels)
            }
            Request::Count(count) => encode(
                &self.subscribers.get().map_or(Counted::Receivers(0), |subscribers| subscribers.serve_count(&count)),
            ),
            Request::Add(channels) => {
                self.audience.lock().announced(from, &channels);
                Vec::new()
            }
        };
        answer.send(response);
    }

    /// Tells the other nodes about channels that the [registry](Subscribers) already has. Unless they all know them, it
    /// returns a future that waits until they do, for at most `request-timeout-ms`.
    pub fn announce(self: &Arc<Self>, channels: &Channels) -> Option<impl Future<Output = ()> + Send + use<>> {
        let version = self.announcer.lock().subscribed(channels)?;
        self.send_announcements();
        self.subscribed.notify_one();
        let (pubsub, deadline) = (self.clone(), Instant::now() + self.peers.request_timeout());
        Some(async move {
            while Instant::now() < deadline {
                let confirmed = pubsub.confirmed.notified();
                if !pubsub.is_awaited(version) {
                    return;
                }
                let _ = timeout(RETRY_INTERVAL, confirmed).await;
            }
            pubsub.announcer.lock().give_up(version);
        })
    }

    /// Whether a subscription still has to wait. A node without a connection to this one discards its list when it
    /// reconnects, so it needs no announcement.
    fn is_awaited(&self, version: u64) -> bool {
        let view = self.peers.glance();
        let is_connected = |node: &NodeId| link_to(&view, node).is_some_and(|link| link.incoming().is_some());
        let awaited: Vec<NodeId> = self.announcer.lock().awaited(version).copied().collect();
        awaited.iter().any(is_connected)
    }

    fn send_announcements(self: &Arc<Self>) {
        let (view, announcements) = {
            // The view is loaded under the lock, so that it includes every node that has been sent a list.
            let (mut announcer, view) = (self.announcer.lock(), self.peers.view());
            announcer.retain(|node| view.index_of(node).is_some());
            let announcements = announcer.announcements(|node| link_to(&view, node).is_some_and(Link::is_up));
            (view, announcements)
        };
        for (node, channels) in announcements {
            let pubsub = self.clone();
            let done = move |response: Result<Bytes, CallError>| {
                pubsub.announcer.lock().responded(node, response.is_ok());
                if response.is_ok() {
                    pubsub.confirmed.notify_waiters();
                    pubsub.send_announcements();
                }
            };
            if let Some(link) = link_to(&view, &node) {
                link.call(Request::Add(channels).body(), self.peers.request_timeout(), Box::new(done));
            }
        }
    }

    /// Repeats the announcements that have failed, forever.
    pub(super) async fn repeat_announcements(self: &Arc<Self>) {
        loop {
            while self.announcer.lock().is_idle() {
                self.subscribed.notified().await;
            }
            sleep(RETRY_INTERVAL).await;
            self.send_announcements();
        }
    }

    /// Collects the subscriptions on this node or, with `everywhere`, on all reachable nodes.
    pub fn survey(&self, survey: &Survey, everywhere: bool) -> Found {
        let here = self.survey_here(survey);
        let answers = if everywhere { self.peers.ask_others(|| survey.body()) } else { Vec::new() };
        Box::pin(async move {
            let mut counts: BTreeMap<Bytes, u64> = BTreeMap::new();
            let mut add = |subscribed: Subscribed| {
                for (name, count) in subscribed {
                    *counts.entry(name).or_default() += u64::from(count);
                }
            };
            add(here);
            for answer in answers {
                let body = answer.await.ok().flatten();
                body.and_then(|body| read_surveyed(&body).ok()).into_iter().for_each(&mut add);
            }
            counts
        })
    }
}

fn contact(node: &Node) -> Contact {
    (node.health.link_since_ms(), node.health.fallen())
}

fn link_to<'a>(view: &'a View, node: &NodeId) -> Option<&'a Link> {
    view.node_of(node)?.link.as_deref()
}

/// Counts the receivers of a script's message before it is sent. It drives [`crate::dynamo::census`].
impl PubSub {
    /// How many subscribers in this region would receive a message, unless another node has to be asked first.
    pub fn known_count(&self, published: &Published, census: &Census) -> Option<u64> {
        let view = self.peers.glance();
        let counts = self.counted_nodes(&view, published).into_iter().map(|node| census.count(node.id, published).ok());
        Some(counts.sum::<Option<u64>>()? + self.count_here(published))
    }

    /// How many subscribers in this region would receive a message.
    pub async fn count(&self, published: &Published, census: &Mutex<Census>) -> u64 {
        let (view, mut counts) = (self.peers.view(), Vec::new());
        for node in self.counted_nodes(&view, published) {
            counts.push(self.count_at(node, published, census));
        }
        join_all(counts).await.into_iter().sum::<u64>() + self.count_here(published)
    }

    fn count_here(&self, published: &Published) -> u64 {
        self.subscribers.get().map_or(0, |subscribers| subscribers.count(published.shard, &published.channel))
    }

    fn counted_nodes<'a>(&self, view: &'a View, published: &Published) -> Vec<&'a Node> {
        let near = view.nodes.iter().filter(|node| node.link.is_some() && node.is_reachable() && !node.is_distant);
        near.filter(|node| self.may_send_to(node, &published.channel)).collect()
    }

    async fn count_at(&self, node: &Node, published: &Published, census: &Mutex<Census>) -> u64 {
        let known = census.lock().count(node.id, published);
        if let Err(request) = known {
            let response = self.ask_for_count(node, request).await;
            census.lock().learn(node.id, published, response);
        }
        census.lock().count(node.id, published).unwrap_or(0)
    }

    async fn ask_for_count(&self, node: &Node, request: Count) -> Option<Counted> {
        let link = node.link.as_ref().filter(|_| !self.unconfirmed.lock().is_behind(node.id, Instant::now()))?;
        decode(&link.ask(Request::Count(request).body(), self.patience()).await.ok()?)
    }
}

/// Sends a region's messages for a distant node through one *relay* in that region, so that no write to a local database
/// has to wait for a subscriber's confirmation from another region.
///
/// # Contract
/// - The nodes of a region choose the same relay while they agree on which of them are reachable.
/// - The relay passes a message on before it serves the sender's next request. Once it has responded to a barrier, no
///   later message from that region can therefore overtake the sender's.
/// - If the relay has no link to the distant node, the sender uses its own.
impl PubSub {
    /// The relay for the messages to a node, which may be this one. Returns `None` if they need none.
    fn relay_for<'a>(&self, view: &'a View, to: &Node) -> Option<&'a Node> {
        if !to.is_distant || !has_local_database(view) {
            return None;
        }
        let near = view.nodes.iter().filter(|node| !node.is_distant && !node.is_dead && node.is_reachable());
        near.max_by_key(|node| (!node.is_leaving(), xxh3_64_with_seed(&to.id.0, node.tag.0)))
    }

    /// Sends a message through another node, or directly if that has not passed it on.
    fn send_through(self: &Arc<Self>, relay: &Node, to: NodeId, (published, copy): Outgoing<'_>, done: Receivers) {
        let Some(link) = &relay.link else { return self.send_to(to, (published, copy), done) };
        let (pubsub, published) = (self.clone(), published.clone());
        let body = Request::Relay(to, published.clone(), copy).body();
        let relayed = move |response: Result<Bytes, CallError>| match response {
            Err(CallError::NotSent) => pubsub.send_to(to, (&published, copy), done),
            Ok(body) if body.is_empty() => pubsub.send_to(to, (&published, copy), done),
            response => done(response),
        };
        link.call(body, self.peers.request_timeout(), Box::new(relayed));
    }

    /// Passes another node's message on. An empty response says that it was not sent.
    fn serve_relay(self: &Arc<Self>, to: NodeId, message: Outgoing<'_>, answer: Responder) {
        let (pubsub, published, sent) = (self.clone(), message.0.clone(), Instant::now());
        let respond = move |response: Result<Bytes, CallError>| match response {
            Ok(count) => answer.send(count.to_vec()),
            Err(CallError::NotSent) => answer.send(Vec::new()),
            // The message may have arrived, so the sender must not repeat it.
            Err(CallError::Lost | CallError::Late) => {
                pubsub.missed.note(to, &published, sent);
                answer.send(0u64.to_le_bytes().to_vec())
            }
        };
        self.send_to(to, message, Box::new(respond));
    }

    /// The marks to wait for before a node may publish for a connection. This forgets the connection's confirmed ones.
    pub fn awaited_before(self: &Arc<Self>, node: NodeId, marks: &mut Marks) -> Marks {
        marks.retain(|id, number| self.unconfirmed.lock().has_pending(*id, *number));
        let is_near = |view: &View| view.node_of(&node).is_some_and(|node| !node.is_distant);
        if !marks.is_empty() && is_near(&self.peers.view()) { self.within_region(marks) } else { marks.clone() }
    }

    /// Turns marks into those that only keep later messages from this region behind them.
    pub fn within_region(self: &Arc<Self>, marks: &Marks) -> Marks {
        let (view, mut near) = (self.peers.view(), Marks::new());
        let mut relays = Vec::new();
        for (id, number) in marks {
            match view.node_of(id).and_then(|node| self.relay_for(&view, node)) {
                Some(relay) if relays.contains(&relay.id) => {}
                Some(relay) => relays.push(relay.id),
                None => drop(near.insert(*id, *number)),
            }
        }
        for id in relays {
            let Some(link) = link_to(&view, &id) else { continue };
            let (pubsub, number) = (self.clone(), self.unconfirmed.lock().send(id, Instant::now() + self.patience()));
            near.insert(id, number);
            let done = move |_: Result<Bytes, CallError>| pubsub.confirm(id, number);
            link.call(Request::Barrier.body(), self.peers.request_timeout(), Box::new(done));
        }
        near
    }
}
