//! What a command is shown of a long collection, and how it is to be judged by that.

use super::Indexed;
use super::entry::HASH_BITS;
use crate::collection::{Collection, Held, Kind, Member, Needs, Request, Selection};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Range;

/// Whoever would be shown more members is told them one after the other, by a [listing](super::listing).
pub(super) const SHOWN_MAX: usize = 4096;

/// So many elements are compared before a search looks whether it has found enough.
const SEARCHED_AT_ONCE: usize = 256;

impl Indexed {
    /// What a command has to see. `None` if it has to see more.
    pub fn select(&mut self, request: &Request) -> Option<Selection> {
        let (mut members, mut beside, mut words) = (Vec::new(), None, None);
        let is_scored = self.kind == Kind::SortedSet;
        let length = self.len();
        match request.needs {
            Needs::All | Needs::Each => return None,
            Needs::Number => {}
            Needs::Named | Needs::Paired { .. } => members = self.named(request.names()?),
            Needs::First(count) => members.extend(self.members(0..count.min(length))),
            Needs::Last(count) => members.extend(self.members(length.saturating_sub(count)..length)),
            Needs::Ranks { start, end, is_reverse, words: naming } => {
                let ranks = between(start, end, length);
                let ranks = if is_reverse { length - ranks.end..length - ranks.start } else { ranks };
                // Who names one element is told so if there is no such one: differently, where there is a list.
                if ranks.len() > SHOWN_MAX || (naming == 1 && ranks.is_empty()) {
                    return None;
                }
                members = if is_scored { self.scored(ranks) } else { self.members(ranks).collect() };
                words = Some(renamed(request, &["0", "-1"][..usize::from(naming).min(2)]));
            }
            Needs::Outside { start, end } => {
                let kept = between(start, end, length);
                if length - kept.len() > SHOWN_MAX {
                    return None;
                }
                members.extend(self.members(0..kept.start).chain(self.members(kept.end..length)));
                // All of them are outside of that.
                words = Some(renamed(request, &["1", "0"]));
            }
            Needs::Equal(count) => members = self.equal(request.words.last()?, count),
            Needs::Drawn(count) if count.min(length) <= SHOWN_MAX => {
                let ranks = drawn(request.seed, count, length);
                members.extend(ranks.into_iter().flat_map(|rank| self.members(rank..rank + 1)));
            }
            Needs::Least(count) if is_scored && count <= SHOWN_MAX => members = self.scored(0..count.min(length)),
            Needs::Greatest(count) if is_scored && count <= SHOWN_MAX => {
                members = self.scored(length.saturating_sub(count)..length);
            }
            Needs::Scores { range, is_reverse, count } if is_scored => {
                let ranks = self.ranks(range);
                let shown = ranks.len().min(count);
                let ranks = if is_reverse { ranks.end - shown..ranks.end } else { ranks.start..ranks.start + shown };
                if shown > SHOWN_MAX {
                    return None;
                }
                members = self.scored(ranks);
            }
            Needs::Between(from, below) if is_scored => beside = Some(self.ranks((from, below)).len()),
            Needs::Place { is_reverse } if is_scored => {
                let member = request.words.get(2).and_then(|name| self.member(name));
                let rank =
                    member.as_ref().map_or(0, |member| self.by_score().rank((super::order(member), &member.name)));
                beside = Some(if is_reverse && member.is_some() { length - 1 - rank } else { rank });
                members.extend(member);
            }
            Needs::Page { from, count } => {
                // A cursor with all bits of the hash comes from a node of an earlier release.
                let from = if from >> HASH_BITS == 0 { from } else { from >> (u64::BITS - HASH_BITS) };
                let (mut rest, mut last) = (self.members.from((from, &[])).peekable(), None);
                // Names of one hash are told together.
                while let Some((hash, entry)) =
                    rest.next_if(|(hash, _)| members.len() < count.clamp(1, SHOWN_MAX) || last == Some(*hash))
                {
                    last = Some(hash);
                    members.push(self.shown(entry));
                }
                beside = Some(rest.peek().map_or(0, |(hash, _)| *hash as usize));
            }
            // It is told that this is no sorted set, or wants too much.
            Needs::Drawn(_) | Needs::Least(_) | Needs::Greatest(_) => return None,
            Needs::Scores { .. } | Needs::Between(..) | Needs::Place { .. } => return None,
        }
        let beside = beside.unwrap_or(length - members.len());
        Some(Selection { held: Held::Collection(Collection { kind: self.kind, members }), beside, words })
    }

    /// The elements of a list that a command needs, as they lie here. `None` if they do not lie side by side, or are many.
    pub fn elements(&self, needs: Needs) -> Option<Vec<&[u8]>> {
        let length = self.len();
        let ranks = match needs {
            Needs::First(count) => 0..count.min(length),
            Needs::Last(count) => length.saturating_sub(count)..length,
            Needs::Ranks { start, end, is_reverse: false, .. } => between(start, end, length),
            _ => return None,
        };
        (self.kind == Kind::List && ranks.len() <= SHOWN_MAX).then(|| {
            let mut elements = Vec::with_capacity(ranks.len());
            elements.extend(self.members.range(ranks).map(|(_, entry)| entry.value()));
            elements
        })
    }

    /// The members of these names, each once.
    fn named<'a>(&self, mut names: impl Iterator<Item = &'a Bytes>) -> Vec<Member> {
        let Some(first) = names.next() else { return Vec::new() };
        let Some(second) = names.next() else { return self.member(first).into_iter().collect() };
        let names: BTreeSet<&Bytes> = [first, second].into_iter().chain(names).collect();
        names.into_iter().filter_map(|name| self.member(name)).collect()
    }

    /// At least those of [`Needs::Equal`], in their order. The search goes piece by piece from one end, until there are enough.
    fn equal(&self, value: &[u8], count: i64) -> Vec<Member> {
        let (length, mut found) = (self.len(), Vec::new());
        for from in (0..length).step_by(SEARCHED_AT_ONCE) {
            let to = length.min(from + SEARCHED_AT_ONCE);
            let entries = self.members.range(if count < 0 { length - to..length - from } else { from..to });
            found.extend(entries.filter(|(_, entry)| entry.value() == value).map(|(_, entry)| entry.member()));
            if count != 0 && found.len() as u64 >= count.unsigned_abs() {
                break;
            }
        }
        found.sort_unstable_by(|one: &Member, other| one.name.cmp(&other.name));
        found
    }

    /// The members of some ranks by score.
    fn scored(&mut self, ranks: Range<usize>) -> Vec<Member> {
        let names: Vec<Bytes> = self.by_score().range(ranks).map(|(_, name)| name.clone()).collect();
        names.iter().filter_map(|name| self.member(name)).collect()
    }

    /// The ranks of the scores of a range.
    pub(super) fn ranks(&mut self, (from, below): (u64, u64)) -> Range<usize> {
        let scores = self.by_score();
        let from = scores.rank((from, &[]));
        from..scores.rank((below, &[])).max(from)
    }
}

/// The request's words, with others for those that name a range.
fn renamed(request: &Request, range: &'static [&'static str]) -> Vec<Bytes> {
    let mut words = request.words.clone();
    let range = range.iter().map(|index| Bytes::from_static(index.as_bytes()));
    words.iter_mut().skip(2).zip(range).for_each(|(word, index)| *word = index);
    words
}

/// The places from one rank to another, both included, among so many; negative ones count from the end.
pub(super) fn between(start: i64, end: i64, length: usize) -> Range<usize> {
    let length = length as i64;
    let place = |rank: i64| if rank < 0 { rank.saturating_add(length) } else { rank };
    let (start, end) = (place(start).max(0), place(end).min(length - 1));
    if start > end { 0..0 } else { start as usize..end as usize + 1 }
}

/// So many different ranks of `length`, by chance (Floyd's sampling).
fn drawn(seed: u64, count: usize, length: usize) -> BTreeSet<usize> {
    let (mut state, mut drawn) = (seed, BTreeSet::new());
    let mut chance = |below: usize| {
        // splitmix64
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % below as u64) as usize
    };
    for last in length.saturating_sub(count)..length {
        let rank = chance(last + 1);
        if !drawn.insert(rank) {
            drawn.insert(last);
        }
    }
    drawn
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_are_drawn_as_wanted_and_all_different() {
        for (count, length) in [(0, 5), (1, 5), (3, 5), (5, 5), (9, 5), (1, 0)] {
            let drawn = drawn(7, count, length);
            assert_eq!(drawn.len(), count.min(length));
            assert!(drawn.iter().all(|rank| *rank < length));
        }
        let hit: BTreeSet<usize> = (0..200).flat_map(|seed| drawn(seed, 1, 10)).collect();
        assert_eq!(hit.len(), 10, "each has its chance");
    }
}
