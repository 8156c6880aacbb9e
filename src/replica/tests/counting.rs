//! Tests that increments on this node are never lost, even if the node loses its own state.

use super::stability::{sibling, written};
use super::*;
use crate::domain::causality::Dot;
use crate::domain::collection::Kind;
use crate::domain::object::changes::encode_changes;
use crate::domain::object::delta::{Delta, Removed};
use crate::domain::object::sum::Sum;
use crate::domain::object::summary::Summary;
use crate::domain::object::test_support::dot;
use crate::domain::object::{Name, Sibling};
use crate::dynamo::message::operation::Counted;
use crate::dynamo::message::transaction::{self, NewState};

fn try_add(
    replica: &Arc<Replica>,
    amounts: &[i64],
    reading: Reading,
    home: Option<NodeTag>,
) -> Result<Counted, NotStored> {
    let operation = Operation::new(key(), OperationKind::Increment(amounts.into()));
    let others = OtherCopies::Read(reading);
    let stored =
        committed(replica, |batch| replica.apply(batch, &operation, others, (Conflict::Siblings, home), wall_ms()));
    stored.map(|stored| *stored.counted.unwrap())
}

fn add(replica: &Arc<Replica>, amount: i64) -> i64 {
    try_add(replica, &[amount], Reading::default(), None).unwrap().numbers[0].unwrap()
}

fn shown(object: &Object) -> Bytes {
    object.shown_value(wall_ms()).unwrap()
}

/// Returns a read result that came from complete home nodes.
fn shown_by_homes(object: &Object) -> Reading {
    Reading { object: object.clone(), record: None, gc_watermark: Hlc(1), of_home: true }
}

#[test]
fn increments_of_one_incarnation_share_one_entry() {
    let replica = replica();
    assert_eq!([add(&replica, 3), add(&replica, 4)], [3, 7]);
    let object = held(&replica);
    assert_eq!((object.siblings.len(), object.siblings[0].increments.len()), (1, 1));
    assert_eq!(shown(&object), "7");
}

/// An unclean shutdown invalidates the actor for increments too.
#[test]
fn increments_lost_in_a_crash_still_count_on_other_replicas() {
    let (engine, first) = engine_and_replica();
    add(&first, 1);
    let forgotten = engine_state(&engine);
    add(&first, 1);
    let acknowledged_elsewhere = held(&first);
    let unclean = replica_over(forgotten, first.clock.last());
    add(&unclean, 5);
    let whole = held(&unclean).merge(acknowledged_elsewhere, Conflict::Siblings);
    assert_eq!(shown(&whole), "7");
}

/// Returns a new engine with a copy of the test key's current record.
fn engine_state(engine: &Arc<MemoryEngine>) -> Arc<MemoryEngine> {
    let copy = MemoryEngine::new();
    let record = engine.get(Keyspace::Objects, key().as_bytes()).unwrap();
    let write = Write::new(Keyspace::Objects, key().as_bytes(), record);
    copy.commit(&[write], true).unwrap();
    Arc::new(copy)
}

/// F hands off its entry (timestamp 6, sum 3) and deletes it. Its next entry (timestamp 9, sum 1) must not replace the
/// first one.
#[test]
fn increments_that_were_handed_off_still_count() {
    let fallback = replica();
    let home = NodeTag(42);
    try_add(&fallback, &[3], Reading::default(), Some(home)).unwrap();
    let handed_off = held(&fallback);
    fallback.store().commit_barrier().unwrap();
    for kept in fallback.hinted_copies(home, None, 10, 1 << 20).unwrap().kept {
        assert!(fallback.ack_hint(&kept, |_| false, Box::new(|result| assert!(result.is_ok()))).unwrap());
    }
    assert!(held(&fallback).is_empty());
    try_add(&fallback, &[1], shown_by_homes(&handed_off), Some(home)).unwrap();
    assert_eq!(shown(&handed_off.merge(held(&fallback), Conflict::Siblings)), "4");
}

#[test]
fn an_increment_builds_on_the_value_read_from_other_replicas() {
    let (here, there) = (replica(), replica());
    put(&there, &value("40", Basis::Local)).unwrap();
    let counted = try_add(&here, &[2], shown_by_homes(&held(&there)), None).unwrap();
    assert_eq!(counted.numbers.as_slice(), [Some(42)]);
    assert_eq!(held(&here).siblings.len(), 1, "the increment adds an entry to the existing sibling");
    assert!(held(&here).has_entry(&counted.entry) && !held(&there).has_entry(&counted.entry));
}

#[test]
fn increment_rejects_a_non_numeric_value() {
    let replica = replica();
    put(&replica, &value("v", Basis::Local)).unwrap();
    let before = held(&replica);
    let refused = try_add(&replica, &[1], Reading::default(), None);
    assert_eq!(refused, Err(NotStored::Failed(Failure::NotInteger)));
    assert_eq!(held(&replica), before);
}

#[test]
fn an_actor_whose_sum_would_overflow_is_replaced() {
    let replica = replica();
    add(&replica, i64::MAX);
    let mut theirs = held(&replica);
    let later = Hlc(theirs.highest().0 + 1);
    theirs.siblings[0].increments.push((actor(9), later, (-i64::MAX).into()));
    assert_eq!(try_add(&replica, &[5], shown_by_homes(&theirs), None).unwrap().numbers[0], Some(5));
    assert_eq!(add(&replica, 1), 6);
    assert_eq!(held(&replica).siblings[0].increments.len(), 3);
}

fn settled_counter(hlc: u64) -> Object {
    let increments = vec![(actor(9), Hlc(hlc), 3.into())];
    written([Sibling { counter: true, increments, ..sibling(9, hlc, Some("0")) }])
}

/// An increment of a garbage-collected sibling would be acknowledged, and then dropped along with that sibling.
#[test]
fn a_fallback_node_does_not_increment_a_sibling_that_may_have_been_collected() {
    let fallback = replica();
    fallback.raise_gc_watermark(Hlc(100));
    let old = settled_counter(5);
    let from_a_fallback = Reading { object: old.clone(), record: None, gc_watermark: Hlc(0), of_home: false };
    let counted = try_add(&fallback, &[1], from_a_fallback, Some(NodeTag(42))).unwrap();
    assert!(counted.entry.sibling.hlc > Hlc(100) && counted.numbers[0] == Some(4));
    let counted = try_add(&fallback, &[1], shown_by_homes(&old), Some(NodeTag(42))).unwrap();
    assert!(counted.numbers[0] == Some(5));
    let fresh = replica();
    fresh.raise_gc_watermark(Hlc(100));
    let counted = try_add(&fresh, &[1], shown_by_homes(&old), Some(NodeTag(42))).unwrap();
    assert_eq!(counted.entry.sibling.hlc, Hlc(5), "a home node has just returned this sibling");
}

#[test]
fn an_increment_must_reread_if_the_gc_watermark_has_risen() {
    let home = replica();
    home.raise_gc_watermark(Hlc(100));
    let refused = try_add(&home, &[1], shown_by_homes(&settled_counter(5)), None);
    assert_eq!(refused, Err(NotStored::Raced));
    assert!(held(&home).is_empty());
    let now = Reading { gc_watermark: Hlc(100), ..shown_by_homes(&settled_counter(5)) };
    assert_eq!(try_add(&home, &[1], now, None).unwrap().numbers[0], Some(4));
}

/// A node that has lost copies does not know what was garbage-collected. It therefore increments no existing sibling if
/// the quorum read may include a fallback node's copy.
#[test]
fn a_node_that_lost_copies_does_not_increment_a_fallback_nodes_sibling() {
    let fallback = replica();
    fallback.gc_watermark_unknown();
    let from_a_fallback = Reading { gc_watermark: Hlc(0), ..shown_by_homes(&settled_counter(5)) };
    let counted = try_add(&fallback, &[1], from_a_fallback, Some(NodeTag(42))).unwrap();
    assert!(counted.entry.sibling.hlc > Hlc(5), "the increment creates a new sibling");
    let fresh = replica();
    fresh.gc_watermark_unknown();
    let counted = try_add(&fresh, &[1], shown_by_homes(&settled_counter(5)), Some(NodeTag(42))).unwrap();
    assert_eq!(counted.entry.sibling.hlc, Hlc(5), "the read came from home nodes only");
}

#[test]
fn a_locally_collected_tombstone_does_not_block_an_increment() {
    let home = replica();
    home.raise_gc_watermark(Hlc(100));
    let mut deleted = settled_counter(4);
    deleted.overwrite(sibling(9, 5, None));
    assert_eq!(try_add(&home, &[1], shown_by_homes(&deleted), None).unwrap().numbers[0], Some(1));
}

#[test]
fn an_increment_ignores_a_flushed_value() {
    let replica = replica();
    add(&replica, 3);
    let line = [(ME, replica.clock.last())].into_iter().collect();
    let lines = [(0, line)].into_iter().collect();
    let before = held(&replica);
    replica.apply_flush(&lines);
    assert_eq!(try_add(&replica, &[1], shown_by_homes(&before), None).unwrap().numbers[0], Some(1));
    assert_eq!(shown(&held(&replica)), "1");
    let fresh = super::replica();
    fresh.apply_flush(&lines);
    assert_eq!(
        try_add(&fresh, &[1], shown_by_homes(&before), None).unwrap().numbers[0],
        Some(1),
        "a node that never held the value ignores it too"
    );
}

/// A catch-up can bring the result of a committed transaction before its changes arrive.
#[test]
fn a_copy_that_has_overwritten_an_increment_accepts_the_committed_changes_that_did_so() {
    let hash = |dot: Dot, increments| {
        let name = Some(Name { kind: Kind::Hash, name: Bytes::from_static(b"field") });
        let field = Sibling { name, increments, ..Sibling::new(dot, NodeTag(1), Some(Bytes::from_static(b"1")), None) };
        Object { context: Context::from_iter([(dot.actor, dot.hlc)]), siblings: vec![field], ..Object::default() }
    };
    let base = hash(dot(1, 10), vec![(dot(2, 20).actor, Hlc(20), Sum::Integer(5))]);
    let result = hash(dot(1, 30), Vec::new());
    let removed = base.clone().into_held().siblings.iter().map(Removed::of).collect();
    let delta = Delta { actor_epoch: Hlc(0), removed, written: result.clone().into_held() };
    let changes = encode_changes(&Summary::of(&base, &key()), &[delta]);
    let write = transaction::Write { key: key(), state: NewState::Changes(changes), gc_watermark: Hlc(1) };
    let (replica, mut batch) = (replica(), Batch::new());
    assert_eq!(replica.force_committed(&mut batch, &write, Conflict::Siblings), Err(Refusal::Lacks));
    replica.merge(&mut batch, &key(), result.clone(), Hlc(1), Conflict::Siblings, None).unwrap();
    assert_eq!(replica.force_committed(&mut batch, &write, Conflict::Siblings), Ok(()));
    replica.submit(batch, false, |result| assert!(result.is_ok()));
    assert_eq!(held(&replica), result);
}
