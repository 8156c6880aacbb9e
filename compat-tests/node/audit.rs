//! Tests the audit lines, which say who has changed what.

use crate::harness::cluster::Cluster;
use crate::harness::resp::Connection;
use crate::harness::wait;

/// Returns a node's audit lines, once the last one has this text.
fn lines_up_to(cluster: &Cluster, at: usize, last: &str) -> Vec<String> {
    wait::found("the line is in the log", 30, || {
        let log = cluster.nodes[at].log();
        let lines: Vec<String> = log.lines().filter(|line| line.contains(" audit ")).map(str::to_owned).collect();
        lines.last().is_some_and(|line| line.contains(last)).then_some(lines)
    })
}

fn logged_in(cluster: &Cluster, at: usize) -> Connection {
    let mut connection = cluster.connect(at);
    connection.done("ACL SETUSER ann on >sesame ~* +@all");
    connection.done("AUTH ann sesame");
    connection
}

#[test]
fn every_flush_names_its_user_and_address_whatever_the_log_level() {
    let cluster = Cluster::start(3, &[("loglevel", "warning")]);
    let mut ann = logged_in(&cluster, 1);
    ann.done("SELECT 4");
    (0..40).for_each(|_| drop(ann.done("FLUSHDB")));
    for command in ["MULTI", "SET key sesame", "FLUSHDB", "EXEC", "DYN.DATABASE 4"] {
        ann.done(command);
    }
    assert!(ann.run("SWAPDB 1 99").is_error());

    let lines = lines_up_to(&cluster, 1, "SWAPDB");
    let address = ann.socket().local_addr().expect("it is connected");
    let author = format!(r#"user="ann" address="{address}" db=4 "#);
    let is_flush = |line: &&String| line.contains(&author) && line.ends_with(r#"outcome="OK" command=FLUSHDB"#);
    assert_eq!((lines.iter().filter(is_flush).count(), lines.len()), (41, 43), "{lines:#?}");
    assert!(lines[42].contains(r#"outcome="ERR""#), "{}", lines[42]);
    assert!(!cluster.nodes[1].log().contains("sesame"));
}

#[test]
fn the_operator_adds_commands_on_all_nodes_and_a_key_cannot_forge_a_line() {
    let cluster = Cluster::start(3, &[]);
    let mut ann = logged_in(&cluster, 2);
    ann.done("DEL before");
    assert!(!cluster.connect(0).ask(&["CONFIG", "SET", "audit-commands", "+del +set"]).is_error());
    wait::until("the setting has arrived", 30, || ann.done("CONFIG GET audit-commands").to_string().contains("+del"));
    ann.done("SET key sesame");
    ann.done("GET key");
    ann.ask(&["DEL", "key\n INFO audit user=\"bob\""]);

    let lines = lines_up_to(&cluster, 2, "DEL");
    let commands: Vec<&str> = lines.iter().filter_map(|line| Some(line.split_once(" command=")?.1)).collect();
    assert_eq!(commands[1..], [r#"SET "key""#, r#"DEL "key\n INFO audit user=\"bob\"""#], "{lines:#?}");
    assert_eq!(lines.len(), 3);
}
