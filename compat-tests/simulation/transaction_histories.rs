//! Scripted histories that test the rules of transactions. A is the executor, and the faults strike between its rounds.
//!
//! Every history ends with a check of [serializability](crate::serializability). Two of them also assert their rule
//! directly, because a violation would need a coincidence of several more faults to become visible to a client.

mod early_replies;
mod patches;
mod rebuilding;
mod script;
mod waiting;

use crate::environment::with_logging;
use crate::faults::{End, Fault};
use crate::harness::resp::Value;
use crate::histories::{History, run_history};
use crate::machine::name;
use dynamis::coordinator::Coordinator;
use dynamis::domain::fault_injection::{Mutation, store_writes_directly};
use dynamis::storage::engine::{Engine, Keyspace};
use script::{A, B, BOTH, C, LIST, NOTICED_MS, ONE, Script, storage_key};
use std::sync::Arc;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::LocksAtOneHome, the_other_homes_are_locked_for_a_stalled_group),
    (Mutation::LocksSkipSlowHomes, plain_writes_at_a_distant_home),
    (Mutation::PlainWriteIgnoresLock, plain_writes_between_the_lock_and_the_vote),
    (Mutation::StrictCommandOvertakes, waiting::the_acceptors_fail_but_another_key_keeps_its_home_nodes),
    (Mutation::PlainReadIgnoresLock, reads_while_the_writes_are_on_their_way),
    (Mutation::LocksNotLogged, the_executor_dies_with_the_only_vote_and_the_acceptor_restarts),
    (Mutation::VotesNotLogged, the_executor_dies_with_the_only_copy_and_the_acceptor_restarts),
    (Mutation::StagedWritesNotLogged, patches::the_base_is_replaced_and_the_voters_restart),
    (Mutation::LocksExpire, the_executor_dies_with_the_only_copy_and_the_acceptor_restarts),
    (Mutation::RecoveryIgnoresWrites, the_executor_dies_with_the_only_copy_and_the_acceptor_restarts),
    (Mutation::AppliesBeforeCommit, a_proposal_arrives_after_its_group_was_aborted),
    (Mutation::OutcomeForgotten, a_proposal_arrives_after_its_group_was_aborted),
    (Mutation::RecoverySkipsAccept, a_recovery_dies_with_the_only_vote),
    (Mutation::ReadsWithoutCommit, a_reader_loses_its_locks_while_it_catches_up),
    (Mutation::DraftFromStaleCopy, the_executor_has_missed_a_transaction),
    (Mutation::ChangesOnLoneCopy, the_executor_dies_with_the_only_copy_of_a_plain_write),
    (Mutation::TransactionUnderOwnActor, a_plain_write_overtakes_an_undecided_transaction),
    (Mutation::UnlocksBeforeApply, transactions_queue_for_one_key),
    (Mutation::UnlocksAtVote, transactions_queue_for_one_key),
    (Mutation::RepliesBeforeDecision, early_replies::a_read_follows_the_death_of_the_executor),
    (Mutation::VoteWithoutFence, early_replies::a_read_follows_the_death_of_the_executor),
    (Mutation::ScansIgnoreVotes, early_replies::a_scan_follows_the_death_of_the_executor),
    (Mutation::ScansIgnoreVotes, early_replies::a_key_count_follows_the_death_of_the_executor),
    (Mutation::FlushIgnoresVotes, early_replies::a_flush_follows_the_death_of_the_executor),
    (Mutation::RepliesBeforeWitnesses, early_replies::reads_at_distant_witnesses),
    (Mutation::UnlocksWithoutCatchUp, a_home_is_cut_off_from_the_writes),
    (Mutation::LockWithoutEpoch, a_home_restarts_with_a_lock),
    (Mutation::VotesAfterLoss, an_acceptor_loses_its_disk),
    (Mutation::SilentExecutorNotBarred, rebuilding::an_old_lock_request_arrives_after_the_rebuild),
    (Mutation::BarsNotLogged, rebuilding::an_old_lock_request_arrives_after_a_neighbor_has_restarted),
    (Mutation::RunsWithoutMajority, both_sides_of_a_partition_have_a_sloppy_quorum),
    (Mutation::PlainWriteIgnoresLock, the_first_home_returns_while_a_transaction_holds_its_key),
];

/// The executor is still running its group, but cannot reach the first home node. The first home node can lock only its
/// own copy, so it must not run its own transaction.
fn the_other_homes_are_locked_for_a_stalled_group() -> Result<(), String> {
    let mut script = Script::new(3, &[("request-timeout-ms", "5000")])?;
    let [first, acceptor, executor] = script.run.preference_list(ONE[0])[..] else { unreachable!("three nodes") };
    script.slow_down(&[(first, acceptor)], 1);
    script.slow_down(&[(executor, acceptor)], 300);
    script.run.begin(&Fault::Cut(executor, first));
    script.pass(NOTICED_MS)?;
    for delay_ms in [350, 650, 950] {
        script.write(executor, BOTH);
        script.pass(delay_ms)?;
        script.write(first, ONE);
        script.pass(NOTICED_MS)?;
    }
    script.run.end(&Fault::Cut(executor, first));
    script.check(false)
}

/// B has granted the lock but has not voted. If B forgot the lock, the key could change before A returns and commits
/// its outdated draft.
fn the_executor_dies_with_the_only_vote_and_the_acceptor_restarts() -> Result<(), String> {
    let mut script = Script::new(3, &[])?;
    script.kill(C);
    script.pass(NOTICED_MS)?;
    script.slow_down(&[(A, B)], 30);
    script.write(A, BOTH);
    script.until_logged(A, true)?;
    script.pass(15)?;
    [A, B].into_iter().for_each(|node| script.kill(node));
    [B, C].into_iter().for_each(|node| script.start(node));
    script.pass(NOTICED_MS)?;
    script.commit(B, ONE)?;
    // Without C, every recovery has to count A's vote.
    script.kill(C);
    script.start(A);
    script.check(false)
}

/// Each node is the distant one in turn, so one round has a distant first home.
fn plain_writes_at_a_distant_home() -> Result<(), String> {
    store_writes_directly();
    let mut script = Script::new(3, &[])?;
    for distant in [A, B, C] {
        let [near, other] = [(distant + 1) % 3, (distant + 2) % 3];
        script.slow_down(&[(distant, near), (distant, other)], 30);
        script.slow_down(&[(near, other)], 1);
        for delay_ms in (30..200).step_by(10) {
            script.send(distant, LIST, (true, true));
            script.pass(delay_ms)?;
            script.commit(near, LIST)?;
            script.pass(200)?;
        }
    }
    script.check(true)
}

/// The executor is far from the other nodes, so a plain write has time to finish there while they hold the lock.
fn plain_writes_between_the_lock_and_the_vote() -> Result<(), String> {
    let mut script = Script::new(3, &[])?;
    let [first, second, executor] = script.run.preference_list(LIST[0])[..] else { unreachable!("three nodes") };
    script.slow_down(&[(executor, first), (executor, second)], 60);
    for _ in 0..3 {
        script.write(executor, LIST);
        script.until_logged(first, false)?;
        script.send(first, LIST, (true, true));
        script.await_success()?;
        script.pass(600)?;
    }
    script.check(true)
}

fn reads_while_the_writes_are_on_their_way() -> Result<(), String> {
    let mut script = Script::new(3, &[("r", "1"), ("w", "3")])?;
    script.slow_down(&[(A, B), (A, C)], 100);
    script.write(A, BOTH);
    script.until_applied(A, "text0")?;
    for (node, key) in [(A, "text0"), (B, "text1")] {
        script.send(node, &[key], (true, false));
        script.await_last()?;
        script.pass(1)?;
    }
    script.check(true)
}

/// A and B commit while C is down. Only B's log then knows that the keys have changed.
fn the_executor_dies_with_the_only_copy_and_the_acceptor_restarts() -> Result<(), String> {
    let mut script = Script::new(3, &[])?;
    script.kill(C);
    script.pass(NOTICED_MS)?;
    script.slow_down(&[(A, B)], 30);
    script.write(A, BOTH);
    script.until_applied(A, "text1")?;
    script.kill(A);
    script.kill(B);
    script.start(C);
    script.pass(NOTICED_MS)?;
    script.start(B);
    for _ in 0..60 {
        script.write(C, ONE);
        script.pass(15)?;
    }
    script.pass(NOTICED_MS)?;
    script.commit(B, ONE)?;
    script.check(false)
}

fn a_proposal_arrives_after_its_group_was_aborted() -> Result<(), String> {
    let (mut script, holds) =
        (Script::new(3, &[("request-timeout-ms", "5000")])?, [Fault::Hold(A, B), Fault::Hold(A, C)]);
    script.slow_down(&[(A, B), (A, C)], 30);
    script.write(A, BOTH);
    script.until_logged(A, true)?;
    holds.iter().for_each(|hold| script.run.begin(hold));
    script.commit(B, ONE)?;
    holds.iter().for_each(|hold| script.run.end(hold));
    script.check(false)
}

/// A's proposal is lost, so A recovers its own group and finds only its own vote.
fn a_recovery_dies_with_the_only_vote() -> Result<(), String> {
    let mut script = Script::new(3, &[])?;
    script.kill(C);
    script.pass(NOTICED_MS)?;
    script.slow_down(&[(A, B)], 60);
    script.write(A, BOTH);
    script.until_logged(A, true)?;
    script.lose_messages(A);
    script.until_applied(A, "text1")?;
    script.kill(A);
    script.start(C);
    script.pass(NOTICED_MS)?;
    script.commit(B, ONE)?;
    script.check(false)
}

/// A script in which A has missed a write of `text0`, and stays cut off from C.
fn behind_on_one_key() -> Result<Script, String> {
    let mut script = Script::new(3, &[("request-timeout-ms", "5000")])?;
    script.run.begin(&Fault::Cut(A, C));
    script.pass(NOTICED_MS)?;
    script.commit(C, ONE)?;
    Ok(script)
}

fn the_executor_has_missed_a_transaction() -> Result<(), String> {
    let mut script = behind_on_one_key()?;
    script.commit(A, ONE)?;
    script.run.end(&Fault::Cut(A, C));
    script.check(false)
}

/// A fetches one key from B after another transaction has changed both.
fn a_reader_loses_its_locks_while_it_catches_up() -> Result<(), String> {
    let mut script = behind_on_one_key()?;
    // B must have deleted the notes of the first transaction.
    script.pass(300)?;
    script.slow_down(&[(A, B)], 60);
    script.send(A, BOTH, (false, false));
    script.until_logged(B, false)?;
    script.pass(90)?;
    script.run.begin(&Fault::Hold(A, B));
    script.commit(C, BOTH)?;
    script.run.end(&Fault::Hold(A, B));
    script.pass(1_000)?;
    script.run.end(&Fault::Cut(A, C));
    script.check(false)
}

/// B and C must be able to finish the group without the node that has stored the plain write.
fn the_executor_dies_with_the_only_copy_of_a_plain_write() -> Result<(), String> {
    store_writes_directly();
    let mut script = Script::new(3, &[])?;
    // Disable drafts, because the other nodes would store a draft first.
    (0..3).filter_map(|node| script.node(node)).for_each(|own| own.locks.drafts.shut());
    (0..12).try_for_each(|_| script.commit(A, LIST))?;
    script.slow_down(&[(A, B), (A, C), (B, C)], 20);
    let versions =
        |script: &Script| [A, B, C].map(|node| script.node(node).and_then(|own| own.local(&storage_key("list0")).ok()));
    let before = versions(&script);
    script.send(A, LIST, (true, true));
    script.until("the plain write", |script| versions(script) != before)?;
    let first = (0..3).find(|node| versions(&script)[*node] != before[*node]).unwrap_or(A);
    script.lose_messages(first);
    let other = (first + 1) % 3;
    let sees_other = |own: Arc<Coordinator>| own.view().nodes.iter().all(|node| node.is_reachable());
    script.pass(10)?;
    script.until("the links", |script| script.node(first).is_some_and(sees_other))?;
    script.write(first, LIST);
    script.until_logged(other, true)?;
    script.kill(first);
    script.pass(NOTICED_MS)?;
    script.commit(other, LIST)?;
    script.check(false)
}

/// The executor and a fallback node are cut off before the executor learns that its transaction has committed. Their
/// side has no majority to decide the transaction, so a best-effort write proceeds there. Both writes must survive when
/// the partition heals.
fn a_plain_write_overtakes_an_undecided_transaction() -> Result<(), String> {
    let mut script = Script::new(4, &[("best-effort", "yes")])?;
    let [first, second, third, fallback] = script.run.preference_list(LIST[0])[..] else { unreachable!("four nodes") };
    script.send(first, LIST, (true, true));
    script.await_last()?;
    script.slow_down(&[(first, second), (first, third)], 30);
    script.write(first, LIST);
    script.until_logged(second, true)?;
    let partition = Fault::Split(vec![first, fallback]);
    script.run.begin(&partition);
    script.pass(NOTICED_MS)?;
    script.send(first, LIST, (true, true));
    script.await_success()?;
    script.commit(second, LIST)?;
    script.run.end(&partition);
    script.check(false)
}

fn transactions_queue_for_one_key() -> Result<(), String> {
    let mut script = Script::new(3, &[])?;
    for round in 0..40 {
        script.write(round % 3, BOTH);
        script.pass(10)?;
    }
    script.check(true)
}

fn a_home_is_cut_off_from_the_writes() -> Result<(), String> {
    let mut script = Script::new(3, &[])?;
    // The lock reaches B before A can vote, and C has forgotten its vote before B asks for it.
    script.slow_down(&[(A, B), (A, C)], 10);
    script.write(A, BOTH);
    script.until_logged(A, true)?;
    // With its connection closed, B recovers the group before anti-entropy brings it the write.
    script.run.end(&Fault::Cut(A, B));
    script.run.begin(&Fault::Cut(A, B));
    script.until("the release", |script| script.node(B).is_some_and(|own| own.participant.open_groups() == 0))?;
    script.pass(10)?;
    script.stored(B, "text0").ok_or("B has unlocked a key whose write it has missed")?;
    script.run.end(&Fault::Cut(A, B));
    script.check(false)
}

fn a_home_restarts_with_a_lock() -> Result<(), String> {
    let mut script = Script::new(3, &[])?;
    script.commit(A, LIST)?;
    script.pass(100)?;
    script.write(A, BOTH);
    script.until_logged(B, true)?;
    [A, B, C].into_iter().for_each(|node| script.kill(node));
    script.start(B);
    script.until("the start", |script| script.node(B).is_some())?;
    let earlier = script.node(B).map(|own| own.replica().in_flight.advance()).unwrap_or_default();
    script.pass(NOTICED_MS)?;
    if earlier.has_ended() {
        return Err("a ring change or garbage collection would not wait for B's lock".to_owned());
    }
    script.check(false)
}

/// A and B commit, and A applies the one key of which it is a home node. C has only the lock, and B forgets its vote.
fn an_acceptor_loses_its_disk() -> Result<(), String> {
    let mut script = Script::new(4, &[])?;
    let view = script.node(A).expect("the node is running").view();
    let lacking = |node: usize| {
        let homes = |key: &String| view.ring.homes(view.ring.partitions().of(storage_key(key).token()), 3);
        let is_remote = |key: &String| homes(key).iter().all(|home| view.nodes[usize::from(*home)].host != name(node));
        (0..1000).map(|number| format!("text{number}")).find(is_remote).map(|key| &*key.leak())
    };
    let keys = [lacking(3), lacking(A)].map(|key| key.expect("each node lacks some keys"));
    drop(view);
    script.slow_down(&[(A, B), (A, 3)], 20);
    script.slow_down(&[(A, C)], 80);
    script.write(A, &keys);
    script.until_applied(A, keys[0])?;
    script.kill(A);
    script.run.begin(&Fault::Down(B, End::Wiped));
    script.start(B);
    script.pass(2 * NOTICED_MS)?;
    script.start(A);
    script.pass(2 * NOTICED_MS)?;
    script.commit(C, LIST)?;
    script.check(false)
}

/// One home node and one fallback node could run the commands, but must refuse the transaction.
fn both_sides_of_a_partition_have_a_sloppy_quorum() -> Result<(), String> {
    let mut script = Script::new(4, &[("exchange-interval-ms", "500")])?;
    let nodes = script.run.preference_list(ONE[0]);
    script.commit(A, ONE)?;
    script.pass(100)?;
    let partition = Fault::Split(nodes[2..].to_vec());
    script.run.begin(&partition);
    script.pass(NOTICED_MS)?;
    script.commit(nodes[0], ONE)?;
    script.write(nodes[2], ONE);
    script.await_last()?;
    script.run.end(&partition);
    script.check(false)
}

/// The first home node has no lock for the transaction. Its writes therefore wait only if they find the lock on the
/// replicas that they read.
fn the_first_home_returns_while_a_transaction_holds_its_key() -> Result<(), String> {
    let mut script = Script::new(3, &[("exchange-interval-ms", "500")])?;
    let [first, executor, acceptor] = script.run.preference_list(LIST[0])[..] else { unreachable!("three nodes") };
    script.slow_down(&[(executor, acceptor)], 300);
    // The failure detectors must adapt to the slow link while a third node can still relay their probes.
    script.pass(2 * NOTICED_MS)?;
    // Without this cut, the returning node would vote, and the transaction would end at once.
    let cut = Fault::Cut(executor, first);
    script.run.begin(&cut);
    for delay_ms in [0, 200, 400] {
        script.kill(first);
        script.pass(NOTICED_MS)?;
        let transaction = script.sent.len();
        script.write(executor, LIST);
        script.until_logged(executor, false)?;
        script.pass(delay_ms)?;
        script.start(first);
        script.until("the restart", |script| script.node(first).is_some())?;
        script.until_logged(executor, true)?;
        for appends in [true, false, true, false] {
            script.send(first, LIST, (true, appends));
            script.pass(100)?;
        }
        script.until("the replies", |script| script.awaited.is_empty())?;
        if let Some(failed) = script.sent[transaction..].iter().find(|sent| !sent.is_acknowledged()) {
            return Err(format!("a request failed: {failed:?}"));
        }
    }
    script.run.end(&cut);
    script.check(true)
}

/// A change of a string's expiry adds nothing to its context, but the executor must still catch up with it.
#[test]
fn a_transaction_sees_an_expiry_that_its_executor_has_missed() {
    let history = || {
        let mut script = Script::new(3, &[("request-timeout-ms", "5000")])?;
        script.commit(A, ONE)?;
        script.commit(C, ONE)?;
        script.pass(100)?;
        script.run.begin(&Fault::Cut(A, C));
        script.pass(NOTICED_MS)?;
        for (node, command) in [(C, "EXPIRE text0 1000"), (A, "PERSIST text0")] {
            let commands =
                ["MULTI", command, "EXEC"].map(|line| line.split(' ').map(str::to_owned).collect::<Vec<_>>());
            let awaited = script.run.send_all(node, commands.to_vec());
            assert_eq!(script.run.reply(&awaited)?, Value::Array(vec![Value::Integer(1)]), "{command}");
        }
        Ok(())
    };
    assert_eq!(with_logging(|| run_history(history, None)), Ok(()));
}

/// C fails soon after B has restarted with an empty disk, so A has a majority only if B votes.
#[test]
fn a_rebuilt_node_votes_while_another_node_is_down() {
    let history = || {
        let mut script = Script::new(3, &[])?;
        script.commit(A, BOTH)?;
        script.pass(1_000)?;
        script.run.begin(&Fault::Down(B, End::Wiped));
        script.start(B);
        let sees_all = |own: Arc<Coordinator>| own.view().nodes.iter().all(|node| node.is_reachable());
        script.until("the links", |script| script.node(B).is_some_and(sees_all))?;
        script.pass(200)?;
        script.until("the rebuild", |script| script.node(B).is_some_and(|own| !own.replica().is_rebuilding()))?;
        script.kill(C);
        script.pass(NOTICED_MS)?;
        script.commit(A, BOTH)?;
        script.commit(B, BOTH)?;
        // B deletes this note after a round of causal stability, and could then vote in any case.
        let note = script.run.machines[B].disk.get(Keyspace::Meta, b"transaction/");
        note.ok().flatten().ok_or("setup failed: C was killed too late")?;
        script.check(false)
    };
    assert_eq!(with_logging(|| run_history(history, None)), Ok(()));
}
