//! `SCAN` cursors: a position in token order, encoded as a number that every client can represent exactly.
//!
//! Many clients store numbers as doubles, and Lua prints only 14 digits of them. A cursor that was rounded up would skip
//! keys, so cursors are short. They name a *cell*: the first 34 bits of a token (its slot and 20 bits of its hash).
//! The number is the cell followed by one unused bit.
//!
//! # Contract
//! - A scan resumes at the first token of the cursor's cell, and all keys before that token have been returned. The
//!   keys of one cell are returned together.
//! - As in Redis, every number is a valid cursor.

/// The number of bits of a token below its cell.
const CELL_SHIFT: u32 = 30;

const NUMBER_MAX: u64 = (u64::MAX >> CELL_SHIFT) << 1 | 1;

/// A cursor that a client sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    cell: u64,
}

/// The position at which a scan continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Next {
    /// The cursor for the client, or 0 if the scan is complete.
    pub number: u64,
    /// The first token that the current reply must leave out, or `None` if the scan is complete.
    pub token: Option<u64>,
}

impl Cursor {
    /// Decodes a cursor. A number that is too large refers to the last cell.
    pub fn read(number: u64) -> Cursor {
        Cursor { cell: number.min(NUMBER_MAX) >> 1 }
    }

    /// The first token to scan.
    pub fn start(&self) -> u64 {
        self.cell << CELL_SHIFT
    }

    /// Returns the position for a scan that has covered everything before `token`, where 0 means the whole ring.
    /// Returns `None` if the scan has not left this cursor's cell yet.
    pub fn next(&self, token: u64) -> Option<Next> {
        if token == 0 {
            return Some(Next { number: 0, token: None });
        }
        let cell = token >> CELL_SHIFT;
        (cell > self.cell).then_some(Next { number: cell << 1, token: Some(cell << CELL_SHIFT) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::key::{SLOTS, Token};
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    /// Models one `SCAN` call on a node with these sorted tokens. Returns the next cursor and the tokens of the reply.
    fn scan(tokens: &[u64], number: u64, count: usize) -> (u64, Vec<u64>) {
        let cursor = Cursor::read(number);
        let mut found: Vec<u64> = Vec::new();
        let mut ahead = tokens.iter().copied().skip_while(|token| *token < cursor.start()).peekable();
        loop {
            found.extend(ahead.next());
            let next = cursor.next(ahead.peek().copied().unwrap_or(0));
            if let Some(next) = next.filter(|next| found.len() >= count || next.number == 0) {
                found.retain(|token| next.token.is_none_or(|until| *token < until));
                return (next.number, found);
            }
        }
    }

    #[test]
    fn a_cursor_resumes_at_the_start_of_its_cell() {
        let begin = Cursor::read(0);
        assert_eq!((begin.start(), begin.next(0)), (0, Some(Next { number: 0, token: None })));
        assert_eq!(begin.next((1 << CELL_SHIFT) - 1), None, "a cell must not be split");
        for token in [1 << CELL_SHIFT, Token::first_of(1).0, Token::first_of(SLOTS - 1).0 + 7, u64::MAX] {
            let next = begin.next(token).unwrap();
            assert!((1..=NUMBER_MAX).contains(&next.number), "{token:x}");
            let read = Cursor::read(next.number);
            assert_eq!(Some(read.start()), next.token);
            assert!(read.start() <= token && token - read.start() < 1 << CELL_SHIFT);
            assert_eq!(read.next(token), None, "a cursor must advance");
        }
    }

    #[test]
    fn an_oversized_cursor_ends_the_scan() {
        for number in [NUMBER_MAX + 1, u64::MAX] {
            assert_eq!(scan(&[1, 1 << 63], number, 1), (0, vec![]));
        }
    }

    /// Tokens from the whole ring, including many in one slot and some in one cell.
    fn tokens() -> impl Strategy<Value = BTreeSet<u64>> {
        let one_slot = (1u64 << 50..2 << 50).prop_map(|token| token & !((1 << 24) - 1));
        let early = 1u64..16 << 50;
        let close = (0u64..40).prop_map(|at| (9000 << 50) + at * 700);
        proptest::collection::btree_set(prop_oneof![1u64.., early, one_slot, close], 0..200)
    }

    proptest! {
        #[test]
        fn a_client_that_keeps_14_digits_gets_every_key_once(tokens in tokens(), count in 1usize..20) {
            let tokens: Vec<u64> = tokens.into_iter().collect();
            let (mut number, mut found) = (0, Vec::new());
            loop {
                let (next, keys) = scan(&tokens, number, count);
                found.extend(keys);
                prop_assert!(next == 0 || next > number);
                prop_assert!(next < 10u64.pow(14));
                number = next;
                if number == 0 {
                    break;
                }
            }
            prop_assert_eq!(found, tokens);
        }
    }
}
