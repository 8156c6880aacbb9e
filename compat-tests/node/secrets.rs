//! Tests that secrets never appear in logs, INFO, CONFIG GET, errors, SLOWLOG, MONITOR, ACL LOG, metrics or the process
//! list.

mod files;
mod rotation;

use crate::harness::cluster::Cluster;
use crate::harness::http::get;
use crate::harness::ports::free_port;
use crate::harness::wait;
use std::net::Ipv4Addr;

/// The prefix of every secret in this test. It must not appear in any output.
const MARK: &str = "sesame";

#[test]
fn secrets_appear_in_no_output() {
    let admin_port = free_port();
    let mut cluster = Cluster::prepared(
        1,
        &[
            ("requirepass", "sesame-default"),
            ("cluster-secret", "sesame-cluster"),
            ("previous-cluster-secret", "sesame-previous"),
            ("tls-key-file-pass", "sesame-key"),
            ("masterauth", "sesame-master"),
            ("primaryauth", "sesame-primary"),
            ("user", "alice on >sesame-alice ~* +@all"),
            ("admin-port", &admin_port.to_string()),
            ("loglevel", "debug"),
            ("slowlog-log-slower-than", "0"),
            ("slowlog-max-len", "1000"),
        ],
        None,
    );
    let node = &mut cluster.nodes[0];
    node.start();
    wait::until("alice can log in", 30, || {
        let client = node.try_connect();
        client
            .and_then(|mut client| client.try_ask(&["AUTH", "alice", "sesame-alice"]))
            .is_ok_and(|reply| !reply.is_error())
    });
    let mut client = node.connect();
    assert!(client.run("GET k").to_string().starts_with("-NOAUTH"));
    client.done("AUTH sesame-default");
    let mut monitor = node.connect();
    monitor.done("AUTH alice sesame-alice");
    monitor.done("MONITOR");

    let mut replies = String::new();
    for line in [
        "AUTH sesame-wrong",
        "AUTH bob sesame-wrong",
        "AUTH a b sesame-extra",
        "HELLO 3 AUTH default sesame-wrong",
        "HELLO 2 AUTH default sesame-default SETNAME x",
        "ACL SETUSER bob on >sesame-bob ~* +@all",
        "ACL SETUSER bob <sesame-none",
        "ACL SETUSER bob #sesame-no-hash",
        "ACL SETUSER bob >sesame-more +nosuch",
        "ACL DRYRUN bob AUTH sesame-dry",
        "ACL LIST",
        "ACL GETUSER alice",
        "ACL LOG",
        "CONFIG SET requirepass sesame-next",
        "CONFIG SET masterauth sesame-master",
        "CONFIG SET primaryauth sesame-primary",
        "CONFIG SET tls-key-file-pass sesame-other requirepass sesame-last",
        "CONFIG SET requirepass sesame-bad timeout x",
        "CONFIG GET *",
        "INFO everything",
        "CLIENT LIST",
        "SLOWLOG GET -1",
        "COMMAND DOCS acl",
        "LATENCY DOCTOR",
        "DYN.MEMBERS",
        "DYN.STATUS",
        "CLUSTER NODES",
    ] {
        replies += &format!("{}\n", client.run(line));
    }
    assert!(replies.contains("(redacted)"));
    let shown = client.run("CONFIG GET requirepass cluster-secret user");
    assert_eq!(shown.field("requirepass").text(), "(redacted)");
    // Writing the redacted value back leaves the password unchanged.
    client.done("CONFIG SET requirepass (redacted)");
    assert_eq!(node.connect().run("AUTH sesame-last").to_string(), "+OK");

    client.done("SET end v");
    let mut watched = String::new();
    while !watched.contains("\"end\"") {
        watched += &monitor.receive().expect("MONITOR sends more lines").text();
    }
    let places = [
        ("replies", replies),
        ("MONITOR", watched),
        ("the log", node.log()),
        ("metrics", metrics(admin_port)),
        ("the process list", process_list(node.pid())),
    ];
    for (place, text) in places {
        assert!(!text.is_empty(), "no output from {place}");
        let found = text.find(MARK).map(|at| &text[at.saturating_sub(100)..text.len().min(at + 100)]);
        assert_eq!(found, None, "{place} shows a secret");
    }
}

/// Returns a process's command line, as `ps` shows it.
fn process_list(pid: u32) -> String {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).expect("it runs");
    let line = String::from_utf8_lossy(&line).replace('\0', " ");
    assert!(line.contains("--loglevel debug"), "{line}");
    line
}

fn metrics(port: u16) -> String {
    // alice:sesame-alice
    let login = "Authorization: Basic YWxpY2U6c2VzYW1lLWFsaWNl\r\n";
    let (status, page) = get((Ipv4Addr::LOCALHOST, port).into(), "/metrics", login);
    assert_eq!(status, 200, "{page}");
    page
}

#[test]
fn startup_errors_reveal_no_secret() {
    for (name, value) in [
        ("requirepass", "sesame".repeat(100)),
        ("user", "alice on >sesame +nosuch".to_owned()),
        ("user", "alice on #sesame".to_owned()),
        ("user", "alice on sesame".to_owned()),
        ("user", "alice on >open sesame".to_owned()),
        ("user", "alice on >sesame\nalice off".to_owned()),
    ] {
        let mut cluster = Cluster::prepared(1, &[(name, &value)], None);
        let node = &mut cluster.nodes[0];
        node.start();
        assert!(!node.wait_until_ended().success());
        assert!(!node.log().contains(MARK) && node.log().contains("dynamis-server: "), "{}", node.log());
    }
}
