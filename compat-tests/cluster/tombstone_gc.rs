//! Tests the garbage collection of tombstones. Deleted and expired keys leave no record once they are causally stable,
//! and a node that was down or paused in the meantime does not resurrect them (docs/design.md, "Causal stability").

use crate::harness::cluster::Cluster;
use crate::harness::resp::Value;
use crate::harness::{info, wait};
use std::ops::Range;
use std::time::{Duration, Instant};

/// The time within which all nodes must collect causally stable garbage.
const SOON_SECONDS: u64 = 25;
const ALL: [usize; 3] = [0, 1, 2];
const KEYS: Range<usize> = 0..20;

fn for_all_keys(cluster: &Cluster, at: &[usize], command: &str) {
    for key in KEYS {
        cluster.connect(at[key % at.len()]).done(&command.replace("KEY", &format!("key:{key}")));
    }
}

/// The values in a node's own copy of a key.
fn local(cluster: &Cluster, at: usize, key: usize) -> usize {
    cluster.connect(at).done(&format!("DYN.GET key:{key} LOCAL")).items()[1].items().len()
}

fn assert_no_live_keys(cluster: &Cluster, at: &[usize]) {
    for at in at {
        KEYS.for_each(|key| assert_eq!(local(cluster, *at, key), 0, "key:{key} was resurrected on node {at}"));
        assert_eq!(cluster.connect(*at).done("DBSIZE").integer(), 0);
    }
}

fn wait_until_forgotten(cluster: &Cluster) {
    wait::until("every node has forgotten what was deleted", SOON_SECONDS, || {
        ALL.iter().all(|at| info::number(cluster, *at, "tombstones") == 0)
    });
    assert!(ALL.iter().all(|at| info::number(cluster, *at, "tombstones_reaped") > 0));
}

fn wait_until_all_reachable(cluster: &Cluster) {
    ALL.iter().for_each(|at| cluster.wait_until_reachable(*at, &ALL));
}

#[test]
fn deleted_keys_are_collected_and_stay_deleted() {
    let mut cluster = Cluster::start(3, &[]);
    for_all_keys(&cluster, &ALL, "DYN.SET KEY value W 3");
    for_all_keys(&cluster, &[1, 2, 0], "DEL KEY");
    wait_until_forgotten(&cluster);
    assert_no_live_keys(&cluster, &ALL);
    for at in ALL {
        cluster.nodes[at].kill9();
        cluster.nodes[at].restart();
        wait_until_all_reachable(&cluster);
        assert_no_live_keys(&cluster, &ALL);
    }
}

#[test]
fn a_deleted_session_is_collected_before_its_former_expiry() {
    let cluster = super::contexts::confirmed(3, &[]);
    for command in ["HSET KEY user ann", "EXPIRE KEY 2592000"] {
        for_all_keys(&cluster, &ALL, command);
    }
    for (key, command) in KEYS.zip(["DEL KEY", "HDEL KEY user"].iter().cycle()) {
        cluster.connect(key % 3).done(&command.replace("KEY", &format!("key:{key}")));
    }
    wait::until("the tombstones are collected", 2 * SOON_SECONDS, || info::total(&cluster, "tombstones") == 0);
    for key in KEYS {
        cluster.connect(key % 3).done(&format!("HSET key:{key} user bob"));
        assert_eq!(cluster.connect(0).done(&format!("TTL key:{key}")).integer(), -1);
    }
}

/// The old home nodes remember the expiry of a deleted collection, so a new home node has to learn of the deletion.
#[test]
fn a_collection_that_is_recreated_after_a_join_does_not_inherit_its_old_expiry() {
    let mut cluster = Cluster::start(3, &[]);
    // The cluster needs live keys, because otherwise the new node would join before it has a GC watermark.
    for_all_keys(&cluster, &[0], "SET live:KEY value");
    for command in ["SADD KEY old", "EXPIRE KEY 10000", "DEL KEY", "SET later:KEY value", "DEL later:KEY"] {
        for_all_keys(&cluster, &[0], command);
    }
    wait::until("the deletions are causally stable", SOON_SECONDS, || {
        ALL.iter().all(|at| info::number(&cluster, *at, "tombstones_reaped") >= KEYS.len() as i64)
    });
    let seeds = cluster.nodes[0].bus.to_string();
    cluster.add(&seeds, &[("weight", "8")]);
    cluster.start_and_settle();
    for key in KEYS {
        let command = ["SADD KEY new", "XADD KEY * field new"][key % 2];
        cluster.connect(3).done(&command.replace("KEY", &format!("key:{key}")));
        assert_eq!(cluster.connect(0).done(&format!("TTL key:{key}")).integer(), -1, "after {command}");
    }
}

/// A node that stores no key and sees no write does not delay garbage collection.
#[test]
fn a_tombstone_is_collected_even_if_one_node_never_saw_the_key() {
    let cluster = Cluster::start(4, &[]);
    let mut connection = cluster.connect(0);
    connection.done("SET key value");
    connection.done("DEL key");
    wait::until("every node has forgotten the key", SOON_SECONDS, || {
        (0..4).all(|at| info::number(&cluster, at, "tombstones") == 0)
    });
}

/// A node that is down with the old values blocks garbage collection, and resurrects nothing when it returns.
#[test]
fn a_node_that_was_down_during_deletes_resurrects_nothing() {
    let mut cluster = Cluster::start(3, &[]);
    for_all_keys(&cluster, &ALL, "DYN.SET KEY value W 3");
    cluster.nodes[2].kill9();
    (0..2).for_each(|at| cluster.wait_until_reachable(at, &[0, 1]));
    for_all_keys(&cluster, &[0, 1], "DEL KEY");
    assert_no_live_keys(&cluster, &[0, 1]);
    // Waits long enough that the tombstones would have been collected with all three nodes up.
    let until = Instant::now() + Duration::from_secs(4);
    while Instant::now() < until {
        assert!((0..2).all(|at| info::number(&cluster, at, "tombstones") == KEYS.len() as i64), "tombstones are kept");
        std::thread::sleep(Duration::from_millis(200));
    }
    cluster.nodes[2].restart();
    wait_until_all_reachable(&cluster);
    wait_until_forgotten(&cluster);
    assert_no_live_keys(&cluster, &ALL);
}

/// The context of a node's own copy of a key, as text; `None` if it has no record.
fn local_context(cluster: &Cluster, at: usize, key: usize) -> Option<String> {
    match &cluster.connect(at).done(&format!("DYN.GET key:{key} LOCAL")).items()[0] {
        Value::Bulk(context) => Some(String::from_utf8_lossy(context).into_owned()),
        _ => None,
    }
}

/// A node is paused during the deletes for long enough to be marked as down. It resumes with the old values in memory
/// and its work half done, and must resurrect nothing.
#[test]
fn a_node_that_was_paused_during_deletes_resurrects_nothing() {
    let cluster = Cluster::start(3, &[]);
    for_all_keys(&cluster, &ALL, "DYN.SET KEY value W 3");
    cluster.nodes[2].freeze();
    (0..2).for_each(|at| cluster.wait_until_reachable(at, &[0, 1]));
    for_all_keys(&cluster, &[0, 1], "DEL KEY");
    assert_no_live_keys(&cluster, &[0, 1]);
    cluster.nodes[2].thaw();
    wait_until_all_reachable(&cluster);
    wait_until_forgotten(&cluster);
    assert_no_live_keys(&cluster, &ALL);
}

/// An expired key leaves no record on any node, even one that was down when it expired.
#[test]
fn expired_values_are_collected_and_do_not_come_back() {
    let mut cluster = Cluster::start(3, &[]);
    for_all_keys(&cluster, &ALL, "DYN.SET KEY value PX 1500 W 3");
    cluster.nodes[2].kill9();
    (0..2).for_each(|at| cluster.wait_until_reachable(at, &[0, 1]));
    wait::until("the values have expired", 10, || {
        KEYS.into_iter().all(|key| cluster.connect(0).done(&format!("EXISTS key:{key}")).integer() == 0)
    });
    cluster.nodes[2].restart();
    wait_until_all_reachable(&cluster);
    wait::until("no node has any record of them", SOON_SECONDS, || {
        ALL.iter().all(|at| KEYS.into_iter().all(|key| local_context(&cluster, *at, key).is_none()))
    });
    assert_no_live_keys(&cluster, &ALL);
}

/// A key's context keeps the entries of its many writers and incarnations only until they are causally stable. Its
/// value stays.
#[test]
fn contexts_shrink_to_what_their_values_need() {
    let mut cluster = Cluster::start(3, &[]);
    let longest = |cluster: &Cluster, at: usize| {
        KEYS.map(|key| local_context(cluster, at, key).expect("it holds the key").len()).max().expect("there are keys")
    };
    let mut most = 0;
    for life in 0..3 {
        for at in ALL {
            for_all_keys(&cluster, &[at], &format!("DYN.SET KEY value:{life}:{at} W 3"));
            for_all_keys(&cluster, &[at], &format!("SET KEY value:{life}:{at}"));
        }
        most = most.max(longest(&cluster, 0));
        for at in ALL {
            cluster.nodes[at].kill9();
            cluster.nodes[at].restart();
            wait_until_all_reachable(&cluster);
        }
    }
    // A key that was written once has a context with one entry.
    cluster.connect(0).done("DYN.SET once value W 3");
    let one = cluster.connect(0).done("DYN.GET once").items()[0].text().len();
    assert!(most > 3 * one, "{most} bytes of context, {one} for one writer: there is nothing to shrink");
    wait::until("contexts have shrunk on every node", SOON_SECONDS, || {
        ALL.iter().all(|at| longest(&cluster, *at) <= 2 * one)
    });
    for key in KEYS {
        for at in ALL {
            let reply = cluster.connect(at).done(&format!("DYN.GET key:{key} LOCAL"));
            assert_eq!(
                reply.items()[1].items().iter().map(Value::text).collect::<Vec<_>>(),
                ["value:2:2"],
                "key:{key}"
            );
        }
    }
}
