//! Tests Bloom filters: their replies, their formats, and that no partition loses an item.

mod recorded;

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::table::check;
use crate::harness::wait;
use std::ops::Range;

fn bytes(value: &Value) -> Vec<u8> {
    let Value::Bulk(bytes) = value else { panic!("not a string: {value}") };
    bytes.clone()
}

/// Sends a command with numbers as its items, and counts the replies that are 1. Returns `None` after an error.
fn ones(connection: &mut Connection, start: &str, items: Range<usize>) -> Option<usize> {
    let reply = connection.run(&items.fold(start.to_owned(), |line, item| line + " " + &item.to_string()));
    (!reply.is_error()).then(|| reply.items().iter().filter(|one| one.integer() == 1).count())
}

#[test]
fn replies_and_formats_match_redisbloom() {
    for cluster in [1, 3].into_iter().map(|nodes| Cluster::start(nodes, &[])) {
        let mut connection = cluster.connect(0);
        check(&mut connection, recorded::REPLIES);
        let value_bytes = recorded::DUMP.len() - 10;
        assert_eq!(connection.ask(&[&b"RESTORE"[..], b"restored", b"0", recorded::DUMP]).text(), "OK");
        for key in ["g", "restored"] {
            assert_eq!(bytes(&connection.done(&format!("DUMP {key}")))[..value_bytes], recorded::DUMP[..value_bytes]);
            assert_eq!(bytes(&connection.done(&format!("BF.SCANDUMP {key} 0")).items()[1]), recorded::HEADER);
        }
    }
}

#[test]
fn a_filter_works_with_the_generic_commands_and_respects_its_limit() {
    let cluster = Cluster::single(&[]);
    check(
        &mut cluster.connect(0),
        &[
            ("BF.RESERVE f 0.01 147000000", "-ERR a Bloom filter cannot exceed 201326592 bytes…"),
            ("BF.INSERT f CAPACITY 9223372036854775807 ERROR 1e-300 ITEMS a", "-ERR a Bloom filter cannot exceed…"),
            ("EXISTS f", ":0"),
            ("BF.INSERT f CAPACITY 1 EXPANSION 1000000000 ITEMS a b", "[:1, -ERR this Bloom filter cannot grow…"),
            ("BF.CARD f", ":1"),
            ("SET f string", "+OK"),
            ("BF.RESERVE large 0.01 146000000", "+OK"),
            ("DYN.DUMP large SMALL", "+LARGE"),
            ("EXPIRE large 1000", ":1"),
            ("BF.MADD large a b c d e f", "[:1, :1, :1, :1, :1, :1]"),
            ("XLEN large", "-WRONGTYPE…"),
            ("HSET large a 1", "-WRONGTYPE…"),
            ("SCAN 0 TYPE mbbloom-- COUNT 1000", r#"["0", ["large"]]"#),
            ("RENAME large renamed", "+OK"),
            ("MULTI", "+OK"),
            ("BF.ADD renamed g", "+QUEUED"),
            ("BF.MEXISTS renamed a g h", "+QUEUED"),
            ("EXEC", "[:1, [:1, :1, :0]]"),
            (r#"EVAL "return redis.call('BF.ADD', KEYS[1], 'h') + redis.call('BF.CARD', KEYS[1])" 1 renamed"#, ":9"),
            ("TTL renamed", "(:1..1000)"),
            ("MODULE LIST", r#"[["name", "ReJSON", "ver", :20803, "path", "", "args", []], ["name", "bf", …"#),
            ("ACL SETUSER filters on nopass ~* +@bloom -@write", "+OK"),
            ("AUTH filters any", "+OK"),
            ("BF.EXISTS renamed a", ":1"),
            ("BF.ADD renamed a", "-NOPERM…"),
        ],
    );
}

#[test]
fn only_a_change_publishes_an_event() {
    let cluster = Cluster::start(3, &[("notify-keyspace-events", "KAn")]);
    let (mut listener, mut writer) = (cluster.connect(0), cluster.connect(0));
    listener.done("SUBSCRIBE __keyspace@0__:f");
    check(
        &mut writer,
        &[
            ("BF.RESERVE f 0.01 1000000", "+OK"),
            ("BF.MADD f a b c d e f", "[:1, :1, :1, :1, :1, :1]"),
            ("BF.MADD f a b", "[:0, :0]"),
            ("BF.ADD f g", ":1"),
            ("DEL f", ":1"),
        ],
    );
    for event in ["new", "bf.reserve", "bf.add", "bf.add", "del"] {
        assert_eq!(listener.receive().unwrap().items()[2].text(), event);
    }
}

#[test]
fn a_command_takes_thousands_of_items_unless_they_need_too_many_bits() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    let refused = connection.run(&format!("BF.INSERT f ERROR 1e-300 ITEMS{}", " a".repeat(17_000)));
    assert!(refused.error().contains("more than 16777216 bits"), "{refused}");
    check(&mut connection, &[("EXISTS f", ":0"), ("BF.RESERVE f 0.01 300000", "+OK")]);
    for items in [0..3500, 3500..7000] {
        assert_eq!(ones(&mut connection, "BF.MADD f", items), Some(3500));
    }
    assert_eq!(ones(&mut cluster.connect(1), "BF.MEXISTS f", 0..8000), Some(7000));
    check(&mut cluster.connect(2), &[("BF.CARD f", ":7000")]);
}

#[test]
fn an_addition_invalidates_a_cached_lookup() {
    let cluster = Cluster::single(&[]);
    let mut reader = cluster.connect(0);
    check(&mut reader, &[("HELLO 3", "*"), ("CLIENT TRACKING ON", "+OK"), ("BF.EXISTS f a", "#f")]);
    cluster.connect(0).done("BF.ADD f a");
    assert_eq!(reader.receive().unwrap().to_string(), r#">["invalidate", ["f"]]"#);
}

#[test]
fn a_large_filter_merges_after_both_sides_have_written_every_block() {
    const BYTES: usize = 2 << 20;
    let cluster = Cluster::start_linked(3, &[], 0);
    let alone = |at: usize| {
        let mut connection = cluster.connect(at);
        connection.done("DYN.QUORUM R 1 W 1");
        connection
    };
    cluster.connect(0).done("BF.RESERVE f 0.01 1600000");
    wait::until("every node has the filter", 60, || {
        (0..3).all(|at| alone(at).done("INFO keyspace").text().contains("keys=1,"))
    });
    cluster.links().cut(&[0, 1], &[2]);
    for (side, bit) in [(&[0, 1][..], 1u8), (&[2][..], 2)] {
        cluster.wait_until_reachable(side[0], side);
        let (cursor, bitmap) = ((BYTES + 1).to_string(), vec![bit; BYTES]);
        let request = [&b"BF.LOADCHUNK"[..], b"f", cursor.as_bytes(), &bitmap];
        wait::until("the bits are set", 60, || !alone(side[0]).ask(&request).is_error());
    }
    cluster.links().heal(&[0, 1], &[2]);
    let has_both = |chunk: Value| !chunk.is_error() && bytes(&chunk.items()[1]).iter().all(|byte| *byte == 3);
    for mut own in (0..3).map(alone) {
        for cursor in (1..BYTES).step_by(256 << 10) {
            wait::until("the node has both bits", 120, || has_both(own.run(&format!("BF.SCANDUMP f {cursor}"))));
        }
    }
    let mut connection = cluster.connect(0);
    wait::found("the items are added", 60, || ones(&mut connection, "BF.MADD f", 0..20));
    assert_eq!(wait::found("a read succeeds", 60, || ones(&mut connection, "BF.MEXISTS f", 0..20)), 20);
}

#[test]
fn no_item_is_missing_after_both_sides_of_a_partition_have_filled_grown_and_created_filters() {
    let cluster = Cluster::start_linked(5, &[], 10);
    cluster.set_policy(0, 0, "BEST-EFFORT yes");
    let homes = cluster.homes(0, 0, "{f}");
    let fallbacks: Vec<usize> = (0..5).filter(|at| !homes.contains(at)).collect();
    // The side with two nodes has one home node in the first round, and none in the second.
    let splits = [(vec![homes[0], homes[1], fallbacks[0]], vec![homes[2], fallbacks[1]]), (homes.clone(), fallbacks)];
    for (round, (majority, minority)) in splits.iter().enumerate() {
        let keys = ["growing", "paged", "new"].map(|name| format!("{{f}}{name}{round}"));
        let insert = |at: usize, key: &str, capacity: usize, items: Range<usize>| {
            let (mut connection, start) = (cluster.connect(at), format!("BF.INSERT {key} CAPACITY {capacity} ITEMS"));
            wait::found("the items are added", 60, || ones(&mut connection, &start, items.clone()))
        };
        insert(homes[0], &keys[0], 60, 0..50);
        insert(homes[0], &keys[1], 20_000, 0..50);
        cluster.links().cut(majority, minority);
        for (side, capacity, items) in [(majority, 70, 0..300), (minority, 9000, 300..600)] {
            side.iter().for_each(|at| cluster.wait_until_reachable(*at, side));
            for key in &keys {
                insert(side[0], key, capacity, items.clone());
            }
        }
        cluster.links().heal(majority, minority);
        (0..5).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2, 3, 4]));
        for key in &keys {
            for home in &homes {
                let mut own = cluster.connect(*home);
                own.done("DYN.QUORUM R 1");
                wait::until("the node has all items", 60, || {
                    ones(&mut own, &format!("BF.MEXISTS {key}"), 0..600) == Some(600)
                });
            }
            let mut connection = cluster.connect(homes[0]);
            let dump = bytes(&connection.done(&format!("DUMP {key}")));
            assert_eq!(connection.ask(&[&b"RESTORE"[..], b"restored", b"0", &dump, b"REPLACE"]).text(), "OK");
            connection.done(&format!("COPY {key} copied REPLACE"));
            for key in [key.as_str(), "restored", "copied"] {
                // BF.CARD does not count an item that was a false positive when it was added.
                assert!(connection.done(&format!("BF.CARD {key}")).integer() > 570, "{key}");
                insert(homes[0], key, 1, 600..700);
                assert_eq!(ones(&mut connection, &format!("BF.MEXISTS {key}"), 0..700), Some(700), "{key}");
            }
        }
    }
}

#[test]
fn the_header_of_a_filter_that_cannot_be_stored_is_refused() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    connection.done("BF.RESERVE model 0.01 97000000");
    let model = bytes(&connection.done("BF.SCANDUMP model 0").items()[1]);
    // With 60,500 items in each layer, only the names of the blocks take the filter beyond the limit.
    for (items, is_accepted) in [(97_000_000u64, false), (60_500, false), (10, true)] {
        let layer = [&model[20..36], &items.to_le_bytes(), &model[44..]].concat();
        let header = [&model[..8], &3u32.to_le_bytes(), &model[12..20], &layer.repeat(3)].concat();
        let reply = connection.ask(&[&b"BF.LOADCHUNK"[..], b"f", b"1", &header]);
        assert_eq!(!reply.is_error(), is_accepted, "{reply}");
        assert_eq!(connection.done("EXISTS f").integer(), i64::from(is_accepted));
    }
}
