//! Measures what clients notice when the first home node of their keys is killed or stopped.
//!
//! Clients send `INCR` and `HSET` to two of three nodes at a fixed rate. Each request uses an idle connection, or opens
//! a new one, so a request that is stuck does not delay later ones. The third node is killed (`kill -9`) or stopped
//! (`SIGSTOP`) for `--seconds`. The figures cover that time, and exclude pauses of the whole machine.
//!
//! - *errors*: the requests that got an error or no reply. *Later* requests were sent more than 100 ms after the signal.
//! - *longest gap*: the longest time between two successful replies for keys whose first home node is the third node.
//! - *slowest*: the longest time that a request waited for its reply, whether that was an error or not.
//! - *wrong counters*: after the node has returned, the counters that are below their number of acknowledged
//!   increments, or above their number of attempts.

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::standstill::Standstills;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

const VICTIM: usize = 2;
/// The number of counters, and of hashes.
const KEYS: usize = 300;
/// The time between two requests.
const INTERVAL: Duration = Duration::from_millis(2);
/// How long the load runs before the signal, and again after the node is told to return.
const MARGIN: Duration = Duration::from_secs(3);
/// Requests that are sent this long after the signal count as later requests.
const LATER: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
enum Fault {
    Kill,
    Stop,
}

/// One request. Even keys are counters, and odd keys are hashes.
struct Sample {
    key: usize,
    sent: Instant,
    returned: Instant,
    succeeded: bool,
}

/// Prints the table.
pub fn measure(down: Duration, standstills: &Standstills) {
    println!(
        "\n| first home node | requests | errors | errors, later requests | longest gap (ms) | slowest later request (ms) | slowest before the signal (ms) | wrong counters |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|--:|");
    row("kill -9", Fault::Kill, down, standstills);
    row("SIGSTOP", Fault::Stop, down, standstills);
}

fn row(name: &str, fault: Fault, down: Duration, standstills: &Standstills) {
    let mut cluster = Cluster::start(3, &[]);
    let is_victims: Vec<bool> = (0..2 * KEYS).map(|key| cluster.homes(0, 0, &key_name(key))[0] == VICTIM).collect();
    let nodes = [cluster.nodes[0].address, cluster.nodes[1].address];
    let (samples, signalled, resumed) = thread::scope(|scope| {
        let load = scope.spawn(|| load(nodes, down + 2 * MARGIN));
        let victim = &mut cluster.nodes[VICTIM];
        thread::sleep(MARGIN);
        let signalled = Instant::now();
        match fault {
            Fault::Kill => victim.kill9(),
            Fault::Stop => victim.freeze(),
        }
        thread::sleep(down);
        let resumed = Instant::now();
        match fault {
            Fault::Kill => victim.restart(),
            Fault::Stop => victim.thaw(),
        }
        (load.join().expect("the load does not panic"), signalled, resumed)
    });
    cluster.start_all();

    let ms = |from: Instant, to: Instant| (to - from - standstills.within(from, to)).as_secs_f64() * 1000.0;
    let sent_within =
        |from: Instant, to: Instant| samples.iter().filter(move |sample| (from..to).contains(&sample.sent));
    let errors = |from, to| sent_within(from, to).filter(|sample| !sample.succeeded).count();
    let slowest = |from, to| sent_within(from, to).map(|sample| ms(sample.sent, sample.returned)).fold(0.0, f64::max);
    let served = samples.iter().filter(|sample| sample.succeeded && is_victims[sample.key]);
    let mut successes: Vec<Instant> = served.map(|sample| sample.returned.clamp(signalled, resumed)).collect();
    successes.sort();
    let start = samples[0].sent;
    println!(
        "| {name} | {} | {} | {} | {:.0} | {:.0} | {:.0} | {} |",
        sent_within(signalled, resumed).count(),
        errors(start, resumed),
        errors(signalled + LATER, resumed),
        successes.windows(2).map(|pair| ms(pair[0], pair[1])).fold(0.0, f64::max),
        slowest(signalled + LATER, resumed),
        slowest(start, signalled - LATER),
        wrong_counters(&cluster, &samples),
    );
}

fn key_name(key: usize) -> String {
    format!("key:{key}")
}

/// Sends requests at a fixed rate, each from its own thread.
fn load(nodes: [SocketAddr; 2], duration: Duration) -> Vec<Sample> {
    let idle = nodes.map(|_| Mutex::new(Vec::new()));
    let samples = Mutex::new(Vec::new());
    let start = Instant::now();
    thread::scope(|scope| {
        for turn in 0..duration.div_duration_f64(INTERVAL) as usize {
            thread::sleep((INTERVAL * turn as u32).saturating_sub(start.elapsed()));
            // Each node gets both commands, and a key changes nodes with every pass.
            let (key, pass) = (turn % (2 * KEYS), turn / (2 * KEYS));
            let node = (key / 2 + pass) % 2;
            let (idle, samples) = (&idle[node], &samples);
            scope.spawn(move || {
                let sample = send(nodes[node], idle, key, pass);
                samples.lock().expect("no client panics").push(sample);
            });
        }
    });
    let mut samples = samples.into_inner().expect("no client panics");
    samples.sort_by_key(|sample| sample.sent);
    samples
}

fn send(node: SocketAddr, idle: &Mutex<Vec<Connection>>, key: usize, pass: usize) -> Sample {
    let (name, field) = (key_name(key), (pass % 10).to_string());
    let request: &[&str] = if key.is_multiple_of(2) { &["INCR", &name] } else { &["HSET", &name, &field, "value"] };
    let sent = Instant::now();
    let connection = idle.lock().expect("no client panics").pop();
    let mut connection = connection.unwrap_or_else(|| Connection::open(node).expect("the node accepts connections"));
    let reply = connection.try_ask(request);
    let returned = Instant::now();
    if reply.is_ok() {
        idle.lock().expect("no client panics").push(connection);
    }
    Sample { key, sent, returned, succeeded: matches!(reply, Ok(Value::Integer(_))) }
}

fn wrong_counters(cluster: &Cluster, samples: &[Sample]) -> usize {
    let mut connection = cluster.connect(0);
    connection.done("DYN.QUORUM R 3");
    let is_wrong = |key: &usize| {
        let attempts = || samples.iter().filter(|sample| sample.key == *key);
        let value: usize = connection.ask(&["GET", &key_name(*key)]).text().parse().expect("a counter is a number");
        !(attempts().filter(|sample| sample.succeeded).count()..=attempts().count()).contains(&value)
    };
    (0..2 * KEYS).step_by(2).filter(is_wrong).count()
}
