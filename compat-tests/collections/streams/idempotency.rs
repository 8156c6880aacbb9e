//! An idempotent `XADD` adds one entry however it fails and is repeated, and its IDs are bounded.

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;

fn retry(connection: &mut Connection, line: &str) -> Value {
    wait::found(line, 60, || Some(connection.run(line)).filter(|reply| !reply.is_error()))
}

fn counters<const N: usize>(connection: &mut Connection, key: &str, names: [&str; N]) -> [i64; N] {
    let info = retry(connection, &format!("XINFO STREAM {key}"));
    names.map(|name| info.field(name).integer())
}

/// Five nodes with slow links and different clocks, and the home nodes of the stream `s`, which has one entry.
fn cluster_with_stream() -> (Cluster, Vec<usize>) {
    let mut cluster = Cluster::prepared_linked(5, &[]);
    cluster.nodes[1].set_clock_ms(200);
    cluster.nodes[3].set_clock_ms(-200);
    cluster.start_and_settle();
    let homes = cluster.homes(0, 0, "s");
    cluster.connect(homes[0]).done("XADD s * f v");
    cluster.links().set_round_trip(&homes[..1], &homes[1..], 200);
    (cluster, homes)
}

/// Sends an `XADD` whose entry is large enough to be recognized on the links, and returns once it is on its way.
fn start_adding(cluster: &Cluster, connection: &mut Connection, number: i64) -> String {
    const BYTES: u64 = 60_000;
    let (line, before) =
        (format!("XADD s IDMP p {number} * f {}", "v".repeat(BYTES as usize)), cluster.links().bytes());
    connection.send_lines(&[&line]);
    wait::until("the entry is sent to another node", 30, || cluster.links().bytes() >= before + BYTES);
    line
}

#[test]
fn a_retry_after_noquorum_adds_one_entry() {
    let (cluster, homes) = cluster_with_stream();
    let others: Vec<usize> = (0..5).filter(|node| *node != homes[0]).collect();
    let (mut first, mut second, mut length) = (cluster.connect(homes[0]), cluster.connect(homes[1]), 1);
    // On a busy machine, the write may be acknowledged before the links are cut.
    wait::until("a write ends with NOQUORUM", 120, || {
        cluster.wait_until_reachable(homes[0], &[0, 1, 2, 3, 4]);
        let line = start_adding(&cluster, &mut first, length);
        cluster.links().cut(&homes[..1], &others);
        let reply = first.receive().unwrap();
        let id = retry(&mut second, &line);
        cluster.links().heal(&homes[..1], &others);
        assert_eq!(retry(&mut first, &line), id);
        length += 1;
        assert_eq!(counters(&mut first, "s", ["length", "iids-added"]), [length, length - 1]);
        reply.to_string().starts_with("-NOQUORUM ")
    });
}

#[test]
fn a_retry_after_its_node_was_killed_adds_one_entry() {
    let (mut cluster, homes) = cluster_with_stream();
    let mut connection = cluster.connect(homes[0]);
    let acknowledged = connection.done("XADD s IDMPAUTO p * f v");
    let line = start_adding(&cluster, &mut connection, 1);
    cluster.nodes[homes[0]].kill9();
    let id = retry(&mut cluster.connect(homes[1]), &line);
    assert_eq!(retry(&mut cluster.connect(homes[2]), "XADD s IDMPAUTO p * f v"), acknowledged);
    cluster.links().set_round_trip(&homes[..1], &homes[1..], 0);
    cluster.nodes[homes[0]].restart();
    for mut connection in (0..5).map(|node| cluster.connect(node)) {
        assert_eq!(retry(&mut connection, &line), id);
        assert_eq!(counters(&mut connection, "s", ["length", "iids-added"]), [3, 2]);
    }
}

#[test]
fn expired_ids_are_ignored_and_later_ids_free_their_space() {
    let cluster = Cluster::single(&[("stream-idmp-duration", "1")]);
    let mut connection = cluster.connect(0);
    let first = connection.done("XADD s IDMP p 1 * f v");
    for number in 0..150 {
        connection.done(&format!("XADD s IDMP departed{} {number} * f v", number % 3));
    }
    wait::until("the IDs expire", 30, || counters(&mut connection, "s", ["pids-tracked", "iids-tracked"]) == [0, 0]);
    assert_ne!(connection.done("XADD s IDMP p 1 * f v"), first);
    for number in 2..6 {
        connection.done(&format!("XADD s IDMP p {number} * f v"));
    }
    assert!(!connection.done("DUMP s").text().contains("departed"));
}

#[test]
fn the_settings_apply_to_new_streams_on_every_node() {
    let cluster = Cluster::start(3, &[]);
    cluster.connect(0).done("XADD old * f v");
    cluster.connect(0).done("CONFIG SET stream-idmp-duration 500 stream-idmp-maxsize 2");
    for mut connection in (0..3).map(|node| cluster.connect(node)) {
        wait::until("the settings arrive", 30, || {
            !connection.done("CONFIG GET stream-idmp-*").to_string().contains("100")
        });
    }
    let mut connection = cluster.connect(1);
    connection.done("XGROUP CREATE grouped g $ MKSTREAM");
    for (key, expected) in [("old", [100, 100, 3]), ("new", [500, 2, 2]), ("grouped", [500, 2, 2])] {
        for number in 0..3 {
            connection.done(&format!("XADD {key} IDMP p {number} * f v"));
        }
        assert_eq!(counters(&mut connection, key, ["idmp-duration", "idmp-maxsize", "iids-tracked"]), expected);
    }
}
