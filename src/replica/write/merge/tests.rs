//! Compares merges of large collections without the key's lock with the same merges under the lock.

use super::*;
use crate::domain::collection::{Change, Kind, Member};
use crate::replica::tests::{committed, key, replica};
use crate::replica::write::overwrite::tests::{edit_as, held};
use crate::storage::commit::paged::deltas::IndexState;
use proptest::prelude::*;
use std::sync::Arc;

/// The number of fields that makes a hash count as slow to merge.
pub(in crate::replica::write) const FIELDS: usize = 300;

const HOME: NodeTag = NodeTag(7);

fn terms(home: Option<NodeTag>) -> Terms {
    Terms { gc_watermark: Hlc(1), is_put: false, conflict: Conflict::Siblings, home }
}

/// Returns the object after `node` has written or removed these fields.
pub(in crate::replica::write) fn edited(mut object: Object, node: u64, fields: &[(usize, bool)]) -> Object {
    for (field, is_written) in fields {
        let (name, value) = (field.to_string().into(), Bytes::from_static(&[b'v'; 1000]));
        let change = if *is_written { Change::Put(Member { name, value }) } else { Change::Remove(name) };
        edit_as(node, &mut object, Kind::Hash, vec![change]);
    }
    object
}

pub(in crate::replica::write) fn hash(node: u64, fields: usize) -> Object {
    edited(Object::default(), node, &(0..fields).map(|field| (field, true)).collect::<Vec<_>>())
}

fn merge_locked(replica: &Arc<Replica>, copy: &Object, home: Option<NodeTag>) {
    let copy = (Incoming::Whole(copy.clone().into_held()), copy.encoded_bytes());
    committed(replica, |batch| replica.merge_locked(batch, &key(), copy, terms(home))).unwrap();
}

/// Merges a put without the shortcuts for encoded copies.
pub(in crate::replica::write) fn merge_put(replica: &Replica, key: &StorageKey, copy: Object) {
    replica.merge_whole(&mut Batch::new(), key, copy, Terms { is_put: true, ..terms(None) }).unwrap();
}

pub(in crate::replica::write) fn holding(object: &Object) -> Arc<Replica> {
    let replica = replica();
    merge_locked(&replica, object, None);
    replica
}

fn changes() -> impl Strategy<Value = Vec<(usize, bool)>> {
    prop::collection::vec((FIELDS - 4..FIELDS + 4, any::<bool>()), 0..5)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn merging_a_copy_as_a_difference_matches_a_locked_merge(
        (own, its) in (changes(), changes()),
        (expires, is_hinted, is_rebuilding) in any::<(bool, bool, bool)>(),
    ) {
        let mut common = hash(1, FIELDS);
        if expires {
            common.expire(wall_ms(), Hlc(common.highest().0 + 1), Some(wall_ms() + 3_600_000));
        }
        let (own, copy, home) = (edited(common.clone(), 2, &own), edited(common, 3, &its), is_hinted.then_some(HOME));
        let (replica, model) = (holding(&own), holding(&own));
        merge_locked(&model, &copy, home);
        if is_rebuilding {
            replica.start_rebuild();
        }
        committed(&replica, |batch| replica.merge_whole(batch, &key(), copy, terms(home))).unwrap();
        prop_assert!(matches!(replica.index_state(&key()), IndexState::Warm(_)), "a new record has no index yet");
        prop_assert_eq!((held(&replica), replica.hinted_homes()), (held(&model), model.hinted_homes()));
    }

    #[test]
    fn writing_a_first_copy_directly_to_pages_matches_a_locked_merge(
        changes in changes(),
        (expires, is_hinted, is_settled) in any::<(bool, bool, bool)>(),
    ) {
        let (mut copy, home) = (edited(hash(1, FIELDS), 2, &changes), is_hinted.then_some(HOME));
        if expires {
            copy.expire(wall_ms(), Hlc(copy.highest().0 + 1), Some(wall_ms() + 3_600_000));
        }
        let (replica, model) = (replica(), replica());
        let terms = Terms { gc_watermark: if is_settled { copy.highest() } else { Hlc(1) }, ..terms(home) };
        [&replica, &model].into_iter().for_each(|replica| replica.raise_gc_watermark(terms.gc_watermark));
        let whole = (Incoming::Whole(copy.clone().into_held()), copy.encoded_bytes());
        committed(&model, |batch| model.merge_locked(batch, &key(), whole, terms)).unwrap();
        committed(&replica, |batch| replica.merge_whole(batch, &key(), copy, terms)).unwrap();
        prop_assert!(replica.store.stats().pages_written > 0);
        prop_assert_eq!((held(&replica), replica.hinted_homes()), (held(&model), model.hinted_homes()));
    }

    #[test]
    fn a_record_built_without_the_lock_keeps_concurrent_writes(
        (fields, meanwhile) in (0..3usize, changes()),
        is_hinted in any::<bool>(),
    ) {
        let (own, copy, home) = (hash(2, fields), hash(1, FIELDS), is_hinted.then_some(HOME));
        let (replica, model) = (holding(&own), holding(&own));
        let (seen, later) = (replica.store.get(key().as_bytes()).unwrap(), edited(own, 2, &meanwhile));
        [&replica, &model].into_iter().for_each(|replica| merge_locked(replica, &later, None));
        merge_locked(&model, &copy, home);
        let copy = (copy.clone().into_held(), copy.encoded_bytes());
        committed(&replica, |batch| replica.merge_beforehand(batch, &key(), seen, copy, terms(home))).unwrap();
        prop_assert_eq!((held(&replica), replica.hinted_homes()), (held(&model), model.hinted_homes()));
    }
}

#[test]
fn a_difference_does_not_resurrect_garbage_collected_members() {
    let own = hash(2, FIELDS);
    let old = edited(own.clone(), 1, &[(FIELDS, true)]);
    let replica = holding(&own);
    replica.raise_gc_watermark(old.highest());
    let merged = committed(&replica, |batch| replica.merge_whole(batch, &key(), old, terms(None)));
    assert_eq!((merged, held(&replica)), (Err(Refusal::Old), own));
}

#[test]
fn a_first_copy_below_the_gc_watermark_is_refused() {
    let (old, replica) = (hash(1, FIELDS), replica());
    replica.raise_gc_watermark(old.siblings[0].dot.hlc);
    let merged = committed(&replica, |batch| replica.merge_whole(batch, &key(), old, terms(None)));
    assert_eq!((merged, held(&replica)), (Err(Refusal::Old), Object::default()));
}

#[test]
fn a_batch_that_builds_on_an_uncommitted_first_copy_commits_its_pages_too() {
    let first = hash(1, FIELDS);
    let (replica, later, mut unsubmitted) = (replica(), edited(first.clone(), 1, &[(7, false)]), Batch::new());
    replica.merge_whole(&mut unsubmitted, &key(), first, terms(None)).unwrap();
    committed(&replica, |batch| replica.merge_whole(batch, &key(), later, terms(None))).unwrap();
    replica.store.commit_barrier().unwrap();
    assert_eq!(replica.store.uncommitted_keys(), Vec::<Bytes>::new());
}

#[test]
fn a_hinted_collection_is_deleted_only_after_its_latest_version_is_delivered() {
    let replica = replica();
    let (first, given) = (hash(1, FIELDS), || replica.hinted_copies(HOME, None, 1, 1).unwrap().kept.remove(0));
    let acked = |kept, stays: bool| replica.ack_hint(&kept, |_| stays, Box::new(drop)).unwrap();
    merge_locked(&replica, &first, Some(HOME));
    let (outdated, later) = (given(), edited(first, 1, &[(7, false)]));
    merge_locked(&replica, &later, Some(HOME));
    assert!(!acked(outdated, false));
    assert!(acked(given(), true) && held(&replica) == later);
    merge_locked(&replica, &later, Some(HOME));
    assert!(acked(given(), false) && held(&replica).is_empty());
}
