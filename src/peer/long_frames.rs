//! Flow control for large incoming frames: after the first few chunks, the receiver withholds acknowledgements until it
//! has memory for the whole frame.
//!
//! # Contract
//! - The [chunks](super::chunks) of a frame are acknowledged once there is memory for the frame and for the record
//!   built from it. The first [`WINDOW_MIN`](super::chunks::WINDOW_MIN) chunks arrive without
//!   acknowledgement, so a frame that fits in them never waits.
//! - A complete frame counts against the budget until its [`Share`] is dropped.
//! - A frame that has waited for the timeout of [`Holder::reserve`] is admitted anyway. Its sender has given up by
//!   then, and the link must be freed for other frames.

use super::frame::Frame;
use super::outbox::Outbox;
use crate::runtime::env::boxed;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::memory_budget::{BUDGETED_BYTES_MIN, Holder, Memory, Share};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::task::JoinSet;

/// A frame is charged twice: once for its own bytes, and once for the record that is built from it.
const COPIES_PER_FRAME: u64 = 2;

/// The flow control state of one connection, which receives one large frame at a time.
pub(super) struct LongFrames {
    memory: Arc<Memory>,
    outbox: Arc<Outbox>,
    receiving: Option<Receiving>,
}

struct Receiving {
    id: u64,
    holder: Arc<Holder>,
    acks: Arc<ChunkAcks>,
    /// The task that waits for memory. Dropping this field aborts it.
    _waiting: JoinSet<()>,
}

/// Sends or withholds the acknowledgements for the chunks of a frame.
struct ChunkAcks {
    outbox: Arc<Outbox>,
    id: u64,
    /// The number of withheld acknowledgements, or `None` once the frame has been admitted.
    held_back: Mutex<Option<usize>>,
}

impl ChunkAcks {
    fn acknowledge(&self) {
        match &mut *self.held_back.lock() {
            Some(held_back) => *held_back += 1,
            None => self.outbox.push_ack(self.id),
        }
    }

    fn admit(&self) {
        let held_back = self.held_back.lock().take();
        (0..held_back.unwrap_or_default()).for_each(|_| self.outbox.push_ack(self.id));
    }
}

impl LongFrames {
    pub(super) fn new(memory: Arc<Memory>, outbox: Arc<Outbox>) -> LongFrames {
        LongFrames { memory, outbox, receiving: None }
    }

    /// Handles a chunk of a frame whose total size is `whole_bytes`.
    pub(super) fn chunk(&mut self, id: u64, whole_bytes: usize) {
        if self.receiving.as_ref().is_none_or(|receiving| receiving.id != id) {
            self.receiving = Some(self.begin(id, whole_bytes));
        }
        self.receiving.iter().for_each(|receiving| receiving.acks.acknowledge());
    }

    fn begin(&self, id: u64, whole_bytes: usize) -> Receiving {
        let (holder, bytes) = (self.memory.holder(Lane::Replica), whole_bytes as u64 * COPIES_PER_FRAME);
        let has_memory = whole_bytes < BUDGETED_BYTES_MIN || holder.try_reserve(bytes);
        let held_back = Mutex::new((!has_memory).then_some(0));
        let acks = Arc::new(ChunkAcks { outbox: self.outbox.clone(), id, held_back });
        let mut waiting = JoinSet::new();
        if !has_memory {
            let (holder, acks) = (holder.clone(), acks.clone());
            waiting.spawn(boxed(async move {
                let waited = holder.reserve(bytes).await;
                tracing::debug!(bytes, ?waited, "a large frame had to wait for memory");
                acks.admit();
            }));
        }
        Receiving { id, holder, acks, _waiting: waiting }
    }

    /// Whether a frame is partly received and has been admitted, so that its sender should be sending the rest.
    pub(super) fn awaits_more(&self) -> bool {
        self.receiving.as_ref().is_some_and(|receiving| receiving.acks.held_back.lock().is_none())
    }

    /// Handles a complete frame. Returns its share of the memory budget if it is large.
    pub(super) fn whole(&mut self, frame: &Frame) -> Option<Share> {
        let bytes = frame.payload.len();
        let arrived = self.receiving.take_if(|receiving| receiving.id == frame.id);
        // A short frame can arrive in full while it waits for memory. Its chunks must still leave the sender's window.
        arrived.iter().for_each(|arrived| arrived.acks.admit());
        if bytes < BUDGETED_BYTES_MIN {
            return None;
        }
        let holder = arrived.map_or_else(|| self.memory.holder(Lane::Replica), |arrived| arrived.holder.clone());
        Some(holder.take(bytes as u64 * COPIES_PER_FRAME))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::frame::{HEAD_BYTES, Kind};
    use bytes::Bytes;

    fn frame(id: u64, bytes: usize) -> Frame {
        Frame { kind: Kind::Call, id, payload: Bytes::from(vec![0; bytes]) }
    }

    #[tokio::test]
    async fn chunk_acks_are_withheld_until_the_frame_has_memory() {
        let memory = Memory::new(2 * BUDGETED_BYTES_MIN as u64);
        let outbox = Arc::new(Outbox::new(1 << 20, 1 << 20));
        let sent = || outbox.unsent_bytes() / HEAD_BYTES;
        let mut first = LongFrames::new(memory.clone(), outbox.clone());
        first.chunk(1, BUDGETED_BYTES_MIN);
        assert_eq!(sent(), 1);
        let held = first.whole(&frame(1, BUDGETED_BYTES_MIN));
        assert_eq!(memory.stats().used_bytes, 2 * BUDGETED_BYTES_MIN as u64);
        // Only one holder at a time may exceed the budget.
        let overdraft = memory.holder(Lane::Replica);
        overdraft.reserve(1).await.unwrap();
        let mut second = LongFrames::new(memory.clone(), outbox.clone());
        second.chunk(7, BUDGETED_BYTES_MIN);
        second.chunk(7, BUDGETED_BYTES_MIN);
        tokio::task::yield_now().await;
        assert_eq!((sent(), memory.stats().waiting), (1, 1));
        assert!(second.whole(&frame(8, 1)).is_none(), "small frames may arrive between chunks");
        drop((held, overdraft));
        while memory.stats().waiting > 0 || sent() < 3 {
            tokio::task::yield_now().await;
        }
        second.chunk(7, BUDGETED_BYTES_MIN);
        assert_eq!(sent(), 4);
        let held = second.whole(&frame(7, BUDGETED_BYTES_MIN));
        drop(second);
        assert_eq!(memory.stats().used_bytes, 2 * BUDGETED_BYTES_MIN as u64);
        drop(held);
        assert_eq!(memory.stats().used_bytes, 0);
    }
}
