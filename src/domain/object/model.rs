//! Property tests that compare objects with a naive model that keeps full causal histories.
//!
//! The model is slow but obviously correct. A replica is the *set of all writes that it has received*, each with the
//! set of writes that its writer had seen. The visible values are the writes that no other write in the set had seen.
//! An [`Object`] must show the same values while storing only a few bytes of history. The model also records every
//! increment together with the write that it was applied to, and the number that an object shows must be their sum.

use super::counter::Increment;
use super::test_support::{actor, concurrent, sibling, value};
use super::{Object, Sibling};
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::policy::Conflict;
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const REPLICAS: usize = 3;

/// A step of a history on a few replicas of one key.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// A plain `SET`, which overwrites everything that the replica holds.
    Overwrite { at: usize, tombstone: bool },
    /// A `DYN.SET` with a context that was read from replica `read`, or with an empty context.
    Put { at: usize, read: Option<usize>, tombstone: bool },
    /// A replica receives another replica's current or earlier state.
    Send { from: usize, to: usize, age: usize },
    /// EXPIRE at a replica.
    Expire { at: usize, when: u64 },
    /// INCRBY at a replica that has read another one.
    Increment { at: usize, read: usize, by: i64 },
    /// A replica reverts to an earlier state, and continues with a new actor.
    Crash { at: usize, age: usize },
    /// A replica hands its record off to another and deletes its own copy.
    HandOff { at: usize, to: usize },
}

pub(crate) fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step =
        prop_oneof![
            (0..REPLICAS, any::<bool>()).prop_map(|(at, tombstone)| Step::Overwrite { at, tombstone }),
            (0..REPLICAS, proptest::option::of(0..REPLICAS), any::<bool>())
                .prop_map(|(at, read, tombstone)| Step::Put { at, read, tombstone }),
            (0..REPLICAS, 0..REPLICAS, 0usize..4).prop_map(|(from, to, age)| Step::Send { from, to, age }),
            (0..REPLICAS, 1u64..100).prop_map(|(at, when)| Step::Expire { at, when }),
            (0..REPLICAS, 0..REPLICAS, -5i64..9).prop_map(|(at, read, by)| Step::Increment { at, read, by }),
            (0..REPLICAS, 0..REPLICAS, -5i64..9).prop_map(|(at, read, by)| Step::Increment { at, read, by }),
            (0..REPLICAS, 0usize..3).prop_map(|(at, age)| Step::Crash { at, age }),
            (0..REPLICAS, 0..REPLICAS).prop_map(|(at, to)| Step::HandOff { at, to }),
        ];
    proptest::collection::vec(step, 1..40)
}

/// Maps each write that a replica has received to the other writes that its writer had seen.
type History = BTreeMap<Dot, BTreeSet<Dot>>;

fn shown(history: &History) -> BTreeSet<Dot> {
    let seen_by_another: BTreeSet<Dot> = history.values().flatten().copied().collect();
    history.keys().filter(|dot| !seen_by_another.contains(dot)).copied().collect()
}

/// The kind of value that a write stored.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Tombstone,
    Number(i64),
    Counter,
}

#[derive(Clone, Default)]
pub(crate) struct Replica {
    pub(crate) object: Object,
    history: History,
    kinds: BTreeMap<Dot, Kind>,
    /// The target write and the amount of each increment, by timestamp.
    added: BTreeMap<Hlc, (Dot, i64)>,
    actor_epoch: Hlc,
}

impl Replica {
    /// The visible writes that are not tombstones, oldest first.
    fn values(&self) -> Vec<Dot> {
        shown(&self.history).into_iter().filter(|dot| self.kinds[dot] != Kind::Tombstone).collect()
    }

    fn added_to(&self, dot: &Dot) -> i64 {
        self.added.values().filter(|(to, _)| to == dot).map(|(_, by)| by).sum()
    }

    /// Adds another replica's history to this one.
    fn learn(&mut self, other: Replica) {
        self.history.extend(other.history);
        self.kinds.extend(other.kinds);
        self.added.extend(other.added);
    }

    /// The number that `GET` must return.
    fn number(&self) -> Option<i64> {
        let values = self.values();
        let last = values.last()?;
        Some(match self.kinds[last] {
            Kind::Number(base) => base + self.added_to(last),
            _ => values.iter().filter(|dot| self.kinds[*dot] == Kind::Counter).map(|dot| self.added_to(dot)).sum(),
        })
    }
}

/// Runs a history, and returns every state of each replica, oldest first.
pub(crate) fn run(steps: &[Step], conflict: Conflict) -> Vec<Vec<Replica>> {
    let mut states: Vec<Vec<Replica>> = vec![vec![Replica::default()]; REPLICAS];
    let mut clock = 0u64;
    for step in steps {
        let latest = |replica: usize| states[replica].last().cloned().unwrap_or_default();
        clock += 10;
        let (at, next) = match *step {
            Step::Overwrite { at, tombstone } => (at, write(latest(at), at, None, &mut clock, tombstone, conflict)),
            Step::Put { at, read, tombstone } => {
                let reader = read.map(latest).unwrap_or_default();
                (at, write(latest(at), at, Some(reader), &mut clock, tombstone, conflict))
            }
            Step::Send { from, to, age } => {
                let old = states[from].iter().rev().nth(age).cloned().unwrap_or_default();
                (to, receive(latest(to), old, conflict))
            }
            Step::Expire { at, when } => {
                let mut replica = latest(at);
                let timestamp = Hlc(replica.object.highest().0.max(clock) + 1);
                replica.object.expire(0, timestamp, Some(when));
                (at, replica)
            }
            Step::Increment { at, read, by } => (at, increment(latest(at), at, latest(read), &mut clock, by, conflict)),
            Step::Crash { at, age } => {
                let old = states[at].iter().rev().nth(age).cloned().unwrap_or_default();
                (at, Replica { actor_epoch: Hlc(clock), ..old })
            }
            Step::HandOff { at, to } if at != to => {
                let taken = receive(latest(to), latest(at), conflict);
                states[to].push(taken);
                (at, Replica { actor_epoch: Hlc(clock), ..Replica::default() })
            }
            Step::HandOff { at, .. } => (at, latest(at)),
        };
        states[at].push(next);
    }
    states
}

fn write(
    mut replica: Replica,
    at: usize,
    reader: Option<Replica>,
    clock: &mut u64,
    tombstone: bool,
    conflict: Conflict,
) -> Replica {
    let seen = reader.as_ref().map_or_else(Context::new, |reader| reader.object.context.clone());
    let above = replica.object.highest().max(seen.highest());
    *clock = (*clock).max(above.0) + 1;
    let actor = Actor { node: NodeTag(at as u64), actor_epoch: replica.actor_epoch };
    let dot = Dot { hlc: Hlc(*clock), actor };
    replica.kinds.insert(dot, if tombstone { Kind::Tombstone } else { Kind::Number(*clock as i64) });
    let value = (!tombstone).then(|| Bytes::from(clock.to_string()));
    let sibling = Sibling::new(dot, actor.node, value, None);
    match reader {
        None => {
            let all = replica.history.keys().copied().collect();
            replica.object.overwrite(sibling);
            replica.history.insert(dot, all);
        }
        Some(reader) => {
            replica.object.put(&seen, sibling, conflict);
            replica.history.insert(dot, reader.history.keys().copied().collect());
            // The coordinator learns what its writer had seen.
            replica.learn(reader);
        }
    }
    replica
}

fn receive(mut replica: Replica, other: Replica, conflict: Conflict) -> Replica {
    replica.object = replica.object.merge(other.object.clone(), conflict);
    replica.learn(other);
    replica
}

/// Merges the replica that was read, then increments the result.
fn increment(replica: Replica, at: usize, read: Replica, clock: &mut u64, by: i64, conflict: Conflict) -> Replica {
    let mut replica = receive(replica, read, conflict);
    *clock = (*clock).max(replica.object.highest().0) + 1;
    let (timestamp, node) = (Hlc(*clock), NodeTag(at as u64));
    let actor = Actor { node, actor_epoch: replica.actor_epoch };
    let amounts = [by];
    let increment = Increment { amounts: &amounts, actor, writer: node, timestamp, now_ms: 0, tracks: false };
    replica.object.increment(&increment, conflict, |_| false).expect("small numbers");
    let to = replica.values().last().copied().unwrap_or_else(|| {
        let (counter, all) = (Dot { hlc: timestamp, actor }, replica.history.keys().copied().collect());
        replica.history.insert(counter, all);
        replica.kinds.insert(counter, Kind::Counter);
        counter
    });
    replica.added.insert(timestamp, (to, by));
    replica
}

fn dots(object: &Object) -> BTreeSet<Dot> {
    object.siblings.iter().map(|sibling| sibling.dot).collect()
}

fn merged(a: &Object, b: &Object, conflict: Conflict) -> Object {
    a.clone().merge(b.clone(), conflict)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn object_matches_the_full_history_model(steps in steps()) {
        for replica in run(&steps, Conflict::Siblings).into_iter().flatten() {
            prop_assert_eq!(dots(&replica.object), shown(&replica.history));
            let number = replica.number().map(|number| Bytes::from(number.to_string()));
            prop_assert_eq!(replica.object.shown_value(0), number);
            for sibling in &replica.object.siblings {
                prop_assert_eq!(sibling.added().exact(), i128::from(replica.added_to(&sibling.dot)).into());
                prop_assert_eq!(sibling.counter, replica.kinds[&sibling.dot] == Kind::Counter);
            }
        }
    }

    #[test]
    fn merge_is_idempotent_commutative_and_associative(steps in steps(), newest in any::<bool>()) {
        let conflict = if newest { Conflict::Newest } else { Conflict::Siblings };
        let states = run(&steps, conflict);
        let objects: Vec<&Object> = states.iter().flat_map(|all| all.iter().rev().take(3)).map(|state| &state.object).collect();
        for a in &objects {
            prop_assert_eq!(&merged(a, a, conflict), *a);
            for b in &objects {
                let ab = merged(a, b, conflict);
                prop_assert_eq!(&ab, &merged(b, a, conflict));
                for c in &objects {
                    prop_assert_eq!(merged(&ab, c, conflict), merged(a, &merged(b, c, conflict), conflict));
                }
            }
        }
    }

    #[test]
    fn newest_wins_policy_converges_on_one_sibling(steps in steps()) {
        let states = run(&steps, Conflict::Newest);
        let all = states.iter().filter_map(|states| states.last());
        let whole = all.fold(Object::default(), |whole, state| merged(&whole, &state.object, Conflict::Newest));
        prop_assert!(whole.siblings.len() <= 1);
        prop_assert_eq!(whole.siblings.is_empty(), whole.context.is_empty());
    }

    #[test]
    fn siblings_are_sorted_and_covered_by_the_context(steps in steps()) {
        for replica in run(&steps, Conflict::Siblings).into_iter().flatten() {
            let object = &replica.object;
            prop_assert!(object.siblings.iter().all(|sibling| object.context.covers(&sibling.dot)));
            prop_assert!(object.siblings.is_sorted_by_key(|sibling| sibling.dot));
        }
    }

    #[test]
    fn object_and_record_round_trip(steps in steps()) {
        for replica in run(&steps, Conflict::Siblings).into_iter().flatten() {
            prop_assert_eq!(Object::decode(&replica.object.to_bytes()).unwrap(), replica.object.clone());
            let record = super::record::Record { actor_epoch: Some(Hlc(7)), object: replica.object.into_held() };
            prop_assert_eq!(super::record::Record::decode(&record.encode()).unwrap(), record);
        }
    }

    #[test]
    fn corrupted_record_is_detected(steps in steps(), at in any::<proptest::sample::Index>(), bit in 0u8..8) {
        let states = run(&steps, Conflict::Siblings);
        let object = states[0].last().unwrap().object.clone();
        let bytes = super::record::Record { actor_epoch: None, object: object.into_held() }.encode();
        let mut changed = bytes.to_vec();
        changed[at.index(bytes.len())] ^= 1 << bit;
        prop_assert!(super::record::Record::decode(&Bytes::from(changed)).is_err());
    }

    #[test]
    fn arbitrary_bytes_are_an_error_not_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = Object::<Bytes>::decode(&Bytes::from(bytes));
    }
}

#[test]
fn decoder_accepts_an_explicit_hlc_in_a_dot() {
    let object = concurrent([value(1, 5)]);
    let mut bytes = object.to_bytes().to_vec();
    // The actor index follows the version, one context entry and two counts. Its highest bit means that the HLC is
    // omitted.
    let place = 1 + 4 + 24 + 4;
    assert_eq!(bytes[place..place + 4], [0, 0, 0, 0x80]);
    bytes[place + 3] = 0;
    bytes.splice(place + 4..place + 4, 5u64.to_le_bytes());
    assert_eq!(Object::decode(&Bytes::from(bytes)).unwrap(), object);
}

#[test]
fn a_put_is_not_a_merge() {
    // A client that has not seen A:5 writes through A. A:5 must survive, although A:9 is higher.
    let mut object = concurrent([value(1, 5)]);
    object.put(&Context::new(), value(1, 9), Conflict::Siblings);
    assert_eq!(object.siblings.len(), 2);
}

#[test]
fn increments_of_concurrent_coordinators_all_count() {
    let mut a = concurrent([value(1, 5)]);
    let mut b = a.clone();
    a.siblings[0].increments = vec![(actor(1), Hlc(6), 3.into()), (actor(3), Hlc(2), 1.into())];
    b.siblings[0].increments = vec![(actor(2), Hlc(6), 4.into()), (actor(3), Hlc(4), 2.into())];
    let both = merged(&a, &b, Conflict::Siblings);
    let expected = vec![(actor(1), Hlc(6), 3.into()), (actor(2), Hlc(6), 4.into()), (actor(3), Hlc(4), 2.into())];
    assert_eq!(both.siblings[0].increments, expected);
    assert_eq!(both, merged(&b, &a, Conflict::Siblings));
}

#[test]
fn value_survives_a_concurrent_delete() {
    let base = concurrent([value(1, 5)]);
    let (mut written, mut deleted) = (base.clone(), base);
    written.overwrite(value(1, 7));
    deleted.overwrite(sibling(2, 9, None, None));
    let both = merged(&written, &deleted, Conflict::Siblings);
    assert_eq!(both.shown(0).map(|sibling| sibling.dot.hlc), Some(Hlc(7)));
}

#[test]
fn expiry_is_absolute_and_the_newest_setting_wins() {
    let mut a = concurrent([value(1, 5)]);
    let mut b = a.clone();
    a.expire(0, Hlc(8), Some(1000));
    b.expire(0, Hlc(9), None);
    let both = merged(&a, &b, Conflict::Siblings);
    assert!(both.shown(2000).is_some());
    assert!(merged(&a, &both, Conflict::Siblings) == both);
    assert!(a.shown(999).is_some() && a.shown(1000).is_none());
}

#[test]
fn newest_wins_merge_never_drops_all_siblings() {
    // With `Newest`, this merge would be empty if new timestamps were not above everything in the object.
    let mut a = concurrent([value(2, 12)]);
    let mut b = a.clone();
    a.put(&Context::new(), value(3, 13), Conflict::Newest);
    b.put(&Context::new(), value(1, 14), Conflict::Newest);
    assert_eq!(merged(&a, &b, Conflict::Newest).siblings.len(), 1);
}
