//! The listener for other nodes: accepts their connections, dispatches their requests and sends the responses.
//!
//! # Invariants
//! - Nothing reaches the [`Service`] before the handshake.
//! - One connection's unanswered calls (each counted as its length plus a small overhead) and unsent responses take at
//!   most `Limits::load_bytes_max` plus one read. Beyond `Limits::queue_bytes_max` of unsent bytes plus one frame of
//!   the maximum size, responses are dropped and the caller's request times out. A call that has a share of the memory
//!   budget counts for at most [`BUDGETED_CALL_WEIGHT_MAX`].
//! - A connection is closed if a large frame stalls partway for `Limits::silence`.
//! - When a node connects with a new incarnation, the connections of its other incarnations are closed.

use super::chunks::chunk_bytes;
use super::dial::{Connection, DialError, accept};
use super::frame::{BULK_MARK, FrameError, FrameReader, HEAD_BYTES, Kind, PROGRESS_INTERVAL, PROGRESS_MAX};
use super::handshake::{HandshakeError, Hello, Refusal};
use super::inbound_connections::InboundConnections;
use super::long_frames::LongFrames;
use super::outbox::{Hold, NotQueued, Outbox, OutgoingFrame, Size};
use super::settings::{PeerSettings, PeerStats};
use super::stream::Reader;
use crate::domain::causality::NodeId;
use crate::runtime::env::net::{TcpListener, TcpStream};
use crate::runtime::env::wall_ms;
use crate::runtime::memory_budget::Share;
use crate::runtime::memory_budget::policy::Lane;
use crate::util::codec::body::Body;
use bytes::{Bytes, BytesMut};
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Once};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The overhead charged for each unanswered call, so that many empty calls also reach the limit.
const CALL_WEIGHT_BYTES: usize = 1024;
/// The most that is charged for a call whose bytes already count against the memory budget. Two huge calls would
/// otherwise stop this node from reading the caller's heartbeats until it has stored one of them.
const BUDGETED_CALL_WEIGHT_MAX: usize = 2 << 20;
/// The pause after `accept` fails, which usually means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The size above which a response with copies is sent in chunks.
fn unchunked_bytes_max() -> usize {
    16 * chunk_bytes()
}

/// Handles the messages that the listener receives. Its methods run on the connection's task and must not block.
pub trait Service: Send + Sync + 'static {
    /// Handles a call. `body` keeps its read buffer alive, so copy any data that you keep. The response may be sent
    /// later from any thread.
    fn call(&self, from: NodeId, body: Bytes, answer: Responder);
    /// Handles a one-way message. These have no backpressure, so the service must process or drop them.
    fn tell(&self, from: NodeId, body: Bytes);
    /// Called after a node has authenticated, and before its first message.
    fn greeted(&self, hello: &Hello);
}

/// Sends the response to one call. If it is dropped unused, the call times out at the caller.
pub struct Responder {
    settings: Arc<PeerSettings>,
    outbox: Arc<Outbox>,
    id: u64,
    hold: Option<Hold>,
    /// The call's share of the memory budget, which is held until the response is sent.
    _memory: Option<Share>,
}

impl Responder {
    /// Runs work that may outlast the caller's timeout, and reports progress so that the caller keeps waiting, for at
    /// most [`PROGRESS_MAX`] and only while the disk has not stalled. The work must bound its own memory.
    pub async fn with_progress<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        for _ in 0..PROGRESS_MAX.as_millis() / PROGRESS_INTERVAL.as_millis() {
            if let Ok(result) = timeout(PROGRESS_INTERVAL, &mut work).await {
                return result;
            }
            // The work may be waiting for a later frame of this connection, such as the release of a lock.
            self.release();
            self._memory = None;
            if self.settings.withholds_progress.load(Relaxed) {
                continue;
            }
            // If the queue is full, the call times out.
            let _ = self.outbox.push(OutgoingFrame::new(Kind::Progress, self.id, Body::default().unordered()));
        }
        work.await
    }

    /// Sends the response without blocking. It is discarded if the connection has closed.
    pub fn send(self, body: impl Into<Body>) {
        // Responses carry the id of their call, so their order does not matter.
        let body = body.into().unordered();
        let fits = body.len() < self.settings.limits.frame_bytes_max - HEAD_BYTES;
        let frame = || OutgoingFrame::new(Kind::Answer, self.id, body).counted(&self.settings.memory);
        let pushed = if fits { self.outbox.push(frame()) } else { Err(NotQueued::Full) };
        if pushed == Err(NotQueued::Full) {
            PeerStats::add(&self.settings.stats.answers_dropped, 1);
        }
    }

    /// Sends a response with replica data, which may be very large. Large responses are chunked and sent one at a time,
    /// because they would otherwise delay all other responses and crowd them out of the queue. Waits until the earlier
    /// ones have drained or the connection closes.
    pub async fn send_copies(mut self, copies: Vec<u8>) {
        if copies.len() <= unchunked_bytes_max() {
            return self.send(copies);
        }
        let (share, mut body) = (self.settings.memory.holder(Lane::Replica).take(copies.len() as u64), Body::default());
        body.put(&share.cover(copies.into()));
        // Release the call's load first. An overloaded connection is not read, so the earlier responses would never
        // receive their chunk acknowledgements.
        self.release();
        self.outbox.room(Size::Long).await;
        self.send(body);
    }

    /// Removes the call from the connection's load.
    fn release(&mut self) {
        self.hold.take().into_iter().for_each(|hold| self.outbox.release(hold));
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.release();
    }
}

/// Serves every node that connects to `listener` and passes the handshake. It runs until the future is dropped, which
/// closes the listener and every connection.
pub async fn serve(listener: TcpListener, settings: Arc<PeerSettings>, service: Arc<dyn Service>) {
    let handshakes = Arc::new(Semaphore::new(settings.limits.handshakes_max));
    let shared =
        Arc::new(ListenerState { settings, service, old_release_warning: Once::new(), no_secret_warning: Once::new() });
    let mut connections = JoinSet::new();
    loop {
        let Ok(permit) = handshakes.clone().acquire_owned().await else { return };
        let stream = loop {
            tokio::select! {
                biased;
                Some(ended) = connections.join_next() => if let Err(error) = ended {
                    tracing::error!("a connection from another node ended because of a bug in this node: {error}");
                },
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => break stream,
                    Err(error) => {
                        tracing::warn!("cannot accept a connection from another node: {error}; will retry; if there are too many \
                             open files, raise ulimit -n");
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                    }
                },
            }
        };
        connections.spawn(shared.clone().accept_one(shared.settings.inbound.next_number(), stream, permit));
    }
}

struct ListenerState {
    settings: Arc<PeerSettings>,
    service: Arc<dyn Service>,
    old_release_warning: Once,
    no_secret_warning: Once,
}

impl ListenerState {
    async fn accept_one(self: Arc<ListenerState>, number: u64, stream: TcpStream, permit: OwnedSemaphorePermit) {
        match accept(&self.settings, stream).await {
            Ok(line) => {
                drop(permit);
                self.serve_one(number, line).await;
            }
            // The outdated node cannot tell its operator which release to install, so this node logs that. Warn only
            // once, because the outdated node keeps retrying and is not authenticated.
            Err(DialError::HandshakeError(HandshakeError::Ours(
                refusal @ (Refusal::OldRelease(_) | Refusal::UpgradeConfirmed(_)),
            ))) => {
                self.old_release_warning.call_once(|| tracing::warn!("refused a connection: {refusal}"));
            }
            // The remedy lies with this node, and a node of the previous release cannot decode this refusal.
            Err(DialError::HandshakeError(HandshakeError::Ours(refusal @ Refusal::NoSecret))) => {
                self.no_secret_warning.call_once(|| tracing::warn!("refused a connection: {refusal}"));
            }
            // Any host could flood the log with this. Refusals are counted, and the dialing node logs the failure.
            Err(error) => tracing::debug!("a handshake failed: {error}"),
        }
    }

    async fn serve_one(self: Arc<ListenerState>, number: u64, line: Connection) {
        let limits = &self.settings.limits;
        // A dropped response costs its caller a timeout, so one large response must not fill the queue.
        let outbox = Arc::new(Outbox::new(limits.load_bytes_max, limits.queue_bytes_max + limits.frame_bytes_max));
        let (inbound, hello) = (&self.settings.inbound, &line.hello);
        inbound.add(hello.node_id, hello.start_number, hello.lineage.current(), number, outbox.clone(), wall_ms());
        let _registered = InboundGuard { inbound, hello, number };
        self.service.greeted(hello);
        let mut writer = JoinSet::new();
        writer.spawn(outbox.clone().write_out(line.writer));
        tokio::select! {
            biased;
            () = outbox.closed() => {}
            _ = writer.join_next() => {}
            () = self.read(hello, line.reader, line.buffer, &outbox) => {}
        }
    }

    async fn read(&self, hello: &Hello, mut read: Reader, mut buffer: BytesMut, outbox: &Arc<Outbox>) {
        let from = hello.node_id;
        let mut reader = FrameReader::new(self.settings.limits.frame_bytes_max);
        let mut long_frames = LongFrames::new(self.settings.memory.clone(), outbox.clone());
        let had_contact = self.settings.inbound.contact_flag(from);
        loop {
            had_contact.store(true, Relaxed);
            if let Err(error) = self.dispatch(hello, &mut reader, &mut buffer, &mut long_frames, outbox).await {
                PeerStats::add(&self.settings.stats.frames_corrupt, 1);
                tracing::warn!(peer = %from, "closing the peer's link: {error}");
                return;
            }
            outbox.room(Size::Short).await;
            let read = read.read_buf(&reader, &mut buffer);
            let read = match long_frames.awaits_more() {
                // A stalled frame holds memory that others may be waiting for.
                true => timeout(self.settings.limits.silence, read).await.unwrap_or(Ok(0)),
                false => read.await,
            };
            match read {
                Ok(1..) => {}
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    PeerStats::add(&self.settings.stats.frames_corrupt, 1);
                    tracing::warn!(peer = %from, "closing the peer's link: {error}");
                    return;
                }
                Ok(0) | Err(_) => return,
            }
        }
    }

    async fn dispatch(
        &self,
        hello: &Hello,
        reader: &mut FrameReader,
        buffer: &mut BytesMut,
        long_frames: &mut LongFrames,
        outbox: &Arc<Outbox>,
    ) -> Result<(), FrameError> {
        let from = hello.node_id;
        while let Some(frame) = reader.next(buffer)? {
            PeerStats::add(&self.settings.stats.frames_in, 1);
            match frame.kind {
                Kind::Call => {
                    let (settings, outbox, _memory) =
                        (self.settings.clone(), outbox.clone(), long_frames.whole(&frame));
                    let weight_max = _memory.as_ref().map_or(usize::MAX, |_| BUDGETED_CALL_WEIGHT_MAX);
                    let hold = Some(outbox.hold(frame.payload.len().min(weight_max) + CALL_WEIGHT_BYTES));
                    let answer = Responder { settings, outbox, id: frame.id, hold, _memory };
                    self.service.call(from, frame.payload, answer);
                }
                Kind::Tell if frame.id == BULK_MARK => self.settings.inbound.mark_as_bulk(outbox),
                Kind::Tell => self.service.tell(from, frame.payload),
                Kind::Chunk if frame.is_ack() => outbox.ack(frame.id),
                Kind::Chunk => long_frames.chunk(frame.id, reader.whole_bytes()),
                Kind::Answer | Kind::Handshake | Kind::Progress => return Err(FrameError::Kind),
            }
            outbox.room(Size::Short).await;
        }
        Ok(())
    }
}

/// Unregisters a connection and closes its outbox when it is dropped.
struct InboundGuard<'a> {
    inbound: &'a InboundConnections,
    hello: &'a Hello,
    number: u64,
}

impl Drop for InboundGuard<'_> {
    fn drop(&mut self) {
        self.inbound.remove(self.hello.node_id, self.hello.start_number, self.number);
    }
}
