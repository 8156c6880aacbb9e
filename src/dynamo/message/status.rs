//! The messages with which one node collects the status of all nodes or pauses their clients, encoded with postcard.

use super::data_plane::{DATA, RequestKind};
use serde::{Deserialize, Serialize};

/// A request for part of a node's status. An empty response means that the node is still starting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StatusRequest {
    /// The response is the node's part of the reply to `DYN.STATUS`.
    Summary {
        /// Whether to encode the response in RESP3 instead of RESP2.
        is_resp3: bool,
    },
    /// The response is the node's reply to `DYN.SLOWLOG count`.
    SlowLog {
        /// Whether to encode the response in RESP3 instead of RESP2.
        is_resp3: bool,
        /// The maximum number of entries.
        count: u32,
    },
    /// The response is a list of [`Interval`]s.
    Traffic {
        /// Intervals that ended at or before this Unix time in seconds are omitted.
        after_s: u64,
    },
    /// The response is an optional list of [`ListedClient`]s, which is absent if it would be too large.
    Clients,
    /// The response is an [`UpgradeStage`].
    Upgrade,
    /// `CLIENT PAUSE`, for a node of release 0.9 or later. Any response that is not empty confirms it.
    Pause {
        /// Whether reads wait too.
        holds_reads: bool,
        ms: u64,
    },
    /// `CLIENT UNPAUSE`, which is confirmed in the same way.
    Unpause,
}

/// How far a node has come in confirming the upgrade to its release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum UpgradeStage {
    /// The node waits for an operator.
    Postponed,
    /// The node has no objection.
    Willing,
    /// The node has durably raised the format of its directory.
    Raised,
}

impl StatusRequest {
    /// Encodes the request as a frame body.
    pub fn body(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![DATA, RequestKind::Status as u8]).unwrap_or_default()
    }
}

/// The commands that a node ran during a few seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interval {
    /// When the interval ended, in Unix seconds.
    pub end_s: u64,
    pub commands: u64,
    /// Their latency histogram: the number of each bucket that is not empty, and its count.
    pub latencies: Vec<(u16, u64)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedClient {
    pub id: u64,
    /// Whether it has subscriptions.
    pub is_subscribed: bool,
    /// Its line of `CLIENT LIST`.
    pub line: String,
}
