//! The reply to a command. A handler returns a [`Reply`]; only the connection writes to the socket.

use super::listed::Listed;
use crate::domain::allowance::Refused;
use bytes::Bytes;

/// One reply, in RESP3's terms; RESP2 gets the nearest shape Redis would give it.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// `+OK`
    Ok,
    /// A simple string.
    Simple(&'static str),
    /// A simple string that is made as it is asked for.
    Status(String),
    /// An error line: prefix and text, without `-` and CRLF.
    Error(String),
    /// `:n`
    Integer(i64),
    /// A bulk string.
    Bulk(Bytes),
    /// No value: `$-1` in RESP2, `_` in RESP3.
    Null,
    /// No array: `*-1` in RESP2, `_` in RESP3.
    NullArray,
    /// An array.
    Array(Vec<Reply>),
    /// A map; a flat array in RESP2.
    Map(Vec<(Reply, Reply)>),
    /// A set; an array in RESP2.
    Set(Vec<Reply>),
    /// What nobody asked for (`>`): a message of a channel; an array in RESP2.
    Push(Vec<Reply>),
    /// Several replies to one request, one behind the other: SUBSCRIBE answers once for each channel.
    Several(Vec<Reply>),
    /// True or false; 1 or 0 in RESP2.
    Boolean(bool),
    /// An integer too large for [`Reply::Integer`], in digits; a bulk string in RESP2.
    BigNumber(String),
    /// A reply with attributes before it, which RESP2 leaves out. Most clients cannot read them: only for those who ask.
    Attributed(Vec<(Reply, Reply)>, Box<Reply>),
    /// A double; a bulk string in RESP2.
    Double(f64),
    /// A text for people (`=…txt:`); a bulk string in RESP2.
    Verbatim(String),
    /// Many members, read when they are written.
    Listed(Box<Listed>),
    /// A whole reply as bytes already, in the protocol of the one who asks.
    Encoded(Bytes),
}

impl Reply {
    /// An error line.
    pub fn error(text: impl Into<String>) -> Reply {
        Reply::Error(text.into())
    }

    /// A bulk string of text.
    pub fn text(text: impl Into<String>) -> Reply {
        Reply::Bulk(Bytes::from(text.into()))
    }

    /// About how much memory it takes, which is also about the most that it takes once it is encoded. [`Reply::Listed`] counts as empty.
    pub fn bytes(&self) -> usize {
        self.bytes_without(usize::MAX)
    }

    /// As [`Reply::bytes`], without the values of `large` bytes or more.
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
