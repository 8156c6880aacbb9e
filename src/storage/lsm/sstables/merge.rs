//! Merges sorted runs: yields their entries in key order, taking each key from the newest run that has it.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use super::blocks::Entry;
use super::compression::Stored;
use super::table::Entries;
use lsm_tree::UserKey;

/// The next entry of a run. Heads sort by key, then newest run first. A run has only one head, so values are
/// never compared.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    key: UserKey,
    /// The run's index. The newest run has index 0.
    run: usize,
    value: Option<Stored>,
}

/// An iterator over merged runs, including their tombstones.
pub(super) struct Merge {
    runs: Vec<Entries>,
    heads: BinaryHeap<Reverse<Head>>,
    last: Option<UserKey>,
    failed: Option<lsm_tree::Error>,
}

impl Merge {
    /// Merges runs, the newest first.
    pub(super) fn new(runs: Vec<Entries>) -> Merge {
        let mut merge = Merge { heads: BinaryHeap::with_capacity(runs.len()), runs, last: None, failed: None };
        for run in 0..merge.runs.len() {
            match merge.runs[run].next() {
                Some(Ok((key, value))) => merge.heads.push(Reverse(Head { key, run, value })),
                Some(Err(error)) => merge.failed = Some(error),
                None => {}
            }
        }
        merge
    }

    /// Takes the smallest entry among the runs, and advances the run that it came from.
    fn take(&mut self) -> Option<Entry> {
        let mut least = self.heads.peek_mut()?;
        let run = least.0.run;
        let taken = match self.runs[run].next() {
            Some(Ok((key, value))) => std::mem::replace(&mut *least, Reverse(Head { key, run, value })),
            ended => {
                self.failed = ended.and_then(Result::err);
                PeekMut::pop(least)
            }
        };
        Some((taken.0.key, taken.0.value))
    }
}

impl Iterator for Merge {
    type Item = Result<Entry, lsm_tree::Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            // Report the error before any entry that sorts after the unreadable data.
            if let Some(error) = self.failed.take() {
                self.heads.clear();
                return Some(Err(error));
            }
            let (key, value) = self.take()?;
            if self.last.as_ref() != Some(&key) {
                self.last = Some(key.clone());
                return Some(Ok((key, value)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn each_key_appears_once_with_its_newest_value(
            runs in proptest::collection::vec(proptest::collection::btree_map(0u8..30, proptest::option::of(0u8..9), 0..20), 0..6),
        ) {
            let mut model = BTreeMap::new();
            runs.iter().rev().for_each(|run| model.extend(run.clone()));
            let entries = |run: &BTreeMap<u8, Option<u8>>| -> Entries {
                let run: Vec<Entry> = run.iter().map(|(key, value)| ([*key].into(), value.map(|value| Stored::Plain([value].into())))).collect();
                Box::new(run.into_iter().map(Ok))
            };
            let merged: Vec<(u8, Option<u8>)> = Merge::new(runs.iter().map(entries).collect())
                .map(|entry| entry.map(|(key, value)| (key[0], value.map(|value| value.bytes()[0]))).unwrap())
                .collect();
            prop_assert_eq!(merged, model.into_iter().collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_read_error_ends_the_merge_before_later_keys() {
        let good = |key: u8| Ok(([key].into(), None));
        let broken: Entries = Box::new([good(1), Err(lsm_tree::Error::Unrecoverable), good(9)].into_iter());
        let sound: Entries = Box::new([good(2), good(5)].into_iter());
        let mut merge = Merge::new(vec![broken, sound]);
        assert_eq!(merge.next().unwrap().unwrap().0[..], [1]);
        assert!(merge.next().unwrap().is_err() && merge.next().is_none());
    }
}
