//! Tests that key counts are always correct, and that neither counting nor a restart reads the records.

use super::*;
use crate::storage::engine::DerivedRequest;
use crate::storage::key_value::KeyValue;
use proptest::prelude::*;
use std::collections::BTreeMap;

/// Uses only a few hash tags, so that several keys share a slot.
fn key(number: u8) -> StorageKey {
    StorageKey::new(0, format!("{{{}}}:{number}", number % 3).as_bytes()).unwrap()
}

fn put(replica: &Arc<Replica>, key: &StorageKey, expiry: Option<u64>, delete: bool) {
    let put = Put { expiry, ..value("v", Basis::Local) };
    let put = if delete { Put { value: None, expiry: None, ..put } } else { put };
    put_at(replica, key, &put).unwrap();
}

fn count(replica: &Replica, now_ms: u64) -> u64 {
    replica.count_at(Slots::ALL, 0, || now_ms).unwrap()
}

#[test]
fn slot_after_returns_the_slot_that_reaches_the_key_count() {
    let replica = replica();
    assert_eq!(replica.slot_after(0, 0, 16), 16383, "an empty database yields the last slot");
    (0..6).for_each(|number| put(&replica, &key(number), None, false));
    let mut slots = [0, 1, 2].map(|tag| key(tag).token().slot());
    slots.sort_unstable();
    assert_eq!([1, 2, 3, 4, 5, 6].map(|keys| replica.slot_after(0, 0, keys)), slots.map(|slot| [slot; 2]).concat()[..]);
    assert_eq!(replica.slot_after(0, 0, 7), 16383);
    assert_eq!(replica.slot_after(0, slots[0] + 1, 1), slots[1], "earlier slots do not count");
    assert_eq!(replica.slot_after(1, 0, 1), 16383, "other databases do not count");
}

/// Removes a record without updating the counters, so that only a scan notices.
fn remove_silently(engine: &MemoryEngine, replica: &Replica, key: &StorageKey) {
    replica.store().commit_barrier().unwrap();
    let gone = Write::remove(Keyspace::Objects, key.as_bytes());
    engine.commit(&[gone], false).unwrap();
}

#[test]
fn counting_reads_no_record_and_follows_a_clock_that_moves_back() {
    let (engine, soon) = (Arc::new(MemoryEngine::new()), wall_ms() + 1_000_000);
    let replica = replica_over(engine.clone(), Hlc(0));
    for (number, expiry) in (0..).zip([Some(soon), Some(soon + 50), None]) {
        put(&replica, &key(number), expiry, false);
        remove_silently(&engine, &replica, &key(number));
    }
    assert_eq!([soon - 1, soon, soon + 50, soon + 49, soon - 1].map(|at| count(&replica, at)), [3, 2, 1, 2, 3]);
    assert!((900_000..=1_000_025).contains(&replica.mean_ttl_ms(0)));
}

#[test]
fn renewals_do_not_grow_the_index_and_other_writes_do_not_enter_it() {
    let (replica, soon) = (replica(), wall_ms() + 1_000_000);
    put(&replica, &key(0), None, false);
    assert_eq!(replica.unsaved_bytes().1, 0);
    put(&replica, &key(1), Some(soon), false);
    let bytes = replica.unsaved_bytes().1;
    (1..100).for_each(|later| put(&replica, &key(1), Some(soon + later), false));
    assert_eq!(replica.unsaved_bytes().1, bytes);
}

#[test]
fn a_count_merges_many_pages_of_the_tables_and_of_memory() {
    let (replica, soon) = (replica(), wall_ms() + 1_000_000);
    let key = |number: u64| StorageKey::new(0, &number.to_be_bytes()).unwrap();
    (0..1200).for_each(|number| put(&replica, &key(number), Some(soon + number / 400), false));
    replica.checkpoint(1).unwrap();
    (0..600).for_each(|half| put(&replica, &key(2 * half), Some(soon + 1), false));
    assert_eq!([0, 1, 2].map(|later| count(&replica, soon + later)), [1000, 200, 0]);
}

fn restart(engine: &Arc<MemoryEngine>, incarnation: u64) -> Arc<Replica> {
    let replica = replica_over(engine.clone(), Hlc(0));
    replica.restore_summaries(incarnation);
    replica
}

#[test]
fn a_checkpoint_is_rejected_after_another_release_has_run_or_a_commit_has_failed() {
    let engine = Arc::new(MemoryEngine::new());
    replica_over(engine.clone(), Hlc(0)).checkpoint(1).unwrap();
    assert!(restart(&engine, 3).is_backfilling());
    let replica = restart(&engine, 2);
    assert!(!replica.is_backfilling());
    engine.refuse_writes(true);
    replica.put(&mut Batch::new(), &key(0), &value("v", Basis::Local), Conflict::Siblings, None, wall_ms()).unwrap();
    engine.refuse_writes(false);
    put(&replica, &key(1), None, false);
    assert!(restart(&engine, 3).is_backfilling());
}

#[test]
fn a_checkpoint_is_rejected_if_the_log_continues_a_later_one() {
    let engine = Arc::new(MemoryEngine::new());
    let (replica, mut older) = (replica_over(engine.clone(), Hlc(0)), Vec::new());
    put(&replica, &key(0), None, false);
    replica.checkpoint(1).unwrap();
    let mut copy = |key: &[u8], value: &[u8]| {
        older.push(KeyValue::copied(key, value));
        std::ops::ControlFlow::Continue(())
    };
    engine.derived(DerivedRequest::Scan(&[0], &[u8::MAX], &mut copy)).unwrap();
    put(&replica, &key(1), None, false);
    replica.checkpoint(1).unwrap();
    put(&replica, &key(2), None, false);
    engine.derived(DerivedRequest::Clear).unwrap();
    engine.derived(DerivedRequest::Write(&mut older.into_iter(), 0)).unwrap();
    assert!(restart(&engine, 2).is_backfilling());
}

#[test]
fn a_checkpoint_waits_for_earlier_writes_and_leaves_out_later_ones() {
    let (engine, mut batch) = (Arc::new(MemoryEngine::with_crashes()), Batch::new());
    let replica = replica_over(engine.clone(), Hlc(0));
    replica.put(&mut batch, &key(0), &value("v", Basis::Local), Conflict::Siblings, None, wall_ms()).unwrap();
    replica.checkpoint(1).unwrap();
    assert!(restart(&engine, 2).is_backfilling());
    put(&replica, &key(3), None, false);
    drop(batch);
    replica.checkpoint(1).unwrap();
    engine.crash(0);
    assert_eq!(restart(&engine, 2).keyspace(0), (2, 0));
}

#[test]
fn an_audit_tolerates_writes_and_notices_a_missing_record() {
    for is_missing in [false, true] {
        let (engine, replica) = engine_and_replica();
        (0..4).for_each(|number| put(&replica, &key(number), None, false));
        let mut audit = replica.begin_audit(Slots::ALL);
        (2..6).for_each(|number| put(&replica, &key(number), Some(wall_ms()), number == 2));
        if is_missing {
            remove_silently(&engine, &replica, &key(0));
        }
        while replica.audit_page(&mut audit).unwrap().1 || replica.audit_index().unwrap().1 {}
        assert_eq!(replica.is_backfilling(), is_missing);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn the_summaries_equal_a_recount_after_power_cuts(steps in proptest::collection::vec((0u8..8, 0u8..12), 1..60)) {
        let (engine, soon) = (Arc::new(MemoryEngine::with_crashes()), wall_ms() + 1_000_000);
        let (mut replica, mut incarnation) = (replica_over(engine.clone(), Hlc(0)), 1);
        replica.checkpoint(incarnation).unwrap();
        for (number, kind) in steps {
            match kind {
                0 => {
                    engine.crash(number.into());
                    incarnation += 1;
                    replica = restart(&engine, incarnation);
                    prop_assert_eq!((replica.is_backfilling(), replica.wrong_sums()), (false, None));
                }
                1 => replica.checkpoint(incarnation).unwrap(),
                2 => drop(super::stability::reap(&replica, replica.clock.last(), true)),
                _ => put(&replica, &key(number), (kind > 6).then_some(soon + u64::from(kind)), kind < 5),
            }
        }
        super::stability::reap(&replica, Hlc::from_ms(soon + 1000), true);
        prop_assert_eq!((replica.gc_candidates.tombstones(), replica.keyspace(0).1), (0, 0));
    }

    /// Checks the count after any sequence of writes, deletes, expiries and clock advances.
    #[test]
    fn the_count_equals_the_number_of_live_keys(
        steps in proptest::collection::vec((0u8..8, 0u8..4, 1u64..40, 0u64..20, any::<bool>()), 1..60),
    ) {
        let replica = replica();
        let mut now_ms = wall_ms() + 1_000_000;
        let mut naive: BTreeMap<u8, u64> = BTreeMap::new();
        for (number, kind, ttl_ms, elapsed_ms, counted) in steps {
            let expiry = (kind > 1).then_some(now_ms + ttl_ms);
            put(&replica, &key(number), expiry, kind == 0);
            naive.remove(&number);
            if kind > 0 {
                naive.insert(number, expiry.unwrap_or(u64::MAX));
            }
            now_ms += elapsed_ms;
            if ttl_ms % 5 == 0 {
                replica.checkpoint(1).unwrap();
            }
            if counted {
                let live = naive.values().filter(|until| **until > now_ms).count() as u64;
                prop_assert_eq!(count(&replica, now_ms), live);
            }
        }
    }
}
