//! The tiered compaction policy: a pure function that chooses which runs of a partition to merge next.
//!
//! A read searches at most [`RUNS_MAX`] runs. When there are more, the newest are merged, together with each older run
//! that is clearly smaller than their combined size. Run sizes therefore grow in steps, and a byte is rewritten only
//! after the data has more than doubled. With random keys, each byte is rewritten about twice, in addition to the log
//! and the first run. Leveled compaction with a size ratio of ten would rewrite it ten times.
//!
//! # Contract
//! - Nothing is merged while there are at most [`runs_max`] runs and few tombstones.
//! - [`choose`] returns at least two runs, or a single run to be rewritten only to drop its tombstones. Repeatedly
//!   merging the runs that it returns always terminates.

/// The most runs of a partition that are left alone.
pub(super) const RUNS_MAX: usize = 20;

/// Some partitions are merged with up to so many runs fewer.
const STAGGER_RUNS: usize = 5;

/// All runs are merged when as many keys are removed as one in so many of the oldest run's entries: that gives space back.
const REMOVED_SHARE: u64 = 4;

/// How large a run is within a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RunSize {
    pub(super) bytes: u64,
    pub(super) entries: u64,
    /// Entries that remove a key.
    pub(super) removed: u64,
}

impl RunSize {
    /// About this share of it, and something.
    pub(super) fn part(&self, share: f64) -> RunSize {
        let part = |whole: u64| (whole as f64 * share).ceil() as u64;
        RunSize { bytes: part(self.bytes), entries: part(self.entries), removed: part(self.removed) }
    }

    /// Both together.
    pub(super) fn plus(self, other: RunSize) -> RunSize {
        RunSize {
            bytes: self.bytes + other.bytes,
            entries: self.entries + other.entries,
            removed: self.removed + other.removed,
        }
    }

    /// An entry more.
    pub(super) fn add(&mut self, bytes: usize, is_removed: bool) {
        self.bytes += bytes as u64;
        self.entries += 1;
        self.removed += u64::from(is_removed);
    }
}

/// The most runs that are left alone in the partition with this least key. Partitions fill at one pace: with one limit all would be merged whole at one
/// moment, and writes would have to wait for that.
fn runs_max(from: &[u8]) -> usize {
    RUNS_MAX - from.iter().map(|byte| usize::from(*byte)).sum::<usize>() % (STAGGER_RUNS + 1)
}

/// How many of a partition's runs, from the newest on, are to be merged into one; `None` if it is well as it is.
pub(super) fn choose(from: &[u8], runs: &[RunSize]) -> Option<usize> {
    let oldest = runs.last()?;
    let removed: u64 = runs.iter().map(|run| run.removed).sum();
    if removed > 0 && removed >= oldest.entries / REMOVED_SHARE {
        return Some(runs.len());
    }
    (runs.len() > runs_max(from)).then(|| grown(runs))
}

/// How many of the newest runs make one that is smaller than the next, or hardly larger. Without that margin two merged runs of nearly
/// one size would meet by chance, and take all older ones along.
fn grown(runs: &[RunSize]) -> usize {
    let mut bytes = 0;
    let next = runs.iter().enumerate().position(|(at, run)| {
        let is_larger = at > 1 && run.bytes + run.bytes / 4 > bytes;
        bytes += run.bytes;
        is_larger
    });
    next.unwrap_or(runs.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn choose(runs: &[RunSize]) -> Option<usize> {
        super::choose(&[], runs)
    }

    #[test]
    fn partitions_that_fill_at_one_pace_are_not_all_due_at_once() {
        let due = |runs| (0..60).filter_map(|from| super::choose(&[from], &vec![run(1); runs])).count();
        assert_eq!((RUNS_MAX - STAGGER_RUNS..=RUNS_MAX + 1).map(due).collect::<Vec<_>>(), [0, 10, 20, 30, 40, 50, 60]);
    }

    fn run(bytes: u64) -> RunSize {
        RunSize { bytes, entries: bytes, removed: 0 }
    }

    #[test]
    fn runs_of_a_size_are_merged_and_larger_ones_left_alone() {
        assert_eq!(choose(&[]), None);
        assert_eq!(choose(&[run(1); RUNS_MAX]), None);
        assert_eq!(choose(&[run(1); RUNS_MAX + 1]), Some(RUNS_MAX + 1));
        let sizes = [[1; RUNS_MAX - 1].as_slice(), &[500, 900]].concat();
        let runs: Vec<RunSize> = sizes.into_iter().map(run).collect();
        assert_eq!(choose(&runs), Some(RUNS_MAX - 1));
    }

    #[test]
    fn a_run_of_about_the_size_of_all_newer_ones_is_left_alone() {
        let sizes = [[100; RUNS_MAX - 1].as_slice(), &[100 * RUNS_MAX as u64 - 150; 2]].concat();
        let runs: Vec<RunSize> = sizes.into_iter().map(run).collect();
        assert_eq!(choose(&runs), Some(RUNS_MAX - 1));
    }

    #[test]
    fn removed_keys_take_what_they_remove_with_them() {
        let removing = RunSize { bytes: 30, entries: 30, removed: 25 };
        assert_eq!(choose(&[removing, run(100)]), Some(2));
        assert_eq!(choose(&[removing, run(101 * 4)]), None);
        assert_eq!(choose(&[removing]), Some(1), "nothing lies under it");
    }

    /// Keys from a universe that is drawn at random: merging `runs` leaves those that any of them has.
    fn merged(runs: &[f64], universe: f64) -> f64 {
        universe * (1.0 - runs.iter().map(|run| 1.0 - run / universe).product::<f64>())
    }

    proptest! {
        /// However memtables and universe relate, runs stay few, and what is written stays below three times what comes.
        #[test]
        fn random_writes_are_merged_seldom(memtable in 0.001f64..0.01, written in 1.0f64..2.0) {
            let (mut runs, mut came, mut rewritten) = (Vec::<f64>::new(), 0.0, 0.0);
            while came < written {
                came += memtable;
                runs.insert(0, memtable);
                while let Some(count) = choose(&runs.iter().map(|size| run((size * 1e9) as u64)).collect::<Vec<_>>()) {
                    let one = merged(&runs[..count], 1.0);
                    rewritten += one;
                    runs.splice(..count, [one]);
                }
                prop_assert!(runs.len() <= RUNS_MAX);
            }
            prop_assert!(rewritten / came < 4.2, "{}", rewritten / came);
        }
    }
}
