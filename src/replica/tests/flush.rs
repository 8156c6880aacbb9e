//! Tests that flushed data is never read or counted and is eventually purged, however and whenever it reached this
//! node.

use super::stability::{sibling, written};
use super::*;
use crate::domain::object::Sibling;
use crate::domain::object::flush::{FlushVector, FlushVectors};
use crate::dynamo::merkle::tree::Run;
use crate::storage::key_value::KeyValue;
use proptest::prelude::*;
use std::sync::Barrier;

pub(super) fn minted(node: u64, hlc: u64) -> Object {
    written([Sibling { value: Some(format!("{node}:{hlc}").into()), ..sibling(node, hlc, None) }])
}

fn lines(database: u8, entries: &[(u64, u64)]) -> FlushVectors {
    FlushVectors::from([(database, entries.iter().map(|(node, hlc)| (NodeTag(*node), Hlc(*hlc))).collect())])
}

/// Returns the flush vectors that flushing database 0 produces on a single node.
fn flush_now(replica: &Replica) -> FlushVectors {
    let reached = replica.reached(1);
    let own = [(ME, reached.own)];
    FlushVectors::from([(0, own.into_iter().chain(reached.seen.iter().map(|(_, node, hlc)| (*node, *hlc))).collect())])
}

fn count(replica: &Replica, database: u8) -> u64 {
    replica.count(Slots::ALL, database).unwrap()
}

fn purge(replica: &Arc<Replica>) {
    let mut purge = replica.begin_purge();
    while committed(replica, |batch| replica.purge_page(&mut purge, batch)).unwrap().is_some() {}
    replica.end_purge(&purge);
}

#[test]
fn a_flush_takes_effect_before_the_purge() {
    let replica = replica();
    let context = put(&replica, &value("mine", Basis::Local)).unwrap();
    take_in(&replica, &key(), minted(9, 77), Conflict::Siblings);
    let other = StorageKey::new(1, b"key").unwrap();
    take_in(&replica, &other, minted(9, 78), Conflict::Siblings);
    assert_eq!((count(&replica, 0), count(&replica, 1)), (1, 1));

    let flushed = flush_now(&replica);
    assert_eq!(flushed[&0].of(NodeTag(9)), Hlc(77), "the other node's latest write in this database");
    replica.apply_flush(&flushed);
    assert!(replica.is_purging());
    let object = replica.read(&key()).unwrap();
    assert!(object.siblings.is_empty() && object.context.descends(&context));
    assert_eq!((count(&replica, 0), count(&replica, 1)), (0, 1), "one database is flushed");
    assert_eq!(values(&replica.read(&other).unwrap()), ["9:78"]);

    put(&replica, &value("later", Basis::Local)).unwrap();
    assert_eq!(values(&replica.read(&key()).unwrap()), ["later"]);
    assert_eq!(count(&replica, 0), 1);
    purge(&replica);
    assert!(!replica.is_purging());
    assert_eq!((count(&replica, 0), replica.keyspace(0), replica.keyspace(1)), (1, (1, 0), (1, 0)));
    assert_eq!(values(&replica.read(&key()).unwrap()), ["later"]);
}

#[test]
fn purging_a_small_database_skips_the_others_unless_the_trees_are_being_recounted() {
    let scanned = [false, true].map(|is_recounting| {
        let replica = replica();
        for (database, number) in (0..3000).map(|number| (u8::from(number < 5), number)) {
            let key = StorageKey::new(database, format!("key{number}").as_bytes()).unwrap();
            take_in(&replica, &key, minted(9, 77), Conflict::Siblings);
        }
        replica.store().sync().unwrap();
        if is_recounting {
            replica.begin_backfill();
        }
        replica.apply_flush(&lines(1, &[(9, 77)]));
        assert!(replica.is_purging_in(1) && !replica.is_purging_in(0));
        let (mut purge, mut batch) = (replica.begin_purge(), Batch::new());
        let bytes: usize = std::iter::from_fn(|| replica.purge_page(&mut purge, &mut batch).unwrap()).sum();
        assert!(is_recounting || (replica.keyspace(0), replica.keyspace(1)) == ((2995, 0), (0, 0)));
        bytes
    });
    assert!(scanned[0] < scanned[1] / 10, "{scanned:?}");
}

#[test]
fn a_late_copy_survives_only_if_it_is_newer_than_the_flush() {
    let replica = replica();
    replica.apply_flush(&lines(0, &[(9, 50)]));
    take_in(&replica, &key(), minted(9, 50), Conflict::Siblings);
    let object = replica.read(&key()).unwrap();
    assert!(object.siblings.is_empty() && !object.context.is_empty(), "the context is kept");
    assert_eq!((count(&replica, 0), replica.keyspace(0)), (0, (0, 0)));
    take_in(&replica, &key(), minted(9, 51), Conflict::Siblings);
    take_in(&replica, &key(), minted(8, 2), Conflict::Siblings);
    assert_eq!(values(&replica.read(&key()).unwrap()), ["8:2", "9:51"], "other nodes' clocks do not matter");
}

#[test]
fn under_last_write_wins_a_flushed_value_never_beats_a_live_one() {
    // The live value was written after the flush, by a node whose clock is behind.
    let after_merge = replica();
    take_in(&after_merge, &key(), minted(9, 100), Conflict::Newest);
    after_merge.apply_flush(&lines(0, &[(9, 100)]));
    take_in(&after_merge, &key(), minted(8, 5), Conflict::Newest);
    assert_eq!(values(&after_merge.read(&key()).unwrap()), ["8:5"]);
    take_in(&after_merge, &key(), minted(9, 100), Conflict::Newest);
    assert_eq!(values(&after_merge.read(&key()).unwrap()), ["8:5"]);
}

#[test]
fn new_timestamps_exceed_the_nodes_own_flush_timestamp() {
    let replica = replica();
    let ahead = Hlc::from_ms(wall_ms() + 60_000);
    replica.apply_flush(&lines(0, &[(ME.0, ahead.0)]));
    put(&replica, &value("a", Basis::Local)).unwrap();
    assert_eq!(values(&replica.read(&key()).unwrap()), ["a"]);
}

#[test]
fn an_uncommitted_record_is_purged_too() {
    let replica = replica();
    let mut batch = Batch::new();
    replica.merge(&mut batch, &key(), minted(9, 7), Hlc(0), Conflict::Siblings, None).unwrap();
    replica.apply_flush(&lines(0, &[(9, 7)]));
    purge(&replica);
    replica.submit(batch, false, |result| assert!(result.is_ok()));
    assert_eq!((replica.keyspace(0), count(&replica, 0)), ((0, 0), 0));
}

#[test]
fn a_flush_during_a_purge_causes_another_purge() {
    let replica = replica();
    take_in(&replica, &key(), minted(9, 7), Conflict::Siblings);
    replica.apply_flush(&lines(0, &[(8, 1)]));
    let mut first = replica.begin_purge();
    let mut batch = Batch::new();
    while replica.purge_page(&mut first, &mut batch).unwrap().is_some() {}
    replica.apply_flush(&lines(0, &[(8, 1), (9, 7)]));
    replica.end_purge(&first);
    assert!(replica.is_purging() && replica.keyspace(0) == (1, 0));
    purge(&replica);
    assert!(!replica.is_purging() && replica.keyspace(0) == (0, 0));
}

#[test]
fn a_record_restored_by_a_lost_commit_is_purged_again() {
    let replica = replica();
    replica.flushes.purge_again(u16::MAX);
    assert!(!replica.is_purging(), "nothing was flushed");
    take_in(&replica, &key(), minted(9, 7), Conflict::Siblings);
    let before = replica.store().get(key().as_bytes()).unwrap();
    replica.apply_flush(&lines(0, &[(9, 7)]));
    purge(&replica);
    let restore = |_| ((), before.map(|record| KeyValue::copied(key().as_bytes(), record)));
    committed(&replica, |batch| replica.store().update(batch, key().as_bytes(), restore)).unwrap();
    replica.count_all().unwrap();
    assert_eq!((replica.keyspace(0), replica.is_purging()), ((1, 0), false));
    assert!(replica.read(&key()).unwrap().siblings.is_empty(), "the flushed value stays invisible");
    replica.flushes.purge_again(u16::MAX);
    assert!(replica.is_purging());
    purge(&replica);
    assert_eq!(replica.keyspace(0), (0, 0));
}

#[test]
fn flush_state_is_restored_after_a_clean_shutdown_and_recomputed_after_a_crash() {
    let (engine, first) = engine_and_replica();
    take_in(&first, &key(), minted(9, 7), Conflict::Siblings);
    take_in(&first, &StorageKey::new(3, b"other").unwrap(), minted(8, 5), Conflict::Siblings);
    let flushed = lines(0, &[(9, 6)]);
    first.apply_flush(&flushed);
    let unswept = first.flushes_saved(4);
    purge(&first);
    let saved = first.flushes_saved(4);

    let clean = replica_over(engine.clone(), Hlc(0));
    assert!(clean.flushes_restored(&saved, 5).is_err(), "another incarnation saved this state");
    assert!(clean.flushes_restored(&saved[..saved.len() - 1], 4).is_err());
    clean.flushes_restored(&saved, 4).unwrap();
    clean.apply_flush(&flushed);
    assert!(!clean.is_purging(), "this flush was already purged");
    assert_eq!(clean.reached(u16::MAX).seen, [(0, NodeTag(9), Hlc(7)), (3, NodeTag(8), Hlc(5))]);
    clean.apply_flush(&lines(0, &[(9, 7)]));
    assert!(clean.is_purging(), "a new flush vector needs a new purge");

    let interrupted = replica_over(engine.clone(), Hlc(0));
    interrupted.flushes_restored(&unswept, 4).unwrap();
    interrupted.apply_flush(&flushed);
    assert!(interrupted.is_purging());

    let crashed = replica_over(engine.clone(), Hlc(0));
    assert!(crashed.purged_restored(&saved).is_err());
    crashed.purged_restored(&first.purged_saved().unwrap()).unwrap();
    crashed.apply_flush(&flushed);
    assert!(!crashed.is_purging(), "a finished purge is not repeated after a crash");

    let unclean = replica_over(engine, Hlc(0));
    unclean.count_all().unwrap();
    assert_eq!(unclean.reached(0b1000).seen, [(3, NodeTag(8), Hlc(5))]);
    assert_eq!(unclean.reached(1).seen, [(0, NodeTag(9), Hlc(7))]);
}

/// A writer starts before the flush vector is installed, and the purge passes its record before it is written. The
/// record must still end up without flushed siblings. Large values slow the writer down.
#[test]
fn a_record_written_during_a_flush_keeps_no_flushed_siblings() {
    let replica = replica();
    for turn in 1..=60u64 {
        let key = StorageKey::new(0, &turn.to_be_bytes()).unwrap();
        let mut copy = minted(9, turn);
        copy.siblings[0].value = Some(Bytes::from(vec![0; 2 << 20]));
        let started = Barrier::new(2);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                started.wait();
                take_in(&replica, &key, copy, Conflict::Siblings);
            });
            started.wait();
            // Vary the timing from round to round.
            (0..turn * 20).for_each(|_| std::hint::spin_loop());
            replica.apply_flush(&lines(0, &[(9, turn)]));
            purge(&replica);
        });
        assert_eq!((replica.is_purging(), replica.keyspace(0)), (false, (0, 0)), "turn {turn}");
    }
}

/// An operation on one node's small set of keys.
#[derive(Clone, Debug)]
enum Step {
    Put(u8),
    Delete(u8),
    TakeIn(u8, u64, u64),
    Flush(Vec<(u64, u64)>),
    FlushAll,
    Purge,
    Page,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        3 => (0u8..4).prop_map(Step::Put),
        1 => (0u8..4).prop_map(Step::Delete),
        4 => (0u8..4, 10u64..13, 1u64..60).prop_map(|(key, node, hlc)| Step::TakeIn(key, node, hlc)),
        2 => proptest::collection::btree_map(10u64..13, 1u64..60, 1..3).prop_map(|line| Step::Flush(line.into_iter().collect())),
        1 => Just(Step::FlushAll),
        1 => Just(Step::Purge),
        1 => Just(Step::Page),
    ];
    proptest::collection::vec(step, 1..30)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Compares the replica with a model that applies each flush to every key at once. Reads always agree. After a
    /// purge, the records, counts and Merkle sums agree too.
    #[test]
    fn a_lazy_flush_is_equivalent_to_an_eager_one(steps in steps()) {
        let replica = replica();
        let mut naive: Vec<Object> = vec![Object::default(); 4];
        let mut drawn = FlushVector::default();
        let name = |at: u8| StorageKey::new(0, &[at]).unwrap();
        for step in steps {
            match step {
                Step::Put(at) | Step::Delete(at) => {
                    let mut write = value("v", Basis::Local);
                    if matches!(step, Step::Delete(_)) {
                        write.value = None;
                    }
                    put_at(&replica, &name(at), &write).unwrap();
                    // The dot is unpredictable, so only check that one sibling has replaced all earlier ones.
                    let new = replica.read(&name(at)).unwrap();
                    prop_assert!(new.siblings.len() == 1 && new.context.descends(&naive[usize::from(at)].context));
                    naive[usize::from(at)] = new;
                }
                Step::TakeIn(at, node, hlc) => {
                    take_in(&replica, &name(at), minted(node, hlc), Conflict::Siblings);
                    let mut taken = minted(node, hlc);
                    taken.flush(&drawn);
                    let old = std::mem::take(&mut naive[usize::from(at)]);
                    naive[usize::from(at)] = old.merge(taken, Conflict::Siblings);
                }
                Step::Flush(_) | Step::FlushAll => {
                    if let Step::Flush(entries) = step {
                        drawn.join(&entries.into_iter().map(|(node, hlc)| (NodeTag(node), Hlc(hlc))).collect());
                    } else {
                        drawn.join(&flush_now(&replica)[&0]);
                    }
                    for object in &mut naive {
                        object.flush(&drawn);
                    }
                    replica.apply_flush(&FlushVectors::from([(0, drawn.clone())]));
                }
                Step::Purge => purge(&replica),
                Step::Page => {
                    let mut batch = Batch::new();
                    replica.purge_page(&mut replica.begin_purge(), &mut batch).unwrap();
                }
            }
            for (at, object) in naive.iter().enumerate() {
                prop_assert_eq!(&replica.read(&name(at as u8)).unwrap(), object);
            }
            prop_assert_eq!(count(&replica, 0), naive.iter().filter(|object| object.has_value()).count() as u64);
        }
        purge(&replica);
        let held = naive.iter().filter(|object| object.has_value()).count() as u64;
        prop_assert_eq!(replica.keyspace(0), (held, 0));
        let again = super::replica();
        for (at, object) in naive.into_iter().enumerate() {
            take_in(&again, &name(at as u8), object, Conflict::Siblings);
        }
        let whole = [Run { bits: 0, index: 0 }];
        prop_assert_eq!(replica.trees.sums(0, &whole), again.trees.sums(0, &whole));
    }
}
