//! Scripted histories with a ring change. Each history would violate a guarantee without its rule.
//!
//! The role of each node is derived from the old and the new ring, which are both known in advance. A test detects an
//! intermediate state of a change by polling every millisecond, and holds the change there by isolating a node that the
//! next step waits for.

use crate::environment::with_logging;
use crate::faults::{End, Fault, Plan};
use crate::harness::resp::Value;
use crate::histories::{History, run_history};
use crate::machine::name;
use crate::run::Run;
use dynamis::coordinator::Coordinator;
use dynamis::domain::causality::NodeId;
use dynamis::domain::fault_injection::{Mutation, store_writes_directly};
use dynamis::domain::key::StorageKey;
use dynamis::domain::ring_config::Phase;
use dynamis::domain::ring_config::desired_state::{DesiredState, RequestedPosition};
use dynamis::runtime::env::simulation::all_minted;
use dynamis::storage::engine::{Engine, Keyspace, Write};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::ChangeWithoutVote, both_sides_of_a_partition_request_a_change),
    (Mutation::DropDesiredState, a_node_dies_after_accepting_a_change),
    (Mutation::CancelLate, a_change_is_cancelled_after_the_switch),
    (Mutation::WriteToOneRing, two_old_homes_have_not_heard_of_the_switch),
    (Mutation::LocksInOneRing, each_ring_has_a_majority_of_its_own),
    (Mutation::ReadOnceCopied, a_reader_misses_the_cancellation_of_a_change),
    (Mutation::KnowsTooEarly, a_write_outlasts_its_ring),
    (Mutation::ReadWhileCopying, an_old_home_reads_with_one_that_has_copied_nothing),
    (Mutation::CopyBeforeAllKnow, a_member_has_not_heard_that_there_are_new_homes),
    (Mutation::CopyFromOne, one_old_home_has_missed_everything),
    (Mutation::CompleteBeforeSync, a_new_home_loses_power_once_it_is_complete),
    (Mutation::CompleteForEver, a_former_home_becomes_a_home_again),
    (Mutation::StaysWithoutComparing, the_read_quorum_drops_to_one),
    (Mutation::StaysWithoutComparing, the_ring_shrinks_to_two_nodes),
    (Mutation::StaleCopiesStay, a_new_home_has_a_stale_copy_of_a_deleted_key),
    (Mutation::StableBeforeAllKnow, two_old_homes_have_not_heard_of_the_switch),
    (Mutation::HandsOverToOne, a_former_home_has_what_a_home_missed),
    (Mutation::DeletesUnasked, a_former_home_reaches_the_homes_and_too_few_others),
    (Mutation::UnplacedServes, a_node_receives_a_write_after_leaving),
    (Mutation::DeadMayReturn, copies_of_a_dead_member_are_still_on_their_way),
    (Mutation::TwoDeadAtOnce, two_partitioned_nodes_are_forgotten_at_once),
    (Mutation::RecoveryWaitsForDead, a_majority_dies_while_a_transaction_is_open),
    (Mutation::DeadHaveNoFallbacks, two_of_four_nodes_are_forgotten_with_sloppy_quorums),
    (Mutation::QuorumsCountDead, two_of_four_nodes_are_forgotten_with_strict_quorums),
    (Mutation::WatermarksRiseInChange, keys_are_deleted_while_a_new_home_copies),
    (Mutation::NewcomerTimestampsLow, the_clock_of_a_newcomer_is_behind),
];

/// The number of keys stored before a change. It is enough for some to move in every possible way.
const KEYS: usize = 120;

/// A weight that makes a node a home node of nearly every key.
const HEAVY: u32 = 20;

/// An upper bound on the duration of a ring change that is not blocked.
const CHANGE_MS: u64 = 20_000;

/// How long a client waits for a reply. This is longer than a coordinator's request timeout.
const REPLY_MS: u64 = 5_000;

/// A key's home nodes in the old and the new ring, in preference order.
#[derive(Clone, Debug)]
struct Place {
    key: String,
    partition: u16,
    old: Vec<usize>,
    new: Vec<usize>,
}

/// Starts a cluster without planned faults, in which anti-entropy runs only on demand.
fn cluster(nodes: usize, newcomers: usize, settings: &[(&'static str, &'static str)]) -> Result<Run, String> {
    let is_set = |name: &str| settings.iter().find(|(set, _)| *set == name).map(|(_, value)| *value);
    Run::new(Plan {
        nodes,
        newcomers,
        appendfsync: is_set("appendfsync").unwrap_or("always"),
        sloppy: is_set("sloppy") == Some("yes"),
        exchange_ms: 3_600_000,
        doubled: 0,
        faults: Vec::new(),
        moves: Vec::new(),
        settings: [("partitions", "32")].iter().chain(settings).copied().collect(),
        ..Plan::draw(0)
    })
}

/// Starts a [`cluster`] and stores all the keys.
fn filled(nodes: usize, settings: &[(&'static str, &'static str)]) -> Result<Run, String> {
    let mut run = cluster(nodes, 0, settings)?;
    set_all(&mut run, "old")?;
    Ok(run)
}

fn set_all(run: &mut Run, value: &str) -> Result<(), String> {
    let keys: Vec<String> = (0..KEYS).map(|key| format!("k{key}")).collect();
    // A larger commit would be sent in chunks, which have only 32 bytes in the simulation.
    keys.chunks((256 << 10) / value.len()).try_for_each(|keys| {
        let words = ["MSET"].into_iter().chain(keys.iter().flat_map(|key| [key.as_str(), value]));
        run.ask(0, &words.collect::<Vec<_>>()).map(drop)
    })
}

fn storage_key(name: &str) -> StorageKey {
    StorageKey::new(0, name.as_bytes()).expect("a short name")
}

fn node(run: &Run, node: usize) -> Arc<Coordinator> {
    run.machines[node].node.borrow().clone().expect("the node is running")
}

fn id(run: &Run, member: usize) -> NodeId {
    node(run, member).view().own().id
}

/// The machines in the order in which they may propose a ring change.
fn by_id(run: &Run) -> Vec<usize> {
    let mut nodes: Vec<usize> = (0..run.machines.len()).collect();
    nodes.sort_by_key(|node| id(run, *node));
    nodes
}

fn all_but(run: &Run, these: &[usize]) -> Vec<usize> {
    (0..run.machines.len()).filter(|node| !these.contains(node)).collect()
}

/// The version and phase of a node's ring, or `None` if the node is down.
fn ring(run: &Run, node: usize) -> Option<(u64, Phase)> {
    run.machines[node].node.borrow().as_ref().map(|node| (node.view().version, node.view().phase))
}

/// The pre-copy counts as part of the transfer.
fn is_in(run: &Run, node: usize, phase: Phase) -> bool {
    ring(run, node).is_some_and(|(version, now)| {
        version > 0 && (now == phase || (now, phase) == (Phase::PreCopy, Phase::Transfer))
    })
}

/// Whether a node has heard that all nodes use its ring.
fn hears_that_all_know(run: &Run, of: usize) -> bool {
    let node = node(run, of);
    let change = node.membership().change();
    change.version == node.view().version && change.all_know
}

/// Whether a node has heard that all nodes know the first change, and that all new home nodes have finished copying.
fn hears_that_all_is_copied(run: &Run, of: usize) -> bool {
    let change = node(run, of).membership().change();
    change.version == 1 && change.all_know && change.progress.values().all(|progress| progress.complete)
}

/// The home nodes of each key, now and after a node has moved to the requested position.
fn places(run: &Run, member: usize, position: RequestedPosition) -> Vec<Place> {
    let view = node(run, 0).view();
    let mut desired_state = DesiredState::default();
    desired_state.place(id(run, member), position);
    let ids: Vec<NodeId> = view.nodes.iter().map(|node| node.id).collect();
    let next = view.configuration.ring.with(&desired_state, &BTreeSet::new(), None).ring(view.founded, &ids);
    let machine = |index: &u16| {
        let host = &view.nodes[usize::from(*index)].host;
        (0..run.machines.len()).find(|number| name(*number) == *host).expect("every member is a machine")
    };
    let place = |number: usize| {
        let key = format!("k{number}");
        let partition = view.ring.partitions().of(storage_key(&key).token());
        let n = usize::from(view.policies[0].n);
        let old = view.ring.homes(partition, n).iter().map(machine).collect();
        let new = next.homes(partition, n).iter().map(machine).collect();
        Place { key, partition: partition.0, old, new }
    };
    (0..KEYS).map(place).collect()
}

/// The keys that a node gains when its weight becomes [`HEAVY`].
fn gained(run: &Run, by: usize) -> Vec<Place> {
    let places = places(run, by, RequestedPosition::Own { zone: String::new(), weight: HEAVY });
    places.into_iter().filter(|place| !place.old.contains(&by) && place.new.contains(&by)).collect()
}

fn weigh(run: &mut Run, node: usize, weight: u32) -> Result<(), String> {
    run.ask(node, &["CONFIG", "SET", "weight", &weight.to_string()]).map(drop)
}

/// Waits for a state that the history must reach with or without a mutation.
fn reach(run: &mut Run, what: &str, holds: impl Fn(&Run) -> bool) -> Result<(), String> {
    match run.wait(CHANGE_MS, holds)? {
        true => Ok(()),
        false => Err(format!("setup failed while waiting until {what}")),
    }
}

/// Returns the first node that enters a phase, before any other node has heard of it.
fn first_in(run: &mut Run, phase: Phase) -> Result<usize, String> {
    let first = |run: &Run| (0..run.machines.len()).find(|node| is_in(run, *node, phase));
    reach(run, &format!("a node enters {phase:?}"), |run| first(run).is_some())?;
    Ok(first(run).expect("there is one"))
}

/// Waits until all nodes use a stable ring whose version is higher than `after`.
fn settle(run: &mut Run, after: u64) -> Result<(), String> {
    reach(run, "the ring becomes stable", |run| {
        (0..run.machines.len())
            .all(|node| ring(run, node).is_some_and(|(version, phase)| version > after && phase == Phase::Stable))
    })
}

/// Sets a key, and returns whether the write was acknowledged.
fn set(run: &mut Run, at: usize, key: &str, value: &str) -> Result<bool, String> {
    Ok(matches!(run.attempt(at, &["SET", key, value], REPLY_MS)?, Some(Value::Simple(_))))
}

/// Checks that a read either returns the expected value or fails.
fn shows(run: &mut Run, at: usize, key: &str, wanted: Option<&str>) -> Result<(), String> {
    match run.attempt(at, &["GET", key], REPLY_MS)? {
        Some(shown @ (Value::Bulk(_) | Value::Nil))
            if shown != wanted.map_or(Value::Nil, |text| Value::Bulk(text.into())) =>
        {
            Err(format!("{key} is {wanted:?}, and n{at} shows {shown:?}"))
        }
        _ => Ok(()),
    }
}

/// A key's record on a machine's disk.
fn on_disk(run: &Run, machine: usize, key: &str) -> Option<bytes::Bytes> {
    run.machines[machine].disk.get(Keyspace::Objects, storage_key(key).as_bytes()).expect("this disk does not fail")
}

/// Whether a machine has this value on its disk.
fn holds(run: &Run, machine: usize, key: &str, value: &str) -> bool {
    on_disk(run, machine, key).is_some_and(|record| record.windows(value.len()).any(|part| part == value.as_bytes()))
}

fn no_such_key<T>() -> Result<T, String> {
    Err("no key moves as this history needs it: choose another seed".to_owned())
}

/// Two of four nodes cannot change the ring. After the partition heals, both requests become one change.
fn both_sides_of_a_partition_request_a_change() -> Result<(), String> {
    let mut run = filled(4, &[])?;
    let cut = Fault::Split(vec![0, 1]);
    run.begin(&cut);
    weigh(&mut run, 0, 2)?;
    weigh(&mut run, 3, 2)?;
    run.pass(4_000)?;
    if let Some(alone) = (0..4).find(|node| ring(&run, *node).is_some_and(|(version, _)| version > 0)) {
        return Err(format!("n{alone} uses a ring that half of the nodes do not know"));
    }
    run.end(&cut);
    reach(&mut run, "both weights have changed", |run| {
        let weight = |of: usize| node(run, of).view().nodes.iter().map(|node| node.weight).sum::<u32>();
        (0..4).all(|node| is_in(run, node, Phase::Stable) && weight(node) == 6)
    })
}

/// An acknowledged request must survive the node that accepted it.
fn a_node_dies_after_accepting_a_change() -> Result<(), String> {
    let mut run = filled(3, &[])?;
    // This node is the last to propose a change.
    let asked = by_id(&run)[2];
    weigh(&mut run, asked, 2)?;
    run.pass(300)?;
    run.begin(&Fault::Down(asked, End::Crashed(0.0)));
    let others = all_but(&run, &[asked]);
    match run
        .wait(CHANGE_MS / 2, |run| others.iter().all(|node| ring(run, *node).is_some_and(|(version, _)| version > 0)))?
    {
        true => Ok(()),
        false => Err("the requested change was lost".to_owned()),
    }
}

/// One node has not heard of the switch, so the change cannot end. It is too late to cancel it, because reads that use
/// the new ring would miss writes to the old one.
fn a_change_is_cancelled_after_the_switch() -> Result<(), String> {
    let (mut run, heavy) = (filled(4, &[])?, 0);
    weigh(&mut run, heavy, HEAVY)?;
    let first = first_in(&mut run, Phase::Switched)?;
    let cut = Fault::Split(vec![all_but(&run, &[heavy, first])[0]]);
    run.begin(&cut);
    run.attempt(first, &["DYN.CANCEL"], REPLY_MS)?;
    run.pass(2_000)?;
    run.end(&cut);
    settle(&mut run, 2)?;
    let view = node(&run, first).view();
    match view.nodes.iter().any(|node| node.weight == HEAVY) {
        true => Ok(()),
        false => Err("a change was cancelled after reads had moved".to_owned()),
    }
}

/// Two of three old home nodes still read from the old ring, and are cut off. They would miss a write that went only to
/// the new home nodes, so the other nodes must keep writing to both rings.
fn two_old_homes_have_not_heard_of_the_switch() -> Result<(), String> {
    store_writes_directly();
    let (mut run, key, [heavy, unaware]) = cut_at_the_switch()?;
    if set(&mut run, heavy, &key, "new")? {
        shows(&mut run, unaware, &key, Some("new"))?;
    }
    Ok(())
}

/// The network is partitioned while the nodes switch to the new ring. The transactions on the two sides must not both
/// replace the same value.
fn each_ring_has_a_majority_of_its_own() -> Result<(), String> {
    let (mut run, key, sides) = cut_at_the_switch()?;
    let commands = [&["MULTI"][..], &["GETSET", &key, "new"], &["EXEC"]]
        .map(|words| words.iter().map(|word| (*word).to_owned()).collect());
    let replies = sides.map(|node| run.send_all(node, commands.to_vec())).map(|reply| run.reply(&reply));
    match replies {
        [Ok(Value::Array(one)), Ok(Value::Array(other))] if one == other => {
            Err(format!("two transactions have read {one:?}"))
        }
        _ => Ok(()),
    }
}

/// Partitions the network during the switch to the new ring. Returns the run, a key, a new home node of that key that
/// knows of the switch, and an old home node that does not.
fn cut_at_the_switch() -> Result<(Run, String, [usize; 2]), String> {
    let (mut run, heavy) = (filled(5, &[])?, 0);
    let gained = gained(&run, heavy);
    weigh(&mut run, heavy, HEAVY)?;
    let first = first_in(&mut run, Phase::Switched)?;
    let unaware = |place: &Place| {
        let stays = place.old.iter().filter(|home| place.new.contains(home));
        let mut groups =
            stays.map(|knows| place.old.iter().copied().filter(|home| home != knows).collect::<Vec<usize>>());
        groups.find(|unaware| !unaware.contains(&first)).map(|unaware| (place.key.clone(), unaware))
    };
    let Some((key, unaware)) = gained.iter().find_map(unaware) else { return no_such_key() };
    run.begin(&Fault::Split(unaware.clone()));
    run.pass(3_000)?;
    Ok((run, key, [heavy, unaware[0]]))
}

/// All data is copied, but the switch has not been voted on. The reader and the new home node are cut off. The others
/// cancel the change, and write only to the old ring.
fn a_reader_misses_the_cancellation_of_a_change() -> Result<(), String> {
    let mut run = filled(5, &[])?;
    // This node is the first to propose a change, so the others wait for it for a while.
    let reader = by_id(&run)[0];
    let heavy = by_id(&run)[4];
    let gained = gained(&run, heavy);
    let moves = |place: &&Place| place.old.contains(&reader) && place.new.contains(&reader);
    let Some(place) = gained.iter().find(moves).cloned() else { return no_such_key() };
    weigh(&mut run, heavy, HEAVY)?;
    reach(&mut run, "all is copied", |run| hears_that_all_is_copied(run, reader))?;
    run.begin(&Fault::Split(vec![reader, heavy]));
    let others = all_but(&run, &[reader, heavy]);
    run.ask(others[0], &["DYN.CANCEL"])?;
    reach(&mut run, "the change is cancelled", |run| others.iter().all(|node| is_in(run, *node, Phase::Stable)))?;
    let writer = *place.old.iter().find(|home| others.contains(home)).expect("two of three");
    if !set(&mut run, writer, &place.key, "new")? {
        return Err("a write failed although two home nodes were reachable".to_owned());
    }
    shows(&mut run, reader, &place.key, Some("new"))
}

/// A write that uses only the old ring waits for its second replica. Copying must not start while that write can still
/// be acknowledged, so the coordinator must not report that it knows the next ring.
fn a_write_outlasts_its_ring() -> Result<(), String> {
    let mut run = filled(5, &[("request-timeout-ms", "60000")])?;
    let heavy = 0;
    let Some(place) = gained(&run, heavy).first().cloned() else { return no_such_key() };
    let [writes, late, later] = place.old[..] else { return no_such_key() };
    run.begin(&Fault::Hold(writes, late));
    run.begin(&Fault::Hold(writes, later));
    let written = run.send(writes, &["DYN.SET", &place.key, "new"]);
    run.pass(50)?;
    weigh(&mut run, heavy, HEAVY)?;
    reach(&mut run, "the writer hears of the next ring", |run| is_in(run, writes, Phase::Transfer))?;
    run.pass(1_000)?;
    let own = id(&run, writes);
    let change = node(&run, writes).membership().change();
    let knows = change.progress.get(&own).is_some_and(|progress| progress.knows);
    match knows && written.borrow().is_none() {
        true => Err("a node confirmed the new ring while a write was using the old one".to_owned()),
        false => Ok(()),
    }
}

/// An old home node has missed a write. It can reach only a new home node, which has also missed it and has copied
/// nothing.
fn an_old_home_reads_with_one_that_has_copied_nothing() -> Result<(), String> {
    let (mut run, heavy) = (filled(5, &[("sloppy", "yes"), ("best-effort", "yes")])?, 0);
    let leaves = |place: &Place| {
        place.old.iter().copied().find(|home| !place.new.contains(home)).map(|reader| (place.clone(), reader))
    };
    let Some((place, reader)) = gained(&run, heavy).iter().find_map(leaves) else { return no_such_key() };
    weigh(&mut run, heavy, HEAVY)?;
    reach(&mut run, "both know the next ring", |run| {
        is_in(run, reader, Phase::Transfer) && is_in(run, heavy, Phase::Transfer)
    })?;
    run.begin(&Fault::Split(vec![reader, heavy]));
    let writer = *place.old.iter().find(|home| **home != reader).expect("two more");
    if !set(&mut run, writer, &place.key, "new")? {
        return Err("a write failed although both rings had a quorum".to_owned());
    }
    // Let the reader detect the partition.
    run.pass(3_000)?;
    shows(&mut run, reader, &place.key, Some("new"))
}

/// While any node may still write only to the old ring, the data that a new home node copies may be stale at once.
fn a_member_has_not_heard_that_there_are_new_homes() -> Result<(), String> {
    let (mut run, heavy) = (filled(5, &[])?, 0);
    weigh(&mut run, heavy, HEAVY)?;
    let first = first_in(&mut run, Phase::Transfer)?;
    let unaware = all_but(&run, &[heavy, first])[0];
    run.begin(&Fault::Split(vec![unaware]));
    // A transfer from an unresponsive node takes a while to time out.
    let own = id(&run, heavy);
    let is_complete = |run: &Run| {
        node(run, heavy)
            .membership()
            .change()
            .progress
            .get(&own)
            .is_some_and(|progress| progress.complete && progress.partitions > 0)
    };
    run.wait(CHANGE_MS, is_complete)?;
    match is_complete(&run) {
        true => Err(format!("n{heavy} is complete and n{unaware} writes without it")),
        false => Ok(()),
    }
}

/// Every key was overwritten while one old home node was cut off. A new home node that copied only from that node would
/// miss acknowledged writes.
fn one_old_home_has_missed_everything() -> Result<(), String> {
    let (mut run, heavy) = (filled(5, &[])?, 0);
    let gained = gained(&run, heavy);
    let Some(missed) = gained.first().map(|place| place.old[0]) else { return no_such_key() };
    // Repair would otherwise bring that node up to date before the new home node asks it.
    (0..5).try_for_each(|node| run.ask(node, &["DYN.BACKGROUND", "PAUSE", "exchange"]).map(drop))?;
    let cut = Fault::Split(vec![missed]);
    run.begin(&cut);
    run.pass(3_000)?;
    set_all(&mut run, "new")?;
    weigh(&mut run, heavy, HEAVY)?;
    reach(&mut run, "the new home knows the next ring", |run| is_in(run, heavy, Phase::Transfer))?;
    run.end(&cut);
    let own = id(&run, heavy);
    reach(&mut run, "the new home is complete", |run| {
        node(run, heavy).membership().change().progress.get(&own).is_some_and(|progress| progress.complete)
    })?;
    match gained.iter().find(|place| !holds(&run, heavy, &place.key, "new")) {
        Some(place) => Err(format!("n{heavy} is complete, and has missed the last write of {}", place.key)),
        None => Ok(()),
    }
}

/// Once the new home node reports that it is complete, the former ones may delete their copies.
fn a_new_home_loses_power_once_it_is_complete() -> Result<(), String> {
    let (mut run, heavy) = (filled(4, &[("appendfsync", "no")])?, 0);
    let gained = gained(&run, heavy);
    weigh(&mut run, heavy, HEAVY)?;
    reach(&mut run, "the new home is complete", |run| hears_that_all_is_copied(run, heavy))?;
    run.machines[heavy].disk.lose_unsynced(usize::MAX);
    match gained.iter().find(|place| on_disk(&run, heavy, &place.key).is_none()) {
        Some(place) => Err(format!("n{heavy} was complete, and has lost {}", place.key)),
        None => Ok(()),
    }
}

/// R = 1 and W = 3. A node stops being a home node, misses an overwrite of every key, and becomes a home node again.
fn a_former_home_becomes_a_home_again() -> Result<(), String> {
    let (mut run, heavy) = (filled(4, &[("r", "1"), ("w", "3")])?, 0);
    for weight in [HEAVY, 1] {
        let (before, _) = ring(&run, heavy).expect("the node is running");
        weigh(&mut run, heavy, weight)?;
        settle(&mut run, before + 2)?;
    }
    set_all(&mut run, "new")?;
    let Some(place) = gained(&run, heavy).first().cloned() else { return no_such_key() };
    weigh(&mut run, heavy, HEAVY)?;
    reach(&mut run, "the new home serves reads", |run| is_in(run, heavy, Phase::Switched))?;
    shows(&mut run, heavy, &place.key, Some("new"))
}

/// The quorums change from R = W = 2 to R = 1 and W = 3, after one replica has missed a write.
fn the_read_quorum_drops_to_one() -> Result<(), String> {
    let mut run = filled(3, &[])?;
    let [writer, missed, asked] = run.preference_list("k0")[..] else { unreachable!("three nodes") };
    run.begin(&Fault::Cut(missed, writer));
    if !set(&mut run, writer, "k0", "new")? {
        return Err("a write failed although two home nodes were reachable".to_owned());
    }
    run.send(asked, &["DYN.DATABASE", "0", "N", "3", "R", "1", "W", "3"]);
    run.wait(CHANGE_MS / 2, |run| is_in(run, missed, Phase::Switched))?;
    shows(&mut run, missed, "k0", Some("new"))
}

/// A dead node had one of a write's two copies. Both survivors need the write, because a newcomer would copy from only one.
fn the_ring_shrinks_to_two_nodes() -> Result<(), String> {
    let mut run = filled(3, &[])?;
    let [writer, missed, dead] = run.preference_list("k0")[..] else { unreachable!("three nodes") };
    run.machines.iter().for_each(|machine| machine.lags.set(true));
    let absence = Fault::Down(missed, End::Stopped);
    run.begin(&absence);
    run.pass(1_000)?;
    run.ask(writer, &["SET", "k0", "new"])?;
    // A restart keeps the writer from remembering which keys the other node has missed.
    let restart = Fault::Down(writer, End::Crashed(0.0));
    let forget = destroy(&mut run, &[dead])?;
    run.begin(&restart);
    run.pass(100)?;
    [restart, absence].iter().for_each(|fault| run.end(fault));
    run.pass(4_000)?;
    run.ask(writer, &Vec::from_iter(forget.iter().map(String::as_str)))?;
    reach(&mut run, "the ring is stable", |run| is_in(run, missed, Phase::Stable))?;
    if holds(&run, missed, "k0", "new") { Ok(()) } else { Err("a write is on fewer than W nodes".to_owned()) }
}

/// A key's tombstone has been collected, but an old record reappears on another node's disk. That node then becomes a
/// home node.
fn a_new_home_has_a_stale_copy_of_a_deleted_key() -> Result<(), String> {
    let (mut run, heavy) = (filled(4, &[("r", "1"), ("w", "3"), ("exchange-interval-ms", "500")])?, 0);
    let Some(place) = gained(&run, heavy).first().cloned() else { return no_such_key() };
    let record = on_disk(&run, place.old[0], &place.key).expect("it is a home");
    run.ask(place.old[0], &["DEL", &place.key])?;
    reach(&mut run, "the tombstone is collected", |run| {
        place.old.iter().all(|home| on_disk(run, *home, &place.key).is_none())
    })?;
    let old = Write::put(Keyspace::Objects, storage_key(&place.key).as_bytes(), &record);
    run.machines[heavy].disk.commit(&[old], true).expect("this disk does not fail");
    weigh(&mut run, heavy, HEAVY)?;
    reach(&mut run, "the new home serves reads", |run| is_in(run, heavy, Phase::Switched))?;
    shows(&mut run, heavy, &place.key, None)
}

/// A leaving node has a write that one home node has missed and cannot get from the others. It must keep its copy until
/// that node has the write.
fn a_former_home_has_what_a_home_missed() -> Result<(), String> {
    let (mut run, leaver) = (filled(5, &[])?, 0);
    let places = places(&run, leaver, RequestedPosition::None);
    let handed = || places.iter().filter(|place| place.old.contains(&leaver));
    let first = handed().min_by_key(|place| place.partition).map(|place| place.new[0]);
    let role = |place: &Place| {
        let mut stay = place.old.iter().copied().filter(|home| place.new.contains(home));
        let missed = stay.find(|home| Some(*home) != first)?;
        let has = place.old.iter().copied().find(|home| *home != missed && *home != leaver)?;
        let new = place.new.iter().copied().find(|home| !place.old.contains(home))?;
        Some((place.key.clone(), missed, has, new))
    };
    let Some((key, missed, has, new)) = handed().find_map(role) else { return no_such_key() };
    let asked = all_but(&run, &[leaver, missed, has, new])[0];
    let leaving = id(&run, leaver).to_string();
    run.ask(asked, &["DYN.LEAVE", &leaving])?;
    first_in(&mut run, Phase::Switched)?;
    run.begin(&Fault::Cut(has, missed));
    run.begin(&Fault::Cut(new, missed));
    // `SET` could wait for a takeover until the change has ended, and would then bypass the leaving node.
    run.send(has, &["DYN.SET", &key, "new"]);
    reach(&mut run, "the leaving node has the write", |run| holds(run, leaver, &key, "new"))?;
    reach(&mut run, "the leaving node deletes its copy", |run| on_disk(run, leaver, &key).is_none())?;
    match holds(&run, missed, &key, "new") {
        true => Ok(()),
        false => Err(format!("n{leaver} has deleted {key}, which n{missed} has missed")),
    }
}

/// A leaving node can reach both home nodes of its data. However, the nodes that it cannot reach may have moved to a
/// later ring with other home nodes.
fn a_former_home_reaches_the_homes_and_too_few_others() -> Result<(), String> {
    let (mut run, leaver) = (cluster(5, 0, &[("n", "2"), ("r", "1"), ("w", "2")])?, 0);
    let places = places(&run, leaver, RequestedPosition::None);
    let Some(place) = places.iter().find(|place| place.old.contains(&leaver)).cloned() else { return no_such_key() };
    if !set(&mut run, place.old[0], &place.key, "kept")? {
        return Err("a write failed although both home nodes were reachable".to_owned());
    }
    let leaving = id(&run, leaver).to_string();
    run.ask(place.new[0], &["DYN.LEAVE", &leaving])?;
    reach(&mut run, "the leaver may hand over", |run| {
        is_in(run, leaver, Phase::Stable) && hears_that_all_know(run, leaver)
    })?;
    run.begin(&Fault::Split([&place.new[..], &[leaver]].concat()));
    run.pass(5_000)?;
    match on_disk(&run, leaver, &place.key) {
        Some(_) => Ok(()),
        None => Err(format!("n{leaver} has deleted its copies, and does not know which ring is the latest")),
    }
}

/// A node that has left the ring is cut off with one other node. Any copy that it accepted now would leave with it.
fn a_node_receives_a_write_after_leaving() -> Result<(), String> {
    let (mut run, leaver) = (filled(5, &[("sloppy", "yes"), ("best-effort", "yes")])?, 0);
    let places = places(&run, leaver, RequestedPosition::None);
    let Some(place) = places.first().cloned() else { return no_such_key() };
    let leaving = id(&run, leaver).to_string();
    run.ask(place.new[0], &["DYN.LEAVE", &leaving])?;
    reach(&mut run, "the node has left the ring", |run| is_in(run, leaver, Phase::Stable))?;
    let other = all_but(&run, &[&place.new[..], &[leaver]].concat())[0];
    run.begin(&Fault::Split(vec![leaver, other]));
    run.pass(5_000)?;
    match set(&mut run, leaver, &place.key, "new")? {
        true => Err(format!("n{leaver} is in no ring, and acknowledges a write")),
        false => Ok(()),
    }
}

/// A node's messages arrive after the others have declared it dead.
fn copies_of_a_dead_member_are_still_on_their_way() -> Result<(), String> {
    let (mut run, dead) = (filled(4, &[])?, 3);
    let places = places(&run, dead, RequestedPosition::None);
    let Some(place) = places.iter().find(|place| place.old.contains(&dead)).cloned() else { return no_such_key() };
    let others = all_but(&run, &[dead]);
    others.iter().for_each(|other| run.begin(&Fault::Hold(*other, dead)));
    run.send(dead, &["DYN.SET", &place.key, "lonely", "W", "1"]);
    let forgotten = id(&run, dead);
    reach(&mut run, "the others mark the node as down", |run| {
        others.iter().all(|other| {
            let view = node(run, *other).view();
            view.index_of(&forgotten).is_some_and(|at| !view.nodes[at].is_reachable())
        })
    })?;
    run.ask(others[0], &["CLUSTER", "FORGET", &forgotten.to_string()])?;
    reach(&mut run, "all have forgotten it", |run| {
        others.iter().all(|other| node(run, *other).view().configuration.removed.contains(&forgotten))
    })?;
    others.iter().for_each(|other| run.end(&Fault::Hold(*other, dead)));
    run.pass(1_000)?;
    match others.iter().find(|other| holds(&run, **other, &place.key, "lonely")) {
        Some(other) => Err(format!("n{other} has taken a copy from a dead member")),
        None => Ok(()),
    }
}

/// Two of three home nodes are cut off, and accept a write. On the other side, two nodes are each asked at the same
/// time to forget one of them. They must not both be declared dead, or the write would be lost.
fn two_partitioned_nodes_are_forgotten_at_once() -> Result<(), String> {
    let mut run = filled(5, &[])?;
    let Some(place) = places(&run, 0, RequestedPosition::None).first().cloned() else { return no_such_key() };
    let [one, two, reads] = place.old[..] else { return no_such_key() };
    let others = all_but(&run, &[one, two]);
    let cut = Fault::Split(vec![one, two]);
    run.begin(&cut);
    if !set(&mut run, one, &place.key, "new")? {
        return Err("a write failed although two home nodes were reachable".to_owned());
    }
    let dead = [id(&run, one), id(&run, two)];
    reach(&mut run, "the others mark both nodes as down", |run| {
        others.iter().all(|other| {
            let view = node(run, *other).view();
            dead.iter().all(|dead| view.index_of(dead).is_some_and(|at| !view.nodes[at].is_reachable()))
        })
    })?;
    let apart = Fault::Hold(others[0], others[1]);
    run.begin(&apart);
    let forgetting: Vec<_> =
        others.iter().zip(dead).map(|(at, id)| run.send(*at, &["CLUSTER", "FORGET", &id.to_string()])).collect();
    run.pass(30)?;
    run.end(&apart);
    for awaited in &forgetting {
        let reply = run.reply(awaited)?;
        if !matches!(reply, Value::Simple(_)) {
            return Err(format!("setup failed: {reply:?}"));
        }
    }
    run.pass(4_000)?;
    run.end(&cut);
    for _ in 0..20 {
        run.pass(500)?;
        if run.attempt(reads, &["GET", &place.key], REPLY_MS)? == Some(Value::Bulk("new".into())) {
            return Ok(());
        }
    }
    Err(format!("{} was acknowledged by two nodes that were both declared dead, and is lost", place.key))
}

/// Kills nodes, and returns the command that forgets them by force once the others have noticed.
fn destroy(run: &mut Run, dead: &[usize]) -> Result<Vec<String>, String> {
    let ids = dead.iter().map(|node| id(run, *node).to_string());
    let command =
        ["CLUSTER".to_owned(), "FORGET".to_owned()].into_iter().chain(ids).chain(["FORCE".to_owned()]).collect();
    dead.iter().for_each(|node| run.begin(&Fault::Down(*node, End::Crashed(0.0))));
    run.pass(4_000)?;
    Ok(command)
}

/// The only surviving home node has voted for a transaction, but has not applied it. The ring change waits for that
/// transaction, so the transaction must not wait for the dead nodes.
fn a_majority_dies_while_a_transaction_is_open() -> Result<(), String> {
    let mut run = filled(3, &[])?;
    let [executor, other, survivor] = run.preference_list("k0")[..] else { unreachable!("three nodes") };
    run.pass(500)?;
    run.send(executor, &["MSET", "k0", "proposed", "k1", "proposed"]);
    reach(&mut run, "the survivor has voted", |run| {
        let mut has_voted = false;
        let mut visit = |_: &[u8], note: &[u8]| {
            has_voted |= note.windows(8).any(|part| part == b"proposed");
            ControlFlow::Continue(())
        };
        run.machines[survivor].disk.scan(Keyspace::Meta, b"t", None, &mut visit).is_ok() && has_voted
    })?;
    let forget = destroy(&mut run, &[executor, other])?;
    run.ask(survivor, &forget.iter().map(String::as_str).collect::<Vec<_>>())?;
    if !run.wait(CHANGE_MS, |run| is_in(run, survivor, Phase::Stable))? {
        return Err("the ring change does not end".to_owned());
    }
    match run.ask(survivor, &["MGET", "k0", "k1"])? {
        Value::Array(values) if values == vec![Value::Bulk("proposed".into()); 2] => Ok(()),
        values => Err(format!("the transaction has left {values:?}")),
    }
}

fn two_of_four_nodes_are_forgotten_with_sloppy_quorums() -> Result<(), String> {
    requests_succeed_while_two_of_four_nodes_are_forgotten("yes")
}

fn two_of_four_nodes_are_forgotten_with_strict_quorums() -> Result<(), String> {
    requests_succeed_while_two_of_four_nodes_are_forgotten("no")
}

/// Half of the keys have one home node left. Their fallback node is a home node of the next ring, and is still copying.
fn requests_succeed_while_two_of_four_nodes_are_forgotten(sloppy: &'static str) -> Result<(), String> {
    let mut run = filled(4, &[("sloppy", sloppy), ("best-effort", "yes")])?;
    run.pass(500)?;
    let forget = destroy(&mut run, &[2, 3])?;
    (0..2).try_for_each(|node| run.ask(node, &["DYN.BACKGROUND", "PAUSE", "transfer"]).map(drop))?;
    run.ask(0, &forget.iter().map(String::as_str).collect::<Vec<_>>())?;
    reach(&mut run, "both nodes are forgotten", |run| (0..2).all(|node| is_in(run, node, Phase::Transfer)))?;
    for (key, at) in (0..20).map(|number| (format!("k{number}"), number % 2)) {
        for (command, expected) in [
            (&["GET", &key][..], Value::Bulk("old".into())),
            (&["SET", &key, "new"][..], Value::Simple("OK".into())),
            (&["GET", &key][..], Value::Bulk("new".into())),
        ] {
            let reply = run.attempt(at, command, REPLY_MS)?;
            if reply != Some(expected) {
                return Err(format!("{command:?} returned {reply:?}"));
            }
        }
    }
    if !is_in(&run, 0, Phase::Transfer) {
        return Err("setup failed: all is copied already".to_owned());
    }
    (0..2).try_for_each(|node| run.ask(node, &["DYN.BACKGROUND", "RESUME", "transfer"]).map(drop))?;
    reach(&mut run, "the ring becomes stable", |run| (0..2).all(|node| is_in(run, node, Phase::Stable)))?;
    (0..20).try_for_each(|number| shows(&mut run, number % 2, &format!("k{number}"), Some("new")))
}

/// A node that is declared dead may have been the only node that held the watermarks back for a missed write. The
/// watermarks must therefore not advance until the ring is stable.
fn keys_are_deleted_while_a_new_home_copies() -> Result<(), String> {
    let slow =
        [("background-bytes-per-s-max", "65536"), ("request-timeout-ms", "60000"), ("exchange-interval-ms", "500")];
    let (mut run, heavy) = (cluster(4, 0, &slow)?, 0);
    set_all(&mut run, &"old".repeat(6_000))?;
    weigh(&mut run, heavy, HEAVY)?;
    let others = all_but(&run, &[heavy]);
    reach(&mut run, "the transfer starts", |run| {
        is_in(run, others[0], Phase::Transfer) && hears_that_all_know(run, others[0])
    })?;
    run.pass(500)?;
    let watermark = |run: &Run| node(run, others[0]).stability().status().cluster_watermark;
    let before = watermark(&run);
    // Continue for the whole transfer. A watermark could rise only after anti-entropy, which shares its bandwidth with
    // the copying.
    for round in 0..200 {
        let key = format!("deleted{round}");
        run.ask(others[0], &["SET", &key, "v"])?;
        run.ask(others[0], &["DEL", &key])?;
        run.pass(700)?;
        match is_in(&run, others[0], Phase::Transfer) {
            false if round < 12 => return Err("setup failed: all is copied already".to_owned()),
            false => break,
            true if watermark(&run) > before => {
                return Err("watermarks have risen while the ring changed".to_owned());
            }
            true => {}
        }
    }
    Ok(())
}

/// A new node's first timestamp must be above the cluster's watermark, or the write would be treated as obsolete.
fn the_clock_of_a_newcomer_is_behind() -> Result<(), String> {
    let (mut run, newcomer) = (cluster(3, 1, &[("max-clock-drift-ms", "3600000")])?, 3);
    run.machines[newcomer].host.set_skew_ms(-60_000);
    // An idle cluster advances its watermarks only while a key is waiting to expire.
    run.ask(0, &["SET", "waits", "v", "EX", "3000"])?;
    run.pass(6_000)?;
    run.machines[newcomer].waits.set(false);
    reach(&mut run, "the node has joined the ring", |run| is_in(run, newcomer, Phase::Stable))?;
    let settled = node(&run, 0).stability().status().cluster_watermark;
    let own = id(&run, newcomer).tag();
    (0..KEYS).try_for_each(|key| run.ask(newcomer, &["DYN.SET", &format!("k{key}"), "v"]).map(drop))?;
    let first = all_minted().into_iter().find(|event| event.dot.actor.node == own);
    match first.is_some_and(|first| first.dot.hlc <= settled) {
        true => Err("the first write of a newcomer is not above the watermark".to_owned()),
        false => Ok(()),
    }
}

/// A node that has left the ring never serves again, but hands nothing over before its rebuild has ended.
#[test]
fn a_node_still_leaves_if_its_log_is_truncated_during_handoff() {
    let history = || {
        let (mut run, leaver) = (filled(4, &[])?, 3);
        (0..40).try_for_each(|key| run.ask(0, &["SET", &format!("k{key}"), "new"]).map(drop))?;
        run.ask(0, &["DYN.LEAVE", &id(&run, leaver).to_string()])?;
        let machine = run.machines[leaver].clone();
        let has_left = |_: &Run| machine.latest_node().is_some_and(|node| !node.view().is_in_ring(node.view().me));
        assert!(run.wait(CHANGE_MS, has_left)? && !machine.gone.get(), "the node is not handing its keys over");
        let down = Fault::Down(leaver, End::Truncated(20));
        run.begin(&down);
        run.end(&down);
        assert!(run.wait(REPLY_MS, |_| machine.has_file("lost"))?, "the node has not noticed a loss");
        run.wait(2 * CHANGE_MS, |_| machine.gone.get())?.then_some(()).ok_or("the node never left".to_owned())
    };
    assert_eq!(with_logging(|| run_history(history, None)), Ok(()));
}
