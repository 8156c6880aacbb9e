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

mod reassembly;
mod reader;

use crate::util::codec::body::Body;
use bytes::{Bytes, BytesMut};

pub use reader::FrameReader;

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

/// What a frame is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A request. Its response carries the same id.
    Call,
    /// The response to the call with the same id.
    Answer,
    /// A one-way message.
    Tell,
    /// A handshake message, which is invalid once the handshake has finished.
    Handshake,
    /// A part of a larger frame or, without a payload, the acknowledgement of such a part. See
    /// [`chunks`](super::chunks).
    Chunk,
    /// Reports that the call with this id is still being served, which extends its deadline.
    Progress,
}

impl Kind {
    fn byte(self) -> u8 {
        match self {
            Kind::Call => 0,
            Kind::Answer => 1,
            Kind::Tell => 2,
            Kind::Handshake => 3,
            Kind::Chunk => 4,
            Kind::Progress => 5,
        }
    }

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
    /// The message itself.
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
        /// The size limit.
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
    head[8] = kind.byte();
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
