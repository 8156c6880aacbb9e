//! The keys that all regions write. Each node has one client that counts and one that competes for a lock.
//!
//! - No two clients of a region get the same count. In an exact database, no two clients do at all.
//! - After repair, all nodes return the same values, and each count is the sum of all regions.
//! - The lock never has two holders. In a local database, each region has its own lock.

use super::crowd::Complaints;
use super::regions::{DatabaseKind, Terms};
use crate::cluster::linearizable::clients::Promise;
use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::table::words;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// The pause between two requests, which leaves the CPU to the other clients.
const PAUSE: Duration = Duration::from_millis(80);

/// Each write adds one to the reply of its read. `@` stands for the step's prefix, and `#` for a unique name.
const WRITES: [(&str, &str); 8] = [
    ("INCR @count", "GET @count"),
    ("EVAL return(redis.call('INCR',KEYS[1])) 1 @count", "GET @count"),
    ("MULTI; SET @last #; INCR @count; EXEC", "GET @count"),
    ("HINCRBY @hash count 1", "HGET @hash count"),
    ("EVAL return(redis.call('HINCRBY',KEYS[1],'count',1)) 1 @hash", "HGET @hash count"),
    ("SADD @set #", "SCARD @set"),
    ("RPUSH @list #", "LLEN @list"),
    ("MULTI; SET @last #; RPUSH @list #; EXEC", "LLEN @list"),
];
/// The reads whose replies only have to be the same on all nodes.
const MERGED: [&str; 2] = ["GET @last", "LRANGE @list 0 -1"];
const RELEASE: &str = "EVAL \"return redis.call('GET',KEYS[1]) == ARGV[1] and redis.call('DEL',KEYS[1])\" 1";

/// The writes that one read counts.
#[derive(Debug, Default)]
struct Tally {
    acknowledged: i64,
    failed: i64,
}

#[derive(Default)]
struct Records {
    prefixes: Vec<String>,
    tallies: BTreeMap<String, Tally>,
    /// The request that got each count, by the count's read and region.
    counts: HashMap<(String, usize, i64), String>,
    holders: HashMap<String, String>,
    grants: usize,
    complaints: Complaints,
}

/// What the clients of all steps have observed.
#[derive(Default)]
pub struct SharedKeys(Mutex<Records>);

impl SharedKeys {
    /// Uses new keys through these nodes while `work` runs. Times count from `start`.
    pub fn during(
        &self,
        terms: Terms,
        nodes: &[SocketAddr],
        faulty: Option<usize>,
        start: Instant,
        work: impl FnOnce(),
    ) -> Complaints {
        let (records, prefix) = (&self.0, &format!("shared:{}:", self.0.lock().prefixes.len()));
        records.lock().prefixes.push(prefix.clone());
        thread::scope(|scope| {
            // A panic in `work` also drops this, so the clients always stop.
            let running = Arc::new(());
            for (node, &address) in nodes.iter().enumerate() {
                let may_fail = faulty == Some(node) || terms.promise() != Promise::Availability;
                for turn in [Client::count, Client::compete] {
                    let mut client =
                        Client { records, prefix, terms, start, node, address, may_fail, connection: None };
                    let running = Arc::downgrade(&running);
                    scope.spawn(move || {
                        for number in (node..).take_while(|_| running.strong_count() > 0) {
                            turn(&mut client, number);
                            thread::sleep(PAUSE);
                        }
                    });
                }
            }
            work();
        });
        std::mem::take(&mut records.lock().complaints)
    }

    /// Reads the keys of all steps through every node. The cluster must have converged.
    pub fn check(&self, cluster: &Cluster) -> Complaints {
        let records = self.0.lock();
        let merged = records.prefixes.iter().flat_map(|prefix| MERGED.map(|read| read.replace('@', prefix)));
        let reads: Vec<String> = records.tallies.keys().cloned().chain(merged).collect();
        let mut connections = Vec::from_iter(cluster.nodes.iter().map(|node| node.connect()));
        let lines = Vec::from_iter(reads.iter().map(String::as_str));
        connections.iter_mut().for_each(|connection| connection.send_lines(&lines));
        let mut wrong = Vec::new();
        for read in &reads {
            let replies = Vec::from_iter(connections.iter_mut().map(|open| open.receive().expect("the node is up")));
            if replies.iter().any(|reply| reply.is_error() || *reply != replies[0]) {
                wrong.push(format!("the nodes disagree on {read}: {replies:?}"));
            } else if let Some(tally) = records.tallies.get(read)
                && !(0..=tally.failed).contains(&(count_in(&replies[0]) - tally.acknowledged))
            {
                wrong.push(format!("{read} returned {} after {tally:?}", replies[0]));
            }
        }
        let writes: i64 = records.tallies.values().map(|tally| tally.acknowledged).sum();
        println!("the regions shared {writes} writes, and took {} locks", records.grants);
        wrong.extend((writes == 0 || records.grants == 0).then(|| "the shared keys made no progress".to_owned()));
        Complaints { wrong, errors: Vec::new() }
    }
}

fn count_in(reply: &Value) -> i64 {
    match reply {
        Value::Nil => 0,
        Value::Integer(count) => *count,
        Value::Array(replies) => replies.last().map_or(0, count_in),
        text => text.text().parse().expect("a count is a number"),
    }
}

struct Client<'a> {
    records: &'a Mutex<Records>,
    prefix: &'a str,
    terms: Terms<'a>,
    start: Instant,
    node: usize,
    address: SocketAddr,
    may_fail: bool,
    connection: Option<Connection>,
}

impl Client<'_> {
    fn count(&mut self, number: usize) {
        if !self.connect() {
            return;
        }
        let (write, read) = WRITES[number % WRITES.len()];
        let name = format!("{}.{number}", self.node);
        let [write, read] = [write, read].map(|line| line.replace('@', self.prefix).replace('#', &name));
        let sent = self.start.elapsed();
        let reply = self.send(&write);
        let mut records = self.records.lock();
        let tally = records.tallies.entry(read.clone()).or_default();
        let Some(reply) = reply else {
            tally.failed += 1;
            return;
        };
        tally.acknowledged += 1;
        let region = if self.terms.is_exact() { 0 } else { self.terms.regions.of(self.node) };
        let (count, request) = (count_in(&reply), self.describe(&write, sent));
        if write.contains("INCR")
            && let Some(earlier) = records.counts.insert((read, region, count), request.clone())
        {
            records.complaints.wrong.push(format!("{count} was returned to both {earlier} and {request}"));
        }
    }

    fn compete(&mut self, number: usize) {
        if !self.connect() {
            return;
        }
        let region = if self.terms.has(DatabaseKind::Local) { self.terms.regions.of(self.node) } else { 0 };
        let lock = format!("{}lock:{region}", self.prefix);
        let (claim, sent) = (format!("{lock} {}.{number}", self.node), self.start.elapsed());
        match self.send(&format!("SET {claim} NX")) {
            Some(Value::Nil) => return,
            Some(_) => self.hold(&lock, self.describe(&claim, sent)),
            // The lock may have been taken despite the error.
            None => {}
        }
        // A lock that stays taken would end the competition.
        let deadline = Instant::now() + Duration::from_secs(15);
        while !(self.connect() && self.send(&format!("{RELEASE} {claim}")).is_some()) && Instant::now() < deadline {
            thread::sleep(PAUSE);
        }
    }

    fn hold(&self, lock: &str, holder: String) {
        let mut records = self.records.lock();
        records.grants += 1;
        if let Some(other) = records.holders.insert(lock.to_owned(), holder.clone()) {
            records.complaints.wrong.push(format!("a lock has two holders: {other} and {holder}"));
        }
        drop(records);
        thread::sleep(2 * PAUSE);
        self.records.lock().holders.remove(lock);
    }

    fn connect(&mut self) -> bool {
        self.connection = self.connection.take().or_else(|| Connection::open(self.address).ok());
        self.connection.is_some()
    }

    /// Returns the reply to the last command, or `None` after an error.
    fn send(&mut self, commands: &str) -> Option<Value> {
        let (mut connection, sent, mut last) = (self.connection.take()?, self.start.elapsed(), Value::Nil);
        for command in commands.split("; ") {
            last = connection.try_ask(&words(command)).unwrap_or_else(|error| Value::Error(error.to_string()));
            if last.is_error() || matches!(&last, Value::Array(replies) if replies.iter().any(Value::is_error)) {
                let complaint = (!self.may_fail).then(|| format!("{}: {last}", self.describe(commands, sent)));
                self.records.lock().complaints.errors.extend(complaint);
                return None;
            }
        }
        self.connection = Some(connection);
        Some(last)
    }

    fn describe(&self, request: &str, sent: Duration) -> String {
        format!("{request} ({}..{} ms, node {})", sent.as_millis(), self.start.elapsed().as_millis(), self.node)
    }
}
