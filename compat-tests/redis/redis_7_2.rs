//! The additions of Redis 7.2, which the tables in `commands` cannot hold because they also run against Redis 7.0.

use crate::harness::cluster::Cluster;
use crate::harness::resp::Connection;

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
