//! The messages with which a node learns [where its messages are wanted](crate::dynamo::audience), encoded with postcard.

use super::data_plane::{DATA, RequestKind};
use crate::domain::key::slot;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A set of channels, which may include more than were put into it. Channels are grouped by their hash slots, which
/// bounds its size.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Channels {
    is_all: bool,
    slots: BTreeSet<u16>,
}

impl Channels {
    /// Every channel, which is what a pattern may match.
    pub const ALL: Channels = Channels { is_all: true, slots: BTreeSet::new() };

    /// The channels with these names.
    pub fn named(names: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Channels {
        Channels { is_all: false, slots: names.into_iter().map(|name| slot(name.as_ref())).collect() }
    }

    /// Whether it includes the channels of a slot.
    pub fn has_slot(&self, slot: u16) -> bool {
        self.is_all || self.slots.contains(&slot)
    }

    /// The number of slots that it lists.
    pub fn listed(&self) -> usize {
        self.slots.len()
    }

    /// Whether it includes all of another set.
    pub fn includes(&self, other: &Channels) -> bool {
        self.is_all || (!other.is_all && self.slots.is_superset(&other.slots))
    }

    /// Adds another set.
    pub fn add(&mut self, other: &Channels) {
        if self.is_all || other.is_all {
            *self = Channels::ALL;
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
}

impl Request {
    /// Encodes the request as the body of a frame.
    pub fn body(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![DATA, RequestKind::Audience as u8]).unwrap_or_default()
    }
}
