//! The storage of the slow log: a bounded list, newest first.
//!
//! Contract: IDs increase by one with each entry and are never reused, even after entries are removed. This is a plain
//! data structure.

use crate::coordinator::request::waits::Waits;
use bytes::Bytes;
use std::collections::VecDeque;

/// One entry of the slow log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Slow {
    /// When the command finished, in Unix seconds.
    pub at_s: u64,
    /// The command's duration, in microseconds.
    pub took_us: u64,
    /// The time that it spent waiting, by cause.
    pub waits: Waits,
    /// The command's arguments, truncated.
    pub arguments: Vec<Bytes>,
    pub address: String,
    pub name: Bytes,
}

/// The most recent slow commands.
#[derive(Debug, Default)]
pub struct SlowLog {
    /// Newest first.
    entries: VecDeque<Slow>,
    /// The number of entries ever added, which is also the next ID.
    count: u64,
}

impl SlowLog {
    /// Adds an entry, and drops the oldest entries beyond `entries_max`.
    pub fn note(&mut self, slow: Slow, entries_max: u64) {
        self.entries.push_front(slow);
        self.count += 1;
        self.entries.truncate(usize::try_from(entries_max).unwrap_or(usize::MAX));
    }

    /// The entries with their ids, newest first.
    pub fn newest(&self) -> impl Iterator<Item = (u64, &Slow)> {
        self.entries.iter().enumerate().map(|(at, slow)| (self.count - 1 - at as u64, slow))
    }

    /// How many entries there are.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the log has no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Removes all entries, without resetting the IDs.
    pub fn clear(&mut self) {
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slow(took_us: u64) -> Slow {
        Slow { took_us, ..Slow::default() }
    }

    #[test]
    fn newest_entries_are_kept_and_ids_are_not_reused() {
        let mut log = SlowLog::default();
        (0..5).for_each(|took| log.note(slow(took), 3));
        let seen = |log: &SlowLog| log.newest().map(|(id, slow)| (id, slow.took_us)).collect::<Vec<_>>();
        assert_eq!(seen(&log), [(4, 4), (3, 3), (2, 2)]);
        log.note(slow(9), 1);
        assert_eq!(seen(&log), [(5, 9)]);
        log.clear();
        assert!(log.is_empty());
        log.note(slow(1), 0);
        assert_eq!(log.len(), 0);
        log.note(slow(1), 1);
        assert_eq!(seen(&log), [(7, 1)]);
    }
}
