//! Writers whose invariants hold at every point in time, but not in a mixture of several.

use super::fill;
use crate::harness::cluster::Cluster;
use crate::harness::load::StopOnDrop;
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::Duration;

/// The number of keys in each group, such as `account:*`.
const KEYS: usize = 16;
const BALANCE: usize = 1_000_000;
const JOBS: usize = 2000;
const FILLERS: usize = 3000;

/// This makes the queues large enough to be read in pieces.
const JOB_BYTES: usize = 1500;

const TRANSFER_SCRIPT: &str = "redis.call('DECRBY', KEYS[1], 7) redis.call('INCRBY', KEYS[2], 7)";

/// One write, given its sequence number.
type Step = fn(&mut Connection, usize);

const WRITERS: [Step; 7] = [count, transfer, transfer_in_script, take_job, return_job, rename, set_all];

/// Plain writes in sequence, after which the keys hold consecutive numbers.
fn count(connection: &mut Connection, step: usize) {
    connection.done(&format!("SET count:{} {}", step % KEYS, step + KEYS));
}

fn transfer(connection: &mut Connection, step: usize) {
    let mut random = Random::new(step as u64 + 1);
    let amount = random.below(100);
    let [debit, credit] = ["DECRBY", "INCRBY"].map(|name| format!("{name} account:{} {amount}", random.below(KEYS)));
    let [.., replies] = connection.run_lines(["MULTI", &debit, &credit, "EXEC"]);
    assert!(!replies.items().iter().any(Value::is_error), "{replies}");
}

fn transfer_in_script(connection: &mut Connection, step: usize) {
    connection.done(&format!("EVAL \"{TRANSFER_SCRIPT}\" 2 account:{} account:{}", step % KEYS, (step + 5) % KEYS));
}

fn take_job(connection: &mut Connection, _step: usize) {
    connection.done("LMOVE pending active LEFT RIGHT");
}

fn return_job(connection: &mut Connection, _step: usize) {
    connection.done("LMOVE active pending LEFT RIGHT");
}

fn rename(connection: &mut Connection, step: usize) {
    connection.done(&format!("RENAME token:{step} token:{}", step + 1));
}

fn set_all(connection: &mut Connection, step: usize) {
    connection.done(&format!("MSET {}", join(0..KEYS, |key| format!("equal:{key} {step}"))));
}

fn join(numbers: std::ops::Range<usize>, word: impl Fn(usize) -> String) -> String {
    numbers.map(word).collect::<Vec<_>>().join(" ")
}

fn numbers(connection: &mut Connection, request: &str) -> Vec<usize> {
    connection.done(request).items().iter().map(|item| item.text().parse().unwrap()).collect()
}

#[derive(Default)]
pub struct Workload {
    /// The number of acknowledged steps of each writer.
    steps: [AtomicUsize; WRITERS.len()],
    /// The number of steps that the first writer had completed when the latest action began.
    counted_before: usize,
}

impl Workload {
    pub fn new(connection: &mut Connection) -> Workload {
        fill(connection, FILLERS);
        let groups = join(0..KEYS, |key| format!("account:{key} {BALANCE} count:{key} {key} equal:{key} 0"));
        connection.done(&format!("MSET token:0 token {groups}"));
        for (list, jobs) in [("pending", 0..JOBS / 2), ("active", JOBS / 2..JOBS)] {
            connection.done(&format!("RPUSH {list} {}", join(jobs, |job| format!("{job:0JOB_BYTES$}"))));
        }
        Workload::default()
    }

    /// Runs an action while the writers use all running nodes. Panics if a writer gets an error.
    pub fn during<T>(&mut self, cluster: &Cluster, action: impl FnOnce() -> T) -> T {
        let is_stopped = &AtomicBool::new(false);
        thread::scope(|scope| {
            let (_stop, nodes) = (StopOnDrop(is_stopped), cluster.nodes.iter().filter(|node| node.runs()).cycle());
            for ((write, steps), node) in WRITERS.iter().zip(&self.steps).zip(nodes) {
                let mut connection = node.connect();
                scope.spawn(move || {
                    while !is_stopped.load(SeqCst) {
                        write(&mut connection, steps.load(SeqCst));
                        steps.fetch_add(1, SeqCst);
                        thread::sleep(Duration::from_millis(5));
                    }
                });
            }
            self.counted_before = self.steps[0].load(SeqCst);
            action()
        })
    }

    /// Asserts that a node has a state that the cluster had during the latest action.
    pub fn check(&self, copy: &mut Connection) {
        let [accounts, mut counts, equal] = ["account", "count", "equal"]
            .map(|group| numbers(copy, &format!("MGET {}", join(0..KEYS, |key| format!("{group}:{key}")))));
        assert_eq!(accounts.iter().sum::<usize>(), KEYS * BALANCE, "a transfer is incomplete");
        assert_eq!(equal, [equal[0]; KEYS], "an MSET is incomplete");
        counts.sort_unstable();
        assert_eq!(counts[KEYS - 1] - counts[0], KEYS - 1, "a write is there without an earlier one: {counts:?}");
        assert!(counts[0] >= self.counted_before, "an acknowledged write is missing");
        let mut jobs = ["pending", "active"].map(|list| numbers(copy, &format!("LRANGE {list} 0 -1"))).concat();
        jobs.sort_unstable();
        assert!(jobs.into_iter().eq(0..JOBS), "a job was lost or doubled");
        assert_eq!(copy.done("KEYS token:*").items().len(), 1, "a RENAME is incomplete");
        assert_eq!(copy.done("KEYS filler:*").items().len(), FILLERS);
    }
}
