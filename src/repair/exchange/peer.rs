//! The other node of an anti-entropy exchange: how requests are sent to it, and why an exchange can fail.

use crate::domain::policy::Conflict;
use crate::dynamo::merkle::patience::{Patience, Subject};
use crate::dynamo::message::exchange::Caller;
use crate::peer::link::Link;
use crate::repair::time_to_merge;
use crate::replica::Replica;
use crate::replica::write::edit::COLLECTION_BYTES_MAX;
use crate::runtime::env::Instant;
use crate::util::codec::body::Body;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long to wait for writes in flight before a difference is treated as real.
pub(super) const ARRIVAL: Duration = Duration::from_millis(150);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why an exchange ended early. The repairs made until then are kept.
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
    #[error("one of the two nodes cannot store a copy that it lacks, because its disk is full or has failed")]
    Unwritable,
    #[error(
        "one of the two nodes is rebuilding, purging, recounting or comparing with another node, or the membership \
         changed"
    )]
    Moot,
    #[error("could not transfer a large collection: {0}")]
    Pieces(#[from] crate::repair::pieces::borrow::Failed),
    #[error("this node is stopping")]
    Stopping(#[from] tokio::task::JoinError),
}

/// Which node receives the data that it lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Both nodes.
    Both,
    /// This node only.
    Take,
    /// The other node only, which stores the data durably.
    Give,
}

/// Which differences in large collections and large leaves are repaired.
#[derive(Clone, Copy)]
pub(in crate::repair) enum Urgency<'a> {
    /// All of them, because causal stability or a ring change is waiting.
    Wanted,
    /// Those in collections that do not change for a moment. The other node is known to have missed a write.
    Missed,
    /// Those that have lasted.
    Periodic(&'a Memo),
}

/// The differences that periodic comparisons have postponed.
pub(in crate::repair) struct Memo {
    patience: Mutex<Patience>,
    origin: Instant,
}

impl Default for Memo {
    fn default() -> Memo {
        Memo { patience: Mutex::default(), origin: Instant::now() }
    }
}

/// The link to the other node, and the parameters of the exchange.
pub(super) struct Peer<'a> {
    pub link: &'a Link,
    pub replica: &'a Arc<Replica>,
    pub database: u8,
    pub conflict: Conflict,
    pub direction: Direction,
    pub urgency: Urgency<'a>,
}

impl Peer<'_> {
    /// Returns the role that this node states in its requests. `repairing` means that it has found a difference.
    pub(super) fn asker(&self, repairing: bool) -> Caller {
        match self.direction {
            Direction::Take | Direction::Give => Caller::Copies,
            Direction::Both if repairing => Caller::Repairs,
            Direction::Both => Caller::Looks,
        }
    }

    /// Whether a costly difference should be repaired now.
    pub(super) fn has_lasted(&self, subject: Subject, fingerprint: u128) -> bool {
        let Urgency::Periodic(Memo { patience, origin }) = self.urgency else { return true };
        patience.lock().has_lasted(self.link.peer().tag(), subject, fingerprint, origin.elapsed().as_millis() as u64)
    }

    /// Sends a request and counts the bytes transferred.
    pub async fn ask(&self, body: impl Into<Body>) -> Result<Bytes, Broken> {
        ask(self.link, self.replica, body.into(), 0).await
    }

    /// Sends a request for copies, with a timeout that allows for a collection of the maximum size.
    pub async fn ask_for_copies(&self, body: impl Into<Body>) -> Result<Bytes, Broken> {
        ask(self.link, self.replica, body.into(), COLLECTION_BYTES_MAX).await
    }
}

/// Sends a request and counts the bytes transferred. The timeout allows for `copies_bytes` of copies in the response.
pub(super) async fn ask(link: &Link, replica: &Replica, body: Body, copies_bytes: usize) -> Result<Bytes, Broken> {
    let bytes = body.len();
    let answer = link.ask(body, RESPONSE_TIMEOUT + time_to_merge(bytes + copies_bytes)).await?;
    replica.stats.exchange_bytes.fetch_add((bytes + answer.len()) as u64, Ordering::Relaxed);
    Ok(answer)
}
