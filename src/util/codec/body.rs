//! An outgoing message body for scatter/gather I/O: short parts are copied into one buffer, and large values are shared
//! by reference.
//!
//! The body always yields the appended bytes in order, whether they were copied or shared.

use super::put_count;
use crate::util::simulated::{HAS_REAL_FRAMES, is_simulated};
use bytes::Bytes;

/// The size from which a piece is shared instead of copied. In a simulation, many objects reach it.
#[inline]
pub fn blob_bytes_min() -> usize {
    if is_simulated() && !HAS_REAL_FRAMES.get() { 64 } else { 64 * 1024 }
}

/// Bytes to be sent.
#[derive(Clone, Debug, Default)]
pub struct Body {
    flat: Vec<u8>,
    /// The shared pieces, each with its offset in `flat`.
    apart: Vec<(usize, Bytes)>,
    unordered: bool,
    is_overtakable: bool,
    is_broken_off: bool,
}

impl From<Vec<u8>> for Body {
    fn from(flat: Vec<u8>) -> Body {
        Body { flat, ..Body::default() }
    }
}

impl Body {
    /// Returns the buffer to which short items are appended.
    #[inline]
    pub fn end(&mut self) -> &mut Vec<u8> {
        &mut self.flat
    }

    /// Appends a piece: its `u32` length, then its bytes.
    #[inline]
    pub fn put_bytes(&mut self, piece: &Bytes) {
        put_count(&mut self.flat, piece.len());
        self.put(piece);
    }

    /// Appends bytes as they are.
    #[inline]
    pub fn put(&mut self, piece: &Bytes) {
        if piece.len() < blob_bytes_min() {
            self.flat.extend_from_slice(piece);
        } else {
            self.apart.push((self.flat.len(), piece.clone()));
        }
    }

    /// Empties the body but keeps its capacity.
    pub fn clear(&mut self) {
        self.flat.clear();
        self.apart.clear();
    }

    /// Allows this body to overtake messages that were sent earlier.
    pub fn unordered(self) -> Body {
        Body { unordered: true, ..self }
    }

    /// Whether the body may overtake messages that were sent earlier.
    #[inline]
    pub fn is_unordered(&self) -> bool {
        self.unordered
    }

    /// Allows all later messages to overtake this body.
    pub fn overtakable(self) -> Body {
        Body { is_overtakable: true, ..self }
    }

    /// Whether all later messages may overtake the body.
    pub fn is_overtakable(&self) -> bool {
        self.is_overtakable
    }

    /// Marks the body as incomplete because a part is unavailable. A receiver would misread the rest.
    pub fn break_off(&mut self) {
        self.is_broken_off = true;
    }

    /// Whether the body was [broken off](Body::break_off), and must not be sent.
    pub fn is_broken_off(&self) -> bool {
        self.is_broken_off
    }

    /// Whether any piece is shared instead of copied.
    #[inline]
    pub fn has_shared_pieces(&self) -> bool {
        !self.apart.is_empty()
    }

    /// Returns the total length in bytes.
    pub fn len(&self) -> usize {
        self.flat.len() + self.apart.iter().map(|(_, piece)| piece.len()).sum::<usize>()
    }

    /// Returns the length without the shared pieces.
    pub fn own_len(&self) -> usize {
        self.flat.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The bytes, if they are short and in one piece.
    #[inline]
    pub fn short(&self) -> Option<&[u8]> {
        (self.apart.is_empty() && self.flat.len() < blob_bytes_min()).then_some(&self.flat)
    }

    /// All bytes in one piece.
    pub fn into_bytes(self) -> Bytes {
        if self.has_shared_pieces() { self.parts().collect::<Vec<_>>().concat().into() } else { self.flat.into() }
    }

    /// The bytes, part by part.
    pub fn parts(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let mut from = 0;
        let apart = self.apart.iter().flat_map(move |(place, piece)| {
            let before = &self.flat[std::mem::replace(&mut from, *place)..*place];
            [before, piece]
        });
        let rest = self.apart.last().map_or(0, |(place, _)| *place);
        apart.chain([&self.flat[rest..]])
    }

    /// Converts the body into owned parts.
    pub fn into_parts(self) -> Vec<Bytes> {
        let flat = Bytes::from(self.flat);
        let (mut parts, mut from) = (Vec::with_capacity(2 * self.apart.len() + 1), 0);
        for (place, piece) in self.apart {
            parts.extend([flat.slice(from..place), piece]);
            from = place;
        }
        parts.push(flat.slice(from..));
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::codec::put_bytes;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_body_yields_the_appended_bytes_in_order(pieces in proptest::collection::vec((any::<u8>(), any::<bool>(), 0usize..3), 0..6)) {
            let (mut body, mut plain) = (Body::default(), Vec::new());
            for (byte, is_shared, more) in pieces {
                let piece = Bytes::from(vec![byte; if is_shared { blob_bytes_min() - 1 + more } else { more }]);
                body.put_bytes(&piece);
                put_bytes(&mut plain, &piece);
                body.end().push(byte);
                plain.push(byte);
            }
            prop_assert_eq!(body.len(), plain.len());
            prop_assert!(body.short().is_none_or(|short| short == plain));
            prop_assert!(body.parts().collect::<Vec<_>>().concat() == plain);
            prop_assert!(body.clone().into_bytes() == plain);
            prop_assert!(body.into_parts().concat() == plain);
        }
    }

    #[test]
    fn a_long_piece_is_shared() {
        let piece = Bytes::from(vec![7; blob_bytes_min()]);
        let mut body = Body::default();
        body.put_bytes(&piece);
        assert!(body.into_parts().iter().any(|part| part.as_ptr() == piece.as_ptr()));
    }
}
