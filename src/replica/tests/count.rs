//! Tests that key counts are always correct, and that counting scans only the slots in which a key has expired.

use super::{replica_over, value};
use crate::domain::causality::Hlc;
use crate::domain::key::{Slots, StorageKey};
use crate::domain::policy::Conflict;
use crate::dynamo::message::operation::{Basis, Put};
use crate::replica::Replica;
use crate::replica::clock::wall_ms;
use crate::storage::commit::batch::Batch;
use crate::storage::engine::{Engine, Keyspace, Write};
use crate::storage::memory::MemoryEngine;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Uses only a few hash tags, so that several keys share a slot.
fn key(number: u8) -> StorageKey {
    StorageKey::new(0, format!("{{{}}}:{number}", number % 3).as_bytes()).unwrap()
}

fn put(replica: &Arc<Replica>, key: &StorageKey, expiry: Option<u64>, delete: bool) {
    let put = Put { expiry, ..value("v", Basis::Local) };
    let put = if delete { Put { value: None, expiry: None, ..put } } else { put };
    let mut batch = Batch::new();
    assert!(replica.put(&mut batch, key, &put, Conflict::Siblings, None, wall_ms()).is_ok());
    replica.submit(batch, false, |result| assert!(result.is_ok()));
}

fn count(replica: &Replica, now_ms: u64) -> u64 {
    replica.count_at(Slots::ALL, 0, now_ms).unwrap()
}

#[test]
fn slot_after_returns_the_slot_that_reaches_the_key_count() {
    let replica = replica_over(Arc::new(MemoryEngine::new()), Hlc(0));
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
fn a_slot_is_scanned_only_after_an_expiry_and_only_once() {
    let engine = Arc::new(MemoryEngine::new());
    let replica = replica_over(engine.clone(), Hlc(0));
    let soon = wall_ms() + 1_000_000;
    put(&replica, &key(0), Some(soon), false);
    put(&replica, &key(3), Some(soon + 50), false);
    put(&replica, &key(6), None, false);
    put(&replica, &key(1), Some(soon + 90), false);
    remove_silently(&engine, &replica, &key(1));
    assert_eq!(count(&replica, soon - 1), 4, "nothing has expired, so no slot is scanned");
    assert_eq!(count(&replica, soon), 3, "a key has expired in another slot");
    remove_silently(&engine, &replica, &key(6));
    assert_eq!(count(&replica, soon + 49), 3, "the result of the scan is cached");
    assert_eq!(count(&replica, soon + 50), 1, "the next expiry causes another scan");
    assert_eq!(count(&replica, soon + 90), 1, "only the other slot is scanned; this one uses its counter again");
}

#[test]
fn a_restored_slot_with_expiring_keys_is_scanned_once() {
    let engine = Arc::new(MemoryEngine::new());
    let replica = replica_over(engine.clone(), Hlc(0));
    let soon = wall_ms() + 1_000_000;
    put(&replica, &key(0), Some(soon), false);
    put(&replica, &key(1), None, false);
    replica.store().commit_barrier().unwrap();
    let again = replica_over(engine.clone(), Hlc(0));
    again.counts_restored(&replica.counts_saved()).unwrap();
    assert_eq!((again.keyspace(0), again.keyspace(1)), ((2, 1), (0, 0)));
    assert_eq!(count(&again, soon - 1), 2);
    remove_silently(&engine, &again, &key(0));
    assert_eq!(count(&again, soon - 1), 2, "the soonest expiry is now known");
    assert_eq!(count(&again, soon), 1);
}

proptest! {
    /// Checks the count after any sequence of writes, deletes, expiries and clock advances.
    #[test]
    fn the_count_equals_the_number_of_live_keys(
        steps in proptest::collection::vec((0u8..8, 0u8..4, 1u64..40, 0u64..20, any::<bool>()), 1..60),
    ) {
        let replica = replica_over(Arc::new(MemoryEngine::new()), Hlc(0));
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
            if counted {
                let live = naive.values().filter(|until| **until > now_ms).count() as u64;
                prop_assert_eq!(count(&replica, now_ms), live);
            }
        }
    }
}
