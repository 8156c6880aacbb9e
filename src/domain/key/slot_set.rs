//! A set of slots for each stored database. It describes which copies a node has lost.
//!
//! # Text form
//! Slot ranges are separated by spaces, and each is written as `first-last:mask`. The mask is hexadecimal and has one
//! bit for each stored database: `0-99:ffff 4096-4159:2`. The text is stored on disk and in shared registers, so later
//! releases must be able to parse it.

use super::{DATABASES, SLOTS, Slots, StorageKey};
use std::fmt;

/// A set of stored databases, one bit for each.
pub type DatabaseMask = u16;

pub const ALL_DATABASES: DatabaseMask = u16::MAX;

/// How many runs a message lists before it only counts the rest.
const RUNS_LISTED_MAX: usize = 8;

/// The numbers of the databases in a mask.
pub fn databases_in(mask: DatabaseMask) -> impl Iterator<Item = u8> {
    (0..DATABASES).filter(move |database| mask & (1 << database) != 0)
}

/// A set of (database, slot) pairs.
#[derive(Clone, PartialEq, Eq)]
pub struct SlotSet {
    /// Indexed by slot.
    masks: Vec<DatabaseMask>,
}

impl Default for SlotSet {
    fn default() -> SlotSet {
        SlotSet { masks: vec![0; usize::from(SLOTS)] }
    }
}

impl SlotSet {
    /// The given slots in every database.
    pub fn of(runs: &[Slots]) -> SlotSet {
        let mut set = SlotSet::default();
        runs.iter().for_each(|run| set.insert(*run, ALL_DATABASES));
        set
    }

    /// Adds a run of slots in some databases.
    pub fn insert(&mut self, run: Slots, databases: DatabaseMask) {
        self.masks[indexes(run)].iter_mut().for_each(|mask| *mask |= databases);
    }

    pub fn add(&mut self, other: &SlotSet) {
        self.masks.iter_mut().zip(&other.masks).for_each(|(mask, other)| *mask |= other);
    }

    pub fn remove(&mut self, other: &SlotSet) {
        self.masks.iter_mut().zip(&other.masks).for_each(|(mask, other)| *mask &= !other);
    }

    /// Removes everything that is not in `other`.
    pub fn retain(&mut self, other: &SlotSet) {
        self.masks.iter_mut().zip(&other.masks).for_each(|(mask, other)| *mask &= other);
    }

    pub fn is_empty(&self) -> bool {
        self.databases(Slots::ALL) == 0
    }

    /// Whether the set holds everything in `other`.
    pub fn includes(&self, other: &SlotSet) -> bool {
        self.masks.iter().zip(&other.masks).all(|(mask, other)| other & !mask == 0)
    }

    /// Whether the set holds the database and slot of a key.
    pub fn contains(&self, key: &StorageKey) -> bool {
        self.masks[usize::from(key.token().slot())] & (1 << key.database()) != 0
    }

    /// The databases that have at least one slot of `run` in the set.
    pub fn databases(&self, run: Slots) -> DatabaseMask {
        self.masks[indexes(run)].iter().fold(0, |all, mask| all | mask)
    }

    /// How many slots are in the set for at least one database.
    pub fn slot_count(&self) -> usize {
        self.masks.iter().filter(|mask| **mask != 0).count()
    }

    /// Lists the slots of some databases for a message: `0-99, 512 and 3 more ranges`.
    pub fn describe(&self, databases: DatabaseMask) -> String {
        let runs = self.runs(|mask| DatabaseMask::from(mask & databases != 0));
        let name = |(run, _): &(Slots, _)| match run.first == run.last {
            true => run.first.to_string(),
            false => format!("{}-{}", run.first, run.last),
        };
        let listed = runs.iter().take(RUNS_LISTED_MAX).map(name).collect::<Vec<_>>().join(", ");
        match runs.len().saturating_sub(RUNS_LISTED_MAX) {
            0 => listed,
            more => format!("{listed} and {more} more ranges"),
        }
    }

    /// Reads the text form; `None` if it is malformed.
    pub fn parse(text: &str) -> Option<SlotSet> {
        let mut set = SlotSet::default();
        for run in text.split_whitespace() {
            let (slots, mask) = run.split_once(':')?;
            let (first, last) = slots.split_once('-')?;
            let run = Slots { first: first.parse().ok()?, last: last.parse().ok()? };
            if run.first > run.last || run.last >= SLOTS {
                return None;
            }
            set.insert(run, DatabaseMask::from_str_radix(mask, 16).ok()?);
        }
        Some(set)
    }

    /// Groups consecutive slots for which `class` returns the same mask. Slots with an empty mask are skipped.
    fn runs(&self, class: impl Fn(DatabaseMask) -> DatabaseMask) -> Vec<(Slots, DatabaseMask)> {
        let mut runs: Vec<(Slots, DatabaseMask)> = Vec::new();
        for (slot, mask) in (0..SLOTS).zip(self.masks.iter().map(|mask| class(*mask))).filter(|(_, mask)| *mask != 0) {
            match runs.last_mut() {
                Some((run, same)) if *same == mask && run.last + 1 == slot => run.last = slot,
                _ => runs.push((Slots { first: slot, last: slot }, mask)),
            }
        }
        runs
    }
}

fn indexes(run: Slots) -> std::ops::RangeInclusive<usize> {
    usize::from(run.first)..=usize::from(run.last)
}

impl fmt::Display for SlotSet {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (run, mask)) in self.runs(|mask| mask).into_iter().enumerate() {
            write!(out, "{}{}-{}:{mask:x}", if at == 0 { "" } else { " " }, run.first, run.last)?;
        }
        Ok(())
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "SlotSet({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(text: &str) -> SlotSet {
        SlotSet::parse(text).unwrap()
    }

    #[test]
    fn text_form_round_trips() {
        for text in ["", "0-16383:ffff", "0-99:ffff 100-100:2 4096-4159:2"] {
            assert_eq!(set(text).to_string(), text);
        }
        for text in ["5", "5-4:1", "0-16384:1", "0-1:10000", "0-1:"] {
            assert_eq!(SlotSet::parse(text), None, "{text}");
        }
    }

    #[test]
    fn databases_are_kept_apart() {
        let mut lost = SlotSet::of(&[Slots::ALL]);
        lost.remove(&set("0-16383:fffd 10-16383:2"));
        assert_eq!((lost.to_string().as_str(), lost.slot_count()), ("0-9:2", 10));
        assert!(lost.includes(&set("3-4:2")) && !lost.includes(&set("3-4:3")));
        // The empty key is in slot 0.
        assert_eq!([0, 1].map(|database| lost.contains(&StorageKey::new(database, b"").unwrap())), [false, true]);
        lost.retain(&set("10-20:ffff"));
        assert!(lost.is_empty());
    }

    #[test]
    fn a_description_joins_runs_and_stays_short() {
        let lost = set("0-9:1 10-19:3 30-30:1 40-49:2");
        assert_eq!((lost.describe(1).as_str(), lost.describe(2).as_str()), ("0-19, 30", "10-19, 40-49"));
        let scattered: Vec<Slots> = (0..10).map(|at| Slots { first: at * 2, last: at * 2 }).collect();
        assert_eq!(SlotSet::of(&scattered).describe(1), "0, 2, 4, 6, 8, 10, 12, 14 and 2 more ranges");
    }
}
