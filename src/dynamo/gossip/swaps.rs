//! `SWAPDB` as a replicated log of swaps that every node applies in timestamp order
//! ([`crate::domain::key::databases`]).
//!
//! Two nodes on opposite sides of a network partition can each acknowledge a swap, and neither swap may be lost. When
//! the nodes reconnect, each sorts all known swaps by timestamp and replays them from a common base, so all nodes reach
//! the same permutation. To keep the log short, a swap is folded into the base once no older swap can arrive.
//!
//! # Contract
//! - A [`Swaps`] value is a *base* plus the swaps made since, each with a *timestamp* (HLC, node). [`Swaps::places`]
//!   returns the base with the swaps applied in timestamp order. Every acknowledged swap therefore takes effect exactly
//!   once, and nodes that know the same swaps map each index to the same database.
//! - [`Swaps::join`] is idempotent, commutative and associative. A new swap's timestamp is above that of every swap
//!   that its node has seen, so consecutive swaps take effect in order.
//! - [`Swaps::compact`] keeps the log small. Each node periodically *promises* that its future swaps will have
//!   timestamps above everything that it has seen so far; making a swap implies the same promise. Swaps below the
//!   promises of all nodes are folded into the base.
//!
//! # Why compaction loses nothing
//! Nodes exchange whole states, and a node's state only grows. A node that knows another node's promise therefore knows
//! all swaps that the other node had made by then, and any later swaps are above the promise. A new node that joined
//! through a node that had already promised has seen as much as that node. If it joined before the promise, the state
//! that carries the promise also lists the new node, so compaction waits for it. No swap below the lowest promise is
//! missing, now or later. As a result, two bases of one cluster that end at the same timestamp are equal, and a base
//! that ends later includes an earlier one.
//!
//! # Limits
//! At most [`SWAPS_MAX`] swaps are kept for nodes that make no promise. After that, `SWAPDB` is refused until those
//! nodes are heard from again. A swap that arrives with a timestamp below the base is dropped; it can only come from a
//! node that was removed from the cluster or restored from an old copy of its disk.

use super::keep_greater;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::DATABASES;
use crate::domain::key::databases::Databases;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The maximum number of swaps that may wait in the log for other nodes' promises.
pub const SWAPS_MAX: usize = 1000;

/// The number of swaps after which a node renews its promise. Each promise is gossiped to all nodes.
pub const PROMISE_EVERY: usize = 64;

/// The highest allowed timestamp. It leaves room to increment without overflow.
const HLC_MAX: Hlc = Hlc(u64::MAX / 2);

/// A swap's HLC, and the node that made the swap.
type Timestamp = (Hlc, NodeTag);

/// An index's stored database and swap count. If a client sees the same value twice, the index referred to one database
/// the whole time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    pub stored: u8,
    /// The number of swaps that have involved the index.
    pub named: u32,
}

/// The [`Place`] of every index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Places {
    databases: Databases,
    named: [u32; DATABASES as usize],
}

/// The swaps of a cluster, as one node knows them. See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Swaps {
    /// The base includes every node's swaps up to this timestamp.
    folded: Hlc,
    base: Places,
    /// The swaps after `folded`.
    since: BTreeMap<Timestamp, (u8, u8)>,
    /// For each node, a timestamp that all its future swaps will exceed.
    promises: BTreeMap<NodeTag, Hlc>,
}

/// The swap was refused, because the log is full of swaps that wait for unresponsive nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Full {
    /// The nodes whose promises are needed.
    pub behind: Vec<NodeTag>,
}

impl Places {
    /// The mapping from indexes to stored databases.
    pub fn databases(&self) -> Databases {
        self.databases
    }

    /// The place of an index below [`DATABASES`].
    pub fn of(&self, index: u8) -> Place {
        Place { stored: self.databases.stored(index), named: self.named[usize::from(index % DATABASES)] }
    }

    fn swap(&mut self, (first, second): (u8, u8)) {
        self.databases.swap(first, second);
        for index in [first, second] {
            let named = &mut self.named[usize::from(index % DATABASES)];
            *named = named.wrapping_add(1);
        }
    }
}

impl Swaps {
    /// Returns the base with all known swaps applied.
    pub fn places(&self) -> Places {
        let mut places = self.base;
        self.since.values().for_each(|swapped| places.swap(*swapped));
        places
    }

    /// Merges `other` into this log, and returns whether it changed.
    pub fn join(&mut self, other: &Swaps) -> bool {
        let mut joined = self.clone();
        (joined.folded, joined.base) = (self.folded, self.base).max((other.folded, other.base));
        keep_greater(&mut joined.since, &other.since, |new, old| new > old);
        joined.since.retain(|(hlc, _), _| *hlc > joined.folded);
        keep_greater(&mut joined.promises, &other.promises, Hlc::gt);
        let changed = joined != *self;
        *self = joined;
        changed
    }

    /// Records that node `by` swaps two indexes below [`DATABASES`]. Swapping an index with itself does nothing.
    pub fn swap(
        &mut self,
        (first, second): (u8, u8),
        now_ms: u64,
        by: NodeTag,
        members: impl Iterator<Item = NodeTag>,
    ) -> Result<(), Full> {
        if first == second {
            return Ok(());
        }
        if self.since.len() >= SWAPS_MAX {
            return Err(Full { behind: self.behind(members) });
        }
        let above = Hlc(self.newest().0 + 1);
        self.since.insert((above.max(Hlc::from_ms(now_ms)).min(HLC_MAX), by), (first, second));
        Ok(())
    }

    /// Renews the promise of `me` if at least `promise_every` swaps have arrived since its last one. Then folds the
    /// swaps up to the lowest promise of all `members` into the base.
    pub fn compact(&mut self, me: NodeTag, members: impl Iterator<Item = NodeTag>, promise_every: usize) {
        if self.since.is_empty() {
            return;
        }
        let mut promised = self.promised();
        let own = promised.get(&me).copied().unwrap_or_default();
        if self.since.keys().filter(|(hlc, _)| *hlc > own).count() >= promise_every {
            let newest = self.newest();
            self.promises.insert(me, newest);
            promised.insert(me, newest);
        }
        let floor = members.map(|member| promised.get(&member).copied().unwrap_or_default()).min();
        self.fold(floor.unwrap_or_default());
    }

    /// Whether nothing was ever swapped.
    pub fn is_empty(&self) -> bool {
        *self == Swaps::default()
    }

    /// Checks that a correct node could have produced this log.
    pub fn check(&self) -> Result<(), &'static str> {
        let indexes = |(first, second): &(u8, u8)| first.max(second) < &DATABASES && first != second;
        let timestamps = self.since.keys().map(|(hlc, _)| *hlc);
        if !self.since.values().all(indexes) || timestamps.clone().any(|hlc| hlc <= self.folded) {
            return Err("a database swap is invalid");
        }
        if timestamps.chain(self.promises.values().copied()).chain([self.folded]).any(|hlc| hlc > HLC_MAX) {
            return Err("the timestamp of a database swap is invalid");
        }
        Ok(())
    }

    /// The members with the oldest promise.
    fn behind(&self, members: impl Iterator<Item = NodeTag>) -> Vec<NodeTag> {
        let promised = self.promised();
        let known: Vec<(Hlc, NodeTag)> =
            members.map(|member| (promised.get(&member).copied().unwrap_or_default(), member)).collect();
        let least = known.iter().map(|(promise, _)| *promise).min();
        known.into_iter().filter(|(promise, _)| Some(*promise) == least).map(|(_, member)| member).collect()
    }

    /// Each node's effective promise, including the one that its own swaps imply.
    fn promised(&self) -> BTreeMap<NodeTag, Hlc> {
        let mut promised = self.promises.clone();
        for (hlc, by) in self.since.keys() {
            let promise = promised.entry(*by).or_default();
            *promise = (*promise).max(*hlc);
        }
        promised
    }

    /// The highest HLC in the base, the swaps and the promises.
    fn newest(&self) -> Hlc {
        let last = self.since.keys().next_back().map_or(self.folded, |(hlc, _)| *hlc);
        self.promises.values().copied().fold(last.max(self.folded), Hlc::max)
    }

    /// Puts all swaps up to `floor` into the base.
    fn fold(&mut self, floor: Hlc) {
        let above = self.since.split_off(&(Hlc(floor.0 + 1), NodeTag(0)));
        let below = std::mem::replace(&mut self.since, above);
        if !below.is_empty() {
            below.into_values().for_each(|swapped| self.base.swap(swapped));
            self.folded = floor;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
