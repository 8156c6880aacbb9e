//! Tests key listing: the state reported for each key, where a page ends, and when a node refuses to list.

use super::*;
use crate::dynamo::message::keys::{KeysPage, KeysRequest, State};
use crate::dynamo::scan::Position;
use crate::dynamo::scan::slot_ranges::SlotRanges;

fn put_in(replica: &Arc<Replica>, database: u8, name: &str, put: &Put) -> StorageKey {
    let key = StorageKey::new(database, name.as_bytes()).unwrap();
    put_at(replica, &key, put).unwrap();
    key
}

fn page(replica: &Replica, database: u8, from: &Position, slots: &[Slots], keys_max: u32) -> KeysPage {
    let request =
        KeysRequest { database, from: from.as_bytes().clone(), keys_max, slots: slots.to_vec(), is_sparse: false };
    replica.keys(&request).unwrap().expect("the replica is not rebuilding")
}

#[test]
fn every_record_of_the_database_is_listed_with_its_state() {
    let (engine, replica) = engine_and_replica();
    let soon = wall_ms() + 60_000;
    let lasting = put_in(&replica, 1, "lasting", &value("v", Basis::Local));
    let expiring = put_in(&replica, 1, "passing", &Put { expiry: Some(soon), ..value("v", Basis::Local) });
    let deleted = put_in(&replica, 1, "deleted", &Put { value: None, ..value("", Basis::Local) });
    let damaged = put_in(&replica, 1, "damaged", &value("v", Basis::Local));
    let broken = Write::put(Keyspace::Objects, damaged.as_bytes(), b"broken");
    replica.store().commit_barrier().unwrap();
    engine.commit(&[broken], false).unwrap();
    put_in(&replica, 0, "lasting", &value("elsewhere", Basis::Local));

    let page = page(&replica, 1, &Position::token(0), &[Slots::ALL], 100);
    assert_eq!(page.until, None);
    let reported =
        |key: &StorageKey| page.keys.iter().find(|listed| listed.key == *key).expect("the key is listed").state;
    let state = |key: &StorageKey| Some(State::of(key, &replica.read(key).unwrap()));
    assert_eq!(page.keys.len(), 4);
    for (key, until_ms) in [(&lasting, u64::MAX), (&expiring, soon), (&deleted, 0)] {
        assert_eq!((reported(key), reported(key).map(|state| state.until_ms)), (state(key), Some(until_ms)));
    }
    assert_eq!(reported(&damaged), None);
}

#[test]
fn each_page_resumes_after_the_last_and_stays_within_the_slots() {
    let replica = replica();
    let mut all: Vec<StorageKey> =
        (0..60).map(|number| put_in(&replica, 0, &format!("key:{number}"), &value("v", Basis::Local))).collect();
    all.sort();
    replica.store().commit_barrier().unwrap();
    let slots = [Slots { first: 100, last: 5000 }, Slots { first: 9000, last: 16383 }];
    let is_asked = |key: &&StorageKey| slots.iter().any(|run| (run.first..=run.last).contains(&key.token().slot()));
    let expected: Vec<&StorageKey> = all.iter().filter(is_asked).collect();
    assert!(expected.len() > 10 && expected.len() < 60);
    let (mut from, mut reported) = (Position::token(0), Vec::new());
    loop {
        let page = page(&replica, 0, &from, &slots, 7);
        reported.extend(page.keys.into_iter().map(|listed| listed.key));
        let Some(until) = page.until else { break };
        from = Position::before(until);
    }
    assert!(reported.iter().eq(expected));
}

#[test]
fn a_rebuilding_node_refuses_to_list_keys() {
    let replica = replica();
    replica.start_rebuild();
    let from = Position::token(0).as_bytes().clone();
    let request = KeysRequest { database: 0, from, keys_max: 10, slots: vec![Slots::ALL], is_sparse: false };
    assert_eq!(replica.keys(&request).unwrap(), None);
    replica.end_rebuild_pass(replica.begin_rebuild_pass()).unwrap();
    assert_eq!(replica.keys(&request).unwrap(), Some(KeysPage::default()));
}

#[test]
fn a_random_slot_is_weighted_by_its_key_count() {
    let replica = replica();
    let all = SlotRanges::all();
    assert_eq!(replica.slot_of_key(0, &all, 3), None);
    let one = put_in(&replica, 0, "{a}1", &value("v", Basis::Local)).token().slot();
    put_in(&replica, 0, "{a}2", &value("v", Basis::Local));
    let other = put_in(&replica, 0, "{b}", &value("v", Basis::Local)).token().slot();
    let of_one = (0..3).filter(|dice| replica.slot_of_key(0, &all, *dice) == Some(one)).count();
    let of_other = (0..3).filter(|dice| replica.slot_of_key(0, &all, 3 + dice) == Some(other)).count();
    assert_eq!((of_one, of_other), (2, 1));
    assert_eq!(replica.slot_of_key(0, &SlotRanges::of([Slots { first: other, last: other }]), 7), Some(other));
}

#[test]
fn a_sparse_page_skips_empty_slots_only_while_the_counts_are_reliable() {
    let (engine, replica) = engine_and_replica();
    let live = put_in(&replica, 0, "live", &value("v", Basis::Local));
    put_in(&replica, 0, "deleted", &Put { value: None, ..value("", Basis::Local) });
    replica.store().commit_barrier().unwrap();
    let from = Position::token(0).as_bytes().clone();
    let request = KeysRequest { database: 0, from, keys_max: 10, slots: vec![Slots::ALL], is_sparse: true };
    let listed = || replica.keys(&request).unwrap().unwrap().keys.len();
    assert_eq!(listed(), 1);
    replica.begin_backfill();
    assert_eq!(listed(), 2);
    replica.count_all().unwrap();
    assert_eq!(listed(), 1);
    engine.commit(&[Write::put(Keyspace::Objects, live.as_bytes(), b"broken")], false).unwrap();
    replica.count_all().unwrap();
    assert_eq!(listed(), 2, "a damaged record is not counted, but must be listed");
}
