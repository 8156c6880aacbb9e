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

/// The room of what is gone is back by then.
const SOON_SECONDS: u64 = 60;

/// A value of so many bytes that tells which it is.
fn value(of: u64, bytes: u64) -> Vec<u8> {
    let mut value = vec![of as u8; bytes as usize];
    value[..8].copy_from_slice(&of.to_be_bytes());
    value
}

/// How many bytes a node has read from files, and how many it has written, since it was started. What comes through sockets is not
/// among the first.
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

/// What those take up, holes left out.
fn room(node: &Node) -> u64 {
    blobs(&node.dir).iter().filter_map(|path| path.metadata().ok()).map(|file| file.blocks() * 512).sum()
}

/// Three nodes hold values of 8 MiB, and have just been started, so that nothing is in memory. Whoever asks for keys, or sets when they
/// expire, makes none of them read a value, to send it or for any other reason, or write it again.
#[test]
fn nobody_reads_a_value_to_tell_of_its_key() {
    const KEYS: u64 = 6;
    let mut cluster = Cluster::start(3, &[]);
    let mut writer = cluster.connect(0);
    for key in 0..KEYS {
        let written = writer.ask(&[&b"SET"[..], format!("key:{key}").as_bytes(), &value(key, 8 * MIB)]);
        assert_eq!(written, Value::Simple("OK".into()));
    }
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

/// The room comes back while nobody asks for anything; with FLUSHALL SYNC before it answers.
#[test]
fn what_is_gone_gives_its_room_back() {
    let cluster = Cluster::single(&[]);
    let mut client = cluster.connect(0);
    let mut write = |keys: std::ops::Range<u64>, bytes| {
        keys.for_each(|key| drop(client.ask(&[&b"SET"[..], format!("{key}").as_bytes(), &value(key, bytes)])));
    };
    // In files of their own, and several in one.
    write(0..6, 10 * MIB);
    write(10..90, 100_000);
    let node = &cluster.nodes[0];
    assert!(room(node) >= 67 * MIB);
    write(0..2, 100);
    let mut client = cluster.connect(0);
    (2..5).chain(10..89).for_each(|key| assert_eq!(client.done(&format!("DEL {key}")).integer(), 1));
    drop(client);
    wait::until("the room of what was replaced and deleted is back", SOON_SECONDS, || room(node) < 11 * MIB);
    let mut client = cluster.connect(0);
    for (key, bytes) in [(5, 10 * MIB), (89, 100_000), (1, 100)] {
        assert!(client.ask(&["GET", &format!("{key}")]) == Value::Bulk(value(key, bytes)), "{key}");
    }
    client.done("FLUSHALL SYNC");
    assert!(blobs(&node.dir).is_empty());
}

/// A node is killed again and again while values of all sizes are written, replaced, expired and deleted. Nothing acknowledged is lost or
/// comes back, and nothing is left over on its disk.
#[test]
fn killed_at_any_moment_it_has_every_value_and_no_other() {
    const KEYS: usize = 8;
    let mut cluster = Cluster::single(&[]);
    let mut random = Random::new(7);
    // What each key holds: the number of its value and its length, and whether it expires; or nothing.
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
    wait::until("nothing is left over", SOON_SECONDS, || room(node) < wanted + MIB);
    cluster.connect(0).done("FLUSHALL SYNC");
    assert!(blobs(&node.dir).is_empty());
}

/// A request has `request-timeout-ms`, and a large value the time besides that a slow network takes for it.
#[test]
fn large_values_have_time_to_arrive() {
    let cluster = Cluster::start(3, &[("request-timeout-ms", "50")]);
    let (mut writer, written) = (cluster.connect(0), value(1, 96 * MIB));
    assert_eq!(writer.ask(&[&b"SET"[..], b"key", &written]), Value::Simple("OK".into()));
    // The others may have no copy yet, and then do not know how long it will take.
    let read = writer.run("GET key");
    assert!(!read.is_error(), "{read}");
    assert!(read == Value::Bulk(written));
    for at in 1..3 {
        wait::until("each node shows it", 30, || cluster.connect(at).run("GET key") == read);
    }
}
