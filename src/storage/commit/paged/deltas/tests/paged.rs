//! Tests of paged collections: what they cost, what they leave behind, and what happens when a page is lost.

use super::*;
use crate::domain::object::delta::{self, Block};
use crate::storage::commit::paged::delta_chain;
use crate::storage::engine;

/// Enough elements for a list of about a megabyte.
const ELEMENTS: usize = 20_000;

fn list(elements: usize) -> Record {
    let mut record = Record { actor_epoch: Some(ACTOR.actor_epoch), object: Object::default() };
    let pushes = (0..elements).map(|number| Change::PushTail(number.to_string().into()));
    edit(&mut record.object, &Write::Change(Kind::List, pushes.collect()));
    record
}

/// Runs write-backs as the background writer does, until none is left.
fn write_back(store: &Store) {
    for _ in 0..3 {
        store.take_dirty_keys().iter().for_each(|key| while write_back_some(store, key) {});
    }
    assert!(store.take_dirty_keys().is_empty());
}

fn write_back_some(store: &Store, key: &[u8]) -> bool {
    let mut batch = Batch::new();
    let has_more = store.write_back(&mut batch, key).unwrap();
    submit(store, batch) && has_more
}

/// Returns an engine that holds a large paged list.
fn paged() -> Arc<MemoryEngine> {
    let engine = Arc::new(MemoryEngine::new());
    let store = store(&engine);
    put_record(&store, &list(ELEMENTS));
    write_back(&store);
    assert!(is_paged(&engine) && kept(&engine) > 100);
    engine
}

fn is_paged(engine: &MemoryEngine) -> bool {
    is_root(&engine.get(Keyspace::Objects, key().as_bytes()).unwrap().unwrap())
}

fn element(store: &Store, rank: usize) -> Option<Member> {
    store.read_indexed(key().as_bytes(), |indexed| indexed.members(rank..rank + 1).next()).unwrap()?
}

/// Overwrites the element at `rank` with its current value.
fn rewrite(store: &Store, rank: usize) {
    let mut batch = Batch::new();
    write_indexed(store, &mut batch, &Write::Change(Kind::List, vec![Change::Put(element(store, rank).unwrap())]));
    assert!(submit(store, batch));
}

fn values(store: &Store) -> Vec<usize> {
    let mut values = numbers(store);
    values.sort_unstable();
    values
}

fn page_key(number: u64) -> Bytes {
    let name = delta::hash(&list(ELEMENTS).encode());
    delta_chain::page_key(key().as_bytes(), name, number)
}

#[test]
fn after_a_start_a_change_reads_a_few_pages_and_writes_none() {
    let store = store(&paged());
    assert!(store.has_index(key().as_bytes()), "the catalog lists the key");
    assert_eq!(element(&store, 12_345).unwrap().value, "12345");
    rewrite(&store, 777);
    let stats = store.stats();
    assert!(stats.pages_read < 15 && stats.pages_written == 0 && stats.index_bytes < 128 << 10, "{stats:?}");
}

#[test]
fn an_oversized_collection_is_read_and_changed_within_the_memory_budget() {
    const BUDGET: u64 = 512 << 10;
    let engine = paged();
    let store = store_of(&engine, BUDGET);
    for step in 0..4000 {
        let rank = step * 7919 % ELEMENTS;
        assert_eq!(element(&store, rank).unwrap().value, rank.to_string());
        rewrite(&store, rank);
        assert!(store.stats().index_bytes <= BUDGET, "{} bytes at step {step}", store.stats().index_bytes);
    }
    let stats = store.stats();
    assert!((10..1000).contains(&stats.pages_written) && stats.indexes_evicted == 0, "{stats:?}");
    assert_eq!(values(&self::store(&engine)), (0..ELEMENTS).collect::<Vec<_>>());
}

#[test]
fn a_snapshot_stays_readable_after_its_pages_are_removed() {
    let engine = paged();
    let store = store(&engine);
    let snapshot = store.read_indexed(key().as_bytes(), Indexed::snapshot).unwrap().unwrap();
    store.shared.indexes.changed(key().as_bytes(), Some(1));
    (0..ELEMENTS / 2).step_by(100).for_each(|rank| rewrite(&store, rank));
    write_back(&store);
    assert!(engine.get(Keyspace::Objects, &page_key(0)).unwrap().is_none());
    put_record(&store, &Record::default());
    assert_eq!(kept(&engine), 1);
    assert_eq!(snapshot.record(), Some(list(ELEMENTS)));
}

#[test]
fn replacing_a_collection_removes_its_pages_and_catalog_entry() {
    let by_index = |store: &Store| {
        let (mut batch, keyed) = (Batch::new(), KeyValue::copied(key().as_bytes(), Record::default().encode()));
        store.replace_indexed(&mut batch, key().as_bytes(), |_| Some(((), keyed))).unwrap().unwrap();
        assert!(submit(store, batch));
    };
    for (replace, restarts) in [by_index, |store: &Store| put_record(store, &Record::default())]
        .into_iter()
        .flat_map(|way| [(way, false), (way, true)])
    {
        let engine = paged();
        let mut store = store(&engine);
        (0..ELEMENTS).step_by(400).for_each(|rank| rewrite(&store, rank));
        assert!(write_back_some(&store, key().as_bytes()) || write_back_some(&store, key().as_bytes()));
        assert!(store.stats().pages_written > 0, "a write-back is under way");
        if restarts {
            store = self::store(&engine);
        }
        replace(&store);
        assert_eq!(kept(&engine), 1);
        assert!(!self::store(&engine).has_index(key().as_bytes()));
    }
}

#[test]
fn the_next_write_back_cleans_up_after_an_interrupted_one() {
    let engine = paged();
    let (all, before) = (kept(&engine), store(&engine));
    (0..ELEMENTS).step_by(400).for_each(|rank| rewrite(&before, rank));
    assert!(write_back_some(&before, key().as_bytes()) || write_back_some(&before, key().as_bytes()));
    drop(before);
    let after = store(&engine);
    assert_eq!(element(&after, 400).unwrap().value, "400");
    write_back(&after);
    assert_eq!((kept(&engine), values(&after)), (all, (0..ELEMENTS).collect()));
}

#[test]
fn obsolete_pages_are_removed_gradually_even_after_a_crash() {
    let all = kept(&paged());
    for steps in (0..30).step_by(3) {
        let engine = paged();
        let before = store(&engine);
        (0..ELEMENTS).step_by(200).for_each(|rank| rewrite(&before, rank));
        for _ in 0..steps {
            let kept_before = kept(&engine);
            write_back_some(&before, key().as_bytes());
            assert!(kept(&engine) + 8 >= kept_before, "a commit removes at most eight keys");
        }
        let after = store(&engine);
        assert_eq!(element(&after, 200).unwrap().value, "200");
        write_back(&after);
        assert_eq!((kept(&engine), values(&after)), (all, (0..ELEMENTS).collect()), "after {steps} steps");
    }
}

#[test]
fn a_note_without_its_root_is_ignored() {
    let engine = paged();
    let layout = Layout::of(&engine.get(Keyspace::Objects, key().as_bytes()).unwrap().unwrap()).unwrap();
    let next = Layout { first_block: layout.first_block + 1, ..layout };
    let keyed = delta_chain::note(key().as_bytes(), &next, &[page_key(0)]);
    let all = kept(&engine);
    engine.commit(&[engine::Write { space: Keyspace::Objects, keyed }], false).unwrap();
    let store = store(&engine);
    assert!(element(&store, ELEMENTS - 1).is_some());
    write_back(&store);
    assert_eq!((kept(&engine), values(&store)), (all, (0..ELEMENTS).collect()));
}

#[test]
fn a_root_is_not_written_if_the_commit_of_its_pages_failed() {
    let engine = paged();
    let (store, key) = (store(&engine), key());
    (0..ELEMENTS).step_by(1000).for_each(|rank| rewrite(&store, rank));
    // Fail the batches that contain pages, and commit the others, which would contain the root.
    let (mut failing, mut late) = (Vec::new(), Vec::new());
    for _ in 0..20 {
        let (mut batch, before) = (Batch::new(), store.stats().pages_written);
        store.write_back(&mut batch, key.as_bytes()).unwrap();
        if store.stats().pages_written > before { failing.push(batch) } else { late.push(batch) }
    }
    assert!(!failing.is_empty());
    engine.refuse_writes(true);
    failing.into_iter().for_each(|batch| assert!(!submit(&store, batch)));
    engine.refuse_writes(false);
    late.into_iter().for_each(|batch| _ = submit(&store, batch));
    assert_eq!(values(&self::store(&engine)), (0..ELEMENTS).collect::<Vec<_>>());
    write_back(&store);
    assert_eq!(values(&self::store(&engine)), (0..ELEMENTS).collect::<Vec<_>>());
}

/// The members of a lost page must not be treated as removed, so the whole copy counts as damaged.
#[test]
fn a_lost_page_invalidates_the_collection_until_it_is_replaced() {
    let root = (kept(&paged()) - 2) as u64;
    for lost in [0, root] {
        let engine = paged();
        engine.commit(&[engine::Write::remove(Keyspace::Objects, page_key(lost))], false).unwrap();
        let (store, key) = (store(&engine), key());
        assert_eq!(element(&store, ELEMENTS - 1).is_some(), lost == 0, "the other pages stay readable");
        assert!(element(&store, 0).is_none() && !store.has_index(key.as_bytes()));
        assert!(Record::decode(&store.get(key.as_bytes()).unwrap().unwrap()).is_err());
        put_record(&store, &list(ELEMENTS));
        assert_eq!((kept(&engine), element(&store, 0).unwrap().value), (1, "0".into()));
    }
}

#[test]
fn a_collection_that_has_shrunk_is_one_record_again() {
    let engine = paged();
    let (store, mut batch) = (store(&engine), Batch::new());
    let names = |indexed: &Indexed| indexed.members(3..ELEMENTS).map(|member| Change::Remove(member.name)).collect();
    let removals = store.read_indexed(key().as_bytes(), names).unwrap().unwrap();
    write_indexed(&store, &mut batch, &Write::Change(Kind::List, removals));
    assert!(submit(&store, batch));
    write_back(&store);
    let record = engine.get(Keyspace::Objects, key().as_bytes()).unwrap().unwrap();
    assert_eq!((kept(&engine), Record::decode(&record).unwrap().object.live(0).count()), (1, 3));
}

#[test]
fn the_first_write_back_absorbs_deltas_and_removes_obsolete_blocks() {
    let (engine, key, record) = (Arc::new(MemoryEngine::new()), key(), list(FIRST));
    let (key, name) = (key.as_bytes(), delta::hash(&record.encode()));
    let mut block = Block::behind(name);
    block.push(&delta::Delta {
        actor_epoch: ACTOR.actor_epoch,
        removed: vec![delta::Removed::of(&record.object.siblings[0])],
        written: Object::<Held> { siblings: Vec::new(), ..record.object.clone() },
    });
    let stored = [
        (Bytes::copy_from_slice(key), record.encode().to_vec()),
        (block_key(key, name, 0), block.sealed()),
        (block_key(key, 0, 0), 77u64.to_be_bytes().to_vec()),
        (block_key(key, 77, 0), b"of a compaction that did not end".to_vec()),
    ];
    engine.commit(&stored.map(|(key, value)| engine::Write::put(Keyspace::Objects, key, value)), false).unwrap();
    let (store, mut batch) = (store(&engine), Batch::new());
    assert_eq!(numbers(&store), (1..FIRST).collect::<Vec<_>>());
    push_indexed(&store, &mut batch, FIRST);
    assert!(submit(&store, batch));
    write_back(&store);
    assert!(is_paged(&engine) && engine.get(Keyspace::Objects, &block_key(key, 77, 0)).unwrap().is_none());
    assert_eq!(numbers(&self::store(&engine)), (1..=FIRST).collect::<Vec<_>>());
    put_record(&store, &Record::default());
    assert_eq!(kept(&engine), 1);
}
