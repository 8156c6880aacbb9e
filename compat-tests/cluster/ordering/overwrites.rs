//! A command that replaces a value replaces every acknowledged write, whatever the clocks say.

use crate::harness::cluster::Cluster;
use crate::harness::resp::Value;
use crate::harness::{info, wait};

const NEAR: usize = 0;
const FAR: usize = 2;

/// Sets several keys to `old`, and overwrites each through a distant node that has not received that write yet.
/// `arguments` follow the key in the second `SET`. Returns an `MGET` of all keys.
fn overwrite_from_afar(cluster: &Cluster, arguments: &str) -> String {
    cluster.links().set_round_trip(&[0, 1], &[FAR], 40);
    let (mut near, mut far) = (cluster.connect(NEAR), cluster.connect(FAR));
    let keys: Vec<String> = (0..12).map(|number| format!("key:{number}")).collect();
    for key in &keys {
        near.done(&format!("SET {key} old"));
        far.done(&format!("SET {key} {arguments}"));
    }
    format!("MGET {}", keys.join(" "))
}

fn assert_the_later_set_wins(cluster: &Cluster) {
    let read = overwrite_from_afar(cluster, "new");
    for node in 0..3 {
        let values = cluster.connect(node).done(&read);
        assert!(values.items().iter().all(|value| value.text() == "new"), "node {node} returns {values}");
    }
}

/// After a crash, a node's timestamps are up to four seconds ahead.
#[test]
fn set_replaces_a_write_from_a_node_that_has_just_crashed() {
    let mut cluster = Cluster::start_linked(3, &[], 0);
    cluster.nodes[NEAR].kill9();
    cluster.start_and_settle();
    assert_the_later_set_wins(&cluster);
}

#[test]
fn set_through_a_node_with_a_slow_clock_replaces_an_earlier_write() {
    let mut cluster = Cluster::prepared_linked(3, &[]);
    cluster.nodes[FAR].set_clock_ms(-200);
    cluster.start_and_settle();
    assert_the_later_set_wins(&cluster);
}

#[test]
fn an_overwritten_value_does_not_return_when_its_successor_expires() {
    let cluster = Cluster::start_linked(3, &[], 0);
    let read = overwrite_from_afar(&cluster, "new PX 300");
    let values = wait::found("the new values expire", 10, || {
        Some(cluster.connect(NEAR).done(&read)).filter(|values| !values.items().contains(&Value::Bulk("new".into())))
    });
    assert!(values.items().iter().all(|value| *value == Value::Nil), "{values}");
}

#[test]
fn time_returns_the_corrected_clock() {
    let mut cluster = Cluster::prepared(3, &[], None);
    cluster.nodes[2].set_clock(3600);
    cluster.start_and_settle();
    wait::until("node 2 corrects its clock", 20, || info::number(&cluster, 2, "clock_correction_ms") < -3_590_000);
    for command in ["TIME", r#"EVAL "return redis.call('TIME')" 0"#] {
        let seconds = |node| cluster.connect(node).done(command).items()[0].text().parse::<i64>().expect("a number");
        let ahead = seconds(2) - seconds(0);
        assert!(ahead.abs() < 60, "{command} is {ahead} s ahead");
    }
}
