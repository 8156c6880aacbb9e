//! Tests that a start restores the key counts, the Merkle trees and the due index without reading the records.

use crate::harness::cluster::Cluster;
use crate::harness::disk::BadDisk;
use crate::harness::random::Random;
use crate::harness::resp::{Connection, request};
use crate::harness::wait;
use std::path::PathBuf;

pub fn folder(cluster: &Cluster) -> PathBuf {
    cluster.nodes[0].dir.join("objects/derived")
}

/// Sends all kinds of writes until the connection breaks.
fn churn(mut client: Connection, mut random: Random) -> std::io::Result<()> {
    let value = "v".repeat(300);
    loop {
        let mut requests = Vec::new();
        for _ in 0..200 {
            let (key, ms) = (random.below(5000), *random.pick(&[50, 1000, 3_600_000]));
            // The low numbers make large collections.
            let group = random.below(30).min(random.below(30)).pow(2) * random.below(2);
            let line = match random.below(10) {
                0 => format!("SET key:{key} {value}"),
                1 | 2 => format!("SET key:{key} {value} PX {ms}"),
                3 => format!("DEL key:{key}"),
                4 => format!("PEXPIRE key:{key} {ms}"),
                5 => format!("HSETEX hash:{group} PX {ms} FIELDS 1 {} {value}", key % 200),
                6 => format!("HDEL hash:{group} {}", key % 200),
                7 => format!("RPUSH list:{group} {value}"),
                8 => format!("PEXPIRE list:{group} {ms}"),
                _ => format!("INCR {{counters}}:{key}"),
            };
            requests.extend(request(&Vec::from_iter(line.split(' '))));
        }
        client.write(&requests)?;
        (0..200).try_for_each(|_| client.receive().map(drop))?;
    }
}

#[test]
fn the_summaries_equal_a_recount_after_power_cuts_under_load() {
    let Some(disk) = BadDisk::new() else { return };
    let (mut cluster, mut random) =
        (Cluster::prepared(1, &[("memtable-bytes", "1mb"), ("io-threads", "2")], None), Random::new(1));
    cluster.nodes[0].environment = disk.environment();
    cluster.start_all();
    for round in 0..6 {
        std::thread::scope(|scope| {
            for (client, seed) in [0, 1].map(|at| (cluster.connect(0), 2 * round + at + 1)) {
                scope.spawn(move || churn(client, Random::new(seed)));
            }
            std::thread::sleep(random.milliseconds(1000..2500));
            cluster.nodes[0].kill9();
        });
        disk.cut_power(&cluster.nodes[0].dir);
        cluster.nodes[0].restart();
    }
    let mut client = cluster.connect(0);
    client.done("CONFIG SET scrub-interval-ms 1000");
    wait::until("the scrub has compared everything", 60, || cluster.info(0, "scrubs_completed") > 0);
    wait::until("the short-lived keys and the tombstones are gone", 30, || {
        let keys = client.done("KEYS *").items().len();
        client.done("INFO keyspace").text().contains(&format!("db0:keys={keys},"))
            && client.done("DBSIZE").integer() == keys as i64
    });
    assert!(!cluster.nodes[0].log().contains("recount"), "the node has recounted its records");
}

#[test]
fn a_damaged_checkpoint_is_rebuilt() {
    let mut cluster = Cluster::single(&[]);
    cluster.connect(0).done("SET session value EX 3600");
    cluster.nodes[0].sigterm();
    for file in std::fs::read_dir(folder(&cluster)).unwrap() {
        std::fs::write(file.unwrap().path(), "damaged").unwrap();
    }
    cluster.nodes[0].restart();
    assert!(cluster.connect(0).done("INFO keyspace").text().contains("db0:keys=1,expires=1,avg_ttl=3"));
    assert_eq!(cluster.info(0, "backfill_keys"), 1);
}
