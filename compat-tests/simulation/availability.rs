//! Checks the replies that clients get during a fault.
//!
//! - A few keys are stored at all their home nodes before the first fault, and are never deleted. A command on one of
//!   them may fail, but must never treat the key as absent.
//! - With sloppy quorums, `DYN.SET` must succeed on every side of a network partition that has W nodes, and a Redis write on
//!   a side that lacks only one node. The other checkers verify that it survives the heal.

use crate::faults::{Fault, Plan, Planned};
use crate::harness::resp::Value;

/// The commands that create the permanent keys. The second word of each is its key.
pub const PERMANENT: [&[&str]; 3] = [&["SET", "name", "v"], &["HSET", "profile", "f", "v"], &["INCRBY", "total", "7"]];

/// Commands that leave the permanent keys unchanged, each with the only reply that it may get apart from an error.
pub const PROBES: [(&[&str], &str); 14] = [
    (&["GET", "name"], "v"),
    (&["STRLEN", "name"], "1"),
    (&["TTL", "name"], "-1"),
    (&["MGET", "name", "total"], "v 7"),
    (&["EXISTS", "name", "profile", "total"], "3"),
    (&["TYPE", "profile"], "hash"),
    (&["HGET", "profile", "f"], "v"),
    (&["HGETALL", "profile"], "f v"),
    (&["SETNX", "name", "other"], "0"),
    (&["SET", "name", "v", "XX"], "OK"),
    (&["APPEND", "name", ""], "1"),
    (&["GETEX", "name", "PERSIST"], "v"),
    (&["HSETNX", "profile", "f", "other"], "0"),
    (&["INCRBY", "total", "0"], "7"),
];

/// The time that nodes may take to notice a network partition or a restart. Until then, a write may time out.
const DETECTION_MS: u64 = 3_000;

/// The default write quorum.
const W: usize = 2;

/// A write that merges, and its result.
#[derive(Debug)]
pub struct MergingWrite {
    /// Whether it is a `DYN.SET`, for which fallback nodes count.
    pub is_dynamo: bool,
    /// The node that received the write.
    pub node: usize,
    /// When the write began and ended, in milliseconds from the start of the clients.
    pub time_ms: (u64, u64),
    /// The command and its error, if it failed.
    pub error: Option<String>,
}

/// Whether a command must stay available during a network partition.
pub fn merges(command: &[String]) -> bool {
    ["SET", "DYN.SET", "SADD", "HSET", "ZADD", "RPUSH", "HSETEX", "BF.ADD", "BF.INSERT"].contains(&command[0].as_str())
        && !command.iter().any(|argument| ["XX", "CONTEXT", "KEEPTTL", "W"].contains(&argument.as_str()))
}

/// Checks the reply to one of the [`PROBES`].
pub fn check_probe((command, expected): (&[&str], &str), reply: &Value) -> Result<(), String> {
    match reply.is_error() || flatten(reply) == expected {
        true => Ok(()),
        false => Err(format!("{command:?} returned {reply:?} instead of {expected}")),
    }
}

fn flatten(reply: &Value) -> String {
    match reply {
        Value::Array(items) => items.iter().map(flatten).collect::<Vec<_>>().join(" "),
        Value::Integer(number) => number.to_string(),
        Value::Nil => "nil".to_owned(),
        text => text.text(),
    }
}

/// Whether a write ran entirely within a network partition that the nodes had detected, on a side with enough running nodes.
/// `DYN.SET` needs any W of them, and a Redis command needs a majority of every key's home nodes.
pub fn must_succeed(plan: &Plan, write: &MergingWrite) -> bool {
    let (from_ms, to_ms) = write.time_ms;
    let is_detected =
        |planned: &Planned| planned.at_ms + DETECTION_MS <= from_ms && to_ms < planned.until_ms.min(plan.load_ms);
    let side = plan.faults.iter().filter(|planned| is_detected(planned)).find_map(|planned| match &planned.fault {
        Fault::Split(group) => Some((0..plan.nodes).filter(|node| group.contains(node) == group.contains(&write.node))),
        _ => None,
    });
    let was_down = |node: usize| {
        plan.faults.iter().any(|planned| {
            matches!(planned.fault, Fault::Down(down, _) if down == node)
                && planned.at_ms <= to_ms
                && from_ms < planned.until_ms + DETECTION_MS
        })
    };
    let needed = if write.is_dynamo { W } else { W.max(plan.nodes - 1) };
    // A ring change alters the number of nodes on each side, or the number that a write needs.
    plan.sloppy
        && plan.moves.is_empty()
        && side.is_some_and(|mut side| side.clone().count() >= needed && !side.any(was_down))
}

/// Describes every write that failed although it had to succeed.
pub fn faults(plan: &Plan, writes: &[MergingWrite]) -> Vec<String> {
    let failed = writes.iter().filter(|write| write.error.is_some() && must_succeed(plan, write));
    failed.map(|write| format!("a write failed during a network partition: {write:?}")).collect()
}
