//! A small change to a large value sends and logs few bytes, and survives a crash.

use crate::harness::cluster::{Cluster, spread};
use crate::harness::disk::written_bytes;
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait::until;

/// A command that builds a value, how often it runs, a small change, and a command that reads the value. `$N` stands for
/// N random characters, and `#` for the number of the repetition.
const CASES: &[(&str, usize, &str, &str)] = &[
    ("SET bitmap $100000", 1, "SETBIT bitmap 7#000 1", "GET bitmap"),
    ("SET journal $1500000", 1, "APPEND journal $100", "GET journal"),
    ("SET growing $70000", 1, "APPEND growing $200", "GET growing"),
    ("SET text $20000", 1, "SETRANGE text 1#00 $20", "GET text"),
    ("HSET hash field# $100", 50, "HSET hash field# $100", "HGETALL hash"),
    ("RPUSH list $1000", 20, "RPUSH list $100", "LRANGE list 0 -1"),
    ("XADD paged * f $1000", 20, "XADD paged * f $100", "XRANGE paged - +"),
    ("XADD capped * f $100", 40, "XADD capped MAXLEN 40 * f $100", "XRANGE capped - +"),
    ("JSON.SET document . [8,\"$1200000\",8]", 1, "JSON.NUMINCRBY document [*] 1", "JSON.GET document"),
];

const CHANGES: usize = 21;

fn run(connection: &mut Connection, template: &str, number: usize, random: &mut Random) {
    let fill = |word: &str| -> String {
        let Some((before, rest)) = word.split_once('$') else { return word.replace('#', &number.to_string()) };
        let (length, after) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
        let text = (0..length.parse::<usize>().unwrap()).map(|_| char::from(b'a' + random.below(26) as u8));
        before.chars().chain(text).chain(after.chars()).collect()
    };
    let reply = connection.ask(&template.split(' ').map(fill).collect::<Vec<_>>());
    assert!(!reply.is_error(), "{template}: {}", reply.error());
}

/// Builds and changes each value, and checks how much a change raises a counter. The lower quartile
/// leaves out the changes that coincided with background work.
fn check_costs(cluster: &Cluster, bytes_max: u64, counter: impl Fn() -> u64) {
    let (mut connection, mut random) = (cluster.connect(0), Random::new(1));
    let mut quartiles = Vec::new();
    for (build, repetitions, change, _) in CASES {
        (0..*repetitions).for_each(|number| run(&mut connection, build, number, &mut random));
        let cost = |number: usize| {
            // A replica that is still busy with one change would need the whole value for the next one.
            connection.done(&format!("WAIT {} 10000", cluster.nodes.len().min(3) - 1));
            let before = counter();
            run(&mut connection, change, number, &mut random);
            counter().saturating_sub(before)
        };
        let mut costs: Vec<u64> = (0..CHANGES).map(cost).collect();
        costs.sort_unstable();
        quartiles.push((change, costs[CHANGES / 4]));
    }
    assert!(quartiles.iter().all(|(_, bytes)| (1..=bytes_max).contains(bytes)), "{quartiles:?}");
}

fn values(cluster: &Cluster) -> Vec<Value> {
    let mut connection = cluster.connect(0);
    CASES.iter().map(|(.., read)| connection.done(read)).collect()
}

/// The length of all nodes' logs and blob files.
fn logged_bytes(cluster: &Cluster) -> u64 {
    let folders =
        cluster.nodes.iter().flat_map(|node| ["objects/log", "objects/blobs"].map(|name| node.dir.join(name)));
    let files = folders.flat_map(|folder| std::fs::read_dir(folder).unwrap()).flatten();
    files.filter_map(|file| written_bytes(&file.path()).ok()).sum()
}

#[test]
fn a_node_logs_only_the_change_and_replays_it() {
    let mut cluster = Cluster::single(&[]);
    check_costs(&cluster, 600, || logged_bytes(&cluster));
    for crash in 0..3 {
        let before = values(&cluster);
        cluster.nodes[0].kill9();
        cluster.nodes[0].restart();
        assert!(values(&cluster) == before, "crash {crash} changed a value");
        let (mut connection, mut random) = (cluster.connect(0), Random::new(2 + crash));
        for (_, _, change, _) in CASES {
            (0..3).for_each(|number| run(&mut connection, change, number, &mut random));
        }
    }
}

#[test]
fn replicas_receive_and_log_only_the_change() {
    let cluster = Cluster::start_linked(5, &[], 2);
    check_costs(&cluster, 15_000, || cluster.links().bytes() + logged_bytes(&cluster));
}

#[test]
fn a_transaction_sends_only_its_changes() {
    let cluster = Cluster::start_linked(5, &[("request-timeout-ms", "20000")], 0);
    let (near, mut random) = (cluster.homes(0, 0, "{k}"), Random::new(1));
    // A transaction on both keys has a host that is not its executor, and acceptors that lack one of the values.
    let far = cluster.key_where("far", |homes| !homes.contains(&near[0]) && !near.contains(&homes[0]));
    let (mut connection, append_far) = (cluster.connect(near[0]), format!("APPEND {far} x"));
    connection.done("DYN.QUORUM W 3");
    for build in ["SET {k}text $1000000", "JSON.SET {k}json . [0,\"$1000000\",0]", &format!("SET {far} $1000000")] {
        run(&mut connection, build, 0, &mut random);
    }
    let (append, add, expire) = ("APPEND {k}text x", "JSON.NUMINCRBY {k}json [2] 1", "EXPIRE {k}json 900#");
    for commands in [
        &[append][..],
        &["EXPIRE {k}text 900#"],
        &[add],
        &[expire],
        &[add, add],
        &[add, expire, add],
        &[append, &append_far],
    ] {
        let cost = |number: usize| {
            let before = cluster.links().bytes();
            for command in ["MULTI"].iter().chain(commands).chain(&["EXEC"]) {
                run(&mut connection, command, number, &mut random);
            }
            cluster.links().bytes() - before
        };
        // Background work can coincide with some of them, and the nodes' probes add to a slow one.
        let costs = [0, 1, 2, 3, 4].map(cost);
        let within = |bytes_max: u64| costs.iter().filter(|bytes| **bytes <= bytes_max).count();
        assert!(within(20_000) >= 1 && within(100_000) >= 2, "{commands:?}: {costs:?}");
    }
    let mut connection = cluster.connect(near[2]);
    assert_eq!(connection.done("STRLEN {k}text").integer(), 1_000_010);
    assert_eq!(connection.done(&format!("STRLEN {far}")).integer(), 1_000_005);
    assert_eq!(connection.done("JSON.GET {k}json [2]"), Value::Bulk(b"25".to_vec()));
    assert!(["TTL {k}text", "TTL {k}json"].iter().all(|ttl| connection.done(ttl).integer() > 8_000));
}

#[test]
fn a_replica_that_missed_a_change_gets_the_whole_value() {
    let mut cluster = Cluster::start(3, &spread(&[]));
    let key = cluster.key_where("key", |homes| homes[0] == 0);
    let (mut connection, mut expected) = (cluster.connect(0), "0123456789".repeat(10_000));
    connection.done(&format!("SET {key} {expected}"));
    assert_eq!(connection.done("WAIT 2 30000").integer(), 2);
    // Each change reaches its write quorum only with the replica that missed the previous change.
    for (down, letter) in [(1, "a"), (2, "b"), (1, "c")] {
        cluster.nodes[down].kill9();
        until("the change is acknowledged", 60, || {
            !connection.run(&format!("SETRANGE {key} {down} {letter}")).is_error()
        });
        expected.replace_range(down..=down, letter);
        cluster.nodes[down].restart();
    }
    cluster.nodes[0].kill9();
    let expected = Value::Bulk(expected.into_bytes());
    until("the others return all changes", 60, || cluster.connect(1).run(&format!("GET {key}")) == expected);
}

#[test]
fn an_item_of_a_large_filter_sends_and_logs_only_its_bits() {
    let cluster = Cluster::start_linked(3, &spread(&[]), 0);
    let (mut connection, mut random) = (cluster.connect(cluster.homes(0, 0, "f")[0]), Random::new(1));
    connection.done("BF.RESERVE f 0.01 10000000");
    connection.done("DYN.QUORUM W 3");
    let add = format!("BF.MADD f{}", " $9".repeat(100));
    until("an item takes at most 250 bytes on the links and in each log", 30, || {
        let before = (cluster.links().bytes(), logged_bytes(&cluster));
        run(&mut connection, &add, 0, &mut random);
        cluster.links().bytes() < before.0 + 25_000 && logged_bytes(&cluster) < before.1 + 3 * 25_000
    });
}

#[test]
fn patched_documents_and_filters_survive_missed_changes_and_crashes() {
    let mut cluster = Cluster::start(3, &spread(&[]));
    let (homes, mut random) = (cluster.homes(0, 0, "{k}"), Random::new(1));
    let mut connection = cluster.connect(homes[0]);
    run(&mut connection, r#"JSON.SET {k}document . [0,"$50000",0,0]"#, 0, &mut random);
    connection.done("BF.INSERT {k}filter CAPACITY 100000 ITEMS a b c d e f g h");
    for (down, at) in [(homes[1], 0), (homes[2], 2), (homes[1], 3)] {
        cluster.nodes[down].kill9();
        for change in [format!("JSON.SET {{k}}document [{at}] 10"), format!("BF.ADD {{k}}filter {at}")] {
            until("the change is acknowledged", 60, || !connection.run(&change).is_error());
        }
        cluster.nodes[down].restart();
    }
    let reads = ["JSON.GET {k}document $[0,2,3]", "BF.MEXISTS {k}filter a 0 2 3", "DUMP {k}document", "DUMP {k}filter"];
    let expected = reads.map(|read| connection.done(read));
    assert_eq!([expected[0].text(), expected[1].to_string()], ["[10,10,10]", "[:1, :1, :1, :1]"]);
    cluster.nodes[homes[0]].kill9();
    cluster.nodes[homes[2]].kill9();
    cluster.nodes[homes[2]].restart();
    until("the others return all changes", 60, || reads.map(|read| cluster.connect(homes[1]).run(read)) == expected);
}

#[test]
fn concurrent_appends_to_a_string_beyond_the_initial_read_budget_all_apply() {
    const BYTES: i64 = 5_000_000;
    let cluster = Cluster::single(&[]);
    cluster.connect(0).done(&format!("SETRANGE key {} x", BYTES - 1));
    let mut connections: Vec<_> = (0..20).map(|_| cluster.connect(0)).collect();
    let mut lengths = Vec::new();
    for _ in 0..3 {
        connections.iter_mut().for_each(|connection| connection.send(&["APPEND", "key", "x"]).unwrap());
        lengths.extend(connections.iter_mut().map(|connection| connection.receive().unwrap().integer() - BYTES));
    }
    lengths.sort_unstable();
    assert_eq!(lengths, (1..=60).collect::<Vec<i64>>());
}
