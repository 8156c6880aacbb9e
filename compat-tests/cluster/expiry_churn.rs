//! Tests that random commands with short expiries leave nothing behind, while nodes restart, join and leave.

use crate::harness::cluster::Cluster;
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value};
use crate::harness::{info, wait};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

const CLIENTS: u64 = 3;

/// The clients and the subscriber use the first nodes, which never stop.
const STEADY_NODES: usize = 2;

/// Values that expire within the test, and whose space must come back: about 50 MB on each node.
const BALLAST_KEYS: usize = 2_800;
const BALLAST_BYTES: usize = 30_000;
const DISK_BYTES_MAX: u64 = 25 << 20;

/// The commands that write each type. `K` is the key, and `N` a small number.
const WRITES: [&[&str]; 6] = [
    &["SET K N", "APPEND K N", "SET K N EX 2592000"],
    &["INCR K", "INCRBY K N"],
    &["HSET K N v", "HINCRBY K count N"],
    &["RPUSH K N", "LPUSH K N"],
    &["SADD K N"],
    &["ZADD K N N", "ZINCRBY K N member"],
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Stays,
    Expires,
    Deleted,
    /// A command has failed, so the test deletes the key at its end.
    Unknown,
}

/// Gives one new key after another a short random life, through any steady node.
fn live(client: u64, nodes: &[SocketAddr], is_running: impl Fn() -> bool) -> BTreeMap<String, Fate> {
    let (mut random, mut fates) = (Random::new(client), BTreeMap::new());
    let mut connections = Vec::from_iter(nodes.iter().map(|node| Connection::open(*node).unwrap()));
    while is_running() {
        let (key, writes) = (format!("key:{client}:{}", fates.len()), *random.pick(&WRITES));
        let mut commands = Vec::from_iter((0..=random.below(3)).map(|_| random.pick(writes).to_string()));
        commands.extend(random.one_in(2).then(|| "EXPIRE K 2592000".to_owned()));
        let (fate, last) = match random.below(5) {
            0 => (Fate::Stays, "PERSIST K".to_owned()),
            1 => (Fate::Deleted, "DEL K".to_owned()),
            _ => (Fate::Expires, format!("PEXPIRE K {}", 300 + random.below(2_500))),
        };
        let has_run = commands.iter().chain([&last]).all(|command| {
            let argument = |word: &str| match word {
                "K" => key.clone(),
                "N" => random.below(9).to_string(),
                word => word.to_owned(),
            };
            let arguments = Vec::from_iter(command.split(' ').map(argument));
            !connections[random.below(nodes.len())].ask(&arguments).is_error()
        });
        fates.insert(key, if has_run { fate } else { Fate::Unknown });
        thread::sleep(Duration::from_millis(25));
    }
    fates
}

fn disk_bytes(path: &Path) -> u64 {
    // A compaction may remove a file at any time.
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| 512 * std::os::unix::fs::MetadataExt::blocks(&file)),
    }
}

fn change_the_cluster(cluster: &mut Cluster) {
    let rest = || thread::sleep(Duration::from_secs(2));
    for node in [2, 3] {
        rest();
        assert!(cluster.nodes[node].sigterm().success());
        rest();
        cluster.start_and_settle();
    }
    let seeds = cluster.nodes[0].bus.to_string();
    cluster.add(&seeds, &[]);
    cluster.start_and_settle();
    rest();
    cluster.connect(4).done("DYN.LEAVE");
    cluster.nodes[4].wait_until_ended();
    cluster.nodes.remove(4);
    cluster.start_and_settle();
    rest();
}

#[test]
fn short_expiries_leave_nothing_behind_through_restarts_joins_and_leaves() {
    let mut cluster = Cluster::start_linked(5, &[], 2);
    cluster.links().set_round_trip(&[3], &[0, 1, 2, 4], 8);
    let (mut connection, mut subscriber) = (cluster.connect(0), cluster.connect(1));
    let mut random = Random::new(0);
    for number in 0..BALLAST_KEYS {
        let value = Vec::from_iter((0..BALLAST_BYTES / 8).flat_map(|_| random.next().to_le_bytes()));
        let command = [b"SET".to_vec(), format!("ballast:{number}").into(), value, b"EX".into(), b"12".into()];
        wait::until("the ballast is stored", 30, || !connection.ask(&command).is_error());
    }
    connection.done("CONFIG SET notify-keyspace-events Ex");
    subscriber.done("SUBSCRIBE __keyevent@0__:expired");

    let nodes = Vec::from_iter(cluster.nodes[..STEADY_NODES].iter().map(|node| node.address));
    let fates: BTreeMap<String, Fate> = thread::scope(|scope| {
        // A panic also drops this, so the clients always stop.
        let running = Arc::new(());
        let start = |client| {
            let (running, nodes) = (Arc::downgrade(&running), &nodes);
            scope.spawn(move || live(client, nodes, || running.strong_count() > 0))
        };
        let clients = Vec::from_iter((1..=CLIENTS).map(start));
        change_the_cluster(&mut cluster);
        drop(running);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    let with = |fate| BTreeSet::from_iter(fates.iter().filter(|(_, has)| **has == fate).map(|(key, _)| key.clone()));
    let (staying, expiring, unknown) = (with(Fate::Stays), with(Fate::Expires), with(Fate::Unknown));
    assert!(expiring.len() > 100 && unknown.len() < fates.len() / 10, "{} of {} failed", unknown.len(), fates.len());
    for key in &unknown {
        wait::until("the key is deleted", 30, || !connection.ask(&["DEL", key]).is_error());
    }

    let keys = |reply: Value| (!reply.is_error()).then(|| BTreeSet::from_iter(reply.items().iter().map(Value::text)));
    wait::until("only the keys without an expiry remain", 30, || {
        keys(connection.run("KEYS *")).as_ref() == Some(&staying)
    });
    for at in 0..cluster.nodes.len() {
        assert_eq!(cluster.connect(at).done("DBSIZE").integer(), staying.len() as i64, "node {at}");
    }
    wait::until("the tombstones are collected", 60, || info::total(&cluster, "tombstones") == 0);

    // An event may come up to two seconds after its key has expired.
    thread::sleep(Duration::from_secs(2));
    connection.done("PUBLISH __keyevent@0__:expired end");
    let events = std::iter::repeat_with(|| subscriber.receive().unwrap().items()[2].text());
    let mut published = BTreeMap::<String, usize>::new();
    for key in events.take_while(|key| key != "end").filter(|key| key.starts_with("key:") && !unknown.contains(key)) {
        *published.entry(key).or_default() += 1;
    }
    let lost = Vec::from_iter(expiring.iter().filter(|key| !published.contains_key(*key)));
    let extra = Vec::from_iter(published.iter().filter(|(key, count)| **count > usize::from(expiring.contains(*key))));
    assert!(lost.is_empty() && extra.is_empty(), "of {} events, lost: {lost:?}; extra: {extra:?}", expiring.len());

    wait::until("the space of the expired values is free", 90, || {
        thread::sleep(Duration::from_millis(500));
        cluster.nodes.iter().all(|node| disk_bytes(&node.dir) <= DISK_BYTES_MAX)
    });
}
