//! Signals and commands without keys take effect after the earlier writes of their pipeline.

use super::race;
use crate::harness::cluster::Cluster;
use crate::harness::resp::{Value, request};
use crate::harness::wait;

#[test]
fn a_worker_never_sees_a_job_before_its_data() {
    let cluster = Cluster::start_linked(3, &[], 0);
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
    let cluster = Cluster::start_linked(3, &[], 0);
    let (mut producer, mut subscriber) = (cluster.connect(0), cluster.connect(0));
    subscriber.done("SUBSCRIBE jobs");
    cluster.links().set_round_trip(&[0, 1], &[2], 80);
    let job = cluster.key_where("job", |homes| homes[0] == 2);
    producer.send_lines(&[&format!("HSET {job} task resize"), "PUBLISH jobs ready"]);
    subscriber.receive().expect("the message arrives");
    assert_eq!(cluster.connect(1).ask(&["HGET", &job, "task"]), Value::Bulk("resize".into()));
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
