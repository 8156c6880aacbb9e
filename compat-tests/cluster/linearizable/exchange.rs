//! Sends one sequence of actions on a real or simulated connection, and records its outcomes.

use super::history::{Action, CLOSED, Failure, Form, NO_REPLY, Operation, Request, STOPPING};
use super::workload::Sequence;
use crate::harness::resp::{Value, request};
use std::io;
use std::time::Duration;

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
const REFUSALS: [&str; 6] = ["UNAVAILABLE ", "NOREPLICAS ", "BUSY ", "LOADING ", "MISCONF ", STOPPING];

/// A connection to a node, and the clock of the history.
pub trait Wire {
    fn now(&self) -> Duration;

    /// If this fails, so does the next read.
    async fn write(&mut self, bytes: &[u8]);

    /// Fails with `WouldBlock` if a running node takes longer than any of its waits may.
    async fn read(&mut self) -> io::Result<Value>;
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

/// Sends a sequence, and returns its operations and its failures, which have no excuse yet. Refused actions and aborted
/// transactions are left out of the operations, so the check fails if one of them has had an effect.
pub async fn send(
    wire: &mut impl Wire,
    node: usize,
    number: usize,
    sequence: &Sequence,
    keys: &[String; 2],
) -> (Vec<Operation>, Vec<Failure>) {
    let (mut operations, mut failures) = (Vec::<Operation>::new(), Vec::new());
    let is_watching = sequence.actions[0].form == Form::Watch;
    for batch in sequence.actions.chunks(if sequence.is_pipelined { usize::MAX } else { 1 }) {
        let bytes = batch.iter().map(|action| encode(action, keys)).collect::<Vec<_>>().concat();
        let sent = wire.now();
        wire.write(&bytes).await;
        for action in batch {
            let outcome = match receive(wire, action).await {
                Ok(Value::Nil) if action.form == Form::Multi && is_watching => continue,
                Ok(reply) => Outcome::of(reply, action.form),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Outcome::Unknown(NO_REPLY.to_owned()),
                Err(error) => Outcome::Unknown(format!("{CLOSED}{error}")),
            };
            let (action, index, returned) = (action.clone(), operations.len(), wire.now());
            let operation = Operation { action, sequence: number, index, node, sent, returned, replies: None };
            match outcome {
                Outcome::Replies(replies) => operations.push(Operation { replies: Some(replies), ..operation }),
                Outcome::Refused(error) => failures.push(Failure { operation, error, excuse: None }),
                Outcome::Unknown(error) => {
                    operations.push(operation.clone());
                    failures.push(Failure { operation, error, excuse: None });
                }
            }
        }
        if !failures.is_empty() {
            break;
        }
    }
    // An EXEC may abort without a reason, so a WATCH promises something only if its EXEC commits.
    let has_committed = operations.iter().any(|exec| exec.action.form == Form::Multi && exec.replies.is_some());
    operations.retain(|operation| match operation.action.form {
        Form::Watch => has_committed,
        Form::Read => operation.replies.is_some(),
        _ => true,
    });
    (operations, failures)
}

fn encode(action: &Action, keys: &[String]) -> Vec<u8> {
    let commands = || action.commands.iter().map(|command| request(command)).collect::<Vec<_>>().concat();
    match action.form {
        Form::Read | Form::Write | Form::Watch => commands(),
        Form::Expiry => unreachable!("no client sends an expiry"),
        Form::Multi => [request(&["MULTI"]), commands(), request(&["EXEC"])].concat(),
        Form::Script { declares_keys, busy_ms } => {
            let mut declared: Vec<&String> = keys.iter().filter(|key| declares_keys && action.uses(key)).collect();
            // Like those of job queues, some scripts declare only one of their keys with the same hash tag.
            if action.commands.len().is_multiple_of(2) {
                declared.dedup_by_key(|key| key[key.rfind('{').unwrap_or(0)..].to_owned());
            }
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
async fn receive(wire: &mut impl Wire, action: &Action) -> io::Result<Value> {
    let count = if action.form == Form::Multi { action.commands.len() + 2 } else { 1 };
    let mut replies = Vec::new();
    for _ in 0..count {
        replies.push(wire.read().await?);
    }
    Ok(replies.swap_remove(replies.iter().position(Value::is_error).unwrap_or(count - 1)))
}
