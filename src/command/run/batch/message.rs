//! The messages that carry a [segment](super::segment) to its executor, and its replies back.
//!
//! # Format
//! Each message starts with a postcard header. A request continues with the arguments of each command, and a response
//! with the replies in the client's protocol. Both are prefixed with their lengths, and decoded without copying.

use crate::command::Server;
use crate::coordinator::deliveries::Popped;
use crate::coordinator::request::acks::Relayed;
use crate::domain::key::Token;
use crate::domain::key::databases::Databases;
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::failover::RecordedReplies;
use crate::dynamo::message::pops::PopId;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::transaction::Watched;
use crate::session::user::User;
use crate::util::codec::{Reader, put_bytes, put_count};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::hash::{DefaultHasher, Hash, Hasher};

/// The kind of requests in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shape {
    /// Commands that all need the same kind of transaction.
    Commands,
    /// One attempt of a blocking command.
    Attempt { has_blocked: bool },
    /// Scripts and functions.
    Scripts,
    /// One `EXEC` with its queue.
    Exec,
    /// Any other combination. Its units follow different rules during a failure, so they run separately if it aborts.
    Mixed,
    /// A forwarded attempt of a blocking pop. It needs protocol level 7.
    Pop { has_blocked: bool, id: PopId },
}

/// The state of the client's connection that a segment needs.
#[derive(Debug, Serialize, Deserialize)]
pub struct Header {
    pub shape: Shape,
    pub keys: Vec<Token>,
    pub databases: Databases,
    pub database: u8,
    pub quorums: (Option<u8>, Option<u8>),
    pub is_resp3: bool,
    pub no_touch: bool,
    /// The user whose permissions limit the scripts. The client's node has checked all other commands.
    pub user: Option<String>,
    /// The [`fingerprint`] on the client's node, if the segment has scripts.
    pub fingerprint: Option<u64>,
    pub watched: Vec<Watched>,
}

/// A transaction that can run in a copy of its session.
#[derive(Clone)]
pub struct Repeatable {
    pub shape: Shape,
    /// The requests. They are copied only after an abort if the batch still has them then.
    pub requests: Vec<Request>,
    pub watched: Vec<Watched>,
}

impl Repeatable {
    /// Commands outside `MULTI`.
    pub const COMMANDS: Repeatable = Repeatable { shape: Shape::Commands, requests: Vec::new(), watched: Vec::new() };
}

/// The result of running a segment. Only [`Verdict::Ran`] and [`Verdict::InDoubt`] may have changed anything.
#[derive(Debug, Serialize, Deserialize)]
pub enum Verdict {
    /// The segment has run, or at least some of its scripts have.
    Ran(Ran),
    /// The commit ended with this `NOQUORUM` error.
    InDoubt(String),
    /// The transaction failed to start, with this error.
    Refused(String),
    /// The segment's units have to run separately.
    Split,
    /// The segment has to run on the client's node.
    Declined,
}

/// The results of a segment that has run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Ran {
    /// The replies in the order of execution, without those of `MULTI` and of queueing. An `EXEC` that has run its queue
    /// has `OK`, followed by the replies of its commands.
    #[serde(skip)]
    pub replies: Vec<Reply>,
    /// The keyspace hits and misses.
    pub lookups: (u64, u64),
    /// The acknowledgements of its writes, and its messages.
    pub relayed: Relayed,
    /// The elements that a blocking pop has removed.
    pub popped: Option<Box<Popped>>,
}

/// A hash of the time limit, permissions and function libraries that apply to some scripts. An executor declines them
/// if its own differ from those on the client's node.
pub fn fingerprint<'a>(server: &Server, user: Option<&User>, requests: impl Iterator<Item = &'a Request>) -> u64 {
    let mut hasher = DefaultHasher::new();
    server.config.load().script_timeout_ms.hash(&mut hasher);
    if let Some(user) = user {
        user.rules().selectors.hash(&mut hasher);
    }
    for Request { arguments } in requests {
        if let [name, function, ..] = &arguments[..]
            && (name.eq_ignore_ascii_case(b"fcall") || name.eq_ignore_ascii_case(b"fcall_ro"))
        {
            server.functions().function(function).map(|function| function.script.sha).hash(&mut hasher);
        }
    }
    hasher.finish()
}

/// The body of a request's frame.
pub fn encode_request(header: &Header, requests: &[&Request]) -> Vec<u8> {
    let mut body = Vec::with_capacity(256);
    body.extend([DATA, RequestKind::Execute as u8]);
    let mut body = postcard::to_extend(header, body).unwrap_or_default();
    for Request { arguments } in requests {
        put_count(&mut body, arguments.len());
        arguments.iter().for_each(|argument| put_bytes(&mut body, argument));
    }
    body
}

/// Decodes a request without its first two bytes.
pub fn decode_request(body: &Bytes) -> Option<(Header, Vec<Request>)> {
    let (header, rest) = postcard::take_from_bytes(body).ok()?;
    let (mut reader, mut requests) = (Reader::within(rest, body), Vec::new());
    while reader.remaining() > 0 || requests.is_empty() {
        let count = reader.count(1).ok().filter(|count| *count > 0)?;
        requests.push(Request { arguments: (0..count).map(|_| reader.shared().ok()).collect::<Option<_>>()? });
    }
    Some((header, requests))
}

/// The body of a response.
pub fn encode_response(verdict: &Verdict, protocol: Protocol) -> Vec<u8> {
    let mut body = postcard::to_extend(verdict, Vec::with_capacity(128)).unwrap_or_default();
    if let Verdict::Ran(ran) = verdict {
        ran.replies.iter().for_each(|reply| put_bytes(&mut body, &reply.encoded(protocol)));
    }
    body
}

/// Decodes a response. A node that is still starting sends an empty one.
pub fn decode_response(body: &Bytes) -> Option<Verdict> {
    if body.is_empty() {
        return Some(Verdict::Declined);
    }
    let (mut verdict, rest) = postcard::take_from_bytes::<Verdict>(body).ok()?;
    if let Verdict::Ran(Ran { replies, .. }) = &mut verdict {
        let mut reader = Reader::within(rest, body);
        while reader.remaining() > 0 || replies.is_empty() {
            replies.push(decode_reply(reader.shared().ok()?));
        }
    }
    Some(verdict)
}

/// Decodes the replies that an executor has recorded with its commit.
pub fn decode_record(record: &[u8], shape: Shape) -> Option<Ran> {
    let (RecordedReplies { messages, replies, popped }, rest) = postcard::take_from_bytes(record).ok()?;
    let mut ran = Ran { replies: replies.into_iter().map(decode_reply).collect(), ..Ran::default() };
    (ran.relayed.messages, ran.lookups) = (messages, postcard::from_bytes(rest).unwrap_or_default());
    if let Some(popped) = popped {
        ran.popped = Some(postcard::from_bytes(&popped).ok()?);
    }
    // A script that is alone in an `EXEC` commits by itself, and records only its own reply.
    if shape == Shape::Exec && ran.replies.len() == 1 {
        ran.replies.insert(0, Reply::Ok);
    }
    Some(ran)
}

/// Decodes only the replies that a batch has to recognize.
fn decode_reply(encoded: Bytes) -> Reply {
    let decoded = match &encoded[..] {
        b"+OK\r\n" => Some(Reply::Ok),
        [b'-', line @ .., b'\r', b'\n'] => std::str::from_utf8(line).ok().map(Reply::error),
        _ => None,
    };
    decoded.unwrap_or(Reply::Encoded(encoded))
}
