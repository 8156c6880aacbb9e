//! The commands that report a key's expiry: `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`. Those that change it are
//! [updates](crate::command::update::keys).
//!
//! They read no values, and report the expiry of the sibling that `GET` returns.

use crate::command::CommandContext;
use crate::command::arguments::target::{Target, or_reply};
use crate::command::step::Step;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `TTL key`: seconds left, rounded; -1: does not expire; -2: no such key.
pub fn ttl(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    show(context, arguments, |at, now_ms| seconds(at.saturating_sub(now_ms)))
}

/// `PTTL key`: as [`ttl`], in milliseconds.
pub fn pttl(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    show(context, arguments, |at, now_ms| at.saturating_sub(now_ms))
}

/// `EXPIRETIME key`: the Unix second at which it expires; -1: does not; -2: no such key.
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
    or_reply(Target::named(context, &arguments[1]).map(|target| show_at(target, number)))
}

fn show_at(target: Target, number: fn(u64, u64) -> u64) -> Step {
    target.probe(move |object, now_ms| {
        let shown = object.shown(now_ms).map(|_| object.expiry(now_ms));
        Ok(Step::Reply(Reply::Integer(match shown {
            None => -2,
            Some(None) => -1,
            Some(Some(at)) => i64::try_from(number(at, now_ms)).unwrap_or(i64::MAX),
        })))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::trial::{
        NOW_MS, after_get, arguments, asks, object, one, replies, target, writes,
    };
    use crate::domain::causality::Context;
    use crate::domain::object::Object;
    use crate::domain::object::trial::{self, Home};
    use crate::dynamo::message::operation::Outcome;
    use crate::dynamo::message::operation::{EditResult, Edited};

    fn expiring(left_ms: u64) -> Object {
        object(&[(1, Some("v"), Some(NOW_MS + left_ms))])
    }

    fn expire_step(text: &str) -> Step {
        or_reply(change_at(target(), &arguments(text), Form::Ex, "expire", NOW_MS))
    }

    fn sets(step: Step) -> Option<u64> {
        let (operation, then) = asks(step);
        assert_eq!(replies(then.run(smallvec![Outcome::Written(Context::new())], NOW_MS)), Reply::Integer(1));
        match operation.kind {
            OperationKind::Expire { at, .. } => at,
            kind => panic!("{kind:?}"),
        }
    }

    #[test]
    fn what_is_left_is_rounded_to_seconds() {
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
    fn the_sibling_that_get_shows_tells_the_time() {
        let siblings = object(&[(1, Some("v"), Some(NOW_MS + 9_000)), (2, Some("w"), None)]);
        assert_eq!(replies(after_get(show_at(target(), |at, _| at), siblings)), Reply::Integer(-1));
    }

    #[test]
    fn expire_sets_on_live_keys_only() {
        assert_eq!(sets(after_get(expire_step("expire k 10"), one("v"))), Some(NOW_MS + 10_000));
        assert_eq!(replies(after_get(expire_step("expire k 10"), Object::default())), Reply::Integer(0));
    }

    #[test]
    fn the_home_of_a_collection_says_whether_it_was_still_there() {
        let mut home = Home::new(1);
        home.edit(&[], &trial::put("f", "1"), NOW_MS);
        let work = Work::Expire(NewExpiry::In(10_000));
        for (result, reply) in [(EditResult::Changed, 1), (EditResult::Unchanged, 0)] {
            let (operation, then) = asks(after_get(expire_step("expire k 10"), home.object.clone()));
            assert_eq!(format!("{:?}", operation.kind), format!("{:?}", Edit::kind(work.clone())));
            let outcome = Outcome::Edited(Box::new(Edited { result, context: Context::new(), entry: None }));
            assert_eq!(replies(then.run(smallvec![outcome], NOW_MS)), Reply::Integer(reply));
        }
    }

    #[test]
    fn a_moment_that_has_passed_deletes() {
        for text in ["expire k 0", "expire k -1", "expire k -9223372036854775 lt"] {
            let (put, reply) = writes(after_get(expire_step(text), one("v")));
            assert_eq!((reply, put.value), (Reply::Integer(1), None), "{text}");
            assert!(matches!(put.basis, Basis::GotMetadata(_)), "{text}");
        }
    }

    #[test]
    fn conditions_on_a_key_that_expires_in_ten_seconds_and_on_one_that_does_not() {
        for (text, expiring_set, lasting_set) in [
            ("20 nx", false, true),
            ("20 xx", true, false),
            ("20 gt", true, false),
            ("10 gt", false, false),
            ("5 GT", false, false),
            ("5 lt", true, true),
            ("10 lt", false, true),
            ("20 lt", false, true),
            ("5 xx lt", true, false),
            ("20 xx gt", true, false),
            ("20 nx nx", false, true),
        ] {
            for (object, set) in [(expiring(10_000), expiring_set), (one("v"), lasting_set)] {
                let step = after_get(expire_step(&format!("expire k {text}")), object);
                if set {
                    assert!(sets(step).is_some(), "{text}");
                } else {
                    assert_eq!(replies(step), Reply::Integer(0), "{text}");
                }
            }
        }
    }

    #[test]
    fn wrong_forms_ask_nothing() {
        let not_with_nx = "ERR NX and XX, GT or LT options at the same time are not compatible";
        for (text, error) in [
            ("10 nx xx", not_with_nx),
            ("10 gt nx", not_with_nx),
            ("10 nx gt lt", not_with_nx),
            ("10 gt lt", "ERR GT and LT options at the same time are not compatible"),
            ("abc foo", "ERR Unsupported option foo"),
            ("abc", "ERR value is not an integer or out of range"),
            ("9223372036854775807", "ERR invalid expire time in 'expire' command"),
            ("-9223372036854775807", "ERR invalid expire time in 'expire' command"),
            ("9223372036854775", "ERR invalid expire time in 'expire' command"),
        ] {
            assert_eq!(replies(expire_step(&format!("expire k {text}"))), Reply::error(error), "{text}");
        }
        let farthest =
            change_at(target(), &arguments("pexpireat k 9223372036854775807"), Form::PxAt, "pexpireat", NOW_MS);
        assert_eq!(sets(after_get(or_reply(farthest), one("v"))), Some(i64::MAX as u64));
    }

    #[test]
    fn persist_counts_only_what_expired() {
        assert_eq!(sets(after_get(persist_at(target()), expiring(5))), None);
        assert_eq!(replies(after_get(persist_at(target()), one("v"))), Reply::Integer(0));
        assert_eq!(replies(after_get(persist_at(target()), Object::default())), Reply::Integer(0));
    }
}
