//! Diffs between bitmaps that differ in a few bits.
//!
//! A diff lists the flipped bits, each as a varint with its distance from the previous one. The old bitmap is first cut, or
//! padded with zeros, to the length of the new one.

use super::varint;

/// Equal ranges of this size are skipped with one comparison.
const CHUNK_BYTES: usize = 32;

/// Appends a diff from `old` to `new`. Returns false, and leaves `out` unchanged, if it would exceed half of `new`.
pub fn encode(old: &[u8], new: &[u8], out: &mut Vec<u8>) -> bool {
    let (start, mut last, mut old_chunks) = (out.len(), 0, old.chunks(CHUNK_BYTES));
    for (number, chunk) in new.chunks(CHUNK_BYTES).enumerate() {
        let old_chunk = old_chunks.next().unwrap_or(&[0; CHUNK_BYTES]);
        if chunk == old_chunk {
            continue;
        }
        for (at, byte) in chunk.iter().enumerate() {
            let mut flipped = byte ^ old_chunk.get(at).unwrap_or(&0);
            while flipped != 0 {
                let bit = 8 * (number * CHUNK_BYTES + at) + flipped.trailing_zeros() as usize;
                varint::put_length(out, bit - last);
                (last, flipped) = (bit, flipped & (flipped - 1));
            }
        }
        if out.len() - start > new.len() / 2 {
            out.truncate(start);
            return false;
        }
    }
    true
}

/// Appends the new bitmap, which has `length` bytes. Returns `None` if the diff does not fit.
pub fn apply(old: &[u8], mut diff: &[u8], length: usize, out: &mut Vec<u8>) -> Option<()> {
    let (start, mut bit) = (out.len(), 0);
    out.extend_from_slice(old);
    out.resize(start + length, 0);
    while !diff.is_empty() {
        bit += varint::take_length(&mut diff)?;
        *out.get_mut(start + bit / 8)? ^= 1 << (bit % 8);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_diff_reproduces_the_new_bitmap_with_two_bytes_per_bit(
            old in vec(any::<u8>(), 0..300),
            length in 40usize..300,
            bits in vec(0usize..2400, 0..10),
        ) {
            let (mut new, mut diff, mut applied) = (old.clone(), Vec::new(), Vec::new());
            new.resize(length, 0);
            bits.iter().for_each(|bit| new[bit / 8 % length] ^= 1 << (bit % 8));
            prop_assert!(encode(&old, &new, &mut diff) && diff.len() <= 2 * bits.len());
            prop_assert_eq!((apply(&old, &diff, length, &mut applied), &applied), (Some(()), &new));
        }
    }
}
