//! The record of one command: who sent it, when, and what it returned.

use crate::harness::resp::Value;
use std::fmt;
use std::time::Duration;

/// A command and its arguments.
pub type Request = Vec<Vec<u8>>;

/// A command that has, or may have, taken effect. Times count from the start of the test.
pub struct Operation {
    /// The index of the node that received it.
    pub node: usize,
    pub request: Request,
    pub sent: Duration,
    /// `Duration::MAX` if the outcome is unknown, because the command may then take effect at any later time, or never.
    pub returned: Duration,
    /// `None` if the outcome is unknown.
    pub reply: Option<Value>,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let arguments: Vec<String> = self.request.iter().map(|argument| argument.escape_ascii().to_string()).collect();
        write!(f, "node {} at {:.5}", self.node, self.sent.as_secs_f64())?;
        let request = abridged(&arguments.join(" "));
        match &self.reply {
            Some(reply) => write!(f, "..{:.5}: {request} -> {}", self.returned.as_secs_f64(), abridged(reply)),
            None => write!(f, "..: {request} -> unknown"),
        }
    }
}

/// A request or reply without the padding of its members, and cut to a readable length.
pub fn abridged(text: &impl ToString) -> String {
    text.to_string().chars().filter(|character| *character != '_').take(200).collect()
}
