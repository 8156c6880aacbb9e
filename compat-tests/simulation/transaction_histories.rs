//! Scripted histories that test the rules of transactions. A is the executor, and the faults strike between its rounds.
//!
//! Every history ends with a check of [serializability](crate::serializability). Two of them also assert their rule
//! directly, because a violation would need a coincidence of several more faults to become visible to a client.

mod early_replies;
mod patches;
mod rebuilding;
mod waiting;

use crate::checker;
use crate::faults::{End, Fault, Plan};
use crate::histories::{History, run_history};
use crate::machine::name;
use crate::resp::Value;
use crate::run::{Awaited, Run};
use crate::serializability::{self, Transaction};
use dynamis::coordinator::Coordinator;
use dynamis::domain::fault_injection::{Mutation, store_writes_directly};
use dynamis::domain::key::StorageKey;
use dynamis::storage::engine::{Engine, Keyspace};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

const ONE: &[&str] = &["text0"];
const BOTH: &[&str] = &["text0", "text1"];
const LIST: &[&str] = &["list0"];

/// The time within which nodes detect a fault and recover what they can.
const NOTICED_MS: u64 = 4_000;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::LocksAtOneHome, the_other_homes_are_locked_for_a_stalled_group),
    (Mutation::LocksSkipSlowHomes, plain_writes_at_a_distant_home),
    (Mutation::PlainWriteIgnoresLock, plain_writes_between_the_lock_and_the_vote),
    (Mutation::StrictWriteOvertakes, waiting::the_acceptors_fail_but_another_key_keeps_its_home_nodes),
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

/// A run, and what its clients have sent.
struct Script {
    run: Run,
    sent: Vec<Transaction>,
    /// The replies that are still to come.
    awaited: Vec<(usize, Awaited)>,
    now_ms: u64,
}

fn storage_key(name: &str) -> StorageKey {
    StorageKey::new(0, name.as_bytes()).expect("a short name")
}

impl Script {
    fn new(nodes: usize, settings: &[(&'static str, &'static str)]) -> Result<Script, String> {
        let (faults, settings) = (Vec::new(), settings.to_vec());
        let plan = Plan {
            nodes,
            appendfsync: "always",
            sloppy: true,
            exchange_ms: 3_600_000,
            doubled: 0,
            faults,
            settings,
            ..Plan::draw(0)
        };
        let mut script = Script { run: Run::new(plan)?, sent: Vec::new(), awaited: Vec::new(), now_ms: 0 };
        script.pass(1_000)?;
        Ok(script)
    }

    /// Sends a transaction, or a plain command, that reads keys and may append to them.
    fn send(&mut self, node: usize, keys: &[&'static str], (is_plain, appends): (bool, bool)) {
        // Disable routing so that each history chooses its executor. A transaction must be safe on any node.
        self.node(node).inspect(|own| own.routing.set_enabled(false));
        let mut transaction = Transaction::new(format!("v{}", self.sent.len()), is_plain, self.now_ms);
        keys.iter().for_each(|key| transaction.add(key, appends));
        self.awaited.push((self.sent.len(), self.run.send_all(node, transaction.commands())));
        self.sent.push(transaction);
    }

    fn write(&mut self, node: usize, keys: &[&'static str]) {
        self.send(node, keys, (false, true));
    }

    /// Runs a transaction, which must succeed.
    fn commit(&mut self, node: usize, keys: &[&'static str]) -> Result<(), String> {
        self.write(node, keys);
        self.await_success()
    }

    /// Waits for the last request, which must succeed.
    fn await_success(&mut self) -> Result<(), String> {
        self.await_last()?;
        self.sent
            .last()
            .filter(|last| !last.is_acknowledged())
            .map_or(Ok(()), |last| Err(format!("the request failed: {last:?}")))
    }

    fn await_last(&mut self) -> Result<(), String> {
        self.until("a reply", |script| script.awaited.last().is_none_or(|(at, _)| at + 1 < script.sent.len()))
    }

    fn pass(&mut self, ms: u64) -> Result<(), String> {
        for _ in 0..ms {
            self.run.pass(1)?;
            self.now_ms += 1;
            let (sent, now_ms) = (&mut self.sent, self.now_ms);
            self.awaited
                .retain(|(at, reply)| reply.borrow_mut().take().map(|reply| sent[*at].end(reply, now_ms)).is_none());
        }
        Ok(())
    }

    fn until(&mut self, what: &str, holds: impl Fn(&Script) -> bool) -> Result<(), String> {
        for _ in 0..20_000 {
            if holds(self) {
                return Ok(());
            }
            self.pass(1)?;
        }
        Err(format!("timed out waiting for {what}"))
    }

    fn node(&self, node: usize) -> Option<Arc<Coordinator>> {
        self.run.machines[node].node.borrow().clone()
    }

    fn stored(&self, node: usize, key: &str) -> Option<bytes::Bytes> {
        self.run.machines[node]
            .disk
            .get(Keyspace::Objects, storage_key(key).as_bytes())
            .expect("this disk does not fail")
    }

    /// Waits until a node has logged a vote if `is_vote` is set, and a lock otherwise.
    fn until_logged(&mut self, node: usize, is_vote: bool) -> Result<(), String> {
        self.until("a note in the log", |script| {
            let mut is_found = false;
            let mut visit = |key: &[u8], _: &[u8]| {
                is_found |= key.starts_with(b"transaction/") && key.ends_with(&[0; 4]) == is_vote;
                ControlFlow::Continue(())
            };
            script.run.machines[node].disk.scan(Keyspace::Meta, b"t", None, &mut visit).is_ok() && is_found
        })
    }

    /// Waits until a node has stored a key that did not exist before.
    fn until_applied(&mut self, node: usize, key: &str) -> Result<(), String> {
        self.until("the write", |script| script.stored(node, key).is_some())
    }

    fn slow_down(&mut self, links: &[(usize, usize)], ms: u64) {
        for (one, other) in links {
            // The run injects its current network fault again after a crash. Ending an unrelated fault clears that
            // record, and leaves the link slow.
            self.run.begin(&Fault::Slow(*one, *other, ms));
            self.run.end(&Fault::Hold(*one, *other));
        }
    }

    /// Gives every link this latency, and lets the nodes measure it.
    fn slow_down_all(&mut self, ms: u64) -> Result<(), String> {
        let nodes = 0..self.run.machines.len();
        self.slow_down(&nodes.flat_map(|one| (0..one).map(move |other| (one, other))).collect::<Vec<_>>(), ms);
        self.pass(NOTICED_MS)
    }

    /// Sends a command that the checker does not see, and compares its reply.
    fn expect(&mut self, node: usize, command: &[&str], expected: &Value) -> Result<(), String> {
        let awaited = self.run.send(node, command);
        self.until("a reply", |_| awaited.borrow().is_some())?;
        let wrong = awaited.take().filter(|reply| reply != expected);
        wrong.map_or(Ok(()), |reply| Err(format!("{command:?} returned {reply:?} instead of {expected:?}")))
    }

    /// Drops the messages that are on their way to or from a node.
    fn lose_messages(&mut self, node: usize) {
        self.run.begin(&Fault::Split(vec![node]));
        self.run.end(&Fault::Split(vec![node]));
    }

    fn kill(&mut self, node: usize) {
        self.run.begin(&Fault::Down(node, End::Crashed(0.0)));
    }

    fn start(&mut self, node: usize) {
        self.run.end(&Fault::Down(node, End::Stopped));
    }

    /// Starts the nodes that are down, and checks the history.
    fn check(mut self, is_healthy: bool) -> Result<(), String> {
        self.pass(1_000)?;
        (0..self.run.machines.len()).for_each(|node| self.start(node));
        let names: BTreeSet<&str> = self.sent.iter().flat_map(Transaction::keys).collect();
        let keys: Vec<StorageKey> = names.into_iter().map(storage_key).collect();
        for _ in 0..100 {
            self.pass(200)?;
            if checker::unsettled(&self.run.machines, &keys).is_none() {
                let faults =
                    serializability::faults(&checker::copies(&self.run.machines, &keys), &self.sent, is_healthy);
                return faults.into_iter().next().map_or(Ok(()), Err);
            }
        }
        Err(checker::unsettled(&self.run.machines, &keys).unwrap_or_default())
    }
}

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
/// side has no majority to decide the transaction, so a plain write proceeds there. Both writes must survive when the
/// partition heals.
fn a_plain_write_overtakes_an_undecided_transaction() -> Result<(), String> {
    let mut script = Script::new(4, &[])?;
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
    assert_eq!(crate::with_logging(|| run_history(history, None)), Ok(()));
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
    assert_eq!(crate::with_logging(|| run_history(history, None)), Ok(()));
}
