//! The first offers of some [drafts](crate::dynamo::draft), and the drafter's notice of a second vote.
//!
//! A frame of offers has the layout of [replica requests](super::data). Each key of a draft is a read that names the
//! digest of its base, followed by a write if the draft changes it. [`Offers`] follows as the
//! [trailer](super::failover::put_trailer). The response has one entry for each draft.

use super::data_plane::{DATA, RequestKind};
use super::pops::Pop;
use super::transaction::{Record, encode};
use crate::domain::causality::Hlc;
use crate::util::codec::body::Body;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// What the drafts of a frame have in common, and the terms of each.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Offers {
    /// The number of the drafter's round if its own vote is still outstanding. A [`SecondVote`] then follows.
    pub early_round: Option<u64>,
    /// Whether the only draft is that of a group of transactions.
    pub is_transaction: bool,
    /// All timestamps in the drafts are higher.
    pub started: Hlc,
    /// No timestamp in the drafts is higher.
    pub last: Hlc,
    /// One entry for each draft. Those of release 0.8 may have none.
    pub terms: Vec<Terms>,
    /// The elements that the transactions have popped, which have to be as durable as the vote.
    pub pops: Vec<(Pop, Bytes)>,
}

/// The terms of one draft.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Terms {
    /// The number of its keys besides the first.
    pub more_keys: u32,
    /// The Unix millisecond from which it is refused, because something that it has found live expires then.
    pub cutoff_ms: Option<u64>,
    /// The forwarded requests that take effect with it.
    pub records: Arc<[Record]>,
    /// Whether a voter that knows of two votes may reply to its own clients.
    pub may_acknowledge: bool,
}

/// Tells a voter that another node has voted for some drafts of a round. It has no response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SecondVote {
    pub round: u64,
    /// The token of each draft's first key, in ascending order. `None` stands for the drafter's vote on all of them.
    pub drafts: Option<Vec<u64>>,
}

impl SecondVote {
    /// Encodes the notice as the body of a frame. Later offers must not overtake it.
    pub fn body(&self) -> Body {
        Body::from(encode(&(DATA, RequestKind::SecondVote as u8, self))).unordered()
    }
}
