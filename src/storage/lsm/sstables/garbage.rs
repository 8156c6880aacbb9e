//! Estimates how many of a partition's bytes are overwritten or deleted.
//!
//! A flush does not know the size of the entries that it hides. A *survey* therefore picks entries in proportion to their
//! size, and looks each key up in the newer runs. Its cost does not depend on the size of the partition, and it needs
//! nothing on disk. The result is usually within a tenth of the partition's size.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::table::hash;
use super::version::{Partition, Run, Version};

/// The number of entries that a survey picks.
const SAMPLES: u64 = 96;

/// The tables of a flush also hold other partitions' entries, so each sample gets this many attempts.
const ATTEMPTS: u64 = 4;

/// A smaller partition is not worth a survey.
const PARTITION_BYTES_MIN: u64 = 16 << 20;

/// The multiples of the golden ratio spread evenly, and follow no pattern that the data could have.
const STRIDE: f64 = 0.618_033_988_749_895;

/// The last survey of each partition, by its first key.
#[derive(Default)]
pub(super) struct Estimates(HashMap<Bytes, Estimate>);

struct Estimate {
    of: Weak<Partition>,
    at: Instant,
    live_bytes: u64,
    garbage_bytes: u64,
}

impl Estimates {
    pub(super) fn record(&mut self, partition: &Arc<Partition>, garbage_bytes: u64) {
        let (of, live_bytes) = (Arc::downgrade(partition), partition.bytes().saturating_sub(garbage_bytes));
        self.0.insert(partition.from.clone(), Estimate { of, at: Instant::now(), live_bytes, garbage_bytes });
    }

    /// A partition's garbage, less what merges have freed since its survey.
    pub(super) fn bytes(&self, partition: &Partition) -> u64 {
        let left = |last: &Estimate| last.garbage_bytes.min(partition.bytes().saturating_sub(last.live_bytes));
        self.0.get(&partition.from).map_or(0, left)
    }

    /// The time since a partition's survey, unless the partition has changed meanwhile.
    pub(super) fn unchanged_for(&self, partition: &Arc<Partition>) -> Option<Duration> {
        let last = self.0.get(&partition.from)?;
        std::ptr::eq(last.of.as_ptr(), Arc::as_ptr(partition)).then(|| last.at.elapsed())
    }

    /// The changed partition that has waited longest for a survey.
    pub(super) fn most_outdated(&self, version: &Version) -> Option<usize> {
        let outdated = version.partitions.iter().enumerate().filter(|(_, partition)| {
            partition.runs.len() > 1
                && partition.bytes() >= PARTITION_BYTES_MIN
                && self.unchanged_for(partition).is_none()
        });
        outdated.min_by_key(|(_, partition)| self.0.get(&partition.from).map(|last| last.at)).map(|(at, _)| at)
    }
}

/// Estimates the garbage of the partition `at`, in bytes. Reads the disk.
pub(super) fn survey(version: &Version, at: usize) -> Result<u64, lsm_tree::Error> {
    let (partition, mut position, mut garbage_bytes) = (&version.partitions[at], 0.0_f64, 0);
    for (age, run) in partition.runs.iter().enumerate().skip(1) {
        let wanted = (SAMPLES * run.size.bytes).div_ceil(partition.bytes().max(1));
        let (mut found, mut hidden) = (0, 0);
        for _ in 0..ATTEMPTS * wanted {
            position = (position + STRIDE).fract();
            let Some(key) = key_at(run, position)?.filter(|key| version.partition_of(key) == at) else { continue };
            let mut newer = partition.runs[..age].iter().filter_map(|newer| newer.get(&key, hash(&key)).transpose());
            hidden += u64::from(newer.next().transpose()?.is_some());
            found += 1;
            if found == wanted {
                break;
            }
        }
        garbage_bytes += run.size.bytes * hidden / found.max(1);
    }
    Ok(garbage_bytes)
}

/// The key at a position between 0 and 1 in the files of a run.
fn key_at(run: &Run, position: f64) -> Result<Option<lsm_tree::UserKey>, lsm_tree::Error> {
    let mut offset = (run.tables.iter().map(|table| table.bytes()).sum::<u64>() as f64 * position) as u64;
    for table in run.tables.iter() {
        if offset < table.bytes() {
            return Ok(table.entry_at(offset)?.map(|(key, _)| key));
        }
        offset -= table.bytes();
    }
    Ok(None)
}
