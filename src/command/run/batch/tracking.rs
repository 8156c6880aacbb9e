//! Tells [key tracking](crate::session::tracking) what a batch reads.

use crate::command::table::{self, Entry, Found, flag};
use crate::resp::request::Request;
use crate::session::Session;
use bytes::Bytes;

/// Registers the keys that some requests may read.
pub async fn begin_batch(session: &mut Session, requests: &[Request]) {
    let Some(tracking) = session.tracking.as_mut().filter(|_| !session.is_script) else { return };
    let reads = requests.iter().filter_map(|Request { arguments }| match table::find(arguments) {
        Found::Command(entry) if entry.command.takes(arguments.len()) => {
            (entry.command.is(flag::READONLY) || entry.command.runs_script()).then(|| entry.command.keys_in(arguments))
        }
        _ => None,
    });
    tracking.begin_batch(reads.flatten());
    tracking.registered().await;
}

/// Starts a command that the client has sent.
#[inline]
pub fn begin_command(session: &mut Session, entry: Option<&Entry>) {
    if let Some(tracking) = session.tracking.as_mut().filter(|_| !session.is_script) {
        let is_client_command = entry.is_some_and(|entry| entry.name.starts_with("client|"));
        tracking.begin_command(is_client_command, session.transaction.is_some());
    }
}

/// Tracks the keys of a command that is about to run, if it is a read. A script's own commands come here one by one.
#[inline]
pub fn track(session: &mut Session, entry: Option<&'static Entry>, arguments: &[Bytes]) {
    if let (Some(tracking), Some(entry)) = (&mut session.tracking, entry)
        && entry.command.is(flag::READONLY)
        && !entry.command.runs_script()
    {
        tracking.track(entry.command.keys_in(arguments), session.caller.transaction().is_some());
    }
}

#[inline]
pub fn end_batch(session: &Session) {
    if let Some(tracking) = session.tracking.as_ref().filter(|_| !session.is_script) {
        tracking.end_batch();
    }
}
