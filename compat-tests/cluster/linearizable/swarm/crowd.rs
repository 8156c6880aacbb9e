//! Clients that send single commands at the same moment, so that their node runs them in shared batches. The other
//! clients are too few for that. Each has its own counter, so it knows every correct reply.

use crate::harness::resp::{Connection, Value};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

const CLIENTS_PER_NODE: usize = 12;

/// The pause between two bursts, which leaves the CPU to the other clients.
const PAUSE: Duration = Duration::from_millis(40);

/// The replies that a single Redis would not have given.
#[derive(Default)]
pub struct Complaints {
    pub wrong: Vec<String>,
    pub errors: Vec<String>,
}

impl Complaints {
    pub fn add(&mut self, Complaints { wrong, errors }: Complaints) {
        self.wrong.extend(wrong);
        self.errors.extend(errors);
    }
}

struct Client {
    connection: Connection,
    key: String,
    /// The values that the counter can have. An increment that has failed may or may not count.
    count: RangeInclusive<i64>,
}

impl Client {
    fn check_reply(&mut self, command: &str, complaints: &mut Complaints) {
        let (added, least, most) = (i64::from(command == "INCR"), *self.count.start(), *self.count.end());
        let value = match self.connection.receive().expect("a healthy node replies") {
            Value::Error(error) => {
                self.count = least..=most + added;
                return complaints.errors.push(format!("{command} {}: {error}", self.key));
            }
            Value::Nil => 0,
            reply if added == 1 => reply.integer(),
            reply => reply.text().parse().expect("a counter is a number"),
        };
        self.count = least + added..=most + added;
        if !self.count.contains(&value) {
            complaints.wrong.push(format!("{command} {} returned {value} instead of {:?}", self.key, self.count));
            self.count = value..=value + most - least;
        }
    }
}

/// Sends bursts to these nodes while `work` runs.
pub fn during(step: usize, nodes: &[SocketAddr], work: impl FnOnce()) -> Complaints {
    thread::scope(|scope| {
        // A panic in `work` also drops this, so the clients always stop.
        let running = Arc::new(());
        let threads = Vec::from_iter(nodes.iter().map(|node| {
            let running = Arc::downgrade(&running);
            scope.spawn(move || send_bursts(step, *node, || running.strong_count() > 0))
        }));
        work();
        drop(running);
        let mut all = Complaints::default();
        threads.into_iter().for_each(|thread| all.add(thread.join().expect("no client panics")));
        all
    })
}

fn send_bursts(step: usize, node: SocketAddr, is_running: impl Fn() -> bool) -> Complaints {
    let mut clients = Vec::from_iter((0..CLIENTS_PER_NODE).map(|number| Client {
        connection: Connection::open(node).expect("the node is up"),
        key: format!("crowd:{step}:{}:{number}", node.port()),
        count: 0..=0,
    }));
    let mut complaints = Complaints::default();
    for command in ["INCR", "INCR", "GET"].into_iter().cycle().take_while(|_| is_running()) {
        for Client { connection, key, .. } in &mut clients {
            connection.send(&[command, key.as_str()]).expect("the node is up");
        }
        clients.iter_mut().for_each(|client| client.check_reply(command, &mut complaints));
        thread::sleep(PAUSE);
    }
    complaints
}
