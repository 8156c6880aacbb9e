//! Blocking pops around restarts: a job that a worker has received stays away, and any other returns exactly once.

use crate::faults::{End, Fault};
use crate::harness::resp::Value;
use crate::histories::{History, run_history, with_defaults};
use crate::round_trips::{ROUND_TRIP_MS, cluster};
use crate::run::{Awaited, Run};
use dynamis::coordinator::deliveries::Popped;
use dynamis::domain::collection::{self, Change, Kind, Member, score_bytes};
use dynamis::domain::fault_injection::Mutation;
use dynamis::domain::key::StorageKey;
use dynamis::dynamo::message::transaction::{RequestId, encode};
use dynamis::storage::engine::{Engine, Keyspace, Write};

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::RestartForgetsPops, the_node_of_a_worker_restarts_while_the_executor_is_down),
    (Mutation::RestartForgetsPops, a_node_restarts_before_it_learns_that_its_pop_was_aborted),
    (Mutation::PopsAreNotCopied, || a_node_loses_power_during_a_pop(0, 0, 10)),
    // This reply is too large for the ledger, so the worker's node does not learn the outcome.
    (Mutation::PopsAreNotCopied, || a_node_loses_power_during_a_pop(1, 0, 40_000)),
];

/// Enough time for nodes to reconnect, recover their groups and put elements back.
const SETTLE_MS: u64 = 6_000;

/// Stores one job durably, and returns the preference list of its queue.
fn push(run: &mut Run, job: &str) -> Result<Vec<usize>, String> {
    run.ask(0, &["RPUSH", "jobs", job])?;
    run.pass(4 * ROUND_TRIP_MS)?;
    run.sync_disks()?;
    Ok(run.preference_list("jobs"))
}

/// Starts a pop at the node `worker`, and returns once the other home nodes have accepted the executor's draft.
fn pop_until_accepted(run: &mut Run, nodes: &[usize], worker: usize) -> Result<Awaited, String> {
    let reply = run.send(worker, &["BLPOP", "jobs", "0.1"]);
    let copy = |run: &Run, node: usize| {
        let key = StorageKey::any(0, b"jobs");
        run.machines[node].node.borrow().as_ref().map(|node| node.local(&key).unwrap().digest(&key))
    };
    let before = copy(run, nodes[0]);
    assert!(run.wait(1_000, |run| copy(run, nodes[1]) != before && copy(run, nodes[2]) != before)?);
    Ok(reply)
}

fn stop(run: &mut Run, node: usize) -> Result<Fault, String> {
    let stopped = Fault::Down(node, End::Stopped);
    run.begin(&stopped);
    run.pass(SETTLE_MS).map(|()| stopped)
}

/// Crashes a machine, which loses everything that it has not fsynced.
fn cut_power(run: &mut Run, node: usize) -> Fault {
    let (disk, outage) = (run.machines[node].disk.clone(), Fault::Down(node, End::Crashed(1.0)));
    disk.lose_unsynced(disk.unsynced());
    run.begin(&outage);
    outage
}

fn check_stays_empty(run: &mut Run, node: usize) -> Result<(), String> {
    run.pass(SETTLE_MS)?;
    match run.ask(node, &["EXISTS", "jobs"])? {
        Value::Integer(0) => Ok(()),
        _ => Err("a job has returned although it was taken".to_owned()),
    }
}

/// Takes the job as soon as it is in the queue, so that putting it back twice would show.
fn take_once(run: &mut Run, node: usize, job: &str) -> Result<(), String> {
    match run.ask(node, &["BLPOP", "jobs", "15"])? {
        Value::Array(popped) if popped[1].text() == job => check_stays_empty(run, node),
        reply => Err(format!("no worker has received the job, but a pop returned {reply}")),
    }
}

fn check_journals_are_empty(run: &Run) {
    for machine in &run.machines {
        for (from, to) in [("delivery/", "delivery0"), ("pops/", "pops/1/settled/")] {
            let (from, to) = (from.as_bytes(), Some(to.as_bytes()));
            machine
                .disk
                .scan(Keyspace::Meta, from, to, &mut |name, _| panic!("{} remains", name.escape_ascii()))
                .unwrap();
        }
    }
}

fn the_node_of_a_worker_restarts_while_the_executor_is_down() -> Result<(), String> {
    let mut run = cluster(3)?;
    let nodes = push(&mut run, "job")?;
    let reply = pop_until_accepted(&mut run, &nodes, nodes[1])?;
    let crash = Fault::Down(nodes[0], End::Crashed(0.0));
    run.begin(&crash);
    assert_eq!(run.reply(&reply)?.to_string(), r#"["jobs", "job"]"#);
    let stopped = stop(&mut run, nodes[1])?;
    for fault in [crash, stopped] {
        run.end(&fault);
        check_stays_empty(&mut run, nodes[2])?;
    }
    check_journals_are_empty(&run);
    Ok(())
}

fn a_node_restarts_before_it_learns_that_its_pop_was_aborted() -> Result<(), String> {
    let mut run = cluster(3)?;
    let nodes = push(&mut run, "job")?;
    let split = Fault::Split(vec![nodes[0]]);
    run.begin(&split);
    let error = run.ask(nodes[0], &["BLPOP", "jobs", "0.1"]).unwrap_err();
    assert!(error.contains("NOQUORUM"), "{error}");
    take_once(&mut run, nodes[1], "job")?;
    let stopped = stop(&mut run, nodes[0])?;
    run.end(&split);
    run.end(&stopped);
    check_stays_empty(&mut run, nodes[1])?;
    check_journals_are_empty(&run);
    Ok(())
}

/// `worker` and `failing` are places in the queue's preference list.
fn a_node_loses_power_during_a_pop(worker: usize, failing: usize, bytes: usize) -> Result<(), String> {
    let (mut run, job) = (cluster(3.max(worker + 1))?, "j".repeat(bytes));
    let nodes = push(&mut run, &job)?;
    let reply = pop_until_accepted(&mut run, &nodes, nodes[worker])?;
    let outage = cut_power(&mut run, nodes[failing]);
    check_stays_empty(&mut run, nodes[2])?;
    assert!(!matches!(*reply.borrow(), Some(Value::Array(_))), "the first worker has received the job");
    run.end(&outage);
    take_once(&mut run, nodes[2], &job)?;
    check_journals_are_empty(&run);
    Ok(())
}

#[test]
fn job_survives_a_power_failure_of_a_node_that_has_forwarded_its_pop() {
    run_history(|| a_node_loses_power_during_a_pop(3, 3, 10), None).unwrap();
}

#[test]
fn job_that_is_too_large_to_copy_survives_a_power_failure() {
    run_history(|| a_node_loses_power_during_a_pop(0, 0, 70_000), None).unwrap();
}

#[test]
fn job_returns_once_when_the_node_of_its_worker_is_forgotten() {
    let history = || {
        let mut run = cluster(4)?;
        let nodes = push(&mut run, "job")?;
        let id = run.machines[nodes[0]].node.borrow().as_ref().unwrap().view().own().id.to_string();
        pop_until_accepted(&mut run, &nodes, nodes[0])?;
        run.begin(&Fault::Down(nodes[0], End::Wiped));
        run.pass(2 * SETTLE_MS)?;
        check_stays_empty(&mut run, nodes[2])?;
        run.ask(nodes[2], &["CLUSTER", "FORGET", &id])?;
        take_once(&mut run, nodes[2], "job")
    };
    run_history(history, None).unwrap();
}

#[test]
fn journal_of_release_0_6_is_restored() {
    let history = || {
        let mut run = with_defaults(3)?;
        let origin = run.machines[1].node.borrow().as_ref().unwrap().view().own().tag;
        let stopped = stop(&mut run, 0)?;
        let request = encode(&(origin, RequestId { stream: 1, number: 2, floor: 2 }));
        for (job, request) in [("local", Vec::new()), ("forwarded", request)] {
            let put = Change::Put(Member { name: job.into(), value: score_bytes(1.0) });
            let undo = collection::Write::Change(Kind::SortedSet, vec![put]);
            let popped = encode(&Popped { key: StorageKey::new(0, b"jobs").unwrap(), undo });
            let name = [&b"delivery/"[..], &[7; 16], &request].concat();
            run.machines[0].disk.commit(&[Write::new(Keyspace::Meta, name, Some(popped))], true).unwrap();
        }
        run.end(&stopped);
        run.pass(SETTLE_MS)?;
        assert_eq!(run.ask(1, &["ZRANGE", "jobs", "0", "-1"])?.to_string(), r#"["forwarded", "local"]"#);
        check_journals_are_empty(&run);
        Ok(())
    };
    run_history(history, None).unwrap();
}
