//! Tests that pipelined commands, and commands in one `MULTI`, produce the same replies and data as when they are sent
//! one by one.
//!
//! Random sequences of all commands are sent in each way to clusters of one, three and five nodes. If
//! `COMPAT_ORACLE=host:port` is set, the commands that Redis supports are also sent to that Redis server, which is
//! emptied each time. [`topics`] compares the commands that Redis 7.0 lacks with Redis 8 and Valkey.
//!
//! `DYNAMIS_BATCHES_SECONDS` sets how long the test runs, `DYNAMIS_BATCHES_SEED` selects the first sequence, and
//! `DYNAMIS_BATCHES_NODES` one cluster size.

mod collections;
mod commands;
mod forms;
mod modules;
mod redis_8;
mod row;
mod streams;
mod topics;
mod ways;

use crate::harness::cluster::Cluster;
use crate::harness::random::Random;
use crate::harness::resp::{Value, request};
use crate::harness::table::words;
use commands::{LEFT_OUT, rows};
use forms::{Request, any_request};
use row::Row;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use ways::{Server, Way, difference, send};

/// The default duration of the test in seconds, which the three cluster sizes share.
const SECONDS: u64 = 45;
/// The default first seed, which gives the same sequences in every run.
const SEED: u64 = 1;
/// The test stops after this many failing sequences.
const COMPLAINTS_MAX: usize = 5;
/// The number of attempts to reproduce a failure with a shortened sequence.
const TRIES: usize = 4;
/// The longest sequence.
const COMMANDS_MAX: usize = 16;

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

/// Each new command needs request templates, or a reason for having none.
#[test]
fn every_command_is_sent_or_left_out_for_a_reason() {
    let cluster = Cluster::single(&[]);
    let listed: BTreeSet<String> = cluster.connect(0).run("COMMAND LIST").items().iter().map(Value::text).collect();
    let is_container = |name: &String| listed.iter().any(|other| other.starts_with(&format!("{name}|")));
    let sent: BTreeSet<&str> = rows().map(|row| row.name).collect();
    let left_out: BTreeSet<&str> = LEFT_OUT.iter().map(|(name, _)| *name).collect();
    let missing: Vec<&String> = listed
        .iter()
        .filter(|name| !is_container(name) && !sent.contains(&name[..]) && !left_out.contains(&name[..]))
        .collect();
    assert!(missing.is_empty(), "compat-tests/redis/batches/commands.rs says nothing of {missing:?}");
    let unknown: Vec<&&str> = sent.union(&left_out).filter(|name| !listed.contains(**name)).collect();
    assert!(unknown.is_empty(), "the templates name unknown commands: {unknown:?}");
    let both: Vec<&&str> = sent.intersection(&left_out).collect();
    assert!(both.is_empty(), "these commands are both sent and left out: {both:?}");
}

/// Later commands in a pipeline or MULTI see the effects of earlier ones on the node's counters and clock.
#[test]
fn server_state_reflects_the_earlier_commands_of_a_batch() {
    let cluster = Cluster::single(&[("enable-debug-command", "yes")]);
    let sequence = [
        "SET a 1",
        "DBSIZE",
        "CONFIG RESETSTAT",
        "GET a",
        "GET a",
        "INFO commandstats",
        "DYN.GET a LOCAL",
        // A command that starts after a wait uses the current time.
        "DEBUG SLEEP 0.6",
        "SET b soon PX 500",
        "GET b",
    ];
    for way in [Way::OneWrite, Way::Multi] {
        let mut connection = cluster.connect(0);
        connection.done("FLUSHALL SYNC");
        let requests: Vec<Vec<u8>> = sequence.iter().map(|line| request(&words(line))).collect();
        let replies = send(&mut connection, way, &requests);
        let text = |at: usize| replies[at].text();
        assert_eq!(replies[1].integer(), 1, "{way:?}");
        assert!(text(5).contains("cmdstat_get:calls=2,") && !text(5).contains("cmdstat_set:"), "{way:?}: {}", text(5));
        // A transaction stores nothing before its commit.
        assert_eq!(replies[6].items()[1].to_string(), if way == Way::Multi { "[]" } else { "[\"1\"]" }, "{way:?}");
        assert_eq!(text(9), "soon", "{way:?}");
    }
}

#[test]
fn pipelines_and_transactions_match_commands_sent_one_by_one() {
    let time = Duration::from_secs(variable("DYNAMIS_BATCHES_SECONDS", SECONDS));
    let mut seed = variable("DYNAMIS_BATCHES_SEED", SEED);
    let redis = std::env::var("COMPAT_ORACLE")
        .ok()
        .map(|address| Server { address: address.parse().expect("COMPAT_ORACLE is host:port"), is_redis: true });
    let mut complaints = Vec::new();
    let sizes = match variable("DYNAMIS_BATCHES_NODES", 0) {
        0 => vec![1, 3, 5],
        nodes => vec![nodes as usize],
    };
    for &nodes in &sizes {
        let settings = [("storage-engine", "memory"), ("enable-debug-command", "yes"), ("request-timeout-ms", "10000")];
        let cluster = Cluster::start(nodes, &settings);
        let (first, until) = (seed, Instant::now() + time / sizes.len() as u32);
        while Instant::now() < until && complaints.len() < COMPLAINTS_MAX {
            let at = seed as usize % nodes;
            let server = Server { address: cluster.nodes[at].address, is_redis: false };
            complaints.extend(try_seed(seed, nodes, server, redis));
            seed += 1;
        }
        println!("{nodes} nodes: seeds {first} to {}", seed - 1);
    }
    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
}

/// Runs the sequence of a seed, and describes its failure, if any.
fn try_seed(seed: u64, nodes: usize, server: Server, redis: Option<Server>) -> Option<String> {
    let mut random = Random::new(seed);
    // Half of the sequences use only commands that Redis supports, so that they can be compared with Redis.
    let redis = redis.filter(|_| seed.is_multiple_of(2));
    let allowed = |row: &Row| (nodes == 1 || !row.one_node) && (redis.is_none() || row.not_redis.is_none());
    let sequence: Vec<Request> =
        (0..2 + random.below(COMMANDS_MAX - 1)).map(|_| any_request(&mut random, allowed)).collect();
    let protocol = *random.pick(&[2, 3]);
    let wrong = |sequence: &[Request]| complaint(sequence, protocol, server, redis);
    let first = wrong(&sequence)?;
    let (shorter, complaint) = shrink(sequence, first, wrong);
    let lines: Vec<String> = shorter.iter().map(|request| format!("  {}", request.text())).collect();
    let head = format!("seed {seed} (DYNAMIS_BATCHES_SEED), {nodes} nodes, RESP{protocol}: {complaint}");
    Some(format!("{head}\n{}", lines.join("\n")))
}

/// Describes the first difference between the ways of sending a sequence, if any.
fn complaint(sequence: &[Request], protocol: u8, server: Server, redis: Option<Server>) -> Option<String> {
    let right = server.run(Way::OneByOne, sequence, protocol);
    if let Some(redis) = redis
        && let Some(difference) = difference(sequence, &redis.run(Way::OneByOne, sequence, protocol), &right)
    {
        return Some(format!("unlike Redis, {difference}"));
    }
    let has = |names: &[&str]| sequence.iter().any(|request| names.contains(&request.row.name));
    // `EXEC` refuses these, because it could not undo them.
    let is_refused = has(&["swapdb", "dyn.set", "dyn.del", "dyn.restore"])
        || has(&["function|delete", "function|flush", "function|load", "function|restore"]);
    // These describe what the node has stored, which excludes the writes of their transaction.
    let is_blind = sequence.iter().any(|Request { row, .. }| {
        ["info", "debug", "cluster"].iter().any(|prefix| row.name.starts_with(prefix))
            || (row.name == "dyn.get" && row.one_node)
    });
    [Way::OneWrite, Way::Multi, Way::PartlyMulti].into_iter().take(if is_refused || is_blind { 1 } else { 3 }).find_map(
        |way| {
            let difference = difference(sequence, &right, &server.run(way, sequence, protocol));
            difference.map(|difference| format!("{way:?} and not one by one: {difference}"))
        },
    )
}

/// Shrinks a failing sequence, and returns it with the description of its failure.
fn shrink(
    mut sequence: Vec<Request>,
    mut complaint: String,
    wrong: impl Fn(&[Request]) -> Option<String>,
) -> (Vec<Request>, String) {
    // Later requests go first, because they may depend on earlier ones.
    for at in (0..sequence.len()).rev() {
        let mut shorter = sequence.clone();
        shorter.remove(at);
        // A failure may be intermittent, so each candidate runs several times.
        if let Some(found) = (0..TRIES).find_map(|_| wrong(&shorter)) {
            (sequence, complaint) = (shorter, found);
        }
    }
    (sequence, complaint)
}
