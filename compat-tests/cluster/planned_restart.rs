//! Tests that stopping and starting a node causes no error for the clients of the other nodes.

use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::resp::Connection;
use crate::harness::wait;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::spawn;

/// Each client repeats one of these, with `#` replaced by a number below [`KEYS`]. Several of them share keys.
const WORKLOADS: [&[&str]; 10] = [
    &["SET string:# v"],
    &["GET string:#", "APPEND string:# v", "DEL string:#"],
    &["MSET string:# v other:# v", "MGET string:# other:#"],
    &["INCR count:#"],
    &["MULTI", "INCR count:#", "HSET hash:# f v", "EXEC"],
    &["EVAL redis.call('GET',ARGV[1])return(redis.call('INCR',KEYS[1])) 1 count:# other:#"],
    &["XADD stream:# * f v"],
    &["LPUSH list:# v", "BRPOP list:# 0"],
    &["SET lock:# v NX PX 100", "HGETALL hash:#"],
    &["SCAN 0", "DBSIZE"],
];
const KEYS: usize = 20;

/// Returns the errors that the client has received.
fn run_client(mut client: Connection, workload: &[&str], rounds: &AtomicUsize, stops: &AtomicBool) -> Vec<String> {
    let mut errors = Vec::new();
    while !stops.load(Relaxed) {
        let number = (rounds.fetch_add(1, Relaxed) % KEYS).to_string();
        for request in workload {
            let reply = client.ask(&request.replace('#', &number).split(' ').collect::<Vec<_>>());
            if reply.is_error() || (*request == "EXEC" && reply.items().iter().any(|item| item.is_error())) {
                errors.push(format!("{request}: {reply}"));
                break;
            }
        }
    }
    errors
}

fn restart_in_turn(nodes: usize, round_trip_ms: u64) {
    let mut cluster = Cluster::start_linked(nodes, &[], round_trip_ms);
    let stops = Arc::new(AtomicBool::new(false));
    let rounds = WORKLOADS.map(|_| Arc::new(AtomicUsize::new(0)));
    let start = |(workload, rounds): (&'static [&'static str], Arc<AtomicUsize>)| {
        let (client, stops) = (cluster.connect(0), stops.clone());
        spawn(move || run_client(client, workload, &rounds, &stops))
    };
    let clients: Vec<_> = WORKLOADS.into_iter().zip(rounds.clone()).map(start).collect();
    for at in 1..nodes {
        assert!(cluster.nodes[at].sigterm().success());
        cluster.nodes[at].set_clock_ms(100 * at as i64);
        cluster.start_all();
        let before = rounds[0].load(Relaxed);
        wait::until("every key is written again", VIEW_SECONDS, || rounds[0].load(Relaxed) > before + KEYS);
    }
    stops.store(true, Relaxed);
    let errors: Vec<String> = clients.into_iter().flat_map(|client| client.join().unwrap()).collect();
    assert_eq!(errors, [""; 0]);
    let counting = WORKLOADS.iter().zip(&rounds).filter(|(workload, _)| workload.concat().contains("count:#"));
    let mut client = cluster.connect(0);
    let sum: i64 = (0..KEYS).map(|number| client.done(&format!("INCRBY count:{number} 0")).integer()).sum();
    assert_eq!(sum as usize, counting.map(|(_, rounds)| rounds.load(Relaxed)).sum::<usize>());
}

#[test]
fn five_distant_nodes_restart_without_an_error() {
    restart_in_turn(5, 30);
}

#[test]
fn four_nearby_nodes_restart_without_an_error() {
    restart_in_turn(4, 0);
}
