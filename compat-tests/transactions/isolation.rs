//! `EXEC` and the commands that move data between keys are isolated, and survive a crash completely or not at all.

use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::{info, wait};
use std::io;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::scope;

const CLIENTS: usize = 6;

/// Enough members for a collection to be stored in pages.
const PAGED: usize = 1500;

fn send(connection: &mut Connection, commands: &[impl AsRef<str>]) -> io::Result<()> {
    let lines = ["MULTI"].into_iter().chain(commands.iter().map(AsRef::as_ref)).chain(["EXEC"]);
    connection.write(&lines.flat_map(|line| request(&line.split(' ').collect::<Vec<_>>())).collect::<Vec<u8>>())
}

/// Runs the commands in one transaction, and returns the reply to `EXEC`.
fn try_exec(connection: &mut Connection, commands: &[impl AsRef<str>]) -> io::Result<Value> {
    send(connection, commands)?;
    (0..=commands.len()).try_for_each(|_| connection.receive().map(drop))?;
    connection.receive()
}

fn exec(connection: &mut Connection, commands: &[impl AsRef<str>]) -> Value {
    try_exec(connection, commands).unwrap()
}

/// Runs `work` on several connections at once, through all nodes, and collects the results.
fn clients<T: Send>(cluster: &Cluster, work: impl Fn(usize, &mut Connection) -> T + Sync) -> Vec<T> {
    let (work, connections) =
        (&work, (0..CLIENTS).map(|client| (client, cluster.connect(client % cluster.nodes.len()))));
    scope(|scope| {
        let threads: Vec<_> =
            connections.map(|(client, mut own)| scope.spawn(move || work(client, &mut own))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

pub(super) fn fill(connection: &mut Connection, command: &str, count: usize, member: impl Fn(usize) -> String) {
    for first in (0..count).step_by(500) {
        let members: Vec<String> = (first..count.min(first + 500)).map(&member).collect();
        connection.done(&format!("{command} {}", members.join(" ")));
    }
}

/// Runs a test on one node, and on five, where most keys are remote for two of them.
fn on_each_size(test: impl Fn(&Cluster)) {
    for nodes in [1, 5] {
        test(&Cluster::start(nodes, &[]));
    }
}

fn number(value: &Value) -> i64 {
    value.text().parse().unwrap()
}

#[test]
fn watched_transfers_keep_their_total() {
    on_each_size(watched_transfers);
}

fn watched_transfers(cluster: &Cluster) {
    cluster.connect(0).done("MSET a 1000 b 1000 c 1000");
    let transfers = clients(cluster, |client, connection| {
        let (mut random, mut transfers) = (Random::new(client as u64), 0);
        for _ in 0..100 {
            let (from, to) = *random.pick(&[("a", "b"), ("b", "c"), ("c", "a")]);
            connection.done(&format!("WATCH {from} {to}"));
            let [have, had] = [from, to].map(|key| number(&connection.done(&format!("GET {key}"))));
            let reply = exec(connection, &[format!("SET {from} {}", have - 7), format!("SET {to} {}", had + 7)]);
            assert!(["nil", "[+OK, +OK]"].contains(&&*reply.to_string()), "{reply}");
            transfers += usize::from(reply != Value::Nil);
            let plain = (cluster.nodes.len() == 1).then(|| connection.done("MGET a b c"));
            for balances in plain.into_iter().chain([exec(connection, &["GET a", "GET b", "GET c"])]) {
                assert_eq!(balances.items().iter().map(number).sum::<i64>(), 3000);
            }
        }
        transfers
    });
    assert!(transfers.iter().sum::<usize>() > 30);
    assert_eq!(info::total(cluster, "transactions_unisolated"), 0);
}

#[test]
fn plain_writes_do_not_fall_between_the_commands_of_a_transaction() {
    on_each_size(pushes_beside_transactions);
}

fn pushes_beside_transactions(cluster: &Cluster) {
    fill(&mut cluster.connect(0), "RPUSH queue", PAGED, |job| format!("job-{job}"));
    let taken = clients(cluster, |client, connection| {
        let mut taken = Vec::new();
        for job in 0..100 {
            connection.done(&format!("LPUSH queue job-{client}-{job}"));
            let reply = exec(connection, &["LRANGE queue 0 3", "LTRIM queue 4 -1"]);
            taken.extend(reply.items()[0].items().iter().map(Value::text));
        }
        taken
    });
    let mut taken = taken.concat();
    taken.sort_unstable();
    assert_eq!(cluster.connect(0).done("LLEN queue").integer(), 0);
    assert_eq!(taken.len(), PAGED + CLIENTS * 100);
    assert!(taken.windows(2).all(|pair| pair[0] != pair[1]), "a job was taken twice");
}

#[test]
fn a_moved_member_is_always_in_exactly_one_key() {
    on_each_size(opposite_moves);
}

fn opposite_moves(cluster: &Cluster) {
    let mut connection = cluster.connect(0);
    fill(&mut connection, "RPUSH {list}a", PAGED, |job| format!("job-{job}"));
    connection.done("SADD {set}a member");
    connection.done("SET {string}a value");
    clients(cluster, |client, connection| {
        let (from, to) = if client % 2 == 0 { ("a", "b") } else { ("b", "a") };
        for _ in 0..50 {
            connection.done(&format!("RPOPLPUSH {{list}}{from} {{list}}{to}"));
            connection.done(&format!("SMOVE {{set}}{from} {{set}}{to} member"));
            let renamed = connection.run(&format!("RENAME {{string}}{from} {{string}}{to}")).to_string();
            assert!(["+OK", "-ERR no such key"].contains(&&*renamed), "{renamed}");
            let lengths = exec(connection, &["LLEN {list}a", "LLEN {list}b"]);
            assert_eq!(lengths.items().iter().map(Value::integer).sum::<i64>(), PAGED as i64);
            assert_eq!(exec(connection, &["EXISTS {set}a {set}b {string}a {string}b"]).to_string(), "[:2]");
        }
    });
}

#[test]
fn a_crash_leaves_each_transaction_complete_or_absent() {
    let mut cluster = Cluster::single(&[]);
    fill(&mut cluster.connect(0), "HSET hash", PAGED, |field| format!("field-{field} 0"));
    let acknowledged = AtomicUsize::new(0);
    for _ in 0..6 {
        let (before, connections) = (acknowledged.load(Relaxed), [(); CLIENTS].map(|()| cluster.connect(0)));
        scope(|scope| {
            for mut connection in connections {
                let commands = ["INCR counter", "HINCRBY hash field-7 1", "RPUSH list element", "APPEND string x"];
                let acknowledged = &acknowledged;
                scope.spawn(move || {
                    while let Ok(reply) = try_exec(&mut connection, &commands) {
                        assert!(reply.items().iter().all(|count| *count == reply.items()[0]), "{reply}");
                        acknowledged.fetch_add(1, Relaxed);
                    }
                });
            }
            wait::until("transactions run", 60, || acknowledged.load(Relaxed) > before + 200);
            cluster.nodes[0].kill9();
        });
        cluster.nodes[0].restart();
        let mut connection = cluster.connect(0);
        let count = number(&connection.done("GET counter"));
        assert!(count >= acknowledged.load(Relaxed) as i64);
        assert_eq!(number(&connection.done("HGET hash field-7")), count);
        assert_eq!(["LLEN list", "STRLEN string"].map(|length| connection.done(length).integer()), [count; 2]);
    }
}

/// Database 0 gets each sequence as a transaction, and database 1 gets it as plain commands.
#[test]
fn a_workspace_treats_large_values_as_the_store_does() {
    compare_with_plain_commands(1, 12);
    compare_with_plain_commands(4, 4);
}

fn compare_with_plain_commands(nodes: usize, rounds: usize) {
    const COMMANDS: &str = "RPUSH l #,LPUSH l #,LPOP l 2,RPOP l,LSET l 3 #,LINSERT l BEFORE element-# x,LREM l 1 element-#,\
        LTRIM l 1 -2,LRANGE l 0 3,LLEN l,LMOVE l m LEFT RIGHT,HSET h field-# x,HDEL h field-#,HINCRBY h field-7 #,HLEN h,\
        HGET h field-7,ZADD z # member-#,ZINCRBY z 5 member-3,ZPOPMIN z,ZRANK z member-3,ZRANGE z 0 2 WITHSCORES,ZCARD z,\
        PEXPIREAT ? 9000000000#00,PERSIST ?,PEXPIRETIME ?,TYPE ?,INCR ?,STRLEN ?,GETRANGE s 5 9,APPEND s #,SETNX ? x";
    const RARE: &str =
        "DEL ?,SET ? x,SET ? x XX,RENAME ? m,COPY ? m REPLACE,ZUNIONSTORE ? 1 z,LTRIM l 1 0,PEXPIREAT ? 1";
    const CONTENTS: [&str; 4] = ["LRANGE ? 0 -1", "HGETALL ?", "ZRANGE ? 0 -1 WITHSCORES", "GET ?"];
    const KEYS: [&str; 5] = ["l", "h", "z", "s", "m"];
    let (commands, rare): (Vec<_>, Vec<_>) = (COMMANDS.split(',').collect(), RARE.split(',').collect());
    let (mut cluster, mut random) = (Cluster::start(nodes, &[]), Random::new(nodes as u64));
    let connect = |cluster: &Cluster| {
        let mut connections = [cluster.connect(0), cluster.connect(0)];
        connections[1].done("SELECT 1");
        connections
    };
    let contents = |connection: &mut Connection| {
        let reads =
            KEYS.iter().flat_map(|key| CONTENTS.iter().chain(&["PEXPIRETIME ?"]).map(|read| read.replace('?', key)));
        reads.map(|read| connection.run(&read)).collect::<Vec<_>>()
    };
    for round in 0..rounds {
        let [mut isolated, mut plain] = connect(&cluster);
        for connection in [&mut isolated, &mut plain] {
            connection.done("DEL l h z s m");
            fill(connection, "RPUSH l", PAGED, |number| format!("element-{number}"));
            fill(connection, "HSET h", PAGED, |number| format!("field-{number} {number}"));
            fill(connection, "ZADD z", PAGED, |number| format!("{number} member-{number}"));
            connection.done(&format!("SET s {}", "0123456789".repeat(10_000)));
        }
        for _ in 0..12 {
            let command = |_| {
                let choices = if random.below(25) == 0 { &rare } else { &commands };
                let (template, key) = (*random.pick(choices), *random.pick(&KEYS));
                template.replace('?', key).replace('#', &(10 + random.below(90)).to_string())
            };
            let sequence: Vec<String> = (0..12).map(command).collect();
            let expected = sequence.iter().map(|command| plain.run(command)).collect();
            assert_eq!(exec(&mut isolated, &sequence), Value::Array(expected), "{sequence:?}");
        }
        if round % 4 == 3 {
            cluster.nodes.iter_mut().for_each(Node::kill9);
            cluster.start_all();
        }
        let [isolated, plain] = connect(&cluster).each_mut().map(contents);
        assert!(isolated == plain, "the databases differ after round {round}");
    }
}

#[test]
fn one_client_wins_each_conditional_write_in_a_pipeline() {
    let cluster = Cluster::start(3, &[]);
    let won = clients(&cluster, |client, connection| {
        let forms = |key| {
            [format!("SET s{key} {client} PX 600000 NX"), format!("SETNX n{key} {client}"), format!("HSETNX h {key} x")]
        };
        let lines: Vec<String> = (0..300).flat_map(forms).collect();
        connection
            .write(&lines.iter().flat_map(|line| request(&line.split(' ').collect::<Vec<_>>())).collect::<Vec<u8>>())
            .unwrap();
        lines
            .iter()
            .map(|_| connection.receive().unwrap().to_string())
            .filter(|reply| !["nil", ":0"].contains(&&**reply))
            .count()
    });
    assert_eq!(won.iter().sum::<usize>(), 900);
    assert!(info::total(&cluster, "transactions") < 900, "the commands of a pipeline did not share transactions");
}

#[test]
fn a_command_changes_no_key_if_one_of_them_lacks_a_majority() {
    let mut cluster = Cluster::start(5, &[]);
    let lost = cluster.key_where("lost", |homes| homes.contains(&3) && homes.contains(&4));
    let kept = cluster.key_where("kept", |homes| !homes.contains(&3) || !homes.contains(&4));
    let mut connection = cluster.connect(0);
    cluster.nodes[3..].iter_mut().for_each(|node| node.kill9());
    // Until then, the node may itself be the one that is cut off, and refuses such commands for that reason.
    wait::until("both nodes are marked as down", 60, || cluster.info(0, "members_down") == 2);
    connection.done(&format!("SET {kept} old"));
    for command in [format!("MSET {kept} new {lost} new"), format!("DEL {kept} {lost}")] {
        let reply = connection.run(&command);
        assert!(reply.error().starts_with("UNAVAILABLE "), "{command}: {reply}");
        assert_eq!(connection.done(&format!("GET {kept}")).text(), "old", "{command}");
    }
}

#[test]
fn without_a_majority_a_transaction_is_refused_unless_its_database_is_best_effort() {
    let mut cluster = Cluster::start(4, &[]);
    cluster.set_policy(0, 2, "BEST-EFFORT yes");
    let homes = cluster.homes(0, 0, "key");
    let up = [homes[0], (0..4).find(|node| !homes.contains(node)).unwrap()];
    homes[1..].iter().for_each(|home| cluster.nodes[*home].kill9());
    cluster.wait_until_reachable(up[0], &[up[0].min(up[1]), up[0].max(up[1])]);
    let mut connection = cluster.connect(up[0]);
    connection.done("SELECT 2");
    assert_eq!(exec(&mut connection, &["SET key 1"]).to_string(), "[+OK]");
    assert_eq!(info::number(&cluster, up[0], "transactions_unisolated"), 1);
    assert!(connection.ask(&["EVAL", "return 1", "1", "key"]).error().starts_with("UNAVAILABLE "));
    connection.done("MSET {key}a 1 {key}b 2");
    assert_eq!(connection.done("DEL {key}a {key}b").integer(), 2);
    assert_eq!(connection.done("COPY key {key}a").integer(), 1);
    connection.done("SELECT 0");
    let single = ["SET key 1 NX", "MSET {key}a 1 {key}b 2", "COPY key {key}a", "SUNIONSTORE key {key}a"]
        .map(|line| connection.run(line));
    for refusal in single.into_iter().chain([exec(&mut connection, &["SET key 1"])]) {
        assert!(
            refusal.error().contains("UNAVAILABLE ") && refusal.error().contains("nothing was changed"),
            "{refusal}"
        );
    }
}

#[test]
fn transactions_keep_a_paged_collection_within_its_memory() {
    const MEMBERS: usize = 30_000;
    let mut cluster = Cluster::single(&[("index-bytes", "1mb")]);
    fill(&mut cluster.connect(0), "HSET hash", MEMBERS, |field| format!("field-{field} {field:0100}"));
    info::wait_until_written_back(&cluster);
    cluster.nodes[0].sigterm();
    cluster.nodes[0].restart();
    let mut connection = cluster.connect(0);
    // These reads load the B+ tree's branch pages, which a transaction's snapshot then shares with the store's index.
    (0..30).for_each(|field| drop(connection.done(&format!("HGET hash field-{field}"))));
    let mut read_pages = || {
        let before = info::number(&cluster, 0, "pages_read");
        for field in (0..MEMBERS).step_by(50) {
            assert_eq!(exec(&mut connection, &[format!("HSETNX hash field-{field} x")]).to_string(), "[:0]");
        }
        info::number(&cluster, 0, "pages_read") - before
    };
    let (first, second) = (read_pages(), read_pages());
    assert!(second > first / 2, "{first} and then {second} pages were read, so they have all stayed in memory");
}

#[test]
fn a_request_waits_five_seconds_for_a_slow_transaction() {
    let cluster = Cluster::single(&[("enable-debug-command", "yes")]);
    let (mut slow, mut other) = (cluster.connect(0), cluster.connect(0));
    send(&mut slow, &["SET locked 1", "DEBUG SLEEP 8", "SCAN 0 TYPE string"]).unwrap();
    wait::until("the transaction has started", 10, || other.done("CLIENT LIST").text().contains("cmd=debug"));
    assert_eq!(other.run("GET free"), Value::Nil);
    let refusal = other.run("SET locked 2");
    assert!(refusal.error().starts_with("BUSY ") && refusal.error().contains("nothing was changed"), "{refusal}");
    assert_eq!(other.done("GET locked").text(), "1");
    let reply = (0..5).map(|_| slow.receive().unwrap()).last().unwrap();
    assert_eq!(reply.to_string(), r#"[+OK, +OK, ["0", ["locked"]]]"#);
    assert_eq!(info::number(&cluster, 0, "lock_timeouts"), 1);
}

/// With five nodes, the executor has to forward some of the commands.
#[test]
fn nothing_expires_while_a_transaction_runs() {
    for nodes in [1, 5] {
        let cluster = Cluster::start(nodes, &[("enable-debug-command", "yes")]);
        let for_all_keys = |lines: &[&str]| {
            Vec::from_iter((0..8).flat_map(|at| lines.iter().map(move |line| line.replace('#', &at.to_string()))))
        };
        let before = for_all_keys(&["SET text# a PX 300", "SET count# 5 PX 300", "HSETEX hash# PX 300 FIELDS 1 f 7"]);
        let after = for_all_keys(&["APPEND text# b", "INCR count#", "HLEN hash#", "HINCRBY hash# f 1"]);
        let pause = ["INFO cluster", "DEBUG SLEEP 0.4"].map(str::to_owned);
        let replies = exec(&mut cluster.connect(0), &[&before[..], &pause, &after].concat());
        let numbers = Vec::from_iter(replies.items()[before.len() + pause.len()..].iter().map(Value::integer));
        assert_eq!(numbers, [2, 6, 1, 8].repeat(8), "{nodes} nodes");
    }
}
