//! The anti-entropy exchange as a state machine: compares the Merkle trees of two home nodes, from partitions down to
//! the keys that differ.
//!
//! ```text
//! Compare partitions ─ equal ─→ Done
//!      │ differ
//! Compare subranges … Compare leaves ─→ Wait ─→ Compare those leaves again ─ equal ─→ (a write was in flight)
//!                                                    │ differ
//!                                  List their keys ─→ Repair the keys that differ
//!                                                └──→ Recount a leaf whose keys do not differ
//! ```
//!
//! # Contract
//! The machine returns one effect at a time. The driver performs it and passes back the event of the same name. A
//! response with the wrong length or order ends the exchange, and the next exchange starts from the top. The traversal
//! is depth-first, which keeps little pending work in memory.

use super::sum::Sum;
use super::tree::{LEAF_BITS, Run};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The maximum number of sums in one request.
pub const SUMS_MAX: usize = 4096;

/// The most leaves whose keys are listed at once.
pub const LEAVES_MAX: usize = 512;

/// The most keys in one listing.
pub const LISTED_KEYS_MAX: usize = 2048;

/// Once this many leaves differ, they are rechecked before the traversal continues.
const SUSPECTS_MAX: usize = 1024;

/// How many bits one step down the tree adds.
const STEP_BITS: u8 = 4;

/// The most keys repaired at once.
pub const REPAIR_KEYS_MAX: usize = 256;

/// A repair batch ends once its objects total this many bytes.
pub const REPAIR_BYTES_MAX: u64 = 1 << 20;

/// One key of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub key: StorageKey,
    /// The digest of its object.
    pub digest: Digest,
    /// The approximate size of the object.
    pub bytes: u32,
}

/// One page of the keys in a set of leaves, in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    pub entries: Vec<Entry>,
    /// Whether there are more after the last.
    pub more: bool,
}

/// The next action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Fetch the sums of these runs from both nodes. There are at most [`SUMS_MAX`].
    Compare {
        /// The prefix length of the runs, in bits.
        bits: u8,
        /// Their indexes, ascending.
        indexes: Vec<u32>,
    },
    /// Wait for writes in flight to arrive.
    Wait,
    /// List the keys of these leaves on both nodes: at most [`LEAVES_MAX`] leaves and [`LISTED_KEYS_MAX`] keys.
    List {
        /// The leaves, ascending.
        leaves: Vec<u32>,
        /// Only keys after this one.
        after: Option<StorageKey>,
    },
    /// Compare these keys again, and merge in both directions those that still differ.
    Repair(Vec<StorageKey>),
    /// Recompute the sums of these leaves, which may not match their keys.
    Recount(Vec<u32>),
    /// The exchange is finished.
    Done,
}

/// The result of an effect.
#[derive(Clone, Debug)]
pub enum Event {
    /// The sums, in the order asked.
    Compared { mine: Vec<Sum>, theirs: Vec<Sum> },
    /// The keys.
    Listed { mine: Listing, theirs: Listing },
    /// An [`Effect::Wait`], [`Effect::Repair`] or [`Effect::Recount`] has completed.
    Passed,
}

/// The outstanding request.
#[derive(Default)]
enum Asked {
    Sums {
        bits: u8,
        indexes: Vec<u32>,
    },
    SumsAgain(Vec<u32>),
    Keys,
    #[default]
    Nothing,
}

/// Leaves whose keys are being listed.
struct LeafGroup {
    leaves: Vec<u32>,
    after: Option<StorageKey>,
    /// The leaves in which a differing key was found.
    explained: BTreeSet<u32>,
}

/// The state of one anti-entropy exchange.
#[derive(Default)]
pub struct Exchange {
    database: u8,
    /// A stack of runs to compare, in chunks of at most [`SUMS_MAX`].
    descents: Vec<(u8, Vec<u32>)>,
    /// Leaves that differed in the first comparison.
    suspects: Vec<u32>,
    /// The leaves to compare again after the current wait.
    again: Option<Vec<u32>>,
    /// Leaves that also differed in the second comparison, with their approximate key counts.
    confirmed: VecDeque<(u32, u64)>,
    group: Option<LeafGroup>,
    repairs: VecDeque<Vec<StorageKey>>,
    recounts: Vec<u32>,
    asked: Asked,
}

impl Exchange {
    /// Creates an exchange over the partitions that both nodes replicate. They are given as the ascending `indexes` of
    /// runs with a prefix length of `bits`.
    pub fn new(database: u8, bits: u8, indexes: &[u32]) -> Exchange {
        let descents = indexes.chunks(SUMS_MAX).rev().map(|chunk| (bits, chunk.to_vec())).collect();
        Exchange { database, descents, ..Exchange::default() }
    }

    /// The first effect.
    pub fn start(&mut self) -> Effect {
        self.next()
    }

    /// Handles the result of the last effect, and returns the next effect.
    pub fn handle(&mut self, event: Event) -> Effect {
        match (std::mem::take(&mut self.asked), event) {
            (Asked::Sums { bits, indexes }, Event::Compared { mine, theirs }) => {
                let Some(differing) = differing(&indexes, &mine, &theirs) else { return Effect::Done };
                self.descend(bits, differing.into_iter().map(|(index, _)| index).collect());
            }
            (Asked::SumsAgain(leaves), Event::Compared { mine, theirs }) => {
                let Some(differing) = differing(&leaves, &mine, &theirs) else { return Effect::Done };
                self.confirmed.extend(differing);
            }
            (Asked::Keys, Event::Listed { mine, theirs }) => self.listed(mine, theirs),
            (Asked::Nothing, Event::Passed) => {}
            _ => return Effect::Done,
        }
        self.next()
    }

    fn next(&mut self) -> Effect {
        if let Some(keys) = self.repairs.pop_front() {
            return Effect::Repair(keys);
        }
        if self.group.is_none() {
            if !self.recounts.is_empty() {
                return Effect::Recount(std::mem::take(&mut self.recounts));
            }
            self.group = self.next_group();
        }
        if let Some(group) = &self.group {
            self.asked = Asked::Keys;
            return Effect::List { leaves: group.leaves.clone(), after: group.after.clone() };
        }
        if let Some(leaves) = self.again.take() {
            self.asked = Asked::SumsAgain(leaves.clone());
            return Effect::Compare { bits: LEAF_BITS, indexes: leaves };
        }
        let enough = self.suspects.len() >= SUSPECTS_MAX || self.descents.is_empty();
        if enough && !self.suspects.is_empty() {
            let rest = self.suspects.split_off(self.suspects.len().min(SUMS_MAX));
            self.again = Some(std::mem::replace(&mut self.suspects, rest));
            return Effect::Wait;
        }
        match self.descents.pop() {
            Some((bits, indexes)) => {
                self.asked = Asked::Sums { bits, indexes: indexes.clone() };
                Effect::Compare { bits, indexes }
            }
            None => Effect::Done,
        }
    }

    /// Queues the children of runs that differ. Leaves are queued for a second comparison instead.
    fn descend(&mut self, bits: u8, differing: Vec<u32>) {
        if bits == LEAF_BITS {
            return self.suspects.extend(differing);
        }
        let step = STEP_BITS.min(LEAF_BITS - bits);
        let parts: Vec<u32> = differing.iter().flat_map(|index| (index << step)..((index + 1) << step)).collect();
        self.descents.extend(parts.chunks(SUMS_MAX).rev().map(|chunk| (bits + step, chunk.to_vec())));
    }

    /// Takes as many leaves as fit in one listing, but at least one.
    fn next_group(&mut self) -> Option<LeafGroup> {
        let (mut leaves, mut keys) = (Vec::new(), 0u64);
        while let Some((leaf, count)) = self.confirmed.front() {
            keys = keys.saturating_add(*count);
            if !leaves.is_empty() && (keys > LISTED_KEYS_MAX as u64 || leaves.len() == LEAVES_MAX) {
                break;
            }
            leaves.push(*leaf);
            self.confirmed.pop_front();
        }
        (!leaves.is_empty()).then(|| LeafGroup { leaves, after: None, explained: BTreeSet::new() })
    }

    fn listed(&mut self, mine: Listing, theirs: Listing) {
        let Some(mut group) = self.group.take() else { return };
        let ends = [&mine, &theirs].map(|listing| listing.entries.last().filter(|_| listing.more));
        // A truncated listing covers only the keys up to its last entry.
        let end = ends.into_iter().flatten().map(|entry| entry.key.clone()).min();
        let mut keys: BTreeMap<StorageKey, [(Digest, u32); 2]> = BTreeMap::new();
        for (side, listing) in [mine, theirs].into_iter().enumerate() {
            for entry in listing.entries {
                let leaf = Run::leaf_of(entry.key.token());
                let asked = entry.key.database() == self.database && group.leaves.binary_search(&leaf).is_ok();
                if asked && end.as_ref().is_none_or(|end| entry.key <= *end) {
                    keys.entry(entry.key).or_default()[side] = (entry.digest, entry.bytes);
                }
            }
        }
        keys.retain(|_, [mine, theirs]| mine.0 != theirs.0);
        group.explained.extend(keys.keys().map(|key| Run::leaf_of(key.token())));
        self.queue_repairs(keys);
        match end.filter(|end| group.after.as_ref().is_none_or(|after| after < end)) {
            Some(end) => self.group = Some(LeafGroup { after: Some(end), ..group }),
            None => {
                let unexplained = group.leaves.into_iter().filter(|leaf| !group.explained.contains(leaf));
                self.recounts.extend(unexplained);
            }
        }
    }

    /// Splits the differing keys into repair batches.
    fn queue_repairs(&mut self, keys: BTreeMap<StorageKey, [(Digest, u32); 2]>) {
        let (mut portion, mut bytes) = (Vec::new(), 0);
        for (key, [mine, theirs]) in keys {
            bytes += u64::from(mine.1.max(theirs.1));
            portion.push(key);
            if bytes >= REPAIR_BYTES_MAX || portion.len() == REPAIR_KEYS_MAX {
                self.repairs.push_back(std::mem::take(&mut portion));
                bytes = 0;
            }
        }
        if !portion.is_empty() {
            self.repairs.push_back(portion);
        }
    }
}

/// The runs whose sums differ, each with the larger key count. Returns `None` if a response has the wrong length.
fn differing(indexes: &[u32], mine: &[Sum], theirs: &[Sum]) -> Option<Vec<(u32, u64)>> {
    if mine.len() != indexes.len() || theirs.len() != indexes.len() {
        return None;
    }
    let pairs = indexes.iter().zip(mine.iter().zip(theirs));
    Some(pairs.filter(|(_, (a, b))| a != b).map(|(index, (a, b))| (*index, a.count.max(b.count))).collect())
}
