//! Measures what clients notice while a large hash that keeps changing reaches a home node that lacks it.
//!
//! The hash has `--million` fields of 100 bytes. One client changes random fields, and one client of each node writes
//! 20 other keys at a time. The duration runs from the start of the receiving node until its own copy is complete.

use crate::clients::{self, milliseconds};
use crate::harness::cluster::Cluster;
use crate::harness::load::{Client, Load};
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value};
use crate::harness::{info, wait};
use crate::setup::{VICTIM, WHOLE_SECONDS_MAX};
use std::ops::Range;
use std::time::{Duration, Instant};

const FIELDS_PER_REQUEST: usize = 1000;
const PAUSE: Duration = Duration::from_millis(10);
/// How long the clients continue after the repair, while old copies are removed.
const AFTERMATH: Duration = Duration::from_secs(4);

/// Prints the table.
pub fn measure(fields: usize) {
    println!(
        "\n| the receiving node | duration (s) | slowest write to other keys (ms) | to the hash (ms) | errors | its peak memory (MiB) |"
    );
    println!("|---|--:|--:|--:|--:|--:|");
    measure_case("joins three others", 3, fields, |cluster| {
        fill(cluster, 0..fields);
        let seeds = cluster.nodes[0].bus.to_string();
        // This weight makes the new node a home node of every key.
        cluster.add(&seeds, &[("weight", "8")]);
        3
    });
    measure_case("lost its store", 3, fields, |cluster| {
        fill(cluster, 0..fields);
        cluster.nodes[VICTIM].kill9();
        std::fs::remove_dir_all(cluster.nodes[VICTIM].dir.join("objects")).expect("the store can be removed");
        VICTIM
    });
    for (nodes, missed) in [(3, fields), (3, fields / 2), (4, fields.min(100))] {
        measure_case(&format!("missed {missed} fields, among {nodes} nodes"), nodes, fields, |cluster| {
            fill(cluster, 0..fields - missed);
            let down = cluster.homes(0, 0, "hash").into_iter().max().expect("a key has home nodes");
            cluster.nodes[down].kill9();
            cluster.wait_until_reachable(0, &(0..nodes).filter(|at| *at != down).collect::<Vec<_>>());
            fill(cluster, fields - missed..fields);
            down
        });
    }
}

/// Prints one row. `prepare` returns a node that is not running, and lacks some of the hash.
fn measure_case(name: &str, nodes: usize, fields: usize, prepare: impl FnOnce(&mut Cluster) -> usize) {
    let mut cluster = Cluster::start(nodes, &[]);
    let receiver = prepare(&mut cluster);
    let all = 0..cluster.nodes.len();
    let of_hash = Load::start([Writer::new(&cluster, 0, Some(fields))]);
    let of_others = Load::start(all.clone().filter(|at| *at != receiver).map(|at| Writer::new(&cluster, at, None)));
    let begun = Instant::now();
    cluster.nodes[receiver].restart();
    let of_receiver = Load::start([Writer::new(&cluster, receiver, None)]);
    let mut own_copy = cluster.connect(receiver);
    own_copy.done("DYN.QUORUM R 1");
    wait::until("the hash is repaired", WHOLE_SECONDS_MAX, || {
        // Frequent INFO requests would disturb the measurement.
        std::thread::sleep(10 * PAUSE);
        all.clone().all(|at| info::text(&cluster, at, "ring_phase").is_some_and(|phase| phase == "stable"))
            && info::total(&cluster, "rebuilding") + info::total(&cluster, "hints_pending") == 0
            && info::number(&cluster, receiver, "indexes_bytes") > 0
            && own_copy.ask(&["HLEN", "hash"]) == Value::Integer(fields as i64)
    });
    let took = begun.elapsed();
    std::thread::sleep(AFTERMATH);
    let [hash, others, own] = [of_hash, of_others, of_receiver].map(Load::stop);
    println!(
        "| {name} | {:.1} | {:.0} | {:.0} | {} | {} |",
        took.as_secs_f64(),
        milliseconds(others.slowest.max(own.slowest)),
        milliseconds(hash.slowest),
        hash.errors + others.errors + own.errors,
        cluster.nodes[receiver].peak_kib() >> 10,
    );
}

/// A command, followed by a name and a value for each number.
fn request(command: &str, numbers: impl Iterator<Item = usize>) -> Vec<String> {
    let pairs = numbers.flat_map(|number| [clients::key(number), clients::value(1)]);
    command.split(' ').map(str::to_owned).chain(pairs).collect()
}

fn fill(cluster: &Cluster, fields: Range<usize>) {
    let mut connection = cluster.connect(0);
    for first in fields.clone().step_by(FIELDS_PER_REQUEST) {
        let reply = connection.ask(&request("HSET hash", (first..fields.end).take(FIELDS_PER_REQUEST)));
        assert!(!reply.is_error(), "{reply}");
    }
    info::wait_until_written_back(cluster);
}

#[derive(Default)]
struct Waits {
    slowest: Duration,
    errors: usize,
}

struct Writer {
    connection: Connection,
    /// The size of the hash, for the client that changes it.
    fields: Option<usize>,
    random: Random,
    waits: Waits,
}

impl Writer {
    fn new(cluster: &Cluster, at: usize, fields: Option<usize>) -> Writer {
        Writer { connection: cluster.connect(at), fields, random: Random::new(at as u64 + 1), waits: Waits::default() }
    }
}

impl Client for Writer {
    type Observations = Waits;

    fn step(&mut self) -> bool {
        std::thread::sleep(PAUSE);
        let request = match self.fields {
            Some(fields) => request("HSET hash", std::iter::once(self.random.below(fields))),
            None => request("MSET", (0..20).map(|_| self.random.below(10_000))),
        };
        let begun = Instant::now();
        let has_failed = self.connection.ask(&request).is_error();
        self.waits.slowest = self.waits.slowest.max(begun.elapsed());
        self.waits.errors += usize::from(has_failed);
        !has_failed
    }

    fn report(self, all: &mut Waits) {
        all.slowest = all.slowest.max(self.waits.slowest);
        all.errors += self.waits.errors;
    }
}
