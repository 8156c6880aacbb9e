//! The frame format, which delimits messages in the byte stream with a length, a checksum and a request id.
//!
//! ```text
//!  0        4        8      9            17
//!  | length | crc32  | kind | id         | payload ...
//!  | u32 LE | u32 LE | u8   | u64 LE     |
//! ```
//!
//! The low 31 bits of `length` count the bytes after the checksum (kind, id and payload). Its top bit is a parity bit
//! that makes the number of set bits even. The CRC-32 covers the length word and everything after the checksum.
//!
//! # Invariants
//! - A single flipped bit is always detected. Parity detects one in the length immediately, so the reader does not wait
//!   for bytes that will never arrive.
//! - A length over the limit is rejected before any memory is reserved for it.
//! - A payload is a slice of the read buffer, not a copy. It keeps that buffer alive, so copy any data that you keep
//!   for long.

use crate::util::codec::body::Body;
use bytes::{Buf, Bytes, BytesMut};

/// Bytes before the payload.
pub const HEAD_BYTES: usize = 17;

/// The id of the empty [`Kind::Tell`] that starts a connection for [bulk reads](super::link::Link::ask_bulk).
pub(super) const BULK_MARK: u64 = 1;

/// How often a node sends [`Kind::Progress`] for a call that takes long.
pub const PROGRESS_INTERVAL: std::time::Duration = std::time::Duration::from_millis(50);

/// How long a node reports progress on one call. Work that takes longer is presumed to hang, and the call times out.
pub const PROGRESS_MAX: std::time::Duration = std::time::Duration::from_secs(120);
/// Bytes that `length` does not count.
const OUTER_BYTES: usize = 8;
const PARITY_BIT: u32 = 1 << 31;
/// A read buffer grows when it has less free space than this.
pub(super) const ROOM_BYTES_MIN: usize = 4 * 1024;
/// The usual amount by which a read buffer grows.
pub(super) const ROOM_BYTES: usize = 64 * 1024;
/// The buffer space that may always be reserved beyond the bytes that have arrived.
const AHEAD_BYTES: usize = 1024 * 1024;
/// The read buffer may grow by this multiple of the bytes that have arrived, so that it is reallocated only once or twice.
const AHEAD_SHARE: usize = 16;

/// What a frame is for. Its number is the `kind` byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A request. Its response carries the same id.
    Call = 0,
    /// The response to the call with the same id.
    Answer = 1,
    /// A one-way message.
    Tell = 2,
    /// A handshake message, which is invalid once the handshake has finished.
    Handshake = 3,
    /// A part of a larger frame or, without a payload, the acknowledgement of such a part. See
    /// [`chunks`](super::chunks).
    Chunk = 4,
    /// Reports that the call with this id is still being served, which extends its deadline.
    Progress = 5,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Kind> {
        [Kind::Call, Kind::Answer, Kind::Tell, Kind::Handshake, Kind::Chunk, Kind::Progress]
            .get(usize::from(byte))
            .copied()
    }
}

/// One message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub kind: Kind,
    /// The id that matches a response to its call, or 0 if the kind needs none.
    pub id: u64,
    pub payload: Bytes,
}

impl Frame {
    /// Whether it acknowledges a chunk.
    pub fn is_ack(&self) -> bool {
        self.kind == Kind::Chunk && self.payload.is_empty()
    }
}

/// An invalid frame. It had no effect, but the frame boundaries are lost, so the connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length word's parity is odd.
    #[error("a frame's length is corrupted; the link is closed")]
    Length,
    /// The frame exceeds the size limit.
    #[error("a frame of {bytes} bytes is over the limit of {bytes_max}; the link is closed")]
    TooLong {
        /// The announced size, excluding the length and checksum.
        bytes: usize,
        bytes_max: usize,
    },
    /// Too short to hold a kind and an id.
    #[error("a frame of {0} bytes is too short; the link is closed")]
    TooShort(usize),
    /// The checksum does not match.
    #[error("a frame's checksum does not match; it was dropped and the link is closed")]
    Checksum,
    /// The kind is unknown, or is not allowed at this point.
    #[error("received a frame of an unexpected kind; it was dropped and the link is closed")]
    Kind,
}

/// Builds the 17-byte header for a body. The body must be smaller than 2 GiB, and callers keep it far below that.
pub fn head(kind: Kind, id: u64, body: &Body) -> [u8; HEAD_BYTES] {
    head_of_parts(kind, id, body.parts())
}

/// Builds the header for a body that is given in parts.
pub(super) fn head_of_parts<'a, P>(kind: Kind, id: u64, parts: P) -> [u8; HEAD_BYTES]
where
    P: IntoIterator<Item = &'a [u8], IntoIter: Clone>,
{
    let parts = parts.into_iter();
    let bytes: usize = parts.clone().map(<[u8]>::len).sum();
    let length = (HEAD_BYTES - OUTER_BYTES + bytes) as u32;
    let word = (length | (length.count_ones() & 1) << 31).to_le_bytes();
    let mut head = [0; HEAD_BYTES];
    head[..4].copy_from_slice(&word);
    // The length stands in for the checksum, so that one call covers the header.
    head[4..8].copy_from_slice(&word);
    head[8] = kind as u8;
    head[9..].copy_from_slice(&id.to_le_bytes());
    let mut crc = crc32fast::Hasher::new();
    crc.update(&head[4..]);
    parts.for_each(|part| crc.update(part));
    head[4..8].copy_from_slice(&crc.finalize().to_le_bytes());
    head
}

/// Appends one frame to `buffer`.
pub fn encode_into(buffer: &mut BytesMut, kind: Kind, id: u64, payload: &[u8]) {
    buffer.reserve(HEAD_BYTES + payload.len());
    buffer.extend_from_slice(&head_of_parts(kind, id, [payload]));
    buffer.extend_from_slice(payload);
}

/// Parses frames from the front of a connection's read buffer, verifies them, and reassembles chunked frames.
#[derive(Debug)]
pub struct FrameReader {
    bytes_max: usize,
    reassembly: Reassembly,
}

impl FrameReader {
    /// A reader that refuses frames of more than `bytes_max` bytes (kind, id and payload).
    pub fn new(bytes_max: usize) -> FrameReader {
        FrameReader { bytes_max, reassembly: Reassembly::default() }
    }

    /// Removes the next frame from `buffer`, or returns `None` if it is incomplete. The caller only has to acknowledge
    /// a chunk, because its bytes are returned again in the reassembled frame. After an error, the buffer is unusable.
    pub fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        Ok(match self.split_frame(buffer)? {
            Some(frame) if frame.kind == Kind::Chunk => Some(self.reassembly.take_in(frame, self.bytes_max)?),
            Some(frame) => Some(self.reassembly.complete(frame)),
            None => None,
        })
    }

    /// The announced payload size of the frame whose chunk arrived last.
    pub fn whole_bytes(&self) -> usize {
        self.reassembly.whole_bytes
    }

    fn split_frame(&self, buffer: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        let Some(length) = self.length(buffer)? else { return Ok(None) };
        if buffer.len() < OUTER_BYTES + length {
            return Ok(None);
        }
        let mut frame = buffer.split_to(OUTER_BYTES + length).freeze();
        let mut crc = crc32fast::Hasher::new();
        crc.update(&frame[..4]);
        crc.update(&frame[OUTER_BYTES..]);
        frame.advance(4);
        if frame.get_u32_le() != crc.finalize() {
            return Err(FrameError::Checksum);
        }
        let kind = Kind::from_byte(frame.get_u8()).ok_or(FrameError::Kind)?;
        Ok(Some(Frame { kind, id: frame.get_u64_le(), payload: frame }))
    }

    /// Reserves space in `buffer` for the rest of the current frame, within the bounds that `AHEAD_BYTES` and
    /// `AHEAD_SHARE` set.
    pub fn make_room(&self, buffer: &mut BytesMut) {
        let spare = buffer.capacity() - buffer.len();
        let missing = match self.length(buffer) {
            Ok(Some(length)) => (OUTER_BYTES + length).saturating_sub(buffer.len()),
            _ => 0,
        };
        if spare < missing.min(AHEAD_BYTES) || spare < ROOM_BYTES_MIN {
            buffer.reserve(missing.clamp(ROOM_BYTES, AHEAD_BYTES.max(buffer.len() * AHEAD_SHARE)));
        }
    }

    /// Validates and returns the length of the first frame, once its length word has arrived.
    fn length(&self, buffer: &[u8]) -> Result<Option<usize>, FrameError> {
        let Some(word) = buffer.first_chunk::<4>() else { return Ok(None) };
        let word = u32::from_le_bytes(*word);
        if word.count_ones() % 2 == 1 {
            return Err(FrameError::Length);
        }
        let length = (word & !PARITY_BIT) as usize;
        if length < HEAD_BYTES - OUTER_BYTES {
            return Err(FrameError::TooShort(length));
        }
        if length > self.bytes_max {
            return Err(FrameError::TooLong { bytes: length, bytes_max: self.bytes_max });
        }
        Ok(Some(length))
    }
}

/// The [chunks](super::chunks) of an incoming frame that have arrived so far.
///
/// At first, only [`AHEAD_BYTES`] are reserved. A sender exceeds them only after the receiver has
/// [found memory](super::long_frames) for the whole frame, so the rest is then reserved at once. Growing in steps would
/// copy megabytes on the serving thread.
#[derive(Debug, Default)]
struct Reassembly {
    id: u64,
    bytes: BytesMut,
    whole_bytes: usize,
}

impl Reassembly {
    /// Appends a chunk to the body and returns the chunk. An acknowledgement is returned without any effect.
    fn take_in(&mut self, chunk: Frame, bytes_max: usize) -> Result<Frame, FrameError> {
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

    /// Returns the reassembled frame if `frame` is its last chunk. Any other frame is returned unchanged.
    fn complete(&mut self, frame: Frame) -> Frame {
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
    use proptest::prelude::*;

    const LIMIT: usize = 1 << 20;

    fn kind() -> impl Strategy<Value = Kind> {
        (0u8..4).prop_map(|byte| Kind::from_byte(byte).unwrap())
    }

    #[test]
    fn a_length_over_the_limit_is_refused_before_its_bytes_come() {
        let head = head(Kind::Call, 1, &vec![0; 100].into());
        let mut buffer = BytesMut::from(&head[..4]);
        assert_eq!(FrameReader::new(109).next(&mut buffer), Ok(None));
        let refused = FrameReader::new(108).next(&mut buffer);
        assert_eq!(refused, Err(FrameError::TooLong { bytes: 109, bytes_max: 108 }));
    }

    #[test]
    fn announced_length_causes_only_a_bounded_allocation() {
        let mut reader = FrameReader::new(1 << 30);
        let length: u32 = 1 << 29 | 1;
        let mut buffer = BytesMut::from(&length.to_le_bytes()[..]);
        assert_eq!(reader.next(&mut buffer), Ok(None));
        reader.make_room(&mut buffer);
        assert!(buffer.capacity() <= 2 * AHEAD_BYTES, "{}", buffer.capacity());
    }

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

    proptest! {
        #[test]
        fn frames_round_trip_however_the_stream_is_split(
            frames in proptest::collection::vec((kind(), any::<u64>(), proptest::collection::vec(any::<u8>(), 0..300)), 1..8),
            steps in proptest::collection::vec(1usize..200, 1..40),
        ) {
            let mut stream = BytesMut::new();
            for (kind, id, payload) in &frames {
                encode_into(&mut stream, *kind, *id, payload);
            }
            let (mut reader, mut buffer, mut got) = (FrameReader::new(LIMIT), BytesMut::new(), Vec::new());
            for step in steps.iter().cycle() {
                if stream.is_empty() {
                    break;
                }
                reader.make_room(&mut buffer);
                buffer.extend_from_slice(&stream.split_to((*step).min(stream.len())));
                while let Some(frame) = reader.next(&mut buffer).unwrap() {
                    got.push((frame.kind, frame.id, frame.payload.to_vec()));
                }
            }
            prop_assert_eq!(got, frames);
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn a_flipped_bit_is_always_noticed(
            kind in kind(), id in any::<u64>(), payload in proptest::collection::vec(any::<u8>(), 0..200), at in any::<prop::sample::Index>()
        ) {
            let mut bytes = BytesMut::new();
            encode_into(&mut bytes, kind, id, &payload);
            let bit = at.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(FrameReader::new(LIMIT).next(&mut bytes).is_err(), "bit {}", bit);
        }

        #[test]
        fn any_bytes_are_read_without_panic(chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..64), 0..20)) {
            let (mut reader, mut buffer) = (FrameReader::new(LIMIT), BytesMut::new());
            for chunk in chunks {
                reader.make_room(&mut buffer);
                buffer.extend_from_slice(&chunk);
                match reader.next(&mut buffer) {
                    Ok(Some(frame)) => prop_assert!(frame.payload.len() <= LIMIT),
                    Ok(None) => {}
                    Err(_) => break,
                }
            }
        }
    }
}
