//! Tests how requested changes alter a member list, and which data they move.

use super::*;
use crate::domain::key::Partition;
use proptest::prelude::*;

fn id(n: u8) -> NodeId {
    // Use realistic ids, because nearly identical ones would make the ring unrepresentative.
    let mut bytes = [0; 20];
    bytes[..8].copy_from_slice(&(u64::from(n) + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes());
    bytes[19] = n;
    NodeId(bytes)
}

fn list(nodes: std::ops::Range<u8>) -> MemberList {
    let position = |n: u8| RingPosition {
        joined: u64::from(n) + 1,
        id: id(n),
        left: None,
        node: id(n),
        zone: String::new(),
        weight: 1,
    };
    MemberList {
        positions: nodes.map(position).collect(),
        splits: Vec::new(),
        quorums: [Quorums::new(3, 2, 2); 16],
        is_even: false,
        regions: Default::default(),
    }
}

fn own(weight: u32) -> RequestedPosition {
    RequestedPosition::Own { zone: String::new(), weight }
}

fn founded() -> Partitions {
    Partitions::new(256).unwrap()
}

/// The number of replicas that move between two lists, with N = 3 and the larger partition count.
fn moved(before: &MemberList, after: &MemberList) -> usize {
    let nodes: Vec<NodeId> = before.nodes().union(&after.nodes()).copied().collect();
    let finest = after.partitions(founded());
    let ring = |list: &MemberList| list.ring(founded(), &nodes).refined(finest);
    let (before, after) = (ring(before), ring(after));
    let partitions = (0..finest.count()).map(|n| Partition(n as u16));
    partitions.map(|p| after.homes(p, 3).iter().filter(|home| !before.homes(p, 3).contains(home)).count()).sum()
}

#[test]
fn requesting_the_current_state_changes_nothing() {
    let list = list(0..4);
    let mut desired_state = DesiredState::default();
    (0..4).for_each(|n| desired_state.place(id(n), own(1)));
    desired_state.quorums(3, Quorums::new(3, 2, 2));
    assert_eq!(list.with(&desired_state, &BTreeSet::new(), None), list);
}

#[test]
fn replacing_a_dead_node_moves_only_its_replicas() {
    let list = list(0..6);
    let mut desired_state = DesiredState::default();
    desired_state.place(id(9), RequestedPosition::InsteadOf { dead: id(2), zone: "elsewhere".to_owned(), weight: 7 });
    assert_eq!(list.with(&desired_state, &BTreeSet::new(), None), list, "node 2 is not declared dead yet");
    let replaced = list.with(&desired_state, &[id(2)].into(), None);
    assert_eq!(moved(&list, &replaced), 128, "only the dead node's replicas move");
    assert_eq!(replaced.position_of(&id(9)).map(|position| position.id), Some(id(2)));
    // A second replacement finds the position taken, and gets a new one.
    desired_state.place(id(8), RequestedPosition::InsteadOf { dead: id(2), zone: String::new(), weight: 1 });
    let both = replaced.with(&desired_state, &[id(2)].into(), None);
    assert_eq!(both.position_of(&id(8)).map(|position| position.id), Some(id(8)));
}

#[test]
fn weight_change_replaces_the_nodes_position() {
    let list = list(0..4);
    let mut desired_state = DesiredState::default();
    desired_state.place(id(1), own(2));
    let heavier = list.with(&desired_state, &BTreeSet::new(), None);
    assert_eq!(heavier.check(), Ok(()));
    assert_eq!(heavier.positions.len(), 5);
    let position = heavier.position_of(&id(1)).unwrap();
    assert!(position.weight == 2 && position.id != id(1));
    let nodes: Vec<NodeId> = heavier.nodes().into_iter().collect();
    let ring = heavier.ring(founded(), &nodes);
    let at = nodes.binary_search(&id(1)).unwrap() as u16;
    let load = (0..256).filter(|p| ring.homes(Partition(*p), 3).contains(&at)).count();
    assert!((255..=256).contains(&load), "the share is capped at one copy of each partition: {load}");
}

#[test]
fn split_moves_nothing_and_later_joins_use_the_new_partition_count() {
    let list = list(0..5);
    let mut desired_state = DesiredState::default();
    desired_state.splits(2);
    let split = list.with(&desired_state, &BTreeSet::new(), None);
    assert_eq!(split.partitions(founded()).count(), 1024);
    assert_eq!(moved(&list, &split), 0);
    desired_state.place(id(7), own(1));
    let joined = split.with(&desired_state, &BTreeSet::new(), None);
    assert_eq!(moved(&split, &joined), 512, "only the new node's share of the 3072 replicas moves");
}

#[test]
fn cancel_resets_the_desired_state_to_the_current_ring() {
    let configuration = Configuration::first(list(0..4));
    let mut desired_state = DesiredState::default();
    desired_state.place(id(1), RequestedPosition::None);
    desired_state.place(id(7), own(1));
    desired_state.quorums(0, Quorums::new(1, 1, 1));
    desired_state.splits(1);
    assert_ne!(configuration.ring.with(&desired_state, &BTreeSet::new(), None), configuration.ring);
    desired_state.cancel(&configuration);
    assert_eq!(configuration.ring.with(&desired_state, &BTreeSet::new(), None), configuration.ring);
}

fn any_desired_state() -> impl Strategy<Value = DesiredState> {
    let place = prop_oneof![
        Just(RequestedPosition::None),
        (1u32..4).prop_map(own),
        (0u8..8).prop_map(|n| RequestedPosition::InsteadOf { dead: id(n), zone: String::new(), weight: 1 }),
        Just(RequestedPosition::Dead),
    ];
    let members = proptest::collection::vec((0u8..8, place), 0..8);
    (members, 0u8..3, proptest::option::of((0u8..16, 1u8..4))).prop_map(|(members, splits, quorums)| {
        let mut desired_state = DesiredState::default();
        members.into_iter().for_each(|(n, wanted)| desired_state.place(id(n), wanted));
        (0..splits).for_each(|n| desired_state.splits(n + 1));
        if let Some((index, n)) = quorums {
            desired_state.quorums(index, Quorums::new(n, 1, n));
        }
        desired_state
    })
}

proptest! {
    #[test]
    fn applying_the_desired_state_is_idempotent(
        desired_state in any_desired_state(), more in any_desired_state(), dead in 0u8..8
    ) {
        let (list, removed) = (list(0..5), BTreeSet::from([id(dead)]));
        let target = list.with(&desired_state, &removed, None);
        if target.taken().next().is_some() {
            prop_assert_eq!(target.check(), Ok(()));
        }
        prop_assert_eq!(
            &list.with(&desired_state, &removed, Some(&target)), &target, "replanning gives the same target"
        );
        prop_assert_eq!(&target.with(&desired_state, &removed, None), &target, "the target needs no further change");
        prop_assert!(target.position_of(&id(dead)).is_none());
        let mut joined = desired_state.clone();
        joined.join(&more);
        let wider = list.with(&joined, &removed, Some(&target));
        if wider.taken().next().is_some() {
            prop_assert_eq!(wider.check(), Ok(()));
        }
    }

    #[test]
    fn desired_state_is_a_semilattice(a in any_desired_state(), b in any_desired_state(), c in any_desired_state()) {
        crate::domain::causality::lattice::check(&a, &b, &c, |a: &mut DesiredState, b: &DesiredState| a.join(b));
    }
}

#[test]
fn only_an_even_list_is_encoded_differently_from_release_0_4() {
    let plain = list(0..3);
    let released = postcard::to_allocvec(&(&plain.positions, &plain.splits, &plain.quorums)).unwrap();
    assert_eq!(postcard::to_allocvec(&plain).unwrap(), released);
    let lists = [MemberList { is_even: true, ..plain.clone() }, plain];
    assert_eq!(postcard::from_bytes::<[MemberList; 2]>(&postcard::to_allocvec(&lists).unwrap()).unwrap(), lists);
}

fn in_regions(zones: &[&str], names: &[&str]) -> MemberList {
    let mut list = list(0..zones.len() as u8);
    list.positions.iter_mut().zip(zones).for_each(|(position, zone)| position.zone = (*zone).to_owned());
    MemberList { regions: Regions(names.iter().map(|name| (*name).to_owned()).collect()), ..list }
}

#[test]
fn regions_take_turns_until_they_run_out_of_nodes() {
    let list =
        in_regions(&["eu-1", "us-1", "eu-west-1", "eu-2", "us-2", "eu-3", "mars"], &["us", "af", "eu", "eu-west"]);
    let nodes = Vec::from_iter(list.nodes());
    let ring = list.ring(Partitions::new(16).unwrap(), &nodes);
    for partition in (0..16).map(Partition) {
        let region =
            |at: &u16| list.regions.of(&list.position_of(&nodes[usize::from(*at)]).unwrap().zone).unwrap_or("");
        let regions: Vec<_> = ring.preference(partition).iter().map(region).collect();
        assert_eq!(regions, ["us", "eu", "eu-west", "", "us", "eu", "eu"]);
    }
}

#[test]
fn naming_the_regions_of_one_site_moves_nothing() {
    let ring = |list: MemberList| list.ring(Partitions::new(16).unwrap(), &Vec::from_iter(list.nodes()));
    let zones = ["eu-1", "eu-2", "eu-1", "eu-3"];
    assert_eq!(ring(in_regions(&zones, &["us", "eu"])), ring(in_regions(&zones, &[])));
}

#[test]
fn regions_change_the_encodings_only_once_they_are_named() {
    let (list, mut desired) = (in_regions(&["eu"], &["eu", "us"]), DesiredState::default());
    desired.splits(2);
    desired.cancel(&Configuration::first(self::list(0..1)));
    let released = postcard::to_allocvec(&(&desired.members, &desired.quorums, &desired.splits)).unwrap();
    assert_eq!(postcard::to_allocvec(&desired).unwrap(), released);
    let before = desired.clone();
    desired.regions(list.regions.clone());
    let all = (before, desired, list);
    assert_eq!(postcard::from_bytes(&postcard::to_allocvec(&all).unwrap()), Ok(all));
}

#[test]
fn the_options_take_the_highest_bits_of_r_and_w() {
    let leased = Quorums { leases_reads: true, ..Quorums::new(3, 2, 2) };
    assert_eq!(postcard::to_allocvec(&leased).unwrap(), [3, 2, 130]);
    assert_eq!(postcard::from_bytes(&[3, 2, 130]), Ok(leased));
    for (first_homes, r) in [(FirstHomes::Shared, 130), (FirstHomes::Auto, 66)] {
        let quorums = Quorums { first_homes, ..Quorums::new(3, 2, 2) };
        assert_eq!(postcard::to_allocvec(&quorums).unwrap(), [3, r, 2]);
        assert_eq!(postcard::from_bytes(&[3, r, 2]), Ok(quorums));
    }
}

/// Regions of these sizes, in which database 0 is local.
fn with_local_database(sizes: &[usize]) -> MemberList {
    let names = &["a", "b", "c", "d", "e", "f", "g", "h"][..sizes.len()];
    let zones = names.iter().zip(sizes).flat_map(|(name, size)| std::iter::repeat_n(*name, *size));
    let mut list = in_regions(&Vec::from_iter(zones), names);
    list.quorums[0] = regions::DatabaseKind::Local.quorums(&list);
    list
}

#[test]
fn a_kind_keeps_three_copies_in_each_region_that_has_room() {
    let layouts: [(&[usize], &[usize]); 7] = [
        (&[2, 2], &[2, 2]),
        (&[3, 2], &[3, 2]),
        (&[2, 5], &[2, 3]),
        (&[4, 2, 3], &[3, 2, 3]),
        (&[0, 5], &[0, 3]),
        (&[3; 6], &[3, 3, 3, 3, 2, 2]),
        (&[3; 8], &[2; 8]),
    ];
    for (sizes, copies) in layouts {
        let list = with_local_database(sizes);
        let nodes = Vec::from_iter(list.nodes());
        let ring = list.ring(Partitions::new(16).unwrap(), &nodes);
        for homes in (0..16).map(|partition| ring.homes(Partition(partition), list.quorums[0].n.into())) {
            let zones = homes.iter().map(|at| &list.position_of(&nodes[usize::from(*at)]).unwrap().zone);
            let found = list.regions.0.iter().map(|name| zones.clone().filter(|zone| *zone == name).count());
            assert_eq!(Vec::from_iter(found), copies, "{sizes:?}");
        }
        assert_eq!((list.check(), list.broken_promises(|_| Policy::default())), (Ok(()), Vec::new()));
    }
}

#[test]
fn only_a_stored_kind_follows_the_nodes() {
    let mut list = with_local_database(&[3, 3]);
    list.quorums[1] = Quorums::two_in_each(&list.regions);
    for (gone, n, broken) in [(0, 6, 0), (1, 5, 0), (2, 4, 2), (3, 3, 0)] {
        let after = list.with(&DesiredState::default(), &(0..gone).map(id).collect(), None);
        assert_eq!((after.quorums[0].n, after.quorums[0].is_local(), after.quorums[1].n), (n, true, 4));
        assert_eq!(after.broken_promises(|_| Policy::default()).len(), broken);
    }
    let too_few_copies = with_local_database(&[2, 2, 2]).broken_promises_of(regions::DatabaseKind::Regional, 4);
    assert_eq!(too_few_copies.len(), 2);
}

#[test]
fn quorums_without_a_kind_are_encoded_as_in_release_0_5() {
    let plain = Quorums::new(16, 2, 3);
    assert_eq!(postcard::to_allocvec(&plain).unwrap(), [16, 2, 3]);
    let all = (plain, regions::DatabaseKind::ALL.map(|kind| Quorums { kind: Some(kind), ..plain }));
    assert_eq!(postcard::from_bytes(&postcard::to_allocvec(&all).unwrap()), Ok(all));
}
