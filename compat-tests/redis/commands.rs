//! Tests that commands match Redis 7 byte for byte in RESP2 and RESP3: replies, options, arity and error messages.
//!
//! The tables can be verified against a real Redis. If `COMPAT_ORACLE=host:port` is set, the tables of Redis commands
//! run on that server, and its databases are emptied key by key as they run. Features that only Dynamis has are in
//! separate tables.

mod acl;
mod bits;
mod collections;
mod counters;
mod config;
mod described;
mod dump;
mod dynamis;
mod geo;
mod hyperloglog;
mod info;
mod keyspace;
mod keyspace_events;
mod lists;
mod long_keys;
mod pubsub;
mod request_memory;
mod scan;
mod server;
mod sorted_sets;
mod streams;
mod substrings;
mod tables;
mod transactions;
mod transfer;
mod monitoring;
mod maintenance;

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::table::{Row, check};
use std::collections::BTreeSet;

/// The server under test: a new node, or the Redis server against which the tables are verified.
struct Subject {
    cluster: Option<Cluster>,
}

impl Subject {
    fn start() -> Subject {
        let asked_for = std::env::var("COMPAT_ORACLE").is_ok();
        Subject { cluster: (!asked_for).then(|| Cluster::single(&[("enable-debug-command", "yes")])) }
    }

    fn connect(&self, protocol: u8) -> Connection {
        let mut connection = match &self.cluster {
            Some(cluster) => cluster.connect(0),
            None => {
                let address = std::env::var("COMPAT_ORACLE").expect("COMPAT_ORACLE was set at the start");
                Connection::open(address.parse().expect("COMPAT_ORACLE is host:port")).expect("the oracle answers")
            }
        };
        connection.done(&format!("HELLO {protocol}"));
        connection
    }
}

fn hold(tables: &[&[Row]]) {
    let subject = Subject::start();
    for protocol in [2, 3] {
        for table in tables {
            check(&mut subject.connect(protocol), table);
        }
    }
}

/// GET, SET with every option in any order, and related commands answer as in Redis 7.
#[test]
fn strings() {
    hold(&[tables::SET_AND_GET, tables::SET_OPTIONS, tables::SET_ERRORS, tables::OTHER_STRINGS, tables::GETEX]);
}

/// Parts of strings, LCS, bits and bit fields answer as in Redis 7.
#[test]
fn parts_of_strings_and_bits() {
    hold(&[substrings::PARTS, substrings::LCS, bits::BITS, bits::BITOP, bits::BITFIELD]);
    check(&mut Subject::start().connect(2), substrings::LCS_RESP2);
}

/// Streams and consumer groups reply as in Redis 7.
#[test]
fn streams() {
    hold(&[streams::ENTRIES]);
    check(&mut Subject::start().connect(2), streams::GROUPS);
}

/// INCR, DECR, INCRBY, DECRBY and INCRBYFLOAT answer as in Redis 7, and every other command treats a counter as a
/// string.
#[test]
fn counters() {
    hold(&[counters::COUNTERS, counters::COUNTERS_EXPIRY, counters::COUNTERS_ERRORS, counters::FLOATS]);
}

/// A pipeline of increments is grouped by key, and each request still gets its own reply.
#[test]
fn pipelined_increments() {
    let subject = Subject::start();
    let mut connection = subject.connect(2);
    connection.done("MSET up 10 text t low -9223372036854775807");
    let pipeline = [
        ("up -1", "11"),
        ("low 2", "ERR increment or decrement would overflow"),
        ("text 1", "ERR value is not an integer or out of range"),
        ("up -5", "16"),
        ("low 1", "-9223372036854775808"),
    ];
    let requests: String = pipeline.iter().map(|(arguments, _)| format!("DECRBY {arguments}\r\n")).collect();
    connection.write(requests.as_bytes()).unwrap();
    for (arguments, expected) in pipeline {
        let reply = connection.receive().unwrap();
        let text = if reply.is_error() { reply.error().to_owned() } else { reply.integer().to_string() };
        assert_eq!(text, expected, "DECRBY {arguments}");
    }
    connection.done("DEL up text low");
}

/// Hashes and sets answer as in Redis 7, and so do commands of one type on a key of another.
#[test]
fn hashes_and_sets() {
    hold(&[collections::HASHES, collections::SETS, collections::WRONG_TYPES]);
    check(&mut Subject::start().connect(2), &[collections::HASH_MAPS_RESP2, collections::INTEGER_SETS_RESP2].concat());
    check(&mut Subject::start().connect(3), collections::HASH_MAPS_RESP3);
}

/// The sorted set and geo commands reply as in Redis 7.
#[test]
fn sorted_sets() {
    hold(&[sorted_sets::SORTED_SETS, geo::GEO]);
    check(&mut Subject::start().connect(2), sorted_sets::SCORES_RESP2);
    check(&mut Subject::start().connect(3), sorted_sets::SCORES_RESP3);
}

/// Lists, SORT and HyperLogLogs answer as in Redis 7.
#[test]
fn lists_sort_and_hyperloglogs() {
    hold(&[lists::LISTS, lists::SORT, hyperloglog::HYPERLOGLOG]);
}

/// RENAME, RENAMENX, COPY, MOVE and SWAPDB answer as in Redis 7.
#[test]
fn keys_that_move() {
    hold(&[transfer::RENAME, transfer::COPY, transfer::MOVE, transfer::SWAPDB]);
}

/// DUMP and RESTORE use Redis's exact format; OBJECT answers as in Redis 7.
#[test]
fn dump_restore_and_object() {
    hold(&[dump::PARCELS, dump::RESTORE, dump::OBJECT]);
}

/// DEL, UNLINK, EXISTS, TOUCH, TYPE, FLUSHDB, FLUSHALL and all commands about expiry answer as in Redis 7.
#[test]
fn keys() {
    hold(&[keyspace::KEYS, keyspace::FLUSH, keyspace::EXPIRY, keyspace::EXPIRY_CONDITIONS, keyspace::EXPIRY_ERRORS]);
}

/// SCAN, KEYS and RANDOMKEY answer as in Redis 7.
#[test]
fn lists_of_keys() {
    hold(&[scan::LISTS, scan::ERRORS]);
}

/// Runs the tables on five nodes with all keyspace events enabled. Neither forwarding nor events may change a reply.
#[test]
fn forwarded_commands() {
    let cluster = Cluster::start(5, &[("storage-engine", "memory"), ("notify-keyspace-events", "KEAnm")]);
    let tables = [
        tables::SET_AND_GET,
        tables::SET_OPTIONS,
        tables::SET_ERRORS,
        tables::OTHER_STRINGS,
        tables::GETEX,
        substrings::PARTS,
        substrings::LCS,
        bits::BITS,
        bits::BITOP,
        bits::BITFIELD,
        counters::COUNTERS,
        counters::COUNTERS_EXPIRY,
        counters::COUNTERS_ERRORS,
        counters::FLOATS,
        transfer::RENAME,
        transfer::COPY,
        transfer::MOVE,
        transfer::SWAPDB,
        dump::RESTORE,
        keyspace::KEYS,
        keyspace::FLUSH,
        keyspace::EXPIRY,
        keyspace::EXPIRY_CONDITIONS,
        keyspace::EXPIRY_ERRORS,
        scan::LISTS,
        transactions::MULTI,
        transactions::SPOILT,
        transactions::WATCH,
        dynamis::ROWS,
        collections::HASHES,
        collections::SETS,
        collections::WRONG_TYPES,
        sorted_sets::SORTED_SETS,
        geo::GEO,
        lists::LISTS,
        lists::SORT,
        hyperloglog::HYPERLOGLOG,
    ];
    for at in 0..5 {
        tables.iter().for_each(|table| check(&mut cluster.connect(at), table));
    }
}

/// PING, ECHO, SELECT, HELLO, AUTH, RESET, QUIT, CLIENT answer as in Redis 7.
#[test]
fn connections() {
    hold(&[tables::CONNECTION, tables::CLIENT, transactions::CLIENT]);
}

/// MULTI, EXEC, DISCARD, WATCH, UNWATCH answer as in Redis 7, including the errors that abort a transaction.
#[test]
fn transactions() {
    hold(&[transactions::MULTI, transactions::WAIT, transactions::SPOILT, transactions::WATCH]);
}

/// Wrong numbers of arguments, and unknown commands and subcommands, return Redis's exact errors.
#[test]
fn arity_and_unknown_commands() {
    hold(&[tables::ARITY, tables::UNKNOWN]);
}

/// TIME, DBSIZE, WAIT, CONFIG, COMMAND COUNT and GETKEYS, CLUSTER KEYSLOT answer as in Redis 7.
#[test]
fn server_commands() {
    hold(&[tables::SERVER]);
}

/// The syntax, options and errors of the DYN.* commands, and the commands that Dynamis always refuses.
#[test]
fn dyn_commands() {
    let cluster = Cluster::single(&[]);
    for protocol in [2, 3] {
        let mut connection = cluster.connect(0);
        connection.done(&format!("HELLO {protocol}"));
        check(&mut connection, dynamis::ROWS);
        check(&mut connection, dynamis::REFUSED);
        check(&mut connection, dump::LATER);
    }
}

/// Redis 7 pads the trailer of a listpack entry of 16,383 bytes; Redis 8 keeps the type of a hash whose fields once expired.
#[test]
fn restore_opens_padded_listpack_entries_and_hashes_that_no_longer_expire() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    let value = "v".repeat(16_378);
    let listpack = [&b"\x09\x40\0\0\x01\0\xf0\xfa\x3f\0\0"[..], value.as_bytes(), b"\0\xff\xff\xff"].concat();
    let list = [&b"\x12\x01\x02\x80\0\0\x40\x09"[..], &listpack, b"\x0a\0"].concat();
    let hash = b"\x19\xe3\x43\xde\xb1\xa2\x01\0\0\x0f\x0f\0\0\0\x03\0\x81f\x02\x81v\x02\0\x01\xff\x0c\0".to_vec();
    for (key, mut payload) in [("list", list), ("hash", hash)] {
        payload.extend(crc::Crc::<u64>::new(&crc::CRC_64_REDIS).checksum(&payload).to_le_bytes());
        assert_eq!(connection.ask(&[&b"RESTORE"[..], key.as_bytes(), b"0", &payload]).to_string(), "+OK", "{key}");
    }
    assert_eq!((connection.run("LINDEX list 0").text(), connection.run("HGET hash f").text()), (value, "v".to_owned()));
}

/// Every command the documentation names is listed by COMMAND, and nothing is listed that does not work.
#[test]
fn command_lists_what_works_and_nothing_else() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    let listed: BTreeSet<String> = connection.run("COMMAND LIST").items().iter().map(Value::text).collect();
    let promised = dynamis::PROMISED.split_whitespace().map(str::to_owned);
    let missing: Vec<String> = promised.filter(|name| !listed.contains(name)).collect();
    assert!(missing.is_empty(), "not listed: {missing:?}");
    // Redis lists subcommands here, but does not count them.
    let whole = listed.iter().filter(|name| !name.contains('|')).count();
    assert_eq!(connection.run("COMMAND COUNT").integer() as usize, whole);
    assert_eq!(connection.run("COMMAND").items().len(), whole);

    for entry in connection.run("COMMAND").items() {
        assert_is_implemented(&cluster, entry);
        for subcommand in entry.items()[9].items() {
            assert_is_implemented(&cluster, subcommand);
        }
    }
}

/// Sends a listed command without arguments, and with too many. Neither request may be reported as unknown.
fn assert_is_implemented(cluster: &Cluster, entry: &Value) {
    let fields = entry.items();
    assert_eq!(fields.len(), 10, "an entry of COMMAND has ten fields: {entry}");
    let (name, arity) = (fields[0].text(), fields[1].integer());
    let mut words: Vec<String> = name.split('|').map(str::to_owned).collect();
    if arity == words.len() as i64 {
        words.push("one".to_owned());
        words.push("too-many".to_owned());
    }
    if name == "shutdown" {
        words.push("not-yet".to_owned());
    }
    let reply = cluster.connect(0).ask(&words).to_string();
    assert!(!reply.contains("unknown command") && !reply.contains("unknown subcommand"), "{words:?}: {reply}");
    if arity < 0 && words.len() as i64 >= -arity {
        return;
    }
    // Redis reports every failure of EXEC as EXECABORT.
    let start = if name == "exec" { "-EXECABORT Transaction discarded because of:" } else { "-ERR" };
    assert_eq!(reply, format!("{start} wrong number of arguments for '{name}' command"), "arity {arity}");
}

/// COMMAND INFO returns the arity, flags and key positions that cluster libraries need.
#[test]
fn command_info_returns_key_positions() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    let wanted = [
        ("get", 2, (1, 1, 1)),
        ("set", -3, (1, 1, 1)),
        ("mget", -2, (1, -1, 1)),
        ("mset", -3, (1, -1, 2)),
        ("del", -2, (1, -1, 1)),
        ("exists", -2, (1, -1, 1)),
        ("dyn.get", -2, (1, 1, 1)),
        ("dyn.set", -3, (1, 1, 1)),
        ("ping", -1, (0, 0, 0)),
        ("client", -2, (0, 0, 0)),
    ];
    for (name, arity, keys) in wanted {
        let reply = connection.run(&format!("COMMAND INFO {name}"));
        let fields = reply.items()[0].items();
        let number = |at: usize| fields[at].integer();
        assert_eq!(fields[0].text(), name);
        assert_eq!((number(1), (number(3), number(4), number(5))), (arity, keys), "{name}");
    }
    assert_eq!(connection.run("COMMAND INFO nosuch").to_string(), "[nil]");
}

/// COMMAND DOCS documents every listed command, because redis-cli builds its hints and help from it.
#[test]
fn command_docs_documents_every_command() {
    let cluster = Cluster::single(&[]);
    for protocol in [2, 3] {
        let mut connection = cluster.connect(0);
        connection.done(&format!("HELLO {protocol}"));
        let docs = connection.run("COMMAND DOCS");
        for name in connection.run("COMMAND LIST").items().iter().map(Value::text) {
            let doc = match name.split_once('|') {
                Some((container, _)) => docs.field(container).field("subcommands").field(&name),
                None => docs.field(&name),
            };
            for part in ["summary", "since", "group"] {
                assert!(!doc.field(part).text().is_empty(), "{name} has no {part}");
            }
        }
        let arguments = docs.field("set").field("arguments").items();
        assert!(arguments.len() >= 4, "SET has key, value, condition, get and expiry: {arguments:?}");
        assert_eq!(arguments[0].field("type").text(), "key");
    }
}
