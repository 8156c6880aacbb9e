//! The additions of Redis 7.2, which the tables in `commands` cannot hold because they also run against Redis 7.0.

use crate::harness::cluster::Cluster;
use crate::harness::disk::BadDisk;
use crate::harness::resp::Connection;
use crate::harness::wait;

fn expect(connection: &mut Connection, rows: &[(&str, &str)]) {
    for (request, reply) in rows {
        assert_eq!(connection.run(request).to_string(), *reply, "{request}");
    }
}

#[test]
fn small_sets_and_lists_are_listpacks_within_their_settings() {
    let cluster = Cluster::single(&[]);
    expect(
        &mut cluster.connect(0),
        &[
            ("SADD set a bb", ":2"),
            ("RPUSH list a b", ":2"),
            ("OBJECT ENCODING set", r#""listpack""#),
            ("OBJECT ENCODING list", r#""listpack""#),
            ("CONFIG SET set-max-listpack-entries 1 list-max-listpack-size 1", "+OK"),
            ("OBJECT ENCODING set", r#""hashtable""#),
            ("OBJECT ENCODING list", r#""quicklist""#),
            ("CONFIG SET set-max-listpack-entries 2 set-max-listpack-value 1", "+OK"),
            ("OBJECT ENCODING set", r#""hashtable""#),
        ],
    );
}

#[test]
fn denials_are_numbered_in_the_log_and_counted_in_info() {
    let cluster = Cluster::single(&[]);
    let (mut admin, mut user) = (cluster.connect(0), cluster.connect(0));
    admin.done("ACL SETUSER limited on >secret ~mine +get");
    user.done("AUTH limited secret");
    for request in ["GET other", "DEL mine", "GET other", "AUTH limited wrong"] {
        assert!(user.run(request).is_error(), "{request}");
    }
    let log = admin.done("ACL LOG");
    let ids: Vec<i64> = log.items().iter().map(|entry| entry.field("entry-id").integer()).collect();
    assert_eq!(ids, [2, 0, 1]);
    let [created, updated] =
        ["created", "last-updated"].map(|time| log.items()[1].field(&format!("timestamp-{time}")).integer());
    assert!(created > 0 && created <= updated);
    let counts = || {
        let stats = cluster.connect(0).done("INFO stats").text();
        stats.lines().filter_map(|line| line.strip_prefix("acl_access_denied_")).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(counts(), "auth:1 cmd:1 key:2 channel:0");
    admin.done("CONFIG RESETSTAT");
    assert_eq!(counts(), "auth:0 cmd:0 key:0 channel:0");
}

#[test]
fn a_rank_comes_with_its_score_in_small_and_large_sorted_sets() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    let members: String = (0..2000).map(|number| format!(" {number}.5 m{number}")).collect();
    connection.done(&format!("ZADD large{members}"));
    expect(
        &mut connection,
        &[
            ("ZADD small 1 a 2.5 b", ":2"),
            ("ZRANK small b withscore", r#"[:1, "2.5"]"#),
            ("ZRANK large m1500 WITHSCORE", r#"[:1500, "1500.5"]"#),
            ("ZREVRANK large m1500 WITHSCORE", r#"[:499, "1500.5"]"#),
            ("ZRANK large none WITHSCORE", "nil"),
            ("ZRANK small b WITHSCORES", "-ERR syntax error"),
            ("ZREVRANK small b WITHSCORE x", "-ERR wrong number of arguments for 'zrevrank' command"),
        ],
    );
}

#[test]
fn waitaof_counts_only_the_nodes_that_have_fsynced() {
    let mut cluster = Cluster::start(3, &[("appendfsync", "no")]);
    let mut connection = cluster.connect(0);
    expect(
        &mut connection,
        &[
            ("WAITAOF 2 0 0", "-ERR value is out of range, value must between 0 and 1"),
            ("WAITAOF 1 -1 0", "-ERR value is out of range, must be positive"),
            ("SET a 1", "+OK"),
            ("WAITAOF 1 2 0", "[:1, :2]"),
            ("SET a 2", "+OK"),
            ("WAIT 2 0", ":2"),
        ],
    );
    // The third node has acknowledged the write, but cannot confirm an fsync.
    cluster.nodes[2].kill9();
    expect(&mut connection, &[("WAITAOF 1 1 0", "[:1, :1]")]);
    assert!(connection.done("WAITAOF 1 2 50").items()[1].integer() < 2);
    wait::until("the dead node no longer lowers the count", 20, || {
        connection.done("SET a 3");
        connection.done("WAITAOF 1 1 500").to_string() == "[:1, :1]"
    });
}

#[test]
fn waitaof_returns_at_its_count_or_its_timeout_while_one_disk_is_slow() {
    let Some(disk) = BadDisk::new() else { return };
    let mut cluster = Cluster::prepared(3, &[("appendfsync", "no"), ("request-timeout-ms", "15000")], None);
    cluster.nodes[2].environment = disk.environment();
    cluster.start_and_settle();
    let (mut connection, key) = (cluster.connect(0), cluster.key_where("order", |homes| homes[2] == 2));
    connection.done(&format!("SET {key} open"));
    expect(&mut connection, &[("WAITAOF 1 2 0", "[:1, :2]")]);
    disk.slow(10_000);
    connection.done(&format!("SET {key} paid"));
    // The third copy would be counted if either call waited for the slow disk.
    expect(&mut connection, &[("WAITAOF 1 1 0", "[:1, :1]")]);
    assert!(connection.done("WAITAOF 1 2 200").items()[1].integer() < 2);
}
