//! Scripted histories for the rules that make a transaction in one round safe.

use crate::faults::{End, Fault};
use crate::harness::resp::Value;
use crate::histories::{History, run_history, with_defaults};
use crate::round_trips::{ROUND_TRIP_MS, cluster, commands, count};
use crate::run::Run;
use dynamis::domain::fault_injection::Mutation;
use dynamis::domain::key::StorageKey;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::DraftBaseUnchecked, the_first_home_has_missed_a_lock),
    (Mutation::VotesWithoutAcceptance, the_first_home_has_missed_a_lock),
    (Mutation::DraftBaseUnchecked, the_first_home_has_missed_an_undeclared_key),
    (Mutation::ConfirmsOtherCopy, a_reader_has_missed_a_write),
    (Mutation::ConfirmsLockedCopy, a_reader_asks_a_node_that_has_only_voted),
    (Mutation::ReadsIgnoreLoggedDraft, || read_after_early_reply(&["SET k new"], false)),
    (Mutation::ReadsIgnoreLoggedDraft, || read_after_early_reply(TRANSACTION, false)),
    (Mutation::LoggedDraftsForgotten, || read_after_early_reply(&["SET k new"], true)),
    (Mutation::LoggedDraftsForgotten, || read_after_early_reply(TRANSACTION, true)),
    (Mutation::DraftsNearDeadline, || [30, 45, 60].into_iter().try_for_each(a_voter_fails_just_before_a_deadline)),
];

const TRANSACTION: &[&str] = &["MULTI", "SET {k}other new", "SET k new", "EXEC"];

/// The second home node acknowledges a write that no other node has stored, and then falls silent.
fn read_after_early_reply(write: &[&str], restarts: bool) -> Result<(), String> {
    let mut run = cluster(4)?;
    let nodes = run.preference_list("k");
    count(&mut run, nodes[0], &["SET k old"])?;
    let unheard = if restarts { Fault::CutOneWay(nodes[0], nodes[2]) } else { Fault::Hold(nodes[0], nodes[2]) };
    run.begin(&unheard);
    let written = run.send_all(nodes[1], commands(write));
    assert!(run.wait(3 * ROUND_TRIP_MS / 2, |_| written.borrow().is_some())?, "the reply is not early");
    if restarts {
        run.end(&unheard);
    }
    run.begin(&Fault::Split(vec![nodes[1]]));
    if restarts {
        let crash = Fault::Down(nodes[0], End::Crashed(0.0));
        run.begin(&crash);
        run.end(&crash);
        run.pass(5_000)?;
    }
    let read = run.send(nodes[3], &["GET", "k"]);
    if !restarts {
        run.pass(4 * ROUND_TRIP_MS)?;
        run.end(&unheard);
    }
    match run.reply(&read)? {
        Value::Bulk(value) if value == b"new" => Ok(()),
        read => Err(format!("GET returned {read} after an acknowledged write")),
    }
}

/// Half of the nodes die while transactions on other keys are waiting for them.
#[test]
fn transaction_depends_only_on_its_own_home_nodes() {
    let history = || {
        let mut run = cluster(6)?;
        let homes = run.preference_list("k");
        let others = Vec::from_iter((0..60).map(|at| format!("MULTI;INCR other{at};EXEC")));
        let busy = Vec::from_iter(
            others.iter().map(|lines| run.send_all(homes[0], commands(&Vec::from_iter(lines.split(';'))))),
        );
        let own = run.send_all(homes[0], commands(&["MULTI", "INCR k", "INCR {k}n", "EXEC"]));
        run.pass(ROUND_TRIP_MS / 4)?;
        homes[3..].iter().for_each(|node| run.begin(&Fault::Down(*node, End::Crashed(0.0))));
        assert_eq!(run.reply(&own)?.to_string(), "[:1, :1]");
        for (node, expected) in homes[..3].iter().zip(2..) {
            let (trips, reply) = count(&mut run, *node, &["MULTI", "INCR k", "INCR {k}n", "EXEC"])?;
            assert_eq!((trips, reply.to_string()), (1, format!("[:{expected}, :{expected}]")));
        }
        drop(busy);
        Ok(())
    };
    run_history(history, None).unwrap();
}

fn the_first_home_has_missed_a_lock() -> Result<(), String> {
    lock_twice(&["SETNX", "lock", "second"])
}

fn the_first_home_has_missed_an_undeclared_key() -> Result<(), String> {
    lock_twice(&["EVAL", "return redis.call('SETNX', 'lock', 'second')", "1", "{lock}declared"])
}

fn lock_twice(second: &[&str]) -> Result<(), String> {
    let mut run = with_defaults(3)?;
    let nodes = run.preference_list("lock");
    for node in 0..3 {
        run.ask(node, &["DYN.BACKGROUND", "PAUSE", "exchange"])?;
    }
    let cut = Fault::Split(vec![nodes[0]]);
    run.begin(&cut);
    run.pass(4_000)?;
    let first = run.ask(nodes[1], &["SETNX", "lock", "first"])?;
    run.end(&cut);
    run.pass(5_000)?;
    // This gives the first home node its leases.
    run.ask(nodes[0], &["SET", "{lock}other", "v"])?;
    match (first, run.ask(nodes[0], second)?) {
        (Value::Integer(1), Value::Integer(0)) => Ok(()),
        (first, second) => Err(format!("two SETNX of one key returned {first} and {second}")),
    }
}

fn a_reader_has_missed_a_write() -> Result<(), String> {
    read_after_unseen_write(&["SET {k}a new"])
}

fn a_reader_asks_a_node_that_has_only_voted() -> Result<(), String> {
    read_after_unseen_write(&["MULTI", "SET {k}a new", "EXEC"])
}

/// The third home node hears nothing of a write, and the second nothing after it has accepted that write.
fn read_after_unseen_write(write: &[&str]) -> Result<(), String> {
    let mut run = cluster(3)?;
    let nodes = run.preference_list("k");
    count(&mut run, nodes[0], &["SET {k}a old", "SET {k}b old"])?;
    // Only a transaction that locks its keys first leaves a vote.
    run.machines[nodes[0]].latest_node().expect("the node is running").routing.set_enabled(false);
    run.begin(&Fault::Hold(nodes[0], nodes[2]));
    let written = run.send_all(nodes[0], commands(write));
    assert!(!matches!(run.reply(&written)?, Value::Error(_)));
    run.begin(&Fault::Hold(nodes[0], nodes[1]));
    match run.ask(nodes[2], &["MGET", "{k}a", "{k}b"])?.to_string() {
        read if read.contains(r#""new""#) => Ok(()),
        read => Err(format!("MGET returned {read} after an acknowledged write")),
    }
}

#[test]
fn what_changes_nothing_takes_one_round_trip_at_every_home_node() {
    for history in [|| check_unlocked(3), || check_unlocked(5)] {
        run_history(history, None).unwrap();
    }
}

fn check_unlocked(nodes: usize) -> Result<(), String> {
    let mut run = cluster(nodes)?;
    count(&mut run, 0, &["SET {k}a 1", "SADD {k}s x", "SADD {k}t x"])?;
    let rows = [
        (&["MGET {k}a {k}b"][..], r#""1""#),
        (&["SINTER {k}s {k}t"], r#"["x"]"#),
        (&["SETNX {k}a 2"], ":0"),
        (&["MULTI", "GET {k}a", "SCARD {k}s", "EXEC"], ":1]"),
        (&["EVAL_RO return(redis.call('GET','{k}a')) 0"], r#""1""#),
    ];
    for node in run.preference_list("k").into_iter().take(3) {
        for (lines, expected) in rows {
            let (trips, reply) = count(&mut run, node, lines)?;
            assert!(trips == 1 && reply.to_string().contains(expected), "{lines:?} at n{node}: {trips} trips, {reply}");
        }
    }
    Ok(())
}

#[test]
fn garbage_that_only_the_executor_has_collected_costs_no_round_trip() {
    let history = || {
        let mut run = cluster(3)?;
        let nodes = run.preference_list("k");
        for node in 0..3 {
            run.ask(node, &["DYN.BACKGROUND", "PAUSE", "exchange"])?;
            if node != nodes[0] {
                run.ask(node, &["DYN.BACKGROUND", "PAUSE", "reap"])?;
            }
        }
        count(&mut run, nodes[0], &["SET k first", "DEL k"])?;
        let siblings = |run: &Run, node: usize| {
            let node = run.machines[node].node.borrow();
            node.as_ref().unwrap().local(&StorageKey::any(0, b"k")).unwrap().siblings.len()
        };
        assert!(run.wait(60_000, |run| siblings(run, nodes[0]) == 0)?);
        // This renews the leases.
        count(&mut run, nodes[0], &["SET {k}other v"])?;
        assert_eq!([1, 2].map(|place| siblings(&run, nodes[place])), [1, 1]);
        assert_eq!(count(&mut run, nodes[0], &["SETNX k second"])?, (1, Value::Integer(1)));
        assert_eq!(run.ask(nodes[2], &["GET", "k"])?.text(), "second");
        Ok(())
    };
    run_history(history, None).unwrap();
}

/// Another client may have seen the key expire before the confirmation, which is when the read takes effect.
#[test]
fn key_that_expires_before_its_confirmation_is_read_again() {
    let history = || {
        let mut run = cluster(3)?;
        count(&mut run, 0, &["SET k v PX 1000"])?;
        let left = run.ask(0, &["PTTL", "k"])?.integer() as u64;
        run.pass(left - 25)?;
        assert_eq!(run.ask(0, &["EXISTS", "k", "other"])?, Value::Integer(0));
        Ok(())
    };
    run_history(history, None).unwrap();
}

/// The transaction would reach the other voter only after the deadline.
fn a_voter_fails_just_before_a_deadline(lead_ms: u64) -> Result<(), String> {
    let mut run = cluster(3)?;
    let nodes = run.preference_list("k");
    count(&mut run, nodes[0], &["SET k v PX 1000"])?;
    let left = run.ask(nodes[0], &["PTTL", "k"])?.integer() as u64;
    // Some of that time has passed before the reply of `PTTL`.
    run.pass(left - lead_ms)?;
    [nodes[0], nodes[2]].into_iter().for_each(|other| run.begin(&Fault::Hold(other, nodes[1])));
    let extended = run.send_all(nodes[0], commands(&["MULTI", "PERSIST k", "EXEC"]));
    match run.reply(&extended)? {
        Value::Error(why) => Err(format!("one failed node has caused {why}")),
        _ => Ok(()),
    }
}

/// The transaction finds the key live, but its proposal reaches the other nodes only after they have reported it absent.
#[test]
fn key_that_was_seen_expired_is_not_extended_by_a_late_proposal() {
    let history = || {
        let mut run = cluster(3)?;
        let nodes = run.preference_list("k");
        count(&mut run, nodes[0], &["SET k v PX 1000"])?;
        let left = run.ask(nodes[0], &["PTTL", "k"])?.integer() as u64;
        run.pass(left - 100)?;
        let holds = [Fault::Hold(nodes[0], nodes[1]), Fault::Hold(nodes[0], nodes[2])];
        holds.iter().for_each(|hold| run.begin(hold));
        let extended = run.send_all(nodes[0], commands(&["MULTI", "PERSIST k", "EXEC"]));
        run.pass(110)?;
        let read = run.send(nodes[1], &["DYN.GET", "k"]);
        run.pass(80)?;
        holds.iter().for_each(|hold| run.end(hold));
        assert!(!run.reply(&read)?.to_string().contains(r#""v""#));
        assert_eq!(run.reply(&extended)?.to_string(), "[:0]");
        assert_eq!(run.ask(nodes[1], &["GET", "k"])?, Value::Nil);
        Ok(())
    };
    run_history(history, None).unwrap();
}

/// The first home node has missed a write, so the draft of its first attempt finds nothing and is refused.
#[test]
fn a_blocking_pop_whose_draft_is_refused_runs_again_at_once_and_has_not_blocked() {
    fn pop_after(write: &[&str]) -> Result<String, String> {
        let mut run = crate::histories::with_defaults(3)?;
        let homes = run.preference_list("k");
        run.begin(&Fault::Cut(homes[0], homes[1]));
        run.pass(4_000)?;
        run.ask(homes[1], write)?;
        let pop = run.send(homes[0], &["BLPOP", "k", "1"]);
        let is_quick = run.wait(90, |_| pop.borrow().is_some())?;
        let reply = run.reply(&pop)?.to_string();
        if is_quick { Ok(reply) } else { Err(format!("BLPOP returned {reply} only after a pause")) }
    }
    let history = || {
        assert!(pop_after(&["SET", "k", "v"])?.contains("WRONGTYPE"));
        assert!(pop_after(&["RPUSH", "k", "element"])?.contains("element"));
        Ok(())
    };
    run_history(history, None).unwrap();
}
