//! Partition transfer as a state machine: decides what a node must copy before reads can use the next ring, from which
//! nodes, and when the copy is complete (Dynamo paper §4.9).
//!
//! A new home node first streams a partition from one existing replica. It then compares its copy with further
//! replicas, because no single replica is guaranteed to have every write. Only then can it serve reads.
//!
//! # Contract
//! - [`shares`] is a pure function of the two rings, so all nodes agree on which node copies what.
//! - A write with W acknowledgements is on W of the old home nodes, so any N−W+1 of them together hold every such
//!   write. Each share is compared with that many nodes. Dead nodes do not count; if fewer nodes remain, the share is
//!   compared with all of them.
//! - A home node that keeps its partition may lack writes that reached their quorum without it. It therefore compares
//!   too, if R of the new ring and W of the old ring do not overlap on the old home nodes. It also does if N−W falls,
//!   because the next change relies on every write being on W nodes of the new ring.
//! - Data that is new to this node is first [streamed](Effect::Stream) from one source, so that the comparisons find
//!   few differences. An interrupted stream resumes after its last key, from another source if necessary; the
//!   comparisons supply whatever a source lacked.
//! - A source in this node's region goes before a distant one, both for streams and for comparisons.
//! - At most [`Settings::streams_max`] streams and one comparison run at a time.
//!
//! # Non-goals
//! This module does not send or store anything, and it does not decide which nodes are reachable.

#[cfg(test)]
mod tests;

use crate::domain::causality::NodeTag;
use crate::domain::key::{DATABASES, Partition, StorageKey};
use crate::domain::policy::Policy;
use crate::domain::ring::Ring;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A list of distinct nodes.
pub type Nodes = SmallVec<[NodeTag; 4]>;

/// A ring and the policies that go with it.
#[derive(Clone, Copy)]
pub struct Placement<'a> {
    /// The assignment of partitions to nodes.
    pub ring: &'a Ring,
    /// The policy of each database, capped by the number of the ring's members.
    pub policies: &'a [Policy; DATABASES as usize],
}

/// A unit of copying: one partition of the databases that have the same sources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    pub partition: Partition,
    /// The databases: bit 0 is database 0.
    pub databases: u16,
    /// The old home nodes, excluding dead nodes and this one.
    pub sources: Nodes,
    /// The number of sources to compare with.
    pub needed: usize,
    /// Whether this node is a new home node of the partition.
    pub is_new: bool,
}

/// The shares that node `me` must copy before reads can switch from `old` to `next`. Both rings must use the same node
/// indexes. `tag` maps an index to its node's tag, or to `None` if the node is dead.
pub fn shares(me: u16, old: Placement<'_>, next: Placement<'_>, tag: impl Fn(u16) -> Option<NodeTag>) -> Vec<Share> {
    // Databases with the same old and new quorum sizes can be copied together.
    let mut alike: BTreeMap<[u8; 5], u16> = BTreeMap::new();
    for database in 0..DATABASES {
        let (old, next) = (old.policies[usize::from(database)], next.policies[usize::from(database)]);
        *alike.entry([old.n, old.w, next.n, next.r, next.w]).or_default() |= 1 << database;
    }
    let mut shares = Vec::new();
    for partition in (0..old.ring.partitions().count()).map(|partition| Partition(partition as u16)) {
        for ([old_n, old_w, n, r, w], databases) in &alike {
            let homes = old.ring.homes(partition, usize::from(*old_n));
            if !next.ring.homes(partition, usize::from(*n)).contains(&me) {
                continue;
            }
            let is_new = !homes.contains(&me);
            let may_miss = homes.len().saturating_sub(usize::from(*old_w));
            let lacks = is_new || usize::from(*r) <= may_miss || usize::from(n.saturating_sub(*w)) < may_miss;
            let sources: Nodes = homes.iter().filter(|home| **home != me).filter_map(|home| tag(*home)).collect();
            // A node that was already a home node counts as one of the N−W+1.
            let needed = may_miss + usize::from(is_new);
            if lacks && needed > 0 && !sources.is_empty() {
                let needed = needed.min(sources.len());
                shares.push(Share { partition, databases: *databases, sources, needed, is_new });
            }
        }
    }
    shares
}

/// The limits on a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The maximum number of concurrent streams.
    pub streams_max: usize,
    /// How long to wait before retrying a source that failed.
    pub pause_ms: u64,
}

/// An action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Stream a share from a source. Report with [`Transfer::streamed`] or [`Transfer::broke_off`].
    Stream {
        /// The index of the share.
        share: usize,
        source: NodeTag,
        /// The key to resume after.
        after: Option<StorageKey>,
    },
    /// Compare these shares with a source, and fetch what is missing. Report with [`Transfer::compared`] or
    /// [`Transfer::not_compared`].
    Compare {
        /// The indexes of the shares, in ascending order.
        shares: Vec<usize>,
        source: NodeTag,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    /// Waiting to be streamed, starting after this key.
    Waiting(Option<StorageKey>),
    Streaming(NodeTag),
    /// Already compared with these sources, but more are needed.
    Comparing(Nodes),
    Done,
}

/// One node's transfer for one version of the configuration.
#[derive(Clone, Debug)]
pub struct Transfer {
    settings: Settings,
    shares: Arc<[Share]>,
    states: Vec<State>,
    /// The source of the comparison in progress.
    comparing: Option<NodeTag>,
    /// The sources that failed, and when each may be retried.
    retry_at: BTreeMap<NodeTag, u64>,
}

impl Transfer {
    pub fn new(settings: Settings, shares: Arc<[Share]>) -> Transfer {
        let state = |share: &Share| if share.is_new { State::Waiting(None) } else { State::Comparing(Nodes::new()) };
        let states = shares.iter().map(state).collect();
        Transfer { settings, shares, states, comparing: None, retry_at: BTreeMap::new() }
    }

    /// Makes a new transfer start with the comparisons, because the shares have just been copied.
    pub fn skip_streams(&mut self) {
        self.states.fill(State::Comparing(Nodes::new()));
    }

    /// The shares that the indexes in effects refer to.
    pub fn shares(&self) -> &Arc<[Share]> {
        &self.shares
    }

    /// The number of shares that need no more streaming.
    pub fn streams_done(&self) -> usize {
        self.states.iter().filter(|state| matches!(state, State::Comparing(_) | State::Done)).count()
    }

    /// Whether every share has been copied.
    pub fn is_complete(&self) -> bool {
        self.states.iter().all(|state| *state == State::Done)
    }

    /// Returns the effects to start now. `reachable` returns whether a node appears to be up, and `is_near` whether it is
    /// in this node's region.
    pub fn next(
        &mut self,
        now_ms: u64,
        reachable: impl Fn(NodeTag) -> bool,
        is_near: impl Fn(NodeTag) -> bool,
    ) -> Vec<Effect> {
        self.retry_at.retain(|_, until_ms| *until_ms > now_ms);
        let retry_at = self.retry_at.clone();
        let serves = |node: &NodeTag| !retry_at.contains_key(node) && reachable(*node);
        let mut effects = Vec::new();
        let mut load: BTreeMap<NodeTag, usize> = BTreeMap::new();
        for state in &self.states {
            if let State::Streaming(source) = state {
                *load.entry(*source).or_default() += 1;
            }
        }
        let mut streams: usize = load.values().sum();
        for at in 0..self.shares.len() {
            if streams >= self.settings.streams_max {
                break;
            }
            let State::Waiting(after) = &self.states[at] else { continue };
            let sources = self.shares[at].sources.iter().copied().filter(serves);
            // Pick the least busy source, and break ties differently for each partition.
            let partition = u64::from(self.shares[at].partition.0);
            let busy =
                |node: &NodeTag| (load.get(node).copied().unwrap_or_default(), node.0.rotate_left(7) ^ partition);
            let Some(source) = sources.min_by_key(|node| (!is_near(*node), busy(node))) else { continue };
            effects.push(Effect::Stream { share: at, source, after: after.clone() });
            self.states[at] = State::Streaming(source);
            *load.entry(source).or_default() += 1;
            streams += 1;
        }
        effects.extend(self.next_comparison(serves, is_near));
        effects
    }

    /// Once streaming has finished, picks the source that the most shares still need. All those shares are compared
    /// together, because a comparison spends most of its time waiting.
    fn next_comparison(
        &mut self,
        serves: impl Fn(&NodeTag) -> bool,
        is_near: impl Fn(NodeTag) -> bool,
    ) -> Option<Effect> {
        let streams = |state: &State| matches!(state, State::Waiting(_) | State::Streaming(_));
        if self.comparing.is_some() || self.states.iter().any(streams) {
            return None;
        }
        let mut lacking: BTreeMap<NodeTag, Vec<usize>> = BTreeMap::new();
        for (at, share) in self.shares.iter().enumerate() {
            let State::Comparing(with) = &self.states[at] else { continue };
            let sources = share.sources.iter().filter(|source| !with.contains(source) && serves(source));
            sources.for_each(|source| lacking.entry(*source).or_default().push(at));
        }
        let (source, shares) = lacking.into_iter().max_by_key(|(source, shares)| (is_near(*source), shares.len()))?;
        self.comparing = Some(source);
        Some(Effect::Compare { shares, source })
    }

    /// Records that a share was streamed completely.
    pub fn streamed(&mut self, share: usize) {
        if matches!(self.states[share], State::Streaming(_)) {
            self.states[share] = State::Comparing(Nodes::new());
        }
    }

    /// Records that a stream was interrupted after the given key.
    pub fn broke_off(&mut self, share: usize, after: Option<StorageKey>, now_ms: u64) {
        if let State::Streaming(source) = self.states[share] {
            self.states[share] = State::Waiting(after);
            self.retry_at.insert(source, now_ms + self.settings.pause_ms);
        }
    }

    /// Records a completed comparison: this node now has everything that the source held in these shares when it
    /// started.
    pub fn compared(&mut self, shares: &[usize]) {
        let Some(source) = self.comparing.take() else { return };
        for at in shares {
            let State::Comparing(with) = &mut self.states[*at] else { continue };
            if !with.contains(&source) {
                with.push(source);
            }
            if with.len() >= self.shares[*at].needed {
                self.states[*at] = State::Done;
            }
        }
    }

    /// Records that the comparison was interrupted.
    pub fn not_compared(&mut self, now_ms: u64) {
        if let Some(source) = self.comparing.take() {
            self.retry_at.insert(source, now_ms + self.settings.pause_ms);
        }
    }
}
