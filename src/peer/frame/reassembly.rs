//! Reassembles a frame from its [chunks](crate::peer::chunks). It does no I/O.
//!
//! At first, only [`AHEAD_BYTES`] are reserved. A sender exceeds them only after the receiver has
//! [found memory](crate::peer::long_frames) for the whole frame, so the rest is then reserved at once. Growing in steps
//! would copy megabytes on the serving thread.

use super::{Frame, FrameError};
use bytes::{Buf, BytesMut};

/// The buffer space that may always be reserved beyond the bytes that have arrived.
pub const AHEAD_BYTES: usize = 1024 * 1024;

/// The chunks of an incoming frame that have arrived so far.
#[derive(Debug, Default)]
pub struct Reassembly {
    id: u64,
    bytes: BytesMut,
    whole_bytes: usize,
}

impl Reassembly {
    /// Appends a chunk to the body and returns the chunk. An acknowledgement is returned without any effect.
    pub fn take_in(&mut self, chunk: Frame, bytes_max: usize) -> Result<Frame, FrameError> {
        if chunk.is_ack() {
            return Ok(chunk);
        }
        let mut rest = chunk.payload.clone();
        if rest.len() <= 4 || !(self.bytes.is_empty() || self.id == chunk.id) {
            return Err(FrameError::Kind);
        }
        let remaining = rest.get_u32_le() as usize + rest.len();
        if self.bytes.len() + remaining > bytes_max {
            return Err(FrameError::TooLong { bytes: self.bytes.len() + remaining, bytes_max });
        }
        self.id = chunk.id;
        self.whole_bytes = self.bytes.len() + remaining;
        if self.bytes.capacity() - self.bytes.len() < rest.len() {
            self.bytes.reserve(if self.bytes.is_empty() { remaining.min(AHEAD_BYTES) } else { remaining });
        }
        self.bytes.extend_from_slice(&rest);
        Ok(chunk)
    }

    /// The announced body size of the frame whose chunk arrived last.
    pub fn whole_bytes(&self) -> usize {
        self.whole_bytes
    }

    /// Returns the reassembled frame if `frame` is its last chunk. Any other frame is returned unchanged.
    pub fn complete(&mut self, frame: Frame) -> Frame {
        if self.bytes.is_empty() || self.id != frame.id {
            return frame;
        }
        let mut whole = std::mem::take(&mut self.bytes);
        whole.extend_from_slice(&frame.payload);
        Frame { payload: whole.freeze(), ..frame }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::frame::Kind;

    #[test]
    fn announced_length_is_limited_and_not_preallocated() {
        let chunk = |left: u32, bytes: usize| {
            let payload = [&left.to_le_bytes()[..], &vec![0; bytes]].concat().into();
            Frame { kind: Kind::Chunk, id: 1, payload }
        };
        let mut joined = Reassembly::default();
        joined.take_in(chunk(1 << 30, 10), 1 << 31).unwrap();
        assert!(joined.bytes.capacity() <= 2 * AHEAD_BYTES);
        let refused = joined.take_in(chunk(90, 10), 100);
        assert_eq!(refused, Err(FrameError::TooLong { bytes: 110, bytes_max: 100 }));
        assert_eq!(joined.take_in(Frame { id: 2, ..chunk(1, 1) }, 100), Err(FrameError::Kind));
        assert_eq!(joined.take_in(chunk(1, 0), 100), Err(FrameError::Kind));
        joined.take_in(chunk(40 << 20, AHEAD_BYTES), 1 << 31).unwrap();
        assert!(joined.bytes.capacity() > 41 << 20, "the buffer grows only once");
    }
}
