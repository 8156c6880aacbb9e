//! Runs the scripts of one transaction, one after another, in an interpreter.

use super::calls::Calls;
use super::inline;
use super::invocation::{FIRST_KEY, Invocation};
use crate::lua::interpreter::{Ended, Interpreter};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::runtime::env::Instant;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// A job starts no further script after this time, so that it does not count as long-running.
const TIME_MAX: Duration = Duration::from_millis(10);

/// A job starts no further script once its replies reach this size.
const REPLY_BYTES_MAX: usize = 1 << 20;

/// Why a job's writes have to be discarded.
pub enum Unfinished {
    /// A script was stopped.
    Stopped,
    /// Lua was refused memory; this is the error line.
    OutOfMemory(String),
    /// A script has exceeded another limit of the interpreter; this is the error line.
    Aborted(String),
}

/// Runs the first script, and as many of the others as the limits allow.
pub fn run(interpreter: &mut Interpreter, calls: Calls, invocations: &[Invocation]) -> Result<Vec<Reply>, Unfinished> {
    let (scope, is_resp3) = (calls.session.scope(), calls.session.protocol == Protocol::Resp3);
    let host = Rc::new(RefCell::new(calls));
    let (started, mut took, mut bytes) = (Instant::now(), Duration::ZERO, 0);
    let mut replies = Vec::with_capacity(invocations.len());
    for Invocation { script, function, request, keys, is_read_only } in invocations {
        host.borrow_mut().begin_script(scope, *is_read_only, !replies.is_empty());
        let (keys, arguments) = request[FIRST_KEY..].split_at(*keys);
        let ended = match function {
            Some(function) => interpreter.call((script, &function.name), [keys, arguments], is_resp3, host.clone()),
            None => interpreter.run(script, keys, arguments, is_resp3, host.clone()),
        };
        if host.borrow().had_large_heap() {
            interpreter.retire();
        }
        if !matches!(ended, Ended::Replied(_)) && host.borrow().is_inline_without_wait() {
            inline::mark_expensive(script.sha);
        }
        let reply = match ended {
            Ended::Replied(reply) => reply,
            Ended::Aborted(line) if interpreter.has_run_out_of_memory() => return Err(Unfinished::OutOfMemory(line)),
            Ended::Aborted(line) => return Err(Unfinished::Aborted(line)),
            Ended::Stopped => return Err(Unfinished::Stopped),
        };
        (bytes, took) = (bytes + reply.bytes(), started.elapsed());
        replies.push(reply);
        if !interpreter.is_usable() || bytes >= REPLY_BYTES_MAX || took >= TIME_MAX {
            break;
        }
    }
    host.borrow_mut().count_commands(took);
    Ok(replies)
}
