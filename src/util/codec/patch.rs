//! Delta encoding in the style of rsync: describes a byte string as ranges copied from an older one, plus new bytes.
//!
//! # Contract
//! - For any two strings, passing the result of [`between`] to [`apply`] reproduces the new one. The patch is small if
//!   the new string consists mostly of long ranges of the old one, in any order and with any repetition.
//! - [`apply`] does not trust the patch. It rejects ranges outside the old string, and patches whose output would
//!   exceed the limit.

use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// The minimum length of a match.
const BLOCK: usize = 16;

/// A part of the new bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Piece {
    /// A range of the old bytes, as offset and length.
    Old(u32, u32),
    /// Literal bytes.
    New(Vec<u8>),
}

/// Computes the patch that turns `old` into `new`.
pub fn between(old: &[u8], new: &[u8]) -> Vec<Piece> {
    let block =
        |bytes: &[u8], at: usize| bytes.get(at..at + BLOCK).and_then(|block| <[u8; BLOCK]>::try_from(block).ok());
    let mut blocks: HashMap<[u8; BLOCK], usize> = HashMap::new();
    for at in (0..old.len()).step_by(BLOCK) {
        if let Some(block) = block(old, at) {
            blocks.entry(block).or_insert(at);
        }
    }
    let (mut pieces, mut covered, mut at) = (Vec::new(), 0, 0);
    while let Some(next) = block(new, at) {
        let Some(&found) = blocks.get(&next) else {
            at += 1;
            continue;
        };
        // Extend the match in both directions.
        let before =
            new[covered..at].iter().rev().zip(old[..found].iter().rev()).take_while(|(new, old)| new == old).count();
        let after = new[at..].iter().zip(&old[found..]).take_while(|(new, old)| new == old).count();
        if covered < at - before {
            pieces.push(Piece::New(new[covered..at - before].to_vec()));
        }
        pieces.push(Piece::Old((found - before) as u32, (before + after) as u32));
        at += after;
        covered = at;
    }
    if covered < new.len() {
        pieces.push(Piece::New(new[covered..].to_vec()));
    }
    pieces
}

/// Applies a patch. Returns `None` if a range is outside `old` or the result exceeds `bytes_max`.
pub fn apply(old: &[u8], pieces: &[Piece], bytes_max: usize) -> Option<Vec<u8>> {
    let mut new = Vec::new();
    for piece in pieces {
        let part = match piece {
            Piece::Old(from, bytes) => old.get(*from as usize..)?.get(..*bytes as usize)?,
            Piece::New(part) => part,
        };
        if part.len() > bytes_max - new.len() {
            return None;
        }
        new.extend_from_slice(part);
    }
    Some(new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The new bytes consist of ranges of the old ones in any order, with other bytes between them.
        #[test]
        fn applying_a_patch_reproduces_the_new_bytes(
            old in proptest::collection::vec(0u8..3, 0..200),
            parts in proptest::collection::vec((0usize..200, 0usize..100, proptest::collection::vec(any::<u8>(), 0..20)), 0..6),
        ) {
            let mut new = Vec::new();
            for (from, bytes, more) in parts {
                new.extend(old.iter().skip(from).take(bytes));
                new.extend(more);
            }
            let pieces = between(&old, &new);
            prop_assert_eq!(apply(&old, &pieces, new.len()), Some(new.clone()));
            prop_assert!(new.is_empty() || apply(&old, &pieces, new.len() - 1).is_none());
        }

        #[test]
        fn arbitrary_patches_never_exceed_the_size_limit(
            old in proptest::collection::vec(any::<u8>(), 0..40),
            pieces in proptest::collection::vec((any::<bool>(), 0u32..50, prop_oneof![0u32..50, any::<u32>()]), 0..6),
        ) {
            let piece = |(is_old, from, bytes)| if is_old { Piece::Old(from, bytes) } else { Piece::New(vec![7; from as usize]) };
            let pieces: Vec<Piece> = pieces.into_iter().map(piece).collect();
            prop_assert!(apply(&old, &pieces, 60).is_none_or(|new| new.len() <= 60));
        }
    }

    #[test]
    fn similar_inputs_produce_a_small_patch() {
        let old: Vec<u8> = (0..9000u32).flat_map(|n| (n * n).to_le_bytes()).collect();
        let new = [&[1, 2, 3], &old[5000..], &[4, 5], &old[..20_001], &old[77..]].concat();
        assert_eq!(between(&old, &new).len(), 5);
        assert_eq!(between(&old, &old), [Piece::Old(0, 36_000)]);
    }
}
