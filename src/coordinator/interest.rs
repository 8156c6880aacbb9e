//! Tells blocked clients and client-side caches that keys have changed. It drives [`crate::dynamo::interest`].
//!
//! # Contract
//! - A change is reported after its write has ended or its transaction has committed, and before its client gets a
//!   reply. By then, local waiters have been notified, but the reports to other nodes may still be in transit.
//! - A write that has failed, or whose quorums do not overlap, may become visible later, so it is reported again after
//!   a second or two. A copy that arrives even later, by repair or handoff, is reported by the node that receives it.
//! - A key may be reported although it has not changed, but a pop that finds nothing is never reported.
//! - While no node is interested, a batch of writes costs two relaxed loads, and no timer runs.

pub mod state;
pub(super) mod writes;

use super::Coordinator;
use crate::domain::causality::NodeId;
use crate::domain::key::databases::Databases;
use crate::domain::key::{DATABASES, StorageKey};
use crate::dynamo::interest::Changes;
use crate::dynamo::message::interest::{Report, Subscribe, Topic, body};
use crate::dynamo::message::transaction::decode;
use crate::runtime::env::random_u64;
use bytes::Bytes;
use state::{Listener, State};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::Notify;

/// The time between two renewals of a subscription.
const TICK: Duration = Duration::from_secs(1);

/// The maximum number of keys that wait to be reported a second time. Beyond that, all keys are reported.
const UNSETTLED_MAX: usize = 10_000;

/// A registered interest in one key. Dropping it ends the registration.
pub struct Interest {
    coordinator: Arc<Coordinator>,
    key: StorageKey,
    wake: Arc<Notify>,
    version: u64,
}

impl Interest {
    /// Waits until every later change will be reported. That takes at most two request timeouts.
    pub async fn registered(&self) {
        self.coordinator.topics_registered(self.version).await;
    }
}

impl Drop for Interest {
    fn drop(&mut self) {
        let state = &mut *self.coordinator.interests.state.lock();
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

impl Coordinator {
    /// Notifies `wake` after each change to a key through any node, and whenever a change may have been missed.
    pub fn register_interest(self: &Arc<Self>, key: StorageKey, wake: Arc<Notify>) -> Interest {
        self.interests.state.lock().waiters.entry(key.clone()).or_default().push(wake.clone());
        let version = self.hold_topics([Topic::of(key.token())]);
        self.request_topics();
        Interest { coordinator: self.clone(), key, wake, version }
    }

    /// Sets the listener for the changes of all held topics. A second call changes nothing.
    pub fn set_change_listener(&self, listener: Listener) {
        let _ = self.interests.listener.set(listener);
    }

    /// Holds some topics, and returns the version to pass to [`Coordinator::topics_registered`].
    pub fn hold_topics(&self, topics: impl IntoIterator<Item = Topic>) -> u64 {
        let state = &mut *self.interests.state.lock();
        let version = topics.into_iter().map(|topic| state.subscriber.hold(topic)).max().unwrap_or(0);
        self.follow_interests(state);
        version
    }

    /// Undoes [`Coordinator::hold_topics`].
    pub fn release_topics(&self, topics: impl IntoIterator<Item = Topic>) {
        let state = &mut *self.interests.state.lock();
        topics.into_iter().for_each(|topic| state.subscriber.release(topic));
    }

    /// Waits until every later change of the topics up to this version will be reported.
    pub async fn topics_registered(self: &Arc<Self>, version: u64) {
        if *self.interests.settled.borrow() < version {
            self.request_topics();
            // The sender lives in `self`, so waiting cannot fail.
            let mut settled = self.interests.settled.subscribe();
            let _ = settled.wait_for(|settled| *settled >= version).await;
        }
    }

    /// Sets whether keyspace events need this node to look for expired keys and hash fields.
    pub fn set_publishes_expiry(&self, of_keys: bool, of_fields: bool) {
        let state = &mut *self.interests.state.lock();
        (state.publishes_expiry, state.publishes_field_expiry) = (of_keys, of_fields);
        self.follow_interests(state);
    }

    /// Turns the reports and the search for expired keys on or off.
    fn follow_interests(&self, state: &State) {
        let is_active = !state.subscriber.is_empty() || !state.subscriptions.is_empty();
        if self.interests.is_active.load(Relaxed) != is_active {
            self.interests.is_active.store(is_active, Relaxed);
            self.interests.activated.notify_one();
        }
        let wants_keys =
            state.publishes_expiry || state.subscriber.has(Topic::Expiry) || state.subscriptions.has(Topic::Expiry);
        self.replica.expired.watch_keys(wants_keys.then(|| self.now_ms()));
        let wants_expiry = wants_keys || state.publishes_field_expiry;
        if wants_expiry != self.replica.expired.is_watched() {
            self.replica.expired.watch(wants_expiry.then(|| self.now_ms()));
        }
    }

    /// Sends the requests for new topics and the renewals that are due.
    fn request_topics(self: &Arc<Self>) {
        let view = self.view();
        let others = || view.nodes.iter().filter(|node| node.link.is_some() && !node.is_dead);
        let requests = {
            let state = &mut *self.interests.state.lock();
            state.databases.get_or_insert_with(|| self.flushes_and_swaps());
            let requests = state.subscriber.requests(others().map(|node| node.id), random_u64());
            self.interests.show_settled(&state.subscriber);
            requests
        };
        for (id, request) in requests {
            let (coordinator, session) = (self.clone(), request.session);
            let done = move |response: Option<Bytes>| {
                let sent = response.and_then(|response| decode::<Option<u64>>(&response)).flatten();
                let has_missed = {
                    let subscriber = &mut coordinator.interests.state.lock().subscriber;
                    let has_missed = subscriber.responded(id, session, sent);
                    coordinator.interests.show_settled(subscriber);
                    has_missed
                };
                if has_missed {
                    coordinator.deliver(None, 0);
                }
                coordinator.request_topics();
            };
            let link = others().find(|node| node.id == id && node.is_reachable()).and_then(|node| node.link.as_ref());
            match link {
                Some(link) => link.call(body(&request), self.request_timeout(), Box::new(move |got| done(got.ok()))),
                None => done(None),
            }
        }
    }

    /// Renews and ends subscriptions, forever.
    pub(super) async fn watch_interests(self: &Arc<Self>) {
        loop {
            while !self.interests.is_active.load(Relaxed) {
                self.interests.activated.notified().await;
            }
            tokio::time::sleep(TICK).await;
            let view = self.view();
            let (has_missed, unsettled) = {
                let state = &mut *self.interests.state.lock();
                let is_lost = state.subscriber.tick(|id| view.index_of(id).is_some_and(|at| !view.nodes[at].is_dead));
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
        (self.databases(), std::array::from_fn(|database| self.replica.flush_digest(database as u8)))
    }

    /// Serves the subscription of another node.
    pub(super) fn serve_subscribe(&self, from: NodeId, request: Subscribe) -> Option<u64> {
        let state = &mut *self.interests.state.lock();
        let sent = state.subscriptions.subscribe(from, request);
        self.follow_interests(state);
        sent
    }

    /// Handles a report from another node.
    pub(super) fn take_report(&self, from: NodeId, report: &Report) {
        self.interests.state.lock().subscriber.received(from, report.session);
        self.deliver(report.keys.as_deref(), 0);
    }

    /// Notifies this node's waiters and its listener of a change.
    fn deliver(&self, keys: Option<&[StorageKey]>, writer: u64) {
        {
            let state = &mut *self.interests.state.lock();
            let wake = |wake: &Arc<Notify>| wake.notify_one();
            if let Some(keys) = keys {
                keys.iter().filter_map(|key| state.waiters.get(key)).flatten().for_each(wake);
            } else {
                state.databases = state.databases.map(|_| self.flushes_and_swaps());
                state.waiters.values().flatten().for_each(wake);
            }
        }
        self.interests.listener.get().into_iter().for_each(|listener| listener(keys, writer));
    }

    /// Tells all interested nodes that some keys have changed; `None` stands for all keys.
    pub fn report(&self, keys: Option<&[StorageKey]>, writer: u64) {
        if !self.interests.is_active.load(Relaxed) || keys.is_some_and(<[StorageKey]>::is_empty) {
            return;
        }
        let (reports, view) = (self.interests.state.lock().subscriptions.reports(keys), self.view());
        for (id, report) in reports {
            view.index_of(&id).and_then(|at| view.nodes[at].link.as_ref()).inspect(|link| link.tell(body(&report)));
        }
        self.deliver(keys, writer);
    }

    /// Reports some keys after one or two ticks.
    pub(super) fn report_later(&self, keys: &[StorageKey]) {
        if !keys.is_empty() && self.interests.is_active.load(Relaxed) {
            let waiting = &mut self.interests.state.lock().unsettled[1];
            waiting.extend(keys.iter().take(UNSETTLED_MAX - waiting.len()).cloned());
        }
    }

    /// Reports the changes of writes that have ended.
    #[inline]
    fn report_changes(&self, changes: Changes, writer: u64) {
        if !self.interests.is_active.load(Relaxed) {
            return;
        }
        self.report_later(&changes.unsettled);
        self.report((!changes.is_incomplete).then_some(&changes.keys[..]), writer);
    }
}
