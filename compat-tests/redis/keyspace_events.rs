//! Tests keyspace events on several nodes. A subscriber on any node receives the events of all nodes, and receives each
//! expiry event once. `commands/keyspace_events.rs` tests the individual event types.

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;
use std::collections::BTreeSet;

/// Long timeouts, so that no node is marked as down on a busy machine.
const PATIENT: [(&str, &str); 2] = [("suspicion-timeout-ms", "30000"), ("request-timeout-ms", "15000")];

/// Subscribes to `del` and `expired` events on every node. The events are enabled through node 0 only.
fn listeners(cluster: &Cluster) -> Vec<Connection> {
    cluster.connect(0).done("CONFIG SET notify-keyspace-events Egx");
    (0..cluster.nodes.len())
        .map(|at| {
            wait::until("all nodes know what is to be published", 30, || {
                cluster.connect(at).run("CONFIG GET notify-keyspace-events").items()[1].text() == "gxE"
            });
            let mut listener = cluster.connect(at);
            listener.done("SUBSCRIBE __keyevent@0__:expired");
            listener.done("SUBSCRIBE __keyevent@0__:del");
            listener
        })
        .collect()
}

/// The next event: its name and key.
fn event(listener: &mut Connection) -> (String, String) {
    let message = listener.receive().expect("a message");
    let [_, channel, key] = message.items() else { panic!("{message}") };
    (channel.text().rsplit(':').next().unwrap_or_default().to_owned(), key.text())
}

#[test]
fn subscribers_on_every_node_receive_each_expiry_once() {
    let cluster = Cluster::start(3, &PATIENT);
    let mut listeners = listeners(&cluster);
    // A duplicate event from an earlier wave would arrive during a later wave, and fail its check.
    for wave in 0..3 {
        let expected: BTreeSet<String> = (0..20).map(|number| format!("{wave}-{number}")).collect();
        for (at, key) in expected.iter().enumerate() {
            let mut connection = cluster.connect(at % 3);
            match at % 4 {
                0 => drop(
                    connection.done(&format!("HSET {key} f v")).integer()
                        + connection.done(&format!("PEXPIRE {key} 30")).integer(),
                ),
                _ => drop(connection.done(&format!("SET {key} v PX 30"))),
            }
        }
        for listener in &mut listeners {
            let mut heard = BTreeSet::new();
            while heard != expected {
                let (name, key) = event(listener);
                assert!(name == "expired" && expected.contains(&key) && heard.insert(key.clone()), "{name} {key}");
            }
        }
    }
    cluster.connect(1).done("SADD s a b");
    cluster.connect(2).done("SREM s a b");
    for listener in &mut listeners {
        assert_eq!(event(listener), ("del".to_owned(), "s".to_owned()), "emptying the set deletes it");
    }
}

#[test]
fn other_nodes_publish_the_expiries_of_a_dead_node() {
    let mut cluster = Cluster::start(3, &[]);
    let mut listener = listeners(&cluster).swap_remove(0);
    let mut missing: BTreeSet<String> = (0..30).map(|number| number.to_string()).collect();
    let mut connection = cluster.connect(0);
    missing.iter().for_each(|key| drop(connection.done(&format!("DYN.SET {key} v PX 1000 W 3"))));
    cluster.nodes[2].kill9();
    while !missing.is_empty() {
        let (name, key) = event(&mut listener);
        assert_eq!(name, "expired");
        missing.remove(&key);
    }
}

#[test]
fn a_node_that_stops_leaves_no_expiry_to_be_published_again() {
    let mut cluster = Cluster::start(3, &PATIENT);
    let (mut listener, mut connection) = (listeners(&cluster).swap_remove(0), cluster.connect(0));
    for wave in ["before", "after"] {
        let mut missing: BTreeSet<String> = (0..30).map(|number| format!("{wave}-{number}")).collect();
        missing.iter().for_each(|key| drop(connection.done(&format!("SET {key} v PX 1000"))));
        while !missing.is_empty() {
            let (name, key) = event(&mut listener);
            assert!(name == "expired" && missing.remove(&key), "{name} {key}");
        }
        if wave == "before" {
            cluster.nodes[2].sigterm();
        }
    }
}

/// A node that was partitioned while a key's TTL was extended does not report the key as expired.
#[test]
fn a_ttl_extended_elsewhere_publishes_no_expiry() {
    let Some(cluster) = Cluster::start_in_namespaces(3, &[]) else { return };
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    let mut listener = listeners(&cluster).swap_remove(0);
    let mut connection = cluster.connect(0);
    let keys: Vec<String> = (0..9).map(|number| format!("k{number}")).collect();
    keys.iter().for_each(|key| drop(connection.done(&format!("DYN.SET {key} v PX 4000 W 3"))));
    network.cut(&[2], &[0, 1]);
    for key in &keys {
        wait::until("it has more time", 30, || {
            connection.run(&format!("PEXPIREAT {key} 4000000000000")) == Value::Integer(1)
        });
    }
    let mut apart = cluster.connect(2);
    apart.done("DYN.QUORUM R 1 W 1");
    wait::until("they have expired at the node that is cut off", 30, || {
        keys.iter().all(|key| apart.run(&format!("GET {key}")) == Value::Nil)
    });
    network.heal(&[2], &[0, 1]);
    wait::until("it has heard of that", 60, || {
        keys.iter().all(|key| apart.run(&format!("GET {key}")) == Value::Bulk(b"v".to_vec()))
    });
    // An event is lost while its node has no link to the subscriber's.
    (0..3).for_each(|node| cluster.wait_until_reachable(node, &[0, 1, 2]));
    for number in 0..9 {
        connection.done(&format!("SET last{number} v PX 30"));
    }
    for _ in 0..9 {
        let (name, key) = event(&mut listener);
        assert!(name == "expired" && key.starts_with("last"), "{name} {key}");
    }
}

#[test]
fn moves_between_large_collections_publish_the_same_events_as_small_ones() {
    let cluster = Cluster::start(3, &PATIENT);
    let (mut connection, mut listener) = (cluster.connect(0), cluster.connect(0));
    for name in ["lpop", "rpush", "srem", "sadd", "del"] {
        listener.done(&format!("SUBSCRIBE __keyevent@0__:{name}"));
    }
    for length in [3, 2000] {
        let members: String = (0..length).map(|number| format!(" m{number}")).collect();
        connection.done(&format!("RPUSH list{length}{members}"));
        connection.done(&format!("SADD set{length}{members}"));
    }
    connection.done("CONFIG SET notify-keyspace-events Egls");
    for length in [3, 2000] {
        let [list, set, done, seen] = ["list", "set", "done", "seen"].map(|key| format!("{key}{length}"));
        connection.done(&format!("LMOVE {list} {done} LEFT RIGHT"));
        connection.done(&format!("SMOVE {set} {seen} absent"));
        connection.done(&format!("SMOVE {set} {seen} m1"));
        connection.done(&format!("LMOVE {done} {list} LEFT RIGHT"));
        let expected = [
            ("rpush", &done),
            ("lpop", &list),
            ("srem", &set),
            ("sadd", &seen),
            ("rpush", &list),
            ("lpop", &done),
            ("del", &done),
        ];
        assert_eq!(expected.map(|_| event(&mut listener)), expected.map(|(name, key)| (name.to_owned(), key.clone())));
    }
}

#[test]
fn removing_a_large_collection_publishes_the_same_events_as_a_small_one() {
    let cluster = Cluster::start(3, &PATIENT);
    let (mut connection, mut listener) = (cluster.connect(0), cluster.connect(0));
    for name in ["persist", "sinterstore", "del"] {
        listener.done(&format!("SUBSCRIBE __keyevent@0__:{name}"));
    }
    connection.done("CONFIG SET notify-keyspace-events Egs");
    for length in [3, 2000] {
        let members: String = (0..length).map(|number| format!(" m{number}")).collect();
        connection.done(&format!("SADD set{members}"));
        for line in ["SINTERSTORE copy set", "SINTERSTORE copy set none", "EXPIRE set 1000", "PERSIST set", "DEL set"] {
            connection.done(line);
        }
        let expected = [("sinterstore", "copy"), ("del", "copy"), ("persist", "set"), ("del", "set")];
        assert_eq!(
            expected.map(|_| event(&mut listener)),
            expected.map(|(name, key)| (name.to_owned(), key.to_owned()))
        );
    }
}

#[test]
fn with_own_events_the_masters_of_the_cluster_view_publish_each_event_once() {
    const KEYS: usize = 20;
    let cluster = Cluster::start(3, &PATIENT);
    let mut writer = cluster.connect(0);
    writer.done("CONFIG SET notify-keyspace-events KE$");
    let mut subscribers: Vec<Connection> = cluster.nodes.iter().map(|node| node.connect_view()).collect();
    subscribers.push(cluster.connect(1));
    subscribers.iter_mut().for_each(|subscriber| drop(subscriber.done("PSUBSCRIBE *")));
    for is_own in [false, true] {
        let mut expected = [0, 0, 0, 2 * KEYS];
        for key in (0..KEYS).map(|number| format!("user:{number}")) {
            writer.done(&format!("SET {key} v"));
            let master = cluster.homes(0, 0, &key)[0];
            (0..3).filter(|at| !is_own || *at == master).for_each(|at| expected[at] += 2);
        }
        assert_eq!(writer.done("PUBLISH end now").integer(), 4);
        for (subscriber, expected) in subscribers.iter_mut().zip(expected) {
            let channels = std::iter::repeat_with(|| subscriber.receive().unwrap().items()[2].text());
            assert_eq!(channels.take_while(|channel| channel != "end").count(), expected);
        }
        (0..3).for_each(|at| drop(cluster.connect(at).done("CONFIG SET cluster-view-events own")));
    }
}
