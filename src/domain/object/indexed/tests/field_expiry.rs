//! Checks the merge rules of field expiry on random histories, and compares an index with the whole hash.

use super::*;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::test_support::{Home, put, remove};
use proptest::collection::vec;

/// Each step of a history takes one millisecond, and all deadlines are before this time.
const END_MS: u64 = 50;

fn changes() -> impl Strategy<Value = Change> {
    (0..8, (0u8..5).prop_map(bytes), proptest::option::weighted(0.8, 1..END_MS)).prop_map(|(what, name, deadline)| {
        match what {
            0 => Change::Remove(name),
            1 => Change::Add(name, 1),
            2..5 => Change::Expire(name, deadline),
            _ => Change::put(Member { name, value: deadline.unwrap_or(0).to_string().into() }, deadline),
        }
    })
}

fn write_of(change: Change) -> Write {
    Write::Change(Kind::Hash, vec![change])
}

/// The final states of three home nodes that write concurrently, and sometimes read each other first.
fn replicas() -> impl Strategy<Value = [Object; 3]> {
    vec((0..3usize, proptest::option::weighted(0.4, 0..3usize), changes()), 1..30).prop_map(|steps| {
        let mut homes = [1, 2, 3].map(Home::new);
        for (now_ms, (at, from, change)) in (1..).zip(steps) {
            let read = homes[from.unwrap_or(at)].object.clone();
            homes[at].edit(&[&read], &write_of(change), now_ms);
        }
        homes.map(|home| home.object)
    })
}

fn merged(one: &Object, other: &Object) -> Object {
    one.merged(other.clone(), Conflict::Siblings)
}

fn hashes() -> impl Strategy<Value = (Object, Indexed)> {
    replicas().prop_filter_map("the hash is empty", |[a, b, c]| {
        let object = merged(&merged(&a, &b), &c);
        Indexed::of_object(&object.clone().into_held(), None).map(|indexed| (object, indexed))
    })
}

fn sorted(mut members: Vec<Member>) -> Vec<Member> {
    members.sort_by(|one, other| one.name.cmp(&other.name));
    members
}

fn fields(held: collection::Held) -> (Vec<Member>, FieldDeadlines) {
    let collection::Held::Collection(hash) = held else { return Default::default() };
    (sorted(hash.members), hash.deadlines)
}

fn stable_until(ms: u64) -> GcBounds<'static> {
    GcBounds { drift_ms_max: 2, ..bounds(Hlc::from_ms(ms)) }
}

proptest! {
    #[test]
    fn merge_is_idempotent_commutative_and_associative(replicas in replicas()) {
        let [a, b, c] = &replicas;
        let both = merged(a, b);
        prop_assert_eq!(&merged(a, a), a);
        prop_assert_eq!(&merged(&both, b), &both);
        prop_assert_eq!(&both, &merged(b, a));
        prop_assert_eq!(merged(&both, c), merged(a, &merged(b, c)));
    }

    #[test]
    fn encodings_digests_and_summaries_cover_the_register(replicas in replicas()) {
        let ([a, b, _], key) = (&replicas, key());
        let both = merged(a, b);
        prop_assert_eq!(&Object::decode(&both.to_bytes()).unwrap(), &both);
        prop_assert!(both.siblings == a.siblings || !Summary::of(a, &key).includes(&Summary::of(&both, &key)));
    }

    #[test]
    fn index_hides_the_same_fields_as_the_whole_hash((object, indexed) in hashes(), now_ms in 0..END_MS) {
        let (key, expected) = (key(), fields(object.held(now_ms)));
        prop_assert_eq!(indexed.live_len(now_ms), expected.0.len());
        prop_assert_eq!(indexed.is_over(now_ms), expected.0.is_empty());
        prop_assert_eq!(indexed.part(&[]).unwrap().shown(now_ms).is_none(), expected.0.is_empty());
        prop_assert_eq!(indexed.sample().unwrap().shown(now_ms).is_none(), expected.0.is_empty());
        if expected.0.is_empty() {
            return Ok(());
        }
        let select = |needs| {
            let request = Request::excerpt(needs, (0..5).map(bytes));
            fields(indexed.select(&request, &mut request.allowance.meter(), now_ms).unwrap().held)
        };
        let (named, page) = (AccessPattern::Fields { first: 2, step: 1, count: 5 }, AccessPattern::Page { from: 0, count: 9 });
        for found in [fields(indexed.held(now_ms).unwrap()), select(named), select(page)] {
            prop_assert_eq!(&found, &expected);
        }
        prop_assert_eq!(&select(AccessPattern::Drawn(9)).0, &expected.0);
        let listing = indexed.listing(&Request::new(Vec::new(), AccessPattern::Each), now_ms).unwrap();
        let listed = [2, 4, 0].into_iter().flat_map(|from| listing.members(from, 2).unwrap()).collect();
        prop_assert_eq!(sorted(listed), expected.0);
        prop_assert_eq!(indexed.watch_version(&key, now_ms), WatchVersion::of(&key, &object, now_ms, Hlc(0)));
    }

    #[test]
    fn in_place_edits_and_their_delta_match_the_whole_hash((object, mut indexed) in hashes(), changes in vec(changes(), 1..12)) {
        let (key, mut whole, mut replica) = (key(), object.into_held(), indexed.clone());
        let (before, mut unlogged) = (indexed.summary(&key), Unlogged::default());
        for write in changes.into_iter().map(write_of) {
            let highest = indexed.highest();
            let mut timestamp = |_: Hlc| Some(Hlc(highest.0 + 1));
            let mut editor = editor_of(ACTOR, 0, &mut timestamp);
            if indexed.edit_in_place(&write, &mut editor, &mut unlogged).unwrap() {
                whole.edit(&write, None, &mut editor).unwrap();
            }
        }
        let sent = encode_changes(&before, indexed.delta_of(unlogged).as_slice());
        replica.apply(&key, &before, read_changes(&sent).unwrap().1).unwrap();
        let fresh = Indexed::of_object(&whole, None).unwrap();
        for index in [indexed, replica] {
            prop_assert_eq!(&index.record().unwrap().object, &whole);
            prop_assert_eq!(index.summary(&key).digest, whole.digest(&key));
            prop_assert!(index.scores.range(0..usize::MAX).eq(fresh.scores.range(0..usize::MAX)));
        }
    }

    #[test]
    fn collecting_fields_changes_no_read((mut object, mut indexed) in hashes(), now_ms in 0..END_MS) {
        let expected = fields(object.held(now_ms));
        object.collect_garbage(&stable_until(now_ms));
        while indexed.collect_fields(&stable_until(now_ms)).is_some() {}
        prop_assert_eq!(&fields(object.held(now_ms)), &expected);
        prop_assert_eq!(&fields(indexed.held(now_ms).unwrap()), &expected);
        prop_assert!(indexed.is_over(now_ms) || indexed.len() == fields(object.held(0)).0.len());
    }
}

/// A hash whose field `f` expires at 10 ms, and whose field `g` does not expire.
fn expiring_hash() -> Home {
    let mut home = Home::new(1);
    for write in [put("f", "1"), put("g", "1"), write_of(Change::Expire("f".into(), Some(10)))] {
        home.edit(&[], &write, 1);
    }
    home
}

#[test]
fn expired_field_is_collected_from_a_busy_hash_once_its_deadline_is_stable() {
    let mut home = expiring_hash();
    home.edit(&[], &put("g", "2"), 1000);
    let stale = home.object.clone();
    assert!(!home.object.collect_garbage(&stable_until(12)));
    assert!(home.object.collect_garbage(&stable_until(13)));
    home.take(&stale, 1000);
    assert_eq!(home.fields(0), ["g"]);
}

#[test]
fn hash_that_loses_its_last_live_field_is_recreated_without_its_expiry() {
    let mut home = expiring_hash();
    home.expire(Some(5000), 20);
    home.edit(&[], &remove("g"), 21);
    assert!(!home.object.has_value());
    home.edit(&[], &put("h", "1"), 22);
    assert_eq!(home.object.expiry(22), None);
}

#[test]
fn restamped_register_is_recorded_in_the_context() {
    let Home { mut object, last, .. } = expiring_hash();
    let later = Hlc::from_ms(5);
    assert_eq!(object.restamp_all((last, last), NodeTag(1), &mut |_| Some(later), |actor| actor), Some(true));
    assert_eq!((object.siblings[0].field_expiry, object.context.highest()), (FieldExpiry::new(later, Some(10)), later));
}
