//! Runs one *attempt* of a blocking command, such as `BLPOP`, and decides whether its client has to wait.
//!
//! # Contract
//! - An attempt starts after all earlier commands have their replies, and ends its batch. If it finds nothing, its
//!   request is kept for the next batch, which the connection starts when the client's
//!   [waiter](crate::session::waiters::Waiter) is woken. Permissions and pauses therefore apply to each attempt.
//! - An attempt that fails in an outage without taking anything counts as one that found nothing. If all attempts fail,
//!   the timeout returns the last error instead of nil.
//! - Only the last attempt is counted in the statistics, and a timeout never interrupts an attempt.
//! - Popped elements are [logged](crate::coordinator::deliveries) before their transaction commits.
//! - Inside `EXEC` or a script, a blocking command runs once, like any other.

use super::isolation::Isolation;
use super::message::Shape;
use super::pending_reply::PendingReply;
use crate::command::table::Entry;
use crate::command::types::blocking::Block;
use crate::command::{Server, failure};
use crate::coordinator::deliveries::{Delivery, Popped};
use crate::domain::key::StorageKey;
use crate::resp::decode;
use crate::resp::reply::Reply;
use crate::runtime::env::yield_to_ready;
use crate::session::client::Unblock;
use crate::session::waiters::lines::Line;
use crate::session::waiters::{KEYS_MAX, Waiter};
use crate::session::{Replies, Session};
use bytes::Bytes;

/// The state of a batch's attempt to run a blocking command.
#[derive(Debug, Default)]
pub enum Attempt {
    /// No attempt has started.
    #[default]
    None,
    /// The request at this position is being attempted.
    Running(usize, Line),
    /// The request at this position has to wait.
    Blocked(usize),
    /// The attempt has produced a reply, which may contain popped elements.
    Answered(Option<Delivery>),
    /// The attempt has produced a reply for a client of another node, which has to deliver these elements.
    Relayed(Option<Popped>),
}

/// Whether a blocking command removes elements that then exist only in its reply.
pub fn is_pop(entry: &Entry) -> bool {
    matches!(entry.command.name, "blpop" | "brpop" | "blmpop" | "bzpopmin" | "bzpopmax" | "bzmpop")
}

/// How a request waits if it is neither queued nor called by a script.
#[inline]
pub fn wanted_outside_multi(entry: &Entry, arguments: &[Bytes]) -> Option<Block> {
    entry.command.blocks.filter(|_| entry.command.takes(arguments.len())).and_then(|blocks| blocks(arguments))
}

/// The reply to a command whose wait has ended without another attempt.
pub fn ending(session: &Session) -> Option<Reply> {
    let waiter = session.waiter.as_ref()?;
    Some(match waiter.ended? {
        Unblock::TimedOut => waiter.timeout_error().map_or(Reply::NullArray, |line| Reply::Error(line.to_owned())),
        Unblock::WithError => Reply::error("UNBLOCKED client unblocked via CLIENT UNBLOCK"),
    })
}

/// Adds the client to the wait queues, unless it is already in them. Call this before the attempt takes its locks.
pub fn join(
    server: &Server,
    session: &mut Session,
    (entry, arguments): (&Entry, &[Bytes]),
    block: Block,
) -> Result<(), Reply> {
    let database = server.coordinator.databases().stored(session.scope.database);
    let places = entry.command.key_places(arguments).take(block.keys);
    let keys = places.map(|place| StorageKey::any(database, &arguments[place])).collect();
    session.waiter = match session.waiter.take() {
        Some(mut waiter) => waiter.await_keys(&server.coordinator, keys).then_some(waiter),
        None => server.waiters.join(&server.coordinator, keys, block.line, block.timeout),
    };
    session.waiter.as_ref().map(Waiter::begin_attempt).ok_or_else(|| {
        Reply::error(format!(
            "ERR the clients of this node would be blocked on more than {KEYS_MAX} keys; nothing was changed; \
             spread the clients over more nodes"
        ))
    })
}

/// Ends the transaction of the attempt at `position`, which has its reply. An attempt that has run at another node
/// brings its `delivery`, and one that runs for another node is `proxied`.
pub async fn finish(
    server: &Server,
    session: &mut Session,
    isolation: &mut Isolation,
    pending: &mut [PendingReply],
    (position, line): (usize, Line),
    mut delivery: Option<Delivery>,
    proxied: Option<Shape>,
) -> Attempt {
    let (deliveries, mut logged) = (&server.coordinator.deliveries, None);
    if let Some(popped) = session.waiter.as_ref().and_then(|waiter| waiter.popped.lock().take()) {
        let id = match proxied {
            Some(Shape::Pop { id, .. }) => id,
            _ => delivery.insert(deliveries.begin(None)).id,
        };
        deliveries.log(id, server.coordinator.group_of(&session.caller).await, &popped).await;
        logged = Some((id, popped));
    }
    let found_nothing = is_null(&pending[position]);
    // An empty result usually needs no commit, but `XREADGROUP` may have created its consumer.
    if found_nothing && matches!(line, Line::List | Line::SortedSet) && !isolation.has_unconfirmed_reads().await {
        isolation.abort();
    }
    isolation.commit(pending).await;
    isolation.settle(pending).await;
    if server.coordinator.is_single_node() && session.waiter.as_ref().is_some_and(Waiter::has_blocked) {
        // The write that has woken the client may share its fsync. As in Redis, that write ends first.
        yield_to_ready().await;
    }
    let attempt = &mut pending[position];
    let mut has_failed = false;
    if let Some(Reply::Error(line)) = &attempt.reply {
        has_failed = failure::is_temporary(line) || (found_nothing && failure::is_in_doubt(line));
        let delivery = delivery.take();
        match logged.take() {
            Some((id, _)) if failure::is_in_doubt(line) => deliveries.note_doubt(id),
            Some((id, _)) => delivery.map_or_else(|| deliveries.forget(id), Delivery::settle),
            None => {}
        }
    }
    let waits = has_failed || is_null(attempt);
    let Some(waiter) = session.waiter.as_mut().filter(|waiter| waits && waiter.ended.is_none()) else {
        if let Some(waiter) = session.waiter.take().filter(|_| !matches!(attempt.reply, Some(Reply::Error(_)))) {
            waiter.succeed();
        }
        let popped = logged.map(|(_, popped)| popped);
        if proxied.is_some() {
            return Attempt::Relayed(popped);
        }
        if let (Some(delivery), Some(popped)) = (&mut delivery, popped) {
            delivery.popped = Some(popped);
        }
        return Attempt::Answered(delivery);
    };
    waiter.block(session.client.share(), has_failed);
    if let Some(Reply::Error(line)) = &attempt.reply {
        waiter.last_error = Some(line.clone());
    }
    if attempt.silent && session.replies == Replies::On {
        session.replies = Replies::SkipNext;
    }
    attempt.counted = true;
    Attempt::Blocked(position)
}

fn is_null(attempt: &PendingReply) -> bool {
    match &attempt.reply {
        Some(Reply::Encoded(reply)) => decode::is_null(reply),
        reply => matches!(reply, Some(Reply::Null | Reply::NullArray)),
    }
}
