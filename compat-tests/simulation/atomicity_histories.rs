//! Histories in which power failures, pauses and partitions must not leave half of a transaction.

use crate::checker;
use crate::connection::{Connection, split};
use crate::environment::{variable, with_logging};
use crate::faults::{End, Fault, Plan};
use crate::harness::resp::Value;
use crate::histories::{History, run_history, with_anti_entropy, with_defaults};
use crate::machine::{PORT, name};
use crate::round_trips::commands;
use crate::run::{Awaited, Run, TIMING};
use dynamis::coordinator::Coordinator;
use dynamis::domain::fault_injection::Mutation;
use dynamis::domain::key::StorageKey;
use dynamis::storage::engine::{Engine, Keyspace};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::SpreadCommitNotSynced, all_nodes_lose_power_after_renames),
    (Mutation::SharedFsyncSkipped, the_home_nodes_of_one_key_lose_their_logs),
    (Mutation::AcceptorSkipsFsync, the_acceptors_lose_power_before_the_writes_arrive),
    (Mutation::RefusedDraftKeepsNote, || power_fails_after_a_refused_draft(0, &["SETNX", "k", "refused"])),
    (Mutation::RefusedDraftKeepsNote, || power_fails_after_a_refused_draft(1, &["APPEND", "k", "refused"])),
    (Mutation::NeverInsists, || both_voters_lose_power(vec![split("SET k new")])),
    (Mutation::NeverInsists, || both_voters_lose_power(multi("SET k new, SET {k}2 new"))),
    (Mutation::RepliesBeforeStore, the_first_home_cannot_store_an_accepted_draft),
    (Mutation::RivalDraftsWait, rival_drafts_were_not_forwarded),
    (Mutation::FencedVoterAbstains, a_voter_loses_power_after_a_request_was_refused),
    (Mutation::WrongTimeCommitted, a_clock_is_corrected_while_a_script_waits),
    (Mutation::VotesAfterReboot, the_only_copy_of_a_lock_is_far_away),
    (Mutation::OnePeerVouches, a_stale_node_boots_beside_one_that_has_lost_power),
    (Mutation::TrustsPresentFsyncMode, a_node_that_has_lost_writes_boots_with_the_default),
    (Mutation::DraftsAfterReboot, a_rebooted_node_edits_beside_a_lagging_one),
    (Mutation::OwnClockTrusted, a_node_boots_with_a_fast_clock_while_another_is_down),
    (Mutation::CountsUnderOldName, a_node_loses_an_increment_and_takes_another),
    (Mutation::HealingIgnoresLostWrites, self_healing_misses_the_only_copy),
    (Mutation::RecoversForgottenWrites, a_vote_outlives_the_transaction_that_it_builds_on),
];

fn node(run: &Run, node: usize) -> Arc<Coordinator> {
    run.machines[node].node.borrow().clone().expect("the node is running")
}

fn ensure(holds: bool, otherwise: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.to_owned()) }
}

/// Wraps commands that are separated by commas in `MULTI` and `EXEC`.
fn multi(lines: &str) -> Vec<Vec<String>> {
    format!("MULTI, {lines}, EXEC").split(", ").map(split).collect()
}

/// Waits for a reply, which must not be an error.
fn succeed(run: &mut Run, awaited: &Awaited) -> Result<(), String> {
    let reply = run.reply(awaited)?;
    ensure(!reply.is_error(), &format!("setup failed: {reply:?}"))
}

/// Starts a cluster in which the history decides what is fsynced.
fn without_fsyncs(nodes: usize) -> Result<Run, String> {
    let mut run = with_defaults(nodes)?;
    run.ask(0, &["DYN.STABLE", "20000"])?;
    (0..nodes).try_for_each(|at| run.ask(at, &["CONFIG", "SET", "appendfsync", "no"]).map(drop))?;
    run.sync_disks()?;
    Ok(run)
}

/// Cuts a machine's power. It loses up to this many of its unsynced commits.
fn cut_power(run: &mut Run, node: usize, commits: usize) {
    run.machines[node].disk.lose_unsynced(commits);
    run.begin(&Fault::Down(node, End::Crashed(1.0)));
}

fn boot(run: &mut Run, nodes: &[usize]) -> Result<(), String> {
    nodes.iter().for_each(|node| run.end(&Fault::Down(*node, End::Stopped)));
    ensure(run.wait(10_000, |run| nodes.iter().all(|node| run.machines[*node].is_up()))?, "the nodes did not start")
}

/// Starts the nodes that are down, and waits until no group is open and the replicas of the keys agree.
fn settle(run: &mut Run, keys: &[impl AsRef<str>]) -> Result<(), String> {
    let nodes: Vec<usize> = (0..run.machines.len()).collect();
    boot(run, &nodes)?;
    let keys: Vec<_> = keys.iter().map(|key| StorageKey::any(0, key.as_ref().as_bytes())).collect();
    for _ in 0..300 {
        run.pass(200)?;
        if checker::unsettled(&run.machines, &keys).is_none() {
            return Ok(());
        }
    }
    Err(checker::unsettled(&run.machines, &keys).unwrap_or_default())
}

/// Each value is renamed twice, so that a transaction which survives may build on one with other home nodes.
fn all_nodes_lose_power_after_renames() -> Result<(), String> {
    let mut run = with_defaults(5)?;
    let chains: Vec<_> = (0..8).map(|at| ["first", "second", "third"].map(|name| format!("{name}{at}"))).collect();
    chains.iter().try_for_each(|keys| run.ask(0, &["SET", &keys[0], "v"]).map(drop))?;
    run.sync_disks()?;
    for step in 0..2 {
        let sent: Vec<_> = chains.iter().map(|keys| run.send(0, &["RENAME", &keys[step], &keys[step + 1]])).collect();
        sent.iter().try_for_each(|awaited| succeed(&mut run, awaited))?;
    }
    run.pass(50)?;
    (0..5).for_each(|at| cut_power(&mut run, at, if at == 0 { 0 } else { usize::MAX }));
    settle(&mut run, chains.as_flattened())?;
    chains.iter().try_for_each(|[first, second, third]| {
        let count = run.ask(0, &["EXISTS", first, second, third])?.integer();
        ensure(count == 1, &format!("the value of {first} exists {count} times"))
    })
}

/// Two keys that have this many home nodes in common, each with its home nodes.
fn spread_pair(run: &Run, common: usize) -> ([String; 2], [BTreeSet<usize>; 2]) {
    let homes = |key: &String| BTreeSet::from_iter(run.preference_list(key).into_iter().take(3));
    let pairs = (0..30).flat_map(|one| (0..one).map(move |other| [one, other].map(|at| format!("k{at}"))));
    let mut pairs = pairs.map(|keys| (keys.clone(), keys.each_ref().map(homes)));
    pairs.find(|(_, [one, other])| (one & other).len() == common).expect("there is such a pair")
}

fn exists_once(run: &mut Run, node: usize, [one, other]: &[String; 2]) -> Result<(), String> {
    let count = run.ask(node, &["EXISTS", one, other])?.integer();
    ensure(count == 1, &format!("the value exists {count} times"))
}

/// All nodes lose power after the acceptors have forgotten their votes.
fn the_home_nodes_of_one_key_lose_their_logs() -> Result<(), String> {
    (0..2).try_for_each(|unlucky| {
        let mut run = with_defaults(7)?;
        let (keys, homes) = spread_pair(&run, 0);
        run.ask(0, &["SET", &keys[0], "v"])?;
        run.sync_disks()?;
        run.ask(0, &["RENAME", &keys[0], &keys[1]])?;
        run.pass(100)?;
        (0..7).for_each(|at| cut_power(&mut run, at, if homes[unlucky].contains(&at) { usize::MAX } else { 0 }));
        settle(&mut run, &keys)?;
        exists_once(&mut run, 0, &keys)
    })
}

/// The other key's home nodes have applied the commit, and the executor returns without its data.
fn the_acceptors_lose_power_before_the_writes_arrive() -> Result<(), String> {
    (0..2).try_for_each(|unlucky| {
        let mut run = with_defaults(5)?;
        let (keys, homes) = spread_pair(&run, 1);
        let executor = (&homes[0] & &homes[1]).pop_first().expect("a common node");
        let distant = Vec::from_iter(homes[unlucky].iter().copied().filter(|node| *node != executor));
        run.ask(executor, &["SET", &keys[0], "v"])?;
        distant.iter().for_each(|node| run.begin(&Fault::Slow(executor, *node, 20)));
        run.machines[executor].latest_node().expect("the node is running").routing.set_enabled(false);
        run.sync_disks()?;
        run.ask(executor, &["RENAME", &keys[0], &keys[1]])?;
        run.pass(5)?;
        run.begin(&Fault::Down(executor, End::Wiped));
        distant.iter().for_each(|node| cut_power(&mut run, *node, usize::MAX));
        boot(&mut run, &distant)?;
        run.pass(10_000)?;
        boot(&mut run, &[executor])?;
        run.pass(30_000)?;
        exists_once(&mut run, distant[0], &keys)
    })
}

/// The only voter refuses every draft, because it has lost power. The first home then loses the end of its log.
fn power_fails_after_a_refused_draft(origin: usize, write: &[&str]) -> Result<(), String> {
    (1..=3).try_for_each(|kept_commits| {
        let mut run = without_fsyncs(3)?;
        let homes = run.preference_list("k");
        run.begin(&Fault::Down(homes[2], End::Stopped));
        run.pass(4_000)?;
        cut_power(&mut run, homes[1], 0);
        boot(&mut run, &homes[1..2])?;
        run.pass(3_000)?;
        let (before, written) = (run.machines[homes[0]].disk.commits(), run.send(homes[origin], write));
        let reply = run.reply(&written)?.to_string();
        assert!(reply.contains("nothing was changed"), "{reply}");
        let lost_commits = (run.machines[homes[0]].disk.commits() - before).saturating_sub(kept_commits);
        cut_power(&mut run, homes[0], lost_commits as usize);
        settle(&mut run, &["k"])?;
        run.pass(2_000)?;
        ensure(run.ask(homes[2], &["GET", "k"])? == Value::Nil, "a write that was refused has taken effect")
    })
}

/// Three nodes, and the home nodes of `k`. The first two are far apart, and the third has just lost power.
fn with_an_unsure_voter() -> Result<(Run, Vec<usize>), String> {
    let mut run = without_fsyncs(3)?;
    let homes = run.preference_list("k");
    run.begin(&Fault::Slow(homes[0], homes[1], 20));
    cut_power(&mut run, homes[2], 0);
    boot(&mut run, &homes[2..])?;
    run.ask(homes[1], &["SET", "{k}warm", "v"])?;
    Ok((run, homes))
}

/// One voter has lost power before a draft, and refuses it. The other acknowledges it, and then loses it.
fn both_voters_lose_power(write: Vec<Vec<String>>) -> Result<(), String> {
    let (mut run, homes) = with_an_unsure_voter()?;
    run.sync_disks()?;
    let written = run.send_all(homes[1], write);
    succeed(&mut run, &written)?;
    cut_power(&mut run, homes[1], usize::MAX);
    settle(&mut run, &["k"])?;
    run.pass(3_000)?;
    ensure(run.ask(homes[2], &["GET", "k"])? != Value::Nil, "an acknowledged write was lost")
}

/// Waits until a node has logged a draft.
fn await_draft(run: &mut Run, at: usize) -> Result<(), String> {
    let has_note = |run: &Run| {
        let mut has_note = false;
        let mut visit = |key: &[u8], _: &[u8]| {
            has_note = key.starts_with(b"draft/");
            ControlFlow::Break(())
        };
        run.machines[at].disk.scan(Keyspace::Meta, b"draft/", None, &mut visit).is_ok() && has_note
    };
    ensure(run.wait(1_000, has_note)?, "setup failed: no draft was logged")
}

/// Only one voter has the write, and then both voters lose power. The first home is merely killed.
fn the_first_home_cannot_store_an_accepted_draft() -> Result<(), String> {
    let mut run = without_fsyncs(3)?;
    let homes = run.preference_list("k");
    run.begin(&Fault::Slow(homes[0], homes[1], 40));
    cut_power(&mut run, homes[2], 0);
    run.pass(4_000)?;
    run.sync_disks()?;
    let written = run.send_all(homes[0], multi("SET k new, SET {k}2 new"));
    await_draft(&mut run, homes[0])?;
    run.machines[homes[0]].disk.set_failing(true);
    let is_acknowledged = !run.reply(&written)?.is_error();
    run.begin(&Fault::Down(homes[0], End::Crashed(0.0)));
    run.machines[homes[0]].disk.set_failing(false);
    cut_power(&mut run, homes[1], usize::MAX);
    settle(&mut run, &["k"])?;
    run.pass(3_000)?;
    ensure(!is_acknowledged || run.ask(homes[2], &["GET", "k"])? != Value::Nil, "an acknowledged write was lost")
}

/// Two home nodes are killed in turn, each with a draft of one key. The third then loses power.
fn with_rival_drafts(are_forwarded: bool) -> Result<(Run, Vec<usize>), String> {
    let mut run = without_fsyncs(3)?;
    let homes = run.preference_list("k");
    run.ask(homes[0], &["SET", "k", "old"])?;
    [(0, 1), (0, 2), (1, 2)].into_iter().for_each(|(one, other)| run.begin(&Fault::Slow(homes[one], homes[other], 40)));
    run.pass(2_000)?;
    run.sync_disks()?;
    // The origin is killed too, so that it does not repeat its request.
    for &first in &homes[..2] {
        let origin = if are_forwarded { homes[2] } else { first };
        run.send_all(origin, multi(&format!("APPEND k {first}, SET {{k}}2 {first}")));
        await_draft(&mut run, first)?;
        [first, homes[2]].into_iter().for_each(|at| run.begin(&Fault::Down(at, End::Crashed(0.0))));
        boot(&mut run, &homes[2..])?;
        run.pass(4_000)?;
    }
    cut_power(&mut run, homes[2], usize::MAX);
    boot(&mut run, &homes)?;
    if are_forwarded {
        run.pass(10_000)?;
        ensure(run.ask(homes[2], &["GET", "k"]).is_err(), "a write that may have been acknowledged was given up")?;
    }
    Ok((run, homes))
}

/// Waits until both rivals are decided, and checks the values of their two keys.
fn rivals_leave(mut run: Run, expected: [Option<&str>; 2]) -> Result<(), String> {
    settle(&mut run, &["k", "{k}2"])?;
    let is_decided = |run: &Run| (0..3).all(|at| !node(run, at).participant.has_lost_drafts());
    ensure(run.wait(10_000, is_decided)?, "the drafts wait for each other")?;
    run.pass(10_000)?;
    ["k", "{k}2"].into_iter().zip(expected).try_for_each(|(key, expected)| {
        let found = run.ask(0, &["GET", key])?;
        ensure(found == expected.map_or(Value::Nil, |text| Value::Bulk(text.into())), &format!("{key} is {found}"))
    })
}

/// Neither draft was acknowledged, so one gives way, and the other may then be stored.
fn rival_drafts_were_not_forwarded() -> Result<(), String> {
    let (mut run, homes) = with_rival_drafts(false)?;
    run.pass(10_000)?;
    let writer = run.ask(homes[2], &["GET", "{k}2"]).map_err(|why| format!("the drafts wait for each other: {why}"))?;
    let writer = (writer != Value::Nil).then(|| writer.text());
    rivals_leave(run, [Some(&format!("old{}", writer.as_deref().unwrap_or_default())), writer.as_deref()])
}

/// The first home dies with a draft that no voter has. Its origin cannot repeat the request, because the other voter is
/// unsure.
fn a_voter_loses_power_after_a_request_was_refused() -> Result<(), String> {
    let (mut run, homes) = with_an_unsure_voter()?;
    let written = run.send(homes[1], &["APPEND", "k", "refused"]);
    run.pass(32)?;
    run.begin(&Fault::Down(homes[0], End::Crashed(0.0)));
    let is_refused = run.reply(&written)?.to_string().contains("nothing was changed");
    cut_power(&mut run, homes[2], 0);
    boot(&mut run, &homes[2..])?;
    settle(&mut run, &["k"])?;
    run.pass(3_000)?;
    ensure(!is_refused || run.ask(homes[1], &["GET", "k"])? == Value::Nil, "a write that was refused has taken effect")
}

/// A node that is alone cannot check its clock, by which the key has expired when the script starts.
fn a_clock_is_corrected_while_a_script_waits() -> Result<(), String> {
    let mut run = with_defaults(3)?;
    let homes = run.preference_list("k");
    run.ask(0, &["SET", "k", "kept", "EX", "1800"])?;
    run.sync_disks()?;
    homes[1..].iter().for_each(|node| run.begin(&Fault::Down(*node, End::Crashed(0.0))));
    let hold = Fault::Hold(homes[0], homes[1]);
    run.begin(&hold);
    run.begin(&Fault::Jump(homes[1], 86_400_000));
    boot(&mut run, &homes[1..2])?;
    let appended = run.send(homes[1], &["EVAL", "return redis.call('APPEND', 'k', '+')", "0"]);
    run.pass(100)?;
    run.begin(&Fault::Jump(homes[1], 0));
    run.end(&hold);
    let reply = run.reply(&appended)?;
    let value = run.ask(homes[1], &["GET", "k"])?.text();
    ensure(value == if reply.is_error() { "kept" } else { "kept+" }, &format!("the script has left {value}: {reply}"))
}

fn the_only_copy_of_a_lock_is_far_away() -> Result<(), String> {
    let mut run = without_fsyncs(3)?;
    let homes = run.preference_list("lock");
    run.ask(homes[0], &["SET", "lock", "ann", "NX"])?;
    run.pass(50)?;
    for near in &homes[..2] {
        cut_power(&mut run, *near, usize::MAX);
        run.begin(&Fault::Slow(*near, homes[2], 150));
    }
    boot(&mut run, &homes[..2])?;
    for _ in 0..200 {
        if let Ok(reply) = run.ask(homes[0], &["SET", "lock", "bob", "NX"]) {
            return ensure(reply == Value::Nil, "the lock was granted twice");
        }
    }
    Err("transactions did not resume".to_owned())
}

fn a_stale_node_boots_beside_one_that_has_lost_power() -> Result<(), String> {
    let mut run = without_fsyncs(3 + 2 * (TIMING.get() as usize % 2))?;
    let homes = run.preference_list("{k}");
    let [rebooted, complete, stale] = [homes[0], homes[1], homes[2]];
    // A transaction leaves its writes only at home nodes.
    run.begin(&Fault::Down(stale, End::Stopped));
    run.pass(4_000)?;
    run.ask(complete, &["MSETNX", "{k}", "paid", "{k}2", "paid"])?;
    run.pass(50)?;
    cut_power(&mut run, rebooted, usize::MAX);
    run.begin(&Fault::Down(complete, End::Crashed(0.0)));
    boot(&mut run, &[rebooted, stale])?;
    run.pass(2_000)?;
    for command in ["GET {k}", "APPEND {k} +", "SETNX {k} new", "MSET {k} 1 {k}2 2"] {
        for at in [rebooted, stale] {
            let awaited = run.send_all(at, commands(&[command]));
            let reply = run.reply(&awaited)?;
            ensure(
                reply.is_error() && reply.error().starts_with("UNAVAILABLE"),
                &format!("{command} at {at}: {reply:?}"),
            )?;
        }
    }
    ensure(node(&run, rebooted).participant.depends_on_peers(), "the rebooted node is ready")?;
    settle(&mut run, &["{k}"])?;
    ensure(run.ask(stale, &["APPEND", "{k}", "+"])? == Value::Integer(5), "the write is lost")
}

/// The node's configuration says `always`, but an operator had turned its fsyncs off. It waits for as long as it takes.
fn a_node_that_has_lost_writes_boots_with_the_default() -> Result<(), String> {
    let plan = Plan { nodes: 3, appendfsync: "always", sloppy: true, exchange_ms: 3_600_000, ..Plan::draw(0) };
    let mut run = Run::new(Plan { doubled: 0, faults: Vec::new(), ..plan })?;
    run.ask(0, &["DYN.STABLE", "20000"])?;
    let [rebooted, complete, stale] = [0, 1, 2];
    run.ask(rebooted, &["CONFIG", "SET", "appendfsync", "no"])?;
    run.begin(&Fault::Down(stale, End::Stopped));
    run.pass(4_000)?;
    run.ask(complete, &["SET", "k", "paid"])?;
    cut_power(&mut run, rebooted, usize::MAX);
    run.begin(&Fault::Down(complete, End::Crashed(0.0)));
    boot(&mut run, &[rebooted, stale])?;
    for pause_ms in [2_000, 35_000] {
        run.pass(pause_ms)?;
        let awaited = run.send(stale, &["APPEND", "k", "+"]);
        let reply = run.reply(&awaited)?;
        ensure(reply.is_error() && reply.error().starts_with("UNAVAILABLE"), &format!("APPEND returned {reply:?}"))?;
    }
    settle(&mut run, &["k"])?;
    ensure(run.ask(stale, &["APPEND", "k", "+"])? == Value::Integer(5), "the write is lost")
}

/// The first home node has lost the write, and the nearest one has never received it.
fn a_rebooted_node_edits_beside_a_lagging_one() -> Result<(), String> {
    let mut run = without_fsyncs(3)?;
    let homes = run.preference_list("k");
    let [rebooted, complete, lagging] = [homes[0], homes[1], homes[2]];
    run.machines.iter().for_each(|machine| machine.lags.set(true));
    run.begin(&Fault::Down(lagging, End::Stopped));
    run.pass(4_000)?;
    run.ask(rebooted, &["APPEND", "k", "paid"])?;
    run.pass(50)?;
    cut_power(&mut run, rebooted, usize::MAX);
    run.begin(&Fault::Slow(rebooted, complete, 150));
    boot(&mut run, &[lagging])?;
    run.pass(2_000)?;
    boot(&mut run, &[rebooted])?;
    for _ in 0..200 {
        if let Ok(length) = run.ask(rebooted, &["APPEND", "k", "+"]) {
            return ensure(length.integer() >= 5, "the write is hidden");
        }
    }
    Err("writes did not resume".to_owned())
}

fn a_node_boots_with_a_fast_clock_while_another_is_down() -> Result<(), String> {
    let mut run = with_defaults(3)?;
    let homes = run.preference_list("session");
    let [fast, correct, absent] = [homes[0], homes[1], homes[2]];
    run.ask(correct, &["SET", "session", "ann", "EX", "600"])?;
    run.pass(2_000)?;
    (0..3).for_each(|at| run.begin(&Fault::Down(at, End::Stopped)));
    run.pass(1_000)?;
    run.begin(&Fault::Jump(fast, 7_200_000));
    boot(&mut run, &[fast, correct])?;
    run.pass(15_000)?;
    run.begin(&Fault::Jump(fast, 0));
    boot(&mut run, &[absent])?;
    run.pass(5_000)?;
    ensure(run.ask(absent, &["EXISTS", "session"])? == Value::Integer(1), "a live session was deleted")
}

/// With weak quorums, an unsure node counts without comparing its copy. Its new entry must not replace the lost one.
fn a_node_loses_an_increment_and_takes_another() -> Result<(), String> {
    let mut run = without_fsyncs(3)?;
    let homes = run.preference_list("count");
    run.ask(homes[0], &["DYN.DATABASE", "0", "R", "1", "W", "1"])?;
    run.pass(5_000)?;
    run.ask(homes[0], &["INCR", "count"])?;
    run.pass(50)?;
    run.sync_disks()?;
    run.ask(homes[0], &["INCRBY", "count", "10"])?;
    run.pass(50)?;
    let partition = Fault::Split(vec![homes[2]]);
    run.begin(&partition);
    homes[..2].iter().for_each(|near| cut_power(&mut run, *near, usize::MAX));
    boot(&mut run, &homes[..2])?;
    run.pass(3_000)?;
    run.ask(homes[0], &["INCRBY", "count", "100"])?;
    run.end(&partition);
    settle(&mut run, &["count"])?;
    let count = run.ask(homes[2], &["GET", "count"])?;
    ensure(count == Value::Bulk(b"111".to_vec()), &format!("increments of 1, 10 and 100 add up to {count:?}"))
}

/// The machine that boots last after a blackout is the only one whose disk has the write.
fn self_healing_misses_the_only_copy() -> Result<(), String> {
    let mut run = without_fsyncs(3)?;
    let homes = run.preference_list("k");
    run.pass(3_000)?;
    run.ask(homes[0], &["SET", "k", "paid"])?;
    (0..3).for_each(|at| cut_power(&mut run, at, if at == homes[0] { 0 } else { usize::MAX }));
    boot(&mut run, &homes[1..])?;
    for at in &homes[1..] {
        run.ask(*at, &["CONFIG", "SET", "auto-forget-after-ms", "2000", "auto-forget-below-n", "yes"])?;
    }
    run.pass(15_000)?;
    run.end(&Fault::Down(homes[0], End::Stopped));
    run.pass(5_000)?;
    ensure(run.ask(homes[1], &["EXISTS", "k"])? == Value::Integer(1), "the write is lost")
}

/// Two unrelated transactions share a group. Only an acceptor that is no home node of the second one keeps its log.
fn a_vote_outlives_the_transaction_that_it_builds_on() -> Result<(), String> {
    let mut run = without_fsyncs(5)?;
    let homes = run.preference_list("{pair}");
    let (executor, acceptor) = (homes[0], homes[3]);
    let suits = |key: &String| [executor, acceptor].iter().all(|at| run.preference_list(key)[..3].contains(at));
    let other = (0..200).map(|at| format!("other{at}")).find(suits).ok_or("setup failed: no key suits")?;
    node(&run, executor).routing.set_enabled(false);
    run.ask(executor, &["MSET", "{pair}a", "1", "{pair}b", "1"])?;
    homes[1..].iter().for_each(|peer| run.begin(&Fault::Slow(executor, *peer, 40)));
    // Both transactions queue behind the reader.
    for lines in [&format!("GET {other}, GET {{pair}}b"), &format!("SETNX {other} v"), "APPEND {pair}b marker"] {
        run.send_all(executor, multi(lines));
        run.pass(30)?;
    }
    run.wait(1_000, |run| {
        let mut has_vote = false;
        let mut visit = |_: &[u8], note: &[u8]| {
            has_vote |= String::from_utf8_lossy(note).contains("marker");
            ControlFlow::Continue(())
        };
        run.machines[acceptor].disk.scan(Keyspace::Meta, b"transaction/", None, &mut visit).is_ok() && has_vote
    })?;
    (0..5).for_each(|at| cut_power(&mut run, at, if at == acceptor { 0 } else { usize::MAX }));
    settle(&mut run, &["{pair}a", "{pair}b"])?;
    ensure(run.ask(0, &["EXISTS", "{pair}a", "{pair}b"])?.integer() != 1, "half of the MSET is left")
}

/// Runs a history with several seeds, which it reads from [`TIMING`].
fn with_seeds(count: u64, history: History) {
    let from = variable("SIMULATION_FROM").unwrap_or(0);
    for seed in from..from + variable("SIMULATION_SEEDS").unwrap_or(count) {
        TIMING.set(seed);
        assert_eq!(with_logging(|| run_history(history, None)), Ok(()), "seed {seed}");
    }
}

/// Sends transfers between random accounts until the node fails or `is_over` is set.
async fn transfer(node: usize, accounts: Vec<String>, seed: u64, is_over: Rc<Cell<bool>>) -> turmoil::Result {
    let (mut connection, mut random) = (Connection::open((name(node), PORT)).await?, StdRng::seed_from_u64(seed));
    while !is_over.get() {
        let [from, to] = [(); 2].map(|()| &accounts[random.random_range(0..accounts.len())]);
        let amount = random.random_range(1..1_000_000);
        let lines = multi(&format!("GET {from}, DECRBY {from} {amount}, INCRBY {to} {amount}"));
        if connection.ask_all(&lines).await.is_err() {
            break;
        }
    }
    Ok(())
}

#[test]
fn transfers_stay_whole_when_any_nodes_lose_power() {
    with_seeds(12, || {
        let (mut random, nodes) = (StdRng::seed_from_u64(TIMING.get()), 3 + TIMING.get() as usize % 3);
        let (mut run, is_over) = (with_defaults(nodes)?, Rc::new(Cell::new(false)));
        let accounts: Vec<String> = (0..12).map(|at| format!("{{bank{}}}{at}", at / 3)).collect();
        // Transfers within one bank are not fsynced.
        let banks = accounts.chunks(if random.random_bool(0.5) { 3 } else { accounts.len() });
        for (client, bank) in banks.cycle().take(6).enumerate() {
            run.spawn_client(transfer(client % nodes, bank.to_vec(), random.random(), is_over.clone()));
        }
        run.pass(random.random_range(1_500..2_500))?;
        is_over.set(true);
        let spared = if random.random_bool(0.5) { 0 } else { random.random_range(0..(1 << nodes) - 1) };
        (0..nodes).filter(|at| (spared >> at) & 1 == 0).for_each(|at| run.begin(&Fault::Down(at, End::Crashed(1.0))));
        settle(&mut run, &accounts)?;
        let reads: Vec<String> = accounts.iter().map(|account| format!("INCRBY {account} 0")).collect();
        let awaited = run.send_all(0, multi(&reads.join(", ")));
        let balances: Vec<i64> = run.reply(&awaited)?.items().iter().map(Value::integer).collect();
        ensure(balances.iter().any(|balance| *balance != 0), "no transfer has survived")?;
        ensure(balances.iter().sum::<i64>() == 0, &format!("the balances do not add up: {balances:?}"))
    });
}

#[test]
fn rebooted_nodes_wait_for_an_absent_one_if_it_may_have_the_only_copy() {
    with_seeds(2, || {
        let (mut run, dw) = (without_fsyncs(3)?, TIMING.get() % 2);
        run.ask(0, &["DYN.DATABASE", "0", "DW", &dw.to_string()])?;
        run.ask(0, &["SET", "order", "paid"])?;
        run.pass(50)?;
        (0..3).for_each(|at| cut_power(&mut run, at, if at == 2 { 0 } else { usize::MAX }));
        boot(&mut run, &[0, 1])?;
        for pause_ms in [2_000, 30_000] {
            run.pass(pause_ms)?;
            let reply = run.ask(0, &["SETNX", "order", "new"]).ok();
            ensure(reply == (dw > 0).then_some(Value::Integer(0)), &format!("with DW {dw}, SETNX returned {reply:?}"))?;
        }
        settle(&mut run, &["order"])?;
        ensure(run.ask(0, &["SETNX", "order", "new"])? == Value::Integer(0), "the write is lost")?;
        ensure(run.wait(20_000, |run| !node(run, 0).participant.is_unsure())?, "the node stays unsure")
    });
}

#[test]
fn forwarded_rival_drafts_wait_until_one_of_their_nodes_is_rebuilt() {
    with_seeds(2, || {
        let (mut run, homes) = with_rival_drafts(true)?;
        run.begin(&Fault::Down(homes[1], End::Wiped));
        run.pass(1_000)?;
        let writer = homes[0].to_string();
        rivals_leave(run, [Some(&format!("old{writer}")), Some(&writer)])
    });
}

#[test]
fn forwarded_rival_drafts_give_way_to_a_direct_write() {
    with_seeds(2, || {
        let (mut run, homes) = with_rival_drafts(true)?;
        run.ask(homes[2], &["DYN.SET", "k", "chosen"])?;
        rivals_leave(run, [Some("chosen"), None])
    });
}

#[test]
fn a_node_that_was_stopped_cannot_vouch_for_one_that_has_lost_power() {
    with_seeds(2, a_stale_node_boots_beside_one_that_has_lost_power);
}

/// The write-only transactions run unisolated on the side without a majority, and may overtake the others' locks.
#[test]
fn forwarded_transactions_stay_whole_beside_unisolated_ones_in_a_partition() {
    with_seeds(6, || {
        let (mut random, mut run) = (StdRng::seed_from_u64(TIMING.get()), with_anti_entropy(5, 1_000)?);
        let keys = ["stream", "count", "set"].map(|name| format!("{name}{}", TIMING.get()));
        let [stream, count, set] = &keys;
        let members: Vec<String> = (0..100).map(|at| format!("{at:0100}")).collect();
        let filled =
            run.send_all(0, commands(&[format!("SET {count} 0"), format!("SADD {set} {}", members.join(" "))]));
        succeed(&mut run, &filled)?;
        let first = random.random_range(0..5);
        let (partition, mut sent) = (Fault::Split(vec![first, (first + random.random_range(1..5)) % 5]), Vec::new());
        for at in 0..30 {
            let lines = format!("XADD {stream} * n {at}, INCRBY {count} {}, SADD {set} {at}", 1 << at);
            sent.push(run.send_all(at % 5, multi(&lines)));
            let merging = format!("INCRBY {count} {}, SADD {set} other{at}", 1 << 30);
            sent.push(run.send_all(random.random_range(0..5), multi(&merging)));
            run.pass(random.random_range(0..if at <= 10 { 60 } else { 500 }))?;
            if at == 10 {
                run.begin(&partition);
            }
        }
        run.end(&partition);
        ensure(run.wait(30_000, |_| sent.iter().all(|reply| reply.borrow().is_some()))?, "a client got no reply")?;
        settle(&mut run, &keys)?;
        let (entries, members) = (run.ask(0, &["XRANGE", stream, "-", "+"])?, run.ask(0, &["SMEMBERS", set])?);
        let bits = run.ask(0, &["INCRBY", count, "0"])?.integer();
        ensure(!entries.items().is_empty(), "no transaction has committed")?;
        (0..30).try_for_each(|at| {
            let found = [
                entries.items().iter().any(|entry| entry.items()[1].items()[1].text() == at.to_string()),
                (bits >> at) & 1 == 1,
                members.items().iter().any(|member| member.text() == at.to_string()),
            ];
            let has_failed = sent[2 * at].borrow().as_ref().is_some_and(Value::is_error);
            ensure(found == [true; 3] || (has_failed && found == [false; 3]), &format!("transaction {at}: {found:?}"))
        })
    });
}
