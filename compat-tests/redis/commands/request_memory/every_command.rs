//! Iterates over the command table, so that a new command is covered as soon as it has a row. Requests are generated
//! from `COMMAND DOCS`: every repeatable argument is repeated, and every number is huge.

use super::{GROWTH_MAX, LIMIT, MIB, SMALL_BYTES, is_oom, peak_bytes, start, transaction, wait_until_nothing_is_held};
use crate::harness::resp::{Connection, Value};
use std::collections::BTreeSet;

/// The number of repetitions of an argument, and of a request in a transaction.
const TIMES: usize = 500;

/// Commands that would end the test's connection, change its state, or block it. Those with the flag `admin` are left
/// out, too.
const LEFT_OUT: &str = "quit reset hello select multi exec discard watch wait waitaof subscribe psubscribe ssubscribe unsubscribe \
    punsubscribe sunsubscribe client|reply client|tracking flushall flushdb swapdb dyn.quorum dyn.stable \
    dyn.snapshot";

/// The values that are substituted for each number in a request.
const NUMBERS: [&str; 3] = ["-1", "500000000", "-900000"];

/// The value of an entry of a map in RESP2.
fn entry<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    map.items().chunks(2).find(|pair| pair[0].text() == name).map(|pair| &pair[1])
}

fn has(flags: Option<&Value>, flag: &str) -> bool {
    flags.is_some_and(|flags| flags.items().iter().any(|own| own.text() == flag))
}

fn arguments(of: &Value) -> &[Value] {
    entry(of, "arguments").map_or(&[], Value::items)
}

/// The words for one argument.
fn words(argument: &Value, key: &str, number: &str) -> Vec<String> {
    let (name, flags) = (argument.field("name").text(), entry(argument, "flags"));
    let value = match (argument.field("type").text().as_str(), name.as_str()) {
        ("pure-token", _) => Vec::new(),
        ("oneof", _) => words(&arguments(argument)[0], key, number),
        ("block", _) => arguments(argument).iter().flat_map(|inner| words(inner, key, number)).collect(),
        (kind, name) => vec![
            match (kind, name) {
                ("key", "destination" | "destkey" | "dst" | "newkey") => "out",
                ("key", _) => key,
                ("pattern", _) => "*",
                (_, "numkeys") => return vec![TIMES.to_string()],
                (_, "start" | "cursor") => "0",
                (_, "timeout") => "0.001",
                _ if entry(argument, "token").is_some_and(|token| token.text() == "BLOCK") => "1",
                (_, "min") => "-inf",
                (_, "max") => "+inf",
                (_, "stop") | ("integer", _) => number,
                (_, "operation") => "OR",
                (_, "command-name") => "client",
                _ => "1",
            }
            .to_owned(),
        ],
    };
    let token: Vec<String> = entry(argument, "token").map(Value::text).into_iter().collect();
    let repeat = |words: Vec<String>| std::iter::repeat_n(words, TIMES).flatten().collect();
    match () {
        () if has(flags, "multiple_token") => repeat([token, value].concat()),
        () if has(flags, "multiple") => [token, repeat(value)].concat(),
        () => [token, value].concat(),
    }
}

/// A request with all required arguments, plus the optional argument at index `option`.
fn request(name: &str, docs: &Value, key: &str, number: &str, option: Option<usize>) -> Vec<String> {
    let is_given = |(at, argument): &(usize, &Value)| option == Some(*at) || !has(entry(argument, "flags"), "optional");
    let given = arguments(docs).iter().enumerate().filter(is_given);
    name.split('|').map(str::to_owned).chain(given.flat_map(|(_, argument)| words(argument, key, number))).collect()
}

fn reply_bytes(reply: &Value) -> usize {
    match reply {
        Value::Bulk(bytes) => bytes.len(),
        Value::Array(items) => items.iter().map(reply_bytes).sum(),
        _ => 1,
    }
}

/// Stores a key of each type as `kept:<type>`. Its member, field or element `1` exists, and reading all of it gives at least 60 KB.
fn store_keys(connection: &mut Connection) {
    let large = "v".repeat(SMALL_BYTES);
    for line in [
        format!("SET kept:string {large}"),
        format!("HSET kept:hash 1 {large} {large} 1"),
        format!("SADD kept:set 1 {large}"),
        format!("ZADD kept:sorted-set 1 1 2 {large}"),
        format!("GEOADD kept:geo 1 1 1 1 1 {large}"),
        format!("RPUSH kept:list {large} 1 {large}"),
        format!("XADD kept:stream 1 1 {large}"),
        format!("PFADD kept:hyperloglog {}", (0..5000).map(|number| format!("{number} ")).collect::<String>()),
    ] {
        assert!(!connection.run(&line).is_error(), "{line:.20}");
    }
}

/// Every command and subcommand with its documentation.
fn documented(commands: &Value, all: &mut Vec<(String, Value)>) {
    for pair in commands.items().chunks(2) {
        all.push((pair[0].text(), pair[1].clone()));
        if let Some(subcommands) = entry(&pair[1], "subcommands") {
            documented(subcommands, all);
        }
    }
}

#[test]
fn no_command_exceeds_the_limit_alone_or_in_a_transaction() {
    let Some(cluster) = start(1) else { return };
    let mut connection = cluster.connect(0);
    store_keys(&mut connection);
    let mut commands = Vec::new();
    documented(&connection.run("COMMAND DOCS"), &mut commands);
    let (before, mut refused) = (peak_bytes(&cluster), BTreeSet::new());
    for (name, docs) in &commands {
        let flags = connection.ask(&["COMMAND", "INFO", name]).items()[0].items()[2].clone();
        if has(Some(&flags), "admin") || LEFT_OUT.split_whitespace().any(|left_out| left_out == name) {
            continue;
        }
        let (writes, group) = (has(Some(&flags), "write"), docs.field("group").text());
        let kept = match group.as_str() {
            _ if name.starts_with("sort") => "kept:list".to_owned(),
            group if connection.ask(&["EXISTS", &format!("kept:{group}")]).integer() == 1 => format!("kept:{group}"),
            _ => "kept:string".to_owned(),
        };
        let key = if writes { "copy" } else { &kept };
        let options = [None].into_iter().chain((0..arguments(docs).len()).map(Some));
        let requests = options.flat_map(|option| NUMBERS.map(|number| request(name, docs, key, number, option)));
        let mut check = |what: String, reply: Value| {
            // A reply may exceed the limit, because some small values are not counted, and the reply to a completed
            // write is never refused.
            assert!(reply_bytes(&reply) <= 2 * LIMIT, "{what} got a reply of {} MiB", reply_bytes(&reply) / MIB);
            let growth = peak_bytes(&cluster) - before;
            assert!(growth < GROWTH_MAX, "with {what} the peak memory has grown by {} MiB", growth / MIB);
            if is_oom(&reply) || matches!(&reply, Value::Array(items) if items.iter().any(is_oom)) {
                refused.insert(name.as_str());
            }
        };
        for words in requests.collect::<BTreeSet<_>>() {
            if writes {
                connection.done(&format!("COPY {kept} copy REPLACE"));
            }
            check(format!("{:.80}", words.join(" ")), connection.ask(&words));
        }
        let words = request(name, docs, key, NUMBERS[0], None);
        if !writes && words.len() < TIMES {
            check(format!("a transaction of {}", words.join(" ")), transaction(&mut connection, &words, TIMES));
        }
    }
    // The requests are valid and large enough to reach the limit.
    for name in ["mget", "hmget", "zunion", "zinter", "setrange", "lrange", "get", "command|docs"] {
        assert!(refused.contains(name), "{name} never got OOM, unlike {refused:?}");
    }
    wait_until_nothing_is_held(&cluster);
}
