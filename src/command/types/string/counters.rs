//! Counter commands: `INCR`, `DECR`, `INCRBY` and `DECRBY`.
//!
//! An increment does not depend on the previous value, so these commands need no separate read before the write. The
//! coordinator reads and adds in one step, and concurrent increments on different nodes all count
//! ([`crate::domain::object::counter`]). A floating-point sum depends on the order of its terms, so `INCRBYFLOAT` is an
//! [update](crate::command::types::string::updates) instead.
//!
//! # Contract
//! - Replies and errors match Redis 7. A malformed command issues no operations.
//! - The key's first home computes the reply, so two clients get the same number only during a failure.
//! - An increment that may have been applied is never retried. If the client retries it, it counts twice.

use crate::command::arguments::integer;
use crate::command::step::{Outcomes, Step, Then};
use crate::command::{CommandContext, failure};
use crate::dynamo::message::operation::{Failure, OperationKind, Outcome};
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;

/// `INCR key`: returns the new value.
pub fn incr(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    add(context, &arguments[1], 1)
}

/// `DECR key`: returns the new value.
pub fn decr(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    add(context, &arguments[1], -1)
}

/// `INCRBY key increment`: returns the new value.
pub fn incrby(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    add(context, &arguments[1], integer(&arguments[2])?)
}

/// `DECRBY key decrement`: returns the new value.
pub fn decrby(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    add(context, &arguments[1], decrement(&arguments[2])?)
}

fn decrement(argument: &[u8]) -> Result<i64, Reply> {
    integer(argument)?.checked_neg().ok_or_else(|| Reply::error("ERR decrement would overflow"))
}

fn add(context: &mut CommandContext, key: &Bytes, amount: i64) -> Result<Step, Reply> {
    let operation = context.operation(key, OperationKind::Increment(smallvec![amount]))?;
    Ok(Step::Ask(smallvec![operation], Then::Plain(counted)))
}

/// The reply to an increment that resulted in this number, or that would have overflowed.
pub fn reply(number: Option<i64>) -> Reply {
    number.map_or_else(|| failure::reply(Failure::Overflow), Reply::Integer)
}

fn counted(mut outcomes: Outcomes, _now_ms: u64) -> Reply {
    match outcomes.pop() {
        Some(Outcome::Counted(counted)) => counted.numbers.first().copied().map_or_else(failure::out_of_step, reply),
        Some(Outcome::Failed(failure)) => failure::reply(failure),
        _ => failure::out_of_step(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::dot;
    use crate::domain::causality::Context;
    use crate::domain::object::counter::Entry;
    use crate::dynamo::message::operation::Counted;

    fn reply_for(number: Option<i64>) -> Reply {
        let entry = Entry { sibling: dot(1, 1), actor: dot(1, 1).actor, hlc: dot(1, 2).hlc };
        let numbers = smallvec![number];
        counted(smallvec![Outcome::Counted(Box::new(Counted { numbers, context: Context::new(), entry }))], 0)
    }

    #[test]
    fn an_increment_returns_the_new_value_or_its_error() {
        assert_eq!(reply_for(Some(-7)), Reply::Integer(-7));
        assert_eq!(reply_for(None), Reply::error("ERR increment or decrement would overflow"));
        let failed = |failure| counted(smallvec![Outcome::Failed(failure)], 0);
        assert_eq!(failed(Failure::NotInteger), Reply::error("ERR value is not an integer or out of range"));
        assert_eq!(failed(Failure::Overflow), Reply::error("ERR increment or decrement would overflow"));
        let unsure = Failure::WriteUnsure { acknowledged: 1, needed: 2 };
        assert_eq!(failed(unsure.clone()), failure::reply(unsure));
    }

    #[test]
    fn decrby_rejects_the_minimum_integer() {
        assert_eq!(decrement(b"5"), Ok(-5));
        assert_eq!(decrement(b"-9223372036854775807"), Ok(i64::MAX));
        assert_eq!(decrement(b"-9223372036854775808"), Err(Reply::error("ERR decrement would overflow")));
        assert_eq!(decrement(b"x"), Err(Reply::error("ERR value is not an integer or out of range")));
    }
}
