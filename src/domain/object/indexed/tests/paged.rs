//! Compares an index that is stored in pages with one that stays in memory.

use super::*;
use crate::domain::object::delta::read_block;
use crate::domain::object::indexed::encoded::Encoded;
use crate::domain::object::indexed::root::{Layout, Shadow, writes_in};
use crate::util::btree::tests::MemoryPages;
use std::sync::atomic::Ordering::Relaxed;

/// A collection as a store would keep it.
struct StoredIndex {
    indexed: Indexed,
    pages: Arc<MemoryPages>,
    layout: Layout,
    root: Vec<u8>,
    block: Block,
}

impl StoredIndex {
    fn of(record: Record) -> StoredIndex {
        let (layout, pages) = (Layout::of(&record.encode()).unwrap(), Arc::new(MemoryPages::default()));
        let mut indexed = Indexed::of(record).unwrap();
        indexed.keep_in(pages.clone());
        let mut kept = StoredIndex { indexed, pages, layout, root: Vec::new(), block: Block::behind(0) };
        kept.write_back();
        kept
    }

    fn write_back(&mut self) {
        let Shadow { pages, root, freed } = self.indexed.write_back(&mut self.layout);
        self.pages.write(pages, &freed);
        self.indexed.note_written(self.layout.next_page);
        (self.root, self.block) = (root, Block::behind(0));
    }

    fn reopen(&mut self) {
        self.indexed = Indexed::read(&self.root, self.pages.clone()).unwrap();
        for delta in read_block(&self.block.sealed().into()).unwrap() {
            self.indexed.redo(delta).unwrap();
        }
    }

    fn log(&mut self, deltas: &[Delta]) {
        deltas.iter().for_each(|delta| _ = self.block.push(delta));
    }
}

fn name(number: usize) -> Bytes {
    Bytes::from(format!("{number:0300}"))
}

/// Builds a collection whose members are large enough that a leaf holds about twenty.
fn long(kind: Kind, members: usize) -> Record {
    let put = |number: usize| match kind {
        Kind::List => Change::PushTail(name(number)),
        Kind::SortedSet => {
            Change::Put(Member { name: name(number), value: collection::score_bytes((number % 7) as f64) })
        }
        _ => Change::Put(Member { name: name(number), value: number.to_string().into() }),
    };
    created(kind, (0..members).map(put))
}

/// Applies the operation that `what` selects to the member at `rank`.
fn change(indexed: &mut Indexed, (what, rank): (u8, usize), timestamp: Hlc) -> Vec<Delta> {
    let (kind, rank) = (indexed.kind(), rank % indexed.len());
    let member = indexed.members(rank..rank + 1).next().unwrap();
    let other = Actor { node: NodeTag(u64::from(what) + 100), actor_epoch: Hlc(3) };
    let change = match (what, kind) {
        (0, _) => return indexed.expire(Dot { hlc: timestamp, actor: ACTOR }, Some(900_000 - rank as u64)).unwrap(),
        (1, _) => return indexed.collect_garbage(&bounds(timestamp)).unwrap(),
        (2 | 3, _) => {
            // Another node writes the same name concurrently.
            let mut rival = indexed.siblings_of(&member.name).pop().unwrap();
            (rival.dot, rival.writer) = (Dot { hlc: timestamp, actor: other }, other.node);
            if kind == Kind::Hash {
                rival.field_expiry = FieldExpiry::initial(timestamp, (what == 2).then_some(1000 + rank as u64));
            }
            let context = [(other, timestamp)].into_iter().collect();
            let written = Object { context, siblings: vec![rival], lifetime: indexed.lifetime };
            return vec![indexed.apply_one(Delta { actor_epoch: Hlc(0), removed: Vec::new(), written }).unwrap()];
        }
        (4..8, _) => Change::Remove(member.name),
        (8, Kind::List) => Change::PushHead(name(rank)),
        (_, Kind::List) => Change::PushTail(name(rank)),
        (8, _) => Change::Add(member.name, 3),
        (10, Kind::Hash) => Change::Expire(member.name, (rank % 3 > 0).then_some(1000 + rank as u64)),
        (9, _) => Change::Put(Member { name: name(1000 + rank), ..member }),
        (_, Kind::SortedSet) => Change::Put(Member { value: collection::score_bytes(rank as f64), ..member }),
        _ => Change::Put(Member { value: rank.to_string().into(), ..member }),
    };
    let write = Write::Change(kind, vec![change]);
    let before = indexed.part(std::slice::from_ref(&write)).unwrap();
    let (mut after, mut timestamp) = (before.clone(), |above: Hlc| Some(timestamp.max(Hlc(above.0 + 1))));
    let mut editor = editor_of(ACTOR, 5, &mut timestamp);
    after.edit(&write, None, &mut editor).unwrap();
    vec![indexed.take(ACTOR.actor_epoch, &before, after).unwrap()]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Writing a collection to pages changes neither its members nor its context, regardless of when it happens and
    /// where the pages are split.
    #[test]
    fn pages_and_deltas_reproduce_the_index(
        kind in prop_oneof![Just(Kind::Hash), Just(Kind::SortedSet), Just(Kind::List)],
        steps in proptest::collection::vec(((0u8..12, any::<usize>()), 0u8..10), 1..60),
    ) {
        let (key, record) = (key(), long(kind, 300));
        let (mut kept, mut plain) = (StoredIndex::of(record.clone()), Indexed::of(record).unwrap());
        for (at, (step, upkeep)) in (0u64..).zip(steps) {
            let timestamp = Hlc(1000 + 10 * at);
            let deltas = change(&mut kept.indexed, step, timestamp);
            prop_assert_eq!(&deltas, &change(&mut plain, step, timestamp));
            kept.log(&deltas);
            match upkeep {
                0 => kept.write_back(),
                1 | 2 => kept.reopen(),
                3 => _ = kept.indexed.evict(usize::MAX, u64::MAX),
                _ => {}
            }
        }
        let stored = Indexed::read(&kept.root, kept.pages.clone()).unwrap().record().unwrap();
        prop_assert_eq!(replay(stored, &[kept.block.sealed().into()]).ok(), plain.record());
        kept.reopen();
        let fresh = Indexed::of(plain.record().unwrap()).unwrap();
        prop_assert_eq!((kept.indexed.record(), kept.indexed.bytes()), (plain.record(), plain.bytes()));
        prop_assert_eq!(kept.indexed.summary(&key), plain.summary(&key));
        prop_assert!(kept.indexed.scores.range(0..usize::MAX).eq(fresh.scores.range(0..usize::MAX)));
    }

    #[test]
    fn an_encoding_gives_the_same_pages_and_difference_as_an_index(
        kind in prop_oneof![Just(Kind::Hash), Just(Kind::SortedSet), Just(Kind::List)],
        steps in proptest::collection::vec((0u8..12, any::<usize>()), 0..40),
    ) {
        let (key, mut plain) = (key(), Indexed::of(long(kind, 300)).unwrap());
        let outline = plain.outline(&key).unwrap();
        (0u64..).zip(steps).for_each(|(at, step)| drop(change(&mut plain, step, Hlc(1000 + 10 * at))));
        let object = plain.record().unwrap().object;
        let (bytes, fresh) = (object.to_bytes(), Indexed::of_object(&object, None).unwrap());
        let encoded = Encoded::read(&bytes).unwrap();
        prop_assert!(Encoded::read(&bytes.slice(..bytes.len() - 1)).is_none());
        prop_assert_eq!(encoded.difference(&key, &outline), fresh.difference(&key, &outline));
        prop_assert_eq!(encoded.sample().highest(), object.highest());

        let (pages, mut layout) = (Arc::new(MemoryPages::default()), Layout::of(b"").unwrap());
        let root = encoded.write_pages(&mut layout, &mut |page| pages.write(vec![page], &[])).unwrap();
        let paged = Indexed::read(&root, pages).unwrap();
        prop_assert_eq!((paged.record(), paged.bytes(), paged.lowest()), (fresh.record(), fresh.bytes(), fresh.lowest()));
        prop_assert_eq!((paged.summary(&key), paged.held(0)), (fresh.summary(&key), fresh.held(0)));
        prop_assert!(paged.scores.range(0..usize::MAX).eq(fresh.scores.range(0..usize::MAX)));
        for gc_watermark in [Hlc(0), Hlc(5), Hlc(1200)] {
            let may = |dot: &Dot| dot.actor != ACTOR || dot.hlc == Hlc(3);
            prop_assert_eq!(paged.has_stable(gc_watermark, may), Some(object.clone().drop_stable(gc_watermark, may) > 0));
        }
    }
}

#[test]
fn deadline_tree_survives_being_emptied_and_refilled() {
    let mut kept = StoredIndex::of(long(Kind::Hash, 300));
    for (deadline, live) in [(Some(100), 50), (None, 300), (Some(200), 50), (Some(900), 300)] {
        let changes = (0..250).map(|number| Change::Expire(name(number), deadline)).collect();
        edit_indexed(&mut kept.indexed, &Write::Change(Kind::Hash, changes));
        kept.write_back();
        kept.reopen();
        kept.indexed.save_memory();
        assert_eq!((kept.indexed.first_field_deadline(), kept.indexed.live_len(500)), (deadline, live));
        assert!(!kept.indexed.has_failed());
    }
}

/// A removal survives a write-back. One replica removes members and writes its pages; another missed the removal and
/// offers those members again.
#[test]
fn member_removed_before_write_back_is_not_resurrected() {
    let (key, old) = (key(), long(Kind::Hash, 300));
    let mut whole = old.clone();
    edit(&mut whole.object, &Write::Change(Kind::Hash, (10..300).map(name).map(Change::Remove).collect()));
    edit(&mut whole.object, &Write::Change(Kind::Hash, vec![Change::Add(name(0), 1)]));
    let (mut cut, missed) = (StoredIndex::of(whole.clone()), StoredIndex::of(old));
    cut.reopen();
    let outline = cut.indexed.outline(&key).unwrap();
    let difference = missed.indexed.difference(&key, &outline).unwrap();
    cut.indexed.merge_difference(&key, &outline, difference).unwrap();
    assert_eq!((cut.indexed.len(), cut.indexed.record()), (10, Some(whole)));
}

/// A replica that has lost a page must not send its contents to other replicas. Its context covers the lost members, so
/// the others would treat them as removed.
#[test]
fn index_with_a_lost_page_refuses_to_return_its_contents() {
    let (key, record) = (key(), long(Kind::Hash, 300));
    let mut kept = StoredIndex::of(record.clone());
    let lost = kept.indexed.members(0..1).next().unwrap().name;
    kept.pages.pages.lock().remove(&0);
    let mut outline = Indexed::of(record).unwrap().outline(&key).unwrap();
    outline.sums.fill(0);
    let removal = [Write::Change(Kind::Hash, vec![Change::Remove(lost.clone())])];
    let asked = Request { arguments: vec!["HGET".into(), "key".into(), lost], ..request(AccessPattern::Named) };
    let answers: [&dyn Fn(&Indexed) -> bool; 7] = [
        &|indexed| indexed.record().is_some(),
        &|indexed| indexed.outline(&key).is_some(),
        &|indexed| indexed.difference(&key, &outline).is_some(),
        &|indexed| indexed.unseen_by(&Context::new()).is_some(),
        &|indexed| indexed.part(&removal).is_some(),
        &|indexed| indexed.select(&asked, &mut asked.allowance.meter(), 0).is_some(),
        &|indexed| indexed.listing(&request(AccessPattern::Each), 0).and_then(|all| all.members(0, 300)).is_some(),
    ];
    for (at, answers) in answers.into_iter().enumerate() {
        kept.reopen();
        assert!(!answers(&kept.indexed), "operation {at}");
    }
}

/// A sliding expiry is written to the pages only once per time-to-live period.
#[test]
fn extending_expiry_writes_no_page_until_member_registers_expire() {
    let mut kept = StoredIndex::of(long(Kind::Hash, 300));
    let all = kept.layout.next_page;
    let written = [10, 40, 70, 100, 130, 160].map(|now_ms| {
        let before = kept.layout.next_page;
        kept.indexed.expire(Dot { hlc: Hlc::from_ms(now_ms), actor: ACTOR }, Some(now_ms + 100)).unwrap();
        kept.write_back();
        kept.reopen();
        kept.layout.next_page - before
    });
    assert_eq!((written, kept.indexed.expiry()), ([all, 0, 0, 0, all, 0], Some(260)));
}

#[test]
fn stable_tombstone_is_collected_without_reading_pages() {
    let mut whole = long(Kind::Set, 300);
    edit(&mut whole.object, &Write::Change(Kind::Set, vec![Change::Remove(name(7))]));
    let (mut kept, highest) = (StoredIndex::of(whole.clone()), whole.object.highest());
    kept.reopen();
    assert_eq!(kept.indexed.collect_garbage(&bounds(Hlc(highest.0 - 1))), Some(Vec::new()));
    assert_eq!(kept.indexed.collect_garbage(&bounds(highest)).unwrap().len(), 1);
    assert_eq!((kept.pages.reads.load(Relaxed), kept.indexed.collectable_from()), (0, None));
    assert!(whole.object.collect_garbage(&bounds(highest)));
    assert_eq!(kept.indexed.record(), Some(whole));
}

#[test]
fn gc_prunes_actors_without_members_from_a_long_context() {
    let mut whole = long(Kind::Set, 300);
    (20..40)
        .for_each(|node| whole.object.context.add(Dot { hlc: Hlc(9), actor: Actor { node: NodeTag(node), ..ACTOR } }));
    edit(&mut whole.object, &Write::Change(Kind::Set, vec![Change::Remove(name(7))]));
    let (mut kept, below) = (StoredIndex::of(whole.clone()), bounds(whole.object.highest()));
    kept.indexed.collect_garbage(&below).unwrap();
    assert!(whole.object.collect_garbage(&below) && whole.object.context.entries().len() == 1);
    assert_eq!(kept.indexed.record(), Some(whole));
}

#[test]
fn every_write_is_found_in_the_pages_the_root_or_the_deltas() {
    let mut kept = StoredIndex::of(long(Kind::SortedSet, 300));
    change(&mut kept.indexed, (2, 5), Hlc(1000));
    change(&mut kept.indexed, (4, 9), Hlc(1001));
    kept.write_back();
    let deltas = change(&mut kept.indexed, (3, 77), Hlc(2000));
    kept.log(&deltas);
    let mut stored: Vec<Bytes> = kept.pages.pages.lock().values().cloned().collect();
    stored.extend([kept.root.clone().into(), kept.block.sealed().into()]);
    let siblings = kept.indexed.record().unwrap().object.siblings;
    let written: BTreeSet<_> = siblings.iter().map(|sibling| (sibling.writer, sibling.dot.hlc)).collect();
    assert_eq!(stored.iter().flat_map(writes_in).collect::<BTreeSet<_>>(), written);
}
