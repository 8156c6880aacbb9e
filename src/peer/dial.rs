//! Dials and accepts connections. It runs both ends of the handshake on a socket, and sends single requests to
//! addresses whose node id is unknown.

use super::frame::{FrameError, FrameReader, Kind, encode_into};
use super::handshake::{Acceptor, Dialer, HandshakeError, Hello, Refusal, refuse};
use super::seal::SealKeys;
use super::settings::{PeerSettings, PeerStats};
use super::stream::{Reader, Writer, split};
use crate::domain::causality::NodeId;
use crate::runtime::env::net::{self, Keepalive, TcpStream};
use crate::runtime::tls::stream::Stream;
use bytes::{Bytes, BytesMut};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// A vanished peer must not be waited for a quarter of an hour.
const KEEPALIVE: Keepalive = Keepalive {
    idle: Duration::from_secs(15),
    interval: Duration::from_secs(5),
    probes: None,
    user_timeout: Some(Duration::from_secs(30)),
};

/// A connection after its handshake.
pub struct Connection {
    /// What comes.
    pub reader: Reader,
    /// What goes.
    pub writer: Writer,
    /// What was read beyond the handshake.
    pub buffer: BytesMut,
    /// Who is at the other end.
    pub hello: Hello,
}

/// Why no connection came about. No call was sent.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The socket failed.
    #[error("the address cannot be reached: {0}; nothing was sent")]
    Io(#[from] io::Error),
    /// Connecting or greeting took too long.
    #[error("the handshake timed out; nothing was sent")]
    TimedOut,
    /// What came was no frame.
    #[error("the handshake response is corrupted ({0}); check that the address is a cluster port")]
    Frame(#[from] FrameError),
    /// One side refused the other.
    #[error("{0}")]
    HandshakeError(#[from] HandshakeError),
    /// Another node lives at the address.
    #[error(
        "node {found} answers at the address of node {expected}; nothing was sent; if {expected} has lost its directory, start it with an \
         empty one and --replace {expected}"
    )]
    OtherNode {
        /// Who was looked for.
        expected: NodeId,
        /// Who is there.
        found: NodeId,
    },
}

/// Why a question to an address has no answer.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// No connection came about: the question was not sent.
    #[error("{0}")]
    Dial(#[from] DialError),
    /// The connection broke after the question was sent; it may have been acted on.
    #[error("the connection broke before the response arrived; the request may have taken effect")]
    Lost,
    /// The answer did not come in time; the question may have been acted on.
    #[error("no response in time; the request may have taken effect")]
    Late,
}

/// Connects to `address` (host and port, resolved now) and shakes hands. With `expect`, only that node will do.
pub async fn dial(settings: &PeerSettings, address: &str, expect: Option<NodeId>) -> Result<Connection, DialError> {
    let result = timeout(settings.limits.handshake, dial_untimed(settings, address, expect)).await;
    let result = result.unwrap_or(Err(DialError::TimedOut));
    if matches!(result, Err(DialError::HandshakeError(_))) {
        PeerStats::add(&settings.stats.handshakes_refused, 1);
    }
    result
}

async fn dial_untimed(settings: &PeerSettings, address: &str, expect: Option<NodeId>) -> Result<Connection, DialError> {
    let dialed = || async { prepared(TcpStream::connect(address).await?) };
    let stream = match settings.tls.connect_node(dialed().await?).await {
        Err(_) if settings.tls.is_optional_between_nodes() => Stream::Plain(dialed().await?),
        agreed => agreed?,
    };
    let mut greeter = Greeter::new(settings, stream);
    if settings.is_refused(&greeter.stream) {
        // It could not come in here: half a link is worse than none.
        return Err(HandshakeError::Ours(Refusal::Protected).into());
    }
    settings.own_address.note(greeter.stream.tcp().local_addr()?);
    let (dialer, greeting) = Dialer::start(&settings.identity, settings.nonce());
    greeter.send(&greeting).await?;
    let welcome = greeter.receive().await?;
    let (hello, keys, proof) = match dialer.welcome(&settings.identity, &welcome) {
        Ok(welcomed) => welcomed,
        Err(error) => return Err(greeter.refuse(error).await),
    };
    if let Some(expected) = expect.filter(|expected| *expected != hello.node_id) {
        return Err(DialError::OtherNode { expected, found: hello.node_id });
    }
    if settings.is_removed(&hello.node_id) {
        return Err(greeter.refuse(HandshakeError::Ours(Refusal::Removed)).await);
    }
    greeter.send(&proof).await?;
    let accepted = greeter.receive().await?;
    if let Err(error) = dialer.accepted(&accepted) {
        if error == HandshakeError::Theirs(Refusal::Removed) {
            settings.was_removed.store(true, Ordering::Relaxed);
        }
        return Err(error.into());
    }
    Ok(greeter.into_connection(hello, keys))
}

/// Shakes hands on a connection that came in.
pub async fn accept(settings: &PeerSettings, stream: TcpStream) -> Result<Connection, DialError> {
    let result = timeout(settings.limits.handshake, accept_untimed(settings, stream)).await;
    let result = result.unwrap_or(Err(DialError::TimedOut));
    if matches!(result, Err(DialError::HandshakeError(_) | DialError::Frame(_))) {
        PeerStats::add(&settings.stats.handshakes_refused, 1);
    }
    result
}

async fn accept_untimed(settings: &PeerSettings, stream: TcpStream) -> Result<Connection, DialError> {
    let mut greeter = Greeter::new(settings, settings.tls.accept_node(prepared(stream)?).await?);
    let greeting = greeter.receive().await?;
    let (acceptor, welcome) = match Acceptor::start(&settings.identity, settings.nonce(), &greeting) {
        Ok(started) => started,
        Err(error) => return Err(greeter.refuse(error).await),
    };
    if settings.is_refused(&greeter.stream) {
        return Err(greeter.refuse(HandshakeError::Ours(Refusal::Protected)).await);
    }
    greeter.send(&welcome).await?;
    let proof = greeter.receive().await?;
    let (hello, keys, accepted) = match acceptor.proof(&proof) {
        Ok(proved) => proved,
        Err(error) => return Err(greeter.refuse(error).await),
    };
    if settings.is_removed(&hello.node_id) {
        return Err(greeter.refuse(HandshakeError::Ours(Refusal::Removed)).await);
    }
    greeter.send(&accepted).await?;
    settings.own_address.note(greeter.stream.tcp().local_addr()?);
    Ok(greeter.into_connection(hello, keys))
}

/// Asks whoever is at `address` one question, over a connection of its own. For seeds, whose node id is not known yet.
/// `limit` runs from the end of the handshake, which has its own.
pub async fn ask_address(
    settings: &Arc<PeerSettings>,
    address: &str,
    body: Vec<u8>,
    limit: Duration,
) -> Result<(Hello, Bytes), AskError> {
    let line = dial(settings, address, None).await?;
    let Connection { reader, writer, buffer, hello } = line;
    let answer = timeout(limit, ask_once((reader, writer), buffer, settings.limits.frame_bytes_max, body)).await;
    match answer {
        Ok(Some(answer)) => Ok((hello, answer)),
        Ok(None) => Err(AskError::Lost),
        Err(_) => Err(AskError::Late),
    }
}

async fn ask_once(
    (mut read, mut write): (Reader, Writer),
    mut buffer: BytesMut,
    bytes_max: usize,
    body: Vec<u8>,
) -> Option<Bytes> {
    let mut call = BytesMut::new();
    encode_into(&mut call, Kind::Call, 1, &body);
    write.write_all(&call).await.ok()?;
    let mut reader = FrameReader::new(bytes_max);
    loop {
        if let Some(frame) = reader.next(&mut buffer).ok()? {
            return (frame.kind == Kind::Answer && frame.id == 1).then_some(frame.payload);
        }
        if read.read_buf(&reader, &mut buffer).await.ok()? == 0 {
            return None;
        }
    }
}

/// Learns who is at `address`, proved by the cluster's secret. The connection is closed again.
pub async fn identify(settings: &Arc<PeerSettings>, address: &str) -> Result<Hello, DialError> {
    Ok(dial(settings, address, None).await?.hello)
}

/// Sends and receives greetings, and nothing longer than a greeting.
struct Greeter {
    stream: Stream,
    buffer: BytesMut,
    reader: FrameReader,
}

fn prepared(stream: TcpStream) -> io::Result<TcpStream> {
    // Small, urgent messages: no waiting to fill packets.
    stream.set_nodelay(true)?;
    net::watch(&stream, KEEPALIVE)?;
    Ok(stream)
}

impl Greeter {
    fn new(settings: &PeerSettings, stream: Stream) -> Greeter {
        let reader = FrameReader::new(settings.limits.handshake_bytes_max);
        Greeter { stream, buffer: BytesMut::with_capacity(512), reader }
    }

    fn into_connection(mut self, hello: Hello, keys: Option<SealKeys>) -> Connection {
        let (reader, writer) = split(self.stream, keys, &mut self.buffer);
        Connection { reader, writer, buffer: self.buffer, hello }
    }

    async fn send(&mut self, greeting: &[u8]) -> io::Result<()> {
        let mut frame = BytesMut::new();
        encode_into(&mut frame, Kind::Handshake, 0, greeting);
        self.stream.write_all(&frame).await?;
        self.stream.flush().await
    }

    async fn receive(&mut self) -> Result<Bytes, DialError> {
        loop {
            match self.reader.next(&mut self.buffer)? {
                Some(frame) if frame.kind == Kind::Handshake => return Ok(frame.payload),
                Some(_) => return Err(FrameError::Kind.into()),
                None => {}
            }
            self.buffer.reserve(512);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
    }

    /// Tells the other side that it is refused. If that fails too, there is nobody left to tell.
    async fn refuse(&mut self, error: HandshakeError) -> DialError {
        if let HandshakeError::Ours(refusal) = &error {
            let told = self.send(&refuse(refusal)).await;
            tracing::trace!(?told, "refused a handshake");
        }
        DialError::HandshakeError(error)
    }
}
