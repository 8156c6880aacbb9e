//! The sequential model: a real Redis 7.
//!
//! Redis keeps a copy of every state that the search has reached, in a key that is named after the state's contents. The
//! search can therefore return to any state, and it recognizes two orders of commands that lead to the same state.

use super::history::Operation;
use super::workload::EXPIRY_STEP_S;
use crate::harness::cluster::free_port;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::wait;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// The name of the Redis key that holds a state. The default names no key, which is the initial state.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct State(String);

/// A Redis server that runs until this is dropped.
pub struct Model {
    redis: Connection,
    process: Child,
    _dir: TempDir,
}

impl Model {
    pub fn start() -> Model {
        let (dir, port) = (tempfile::tempdir().expect("a directory for Redis"), free_port());
        // The package redis-tools contains the server as redis-check-rdb, which acts on the name that it is called by.
        let script = format!(
            "exec -a redis-server redis-check-rdb --bind 127.0.0.1 --port {port} --save '' --enable-debug-command yes"
        );
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--", "bash", "-c", &script]).current_dir(&dir).stdout(Stdio::null());
        let process = command.spawn().expect("Redis starts");
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let redis = wait::found("Redis, from the package redis-tools, listens", 30, || Connection::open(address).ok());
        Model { redis, process, _dir: dir }
    }

    /// Runs a command that creates the key `filled`, and returns the serialized value.
    pub fn dump_after(&mut self, fill: &str) -> Vec<u8> {
        self.redis.done(fill);
        let Value::Bulk(dump) = self.redis.done("DUMP filled") else { panic!("{fill} creates nothing") };
        self.redis.done("DEL filled");
        dump
    }

    /// Applies an operation on `key` to a state. Returns the next state, or Redis's reply if that is a different one.
    pub fn step(&mut self, state: &State, key: &str, operation: &Operation) -> Result<State, Value> {
        let [_, _] = self.pipeline([request(&["DEL", key]), request(&["COPY", &state.0, key])]);
        let name = &operation.request[0][..];
        let reply = match &operation.reply {
            Some(reply) if name == b"SPOP" && !reply.is_error() => self.pop(key, operation, reply),
            _ => self.redis.ask(&operation.request),
        };
        if operation.reply.as_ref().is_some_and(|actual| comparable(name, actual) != comparable(name, &reply)) {
            return Err(reply);
        }
        let [digest, ttl] = self.pipeline([request(&["DEBUG", "DIGEST-VALUE", key]), request(&["TTL", key])]);
        let next = State(format!("{digest} {}", comparable(b"TTL", &ttl)));
        self.redis.ask(&["COPY", key, &next.0]);
        Ok(next)
    }

    /// `SPOP` may choose any members, so this removes those that Dynamis chose. It returns `reply` if they all existed
    /// and their number was right.
    fn pop(&mut self, key: &str, operation: &Operation, reply: &Value) -> Value {
        let count = operation.request.get(2).map(|count| String::from_utf8_lossy(count).parse().expect("a count"));
        let chosen = match reply {
            Value::Nil => &[],
            Value::Array(members) => &members[..],
            member => std::slice::from_ref(member),
        };
        let size = self.redis.ask(&["SCARD", key]);
        let is_possible = matches!(size, Value::Integer(size) if size.min(count.unwrap_or(1)) == chosen.len() as i64)
            && chosen.iter().all(|member| self.redis.ask(&["SREM", key, &member.text()]) == Value::Integer(1));
        if is_possible { reply.clone() } else { Value::Simple(format!("other members, from a set of size {size}")) }
    }

    fn pipeline<const N: usize>(&mut self, requests: [Vec<u8>; N]) -> [Value; N] {
        self.redis.write(&requests.concat()).expect("Redis accepts requests");
        requests.map(|_| self.redis.receive().expect("Redis replies"))
    }
}

impl Drop for Model {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Removes what may differ between two correct replies: the order of unordered members, and the passing of time.
fn comparable(command: &[u8], reply: &Value) -> Value {
    let sorted = |items: &[Value], width: usize| {
        let mut entries: Vec<&[Value]> = items.chunks(width).collect();
        entries.sort_by_cached_key(|entry| entry[0].text());
        Value::Array(entries.concat())
    };
    match (command, reply) {
        (b"SMEMBERS", Value::Array(members)) => sorted(members, 1),
        (b"HGETALL", Value::Array(fields)) => sorted(fields, 2),
        (b"TTL", Value::Integer(ttl)) if *ttl > 0 => Value::Integer((ttl + EXPIRY_STEP_S / 2) / EXPIRY_STEP_S),
        _ => reply.clone(),
    }
}
