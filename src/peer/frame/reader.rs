//! Splits the byte stream of a connection into frames, verifies them, and reassembles chunked frames.

use super::reassembly::{AHEAD_BYTES, Reassembly};
use crate::peer::frame::{Frame, FrameError, HEAD_BYTES, Kind, OUTER_BYTES, PARITY_BIT, ROOM_BYTES, ROOM_BYTES_MIN};
use bytes::{Buf, BytesMut};

/// The read buffer may grow by this multiple of the bytes that have arrived, so that it is reallocated only once or twice.
const AHEAD_SHARE: usize = 16;

/// Parses frames from the front of a connection's read buffer.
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
        self.reassembly.whole_bytes()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::frame::{encode_into, head};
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
