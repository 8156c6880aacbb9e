//! Dials and accepts connections. It runs both ends of the handshake on a socket, and sends single requests to
//! addresses whose node id is unknown.

use super::admission;
use super::frame::{FrameError, FrameReader, Kind, encode_into};
use super::handshake::{Acceptor, Dialer, HandshakeError, Hello, Refusal, refuse};
use super::seal::SealKeys;
use super::settings::{PeerSettings, PeerStats};
use super::stream::{Reader, Writer, split};
use crate::domain::causality::NodeId;
use crate::dynamo::gossip::identity::Dismissal;
use crate::runtime::env::net::{self, Keepalive, TcpStream};
use crate::runtime::tls::stream::Stream;
use bytes::{Bytes, BytesMut};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// Detects a vanished peer much sooner than the kernel's default of about 15 minutes.
const KEEPALIVE: Keepalive = Keepalive {
    idle: Duration::from_secs(15),
    interval: Duration::from_secs(5),
    probes: None,
    user_timeout: Some(Duration::from_secs(30)),
};

/// The suffix of host names that never resolve (RFC 6761). It marks a node whose address is unknown.
pub const NOWHERE: &str = ".invalid";

/// A connection after its handshake.
pub struct Connection {
    pub reader: Reader,
    pub writer: Writer,
    /// Bytes that were read past the end of the handshake.
    pub buffer: BytesMut,
    /// The peer's identity.
    pub hello: Hello,
}

/// Why a connection could not be established. No call was sent.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The socket failed.
    #[error("the address cannot be reached: {0}; nothing was sent")]
    Io(#[from] io::Error),
    /// The connection attempt or the handshake timed out.
    #[error("the handshake timed out; nothing was sent")]
    TimedOut,
    /// The peer sent an invalid frame.
    #[error("the handshake response is corrupted ({0}); check that the address is a cluster port")]
    Frame(#[from] FrameError),
    /// One side refused the other.
    #[error("{0}")]
    HandshakeError(#[from] HandshakeError),
    /// The address belongs to a different node.
    #[error(
        "node {found} answers at the address of node {expected}; nothing was sent; if {expected} has lost its directory, start it with an \
         empty one and --replace {expected}"
    )]
    OtherNode { expected: NodeId, found: NodeId },
}

/// Why [`ask_address`] got no response.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// The connection could not be established, so the request was not sent.
    #[error("{0}")]
    Dial(#[from] DialError),
    /// The connection broke. The request may have taken effect.
    #[error("the connection broke before the response arrived; the request may have taken effect")]
    Lost,
    /// The response did not arrive in time. The request may have taken effect.
    #[error("no response in time; the request may have taken effect")]
    Late,
}

/// Resolves `address` (`host:port`), connects and performs the handshake. If `expect` is set, any other node is
/// rejected.
pub async fn dial(settings: &PeerSettings, address: &str, expect: Option<NodeId>) -> Result<Connection, DialError> {
    let result = timeout(settings.limits.handshake, dial_untimed(settings, address, expect)).await;
    let result = result.unwrap_or(Err(DialError::TimedOut));
    if matches!(result, Err(DialError::HandshakeError(_))) {
        PeerStats::add(&settings.stats.handshakes_refused, 1);
    }
    result
}

async fn dial_untimed(settings: &PeerSettings, address: &str, expect: Option<NodeId>) -> Result<Connection, DialError> {
    if address.rsplit_once(':').is_some_and(|(host, _)| host.ends_with(NOWHERE)) {
        return Err(
            io::Error::new(io::ErrorKind::NotFound, "it is a placeholder until that node reaches a seed").into()
        );
    }
    let dialed = || async { prepared(TcpStream::connect(address).await?) };
    let stream = match settings.tls.connect_node(dialed().await?).await {
        Err(_) if settings.tls.is_optional_between_nodes() => Stream::Plain(dialed().await?),
        agreed => agreed?,
    };
    let mut handshaker = Handshaker::new(settings, stream);
    if settings.is_refused(&handshaker.stream) {
        // This node would refuse the peer's own connection, and a one-way link is worse than none.
        return Err(HandshakeError::Ours(Refusal::Protected).into());
    }
    settings.own_address.note(handshaker.stream.tcp().local_addr()?);
    let (dialer, greeting) = Dialer::start(&settings.identity, settings.nonce());
    handshaker.send(&greeting).await?;
    let welcome = handshaker.receive().await?;
    let (hello, keys, proof) = match dialer.welcome(&settings.identity, &welcome) {
        Ok(welcomed) => welcomed,
        Err(error) => return Err(handshaker.refuse(error).await),
    };
    if let Some(expected) = expect.filter(|expected| *expected != hello.node_id) {
        return Err(DialError::OtherNode { expected, found: hello.node_id });
    }
    if let Some(refusal) = admission::refusal(settings, &hello, keys.is_some()).or_else(|| exclusion(settings, &hello))
    {
        return Err(handshaker.refuse(HandshakeError::Ours(refusal)).await);
    }
    if let Err(objection) = settings.witness.check(hello.node_id, &hello.lineage) {
        return Err(handshaker.refuse(HandshakeError::Ours(Refusal::Identity(objection))).await);
    }
    handshaker.send(&proof).await?;
    let accepted = handshaker.receive().await?;
    if let Err(error) = dialer.accepted(&accepted) {
        // Only here has the refusing node proved that it knows the secret. Two nodes that refuse each other never get
        // this far, so both keep running apart.
        let dismissal = match &error {
            HandshakeError::Theirs(Refusal::Removed) => Some(Dismissal::Forgotten),
            HandshakeError::Theirs(Refusal::ForcedOut) => Some(Dismissal::Removed),
            HandshakeError::Theirs(Refusal::Identity(objection)) => objection.dismissal(),
            _ => None,
        };
        dismissal.into_iter().for_each(|dismissal| settings.witness.dismiss(dismissal));
        return Err(error.into());
    }
    Ok(handshaker.into_connection(hello, keys))
}

/// Why a node may not take part in the cluster, although it knows the secret.
fn exclusion(settings: &PeerSettings, hello: &Hello) -> Option<Refusal> {
    if settings.is_removed(&hello.node_id) {
        return Some(Refusal::Removed);
    }
    // A node without upgraded peers accepts the previous release, because it may be about to join such a cluster.
    let is_outdated = hello.level.0
        < settings.confirmed_level.load(Ordering::Relaxed).min(settings.highest_level.load(Ordering::Relaxed));
    is_outdated.then(|| Refusal::UpgradeConfirmed(format!("{}:{}", hello.host, hello.cluster_port)))
}

/// Performs the handshake on an inbound connection.
pub async fn accept(settings: &PeerSettings, stream: TcpStream) -> Result<Connection, DialError> {
    let result = timeout(settings.limits.handshake, accept_untimed(settings, stream)).await;
    let result = result.unwrap_or(Err(DialError::TimedOut));
    if matches!(result, Err(DialError::HandshakeError(_) | DialError::Frame(_))) {
        PeerStats::add(&settings.stats.handshakes_refused, 1);
    }
    result
}

async fn accept_untimed(settings: &PeerSettings, stream: TcpStream) -> Result<Connection, DialError> {
    let mut handshaker = Handshaker::new(settings, settings.tls.accept_node(prepared(stream)?).await?);
    let greeting = handshaker.receive().await?;
    let (acceptor, welcome) = match Acceptor::start(&settings.identity, settings.nonce(), &greeting) {
        Ok(started) => started,
        Err(error) => {
            let is_own_id = error == HandshakeError::Ours(Refusal::SameNode);
            settings.witness.has_met_own_id.fetch_or(is_own_id, Ordering::Relaxed);
            return Err(handshaker.refuse(error).await);
        }
    };
    if settings.witness.is_checking_itself.load(Ordering::Relaxed) {
        return Err(io::Error::from(io::ErrorKind::ConnectionRefused).into());
    }
    if settings.is_refused(&handshaker.stream) {
        return Err(handshaker.refuse(HandshakeError::Ours(Refusal::Protected)).await);
    }
    // The welcome names this node. Without a secret, that id would let the dialer pass as a member elsewhere.
    if settings.identity.secret.is_empty()
        && let Some(refusal) = admission::refusal(settings, acceptor.claimed(), false)
    {
        return Err(handshaker.refuse(HandshakeError::Ours(refusal)).await);
    }
    handshaker.send(&welcome).await?;
    let proof = handshaker.receive().await?;
    let (hello, keys, accepted) = match acceptor.proof(&proof) {
        Ok(proved) => proved,
        Err(error) => return Err(handshaker.refuse(error).await),
    };
    if let Some(refusal) = admission::refusal(settings, &hello, keys.is_some()) {
        return Err(handshaker.refuse(HandshakeError::Ours(refusal)).await);
    }
    if let Some(refusal) = exclusion(settings, &hello) {
        let refusal = if settings.is_forced_out(&hello.node_id) { Refusal::ForcedOut } else { refusal };
        return Err(handshaker.refuse(HandshakeError::Ours(refusal)).await);
    }
    // The source address is included, because a cloned machine may announce the same address as its original.
    let place = format!("{} {}:{}", handshaker.stream.tcp().peer_addr()?.ip(), hello.host, hello.cluster_port);
    let is_connected = settings.inbound.count(hello.node_id) > 0;
    if let Err(objection) = settings.witness.admit(hello.node_id, &hello.lineage, place, is_connected) {
        return Err(handshaker.refuse(HandshakeError::Ours(Refusal::Identity(objection))).await);
    }
    handshaker.send(&accepted).await?;
    settings.own_address.note(handshaker.stream.tcp().local_addr()?);
    Ok(handshaker.into_connection(hello, keys))
}

/// Sends one request to `address` over a new connection. This is for seeds, whose node ids are not yet known. `limit`
/// starts after the handshake, which has its own timeout.
pub async fn ask_address(
    settings: &Arc<PeerSettings>,
    address: &str,
    body: Vec<u8>,
    limit: Duration,
) -> Result<(Hello, Bytes), AskError> {
    let mut connection = dial(settings, address, None).await?;
    let answer = timeout(limit, ask_once(&mut connection, settings.limits.frame_bytes_max, body)).await;
    Ok((connection.hello, answer.map_err(|_| AskError::Late)?.ok_or(AskError::Lost)?))
}

async fn ask_once(connection: &mut Connection, bytes_max: usize, body: Vec<u8>) -> Option<Bytes> {
    let mut call = BytesMut::new();
    encode_into(&mut call, Kind::Call, 1, &body);
    connection.writer.write_all(&call).await.ok()?;
    let mut frames = FrameReader::new(bytes_max);
    loop {
        if let Some(frame) = frames.next(&mut connection.buffer).ok()? {
            return (frame.kind == Kind::Answer && frame.id == 1).then_some(frame.payload);
        }
        if connection.reader.read_buf(&frames, &mut connection.buffer).await.ok()? == 0 {
            return None;
        }
    }
}

/// Performs a handshake to learn which node is at `address`, and then closes the connection.
pub async fn identify(settings: &Arc<PeerSettings>, address: &str) -> Result<Hello, DialError> {
    Ok(dial(settings, address, None).await?.hello)
}

/// Sends and receives handshake frames, and rejects any frame above the handshake's size limit.
struct Handshaker {
    stream: Stream,
    buffer: BytesMut,
    reader: FrameReader,
}

fn prepared(stream: TcpStream) -> io::Result<TcpStream> {
    // Messages are small and sensitive to latency, so disable Nagle's algorithm.
    stream.set_nodelay(true)?;
    net::watch(&stream, KEEPALIVE)?;
    Ok(stream)
}

impl Handshaker {
    fn new(settings: &PeerSettings, stream: Stream) -> Handshaker {
        let reader = FrameReader::new(settings.limits.handshake_bytes_max);
        Handshaker { stream, buffer: BytesMut::with_capacity(512), reader }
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

    /// Sends our refusal to the peer. A failure to send it is ignored, because the connection is closing anyway.
    async fn refuse(&mut self, error: HandshakeError) -> DialError {
        if let HandshakeError::Ours(refusal) = &error {
            let sent = self.send(&refuse(refusal)).await;
            tracing::trace!(?sent, "refused a handshake");
        }
        DialError::HandshakeError(error)
    }
}
