//! A snapshot of many members of a large collection, for commands that return them one after another.
//!
//! Taking the snapshot copies nothing. It reads the index's pages in sequence, and retains the old version of any page
//! that changes in the meantime.

use super::Indexed;
use super::selection::SHOWN_MAX;
use crate::domain::collection::{AccessPattern, Kind, Member, Query, Request};
use crate::domain::object::ranked::{Ranked, between};
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Up to this collection size, the listed pages are loaded in advance. This keeps them in memory, and detects a lost
/// page before the reply starts.
const LOADED_BYTES_MAX: usize = 1 << 20;
/// The fewest entries that are read at once while expired fields are skipped, because each step may read a page.
const VISITED_MIN: usize = 128;

/// A snapshot of a range of members, which can be read in chunks.
#[derive(Clone, Debug)]
pub struct Listing {
    indexed: Arc<Indexed>,
    ranks: Range<usize>,
    by_score: bool,
    is_reverse: bool,
    /// Whether the members must be sorted, because the pages hold them in the order of their hashes.
    is_integer_set: bool,
    /// Present for a hash in which fields may have expired.
    live_fields: Option<Arc<LiveFields>>,
    /// A guard that is dropped with the listing.
    _kept: Bytes,
}

/// The state of a listing that skips expired fields, whose offsets therefore differ from the ranks in the index.
#[derive(Debug)]
struct LiveFields {
    now_ms: u64,
    /// The offset (upper half) and the rank (lower half) at which the last chunk ended.
    resume: AtomicU64,
}

impl LiveFields {
    fn members(&self, indexed: &Indexed, offsets: Range<usize>) -> Option<Vec<Member>> {
        let resume =
            Some(self.resume.load(Ordering::Relaxed)).filter(|at| at >> u32::BITS <= offsets.start as u64).unwrap_or(0);
        let (mut offset, mut rank) = ((resume >> u32::BITS) as usize, resume as u32 as usize);
        let mut members = Vec::with_capacity(offsets.len());
        while offset < offsets.end && rank < indexed.len() {
            let end = indexed.len().min(rank + (offsets.end - offset).max(VISITED_MIN));
            indexed.members.visit(rank..end, |_, entry| {
                if offset < offsets.end {
                    rank += 1;
                    if let Some((member, _)) = indexed.shown_at(entry, self.now_ms) {
                        members.extend((offset >= offsets.start).then_some(member));
                        offset += 1;
                    }
                }
            })?;
        }
        self.resume.store((offset as u64) << u32::BITS | rank as u64, Ordering::Relaxed);
        Some(members)
    }
}

impl Indexed {
    /// Returns `(ranks, by_score, is_reverse)` for a read that returns enough members to need a listing.
    fn listed(&self, request: &Request) -> Option<(Range<usize>, bool, bool)> {
        let (length, is_scored) = (self.len(), self.kind == Kind::SortedSet);
        let (ranks, is_reverse) = match request.needs {
            // The requester of an excerpt processes the members, so they cannot be streamed to the client.
            _ if request.query == Query::Excerpt => return None,
            AccessPattern::Each => return Some((0..length, false, false)),
            AccessPattern::Ranks { start, end, is_reverse, arguments: 2 } => {
                let ranks = between(start, end, length);
                (if is_reverse { length - ranks.end..length - ranks.start } else { ranks }, is_reverse)
            }
            AccessPattern::Span { is_reverse, count, .. } if is_scored && count > SHOWN_MAX => {
                (self.span(request)?, is_reverse)
            }
            _ => return None,
        };
        (ranks.len() > SHOWN_MAX).then_some((ranks, is_scored, is_reverse))
    }

    /// Whether a read should stream its members from a [listing](Indexed::listing).
    pub fn is_listed(&self, request: &Request) -> bool {
        self.listed(request).is_some()
    }

    /// Takes a snapshot of the members that a read returns, if there are enough to need a listing.
    pub fn listing(&self, request: &Request, now_ms: u64) -> Option<Listing> {
        let (ranks, by_score, is_reverse) = self.listed(request)?;
        if self.bytes <= LOADED_BYTES_MAX {
            match by_score {
                true => self.scores.range(ranks.clone()).for_each(drop),
                false => self.members.range(ranks.clone()).for_each(drop),
            }
        }
        let is_integer_set = self.is_integer_set();
        let live_fields = self.may_have_deadlines().then(|| Arc::new(LiveFields { now_ms, resume: AtomicU64::new(0) }));
        self.unless_failed(Listing {
            indexed: Arc::new(self.snapshot()),
            ranks: if live_fields.is_some() { 0..self.live_len(now_ms) } else { ranks },
            by_score,
            is_reverse,
            is_integer_set,
            live_fields,
            _kept: Bytes::new(),
        })
    }
}

impl Listing {
    pub fn kind(&self) -> Kind {
        self.indexed.kind
    }

    pub fn len(&self) -> usize {
        self.ranks.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ranks.is_empty()
    }

    /// An estimate of how much memory the listing may retain that could otherwise be freed.
    pub fn bytes(&self) -> usize {
        self.indexed.bytes
    }

    /// Attaches a guard that is dropped with the listing.
    pub fn keeping(self, kept: Bytes) -> Listing {
        Listing { _kept: kept, ..self }
    }

    /// Returns up to `count` members, starting at offset `from`, or `None` if a page could not be read.
    pub fn members(&self, from: usize, count: usize) -> Option<Vec<Member>> {
        let (from, to) = (from.min(self.len()), from.saturating_add(count).min(self.len()));
        let Range { start, end } = self.ranks;
        let ranks = if self.is_reverse { end - to..end - from } else { start + from..start + to };
        if let Some(live_fields) = &self.live_fields {
            return live_fields.members(&self.indexed, ranks);
        }
        if self.is_integer_set {
            return self.indexed.unless_failed(self.indexed.integers())?.get(ranks).map(<[Member]>::to_vec);
        }
        let (indexed, mut members) = (&self.indexed, Vec::with_capacity(ranks.len()));
        match self.by_score {
            true => indexed.scores.visit(ranks, |_, pair| members.push(pair.member()))?,
            false => indexed.members.visit(ranks, |_, entry| members.push(indexed.shown(entry)))?,
        }
        if self.is_reverse {
            members.reverse();
        }
        Some(members)
    }
}
