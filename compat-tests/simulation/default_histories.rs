//! Scripted histories in which a Redis command has to give the right answer or an error, with default settings.

use crate::faults::{End, Fault};
use crate::harness::resp::Value;
use crate::histories::{History, run_history, with_anti_entropy, with_defaults};
use crate::round_trips::commands;
use crate::run::{Run, TIMING};
use dynamis::domain::fault_injection::Mutation;
use dynamis::domain::key::StorageKey;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::ExpiryIsNoWrite, a_read_finds_an_expired_key),
    (Mutation::IncrementsAreNoVersions, a_merge_has_not_seen_an_increment),
    (Mutation::CountsReplaced, both_sides_of_a_partition_increment),
    (Mutation::UnawarePeersAreServed, a_swap_cannot_reach_one_node),
    (Mutation::CommitForgetsFlush, || the_executor_of_a_flush_dies(1_000).map(drop)),
    (Mutation::ScansSeeHalfCommits, a_key_is_renamed_during_scans),
];

fn expect(run: &mut Run, node: usize, line: &str, expected: &str) -> Result<(), String> {
    let reply = run.ask(node, &Vec::from_iter(line.split(' ')))?.to_string();
    if reply == expected { Ok(()) } else { Err(format!("{line} returned {reply} instead of {expected}")) }
}

/// Increments merge only where no majority orders them, so this history gives the defaults up for weak quorums.
fn both_sides_of_a_partition_increment() -> Result<(), String> {
    let mut run = with_anti_entropy(3, 500)?;
    run.ask(0, &["SET", "n", "100"])?;
    ["R", "W"].into_iter().try_for_each(|quorum| run.set_option("0", quorum, "1"))?;
    run.pass(2_000)?;
    let split = Fault::Split(vec![2]);
    run.begin(&split);
    run.pass(6_000)?;
    run.ask(0, &["INCRBY", "n", "1"])?;
    run.ask(2, &["INCRBY", "n", "10"])?;
    run.end(&split);
    run.pass(10_000)?;
    (0..3).try_for_each(|node| expect(&mut run, node, "INCRBY n 0", ":111"))
}

fn a_read_finds_an_expired_key() -> Result<(), String> {
    let mut run = with_defaults(5)?;
    run.ask(0, &["SET", "session", "v", "PX", "300"])?;
    run.pass(310)?;
    expect(&mut run, 1, "EXISTS session", &Value::Integer(0).to_string())?;
    run.pass(20)?;
    // A copy that is left would be live again for a node whose clock is slower, or is set back.
    let copies =
        run.machines.iter().filter_map(|machine| machine.latest_node()?.local(&StorageKey::any(0, b"session")).ok());
    match copies.filter(|copy| copy.shown(0).is_some()).count() {
        0 => Ok(()),
        left => Err(format!("{left} nodes could still bring the session back")),
    }
}

fn a_merge_has_not_seen_an_increment() -> Result<(), String> {
    let mut run = with_defaults(5)?;
    run.ask(0, &["SET", "k", "1"])?;
    let context = run.ask(1, &["DYN.GET", "k"])?.items()[0].text().to_string();
    run.ask(2, &["INCR", "k"])?;
    run.ask(3, &["DYN.SET", "k", "10", "CONTEXT", &context])?;
    run.ask(4, &["APPEND", "k", "0"])?;
    let mut values =
        Vec::from_iter(run.ask(0, &["DYN.GET", "k"])?.items()[1].items().iter().map(|value| value.text().to_string()));
    values.sort();
    if values == ["100", "2"] { Ok(()) } else { Err(format!("the siblings are {values:?}")) }
}

fn a_swap_cannot_reach_one_node() -> Result<(), String> {
    let mut run = with_defaults(3)?;
    run.ask(0, &["SET", "k", "old"])?;
    run.begin(&Fault::Cut(0, 2));
    run.pass(5_000 + 17 * TIMING.get())?;
    run.ask(0, &["SWAPDB", "0", "1"])?;
    let read = run.send(2, &["GET", "k"]);
    let reply = run.reply(&read)?;
    if reply != Value::Nil && !reply.is_error() {
        return Err(format!("the old database answered with {reply}"));
    }
    run.pass(300)?;
    expect(&mut run, 2, "GET k", &Value::Nil.to_string())
}

/// Returns whether the transaction has committed.
fn the_executor_of_a_flush_dies(after_ms: u64) -> Result<bool, String> {
    let mut run = with_defaults(5)?;
    run.ask(0, &["MSET", "old1", "v", "old2", "v", "kept", "old"])?;
    run.pass(100)?;
    let _reply = run.send_all(0, commands(&["MULTI", "FLUSHDB", "MSET new1 v new2 v kept new", "EXEC"]));
    run.pass(after_ms)?;
    run.begin(&Fault::Down(0, End::Crashed(0.0)));
    run.pass(5_000)?;
    let mut keys = Vec::from_iter(run.ask(1, &["KEYS", "*"])?.items().iter().map(|key| key.text().to_string()));
    keys.sort();
    match (&keys.join(" ")[..], &run.ask(2, &["GET", "kept"])?.text()[..]) {
        ("kept old1 old2", "old") => Ok(false),
        ("kept new1 new2", "new") => Ok(true),
        state => Err(format!("a crash after {after_ms} ms has left {state:?}")),
    }
}

#[test]
fn a_flush_in_a_transaction_is_whole_whenever_its_node_dies() {
    let history = || {
        let outcomes = (0..60).step_by(2).map(the_executor_of_a_flush_dies).collect::<Result<Vec<bool>, _>>()?;
        assert!(outcomes.contains(&false) && outcomes.contains(&true), "the crashes missed the commit: {outcomes:?}");
        Ok(())
    };
    run_history(history, None).unwrap();
}

fn a_key_is_renamed_during_scans() -> Result<(), String> {
    let mut run = with_defaults(5)?;
    (1..5).for_each(|node| run.begin(&Fault::Slow(0, node, 3 * node as u64)));
    run.ask(0, &["SET", "key0", "v"])?;
    run.pass(2_000)?;
    for round in 0..120 {
        let scan = if round % 2 == 0 { &["DBSIZE"][..] } else { &["KEYS", "*"] };
        let (old, new) = (format!("key{round}"), format!("key{}", round + 1));
        let rename = run.send(1 + round as usize % 4, &["RENAME", &old, &new]);
        run.pass(round % 30 + TIMING.get())?;
        let found = run.ask(0, scan)?;
        assert_eq!(run.reply(&rename)?.text(), "OK");
        match found {
            Value::Integer(1) => {}
            Value::Array(keys) if keys.len() == 1 => {}
            reply => return Err(format!("a scan returned {reply}")),
        }
    }
    Ok(())
}
