//! Pure functions that query and modify a byte string as a bitmap. Bit 0 is the most significant bit of the first byte,
//! and all bits past the end are 0.

use crate::command::arguments::{is, syntax_error};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::ops::Range;

/// `BITOP` combines this many bytes at a time, so that its intermediate results need little memory.
const BLOCK_BYTES: usize = 4096;

/// The operation with which BITOP combines bitmaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Join {
    /// Sets the bits that are set in all sources.
    And,
    /// Sets the bits that are set in any source.
    Or,
    /// Sets the bits that are set in an odd number of sources.
    Xor,
    /// Inverts the only source.
    Not,
    /// Keeps the bits of the first source that are set in no other.
    Diff,
    /// Keeps the bits of the other sources that are not set in the first.
    Diff1,
    /// Keeps the bits of the first source that are also set in another.
    AndOr,
    /// Sets the bits that are set in exactly one source.
    One,
}

impl Join {
    /// Parses the operation from BITOP's arguments.
    pub fn named(arguments: &[Bytes]) -> Result<Join, Reply> {
        let names = [
            ("AND", Join::And),
            ("OR", Join::Or),
            ("XOR", Join::Xor),
            ("NOT", Join::Not),
            ("DIFF", Join::Diff),
            ("DIFF1", Join::Diff1),
            ("ANDOR", Join::AndOr),
            ("ONE", Join::One),
        ];
        let (name, join) = names.into_iter().find(|(name, _)| is(&arguments[1], name)).ok_or_else(syntax_error)?;
        match join {
            Join::Diff | Join::Diff1 | Join::AndOr if arguments.len() < 5 => {
                Err(Reply::error(format!("ERR BITOP {name} must be called with at least two source keys.")))
            }
            Join::Not if arguments.len() != 4 => {
                Err(Reply::error("ERR BITOP NOT must be called with a single source key."))
            }
            join => Ok(join),
        }
    }

    /// Combines the bitmaps. Shorter ones are padded with zeros to the length of the longest.
    pub fn of(self, rows: &[Bytes]) -> Vec<u8> {
        let Some((first, others)) = rows.split_first() else { return Vec::new() };
        let mut joined = first.to_vec();
        joined.resize(rows.iter().map(Bytes::len).max().unwrap_or(0), 0);
        match self {
            Join::And => others.iter().for_each(|row| {
                combine(&mut joined, row, |byte, other| byte & other);
                joined[row.len()..].fill(0);
            }),
            Join::Or => others.iter().for_each(|row| combine(&mut joined, row, |byte, other| byte | other)),
            Join::Xor => others.iter().for_each(|row| combine(&mut joined, row, |byte, other| byte ^ other)),
            Join::Not => joined.iter_mut().for_each(|byte| *byte = !*byte),
            Join::Diff => others.iter().for_each(|row| combine(&mut joined, row, |byte, other| byte & !other)),
            Join::Diff1 => combine_with_all(&mut joined, others, |byte, any, _| !byte & any),
            Join::AndOr => combine_with_all(&mut joined, others, |byte, any, _| byte & any),
            Join::One => combine_with_all(&mut joined, others, |byte, any, several| (byte ^ any) & !several),
        }
        joined
    }
}

fn combine(joined: &mut [u8], row: &[u8], rule: impl Fn(u8, u8) -> u8) {
    joined.iter_mut().zip(row).for_each(|(byte, other)| *byte = rule(*byte, *other));
}

/// Applies `rule` to each byte, with the bits that are set there in any of `rows`, and those set in several of them.
fn combine_with_all(joined: &mut [u8], rows: &[Bytes], rule: impl Fn(u8, u8, u8) -> u8) {
    let mut rests: Vec<&[u8]> = rows.iter().map(|row| &row[..]).collect();
    for block in joined.chunks_mut(BLOCK_BYTES) {
        let mut seen = [(0u8, 0u8); BLOCK_BYTES];
        rests.retain_mut(|rest| {
            for ((any, several), byte) in seen.iter_mut().zip(*rest) {
                *several |= *any & byte;
                *any |= byte;
            }
            rest.split_off(..BLOCK_BYTES).is_some()
        });
        block.iter_mut().zip(&seen).for_each(|(byte, (any, several))| *byte = rule(*byte, *any, *several));
    }
}

/// The mask of a bit in its byte.
fn mask(at: u64) -> u8 {
    0x80 >> (at % 8)
}

pub fn bit(row: &[u8], at: u64) -> bool {
    usize::try_from(at / 8).ok().and_then(|byte| row.get(byte)).is_some_and(|byte| byte & mask(at) != 0)
}

/// A copy of the bitmap with one bit set or cleared, extended if necessary.
pub fn with_bit(row: &[u8], at: u64, on: bool) -> Vec<u8> {
    let mut new = row.to_vec();
    new.resize(row.len().max((at / 8) as usize + 1), 0);
    let byte = &mut new[(at / 8) as usize];
    *byte = if on { *byte | mask(at) } else { *byte & !mask(at) };
    new
}

/// Counts the set bits in a range of the bitmap.
pub fn count(row: &[u8], bits: Range<u64>) -> u64 {
    pieces(row, bits).map(|piece| u64::from(piece.word(row, false).count_ones())).sum()
}

/// Finds the first bit in a range of the bitmap that equals `wanted`.
pub fn first(row: &[u8], bits: Range<u64>, wanted: bool) -> Option<u64> {
    pieces(row, bits).find_map(|piece| {
        let zeros = piece.word(row, !wanted).leading_zeros();
        (zeros < u64::BITS).then(|| piece.from / 64 * 64 + u64::from(zeros))
    })
}

/// The part of a bit range that falls into one 64-bit word.
struct Piece {
    from: u64,
    to: u64,
}

fn pieces(row: &[u8], bits: Range<u64>) -> impl Iterator<Item = Piece> {
    let mut from = bits.start;
    let end = bits.end.min(row.len() as u64 * 8);
    std::iter::from_fn(move || {
        (from < end).then(|| {
            let piece = Piece { from, to: end.min((from / 64 + 1) * 64) };
            from = piece.to;
            piece
        })
    })
}

impl Piece {
    /// The piece's big-endian word, optionally inverted, with all bits outside the piece cleared.
    fn word(&self, row: &[u8], inverted: bool) -> u64 {
        let begin = (self.from / 64 * 8) as usize;
        let bytes = &row[begin..row.len().min(begin + 8)];
        let mut all = [0; 8];
        all[..bytes.len()].copy_from_slice(bytes);
        let word = u64::from_be_bytes(all) ^ if inverted { u64::MAX } else { 0 };
        let (skipped, kept) = (self.from % 64, self.to - self.from);
        word & (u64::MAX << (64 - kept) >> skipped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn naive(row: &[u8]) -> Vec<bool> {
        row.iter().flat_map(|byte| (0..8).map(move |at| byte >> (7 - at) & 1 == 1)).collect()
    }

    fn row() -> impl Strategy<Value = Vec<u8>> {
        vec(prop_oneof![Just(0u8), Just(0xff), any::<u8>()], 0..40)
    }

    proptest! {
        #[test]
        fn count_and_search_match_a_naive_scan(row in row(), from in 0u64..400, length in 0u64..400, wanted: bool) {
            let bits = from..from + length;
            let lamps = naive(&row);
            let within = |at: &usize| bits.contains(&(*at as u64));
            let set = (0..lamps.len()).filter(within).filter(|at| lamps[*at]).count();
            prop_assert_eq!(count(&row, bits.clone()), set as u64);
            let found = (0..lamps.len()).filter(within).find(|at| lamps[*at] == wanted);
            prop_assert_eq!(first(&row, bits.clone(), wanted), found.map(|at| at as u64));
        }

        #[test]
        fn setting_a_bit_leaves_the_others_unchanged(row in row(), at in 0u64..400, on: bool) {
            let new = with_bit(&row, at, on);
            prop_assert_eq!(new.len(), row.len().max(at as usize / 8 + 1));
            for place in 0..new.len() as u64 * 8 {
                prop_assert_eq!(bit(&new, place), if place == at { on } else { bit(&row, place) });
            }
            prop_assert_eq!(naive(&row), (0..row.len() as u64 * 8).map(|at| bit(&row, at)).collect::<Vec<_>>());
        }

        #[test]
        fn joining_is_done_bit_by_bit(rows in vec(row(), 1..4)) {
            let rows: Vec<Bytes> = rows.into_iter().map(Bytes::from).collect();
            let longest = rows.iter().map(Bytes::len).max().unwrap();
            let rule = |join: Join, set: usize, first: bool| match join {
                Join::And => set == rows.len(),
                Join::Or => set > 0,
                Join::Xor | Join::Not => set % 2 == 1,
                Join::Diff => first && set == 1,
                Join::Diff1 => !first && set > 0,
                Join::AndOr => first && set > 1,
                Join::One => set == 1,
            };
            for join in [Join::And, Join::Or, Join::Xor, Join::Diff, Join::Diff1, Join::AndOr, Join::One] {
                let joined = join.of(&rows);
                prop_assert_eq!(joined.len(), longest);
                for at in 0..longest as u64 * 8 {
                    let set = rows.iter().filter(|row| bit(row, at)).count();
                    prop_assert_eq!(bit(&joined, at), rule(join, set, bit(&rows[0], at)), "{:?} {}", join, at);
                }
            }
            let not = Join::Not.of(&rows[..1]);
            prop_assert!(not.iter().zip(&rows[0]).all(|(new, old)| *new == !old) && not.len() == rows[0].len());
        }
    }
}
