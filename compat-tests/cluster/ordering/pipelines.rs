//! A pipeline keeps its order. Where that holds only per key, signals and commands without keys still follow its writes.

use super::race;
use crate::harness::cluster::{Cluster, spread};
use crate::harness::resp::{Value, request};
use crate::harness::wait;
use std::thread;
use std::time::{Duration, Instant};

#[test]
fn no_client_sees_a_pipelined_flag_before_its_data() {
    let cluster = Cluster::start_linked(5, &[], 0);
    cluster.links().set_round_trip(&[0, 1, 3], &[2, 4], 80);
    let flag = cluster.key_where("flag", |homes| homes[..2] == [0, 1] || homes[..2] == [1, 0]);
    let data = cluster.key_where("data", |homes| homes[0] == 2);
    let (mut writer, mut reader, mut near_data) = (cluster.connect(0), cluster.connect(1), cluster.connect(2));
    // A client under `MONITOR` runs its commands one by one.
    for (round, monitors) in [(1, 0), (2, 1)] {
        let mut monitors = Vec::from_iter((0..monitors).map(|_| cluster.connect(0)));
        monitors.iter_mut().for_each(|monitor| drop(monitor.done("MONITOR")));
        writer.send_lines(&[&format!("SET {data} {round}"), &format!("SET {flag} {round}")]);
        let deadline = Instant::now() + Duration::from_secs(10);
        // A pause between the reads would give the data time to arrive.
        while reader.ask(&["GET", &flag]) != Value::Bulk(round.to_string().into()) {
            assert!(Instant::now() < deadline, "the flag was never set");
        }
        assert_eq!(near_data.ask(&["GET", &data]), Value::Bulk(round.to_string().into()));
    }
}

#[test]
fn pipelined_reads_never_return_a_flag_that_is_newer_than_its_data() {
    let cluster = Cluster::start_linked(5, &[], 0);
    // Node 0 reads the data at once, and the flag only after a delay.
    cluster.links().set_round_trip(&[0], &[2, 3, 4], 40);
    let data = cluster.key_where("data", |homes| homes.contains(&0) && homes.contains(&1));
    let flag = cluster.key_where("flag", |homes| !homes.contains(&0) && !homes.contains(&1));
    for (write, read) in [("SET # ", "GET #"), ("HSET # field ", "HGET # field")] {
        let (mut writer, mut reader) = (cluster.connect(1), cluster.connect(0));
        writer.done(&format!("DEL {data} {flag}"));
        let mut set = move |key: &str, number: u64| drop(writer.done(&format!("{}{number}", write.replace('#', key))));
        [&data, &flag].into_iter().for_each(|key| set(key, 0));
        thread::scope(|scope| {
            let reading = scope.spawn(|| {
                for _ in 0..8 {
                    let replies = reader.run_lines([&read.replace('#', &flag), &read.replace('#', &data)]);
                    let [flag, data] = replies.map(|reply| reply.text().parse::<u64>().expect("a number"));
                    assert!(flag <= data, "{read}: flag {flag}, and then data {data}");
                }
            });
            for number in (1..).take_while(|_| !reading.is_finished()) {
                [&data, &flag].into_iter().for_each(|key| set(key, number));
            }
        });
    }
}

#[test]
fn a_key_without_a_majority_fails_only_its_own_commands_of_a_pipeline() {
    let mut cluster = Cluster::start(5, &[]);
    let lost = cluster.key_where("lost", |homes| homes.contains(&3) && homes.contains(&4));
    let [first, last] = ["first", "last"].map(|prefix| cluster.key_where(prefix, |homes| !homes.contains(&3)));
    cluster.nodes[3..].iter_mut().for_each(|node| node.kill9());
    (0..3).for_each(|node| cluster.wait_until_reachable(node, &[0, 1, 2]));
    for (command, expected) in [("SET # v", "+OK"), ("GET #", "\"v\"")] {
        let lines = [&first, &lost, &last].map(|key| command.replace('#', key));
        let [first, lost, last] = cluster.connect(0).run_lines(lines.each_ref().map(String::as_str));
        assert_eq!([first.to_string(), last.to_string()], [expected; 2], "{command}");
        assert!(lost.error().starts_with("UNAVAILABLE "), "{lost}");
    }
}

#[test]
fn a_worker_never_sees_a_job_before_its_data_in_a_best_effort_database() {
    let cluster = Cluster::start_linked(3, &spread(&[("best-effort", "yes")]), 0);
    cluster.links().set_round_trip(&[0, 1], &[2], 80);
    let (mut producer, mut worker) = (cluster.connect(0), cluster.connect(1));
    for (signal, arguments) in [("RPUSH", "job"), ("ZADD", "1 job"), ("XADD", "* job 1")] {
        let queue = cluster.key_where(signal, |homes| homes[0] == 0);
        let job = cluster.key_where(signal, |homes| homes[0] == 2);
        producer.send_lines(&[&format!("HSET {job} task resize"), &format!("{signal} {queue} {arguments}")]);
        wait::until("the job is in the queue", 10, || worker.ask(&["EXISTS", &queue]).integer() == 1);
        assert_eq!(worker.ask(&["HGET", &job, "task"]), Value::Bulk("resize".into()), "after {signal}");
    }
}

#[test]
fn a_subscriber_never_gets_a_message_before_its_data() {
    let cluster = Cluster::start_linked(3, &spread(&[]), 0);
    let (mut producer, mut subscriber) = (cluster.connect(0), cluster.connect(0));
    subscriber.done("SUBSCRIBE jobs");
    cluster.links().set_round_trip(&[0, 1], &[2], 80);
    let job = cluster.key_where("job", |homes| homes[0] == 2);
    producer.send_lines(&[&format!("HSET {job} task resize"), "PUBLISH jobs ready"]);
    subscriber.receive().expect("the message arrives");
    assert_eq!(cluster.connect(1).ask(&["HGET", &job, "task"]), Value::Bulk("resize".into()));
}

#[test]
fn messages_between_the_writes_of_a_pipeline_keep_their_replies_and_their_order() {
    let cluster = Cluster::start(3, &[]);
    let mut subscriber = cluster.connect(1);
    subscriber.done("SUBSCRIBE room");
    for node in 0..3 {
        let lines =
            ["SET a 1", "PUBLISH room one", "INCR a", "PUBLISH nobody x", "PUBLISH room two", "SET b 5", "GET a"];
        assert_eq!(format!("{:?}", cluster.connect(node).run_lines(lines)), r#"[+OK, :1, :2, :0, :1, +OK, "2"]"#);
        let messages = [(); 2].map(|()| subscriber.receive().expect("a message").items()[2].text());
        assert_eq!(messages, ["one", "two"]);
    }
}

#[test]
fn keys_does_not_list_a_key_that_its_pipeline_has_moved() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    for attempt in 0..200 {
        let replies = connection.run_lines(["SETRANGE k 8 v", "MOVE k 1", "PERSIST a", "KEYS k"]);
        assert_eq!(format!("{replies:?}"), "[:9, :1, :0, []]", "attempt {attempt}");
        connection.run_lines(["SELECT 1", "DEL k", "SELECT 0"]);
    }
}

/// `RESTORE` starts again when another client has created its key.
#[test]
fn a_restarted_command_stays_outside_the_multi_that_follows_it() {
    let cluster = Cluster::start_linked(3, &[], 2);
    let mut connection = cluster.connect(0);
    connection.done("SET key value");
    let Value::Bulk(payload) = connection.done("DUMP key") else { panic!("the key exists") };
    let restore = request(&[&b"RESTORE"[..], b"key", b"0", &payload]);
    race(&cluster, &[0, 1, 2], 30, |connection, _, _| {
        connection
            .write(&[&b"DEL key\r\n"[..], &restore, b"MULTI\r\nECHO inside\r\nEXEC\r\n"].concat())
            .expect("the node is up");
        let [_, restored, _, _, executed] = [(); 5].map(|()| connection.receive().expect("a reply"));
        assert_eq!(executed.items().len(), 1, "RESTORE returned {restored}, and EXEC {executed}");
    });
}

#[test]
fn watch_notices_pipelined_commands_that_cancel_each_other() {
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &[]);
        let (mut watcher, mut writer) = (cluster.connect(0), cluster.connect(nodes - 1));
        writer.done("SET present 1");
        for pipeline in [["EXPIRE present 100", "PERSIST present"], ["APPEND absent 1", "DEL absent"]] {
            for (before, after) in [("PING", "PING"), ("MULTI", "EXEC")] {
                watcher.done("WATCH present absent");
                writer.run_lines([before, pipeline[0], pipeline[1], after]);
                let replies =
                    watcher.run_lines(["MULTI", "SET committed 1", "EXEC", "EXISTS committed absent", "TTL present"]);
                assert_eq!(format!("{:?}", &replies[3..]), "[:0, :-1]", "{nodes} nodes, {before}, {pipeline:?}");
            }
        }
    }
}
