//! Tests increments, and how counters merge.

use super::*;
use crate::domain::causality::Context;
use crate::domain::object::test_support::{actor, concurrent, sibling};

const NOW_MS: u64 = 1_000;

fn holding(value: &'static str, node: u64, hlc: u64) -> Object {
    concurrent([sibling(node, hlc, Some(value), None)])
}

fn increment_by(node: u64, hlc: u64, amounts: &[i64]) -> Increment<'_> {
    Increment { amounts, actor: actor(node), writer: NodeTag(node), timestamp: Hlc(hlc), now_ms: NOW_MS, tracks: false }
}

fn try_add(object: &mut Object, node: u64, hlc: u64, amounts: &[i64]) -> Result<(Numbers, Entry), NotAdded> {
    object.increment(&increment_by(node, hlc, amounts), Conflict::Siblings, |_| false)
}

fn add(object: &mut Object, node: u64, hlc: u64, amount: i64) -> Option<i64> {
    try_add(object, node, hlc, &[amount]).unwrap().0[0]
}

fn shown(object: &Object) -> String {
    String::from_utf8(object.shown_value(NOW_MS).unwrap().to_vec()).unwrap()
}

fn merged(a: &Object, b: &Object) -> Object {
    a.clone().merge(b.clone(), Conflict::Siblings)
}

#[test]
fn counter_starts_at_zero_and_keeps_one_sibling() {
    let mut object = Object::default();
    assert_eq!(add(&mut object, 1, 5, 3), Some(3));
    assert_eq!(add(&mut object, 2, 6, -10), Some(-7));
    assert_eq!((object.siblings.len(), shown(&object).as_str()), (1, "-7"));
    assert_eq!(object.context.entries().len(), 1, "an increment creates no dot");
}

#[test]
fn concurrently_created_counters_read_as_their_sum() {
    let (mut a, mut b) = (Object::default(), Object::default());
    add(&mut a, 1, 5, 3);
    add(&mut b, 2, 6, 4);
    let mut both = merged(&a, &b);
    assert_eq!((both.siblings.len(), shown(&both).as_str()), (2, "7"));
    assert_eq!(add(&mut both, 1, 9, 1), Some(8));
    assert_eq!(both.shown_values(NOW_MS).collect::<Vec<_>>(), ["8"]);
    both.put(&Context::new(), sibling(3, 10, Some("other"), None), Conflict::Siblings);
    assert_eq!(both.shown_values(NOW_MS).collect::<Vec<_>>(), ["8", "other"]);
    assert_eq!(shown(&both), "other");
}

#[test]
fn incrementing_a_string_keeps_its_expiry() {
    let mut object = concurrent([sibling(1, 5, Some("41"), Some(NOW_MS + 1))]);
    assert_eq!(add(&mut object, 2, 6, 1), Some(42));
    assert_eq!((shown(&object).as_str(), object.siblings[0].expiry), ("42", (Hlc(5), Some(NOW_MS + 1))));
    assert_eq!(object.shown_value(NOW_MS + 1), None);
}

#[test]
fn increment_restarts_from_zero_after_expiry_or_deletion() {
    let mut object = concurrent([sibling(1, 5, Some("41"), Some(NOW_MS)), sibling(2, 6, None, None)]);
    let old = object.clone();
    assert_eq!(add(&mut object, 3, 7, 1), Some(1));
    assert_eq!(merged(&old, &object), object);
}

#[test]
fn increment_rejects_non_numeric_value() {
    for value in ["", "abc", "007", " 1", "1.0", "9223372036854775808"] {
        let mut object = holding(value, 1, 5);
        assert_eq!(try_add(&mut object, 2, 6, &[1]), Err(NotAdded::NotInteger), "{value:?}");
        assert_eq!(object, holding(value, 1, 5));
    }
}

#[test]
fn overflowing_amount_is_skipped_and_the_others_are_applied() {
    let mut object = holding("9223372036854775806", 1, 5);
    let (numbers, _) = try_add(&mut object, 2, 6, &[1, 1, -2]).unwrap();
    assert_eq!(numbers.as_slice(), [Some(i64::MAX), None, Some(i64::MAX - 2)]);
    assert_eq!(shown(&object), (i64::MAX - 2).to_string());
    assert_eq!(try_add(&mut object, 2, 7, &[3]), Err(NotAdded::Overflow));
    assert_eq!(try_add(&mut holding("-9223372036854775808", 1, 5), 2, 6, &[-1]), Err(NotAdded::Overflow));
}

#[test]
fn merged_sum_can_exceed_64_bits_and_return_to_range() {
    let base = holding("9223372036854775806", 1, 5);
    let (mut a, mut b) = (base.clone(), base);
    add(&mut a, 1, 6, 1);
    add(&mut b, 2, 6, 1);
    let mut both = merged(&a, &b);
    assert_eq!(shown(&both), "9223372036854775808");
    assert_eq!(try_add(&mut both, 3, 7, &[1]), Err(NotAdded::Overflow));
    assert_eq!(add(&mut both, 3, 7, -1), Some(i64::MAX));
}

#[test]
fn overflow_of_an_actors_sum_requires_a_new_actor() {
    let mut object = Object::default();
    add(&mut object, 1, 5, i64::MAX);
    add(&mut object, 2, 6, -i64::MAX);
    assert_eq!(try_add(&mut object, 1, 7, &[1]), Err(NotAdded::ActorFull));
    assert_eq!(shown(&object), "0");
    assert_eq!(add(&mut object, 3, 7, 1), Some(1));
}

/// A fallback node F hands off its entry (F → 6, sum 3) and deletes its copy. It then writes (F → 9, sum 1).
#[test]
fn reusing_an_actor_after_handoff_would_lose_increments() {
    let mut kept = Object::default();
    add(&mut kept, 1, 6, 3);
    let mut again = kept.clone();
    again.siblings[0].increments.clear();
    let mut with_old_actor = again.clone();
    add(&mut with_old_actor, 1, 9, 1);
    assert_eq!(shown(&merged(&kept, &with_old_actor)), "1", "reusing the actor loses its earlier sum");
    let new_actor = Actor { node: NodeTag(1), actor_epoch: Hlc(9) };
    let increment = Increment { actor: new_actor, now_ms: 0, ..increment_by(1, 9, &[1]) };
    again.increment(&increment, Conflict::Siblings, |_| false).unwrap();
    assert_eq!(shown(&merged(&kept, &again)), "4");
}

#[test]
fn possibly_collected_sibling_is_neither_incremented_nor_replaced() {
    let mut object = Object::default();
    add(&mut object, 1, 5, 3);
    let increment = increment_by(2, 9, &[1]);
    let (numbers, entry) = object.increment(&increment, Conflict::Siblings, |old| old.dot.hlc <= Hlc(7)).unwrap();
    assert_eq!((numbers.as_slice(), entry.sibling.hlc), ([Some(4)].as_slice(), Hlc(9)));
    object.siblings.remove(0);
    assert_eq!(shown(&object), "1", "the increment survives the removal of the old sibling");
}

#[test]
fn increment_still_counts_as_applied_after_its_sibling_is_overwritten() {
    let mut object = Object::default();
    let (_, first) = try_add(&mut object, 1, 5, &[3]).unwrap();
    let before = object.clone();
    let (_, entry) = try_add(&mut object, 1, 6, &[3]).unwrap();
    assert!(object.has_entry(&entry) && object.has_entry(&first));
    assert!(!before.has_entry(&entry) && before.has_entry(&first));
    assert!(!Object::<Bytes>::default().has_entry(&first));
    object.overwrite(sibling(2, 9, None, None));
    assert!(object.has_entry(&entry));
}

#[test]
fn sum_excludes_expired_siblings() {
    let (mut a, mut b) = (Object::default(), Object::default());
    add(&mut a, 1, 5, 3);
    a.expire(0, Hlc(6), Some(NOW_MS));
    add(&mut b, 2, 6, 4);
    assert_eq!(shown(&merged(&a, &b)), "4");
}
