//! Compares lazy expiry with what Redis would hold. Times are in milliseconds.

use super::*;
use crate::domain::causality::{Actor, Hlc, NodeTag};
use crate::domain::collection::{self, Change, Kind, Member, Write};
use crate::domain::object::Object;
use crate::domain::object::delta::{Block, hash, replay};
use crate::domain::object::record::Record;
use crate::domain::object::summary::Summary;
use crate::domain::object::test_support::{editor_of, key, put, remove};
use crate::domain::object::value::Held;
use crate::domain::policy::Conflict;
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeSet;

fn dot(node: usize, now_ms: u64) -> Dot {
    Dot { hlc: Hlc::from_ms(now_ms), actor: Actor { node: NodeTag(node as u64 + 1), actor_epoch: Hlc(1) } }
}

fn edit(object: &mut Object<Held>, write: &Write, Dot { hlc, actor }: Dot) {
    let mut timestamp = |above: Hlc| Some(hlc.max(Hlc(above.0 + 1)));
    let mut editor = editor_of(actor, hlc.ms(), &mut timestamp);
    object.edit(write, None, &mut editor).unwrap();
}

fn take(object: &mut Object<Held>, copy: Object<Held>, now_ms: u64) {
    *object = object.merged(copy, Conflict::Siblings);
    object.end_expired(now_ms);
}

fn fields(object: &Object<Held>, now_ms: u64) -> BTreeSet<Bytes> {
    match object.held(now_ms) {
        collection::Held::Collection(hash) => hash.members.into_iter().map(|member| member.name).collect(),
        _ => BTreeSet::new(),
    }
}

fn index(object: &Object<Held>, now_ms: u64) -> Option<Indexed> {
    Indexed::of_object(object, None).filter(|indexed| !indexed.is_over(now_ms))
}

/// Changes an object through its index, and checks that the deltas and the summary agree with the result.
fn by_index(
    object: &mut Object<Held>,
    now_ms: u64,
    change: impl FnOnce(&mut Indexed) -> Option<Vec<Delta>>,
) -> Option<Vec<Delta>> {
    let mut indexed = index(object, now_ms)?;
    let base = indexed.record().unwrap().encode();
    let (deltas, mut block) = (change(&mut indexed)?, Block::behind(hash(&base)));
    deltas.iter().for_each(|delta| _ = block.push(delta));
    *object = replay(Record::decode(&base).unwrap(), &[block.sealed().into()]).unwrap().object;
    assert_eq!((&indexed.record().unwrap().object, indexed.summary(&key())), (&*object, Summary::of(object, &key())));
    Some(deltas)
}

#[test]
fn a_deadline_before_its_own_timestamp_is_set_through_the_index() {
    let mut object = Object::default();
    edit(&mut object, &put("field", "value"), dot(0, 10));
    assert!(by_index(&mut object, 20, |indexed| indexed.expire(dot(0, 30), Some(21))).is_some());
    assert_eq!([20, 21].map(|now_ms| fields(&object, now_ms).len()), [1, 0]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1024))]

    /// Each command runs on one home node after reading another, and is stored on two. Any earlier copy may arrive at
    /// any time.
    #[test]
    fn sequential_commands_expire_as_in_redis_despite_stale_copies(
        steps in proptest::collection::vec((0u8..11, 0u64..4, 1u64..20, 0usize..3, 1usize..3, 1usize..3, 0usize..120), 1..60),
    ) {
        let (mut homes, mut old) = (<[Object<Held>; 3]>::default(), Vec::<Object<Held>>::new());
        let (mut model, mut until, mut now_ms) = (BTreeSet::new(), None, 0);
        for (command, number, passed, at, read, written, late) in steps {
            now_ms += passed;
            if model.is_empty() || until.is_some_and(|until| until <= now_ms) {
                (model, until) = (BTreeSet::new(), None);
            }
            let read = homes[(at + read) % 3].clone();
            let (home, name) = (&mut homes[at], number.to_string());
            let reconciled = by_index(home, now_ms, |own| {
                let outline = own.outline(&key())?;
                own.merge_difference(&key(), &outline, index(&read, now_ms)?.difference(&key(), &outline)?)
            });
            if reconciled.is_none() {
                take(home, read, now_ms);
            }
            if let Some(mut copy) = old.get(late).cloned() {
                copy.end_expired(now_ms);
                take(home, copy, now_ms);
            }
            prop_assert_eq!((&fields(home, now_ms), home.expiry(now_ms)), (&model, until));
            let (before, mut sent) = (Summary::of(home, &key()), None);
            match command {
                0..3 => {
                    edit(home, &put(&name, "1"), dot(at, now_ms));
                    model.insert(Bytes::from(name));
                }
                3 => {
                    edit(home, &remove(&name), dot(at, now_ms));
                    model.remove(name.as_bytes());
                }
                _ if model.is_empty() => {}
                _ => {
                    until = (command < 10).then(|| now_ms + if command < 8 { 50 } else { 10 + 40 * number });
                    sent = by_index(home, now_ms, |own| own.expire(dot(at, now_ms), until)).unwrap().pop();
                }
            }
            let (copy, other) = (home.clone(), &mut homes[(at + written) % 3]);
            let was_same = other.digest(&key()) == before.digest;
            match by_index(other, now_ms, |other| other.apply(&key(), &before, vec![sent?])) {
                Some(_) => prop_assert!(!was_same || other.digest(&key()) == copy.digest(&key())),
                None => take(other, copy.clone(), now_ms),
            }
            old.push(copy);
        }
    }
}

fn one_field() -> Indexed {
    let mut object = Object::default();
    edit(&mut object, &put("f", "1"), dot(0, 1));
    index(&object, 1).unwrap()
}

#[test]
fn sliding_expiry_rewrites_members_once_per_ttl() {
    let mut indexed = one_field();
    let rewrites = |now_ms: &u64| indexed.expire(dot(0, *now_ms), Some(now_ms + 100)).unwrap().len() > 1;
    assert_eq!((10..400).filter(rewrites).collect::<Vec<_>>(), [10, 110, 210, 310]);
}

#[test]
fn a_rewritten_expiry_matches_the_whole_object_and_logs_no_member() {
    let mut object = Object::default();
    let field = |number: usize| Change::Put(Member { name: number.to_string().into(), value: "1".into() });
    edit(&mut object, &Write::Change(Kind::Hash, (0..2000).map(field).collect()), dot(0, 1));
    let mut whole = object.clone();
    let deltas = by_index(&mut object, 10, |own| own.expire(dot(0, 10), Some(110))).unwrap();
    whole.expire(10, Hlc::from_ms(10), Some(110));
    assert_eq!(object.siblings, whole.siblings);
    assert!(deltas.iter().all(|delta| delta.written.siblings.is_empty()));
}

/// A fallback node extends the key's expiry before it passes. That node has never seen field f, whose own register has
/// already expired.
#[test]
fn later_expiry_applies_to_members_kept_alive_by_the_key_register() {
    let (mut indexed, mut fallback) = (one_field(), Object::default());
    indexed.expire(dot(0, 10), Some(110)).and(indexed.expire(dot(0, 100), Some(200))).unwrap();
    edit(&mut fallback, &put("g", "1"), dot(1, 150));
    fallback.expire(151, Hlc::from_ms(151), Some(251));
    let home = indexed.record().unwrap().object;
    for (mut own, other) in [(home.clone(), fallback.clone()), (fallback, home)] {
        take(&mut own, other, 220);
        assert_eq!([250, 251].map(|now_ms| fields(&own, now_ms).len()), [2, 0]);
    }
}

#[test]
fn replica_that_caught_up_accepts_delayed_deltas() {
    let mut indexed = one_field();
    let before = indexed.summary(&key());
    let first = indexed.expire(dot(0, 10), Some(110)).unwrap().split_off(1);
    indexed.expire(dot(0, 20), Some(120)).unwrap();
    let record = indexed.record().unwrap();
    assert!(indexed.apply(&key(), &before, first).is_some());
    assert_eq!(indexed.record().unwrap(), record);
}
