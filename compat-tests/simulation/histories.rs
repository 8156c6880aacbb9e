//! Scripted histories for rules that random histories rarely exercise. Each history would violate a guarantee without
//! its rule.

use crate::availability::{PERMANENT, PROBES, check_probe};
use crate::faults::{End, Fault, Plan};
use crate::harness::resp::Value;
use crate::run::Run;
use dynamis::domain::fault_injection::{Mutation, mutate, store_writes_directly};
use dynamis::domain::key::StorageKey;
use dynamis::runtime::env::simulation;
use std::sync::atomic::Ordering;

/// A scripted history. An error describes the guarantee that was violated.
pub type History = fn() -> Result<(), String>;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::StableTimestampsAccepted, a_node_restarts_with_an_old_clock_lease),
    (Mutation::ConfirmedTooEarly, a_read_outlasts_the_collection_of_a_tombstone),
    (Mutation::HintGoesUnacknowledged, hinted_copies_are_the_only_copies),
    (Mutation::OldCopiesTaken, a_read_repair_that_outlives_the_tombstone),
    (Mutation::RoundSkipped, a_replica_loses_a_delete_in_a_crash),
    (Mutation::WatermarkWithoutWaiting, a_replica_misses_a_delete_in_a_partition),
    (Mutation::OverwritesUnread, a_set_runs_at_a_first_home_that_missed_a_write),
    (Mutation::LateHomeUnchecked, the_read_of_a_set_times_out),
    (Mutation::FallbacksReportAbsent, two_fallback_nodes_are_cut_off_from_all_home_nodes),
];

/// Runs a history, optionally with a mutation.
pub fn run_history(history: History, mutation: Option<Mutation>) -> Result<(), String> {
    mutate(mutation);
    let held = crate::panics::forbid(history);
    simulation::leave();
    held
}

/// Starts three nodes without any planned faults.
pub fn three(settings: &[(&'static str, &'static str)]) -> Result<Run, String> {
    let plan = Plan {
        nodes: 3,
        appendfsync: "always",
        sloppy: false,
        exchange_ms: 500,
        doubled: 0,
        faults: Vec::new(),
        settings: settings.to_vec(),
        ..Plan::draw(0)
    };
    Run::new(plan)
}

/// An operator restores an old clock lease file on a machine whose clock is behind. The node's new timestamps would
/// then be causally stable already, so a tombstone would be collected at once, even if a replica had missed it.
fn a_node_restarts_with_an_old_clock_lease() -> Result<(), String> {
    let mut run = three(&[("max-clock-drift-ms", "3600000")])?;
    let (old, away) = (0, 2);
    let lease = run.machines[old].lease();
    run.pass(5_000)?;
    for round in 0..10 {
        let key = format!("settled{round}");
        run.ask(1, &["SET", &key, "v"])?;
        run.ask(1, &["DEL", &key])?;
        run.pass(1_000)?;
    }
    let down = Fault::Down(old, End::Stopped);
    run.begin(&down);
    run.pass(3_000)?;
    run.machines[old].set_lease(&lease);
    run.machines[old].host.set_skew_ms(-600_000);
    run.end(&down);
    while !run.machines[old].is_up() {
        run.pass(10)?;
    }
    run.ask(old, &["DYN.SET", "k", "deleted"])?;
    run.pass(1_000)?;
    let cut = Fault::Split(vec![away]);
    run.begin(&cut);
    run.ask(old, &["DYN.DEL", "k"])?;
    run.pass(6_000)?;
    run.end(&cut);
    run.pass(10_000)?;
    for node in 0..3 {
        let shown = run.ask(node, &["GET", "k"])?;
        if shown != Value::Nil {
            return Err(format!("n{node} returned a deleted value: {shown:?}"));
        }
    }
    Ok(())
}

/// Deletes what a node holds. Without a context, `DYN.DEL` would first read other nodes, and repair them.
fn delete_without_reading(run: &mut Run, node: usize, key: &str) -> Result<(), String> {
    let context = run.ask(node, &["DYN.GET", key, "LOCAL"])?.items()[0].text();
    run.ask(node, &["DYN.DEL", key, "CONTEXT", &context]).map(drop)
}

/// B has missed a delete when it starts a read, and waits for C, which it cannot reach. Meanwhile B receives the
/// tombstone, all nodes fsync it, and A collects it. B then asks A, which has nothing.
fn a_read_outlasts_the_collection_of_a_tombstone() -> Result<(), String> {
    // The timeout lets a read outlast garbage collection, and the drift limit allows the clock offsets below.
    let mut run =
        three(&[("request-timeout-ms", "60000"), ("hedge-percentile", "0"), ("max-clock-drift-ms", "120000")])?;
    let (a, b, c) = (0, 1, 2);
    [b, c].iter().for_each(|fast| run.machines[*fast].host.set_skew_ms(20_000));
    let keys: Vec<String> = (0..8).map(|key| format!("k{key}")).collect();
    // An idle cluster advances its watermarks only while a key is waiting to expire.
    run.ask(a, &["SET", "waits", "v", "EX", "3000"])?;
    for key in &keys {
        run.ask(a, &["SET", key, "deleted"])?;
    }
    run.pass(6_000)?;
    run.begin(&Fault::Hold(a, b));
    run.begin(&Fault::Hold(b, c));
    for key in &keys {
        delete_without_reading(&mut run, a, key)?;
    }
    let reads: Vec<_> = keys.iter().map(|key| run.send(b, &["GET", key])).collect();
    run.pass(200)?;
    run.end(&Fault::Hold(a, b));
    for (key, read) in keys.iter().zip(&reads) {
        let shown = run.reply(read)?;
        if matches!(shown, Value::Bulk(_)) {
            return Err(format!("{key} was deleted, but a later read returned it: {shown:?}"));
        }
    }
    Ok(())
}

/// With N = 1, the hinted copies at the fallback nodes are the only copies while the home node is down.
fn hinted_copies_are_the_only_copies() -> Result<(), String> {
    let mut run = three(&[("n", "1"), ("r", "1"), ("w", "1"), ("sloppy", "yes"), ("best-effort", "yes")])?;
    let away = 2;
    let down = Fault::Down(away, End::Stopped);
    run.begin(&down);
    run.pass(3_000)?;
    let keys: Vec<String> = (0..12).map(|key| format!("k{key}")).collect();
    for key in &keys {
        run.ask(0, &["SET", key, "kept"])?;
    }
    run.pass(3_000)?;
    run.end(&down);
    while !run.machines[away].is_up() {
        run.pass(10)?;
    }
    run.pass(5_000)?;
    for key in &keys {
        let shown = run.ask(0, &["GET", key])?;
        if !matches!(&shown, Value::Bulk(value) if value == b"kept") {
            return Err(format!("{key} is lost: {shown:?}"));
        }
    }
    Ok(())
}

/// B's read repair for C is held up in the network while A deletes the key and C collects the tombstone. The clocks of
/// B and C are ahead, so their watermarks are past the deletion although they cannot reach each other.
fn a_read_repair_that_outlives_the_tombstone() -> Result<(), String> {
    let mut run = three(&[("max-clock-drift-ms", "120000")])?;
    let (a, b, c) = (0, 1, 2);
    [b, c].iter().for_each(|fast| run.machines[*fast].host.set_skew_ms(20_000));
    run.ask(a, &["SET", "waits", "v", "EX", "3000"])?;
    run.pass(6_000)?;
    run.begin(&Fault::Hold(a, c));
    run.begin(&Fault::Slow(b, c, 100));
    run.ask(a, &["DYN.SET", "k", "deleted"])?;
    // The read takes one round trip, and its repair is then halfway to C.
    run.send(b, &["DYN.GET", "k", "R", "3"]);
    run.pass(250)?;
    run.begin(&Fault::Hold(b, c));
    run.end(&Fault::Hold(a, c));
    delete_without_reading(&mut run, a, "k")?;
    let node = run.machines[c].node.borrow().clone().expect("the node is running");
    if !run.wait(4_500, |_| node.replica().stats.tombstones_reaped.load(Ordering::Relaxed) > 0)? {
        return Err("setup failed: the tombstone was not collected".to_owned());
    }
    run.end(&Fault::Hold(b, c));
    run.pass(2_000)?;
    match run.ask(c, &["GET", "k"])? {
        Value::Nil => Ok(()),
        shown => Err(format!("the deleted key has come back: {shown:?}")),
    }
}

/// A cluster with default quorums, in which periodic anti-entropy repairs nothing. It replies before the fsync, so that a
/// power failure has writes to take.
pub fn with_defaults(nodes: usize) -> Result<Run, String> {
    with_anti_entropy(nodes, 3_600_000)
}

/// Like [`with_defaults`], but runs anti-entropy at this interval.
pub fn with_anti_entropy(nodes: usize, exchange_ms: u64) -> Result<Run, String> {
    Run::new(Plan {
        nodes,
        appendfsync: "everysec",
        sloppy: true,
        exchange_ms,
        doubled: 0,
        faults: Vec::new(),
        ..Plan::draw(0)
    })
}

/// If the second `SET` left the first value as a sibling, that value would return when the second one expires.
pub fn a_set_runs_at_a_first_home_that_missed_a_write() -> Result<(), String> {
    store_writes_directly();
    let mut run = with_defaults(3)?;
    let homes = run.preference_list("k");
    run.begin(&Fault::Cut(homes[0], homes[1]));
    run.pass(4_000)?;
    run.ask(homes[1], &["SET", "k", "old"])?;
    run.ask(homes[0], &["SET", "k", "new", "PX", "200"])?;
    run.pass(500)?;
    match run.ask(homes[2], &["GET", "k"])? {
        Value::Nil => Ok(()),
        value => Err(format!("a replaced value has returned: {value:?}")),
    }
}

/// `SET` reads before it writes. The only home node that the first home node can reach responds too late for the read,
/// but in time for the write.
fn the_read_of_a_set_times_out() -> Result<(), String> {
    store_writes_directly();
    let mut run = with_defaults(3)?;
    let (homes, key) = (run.preference_list("k"), StorageKey::new(0, b"k").expect("a short name"));
    let first_home = run.machines[homes[0]].node.borrow().clone().expect("the node is running");
    // Otherwise the `SET` would be refused.
    run.ask(homes[0], &["DYN.DATABASE", "0", "BEST-EFFORT", "yes"])?;
    run.begin(&Fault::Cut(homes[0], homes[1]));
    run.pass(4_000)?;
    run.ask(homes[1], &["SET", "k", "old"])?;
    run.ask(homes[0], &["SET", "starts the probes", "v"])?;
    run.ask(homes[0], &["CONFIG", "SET", "request-timeout-ms", "100"])?;
    let delay = Fault::Hold(homes[0], homes[2]);
    run.begin(&delay);
    // Wait until the first home node notices that this peer is silent, so that it offers the peer no draft.
    run.pass(250)?;
    let set = run.send(homes[0], &["SET", "k", "new", "PX", "1000"]);
    run.wait(1_000, |_| first_home.local(&key).is_ok_and(|copy| !copy.is_empty()))?;
    run.end(&delay);
    let is_acknowledged = !run.reply(&set)?.is_error();
    run.pass(1_500)?;
    match run.ask(homes[2], &["GET", "k"])? {
        value @ Value::Bulk(_) if is_acknowledged => Err(format!("a replaced value has returned: {value:?}")),
        _ => Ok(()),
    }
}

/// The two nodes make a sloppy quorum, but neither has the key.
fn two_fallback_nodes_are_cut_off_from_all_home_nodes() -> Result<(), String> {
    let mut run = with_defaults(5)?;
    run.store_permanent_keys()?;
    for key in PERMANENT.map(|command| command[1]) {
        let fallbacks = run.preference_list(key).split_off(3);
        let partition = Fault::Split(fallbacks.clone());
        run.begin(&partition);
        // The first round runs before the nodes have detected the partition, and the second one afterwards.
        for _ in 0..2 {
            let sent = PROBES.map(|probe| (probe, run.send(fallbacks[0], probe.0)));
            run.pass(3_000)?;
            sent.iter().try_for_each(|(probe, reply)| check_probe(*probe, &run.reply(reply)?))?;
        }
        run.end(&partition);
        run.pass(2_000)?;
    }
    PROBES.into_iter().try_for_each(|probe| check_probe(probe, &run.ask(0, probe.0)?))
}

#[test]
fn a_long_partition_frees_expired_values_and_keeps_extended_ones() {
    run_history(keys_expire_during_a_long_partition, None).unwrap();
}

/// One home node is cut off with a fallback node, and misses that the others make a key permanent. They replace an
/// expired value with a tombstone meanwhile, but only the one that it has never received and so cannot have extended.
fn keys_expire_during_a_long_partition() -> Result<(), String> {
    let mut run = with_defaults(5)?;
    let nodes = run.preference_list("{k}");
    run.ask(nodes[0], &["SET", "{k}kept", "v", "PX", "6000"])?;
    run.ask(nodes[0], &["SET", "{k}older", "v", "PX", "6000"])?;
    run.pass(500)?;
    let partition = Fault::Split(vec![nodes[2], nodes[3]]);
    run.begin(&partition);
    run.pass(3_000)?;
    run.ask(nodes[0], &["PERSIST", "{k}kept"])?;
    run.pass(30_000)?;
    run.ask(nodes[0], &["SET", "{k}gone", "v", "PX", "1000"])?;
    run.pass(38_000)?;
    let info = run.ask(nodes[0], &["INFO", "dynamo"])?;
    if !matches!(&info, Value::Bulk(text) if String::from_utf8_lossy(text).contains("\ntombstones:1\r")) {
        return Err("exactly one expired value should be replaced during the partition".to_owned());
    }
    run.end(&partition);
    run.pass(10_000)?;
    for node in nodes {
        let shown = [run.ask(node, &["GET", "{k}kept"])?, run.ask(node, &["GET", "{k}gone"])?];
        if shown != [Value::Bulk(b"v".to_vec()), Value::Nil] {
            return Err(format!("n{node} returned {shown:?} for a permanent key and an expired one"));
        }
    }
    Ok(())
}

fn a_replica_loses_a_delete_in_a_crash() -> Result<(), String> {
    check_missed_delete(|run, replica| {
        // A background fsync may save the tombstone just before the crash, so retry until none has.
        for _ in 0..10 {
            run.ask(0, &["SET", "k", "deleted"])?;
            run.pass(1_130)?;
            run.attempt(0, &["DYN.DEL", "k", "W", "3"], 1_000)?;
            if run.machines[replica].disk.unsynced() > 0 {
                break;
            }
        }
        let crash = Fault::Down(replica, End::Crashed(0.0));
        run.machines[replica].disk.lose_unsynced(usize::MAX);
        run.begin(&crash);
        run.end(&crash);
        Ok(())
    })
}

fn a_replica_misses_a_delete_in_a_partition() -> Result<(), String> {
    check_missed_delete(|run, replica| {
        let cut = Fault::Cut(0, replica);
        run.begin(&cut);
        run.ask(0, &["DYN.DEL", "k"])?;
        run.end(&cut);
        Ok(())
    })
}

/// Checks that a tombstone is not collected before it has reached the replica that `delete` leaves without it.
fn check_missed_delete(delete: fn(&mut Run, usize) -> Result<(), String>) -> Result<(), String> {
    let (mut run, replica) = (with_defaults(3)?, 2);
    let node = |run: &Run, node: usize| run.machines[node].node.borrow().clone().expect("the node is running");
    run.ask(0, &["SET", "k", "deleted"])?;
    run.pass(3_000)?;
    delete(&mut run, replica)?;
    if !run.wait(10_000, |run| node(run, 0).replica().stats.tombstones_reaped.load(Ordering::Relaxed) > 0)? {
        // Keeping the tombstone is always safe.
        return Ok(());
    }
    match node(&run, replica).local(&StorageKey::new(0, b"k").expect("a short name")) {
        Ok(copy) if copy.shown_value(0).is_none() => Ok(()),
        copy => Err(format!("the tombstone was collected while n{replica} had {copy:?}")),
    }
}
