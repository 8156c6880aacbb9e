//! Nodes start from earlier copies of their disks, and clones start beside their originals. No deleted key may return,
//! and no acknowledged write may be lost.

use crate::connection::split;
use crate::counter_load::{Load, Rules, verify};
use crate::environment::with_logging;
use crate::faults::{End, Fault, Plan};
use crate::harness::resp::Value;
use crate::histories::{History, run_history};
use crate::machine::Snapshot;
use crate::run::{Run, TIMING};
use dynamis::domain::fault_injection::Mutation;
use dynamis::domain::ring_config::Phase;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const KEYS: usize = 24;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::OldDiskTrusted, a_node_starts_from_a_snapshot),
    (Mutation::CloneAdmitted, a_clone_starts_that_cannot_reach_its_original),
];

/// A cluster with keys to delete and keys to overwrite, and one more machine that has not started.
fn filled(nodes: usize) -> Result<Run, String> {
    let (appendfsync, faults) = ("everysec", Vec::new());
    let mut run =
        Run::new(Plan { nodes, newcomers: 1, appendfsync, sloppy: true, doubled: 0, faults, ..Plan::draw(0) })?;
    for_each_key(&mut run, ["SET deleted# old", "SET kept# old"])?;
    run.pass(2_000)?;
    Ok(run)
}

/// Runs commands with each number in place of `#`. They share one client, because each client slows the simulation down.
fn for_each_key(run: &mut Run, lines: [&str; 2]) -> Result<(), String> {
    let commands = (0..KEYS).flat_map(|key| lines.map(|line| split(&line.replace('#', &key.to_string()))));
    let sent = run.send_all(0, commands.collect());
    run.reply(&sent).map(drop)
}

fn reach(run: &mut Run, what: &str, holds: impl Fn(&Run) -> bool) -> Result<(), String> {
    run.wait(40_000, holds)?.then_some(()).ok_or_else(|| format!("timed out waiting until {what}"))
}

/// Deletes and overwrites the keys, and waits until the tombstones are collected.
fn move_on(run: &mut Run) -> Result<(), String> {
    for_each_key(run, ["DEL deleted#", "SET kept# new"])?;
    reach(run, "the tombstones are collected", |run| {
        let nodes = run.machines.iter().filter_map(|machine| machine.node.borrow().clone());
        nodes.map(|node| node.replica().stats.tombstones_reaped.load(Relaxed)).sum::<u64>() >= 3 * KEYS as u64
    })
}

fn restore(run: &mut Run, snapshots: &[(usize, Snapshot)]) {
    let down = |node: &usize| Fault::Down(*node, End::Crashed(0.0));
    for (node, snapshot) in snapshots {
        run.begin(&down(node));
        run.machines[*node].restore(snapshot);
    }
    snapshots.iter().for_each(|(node, _)| run.end(&down(node)));
}

fn settle(run: &mut Run, nodes: Range<usize>) -> Result<(), String> {
    run.pass(2_000)?;
    reach(run, "all nodes have their data", |run| {
        run.machines[nodes.clone()].iter().all(|machine| {
            machine.node.borrow().as_ref().is_some_and(|node| {
                let view = node.view();
                (view.phase, view.nodes.len()) == (Phase::Stable, nodes.len())
                    && !node.replica().is_rebuilding()
                    && !node.participant.is_abstaining()
            })
        })
    })?;
    run.pass(4_000)
}

fn check_keys(run: &mut Run, nodes: Range<usize>) -> Result<(), String> {
    let names = |prefix: &'static str| (0..KEYS).map(move |key| format!("{prefix}{key}"));
    for node in nodes {
        for (prefix, expected) in [("deleted", Value::Nil), ("kept", Value::Bulk(b"new".to_vec()))] {
            let read = run.send_all(node, vec![["MGET".to_owned()].into_iter().chain(names(prefix)).collect()]);
            let values = run.reply(&read)?;
            if values != Value::Array(vec![expected; KEYS]) {
                return Err(format!("n{node} returned {values} for the {prefix} keys"));
            }
        }
    }
    Ok(())
}

/// Starts clients with transactions. They may get errors, but no wrong count.
fn load(run: &mut Run, nodes: usize) -> Result<Rc<Load>, String> {
    let rules = Rules { excused: (0..nodes).collect(), pause_max: Duration::ZERO, ..Rules::default() };
    let load = Load::start(run, rules, (0..nodes).collect(), TIMING.get());
    run.pass(1_000)?;
    Ok(load)
}

fn finish(run: &mut Run, load: Rc<Load>, nodes: Range<usize>) -> Result<(), String> {
    settle(run, nodes.clone())?;
    load.stop(run)?;
    check_keys(run, nodes.clone())?;
    verify(run, &[load], nodes.start)
}

fn check(timings: u64, history: fn() -> Result<(), String>) {
    for timing in 0..timings {
        TIMING.set(timing);
        assert_eq!(with_logging(|| run_history(history, None)), Ok(()), "timing {timing}");
    }
}

fn a_node_starts_from_a_snapshot() -> Result<(), String> {
    let nodes = [3, 5][TIMING.get() as usize % 2];
    let (mut run, restored) = (filled(nodes)?, TIMING.get() as usize % nodes);
    let load = load(&mut run, nodes)?;
    let snapshot = run.machines[restored].snapshot();
    move_on(&mut run)?;
    restore(&mut run, &[(restored, snapshot)]);
    finish(&mut run, load, 0..nodes)
}

#[test]
fn one_node_of_three_or_five_starts_from_a_snapshot() {
    check(2, a_node_starts_from_a_snapshot);
}

/// The snapshot holds partitions that the node has handed over since.
#[test]
fn a_node_starts_from_a_snapshot_of_an_earlier_ring() {
    check(1, || {
        let mut run = filled(3)?;
        let snapshot = run.machines[1].snapshot();
        run.machines[3].waits.set(false);
        settle(&mut run, 0..4)?;
        move_on(&mut run)?;
        restore(&mut run, &[(1, snapshot)]);
        settle(&mut run, 0..4)?;
        check_keys(&mut run, 0..4)
    });
}

/// Only the third node remembers the deletes, and it has restarted too.
#[test]
fn two_of_three_nodes_start_from_snapshots_after_a_power_failure() {
    check(1, || {
        let mut run = filled(3)?;
        let [first, second] = [0, 1].map(|node| (node, run.machines[node].snapshot()));
        move_on(&mut run)?;
        run.pass(2_000)?;
        let third = (2, run.machines[2].snapshot());
        restore(&mut run, &[first, second, third]);
        settle(&mut run, 0..3)?;
        check_keys(&mut run, 0..3)
    });
}

/// Some partitions have only outdated home nodes, which must not wait for an operator.
#[test]
fn five_nodes_start_from_snapshots_that_are_seconds_apart() {
    check(1, || {
        let (mut run, mut snapshots) = (filled(5)?, Vec::new());
        move_on(&mut run)?;
        let load = load(&mut run, 5)?;
        run.ask(0, &["SET", "keeps the watermark rising", "v", "EX", "3000"])?;
        for node in 0..5 {
            run.pass(2_000)?;
            snapshots.push((node, run.machines[node].snapshot()));
        }
        load.stop(&mut run)?;
        restore(&mut run, &snapshots);
        settle(&mut run, 0..5)?;
        check_keys(&mut run, 0..5)
    });
}

/// Three nodes under load, and a fourth machine with an old copy of the first one's disk.
fn cloned() -> Result<(Run, Rc<Load>), String> {
    let mut run = filled(3)?;
    let load = load(&mut run, 3)?;
    run.machines[3].restore(&run.machines[0].snapshot());
    move_on(&mut run)?;
    Ok((run, load))
}

fn a_clone_starts_that_cannot_reach_its_original() -> Result<(), String> {
    let (mut run, load) = cloned()?;
    run.begin(&Fault::Cut(0, 3));
    run.machines[3].waits.set(false);
    reach(&mut run, "the clone has started or stopped", |run| run.machines[3].gone.get() || run.machines[3].is_up())?;
    if run.machines[3].is_up() {
        return Err("the clone serves clients".to_owned());
    }
    finish(&mut run, load, 0..3)
}

/// Nothing distinguishes this clone from a restored node, so it rebuilds and takes over. The original must then stop.
#[test]
fn a_clone_starts_while_its_original_restarts() {
    check(1, || {
        let ((mut run, load), down) = (cloned()?, Fault::Down(0, End::Crashed(1.0)));
        run.begin(&down);
        run.machines[3].waits.set(false);
        reach(&mut run, "the clone serves", |run| run.machines[3].is_up())?;
        run.pass(500)?;
        run.end(&down);
        reach(&mut run, "the original has stopped", |run| run.machines[0].gone.get())?;
        finish(&mut run, load, 1..4)
    });
}
