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

/// The initial value of a counter sibling.
const BASE: &[u8] = b"0";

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
}

/// Identifies the counter entry that an increment has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The sibling.
    pub sibling: Dot,
    /// The entry's actor.
    pub actor: Actor,
    /// The entry's timestamp.
    pub hlc: Hlc,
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

    /// All concurrent values, ordered by dot. Counter siblings appear as one value, at the position of the last.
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
    /// Whether any sibling has been incremented, so that its stored bytes are not its visible value.
    pub fn has_counted_value(&self) -> bool {
        self.siblings.iter().any(|sibling| sibling.counter || !sibling.increments.is_empty())
    }

    /// The visible value of a string sibling, if its bytes are loaded.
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

    /// The numeric value of a live sibling; `None` if it is not an integer.
    fn number_of(&self, sibling: &Sibling<V>, now_ms: u64) -> Option<i128> {
        match sibling.counter {
            true => Some(self.live_strings(now_ms).filter(|sibling| sibling.counter).map(Sibling::added).sum()),
            // A value in a blob file is too long to be a number.
            false => {
                let base = sibling.value.as_ref().and_then(V::at_hand).and_then(parse_integer);
                base.map(|base| i128::from(base) + sibling.added())
            }
        }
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

    /// Whether this object contains the increment, or has replaced the incremented sibling.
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
    /// The sum of all actors' increments.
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

/// The value after each amount, and the final value.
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
