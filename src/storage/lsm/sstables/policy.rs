//! The tiered compaction policy: a pure function that chooses which runs of a partition to merge next.
//!
//! A read should search at most [`RUNS_MAX`] runs. With more, the newest are merged, together with each older run
//! that is clearly smaller than their combined size. Run sizes therefore grow in steps, and a byte is rewritten only
//! after the data has more than doubled. With random keys, each byte is rewritten about twice, in addition to the log
//! and the first run. Leveled compaction with a size ratio of ten would rewrite it ten times.
//!
//! The largest merges grow with the data, and can outlast thousands of flushes. Two rules keep writes flowing meanwhile:
//! [interim merges](choose_interim) combine the new runs, and flushes [keep pace](owed_bytes) with compaction.
//!
//! # Contract
//! - Nothing is merged while there are at most [`runs_max`] runs, few tombstones and little
//!   [garbage](is_wasteful).
//! - [`choose`] returns at least two runs, or a single run to be rewritten only to drop its tombstones. Repeatedly
//!   merging the runs that it returns always terminates.

/// The maximum number of runs that a partition can have without being merged.
pub(super) const RUNS_MAX: usize = 20;

/// A partition with more runs than this slows flushes down. It is merged at full speed, even if compaction is paused.
pub(super) const RUNS_URGENT: usize = 3 * RUNS_MAX / 2;

/// For each this many runs beyond [`RUNS_URGENT`], compaction has to read one more byte per flushed byte.
const RUNS_PER_OWED_BYTE: u64 = 3;

/// Flushes stop while a partition has this many runs, because a merge needs a file descriptor for each.
const RUNS_STOPPED: usize = 5 * RUNS_MAX;

/// An interim merge reads at least this many times the bytes of its largest run, so that no byte is rewritten often.
const INTERIM_GROWTH: u64 = 4;

/// Each partition's limit is up to this many runs below [`RUNS_MAX`].
const STAGGER_RUNS: usize = 5;

/// All runs are merged to reclaim space once the tombstones reach `1 / REMOVED_SHARE` of the oldest run's entries.
const REMOVED_SHARE: u64 = 4;

/// How large a run is within a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RunSize {
    pub(super) bytes: u64,
    pub(super) entries: u64,
    /// The number of tombstones.
    pub(super) removed: u64,
}

impl RunSize {
    /// Scales the size by `share`, rounding up.
    pub(super) fn part(&self, share: f64) -> RunSize {
        let part = |whole: u64| (whole as f64 * share).ceil() as u64;
        RunSize { bytes: part(self.bytes), entries: part(self.entries), removed: part(self.removed) }
    }

    pub(super) fn plus(self, other: RunSize) -> RunSize {
        RunSize {
            bytes: self.bytes + other.bytes,
            entries: self.entries + other.entries,
            removed: self.removed + other.removed,
        }
    }

    /// Counts one entry.
    pub(super) fn add(&mut self, bytes: usize, is_removed: bool) {
        self.bytes += bytes as u64;
        self.entries += 1;
        self.removed += u64::from(is_removed);
    }
}

/// Returns the run limit of the partition that starts at `from`. Partitions fill at the same rate, so a common limit
/// would merge them all at once and stall writes.
fn runs_max(from: &[u8]) -> usize {
    RUNS_MAX - from.iter().map(|byte| usize::from(*byte)).sum::<usize>() % (STAGGER_RUNS + 1)
}

/// Returns how many of a partition's newest runs to merge, or `None` if no merge is needed.
pub(super) fn choose(from: &[u8], runs: &[RunSize]) -> Option<usize> {
    let oldest = runs.last()?;
    let removed: u64 = runs.iter().map(|run| run.removed).sum();
    if removed > 0 && removed >= oldest.entries / REMOVED_SHARE {
        return Some(runs.len());
    }
    (runs.len() > runs_max(from)).then(|| grown(runs))
}

/// Whether a partition of `bytes` should be merged whole to free its garbage. At a third, overwrites cost two more writes
/// per byte. A partition that receives no flushes can afford more.
pub(super) fn is_wasteful(garbage_bytes: u64, bytes: u64, table_bytes: u64, is_idle: bool) -> bool {
    // A few busy keys must not cause a merge after every flush.
    garbage_bytes > if is_idle { bytes / 8 } else { (bytes / 3).max(2 * table_bytes) }
}

/// Returns how many of the newest runs to merge while a longer merge waits. `idle` lists the runs that are newer than
/// the input of any unfinished merge, and the chosen ones have at most `bytes_max` bytes.
pub(super) fn choose_interim(idle: &[RunSize], bytes_max: u64) -> Option<usize> {
    let (mut bytes, mut largest, mut chosen) = (0, 1, None);
    for (at, run) in idle.iter().enumerate() {
        (bytes, largest) = (bytes + run.bytes, run.bytes.max(largest));
        if (INTERIM_GROWTH * largest..=bytes_max).contains(&bytes) {
            chosen = Some(at + 1);
        }
    }
    chosen
}

/// Returns how many bytes compaction has to read between a flush of `flushed_bytes` and the next one, if a partition has
/// this many runs. The amount rises gradually, so writes settle at the rate that compaction can sustain.
pub(super) fn owed_bytes(runs: usize, flushed_bytes: u64) -> u64 {
    if runs >= RUNS_STOPPED {
        return u64::MAX;
    }
    flushed_bytes * runs.saturating_sub(RUNS_URGENT) as u64 / RUNS_PER_OWED_BYTE
}

/// Counts the newest runs up to the first older run that is not clearly smaller than their sum. Without that margin,
/// two runs of nearly equal size could be merged by chance and pull in all the older ones.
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
    fn partitions_that_fill_at_the_same_rate_are_not_all_merged_at_once() {
        let due = |runs| (0..60).filter_map(|from| super::choose(&[from], &vec![run(1); runs])).count();
        assert_eq!((RUNS_MAX - STAGGER_RUNS..=RUNS_MAX + 1).map(due).collect::<Vec<_>>(), [0, 10, 20, 30, 40, 50, 60]);
    }

    fn run(bytes: u64) -> RunSize {
        RunSize { bytes, entries: bytes, removed: 0 }
    }

    #[test]
    fn runs_of_similar_size_are_merged_and_larger_ones_are_not() {
        assert_eq!(choose(&[]), None);
        assert_eq!(choose(&[run(1); RUNS_MAX]), None);
        assert_eq!(choose(&[run(1); RUNS_MAX + 1]), Some(RUNS_MAX + 1));
        let sizes = [[1; RUNS_MAX - 1].as_slice(), &[500, 900]].concat();
        let runs: Vec<RunSize> = sizes.into_iter().map(run).collect();
        assert_eq!(choose(&runs), Some(RUNS_MAX - 1));
    }

    #[test]
    fn a_run_about_as_large_as_all_newer_runs_together_is_not_merged() {
        let sizes = [[100; RUNS_MAX - 1].as_slice(), &[100 * RUNS_MAX as u64 - 150; 2]].concat();
        let runs: Vec<RunSize> = sizes.into_iter().map(run).collect();
        assert_eq!(choose(&runs), Some(RUNS_MAX - 1));
    }

    #[test]
    fn many_tombstones_trigger_a_full_merge() {
        let removing = RunSize { bytes: 30, entries: 30, removed: 25 };
        assert_eq!(choose(&[removing, run(100)]), Some(2));
        assert_eq!(choose(&[removing, run(101 * 4)]), None);
        assert_eq!(choose(&[removing]), Some(1), "a single run is rewritten to drop its tombstones");
    }

    #[test]
    fn an_interim_merge_takes_enough_similar_runs_within_its_size_limit() {
        let runs = [[run(1); 8].as_slice(), &[run(50)]].concat();
        assert_eq!([3, 7, 1000].map(|bytes_max| choose_interim(&runs, bytes_max)), [None, Some(7), Some(8)]);
        assert_eq!(choose_interim(&runs[5..], 1000), None);
        assert_eq!(choose_interim(&[1, 1, 8, 8, 8, 8].map(run), 1000), Some(6), "new runs do not hide older ones");
    }

    #[test]
    fn flushes_wait_for_more_compaction_as_runs_pile_up() {
        assert_eq!([0, 30, 31, 60, 100].map(|runs| owed_bytes(runs, 300)), [0, 0, 100, 3000, u64::MAX]);
    }

    /// Returns the expected size after merging runs whose keys are drawn at random from `universe`.
    fn merged(runs: &[f64], universe: f64) -> f64 {
        universe * (1.0 - runs.iter().map(|run| 1.0 - run / universe).product::<f64>())
    }

    proptest! {
        /// The number of runs and the write amplification stay bounded across memtable sizes.
        #[test]
        fn random_writes_have_bounded_write_amplification(memtable in 0.001f64..0.01, written in 1.0f64..2.0) {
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
