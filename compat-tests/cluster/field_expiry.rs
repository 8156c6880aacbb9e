//! Hash fields expire on every node without being read, and their deadlines merge after a network partition.

use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::resp::{Connection, Value};
use crate::harness::table::check;
use crate::harness::{info, wait};

/// The numbers of fields that make a small hash and a paged one.
const SIZES: [usize; 2] = [3, 700];

/// Lists the fields `{prefix}0`, `{prefix}1` and so on, each with a value.
fn pairs(prefix: &str, count: usize) -> String {
    (0..count).map(|number| format!("{prefix}{number} 1")).collect::<Vec<_>>().join(" ")
}

fn wait_until_expired(client: &mut Connection, key: &str, field: &str) {
    wait::until("the field expires", VIEW_SECONDS, || client.done(&format!("HEXISTS {key} {field}")).integer() == 0);
}

/// The number of siblings that each home node stores, including expired ones.
fn stored(client: &mut Connection, key: &str) -> Vec<usize> {
    let explained = client.done(&format!("DYN.EXPLAIN {key}"));
    let homes = explained.field("replicas").items().iter().filter(|replica| replica.field("role").text() == "home");
    homes.map(|home| home.field("siblings").items().len()).collect()
}

#[test]
fn expired_fields_are_hidden_until_they_are_collected() {
    let cluster = Cluster::single(&[("enable-debug-command", "yes")]);
    let mut client = cluster.connect(0);
    client.done("DEBUG SET-ACTIVE-EXPIRE 0");
    for size in SIZES {
        client.done(&format!("HSET h {}", pairs("kept", size)));
        client.done(&format!("HSETEX h PX 50 FIELDS {size} {}", pairs("gone", size)));
        client.done(&format!("HSETEX all PX 50 FIELDS {size} {}", pairs("gone", size)));
        wait_until_expired(&mut client, "all", "gone0");
        assert_eq!(client.done("HLEN h").integer(), size as i64);
        for (read, count) in
            [("HGETALL h", size), ("HSCAN h 0 COUNT 4000", size), ("HRANDFIELD h 3", 3), ("HRANDFIELD h -900", 900)]
        {
            let reply = client.done(read).to_string();
            assert_eq!((reply.matches("kept").count(), reply.contains("gone")), (count, false), "{read}");
        }
        check(
            &mut client,
            &[
                ("DBSIZE", ":1"),
                ("KEYS *", r#"["h"]"#),
                ("EXISTS all h", ":1"),
                ("TYPE all", "+none"),
                ("GET all", "*"),
                ("TTL h", ":-1"),
                ("EXPIRE h 1000", ":1"),
                ("HINCRBY h gone0 5", ":5"),
                ("HTTL h FIELDS 2 gone0 gone1", "[:-1, :-2]"),
            ],
        );
        // Removing the last live field deletes the key, so the next write starts without its expiry.
        let removal = format!("HDEL h gone0 {}", pairs("kept", size));
        let [.., replies] = client.run_lines(["MULTI", &removal, "EXISTS h", "HSET h new 1", "TTL h", "DEL h", "EXEC"]);
        assert_eq!(replies.items().iter().map(Value::integer).collect::<Vec<_>>(), [size as i64 + 1, 0, 1, -1, 1]);
    }
}

#[test]
fn hash_stays_expired_after_a_restart() {
    let mut cluster = Cluster::single(&[("enable-debug-command", "yes")]);
    for is_clean in [true, false] {
        let mut client = cluster.connect(0);
        client.done("DEBUG SET-ACTIVE-EXPIRE 0");
        for size in SIZES {
            client.done(&format!("HSETEX gone{size} PX 50 FIELDS {size} {}", pairs("f", size)));
            client.done(&format!("HSETEX kept{size} EXAT 9000000000 FIELDS {size} {}", pairs("f", size)));
            wait_until_expired(&mut client, &format!("gone{size}"), "f0");
        }
        check(&mut client, &[("DBSIZE", ":2"), ("HEXPIREAT kept700 8000000000 FIELDS 1 f0", "[:1]")]);
        match is_clean {
            true => assert!(cluster.nodes[0].sigterm().success()),
            false => cluster.nodes[0].kill9(),
        }
        cluster.nodes[0].start();
        cluster.nodes[0].wait_until_serving();
        check(
            &mut cluster.connect(0),
            &[("DBSIZE", ":2"), ("HEXPIRETIME kept700 FIELDS 2 f0 f1", "[:8000000000, :9000000000]")],
        );
    }
}

#[test]
fn every_home_node_frees_expired_fields_while_the_hash_is_written() {
    let cluster = Cluster::start(3, &[]);
    let mut client = cluster.connect(0);
    for size in SIZES {
        client.done(&format!("HSET busy{size} kept 1"));
        for key in ["busy", "idle"] {
            client.done(&format!("HSETEX {key}{size} PX 200 FIELDS {size} {}", pairs("f", size)));
        }
    }
    wait::until("the fields are collected", 60, || {
        let is_collected = SIZES.map(|size| {
            client.done(&format!("HSET busy{size} kept 2"));
            stored(&mut client, &format!("busy{size}")) == [1; 3]
                && stored(&mut client, &format!("idle{size}")) == [0; 3]
        });
        is_collected == [true; 2]
    });
}

#[test]
fn expiry_publishes_each_event_once() {
    let cluster = Cluster::start(3, &[("notify-keyspace-events", "Eghx")]);
    let (mut client, mut subscriber) = (cluster.connect(0), cluster.connect(1));
    for event in ["hexpired", "del", "expired"] {
        subscriber.done(&format!("SUBSCRIBE __keyevent@0__:{event}"));
    }
    for size in SIZES {
        let mut expect = |event: &str| {
            let message: Vec<_> = subscriber.receive().unwrap().items().iter().map(Value::text).collect();
            assert_eq!(message[1..], [format!("__keyevent@0__:{event}"), format!("h{size}")]);
        };
        client.done(&format!("HSET h{size} {}", pairs("f", size)));
        client.done(&format!("HPEXPIRE h{size} 300 FIELDS 1 f0"));
        expect("hexpired");
        client.done(&format!("HSETEX h{size} PX 2000 FIELDS {size} {}", pairs("f", size)));
        expect("hexpired");
        expect("del");
    }
}

#[test]
fn expiry_invalidates_caches_and_aborts_watching_transactions() {
    let cluster = Cluster::single(&[]);
    let (mut watcher, mut cache) = (cluster.connect(0), cluster.connect(0));
    cache.done("HELLO 3");
    cache.done("CLIENT TRACKING ON NOLOOP");
    for size in SIZES {
        // The field must still exist when it is watched and cached. On a slow machine, that may take several attempts.
        let mut keys = (0..).map(|attempt| format!("h{size}-{attempt}"));
        let key = wait::found("a live field is watched", VIEW_SECONDS, || {
            let key = keys.next()?;
            cache.done(&format!("HSET {key} {}", pairs("f", size)));
            cache.done(&format!("HPEXPIRE {key} 500 FIELDS 1 f0"));
            watcher.done(&format!("WATCH {key}"));
            if cache.done(&format!("HEXISTS {key} f0")).integer() == 1 {
                return Some(key);
            }
            cache = cluster.connect(0);
            cache.run_lines(["HELLO 3", "CLIENT TRACKING ON NOLOOP"]);
            None
        });
        let push = cache.receive().unwrap().to_string();
        assert!(push.contains("invalidate") && push.contains(&key), "{push}");
        watcher.run_lines(["MULTI", "SET ran 1", "EXEC"]);
        check(&mut watcher, &[("EXISTS ran", ":0")]);
    }
}

#[test]
fn deadlines_merge_after_a_partition() {
    let cluster = Cluster::start_linked(5, &[], 2);
    cluster.set_policy(0, 0, "BEST-EFFORT yes");
    let (homes, all) = (cluster.homes(0, 0, "k"), [0, 1, 2, 3, 4]);
    let fallback = all.into_iter().find(|node| !homes.contains(node)).unwrap();
    let (minority, majority): (Vec<_>, Vec<_>) = all.into_iter().partition(|node| [homes[2], fallback].contains(node));
    let (mut first, mut second) = (cluster.connect(homes[0]), cluster.connect(homes[2]));
    for size in SIZES {
        first.done(&format!("HSET {{k}}{size} later 1 written 1 added 1 removed 1 extended 1 {}", pairs("f", size)));
        wait::until("all home nodes have the hash", VIEW_SECONDS, || {
            stored(&mut first, &format!("{{k}}{size}")) == [size + 5; 3]
        });
    }
    cluster.links().cut(&minority, &majority);
    for side in [&minority, &majority] {
        side.iter().for_each(|node| cluster.wait_until_reachable(*node, side));
    }
    let keys = SIZES.map(|size| format!("{{k}}{size}"));
    for key in &keys {
        first.done(&format!("HEXPIREAT {key} 9000000000 FIELDS 1 later"));
        first.done(&format!("HPEXPIRE {key} 600 FIELDS 1 extended"));
    }
    for key in &keys {
        wait_until_expired(&mut first, key, "extended");
        first.done(&format!("HSET {key} written 2"));
        first.done(&format!("HINCRBY {key} added 2"));
        first.done(&format!("HDEL {key} removed"));
        second.done(&format!("HEXPIREAT {key} 8000000000 FIELDS 5 later written added removed extended"));
    }
    cluster.links().heal(&all, &all);
    all.iter().for_each(|node| cluster.wait_until_reachable(*node, &all));
    wait::until("all hints are delivered", VIEW_SECONDS, || info::total(&cluster, "hints_pending") == 0);
    for (key, mut client) in keys.iter().flat_map(|key| all.map(|node| (key, cluster.connect(node)))) {
        wait::until("the deadlines are merged", VIEW_SECONDS, || {
            let deadlines = client.done(&format!("HEXPIRETIME {key} FIELDS 5 later written added removed extended"));
            deadlines.items().iter().map(Value::integer).eq([8_000_000_000, -1, 8_000_000_000, -2, 8_000_000_000])
        });
        assert_eq!(client.done(&format!("HGET {key} added")).text(), "3");
    }
}

/// A script's clock stands still, so it can extend a field after the deadline has passed for everybody else.
#[test]
fn field_that_a_running_script_extends_never_appears_expired() {
    const SCRIPT: &str = "for _ = 1, 30000000 do end return redis.call('HPERSIST', KEYS[1], 'FIELDS', 1, 'f0')[1]";
    let cluster = Cluster::start(3, &[]);
    let (mut writer, mut reader) = (cluster.connect(0), cluster.connect(1));
    for size in SIZES {
        writer.done(&format!("HSET h {}", pairs("f", size)));
        writer.done("HPEXPIRE h 60 FIELDS 1 f0");
        std::thread::scope(|scope| {
            let (script, mut has_expired) = (scope.spawn(|| writer.ask(&["EVAL", SCRIPT, "1", "h"])), false);
            while !script.is_finished() && !has_expired {
                has_expired = matches!(reader.run("HEXISTS h f0"), Value::Integer(0));
            }
            let was_extended = script.join().unwrap().integer() == 1;
            assert!(!(has_expired && was_extended), "the field came back in a hash of {size}");
        });
    }
}

#[test]
fn expiry_of_a_newer_sibling_invalidates_caches() {
    let cluster = Cluster::single(&[]);
    let mut writer = cluster.connect(0);
    for size in SIZES {
        // On a slow machine, the value may expire before it is cached.
        let mut keys = (0..).map(|attempt| format!("h{size}-{attempt}"));
        let (key, mut cache) = wait::found("the newer value is cached", VIEW_SECONDS, || {
            let (key, mut cache) = (keys.next()?, cluster.connect(0));
            cache.run_lines(["HELLO 3", "CLIENT TRACKING ON NOLOOP"]);
            cache.done(&format!("HSET {key} {}", pairs("f", size)));
            let now_s: u64 = writer.done("TIME").items()[0].text().parse().unwrap();
            cache.done(&format!("DYN.RESTORE {key} SIBLING f0 newer {}", now_s * 1000 + 1500));
            (cache.done(&format!("HGET {key} f0")).text() == "newer").then_some((key, cache))
        });
        let push = cache.receive().unwrap().to_string();
        assert!(push.contains("invalidate") && push.contains(&key), "{push}");
        assert_eq!(writer.done(&format!("HGET {key} f0")).text(), "1");
    }
}

#[test]
fn delayed_extension_publishes_no_event() {
    const SCRIPT: &str = "for _ = 1, 60000000 do end return redis.call('HPERSIST', KEYS[1], 'FIELDS', 1, 'f0')[1]";
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &[("notify-keyspace-events", "Eh")]);
        let (mut client, mut subscriber) = (cluster.connect(0), cluster.connect(0));
        subscriber.done("SUBSCRIBE __keyevent@0__:hexpired");
        for size in SIZES {
            // In the second hash, another field has the same deadline and really expires.
            for (key, fields) in [(format!("{{h}}alone{size}"), "1 f0"), (format!("{{h}}pair{size}"), "2 f0 f")] {
                client.done(&format!("HSET {key} {} f 1", pairs("f", size)));
                client.done(&format!("HPEXPIRE {key} 60 FIELDS {fields}"));
                let was_extended = client.ask(&["EVAL", SCRIPT, "1", &key]).to_string() == ":1";
                if !was_extended || key.contains("pair") {
                    assert_eq!(subscriber.receive().unwrap().items()[2].text(), key);
                }
            }
        }
    }
}
