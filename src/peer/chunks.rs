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

use super::frame::{Kind, head_of_parts};
use crate::util::codec::body::Body;
use crate::util::simulated::is_simulated;
use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;

/// The maximum size of a chunk. Other frames wait for at most one chunk.
#[inline]
pub fn chunk_bytes() -> usize {
    if is_simulated() { 32 } else { 256 * 1024 }
}

/// The maximum number of unacknowledged chunks. Chunks in the kernel's buffers also delay every later frame.
pub const CHUNKS_UNACKED_MAX: usize = 4;

/// Splits an outgoing frame into chunks.
pub struct Chunker {
    kind: Kind,
    id: u64,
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
