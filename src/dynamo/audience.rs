//! Finds out which nodes have subscribers for a channel, so that a message is sent only to them.
//!
//! A node that publishes asks each other node for a list of its channels, and sends it every message until the list has
//! arrived. From then on, the other node announces each new channel, and its `SUBSCRIBE` waits for the confirmation.
//!
//! # Contract
//! - A list includes every channel whose announcement has been confirmed, for as long as the channel has subscribers.
//! - A list belongs to one [`Contact`]. A node that has restarted has forgotten which nodes rely on its announcements.
//! - Unsubscribing sends nothing. A publisher asks for a new list once enough messages have found no subscriber.
//! - Nothing is renewed, so subscriptions cost no messages while nothing changes. An announcement that has failed is
//!   repeated until it is confirmed.

use crate::domain::causality::NodeId;
use crate::dynamo::message::audience::Channels;
use std::collections::BTreeMap;

/// A list is replaced when this many messages, plus one for each of its entries, have found no subscriber. The lists
/// therefore cost less than the messages that they could have saved.
const WASTED_MAX: usize = 64;

/// Identifies a period of uninterrupted contact with a node. It changes when the link reconnects, and when the node is
/// marked as unreachable.
pub type Contact = (u64, (u64, u64));

/// The channels of the other nodes, as a publisher knows them.
#[derive(Default)]
pub struct Audience(BTreeMap<NodeId, Listener>);

#[derive(Default)]
struct Listener {
    list: Option<(Contact, Channels)>,
    /// While a list is requested, the channels that were announced since then. They can overtake the response.
    announced: Option<Channels>,
    /// How many more messages may find no subscriber before the list is replaced.
    wasted_left: usize,
}

impl Listener {
    fn list(&self, contact: Contact) -> Option<&Channels> {
        self.list.as_ref().filter(|(known, _)| *known == contact).map(|(_, channels)| channels)
    }
}

impl Audience {
    /// Whether a node may have subscribers for a channel, which is in this slot.
    pub fn may_want(&self, node: NodeId, contact: Contact, slot: u16, channel: &[u8]) -> bool {
        self.0
            .get(&node)
            .and_then(|listener| listener.list(contact))
            .is_none_or(|channels| channels.has_slot(slot) || channels.has_prefix_of(channel))
    }

    /// Whether to request a node's list now. The request must end with a call of [`Audience::listed`].
    pub fn requests_list(&mut self, node: NodeId, contact: Contact) -> bool {
        let listener = self.0.entry(node).or_default();
        let is_due = listener.announced.is_none() && (listener.list(contact).is_none() || listener.wasted_left == 0);
        if is_due {
            listener.announced = Some(Channels::default());
        }
        is_due
    }

    /// Takes the list that was requested during `contact`, or `None` if the request has failed.
    pub fn listed(&mut self, node: NodeId, contact: Contact, list: Option<Channels>) {
        let Some(listener) = self.0.get_mut(&node) else { return };
        if let Some((announced, mut list)) = listener.announced.take().zip(list) {
            list.add(&announced);
            listener.wasted_left = WASTED_MAX + list.listed();
            listener.list = Some((contact, list));
        }
    }

    /// Takes a node's announcement.
    pub fn announced(&mut self, node: NodeId, channels: &Channels) {
        let Some(Listener { list, announced, .. }) = self.0.get_mut(&node) else { return };
        list.iter_mut().map(|(_, known)| known).chain(announced).for_each(|known| known.add(channels));
    }

    /// Counts a message that has found no subscriber at a node.
    pub fn wasted(&mut self, node: NodeId) {
        if let Some(listener) = self.0.get_mut(&node) {
            listener.wasted_left = listener.wasted_left.saturating_sub(1);
        }
    }

    /// Forgets the nodes that are no longer members.
    pub fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.0.retain(|node, _| is_member(node));
    }
}

/// The nodes that have asked for this node's list, and the announcements that it owes them.
#[derive(Default)]
pub struct Announcer {
    publishers: BTreeMap<NodeId, Publisher>,
    /// Increases with each subscription.
    version: u64,
}

#[derive(Default)]
struct Publisher {
    /// The channels that need no further announcement.
    confirmed: Channels,
    unsent: Option<Announcement>,
    /// The announcement in flight, and whether the publisher has asked for a list since it was sent.
    sent: Option<(Announcement, bool)>,
    /// Whether a subscriber has waited for this node in vain. No other one waits until the node responds again.
    is_late: bool,
}

struct Announcement {
    /// The version of its oldest subscription.
    version: u64,
    channels: Channels,
}

impl Publisher {
    fn owe(&mut self, version: u64, channels: &Channels) {
        let unsent = self.unsent.get_or_insert_with(|| Announcement { version, channels: Channels::default() });
        unsent.version = unsent.version.min(version);
        unsent.channels.add(channels);
    }

    fn lacks(&self, version: u64) -> bool {
        let sent = self.sent.iter().map(|(announcement, _)| announcement);
        sent.chain(&self.unsent).any(|announcement| announcement.version <= version)
    }
}

impl Announcer {
    /// Records that a node asks for the list. Call it before the list is made.
    pub fn lists_for(&mut self, node: NodeId) {
        let publisher = self.publishers.entry(node).or_default();
        publisher.confirmed = Channels::default();
        publisher.sent.iter_mut().for_each(|(_, is_replaced)| *is_replaced = true);
    }

    /// Records a subscription that every later list will include. Returns the version to [wait](Announcer::awaited)
    /// for, unless all publishers know its channels.
    pub fn subscribed(&mut self, channels: &Channels) -> Option<u64> {
        self.version += 1;
        let mut version = None;
        for publisher in self.publishers.values_mut().filter(|publisher| !publisher.confirmed.includes(channels)) {
            publisher.owe(self.version, channels);
            version = Some(self.version);
        }
        version
    }

    /// The announcements to send now. Each must end with a call of [`Announcer::responded`].
    pub fn announcements(&mut self, is_connected: impl Fn(&NodeId) -> bool) -> Vec<(NodeId, Channels)> {
        let mut announcements = Vec::new();
        for (node, publisher) in &mut self.publishers {
            if let Some(unsent) = publisher.unsent.take_if(|_| publisher.sent.is_none() && is_connected(node)) {
                announcements.push((*node, unsent.channels.clone()));
                publisher.sent = Some((unsent, false));
            }
        }
        announcements
    }

    /// Ends an announcement.
    pub fn responded(&mut self, node: NodeId, is_confirmed: bool) {
        let Some(publisher) = self.publishers.get_mut(&node) else { return };
        let Some((Announcement { version, channels }, is_replaced)) = publisher.sent.take() else { return };
        publisher.is_late &= !is_confirmed;
        if !is_confirmed {
            publisher.owe(version, &channels);
        } else if !is_replaced {
            publisher.confirmed.add(&channels);
        }
    }

    /// The nodes for which a subscription still has to wait.
    pub fn awaited(&self, version: u64) -> impl Iterator<Item = &NodeId> {
        let is_awaited = move |publisher: &Publisher| !publisher.is_late && publisher.lacks(version);
        self.publishers.iter().filter(move |(_, publisher)| is_awaited(publisher)).map(|(node, _)| node)
    }

    /// Records that a subscription has waited for as long as it may.
    pub fn give_up(&mut self, version: u64) {
        self.publishers.values_mut().for_each(|publisher| publisher.is_late |= publisher.lacks(version));
    }

    /// Whether every announcement has been confirmed.
    pub fn is_idle(&self) -> bool {
        !self.publishers.values().any(|publisher| publisher.lacks(self.version))
    }

    /// Forgets the nodes that are no longer members.
    pub fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.publishers.retain(|node, _| is_member(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::key::slot;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    const PUBLISHER: NodeId = NodeId([1; 20]);
    const SUBSCRIBER: NodeId = NodeId([2; 20]);
    const CONTACT: Contact = (1, (0, 0));
    const NAMES: [&str; 3] = ["a", "b", "c"];

    /// Runs the steps of both nodes in random orders, with lost requests and responses. A subscription that no longer
    /// waits must get every message.
    #[test]
    fn a_confirmed_subscription_misses_no_message() {
        let (mut checked, mut saved) = (0, 0);
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let (mut audience, mut announcer) = (Audience::default(), Announcer::default());
            // For each subscribed channel, the version that its subscriber waits for.
            let mut subscribed = BTreeMap::<&str, Option<u64>>::new();
            // The calls in flight, each with its response once it has been served.
            let mut listing: Option<Option<Channels>> = None;
            let mut adding: Option<(Channels, bool)> = None;
            for _ in 0..1_000 {
                let (name, is_lost) = (NAMES[random.random_range(0..NAMES.len())], random.random_range(0..5u32) == 0);
                match random.random_range(0..9u32) {
                    0 => drop(subscribed.insert(name, announcer.subscribed(&Channels::named([name])))),
                    1 | 2 => drop(subscribed.remove(name)),
                    3 => (0..2 * WASTED_MAX).for_each(|_| audience.wasted(SUBSCRIBER)),
                    4..7 => match listing.take() {
                        None => listing = audience.requests_list(SUBSCRIBER, CONTACT).then_some(None),
                        Some(None) if !is_lost => {
                            announcer.lists_for(PUBLISHER);
                            listing = Some(Some(Channels::named(subscribed.keys())));
                        }
                        Some(list) => audience.listed(SUBSCRIBER, CONTACT, list.filter(|_| !is_lost)),
                    },
                    _ => match adding.take() {
                        None => adding = announcer.announcements(|_| true).pop().map(|(_, added)| (added, false)),
                        Some((added, false)) if !is_lost => {
                            audience.announced(SUBSCRIBER, &added);
                            adding = Some((added, true));
                        }
                        Some(_) => announcer.responded(PUBLISHER, !is_lost),
                    },
                }
                for name in NAMES {
                    let is_sent = audience.may_want(SUBSCRIBER, CONTACT, slot(name.as_bytes()), name.as_bytes());
                    let has_replied =
                        |version: &Option<u64>| version.is_none_or(|at| announcer.awaited(at).count() == 0);
                    let is_in_force = subscribed.get(name).is_some_and(has_replied);
                    assert!(is_sent || !is_in_force, "seed {seed}: {name} is not sent");
                    (checked, saved) = (checked + u32::from(is_in_force), saved + u32::from(!is_sent));
                }
            }
        }
        assert!(checked > 10_000 && saved > 10_000, "{checked} and {saved}");
    }

    #[test]
    fn a_list_ends_with_its_contact_or_after_many_wasted_messages() {
        let mut audience = Audience::default();
        assert!(audience.requests_list(SUBSCRIBER, CONTACT) && !audience.requests_list(SUBSCRIBER, CONTACT));
        audience.listed(SUBSCRIBER, CONTACT, Some(Channels::default()));
        assert!(!audience.may_want(SUBSCRIBER, CONTACT, 0, b"") && audience.may_want(SUBSCRIBER, (2, (0, 0)), 0, b""));
        for _ in 0..WASTED_MAX {
            assert!(!audience.requests_list(SUBSCRIBER, CONTACT));
            audience.wasted(SUBSCRIBER);
        }
        assert!(audience.requests_list(SUBSCRIBER, CONTACT));
    }

    #[test]
    fn a_silent_publisher_delays_one_subscription_and_still_gets_all_of_them() {
        let mut announcer = Announcer::default();
        announcer.lists_for(PUBLISHER);
        let first = announcer.subscribed(&Channels::named(["a"])).unwrap();
        assert_eq!((announcer.announcements(|_| true).len(), announcer.awaited(first).count()), (1, 1));
        announcer.give_up(first);
        let second = announcer.subscribed(&Channels::named(["b"])).unwrap();
        assert_eq!(announcer.awaited(second).count(), 0);
        announcer.responded(PUBLISHER, false);
        assert_eq!(announcer.announcements(|_| true), [(PUBLISHER, Channels::named(["a", "b"]))]);
        announcer.responded(PUBLISHER, true);
        assert!(announcer.is_idle() && announcer.subscribed(&Channels::named(["a"])).is_none());
    }
}
