//! Tests that dropping hints keeps their copies, and that a rescan finds those copies again.

use super::*;
use crate::domain::causality::Hlc;
use crate::dynamo::handoff::ALL_HOMES;
use crate::dynamo::handoff::hint_limits::HintLimits;
use crate::replica::clock::wall_ms;
use crate::replica::tests::{engine_and_replica, key, put_for, replica, replica_over};

const A: NodeTag = NodeTag(9);
const B: NodeTag = NodeTag(10);
const KEYS: u32 = 40;

fn keys() -> impl Iterator<Item = StorageKey> {
    (0..KEYS).map(|at| StorageKey::new(0, format!("key{at}").as_bytes()).unwrap())
}

fn bounds(replica: &Replica, ttl_ms: u64, bytes_max: u64) {
    replica.set_hint_limits(HintLimits { ttl_ms, bytes_max });
}

fn hinted(replica: &Replica, home: NodeTag) -> usize {
    replica.hinted_copies(home, None, 1000, 1 << 30).unwrap().kept.len()
}

fn deliver_all_hints(replica: &Arc<Replica>, home: NodeTag, wants: impl Fn(NodeTag) -> bool) {
    for kept in replica.hinted_copies(home, None, 1000, 1 << 30).unwrap().kept {
        let stays = |marked: &[NodeTag]| marked.iter().any(|marked| *marked != home && wants(*marked));
        assert!(replica.ack_hint(&kept, stays, Box::new(|result| assert!(result.is_ok()))).unwrap());
    }
}

fn copies(replica: &Replica) -> usize {
    keys().filter(|key| replica.store().get(key.as_bytes()).unwrap().is_some()).count()
}

#[test]
fn excess_hints_are_dropped_and_a_rescan_restores_them() {
    let replica = replica();
    keys().for_each(|key| put_for(&replica, &key, A));
    let bytes = replica.hinted_bytes(A);
    bounds(&replica, u64::MAX, bytes / 2);
    let dropped = replica.trim(A, wall_ms()).unwrap();
    assert_eq!(replica.stats.hints_dropped.load(Ordering::Relaxed), dropped);
    let left = hinted(&replica, A);
    assert!((10..20).contains(&left), "{left}");
    assert_eq!((replica.homes_with_orphans(), copies(&replica)), (vec![A], KEYS as usize));
    // Further writes succeed, but get no hint.
    put_for(&replica, &key(), A);
    assert_eq!(hinted(&replica, A), left);
    assert!(replica.store().get(key().as_bytes()).unwrap().is_some());
    replica.accept_hints(A).unwrap();
    // Each rescan stops at the limit, and each delivery frees capacity for the next one.
    let (mut after, mut pages) = (None, 0);
    loop {
        let sought = replica.rescan(after.as_ref(), wall_ms(), |_| HintFor::By(A)).unwrap();
        assert!(replica.hinted_bytes(A) <= bytes / 2, "the rescan keeps the hints within the size limit");
        deliver_all_hints(&replica, A, |_| false);
        replica.recount_hints(A, wall_ms()).unwrap();
        (after, pages) = (sought.last, pages + 1);
        if after.is_none() {
            break;
        }
    }
    assert!(pages > 1);
    replica.clear_orphans(A).unwrap();
    assert_eq!((copies(&replica), replica.homes_with_orphans()), (0, vec![]));
}

#[test]
fn expired_hints_are_dropped_and_new_ones_are_kept() {
    let replica = replica();
    bounds(&replica, 60_000, u64::MAX);
    keys().for_each(|key| put_for(&replica, &key, A));
    let now_ms = wall_ms();
    assert_eq!(replica.trim(A, now_ms + 1000), Ok(0));
    assert!(replica.homes_with_orphans().is_empty());
    assert_eq!(replica.trim(A, now_ms + 120_000), Ok(u64::from(KEYS)));
    assert_eq!((hinted(&replica, A), replica.hinted_bytes(A), copies(&replica)), (0, 0, KEYS as usize));
    put_for(&replica, &key(), A);
    assert_eq!(hinted(&replica, A), 1, "the age limit does not block new hints");
}

#[test]
fn a_delivered_copy_is_kept_while_a_node_with_orphans_may_need_it() {
    let replica = replica();
    keys().for_each(|key| {
        put_for(&replica, &key, A);
        put_for(&replica, &key, B);
    });
    bounds(&replica, 0, u64::MAX);
    assert_eq!(replica.trim(B, wall_ms() + 1000), Ok(u64::from(KEYS)));
    deliver_all_hints(&replica, A, |home| home == B);
    assert_eq!((hinted(&replica, A), copies(&replica)), (0, KEYS as usize), "B still needs the copies");
    replica.accept_hints(B).unwrap();
    replica.rescan(None, wall_ms(), |_| HintFor::By(B)).unwrap();
    replica.clear_orphans(B).unwrap();
    deliver_all_hints(&replica, B, |_| true);
    assert_eq!(copies(&replica), 0);
}

#[test]
fn an_orphan_mark_survives_a_restart_and_the_rescan_skips_hinted_copies() {
    let (engine, first) = engine_and_replica();
    keys().for_each(|key| put_for(&first, &key, A));
    bounds(&first, 0, u64::MAX);
    first.trim(A, wall_ms() + 1000).unwrap();
    put_for(&first, &key(), B);
    first.store().commit_barrier().unwrap();
    let second = replica_over(engine, Hlc(0));
    second.find_hints(wall_ms()).unwrap();
    assert_eq!((second.homes_with_orphans(), second.hinted_homes()), (vec![A], vec![A, B]));
    assert!(second.hinted_bytes(B) > 0, "hints are counted at startup");
    let mut after = None;
    second.accept_hints(A).unwrap();
    loop {
        let sought = second.rescan(after.as_ref(), wall_ms(), |_| HintFor::Unhinted(ALL_HOMES)).unwrap();
        after = sought.last;
        if after.is_none() {
            break;
        }
    }
    assert_eq!((hinted(&second, ALL_HOMES), hinted(&second, B)), (KEYS as usize, 1));
}
