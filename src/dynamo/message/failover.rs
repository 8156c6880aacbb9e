//! The messages that find out what a silent node has done with a [forwarded request](crate::dynamo::ledger) or a
//! [draft](crate::dynamo::draft). They are encoded with postcard.
//!
//! Request IDs and records travel as the *trailer* of another message, followed by their length as a `u32`. A
//! request ID is followed by the nodes that it names as absent, if there are any.

use super::data_plane::{DATA, RequestKind};
use super::publish::Published;
use super::transaction::{RequestId, decode};
use crate::dynamo::message::transaction::Reoffer;
use crate::util::codec::Damaged;
use crate::util::codec::body::Body;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A request of this size is sent in chunks, so that it delays no other frame.
const CHUNKED_BYTES_MIN: usize = 512 << 10;

/// Precedes the response of a target that does not know whether a write has taken effect. No response begins with it.
pub const IN_DOUBT: u8 = u8::MAX;

/// What a node knows about a forwarded request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Fate {
    /// The request has had no effect.
    NotRun,
    /// The request's draft or transaction has not been decided yet.
    Pending,
    /// The request may have had an effect, but its reply is not available.
    Unknown,
    /// The request has taken effect, with this encoded reply.
    Ran(Bytes),
}

impl Fate {
    /// Whether the origin can either return the reply or run the request again.
    pub fn is_certain(&self) -> bool {
        matches!(self, Fate::NotRun | Fate::Ran(_))
    }
}

/// The reply in the record of a forwarded transaction.
#[derive(Debug, Serialize, Deserialize)]
pub struct RecordedReplies {
    /// The messages that the client's node has to publish.
    pub messages: Vec<Published>,
    /// The replies, in the client's protocol.
    pub replies: Vec<Bytes>,
    /// The encoded elements that a blocking pop has removed.
    pub popped: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Makes the node refuse this request and the earlier ones of its stream. The response is a [`Report`].
    Fence(RequestId),
    /// Asks the origin of a request for permission to run it without a record. The response is a `bool`.
    Claim(RequestId),
    /// Release 0.8's second offer of a plain write. The response is a [`Vote`](super::transaction::Vote).
    Reoffer(Box<Reoffer>),
    /// Unused. It keeps the positions of the later variants.
    Unused(super::operation::Unused),
    /// Like [`Request::Reoffer`], for a renewal that must be refused from this Unix millisecond on.
    ReofferUntil(Box<Reoffer>, u64),
}

/// A node's records of one stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// How long ago the node last lost records, for example in a restart.
    pub complete_for: Duration,
    /// The fates by request number, in ascending order. The other requests have not run.
    pub fates: Vec<(u64, Fate)>,
}

impl Request {
    /// Encodes the request as the body of a frame.
    pub fn body(&self) -> Body {
        let encoded = postcard::to_extend(self, vec![DATA, RequestKind::Failover as u8]).unwrap_or_default();
        if encoded.len() < CHUNKED_BYTES_MIN {
            return Body::from(encoded).unordered();
        }
        let mut body = Body::default();
        body.put(&encoded.into());
        body.overtakable()
    }
}

/// Appends a trailer to a body, and changes the body's kind to one that has it.
pub fn put_trailer(body: &mut Body, kind: RequestKind, trailer: &impl Serialize) {
    let out = body.end();
    let start = out.len();
    out[1] = kind as u8;
    *out = super::transaction::append(std::mem::take(out), trailer);
    out.extend((out.len().saturating_sub(start) as u32).to_le_bytes());
}

pub fn take_trailer<T: DeserializeOwned>(body: &mut Bytes) -> Result<T, Damaged> {
    let found = body.split_last_chunk().and_then(|(rest, length)| {
        let start = rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?;
        Some((start, decode(&rest[start..])?))
    });
    let (start, trailer) = found.ok_or(Damaged::Malformed("trailer"))?;
    body.truncate(start);
    Ok(trailer)
}
