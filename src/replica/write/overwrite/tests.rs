//! Compares overwriting a collection through its index with overwriting the whole collection.

use super::*;
use crate::domain::collection::{self, Change, Collection, Evaluator, Kind, Member, Write};
use crate::domain::object::test_support::{actor, editor_of};
use crate::dynamo::merkle::tree::Run;
use crate::replica::clock::wall_ms;
use crate::replica::tests::{committed, key, replica};
use crate::replica::write::indexed::tests::EVALUATOR;
use bytes::Bytes;
use proptest::prelude::*;
use std::sync::Arc;

/// Applies changes to a collection as another node does, with timestamps from the wall clock.
pub(in crate::replica::write) fn edit_as(node: u64, object: &mut Object, kind: Kind, changes: Vec<Change>) {
    let now_ms = wall_ms();
    let mut timestamp = |above: Hlc| Some(Hlc(above.0 + 1).max(Hlc::from_ms(now_ms)));
    object.edit(&Write::Change(kind, changes), None, &mut editor_of(actor(node), now_ms, &mut timestamp)).unwrap();
}

fn edit(object: &mut Object, changes: impl Iterator<Item = Change>) {
    edit_as(9, object, Kind::Hash, changes.collect());
}

fn field(number: usize) -> Change {
    Change::Put(Member { name: number.to_string().into(), value: Bytes::from_static(&[b'v'; 40]) })
}

/// A large hash as a reader saw it, and the same hash after further changes.
fn history(expires: bool, added: usize, removes: bool) -> (Object, Object) {
    let mut seen = Object::default();
    edit(&mut seen, (0..300).map(field));
    if expires {
        seen.expire(wall_ms(), Hlc(seen.highest().0 + 1), Some(wall_ms() + 3_600_000));
    }
    let mut now = seen.clone();
    edit(&mut now, (298..298 + added).map(field).chain(removes.then(|| Change::Remove("7".into()))));
    (seen, now)
}

/// Creates a home node that stores this object and has loaded its index.
fn holding(object: &Object) -> Arc<Replica> {
    let replica = replica();
    replica.set_evaluator(Evaluator { evaluate: |_, _, _| panic!("no command is run"), ..EVALUATOR });
    committed(&replica, |batch| replica.merge(batch, &key(), object.clone(), Hlc(1), Conflict::Siblings, None))
        .unwrap();
    assert!(replica.summary_indexed(&key(), wall_ms()).is_some());
    replica
}

/// Returns a replica's copy, after checking that its Merkle tree and counts match a recount.
pub(in crate::replica::write) fn held(replica: &Replica) -> Object {
    let sums = || {
        (replica.trees.sums(0, &[Run { bits: 0, index: 0 }]), replica.keyspace(0), replica.gc_candidates.tombstones())
    };
    let kept = sums();
    replica.count_all().unwrap();
    assert_eq!(kept, sums());
    replica.read(&key()).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn an_indexed_put_and_its_replication_match_the_general_path(
        (expires, added, removes) in (any::<bool>(), 0..4usize, any::<bool>()),
        (is_given, is_delete, is_newest, other_lags) in any::<(bool, bool, bool, bool)>(),
    ) {
        let (seen, now) = history(expires, added, removes);
        let conflict = if is_newest { Conflict::Newest } else { Conflict::Siblings };
        let (own, its) = if other_lags { (&now, &seen) } else { (&seen, &now) };
        let (writer, other) = (holding(own), holding(its));
        let basis = if is_given { Basis::given(seen.context.clone()) } else { Basis::Local };
        let put = Put { value: (!is_delete).then(|| "string".into()), expiry: None, basis, id: None };
        let stored = committed(&writer, |batch| writer.put_indexed(batch, &key(), &put, conflict, wall_ms()));
        let copy = Object::decode(&stored.unwrap().unwrap().object.unwrap()).unwrap();
        let mut whole = own.clone();
        let context = if is_given { &seen.context } else { &own.context };
        whole.put(context, copy.siblings.last().unwrap().clone(), conflict);
        prop_assert_eq!((&held(&writer), &copy), (&whole, &whole));

        let is_taken = committed(&other, |batch| other.merge_over_index(batch, &key(), &copy.clone().into_held(), conflict));
        prop_assert!(is_taken || copy.has_members());
        prop_assert_eq!(held(&other), if is_taken { its.merged(copy, conflict) } else { its.clone() });
    }

    #[test]
    fn an_indexed_replacement_and_its_replication_match_the_general_path(
        (expires, added, removes) in (any::<bool>(), 0..4usize, any::<bool>()),
        (members, new_expires, other_lags) in (prop::sample::select(vec![0, 1, 400]), any::<bool>(), any::<bool>()),
    ) {
        let (seen, now) = history(expires, added, removes);
        let (own, its) = if other_lags { (&now, &seen) } else { (&seen, &now) };
        let (writer, other) = (holding(own), holding(its));
        let members = (0..members).map(|number| Member { name: format!("{number:030}").into(), value: Bytes::new() });
        let write = Write::Replace(collection::Held::Collection(Collection::new(Kind::Set, members.collect())));
        let expiry = new_expires.then(|| wall_ms() + 60_000);
        let work = Work::Write { writes: vec![write.clone()], expiry, if_absent: false };
        let edit = Edit { work, seen: None, is_atomic: false };
        let stored = committed(&writer, |batch| writer.edit_indexed(batch, &key(), &edit, true, wall_ms()));
        let stored = stored.unwrap().unwrap();
        let copy = Object::decode(&stored.object.unwrap()).unwrap();

        // Edits the whole collection with the same timestamps.
        let (mut whole, actor) = (own.clone(), copy.siblings[0].dot.actor);
        let register = Some(stored.first).filter(|first| *first != copy.siblings[0].dot.hlc);
        let mut timestamps = register.into_iter().chain(copy.siblings.iter().map(|sibling| sibling.dot.hlc));
        let mut timestamp = |_| timestamps.next();
        whole.edit(&write, expiry, &mut editor_of(actor, wall_ms(), &mut timestamp)).unwrap();
        prop_assert_eq!((&held(&writer), &copy), (&whole, &whole));

        let is_taken = committed(&other, |batch| other.merge_over_index(batch, &key(), &copy.clone().into_held(), Conflict::Siblings));
        prop_assert!(is_taken || (!other_lags && added > 0));
        prop_assert_eq!(held(&other), if is_taken { its.merged(copy, Conflict::Siblings) } else { its.clone() });
    }
}

#[test]
fn a_watched_collection_is_changed_or_deleted_only_if_it_is_untouched() {
    let (seen, mut later) = history(false, 0, true);
    let watched = WatchVersion::of(&key(), &later, wall_ms(), Hlc(0));
    let untouched = later.clone();
    edit(&mut later, [Change::Remove("8".into())].into_iter());
    let change =
        Work::Write { writes: vec![Write::Change(Kind::Hash, vec![field(1)])], expiry: None, if_absent: false };
    let string = vec![Write::Replace(collection::Held::String("string".into()))];
    for work in [change, Work::deletion(), Work::Write { writes: string, expiry: None, if_absent: false }] {
        for (object, is_touched) in [(&untouched, false), (&later, true), (&seen, true)] {
            let (replica, edit) =
                (holding(object), Edit { work: work.clone(), seen: Some(watched.clone()), is_atomic: false });
            let edited = committed(&replica, |batch| replica.edit_indexed(batch, &key(), &edit, true, wall_ms()));
            assert_eq!(matches!(edited, Some(Ok(_))), !is_touched, "{work:?}");
            assert_eq!(held(&replica) == *object, is_touched);
            assert_eq!(held(&replica).has_members(), is_touched || !(work.deletes() || work.replaces()));
        }
    }
}
