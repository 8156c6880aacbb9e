//! When a key's first home node stops responding, the next home node takes over its writes.

use crate::harness::cluster::{Cluster, spread};
use crate::harness::permits::alone;
use crate::harness::resp::Value;
use crate::harness::wait;
use std::time::Duration;

/// Neither a request's deadline nor the failure detector can end the wait within this test.
const SETTINGS: &[(&str, &str)] = &[("request-timeout-ms", "120000"), ("probe-period-ms", "60000")];
/// Far more than `first-home-timeout-ms`, but less than the five seconds after which a silent connection is closed.
const TAKEOVER_SECONDS: u64 = 3;
/// How long a client waits for a reply before it tries again on a new connection.
const PATIENCE: Duration = Duration::from_millis(500);

#[test]
fn later_writes_are_served_while_the_first_home_is_stopped() {
    let _alone = alone();
    let cluster = Cluster::start(3, &spread(SETTINGS));
    let homes = cluster.homes(0, 0, "{key}counter");
    assert_eq!(cluster.homes(0, 0, "{key}string"), homes);
    cluster.nodes[homes[0]].freeze();
    let (mut sent, mut acknowledged) = (0, 0);
    for node in &homes[1..] {
        wait::until(&format!("node {node} serves writes"), TAKEOVER_SECONDS, || {
            let mut connection = cluster.connect(*node);
            connection.socket().set_read_timeout(Some(PATIENCE)).expect("a timeout can be set");
            let mut is_served = |request: &[&str]| connection.try_ask(request).is_ok_and(|reply| !reply.is_error());
            sent += 1;
            if !is_served(&["INCR", "{key}counter"]) {
                return false;
            }
            acknowledged += 1;
            is_served(&["GETSET", "{key}string", "value"])
        });
    }
    cluster.nodes[homes[0]].thaw();
    let total = wait::found("the stopped node increments the counter", 30, || {
        sent += 1;
        match cluster.connect(homes[0]).run("INCR {key}counter") {
            Value::Integer(total) => Some(total),
            _ => None,
        }
    });
    assert!((acknowledged + 1..=sent).contains(&total), "{total} after {sent} increments");
}
