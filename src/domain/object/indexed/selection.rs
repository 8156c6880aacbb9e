//! Selects the members of a large collection that a command needs, and describes how to evaluate the command on that
//! selection. It also estimates how many members a command reads or changes, without running it.

use super::Indexed;
use super::entry;
use crate::domain::allowance::{DECODED_MEMBER_BYTES, Meter};
use crate::domain::collection::{
    AccessPattern, Collection, Elements, Ends, Evaluation, Evaluator, FieldDeadlines, FindRanges, Held,
    INTEGER_SET_MEMBERS_MAX, Kind, Member, Ordered, Request, Rest, Selection, sort_integer_set,
};
use crate::domain::object::ranked::{Ranked, between};
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;

/// Up to this many members are selected without claiming memory. A read of a longer range uses a
/// [listing](super::listing).
pub(super) const SHOWN_MAX: usize = 4096;

/// A search over more members than this reads the whole collection instead, through the path that accounts for memory.
const SEARCHED_MAX: usize = 64 * SHOWN_MAX;

/// The number of elements that a search compares before it checks whether it has enough matches.
const SEARCHED_AT_ONCE: usize = 256;

/// The pages of a random sample of up to this size stay in memory.
const CACHED_SAMPLE_MAX: usize = 64;
/// Reading a member at a random rank costs about as much as visiting this many in order.
const DRAW_COST: usize = 64;

/// A cursor of `HSCAN` and related commands is this many leading bits of a name's hash. Lua would round a whole hash when
/// it prints it.
const CURSOR_BITS: u32 = 26;

impl Ordered for Indexed {
    fn count(&self) -> usize {
        self.len()
    }

    fn rank(&self, name: &[u8]) -> usize {
        self.members.rank(entry::key(self.kind, name))
    }

    fn value(&self, name: &[u8]) -> Option<Bytes> {
        self.member(name).map(|member| member.value)
    }

    fn members_at(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member> + '_> {
        Box::new(self.members(ranks))
    }

    fn member_at(&self, rank: usize) -> Option<Member> {
        self.members(rank..rank + 1).next()
    }
}

impl Ranked for Indexed {
    fn kind(&self) -> Kind {
        self.kind
    }

    fn stored(&self) -> usize {
        self.len()
    }

    fn by_name(&self, name: &[u8]) -> Option<Member> {
        self.member(name)
    }

    fn at(&self, ranks: Range<usize>) -> Vec<Member> {
        match self.kind {
            Kind::SortedSet => self.scores.range(ranks).map(|(_, pair)| pair.member()).collect(),
            _ => self.members(ranks).collect(),
        }
    }

    fn rank_of(&self, score: u64, name: &[u8]) -> usize {
        self.scores.rank((score, name))
    }

    fn score_at(&self, rank: usize) -> Option<u64> {
        self.scores.range(rank..rank + 1).next().map(|(score, _)| score)
    }
}

impl Elements for Indexed {
    fn length(&self) -> Option<usize> {
        (self.kind == Kind::List).then(|| self.len())
    }

    fn borrow(&self, ranks: Range<usize>) -> Option<Vec<&[u8]>> {
        let mut elements = (ranks.len() <= SHOWN_MAX).then(|| Vec::with_capacity(ranks.len()))?;
        elements.extend(self.members.range(ranks).map(|(_, entry)| entry.pair.value()));
        self.unless_failed(elements)
    }

    fn positions(&self, ranks: Range<usize>, value: &[u8]) -> Option<Vec<usize>> {
        let (mut rank, mut found) = (ranks.start, Vec::new());
        self.members.visit(ranks, |_, entry| {
            found.extend((entry.pair.value() == value).then_some(rank));
            rank += 1;
        })?;
        Some(found)
    }
}

impl Indexed {
    /// Evaluates a command on the members that it needs. `None` if it needs all of them, or a page is missing.
    pub fn evaluate(&self, request: &Request, evaluator: Evaluator, now_ms: u64) -> Option<Evaluation> {
        let looks_up_members = match request.needs {
            AccessPattern::Ordered => self.kind == Kind::Stream,
            AccessPattern::Lookups(kind) => self.kind == kind,
            _ => false,
        };
        if looks_up_members {
            return self.unless_failed((evaluator.evaluate_stream)(request, self, now_ms));
        }
        let mut meter = request.allowance.meter();
        Some((evaluator.evaluate)(request, &self.select(request, &mut meter, now_ms)?, now_ms))
    }

    /// The approximate memory use of a command that needs all members.
    pub fn decoded_bytes(&self) -> usize {
        self.bytes() + self.len() * DECODED_MEMBER_BYTES
    }

    /// Selects the members that a command needs, and adds a large selection to `meter`. Returns `None` if it needs all
    /// members, or does not get the memory.
    pub fn select(&self, request: &Request, meter: &mut Meter, now_ms: u64) -> Option<Selection> {
        let (mut members, mut rest, mut arguments) = (Vec::new(), None, None);
        let is_scored = self.kind == Kind::SortedSet;
        let (length, mut deadlines) = (self.live_len(now_ms), FieldDeadlines::default());
        let mut admit = |count: usize| {
            let fits =
                count <= SHOWN_MAX || (count < length && meter.add(self.decoded_bytes() / self.len() * count).is_ok());
            fits.then_some(count)
        };
        if let Some(by_rank) = self.select_by_rank(request, length, &mut admit) {
            return self.unless_failed(by_rank?);
        }
        match request.needs {
            AccessPattern::All
            | AccessPattern::Each
            | AccessPattern::Elements
            | AccessPattern::Version
            | AccessPattern::AllIfSmall
            | AccessPattern::Siblings => return None,
            AccessPattern::Document { .. } => members.extend(self.members(0..1)),
            AccessPattern::Named | AccessPattern::Paired { .. } | AccessPattern::Fields { .. } => {
                match self.may_have_deadlines() {
                    true => (members, deadlines) = self.live_named(request.names()?, now_ms),
                    false => members = self.named(request.names()?),
                }
            }
            AccessPattern::Equal(count) => members = self.equal(request.arguments.last()?, count),
            AccessPattern::Pivot if self.kind == Kind::List => match self.equal(request.arguments.get(3)?, 1).first() {
                Some(pivot) => {
                    let rank = self.members.rank(entry::key(self.kind, &pivot.name));
                    members.extend(self.members(rank.saturating_sub(1)..rank + 2));
                }
                // The reply says that the pivot is missing, so it must not be adjusted by the list's length.
                None => (members, rest) = (self.members(0..1).collect(), Some(Rest::Count(0))),
            },
            AccessPattern::Repeated(count) => {
                members = self.random_members(request.seed, admit(count)?, false, now_ms)?;
                let mut all = request.arguments.clone();
                *all.get_mut(2)? = count.to_string().into();
                arguments = Some(all);
            }
            AccessPattern::Drawn(count) if count >= length && self.is_integer_set() => members = self.integers(),
            AccessPattern::Drawn(count) => {
                members = self.random_members(request.seed, admit(count.min(length))?, true, now_ms)?
            }
            AccessPattern::Ranges(find) if is_scored => members = self.in_ranges(find, &request.arguments)?,
            // As in Redis, the first call of a scan returns a whole integer set.
            AccessPattern::Page { from: 0, .. } if self.is_integer_set() => {
                (members, rest) = (self.integers(), Some(Rest::Cursor(0)))
            }
            AccessPattern::Page { from, count } => {
                let next;
                (members, next) = self.page(from, count.clamp(1, SHOWN_MAX));
                if self.may_have_deadlines() {
                    (members, deadlines) = self.live_fields(members.iter().map(|member| &member.name), now_ms);
                }
                rest = Some(Rest::Cursor(next));
            }
            // The command will fail with a type error, so it needs no members.
            _ => {}
        }
        let rest = rest.unwrap_or(Rest::Count(length.saturating_sub(members.len())));
        self.unless_failed(Selection {
            held: Held::Collection(Collection { kind: self.kind, members, deadlines }),
            rest,
            arguments,
        })
    }

    /// The approximate number of members that a request selects, apart from those that its arguments name. A search
    /// that stops at its first match counts as none.
    pub fn reach(&self, request: &Request, evaluator: Evaluator, now_ms: u64) -> usize {
        let (length, is_scored) = (self.len(), self.kind == Kind::SortedSet);
        match request.needs {
            // These may have to visit the expired fields of a hash.
            AccessPattern::Version => self.expired_len(now_ms),
            AccessPattern::Drawn(count) | AccessPattern::Repeated(count) if self.has_deadlines() => {
                count.saturating_add(self.expired_len(now_ms))
            }
            AccessPattern::All | AccessPattern::Each | AccessPattern::Equal(0) => length,
            AccessPattern::First(count)
            | AccessPattern::Last(count)
            | AccessPattern::Least(count)
            | AccessPattern::Greatest(count)
            | AccessPattern::Drawn(count) => count.min(length),
            AccessPattern::Repeated(count) => count,
            AccessPattern::Equal(count) => length.min(count.unsigned_abs() as usize),
            AccessPattern::Ranks { start, end, .. } => between(start, end, length).len(),
            AccessPattern::Outside { start, end } => length - between(start, end, length).len(),
            AccessPattern::Span { .. } if is_scored => self.span(request).map_or(length, |ranks| ranks.len()),
            AccessPattern::Ranges(FindRanges(find)) if is_scored => {
                let mut members = self.named(request.arguments.iter().skip(2));
                members.extend(self.members(0..1));
                let count = |(from, below)| Some(self.ranks(Ends::Scores(from, below), &[], false)?.len());
                find(&request.arguments, &members).into_iter().filter_map(count).sum()
            }
            AccessPattern::Ordered if self.kind == Kind::Stream && !only_appends(&request.arguments) => {
                let dry_run = DryRun { stream: self, skipped: Cell::new(0) };
                (evaluator.evaluate_stream)(&Request::new(request.arguments.clone(), request.needs), &dry_run, now_ms);
                dry_run.skipped.get()
            }
            _ => 0,
        }
    }

    /// Returns about `count` members from a cursor on, and the next cursor.
    fn page(&self, cursor: u64, count: usize) -> (Vec<Member>, u64) {
        let shift = if self.kind.is_ordered() { 0 } else { entry::HASH_BITS - CURSOR_BITS };
        // As in Redis, every number is a valid cursor.
        let cursor = if self.kind.is_ordered() { cursor } else { cursor.min((1 << CURSOR_BITS) - 1) };
        let (mut members, mut last) = (Vec::new(), None);
        for (hash, entry) in self.members.from((cursor << shift, &[])) {
            // Names that share a cursor must be returned together.
            if last.replace(hash >> shift) != Some(hash >> shift) && members.len() >= count {
                return (members, hash >> shift);
            }
            members.push(self.shown(entry));
        }
        (members, 0)
    }

    /// Draws `count` of the members that a reader sees, with repetition unless they must be distinct.
    fn random_members(&self, seed: u64, count: usize, is_distinct: bool, now_ms: u64) -> Option<Vec<Member>> {
        let (live, mut random) = (Some(self.live_len(now_ms)).filter(|live| *live > 0)?, random(seed));
        let is_visible = |rank: usize| Some(self.is_visible(self.members.range(rank..rank + 1).next()?.1, now_ms));
        let mut ranks = Vec::new();
        if live < self.len() && count * DRAW_COST < live {
            // Rejection sampling is cheaper than finding all live fields.
            let mut taken = BTreeSet::new();
            while ranks.len() < count {
                let rank = random(self.len());
                ranks.extend((is_visible(rank)? && (!is_distinct || taken.insert(rank))).then_some(rank));
            }
            return self.members_at_ranks(ranks, now_ms);
        }
        match is_distinct {
            true => ranks.extend(drawn(seed, count, live)),
            false => ranks.resize_with(count, || random(live)),
        }
        if live < self.len() {
            let (mut all, mut visible) = (0usize.., Vec::with_capacity(live));
            self.members.for_each(|entry| visible.extend(all.next().filter(|_| self.is_visible(entry, now_ms))))?;
            ranks = ranks.into_iter().map(|offset| visible.get(offset).copied()).collect::<Option<_>>()?;
        }
        self.members_at_ranks(ranks, now_ms)
    }

    /// The members at random ranks. A large sample touches most pages, so it does not cache them.
    fn members_at_ranks(&self, ranks: Vec<usize>, now_ms: u64) -> Option<Vec<Member>> {
        let shown = |entry: &entry::IndexEntry| self.shown_at(entry, now_ms).map(|(member, _)| member);
        let mut ranks: Vec<(usize, usize)> = ranks.into_iter().zip(0..).collect();
        if ranks.len() <= CACHED_SAMPLE_MAX {
            return ranks.into_iter().map(|(rank, _)| shown(self.members.range(rank..rank + 1).next()?.1)).collect();
        }
        ranks.sort_unstable();
        let mut members = vec![None; ranks.len()];
        for run in ranks.chunk_by(|one, next| next.0 - one.0 < SEARCHED_AT_ONCE) {
            let (mut rank, mut wanted) = (run[0].0, run.iter().peekable());
            self.members.visit(rank..run[run.len() - 1].0 + 1, |_, entry| {
                while let Some((_, place)) = wanted.next_if(|(own, _)| *own == rank) {
                    // Copy the member, so that it does not keep its page in memory.
                    members[*place] = shown(entry).map(|member| entry::Pair::new(&member.name, &member.value).member());
                }
                rank += 1;
            })?;
        }
        members.into_iter().collect()
    }

    /// Whether this is a set whose members are listed in [ascending order](sort_integer_set).
    pub(super) fn is_integer_set(&self) -> bool {
        self.kind == Kind::Set
            && self.len() <= INTEGER_SET_MEMBERS_MAX
            && self.members(0..self.len()).all(|member| parse_integer(&member.name).is_some())
    }

    /// All members of an [integer set](Indexed::is_integer_set), in ascending order.
    pub(super) fn integers(&self) -> Vec<Member> {
        let mut members: Vec<Member> = self.members(0..self.len()).collect();
        sort_integer_set(&mut members, |member| &member.name[..]);
        members
    }

    /// The members with the given names, without duplicates.
    pub(super) fn named<'a>(&self, mut names: impl Iterator<Item = &'a Bytes>) -> Vec<Member> {
        let Some(first) = names.next() else { return Vec::new() };
        let Some(second) = names.next() else { return self.member(first).into_iter().collect() };
        let names: BTreeSet<&Bytes> = [first, second].into_iter().chain(names).collect();
        names.into_iter().filter_map(|name| self.member(name)).collect()
    }

    /// Like [`Indexed::live_fields`], for names that may repeat.
    fn live_named<'a>(
        &self,
        names: impl ExactSizeIterator<Item = &'a Bytes>,
        now_ms: u64,
    ) -> (Vec<Member>, FieldDeadlines) {
        match names.len() {
            1 => self.live_fields(names, now_ms),
            _ => self.live_fields(names.collect::<BTreeSet<_>>().into_iter(), now_ms),
        }
    }

    /// The named fields that have not expired, and their deadlines.
    fn live_fields<'a>(&self, names: impl Iterator<Item = &'a Bytes>, now_ms: u64) -> (Vec<Member>, FieldDeadlines) {
        let mut members = Vec::new();
        let deadlines = names.filter_map(|name| {
            let (member, deadline) = self.shown_at(&*self.entry(name)?, now_ms)?;
            members.push(member);
            deadline.map(|at| (name.clone(), at))
        });
        let deadlines = deadlines.collect();
        (members, deadlines)
    }

    /// Finds at least the matches that [`AccessPattern::Equal`] needs, in list order. It searches in chunks from one
    /// end until it has enough.
    fn equal(&self, value: &[u8], count: i64) -> Vec<Member> {
        let (length, mut found) = (self.len(), Vec::new());
        for from in (0..length).step_by(SEARCHED_AT_ONCE) {
            let to = length.min(from + SEARCHED_AT_ONCE);
            let ranks = if count < 0 { length - to..length - from } else { from..to };
            let visited = self.members.visit(ranks, |_, entry| {
                if entry.pair.value() == value {
                    found.push(entry.pair.member());
                }
            });
            if visited.is_none() || (count != 0 && found.len() as u64 >= count.unsigned_abs()) {
                break;
            }
        }
        found.sort_unstable_by(|one: &Member, other| one.name.cmp(&other.name));
        found
    }

    /// The members of [`AccessPattern::Ranges`], each once.
    fn in_ranges(&self, FindRanges(find): FindRanges, arguments: &[Bytes]) -> Option<Vec<Member>> {
        let mut members = self.named(arguments.iter().skip(2));
        members.extend(self.members(0..1));
        for (from, below) in find(arguments, &members) {
            let ranks = self.ranks(Ends::Scores(from, below), arguments, false)?;
            if members.len() + ranks.len() > SEARCHED_MAX {
                return None;
            }
            members.extend(self.at(ranks));
        }
        members.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        members.dedup_by(|one, other| one.name == other.name);
        Some(members)
    }
}

/// Whether a request is an `XADD` without options, which is too common to be evaluated twice.
fn only_appends(arguments: &[Bytes]) -> bool {
    matches!(arguments, [name, _, id, ..] if id == "*" && name.eq_ignore_ascii_case(b"XADD"))
}

/// A stream that returns only the first member of each range. If the command asks for more, it counts the range.
struct DryRun<'a> {
    stream: &'a Indexed,
    skipped: Cell<usize>,
}

impl Ordered for DryRun<'_> {
    fn count(&self) -> usize {
        self.stream.len()
    }

    fn rank(&self, name: &[u8]) -> usize {
        self.stream.rank(name)
    }

    fn value(&self, name: &[u8]) -> Option<Bytes> {
        self.stream.value(name)
    }

    fn members_at(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member> + '_> {
        let count = ranks.len().min(self.stream.len());
        let rest = std::iter::from_fn(move || {
            self.skipped.set(self.skipped.get() + count);
            None
        });
        Box::new(self.stream.members(ranks).take(1).chain(rest))
    }
}

/// Draws numbers below a bound (splitmix64).
fn random(mut state: u64) -> impl FnMut(usize) -> usize {
    move |below| {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % below as u64) as usize
    }
}

/// Picks up to `count` distinct random ranks below `length`, using Floyd's sampling algorithm.
fn drawn(seed: u64, count: usize, length: usize) -> BTreeSet<usize> {
    let (mut random, mut drawn) = (random(seed), BTreeSet::new());
    for last in length.saturating_sub(count)..length {
        let rank = random(last + 1);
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
    fn sampling_returns_the_requested_number_of_distinct_ranks() {
        for (count, length) in [(0, 5), (1, 5), (3, 5), (5, 5), (9, 5), (1, 0)] {
            let drawn = drawn(7, count, length);
            assert_eq!(drawn.len(), count.min(length));
            assert!(drawn.iter().all(|rank| *rank < length));
        }
        let hit: BTreeSet<usize> = (0..200).flat_map(|seed| drawn(seed, 1, 10)).collect();
        assert_eq!(hit.len(), 10, "every rank can be drawn");
    }
}
