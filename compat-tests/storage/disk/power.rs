//! Cuts the power of nodes with default settings. Every acknowledged write must survive, and so must every value that a
//! read has returned.

use super::{NOTICED_SECONDS, RECOVERY_SECONDS};
use crate::harness::cluster::Cluster;
use crate::harness::disk::{BadDisk, Gone};
use crate::harness::info::number as info;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::Duration;

/// Long enough that several fsyncs are always in flight, and that most reads meet a write which is not durable yet.
const FSYNC_MS: u64 = 20;

/// A number that only grows. Its writer replaces `#` with the next value, and `K` stands for the key.
struct Register {
    write: &'static [&'static [&'static str]],
    read: &'static [&'static str],
}

const REGISTERS: [Register; 8] = [
    Register { write: &[&["SET", "K", "#"]], read: &["GET", "K"] },
    Register { write: &[&["INCR", "K"]], read: &["MGET", "K", "{K}other"] },
    // Each record spans several pages, so that a hole can lie in front of an intact one.
    Register { write: &[&["HSET", "K", "number", "#", "padding", "PADDING"]], read: &["HGET", "K", "number"] },
    Register { write: &[&["RPUSH", "K", "PADDING"]], read: &["LLEN", "K"] },
    Register { write: &[&["XADD", "K", "*", "number", "#"]], read: &["XLEN", "K"] },
    Register { write: &[&["MULTI"], &["SET", "K", "#"], &["SET", "{K}2", "#"], &["EXEC"]], read: &["GET", "{K}2"] },
    Register {
        write: &[&["EVAL", "return redis.call('SET', KEYS[1], ARGV[1])", "1", "K", "#"]],
        read: &["EVAL", "return redis.call('GET', KEYS[1])", "1", "K"],
    },
    // A write that changes nothing shows the value too.
    Register { write: &[&["SET", "K", "#"]], read: &["SET", "K", "0", "NX", "GET"] },
];

/// Sends a command of a register. Returns `None` for an error or a broken connection.
fn ask(connection: &mut Connection, words: &[&str], register: usize, number: i64) -> Option<Value> {
    let fill = |word: &&str| match *word {
        "#" => number.to_string(),
        "PADDING" => format!("{number:>5000}"),
        "K" | "{K}2" | "{K}other" => word.replace('K', &format!("register{register}")),
        _ => (*word).to_owned(),
    };
    let words: Vec<String> = words.iter().map(fill).collect();
    connection.try_ask(&Vec::from_iter(words.iter().map(String::as_str))).ok().filter(|reply| !reply.is_error())
}

fn read(connection: &mut Connection, register: usize) -> Option<i64> {
    fn number(reply: &Value) -> i64 {
        match reply {
            Value::Integer(number) => *number,
            Value::Bulk(_) => reply.text().parse().expect("a register holds a number"),
            Value::Array(items) => number(&items[0]),
            _ => 0,
        }
    }
    ask(connection, REGISTERS[register].read, register, 0).as_ref().map(number)
}

/// The highest value of each register that a client has been promised, by an acknowledgement or by a read.
#[derive(Default)]
struct Promises {
    highest: [AtomicI64; REGISTERS.len()],
    is_over: AtomicBool,
}

impl Promises {
    /// Writes until the first failure, after which the register's value is unknown.
    fn write(&self, address: SocketAddr, register: usize, mut number: i64) -> Option<()> {
        let mut connection = Connection::open(address).ok()?;
        while !self.is_over.load(SeqCst) {
            number += 1;
            for words in REGISTERS[register].write {
                ask(&mut connection, words, register, number)?;
            }
            self.highest[register].fetch_max(number, SeqCst);
        }
        Some(())
    }

    fn read(&self, address: SocketAddr, register: usize) -> Option<()> {
        let mut connection = Connection::open(address).ok()?;
        while !self.is_over.load(SeqCst) {
            self.highest[register].fetch_max(read(&mut connection, register)?, SeqCst);
            std::thread::sleep(Duration::from_millis(2));
        }
        Some(())
    }
}

/// Runs the load until `fault` has returned, then restarts the nodes that it has stopped and checks every register.
fn check_after(cluster: &mut Cluster, disks: &[BadDisk], fault: impl FnOnce(&mut Cluster)) {
    let (promises, addresses) = (&Promises::default(), Vec::from_iter(cluster.nodes.iter().map(|node| node.address)));
    let first = read_all(cluster, 0);
    disks.iter().for_each(|disk| disk.slow(FSYNC_MS));
    std::thread::scope(|scope| {
        for (register, number) in first.iter().copied().enumerate() {
            let [writer, reader] = [register, register + 1].map(|at| addresses[at % addresses.len()]);
            scope.spawn(move || promises.write(writer, register, number));
            scope.spawn(move || promises.read(reader, register));
        }
        let has_grown = || promises.highest.iter().zip(&first).all(|(now, first)| now.load(SeqCst) >= first + 3);
        // The clients must stop even if the test fails, because the scope waits for them.
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            wait::until("every register has been written", RECOVERY_SECONDS, has_grown);
            fault(cluster);
        }));
        promises.is_over.store(true, SeqCst);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
    disks.iter().for_each(BadDisk::mend);
    cluster.start_all();
    for at in 0..cluster.nodes.len() {
        for (register, found) in read_all(cluster, at).into_iter().enumerate() {
            let promised = promises.highest[register].load(SeqCst);
            assert!(found >= promised, "node {at} has {found}, not {promised}, for {:?}", REGISTERS[register].read);
        }
    }
}

/// Reads every register, as soon as its interrupted write is settled.
fn read_all(cluster: &Cluster, at: usize) -> Vec<i64> {
    let mut found = None;
    wait::until("every register can be read", RECOVERY_SECONDS, || {
        let connection = &mut cluster.connect(at);
        found = (0..REGISTERS.len()).map(|register| read(connection, register)).collect();
        found.is_some()
    });
    found.expect("the wait has ended")
}

fn on_bad_disks(nodes: usize) -> Option<(Cluster, Vec<BadDisk>)> {
    let disks: Vec<BadDisk> = (0..nodes).map(|_| BadDisk::new()).collect::<Option<_>>()?;
    let mut cluster = Cluster::prepared(nodes, &[], None);
    cluster.nodes.iter_mut().zip(&disks).for_each(|(node, disk)| node.environment = disk.environment());
    cluster.start_and_settle();
    Some((cluster, disks))
}

fn cut_power(cluster: &mut Cluster, disks: &[BadDisk], nodes: &[usize], gone: Gone) {
    nodes.iter().for_each(|at| cluster.nodes[*at].kill9());
    nodes.iter().for_each(|at| disks[*at].cut_power_losing(&cluster.nodes[*at].dir, gone));
}

#[test]
fn a_single_node_keeps_what_it_has_acknowledged_or_shown() {
    let Some((mut cluster, disks)) = on_bad_disks(1) else { return };
    for gone in [Gone::Unsynced, Gone::EveryOtherPage, Gone::EveryOtherPage] {
        check_after(&mut cluster, &disks, |cluster| cut_power(cluster, &disks, &[0], gone));
        assert_eq!(info(&cluster, 0, "disk_losses"), 0, "an unsynced tail is not damage");
    }
}

#[test]
fn a_cluster_keeps_what_it_has_acknowledged_or_shown() {
    let Some((mut cluster, disks)) = on_bad_disks(3) else { return };
    for (nodes, gone) in
        [(&[1][..], Gone::EveryOtherPage), (&[0, 1, 2], Gone::Unsynced), (&[0, 1, 2], Gone::EveryOtherPage)]
    {
        check_after(&mut cluster, &disks, |cluster| cut_power(cluster, &disks, nodes, gone));
    }
}

#[test]
fn no_reply_shows_the_writes_of_fsyncs_that_fail_in_flight() {
    let Some((mut cluster, disks)) = on_bad_disks(1) else { return };
    check_after(&mut cluster, &disks, |cluster| {
        disks[0].fail();
        wait::until("the failure is noticed", NOTICED_SECONDS, || info(cluster, 0, "disk_writable") == 0);
        cut_power(cluster, &disks, &[0], Gone::Unsynced);
        // A real power failure would take this marker too, because it is never fsynced.
        std::fs::remove_file(cluster.nodes[0].dir.join("objects/log/doubt")).expect("the node has noted the failure");
    });
}

#[test]
fn only_reads_of_the_changed_key_wait_for_an_fsync() {
    let Some((cluster, disks)) = on_bad_disks(1) else { return };
    let (mut writer, mut reader, mut other) = (cluster.connect(0), cluster.connect(0), cluster.connect(0));
    writer.done("MSET changed old quiet old");
    let commits = info(&cluster, 0, "commits");
    disks[0].slow(3000);
    writer.send(&["SET", "changed", "new"]).expect("the request is sent");
    wait::until("the write is in the log", NOTICED_SECONDS, || info(&cluster, 0, "commits") > commits);
    let fsyncs = info(&cluster, 0, "fsyncs");
    reader.send(&["GET", "changed"]).expect("the request is sent");
    assert_eq!(other.done("GET quiet").text(), "old");
    assert_eq!(info(&cluster, 0, "fsyncs"), fsyncs, "the other key has waited for the fsync");
    assert_eq!(reader.receive().expect("the node replies").text(), "new");
    assert!(info(&cluster, 0, "fsyncs") > fsyncs, "the value was shown before its fsync");
    disks[0].mend();
}

#[test]
fn a_node_that_replies_before_the_fsync_says_so() {
    let cluster = Cluster::single(&[("appendfsync", "everysec")]);
    assert!(cluster.nodes[0].log().contains("a power failure can lose acknowledged writes"));
    assert_eq!(info(&cluster, 0, "replies_before_fsync"), 1);
    cluster.connect(0).done("CONFIG SET appendfsync always");
    assert_eq!(info(&cluster, 0, "replies_before_fsync"), 0);
}
