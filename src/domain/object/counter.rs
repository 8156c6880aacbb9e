//! Counters as CRDTs: several nodes can increment a number concurrently without losing an increment.
//!
//! # Contract
//! - [`Object::increment`] adds to the sibling that `GET` returns, in a per-actor entry inside that sibling. This
//!   creates no dot, and therefore no new sibling. If there is nothing to add to, it creates a *counter sibling* with
//!   base 0, whose dot is the increment's timestamp.
//! - The visible value ([`Object::shown_value`], [`Object::shown_values`]) is a sibling's base plus all of its
//!   increments. Always use these functions to return a value, because [`Sibling::value`](super::Sibling) is only the
//!   base.
//! - Live siblings that have *created* the same base appear as a single number: that base plus the increments of all. Two
//!   regions that both run `SET key 0 NX` and then count therefore get the same total as if only one `SET` had
//!   succeeded. A creation is a counter sibling, or is known by [its actor](super::request::replacing_epoch). Any other
//!   write stays a value of its own, because it may be meant to reset the counter.
//! - A write that replaces a sibling also discards its increments, including concurrent ones, unless they are
//!   [tracked](super::tracked). Tracked increments add to every concurrent number of their name.
//! - The entries of several actors may add up to more than 64 bits. Reads return the true sum, and increments that move
//!   it back towards the 64-bit range are accepted.
//!
//! # Invariants
//! - An entry belongs to one actor. Only the node whose record names that actor changes the entry, and every change
//!   raises its timestamp.
//! - An entry lasts as long as its sibling, because there is no moment at which two home nodes could both safely fold
//!   it into the base.

use super::request::is_creating;
use super::sum::{self, Sum, Total};
use super::tracked::{increment_dots, tracked_dots, tracking};
use super::value::Value;
use super::{Object, Sibling};
use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
use crate::domain::collection::Kind;
use crate::domain::policy::Conflict;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use smallvec::SmallVec;

/// The initial value of a counter sibling.
pub(super) const BASE: &[u8] = b"0";

/// Amounts to be added one after the other.
pub type Amounts = SmallVec<[i64; 1]>;

/// The counter's value after each amount; `None` if that amount was skipped because it would overflow 64 bits.
pub type Numbers = SmallVec<[Option<i64>; 1]>;

/// The amounts, writer and time of an increment.
#[derive(Clone, Copy, Debug)]
pub struct Increment<'a> {
    /// The amounts, which are added in order.
    pub amounts: &'a [i64],
    /// The actor whose entry is changed.
    pub actor: Actor,
    /// The node that creates the dot, if a new one is needed.
    pub writer: NodeTag,
    /// The timestamp, which must be above [`Object::highest`].
    pub timestamp: Hlc,
    /// The time in Unix milliseconds. An expired sibling is not incremented.
    pub now_ms: u64,
    /// Whether the increment is [tracked](super::tracked).
    pub tracks: bool,
}

/// Identifies the counter entry that an increment has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub sibling: Dot,
    pub actor: Actor,
    pub hlc: Hlc,
}

impl Entry {
    /// The entry that a write changes in a sibling.
    pub(super) fn new(sibling: Dot, write: Dot, tracks: bool) -> Entry {
        Entry { sibling, actor: if tracks { tracking(write.actor) } else { write.actor }, hlc: write.hlc }
    }

    fn dot(self) -> Dot {
        Dot { hlc: self.hlc, actor: self.actor }
    }
}

/// Why nothing was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotAdded {
    /// The key holds a collection.
    Collection,
    /// The value that GET returns is not a 64-bit integer.
    NotInteger,
    /// Every amount would overflow 64 bits.
    Overflow,
    /// The actor's own sum would overflow, although the total would not. The caller should retry with a new actor.
    ActorFull,
}

impl Object {
    /// The value that GET returns; `None` if the key is absent or holds a collection.
    pub fn shown_value(&self, now_ms: u64) -> Option<Bytes> {
        let shown = self.shown(now_ms).filter(|sibling| sibling.name.is_none());
        shown.and_then(|sibling| self.value_of(sibling, now_ms))
    }

    /// All concurrent values, ordered by dot. Siblings that merge appear as one value, at the position of the last.
    pub fn shown_values(&self, now_ms: u64) -> impl Iterator<Item = Bytes> {
        self.shown_siblings(now_ms).map(|(_, value)| value)
    }

    /// The siblings of [`Object::shown_values`], each with its value.
    pub fn shown_siblings(&self, now_ms: u64) -> impl Iterator<Item = (&Sibling, Bytes)> {
        let shown = move |sibling: &&Sibling| {
            let mut later = self.live_strings(now_ms).filter(|other| other.dot > sibling.dot);
            match sibling.total_among(self.live(now_ms)) {
                Some(_) => !later.any(|other| other.includes(sibling, self.live(now_ms))),
                None => sibling.sketch().is_none() || later.all(|other| other.sketch().is_none()),
            }
        };
        self.live_strings(now_ms)
            .filter(shown)
            .filter_map(move |sibling| Some((sibling, self.value_of(sibling, now_ms)?)))
    }
}

impl<V: Value> Object<V> {
    /// Whether the visible value may differ from the stored bytes, because it is a sum or a union.
    pub fn has_counted_value(&self) -> bool {
        self.siblings.iter().any(|sibling| sibling.counter || !sibling.increments.is_empty())
            || self.siblings.iter().filter(|sibling| sibling.may_be_sketch()).nth(1).is_some()
    }

    /// The visible value of a live string sibling, if its bytes are loaded.
    pub(super) fn value_of(&self, sibling: &Sibling<V>, now_ms: u64) -> Option<Bytes> {
        let stored = || sibling.value.as_ref().and_then(V::shared);
        if self.siblings.len() == 1 && sibling.increments.is_empty() {
            return stored();
        }
        let merged = match self.total_of(sibling, now_ms) {
            Some(total) => total.added_to(None, sibling.base()?),
            None => self.union_with(sibling.base()?, now_ms),
        };
        merged.or_else(stored)
    }

    /// Everything that has been added to the base of a live sibling; `None` if there was no increment.
    #[inline]
    pub(super) fn total_of(&self, sibling: &Sibling<V>, now_ms: u64) -> Option<Total> {
        match self.siblings.len() {
            1 => (!sibling.increments.is_empty()).then(|| sibling.added()),
            _ => sibling.total_among(self.live(now_ms)),
        }
    }

    fn live_strings(&self, now_ms: u64) -> impl Iterator<Item = &Sibling<V>> {
        self.live(now_ms).filter(|sibling| sibling.name.is_none())
    }

    /// The numeric value of a live sibling; `None` if it is not an integer.
    fn number_of(&self, sibling: &Sibling<V>, now_ms: u64) -> Option<i128> {
        // A value in a blob file is too long to be a number.
        let base = sibling.base()?;
        let Some(total) = self.total_of(sibling, now_ms) else { return parse_integer(base).map(i128::from) };
        total.added_to_integer(base).or_else(|| parse_integer(&total.added_to(None, base)?).map(i128::from))
    }

    /// Increments the value that GET returns. A *doubtful* sibling, which another node may already have
    /// garbage-collected, is neither incremented nor replaced.
    pub fn increment(
        &mut self,
        increment: &Increment<'_>,
        conflict: Conflict,
        doubtful: impl Fn(&Sibling<V>) -> bool,
    ) -> Result<(Numbers, Entry), NotAdded> {
        debug_assert!(increment.timestamp > self.highest());
        let now_ms = increment.now_ms;
        if self.shown(now_ms).is_some_and(|sibling| sibling.name.is_some()) {
            return Err(NotAdded::Collection);
        }
        let deadlines = self.deadlines();
        let is_number = |sibling: &Sibling<V>| sibling.name.is_none() && deadlines.is_live(sibling, now_ms);
        let entered = self.siblings.iter().rposition(|sibling| is_number(sibling) && !doubtful(sibling));
        // A new counter merges with the doubtful siblings that have created its base.
        let from_zero = || self.live_strings(now_ms).find(|sibling| sibling.created_base() == Some(BASE));
        let before = match entered.map(|at| &self.siblings[at]).or_else(from_zero) {
            Some(sibling) => self.number_of(sibling, now_ms).ok_or(NotAdded::NotInteger)?,
            None => 0,
        };
        let (numbers, after) = add_up(before, increment.amounts);
        if numbers.iter().all(Option::is_none) {
            return Err(NotAdded::Overflow);
        }
        let sum = i64::try_from(after - before).map_err(|_| NotAdded::Overflow)?;
        let write = Dot { hlc: increment.timestamp, actor: increment.actor };
        let entry =
            self.count_in(entered, (write, increment.writer, increment.tracks), sum.into(), now_ms, doubtful)?;
        if entry.sibling == write {
            self.apply_conflict_rule(conflict);
        }
        Ok((numbers, entry))
    }

    /// Adds whatever makes GET return `value`, as the write `dot`, which may be [tracked](super::tracked). Returns `None`
    /// and changes nothing if the key holds anything but a number, or has a doubtful sibling.
    pub fn count_to(
        &mut self,
        value: &[u8],
        write @ (dot, ..): (Dot, NodeTag, bool),
        now_ms: u64,
        doubtful: impl Fn(&Sibling<V>) -> bool,
    ) -> Option<Entry> {
        debug_assert!(dot.hlc > self.highest());
        if self.live(now_ms).any(doubtful) {
            return None;
        }
        let (at, step) = match self.shown(now_ms) {
            Some(shown) => {
                let base = shown.base().filter(|_| shown.name.is_none())?;
                let step = self.total_of(shown, now_ms).unwrap_or_default().step_to(None, base, value)?;
                (self.siblings.iter().position(|sibling| sibling.dot == shown.dot), step)
            }
            None => (None, Total::default().step_to(None, BASE, value)?),
        };
        self.count_in(at, write, step, now_ms, |_| false).ok()
    }

    /// Adds to the string at this position. If there is none, or only a remainder, it starts a counter.
    fn count_in(
        &mut self,
        at: Option<usize>,
        (dot, writer, tracks): (Dot, NodeTag, bool),
        sum: Sum,
        now_ms: u64,
        doubtful: impl Fn(&Sibling<V>) -> bool,
    ) -> Result<Entry, NotAdded> {
        let at = match at {
            Some(at) if self.siblings[at].removed_at().is_none() => at,
            remainder => {
                let (deadlines, expiry) = (self.deadlines(), remainder.and_then(|at| self.siblings[at].expiry.1));
                let is_kept = |sibling: &Sibling<V>| remainder.is_some() && deadlines.is_live(sibling, now_ms);
                self.remove(|sibling| !doubtful(sibling) && !is_kept(sibling));
                self.date_removals(dot.hlc);
                self.context.add(dot);
                let counter = Sibling::new(dot, writer, Some(V::from(Bytes::from_static(BASE))), expiry);
                self.siblings.push(Sibling { counter: true, ..counter });
                self.siblings.len() - 1
            }
        };
        self.add_at(at, (dot, tracks), sum)
    }

    /// Adds to the entry of a write's actor in the sibling at this position.
    pub(super) fn add_at(&mut self, at: usize, (write, tracks): (Dot, bool), sum: Sum) -> Result<Entry, NotAdded> {
        let entry = Entry::new(self.siblings[at].dot, write, tracks);
        let increments = &mut self.siblings[at].increments;
        if let Some((at, new)) = add_to_entry(increments, entry.dot(), sum)? {
            increments.insert(at, new);
        }
        if tracks {
            // The writer's own dot shows the protocols whose write this is.
            [write, entry.dot()].into_iter().for_each(|dot| self.context.add(dot));
        }
        Ok(entry)
    }

    /// Whether this object contains the increment, or has replaced the incremented sibling.
    pub fn has_entry(&self, entry: &Entry) -> bool {
        match self.siblings.iter().find(|sibling| sibling.dot == entry.sibling) {
            Some(sibling) => {
                let mut dots = increment_dots(&sibling.increments).chain(tracked_dots(&sibling.increments));
                sibling.dot == entry.dot() || dots.any(|dot| dot.actor == entry.actor && dot.hlc >= entry.hlc)
            }
            None => self.context.covers(&entry.sibling),
        }
    }
}

impl<V: Value> Sibling<V> {
    /// The sum of all actors' increments.
    pub fn added(&self) -> Total {
        self.summands().map(|(sum, _)| sum).collect()
    }

    /// The written value, if it is known without reading a blob file.
    pub(super) fn base(&self) -> Option<&[u8]> {
        self.value.as_ref()?.at_hand().or(self.counter.then_some(BASE))
    }

    /// Whether the written value is a finite number.
    pub(super) fn is_number(&self) -> bool {
        self.counter || self.base().is_some_and(|base| sum::number(self.kind(), base).is_some())
    }

    /// Whether the sibling consists of tracked increments alone.
    pub(super) fn is_tracked_counter(&self) -> bool {
        self.counter && self.is_tracked() && self.summands().all(|(_, is_tracked)| is_tracked)
    }

    /// The base, if the write would have left an existing value alone.
    fn created_base(&self) -> Option<&[u8]> {
        self.base().filter(|_| self.counter || is_creating(self.dot.actor))
    }

    /// Whether the increments of two siblings add up. Equal scores are not enough, because a large sorted set stores
    /// its visible scores, which must therefore be the same in every release.
    fn shares_counter(&self, other: &Sibling<V>) -> bool {
        let has_same_base = || {
            matches!(self.kind(), None | Some(Kind::Hash))
                && self.created_base().is_some_and(|base| other.created_base() == Some(base))
        };
        self.dot == other.dot || (self.name == other.name && ((self.counter && other.counter) || has_same_base()))
    }

    /// Whether the tracked increments of another sibling add to this one's number.
    fn takes_tracked_of(&self, other: &Sibling<V>) -> bool {
        other.is_tracked() && self.name == other.name && !self.is_detached() && !other.is_detached() && self.is_number()
    }

    /// The sibling whose number this one shows. Tracked increments count on top of the newest concurrent number.
    fn origin<'a>(&'a self, siblings: impl Iterator<Item = &'a Sibling<V>>) -> &'a Sibling<V> {
        let is_written = |other: &&Sibling<V>| !other.counter && other.takes_tracked_of(self);
        self.is_tracked_counter()
            .then(|| siblings.filter(is_written).max_by_key(|other| other.dot))
            .flatten()
            .unwrap_or(self)
    }

    /// Whether the number that this sibling shows accounts for all of `other`. Both are among the live `siblings`.
    pub(super) fn includes<'a>(&'a self, other: &Sibling<V>, siblings: impl Iterator<Item = &'a Sibling<V>>) -> bool {
        let origin = self.origin(siblings);
        origin.shares_counter(other) || (other.is_tracked_counter() && origin.takes_tracked_of(other))
    }

    /// Everything that the live `siblings` add to this one's base; `None` if that includes no increment.
    pub(super) fn total_among<'a>(&'a self, siblings: impl Iterator<Item = &'a Sibling<V>> + Clone) -> Option<Total> {
        let (origin, mut sums) = (self.origin(siblings.clone()), SmallVec::<[&Sum; 8]>::new());
        for other in siblings.filter(|other| !other.increments.is_empty()) {
            let is_shared = origin.shares_counter(other);
            if is_shared || origin.takes_tracked_of(other) {
                sums.extend(other.summands().filter(|(_, is_tracked)| is_shared || *is_tracked).map(|(sum, _)| sum));
            }
        }
        let base = origin.base().filter(|_| origin.dot != self.dot).and_then(|base| sum::number(self.kind(), base));
        let base = base.map(Sum::Decimal);
        (!sums.is_empty()).then(|| sums.iter().copied().chain(&base).collect())
    }
}

/// The time of an actor's last increment, and the sum of its increments.
pub(super) type Counted = (Actor, Hlc, Sum);

/// Adds to the entry of the write's actor. If there is none, returns the entry to insert and its position.
pub(super) fn add_to_entry(
    entries: &mut [Counted],
    Dot { hlc, actor }: Dot,
    sum: Sum,
) -> Result<Option<(usize, Counted)>, NotAdded> {
    match entries.binary_search_by_key(&actor, |entry| entry.0) {
        Ok(at) => entries[at] = (actor, hlc, entries[at].2.plus(&sum).ok_or(NotAdded::ActorFull)?),
        Err(at) => return Ok(Some((at, (actor, hlc, sum)))),
    }
    Ok(None)
}

/// The value after each amount, and the final value.
pub(super) fn add_up(before: i128, amounts: &[i64]) -> (Numbers, i128) {
    let mut number = before;
    let add = |amount: &i64| {
        let next = i64::try_from(number + i128::from(*amount)).ok();
        number = next.map_or(number, i128::from);
        next
    };
    (amounts.iter().map(add).collect(), number)
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod model;
