//! Counters as CRDTs: several nodes can increment a number concurrently without losing an increment.
//!
//! # Contract
//! - [`Object::increment`] adds to the sibling that `GET` returns, in a per-actor entry inside that sibling. This
//!   creates no dot, and therefore no new sibling. If there is nothing to add to, it creates a *counter sibling* with
//!   base 0, whose dot is the increment's timestamp.
//! - The visible value ([`Object::shown_value`], [`Object::shown_values`]) is a sibling's base plus all of its
//!   increments. The live counter siblings of one object appear as a single number, their sum. Always use these
//!   functions to return a value, because [`Sibling::value`](super::Sibling) is only the base.
//! - A write that replaces a sibling also discards its increments, including concurrent ones.
//! - The entries of several actors may add up to more than 64 bits. Reads return the true sum, and increments that move
//!   it back towards the 64-bit range are accepted.
//!
//! # Invariants
//! - An entry belongs to one actor. Only the node whose record names that actor changes the entry, and every change
//!   raises its timestamp.
//! - An entry lasts as long as its sibling, because there is no moment at which two home nodes could both safely fold
//!   it into the base.

use super::value::Value;
use super::{Object, Sibling};
use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
use crate::domain::policy::Conflict;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use smallvec::SmallVec;

/// What a counter sibling starts from.
const BASE: &[u8] = b"0";

/// Amounts to be added one after the other.
pub type Amounts = SmallVec<[i64; 1]>;

/// For each amount the number after it; `None` if that would not fit 64 bits, and the amount was not added.
pub type Numbers = SmallVec<[Option<i64>; 1]>;

/// Who adds what, when.
#[derive(Clone, Copy, Debug)]
pub struct Increment<'a> {
    /// One after the other.
    pub amounts: &'a [i64],
    /// In whose name.
    pub actor: Actor,
    /// Which node mints the dot, should one be needed.
    pub writer: NodeTag,
    /// Above [`Object::highest`].
    pub timestamp: Hlc,
    /// The time, in Unix milliseconds: what has expired is not added to.
    pub now_ms: u64,
}

/// Where something was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The sibling.
    pub sibling: Dot,
    /// Whose entry.
    pub actor: Actor,
    /// Its stamp.
    pub hlc: Hlc,
}

/// Why nothing was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotAdded {
    /// The key holds a collection.
    Collection,
    /// What GET shows is no 64-bit integer.
    NotInteger,
    /// No amount could be added without leaving 64 bits.
    Overflow,
    /// The actor's own sum would leave 64 bits, the number would not: add under a new name.
    ActorFull,
}

impl Object {
    /// The bytes GET shows; none also where a collection is held.
    pub fn shown_value(&self, now_ms: u64) -> Option<Bytes> {
        let shown = self.shown(now_ms).filter(|sibling| sibling.name.is_none());
        shown.and_then(|sibling| self.value_of(sibling, now_ms))
    }

    /// Every value that none of the others replaces, in the order of their dots; counter siblings as one, at the place of
    /// the last.
    pub fn shown_values(&self, now_ms: u64) -> impl Iterator<Item = Bytes> {
        self.shown_siblings(now_ms).map(|(_, value)| value)
    }

    /// The siblings of [`Object::shown_values`], each with its value.
    pub fn shown_siblings(&self, now_ms: u64) -> impl Iterator<Item = (&Sibling, Bytes)> {
        let last_counter =
            self.live_strings(now_ms).filter(|sibling| sibling.counter).last().map(|sibling| sibling.dot);
        let shown = move |sibling: &&Sibling| !sibling.counter || Some(sibling.dot) == last_counter;
        self.live_strings(now_ms)
            .filter(shown)
            .filter_map(move |sibling| Some((sibling, self.value_of(sibling, now_ms)?)))
    }
}

impl<V: Value> Object<V> {
    /// What a string sibling shows, if its value is here.
    pub(super) fn value_of(&self, sibling: &Sibling<V>, now_ms: u64) -> Option<Bytes> {
        if !sibling.counter && sibling.increments.is_empty() {
            return sibling.value.as_ref().and_then(V::shared);
        }
        let Some(number) = self.number_of(sibling, now_ms) else { return sibling.value.as_ref().and_then(V::shared) };
        Some(Bytes::copy_from_slice(itoa::Buffer::new().format(number).as_bytes()))
    }

    /// The strings that are live.
    fn live_strings(&self, now_ms: u64) -> impl Iterator<Item = &Sibling<V>> {
        self.live(now_ms).filter(|sibling| sibling.name.is_none())
    }

    /// The number a live sibling stands for; `None` if it is none.
    fn number_of(&self, sibling: &Sibling<V>, now_ms: u64) -> Option<i128> {
        match sibling.counter {
            true => Some(self.live_strings(now_ms).filter(|sibling| sibling.counter).map(Sibling::added).sum()),
            // What lies apart is longer than any number.
            false => {
                let base = sibling.value.as_ref().and_then(V::at_hand).and_then(parse_integer);
                base.map(|base| i128::from(base) + sibling.added())
            }
        }
    }

    /// Adds to what GET shows. A *doubtful* sibling, of which one cannot tell whether it is already forgotten elsewhere, is
    /// neither added to nor replaced.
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
        let before = match entered {
            Some(at) => self.number_of(&self.siblings[at], now_ms).ok_or(NotAdded::NotInteger)?,
            None => self.live_strings(now_ms).filter(|sibling| sibling.counter).map(Sibling::added).sum(),
        };
        let (numbers, after) = add_up(before, increment.amounts);
        if numbers.iter().all(Option::is_none) {
            return Err(NotAdded::Overflow);
        }
        let sum = i64::try_from(after - before).map_err(|_| NotAdded::Overflow)?;
        let dot = match entered {
            Some(at) => {
                self.siblings[at].add(increment, sum)?;
                self.siblings[at].dot
            }
            None => self.start_counter(increment, sum, conflict, doubtful),
        };
        Ok((numbers, Entry { sibling: dot, actor: increment.actor, hlc: increment.timestamp }))
    }

    fn start_counter(
        &mut self,
        increment: &Increment<'_>,
        sum: i64,
        conflict: Conflict,
        doubtful: impl Fn(&Sibling<V>) -> bool,
    ) -> Dot {
        let dot = Dot { hlc: increment.timestamp, actor: increment.actor };
        let mut counter = Sibling::new(dot, increment.writer, Some(V::from(Bytes::from_static(BASE))), None);
        counter.counter = true;
        counter.increments.push((increment.actor, increment.timestamp, sum));
        self.siblings.retain(|old| doubtful(old));
        self.context.add(dot);
        self.siblings.push(counter);
        self.apply_conflict_rule(conflict);
        dot
    }

    /// Whether what was added there is here, or the sibling it was added to has been replaced.
    pub fn has_entry(&self, entry: &Entry) -> bool {
        match self.siblings.iter().find(|sibling| sibling.dot == entry.sibling) {
            Some(sibling) => {
                sibling.increments.iter().any(|(actor, hlc, _)| *actor == entry.actor && *hlc >= entry.hlc)
            }
            None => self.context.covers(&entry.sibling),
        }
    }
}

impl<V> Sibling<V> {
    /// What was added to it, by all.
    pub fn added(&self) -> i128 {
        self.increments.iter().map(|(_, _, sum)| i128::from(*sum)).sum()
    }

    pub(super) fn add(&mut self, increment: &Increment<'_>, sum: i64) -> Result<(), NotAdded> {
        match self.increments.binary_search_by_key(&increment.actor, |entry| entry.0) {
            Ok(at) => {
                let entry = &mut self.increments[at];
                let sum = entry.2.checked_add(sum).ok_or(NotAdded::ActorFull)?;
                *entry = (increment.actor, increment.timestamp, sum);
            }
            Err(at) => self.increments.insert(at, (increment.actor, increment.timestamp, sum)),
        }
        Ok(())
    }
}

/// The number after each amount, and after all.
fn add_up(before: i128, amounts: &[i64]) -> (Numbers, i128) {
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
