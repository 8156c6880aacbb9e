//! On a single node, `EXEC` and the commands that move data between keys are isolated, and survive a crash completely
//! or not at all.

use crate::harness::cluster::Cluster;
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

/// Runs `work` on several connections at once, and collects the results.
fn clients<T: Send>(cluster: &Cluster, work: impl Fn(usize, &mut Connection) -> T + Sync) -> Vec<T> {
    let (work, connections) = (&work, (0..CLIENTS).map(|client| (client, cluster.connect(0))));
    scope(|scope| {
        let threads: Vec<_> =
            connections.map(|(client, mut own)| scope.spawn(move || work(client, &mut own))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

fn fill(connection: &mut Connection, command: &str, count: usize, member: impl Fn(usize) -> String) {
    for first in (0..count).step_by(500) {
        let members: Vec<String> = (first..count.min(first + 500)).map(&member).collect();
        connection.done(&format!("{command} {}", members.join(" ")));
    }
}

fn number(value: &Value) -> i64 {
    value.text().parse().unwrap()
}

#[test]
fn watched_transfers_keep_their_total() {
    let cluster = Cluster::single(&[]);
    cluster.connect(0).done("MSET a 1000 b 1000 c 1000");
    let transfers = clients(&cluster, |client, connection| {
        let (mut random, mut transfers) = (Random::new(client as u64), 0);
        for _ in 0..300 {
            let (from, to) = *random.pick(&[("a", "b"), ("b", "c"), ("c", "a")]);
            connection.done(&format!("WATCH {from} {to}"));
            let [have, had] = [from, to].map(|key| number(&connection.done(&format!("GET {key}"))));
            let reply = exec(connection, &[format!("SET {from} {}", have - 7), format!("SET {to} {}", had + 7)]);
            assert!(["nil", "[+OK, +OK]"].contains(&&*reply.to_string()), "{reply}");
            transfers += usize::from(reply != Value::Nil);
            for balances in [exec(connection, &["GET a", "GET b", "GET c"]), connection.done("MGET a b c")] {
                assert_eq!(balances.items().iter().map(number).sum::<i64>(), 3000);
            }
        }
        transfers
    });
    assert!(transfers.iter().sum::<usize>() > 100);
    assert_eq!(info::number(&cluster, 0, "transactions_in_place"), 0);
}

#[test]
fn plain_writes_do_not_fall_between_the_commands_of_a_transaction() {
    let cluster = Cluster::single(&[]);
    fill(&mut cluster.connect(0), "RPUSH queue", PAGED, |job| format!("job-{job}"));
    let taken = clients(&cluster, |client, connection| {
        let mut taken = Vec::new();
        for job in 0..300 {
            connection.done(&format!("LPUSH queue job-{client}-{job}"));
            let reply = exec(connection, &["LRANGE queue 0 1", "LTRIM queue 2 -1"]);
            taken.extend(reply.items()[0].items().iter().map(Value::text));
        }
        taken
    });
    let mut taken = taken.concat();
    taken.sort_unstable();
    assert_eq!(cluster.connect(0).done("LLEN queue").integer(), 0);
    assert_eq!(taken.len(), PAGED + CLIENTS * 300);
    assert!(taken.windows(2).all(|pair| pair[0] != pair[1]), "a job was taken twice");
}

#[test]
fn a_moved_member_is_always_in_exactly_one_key() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "RPUSH {list}a", PAGED, |job| format!("job-{job}"));
    connection.done("SADD {set}a member");
    connection.done("SET {string}a value");
    clients(&cluster, |client, connection| {
        let (from, to) = if client % 2 == 0 { ("a", "b") } else { ("b", "a") };
        for _ in 0..200 {
            connection.done(&format!("RPOPLPUSH {{list}}{from} {{list}}{to}"));
            connection.done(&format!("SMOVE {{set}}{from} {{set}}{to} member"));
            let renamed = connection.run(&format!("RENAME {{string}}{from} {{string}}{to}")).to_string();
            assert!(["+OK", "-ERR no such key"].contains(&&*renamed), "{renamed}");
            let lengths = exec(connection, &["LLEN {list}a", "LLEN {list}b"]);
            assert_eq!(lengths.items().iter().map(Value::integer).sum::<i64>(), PAGED as i64);
            assert_eq!(connection.done("EXISTS {set}a {set}b {string}a {string}b").integer(), 2);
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
    const COMMANDS: &str = "RPUSH l #,LPUSH l #,LPOP l 2,RPOP l,LSET l 3 #,LINSERT l BEFORE element-# x,LREM l 1 element-#,\
        LTRIM l 1 -2,LRANGE l 0 3,LLEN l,LMOVE l m LEFT RIGHT,HSET h field-# x,HDEL h field-#,HINCRBY h field-7 #,HLEN h,\
        HGET h field-7,ZADD z # member-#,ZINCRBY z 5 member-3,ZPOPMIN z,ZRANK z member-3,ZRANGE z 0 2 WITHSCORES,ZCARD z,\
        PEXPIREAT ? 9000000000#00,PERSIST ?,PEXPIRETIME ?,TYPE ?,INCR ?,STRLEN ?,GETRANGE s 5 9,APPEND s #,SETNX ? x";
    const RARE: &str =
        "DEL ?,SET ? x,SET ? x XX,RENAME ? m,COPY ? m REPLACE,ZUNIONSTORE ? 1 z,LTRIM l 1 0,PEXPIREAT ? 1";
    const CONTENTS: [&str; 4] = ["LRANGE ? 0 -1", "HGETALL ?", "ZRANGE ? 0 -1 WITHSCORES", "GET ?"];
    const KEYS: [&str; 5] = ["l", "h", "z", "s", "m"];
    let (commands, rare): (Vec<_>, Vec<_>) = (COMMANDS.split(',').collect(), RARE.split(',').collect());
    let (mut cluster, mut random) = (Cluster::single(&[]), Random::new(1));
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
    for round in 0..12 {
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
            cluster.nodes[0].kill9();
            cluster.nodes[0].restart();
        }
        let [isolated, plain] = connect(&cluster).each_mut().map(contents);
        assert!(isolated == plain, "the databases differ after round {round}");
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
    // This loads the branches, which a transaction's snapshot then shares with the store's index.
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
    wait::until("the transaction has started", 10, || other.done("DBSIZE").integer() == 1);
    assert_eq!(other.run("GET free"), Value::Nil);
    let refusal = other.run("SET locked 2");
    assert!(refusal.error().starts_with("BUSY ") && refusal.error().contains("nothing was changed"), "{refusal}");
    assert_eq!(other.done("GET locked").text(), "1");
    let reply = (0..5).map(|_| slow.receive().unwrap()).last().unwrap();
    assert_eq!(reply.to_string(), r#"[+OK, +OK, ["0", ["locked"]]]"#);
    assert_eq!(["lock_timeouts", "transactions_in_place"].map(|name| info::number(&cluster, 0, name)), [1, 1]);
}
