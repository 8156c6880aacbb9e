//! The interface of [updates](crate::domain::update): the commands that read a key and then replace, delete or expire
//! it as a whole.
//!
//! # Contract
//! - An evaluator is a pure function. [`run::update`](crate::command::run::update) sends its command to the key's first home.
//! - Replies, errors and the order of error checks match Redis.

use crate::command::failure::WRONG_TYPE;
use crate::domain::update::{Content, KeyState, Request, Update};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// A command's reply and its change to the key, or an error, which changes nothing.
pub type Updated = Result<(Reply, Update), Reply>;

/// Evaluates a command at a time in Unix milliseconds.
pub type Updater = fn(&Request, &KeyState, u64) -> Updated;

/// The key's string, if it exists.
pub(super) fn string(state: &KeyState) -> Result<Option<Bytes>, Reply> {
    match &state.content {
        Content::Absent => Ok(None),
        Content::String(value) => Ok(Some(value.clone())),
        Content::Collection => Err(Reply::error(WRONG_TYPE)),
    }
}

#[cfg(test)]
mod tests;
