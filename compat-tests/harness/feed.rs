//! Concurrent writers of two lists, and subscribers that check their messages and keyspace events.
//!
//! Each write pushes one element, so its reply is its position in the key's order. Transactions also publish a unique
//! message on the key's keyspace channel. The nodes need `notify-keyspace-events Kl`.

use super::random::Random;
use super::resp::{Connection, Value};
use super::wait;
use std::net::SocketAddr;
use std::thread;

const SCRIPT: &str = "local n = redis.call(ARGV[1], ARGV[2], 'x') redis.call('PUBLISH', ARGV[3], ARGV[4]) return n";

struct Write {
    channel: String,
    /// The length of the list after the write, or `None` if it returned an error.
    position: Option<i64>,
    messages: Vec<String>,
}

/// One writer and one subscriber for each of some nodes.
pub struct Feed {
    name: String,
    nodes: Vec<SocketAddr>,
    subscribers: Vec<Connection>,
    writes: Vec<Write>,
}

/// How the messages have differed from those of one Redis server.
#[derive(Debug, Default, PartialEq)]
pub struct Findings {
    /// The messages that arrived more often than they were published. No failure excuses them.
    pub repeated: Vec<String>,
    /// The first missing or misplaced message for each key and subscriber.
    pub disordered: Vec<String>,
}

fn connect(node: &SocketAddr) -> Connection {
    Connection::open(*node).expect("the node accepts clients")
}

impl Feed {
    /// Subscribes to the keys that start with `name`, and waits until every node reaches every subscriber.
    pub fn start(name: &str, nodes: &[SocketAddr]) -> Feed {
        let mut subscribers: Vec<Connection> = nodes.iter().map(connect).collect();
        for subscriber in &mut subscribers {
            subscriber.done(&format!("PSUBSCRIBE __keyspace@0__:{name}:*"));
        }
        let feed = Feed { name: name.to_owned(), nodes: nodes.to_vec(), subscribers, writes: Vec::new() };
        feed.flush_links();
        feed
    }

    fn flush_links(&self) {
        let line = format!("PUBLISH __keyspace@0__:{}:flush x", self.name);
        for mut connection in self.nodes.iter().map(connect) {
            wait::until("a message reaches every subscriber", 60, || {
                connection.run(&line) == Value::Integer(self.nodes.len() as i64)
            });
        }
    }

    /// Runs the writers for as long as `continues` accepts the number of their next step.
    pub fn write_while(&mut self, continues: impl Fn(usize) -> bool + Sync) {
        let (name, continues) = (self.name.as_str(), &continues);
        let writes: Vec<Write> = thread::scope(|scope| {
            let mut writers = Vec::new();
            for (writer, mut connection) in self.nodes.iter().map(connect).enumerate() {
                writers.push(scope.spawn(move || {
                    let mut random = Random::new(writer as u64);
                    let steps = (0..).take_while(|step| continues(*step));
                    steps
                        .map(|step| write(&mut connection, name, format!("{writer}.{step}"), &mut random))
                        .collect::<Vec<Write>>()
                }));
            }
            writers.into_iter().flat_map(|writer| writer.join().expect("no writer panics")).collect()
        });
        self.writes.extend(writes);
    }

    /// Compares what each subscriber has received with the order of the writes.
    pub fn check(self) -> Findings {
        self.flush_links();
        self.compare(drain)
    }

    /// Finds the repeated messages after a fault. A subscriber that has missed one may have been disconnected for that.
    pub fn repeated(self) -> Vec<String> {
        let drain_until_closed = |subscriber: &mut Connection| {
            let _ = subscriber.send(&["PUNSUBSCRIBE"]);
            std::iter::from_fn(|| message_in(&subscriber.receive().ok()?)).collect()
        };
        self.compare(drain_until_closed).repeated
    }

    fn compare(mut self, drain: impl Fn(&mut Connection) -> Vec<(String, String)>) -> Findings {
        self.writes.sort_by_key(|write| write.position);
        let mut findings = Findings::default();
        for (subscriber, node) in self.subscribers.iter_mut().zip(&self.nodes) {
            let received = drain(subscriber);
            for channel in [0, 1].map(|key| format!("__keyspace@0__:{}:{key}", self.name)) {
                let writes = self.writes.iter().filter(|write| write.channel == channel);
                let sent: Vec<&String> = writes.flat_map(|write| &write.messages).collect();
                let heard: Vec<&String> = received.iter().filter(|one| one.0 == channel).map(|one| &one.1).collect();
                if let Some(message) = heard.iter().find(|message| count(&heard, message) > count(&sent, message)) {
                    findings.repeated.push(format!("{channel} at {node}: {message} arrived too often"));
                }
                if let Some(at) = (0..sent.len()).find(|at| heard.get(*at) != sent.get(*at)) {
                    let failed = self.writes.iter().filter(|write| write.position.is_none()).count();
                    findings.disordered.push(format!(
                        "{channel} at {node}: message {at} is {:?} instead of {}; {} of {} arrived, and {failed} writes failed",
                        heard.get(at), sent[at], heard.len(), sent.len()
                    ));
                }
            }
        }
        findings
    }
}

fn count(messages: &[&String], wanted: &str) -> usize {
    messages.iter().filter(|message| message.as_str() == wanted).count()
}

/// The channel and text of each message that a subscriber's node has queued. It ends the pattern subscriptions.
pub fn drain(subscriber: &mut Connection) -> Vec<(String, String)> {
    subscriber.send(&["PUNSUBSCRIBE"]).expect("the subscriber is connected");
    std::iter::from_fn(|| message_in(&subscriber.receive().expect("the subscriber is connected"))).collect()
}

fn message_in(value: &Value) -> Option<(String, String)> {
    if let [_, _, channel, message] = value.items() { Some((channel.text(), message.text())) } else { None }
}

/// Pushes in a random form. The forms run at the key's first home node, at the client's node, and at another key's.
fn write(connection: &mut Connection, name: &str, message: String, random: &mut Random) -> Write {
    let (key, push) = (format!("{name}:{}", random.below(2)), *random.pick(&["lpush", "rpush"]));
    let (channel, form) = (format!("__keyspace@0__:{key}"), random.below(6));
    let reply = match form {
        0 | 1 => connection.run(&format!("{push} {key} x")),
        2 => {
            connection.run("MULTI");
            connection.run(&format!("{push} {key} x"));
            connection.run(&format!("PUBLISH {channel} {message}"));
            let reply = connection.run("EXEC");
            if reply.is_error() { reply } else { reply.items()[0].clone() }
        }
        _ => {
            let keys = ["0".to_owned(), format!("1 {key}"), format!("2 {key} {name}:other:{message}")];
            connection.run(&format!("EVAL \"{SCRIPT}\" {} {push} {key} {channel} {message}", keys[form - 3]))
        }
    };
    let messages = if form < 2 { vec![push.to_owned()] } else { vec![push.to_owned(), message] };
    Write { channel, position: (!reply.is_error()).then(|| reply.integer()), messages }
}
