//! The other node of an anti-entropy exchange: how requests are sent to it, and why an exchange can fail.

use crate::domain::policy::Conflict;
use crate::dynamo::message::exchange::Asker;
use crate::peer::link::Link;
use crate::repair::time_to_merge;
use crate::replica::Replica;
use crate::replica::write::edit::COLLECTION_BYTES_MAX;
use crate::util::codec::body::Body;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long writes on their way are given to arrive, before a difference is believed.
pub(super) const ARRIVAL: Duration = Duration::from_millis(150);

/// How long an answer may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why an exchange ended before its end. What was repaired until then stays repaired.
#[derive(Debug, thiserror::Error)]
pub(in crate::repair) enum Broken {
    #[error("the other node did not answer: {0}")]
    Link(#[from] crate::peer::link::CallError),
    #[error("the other node's answer could not be read: {0}")]
    Answer(#[from] crate::util::codec::Damaged),
    #[error("could not read or store copies on this node: {0}")]
    Storage(#[from] crate::storage::error::StorageError),
    #[error("the other node could not read or store its copies")]
    Refused,
    #[error(
        "one of the two nodes is rebuilding, purging, recounting or comparing with another node, or the membership \
         changed"
    )]
    Moot,
    #[error("this node is stopping")]
    Stopping(#[from] tokio::task::JoinError),
}

/// Who is given what is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Each what it lacks.
    Both,
    /// This node only.
    Take,
    /// The other one only, durably.
    Give,
}

/// The other member, and what both share.
pub(super) struct Peer<'a> {
    pub link: &'a Link,
    pub replica: &'a Arc<Replica>,
    pub database: u8,
    pub conflict: Conflict,
    pub direction: Direction,
    /// Causal stability waits for this comparison.
    pub is_wanted: bool,
}

impl Peer<'_> {
    /// How this node asks; `repairing`: it has found something to repair.
    pub(super) fn asker(&self, repairing: bool) -> Asker {
        match self.direction {
            Direction::Take | Direction::Give => Asker::Copies,
            Direction::Both if repairing => Asker::Repairs,
            Direction::Both => Asker::Looks,
        }
    }

    /// Asks, and counts the bytes.
    pub async fn ask(&self, body: impl Into<Body>) -> Result<Bytes, Broken> {
        ask(self.link, self.replica, body.into(), 0).await
    }

    /// The same for copies, of which one may be the longest collection.
    pub async fn ask_for_copies(&self, body: impl Into<Body>) -> Result<Bytes, Broken> {
        ask(self.link, self.replica, body.into(), COLLECTION_BYTES_MAX).await
    }
}

/// Asks for an answer that may have so many bytes of copies, and counts the bytes.
pub(super) async fn ask(link: &Link, replica: &Replica, body: Body, copies_bytes: usize) -> Result<Bytes, Broken> {
    let bytes = body.len();
    let answer = link.ask(body, RESPONSE_TIMEOUT + time_to_merge(bytes + copies_bytes)).await?;
    replica.stats.exchange_bytes.fetch_add((bytes + answer.len()) as u64, Ordering::Relaxed);
    Ok(answer)
}
