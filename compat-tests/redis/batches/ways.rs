//! The ways to send a sequence of commands, and the state that results from each.

use super::forms::{DATABASES, KEYS, KEYS_OF_ONE_TYPE, Request};
use super::row::Comparison;
use crate::harness::resp::{Connection, Value, request};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

/// Times that differ by fewer seconds count as equal, because a sequence can take long on a busy machine.
const TOLERANCE_S: i64 = 40;

/// How many sequences were sent.
static RUNS: AtomicU64 = AtomicU64::new(0);

/// How a sequence is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Each request waits for the previous reply.
    OneByOne,
    /// All requests are sent in one write.
    OneWrite,
    /// All requests are sent in one write, between MULTI and EXEC.
    Multi,
    /// All requests are sent in one write, with the middle third between MULTI and EXEC.
    PartlyMulti,
}

/// The replies and final state of one run.
pub struct Result {
    /// The replies, in order.
    pub replies: Vec<Value>,
    /// For each database: every key's TTL in milliseconds, value and siblings, followed by the number of keys.
    pub left: Vec<Value>,
}

/// A server the sequences are sent to.
#[derive(Clone, Copy, Debug)]
pub struct Server {
    /// The server's address.
    pub address: SocketAddr,
    /// Whether the server is a real Redis.
    pub is_redis: bool,
}

impl Server {
    fn connect(self, protocol: u8) -> Connection {
        let mut connection = Connection::open(self.address).expect("the server accepts connections");
        connection.done(&format!("HELLO {protocol}"));
        connection
    }

    /// Empties everything, then sends a sequence in one of the ways.
    pub fn run(self, way: Way, sequence: &[Request], protocol: u8) -> Result {
        let mut connection = self.connect(protocol);
        connection.done("CONFIG SET slowlog-max-len 128");
        connection.done("FLUSHALL");
        // Users survive FLUSHALL, and the Redis server is reused while each cluster is new.
        connection.done("ACL DELUSER somebody");
        let run = RUNS.fetch_add(1, Ordering::Relaxed);
        let requests: Vec<Vec<u8>> = sequence.iter().map(|request| request.bytes(run)).collect();
        let replies = send(&mut connection, way, &requests);
        Result { replies, left: self.left() }
    }

    /// Reads the final state on a new connection.
    fn left(self) -> Vec<Value> {
        let mut connection = self.connect(2);
        let mut left = Vec::new();
        for database in DATABASES {
            connection.done(&format!("SELECT {database}"));
            for key in KEYS.into_iter().chain(KEYS_OF_ONE_TYPE) {
                left.push(connection.ask(&["PTTL", key]));
                left.push(connection.ask(&["GET", key]));
                left.push(match self.is_redis {
                    _ if left.last().is_some_and(Value::is_error) => members(&mut connection, key),
                    true => {
                        Value::Array(left.last().filter(|value| **value != Value::Nil).cloned().into_iter().collect())
                    }
                    false => match connection.ask(&["DYN.GET", key]) {
                        Value::Array(items) => items[1].clone(),
                        // The key now holds a collection.
                        other => other,
                    },
                });
            }
            // The reads above have made Redis remove the expired keys.
            left.push(connection.ask(&["DBSIZE"]));
        }
        left
    }
}

/// The members of a collection, sorted if it is unordered.
fn members(connection: &mut Connection, key: &str) -> Value {
    match &connection.ask(&["TYPE", key]).text()[..] {
        "list" => connection.ask(&["LRANGE", key, "0", "-1"]),
        "zset" => connection.ask(&["ZRANGE", key, "0", "-1", "WITHSCORES"]),
        "stream" => connection.ask(&["XRANGE", key, "-", "+"]),
        "ReJSON-RL" | "MBbloom--" => connection.ask(&["DUMP", key]),
        kind => {
            let all = connection.ask(&[if kind == "hash" { "HGETALL" } else { "SMEMBERS" }, key]);
            let mut members: Vec<&[Value]> = all.items().chunks(if kind == "hash" { 2 } else { 1 }).collect();
            members.sort_by_key(|member| member.iter().map(Value::to_string).collect::<Vec<_>>());
            Value::Array(members.concat())
        }
    }
}

/// Sends requests in one of the ways, and returns their replies.
pub fn send(connection: &mut Connection, way: Way, requests: &[Vec<u8>]) -> Vec<Value> {
    let all = requests.len();
    let (from, to) = match way {
        Way::OneByOne => {
            let ask = |request: &Vec<u8>| {
                connection.write(request).expect("the server takes a request");
                connection.receive().expect("the server answers a request")
            };
            return requests.iter().map(ask).collect();
        }
        Way::OneWrite => (0, 0),
        Way::Multi => (0, all),
        Way::PartlyMulti => (all / 3, all - all / 3),
    };
    let mut bytes = Vec::new();
    for (at, each) in requests.iter().enumerate() {
        if at == from && from < to {
            bytes.extend(request(&["MULTI"]));
        }
        bytes.extend(each);
        if at + 1 == to {
            bytes.extend(request(&["EXEC"]));
        }
    }
    connection.write(&bytes).expect("the server takes the sequence");
    let mut next = || connection.receive().expect("the server answers the sequence");
    let mut replies: Vec<Value> = (0..from).map(|_| next()).collect();
    if from < to {
        let queued: Vec<Value> = (from..=to).map(|_| next()).collect();
        match next() {
            Value::Array(items) if items.len() == to - from => replies.extend(items),
            other => panic!("EXEC answered {other} after {queued:?}"),
        }
    }
    replies.extend((to.max(from)..all).map(|_| next()));
    replies
}

/// How the second result differs from the first, if it does.
pub fn difference(sequence: &[Request], first: &Result, second: &Result) -> Option<String> {
    for ((request, one), other) in sequence.iter().zip(&first.replies).zip(&second.replies) {
        if !same(request.row.comparison, one, other) {
            return Some(format!("{} answers {other} and not {one}", request.text()));
        }
    }
    let left = first.left.iter().zip(&second.left);
    let differs = |(one, other): &(&Value, &Value)| !same(Comparison::Milliseconds, one, other);
    let differing = left.enumerate().find(|(_, pair)| differs(pair));
    differing.map(|(at, (one, other))| {
        let each = first.left.len() / DATABASES.len();
        format!("database {} has in the end (item {}) {other} and not {one}", at / each, at % each)
    })
}

fn same(comparison: Comparison, one: &Value, other: &Value) -> bool {
    if one.is_error() || other.is_error() {
        return one == other;
    }
    match (comparison, one, other) {
        (Comparison::Seconds, Value::Integer(one), Value::Integer(other)) => near(*one, *other, 1),
        (Comparison::Milliseconds, Value::Integer(one), Value::Integer(other)) => near(*one, *other, 1000),
        (Comparison::Seconds | Comparison::Milliseconds, Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| same(comparison, one, other))
        }
        (Comparison::AnyOrder, Value::Array(one), Value::Array(other)) => sorted(one) == sorted(other),
        (Comparison::AnyOrder, Value::Map(one), Value::Map(other)) => {
            let pairs = |map: &[(Value, Value)]| {
                sorted(
                    &map.iter()
                        .map(|(name, value)| Value::Array(vec![name.clone(), value.clone()]))
                        .collect::<Vec<_>>(),
                )
            };
            pairs(one) == pairs(other)
        }
        (Comparison::Scan, Value::Array(one), Value::Array(other)) => {
            sorted(one[1].items()) == sorted(other[1].items())
        }
        (Comparison::Values, Value::Array(one), Value::Array(other)) => one[1] == other[1],
        (Comparison::Type, one, other) => std::mem::discriminant(one) == std::mem::discriminant(other),
        (_, one, other) => one == other,
    }
}

/// Whether two times are equal within the tolerance. Values of 0 or less are not times, and must match exactly.
fn near(one: i64, other: i64, a_second: i64) -> bool {
    one == other || (one > 0 && other > 0 && (one - other).abs() < TOLERANCE_S * a_second)
}

fn sorted(values: &[Value]) -> Vec<String> {
    let mut texts: Vec<String> = values.iter().map(Value::to_string).collect();
    texts.sort();
    texts
}
