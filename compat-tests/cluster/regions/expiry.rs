//! Expired values while a region is unreachable. The simulation has longer cuts, and more kinds of sessions.

use super::start;
use crate::harness::cluster::CHANGE_SECONDS;
use crate::harness::regions::World;
use crate::harness::wait;

/// Makes database 0 a cache, stores three strings and three large hashes with this time to live, and cuts the last region
/// off. Returns their keys.
fn cut_with_sessions(world: &World, seconds: u32) -> [&'static str; 6] {
    for node in world.nodes() {
        world.cluster.connect(node).done("CONFIG SET maxdisk 1gb");
    }
    let (mut client, keys) =
        (world.cluster.connect(0), ["kept", "emptied", "revoked", "kept-hash", "emptied-hash", "revoked-hash"]);
    client.done("CONFIG SET maxmemory-policy volatile-lru");
    let fields = Vec::from_iter((0..200).map(|field| format!("{field} {field:0>100}"))).join(" ");
    for key in keys {
        client.done(&if key.ends_with("hash") { format!("HSET {key} {fields}") } else { format!("SET {key} ann") });
    }
    world.converge();
    for key in keys {
        client.done(&format!("EXPIRE {key} {seconds}"));
    }
    client.done(&format!("WAIT {} 2000", world.nodes().len() - 1));
    world.set_cut(world.regions.len() - 1, true);
    keys
}

fn expired_keys(world: &World) -> i64 {
    let count = |node: usize| {
        let stats = world.cluster.connect(node).done("INFO stats").text();
        stats.lines().find_map(|line| line.strip_prefix("expired_keys:")?.parse::<i64>().ok()).unwrap()
    };
    world.nodes().into_iter().map(count).sum()
}

/// Waits until the first region has deleted values that expired well after the sessions.
fn wait_until_later_values_are_freed(world: &World) {
    let mut client = world.cluster.connect(0);
    wait::until("the sessions expire", CHANGE_SECONDS, || client.done("EXISTS revoked-hash").integer() == 0);
    let mut written = 0;
    wait::until("newer values free their space", CHANGE_SECONDS, || {
        written += 1;
        client.done(&format!("SET new{written} 1 EX 2"));
        expired_keys(world) >= 10
    });
}

#[test]
fn an_extension_beats_the_expiry_and_a_silent_delete_beats_the_extension() {
    let world = start(&[2, 2, 2], "regional", 70);
    let (mut here, mut there) = (world.cluster.connect(0), world.cluster.connect(4));
    for key in cut_with_sessions(&world, 10) {
        assert_eq!(there.done(&format!("EXPIRE {key} 600")).integer(), 1);
    }
    wait_until_later_values_are_freed(&world);
    let mut subscriber = world.cluster.connect(0);
    here.done("CONFIG SET notify-keyspace-events Eg");
    subscriber.done("SUBSCRIBE __keyevent@0__:del");
    assert_eq!(here.done("DEL revoked").integer() + here.done("DEL revoked-hash").integer(), 0);
    here.done("BITOP OR emptied nothing");
    here.done("SUNIONSTORE emptied-hash nothing");
    here.done("SET live 1");
    here.done("DEL live");
    assert_eq!(subscriber.receive().unwrap().items()[2].text(), "live");
    world.set_cut(2, false);
    world.converge();
    for mut client in [here, there] {
        assert_eq!(client.done("GET kept").text(), "ann");
        assert_eq!(client.done("HLEN kept-hash").integer(), 200);
        assert_eq!(client.done("EXISTS revoked revoked-hash emptied emptied-hash").integer(), 0);
    }
}

#[test]
fn a_cache_that_cannot_get_below_its_limit_gives_up_older_values() {
    let world = start(&[2, 2], "regional", 70);
    let keys = cut_with_sessions(&world, 3);
    let mut client = world.cluster.connect(0);
    wait::until("the sessions expire", CHANGE_SECONDS, || client.done("EXISTS revoked-hash").integer() == 0);
    client.done("CONFIG SET maxdisk 100");
    wait::until("the sessions are deleted", CHANGE_SECONDS, || {
        // The policy spares this value, which is large enough for a file of its own.
        client.done(&format!("SET permanent {}", "x".repeat(70_000)));
        // `expired_keys` would miss a session that the first round of eviction has taken.
        keys.iter().all(|key| {
            let copies = client.done(&format!("DYN.EXPLAIN {key} PREVIEW 1")).to_string();
            copies.contains("tombstone") && !copies.contains("expired")
        })
    });
}
