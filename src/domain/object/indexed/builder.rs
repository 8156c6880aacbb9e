//! Builds the pages of a large collection from [parts](super::pieces) that arrive in order.
//!
//! The members go straight into pages. The scores of a sorted set arrive in no useful order, so they go through an
//! external merge sort, whose runs are stored in scratch pages.

use super::Indexed;
use super::entry::{self, IndexEntry, Pair};
use super::pieces::{Head, Sampler, whole_bytes_max};
use super::root::Layout;
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::delta::Removed;
use crate::domain::object::digest::Digest;
use crate::domain::object::value::Held;
use crate::domain::object::{Object, Register};
use crate::util::btree::{BulkLoader, Entry, Pages, RankedMap, Unwritten};
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

/// The number of the first scratch page. No collection has this many pages when it is built.
pub const FIRST_SCRATCH_PAGE: u64 = 1 << 31;

/// The memory for sorting scores: first for one run, and then for the buffers of all runs.
fn sort_bytes() -> usize {
    4 * whole_bytes_max()
}

type Write<'a> = &'a mut dyn FnMut(Unwritten);

/// A collection that is being built.
pub struct Builder {
    /// The index without its trees.
    indexed: Indexed,
    members: BulkLoader<IndexEntry>,
    scores: ScoreSort,
    sampler: Sampler,
    /// The newest register that was actually found in the key and in the members added so far.
    newest: Register,
    next_page: u64,
}

/// A collection whose pages have all been written.
pub struct Built {
    pub root: Vec<u8>,
    /// The layout in that record.
    pub layout: Layout,
    pub digest: Digest,
    /// See [`Indexed::sample`].
    pub sample: Object<Held>,
}

impl Builder {
    /// Starts a collection. The head's digest and lower bound are ignored, and so are any strings in its `past` field.
    pub fn new(Head { kind, summary, past, .. }: Head, actor_epoch: Option<Hlc>) -> Builder {
        let empty = Indexed::empty(kind, past.context, past.lifetime);
        let mut indexed = Indexed { actor_epoch, seen: summary.seen, newest: summary.newest, ..empty };
        past.siblings.into_iter().filter(|one| one.value.is_none()).for_each(|one| indexed.put_tombstone(one));
        let scores = ScoreSort { unsorted: Vec::new(), bytes: 0, runs: Vec::new(), next_page: FIRST_SCRATCH_PAGE };
        Builder {
            indexed,
            members: BulkLoader::default(),
            scores,
            sampler: Sampler::default(),
            newest: past.lifetime,
            next_page: 0,
        }
    }

    /// Adds the members of the next range of names. Returns `None` if the collection cannot be indexed.
    pub fn add(&mut self, part: &Object<Held>, write: Write<'_>) -> Option<()> {
        let (indexed, mut entries) = (&mut self.indexed, Vec::with_capacity(part.siblings.len()));
        for member in &part.siblings {
            if member.is_tracked() {
                // The head may have a counter tombstone for this sibling, which the part has taken into account.
                let name = Some(Bytes::copy_from_slice(&member.name_hash().to_le_bytes()));
                indexed.take_counter_tombstone(&Removed { dot: member.dot, name, value: None });
            }
            if member.is_counter_tombstone() {
                indexed.put_tombstone(member.clone());
                continue;
            }
            let entry = indexed.fits(member).then(|| IndexEntry::of(member))?;
            entries.push((entry::key(indexed.kind, entry.name()).0, entry));
        }
        entries.sort_unstable_by(|(a, one), (b, other)| {
            a.cmp(b).then_with(|| (one.name(), one.dot).cmp(&(other.name(), other.dot)))
        });
        let mut entries = entries.into_iter().peekable();
        while let Some((number, entry)) = entries.next() {
            indexed.count_in(entry.dot, entry.digest(), entry.encoded_bytes());
            indexed.expiry_bounds = indexed.expiry_bounds.with(entry.expiry);
            self.newest = self.newest.max(entry.expiry);
            if entries.peek().is_some_and(|(_, newer)| newer.name() == entry.name()) {
                indexed.rivals.push(entry.sibling(indexed.kind));
                continue;
            }
            if let Some(secondary) = indexed.secondary_entry(&entry) {
                self.scores.push(secondary, write);
            }
            self.sampler.note(&entry);
            self.members.push((number, entry), &mut self.next_page, write);
        }
        Some(())
    }

    /// Writes the remaining pages of the collection `name`. `pages` must return each page as soon as it is written.
    /// Returns `None` if one cannot be read, or if the members do not have the expiry that the head announced.
    pub fn finish(self, key: &StorageKey, name: u64, pages: Arc<dyn Pages>, write: Write<'_>) -> Option<Built> {
        let Builder { mut indexed, members, scores, sampler, newest, mut next_page } = self;
        if newest.1 != indexed.newest.1 {
            return None;
        }
        indexed.members = members.finish(&mut next_page, write);
        indexed.scores = scores.finish(&pages, &mut next_page, write)?;
        let mut layout = Layout { name, first_block: 0, before: name, next_page, bytes: 0 };
        let root = indexed.write_back(&mut layout).root;
        Some(Built { root, layout, digest: indexed.summary(key).digest, sample: sampler.sample(&indexed) })
    }
}

/// The external merge sort of a sorted set's scores or a hash's deadlines.
struct ScoreSort {
    /// The next run, and its memory.
    unsorted: Vec<(u64, Pair)>,
    bytes: usize,
    runs: Vec<RankedMap<Pair>>,
    next_page: u64,
}

impl ScoreSort {
    fn push(&mut self, scored: (u64, Pair), write: Write<'_>) {
        self.bytes += scored.1.bytes() + Pair::MEMORY_BYTES;
        self.unsorted.push(scored);
        if self.bytes >= sort_bytes() {
            self.end_run(write);
        }
    }

    fn end_run(&mut self, write: Write<'_>) {
        self.unsorted.sort_unstable_by(|(a, one), (b, other)| a.cmp(b).then_with(|| one.name().cmp(other.name())));
        self.runs.push(RankedMap::bulk_load(self.unsorted.drain(..), &mut self.next_page, write));
        self.bytes = 0;
    }

    fn finish(mut self, pages: &Arc<dyn Pages>, next_page: &mut u64, write: Write<'_>) -> Option<RankedMap<Pair>> {
        self.end_run(write);
        self.runs.iter_mut().for_each(|run| run.keep_in(pages.clone()));
        let mut readers: Vec<_> = self.runs.iter().map(|run| read_run(run, sort_bytes() / self.runs.len())).collect();
        let mut next_of = |run: usize| {
            let (order, member) = readers[run].next().map(|(order, pair)| (order, pair.member()))?;
            Some(Reverse((order, member.name, member.value, run)))
        };
        let mut heads: BinaryHeap<_> = (0..self.runs.len()).filter_map(&mut next_of).collect();
        let merged = std::iter::from_fn(|| {
            let Reverse((order, name, score, run)) = heads.pop()?;
            heads.extend(next_of(run));
            Some((order, Pair::new(&name, &score)))
        });
        let scores = RankedMap::bulk_load(merged, next_page, write);
        (scores.len() == self.runs.iter().map(RankedMap::len).sum::<usize>()).then_some(scores)
    }
}

/// Reads a run through a buffer. It ends early if a page cannot be read.
fn read_run(run: &RankedMap<Pair>, buffer_bytes: usize) -> impl Iterator<Item = (u64, Pair)> {
    let mut buffer = VecDeque::new();
    (0..run.len()).map_while(move |rank| {
        if buffer.is_empty() {
            let mut bytes = 0;
            run.visit_while(rank, |order, pair| {
                buffer.push_back((order, pair.clone()));
                bytes += pair.bytes() + Pair::MEMORY_BYTES;
                bytes < buffer_bytes
            })?;
        }
        buffer.pop_front()
    })
}
