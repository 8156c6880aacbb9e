//! A transaction executes at the first home of its lowest key, and its client cannot tell the difference.

use crate::harness::cluster::Cluster;
use crate::harness::load::StopOnDrop;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::{info, wait};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::thread::scope;

const INCREMENT: &str = "return(redis.call('INCR',KEYS[1]))";

/// Five nodes, and a hash tag whose first home is node 1 and of which node 0 has no copy.
fn cluster_and_tag() -> (Cluster, String) {
    let cluster = Cluster::start_linked(5, &[], 2);
    let tag = format!("{{{}}}", cluster.key_where("tag", |homes| homes[0] == 1 && !homes.contains(&0)));
    wait::until("node 1 executes the transactions of node 0", 20, || {
        cluster.connect(0).done(&format!("SET {tag} v NX"));
        cluster.info(1, "transactions") > 0
    });
    (cluster, tag)
}

/// Sends the commands between the semicolons in one write, and returns their replies. `@` stands for the tag.
fn pipeline(connection: &mut Connection, tag: &str, commands: &str) -> Vec<String> {
    let commands = commands.replace('@', tag);
    let encode = |command: &str| request(&command.split_whitespace().collect::<Vec<_>>());
    connection.write(&commands.split(';').flat_map(encode).collect::<Vec<u8>>()).unwrap();
    commands.split(';').map(|_| format!("{:?}", connection.receive().unwrap())).collect()
}

#[test]
fn forwarded_transactions_reply_and_are_counted_as_on_a_single_node() {
    let ((cluster, tag), single) = (cluster_and_tag(), Cluster::single(&[]));
    let mut connections = [cluster.connect(0), single.connect(0)];
    let mut compare = |commands: &str| {
        let [forwarded, local] = connections.each_mut().map(|connection| pipeline(connection, &tag, commands));
        assert_eq!(forwarded, local, "{commands}");
    };
    compare("CONFIG RESETSTAT; CONFIG SET slowlog-log-slower-than 0; SELECT 3; RPUSH @l a b c");
    compare("SET @a 1 NX; GET @a; LMOVE @l @m LEFT LEFT; INCR @l; XADD @s 1-1 f v; XLEN @s; BLPOP @l 0; GET @a");
    compare("WATCH @a; MULTI; INCR @a; LPOP @a; EXEC; MULTI; EXEC; MULTI; GET @a; EXEC");
    compare("WATCH @a; MSET @a 5 @b 6; MULTI; INCR @a; EXEC; MULTI; INCR @b; EXEC; MGET @a @b");
    compare("SETNX @c 1; MULTI; INCR @c; NONSENSE; EXEC; MULTI; INCR @c; DISCARD; SETNX @c 2; GET @c");
    compare("MULTI; INCR @a; SELECT 4; INCR @a; EXEC; SETNX @a 9; GET @a");
    compare(&format!("EVAL {INCREMENT} 1 @a; GET @a; EVAL error('no') 1 @a; MULTI; EVAL {INCREMENT} 1 @a; EXEC"));
    compare(&format!("EVAL {INCREMENT} 1 @a; EVAL ( 1 @a; EVALSHA 00 1 @a; EVAL {INCREMENT} 2 @a; SETNX @a 1"));
    compare("SETRANGE @big 3000000 x; SETNX @d 1; INCR @d; GET @big; GET @big; SETNX @d 1; GET @d");
    compare("ACL SETUSER limited on nopass allcommands ~*a; AUTH limited x");
    compare("EVAL return(redis.call('INCR',ARGV[1])) 1 @a @b");
    compare("SETNX @a 1; GET @b; SETNX @b 1; SETNX @a 1; AUTH default x");
    let calls = connections.each_mut().map(|connection| {
        connection.done("HELLO 3");
        let map = pipeline(connection, &tag, "MULTI; HSET @h f v; HGETALL @h; EXEC");
        let statistics = connection.done("INFO commandstats").text();
        let calls = |name| statistics.split(&format!("cmdstat_{name}:")).nth(1)?.split(',').next().map(str::to_owned);
        (map, ["multi", "exec", "eval", "hset", "lmove", "blpop", "setnx"].map(calls))
    });
    assert_eq!(calls[0], calls[1]);
    assert!(connections[0].done("SLOWLOG GET 200").to_string().contains("LMOVE"));
    assert!(!cluster.connect(1).done("INFO commandstats").text().contains("lmove"));
}

#[test]
fn a_message_in_a_transaction_does_not_overtake_an_earlier_one() {
    let (cluster, tag) = cluster_and_tag();
    let mut subscriber = cluster.connect(2);
    subscriber.done("SUBSCRIBE news");
    cluster.links().set_round_trip(&[0], &[2], 200);
    pipeline(&mut cluster.connect(0), &tag, "PUBLISH news first; MULTI; INCR @a; PUBLISH news second; EXEC");
    for expected in ["first", "second"] {
        assert_eq!(subscriber.receive().unwrap().items()[2].text(), expected);
    }
}

#[test]
fn wait_and_session_quorums_apply_to_forwarded_transactions() {
    let (mut cluster, tag) = cluster_and_tag();
    let (mut connection, third) = (cluster.connect(0), cluster.homes(0, 0, &tag)[2]);
    connection.done(&format!("XADD {tag}s * f v"));
    assert_eq!(connection.done("WAIT 2 10000").integer(), 2);
    cluster.nodes[third].kill9();
    cluster.wait_until_reachable(0, &(0..5).filter(|node| *node != third).collect::<Vec<_>>());
    connection.done(&format!("XADD {tag}s * f v"));
    assert_eq!(connection.done("WAIT 1 10000").integer(), 1);
    connection.done("DYN.QUORUM W 3");
    for command in [format!("XADD {tag}s * f v"), format!("MSET {tag}a 1 {tag}b 1")] {
        let refusal = connection.run(&command);
        assert!(
            refusal.error().contains("2 of 3 needed replicas") && refusal.error().contains("nothing was changed"),
            "{refusal}"
        );
    }
    assert_eq!(cluster.info(0, "transactions_unisolated"), 0);
}

#[test]
fn messages_of_forwarded_scripts_keep_the_order_of_their_connection() {
    let (cluster, tag) = cluster_and_tag();
    let (mut connection, mut subscriber) = (cluster.connect(0), cluster.connect(0));
    subscriber.done("SUBSCRIBE news");
    for _ in 0..20 {
        pipeline(&mut connection, &tag, "EVAL redis.call('PUBLISH','news','first') 1 @; PUBLISH news second");
        assert_eq!([(); 2].map(|()| subscriber.receive().unwrap().items()[2].text()), ["first", "second"]);
    }
}

#[test]
fn a_planned_restart_of_the_executor_causes_no_error_and_repeats_nothing() {
    let (mut cluster, tag) = cluster_and_tag();
    let (mut connection, mut slow) = (cluster.connect(0), cluster.connect(0));
    slow.send(&["EVAL", "while true do end", "1", &format!("{tag}slow")]).unwrap();
    let mut is_held_by = |cluster: &Cluster, node: usize| {
        let holder = cluster.connect(node).done("CLUSTER MYID");
        *connection.done(&format!("DYN.EXPLAIN {tag}slow")).field("locked-by") == holder
    };
    wait::until("the slow script runs", 20, || (0..5).any(|node| is_held_by(&cluster, node)));
    let (mut worker, is_done, count) = (cluster.connect(0), AtomicBool::new(false), AtomicI64::new(0));
    scope(|scope| {
        let _running = StopOnDrop(&is_done);
        scope.spawn(|| {
            // The upper bound on `number` ends this loop if the restart panics.
            for number in (1..20_000).take_while(|_| !is_done.load(Relaxed)) {
                assert_eq!(worker.done(&format!("EVAL {INCREMENT} 1 {tag}n")), Value::Integer(number));
                worker.done(&format!("RPUSH {tag}jobs {number}"));
                assert_eq!(worker.done(&format!("BLPOP {tag}jobs 0")).items()[1].text(), number.to_string());
                count.store(number, Relaxed);
            }
        });
        cluster.nodes[1].sigterm();
        wait::until("the slow script can be killed", 20, || !cluster.connect(2).run("SCRIPT KILL").is_error());
        assert!(slow.receive().unwrap().error().contains("killed by user"));
        cluster.start_all();
        wait::until("node 1 executes transactions again", 30, || cluster.info(1, "transactions") > 5);
    });
    assert_eq!(worker.done(&format!("GET {tag}n")).text(), count.into_inner().to_string());
    assert_eq!(worker.done(&format!("LLEN {tag}jobs")).integer(), 0);
}

#[test]
fn spread_transactions_are_counted_and_the_join_that_causes_them_is_warned_of() {
    let warns = |cluster: &Cluster| cluster.connect(0).done("DYN.PLAN JOIN").to_string().contains("hash tag");
    assert!(warns(&Cluster::start(3, &[])));
    let (cluster, tag) = cluster_and_tag();
    assert!(!warns(&cluster));
    let spread_by = |commands: &str| {
        pipeline(&mut cluster.connect(1), &tag, commands);
        info::total(&cluster, "transactions_spread")
    };
    let elsewhere = cluster.key_where("other", |homes| homes.contains(&0));
    assert_eq!(spread_by("MULTI; INCR @a; INCR @b; EXEC"), 0);
    assert_eq!(spread_by(&format!("MULTI; INCR @a; GET {elsewhere}; EXEC")), 0);
    assert_eq!(spread_by(&format!("MULTI; INCR @a; INCR {elsewhere}; EXEC")), 1);
}

#[test]
fn by_default_one_of_three_nodes_runs_all_writes_and_a_fourth_spreads_them() {
    let receivers = |cluster: &Cluster| {
        let received = || (0..cluster.nodes.len()).map(|node| info::number(cluster, node, "forwarded_in"));
        let before = Vec::from_iter(received());
        for mut connection in (0..2).map(|node| cluster.connect(node)) {
            (0..100).for_each(|key| drop(connection.done(&format!("SET k{key} v"))));
        }
        // A node that is slow for a moment loses a few writes to another.
        received().zip(before).filter(|(now, before)| now - before >= 10).count()
    };
    let mut cluster = Cluster::start(3, &[("first-home-timeout-ms", "5000")]);
    assert_eq!(receivers(&cluster), 1);
    let seeds = cluster.nodes[0].bus.to_string();
    cluster.add(&seeds, &[("first-home-timeout-ms", "5000")]);
    cluster.start_and_settle();
    assert_eq!(receivers(&cluster), 4);
    drop(cluster);
    let configured = Cluster::start(3, &[("first-homes", "spread")]);
    assert_eq!(configured.connect(2).done("DYN.DATABASE 0").field("first-homes").text(), "spread");
    assert_eq!(receivers(&configured), 3);
}
