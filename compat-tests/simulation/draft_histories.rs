//! Scripted histories for the rules that make a write in one round trip safe.

use crate::faults::{End, Fault};
use crate::harness::resp::Value;
use crate::histories::{History, a_set_runs_at_a_first_home_that_missed_a_write, run_history, with_defaults};
use crate::round_trips::{ROUND_TRIP_MS, cluster, commands};
use crate::run::{Awaited, Run};
use dynamis::domain::fault_injection::Mutation;
use dynamis::domain::key::StorageKey;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::DraftBaseUnchecked, a_set_runs_at_a_first_home_that_missed_a_write),
    (Mutation::DraftIgnoresLock, a_transaction_cannot_reach_the_first_home),
    (Mutation::LockIgnoresDraft, a_transaction_locks_only_the_nodes_that_lack_a_draft),
    (Mutation::WriteIgnoresDraft, a_sibling_is_added_during_a_draft),
    (Mutation::DraftInDoubtRetried, the_only_acceptance_is_lost),
    (Mutation::AbandonedDraftKeepsActor, an_abandoned_draft_returns_after_a_later_write),
    (Mutation::LoggedDraftsForgotten, || a_drafter_is_killed_and_returns_without_its_voter(false)),
    (Mutation::LoggedDraftsForgotten, || a_drafter_is_killed_and_returns_without_its_voter(true)),
];

fn homes(run: &Run) -> [usize; 3] {
    run.preference_list("k").try_into().expect("three nodes")
}

fn a_transaction_cannot_reach_the_first_home() -> Result<(), String> {
    let mut run = with_defaults(3)?;
    let [first, second, third] = homes(&run);
    run.begin(&Fault::Slow(second, third, 20));
    run.begin(&Fault::Cut(first, third));
    run.pass(4_000)?;
    [30, 15, 45, 0].into_iter().try_for_each(|delay_ms| race_increments(&mut run, delay_ms))
}

fn a_transaction_locks_only_the_nodes_that_lack_a_draft() -> Result<(), String> {
    let mut run = with_defaults(3)?;
    let [first, second, third] = homes(&run);
    for (a, b, ms) in [(first, third, 10), (first, second, 20), (second, third, 40)] {
        run.begin(&Fault::Slow(a, b, ms));
    }
    run.pass(2_000)?;
    race_increments(&mut run, 0)
}

/// Increments a counter in a transaction at its third home node, and after a delay with a plain command at its first.
fn race_increments(run: &mut Run, delay_ms: u64) -> Result<(), String> {
    let [first, _, third] = homes(run);
    for _ in 0..4 {
        // `SELECT` keeps the transaction on the client's node.
        let transaction = run.send_all(third, commands(&["MULTI", "SELECT 0", "INCR k", "EXEC"]));
        run.pass(delay_ms)?;
        let plain = run.ask(first, &["INCR", "k"])?;
        match run.reply(&transaction)? {
            Value::Array(replies) if !replies.contains(&plain) => run.pass(600)?,
            replies => return Err(format!("INCR returned {plain:?}, and the transaction returned {replies:?}")),
        }
        // An executor that is behind fetches the key after locking it, and would find the plain increment by luck.
        run.ask(third, &["GET", "k"])?;
        run.pass(200)?;
    }
    Ok(())
}

/// `DYN.SET` without a context must replace nothing. However, if it got a later dot of the same actor, it would cover
/// the draft's dot.
fn a_sibling_is_added_during_a_draft() -> Result<(), String> {
    let mut run = cluster(3)?;
    let [first, ..] = homes(&run);
    run.ask(first, &["SET", "k", "old"])?;
    let set = run.send(first, &["SET", "k", "drafted"]);
    run.pass(ROUND_TRIP_MS / 2)?;
    run.ask(first, &["DYN.SET", "k", "sibling"])?;
    run.reply(&set)?;
    let siblings = run.ask(first, &["DYN.GET", "k"])?;
    if contains(&siblings, b"drafted") { Ok(()) } else { Err(format!("SET was lost: {siblings:?}")) }
}

fn contains(reply: &Value, value: &[u8]) -> bool {
    match reply {
        Value::Array(items) => items.iter().any(|item| contains(item, value)),
        reply => *reply == Value::Bulk(value.to_vec()),
    }
}

/// Sends a write to the first home, and returns as soon as the second home node has stored it.
fn send_until_accepted(run: &mut Run, command: &[&str]) -> Result<Awaited, String> {
    let ([first, second, _], key) = (homes(run), StorageKey::new(0, b"k").expect("a short name"));
    let copy = |run: &Run| run.machines[second].node.borrow().as_ref().expect("the node is running").local(&key);
    let (before, awaited) = (copy(run), run.send(first, command));
    run.wait(1_000, |run| copy(run) != before)?.then_some(awaited).ok_or_else(|| "the write did not arrive".to_owned())
}

/// Sends a write that only the second home node accepts, and drops that node's response. The third home node gets the
/// draft by read repair, and therefore refuses it when the first home node's offer arrives.
fn lose_acceptance(run: &mut Run, command: &[&str]) -> Result<Awaited, String> {
    let [first, second, third] = homes(run);
    run.begin(&Fault::Slow(second, third, 1));
    run.begin(&Fault::Slow(first, third, 90));
    let awaited = send_until_accepted(run, command)?;
    run.begin(&Fault::Cut(first, second));
    run.send(second, &["GET", "k"]);
    run.send(third, &["GET", "k"]);
    Ok(awaited)
}

fn the_only_acceptance_is_lost() -> Result<(), String> {
    let mut run = cluster(3)?;
    let increment = lose_acceptance(&mut run, &["INCR", "k"])?;
    match run.reply(&increment)? {
        Value::Integer(1) | Value::Error(_) => Ok(()),
        reply => Err(format!("the only increment returned {reply:?}")),
    }
}

#[test]
fn set_whose_acceptance_is_lost_succeeds_and_runs_once() {
    let history = || {
        let mut run = cluster(3)?;
        let [first, ..] = homes(&run);
        let set = lose_acceptance(&mut run, &["SET", "k", "5"])?;
        assert_eq!(run.ask(first, &["INCR", "k"])?, Value::Integer(6));
        assert_eq!(run.reply(&set)?.text(), "OK");
        assert_eq!(run.ask(first, &["GET", "k"])?.text(), "6");
        Ok(())
    };
    run_history(history, None).unwrap();
}

/// The draft has replaced the value of a field. If the later write covered the draft's dot, the merge would drop both
/// the field's old value and its new one.
fn an_abandoned_draft_returns_after_a_later_write() -> Result<(), String> {
    let mut run = cluster(3)?;
    let [first, second, third] = homes(&run);
    run.ask(first, &["HSET", "k", "f", "1"])?;
    let (cut, isolation) = (Fault::Cut(first, third), Fault::Split(vec![second]));
    run.begin(&cut);
    let abandoned = send_until_accepted(&mut run, &["HINCRBYFLOAT", "k", "f", "0.5"])?;
    run.begin(&isolation);
    run.reply(&abandoned)?;
    run.pass(5_000)?;
    let weak = run.send_all(first, commands(&["DYN.QUORUM R 1 W 1", "HSET k g 1"]));
    assert!(!run.reply(&weak)?.is_error());
    run.end(&cut);
    run.end(&isolation);
    run.pass(5_000)?;
    match run.ask(second, &["HGET", "k", "f"])? {
        Value::Nil => Err("a field was lost".to_owned()),
        _ => Ok(()),
    }
}

fn a_drafter_is_killed_and_returns_without_its_voter(then_loses_power: bool) -> Result<(), String> {
    let mut run = cluster(3)?;
    let [first, second, third] = homes(&run);
    run.ask(first, &["SET", "k", "secret"])?;
    run.pass(ROUND_TRIP_MS)?;
    let (cut, kill, absence) =
        (Fault::Split(vec![third]), Fault::Down(first, End::Crashed(0.0)), Fault::Down(second, End::Crashed(0.0)));
    run.begin(&cut);
    send_until_accepted(&mut run, &["APPEND", "k", "+"])?;
    run.pass(ROUND_TRIP_MS / 8)?;
    run.begin(&kill);
    run.begin(&absence);
    run.end(&cut);
    run.end(&kill);
    if then_loses_power {
        run.pass(2_000)?;
        // With `everysec`, the rebooted node would refuse all keys until the absent node is back.
        run.ask(first, &["CONFIG", "SET", "appendfsync", "always"])?;
        run.pass(2_000)?;
        let power_cut = Fault::Down(first, End::Crashed(1.0));
        run.begin(&power_cut);
        run.end(&power_cut);
    }
    // No timeout may end the wait for the voter.
    run.pass(35_000)?;
    run.ask(third, &["APPEND", "other", "keys stay available"])?;
    let is_deleted = run.ask(third, &["DEL", "k"]).is_ok();
    run.end(&absence);
    run.pass(10_000)?;
    match run.ask(third, &["APPEND", "k", "!"])? {
        length if length == Value::Integer(if is_deleted { 1 } else { 8 }) => Ok(()),
        length => Err(format!("the deleted value has returned, or the draft is lost: {length:?}")),
    }
}

#[test]
fn write_does_not_wait_for_the_higher_quorum_of_another_in_its_draft() {
    let history = || {
        let mut run = cluster(3)?;
        let [first, _, third] = homes(&run);
        run.ask(first, &["SET", "k", "a"])?;
        run.send(first, &["SET", "k", "the others queue behind this draft"]);
        run.pass(ROUND_TRIP_MS / 4)?;
        silence(&mut run, third);
        let strict = run.send_all(first, commands(&["DYN.QUORUM W 3", "SET k b"]));
        assert_eq!(run.ask(first, &["SET", "k", "c"])?.text(), "OK");
        assert!(run.reply(&strict)?.is_error());
        Ok(())
    };
    run_history(history, None).unwrap();
}

/// Makes the two other nodes' links to a node carry nothing, without closing them.
fn silence(run: &mut Run, node: usize) {
    (0..3).filter(|other| *other != node).for_each(|other| run.begin(&Fault::Hold(node, other)));
}

#[test]
fn late_node_settles_a_draft_whose_only_voter_has_failed() {
    let history = || {
        let mut run = with_defaults(3)?;
        let [first, second, third] = homes(&run);
        run.ask(first, &["SET", "k", "a"])?;
        run.pass(300)?;
        run.begin(&Fault::Hold(first, third));
        run.pass(125)?;
        silence(&mut run, second);
        let append = run.send(first, &["APPEND", "k", "b"]);
        run.pass(30)?;
        run.end(&Fault::Hold(first, third));
        assert_eq!(run.reply(&append)?, Value::Integer(2));
        Ok(())
    };
    run_history(history, None).unwrap();
}

#[test]
fn transaction_does_not_wait_for_a_node_that_fails_while_it_catches_up() {
    let history = || {
        let mut run = with_defaults(3)?;
        let [first, second, third] = homes(&run);
        run.begin(&Fault::Cut(first, third));
        run.ask(first, &["SET", "k", "1"])?;
        run.pass(1_500)?;
        run.end(&Fault::Cut(first, third));
        // The node that has missed the write grants its lock first.
        run.begin(&Fault::Slow(first, second, 40));
        run.begin(&Fault::Slow(first, third, 20));
        run.pass(4_000)?;
        let transaction = run.send_all(first, commands(&["MULTI", "SELECT 0", "INCR k", "EXEC"]));
        run.pass(75)?;
        silence(&mut run, third);
        assert!(run.wait(1_000, |_| transaction.borrow().is_some())?, "the transaction is still waiting");
        assert_eq!(run.ask(second, &["GET", "k"])?.text(), "2");
        Ok(())
    };
    run_history(history, None).unwrap();
}

/// The first home node offers an increment only to the second, because the third is restarting. The second then stops
/// hearing the others, and the third connects only after the request timeout.
#[test]
fn draft_whose_only_voter_is_cut_off_waits_for_a_node_that_is_restarting() {
    let history = || {
        let mut run = cluster(3)?;
        let [first, second, third] = homes(&run);
        let kill = Fault::Down(third, End::Crashed(0.0));
        run.begin(&kill);
        run.pass(1_000)?;
        run.ask(first, &["INCR", "k"])?;
        let increment = run.send(first, &["INCR", "k"]);
        run.pass(ROUND_TRIP_MS / 3)?;
        [first, third].into_iter().for_each(|node| run.begin(&Fault::CutOneWay(node, second)));
        run.pass(1_500)?;
        run.end(&kill);
        run.pass(3_000)?;
        assert_eq!(run.ask(third, &["INCR", "k"])?, Value::Integer(3));
        assert_eq!(run.reply(&increment)?, Value::Integer(2));
        Ok(())
    };
    run_history(history, None).unwrap();
}

/// A voter declines a first offer if it would have to load a large collection. Near that size, it may disagree with the
/// first home node.
#[test]
fn draft_that_empties_a_barely_large_list_survives_a_silent_voter() {
    let history = || {
        let mut run = cluster(3)?;
        let [first, _, third] = homes(&run);
        for length in (180..400).step_by(30) {
            let (key, element, cut) = (format!("{{k}}{length}"), "e".repeat(length), Fault::Split(vec![third]));
            let push = run.send_all(first, commands(&["MULTI", &format!("RPUSH {key} {element}"), "EXEC"]));
            run.reply(&push)?;
            run.pass(ROUND_TRIP_MS)?;
            run.begin(&cut);
            assert_eq!(run.ask(first, &["RPOP", &key])?.text(), element);
            run.end(&cut);
            run.pass(5_000)?;
        }
        Ok(())
    };
    run_history(history, None).unwrap();
}

/// A value that a draft's note does not hold.
const LARGE_BYTES: usize = 70_000;

/// Kills the first home node while both voters may have its draft, although neither has received it.
fn lose_a_vote(run: &mut Run, bytes: usize) -> Result<Fault, String> {
    let [first, ..] = homes(run);
    run.ask(first, &["SET", "k", &"a".repeat(bytes)])?;
    run.pass(ROUND_TRIP_MS)?;
    let (cut, kill) = (Fault::Split(vec![first]), Fault::Down(first, End::Crashed(0.0)));
    run.send(first, &["APPEND", "k", "+"]);
    run.pass(ROUND_TRIP_MS / 3)?;
    run.begin(&cut);
    run.begin(&kill);
    run.end(&cut);
    Ok(kill)
}

fn lost_votes(run: &mut Run, node: usize) -> Result<bool, String> {
    Ok(!run.ask(node, &["INFO", "everything"])?.text().contains("unsure_drafts:0"))
}

#[test]
fn lost_draft_is_finished_with_one_voter() {
    let history = || {
        let mut run = cluster(3)?;
        let [_, second, third] = homes(&run);
        let kill = lose_a_vote(&mut run, 1)?;
        run.begin(&Fault::Down(third, End::Crashed(0.0)));
        run.end(&kill);
        run.pass(5_000)?;
        assert_eq!(run.ask(second, &["APPEND", "k", "b"])?, Value::Integer(3));
        Ok(())
    };
    run_history(history, None).unwrap();
}

#[test]
fn lost_vote_is_settled_as_soon_as_its_voters_are_reachable() {
    let history = || {
        let mut run = cluster(3)?;
        let [first, second, third] = homes(&run);
        let kill = lose_a_vote(&mut run, LARGE_BYTES)?;
        run.end(&kill);
        assert!(run.wait(5_000, |run| run.machines[first].is_up())?);
        run.pass(10 * ROUND_TRIP_MS)?;
        run.begin(&Fault::Split(vec![second]));
        run.pass(3_000)?;
        assert_eq!(run.ask(third, &["APPEND", "k", "b"])?, Value::Integer(LARGE_BYTES as i64 + 1));
        Ok(())
    };
    run_history(history, None).unwrap();
}

#[test]
fn lost_vote_is_settled_by_voters_that_are_reachable_in_turn() {
    let history = || {
        let mut run = cluster(3)?;
        let [first, second, third] = homes(&run);
        let (kill, absence) = (lose_a_vote(&mut run, LARGE_BYTES)?, Fault::Split(vec![third]));
        run.begin(&absence);
        run.end(&kill);
        run.pass(3_000)?;
        assert!(lost_votes(&mut run, first)?);
        run.begin(&Fault::Down(second, End::Crashed(0.0)));
        run.end(&absence);
        run.pass(5_000)?;
        assert_eq!(run.ask(third, &["APPEND", "k", "b"])?, Value::Integer(LARGE_BYTES as i64 + 1));
        Ok(())
    };
    run_history(history, None).unwrap();
}
