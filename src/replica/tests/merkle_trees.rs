//! Tests that the Merkle trees match the records after any history, after a restart, and after damage.

use super::*;
use crate::dynamo::merkle::exchange::LISTED_KEYS_MAX;
use crate::dynamo::merkle::sum::Sum;
use crate::dynamo::merkle::tree::{LEAF_BITS, Run};

const WHOLE: Run = Run { bits: 0, index: 0 };

fn sum(replica: &Replica, database: u8) -> Sum {
    replica.trees.sums(database, &[WHOLE])[0]
}

#[test]
fn equal_data_gives_equal_sums_regardless_of_history() {
    let (engine, source) = engine_and_replica();
    let target = replica();
    for number in 0..100 {
        let key = StorageKey::new(number % 3, format!("key-{}", number / 3).as_bytes()).unwrap();
        let basis = if number % 5 == 0 { Basis::Nothing } else { Basis::Local };
        put_at(&source, &key, &value("first", basis)).unwrap();
        put_at(&source, &key, &Put { value: None, ..value("", Basis::Local) }).unwrap();
        put_at(&source, &key, &value("last", Basis::Nothing)).unwrap();
        take_in(&target, &key, source.read(&key).unwrap(), Conflict::Siblings);
    }
    assert_eq!((source.trees.held(), target.trees.held()), (0b111, 0b111));
    let again = replica_over(engine.clone(), Hlc(0));
    again.count_all().unwrap();
    again.count_all().unwrap();
    source.checkpoint(7).unwrap();
    let restored = replica_over(engine, Hlc(0));
    restored.restore_summaries(8);
    for database in 0..4 {
        assert_eq!(sum(&source, database).count, if database < 3 { 33 + u64::from(database == 0) } else { 0 });
        for other in [&target, &again, &restored] {
            assert_eq!(sum(other, database), sum(&source, database), "database {database}");
        }
    }
}

#[test]
fn a_damaged_record_is_absent_once_its_leaf_is_recomputed() {
    let (engine, replica) = engine_and_replica();
    put(&replica, &value("a", Basis::Local)).unwrap();
    let (whole, sound) = (replica.read(&key()).unwrap(), sum(&replica, 0));
    let damaged = Write::put(Keyspace::Objects, key().as_bytes(), b"not a record");
    engine.commit(&[damaged], false).unwrap();
    assert!(replica.read(&key()).is_err());
    replica.recount(replica.trees.take_dirty()).unwrap();
    assert_eq!(sum(&replica, 0), Sum::default());
    assert_eq!(replica.trees.take_dirty(), [], "no leaf is dirty");
    take_in(&replica, &key(), whole, Conflict::Siblings);
    assert!(replica.is_incomplete(&key()), "one other node's copy may be older than the damaged one");
    while replica.backfill_page().unwrap().is_some() {}
    assert_eq!(sum(&replica, 0), sound);
    let dirty = replica.trees.take_dirty();
    put(&replica, &value("b", Basis::Local)).unwrap();
    let newer = sum(&replica, 0);
    replica.recount(dirty).unwrap();
    assert_eq!(sum(&replica, 0), newer, "a recount skips a leaf that was written meanwhile");
    assert_eq!(replica.trees.take_dirty().len(), 1, "the leaf stays dirty");
}

#[test]
fn writes_lost_in_a_failed_commit_are_removed_from_the_sums() {
    let (engine, replica) = engine_and_replica();
    put(&replica, &value("a", Basis::Local)).unwrap();
    let stored = sum(&replica, 0);
    engine.refuse_writes(true);
    for database in [0, 1] {
        let lost = StorageKey::new(database, b"lost").unwrap();
        let mut batch = Batch::new();
        replica.put(&mut batch, &lost, &value("b", Basis::Local), Conflict::Siblings, None, wall_ms()).unwrap();
        replica.submit(batch, false, |result| assert!(result.is_err()));
    }
    engine.refuse_writes(false);
    assert_ne!((sum(&replica, 0), sum(&replica, 1)), (stored, Sum::default()));
    let counts = || [0, 1].map(|database| replica.count(Slots::ALL, database).unwrap());
    assert_eq!(counts(), [1, 0], "during the backfill");
    while replica.backfill_page().unwrap().is_some() {}
    assert_eq!((sum(&replica, 0), sum(&replica, 1)), (stored, Sum::default()));
    assert_eq!((counts(), replica.live_keys()), ([1, 0], 1));
}

#[test]
fn listings_are_bounded_and_resumable() {
    let replica = replica();
    let count = LISTED_KEYS_MAX + 100;
    let mut leaves = Vec::new();
    for number in 0..count {
        let key = StorageKey::new(0, format!("key-{number}").as_bytes()).unwrap();
        put_at(&replica, &key, &value("a", Basis::Local)).unwrap();
        if number < 50 {
            let beside = StorageKey::new(1, key.user_key()).unwrap();
            put_at(&replica, &beside, &value("a", Basis::Local)).unwrap();
        }
        leaves.push(Run::leaf_of(key.token()));
    }
    leaves.sort_unstable();
    leaves.dedup();
    let (mut found, mut listings, mut after) = (0, 0, None);
    loop {
        let listing = replica.list(0, &leaves, after.as_ref()).unwrap();
        assert!(listing.entries.len() <= LISTED_KEYS_MAX && listing.entries.is_sorted_by(|a, b| a.key < b.key));
        assert!(listing.entries.iter().all(|entry| entry.key.database() == 0 && Some(&entry.key) > after.as_ref()));
        listings += 1;
        found += listing.entries.len();
        after = listing.entries.last().map(|entry| entry.key.clone());
        if !listing.more {
            break;
        }
    }
    assert_eq!((found, listings), (count, 2));
    let everything: Vec<u32> = (0..1 << LEAF_BITS).collect();
    let first = replica.list(1, &everything, None).unwrap();
    assert_eq!((first.entries.len(), first.more), (50, false));
    assert_eq!(replica.list(1, &[], None).unwrap().entries, []);
}
