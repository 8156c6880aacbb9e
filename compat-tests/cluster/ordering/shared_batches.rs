//! Connections whose commands share a batch get their own replies, and do not wait for each other.

use crate::harness::cluster::{Cluster, spread};
use crate::harness::resp::Connection;
use crate::harness::wait;

/// Keeps a pause from causing a takeover or a timeout.
const PATIENT: &[(&str, &str)] = &[("first-home-timeout-ms", "60000"), ("request-timeout-ms", "20000")];

/// Clients of node 0.
struct Clients<'a> {
    cluster: &'a Cluster,
    connections: Vec<Connection>,
}

impl Clients<'_> {
    fn new(cluster: &Cluster, count: usize) -> Clients<'_> {
        let mut connections: Vec<_> = (0..count).map(|_| cluster.connect(0)).collect();
        connections.iter_mut().for_each(|connection| drop(connection.done("PING")));
        Clients { cluster, connections }
    }

    /// Sends one command on each connection, so that the node finds them all ready at once.
    fn send(&mut self, line: impl Fn(usize) -> String) {
        self.cluster.nodes[0].freeze();
        for (at, connection) in self.connections.iter_mut().enumerate() {
            connection.send_lines(&[&line(at)]);
        }
        self.cluster.nodes[0].thaw();
    }

    fn replies(&mut self) -> Vec<String> {
        self.connections.iter_mut().map(|one| one.receive().expect("a reply").text()).collect()
    }

    /// Repeats commands until all of them have been in a shared batch at once, and returns the last replies.
    fn share(&mut self, line: impl Fn(usize) -> String) -> Vec<String> {
        let mut replies = Vec::new();
        wait::until("the commands share a batch", 30, || {
            let before = self.cluster.info(0, "shared_operations");
            self.send(&line);
            replies = self.replies();
            self.cluster.info(0, "shared_operations") == before + replies.len()
        });
        replies
    }
}

#[test]
fn each_connection_gets_its_own_reply_and_acknowledgements() {
    let cluster = Cluster::start(5, PATIENT);
    let (mut clients, large) = (Clients::new(&cluster, 40), "x".repeat(100_000));
    assert_eq!(clients.share(|at| format!("SET key:{at} {at}")), ["OK"; 40]);
    assert_eq!(clients.connections[7].done("WAIT 2 0").integer(), 2);
    let mut expected: Vec<String> = (0..40).map(|at| at.to_string()).collect();
    assert_eq!(clients.share(|at| format!("GET key:{at}")), expected);
    for at in (0..40).step_by(4) {
        clients.connections[0].ask(&["SET", &format!("key:{at}"), &large]);
        expected[at].clone_from(&large);
    }
    clients.send(|at| format!("GET key:{at}"));
    assert!(clients.replies() == expected, "large values are read alone");
}

#[test]
fn a_write_that_waits_for_its_replicas_delays_no_other_write_of_its_frame() {
    let cluster = Cluster::start_linked(5, PATIENT, 0);
    let stuck = cluster.key_where("stuck", |homes| !homes.contains(&0));
    let homes = cluster.homes(0, 0, &stuck);
    let free = cluster.key_where("free", |others| others[0] == homes[0] && others.contains(&0));
    let (mut clients, keys) = (Clients::new(&cluster, 2), [&stuck, &free]);
    clients.share(|at| format!("SET {} old", keys[at]));

    cluster.links().cut(&homes[..1], &homes[1..]);
    clients.send(|at| format!("SET {} new", keys[at]));
    assert_eq!(clients.connections[1].receive().expect("the other write ends during the cut").text(), "OK");
    cluster.links().heal(&homes[..1], &homes[1..]);
    assert_eq!(clients.connections[0].receive().expect("a reply").text(), "OK");
}

#[test]
fn a_locked_key_delays_no_other_write_of_its_frame() {
    let cluster = Cluster::start(3, &spread(PATIENT));
    let keys = ["locked", "free"].map(|prefix| cluster.key_where(prefix, |homes| homes[0] == 1));
    let (mut clients, mut script) = (Clients::new(&cluster, 2), cluster.connect(1));
    clients.share(|at| format!("SET {} old", keys[at]));

    // A script that declares its key would run before it takes the locks of the other nodes.
    script.send(&["EVAL", "redis.call('GET', ARGV[1]) while true do end", "0", &keys[0]]).expect("the node is up");
    wait::until("the script holds its key", 10, || cluster.info(2, "transaction_groups_open") > 0);
    clients.send(|at| format!("SET {} new", keys[at]));
    assert_eq!(clients.connections[1].receive().expect("a reply").text(), "OK");
    wait::until("the script is killed", 10, || !cluster.connect(1).ask(&["SCRIPT", "KILL"]).is_error());
    assert_eq!(clients.connections[0].receive().expect("a reply").text(), "OK");
}
