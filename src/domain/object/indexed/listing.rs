//! A snapshot of many members of a large collection, for commands that return them one after another.
//!
//! Taking the snapshot copies nothing. It reads the index's pages in sequence, and retains the old version of any page
//! that changes in the meantime.

use super::Indexed;
use super::selection::{SHOWN_MAX, between};
use crate::domain::collection::{AccessPattern, Kind, Member, Query, Request};
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;

/// The pages of a collection with no more bytes are read first: so they stay in memory, and one that is lost is missed before anything is told.
const LOADED_BYTES_MAX: usize = 1 << 20;

/// See the module.
#[derive(Clone, Debug)]
pub struct Listing {
    indexed: Arc<Indexed>,
    ranks: Range<usize>,
    by_score: bool,
    is_reverse: bool,
    /// Whether the members must be sorted, because the pages hold them in the order of their hashes.
    is_integer_set: bool,
    /// Is let go of with it.
    _kept: Bytes,
}

impl Indexed {
    /// The ranks of the members that a reading command is told, if those are not few; whether they are ranks by score, and whether the last comes first.
    fn listed(&self, request: &Request) -> Option<(Range<usize>, bool, bool)> {
        let (length, is_scored) = (self.len(), self.kind == Kind::SortedSet);
        let (ranks, is_reverse) = match request.needs {
            // Its caller works on the members, so they cannot be streamed to the client.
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

    /// Whether a reading command is to be told its members by a [listing](Indexed::listing).
    pub fn is_listed(&self, request: &Request) -> bool {
        self.listed(request).is_some()
    }

    /// The members that a reading command is told, if those are not few.
    pub fn listing(&self, request: &Request) -> Option<Listing> {
        let (ranks, by_score, is_reverse) = self.listed(request)?;
        if self.bytes <= LOADED_BYTES_MAX {
            match by_score {
                true => self.scores.range(ranks.clone()).for_each(drop),
                false => self.members.range(ranks.clone()).for_each(drop),
            }
        }
        let is_integer_set = self.is_integer_set();
        self.sound(Listing {
            indexed: Arc::new(self.snapshot()),
            ranks,
            by_score,
            is_reverse,
            is_integer_set,
            _kept: Bytes::new(),
        })
    }
}

impl Listing {
    /// What they are members of.
    pub fn kind(&self) -> Kind {
        self.indexed.kind
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.ranks.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.ranks.is_empty()
    }

    /// How many bytes it may keep in memory that nobody else needs any more, about.
    pub fn bytes(&self) -> usize {
        self.indexed.bytes
    }

    /// The same, with something that is let go of when nobody needs the listing any more.
    pub fn keeping(self, kept: Bytes) -> Listing {
        Listing { _kept: kept, ..self }
    }

    /// The members from a place on, so many at most; `None` if their page could not be read.
    pub fn members(&self, from: usize, count: usize) -> Option<Vec<Member>> {
        let (from, to) = (from.min(self.len()), from.saturating_add(count).min(self.len()));
        let Range { start, end } = self.ranks;
        let ranks = if self.is_reverse { end - to..end - from } else { start + from..start + to };
        if self.is_integer_set {
            return self.indexed.sound(self.indexed.integers())?.get(ranks).map(<[Member]>::to_vec);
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
