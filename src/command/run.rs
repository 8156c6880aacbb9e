//! Runs the requests of one read buffer, from admission to their replies.
//!
//! [`batch`] runs the requests, and [`scheduler`] decides which of them may run together.

pub mod timings;

pub mod scheduler;
pub mod batch;
pub mod collection;
pub mod concurrency_limit;
pub mod stream;
pub mod update;

use crate::command::failure;
use crate::dynamo::message::operation::Outcome;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The encoded reply of a request that was evaluated on a node that stores its key.
#[inline]
fn encoded_reply(outcome: Option<Outcome>) -> Result<Bytes, Reply> {
    match outcome {
        Some(Outcome::Edited(edited)) => {
            edited.result.into_replies().pop().ok_or_else(failure::out_of_step)?.map_err(Reply::Error)
        }
        Some(Outcome::Failed(failed)) => Err(failure::reply(failed)),
        _ => Err(failure::out_of_step()),
    }
}
