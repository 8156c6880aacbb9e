//! Estimates the average time to live of the keys that have an expiry, by sampling.
//!
//! If there are at most [`SAMPLED`] such keys, all of them are examined. Otherwise that many are sampled, and any key
//! may be chosen. Keys that have already expired do not count.

use super::slot_counter::SlotCounter;
use crate::domain::key::{SLOTS, Slots, Token};
use crate::dynamo::message::keys::State;
use crate::replica::Replica;
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::error::StorageError;
use std::ops::ControlFlow;

/// The number of keys to sample.
const SAMPLED: usize = 64;

/// The maximum number of records scanned at one position, because keys without an expiry may be in the way.
const SCANNED_MAX: usize = 1_000;

/// A position at which to sample expiring keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Place {
    slot: u16,
    /// The token in the slot at which the scan starts.
    from: u64,
    /// The number of keys to sample there.
    keys: usize,
}

impl Replica {
    /// Estimates the mean expiry time of a database's local keys, in Unix milliseconds. Returns `None` if no key
    /// expires. Reads the disk.
    pub fn mean_expiry_ms(&self, database: u8, random: impl FnMut() -> u64) -> Result<Option<u64>, StorageError> {
        let expires: Vec<u64> = self.counts.slot_counters(database).iter().map(SlotCounter::expires).collect();
        let now_ms = self.clock.now_ms();
        let mut expiries = Vec::with_capacity(SAMPLED);
        for place in places(&expires, random) {
            self.look_for_expiries(database, place, now_ms, &mut expiries)?;
        }
        let (sum, count) = (expiries.iter().map(|at_ms| u128::from(*at_ms)).sum::<u128>(), expiries.len() as u128);
        // The mean of u64 values fits in a u64.
        Ok(sum.checked_div(count).map(|mean| mean as u64))
    }

    /// Appends the expiry times of the first keys at `place` that expire in the future.
    fn look_for_expiries(
        &self,
        database: u8,
        place: Place,
        now_ms: u64,
        expiries: &mut Vec<u64>,
    ) -> Result<(), StorageError> {
        let (from, to) = (place.from.to_be_bytes(), Slots { first: place.slot, last: place.slot }.range().1);
        let (most, mut examined) = (expiries.len() + place.keys, 0);
        self.store.scan_objects(&from, to.as_ref().map(|to| to.as_slice()), Skip::Indexed, &mut |key, value| {
            examined += 1;
            let until_ms = self.scanned(database, key, value).map(|(_, head)| State::until_ms_of(&head));
            expiries.extend(until_ms.filter(|at_ms| (now_ms + 1..u64::MAX).contains(at_ms)));
            match expiries.len() >= most || examined >= SCANNED_MAX {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        })
    }
}

/// Chooses the positions to sample, given the number of expiring keys in each slot.
fn places(expires: &[u64], mut random: impl FnMut() -> u64) -> Vec<Place> {
    let first_of = |slot| Token::first_of(slot).0;
    let all: u64 = expires.iter().sum();
    let slots = (0..SLOTS).zip(expires.iter().copied()).filter(|(_, expires)| *expires > 0);
    if all <= SAMPLED as u64 {
        return slots.map(|(slot, keys)| Place { slot, from: first_of(slot), keys: keys as usize }).collect();
    }
    let mut dice: Vec<u64> = (0..SAMPLED).map(|_| random() % all).collect();
    dice.sort_unstable();
    let (mut dice, mut before) = (dice.into_iter().peekable(), 0);
    let mut places = Vec::with_capacity(SAMPLED);
    for (slot, keys) in slots {
        before += keys;
        while dice.next_if(|die| *die < before).is_some() {
            // Start in the first half of the slot, so that a key almost always follows.
            let skipped = random() >> (65 - Token::SLOT_SHIFT);
            places.push(Place { slot, from: first_of(slot) + skipped, keys: 1 });
        }
    }
    places
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_keys_are_all_examined_and_many_are_sampled_at_random() {
        let mut expires = vec![0; usize::from(SLOTS)];
        assert_eq!(places(&expires, || 0), []);
        (expires[3], expires[16383]) = (2, 1);
        let place = |slot, keys| Place { slot, from: Token::first_of(slot).0, keys };
        assert_eq!(places(&expires, || panic!("no random number is needed")), [place(3, 2), place(16383, 1)]);
        expires[16383] = 1_000_000;
        let mut random = 0u64;
        let many = places(&expires, || {
            random = random.wrapping_add(0x9e37_79b9_7f4a_7c15);
            random
        });
        assert_eq!(many.len(), SAMPLED);
        assert!(
            many.iter().all(|place| Token(place.from).slot() == place.slot && expires[usize::from(place.slot)] > 0)
        );
        assert!(many.windows(2).any(|pair| pair[0].from != pair[1].from));
    }
}
