//! Tests pub/sub on several nodes. A message published on any node reaches the subscribers on all nodes in order, and a
//! subscriber that stops reading does not affect the others.

use crate::harness::clients::{node, python, redis_cli};
use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::wait;
use std::io::Read;
use std::net::SocketAddr;

/// Long timeouts for tests that count receivers. Only reachable nodes that respond in time are counted, so a busy
/// machine must not cause a timeout.
const PATIENT: [(&str, &str); 2] = [("suspicion-timeout-ms", "30000"), ("request-timeout-ms", "15000")];

/// Opens a subscribed connection.
fn listener(cluster: &Cluster, at: usize, protocol: u8, request: &str) -> Connection {
    let mut connection = cluster.connect(at);
    connection.done(&format!("HELLO {protocol}"));
    connection.done(request);
    connection
}

/// The parts of the next message.
fn message(listener: &mut Connection) -> Vec<String> {
    listener.receive().expect("a message").items().iter().map(Value::text).collect()
}

fn publish(publisher: &mut Connection, channel: &str, message: &str) -> i64 {
    publisher.ask(&["PUBLISH", channel, message]).integer()
}

/// Publishes until the expected number of clients receive the message, which shows that all subscriptions and links are
/// up.
fn publish_to(publisher: &mut Connection, channel: &str, message: &str, receivers: i64) {
    wait::until(&format!("{receivers} receive what is published on {channel}"), 30, || {
        publish(publisher, channel, message) == receivers
    });
}

/// Subscribers of both protocols on every node receive the messages from all nodes, in each publisher's order.
#[test]
fn messages_from_any_node_reach_all_subscribers_in_order() {
    const EACH: usize = 200;
    let cluster = Cluster::start(3, &PATIENT);
    let mut listeners = Vec::new();
    for at in 0..3 {
        for protocol in [2, 3] {
            listeners.push((listener(&cluster, at, protocol, "SUBSCRIBE news"), 1));
            listeners.push((listener(&cluster, at, protocol, "PSUBSCRIBE ne*"), 2));
        }
    }
    let mut publishers: Vec<Connection> = (0..3).map(|at| cluster.connect(at)).collect();
    for publisher in &mut publishers {
        assert_eq!(publish(publisher, "nobody", "x"), 0);
        assert_eq!(publisher.run("PUBSUB NUMSUB news nobody").to_string(), "[\"news\", :6, \"nobody\", :0]");
        assert_eq!(publisher.run("PUBSUB CHANNELS n*").to_string(), "[\"news\"]");
        assert_eq!(publisher.run("PUBSUB NUMPAT").to_string(), ":1");
    }
    for (at, publisher) in publishers.iter_mut().enumerate() {
        let pipeline: Vec<u8> =
            (0..EACH).flat_map(|number| request(&["PUBLISH", "news", &format!("{at} {number}")])).collect();
        publisher.write(&pipeline).unwrap();
    }
    for publisher in &mut publishers {
        for _ in 0..EACH {
            assert_eq!(publisher.receive().unwrap().integer(), 12, "all listeners, wherever they are");
        }
    }
    for (listener, channel_at) in &mut listeners {
        let mut next = [0; 3];
        for _ in 0..3 * EACH {
            let words = message(listener);
            assert_eq!(words[*channel_at], "news");
            let (at, number) = words.last().unwrap().split_once(' ').unwrap();
            let at: usize = at.parse().unwrap();
            assert_eq!(number.parse(), Ok(next[at]), "from node {at}");
            next[at] += 1;
        }
    }
}

/// The traffic between the nodes is counted in whole copies of a large message, so that background traffic vanishes.
#[test]
fn messages_and_keyspace_events_go_only_to_nodes_with_subscribers() {
    const MESSAGES: u64 = 40;
    let cluster = Cluster::start_linked(4, &[PATIENT[0], PATIENT[1], ("notify-keyspace-events", "E$")], 0);
    let (mut publisher, large) = (cluster.connect(0), "x".repeat(30_000));
    let mut copies = |words: &[&str]| {
        // A node stops sending to a former subscriber only after some messages.
        (0..100).for_each(|_| _ = publish(&mut publisher, "news", "small"));
        let before = cluster.links().bytes();
        (0..MESSAGES).for_each(|_| assert!(!publisher.ask(words).is_error()));
        // The last copies may still be on their way, so the result is rounded.
        ((cluster.links().bytes() - before) as f64 / (MESSAGES * large.len() as u64) as f64).round() as u64
    };
    assert_eq!(copies(&["PUBLISH", "news", &large]), 0);
    let mut subscriber = listener(&cluster, 1, 2, "SUBSCRIBE news");
    assert_eq!(copies(&["PUBLISH", "news", &large]), 1);
    assert_eq!(copies(&["PUBLISH", "weather", &large]), 0);
    (0..200 + MESSAGES).for_each(|_| assert_eq!(message(&mut subscriber)[1], "news"));
    subscriber.done("UNSUBSCRIBE");
    assert_eq!(copies(&["PUBLISH", "news", &large]), 0);

    // An event carries the key's name, like the write itself. `SET` would take another route once it has a subscriber.
    let unheard = copies(&["DYN.SET", &large, "value"]);
    let _subscriber = listener(&cluster, 1, 2, "SUBSCRIBE __keyevent@0__:set");
    assert_eq!(copies(&["DYN.SET", &large, "value"]), unheard + 1);
}

/// The client could publish long before a message from the subscriber's node arrives at the publisher's.
#[test]
fn a_subscription_is_in_force_on_all_nodes_when_it_is_confirmed() {
    let cluster = Cluster::start_linked(2, &PATIENT, 60);
    let mut publisher = cluster.connect(0);
    (0..2).for_each(|_| assert_eq!(publish(&mut publisher, "nobody", "x"), 0));
    for (subscription, request) in
        [("SUBSCRIBE a", "PUBLISH a x"), ("SSUBSCRIBE b", "SPUBLISH b x"), ("PSUBSCRIBE c*", "PUBLISH cd x")]
    {
        let mut subscriber = listener(&cluster, 1, 2, subscription);
        assert_eq!(publisher.done(request).integer(), 1, "{subscription}");
        assert_eq!(message(&mut subscriber).last().unwrap(), "x");
    }
}

#[test]
fn a_paused_publisher_learns_of_the_subscriptions_that_it_has_missed() {
    let cluster = Cluster::start(2, &[]);
    let mut publisher = cluster.connect(0);
    (0..10).for_each(|_| assert_eq!(publish(&mut publisher, "news", "x"), 0));
    cluster.nodes[0].freeze();
    let _subscribers = ["SUBSCRIBE weather", "SUBSCRIBE news"].map(|request| listener(&cluster, 1, 2, request));
    cluster.nodes[0].thaw();
    publish_to(&mut publisher, "news", "x", 1);
}

/// A subscriber can read a value that was set before the message was published, even from one pipeline and on another
/// node.
#[test]
fn a_message_arrives_after_the_writes_that_preceded_it() {
    let cluster = Cluster::start(3, &PATIENT);
    let mut hears = listener(&cluster, 2, 2, "SUBSCRIBE changed");
    let (mut writer, mut reader) = (cluster.connect(0), cluster.connect(2));
    publish_to(&mut writer, "changed", "ready", 1);
    for number in 0..200 {
        let value = number.to_string();
        let both = [request(&["SET", "key", &value]), request(&["PUBLISH", "changed", &value])].concat();
        writer.write(&both).unwrap();
        while message(&mut hears)[2] != value {}
        assert_eq!(reader.run("GET key").text(), value);
        assert_eq!((writer.receive().unwrap().to_string(), writer.receive().unwrap().integer()), ("+OK".to_owned(), 1));
    }
}

/// While a node is down, the others keep exchanging messages. After its restart, its new subscribers receive all
/// messages.
#[test]
fn pubsub_continues_without_a_dead_node_and_includes_it_after_a_restart() {
    let mut cluster = Cluster::start(3, &[]);
    let mut stay: Vec<Connection> = (0..2).map(|at| listener(&cluster, at, 3, "SUBSCRIBE news")).collect();
    let gone = listener(&cluster, 2, 2, "SUBSCRIBE news");
    let mut publisher = cluster.connect(0);
    publish_to(&mut publisher, "news", "before", 3);
    cluster.nodes[2].kill9();
    drop(gone);
    for number in 0..50 {
        // The publisher's node either notices the broken link immediately or stops waiting for the response.
        assert_eq!(publish(&mut publisher, "news", &number.to_string()), 2);
    }
    for listener in &mut stay {
        while message(listener)[2] != "0" {}
        (1..50).for_each(|number| assert_eq!(message(listener)[2], number.to_string()));
    }
    cluster.start_all();
    let mut back = listener(&cluster, 2, 3, "SUBSCRIBE news");
    publish_to(&mut publisher, "news", "again", 3);
    publish_to(&mut cluster.connect(2), "news", "from there", 3);
    while message(&mut back)[2] != "from there" {}
    for listener in &mut stay {
        while message(listener)[2] != "from there" {}
    }
}

/// In the cluster view, a message still reaches all nodes. Each node reports only its own subscribers, because clients
/// add them up.
#[test]
fn the_cluster_view_reports_only_local_subscribers() {
    let cluster = Cluster::start(2, &PATIENT);
    let mut listeners: Vec<Connection> = (0..2).map(|at| listener(&cluster, at, 3, "SUBSCRIBE news")).collect();
    listeners[0].done("PSUBSCRIBE n*");
    let mut views: Vec<Connection> =
        (0..2).map(|at| Connection::open(cluster.nodes[at].view).expect("the view is served")).collect();
    assert_eq!(views[1].run("PUBLISH news hi").integer(), 3);
    listeners.iter_mut().for_each(|listener| while message(listener).last().unwrap() != "hi" {});
    assert_eq!(views[0].run("PUBSUB NUMSUB news").to_string(), "[\"news\", :1]");
    assert_eq!(cluster.connect(0).run("PUBSUB NUMSUB news").to_string(), "[\"news\", :2]");
    assert_eq!((views[0].run("PUBSUB NUMPAT").integer(), views[1].run("PUBSUB NUMPAT").integer()), (1, 0));
    assert_eq!(views[1].run("PUBSUB CHANNELS").to_string(), "[\"news\"]");
}

/// A client's subscriptions end however it leaves.
#[test]
fn a_client_that_leaves_is_unsubscribed() {
    let cluster = Cluster::start(2, &PATIENT);
    let mut asker = cluster.connect(1);
    let mut listens = |count: i64| {
        wait::until(&format!("{count} listen"), 10, || asker.run("PUBSUB NUMSUB a").items()[1].integer() == count);
    };
    let mut by_name = listener(&cluster, 0, 3, "SUBSCRIBE a");
    let mut by_reset = listener(&cluster, 0, 2, "SUBSCRIBE a");
    let mut by_quit = listener(&cluster, 0, 2, "SUBSCRIBE a");
    let by_closing = listener(&cluster, 0, 2, "SUBSCRIBE a");
    let killed = listener(&cluster, 0, 2, "SUBSCRIBE a");
    listens(5);
    let list = cluster.connect(0).done("CLIENT LIST TYPE pubsub").text();
    assert_eq!(list.lines().count(), 5, "{list}");
    assert!(list.lines().all(|line| line.contains(" flags=P ") && line.contains(" sub=1 psub=0 ssub=0 ")), "{list}");
    by_name.done("UNSUBSCRIBE a");
    listens(4);
    by_reset.done("RESET");
    listens(3);
    by_quit.done("QUIT");
    listens(2);
    drop(by_closing);
    listens(1);
    assert_eq!(cluster.connect(0).run("CLIENT KILL TYPE pubsub").integer(), 1);
    listens(0);
    drop(killed);
    assert!(cluster.connect(0).done("INFO stats").text().contains("\r\npubsub_channels:0\r\n"));
}

/// The replies of a pipeline stay in order, and no message follows the confirmation of UNSUBSCRIBE.
#[test]
fn replies_and_messages_keep_their_order() {
    let cluster = Cluster::start(2, &PATIENT);
    let mut publisher = cluster.connect(1);
    let mut listener = cluster.connect(0);
    listener.done("HELLO 3");
    let words: [&[&str]; 5] =
        [&["ECHO", "1"], &["SUBSCRIBE", "a", "b"], &["ECHO", "2"], &["UNSUBSCRIBE", "b"], &["PING"]];
    listener.write(&words.iter().flat_map(|words| request(words)).collect::<Vec<u8>>()).unwrap();
    for expected in [
        "\"1\"",
        ">[\"subscribe\", \"a\", :1]",
        ">[\"subscribe\", \"b\", :2]",
        "\"2\"",
        ">[\"unsubscribe\", \"b\", :1]",
        "+PONG",
    ] {
        assert_eq!(listener.receive().unwrap().to_string(), expected);
    }
    for round in 0..100 {
        // A pipeline of messages is under way while the listener unsubscribes and subscribes again.
        let pipeline: Vec<u8> = (0..20).flat_map(|_| request(&["PUBLISH", "a", "x"])).collect();
        publisher.write(&pipeline).unwrap();
        listener.write(&[request(&["UNSUBSCRIBE", "a"]), request(&["SUBSCRIBE", "a"])].concat()).unwrap();
        let mut listens = true;
        loop {
            let reply = listener.receive().unwrap();
            match reply.items()[0].text().as_str() {
                "message" => assert!(listens, "round {round}: a message came after the end of the subscription"),
                "unsubscribe" => listens = false,
                "subscribe" => break,
                other => panic!("{other}"),
            }
        }
        (0..20).for_each(|_| drop(publisher.receive().unwrap()));
    }
}

/// A client that ends a subscription while messages are waiting gets all of them first, and none after the reply.
#[test]
fn queued_messages_precede_the_unsubscribe_reply() {
    let cluster = Cluster::single(&[]);
    let mut publisher = cluster.connect(0);
    let mut late = cluster.connect(0);
    let id = late.done("CLIENT ID").integer();
    late.done("SUBSCRIBE a");
    let text = "x".repeat(64 << 10);
    let mut sent = 0;
    wait::until("messages wait", 20, || {
        sent += publish(&mut publisher, "a", &text);
        waiting_bytes(&mut publisher, id).is_some_and(|bytes| bytes > 1 << 20)
    });
    (0..20).for_each(|_| sent += publish(&mut publisher, "a", &text));
    late.write(&request(&["UNSUBSCRIBE", "a"])).unwrap();
    for number in 0..sent {
        assert_eq!(late.receive().unwrap().items()[0].text(), "message", "{number} of {sent} arrived");
    }
    assert_eq!(late.receive().unwrap().to_string(), "[\"unsubscribe\", \"a\", :0]");
    assert_eq!(late.run("PING").to_string(), "+PONG");
}

/// A RESP3 client receives its own message, which follows the reply, as in Redis 7.2.
#[test]
fn a_publisher_receives_its_own_message() {
    let cluster = Cluster::single(&[]);
    let mut both = listener(&cluster, 0, 3, "SUBSCRIBE a");
    assert_eq!(both.run("PUBLISH a hi").to_string(), ":1");
    assert_eq!(both.receive().unwrap().to_string(), ">[\"message\", \"a\", \"hi\"]");
    both.done("RESET");
    assert_eq!(both.run("PUBLISH a hi").to_string(), ":0");
}

/// The bytes queued for a subscriber, according to CLIENT LIST; `None` if it has disconnected.
fn waiting_bytes(asker: &mut Connection, id: i64) -> Option<usize> {
    let line = asker.done(&format!("CLIENT LIST ID {id}")).text();
    let after = line.split_once(" omem=")?.1;
    Some(after.split(' ').next().unwrap().parse().unwrap())
}

/// A subscriber that stops reading is disconnected at the hard limit. Its queue stays bounded, and other subscribers
/// are unaffected.
#[test]
fn a_stalled_subscriber_is_disconnected_without_affecting_others() {
    const LIMIT: usize = 1 << 20;
    const MESSAGE: usize = 64 << 10;
    let cluster = Cluster::start(2, &PATIENT);
    cluster.connect(0).done(&format!("CONFIG SET client-output-buffer-limit \"pubsub {LIMIT} 0 0\""));
    let mut asker = cluster.connect(0);
    let mut publisher = cluster.connect(1);
    let mut stuck = cluster.connect(0);
    let id = stuck.done("CLIENT ID").integer();
    stuck.done("SUBSCRIBE a");
    let mut hears = listener(&cluster, 0, 2, "SUBSCRIBE a");
    let text = "x".repeat(MESSAGE);
    let mut most = 0;
    publish_to(&mut publisher, "a", "ready", 2);
    while message(&mut hears)[2] != "ready" {}
    // The kernel's buffers fill first, and are not counted.
    let sent = (1..4000).find(|_| {
        let receivers = publish(&mut publisher, "a", &text);
        assert_eq!(message(&mut hears)[2].len(), MESSAGE, "the other subscriber still receives messages");
        let waiting = waiting_bytes(&mut asker, id);
        most = most.max(waiting.unwrap_or(0));
        receivers == 1 && waiting.is_none()
    });
    assert!(sent.is_some(), "the subscriber was never disconnected; at most {most} bytes were queued");
    assert!(most > LIMIT / 2 && most <= LIMIT + 2 * MESSAGE, "at most {most} bytes were queued");
    let info = asker.done("INFO stats").text();
    assert!(info.contains("\r\nclient_output_buffer_limit_disconnections:1\r\n"), "{info}");
    assert_eq!(publish(&mut publisher, "a", "on"), 1);
    assert!(reads_to_its_end(&stuck), "the connection is closed");
}

fn reads_to_its_end(connection: &Connection) -> bool {
    let mut buffer = vec![0; 1 << 16];
    loop {
        match connection.socket().read(&mut buffer) {
            Ok(0) => return true,
            Ok(_) => {}
            Err(error) => return error.kind() == std::io::ErrorKind::ConnectionReset,
        }
    }
}

/// A subscriber that stays above the soft limit for too long is disconnected, even if no more messages arrive.
#[test]
fn a_subscriber_above_the_soft_limit_is_eventually_disconnected() {
    let cluster = Cluster::single(&[]);
    let mut asker = cluster.connect(0);
    asker.done("CONFIG SET client-output-buffer-limit \"pubsub 0 100kb 1\"");
    let mut stuck = cluster.connect(0);
    let id = stuck.done("CLIENT ID").integer();
    stuck.done("SUBSCRIBE a");
    let text = "x".repeat(64 << 10);
    wait::until("more waits than may for long", 20, || {
        publish(&mut asker, "a", &text);
        waiting_bytes(&mut asker, id).is_some_and(|bytes| bytes > 200 << 10)
    });
    wait::until("it is cut", 20, || waiting_bytes(&mut asker, id).is_none());
    assert_eq!(publish(&mut asker, "a", "x"), 0);
}

/// As in Redis, a subscriber is not disconnected for being idle.
#[test]
fn idle_subscribers_do_not_time_out() {
    let cluster = Cluster::single(&[("timeout", "1")]);
    let mut quiet = listener(&cluster, 0, 2, "SUBSCRIBE a");
    let mut idle = cluster.connect(0);
    idle.done("PING");
    assert!(reads_to_its_end(&idle), "an idle client without subscriptions is disconnected");
    assert_eq!(publish(&mut cluster.connect(0), "a", "still here"), 1);
    assert_eq!(message(&mut quiet)[2], "still here");
}

/// redis-cli listens and publishes.
#[test]
fn redis_cli_listens_and_publishes() {
    let cluster = Cluster::start(3, &[]);
    let address: SocketAddr = cluster.nodes[1].address;
    let listening = std::thread::spawn(move || {
        // A subscribed redis-cli keeps running, so `timeout` ends it.
        crate::harness::clients::run(
            "timeout",
            &[
                "10",
                "redis-cli",
                "-h",
                &address.ip().to_string(),
                "-p",
                &address.port().to_string(),
                "SUBSCRIBE",
                "news",
            ],
        )
    });
    wait::until("redis-cli listens", 10, || {
        let printed = redis_cli(cluster.nodes[0].address, &["PUBLISH", "news", "hello"]);
        printed.expect_well("redis-cli").trim() == "1"
    });
    cluster.connect(1).done("CLIENT KILL TYPE pubsub");
    let printed = listening.join().expect("redis-cli ran").output;
    assert!(printed.starts_with("subscribe\nnews\n1\nmessage\nnews\nhello\n"), "{printed}");
}

/// Covers the subscribers of redis-py, ioredis and node-redis in both protocols, with every node as publisher and as
/// receiver.
#[test]
fn libraries_listen_and_publish() {
    let cluster = Cluster::start(3, &[]);
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.address.to_string()).collect();
    for protocol in ["2", "3"] {
        let arguments: Vec<&str> = [protocol].into_iter().chain(addresses.iter().map(String::as_str)).collect();
        python("listen.py", &arguments);
        node("ioredis-listen.mjs", &arguments);
        node("node-redis-listen.mjs", &arguments);
    }
}
