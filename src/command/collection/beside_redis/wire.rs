//! A client for the real Redis server, and a normalized form in which replies can be compared.

use crate::resp::encode::Protocol;
use bytes::Bytes;
use std::fmt;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

/// A reply.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// A line with its first byte; a double is written in one way.
    Line(String),
    /// A bulk string; a fraction is written in one way: Redis 7.0 prints 17 digits, we as few as read back.
    Bulk(Bytes),
    /// Nothing, in any of its forms, with the first byte.
    Nil(u8),
    /// An array, set or map, with its first byte.
    Items(u8, Vec<Value>),
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Line(line) => write!(f, "{line}"),
            Value::Bulk(bytes) => write!(f, "\"{}\"", bytes.escape_ascii()),
            Value::Nil(kind) => write!(f, "{}nil", char::from(*kind)),
            Value::Items(kind, items) => write!(f, "{}{items:?}", char::from(*kind)),
        }
    }
}

impl Value {
    /// Reads one reply.
    pub fn read(from: &mut impl BufRead) -> Value {
        let mut line = String::new();
        from.read_line(&mut line).expect("a reply");
        let line = line.strip_suffix("\r\n").expect("a whole line");
        let (kind, rest) = (line.as_bytes()[0], &line[1..]);
        match kind {
            b'_' => Value::Nil(kind),
            b'$' | b'*' if rest == "-1" => Value::Nil(kind),
            b'$' => {
                let mut bytes = vec![0; rest.parse::<usize>().expect("a length") + 2];
                from.read_exact(&mut bytes).expect("a bulk string");
                bytes.truncate(bytes.len() - 2);
                let text = String::from_utf8_lossy(&bytes).into_owned();
                Value::Bulk(if text.contains(['.', 'e']) { Bytes::from(plain(&text)) } else { bytes.into() })
            }
            b'*' | b'~' | b'%' => {
                let count: usize = rest.parse().expect("a length");
                let count = if kind == b'%' { count * 2 } else { count };
                Value::Items(kind, (0..count).map(|_| Value::read(from)).collect())
            }
            b',' => Value::Line(format!(",{}", plain(rest))),
            _ => Value::Line(line.to_owned()),
        }
    }
}

/// A number in the one way that Rust writes it; another text as it is.
fn plain(text: &str) -> String {
    text.parse::<f64>().map_or_else(|_| text.to_owned(), |number| format!("{number:?}"))
}

/// A connection to the real Redis.
pub struct Oracle(BufReader<TcpStream>);

impl Oracle {
    /// Connects, and empties a database.
    pub fn connect(address: &str, protocol: Protocol, database: &str) -> Oracle {
        let stream = TcpStream::connect(address).expect("COMPAT_ORACLE answers");
        stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket takes a timeout");
        stream.set_nodelay(true).expect("a socket takes options");
        let mut oracle = Oracle(BufReader::new(stream));
        let version = if protocol == Protocol::Resp3 { "3" } else { "2" };
        for arguments in [&["HELLO", version][..], &["SELECT", database], &["FLUSHDB"]] {
            oracle.run(&arguments.iter().map(|argument| Bytes::from(argument.to_string())).collect::<Vec<_>>());
        }
        oracle
    }

    /// Runs one request.
    pub fn run(&mut self, arguments: &[Bytes]) -> Value {
        let mut request = format!("*{}\r\n", arguments.len()).into_bytes();
        for argument in arguments {
            request.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
            request.extend_from_slice(argument);
            request.extend_from_slice(b"\r\n");
        }
        self.0.get_mut().write_all(&request).expect("Redis reads");
        Value::read(&mut self.0)
    }
}
