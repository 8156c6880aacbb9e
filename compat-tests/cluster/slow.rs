//! Tests that reads avoid slow replicas (§4.5, §6.1), and that no node marks a slow replica as down.

use crate::harness::cluster::Cluster;
use crate::harness::network::Network;
use crate::harness::permits::alone;
use crate::harness::relay::Relay;
use crate::harness::resp::Connection;
use crate::harness::wait;
use std::time::{Duration, Instant};

/// The number of keys that are read in sequence.
const KEYS: usize = 600;
/// The delay of the traffic to the slow node.
const DELAY_MS: u64 = 200;

/// Writes a key with retries, because the latency of writes is not under test.
fn write(connection: &mut Connection, key: &str, value: usize) {
    wait::until("it is written", 20, || connection.run(&format!("SET {key} {value}")).to_string() == "+OK");
}

fn write_keys(cluster: &Cluster) {
    let mut connection = cluster.connect(0);
    (0..KEYS).for_each(|at| write(&mut connection, &format!("slow:{at}"), at));
    // Waits until no write is in transit that could delay a later response.
    wait::until("every node has every key", 20, || {
        (0..3).all(|at| cluster.connect(at).done("INFO keyspace").text().contains(&format!("db0:keys={KEYS},")))
    });
}

/// Reads and checks every key through node 0. Returns the latencies in ascending order.
fn read_keys(cluster: &Cluster) -> Vec<Duration> {
    let mut connection = cluster.connect(0);
    let mut took: Vec<Duration> = (0..KEYS)
        .map(|at| {
            let begun = Instant::now();
            assert_eq!(connection.done(&format!("GET slow:{at}")).text(), at.to_string());
            begun.elapsed()
        })
        .collect();
    took.sort();
    took
}

fn percentile(sorted: &[Duration], percentile: usize) -> Duration {
    sorted[sorted.len() * percentile / 100]
}

/// Node 0's estimate of another node's response time, in microseconds.
fn response_estimate_us(cluster: &Cluster, at: usize) -> i64 {
    let members = cluster.connect(0).done("DYN.MEMBERS");
    let address = cluster.nodes[at].address.to_string();
    let row = members.items().iter().find(|member| member.field("address").text() == address).expect("it is a member");
    row.field("answers-us").integer()
}

/// The two other nodes, starting with the faster one, which node 0 asks first.
fn quicker_first(cluster: &Cluster) -> [usize; 2] {
    if response_estimate_us(cluster, 1) < response_estimate_us(cluster, 2) { [1, 2] } else { [2, 1] }
}

/// A frozen home node does not delay reads at R = 2, even before it is marked as down. Without hedging, the first reads
/// wait for it.
#[test]
fn reads_do_not_wait_for_a_frozen_home_node() {
    let _alone = alone();
    let cluster = Cluster::start(3, &[]);
    write_keys(&cluster);
    read_keys(&cluster);
    let before = cluster.info(0, "hedged_reads");
    let [asked, _] = quicker_first(&cluster);
    cluster.nodes[asked].freeze();
    let took = read_keys(&cluster);
    cluster.nodes[asked].thaw();
    assert!(percentile(&took, 99) < Duration::from_millis(100), "{:?}", &took[KEYS - 20..]);
    assert!(took[KEYS - 1] < Duration::from_millis(300), "{:?}", &took[KEYS - 20..]);
    assert!(cluster.info(0, "hedged_reads") > before);
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    cluster.connect(0).done("CONFIG SET hedge-percentile 0");
    let before = cluster.info(0, "hedged_reads");
    // This is probably the other node now, because the first still counts as slow and is asked last.
    let [asked, _] = quicker_first(&cluster);
    cluster.nodes[asked].freeze();
    let took = read_keys(&cluster);
    cluster.nodes[asked].thaw();
    assert!(took[KEYS - 1] >= Duration::from_millis(300), "no read was delayed: {:?}", &took[KEYS - 20..]);
    assert_eq!(cluster.info(0, "hedged_reads"), before);
}

/// Reads are also hedged if their coordinator is not a home node.
#[test]
fn reads_through_other_nodes_do_not_wait_for_a_frozen_home_node() {
    let _alone = alone();
    let cluster = Cluster::start(5, &[]);
    let abroad = |at: &usize| !cluster.homes(0, 0, &format!("far:{at}")).contains(&0);
    let keys: Vec<usize> = (0..).filter(abroad).take(200).collect();
    let mut connection = cluster.connect(0);
    keys.iter().for_each(|at| write(&mut connection, &format!("far:{at}"), *at));
    let mut read = || -> Vec<Duration> {
        let one = |at: &usize| {
            let begun = Instant::now();
            assert_eq!(connection.done(&format!("GET far:{at}")).text(), at.to_string());
            begun.elapsed()
        };
        let mut took: Vec<Duration> = keys.iter().map(one).collect();
        took.sort();
        took
    };
    read();
    // Freezes the fastest node, which is certain to be asked for some of its keys even if others rank equally.
    let frozen = (1..5).min_by_key(|at| response_estimate_us(&cluster, *at)).expect("there are four others");
    cluster.nodes[frozen].freeze();
    let took = read();
    cluster.nodes[frozen].thaw();
    // Without hedging, a read would wait a second for it before asking another node.
    assert!(took[took.len() - 1] < Duration::from_millis(800), "{:?}", &took[took.len() - 20..]);
    assert!(cluster.info(0, "hedged_reads") > 0);
}

/// Traffic to one home node is delayed by 200 ms. Reads avoid it, first by hedging and then by its measured latency,
/// and no node marks it as down. It is used again once the link recovers.
#[test]
fn a_slow_home_node_is_avoided_but_not_marked_down() {
    let _alone = alone();
    let Some(network) = Network::new(3) else { return };
    let mut cluster = Cluster::prepared(3, &[], Some(network));
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    let relays: Vec<Relay> = (1..3).map(|at| Relay::before(network, at, &mut cluster.nodes[at])).collect();
    cluster.start_all();
    write_keys(&cluster);
    read_keys(&cluster);
    let [slow, _] = quicker_first(&cluster);
    let relay = &relays[slow - 1];
    relay.delay(DELAY_MS);
    let hedged = read_keys(&cluster);
    assert!(percentile(&hedged, 99) < Duration::from_millis(DELAY_MS / 2), "{:?}", &hedged[KEYS - 20..]);
    assert!(cluster.info(0, "hedged_reads") > 0);
    cluster.connect(0).done("CONFIG SET hedge-percentile 0");
    let by_latency = read_keys(&cluster);
    assert!(percentile(&by_latency, 99) < Duration::from_millis(DELAY_MS / 2), "{:?}", &by_latency[KEYS - 20..]);
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(6) {
        for at in [0, 3 - slow] {
            assert_eq!(cluster.info(at, "members_down"), 0, "node {at} marked it as unreachable");
        }
        cluster.connect(0).done("SET slow:0 0");
    }
    for at in [0, 3 - slow] {
        assert_eq!(cluster.info(at, "members_down_total"), 0, "node {at} marked it as unreachable");
    }
    assert!(response_estimate_us(&cluster, slow) >= DELAY_MS as i64 * 500, "the estimate reflects the delay");
    relay.delay(0);
    wait::until("it is known to be quick again", 60, || response_estimate_us(&cluster, slow) < DELAY_MS as i64 * 50);
}
