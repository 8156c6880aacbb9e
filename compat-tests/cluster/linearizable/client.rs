//! A client that sends sequences of actions and records their outcomes.

use super::history::{Action, Excuse, Failure, Form, Operation, Request};
use super::workload::Sequence;
use crate::harness::node::is_serving;
use crate::harness::resp::{Connection, Value, request};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Instant;

/// Runs the commands in `ARGV`, each of which is preceded by its number of arguments. After the first command, the
/// script stays busy for `ARGV[1]` milliseconds.
const SCRIPT: &str = "
local function now() local time = redis.call('TIME') return time[1] * 1000 + time[2] / 1000 end
local replies, at = {}, 2
while ARGV[at] do
    table.insert(replies, redis.pcall(unpack(ARGV, at + 1, at + ARGV[at])))
    if at == 2 and ARGV[1] ~= '0' then
        local deadline = now() + ARGV[1]
        while now() < deadline do for _ = 1, 20000 do end end
    end
    at = at + ARGV[at] + 1
end
return replies";

/// The errors which promise that nothing was changed.
const REFUSALS: [&str; 4] = ["NOREPLICAS ", "BUSY ", "LOADING ", "MISCONF "];

/// A sequence, and where to send it.
pub struct Errand {
    pub number: usize,
    pub sequence: Sequence,
    pub keys: [String; 2],
    pub nodes: Vec<SocketAddr>,
    /// The nodes that the client may use.
    pub allowed: Range<usize>,
    /// If this node is down, the client uses the next healthy one.
    pub preferred: usize,
    pub faulty: Option<usize>,
    /// Why the sequence may fail even at a healthy node.
    pub excuse: Option<Excuse>,
}

/// What a reply says about the effect of an action.
enum Outcome {
    Replies(Vec<Value>),
    Refused(String),
    Unknown(String),
}

impl Outcome {
    fn of(reply: Value, form: Form) -> Outcome {
        let replies = match (reply, form) {
            (Value::Array(replies), Form::Multi | Form::Script { .. }) => replies,
            (reply, _) => vec![reply],
        };
        let has = |reply: &Value, prefix: &str| reply.is_error() && reply.error().contains(prefix);
        let is_in_doubt = |reply: &Value| has(reply, "NOQUORUM ");
        let is_refusal = |reply: &Value| !is_in_doubt(reply) && REFUSALS.iter().any(|prefix| has(reply, prefix));
        match replies.iter().find(|reply| is_in_doubt(reply) || is_refusal(reply)) {
            None => Outcome::Replies(replies),
            Some(failed) if replies.iter().all(is_refusal) => Outcome::Refused(failed.error().to_owned()),
            Some(failed) => Outcome::Unknown(failed.error().to_owned()),
        }
    }
}

/// One client, with a connection to each node that it has used.
pub struct Client {
    pub failures: Vec<Failure>,
    pub start: Instant,
    connections: HashMap<usize, Connection>,
}

impl Client {
    pub fn new(start: Instant) -> Client {
        Client { failures: Vec::new(), start, connections: HashMap::new() }
    }

    /// Sends a sequence. Refused actions and aborted transactions are left out of the result, so the check fails if one
    /// of them has had an effect.
    pub fn send(&mut self, errand: Errand) -> Vec<Operation> {
        let Errand { number, sequence, keys, nodes, allowed, preferred, faulty, excuse } = errand;
        let mut candidates = (preferred..nodes.len())
            .chain(0..preferred)
            .filter(|node| *node == preferred || allowed.contains(node) && faulty != Some(*node));
        let connect = |node: usize| Some((node, self.take_connection(node, nodes[node])?));
        let (node, mut connection) = candidates.find_map(connect).expect("some node is up");
        let (mut operations, earlier_failures) = (Vec::<Operation>::new(), self.failures.len());
        let excuse = if faulty == Some(node) { Some(Excuse::FaultyNode) } else { excuse };
        let failure = |operation, error: String| Failure {
            operation,
            excuse: excuse.filter(|excuse| excuse.covers(&error)),
            error,
        };
        let is_watching = sequence.actions[0].form == Form::Watch;
        for batch in sequence.actions.chunks(if sequence.is_pipelined { usize::MAX } else { 1 }) {
            let bytes = batch.iter().map(|action| encode(action, &keys)).collect::<Vec<_>>().concat();
            let sent = self.start.elapsed();
            // If the write fails, so does the read.
            let _ = connection.write(&bytes);
            for action in batch {
                let outcome = match receive(&mut connection, action) {
                    Ok(Value::Nil) if action.form == Form::Multi && is_watching => continue,
                    // Without a quorum, a blocking command waits until its timeout instead of returning an error.
                    Ok(Value::Nil) if faulty == Some(node) && action.blocks() => continue,
                    Ok(reply) => Outcome::of(reply, action.form),
                    Err(error) => {
                        assert_ne!(error.kind(), io::ErrorKind::WouldBlock, "node {node} never replied to {action}");
                        Outcome::Unknown(error.to_string())
                    }
                };
                let (action, index, returned) = (action.clone(), operations.len(), self.start.elapsed());
                let operation = Operation { action, sequence: number, index, node, sent, returned, replies: None };
                match outcome {
                    Outcome::Replies(replies) => operations.push(Operation { replies: Some(replies), ..operation }),
                    Outcome::Refused(error) => self.failures.push(failure(operation, error)),
                    Outcome::Unknown(error) => {
                        operations.push(operation.clone());
                        self.failures.push(failure(operation, error));
                    }
                }
            }
            if self.failures.len() > earlier_failures {
                break;
            }
        }
        // After a failure, the connection may be broken or may still watch a key.
        if self.failures.len() == earlier_failures {
            self.connections.insert(node, connection);
        }
        // An EXEC may abort without a reason, so a WATCH promises something only if its EXEC commits.
        let has_committed = operations.iter().any(|exec| exec.action.form == Form::Multi && exec.replies.is_some());
        operations.retain(|operation| match operation.action.form {
            Form::Watch => has_committed,
            Form::Read => operation.replies.is_some(),
            _ => true,
        });
        operations
    }

    /// Checks an old connection first, so that a node that stopped earlier does not cause an unknown outcome.
    fn take_connection(&mut self, node: usize, address: SocketAddr) -> Option<Connection> {
        let old = self.connections.remove(&node).filter(is_open);
        old.or_else(|| Connection::open(address).ok().filter(|_| is_serving(address)))
    }
}

fn encode(action: &Action, keys: &[String]) -> Vec<u8> {
    let commands = || action.commands.iter().map(|command| request(command)).collect::<Vec<_>>().concat();
    match action.form {
        Form::Read | Form::Write | Form::Watch => commands(),
        Form::Expiry => unreachable!("no client sends an expiry"),
        Form::Multi => [request(&["MULTI"]), commands(), request(&["EXEC"])].concat(),
        Form::Script { declares_keys, busy_ms } => {
            let declared: Vec<&String> = keys.iter().filter(|key| declares_keys && action.uses(key)).collect();
            let mut eval: Request = vec!["EVAL".into(), SCRIPT.into(), declared.len().to_string().into()];
            eval.extend(declared.iter().map(|key| key.as_bytes().to_vec()));
            eval.push(busy_ms.to_string().into());
            for command in &action.commands {
                eval.push(command.len().to_string().into());
                eval.extend_from_slice(command);
            }
            request(&eval)
        }
    }
}

/// Returns the reply to an action. For `MULTI`, that is the first error or else the reply to `EXEC`.
fn receive(connection: &mut Connection, action: &Action) -> io::Result<Value> {
    let count = if action.form == Form::Multi { action.commands.len() + 2 } else { 1 };
    let mut replies = (0..count).map(|_| connection.receive()).collect::<io::Result<Vec<Value>>>()?;
    Ok(replies.swap_remove(replies.iter().position(Value::is_error).unwrap_or(count - 1)))
}

/// An idle connection becomes readable only when the node closes it.
fn is_open(connection: &Connection) -> bool {
    let mut socket = [PollFd::new(connection.socket(), PollFlags::IN)];
    poll(&mut socket, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })) == Ok(0)
}
