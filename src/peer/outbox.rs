//! The send queue of one connection. Frames accumulate while a write is in progress, and then go out in one write.
//!
//! A frame that shares large buffers ([`Body::has_shared_pieces`]) is sent in chunks ([`Chunker`]), one after each
//! write of the other frames.
//!
//! # Invariants
//! - Frames are sent in the order in which they were pushed, each at most once. Only [unordered](Body::unordered)
//!   frames overtake chunked ones, unless those are [overtakable](Body::overtakable).
//! - `load` is the sum of the queued bytes, the bytes of the write in progress, and what [`Outbox::hold`] added and
//!   [`Outbox::release`] has not yet removed. Chunked frames and the frames behind them are counted separately, and do
//!   not block small frames.
//! - If a frame's *batch* is still the current one when the outbox closes, the frame has not reached the socket.
//! - The outbox is *gathering* from the moment a frame wakes the writer until the writer takes that frame. A frame
//!   pushed in that window needs no write of its own.
//! - Closing is permanent: nothing more can be pushed, and no task waits for capacity.

use super::chunks::{Chunker, Window};
use super::frame::{HEAD_BYTES, Kind, head};
use super::stream::Writer;
use crate::runtime::env::yield_to_ready;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::memory_budget::{BUDGETED_BYTES_MIN, Memory, Share};
use crate::util::codec::body::{Body, blob_bytes_min};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::sync::Notify;
use tokio::time::Instant;

/// A buffer that has grown beyond this size is freed after the write.
const BUFFER_BYTES_KEPT: usize = 1024 * 1024;

/// A frame that is ready to be queued. Its checksum is computed in advance, outside any lock.
pub struct OutgoingFrame {
    kind: Kind,
    id: u64,
    /// `None` for a chunked frame, because each chunk has its own header.
    head: Option<[u8; HEAD_BYTES]>,
    pub(super) body: Body,
    /// The share of the memory budget for the bytes that the body owns.
    share: Option<Share>,
}

impl OutgoingFrame {
    /// Creates a frame, and computes its header unless it will be chunked.
    pub fn new(kind: Kind, id: u64, body: Body) -> OutgoingFrame {
        let head = (!body.has_shared_pieces()).then(|| head(kind, id, &body));
        OutgoingFrame { kind, id, head, body, share: None }
    }

    /// Charges the body's own bytes to the memory budget until they are written, if they are large enough to count.
    pub fn counted(self, memory: &Arc<Memory>) -> OutgoingFrame {
        let bytes = self.body.own_len();
        let share = (bytes >= BUDGETED_BYTES_MIN).then(|| memory.holder(Lane::Replica).take(bytes as u64));
        OutgoingFrame { share, ..self }
    }
}

/// The frames of one write, in order. Headers and small bodies are copied into `flat`. Large bodies stay in
/// `large_parts`, each with the offset in `flat` at which it belongs.
#[derive(Default)]
struct QueuedFrames {
    flat: BytesMut,
    large_parts: Vec<(usize, Bytes)>,
    /// Chunked frames, and the frames that must not overtake them. They are sent after the rest of the batch.
    slow: VecDeque<Chunker>,
}

#[derive(Default)]
struct State {
    queued: QueuedFrames,
    queued_bytes: usize,
    /// The number of [slow frames](QueuedFrames::slow) that are not yet completely written, and must not be overtaken.
    slow: usize,
    window: Window,
    /// The number of batches that the writer has taken, which is also the number of the batch being gathered.
    batch: u64,
    writer_asleep: bool,
    closed: bool,
}

/// The size class of a frame, which determines when it must wait for capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    /// Waits only while too many small frames are queued.
    Short,
    /// Also waits while too many large frames are queued.
    Long,
}

/// The load that an unanswered call adds to its connection.
#[must_use]
#[derive(Debug)]
pub enum Hold {
    /// The call adds this many bytes.
    Counted(usize),
    /// The call is the one large call that is exempt.
    Spared,
}

/// The send queue of one connection. The module documentation lists its invariants.
#[derive(Default)]
pub struct Outbox {
    state: Mutex<State>,
    gathering: AtomicBool,
    load: AtomicUsize,
    /// The unwritten bytes of the [slow frames](QueuedFrames::slow).
    slow_load: AtomicUsize,
    /// Whether a large call is currently exempt from the load.
    has_exempt_call: AtomicBool,
    load_max: usize,
    bytes_max: usize,
    writer: Notify,
    room: Notify,
}

/// Why a frame was not queued. No part of it was or will be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotQueued {
    /// The connection is gone.
    Closed,
    /// Too many bytes are already queued.
    Full,
}

impl Outbox {
    /// An empty outbox. [`Outbox::room`] waits above `load_max`; above `bytes_max` unsent bytes nothing is queued.
    pub fn new(load_max: usize, bytes_max: usize) -> Outbox {
        Outbox { load_max, bytes_max, ..Outbox::default() }
    }

    /// Queues a frame and returns the number of its batch. The last accepted frame may take the queue over `bytes_max`.
    pub fn push(&self, frame: OutgoingFrame) -> Result<u64, NotQueued> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(NotQueued::Closed);
        }
        let OutgoingFrame { kind, id, head, body, mut share } = frame;
        let bytes = HEAD_BYTES + body.len();
        let head = head.filter(|_| state.slow == 0 || body.is_unordered());
        let queued_bytes = if head.is_some() { state.queued_bytes } else { self.slow_load.load(Ordering::Relaxed) };
        // Acknowledgements are exempt, because they are few and a lost one would stall the sender's chunks.
        if queued_bytes > self.bytes_max && kind != Kind::Chunk {
            return Err(NotQueued::Full);
        }
        match head {
            Some(head) => {
                state.queued_bytes += bytes;
                self.load.fetch_add(bytes, Ordering::Relaxed);
                state.queued.flat.extend_from_slice(&head);
                match body.short() {
                    Some(short) => state.queued.flat.extend_from_slice(short),
                    None => {
                        let offset = state.queued.flat.len();
                        let mut count = |part: Bytes| match &mut share {
                            Some(share) if part.len() >= BUDGETED_BYTES_MIN => {
                                share.part(part.len() as u64).cover(part)
                            }
                            _ => part,
                        };
                        state
                            .queued
                            .large_parts
                            .extend(body.into_parts().into_iter().map(|part| (offset, count(part))));
                    }
                }
            }
            None => {
                self.slow_load.fetch_add(bytes, Ordering::Relaxed);
                state.slow += usize::from(!body.is_overtakable());
                state.queued.slow.push_back(Chunker::new(kind, id, body));
            }
        }
        if std::mem::take(&mut state.writer_asleep) {
            self.gathering.store(true, Ordering::Relaxed);
            self.writer.notify_one();
        }
        Ok(state.batch)
    }

    /// Queues the acknowledgement of a received chunk.
    pub fn push_ack(&self, id: u64) {
        // Refused only when the connection is gone.
        let _ = self.push(OutgoingFrame::new(Kind::Chunk, id, Body::default().unordered()));
    }

    /// Records that the peer has acknowledged a chunk of the frame with this id.
    pub fn ack(&self, id: u64) {
        let mut state = self.state.lock();
        state.window.acked(id, Instant::now());
        if std::mem::take(&mut state.writer_asleep) {
            self.writer.notify_one();
        }
    }

    /// Whether the writer has been woken but has not yet taken its batch.
    pub fn is_gathering(&self) -> bool {
        self.gathering.load(Ordering::Relaxed)
    }

    /// The bytes that are queued or being written, plus those of unanswered calls.
    pub fn load(&self) -> usize {
        self.load.load(Ordering::Relaxed) + self.slow_load.load(Ordering::Relaxed)
    }

    /// The bytes that are queued or being written.
    pub fn unsent_bytes(&self) -> usize {
        self.state.lock().queued_bytes + self.slow_load.load(Ordering::Relaxed)
    }

    /// Adds a call to the load until it is released. One large call at a time is exempt, because it would otherwise
    /// stop all further reads from the connection.
    pub fn hold(&self, bytes: usize) -> Hold {
        if bytes >= blob_bytes_min() && !self.has_exempt_call.swap(true, Ordering::AcqRel) {
            return Hold::Spared;
        }
        self.load.fetch_add(bytes, Ordering::Relaxed);
        Hold::Counted(bytes)
    }

    /// Ends a [`Outbox::hold`].
    pub fn release(&self, hold: Hold) {
        match hold {
            Hold::Spared => self.has_exempt_call.store(false, Ordering::Release),
            Hold::Counted(bytes) => self.reduce_load(&self.load, bytes),
        }
    }

    fn reduce_load(&self, load: &AtomicUsize, bytes: usize) {
        let before = load.fetch_sub(bytes, Ordering::AcqRel);
        if before > self.load_max && before - bytes <= self.load_max {
            self.room.notify_waiters();
        }
    }

    /// Whether the load that applies to this size class is within `load_max`.
    pub fn has_room(&self, what: Size) -> bool {
        let slow = if what == Size::Long { self.slow_load.load(Ordering::Relaxed) } else { 0 };
        self.load.load(Ordering::Relaxed).max(slow) <= self.load_max
    }

    /// Waits until the outbox [has room](Outbox::has_room), or closes.
    pub async fn room(&self, what: Size) {
        if !self.has_room(what) {
            self.wait_for(|outbox| outbox.has_room(what)).await;
        }
    }

    /// Waits until the outbox is closed.
    pub async fn closed(&self) {
        self.wait_for(|_| false).await;
    }

    async fn wait_for(&self, enough: impl Fn(&Outbox) -> bool) {
        loop {
            let mut notified = std::pin::pin!(self.room.notified());
            notified.as_mut().enable();
            if enough(self) || self.state.lock().closed {
                return;
            }
            notified.await;
        }
    }

    /// Closes the outbox and drops the queued frames. Returns the number of the first batch that was never sent.
    pub fn close(&self) -> u64 {
        let mut state = self.state.lock();
        state.closed = true;
        state.queued = QueuedFrames::default();
        let batch = state.batch;
        drop(state);
        self.room.notify_waiters();
        self.writer.notify_one();
        batch
    }

    /// Writes batches to `stream` until a write fails or the outbox closes. At most one chunk follows each batch.
    pub async fn write_out(self: Arc<Outbox>, mut stream: Writer) -> io::Result<()> {
        let (mut batch, mut slow) = (QueuedFrames::default(), VecDeque::new());
        while let Some(may_send_chunk) = self.take(&mut batch, !slow.is_empty()).await {
            slow.append(&mut batch.slow);
            self.write_batch(&mut batch, &mut stream).await?;
            if let Some(frame) = slow.front_mut().filter(|_| may_send_chunk)
                && self.write_chunk(frame, &mut stream).await?
            {
                slow.pop_front();
            }
        }
        Ok(())
    }

    async fn write_batch(&self, batch: &mut QueuedFrames, stream: &mut Writer) -> io::Result<()> {
        let mut written = 0;
        for (offset, body) in batch.large_parts.drain(..) {
            stream.write_all(&batch.flat[written..offset]).await?;
            stream.write_all(&body).await?;
            self.sent(offset - written + body.len());
            written = offset;
        }
        let rest = batch.flat.len() - written;
        if rest > 0 {
            stream.write_all(&batch.flat[written..]).await?;
            self.sent(rest);
        }
        batch.flat.clear();
        if batch.flat.capacity() > BUFFER_BYTES_KEPT {
            batch.flat = BytesMut::new();
        }
        Ok(())
    }

    /// Writes the next chunk, and returns whether it was the last.
    async fn write_chunk(&self, frame: &mut Chunker, stream: &mut Writer) -> io::Result<bool> {
        let (before, chunk, is_last) = frame.next_chunk();
        // Count the chunk first, because its acknowledgement may arrive before the write returns.
        self.state.lock().window.sent(frame.id, is_last, Instant::now());
        stream.write_all(&before).await?;
        stream.write_all(&chunk).await?;
        self.state.lock().slow -= usize::from(is_last && frame.keeps_order);
        self.reduce_load(&self.slow_load, chunk.len() + if is_last { HEAD_BYTES } else { 0 });
        Ok(is_last)
    }

    /// Waits until a frame is queued or a chunk may be sent, and swaps the queued frames into the empty `batch`.
    /// Returns whether a chunk may be sent, or `None` if the outbox is closed.
    async fn take(&self, batch: &mut QueuedFrames, has_chunks: bool) -> Option<bool> {
        loop {
            {
                let mut state = self.state.lock();
                if state.closed {
                    return None;
                }
                let may_send_chunk = state.window.is_open();
                if may_send_chunk && has_chunks || !state.queued.flat.is_empty() || !state.queued.slow.is_empty() {
                    self.gathering.store(false, Ordering::Relaxed);
                    std::mem::swap(&mut state.queued, batch);
                    state.batch += 1;
                    return Some(may_send_chunk);
                }
                state.writer_asleep = true;
            }
            self.writer.notified().await;
            // Let ready tasks run first, so that their frames join this write.
            yield_to_ready().await;
        }
    }

    fn sent(&self, bytes: usize) {
        self.state.lock().queued_bytes -= bytes;
        self.reduce_load(&self.load, bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(bytes: usize) -> OutgoingFrame {
        OutgoingFrame::new(Kind::Call, 1, vec![0; bytes].into())
    }

    fn long() -> OutgoingFrame {
        let mut body = Body::default();
        body.put_bytes(&vec![0; blob_bytes_min()].into());
        OutgoingFrame::new(Kind::Call, 2, body)
    }

    #[test]
    fn full_or_closed_outbox_rejects_frames() {
        let outbox = Outbox::new(10, 100);
        assert_eq!(outbox.push(frame(200)), Ok(0));
        assert_eq!(outbox.push(frame(0)), Err(NotQueued::Full));
        assert_eq!(outbox.load(), 217);
        assert_eq!(outbox.close(), 0);
        assert_eq!(outbox.push(frame(0)), Err(NotQueued::Closed));
    }

    #[test]
    fn large_frame_blocks_ordered_frames_but_not_unordered_ones() {
        let outbox = Outbox::new(200, 200);
        assert_eq!(outbox.push(long()), Ok(0));
        assert_eq!((outbox.has_room(Size::Short), outbox.has_room(Size::Long)), (true, false));
        assert_eq!(outbox.push(long()), Err(NotQueued::Full));
        assert_eq!(outbox.push(frame(0)), Err(NotQueued::Full), "an ordered frame waits for the large one");
        let unordered = |bytes: usize| OutgoingFrame::new(Kind::Call, 3, Body::from(vec![0; bytes]).unordered());
        assert_eq!(outbox.push(unordered(300)), Ok(0));
        assert!(!outbox.has_room(Size::Short));
        assert_eq!(outbox.push(unordered(0)), Err(NotQueued::Full));
    }

    #[test]
    fn one_large_call_is_exempt_from_the_load() {
        let outbox = Outbox::new(10, 100);
        let first = outbox.hold(blob_bytes_min());
        assert!(outbox.has_room(Size::Short));
        let second = outbox.hold(blob_bytes_min());
        assert!(!outbox.has_room(Size::Short));
        outbox.release(first);
        outbox.release(second);
        assert!(outbox.has_room(Size::Short) && matches!(outbox.hold(blob_bytes_min()), Hold::Spared));
    }

    #[tokio::test]
    async fn waiter_wakes_when_a_hold_is_released_or_the_outbox_closes() {
        let outbox = Outbox::new(10, 100);
        let hold = outbox.hold(11);
        let first = async { tokio::join!(outbox.room(Size::Short), async { outbox.release(hold) }) };
        tokio::time::timeout(std::time::Duration::from_secs(1), first).await.unwrap();
        let _hold = outbox.hold(100);
        let second = async { tokio::join!(outbox.room(Size::Short), outbox.closed(), async { outbox.close() }) };
        tokio::time::timeout(std::time::Duration::from_secs(1), second).await.unwrap();
    }
}
