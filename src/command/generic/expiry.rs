//! Expiry commands: `EXPIRE`, `PEXPIRE`, `EXPIREAT`, `PERSIST`, `TTL` and related commands.
//!
//! # Contract
//! - Every command first reads the key with quorum R. A new expiry is set on every live sibling
//!   ([`OperationKind::Expire`]), and an expiry in the past deletes the key. The commands report and compare the expiry
//!   of the sibling that `GET` returns.
//! - For a collection, only the type and expiry are read. A node that stores the collection sets the new expiry
//!   ([`Work::Expire`]), regardless of concurrent changes to its members. `PERSIST` works the same way on a large
//!   collection.
//! - Replies, conditions (`NX`, `XX`, `GT`, `LT`) and overflow errors match Redis 7. A malformed command issues no
//!   operations.

use crate::command::CommandContext;
use crate::command::arguments::target::{Target, count_changed, or_reply, put};
use crate::command::arguments::{Form, integer, invalid_expire_time, is};
use crate::command::step::{Step, Then};
use crate::domain::object::value::Metadata;
use crate::dynamo::message::operation::{Basis, Edit, NewExpiry, OperationKind, Work};
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;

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

/// `EXPIRE key seconds [NX|XX|GT|LT]`: 1 when set, 0 when there is no key or the condition does not hold.
pub fn expire(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    change(context, arguments, Form::Ex, "expire")
}

/// `PEXPIRE key milliseconds [NX|XX|GT|LT]`.
pub fn pexpire(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    change(context, arguments, Form::Px, "pexpire")
}

/// `EXPIREAT key unix-seconds [NX|XX|GT|LT]`.
pub fn expireat(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    change(context, arguments, Form::ExAt, "expireat")
}

/// `PEXPIREAT key unix-milliseconds [NX|XX|GT|LT]`.
pub fn pexpireat(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    change(context, arguments, Form::PxAt, "pexpireat")
}

/// `PERSIST key`: 1 when the key no longer expires, 0 when there is none or it did not.
pub fn persist(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    or_reply(Target::named(context, &arguments[1]).map(persist_at))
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

fn change(context: &mut CommandContext, arguments: &[Bytes], form: Form, command: &'static str) -> Step {
    let now_ms = context.now_ms;
    let target = Target::named(context, &arguments[1]);
    or_reply(target.and_then(|target| change_at(target, arguments, form, command, now_ms)))
}

fn change_at(
    target: Target,
    arguments: &[Bytes],
    form: Form,
    command: &'static str,
    begun_ms: u64,
) -> Result<Step, Reply> {
    let conditions = Conditions::read(&arguments[3..])?;
    let at = form.absolute_ms(integer(&arguments[2])?, begun_ms).ok_or_else(|| invalid_expire_time(command))?;
    let after = move |now_ms| u64::try_from(at).ok().filter(|at| *at > now_ms);
    let (edited, writer) = (after(begun_ms), target.clone());
    let then = move |head: Metadata, now_ms| {
        let current = head.expiry(now_ms);
        let Some(shown) = head.shown(now_ms).filter(|_| conditions.hold(at, current)) else {
            return Ok(Step::Reply(Reply::Integer(0)));
        };
        if let Some(at) = edited.filter(|_| shown.kind().is_some() || writer.is_contended) {
            let expiry = match form {
                _ if conditions != Conditions::default() => NewExpiry::Instead { of: current, at },
                Form::Ex | Form::Px => NewExpiry::In(at - begun_ms),
                Form::ExAt | Form::PxAt => NewExpiry::At(at),
            };
            return Ok(Step::Ask(
                smallvec![writer.operation(Edit::kind(Work::Expire(expiry)))],
                Then::Plain(count_changed),
            ));
        }
        let kind = match after(now_ms) {
            Some(at) => OperationKind::Expire { at: Some(at), seen: Box::new(head) },
            None => put(None, None, Basis::GotMetadata(Box::new(head))),
        };
        Ok(writer.change(kind, Reply::Integer(1)))
    };
    Ok(if edited.is_some() { target.probe(then) } else { target.look(then) })
}

fn persist_at(target: Target) -> Step {
    let writer = target.clone();
    let then = move |head: Metadata, now_ms| {
        if !head.expires(now_ms) {
            return Ok(Step::Reply(Reply::Integer(0)));
        }
        if head.may_stand_for_more(now_ms) || writer.is_contended {
            let edit = Edit::kind(Work::Expire(NewExpiry::Never));
            return Ok(Step::Ask(smallvec![writer.operation(edit)], Then::Plain(count_changed)));
        }
        Ok(writer.change(OperationKind::Expire { at: None, seen: Box::new(head) }, Reply::Integer(1)))
    };
    target.probe(then)
}

/// When a new expiry is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Conditions {
    /// NX: only where there is none.
    absent: bool,
    /// XX: only where there is one.
    present: bool,
    /// GT: only to a later one; none at all is the latest.
    later: bool,
    /// LT: only to an earlier one.
    earlier: bool,
}

impl Conditions {
    fn read(arguments: &[Bytes]) -> Result<Conditions, Reply> {
        let mut read = Conditions::default();
        for argument in arguments {
            match argument {
                argument if is(argument, "NX") => read.absent = true,
                argument if is(argument, "XX") => read.present = true,
                argument if is(argument, "GT") => read.later = true,
                argument if is(argument, "LT") => read.earlier = true,
                argument => {
                    let shown = String::from_utf8_lossy(argument).replace(char::is_control, " ");
                    return Err(Reply::error(format!("ERR Unsupported option {shown}")));
                }
            }
        }
        if read.absent && (read.present || read.later || read.earlier) {
            return Err(Reply::error("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if read.later && read.earlier {
            return Err(Reply::error("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(read)
    }

    fn hold(self, at: i64, current: Option<u64>) -> bool {
        let current = current.map(|current| i64::try_from(current).unwrap_or(i64::MAX));
        !(self.absent && current.is_some()
            || self.present && current.is_none()
            || self.later && current.is_none_or(|current| at <= current)
            || self.earlier && current.is_some_and(|current| at >= current))
    }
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
