//! Parses the arguments of the blocking commands: how long they wait, and the non-blocking command that they repeat.

use super::many::Pop;
use super::stream::read::Read;
use crate::command::arguments::double::double_or;
use crate::command::arguments::{is, syntax_error};
use crate::resp::reply::Reply;
use crate::session::waiters::lines::Line;
use bytes::Bytes;
use std::time::Duration;

/// How a request waits when it finds nothing.
pub struct Block {
    /// `None` means forever.
    pub timeout: Option<Duration>,
    /// The queue of blocked clients that the request joins.
    pub line: Line,
    /// The number of leading keys on which the request waits.
    pub keys: usize,
}

/// Returns `None` if the request does not wait, which includes a request with invalid arguments.
pub type FindBlock = fn(&[Bytes]) -> Option<Block>;

/// A blocking pop from the first non-empty key.
pub struct BlockingPop<'a> {
    /// The keys, the end to pop from, and the count.
    pub pop: Pop<'a>,
    /// Whether it pops from a sorted set.
    pub is_sorted: bool,
    /// Whether it is `BLMPOP` or `BZMPOP`, which return an array of elements.
    pub is_multiple: bool,
    timeout: Option<Duration>,
}

impl<'a> BlockingPop<'a> {
    /// Reads `BLPOP`, `BRPOP`, `BLMPOP`, `BZPOPMIN`, `BZPOPMAX` or `BZMPOP`.
    pub fn read(arguments: &'a [Bytes]) -> Result<BlockingPop<'a>, Reply> {
        let (name, last) = (&arguments[0], arguments.len() - 1);
        let (is_sorted, is_multiple) = (name[1].eq_ignore_ascii_case(&b'z'), is(name, "BLMPOP") || is(name, "BZMPOP"));
        let (first, end) = if is_sorted { ("MIN", "MAX") } else { ("LEFT", "RIGHT") };
        let pop = match is_multiple {
            true => Pop::read(&arguments[2..], |side| (is(side, first) || is(side, end)).then(|| is(side, end)))?,
            false => Pop { keys: &arguments[1..last], from_end: is(name, "BRPOP") || is(name, "BZPOPMAX"), count: 1 },
        };
        let timeout = timeout(&arguments[if is_multiple { 1 } else { last }])?;
        Ok(BlockingPop { pop, is_sorted, is_multiple, timeout })
    }

    /// The `LMPOP` or `ZMPOP` that pops from one of its keys.
    pub fn of_key(&self, place: usize) -> Vec<Bytes> {
        let (name, sides) = if self.is_sorted { ("zmpop", ["min", "max"]) } else { ("lmpop", ["left", "right"]) };
        let (key, side) = (self.pop.keys[place].clone(), sides[usize::from(self.pop.from_end)]);
        vec![name.into(), "1".into(), key, side.into(), "count".into(), self.pop.count.to_string().into()]
    }
}

/// The `LMOVE` or `RPOPLPUSH` that `BLMOVE` or `BRPOPLPUSH` repeats, and the timeout.
pub fn read_move(arguments: &[Bytes]) -> Result<(Vec<Bytes>, Option<Duration>), Reply> {
    let (last, mut plain) = (arguments.len() - 1, arguments.to_vec());
    if !arguments[3..last].iter().all(|side| is(side, "LEFT") || is(side, "RIGHT")) {
        return Err(syntax_error());
    }
    plain.truncate(last);
    plain[0] = arguments[0].slice(1..);
    Ok((plain, timeout(&arguments[last])?))
}

fn timeout(seconds: &[u8]) -> Result<Option<Duration>, Reply> {
    // Redis adds the timeout to the current time, in a signed number of milliseconds.
    const MILLISECONDS_MAX: f64 = (i64::MAX - (1 << 42)) as f64;
    match (double_or(seconds, "ERR timeout is not a float or out of range")? * 1000.0).ceil() {
        ..0.0 => Err(Reply::error("ERR timeout is negative")),
        MILLISECONDS_MAX.. => Err(Reply::error("ERR timeout is out of range")),
        milliseconds => Ok((milliseconds > 0.0).then(|| Duration::from_millis(milliseconds as u64))),
    }
}

/// How a [`BlockingPop`] waits.
pub fn pop(arguments: &[Bytes]) -> Option<Block> {
    let BlockingPop { pop, is_sorted, timeout, .. } = BlockingPop::read(arguments).ok()?;
    Some(Block { timeout, line: if is_sorted { Line::SortedSet } else { Line::List }, keys: pop.keys.len() })
}

/// How `BLMOVE` and `BRPOPLPUSH` wait.
pub fn transfer(arguments: &[Bytes]) -> Option<Block> {
    Some(Block { timeout: read_move(arguments).ok()?.1, line: Line::List, keys: 1 })
}

/// How `XREAD` and `XREADGROUP` wait.
pub fn stream(arguments: &[Bytes]) -> Option<Block> {
    let read = Read::parse(arguments).ok()?;
    let timeout = Some(Duration::from_millis(read.block_ms?)).filter(|timeout| !timeout.is_zero());
    let line = match (read.reader, read.min_idle_ms) {
        (Some((group, _)), Some(min_idle_ms)) => Line::Claimers(Bytes::copy_from_slice(group), min_idle_ms),
        (Some((group, _)), None) => Line::Group(Bytes::copy_from_slice(group)),
        (None, _) => Line::Readers,
    };
    Some(Block { timeout, line, keys: read.keys.len() })
}
