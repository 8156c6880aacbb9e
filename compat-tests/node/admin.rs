//! Tests the admin port: metrics that agree with `INFO`, and the liveness and readiness checks.

use crate::harness::cluster::Cluster;
use crate::harness::http::{get, send};
use crate::harness::ports::free_port;
use crate::harness::prometheus;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;
use dynamis::command::observe::info::metrics;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

/// The fields of `INFO dynamo` that have no metric, because they are settings or are not numeric.
const NO_METRICS: [&str; 8] = [
    "node_id",
    "cluster_name",
    "cluster_id",
    "restored_from",
    "ring_phase",
    "cluster_watermark_held_by",
    "exchange_interval_ms",
    "background_paused",
];

/// Starts a node with an admin port, and returns that port's address too.
fn with_admin_port() -> (Cluster, SocketAddr) {
    let port = free_port();
    (Cluster::single(&[("admin-port", &port.to_string())]), (Ipv4Addr::LOCALHOST, port).into())
}

fn info(client: &mut Connection) -> BTreeMap<String, String> {
    let text = client.done("INFO everything").text();
    text.lines().filter_map(|line| line.split_once(':')).map(|(name, value)| (name.into(), value.into())).collect()
}

#[test]
fn metrics_agree_with_info() {
    let (cluster, admin) = with_admin_port();
    let mut client = cluster.connect(0);
    for line in ["SET k v", "SET l v", "GET k", "GET none", "EXPIRE k 1000", "DEL l", "LPUSH list a b"] {
        client.done(line);
    }
    assert!(client.run("LPUSH k a").is_error());
    // Compare only the fields that are equal before and after the metrics request.
    let before = info(&mut client);
    let (status, page) = get(admin, "/metrics", "");
    let after = info(&mut client);
    assert_eq!(status, 200);
    let found = prometheus::read(&page);
    let mut compared = 0;
    for metric in metrics() {
        let value = before.get(metric.field).unwrap_or_else(|| panic!("INFO has no field {}", metric.field));
        if after.get(metric.field) == Some(value) {
            let number: f64 = value.parse().expect("a number");
            let known = Some(number / metric.divisor).filter(|number| metric.is_signed || *number >= 0.0);
            assert_eq!(found.get(metric.name).copied(), known, "{}:{value}", metric.field);
            compared += 1;
        }
    }
    assert!(compared > metrics().count() / 2, "only {compared} did not change");
    for (series, number) in [
        ("dynamis_commands_total{group=\"list\"}", 2.0),
        ("dynamis_commands_failed_total{group=\"list\"}", 1.0),
        ("dynamis_commands_total{group=\"string\"}", 4.0),
        ("dynamis_command_duration_seconds_count{group=\"string\"}", 4.0),
        ("dynamis_keys{database=\"0\"}", 2.0),
        ("dynamis_keys_expiring{database=\"0\"}", 1.0),
    ] {
        assert_eq!(found.get(series), Some(&number), "{series}");
    }
    assert!(found["dynamis_request_phase_duration_seconds_count{phase=\"storage\"}"] >= 5.0);
    let members = found.keys().filter(|series| series.starts_with("dynamis_member_reachable{")).count();
    assert_eq!(members, 1);
}

#[test]
fn a_pause_shows_in_info_metrics_and_the_log_and_a_rebuild_cannot_be_paused() {
    let (cluster, admin) = with_admin_port();
    let mut client = cluster.connect(0);
    let paused = |client: &mut Connection| {
        let found = prometheus::read(&get(admin, "/metrics", "").1);
        let metric = found["dynamis_background_paused{task=\"handoff\"}"];
        (info(client).remove("background_paused").expect("INFO has this field"), metric)
    };
    assert_eq!(paused(&mut client), (String::new(), 0.0));
    let row = client.done("DYN.BACKGROUND PAUSE handoff 100");
    assert_eq!((row.field("state").text(), row.field("remark").text().is_empty()), ("paused".to_owned(), false));
    assert!((1..=100).contains(&row.field("pause-ends-in-s").integer()));
    assert_eq!(paused(&mut client), ("handoff".to_owned(), 1.0));
    assert!(cluster.nodes[0].log().contains("DYN.BACKGROUND RESUME handoff to resume it"));
    let refusal = client.run("DYN.BACKGROUND PAUSE rebuild").to_string();
    assert!(refusal.starts_with("-ERR rebuild cannot be paused: this node is missing data"), "{refusal}");
    assert_eq!(client.done("DYN.BACKGROUND RATE reap 10mb").field("bytes-per-s-max").integer(), 10 << 20);
    client.done("DYN.BACKGROUND RESUME handoff");
    assert_eq!(paused(&mut client), (String::new(), 0.0));
}

/// A write with W = 3 waits for another node, and the slow log names that node.
#[test]
fn the_slow_log_names_the_replica_that_was_waited_for() {
    let cluster = Cluster::start(3, &[("slowlog-log-slower-than", "0"), ("latency-monitor-threshold", "1")]);
    let mut client = cluster.connect(0);
    client.done("DYN.QUORUM W 3");
    client.done("SET k v");
    let (entries, redis_entries) = (client.done("DYN.SLOWLOG"), client.done("SLOWLOG GET"));
    let set = |entry: &&Value| entry.field("command").items()[0].text() == "SET";
    let entry = entries.items().iter().find(set).expect("the slow log records every command").clone();
    let others = [1, 2].map(|at| cluster.nodes[at].address.to_string());
    assert!(others.contains(&entry.field("slowest-replica").text()), "{entry}");
    let us = |name| entry.field(name).integer();
    assert!(us("peers-us") > 0);
    assert_eq!(
        us("turn-us") + us("lock-us") + us("storage-us") + us("fsync-us") + us("peers-us"),
        us("took-us"),
        "{entry}"
    );
    assert!(
        redis_entries.items().iter().all(|entry| entry.items().len() == 6),
        "clients read six parts: {redis_entries}"
    );
}

/// The nodes' disks and CPUs take far less time than a round trip.
#[test]
fn the_slow_log_counts_round_trips_as_waits_for_peers_for_every_kind_of_request() {
    let cluster = Cluster::start_linked(3, &[("slowlog-log-slower-than", "0"), ("request-timeout-ms", "10000")], 100);
    let mut client = cluster.connect(0);
    let commands: [&[&str]; 8] = [
        &["EVAL", "return redis.call('INCR', KEYS[1])", "1", "counter"],
        &["SETNX", "lock", "1"],
        &["XADD", "jobs", "*", "job", "1"],
        &["MSET", "a", "1", "b", "2"],
        &["MGET", "a", "b"],
        &["RENAME", "a", "c"],
        &["KEYS", "*"],
        &["FLUSHDB"],
    ];
    for command in commands {
        assert!(!client.ask(command).is_error(), "{command:?}");
        let entries = client.done("DYN.SLOWLOG");
        let is_it = |entry: &&Value| entry.field("command").items()[0].text() == command[0];
        let entry = entries.items().iter().find(is_it).expect("the slow log records every command");
        assert!(entry.field("peers-us").integer() >= 90_000, "{entry}");
    }
}

#[test]
fn the_json_log_has_one_object_per_line() {
    let mut cluster = Cluster::single(&[("log-format", "json"), ("loglevel", "debug")]);
    cluster.connect(0).done("SET k v");
    assert!(cluster.nodes[0].sigterm().success());
    let log = cluster.nodes[0].log();
    let is_object =
        |line: &str| line.starts_with("{\"time\":\"") && line.ends_with("}}") && line.contains("\"message\":");
    assert!(log.lines().count() > 3 && log.lines().all(is_object), "{log}");
}

#[test]
fn every_statistic_in_info_dynamo_has_a_metric() {
    let cluster = Cluster::single(&[]);
    let section = cluster.connect(0).done("INFO dynamo").text();
    let names: Vec<&str> = section.lines().filter_map(|line| Some(line.split_once(':')?.0)).collect();
    let is_metric = |name: &&&str| metrics().any(|metric| metric.field == **name);
    let missing: Vec<_> = names.iter().filter(|name| !is_metric(name) && !NO_METRICS.contains(name)).collect();
    assert!(names.len() > 50 && missing.is_empty(), "src/command/observe/info/dynamo.rs has no metric for {missing:?}");
}

#[test]
fn a_node_is_ready_when_it_is_in_its_cluster() {
    let mut cluster = Cluster::prepared(2, &[], None);
    let port = free_port();
    cluster.nodes[1].set("admin-port", &port.to_string());
    let admin: SocketAddr = (Ipv4Addr::LOCALHOST, port).into();
    // Only the first seed founds the cluster, and it is not running yet.
    cluster.nodes[1].start();
    wait::until("it listens", 20, || TcpStream::connect(admin).is_ok());
    assert_eq!(get(admin, "/readyz", ""), (503, "the node is looking for its cluster\n".to_owned()));
    assert_eq!(get(admin, "/healthz", ""), (200, "ok\n".to_owned()));
    cluster.start_all();
    assert_eq!(get(admin, "/readyz", ""), (200, "ready\n".to_owned()));
    let mut client = cluster.connect(1);
    assert_eq!(client.run("CONFIG SET maxclients 1").to_string(), "+OK");
    assert_eq!(get(admin, "/readyz", "").0, 503);
}

#[test]
fn the_admin_port_refuses_invalid_requests() {
    let (_cluster, admin) = with_admin_port();
    for (request, wanted) in [
        ("GET /other HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(), 404),
        ("POST /metrics HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody".to_owned(), 405),
        ("*1\r\n$4\r\nPING\r\n\r\n".to_owned(), 400),
        (format!("GET /metrics HTTP/1.1\r\nHost: {}", "a".repeat(20_000)), 431),
        // An incomplete request is closed after a few seconds.
        ("GET /metr".to_owned(), 0),
    ] {
        assert_eq!(send(admin, request.as_bytes()).0, wanted, "{request:.60}");
    }
    let (status, head) = send(admin, b"HEAD /metrics HTTP/1.0\r\n\r\n");
    assert!(status == 200 && head.ends_with("\r\n\r\n"), "{head}");
    // Open more idle connections than the admin port serves at once.
    let silent: Vec<TcpStream> = (0..100).map(|_| TcpStream::connect(admin).expect("it listens")).collect();
    drop(silent);
    assert_eq!(get(admin, "/healthz", "").0, 200);
}

/// The admin port accepts other machines under the same conditions as the client port.
#[test]
fn the_admin_port_follows_protected_mode_and_requirepass() {
    let settings = [("protected-mode", "yes"), ("admin-port", "9121"), ("admin-bind", "0.0.0.0")];
    let Some(mut cluster) = Cluster::prepared_in_namespaces(1, &settings) else { return };
    let node = &mut cluster.nodes[0];
    node.restart();
    let admin = SocketAddr::new(node.address.ip(), 9121);
    for path in ["/metrics", "/readyz", "/", "/commands"] {
        let (status, why) = get(admin, path, "");
        assert!(status == 403 && why.contains("requirepass"), "{why}");
    }
    assert!(node.sigterm().success());
    node.set("requirepass", "sesame");
    node.restart();
    assert_eq!(get(admin, "/readyz", "").0, 200);
    assert_eq!(get(admin, "/metrics", "").0, 401);
    // default:sesame
    let (status, page) = get(admin, "/metrics", "Authorization: Basic ZGVmYXVsdDpzZXNhbWU=\r\n");
    assert_eq!((status, prometheus::read(&page).get("dynamis_members")), (200, Some(&1.0)));
    assert!(matches!(node.connect().run("PING"), Value::Error(_)), "clients need the password too");
}

#[test]
fn metrics_that_are_open_to_other_machines_do_not_open_the_console() {
    let settings = [("bind", "127.0.0.1"), ("admin-port", "9121"), ("admin-bind", "0.0.0.0")];
    let Some(mut cluster) = Cluster::prepared_in_namespaces(1, &settings) else { return };
    let node = &mut cluster.nodes[0];
    let admin = SocketAddr::new(node.address.ip(), 9121);
    let request = format!(
        "POST /commands HTTP/1.1\r\nHost: {admin}\r\nContent-Type: application/x-resp\r\nContent-Length: 6\r\n\r\nQUIT\r\n"
    );
    for (bind, status) in [("127.0.0.1", 403), ("0.0.0.0", 200)] {
        node.set("bind", bind);
        node.start();
        wait::until("the node is ready", 30, || {
            TcpStream::connect(admin).is_ok() && get(admin, "/readyz", "").0 == 200
        });
        assert_eq!(get(admin, "/metrics", "").0, 200);
        assert_eq!(send(admin, request.as_bytes()).0, status, "with bind {bind}");
        node.kill9();
    }
}

#[test]
fn metrics_auth_no_opens_the_metrics_and_nothing_else() {
    let port = free_port();
    let cluster = Cluster::single(&[("admin-port", &port.to_string()), ("metrics-auth", "no")]);
    let (admin, mut client) = (SocketAddr::from((Ipv4Addr::LOCALHOST, port)), cluster.connect(0));
    client.done("CONFIG SET requirepass sesame");
    assert_eq!(get(admin, "/metrics", "").0, 200);
    assert!(cluster.connect(0).run("INFO").error().starts_with("NOAUTH"));
    client.done("AUTH sesame");
    client.done("CONFIG SET metrics-auth yes");
    assert_eq!(get(admin, "/metrics", "").0, 401);
}
