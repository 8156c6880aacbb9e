//! Tests hinted handoff (§4.6). Writes that fallback nodes accepted for a home node that was down reach that node's
//! disk, and the fallback nodes then delete their copies.

use crate::harness::cluster::Cluster;
use crate::harness::permits::alone;
use crate::harness::wait;
use std::time::{Duration, Instant};

/// The number of keys that are written while a home node is down.
const KEYS: usize = 300;
/// The node that is killed.
const AWAY: usize = 4;
/// The time within which a returning home node must receive the writes that it missed.
const DELIVERED_SECONDS: u64 = 15;

/// A key and its home nodes.
type Homed = (String, Vec<usize>);

/// Starts five nodes with N=3, kills one, and writes keys through the others.
fn written_without_one(settings: &[(&str, &str)]) -> (Cluster, Vec<Homed>) {
    let mut cluster = Cluster::start(5, settings);
    let keys: Vec<Homed> = (0..KEYS)
        .map(|at| {
            let key = format!("handed:{at}");
            let homes = cluster.homes(0, 0, &key);
            assert_eq!(homes.len(), 3, "{key}");
            (key, homes)
        })
        .collect();
    cluster.nodes[AWAY].kill9();
    let up: Vec<usize> = (0..AWAY).collect();
    up.iter().for_each(|at| cluster.wait_until_reachable(*at, &up));
    // A write whose draft is declined during the takeover runs as a transaction, which leaves no hint.
    wait::until("no write runs as a transaction", 60, || {
        let before = sum(&cluster, &up, "route_transaction_writes");
        assert_eq!(write(&cluster, &keys, "v"), [""; 0]);
        sum(&cluster, &up, "route_transaction_writes") == before
    });
    (cluster, keys)
}

/// Sets every key, using the nodes in rotation, and returns the errors.
fn write(cluster: &Cluster, keys: &[Homed], value: &str) -> Vec<String> {
    let mut connections: Vec<_> = (0..AWAY).map(|at| cluster.connect(at)).collect();
    let replies =
        keys.iter().enumerate().map(|(at, (key, _))| connections[at % AWAY].run(&format!("SET {key} {value}")));
    replies.filter(|reply| reply.is_error()).map(|reply| reply.to_string()).collect()
}

fn pending(cluster: &Cluster, nodes: &[usize]) -> Vec<usize> {
    nodes.iter().map(|at| cluster.info(*at, "hints_pending")).collect()
}

fn wait_until_delivered(cluster: &Cluster) {
    wait::until("no node keeps anything for another", DELIVERED_SECONDS, || {
        pending(cluster, &[0, 1, 2, 3, 4]).iter().all(|pending| *pending == 0)
    });
}

/// The values in a node's own copy of a key. The result is empty if the node has no copy.
fn local(cluster: &Cluster, at: usize, key: &str) -> Option<Vec<String>> {
    let reply = cluster.connect(at).run(&format!("DYN.GET {key} LOCAL"));
    let known = reply.items()[0].to_string() != "nil";
    known.then(|| reply.items()[1].items().iter().map(|value| value.text()).collect())
}

/// Asserts that each key is on all its home nodes and on no other node.
fn assert_at_home(cluster: &Cluster, keys: &[Homed], value: &str) {
    let mut wrong = Vec::new();
    for (key, homes) in keys {
        for at in 0..cluster.nodes.len() {
            let held = local(cluster, at, key);
            let right = match &held {
                Some(values) => homes.contains(&at) && values.iter().any(|held| held == value),
                None => !homes.contains(&at),
            };
            if !right {
                wrong.push(format!("{key}, homes {homes:?}: node {at} holds {held:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{} wrong:\n{}", wrong.len(), wrong.join("\n"));
    for at in 0..cluster.nodes.len() {
        let homed = keys.iter().filter(|(_, homes)| homes.contains(&at)).count();
        let keyspace = cluster.connect(at).done("INFO keyspace").text();
        assert!(keyspace.contains(&format!("db0:keys={homed},")), "node {at} is home of {homed} keys: {keyspace}");
    }
}

#[test]
fn a_transaction_leaves_no_hint_and_reaches_the_returned_node_through_anti_entropy() {
    let mut cluster = Cluster::start(5, &[]);
    let key = cluster.key_where("locked", |homes| homes.contains(&AWAY));
    let (homes, up) = (cluster.homes(0, 0, &key), Vec::from_iter(0..AWAY));
    cluster.nodes[AWAY].kill9();
    up.iter().for_each(|at| cluster.wait_until_reachable(*at, &up));
    cluster.connect(0).done(&format!("SET {key} v NX"));
    let is_at_home = |cluster: &Cluster, at: usize| local(cluster, at, &key).is_some() == homes.contains(&at);
    wait::until("two home nodes have the write", DELIVERED_SECONDS, || up.iter().all(|at| is_at_home(&cluster, *at)));
    assert_eq!(pending(&cluster, &up), [0; AWAY]);
    cluster.nodes[AWAY].restart();
    wait::until("the third has it too", DELIVERED_SECONDS, || is_at_home(&cluster, AWAY));
}

/// A home node is killed, misses some writes, and restarts. Within seconds it has all its keys, no hint is pending, and
/// the fallback nodes have deleted their copies.
#[test]
fn a_returned_home_node_gets_its_writes_and_fallback_nodes_delete_them() {
    let (mut cluster, keys) = written_without_one(&[]);
    let missed = keys.iter().filter(|(_, homes)| homes.contains(&AWAY)).count();
    // There may be more hints if a running node was slow. The last copy may still be in transit, because two others
    // were enough for the reply.
    wait::until("there is a hint for each key that the dead node is home of", DELIVERED_SECONDS, || {
        pending(&cluster, &[0, 1, 2, 3]).iter().sum::<usize>() >= missed
    });
    let (key, homes) =
        keys.iter().find(|(_, homes)| homes.contains(&AWAY)).expect("the stopped node is a home node of some key");
    let holders = (0..AWAY).filter(|at| !homes.contains(at) && local(&cluster, *at, key).is_some());
    assert_eq!(holders.count(), 1, "one fallback holds {key}");
    let steer = |cluster: &Cluster, how: &str| {
        (0..AWAY).for_each(|at| drop(cluster.connect(at).done(&format!("DYN.BACKGROUND {how} handoff"))));
    };
    steer(&cluster, "PAUSE");
    cluster.nodes[AWAY].restart();
    (0..AWAY).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2, 3, AWAY]));
    assert!(pending(&cluster, &[0, 1, 2, 3]).iter().sum::<usize>() >= missed, "handoff is paused");
    steer(&cluster, "RESUME");
    wait_until_delivered(&cluster);
    assert_at_home(&cluster, &keys, "v");
    let delivered: usize = (0..AWAY).map(|at| cluster.info(at, "hints_delivered")).sum();
    assert!(delivered >= missed, "{delivered} of {missed} delivered");
    let given_back: usize = (0..AWAY).map(|at| cluster.info(at, "copies_given_back")).sum();
    assert!(given_back >= missed, "fallback nodes deleted {given_back} of {missed} copies");
}

/// The fallback node is also killed before it can deliver. After its restart, it counts its hints and delivers them.
#[test]
fn hints_survive_a_crash_of_their_fallback_node() {
    let (mut cluster, keys) = written_without_one(&[]);
    let before = pending(&cluster, &[0, 1, 2, 3]);
    let holder = (0..AWAY).max_by_key(|at| before[*at]).expect("four nodes");
    assert!(before[holder] > 0, "{before:?}");
    cluster.nodes[holder].kill9();
    cluster.nodes[holder].restart();
    assert_eq!(pending(&cluster, &[holder]), [before[holder]], "counted right after the start");
    cluster.nodes[holder].kill9();
    cluster.nodes[AWAY].restart();
    cluster.nodes[holder].restart();
    wait_until_delivered(&cluster);
    assert_at_home(&cluster, &keys, "v");
}

/// Keys are overwritten during the handoff of their older versions. No write is refused, every home node ends up with
/// the newest version, and no fallback node keeps a copy. A write that is forwarded to the starting node may be in
/// doubt.
#[test]
fn writes_continue_during_handoff() {
    let (mut cluster, keys) = written_without_one(&[]);
    cluster.nodes[AWAY].start();
    for turn in 0..8 {
        let errors = write(&cluster, &keys, &format!("v{turn}"));
        assert!(errors.iter().all(|error| error.starts_with("-NOQUORUM")), "{errors:?}");
    }
    cluster.nodes[AWAY].wait_until_serving();
    assert_eq!(write(&cluster, &keys, "last"), [""; 0]);
    wait_until_delivered(&cluster);
    assert_at_home(&cluster, &keys, "last");
}

/// Writes and deletes that a fallback node has coordinated reach the home nodes. Its next write of such a key uses a
/// new actor, so that it does not appear to have seen the earlier one.
#[test]
fn a_fallback_node_uses_a_new_actor_after_handing_a_key_back() {
    let mut cluster = Cluster::start(4, &[]);
    cluster.set_policy(0, 0, "N 1 R 1 W 1");
    let key = (0..).map(|at| format!("alone:{at}")).find(|key| cluster.homes(0, 0, key) == [3]).expect("some key");
    cluster.nodes[3].kill9();
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    cluster.connect(0).done(&format!("DYN.SET {key} one"));
    assert_eq!(local(&cluster, 0, &key), Some(vec!["one".to_owned()]));
    cluster.nodes[3].restart();
    (0..4).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2, 3]));
    wait::until("the home has it and node 0 nothing", DELIVERED_SECONDS, || {
        local(&cluster, 3, &key).is_some() && local(&cluster, 0, &key).is_none()
    });
    cluster.nodes[3].kill9();
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    cluster.connect(0).done(&format!("DYN.SET {key} two"));
    cluster.nodes[3].restart();
    wait::until("the home has both", DELIVERED_SECONDS, || {
        local(&cluster, 3, &key) == Some(vec!["one".to_owned(), "two".to_owned()])
    });
}

/// Sums a number over nodes.
fn sum(cluster: &Cluster, nodes: &[usize], name: &str) -> usize {
    nodes.iter().map(|at| cluster.info(*at, name)).sum()
}

/// The writes for a down node exceed the limit on hints. No write is refused, and the node still gets every key when it
/// returns, even from a fallback node that was killed meanwhile. The fallback nodes then delete their copies.
#[test]
fn hints_beyond_the_bound_are_dropped_and_their_copies_are_found_again() {
    let (mut cluster, keys) = written_without_one(&[("hint-bytes-max", "1kb")]);
    let up: Vec<usize> = (0..AWAY).collect();
    wait::until("some hints are dropped", DELIVERED_SECONDS, || sum(&cluster, &up, "hints_dropped") > 0);
    assert_eq!(write(&cluster, &keys, "w"), [""; 0]);
    let holder = (0..AWAY).max_by_key(|at| cluster.info(*at, "hints_dropped")).expect("four nodes");
    assert!(cluster.info(holder, "hints_homes_marked") > 0);
    cluster.nodes[holder].kill9();
    cluster.nodes[holder].restart();
    wait::until("the mark is found again", DELIVERED_SECONDS, || cluster.info(holder, "hints_homes_marked") > 0);
    cluster.nodes[AWAY].restart();
    wait::until("every copy was hinted and delivered", 3 * DELIVERED_SECONDS, || {
        let all = [0, 1, 2, 3, 4];
        sum(&cluster, &all, "hints_homes_marked") == 0 && pending(&cluster, &all) == [0; 5]
    });
    assert_at_home(&cluster, &keys, "w");
}

/// A copy is delivered even after its hint has expired. With N = 1, no other node could restore it.
#[test]
fn the_only_copy_of_a_key_outlives_its_hint() {
    let mut cluster = Cluster::start(4, &[("hint-ttl-ms", "300")]);
    cluster.set_policy(0, 0, "N 1 R 1 W 1 BEST-EFFORT yes");
    let homed = |key: &String| cluster.homes(0, 0, key) == [3];
    let keys: Vec<String> = (0..).map(|at| format!("only:{at}")).filter(homed).take(50).collect();
    cluster.nodes[3].kill9();
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    keys.iter().for_each(|key| drop(cluster.connect(0).done(&format!("SET {key} {key}"))));
    wait::until("every hint is too old", DELIVERED_SECONDS, || pending(&cluster, &[0, 1, 2]) == [0, 0, 0]);
    assert_eq!(sum(&cluster, &[0, 1, 2], "hints_delivered"), 0);
    cluster.nodes[3].restart();
    wait::until("the home has them all and nobody else any", 2 * DELIVERED_SECONDS, || {
        keys.iter().all(|key| {
            local(&cluster, 3, key) == Some(vec![key.clone()]) && (0..3).all(|at| local(&cluster, at, key).is_none())
        })
    });
}

/// A write turns to a fallback node when its call to the hanging node times out, and then has no time left to wait.
#[test]
fn a_hanging_home_node_does_not_make_its_fallback_nodes_look_down() {
    let _alone = alone();
    let cluster = Cluster::start_linked(5, &[], 10);
    let is_affected = |key: &String| matches!(cluster.homes(0, 0, key)[..], [0, _, AWAY] | [0, AWAY, _]);
    let key = (0..).map(|at| format!("{{{at}}}")).find(is_affected).expect("some key");
    let mut connection = cluster.connect(0);
    cluster.nodes[AWAY].freeze();
    (0..10).for_each(|at| drop(connection.done(&format!("SET {key}{at} v"))));
    let end = Instant::now() + Duration::from_secs(2);
    while Instant::now() < end {
        assert!(cluster.info(0, "members_up") >= 4);
    }
    cluster.nodes[AWAY].thaw();
}
