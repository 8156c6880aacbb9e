//! Which commands wait for a transaction, which nodes a transaction waits for, and how queues drain.

use super::script::{LIST, NOTICED_MS, ONE, Script};
use crate::connection::Connection;
use crate::environment::with_logging;
use crate::faults::{End, Fault};
use crate::harness::resp::Value;
use crate::histories::{History, run_history};
use crate::machine::{PORT, name};
use crate::run::{Run, TIMING};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

fn check(history: History) {
    assert_eq!(with_logging(|| run_history(history, None)), Ok(()));
}

/// Whether one of the requests so far has no reply yet.
fn is_running(script: &Script) -> bool {
    !script.awaited.is_empty()
}

/// Starts a transaction at a distant node that holds no copy, and returns the home nodes once they have granted its lock.
/// They vote 600 ms later.
fn lock_from_afar(script: &mut Script, prepare: &[&str]) -> Result<Vec<usize>, String> {
    let mut homes = script.run.preference_list(ONE[0]);
    let executor = homes.remove(3);
    homes.iter().for_each(|home| script.slow_down(&[(executor, *home)], 300));
    script.pass(2 * NOTICED_MS)?;
    script.run.ask(homes[0], prepare)?;
    script.write(executor, ONE);
    homes.iter().try_for_each(|home| script.until_logged(*home, false))?;
    Ok(homes)
}

#[test]
fn a_read_does_not_wait_for_a_transaction_that_has_not_voted() {
    check(|| {
        let mut script = Script::new(4, &[])?;
        for home in lock_from_afar(&mut script, &["SET", ONE[0], "x,"])? {
            script.expect(home, &["STRLEN", ONE[0]], &Value::Integer(2))?;
        }
        assert!(is_running(&script));
        script.await_success()
    });
}

/// The transaction could remove the expiry, and the key would then return after a read has found it expired.
#[test]
fn a_read_waits_if_its_key_may_expire_during_a_transaction() {
    check(|| {
        let mut script = Script::new(4, &[])?;
        let homes = lock_from_afar(&mut script, &["SET", ONE[0], "x,", "PX", "1000"])?;
        script.run.ask(homes[0], &["GET", ONE[0]])?;
        script.pass(1)?;
        assert!(!is_running(&script));
        Ok(())
    });
}

#[test]
fn a_transaction_does_not_wait_for_a_distant_replica() {
    check(|| {
        let mut script = Script::new(3, &[])?;
        let nodes = script.run.preference_list(LIST[0]);
        script.slow_down(&[(nodes[0], nodes[1])], 1);
        script.slow_down(&[(nodes[0], nodes[2]), (nodes[1], nodes[2])], 40);
        script.pass(NOTICED_MS)?;
        for _ in 0..20 {
            let started_ms = script.now_ms;
            script.commit(nodes[0], LIST)?;
            assert!(script.now_ms - started_ms < 80, "it took {} ms", script.now_ms - started_ms);
        }
        script.check(true)
    });
}

/// An executor is cut off after the others have voted. Each side of the partition then receives a plain write.
#[test]
fn a_best_effort_write_overtakes_a_transaction_only_where_no_majority_is_left() {
    check(|| {
        let mut script = Script::new(4, &[("best-effort", "yes")])?;
        let [first, second, third, fallback] = script.run.preference_list(LIST[0])[..] else {
            unreachable!("four nodes")
        };
        let overtaken = |script: &Script| {
            [first, second, third]
                .map(|node| script.node(node).is_some_and(|own| own.stats.locks_overtaken.load(Relaxed) > 0))
        };
        script.slow_down(&[(first, second), (first, third)], 30);
        script.write(first, LIST);
        script.until_logged(second, true)?;
        let partition = Fault::Split(vec![first, fallback]);
        script.run.begin(&partition);
        script.pass(400)?;
        script.expect(second, &["RPUSH", LIST[0], "majority"], &Value::Integer(2))?;
        script.pass(NOTICED_MS)?;
        assert_eq!(overtaken(&script), [false; 3]);
        script.expect(first, &["RPUSH", LIST[0], "minority"], &Value::Integer(1))?;
        assert_eq!(overtaken(&script), [true, false, false]);
        script.run.end(&partition);
        script.pass(2 * NOTICED_MS)?;
        script.expect(first, &["LLEN", LIST[0]], &Value::Integer(3))
    });
}

/// Clients of all nodes run transactions that cannot share a group, until the queue is so long that they get `BUSY`.
#[test]
fn latency_is_back_to_normal_within_five_seconds_after_an_overload() {
    const COMMANDS: [&[&str]; 3] = [&["INCR", "hot"], &["GET", "hot"], &["MSET", "hot", "1", "other", "1"]];
    const NORMAL_MS: u64 = 250;
    check(|| {
        let mut script = Script::new(5, &[])?;
        script.slow_down_all(10)?;
        let is_overloaded = Rc::new(Cell::new(false));
        for node in 0..5 {
            let is_overloaded = is_overloaded.clone();
            script.run.spawn_client(async move {
                let mut clients = tokio::task::JoinSet::new();
                for _ in 0..40 {
                    clients.spawn_local(overload(Connection::open((name(node), PORT)).await?, is_overloaded.clone()));
                }
                clients.join_all().await;
                Ok(())
            });
        }
        script.until("the overload", |_| is_overloaded.get())?;
        script.pass(5_000)?;
        // Each client holds a reference until it has its last reply.
        assert_eq!(Rc::strong_count(&is_overloaded), 1, "requests are still queued");
        for node in 0..5 {
            for command in COMMANDS {
                let reply = script.run.attempt(node, command, NORMAL_MS)?;
                assert!(reply.as_ref().is_some_and(|reply| !reply.is_error()), "{command:?} at n{node}: {reply:?}");
            }
        }
        Ok(())
    });
}

async fn overload(mut connection: Connection, is_overloaded: Rc<Cell<bool>>) {
    // DBSIZE makes the transaction continue in place, which ends its group.
    let commands =
        ["MULTI", "INCR hot", "DBSIZE", "EXEC"].map(|line| line.split(' ').map(str::to_owned).collect::<Vec<_>>());
    while !is_overloaded.get()
        && let Ok(reply) = connection.ask_all(&commands).await
    {
        if matches!(reply, Value::Error(line) if line.contains("BUSY")) {
            is_overloaded.set(true);
        }
    }
}

/// A Redis command must not overtake an undecided transaction, which may have committed.
pub fn the_acceptors_fail_but_another_key_keeps_its_home_nodes() -> Result<(), String> {
    let mut run = Script::new(6, &[])?.run;
    let homes = |key: &String| run.preference_list(key)[..3].to_vec();
    let keys = Vec::from_iter((0..30).map(|number| format!("k{number}")));
    let mut pairs = keys.iter().flat_map(|first| keys.iter().map(move |second| (first, second)));
    let apart = |(first, second): (&String, &String)| {
        Vec::from_iter(homes(first).into_iter().filter(|home| !homes(second).contains(home)))
    };
    let (first, second) = pairs.find(|pair| apart(*pair).len() == 2).ok_or("no two keys share only one home node")?;
    // Either key may be the one whose home nodes become the acceptors.
    let (first, second) = if TIMING.get().is_multiple_of(2) { (first, second) } else { (second, first) };
    let (acceptors, witness) = (apart((first, second)), apart((second, first))[0]);
    run.ask(witness, &["SET", second, "old"])?;
    run.machines[acceptors[0]].latest_node().expect("the node is running").routing.set_enabled(false);
    let script = "redis.call('APPEND', KEYS[1], 'x') redis.call('APPEND', KEYS[2], 'x')";
    run.send(acceptors[0], &["EVAL", script, "2", first, second]);
    let is_undecided =
        |run: &Run| run.machines[witness].latest_node().is_some_and(|node| node.participant.has_open_votes());
    run.wait(NOTICED_MS, is_undecided)?.then_some(()).ok_or("the transaction got no vote")?;
    let crashes = Vec::from_iter(acceptors.iter().map(|node| Fault::Down(*node, End::Crashed(0.0))));
    crashes.iter().for_each(|crash| run.begin(crash));
    run.pass(NOTICED_MS)?;
    for command in ["GET", "DEL"] {
        if run.ask(witness, &[command, second]).is_ok() && is_undecided(&run) {
            return Err(format!("{command} has overtaken a transaction that may still commit"));
        }
    }
    crashes.iter().for_each(|crash| run.end(crash));
    run.pass(NOTICED_MS)?;
    run.ask(witness, &["DEL", second]).map(drop)
}
