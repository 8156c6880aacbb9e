//! Many members of a long collection as they were at one moment, for who tells them one after the other.
//!
//! Nothing is copied for it: it shares the index's members, and keeps those that are changed meanwhile.

use super::Indexed;
use super::selection::{SHOWN_MAX, between};
use crate::collection::{Kind, Member, Needs, Request};
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;

/// See the module.
#[derive(Clone, Debug)]
pub struct Listing {
    indexed: Arc<Indexed>,
    ranks: Range<usize>,
    by_score: bool,
    is_reverse: bool,
    /// Is let go of with it.
    _kept: Bytes,
}

impl Indexed {
    /// The ranks of the members that a reading command is told, if those are not few; whether they are ranks by score, and whether the last comes first.
    fn listed(&mut self, request: &Request) -> Option<(Range<usize>, bool, bool)> {
        let (length, is_scored) = (self.len(), self.kind == Kind::SortedSet);
        let (ranks, is_reverse) = match request.needs {
            Needs::Each => return Some((0..length, false, false)),
            Needs::Ranks { start, end, is_reverse, words: 2 } => {
                let ranks = between(start, end, length);
                (if is_reverse { length - ranks.end..length - ranks.start } else { ranks }, is_reverse)
            }
            Needs::Span { is_reverse, count, .. } if is_scored && count > SHOWN_MAX => {
                (self.span(request)?, is_reverse)
            }
            _ => return None,
        };
        (ranks.len() > SHOWN_MAX).then_some((ranks, is_scored, is_reverse))
    }

    /// Whether a reading command is to be told its members by a [listing](Indexed::listing).
    pub fn is_listed(&mut self, request: &Request) -> bool {
        self.listed(request).is_some()
    }

    /// The members that a reading command is told, if those are not few.
    pub fn listing(&mut self, request: &Request) -> Option<Listing> {
        let (ranks, by_score, is_reverse) = self.listed(request)?;
        if by_score {
            self.by_score();
        }
        Some(Listing { indexed: Arc::new(self.clone()), ranks, by_score, is_reverse, _kept: Bytes::new() })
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

    /// The members from a place on, so many at most.
    pub fn members(&self, from: usize, count: usize) -> Vec<Member> {
        let (from, to) = (from.min(self.len()), from.saturating_add(count).min(self.len()));
        let Range { start, end } = self.ranks;
        let ranks = if self.is_reverse { end - to..end - from } else { start + from..start + to };
        let mut members: Vec<Member> = match &self.indexed.scores {
            Some(scores) if self.by_score => {
                scores.range(ranks).filter_map(|(_, name)| self.indexed.member(name)).collect()
            }
            _ => self.indexed.members(ranks).collect(),
        };
        if self.is_reverse {
            members.reverse();
        }
        members
    }
}
