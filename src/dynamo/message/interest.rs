//! The messages with which nodes [report changes](crate::dynamo::interest) to each other, encoded with postcard. Release
//! 0.2 does not know them.

use super::data_plane::{DATA, RequestKind};
use crate::domain::key::{StorageKey, Token};
use serde::{Deserialize, Serialize};

/// A class of changes in which a node can be interested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Topic {
    /// Changes to the keys, in any database, whose tokens end in these bits.
    Bucket(u16),
    /// Changes to all keys.
    AllKeys,
    /// The expiry of a key counts as a change.
    Expiry,
}

impl Topic {
    /// The bucket of a key.
    pub fn of(token: Token) -> Topic {
        Topic::Bucket(token.0 as u16)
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

/// The body of the frame for a [`Subscribe`] or a [`Report`].
pub fn body(message: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(message, vec![DATA, RequestKind::Interest as u8]).unwrap_or_default()
}
