//! Counterexamples that show how an almost correct rule would lose or resurrect data. Each test covers one rule from
//! "The object" or "Causal stability" in docs/design.md, with a history that fails without that rule.

use super::stability::{gc_bounds, merge, reap, sibling, with_gc_watermark, written};
use super::*;
use crate::domain::causality::{Actor, Dot};
use crate::dynamo::message::stability::{Report, Stage};
use crate::dynamo::stability::{Action, Inputs, StabilityTracker};
use std::collections::BTreeSet;

const A: NodeTag = NodeTag(1);
const B: NodeTag = NodeTag(3);
const C: NodeTag = NodeTag(5);

fn inputs(tag: u64) -> Inputs {
    Inputs { tag, others: BTreeSet::from([B, C]), closed: true, drained: true, due: true, ..Inputs::default() }
}

fn report(tag: u64, stage: Stage, watermark: u64) -> Report {
    Report { tag, stage, watermark: Hlc(watermark), gc_watermark: Hlc(0) }
}

/// Returns A's tracker in a healthy cluster of A, B and C, whose clocks all read 10 at the last round.
fn settled() -> StabilityTracker {
    let mut a = StabilityTracker::new(A);
    let all = inputs(7);
    for other in [B, C] {
        a.heard(other, report(7, Stage::Compared, 10));
    }
    a.step(all.clone());
    a.clock_read(Hlc(10));
    finish(&mut a, &all, &[]);
    assert_eq!(a.cluster_watermark(), Hlc(10));
    a
}

/// Performs the tracker's actions until it is idle. The nodes in `refuse` complete none of them.
fn finish(a: &mut StabilityTracker, all: &Inputs, refuse: &[NodeTag]) {
    let all = Inputs { due: false, ..all.clone() };
    for _ in 0..8 {
        a.step(all.clone());
        match a.wanted() {
            Action::Compare(generation, nodes) => {
                nodes.into_iter().filter(|node| !refuse.contains(node)).for_each(|node| a.compared(generation, node));
            }
            Action::Sync(generation, nodes) => {
                nodes.into_iter().filter(|node| !refuse.contains(node)).for_each(|node| a.synced(generation, node));
            }
            Action::ReadClock | Action::Nothing => {}
        }
    }
}

fn watermark(a: &StabilityTracker) -> Hlc {
    a.report(Hlc(0)).watermark
}

#[test]
fn the_actor_is_discarded_with_the_record() {
    // F writes v1, hands it off and deletes its copy. Then F writes v2 without having seen v1.
    let (f, home) = (replica(), replica());
    put(&f, &value("v1", Basis::Nothing)).unwrap();
    merge(&home, &held(&f), Hlc(1), None).unwrap();
    put(&f, &Put { value: None, ..value("", Basis::Local) }).unwrap();
    let gc_watermark = held(&f).highest();
    assert_eq!(reap(&f, gc_watermark, true).records, 1);
    put(&f, &value("v2", Basis::Nothing)).unwrap();
    merge(&home, &held(&f), Hlc(1), None).unwrap();
    assert_eq!(values(&held(&home)), ["v1", "v2"], "v2 does not supersede the value that F handed off");
}

#[test]
fn the_actor_of_increments_is_discarded_with_the_record() {
    // F adds 3, hands that off and deletes its copy. Then F adds 1 under a new epoch.
    let counted = |actor_epoch: u64, hlc: u64, sum: i64| {
        let mut counter = sibling(2, 5, Some("0"));
        counter.increments.push((Actor { node: NodeTag(9), actor_epoch: Hlc(actor_epoch) }, Hlc(hlc), sum.into()));
        written([counter])
    };
    let sums = |object: &Object| object.siblings[0].added().exact().as_str().parse::<i64>().unwrap();
    assert_eq!(sums(&counted(1, 6, 3).merge(counted(8, 9, 1), Conflict::Siblings)), 4);
    assert_eq!(
        sums(&counted(1, 6, 3).merge(counted(1, 9, 1), Conflict::Siblings)),
        1,
        "reusing the actor would lose increments"
    );
}

#[test]
fn an_unclean_shutdown_invalidates_the_actor() {
    // A crash loses a write on x that another home node has. Then x writes again.
    let (x, home) = (replica(), replica());
    put(&x, &value("before", Basis::Nothing)).unwrap();
    let first = held(&x);
    put(&x, &value("acknowledged", Basis::Nothing)).unwrap();
    merge(&home, &held(&x), Hlc(1), None).unwrap();
    let engine = Arc::new(MemoryEngine::new());
    merge(&replica_over(engine.clone(), Hlc(0)), &first, Hlc(1), None).unwrap();
    let again = replica_over(engine, Hlc(u64::MAX));
    put(&again, &value("after", Basis::Nothing)).unwrap();
    merge(&home, &held(&again), Hlc(1), None).unwrap();
    assert_eq!(values(&held(&home)), ["before", "acknowledged", "after"]);
}

#[test]
fn a_context_is_pruned_only_when_the_whole_object_is_below_the_watermark() {
    // A's delete y:9 covers x:5 and has reached A and B. The watermark is 7, and C still holds x:5.
    let mut a = written([sibling(2, 5, Some("x")), sibling(3, 9, None)]);
    let c = written([sibling(2, 5, Some("x"))]);
    assert!(!a.collect_garbage(&gc_bounds(Hlc(7))));
    assert_eq!(c.merge(a, Conflict::Siblings).live(wall_ms()).count(), 0, "x stays deleted");
}

#[test]
fn an_old_copy_of_a_reaped_key_is_refused() {
    let home = replica();
    let copy = written([sibling(2, 50, Some("x"))]);
    merge(&home, &copy, Hlc(1), None).unwrap();
    put(&home, &Put { value: None, ..value("", Basis::Local) }).unwrap();
    let gc_watermark = held(&home).highest();
    home.raise_gc_watermark(gc_watermark);
    assert_eq!(reap(&home, gc_watermark, true).records, 1);
    for hint in [Hlc(0), Hlc(gc_watermark.0 - 1)] {
        assert_eq!(merge(&home, &copy, hint, None), Err(Refusal::Old), "a late hint, write or repair is refused");
    }
    assert!(held(&home).is_empty());
}

#[test]
fn the_watermark_rises_only_after_every_node_has_fsynced() {
    // A's clock is read at 40; B has everything in memory and does not fsync.
    let mut a = settled();
    let all = inputs(7);
    a.step(all.clone());
    a.clock_read(Hlc(40));
    finish(&mut a, &all, &[B]);
    assert_eq!(watermark(&a), Hlc(10));
    finish(&mut a, &all, &[]);
    assert_eq!(watermark(&a), Hlc(40));
}

#[test]
fn after_an_unclean_shutdown_watermarks_wait_for_a_comparison_round() {
    // B has restarted with a new incarnation. Until all nodes have closed the old links, a frame with an old dot may
    // still arrive.
    let mut a = settled();
    let all = Inputs { closed: false, ..inputs(8) };
    a.step(all.clone());
    finish(&mut a, &all, &[]);
    assert_eq!(watermark(&a), Hlc(10));
    let all = inputs(8);
    a.step(all.clone());
    a.clock_read(Hlc(50));
    finish(&mut a, &all, &[]);
    assert_eq!(watermark(&a), Hlc(10), "B and C have not closed their old links");
    [B, C].iter().for_each(|other| a.heard(*other, report(8, Stage::Closed, 10)));
    finish(&mut a, &all, &[]);
    assert_eq!(watermark(&a), Hlc(10), "B and C have not compared with each other");
    [B, C].iter().for_each(|other| a.heard(*other, report(8, Stage::Compared, 10)));
    finish(&mut a, &all, &[]);
    assert_eq!(watermark(&a), Hlc(50));
}

#[test]
fn a_new_timestamp_exceeds_every_timestamp_in_the_object() {
    // Under last-write-wins, a timestamp below the context's highest entry would let two home nodes erase each other's
    // values.
    let home = replica();
    let ahead = Hlc::from_ms(wall_ms() + 200);
    let mut object = written([sibling(2, 5, Some("x"))]);
    object.context = [(actor(A.0), ahead), (actor(2), Hlc(5))].into_iter().collect::<Context>();
    merge(&home, &object, Hlc(1), None).unwrap();
    put(&home, &value("y", Basis::Local)).unwrap();
    let after = held(&home);
    assert!(after.siblings[0].dot.hlc > ahead);
    let merged = after.clone().merge(object, Conflict::Newest);
    assert_eq!(values(&merged), ["y"]);
    assert_eq!(values(&merged.merge(after, Conflict::Newest)), ["y"]);
}

#[test]
fn issuing_a_timestamp_advances_the_nodes_clock() {
    let home = replica();
    let ahead = Hlc::from_ms(wall_ms() + 200);
    merge(&home, &written([sibling(2, ahead.0, Some("x"))]), Hlc(1), None).unwrap();
    put(&home, &value("y", Basis::Local)).unwrap();
    let stamped = held(&home).siblings[0].dot.hlc;
    assert!(stamped > ahead && home.clock.last() >= stamped, "the next key gets a different dot");
}

#[test]
fn a_put_keeps_the_siblings_that_its_context_does_not_cover() {
    // The home node holds A:5, and a client writes with a context that does not include it.
    let home = replica();
    merge(&home, &written([sibling(1, 5, Some("unseen"))]), Hlc(1), None).unwrap();
    let seen = Basis::given([(actor(C.0), Hlc(3))].into_iter().collect());
    put(&home, &value("new", seen)).unwrap();
    assert_eq!(values(&held(&home)), ["unseen", "new"]);
}

#[test]
fn a_flush_covers_the_writes_of_removed_and_unreachable_nodes() {
    // The key was last written by a node that is gone, and this home node has a copy.
    let home = replica();
    merge(&home, &written([sibling(77, 50, Some("x"))]), Hlc(1), None).unwrap();
    let reached = home.reached(1);
    assert!(reached.seen.contains(&(0, NodeTag(77), Hlc(50))), "{:?}", reached.seen);
}

#[test]
fn a_new_node_blocks_the_watermark_and_adopts_it_only_after_all_nodes_see_the_join() {
    // Some nodes do not know the new node yet. The watermark must not rise past its first dots.
    let mut newcomer = StabilityTracker::new(A);
    newcomer.step(inputs(9));
    newcomer.heard(B, Report { gc_watermark: Hlc(30), ..report(9, Stage::Draining, 30) });
    newcomer.heard(C, Report { gc_watermark: Hlc(40), ..report(8, Stage::Compared, 40) });
    assert_eq!(newcomer.gc_watermark_of_all(), None, "C does not know the new node");
    newcomer.heard(C, Report { gc_watermark: Hlc(40), ..report(9, Stage::Draining, 40) });
    assert_eq!(newcomer.gc_watermark_of_all(), Some(Hlc(40)), "the new node's timestamps start above this watermark");
    let mut c = settled();
    c.step(Inputs { others: BTreeSet::from([B, C, NodeTag(9)]), ..inputs(10) });
    assert_eq!(c.cluster_watermark(), Hlc(0));
}

#[test]
fn an_old_copy_is_detected_by_the_senders_watermark_rather_than_its_clock() {
    // The sender read the copy at time 1000, before it applied a tombstone with timestamp 500. The receiver's GC
    // watermark is 600.
    let home = replica();
    home.raise_gc_watermark(Hlc(600));
    assert_eq!(merge(&home, &written([sibling(2, 400, Some("x"))]), Hlc(599), None), Err(Refusal::Old));
    assert!(held(&home).is_empty());
}

#[test]
fn a_missing_record_supersedes_nothing() {
    // A complete home node has silently lost a record. Treating a missing key as collected would delete it everywhere.
    let home = with_gc_watermark();
    let good = written([sibling(2, 50, Some("x"))]);
    assert_eq!(merge(&home, &good, home.gc_watermark(), None), Ok(()), "a peer with the same watermark has it");
    assert_eq!(values(&held(&home)), ["x"]);
    assert_eq!(values(&Object::default().merge(good, Conflict::Siblings)), ["x"]);
}

#[test]
fn a_value_resurrected_by_data_loss_is_dropped_even_if_others_hold_the_key() {
    // Five nodes overwrote the key in turn, from x to y. All writes are stable, and B has pruned the writers before y
    // from its context. A's disk silently loses everything after x.
    let (a, b) = (with_gc_watermark(), with_gc_watermark());
    merge(&a, &written([sibling(2, 50, Some("x"))]), a.gc_watermark(), None).unwrap();
    let overwritten = (3..6).map(|node| sibling(node, 50 + node, Some("between")));
    let all = [sibling(2, 50, Some("x"))].into_iter().chain(overwritten).chain([sibling(6, 80, Some("y"))]);
    merge(&b, &written(all), b.gc_watermark(), None).unwrap();
    assert_eq!(reap(&b, b.gc_watermark(), true).records, 1);
    merge(&a, &held(&b), a.gc_watermark(), None).unwrap();
    assert_eq!(values(&held(&a)), ["x", "y"], "nothing covers x any more");
    let given = held(&b);
    let may = |_: &StorageKey, dot: &Dot| !given.siblings.iter().any(|sibling| sibling.dot == *dot);
    let keys = a.settled(&[], None, a.gc_watermark(), &may).unwrap().0;
    assert_eq!(a.forget_stable(keys, a.gc_watermark(), &may).unwrap(), 1);
    assert_eq!(values(&held(&a)), ["y"]);
    // A is complete again: its copies are trusted.
    merge(&b, &held(&a), a.gc_watermark_sent(), None).unwrap();
    assert_eq!(values(&held(&b)), ["y"], "x stays overwritten");
}

#[test]
fn a_possibly_stale_copy_is_not_merged_until_all_home_nodes_are_asked() {
    // Merging the context without the sibling would remove valid copies at the next comparison.
    let home = with_gc_watermark();
    let doubtful = written([sibling(2, 50, Some("x")), sibling(2, 200, Some("y"))]);
    let mut doubtful = doubtful.merge(written([sibling(4, 60, Some("z"))]), Conflict::Siblings);
    assert_eq!(merge(&home, &doubtful, Hlc(0), None), Err(Refusal::Old));
    assert!(held(&home).is_empty(), "neither the siblings nor the context were merged");
    // Once all home nodes have responded without that sibling, it is dropped and the new one is kept.
    assert_eq!(doubtful.drop_forgotten(home.gc_watermark(), &held(&home)), 1);
    assert_eq!(merge(&home, &doubtful, home.gc_watermark(), None), Ok(()));
    assert_eq!(values(&held(&home)), ["y"]);
}

#[test]
fn a_missed_write_holds_the_watermark_until_a_later_comparison_completes() {
    let mut a = settled();
    let all = inputs(7);
    a.step(all.clone());
    a.clock_read(Hlc(40));
    a.step(Inputs { missed: BTreeSet::from([B]), ..all.clone() });
    let Action::Compare(generation, nodes) = a.wanted() else { panic!("{:?}", a.wanted()) };
    assert_eq!(nodes, BTreeSet::from([B]));
    a.compared(generation - 1, B);
    finish(&mut a, &all, &[B]);
    assert_eq!(watermark(&a), Hlc(10), "an exchange that began before the missed write does not count");
    finish(&mut a, &all, &[]);
    assert_eq!(watermark(&a), Hlc(40));
}

#[test]
fn a_write_below_the_watermark_is_refused_and_gets_a_new_timestamp() {
    // X is a new node whose clock is behind. Without this rule, a node that lacks X's value would ignore the write as
    // too old, but still acknowledge it.
    let x = replica_behind();
    let (home, fallback) = (with_gc_watermark(), with_gc_watermark());
    let mut batch = Batch::new();
    let first = x.put(&mut batch, &key(), &value("v", Basis::Local), Conflict::Siblings, None, 0).unwrap();
    let send = |to: &Arc<Replica>, written: &Stored, hinted_copies| {
        let object = written.object.as_ref().unwrap();
        to.merge_encoded(&mut Batch::new(), &key(), object, (Hlc(0), true), Conflict::Siblings, hinted_copies)
    };
    assert_eq!(send(&home, &first, None), Err(Refusal::Behind));
    assert_eq!(send(&fallback, &first, Some(C)), Err(Refusal::Behind), "the home node would ignore the hinted copy");
    assert!(held(&home).is_empty() && held(&fallback).is_empty());
    // After the refusal, X moves its clock past the watermark and writes the same value with a new dot.
    x.pass(home.gc_watermark());
    let second = x.restamp(&mut batch, &key(), first, None, 0).unwrap();
    assert_eq!((send(&home, &second, None), send(&fallback, &second, Some(C))), (Ok(()), Ok(())));
    assert_eq!([&x, &home, &fallback].map(|node| values(&held(node))), [["v"]; 3], "no duplicates");
    assert_eq!(send(&home, &second, None), Ok(()), "a repeated write is accepted");
}

#[test]
fn a_write_is_acknowledged_only_if_it_is_stored_or_superseded() {
    let home = with_gc_watermark();
    let late = written([sibling(2, 50, Some("x"))]);
    assert_eq!(merge(&home, &late, Hlc(0), None), Err(Refusal::Old), "an ignored write is not acknowledged");
    let covered = written([sibling(2, 150, Some("y"))]);
    merge(&home, &covered, Hlc(0), None).unwrap();
    assert_eq!(merge(&home, &late, Hlc(0), None), Ok(()), "a superseded write is acknowledged");
    assert!(held(&home).context.covers(&Dot { actor: actor(2), hlc: Hlc(50) }));
}
