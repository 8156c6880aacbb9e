//! Decompresses LZF, Marc Lehmann's compression format, which Redis uses in `DUMP` payloads.
//!
//! ```text
//! 000LLLLL                        L + 1 literal bytes follow
//! LLLooooo oooooooo               copy L + 2 bytes (L below 7) from o + 1 bytes back
//! 111ooooo LLLLLLLL oooooooo      copy L + 9 bytes from o + 1 bytes back
//! ```
//! Compression is not implemented, because Redis also accepts uncompressed payloads.

/// An upper bound on the output per compressed byte.
pub(super) const EXPANSION_MAX: usize = 264;

/// Decompresses `packed`. Returns `None` if it is malformed or does not yield exactly `length` bytes.
pub fn unpack(packed: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(length.min(packed.len().saturating_mul(EXPANSION_MAX)));
    let mut rest = packed;
    while let Some((control, tail)) = rest.split_first() {
        rest = tail;
        if *control < 32 {
            let run = usize::from(*control) + 1;
            out.extend_from_slice(rest.get(..run)?);
            rest = &rest[run..];
        } else {
            let mut match_length = usize::from(control >> 5) + 2;
            if match_length == 9 {
                match_length += usize::from(*rest.first()?);
                rest = &rest[1..];
            }
            let back = usize::from(control & 31) << 8 | usize::from(*rest.first()?);
            rest = &rest[1..];
            let from = out.len().checked_sub(back + 1)?;
            // Copy byte by byte, because the source may overlap the output.
            (from..from + match_length).for_each(|at| out.push(out[at]));
        }
        if out.len() > length {
            return None;
        }
    }
    (out.len() == length).then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn literals_and_back_references_are_decompressed() {
        assert_eq!(unpack(&[2, b'a', b'b', b'c'], 3).unwrap(), b"abc");
        assert_eq!(unpack(&[1, b'a', b'b', 0x20 | 2 << 5, 1], 7).unwrap(), b"abababa");
        assert_eq!(unpack(&[0, b'a', 0xe0, 10, 0], 20).unwrap(), [b'a'; 20]);
        assert_eq!(unpack(&[], 0).unwrap(), b"");
    }

    #[test]
    fn truncated_input_and_invalid_back_references_are_rejected() {
        for (packed, length) in [
            (&[2, b'a'][..], 3),
            (&[0x20], 3),
            (&[0xe0, 1], 10),
            (&[0x20, 0], 3),
            (&[0, b'a', 0x20, 1], 4),
            (&[0, b'a'], 2),
            (&[1, b'a', b'b'], 1),
        ] {
            assert_eq!(unpack(packed, length), None, "{packed:?}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_input_never_panics_or_exceeds_the_declared_length(
            packed in proptest::collection::vec(any::<u8>(), 0..60), length in 0usize..300
        ) {
            prop_assert!(unpack(&packed, length).is_none_or(|bytes| bytes.len() == length));
        }
    }
}
