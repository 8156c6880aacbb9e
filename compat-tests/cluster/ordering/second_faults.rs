//! One node of five is down, and then something else fails. Only the faults of a key's own home nodes matter to it.

use super::{INCREMENT, assert_counted_once, others, race};
use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::wait;

fn kill(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].kill9();
    let rest = others(cluster, &[node]);
    rest.iter().for_each(|other| cluster.wait_until_reachable(*other, &rest));
}

#[test]
fn a_takeover_does_not_need_a_node_that_stores_other_keys() {
    let mut cluster = Cluster::start_linked(5, &[], 10);
    let homes = cluster.homes(0, 0, "k");
    let [down, fallback] = others(&cluster, &homes)[..] else { panic!("two nodes have no copy") };
    kill(&mut cluster, down);
    let script = format!("{INCREMENT} k");
    let replies = race(&cluster, &[homes[1], homes[2], fallback].repeat(2), 30, |connection, client, step| {
        if (client, step) == (0, 20) {
            cluster.nodes[homes[0]].freeze();
        }
        connection.done(if client < 3 { &script } else { "INCR k" }).integer()
    });
    cluster.nodes[homes[0]].thaw();
    cluster.nodes[down].restart();
    wait::until("the key can be read", VIEW_SECONDS, || !cluster.connect(0).run("GET k").is_error());
    assert_counted_once(&cluster, "k", &replies);
}

#[test]
fn one_lost_home_node_and_a_broken_link_are_no_partition() {
    let mut cluster = Cluster::start_linked(5, &[], 2);
    let homes = cluster.homes(0, 0, "k");
    let client = others(&cluster, &homes)[0];
    kill(&mut cluster, homes[2]);
    cluster.links().cut(&[client], &homes[..1]);
    cluster.wait_until_reachable(client, &others(&cluster, &[homes[0], homes[2]]));
    let reply = cluster.connect(client).run("MSET {k}one 1 {k}two 1");
    assert_eq!(cluster.info(client, "transactions_unisolated"), 0, "MSET returned {reply}");
}
