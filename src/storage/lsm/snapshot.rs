//! A snapshot of the on-disk engine: its unflushed records, one version of the SSTables, and a pin on the blob files.
//!
//! Taking one copies no data. The pages and deltas of large collections are ordinary entries, so they need no other pin.

use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::blob_stubs::scan_entries;
use super::blobs::BlobPin;
use super::memtable::MemtableSnapshot;
use super::merge;
use super::sstables::TableSnapshot;
use super::state::EngineState;
use crate::domain::object::value::BlobValue;
use crate::storage::engine::{ObjectSnapshot, Visit};
use crate::storage::error::StorageError;

pub(super) struct DiskSnapshot {
    /// Weak, so that a snapshot does not keep a failed engine from being reopened.
    state: Weak<EngineState>,
    unflushed: Arc<MemtableSnapshot>,
    tables: TableSnapshot,
    _blobs: Arc<BlobPin>,
}

impl DiskSnapshot {
    /// Takes a snapshot. No commit may run meanwhile.
    pub(super) fn of(state: &Arc<EngineState>) -> DiskSnapshot {
        let unflushed = state.memtable.snapshot();
        // The tables come second, so that they include any record that has just been flushed.
        let tables = state.tables.objects.snapshot();
        DiskSnapshot { state: Arc::downgrade(state), unflushed, tables, _blobs: state.blobs.pin() }
    }

    fn state(&self) -> Result<Arc<EngineState>, StorageError> {
        self.state.upgrade().ok_or(StorageError::Closed)
    }
}

impl ObjectSnapshot for DiskSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let state = self.state()?;
        state.blobs.get_entry(|| {
            self.unflushed
                .get(&state.memtable, key)
                .map_or_else(|| self.tables.get(key), |entry| Ok(entry.shared_value()))
        })
    }

    fn scan(&self, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        let state = self.state()?;
        let unflushed = self.unflushed.range(&state.memtable, from, to).map(|entry| (entry.key(), entry.value()));
        let scan = |see: &mut Visit<'_>| {
            merge::visit(vec![merge::layer(unflushed)], self.tables.range(from, to), see).map(drop)
        };
        scan_entries(scan, |key| self.get(key), visit)
    }

    fn detach(&self) {
        if let Some(state) = self.state.upgrade() {
            self.unflushed.detach(&state.memtable);
        }
    }

    fn value(&self, blob: &BlobValue) -> Result<Option<Bytes>, StorageError> {
        self.state()?.blobs.read(blob).map_err(StorageError::read)
    }
}

#[cfg(test)]
mod tests {
    use crate::storage::engine::{Engine, Keyspace, Write};
    use crate::storage::lsm::{DiskEngine, DiskSettings};
    use crate::storage::memory::MemoryEngine;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use std::ops::ControlFlow;

    /// Spreads keys over a few shards of the memtable.
    fn key(number: u8) -> Vec<u8> {
        vec![number / 8 * 60, 0, number]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn snapshots_of_both_engines_are_unaffected_by_later_commits_flushes_and_compactions(
            steps in prop::collection::vec((0..40u8, any::<Option<u8>>(), prop::bool::weighted(0.1)), 1..200),
            (from, to) in (0..20u8, 20..40u8),
        ) {
            let folder = tempfile::tempdir().unwrap();
            let settings = DiskSettings { memtable_bytes: 2_000, ..DiskSettings::default() };
            for engine in [&DiskEngine::open(folder.path(), &settings).unwrap() as &dyn Engine, &MemoryEngine::new()] {
                let (mut model, mut snapshots) = (BTreeMap::new(), Vec::new());
                for (number, value, takes_snapshot) in &steps {
                    engine.commit(&[Write::new(Keyspace::Objects, key(*number), value.map(|value| [value]))], false).unwrap();
                    model.insert(key(*number), *value);
                    if *takes_snapshot {
                        snapshots.push((engine.snapshot().unwrap(), model.clone()));
                        engine.compact_all();
                    }
                }
                for (snapshot, model) in snapshots {
                    let mut scanned = Vec::new();
                    snapshot.scan(&key(from), Some(&key(to)), &mut |key, value| {
                        scanned.push((key.to_vec(), value[0]));
                        ControlFlow::Continue(())
                    }).unwrap();
                    let live = model.range(key(from)..key(to)).filter_map(|(key, value)| Some((key.clone(), (*value)?)));
                    prop_assert_eq!(scanned, live.collect::<Vec<_>>());
                    for key in (0..40).map(key) {
                        prop_assert_eq!(snapshot.get(&key).unwrap().map(|value| value[0]), model.get(&key).copied().flatten());
                    }
                }
            }
        }
    }
}
