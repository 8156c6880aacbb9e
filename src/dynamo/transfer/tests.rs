//! Tests which shares each node copies during a ring change, and that no acknowledged write is missed.

use super::*;
use crate::domain::causality::NodeId;
use crate::domain::key::Partitions;
use crate::domain::ring::RingMember;
use proptest::prelude::*;
use std::collections::BTreeSet;

const SETTINGS: Settings = Settings { streams_max: 4, pause_ms: 100 };

/// Builds a ring of nodes 0 to `members` − 1. The node that `leaves` is in no preference list.
fn ring(members: u8, leaves: Option<u8>) -> Ring {
    let ids: Vec<NodeId> = (0..8).map(|n| NodeId([n + 1; 20])).collect();
    let member = |n: u8| RingMember {
        id: ids[usize::from(n)],
        zone: String::new(),
        weight: 1,
        joined: u64::from(n) + 1,
        left: (leaves == Some(n)).then_some(100),
    };
    let ring = Ring::new(&(0..members).map(member).collect::<Vec<_>>(), Partitions::new(16).unwrap());
    ring.indexed(&ids, |id| usize::from(id.0[0]) - 1)
}

fn policies(n: u8, r: u8, w: u8) -> [Policy; 16] {
    [Policy { n, r, w, ..Policy::default() }; 16]
}

fn tag(node: u16) -> NodeTag {
    NodeTag(u64::from(node))
}

fn planned(me: u16, (old, before): (&Ring, [Policy; 16]), (next, after): (&Ring, [Policy; 16])) -> Vec<Share> {
    let (old, next) = (Placement { ring: old, policies: &before }, Placement { ring: next, policies: &after });
    shares(me, old, next, |node| Some(tag(node)))
}

/// The old home nodes are a, b and c, with R = W = 2. A node that copied only from b would miss a write stored on a and
/// c.
#[test]
fn rule_9_new_home_node_compares_with_n_minus_w_plus_1_sources() {
    let (old, next, same) = (ring(3, None), ring(4, None), policies(3, 2, 2));
    let copied = planned(3, (&old, same), (&next, same));
    assert_eq!(copied.len(), 12, "a quarter of all replicas");
    assert!(copied.iter().all(|share| share.is_new && share.needed == 2 && share.databases == u16::MAX));
    let mut transfer = Transfer::new(SETTINGS, copied.into());
    let mut sources = BTreeSet::new();
    while !transfer.is_complete() {
        for effect in transfer.next(0, |_| true, |_| true) {
            match effect {
                Effect::Stream { share, .. } => transfer.streamed(share),
                Effect::Compare { shares, source } => {
                    assert!(sources.insert(source), "each source is compared only once");
                    transfer.compared(&shares);
                }
            }
        }
    }
    assert_eq!(sources.len(), 2);
    assert!(planned(0, (&old, same), (&next, same)).is_empty(), "an existing home node has nothing to copy");
}

/// With N = 3, R = W = 2 changes to R = 1 and W = 3. A read from a alone would miss a write stored on b and c.
#[test]
fn rule_12_existing_home_nodes_compare_if_old_and_new_quorums_do_not_overlap() {
    let ring = ring(3, None);
    let stays = |r, w| planned(0, (&ring, policies(3, 2, 2)), (&ring, policies(3, r, w)));
    assert!(stays(2, 2).is_empty() && stays(3, 1).is_empty());
    assert_eq!(stays(2, 3), stays(1, 3), "a later change of R would trust W = 3");
    let compares = stays(1, 3);
    assert_eq!(compares.len(), 16);
    assert!(compares.iter().all(|share| !share.is_new && share.needed == 1 && share.sources.len() == 2));
}

#[test]
fn dead_nodes_are_excluded_and_required_sources_are_capped() {
    let (old, next, same) = (ring(4, None), ring(4, Some(1)), policies(3, 2, 2));
    let living = |node: u16| (node != 1).then(|| tag(node));
    let (old, next) = (Placement { ring: &old, policies: &same }, Placement { ring: &next, policies: &same });
    for me in [0, 2, 3] {
        let copied = shares(me, old, next, living);
        assert!(copied.iter().all(|share| !share.sources.contains(&tag(1)) && share.needed == 2), "{copied:?}");
    }
    let only_one = shares(3, old, next, |node| (node == 0).then(|| tag(0)));
    assert!(!only_one.is_empty() && only_one.iter().all(|share| share.needed == 1));
}

#[test]
fn interrupted_stream_resumes_after_its_last_key_from_another_source() {
    let same = policies(3, 2, 2);
    let mut transfer = Transfer::new(SETTINGS, planned(3, (&ring(3, None), same), (&ring(4, None), same)).into());
    let begun = transfer.next(0, |_| true, |_| true);
    assert_eq!(begun.len(), SETTINGS.streams_max, "no comparison yet");
    let Effect::Stream { share, source, after: None } = begun[0].clone() else { panic!("{begun:?}") };
    assert!(transfer.next(0, |_| true, |_| true).is_empty());
    let key = StorageKey::new(0, b"last").unwrap();
    transfer.broke_off(share, Some(key.clone()), 0);
    let again = transfer.next(1, |_| true, |_| true);
    let [Effect::Stream { share: same, source: other, after }] = &again[..] else { panic!("{again:?}") };
    assert_eq!((*same, after), (share, &Some(key)));
    assert_ne!(*other, source);
}

#[test]
fn a_source_in_the_same_region_goes_first() {
    let sources = || (0..4).map(NodeTag).collect();
    let share = |at| Share { partition: Partition(at), databases: 1, sources: sources(), needed: 2, is_new: true };
    let (mut transfer, mut sources) = (Transfer::new(SETTINGS, (0..9).map(share).collect()), Vec::new());
    while !transfer.is_complete() {
        for effect in transfer.next(0, |_| true, |node| node == NodeTag(1)) {
            match effect {
                Effect::Stream { share, source, .. } => (transfer.streamed(share), sources.push(source.0)),
                Effect::Compare { shares, source } => (transfer.compared(&shares), sources.push(source.0)),
            };
        }
    }
    assert_eq!((&sources[..10], sources.len()), (&[1; 10][..], 11));
}

proptest! {
    /// Despite any failures, every write that W old home nodes acknowledged ends up on each new home node, and on W in all.
    #[test]
    fn a_completed_transfer_has_every_acknowledged_write(
        members in 3u8..6,
        change in 0u8..4,
        (old_r, old_w) in (1u8..=3, 1u8..=3),
        (r, w) in (1u8..=3, 1u8..=3),
        writes in proptest::collection::vec((0u16..16, any::<u8>()), 0..60),
        failures in proptest::collection::vec(0u8..4, 0..200),
    ) {
        prop_assume!(old_r + old_w > 3 && r + w > 3);
        let old = ring(members, None);
        let next = match change {
            0 => ring(members, None),
            1 => ring(members, Some(1)),
            more => ring(members + more - 1, None),
        };
        let (before, after) = (policies(3, old_r, old_w), policies(3, r, w));
        let before = before.map(|policy| policy.capped(old.width()));
        let after = after.map(|policy| policy.capped(next.width()));
        // Each write is stored on W of the old home nodes.
        let mut held: BTreeMap<NodeTag, BTreeSet<usize>> = BTreeMap::new();
        for (number, (partition, random)) in writes.iter().enumerate() {
            let homes = old.homes(Partition(*partition), usize::from(before[0].n));
            for at in 0..usize::from(before[0].w) {
                let home = homes[(usize::from(*random) + at) % homes.len()];
                held.entry(tag(home)).or_default().insert(number);
            }
        }
        let (mut failures, mut copies) = (failures.into_iter(), vec![0; writes.len()]);
        for me in 0..8 {
            let copied = planned(me, (&old, before), (&next, after));
            let mut transfer = Transfer::new(SETTINGS, copied.into());
            let mut mine = held.get(&tag(me)).cloned().unwrap_or_default();
            let mut now_ms = 0;
            while !transfer.is_complete() {
                now_ms += 60;
                let effects = transfer.next(now_ms, |_| true, |_| true);
                prop_assert!(now_ms < 1_000_000, "the transfer has stalled");
                for effect in effects {
                    let fails = failures.next() == Some(0);
                    match effect {
                        Effect::Stream { share, .. } if fails => transfer.broke_off(share, None, now_ms),
                        Effect::Stream { share, .. } => transfer.streamed(share),
                        Effect::Compare { .. } if fails => transfer.not_compared(now_ms),
                        Effect::Compare { shares, source } => {
                            for share in shares.iter().map(|at| &transfer.shares()[*at]) {
                                let theirs = held.get(&source).into_iter().flatten();
                                let there = theirs.filter(|write| writes[**write].0 == share.partition.0);
                                mine.extend(there.copied());
                            }
                            transfer.compared(&shares);
                        }
                    }
                }
            }
            let n = usize::from(after[0].n);
            for (number, (partition, _)) in writes.iter().enumerate() {
                let homes = next.homes(Partition(*partition), n);
                copies[number] += u8::from(homes.contains(&me) && mine.contains(&number));
                let is_read_alone = usize::from(r) == 1 || !old.homes(Partition(*partition), 3).contains(&me);
                if homes.contains(&me) && is_read_alone {
                    prop_assert!(mine.contains(&number), "{} lacks write {} of partition {}", me, number, partition);
                }
            }
        }
        prop_assert!(copies.iter().all(|copies| *copies >= after[0].w), "a write has too few copies: {:?}", copies);
    }
}
