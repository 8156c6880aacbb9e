//! Tests when hints and their copies are stored, found and deleted.

use super::*;
use crate::domain::causality::Hlc;
use crate::domain::policy::Conflict;
use crate::dynamo::message::operation::Basis;
use crate::replica::clock::wall_ms;
use crate::replica::tests::{busy_replica, engine_and_replica, is_stored, key, put, replica, replica_over, value};
use crate::storage::engine::{Engine, Write};
use crate::storage::memory::MemoryEngine;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

const A: NodeTag = NodeTag(9);
const B: NodeTag = NodeTag(u64::MAX);

fn keep(replica: &Arc<Replica>, key: &StorageKey, text: &'static str, home: NodeTag) {
    let mut batch = Batch::new();
    let blind = value(text, Basis::Nothing);
    replica.put(&mut batch, key, &blind, Conflict::Siblings, Some(home), wall_ms()).unwrap();
    // Give other threads a chance to interleave.
    std::thread::yield_now();
    replica.submit(batch, false, |result| assert!(result.is_ok()));
}

fn kept(replica: &Replica, home: NodeTag) -> Vec<HintedCopy> {
    replica.hinted_copies(home, None, 100, 1 << 20).unwrap().kept
}

fn ack_hint(replica: &Arc<Replica>, kept: &HintedCopy, is_home: bool) -> bool {
    replica.ack_hint(kept, |_| is_home, Box::new(|result| assert!(result.is_ok()))).unwrap()
}

fn hints(replica: &Replica) -> u64 {
    replica.store().stats().hints.unwrap()
}

#[test]
fn delivery_deletes_the_hint_the_record_and_the_actor() {
    let replica = replica();
    keep(&replica, &key(), "one", A);
    keep(&replica, &key(), "two", A);
    assert_eq!((hints(&replica), replica.keyspace(0)), (1, (1, 0)), "hints of one key merge");
    let before = replica.read(&key()).unwrap();
    let page = kept(&replica, A);
    assert_eq!(page.len(), 1);
    assert!(ack_hint(&replica, &page[0], false));
    assert_eq!((hints(&replica), replica.keyspace(0), is_stored(&replica)), (0, (0, 0), false));
    // If the actor outlived the record, the next version would supersede the values that were handed off.
    keep(&replica, &key(), "three", A);
    let after = replica.read(&key()).unwrap();
    assert!(after.siblings.iter().all(|new| before.siblings.iter().all(|old| new.dot.actor != old.dot.actor)));
    let merged = before.merge(after, Conflict::Siblings);
    assert_eq!(merged.siblings.len(), 3, "the new write supersedes none of the handed-off values");
}

#[test]
fn a_home_node_deletes_the_hint_but_keeps_the_object() {
    let replica = replica();
    keep(&replica, &key(), "one", A);
    assert!(ack_hint(&replica, &kept(&replica, A)[0], true));
    assert_eq!((hints(&replica), is_stored(&replica)), (0, true));
}

#[test]
fn a_copy_that_changed_during_delivery_keeps_its_hint() {
    let replica = replica();
    keep(&replica, &key(), "one", A);
    let page = kept(&replica, A);
    put(&replica, &value("two", Basis::Local)).unwrap();
    assert!(!ack_hint(&replica, &page[0], false));
    assert_eq!((hints(&replica), is_stored(&replica)), (1, true));
    assert!(ack_hint(&replica, &kept(&replica, A)[0], false));
    assert!(!is_stored(&replica));
}

#[test]
fn the_record_is_deleted_only_with_its_last_hint() {
    let replica = replica();
    keep(&replica, &key(), "one", A);
    keep(&replica, &key(), "two", B);
    keep(&replica, &key(), "three", ALL_HOMES);
    for (home, left) in [(A, 2), (ALL_HOMES, 1), (B, 0)] {
        assert!(ack_hint(&replica, &kept(&replica, home)[0], false));
        assert_eq!((hints(&replica), is_stored(&replica)), (left, left > 0));
    }
}

#[test]
fn an_uncommitted_hint_keeps_the_record() {
    let replica = replica();
    keep(&replica, &key(), "one", A);
    let object = replica.read(&key()).unwrap();
    // A second coordinator sends the same object for another home node. Its batch is not submitted yet.
    let mut batch = Batch::new();
    replica.merge(&mut batch, &key(), object, Hlc(0), Conflict::Siblings, Some(B)).unwrap();
    assert!(ack_hint(&replica, &kept(&replica, A)[0], false));
    assert!(is_stored(&replica));
    replica.submit(batch, false, |_| {});
    assert_eq!((hints(&replica), kept(&replica, B).len()), (1, 1));
}

#[test]
fn deleting_the_last_two_hints_concurrently_still_deletes_the_record() {
    let replica = replica();
    keep(&replica, &key(), "one", A);
    keep(&replica, &key(), "two", B);
    let (a, b) = (kept(&replica, A).remove(0), kept(&replica, B).remove(0));
    // A delivery to A has deleted its hint and kept the record for B, but is not committed yet.
    let mut batch = Batch::new();
    let name = [&A.0.to_be_bytes()[..], key().as_bytes()].concat();
    replica.store().put_meta(&mut batch, Keyspace::Hints, name.into(), None);
    assert!(!ack_hint(&replica, &b, false), "B's hint is not yet known to be the last one");
    replica.submit(batch, false, |_| {});
    assert!(ack_hint(&replica, &b, false));
    assert_eq!((hints(&replica), is_stored(&replica)), (0, false), "a copy without a hint would leak");
    assert!(!ack_hint(&replica, &a, false), "the copy that was read for A is gone");
}

#[test]
fn no_hint_is_deleted_after_shutdown_begins() {
    let replica = replica();
    keep(&replica, &key(), "one", A);
    let page = kept(&replica, A);
    replica.stop_acking_hints();
    assert_eq!(replica.ack_hint(&page[0], |_| false, Box::new(drop)), Err(StorageError::Stopped));
    assert_eq!((hints(&replica), is_stored(&replica)), (1, true));
}

#[test]
fn a_hint_without_an_object_is_deleted() {
    let (engine, replica) = engine_and_replica();
    keep(&replica, &key(), "one", A);
    let gone = Write::remove(Keyspace::Objects, key().as_bytes());
    engine.commit(&[gone], false).unwrap();
    let page = kept(&replica, A);
    assert_eq!(page[0].object(), None);
    assert!(ack_hint(&replica, &page[0], false));
    assert_eq!(hints(&replica), 0);
}

#[test]
fn a_damaged_record_is_neither_delivered_nor_deleted() {
    let (engine, replica) = engine_and_replica();
    keep(&replica, &key(), "one", A);
    let torn = Write::put(Keyspace::Objects, key().as_bytes(), b"not a record");
    engine.commit(&[torn], false).unwrap();
    let page = replica.hinted_copies(A, None, 10, 1000).unwrap();
    assert_eq!((page.kept.len(), page.damaged, page.last), (0, true, None));
    assert_eq!(hints(&replica), 1);
}

#[test]
fn hints_survive_a_restart_and_are_read_in_bounded_pages() {
    let (engine, first) = engine_and_replica();
    for at in 0..10 {
        keep(&first, &StorageKey::new(0, format!("key {at}").as_bytes()).unwrap(), "value", A);
    }
    keep(&first, &key(), "value", B);
    let replica = replica_over(engine, Hlc(u64::MAX));
    assert_eq!((hints(&replica), replica.hinted_homes()), (11, vec![]));
    replica.find_hints(wall_ms()).unwrap();
    assert_eq!(replica.hinted_homes(), [A, B]);
    for (keys_max, bytes_max) in [(3, 1 << 20), (100, 50), (1, 1)] {
        let (mut after, mut found) = (None, Vec::new());
        loop {
            let page = replica.hinted_copies(A, after.as_ref(), keys_max, bytes_max).unwrap();
            assert!(page.kept.len() <= keys_max);
            found.extend(page.kept);
            after = page.last;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(found.len(), 10);
        assert!(found.is_sorted_by_key(|kept| kept.key.clone()));
        assert!(found.iter().all(|kept| kept.object().is_some_and(|object| object.len() > 10)));
    }
    let record = replica.store().get(key().as_bytes()).unwrap().unwrap();
    assert_eq!(Record::decode_whole(&record).unwrap(), replica.read(&key()).unwrap());
}

#[test]
fn a_write_with_a_hint_and_a_delivery_wait_for_each_other() {
    let replica = replica();
    keep(&replica, &key(), "one", A);
    let page = kept(&replica, A);
    let held = replica.hints.hold(&key(), Some(B));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| keep(&replica, &key(), "two", A));
        let delivery = scope.spawn(|| ack_hint(&replica, &page[0], false));
        std::thread::sleep(Duration::from_millis(50));
        assert!(!writer.is_finished() && !delivery.is_finished());
        // A write without a hint does not take the lock.
        put(&replica, &value("three", Basis::Local)).unwrap();
        drop(held);
        writer.join().unwrap();
        assert!(!delivery.join().unwrap(), "the object has changed");
    });
    assert_eq!(hints(&replica), 1);
}

/// Writers add hints while another thread delivers them. Every write must end up on the home node or remain hinted, and
/// no object may be left without a hint.
#[test]
fn concurrent_deliveries_and_writes_lose_nothing() {
    const KEYS: usize = 3;
    const WRITES: usize = 300;
    let replica = busy_replica(Arc::new(MemoryEngine::new()), 10_000);
    let keys: Vec<StorageKey> = (0..KEYS).map(|at| StorageKey::new(0, &[at as u8]).unwrap()).collect();
    let stop = AtomicBool::new(false);
    let mut home: BTreeMap<StorageKey, Object> = BTreeMap::new();
    let mut deliver = |replica: &Arc<Replica>| {
        replica.store().commit_barrier().unwrap();
        for kept in kept(replica, A) {
            let Some(object) = kept.object() else {
                ack_hint(replica, &kept, false);
                continue;
            };
            let merged = home.remove(&kept.key).unwrap_or_default();
            home.insert(kept.key.clone(), merged.merge(Object::decode(&object).unwrap(), Conflict::Siblings));
            ack_hint(replica, &kept, false);
        }
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..2)
            .map(|_| {
                scope.spawn(|| {
                    for at in 0..WRITES {
                        keep(&replica, &keys[at % KEYS], "value", A);
                    }
                })
            })
            .collect();
        let delivering = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                deliver(&replica);
            }
        });
        writers.into_iter().for_each(|writer| writer.join().unwrap());
        stop.store(true, Ordering::Relaxed);
        delivering.join().unwrap();
    });
    replica.store().commit_barrier().unwrap();
    let objects: Vec<bool> = keys.iter().map(|key| replica.store().get(key.as_bytes()).unwrap().is_some()).collect();
    let hinted: Vec<bool> = keys.iter().map(|key| kept(&replica, A).iter().any(|kept| kept.key == *key)).collect();
    assert!(objects.iter().zip(&hinted).all(|(object, hinted)| !object || *hinted), "{objects:?} {hinted:?}");
    deliver(&replica);
    replica.store().commit_barrier().unwrap();
    let written: usize = home.values().map(|object| object.siblings.len()).sum();
    assert_eq!((written, hints(&replica), replica.keyspace(0)), (2 * WRITES, 0, (0, 0)));
    assert!(keys.iter().all(|key| replica.store().get(key.as_bytes()).unwrap().is_none()));
}
