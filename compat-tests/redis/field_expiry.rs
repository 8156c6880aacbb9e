//! The commands for the expiry of hash fields, checked against Redis 8.8 and Valkey.

use crate::harness::cluster::Cluster;
use crate::harness::reference::Reference;
use crate::harness::resp::{Connection, Value};
use crate::harness::table::{Row, check};
use crate::harness::wait;
use std::thread;

const DEADLINES: &[Row] = &[
    ("HEXPIRE none 9 FIELDS 2 a b", "[:-2, :-2]"),
    ("HSET h a 1 b 2 c 3", ":3"),
    ("HPEXPIREAT h 4000000000001 NX FIELDS 3 a a x", "[:1, :0, :-2]"),
    ("HEXPIRETIME h FIELDS 3 a b x", "[:4000000001, :-1, :-2]"),
    ("HEXPIREAT h 4000000002 FIELDS 2 a b GT", "[:1, :0]"),
    ("HEXPIREAT h 4000000002 LT FIELDS 2 a b", "[:0, :1]"),
    ("HEXPIRE h 5900 XX FIELDS 2 b c", "[:1, :0]"),
    (r#"EVAL "return redis.call('HTTL', KEYS[1], 'FIELDS', 1, 'b')[1]" 1 h"#, "(:5000..5900)"),
    (r#"EVAL "return redis.call('HPTTL', KEYS[1], 'FIELDS', 1, 'b')[1]" 1 h"#, "(:5000000..5900000)"),
    ("HPERSIST h FIELDS 4 b b c x", "[:1, :-1, :-1, :-2]"),
    ("HINCRBY h a 1", ":2"),
    ("HINCRBYFLOAT h a 0.5", r#""2.5""#),
    ("COPY h copy", ":1"),
    ("RENAME copy renamed", "+OK"),
    ("MOVE renamed 1", ":1"),
    ("SELECT 1", "+OK"),
    ("HPEXPIRETIME renamed FIELDS 2 a b", "[:4000000002000, :-1]"),
    ("TTL renamed", ":-1"),
    ("DEL renamed", ":1"),
    ("SELECT 0", "+OK"),
    ("HSET h a 1", ":0"),
    ("HTTL h FIELDS 1 a", "[:-1]"),
    ("HPEXPIRE h 0 FIELDS 4 a a b c", "[:2, :-2, :2, :2]"),
    ("HMGET h a b c", "[nil, nil, nil]"),
];

const VALUES: &[Row] = &[
    ("HSETEX h FXX FIELDS 1 a 1", ":0"),
    ("HSETEX h FNX PXAT 4000000000000 FIELDS 3 a 0 a 1 b 2", ":1"),
    ("HSETEX h FNX FIELDS 2 c 3 a 9", ":0"),
    ("HSETEX h FXX FIELDS 2 c 3 a 9", ":0"),
    ("HSETEX h FIELDS 2 b 5 c 3 KEEPTTL", ":1"),
    ("HGETEX h FIELDS 4 a b c x", r#"["1", "5", "3", nil]"#),
    ("HEXPIRETIME h FIELDS 3 a b c", "[:4000000000, :4000000000, :-1]"),
    ("MULTI", "+OK"),
    ("HSETEX h FIELDS 1 a 7", "+QUEUED"),
    ("HGETEX h PERSIST FIELDS 1 b", "+QUEUED"),
    ("HGETEX h EXAT 4000000001 FIELDS 1 c", "+QUEUED"),
    ("HEXPIRETIME h FIELDS 3 a b c", "+QUEUED"),
    ("EXEC", r#"[:1, ["5"], ["3"], [:-1, :-1, :4000000001]]"#),
    ("HEXPIRETIME h FIELDS 3 a b c", "[:-1, :-1, :4000000001]"),
    ("HGETEX h PX 0 FIELDS 2 a a", r#"["7", nil]"#),
    ("HSETEX h EXAT 1 FIELDS 2 b 1 x 1", ":1"),
    ("HGETDEL h FIELDS 5 a b c c x", r#"[nil, nil, "3", nil, nil]"#),
];

const ERRORS: &[Row] = &[
    ("HSETEX h EX 900 FIELDS 1 a 1", ":1"),
    ("OBJECT ENCODING h", r#""listpackex""#),
    ("SET s v", "+OK"),
    ("HEXPIRE s x FIELDS 1 a", "-WRONGTYPE…"),
    ("HSETEX s x 1 a b", "-ERR unknown argument: x"),
    ("HEXPIRE h -1 FIELDS 1 a", "-ERR invalid expire time, must be >= 0"),
    ("HPEXPIREAT h 70368744177663 FIELDS 1 a", "[:1]"),
    ("HPEXPIREAT h 70368744177664 FIELDS 1 a", "-ERR invalid expire time in 'hpexpireat' command"),
    ("HEXPIRE h 9 NX XX FIELDS 1 a", "-ERR Multiple condition flags specified"),
    ("HEXPIRE h 9 FIELDS 0 a", "-ERR Parameter `numFields` should be greater than 0"),
    ("HEXPIRE h 9 FIELDS 2 a", "-ERR wrong number of arguments"),
    ("HTTL h FIELDS 2 a", "-ERR The `numfields` parameter must match the number of arguments"),
    ("HGETEX h FIELDS 1 a EX", "-ERR missing expire time"),
    ("HGETEX h EX 1 PERSIST FIELDS 1 a", "-ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified"),
    ("HSETEX h FNX FNX FIELDS 1 a 1", "-ERR Only one of FXX or FNX arguments can be specified"),
    ("HPEXPIRETIME h FIELDS 1 a", "[:70368744177663]"),
];

const KEY_CONDITIONS: &[Row] = &[
    ("HSETEX new XX FIELDS 1 a 1", ":0"),
    ("HSETEX new NX FIELDS 1 a 1", ":1"),
    ("HSET h other 1", "*"),
    ("HSETEX h NX FIELDS 1 a 1", ":0"),
    ("HSETEX h XX FNX FIELDS 1 a 1", ":1"),
    ("HSETEX h NX XX FIELDS 1 a 1", "-ERR syntax error"),
];

#[test]
fn replies_match_redis_and_valkey() {
    Reference::Redis8.check_both(&[2, 3], &[DEADLINES, VALUES, ERRORS]);
    Reference::Valkey.check_both(&[2], &[KEY_CONDITIONS]);
}

#[test]
fn a_cluster_gives_the_same_replies_for_small_and_paged_hashes() {
    let cluster = Cluster::start(5, &[]);
    let filler: String = (0..300).map(|number| format!(" filler{number} {number:060}")).collect();
    let homes = cluster.homes(0, 0, "h");
    for node in [homes[0], (0..5).find(|node| !homes.contains(node)).expect("two nodes lack the key")] {
        let mut connection = cluster.connect(node);
        for is_paged in [false, true] {
            connection.done("DEL h new");
            if is_paged {
                connection.done(&format!("HSET h{filler}"));
            }
            [DEADLINES, VALUES, KEY_CONDITIONS].iter().for_each(|table| check(&mut connection, table));
        }
    }
}

#[test]
fn only_one_client_creates_a_field_with_fnx() {
    let cluster = Cluster::start(3, &[]);
    let created: i64 = thread::scope(|scope| {
        let clients = [0, 1, 2].map(|node| {
            let mut connection = cluster.connect(node);
            let create =
                move |field| connection.done(&format!("HSETEX h FNX EX 900 FIELDS 1 {field} {node}")).integer();
            scope.spawn(move || (0..20).map(create).sum::<i64>())
        });
        clients.into_iter().map(|client| client.join().expect("no client panics")).sum()
    });
    assert_eq!(created, 20);
}

#[test]
fn hsetex_is_refused_without_a_home_node() {
    let cluster = Cluster::start_linked(5, &[], 2);
    let homes = cluster.homes(0, 0, "h");
    let others: Vec<usize> = (0..5).filter(|node| !homes.contains(node)).collect();
    let (mut home, mut isolated) = (cluster.connect(homes[0]), cluster.connect(others[0]));
    home.done("HSETEX h FNX EXAT 4000000000 FIELDS 1 lock first");
    cluster.links().cut(&homes, &others);
    others.iter().for_each(|node| cluster.wait_until_reachable(*node, &others));
    for option in ["FNX", "NX", "KEEPTTL", "PXAT 1", "EXAT 5000000000"] {
        let reply = isolated.run(&format!("HSETEX h {option} FIELDS 1 lock second"));
        assert!(reply.is_error(), "{option}: {reply}");
    }
    cluster.links().heal(&homes, &others);
    wait::until("the node reads the unchanged deadline", 60, || {
        isolated.run("HEXPIRETIME h FIELDS 1 lock").to_string() == "[:4000000000]"
    });
    assert_eq!(home.done("HGET h lock").text(), "first");
}

/// Each request and its events, when `h` has the permanent field `a` and the expiring field `b`.
const EVENTS: &[(&str, &str)] = &[
    ("HEXPIRE h 900 FIELDS 1 a", "hexpire"),
    ("HEXPIREAT h 4000000000 FIELDS 1 b", "hexpire"),
    ("HEXPIRE h 900 NX FIELDS 2 b x", ""),
    ("HEXPIRE h 0 FIELDS 2 a b", "hdel del"),
    ("HEXPIRE h 900 FIELDS 2 a", ""),
    ("HEXPIRE new 900 FIELDS 1 a", ""),
    ("HPERSIST h FIELDS 1 a", ""),
    ("HPERSIST h FIELDS 2 a b", "hpersist"),
    ("HTTL new FIELDS 1 a", "keymiss"),
    ("HGETDEL h FIELDS 1 x", ""),
    ("HGETDEL h FIELDS 2 a b", "hdel del"),
    ("HGETEX h FIELDS 1 b", ""),
    ("HGETEX h PERSIST FIELDS 1 a", ""),
    ("HGETEX h PERSIST FIELDS 1 b", "hpersist"),
    ("HGETEX h EX 900 FIELDS 1 x", ""),
    ("HGETEX h EX 900 FIELDS 1 a", "hexpire"),
    ("HGETEX h EX 0 FIELDS 1 a", "hdel"),
    ("HSETEX h FIELDS 1 b 1", "hset"),
    ("HSETEX h FNX FIELDS 1 b 1", ""),
    ("HSETEX new EX 900 FIELDS 1 a 1", "new hset hexpire"),
    ("HSETEX new EX 0 FIELDS 1 a 1", "new hset hdel del"),
];

fn check_events(mut client: Connection, mut listener: Connection) {
    client.done("CONFIG SET notify-keyspace-events KAnm");
    listener.done("PSUBSCRIBE *");
    let mut events_of = |lines: &[&str]| {
        lines.iter().for_each(|line| drop(client.run(line)));
        client.done("PUBLISH marker end");
        let messages = std::iter::repeat_with(|| listener.receive().expect("a message").items()[3].text());
        messages.take_while(|message| message != "end").collect::<Vec<_>>().join(" ")
    };
    for &(line, expected) in EVENTS {
        events_of(&["DEL h new", "HSET h a 1 b 2", "HEXPIREAT h 4000000000 FIELDS 1 b"]);
        assert_eq!(events_of(&[line]), expected, "{line}");
    }
    client.done("FLUSHALL");
    [DEADLINES, VALUES, ERRORS].iter().for_each(|table| check(&mut client, table));
}

#[test]
fn keyspace_events_match_redis() {
    if let Some(redis) = Reference::Redis8.start() {
        check_events(redis.connect(), redis.connect());
    }
    let cluster = Cluster::single(&[]);
    check_events(cluster.connect(0), cluster.connect(0));
}

#[test]
fn a_new_deadline_invalidates_client_caches_and_aborts_a_watch() {
    let cluster = Cluster::single(&[]);
    let (mut reader, mut writer) = (cluster.connect(0), cluster.connect(0));
    writer.done("HSET h a 1");
    for line in
        ["HEXPIREAT h 4000000000 FIELDS 1 a", "HGETEX h EXAT 4000000000 FIELDS 1 a", "HGETEX h PERSIST FIELDS 1 a"]
    {
        check(
            &mut reader,
            &[("HELLO 3", "*"), ("CLIENT TRACKING ON", "+OK"), ("HTTL h FIELDS 1 a", "*"), ("WATCH h", "+OK")],
        );
        writer.done(line);
        assert_eq!(reader.receive().expect("an invalidation").to_string(), r#">["invalidate", ["h"]]"#);
        check(&mut reader, &[("MULTI", "+OK"), ("PING", "+QUEUED"), ("EXEC", "nil")]);
    }
}

fn dump(connection: &mut Connection) -> Vec<u8> {
    let Value::Bulk(payload) = connection.run("DUMP h") else { panic!("the hash is missing") };
    payload.to_vec()
}

fn restore(connection: &mut Connection, payload: &[u8]) {
    assert_eq!(connection.ask(&[&b"RESTORE"[..], b"h", b"0", payload, b"REPLACE"]).to_string(), "+OK");
}

#[test]
fn dump_and_restore_exchange_deadlines_with_redis_and_valkey() {
    let (Some(redis), Some(valkey)) = (Reference::Redis8.start(), Reference::Valkey.start()) else { return };
    let cluster = Cluster::single(&[]);
    let mut node = cluster.connect(0);
    let type_and_version = |payload: &[u8]| (payload[0], payload[payload.len() - 10]);
    for (server, width, number) in [(&redis, 1, 25), (&redis, 100, 24), (&valkey, 1, 22)] {
        let (mut source, mut target) = (server.connect(), redis.connect());
        source.done(&format!("HSET h a 1 b 2 c {}", "x".repeat(width)));
        source.done("HPEXPIREAT h 5000000000000 FIELDS 1 a");
        source.done("HPEXPIREAT h 4000000000000 FIELDS 1 c");
        assert_eq!(dump(&mut source)[0], number);
        restore(&mut node, &dump(&mut source));
        assert_eq!(type_and_version(&dump(&mut node)), (24, 12));
        restore(&mut target, &dump(&mut node));
        check(
            &mut target,
            &[("HPEXPIRETIME h FIELDS 3 a b c", "[:5000000000000, :-1, :4000000000000]"), ("HGET h b", r#""2""#)],
        );
    }
    node.done("HPERSIST h FIELDS 2 a c");
    assert_eq!(type_and_version(&dump(&mut node)), (4, 10), "older servers accept a hash without deadlines");

    // Redis keeps an expired field in its payload until it has deleted the field.
    let mut source = redis.connect();
    check(&mut source, &[("DEBUG SET-ACTIVE-EXPIRE 0", "+OK"), ("DEL h", ":1"), ("HSETEX h PX 50 FIELDS 1 a 1", ":1")]);
    wait::until("the field has expired", 10, || source.run("HTTL h FIELDS 1 a").to_string() == "[:-2]");
    restore(&mut node, &dump(&mut source));
    wait::until("the restored hash is gone", 10, || node.run("EXISTS h").integer() == 0);
}
