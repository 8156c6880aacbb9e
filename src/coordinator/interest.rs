//! Tells blocked clients, client-side caches and [feeds](feed) that keys have changed. It drives [`crate::dynamo::interest`].
//!
//! # Contract
//! - A change is reported after its write has ended or its transaction has committed, and before its client gets a
//!   reply. By then, local waiters have been notified, but the reports to other nodes may still be in transit.
//! - A write that has failed, or whose quorums do not overlap, may become visible later, so it is reported again after
//!   a second or two. A copy that arrives even later, by repair or handoff, is reported by the node that receives it.
//!   The writes of a recovered transaction are reported by the node that has recovered it.
//! - A key may be reported although it has not changed, but a pop that finds nothing is never reported.
//! - While no node is interested, a batch of writes costs two relaxed loads, and no timer runs.

pub mod feed;
pub(super) mod writes;

use super::peers::Peers;
use crate::domain::causality::NodeId;
use crate::domain::key::databases::Databases;
use crate::domain::key::{DATABASES, StorageKey};
use crate::domain::object::request_ids::is_archive;
use crate::dynamo::interest::{Changes, Subscriber, Subscriptions, Unread};
use crate::dynamo::message::control::Control;
use crate::dynamo::message::interest::{Report, Subscribe, Topic, WakeUp, body};
use crate::dynamo::message::transaction::decode;
use crate::dynamo::transaction::homes::majority;
use crate::membership::view::{Node, View};
use crate::replica::Replica;
use crate::runtime::env::random_u64;
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

/// The time between two renewals of a subscription.
const TICK: Duration = Duration::from_secs(1);

/// A response is late if it takes this much longer than two round trips.
const LATE_AFTER: Duration = Duration::from_millis(40);

/// The maximum number of keys that wait to be reported a second time. Beyond that, all keys are reported.
const UNSETTLED_MAX: usize = 10_000;

/// How long the peers have to respond, in addition to a round trip. The subscriptions' tick waits meanwhile.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(300);

/// Receives the changed keys (`None`: any key may have changed) and their
/// [writer](crate::coordinator::caller::CallerState::writer). It must not block.
pub type Listener = Box<dyn Fn(Option<&[StorageKey]>, u64) + Send + Sync>;

/// The interests of this node, and those of other nodes in its writes.
pub struct Interests {
    peers: Peers,
    replica: Arc<Replica>,
    /// Whether any node is interested in anything.
    is_active: AtomicBool,
    activated: Notify,
    state: Mutex<State>,
    /// The latest [`Subscriber::settled`] and [`Subscriber::settled_at_prompt_nodes`].
    settled: watch::Sender<(u64, u64)>,
    listener: OnceLock<Listener>,
}

#[derive(Default)]
struct State {
    subscriber: Subscriber,
    subscriptions: Subscriptions,
    waiters: HashMap<StorageKey, SmallVec<[Arc<Inbox>; 1]>>,
    /// The changes for each open feed, by its number.
    feeds: HashMap<usize, Unread>,
    /// The keys to report again at the next tick, and at the one after it.
    unsettled: [Vec<StorageKey>; 2],
    /// The flushes and swaps that have been reported.
    databases: Option<(Databases, [u64; DATABASES as usize])>,
    publishes_expiry: bool,
    publishes_field_expiry: bool,
}

struct Inbox {
    topic: Topic,
    changed: Notify,
    /// The latest wake-up that no attempt has used yet.
    wake_up: Mutex<Option<WakeUp>>,
}

/// A registered interest in one key. Dropping it ends the registration.
pub struct Interest {
    interests: Arc<Interests>,
    key: StorageKey,
    inbox: Arc<Inbox>,
    version: u64,
}

impl Interest {
    /// Waits until every later change will be reported. That takes at most two request timeouts.
    pub async fn registered(&self) {
        self.interests.topics_registered(self.version).await;
    }

    /// Waits until the key has changed through any node, or a change may have been missed.
    pub async fn changed(&self) {
        self.inbox.changed.notified().await;
    }

    /// Ends the wake-up that this node holds, if any. Unless a client has used it, it goes to the next node.
    pub fn end_wake_up(&self, is_used: bool) {
        let wake_up = self.inbox.wake_up.lock().take();
        wake_up.into_iter().filter(|_| !is_used).for_each(|wake_up| self.interests.pass_on(wake_up));
    }
}

impl Drop for Interest {
    fn drop(&mut self) {
        self.end_wake_up(false);
        let state = &mut *self.interests.state.lock();
        state.subscriber.release(self.inbox.topic);
        let Some(waiters) = state.waiters.get_mut(&self.key) else { return };
        if let Some(at) = waiters.iter().position(|inbox| Arc::ptr_eq(inbox, &self.inbox)) {
            waiters.swap_remove(at);
        }
        if waiters.is_empty() {
            state.waiters.remove(&self.key);
        }
    }
}

/// The median round trip to the reachable nodes of this region.
fn median_round_trip(view: &View) -> Duration {
    let near = view.nodes.iter().filter(|node| !node.is_distant && node.is_reachable());
    let mut round_trips = Vec::from_iter(near.filter_map(|node| Some(node.link.as_ref()?.round_trip())));
    round_trips.sort_unstable();
    round_trips.get(round_trips.len() / 2).copied().unwrap_or_default()
}

impl Interests {
    pub(super) fn new(peers: Peers, replica: Arc<Replica>) -> Arc<Interests> {
        let (is_active, activated, state, settled, listener) = Default::default();
        let interests = Arc::new(Interests { peers, replica, is_active, activated, state, settled, listener });
        let weak = Arc::downgrade(&interests);
        interests.replica.set_on_late_copy(Box::new(move |key| {
            weak.upgrade().inspect(|interests| interests.report_later(std::slice::from_ref(key)));
        }));
        interests
    }

    /// Registers an interest in a key. The nodes that name the same `line` share its changes, instead of each getting all.
    pub fn register(self: &Arc<Self>, key: StorageKey, line: Option<u32>) -> Interest {
        let topic = line.map_or(Topic::of(key.token()), |line| Topic::line(key.token(), line));
        let inbox = Arc::new(Inbox { topic, changed: Notify::new(), wake_up: Mutex::default() });
        self.state.lock().waiters.entry(key.clone()).or_default().push(inbox.clone());
        Interest { interests: self.clone(), key, inbox, version: self.hold_topics([topic]) }
    }

    /// Handles a wake-up from another node.
    pub(super) fn take_wake_up(&self, wake_up: WakeUp) {
        let waiters = self.state.lock().waiters.get(&wake_up.key).cloned();
        let Some(inbox) = waiters.iter().flatten().find(|inbox| inbox.topic == wake_up.topic) else {
            return self.pass_on(wake_up);
        };
        *inbox.wake_up.lock() = Some(wake_up);
        inbox.changed.notify_one();
    }

    /// Sends a wake-up to the next node that can be relied on. The doubtful ones before it get one that ends with them.
    fn pass_on(&self, mut wake_up: WakeUp) {
        let view = self.peers.view();
        while let Some(tag) = wake_up.candidates.pop() {
            let Some(node) = view.node_of_tag(tag) else { continue };
            let Some(link) = &node.link else { continue };
            if node.is_in_service() && node.responds() {
                return link.tell(wake_up.body());
            }
            link.tell(WakeUp { candidates: Vec::new(), ..wake_up.clone() }.body());
        }
    }

    /// Sets the listener for the changes of all held topics. A second call changes nothing.
    pub fn set_listener(&self, listener: Listener) {
        let _ = self.listener.set(listener);
    }

    /// Holds some topics, and returns the version to pass to [`Interests::topics_registered`].
    pub fn hold_topics(&self, topics: impl IntoIterator<Item = Topic>) -> u64 {
        let state = &mut *self.state.lock();
        let version = topics.into_iter().map(|topic| state.subscriber.hold(topic)).max().unwrap_or(0);
        self.follow_interests(state);
        version
    }

    /// Undoes [`Interests::hold_topics`].
    pub fn release_topics(&self, topics: impl IntoIterator<Item = Topic>) {
        let state = &mut *self.state.lock();
        topics.into_iter().for_each(|topic| state.subscriber.release(topic));
    }

    /// Waits until every later change of the topics up to this version will be reported.
    pub async fn topics_registered(self: &Arc<Self>, version: u64) {
        self.wait_until_settled(|(everywhere, _)| *everywhere >= version).await;
    }

    /// Like [`Interests::topics_registered`], but does not wait for slow nodes. Returns false if it has left one out.
    pub async fn topics_registered_promptly(self: &Arc<Self>, version: u64) -> bool {
        self.wait_until_settled(|(_, at_prompt_nodes)| *at_prompt_nodes >= version).await;
        self.settled.borrow().0 >= version
    }

    async fn wait_until_settled(self: &Arc<Self>, is_enough: impl Fn(&(u64, u64)) -> bool) {
        if !is_enough(&self.settled.borrow()) {
            self.request_topics();
            // The sender lives in `self`, so waiting cannot fail.
            let _ = self.settled.subscribe().wait_for(is_enough).await;
        }
    }

    /// Sets whether keyspace events need this node to look for expired keys and hash fields.
    pub fn set_publishes_expiry(&self, of_keys: bool, of_fields: bool) {
        let state = &mut *self.state.lock();
        (state.publishes_expiry, state.publishes_field_expiry) = (of_keys, of_fields);
        self.follow_interests(state);
    }

    /// Turns the reports and the search for expired keys on or off.
    fn follow_interests(&self, state: &State) {
        let is_active = !state.subscriber.is_empty() || !state.subscriptions.is_empty();
        if self.is_active.load(Relaxed) != is_active {
            self.is_active.store(is_active, Relaxed);
            self.activated.notify_one();
        }
        let wants_keys =
            state.publishes_expiry || state.subscriber.has(Topic::Expiry) || state.subscriptions.has(Topic::Expiry);
        self.replica.expired.watch_keys(wants_keys.then(|| self.replica.clock.now_ms()));
        let wants_expiry = wants_keys || state.publishes_field_expiry;
        if wants_expiry != self.replica.expired.is_watched() {
            self.replica.expired.watch(wants_expiry.then(|| self.replica.clock.now_ms()));
        }
    }

    /// Sends the requests for new topics and the renewals that are due.
    fn request_topics(self: &Arc<Self>) {
        let view = self.peers.view();
        let others = || view.nodes.iter().filter(|node| node.link.is_some() && !node.is_dead);
        let requests = {
            let state = &mut *self.state.lock();
            state.databases.get_or_insert_with(|| self.flushes_and_swaps());
            let requests = state.subscriber.requests(others().map(|node| node.id), random_u64());
            self.show_settled(&state.subscriber);
            requests
        };
        let median = LazyCell::new(|| median_round_trip(&view));
        for (id, mut request) in requests {
            let node = others().find(|node| node.id == id && node.is_reachable());
            // A node that keeps pausing raises the estimate of its own link, and would never be late by that.
            let round_trip = node.and_then(|node| match node.link.as_ref()? {
                link if node.is_distant => Some(link.round_trip()),
                link => link.least_round_trip(),
            });
            let late_at = Instant::now() + LATE_AFTER + 2 * round_trip.unwrap_or_default().max(*median);
            let (interests, session) = (self.clone(), request.session);
            let done = move |response: Option<Bytes>| {
                let sent = response.and_then(|response| decode::<Option<u64>>(&response)).flatten();
                let has_missed = {
                    let subscriber = &mut interests.state.lock().subscriber;
                    subscriber.timed(id, session, Instant::now() > late_at);
                    let has_missed = subscriber.responded(id, session, sent);
                    interests.show_settled(subscriber);
                    has_missed
                };
                if has_missed {
                    interests.deliver(None, 0);
                }
                interests.request_topics();
            };
            match node.and_then(|node| Some((node.link.as_ref()?, node.is_distant))) {
                Some((link, is_distant)) => {
                    // This node joins no line in another region. The blocked clients of that region would otherwise
                    // wait while a wake-up travels here and back.
                    for topic in request.topics.iter_mut().filter(|_| is_distant) {
                        *topic = topic.without_line();
                    }
                    link.call(body(&request), self.peers.request_timeout(), Box::new(move |got| done(got.ok())))
                }
                None => done(None),
            }
        }
    }

    /// Renews and ends subscriptions, forever.
    pub(super) async fn watch(self: &Arc<Self>) {
        loop {
            while !self.is_active.load(Relaxed) {
                self.activated.notified().await;
            }
            tokio::time::sleep(TICK).await;
            let lost = self.state.lock().subscriber.lost().copied().collect();
            let isolated = find_isolated(&self.peers, lost).await;
            let view = self.peers.view();
            let (has_missed, unsettled) = {
                let state = &mut *self.state.lock();
                let is_member = |id: &NodeId| view.node_of(id).is_some_and(|node| !node.is_dead);
                let is_lost = state.subscriber.tick(is_member, isolated);
                state.subscriptions.tick();
                self.follow_interests(state);
                let is_flushed = self.has_missed_reset(state);
                state.databases.take_if(|_| state.subscriber.is_empty());
                state.unsettled.swap(0, 1);
                (is_lost || is_flushed, std::mem::take(&mut state.unsettled[1]))
            };
            if has_missed {
                self.deliver(None, 0);
            }
            self.report((unsettled.len() < UNSETTLED_MAX).then_some(&unsettled[..]), 0);
            self.request_topics();
        }
    }

    /// Whether a flush or swap has yet to be delivered. Gossip may bring one after the node that ran it has reported it.
    fn has_missed_reset(&self, state: &mut State) -> bool {
        let databases = self.flushes_and_swaps();
        state.databases.replace(databases).is_some_and(|known| known != databases)
    }

    fn flushes_and_swaps(&self) -> (Databases, [u64; DATABASES as usize]) {
        (self.peers.membership.databases(), std::array::from_fn(|database| self.replica.flush_digest(database as u8)))
    }

    /// Serves the subscription of another node.
    pub(super) fn serve_subscribe(&self, from: NodeId, request: Subscribe) -> Option<u64> {
        if request.topics.contains(&Topic::Unsettled) {
            self.report_unsettled();
        }
        let state = &mut *self.state.lock();
        let sent = state.subscriptions.subscribe(from, request);
        self.follow_interests(state);
        sent
    }

    /// Handles a report from another node.
    pub(super) fn take_report(&self, from: NodeId, report: &Report) {
        self.deliver(report.keys.as_deref(), 0);
        // A feed relies on having the keys of every report that is counted.
        self.state.lock().subscriber.received(from, report.session);
    }

    /// Notifies this node's waiters and its listener of a change.
    fn deliver(&self, keys: Option<&[StorageKey]>, writer: u64) {
        {
            let state = &mut *self.state.lock();
            state.feeds.values_mut().for_each(|unread| unread.add(keys));
            let wake = |inbox: &Arc<Inbox>| inbox.changed.notify_one();
            if let Some(keys) = keys {
                keys.iter().filter_map(|key| state.waiters.get(key)).flatten().for_each(wake);
            } else {
                state.databases = state.databases.map(|_| self.flushes_and_swaps());
                state.waiters.values().flatten().for_each(wake);
            }
        }
        self.listener.get().into_iter().for_each(|listener| listener(keys, writer));
    }

    /// Tells all interested nodes that some keys have changed; `None` stands for all keys.
    pub fn report(&self, keys: Option<&[StorageKey]>, writer: u64) {
        if !self.is_active.load(Relaxed) || keys.is_some_and(<[StorageKey]>::is_empty) {
            return;
        }
        // The archives of request IDs are no keys to clients.
        if let Some(keys) = keys.filter(|keys| keys.iter().any(is_archive)) {
            let visible: Vec<StorageKey> = keys.iter().filter(|key| !is_archive(key)).cloned().collect();
            return self.report(Some(&visible), writer);
        }
        let (reports, view) = (self.state.lock().subscriptions.reports(keys), self.peers.view());
        for (id, report) in reports {
            view.node_of(&id).and_then(|node| node.link.as_ref()).inspect(|link| link.tell(body(&report)));
        }
        let wake_ups = self.state.lock().subscriptions.wake_ups(keys.unwrap_or_default());
        wake_ups.into_iter().for_each(|wake_up| self.pass_on(wake_up));
        self.deliver(keys, writer);
    }

    /// Reports some keys after one or two ticks.
    fn report_later(&self, keys: &[StorageKey]) {
        if !keys.is_empty() && self.is_active.load(Relaxed) {
            let waiting = &mut self.state.lock().unsettled[1];
            waiting.extend(keys.iter().take(UNSETTLED_MAX - waiting.len()).cloned());
        }
    }

    /// Reports the keys that wait for a tick. They are still reported at that tick too.
    fn report_unsettled(&self) {
        let unsettled = self.state.lock().unsettled.clone();
        for keys in &unsettled {
            self.report((keys.len() < UNSETTLED_MAX).then_some(&keys[..]), 0);
        }
    }

    /// Reports the changes of writes that have ended.
    #[inline]
    fn report_changes(&self, changes: Changes, writer: u64) {
        if !self.is_active.load(Relaxed) {
            return;
        }
        self.report_later(&changes.unsettled);
        self.report((!changes.is_incomplete).then_some(&changes.keys[..]), writer);
    }

    /// Publishes the settled version. It can decrease, because a node that was unreachable may lack the latest topics
    /// when it responds again.
    fn show_settled(&self, subscriber: &Subscriber) {
        let now = (subscriber.settled(), subscriber.settled_at_prompt_nodes());
        self.settled.send_if_modified(|settled| now != std::mem::replace(settled, now));
    }
}

/// Finds the `candidates` that no peer reaches, and whose writes therefore cannot become visible here without a repair.
/// All other nodes that this one hears have to confirm that, and have to be a majority, because clients on the smaller
/// side of a network partition should not keep their caches.
async fn find_isolated(peers: &Peers, candidates: Vec<NodeId>) -> BTreeSet<NodeId> {
    let view = peers.view();
    let members = || view.nodes.iter().filter(|node| !node.is_dead);
    // A node that can still call a peer, although no peer can call it, refutes the failure detector's suspicion.
    let is_silent =
        |node: &&Node| candidates.contains(&node.id) && !node.standing().is_heard() && node.health.is_suspected();
    let mut silent: Vec<&Node> = members().filter(is_silent).collect();
    let witnesses: Vec<_> =
        members().filter(|node| node.standing().is_heard()).filter_map(|node| node.link.as_ref()).collect();
    let can_confirm = witnesses.len() + 1 >= majority(members().count());
    if silent.is_empty() || !can_confirm {
        return BTreeSet::new();
    }
    let (time, mut responses) = (RESPONSE_TIME_MAX + peers.round_trip(), Vec::new());
    for link in witnesses {
        let (sender, response) = oneshot::channel();
        // The caller stops waiting at the first failure.
        link.call(Control::Heartbeat.encode_probe(), time, Box::new(move |body| drop(sender.send(body.ok()))));
        responses.push(response);
    }
    for response in responses {
        match response.await.ok().flatten().map(|body| Control::decode(&body)) {
            Some(Ok(Control::Unheard(unheard))) => silent.retain(|node| unheard.contains(&node.tag)),
            _ => return BTreeSet::new(),
        }
    }
    silent.iter().map(|node| node.id).collect()
}
