//! Tests a queue under pushes and pops while nodes are killed. An element may be missing only if a pop that got no
//! reply could have taken it.

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// What one client was told.
#[derive(Default)]
struct Told {
    pushed: Vec<String>,
    popped: Vec<String>,
    /// Pops that were sent and not answered: each may have taken an element.
    unanswered_pops: usize,
}

/// Pushes two elements and pops one, over and over, until told to stop.
fn work(address: SocketAddr, client: usize, stop: &AtomicBool, count: &AtomicUsize) -> Told {
    let (mut told, mut connection) = (Told::default(), None::<Connection>);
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
            told.pushed.extend(elements);
            count.fetch_add(1, Ordering::Relaxed);
        }
        match open.send(&["LPOP", "queue"]).and_then(|()| open.receive()) {
            Ok(Value::Bulk(element)) => told.popped.push(String::from_utf8(element).expect("elements are text")),
            Ok(Value::Nil) => {}
            // An error says that nothing is known, too: a pop may have reached one home and not the others.
            Ok(_) | Err(_) => told.unanswered_pops += 1,
        }
        connection = Some(open);
    }
    told
}

/// Kills one node after the other under load; then compares what is left with what clients were told.
fn check(nodes: usize, kills: usize) {
    let mut cluster = if nodes == 1 { Cluster::single(&[]) } else { Cluster::start(nodes, &[]) };
    let (stop, count) = (AtomicBool::new(false), AtomicUsize::new(0));
    let addresses: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.address).collect();
    let told: Vec<Told> = std::thread::scope(|scope| {
        let work = |client: usize| work(addresses[client % addresses.len()], client, &stop, &count);
        let clients: Vec<_> = (0..4).map(|client| scope.spawn(move || work(client))).collect();
        for kill in 0..kills {
            let goal = count.load(Ordering::Relaxed) + 100;
            crate::harness::wait::until("the queue moves on", 60, || count.load(Ordering::Relaxed) >= goal);
            cluster.nodes[kill % nodes].kill9();
            cluster.nodes[kill % nodes].restart();
            (0..nodes).for_each(|at| cluster.wait_until_reachable(at, &(0..nodes).collect::<Vec<_>>()));
        }
        stop.store(true, Ordering::Relaxed);
        clients.into_iter().map(|client| client.join().expect("a client does not panic")).collect()
    });
    let left: BTreeSet<String> = cluster.connect(0).run("LRANGE queue 0 -1").items().iter().map(Value::text).collect();
    let popped: BTreeSet<&String> = told.iter().flat_map(|told| &told.popped).collect();
    let is_missing = |element: &&String| !popped.contains(*element) && !left.contains(*element);
    let missing: Vec<&String> = told.iter().flat_map(|told| &told.pushed).filter(is_missing).collect();
    let unanswered: usize = told.iter().map(|told| told.unanswered_pops).sum();
    assert!(missing.len() <= unanswered, "{unanswered} pops were not answered, and gone are {missing:?}");
    if nodes == 1 {
        let back: Vec<&&String> = popped.iter().filter(|element| left.contains(**element)).collect();
        assert!(back.is_empty(), "popped, and there again: {back:?}");
    }
}

#[test]
fn a_killed_node_keeps_its_queue() {
    check(1, 6);
}

#[test]
fn nodes_killed_in_turn_lose_nothing_of_a_queue() {
    check(3, 6);
}
