//! Tests the backfill under concurrent writes: the final summaries match the records, and no count is too low in the
//! meantime.

use super::flush::minted;
use super::*;
use crate::domain::key::DATABASES;
use crate::dynamo::merkle::tree::Run;
use crate::dynamo::scan::slot_ranges::SlotRanges;
use crate::storage::checkpoint::Checkpoint;
use crate::storage::lsm::{DiskEngine, DiskSettings};
use parking_lot::Mutex;
use rand::RngExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

fn key(number: u32) -> StorageKey {
    StorageKey::new((number % 2) as u8, format!("key {number}").as_bytes()).unwrap()
}

fn change(replica: &Arc<Replica>, key: &StorageKey, kind: u32) {
    let put = match kind {
        0 => Put { value: None, ..value("", Basis::Local) },
        1 => Put { expiry: Some(wall_ms() + 1_000_000), ..value("soon gone", Basis::Local) },
        _ => value("here", Basis::Local),
    };
    put_at(replica, key, &put).unwrap();
}

/// Returns all summaries except the GC candidate marks, which may remain on leaves without garbage.
fn sums(replica: &Replica) -> impl PartialEq + std::fmt::Debug + use<> {
    let leaves: Vec<Run> = (0..1 << 14).filter_map(|index| Run::new(14, index)).collect();
    let databases = (0..DATABASES).map(|database| (replica.keyspace(database), replica.trees.sums(database, &leaves)));
    (databases.collect::<Vec<_>>(), replica.gc_candidates.tombstones())
}

#[test]
fn records_that_change_while_they_are_counted_are_counted_once() {
    const KEYS: u32 = 30_000;
    let engine = Arc::new(MemoryEngine::new());
    let replica = busy_replica(engine.clone(), 3);
    (0..KEYS).for_each(|number| change(&replica, &key(number), number % 5));
    let ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let mut random = rand::rng();
                while !ended.load(Ordering::Relaxed) {
                    change(&replica, &key(random.random_range(0..KEYS * 3 / 2)), random.random_range(0..5));
                }
            });
        }
        // Restart the backfill partway through, as after a disk error.
        replica.begin_backfill();
        (0..3).for_each(|_| assert!(replica.backfill_page().unwrap().is_some()));
        assert!(replica.is_backfilling());
        for _ in 0..5 {
            replica.count_all().unwrap();
            std::thread::sleep(Duration::from_millis(5));
        }
        ended.store(true, Ordering::Relaxed);
    });
    replica.store().commit_barrier().unwrap();
    let fresh = replica_over(engine, Hlc(0));
    fresh.count_all().unwrap();
    assert!(sums(&replica) == sums(&fresh), "the summaries do not match the records");
}

#[test]
fn expiries_of_overwritten_keys_wait_in_the_due_index_through_checkpoints_and_recounts() {
    let replica = replica();
    replica.expired.watch(Some(0));
    let overwrite_expired = |numbers: std::ops::Range<u32>| {
        for number in numbers {
            let put = Put { expiry: Some(1 + u64::from(number)), ..value("gone", Basis::Local) };
            replica.put(&mut Batch::new(), &key(number), &put, Conflict::Siblings, None, wall_ms()).unwrap();
            change(&replica, &key(number), 2);
        }
    };
    let take = || {
        let mut found = Vec::new();
        while replica.take_expiries(wall_ms(), &mut found).unwrap() {}
        Vec::from_iter(found.into_iter().map(|expiry| expiry.key))
    };
    let recount = || {
        replica.begin_backfill();
        while replica.backfill_page().unwrap().is_some() {}
        replica.expired.has_lost.load(Ordering::Relaxed)
    };
    overwrite_expired(0..700);
    replica.checkpoint(1).unwrap();
    assert_eq!(replica.unsaved_bytes().1, 0, "the expiries have left the memory");
    overwrite_expired(700..1000);
    assert_eq!(take(), Vec::from_iter((0..1000).map(key)));
    overwrite_expired(1000..1001);
    assert_eq!((recount(), take()), (false, vec![key(1000)]));
    overwrite_expired(1001..1002);
    replica.checkpoint(1).unwrap();
    assert!(recount(), "a recount discards the tables, so the caches have to be flushed");
}

#[test]
fn counting_scans_the_slots_that_the_backfill_has_not_reached() {
    let (engine, first) = engine_and_replica();
    (0..10_000).for_each(|number| change(&first, &key(2 * number), 2));
    let replica = replica_over(engine, Hlc(0));
    assert_eq!(replica.keyspace(0), (0, 0));
    replica.begin_backfill();
    let all = SlotRanges::of([Slots::ALL]);
    assert!(replica.holds_data() && replica.slot_of_key(0, &all, 5).is_none() && replica.slot_after(0, 7, 100) == 7);
    let mut pages = 0;
    loop {
        assert_eq!(replica.count(Slots::ALL, 0).unwrap(), 10_000 + pages);
        assert_eq!(replica.is_counted(Slots::ALL), !replica.is_backfilling());
        if replica.backfill_page().unwrap().is_none() {
            break;
        }
        change(&replica, &key(2 * (10_000 + pages as u32)), 2);
        pages += 1;
    }
    assert!(pages > 2 && replica.is_counted(Slots::ALL) && replica.slot_of_key(0, &all, 5).is_some());
    assert_eq!(replica.keyspace(0), (10_000 + pages, 0));
    assert_eq!(replica.backfilled().0, 100);
}

#[test]
fn the_backfill_counts_uncommitted_writes() {
    let replica = replica();
    let mut batch = Batch::new();
    let put = value("on its way", Basis::Local);
    assert!(replica.put(&mut batch, &key(0), &put, Conflict::Siblings, None, wall_ms()).is_ok());
    replica.begin_backfill();
    assert!(replica.holds_data());
    replica.count_all().unwrap();
    replica.submit(batch, false, |result| assert!(result.is_ok()));
    assert_eq!(replica.keyspace(0), (1, 0));
}

fn open(folder: &Path) -> (Arc<Replica>, Checkpoint) {
    let checkpoint = Checkpoint::default();
    let settings =
        DiskSettings { memtable_bytes: 40_000, checkpoint: Some(checkpoint.clone()), ..DiskSettings::default() };
    (busy_replica(Arc::new(DiskEngine::open(folder, &settings).unwrap()), 3), checkpoint)
}

/// A flush needs these timestamps to cover an unreachable node's writes. They must be available right after a restart,
/// even though the log has been deleted and no backfill has run.
#[test]
fn the_highest_timestamp_of_each_writer_survives_a_crash() {
    let folder = tempfile::tempdir().unwrap();
    let (replica, checkpoint) = open(folder.path());
    let saved = Arc::new(Mutex::new(Vec::new()));
    let (keeper, seen) = (saved.clone(), replica.seen_saver());
    checkpoint.begin(Box::new(move |upto| {
        keeper.lock().push(seen(upto));
        Ok(())
    }));
    let copies = |writer: u64, from: u32, to: u32| {
        (from..to)
            .for_each(|number| take_in(&replica, &key(2 * number), minted(writer, number.into()), Conflict::Siblings));
        replica.store().commit_barrier().unwrap();
    };
    copies(8, 1, 3_000);
    copies(9, 3_000, 3_010);
    while saved.lock().len() < 2 {
        (0..1_000).for_each(|number| change(&replica, &key(2 * number + 1), 2));
        std::thread::sleep(Duration::from_millis(5));
    }
    drop(replica);

    let wanted = [(0, NodeTag(8), Hlc(2_999)), (0, NodeTag(9), Hlc(3_009))];
    let saved = saved.lock().clone();
    let (newest, oldest) = (saved.last().cloned(), saved.first().cloned());
    for saved in [newest, oldest, None] {
        let (again, checkpoint) = open(folder.path());
        assert!(checkpoint.flushed() > 0);
        again.find_seen(saved.as_deref(), checkpoint.flushed()).unwrap();
        assert_eq!(again.reached(u16::MAX).seen, wanted);
    }
}
