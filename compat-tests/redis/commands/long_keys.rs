//! Tests keys that are too long to store: reads find nothing, writes return an error, and the connection stays usable.

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};

/// The error for every write of such a key.
const TOO_LONG: &str = "-ERR key is longer than 32768 bytes; nothing was changed; use a shorter key";

/// Requests with the long key in place of `L` and another in place of `M`, and their replies. `short` holds `v`.
const ROWS: &[(&str, &str)] = &[
    ("GET L", "nil"),
    ("STRLEN L", ":0"),
    ("EXISTS L short L M", ":1"),
    ("TYPE L", "+none"),
    ("TTL L", ":-2"),
    ("MGET short L M short", "[\"v\", nil, nil, \"v\"]"),
    ("GETRANGE L 0 -1", "\"\""),
    ("BITCOUNT L", ":0"),
    ("DUMP L", "nil"),
    ("OBJECT ENCODING L", "nil"),
    ("MEMORY USAGE L", "nil"),
    ("DEL L M", ":0"),
    ("UNLINK L", ":0"),
    ("GETDEL L", "nil"),
    ("GETEX L EX 100", "nil"),
    ("EXPIRE L 100", ":0"),
    ("PERSIST L", ":0"),
    ("DYN.GET L", "[nil, []]"),
    ("DYN.GET L LOCAL", "[nil, []]"),
    ("RENAME L other", "-ERR no such key"),
    ("RENAME L M", "-ERR no such key"),
    ("COPY L other", ":0"),
    ("MOVE L 5", ":0"),
    ("SCAN 0 COUNT 100 MATCH L", "[\"0\", []]"),
    ("KEYS L", "[]"),
    ("SET L v", TOO_LONG),
    ("SET L v NX", TOO_LONG),
    ("SET L v XX", "nil"),
    ("SETNX L v", TOO_LONG),
    ("SETEX L 10 v", TOO_LONG),
    ("GETSET L v", TOO_LONG),
    ("APPEND L v", TOO_LONG),
    ("SETRANGE L 1 v", TOO_LONG),
    ("SETBIT L 1 1", TOO_LONG),
    ("INCR L", TOO_LONG),
    ("INCRBYFLOAT L 1", TOO_LONG),
    ("MSET other v L v", TOO_LONG),
    ("MSETNX other v L v", TOO_LONG),
    ("EXISTS other", ":0"),
    ("DYN.SET L v", TOO_LONG),
    ("DYN.DEL L", TOO_LONG),
    ("RENAME short L", TOO_LONG),
    ("COPY short L", TOO_LONG),
    ("BITOP NOT L short", TOO_LONG),
    ("GET short", "\"v\""),
];

/// The arguments of a row, with long keys of the given length.
fn words(row: &str, bytes: usize) -> Vec<Vec<u8>> {
    let word = |word: &str| match word {
        "L" => vec![b'l'; bytes],
        "M" => [&vec![b'l'; bytes - 1][..], b"m"].concat(),
        word => word.as_bytes().to_vec(),
    };
    row.split(' ').map(word).collect()
}

fn ask(connection: &mut Connection, row: &str, bytes: usize) -> String {
    connection.ask(&words(row, bytes)).to_string()
}

/// Every command on an oversized key gets a reply, on home nodes and others, and inside and outside a transaction.
#[test]
fn keys_that_are_too_long_are_answered() {
    let cluster = Cluster::start(4, &[("storage-engine", "memory")]);
    cluster.connect(0).done("SET short v");
    for (node, bytes) in [(0, 32_769), (1, 65_536), (2, 100_000), (3, 3_000_000)] {
        let connection = &mut cluster.connect(node);
        for (row, wanted) in ROWS {
            assert_eq!(ask(connection, row, bytes), *wanted, "{row} with {bytes} bytes");
        }
        assert_eq!(ask(connection, "WATCH L", bytes), "+OK");
        assert_eq!(connection.run("MULTI").to_string(), "+OK");
        let queued = ROWS.iter().filter(|(row, _)| !row.starts_with("DYN.SET") && !row.starts_with("DYN.DEL"));
        queued.clone().for_each(|(row, _)| assert_eq!(ask(connection, row, bytes), "+QUEUED", "{row}"));
        let wanted: Vec<&str> = queued.map(|(_, wanted)| *wanted).collect();
        assert_eq!(connection.run("EXEC").to_string(), format!("[{}]", wanted.join(", ")), "{bytes} bytes");
    }
    let explained = cluster.connect(0).ask(&words("DYN.EXPLAIN L", 70_000));
    assert!(!explained.is_error() && matches!(explained, Value::Array(_)), "{explained}");
}

/// A key of the maximum length works like any other.
#[test]
fn the_longest_key_is_stored() {
    let cluster = Cluster::single(&[]);
    let connection = &mut cluster.connect(0);
    for (row, wanted) in [("SET L v", "+OK"), ("GET L", "\"v\""), ("RENAME L M", "+OK"), ("DEL M", ":1")] {
        assert_eq!(ask(connection, row, 32_768), wanted, "{row}");
    }
}
