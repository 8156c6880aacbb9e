//! `WAIT` and `WAITAOF`: count the replicas that have acknowledged or fsynced this connection's writes.
//!
//! Contract: inside `EXEC` they return the current count without blocking. `CLIENT UNBLOCK` ends them either as a timeout
//! or with an error.

use crate::command::CommandContext;
use crate::command::arguments::{integer, timeout_ms};
use crate::command::step::Step;
use crate::resp::reply::Reply;
use crate::session::client::Unblock;
use bytes::Bytes;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// How often `WAITAOF` asks the nodes again while too few of them have fsynced.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";

/// `WAIT numreplicas timeout`: the timeout is in milliseconds, and 0 waits forever.
pub fn wait(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (replicas, timeout) = read(&arguments[1], &arguments[2])?;
    let caller = context.session.caller.clone();
    let others = copies(context).saturating_sub(1);
    if !context.may_wait {
        let count = async move { Reply::number(caller.acks.standing().unwrap_or(others)) };
        return Ok(Step::Wait(Box::pin(count)));
    }
    let (server, client) = (context.server.clone(), context.session.client.share());
    Ok(Step::Wait(Box::pin(async move {
        let _waiting = server.stats.wait();
        let _blocked = client.block();
        let waiting = server.coordinator.wait_for_replicas(&caller.acks, (replicas, others), timeout);
        let unblocked = tokio::select! {
            biased;
            acknowledged = waiting => return Reply::number(acknowledged),
            how = client.unblocked() => how,
        };
        match unblocked {
            Unblock::TimedOut => Reply::number(caller.acks.standing().unwrap_or(others)),
            Unblock::WithError => Reply::error(UNBLOCKED),
        }
    })))
}

/// `WAITAOF numlocal numreplicas timeout`. The first fsynced copy counts as the local one, wherever it is.
pub fn waitaof(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let local = match (integer(&arguments[1])?, integer(&arguments[2])?) {
        (..0 | 2.., _) => return Err(Reply::error("ERR value is out of range, value must between 0 and 1")),
        (_, ..0) => return Err(Reply::error("ERR value is out of range, must be positive")),
        (local, _) => local as usize,
    };
    let (replicas, timeout) = read(&arguments[2], &arguments[3])?;
    let wanted = if replicas > 0 { replicas + 1 } else { local };

    let (server, client, caller) =
        (context.server.clone(), context.session.client.share(), context.session.caller.clone());
    // A call that cannot wait, or has no count to wait for, reports the result of one attempt.
    let (all, waits) = (copies(context), context.may_wait && wanted > 0);
    // Half of the time is left for the fsyncs, so that the reply counts the copies that do exist.
    let patience = timeout.map_or(RETRY_INTERVAL, |timeout| RETRY_INTERVAL.min(timeout / 2));
    Ok(Step::Wait(Box::pin(async move {
        let (_waiting, _blocked) = (server.stats.wait(), client.block());
        let (fsynced, mut progress) = watch::channel(0);
        let fsyncing = async {
            loop {
                let (retry, patience) =
                    (Instant::now() + RETRY_INTERVAL, if waits { patience } else { Duration::ZERO });
                server.coordinator.fsync_writes(&caller.acks, (wanted, all), patience, &fsynced).await;
                if !waits {
                    return;
                }
                sleep_until(retry).await;
            }
        };
        tokio::select! {
            biased;
            () = fsyncing => {}
            () = async { drop(progress.wait_for(|count| *count >= wanted).await) }, if waits => {}
            () = sleep(timeout.unwrap_or_default()), if timeout.is_some() => {}
            how = client.unblocked() => if matches!(how, Unblock::WithError) {
                return Reply::error(UNBLOCKED);
            }
        }
        let fsynced = *fsynced.borrow();
        Reply::Array(vec![Reply::Integer((fsynced > 0).into()), Reply::Integer(fsynced.saturating_sub(1) as i64)])
    })))
}

/// The number of copies that a key of the connection's database has.
fn copies(context: &CommandContext) -> usize {
    let view = context.server.coordinator.view();
    usize::from(view.policies[usize::from(context.session.stored())].n).min(view.nodes.len())
}

/// Parses the number of replicas and the timeout. A negative number of replicas counts as zero.
fn read(replicas: &[u8], timeout: &[u8]) -> Result<(usize, Option<Duration>), Reply> {
    let replicas = usize::try_from(integer(replicas)?).unwrap_or(0);
    Ok((replicas, Some(timeout_ms(timeout)?).filter(|timeout| !timeout.is_zero())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_arguments_return_the_same_errors_as_redis() {
        let refused = |a: &str, b: &str| read(a.as_bytes(), b.as_bytes()).unwrap_err();
        assert_eq!(refused("x", "1"), Reply::error("ERR value is not an integer or out of range"));
        assert_eq!(refused("1", "x"), Reply::error("ERR timeout is not an integer or out of range"));
        assert_eq!(refused("1", "-1"), Reply::error("ERR timeout is negative"));
        assert_eq!(read(b"-1", b"0"), Ok((0, None)));
        assert_eq!(read(b"2", b"5"), Ok((2, Some(Duration::from_millis(5)))));
    }
}
