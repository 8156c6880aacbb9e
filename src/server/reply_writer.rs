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
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

/// Replies are written when they have grown to so many bytes, and at the end of a batch.
const WRITE_AT_BYTES: usize = 1024 * 1024;

/// A reply buffer that grew beyond this is not kept.
const KEPT_BYTES: usize = 64 * 1024;

/// How long answers may take to leave when the connection ends in a command that waits.
const FAREWELL: Duration = Duration::from_millis(100);

/// The most that is encoded of such answers.
const PARTING_BYTES_MAX: usize = 8 * 1024 * 1024;

/// How often a connection that cannot write looks whether that is too much for too long.
const LIMIT_CHECK: Duration = Duration::from_millis(500);

/// A client that has taken nothing for so long does not read.
const UNREAD_AFTER: Duration = Duration::from_secs(5);

/// One connection's write side.
pub(super) struct ReplyWriter {
    /// Also what is read from.
    pub stream: Stream,
    client: Arc<Client>,
    server: Arc<Server>,
    output: Body,
    /// What of the output others left for the client, by its weight.
    taken: usize,
    /// Answers to all who have asked by now leave together: a program with many connections wakes up once for them. Where more
    /// threads serve, each who waits would wake another thread.
    waits_for_others: bool,
    /// The answer that is being written holds on to more than the output.
    is_unfinished: bool,
    /// How the client reads large answers.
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
            waits_for_others: server.config.load().io_threads == 1,
            progress: Progress::new(server.coordinator.memory.clone()),
            server,
        }
    }

    /// Writes answers; gives their bytes. `closing`: what others have left is of no use any more.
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
                // Of a long reply the rest is made once this is written.
                self.is_unfinished = place.is_some();
                if self.output.len() >= WRITE_AT_BYTES {
                    self.flush().await?;
                }
            }
            // Only what is still to be written holds large values.
            drop(reply);
        }
        if self.client.has_pushed() && !closing {
            self.hand_over_all().await?;
        }
        if self.waits_for_others && !self.output.is_empty() {
            yield_to_ready().await;
        }
        self.flush().await?;
        Ok(bytes)
    }

    /// Writes what the socket still takes: the client may be gone, or may not read.
    pub(super) async fn part(&mut self, answers: &[ClientReply]) {
        let mut out = Body::default();
        // No socket takes more in the time that is left.
        for answer in answers {
            if answer.reply.encode_from(0, PARTING_BYTES_MAX, answer.protocol, &mut out).is_some() {
                break;
            }
        }
        if !out.is_broken_off() {
            let _ = tokio::time::timeout(FAREWELL, write_all(&mut self.stream, &out, &self.progress)).await;
        }
    }

    /// Ends the connection. By TLS the client is told that it was no accident.
    pub(super) async fn close(mut self) {
        if self.stream.is_tls() {
            // It may have gone already.
            let _ = tokio::time::timeout(FAREWELL, self.stream.shutdown()).await;
        }
    }

    /// Writes what others have left by now.
    pub(super) async fn hand_over_all(&mut self) -> Result<(), Ended> {
        self.client.looked();
        // What comes meanwhile has to wait until requests were looked for.
        let come = self.client.push_queue.pushed();
        self.hand_over(come).await?;
        self.flush().await
    }

    /// Puts what others left before so many had come into the output, and writes when that grows.
    async fn hand_over(&mut self, come: u64) -> Result<(), Ended> {
        loop {
            let taken = self.client.push_queue.take(come, WRITE_AT_BYTES, &mut self.output);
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
        let written = tokio::select! {
            biased;
            written = write_all(&mut self.stream, &self.output, &self.progress) => written,
            () = self.client.killed() => return Err(Ended::Asked),
            () = overdue(&self.client, &self.server, &self.progress, self.taken > 0) => return Err(Ended::Overdue),
            () = self.progress.stalled(), if is_large => return Err(Ended::InTheWay),
        };
        written?;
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

/// Runs while a write waits for the client, and counts it among those that do not read. Ends when the client has let too much lie
/// for too long of what others sent it (`is_pushed`), though nothing more comes.
async fn overdue(client: &Client, server: &Server, progress: &Progress, is_pushed: bool) {
    let (mut since, mut moved, mut unread) = (Instant::now(), progress.moved_bytes(), None);
    while !is_pushed || !client.push_queue.is_overdue(&server.config.load().output_limits.pubsub) {
        tokio::time::sleep(LIMIT_CHECK).await;
        if progress.moved_bytes() != moved {
            (since, moved, unread) = (Instant::now(), progress.moved_bytes(), None);
        } else if unread.is_none() && since.elapsed() >= UNREAD_AFTER {
            let (counted, is_first) = server.stats.leave_unread();
            unread = Some(counted);
            // One line, however many there are.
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

/// Writes everything. What is kept apart leaves in one write with what goes before it.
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
