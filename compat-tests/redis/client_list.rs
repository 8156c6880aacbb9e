//! Tests `client-list-scope`, and that a client ID means the same on every node.

use crate::harness::cluster::Cluster;
use crate::harness::resp::Connection;
use std::collections::BTreeSet;

fn worker_ids(connection: &mut Connection, filter: &str) -> BTreeSet<i64> {
    let list = connection.done(&format!("CLIENT LIST {filter}")).text();
    let workers = list.lines().filter(|line| line.contains(" name=worker "));
    workers.map(|line| line.split(['=', ' ']).nth(1).unwrap().parse().unwrap()).collect()
}

#[test]
fn the_cluster_scope_lists_the_clients_of_all_reachable_nodes() {
    let mut cluster = Cluster::start(3, &[("request-timeout-ms", "15000")]);
    let mut workers = [0, 1, 2].map(|at| cluster.connect(at));
    let ids = workers.each_mut().map(|worker| {
        worker.done("CLIENT SETNAME worker");
        worker.done("CLIENT ID").integer()
    });
    workers[2].done("SUBSCRIBE jobs");
    let mut admin = cluster.connect(0);
    assert_eq!(worker_ids(&mut admin, ""), BTreeSet::from([ids[0]]));
    admin.done("CONFIG SET client-list-scope cluster");
    assert_eq!(worker_ids(&mut admin, ""), BTreeSet::from(ids));
    assert_eq!(worker_ids(&mut admin, "TYPE pubsub"), BTreeSet::from([ids[2]]));
    assert_eq!(worker_ids(&mut admin, &format!("ID {}", ids[1])), BTreeSet::from([ids[1]]));
    cluster.nodes[2].kill9();
    assert_eq!(worker_ids(&mut admin, ""), BTreeSet::from([ids[0], ids[1]]));
}

#[test]
fn an_id_from_another_node_kills_no_client() {
    let cluster = Cluster::start(2, &[]);
    let [mut here, mut there] = [0, 1].map(|at| (0..100).map(|_| cluster.connect(at)).collect::<Vec<_>>());
    let mut admin = cluster.connect(0);
    let mut kill = |client: &mut Connection| {
        let id = client.done("CLIENT ID").integer();
        assert!(id < 1 << 53, "JavaScript would round {id}");
        admin.done(&format!("CLIENT KILL ID {id}")).integer()
    };
    assert_eq!(there.iter_mut().map(&mut kill).sum::<i64>(), 0);
    assert_eq!(here.iter_mut().map(&mut kill).sum::<i64>(), 100);
}
