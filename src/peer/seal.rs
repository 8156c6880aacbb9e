//! The record layer between nodes, which encrypts and authenticates everything sent after the handshake.
//!
//! ```text
//!  0        4                20
//!  | length | tag            | bytes of the stream, encrypted ...
//!  | u32 LE | AES-256-GCM    |
//! ```
//!
//! `length` counts the bytes after the tag, at most [`RECORD_BYTES_MAX`]. The tag covers those bytes. Its nonce is the
//! record's sequence number on this connection in this direction, starting at 0. Any modified, dropped, replayed or
//! reordered record is therefore detected before it is acted on. The keys are derived in the handshake
//! ([`super::handshake`]): one per direction, and new for each connection.
//!
//! # Contract
//! - [`Sealer`] and [`Opener`] are pure functions of bytes. The opened bytes equal the sealed bytes, in order.
//! - An [`Opener`] buffers one incomplete record, plus any bytes that arrived after it in the same read.

use super::frame::{ROOM_BYTES, ROOM_BYTES_MIN};
use bytes::{Buf, BytesMut};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};

/// The size of a record's header, which holds its length and tag.
pub const HEAD_BYTES: usize = 20;

/// The maximum size of a record's payload.
pub const RECORD_BYTES_MAX: usize = 256 * 1024;

const LENGTH_BYTES: usize = 4;

/// The secret for one direction of one connection.
pub type SealKey = [u8; 32];

/// Whether the payloads of a connection's records are encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secrecy {
    Encrypted,
    /// The tag covers the payload as associated data. A node of release 0.8 knows only this form.
    Readable,
}

/// The keys of a connection, as one end sees them.
#[derive(Clone, PartialEq, Eq)]
pub struct SealKeys {
    /// The key for outgoing records.
    pub out: SealKey,
    /// The key for incoming records.
    pub into: SealKey,
    pub secrecy: Secrecy,
}

/// A record failed authentication. The connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "received data that was modified in transit, or is not from the node that made the handshake; it was dropped and \
     the link is closed"
)]
pub struct Forged;

/// The key, and the number of the next record.
struct Numbered {
    key: LessSafeKey,
    next: u64,
}

impl Numbered {
    fn new(key: &SealKey) -> Numbered {
        let key = UnboundKey::new(&AES_256_GCM, key).expect("the key has the cipher's length");
        Numbered { key: LessSafeKey::new(key), next: 0 }
    }

    fn nonce(&mut self) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.next.to_le_bytes());
        // No connection lives long enough for this 64-bit counter to wrap.
        self.next += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Builds outgoing records.
pub struct Sealer {
    numbered: Numbered,
    secrecy: Secrecy,
}

impl Sealer {
    pub fn new(key: &SealKey, secrecy: Secrecy) -> Sealer {
        Sealer { numbered: Numbered::new(key), secrecy }
    }

    /// Returns the next record. `bytes` must not exceed [`RECORD_BYTES_MAX`].
    pub fn seal(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut record = [&[0; HEAD_BYTES][..], bytes].concat();
        let (head, payload) = record.split_at_mut(HEAD_BYTES);
        let nonce = self.numbered.nonce();
        let tag = match self.secrecy {
            Secrecy::Encrypted => self.numbered.key.seal_in_place_separate_tag(nonce, Aad::empty(), payload),
            Secrecy::Readable => self.numbered.key.seal_in_place_separate_tag(nonce, Aad::from(bytes), &mut []),
        };
        let tag = tag.expect("a record is far shorter than the cipher's limit");
        head[..LENGTH_BYTES].copy_from_slice(&(bytes.len() as u32).to_le_bytes());
        head[LENGTH_BYTES..].copy_from_slice(tag.as_ref());
        record
    }
}

/// Verifies incoming records and extracts their payloads.
pub struct Opener {
    numbered: Numbered,
    secrecy: Secrecy,
    /// Received bytes that have not been verified yet.
    pub buffer: BytesMut,
}

impl Opener {
    /// Creates the opener for a new connection. `buffer` holds the bytes that have already arrived.
    pub fn new(key: &SealKey, secrecy: Secrecy, buffer: BytesMut) -> Opener {
        Opener { numbered: Numbered::new(key), secrecy, buffer }
    }

    /// The number of bytes still needed to complete the first record.
    fn missing(&self) -> Result<usize, Forged> {
        let Some(length) = self.buffer.first_chunk::<LENGTH_BYTES>() else { return Ok(HEAD_BYTES - self.buffer.len()) };
        let length = u32::from_le_bytes(*length) as usize;
        if length > RECORD_BYTES_MAX {
            return Err(Forged);
        }
        Ok((HEAD_BYTES + length).saturating_sub(self.buffer.len()))
    }

    /// Verifies all complete records and appends their payloads to `out`. Returns the number of bytes appended.
    pub fn open(&mut self, out: &mut BytesMut) -> Result<usize, Forged> {
        let mut opened = 0;
        while self.missing()? == 0 {
            let length = self.buffer.get_u32_le() as usize;
            let mut tag = [0; HEAD_BYTES - LENGTH_BYTES];
            self.buffer.copy_to_slice(&mut tag);
            let mut bytes = self.buffer.split_to(length);
            let (nonce, tag) = (self.numbered.nonce(), Tag::from(tag));
            let key = &self.numbered.key;
            let is_genuine = match self.secrecy {
                Secrecy::Encrypted => key.open_in_place_separate_tag(nonce, Aad::empty(), tag, &mut bytes, 0..).is_ok(),
                Secrecy::Readable => {
                    key.open_in_place_separate_tag(nonce, Aad::from(&bytes[..]), tag, &mut [], 0..).is_ok()
                }
            };
            if !is_genuine {
                return Err(Forged);
            }
            opened += length;
            // `out` is usually empty, in which case nothing is copied.
            if out.is_empty() { *out = bytes } else { out.extend_from_slice(&bytes) }
        }
        Ok(opened)
    }

    /// Grows the buffer if it has too little space for the next read.
    pub fn make_room(&mut self) {
        let missing = self.missing().unwrap_or(0);
        if self.buffer.capacity() - self.buffer.len() < missing.max(ROOM_BYTES_MIN) {
            self.buffer.reserve(missing.max(ROOM_BYTES));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const KEY: SealKey = [7; 32];

    fn sealed(parts: &[Vec<u8>], secrecy: Secrecy) -> BytesMut {
        let mut sealer = Sealer::new(&KEY, secrecy);
        parts.iter().flat_map(|part| sealer.seal(part)).collect()
    }

    fn secrecy() -> impl Strategy<Value = Secrecy> {
        prop_oneof![Just(Secrecy::Encrypted), Just(Secrecy::Readable)]
    }

    fn parts() -> impl Strategy<Value = Vec<Vec<u8>>> {
        proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..100), 1..6)
    }

    proptest! {
        #[test]
        fn records_round_trip_however_the_stream_is_split(parts in parts(), secrecy in secrecy(), steps in proptest::collection::vec(1usize..90, 1..20)) {
            let (mut stream, mut out) = (sealed(&parts, secrecy), BytesMut::new());
            let mut opener = Opener::new(&KEY, secrecy, BytesMut::new());
            for step in steps.iter().cycle() {
                if stream.is_empty() {
                    break;
                }
                opener.buffer.extend_from_slice(&stream.split_to((*step).min(stream.len())));
                opener.open(&mut out).unwrap();
            }
            prop_assert_eq!(&out[..], parts.concat());
            prop_assert!(opener.buffer.is_empty());
        }

        #[test]
        fn modified_record_is_never_opened(parts in parts(), secrecy in secrecy(), at in any::<prop::sample::Index>(), flip in 1u8..) {
            let mut stream = sealed(&parts, secrecy);
            let at = at.index(stream.len());
            stream[at] ^= flip;
            let (mut out, mut opener) = (BytesMut::new(), Opener::new(&KEY, secrecy, stream));
            // If the length was increased, the opener waits for more bytes before it can detect the change.
            prop_assert!(opener.open(&mut out).is_err() || !opener.buffer.is_empty());
            prop_assert!(parts.concat().starts_with(&out));
        }

        #[test]
        fn random_bytes_are_never_opened(secrecy in secrecy(), bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let mut out = BytesMut::new();
            let _ = Opener::new(&KEY, secrecy, BytesMut::from(&bytes[..])).open(&mut out);
            prop_assert!(out.is_empty());
        }
    }

    #[test]
    fn only_a_readable_record_shows_its_payload() {
        let shows = |secrecy| Sealer::new(&KEY, secrecy).seal(b"a card number").ends_with(b"a card number");
        assert_eq!([Secrecy::Readable, Secrecy::Encrypted].map(shows), [true, false]);
    }

    #[test]
    fn small_records_share_one_allocation_while_in_use() {
        let (mut sealer, mut opener) =
            (Sealer::new(&KEY, Secrecy::Encrypted), Opener::new(&KEY, Secrecy::Encrypted, BytesMut::new()));
        let (mut in_use, mut room) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            opener.make_room();
            room.push(opener.buffer.capacity());
            opener.buffer.extend_from_slice(&sealer.seal(b"one"));
            let mut out = BytesMut::new();
            assert_eq!(opener.open(&mut out), Ok(3));
            in_use.push(out);
        }
        assert!(room[0] > room[1] && room[1] > room[2], "{room:?}");
        assert!(in_use.iter().all(|out| out == "one"));
    }

    #[test]
    fn replayed_or_dropped_record_is_detected() {
        let parts = [b"one".to_vec(), b"two".to_vec()];
        let stream = sealed(&parts, Secrecy::Encrypted);
        let (first, second) = stream.split_at(HEAD_BYTES + 3);
        let opened = |parts: &[&[u8]]| {
            Opener::new(&KEY, Secrecy::Encrypted, BytesMut::from(&parts.concat()[..])).open(&mut BytesMut::new())
        };
        assert_eq!(opened(&[first, second]), Ok(6));
        assert_eq!(opened(&[first, first]), Err(Forged));
        assert_eq!(opened(&[second]), Err(Forged));
    }
}
