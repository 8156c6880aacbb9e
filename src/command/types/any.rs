//! The commands that delete a key of any type or change its expiry. A new expiry applies to every live sibling, and one
//! in the past deletes the key.

use super::update::Updated;
use crate::command::arguments::{Form, integer, invalid_expire_time, is};
use crate::domain::update::{KeyState, Request, Update};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `DEL` and `UNLINK`, for one of their keys.
pub fn del(_request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    only_if(state.exists(), Update::Delete)
}

/// `PERSIST key`
pub fn persist(_request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    only_if(state.expiry.is_some(), Update::Expire(None))
}

/// `EXPIRE key seconds [NX|XX|GT|LT]`
pub fn expire(request: &Request, state: &KeyState, now_ms: u64) -> Updated {
    set_expiry(&request.arguments, (Form::Ex, "expire"), state, now_ms)
}

/// `PEXPIRE key milliseconds [NX|XX|GT|LT]`
pub fn pexpire(request: &Request, state: &KeyState, now_ms: u64) -> Updated {
    set_expiry(&request.arguments, (Form::Px, "pexpire"), state, now_ms)
}

/// `EXPIREAT key unix-seconds [NX|XX|GT|LT]`
pub fn expireat(request: &Request, state: &KeyState, now_ms: u64) -> Updated {
    set_expiry(&request.arguments, (Form::ExAt, "expireat"), state, now_ms)
}

/// `PEXPIREAT key unix-milliseconds [NX|XX|GT|LT]`
pub fn pexpireat(request: &Request, state: &KeyState, now_ms: u64) -> Updated {
    set_expiry(&request.arguments, (Form::PxAt, "pexpireat"), state, now_ms)
}

fn set_expiry(arguments: &[Bytes], (form, command): (Form, &str), state: &KeyState, now_ms: u64) -> Updated {
    let conditions = Conditions::read(&arguments[3..])?;
    let at = form.absolute_ms(integer(&arguments[2])?, now_ms).ok_or_else(|| invalid_expire_time(command))?;
    let update = u64::try_from(at).ok().filter(|at| *at > now_ms).map_or(Update::Delete, |at| Update::Expire(Some(at)));
    only_if(state.exists() && conditions.hold(at, state.expiry), update)
}

/// Makes the update and replies 1 if the condition holds, and otherwise replies 0.
pub(super) fn only_if(condition: bool, update: Update) -> Updated {
    Ok((Reply::Integer(condition.into()), if condition { update } else { Update::Keep }))
}

/// The conditions for setting a new expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Conditions {
    /// NX: only if the key has no expiry.
    absent: bool,
    /// XX: only if the key has an expiry.
    present: bool,
    /// GT: only if the new expiry is later. A missing expiry counts as infinite.
    later: bool,
    /// LT: only if the new expiry is earlier.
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
