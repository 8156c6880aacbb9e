//! Tests merges of filters that replicas have created, filled and grown independently.

use super::commands;
use super::filter::Filter;
use super::layer::Item;
use crate::command::types::Call;
use crate::domain::collection::{Held, Kind, Member, Write};
use crate::domain::object::Object;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::test_support::Home;
use crate::domain::policy::Conflict;
use crate::resp::reply::Reply;
use bytes::Bytes;
use proptest::prelude::*;

const NOW_MS: u64 = 1000;

fn members(object: &Object) -> Vec<Member> {
    object.all_members(Kind::Bloom, NOW_MS)
}

/// Adds an item, and returns whether it was new.
fn insert(home: &mut Home, capacity: u64, item: usize, seed: u64) -> bool {
    let line = format!("BF.INSERT key CAPACITY {capacity} ITEMS {item}");
    let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
    let call = Call { arguments: &arguments, now_ms: NOW_MS, resp3: false, seed, allowance: &Default::default() };
    let effect = commands::insert(&call, &members(&home.object).as_slice()).unwrap();
    for (_, write) in &effect.writes {
        home.edit(&[], write, NOW_MS);
    }
    effect.reply == Reply::Array(vec![Reply::Boolean(true)])
}

/// Checks both the decoded object and its index.
fn has_all(object: &Object, mut items: impl Iterator<Item = usize>) -> bool {
    let (members, index) = (members(object), Indexed::of_object(&object.clone().into_held(), None).unwrap());
    let members = members.as_slice();
    let filters = [Filter::open(&members), Filter::open(&index)];
    items.all(|item| filters.iter().all(|filter| filter.contains(Item::of(item.to_string().as_bytes()))))
}

fn merge(one: &Object, other: &Object) -> Object {
    one.clone().merge(other.clone(), Conflict::Siblings)
}

proptest! {
    #[test]
    fn merges_keep_every_item_in_any_order(
        steps in prop::collection::vec((0..3usize, 0..12usize), 1..40),
        capacities in prop::array::uniform3(prop::sample::select(vec![1u64, 2, 5, 2000, 50_000])),
        ids_collide in any::<bool>(),
    ) {
        let (mut homes, mut added) = ([1, 2, 3].map(Home::new), 0);
        for (item, (at, from)) in steps.iter().copied().enumerate() {
            if let Some(copy) = homes.get(from).map(|home| home.object.clone()) {
                homes[at].take(&copy, NOW_MS);
            }
            let seed = if ids_collide { 0 } else { (item as u64) << 40 };
            added += u64::from(insert(&mut homes[at], capacities[at], item, seed));
        }
        let [a, b, c] = homes.map(|home| home.object);
        let all = merge(&merge(&a, &b), &c);
        for other in [merge(&a, &merge(&b, &c)), merge(&c, &merge(&b, &a)), merge(&all, &b), merge(&all, &all)] {
            prop_assert_eq!(other.held(NOW_MS), all.held(NOW_MS));
        }
        prop_assert!(has_all(&all, 0..steps.len()));
        let counted = Filter::open(&members(&all).as_slice()).items();
        prop_assert!(ids_collide || counted == added);
    }

    #[test]
    fn an_addition_survives_a_concurrent_deletion(before in 1..30usize, capacity in 1..20_000u64) {
        let [mut adder, mut deleter] = [1, 2].map(Home::new);
        for item in 0..before {
            insert(&mut adder, capacity, item, 0);
        }
        deleter.edit(&[&adder.object], &Write::Replace(Held::Nothing), NOW_MS);
        prop_assume!(insert(&mut adder, capacity, before, 0));
        prop_assert!(has_all(&merge(&adder.object, &deleter.object), before..=before));
    }
}
