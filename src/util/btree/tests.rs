//! Tests of the B+ tree against a sorted map, while its nodes are written back, evicted and reloaded.

use super::leaf::{LEAF_BYTES_MAX, leaf_entries_max};
use super::node::{Node, children_max};
use super::*;
use crate::util::codec::put_u32;
use bytes::Bytes;
use parking_lot::Mutex;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

#[derive(Debug, Default)]
pub(crate) struct MemoryPages {
    pub(crate) pages: Mutex<BTreeMap<u64, Bytes>>,
    pub(crate) reads: AtomicUsize,
}

impl MemoryPages {
    pub(crate) fn write(&self, unwritten: Vec<Unwritten>, freed: &[u64]) {
        for page in unwritten {
            let (number, bytes) = (page.number, page.sealed_behind(&[]));
            assert!(self.pages.lock().insert(number, bytes.into()).is_none(), "a page is written once");
        }
        let mut pages = self.pages.lock();
        assert!(freed.iter().all(|number| pages.remove(number).is_some()), "a page is freed once");
    }
}

impl Pages for MemoryPages {
    fn read(&self, number: u64) -> Option<Bytes> {
        self.reads.fetch_add(1, Relaxed);
        self.pages.lock().get(&number).cloned()
    }

    fn note_damage(&self) {}

    fn pin(&self) -> Arc<dyn Pages> {
        Arc::new(MemoryPages { pages: self.pages.lock().clone().into(), reads: 0.into() })
    }
}

/// A name, and the size that the entry reports.
type Item = ([u8; 2], u32);

impl Entry for Item {
    const FORMAT: u8 = 99;
    const MEMORY_BYTES: usize = 10;

    fn name(&self) -> &[u8] {
        &self.0
    }

    fn bytes(&self) -> usize {
        self.1 as usize
    }

    fn encode(&self, _: Option<&Item>, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
        put_u32(out, self.1);
    }

    fn read(reader: &mut Reader<'_>, _: Option<&Item>) -> Result<Item, Damaged> {
        Ok((reader.array()?, reader.u32()?))
    }

    fn skip<'a>(reader: &mut Reader<'a>) -> Result<(&'a [u8], bool), Damaged> {
        Ok((&reader.slice(6)?[..2], false))
    }
}

struct Paged {
    map: RankedMap<Item>,
    pages: Arc<MemoryPages>,
    next: u64,
    /// The new and the obsolete pages of the write-back in progress.
    pending: (Vec<Unwritten>, Vec<u64>),
}

impl Paged {
    fn of(mut map: RankedMap<Item>) -> Paged {
        let pages = Arc::new(MemoryPages::default());
        map.keep_in(pages.clone());
        Paged { map, pages, next: 0, pending: Default::default() }
    }

    fn begin_write_back(&mut self) -> Vec<u8> {
        self.finish_write_back();
        let mut root = Vec::new();
        self.pending.1 = self.map.write_back(&mut self.next, &mut self.pending.0, &mut root);
        root
    }

    fn finish_write_back(&mut self) {
        let (unwritten, freed) = std::mem::take(&mut self.pending);
        self.pages.write(unwritten, &freed);
        self.map.note_written(self.next);
    }

    /// Writes the map back, and returns a copy opened from the pages.
    fn write_back(&mut self) -> RankedMap<Item> {
        let root = self.begin_write_back();
        self.finish_write_back();
        RankedMap::read(&mut Reader::new(&root), self.pages.clone()).unwrap()
    }
}

/// Checks a subtree's invariants. Returns the memory of its loaded leaves and of its dirty leaves.
fn check_node(child: &Child<Item>, height: Option<u8>) -> (usize, usize) {
    let patch = child.patch.as_ref().map_or(0, |patch| patch.size().memory_bytes);
    let undecoded = patch + child.encoded.get().map_or(0, |leaf| leaf.memory_bytes());
    let Some(node) = child.node.get() else { return (undecoded, patch) };
    assert!(child.length == node.length() && height.is_none_or(|height| height == node.height() && child.length > 0));
    match &**node {
        Node::Leaf(leaf) => {
            assert_eq!(leaf.bytes, leaf.entries.iter().map(Entry::bytes).sum::<usize>());
            assert!(leaf.len() <= leaf_entries_max());
            let memory = node.size().memory_bytes;
            (memory + undecoded, if child.can_be_rebuilt() { patch } else { memory })
        }
        Node::Branch(branch) => {
            assert!(branch.children.len() <= children_max());
            assert!(
                child.page.is_none()
                    || branch.children.iter().all(|child| child.page.is_some() && child.patch.is_none())
            );
            let each = branch.children.iter().map(|child| check_node(child, Some(branch.height - 1)));
            each.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
        }
    }
}

fn check(map: &RankedMap<Item>, naive: &BTreeMap<u16, Item>) {
    let mut seen = Vec::new();
    map.for_each(|entry| seen.push(*entry)).unwrap();
    assert!(seen.iter().eq(naive.values()));
    assert_eq!((map.len(), map.is_empty(), map.has_failed()), (naive.len(), naive.is_empty(), false));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// The numbers range from all distinct to all equal, and from uniform to skewed. Entries range from tiny to a full
    /// leaf.
    #[test]
    fn lookups_and_ranks_match_a_sorted_map(
        steps in proptest::collection::vec((0u16..900, any::<bool>(), 0u8..200), 0..4000),
        probe in 0u16..900,
        (shift, power) in (0u32..11, 1u32..7),
        bytes_max in prop_oneof![Just(20u32), Just(2000), Just(12_000)],
    ) {
        let number = |key: u16| u64::from(key >> shift).pow(power);
        let (mut paged, mut naive) = (Paged::of(RankedMap::default()), BTreeMap::new());
        let mut before = None;
        for (at, (key, removes, upkeep)) in (0u32..).zip(steps) {
            match upkeep {
                0 => drop(paged.write_back()),
                1 => paged.map = paged.write_back(),
                2..6 => drop(paged.map.evict(usize::from(key) * 100, paged.next - paged.pending.0.len() as u64)),
                6..8 => drop(paged.begin_write_back()),
                _ => {}
            }
            if at == 1700 {
                before = Some((paged.map.snapshot(Some(paged.pages.pin())), naive.clone()));
            }
            let (map, item) = (&mut paged.map, (key.to_be_bytes(), at * 7919 % bytes_max));
            match (removes && at > 1500) || at > 2000 {
                true if at % 2 == 0 && naive.remove(&key).is_some() => _ = map.remove_existing((number(key), &item.0)),
                false if at % 2 == 0 && !naive.contains_key(&key) => {
                    map.insert_new(number(key), item);
                    naive.insert(key, item);
                }
                true => prop_assert_eq!(map.remove_if((number(key), &item.0), |_| true), naive.remove(&key)),
                false => prop_assert_eq!(map.insert(number(key), item), naive.insert(key, item)),
            }
        }
        let key = (number(probe), &probe.to_be_bytes()[..]);
        prop_assert_eq!(paged.map.remove_if(key, |_| false), None);
        let (memory, dirty) = check_node(&paged.map.root, None);
        prop_assert_eq!((paged.map.clean_bytes(), paged.map.dirty().memory_bytes), (memory - dirty, dirty));
        before.iter().for_each(|(map, naive)| check(map, naive));
        let stored = paged.write_back();
        let mut listed = Vec::new();
        stored.list_pages(&mut listed).unwrap();
        listed.sort_unstable();
        prop_assert!(paged.pages.pages.lock().keys().eq(&listed), "no page is left behind");
        for map in [&paged.map, &stored] {
            check(map, &naive);
            let rank = naive.range(..probe).count();
            let rest = || naive.range(probe..).map(|(key, entry)| (number(*key), entry));
            prop_assert_eq!((map.get(key), map.rank(key)), (naive.get(&probe).map(Cow::Borrowed), rank));
            prop_assert!(map.range(rank..rank + 7).eq(rest().take(7)));
            prop_assert!(map.from(key).eq(rest()));
        }
    }
}

#[test]
fn a_bulk_load_makes_the_same_map_as_inserting() {
    for (entries, bytes) in [(0, 20), (1, 20), (129, 20), (3000, 20), (3000, 900), (65, 12_000)] {
        let number = |key: u16| u64::from(key / 300);
        let mut naive: BTreeMap<u16, Item> = (0..entries).map(|key: u16| (key, (key.to_be_bytes(), bytes))).collect();
        let (mut next, mut unwritten) = (0, Vec::new());
        let sorted = naive.iter().map(|(key, item)| (number(*key), *item));
        let map = RankedMap::bulk_load(sorted, &mut next, &mut |page| unwritten.push(page));
        let mut paged = Paged { next, ..Paged::of(map) };
        paged.pages.write(unwritten, &[]);
        check(&paged.map, &naive);
        for key in (0..entries).filter(|key| key % 5 > 0) {
            assert_eq!(paged.map.remove_if((number(key), &key.to_be_bytes()), |_| true), naive.remove(&key));
        }
        check_node(&paged.map.root, None);
        check(&paged.write_back(), &naive);
    }
}

fn filled(entries: u16, bytes: u32) -> Paged {
    Paged::of((0..entries).map(|key| (key.into(), (key.to_be_bytes(), bytes))).collect())
}

#[test]
fn inserting_at_the_ends_produces_full_leaves() {
    let mut paged = Paged::of(RankedMap::default());
    for key in (0u16..5000).flat_map(|key| [10_000 + key, 9_999 - key]) {
        paged.map.insert(key.into(), (key.to_be_bytes(), LEAF_BYTES_MAX as u32 / 8));
    }
    paged.write_back();
    let leaves = paged.pages.pages.lock().values().filter(|page| page[0] == Item::FORMAT).count();
    assert!((1250..1253).contains(&leaves), "{leaves}");
}

#[test]
fn a_change_reads_and_writes_one_node_of_each_height() {
    let mut paged = filled(20_000, 1000);
    paged.map = paged.write_back();
    let (all, key) = (paged.next, 7777u16);
    assert_eq!(paged.map.insert(key.into(), (key.to_be_bytes(), 999)), Some((key.to_be_bytes(), 1000)));
    let heights = usize::from(paged.map.root.node.get().unwrap().height()) + 1;
    let reads = paged.pages.reads.load(Relaxed);
    paged.write_back();
    assert!(all > 2500 && heights > 3);
    assert_eq!((reads, (paged.next - all) as usize), (heights, heights));
}

#[test]
fn leaves_that_are_in_use_or_not_written_stay_in_memory() {
    let mut paged = filled(4000, 1000);
    assert_eq!(paged.map.evict(usize::MAX, u64::MAX), 0, "no leaf has a page yet");
    paged.write_back();
    assert_eq!(paged.map.evict(usize::MAX, 0), 0, "no page has been written yet");
    let all = paged.map.clean_bytes();
    for _ in 0..9 {
        assert!(paged.map.get((5, &5u16.to_be_bytes())).is_some());
        paged.map.evict(all / 10, paged.next);
    }
    assert!(paged.map.clean_bytes() <= all / 9 && paged.pages.reads.load(Relaxed) <= 1);
    paged.map.for_each(|_| ()).unwrap();
    assert!(paged.map.clean_bytes() <= all / 9, "a visit does not cache leaves");
}

/// The entries of a lost page must not be treated as removed.
#[test]
fn a_missing_corrupted_or_swapped_page_is_detected() {
    let harms: [fn(&mut BTreeMap<u64, Bytes>); 3] = [
        |pages| drop(pages.remove(&1)),
        |pages| drop(pages.insert(1, pages[&1].slice(1..))),
        |pages| drop(pages.insert(1, pages.last_key_value().unwrap().1.clone())),
    ];
    for harm in harms {
        let mut paged = filled(100, 1000);
        let stored = paged.write_back();
        harm(&mut paged.pages.pages.lock());
        assert!(stored.get((0, &[0, 0])).is_some() && !stored.has_failed(), "intact pages stay readable");
        let [walked, searched] = [(); 2].map(|()| stored.clone());
        assert!(walked.for_each(|_| ()).is_none() && walked.has_failed());
        assert!(searched.get((9, &[0, 9])).is_none() && searched.has_failed());
    }
}

#[test]
fn scattered_changes_keep_only_their_own_entries_in_memory() {
    let mut paged = filled(20_000, 50);
    let all = paged.map.dirty().memory_bytes;
    paged.write_back();
    paged.map.evict(usize::MAX, paged.next);
    for key in (200u16..19_800).step_by(100) {
        paged.map.remove_existing((key.into(), &key.to_be_bytes()));
        paged.map.insert_new(key.into(), (key.to_be_bytes(), 51));
    }
    assert_eq!(paged.pages.reads.load(Relaxed), 0);
    assert!(paged.map.dirty().memory_bytes < all / 20);
    assert_eq!(paged.write_back().range(0..20_000).filter(|(_, item)| item.1 == 51).count(), 196);
}

#[test]
fn most_absent_keys_are_ruled_out_without_reading_an_evicted_leaf() {
    let mut paged = Paged::of((0u16..20_000).step_by(2).map(|key| (key.into(), (key.to_be_bytes(), 100))).collect());
    paged.map = paged.write_back();
    let look_up = |paged: &mut Paged, first: u16| {
        let is_found = |key: &u16| paged.map.get(((*key).into(), &key.to_be_bytes())).is_some();
        let found = (first..20_000).step_by(100).filter(is_found).count();
        paged.map.evict(usize::MAX, paged.next);
        (found, paged.pages.reads.swap(0, Relaxed))
    };
    assert_eq!(look_up(&mut paged, 0).0, 200);
    let (found, reads) = look_up(&mut paged, 1);
    assert!(found == 0 && reads < 30, "{reads} reads");
    (1u16..20_000).step_by(100).for_each(|key| paged.map.insert_new(key.into(), (key.to_be_bytes(), 100)));
    paged.write_back();
    assert_eq!(look_up(&mut paged, 1).0, 200);
}

#[test]
fn leaves_that_split_under_memory_pressure_stay_evicted() {
    let entry = |key: u16| (key, (key.to_be_bytes(), 100));
    let mut naive: BTreeMap<u16, Item> = (0..20_000).step_by(4).map(entry).collect();
    let mut paged = Paged::of(naive.iter().map(|(key, item)| (u64::from(*key), *item)).collect());
    paged.write_back();
    paged.map.evict(usize::MAX, paged.next);
    for (key, item) in (0..30_000).filter(|key| key % 4 > 0).map(entry) {
        assert_eq!(paged.map.insert(key.into(), item), naive.insert(key, item));
    }
    assert!(paged.map.dirty().memory_bytes < naive.len() * 25);
    // When one half of a page is gone, lookups of its keys reach the other half.
    for (key, item) in (5000..15_000).filter(|key| key % 500 < 300).map(entry) {
        assert_eq!(paged.map.remove_if((key.into(), &item.0), |_| true), naive.remove(&key));
    }
    paged.map.evict(usize::MAX, paged.next);
    for (key, item) in (0..30_000).map(entry) {
        assert_eq!(paged.map.get((key.into(), &item.0)).as_deref(), naive.get(&key));
    }
    check(&paged.write_back(), &naive);
}
