//! `LCS`: the longest common subsequence of two strings.
//!
//! # Contract
//! - Options, errors and reply formats match Redis 7. The command is refused if its dynamic-programming table would
//!   exceed `proto-max-bulk-len`. As in Redis, that check assumes four bytes per cell, although Dynamis uses one bit.
//! - A table with more than [`CELLS_AT_ONCE`] cells is computed on a separate thread, so that it does not delay other
//!   requests.
//! - The choice among equally long subsequences matches Redis: on a tie, the second string is shortened first. As in
//!   Redis, matches are returned from last to first.

use crate::command::CommandContext;
use crate::command::arguments::target::{got, or_reply, string};
use crate::command::arguments::{integer, is, syntax_error};
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::command::types::string::substrings::value_bytes_max;
use crate::domain::allowance::Allowance;
use crate::dynamo::message::operation::OperationKind;
use crate::resp::reply::Reply;
use crate::runtime::blocking::ThreadLimit;
use bytes::Bytes;
use std::sync::LazyLock;

/// The largest table that is computed on the serving thread. It takes about a millisecond.
pub const CELLS_AT_ONCE: u64 = 1 << 20;

/// The size of a cell in Redis's table.
const CELL_BYTES: u64 = 4;

/// `LCS key1 key2 [LEN|IDX] [MINMATCHLEN n] [WITHMATCHLEN]`
pub fn lcs(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let limit = value_bytes_max(context);
    let allowance = Allowance::deferring(context.session.read_budget.clone());
    let reads: Result<Operations, Reply> =
        arguments[1..3].iter().map(|key| context.operation(key, OperationKind::GetString)).collect();
    Ok(read(reads?, Options::read(&arguments[3..])?, limit, allowance))
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Options {
    length_only: bool,
    matches: bool,
    match_bytes_min: u64,
    with_lengths: bool,
}

impl Options {
    fn read(arguments: &[Bytes]) -> Result<Options, Reply> {
        let (mut options, mut at) = (Options::default(), 0);
        while let Some(argument) = arguments.get(at) {
            match argument {
                argument if is(argument, "IDX") => options.matches = true,
                argument if is(argument, "LEN") => options.length_only = true,
                argument if is(argument, "WITHMATCHLEN") => options.with_lengths = true,
                argument if is(argument, "MINMATCHLEN") => {
                    at += 1;
                    let least = integer(arguments.get(at).ok_or_else(syntax_error)?)?;
                    options.match_bytes_min = u64::try_from(least).unwrap_or(0);
                }
                _ => return Err(syntax_error()),
            }
            at += 1;
        }
        if options.matches && options.length_only {
            return Err(Reply::error("ERR If you want both the length and indexes, please just use IDX."));
        }
        Ok(options)
    }
}

fn read(reads: Operations, options: Options, limit: u64, allowance: Allowance) -> Step {
    let then = move |outcomes: Outcomes, now_ms| {
        let values: Result<Vec<Bytes>, Reply> = outcomes
            .into_iter()
            .map(|outcome| {
                let value = string(&got(outcome)?, now_ms);
                value
                    .map(Option::unwrap_or_default)
                    .map_err(|_| Reply::error("ERR The specified keys must contain string values"))
            })
            .collect();
        or_reply(values.and_then(|values| match &values[..] {
            [a, b] => compare(a.clone(), b.clone(), options, limit, &allowance),
            _ => Err(crate::command::failure::out_of_step()),
        }))
    };
    Step::Ask(reads, Then::With(Box::new(then)))
}

/// A comparison can take minutes, so it must not occupy the threads that replication needs.
static THREADS: LazyLock<ThreadLimit> = LazyLock::new(|| ThreadLimit::new(4));

fn compare(a: Bytes, b: Bytes, options: Options, limit: u64, allowance: &Allowance) -> Result<Step, Reply> {
    let cells = (a.len() as u64 + 1).saturating_mul(b.len() as u64 + 1);
    if cells.saturating_mul(CELL_BYTES) > limit {
        return Err(Reply::error("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len"));
    }
    // One bit for each cell, and one row of numbers.
    let claim = allowance.claim((cells / 8) as usize + b.len() * size_of::<u32>())?;
    if cells <= CELLS_AT_ONCE {
        return Ok(Step::Reply(answer(&a, &b, options)));
    }
    let work = move || {
        let _claim = claim;
        answer(&a, &b, options)
    };
    Ok(Step::Wait(Box::pin(async move {
        THREADS.run(work).await.unwrap_or_else(|_| Reply::error("ERR this node is stopping; nothing was changed"))
    })))
}

fn answer(a: &[u8], b: &[u8], options: Options) -> Reply {
    if options.length_only {
        return Reply::Integer(common_length(a, b) as i64);
    }
    let chart = Chart::draw(a, b);
    if !options.matches {
        return Reply::Bulk(chart.common().into());
    }
    let long_enough = chart.matches().filter(|found| found.bytes as u64 >= options.match_bytes_min);
    let matches = long_enough.map(|found| shown(&found, options.with_lengths)).collect();
    Reply::fields([("matches", Reply::Array(matches)), ("len", Reply::Integer(chart.length as i64))])
}

fn shown(found: &Match, with_length: bool) -> Reply {
    let run = |from: usize| [from, from + found.bytes - 1].map(|place| Reply::Integer(place as i64)).to_vec();
    let mut parts = vec![Reply::Array(run(found.a)), Reply::Array(run(found.b))];
    parts.extend(with_length.then_some(Reply::Integer(found.bytes as i64)));
    Reply::Array(parts)
}

/// The dynamic-programming table. It uses two rows of lengths, and one bit per cell for backtracking.
struct Chart<'a> {
    a: &'a [u8],
    b: &'a [u8],
    /// The backtracking table, with one bit per cell and one row per byte of `a`. Where the bytes differ, a set bit
    /// means that the next step drops a byte of `a` instead of `b`.
    shortens_a: Vec<u64>,
    /// The length of the longest common subsequence.
    length: usize,
}

/// A run of characters that both strings have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Match {
    /// Where it begins in the first string.
    a: usize,
    /// Where it begins in the second string.
    b: usize,
    /// The length of the run.
    bytes: usize,
}

/// The length of the longest common subsequence, which needs no backtracking.
fn common_length(a: &[u8], b: &[u8]) -> usize {
    fill(a, b, |_| {})
}

/// Fills the table row by row, and calls `shortens_a` for each cell at which backtracking shortens the first string.
fn fill(a: &[u8], b: &[u8], mut shortens_a: impl FnMut(usize)) -> usize {
    let mut above = vec![0u32; b.len() + 1];
    for (row, in_a) in a.iter().enumerate() {
        let (mut left, mut diagonal) = (0, 0);
        for (column, in_b) in b.iter().enumerate() {
            let up = above[column + 1];
            let here = if in_a == in_b {
                diagonal + 1
            } else if up > left {
                shortens_a(row * b.len() + column);
                up
            } else {
                left
            };
            (diagonal, left) = (up, here);
            above[column + 1] = here;
        }
    }
    above[b.len()] as usize
}

impl<'a> Chart<'a> {
    /// Computes the table of two strings, in one step for each pair of their bytes.
    fn draw(a: &'a [u8], b: &'a [u8]) -> Chart<'a> {
        let mut bits = vec![0u64; (a.len() * b.len()).div_ceil(64)];
        let length = fill(a, b, |cell| bits[cell / 64] |= 1 << (cell % 64));
        Chart { a, b, shortens_a: bits, length }
    }

    /// The runs that make up the longest common subsequence, the last one first.
    fn matches(&self) -> impl Iterator<Item = Match> {
        let (mut row, mut column) = (self.a.len(), self.b.len());
        std::iter::from_fn(move || {
            let mut bytes = 0;
            while row > 0 && column > 0 {
                if self.a[row - 1] == self.b[column - 1] {
                    (row, column, bytes) = (row - 1, column - 1, bytes + 1);
                } else if bytes > 0 {
                    break;
                } else if self.shortens_a((row - 1) * self.b.len() + column - 1) {
                    row -= 1;
                } else {
                    column -= 1;
                }
            }
            (bytes > 0).then_some(Match { a: row, b: column, bytes })
        })
    }

    /// The longest common subsequence itself.
    fn common(&self) -> Vec<u8> {
        let mut runs: Vec<Match> = self.matches().collect();
        runs.reverse();
        runs.iter().flat_map(|run| &self.a[run.a..run.a + run.bytes]).copied().collect()
    }

    fn shortens_a(&self, cell: usize) -> bool {
        self.shortens_a[cell / 64] & (1 << (cell % 64)) != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{NOW_MS, arguments, feed, one, replies, target_named};
    use crate::domain::object::Object;
    use crate::dynamo::message::operation::Outcome;
    use proptest::prelude::*;

    const LIMIT: u64 = 512 << 20;

    fn asked(options: &str, a: Object, b: Object, limit: u64) -> Step {
        let reads = ["a", "b"].map(|key| target_named(key).operation(OperationKind::GetString)).into_iter().collect();
        let options: Vec<Bytes> = if options.is_empty() { vec![] } else { arguments(options) };
        let step = or_reply(Options::read(&options).map(|options| read(reads, options, limit, Allowance::default())));
        if matches!(step, Step::Reply(_)) { step } else { feed(step, [Outcome::Got(a), Outcome::Got(b)]) }
    }

    fn of(options: &str) -> Reply {
        replies(asked(options, one("ohmytext"), one("mynewtext"), LIMIT))
    }

    #[test]
    fn matches_the_example_in_the_redis_documentation() {
        assert_eq!(of(""), Reply::Bulk("mytext".into()));
        assert_eq!(of("LEN"), Reply::Integer(6));
        let pair = |from, to| Reply::Array(vec![Reply::Integer(from), Reply::Integer(to)]);
        let matches = Reply::Array(vec![Reply::Array(vec![pair(4, 7), pair(5, 8), Reply::Integer(4)])]);
        assert_eq!(
            of("IDX MINMATCHLEN 4 WITHMATCHLEN"),
            Reply::Map(vec![(Reply::text("matches"), matches), (Reply::text("len"), Reply::Integer(6))])
        );
    }

    #[test]
    fn invalid_options_issue_no_operations() {
        assert_eq!(of("FOO"), syntax_error());
        assert_eq!(of("MINMATCHLEN"), syntax_error());
        assert!(matches!(of("LEN IDX"), Reply::Error(line) if line.contains("please just use IDX")));
    }

    #[test]
    fn missing_keys_are_empty_strings() {
        assert_eq!(replies(asked("", one("x"), Object::default(), LIMIT)), Reply::Bulk(Bytes::new()));
    }

    #[test]
    fn a_table_beyond_the_limit_is_refused() {
        let refused = |limit| asked("LEN", one("abc"), one("abc"), limit);
        assert_eq!(replies(refused(64)), Reply::Integer(3));
        assert!(matches!(replies(refused(63)), Reply::Error(line) if line.starts_with("ERR Insufficient memory")));
    }

    #[tokio::test]
    async fn a_large_table_is_computed_on_another_thread() {
        let long = "ab".repeat(600);
        match asked("LEN", one(&long), one(&long), LIMIT) {
            Step::Wait(drawn) => assert_eq!(drawn.await, Reply::Integer(1200)),
            _ => panic!("the table was computed inline at {NOW_MS}"),
        }
    }

    /// Finds the length by trying every subsequence of `a`.
    fn longest_by_brute_force(a: &[u8], b: &[u8]) -> usize {
        let is_in = |mask: u32| {
            let mut rest = b.iter();
            (0..a.len()).filter(|at| mask & (1 << at) != 0).all(|at| rest.any(|byte| *byte == a[at]))
        };
        (0..1u32 << a.len()).filter(|mask| is_in(*mask)).map(u32::count_ones).max().unwrap_or(0) as usize
    }

    proptest! {
        #[test]
        fn the_result_is_a_longest_subsequence_of_both_strings(
            a in proptest::collection::vec(0u8..4, 0..9), b in proptest::collection::vec(0u8..4, 0..9)
        ) {
            let chart = Chart::draw(&a, &b);
            prop_assert_eq!(chart.length, longest_by_brute_force(&a, &b));
            prop_assert_eq!(common_length(&a, &b), chart.length);
            prop_assert_eq!(chart.common().len(), chart.length);
            let (mut before_a, mut before_b) = (a.len(), b.len());
            for run in chart.matches() {
                prop_assert_eq!(&a[run.a..run.a + run.bytes], &b[run.b..run.b + run.bytes]);
                prop_assert!(run.a + run.bytes <= before_a && run.b + run.bytes <= before_b);
                (before_a, before_b) = (run.a, run.b);
            }
        }
    }

    #[test]
    fn empty_and_disjoint_strings_have_no_common_subsequence() {
        assert_eq!(Chart::draw(b"", b"abc").common(), b"");
        assert_eq!(Chart::draw(b"abc", b"def").matches().count(), 0);
    }
}
