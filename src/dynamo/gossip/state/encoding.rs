//! The bytes of the cluster state, as saved and sent. Nodes compare digests of them, so a state always has the lowest
//! format that can hold it.
//!
//! # Layout
//! ```text
//! 0    format version: 1 if nothing was ever flushed, otherwise 2; 3 if any node announces details of its own; 4 once
//!      databases were swapped; 5 once a membership change was made or requested while the cluster held data;
//!      6 once a ring is spread evenly over zones, an entry was pruned, or regions were named; 7 if the cluster was
//!      founded with first homes other than `spread`
//! 1..  postcard of `ClusterState` without its flush vectors, swaps and announcements; maps in ascending key order
//! ..   (format 2 and above) postcard of the flush vectors
//! ..   (format 3 and above) postcard of a map: id → `Announced`, for the nodes that announce something
//! ..   (format 4 and above) postcard of the `Swaps`
//! ..   (format 5) postcard of the `Configuration`, then of the `DesiredState`
//! ..   (format 6 and above) postcard of the same pair as an option, then of `is_founded_even` and `pruned`
//! ..   (format 7) postcard of `founding_first_homes`
//! ```
//!
//! # Invalid input
//! Decoding rejects:
//! - an unknown format version, or trailing bytes;
//! - a partition count that is not a power of two up to 16384;
//! - a member entry that is stored under another node's id;
//! - an inconsistent policy, an empty flush vector, or a policy or flush vector for a database that does not exist;
//! - more than [`MEMBERS_MAX`] nodes in the member list, or [`IDS_MAX`] in a flush vector;
//! - an [`Announced`] entry that is empty or belongs to no member;
//! - [`Swaps`] that no node could have produced.

use super::{ClusterState, IDS_MAX, MEMBERS_MAX, MemberState};
use crate::domain::causality::NodeId;
use crate::domain::key::{DATABASES, Partitions};
use crate::domain::object::flush::FlushVector;
use crate::domain::ring_config::desired_state::DesiredState;
use crate::domain::ring_config::{Configuration, FirstHomes};
use crate::dynamo::message::control::Announced;
use std::collections::BTreeMap;

/// The base format, without flush vectors.
pub(super) const FORMAT: u8 = 1;

/// Adds flush vectors.
pub(super) const FLUSHED_FORMAT: u8 = 2;

/// Adds the details that members announce.
pub(super) const ANNOUNCED_FORMAT: u8 = 3;

/// Adds database swaps.
pub(super) const SWAPPED_FORMAT: u8 = 4;

/// Adds the ring configuration and the desired state.
pub(super) const CONFIGURED_FORMAT: u8 = 5;

/// Adds even rings, pruned entries and regions.
pub(super) const EVEN_FORMAT: u8 = 6;

/// Adds the first homes with which the cluster was founded.
pub(super) const FIRST_HOMES_FORMAT: u8 = 7;

/// Why a cluster state could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// The format version is not supported.
    #[error(
        "the cluster state has format {0:?}, but this release reads formats {FORMAT} to {FIRST_HOMES_FORMAT}; nothing \
         changed; use the release that wrote it"
    )]
    Format(Option<u8>),
    /// The bytes are malformed.
    #[error("the cluster state is damaged; nothing changed")]
    Damaged,
    /// The decoded state violates an invariant.
    #[error("the cluster state is inconsistent ({0}); nothing changed")]
    Contradiction(&'static str),
}

impl ClusterState {
    /// Whether the formats before [`EVEN_FORMAT`] cannot hold this state.
    fn needs_even_format(&self) -> bool {
        let has_even_ring = |known: &Configuration| known.other.iter().chain([&known.ring]).any(|list| list.is_even);
        self.is_founded_even
            || self.desired_state.has_named_regions()
            || !self.pruned.is_empty()
            || self.configuration.as_ref().is_some_and(has_even_ring)
    }

    /// The bytes as saved and sent; see the module's layout.
    pub fn encode(&self) -> Vec<u8> {
        let all = self.members.iter().map(|(id, member)| (*id, &member.announced));
        let announced: BTreeMap<NodeId, &Announced> = all.filter(|(_, own)| **own != Announced::default()).collect();
        let format = match (announced.is_empty(), self.flushes.is_empty(), self.swaps.is_empty()) {
            _ if self.founding_first_homes.iter().any(|choice| *choice != FirstHomes::Spread) => FIRST_HOMES_FORMAT,
            _ if self.needs_even_format() => EVEN_FORMAT,
            _ if self.configuration.is_some() => CONFIGURED_FORMAT,
            (_, _, false) => SWAPPED_FORMAT,
            (true, true, true) => FORMAT,
            (true, false, true) => FLUSHED_FORMAT,
            (false, _, true) => ANNOUNCED_FORMAT,
        };
        let mut bytes = vec![format];
        // Writing to a vector fails only for types whose length is unknown, which these do not contain.
        bytes.extend(postcard::to_allocvec(self).unwrap_or_default());
        if format >= FLUSHED_FORMAT {
            bytes.extend(postcard::to_allocvec(&self.flushes).unwrap_or_default());
        }
        if format >= ANNOUNCED_FORMAT {
            bytes.extend(postcard::to_allocvec(&announced).unwrap_or_default());
        }
        if format >= SWAPPED_FORMAT {
            bytes.extend(postcard::to_allocvec(&self.swaps).unwrap_or_default());
        }
        let voted = self.configuration.as_ref().map(|configuration| (configuration, &self.desired_state));
        if format >= EVEN_FORMAT {
            bytes.extend(postcard::to_allocvec(&(voted, self.is_founded_even, &self.pruned)).unwrap_or_default());
        } else if let Some(voted) = voted {
            bytes.extend(postcard::to_allocvec(&voted).unwrap_or_default());
        }
        if format >= FIRST_HOMES_FORMAT {
            bytes.extend(postcard::to_allocvec(&self.founding_first_homes).unwrap_or_default());
        }
        bytes
    }

    /// Reads what [`ClusterState::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<ClusterState, StateError> {
        let Some((format @ &(FORMAT..=FIRST_HOMES_FORMAT), body)) = bytes.split_first() else {
            return Err(StateError::Format(bytes.first().copied()));
        };
        let (mut state, mut rest): (ClusterState, _) =
            postcard::take_from_bytes(body).map_err(|_| StateError::Damaged)?;
        if *format >= FLUSHED_FORMAT {
            (state.flushes, rest) = postcard::take_from_bytes(rest).map_err(|_| StateError::Damaged)?;
        }
        if *format >= ANNOUNCED_FORMAT {
            let announced: BTreeMap<NodeId, Announced>;
            (announced, rest) = postcard::take_from_bytes(rest).map_err(|_| StateError::Damaged)?;
            state.take_announced(announced)?;
        }
        if *format >= SWAPPED_FORMAT {
            (state.swaps, rest) = postcard::take_from_bytes(rest).map_err(|_| StateError::Damaged)?;
        }
        let mut voted: Option<(Configuration, DesiredState)> = None;
        if *format >= EVEN_FORMAT {
            ((voted, state.is_founded_even, state.pruned), rest) =
                postcard::take_from_bytes(rest).map_err(|_| StateError::Damaged)?;
        } else if *format == CONFIGURED_FORMAT {
            let pair;
            (pair, rest) = postcard::take_from_bytes(rest).map_err(|_| StateError::Damaged)?;
            voted = Some(pair);
        }
        if *format >= FIRST_HOMES_FORMAT {
            (state.founding_first_homes, rest) = postcard::take_from_bytes(rest).map_err(|_| StateError::Damaged)?;
        }
        if let Some((configuration, desired_state)) = voted {
            (state.configuration, state.desired_state) = (Some(configuration), desired_state);
        }
        if !rest.is_empty() {
            return Err(StateError::Damaged);
        }
        state.check()?;
        Ok(state)
    }

    fn take_announced(&mut self, announced: BTreeMap<NodeId, Announced>) -> Result<(), StateError> {
        for (id, announced) in announced {
            let member = self.members.get_mut(&id).filter(|_| announced != Announced::default());
            member.ok_or(StateError::Contradiction("a node's announced details are invalid"))?.announced = announced;
        }
        Ok(())
    }

    pub(super) fn check(&self) -> Result<(), StateError> {
        let wrong = |what| Err(StateError::Contradiction(what));
        if Partitions::new(self.partitions).is_none() {
            return wrong("the partition count is not a power of two up to 16384");
        }
        if self.members.len() > MEMBERS_MAX || self.pruned.len() > IDS_MAX {
            return wrong("too many nodes");
        }
        if self.policies.iter().any(|(index, entry)| *index >= DATABASES || entry.policy.check().is_err()) {
            return wrong("a policy is invalid");
        }
        let possible = |(database, vector): (&u8, &FlushVector)| {
            *database < DATABASES && !vector.is_empty() && vector.len() <= IDS_MAX
        };
        if !self.flushes.iter().all(possible) {
            return wrong("a flush vector is invalid");
        }
        self.swaps.check().map_err(StateError::Contradiction)?;
        if let Some(configuration) = &self.configuration {
            configuration.check().map_err(StateError::Contradiction)?;
            if !configuration.in_ring().iter().all(|node| self.members.contains_key(node)) {
                return wrong("a ring position belongs to an unknown node");
            }
        }
        let mut generations = self.members.values().map(|member| &member.generation).chain(self.pruned.values());
        if generations.any(|generation| *generation > u64::MAX / (2 * IDS_MAX as u64)) {
            return wrong("a generation number is invalid");
        }
        for (id, member) in &self.members {
            if *id != member.id || (member.state == MemberState::Left) != member.left.is_some() {
                return wrong("a node's entry is inconsistent");
            }
            if let Err(what) = member.check() {
                return wrong(what);
            }
        }
        Ok(())
    }
}
