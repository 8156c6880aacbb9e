//! Binary diffs that are fast enough to compute on every write.
//!
//! A diff is a sequence of steps, each of which appends some literal bytes and then a range of the old string:
//!
//! ```text
//! varint  the number of literal bytes, followed by those bytes
//! varint  the offset of the range
//! varint  the length of the range
//! ```
//!
//! # Contract
//! - Applying a diff to the old string reproduces the new one. A diff does not identify its old string, so the caller
//!   must.
//! - The encoders make one pass and build no index. Unlike [`patch`](super::patch), they therefore miss ranges that have
//!   moved far.
//! - The decoders do not trust the diff.

use super::varint;
use memchr::memmem;
use smallvec::SmallVec;
use std::ops::Range;

/// The minimum length of a match.
const MATCH_BYTES_MIN: usize = 16;

/// A match of this length is accepted without searching for a better one.
const GOOD_MATCH_BYTES: usize = 256;

/// How far past the previous match the old string is searched. This is the longest removal that [`encode`] skips.
const WINDOW_BYTES: usize = 8 << 10;

/// Most changes in place affect one integer field of at most this size.
const WORD_BYTES: usize = 8;

/// A range that both strings contain.
#[derive(Clone, Copy, Default)]
struct Match {
    old: usize,
    new: usize,
    length: usize,
}

impl Match {
    /// The match that starts at these offsets, if it is long enough.
    fn at((old, old_at): (&[u8], usize), (new, new_at): (&[u8], usize)) -> Option<Match> {
        let length = common_prefix(old.get(old_at..)?, new.get(new_at..)?);
        (length >= MATCH_BYTES_MIN).then_some(Match { old: old_at, new: new_at, length })
    }

    fn end(&self) -> usize {
        self.new + self.length
    }
}

/// The ranges that an edit has copied from the old string, in their order in the new one. They yield a diff without a
/// search.
#[derive(Clone, Default)]
pub struct Copies(SmallVec<[Match; 2]>);

impl Copies {
    /// The ranges of a diff that has been applied successfully.
    pub fn of_diff(mut diff: &[u8]) -> Copies {
        let (mut copies, mut new) = (Copies::default(), 0);
        while let Some((literal, offset, length)) = take_step(&mut diff) {
            copies.push(offset..offset + length, new + literal.len());
            new += literal.len() + length;
        }
        copies
    }

    /// Records that a range of the old string was copied to the offset `new`.
    pub fn push(&mut self, old: Range<usize>, new: usize) {
        if old.len() >= MATCH_BYTES_MIN {
            self.0.push(Match { old: old.start, new, length: old.len() });
        }
    }

    /// The ranges that remain of the old string after this edit and the `next` one.
    pub fn then(&self, next: &Copies) -> Copies {
        let mut both = Copies::default();
        for second in &next.0 {
            let overlapping = &self.0[self.0.partition_point(|first| first.end() <= second.old)..];
            for first in overlapping.iter().take_while(|first| first.new < second.old + second.length) {
                let (from, to) = (first.new.max(second.old), first.end().min(second.old + second.length));
                both.push(first.old + from - first.new..first.old + to - first.new, second.new + from - second.old);
            }
        }
        both
    }

    /// The same ranges, in strings that both have this many more bytes in front.
    pub fn shifted(&self, by: usize) -> Copies {
        Copies(self.0.iter().map(|copy| Match { old: copy.old + by, new: copy.new + by, ..*copy }).collect())
    }

    /// The total length of the ranges.
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|copy| copy.length).sum()
    }

    /// Appends the diff from `old` to `new`. It also copies the start of their headers, if that is the same.
    pub fn encode(&self, old: &[u8], new: &[u8], out: &mut Vec<u8>) {
        let header = &new[..self.0.first().map_or(0, |first| first.new)];
        let mut end = 0;
        for copy in Match::at((old, 0), (header, 0)).iter().chain(&self.0) {
            put_step(out, &new[end..copy.new], copy);
            end = copy.end();
        }
        if end < new.len() {
            put_step(out, &new[end..], &Match::default());
        }
    }
}

/// Appends a diff from `old` to `new`. Returns false, and leaves `out` unchanged, if it would exceed half of `new`.
pub fn encode(old: &[u8], new: &[u8], out: &mut Vec<u8>) -> bool {
    encode_with(old, new, out, |old_at, new_at| {
        // After an append, too little of the old string remains for a match.
        if old_at.min(new_at) + MATCH_BYTES_MIN > old.len() {
            return None;
        }
        let window = &old[old_at..old.len().min(old_at + WINDOW_BYTES)];
        // The last probe stays clear of a trailing checksum.
        let farthest = (new.len() - new_at).checked_sub(MATCH_BYTES_MIN + 2 * WORD_BYTES)?;
        let next = |skip: &usize| (*skip < farthest).then(|| (2 * skip + MATCH_BYTES_MIN).min(farthest));
        std::iter::successors(Some(0), next).find_map(|skip| {
            let probe = new_at + skip;
            let in_place = |old_at: usize| Match::at((old, old_at + WORD_BYTES), (new, probe + WORD_BYTES));
            let near = in_place(old_at + skip).or_else(|| in_place(probe));
            if window.len() < MATCH_BYTES_MIN || near.is_some_and(|near| near.length >= GOOD_MATCH_BYTES) {
                return near;
            }
            let moved = memmem::find(window, &new[probe..probe + MATCH_BYTES_MIN]);
            let moved = moved.and_then(|found| Match::at((old, old_at + found), (new, probe)));
            // Also try the same offset in both strings. In a sparse bitmap, an earlier match at a different offset may
            // have been a coincidence.
            let unmoved = (old_at != new_at).then(|| in_place(probe)).flatten();
            [moved, unmoved, near].into_iter().flatten().max_by_key(Match::end)
        })
    })
}

/// Like [`encode`], for a few edits of long and repetitive text. It prefers long matches, because a short one may belong
/// to a similar record nearby, and it skips removals of any length.
pub fn encode_far(old: &[u8], new: &[u8], out: &mut Vec<u8>) -> bool {
    let find = |old_at: usize, new_at: usize| {
        let skips = std::iter::successors(Some(0), |skip| Some(2 * skip + MATCH_BYTES_MIN));
        let mut probes = skips.map_while(|skip| Some((skip, new.get(new_at + skip..)?.get(..GOOD_MATCH_BYTES)?)));
        let moved = probes.find_map(|(skip, probe)| {
            // The window grows with the distance, so the total work stays linear.
            let window = &old[old_at..old.len().min(old_at + WINDOW_BYTES + 4 * skip)];
            Match::at((old, old_at + memmem::find(window, probe)?), (new, new_at + skip))
        });
        moved.or_else(|| {
            let tail = new.len().checked_sub(MATCH_BYTES_MIN).filter(|tail| *tail >= new_at)?;
            Match::at((old, old.len().checked_sub(MATCH_BYTES_MIN)?), (new, tail))
        })
    };
    (old.len() > WINDOW_BYTES && encode_with(old, new, out, find)) || encode(old, new, out)
}

/// Like [`encode`], but never moves a range, so that the diff can be [applied in place](apply_in_place).
pub fn encode_in_place(old: &[u8], new: &[u8], out: &mut Vec<u8>) -> bool {
    encode_with(old, new, out, |_, from| {
        (from..old.len().min(new.len())).step_by(MATCH_BYTES_MIN).find_map(|at| Match::at((old, at), (new, at)))
    })
}

/// `find` returns the next match, given the offsets at which the previous one ended in `old` and in `new`.
fn encode_with(old: &[u8], new: &[u8], out: &mut Vec<u8>, find: impl Fn(usize, usize) -> Option<Match>) -> bool {
    let (start, mut last) = (out.len(), Match::default());
    while last.end() < new.len() {
        let found = find(last.old + last.length, last.end()).unwrap_or(Match { old: 0, new: new.len(), length: 0 });
        let skipped = &new[last.end()..found.new];
        let back = skipped.iter().rev().zip(old[..found.old].iter().rev()).take_while(|(a, b)| a == b).count();
        let literal = &skipped[..skipped.len() - back];
        if out.len() - start + literal.len() > new.len() / 2 {
            out.truncate(start);
            return false;
        }
        last = Match { old: found.old - back, new: found.new - back, length: found.length + back };
        put_step(out, literal, &last);
    }
    true
}

fn put_step(out: &mut Vec<u8>, literal: &[u8], copy: &Match) {
    varint::put_bytes(out, literal);
    varint::put_length(out, copy.old);
    varint::put_length(out, copy.length);
}

/// Appends the new string to `out`. Returns `None` if the diff does not fit `old`, or yields more than `bytes_max`.
pub fn apply(old: &[u8], mut diff: &[u8], mut bytes_max: usize, out: &mut Vec<u8>) -> Option<()> {
    while !diff.is_empty() {
        let (literal, offset, length) = take_step(&mut diff)?;
        let range = old.get(offset..)?.get(..length)?;
        bytes_max = bytes_max.checked_sub(literal.len() + length)?;
        out.extend_from_slice(literal);
        out.extend_from_slice(range);
    }
    Some(())
}

/// Applies the output of [`encode_in_place`]. Returns `None` if the diff does not fit `value`, which is then garbled.
pub fn apply_in_place(value: &mut Vec<u8>, mut diff: &[u8]) -> Option<()> {
    let mut at = 0;
    while !diff.is_empty() {
        let (literal, offset, length) = take_step(&mut diff)?;
        let end = at + literal.len();
        value.resize(value.len().max(end), 0);
        value[at..end].copy_from_slice(literal);
        if length > 0 && (offset != end || length > value.len() - end) {
            return None;
        }
        at = end + length;
    }
    value.truncate(at);
    Some(())
}

fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    /// The length of the leading chunks that are equal. A constant size lets the compiler use vector instructions.
    fn equal_chunks<const N: usize>(one: &[u8], other: &[u8]) -> usize {
        N * one.as_chunks::<N>().0.iter().zip(other.as_chunks::<N>().0).take_while(|(a, b)| a == b).count()
    }
    let mut length = equal_chunks::<32>(one, other);
    length += equal_chunks::<8>(&one[length..], &other[length..]);
    length + equal_chunks::<1>(&one[length..], &other[length..])
}

/// Returns a step's literal bytes, and the offset and length of its range.
fn take_step<'a>(diff: &mut &'a [u8]) -> Option<(&'a [u8], usize, usize)> {
    Some((varint::take_bytes(diff)?, varint::take_length(diff)?, varint::take_length(diff)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn diff_bytes(old: &[u8], new: &[u8]) -> Option<usize> {
        let mut diff = Vec::new();
        encode(old, new, &mut diff).then_some(diff.len())
    }

    #[test]
    fn diff_size_is_proportional_to_the_change() {
        let old: Vec<u8> = (0..2000u32).flat_map(|n| n.wrapping_mul(0x9e37_79b9).to_le_bytes()).collect();
        let edited = [&[1; 8], &old[8..900], &old[1500..7000], &[2; 8], &old[7000..], &[3; 100]].concat();
        assert!(diff_bytes(&old, &edited).unwrap() < 150);
        assert!(diff_bytes(&old, &old).unwrap() < 8);
        assert_eq!(diff_bytes(&old, &[7; 8000]), None);
    }

    #[test]
    fn nearby_changes_to_a_sparse_bitmap_have_a_small_diff() {
        let old: Vec<u8> = (0..50_000u32).map(|n| u8::from(n.wrapping_mul(n) % 1009 < 9)).collect();
        for at in (0..49_000).step_by(97) {
            let mut new = old.clone();
            (new[at], new[at + 40]) = (1, 1);
            assert!(diff_bytes(&old, &new).unwrap() < 200, "at {at}");
        }
    }

    proptest! {
        #[test]
        fn a_few_edits_of_similar_records_have_a_small_diff(
            edits in vec((0usize..2000, 0usize..2, 0usize..2), 1..4),
            removed in prop_oneof![Just(0), 1usize..900],
        ) {
            let record = |id| format!(r#"{{"id":{id},"count":9,"text":"{}"}},"#, "request served; ".repeat(5));
            let mut records: Vec<String> = (0..3000).map(record).collect();
            let old = records.concat();
            records.drain(2050..2050 + removed);
            for (at, removed, added) in edits {
                records.splice(at..at + removed, vec![record(at).replace(":9,", ":10,"); added]);
            }
            let (new, mut diff, mut applied) = (records.concat(), Vec::new(), Vec::new());
            prop_assert!(encode_far(old.as_bytes(), new.as_bytes(), &mut diff));
            prop_assert!(diff.len() < 2000, "{}", diff.len());
            apply(old.as_bytes(), &diff, new.len(), &mut applied);
            prop_assert!(applied == new.as_bytes());
        }

        #[test]
        fn applying_a_diff_reproduces_the_new_string(
            old in vec(0u8..3, 0..900),
            edits in vec((0usize..900, 0usize..40, vec(0u8..3, 0..40), any::<bool>()), 0..5),
        ) {
            let mut new = old.clone();
            for (at, removed, added, overwrites) in edits {
                let end = new.len().min(at + if overwrites { added.len() } else { removed });
                new.splice(at.min(end)..end, added);
            }
            let (mut diff, mut applied) = (Vec::new(), Vec::new());
            if encode(&old, &new, &mut diff) {
                prop_assert_eq!((apply(&old, &diff, new.len(), &mut applied), &applied), (Some(()), &new));
            }
            let (mut diff, mut applied) = (Vec::new(), old.clone());
            if encode_in_place(&old, &new, &mut diff) {
                prop_assert_eq!((apply_in_place(&mut applied, &diff), &applied), (Some(()), &new));
            }
        }

        #[test]
        fn the_copies_of_consecutive_edits_yield_a_diff(
            old in vec(any::<u8>(), 600),
            edits in vec((0usize..300, 0usize..60, vec(any::<u8>(), 0..40)), 1..5),
        ) {
            let (mut new, mut all) = (old.clone(), Copies::default());
            all.push(0..old.len(), 0);
            for (at, removed, added) in edits {
                let mut copies = Copies::default();
                copies.push(0..at, 0);
                copies.push(at + removed..new.len(), at + added.len());
                new.splice(at..at + removed, added);
                all = all.then(&copies);
            }
            let (mut diff, mut applied) = (Vec::new(), Vec::new());
            all.encode(&old, &new, &mut diff);
            apply(&old, &diff, new.len(), &mut applied);
            prop_assert!(applied == new && diff.len() < 300);
        }

        #[test]
        fn arbitrary_diffs_stay_within_their_limits(diff in vec(prop_oneof![9 => 0u8..20, 1 => any::<u8>()], 0..60)) {
            let (mut value, mut out) = (vec![1; 30], Vec::new());
            apply(&value, &diff, 40, &mut out);
            apply_in_place(&mut value, &diff);
            prop_assert!(out.len() <= 40 && value.len() <= 30 + diff.len());
        }
    }
}
