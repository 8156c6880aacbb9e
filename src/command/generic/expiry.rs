//! The commands that report a key's expiry: `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`. Those that change it are
//! [updates](crate::command::types::any).
//!
//! They read no values, and report the expiry of the sibling that `GET` returns.

use crate::command::CommandContext;
use crate::command::arguments::target::{Target, or_reply};
use crate::command::step::Step;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `TTL key`: the remaining seconds, rounded. Returns -1 if the key does not expire, and -2 if it does not exist.
pub fn ttl(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    show(context, arguments, |at, now_ms| seconds(at.saturating_sub(now_ms)))
}

/// `PTTL key`: as [`ttl`], in milliseconds.
pub fn pttl(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    show(context, arguments, |at, now_ms| at.saturating_sub(now_ms))
}

/// `EXPIRETIME key`: the expiry in Unix seconds. Returns -1 if the key does not expire, and -2 if it does not exist.
pub fn expiretime(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    show(context, arguments, |at, _| seconds(at))
}

/// `PEXPIRETIME key`: as [`expiretime`], in milliseconds.
pub fn pexpiretime(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    show(context, arguments, |at, _| at)
}

/// Redis rounds to the nearest second.
fn seconds(ms: u64) -> u64 {
    ms.saturating_add(500) / 1000
}

fn show(context: &mut CommandContext, arguments: &[Bytes], number: fn(u64, u64) -> u64) -> Step {
    or_reply(Target::named(context, &arguments[1]).map(|target| show_at(target, number).into_last()))
}

fn show_at(target: Target, number: fn(u64, u64) -> u64) -> Step {
    let mut step = target.probe(move |object, now_ms| {
        let shown = object.shown(now_ms).map(|_| object.expiry(now_ms));
        Ok(Step::Reply(Reply::Integer(match shown {
            None => -2,
            Some(None) => -1,
            Some(Some(at)) => i64::try_from(number(at, now_ms)).unwrap_or(i64::MAX),
        })))
    });
    if let Step::Ask(probes, _) = &mut step {
        probes[0].local.takes_packed = true;
    }
    step
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{NOW_MS, after_get, object, one, replies, target};
    use crate::domain::object::Object;

    fn expiring(left_ms: u64) -> Object {
        object(&[(1, Some("v"), Some(NOW_MS + left_ms))])
    }

    #[test]
    fn ttl_is_rounded_to_seconds() {
        let left = |object| replies(after_get(show_at(target(), |at, now_ms| seconds(at - now_ms)), object));
        assert_eq!(left(Object::default()), Reply::Integer(-2));
        assert_eq!(left(object(&[(1, Some("v"), Some(NOW_MS))])), Reply::Integer(-2));
        assert_eq!(left(one("v")), Reply::Integer(-1));
        assert_eq!(left(expiring(1_499)), Reply::Integer(1));
        assert_eq!(left(expiring(1_500)), Reply::Integer(2));
        let forever = object(&[(1, Some("v"), Some(u64::MAX))]);
        assert_eq!(replies(after_get(show_at(target(), |at, _| at), forever)), Reply::Integer(i64::MAX));
    }

    #[test]
    fn the_expiry_comes_from_the_sibling_that_get_returns() {
        let siblings = object(&[(1, Some("v"), Some(NOW_MS + 9_000)), (2, Some("w"), None)]);
        assert_eq!(replies(after_get(show_at(target(), |at, _| at), siblings)), Reply::Integer(-1));
    }
}
