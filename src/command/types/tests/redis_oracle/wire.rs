//! A client for the real Redis server, and a normalized form in which replies can be compared.

#[path = "../../../../../compat-tests/harness/resp.rs"]
#[expect(dead_code, reason = "the black box tests use more of it")]
mod client;

use crate::resp::encode::Protocol;
use bytes::Bytes;
use client::Connection;
use std::io::BufRead;
use std::net::ToSocketAddrs;

/// Replies are compared with their type bytes, so a set never passes for an array.
pub use client::Frame as Value;

impl Value {
    /// Reads one reply and normalizes it.
    pub fn read(from: &mut impl BufRead) -> Value {
        Value::parse(from).expect("a whole reply").normalized()
    }

    /// Rewrites every fraction in one form: Redis 7.0 prints 17 digits, and Dynamis prints the fewest that round-trip.
    fn normalized(self) -> Value {
        match self {
            Value::Line(b',', text) => Value::Line(b',', plain(&text)),
            Value::Bulk(kind, bytes) if bytes.contains(&b'.') || bytes.contains(&b'e') => {
                Value::Bulk(kind, plain(&String::from_utf8_lossy(&bytes)).into_bytes())
            }
            Value::Items(kind, items) => Value::Items(kind, items.into_iter().map(Value::normalized).collect()),
            other => other,
        }
    }
}

/// Reformats a number in Rust's notation, and leaves other text unchanged.
fn plain(text: &str) -> String {
    text.parse::<f64>().map_or_else(|_| text.to_owned(), |number| format!("{number:?}"))
}

/// A connection to the real Redis.
pub struct Oracle(Connection);

impl Oracle {
    pub fn connect(address: &str, protocol: Protocol, database: &str) -> Oracle {
        let mut addresses = address.to_socket_addrs().expect("COMPAT_ORACLE is host:port");
        let connection = addresses.find_map(|address| Connection::open(address).ok());
        let mut oracle = Oracle(connection.expect("COMPAT_ORACLE accepts connections"));
        let version = if protocol == Protocol::Resp3 { "3" } else { "2" };
        for arguments in [&["HELLO", version][..], &["SELECT", database], &["FLUSHDB"]] {
            oracle.run(&arguments.iter().map(|argument| Bytes::from(argument.to_string())).collect::<Vec<_>>());
        }
        oracle
    }

    /// Runs one request.
    pub fn run(&mut self, arguments: &[Bytes]) -> Value {
        self.0.send(arguments).expect("Redis reads");
        self.0.receive_frame().expect("Redis replies").normalized()
    }
}
