//! Compares merges in pieces with merges of whole objects.

use super::*;
use crate::domain::collection::{AccessPattern, Change, Kind, Member, Request, score, score_bytes};
use crate::replica::tests::{committed, key, replica};
use crate::replica::write::merge::tests::holding;
use crate::replica::write::overwrite::tests::{edit_as, held};
use crate::storage::engine::Keyspace;
use proptest::prelude::*;
use std::ops::ControlFlow;

/// With names of 20 KB, this many members produce five pieces and two sorted runs of scores.
const MEMBERS: usize = 250;
const ARRIVAL: Arrival =
    Arrival { gc_watermark: Hlc(1), drops_forgotten: false, conflict: Conflict::Siblings, home: None };

fn name(number: usize) -> Bytes {
    format!("{number:04}").repeat(5000).into()
}

fn put(number: usize, score: usize) -> Change {
    Change::Put(Member { name: name(number), value: score_bytes(score as f64) })
}

fn edited(mut object: Object, node: u64, changes: Vec<Change>) -> Object {
    edit_as(node, &mut object, Kind::SortedSet, changes);
    object
}

fn sorted_set() -> Object {
    edited(Object::default(), 1, (0..MEMBERS).map(|number| put(number, number % 7)).collect())
}

fn index(object: &Object) -> Indexed {
    Indexed::of_object(&object.clone().into_held(), None).unwrap()
}

/// Starts a merge and feeds it every piece of a copy. Each piece is encoded and decoded on the way.
fn staged(replica: &Arc<Replica>, copy: &Object, arrival: Arrival) -> Result<PiecewiseMerge, NotMerged> {
    let source = index(copy);
    let (mut merge, mut next) = (PiecewiseMerge::begin(replica, &key(), source.head(&key()), arrival)?, Some(0));
    while let Some(offset) = next {
        let encoded = source.piece(&[], offset).unwrap().encode();
        assert!(encoded.len() < 2 * whole_bytes_max());
        next = merge.feed(Piece::decode(&encoded.into()).unwrap())?;
    }
    Ok(merge)
}

fn merge_whole(replica: &Arc<Replica>, copy: &Object) {
    committed(replica, |batch| replica.merge_arrival(batch, &key(), copy.clone(), ARRIVAL)).unwrap();
}

fn stored_entries(replica: &Replica) -> usize {
    let mut count = 0;
    let mut visit = |_: &[u8], _: &[u8]| {
        count += 1;
        ControlFlow::Continue(())
    };
    replica.store.engine().scan(Keyspace::Objects, &[], None, &mut visit).unwrap();
    count
}

fn by_score(indexed: &Indexed) -> Vec<(Option<f64>, Bytes)> {
    let request = Request::excerpt(AccessPattern::Least(2 * MEMBERS), []);
    let selected = indexed.select(&request, &mut request.allowance.meter(), 0).unwrap();
    let crate::domain::collection::Held::Collection(all) = selected.held else { panic!("no members") };
    all.members.iter().map(|member| (score(&member.value), member.name.slice(..4))).collect()
}

fn changes() -> impl Strategy<Value = Vec<(usize, u8)>> {
    prop::collection::vec((MEMBERS - 6..MEMBERS + 4, 0..3u8), 1..8)
}

fn changed(object: &Object, node: u64, changes: &[(usize, u8)]) -> Object {
    let change = |&(number, how): &(usize, u8)| match how {
        0 => put(number, node as usize),
        1 => Change::Add(name(number), 2),
        _ => Change::Remove(name(number)),
    };
    edited(object.clone(), node, changes.iter().map(change).collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn merging_in_pieces_matches_merging_the_whole_object(
        (ours, theirs, meanwhile) in (changes(), changes(), changes()),
        (way, expires) in (0..4, any::<bool>()),
    ) {
        let mut common = sorted_set();
        if expires {
            common.expire(wall_ms(), Hlc(common.highest().0 + 1), Some(wall_ms() + 3_600_000));
        }
        let copy = changed(&common, 3, &theirs);
        let mut own = if way == 0 { Object::default() } else { changed(&common, 2, &ours) };
        let replica = holding(&own);
        if way == 1 {
            let outline = index(&own).outline(&key()).unwrap();
            let difference = (&outline, index(&copy).difference(&key(), &outline).unwrap());
            committed(&replica, |batch| PiecewiseMerge::merge_difference(&replica, batch, &key(), difference, ARRIVAL))
        } else {
            let merge = staged(&replica, &copy, ARRIVAL).unwrap();
            if way == 2 {
                own = changed(&own, 2, &meanwhile);
                merge_whole(&replica, &own);
            }
            committed(&replica, |batch| merge.finish(batch))
        }
        .unwrap();
        replica.store.remove_abandoned_pages().unwrap();
        let expected = own.merge(copy, Conflict::Siblings);
        prop_assert!(held(&replica) == expected);
        prop_assert_eq!(by_score(&replica.lend(&key()).unwrap()), by_score(&index(&expected)));
    }
}

#[test]
fn only_the_pages_of_a_finished_merge_stay_on_disk() {
    let (replica, copy) = (replica(), sorted_set());
    let (abandoned, merge) = (staged(&replica, &copy, ARRIVAL).unwrap(), staged(&replica, &copy, ARRIVAL).unwrap());
    assert!(held(&replica).is_empty());
    drop(abandoned);
    replica.store.remove_abandoned_pages().unwrap();
    committed(&replica, |batch| merge.finish(batch)).unwrap();
    assert!(held(&replica) == copy);
    assert_eq!(stored_entries(&replica), 1 + replica.lend(&key()).unwrap().pages().unwrap().len());
}

#[test]
fn a_first_copy_does_not_replace_a_concurrent_write() {
    let (replica, written) = (replica(), edited(Object::default(), 2, vec![put(MEMBERS, 0)]));
    let merge = staged(&replica, &sorted_set(), ARRIVAL).unwrap();
    merge_whole(&replica, &written);
    assert_eq!(committed(&replica, |batch| merge.finish(batch)), Err(NotMerged::Raced));
    assert!(held(&replica) == written);
}

#[test]
fn a_garbage_collected_member_does_not_come_back() {
    let own = sorted_set();
    let (replica, old) = (holding(&own), edited(own.clone(), 2, vec![put(MEMBERS, 0)]));
    let (merge, gc_watermark) = (staged(&replica, &old, ARRIVAL).unwrap(), old.highest());
    replica.raise_gc_watermark(gc_watermark);
    assert_eq!(committed(&replica, |batch| merge.finish(batch)), Err(NotMerged::Refused(Refusal::Old)));

    let merge = staged(&replica, &old, Arrival { gc_watermark, drops_forgotten: true, ..ARRIVAL }).unwrap();
    committed(&replica, |batch| merge.finish(batch)).unwrap();
    assert!(held(&replica).siblings == own.siblings);
}
