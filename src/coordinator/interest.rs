//! Tells blocked clients and client-side caches that keys have changed. It drives [`crate::dynamo::interest`].
//!
//! # Contract
//! - A change is reported after its write has ended or its transaction has committed, and before its client gets a
//!   reply. By then, local waiters have been notified, but the reports to other nodes may still be in transit.
//! - A write that has failed, or whose quorums do not overlap, may become visible later, so it is reported again after
//!   a second or two. A copy that arrives even later, by repair or handoff, is reported by the node that receives it.
//!   The writes of a recovered transaction are reported by the node that has recovered it.
//! - A key may be reported although it has not changed, but a pop that finds nothing is never reported.
//! - While no node is interested, a batch of writes costs two relaxed loads, and no timer runs.

mod isolation;
pub(super) mod writes;

use super::peers::Peers;
use crate::domain::causality::NodeId;
use crate::domain::key::databases::Databases;
use crate::domain::key::{DATABASES, StorageKey};
use crate::dynamo::interest::{Changes, Subscriber, Subscriptions};
use crate::dynamo::message::interest::{Report, Subscribe, Topic, body};
use crate::dynamo::message::transaction::decode;
use crate::replica::Replica;
use crate::runtime::env::random_u64;
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The time between two renewals of a subscription.
const TICK: Duration = Duration::from_secs(1);

/// The maximum number of keys that wait to be reported a second time. Beyond that, all keys are reported.
const UNSETTLED_MAX: usize = 10_000;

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
    /// The latest [`Subscriber::settled`].
    settled: watch::Sender<u64>,
    listener: OnceLock<Listener>,
}

#[derive(Default)]
struct State {
    subscriber: Subscriber,
    subscriptions: Subscriptions,
    waiters: HashMap<StorageKey, SmallVec<[Arc<Notify>; 1]>>,
    /// The keys to report again at the next tick, and at the one after it.
    unsettled: [Vec<StorageKey>; 2],
    /// The flushes and swaps that have been reported.
    databases: Option<(Databases, [u64; DATABASES as usize])>,
    publishes_expiry: bool,
    publishes_field_expiry: bool,
}

/// A registered interest in one key. Dropping it ends the registration.
pub struct Interest {
    interests: Arc<Interests>,
    key: StorageKey,
    wake: Arc<Notify>,
    version: u64,
}

impl Interest {
    /// Waits until every later change will be reported. That takes at most two request timeouts.
    pub async fn registered(&self) {
        self.interests.topics_registered(self.version).await;
    }
}

impl Drop for Interest {
    fn drop(&mut self) {
        let state = &mut *self.interests.state.lock();
        state.subscriber.release(Topic::of(self.key.token()));
        let Some(waiters) = state.waiters.get_mut(&self.key) else { return };
        if let Some(at) = waiters.iter().position(|wake| Arc::ptr_eq(wake, &self.wake)) {
            waiters.swap_remove(at);
        }
        if waiters.is_empty() {
            state.waiters.remove(&self.key);
        }
    }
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

    /// Notifies `wake` after each change to a key through any node, and whenever a change may have been missed.
    pub fn register(self: &Arc<Self>, key: StorageKey, wake: Arc<Notify>) -> Interest {
        self.state.lock().waiters.entry(key.clone()).or_default().push(wake.clone());
        let version = self.hold_topics([Topic::of(key.token())]);
        self.request_topics();
        Interest { interests: self.clone(), key, wake, version }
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
        if *self.settled.borrow() < version {
            self.request_topics();
            // The sender lives in `self`, so waiting cannot fail.
            let mut settled = self.settled.subscribe();
            let _ = settled.wait_for(|settled| *settled >= version).await;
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
        for (id, request) in requests {
            let (interests, session) = (self.clone(), request.session);
            let done = move |response: Option<Bytes>| {
                let sent = response.and_then(|response| decode::<Option<u64>>(&response)).flatten();
                let has_missed = {
                    let subscriber = &mut interests.state.lock().subscriber;
                    let has_missed = subscriber.responded(id, session, sent);
                    interests.show_settled(subscriber);
                    has_missed
                };
                if has_missed {
                    interests.deliver(None, 0);
                }
                interests.request_topics();
            };
            let link = others().find(|node| node.id == id && node.is_reachable()).and_then(|node| node.link.as_ref());
            match link {
                Some(link) => {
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
            let isolated = isolation::isolated(&self.peers, lost).await;
            let view = self.peers.view();
            let (has_missed, unsettled) = {
                let state = &mut *self.state.lock();
                let is_member = |id: &NodeId| view.index_of(id).is_some_and(|at| !view.nodes[at].is_dead);
                let is_lost = state.subscriber.tick(is_member, isolated);
                state.subscriptions.tick();
                self.follow_interests(state);
                // Gossip may bring a flush after the node that ran it has reported it.
                let databases = self.flushes_and_swaps();
                let is_flushed = state.databases.replace(databases).is_some_and(|known| known != databases);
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

    fn flushes_and_swaps(&self) -> (Databases, [u64; DATABASES as usize]) {
        (self.peers.membership.databases(), std::array::from_fn(|database| self.replica.flush_digest(database as u8)))
    }

    /// Serves the subscription of another node.
    pub(super) fn serve_subscribe(&self, from: NodeId, request: Subscribe) -> Option<u64> {
        let state = &mut *self.state.lock();
        let sent = state.subscriptions.subscribe(from, request);
        self.follow_interests(state);
        sent
    }

    /// Handles a report from another node.
    pub(super) fn take_report(&self, from: NodeId, report: &Report) {
        self.state.lock().subscriber.received(from, report.session);
        self.deliver(report.keys.as_deref(), 0);
    }

    /// Notifies this node's waiters and its listener of a change.
    fn deliver(&self, keys: Option<&[StorageKey]>, writer: u64) {
        {
            let state = &mut *self.state.lock();
            let wake = |wake: &Arc<Notify>| wake.notify_one();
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
        let (reports, view) = (self.state.lock().subscriptions.reports(keys), self.peers.view());
        for (id, report) in reports {
            view.index_of(&id).and_then(|at| view.nodes[at].link.as_ref()).inspect(|link| link.tell(body(&report)));
        }
        self.deliver(keys, writer);
    }

    /// Reports some keys after one or two ticks.
    fn report_later(&self, keys: &[StorageKey]) {
        if !keys.is_empty() && self.is_active.load(Relaxed) {
            let waiting = &mut self.state.lock().unsettled[1];
            waiting.extend(keys.iter().take(UNSETTLED_MAX - waiting.len()).cloned());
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
        let now = subscriber.settled();
        self.settled.send_if_modified(|settled| now > std::mem::replace(settled, now));
    }
}
