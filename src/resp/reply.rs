//! The reply to a command. A handler returns a [`Reply`]; only the connection writes to the socket.

use super::listed::Listed;
use crate::domain::allowance::Refused;
use bytes::Bytes;

/// A reply with a RESP3 type. For RESP2, it is converted as in Redis.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// `+OK`
    Ok,
    /// A simple string.
    Simple(&'static str),
    /// A simple string that is built at run time.
    Status(String),
    /// An error line: prefix and text, without `-` and CRLF.
    Error(String),
    /// `:n`
    Integer(i64),
    Bulk(Bytes),
    /// No value: `$-1` in RESP2, `_` in RESP3.
    Null,
    /// No array: `*-1` in RESP2, `_` in RESP3.
    NullArray,
    Array(Vec<Reply>),
    /// A map; a flat array in RESP2.
    Map(Vec<(Reply, Reply)>),
    /// A set; an array in RESP2.
    Set(Vec<Reply>),
    /// An unsolicited message (`>`), such as one from a channel; an array in RESP2.
    Push(Vec<Reply>),
    /// Consecutive replies to one request. For example, `SUBSCRIBE` replies once for each channel.
    Several(Vec<Reply>),
    /// True or false; 1 or 0 in RESP2.
    Boolean(bool),
    /// An integer too large for [`Reply::Integer`], in digits; a bulk string in RESP2.
    BigNumber(String),
    /// A reply with attributes, which RESP2 omits. Send them only on request, because most clients cannot read them.
    Attributed(Vec<(Reply, Reply)>, Box<Reply>),
    /// A double; a bulk string in RESP2.
    Double(f64),
    /// Human-readable text (`=…txt:`); a bulk string in RESP2.
    Verbatim(String),
    /// The members of a collection, which are read while the reply is encoded.
    Listed(Box<Listed>),
    /// A complete reply that is already encoded in the client's protocol.
    Encoded(Bytes),
}

impl Reply {
    /// An error line.
    pub fn error(text: impl Into<String>) -> Reply {
        Reply::Error(text.into())
    }

    pub fn text(text: impl Into<String>) -> Reply {
        Reply::Bulk(Bytes::from(text.into()))
    }

    /// An integer. One that is too large for the protocol becomes the largest.
    pub fn number(number: impl TryInto<i64>) -> Reply {
        Reply::Integer(number.try_into().unwrap_or(i64::MAX))
    }

    /// A map whose keys are fixed names.
    pub fn fields(fields: impl IntoIterator<Item = (&'static str, Reply)>) -> Reply {
        Reply::Map(fields.into_iter().map(|(name, value)| (Reply::Bulk(name.into()), value)).collect())
    }

    /// Estimates the reply's memory, which also roughly bounds its encoded size. [`Reply::Listed`] counts as empty.
    pub fn bytes(&self) -> usize {
        self.bytes_without(usize::MAX)
    }

    /// The size of the members that [`Reply::bytes`] leaves out. Each listing is read only until it exceeds `enough`.
    pub fn listed_bytes(&self, enough: usize) -> usize {
        match self {
            Reply::Listed(listed) => listed.bytes(enough),
            Reply::Array(items) | Reply::Several(items) => items.iter().map(|item| item.listed_bytes(enough)).sum(),
            Reply::Attributed(_, reply) => reply.listed_bytes(enough),
            _ => 0,
        }
    }

    /// Like [`Reply::bytes`], but does not count values of `large` bytes or more.
    pub fn bytes_without(&self, large: usize) -> usize {
        let of_pairs = |pairs: &[(Reply, Reply)]| -> usize {
            pairs.iter().map(|(name, value)| name.bytes_without(large) + value.bytes_without(large)).sum()
        };
        let own = match self {
            Reply::Bulk(value) | Reply::Encoded(value) if value.len() < large => value.len(),
            Reply::Status(text) | Reply::Error(text) | Reply::Verbatim(text) => text.len(),
            Reply::Array(items) | Reply::Set(items) | Reply::Push(items) | Reply::Several(items) => {
                items.iter().map(|item| item.bytes_without(large)).sum()
            }
            Reply::Map(pairs) => of_pairs(pairs),
            Reply::Attributed(pairs, reply) => of_pairs(pairs) + reply.bytes_without(large),
            _ => 0,
        };
        size_of::<Reply>() + own
    }
}

impl From<Refused> for Reply {
    fn from(refused: Refused) -> Reply {
        Reply::error(refused.line())
    }
}
