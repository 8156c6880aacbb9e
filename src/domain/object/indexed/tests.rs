//! Compares an index and its deltas with the whole object.

use super::in_place::Unlogged;
use super::*;
use crate::domain::causality::{Actor, NodeTag};
use crate::domain::collection::{AccessPattern, Request};
use crate::domain::object::Name;
use crate::domain::object::changes::{encode_changes, read_changes};
use crate::domain::object::delta::{Block, hash, replay};
use crate::domain::object::edit::Editor;
use crate::domain::object::test_support::{bounds, editor_of, key};
use crate::domain::policy::Conflict;
use bytes::Bytes;
use proptest::prelude::*;

mod field_expiry;
mod paged;
mod patches;

const ACTOR: Actor = Actor { node: NodeTag(7), actor_epoch: Hlc(1) };

/// Uses timestamps just above the object's highest, which exposes a part that omits that timestamp.
fn new_editor(actor: Actor) -> Editor<'static, Held> {
    editor_of(actor, 5, Box::leak(Box::new(|above: Hlc| Some(Hlc(above.0 + 1)))))
}

fn edit(object: &mut Object<Held>, write: &Write) -> bool {
    object.edit(write, None, &mut new_editor(ACTOR)).unwrap().is_changed
}

/// The collection that these changes create.
fn created(kind: Kind, changes: impl IntoIterator<Item = Change>) -> Record {
    let mut object = Object::default();
    edit(&mut object, &Write::Change(kind, changes.into_iter().collect()));
    Record { actor_epoch: Some(ACTOR.actor_epoch), object }
}

/// A collection whose members have their numbers as their values.
fn numbered(kind: Kind, members: u8) -> Record {
    created(kind, (0..members).map(|at| if kind == Kind::List { Change::PushTail(bytes(at)) } else { set(at, at) }))
}

/// The record that a node reads after it has stored these deltas behind `base`.
fn replayed(base: &Record, deltas: &[Delta]) -> Record {
    let base = base.encode();
    let mut block = Block::behind(hash(&base));
    deltas.iter().for_each(|delta| _ = block.push(delta));
    replay(Record::decode(&base).unwrap(), &[block.sealed().into()]).unwrap()
}

#[derive(Clone, Debug)]
enum Step {
    Put(u8, u8),
    Remove(u8),
    Push(bool, u8),
    Pop(bool, usize),
    Swap(u8),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        (0u8..12, any::<u8>()).prop_map(|(name, value)| Step::Put(name, value)),
        (0u8..12).prop_map(Step::Remove),
        (any::<bool>(), any::<u8>()).prop_map(|(head, value)| Step::Push(head, value)),
        (any::<bool>(), 1usize..4).prop_map(|(head, count)| Step::Pop(head, count)),
        any::<u8>().prop_map(Step::Swap),
    ];
    proptest::collection::vec(step, 1..60)
}

fn bytes(byte: u8) -> Bytes {
    Bytes::from(vec![byte; 3])
}

fn set(name: u8, value: u8) -> Change {
    Change::Put(Member { name: bytes(name), value: bytes(value) })
}

/// Converts a step to a write on a collection whose members are `names`.
fn write(kind: Kind, names: &[Bytes], step: &Step) -> Write {
    let is_list = kind == Kind::List;
    let changes = match step {
        Step::Put(name, value) if !is_list => vec![set(*name, *value)],
        Step::Remove(name) if !is_list => vec![Change::Remove(bytes(*name)), Change::Remove(bytes(*name + 1))],
        Step::Push(true, value) if is_list => vec![Change::PushHead(bytes(*value)), Change::PushHead(bytes(1))],
        Step::Push(false, value) if is_list => vec![Change::PushTail(bytes(*value))],
        Step::Pop(true, count) => names.iter().take(*count).cloned().map(Change::Remove).collect(),
        Step::Pop(false, count) => names.iter().rev().take(*count).cloned().map(Change::Remove).collect(),
        Step::Swap(value) => {
            Vec::from_iter(names.last().map(|name| Change::Put(Member { name: name.clone(), value: bytes(*value) })))
        }
        _ => Vec::new(),
    };
    Write::Change(kind, changes)
}

proptest! {
    #[test]
    fn a_planned_delta_matches_an_edit_in_place(
        kind in proptest::sample::select(&[Kind::List, Kind::Hash, Kind::SortedSet][..]),
        steps in steps(),
    ) {
        let mut planned = Indexed::of(numbered(kind, 200)).unwrap();
        let (mut edited, mut editor) = (planned.clone(), new_editor(ACTOR));
        let sorted = |mut delta: Delta| {
            delta.removed.sort_by_key(|one| one.dot);
            delta
        };
        for step in &steps {
            let (write, mut unlogged) = (write(kind, &names(&edited), step), Unlogged::default());
            prop_assert!(edited.edit_in_place(&write, &mut editor, &mut unlogged).unwrap());
            let delta = planned.plan(&write, &mut editor);
            delta.iter().for_each(|delta| planned.apply_planned(delta));
            prop_assert_eq!(delta.map(sorted), edited.delta_of(unlogged).map(sorted));
            prop_assert_eq!(planned.summary(&key()), edited.summary(&key()));
        }
        prop_assert_eq!(planned.record(), edited.record());
        let twice = Write::Change(kind, vec![set(1, 1); 2]);
        prop_assert_eq!(planned.plan(&twice, &mut editor), None);
    }

    #[test]
    fn indexed_edits_match_edits_of_the_whole_object(is_list: bool, first in 1u8..20, steps in steps()) {
        let kind = if is_list { Kind::List } else { Kind::Hash };
        let mut whole = numbered(kind, first);
        let index = |whole: &Record| Indexed::of(whole.clone()).map(|indexed| (indexed, whole.encode()));
        let (mut indexed, mut base) = index(&whole).unwrap();
        let (mut full, mut block) = (Vec::new(), Block::behind(hash(&base)));
        for step in &steps {
            let write = write(kind, &names(&indexed), step);
            edit(&mut whole.object, &write);
            let Some(before) = indexed.part(std::slice::from_ref(&write)) else {
                let Some(again) = index(&whole) else { return Ok(()) };
                (indexed, base) = again;
                (full, block) = (Vec::new(), Block::behind(hash(&base)));
                continue;
            };
            let mut after = before.clone();
            if edit(&mut after, &write) {
                block.push(&indexed.take(ACTOR.actor_epoch, &before, after).unwrap());
            }
            prop_assert_eq!(&indexed.record().unwrap(), &whole);
            prop_assert_eq!(indexed.summary(&key()), Summary::of(&whole.object, &key()));
            prop_assert_eq!(indexed.bytes(), whole.object.encoded_bytes());
            prop_assert_eq!(indexed.highest(), whole.object.highest());
            let last = Bytes::from(block.sealed());
            let blocks: Vec<Bytes> = full.iter().cloned().chain([last.clone()]).collect();
            prop_assert_eq!(&replay(Record::decode(&base).unwrap(), &blocks).unwrap(), &whole);
            if block.delta_bytes() > 500 {
                block = Block::behind(hash(&last));
                full.push(last);
            }
        }
    }
}

#[test]
fn only_collections_with_one_expiry_in_effect_are_indexed() {
    let object = created(Kind::Hash, [set(1, 0), set(2, 0)]).object;
    let index = |object: &Object<Held>| Indexed::of_object(object, None);
    assert!(!index(&object).unwrap().is_over(u64::MAX));
    let mut expiring = object.clone();
    expiring.expire(5, Hlc(100), Some(1000));
    let indexed = index(&expiring).unwrap();
    assert_eq!([999, 1000].map(|now_ms| indexed.is_over(now_ms)), [false, true]);
    let mut before = expiring.clone();
    before.siblings[0].expiry = (Hlc::from_ms(7), Some(9));
    before.lifetime = (Hlc::from_ms(11), Some(1000));
    assert!(index(&before).is_none(), "one member expired before the key's expiry was extended");
    let mut mixed = object.clone();
    mixed.siblings[1].name = Some(Name { kind: Kind::Set, name: bytes(1) });
    assert!(index(&mixed).is_none(), "a hash and a set");
    assert!(index(&Object::default()).is_none());
}

#[test]
fn concurrently_written_member_has_the_newer_value_and_counts_once() {
    let mut object = created(Kind::Hash, [set(1, 5)]).object;
    let mut other = object.siblings[0].clone();
    (other.dot.actor.node, other.dot.hlc) = (NodeTag(8), Hlc(9));
    other.value = Some(Held::Here(bytes(6)));
    object.context.add(other.dot);
    object.siblings.push(other);
    let record = Record { actor_epoch: Some(ACTOR.actor_epoch), object };
    let mut indexed = Indexed::of(record.clone()).unwrap();
    assert_eq!((indexed.len(), indexed.record().unwrap()), (1, record));
    assert_eq!(indexed.member(&bytes(1)).unwrap().value, bytes(6));
    assert!(indexed.take_out(&Removed::of(&indexed.record().unwrap().object.siblings[1])));
    assert_eq!(indexed.member(&bytes(1)).unwrap().value, bytes(5), "the older one is still there");
}

/// What happens to three replicas of one collection.
#[derive(Clone, Debug)]
enum Event {
    /// A replica changes members.
    Write { at: usize, step: Step, adds: bool },
    /// A replica receives a change, possibly out of order or more than once.
    Send { change: usize, to: usize },
    /// A replica computes its outline.
    Outline { at: usize },
    /// Replica `with` responds to the last outline of replica `at`, however old it is.
    Reconcile { at: usize, with: usize },
    /// A replica collects garbage, if all replicas have converged.
    CollectGarbage { at: usize },
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let step = (0u8..6, any::<u8>(), any::<bool>())
        .prop_map(|(name, value, removes)| if removes { Step::Remove(name) } else { Step::Put(name, value) });
    let event = prop_oneof![
        3 => (0usize..3, step, any::<bool>()).prop_map(|(at, step, adds)| Event::Write { at, step, adds }),
        5 => (any::<usize>(), 0usize..3).prop_map(|(change, to)| Event::Send { change, to }),
        1 => (0usize..3).prop_map(|at| Event::Outline { at }),
        2 => (0usize..3, 0usize..3).prop_map(|(at, with)| Event::Reconcile { at, with }),
        1 => (0usize..3).prop_map(|at| Event::CollectGarbage { at }),
    ];
    proptest::collection::vec(event, 1..60)
}

proptest! {
    /// Applying a delta or a difference must give the same result as merging the whole object that it came from. A
    /// replica that cannot guarantee this must refuse it.
    #[test]
    fn applying_deltas_matches_merging_whole_objects(events in events()) {
        let put = |at| Change::Put(Member { name: bytes(at), value: Bytes::from_static(b"7") });
        let first = created(Kind::Hash, (0..20).map(put)).object;
        let of = |object: Object<Held>, node: usize| Indexed::of(Record { actor_epoch: Some(Hlc(node as u64 + 2)), object });
        let mut nodes: Vec<Indexed> = (0..3).map(|node| of(first.clone(), node).unwrap()).collect();
        let (mut sent, mut last) = (Vec::<(Bytes, Object<Held>)>::new(), 1000);
        let mut outlines: Vec<_> = nodes.iter().map(|node| node.outline(&key()).unwrap()).collect();
        for event in events {
            match event {
                Event::Outline { at } => outlines[at] = nodes[at].outline(&key()).unwrap(),
                Event::Reconcile { at, with } => {
                    let (held, whole) = (nodes[at].record().unwrap(), nodes[with].record().unwrap().object);
                    let difference = nodes[with].difference(&key(), &outlines[at]).unwrap();
                    let Some(deltas) = nodes[at].merge_difference(&key(), &outlines[at], difference) else {
                        prop_assert!(
                            !nodes[at].summary(&key()).includes(&outlines[at].summary), "only GC may cause a refusal"
                        );
                        continue;
                    };
                    prop_assert_eq!(replayed(&held, &deltas), nodes[at].record().unwrap());
                    prop_assert_eq!(nodes[at].record().unwrap().object, held.object.merge(whole, Conflict::Siblings));
                }
                Event::Write { at, step, adds } => {
                    let write = match step {
                        Step::Put(name, value) if adds => Write::Change(Kind::Hash, vec![Change::Add(bytes(name), value.into())]),
                        step => write(Kind::Hash, &[], &step),
                    };
                    let before = nodes[at].part(std::slice::from_ref(&write)).unwrap();
                    let mut after = before.clone();
                    let mut timestamp = |_: Hlc| { last += 1; Some(Hlc(last)) };
                    let actor = Actor { node: NodeTag(at as u64 + 1), actor_epoch: Hlc(at as u64 + 2) };
                    let mut editor = editor_of(actor, 5, &mut timestamp);
                    if after.edit(&write, None, &mut editor).unwrap().is_changed {
                        let summary = nodes[at].summary(&key());
                        let delta = nodes[at].take(actor.actor_epoch, &before, after).unwrap();
                        sent.push((encode_changes(&summary, &[delta]), nodes[at].record().unwrap().object));
                    }
                }
                Event::Send { change, to } if !sent.is_empty() => {
                    let (changes, whole) = &sent[change % sent.len()];
                    let (before, deltas) = read_changes(changes).unwrap();
                    let held = nodes[to].record().unwrap();
                    let merged = held.object.clone().merge(whole.clone(), Conflict::Siblings);
                    let mut applied = nodes[to].clone();
                    nodes[to] = match applied.apply(&key(), &before, deltas) {
                        Some(deltas) => {
                            prop_assert_eq!(&applied.record().unwrap().object, &merged);
                            prop_assert_eq!(replayed(&held, &deltas), applied.record().unwrap());
                            let fresh = Indexed::of(applied.record().unwrap()).unwrap();
                            prop_assert_eq!(applied.summary(&key()).digest, fresh.summary(&key()).digest);
                            applied
                        }
                        None => of(merged, to).unwrap(),
                    };
                }
                Event::CollectGarbage { at } => {
                    let all: Vec<Record> = nodes.iter().flat_map(Indexed::record).collect();
                    if all.iter().all(|record| record.object.siblings == all[0].object.siblings) {
                        // A real node would recognize older messages by their timestamps.
                        sent.clear();
                        let Record { actor_epoch, mut object } = all[at].clone();
                        object.collect_garbage(&bounds(Hlc(last)));
                        nodes[at] = Indexed::of(Record { actor_epoch, object }).unwrap();
                    }
                }
                Event::Send { .. } => {}
            }
        }
    }
}

/// A replica must refuse a delta if it missed the previous one. Here one actor writes b and then p. If a replica
/// applied only p, its context would cover b, and it would never accept b.
#[test]
fn replica_that_missed_a_delta_refuses_the_next() {
    let add = |name| vec![Change::Put(Member { name: bytes(name), value: Bytes::new() })];
    let [mut writer, mut reader] = [(); 2].map(|()| Indexed::of(created(Kind::Set, add(1))).unwrap());
    let change = |name| (writer.summary(&key()), edit_indexed(&mut writer, &Write::Change(Kind::Set, add(name))));
    let [(before_b, b), (before_p, p)] = [2, 3].map(change);
    assert_eq!(reader.clone().apply(&key(), &before_p, vec![p.clone()]), None);
    assert!(reader.apply(&key(), &before_b, vec![b]).is_some());
    assert!(reader.apply(&key(), &before_p, vec![p]).is_some());
    assert_eq!(reader.record().unwrap(), writer.record().unwrap());
}

#[test]
fn difference_contains_new_members_and_only_a_few_per_removal() {
    let [mut ahead, mut behind] = [(); 2].map(|()| Indexed::of(filled(Kind::Hash, 250)).unwrap());
    let outline = behind.outline(&key()).unwrap();
    let travelling = |ahead: &Indexed| ahead.difference(&key(), &outline).unwrap().part.siblings.len();
    assert_eq!(travelling(&ahead), 0);
    edit_indexed(&mut ahead, &write(Kind::Hash, &[], &Step::Put(251, 0)));
    assert_eq!(travelling(&ahead), 1);
    edit_indexed(&mut ahead, &write(Kind::Hash, &[], &Step::Remove(7)));
    assert!(travelling(&ahead) < 40);
    behind.merge_difference(&key(), &outline, ahead.difference(&key(), &outline).unwrap()).unwrap();
    assert_eq!(behind.record().unwrap(), ahead.record().unwrap());
}

#[test]
fn listing_is_unaffected_by_later_changes() {
    let member = |number: usize| Member {
        name: format!("{number:05}").into(),
        value: collection::score_bytes(-(number as f64)),
    };
    let puts = |range: std::ops::Range<usize>| range.map(member).map(Change::Put);
    let mut indexed = Indexed::of(created(Kind::SortedSet, puts(0..5000))).unwrap();
    let ranks = |start, end, is_reverse| request(AccessPattern::Ranks { start, end, is_reverse, arguments: 2 });
    assert!(indexed.listing(&ranks(0, 99, false), 0).is_none(), "a short range needs no listing");
    let list = |request| indexed.listing(&request, 0).unwrap();
    let (each, rising, falling) =
        (list(request(AccessPattern::Each)), list(ranks(0, -1, false)), list(ranks(1, -1, true)));
    let removals = (0..5000).map(|number| Change::Remove(member(number).name));
    edit_indexed(&mut indexed, &Write::Change(Kind::SortedSet, puts(6000..6001).collect()));
    edit_indexed(&mut indexed, &Write::Change(Kind::SortedSet, removals.chain(puts(7000..7001)).collect()));
    assert_eq!(indexed.len(), 2);
    let numbers = |listing: &listing::Listing, from, count| -> Vec<usize> {
        let members = listing.members(from, count).unwrap();
        members.iter().map(|member| str::from_utf8(&member.name).unwrap().parse().unwrap()).collect()
    };
    assert_eq!((each.len(), rising.len(), falling.len()), (5000, 5000, 4999));
    let mut all = [numbers(&each, 0, 4990), numbers(&each, 4990, 100)].concat();
    all.sort_unstable();
    assert_eq!(all, (0..5000).collect::<Vec<_>>());
    assert_eq!(numbers(&rising, 0, 3), [4999, 4998, 4997]);
    assert_eq!(numbers(&falling, 0, 3), [1, 2, 3]);
    assert_eq!(numbers(&falling, 4996, 9), [4997, 4998, 4999]);
}

fn edit_indexed(indexed: &mut Indexed, write: &Write) -> Delta {
    let before = indexed.part(std::slice::from_ref(write)).unwrap();
    let mut after = before.clone();
    edit(&mut after, write);
    indexed.take(ACTOR.actor_epoch, &before, after).unwrap()
}

fn names(indexed: &Indexed) -> Vec<Bytes> {
    indexed.members(0..indexed.len()).map(|member| member.name).collect()
}

fn request(needs: AccessPattern) -> Request {
    Request::new(Vec::new(), needs)
}

/// Builds a collection with the given number of members.
fn filled(kind: Kind, members: u8) -> Record {
    let put = |at| match kind {
        Kind::List => Change::PushTail(bytes(at)),
        _ => Change::Put(Member { name: bytes(at), value: collection::score_bytes(f64::from(at % 7)) }),
    };
    created(kind, (0..members).map(put))
}

proptest! {
    /// Checks the writer's index, the stored deltas, and another replica that receives each batch twice.
    #[test]
    fn in_place_batch_matches_edits_of_the_whole_object(
        is_list: bool,
        expires: bool,
        members in 2u8..40,
        batch in 1usize..12,
        steps in steps(),
    ) {
        let kind = if is_list { Kind::List } else { Kind::SortedSet };
        let mut whole = filled(kind, members);
        if expires {
            whole.object.expire(5, Hlc(100), Some(1000));
        }
        let [mut writer, mut reader] = [(); 2].map(|()| Indexed::of(whole.clone()).unwrap());
        let base = whole.encode();
        let (mut block, mut editor) = (Block::behind(hash(&base)), new_editor(ACTOR));
        for steps in steps.chunks(batch) {
            let (before, mut unlogged, mut is_changed) = (writer.summary(&key()), Unlogged::default(), false);
            for step in steps {
                let write = write(kind, &names(&writer), step);
                match writer.edit_in_place(&write, &mut editor, &mut unlogged).unwrap() {
                    true => is_changed |= edit(&mut whole.object, &write),
                    false => prop_assert!(writer.len() <= 3, "only tiny collections need the general path"),
                }
            }
            let delta = writer.delta_of(unlogged);
            prop_assert_eq!(delta.is_some(), is_changed);
            delta.iter().for_each(|delta| _ = block.push(delta));
            prop_assert_eq!(&replay(Record::decode(&base).unwrap(), &[block.sealed().into()]).unwrap(), &whole);
            let (before, deltas) = read_changes(&encode_changes(&before, delta.as_slice())).unwrap();
            prop_assert!(reader.apply(&key(), &before, deltas.clone()).and(reader.apply(&key(), &before, deltas)).is_some());
            let fresh = Indexed::of(whole.clone()).unwrap();
            for indexed in [&writer, &reader] {
                prop_assert_eq!(&indexed.record().unwrap(), &whole);
                prop_assert_eq!((indexed.summary(&key()), indexed.bytes()), (Summary::of(&whole.object, &key()), whole.object.encoded_bytes()));
                prop_assert!(indexed.scores.range(0..usize::MAX).eq(fresh.scores.range(0..usize::MAX)));
            }
        }
    }
}

#[test]
fn a_mix_of_puts_and_removals_in_place_matches_the_edit_of_the_whole_object() {
    let mut whole = filled(Kind::Hash, 9);
    let (mut indexed, mut unlogged) = (Indexed::of(whole.clone()).unwrap(), Unlogged::default());
    let changes = vec![set(0, 1), Change::Remove(bytes(1)), Change::Remove(bytes(2)), set(9, 1)];
    let write = Write::Change(Kind::Hash, changes);
    assert!(indexed.edit_in_place(&write, &mut new_editor(ACTOR), &mut unlogged).unwrap());
    let replayed = whole.object.changed_by(vec![indexed.delta_of(unlogged).unwrap()]);
    edit(&mut whole.object, &write);
    assert_eq!((&indexed.record().unwrap(), &replayed), (&whole, &whole.object));
}

#[test]
fn scan_returns_each_member_once_with_cursors_that_lua_prints_exactly() {
    let indexed = Indexed::of(filled(Kind::Hash, 250)).unwrap();
    let (mut from, mut returned) = (0, Vec::new());
    while from != 0 || returned.is_empty() {
        let request = request(AccessPattern::Page { from, count: 3 });
        let selection = indexed.select(&request, &mut request.allowance.meter(), 0).unwrap();
        let collection::Held::Collection(page) = selection.held else { panic!("a hash") };
        returned.extend(page.members.into_iter().map(|member| member.name));
        let collection::Rest::Cursor(next) = selection.rest else { panic!("a page has a cursor") };
        assert!(next < 10u64.pow(14));
        from = next;
    }
    assert_eq!(returned, names(&indexed));
}

#[test]
fn member_does_not_retain_its_source_frame() {
    let mut indexed = Indexed::of(filled(Kind::Hash, 2)).unwrap();
    let frame = Bytes::from(vec![9; 1 << 16]);
    let member = Member { name: frame.slice(..4), value: frame.slice(4..8) };
    edit_indexed(&mut indexed, &Write::Change(Kind::Hash, vec![Change::Put(member)]));
    assert_eq!((indexed.len(), frame.is_unique()), (3, true));
}
