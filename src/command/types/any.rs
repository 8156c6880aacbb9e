//! The commands that delete a key of any type or change its expiry. A new expiry applies to every live sibling, and one
//! in the past deletes the key.

use super::field_options::Condition;
use super::update::Updated;
use crate::command::arguments::{Form, has_option, integer, invalid_expire_time};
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

/// `EXPIRE key seconds [NX|XX|GT|LT]`, and `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`, whose times have other forms.
pub fn expire(request: &Request, state: &KeyState, now_ms: u64, form: Form) -> Updated {
    let (arguments, options) = (&request.arguments, &request.arguments[3..]);
    check_conditions(options)?;
    let overflow = || invalid_expire_time(&String::from_utf8_lossy(&arguments[0]).to_lowercase());
    let at = form.absolute_ms(integer(&arguments[2])?, now_ms).ok_or_else(overflow)?;
    let update = u64::try_from(at).ok().filter(|at| *at > now_ms).map_or(Update::Delete, |at| Update::Expire(Some(at)));
    let current = state.expiry.map(|current| i64::try_from(current).unwrap_or(i64::MAX));
    let mut conditions = options.iter().filter_map(|option| Condition::of(option));
    only_if(state.exists() && conditions.all(|condition| condition.allows(current, at)), update)
}

/// Makes the update and replies 1 if the condition holds, and otherwise replies 0.
pub(super) fn only_if(condition: bool, update: Update) -> Updated {
    Ok((Reply::Integer(condition.into()), if condition { update } else { Update::Keep }))
}

/// Fails unless all options are conditions that may be combined.
fn check_conditions(options: &[Bytes]) -> Result<(), Reply> {
    if let Some(unknown) = options.iter().find(|option| Condition::of(option).is_none()) {
        let shown = String::from_utf8_lossy(unknown).replace(char::is_control, " ");
        return Err(Reply::error(format!("ERR Unsupported option {shown}")));
    }
    let has = |name: &str| has_option(options, 0, name);
    if has("NX") && (has("XX") || has("GT") || has("LT")) {
        return Err(Reply::error("ERR NX and XX, GT or LT options at the same time are not compatible"));
    }
    if has("GT") && has("LT") {
        return Err(Reply::error("ERR GT and LT options at the same time are not compatible"));
    }
    Ok(())
}
