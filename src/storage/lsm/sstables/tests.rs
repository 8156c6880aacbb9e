//! Tests of the whole tree of SSTables against a sorted map.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proptest::prelude::*;
use tempfile::TempDir;

use super::version::Partition;
use super::{Settings, SsTables};
use crate::domain::key::Slots;
use crate::storage::damage::{Discard, slot_of};
use crate::storage::engine::Background;
use crate::storage::error::StorageError;
use crate::storage::test_support::wait_until;

pub(in crate::storage::lsm) const TINY: Settings = Settings {
    cache_bytes: 1 << 20,
    filter_bytes: 1 << 20,
    open_files: 100,
    table_bytes: 4_000,
    partition_bytes: 16_000,
    partitions_max: 6,
};

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// Creates an empty tree in a new directory, and its model.
fn fresh(settings: Settings) -> (TempDir, Arc<SsTables>, Model) {
    let folder = tempfile::tempdir().unwrap();
    let tree = Arc::new(SsTables::create(folder.path(), settings, &[]).unwrap());
    (folder, tree, Model::new())
}

fn reopen(folder: &Path) -> Arc<SsTables> {
    Arc::new(SsTables::open(folder, TINY).unwrap().expect("the tree exists"))
}

fn ingest(tree: &SsTables, model: &mut Model, batch: &BTreeMap<Vec<u8>, Option<Vec<u8>>>) {
    tree.ingest(batch.iter(), |(key, value)| (key, value.as_deref())).unwrap();
    apply(model, batch);
}

fn apply(model: &mut Model, batch: &BTreeMap<Vec<u8>, Option<Vec<u8>>>) {
    for (key, value) in batch {
        match value {
            Some(value) => drop(model.insert(key.clone(), value.clone())),
            None => drop(model.remove(key)),
        }
    }
}

fn listing(tree: &SsTables, from: &[u8], to: Option<&[u8]>) -> Vec<(Vec<u8>, Vec<u8>)> {
    tree.snapshot()
        .range(from, to)
        .map(|entry| entry.map(|(key, value)| (key.to_vec(), value.to_vec())).unwrap())
        .collect()
}

fn files(folder: &Path) -> usize {
    let is_table = |name: std::ffi::OsString| name.to_str().is_some_and(|name| name.ends_with(".sst"));
    std::fs::read_dir(folder).unwrap().filter(|entry| is_table(entry.as_ref().unwrap().file_name())).count()
}

fn batch() -> impl Strategy<Value = BTreeMap<Vec<u8>, Option<Vec<u8>>>> {
    let key = (0u16..400).prop_map(|key| key.to_be_bytes().to_vec());
    let value =
        proptest::option::weighted(0.8, (any::<u8>(), 1usize..300).prop_map(|(byte, length)| vec![byte; length]));
    proptest::collection::btree_map(key, value, 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    /// Covers parallel flushes, concurrent merges and splits, and reopening.
    #[test]
    fn the_tree_behaves_like_a_sorted_map(
        batches in proptest::collection::vec(batch(), 1..60),
        again_after in 0usize..60,
        (from, to) in (0u16..400, 0u16..400)
    ) {
        let (folder, mut tree, mut model) = fresh(TINY);
        let mut compactor = tree.start_compactor(|| None).unwrap();
        for (number, batch) in batches.iter().enumerate() {
            let entries = Vec::from_iter(batch);
            let parts = entries.chunks(15 + number).map(|part| part.iter().copied());
            tree.ingest_in_parallel(parts, |(key, value)| (key, value.as_deref()), number % 2 == 0).unwrap();
            apply(&mut model, batch);
            let key = batch.keys().next().unwrap();
            prop_assert_eq!(tree.get(key).unwrap().map(|value| value.to_vec()), model.get(key).cloned());
            if number == again_after {
                drop(compactor);
                drop(tree);
                tree = reopen(folder.path());
                compactor = tree.start_compactor(|| None).unwrap();
            }
        }
        let whole: Vec<_> = model.clone().into_iter().collect();
        prop_assert_eq!(listing(&tree, &[], None), whole);
        let (from, to) = (from.min(to).to_be_bytes().to_vec(), from.max(to).to_be_bytes().to_vec());
        let part: Vec<_> = model.range(from.clone()..to.clone()).map(|(key, value)| (key.clone(), value.clone())).collect();
        prop_assert_eq!(listing(&tree, &from, Some(&to)), part);
        for key in (0u16..400).map(|key| key.to_be_bytes().to_vec()) {
            prop_assert_eq!(tree.get(&key).unwrap().map(|value| value.to_vec()), model.get(&key).cloned());
        }
        drop(compactor);
    }
}

fn numbered(from: u32, count: u32, value: Option<usize>) -> BTreeMap<Vec<u8>, Option<Vec<u8>>> {
    (from..from + count).map(|key| (key.to_be_bytes().to_vec(), value.map(|bytes| vec![7; bytes]))).collect()
}

#[test]
fn bloom_filters_are_pinned_in_memory_up_to_their_budget() {
    let settings = Settings { cache_bytes: 400, filter_bytes: 1_000, ..TINY };
    let (folder, tree, mut model) = fresh(settings);
    (0..10).for_each(|batch| ingest(&tree, &mut model, &numbered(batch * 1_000, 1_000, Some(10))));
    let held = tree.folder.filter_bytes();
    assert!((1_000..2_000).contains(&held), "{held} bytes; expected at most one filter too many");
    assert_eq!(tree.borrowed_bytes(), held - 400);
    let is_there = |key: u32| tree.get(&key.to_be_bytes()).unwrap().is_some();
    assert!((0..10_000).all(is_there) && !(10_000..11_000).any(is_there));
    drop(tree);
    let tree = SsTables::open(folder.path(), settings).unwrap().expect("the tree exists");
    assert_eq!(tree.folder.filter_bytes(), held, "a restart pins the same filters");
}

#[test]
fn large_runs_leave_memory_for_the_filters_of_small_ones() {
    use super::table::{TableFolder, Tier};
    let directory = tempfile::tempdir().unwrap();
    let folder = TableFolder::new(directory.path().to_owned(), 2_000, 2_000, 100);
    let write = |tier| {
        let mut writer = folder.begin(0, tier).unwrap();
        (0..100u32).for_each(|key| writer.add(key.to_be_bytes().into(), None).unwrap());
        writer.finish().unwrap()
    };
    let _large = [Tier::Large; 20].map(write);
    let (before, _small) = (folder.filter_bytes(), write(Tier::Small));
    assert!(folder.filter_bytes() > before);
}

#[test]
fn obsolete_tables_are_deleted_after_their_last_reader() {
    let (folder, tree, mut model) = fresh(TINY);
    let _compactor = tree.start_compactor(|| None).unwrap();
    ingest(&tree, &mut model, &numbered(0, 1000, Some(100)));
    let before = tree.snapshot();
    ingest(&tree, &mut model, &numbered(0, 1000, None));
    wait_until("all runs are gone", || tree.background().runs_most == 0);
    assert_eq!(before.range(&[], None).count(), 1000);
    assert!(files(folder.path()) > 0);
    drop(before);
    wait_until("all files are gone", || files(folder.path()) == 0);
    assert_eq!(tree.disk_bytes(), 0);
}

#[test]
fn compaction_splits_partitions_when_disk_space_is_low() {
    let (_folder, tree, mut model) = fresh(TINY);
    let free = Arc::new(AtomicU64::new((32 << 20) + 12_000));
    let seen = free.clone();
    let _compactor = tree.start_compactor(move || Some(seen.load(Ordering::Relaxed))).unwrap();
    for round in 0..40 {
        ingest(&tree, &mut model, &numbered(round % 3, 300, Some(50)));
    }
    wait_until("few runs are left", || tree.background().runs_most <= super::policy::RUNS_MAX as u64);
    assert!(tree.current().partitions.len() > 1);
    assert_eq!(listing(&tree, &[], None), model.into_iter().collect::<Vec<_>>());
}

#[test]
fn a_full_compaction_frees_a_disk_that_has_no_room_for_its_input() {
    let (_folder, tree, mut model) = fresh(TINY);
    ingest(&tree, &mut model, &numbered(0, 3000, Some(200)));
    ingest(&tree, &mut model, &numbered(0, 3000, Some(1)));
    let _compactor = tree.start_compactor(|| Some(20_000)).unwrap();
    tree.compact_all();
    wait_until("the compaction ends", || !tree.background().is_compacting_all);
    assert_eq!(tree.background().runs_most, 1);
    assert_eq!(listing(&tree, &[], None), model.into_iter().collect::<Vec<_>>());
}

#[test]
fn a_few_small_entries_that_hide_many_bytes_cause_a_merge() {
    use rand::{RngExt, SeedableRng};
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    let noise: Vec<u8> = (0..10_000).map(|_| random.random()).collect();
    // Only the larger tables have a partitioned index.
    for (table_bytes, replacement) in [(1 << 20, None), (2 << 20, Some(vec![1]))] {
        let (_folder, tree, mut model) = fresh(Settings { table_bytes, partitions_max: 1, ..TINY });
        let mut batch = numbered(0, 24_000, Some(1));
        batch.values_mut().step_by(10).for_each(|value| *value = Some(noise.clone()));
        ingest(&tree, &mut model, &batch);
        ingest(&tree, &mut model, &batch.into_keys().step_by(20).map(|key| (key, replacement.clone())).collect());
        let full = tree.disk_bytes();
        tree.steer(true, 0);
        let _compactor = tree.start_compactor(|| None).unwrap();
        wait_until("the garbage is estimated", || tree.background().reclaimable_bytes > 0);
        let percent = 100 * tree.background().reclaimable_bytes / full;
        assert!((35..65).contains(&percent), "{percent}%");
        tree.steer(false, 0);
        wait_until("it is freed", || tree.disk_bytes() < full * 6 / 10 && tree.background().reclaimable_bytes == 0);
        assert!(listing(&tree, &[], None).into_iter().eq(model));
    }
}

#[test]
fn the_part_of_a_table_that_only_another_partition_keeps_is_reclaimable() {
    let (_folder, tree, mut model) = fresh(Settings { table_bytes: 1 << 20, ..TINY });
    ingest(&tree, &mut model, &BTreeMap::from([(b"a".to_vec(), Some(vec![1])), (b"z".to_vec(), Some(vec![2]))]));
    let partition = |from: &'static [u8], runs| Partition { from: from.into(), runs };
    let runs = tree.current().partitions[0].runs.clone();
    tree.exchange(|now| now.with_partitions(0, [partition(b"", runs.clone()), partition(b"m", runs.clone())])).unwrap();
    assert_eq!(tree.background().reclaimable_bytes, 0);
    tree.exchange(|now| now.with_merged(b"m", &runs, None)).unwrap();
    assert_eq!(tree.background().reclaimable_bytes, tree.disk_bytes() / 2);
}

#[test]
fn a_failed_merge_loses_nothing_and_is_retried() {
    let (folder, tree, mut model) = fresh(TINY);
    for round in 0..25 {
        ingest(&tree, &mut model, &numbered(round, 50, Some(50)));
    }
    let stored = files(folder.path());
    // Block the next table's path with a file. Unlike permissions, this also stops root.
    let next = folder.path().join(format!("{}.sst", tree.folder.next_id()));
    std::fs::write(&next, "in the way").unwrap();
    let _compactor = tree.start_compactor(|| None).unwrap();
    wait_until("a merge fails", || tree.background().compaction_failures > 0);
    assert_eq!(listing(&tree, &[], None), model.clone().into_iter().collect::<Vec<_>>());
    wait_until("the retry succeeds", || tree.background().compactions > 0 && tree.background().runs_most <= 20);
    wait_until("old files are gone", || files(folder.path()) < stored);
    assert_eq!(listing(&tree, &[], None), model.into_iter().collect::<Vec<_>>());
}

#[test]
fn a_failed_split_is_retried_with_backoff() {
    let (folder, tree, mut model) = fresh(TINY);
    ingest(&tree, &mut model, &numbered(0, 5000, Some(50)));
    // A directory in its place keeps the manifest from being replaced.
    let manifest = folder.path().join("manifest");
    std::fs::remove_file(&manifest).unwrap();
    std::fs::create_dir(&manifest).unwrap();
    let started = Instant::now();
    let _compactor = tree.start_compactor(|| None).unwrap();
    wait_until("three splits fail", || tree.background().compaction_failures >= 3);
    assert!(started.elapsed() >= Duration::from_millis(250 + 500));
    std::fs::remove_dir(&manifest).unwrap();
    wait_until("the partition is split", || tree.current().partitions.len() > 1);
}

#[test]
fn paused_compaction_runs_only_urgent_merges() {
    let (_folder, tree, mut model) = fresh(TINY);
    tree.steer(true, 1 << 40);
    let _compactor = tree.start_compactor(|| None).unwrap();
    let urgent = super::policy::RUNS_URGENT as u32;
    (0..urgent).for_each(|round| ingest(&tree, &mut model, &numbered(round, 50, Some(50))));
    let Background { compactions, runs_most, compaction_backlog_bytes, .. } = tree.background();
    assert_eq!((compactions, runs_most, compaction_backlog_bytes > 0), (0, u64::from(urgent), true));
    ingest(&tree, &mut model, &numbered(urgent, 50, Some(50)));
    wait_until("the urgent compaction runs", || tree.background().compactions > 0);
    (0..20).for_each(|round| ingest(&tree, &mut model, &numbered(round, 50, Some(50))));
    tree.steer(false, 0);
    wait_until("the rest is merged", || tree.background().compaction_backlog_bytes == 0);
    assert_eq!(listing(&tree, &[], None), model.into_iter().collect::<Vec<_>>());
}

/// The merge is as large as 2,100 flushes, like the largest of a node that stores a hundred times its memory.
#[test]
fn flushes_continue_at_a_steady_pace_during_a_long_merge() {
    const FLUSHES: usize = 400;
    let (folder, tree, mut model) = fresh(Settings { table_bytes: 1 << 20, ..TINY });
    (0..21).for_each(|run| ingest(&tree, &mut model, &numbered(run * 1000, 1000, Some(16))));
    drop(tree);
    // A step of a merge now reads as much as one flush writes.
    let settings = Settings { table_bytes: 200, partitions_max: 1, ..TINY };
    let tree = Arc::new(SsTables::open(folder.path(), settings).unwrap().unwrap());
    // The model, the number of steps, and the step and the number of runs at each flush.
    let state = Arc::new(Mutex::new((model, 0, Vec::<(u32, u64)>::new())));
    // Each step asks for the free space. Flushing from that call makes the order of events the same in every run.
    let flush_if_allowed = {
        let (tree, state) = (tree.clone(), state.clone());
        move || {
            let (model, steps, flushes) = &mut *state.lock();
            *steps += 1;
            if flushes.len() < FLUSHES && !tree.is_behind() {
                let first = flushes.len() as u32 * 50;
                let mut batch = numbered(first, 10, Some(15));
                batch.extend(numbered(first + 10, 1, None));
                ingest(&tree, model, &batch);
                flushes.push((*steps, tree.background().runs_most));
            }
            None
        }
    };
    let compactor = tree.start_compactor(flush_if_allowed).unwrap();
    wait_until("compaction catches up", || tree.background().compaction_backlog_bytes == 0);
    drop(compactor);
    let (model, _, flushes) = std::mem::take(&mut *state.lock());
    let longest_wait = flushes.windows(2).map(|pair| pair[1].0 - pair[0].0).max().unwrap();
    let most_runs = flushes.iter().map(|(_, runs)| *runs).max().unwrap();
    assert_eq!(flushes.len(), FLUSHES);
    assert!((2..=10).contains(&longest_wait) && most_runs <= 60, "{longest_wait} steps, {most_runs} runs");
    assert!(listing(&tree, &[], None).into_iter().eq(model));
}

/// Creates a tree whose only table, `1.sst`, has a flipped bit in its data block.
fn with_damaged_table() -> (TempDir, Arc<SsTables>, Model) {
    let (folder, tree, mut model) = fresh(TINY);
    ingest(&tree, &mut model, &numbered(0, 3, Some(20)));
    let damaged = folder.path().join("1.sst");
    let mut bytes = std::fs::read(&damaged).unwrap();
    bytes[60] ^= 1;
    std::fs::write(&damaged, bytes).unwrap();
    (folder, tree, model)
}

#[test]
fn a_damaged_block_does_not_stall_flushes() {
    let (_folder, tree, mut model) = with_damaged_table();
    let _compactor = tree.start_compactor(|| None).unwrap();
    for round in 0..100 {
        ingest(&tree, &mut model, &numbered(100 + round, 3, Some(20)));
        wait_until("flushes do not wait for the failing merge", || !tree.is_behind());
    }
    assert!(tree.background().compaction_failures > 0 && tree.get(&1u32.to_be_bytes()).is_err());
    assert_eq!(tree.get(&150u32.to_be_bytes()).unwrap().as_deref(), Some(&[7; 20][..]));
}

/// The newer table overwrites a third of the keys and removes another third.
#[test]
fn a_flipped_bit_in_a_table_loses_only_reported_slots_and_exposes_no_old_values() {
    let settings = Settings { table_bytes: 1 << 20, ..TINY };
    let key = |number: u64| (number << 55).to_be_bytes().to_vec();
    let older = (0..300).map(|number| (key(number), Some(vec![1; 150]))).collect();
    let newer = (0..300).filter(|number| number % 3 > 0);
    let newer = newer.map(|number| (key(number), (number % 3 == 1).then(|| vec![2; 150]))).collect();
    let (original, tree, mut model) = fresh(settings);
    ingest(&tree, &mut model, &older);
    ingest(&tree, &mut model, &newer);
    assert!(tree.check(2).unwrap().unwrap().verify().unwrap());
    let intact = std::fs::read(original.path().join("2.sst")).unwrap();
    let (tail, mut losses) = (intact.len() - 2000, 0);
    for at in (0..33).step_by(4).chain((40..tail).step_by(1500)).chain((tail..intact.len()).step_by(23)) {
        let (folder, mut damaged) = (tempfile::tempdir().unwrap(), intact.clone());
        for name in ["manifest", "1.sst"] {
            std::fs::copy(original.path().join(name), folder.path().join(name)).unwrap();
        }
        damaged[at] ^= 1 << (at % 8);
        std::fs::write(folder.path().join("2.sst"), damaged).unwrap();
        let tree = SsTables::open(folder.path(), settings).unwrap().unwrap();
        if let Some(check) = tree.check(2).unwrap() {
            assert!(!check.verify().unwrap());
            tree.mark_damaged(2);
        }
        let mut lost = Vec::new();
        let mut report = |slots: &[Slots], discard: &mut Discard<'_>| {
            lost.extend_from_slice(slots);
            discard()
        };
        tree.repair(&mut report).unwrap();
        assert!(!tree.has_damage() && !tree.ids().contains(&2), "byte {at}");
        drop(tree);
        let found: Model =
            listing(&SsTables::open(folder.path(), settings).unwrap().unwrap(), &[], None).into_iter().collect();
        assert!(found.iter().all(|(key, value)| model.get(key) == Some(value)), "byte {at} uncovered an older version");
        let is_reported = |key: &[u8]| lost.iter().any(|slots| (slots.first..=slots.last).contains(&slot_of(key)));
        assert!(model.keys().all(|key| found.contains_key(key) || is_reported(key)), "byte {at}");
        assert!(model.len() - found.len() < 35, "byte {at} lost more than one block");
        losses += usize::from(!lost.is_empty());
    }
    assert!(losses >= 15, "{losses}");
}

#[test]
fn a_damaged_table_stays_until_its_loss_is_recorded_and_then_compaction_continues() {
    let (folder, tree, mut model) = with_damaged_table();
    let _compactor = tree.start_compactor(|| None).unwrap();
    (0..25).for_each(|round| ingest(&tree, &mut model, &numbered(100 + round, 3, Some(20))));
    wait_until("compaction finds the damage", || tree.has_damage());
    assert_eq!(tree.repair(&mut |_, _| Err(StorageError::Poisoned)), Err(StorageError::Poisoned));
    assert!(tree.has_damage() && tree.get(&1u32.to_be_bytes()).is_err());
    tree.repair(&mut |_, discard| discard()).unwrap();
    wait_until("compaction continues", || tree.background().compactions > 0 && !folder.path().join("1.sst").exists());
}

#[test]
fn unlisted_tables_are_removed_and_a_damaged_manifest_is_reported() {
    let (folder, tree, mut model) = fresh(TINY);
    ingest(&tree, &mut model, &numbered(0, 10, Some(10)));
    drop(tree);
    std::fs::write(folder.path().join("99.sst"), "left over").unwrap();
    let tree = reopen(folder.path());
    assert_eq!((files(folder.path()), listing(&tree, &[], None).len()), (1, 10));
    let manifest = folder.path().join("manifest");
    let mut bytes = std::fs::read(&manifest).unwrap();
    let second_copy = bytes.len() / 2;
    bytes[20] ^= 1;
    bytes[second_copy + 20] ^= 1;
    std::fs::write(&manifest, bytes).unwrap();
    assert!(SsTables::open(folder.path(), TINY).is_err());
    assert!(SsTables::open(tempfile::tempdir().unwrap().path(), TINY).unwrap().is_none());
}

#[test]
fn compressed_values_survive_a_restart_a_repair_and_a_merge() {
    let settings = Settings { table_bytes: 64 << 20, ..TINY };
    let (folder, tree, mut model) = fresh(settings);
    let document = |key: u32| format!(r#"{{"id":{key},"status":"active","note":"{}"}}"#, "some text ".repeat(50));
    let documents =
        |keys: std::ops::Range<u32>| keys.map(|key| (key.to_be_bytes().to_vec(), Some(document(key).into())));
    // The first run is long enough to be sampled, and the second is compressed from its start.
    ingest(&tree, &mut model, &documents(0..5_000).collect());
    let before = tree.disk_bytes();
    ingest(&tree, &mut model, &documents(4_000..9_000).collect());
    assert!(tree.disk_bytes() - before < 5_000 * document(0).len() as u64 / 3);
    drop(tree);
    let tree = Arc::new(SsTables::open(folder.path(), settings).unwrap().unwrap());
    tree.mark_damaged(2);
    tree.repair(&mut |_, _| panic!("nothing was lost")).unwrap();
    let _compactor = tree.start_compactor(|| None).unwrap();
    ingest(&tree, &mut model, &numbered(0, 2_000, None));
    wait_until("all runs are merged", || tree.background().runs_most == 1);
    assert_eq!(tree.get(&8_000u32.to_be_bytes()).unwrap().unwrap(), document(8_000));
    assert!(listing(&tree, &[], None).into_iter().eq(model));
}
