//! A local database runs every command in its client's region. Only stream writes go to the first region.

use super::start;
use crate::harness::cluster::VIEW_SECONDS;
use crate::harness::regions::World;
use crate::harness::resp::Connection;
use crate::harness::table::{Row, check, fits};
use crate::harness::wait;
use std::collections::BTreeSet;
use std::thread;

/// What one client sends. `@` stands for its prefix, and `$large` for enough members to page a collection.
const COMMANDS: &[Row] = &[
    ("SET @lock a NX EX 600", "+OK"),
    ("SET @lock b NX", "nil"),
    ("MSET @a 1 @b 2", "+OK"),
    ("MSETNX @b 3 @absent 3", ":0"),
    ("WATCH @a", "+OK"),
    ("MULTI", "+OK"),
    ("INCR @a", "+QUEUED"),
    ("EXPIRE @b 600", "+QUEUED"),
    ("EXEC", "[:2, :1]"),
    ("EVAL return{redis.call('INCR',KEYS[1]),redis.call('DECR',KEYS[2])} 2 @a @b", "[:3, :1]"),
    ("EVAL return{redis.call('INCR',ARGV[1]),redis.call('DECR',ARGV[2])} 0 @a @b", "[:4, :0]"),
    ("RPUSH @jobs x y", ":2"),
    ("BLPOP @absent @jobs 10", r#"["@jobs", "x"]"#),
    ("BLMOVE @jobs @taken LEFT RIGHT 10", r#""y""#),
    ("SADD @set $large", ":200"),
    ("MULTI", "+OK"),
    ("SADD @set x y", "+QUEUED"),
    ("SUNIONSTORE @copy @set", "+QUEUED"),
    ("EXEC", "[:2, :202]"),
    ("RENAME @copy @renamed", "+OK"),
    ("EVAL return(redis.call('SREM',KEYS[1],'x')) 1 @renamed", ":1"),
    // All clients of all regions share these keys.
    ("MULTI", "+OK"),
    ("INCR total", "+QUEUED"),
    ("HINCRBY totals field 1", "+QUEUED"),
    ("EXEC", "[:…"),
    ("EVAL return(redis.call('INCR',KEYS[1])) 1 total", ":…"),
];

/// What [`COMMANDS`] leave behind, in [`KEYS`] keys.
const RESULTS: &[Row] = &[
    ("MGET @lock @a @b", r#"["a", "4", "0"]"#),
    ("LRANGE @taken 0 -1", r#"["y"]"#),
    ("SCARD @set", ":202"),
    ("SCARD @renamed", ":201"),
    ("EXISTS @jobs @copy @absent", ":0"),
];
const KEYS: usize = 6;

fn check_with_prefix(connection: &mut Connection, prefix: &str, rows: &[Row]) {
    let large: String = (0..200).map(|number| format!(" {number:0>100}")).collect();
    for (line, expected) in rows {
        let [line, expected] = [line, expected].map(|text| text.replace('@', prefix));
        let reply = connection.run(&line.replace("$large", &large));
        assert!(fits(&reply, &expected), "for {prefix}, {line} returned {reply} instead of {expected}");
    }
}

fn scan(connection: &mut Connection, pattern: &str) -> BTreeSet<String> {
    let (mut keys, mut cursor) = (BTreeSet::new(), "0".to_owned());
    loop {
        let page = connection.done(&format!("SCAN {cursor} MATCH {pattern} COUNT 1000"));
        keys.extend(page.items()[1].items().iter().map(|key| key.text()));
        cursor = page.items()[0].text();
        if cursor == "0" {
            return keys;
        }
    }
}

/// Sends a blocking command, and waits until it blocks.
fn block(world: &World, node: usize, line: &str) -> Connection {
    let mut waiter = world.cluster.connect(node);
    waiter.send_lines(&[line]);
    wait::until("the client blocks", VIEW_SECONDS, || {
        world.cluster.connect(node).done("INFO clients").text().contains("\nblocked_clients:1")
    });
    waiter
}

/// Writes through a node, and checks that another node of its region sees each effect at once.
fn work(world: &World, nodes: [usize; 2], prefix: &str) {
    let [mut client, mut neighbour] = nodes.map(|node| world.cluster.connect(node));
    check_with_prefix(&mut client, prefix, COMMANDS);
    check_with_prefix(&mut neighbour, prefix, RESULTS);

    client.done(&format!("WATCH {prefix}lock"));
    check_with_prefix(&mut neighbour, prefix, &[("SET @lock c NX", "nil"), ("SET @lock a XX", "+OK")]);
    check_with_prefix(&mut client, prefix, &[("MULTI", "+OK"), ("DEL @lock", "+QUEUED"), ("EXEC", "nil")]);

    let mut waiter = block(world, nodes[0], &format!("BLPOP {prefix}jobs 0"));
    neighbour.done(&format!("RPUSH {prefix}jobs z"));
    assert_eq!(waiter.receive().unwrap().items()[1].text(), "z");

    let digest = client.done(&format!("SCRIPT LOAD return(redis.call('INCRBY',KEYS[1],0))--{prefix}")).text();
    assert_eq!(neighbour.done(&format!("EVALSHA {digest} 1 {prefix}a")).integer(), 4);

    assert_eq!(scan(&mut neighbour, &format!("{prefix}*")).len(), KEYS);
    assert_eq!(neighbour.done(&format!("KEYS {prefix}*")).items().len(), KEYS);
}

/// Works through all running nodes at once, and returns the clients' prefixes.
fn work_everywhere(world: &World, phase: &str) -> Vec<String> {
    let mut prefixes = Vec::new();
    thread::scope(|scope| {
        for region in &world.regions {
            let running = Vec::from_iter(region.iter().copied().filter(|node| world.cluster.nodes[*node].runs()));
            for (at, &node) in running.iter().enumerate() {
                let (neighbour, prefix) = (running[(at + 1) % running.len()], format!("{phase}:{node}:"));
                prefixes.push(prefix.clone());
                scope.spawn(move || work(world, [node, neighbour], &prefix));
            }
        }
    });
    prefixes
}

/// Checks that a node has the keys and the increments of exactly this many clients.
fn check_totals(world: &World, node: usize, clients: usize) {
    let mut connection = world.cluster.connect(node);
    assert_eq!(connection.done("GET total").text(), (2 * clients).to_string());
    assert_eq!(connection.done("HGET totals field").text(), clients.to_string());
    assert_eq!(connection.done("DBSIZE").integer() as usize, KEYS * clients + 2);
}

/// The nodes get no time to notice the cut or the deaths before the clients continue.
fn works_through_a_cut(sizes: &[usize], victims: &[usize]) {
    let mut world = start(sizes, "local", 70);
    let mut prefixes = work_everywhere(&world, "linked");
    world.converge();
    world.set_cut(1, true);
    prefixes.extend(work_everywhere(&world, "cut"));
    for region in &world.regions {
        check_totals(&world, region[0], world.nodes().len() + region.len());
    }
    victims.iter().for_each(|node| world.cluster.nodes[*node].kill9());
    prefixes.extend(work_everywhere(&world, "degraded"));
    for region in &world.regions {
        check_totals(&world, region[1], world.nodes().len() + region.len() + 2);
    }
    world.set_round_trip(0);
    world.set_cut(1, false);
    world.cluster.start_and_settle();
    world.converge();
    for node in world.nodes() {
        prefixes.iter().for_each(|prefix| check_with_prefix(&mut world.cluster.connect(node), prefix, RESULTS));
        check_totals(&world, node, prefixes.len());
    }
}

#[test]
fn regions_of_three_nodes_run_every_command_in_a_cut_and_without_one_node() {
    works_through_a_cut(&[3, 3], &[0, 5]);
}

#[test]
fn a_region_of_two_nodes_runs_every_command_in_a_cut() {
    works_through_a_cut(&[3, 2], &[2]);
}

#[test]
fn a_push_wakes_a_client_in_the_other_region() {
    let world = start(&[3, 2], "local", 70);
    for (pusher, popper) in [(0, 3), (1, 4), (3, 1), (4, 2)] {
        for push in ["RPUSH @ job", "EVAL return(redis.call('RPUSH',KEYS[1],'job')) 1 @"] {
            let mut waiter = block(&world, popper, &format!("BLPOP jobs:{pusher} 0"));
            world.cluster.connect(pusher).done(&push.replace('@', &format!("jobs:{pusher}")));
            assert_eq!(waiter.receive().unwrap().items()[1].text(), "job");
        }
    }
    // Only repair can deliver this push.
    let mut waiter = block(&world, 3, "BLMOVE late taken LEFT RIGHT 0");
    world.cut_and_wait();
    world.cluster.connect(0).done("RPUSH late job");
    world.set_cut(1, false);
    assert_eq!(waiter.receive().unwrap().text(), "job");
    world.converge();
    check(&mut world.cluster.connect(0), &[("KEYS *", r#"["taken"]"#), ("LLEN taken", ":1")]);
}

#[test]
fn stream_writes_have_one_order_and_need_the_first_region() {
    const ADDS: [&str; 3] = [
        "XADD log 1-* field value",
        "EVAL return(redis.call('XADD',KEYS[1],'1-*','field','value')) 1 log",
        "EVAL return(redis.call('XADD','log','1-*','field','value')) 0",
    ];
    let world = start(&[3, 2], "local", 70);
    world.cluster.connect(3).done("XGROUP CREATE log group 0 MKSTREAM");
    let add_and_take = |mut connection: Connection| {
        ADDS.map(|add| {
            let added = connection.done(add).text();
            let taken = connection.done("XREADGROUP GROUP group consumer COUNT 1 STREAMS log >");
            (added, taken.items()[0].items()[1].items()[0].items()[0].text())
        })
    };
    let connections = world.nodes().into_iter().map(|node| world.cluster.connect(node));
    let clients = Vec::from_iter(connections.map(|connection| thread::spawn(move || add_and_take(connection))));
    let (added, taken): (BTreeSet<_>, BTreeSet<_>) = clients.into_iter().flat_map(|one| one.join().unwrap()).unzip();
    assert_eq!(added, (0..15).map(|number| format!("1-{number}")).collect());
    assert_eq!(taken, added);
    world.converge();

    world.cut_and_wait();
    let [mut first, mut second] = [0, 3].map(|node| world.cluster.connect(node));
    for add in ADDS {
        first.done(add);
        let reply = second.run(add);
        assert!(reply.is_error() && reply.error().contains("UNAVAILABLE"), "{add}: {reply}");
    }
    check(&mut second, &[("XLEN log", ":15")]);
    world.set_cut(1, false);
    world.converge();
    check(&mut second, &[(ADDS[0], r#""1-18""#), ("XLEN log", ":19")]);
    assert_eq!(first.done("XRANGE log - +"), second.done("XRANGE log - +"));
}

#[test]
fn a_transaction_that_also_uses_an_exact_database_needs_its_majority() {
    let world = start(&[3, 2], "local", 0);
    world.cluster.set_policy(0, 1, "KIND exact");
    world.set_round_trip(70);
    let order = |node: usize| {
        let [.., reply] =
            world.cluster.connect(node).run_lines(["MULTI", "INCR orders", "SELECT 1", "INCR ticket", "EXEC"]);
        reply
    };
    let tickets: BTreeSet<i64> = thread::scope(|scope| {
        let take = |node| scope.spawn(move || [(); 3].map(|()| order(node).items()[2].integer()));
        let clients = Vec::from_iter(world.nodes().into_iter().map(take));
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    assert_eq!(tickets, (1..=15).collect());
    world.converge();

    world.cut_and_wait();
    assert_eq!(order(0).to_string(), "[:16, +OK, :16]");
    let refusal = order(3);
    assert!(refusal.error().contains("UNAVAILABLE"), "{refusal}");
    // The refused transaction has neither changed the local key nor left it locked.
    check(&mut world.cluster.connect(4), &[("INCR orders", ":16")]);
    world.set_cut(1, false);
    world.converge();
    assert_eq!(order(4).to_string(), "[:18, +OK, :17]");
}

#[test]
fn a_script_deletes_only_the_fields_of_a_large_hash_that_it_has_read() {
    // `DBSIZE` bypasses the transaction, so the script can wait for a key that the other region writes.
    const DRAIN: &str = "local names = redis.call('HKEYS', KEYS[1]) redis.log(redis.LOG_WARNING, 'has read the inbox') \
        while redis.call('DBSIZE') < 2 do end redis.call('DEL', KEYS[1]) return #names";
    let world = start(&[2, 2], "local", 0);
    let [mut first, mut second] = [0, 2].map(|node| world.cluster.connect(node));
    let fields = Vec::from_iter((0..700).map(|field| format!("{field} {field:0>1000}")));
    first.done(&format!("HSET inbox {}", fields.join(" ")));
    world.converge();
    first.send(&["EVAL", DRAIN, "1", "inbox"]).unwrap();
    wait::until("the script has read the hash", VIEW_SECONDS, || {
        world.cluster.nodes.iter().any(|node| node.log().contains("has read the inbox"))
    });
    second.done("HSET inbox late 1");
    assert_eq!(second.done("WAIT 3 10000").integer(), 3);
    second.done("SET signal 1");
    let drained = first.receive().unwrap().integer();
    world.converge();
    assert_eq!(drained + first.done("HLEN inbox").integer(), 701);
}

#[test]
fn a_lock_that_two_regions_take_is_counted_as_a_collision() {
    let world = start(&[2, 2], "local", 0);
    let [mut first, mut second] = [0, 2].map(|node| world.cluster.connect(node));
    let collisions = || {
        world.converge();
        let info = world.cluster.connect(0).done("INFO dynamo").text();
        info.lines().find_map(|line| line.strip_prefix("regions_collisions_total:")?.parse::<u64>().ok()).unwrap()
    };
    for client in [&mut first, &mut second] {
        check(client, &[("SET in-turn a NX", "+OK"), ("DEL in-turn", ":1")]);
        assert_eq!(collisions(), 0);
    }
    world.cut_and_wait();
    for client in [&mut first, &mut second] {
        check(client, &[("SET lock a NX", "+OK"), ("SET plain a", "+OK")]);
    }
    world.set_cut(1, false);
    assert_eq!(collisions(), 1);
}
