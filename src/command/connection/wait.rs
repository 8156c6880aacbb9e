//! `WAIT`: counts the other replicas that have acknowledged this connection's writes.
//!
//! Contract: inside `EXEC` it returns the current count without blocking. `CLIENT UNBLOCK` ends it either as a timeout
//! or with an error.

use crate::command::arguments::{integer, parse_integer};
use crate::command::step::Step;
use crate::command::{CommandContext, done};
use crate::resp::reply::Reply;
use crate::session::client::Unblock;
use bytes::Bytes;
use std::time::Duration;

/// `WAIT numreplicas timeout`: the timeout is in milliseconds; 0: for ever.
pub fn wait(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (replicas, timeout) = match read(&arguments[1], &arguments[2]) {
        Ok(read) => read,
        Err(reply) => return done(reply),
    };
    let acks = context.session.acks.clone();
    let view = context.server.coordinator.view();
    let copies = view.policies[usize::from(context.session.stored())].n;
    let others = usize::from(copies).min(view.nodes.len()).saturating_sub(1);
    let known = |acknowledged: usize| Reply::Integer(i64::try_from(acknowledged).unwrap_or(i64::MAX));
    if !context.may_wait {
        return Step::Wait(Box::pin(async move { known(acks.wait(replicas, Some(Duration::ZERO), others).await) }));
    }
    let (server, client) = (context.server.clone(), context.session.client.share());
    Step::Wait(Box::pin(async move {
        let _waiting = server.stats.wait();
        let _blocked = client.block();
        let unblocked = tokio::select! {
            biased;
            acknowledged = acks.wait(replicas, timeout, others) => return known(acknowledged),
            how = client.unblocked() => how,
        };
        match unblocked {
            Unblock::TimedOut => known(acks.wait(replicas, Some(Duration::ZERO), others).await),
            Unblock::WithError => Reply::error("UNBLOCKED client unblocked via CLIENT UNBLOCK"),
        }
    }))
}

/// How many replicas, and how long; a negative number of replicas is none.
fn read(replicas: &[u8], timeout: &[u8]) -> Result<(usize, Option<Duration>), Reply> {
    let replicas = integer(replicas)?;
    match parse_integer(timeout) {
        None => Err(Reply::error("ERR timeout is not an integer or out of range")),
        Some(timeout_ms) if timeout_ms < 0 => Err(Reply::error("ERR timeout is negative")),
        Some(timeout_ms) => {
            let timeout = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms as u64));
            Ok((usize::try_from(replicas).unwrap_or(0), timeout))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_refused_in_redis_s_words() {
        let refused = |a: &str, b: &str| read(a.as_bytes(), b.as_bytes()).unwrap_err();
        assert_eq!(refused("x", "1"), Reply::error("ERR value is not an integer or out of range"));
        assert_eq!(refused("1", "x"), Reply::error("ERR timeout is not an integer or out of range"));
        assert_eq!(refused("1", "-1"), Reply::error("ERR timeout is negative"));
        assert_eq!(read(b"-1", b"0"), Ok((0, None)));
        assert_eq!(read(b"2", b"5"), Ok((2, Some(Duration::from_millis(5)))));
    }
}
