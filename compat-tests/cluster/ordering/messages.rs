//! Messages and keyspace events follow the order of their key's writes, and scripts count their receivers.

use super::race;
use crate::harness::cluster::{Cluster, spread};
use crate::harness::feed::{Feed, Findings, drain};
use crate::harness::resp::Connection;
use crate::harness::wait;
use std::collections::HashMap;

/// With the long timeouts, a stall of a busy machine does not count as a failure.
const SETTINGS: [(&str, &str); 4] = [
    ("notify-keyspace-events", "KA"),
    ("io-threads", "2"),
    ("request-timeout-ms", "10000"),
    ("first-home-timeout-ms", "5000"),
];

/// Numbers a message and publishes it. The key follows as an argument, and also names the channel.
const NUMBER: &str = r#"EVAL "return redis.call('PUBLISH', KEYS[1], redis.call('INCR', KEYS[1]))" 1"#;

/// A single node, and five nodes with one slow link, on which messages are easily overtaken.
fn clusters() -> [Cluster; 2] {
    let five = Cluster::start_linked(5, &SETTINGS, 0);
    five.links().set_round_trip(&[0], &[1], 10);
    [Cluster::single(&SETTINGS), five]
}

fn six_clients(cluster: &Cluster) -> Vec<usize> {
    (0..cluster.nodes.len()).cycle().take(6).collect()
}

fn subscribe(cluster: &Cluster, node: usize, line: &str) -> Connection {
    let mut subscriber = cluster.connect(node);
    subscriber.done(line);
    subscriber
}

fn texts(subscriber: &mut Connection) -> Vec<String> {
    drain(subscriber).into_iter().map(|(_, text)| text).collect()
}

#[test]
fn numbered_messages_arrive_in_order() {
    for cluster in clusters() {
        let mut subscriber = subscribe(&cluster, 0, "PSUBSCRIBE room");
        race(&cluster, &six_clients(&cluster), 50, |connection, _, _| {
            connection.done(&format!("{NUMBER} room")).integer()
        });
        assert_eq!(texts(&mut subscriber), (1..=300).map(|number: u32| number.to_string()).collect::<Vec<_>>());
    }
}

#[test]
fn plain_writes_transactions_and_scripts_publish_in_one_order() {
    for cluster in clusters() {
        let nodes: Vec<_> = six_clients(&cluster).into_iter().map(|node| cluster.nodes[node].address).collect();
        let mut feed = Feed::start("list", &nodes);
        feed.write_while(|step| step < 40);
        assert_eq!(feed.check(), Findings::default());
    }
}

#[test]
fn the_last_event_says_whether_a_key_exists() {
    for cluster in clusters() {
        let mut subscriber = subscribe(&cluster, 0, "PSUBSCRIBE __keyspace@0__:*");
        race(&cluster, &six_clients(&cluster), 60, |connection, client, key| {
            connection.done(&if (client + key) % 2 == 1 { format!("SET {key} v") } else { format!("DEL {key}") });
        });
        let last: HashMap<String, String> = drain(&mut subscriber).into_iter().collect();
        for key in 0..60 {
            let exists = subscriber.done(&format!("EXISTS {key}")).integer() == 1;
            assert_eq!(last[&format!("__keyspace@0__:{key}")], if exists { "set" } else { "del" }, "key {key}");
        }
    }
}

#[test]
fn writes_take_locks_only_while_events_have_a_subscriber() {
    let cluster = Cluster::start(3, &SETTINGS);
    let _unrelated = subscribe(&cluster, 1, "PSUBSCRIBE news.*");
    let groups = || (0..3).map(|node| cluster.info(node, "transaction_groups")).sum::<usize>();
    let takes_locks = || {
        let before = groups();
        race(&cluster, &[0], 20, |connection, _, key| drop(connection.done(&format!("SET {key} v"))));
        groups() > before
    };
    wait::until("writes take no locks", 30, || !takes_locks());
    let subscriber = subscribe(&cluster, 2, "SUBSCRIBE __keyspace@0__:idle");
    assert!(takes_locks());
    drop(subscriber);
    wait::until("writes take no locks again", 30, || !takes_locks());
}

#[test]
fn scripts_and_transactions_count_the_subscribers_of_all_nodes() {
    let cluster = Cluster::start(3, &SETTINGS);
    let mut connection = cluster.connect(0);
    let mut expect = |count: i64| {
        for key in 0..10 {
            let script = format!(r#"EVAL "return redis.call('PUBLISH', 'news.7', 'x')" 1 {key}"#);
            assert_eq!(connection.done(&script).integer(), count);
            connection.done("MULTI");
            connection.done(&script);
            connection.done("PUBLISH news.7 x");
            assert_eq!(
                connection.done("EXEC").items().iter().map(|reply| reply.integer()).collect::<Vec<_>>(),
                [count; 2]
            );
        }
        let many =
            r#"EVAL "local n = 0 for i = 1, 99 do n = n + redis.call('PUBLISH', 'news.' .. i, 'x') end return n" 0"#;
        assert_eq!(connection.done(many).integer(), count);
    };
    expect(0);
    let _subscribers = [0, 1, 1].map(|node| subscribe(&cluster, node, "SUBSCRIBE news.7"));
    expect(3);
    let mut by_pattern = subscribe(&cluster, 2, "PSUBSCRIBE n*.7");
    expect(4);
    assert_eq!(drain(&mut by_pattern).len(), 31);
    expect(3);
}

#[test]
fn a_forwarded_script_does_not_overtake_its_connections_message() {
    let cluster = Cluster::start_linked(3, &spread(&SETTINGS), 0);
    let key = cluster.key_where("room", |homes| homes[0] == 1);
    let (mut connection, mut subscriber) = (cluster.connect(0), subscribe(&cluster, 2, "PSUBSCRIBE room*"));
    cluster.links().set_round_trip(&[0], &[2], 200);
    connection.write(format!("PUBLISH {key} 0\r\n{NUMBER} {key}\r\n").as_bytes()).unwrap();
    assert_eq!([(); 2].map(|()| connection.receive().unwrap().integer()), [1, 1]);
    assert_eq!(texts(&mut subscriber), ["0", "1"]);
}

/// The executor reaches one subscriber, but neither the other one nor the client's node.
#[test]
fn a_message_arrives_once_if_its_executor_dies_while_publishing() {
    let mut cluster = Cluster::start_linked(3, &spread(&SETTINGS), 0);
    let key = cluster.key_where("room", |homes| homes[0] == 1);
    let mut connection = cluster.connect(0);
    connection.done(&format!("SET {key} old"));
    let [mut missed, mut reached] = [0, 2].map(|node| subscribe(&cluster, node, "PSUBSCRIBE __keyspace*"));
    cluster.links().cut_one_way(&[1], &[0]);
    connection.send(&["APPEND", key.as_str(), "er"]).unwrap();
    assert_eq!(reached.receive().unwrap().items()[3].text(), "append");
    cluster.nodes[1].kill9();
    assert_eq!(connection.receive().unwrap().integer(), 5);
    connection.done(&format!("DEL {key}"));
    assert_eq!(texts(&mut missed), ["append", "del"]);
    assert_eq!(texts(&mut reached), ["del"]);
}
