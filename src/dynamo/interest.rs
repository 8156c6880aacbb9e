//! Interest registration: how a node learns that a key was changed through another node.
//!
//! A node subscribes to [topics](Topic) at every other node. The node whose client has written a key reports it to the
//! subscribers once the write has ended, so a read that follows the report sees the write. The ring plays no part.
//!
//! - Keys share 65,536 buckets. That bounds every table here, and the subscriber ignores the keys that it does not need.
//! - A subscriber renews each subscription once per tick with one small request. The response counts the reports that
//!   were sent, which reveals a lost one within three ticks.
//! - A subscriber must assume that every key has changed when it loses a subscription, at each tick while it has none at
//!   some node, and when it has one again.
//! - The exception is a node that is *isolated*, because no peer reaches it. Its writes can arrive only by repair, which
//!   reports them, so the subscriber assumes changes just once more.
//! - Of the nodes whose clients compete for a key's elements, each change [wakes](WakeUp) one. Its pop is a change too, so
//!   the wake-ups continue until a client finds nothing. A lost one is not noticed here.
//! - A topic that is no longer held stays subscribed for a few ticks, so holding it again costs no round trip.

use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::key::StorageKey;
use crate::dynamo::message::interest::{Report, Subscribe, Topic, WakeUp, prefix_hashes};
use foldhash::HashSet;
use indexmap::IndexMap;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64;

/// The number of ticks after which an unrenewed subscription ends. Unused topics are also removed at this interval.
const TICKS_MAX: u64 = 10;

/// A node is slow once it has been late this much more often than prompt.
const LATENESS_MAX: u8 = 4;

/// The most keys in one report. Even the longest keys then fit into a frame.
const REPORT_KEYS_MAX: usize = 256;

/// The most memory for the [`Unread`] keys of one reader, and what each key needs besides its bytes.
const UNREAD_BYTES_MAX: usize = 32 << 20;
const UNREAD_KEY_BYTES: usize = 64;

/// The changed keys that a reader has yet to fetch. At first, any key may have changed.
#[derive(Debug, Default)]
pub struct Unread {
    keys: Option<HashSet<StorageKey>>,
    bytes: usize,
}

impl Unread {
    /// Adds some keys; `None` stands for all keys.
    pub fn add(&mut self, keys: Option<&[StorageKey]>) {
        let Some(unread) = &mut self.keys else { return };
        for key in keys.into_iter().flatten() {
            if !unread.contains(key) {
                // A clone could keep a whole frame in memory.
                unread.insert(StorageKey::any(key.database(), key.user_key()));
                self.bytes += key.as_bytes().len() + UNREAD_KEY_BYTES;
            }
        }
        if keys.is_none() || self.bytes > UNREAD_BYTES_MAX {
            self.keys = None;
        }
    }

    /// Removes the keys. Returns `None` if any key may have changed.
    pub fn take(&mut self) -> Option<HashSet<StorageKey>> {
        self.bytes = 0;
        self.keys.replace(HashSet::default())
    }
}

/// The keys that some writes have changed.
#[derive(Debug, Default)]
pub struct Changes {
    /// The keys, in the order of their writes.
    pub keys: Vec<StorageKey>,
    /// The subset of `keys` whose change may become visible only later.
    pub unsettled: Vec<StorageKey>,
    /// Whether keys are missing, because no node was interested when their writes began.
    pub is_incomplete: bool,
}

impl Changes {
    /// Adds the changes of later writes.
    pub fn append(&mut self, later: Changes) {
        self.keys.extend(later.keys);
        self.unsettled.extend(later.unsettled);
        self.is_incomplete |= later.is_incomplete;
    }
}

/// This node's interests, and its subscriptions at the other nodes.
#[derive(Default)]
pub struct Subscriber {
    /// The topics, ordered by version.
    topics: IndexMap<Topic, Held, foldhash::fast::RandomState>,
    /// Increases with each new topic.
    version: u64,
    ticks: u64,
    /// `None` until the first subscriptions are requested.
    sources: Option<BTreeMap<NodeId, Source>>,
    /// The nodes that were isolated at the latest tick.
    isolated: BTreeSet<NodeId>,
}

struct Held {
    version: u64,
    holders: usize,
    was_used: bool,
}

/// The subscription at one other node.
#[derive(Default)]
struct Source {
    session: u64,
    /// The topic version that the other node has confirmed; 0 if it must be sent all topics.
    confirmed: u64,
    /// The version of the request in flight.
    requested: Option<u64>,
    is_due: bool,
    is_lost: bool,
    has_unused_topics: bool,
    /// Rises with each late response, and falls with each prompt one.
    lateness: u8,
    received: u64,
    /// The number of reports that the other node had sent, according to its latest response.
    sent: u64,
    /// The value of `sent` at the latest tick.
    expected: u64,
}

impl Source {
    fn lose(&mut self) {
        *self = Source { is_lost: true, ..Source::default() };
    }
}

impl Subscriber {
    /// Holds a topic, and returns the version that has to be [settled](Subscriber::settled) for it.
    pub fn hold(&mut self, topic: Topic) -> u64 {
        let held = self.topics.entry(topic).or_insert_with(|| {
            self.version += 1;
            Held { version: self.version, holders: 0, was_used: true }
        });
        (held.holders, held.was_used) = (held.holders + 1, true);
        held.version
    }

    /// Undoes one [`Subscriber::hold`].
    pub fn release(&mut self, topic: Topic) {
        if let Some(held) = self.topics.get_mut(&topic) {
            held.holders = held.holders.saturating_sub(1);
        }
    }

    /// Whether this node is subscribed to a topic.
    pub fn has(&self, topic: Topic) -> bool {
        self.topics.contains_key(&topic)
    }

    /// Whether this node has no topics.
    pub fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// The topic version up to which every change is either reported or conservatively assumed to have happened.
    pub fn settled(&self) -> u64 {
        let live = self.sources.iter().flat_map(BTreeMap::values).filter(|source| !source.is_lost);
        live.map(|source| source.confirmed).min().unwrap_or(self.version)
    }

    /// Like [`Subscriber::settled`], but leaves out the nodes that keep responding late.
    pub fn settled_at_prompt_nodes(&self) -> u64 {
        let sources = self.sources.iter().flat_map(BTreeMap::values);
        let prompt = sources.filter(|source| !source.is_lost && source.lateness < LATENESS_MAX);
        prompt.map(|source| source.confirmed).min().unwrap_or(self.version)
    }

    /// Records whether a node has responded late.
    pub fn timed(&mut self, node: NodeId, session: u64, is_late: bool) {
        if let Some(Source { lateness, .. }) = self.source(node, session) {
            *lateness = if is_late { (*lateness + 1).min(2 * LATENESS_MAX) } else { lateness.saturating_sub(1) };
        }
    }

    /// The requests to send now, given the other nodes. `session` must differ from all earlier values.
    pub fn requests(&mut self, nodes: impl Iterator<Item = NodeId>, session: u64) -> Vec<(NodeId, Subscribe)> {
        if self.topics.is_empty() {
            return Vec::new();
        }
        // A node that appears after the first requests may already have changed keys, so its subscription starts as
        // lost.
        let is_lost = self.sources.is_some();
        let (sources, mut requests) = (self.sources.get_or_insert_default(), Vec::new());
        for node in nodes {
            let source = sources.entry(node).or_insert_with(|| Source { is_lost, is_due: true, ..Source::default() });
            let is_wanted = source.is_due || (!source.is_lost && source.confirmed < self.version);
            if source.requested.is_some() || !is_wanted {
                continue;
            }
            let is_first = source.confirmed == 0;
            if is_first {
                source.session = session;
            }
            let known = if std::mem::take(&mut source.has_unused_topics) { 0 } else { source.confirmed };
            let new = self.topics.iter().rev().take_while(|(_, held)| held.version > known);
            let topics = new.map(|(topic, _)| *topic).collect();
            (source.requested, source.is_due) = (Some(self.version), false);
            requests.push((node, Subscribe { session: source.session, is_first, is_complete: known == 0, topics }));
        }
        requests
    }

    /// Takes the response to a request, or `None` if it has failed. Returns whether changes may have been missed.
    pub fn responded(&mut self, node: NodeId, session: u64, sent: Option<u64>) -> bool {
        let Some(source) = self.source(node, session) else { return false };
        let was_lost = source.is_lost;
        match (source.requested.take(), sent) {
            (Some(version), Some(sent)) => (source.confirmed, source.sent, source.is_lost) = (version, sent, false),
            _ => source.lose(),
        }
        was_lost != source.is_lost
    }

    /// Counts a report.
    pub fn received(&mut self, node: NodeId, session: u64) {
        if let Some(source) = self.source(node, session) {
            source.received += 1;
        }
    }

    /// The session of the confirmed subscription at a node, and the number of reports that have arrived for it.
    pub fn progress(&self, node: &NodeId) -> Option<(u64, u64)> {
        let source = self.sources.as_ref()?.get(node).filter(|source| !source.is_lost && source.confirmed > 0)?;
        Some((source.session, source.received))
    }

    fn source(&mut self, node: NodeId, session: u64) -> Option<&mut Source> {
        self.sources.as_mut()?.get_mut(&node).filter(|source| source.session == session)
    }

    /// The nodes at which this node has no subscription.
    pub fn lost(&self) -> impl Iterator<Item = &NodeId> {
        self.sources.iter().flatten().filter(|(_, source)| source.is_lost).map(|(node, _)| node)
    }

    /// The nodes that were isolated at the latest tick, and have had no subscription since.
    pub fn isolated(&self) -> impl Iterator<Item = &NodeId> {
        self.lost().filter(|node| self.isolated.contains(node))
    }

    /// Advances one tick, and schedules the renewal of every subscription. Returns whether changes may have been
    /// missed.
    pub fn tick(&mut self, is_member: impl Fn(&NodeId) -> bool, isolated: BTreeSet<NodeId>) -> bool {
        self.ticks += 1;
        let was_isolated = std::mem::replace(&mut self.isolated, isolated);
        let count = self.topics.len();
        if self.ticks.is_multiple_of(TICKS_MAX) {
            self.topics.retain(|_, held| std::mem::take(&mut held.was_used) || held.holders > 0);
        }
        if self.topics.is_empty() {
            *self = Subscriber { version: self.version, ..Subscriber::default() };
        }
        let mut has_missed = false;
        self.sources.iter_mut().for_each(|sources| {
            sources.retain(|node, source| {
                if source.received < source.expected {
                    source.lose();
                }
                (source.expected, source.is_due) = (source.sent, true);
                source.has_unused_topics |= self.topics.len() < count;
                let stays_isolated = was_isolated.contains(node) && self.isolated.contains(node);
                has_missed |= (source.is_lost && !stays_isolated) || !is_member(node);
                is_member(node)
            });
        });
        has_missed
    }
}

/// The subscriptions of the other nodes at this one.
#[derive(Default)]
pub struct Subscriptions {
    nodes: BTreeMap<NodeId, Subscription>,
    wake_ups: u64,
}

struct Subscription {
    session: u64,
    topics: BTreeSet<Topic>,
    sent: u64,
    idle_ticks: u64,
}

impl Subscriptions {
    /// Serves a request, and returns its response.
    pub fn subscribe(&mut self, from: NodeId, request: Subscribe) -> Option<u64> {
        let Subscribe { session, is_first, is_complete, topics } = request;
        if is_first && self.nodes.get(&from).is_none_or(|old| old.session != session) {
            self.nodes.insert(from, Subscription { session, topics: BTreeSet::new(), sent: 0, idle_ticks: 0 });
        }
        let subscription = self.nodes.get_mut(&from).filter(|subscription| subscription.session == session)?;
        if is_complete {
            subscription.topics.clear();
        }
        subscription.topics.extend(topics);
        subscription.idle_ticks = 0;
        Some(subscription.sent)
    }

    /// The reports to send for some changed keys; `None` stands for all keys.
    pub fn reports(&mut self, keys: Option<&[StorageKey]>) -> Vec<(NodeId, Report)> {
        let mut reports = Vec::new();
        for (node, Subscription { session, topics, sent, .. }) in &mut self.nodes {
            let mut report = |keys| {
                *sent += 1;
                reports.push((*node, Report { session: *session, keys }));
            };
            let Some(keys) = keys else {
                report(None);
                continue;
            };
            let wants_all = topics.contains(&Topic::AllKeys);
            let has_prefixes = topics.range(Topic::Prefix(0)..=Topic::Prefix(u32::MAX)).next().is_some();
            let matches =
                |key: &StorageKey| prefix_hashes(key.user_key()).any(|hash| topics.contains(&Topic::Prefix(hash)));
            for keys in keys.chunks(REPORT_KEYS_MAX) {
                let wanted = keys.iter().filter(|key| {
                    wants_all || topics.contains(&Topic::of(key.token())) || (has_prefixes && matches(key))
                });
                let wanted: Vec<StorageKey> = wanted.cloned().collect();
                if !wanted.is_empty() {
                    report(Some(wanted));
                }
            }
        }
        reports
    }

    /// One wake-up for each line of each changed key. Successive ones start at different nodes.
    pub fn wake_ups(&mut self, keys: &[StorageKey]) -> Vec<WakeUp> {
        let mut wake_ups = Vec::new();
        for key in keys {
            let (mut lines, token) = (BTreeMap::<Topic, Vec<NodeTag>>::new(), key.token());
            for (node, subscription) in &self.nodes {
                for line in subscription.topics.range(Topic::line(token, 0)..=Topic::line(token, u32::MAX)) {
                    lines.entry(*line).or_default().push(node.tag());
                }
            }
            for (topic, mut candidates) in lines {
                // A plain rotation could fall into step with a workload's pushes and pops.
                self.wake_ups += 1;
                let first = xxh3_64(&self.wake_ups.to_le_bytes()) as usize % candidates.len();
                candidates.rotate_left(first);
                wake_ups.push(WakeUp { key: key.clone(), topic, candidates });
            }
        }
        wake_ups
    }

    /// Whether any node is subscribed to a topic.
    pub fn has(&self, topic: Topic) -> bool {
        self.nodes.values().any(|subscription| subscription.topics.contains(&topic))
    }

    /// Whether there are no subscriptions.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Ends the subscriptions that are no longer renewed.
    pub fn tick(&mut self) {
        self.nodes.retain(|_, subscription| {
            subscription.idle_ticks += 1;
            subscription.idle_ticks <= TICKS_MAX
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: NodeId = NodeId([1; 20]);
    const SUBSCRIBER: NodeId = NodeId([2; 20]);

    /// Delivers the pending requests. Returns whether changes may have been missed.
    fn exchange(subscriber: &mut Subscriber, source: &mut Subscriptions, session: u64) -> bool {
        let Some((_, request)) = subscriber.requests([SOURCE].into_iter(), session).pop() else { return false };
        subscriber.responded(SOURCE, request.session, source.subscribe(SUBSCRIBER, request))
    }

    fn tick(subscriber: &mut Subscriber) -> bool {
        subscriber.tick(|_| true, BTreeSet::new())
    }

    fn subscribed() -> (Subscriber, Subscriptions) {
        let (mut subscriber, mut source) = (Subscriber::default(), Subscriptions::default());
        let version = subscriber.hold(Topic::AllKeys);
        assert!(!exchange(&mut subscriber, &mut source, 1));
        assert_eq!(subscriber.settled(), version);
        (subscriber, source)
    }

    #[test]
    fn too_many_unread_keys_count_as_all_keys() {
        let (mut unread, key) =
            (Unread::default(), |number: u64| StorageKey::any(0, &number.to_le_bytes().repeat(1024)));
        assert_eq!(unread.take(), None);
        unread.add(Some(&vec![key(0); 5000]));
        assert_eq!(unread.take().map(|keys| keys.len()), Some(1));
        (0..5000).for_each(|number| unread.add(Some(&[key(number)])));
        assert_eq!(unread.take(), None);
    }

    #[test]
    fn a_change_wakes_one_node_of_each_line_and_is_reported_only_for_its_prefixes() {
        let (mut source, keys) = (Subscriptions::default(), [StorageKey::any(0, b"jobs:mail")]);
        let line = |line| Topic::line(keys[0].token(), line);
        for (node, topic) in (0..).zip([line(1), line(1), line(2), Topic::prefix(b"jobs:"), Topic::prefix(b"users:")]) {
            source.subscribe(
                NodeId([node; 20]),
                Subscribe { session: 1, is_first: true, is_complete: true, topics: vec![topic] },
            );
        }
        assert_eq!(Vec::from_iter(source.reports(Some(&keys)).iter().map(|(node, _)| node.0[0])), [3]);
        assert_eq!(Vec::from_iter(source.wake_ups(&keys).iter().map(|one| one.candidates.len())), [2, 1]);
        assert_eq!(BTreeSet::from_iter((0..20).map(|_| source.wake_ups(&keys)[0].candidates[1])).len(), 2);
    }

    #[test]
    fn only_a_node_that_keeps_responding_late_is_left_out() {
        let (mut subscriber, _) = subscribed();
        let version = subscriber.hold(Topic::Expiry);
        for _ in 0..LATENESS_MAX {
            assert!(subscriber.settled_at_prompt_nodes() < version);
            subscriber.timed(SOURCE, 1, true);
        }
        assert!(subscriber.settled_at_prompt_nodes() == version && subscriber.settled() < version);
    }

    #[test]
    fn a_lost_report_is_noticed_within_three_ticks() {
        for is_lost in [false, true] {
            let (mut subscriber, mut source) = subscribed();
            let reports = source.reports(None);
            if !is_lost {
                subscriber.received(SOURCE, reports[0].1.session);
            }
            let has_missed =
                (2..5).any(|session| tick(&mut subscriber) || exchange(&mut subscriber, &mut source, session));
            assert_eq!(has_missed, is_lost);
        }
    }

    #[test]
    fn a_subscriber_assumes_that_keys_changed_while_its_subscription_was_lost() {
        let (mut subscriber, mut source) = subscribed();
        (0..=TICKS_MAX).for_each(|_| source.tick());
        assert!(!tick(&mut subscriber));
        assert!(exchange(&mut subscriber, &mut source, 2), "the renewal fails");
        assert!(tick(&mut subscriber));
        assert!(exchange(&mut subscriber, &mut source, 3), "writes since the tick were not reported");
        assert!(source.has(Topic::AllKeys) && !tick(&mut subscriber));
    }

    #[test]
    fn an_isolated_node_is_assumed_to_change_keys_only_before_and_after_its_isolation() {
        let (mut subscriber, mut source) = subscribed();
        assert!(!tick(&mut subscriber));
        let missed = [false, true, true, true, false, true, true].map(|is_isolated| {
            let (_, request) = subscriber.requests([SOURCE].into_iter(), 2).remove(0);
            subscriber.responded(SOURCE, request.session, None);
            let isolated = subscriber.lost().copied().filter(|_| is_isolated).collect();
            subscriber.tick(|_| true, isolated)
        });
        assert_eq!(missed, [true, true, false, false, true, true, false]);
        assert!(exchange(&mut subscriber, &mut source, 3));
    }

    #[test]
    fn an_unused_topic_stays_subscribed_for_a_while_and_is_then_unsubscribed() {
        let (mut subscriber, mut source) = subscribed();
        let version = subscriber.hold(Topic::Expiry);
        assert!(subscriber.settled() < version);
        subscriber.release(Topic::Expiry);
        for ticks in 1..=2 * TICKS_MAX {
            assert!(!tick(&mut subscriber) && !exchange(&mut subscriber, &mut source, 1 + ticks));
            assert_eq!(source.has(Topic::Expiry), ticks < 2 * TICKS_MAX);
        }
        assert!(source.has(Topic::AllKeys));
    }
}
