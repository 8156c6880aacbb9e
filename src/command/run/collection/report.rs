//! Lets the node that evaluates a command report what it did to the key, so that keyspace events are exact.
//!
//! The types that Redis implements in modules use this. A request asks for the report with a mark in front of its
//! command's name, and the report is one byte in front of the reply. For these types, a write that only removes members
//! deletes the key.

use crate::domain::collection::{Evaluation, Request, Write};
use bytes::{Buf, Bytes};

const MARK: u8 = b'?';

/// What a command did to its key.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// Whether the key existed before.
    pub existed: bool,
    /// Whether the command wrote to it.
    pub is_changed: bool,
    pub exists: bool,
}

impl Report {
    /// Makes a request ask for a report.
    pub fn ask_for(arguments: &mut [Bytes]) {
        arguments[0] = [&[MARK][..], &arguments[0][..]].concat().into();
    }

    /// Removes the report from the front of an encoded reply.
    pub fn take(reply: &mut Bytes) -> Option<Report> {
        let bits = reply.try_get_u8().ok()?;
        Some(Report { existed: bits & 1 != 0, is_changed: bits & 2 != 0, exists: bits & 4 != 0 })
    }
}

/// Whether a request with these arguments asks for a report.
#[inline]
pub(super) fn is_asked_for(arguments: &[Bytes]) -> bool {
    arguments.first().is_some_and(|name| name.first() == Some(&MARK))
}

/// The client's arguments, for a request that asks for a report.
pub(super) fn unmarked(arguments: &[Bytes]) -> Vec<Bytes> {
    let mut arguments = arguments.to_vec();
    arguments[0] = arguments[0].slice(arguments[0].iter().take_while(|byte| **byte == MARK).count()..);
    arguments
}

#[cold]
pub(super) fn evaluate(request: &Request, existed: bool, evaluate: &dyn Fn(&Request) -> Evaluation) -> Evaluation {
    let mut evaluation = evaluate(&Request { arguments: unmarked(&request.arguments), ..request.clone() });
    let is_changed = !evaluation.writes.is_empty();
    let exists = if is_changed { !evaluation.writes.iter().all(Write::frees_space) } else { existed };
    let bits = u8::from(existed) | u8::from(is_changed) << 1 | u8::from(exists) << 2;
    if let Ok(reply) = &mut evaluation.reply {
        *reply = [&[bits][..], &reply[..]].concat().into();
    }
    evaluation
}
