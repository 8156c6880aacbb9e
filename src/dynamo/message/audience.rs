//! The messages with which a node learns [where its messages are wanted](crate::dynamo::audience), encoded with postcard.

use super::data_plane::{DATA, RequestKind};
use super::interest::prefix_hashes;
use super::publish::{MessageId, Published, Sender, Subscribed};
use crate::domain::causality::NodeId;
use crate::domain::key::{SLOTS, slot};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

/// The common prefix of the channels of keyspace events.
const EVENT_PREFIX: &[u8] = b"__key";

/// Not a real slot: it marks a set that may include a channel of keyspace events.
pub const EVENTS: u16 = u16::MAX;

/// The marks of patterns, which lie between the slots and [`EVENTS`].
const PREFIXES: Range<u16> = SLOTS..EVENTS;

/// The marks of a name's nonempty prefixes.
fn prefix_marks(name: &[u8]) -> impl Iterator<Item = u16> {
    prefix_hashes(name).map(|hash| PREFIXES.start + (hash % PREFIXES.len() as u32) as u16)
}

/// Whether a subscription to this channel or pattern may receive keyspace events.
pub fn may_receive_events(name: &[u8]) -> bool {
    let common = name.iter().zip(EVENT_PREFIX).take_while(|(one, other)| one == other).count();
    common == EVENT_PREFIX.len() || matches!(name.get(common), Some(b'*' | b'?' | b'[' | b'\\'))
}

/// A set of channels, which may include more than were put into it. Channels are grouped by their hash slots, and
/// patterns by a hash of their literal prefixes, which bounds its size.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Channels {
    is_all: bool,
    slots: BTreeSet<u16>,
}

impl Channels {
    /// Every channel.
    pub const ALL: Channels = Channels { is_all: true, slots: BTreeSet::new() };

    pub fn named(names: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Channels {
        Channels { is_all: false, slots: names.into_iter().map(|name| slot(name.as_ref())).collect() }
    }

    /// The channels that these patterns may match.
    pub fn matching(patterns: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Channels {
        let mark = |pattern: &[u8]| prefix_marks(pattern.split(|byte| b"*?[\\".contains(byte)).next()?).last();
        let marks: Option<_> = patterns.into_iter().map(|pattern| mark(pattern.as_ref())).collect();
        marks.map_or(Channels::ALL, |slots| Channels { is_all: false, slots })
    }

    fn has_prefixes(&self) -> bool {
        self.slots.range(PREFIXES).next().is_some()
    }

    /// Whether it includes a channel by way of a pattern.
    pub fn has_prefix_of(&self, channel: &[u8]) -> bool {
        self.has_prefixes() && prefix_marks(channel).any(|mark| self.slots.contains(&mark))
    }

    /// Adds the mark [`EVENTS`] if a condition holds.
    pub fn with_events(mut self, has_events: bool) -> Channels {
        self.slots.extend(has_events.then_some(EVENTS));
        self
    }

    pub fn has_slot(&self, slot: u16) -> bool {
        (self.is_all && slot != EVENTS) || self.slots.contains(&slot)
    }

    /// The number of slots that it lists.
    pub fn listed(&self) -> usize {
        self.slots.len()
    }

    /// Whether it includes all of another set.
    pub fn includes(&self, other: &Channels) -> bool {
        (self.is_all || !other.is_all) && other.slots.iter().all(|slot| self.has_slot(*slot))
    }

    /// Adds another set.
    pub fn add(&mut self, other: &Channels) {
        if self.is_all || other.is_all {
            *self = Channels::ALL.with_events(self.has_slot(EVENTS) || other.has_slot(EVENTS));
        } else {
            self.slots.extend(&other.slots);
        }
    }
}

/// A request about the channels that have subscribers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Asks for the receiver's [`Channels`], and for a [`Request::Add`] whenever they grow.
    List,
    /// Announces new channels of the sender. The response is empty.
    Add(Channels),
    /// The response is a [`Counted`].
    Count(Count),
    /// Asks the receiver to pass a message on to a node in another region, and to return its response.
    Relay(NodeId, Published, Option<(MessageId, Sender)>),
    /// The empty response shows that the receiver has passed on all earlier messages.
    Barrier,
    /// Reports messages that may not have reached the receiver. The response is empty. This needs protocol level 9.
    Missed(Vec<Miss>),
}

/// Messages that a node may have missed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Miss {
    /// Whether their channel is a shard channel, and its name. `None` stands for any channel.
    pub channel: Option<(bool, Bytes)>,
    /// How long ago the last of them was published.
    pub age: Duration,
}

/// Asks how many subscribers would receive a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    pub shard: bool,
    pub channel: Bytes,
    /// A node with at most this many channels and patterns lists them all instead.
    pub names_max: usize,
}

/// The response to a [`Count`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Counted {
    /// The number of subscriptions that match the channel.
    Receivers(u64),
    /// All subscriptions in the channel's namespace.
    All {
        /// The subscribers of each channel.
        channels: Subscribed,
        /// The subscribers of each pattern.
        patterns: Subscribed,
    },
}

impl Request {
    /// Encodes the request as the body of a frame.
    pub fn body(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![DATA, RequestKind::Audience as u8]).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_stands_for_the_channels_with_its_literal_prefix() {
        let long = "x".repeat(100);
        let channels = Channels::matching(["news.*", "a?c", "b[ei]t", "c\\*", "/0.celery.pidbox", &long]);
        for name in ["news.", "news.art", "abc", "bit", "c*", "/0.celery.pidbox", &long] {
            assert!(channels.has_prefix_of(name.as_bytes()), "{name}");
        }
        assert!(!["news", "task-meta-1", ""].iter().any(|name| channels.has_prefix_of(name.as_bytes())));
        assert_eq!(Channels::matching(["news.*", "*.art"]), Channels::ALL);
    }
}
