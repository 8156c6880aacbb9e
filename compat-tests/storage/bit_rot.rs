//! Flipped bytes in a node's files are counted and repaired, whether a client, a start or the scrub finds them.

use crate::harness::cluster::Cluster;
use crate::harness::disk::written_bytes;
use crate::harness::node::Node;
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value};
use crate::harness::{info, wait};
use crate::storage::transfers::Transfers;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const STRINGS: usize = 2000;
const BLOBS: usize = 4;
const FIELDS: usize = 1500;

/// Small memtables, so that most data is in tables. The scrub is off until a test turns it on.
const SETTINGS: [(&str, &str); 3] =
    [("memtable-bytes", "256kb"), ("scrub-interval-ms", "0"), ("request-timeout-ms", "10000")];

fn string(number: usize) -> String {
    format!("{number:08}").repeat(12)
}

fn blob(number: usize) -> String {
    format!("blob-{number}:").repeat(10_000)
}

/// Every fifth string is deleted after it was flushed.
fn is_deleted(number: usize) -> bool {
    number.is_multiple_of(5)
}

fn pipeline(connection: &mut Connection, requests: impl Iterator<Item = String>) -> Vec<Value> {
    let requests: Vec<String> = requests.collect();
    let mut replies = Vec::new();
    for chunk in requests.chunks(100) {
        chunk.iter().for_each(|request| connection.send(&request.split(' ').collect::<Vec<_>>()).unwrap());
        replies.extend(chunk.iter().map(|_| connection.receive().unwrap()));
    }
    replies
}

/// Writes overwritten and deleted strings, blobs and a paged hash. The last writes stay in the log.
fn fill(cluster: &Cluster) {
    let stale = (0..STRINGS).map(|number| format!("SET k{number} {}", "stale".repeat(20)));
    let blobs = (0..BLOBS).map(|number| format!("SET blob{number} {}", blob(number)));
    let fields = (0..FIELDS / 100).map(|batch| {
        (batch * 100..batch * 100 + 100).fold("HSET hash".to_owned(), |all, at| format!("{all} f{at} {}", string(at)))
    });
    let current = (0..STRINGS).rev().map(|number| match is_deleted(number) {
        true => format!("DEL k{number}"),
        false => format!("SET k{number} {}", string(number)),
    });
    // Compaction would compress the values that the tests search for, and reaping would rewrite records.
    for node in 0..cluster.nodes.len() {
        cluster.connect(node).done("DYN.BACKGROUND PAUSE compaction");
        cluster.connect(node).done("DYN.BACKGROUND PAUSE reap");
    }
    let mut connection = cluster.connect(0);
    let replies = pipeline(&mut connection, stale.chain(blobs).chain(fields).chain(current));
    assert_eq!(replies.iter().find(|reply| reply.is_error()), None);
    let has_last = |path: &PathBuf| {
        std::fs::read(path).is_ok_and(|table| memchr::memmem::find(&table, string(STRINGS - 1).as_bytes()).is_some())
    };
    let is_flushed = |node: &Node| files(&node.dir.join("objects/sstables")).iter().any(has_last);
    wait::until("the highest key is flushed", 20, || cluster.nodes.iter().all(is_flushed));
    // A later write-back of the hash could fill the memtable, and its flush would take the last writes out of the log.
    info::wait_until_written_back(cluster);
    fill_log(cluster);
}

fn fill_log(cluster: &Cluster) {
    let mut connection = cluster.connect(0);
    (1..20).filter(|at| !is_deleted(*at)).for_each(|at| drop(connection.done(&format!("SET k{at} {}", string(at)))));
}

/// The keys of strings and blobs, with the values that they should have.
fn expected() -> impl Iterator<Item = (String, Option<String>)> {
    let strings = (0..STRINGS).map(|number| (format!("k{number}"), (!is_deleted(number)).then(|| string(number))));
    strings.chain((0..BLOBS).map(|number| (format!("blob{number}"), Some(blob(number)))))
}

/// Whether a node's own copies are all correct.
fn is_correct(cluster: &Cluster, node: usize) -> bool {
    let mut connection = cluster.connect(node);
    let replies = pipeline(&mut connection, expected().map(|(key, _)| format!("DYN.GET {key} LOCAL")));
    let is_right = |(reply, (_, value)): (&Value, (String, Option<String>))| {
        !reply.is_error() && reply.items()[1].items().iter().map(Value::text).eq(value)
    };
    replies.iter().zip(expected()).all(is_right) && has_hash(&mut connection)
}

/// With R 1, a node that has the hash answers from its own copy.
fn has_hash(connection: &mut Connection) -> bool {
    connection.done("DYN.QUORUM R 1");
    let reply = connection.run("HVALS hash");
    let mut values: Vec<String> = if reply.is_error() { &[] } else { reply.items() }.iter().map(Value::text).collect();
    values.sort();
    values.into_iter().eq((0..FIELDS).map(string))
}

/// Reads every key at R 1, and returns the errors. Any other reply must be correct.
fn errors_of_reads(cluster: &Cluster, node: usize) -> Vec<(String, String)> {
    let mut connection = cluster.connect(node);
    connection.done("DYN.QUORUM R 1");
    let replies = pipeline(&mut connection, expected().map(|(key, _)| format!("GET {key}")));
    let mut errors = Vec::new();
    for (reply, (key, value)) in replies.iter().zip(expected()) {
        match reply {
            _ if reply.is_error() => errors.push((key, reply.error().to_owned())),
            Value::Bulk(_) => assert!(Some(reply.text()) == value, "{key} has a wrong value"),
            _ => assert!(value.is_none(), "{key} is reported as absent"),
        }
    }
    errors
}

/// The files below `folder`, sorted by descending size.
fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<PathBuf> =
        entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    found.sort_by_cached_key(|path| std::cmp::Reverse(size(path)));
    found
}

fn size(path: &Path) -> usize {
    written_bytes(path).unwrap_or(0) as usize
}

fn flip(path: &Path, at: usize) {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).unwrap(), [0]);
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 0x5a], at as u64).unwrap();
    println!("flipped byte {at} of {}", path.display());
}

/// Flips a byte in each table of one of fjall's keyspaces. A table that a compaction has replaced stays on the disk for a
/// while, so any single one may be garbage.
fn flip_tables(dir: &Path, keyspace: u8) {
    files(&dir.join(format!("objects/keyspaces/{keyspace}/tables"))).iter().for_each(|table| flip(table, 40));
}

/// Flips a byte in the last occurrence of `text` in the files of a folder.
fn flip_text(dir: &Path, folder: &str, text: &str) {
    let find = |path: PathBuf| Some((memchr::memmem::rfind(&std::fs::read(&path).ok()?, text.as_bytes())?, path));
    let (at, path) =
        files(&dir.join(folder)).into_iter().filter_map(find).max_by_key(|(_, path)| path.clone()).expect(text);
    flip(&path, at + text.len() / 2);
}

/// Runs the scrub until it has finished a pass that began after this call.
fn scrub(cluster: &Cluster, node: usize) {
    let passes = info::number(cluster, node, "scrubs_completed");
    cluster.connect(node).done("CONFIG SET scrub-interval-ms 1");
    wait::until("the scrub finishes", 30, || info::number(cluster, node, "scrubs_completed") >= passes + 2);
    cluster.connect(node).done("CONFIG SET scrub-interval-ms 0");
}

fn wait_until_correct(cluster: &Cluster, node: usize) {
    wait::until("the node's copies are correct", 30, || {
        info::number(cluster, node, "rebuilding") == 0 && is_correct(cluster, node)
    });
}

fn three_filled() -> Cluster {
    let cluster = Cluster::start(3, &SETTINGS);
    cluster.set_policy(0, 0, "N 3 R 2 W 3");
    fill(&cluster);
    cluster
}

/// For each of these path prefixes, stops node 2, flips a byte in a file with that prefix, and starts the node again.
fn heals(seed: u64, prefixes: &[&[&str]]) {
    let seed = std::env::var("BIT_ROT_SEED").map_or(seed, |seed| seed.parse().unwrap());
    let (mut cluster, mut random) = (three_filled(), Random::new(seed));
    let dir = cluster.nodes[2].dir.clone();
    // Transactions could flush or replace the log and the metadata before their damage is found.
    let transfers = prefixes[0][0].starts_with("objects/sstables").then(|| Transfers::start(&cluster));
    for round in prefixes {
        fill_log(&cluster);
        cluster.nodes[2].sigterm();
        let mut tables = Vec::new();
        for prefix in *round {
            // If an earlier round destroyed a blob's record, the rebuild has stored the value again. The old copy is
            // garbage that nothing reads, so the flip must hit the newest copy.
            if *prefix == "objects/blobs/" {
                flip_text(&dir, prefix, &blob(random.below(BLOBS)));
                continue;
            }
            let is_of_kind = |path: &&PathBuf| path.strip_prefix(&dir).unwrap().to_str().unwrap().starts_with(prefix);
            let all = files(&dir);
            let path = all.iter().find(is_of_kind).unwrap_or_else(|| panic!("there is no {prefix}"));
            flip(path, random.below(size(path)));
            if ["objects/sstables/", "objects/keyspaces/2/tables/"].contains(prefix) {
                tables.push((path.clone(), std::fs::read(path).unwrap()));
            }
        }
        cluster.nodes[2].restart();
        (0..3).for_each(|node| cluster.wait_until_reachable(node, &[0, 1, 2]));
        errors_of_reads(&cluster, 2);
        scrub(&cluster, 2);
        assert!(info::number(&cluster, 2, "records_damaged") > 0, "{round:?} is not counted");
        // The scrub only marks a damaged table. If the node stopped before replacing the table, the next scrub would
        // find the same damage again.
        let is_replaced = |(path, damaged): &(PathBuf, Vec<u8>)| std::fs::read(path).ok().as_ref() != Some(damaged);
        wait::until("the damaged tables are replaced", 30, || tables.iter().all(is_replaced));
        wait_until_correct(&cluster, 2);
    }
    transfers.into_iter().for_each(|transfers| transfers.finish(&cluster));
    // After a restart no cache hides what is on the disk.
    cluster.nodes[2].sigterm();
    cluster.nodes[2].restart();
    scrub(&cluster, 2);
    assert_eq!(info::number(&cluster, 2, "records_damaged"), 0, "damage remains");
    (0..3).for_each(|node| wait_until_correct(&cluster, node));
    assert!(!files(&dir).iter().any(|path| path.to_string_lossy().contains("corrupt")), "the store was set aside");
}

#[test]
fn tables_and_blobs_are_repaired() {
    heals(1, &[&["objects/sstables/"], &["objects/blobs/"], &["objects/sstables/", "objects/sstables/manifest"]]);
}

#[test]
fn the_log_and_the_small_files_are_repaired() {
    heals(2, &[&["objects/log/"], &["identity", "cluster", "lease", "mark", "clean", "protected", "seen"]]);
}

/// Keyspace 0 is fjall's own, and keyspace 2 is the metadata.
#[test]
fn the_metadata_is_repaired() {
    heals(3, &[&["objects/keyspaces/2/tables/"], &["objects/keyspaces/2/current"], &["objects/keyspaces/0/tables/"]]);
}

#[test]
fn the_scrub_finds_damage_in_unread_data() {
    let mut cluster = three_filled();
    let dir = cluster.nodes[2].dir.clone();
    scrub(&cluster, 2);
    assert_eq!(info::number(&cluster, 2, "records_damaged"), 0);
    flip_text(&dir, "objects/sstables", &string(FIELDS / 2));
    flip_text(&dir, "objects/blobs", &blob(1));
    flip_text(&dir, "objects/log", &string(19));
    flip_tables(&dir, 2);
    flip(&dir.join("identity"), 20);
    scrub(&cluster, 2);
    wait::until("all five are counted", 10, || info::number(&cluster, 2, "records_damaged") >= 5);
    wait::until("the slots are rebuilt", 30, || {
        info::number(&cluster, 2, "disk_losses") >= 2 && info::number(&cluster, 2, "rebuilding") == 0
    });
    cluster.nodes[2].kill9();
    cluster.nodes[2].restart();
    scrub(&cluster, 2);
    wait_until_correct(&cluster, 2);
    assert_eq!(info::number(&cluster, 2, "records_damaged"), 0, "damage remains");
}

#[test]
fn a_single_node_names_the_lost_slots_and_serves_the_rest() {
    let mut cluster = Cluster::single(&SETTINGS);
    fill(&cluster);
    let dir = cluster.nodes[0].dir.clone();
    cluster.nodes[0].sigterm();
    flip_text(&dir, "objects/sstables", &string(STRINGS - 1));
    flip_text(&dir, "objects/blobs", &blob(1));
    flip_text(&dir, "objects/log", &string(19));
    flip_tables(&dir, 2);
    cluster.nodes[0].restart();
    errors_of_reads(&cluster, 0);
    scrub(&cluster, 0);
    let damaged = [format!("k{}", STRINGS - 1), "blob1".to_owned(), "k19".to_owned()];
    for _ in 0..2 {
        let errors = wait::found("the errors name the lost slots", 20, || {
            let errors = errors_of_reads(&cluster, 0);
            let is_named = |key: &String| errors.iter().any(|(other, error)| other == key && error.contains("slots"));
            damaged.iter().all(is_named).then_some(errors)
        });
        // A lost block spans many slots if its table has few keys, which depends on when the memtable was flushed.
        assert!(errors.len() < STRINGS / 2, "{} keys are refused", errors.len());
        cluster.nodes[0].kill9();
        cluster.nodes[0].restart();
    }
    wait::until("the loss is known again", 20, || info::number(&cluster, 0, "lost_slots") > 0);
    cluster.connect(0).done("DYN.ACCEPTLOSS");
    for key in &damaged {
        let reply = wait::found("the slot is served again", 20, || {
            Some(cluster.connect(0).run(&format!("EXISTS {key}"))).filter(|reply| !reply.is_error())
        });
        assert_eq!(reply.integer(), 0, "an older version of {key} is back");
    }
}

/// Keyspace 1 holds the hints. A fallback node gives a copy back only after a home node has acknowledged it.
#[test]
fn copies_whose_hints_are_damaged_still_reach_their_home_node() {
    let mut cluster = Cluster::start(4, &SETTINGS);
    cluster.nodes[3].sigterm();
    (0..3).for_each(|node| cluster.wait_until_reachable(node, &[0, 1, 2]));
    // A pipeline would run as a transaction, which leaves no hints.
    let mut connection = cluster.connect(0);
    for number in 0..600 {
        connection.done(&format!("SET k{number} {}", string(number).repeat(10)));
    }
    let hints = cluster.nodes[2].dir.join("objects/keyspaces/1/tables");
    wait::until("hints are flushed", 10, || files(&hints).first().is_some_and(|table| size(table) > 0));
    let taken = info::number(&cluster, 2, "hints_pending");
    flip_tables(&cluster.nodes[2].dir, 1);
    scrub(&cluster, 2);
    wait::until("the hints are dropped", 10, || info::number(&cluster, 2, "records_damaged") > 0);
    cluster.nodes[3].restart();
    wait::until("all copies are handed off", 30, || {
        let number = |name| info::number(&cluster, 2, name);
        number("copies_given_back") >= taken && number("hints_pending") == 0 && number("hints_homes_marked") == 0
    });
    assert_eq!(info::number(&cluster, 2, "disk_losses"), 0);
}

/// The row of the scrub in DYN.BACKGROUND, after a subcommand.
fn steer(cluster: &Cluster, subcommand: &str) -> Value {
    cluster.connect(0).done(&format!("DYN.BACKGROUND {subcommand}"))
}

#[test]
fn the_scrub_can_be_controlled_and_resumes_after_a_restart() {
    let mut cluster = Cluster::single(&SETTINGS);
    let replies =
        pipeline(&mut cluster.connect(0), (0..120).map(|number| format!("SET blob{number} {}", blob(number))));
    assert!(!replies.iter().any(Value::is_error));
    steer(&cluster, "RATE scrub 1mb");
    cluster.connect(0).done("CONFIG SET scrub-interval-ms 1");
    let percent_left = |cluster: &Cluster| {
        let backlog = steer(cluster, "RATE scrub 1mb").field("backlog").clone();
        if let Value::Integer(percent) = backlog { percent } else { 0 }
    };
    wait::until("the scrub is under way", 20, || (1..35).contains(&percent_left(&cluster)));
    assert_eq!(steer(&cluster, "PAUSE scrub").field("state").text(), "paused");
    assert_eq!(info::number(&cluster, 0, "scrubs_completed"), 0);
    cluster.nodes[0].kill9();
    cluster.nodes[0].restart();
    wait::until("the position is restored", 10, || (1..50).contains(&percent_left(&cluster)));
    // No new pass is due with this interval, so only the resumed pass can complete.
    cluster.connect(0).done("CONFIG SET scrub-interval-ms 86400000");
    steer(&cluster, "RATE scrub 0");
    wait::until("the pass ends", 20, || info::number(&cluster, 0, "scrubs_completed") == 1);
}
