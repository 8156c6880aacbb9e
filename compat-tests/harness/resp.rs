//! The RESP2 and RESP3 client of all Rust tests and benchmarks: an encoder, a parser and a blocking connection.
//!
//! It accepts only what the protocol allows, so a reply that no library would understand fails the test. The
//! simulation, the load generator and the unit tests include this file with `#[path]`, so it imports only `std`.

use std::fmt;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::str::FromStr;
use std::time::Duration;

/// How long a reply may take before the test gives up on it.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How much of a reply is shown when it lacks an expected field.
const CHARS_SHOWN: usize = 1000;

/// A reply exactly as it was sent. Each variant starts with the type byte, so a set differs from an array, and `$-1`
/// from `*-1` and `_`. Most tests use the simpler [`Value`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frame {
    /// A reply of one line, with the text after the type byte.
    Line(u8, String),
    /// A bulk or verbatim string.
    Bulk(u8, Vec<u8>),
    /// A null in any of its forms.
    Nil(u8),
    /// An array, set, push or map. The keys and values of a map alternate.
    Items(u8, Vec<Frame>),
}

impl Frame {
    /// Reads one reply. Fails with `UnexpectedEof` if the input ends between two lines or inside a string.
    pub fn parse(input: &mut impl BufRead) -> io::Result<Frame> {
        let line = line(input)?;
        let (kind, rest) = line.split_at_checked(1).ok_or_else(|| invalid("an empty line"))?;
        Ok(match kind.as_bytes()[0] {
            kind @ (b'$' | b'*') if rest == "-1" => Frame::Nil(kind),
            kind @ b'_' if rest.is_empty() => Frame::Nil(kind),
            kind @ (b'$' | b'=') => Frame::Bulk(kind, bulk(input, number(rest)?)?),
            kind @ (b'*' | b'~' | b'>' | b'%') => {
                let count = number::<usize>(rest)? * if kind == b'%' { 2 } else { 1 };
                Frame::Items(kind, (0..count).map(|_| Frame::parse(input)).collect::<io::Result<_>>()?)
            }
            kind => Frame::Line(kind, rest.to_owned()),
        })
    }
}

impl fmt::Debug for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Frame::Line(kind, text) => write!(f, "{}{text}", char::from(*kind)),
            Frame::Bulk(_, bytes) => write!(f, "\"{}\"", bytes.escape_ascii()),
            Frame::Nil(kind) => write!(f, "{}nil", char::from(*kind)),
            Frame::Items(kind, items) => write!(f, "{}{items:?}", char::from(*kind)),
        }
    }
}

/// A reply. It is displayed as in the test tables: `+OK`, `-ERR …`, `:1`, `"bytes"`, `nil`, `[a, b]`, `>[a, b]`, `{a:
/// b}`, `#t`, `,1.5`.
#[derive(Clone, PartialEq)]
pub enum Value {
    /// `+`
    Simple(String),
    /// `-`
    Error(String),
    /// `:`
    Integer(i64),
    /// `$`, and RESP3's `=` without its format prefix.
    Bulk(Vec<u8>),
    /// `$-1`, `*-1`, `_`
    Nil,
    /// `*`, `~`
    Array(Vec<Value>),
    /// `>`
    Push(Vec<Value>),
    /// `%`
    Map(Vec<(Value, Value)>),
    /// `,`
    Double(String),
    /// `#`
    Boolean(bool),
}

impl TryFrom<Frame> for Value {
    type Error = io::Error;

    fn try_from(frame: Frame) -> io::Result<Value> {
        let values = |items: Vec<Frame>| items.into_iter().map(Value::try_from).collect::<io::Result<Vec<_>>>();
        Ok(match frame {
            Frame::Line(b'+', text) => Value::Simple(text),
            Frame::Line(b'-', text) => Value::Error(text),
            Frame::Line(b':', text) => Value::Integer(number(&text)?),
            Frame::Line(b',', text) => Value::Double(text),
            Frame::Line(b'#', text) if text == "t" || text == "f" => Value::Boolean(text == "t"),
            Frame::Line(..) => return Err(invalid(&format!("no client understands the reply line {frame:?}"))),
            Frame::Bulk(b'=', mut bytes) => Value::Bulk(bytes.split_off(4)),
            Frame::Bulk(_, bytes) => Value::Bulk(bytes),
            Frame::Nil(_) => Value::Nil,
            Frame::Items(b'>', items) => Value::Push(values(items)?),
            Frame::Items(b'%', items) => {
                let mut flat = values(items)?.into_iter();
                Value::Map(std::iter::from_fn(|| flat.next().zip(flat.next())).collect())
            }
            Frame::Items(_, items) => Value::Array(values(items)?),
        })
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Simple(text) => write!(f, "+{text}"),
            Value::Error(text) => write!(f, "-{text}"),
            Value::Integer(number) => write!(f, ":{number}"),
            Value::Bulk(bytes) => write!(f, "\"{}\"", bytes.escape_ascii()),
            Value::Nil => write!(f, "nil"),
            Value::Array(items) => {
                let items: Vec<String> = items.iter().map(Value::to_string).collect();
                write!(f, "[{}]", items.join(", "))
            }
            Value::Push(items) => write!(f, ">{}", Value::Array(items.clone())),
            Value::Map(entries) => {
                let entries: Vec<String> = entries.iter().map(|(name, value)| format!("{name}: {value}")).collect();
                write!(f, "{{{}}}", entries.join(", "))
            }
            Value::Double(text) => write!(f, ",{text}"),
            Value::Boolean(value) => write!(f, "#{}", if *value { 't' } else { 'f' }),
        }
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl Value {
    /// The items of an array or of a push; panics on anything else.
    pub fn items(&self) -> &[Value] {
        match self {
            Value::Array(items) | Value::Push(items) => items,
            other => panic!("an array was expected, not {other}"),
        }
    }

    /// The bytes of a bulk or simple string as text; panics on anything else.
    pub fn text(&self) -> String {
        match self {
            Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Value::Simple(text) => text.clone(),
            other => panic!("a text was expected, not {other}"),
        }
    }

    /// An integer; panics on anything else.
    pub fn integer(&self) -> i64 {
        match self {
            Value::Integer(number) => *number,
            other => panic!("an integer was expected, not {other}"),
        }
    }

    /// An error's text; panics on anything else.
    pub fn error(&self) -> &str {
        match self {
            Value::Error(text) => text,
            other => panic!("an error was expected, not {other}"),
        }
    }

    /// Whether this is an error.
    pub fn is_error(&self) -> bool {
        matches!(self, Value::Error(_))
    }

    /// Looks up a field in a map, or in the flat array that represents a map in RESP2. Panics if it is missing.
    pub fn field(&self, name: &str) -> &Value {
        let found = match self {
            Value::Map(entries) => entries.iter().find(|(key, _)| key.text() == name).map(|(_, value)| value),
            Value::Array(items) => items.chunks(2).find(|pair| pair[0].text() == name).and_then(|pair| pair.get(1)),
            _ => None,
        };
        found.unwrap_or_else(|| {
            let shown: String = self.to_string().chars().take(CHARS_SHOWN).collect();
            panic!("there is no {name} in {shown}")
        })
    }
}

/// One connection.
#[derive(Debug)]
pub struct Connection {
    reader: BufReader<TcpStream>,
}

impl Connection {
    /// Connects without sending a handshake.
    pub fn open(address: SocketAddr) -> io::Result<Connection> {
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.set_write_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Connection { reader: BufReader::with_capacity(1 << 16, stream) })
    }

    /// The underlying socket, for tests that need more control than a client has.
    pub fn socket(&self) -> &TcpStream {
        self.reader.get_ref()
    }

    /// Writes raw bytes.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.reader.get_mut().write_all(bytes)
    }

    /// Sends one request and does not wait for its reply.
    pub fn send<W: AsRef<[u8]>>(&mut self, words: &[W]) -> io::Result<()> {
        self.write(&request(words))
    }

    /// Sends one request and returns its reply.
    pub fn try_ask<W: AsRef<[u8]>>(&mut self, words: &[W]) -> io::Result<Value> {
        self.send(words)?;
        self.receive()
    }

    /// Sends one request and returns its reply. Panics if the connection fails.
    pub fn ask<W: AsRef<[u8]>>(&mut self, words: &[W]) -> Value {
        self.try_ask(words).unwrap_or_else(|error| {
            let words: Vec<_> = words.iter().map(|word| word.as_ref().escape_ascii().to_string()).collect();
            panic!("no reply to {words:?}: {error}")
        })
    }

    /// The next reply.
    pub fn receive(&mut self) -> io::Result<Value> {
        self.receive_frame()?.try_into()
    }

    /// The next reply, exactly as it was sent.
    pub fn receive_frame(&mut self) -> io::Result<Frame> {
        Frame::parse(&mut self.reader)
    }

    /// Returns all bytes that arrive until the server closes or resets the connection.
    pub fn rest(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        match self.reader.read_to_end(&mut bytes) {
            Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
            _ => Ok(bytes),
        }
    }
}

/// Encodes a request.
pub fn request<W: AsRef<[u8]>>(words: &[W]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(format!("${}\r\n", word.as_ref().len()).as_bytes());
        bytes.extend_from_slice(word.as_ref());
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

fn bulk(input: &mut impl BufRead, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length + 2];
    input.read_exact(&mut bytes)?;
    if !bytes.ends_with(b"\r\n") {
        return Err(invalid("a bulk string without CRLF"));
    }
    bytes.truncate(length);
    Ok(bytes)
}

fn line(input: &mut impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    input.read_until(b'\n', &mut line)?;
    if line.is_empty() {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection"));
    }
    let text = String::from_utf8(line).map_err(|_| invalid("a line that is not UTF-8"))?;
    text.strip_suffix("\r\n").map(str::to_owned).ok_or_else(|| invalid("a line without CRLF"))
}

fn number<N: FromStr>(text: &str) -> io::Result<N> {
    text.parse().map_err(|_| invalid(&format!("{text:?} is not a valid integer or length")))
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}
