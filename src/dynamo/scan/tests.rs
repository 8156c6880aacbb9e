//! Scans replicas built from histories of real objects, and compares the result with a direct merge of all copies.

use super::merge::{Found, Merged, NodePage, merge};
use super::page::{LOOKED_BYTES, PAGE_BYTES, PAGE_KEYS, PageBuilder, TOKEN_BYTES, is_of};
use super::slot_ranges::SlotRanges;
use super::*;
use crate::domain::key::{Partitions, Slots, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::model::{run, steps};
use crate::domain::policy::Conflict;
use crate::dynamo::message::keys::{KeysPage, Listed, State};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const LINE: u64 = 7;
/// Histories set expiries below 100.
const NOW_MS: u64 = 50;

type Home = BTreeMap<StorageKey, Object>;

/// A key with a chosen token.
fn key(token: u64, database: u8, name: &str) -> StorageKey {
    let head = [&token.to_be_bytes()[..], &[database], &(name.len() as u16).to_be_bytes(), name.as_bytes()];
    StorageKey::from_bytes(Bytes::from(head.concat())).unwrap()
}

/// Builds a page from a home node's copies, as a replica does.
fn page(home: &Home, database: u8, from: &Position, keys_max: u32) -> KeysPage {
    let mut page = PageBuilder::new(keys_max);
    let mut until = None;
    for (key, object) in home.range(StorageKey::clone(&first_from(from))..) {
        if let Some(end) = page.ends_before(key.as_bytes(), 100) {
            until = Some(end.as_bytes().clone());
            break;
        }
        if is_of(key.as_bytes(), database) {
            page.add(Listed { key: key.clone(), state: Some(State::of(key, object)) });
        }
    }
    KeysPage { flush_digest: LINE, until, keys: page.into_keys() }
}

/// The least storage key that does not sort before a position.
fn first_from(from: &Position) -> StorageKey {
    match from.as_token() {
        Some(token) => key(token, 0, ""),
        None => StorageKey::from_bytes(from.as_bytes().clone()).unwrap(),
    }
}

fn given(page: KeysPage) -> NodePage {
    NodePage { page, from_fallback: false, sparse: Vec::new() }
}

fn merged_object(homes: &[&Home], key: &StorageKey) -> Object {
    let copies = homes.iter().filter_map(|home| home.get(key).cloned());
    copies.fold(Object::default(), |merged, copy| merged.merge(copy, Conflict::Siblings))
}

/// Generates three home nodes with keys that share a few tokens. Each key has its own history, and may be missing from
/// a node.
fn homes() -> impl Strategy<Value = [Home; 3]> {
    let entry = (0u64..8, 0u8..2, 0u32..4, steps(), proptest::collection::vec(0u8..5, 3));
    proptest::collection::vec(entry, 0..25).prop_map(|entries| {
        let mut homes = [Home::new(), Home::new(), Home::new()];
        for (token, database, name, steps, kept) in entries {
            let key = key((token << 48) | (token % 3), database, &name.to_string());
            for ((home, states), kept) in homes.iter_mut().zip(run(&steps, Conflict::Siblings)).zip(kept) {
                let object = states.last().map(|state| state.object.clone()).unwrap_or_default();
                home.remove(&key);
                if kept > 0 && !object.is_empty() {
                    home.insert(key.clone(), object);
                }
            }
        }
        homes
    })
}

proptest! {
    /// A scan returns each key whose merged copies have a value exactly once and in order, and no other key.
    #[test]
    fn a_scan_returns_the_keys_that_are_live_in_the_merged_copies(
        homes in homes(),
        asked in 1usize..=3,
        limits in proptest::collection::vec(1u32..6, 1..10),
        database in 0u8..2,
    ) {
        let asked: Vec<&Home> = homes.iter().take(asked).collect();
        let all: BTreeSet<&StorageKey> = asked.iter().flat_map(|home| home.keys()).collect();
        let of_database = all.into_iter().filter(|key| key.database() == database);
        let live: Vec<StorageKey> =
            of_database.filter(|key| merged_object(&asked, key).shown(NOW_MS).is_some()).cloned().collect();
        let mut limits = limits.iter().cycle();
        let (mut from, mut returned) = (Position::token(0), Vec::new());
        loop {
            let pages = asked.iter().map(|home| given(page(home, database, &from, *limits.next().unwrap())));
            let Merged { until, keys, looked } = merge(pages.collect(), LINE, NOW_MS);
            prop_assert!(looked >= keys.len());
            for (key, found) in keys {
                let lives = merged_object(&asked, &key).shown(NOW_MS).is_some();
                prop_assert!(lives || found == Found::Unsure, "{:?} is dead", key);
                if lives {
                    returned.push(key);
                }
            }
            let Some(until) = until else { break };
            prop_assert!(until > from && until.as_token().is_some_and(|token| token > 0), "a token was split");
            from = until;
        }
        prop_assert_eq!(returned, live);
    }

    #[test]
    fn slot_ranges_cover_exactly_their_input(
        runs in proptest::collection::vec((0u16..64, 0u16..20), 0..8),
        bits in 0u32..=14,
        from in 0u16..80,
        parts in 1u32..6,
    ) {
        // Some ranges overlap, and some are adjacent.
        let runs = runs.into_iter().map(|(first, more)| Slots { first: first * 200, last: first * 200 + 49 + more * 150 });
        let runs: Vec<Slots> = runs.collect();
        let naive: BTreeSet<u16> = runs.iter().flat_map(|run| run.first..=run.last).collect();
        let cover = SlotRanges::of(runs);
        let slots = |runs: &[Slots]| runs.iter().flat_map(|run| run.first..=run.last).collect::<Vec<u16>>();
        prop_assert_eq!(slots(cover.runs()), naive.iter().copied().collect::<Vec<_>>());
        prop_assert!(cover.runs().windows(2).all(|pair| pair[0].last + 1 < pair[1].first));
        prop_assert_eq!(cover.count() as usize, naive.len());
        prop_assert_eq!(cover.nth(cover.count()), None);
        prop_assert_eq!(cover.nth(cover.count() / 2), naive.iter().nth(naive.len() / 2).copied());

        let partitions = Partitions::new(1 << bits).unwrap();
        let from = from * 200;
        let position = Position::token((u64::from(from) << 50) | 5);
        prop_assert_eq!(position.slot(), from);
        let ahead: Vec<_> = cover.ahead(&position, partitions).collect();
        for partition_range in &ahead {
            let whole = partitions.run(partition_range.partition);
            prop_assert!(whole.first <= partition_range.slots.first && partition_range.slots.last <= whole.last);
        }
        let partition_ranges: Vec<Slots> = ahead.iter().map(|partition_range| partition_range.slots).collect();
        prop_assert_eq!(slots(&partition_ranges), naive.iter().copied().filter(|slot| *slot >= from).collect::<Vec<_>>());

        let split = cover.split(parts);
        let together: Vec<Slots> = split.iter().flat_map(|part| part.runs().to_vec()).collect();
        prop_assert_eq!(slots(&together), slots(cover.runs()));
        let sizes = split.iter().map(SlotRanges::count);
        prop_assert!(sizes.clone().max().unwrap_or(0) - sizes.min().unwrap_or(0) <= 1 || cover.count() < parts);
    }
}

fn listed(name: &str, digest: u128, until_ms: u64) -> Listed {
    Listed { key: key(9, 0, name), state: Some(State { digest: Digest(digest), until_ms }) }
}

fn whole(keys: Vec<Listed>) -> KeysPage {
    KeysPage { flush_digest: LINE, until: None, keys }
}

fn found(pages: Vec<NodePage>) -> Vec<Found> {
    merge(pages, LINE, NOW_MS).keys.into_iter().map(|(_, found)| found).collect()
}

#[test]
fn one_copy_is_enough_to_list_a_key_and_differing_copies_need_a_read() {
    let live = || whole(vec![listed("a", 1, u64::MAX)]);
    let deleted = || whole(vec![listed("a", 2, 0)]);
    let expired = || whole(vec![listed("a", 3, NOW_MS)]);
    assert_eq!(found(vec![given(live()), given(live())]), [Found::Live(Digest(1))]);
    assert_eq!(
        found(vec![given(live()), given(whole(vec![]))]),
        [Found::Live(Digest(1))],
        "a missing copy hides no key"
    );
    assert_eq!(found(vec![given(live()), given(deleted())]), [Found::Unsure]);
    assert_eq!(found(vec![given(deleted()), given(expired())]), []);
    assert_eq!(found(vec![given(whole(vec![listed("a", 1, NOW_MS + 1)]))]), [Found::Live(Digest(1))]);
    let damaged = || whole(vec![Listed { key: key(9, 0, "a"), state: None }]);
    assert_eq!(found(vec![given(damaged()), given(live())]), [Found::Unsure]);
}

#[test]
fn a_fallback_copy_or_one_with_another_flush_digest_needs_confirmation() {
    let live = || whole(vec![listed("a", 1, u64::MAX)]);
    let fallback = || NodePage { from_fallback: true, ..given(live()) };
    let unflushed = || given(KeysPage { flush_digest: LINE + 1, ..live() });
    for doubtful in [&fallback as &dyn Fn() -> NodePage, &unflushed] {
        assert_eq!(found(vec![doubtful(), given(whole(vec![]))]), [Found::Unsure]);
        assert_eq!(found(vec![doubtful(), given(live())]), [Found::Live(Digest(1))]);
    }
}

#[test]
fn a_merge_ends_where_the_shortest_page_ends() {
    let keys = || vec![listed("a", 1, u64::MAX), listed("b", 1, u64::MAX), listed("c", 1, u64::MAX)];
    let end = key(9, 0, "c").as_bytes().to_vec();
    let shorter = KeysPage { until: Some(end.clone().into()), keys: keys()[..1].to_vec(), ..whole(vec![]) };
    let merged = merge(vec![given(whole(keys())), given(shorter)], LINE, NOW_MS);
    assert_eq!(merged.until, Some(Position::before(end.into())));
    assert_eq!((merged.keys.len(), merged.looked), (2, 2), "the shorter page covers b, which it lacks, but not c");
}

#[test]
fn a_page_splits_the_keys_of_one_token_only_if_it_must() {
    let fill = |name_bytes: usize, keys: usize, keys_max: u32| {
        let mut page = PageBuilder::new(keys_max);
        for number in 0..keys {
            let key = key(3, 0, &format!("{number:0name_bytes$}"));
            if let Some(end) = page.ends_before(key.as_bytes(), 0) {
                return (Some(end), page.into_keys().len());
            }
            page.add(Listed { key, state: None });
        }
        let end = page.ends_before(key(4, 0, "").as_bytes(), 0);
        (end, page.into_keys().len())
    };
    assert_eq!(fill(4, 1, 1), (Some(Position::token(4)), 1));
    assert_eq!(fill(4, 9, 5), (Some(Position::token(4)), 9), "the keys of one token come together");
    assert_eq!(fill(4, 9, 10), (None, 9));
    assert_eq!(fill(4, PAGE_KEYS as usize, u32::MAX), (Some(Position::token(4)), PAGE_KEYS as usize));
    let (end, keys) = fill(30_000, 200, 10);
    assert_eq!(keys, TOKEN_BYTES.div_ceil(30_000 + 11 + 29));
    assert_eq!(end.unwrap().as_token(), None);
}

#[test]
fn a_page_ends_at_its_limits_on_name_bytes_and_scanned_bytes() {
    let (mut page, name) = (PageBuilder::new(u32::MAX), "n".repeat(30_000));
    let end = (0..100).find_map(|token| {
        let key = key(token, 0, &name);
        let end = page.ends_before(key.as_bytes(), 0);
        if end.is_none() {
            page.add(Listed { key, state: None });
        }
        end
    });
    let keys = PAGE_BYTES.div_ceil(30_000 + 11 + 29);
    assert_eq!((end, page.into_keys().len()), (Some(Position::token(keys as u64)), keys));

    let mut page = PageBuilder::new(u32::MAX);
    let record = LOOKED_BYTES / 16;
    let end = (0..100).find_map(|token| page.ends_before(key(token, 1, "").as_bytes(), record));
    assert_eq!(end, Some(Position::token(16)), "the scan advances even if it finds no keys");
}

#[test]
fn a_key_that_a_sparse_page_omits_needs_a_read() {
    let sparse = |slots, keys| NodePage { sparse: vec![slots], ..given(whole(keys)) };
    let live = || sparse(Slots::ALL, vec![listed("a", 1, u64::MAX)]);
    assert_eq!(found(vec![live(), sparse(Slots::ALL, vec![])]), [Found::Unsure]);
    let next = key(9, 0, "a").token().slot() + 1;
    let elsewhere = sparse(Slots { first: next, last: next }, vec![]);
    assert_eq!(found(vec![live(), live(), elsewhere]), [Found::Live(Digest(1))]);
}
