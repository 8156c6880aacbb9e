//! `SWAPDB`: swaps two databases, on every node.
//!
//! # Contract
//! - `OK` means that every reachable node has saved and applied the swap. A database keeps its values, expiries,
//!   siblings, policy and flush history; only the mapping from index to database changes.
//! - No data moves, so the cost does not depend on the size of the databases. A connection that has selected either
//!   index sees the other database from its next command on.
//! - It needs a majority of every partition's home nodes, unless both databases are best-effort. Concurrent swaps all take
//!   effect, in the same order on every node ([`crate::dynamo::gossip::swaps`]).
//! - An error that begins with `NOQUORUM` means that the swap applies on this node and will reach the others. Any other
//!   error means that nothing changed.

use crate::command::arguments::parse_integer;
use crate::command::step::Step;
use crate::command::{CommandContext, done, failure};
use crate::domain::key::DATABASES;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `SWAPDB index index`
pub fn swapdb(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (first, second) = read(&arguments[1], &arguments[2])?;
    if first == second {
        return Ok(done(Reply::Ok));
    }
    let swapped = context.server.coordinator.clone().swap_databases(context.session.caller.clone(), first, second);
    Ok(Step::Wait(Box::pin(async move { failure::of_reset(swapped.await, "swap", "swapped") })))
}

/// Parses both indexes before checking the range of either, as Redis does.
fn read(first: &[u8], second: &[u8]) -> Result<(u8, u8), Reply> {
    let number = |argument: &[u8], which| {
        let number = parse_integer(argument).and_then(|number| i32::try_from(number).ok());
        number.ok_or_else(|| Reply::error(format!("ERR invalid {which} DB index")))
    };
    let (first, second) = (number(first, "first")?, number(second, "second")?);
    let index = |number: i32| u8::try_from(number).ok().filter(|index| *index < DATABASES);
    index(first).zip(index(second)).ok_or_else(|| Reply::error("ERR DB index is out of range"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_indexes_are_parsed_before_the_range_check() {
        assert_eq!(read(b"0", b"15"), Ok((0, 15)));
        for (first, second, why) in [
            ("x", "y", "ERR invalid first DB index"),
            ("99999999999", "0", "ERR invalid first DB index"),
            ("16", "x", "ERR invalid second DB index"),
            ("0", "1.0", "ERR invalid second DB index"),
            ("16", "16", "ERR DB index is out of range"),
            ("-1", "0", "ERR DB index is out of range"),
        ] {
            assert_eq!(read(first.as_bytes(), second.as_bytes()), Err(Reply::error(why)), "{first} {second}");
        }
    }
}
