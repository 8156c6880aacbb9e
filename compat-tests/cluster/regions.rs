//! Regions with real processes. The simulation checks the timing, and `linearizable` the histories of exact databases.

mod layouts;
mod expiry;
mod local;
mod merging;

use crate::harness::cluster::{CHANGE_SECONDS, Cluster, VIEW_SECONDS};
use crate::harness::ports::free_port;
use crate::harness::regions::{NAMES, World};
use crate::harness::resp::{Connection, Value};
use crate::harness::{http, info, node, wait};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

fn start(sizes: &[usize], kind: &str, round_trip_ms: u64) -> World {
    let world = World::start(sizes, |cluster| {
        cluster.nodes[1].set_clock_ms(-150);
        cluster.nodes[2].set_clock_ms(100);
    });
    world.cluster.set_policy(0, 0, &format!("KIND {kind}"));
    world.set_round_trip(round_trip_ms);
    world
}

/// Clients that repeat a step, which returns a count, or `None` after an error. They stop when this is dropped.
struct Counting {
    counts: Arc<Mutex<Vec<Option<i64>>>>,
    running: Arc<()>,
    threads: Vec<JoinHandle<()>>,
}

impl Counting {
    fn start(world: &World, nodes: &[usize], step: fn(&mut Connection, &str) -> Option<i64>) -> Counting {
        let (counts, running) = (Arc::<Mutex<Vec<_>>>::default(), Arc::new(()));
        let client = |(client, node): (usize, &usize)| {
            let (mut connection, name) = (world.cluster.connect(*node), format!("{node}:{client}"));
            let (counts, running) = (counts.clone(), Arc::downgrade(&running));
            thread::spawn(move || {
                for number in (0..).take_while(|_| running.strong_count() > 0) {
                    let count = step(&mut connection, &format!("{name}:{number}"));
                    counts.lock().push(count);
                    thread::sleep(Duration::from_millis(20));
                }
            })
        };
        let threads = nodes.iter().enumerate().map(client).collect();
        Counting { counts, running, threads }
    }

    fn wait_for(&self, steps: usize) {
        let done = || self.counts.lock().iter().flatten().count();
        let goal = done() + steps;
        wait::until("the clients make progress", CHANGE_SECONDS, || done() >= goal);
    }

    /// Returns the numbers of successful and failed steps, and checks that no count was returned twice.
    fn finish(self) -> (i64, i64) {
        drop(self.running);
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        let (counts, mut seen) = (self.counts.lock(), BTreeSet::new());
        counts.iter().flatten().for_each(|count| assert!(seen.insert(count), "{count} was returned twice"));
        (seen.len() as i64, (counts.len() - seen.len()) as i64)
    }
}

fn plain_commands(connection: &mut Connection, name: &str) -> Option<i64> {
    // Libraries wrap their pipelines like this.
    for line in ["MULTI", &format!("SET {name} 1"), &format!("HSET large {name} {name:0>200}"), "EXEC"] {
        connection.done(line);
    }
    assert_eq!(connection.done(&format!("GET {name}")).text(), "1");
    assert_eq!(connection.done(&format!("HEXISTS large {name}")).integer(), 1);
    Some(connection.done("INCR count").integer())
}

fn transaction(connection: &mut Connection, _: &str) -> Option<i64> {
    let script = "redis.call('INCR', KEYS[2]) return redis.call('INCR', KEYS[1])";
    match connection.try_ask(&["EVAL", script, "2", "count", "twin"]) {
        Ok(Value::Integer(count)) => Some(count),
        _ => None,
    }
}

/// A field of the second region, as the node sees it.
fn reported(world: &World, node: usize, field: &str) -> i64 {
    world.cluster.connect(node).done("DYN.REGIONS").items()[1].field(field).integer()
}

fn works_through_a_cut(sizes: &[usize], round_trip_ms: u64) {
    let world = start(sizes, "regional", round_trip_ms);
    let loads: Vec<_> = world.regions.iter().map(|nodes| Counting::start(&world, nodes, plain_commands)).collect();
    loads.iter().for_each(|load| load.wait_for(60));
    world.set_cut(1, true);
    wait::until("the cut is reported", VIEW_SECONDS, || {
        reported(&world, 0, "reachable") == 0 && reported(&world, 0, "behind-ms") > 0
    });
    loads.iter().for_each(|load| load.wait_for(60));
    assert!(world.cluster.connect(world.regions[1][0]).run("SET lock 1 NX").is_error());
    assert!(reported(&world, 0, "missed-writes") > 0 && world.cluster.info(0, "regions_behind_ms_max") > 0);
    world.set_cut(1, false);
    loads.iter().for_each(|load| load.wait_for(60));
    let total: i64 = loads.into_iter().map(|load| load.finish().0).sum();
    world.converge();
    for node in world.nodes() {
        let mut connection = world.cluster.connect(node);
        assert_eq!(connection.done("GET count").text(), total.to_string());
        assert_eq!(connection.done("HLEN large").integer(), total);
        assert_eq!(connection.done("DBSIZE").integer(), total + 2);
    }
    wait::until("no region is behind", VIEW_SECONDS, || info::total(&world.cluster, "regions_behind_ms_max") == 0);
}

#[test]
fn two_regions_keep_their_own_order_through_a_cut_and_merge() {
    works_through_a_cut(&[3, 2], 250);
}

#[test]
fn three_regions_keep_their_own_order_through_a_cut_and_merge() {
    works_through_a_cut(&[2, 2, 2], 70);
}

fn replace_each_region(sizes: &[usize], round_trip_ms: u64) {
    let mut world = start(sizes, "exact", round_trip_ms);
    world.cluster.set_policy(0, 1, "KIND regional");
    let number = |connection: &mut Connection, key| connection.done(&format!("INCRBY {key} 0")).integer();
    let mut writer = world.cluster.connect(0);
    writer.done("SELECT 1");
    writer.done("SET session kept");
    let local_copies = sizes[0] as i64;
    assert!(
        writer.done(&format!("WAIT {local_copies} 10000")).integer() >= local_copies,
        "another region confirms the write"
    );
    for (doomed, name) in NAMES.iter().enumerate().take(sizes.len()) {
        let survivor = world.regions[(doomed + 1) % sizes.len()][0];
        let mut operator = world.cluster.connect(survivor);
        operator.done("DEL count twin");
        let mut load = Counting::start(&world, &world.nodes(), transaction);
        load.wait_for(10);
        let dead = std::mem::take(&mut world.regions[doomed]);
        dead.iter().for_each(|node| world.cluster.nodes[*node].kill9());
        let keeps_majority = doomed > 0 || sizes.len() > 2;
        if keeps_majority {
            load.wait_for(10);
        } else {
            // Its last transactions may be lost or partial, so the counts start again below.
            load.finish();
            load = Counting::start(&world, &[], transaction);
        }
        let forget = format!("CLUSTER FORGET REGION {name}");
        wait::until("the loss is explained", VIEW_SECONDS, || operator.run(&forget).error().contains("FORCE"));
        operator.done(&format!("{forget} FORCE"));
        world.cluster.wait_until_stable(&world.nodes());
        if !keeps_majority {
            operator.done("DEL count twin");
            load = Counting::start(&world, &world.nodes(), transaction);
        }
        let seed = world.cluster.nodes[survivor].bus.to_string();
        for _ in &dead {
            world.regions[doomed].push(world.cluster.nodes.len());
            world.cluster.add(&seed, &[("zone", name)]).start();
        }
        world.set_round_trip(round_trip_ms);
        let mut reader = wait::found("the new region has its data", 5 * CHANGE_SECONDS, || {
            let members = operator.done("DYN.MEMBERS");
            let placed = members.items().iter().filter(|node| node.field("home-of-partitions").integer() > 0);
            (placed.count() == world.nodes().len()).then(|| world.cluster.connect(world.regions[doomed][0]))
        });
        world.cluster.wait_until_stable(&world.nodes());
        load.wait_for(5);
        let ((done, failed), count) = (load.finish(), number(&mut reader, "count"));
        assert!((done..=done + failed).contains(&count), "{count} after {done} transactions and {failed} errors");
        assert_eq!(number(&mut reader, "twin"), count);
        reader.done("SELECT 1");
        assert_eq!(reader.done("GET session").text(), "kept");
    }
}

#[test]
fn each_of_two_regions_is_destroyed_under_transactions_and_added_again() {
    replace_each_region(&[3, 2], 70);
}

#[test]
#[ignore = "takes several minutes, most of them for ring changes over the longer links"]
fn the_other_layouts_and_distances() {
    works_through_a_cut(&[2, 2], 70);
    works_through_a_cut(&[2, 3, 2], 250);
    replace_each_region(&[2, 2, 2], 70);
    replace_each_region(&[2, 2], 250);
    replace_each_region(&[2, 3, 2], 250);
}

#[test]
fn a_full_link_misses_writes_instead_of_queueing_them() {
    let world = start(&[2, 2], "regional", 70);
    let (links, mut writer) = (world.cluster.links(), world.cluster.connect(0));
    // With this timeout, only the limit on unacknowledged bytes can make the other region miss a write.
    (0..2).for_each(|node| drop(world.cluster.connect(node).done("CONFIG SET request-timeout-ms 60000")));
    links.set_bandwidth(&[0, 1], &[2, 3], 200_000);
    let (tag, value) = (world.cluster.key_where("k", |homes| homes[0] == 0), "x".repeat(50_000));
    (0..1000).for_each(|number| drop(writer.done(&format!("SET {{{tag}}}{} {number}{value}", number % 10))));
    let sent = reported(&world, 0, "sent-bytes");
    assert!(sent < 50 << 20, "{sent} of 100 MB were queued");
    links.set_bandwidth(&[0, 1], &[2, 3], 0);
    world.converge();
    assert_eq!(world.cluster.connect(2).done(&format!("GETRANGE {{{tag}}}9 0 2")).text(), "999");
}

#[test]
fn sentinels_and_publishers_stay_in_their_region() {
    let (sentinels, admin) = ([(); 4].map(|()| free_port()), free_port());
    let world = World::start(&[2, 2], |cluster| {
        (0..4).for_each(|node| cluster.nodes[node].set("sentinel-port", &sentinels[node].to_string()));
        cluster.nodes[0].set("admin-port", &admin.to_string());
    });
    let local = |port| SocketAddr::from(([127, 0, 0, 1], port));
    wait::until("the Sentinel lists only its neighbour", VIEW_SECONDS, || {
        let others = Connection::open(local(sentinels[2])).unwrap().done("SENTINEL SENTINELS mymaster");
        others.items().iter().map(|other| other.field("port").text()).eq([sentinels[3].to_string()])
    });
    let mut subscribers = [1, 2].map(|node| world.cluster.connect(node));
    subscribers.iter_mut().for_each(|subscriber| drop(subscriber.done("SUBSCRIBE news")));
    assert_eq!(world.cluster.connect(0).done("PUBLISH news hello").integer(), 1);
    subscribers.iter_mut().for_each(|subscriber| assert_eq!(subscriber.receive().unwrap().items()[2].text(), "hello"));
    world.set_round_trip(70);
    wait::until("the round trip is measured", VIEW_SECONDS, || reported(&world, 0, "round-trip-us") >= 70_000);
    let metrics = http::get(local(admin), "/metrics", "").1;
    for name in ["round_trip_seconds", "behind_seconds", "missed_writes_total", "sent_bytes_total"] {
        assert!(metrics.contains(&format!("dynamis_region_{name}{{peer_region=\"us\"}}")), "{name}");
    }
}

#[test]
fn a_layout_that_cannot_keep_its_promise_is_refused() {
    let World { mut cluster, .. } = World::start(&[2, 1], |_| {});
    let refuses = |cluster: &Cluster, command: &str, reason: &str| {
        let reply = cluster.connect(0).run(command);
        assert!(reply.is_error() && reply.error().contains(reason), "{command}: {reply}");
    };
    refuses(&cluster, "DYN.REGIONS eu", "\"us-2\" would be in no region");
    refuses(&cluster, "DYN.REGIONS eu us eu", "named twice");
    refuses(&cluster, "DYN.REGIONS eu us a/b", "letters");
    refuses(&cluster, "CONFIG SET zone mars", "no region");
    refuses(&cluster, "DYN.DATABASE 0 KIND regional", "us has one");
    refuses(&cluster, "DYN.DATABASE 0 KIND exact W 1", "only with DW and CONFLICT");
    refuses(&cluster, "DYN.DATABASE 0 FIRST-HOMES shared", "needs a cluster without regions");
    refuses(&cluster, "DYN.DATABASE 0 R 2 FIRST-HOMES shared", "cannot be combined");
    refuses(&cluster, "DYN.DATABASE 0 READS leased", "needs a cluster without regions");
    cluster.set_policy(0, 0, "KIND exact");
    refuses(&cluster, "DYN.REGIONS us eu", "two nodes in the first");

    let seed = cluster.nodes[0].bus.to_string();
    let stray = cluster.add(&seed, &[("zone", "mars")]);
    stray.start();
    wait::until("the join is refused", VIEW_SECONDS, || stray.log().contains("would be in no region"));
    stray.kill9();
    stray.set("zone", "us-3");
    cluster.start_and_settle();
    cluster.set_policy(0, 1, "KIND regional");
    let mut operator = cluster.connect(0);
    operator.done("DYN.REGIONS eu us asia");
    let policy = operator.done("DYN.DATABASE 1");
    assert_eq!((policy.field("kind").text().as_str(), policy.field("n").integer()), ("regional", 4));
    refuses(&cluster, "DYN.REGIONS NONE", "a regional database needs two regions");
    cluster.set_policy(0, 1, "KIND exact");
    operator.done("DYN.REGIONS NONE");
    refuses(&cluster, "DYN.DATABASE 1 KIND regional", "at least two regions");
}

#[test]
fn a_regional_database_gets_majorities_when_it_is_restored_without_regions() {
    let repository = tempfile::tempdir().unwrap();
    let run = |words: &[&str], flag: &str, cluster: &Cluster| {
        let url = format!("redis://{}", cluster.nodes[0].address);
        let output = node::command(None).args(words).arg(repository.path()).args([flag, &url]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let world = start(&[2, 2], "regional", 70);
    world.cluster.connect(3).done("SET cart milk");
    run(&["backup", "create"], "--from", &world.cluster);
    drop(world);
    let target = Cluster::single(&[]);
    run(&["restore"], "--to", &target);
    assert_eq!(target.connect(0).done("GET cart").text(), "milk");
    assert_eq!(target.connect(0).done("DYN.DATABASE 0").field("n").integer(), 3);
}
