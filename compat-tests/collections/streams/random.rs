//! Random stream commands, some of them malformed, get the same replies and keyspace events as from Redis 8.
//!
//! `STREAM_ROUNDS` sets the number of sequences, each of which has its own seed.

use crate::harness::cluster::Cluster;
use crate::harness::random::Random;
use crate::harness::reference::Reference;
use crate::harness::resp::{Connection, Value};

/// The streams start in the future, so their automatic IDs do not depend on the clock.
const FUTURE_MS: u64 = 9_000_000_000_000;

const TEMPLATES: &[&str] = &[
    "XADD $existing * f $value",
    "XADD $existing $sender * f $value",
    "XADD $existing $sender * f $small g $small",
    "XADD $existing $policy $sender $trim * f $value",
    "XADD $existing $trim $policy * f $value",
    "XTRIM $key $trim $policy",
    "XDEL $key $id",
    "XDELEX $key $policy IDS 2 $id $id",
    "XACKDEL $key $group $policy IDS 3 $id $id $id",
    "XACK $key $group $id $id",
    "XNACK $key $group $mode IDS 3 $id $id $id $release",
    "XNACK $key $group $mode $release IDS 1 $id",
    "XREADGROUP GROUP $group $consumer COUNT $small STREAMS $key >",
    "XREADGROUP GROUP $group $consumer CLAIM 1000000 $read STREAMS $key >",
    "XREADGROUP GROUP $group $consumer $read CLAIM 1000000 STREAMS $key t $start >",
    "XCLAIM $key $group $consumer 0 $id TIME $time $release",
    "XCLAIM $key $group $consumer 1000000 $id $id JUSTID",
    "XAUTOCLAIM $key $group $consumer 1000000 $id COUNT $small",
    "XREAD COUNT $small STREAMS $key t + $start",
    "XPENDING $key $group",
    "XPENDING $key $group IDLE 1000000 - + 9",
    "XPENDING $key $group - + 9 $consumer",
    "XGROUP $change",
    "XCFGSET $key IDMP-MAXSIZE $small IDMP-DURATION 100",
    "XIDMPRECORD $key recorded 1 $id",
    "XINFO STREAM $key",
    "XINFO STREAM $key FULL COUNT 0",
    "XINFO CONSUMERS $key $group",
];

fn expand(template: &str, random: &mut Random, step: usize) -> String {
    let expand_word = |word: &str| {
        let choices: &[&str] = match word {
            "$id" => return format!("{FUTURE_MS}-{}", step / 10 + random.below(9)),
            // Every delivery gets a distinct time, because Redis would order equal times by arrival.
            "$time" => return (1 + step + 1000 * random.below(9)).to_string(),
            // A long value moves the stream into pages.
            "$value" => return "v".repeat(*random.pick(&[1, 2, 3000])),
            "$key" => &["s", "s", "s", "s", "s", "s", "s", "$existing", "$existing", "missing"],
            "$existing" => &["s", "s", "s", "s", "s", "s", "s", "t", "text"],
            "$group" => &["g", "g", "h"],
            "$consumer" => &["ann", "bob", "\"\""],
            "$small" => &["1", "2", "3"],
            "$sender" => &["IDMP p $small", "IDMP p $time", "IDMP q $small", "IDMPAUTO p"],
            "$policy" => &["", "KEEPREF", "DELREF", "ACKED", "acked"],
            // `MINID ~` is left out, because in Redis its result depends on the deleted entries in a radix tree node.
            "$trim" => &["MAXLEN 8", "MAXLEN = 12", "MINID $id", "MAXLEN ~ 9", "MAXLEN ~ 5 LIMIT 9"],
            "$mode" => &["SILENT", "FAIL", "FATAL"],
            "$release" => &["", "FORCE", "FORCE", "RETRYCOUNT $small"],
            "$read" => &["", "COUNT $small", "COUNT $small", "NOACK COUNT 2"],
            "$start" => &[">", ">", "0", "$id", "+"],
            "$change" => &[
                "CREATE $key h 0",
                "DESTROY $key h",
                "SETID $key $group $id",
                "SETID $key $group $id ENTRIESREAD $time",
                "DELCONSUMER $key $group $consumer",
            ],
            _ => return word.to_owned(),
        };
        let choice = *random.pick(choices);
        expand(choice, random, step)
    };
    template.split(' ').map(expand_word).collect::<Vec<_>>().join(" ")
}

fn command(random: &mut Random, step: usize) -> String {
    let template = *random.pick(TEMPLATES);
    let line = expand(template, random, step);
    let mut words: Vec<&str> = line.split_whitespace().collect();
    let at = 2 + random.below(words.len() - 2);
    let junk = *random.pick(&["x", "-1", "\"\"", "IDS", "ACKED", "IDMP", "FORCE"]);
    match random.below(24) {
        // A damaged minimum idle time could still be valid, and the reply would then depend on the clock.
        _ if words[at] == "1000000" => {}
        0 => words[at] = junk,
        1 => words.insert(at, junk),
        2 => words.truncate(at),
        _ => {}
    }
    words.join(" ")
}

/// Hides times, the size of Redis's radix tree, and the order of the fields of `XINFO`.
fn normalized(reply: &Value) -> Value {
    let is_info = |first: &Value| matches!(first, Value::Bulk(name) if name == b"length" || name == b"name");
    match reply {
        Value::Array(items) if items.first().is_some_and(is_info) => {
            normalized(&Value::Map(items.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect()))
        }
        Value::Array(items) => {
            let mut items: Vec<Value> = items.iter().map(normalized).collect();
            if let [Value::Bulk(_), .., Value::Integer(time), Value::Integer(_)] = &mut items[..] {
                *time = (*time).min(0);
            }
            Value::Array(items)
        }
        Value::Map(fields) => {
            let field = |(name, value): &(Value, Value)| match name.text().as_str() {
                "radix-tree-keys" | "radix-tree-nodes" | "seen-time" | "active-time" | "idle" | "inactive" => {
                    (name.clone(), Value::Integer(value.integer().min(0)))
                }
                _ => (name.clone(), normalized(value)),
            };
            let mut fields: Vec<_> = fields.iter().filter(|field| !is_unused(field)).map(field).collect();
            fields.sort_by_key(|(name, _)| name.text());
            Value::Map(fields)
        }
        other => other.clone(),
    }
}

/// Whether a field that Redis 8 has added to `XINFO` has its initial value, so that Dynamis may omit it.
fn is_unused((name, value): &(Value, Value)) -> bool {
    match name.text().as_str() {
        "idmp-duration" | "idmp-maxsize" => value.integer() == 100,
        "pids-tracked" | "iids-tracked" | "iids-added" | "iids-duplicates" | "nacked-count" => value.integer() == 0,
        _ => false,
    }
}

fn run_on_both(redis: &mut Connection, node: &mut Connection, line: &str, seed: u64) {
    let [expected, actual] = [redis, node].map(|server| normalized(&server.run(line)).to_string());
    println!("{line:.120}");
    assert_eq!(actual, expected, "seed {seed}: {line}");
}

/// Replaces the stream on each server with the other's dump of it.
fn exchange_dumps(redis: &mut Connection, node: &mut Connection) {
    for (dump, server) in [node.done("DUMP s"), redis.done("DUMP s")].into_iter().zip([redis, node]) {
        let Value::Bulk(payload) = dump else { panic!("DUMP returns a string") };
        assert_eq!(server.ask(&[&b"RESTORE"[..], b"s", b"0", &payload, b"REPLACE"]).to_string(), "+OK");
    }
}

/// The keyspace events that a subscriber has received since the last call.
fn events(subscriber: &mut Connection, writer: &mut Connection) -> Vec<String> {
    writer.done("XADD end * f v");
    let messages = std::iter::repeat_with(|| subscriber.receive().unwrap().to_string());
    messages.take_while(|message| !message.contains(":end")).filter(|message| message.contains(":s\"")).collect()
}

fn compare(cluster: &Cluster, rounds: u64) {
    let Some(reference) = Reference::Redis8.start() else { return };
    let (mut redis, mut subscribers) = (reference.connect(), [reference.connect(), cluster.connect(0)]);
    redis.done("CONFIG SET stream-node-max-bytes 0");
    subscribers.iter_mut().for_each(|subscriber| drop(subscriber.done("PSUBSCRIBE __keyspace@0__:*")));
    for seed in 0..std::env::var("STREAM_ROUNDS").map_or(rounds, |rounds| rounds.parse().unwrap()) {
        let (mut random, mut node) = (Random::new(seed), cluster.connect(seed as usize % cluster.nodes.len()));
        // The events of different keys are ordered only in a single-node cluster.
        let has_events = cluster.nodes.len() == 1 && seed % 4 < 2;
        for server in [&mut redis, &mut node] {
            server.done(&format!("HELLO {}", 2 + seed % 2));
            server.ask(&["CONFIG", "SET", "notify-keyspace-events", if has_events { "Kt" } else { "" }]);
            server.run_lines(["DEL s t", "SET text v"]);
            for key in ["s", "t"] {
                (0..5).for_each(|_| drop(server.done(&format!("XADD {key} {FUTURE_MS}-* f v"))));
                server.done(&format!("XADD {key} IDMP p 1 * f v"));
                server.done(&format!("XGROUP CREATE {key} g 0"));
            }
            server.done("XGROUP CREATE s h $");
        }
        for step in 0..200 {
            if step == 120 {
                exchange_dumps(&mut redis, &mut node);
            }
            run_on_both(&mut redis, &mut node, &command(&mut random, step), seed);
        }
        run_on_both(&mut redis, &mut node, "XINFO STREAM s FULL COUNT 0", seed);
        if has_events {
            assert_eq!(events(&mut subscribers[1], &mut node), events(&mut subscribers[0], &mut redis), "seed {seed}");
        }
    }
}

#[test]
fn one_node_replies_like_redis() {
    compare(&Cluster::single(&[]), 16);
}

#[test]
fn three_nodes_reply_like_redis() {
    compare(&Cluster::start(3, &[]), 3);
}

#[test]
fn approximate_trimming_with_a_policy_is_exact_up_to_its_limit() {
    Reference::Redis8.check_both(
        &[2],
        &[&[
            (r#"EVAL "for id = 1, 350 do redis.call('XADD', KEYS[1], id, 1, 1) end" 1 s"#, "nil"),
            ("XGROUP CREATE s g 300", "+OK"),
            ("XCLAIM s g ann 0 1 3 FORCE JUSTID", r#"["1-0", "3-0"]"#),
            ("XTRIM s MAXLEN ~ 345 ACKED", ":5"),
            ("XTRIM s MAXLEN ~ 0 LIMIT 30 DELREF", ":0"),
            ("XTRIM s MAXLEN ~ 0 LIMIT 150 ACKED", ":93"),
            ("XTRIM s MAXLEN 0 ACKED", ":200"),
            ("XADD s DELREF MAXLEN 0 351 f v", r#""351-0""#),
            ("XLEN s", ":0"),
            ("XPENDING s g", "[:0, nil, nil, nil]"),
        ]],
    );
}
