//! Tests that every acknowledged increment counts exactly once, across coordinators, network partitions and crashes.
//!
//! Clients increment by one, and each increment is either acknowledged or has an unknown outcome. If a node rejects an
//! increment ("nothing was changed"), the client retries it on another node. On every node's own disk, the counter must
//! therefore be between the number of acknowledged increments and the number sent.

use crate::harness::cluster::Cluster;
use crate::harness::load::StopOnDrop;
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::wait;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

/// The total number of increments in the main test.
const SENT: usize = 30_000;
const CLIENTS: usize = 6;
/// The longest pipeline of one client.
const BURST: usize = 32;
const COUNTER: &str = "hits";
/// How long a client waits for a reply before it goes to another node.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long a client waits before it retries a refused increment.
const PAUSE: Duration = Duration::from_millis(5);

/// A client that repeatedly increments the counter by one.
struct Client<'a> {
    nodes: &'a [SocketAddr],
    at: usize,
    random: Random,
    connection: Option<Connection>,
    /// What all clients have sent.
    sent: &'a AtomicUsize,
    is_over: &'a AtomicBool,
}

impl Client<'_> {
    /// Sends `times` increments, and returns how many were acknowledged.
    fn count(mut self, times: usize) -> usize {
        let (mut sent, mut acknowledged) = (0, 0);
        while sent < times && !self.is_over.load(Ordering::Relaxed) {
            let burst = (1 + self.random.below(BURST)).min(times - sent);
            let (counted, unsure) = self.burst(burst);
            acknowledged += counted;
            sent += counted + unsure;
            self.sent.fetch_add(counted + unsure, Ordering::Relaxed);
            if counted < burst {
                self.connection = None;
                self.at = self.random.below(self.nodes.len());
                thread::sleep(PAUSE);
            }
        }
        acknowledged
    }

    /// Sends one pipeline. Returns the numbers of acknowledged and of uncertain increments.
    fn burst(&mut self, burst: usize) -> (usize, usize) {
        let Some(connection) = self.connected() else { return (0, 0) };
        if connection.write(&request(&["INCR", COUNTER]).repeat(burst)).is_err() {
            return (0, burst);
        }
        let (mut counted, mut unsure, mut last) = (0, 0, 0);
        for answered in 0..burst {
            match connection.receive() {
                Ok(Value::Integer(number)) => {
                    assert!(number > last, "{number} after {last} on one connection");
                    (last, counted) = (number, counted + 1);
                }
                Ok(Value::Error(line)) if line.starts_with("NOQUORUM") => unsure += 1,
                Ok(Value::Error(_)) => {}
                Ok(other) => panic!("INCR answers {other}"),
                Err(_) => return (counted, unsure + burst - answered),
            }
        }
        (counted, unsure)
    }

    fn connected(&mut self) -> Option<&mut Connection> {
        if self.connection.is_none() {
            let opened = Connection::open(self.nodes[self.at]).ok()?;
            opened.socket().set_read_timeout(Some(PATIENCE)).ok()?;
            self.connection = Some(opened);
        }
        self.connection.as_mut()
    }
}

/// The values of the counter in a node's own copy.
fn held(cluster: &Cluster, at: usize) -> Vec<String> {
    let reply = cluster.connect(at).done(&format!("DYN.GET {COUNTER} LOCAL"));
    reply.items()[1].items().iter().map(Value::text).collect()
}

/// Waits until all nodes' copies agree, and returns the counter's value.
fn settled(cluster: &Cluster) -> usize {
    let all = || (0..cluster.nodes.len()).map(|at| held(cluster, at)).collect::<Vec<_>>();
    wait::until("all nodes hold the same", 60, || all().windows(2).all(|pair| pair[0] == pair[1]));
    let values = held(cluster, 0);
    assert_eq!(values.len(), 1, "a counter is one value: {values:?}");
    values[0].parse().expect("a counter holds a number")
}

/// For comparison, KeyDB kept 17,163 of the 30,000 increments.
#[test]
fn thirty_thousand_increments_survive_partitions_and_kills() {
    let Some(mut cluster) = Cluster::start_in_namespaces(3, &[("request-timeout-ms", "500")]) else { return };
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.address).collect();
    let (sent, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let acknowledged: usize = thread::scope(|scope| {
        let (nodes, sent, is_over) = (&nodes[..], &sent, &is_over);
        let _running = StopOnDrop(is_over);
        let begin = |at: usize| {
            let random = Random::new(at as u64 + 1);
            let client = Client { nodes, at: at % nodes.len(), random, connection: None, sent, is_over };
            scope.spawn(move || client.count(SENT / CLIENTS))
        };
        let clients: Vec<_> = (0..CLIENTS).map(begin).collect();
        let reached = |count: usize| {
            let what = format!("{count} are sent, and not only {}", sent.load(Ordering::Relaxed));
            wait::until(&what, 60, || sent.load(Ordering::Relaxed) >= count);
        };
        fail_in_turn(&mut cluster, reached);
        reached(SENT);
        clients.into_iter().map(|client| client.join().expect("a client does not panic")).sum()
    });
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    let number = settled(&cluster);
    println!("{acknowledged} acknowledged, {SENT} sent, {number} counted");
    assert!((acknowledged..=SENT).contains(&number), "{number} is not in {acknowledged}..={SENT}");
    assert!(acknowledged > SENT / 2, "{acknowledged} acknowledged writes are too few for this check");
    for at in 0..3 {
        assert_eq!(cluster.connect(at).done(&format!("GET {COUNTER}")).text(), number.to_string());
    }
}

/// Subjects the nodes in turn to a partition, a kill, both together and a one-way partition, while the clients
/// continue.
fn fail_in_turn(cluster: &mut Cluster, reached: impl Fn(usize)) {
    let cut = |cluster: &Cluster, node: usize, those: &[usize]| network(cluster).cut(&[node], those);
    let heal = |cluster: &Cluster, node: usize, those: &[usize]| network(cluster).heal(&[node], those);
    reached(SENT / 10);
    cut(cluster, 0, &[1, 2]);
    reached(SENT * 2 / 10);
    heal(cluster, 0, &[1, 2]);
    reached(SENT * 3 / 10);
    cluster.nodes[1].kill9();
    reached(SENT * 4 / 10);
    cluster.nodes[1].restart();
    reached(SENT * 5 / 10);
    cut(cluster, 2, &[0, 1]);
    reached(SENT * 6 / 10);
    cluster.nodes[2].kill9();
    heal(cluster, 2, &[0, 1]);
    cluster.nodes[2].restart();
    reached(SENT * 7 / 10);
    network(cluster).cut_one_way(1, 0);
    network(cluster).cut_one_way(2, 0);
    reached(SENT * 8 / 10);
    heal(cluster, 0, &[1, 2]);
    cluster.nodes[0].kill9();
    reached(SENT * 9 / 10);
    cluster.nodes[0].restart();
}

fn network(cluster: &Cluster) -> &crate::harness::network::Network {
    cluster.network.as_ref().expect("the nodes can be cut apart")
}

/// Both sides of a partition create and increment the same counter. The result is one value that includes every
/// increment.
#[test]
fn counters_created_on_both_sides_of_a_partition_add_up() {
    let Some(cluster) = Cluster::start_in_namespaces(5, &[]) else { return };
    // By default, the side without a read quorum of home nodes refuses to start from zero.
    cluster.set_policy(0, 0, "BEST-EFFORT yes");
    let sides = [vec![0, 1], vec![2, 3, 4]];
    network(&cluster).cut(&sides[0], &sides[1]);
    for side in &sides {
        side.iter().for_each(|at| cluster.wait_until_reachable(*at, side));
    }
    let mut sum = 0;
    for (at, amount) in [(0, 1), (2, 10), (1, 100), (4, 1_000), (3, 10_000), (0, 100_000)] {
        cluster.connect(at).done(&format!("INCRBY {COUNTER} {amount}"));
        sum += amount;
    }
    network(&cluster).heal(&sides[0], &sides[1]);
    wait::until("both sides count", 60, || {
        (0..5).all(|at| cluster.connect(at).run(&format!("GET {COUNTER}")).to_string() == format!("\"{sum}\""))
    });
    let read = cluster.connect(3).done(&format!("DYN.GET {COUNTER} R 3"));
    assert_eq!(read.items()[1].to_string(), format!("[\"{sum}\"]"));
    assert_eq!(cluster.connect(1).done(&format!("DECRBY {COUNTER} 1")).integer(), sum - 1);
    cluster.connect(2).done(&format!("DEL {COUNTER}"));
    assert_eq!(cluster.connect(4).done(&format!("INCR {COUNTER}")).integer(), 1, "a delete removes the whole value");
}

/// Checks the replies, WAIT and a pipeline over several keys, through nodes that are not home nodes.
#[test]
fn forwarded_increments_count_once_and_work_with_wait() {
    let cluster = Cluster::start(5, &[("storage-engine", "memory")]);
    for at in 0..5 {
        let mut connection = cluster.connect(at);
        let commands = ["INCR", "INCR", "GET", "INCR"].map(|name| request(&[name, COUNTER])).concat();
        connection.write(&[commands, request(&["INCR", "other"]), request(&["WAIT", "2", "5000"])].concat()).unwrap();
        let before = 3 * at as i64;
        let wanted = [
            format!(":{}", before + 1),
            format!(":{}", before + 2),
            format!("\"{}\"", before + 2),
            format!(":{}", before + 3),
            format!(":{}", at + 1),
            ":2".to_owned(),
        ];
        let replies: Vec<String> = wanted.iter().map(|_| connection.receive().unwrap().to_string()).collect();
        assert_eq!(replies, wanted);
    }
}

#[test]
fn a_concurrent_reset_to_the_first_value_is_a_sibling() {
    let cluster = Cluster::start(3, &[]);
    let mut client = cluster.connect(0);
    client.done("SET created 0 NX");
    for key in ["absent", "created"] {
        client.done(&format!("INCRBY {key} 1000"));
        client.done("WAIT 2 10000");
        client.done(&format!("DYN.SET {key} 0"));
        assert_eq!(client.done(&format!("DYN.GET {key}")).items()[1].to_string(), r#"["1000", "0"]"#);
        assert_eq!(client.done(&format!("INCR {key}")).integer(), 1);
    }
}
