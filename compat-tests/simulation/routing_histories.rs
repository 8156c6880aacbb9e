//! Transactions that are forwarded to their executors: their round trips, their throughput on a busy key, and what
//! happens when a response is lost.

use crate::connection::Connection;
use crate::faults::{End, Fault, Plan};
use crate::harness::resp::Value;
use crate::histories::{History, run_history};
use crate::machine::{PORT, name};
use crate::round_trips::{ROUND_TRIP_MS, cluster, commands, count};
use crate::run::{Awaited, Run};
use dynamis::domain::fault_injection::Mutation;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tokio::task::JoinSet;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::RepeatsLostForward, the_executor_dies_before_its_response_arrives),
    (Mutation::CatchesUpWithItself, a_counter_is_overwritten_while_its_lost_increment_is_recovered),
    (Mutation::FirstHomesStaySpread, first_homes_are_shared_and_spread_again_under_load),
];

/// Commands are split at spaces, so scripts use tabs.
const LIMITER: &str = "if(redis.call('INCR',KEYS[1])==1)then\tredis.call('EXPIRE',KEYS[1],600)end";

/// Sends a command on `jobs` through a node without a copy, and returns as soon as the executor has committed it.
fn commit_elsewhere(run: &mut Run, command: &[&str]) -> Result<Awaited, String> {
    let nodes = run.preference_list("jobs");
    run.ask(0, &["RPUSH", "jobs", "first", "second"])?;
    let reply = run.send(nodes[3], command);
    let has_committed =
        |run: &Run| run.machines[nodes[0]].node.borrow().as_ref().is_some_and(|node| node.stats.transactions.sum() > 0);
    run.wait(1_000, has_committed)?.then_some(reply).ok_or_else(|| "the first home has not committed".to_owned())
}

fn the_executor_dies_before_its_response_arrives() -> Result<(), String> {
    let mut run = cluster(4)?;
    let nodes = run.preference_list("jobs");
    let reply = commit_elsewhere(&mut run, &["LMOVE", "jobs", "{jobs}active", "LEFT", "LEFT"])?;
    run.begin(&Fault::Down(nodes[0], End::Crashed(0.0)));
    let reply = run.reply(&reply)?;
    run.pass(6_000)?;
    match (reply, run.ask(nodes[3], &["LLEN", "{jobs}active"])?) {
        (Value::Bulk(element), Value::Integer(1)) if element == b"first" => Ok(()),
        (reply, moved) => Err(format!("one LMOVE returned {reply} and moved {moved} elements")),
    }
}

fn a_counter_is_overwritten_while_its_lost_increment_is_recovered() -> Result<(), String> {
    for delay_ms in [70, 105, 140] {
        let mut run = cluster(4)?;
        // Only there does an increment change a counter.
        run.set_option("0", "BEST-EFFORT", "yes")?;
        let nodes = run.preference_list("k");
        count(&mut run, nodes[3], &["INCR k"])?;
        let increment = run.send(nodes[3], &["INCR", "k"]);
        // The other home nodes have accepted the increment by then, but the first one does not know that yet.
        run.pass(ROUND_TRIP_MS + 15)?;
        run.begin(&Fault::Down(nodes[0], End::Crashed(0.0)));
        run.pass(delay_ms)?;
        run.ask(nodes[1], &["SET", "k", "10"])?;
        match run.reply(&increment)? {
            Value::Integer(2) => {}
            reply => return Err(format!("the second INCR returned {reply}")),
        }
    }
    Ok(())
}

#[test]
fn blocking_pop_whose_response_is_lost_delivers_its_element_once() {
    let history = || {
        let mut run = cluster(4)?;
        let nodes = run.preference_list("jobs");
        let reply = commit_elsewhere(&mut run, &["BLPOP", "jobs", "0"])?;
        run.begin(&Fault::Cut(nodes[0], nodes[3]));
        run.end(&Fault::Cut(nodes[0], nodes[3]));
        assert_eq!(run.reply(&reply)?.to_string(), r#"["jobs", "first"]"#);
        run.pass(12_000)?;
        assert_eq!(run.ask(nodes[3], &["LRANGE", "jobs", "0", "-1"])?.to_string(), r#"["second"]"#);
        Ok(())
    };
    run_history(history, None).unwrap();
}

#[test]
fn delivered_element_stays_removed_if_its_confirmation_is_lost_and_its_node_fails_later() {
    let history = || {
        let mut run = cluster(4)?;
        let nodes = run.preference_list("jobs");
        let reply = commit_elsewhere(&mut run, &["BLPOP", "jobs", "0"])?;
        assert_eq!(run.reply(&reply)?.to_string(), r#"["jobs", "first"]"#);
        run.begin(&Fault::Cut(nodes[0], nodes[3]));
        run.end(&Fault::Cut(nodes[0], nodes[3]));
        run.pass(3_000)?;
        run.begin(&Fault::Down(nodes[3], End::Crashed(0.0)));
        run.pass(15_000)?;
        assert_eq!(run.ask(nodes[0], &["LRANGE", "jobs", "0", "-1"])?.to_string(), r#"["second"]"#);
        Ok(())
    };
    run_history(history, None).unwrap();
}

fn check_round_trips(nodes: usize) -> Result<(), String> {
    let mut run = cluster(nodes)?;
    let ten_calls = "redis.call('INCR',KEYS[1])".repeat(10);
    count(&mut run, 0, &["RPUSH {k}list a b c", "XGROUP CREATE {k}stream group 0 MKSTREAM"])?;
    let pairs = |tag: &str| (0..50).map(|at| format!("SET {tag}#{at} v NX;GET {tag}#{at};")).collect::<String>();
    // Each row starts with the round trips expected at a home node. `#` stands for the client's node.
    let rows = [
        (1, "XADD {k}stream * field value".to_owned()),
        (1, "XREADGROUP GROUP group consumer COUNT 1 STREAMS {k}stream >".to_owned()),
        (1, "SET {k}lock# v NX".to_owned()),
        (1, "BLPOP {k}list 0".to_owned()),
        (1, "MULTI;INCR {k}n;EXPIRE {k}n 600;EXEC".to_owned()),
        (2, "WATCH {k}n;MULTI;INCR {k}n;EXEC".to_owned()),
        (1, format!("EVAL {LIMITER} 1 {{k}}limit#")),
        (1, format!("EVAL {ten_calls} 1 {{k}}n")),
        (1, "EVAL redis.call('INCR',KEYS[1])redis.call('INCR','{k}undeclared') 1 {k}n".to_owned()),
        (1, pairs("{k}")),
    ];
    let (preferred, mut wrong) = (run.preference_list("k"), Vec::new());
    for place in [0, 1, nodes - 1] {
        let mut measure = |pipeline: &str| {
            let pipeline = pipeline.replace('#', &place.to_string());
            count(&mut run, preferred[place], &pipeline.split_terminator(';').collect::<Vec<_>>())
                .map(|(count, _)| count)
        };
        for (at_first_home, pipeline) in &rows {
            let counted = measure(pipeline)?;
            if counted != at_first_home + u64::from(place > 2) {
                wrong.push(format!("{counted} round trips at place {place} of {nodes}: {pipeline:.60}"));
            }
        }
        let counted = measure(&format!("MULTI;INCR {{k}}n;EXEC;GET {{k}}n;EVAL {LIMITER} 1 {{k}}n;").repeat(10))?;
        wrong.extend(
            (counted != 2 + u64::from(place > 0)).then(|| format!("{counted} round trips for a mixed pipeline")),
        );
        // These keys have different home nodes. They exist in the second pass.
        for counted in [measure(&pairs("spread"))?, measure(&pairs("spread"))?] {
            wrong.extend((counted > 3).then(|| format!("{counted} round trips for keys on all {nodes} nodes")));
        }
    }
    if wrong.is_empty() { Ok(()) } else { Err(wrong.join("; ")) }
}

#[test]
fn transaction_takes_one_round_trip_at_its_home_nodes() {
    let results = [run_history(|| check_round_trips(3), None), run_history(|| check_round_trips(5), None)];
    assert_eq!(results, [Ok(()), Ok(())]);
}

/// Has 30 clients on five nodes repeat a command, in which `#` stands for the client, and checks their rates.
fn check_throughput(run: &mut Run, command: &str, warm_up: u64) -> Result<(), String> {
    const ROUND_TRIPS: u64 = 40;
    let counts = Rc::new(RefCell::new([0_u64; 30]));
    let (shared, template) = (Rc::downgrade(&counts), command.to_owned());
    // All clients share one host, because the cost of a simulated step grows with the square of the number of hosts.
    run.spawn_client(async move {
        let mut clients = JoinSet::new();
        for client in 0..30 {
            let (counts, command) = (shared.clone(), commands(&[template.replace('#', &client.to_string())]));
            clients.spawn_local(async move {
                let mut connection = Connection::open((name(client % 5), PORT)).await.unwrap();
                loop {
                    let reply = connection.ask_all(&command).await.unwrap();
                    assert!(!reply.is_error(), "{command:?}: {reply}");
                    let Some(counts) = counts.upgrade() else { return };
                    counts.borrow_mut()[client] += 1;
                }
            });
        }
        clients.join_all().await;
        Ok(())
    });
    run.pass(warm_up * ROUND_TRIP_MS)?;
    counts.take();
    run.pass(ROUND_TRIPS * ROUND_TRIP_MS)?;
    let mut counts = counts.take();
    counts.sort_unstable();
    println!("{command}: {counts:?}");
    // A command waits for the running group, and then for its own. At the two nodes without a copy, it takes a third
    // round trip. A lucky client of the executor can join extra groups, so the median of those six counts.
    let is_fair = 3 * counts[0] >= 2 * counts[26];
    let is_fast = counts.iter().sum::<u64>() >= 6 * ROUND_TRIPS;
    (is_fair && is_fast).then_some(()).ok_or(format!("{command}: {counts:?} commands in {ROUND_TRIPS} round trips"))
}

#[test]
fn transactions_on_a_busy_key_complete_six_commands_per_round_trip() {
    let history = || {
        let mut run = cluster(5)?;
        count(&mut run, 0, &[format!("RPUSH waiting{}", " job".repeat(700))])?;
        check_throughput(&mut run, &format!("EVAL {LIMITER} 1 limit"), 5)?;
        check_throughput(&mut run, "XADD events * field value", 5)?;
        check_throughput(&mut run, "LMOVE waiting active LEFT RIGHT", 5)
    };
    run_history(history, None).unwrap();
}

#[test]
fn transactions_that_share_a_higher_key_move_to_one_executor() {
    let history = || {
        let mut run = cluster(5)?;
        // The slot of `foo` is higher than three quarters of all slots.
        check_throughput(&mut run, "MSET user:# v foo v", 80)
    };
    run_history(history, None).unwrap();
}

/// The value is too large to borrow, so the kill of its host aborts the transaction. `SELECT`, which cannot be repeated,
/// shows that.
#[test]
fn an_aborted_exec_with_a_pinned_command_is_repeated_once() {
    let fails = |command: &str, victim: usize| {
        let mut run = cluster(4).unwrap();
        let nodes = run.preference_list("k");
        run.ask(nodes[0], &["SET", "k", &"v".repeat(300_000)]).unwrap();
        run.pass(1_000).unwrap();
        let exec = run.send_all(nodes[3], commands(&["MULTI", "APPEND k x", command, "EXEC"]));
        run.pass(ROUND_TRIP_MS * 4 / 3).unwrap();
        run.begin(&Fault::Down(nodes[victim], End::Crashed(0.0)));
        let has_failed = matches!(run.reply(&exec).unwrap(), Value::Error(_));
        assert_eq!(run.ask(nodes[3], &["STRLEN", "k"]), Ok(Value::Integer(300_000 + i64::from(!has_failed))));
        drop(run);
        dynamis::runtime::env::simulation::leave();
        has_failed
    };
    let host = (0..3).find(|victim| fails("SELECT 0", *victim)).expect("a kill aborts the transaction");
    assert_eq!(["PUBLISH news x", "INFO cluster"].map(|command| fails(command, host)), [false; 2]);
}

/// The node that runs the writes of a key. No other client may be writing.
fn first_home(run: &mut Run, key: &str) -> Result<usize, String> {
    let drafts = |run: &Run| {
        Vec::from_iter(run.machines.iter().map(|machine| machine.latest_node().expect("a node").stats.drafted.sum()))
    };
    let before = drafts(run);
    run.ask(0, &["APPEND", &format!("{{{key}}}probe"), "x"])?;
    before.iter().zip(drafts(run)).position(|(before, now)| now > *before).ok_or(format!("no node has drafted {key}"))
}

fn first_homes_are_shared_and_spread_again_under_load() -> Result<(), String> {
    const KEYS: usize = 30;
    // With the usual eight partitions, no two of them would have the same home nodes.
    let (settings, faults) = (vec![("partitions", "64")], Vec::new());
    let mut run = Run::new(Plan { nodes: 5, sloppy: true, doubled: 0, settings, faults, ..Plan::draw(0) })?;
    let (counts, are_busy) = (Rc::new(RefCell::new([0; KEYS])), Rc::new(Cell::new(false)));
    let shared = (counts.clone(), are_busy.clone());
    run.spawn_client(async move {
        let mut clients = JoinSet::new();
        for client in 0..10 {
            let (counts, are_busy) = shared.clone();
            clients.spawn_local(async move {
                let mut connection = Connection::open((name(client % 5), PORT)).await.unwrap();
                for key in (0..KEYS).cycle() {
                    while !are_busy.get() {
                        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
                    }
                    let reply = connection.ask_all(&commands(&[format!("INCR k{key}")])).await.unwrap();
                    assert!(!reply.is_error(), "INCR k{key}: {reply}");
                    counts.borrow_mut()[key] += 1;
                }
            });
        }
        clients.join_all().await;
        Ok(())
    });
    for value in ["shared", "spread", "shared", "auto"] {
        are_busy.set(true);
        run.pass(200)?;
        run.set_option("0", "FIRST-HOMES", value)?;
        run.pass(200)?;
        are_busy.set(false);
        run.pass(1_000)?;
        let mut first_homes = BTreeMap::<_, BTreeSet<usize>>::new();
        for (key, count) in (0..).map(|key| format!("k{key}")).zip(counts.take()) {
            assert_eq!(run.ask(1, &["GETSET", &key, "0"])?.text(), count.to_string(), "{key}");
            let homes = BTreeSet::from_iter(run.preference_list(&key).into_iter().take(3));
            first_homes.entry(homes).or_default().insert(first_home(&mut run, &key)?);
        }
        if first_homes.values().all(|nodes| nodes.len() == 1) != (value == "shared") {
            return Err(format!("FIRST-HOMES {value} gave these first homes: {first_homes:?}"));
        }
        let policy = run.ask(2, &["DYN.DATABASE", "0"])?.to_string();
        assert_eq!(policy.contains("first-homes"), value != "auto", "{policy}");
    }
    Ok(())
}
