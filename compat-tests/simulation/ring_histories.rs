//! Scripted histories with a ring change. Each history would violate a guarantee without its rule.
//!
//! The role of each node is derived from the old and the new ring, which are both known in advance. A test detects an
//! intermediate state of a change by polling every millisecond, and holds the change there by isolating a node that the
//! next step waits for.

use crate::faults::{End, Fault, Plan};
use crate::histories::History;
use crate::machine::name;
use crate::resp::Value;
use crate::run::Run;
use dynamis::coordinator::Coordinator;
use dynamis::domain::causality::NodeId;
use dynamis::domain::fault_injection::Mutation;
use dynamis::domain::key::StorageKey;
use dynamis::domain::ring_config::Phase;
use dynamis::domain::ring_config::desired_state::{DesiredState, RequestedPosition};
use dynamis::runtime::env::simulation::all_minted;
use dynamis::storage::engine::{Engine, Keyspace, Write};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The rules, each with the history that needs it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::ChangeWithoutVote, each_half_of_a_cut_is_asked_for_something),
    (Mutation::DropDesiredState, who_was_asked_dies),
    (Mutation::CancelLate, a_change_is_taken_back_after_the_switch),
    (Mutation::WriteToOneRing, two_old_homes_have_not_heard_of_the_switch),
    (Mutation::LocksInOneRing, each_ring_has_a_majority_of_its_own),
    (Mutation::ReadOnceCopied, a_change_is_taken_back_and_a_reader_does_not_hear),
    (Mutation::KnowsTooEarly, a_write_takes_longer_than_the_ring_is_old),
    (Mutation::ReadWhileCopying, an_old_home_reads_with_one_that_has_copied_nothing),
    (Mutation::CopyBeforeAllKnow, a_member_has_not_heard_that_there_are_new_homes),
    (Mutation::CopyFromOne, one_old_home_has_missed_everything),
    (Mutation::CompleteBeforeSync, a_new_home_loses_power_once_it_is_complete),
    (Mutation::CompleteForEver, a_node_is_a_home_again_after_it_was_none),
    (Mutation::StaysWithoutComparing, one_copy_is_enough_to_read_from_now_on),
    (Mutation::StaleCopiesStay, a_new_home_has_long_kept_what_was_deleted),
    (Mutation::StableBeforeAllKnow, two_old_homes_have_not_heard_of_the_switch),
    (Mutation::HandsOverToOne, a_former_home_has_what_a_home_missed),
    (Mutation::DeletesUnasked, a_former_home_reaches_the_homes_and_too_few_others),
    (Mutation::UnplacedServes, who_has_left_is_asked_to_write),
    (Mutation::DeadMayReturn, copies_of_a_dead_member_are_still_on_their_way),
    (Mutation::TwoDeadAtOnce, two_are_said_to_be_dead_who_live_behind_a_cut),
    (Mutation::WatermarksRiseInChange, much_is_deleted_while_a_new_home_copies),
    (Mutation::NewcomerTimestampsLow, the_clock_of_a_newcomer_is_behind),
];

/// Keys that lie there before anything changes; enough that every kind of move has some.
const KEYS: usize = 120;

/// With that weight a node becomes a home of nearly everything.
const HEAVY: u32 = 20;

/// Longer than any change takes that nothing holds up.
const CHANGE_MS: u64 = 20_000;

/// Longer than a coordinator takes to make up its mind.
const REPLY_MS: u64 = 5_000;

/// Where a key is kept: the machines, in the order of preference.
#[derive(Clone, Debug)]
struct Place {
    key: String,
    partition: u16,
    old: Vec<usize>,
    new: Vec<usize>,
}

/// A cluster in which nothing goes wrong by itself; homes are compared only when somebody waits for it.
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

/// The same, and it holds every key.
fn filled(nodes: usize, settings: &[(&'static str, &'static str)]) -> Result<Run, String> {
    let mut run = cluster(nodes, 0, settings)?;
    set_all(&mut run, "old")?;
    Ok(run)
}

fn set_all(run: &mut Run, value: &str) -> Result<(), String> {
    let keys: Vec<String> = (0..KEYS).map(|key| format!("k{key}")).collect();
    let words = ["MSET"].into_iter().chain(keys.iter().flat_map(|key| [key.as_str(), value]));
    run.ask(0, &words.collect::<Vec<_>>()).map(drop)
}

fn storage_key(name: &str) -> StorageKey {
    StorageKey::new(0, name.as_bytes()).expect("a short name")
}

fn node(run: &Run, node: usize) -> Arc<Coordinator> {
    run.machines[node].node.borrow().clone().expect("it serves")
}

fn id(run: &Run, member: usize) -> NodeId {
    node(run, member).view().own().id
}

/// The machines in the order in which it is their turn to propose something.
fn by_id(run: &Run) -> Vec<usize> {
    let mut nodes: Vec<usize> = (0..run.machines.len()).collect();
    nodes.sort_by_key(|node| id(run, *node));
    nodes
}

fn all_but(run: &Run, these: &[usize]) -> Vec<usize> {
    (0..run.machines.len()).filter(|node| !these.contains(node)).collect()
}

/// Which ring a node goes by, and how far the change is there; `None`: it does not run.
fn ring(run: &Run, node: usize) -> Option<(u64, Phase)> {
    run.machines[node].node.borrow().as_ref().map(|node| (node.view().version, node.view().phase))
}

fn is_in(run: &Run, node: usize, phase: Phase) -> bool {
    ring(run, node).is_some_and(|(version, now)| version > 0 && now == phase)
}

/// Whether a node has heard from all that they go by the ring that it goes by.
fn hears_that_all_know(run: &Run, of: usize) -> bool {
    let node = node(run, of);
    let change = node.membership().change();
    change.version == node.view().version && change.all_know
}

/// The same, and that all new homes are complete in the first change.
fn hears_that_all_is_copied(run: &Run, of: usize) -> bool {
    let change = node(run, of).membership().change();
    change.version == 1 && change.all_know && change.progress.values().all(|progress| progress.complete)
}

/// Where each key is kept now, and will be once a wish for a member is fulfilled.
fn places(run: &Run, member: usize, wish: RequestedPosition) -> Vec<Place> {
    let view = node(run, 0).view();
    let mut desired_state = DesiredState::default();
    desired_state.place(id(run, member), wish);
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

/// The keys that a node becomes a home of when it gets heavy.
fn gained(run: &Run, by: usize) -> Vec<Place> {
    let places = places(run, by, RequestedPosition::Own { zone: String::new(), weight: HEAVY });
    places.into_iter().filter(|place| !place.old.contains(&by) && place.new.contains(&by)).collect()
}

fn weigh(run: &mut Run, node: usize, weight: u32) -> Result<(), String> {
    run.ask(node, &["CONFIG", "SET", "weight", &weight.to_string()]).map(drop)
}

/// Waits until something holds that every run of this history comes to, whatever rule is broken.
fn reach(run: &mut Run, what: &str, holds: impl Fn(&Run) -> bool) -> Result<(), String> {
    match run.wait(CHANGE_MS, holds)? {
        true => Ok(()),
        false => Err(format!("the history has not come about: {what}")),
    }
}

/// Waits until a member goes by the next ring, and gives the first that does: nobody else has heard of it.
fn first_in(run: &mut Run, phase: Phase) -> Result<usize, String> {
    let first = |run: &Run| (0..run.machines.len()).find(|node| is_in(run, *node, phase));
    reach(run, &format!("nobody comes to {phase:?}"), |run| first(run).is_some())?;
    Ok(first(run).expect("there is one"))
}

/// Waits until all go by one stable ring that is later than this one.
fn settle(run: &mut Run, after: u64) -> Result<(), String> {
    reach(run, "the ring does not come to rest", |run| {
        (0..run.machines.len())
            .all(|node| ring(run, node).is_some_and(|(version, phase)| version > after && phase == Phase::Stable))
    })
}

/// Sets a key; whether that was acknowledged.
fn set(run: &mut Run, at: usize, key: &str, value: &str) -> Result<bool, String> {
    Ok(matches!(run.attempt(at, &["SET", key, value], REPLY_MS)?, Some(Value::Simple(_))))
}

/// A read shows this, or fails.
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

/// What lies on a machine's disk of a key.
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

/// Two of four members are not enough to change anything. Once the cut is healed both wishes become one change.
fn each_half_of_a_cut_is_asked_for_something() -> Result<(), String> {
    let mut run = filled(4, &[])?;
    let cut = Fault::Split(vec![0, 1]);
    run.begin(&cut);
    weigh(&mut run, 0, 2)?;
    weigh(&mut run, 3, 2)?;
    run.pass(4_000)?;
    if let Some(alone) = (0..4).find(|node| ring(&run, *node).is_some_and(|(version, _)| version > 0)) {
        return Err(format!("n{alone} goes by a ring that half of the members know nothing of"));
    }
    run.end(&cut);
    reach(&mut run, "both wishes are fulfilled", |run| {
        let weight = |of: usize| node(run, of).view().nodes.iter().map(|node| node.weight).sum::<u32>();
        (0..4).all(|node| is_in(run, node, Phase::Stable) && weight(node) == 6)
    })
}

/// What an operator was told is noted outlives who has noted it.
fn who_was_asked_dies() -> Result<(), String> {
    let mut run = filled(3, &[])?;
    // Whose turn to propose anything comes last.
    let asked = by_id(&run)[2];
    weigh(&mut run, asked, 2)?;
    run.pass(300)?;
    run.begin(&Fault::Down(asked, End::Crashed(0.0)));
    let others = all_but(&run, &[asked]);
    match run
        .wait(CHANGE_MS / 2, |run| others.iter().all(|node| ring(run, *node).is_some_and(|(version, _)| version > 0)))?
    {
        true => Ok(()),
        false => Err("nobody else knows what was asked for".to_owned()),
    }
}

/// Somebody has not heard of the switch yet, so the change cannot end. It is too late to take it back: who reads by the new ring
/// would miss what is written to the old one.
fn a_change_is_taken_back_after_the_switch() -> Result<(), String> {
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
        false => Err("a change was taken back after reads had moved".to_owned()),
    }
}

/// Two of three old homes still read by the old ring, and can reach nobody else. What is written to new homes alone is hidden from
/// them: also once those who know of the switch are done with the old ring.
fn two_old_homes_have_not_heard_of_the_switch() -> Result<(), String> {
    let (mut run, key, [heavy, unaware]) = cut_at_the_switch()?;
    if set(&mut run, heavy, &key, "new")? {
        shows(&mut run, unaware, &key, Some("new"))?;
    }
    Ok(())
}

/// After the same cut, a transaction on each side would replace the same value.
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

/// Returns the run, a key, one of its new homes that knows of the switch, and an old one that does not.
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

/// All is copied, and nobody has voted about the switch yet. The reader and the new home are cut off; the others take the change
/// back, and write to the old ring alone.
fn a_change_is_taken_back_and_a_reader_does_not_hear() -> Result<(), String> {
    let mut run = filled(5, &[])?;
    // Whose turn comes first: the others leave it some time.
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
    reach(&mut run, "the change is taken back", |run| others.iter().all(|node| is_in(run, *node, Phase::Stable)))?;
    let writer = *place.old.iter().find(|home| others.contains(home)).expect("two of three");
    if !set(&mut run, writer, &place.key, "new")? {
        return Err("two of three homes do not take a write".to_owned());
    }
    shows(&mut run, reader, &place.key, Some("new"))
}

/// A write that goes by the old ring alone waits for its second home. As long as it may be acknowledged nobody may copy, so its
/// coordinator does not say that it knows the next ring.
fn a_write_takes_longer_than_the_ring_is_old() -> Result<(), String> {
    let mut run = filled(5, &[("request-timeout-ms", "60000")])?;
    let heavy = 0;
    let Some(place) = gained(&run, heavy).first().cloned() else { return no_such_key() };
    let [writes, late, later] = place.old[..] else { return no_such_key() };
    run.begin(&Fault::Hold(writes, late));
    run.begin(&Fault::Hold(writes, later));
    let written = run.send(writes, &["SET", &place.key, "new"]);
    run.pass(50)?;
    weigh(&mut run, heavy, HEAVY)?;
    reach(&mut run, "the writer hears of the next ring", |run| is_in(run, writes, Phase::Transfer))?;
    run.pass(1_000)?;
    let own = id(&run, writes);
    let change = node(&run, writes).membership().change();
    let knows = change.progress.get(&own).is_some_and(|progress| progress.knows);
    match knows && written.borrow().is_none() {
        true => Err("a member says that it knows a ring while a write goes by the one before".to_owned()),
        false => Ok(()),
    }
}

/// An old home that has missed a write can reach nobody but a new home, which has missed it, too, and has copied nothing.
fn an_old_home_reads_with_one_that_has_copied_nothing() -> Result<(), String> {
    let (mut run, heavy) = (filled(5, &[("sloppy", "yes")])?, 0);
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
        return Err("two homes of either ring do not take a write".to_owned());
    }
    // By now it has noticed that it reaches nobody else.
    run.pass(3_000)?;
    shows(&mut run, reader, &place.key, Some("new"))
}

/// As long as one member may write to the old ring alone, what a new home copies may be out of date as soon as it has it.
fn a_member_has_not_heard_that_there_are_new_homes() -> Result<(), String> {
    let (mut run, heavy) = (filled(5, &[])?, 0);
    let gained = gained(&run, heavy);
    weigh(&mut run, heavy, HEAVY)?;
    let first = first_in(&mut run, Phase::Transfer)?;
    let unaware = all_but(&run, &[heavy, first])[0];
    run.begin(&Fault::Split(vec![unaware]));
    // Streams from a member that does not answer take their time.
    run.wait(CHANGE_MS, |run| gained.iter().any(|place| on_disk(run, heavy, &place.key).is_some()))?;
    match gained.iter().find(|place| on_disk(&run, heavy, &place.key).is_some()) {
        Some(place) => Err(format!("n{heavy} copies {} and n{unaware} writes without it", place.key)),
        None => Ok(()),
    }
}

/// Everything was written anew while one of the old homes was away. A new home that copies from that one alone misses what all have
/// acknowledged.
fn one_old_home_has_missed_everything() -> Result<(), String> {
    let (mut run, heavy) = (filled(5, &[])?, 0);
    let gained = gained(&run, heavy);
    let Some(missed) = gained.first().map(|place| place.old[0]) else { return no_such_key() };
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

/// Once it says that it is complete others let go of their copies.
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

/// One copy is read, and all three are written. A node was a home, is none while everything is written anew, and becomes one again.
fn a_node_is_a_home_again_after_it_was_none() -> Result<(), String> {
    let (mut run, heavy) = (filled(4, &[("r", "1"), ("w", "3")])?, 0);
    for weight in [HEAVY, 1] {
        let (before, _) = ring(&run, heavy).expect("it runs");
        weigh(&mut run, heavy, weight)?;
        settle(&mut run, before + 2)?;
    }
    set_all(&mut run, "new")?;
    let Some(place) = gained(&run, heavy).first().cloned() else { return no_such_key() };
    weigh(&mut run, heavy, HEAVY)?;
    reach(&mut run, "it is read from", |run| is_in(run, heavy, Phase::Switched))?;
    shows(&mut run, heavy, &place.key, Some("new"))
}

/// Of three homes two were written and two read; from now on three are written and one is read. One has missed a write.
fn one_copy_is_enough_to_read_from_now_on() -> Result<(), String> {
    let mut run = filled(3, &[])?;
    let (missed, writer, asked) = (0, 1, 2);
    run.begin(&Fault::Cut(missed, writer));
    if !set(&mut run, writer, "k0", "new")? {
        return Err("two of three homes do not take a write".to_owned());
    }
    run.send(asked, &["DYN.DATABASE", "0", "N", "3", "R", "1", "W", "3"]);
    run.wait(CHANGE_MS / 2, |run| is_in(run, missed, Phase::Switched))?;
    shows(&mut run, missed, "k0", Some("new"))
}

/// A key was deleted, and all have forgotten it but a disk on which an old record has come back. Then that node becomes a home.
fn a_new_home_has_long_kept_what_was_deleted() -> Result<(), String> {
    let (mut run, heavy) = (filled(4, &[("r", "1"), ("w", "3"), ("exchange-interval-ms", "500")])?, 0);
    let Some(place) = gained(&run, heavy).first().cloned() else { return no_such_key() };
    let record = on_disk(&run, place.old[0], &place.key).expect("it is a home");
    run.ask(place.old[0], &["DEL", &place.key])?;
    reach(&mut run, "the deletion is forgotten", |run| {
        place.old.iter().all(|home| on_disk(run, *home, &place.key).is_none())
    })?;
    let old = Write::put(Keyspace::Objects, storage_key(&place.key).as_bytes(), &record);
    run.machines[heavy].disk.commit(&[old], true).expect("this disk does not fail");
    weigh(&mut run, heavy, HEAVY)?;
    reach(&mut run, "it is read from", |run| is_in(run, heavy, Phase::Switched))?;
    shows(&mut run, heavy, &place.key, None)
}

/// A leaver has a write that one of the homes has missed, and cannot get from the others. It goes when that home has it, too.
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
    if !set(&mut run, has, &key, "new")? {
        return Err("two homes of either ring do not take a write".to_owned());
    }
    reach(&mut run, "the leaver lets go", |run| on_disk(run, leaver, &key).is_none())?;
    match holds(&run, missed, &key, "new") {
        true => Ok(()),
        false => Err(format!("n{leaver} has deleted {key}, which n{missed} has missed")),
    }
}

/// A leaver reaches both homes of what it keeps. But half of the members may have gone on to another ring meanwhile, with other homes.
fn a_former_home_reaches_the_homes_and_too_few_others() -> Result<(), String> {
    let (mut run, leaver) = (cluster(5, 0, &[("n", "2"), ("r", "1"), ("w", "2")])?, 0);
    let places = places(&run, leaver, RequestedPosition::None);
    let Some(place) = places.iter().find(|place| place.old.contains(&leaver)).cloned() else { return no_such_key() };
    if !set(&mut run, place.old[0], &place.key, "kept")? {
        return Err("both homes do not take a write".to_owned());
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

/// A leaver that has no place any more is cut off with one other. What it took in now would go with it.
fn who_has_left_is_asked_to_write() -> Result<(), String> {
    let (mut run, leaver) = (filled(5, &[("sloppy", "yes")])?, 0);
    let places = places(&run, leaver, RequestedPosition::None);
    let Some(place) = places.first().cloned() else { return no_such_key() };
    let leaving = id(&run, leaver).to_string();
    run.ask(place.new[0], &["DYN.LEAVE", &leaving])?;
    reach(&mut run, "it has no place", |run| is_in(run, leaver, Phase::Stable))?;
    let other = all_but(&run, &[&place.new[..], &[leaver]].concat())[0];
    run.begin(&Fault::Split(vec![leaver, other]));
    run.pass(5_000)?;
    match set(&mut run, leaver, &place.key, "new")? {
        true => Err(format!("n{leaver} is in no ring, and acknowledges a write")),
        false => Ok(()),
    }
}

/// What a member has sent arrives after the others have declared it dead, and have gone on without it.
fn copies_of_a_dead_member_are_still_on_their_way() -> Result<(), String> {
    let (mut run, dead) = (filled(4, &[])?, 3);
    let places = places(&run, dead, RequestedPosition::None);
    let Some(place) = places.iter().find(|place| place.old.contains(&dead)).cloned() else { return no_such_key() };
    let others = all_but(&run, &[dead]);
    others.iter().for_each(|other| run.begin(&Fault::Hold(*other, dead)));
    run.send(dead, &["DYN.SET", &place.key, "lonely", "W", "1"]);
    let forgotten = id(&run, dead);
    reach(&mut run, "the others hold it to be away", |run| {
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

/// Two of three homes live behind a cut, and take writes. On the other side each of them is said to be dead, to two nodes at once. Only
/// one of them may be declared so: the other one has what both have taken.
fn two_are_said_to_be_dead_who_live_behind_a_cut() -> Result<(), String> {
    let mut run = filled(5, &[])?;
    let Some(place) = places(&run, 0, RequestedPosition::None).first().cloned() else { return no_such_key() };
    let [one, two, reads] = place.old[..] else { return no_such_key() };
    let others = all_but(&run, &[one, two]);
    let cut = Fault::Split(vec![one, two]);
    run.begin(&cut);
    if !set(&mut run, one, &place.key, "new")? {
        return Err("two of three homes do not take a write".to_owned());
    }
    let dead = [id(&run, one), id(&run, two)];
    reach(&mut run, "the others hold them to be away", |run| {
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
    for told in &forgetting {
        let reply = run.reply(told)?;
        if !matches!(reply, Value::Simple(_)) {
            return Err(format!("the history has not come about: {reply:?}"));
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
    Err(format!("{} was acknowledged by two who were both declared dead, and is lost", place.key))
}

/// Who declared a member dead may have missed what only that one held watermarks down for. So they stand still until the ring is stable.
fn much_is_deleted_while_a_new_home_copies() -> Result<(), String> {
    let slow =
        [("background-bytes-per-s-max", "65536"), ("request-timeout-ms", "60000"), ("exchange-interval-ms", "500")];
    let (mut run, heavy) = (cluster(4, 0, &slow)?, 0);
    set_all(&mut run, &"old".repeat(4_000))?;
    weigh(&mut run, heavy, HEAVY)?;
    let others = all_but(&run, &[heavy]);
    reach(&mut run, "all copy", |run| is_in(run, others[0], Phase::Transfer) && hears_that_all_know(run, others[0]))?;
    run.pass(500)?;
    let watermark = |run: &Run| node(run, others[0]).stability().status().cluster_watermark;
    let before = watermark(&run);
    // For as long as it lasts: homes have to compare before any watermark could rise, and share their budget with the copying.
    for round in 0..200 {
        let key = format!("deleted{round}");
        run.ask(others[0], &["SET", &key, "v"])?;
        run.ask(others[0], &["DEL", &key])?;
        run.pass(700)?;
        match is_in(&run, others[0], Phase::Transfer) {
            false if round < 12 => return Err("the history has not come about: all is copied already".to_owned()),
            false => break,
            true if watermark(&run) > before => return Err("watermarks have risen while the ring changed".to_owned()),
            true => {}
        }
    }
    Ok(())
}

/// What a newcomer writes first is later than all that is settled, or it would be taken for old.
fn the_clock_of_a_newcomer_is_behind() -> Result<(), String> {
    let (mut run, newcomer) = (cluster(3, 1, &[("max-clock-drift-ms", "3600000")])?, 3);
    run.machines[newcomer].host.set_skew_ms(-60_000);
    // Time itself is settled only where something waits for it to pass.
    run.ask(0, &["SET", "waits", "v", "EX", "3000"])?;
    run.pass(6_000)?;
    run.machines[newcomer].waits.set(false);
    reach(&mut run, "it has its place", |run| is_in(run, newcomer, Phase::Stable))?;
    let settled = node(&run, 0).stability().status().cluster_watermark;
    let own = id(&run, newcomer).tag();
    (0..KEYS).try_for_each(|key| run.ask(newcomer, &["SET", &format!("k{key}"), "v"]).map(drop))?;
    let first = all_minted().into_iter().find(|event| event.dot.actor.node == own);
    match first.is_some_and(|first| first.dot.hlc <= settled) {
        true => Err("the first write of a newcomer lies in a past that is settled".to_owned()),
        false => Ok(()),
    }
}
