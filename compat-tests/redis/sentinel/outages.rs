//! Tests how Sentinel clients are moved when their node dies, stops, is cut off or returns.

use super::{ASK, connect, start};
use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::resp::Connection;
use crate::harness::wait;
use std::net::SocketAddr;

fn named(cluster: &Cluster, sentinel: SocketAddr) -> usize {
    let address = connect(sentinel).done(ASK);
    cluster.node_at(&format!("{}:{}", address.items()[0].text(), address.items()[1].text()))
}

/// Waits until all Sentinels see each other in service and name the same node, and returns that node.
fn agreed(cluster: &Cluster, sentinels: &[SocketAddr]) -> usize {
    wait::found("the Sentinels agree", VIEW_SECONDS, || {
        let master = named(cluster, sentinels[0]);
        let agrees = |sentinel: &SocketAddr| {
            let others = connect(*sentinel).done("SENTINEL SENTINELS mymaster");
            let up = others.items().iter().filter(|other| other.field("flags").text() == "sentinel");
            up.count() == sentinels.len() - 1 && named(cluster, *sentinel) == master
        };
        sentinels.iter().all(agrees).then_some(master)
    })
}

fn subscribe(sentinel: SocketAddr) -> Connection {
    let mut subscriber = connect(sentinel);
    subscriber.done("SUBSCRIBE +switch-master");
    subscriber.done("PSUBSCRIBE ?sdown");
    subscriber
}

/// Reads announcements until one says that `node` has failed (`+sdown`) or returned (`-sdown`), and checks its switch.
fn expect_switch(cluster: &Cluster, subscriber: &mut Connection, channel: &str, node: usize) {
    let address = cluster.nodes[node].address.to_string().replace(':', " ");
    let event = format!(r#"["pmessage", "?sdown", "{channel}", "master mymaster {address}"]"#);
    while subscriber.receive().expect(&event).to_string() != event {}
    let switch = subscriber.receive().unwrap().items()[2].text();
    let is_old_and_new = (switch.starts_with(&format!("mymaster {address} ")), switch.ends_with(&address));
    assert_eq!(is_old_and_new, (channel == "+sdown", channel == "-sdown"), "{switch}");
}

#[test]
fn every_sentinel_announces_each_failure_and_return() {
    let mut cluster = Cluster::prepared_linked(5, &[]);
    cluster.nodes[1].set_clock_ms(300);
    let sentinels = start(&mut cluster);
    cluster.start_and_settle();
    cluster.links().set_round_trip(&[0, 1], &[2, 3, 4], 20);
    for fault in ["kill", "stop", "cut"] {
        let master = agreed(&cluster, &sentinels);
        let others: Vec<usize> = (0..5).filter(|at| *at != master).collect();
        let survivors: Vec<SocketAddr> = others.iter().map(|at| sentinels[*at]).collect();
        let mut subscribers: Vec<Connection> = survivors.iter().copied().map(subscribe).collect();
        let mut own = subscribe(sentinels[master]);
        match fault {
            "kill" => cluster.nodes[master].kill9(),
            "stop" => {
                let mut client = cluster.connect(master);
                client.done("CONFIG SET shutdown-drain-ms 60000");
                cluster.nodes[master].request_stop();
                expect_switch(&cluster, &mut own, "+sdown", master);
                let slow = "for n = 1, 30 do redis.call('SET', 'key' .. n, n) end return 1";
                assert_eq!(client.ask(&["EVAL", slow, "0"]).integer(), 1, "the node still serves");
                drop((client, own));
                assert!(cluster.nodes[master].stopped().success());
            }
            _ => {
                cluster.links().cut(&[master], &others);
                assert_eq!(own.rest().unwrap(), b"");
            }
        }
        subscribers.iter_mut().for_each(|subscriber| expect_switch(&cluster, subscriber, "+sdown", master));
        assert_ne!(agreed(&cluster, &survivors), master);
        cluster.links().heal(&[master], &others);
        cluster.start_all();
        subscribers.iter_mut().for_each(|subscriber| expect_switch(&cluster, subscriber, "-sdown", master));
    }
}

#[test]
fn a_node_that_is_cut_off_closes_connections_instead_of_returning_errors() {
    let mut cluster = Cluster::prepared_linked(3, &[]);
    let sentinels = start(&mut cluster);
    cluster.start_and_settle();
    cluster.set_policy(0, 1, "R 1 W 1");
    let master = agreed(&cluster, &sentinels);
    let (alone, third) = ((master + 1) % 3, (master + 2) % 3);
    let after = |request: &str| {
        let mut client = cluster.connect(alone);
        client.done(request);
        client
    };
    let sent = |request: &str| {
        let mut client = after("PING");
        client.write(format!("{request}\r\n").as_bytes()).unwrap();
        client
    };
    let failing = ["GET k", "SET k v", "INCR n", "EVAL return(redis.call(ARGV[1],KEYS[1])) 1 n INCR", "BLPOP jobs 0"];
    let mut spared = [after("DYN.QUORUM R 1 W 1"), after("SELECT 1")];
    // The Sentinel's subscriber must not be told that the healthy master has failed.
    let mut closed = vec![after("PING"), after("SUBSCRIBE news"), sent("BLPOP jobs 0"), subscribe(sentinels[alone])];
    cluster.links().cut(&[alone], &[master, third]);
    closed.extend(failing.map(sent));
    let rest = |mut client: Connection| String::from_utf8(client.rest().expect("the node closes it")).unwrap();
    closed.into_iter().for_each(|client| assert_eq!(rest(client), ""));
    wait::until("the Sentinel port is closed", VIEW_SECONDS, || Connection::open(sentinels[alone]).is_err());

    cluster.wait_until_reachable(alone, &[alone]);
    for request in failing.into_iter().chain(["PUBLISH news lost", "DYN.GET k"]) {
        assert_eq!(rest(sent(request)), "", "{request}");
    }
    assert_eq!(rest(sent("SELECT 0\r\nMULTI\r\nLPOP jobs\r\nEXEC")), "+OK\r\n+OK\r\n+QUEUED\r\n");
    assert_eq!(rest(after("SUBSCRIBE news")), "");
    spared.iter_mut().for_each(|client| assert_eq!(client.done("SET spared v").text(), "OK"));
    let mut operator = after("DYN.MEMBERS");
    operator.done("DYN.GET spared R 1");

    cluster.links().heal(&[alone], &[master, third]);
    agreed(&cluster, &sentinels);
    operator.done("PING");
    // The node has a quorum, so another node would return the same error.
    cluster.nodes[third].kill9();
    cluster.wait_until_reachable(alone, &[alone, master]);
    assert!(operator.run("DYN.GET k R 3").error().starts_with("UNAVAILABLE "));
}
