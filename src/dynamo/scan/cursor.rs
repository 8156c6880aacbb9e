//! `SCAN` cursors: a position in token order, encoded as a number that every client can represent exactly.
//!
//! JavaScript, Lua and many other clients store numbers as doubles, which round integers from 2^53 upwards. A cursor
//! that was rounded up would skip keys, so cursors stay below 2^53.
//!
//! ```text
//! bit 52..19   the cell: the first 34 bits of a token (its slot and 20 bits of its hash)
//! bit 18..0    a checksum of the cell
//! ```
//!
//! # Contract
//! - A scan resumes at the first token of the cursor's cell, and all keys before that token have been returned. The
//!   keys of one cell are returned together.
//! - Release 179e777 returns the token divided by two (a *half token*) instead, which can be up to 2^63. Such a cursor
//!   is recognized by its size or by a failing checksum, and the rest of that scan uses half tokens too. A scan can
//!   therefore alternate between nodes that use either form. A node of 179e777 treats every cursor as a half token,
//!   which is before the intended position, so the scan restarts near the beginning at most once.
//! - A half token that a client has rounded resumes slightly before the intended position.
//!
//! A small risk remains. Half tokens below 2^53 belong to the first 16 slots, and one in 524,288 of them passes the
//! checksum by accident and skips keys. Nodes that use the checksum never return such a cursor.

/// Bits of a token below its cell.
const CELL_SHIFT: u32 = 30;

/// Bits of the check.
const CHECK_BITS: u32 = 19;

/// From here on doubles round.
const EXACT_BELOW: u64 = 1 << 53;

/// How many tokens a rounded half may be off: half a step of doubles below 2^63, and as much again for writing it in few digits.
const ROUNDED_BY: u64 = 2 * 1024;

/// What a number means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Cell,
    Half,
}

/// A cursor that a client came with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    form: Form,
    token: u64,
}

/// Where a SCAN is to go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Next {
    /// The number to give out; 0: it is over.
    pub number: u64,
    /// Keys of this token and later ones will be told then, so they are not to be told now; `None` if it is over.
    pub token: Option<u64>,
}

impl Cursor {
    /// What a number says.
    pub fn read(number: u64) -> Cursor {
        match number < EXACT_BELOW && is_checked(number) {
            true => Cursor { form: Form::Cell, token: number >> CHECK_BITS << CELL_SHIFT },
            false => Cursor { form: Form::Half, token: number.saturating_mul(2) },
        }
    }

    /// The token to begin with.
    pub fn start(&self) -> u64 {
        self.token - self.rounded_by()
    }

    /// How many tokens the client's rounding may have made of it.
    fn rounded_by(&self) -> u64 {
        if self.form == Form::Half && self.token / 2 >= EXACT_BELOW { ROUNDED_BY } else { 0 }
    }

    /// The cursor for who has been told everything before `token`, or a little less; 0: everything there is. `None` if it would not be
    /// beyond this one, or could be taken for another.
    pub fn next(&self, token: u64) -> Option<Next> {
        if token == 0 {
            return Some(Next { number: 0, token: None });
        }
        let (number, token) = match self.form {
            Form::Cell => {
                let cell = token >> CELL_SHIFT;
                (cell << CHECK_BITS | check(cell), cell << CELL_SHIFT)
            }
            Form::Half => (token / 2, token & !1),
        };
        // Also once it is rounded.
        let is_beyond = token > self.token.saturating_add(2 * self.rounded_by());
        let is_clear = Cursor::read(number).form == self.form;
        (is_beyond && is_clear).then_some(Next { number, token: Some(token) })
    }
}

fn check(cell: u64) -> u64 {
    // Fibonacci hashing: the high bits of the product depend on all of the cell.
    cell.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - CHECK_BITS)
}

fn is_checked(number: u64) -> bool {
    check(number >> CHECK_BITS) == number & ((1 << CHECK_BITS) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::key::{SLOTS, Token};
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    /// One call of SCAN: the number that was answered, and the tokens that were told.
    type Answer = (u64, Vec<u64>);

    /// A node that keeps these tokens, in order, and tells so many in a call.
    fn scan(tokens: &[u64], number: u64, count: usize) -> Answer {
        let cursor = Cursor::read(number);
        let mut told: Vec<u64> = Vec::new();
        let mut ahead = tokens.iter().copied().skip_while(|token| *token < cursor.start()).peekable();
        loop {
            told.extend(ahead.next());
            let next = cursor.next(ahead.peek().copied().unwrap_or(0));
            if let Some(next) = next.filter(|next| told.len() >= count || next.number == 0) {
                told.retain(|token| next.token.is_none_or(|until| *token < until));
                return (next.number, told);
            }
        }
    }

    /// The same node in release 179e777.
    fn scan_of_179e777(tokens: &[u64], number: u64, count: usize) -> Answer {
        let from = number.saturating_mul(2);
        let mut told: Vec<u64> = Vec::new();
        let mut ahead = tokens.iter().copied().skip_while(|token| *token < from).peekable();
        loop {
            told.extend(ahead.next());
            let next = ahead.peek().copied().unwrap_or(0);
            // The one half in 524,288 is left out here: see the module.
            if next == 0 || (told.len() >= count && next & !1 > from && !is_checked(next / 2)) {
                return (next / 2, told);
            }
        }
    }

    /// What a client does to a number that keeps it in a double: exactly, or in as many digits as it takes to find the double again.
    fn rounded(number: u64, digits: bool) -> u64 {
        let double = number as f64;
        if digits { shortest(double) } else { double as u64 }
    }

    /// As JavaScript writes it: the shortest digits, and zeros behind them.
    fn shortest(double: f64) -> u64 {
        let text = format!("{double:e}");
        let (digits, exponent) = text.split_once('e').unwrap();
        let digits = digits.replace('.', "");
        format!("{digits:0<width$}", width = exponent.parse::<usize>().unwrap() + 1).parse().unwrap()
    }

    #[test]
    fn a_cursor_is_exact_in_a_double_and_comes_back() {
        let begin = Cursor::read(0);
        assert_eq!((begin.start(), begin.next(0)), (0, Some(Next { number: 0, token: None })));
        assert_eq!(begin.next((1 << CELL_SHIFT) - 1), None, "a cell is not parted");
        for token in [1 << CELL_SHIFT, Token::first_of(1).0, Token::first_of(SLOTS - 1).0 + 7, u64::MAX] {
            let next = begin.next(token).unwrap();
            assert!(next.number > 0 && next.number < EXACT_BELOW, "{token:x}");
            let read = Cursor::read(next.number);
            assert_eq!((Some(read.start()), read.form), (next.token, Form::Cell));
            assert!(read.start() <= token && token - read.start() < 1 << CELL_SHIFT);
            assert_eq!(read.next(token), None, "it goes on");
        }
    }

    #[test]
    fn halves_are_known_and_answered_with_halves() {
        for slot in 1..SLOTS {
            // Where a range of slots ends a node of that release goes on at the first token of the next.
            assert_eq!(Cursor::read(Token::first_of(slot).0 / 2).form, Form::Half, "slot {slot}");
        }
        let half = Cursor::read(5);
        assert_eq!((half.start(), half.next(13)), (10, Some(Next { number: 6, token: Some(12) })));
        assert_eq!((half.next(11), half.next(0)), (None, Some(Next { number: 0, token: None })));
        assert_eq!(Cursor::read(u64::MAX).start(), u64::MAX - ROUNDED_BY);
    }

    /// Keys all over the place, many in one slot among them, and some side by side.
    fn tokens() -> impl Strategy<Value = BTreeSet<u64>> {
        let one_slot = (1u64 << 50..2 << 50).prop_map(|token| token & !((1 << 24) - 1));
        let early = 1u64..16 << 50;
        let close = (0u64..40).prop_map(|at| (9000 << 50) + at * 700);
        proptest::collection::btree_set(prop_oneof![1u64.., early, one_slot, close], 0..200)
    }

    proptest! {
        #[test]
        fn every_key_is_told_once_also_to_who_keeps_doubles(tokens in tokens(), count in 1usize..20) {
            let tokens: Vec<u64> = tokens.into_iter().collect();
            let (mut number, mut told) = (0, Vec::new());
            loop {
                let (next, keys) = scan(&tokens, number, count);
                told.extend(keys);
                prop_assert!(next == 0 || next > number);
                prop_assert_eq!(rounded(next, false), next);
                prop_assert_eq!(rounded(next, true), next);
                number = next;
                if number == 0 {
                    break;
                }
            }
            prop_assert_eq!(told, tokens);
        }

        /// Each call at a node of either release; it comes to its end, and misses nothing.
        #[test]
        fn a_scan_goes_back_and_forth_between_releases(
            tokens in tokens(), count in 1usize..20, at_old in proptest::collection::vec(any::<bool>(), 1..9)
        ) {
            let tokens: Vec<u64> = tokens.into_iter().collect();
            let (mut number, mut told) = (0, BTreeSet::new());
            for call in 0.. {
                prop_assert!(call <= 2 * tokens.len() + 2, "it does not end");
                let scan = if at_old[call % at_old.len()] { scan_of_179e777 } else { scan };
                let (next, keys) = scan(&tokens, number, count);
                told.extend(keys);
                number = next;
                if number == 0 {
                    break;
                }
            }
            prop_assert!(tokens.iter().all(|token| told.contains(token)));
        }

        /// Who began at an old node and rounds what it was given misses nothing from here on.
        #[test]
        fn rounded_halves_pass_no_key_by(tokens in tokens(), count in 1usize..20, digits: bool) {
            let tokens: Vec<u64> = tokens.into_iter().collect();
            let (mut number, first) = scan_of_179e777(&tokens, 0, count);
            let mut told: BTreeSet<u64> = first.into_iter().collect();
            while number != 0 {
                let (next, keys) = scan(&tokens, rounded(number, digits), count);
                told.extend(keys);
                prop_assert!(next == 0 || next > number, "it goes on");
                number = next;
            }
            prop_assert!(tokens.iter().all(|token| told.contains(token)));
        }
    }
}
