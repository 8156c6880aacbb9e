//! Turns every failure of an operation into an error in Redis's format.
//!
//! Operators read these errors in application logs, often without the manual at hand. Each error therefore says what
//! failed, whether anything was changed, and what to do.
//!
//! # Contract
//! The prefix alone says whether it is safe to retry a request:
//! - `UNAVAILABLE`: too few replicas are available, or the nodes do not yet agree on which of them store the key.
//!   Nothing was changed.
//! - `NOREPLICAS`, or `CLUSTERDOWN` in the cluster view: the same, but [for every key](with_extent).
//! - `NOQUORUM`: something was changed, or may still be. No client library retries this error automatically.
//! - `LOADING`: the node has not found its cluster yet. Nothing was changed.
//! - `OOM`: there was not enough memory for large values. Nothing was changed.
//! - `BUSY`: a transaction held a key for too long. Nothing was changed.
//! - `MISCONF` (Redis's prefix for a disk that refuses writes) and `ERR`: nothing was changed.
//!
//! A failed read changes nothing, so it never returns `NOQUORUM`. No error contains a line break.

use crate::coordinator::request::oversized::SENT_BYTES_MAX;
use crate::coordinator::resets::NotReset;
use crate::coordinator::transaction::footprint::COMMIT_BYTES_MAX;
use crate::domain::key::KeyTooLong;
use crate::dynamo::message::operation::Failure;
use crate::membership::NotDone;
use crate::replica::write::edit::{TOO_DEEP, TOO_LONG};
use crate::resp::reply::Reply;

const DATA_LOST: &str = "data was lost in slots";
const NOTHING_CHANGED: &str = "nothing was changed";
const WAIT_FOR_NODES: &str = "try again when more nodes are up (DYN.MEMBERS shows them)";

/// The error that a node returns until it has found its cluster.
pub const LOOKING: &str = "LOADING Dynamis is looking for its cluster; nothing was changed; try again";

/// The error for a slow script that a stopping node has interrupted.
pub const STOPPING: &str = "ERR the node is stopping; nothing was changed; use another node";

/// Redis's error for a command on a key of the wrong type.
pub const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

const TOO_FEW_TO_WRITE: &str = "UNAVAILABLE Not enough good replicas to write.";
const TOO_FEW_TO_READ: &str = "UNAVAILABLE Not enough good replicas to read.";

/// The reply to a failed write.
pub fn reply(failure: Failure) -> Reply {
    if let Some(arguments) = redis_words(&failure) {
        return Reply::error(arguments);
    }
    let (known, advice) = (known(&failure), advice(&failure));
    Reply::Error(match in_doubt(&failure) {
        Some(state) => format!("NOQUORUM {known}; {state}; {advice}"),
        None => format!("{} {known}; {NOTHING_CHANGED}; {advice}", prefix(&failure, TOO_FEW_TO_WRITE)),
    })
}

/// The reply to an `EXEC` whose commit has failed after this command has changed the server.
pub fn reply_after(failure: &Failure, command: &str) -> Reply {
    let (known, state, advice) = (known(failure), in_doubt(failure).unwrap_or("no key was changed"), advice(failure));
    let command = command.replace('|', " ").to_uppercase();
    Reply::Error(format!("NOQUORUM {known}; {state}; the transaction's {command} has run and is not undone; {advice}"))
}

/// The reply to a failed read, including the read that precedes a write.
pub fn reply_to_read(failure: Failure) -> Reply {
    let advice = if in_doubt(&failure).is_some() { "try again" } else { advice(&failure) };
    let (prefix, known) = (prefix(&failure, TOO_FEW_TO_READ), known(&failure));
    Reply::Error(format!("{prefix} {known}; {NOTHING_CHANGED}; {advice}"))
}

/// The reply to a command that wrote `keys` keys, of which `acknowledged` succeeded. It reports the worst failure, so a
/// write in doubt takes precedence over one that changed nothing. Returns `None` if nothing failed.
pub fn reply_to_many(failures: &[Failure], acknowledged: usize, keys: usize) -> Option<Reply> {
    let worst = failures.iter().find(|failure| in_doubt(failure).is_some()).or_else(|| failures.first())?;
    let (known, advice) = (known(worst), advice(worst));
    let count = format!("{acknowledged} of {keys} keys of this command were acknowledged");
    Some(Reply::Error(match (in_doubt(worst), acknowledged) {
        (Some(state), _) => format!("NOQUORUM {known}; {state}; {count}; {advice}"),
        (None, 0) => {
            format!("{} {known}; {NOTHING_CHANGED}; {count}; {advice}", prefix(worst, TOO_FEW_TO_WRITE))
        }
        (None, _) => format!("NOQUORUM {known}; {count} and remain written; the other keys were not changed; {advice}"),
    }))
}

/// The reply to a command that runs on all nodes. `noun` and `participle` name its action, as in "flush" and "flushed".
pub fn of_all_nodes(outcome: Result<(), NotDone>, noun: &str, participle: &str) -> Reply {
    let one_line = |why: String| why.replace(char::is_control, " ");
    match outcome {
        Ok(()) => Reply::Ok,
        Err(NotDone::NothingChanged(why)) => Reply::Error(format!("ERR nothing was {participle}: {}", one_line(why))),
        Err(NotDone::NotEverywhere(why)) => {
            Reply::Error(format!("NOQUORUM the {noun} is not complete: {}", one_line(why)))
        }
    }
}

/// Like [`of_all_nodes`], for a flush or swap.
pub fn of_reset(outcome: Result<(), NotReset>, noun: &str, participle: &str) -> Reply {
    match outcome {
        Ok(()) => Reply::Ok,
        Err(NotReset::Failed(not_done)) => of_all_nodes(Err(not_done), noun, participle),
        Err(NotReset::Refused(failure @ Failure::NoReplicas { .. })) => Reply::Error(format!(
            "{TOO_FEW_TO_WRITE} a {noun} needs every partition, and for one of them {}; {NOTHING_CHANGED}; {WAIT_FOR_NODES}",
            known(&failure)
        )),
        Err(NotReset::Refused(Failure::Busy)) => Reply::Error(format!(
            "BUSY the {noun} has waited too long for other commands to end; {NOTHING_CHANGED}; try again, or stop a script with SCRIPT KILL"
        )),
        Err(NotReset::Refused(failure)) => reply(failure),
    }
}

/// The reply to a multi-key command that changed `changed` keys, but failed on another with the error `line`.
pub fn of_another_key(changed: i64, line: &str) -> Reply {
    Reply::Error(format!(
        "NOQUORUM {changed} keys of this command were changed and remain changed; another key failed: {line}"
    ))
}

/// The reply to a partly completed command. `known` describes what was done, and `line` is the error that stopped it.
pub fn of_half_done(known: &str, line: &str) -> Reply {
    Reply::Error(format!("NOQUORUM {known}: {line}"))
}

/// Whether an error line reports a failure that changed nothing and should clear up without an operator.
pub fn is_temporary(line: &str) -> bool {
    (after_too_few(line).is_some() && !line.contains(DATA_LOST)) || line.starts_with("BUSY ")
}

/// The rest of an error line that reports too few replicas. The error of an executor may already say `NOREPLICAS`.
fn after_too_few(line: &str) -> Option<&str> {
    line.strip_prefix("UNAVAILABLE ").or_else(|| line.strip_prefix("NOREPLICAS "))
}

/// Gives an error about too few replicas its final prefix. Libraries resend a whole pipeline after `NOREPLICAS` or
/// `CLUSTERDOWN`, which is safe only if the node refuses all keys.
pub fn with_extent(line: &mut String, is_cluster_view: bool, refuses_all_keys: impl FnOnce() -> bool) {
    let Some(rest) = after_too_few(line) else { return };
    let prefix = match (refuses_all_keys(), is_cluster_view) {
        (false, _) => "UNAVAILABLE",
        (true, false) => "NOREPLICAS",
        (true, true) => "CLUSTERDOWN",
    };
    *line = format!("{prefix} {rest}");
}

/// Whether an error line leaves a write in doubt.
pub fn is_in_doubt(line: &str) -> bool {
    line.starts_with("NOQUORUM ")
}

/// The reply if a command receives an unexpected outcome. That is a bug, so the error makes no claim about the key's
/// state.
pub fn out_of_step() -> Reply {
    Reply::error(
        "NOQUORUM this node lost track of the request (this is a bug; please report it); a write may have taken \
         effect; read the key before writing again",
    )
}

/// The fixed text of a failure, if it has one, such as Redis's errors for increments and wrong types. All of them mean
/// that nothing was changed.
fn redis_words(failure: &Failure) -> Option<&'static str> {
    match failure {
        Failure::NotInteger => Some("ERR value is not an integer or out of range"),
        Failure::Overflow => Some("ERR increment or decrement would overflow"),
        Failure::WrongType => Some(WRONG_TYPE),
        Failure::CollectionFull { .. } => Some(TOO_LONG),
        Failure::PositionFull => Some(TOO_DEEP),
        _ => None,
    }
}

/// The prefix of the error if nothing was changed.
fn prefix(failure: &Failure, too_few: &'static str) -> &'static str {
    match failure {
        Failure::NoReplicas { .. } | Failure::ReadShort { .. } | Failure::DataLost { .. } => too_few,
        Failure::WriteUnsure { .. } | Failure::ForwardLost | Failure::NotHome | Failure::InPart(_) => too_few,
        Failure::Aborted | Failure::InDoubt | Failure::MissedReset { .. } | Failure::ValueUnknown => too_few,
        Failure::Unused(never) => match *never {},
        Failure::ClocksDisagree => too_few,
        Failure::TransactionTooLarge | Failure::OutdatedNode(_) | Failure::ScriptStopped => "ERR",
        Failure::ClockSpent | Failure::Storage(_) => "MISCONF",
        Failure::SiblingsFull { .. } | Failure::ContextFull { .. } => "ERR",
        Failure::ContextFromFuture | Failure::Damaged | Failure::RacedOut => "ERR",
        Failure::NotInteger | Failure::Overflow => "ERR",
        Failure::WrongType => "WRONGTYPE",
        Failure::CollectionFull { .. } | Failure::PositionFull => "ERR",
        Failure::KeyTooLong | Failure::ValueTooLong => "ERR",
        Failure::NoMemory | Failure::Deferred => "OOM",
        Failure::Busy => "BUSY",
    }
}

/// The part of the error that says what failed.
fn known(failure: &Failure) -> String {
    match failure {
        Failure::NoReplicas { reachable, needed } => format!("{reachable} of {needed} needed replicas can be reached"),
        Failure::ReadShort { answered, needed } => format!("{answered} of {needed} needed replicas answered in time"),
        Failure::WriteUnsure { acknowledged, needed } => format!("{acknowledged} of {needed} replicas acknowledged"),
        Failure::ForwardLost => "the node this request was forwarded to did not answer".to_owned(),
        Failure::InPart(cause) => known(cause),
        Failure::Unused(never) => match *never {},
        Failure::MissedReset { .. } => {
            "this node learned of a flush or swap only while the request was running".to_owned()
        }
        Failure::ValueUnknown => "too few home nodes responded to know the current data".to_owned(),
        Failure::DataLost { slots } => {
            format!("{DATA_LOST} {slots}, and no complete replica remains to restore it")
        }
        Failure::Busy => "another transaction has held a key of this request for too long".to_owned(),
        Failure::Aborted => "the transaction was aborted because a node failed or was too slow".to_owned(),
        Failure::OutdatedNode(address) => {
            format!("the node at {address} runs an older release without this command, or cannot be reached to check")
        }
        Failure::ScriptStopped => "a script in this transaction was killed or exceeded a limit".to_owned(),
        Failure::InDoubt => "too few home nodes confirmed the transaction in time".to_owned(),
        Failure::TransactionTooLarge => format!(
            "the command, script or transaction needs more memory than request_bytes_max in INFO (about three times what it writes), or writes more than {} MiB",
            COMMIT_BYTES_MAX >> 20
        ),
        Failure::RacedOut => "the key changed too often while this command ran".to_owned(),
        Failure::SiblingsFull { count } => {
            format!(
                "the key or field holds {count} concurrent values, and another would exceed max-siblings or half of request_bytes_max"
            )
        }
        Failure::ContextFull { limit } => {
            format!("the key's context would exceed the limit of {limit} entries")
        }
        Failure::ContextFromFuture => "the context is more than a day ahead of this node's clock".to_owned(),
        Failure::ClocksDisagree => {
            "the nodes' clocks disagree, and no majority has settled when the key expires".to_owned()
        }
        Failure::ClockSpent => "this node could not renew its clock lease".to_owned(),
        Failure::Damaged => "this node's record of the key is damaged and no other replica could repair it".to_owned(),
        Failure::Storage(reason) => {
            // The reply states the outcome itself, which may differ for a command that writes in several steps.
            let reason = one_line(reason).replace(&format!("; {NOTHING_CHANGED}"), "");
            format!("this node's storage refuses writes ({reason})")
        }
        Failure::NotHome => "the node this request was forwarded to has only just started".to_owned(),
        Failure::NotInteger => "the value is not an integer or out of range".to_owned(),
        Failure::Overflow => "the number would not fit in 64 bits".to_owned(),
        Failure::WrongType => "the key holds another kind of value".to_owned(),
        Failure::CollectionFull { limit } => format!("the collection would exceed {limit} bytes"),
        Failure::PositionFull => "too many inserts are nested at one position of this list".to_owned(),
        Failure::KeyTooLong => KeyTooLong.to_string(),
        Failure::ValueTooLong => format!("value is longer than the {SENT_BYTES_MAX} bytes that other nodes accept"),
        Failure::NoMemory | Failure::Deferred => {
            "there was not enough memory for the large values of this request".to_owned()
        }
    }
}

/// Describes the state of a write that may have changed something; `None` if it certainly has not.
fn in_doubt(failure: &Failure) -> Option<&'static str> {
    match failure {
        Failure::WriteUnsure { .. } => Some("the write may still take effect"),
        Failure::ForwardLost => Some("the write may or may not have taken effect"),
        Failure::InDoubt => Some("it takes effect completely or not at all"),
        Failure::MissedReset { has_run: true } => Some("the write may have taken effect before that flush or swap"),
        Failure::InPart(_) => Some("the destination may hold only some of the members"),
        _ => None,
    }
}

/// The part of the error that says what to do.
fn advice(failure: &Failure) -> &'static str {
    match failure {
        Failure::NoReplicas { .. } | Failure::ValueUnknown => {
            "try again when more nodes are up (DYN.MEMBERS shows them); to work without a majority, use DYN.GET and DYN.SET, if necessary with a lower R or W, or choose BEST-EFFORT yes with DYN.DATABASE"
        }
        Failure::DataLost { .. } => "restore the data if you have a copy, or run DYN.ACCEPTLOSS to continue without it",
        Failure::ReadShort { .. } => "try again, or use a lower R",
        Failure::WriteUnsure { .. } | Failure::ForwardLost => "read the key before writing it again",
        Failure::SiblingsFull { .. } => {
            "read it with DYN.GET and write the merged value with DYN.SET key value CONTEXT context"
        }
        Failure::ContextFull { .. } => "write it with a context from DYN.GET",
        Failure::ContextFromFuture => "check the nodes' clocks, or read the key again for a new context",
        Failure::ClocksDisagree => "correct the wrong clock (see clock_drift_node0 in INFO), or start the other nodes",
        Failure::ClockSpent => {
            "try again in a second; if that does not help, check this node's disk and the nodes' clocks"
        }
        Failure::Storage(_) => "write through another node, and check this node's disk and log",
        Failure::Damaged => "try again when the other nodes are up, and check this node's disk and log",
        Failure::Unused(never) => match *never {},
        Failure::MissedReset { has_run: false } => "try again",
        Failure::InDoubt | Failure::MissedReset { has_run: true } => {
            "read its keys before repeating it, and check the nodes with DYN.MEMBERS"
        }
        Failure::OutdatedNode(_) => "finish the upgrade first",
        Failure::ScriptStopped => "run the script outside MULTI to see its own error",
        Failure::TransactionTooLarge => {
            "split the work, send a bulk load without MULTI (transaction=False in redis-py), or raise cache-bytes"
        }
        Failure::NotHome | Failure::RacedOut | Failure::Aborted => "try again in a moment",
        Failure::Busy => "try again; DYN.EXPLAIN shows who holds a key, and SCRIPT KILL stops a script",
        Failure::InPart(_) => "delete the destination and repeat the command",
        Failure::NotInteger | Failure::Overflow | Failure::WrongType => "check the value",
        Failure::CollectionFull { .. } => "spread it over several keys",
        Failure::PositionFull => "delete the list and write it again",
        Failure::KeyTooLong => "use a shorter key",
        Failure::ValueTooLong => "split it into several values",
        Failure::NoMemory | Failure::Deferred => {
            "request less at a time, try again later, or raise cache-bytes (see large_values_bytes in INFO)"
        }
    }
}

/// Replaces control characters, which an error line must not contain.
fn one_line(text: &str) -> String {
    text.chars().map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::error_line;
    use crate::storage::error::StorageError;

    const UNSURE: Failure = Failure::WriteUnsure { acknowledged: 1, needed: 2 };
    const TOO_FEW: Failure = Failure::NoReplicas { reachable: 1, needed: 2 };

    fn every_failure() -> Vec<Failure> {
        vec![
            TOO_FEW,
            UNSURE,
            Failure::ReadShort { answered: 0, needed: 2 },
            Failure::ForwardLost,
            Failure::SiblingsFull { count: 100 },
            Failure::ContextFromFuture,
            Failure::ClockSpent,
            Failure::ClocksDisagree,
            Failure::Damaged,
            Failure::Storage("disk full\r\nreally".to_owned()),
            Failure::Storage(StorageError::Stalled { waited_ms: 1000 }.to_string()),
            Failure::InPart(Box::new(Failure::Storage(StorageError::Poisoned.to_string()))),
            Failure::ContextFull { limit: 4096 },
            Failure::NotHome,
            Failure::KeyTooLong,
            Failure::ValueTooLong,
            Failure::NoMemory,
            Failure::InPart(Box::new(TOO_FEW)),
            Failure::RacedOut,
            Failure::Busy,
            Failure::DataLost { slots: "0-99".to_owned() },
        ]
    }

    #[test]
    fn the_prefix_says_whether_a_cluster_wide_command_changed_anything() {
        let line = |why| error_line(of_all_nodes(Err(why), "flush", "flushed"));
        assert_eq!(line(NotDone::NothingChanged("disk\r\nfull".into())), "ERR nothing was flushed: disk  full");
        assert_eq!(line(NotDone::NotEverywhere("it spreads".into())), "NOQUORUM the flush is not complete: it spreads");
        assert_eq!(of_all_nodes(Ok(()), "swap", "swapped"), Reply::Ok);
    }

    #[test]
    fn noreplicas_and_noquorum_keep_their_wording() {
        let too_few = "UNAVAILABLE Not enough good replicas to write. 1 of 2 needed replicas can be reached; \
                       nothing was changed";
        assert!(error_line(reply(TOO_FEW)).starts_with(too_few));
        let unsure = "NOQUORUM 1 of 2 replicas acknowledged; the write may still take effect";
        assert!(error_line(reply(UNSURE)).starts_with(unsure));
    }

    #[test]
    fn only_writes_in_doubt_say_noquorum() {
        for failure in every_failure() {
            let written = error_line(reply(failure.clone()));
            assert_eq!(written.starts_with("NOQUORUM "), in_doubt(&failure).is_some(), "{written}");
            assert_eq!(
                written.matches(NOTHING_CHANGED).count(),
                usize::from(in_doubt(&failure).is_none()),
                "{written}"
            );
            let read = error_line(reply_to_read(failure));
            assert!(!read.contains("NOQUORUM") && read.contains(NOTHING_CHANGED), "{read}");
            assert!(!read.contains("write may") && !read.contains("writing"), "{read}");
            for line in [written, read] {
                assert!(!line.contains(char::is_control), "{line}");
                assert!(line.split(' ').next().unwrap().chars().all(|letter| letter.is_ascii_uppercase()), "{line}");
            }
        }
    }

    #[test]
    fn a_multi_key_error_reports_the_write_in_doubt() {
        let line = error_line(reply_to_many(&[TOO_FEW, UNSURE], 3, 5).unwrap());
        assert!(
            line.starts_with("NOQUORUM 1 of 2 replicas acknowledged; the write may still take effect; 3 of 5 keys")
        );
    }

    #[test]
    fn a_partly_acknowledged_multi_key_write_returns_noquorum() {
        let line = error_line(reply_to_many(&[TOO_FEW], 1, 2).unwrap());
        assert!(
            line.starts_with("NOQUORUM ") && line.contains("1 of 2 keys of this command were acknowledged"),
            "{line}"
        );
        assert!(!line.contains(NOTHING_CHANGED), "{line}");
    }

    #[test]
    fn a_fully_refused_multi_key_write_reports_no_change() {
        let line = error_line(reply_to_many(&[TOO_FEW, TOO_FEW], 0, 2).unwrap());
        assert!(line.starts_with("UNAVAILABLE ") && line.contains(NOTHING_CHANGED), "{line}");
        assert_eq!(reply_to_many(&[], 2, 2), None);
    }

    #[test]
    fn a_refusal_invites_a_library_to_resend_only_if_the_node_refuses_all_keys() {
        let finish = |reply: Reply, is_cluster_view, refuses_all| {
            let mut line = error_line(reply);
            with_extent(&mut line, is_cluster_view, || refuses_all);
            line
        };
        let too_few = || reply(Failure::NoReplicas { reachable: 1, needed: 2 });
        for (is_cluster_view, refuses_all, prefix) in [
            (false, false, "UNAVAILABLE"),
            (true, false, "UNAVAILABLE"),
            (false, true, "NOREPLICAS"),
            (true, true, "CLUSTERDOWN"),
        ] {
            let line = finish(too_few(), is_cluster_view, refuses_all);
            assert!(line.starts_with(&format!("{prefix} Not enough good replicas to write. 1 of 2")), "{line}");
            assert!(line.contains("DYN.SET") && line.contains("BEST-EFFORT"), "{line}");
        }
        for in_doubt in [reply(Failure::ForwardLost), of_another_key(1, &error_line(too_few()))] {
            let line = finish(in_doubt, true, true);
            assert!(line.starts_with("NOQUORUM ") && !line.contains("NOREPLICAS"), "{line}");
        }
    }
}
