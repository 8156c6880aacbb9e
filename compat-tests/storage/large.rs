//! Tests that large values add no cost to commands that do not read them, and that their space is reclaimed once they
//! are removed.

use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::random::Random;
use crate::harness::resp::Value;
use crate::harness::wait;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// The deadline for reclaiming the space of removed values.
const RECLAIM_SECONDS: u64 = 60;

/// Returns a value of `bytes` bytes that is unique to the number `of`.
fn value(of: u64, bytes: u64) -> Vec<u8> {
    let mut value = vec![of as u8; bytes as usize];
    value[..8].copy_from_slice(&of.to_be_bytes());
    value
}

/// Returns the bytes that a node has read from files (excluding sockets) and written since it started.
fn read_and_written(node: &Node) -> [u64; 2] {
    let io = std::fs::read_to_string(format!("/proc/{}/io", node.pid())).expect("/proc is there");
    let number = |name: &str| io.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    ["rchar:", "write_bytes:"].map(|name| number(name).expect("a number"))
}

/// The files with large values in a node's directory.
fn blobs(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        match entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            true => found.extend(blobs(&entry.path())),
            false => found.extend(Some(entry.path()).filter(|path| path.extension().is_some_and(|end| end == "blob"))),
        }
    }
    found
}

/// Returns the disk space that a node's blob files use, excluding holes.
fn blob_bytes(node: &Node) -> u64 {
    blobs(&node.dir).iter().filter_map(|path| path.metadata().ok()).map(|file| file.blocks() * 512).sum()
}

/// Three nodes hold values of 8 MiB and have just restarted, so nothing is cached. Listing keys or changing their
/// expiry must not make any node read or rewrite a value.
#[test]
fn key_and_expiry_commands_do_not_read_large_values() {
    const KEYS: u64 = 6;
    let mut cluster = Cluster::start(3, &[]);
    let mut writer = cluster.connect(0);
    for key in 0..KEYS {
        let written = writer.ask(&[&b"SET"[..], format!("key:{key}").as_bytes(), &value(key, 8 * MIB)]);
        assert_eq!(written, Value::Simple("OK".into()));
    }
    // Repairing a replica that has missed the last write would read its value.
    writer.done("DYN.STABLE 30000");
    drop(writer);
    cluster.nodes.iter_mut().for_each(|node| assert!(node.sigterm().success()));
    cluster.start_all();
    let before: Vec<_> = cluster.nodes.iter().map(read_and_written).collect();
    for at in 0..3 {
        let mut client = cluster.connect(at);
        assert_eq!(client.done("KEYS *").items().len(), KEYS as usize);
        assert_eq!(client.done("SCAN 0 COUNT 100").items()[1].items().len(), KEYS as usize);
        assert!(client.done("RANDOMKEY").text().starts_with("key:"));
        assert_eq!(client.done("DBSIZE").integer(), KEYS as i64);
        for key in 0..KEYS {
            for (command, answer) in [
                ("EXISTS %", 1),
                ("TOUCH %", 1),
                ("TTL %", -1),
                ("EXPIRE % 1000", 1),
                ("TTL %", 1000),
                ("PERSIST %", 1),
                ("EXPIRETIME %", -1),
                ("PTTL %", -1),
            ] {
                let command = command.replace('%', &format!("key:{key}"));
                assert_eq!(client.done(&command).integer(), answer, "{command} at node {at}");
            }
            assert_eq!(client.done(&format!("TYPE key:{key}")).text(), "string");
        }
    }
    for (node, before) in cluster.nodes.iter().zip(before) {
        let [read, written] = read_and_written(node);
        assert!(read - before[0] < 4 * MIB, "{} has read {} bytes", node.address, read - before[0]);
        assert!(written - before[1] < 4 * MIB, "{} has written {} bytes", node.address, written - before[1]);
    }
    for key in 0..KEYS {
        let read = cluster.connect(key as usize % 3).ask(&["GET", &format!("key:{key}")]);
        assert!(read == Value::Bulk(value(key, 8 * MIB)), "key:{key}");
    }
}

/// Space is reclaimed even on an idle node. FLUSHALL SYNC reclaims it before replying.
#[test]
fn the_space_of_removed_values_is_reclaimed() {
    let cluster = Cluster::single(&[]);
    let mut client = cluster.connect(0);
    let mut write = |keys: std::ops::Range<u64>, bytes| {
        keys.for_each(|key| drop(client.ask(&[&b"SET"[..], format!("{key}").as_bytes(), &value(key, bytes)])));
    };
    // The first values get a file each, and the smaller ones share a file.
    write(0..6, 10 * MIB);
    write(10..90, 100_000);
    let node = &cluster.nodes[0];
    assert!(blob_bytes(node) >= 67 * MIB);
    write(0..2, 100);
    let mut client = cluster.connect(0);
    (2..5).chain(10..89).for_each(|key| assert_eq!(client.done(&format!("DEL {key}")).integer(), 1));
    drop(client);
    wait::until("the space of removed values is reclaimed", RECLAIM_SECONDS, || blob_bytes(node) < 11 * MIB);
    let mut client = cluster.connect(0);
    for (key, bytes) in [(5, 10 * MIB), (89, 100_000), (1, 100)] {
        assert!(client.ask(&["GET", &format!("{key}")]) == Value::Bulk(value(key, bytes)), "{key}");
    }
    client.done("FLUSHALL SYNC");
    assert!(blobs(&node.dir).is_empty());
}

/// A node is killed again and again while values of all sizes are written, replaced, expired and deleted. Nothing
/// acknowledged is lost or comes back, and nothing is left over on its disk.
#[test]
fn random_kills_neither_lose_nor_leak_large_values() {
    const KEYS: usize = 8;
    let mut cluster = Cluster::single(&[]);
    let mut random = Random::new(7);
    // A key's expected value number, length and whether it expires, or `None` if the key is missing.
    type Held = Option<(u64, u64, bool)>;
    let mut held: [Held; KEYS] = [None; KEYS];
    let mut number = 0;
    for _life in 0..10 {
        let node = &cluster.nodes[0];
        let killer = {
            let pid = node.pid().to_string();
            let pause = Duration::from_millis(100 + random.below(500) as u64);
            std::thread::spawn(move || {
                std::thread::sleep(pause);
                let killed = std::process::Command::new("kill").args(["-9", &pid]).status();
                assert!(killed.is_ok_and(|status| status.success()));
            })
        };
        let mut client = cluster.connect(0);
        let (key, unsure) = loop {
            number += 1;
            let key = random.below(KEYS);
            let name = format!("k{key}").into_bytes();
            let (answer, after): (_, Held) = match random.below(10) {
                0 => (client.try_ask(&[&b"DEL"[..], &name]), None),
                1 | 2 => (
                    client.try_ask(&[&b"EXPIRE"[..], &name, b"1000"]),
                    held[key].map(|(of, bytes, _)| (of, bytes, true)),
                ),
                3 => (client.try_ask(&[&b"PERSIST"[..], &name]), held[key].map(|(of, bytes, _)| (of, bytes, false))),
                _ => {
                    let bytes = *random.pick(&[100, 70_000, 300_000, 2 * MIB]);
                    (client.try_ask(&[&b"SET"[..], &name, &value(number, bytes)]), Some((number, bytes, false)))
                }
            };
            match answer {
                Ok(answer) => {
                    assert!(!answer.is_error(), "{answer}");
                    held[key] = after;
                }
                Err(_) => break (key, after),
            }
        };
        killer.join().expect("it was killed");
        cluster.nodes[0].kill9();
        cluster.nodes[0].restart();
        let mut client = cluster.connect(0);
        for (at, held) in held.iter_mut().enumerate() {
            let found = client.ask(&["GET", &format!("k{at}")]);
            let expires = client.done(&format!("TTL k{at}")).integer() > 0;
            let is = |held: &Held| match held {
                Some((of, bytes, passes)) => found == Value::Bulk(value(*of, *bytes)) && expires == *passes,
                None => found == Value::Nil,
            };
            if at == key && is(&unsure) {
                *held = unsure;
            }
            assert!(is(held), "k{at} is not what was acknowledged: {held:?}");
        }
    }
    let wanted: u64 = held.iter().flatten().map(|(_, bytes, _)| *bytes).filter(|bytes| *bytes > 65_536).sum();
    let node = &cluster.nodes[0];
    wait::until("nothing is left over", RECLAIM_SECONDS, || blob_bytes(node) < wanted + MIB);
    cluster.connect(0).done("FLUSHALL SYNC");
    assert!(blobs(&node.dir).is_empty());
}

/// A request's deadline is `request-timeout-ms` plus the time that a slow network needs for its large values.
#[test]
fn large_values_have_time_to_arrive() {
    let cluster = Cluster::start(3, &[("request-timeout-ms", "50")]);
    let (mut writer, written) = (cluster.connect(0), value(1, 96 * MIB));
    assert_eq!(writer.ask(&[&b"SET"[..], b"key", &written]), Value::Simple("OK".into()));
    // The other nodes may have no copy yet, in which case they cannot tell how much time to allow.
    let read = writer.run("GET key");
    assert!(!read.is_error(), "{read}");
    assert!(read == Value::Bulk(written));
    for at in 1..3 {
        wait::until("each node shows it", 30, || cluster.connect(at).run("GET key") == read);
    }
}
