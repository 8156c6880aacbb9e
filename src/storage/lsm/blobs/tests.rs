//! Tests of the engine against a plain map, with records whose values are stored in blob files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use proptest::prelude::*;

use super::{BLOB_BYTES_MIN, Found, Next};
use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
use crate::domain::object::record::{Record, is_whole};
use crate::domain::object::value::Held;
use crate::domain::object::{Object, Sibling};
use crate::storage::key_value::KeyValue;
use crate::storage::lsm::tests::fresh;
use crate::storage::lsm::*;
use crate::storage::test_support::entries;

const KEYS: u8 = 5;

/// Returns settings with memtables of a few hundred bytes.
fn small() -> DiskSettings {
    let settings = DiskSettings::default().with_memtables(600);
    DiskSettings { cache_bytes: 1 << 20, record_bytes: 1_000, value_bytes: 100_000, ..settings }
}

fn open(folder: &Path) -> DiskEngine {
    DiskEngine::open(folder, &small()).unwrap()
}

/// Builds a record with one value of `bytes` bytes and the timestamp `hlc`.
fn keyed(key: u8, hlc: u64, bytes: usize) -> KeyValue {
    with_value(key, hlc, vec![hlc as u8; bytes])
}

fn with_value(key: u8, hlc: u64, value: Vec<u8>) -> KeyValue {
    let dot = Dot { hlc: Hlc(hlc), actor: Actor { node: NodeTag(1), actor_epoch: Hlc(1) } };
    let mut object = Object::default();
    object.overwrite(Sibling::new(dot, NodeTag(1), Some(Held::Here(value.into())), None));
    behind(key, &Record { actor_epoch: None, object })
}

fn behind(key: u8, record: &Record) -> KeyValue {
    KeyValue::new(record.encode_behind(&[key, key]), 2)
}

fn write(keyed: KeyValue) -> Write {
    Write { space: Keyspace::Objects, keyed }
}

/// The timestamp, expiry and value of a record.
type Seen = (u64, Option<u64>, Bytes);

fn seen(engine: &DiskEngine, record: &Bytes) -> Seen {
    let sibling = Record::decode(record).unwrap().object.siblings.remove(0);
    let value = match sibling.value.unwrap() {
        Held::Here(value) => value,
        Held::BlobRef(apart) => engine.value(&apart).unwrap().expect("the blob must be readable"),
    };
    (sibling.dot.hlc.0, sibling.expiry.1, value)
}

fn listing(engine: &DiskEngine) -> BTreeMap<u8, Seen> {
    let found = entries(engine, Keyspace::Objects);
    assert!(found.iter().all(|(_, record)| record.len() < BLOB_BYTES_MIN), "a scan returned a large value inline");
    found.into_iter().map(|(key, record)| (key[0], seen(engine, &record))).collect()
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> =
        std::fs::read_dir(folder.join("blobs")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// Commits a change as the store does, first announcing the record that it replaces.
fn replace(engine: &DiskEngine, change: Write, sync: bool) {
    if let Some(old) = engine.get(Keyspace::Objects, change.key()).unwrap() {
        engine.replaced(change.key(), &old, change.keyed.shared_value().as_ref());
    }
    engine.commit(&[change], sync).unwrap();
}

fn allocated(folder: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    files(folder).iter().map(|path| std::fs::metadata(path).unwrap().blocks() * 512).sum()
}

#[derive(Clone, Debug)]
enum Step {
    /// Writes a value of the given size, optionally ahead of its commit.
    Put(u8, usize, bool),
    /// Overwrites a range that has this offset and length, optionally preparing the write ahead of its commit.
    Edit(u8, usize, usize, bool),
    /// Changes the expiry without touching the value.
    Expire(u8),
    Remove(u8),
    Tidy,
    GiveBack,
    /// The process crashes, and a new one opens its files.
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    let bytes = prop_oneof![1 => 1usize..500, 3 => BLOB_BYTES_MIN..BLOB_BYTES_MIN + 9_000];
    prop_oneof![
        9 => (0..KEYS, bytes, any::<bool>()).prop_map(|(key, bytes, prepared)| Step::Put(key, bytes, prepared)),
        12 => (0..KEYS, 0..BLOB_BYTES_MIN + 9_000, 0usize..3_000, any::<bool>())
            .prop_map(|(key, at, bytes, prepared)| Step::Edit(key, at, bytes, prepared)),
        4 => (0..KEYS).prop_map(Step::Expire),
        3 => (0..KEYS).prop_map(Step::Remove),
        3 => Just(Step::Tidy),
        1 => Just(Step::GiveBack),
        2 => Just(Step::Reopen),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn live_values_stay_readable_and_dead_ones_are_reclaimed(steps in proptest::collection::vec(step(), 1..70)) {
        let (folder, mut engine) = fresh(&small());
        let mut model: BTreeMap<u8, Seen> = BTreeMap::new();
        for (hlc, step) in (10..).zip(steps) {
            match step {
                Step::Put(key, bytes, prepared) => {
                    let keyed = keyed(key, hlc, bytes);
                    if prepared {
                        engine.write_blobs_ahead(&keyed, bytes % 2 == 0);
                    }
                    replace(&engine, write(keyed), bytes % 3 == 0);
                    model.insert(key, (hlc, None, Bytes::from(vec![hlc as u8; bytes])));
                }
                Step::Edit(key, at, bytes, prepared) => {
                    let Some((_, _, old)) = model.get(&key).filter(|old| old.2.len() >= BLOB_BYTES_MIN) else { continue };
                    let mut value = old.to_vec();
                    value.resize(value.len().max(at + bytes), 0);
                    value[at..at + bytes].fill(hlc as u8);
                    let keyed = with_value(key, hlc, value.clone());
                    engine.expect_edit(keyed.key());
                    if prepared {
                        engine.write_blobs_ahead(&keyed, false);
                    }
                    replace(&engine, write(keyed), false);
                    model.insert(key, (hlc, None, value.into()));
                }
                Step::Expire(key) => {
                    let Some(old) = engine.get(Keyspace::Objects, &[key, key]).unwrap() else { continue };
                    let mut record = Record::decode(&old).unwrap();
                    record.object.expire(0, Hlc(hlc), Some(hlc));
                    let files_before = files(folder.path()).len();
                    replace(&engine, write(behind(key, &record)), false);
                    prop_assert!(files(folder.path()).len() <= files_before, "the value was rewritten");
                    model.get_mut(&key).unwrap().1 = Some(hlc);
                }
                Step::Remove(key) => {
                    replace(&engine, Write::remove(Keyspace::Objects, [key, key]), false);
                    model.remove(&key);
                }
                Step::Tidy => engine.tidy_after(Duration::ZERO).unwrap(),
                Step::GiveBack => engine.give_back().unwrap(),
                Step::Reopen => {
                    drop(engine);
                    engine = open(folder.path());
                }
            }
            prop_assert_eq!(&listing(&engine), &model);
        }
        engine.give_back().unwrap();
        let large = |(_, _, value): &&Seen| value.len() >= BLOB_BYTES_MIN;
        let wanted: u64 = model.values().filter(large).map(|(_, _, value)| value.len() as u64).sum();
        let held = allocated(folder.path());
        // Allow for a partial page at each end of every blob, and for a diff inside each record.
        prop_assert!(held + u64::from(KEYS) * 2048 >= wanted && held <= wanted + 70 * 2 * 4096, "{held} bytes for {wanted}");
        prop_assert!(wanted > 0 || files(folder.path()).is_empty());
    }
}

#[test]
fn blobs_that_never_reached_the_disk_are_not_damage() {
    for (fill, bytes) in [(0, usize::MAX), (0, 4096), (0xff, 1)] {
        let (folder, engine) = fresh(&DiskSettings::default());
        engine.commit(&[write(keyed(1, 1, BLOB_BYTES_MIN))], true).unwrap();
        let file = files(folder.path()).remove(0);
        let synced = std::fs::read(&file).unwrap().len();
        engine.commit(&[write(with_value(2, 2, vec![0; BLOB_BYTES_MIN]))], false).unwrap();
        engine.commit(&[write(keyed(3, 3, BLOB_BYTES_MIN))], false).unwrap();
        drop(engine);
        let mut contents = std::fs::read(&file).unwrap();
        contents.iter_mut().skip(synced).take(bytes).for_each(|byte| *byte = fill);
        std::fs::write(&file, &contents).unwrap();

        let mut scan = Found { at: synced as u64, ..Found::open(&folder.path().join("blobs"), 1).unwrap() };
        assert_eq!(matches!(scan.next().unwrap(), Next::Damage), fill != 0);
        let engine = DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap();
        engine.give_back().unwrap();
        let expected = if bytes == usize::MAX { (1, synced) } else { (3, contents.len()) };
        assert_eq!((listing(&engine).len(), std::fs::read(&file).unwrap().len()), expected);
    }
}

#[test]
fn replay_stops_at_a_missing_or_corrupted_blob() {
    for is_gone in [true, false] {
        let (folder, engine) = fresh(&DiskSettings::default());
        for key in 1..4 {
            let keyed = keyed(key, key.into(), BLOB_BYTES_MIN);
            engine.write_blobs_ahead(&keyed, false);
            engine.commit(&[write(keyed)], false).unwrap();
        }
        drop(engine);
        match (&files(folder.path())[1], is_gone) {
            (file, true) => std::fs::remove_file(file).unwrap(),
            (file, false) => std::fs::write(file, [1; 100]).unwrap(),
        }
        let engine = DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap();
        assert_eq!(listing(&engine).into_keys().collect::<Vec<_>>(), [1]);
        engine.commit(&[write(keyed(4, 4, BLOB_BYTES_MIN))], false).unwrap();
        drop(engine);
        let engine = DiskEngine::open(folder.path(), &DiskSettings::default()).unwrap();
        assert_eq!(listing(&engine).into_keys().collect::<Vec<_>>(), [1, 4]);
    }
}

#[test]
fn large_values_of_an_older_release_move_to_blobs_after_a_scan() {
    let folder = tempfile::tempdir().unwrap();
    let records: Vec<KeyValue> = (0..4).map(|key| keyed(key, 9, BLOB_BYTES_MIN + usize::from(key))).collect();
    let tables = DiskTables::open(folder.path(), small().tables()).unwrap();
    tables.ingest(Keyspace::Objects, records.iter(), |keyed| (keyed.key(), keyed.value())).unwrap();
    drop(tables);
    let engine = open(folder.path());
    let look = || -> BTreeSet<usize> {
        entries(&engine, Keyspace::Objects).iter().map(|(_, record)| record.len() / BLOB_BYTES_MIN).collect()
    };
    assert_eq!(look().into_iter().collect::<Vec<_>>(), [1]);
    engine.tidy().unwrap();
    assert_eq!(look().into_iter().collect::<Vec<_>>(), [0]);
    for keyed in records {
        let record = engine.get(Keyspace::Objects, keyed.key()).unwrap().unwrap();
        assert!(!is_whole(&record));
        assert_eq!(seen(&engine, &record), seen(&engine, &keyed.shared_value().unwrap()));
    }
}

#[test]
fn a_snapshot_keeps_only_earlier_blobs_and_only_until_it_is_dropped() {
    let (folder, engine) = fresh(&small());
    let overwrite = |version, bytes| {
        engine.commit(&[write(keyed(1, version, bytes))], false).unwrap();
        engine.give_back().unwrap();
    };
    overwrite(1, BLOB_BYTES_MIN);
    let (snapshot, pinned) = (engine.snapshot().unwrap(), files(folder.path()));
    overwrite(2, BLOB_BYTES_MIN);
    overwrite(3, 1);
    assert_eq!((files(folder.path()), pinned.len()), (pinned.clone(), 1));
    drop(snapshot);
    engine.give_back().unwrap();
    assert!(files(folder.path()).is_empty());
}

fn edit(engine: &DiskEngine, hlc: u64, value: &[u8]) {
    let keyed = with_value(1, hlc, value.to_vec());
    engine.expect_edit(keyed.key());
    replace(engine, write(keyed), false);
}

#[test]
fn an_edit_that_is_written_whole_frees_the_blob_of_an_uncached_record() {
    let (folder, engine) = fresh(&DiskSettings { record_bytes: 0, ..small() });
    for version in 1..=2u8 {
        edit(&engine, version.into(), &vec![version; BLOB_BYTES_MIN]);
        engine.give_back().unwrap();
        engine.state.forget_cached();
        assert_eq!(files(folder.path()).len(), 1);
    }
    assert!(listing(&engine)[&1].2 == vec![2u8; BLOB_BYTES_MIN]);
    replace(&engine, Write::remove(Keyspace::Objects, [1u8, 1]), false);
    engine.give_back().unwrap();
    assert!(files(folder.path()).is_empty());
}

#[test]
fn a_growing_value_is_rewritten_rarely_and_keeps_few_blobs() {
    let (folder, engine) = fresh(&DiskSettings::default());
    let (mut value, mut blob_counts) = (vec![0; BLOB_BYTES_MIN], Vec::new());
    for hlc in 1..=70 {
        value.extend([hlc as u8; 8_000]);
        edit(&engine, hlc, &value);
        let record = Record::decode(&engine.get(Keyspace::Objects, &[1, 1]).unwrap().unwrap()).unwrap();
        blob_counts.push(record.object.apart().count());
    }
    for hlc in 71..=80 {
        value[..20_000].fill(hlc as u8);
        edit(&engine, hlc, &value);
    }
    let record = Record::decode(&engine.get(Keyspace::Objects, &[1, 1]).unwrap().unwrap()).unwrap();
    assert!(blob_counts.contains(&50) && record.object.apart().count() < 20, "{blob_counts:?}");
    let written: u64 = files(folder.path()).iter().map(|file| file.metadata().unwrap().len()).sum();
    assert!(written < 3 * value.len() as u64, "{written} bytes were written");
    drop(engine);
    assert!(listing(&open(folder.path()))[&1].2 == value);
}

#[test]
fn a_logged_diff_without_its_base_loses_the_key_and_reports_it() {
    let (folder, engine) = fresh(&DiskSettings::default());
    edit(&engine, 1, &[7; 3_000]);
    // The memtable gets a value that the log lacks, as if its record had been damaged.
    engine.state.apply(&[write(with_value(1, 2, vec![8; 3_000]))]);
    edit(&engine, 3, &[8; 3_001]);
    replace(&engine, write(keyed(2, 4, 10)), false);
    drop(engine);
    let engine = open(folder.path());
    assert_eq!((listing(&engine).into_keys().collect::<Vec<_>>(), engine.log_damage().lost.len()), (vec![2], 1));
}

#[test]
fn a_very_large_block_is_read_through_its_stub_and_reclaimed_after_a_restart() {
    let (folder, block) = (tempfile::tempdir().unwrap(), Bytes::from(vec![7; 2 << 20]));
    let engine = open(folder.path());
    engine.commit(&[Write::put(Keyspace::Objects, b"block", &block)], true).unwrap();
    engine.give_back().unwrap();
    drop(engine);

    let (engine, mut scanned) = (open(folder.path()), Vec::new());
    engine.give_back().unwrap();
    let mut note = |_: &[u8], value: &[u8]| {
        scanned.push(value == block);
        ControlFlow::Continue(())
    };
    engine.scan(Keyspace::Objects, &[], None, &mut note).unwrap();
    engine.snapshot().unwrap().scan(&[], None, &mut note).unwrap();
    assert_eq!(scanned, [true, true]);

    let file = std::fs::File::options().write(true).open(&files(folder.path())[0]).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"damage", 1 << 20).unwrap();
    assert_eq!(engine.get(Keyspace::Objects, b"block").unwrap(), Some(block.slice(..16)));

    engine.state.forget_cached();
    engine.commit(&[write(KeyValue::removed(b"block"))], true).unwrap();
    engine.give_back().unwrap();
    assert_eq!(allocated(folder.path()), 0);
}
