//! The messages with which nodes [report changes](crate::dynamo::interest) to each other, encoded with postcard.

use super::data_plane::{DATA, RequestKind};
use crate::domain::causality::NodeTag;
use crate::domain::key::{StorageKey, Token};
use serde::{Deserialize, Serialize};

/// Longer prefixes are cut, which bounds the lookups for one name.
const PREFIX_BYTES_MAX: usize = 48;

/// The FNV-1a hashes of a name's nonempty prefixes.
pub fn prefix_hashes(name: &[u8]) -> impl Iterator<Item = u32> {
    name.iter().take(PREFIX_BYTES_MAX).scan(0x811c_9dc5_u32, |hash, byte| {
        *hash = (*hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        Some(*hash)
    })
}

/// A class of changes in which a node can be interested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Topic {
    /// Changes to the keys, in any database, whose tokens end in these bits.
    Bucket(u16),
    /// Changes to all keys.
    AllKeys,
    /// The expiry of a key counts as a change.
    Expiry,
    /// Asks a node to report at once the keys that it would report a second time later.
    Unsettled,
    /// Changes to the keys that have a prefix with this [hash](prefix_hashes).
    Prefix(u32),
    /// A bucket, and the number of a line of clients that compete for a key's elements. One subscriber gets a [`WakeUp`]
    /// for each change.
    Line(u16, u32),
}

impl Topic {
    /// The bucket of a key.
    pub fn of(token: Token) -> Topic {
        Topic::Bucket(token.0 as u16)
    }

    /// The topic of a line of clients that wait for a key.
    pub fn line(token: Token, line: u32) -> Topic {
        Topic::Line(token.0 as u16, line)
    }

    pub fn prefix(prefix: &[u8]) -> Topic {
        prefix_hashes(prefix).last().map_or(Topic::AllKeys, Topic::Prefix)
    }

    /// The whole bucket instead of one of its lines.
    pub fn without_line(self) -> Topic {
        if let Topic::Line(bucket, _) = self { Topic::Bucket(bucket) } else { self }
    }
}

/// Starts, extends or renews a subscription. The response is an `Option<u64>`: the number of reports that were sent for
/// it so far, or `None` if it is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscribe {
    /// Identifies the subscription.
    pub session: u64,
    /// Whether it starts the subscription.
    pub is_first: bool,
    /// Whether the topics replace the earlier ones.
    pub is_complete: bool,
    /// The topics to report.
    pub topics: Vec<Topic>,
}

/// Reports changes to a subscriber. It has no response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Identifies the subscription.
    pub session: u64,
    /// The keys that have changed; `None` if any key may have.
    pub keys: Option<Vec<StorageKey>>,
}

/// Asks a node to let one of its blocked clients try a key, or else to pass this on. It has no response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WakeUp {
    /// The key that has changed.
    pub key: StorageKey,
    /// A [`Topic::Line`].
    pub topic: Topic,
    /// The subscribers that have not had it yet. The last one is next.
    pub candidates: Vec<NodeTag>,
}

impl WakeUp {
    /// Encodes it as the body of a frame.
    pub fn body(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![DATA, RequestKind::WakeUp as u8]).unwrap_or_default()
    }
}

/// The body of the frame for a [`Subscribe`] or a [`Report`].
pub fn body(message: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(message, vec![DATA, RequestKind::Interest as u8]).unwrap_or_default()
}
