//! The record of what the clients sent and received, and the order that their timing requires.

use crate::harness::resp::Value;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

/// The start of the error of a request whose connection has broken.
pub const CLOSED: &str = "the connection broke: ";
/// The start of the error with which a node refuses requests during its shutdown.
pub const STOPPING: &str = "ERR the node is stopping";
/// The error of a request that a running node has left waiting. Nothing excuses it.
pub const NO_REPLY: &str = "the node never replied";
/// How far from its deadline a key may expire, because clocks are rounded and cached.
pub const DEADLINE_TOLERANCE: Duration = Duration::from_millis(10);

/// A command and its arguments.
pub type Request = Vec<Vec<u8>>;

/// How a client sends the commands of an action.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Form {
    /// One plain command that changes nothing.
    Read,
    /// One plain command that may write.
    Write,
    /// A `WATCH` of one key. It lasts until the `EXEC` of the same sequence.
    Watch,
    Multi,
    /// A script that is busy for `busy_ms` after its first command.
    Script {
        declares_keys: bool,
        busy_ms: u64,
    },
    /// A near deadline passes. No client sends this; its only command lists the keys.
    Expiry,
}

/// Commands that must take effect at a single moment.
#[derive(Clone)]
pub struct Action {
    pub form: Form,
    pub commands: Vec<Request>,
}

impl Action {
    pub fn uses(&self, key: &str) -> bool {
        self.commands.iter().flatten().any(|argument| argument == key.as_bytes())
    }

    /// Whether this is a plain command that waits for data until its timeout.
    pub fn blocks(&self) -> bool {
        matches!(self.form, Form::Read | Form::Write) && is_blocking(&self.to_string())
    }

    /// Whether only the reply reveals what the action has changed. `SPOP` chooses its members, and a node undoes a
    /// blocking pop whose reply it cannot deliver.
    pub fn needs_reply(&self) -> bool {
        let name = &self.commands[0][0][..];
        let may_be_put_back = self.blocks() && !matches!(name, b"BLMOVE" | b"BRPOPLPUSH" | b"XREAD");
        name == b"SPOP" || may_be_put_back
    }

    pub fn is_read(&self) -> bool {
        matches!(self.form, Form::Read | Form::Watch)
    }
}

/// Whether a command line or a template is that of a blocking command.
pub fn is_blocking(line: &str) -> bool {
    ["BL", "BR", "BZ", "XREAD BLOCK"].iter().any(|prefix| line.starts_with(prefix))
}

/// Why an error breaks no promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    /// The client's own node is faulty.
    FaultyNode,
    /// The home nodes of the pair suffer two faults at once, or one that their kind of database does not hide.
    TwoFaults,
    /// A healthy node did not respond in time either, as happens on a busy machine.
    Stall,
    /// Commands on a huge collection take so long on a busy machine that they or others may time out.
    HugeCollection,
    /// The reply may be too large to be recorded for a takeover.
    LargeReply,
    /// The takeover of a script without declared keys needs every other node, and one of them is down.
    UndeclaredKeys,
    /// One of several faults is a full disk or a wrong clock.
    #[allow(dead_code, reason = "only the simulation adds these to another fault")]
    DiskOrClock,
}

impl Excuse {
    pub fn covers(self, error: &str) -> bool {
        let prefixes: &[&str] = match self {
            Excuse::FaultyNode => {
                &["NOQUORUM ", "UNAVAILABLE ", "NOREPLICAS ", "BUSY ", "LOADING ", "MISCONF ", STOPPING, CLOSED]
            }
            Excuse::TwoFaults | Excuse::Stall | Excuse::HugeCollection => {
                &["NOQUORUM ", "UNAVAILABLE ", "NOREPLICAS ", "BUSY "]
            }
            Excuse::LargeReply | Excuse::UndeclaredKeys => &["NOQUORUM "],
            Excuse::DiskOrClock => &["MISCONF "],
        };
        let cause =
            error.strip_prefix("EXECABORT ").and_then(|rest| rest.split_once(": ")).map_or(error, |(_, why)| why);
        prefixes.iter().any(|prefix| cause.starts_with(prefix))
    }
}

/// An action that was refused, or has an unknown outcome.
pub struct Failure {
    pub operation: Operation,
    pub error: String,
    pub excuse: Option<Excuse>,
}

impl Failure {
    /// Takes the first of these excuses that covers the error.
    pub fn excused_by(self, excuses: impl IntoIterator<Item = Excuse>) -> Failure {
        // Outside a pipeline, a blocking command that never reaches a majority closes its connection instead of returning the error.
        let error =
            if self.operation.action.blocks() && self.error.starts_with(CLOSED) { "UNAVAILABLE " } else { &self.error };
        Failure { excuse: excuses.into_iter().find(|excuse| excuse.covers(error)), ..self }
    }
}

/// An action that has, or may have, taken effect. Times count from the start of the test.
#[derive(Clone)]
pub struct Operation {
    pub action: Action,
    /// Identifies the sequence of actions, which one client sent on one connection.
    pub sequence: usize,
    /// The action's index in its sequence.
    pub index: usize,
    pub node: usize,
    pub sent: Duration,
    pub returned: Duration,
    /// One reply for each command. `None` means that the action may take effect at any later time, or never.
    pub replies: Option<Vec<Value>>,
}

impl Operation {
    /// The passing of a near deadline at some moment of a period. It is certain if the deadline is known to be set.
    pub fn expiry(keys: &[String; 2], sequence: usize, period: Range<Duration>, is_certain: bool) -> Operation {
        Operation {
            action: Action { form: Form::Expiry, commands: vec![keys.clone().map(String::into_bytes).into()] },
            sequence,
            index: 0,
            node: 0,
            sent: period.start,
            returned: period.end,
            replies: is_certain.then(Vec::new),
        }
    }

    /// Whether this operation must take effect before another one.
    ///
    /// Writes and transactions are ordered by real time, and a pipeline at least per key. A plain read is ordered
    /// against the writes and reads of its own keys, so it never returns something older than an earlier read did.
    pub fn precedes(&self, other: &Operation, keys: &[String], orders_pipelines: bool) -> bool {
        if self.replies.is_none() {
            return false;
        }
        let shares_key = keys.iter().any(|key| self.action.uses(key) && other.action.uses(key));
        let is_earlier = self.returned < other.sent;
        let is_earlier_in_sequence = self.sequence == other.sequence && self.index < other.index;
        match (self.action.is_read(), other.action.is_read()) {
            _ if (orders_pipelines || self.action.form == Form::Watch) && is_earlier_in_sequence => true,
            (true, true) => shares_key && is_earlier,
            (false, false) if is_earlier => true,
            _ => shares_key && (is_earlier || is_earlier_in_sequence),
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let argument = |bytes: &Vec<u8>| match bytes.iter().take(100).all(u8::is_ascii_graphic) {
            true if bytes.len() > 100 => format!("<{} bytes>", bytes.len()),
            true => String::from_utf8_lossy(bytes).into_owned(),
            false => "<dump>".to_owned(),
        };
        let command = |request: &Request| {
            let rest = (request.len() > 20).then(|| format!("<{} more>", request.len() - 4));
            let shown = if rest.is_some() { &request[..4] } else { &request[..] };
            shown.iter().map(argument).chain(rest).collect::<Vec<_>>().join(" ")
        };
        let commands = self.commands.iter().map(command).collect::<Vec<_>>().join("; ");
        match self.form {
            Form::Read | Form::Write | Form::Watch => write!(f, "{commands}"),
            Form::Expiry => write!(f, "the deadline passes"),
            Form::Multi => write!(f, "MULTI {{ {commands} }}"),
            Form::Script { busy_ms: 1.., .. } => write!(f, "slow script {{ {commands} }}"),
            Form::Script { declares_keys: true, .. } => write!(f, "script {{ {commands} }}"),
            Form::Script { .. } => write!(f, "script without KEYS {{ {commands} }}"),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [sent, returned] = [self.sent, self.returned].map(|time| time.as_secs_f64() * 1000.0);
        let replies = self.replies.as_deref().map_or("unknown".to_owned(), abridged);
        let Operation { sequence, node, action, .. } = self;
        write!(f, "{sent:.1}..{returned:.1} ms, sequence {sequence}, node {node}: {action} -> {replies}")
    }
}

/// Replaces the middle of each large string with the string's length, because formatting it would take long.
fn without_bulk(reply: &Value) -> Value {
    match reply {
        Value::Bulk(bytes) if bytes.len() > 200 => Value::Bulk(
            [&bytes[..50], format!("<{} bytes>", bytes.len()).as_bytes(), &bytes[bytes.len() - 50..]].concat(),
        ),
        Value::Array(items) => Value::Array(items.iter().map(without_bulk).collect()),
        _ => reply.clone(),
    }
}

/// Formats replies without the padding of their members, and without the middle of a long reply.
pub fn abridged(replies: &[Value]) -> String {
    let shorten = |reply: &Value| match without_bulk(reply).to_string().replace(['_', '"'], "") {
        text if text.len() > 140 && text.is_ascii() => format!("{} … {}", &text[..65], &text[text.len() - 65..]),
        text => text,
    };
    replies.iter().map(shorten).collect::<Vec<_>>().join("; ")
}
