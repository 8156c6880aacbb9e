//! Selects the members of a packed collection that a command needs, without decoding the others.

use super::LENGTH_BYTES;
use super::{FieldTotals, Packed, Slot};
use crate::domain::causality::Hlc;
use crate::domain::collection::{
    Collection, Elements, EncodedReply, Evaluator, FieldDeadlines, Held, Kind, Member, Request, Selection, score,
    score_order, sort_integer_set,
};
use crate::domain::object::edit::MIDDLE;
use crate::domain::object::encode::INCREMENTS;
use crate::domain::object::ranked::Ranked;
use bytes::Bytes;
use foldhash::fast::FixedState;
use smallvec::SmallVec;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::hash::{BuildHasher, Hasher};
use std::ops::Range;

/// More names than this are not looked up one by one, because each takes a search through the members.
pub(super) const NAMES_MAX: usize = 16;

pub(super) fn has_few_names(request: &Request) -> bool {
    request.names().is_some_and(|names| names.len() <= NAMES_MAX)
}

impl<B: AsRef<[u8]>> Packed<B> {
    /// Selects what a request needs from a [live](Packed::is_live) collection. The members are slices of `owner`. Returns
    /// `None` for a string, and if the result depends on concurrent writes of one name.
    pub(super) fn select(&self, owner: &Bytes, request: &Request, now_ms: u64) -> Option<Selection> {
        if self.has_expired_fields(now_ms) {
            return self.without_expired(now_ms).select(owner, request, now_ms);
        }
        Some(self.shown(owner, request)?.select(request))
    }

    /// Evaluates a read-only command on what [`Packed::select`] returns.
    pub fn answer(&self, owner: &Bytes, request: &Request, evaluator: &Evaluator, now_ms: u64) -> Option<EncodedReply> {
        if self.has_expired_fields(now_ms) {
            return self.without_expired(now_ms).answer(owner, request, evaluator, now_ms);
        }
        let shown = self.shown(owner, request)?;
        let in_place = (!has_few_names(request)).then(|| (evaluator.reply_in_place)(request, &shown)).flatten();
        Some(in_place.map_or_else(|| (evaluator.evaluate)(request, &shown.select(request), now_ms).reply, Ok))
    }

    /// A view of the live fields alone. It serves only to select members, because its slots do not cover its bytes.
    #[inline(never)]
    fn without_expired(&self, now_ms: u64) -> Packed<&[u8]> {
        let (mut slots, mut fields) = (Vec::with_capacity(self.count), FieldTotals::default());
        for slot in self.members().iter().filter(|slot| !self.field_expiry(slot).has_passed(now_ms)) {
            fields.add(self.field_expiry(slot));
            slots.push(*slot);
        }
        let Packed { kind, register, counted, .. } = *self;
        let (bytes, entries, count) = (self.bytes(), self.entries.clone(), slots.len());
        Packed {
            bytes,
            entries,
            slots: slots.into(),
            count,
            kind,
            register,
            fields,
            counted,
            digests: Default::default(),
        }
    }

    fn shown<'a>(&'a self, owner: &'a Bytes, request: &Request) -> Option<Shown<'a, B>> {
        let kind = self.kind?;
        let mut named = SmallVec::<[&Slot; 4]>::new();
        if has_few_names(request) {
            for name in request.names()? {
                let Some(at) = self.find(name, 0) else { continue };
                named.push(self.find(name, at + 1).is_none().then_some(&self.slots[at])?);
            }
            named.sort_unstable_by_key(|slot| slot.start);
            named.dedup_by_key(|slot| slot.start);
            return Some(Shown { packed: self, owner, kind, named, pushed_left: None });
        }
        let pushed_left = (kind == Kind::List).then(|| self.pushed_left()).flatten();
        (pushed_left.is_some() || !self.has_rivals()).then_some(Shown { packed: self, owner, kind, named, pushed_left })
    }

    /// How many elements of a list were pushed at its head, if every element is where its own push has put it. The
    /// timestamps then prove that the positions differ, and give their order.
    #[inline(never)]
    fn pushed_left(&self) -> Option<usize> {
        let (bytes, mut left, mut last) = (self.bytes(), 0, Hlc(0));
        for slot in self.members() {
            let moment =
                u64::from_be_bytes(*bytes.get(slot.name as usize..slot.value as usize - LENGTH_BYTES)?.first_chunk()?);
            if moment.abs_diff(MIDDLE) != slot.hlc.0 || slot.hlc <= last {
                return None;
            }
            (left, last) = (left + usize::from(moment < MIDDLE), slot.hlc);
        }
        Some(left)
    }

    /// Whether any name has several siblings.
    fn has_rivals(&self) -> bool {
        const WORDS: usize = 128;
        let (members, mut filter) = (self.members(), [0u64; WORDS]);
        members.iter().enumerate().any(|(at, slot)| {
            let mut hasher = FixedState::default().build_hasher();
            hasher.write(self.name(slot));
            let hash = (hasher.finish() >> 32) as usize;
            let (word, bit) = (&mut filter[hash / 64 % WORDS], 1 << (hash % 64));
            let may_repeat = *word & bit != 0;
            *word |= bit;
            may_repeat && members[..at].iter().any(|earlier| self.is_named(earlier, self.name(slot)))
        })
    }
}

/// A packed collection as a reader sees it. The members that are read through it have no rivals.
struct Shown<'a, B> {
    packed: &'a Packed<B>,
    owner: &'a Bytes,
    kind: Kind,
    /// The members that the request names, if it [has few names](has_few_names).
    named: SmallVec<[&'a Slot; 4]>,
    /// See [`Packed::pushed_left`].
    pushed_left: Option<usize>,
}

impl<'a, B: AsRef<[u8]>> Shown<'a, B> {
    fn select(&self, request: &Request) -> Selection {
        if has_few_names(request) {
            return self.collection(self.named.iter().copied()).into();
        }
        let by_rank = self.select_by_rank(request, self.packed.count, Some).flatten();
        by_rank.unwrap_or_else(|| self.collection(self.packed.members().iter()).into())
    }

    fn member_in(&self, slot: &Slot) -> Member {
        let value = self.packed.shown_value(self.owner, slot);
        Member { name: self.owner.slice_ref(self.packed.name(slot)), value }
    }

    fn collection(&self, slots: impl Iterator<Item = &'a Slot> + Clone) -> Held {
        let mut members: Vec<Member> = slots.clone().map(|slot| self.member_in(slot)).collect();
        let mut deadlines = FieldDeadlines::default();
        if self.packed.fields.expiring > 0 {
            let expiring = |(slot, member): (_, &Member)| {
                self.packed.field_expiry(slot).deadline().map(|at| (member.name.clone(), at))
            };
            deadlines = slots.zip(&members).filter_map(expiring).collect();
        }
        match self.kind {
            kind if kind.is_ordered() => members.sort_unstable_by(|one, other| one.name.cmp(&other.name)),
            Kind::Set => sort_integer_set(&mut members, |member| &member.name[..]),
            _ => {}
        }
        Held::Collection(Collection { kind: self.kind, members, deadlines })
    }

    /// A number by which the members are ordered before their names are compared: a score, or the start of a name.
    #[inline(always)]
    fn order(&self, slot: &Slot) -> u64 {
        if self.kind == Kind::SortedSet {
            let counted = || self.packed.counted_value(slot).and_then(|sum| score(&sum));
            let own = if slot.flags & INCREMENTS == 0 { score(self.packed.value(slot)) } else { counted() };
            return score_order(own.unwrap_or_default());
        }
        let name = self.packed.name(slot);
        let padded = || std::array::from_fn(|at| name.get(at).copied().unwrap_or(0));
        u64::from_be_bytes(name.first_chunk().copied().unwrap_or_else(padded))
    }

    /// Like [`Shown::sorted`], for a list whose first `left` elements were pushed at its head. It searches from the
    /// nearer end of the slots, so that a pop visits few of them.
    fn pushed(&self, left: usize, ranks: Range<usize>) -> Vec<(u64, &'a Slot)> {
        let mut found = Vec::with_capacity(ranks.len());
        for (is_head, count) in [(true, left), (false, self.packed.count - left)] {
            // The places of the wanted elements among those of this end, oldest first.
            let Range { start, end } = match is_head {
                true => left.saturating_sub(ranks.end)..left.saturating_sub(ranks.start),
                false => ranks.start.saturating_sub(left)..ranks.end.saturating_sub(left),
            };
            if start >= end {
                continue;
            }
            let all = self.packed.members().iter().map(|slot| (self.order(slot), slot));
            let (own, first) = (all.filter(|(moment, _)| (*moment < MIDDLE) == is_head), found.len());
            let is_newest_first = start > count - end;
            match is_newest_first {
                true => found.extend(own.rev().skip(count - end).take(end - start)),
                false => found.extend(own.skip(start).take(end - start)),
            }
            if is_newest_first != is_head {
                found[first..].reverse();
            }
        }
        found
    }

    /// The members in a range of ranks, each with its [order](Shown::order).
    fn sorted(&self, ranks: Range<usize>) -> Vec<(u64, &'a Slot)> {
        let packed = self.packed;
        if let Some(left) = self.pushed_left {
            return self.pushed(left, ranks.start..ranks.end.min(packed.count));
        }
        let all = packed.members().iter().map(|slot| (self.order(slot), slot));
        let by_name = |one: &(u64, &Slot), other: &(u64, &Slot)| packed.name(one.1).cmp(packed.name(other.1));
        let end = |side: Ordering| {
            let is_beyond = |one: &(u64, &Slot), other: &(u64, &Slot)| match one.0.cmp(&other.0) {
                Ordering::Equal => by_name(one, other) == side,
                order => order == side,
            };
            Vec::from_iter(all.clone().reduce(|best, next| if is_beyond(&next, &best) { next } else { best }))
        };
        match ranks.len() {
            0 => Vec::new(),
            1 if ranks.start == 0 => end(Ordering::Less),
            1 if ranks.end == packed.count => end(Ordering::Greater),
            _ => {
                let mut all: Vec<_> = all.collect();
                all.sort_unstable_by_key(|(order, _)| *order);
                all.chunk_by_mut(|one, next| one.0 == next.0)
                    .filter(|ties| ties.len() > 1)
                    .for_each(|ties| ties.sort_unstable_by(by_name));
                all.truncate(ranks.end);
                all.drain(..ranks.start.min(all.len()));
                all
            }
        }
    }
}

impl<B: AsRef<[u8]>> Ranked for Shown<'_, B> {
    fn kind(&self) -> Kind {
        self.kind
    }

    fn stored(&self) -> usize {
        self.packed.count
    }

    fn by_name(&self, name: &[u8]) -> Option<Member> {
        self.packed.members().iter().find(|slot| self.packed.is_named(slot, name)).map(|slot| self.member_in(slot))
    }

    fn at(&self, ranks: Range<usize>) -> Vec<Member> {
        self.sorted(ranks).into_iter().map(|(_, slot)| self.member_in(slot)).collect()
    }

    fn rank_of(&self, score: u64, name: &[u8]) -> usize {
        let precedes =
            |slot: &&Slot| self.order(slot).cmp(&score).then_with(|| self.packed.name(slot).cmp(name)).is_lt();
        self.packed.members().iter().filter(precedes).count()
    }

    fn score_at(&self, rank: usize) -> Option<u64> {
        self.sorted(rank..rank + 1).first().map(|(score, _)| *score)
    }
}

impl<B: AsRef<[u8]>> Elements for Shown<'_, B> {
    fn length(&self) -> Option<usize> {
        (self.kind == Kind::List).then_some(self.packed.count)
    }

    fn borrow(&self, ranks: Range<usize>) -> Option<Vec<&[u8]>> {
        Some(self.sorted(ranks).into_iter().map(|(_, slot)| self.packed.value(slot)).collect())
    }

    fn positions(&self, ranks: Range<usize>, value: &[u8]) -> Option<Vec<usize>> {
        let elements = ranks.clone().zip(Elements::borrow(self, ranks)?);
        Some(elements.filter(|(_, element)| *element == value).map(|(rank, _)| rank).collect())
    }

    fn fields(&self) -> Option<Vec<Cow<'_, [u8]>>> {
        let mut fields = (self.kind == Kind::Hash).then(|| Vec::with_capacity(2 * self.packed.count))?;
        for slot in self.packed.members() {
            let value = self
                .packed
                .counted_value(slot)
                .map_or(Cow::Borrowed(self.packed.value(slot)), |sum| sum.to_vec().into());
            fields.extend([self.packed.name(slot).into(), value]);
        }
        Some(fields)
    }
}
