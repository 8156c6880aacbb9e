//! The JSON commands: their replies, their limits, their use with other features, and their siblings.

use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::resp::{Connection, Value};
use crate::harness::table::{check, fits};
use crate::harness::wait;
use serde_json::{Value as Json, json};

/// Replies that were recorded from RedisJSON 2.8.3. The first line is the document in the key `k`. Each further line has a
/// request, its reply in RESP2 and in RESP3, and the document afterwards if it has changed.
const RECORDED: &str = include_str!("json/replies.jsonl");

const TOO_EXPENSIVE: &str = "-ERR this JSON command needs too much work; nothing was changed…";

/// A reply in the form of the recording, where a string starts with the byte of its type.
fn recorded_form(reply: &Value) -> Json {
    match reply {
        Value::Nil => Json::Null,
        Value::Integer(number) => json!(number),
        Value::Bulk(_) => json!(format!("${}", reply.text())),
        Value::Array(items) => items.iter().map(recorded_form).collect(),
        other => json!(other.to_string()),
    }
}

#[track_caller]
fn expect(client: &mut Connection, request: &[&str], expected: &str) {
    let reply = client.ask(request);
    assert!(fits(&reply, expected), "{:.200}: {:.200}", request.join(" "), reply.to_string());
}

fn nested(depth: usize) -> String {
    "[".repeat(depth) + &"]".repeat(depth)
}

#[test]
fn replies_match_those_of_redisjson() {
    let cluster = Cluster::single(&[]);
    let mut client = cluster.connect(0);
    let (document, cases) = RECORDED.split_once('\n').unwrap();
    for case in cases.lines() {
        let (request, resp2, resp3, after): (Vec<String>, Json, Json, Json) = serde_json::from_str(case).unwrap();
        let after = if after.is_null() { serde_json::from_str(&format!("[{document}]")).unwrap() } else { after };
        for (hello, expected) in [("HELLO 2", resp2), ("HELLO 3", resp3)] {
            client.run_lines([hello, "DEL no", &format!("JSON.SET k $ {document}")]);
            assert_eq!(recorded_form(&client.ask(&request)), expected, "{request:?} after {hello}");
            let stored: Json = serde_json::from_str(&client.done("JSON.GET k $").text()).unwrap();
            assert_eq!(stored, after, "{request:?}");
        }
    }
}

#[test]
fn the_documented_differences_from_redisjson_hold() {
    let cluster = Cluster::single(&[]);
    check(
        &mut cluster.connect(0),
        &[
            (r#"JSON.SET k $ {"z":0,"a":[1,2,3],"é":["x7","y"],"n":9223372036854775807}"#, "+OK"),
            ("JSON.GET k $.a[-9]", r#""[]""#),
            ("JSON.GET k $.a[::-2]", r#""[3,1]""#),
            ("JSON.GET k $..[?@==2]", r#""[2]""#),
            ("JSON.GET k $.a[?!(@==2)]", r#""[1,3]""#),
            (r"JSON.STRLEN k $.é[?@=~'(?i)^X\d$']", "[:2]"),
            ("JSON.NUMINCRBY k $..* 1", "-ERR numeric overflow"),
            ("JSON.NUMINCRBY k $.a[0,0] 1", r#""[2,2]""#),
            ("JSON.DEL k $[?@==0]", ":1"),
            ("JSON.OBJKEYS k", r#"["a", "\xc3\xa9", "n"]"#),
            ("JSON.GET k a[2] a[1]", r#""{\"a[2]\":3,\"a[1]\":2}""#),
            ("JSON.DEBUG MEMORY k $.a", "[:7]"),
            ("JSON.DEBUG HELP", "[\"MEMORY…"),
            ("JSON.SET k $ [0.123456789] FPHA FP16", "+OK"),
            ("JSON.SET k $ 1]", "-ERR trailing characters…"),
            ("JSON.GET k", r#""[0.123456789]""#),
            ("JSON.GET k $[", "-ERR invalid JSON path…"),
            ("JSON.GET k FORMAT EXPAND $", "-ERR FORMAT is not supported…"),
            ("JSON.MSET new $ {} new $.a 1", "+OK"),
            ("JSON.GET new a", r#""1""#),
        ],
    );
}

#[test]
fn input_beyond_a_limit_is_refused_and_changes_nothing() {
    let cluster = Cluster::single(&[]);
    let client = &mut cluster.connect(0);
    // The text never repeats, so a regular expression cannot reuse its states.
    let text = (0..1000).map(|n| format!("{n:010b}")).collect::<String>().replace('0', "a").replace('1', "b");
    let document = format!(r#"{{"deep":{},"text":"{text}"}}"#, nested(126));
    expect(client, &["JSON.SET", "k", "$", &document], "+OK");
    expect(client, &["JSON.RESP", "k"], "*");

    let too_deep = "-ERR a JSON document cannot be nested more than 127…";
    expect(client, &["JSON.SET", "k", "$", &nested(100_000)], too_deep);
    for (command, path) in [("JSON.SET", "$.text"), ("JSON.SET", "$.new"), ("JSON.MERGE", "$.deep")] {
        expect(client, &[command, "k", path, &nested(127)], too_deep);
    }
    expect(client, &["JSON.ARRAPPEND", "k", "$..*", "[]"], too_deep);

    let too_large = "-ERR a JSON document cannot exceed 16777216 bytes…";
    let string = |bytes| format!("\"{}\"", "a".repeat(bytes));
    expect(client, &["JSON.SET", "k", "$", &string(16 << 20)], too_large);
    expect(client, &["JSON.ARRAPPEND", "k", "$..*", &string(200_000)], too_large);
    expect(client, &["JSON.GET", "k", "INDENT", &" ".repeat(10_000)], TOO_EXPENSIVE);

    let regex = |pattern: &str| format!("$[?@=~'{pattern}']");
    for (path, error) in [
        (format!("${}", "..*".repeat(20)), TOO_EXPENSIVE),
        (format!("$.deep{}", "[0,0]".repeat(60)), TOO_EXPENSIVE),
        (format!("${}{}", "..[?@".repeat(16), "]".repeat(16)), TOO_EXPENSIVE),
        (regex("((a{999}){999}){999}"), TOO_EXPENSIVE),
        (regex("[ab]*a[ab]{900}c"), TOO_EXPENSIVE),
        (regex(&r"(?i)\p{Any}".repeat(50)), TOO_EXPENSIVE),
        (regex(&("(".repeat(400) + &")".repeat(400))), TOO_EXPENSIVE),
        (regex(&"a".repeat(1025)), "-ERR a regular expression cannot exceed…"),
        (format!("$[?{}", "(".repeat(50_000)), "-ERR a JSON path cannot nest…"),
        (".a".repeat(40_000), "-ERR a JSON path cannot exceed…"),
    ] {
        expect(client, &["JSON.DEL", "k", &path], error);
    }
    assert_eq!(client.done("JSON.GET k").text(), document);
}

#[test]
fn many_paths_and_short_regular_expressions_work_on_a_megabyte() {
    let cluster = Cluster::single(&[]);
    let client = &mut cluster.connect(0);
    let line = |id: i64| json!({ "id": id, "text": format!("{}user{id}@example.com", "request served; ".repeat(10)) });
    let document = json!({ "line": 0, "lines": (0..5000).map(line).collect::<Json>(), "words": ["é ab", "éab"] });
    expect(client, &["JSON.SET", "k", "$", &document.to_string()], "+OK");
    let mut expected = serde_json::Map::new();
    for id in (0..5000).step_by(50) {
        expected.insert(format!("$.lines[{id}].id"), json!([id]));
        expected.insert(format!("$.lines[{}].id", -1 - id), json!([4999 - id]));
        expected.insert(format!("$.lines[{}:{id}:-2].id", id + 3), json!([id + 3, id + 1]));
    }
    for (path, found) in [
        ("$.lines[5000,-5001]", json!([])),
        ("$.word", json!([])),
        ("$.lines[?@.text=~'[a-z]{2,64}77@[a-z.]{2,64}$'].id", json!([77])),
        ("$.lines[?@.text=~'(?i)[0-9a-f]{40}|USER12@'].id", json!([12])),
        (r"$.words[?@=~'\\bab']", json!(["é ab"])),
    ] {
        expected.insert(path.to_owned(), found);
    }
    let request: Vec<&str> = ["JSON.GET", "k"].into_iter().chain(expected.keys().map(String::as_str)).collect();
    assert_eq!(serde_json::from_str::<Json>(&client.ask(&request).text()).unwrap(), Json::Object(expected));
}

#[test]
fn many_edits_of_a_large_document_in_one_script_count_as_one_copy() {
    let cluster = Cluster::start(3, &[("maxmemory", "256mb")]);
    let client = &mut cluster.connect(0);
    expect(client, &["JSON.SET", "k", "$", &format!(r#"[0,"{}"]"#, "x".repeat(500_000))], "+OK");
    let script =
        "for n = 1, 100 do redis.call('JSON.SET', KEYS[1], '[0]', n) redis.call('EXPIRE', KEYS[1], 900 + n) end";
    expect(client, &["EVAL", script, "1", "k"], "nil");
    for node in 0..3 {
        check(&mut cluster.connect(node), &[("JSON.GET k [0]", r#""100""#), ("TTL k", "(:910..1000)")]);
        assert_eq!(cluster.connect(node).done("DYN.GET k").items()[1].items().len(), 1);
    }
}

#[test]
fn concurrent_edits_of_large_documents_wait_for_memory() {
    let cluster = Cluster::single(&[("maxmemory", "256mb")]);
    let document = format!(r#"[0,"{}"]"#, "x".repeat(10_000_000));
    let mut clients: Vec<_> = (0..12).map(|key| (key.to_string(), cluster.connect(0))).collect();
    clients.iter_mut().for_each(|(key, client)| expect(client, &["JSON.SET", key, "$", &document], "+OK"));
    clients.iter_mut().for_each(|(key, client)| client.send(&["JSON.NUMINCRBY", key, "[0]", "1"]).unwrap());
    clients.iter_mut().for_each(|(_, client)| assert_eq!(client.receive().unwrap().text(), "1"));
    // A server that is built for tests has tens of megabytes more code.
    assert!(cluster.nodes[0].peak_kib() < 300 << 10, "{} KiB", cluster.nodes[0].peak_kib());
}

#[test]
fn small_and_paged_documents_work_with_the_generic_commands_on_every_node() {
    let cluster = Cluster::start(5, &[]);
    for (node, padding) in (0..5).flat_map(|node| [(node, 10), (node, 70_000)]) {
        let client = &mut cluster.connect(node);
        client.done(&format!(r#"JSON.SET k $ {{"n":1,"padding":"{}"}} NX"#, "x".repeat(padding)));
        let Value::Bulk(payload) = client.done("DUMP k") else { panic!("DUMP returns a string") };
        assert!(fits(&client.ask(&[&b"RESTORE"[..], b"restored", b"0", &payload]), "+OK"));
        assert_eq!(client.done("JSON.GET restored"), client.done("JSON.GET k"));
        check(
            client,
            &[
                ("TYPE k", "+ReJSON-RL"),
                ("GET k", "-WRONGTYPE…"),
                ("HLEN k", "-WRONGTYPE…"),
                ("SET string 1", "+OK"),
                ("JSON.SET string $ 1", "-WRONGTYPE…"),
                ("EXPIRE k 1000", ":1"),
                ("COPY k copy", ":1"),
                ("RENAME copy renamed", "+OK"),
                ("MULTI", "+OK"),
                ("JSON.NUMINCRBY k n 1", "+QUEUED"),
                ("JSON.GET k $.n", "+QUEUED"),
                ("EXEC", r#"["2", "[2]"]"#),
                (r#"EVAL "return redis.call('JSON.NUMMULTBY', KEYS[1], 'n', 3)" 1 k"#, r#""6""#),
                ("JSON.MSET k n 0 missing n 0", "-ERR new objects must be created at the root"),
                ("JSON.MSET renamed n 7 restored n 8", "+OK"),
                ("JSON.MGET k renamed string missing restored n", r#"["6", "7", nil, nil, "8"]"#),
                ("JSON.DEBUG MEMORY k n", ":1"),
                // A regular expression makes a command heavy, so it runs as a transaction.
                ("JSON.TYPE k $[?@=~'x']", r#"["string"]"#),
                ("JSON.DEL k $[?@=~'x']", ":1"),
                ("JSON.SET k $ []", "+OK"),
                ("TTL k", "(:1..1000)"),
                ("JSON.DEL renamed", ":1"),
                ("DEL k renamed restored", ":2"),
            ],
        );
    }
}

#[test]
fn edits_publish_events_invalidate_caches_and_obey_acls() {
    let cluster = Cluster::single(&[("notify-keyspace-events", "Kd")]);
    let [mut client, mut subscriber, mut cache] = [0; 3].map(|node| cluster.connect(node));
    subscriber.done("SUBSCRIBE __keyspace@0__:k");
    cache.run_lines(["HELLO 3", "CLIENT TRACKING ON", "JSON.GET k"]);
    check(
        &mut client,
        &[
            ("ACL SETUSER app on nopass ~k* +@json", "+OK"),
            ("AUTH app any", "+OK"),
            ("JSON.MGET k secret $", "-NOPERM…"),
            ("JSON.DEBUG MEMORY secret", "-NOPERM…"),
            ("JSON.SET k $ [1]", "+OK"),
            ("JSON.SET k $ 2 NX", "nil"),
            ("JSON.TOGGLE k $[0]", "[nil]"),
            ("JSON.NUMINCRBY k $[?@==1||@=~'x'] 0", r#""[1]""#),
            ("JSON.ARRPOP k", r#""1""#),
            ("JSON.MSET k $ 1 k2 $ 2", "+OK"),
            ("JSON.FORGET k", ":1"),
        ],
    );
    for event in ["json.set", "json.numincrby", "json.arrpop", "json.mset", "json.del"] {
        assert_eq!(subscriber.receive().unwrap().items()[2].text(), event);
    }
    assert_eq!(cache.receive().unwrap().to_string(), r#">["invalidate", ["k"]]"#);
}

#[test]
fn a_context_replaces_a_document_that_has_not_reached_the_writers_nodes() {
    let cluster = Cluster::start_linked(5, &[], 4);
    let (all, homes) = ([0, 1, 2, 3, 4], cluster.homes(0, 0, "k"));
    let minority = vec![homes[2], all.into_iter().find(|node| !homes.contains(node)).unwrap()];
    let majority: Vec<usize> = all.into_iter().filter(|node| !minority.contains(node)).collect();
    let keys = [("{k}small", 1), ("{k}paged", 20_000)];
    let document = |item: u8, padding| format!(r#"{{"item":{item},"padding":"{}"}}"#, "x".repeat(padding));
    let client = &mut cluster.connect(homes[0]);
    client.done("DYN.QUORUM W 3");
    keys.iter().for_each(|(key, padding)| expect(client, &["JSON.SET", key, "$", &document(0, *padding)], "+OK"));

    cluster.links().cut(&minority, &majority);
    [&minority, &majority]
        .iter()
        .for_each(|side| side.iter().for_each(|node| cluster.wait_until_reachable(*node, side)));
    for (key, padding) in keys {
        for (item, writer) in [(1, homes[2]), (2, homes[0])] {
            let context = cluster.connect(homes[2]).ask(&["DYN.GET", key, "LOCAL"]).items()[0].text();
            let write = ["DYN.SET", key, &document(item, padding), "CONTEXT", &context];
            expect(&mut cluster.connect(writer), &write, "\"json.…");
        }
    }
    cluster.links().heal(&minority, &majority);

    for (key, padding) in keys {
        wait::until("the home node of the minority has only the last document", VIEW_SECONDS, || {
            cluster.connect(homes[2]).ask(&["DYN.GET", key, "R", "3"]);
            let read = cluster.connect(homes[2]).ask(&["DYN.GET", key, "LOCAL"]);
            read.items()[1].items().iter().map(Value::text).eq([document(2, padding)])
        });
    }
}

#[test]
fn edits_on_both_sides_of_a_partition_become_siblings_that_resolve_to_a_document() {
    let cluster = Cluster::start_linked(5, &[], 4);
    let (all, homes) = ([0, 1, 2, 3, 4], cluster.homes(0, 0, "k"));
    let minority = vec![homes[2], all.into_iter().find(|node| !homes.contains(node)).unwrap()];
    let majority: Vec<usize> = all.into_iter().filter(|node| !minority.contains(node)).collect();
    let keys = [("{k}small", 1), ("{k}paged", 20_000)];
    let document = |items: &str, padding| format!(r#"{{"items":[{items}],"padding":"{}"}}"#, "x".repeat(padding));
    let client = &mut cluster.connect(homes[0]);
    client.done("DYN.DATABASE 0 BEST-EFFORT yes");
    client.done("DYN.QUORUM W 3");
    for (key, padding) in keys {
        expect(client, &["JSON.SET", key, "$", &document("", padding)], "+OK");
        expect(client, &["EXPIRE", key, "1000"], ":1");
    }

    cluster.links().cut(&minority, &majority);
    for (side, item) in [(&minority, "1"), (&majority, "2")] {
        side.iter().for_each(|node| cluster.wait_until_reachable(*node, side));
        for (key, _) in keys {
            expect(&mut cluster.connect(side[0]), &["JSON.ARRAPPEND", key, "items", item], ":1");
        }
    }
    cluster.links().heal(&minority, &majority);
    all.iter().for_each(|node| cluster.wait_until_reachable(*node, &all));

    let client = &mut cluster.connect(minority[1]);
    for (key, padding) in keys {
        let read = wait::found("both edits are visible", VIEW_SECONDS, || {
            Some(client.ask(&["DYN.GET", key, "R", "3"]))
                .filter(|read| !read.is_error() && read.items()[1].items().len() == 2)
        });
        let context = read.items()[0].text();
        let mut siblings: Vec<String> = read.items()[1].items().iter().map(Value::text).collect();
        assert_eq!(client.ask(&["JSON.GET", key]).text(), siblings[1]);
        siblings.sort();
        assert_eq!(siblings, [document("1", padding), document("2", padding)]);

        expect(client, &["DYN.SET", key, "{", "CONTEXT", &context], "-ERR EOF while parsing…");
        expect(client, &["DYN.SET", key, &document("1, 2", padding), "CONTEXT", &context], "\"json.…");
        let read = client.ask(&["DYN.GET", key]);
        let starts: Vec<String> = read.items()[1].items().iter().map(|text| text.text()[..15].to_owned()).collect();
        assert_eq!(starts, [r#"{"items":[1,2],"#], "{key}");
        expect(client, &["JSON.GET", key, "items"], r#""[1,2]""#);
        expect(client, &["TTL", key], "(:1..1000)");
    }
}
