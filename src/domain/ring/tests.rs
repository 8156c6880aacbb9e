//! Checks the properties of the ring against a naive model of fairness.

use super::{Ring, RingMember};
use crate::domain::causality::NodeId;
use crate::domain::key::{Partition, Partitions};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

fn id(number: u64) -> NodeId {
    let mut bytes = [0; 20];
    for (place, chunk) in bytes.chunks_mut(8).enumerate() {
        let word = (number * 3 + place as u64 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes();
        chunk.copy_from_slice(&word[..chunk.len()]);
    }
    NodeId(bytes)
}

/// Creates a member. A `zone` of 0 means that it has no zone.
fn member(number: u64, zone: u64, weight: u32) -> RingMember {
    let zone = if zone == 0 { String::new() } else { format!("zone-{zone}") };
    RingMember { id: id(number), zone, weight, joined: number, left: None }
}

fn ring(members: &[RingMember], count: u32) -> Ring {
    Ring::new(members, Partitions::new(count).unwrap())
}

fn partitions(ring: &Ring) -> impl Iterator<Item = Partition> + use<> {
    (0..ring.partitions().count()).map(|number| Partition(number as u16))
}

/// The present members in the order of [`Ring::members`].
fn present(members: &[RingMember]) -> Vec<&RingMember> {
    let mut present: Vec<&RingMember> = members.iter().filter(|member| member.left.is_none()).collect();
    present.sort_by_key(|member| member.id);
    present
}

/// Each node's failure domain: its zone, or its own id if it has none.
fn zones_of(present: &[&RingMember]) -> Vec<String> {
    present.iter().map(|m| if m.zone.is_empty() { m.id.to_string() } else { m.zone.clone() }).collect()
}

fn loads(ring: &Ring, n: usize) -> BTreeMap<NodeId, i64> {
    let mut loads: BTreeMap<NodeId, i64> = ring.members().iter().map(|&id| (id, 0)).collect();
    for home in partitions(ring).flat_map(|partition| ring.homes(partition, n)) {
        *loads.entry(ring.members()[usize::from(*home)]).or_default() += 1;
    }
    loads
}

/// A naive model of fair shares. It finds one common level, in partitions per unit of weight, by bisection.
fn shares(present: &[&RingMember], n: usize, count: f64) -> Vec<f64> {
    let zones = zones_of(present);
    let mut zone_weights: BTreeMap<&str, f64> = BTreeMap::new();
    for (zone, member) in zones.iter().zip(present) {
        *zone_weights.entry(zone).or_default() += f64::from(member.weight);
    }
    let at = |level: f64| -> Vec<f64> {
        let share = |(zone, member): (&String, &&RingMember)| {
            let (weight, zone_weight) = (f64::from(member.weight), zone_weights[zone.as_str()]);
            let once = count * weight / zone_weight;
            if n <= zone_weights.len() { once.min(level * weight) } else { once.max(level * weight).min(count) }
        };
        zones.iter().zip(present).map(share).collect()
    };
    let (mut low, mut high) = (0.0, count);
    for _ in 0..60 {
        let middle = (low + high) / 2.0;
        let enough = at(middle).iter().sum::<f64>() >= count * n.min(present.len()) as f64;
        if enough { high = middle } else { low = middle }
    }
    at(high)
}

/// How far the worst load is from its share.
fn unevenness(ring: &Ring, members: &[RingMember], n: usize) -> f64 {
    let shares = shares(&present(members), n, f64::from(ring.partitions().count()));
    loads(ring, n).values().zip(shares).map(|(&load, share)| (load as f64 - share).abs()).fold(0.0, f64::max)
}

fn check_lists_and_zones(ring: &Ring, members: &[RingMember]) {
    let present = present(members);
    let zones = zones_of(&present);
    let zone_count = zones.iter().collect::<BTreeSet<_>>().len();
    assert_eq!(ring.members(), present.iter().map(|member| member.id).collect::<Vec<_>>());
    for partition in partitions(ring) {
        let list = ring.preference(partition);
        let mut sorted = list.to_vec();
        sorted.sort_unstable();
        assert_eq!(sorted, (0..present.len() as u16).collect::<Vec<_>>());
        let first: BTreeSet<_> = list[..zone_count].iter().map(|&home| &zones[usize::from(home)]).collect();
        assert_eq!(first.len(), zone_count, "{list:?} of {members:?}");
    }
}

/// Checks the properties that every ring must have.
fn check(ring: &Ring, members: &[RingMember]) {
    check_lists_and_zones(ring, members);
    for (n, bound) in [(1, 1.0), (2, 2.0), (3, 1.0)] {
        let worst = unevenness(ring, members, n);
        assert!(worst < bound + 1e-6, "n {n}: {worst} off, {members:?}, Q {}", ring.partitions().count());
    }
}

/// Counts the newly assigned replicas, separately for node `who` and for all other nodes.
fn moved(before: &Ring, after: &Ring, n: usize, who: NodeId) -> (i64, i64) {
    let (mut own, mut others) = (0, 0);
    for partition in partitions(after) {
        let former: Vec<NodeId> =
            before.homes(partition, n).iter().map(|&home| before.members()[usize::from(home)]).collect();
        for &home in after.homes(partition, n) {
            let home = after.members()[usize::from(home)];
            match (former.contains(&home), home == who) {
                (true, _) => {}
                (false, true) => own += 1,
                (false, false) => others += 1,
            }
        }
    }
    (own, others)
}

fn small_rings(zone_counts: std::ops::RangeInclusive<u64>, count_bits: std::ops::RangeInclusive<u32>) {
    for (zone_count, bits) in zone_counts.flat_map(|zones| count_bits.clone().map(move |bits| (zones, bits))) {
        for heaviest in [1, 2, 5] {
            let members: Vec<RingMember> = (0..12)
                .map(|n| member(n, if zone_count == 0 { 0 } else { 1 + n % zone_count }, 1 + n as u32 * 7 % heaviest))
                .collect();
            (1..=members.len()).for_each(|size| check(&ring(&members[..size], 1 << bits), &members[..size]));
        }
    }
}

#[test]
fn all_small_rings_without_zones_or_with_one_are_fair() {
    small_rings(0..=1, 0..=6);
}

#[test]
fn all_small_rings_with_zones_are_fair_and_spread() {
    small_rings(2..=5, 0..=6);
}

/// Generates histories of `(is_leave, pick, weight)`. `pick` selects the zone for a join and the node for a leave. The
/// last remaining node never leaves.
fn histories() -> impl Strategy<Value = Vec<(bool, u64, u32)>> {
    (0u64..=5, 1u32..=5).prop_flat_map(|(zones, heaviest)| {
        proptest::collection::vec((proptest::bool::weighted(0.3), 0..=zones, 1..=heaviest), 1..24)
    })
}

/// The member list after each step of a history, and the node that joined or left.
fn unfold(history: &[(bool, u64, u32)]) -> Vec<(Vec<RingMember>, NodeId, bool)> {
    let mut members: Vec<RingMember> = Vec::new();
    let mut steps = Vec::new();
    for (step, &(leaves, pick, weight)) in history.iter().enumerate() {
        let present: Vec<usize> = (0..members.len()).filter(|&index| members[index].left.is_none()).collect();
        let leaves = leaves && present.len() > 1;
        if leaves {
            let index = present[(pick as usize * 7 + step) % present.len()];
            members[index].left = Some(step as u64);
            steps.push((members.clone(), members[index].id, true));
        } else {
            members.push(member(step as u64, pick, weight));
            steps.push((members.clone(), id(step as u64), false));
        }
    }
    steps
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn every_ring_of_every_history_is_fair_and_spread(history in histories(), bits in 0u32..=8) {
        for (members, ..) in unfold(&history) {
            check(&ring(&members, 1 << bits), &members);
        }
    }

    #[test]
    fn an_even_ring_takes_each_replica_from_a_least_used_zone(history in histories(), bits in 0u32..=5) {
        for (members, ..) in unfold(&history) {
            let (plain, zones) = (ring(&members, 1 << bits), zones_of(&present(&members)));
            let even = plain.clone().evened_out(&members);
            check(&even, &members);
            for partition in partitions(&even) {
                prop_assert_eq!(even.homes(partition, 3), plain.homes(partition, 3));
                let list = even.preference(partition);
                for n in 0..list.len() {
                    let is_in_zone_of = |one: u16, other: u16| zones[usize::from(one)] == zones[usize::from(other)];
                    let used = |node: &u16| list[..n].iter().filter(|home| is_in_zone_of(**home, *node)).count();
                    prop_assert_eq!(Some(used(&list[n])), list[n..].iter().map(used).min());
                }
            }
        }
    }

    #[test]
    fn the_order_of_the_input_does_not_matter(history in histories(), seed in any::<u64>()) {
        let Some((members, ..)) = unfold(&history).pop() else { return Ok(()) };
        let mut shuffled = members.clone();
        shuffled.sort_by_key(|member| xxhash_rust::xxh3::xxh3_64_with_seed(&member.id.0, seed));
        prop_assert_eq!(ring(&members, 64), ring(&shuffled, 64));
    }

    #[test]
    fn each_step_moves_little(history in histories(), bits in 0u32..=8) {
        let steps = unfold(&history);
        for (before, (members, who, leaves)) in steps.iter().zip(&steps[1..]).map(|(before, step)| (&before.0, step)) {
            let (old, new) = (ring(before, 1 << bits), ring(members, 1 << bits));
            let (own, others) = moved(&old, &new, 3, *who);
            if *leaves {
                let held = loads(&old, 3)[who];
                prop_assert!(own == 0 && others <= 2 * held + 8, "{others} moved for {held} held");
            } else {
                let held = loads(&new, 3)[who];
                prop_assert!(own == held && others <= held / 4 + 8, "{others} moved elsewhere for {held} of the joiner");
            }
        }
    }
}

/// Joins `size` nodes, then removes every third. Returns the (necessary, additional) moves for the joins and for the
/// leaves.
fn total_movement(size: u64, zone_count: u64, n: usize) -> [(i64, i64); 2] {
    let zone = |number: u64| if zone_count == 0 { 0 } else { 1 + number % zone_count };
    let mut members: Vec<RingMember> = Vec::new();
    let mut old = ring(&members, 256);
    let mut totals = [(0, 0); 2];
    for step in 0..size + size / 3 {
        let leaves = step >= size;
        let who = if leaves { 3 * (step - size) } else { step };
        let due;
        if leaves {
            members[who as usize].left = Some(step);
            due = loads(&old, n)[&id(who)];
        } else {
            members.push(member(who, zone(who), 1));
            due = 0;
        }
        let new = ring(&members, 256);
        let (own, others) = moved(&old, &new, n, id(who));
        totals[usize::from(leaves)].0 += due + own;
        totals[usize::from(leaves)].1 += others - due;
        old = new;
    }
    totals
}

#[test]
fn movement_is_minimal_without_zones_for_three_or_more_replicas() {
    for n in [3, 4, 5] {
        let [joins, leaves] = total_movement(15, 0, n);
        assert!(joins.0 > 1500 && leaves.0 > 250, "{joins:?} {leaves:?}");
        assert_eq!((joins.1, leaves.1), (0, 0), "n {n}");
    }
}

#[test]
fn extra_movement_is_small_with_zones_or_fewer_replicas() {
    for (zone_count, n) in [(3, 3), (4, 3), (2, 3), (0, 2), (0, 1)] {
        let [joins, leaves] = total_movement(12, zone_count, n);
        assert!(joins.1 * 7 <= joins.0 && leaves.1 * 5 <= leaves.0, "{zone_count} {n} {joins:?} {leaves:?}");
    }
}

#[test]
fn an_even_ring_is_roughly_balanced_and_a_join_moves_at_most_twice_its_share() {
    for (size, zone_count, n) in [(9, 3, 5), (12, 3, 6), (8, 2, 4), (30, 3, 5)] {
        let members: Vec<RingMember> = (0..=size).map(|number| member(number, 1 + number % zone_count, 1)).collect();
        let [before, after] = [&members[..size as usize], &members[..]].map(|some| ring(some, 256).evened_out(some));
        let most = loads(&before, n).into_values().max().unwrap() as f64 / (256.0 * n as f64 / size as f64);
        let (own, others) = moved(&before, &after, n, id(size));
        assert!(most < 1.25 && others <= own, "{size} {n}: {most}, {own} + {others}");
    }
}

#[test]
fn a_ring_of_many_partitions_is_fair() {
    let members: Vec<RingMember> = (0..5).map(|number| member(number, 0, 1 + number as u32 % 2)).collect();
    check(&ring(&members, 4096), &members);
}

#[test]
fn extreme_weights_are_honoured_as_far_as_zones_allow() {
    for zone_count in 1..=4 {
        let weights = [u32::MAX, 1, 1_000_000, 3, u32::MAX, 0, 77];
        let members: Vec<RingMember> =
            weights.iter().zip(0..).map(|(&weight, n)| member(n, 1 + n % zone_count, weight.max(1))).collect();
        check(&ring(&members, 256), &members);
    }
}

/// All releases must compute the same ring, or nodes would look for data in the wrong places.
#[test]
fn the_ring_of_given_members_never_changes() {
    let four: Vec<RingMember> = (0..4).map(|number| member(number, 0, 1)).collect();
    let ring = ring(&four, 8);
    let lists: Vec<&[u16]> = partitions(&ring).map(|partition| ring.preference(partition)).collect();
    let expected = [
        [2, 0, 3, 1],
        [0, 1, 3, 2],
        [2, 1, 0, 3],
        [1, 3, 0, 2],
        [1, 3, 2, 0],
        [3, 0, 2, 1],
        [0, 2, 1, 3],
        [3, 2, 1, 0],
    ];
    assert_eq!(lists, expected);
}

#[test]
fn empty_ring_and_unknown_partition_have_no_home_nodes() {
    let empty = ring(&[], 4);
    assert!(empty.members().is_empty() && empty.homes(Partition(0), 3).is_empty());
    let one = ring(&[member(1, 0, 0)], 4);
    assert_eq!((one.homes(Partition(3), 3), one.homes(Partition(4), 3)), (&[0][..], &[][..]));
}

#[test]
fn member_that_left_before_joining_is_ignored() {
    let mut members: Vec<RingMember> = (0..6).map(|number| member(number, 0, 1)).collect();
    let without = ring(&members, 64);
    members.push(RingMember { joined: 3, left: Some(2), ..member(9, 0, 1) });
    assert_eq!(ring(&members, 64), without);
}

#[test]
fn the_load_of_a_failed_node_spreads_over_all_other_nodes() {
    let members: Vec<RingMember> = (0..12).map(|number| member(number, 0, 1 + 2 * u32::from(number == 0))).collect();
    let ring = ring(&members, 1024);
    for n in [3, 8] {
        let failed = 5;
        let lists = partitions(&ring).map(|partition| ring.preference(partition));
        let mut fallback_nodes: BTreeMap<u16, u32> = BTreeMap::new();
        for list in lists.filter(|list| list[..n].contains(&failed)) {
            *fallback_nodes.entry(list[n]).or_default() += 1;
        }
        let most = fallback_nodes.values().max().copied().unwrap_or(0);
        assert!(fallback_nodes.len() >= 10 && most <= 250, "{fallback_nodes:?}");
    }
}

#[test]
fn heavier_nodes_are_preferred_as_fallbacks() {
    let members: Vec<RingMember> = (0..30).map(|number| member(number, 0, 1 + 2 * u32::from(number >= 15))).collect();
    let ring = ring(&members, 1024);
    let is_heavy = |node: &&u16| members[15..].iter().any(|member| member.id == ring.members()[usize::from(**node)]);
    let sixth: Vec<u16> = partitions(&ring).map(|partition| ring.preference(partition)[5]).collect();
    let heavy = sixth.iter().filter(is_heavy).count();
    // The heavy nodes have three quarters of the weight, and slightly less among the nodes after the first five ranks.
    assert!((620..820).contains(&heavy), "{heavy}");
}

#[test]
fn equal_home_nodes_share_one_order_whose_first_place_is_balanced() {
    for (nodes, database) in (3..=12).flat_map(|nodes| (0..3).map(move |database| (nodes, database))) {
        let ring = ring(&Vec::from_iter((1..=nodes).map(|number| member(number, 0, 1))), 256);
        let (mut orders, mut firsts) = (BTreeMap::new(), vec![0; nodes as usize]);
        for partition in partitions(&ring) {
            let (order, set) = (ring.shared_homes(partition, database), BTreeSet::from_iter(ring.homes(partition, 3)));
            assert_eq!(BTreeSet::from_iter(order), set);
            assert_eq!(*orders.entry(set).or_insert(order), order);
            assert_ne!(ring.shared_homes(partition, database + 1)[0], order[0]);
            firsts[usize::from(order[0])] += 1;
        }
        assert!(nodes == 3 || firsts.iter().all(|count| count * nodes <= 256 * 3 / 2), "{firsts:?}");
    }
}

#[test]
fn the_shared_order_survives_a_renumbering_and_a_split() {
    let ring = ring(&Vec::from_iter((1..=7).map(|number| member(number, number % 3, 1))), 64);
    let reversed = Vec::from_iter(ring.members().iter().rev().copied());
    let other = ring.clone().indexed(&reversed, |id| reversed.iter().position(|known| known == id).unwrap());
    let other = other.refined(Partitions::new(128).unwrap());
    let ids = |ring: &Ring, at| {
        Vec::from_iter(ring.shared_homes(Partition(at), 0).iter().map(|node| ring.members()[usize::from(*node)]))
    };
    (0..128).for_each(|at| assert_eq!(ids(&other, at), ids(&ring, at / 2)));
}
