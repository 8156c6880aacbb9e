//! Tests transactions on several nodes, through real clients, and while nodes crash. The queued commands all run in
//! order or none runs, a nil reply means that nothing ran, and a failed command's error appears at its position in the
//! reply.

use crate::harness::clients::python;
use crate::harness::cluster::Cluster;
use crate::harness::load::StopOnDrop;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::table::words;
use crate::harness::wait;
use std::io::Write;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

/// Sends lines in one write.
fn pipeline(connection: &mut Connection, lines: &[&str]) {
    let bytes: Vec<u8> = lines.iter().flat_map(|line| request(&words(line))).collect();
    connection.write(&bytes).expect("the node reads");
}

/// Sends lines in one write, and returns their replies.
fn replies(connection: &mut Connection, lines: &[&str]) -> Vec<String> {
    pipeline(connection, lines);
    lines
        .iter()
        .map(|line| connection.receive().unwrap_or_else(|error| panic!("{line}: {error}")).to_string())
        .collect()
}

/// redis-py's default pipeline is a transaction, and its WATCH loops on one node lose no increment.
#[test]
fn redis_py_transactions_work() {
    let cluster = Cluster::start(3, &[]);
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.address.to_string()).collect();
    for protocol in ["2", "3"] {
        let arguments: Vec<&str> = [protocol].into_iter().chain(addresses.iter().map(String::as_str)).collect();
        python("transactions.py", &arguments);
    }
}

/// Sends several transactions in one write with plain commands between them, and one transaction in fragments.
#[test]
fn transactions_can_be_pipelined_and_split_anywhere() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    let lines = [
        "SET a 0", "MULTI", "SET a 1", "GET a", "EXEC", "GET a", "MULTI", "GET a", "SET b 1", "DEL a b", "EXEC",
        "WATCH b", "MULTI", "SET b 2", "EXEC", "MULTI", "NOSUCH", "EXEC", "GET b", "MULTI", "SET b 3", "DISCARD",
        "GET b",
    ];
    let unknown = "-ERR unknown command 'NOSUCH', with args beginning with: ";
    let aborted = "-EXECABORT Transaction discarded because of previous errors.";
    let wanted = [
        "+OK",
        "+OK",
        "+QUEUED",
        "+QUEUED",
        "[+OK, \"1\"]",
        "\"1\"",
        "+OK",
        "+QUEUED",
        "+QUEUED",
        "+QUEUED",
        "[\"1\", +OK, :2]",
        "+OK",
        "+OK",
        "+QUEUED",
        "[+OK]",
        "+OK",
        unknown,
        aborted,
        "\"2\"",
        "+OK",
        "+QUEUED",
        "+OK",
        "\"2\"",
    ];
    assert_eq!(replies(&mut connection, &lines), wanted);
    // Sends the requests in small pieces, each of which is its own batch.
    let bytes: Vec<u8> = lines.iter().flat_map(|line| request(&words(line))).collect();
    for piece in bytes.chunks(7) {
        connection.socket().write_all(piece).unwrap();
        std::thread::yield_now();
    }
    let cut: Vec<String> = lines.iter().map(|_| connection.receive().unwrap().to_string()).collect();
    assert_eq!(cut, wanted);
    // This transaction is longer than one batch.
    let sets: Vec<String> = (0..3000).map(|at| format!("SET long:{at} {at}")).collect();
    let long: Vec<&str> = ["MULTI"].into_iter().chain(sets.iter().map(String::as_str)).chain(["EXEC"]).collect();
    let answered = replies(&mut connection, &long);
    assert_eq!(answered[3001], format!("[{}]", vec!["+OK"; 3000].join(", ")));
    assert_eq!(cluster.connect(1).done("GET long:2999").text(), "2999");
}

/// CLIENT REPLY applies to transactions as a whole, and HELLO in one changes the protocol.
#[test]
fn client_reply_applies_to_a_whole_transaction() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    pipeline(&mut connection, &["CLIENT REPLY OFF", "MULTI", "SET a 1", "EXEC", "CLIENT REPLY ON", "GET a"]);
    assert_eq!(
        [connection.receive().unwrap().to_string(), connection.receive().unwrap().to_string()],
        ["+OK", "\"1\""]
    );
    pipeline(&mut connection, &["MULTI", "CLIENT REPLY OFF", "GET a", "EXEC", "PING", "CLIENT REPLY ON"]);
    let got: Vec<String> = (0..5).map(|_| connection.receive().unwrap().to_string()).collect();
    assert_eq!(got, ["+OK", "+QUEUED", "+QUEUED", "[+OK, \"1\"]", "+OK"]);
    pipeline(&mut connection, &["MULTI", "HELLO 3", "GET none", "EXEC", "GET none"]);
    let got: Vec<Value> = (0..5).map(|_| connection.receive().unwrap()).collect();
    assert_eq!(got[3].items()[0].field("proto").integer(), 3);
    assert_eq!((got[3].items()[1].clone(), got[4].clone()), (Value::Nil, Value::Nil));
}

/// A client that goes away before EXEC has changed nothing, and QUIT in a transaction runs none of it.
#[test]
fn a_client_that_vanishes_before_exec_has_changed_nothing() {
    let cluster = Cluster::single(&[]);
    let mut gone = cluster.connect(0);
    replies(&mut gone, &["MULTI", "SET k 1", "DEL l"]);
    drop(gone);
    let mut quits = cluster.connect(0);
    assert_eq!(replies(&mut quits, &["MULTI", "SET k 1", "QUIT"]), ["+OK", "+QUEUED", "+OK"]);
    assert!(quits.rest().unwrap().is_empty());
    let mut connection = cluster.connect(0);
    wait::until("they are gone", 20, || connection.done("CLIENT LIST").text().lines().count() == 1);
    assert_eq!(connection.run("GET k"), Value::Nil);
}

/// Queued commands count towards `client-query-buffer-limit`. Beyond it, the connection is closed and none of them
/// runs.
#[test]
fn a_queue_is_bounded_by_the_query_buffer_limit() {
    let cluster = Cluster::single(&[("client-query-buffer-limit", "1mb")]);
    let mut connection = cluster.connect(0);
    connection.done("MULTI");
    let value = "v".repeat(100_000);
    let mut answered = Vec::new();
    while let Ok(reply) = connection.try_ask(&["SET", "k", &value]) {
        answered.push(reply.to_string());
    }
    assert!((9..=10).contains(&answered.iter().filter(|reply| *reply == "+QUEUED").count()), "{answered:?}");
    assert_eq!(answered.last().unwrap(), "-ERR queued commands exceed client-query-buffer-limit");
    assert_eq!(cluster.connect(0).run("GET k"), Value::Nil);
}

/// EXEC returns nil and runs nothing if a watched key expires, or is changed or deleted through another node.
#[test]
fn watch_sees_what_other_nodes_did() {
    let cluster = Cluster::start(3, &[]);
    let (mut here, mut there) = (cluster.connect(0), cluster.connect(1));
    here.done("SET other 0");
    for change in ["SET k 2", "DEL k", "EXPIRE k 1000", "DYN.SET k sibling", "GETSET k 3", "FLUSHALL"] {
        there.done("SET k 1");
        wait::until("the first value is here", 20, || here.run("GET k").to_string() == "\"1\"");
        here.done("WATCH k");
        there.done(change);
        let got = replies(&mut here, &["MULTI", "SET other 1", "SET k mine", "EXEC"]);
        assert_eq!(got[3], "nil", "{change}");
        assert_ne!(there.run("GET other").to_string(), "\"1\"", "{change}");
        assert_ne!(there.run("GET k").to_string(), "\"mine\"", "{change}");
    }
    here.done("SET k 1 PX 800");
    here.done("WATCH k");
    wait::until("it expires", 20, || here.run("GET k") == Value::Nil);
    assert_eq!(replies(&mut here, &["MULTI", "SET k mine", "EXEC"])[2], "nil");
    // A key that expired before WATCH is unchanged, even if it is garbage-collected meanwhile.
    here.done("WATCH k");
    assert_eq!(replies(&mut here, &["MULTI", "SET k mine", "EXEC"])[2], "[+OK]");
}

/// Clients loop over WATCH, GET and SET on one node. Every EXEC that does not return nil must take effect.
#[test]
fn compare_and_set_at_one_node_loses_nothing() {
    let cluster = Cluster::start(3, &[]);
    let won: i64 = std::thread::scope(|scope| {
        let count = || {
            let mut connection = cluster.connect(0);
            let mut won = 0;
            for _ in 0..150 {
                connection.done("WATCH n");
                let value: i64 = match connection.run("GET n") {
                    Value::Nil => 0,
                    value => value.text().parse().expect("a count"),
                };
                let set = format!("SET n {}", value + 1);
                won += i64::from(replies(&mut connection, &["MULTI", &set, "EXEC"])[2] == "[+OK]");
            }
            won
        };
        let loops: Vec<_> = (0..6).map(|_| scope.spawn(count)).collect();
        loops.into_iter().map(|each| each.join().unwrap()).sum()
    });
    assert!(won > 0);
    assert_eq!(cluster.connect(0).done("GET n").text(), won.to_string());
}

#[test]
fn a_missed_quorum_aborts_a_transaction_unless_it_runs_as_plain_commands() {
    let mut cluster = Cluster::start(3, &[("sloppy", "no")]);
    cluster.set_policy(0, 1, "N 3 R 1 W 1 SLOPPY no");
    let mut connection = cluster.connect(0);
    connection.done("SET k 1");
    connection.done("WATCH k");
    for node in [1, 2] {
        cluster.nodes[node].kill9();
    }
    cluster.wait_until_reachable(0, &[0]);
    let got = replies(&mut connection, &["MULTI", "SET l 1", "EXEC"]);
    let start = "-EXECABORT Transaction discarded because of: UNAVAILABLE Not enough good replicas";
    assert!(got[2].starts_with(start) && got[2].contains("nothing was changed"), "{}", got[2]);
    assert!(connection.run("WATCH k").to_string().starts_with("-NOREPLICAS "));
    let got = replies(&mut connection, &["MULTI", "SET l 1", "EXEC"]);
    assert!(got[2].starts_with("-EXECABORT "), "{}", got[2]);

    // The quorums of database 1 do not overlap, but the key in database 0 still needs isolation.
    let got =
        replies(&mut connection, &["MULTI", "SET k 2", "SELECT 1", "SET k 2", "GET k", "SELECT 0", "GET k", "EXEC"]);
    assert!(got[7].starts_with(start), "{}", got[7]);
    let got = replies(&mut connection, &["SELECT 1", "MULTI", "SET k 2", "GET k", "EXEC"]);
    assert_eq!(got[4], "[+OK, \"2\"]");
}

/// A node is killed while clients run transactions on the others. Each command that returned OK in an EXEC has taken
/// effect. A transaction that the killed node was executing is in doubt, and takes effect completely or not at all.
#[test]
fn a_node_failure_loses_no_acknowledged_command_of_a_transaction() {
    let mut cluster = Cluster::start(3, &[]);
    let (stop, run) = (AtomicBool::new(false), AtomicUsize::new(0));
    let address = cluster.nodes[0].address;
    let acknowledged = std::thread::scope(|scope| {
        let running = StopOnDrop(&stop);
        let writer = |of: usize| {
            let (stop, run) = (&stop, &run);
            move || {
                let mut connection = Connection::open(address).unwrap();
                let (mut acknowledged, mut at, mut in_doubt) = (Vec::new(), 0, None);
                while !stop.load(Relaxed) {
                    let keys: Vec<String> = (0..5).map(|part| format!("tx:{of}:{at}:{part}")).collect();
                    let sets: Vec<String> = keys.iter().map(|key| format!("SET {key} {at}")).collect();
                    let watch = format!("WATCH {}", keys[0]);
                    let lines: Vec<&str> = [&watch[..], "MULTI"]
                        .into_iter()
                        .chain(sets.iter().map(String::as_str))
                        .chain(["EXEC"])
                        .collect();
                    pipeline(&mut connection, &lines);
                    let answers: Vec<Value> = lines.iter().map(|_| connection.receive().unwrap()).collect();
                    match answers.last().unwrap() {
                        Value::Array(parts) => {
                            assert_eq!(parts.len(), 5, "{answers:?}");
                            let done = keys.iter().zip(parts).filter(|(_, part)| part.to_string() == "+OK");
                            acknowledged.extend(done.map(|(key, _)| (key.clone(), at)));
                        }
                        Value::Error(line) if line.starts_with("NOQUORUM ") => {
                            assert!(
                                in_doubt.replace(keys.join(" ")).is_none(),
                                "a second transaction is in doubt: {line}"
                            );
                        }
                        Value::Error(line) => assert!(line.starts_with("EXECABORT "), "{line}"),
                        other => panic!("no other client writes these keys: {other}"),
                    }
                    at += 1;
                    run.fetch_add(1, Relaxed);
                }
                if let Some(keys) = in_doubt {
                    assert!(matches!(connection.done(&format!("EXISTS {keys}")).integer(), 0 | 5), "{keys}");
                }
                acknowledged
            }
        };
        let writers: Vec<_> = (0..4).map(|of| scope.spawn(writer(of))).collect();
        let reached = |count| wait::until("transactions are run", 60, || run.load(Relaxed) >= count);
        reached(100);
        cluster.nodes[2].kill9();
        reached(run.load(Relaxed) + 200);
        drop(running);
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect::<Vec<(String, usize)>>()
    });
    assert!(acknowledged.len() > 100, "{}", acknowledged.len());
    let mut reader = cluster.connect(1);
    for (key, at) in acknowledged {
        assert_eq!(reader.done(&format!("GET {key}")).text(), at.to_string(), "{key}");
    }
}

/// The line of a connection in CLIENT LIST.
fn line_of(connection: &mut Connection, id: i64) -> String {
    connection.done(&format!("CLIENT LIST ID {id}")).text()
}

/// CLIENT PAUSE WRITE blocks writes and writing EXECs until UNPAUSE or its timeout. PAUSE ALL blocks every
/// command.
#[test]
fn client_pause_blocks_the_commands_of_its_mode() {
    let cluster = Cluster::start(3, &[]);
    let mut operator = cluster.connect(0);
    let (mut plain, mut queues) = (cluster.connect(0), cluster.connect(0));
    let id = plain.done("CLIENT ID").integer();
    replies(&mut queues, &["MULTI", "SET b 1"]);
    operator.done("CLIENT PAUSE 100000 WRITE");
    assert_eq!(replies(&mut operator, &["GET a", "MULTI", "GET a", "EXEC", "SET", "PING"])[3], "[nil]");
    pipeline(&mut plain, &["GET a", "SET a 1", "GET a"]);
    pipeline(&mut queues, &["EXEC"]);
    assert_eq!(plain.receive().unwrap(), Value::Nil, "the earlier request gets its reply");
    wait::until("both are held", 20, || operator.done("INFO clients").text().contains("blocked_clients:2\r\n"));
    assert!(line_of(&mut operator, id).contains(" flags=b "));
    assert_eq!(operator.done(&format!("CLIENT UNBLOCK {id}")).integer(), 0, "CLIENT UNBLOCK does not end a pause");
    assert_eq!(operator.run("GET a"), Value::Nil);
    operator.done("CLIENT UNPAUSE");
    assert_eq!(plain.receive().unwrap().to_string(), "+OK");
    assert_eq!(plain.receive().unwrap().to_string(), "\"1\"");
    assert_eq!(queues.receive().unwrap().to_string(), "[+OK]");
    assert!(line_of(&mut operator, id).contains(" flags=N "));

    let begun = Instant::now();
    operator.done("CLIENT PAUSE 300");
    plain.done("PING");
    assert!(begun.elapsed() >= Duration::from_millis(300));
    // A paused client that disconnects or is killed is removed.
    operator.done("CLIENT PAUSE 100000 WRITE");
    pipeline(&mut plain, &["SET a 2"]);
    wait::until("it is held", 20, || line_of(&mut operator, id).contains(" flags=b "));
    assert_eq!(operator.done(&format!("CLIENT KILL ID {id}")).integer(), 1);
    assert!(plain.rest().unwrap().is_empty());
    let mut publisher = cluster.connect(0);
    pipeline(&mut publisher, &["PUBLISH news x"]);
    wait::until("a message is held, too", 20, || {
        operator.done("INFO clients").text().contains("blocked_clients:1\r\n")
    });
    operator.done("CLIENT UNPAUSE");
    assert_eq!(publisher.receive().unwrap().integer(), 0);
    assert_eq!(operator.done("GET a").text(), "1");
}

#[test]
fn client_pause_covers_every_node_or_names_the_one_that_it_has_missed() {
    let mut cluster = Cluster::start(3, &[("request-timeout-ms", "15000"), ("suspicion-timeout-ms", "15000")]);
    let (mut operator, mut writer, mut reader) = (cluster.connect(0), cluster.connect(1), cluster.connect(1));
    let mut assert_held = |line: &str, writer: &mut Connection| {
        pipeline(writer, &[line]);
        wait::until("it is held", 20, || reader.done("INFO clients").text().contains("blocked_clients:1\r\n"));
    };
    operator.done("CLIENT PAUSE 100000 WRITE");
    assert_held("INCR balance", &mut writer);
    assert_eq!(operator.run("GET balance"), Value::Nil);
    cluster.connect(2).done("CLIENT UNPAUSE");
    assert_eq!(writer.receive().unwrap().integer(), 1);
    assert_eq!(operator.done("INCR balance").integer(), 2);

    assert_eq!(replies(&mut operator, &["CLIENT PAUSE 100000 WRITE", "CLIENT UNPAUSE"]), ["+OK", "+OK"]);
    assert_eq!(writer.done("INCR balance").integer(), 3);
    let begun = Instant::now();
    let queued = replies(&mut operator, &["MULTI", "INCR balance", "CLIENT PAUSE 300", "EXEC"]);
    assert_eq!(queued[3], "[:4, +OK]");
    writer.done("PING");
    assert!(begun.elapsed() >= Duration::from_millis(300));

    cluster.nodes[2].kill9();
    cluster.wait_until_reachable(0, &[0, 1]);
    let missed = format!("the node at {} has not confirmed it", cluster.nodes[2].address);
    let assert_incomplete = |reply: Value| {
        assert!(reply.error().starts_with("NOQUORUM ") && reply.error().contains(&missed), "{reply}");
    };
    assert_incomplete(operator.run("CLIENT PAUSE 100000 WRITE"));
    assert_held("PUBLISH news x", &mut writer);
    assert_incomplete(operator.run("CLIENT UNPAUSE"));
    assert_eq!(writer.receive().unwrap().integer(), 0);
}

/// CLIENT UNBLOCK ends a WAIT with the current count or with an error. Inside EXEC, WAIT never blocks.
#[test]
fn client_unblock_ends_a_wait() {
    let mut cluster = Cluster::start(3, &[]);
    let (mut waits, mut operator) = (cluster.connect(0), cluster.connect(0));
    let id = waits.done("CLIENT ID").integer();
    cluster.nodes[2].kill9();
    cluster.wait_until_reachable(0, &[0, 1]);
    waits.done("SET k 1");
    for (how, answer) in [("", ":1"), (" TIMEOUT", ":1"), (" ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK")]
    {
        waits.done("SET k 1");
        pipeline(&mut waits, &["WAIT 2 0"]);
        wait::until("it waits", 20, || line_of(&mut operator, id).contains(" flags=b "));
        let unblock = format!("CLIENT UNBLOCK {id}{how}");
        wait::until("it is let go", 20, || operator.done(&unblock).integer() == 1);
        assert_eq!(waits.receive().unwrap().to_string(), answer, "{how}");
    }
    assert_eq!(operator.done(&format!("CLIENT UNBLOCK {id}")).integer(), 0);
    let got = replies(&mut waits, &["MULTI", "SET k 2", "WAIT 2 0", "EXEC"]);
    assert!(got[3] == "[+OK, :1]" || got[3] == "[+OK, :0]", "{}", got[3]);
}

/// CLIENT LIST shows the state of a transaction, and CLIENT KILL combines its filters.
#[test]
fn clients_are_listed_and_killed() {
    let cluster = Cluster::single(&[]);
    let mut operator = cluster.connect(0);
    let (mut a, mut b) = (cluster.connect(0), cluster.connect(0));
    let ids = [a.done("CLIENT ID").integer(), b.done("CLIENT ID").integer()];
    replies(&mut a, &["MULTI", "SET k 1", "GET k"]);
    let line = line_of(&mut operator, ids[0]);
    assert!(line.contains(" flags=x ") && line.contains(" multi=2 ") && !line.contains(" multi-mem=0 "), "{line}");
    assert!(line_of(&mut operator, ids[1]).contains(" multi=-1 "));
    let listed = operator.done(&format!("CLIENT LIST ID {} 999999 {} {}", ids[1], ids[0], ids[1])).text();
    let listed: Vec<&str> = listed.lines().map(|line| line.split_once(' ').unwrap().0).collect();
    assert_eq!(
        listed,
        [ids[1], ids[0], ids[1]].map(|id| format!("id={id}")),
        "clients are listed in the requested order, including repeats"
    );
    assert_eq!(operator.done(&format!("CLIENT KILL ID {} TYPE pubsub", ids[0])).integer(), 0);
    assert_eq!(operator.done(&format!("CLIENT KILL ID {} TYPE normal USER default", ids[0])).integer(), 1);
    assert!(a.rest().unwrap().is_empty());
    // The readiness probe has disconnected, but a busy node may not have noticed yet.
    wait::until("only two are left", 10, || operator.done("CLIENT LIST").text().lines().count() == 2);
    assert_eq!(replies(&mut b, &["MULTI", "CLIENT KILL SKIPME no", "SET k 1", "EXEC"])[3], "[:2, +OK]");
    assert!(b.rest().unwrap().is_empty());
    assert_eq!(cluster.connect(0).done("GET k").text(), "1", "an EXEC runs to its end");
}

#[test]
fn a_scan_does_not_wait_for_its_own_transactions_locks() {
    let cluster = Cluster::start_linked(3, &[], 2);
    (0..3).for_each(|at| drop(cluster.connect(at).done("DYN.BACKGROUND PAUSE exchange")));
    let (mut connection, mut key) = (cluster.connect(0), "missed".to_owned());
    // The scan reads only keys on which the replicas disagree. A write that was sent into the cut arrives when it heals.
    wait::until("one node has missed a key", 60, || {
        key.push('+');
        cluster.links().cut(&[2], &[0, 1]);
        (0..2).for_each(|at| cluster.wait_until_reachable(at, &[0, 1]));
        wait::until("the key is written", 30, || !connection.run(&format!("SET {key} 1")).is_error());
        cluster.links().heal(&[2], &[0, 1]);
        (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
        cluster.connect(2).done(&format!("DYN.GET {key} LOCAL")).items()[1].to_string() == "[]"
    });
    for command in ["DYN.QUORUM R 3", "MULTI", &format!("EXISTS {key}"), &format!("KEYS {key}*")] {
        connection.done(command);
    }
    assert_eq!(connection.done("EXEC").to_string(), format!("[:1, [\"{key}\"]]"));
}
