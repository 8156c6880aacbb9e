//! A blocking RESP2 connection to a Dynamis node or a Redis server.

use crate::resp::decode::read_reply;
use crate::resp::reply::Reply;
use bytes::Bytes;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, ClientConnection, StreamOwned};
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

/// How long a server may take to accept a connection and its login.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a server may be silent after the login. A reply with the largest value can take a minute to start.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A server, and how to log in there.
#[derive(Clone, Default)]
pub struct Endpoint {
    /// `host:port`
    pub address: String,
    pub user: Option<String>,
    pub password: Option<String>,
    /// The TLS settings, and the name to expect.
    pub tls: Option<(Arc<ClientConfig>, String)>,
    /// Whether the certificate may instead be for the host in `address`, which a cluster has announced for one of its shards.
    pub accepts_own_name: bool,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.address)
    }
}

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// A connection that has logged in.
pub struct Connection {
    stream: BufReader<Box<dyn Stream>>,
    socket: TcpStream,
}

/// Appends a request.
pub fn encode(out: &mut Vec<u8>, arguments: &[&[u8]]) {
    let header = |out: &mut Vec<u8>, kind: u8, count: usize| {
        out.push(kind);
        out.extend_from_slice(itoa::Buffer::new().format(count).as_bytes());
        out.extend_from_slice(b"\r\n");
    };
    header(out, b'*', arguments.len());
    for argument in arguments {
        out.reserve(argument.len() + 128);
        header(out, b'$', argument.len());
        out.extend_from_slice(argument);
        out.extend_from_slice(b"\r\n");
    }
}

/// Whether another attempt would fail in the same way, because the login or the protocol is wrong.
pub fn is_permanent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidData | ErrorKind::InvalidInput)
}

/// Adds the remedy to the error about a certificate for another name.
fn explain_wrong_name(error: io::Error) -> io::Error {
    let Some(rustls::Error::InvalidCertificate(
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
    )) = error.get_ref().and_then(|inner| inner.downcast_ref())
    else {
        return error;
    };
    let remedy = "no password was sent; if this is the right server, give a name from its certificate's subjectAltName \
                  with --sni, or with --source-sni for the source of a migration";
    io::Error::new(error.kind(), format!("{error}; {remedy}"))
}

impl Connection {
    /// Connects and logs in.
    pub fn open(endpoint: &Endpoint) -> io::Result<Connection> {
        let host = endpoint.address.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']']);
        let opened = match (Connection::open_as_named(endpoint), &endpoint.tls) {
            (Err(error), Some((config, name)))
                if error.kind() == ErrorKind::InvalidData && endpoint.accepts_own_name && name != host =>
            {
                Connection::open_as_named(&Endpoint {
                    tls: Some((config.clone(), host.to_owned())),
                    ..endpoint.clone()
                })
            }
            (result, _) => result,
        };
        opened.map_err(explain_wrong_name)
    }

    fn open_as_named(endpoint: &Endpoint) -> io::Result<Connection> {
        let mut connected = Err(ErrorKind::NotFound.into());
        for address in endpoint.address.to_socket_addrs()? {
            connected = connected.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
        }
        let socket = connected?;
        socket.set_nodelay(true)?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        let stream: Box<dyn Stream> = match &endpoint.tls {
            Some((config, name)) => {
                let name = ServerName::try_from(name.clone())
                    .map_err(|error| io::Error::new(ErrorKind::InvalidInput, error))?;
                let session = ClientConnection::new(config.clone(), name).map_err(io::Error::other)?;
                Box::new(StreamOwned::new(session, socket.try_clone()?))
            }
            None => Box::new(socket.try_clone()?),
        };
        let mut connection = Connection { stream: BufReader::with_capacity(64 << 10, stream), socket };
        let reply = match (&endpoint.user, &endpoint.password) {
            (Some(user), password) => connection.call(&["AUTH", user, password.as_deref().unwrap_or_default()])?,
            (None, Some(password)) => connection.call(&["AUTH", password])?,
            (None, None) => connection.call(&["PING"])?,
        };
        match reply {
            Reply::Error(line) if ["NOAUTH", "WRONGPASS", "DENIED"].iter().any(|prefix| line.starts_with(prefix)) => {
                Err(io::Error::new(ErrorKind::PermissionDenied, line))
            }
            _ => connection.socket.set_read_timeout(Some(TIMEOUT)).map(|()| connection),
        }
    }

    /// Sends [encoded](encode) requests.
    pub fn send(&mut self, requests: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(requests)?;
        self.stream.get_mut().flush()
    }

    /// Sends one request, and returns its reply.
    pub fn call(&mut self, arguments: &[impl AsRef<[u8]>]) -> io::Result<Reply> {
        let mut request = Vec::new();
        encode(&mut request, &arguments.iter().map(AsRef::as_ref).collect::<Vec<_>>());
        self.send(&request)?;
        self.receive()
    }

    /// Makes reads fail with `WouldBlock` after this long.
    pub fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.socket.set_read_timeout(Some(timeout))
    }

    pub fn receive(&mut self) -> io::Result<Reply> {
        read_reply(&mut self.stream, &mut Vec::with_capacity(32)).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => io::Error::new(ErrorKind::TimedOut, "it does not respond"),
            ErrorKind::UnexpectedEof => io::Error::new(ErrorKind::UnexpectedEof, "it has closed the connection"),
            _ => error,
        })
    }
}

impl Read for Connection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer)
    }
}

/// Returns the arguments of a command that was decoded as a reply, or `None` if it is not a command.
pub fn words(command: &Reply) -> Option<Vec<Bytes>> {
    let words =
        command.items().iter().map(|word| if let Reply::Bulk(bytes) = word { Some(bytes.clone()) } else { None });
    words.collect::<Option<Vec<_>>>().filter(|words| !words.is_empty())
}

/// Accessors for a reply. Each returns an empty value if the reply has another type.
impl Reply {
    pub(super) fn bulk(&self) -> Bytes {
        if let Reply::Bulk(bytes) = self { bytes.clone() } else { Bytes::new() }
    }

    pub(super) fn to_text(&self) -> String {
        match self {
            Reply::Status(text) => text.clone(),
            Reply::Integer(number) => number.to_string(),
            other => String::from_utf8_lossy(&other.bulk()).into_owned(),
        }
    }

    pub(super) fn integer(&self) -> i64 {
        if let Reply::Integer(number) = self { *number } else { 0 }
    }

    pub(super) fn items(&self) -> &[Reply] {
        if let Reply::Array(items) = self { items } else { &[] }
    }

    /// The value of an entry of a map, which RESP2 sends as a list of names and values.
    pub(super) fn field(&self, name: &str) -> &Reply {
        self.items().chunks_exact(2).find(|pair| pair[0].to_text() == name).map_or(&Reply::Null, |pair| &pair[1])
    }

    pub(super) fn info_fields(&self) -> BTreeMap<String, String> {
        self.to_text()
            .lines()
            .filter_map(|line| line.split_once(':'))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }
}
