//! Compares edits of members with a naive model, and edits of lists with a plain vector.

use super::*;
use crate::domain::object::test_support::{Home, put, remove};
use crate::domain::policy::Conflict;
use proptest::prelude::*;
use std::collections::BTreeMap;

const HOMES: usize = 3;

/// One step in the history of a hash with three home nodes.
#[derive(Clone, Debug)]
enum Step {
    /// Node `at` runs `HSET` after reading from node `read`.
    Set { at: usize, read: usize, name: u8 },
    /// Node `at` runs `HDEL` after reading from node `read`.
    Remove { at: usize, read: usize, name: u8 },
    /// Node `at` runs `HINCRBY` after reading from node `read`.
    Add { at: usize, read: usize, name: u8, by: i64 },
    /// A node receives another node's current or earlier state.
    Send { from: usize, to: usize, age: usize },
    /// A node reverts to an earlier state, and continues with a new actor.
    Crash { at: usize, age: usize },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let (at, name) = (|| 0..HOMES, || 0u8..4);
    let step = prop_oneof![
        (at(), at(), name()).prop_map(|(at, read, name)| Step::Set { at, read, name }),
        (at(), at(), name()).prop_map(|(at, read, name)| Step::Remove { at, read, name }),
        (at(), at(), name(), -5i64..9).prop_map(|(at, read, name, by)| Step::Add { at, read, name, by }),
        (at(), at(), 0usize..4).prop_map(|(from, to, age)| Step::Send { from, to, age }),
        (at(), 0usize..3).prop_map(|(at, age)| Step::Crash { at, age }),
    ];
    proptest::collection::vec(step, 1..50)
}

/// The full history that a node has received: every write with its name and base value, every increment, and the dots
/// that were replaced. It is never pruned.
#[derive(Clone, Debug, Default)]
struct History {
    written: BTreeMap<Dot, (u8, i64)>,
    added: BTreeMap<Hlc, (Dot, i64)>,
    replaced: std::collections::BTreeSet<Dot>,
}

impl History {
    fn learn(&mut self, other: &History) {
        self.written.extend(other.written.clone());
        self.added.extend(other.added.clone());
        self.replaced.extend(&other.replaced);
    }

    fn live(&self, name: u8) -> Vec<Dot> {
        let is_live = |(dot, (own, _)): &(&Dot, &(u8, i64))| *own == name && !self.replaced.contains(dot);
        self.written.iter().filter(is_live).map(|(dot, _)| *dot).collect()
    }

    fn sum(&self, dot: &Dot) -> i64 {
        self.added.values().filter(|(to, _)| to == dot).map(|(_, by)| by).sum()
    }
}

#[derive(Clone, Default)]
struct State {
    home: Home,
    history: History,
}

fn run(steps: &[Step]) -> Vec<Vec<State>> {
    let first = |node| State { home: Home::new(node as u64 + 1), history: History::default() };
    let mut states: Vec<Vec<State>> = (0..HOMES).map(|node| vec![first(node)]).collect();
    for (now_ms, step) in (1..).zip(steps) {
        let latest = |home: usize| states[home].last().unwrap().clone();
        let (at, next) = match *step {
            Step::Set { at, read, name } => (at, write(latest(at), &latest(read), name, now_ms, None)),
            Step::Remove { at, read, name } => {
                let (mut state, read) = (latest(at), latest(read));
                state.history.learn(&read.history);
                let is_changed = state.home.edit(&[&read.home.object], &remove(&name.to_string()), now_ms).is_changed;
                let live = state.history.live(name);
                assert_eq!(is_changed, !live.is_empty());
                state.history.replaced.extend(live);
                (at, state)
            }
            Step::Add { at, read, name, by } => (at, write(latest(at), &latest(read), name, now_ms, Some(by))),
            Step::Send { from, to, age } => {
                let old = states[from].iter().rev().nth(age).unwrap_or(&states[from][0]).clone();
                let mut state = latest(to);
                state.home.take(&old.home.object, now_ms);
                state.history.learn(&old.history);
                (to, state)
            }
            Step::Crash { at, age } => {
                let mut old = states[at].iter().rev().nth(age).unwrap_or(&states[at][0]).clone();
                old.home.restart(latest(at).home.last);
                (at, old)
            }
        };
        states[at].push(next);
    }
    states
}

/// Runs `HINCRBY` if `by` is given, and `HSET` otherwise.
fn write(mut state: State, read: &State, name: u8, now_ms: u64, by: Option<i64>) -> State {
    state.history.learn(&read.history);
    let live = state.history.live(name);
    let key = name.to_string();
    let change = match by {
        Some(by) => Write::Change(Kind::Hash, vec![Change::Add(Bytes::from(key), by)]),
        None => put(&key, &now_ms.to_string()),
    };
    // Reading from a node advances this node's clock to at least that node's.
    state.home.last = state.home.last.max(read.home.last);
    let edited = state.home.edit(&[&read.home.object], &change, now_ms);
    let last = state.home.last;
    let newest = state.home.object.siblings.last().map(|sibling| sibling.dot).unwrap();
    match (by, live.last()) {
        (None, _) => {
            state.history.replaced.extend(live);
            state.history.written.insert(newest, (name, now_ms as i64));
        }
        (Some(by), Some(to)) => {
            assert_eq!(edited.entry.unwrap().sibling, *to);
            state.history.added.insert(last, (*to, by));
        }
        (Some(by), None) => {
            state.history.written.insert(newest, (name, 0));
            state.history.added.insert(last, (newest, by));
        }
    }
    state
}

proptest! {
    /// For each name, a node returns the writes that it has not seen replaced, including all their increments.
    #[test]
    fn members_match_the_naive_model(steps in steps()) {
        for state in run(&steps).into_iter().flatten() {
            for name in 0..4u8 {
                let object = &state.home.object;
                let text = name.to_string();
                let held: Vec<Dot> =
                    object.siblings.iter().filter(|sibling| sibling.is_named(Kind::Hash, text.as_bytes())).map(|sibling| sibling.dot).collect();
                let live = state.history.live(name);
                prop_assert_eq!(&held, &live);
                let Some(last) = live.last() else { continue };
                let is_counter = |dot: &&Dot| object.siblings.iter().any(|sibling| sibling.dot == **dot && sibling.counter);
                let number = match is_counter(&last) {
                    true => live.iter().filter(is_counter).map(|dot| state.history.sum(dot)).sum::<i64>(),
                    false => state.history.written[last].1 + state.history.sum(last),
                };
                let Held::Collection(collection) = object.held(0) else { panic!("expected a collection") };
                prop_assert_eq!(collection.value(text.as_bytes()), Some(&Bytes::from(number.to_string())));
            }
        }
    }

    /// Merging is idempotent, commutative and associative, and the encoding round-trips. `Conflict::Newest` does not
    /// affect members.
    #[test]
    fn merging_members_obeys_the_semilattice_laws(steps in steps()) {
        let conflict = Conflict::Siblings;
        let states = run(&steps);
        let [a, b, c] = [0, 1, 2].map(|home| states[home].last().unwrap().home.object.clone());
        let merge = |a: &Object, b: &Object| a.clone().merge(b.clone(), conflict);
        prop_assert_eq!(merge(&a, &a), a.clone());
        prop_assert_eq!(merge(&a, &b), merge(&b, &a));
        let all = merge(&merge(&a, &b), &c);
        prop_assert_eq!(&all, &merge(&a, &merge(&b, &c)));
        let newest = |a: &Object, b: &Object| a.clone().merge(b.clone(), Conflict::Newest);
        let members = |object: Object| object.siblings.into_iter().filter(|sibling| sibling.name.is_some()).collect::<Vec<_>>();
        prop_assert_eq!(members(newest(&newest(&a, &b), &c)), members(all.clone()));
        prop_assert_eq!(members(newest(&a, &newest(&b, &c))), members(all));
        prop_assert_eq!(Object::decode(&a.to_bytes()).unwrap(), a);
    }

    /// A list orders its elements as a vector would.
    #[test]
    fn a_list_keeps_its_order(places in proptest::collection::vec((0usize..100, any::<bool>()), 1..120)) {
        let (mut home, mut naive) = (Home::new(1), Vec::<Bytes>::new());
        for (now_ms, (place, nests)) in (1u64..).zip(places) {
            let value = Bytes::from(now_ms.to_string());
            let positions = match home.object.held(now_ms) {
                Held::Collection(collection) => collection.members.into_iter().map(|member| member.name).collect(),
                _ => Vec::new(),
            };
            // Half of the elements are squeezed in at one place.
            let place = if nests { positions.len() / 2 } else { place % (positions.len() + 1) };
            let after = place.checked_sub(1).map(|place| positions[place].clone());
            let change = Change::Insert { after, before: positions.get(place).cloned(), value: value.clone() };
            home.edit(&[], &Write::Change(Kind::List, vec![change]), now_ms);
            naive.insert(place, value);
            let Held::Collection(list) = home.object.held(now_ms) else { panic!("expected a list") };
            prop_assert_eq!(list.members.into_iter().map(|member| member.value).collect::<Vec<_>>(), naive.clone());
        }
    }
}

#[test]
fn several_members_of_one_write_have_dots_of_their_own() {
    let mut home = Home::new(1);
    let changes = ["a", "b", "a"]
        .map(|name| Change::Put(Member { name: Bytes::from_static(name.as_bytes()), value: Bytes::new() }));
    home.edit(&[], &Write::Change(Kind::Set, changes.to_vec()), 5);
    let dots: Vec<Dot> = home.object.siblings.iter().map(|sibling| sibling.dot).collect();
    assert_eq!(dots.len(), 2, "the last value for a name wins");
    assert!(dots[0] < dots[1] && dots[0].actor == dots[1].actor);
}

#[test]
fn pushed_elements_are_ordered_by_arrival() {
    let mut home = Home::new(1);
    let push = |change: fn(Bytes) -> Change, values: &[&'static str]| {
        Write::Change(Kind::List, values.iter().map(|value| change(Bytes::from_static(value.as_bytes()))).collect())
    };
    home.edit(&[], &push(Change::PushTail, &["c", "d"]), 5);
    home.edit(&[], &push(Change::PushHead, &["b", "a"]), 4);
    let Held::Collection(list) = home.object.held(9) else { panic!("expected a list") };
    assert_eq!(list.members.iter().map(|member| &member.value[..]).collect::<Vec<_>>(), [b"a", b"b", b"c", b"d"]);
}

#[test]
fn too_deeply_nested_insert_is_refused() {
    let mut home = Home::new(1);
    let long = Bytes::from(vec![1; POSITION_BYTES_MAX]);
    let before = Bytes::from([&long[..], &[9; 16]].concat());
    let change = Change::Insert { after: Some(long), before: Some(before), value: Bytes::new() };
    let refused = home.try_edit(&[], &Write::Change(Kind::List, vec![change]), None, 5);
    assert_eq!(refused, Err(NotEdited::PositionFull));
}
