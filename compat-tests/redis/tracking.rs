//! Tests `CLIENT TRACKING` across nodes. Redis's own `unit/tracking` covers the options on one node.

use crate::harness::clients::{node, python};
use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;
use std::time::{Duration, Instant};

/// A busy machine must not look like a lost node, because that would invalidate every key.
const PATIENT: [(&str, &str); 2] = [("suspicion-timeout-ms", "30000"), ("request-timeout-ms", "15000")];

/// The name under which [`Cache`] records a message that invalidates all keys.
const ALL: &str = "*";

/// A RESP3 connection with tracking, and the keys that have been invalidated at it.
struct Cache {
    connection: Connection,
    invalidated: Vec<String>,
}

impl Cache {
    fn new(cluster: &Cluster, at: usize, options: &str) -> Cache {
        let mut connection = cluster.connect(at);
        connection.done("HELLO 3");
        connection.done(&format!("CLIENT TRACKING ON{options}"));
        Cache { connection, invalidated: Vec::new() }
    }

    /// Runs a command whose arguments contain no spaces.
    fn run(&mut self, line: &str) -> Value {
        self.connection.send(&line.split(' ').collect::<Vec<_>>()).expect("the node is up");
        loop {
            match self.connection.receive().expect("a reply") {
                Value::Push(message) if matches!(message[1], Value::Nil) => self.invalidated.push(ALL.to_owned()),
                Value::Push(message) => self.invalidated.extend(message[1].items().iter().map(Value::text)),
                reply => return reply,
            }
        }
    }

    /// Waits until a key is invalidated, and returns every invalidation received since the last call.
    fn wait_for(&mut self, key: &str) -> Vec<String> {
        wait::until(&format!("{key} is invalidated"), 30, || {
            self.run("PING");
            self.invalidated.iter().any(|invalidated| invalidated == key)
        });
        std::mem::take(&mut self.invalidated)
    }
}

#[test]
fn every_kind_of_write_through_another_node_invalidates() {
    let cluster = Cluster::start(3, &PATIENT);
    let (mut cache, mut writer) = (Cache::new(&cluster, 0, ""), cluster.connect(1));
    let cases: [(&[&str], &[&str], &str); 9] = [
        (&["GET string"], &["SET string 1"], "string"),
        (&["MGET other counter"], &["INCR counter"], "counter"),
        (&["HGETALL hash"], &["HSET hash field 1"], "hash"),
        (&["EXISTS string"], &["DEL string"], "string"),
        (&["MULTI", "LLEN list", "EXEC"], &["MULTI", "RPUSH list a", "EXEC"], "list"),
        (&["EVAL return(redis.call('GET','lock')) 0"], &["SET lock mine NX"], "lock"),
        (&["SCARD set"], &["EVAL return(redis.call('SADD',KEYS[1],1)) 1 set"], "set"),
        (&["GET string"], &["SWAPDB 0 1"], ALL),
        (&["GET string"], &["FLUSHALL"], ALL),
    ];
    for (reads, writes, key) in cases {
        for read in reads {
            assert!(!cache.run(read).is_error(), "{read}");
        }
        for write in writes {
            assert!(!writer.ask(&write.split(' ').collect::<Vec<_>>()).is_error(), "{write}");
        }
        cache.wait_for(key);
    }

    writer.done("SET brief 1 PX 1000");
    while !matches!(cache.run("GET brief"), Value::Nil) {
        cache.wait_for("brief");
    }

    drop(cache);
    wait::until("the table is empty", 30, || {
        let info = cluster.connect(0).done("INFO").text();
        info.contains("tracking_clients:0") && info.contains("tracking_total_keys:0")
    });
}

#[test]
fn only_the_wanted_changes_are_reported() {
    let cluster = Cluster::start(3, &PATIENT);
    let (mut opted, mut writer) = (Cache::new(&cluster, 0, " OPTIN"), cluster.connect(1));
    let mut broadcast = Cache::new(&cluster, 2, " BCAST PREFIX user: NOLOOP");
    for line in ["GET skipped", "CLIENT CACHING YES", "LLEN empty", "CLIENT CACHING YES", "GET user:2"] {
        opted.run(line);
    }
    broadcast.run("SET user:1 own");
    for line in ["SET skipped 1", "LPOP empty", "SET user:2 1"] {
        writer.done(line);
    }
    assert_eq!(opted.wait_for("user:2"), ["user:2"]);
    assert_eq!(broadcast.wait_for("user:2"), ["user:2"]);
}

/// This is how rueidis fills its cache. The transactions of the pipeline run as one.
#[test]
fn client_caching_applies_to_its_own_transaction_in_a_pipeline() {
    let cluster = Cluster::start(3, &PATIENT);
    let (mut cache, mut writer) = (Cache::new(&cluster, 0, " OPTIN"), cluster.connect(1));
    let pipeline = "CLIENT CACHING YES;MULTI;GET a;EXEC;MULTI;GET b;EXEC;CLIENT CACHING YES;MULTI;GET c;EXEC;GET d;\
                    CLIENT CACHING YES;EVAL return(redis.call([[GET]],[[e]])) 0;MULTI;GET f;EXEC;CLIENT CACHING YES";
    let lines: Vec<&str> = pipeline.split(';').collect();
    cache.connection.send_lines(&lines);
    for line in lines {
        assert!(!cache.connection.receive().expect("a reply").is_error(), "{line}");
    }
    cache.run("GET g");
    for key in 'a'..='g' {
        writer.done(&format!("SET {key} 1"));
    }
    assert_eq!(cache.wait_for("g"), ["a", "c", "e", "g"]);
}

#[test]
fn a_read_that_races_with_a_write_never_stays_cached() {
    let cluster = Cluster::start(3, &PATIENT);
    let (mut cache, mut writer) = (Cache::new(&cluster, 0, ""), cluster.connect(1));
    for round in 0..100 {
        let key = format!("key:{round}");
        writer.send(&["SET", &key, "new"]).expect("the node is up");
        let read = match round % 2 {
            0 => cache.run(&format!("GET {key}")),
            _ => cache.run(&format!("EVAL return(redis.call('GET',KEYS[1])) 1 {key}")),
        };
        // Only an invalidation that arrives after the reply removes the value from a client's cache.
        cache.invalidated.clear();
        assert!(!writer.receive().expect("a reply").is_error());
        if matches!(read, Value::Nil) {
            wait::until("the old value is invalidated", 30, || {
                cache.run("PING");
                cache.invalidated.iter().any(|invalidated| *invalidated == key || invalidated == ALL)
            });
        }
    }
}

/// Waits until a cache has not been flushed for longer than two renewals of its node's subscriptions take.
fn wait_until_flushes_end(cache: &mut Cache) {
    let mut flushed_at = Instant::now();
    wait::until("the flushes end", 30, || {
        cache.run("GET key");
        if !std::mem::take(&mut cache.invalidated).is_empty() {
            flushed_at = Instant::now();
        }
        flushed_at.elapsed() > Duration::from_millis(2500)
    });
}

#[test]
fn caches_are_flushed_repeatedly_only_while_a_peer_reaches_the_lost_node() {
    let cluster = Cluster::start_linked(3, &[], 0);
    let mut cache = Cache::new(&cluster, 0, "");
    cache.run("GET key");
    cluster.links().cut(&[2], &[0, 1]);
    cache.wait_for(ALL);
    cache.run("GET key");
    wait_until_flushes_end(&mut cache);

    cluster.links().heal(&[2], &[1]);
    for _ in 0..3 {
        cache.run("GET key");
        cache.wait_for(ALL);
    }
}

#[test]
fn a_killed_node_flushes_caches_and_reports_again_after_its_restart() {
    let mut cluster = Cluster::start(3, &PATIENT);
    let mut cache = Cache::new(&cluster, 0, "");
    cache.run("GET key");
    cluster.nodes[2].kill9();
    cache.wait_for(ALL);

    for at in [1, 2] {
        if at == 2 {
            cluster.nodes[2].restart();
            cluster.wait_until_reachable(2, &[0, 1, 2]);
        }
        // A message that invalidates all keys may arrive first and remove the key from the tracking table, so retry.
        wait::until("a write invalidates its own key", 30, || {
            cache.run("GET key");
            cache.invalidated.clear();
            cluster.connect(at).done("SET key 1");
            wait::until("a message arrives", 30, || {
                cache.run("PING");
                !cache.invalidated.is_empty()
            });
            cache.invalidated.iter().any(|invalidated| invalidated == "key")
        });
    }
}

#[test]
fn the_caches_of_client_libraries_are_invalidated() {
    let cluster = Cluster::start(3, &PATIENT);
    let (reader, writer) = (cluster.nodes[0].address.to_string(), cluster.nodes[1].address.to_string());
    python("caching.py", &[&reader, &writer]);
    node("node-redis-caching.mjs", &[&reader, &writer]);
}

#[test]
fn dyn_changes_lists_the_writes_of_all_nodes_or_admits_a_gap() {
    let mut cluster = Cluster::start(3, &PATIENT);
    let (mut reader, mut writer) = (cluster.connect(0), cluster.connect(1));
    writer.done("SWAPDB 3 4");
    writer.done("SELECT 3");
    let first = wait::found("all nodes support it", 30, || Some(reader.run("DYN.CHANGES")).filter(|it| !it.is_error()));
    assert_eq!(first.to_string(), r#"["missed", []]"#);
    let mut changes = || reader.done("DYN.CHANGES COMPLETE").to_string();
    wait::until("nothing is outstanding", 30, || changes() == r#"["complete", []]"#);
    for _ in 0..20 {
        writer.done("INCR key");
        assert_eq!(changes(), r#"["complete", [:3, "key"]]"#);
    }
    cluster.nodes[2].kill9();
    wait::until("the gap is reported", 30, || {
        let reply = changes();
        assert!(!reply.contains("complete"));
        reply.contains("missed")
    });
    let is_isolated = || reader.done("DYN.CHANGES COMPLETE").to_string() == r#"["isolated", []]"#;
    wait::until("only the dead node has not reported", 60, is_isolated);
    let mut others: Vec<Connection> = (0..8).map(|_| cluster.connect(0)).collect();
    assert_eq!(others.iter_mut().map(|other| other.run("DYN.CHANGES")).filter(Value::is_error).count(), 1);
    reader.done("RESET");
    others[7].done("DYN.CHANGES");
}

#[test]
fn a_broadcast_names_only_the_keys_of_its_user() {
    let cluster = Cluster::single(&[]);
    let mut operator = cluster.connect(0);
    operator.done("ACL SETUSER app on nopass ~app:* +@all");
    let mut cache = Cache::new(&cluster, 0, " BCAST");
    assert!(!cache.run("AUTH app x").is_error());
    operator.done("SET billing:1 v");
    operator.done("MSET billing:2 v app:1 v");
    assert_eq!(cache.wait_for("app:1"), ["app:1"]);
    operator.done("ACL SETUSER app resetkeys %R~billing:*");
    operator.done("MSET app:2 v billing:3 v");
    assert_eq!(cache.wait_for("billing:3"), ["billing:3"]);
    operator.done("FLUSHALL");
    assert_eq!(cache.wait_for(ALL), [ALL]);
}
