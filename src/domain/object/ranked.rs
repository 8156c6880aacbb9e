//! Selects members by their rank in a list or a sorted set, for both the packed and the paged form of a collection.

use crate::domain::collection::{
    AccessPattern, Collection, Ends, Held, Kind, Member, Request, Rest, Selection, score, score_order,
};
use bytes::Bytes;
use std::ops::Range;

/// Access to the members of a collection by rank. Scores are encoded by [`score_order`].
pub(super) trait Ranked {
    fn kind(&self) -> Kind;

    /// The number of members, including expired fields.
    fn stored(&self) -> usize;

    fn by_name(&self, name: &[u8]) -> Option<Member>;

    /// The members in a range of ranks. The order is arbitrary for a hash or a set.
    fn at(&self, ranks: Range<usize>) -> Vec<Member>;

    /// The number of members of a sorted set that precede this score and name.
    fn rank_of(&self, score: u64, name: &[u8]) -> usize;

    /// The score at a rank of a sorted set.
    fn score_at(&self, rank: usize) -> Option<u64>;

    /// Selects the members that a request needs, of which a reader sees `length`. Returns `None` unless the request
    /// selects by rank, and `Some(None)` if it needs all members or `admit` refuses their number.
    fn select_by_rank(
        &self,
        request: &Request,
        length: usize,
        mut admit: impl FnMut(usize) -> Option<usize>,
    ) -> Option<Option<Selection>> {
        let (is_scored, mut rest, mut arguments) = (self.kind() == Kind::SortedSet, None, None);
        let mut at = |ranks: Range<usize>| admit(ranks.len()).map(|_| self.at(ranks));
        let members = match request.needs {
            AccessPattern::Number => Some(Vec::new()),
            AccessPattern::First(count) => at(0..count.min(length)),
            AccessPattern::Last(count) => at(length.saturating_sub(count)..length),
            AccessPattern::Ranks { start, end, is_reverse, arguments: naming } => {
                let ranks = between(start, end, length);
                let ranks = if is_reverse { length - ranks.end..length - ranks.start } else { ranks };
                // A command that takes one index distinguishes a missing element from a missing list. Give it a list of
                // one element and an index that is out of range.
                let (ranks, range) = match naming {
                    1 if ranks.is_empty() => (0..1, &["1"][..]),
                    _ => (ranks, &["0", "-1"][..usize::from(naming).min(2)]),
                };
                arguments = Some(with_range(request, range));
                at(ranks)
            }
            AccessPattern::Outside { start, end } => {
                let kept = between(start, end, length);
                // Pass an empty range, so that every selected member is outside it.
                arguments = Some(with_range(request, &["1", "0"]));
                let outside = || self.at(0..kept.start).into_iter().chain(self.at(kept.end..length)).collect();
                admit(length - kept.len()).map(|_| outside())
            }
            AccessPattern::Least(count) if is_scored => at(0..count.min(length)),
            AccessPattern::Greatest(count) if is_scored => at(length.saturating_sub(count)..length),
            AccessPattern::Span { skipped, .. } if is_scored => {
                // If a command has several `LIMIT` options, the last one wins.
                let no_limit = ["LIMIT", "0", "-1"].map(Bytes::from);
                arguments = (skipped > 0).then(|| [&request.arguments[..], &no_limit].concat());
                self.span(request).and_then(at)
            }
            AccessPattern::Between(ends) if is_scored => {
                rest = self.ranks(ends, &request.arguments, false).map(|ranks| ranks.len());
                rest.map(|_| Vec::new())
            }
            AccessPattern::Place { is_reverse } if is_scored => {
                let member = request.arguments.get(2).and_then(|name| self.by_name(name));
                let rank_of =
                    |one: &Member| self.rank_of(score_order(score(&one.value).unwrap_or_default()), &one.name);
                let rank = member.as_ref().map_or(0, rank_of);
                rest = Some(if is_reverse && member.is_some() { length - 1 - rank } else { rank });
                Some(Vec::from_iter(member))
            }
            // The command will fail with a type error, so it needs no members.
            AccessPattern::Least(_)
            | AccessPattern::Greatest(_)
            | AccessPattern::Span { .. }
            | AccessPattern::Between(_)
            | AccessPattern::Place { .. } => Some(Vec::new()),
            _ => return None,
        };
        Some(members.map(|members| {
            let rest = Rest::Count(rest.unwrap_or(length.saturating_sub(members.len())));
            Selection { held: Held::Collection(Collection::new(self.kind(), members)), rest, arguments }
        }))
    }

    /// The ranks of the members of a [`AccessPattern::Span`].
    fn span(&self, request: &Request) -> Option<Range<usize>> {
        let AccessPattern::Span { ends, is_reverse, skipped, count } = request.needs else { return None };
        let Range { start, end } = self.ranks(ends, &request.arguments, is_reverse)?;
        let (from, to) = (skipped.min(end - start), skipped.saturating_add(count).min(end - start));
        Some(if is_reverse { end - to..end - from } else { start + from..start + to })
    }

    /// The ranks between two bounds. Returns `None` for lexicographic bounds if the scores differ, because the members
    /// are then not sorted by name.
    fn ranks(&self, ends: Ends, arguments: &[Bytes], is_reverse: bool) -> Option<Range<usize>> {
        let (start, end) = match ends {
            Ends::Scores(from, below) => (self.rank_of(from, &[]), self.rank_of(below, &[])),
            Ends::Names => {
                let score = self.score_at(0).filter(|least| Some(*least) == self.score_at(self.stored() - 1))?;
                // A bound that starts with `after_prefix` maps to the rank just after its name.
                let rank = |word: &Bytes, after_prefix: u8| match &word[..] {
                    b"+" => self.stored(),
                    [first, name @ ..] if *first == after_prefix => self.rank_of(score, &[name, &[0]].concat()),
                    [_, name @ ..] => self.rank_of(score, name),
                    [] => 0,
                };
                let (min, max) = if is_reverse { (3, 2) } else { (2, 3) };
                (rank(arguments.get(min)?, b'('), rank(arguments.get(max)?, b'['))
            }
        };
        Some(start..end.max(start))
    }
}

/// Copies the request's arguments, replacing its range arguments with `range`.
fn with_range(request: &Request, range: &'static [&'static str]) -> Vec<Bytes> {
    let mut arguments = request.arguments.clone();
    let range = range.iter().map(|index| Bytes::from_static(index.as_bytes()));
    arguments.iter_mut().skip(2).zip(range).for_each(|(word, index)| *word = index);
    arguments
}

/// Converts an inclusive Redis index range to ranks within `length`. Negative indexes count from the end.
pub(super) fn between(start: i64, end: i64, length: usize) -> Range<usize> {
    let length = length as i64;
    let place = |rank: i64| if rank < 0 { rank.saturating_add(length) } else { rank };
    let (start, end) = (place(start).max(0), place(end).min(length - 1));
    if start > end { 0..0 } else { start as usize..end as usize + 1 }
}
