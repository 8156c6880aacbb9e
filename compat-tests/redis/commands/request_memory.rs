//! No request can take more memory than `request_bytes_max`: it is answered with `OOM`, and the node keeps serving.

mod every_command;

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::{info, wait};

const MIB: usize = 1 << 20;

/// The most that one request may use: an eighth of a small container's memory.
const LIMIT: usize = 8 * MIB;

/// How much a node's peak memory may grow in a test: its caches and write buffers fill, too.
const GROWTH_MAX: usize = 160 * MIB;

/// Just below the size at which a value gets its own share of the memory budget.
const SMALL_BYTES: usize = 60_000;

/// Nodes that size their budgets for a container of 64 MiB; `None` where the test may not mount a cgroup file.
fn start(nodes: usize) -> Option<Cluster> {
    if !std::process::Command::new("unshare").args(["--mount", "true"]).status().is_ok_and(|status| status.success()) {
        return crate::harness::skipped("a private mount namespace", "run it as root");
    }
    let mut cluster = Cluster::prepared(nodes, &[("cache-bytes", "16mb"), ("request-timeout-ms", "20000")], None);
    cluster.nodes.iter_mut().for_each(|node| node.memory_limit = Some(("memory.max", 8 * LIMIT as u64)));
    cluster.start_all();
    Some(cluster)
}

/// The highest peak memory among the nodes.
fn peak_bytes(cluster: &Cluster) -> usize {
    let of = |pid: u32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the node runs");
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the node runs");
        line.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") * 1024
    };
    cluster.nodes.iter().map(|node| of(node.pid())).max().unwrap_or_default()
}

/// The arguments of `line`, followed by many repetitions of those of `repeated`.
fn repeating(line: &str, repeated: &str, times: usize) -> Vec<String> {
    let repeated = std::iter::repeat_n(repeated.split(' '), times).flatten();
    line.split(' ').chain(repeated).map(str::to_owned).collect()
}

/// Sends all requests at once, and returns their replies.
fn pipeline(connection: &mut Connection, requests: &[Vec<String>]) -> Vec<Value> {
    let bytes: Vec<u8> = requests.iter().flat_map(|words| request(words)).collect();
    let mut socket = connection.socket().try_clone().expect("a second handle");
    std::thread::scope(|scope| {
        scope.spawn(move || std::io::Write::write_all(&mut socket, &bytes).expect("the node reads"));
        requests.iter().map(|_| connection.receive().expect("the node replies")).collect()
    })
}

/// Runs a request many times in one transaction, and returns the reply to EXEC.
fn transaction(connection: &mut Connection, words: &[String], times: usize) -> Value {
    let mut requests = vec![vec!["MULTI".to_owned()]];
    requests.extend(std::iter::repeat_n(words.to_vec(), times));
    requests.push(vec!["EXEC".to_owned()]);
    pipeline(connection, &requests).pop().expect("EXEC is answered")
}

fn is_oom(reply: &Value) -> bool {
    matches!(reply, Value::Error(line) if line.starts_with("OOM "))
}

fn wait_until_nothing_is_held(cluster: &Cluster) {
    wait::until("no memory is held", 10, || info::total(cluster, "large_values_bytes") == 0);
}

/// A payload of 70 KB that unpacks to a list of three million numbers.
fn compressed_list() -> Vec<u8> {
    const RUNS: usize = 22_727;
    let length = |length: usize| [&[0x80][..], &(length as u32).to_be_bytes()].concat();
    let packed = [&b"\x07\0\0\0\0\0\0\x01\x01"[..], &b"\xe0\xff\x01".repeat(RUNS), b"\0\xff"].concat();
    let mut payload = [&b"\x12\x01\x02\xc3"[..], &length(packed.len()), &length(9 + RUNS * 264), &packed].concat();
    payload.extend([10, 0]);
    let checksum = crc::Crc::<u64>::new(&crc::CRC_64_REDIS).checksum(&payload);
    [payload, checksum.to_le_bytes().to_vec()].concat()
}

/// Small requests that multiply stored data, through a home node of the keys and through another node.
#[test]
fn a_request_beyond_the_limit_gets_oom_and_changes_nothing() {
    let Some(cluster) = start(2) else { return };
    let mut connection = cluster.connect(0);
    connection.done("DYN.DATABASE 0 N 1 R 1 W 1 SLOPPY no");
    let numbers = (0..2000).map(|number| number.to_string()).collect::<Vec<_>>().join(" ");
    connection.done(&format!("SADD set {numbers}"));
    connection.done(&format!("RPUSH list {numbers}"));
    connection.done(&format!("RPUSH zeros {}", "0 ".repeat(2000)));
    connection.ask(&["MSET", "small", &"v".repeat(SMALL_BYTES), "large", &"v".repeat(MIB), "0", &"v".repeat(MIB)]);
    connection.ask(&["HSET", "hash", "field", &"v".repeat(MIB)]);
    let before = peak_bytes(&cluster);
    for at in 0..2 {
        let mut connection = cluster.connect(at);
        for words in [
            repeating("ZUNION 1500", "set", 1500),
            repeating("ZUNIONSTORE out 1500", "set", 1500),
            repeating("SORT list", "GET #", 3000),
            repeating("SORT zeros STORE out", "GET *", 1),
            repeating("HMGET hash", "field", 1000),
            repeating("MGET", "small", 10_000),
            repeating("MGET", "large", 500),
            repeating("EXISTS", "k", 500_000),
            repeating("SETRANGE out 500000000", "x", 1),
            repeating("SETBIT out 4000000000", "1", 1),
            repeating("SRANDMEMBER set", "-900000", 1),
            repeating("COMMAND DOCS", "acl", 20_000),
        ] {
            let reply = connection.ask(&words);
            assert!(is_oom(&reply), "{:?} at node {at}: {:.100}", &words[..3], reply.to_string());
        }
        assert_eq!(connection.ask(&repeating("SUNION", "set", 1500)).items().len(), 2000, "a set is read once");
        for option in ["REPLACE", "ABSTTL"] {
            let reply = connection.ask(&[&b"RESTORE"[..], b"out", b"0", &compressed_list(), option.as_bytes()]);
            assert!(is_oom(&reply), "RESTORE {option}: {reply}");
        }
        let queue = transaction(&mut connection, &repeating("INCR", "out", 1), 20_000);
        assert!(queue.error().starts_with("EXECABORT "), "{queue}");
        let copies = transaction(&mut connection, &repeating("HGET hash", "field", 1), 500);
        assert!(copies.items().iter().any(is_oom) && !copies.items().iter().all(is_oom));
        assert_eq!(connection.run("EXISTS out").integer(), 0);
    }
    let growth = peak_bytes(&cluster) - before;
    assert!(growth < GROWTH_MAX, "the peak memory grew by {} MiB", growth / MIB);
    wait_until_nothing_is_held(&cluster);
}

/// The limit applies to each request, so a pipeline may need many times as much.
#[test]
fn a_pipeline_beyond_the_limit_is_answered_in_full() {
    let Some(cluster) = start(1) else { return };
    let mut connection = cluster.connect(0);
    connection.ask(&["SET", "small", &"v".repeat(SMALL_BYTES)]);
    connection.ask(&["RPUSH", "list", &"v".repeat(MIB / 2), "v"]);
    for (line, times) in [
        ("SETRANGE key:{} 1000000 x", 30),
        ("DUMP key:{}", 30),
        ("GETRANGE small {} -1", 400),
        ("LRANGE list 0 {}", 60),
        ("COMMAND DOCS", 60),
    ] {
        let words = |at: usize| line.replace("{}", &at.to_string()).split(' ').map(str::to_owned).collect();
        let requests: Vec<Vec<String>> = (0..times).map(words).collect();
        let replies = pipeline(&mut connection, &requests);
        assert_eq!(replies.iter().find(|reply| reply.is_error()), None, "{line}");
    }
    wait_until_nothing_is_held(&cluster);
}

/// KEYS holds its whole reply in memory; SCAN does not.
#[test]
fn keys_gets_oom_where_its_reply_exceeds_the_limit() {
    let Some(cluster) = start(1) else { return };
    let mut connection = cluster.connect(0);
    let set = |at: usize| vec!["SET".to_owned(), format!("{at}:{}", "k".repeat(30_000)), "v".to_owned()];
    assert!(!pipeline(&mut connection, &(0..450).map(set).collect::<Vec<_>>()).iter().any(Value::is_error));
    assert!(is_oom(&connection.run("KEYS *")));
    assert_eq!(connection.run("KEYS 7:*").items().len(), 1);
}

/// A home node that has no memory for a forwarded read is not down, so a fallback node must not answer for it.
#[test]
fn a_key_never_looks_absent_when_its_home_node_is_short_of_memory() {
    let Some(cluster) = start(2) else { return };
    let mut connection = cluster.connect(0);
    connection.done("DYN.DATABASE 0 N 1 R 1 W 1");
    let members = (0..8000).map(|number| number.to_string()).collect::<Vec<_>>().join(" ");
    let reads: Vec<Vec<String>> = (0..12).map(|set| vec!["SMEMBERS".to_owned(), format!("{{a}}{set}")]).collect();
    for read in &reads {
        connection.done(&format!("SADD {} {members}", read[1]));
    }
    for at in 0..2 {
        let replies = pipeline(&mut cluster.connect(at), &reads);
        assert_eq!(replies.iter().map(|reply| reply.items().len()).collect::<Vec<_>>(), [8000; 12], "node {at}");
    }
}
