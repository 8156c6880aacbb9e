//! Splits large frames into chunks, so that small frames are not stuck behind them (head-of-line blocking).
//!
//! ```text
//! chunk             Kind::Chunk with the frame's id: u32 LE count of the body bytes after this chunk, then the chunk
//! last chunk        the frame itself, with the rest of its body
//! acknowledgement   Kind::Chunk without payload, in the other direction, for each chunk except the last
//! ```
//!
//! # Contract
//! - [`Chunker`] does no I/O. [`FrameReader`](super::frame::FrameReader) reassembles exactly the body that was split.
//! - A connection splits one frame at a time. Other frames may be sent between its chunks.
//! - A [`Window`] limits the unacknowledged chunks, because chunks that queue in the network delay every later frame.

use super::frame::{Kind, head_of_parts};
use crate::util::codec::body::Body;
use crate::util::simulated::{HAS_REAL_FRAMES, is_simulated};
use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum size of a chunk. Other frames wait for at most one chunk.
#[inline]
pub fn chunk_bytes() -> usize {
    if is_simulated() && !HAS_REAL_FRAMES.get() { 32 } else { 256 * 1024 }
}

/// The smallest window, in chunks. It also limits each frame until the receiver has found memory for it.
pub const WINDOW_MIN: usize = 4;

/// The largest window, in chunks. It fills a link of 1 Gbit/s with a round trip of 250 ms.
const WINDOW_MAX: usize = 128;

/// A send window of twice the measured bandwidth-delay product. It doubles in each round trip until chunks begin to queue.
#[derive(Default)]
pub struct Window {
    unacked: VecDeque<SentChunk>,
    /// The number of acknowledgements so far.
    acks: usize,
    /// The number of unacknowledged chunks that belong to the frame being sent.
    unacked_in_frame: usize,
    /// Whether a chunk of the frame being sent has been acknowledged.
    is_admitted: bool,
    round_trip_min: Option<Duration>,
    size: usize,
}

struct SentChunk {
    frame: u64,
    at: Instant,
    acks_before: usize,
}

impl Window {
    /// Whether another chunk may be sent.
    pub fn is_open(&self) -> bool {
        let has_room = self.unacked.len() < self.size.clamp(WINDOW_MIN, WINDOW_MAX);
        self.unacked_in_frame == 0 || (has_room && (self.is_admitted || self.unacked_in_frame < WINDOW_MIN))
    }

    /// Records that a chunk of a frame is sent.
    pub fn sent(&mut self, frame: u64, is_last: bool, now: Instant) {
        if is_last {
            (self.unacked_in_frame, self.is_admitted) = (0, false);
            return;
        }
        if self.unacked.is_empty() && !self.is_admitted {
            // The network may have changed while the connection was idle.
            *self = Window::default();
        }
        self.unacked.push_back(SentChunk { frame, at: now, acks_before: self.acks });
        self.unacked_in_frame += 1;
    }

    /// Records the acknowledgement of a frame's oldest unacknowledged chunk.
    pub fn acked(&mut self, frame: u64, now: Instant) {
        // Skipping earlier frames keeps one missing acknowledgement from shifting all later ones.
        let Some(chunk) = std::iter::from_fn(|| self.unacked.pop_front()).find(|chunk| chunk.frame == frame) else {
            *self = Window::default();
            return;
        };
        if self.unacked.len() < self.unacked_in_frame {
            (self.unacked_in_frame, self.is_admitted) = (self.unacked.len(), true);
        }
        self.acks += 1;
        let round_trip = (now - chunk.at).max(Duration::from_micros(1));
        let delay = self.round_trip_min.map_or(round_trip, |least| least.min(round_trip));
        let chunks_per_second = (self.acks - chunk.acks_before) as f64 / round_trip.as_secs_f64();
        self.size = (2.0 * chunks_per_second * delay.as_secs_f64()).round() as usize;
        self.round_trip_min = Some(delay);
    }
}

/// Splits an outgoing frame into chunks.
pub struct Chunker {
    kind: Kind,
    pub(super) id: u64,
    parts: VecDeque<Bytes>,
    bytes_left: usize,
    /// Whether later frames that are ordered have to wait for this one.
    pub(super) keeps_order: bool,
}

impl Chunker {
    /// Prepares a frame for splitting.
    pub fn new(kind: Kind, id: u64, body: Body) -> Chunker {
        let bytes_left = body.len();
        Chunker { kind, id, keeps_order: !body.is_overtakable(), parts: body.into_parts().into(), bytes_left }
    }

    /// Returns the next chunk's header, its bytes, and whether it is the last. Do not call this after the last chunk.
    pub fn next_chunk(&mut self) -> (BytesMut, Bytes, bool) {
        while self.parts.len() > 1 && self.parts[0].is_empty() {
            self.parts.pop_front();
        }
        let chunk = self.parts.front_mut().map(|part| part.split_to(part.len().min(chunk_bytes()))).unwrap_or_default();
        self.bytes_left -= chunk.len();
        let mut header = BytesMut::new();
        if self.bytes_left == 0 {
            header.extend_from_slice(&head_of_parts(self.kind, self.id, [&chunk[..]]));
            return (header, chunk, true);
        }
        let left = (self.bytes_left as u32).to_le_bytes();
        header.extend_from_slice(&head_of_parts(Kind::Chunk, self.id, [&left[..], &chunk]));
        header.extend_from_slice(&left);
        (header, chunk, false)
    }
}

#[cfg(test)]
mod tests {
    use super::super::frame::{FrameReader, encode_into};
    use super::*;
    use proptest::prelude::*;

    fn limit() -> usize {
        4 * chunk_bytes()
    }

    /// Sends 1,000 chunks over a link, and returns how many are unacknowledged at the end.
    fn settled_window(round_trip_ms: u64, ms_per_chunk: u64) -> usize {
        let (mut window, mut now, mut acks) = (Window::default(), Instant::now(), VecDeque::new());
        let mut busy_until = now;
        for _ in 0..1_000 {
            while !window.is_open() {
                now = acks.pop_front().unwrap();
                window.acked(1, now);
            }
            window.sent(1, false, now);
            busy_until = busy_until.max(now) + Duration::from_millis(ms_per_chunk);
            acks.push_back(busy_until + Duration::from_millis(round_trip_ms));
        }
        acks.len()
    }

    #[test]
    fn window_settles_at_twice_the_bandwidth_delay_product() {
        assert_eq!(settled_window(1, 10), WINDOW_MIN);
        assert_eq!(settled_window(90, 10), 20);
        assert_eq!(settled_window(150, 0), WINDOW_MAX);
    }

    #[test]
    fn each_frame_waits_for_its_first_acknowledgement() {
        let (mut window, now) = (Window::default(), Instant::now());
        window.sent(1, false, now);
        window.sent(1, true, now);
        window.size = WINDOW_MAX;
        (0..WINDOW_MIN).for_each(|_| window.sent(2, false, now));
        assert!(!window.is_open());
        window.acked(2, now);
        assert!(window.is_open(), "the first frame's missing acknowledgement does not count");
    }

    proptest! {
        #[test]
        fn chunked_body_is_reassembled_despite_interleaved_frames(
            lengths in proptest::collection::vec(prop_oneof![0usize..3, chunk_bytes() - 1..chunk_bytes() + 2], 1..4),
        ) {
            let mut body = Body::default();
            for (byte, length) in lengths.iter().enumerate() {
                body.put_bytes(&vec![byte as u8; *length].into());
            }
            let whole = body.parts().collect::<Vec<_>>().concat();
            let (mut cut, mut stream, mut chunks) = (Chunker::new(Kind::Call, 7, body), BytesMut::new(), 0);
            loop {
                encode_into(&mut stream, Kind::Call, 8, b"short");
                let (header, chunk, is_last) = cut.next_chunk();
                prop_assert!(chunk.len() <= chunk_bytes());
                stream.extend_from_slice(&header);
                stream.extend_from_slice(&chunk);
                chunks += 1;
                if is_last {
                    break;
                }
            }
            let mut reader = FrameReader::new(limit());
            for chunk in 1..=chunks {
                let short = reader.next(&mut stream).unwrap().unwrap();
                prop_assert_eq!((short.id, &short.payload[..]), (8, &b"short"[..]));
                if chunk < chunks {
                    let chunk = reader.next(&mut stream).unwrap().unwrap();
                    prop_assert!((chunk.kind, chunk.id) == (Kind::Chunk, 7) && !chunk.is_ack());
                }
            }
            let long = reader.next(&mut stream).unwrap().unwrap();
            prop_assert!((long.kind, long.id) == (Kind::Call, 7) && long.payload == whole);
            prop_assert!(reader.next(&mut stream).unwrap().is_none() && stream.is_empty());
        }
    }
}
