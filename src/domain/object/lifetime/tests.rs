//! Tests each rule of collections with a history that would fail without it. A, B and C are home nodes, and times are
//! in milliseconds.

use super::*;
use crate::domain::causality::NodeTag;
use crate::domain::collection::{Held, Write};
use crate::domain::key::StorageKey;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::test_support::{Home, bounds, put, remove};
use crate::domain::policy::Conflict;
use proptest::prelude::*;
use std::collections::BTreeSet;

const DRIFT_MS: u64 = 5;

fn homes() -> [Home; 3] {
    [1, 2, 3].map(Home::new)
}

fn no_fields() -> [String; 0] {
    []
}

/// Collects garbage with the given GC watermark.
fn run_gc(home: &mut Home, watermark_ms: u64) -> bool {
    let is_member = |actor: &crate::domain::causality::Actor| actor.node != NodeTag(0);
    let below = GcBounds { drift_ms_max: DRIFT_MS, is_member: &is_member, ..bounds(Hlc::from_ms(watermark_ms)) };
    home.object.collect_garbage(&below)
}

fn digest(home: &Home) -> crate::domain::object::digest::Digest {
    home.object.digest(&StorageKey::new(0, b"k").unwrap())
}

/// B and C acknowledge `HSET f`. A then runs `HDEL f` before it has received that write.
#[test]
fn removal_covers_members_read_from_other_replicas() {
    let [mut a, mut b, mut c] = homes();
    b.edit(&[], &put("f", "1"), 10);
    c.take(&b.object, 11);
    assert!(!a.edit(&[], &remove("f"), 12).is_changed, "A does not find f without reading B");
    assert!(a.edit(&[&b.object], &remove("f"), 12).is_changed);
    c.take(&a.object, 13);
    assert_eq!(c.fields(13), no_fields());
}

/// A removes f, whose write is causally stable. C misses the removal and sends f back.
#[test]
fn tombstone_is_kept_until_its_own_timestamp_is_stable() {
    let [mut a, mut c, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    c.take(&a.object, 11);
    a.edit(&[], &remove("f"), 20);
    assert!(!run_gc(&mut a, 15), "the removal's own timestamp is not stable yet");
    a.take(&c.object, 21);
    assert_eq!(a.fields(21), no_fields());
}

/// B has removed f, C still has it, and A was wiped. A compares with B, then receives f from C.
#[test]
fn tombstone_makes_the_digest_differ_from_an_empty_replica() {
    let [mut a, mut b, mut c] = homes();
    b.edit(&[], &put("f", "1"), 10);
    c.take(&b.object, 11);
    b.edit(&[], &remove("f"), 20);
    assert_ne!(digest(&a), digest(&b), "with equal digests, A would not fetch B's copy");
    a.take(&b.object, 21);
    a.take(&c.object, 22);
    assert_eq!(a.fields(22), no_fields());
}

#[test]
fn collection_tombstone_is_removed_by_the_next_write_or_by_gc() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.edit(&[], &put("g", "1"), 11);
    a.edit(&[], &remove("f"), 12);
    b.take(&a.object, 13);
    let tombstones = |home: &Home| home.object.siblings.iter().filter(|sibling| sibling.value.is_none()).count();
    assert_eq!(tombstones(&a), 1);
    assert!(run_gc(&mut a, 20));
    assert_eq!((tombstones(&a), a.fields(20)), (0, vec!["g".to_owned()]));
    let mut again = a.object.merged(b.object.clone(), Conflict::Siblings);
    again.drop_reaped(Hlc::from_ms(20), DRIFT_MS, &a.object);
    assert_eq!(again.siblings, a.object.siblings, "a merge must not restore the tombstone");
    b.edit(&[], &put("h", "1"), 21);
    assert_eq!(tombstones(&b), 0);
}

/// B runs `HSET g` while A concurrently runs `EXPIRE`.
#[test]
fn newest_expiry_applies_to_concurrently_written_members() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.expire(Some(50), 11);
    b.take(&a.object, 12);
    b.edit(&[], &put("g", "1"), 20);
    a.expire(Some(90), 20);
    a.take(&b.object, 21);
    assert_eq!(a.fields(60), ["f", "g"], "no member may expire at the old deadline");
    assert_eq!(a.fields(90), no_fields());
}

/// As in a session store, g is written under an expiry that is then extended repeatedly. C misses the extensions.
#[test]
fn repeatedly_extended_expiry_applies_to_all_members() {
    let [mut a, mut c, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.expire(Some(50), 11);
    a.edit(&[], &put("g", "1"), 12);
    c.take(&a.object, 13);
    a.expire(Some(80), 40);
    a.expire(Some(110), 70);
    assert_eq!(a.fields(71), ["f", "g"]);
    a.take(&c.object, 72);
    assert_eq!(a.fields(109), ["f", "g"], "an expired stale copy must not remove members");
    assert_eq!(a.fields(110), no_fields());
}

proptest! {
    /// Each command runs on one home node after reading another, and is stored on two, so R + W > N. Time passes
    /// between commands.
    #[test]
    fn sequential_commands_expire_as_in_redis(
        steps in proptest::collection::vec((0u8..8, 0u8..4, 1u64..30, 0usize..3, 1usize..3, 1usize..3), 1..60),
    ) {
        let (mut homes, mut now_ms) = (homes(), 0);
        let (mut fields, mut until) = (BTreeSet::new(), None);
        for (command, number, passed, at, read, written) in steps {
            now_ms += passed;
            if fields.is_empty() || until.is_some_and(|until| until <= now_ms) {
                (fields, until) = (BTreeSet::new(), None);
            }
            let read = homes[(at + read) % 3].object.clone();
            let (home, name) = (&mut homes[at], number.to_string());
            home.take(&read, now_ms);
            prop_assert_eq!(&BTreeSet::from_iter(home.fields(now_ms)), &fields);
            prop_assert_eq!(home.object.expiry(now_ms), until);
            match command {
                0..3 => {
                    home.edit(&[], &put(&name, "1"), now_ms);
                    fields.insert(name);
                }
                3 => prop_assert_eq!(home.edit(&[], &remove(&name), now_ms).is_changed, fields.remove(&name)),
                _ if fields.is_empty() => {}
                _ => {
                    until = (number > 0).then_some(now_ms + 25 * u64::from(number));
                    home.expire(until, now_ms);
                }
            }
            let copy = home.object.clone();
            homes[(at + written) % 3].take(&copy, now_ms);
        }
    }
}

/// A member that expired before a later expiry was set stays expired.
#[test]
fn later_expiry_does_not_revive_expired_members() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.expire(Some(50), 11);
    b.edit(&[], &put("g", "1"), 55);
    b.expire(Some(90), 60);
    a.take(&b.object, 61);
    assert_eq!(a.fields(61), ["g"]);
}

/// `EXPIRE` applies to f without having seen it. The key is then recreated without an expiry while C still has f.
#[test]
fn past_expiry_is_written_into_the_expired_members() {
    let [mut a, mut c, mut late] = homes();
    a.edit(&[], &put("g", "1"), 10);
    c.edit(&[], &put("f", "1"), 12);
    a.expire(Some(50), 20);
    c.take(&a.object, 60);
    late.take(&c.object, 61);
    assert_eq!(late.object.siblings.iter().map(|sibling| sibling.expiry.1).collect::<Vec<_>>(), [Some(50), Some(50)]);
    let mut recreated = Home::new(4);
    recreated.edit(&[&a.object], &put("h", "1"), 70);
    recreated.take(&late.object, 71);
    assert_eq!(recreated.fields(71), ["h"]);
}

/// Otherwise a stale copy of f would inherit the recreated key's expiry, overriding the one that other replicas have.
#[test]
fn merge_does_not_write_a_future_expiry_into_members() {
    let [mut a, mut c, _] = homes();
    a.edit(&[], &put("g", "1"), 10);
    c.edit(&[], &put("f", "1"), 12);
    a.expire(Some(50), 20);
    let before = c.object.siblings[0].expiry;
    c.take(&a.object, 30);
    assert_eq!(c.object.siblings.iter().find(|sibling| sibling.dot.actor.node == NodeTag(2)).unwrap().expiry, before);
    assert_eq!(c.fields(50), no_fields(), "the expiry still applies");
}

/// B writes f without having seen the collection, which has already expired.
#[test]
fn past_expiry_does_not_apply_to_later_writes() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("g", "1"), 10);
    a.expire(Some(50), 11);
    b.edit(&[], &put("f", "1"), 60);
    b.take(&a.object, 61);
    assert_eq!(b.fields(61), ["f"], "the old expiry must not apply to f");
}

/// `HSET f` on an expiring key reaches only C. The key expires and is recreated without an expiry, and then f arrives.
#[test]
fn new_member_inherits_the_expiry() {
    let [mut a, mut b, mut c] = homes();
    a.edit(&[], &put("g", "1"), 10);
    a.expire(Some(50), 11);
    c.edit(&[&a.object], &put("f", "1"), 20);
    b.take(&a.object, 21);
    b.edit(&[&a.object], &put("h", "1"), 60);
    b.take(&c.object, 61);
    assert_eq!(b.fields(1_000), ["h"], "f must expire with the old contents");
}

/// After `DEL` and `HSET`, the old expiry that remains in the record must not apply to the new contents.
#[test]
fn recreated_key_has_no_expiry() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.expire(Some(90), 11);
    b.take(&a.object, 12);
    a.edit(&[], &Write::Replace(Held::Nothing), 20);
    a.edit(&[], &put("f", "2"), 21);
    b.take(&a.object, 22);
    assert_eq!((a.fields(100), b.fields(100)), (vec!["f".to_owned()], vec!["f".to_owned()]));
}

/// Two nodes recreate the key concurrently, and the first then sets an expiry.
#[test]
fn recreating_a_key_does_not_clear_a_concurrent_expiry() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("old", "1"), 10);
    a.edit(&[], &remove("old"), 11);
    b.take(&a.object, 12);
    a.edit(&[], &put("f", "1"), 20);
    a.expire(Some(90), 21);
    b.edit(&[], &put("g", "1"), 30);
    b.take(&a.object, 31);
    assert_eq!(b.fields(89), ["f", "g"]);
    assert_eq!(b.fields(90), no_fields());
    assert_eq!(Home::new(4).object.begin(5), Register::default(), "a key without history has an unset register");
}

/// A key is deleted before it expires. A node that dropped the expiry too early would treat a recreated key as a
/// continuation of the old one.
#[test]
fn expiry_is_collected_after_it_passes_and_is_not_restored_by_stale_copies() {
    let [mut a, mut c, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.expire(Some(90), 11);
    a.edit(&[], &Write::Replace(Held::Nothing), 20);
    c.take(&a.object, 21);
    run_gc(&mut a, 50);
    assert!(!a.object.is_empty() && a.object.lifetime.1 == Some(90), "the expiry is still to come");
    assert!(run_gc(&mut a, 100) && a.object.is_empty() && a.object.lifetime == Register::default());
    let mut old = c.object.clone();
    assert!(old.has_forgotten(Hlc::from_ms(100), &a.object));
    old.drop_forgotten(Hlc::from_ms(100), &a.object);
    assert_eq!((old.siblings.len(), old.lifetime), (0, Register::default()));
}

#[test]
fn gc_waits_until_the_whole_object_is_stable() {
    let [mut a, ..] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.edit(&[], &remove("f"), 11);
    a.edit(&[], &put("g", "1"), 12);
    a.expire(Some(40), 30);
    let before = a.object.clone();
    assert!(!run_gc(&mut a, 29));
    assert_eq!(a.object, before);
    run_gc(&mut a, 60);
    assert!(a.object.is_empty(), "{:?}", a.object);
}

/// C removes f = A:14 without having seen f = B:12. If one copy kept only A:14 and another only B:12, merging them
/// would lose both.
#[test]
fn newest_wins_policy_keeps_concurrent_members() {
    let [mut a, mut b, mut c] = homes();
    b.edit(&[], &put("f", "12"), 12);
    a.edit(&[], &put("f", "14"), 14);
    let both = a.object.clone().merge(b.object.clone(), Conflict::Newest);
    assert_eq!(both.siblings.len(), 2);
    c.edit(&[&a.object], &remove("f"), 15);
    let left = both.merge(c.object.clone(), Conflict::Newest);
    assert_eq!(left.live(16).count(), 1, "the write that the removal had not seen survives");
}
