//! Runs random histories of three regions on real objects and their indexes. A region must show exactly the increments that
//! it has received, except those that a removal which it has received had seen.

use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::collection::{Change, Held, Kind, Member, Write, score, score_bytes};
use crate::domain::object::counter::Increment;
use crate::domain::object::delta::Delta;
use crate::domain::object::edit::Editor;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::pieces::{Input, MergeJoin};
use crate::domain::object::summary::Summary;
use crate::domain::object::test_support::key;
use crate::domain::object::value::Held as Stored;
use crate::domain::object::{Object, Sibling};
use crate::domain::policy::Conflict;
use crate::domain::sketch::Sketch;
use bytes::Bytes;
use proptest::prelude::*;

const NAME: &str = "count";
const KINDS: [Option<Kind>; 3] = [None, Some(Kind::Hash), Some(Kind::SortedSet)];

/// One region's copy of a string, or of a collection with a counter among its members.
#[derive(Clone, Debug, Default)]
struct Region {
    kind: Option<Kind>,
    object: Object<Stored>,
    node: u64,
    now_ms: u64,
    /// One bit for each increment, whose amount is that bit.
    received: u32,
    removed: u32,
    /// The delta that led to `object`, if any, and the summary of its base.
    last_delta: Option<(Summary, Delta)>,
}

fn regions(kind: Option<Kind>) -> [Region; 3] {
    [1, 2, 3].map(|node| Region { kind, node, now_ms: 1, ..Region::default() })
}

impl Region {
    fn number(&self) -> Option<f64> {
        let value = match self.object.held(self.now_ms) {
            Held::Nothing => None,
            Held::String(value) => Some(value),
            Held::Collection(collection) => collection.value(NAME.as_bytes()).cloned(),
        }?;
        if self.kind == Some(Kind::SortedSet) { score(&value) } else { str::from_utf8(&value).ok()?.parse().ok() }
    }

    fn encoded(&self, number: f64) -> Bytes {
        if self.kind == Some(Kind::SortedSet) { score_bytes(number) } else { number.to_string().into() }
    }

    fn dot(&self) -> Dot {
        let hlc = Hlc(self.object.highest().0 + 1).max(Hlc::from_ms(self.now_ms));
        Dot { hlc, actor: Actor { node: NodeTag(self.node), actor_epoch: Hlc(1) } }
    }

    fn edited(&self, mut object: Object<Stored>, write: &Write, expiry: Option<u64>) -> Object<Stored> {
        let Dot { hlc: first, actor } = self.dot();
        let timestamp = &mut |above: Hlc| Some(Hlc(above.0 + 1).max(first));
        let mut editor = Editor {
            actor,
            writer: actor.node,
            now_ms: self.now_ms,
            timestamp,
            doubtful: &|_| false,
            tracks: true,
            revises: false,
        };
        object.edit(write, expiry, &mut editor).unwrap();
        object
    }

    /// Also makes the edit through an index, and applies its delta to the `others` that can take it.
    fn edit(&mut self, write: &Write, others: &[Region]) {
        let after = self.edited(self.object.clone(), write, None);
        self.last_delta = None;
        if let Some(mut index) = Indexed::of_object(&self.object, None)
            && (after != self.object && !index.is_over(self.now_ms))
            && let Some(part) = index.part(std::slice::from_ref(write))
        {
            let before = index.summary(&key());
            let delta = index.take(Hlc(1), &part, self.edited(part.clone(), write, None)).unwrap();
            assert_eq!(index.record().unwrap().object, after);
            self.last_delta = Some((before, delta));
            for other in others {
                let Some(index) = other.with_delta_of(self) else { continue };
                let merged = other.object.merged(after.clone(), Conflict::Siblings);
                assert_eq!(index.held(1), Some(merged.held(1)));
                // A delta does not repair the records of earlier removals, in which the two copies may differ.
                let base = other.object.merged(self.object.clone(), Conflict::Siblings);
                if removal_records(&base) == removal_records(&other.object) {
                    assert_same(&index, &merged);
                }
            }
        }
        self.object = after;
    }

    fn with_delta_of(&self, other: &Region) -> Option<Indexed> {
        let ((before, delta), mut index) = other.last_delta.clone().zip(Indexed::of_object(&self.object, None))?;
        index.apply(&key(), &before, vec![delta]).map(|_| index)
    }

    /// Receives only the last delta, if that is possible.
    fn receive_delta(&mut self, other: &Region) {
        match self.with_delta_of(other) {
            Some(index) => self.adopt(index.record().unwrap().object, other),
            None => self.receive(other),
        }
    }

    fn put(&mut self, name: &'static str, number: f64, others: &[Region]) {
        let value = self.encoded(number);
        let write = match self.kind {
            Some(kind) => Write::Change(kind, vec![Change::Put(Member { name: name.into(), value })]),
            None => Write::Replace(Held::String(value)),
        };
        self.edit(&write, others);
    }

    fn add(&mut self, amount: i64, others: &[Region]) {
        let Dot { hlc: timestamp, actor } = self.dot();
        let expected = self.number().unwrap_or(0.0) + amount as f64;
        match self.kind {
            Some(kind) => self.edit(&Write::Change(kind, vec![Change::Add(NAME.into(), amount)]), others),
            None => {
                let now_ms = self.now_ms;
                let increment =
                    Increment { amounts: &[amount], actor, writer: actor.node, timestamp, now_ms, tracks: true };
                let (replies, entry) = self.object.increment(&increment, Conflict::Siblings, |_| false).unwrap();
                assert!(replies[..] == [Some(expected as i64)] && self.object.has_entry(&entry));
            }
        }
        assert_eq!(self.number(), Some(expected));
    }

    /// Adds by naming the result, as float increments do.
    fn count_up(&mut self, amount: i64, others: &[Region]) {
        let value = self.encoded(self.number().unwrap_or(0.0) + amount as f64);
        match self.kind {
            Some(kind) => {
                self.edit(&Write::Change(kind, vec![Change::CountTo(Member { name: NAME.into(), value })]), others)
            }
            None => drop(
                self.object.count_to(&value, (self.dot(), NodeTag(self.node), true), self.now_ms, |_| false).unwrap(),
            ),
        }
    }

    fn delete(&mut self) {
        self.edit(&Write::Replace(Held::Nothing), &[]);
    }

    fn expire(&mut self, at: Option<u64>) {
        let dot = self.dot();
        self.object.expire(self.now_ms, dot.hlc, at);
        self.object.context.add(dot);
    }

    /// Also merges by a difference, and in pieces.
    fn receive(&mut self, other: &Region) {
        let merged = self.object.merged(Object::decode(&other.object.to_bytes()).unwrap(), Conflict::Siblings);
        if let [Some(mut own), Some(theirs)] =
            [&self.object, &other.object].map(|object| Indexed::of_object(object, None))
        {
            let outline = own.outline(&key()).unwrap();
            let difference = theirs.difference(&key(), &outline);
            if difference.and_then(|difference| own.merge_difference(&key(), &outline, difference)).is_some() {
                assert_same(&own, &merged);
            }
        }
        let input = |object: &Object<Stored>| Input::whole(object.clone(), Summary::of(object, &key()).newest, &[]);
        if let Some([own, theirs]) =
            MergeJoin::new(vec![input(&self.object), input(&other.object)]).next_parts().as_deref()
        {
            assert_eq!(own.merged(theirs.clone(), Conflict::Siblings).held(self.now_ms), merged.held(self.now_ms));
        }
        self.adopt(merged, other);
    }

    fn adopt(&mut self, merged: Object<Stored>, other: &Region) {
        (self.object, self.last_delta) = (merged, None);
        (self.received, self.removed) = (self.received | other.received, self.removed | other.removed);
    }

    fn counter_tombstones(&self) -> usize {
        self.object.siblings.iter().filter(|sibling| sibling.is_counter_tombstone()).count()
    }

    fn collect_garbage(&mut self, settled: Hlc) {
        let gc_watermark = self.object.highest();
        let below = GcBounds { gc_watermark, drift_ms_max: 0, is_member: &|_| true, ids_from: gc_watermark, settled };
        let mut index = Indexed::of_object(&self.object, None);
        self.object.collect_garbage(&below);
        if let Some(index) = &mut index {
            index.collect_garbage(&below).unwrap();
            assert_eq!(index.record().unwrap().object.siblings, self.object.siblings);
        }
    }
}

fn removal_records(object: &Object<Stored>) -> Vec<(Actor, Hlc)> {
    let entries = object.siblings.iter().flat_map(|sibling| &sibling.increments);
    entries.filter(|(actor, ..)| actor.node == super::DISCARDED).map(|(actor, hlc, _)| (*actor, *hlc)).collect()
}

/// An index writes the key's expiry register into fewer members, so only the increments are compared.
fn assert_same(index: &Indexed, object: &Object<Stored>) {
    let own = index.record().unwrap().object;
    assert_eq!(index.digest(&key()), own.digest(&key()));
    let contents = |object: &Object<Stored>| {
        Vec::from_iter(object.siblings.iter().map(|sibling| Sibling { expiry: Default::default(), ..sibling.clone() }))
    };
    assert_eq!((contents(&own), index.held(1)), (contents(object), Some(object.held(1))));
}

fn exchange(regions: &mut [Region; 3]) {
    for (to, from) in [(0, 1), (0, 2), (1, 0), (2, 0), (0, 1), (0, 2), (1, 0), (2, 0)] {
        regions[to].receive(&regions[from].clone());
    }
}

/// Each step names a region, the region from which it would receive, and an action.
fn run_history(kind: Option<Kind>, steps: &[(usize, usize, u8)]) {
    let mut regions = regions(kind);
    for (bit, &(at, from, what)) in steps.iter().enumerate() {
        let others = regions.clone();
        let region = &mut regions[at];
        match (what, region.kind) {
            (0..3, _) => region.add(1 << bit, &others),
            (3, _) => region.count_up(1 << bit, &others),
            (4, _) => region.put(NAME, 0.0, &others),
            (5, Some(kind)) => region.edit(&Write::Change(kind, vec![Change::Remove(NAME.into())]), &others),
            (5 | 6, _) => region.delete(),
            (7, Some(_)) => region.put("other", 7.0, &others),
            (7..10, _) => region.receive(&others[from]),
            _ => region.receive_delta(&others[from]),
        }
        region.received |= u32::from(what <= 3) << bit;
        if (4..=6).contains(&what) {
            region.removed = region.received;
        }
        assert_eq!(region.number().unwrap_or(0.0), f64::from(region.received & !region.removed));
    }
    exchange(&mut regions);
    assert!(regions.iter().all(|region| region.object == regions[0].object));
    let [region, ..] = &mut regions;
    region.collect_garbage(region.object.highest());
    assert_eq!(region.number().unwrap_or(0.0), f64::from(region.received & !region.removed));
    assert_eq!(region.counter_tombstones(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn a_removal_discards_exactly_the_increments_that_it_has_seen(
        kind in 0..KINDS.len(),
        steps in proptest::collection::vec((0..3usize, 0..3usize, 0..12u8), 0..30),
    ) {
        run_history(KINDS[kind], &steps);
    }
}

#[test]
fn copies_with_different_records_of_a_removal_count_alike_and_converge() {
    #[rustfmt::skip]
    let histories: [&[_]; 2] = [
        // Region 1 has missed a sum whose tombstone was superseded.
        &[(2, 2, 0), (1, 2, 8), (2, 2, 0), (2, 2, 5), (2, 2, 0), (1, 1, 0), (0, 2, 8), (0, 0, 6), (1, 0, 8), (2, 2, 7), (1, 2, 10)],
        // Regions 0 and 1 have estimated different times for the removal.
        &[(2, 2, 4), (1, 2, 8), (0, 2, 8), (2, 2, 7), (2, 2, 0), (0, 0, 4), (1, 1, 4), (1, 2, 8), (0, 0, 4), (1, 0, 8), (0, 2, 8),
          (0, 0, 0), (1, 0, 10)],
    ];
    let actions = || (0..3).flat_map(|at| [0, 4, 5, 6].map(|what| (at, at, what)));
    for history in histories {
        for (first, second) in actions().flat_map(|first| actions().map(move |second| (first, second))) {
            run_history(Some(Kind::Hash), &[history, &[first, second]].concat());
        }
    }
}

/// Two regions that share a counter at 5, with this deadline.
fn sharing(kind: Option<Kind>, deadline: Option<u64>) -> [Region; 2] {
    let [mut eu, mut us, _] = regions(kind);
    us.add(5, &[]);
    if kind.is_some() {
        us.put("user", 7.0, &[]);
    }
    us.expire(deadline);
    eu.receive(&us);
    [eu, us]
}

#[test]
fn unseen_increments_keep_the_deadline_and_bring_nothing_else_back() {
    for kind in KINDS {
        let [mut eu, mut us] = sharing(kind, Some(60));
        eu.delete();
        us.add(1, &[]);
        eu.receive(&us);
        assert_eq!((eu.number(), eu.object.expiry(1), eu.object.live(1).count()), (Some(1.0), Some(60), 1));
        eu.add(1, &[]);
        assert_eq!(eu.object.live(60).count(), 0);
    }
}

#[test]
fn a_deleted_bloom_filter_does_not_return_as_its_count_of_items() {
    let [mut eu, mut us] = sharing(Some(Kind::Bloom), None);
    eu.delete();
    us.add(1, &[]);
    eu.receive(&us);
    assert!(!eu.object.has_value());
}

#[test]
fn the_counts_of_an_expired_window_do_not_join_the_next() {
    for kind in KINDS {
        let [mut eu, mut us] = sharing(kind, Some(60));
        us.add(1, &[]);
        (eu.now_ms, us.now_ms) = (70, 70);
        eu.add(100, &[]);
        eu.receive(&us);
        us.receive(&eu);
        assert_eq!([eu.number(), us.number()], [Some(100.0); 2]);
    }
}

#[test]
fn unseen_increments_count_on_top_of_a_new_number_and_expire_with_it() {
    for (before, after) in [(None, Some(90)), (Some(60), None)] {
        let [mut eu, mut us] = sharing(None, before);
        eu.object = eu.edited(eu.object.clone(), &Write::Replace(Held::String("100".into())), after);
        us.add(1, &[]);
        us.receive(&eu);
        us.now_ms = 80;
        assert_eq!((us.number(), us.object.live(90).count()), (Some(101.0), if after.is_some() { 0 } else { 2 }));
    }
}

#[test]
fn a_value_that_was_written_beside_a_counter_on_purpose_stays_a_sibling() {
    let [mut eu, _] = sharing(None, None);
    let beside = Sibling::new(eu.dot(), NodeTag(1), Some(Bytes::from("0").into()), None);
    eu.object.put(&Context::new(), beside, Conflict::Siblings);
    eu.add(1, &[]);
    let object = eu.object.with(|value| crate::domain::object::value::Value::shared(&value).ok_or(())).unwrap();
    assert_eq!(Vec::from_iter(object.shown_values(1)), ["5", "1"]);
}

#[test]
fn collecting_in_a_cut_keeps_few_tombstones_until_they_are_settled() {
    for kind in KINDS {
        let [mut eu, mut us] = sharing(kind, None);
        for _ in 0..50 {
            eu.put(NAME, 0.0, &[]);
            eu.add(1, &[]);
            us.add(1, &[]);
        }
        eu.collect_garbage(Hlc(0));
        assert_eq!(eu.counter_tombstones(), 2);
        eu.receive(&us);
        assert_eq!(eu.number(), Some(51.0));
    }
}

#[test]
fn an_addition_to_a_sketch_does_not_undo_a_concurrent_change_of_its_expiry() {
    let add = |region: &mut Region| region.edit(&Write::Update(Sketch::default().bytes()), &[]);
    for (before, after) in [(None, Some(90)), (Some(60), None), (Some(60), Some(90))] {
        let [mut eu, mut us, mut late] = regions(None);
        add(&mut us);
        us.expire(before);
        eu.receive(&us);
        us.expire(after);
        (eu.now_ms, late.now_ms) = (10, 10);
        [&mut eu, &mut late].into_iter().for_each(|region| (0..2).for_each(|_| add(region)));
        let mut regions = [eu, us, late];
        exchange(&mut regions);
        assert!(regions.iter().flat_map(|region| &region.object.siblings).all(|sketch| sketch.expiry.1 == after));

        let [eu, us, _] = &mut regions;
        eu.delete();
        add(eu);
        eu.receive(us);
        assert_eq!(eu.object.expiry(10), None, "a new key does not inherit the old one's expiry");
    }
}
