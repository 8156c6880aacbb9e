//! Tests a queue under pushes and pops while nodes are killed. An element may be missing only if a pop that got no
//! reply could have taken it.

use crate::harness::cluster::Cluster;
use crate::harness::load::StopOnDrop;
use crate::harness::resp::{Connection, Value};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// The results that one client received.
#[derive(Default)]
struct ClientResults {
    pushed: Vec<String>,
    popped: Vec<String>,
    /// Pops that were sent and not answered: each may have taken an element.
    unanswered_pops: usize,
}

/// Pushes two elements and pops one, over and over, until told to stop.
fn work(address: SocketAddr, client: usize, stop: &AtomicBool, count: &AtomicUsize) -> ClientResults {
    let (mut results, mut connection) = (ClientResults::default(), None::<Connection>);
    for turn in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let Some(mut open) = connection.take().or_else(|| Connection::open(address).ok()) else {
            std::thread::sleep(Duration::from_millis(20));
            continue;
        };
        let elements = [format!("{client}:{turn}:a"), format!("{client}:{turn}:b")];
        let pushed = open.send(&["RPUSH", "queue", &elements[0], &elements[1]]).and_then(|()| open.receive());
        let Ok(pushed) = pushed else { continue };
        if let Value::Integer(_) = pushed {
            results.pushed.extend(elements);
            count.fetch_add(1, Ordering::Relaxed);
        }
        match open.send(&["LPOP", "queue"]).and_then(|()| open.receive()) {
            Ok(Value::Bulk(element)) => results.popped.push(String::from_utf8(element).expect("elements are text")),
            Ok(Value::Nil) => {}
            // After an error reply the outcome is unknown too, because the pop may have reached some home nodes.
            Ok(_) | Err(_) => results.unanswered_pops += 1,
        }
        connection = Some(open);
    }
    results
}

/// Kills the nodes in turn under load, then compares the remaining elements with the clients' results.
fn check(nodes: usize, kills: usize) {
    let mut cluster = if nodes == 1 { Cluster::single(&[]) } else { Cluster::start(nodes, &[]) };
    let (stop, count) = (AtomicBool::new(false), AtomicUsize::new(0));
    let addresses: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.address).collect();
    let results: Vec<ClientResults> = std::thread::scope(|scope| {
        let running = StopOnDrop(&stop);
        let work = |client: usize| work(addresses[client % addresses.len()], client, &stop, &count);
        let clients: Vec<_> = (0..4).map(|client| scope.spawn(move || work(client))).collect();
        for kill in 0..kills {
            let goal = count.load(Ordering::Relaxed) + 100;
            crate::harness::wait::until("the queue moves on", 60, || count.load(Ordering::Relaxed) >= goal);
            cluster.nodes[kill % nodes].kill9();
            cluster.nodes[kill % nodes].restart();
            (0..nodes).for_each(|at| cluster.wait_until_reachable(at, &(0..nodes).collect::<Vec<_>>()));
        }
        drop(running);
        clients.into_iter().map(|client| client.join().expect("a client does not panic")).collect()
    });
    let left: BTreeSet<String> = cluster.connect(0).run("LRANGE queue 0 -1").items().iter().map(Value::text).collect();
    let popped: BTreeSet<&String> = results.iter().flat_map(|results| &results.popped).collect();
    let is_missing = |element: &&String| !popped.contains(*element) && !left.contains(*element);
    let missing: Vec<&String> = results.iter().flat_map(|results| &results.pushed).filter(is_missing).collect();
    let unanswered: usize = results.iter().map(|results| results.unanswered_pops).sum();
    assert!(missing.len() <= unanswered, "{unanswered} pops were not answered; missing: {missing:?}");
    if nodes == 1 {
        let back: Vec<&&String> = popped.iter().filter(|element| left.contains(**element)).collect();
        assert!(back.is_empty(), "popped elements reappeared: {back:?}");
    }
}

#[test]
fn a_killed_node_keeps_its_queue() {
    check(1, 6);
}

#[test]
fn killing_nodes_in_turn_loses_no_queue_element() {
    check(3, 6);
}
