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
//!   too, if R of the new ring and W of the old ring do not overlap on the old home nodes.
//! - Data that is new to this node is first [streamed](Effect::Stream) from one source, so that the comparisons find
//!   few differences. An interrupted stream resumes after its last key, from another source if necessary; the
//!   comparisons supply whatever a source lacked.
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

/// Some members, each once.
pub type Nodes = SmallVec<[NodeTag; 4]>;

/// A ring and the policies that go with it.
#[derive(Clone, Copy)]
pub struct Placement<'a> {
    /// Who keeps what.
    pub ring: &'a Ring,
    /// The policy of each database, capped by the number of the ring's members.
    pub policies: &'a [Policy; DATABASES as usize],
}

/// What a node has to copy of a partition, for databases of which it takes it from the same homes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// The partition.
    pub partition: Partition,
    /// The databases: bit 0 is database 0.
    pub databases: u16,
    /// The living old homes, this node left out.
    pub sources: Nodes,
    /// With how many of them it is to be compared.
    pub needed: usize,
    /// Whether this node was no home of it before.
    pub is_new: bool,
}

/// What `me`, an index in both rings' lists, has to copy before `next` may be read instead of `old`. `tag` names a living member
/// by its index; `None` if it is dead.
pub fn shares(me: u16, old: Placement<'_>, next: Placement<'_>, tag: impl Fn(u16) -> Option<NodeTag>) -> Vec<Share> {
    // Databases whose quorums are the same before and after have the same shares.
    let mut alike: BTreeMap<[u8; 4], u16> = BTreeMap::new();
    for database in 0..DATABASES {
        let (old, next) = (old.policies[usize::from(database)], next.policies[usize::from(database)]);
        *alike.entry([old.n, old.w, next.n, next.r]).or_default() |= 1 << database;
    }
    let mut shares = Vec::new();
    for partition in (0..old.ring.partitions().count()).map(|partition| Partition(partition as u16)) {
        for ([old_n, old_w, n, r], databases) in &alike {
            let homes = old.ring.homes(partition, usize::from(*old_n));
            if !next.ring.homes(partition, usize::from(*n)).contains(&me) {
                continue;
            }
            let is_new = !homes.contains(&me);
            let lacks = is_new || usize::from(*r) + usize::from(*old_w) <= homes.len();
            let sources: Nodes = homes.iter().filter(|home| **home != me).filter_map(|home| tag(*home)).collect();
            // Of the N−W+1 a home that stays is one itself.
            let needed = homes.len().saturating_sub(usize::from(*old_w)) + usize::from(is_new);
            if lacks && needed > 0 && !sources.is_empty() {
                let needed = needed.min(sources.len());
                shares.push(Share { partition, databases: *databases, sources, needed, is_new });
            }
        }
    }
    shares
}

/// How a node copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Streams that run at once.
    pub streams_max: usize,
    /// How long a source that failed is left alone.
    pub pause_ms: u64,
}

/// What is to be done now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Take all that a source holds of a share: [`Transfer::streamed`], or [`Transfer::broke_off`].
    Stream {
        /// The number of the share.
        share: usize,
        /// From whom.
        source: NodeTag,
        /// Only what lies behind this key.
        after: Option<StorageKey>,
    },
    /// Compare these shares with a source, and take what is missing here: [`Transfer::compared`], or
    /// [`Transfer::not_compared`].
    Compare {
        /// The numbers of the shares, ascending.
        shares: Vec<usize>,
        /// With whom.
        source: NodeTag,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    /// To be streamed from behind this key on.
    Waiting(Option<StorageKey>),
    Streaming(NodeTag),
    /// To be compared with more sources than these.
    Comparing(Nodes),
    Done,
}

/// A node's copying under one version of the configuration. See the module.
#[derive(Clone, Debug)]
pub struct Transfer {
    settings: Settings,
    shares: Arc<[Share]>,
    states: Vec<State>,
    /// The source that is being compared with.
    comparing: Option<NodeTag>,
    /// Sources that failed, and until when they are left alone.
    resting: BTreeMap<NodeTag, u64>,
    done: usize,
}

impl Transfer {
    /// Nothing is copied yet.
    pub fn new(settings: Settings, shares: Arc<[Share]>) -> Transfer {
        let state = |share: &Share| if share.is_new { State::Waiting(None) } else { State::Comparing(Nodes::new()) };
        let states = shares.iter().map(state).collect();
        Transfer { settings, shares, states, comparing: None, resting: BTreeMap::new(), done: 0 }
    }

    /// The shares, by their numbers.
    pub fn shares(&self) -> &Arc<[Share]> {
        &self.shares
    }

    /// How many shares are complete.
    pub fn done(&self) -> usize {
        self.done
    }

    /// How many shares need no stream any more.
    pub fn streams_done(&self) -> usize {
        self.states.iter().filter(|state| matches!(state, State::Comparing(_) | State::Done)).count()
    }

    /// Whether all is copied.
    pub fn is_complete(&self) -> bool {
        self.done == self.shares.len()
    }

    /// What to begin now. `reachable` tells whether a member seems to answer.
    pub fn next(&mut self, now_ms: u64, reachable: impl Fn(NodeTag) -> bool) -> Vec<Effect> {
        self.resting.retain(|_, until_ms| *until_ms > now_ms);
        let resting = self.resting.clone();
        let serves = |node: &NodeTag| !resting.contains_key(node) && reachable(*node);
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
            // Of several the least busy; among equals another one for each partition.
            let partition = u64::from(self.shares[at].partition.0);
            let busy =
                |node: &NodeTag| (load.get(node).copied().unwrap_or_default(), node.0.rotate_left(7) ^ partition);
            let Some(source) = sources.min_by_key(busy) else { continue };
            effects.push(Effect::Stream { share: at, source, after: after.clone() });
            self.states[at] = State::Streaming(source);
            *load.entry(source).or_default() += 1;
            streams += 1;
        }
        effects.extend(self.next_comparison(serves));
        effects
    }

    /// With whom to compare what is streamed: whoever most of it still lacks. All at once, since most of a comparison is waiting.
    fn next_comparison(&mut self, serves: impl Fn(&NodeTag) -> bool) -> Option<Effect> {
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
        let (source, shares) = lacking.into_iter().max_by_key(|(_, shares)| shares.len())?;
        self.comparing = Some(source);
        Some(Effect::Compare { shares, source })
    }

    /// A share was streamed to its end.
    pub fn streamed(&mut self, share: usize) {
        if matches!(self.states[share], State::Streaming(_)) {
            self.states[share] = State::Comparing(Nodes::new());
        }
    }

    /// A stream ended before its end, behind this key.
    pub fn broke_off(&mut self, share: usize, after: Option<StorageKey>, now_ms: u64) {
        if let State::Streaming(source) = self.states[share] {
            self.states[share] = State::Waiting(after);
            self.resting.insert(source, now_ms + self.settings.pause_ms);
        }
    }

    /// A comparison has come to its end: this node holds all that the source held of these shares when it began.
    pub fn compared(&mut self, shares: &[usize]) {
        let Some(source) = self.comparing.take() else { return };
        for at in shares {
            let State::Comparing(with) = &mut self.states[*at] else { continue };
            if !with.contains(&source) {
                with.push(source);
            }
            if with.len() >= self.shares[*at].needed {
                self.states[*at] = State::Done;
                self.done += 1;
            }
        }
    }

    /// A comparison broke off.
    pub fn not_compared(&mut self, now_ms: u64) {
        if let Some(source) = self.comparing.take() {
            self.resting.insert(source, now_ms + self.settings.pause_ms);
        }
    }
}
