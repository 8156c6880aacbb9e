//! Tests garbage collection, and the handling of incoming copies that are older than the GC watermark (docs/design.md,
//! "Causal stability").

use super::*;
use crate::domain::collection;
use crate::domain::object::Sibling;
use crate::domain::object::disposal::DisposalBounds;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::test_support::{self, Home};
use crate::dynamo::message::operation::Work;
use crate::replica::gc::candidates::Reaped;
use crate::replica::summary::due_index::Consumer;

const WATERMARK: Hlc = Hlc(100);
const HOME: NodeTag = NodeTag(5);

pub(super) fn sibling(node: u64, hlc: u64, text: Option<&'static str>) -> Sibling {
    Sibling::new(test_support::dot(node, hlc), NodeTag(node), text.map(Bytes::from), None)
}

pub(super) fn written(siblings: impl IntoIterator<Item = Sibling>) -> Object {
    let mut object = Object::default();
    siblings.into_iter().for_each(|sibling| object.overwrite(sibling));
    object
}

pub(super) fn merge(
    replica: &Arc<Replica>,
    object: &Object,
    gc_watermark: Hlc,
    home: Option<NodeTag>,
) -> Result<(), Refusal> {
    committed(replica, |batch| replica.merge(batch, &key(), object.clone(), gc_watermark, Conflict::Siblings, home))
}

pub(super) fn with_gc_watermark() -> Arc<Replica> {
    let replica = replica();
    replica.raise_gc_watermark(WATERMARK);
    replica
}

fn delete(replica: &Arc<Replica>) {
    put(replica, &Put { value: None, ..value("", Basis::Local) }).unwrap();
}

pub(super) fn gc_bounds(gc_watermark: Hlc) -> GcBounds<'static> {
    GcBounds { gc_watermark, drift_ms_max: 500, is_member: &|_| true, ids_from: Hlc(0), settled: Hlc(0) }
}

/// Reaps the keys that are due, treating all timestamps up to `gc_watermark` as stable.
pub(super) fn reap(replica: &Arc<Replica>, gc_watermark: Hlc, may: bool) -> Reaped {
    let (batch, reaped) = replica.reap(&gc_bounds(gc_watermark), &|_| may).unwrap();
    replica.submit(batch, false, |result| assert!(result.is_ok()));
    reaped
}

fn sums(replica: &Replica) -> (u64, (u64, u64), i64) {
    let count = replica.count(Slots::ALL, 0).unwrap();
    (count, replica.keyspace(0), replica.gc_candidates.tombstones())
}

#[test]
fn after_a_pass_only_keys_with_garbage_stay_due() {
    let replica = replica();
    let keys: Vec<_> =
        (0..3000).map(|number| StorageKey::new(0, format!("key:{number}").as_bytes()).unwrap()).collect();
    let mut batch = Batch::new();
    for put in [value("v", Basis::Local), Put { value: None, ..value("", Basis::Local) }] {
        keys.iter()
            .for_each(|key| drop(replica.put(&mut batch, key, &put, Conflict::Siblings, None, wall_ms()).unwrap()));
    }
    replica.submit(batch, false, |result| assert!(result.is_ok()));
    let below = gc_bounds(replica.clock.last());
    let spared = &keys[..100];
    while replica.reap(&below, &|key| !spared.contains(key)).unwrap().1.has_more {}
    assert!(keys.iter().filter(|key| replica.store().get(key.as_bytes()).unwrap().is_some()).eq(spared));
    assert_eq!(replica.take_due(Consumer::Reaper, [u64::MAX; 3]).unwrap().0, spared.iter().cloned().collect());
}

#[test]
fn one_delete_makes_only_its_own_key_due() {
    let (replica, mut batch) = (replica(), Batch::new());
    let session = Put { expiry: Some(wall_ms() + 3_600_000), ..value("v", Basis::Local) };
    for number in 0..1000 {
        let key = StorageKey::new(0, format!("session:{number}").as_bytes()).unwrap();
        replica.put(&mut batch, &key, &session, Conflict::Siblings, None, wall_ms()).unwrap();
    }
    replica.submit(batch, false, |result| assert!(result.is_ok()));
    delete(&replica);
    let Reaped { records, bytes, has_more } = reap(&replica, replica.clock.last(), true);
    assert!(records == 1 && bytes < 200 && !has_more);
    assert!(reap(&replica, Hlc::from_ms(wall_ms() + 7_200_000), true).has_more);
}

#[test]
fn an_expired_copy_is_found_once_it_is_due() {
    let (replica, at) = (replica(), wall_ms() + 60_000);
    put(&replica, &Put { expiry: Some(at), ..value("a", Basis::Local) }).unwrap();
    reap(&replica, replica.clock.last(), true);
    let search = |until_ms| {
        let keys = Vec::from_iter(replica.take_due(Consumer::Replacer, [until_ms + 1; 3]).unwrap().0);
        let bounds = DisposalBounds { until_ms, last_contact: Hlc(0) };
        (keys.len(), replica.expired_copies(&keys, bounds, &|copy| copy.expired_ms + 5).unwrap().len())
    };
    assert_eq!([at - 1, at, at + 4, at + 5, at + 6].map(search), [(0, 0), (1, 0), (0, 0), (1, 1), (0, 0)]);
}

#[test]
fn the_reaper_does_not_miss_an_uncommitted_write() {
    let (replica, mut batch) = (replica(), Batch::new());
    let delete = Put { value: None, ..value("", Basis::Local) };
    replica.put(&mut batch, &key(), &delete, Conflict::Siblings, None, wall_ms()).unwrap();
    assert_eq!(reap(&replica, replica.clock.last(), true).records, 1);
}

#[test]
fn a_home_node_refuses_a_copy_that_may_have_been_collected() {
    let replica = with_gc_watermark();
    let old = written([sibling(2, 100, Some("old"))]);
    assert_eq!(merge(&replica, &old, Hlc(99), None), Err(Refusal::Old));
    assert!(!is_stored(&replica) && sums(&replica) == (0, (0, 0), 0));
    // One old sibling is enough to refuse the whole copy.
    let mut both = old.clone();
    both.put(&Default::default(), sibling(3, 101, Some("new")), Conflict::Siblings);
    assert_eq!(merge(&replica, &both, Hlc(0), None), Err(Refusal::Old));
    assert!(!is_stored(&replica));
    assert_eq!(merge(&replica, &written([sibling(3, 101, Some("new"))]), Hlc(0), None), Ok(()));
    assert_eq!(values(&replica.read(&key()).unwrap()), ["new"]);
}

#[test]
fn an_old_value_is_accepted_only_if_the_senders_watermark_is_high_enough() {
    // The copy was read at time 1000, before a delete was applied. The sender's watermark is below this node's.
    let fast = written([sibling(2, 50, Some("x"))]);
    assert_eq!(merge(&with_gc_watermark(), &fast, Hlc(99), None), Err(Refusal::Old));
    for gc_watermark in [WATERMARK, Hlc(101)] {
        let replica = with_gc_watermark();
        assert_eq!(merge(&replica, &fast, gc_watermark, None), Ok(()));
        assert_eq!(
            values(&replica.read(&key()).unwrap()),
            ["x"],
            "the sender is a complete home node with at least this watermark, and still has the value"
        );
    }
}

#[test]
fn a_fallback_node_accepts_a_copy_below_its_watermark() {
    let replica = with_gc_watermark();
    assert_eq!(merge(&replica, &written([sibling(2, 50, Some("kept"))]), Hlc(0), Some(HOME)), Ok(()));
    assert_eq!(values(&replica.read(&key()).unwrap()), ["kept"]);
}

#[test]
fn an_old_copy_of_a_known_value_is_merged_normally() {
    let replica = with_gc_watermark();
    let (old, now) = (sibling(2, 50, Some("old")), sibling(3, 60, Some("now")));
    merge(&replica, &written([old.clone(), now.clone()]), WATERMARK, None).unwrap();
    assert_eq!(merge(&replica, &written([old]), Hlc(0), None), Ok(()), "the local context covers the old value");
    assert_eq!(merge(&replica, &written([now]), Hlc(0), None), Ok(()), "the replica already holds this value");
    assert_eq!(values(&replica.read(&key()).unwrap()), ["now"]);
}

#[test]
fn an_old_copy_does_not_replace_a_damaged_record() {
    let (engine, replica) = engine_and_replica();
    replica.raise_gc_watermark(WATERMARK);
    let damaged = Write::put(Keyspace::Objects, key().as_bytes(), b"not a record");
    engine.commit(&[damaged], false).unwrap();
    let copy = written([sibling(2, 50, Some("x"))]);
    assert_eq!(merge(&replica, &copy, Hlc(0), None), Err(Refusal::Old));
    assert_eq!(replica.read(&key()), Err(Refusal::Damaged));
    assert_eq!(merge(&replica, &copy, WATERMARK, None), Ok(()));
    assert_eq!(replica.read(&key()).unwrap(), copy);
}

#[test]
fn a_node_that_lost_data_accepts_copies_only_from_complete_home_nodes() {
    let replica = replica();
    replica.gc_watermark_unknown();
    let copy = written([sibling(2, 50, Some("x"))]);
    assert_eq!(merge(&replica, &copy, Hlc(0), None), Err(Refusal::Rebuilding));
    assert!(!is_stored(&replica));
    assert_eq!(merge(&replica, &copy, Hlc(1), None), Ok(()));
    let later = written([sibling(3, 60, Some("y"))]);
    assert_eq!(merge(&replica, &later, Hlc(0), None), Err(Refusal::Rebuilding));
    replica.gc_watermark_known();
    assert_eq!(merge(&replica, &later, Hlc(0), None), Ok(()));
    assert_eq!(values(&replica.read(&key()).unwrap()), ["x", "y"]);
}

#[test]
fn reaping_a_record_discards_its_actor() {
    let replica = replica();
    let before = put(&replica, &value("a", Basis::Local)).unwrap();
    delete(&replica);
    assert_eq!((sums(&replica), replica.may_have_garbage()), ((0, (0, 0), 1), true));
    let gc_watermark = replica.read(&key()).unwrap().highest();
    assert_eq!(reap(&replica, gc_watermark, true).records, 1);
    assert!(!is_stored(&replica) && !replica.may_have_garbage());
    assert_eq!(sums(&replica), (0, (0, 0), 0));
    assert_eq!(replica.stats.tombstones_reaped.load(std::sync::atomic::Ordering::Relaxed), 1);
    let after = put(&replica, &value("b", Basis::Local)).unwrap();
    assert_eq!(after.entries().len(), 1);
    assert_ne!(after.entries()[0].0, before.entries()[0].0, "the write uses a new actor");
    assert_eq!(sums(&replica), (1, (1, 0), 0));
}

#[test]
fn a_tombstone_stays_marked_until_it_is_stable_and_this_node_may_reap_it() {
    let replica = replica();
    delete(&replica);
    let highest = replica.read(&key()).unwrap().highest();
    assert_eq!(reap(&replica, Hlc(highest.0 - 1), true).records, 0);
    assert!(is_stored(&replica) && replica.may_have_garbage());
    assert_eq!(reap(&replica, highest, false).records, 0);
    assert!(is_stored(&replica) && replica.may_have_garbage());
    assert_eq!(sums(&replica).2, 1);
    assert_eq!(reap(&replica, Hlc::from_ms(highest.ms() + 60_000), true).records, 1);
    assert!(!is_stored(&replica));
}

#[test]
fn an_expired_value_is_reaped_once_the_watermark_passes_its_expiry_plus_the_drift() {
    let replica = replica();
    let at = wall_ms() + 60_000;
    put(&replica, &Put { expiry: Some(at), ..value("a", Basis::Local) }).unwrap();
    assert_eq!(reap(&replica, Hlc::from_ms(at + 500), true).records, 0);
    assert!(is_stored(&replica) && replica.may_have_garbage());
    assert_eq!(reap(&replica, Hlc::from_ms(at + 501), true).records, 1);
    assert!(!is_stored(&replica) && !replica.may_have_garbage());
}

#[test]
fn a_collected_tombstone_is_not_restored_from_a_peer() {
    let replica = with_gc_watermark();
    let tombstone = written([sibling(2, 100, None)]);
    assert_eq!(merge(&replica, &tombstone, WATERMARK, None), Ok(()));
    assert!(!is_stored(&replica) && sums(&replica).2 == 0);
    assert_eq!(merge(&replica, &written([sibling(2, 101, None)]), WATERMARK, None), Ok(()));
    assert!(is_stored(&replica), "the tombstone is not stable yet");
    assert_eq!(sums(&replica).2, 1);
}

#[test]
fn a_reaped_expired_value_is_not_restored_from_a_peer() {
    let gc_watermark = Hlc::from_ms(1000 + 501);
    let expiring = |expiry_ms| Sibling { expiry: (Hlc(90), Some(expiry_ms)), ..sibling(2, 90, Some("gone")) };
    let at_gc_watermark = || {
        let replica = replica();
        replica.raise_gc_watermark(gc_watermark);
        replica
    };
    let replica = at_gc_watermark();
    assert_eq!(merge(&replica, &written([expiring(1000)]), gc_watermark, None), Ok(()));
    assert!(!is_stored(&replica));
    // A node that already holds the value keeps it until it reaps.
    let holder = super::replica();
    merge(&holder, &written([expiring(1000)]), Hlc(0), None).unwrap();
    holder.raise_gc_watermark(gc_watermark);
    merge(&holder, &written([expiring(1000)]), gc_watermark, None).unwrap();
    assert!(is_stored(&holder));
    // If the expired value has a sibling, only the expired value is dropped, and it does not count as unseen.
    let mut beside = written([expiring(1000)]);
    beside.put(&Default::default(), sibling(3, 95, Some("stays")), Conflict::Siblings);
    assert_eq!(merge(&replica, &beside, gc_watermark, None), Ok(()));
    assert_eq!(replica.read(&key()).unwrap().siblings.len(), 1);
    // The value is accepted if it expires a millisecond later, or if its expiry was set above the GC watermark.
    for taken in [expiring(1001), Sibling { expiry: (Hlc(gc_watermark.0 + 1), Some(1000)), ..expiring(0) }] {
        let replica = at_gc_watermark();
        merge(&replica, &written([taken]), gc_watermark, None).unwrap();
        assert!(is_stored(&replica));
    }
}

#[test]
fn serving_a_frame_returns_the_old_copies_that_need_checking() {
    let replica = with_gc_watermark();
    let (new, old) = (written([sibling(3, 101, Some("new"))]), written([sibling(2, 50, Some("old"))]));
    let other = StorageKey::new(0, b"other").unwrap();
    let write = |key: &StorageKey, object: &Object, sync: bool| {
        let object = object.to_bytes();
        Request::Write { key: key.clone(), object, sync, home: None, gc_watermark: Hlc(0) }
    };
    let requests = vec![write(&other, &new, false), write(&key(), &old, true)];
    let (answers, copies) = serve_frame(&replica, requests, Terms::of(&[Policy::default(); 16]));
    assert!(matches!(answers[..], [Response::Applied { .. }, Response::Refused(Refusal::Old)]));
    assert_eq!(copies, [OldCopy { at: 1, key: key(), object: old, sync: true, is_put: false }]);
    assert!(!is_stored(&replica));
}

#[test]
fn only_stable_siblings_that_no_other_node_holds_are_dropped() {
    let replica = with_gc_watermark();
    merge(&replica, &written([sibling(1, 90, Some("settled"))]), Hlc(0), None).unwrap_err();
    let young = written([sibling(1, WATERMARK.0 + 5, Some("young"))]);
    merge(&replica, &young, WATERMARK, None).unwrap();
    let all = |gc_watermark| replica.settled(&[], None, gc_watermark, &|_, _| true).unwrap().0;
    assert_eq!(all(WATERMARK), []);
    // Another home node's GC watermark may be higher than this node's.
    let higher = Hlc(WATERMARK.0 + 10);
    assert_eq!(all(higher), [key()]);
    assert_eq!(replica.settled(&[], None, higher, &|_, _| false).unwrap().0, [], "another home node has the sibling");
    let forget = |gc_watermark| replica.forget_stable(vec![key()], gc_watermark, &|_, _| true).unwrap();
    assert_eq!(forget(WATERMARK), 0, "the sibling is above this watermark");
    assert!(is_stored(&replica));
    assert_eq!(forget(higher), 1);
    assert!(!is_stored(&replica));
    assert_eq!(sums(&replica), (0, (0, 0), 0));
}

#[test]
fn a_dropped_stable_sibling_does_not_return_after_a_crash() {
    let engine = Arc::new(MemoryEngine::with_crashes());
    let replica = replica_over(engine.clone(), Hlc(0));
    merge(&replica, &written([sibling(1, 90, Some("settled"))]), WATERMARK, None).unwrap();
    replica.store().sync().unwrap();
    assert_eq!(replica.forget_stable(vec![key()], WATERMARK, &|_, _| true).unwrap(), 1);
    engine.crash(0);
    assert!(!is_stored(&replica_over(engine, Hlc(0))), "the removal must be durable");
}

/// Sets a hash field on a replica that lacks the key, and returns its copy.
fn create_hash(replica: &Arc<Replica>, home: Option<NodeTag>) -> Object {
    let work = Work::Write { writes: vec![test_support::put("new", "v")], expiry: None, if_absent: false };
    let change = (&Edit { work, seen: None, is_atomic: false }, Reading::default());
    committed(replica, |batch| replica.edit(batch, &key(), change, Conflict::Siblings, home, wall_ms())).unwrap();
    replica.read(&key()).unwrap()
}

#[test]
fn a_new_collection_does_not_inherit_an_expiry_that_another_replica_has_yet_to_collect() {
    let (mut other, expiry, gc_watermark) = (Home::new(2), Some(wall_ms() + 3_600_000), Hlc::from_ms(10_000));
    other.edit(&[], &test_support::put("old", "v"), 1);
    other.expire(expiry, 2);

    // A fallback node cannot know that the collection is gone.
    let fallback = replica();
    fallback.raise_gc_watermark(gc_watermark);
    assert_eq!(other.object.merged(create_hash(&fallback, Some(HOME)), Conflict::Siblings).expiry(wall_ms()), expiry);

    let expire_field = collection::Change::Expire("old".into(), Some(10));
    other.edit(&[], &collection::Write::Change(collection::Kind::Hash, vec![expire_field]), 3);
    let home = replica();
    merge(&home, &other.object, Hlc(1), None).unwrap();
    home.raise_gc_watermark(gc_watermark);
    reap(&home, gc_watermark, true);
    assert!(!is_stored(&home));
    other.take(&create_hash(&home, None), wall_ms());
    assert_eq!((other.fields(wall_ms()), other.object.expiry(wall_ms())), (vec!["new".to_owned()], None));
}
