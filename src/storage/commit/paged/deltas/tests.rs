//! Tests of records with deltas, covering crashes, failures and every read path.

use super::super::delta_chain::{block_key, record_of};
use super::*;
use crate::domain::causality::{Actor, Hlc, NodeTag};
use crate::domain::collection::{Change, Kind, Member, Write};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::edit::Editor;
use crate::domain::object::record::Record;
use crate::domain::object::value::Held;
use crate::storage::commit::store::StoreSettings;
use crate::storage::data_dir::commit_id::CommitId;
use crate::storage::engine::Engine;
use crate::storage::memory::MemoryEngine;
use crate::storage::test_support::{batch_with, entries};
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

mod paged;

const ACTOR: Actor = Actor { node: NodeTag(7), actor_epoch: Hlc(1) };

/// Enough elements to make a large collection.
const FIRST: usize = 400;

fn key() -> StorageKey {
    StorageKey::new(0, b"list").unwrap()
}

fn store_of(engine: &Arc<MemoryEngine>, index_bytes: u64) -> Store {
    let settings = StoreSettings { inline: true, index_bytes, ..StoreSettings::default() };
    Store::new(engine.clone(), settings, None, CommitId::default()).unwrap()
}

fn store(engine: &Arc<MemoryEngine>) -> Store {
    store_of(engine, StoreSettings::default().index_bytes)
}

fn edit(object: &mut Object<Held>, write: &Write) {
    let mut timestamp = |above: Hlc| Some(Hlc(above.0 + 1));
    let mut editor = Editor {
        actor: ACTOR,
        writer: ACTOR.node,
        now_ms: 5,
        timestamp: &mut timestamp,
        doubtful: &|_| false,
        tracks: false,
        revises: false,
    };
    object.edit(write, None, &mut editor).unwrap();
}

fn push(number: usize) -> Write {
    Write::Change(Kind::List, vec![Change::PushTail(Bytes::from(number.to_string()))])
}

fn submit(store: &Store, batch: Batch) -> bool {
    store.wait(batch, false).is_ok()
}

/// Puts a list of the numbers below [`FIRST`], and reads it, so that it may be indexed.
fn put_list(store: &Store) {
    let mut record = Record { actor_epoch: Some(ACTOR.actor_epoch), object: Object::default() };
    (0..FIRST).for_each(|number| edit(&mut record.object, &push(number)));
    put_record(store, &record);
    store.get(key().as_bytes()).unwrap();
    assert!(store.has_index(key().as_bytes()));
}

fn put_record(store: &Store, record: &Record) {
    assert!(submit(store, batch_with(store, key().as_bytes(), record.encode())));
}

/// Creates a store that holds the list of [`put_list`].
fn with_list() -> (Arc<MemoryEngine>, Store) {
    let engine = Arc::new(MemoryEngine::new());
    let store = store(&engine);
    put_list(&store);
    (engine, store)
}

/// Appends a number through the index.
fn push_indexed(store: &Store, batch: &mut Batch, number: usize) {
    write_indexed(store, batch, &push(number));
}

/// Appends a number in a batch of its own. Returns whether that batch was committed.
fn commit_push(store: &Store, number: usize) -> bool {
    let mut batch = Batch::new();
    push_indexed(store, &mut batch, number);
    submit(store, batch)
}

fn write_indexed(store: &Store, batch: &mut Batch, write: &Write) {
    let written = store.edit_indexed(batch, key().as_bytes(), |indexed| {
        let before = indexed.part(std::slice::from_ref(write))?;
        let mut after = before.clone();
        edit(&mut after, write);
        Some(((), vec![indexed.take(ACTOR.actor_epoch, &before, after)?]))
    });
    assert_eq!(written.unwrap(), Some(()));
}

fn numbers_of(record: &Bytes) -> Vec<usize> {
    let object = Record::decode(record).unwrap().object;
    let text = |held: &Option<Held>| match held {
        Some(Held::Here(value)) => std::str::from_utf8(value).unwrap().parse().unwrap(),
        other => panic!("{other:?}"),
    };
    object.siblings.iter().map(|sibling| text(&sibling.value)).collect()
}

fn numbers(store: &Store) -> Vec<usize> {
    numbers_of(&store.get(key().as_bytes()).unwrap().unwrap())
}

/// Counts the records, blocks and pages in the engine.
fn kept(engine: &MemoryEngine) -> usize {
    entries(engine, Keyspace::Objects).len()
}

#[test]
fn a_record_and_its_deltas_are_read_as_one_everywhere() {
    let (engine, store_before) = with_list();
    let mut most = 0;
    for number in FIRST..FIRST + 2000 {
        let mut batch = Batch::new();
        push_indexed(&store_before, &mut batch, number);
        if number % 500 == 7 {
            assert_eq!(numbers(&store_before), (0..=number).collect::<Vec<_>>(), "before the batch is committed");
            assert!(store_before.has_index(key().as_bytes()));
        }
        assert!(submit(&store_before, batch));
        most = most.max(kept(&engine));
    }
    assert!((4..80).contains(&most), "expected several blocks and occasional pages: {most}");
    let all: Vec<usize> = (0..FIRST + 2000).collect();
    for store in [&store_before, &store(&engine)] {
        assert_eq!(numbers(store), all);
        let mut seen = Vec::new();
        let mut visit = |name: &[u8], record: &[u8]| {
            seen.push((name.to_vec(), numbers_of(&Bytes::copy_from_slice(record))));
            ControlFlow::Continue(())
        };
        store.scan(Keyspace::Objects, &[], None, &mut visit).unwrap();
        assert_eq!(seen, [(key().as_bytes().to_vec(), all.clone())]);
    }
    let mut batch = Batch::new();
    push_indexed(&store_before, &mut batch, 1);
    assert_eq!(store_before.uncommitted_keys().iter().filter(|name| name[..] != *key().as_bytes()).count(), 0);
    assert!(submit(&store_before, batch));
    put_record(&store_before, &Record::default());
    assert_eq!(kept(&engine), 1, "replacing a record removes its blocks");
}

#[test]
fn a_crash_leaves_a_prefix_of_the_changes() {
    for lost in (0..1200).step_by(97) {
        let engine = Arc::new(MemoryEngine::with_crashes());
        let before = store(&engine);
        put_list(&before);
        before.sync().unwrap();
        for number in FIRST..FIRST + 1200 {
            assert!(commit_push(&before, number));
        }
        drop(before);
        engine.crash(1200 - lost);
        let after = store(&engine);
        let left = numbers(&after);
        assert_eq!(left, (0..left.len()).collect::<Vec<_>>());
        assert!(left.len() >= FIRST + 1200 - lost, "{} of {} commits were lost", FIRST + 1200 - left.len(), lost);
    }
}

#[test]
fn committing_a_change_also_commits_all_earlier_changes() {
    let (engine, first) = with_list();
    // Fill several blocks, but submit only the last batch.
    let mut batches: Vec<Batch> = Vec::new();
    for number in FIRST..FIRST + 150 {
        let mut batch = Batch::new();
        push_indexed(&first, &mut batch, number);
        batches.push(batch);
    }
    assert!(submit(&first, batches.pop().unwrap()));
    assert!(kept(&engine) > 3);
    assert_eq!(numbers(&store(&engine)), (0..FIRST + 150).collect::<Vec<_>>(), "as a restarted store reads it");
}

#[test]
fn later_changes_do_not_build_on_a_failed_commit() {
    let (engine, store_before) = with_list();
    let push_number = |number| commit_push(&store_before, number);
    (FIRST..FIRST + 100).for_each(|number| assert!(push_number(number)));
    let mut open = Batch::new();
    push_indexed(&store_before, &mut open, 7777);
    engine.refuse_writes(true);
    assert!(!push_number(8888));
    engine.refuse_writes(false);
    assert!(!submit(&store_before, open), "the batch started before the failure");
    assert!((FIRST + 100..FIRST + 200).all(push_number));
    let all: Vec<usize> = (0..FIRST + 200).collect();
    assert_eq!(numbers(&store_before), all);
    assert_eq!(numbers(&store(&engine)), all);
}

#[test]
fn a_late_batch_leaves_no_block_of_a_replaced_record() {
    let (engine, store) = with_list();
    let mut late = Batch::new();
    push_indexed(&store, &mut late, FIRST);
    put_record(&store, &Record::default());
    assert!(submit(&store, late));
    assert_eq!(kept(&engine), 1);
}

#[test]
fn a_damaged_block_invalidates_the_whole_collection() {
    let (engine, before) = with_list();
    assert!(commit_push(&before, FIRST));
    let mut all = entries(&*engine, Keyspace::Objects).into_iter();
    let (name, block) = all.rfind(|(name, _)| record_of(name).is_some()).unwrap();
    let mut value = block.to_vec();
    *value.last_mut().unwrap() ^= 1;
    engine.commit(&[crate::storage::engine::Write::put(Keyspace::Objects, name, value)], false).unwrap();
    let record = store(&engine).get(key().as_bytes()).unwrap().unwrap();
    assert!(Record::decode(&record).is_err());
}

type Fields = BTreeMap<Bytes, Bytes>;

/// Returns the fields of the hash as a restarted store would find them.
fn committed_fields(engine: &MemoryEngine) -> Fields {
    let copy = Arc::new(MemoryEngine::new());
    let put = |(name, value): (Bytes, Bytes)| crate::storage::engine::Write::put(Keyspace::Objects, name, value);
    let all: Vec<_> = entries(engine, Keyspace::Objects).into_iter().map(put).collect();
    copy.commit(&all, false).unwrap();
    let record = store(&copy).get(key().as_bytes()).unwrap().unwrap();
    let fields = Record::decode(&record).unwrap().object.siblings.into_iter();
    let field = |sibling: crate::domain::object::Sibling<Held>| match sibling.value {
        Some(Held::Here(value)) => (sibling.name.unwrap().name, value),
        other => panic!("{other:?}"),
    };
    fields.map(field).collect()
}

/// At every point of a write-back, the disk holds the exact state after some change, including all acknowledged ones.
#[test]
fn a_collection_stays_consistent_during_an_incremental_write_back() {
    const FIELDS: usize = 1000;
    let engine = Arc::new(MemoryEngine::new());
    let store = store(&engine);
    let name = |number: usize| Bytes::from(format!("field:{:04}", number % FIELDS));
    let put = |number: usize, value: usize| Member { name: name(number), value: Bytes::from(format!("{value:0480}")) };
    let mut fields = Fields::new();
    let mut record = Record { actor_epoch: Some(ACTOR.actor_epoch), object: Object::default() };
    let first: Vec<Member> = (0..FIELDS).map(|number| put(number, 0)).collect();
    fields.extend(first.iter().map(|member| (member.name.clone(), member.value.clone())));
    edit(&mut record.object, &Write::Change(Kind::Hash, first.into_iter().map(Change::Put).collect()));
    put_record(&store, &record);
    assert!(record.encode().len() > 6 * piece_bytes());
    let (mut open, mut states, mut records) = (VecDeque::new(), VecDeque::new(), Vec::new());
    for number in 1..1000usize {
        let mut members =
            vec![put(0, number), put(number * 7, number), put(number * 13, number), put(number * 29, number)];
        members.dedup_by(|one, other| one.name == other.name);
        let removed = name(number * 31 + 1);
        let mut changes: Vec<Change> = members.iter().cloned().map(Change::Put).collect();
        if members.iter().all(|member| member.name != removed) && number % 3 == 0 {
            fields.remove(&removed);
            changes.push(Change::Remove(removed));
        }
        fields.extend(members.into_iter().map(|member| (member.name, member.value)));
        let mut batch = Batch::new();
        write_indexed(&store, &mut batch, &Write::Change(Kind::Hash, changes));
        if number < 400 {
            assert!(batch.parts.bytes < 4 * piece_bytes() as u64, "{} bytes for change {number}", batch.parts.bytes);
            assert!(submit(&store, batch));
        } else {
            // Submit some batches late and out of order.
            open.push_back((number, batch));
        }
        states.push_back((number, fields.clone()));
        if states.len() > 9 {
            states.pop_front();
        }
        let mut acknowledged = number;
        if open.len() > 5 {
            let (late, batch) = open.remove(number * 5 % 3).unwrap();
            assert!(submit(&store, batch));
            acknowledged = late;
        }
        let now = engine.get(Keyspace::Objects, key().as_bytes()).unwrap().unwrap();
        let is_new = records.last() != Some(&now);
        if is_new {
            records.push(now);
        }
        if (is_new || number % 5 == 0) && (number < 400 || open.len() == 5) {
            let found = committed_fields(&engine);
            let at = states.iter().find(|(_, state)| *state == found).map(|(at, _)| *at);
            assert!(at.is_some_and(|at| at >= acknowledged), "after change {number}: {at:?}");
        }
    }
    assert!(records.len() > 2, "only {} write-backs finished", records.len() - 1);
    open.into_iter().for_each(|(_, batch)| assert!(submit(&store, batch)));
    assert_eq!(committed_fields(&engine), fields);
    put_record(&store, &Record::default());
    assert_eq!(kept(&engine), 1, "nothing is left behind");
}

#[test]
fn preloading_an_index_is_cancelled_if_its_collection_changes() {
    let (engine, key) = (Arc::new(MemoryEngine::new()), key());
    put_list(&store(&engine));
    let (store, key) = (store(&engine), key.as_bytes());
    assert_eq!((store.index_state(key), store.index_state(b"other")), (IndexState::Cold, IndexState::None));
    store.load_index(key).unwrap();
    assert!(store.shared.indexes.is_open(key) && matches!(store.index_state(key), IndexState::Warm(_)));
    let by_index = |store: &Store| {
        assert!(commit_push(store, FIRST));
    };
    for change in [put_list, by_index] {
        put_list(&store);
        let ticket = store.shared.indexes.begin_loading(key).unwrap();
        assert!(store.shared.indexes.is_loading(key, ticket));
        change(&store);
        assert!(!store.shared.indexes.is_loading(key, ticket));
    }
}

#[test]
fn replacing_an_indexed_collection_removes_its_blocks() {
    let ((engine, store), key) = (with_list(), key());
    let mut earlier = Batch::new();
    (FIRST..FIRST + 300).for_each(|number| push_indexed(&store, &mut earlier, number));
    assert!(submit(&store, earlier) && kept(&engine) > 3);
    let (mut uncommitted, mut batch) = (Batch::new(), Batch::new());
    push_indexed(&store, &mut uncommitted, 0);
    let nothing = Record::default().encode();
    let replace = |_: &Indexed| Some(((), KeyValue::copied(key.as_bytes(), &nothing)));
    assert_eq!(store.replace_indexed(&mut batch, key.as_bytes(), replace).unwrap(), Some(()));
    assert!(submit(&store, batch) && submit(&store, uncommitted));
    let blocks = |engine: &MemoryEngine| kept(engine) - 1;
    assert_eq!((store.get(key.as_bytes()).unwrap(), blocks(&engine)), (Some(nothing), 0));
    assert!(!store.has_index(key.as_bytes()));
}

#[test]
fn the_cache_keeps_active_indexes_and_stays_within_its_budget() {
    const BUDGET: u64 = 4 << 20;
    let store = store_of(&Arc::new(MemoryEngine::new()), BUDGET);
    let mut record = Record { actor_epoch: Some(ACTOR.actor_epoch), object: Object::default() };
    (0..FIRST).for_each(|number| edit(&mut record.object, &push(number)));
    let keys: Vec<StorageKey> = (0..200).map(|number| StorageKey::new(0, &[number]).unwrap()).collect();
    let is_open = |key: &&StorageKey| store.shared.indexes.is_open(key.as_bytes());
    let read = |key: &StorageKey| {
        assert_eq!(store.read_indexed(key.as_bytes(), |indexed| indexed.len()).unwrap(), Some(FIRST));
        assert!(store.stats().index_bytes <= BUDGET);
    };
    for key in &keys {
        assert!(submit(&store, batch_with(&store, key.as_bytes(), record.encode())));
        read(key);
    }
    let room = keys.iter().filter(is_open).count();
    assert!((20..100).contains(&room), "{room}");
    // Start using other keys, whose indexes have all been evicted.
    let used = &keys[..room / 2];
    (0..3).for_each(|_| used.iter().for_each(read));
    let evicted = store.stats().indexes_evicted;
    used.iter().for_each(read);
    assert_eq!((used.iter().filter(is_open).count(), store.stats().indexes_evicted), (used.len(), evicted));
}
