//! A version: an immutable list of the tables, by partition and age. A reader holds one version for the whole read.
//!
//! # Invariants
//! - Partitions are in key order without gaps: the first starts at the empty key, and each ends where the next starts.
//! - `partition.runs` is ordered newest first. If two runs contain the same key, the run with the lower index wins.
//! - The tables of a run are disjoint and in key order. A table may extend beyond its partition. The entries outside
//!   belong to other partitions that list the same table, or are ignored.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;

use super::compression::Stored;
use super::merge::Merge;
use super::policy::RunSize;
use super::table::{Entries, SsTable};

/// One partition's view of a sorted run.
#[derive(Clone)]
pub(super) struct Run {
    pub(super) tables: Arc<[Arc<SsTable>]>,
    /// The approximate size of the run within this partition.
    pub(super) size: RunSize,
}

/// A part of the key space.
#[derive(Clone)]
pub(super) struct Partition {
    /// The inclusive lower bound of its keys.
    pub(super) from: Bytes,
    /// The partition's runs, newest first.
    pub(super) runs: Vec<Run>,
}

/// An immutable list of the tables, by partition.
#[derive(Clone)]
pub(super) struct Version {
    pub(super) partitions: Vec<Arc<Partition>>,
}

impl Run {
    /// Compares two runs by identity.
    pub(super) fn is(&self, other: &Run) -> bool {
        Arc::ptr_eq(&self.tables, &other.tables)
    }

    /// Returns the tables that overlap `from..to` (unbounded if `to` is `None`).
    pub(super) fn between(&self, from: &[u8], to: Option<&[u8]>) -> &[Arc<SsTable>] {
        let first = self.tables.partition_point(|table| table.last() < from);
        let end = to.map_or(self.tables.len(), |to| self.tables.partition_point(|table| table.first() < to));
        &self.tables[first..end.max(first)]
    }

    /// Looks up a key. Returns `Some(None)` for a tombstone.
    pub(super) fn get(&self, key: &[u8], hash: u64) -> Result<Option<Option<Stored>>, lsm_tree::Error> {
        let at = self.tables.partition_point(|table| table.last() < key);
        match self.tables.get(at) {
            Some(table) if table.first() <= key => table.get(key, hash),
            _ => Ok(None),
        }
    }

    /// Returns the part of the run between two keys, or `None` if it is empty.
    fn cut(&self, from: &[u8], to: Option<&[u8]>, share: f64) -> Option<Run> {
        let tables = self.between(from, to);
        let size = self.size.part(share);
        (!tables.is_empty()).then(|| Run { tables: tables.into(), size })
    }
}

impl Partition {
    /// The approximate size of all runs.
    pub(super) fn bytes(&self) -> u64 {
        self.runs.iter().map(|run| run.size.bytes).sum()
    }

    /// Splits the partition, which ends at `to`, at the middle table of its oldest run. Returns `None` if that table
    /// does not start inside the partition.
    pub(super) fn split(&self, to: Option<&[u8]>) -> Option<[Partition; 2]> {
        let oldest = self.runs.last()?;
        let middle = oldest.tables.get(oldest.tables.len() / 2)?;
        if middle.first() <= &self.from[..] || to.is_some_and(|to| middle.first() >= to) {
            return None;
        }
        let key = Bytes::copy_from_slice(middle.first());
        let part = |from: &Bytes, to: Option<&[u8]>| Partition {
            from: from.clone(),
            runs: self.runs.iter().filter_map(|run| run.cut(from, to, 0.5)).collect(),
        };
        Some([part(&self.from, Some(&key)), part(&key, to)])
    }
}

impl Version {
    /// Returns the index of the partition that contains a key.
    pub(super) fn partition_of(&self, key: &[u8]) -> usize {
        self.partitions.partition_point(|partition| partition.from[..] <= *key).saturating_sub(1)
    }

    /// Returns the exclusive upper bound of a partition, or `None` for the last one.
    pub(super) fn end_of(&self, partition: usize) -> Option<&[u8]> {
        self.partitions.get(partition + 1).map(|next| &next.from[..])
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Stored>, lsm_tree::Error> {
        let hash = super::table::hash(key);
        for run in &self.partitions[self.partition_of(key)].runs {
            if let Some(found) = run.get(key, hash)? {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// The entries of these runs between two keys, including tombstones.
    pub(super) fn range_of(runs: &[Run], from: &[u8], to: Option<&[u8]>) -> Merge {
        let runs = runs.iter().map(|run| -> Entries {
            let tables = run.between(from, to).to_vec();
            let (from, to) = (Bytes::copy_from_slice(from), to.map(Bytes::copy_from_slice));
            Box::new(tables.into_iter().flat_map(move |table| table.range(&from, to.as_deref())))
        });
        Merge::new(runs.collect())
    }

    /// All tables, each once.
    pub(super) fn tables(&self) -> HashMap<u64, Arc<SsTable>> {
        let runs = self.partitions.iter().flat_map(|partition| &partition.runs);
        runs.flat_map(|run| run.tables.iter()).map(|table| (table.facts.id, table.clone())).collect()
    }

    /// Estimates the bytes that partitions have merged away, but whose table stays because another partition lists it.
    pub(super) fn pinned_bytes(&self) -> u64 {
        let mut listed = HashMap::<u64, (&SsTable, usize)>::new();
        for table in self.partitions.iter().flat_map(|partition| &partition.runs).flat_map(|run| run.tables.iter()) {
            listed.entry(table.facts.id).or_insert((table, 0)).1 += 1;
        }
        let pinned = |(table, lists): (&SsTable, usize)| {
            let spans = self.partition_of(table.last()) - self.partition_of(table.first()) + 1;
            table.bytes() * spans.saturating_sub(lists) as u64 / spans as u64
        };
        listed.into_values().map(pinned).sum()
    }

    /// Returns the maximum number of runs that a read may have to search.
    pub(super) fn most_runs(&self) -> usize {
        self.partitions.iter().map(|partition| partition.runs.len()).max().unwrap_or_default()
    }

    /// Returns this version with a new run added as the newest. `shares` gives its size in each partition.
    pub(super) fn with_run(&self, tables: &[Arc<SsTable>], shares: &[RunSize]) -> Version {
        let run = Run { tables: tables.into(), size: RunSize::default() };
        let add = |(at, partition): (usize, &Arc<Partition>)| {
            let tables = run.between(&partition.from, self.end_of(at));
            let size = shares.get(at).copied().unwrap_or_default();
            if size.entries == 0 || tables.is_empty() {
                return partition.clone();
            }
            let tables = if tables.len() == run.tables.len() { run.tables.clone() } else { tables.into() };
            let mut runs = Vec::with_capacity(partition.runs.len() + 1);
            runs.push(Run { tables, size });
            runs.extend_from_slice(&partition.runs);
            Arc::new(Partition { from: partition.from.clone(), runs })
        };
        Version { partitions: self.partitions.iter().enumerate().map(add).collect() }
    }

    /// Returns this version with the adjacent `runs` of the partition at `from` replaced by `merged` (`None` if empty).
    pub(super) fn with_merged(&self, from: &[u8], runs: &[Run], merged: Option<Run>) -> Version {
        let at = self.partition_of(from);
        let mut partition = Partition::clone(&self.partitions[at]);
        if let Some(first) = partition.runs.iter().position(|run| runs.first().is_some_and(|first| run.is(first))) {
            partition.runs.splice(first..first + runs.len(), merged);
        }
        self.with_partitions(at, [partition])
    }

    /// This version with `copy` in place of the table `id`, in every run that has it. The copy stays within that
    /// table's key range.
    pub(super) fn with_replaced(&self, id: u64, copy: &[Arc<SsTable>]) -> Version {
        let replace = |(at, partition): (usize, &Arc<Partition>)| {
            let runs = partition.runs.iter().filter_map(|run| {
                let Some(damaged) = run.tables.iter().position(|table| table.facts.id == id) else {
                    return Some(run.clone());
                };
                let tables = [&run.tables[..damaged], copy, &run.tables[damaged + 1..]].concat();
                Run { tables: tables.into(), size: run.size }.cut(&partition.from, self.end_of(at), 1.0)
            });
            Arc::new(Partition { from: partition.from.clone(), runs: runs.collect() })
        };
        Version { partitions: self.partitions.iter().enumerate().map(replace).collect() }
    }

    /// Returns this version with the partition at index `at` replaced.
    pub(super) fn with_partitions<const N: usize>(&self, at: usize, partitions: [Partition; N]) -> Version {
        let mut changed = self.clone();
        changed.partitions.splice(at..=at, partitions.into_iter().map(Arc::new));
        changed
    }
}
