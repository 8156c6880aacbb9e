//! Tests that a cluster keeps its disks usable while a node is down or full, which stalls garbage collection.

use crate::harness::cluster::Cluster;
use crate::harness::disk::SmallDisk;
use crate::harness::ports::free_port;
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::{http, info, wait};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

const SOON_SECONDS: u64 = 40;

/// A reserve that no disk has, so that the node counts as full.
const FULL: &str = "CONFIG SET free-space-min-bytes 1048576gb";

/// Bytes that do not compress.
fn noise(random: &mut Random, bytes: usize) -> Vec<u8> {
    (0..bytes / 8).flat_map(|_| random.next().to_le_bytes()).collect()
}

/// Writes sessions of 4 kB in one pipeline, and fails on any error.
fn write_sessions(client: &mut Connection, random: &mut Random, count: usize, ttl_ms: &str) {
    let mut requests = Vec::new();
    for _ in 0..count {
        let key = format!("session:{:016x}", random.next());
        requests.extend(request(&[b"SET", key.as_bytes(), &noise(random, 4096), b"PX", ttl_ms.as_bytes()]));
    }
    client.write(&requests).expect("the requests can be sent");
    (0..count).for_each(|_| assert_eq!(client.receive().expect("a reply").to_string(), "+OK"));
}

/// The number of keys that have a value on a node's disk, even an expired one.
fn stored_values(cluster: &Cluster, at: usize) -> usize {
    let keyspace = cluster.connect(at).done("INFO keyspace").text();
    keyspace.split_once("db0:keys=").map_or(0, |(_, rest)| rest.split(',').next().unwrap().parse().unwrap())
}

fn stop_last(cluster: &mut Cluster) {
    let last = cluster.nodes.len() - 1;
    cluster.nodes[last].kill9();
    let others: Vec<usize> = (0..last).collect();
    others.iter().for_each(|at| cluster.wait_until_reachable(*at, &others));
}

fn set_full(cluster: &Cluster, at: usize) {
    cluster.connect(at).done(FULL);
    wait::until("the node notices", SOON_SECONDS, || info::number(cluster, at, "disk_writable") == 0);
}

/// Waits until every node has collected all garbage, and holds this many keys.
fn wait_until_collected(cluster: &Cluster, keys: usize, seconds: u64) {
    wait::until("all garbage is collected", seconds, || {
        (0..cluster.nodes.len())
            .all(|at| info::number(cluster, at, "tombstones") == 0 && stored_values(cluster, at) == keys)
    });
}

#[test]
fn expired_values_become_tombstones_while_a_node_is_down_and_stay_deleted() {
    let (mut cluster, admin_port) = (Cluster::prepared(3, &[], None), free_port());
    cluster.nodes[0].set("admin-port", &admin_port.to_string());
    cluster.start_and_settle();
    let (mut client, mut random) = (cluster.connect(0), Random::new(1));
    client.ask(&[b"SET".as_slice(), b"blob", &noise(&mut random, 100_000)]);
    client.done("SET string value");
    client.done("SET extended value EX 1000");
    client.done("HSET fields a 1 b 2");
    for (key, members) in [("small", 2), ("paged", 20), ("large", 400)] {
        let mut command = vec![b"RPUSH".to_vec(), key.into()];
        command.extend((0..members).map(|_| noise(&mut random, 4000)));
        assert_eq!(client.ask(&command).integer(), members);
    }
    assert_eq!(client.done("WAIT 2 20000").integer(), 2);
    let id = info::text(&cluster, 2, "node_id");
    stop_last(&mut cluster);
    for key in ["blob", "string", "small", "paged", "large"] {
        assert_eq!(client.done(&format!("PEXPIRE {key} 200")).integer(), 1);
    }
    client.done("HPEXPIRE fields 200 FIELDS 2 a b");
    client.done("PERSIST extended");
    write_sessions(&mut client, &mut random, 50, "200");
    wait::until("only tombstones and one value are left", SOON_SECONDS, || {
        (0..2).all(|at| stored_values(&cluster, at) == 1 && info::number(&cluster, at, "tombstones") == 56)
    });

    let address = cluster.nodes[2].address.to_string();
    // Each node times the stall by itself, and the other one may have written all the tombstones.
    wait::until("this node reports the stall", SOON_SECONDS, || {
        client.done("DYN.BACKGROUND").to_string().contains(&format!("tombstones wait for the node at {address}"))
    });
    assert_eq!(info::text(&cluster, 0, "cluster_watermark_held_by"), id);
    let (_, metrics) = http::get((Ipv4Addr::LOCALHOST, admin_port).into(), "/metrics", "");
    let mut awaited =
        metrics.lines().filter(|line| line.starts_with("dynamis_member_awaited{") && line.ends_with(" 1"));
    assert!(awaited.next().is_some_and(|line| line.contains(&address)) && awaited.next().is_none(), "{metrics}");

    cluster.nodes[2].restart();
    wait_until_collected(&cluster, 1, SOON_SECONDS);
    assert_eq!(cluster.connect(2).done("GET extended").text(), "value");
}

#[test]
fn expired_fields_of_a_live_hash_are_removed_while_a_node_is_down_and_stay_deleted() {
    let mut cluster = Cluster::start(3, &[]);
    let mut client = cluster.connect(0);
    let hashes = [("small", 5), ("paged", 6000)];
    let names = |count: usize| (0..count).map(|at| format!("field:{at}")).collect::<Vec<_>>();
    for (key, count) in hashes {
        client.done(&format!("HSET {key} live 1 rewritten 1 {} 1", names(count).join(" 1 ")));
    }
    assert_eq!(client.done("WAIT 2 20000").integer(), 2);
    stop_last(&mut cluster);
    for (key, count) in hashes {
        client.done(&format!("HPEXPIRE {key} 200 FIELDS {} rewritten {}", count + 1, names(count).join(" ")));
    }
    wait::until("the fields expire", SOON_SECONDS, || client.done("HLEN paged").integer() == 1);
    hashes.iter().for_each(|(key, _)| drop(client.done(&format!("HSET {key} rewritten 2"))));
    for (key, _) in hashes {
        wait::until("both copies have at most two fields and a tombstone", SOON_SECONDS, || {
            let explained = client.done(&format!("DYN.EXPLAIN {key}"));
            let is_up = |replica: &&Value| replica.field("address").text() != cluster.nodes[2].address.to_string();
            let mut copies = explained.field("replicas").items().iter().filter(is_up);
            copies.all(|copy| copy.field("siblings").items().len() <= 3)
        });
    }

    cluster.nodes[2].restart();
    wait_until_collected(&cluster, 2, SOON_SECONDS);
    for (key, _) in hashes {
        assert_eq!(
            cluster.connect(2).done(&format!("HGETALL {key}")).to_string(),
            r#"["live", "1", "rewritten", "2"]"#
        );
    }
}

#[test]
fn fallback_nodes_drop_the_expired_values_of_a_full_node_and_all_nodes_name_it() {
    let cluster = Cluster::start(4, &[]);
    set_full(&cluster, 3);
    let (mut client, mut random) = (cluster.connect(0), Random::new(2));
    // The full node can never store these.
    write_sessions(&mut client, &mut random, 8, "3600000");
    write_sessions(&mut client, &mut random, 100, "200");
    wait::until("only the live values are left", SOON_SECONDS, || (0..3).all(|at| stored_values(&cluster, at) <= 8));
    let id = info::text(&cluster, 3, "node_id");
    (0..4).for_each(|at| assert_eq!(info::text(&cluster, at, "cluster_watermark_held_by"), id));
    for node in &cluster.nodes {
        assert!(node.log().matches("hinted handoff").count() <= 2, "{}", node.log_tail());
    }
}

#[test]
fn a_session_that_the_minority_has_extended_survives_while_newer_ones_free_their_space() {
    let cluster = Cluster::start_linked(5, &[("maxmemory-policy", "allkeys-lru"), ("maxdisk", "1gb")], 0);
    cluster.set_policy(0, 0, "BEST-EFFORT yes");
    let homes = cluster.homes(0, 0, "{a}");
    let others: Vec<usize> = (0..5).filter(|at| !homes.contains(at)).collect();
    let (majority, minority) = ([homes[0], homes[1], others[0]], [homes[2], others[1]]);
    let (mut here, mut there) = (cluster.connect(majority[0]), cluster.connect(minority[0]));
    here.done("SET {a}extended value EX 12");
    assert_eq!(here.done("WAIT 2 20000").integer(), 2);
    cluster.links().cut(&majority, &minority);
    wait::until("the minority extends it", SOON_SECONDS, || there.run("EXPIRE {a}extended 600").to_string() == ":1");
    wait::until("it expires at the majority", SOON_SECONDS, || here.run("GET {a}extended").to_string() == "nil");
    wait::until("a newer session is deleted", SOON_SECONDS, || {
        here.run(&format!("SET {{a}}{} value PX 1", stored_values(&cluster, majority[0])));
        info::number(&cluster, majority[0], "tombstones") > 1
    });
    cluster.links().heal(&majority, &minority);
    wait::until("the extension arrives", SOON_SECONDS, || here.run("EXISTS {a}extended").to_string() == ":1");
}

#[test]
fn an_operator_can_compact_a_node() {
    let cluster = Cluster::single(&[]);
    let mut client = cluster.connect(0);
    for _ in 0..2 {
        write_sessions(&mut client, &mut Random::new(5), 100, "3600000");
        client.done("DYN.BACKGROUND COMPACT");
    }
    wait::until("the compaction ends", SOON_SECONDS, || info::number(&cluster, 0, "compaction_backlog_bytes") == 0);
    assert_eq!(["compactions", "sorted_runs_max"].map(|name| info::number(&cluster, 0, name)), [1, 1]);
    assert_eq!(stored_values(&cluster, 0), 100);
}

#[test]
fn full_nodes_compare_collect_and_compact() {
    let mut cluster = Cluster::start(3, &[]);
    let (mut client, mut random) = (cluster.connect(0), Random::new(3));
    stop_last(&mut cluster);
    write_sessions(&mut client, &mut random, 100, "200");
    (0..2).for_each(|at| set_full(&cluster, at));
    cluster.nodes[2].restart();
    wait_until_collected(&cluster, 0, SOON_SECONDS);
    wait::until("the full nodes have compacted", SOON_SECONDS, || {
        (0..2).all(|at| info::number(&cluster, at, "compactions") > 0)
    });
}

/// Prints the disk space per tombstone.
#[test]
#[ignore = "it takes minutes, and needs root: cargo test --test compat ten_times_the_disk -- --ignored --nocapture"]
fn sessions_of_ten_times_the_disk_size_are_written_while_a_node_is_down() {
    const DISK_MEBIBYTES: u64 = 128;
    const PER_SECOND: u32 = 2_500;
    const PIPELINE: u32 = 64;
    let settings = [("maxmemory", "256mb"), ("free-space-min-bytes", "16mb")];
    let mut cluster = Cluster::prepared(3, &settings, None);
    let mounted = cluster.nodes.iter().map(|node| SmallDisk::mount(&node.dir, DISK_MEBIBYTES));
    let Some(disks) = mounted.collect::<Option<Vec<_>>>() else { return };
    cluster.start_and_settle();
    let (mut client, mut random) = (cluster.connect(0), Random::new(4));
    (0..100).for_each(|key| drop(client.done(&format!("SET key:{key} old"))));
    stop_last(&mut cluster);
    (0..50).for_each(|key| drop(client.done(&format!("DEL key:{key}"))));
    (50..100).for_each(|key| drop(client.done(&format!("SET key:{key} new"))));

    let (sessions, begun, mut free_bytes_min) = (10 * (DISK_MEBIBYTES << 20) / 4096, Instant::now(), u64::MAX);
    for _ in 0..sessions / u64::from(PIPELINE) {
        let due = Instant::now() + Duration::from_secs(1) * PIPELINE / PER_SECOND;
        write_sessions(&mut client, &mut random, PIPELINE as usize, "500");
        free_bytes_min = disks.iter().map(SmallDisk::free_bytes).fold(free_bytes_min, u64::min);
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    println!("{sessions} sessions in {:.0?}; at least {} MiB stayed free", begun.elapsed(), free_bytes_min >> 20);
    wait::until("all sessions are tombstones", SOON_SECONDS, || (0..2).all(|at| stored_values(&cluster, at) == 50));

    // A full node compacts its store, which leaves only the tombstones.
    let compactions = info::number(&cluster, 1, "compactions");
    set_full(&cluster, 1);
    let mut sizes = Vec::new();
    wait::until("the size of the compacted store is steady", SOON_SECONDS, || {
        std::thread::sleep(Duration::from_secs(1));
        let persistence = cluster.connect(1).done("INFO persistence").text();
        let size = persistence.lines().find_map(|line| line.strip_prefix("aof_current_size:")).unwrap();
        sizes.push(size.parse::<i64>().unwrap() >> 10);
        info::number(&cluster, 1, "compactions") > compactions && sizes.ends_with(&[sizes[sizes.len() - 1]; 3])
    });
    println!("{} bytes per tombstone", (sizes[sizes.len() - 1] << 10) / info::number(&cluster, 1, "tombstones"));
    cluster.connect(1).done("CONFIG SET free-space-min-bytes 16mb");

    let returned = Instant::now();
    cluster.nodes[2].restart();
    wait_until_collected(&cluster, 50, 600);
    println!("all tombstones were collected {:.0?} after the node's return", returned.elapsed());
    for key in 0..100 {
        let copy = |at| cluster.connect(at).done(&format!("DYN.GET key:{key} LOCAL")).items()[1].to_string();
        assert_eq!([copy(1), copy(2)], [copy(0), copy(0)]);
        assert_eq!(copy(0).contains("new"), key >= 50, "{}", copy(0));
    }
    cluster.nodes.iter_mut().for_each(|node| node.kill9());
}

#[test]
fn a_cache_that_is_full_of_tombstones_raises_an_alert_and_rests_between_rounds() {
    let mut cluster = Cluster::start(3, &[("maxmemory-policy", "allkeys-lru")]);
    let (mut client, mut random) = (cluster.connect(0), Random::new(1));
    stop_last(&mut cluster);
    let mut write = |count: usize| {
        let requests = (0..count).flat_map(|_| request(&[b"SET", &noise(&mut random, 24)[..], b"value"]));
        client.write(&requests.collect::<Vec<u8>>()).expect("the requests can be sent");
        (0..count).for_each(|_| assert_eq!(client.receive().expect("a reply").to_string(), "+OK"));
    };
    (0..50).for_each(|_| write(100));
    cluster.connect(0).done("CONFIG SET maxdisk 200kb");
    let status = || cluster.connect(0).done("DYN.STATUS").to_string();
    wait::until("the alert fires", SOON_SECONDS, || status().contains("DynamisTombstonesPileUp"));
    let before = info::number(&cluster, 0, "compactions");
    for _ in 0..100 {
        write(5);
        std::thread::sleep(Duration::from_millis(30));
    }
    let compactions = info::number(&cluster, 0, "compactions") - before;
    assert!(compactions <= 4, "{compactions} compactions while the store grew by a tenth");
}
