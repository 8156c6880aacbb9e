//! The write side of a client connection, which buffers replies and pushed messages on their way to the socket.
//!
//! # Contract
//! - Everything is sent in the order in which it was added.
//! - Pushed messages ([`crate::session::push_queue`]) are written between batches of replies, and also before a reply
//!   that requests it.
//! - A large reply is encoded incrementally, one write's worth at a time.

use super::ended::Ended;
use super::progress::Progress;
use crate::command::Server;
use crate::command::run::batch::ClientReply;
use crate::runtime::env::yield_to_ready;
use crate::runtime::tls::stream::Stream;
use crate::session::client::Client;
use crate::util::codec::body::Body;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

/// The output is flushed when it reaches this size, and at the end of each batch.
const WRITE_AT_BYTES: usize = 1024 * 1024;

/// A reply buffer that grew beyond this is not kept.
const KEPT_BYTES: usize = 64 * 1024;

/// The time allowed for the last write to a closing connection.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// The maximum size of the replies in that last write.
const PARTING_BYTES_MAX: usize = 8 * 1024 * 1024;

/// How often a blocked write checks the output buffer limit.
const LIMIT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A client that accepts no bytes for this long is counted as not reading.
const UNREAD_AFTER: Duration = Duration::from_secs(5);

/// One connection's write side.
pub(super) struct ReplyWriter {
    /// The socket, which the connection also reads from.
    pub stream: Stream,
    client: Arc<Client>,
    server: Arc<Server>,
    output: Body,
    /// The weight of the pushed messages in `output`.
    taken: usize,
    /// Whether to yield before writing, so that the replies of all ready connections go out together and a program with
    /// many connections wakes only once. It is off with several I/O threads, where each yield would wake another
    /// thread.
    yields_before_write: bool,
    /// Whether the last batch was woken together with others, by a commit or a peer, which makes that yield needless.
    pub is_in_step: bool,
    /// Whether the current reply is only partly encoded, and so holds more memory than `output`.
    is_unfinished: bool,
    /// Tracks how fast the client reads large replies.
    progress: Progress,
}

impl ReplyWriter {
    pub(super) fn new(stream: Stream, client: Arc<Client>, server: Arc<Server>) -> ReplyWriter {
        ReplyWriter {
            stream,
            client,
            output: Body::default(),
            taken: 0,
            is_unfinished: false,
            is_in_step: false,
            yields_before_write: server.config.load().io_threads <= 1,
            progress: Progress::new(server.coordinator.memory.clone()),
            server,
        }
    }

    /// Writes replies and returns their size in bytes. Pending pushed messages follow them unless `closing` is set.
    pub(super) async fn write(&mut self, answers: Vec<ClientReply>, closing: bool) -> Result<usize, Ended> {
        let mut bytes = 0;
        for ClientReply { reply, protocol, after } in answers {
            if after > 0 {
                self.hand_over(after).await?;
            }
            let mut place = Some(0);
            while let Some(from) = place {
                let before = self.output.len();
                place = reply.encode_from(from, WRITE_AT_BYTES, protocol, &mut self.output);
                bytes += self.output.len() - before;
                // The rest of a large reply is encoded after this part has been written.
                self.is_unfinished = place.is_some();
                if self.output.len() >= WRITE_AT_BYTES {
                    self.flush().await?;
                }
            }
            // Free the reply now, so that only the unwritten output keeps large values alive.
            drop(reply);
        }
        if self.client.has_pushed() && !closing {
            self.hand_over_all().await?;
        }
        if self.yields_before_write && !self.is_in_step && !self.output.is_empty() {
            yield_to_ready().await;
        }
        self.flush().await?;
        Ok(bytes)
    }

    /// Makes a brief attempt to write the last replies. The client may have disconnected or stopped reading.
    pub(super) async fn part(&mut self, answers: &[ClientReply]) {
        let mut out = Body::default();
        // Limit the size, because the socket could not accept more before the timeout.
        for answer in answers {
            if answer.reply.encode_from(0, PARTING_BYTES_MAX, answer.protocol, &mut out).is_some() {
                break;
            }
        }
        if !out.is_broken_off() {
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, write_all(&mut self.stream, &out, &self.progress)).await;
        }
    }

    /// Closes the connection. A TLS client is sent `close_notify`, so that it sees a clean shutdown.
    pub(super) async fn close(&mut self) {
        // The client may already have disconnected.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.stream.shutdown()).await;
    }

    /// Writes all messages that have been pushed so far.
    pub(super) async fn hand_over_all(&mut self) -> Result<(), Ended> {
        self.client.looked();
        // Later messages wait until the connection has checked for requests.
        let pushed = self.client.push_queue.pushed();
        self.hand_over(pushed).await?;
        self.flush().await
    }

    /// Moves the pushed messages with a sequence number below `pushed` to the output, and flushes it whenever it fills.
    async fn hand_over(&mut self, pushed: u64) -> Result<(), Ended> {
        loop {
            let taken = self.client.push_queue.take(pushed, WRITE_AT_BYTES, &mut self.output);
            if taken == 0 {
                return Ok(());
            }
            self.taken += taken;
            if self.output.len() >= WRITE_AT_BYTES {
                self.flush().await?;
            }
        }
    }

    async fn flush(&mut self) -> Result<(), Ended> {
        if self.output.is_broken_off() {
            return Err(Ended::Unreadable);
        }
        if self.output.is_empty() {
            return Ok(());
        }
        let is_large = self.output.has_shared_pieces() || self.is_unfinished;
        if is_large {
            self.progress.begin();
        }
        {
            let mut writing = pin!(write_all(&mut self.stream, &self.output, &self.progress));
            match poll_fn(|context| Poll::Ready(writing.as_mut().poll(context))).await {
                Poll::Ready(written) => written?,
                Poll::Pending => tokio::select! {
                    biased;
                    written = writing => written?,
                    () = self.client.killed() => return Err(Ended::Asked),
                    () = overdue(&self.client, &self.server, &self.progress, self.taken > 0) => return Err(Ended::Overdue),
                    () = self.progress.stalled(), if is_large => return Err(Ended::InTheWay),
                },
            }
        }
        if self.taken > 0 {
            self.client.push_queue.written(std::mem::take(&mut self.taken));
        }
        self.server.stats.writes.add(1);
        self.server.stats.bytes_out.add(self.output.len() as u64);
        self.output.clear();
        if self.output.end().capacity() > KEPT_BYTES {
            self.output = Body::default();
        }
        self.client.reply_room_bytes.store(self.output.end().capacity(), std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }
}

/// Monitors a blocked write, and counts the client as not reading if it makes no progress. If the write contains pushed
/// messages (`is_pushed`), this returns once the client exceeds its output buffer limit.
async fn overdue(client: &Client, server: &Server, progress: &Progress, is_pushed: bool) {
    let (mut since, mut moved, mut unread) = (Instant::now(), progress.moved_bytes(), None);
    while !is_pushed || !client.push_queue.is_overdue(&server.config.load().output_limits.pubsub) {
        tokio::time::sleep(LIMIT_CHECK_INTERVAL).await;
        if progress.moved_bytes() != moved {
            (since, moved, unread) = (Instant::now(), progress.moved_bytes(), None);
        } else if unread.is_none() && since.elapsed() >= UNREAD_AFTER {
            let (counted, is_first) = server.stats.leave_unread();
            unread = Some(counted);
            // Log only the first such client, to avoid flooding the log.
            if is_first {
                tracing::warn!(
                    id = client.id,
                    address = client.address,
                    "a client has not read its replies for {UNREAD_AFTER:?}; check the client, or close it with \
                     CLIENT KILL; INFO counts such clients in clients_not_reading"
                );
            }
        }
    }
    server.stats.slow_subscribers.add(1);
}

/// Writes all of `output`, using vectored writes if it has several parts.
async fn write_all(stream: &mut Stream, output: &Body, progress: &Progress) -> io::Result<()> {
    if let Some(short) = output.short() {
        stream.write_all(short).await?;
        return stream.flush().await;
    }
    let mut parts: Vec<IoSlice> = output.parts().filter(|part| !part.is_empty()).map(IoSlice::new).collect();
    let mut left = &mut parts[..];
    while !left.is_empty() {
        match stream.write_vectored(left).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => {
                progress.moved(written);
                IoSlice::advance_slices(&mut left, written);
            }
        }
    }
    stream.flush().await
}
