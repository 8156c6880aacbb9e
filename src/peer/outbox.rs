//! The send queue of one connection. Frames accumulate while a write is in progress, and then go out in one write.
//!
//! A frame that shares large buffers ([`Body::has_shared_pieces`]) is sent in chunks ([`Chunker`]), one after each write of the
//! other frames.
//!
//! # Invariants
//! - Frames are sent in the order in which they were pushed, each at most once. Only [unordered](Body::unordered)
//!   frames overtake chunked ones.
//! - `load` is the sum of the queued bytes, the bytes of the write in progress, and what [`Outbox::hold`] added and
//!   [`Outbox::release`] has not yet removed. Chunked frames and the frames behind them are counted separately, and do
//!   not block small frames.
//! - If a frame's *batch* is still the current one when the outbox closes, the frame has not reached the socket.
//! - The outbox is *gathering* from the moment a frame wakes the writer until the writer takes that frame. A frame
//!   pushed in that window needs no write of its own.
//! - Closing is permanent: nothing more can be pushed, and no task waits for capacity.

use super::chunks::{CHUNKS_UNACKED_MAX, Chunker};
use super::frame::{HEAD_BYTES, Kind, head};
use super::settings::PeerStats;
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

/// A buffer that grew beyond this is given back after the write.
const BUFFER_BYTES_KEPT: usize = 1024 * 1024;

/// A frame to be queued, its checksum reckoned before any lock is held.
pub struct OutgoingFrame {
    kind: Kind,
    id: u64,
    /// None where the frame goes in chunks, which have their own.
    head: Option<[u8; HEAD_BYTES]>,
    pub(super) body: Body,
    /// Of what is long in the body and not shared.
    share: Option<Share>,
}

impl OutgoingFrame {
    /// A frame of this body.
    pub fn new(kind: Kind, id: u64, body: Body) -> OutgoingFrame {
        let head = (!body.has_shared_pieces()).then(|| head(kind, id, &body));
        OutgoingFrame { kind, id, head, body, share: None }
    }

    /// The same frame. What is long in it and not shared counts until it is written.
    pub fn counted(self, memory: &Arc<Memory>) -> OutgoingFrame {
        let bytes = self.body.own_len();
        let share = (bytes >= BUDGETED_BYTES_MIN).then(|| memory.holder(Lane::Replica).take(bytes as u64));
        OutgoingFrame { share, ..self }
    }
}

/// Frames on their way to the socket, in order: short ones in `flat`, long bodies apart, each with its place in `flat`.
#[derive(Default)]
struct Batch {
    flat: BytesMut,
    apart: Vec<(usize, Bytes)>,
    /// Frames that go in chunks, and those that must not overtake them. They go behind the rest.
    slow: VecDeque<Chunker>,
}

#[derive(Default)]
struct State {
    queued: Batch,
    queued_bytes: usize,
    /// How many frames that go in chunks, or must not overtake those, are not written to their end.
    slow: usize,
    /// Chunks on their way unacknowledged.
    chunks_unacked: usize,
    /// How many batches the writer has taken; so, the number of the batch now gathering.
    batch: u64,
    writer_asleep: bool,
    closed: bool,
}

/// What one wants to send, or to take in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    /// It waits only while short frames pile up.
    Short,
    /// It waits for other long ones, too.
    Long,
}

/// A call that is not answered yet.
#[must_use]
#[derive(Debug)]
pub enum Hold {
    /// Counts so many bytes.
    Counted(usize),
    /// The long one that is not counted.
    Spared,
}

/// One connection's frames on their way out. See the module for its invariants.
pub struct Outbox {
    state: Mutex<State>,
    gathering: AtomicBool,
    load: AtomicUsize,
    /// The same for frames that others may overtake.
    slow_load: AtomicUsize,
    /// Whether the load leaves out a long call on hold.
    spares_one: AtomicBool,
    load_max: usize,
    bytes_max: usize,
    writer: Notify,
    room: Notify,
}

/// The frame was not queued: the outbox is closed, or holds as much as it may. Nothing of it was or will be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotQueued {
    /// The connection is gone.
    Closed,
    /// Too many bytes wait already.
    Full,
}

impl Outbox {
    /// An empty outbox. [`Outbox::room`] waits above `load_max`; above `bytes_max` unsent bytes nothing is queued.
    pub fn new(load_max: usize, bytes_max: usize) -> Outbox {
        Outbox {
            state: Mutex::default(),
            gathering: AtomicBool::new(false),
            load: AtomicUsize::new(0),
            slow_load: AtomicUsize::new(0),
            spares_one: AtomicBool::new(false),
            load_max,
            bytes_max,
            writer: Notify::new(),
            room: Notify::new(),
        }
    }

    /// Queues one frame; gives the number of the batch it is in. One frame may pass `bytes_max` by its own length.
    pub fn push(&self, frame: OutgoingFrame) -> Result<u64, NotQueued> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(NotQueued::Closed);
        }
        let OutgoingFrame { kind, id, head, body, mut share } = frame;
        let bytes = HEAD_BYTES + body.len();
        let head = head.filter(|_| state.slow == 0 || body.is_unordered());
        let queued_bytes = if head.is_some() { state.queued_bytes } else { self.slow_load.load(Ordering::Relaxed) };
        // Acknowledgements are few, and who misses one sends no more chunks.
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
                        let place = state.queued.flat.len();
                        let mut count = |part: Bytes| match &mut share {
                            Some(share) if part.len() >= BUDGETED_BYTES_MIN => {
                                share.part(part.len() as u64).cover(part)
                            }
                            _ => part,
                        };
                        state.queued.apart.extend(body.into_parts().into_iter().map(|part| (place, count(part))));
                    }
                }
            }
            None => {
                self.slow_load.fetch_add(bytes, Ordering::Relaxed);
                state.slow += 1;
                state.queued.slow.push_back(Chunker::new(kind, id, body));
            }
        }
        if std::mem::take(&mut state.writer_asleep) {
            self.gathering.store(true, Ordering::Relaxed);
            self.writer.notify_one();
        }
        Ok(state.batch)
    }

    /// Queues the acknowledgement of a chunk that has come.
    pub fn push_ack(&self, id: u64) {
        // Refused only when the connection is gone.
        let _ = self.push(OutgoingFrame::new(Kind::Chunk, id, Body::default().unordered()));
    }

    /// A chunk has arrived at the other end.
    pub fn ack(&self) {
        let mut state = self.state.lock();
        state.chunks_unacked = state.chunks_unacked.saturating_sub(1);
        if std::mem::take(&mut state.writer_asleep) {
            self.writer.notify_one();
        }
    }

    /// Whether a write is about to begin, and none under way. See the module.
    pub fn is_gathering(&self) -> bool {
        self.gathering.load(Ordering::Relaxed)
    }

    /// Bytes queued or in the write under way, and those on hold.
    pub fn load(&self) -> usize {
        self.load.load(Ordering::Relaxed) + self.slow_load.load(Ordering::Relaxed)
    }

    /// Bytes that wait for the write under way to end.
    pub fn unsent_bytes(&self) -> usize {
        self.state.lock().queued_bytes + self.slow_load.load(Ordering::Relaxed)
    }

    /// Counts a call of so many bytes towards the load until it is released. One long call at a time is not counted: else
    /// nothing could be read beside it.
    pub fn hold(&self, bytes: usize) -> Hold {
        if bytes >= blob_bytes_min() && !self.spares_one.swap(true, Ordering::AcqRel) {
            return Hold::Spared;
        }
        self.load.fetch_add(bytes, Ordering::Relaxed);
        Hold::Counted(bytes)
    }

    /// Ends a [`Outbox::hold`].
    pub fn release(&self, hold: Hold) {
        match hold {
            Hold::Spared => self.spares_one.store(false, Ordering::Release),
            Hold::Counted(bytes) => self.lessen(&self.load, bytes),
        }
    }

    fn lessen(&self, load: &AtomicUsize, bytes: usize) {
        let before = load.fetch_sub(bytes, Ordering::AcqRel);
        if before > self.load_max && before - bytes <= self.load_max {
            self.room.notify_waiters();
        }
    }

    /// Whether the load of `what` is not above `load_max`.
    pub fn has_room(&self, what: Size) -> bool {
        let slow = if what == Size::Long { self.slow_load.load(Ordering::Relaxed) } else { 0 };
        self.load.load(Ordering::Relaxed).max(slow) <= self.load_max
    }

    /// Waits until it [has room](Outbox::has_room), or closes.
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

    /// Closes the outbox and drops what is queued. Frames of the batch returned, and of later ones, were never sent.
    pub fn close(&self) -> u64 {
        let mut state = self.state.lock();
        state.closed = true;
        state.queued = Batch::default();
        let batch = state.batch;
        drop(state);
        self.room.notify_waiters();
        self.writer.notify_one();
        batch
    }

    /// Writes batch after batch to `stream`, until that fails or the outbox closes. What goes in chunks goes one chunk after
    /// each batch.
    pub async fn write_out(&self, mut stream: Writer, stats: &PeerStats) -> io::Result<()> {
        let (mut batch, mut slow) = (Batch::default(), VecDeque::new());
        while let Some(has_turn) = self.take(&mut batch, !slow.is_empty()).await {
            slow.append(&mut batch.slow);
            self.write_batch(&mut batch, &mut stream, stats).await?;
            if let Some(frame) = slow.front_mut().filter(|_| has_turn)
                && self.write_chunk(frame, &mut stream, stats).await?
            {
                slow.pop_front();
            }
        }
        Ok(())
    }

    async fn write_batch(&self, batch: &mut Batch, stream: &mut Writer, stats: &PeerStats) -> io::Result<()> {
        let mut written = 0;
        for (place, body) in batch.apart.drain(..) {
            stream.write_all(&batch.flat[written..place]).await?;
            stream.write_all(&body).await?;
            PeerStats::add(&stats.bytes_out, place - written + body.len());
            self.sent(place - written + body.len());
            written = place;
        }
        let rest = batch.flat.len() - written;
        if rest > 0 {
            stream.write_all(&batch.flat[written..]).await?;
            PeerStats::add(&stats.bytes_out, rest);
            self.sent(rest);
        }
        batch.flat.clear();
        if batch.flat.capacity() > BUFFER_BYTES_KEPT {
            batch.flat = BytesMut::new();
        }
        Ok(())
    }

    /// Writes the next chunk; gives whether it was the last.
    async fn write_chunk(&self, frame: &mut Chunker, stream: &mut Writer, stats: &PeerStats) -> io::Result<bool> {
        let (before, chunk, is_last) = frame.next_chunk();
        // Before its acknowledgement can come.
        self.state.lock().chunks_unacked += usize::from(!is_last);
        stream.write_all(&before).await?;
        stream.write_all(&chunk).await?;
        PeerStats::add(&stats.bytes_out, before.len() + chunk.len());
        self.state.lock().slow -= usize::from(is_last);
        self.lessen(&self.slow_load, chunk.len() + if is_last { HEAD_BYTES } else { 0 });
        Ok(is_last)
    }

    /// Swaps the empty `batch` for what is queued, as soon as there is anything, or the next chunk can go. Gives whether it
    /// can; none once closed.
    async fn take(&self, batch: &mut Batch, has_chunks: bool) -> Option<bool> {
        loop {
            {
                let mut state = self.state.lock();
                if state.closed {
                    return None;
                }
                let has_turn = state.chunks_unacked < CHUNKS_UNACKED_MAX;
                if has_turn && has_chunks || !state.queued.flat.is_empty() || !state.queued.slow.is_empty() {
                    self.gathering.store(false, Ordering::Relaxed);
                    std::mem::swap(&mut state.queued, batch);
                    state.batch += 1;
                    return Some(has_turn);
                }
                state.writer_asleep = true;
            }
            self.writer.notified().await;
            // Whoever is ready goes first: what they bring leaves in the same write.
            yield_to_ready().await;
        }
    }

    fn sent(&self, bytes: usize) {
        self.state.lock().queued_bytes -= bytes;
        self.lessen(&self.load, bytes);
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
    fn a_full_outbox_takes_nothing_and_a_closed_one_neither() {
        let outbox = Outbox::new(10, 100);
        assert_eq!(outbox.push(frame(200)), Ok(0));
        assert_eq!(outbox.push(frame(0)), Err(NotQueued::Full));
        assert_eq!(outbox.load(), 217);
        assert_eq!(outbox.close(), 0);
        assert_eq!(outbox.push(frame(0)), Err(NotQueued::Closed));
    }

    #[test]
    fn long_frames_hold_up_each_other_and_what_must_not_overtake_them() {
        let outbox = Outbox::new(200, 200);
        assert_eq!(outbox.push(long()), Ok(0));
        assert_eq!((outbox.has_room(Size::Short), outbox.has_room(Size::Long)), (true, false));
        assert_eq!(outbox.push(long()), Err(NotQueued::Full));
        assert_eq!(outbox.push(frame(0)), Err(NotQueued::Full), "it has to come after the long one");
        let unordered = |bytes: usize| OutgoingFrame::new(Kind::Call, 3, Body::from(vec![0; bytes]).unordered());
        assert_eq!(outbox.push(unordered(300)), Ok(0));
        assert!(!outbox.has_room(Size::Short));
        assert_eq!(outbox.push(unordered(0)), Err(NotQueued::Full));
    }

    #[test]
    fn one_long_call_on_hold_leaves_room_for_others() {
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
    async fn room_comes_when_a_hold_ends_and_when_all_is_over() {
        let outbox = Outbox::new(10, 100);
        let hold = outbox.hold(11);
        let first = async { tokio::join!(outbox.room(Size::Short), async { outbox.release(hold) }) };
        tokio::time::timeout(std::time::Duration::from_secs(1), first).await.unwrap();
        let _hold = outbox.hold(100);
        let second = async { tokio::join!(outbox.room(Size::Short), outbox.closed(), async { outbox.close() }) };
        tokio::time::timeout(std::time::Duration::from_secs(1), second).await.unwrap();
    }
}
