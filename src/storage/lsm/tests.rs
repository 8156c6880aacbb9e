//! Tests of the on-disk engine against a plain map, across several restarts.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use proptest::prelude::*;

use super::settings::{FULL_TABLES_MAX, LOG_SHARE, MIB, UNFLUSHED_BYTES};
use super::*;
use crate::storage::test_support::{copy, entries, wait_until};

/// Returns settings with memtables so small that a few commits fill one.
fn small() -> DiskSettings {
    let settings = DiskSettings::default().with_memtables(2_000);
    DiskSettings { cache_bytes: 1 << 20, record_bytes: 5_000, value_bytes: 0, ..settings }
}

/// Opens an engine in a new directory.
pub(super) fn fresh(settings: &DiskSettings) -> (tempfile::TempDir, DiskEngine) {
    let folder = tempfile::tempdir().unwrap();
    let engine = DiskEngine::open(folder.path(), settings).unwrap();
    (folder, engine)
}

fn write(space: Keyspace, key: u8, value: Option<u8>) -> Write {
    Write::new(space, [key, key], value.map(|value| vec![value; 50 * usize::from(value) + 1]))
}

/// A record large enough to be written ahead of its commit.
fn large(key: u8, value: u8) -> Write {
    Write::put(Keyspace::Objects, [key, key], vec![value; 100_000])
}

/// Lists the files in the log directory whose names end in `end`.
fn files(folder: &Path, end: &str) -> Vec<std::path::PathBuf> {
    let files = std::fs::read_dir(log_folder(folder)).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.to_str().unwrap().ends_with(end)).collect()
}

/// Lists a keyspace, except for the engine's log position.
fn listing(engine: &DiskEngine, space: Keyspace) -> Vec<(Bytes, Bytes)> {
    entries(engine, space).into_iter().filter(|(key, _)| *key != FLUSHED_KEY).collect()
}

/// Waits until all full memtables are flushed.
fn rest(engine: &DiskEngine) {
    wait_until("the memtables are flushed", || engine.state.full_tables() == 0);
}

#[derive(Clone, Debug)]
enum Step {
    Commit(Vec<(Keyspace, u8, Option<u8>)>, bool),
    /// Commits a large record, optionally writing it ahead.
    Large(u8, bool),
    Reopen,
    /// Marks the log as in doubt and rewrites it.
    Secure,
    Rest,
}

fn step() -> impl Strategy<Value = Step> {
    let space = prop_oneof![4 => Just(Keyspace::Objects), 1 => Just(Keyspace::Hints), 1 => Just(Keyspace::Meta)];
    let writes = proptest::collection::vec((space, 0u8..12, proptest::option::weighted(0.7, 0u8..9)), 1..6);
    prop_oneof![
        12 => (writes, any::<bool>()).prop_map(|(writes, sync)| Step::Commit(writes, sync)),
        2 => (0u8..12, any::<bool>()).prop_map(|(key, prepared)| Step::Large(key, prepared)),
        1 => Just(Step::Reopen),
        1 => Just(Step::Secure),
        1 => Just(Step::Rest),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn the_keyspaces_behave_like_sorted_maps_across_restarts(steps in proptest::collection::vec(step(), 1..60)) {
        let (folder, mut engine) = fresh(&small());
        let mut model: [BTreeMap<Bytes, Bytes>; 3] = Default::default();
        for step in steps {
            match step {
                Step::Commit(writes, sync) => {
                    let writes: Vec<Write> =
                        writes.into_iter().map(|(space, key, value)| write(space, key, value)).collect();
                    engine.commit(&writes, sync).unwrap();
                    for Write { space, keyed } in writes {
                        match keyed.shared_value() {
                            Some(value) => drop(model[space.index()].insert(keyed.shared_key(), value)),
                            None => drop(model[space.index()].remove(keyed.key())),
                        }
                    }
                }
                Step::Large(key, prepared) => {
                    let write = large(key, key);
                    if prepared {
                        engine.write_blobs_ahead(&write.keyed, key > 6);
                    }
                    engine.commit(std::slice::from_ref(&write), false).unwrap();
                    model[0].insert(write.keyed.shared_key(), write.keyed.shared_value().unwrap());
                }
                Step::Rest => rest(&engine),
                Step::Reopen | Step::Secure => {
                    if matches!(step, Step::Secure) {
                        engine.state.doubt.raise();
                        engine.secure().unwrap();
                    }
                    drop(engine);
                    engine = DiskEngine::open(folder.path(), &small()).unwrap();
                }
            }
            for space in Keyspace::ALL {
                let key = [3, 3];
                prop_assert_eq!(&engine.get(space, &key).unwrap(), &model[space.index()].get(&key[..]).cloned());
            }
        }
        for space in Keyspace::ALL {
            let wanted: Vec<_> = model[space.index()].clone().into_iter().collect();
            prop_assert_eq!(listing(&engine, space), wanted);
        }
    }
}

#[test]
fn a_kill_at_any_moment_loses_nothing() {
    let (folder, engine) = fresh(&small());
    for round in 0..40u8 {
        engine
            .commit(&[write(Keyspace::Objects, round, Some(8)), write(Keyspace::Hints, 1, Some(round % 9))], false)
            .unwrap();
        if round % 4 == 0 {
            // Copy the directory while flushes run. If one deletes a file meanwhile, retry, because the copy could
            // have neither the old log nor the table that replaces it.
            let killed = (0..50)
                .find_map(|_| {
                    let killed = tempfile::tempdir().unwrap();
                    let logs = files(folder.path(), "");
                    let copied = std::panic::catch_unwind(|| copy(folder.path(), killed.path()));
                    copied
                        .ok()
                        .filter(|()| logs.iter().all(|log| log.exists()))
                        .and_then(|()| DiskEngine::open(killed.path(), &small()).ok())
                        .map(|engine| (engine, killed))
                })
                .expect("at least one copy is complete");
            assert_eq!(listing(&killed.0, Keyspace::Objects).len(), usize::from(round) + 1);
            let hint = Bytes::from(vec![round % 9; 50 * usize::from(round % 9) + 1]);
            assert_eq!(killed.0.get(Keyspace::Hints, &[1, 1]).unwrap(), Some(hint));
        }
    }
}

#[test]
fn a_value_file_exists_until_its_memtable_is_flushed() {
    let folder = tempfile::tempdir().unwrap();
    let settings = DiskSettings { memtable_bytes: 1 << 20, ..small() };
    let open = || DiskEngine::open(folder.path(), &settings).unwrap();
    let engine = open();
    let (kept, replaced) = (large(1, 1), large(2, 2));
    engine.write_blobs_ahead(&kept.keyed, false);
    engine.write_blobs_ahead(&replaced.keyed, false);
    drop(replaced);
    engine
        .commit(&[write(Keyspace::Objects, 0, Some(1)), kept.clone(), write(Keyspace::Objects, 2, Some(3))], true)
        .unwrap();
    assert!(std::fs::metadata(files(folder.path(), ".log").iter().min().unwrap()).unwrap().len() < 1000);
    assert_eq!(files(folder.path(), ".value").len(), 2);
    drop(engine);

    let engine = open();
    assert_eq!(files(folder.path(), ".value").len(), 1, "the unreferenced file is deleted");
    assert_eq!(engine.get(Keyspace::Objects, &[1, 1]).unwrap(), kept.keyed.shared_value());
    assert_eq!(
        engine.get(Keyspace::Objects, &[2, 2]).unwrap(),
        write(Keyspace::Objects, 2, Some(3)).keyed.shared_value()
    );
    engine.write_blobs_ahead(&large(3, 3).keyed, true);
    assert_eq!(files(folder.path(), ".value").len(), 2);
    engine.write_blobs_ahead(&large(4, 4).keyed, true);
    assert_eq!(files(folder.path(), ".value").len(), 2, "the previous unused file is deleted");
    (0..30).for_each(|key| engine.commit(&[large(key + 10, key)], false).unwrap());
    rest(&engine);
    wait_until("the flush deletes the value file", || files(folder.path(), ".value").len() <= 1);
    drop(engine);
    let engine = open();
    assert_eq!(engine.get(Keyspace::Objects, &[1, 1]).unwrap(), kept.keyed.shared_value());
    assert_eq!(listing(&engine, Keyspace::Objects).len(), 33);
}

#[test]
fn replaced_value_files_do_not_accumulate_across_restarts() {
    let folder = tempfile::tempdir().unwrap();
    let settings = DiskSettings { memtable_bytes: 1 << 20, ..small() };
    for incarnation in 0..8 {
        let engine = DiskEngine::open(folder.path(), &settings).unwrap();
        for value in 0..10 {
            let write = large(1, incarnation * 10 + value);
            engine.write_blobs_ahead(&write.keyed, false);
            engine.commit(&[write], false).unwrap();
        }
    }
    let engine = DiskEngine::open(folder.path(), &settings).unwrap();
    rest(&engine);
    assert_eq!(engine.get(Keyspace::Objects, &[1, 1]).unwrap(), large(1, 79).keyed.shared_value());
    drop(engine);
    // The data to replay after a crash is bounded, including value files.
    assert!(files(folder.path(), ".value").len() as u64 <= LOG_SHARE * settings.memtable_bytes / 100_000);
}

#[test]
fn replay_stops_at_a_missing_or_corrupted_value_file() {
    for is_gone in [true, false] {
        let (folder, engine) = fresh(&DiskSettings::default());
        for write in [large(1, 1), large(2, 2), large(3, 3)] {
            engine.write_blobs_ahead(&write.keyed, false);
            engine.commit(&[write], false).unwrap();
        }
        drop(engine);
        let mut values = files(folder.path(), ".value");
        values.sort();
        match is_gone {
            true => std::fs::remove_file(&values[1]).unwrap(),
            false => std::fs::write(&values[1], [1; 100]).unwrap(),
        }
        let engine = DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap();
        assert_eq!(listing(&engine, Keyspace::Objects).len(), 1);
        engine.commit(&[large(4, 4)], false).unwrap();
        drop(engine);
        let engine = DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap();
        assert_eq!(listing(&engine, Keyspace::Objects).len(), 2);
    }
}

#[test]
fn a_scan_sees_a_snapshot_of_its_range() {
    let (_folder, engine) = fresh(&small());
    let put = |keys: std::ops::Range<u8>, value| {
        let writes: Vec<Write> = keys.map(|key| write(Keyspace::Hints, key, value)).collect();
        engine.commit(&writes, false).unwrap();
    };
    put(0..20, Some(4));
    put(0..20, Some(5));
    put(3..5, None);
    let read_snapshot = engine.state.read_snapshot(Keyspace::Hints, &[2], Some(&[7]));
    put(0..20, None);
    rest(&engine);
    let mut seen = Vec::new();
    let tables = read_snapshot.tables.unwrap().range(&[2], Some(&[7]));
    let layers = read_snapshot.in_memory.iter().map(|part| merge::layer(part.entries())).collect();
    let flow = merge::visit(layers, tables, &mut |key, value| {
        seen.push((key[0], value[0]));
        ControlFlow::Continue(())
    });
    assert_eq!(flow, Ok(ControlFlow::Continue(())));
    assert_eq!(seen, [(2, 5), (5, 5), (6, 5)]);
    assert_eq!(listing(&engine, Keyspace::Hints), []);
}

#[test]
fn a_flush_deletes_its_log_segments() {
    let (folder, engine) = fresh(&small());
    for round in 0..60u8 {
        engine.commit(&[write(Keyspace::Objects, round, Some(8))], false).unwrap();
    }
    rest(&engine);
    // Preallocated segments are empty, and a segment may be deleted at any moment.
    let bytes = |entry: std::io::Result<std::fs::DirEntry>| {
        entry.and_then(|entry| entry.metadata()).map_or(0, |file| file.len())
    };
    let segments =
        || std::fs::read_dir(log_folder(folder.path())).unwrap().map(bytes).filter(|bytes| *bytes > 0).count();
    wait_until("one segment is left", || segments() <= 1);
    assert_eq!(listing(&engine, Keyspace::Objects).len(), 60);
    assert!(engine.disk_bytes() > 60 * 400);
}

#[test]
fn a_failed_flush_blocks_writes_until_the_engine_is_reopened() {
    let (folder, engine) = fresh(&small());
    engine.commit(&[write(Keyspace::Objects, 0, Some(8))], true).unwrap();
    engine.state.fail(&"the disk is full");
    assert_eq!(engine.commit(&[write(Keyspace::Objects, 1, Some(1))], false), Err(StorageError::Poisoned));
    assert_eq!(engine.sync(), Err(StorageError::Poisoned));
    assert!(engine.get(Keyspace::Objects, &[0, 0]).unwrap().is_some(), "reads continue");
    drop(engine);
    let engine = DiskEngine::open(folder.path(), &small()).unwrap();
    engine.commit(&[write(Keyspace::Objects, 1, Some(1))], true).unwrap();
    assert_eq!(listing(&engine, Keyspace::Objects).len(), 2);
}

/// Returns an engine after a failed fsync. Its memtables hold every kind of write, but its log holds only the first two
/// commits.
fn forgotten(folder: &Path) -> DiskEngine {
    let engine = DiskEngine::open(folder, &DiskSettings::default()).unwrap();
    engine.commit(&[write(Keyspace::Objects, 1, Some(1)), write(Keyspace::Hints, 1, Some(1))], true).unwrap();
    engine.commit(&[write(Keyspace::Objects, 2, Some(2))], false).unwrap();
    engine.log.lock().forget();
    let large = large(3, 3);
    engine.write_blobs_ahead(&large.keyed, false);
    engine.commit(&[large, write(Keyspace::Hints, 1, None), write(Keyspace::Hints, 2, Some(2))], false).unwrap();
    engine.commit(&[write(Keyspace::Objects, 1, None), write(Keyspace::Meta, 4, Some(4))], false).unwrap();
    engine.sync().unwrap_err();
    engine
}

fn assert_has_all_writes(engine: &DiskEngine) {
    assert_eq!(listing(engine, Keyspace::Objects).iter().map(|(key, _)| key[0]).collect::<Vec<_>>(), [2, 3]);
    assert_eq!(engine.get(Keyspace::Objects, &[3, 3]).unwrap(), large(3, 3).keyed.shared_value());
    assert_eq!(listing(engine, Keyspace::Hints).iter().map(|(key, _)| key[0]).collect::<Vec<_>>(), [2]);
    assert_eq!(listing(engine, Keyspace::Meta).iter().map(|(key, _)| key[0]).collect::<Vec<_>>(), [4]);
}

#[test]
fn the_log_is_rewritten_from_memory_after_a_failed_fsync() {
    let folder = tempfile::tempdir().unwrap();
    let engine = forgotten(folder.path());
    assert_eq!(engine.commit(&[write(Keyspace::Objects, 9, Some(1))], false), Err(StorageError::Poisoned));
    assert_eq!(engine.sync(), Err(StorageError::Poisoned), "a retried fsync would write nothing");
    assert_has_all_writes(&engine);
    engine.secure().unwrap();
    drop(engine);
    let engine = DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap();
    assert!(!engine.is_in_doubt() && !engine.lacks_commits());
    assert_has_all_writes(&engine);
    engine.commit(&[write(Keyspace::Objects, 9, Some(1))], true).unwrap();
    drop(engine);
    assert_eq!(listing(&DiskEngine::open(folder.path(), &small()).unwrap(), Keyspace::Objects).len(), 3);
}

#[test]
fn a_failed_fsync_is_remembered_across_restarts() {
    let folder = tempfile::tempdir().unwrap();
    drop(forgotten(folder.path()));
    for _ in 0..2 {
        let engine = DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap();
        assert!(engine.is_in_doubt() && engine.lacks_commits(), "the log is not rewritten yet");
        assert_eq!(listing(&engine, Keyspace::Objects).len(), 2, "earlier commits survive");
    }
    DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap().secure().unwrap();
    let engine = DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap();
    assert!(!engine.is_in_doubt() && !engine.lacks_commits());
    engine.commit(&[write(Keyspace::Objects, 9, Some(1))], true).unwrap();
}

#[test]
fn after_the_log_is_rewritten_losing_the_old_segments_loses_no_data() {
    let (folder, engine) = fresh(&DiskSettings::default());
    (0..20).for_each(|key| engine.commit(&[write(Keyspace::Objects, key, Some(8))], false).unwrap());
    engine.state.doubt.raise();
    drop(engine);
    let before = files(folder.path(), ".log");
    let engine = DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap();
    assert!(engine.is_in_doubt() && !engine.lacks_commits(), "the page cache still has the data");
    engine.secure().unwrap();
    drop(engine);
    // Simulate a power failure that destroys the old segments.
    before.iter().for_each(|segment| std::fs::write(segment, [0; 4096]).unwrap());
    let engine = DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap();
    assert_eq!(listing(&engine, Keyspace::Objects).len(), 20);
}

#[test]
fn on_a_slow_disk_read_ahead_loads_the_records_of_a_batch() {
    let folder = tempfile::tempdir().unwrap();
    let open = || DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap();
    let engine = open();
    (0..30).for_each(|key| engine.commit(&[write(Keyspace::Objects, key, Some(8))], false).unwrap());
    engine.give_back().unwrap();
    drop(engine);
    let engine = open();
    let keys: Vec<[u8; 2]> = (0..30).map(|key| [key, key]).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    assert!(engine.fetch_ahead(&keys).is_none(), "no slow read has been seen yet");
    (0..64).for_each(|_| engine.state.slow_reads.note(true));
    let reading = engine.fetch_ahead(&keys).expect("no record is cached");
    assert!(reading.blocking_recv().is_err(), "completion drops the sender");
    assert!(engine.fetch_ahead(&keys).is_none(), "all are in memory");
}

#[test]
fn staggering_changes_the_memtable_size_by_at_most_a_quarter() {
    let sizes: std::collections::BTreeSet<u64> =
        (0..=255).map(|node| DiskSettings::default().staggered(node).memtable_bytes).collect();
    assert_eq!((sizes.first(), sizes.last(), sizes.len()), (Some(&(18 * MIB)), Some(&(30 * MIB)), 33));
}

#[test]
fn an_invalid_key_fails_the_whole_commit() {
    let (_folder, engine) = fresh(&small());
    let empty = Write::put(Keyspace::Objects, "", "2");
    assert_eq!(
        engine.commit(&[write(Keyspace::Objects, 1, Some(1)), empty], false),
        Err(StorageError::KeyLength { bytes: 0 })
    );
    assert_eq!(engine.get(Keyspace::Objects, &[1, 1]).unwrap(), None);
}

#[test]
fn memtables_leave_memory_for_the_row_cache() {
    for cached in [0, 1, 20, 400, 100_000].map(|mib| mib * MIB) {
        let settings = DiskSettings::sized(MIB, cached, UNFLUSHED_BYTES);
        let unflushed = (FULL_TABLES_MAX as u64 + 1) * settings.memtable_bytes;
        assert!(settings.record_bytes - unflushed >= cached / 3, "{settings:?}");
    }
}
