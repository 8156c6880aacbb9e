//! A broken link loses no edit, and a node that returns neither runs old requests nor trusts its old copies.
//!
//! `linearizable/swarm.rs` covers more faults. It lets a write in doubt take effect at any time, however, and its
//! random commands hit these races only by chance.

use super::failures::heal;
use super::{others, race};
use crate::harness::cluster::{Cluster, VIEW_SECONDS, spread};
use crate::harness::resp::Value;
use crate::harness::table::check;
use crate::harness::wait;
use std::thread;
use std::time::Duration;

/// Repeats a command until a node accepts it.
fn insist(cluster: &Cluster, node: usize, line: &str) -> Value {
    wait::found(&format!("node {node} accepts {line}"), VIEW_SECONDS, || {
        Some(cluster.nodes[node].try_connect().ok()?.run(line)).filter(|reply| !reply.is_error())
    })
}

#[test]
fn both_ends_of_a_broken_link_keep_one_order_of_edits() {
    let cluster = Cluster::start_linked(3, &spread(&[]), 2);
    let homes = cluster.homes(0, 0, "k");
    cluster.connect(homes[2]).done("SET k x");
    cluster.links().cut(&homes[..1], &homes[1..2]);
    let lengths = race(&cluster, &homes[..2], 100, |connection, _, _| {
        // The pause makes the edits outlast the takeover.
        thread::sleep(Duration::from_millis(15));
        connection.done("APPEND k x").integer()
    });
    assert!(lengths.iter().copied().eq(2..=201), "APPEND returned {lengths:?}");
    heal(&cluster);
    assert_eq!(insist(&cluster, homes[2], "STRLEN k").integer(), 201);
}

#[test]
fn a_request_that_waited_in_a_paused_node_does_not_replace_a_later_write() {
    let cluster = Cluster::start_linked(3, &spread(&[]), 2);
    let homes = cluster.homes(0, 0, "k");
    let (paused, other) = (&cluster.nodes[homes[0]], homes[1]);
    let writes = ["SET {k}plain #", "GETSET {k}computed #", "MSET {k}one # {k}two #"];
    let write_all = |value: &str| writes.map(|write| insist(&cluster, other, &write.replace('#', value)));
    write_all("new");
    let mut connections = writes.map(|_| cluster.connect(other));
    paused.freeze();
    for (connection, write) in connections.iter_mut().zip(writes) {
        connection.send_lines(&[&write.replace('#', "pending")]);
    }
    // Whether these succeed or time out, the paused node still has them in its socket.
    connections.iter_mut().for_each(|connection| drop(connection.receive().expect("the node replies")));
    write_all("paid");
    cluster.wait_until_reachable(other, &homes[1..]);
    paused.thaw();
    heal(&cluster);
    insist(&cluster, other, "DYN.STABLE 15000");
    let values = insist(&cluster, other, "MGET {k}plain {k}computed {k}one {k}two");
    assert_eq!(values.to_string(), r#"["paid", "paid", "paid", "paid"]"#);
}

#[test]
fn a_restarted_node_that_reaches_only_a_fallback_node_does_not_use_its_old_copies() {
    let mut cluster = Cluster::start_linked(5, &[], 2);
    let homes = cluster.homes(0, 0, "k");
    let (victim, rest) = (homes[0], others(&cluster, &homes[..1]));
    check(&mut cluster.connect(victim), &[("SET {k}deleted old", "+OK"), ("JSON.SET {k}document $ []", "+OK")]);
    cluster.nodes[victim].sigterm();
    rest.iter().for_each(|node| cluster.wait_until_reachable(*node, &rest));
    for line in ["SET {k}created new", "DEL {k}deleted", "JSON.ARRAPPEND {k}document $ 1"] {
        cluster.connect(homes[1]).done(line);
    }
    let uninformed = wait::found("a fallback node has the missed writes", VIEW_SECONDS, || {
        let mut fallbacks = others(&cluster, &homes);
        fallbacks.sort_by_cached_key(|node| cluster.info(*node, "hints_taken"));
        (cluster.info(fallbacks[1], "hints_taken") > 0).then_some(fallbacks[0])
    });
    cluster.links().cut(&[victim], &others(&cluster, &[uninformed]));
    cluster.nodes[victim].start();
    let cluster = &cluster;
    wait::until("the node listens", VIEW_SECONDS, || cluster.nodes[victim].try_connect().is_ok());
    let replies = thread::scope(|scope| {
        let lines = ["GET {k}created", "GET {k}deleted", "JSON.ARRAPPEND {k}document $ 2"];
        let clients = lines.map(|line| scope.spawn(move || insist(cluster, victim, line).to_string()));
        // The other links come up this late if their first packets are lost.
        thread::sleep(Duration::from_millis(1500));
        heal(cluster);
        clients.map(|client| client.join().expect("no client panics"))
    });
    let document = insist(cluster, homes[1], "JSON.GET {k}document").text();
    assert!(replies[..2] == [r#""new""#, "nil"] && document.starts_with("[1,2"), "{replies:?}, and then {document}");
}

#[test]
fn a_node_that_cannot_call_its_peers_gives_up_its_keys_and_locks() {
    let cluster = Cluster::start_linked(3, &spread(&[]), 10);
    let homes = cluster.homes(0, 0, "k");
    let replies = race(&cluster, &homes[1..].repeat(2), 30, |connection, client, step| {
        if (client, step) == (0, 5) {
            cluster.links().cut_dialled(&homes[..1], &homes[1..]);
        }
        if client < 2 {
            connection.done("XADD {k}stream * f v");
            return None;
        }
        Some(connection.done("INCR {k}count").integer())
    });
    assert_eq!(Vec::from_iter(replies.into_iter().flatten()), Vec::from_iter(1..=60));
    check(&mut cluster.connect(homes[1]), &[("XLEN {k}stream", ":60")]);
}

#[test]
fn a_node_that_cannot_be_called_does_not_block_the_transactions_on_its_keys() {
    let cluster = Cluster::start_linked(3, &spread(&[]), 2);
    let homes = cluster.homes(0, 0, "k");
    let [mut faulty, mut healthy] = [0, 1].map(|rank| cluster.connect(homes[rank]));
    healthy.done("INCR {k}other");
    faulty.done("INCR {k}count");
    cluster.links().cut_dialled(&homes[1..], &homes[..1]);
    let started = std::time::Instant::now();
    std::thread::scope(|scope| {
        // Without declared keys, the script runs on its client's node, and needs a round for its locks.
        let adding = scope.spawn(|| healthy.done("EVAL \"return redis.call('INCR', ARGV[1])\" 0 {k}other"));
        // These writes keep the faulty node renewing its leases.
        while !adding.is_finished() {
            faulty.run("INCR {k}count");
        }
    });
    // The node is skipped after 400 ms. Waiting until it counts as unreachable would take ten times as long.
    assert!(started.elapsed().as_secs() < 3, "the transaction took {:?}", started.elapsed());
}

#[test]
fn a_narrow_link_does_not_pace_a_quorum_of_the_other_nodes() {
    // Timeouts would end the waiting too, by making the node count as down.
    let cluster =
        Cluster::start_linked(3, &spread(&[("request-timeout-ms", "60000"), ("suspicion-timeout-ms", "60000")]), 0);
    let (homes, value) = (cluster.homes(0, 0, "k"), "x".repeat(100_000));
    let mut connection = cluster.connect(homes[0]);
    cluster.links().set_bandwidth(&homes[..2], &homes[2..], 300_000);
    for number in 0..400 {
        assert_eq!(connection.ask(&["SET", &format!("{{k}}{number}"), &value]).to_string(), "+OK");
    }
    // The first peer takes 40 MB. If the writes had waited for the second one, it would have all but the last 8 MB.
    assert!(cluster.links().bytes() < 60_000_000, "the links have carried {} bytes", cluster.links().bytes());
    cluster.links().set_bandwidth(&homes[..2], &homes[2..], 0);
    let mut lagging = cluster.connect(homes[2]);
    lagging.done("DYN.QUORUM R 1");
    wait::until("the node catches up", 90, || {
        (0..400).all(|number| lagging.done(&format!("EXISTS {{k}}{number}")).integer() == 1)
    });
}

#[test]
fn a_paged_read_is_retried_if_its_first_home_cannot_dial() {
    let cluster = Cluster::start_linked(3, &spread(&[]), 2);
    let homes = cluster.homes(0, 0, "set");
    let mut client = cluster.connect(homes[1]);
    client.done(&format!("SADD set{}", (0..100).map(|at| format!(" {at:0200}")).collect::<String>()));
    // Only the reads of a collection that has just changed are forwarded.
    client.done("SADD set a");
    client.done("SADD set b");
    cluster.links().cut_dialled(&homes[..1], &homes[1..]);
    assert_eq!(client.done("SCARD set").integer(), 102);
}

#[test]
fn a_transaction_too_large_to_forward_is_repeated_after_an_abort() {
    let mut cluster = Cluster::start_linked(5, &[], 100);
    let (homes, all, value) = (cluster.homes(0, 0, "key"), [0, 1, 2, 3, 4], "v".repeat(300_000));
    let mut client = cluster.connect(others(&cluster, &homes)[0]);
    client.done(&format!("SET key {value}"));
    // Any home node may hold the draft. It is cut off between its lock and its response to the command.
    for victim in homes {
        client.send(&["SETNX", "key", &value]).expect("the request can be sent");
        thread::sleep(Duration::from_millis(150));
        cluster.links().cut(&[victim], &all);
        assert_eq!(client.receive().expect("the node replies").to_string(), ":0", "without node {victim}");
        cluster.links().heal(&[victim], &all);
        cluster.start_and_settle();
    }
}
