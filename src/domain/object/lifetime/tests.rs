//! Tests each rule of collections with a history that would fail without it. A, B and C are home nodes, and times are
//! in milliseconds.

use super::*;
use crate::domain::causality::NodeTag;
use crate::domain::collection::{Held, Write};
use crate::domain::key::StorageKey;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::trial::{Home, put, remove};
use crate::domain::policy::Conflict;
use proptest::prelude::*;
use std::collections::BTreeSet;

const DRIFT_MS: u64 = 5;

fn homes() -> [Home; 3] {
    [1, 2, 3].map(Home::new)
}

fn nobody() -> [String; 0] {
    []
}

/// Forgets what is settled up to this moment.
fn retire(home: &mut Home, floor_ms: u64) -> bool {
    let is_member = |actor: &crate::domain::causality::Actor| actor.node != NodeTag(0);
    home.object.collect_garbage(&GcBounds {
        gc_watermark: Hlc::from_ms(floor_ms),
        drift_ms_max: DRIFT_MS,
        is_member: &is_member,
        ids_from: Hlc(0),
    })
}

fn digest(home: &Home) -> crate::domain::object::digest::Digest {
    home.object.digest(&StorageKey::new(0, b"k").unwrap())
}

/// HSET f is acknowledged by B and C; HDEL f at A, which has not got it yet.
#[test]
fn a_removal_covers_what_it_has_read_elsewhere() {
    let [mut a, mut b, mut c] = homes();
    b.edit(&[], &put("f", "1"), 10);
    c.take(&b.object, 11);
    assert!(!a.edit(&[], &remove("f"), 12).is_changed, "without reading it finds nothing");
    assert!(a.edit(&[&b.object], &remove("f"), 12).is_changed);
    c.take(&a.object, 13);
    assert_eq!(c.fields(13), nobody());
}

/// f is everywhere. A removes it; everything up to f's own stamp is settled; C, which missed the removal, hands f back.
#[test]
fn a_removal_is_not_forgotten_with_what_it_removed() {
    let [mut a, mut c, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    c.take(&a.object, 11);
    a.edit(&[], &remove("f"), 20);
    assert!(!retire(&mut a, 15), "the removal has a stamp of its own, and that is not settled");
    a.take(&c.object, 21);
    assert_eq!(a.fields(21), nobody());
}

/// B has seen f go, C still has it, A was wiped. A compares with B, then takes f from C.
#[test]
fn a_removal_leaves_something_to_compare() {
    let [mut a, mut b, mut c] = homes();
    b.edit(&[], &put("f", "1"), 10);
    c.take(&b.object, 11);
    b.edit(&[], &remove("f"), 20);
    assert_ne!(digest(&a), digest(&b), "or A would not take B's copy");
    a.take(&b.object, 21);
    a.take(&c.object, 22);
    assert_eq!(a.fields(22), nobody());
}

#[test]
fn the_next_write_takes_a_tombstone_away_and_a_settled_one_is_forgotten_beside_members() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.edit(&[], &put("g", "1"), 11);
    a.edit(&[], &remove("f"), 12);
    b.take(&a.object, 13);
    let tombstones = |home: &Home| home.object.siblings.iter().filter(|sibling| sibling.value.is_none()).count();
    assert_eq!(tombstones(&a), 1);
    assert!(retire(&mut a, 20));
    assert_eq!((tombstones(&a), a.fields(20)), (0, vec!["g".to_owned()]));
    let mut again = a.object.merged(b.object.clone(), Conflict::Siblings);
    again.drop_reaped(Hlc::from_ms(20), DRIFT_MS, &a.object);
    assert_eq!(again.siblings, a.object.siblings, "and not taken in again");
    b.edit(&[], &put("h", "1"), 21);
    assert_eq!(tombstones(&b), 0);
}

/// HSET g at B, beside EXPIRE at A.
#[test]
fn the_newest_expiry_holds_for_members_it_has_not_seen() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.expire(Some(50), 11);
    b.take(&a.object, 12);
    b.edit(&[], &put("g", "1"), 20);
    a.expire(Some(90), 20);
    a.take(&b.object, 21);
    assert_eq!(a.fields(60), ["f", "g"], "half of it would vanish at the old time");
    assert_eq!(a.fields(90), nobody());
}

/// A session: g is written under the first expiry, which is put off until long after it would have passed. C hears none of that.
#[test]
fn an_expiry_that_is_put_off_again_and_again_holds_for_all() {
    let [mut a, mut c, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.expire(Some(50), 11);
    a.edit(&[], &put("g", "1"), 12);
    c.take(&a.object, 13);
    a.expire(Some(80), 40);
    a.expire(Some(110), 70);
    assert_eq!(a.fields(71), ["f", "g"]);
    a.take(&c.object, 72);
    assert_eq!(a.fields(109), ["f", "g"], "whatever has expired in an old copy");
    assert_eq!(a.fields(110), nobody());
}

proptest! {
    /// Each command is run at one home after reading another, and stored at two, while time passes: R + W > N.
    #[test]
    fn commands_one_after_the_other_expire_as_in_redis(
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

/// What an expiry had ended before a later one was set stays ended.
#[test]
fn a_later_expiry_revives_nothing() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.expire(Some(50), 11);
    b.edit(&[], &put("g", "1"), 55);
    b.expire(Some(90), 60);
    a.take(&b.object, 61);
    assert_eq!(a.fields(61), ["g"]);
}

/// EXPIRE ends f without having seen it. The key begins anew without an expiry; C still has f.
#[test]
fn an_expiry_that_has_passed_is_written_into_what_it_ended() {
    let [mut a, mut c, mut late] = homes();
    a.edit(&[], &put("g", "1"), 10);
    c.edit(&[], &put("f", "1"), 12);
    a.expire(Some(50), 20);
    c.take(&a.object, 60);
    late.take(&c.object, 61);
    assert_eq!(late.object.siblings.iter().map(|sibling| sibling.expiry.1).collect::<Vec<_>>(), [Some(50), Some(50)]);
    let mut anew = Home::new(4);
    anew.edit(&[&a.object], &put("h", "1"), 70);
    anew.take(&late.object, 71);
    assert_eq!(anew.fields(71), ["h"]);
}

/// An old copy of f would take on the expiry of the next life, and outbid the one that others know.
#[test]
fn an_expiry_that_has_not_passed_is_written_into_nothing() {
    let [mut a, mut c, _] = homes();
    a.edit(&[], &put("g", "1"), 10);
    c.edit(&[], &put("f", "1"), 12);
    a.expire(Some(50), 20);
    let before = c.object.siblings[0].expiry;
    c.take(&a.object, 30);
    assert_eq!(c.object.siblings.iter().find(|sibling| sibling.dot.actor.node == NodeTag(2)).unwrap().expiry, before);
    assert_eq!(c.fields(50), nobody(), "it holds all the same");
}

/// B has not heard of the collection, which has expired, and writes f.
#[test]
fn an_expiry_that_had_passed_does_not_hold_for_what_is_written_later() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("g", "1"), 10);
    a.expire(Some(50), 11);
    b.edit(&[], &put("f", "1"), 60);
    b.take(&a.object, 61);
    assert_eq!(b.fields(61), ["f"], "or it would be dead on arrival");
}

/// HSET f under an expiry reaches only C. The key expires, and is written anew without one; then f arrives.
#[test]
fn a_new_member_takes_over_the_expiry_of_the_others() {
    let [mut a, mut b, mut c] = homes();
    a.edit(&[], &put("g", "1"), 10);
    a.expire(Some(50), 11);
    c.edit(&[&a.object], &put("f", "1"), 20);
    b.take(&a.object, 21);
    b.edit(&[&a.object], &put("h", "1"), 60);
    b.take(&c.object, 61);
    assert_eq!(b.fields(1_000), ["h"], "or f would stay for ever");
}

/// DEL and HSET: an expiry of the old life, still in the record, does not end the new one.
#[test]
fn a_key_that_begins_anew_has_no_expiry() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.expire(Some(90), 11);
    b.take(&a.object, 12);
    a.edit(&[], &Write::Replace(Held::Nothing), 20);
    a.edit(&[], &put("f", "2"), 21);
    b.take(&a.object, 22);
    assert_eq!((a.fields(100), b.fields(100)), (vec!["f".to_owned()], vec!["f".to_owned()]));
}

/// Two begin the key at once; the first has set an expiry since.
#[test]
fn who_begins_a_key_takes_no_expiry_away_that_was_set_since() {
    let [mut a, mut b, _] = homes();
    a.edit(&[], &put("old", "1"), 10);
    a.edit(&[], &remove("old"), 11);
    b.take(&a.object, 12);
    a.edit(&[], &put("f", "1"), 20);
    a.expire(Some(90), 21);
    b.edit(&[], &put("g", "1"), 30);
    b.take(&a.object, 31);
    assert_eq!(b.fields(89), ["f", "g"]);
    assert_eq!(b.fields(90), nobody());
    assert_eq!(Home::new(4).object.begin(5), Register::default(), "where nothing is known: never set");
}

/// A key was deleted while it had an expiry to come. Whoever forgets that takes the next life for a part of the last.
#[test]
fn an_expiry_is_forgotten_once_it_has_passed_and_never_taken_in_again() {
    let [mut a, mut c, _] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.expire(Some(90), 11);
    a.edit(&[], &Write::Replace(Held::Nothing), 20);
    c.take(&a.object, 21);
    retire(&mut a, 50);
    assert!(!a.object.is_empty() && a.object.lifetime.1 == Some(90), "the expiry is still to come");
    assert!(retire(&mut a, 100) && a.object.is_empty() && a.object.lifetime == Register::default());
    let mut old = c.object.clone();
    assert!(old.has_forgotten(Hlc::from_ms(100), &a.object));
    old.drop_forgotten(Hlc::from_ms(100), &a.object);
    assert_eq!((old.siblings.len(), old.lifetime), (0, Register::default()));
}

#[test]
fn nothing_is_forgotten_before_all_of_it_is_settled() {
    let [mut a, ..] = homes();
    a.edit(&[], &put("f", "1"), 10);
    a.edit(&[], &remove("f"), 11);
    a.edit(&[], &put("g", "1"), 12);
    a.expire(Some(40), 30);
    let before = a.object.clone();
    assert!(!retire(&mut a, 29));
    assert_eq!(a.object, before);
    retire(&mut a, 60);
    assert!(a.object.is_empty(), "{:?}", a.object);
}

/// f = A:14 is removed by somebody who had not seen f = B:12. A copy that had kept only A:14 would meet one that has only B:12, and both
/// would go.
#[test]
fn the_newest_alone_is_not_kept_of_members() {
    let [mut a, mut b, mut c] = homes();
    b.edit(&[], &put("f", "12"), 12);
    a.edit(&[], &put("f", "14"), 14);
    let both = a.object.clone().merge(b.object.clone(), Conflict::Newest);
    assert_eq!(both.siblings.len(), 2);
    c.edit(&[&a.object], &remove("f"), 15);
    let left = both.merge(c.object.clone(), Conflict::Newest);
    assert_eq!(left.live(16).count(), 1, "what the removal had not seen stays");
}
